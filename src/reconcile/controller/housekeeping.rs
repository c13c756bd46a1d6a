//! Loops that keep the database tidy. They call no agent and start no repair.

pub(crate) mod drains;
pub(crate) mod expiry;
