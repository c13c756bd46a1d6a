//! Git traffic: how it is routed, ranked and announced.

pub mod routing;
pub mod top;
pub mod webhooks;
