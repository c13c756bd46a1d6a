//! Loops that track drains and delete obsolete rows. They call no agent and start no repair.

pub(crate) mod drains;
pub(crate) mod expiry;
