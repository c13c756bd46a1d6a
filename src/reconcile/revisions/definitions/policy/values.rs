//! Lists the values in force with their sources, and how a change affects them.

use std::collections::BTreeMap;

use trued_goals::header;
use trued_goals::overrides::overridable_keys;
use trued_model::ByteSize;
use trued_model::revision::{POLICY_FILE, PolicyValue};
use trued_model::units::format_exact_size;

use super::{DEFAULT_FACTOR, MINIMUM_FACTOR, ROUTING_RULES};
use crate::Definitions;

/// Returns every value that `trued policy set` can change, by key.
pub fn effective_values(definitions: &Definitions) -> BTreeMap<String, PolicyValue> {
    let policy = &definitions.policy;
    let mut values = BTreeMap::new();
    let mut add = |key: &str, value: String, file: Option<&str>| {
        let own_file = file.filter(|path| definitions.files.operator.contains_key(*path));
        let home = policy.values.contains_key(key).then_some(POLICY_FILE).or(own_file);
        let source = home.unwrap_or("built-in").to_owned();
        values.insert(key.to_owned(), PolicyValue { value, source, default: None });
    };

    for (name, goal) in &definitions.goals {
        for field in overridable_keys(goal) {
            let key = format!("goals.{name}.{field}");
            let tuned = policy.values.get(&key).map(String::as_str);
            let written = tuned.or_else(|| header::value(&goal.text, &field));
            let value = match field.as_str() {
                "mode" => goal.mode.as_str(),
                "window" => written.unwrap_or("none"),
                _ => written.unwrap_or("default"),
            };
            add(&key, value.to_owned(), goal.path.to_str());
        }
    }
    for limit in definitions.limits(&[]).all() {
        let file = limit.name.split_once('.').map(|(repair, _)| format!("repairs/{repair}.toml"));
        let value = if limit.name.contains(".bytes_") {
            format_exact_size(ByteSize::from_i64(limit.value))
        } else {
            limit.value.to_string()
        };
        add(&format!("limits.{}", limit.name), value, file.as_deref());
    }
    add(DEFAULT_FACTOR, policy.replication.default.to_string(), None);
    add(MINIMUM_FACTOR, policy.replication.minimum.to_string(), None);
    add(ROUTING_RULES, policy.routing.clone(), None);
    values
}

/// Describes each value that differs, wherever it is written. The diff of a removed entry does not
/// show what replaces it.
pub(crate) fn changed_values(before: &Definitions, after: &Definitions) -> Vec<String> {
    let before = effective_values(before);
    let describe = |(key, new): (String, PolicyValue)| {
        let old = before.get(&key).filter(|old| old.value != new.value)?;
        if key == ROUTING_RULES {
            return Some(key);
        }
        Some(format!("{key} from {} to {}", old.value, new.value))
    };
    effective_values(after).into_iter().filter_map(describe).collect()
}
