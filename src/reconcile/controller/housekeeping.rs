//! Loops that track drains, record the results of placement rules and delete obsolete rows. They
//! call no agent and start no repair.

pub(crate) mod drains;
pub(crate) mod expiry;
pub(crate) mod rule_sweep;
