//! Git traffic: how it is routed, limited, ranked and announced.

pub mod debug_rules;
pub mod quotas;
pub mod rankings;
pub mod routing;
pub mod top;
pub mod webhooks;
