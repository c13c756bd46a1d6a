//! Fileservers: their registration, labels, evacuation and planned downtime.

pub mod drains;
pub mod fileservers;
pub mod labels;
pub mod maintenance_leases;
