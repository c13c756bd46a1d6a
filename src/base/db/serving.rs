//! What routers read and write to serve Git clients: routes, pushes, push events and traffic.

pub mod pushes;
pub mod request_minutes;
pub mod route_leases;
pub mod routing;
pub mod traffic_minutes;
pub mod use_times;
pub mod webhook_events;
