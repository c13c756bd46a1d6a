//! The operation that lists the values in force.

use crate::error::AdminError;
use crate::limits;
use crate::loaded_goals::fresh_definitions;
use crate::state::Admin;
use trued_api_types::PolicyValues;
use trued_model::revision::PolicyValue;

/// Returns every value with its source, including limits that an exception changes.
pub async fn show(admin: &Admin) -> Result<PolicyValues, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let mut values = trued_revisions::effective_values(&definitions);
    for limit in limits::rows(admin).await? {
        if limit.value != limit.configured {
            let value = PolicyValue { value: limit.value.to_string(), source: "exception".into() };
            values.insert(format!("limits.{}", limit.name), value);
        }
    }
    Ok(PolicyValues { revision: definitions.revision, values })
}
