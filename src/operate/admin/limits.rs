//! The limits in force, with their sources.

use crate::state::Admin;
use trued_api_types::{LimitDetails, LimitSource};
use trued_db::policy::exceptions;
use trued_model::exception::ExceptionKind;
use trued_planner::limits::{EffectiveLimit, FLEET_IN_FLIGHT};

/// Returns all limits with their effective values.
pub(crate) async fn rows(admin: &Admin) -> trued_db::Result<Vec<LimitDetails>> {
    let exceptions = exceptions::of_kind(&admin.db, ExceptionKind::Limit).await?;
    let definitions = admin.definitions.current();
    let overrides = definitions.temporary_limits(&exceptions);
    let details = |EffectiveLimit { name, value, configured, allowed }| {
        let is_in_policy = definitions.policy.values.contains_key(&format!("limits.{name}"));
        let owner = if value != configured {
            LimitSource::Exception
        } else if is_in_policy || name == FLEET_IN_FLIGHT {
            LimitSource::Policy
        } else {
            LimitSource::File
        };
        LimitDetails { name, value, owner, configured, allowed }
    };
    Ok(definitions.limits(&overrides).all().into_iter().map(details).collect())
}
