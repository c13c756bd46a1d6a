//! The operation that lists the values in force.

use crate::error::AdminError;
use crate::limits;
use crate::loaded_goals::fresh_definitions;
use crate::state::Admin;
use trued_api_types::PolicyValues;
use trued_model::revision::RevisionFiles;
use trued_revisions::{Definitions, effective_values};

/// Returns every value with its source and default, including limits that an exception changes.
pub async fn show(admin: &Admin) -> Result<PolicyValues, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let mut values = effective_values(&definitions);
    let builtin = definitions.files.builtin.clone();
    let shipped = RevisionFiles { builtin, ..RevisionFiles::default() };
    let defaults = effective_values(&Definitions::parse(0, shipped, definitions.engine));
    for (key, entry) in &mut values {
        // An operator's own goal has no built-in file, but its header keys have defaults.
        let of_any_goal = match key.rsplit('.').next().filter(|_| !key.contains(".param.")) {
            Some("mode") => Some("repair"),
            Some("window") => Some("none"),
            Some("schedule" | "breaker") => Some("default"),
            _ => None,
        };
        entry.default =
            defaults.get(key).map(|row| row.value.as_str()).or(of_any_goal).map(Into::into);
    }
    for limit in limits::rows(admin).await?.iter().filter(|limit| limit.value != limit.configured) {
        if let Some(entry) = values.get_mut(&format!("limits.{}", limit.name)) {
            entry.value = limit.value.to_string();
            entry.source = "exception".into();
        }
    }
    Ok(PolicyValues { revision: definitions.revision, values })
}
