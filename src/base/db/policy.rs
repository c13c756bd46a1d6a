//! What operators change at run time, without editing a file or restarting a component.

pub mod branch_rules;
pub mod exceptions;
pub mod fleet_settings;
pub mod restrictions;
pub mod routing_rules;
pub mod storage_limits;
