//! Fileservers: their registration, labels, evacuation and planned downtime.

pub mod drains;
pub mod fileservers;
mod label_effects;
pub mod labels;
pub mod maintenance_leases;
