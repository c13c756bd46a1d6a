//! Turns `trued policy set` into an edit of each value's one home, which keeps its comments.

use std::collections::BTreeMap;

use toml_edit::{DocumentMut, Item, Table, TableLike, Value};
use trued_goals::header;
use trued_goals::overrides::OVERRIDABLE_KEYS;
use trued_model::revision::{DefinitionFiles, POLICY_FILE};

use super::{ROUTING_RULES, entries, owner_of, text_of};
use crate::Definitions;
use crate::files::DefinitionName;

/// Each value rewrites a file, so this bounds the work of one request.
const MAX_VALUES: usize = 100;

/// Why values cannot be set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    #[error("set or unset 1 to {MAX_VALUES} values at once")]
    Count,
    #[error("{key}: {problem}")]
    Invalid { key: String, problem: String },
}

/// Returns all of the operator's files with these values. `None` unsets one.
pub fn set_values(
    definitions: &Definitions,
    values: &BTreeMap<String, Option<String>>,
) -> Result<DefinitionFiles, SetError> {
    if !(1..=MAX_VALUES).contains(&values.len()) {
        return Err(SetError::Count);
    }
    let mut edited = definitions.clone();
    for (key, value) in values {
        set_value(&mut edited, key, value.as_deref())
            .map_err(|problem| SetError::Invalid { key: key.clone(), problem })?;
    }
    Ok(edited.files.operator)
}

fn set_value(edited: &mut Definitions, key: &str, value: Option<&str>) -> Result<(), String> {
    if let Some(value) = value {
        if value.trim().is_empty() && key != ROUTING_RULES {
            return Err(format!("the value is empty; to remove it, use --unset {key}"));
        }
        edited.apply_value(key, value)?;
    }

    let mut homes: Vec<_> = edited.own_files(key).into_iter().cloned().collect();
    let files = &mut edited.files.operator;
    let is_in_policy = entries(files).is_ok_and(|all| all.iter().any(|entry| entry.key == key));
    let owner = owner_of(key).filter(|_| !homes.is_empty() && !is_in_policy);
    if owner.is_none() {
        homes = vec![POLICY_FILE.to_owned()];
    }

    let mut is_changed = false;
    for path in homes {
        let old = files.remove(&path).unwrap_or_default();
        let new = match owner {
            Some((DefinitionName::Goal(_), field)) => {
                if value.is_none() && !OVERRIDABLE_KEYS.contains(&field) {
                    return Err(format!("it has no default; set another value, or edit {path}"));
                }
                header::with_value(&old, field, value).map_err(|error| error.message)?
            }
            Some((_, field)) => edit_toml(&old, &format!("throttle.{field}"), value)?,
            None => edit_toml(&old, key, value)?,
        };
        is_changed |= new != old;
        if !new.trim().is_empty() {
            files.insert(path, new);
        }
    }
    if value.is_none() && !is_changed {
        return Err("it is not set; `trued policy show` lists each value's source".to_owned());
    }
    Ok(())
}

fn edit_toml(text: &str, key: &str, value: Option<&str>) -> Result<String, String> {
    let mut document = text.parse::<DocumentMut>().map_err(|error| error.message().to_owned())?;
    let is_changed = edit_table(document.as_table_mut(), key, value);
    Ok(if is_changed { document.to_string() } else { text.to_owned() })
}

/// Sets or removes the value at a dotted key. Returns whether that changed anything.
fn edit_table(table: &mut dyn TableLike, key: &str, value: Option<&str>) -> bool {
    let Some((name, rest)) = key.split_once('.') else { return edit_value(table, key, value) };
    if value.is_some() && !table.contains_key(name) {
        table.insert(name, Item::Table(Table::new()));
    }
    let Some(item) = table.get_mut(name) else { return false };
    if let Some(inner) = item.as_table_mut() {
        // An implicit table has a header only while it has values.
        let decor = [inner.decor().prefix(), inner.decor().suffix()];
        let has_comment =
            decor.into_iter().filter_map(|text| text?.as_str()).any(|text| text.contains('#'));
        inner.set_implicit(!has_comment);
    }
    item.as_table_like_mut().is_some_and(|inner| edit_table(inner, rest, value))
}

fn edit_value(table: &mut dyn TableLike, name: &str, value: Option<&str>) -> bool {
    if table.get(name).and_then(text_of).as_deref() == value {
        return false;
    }
    let Some(text) = value else { return table.remove(name).is_some() };
    // A repair file requires sizes to be strings.
    let number = text.trim().parse::<i64>().ok().filter(|_| !name.starts_with("bytes_"));
    let mut new = number.map_or_else(|| Value::from(text), Value::from);
    if let Some(old) = table.get_mut(name).and_then(Item::as_value_mut) {
        new.decor_mut().clone_from(old.decor());
        *old = new;
    } else {
        table.insert(name, Item::Value(new));
    }
    true
}
