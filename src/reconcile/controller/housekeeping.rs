//! Loops that track drains, record the results of placement rules, correct misdated rows and delete
//! obsolete ones. They call no agent and start no repair.

pub(crate) mod drains;
pub(crate) mod expiry;
pub(crate) mod misdated;
pub(crate) mod rule_sweep;
