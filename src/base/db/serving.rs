//! What routers read and write to serve Git clients: routes, pushes and traffic.

pub mod pushes;
pub mod request_minutes;
pub mod routing;
pub mod traffic_minutes;
pub mod use_times;
