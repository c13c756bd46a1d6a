//! What operators change at run time, without editing a file or restarting a component.

pub mod branch_rules;
pub mod debug_rules;
pub mod fleet_settings;
pub mod goal_overrides;
pub mod limits;
pub mod pauses;
pub mod quota_overrides;
pub mod restrictions;
pub mod routing_rules;
