//! Handlers of `/api/v1`. Each extracts its arguments and calls one admin operation. The OpenAPI
//! operation ID is the module name followed by the function name.

pub mod adopt;
pub mod backlog;
pub mod circuit_breakers;
pub mod compare;
pub mod components;
pub mod debug_rules;
pub mod drains;
pub mod dry_run;
pub mod fileservers;
pub mod git_tokens;
pub mod goals;
pub mod history;
pub mod imports;
pub mod labels;
pub mod lfs;
pub mod limits;
pub mod maintenance_leases;
pub mod mirrors;
pub mod mutes;
pub mod overrides;
pub mod populate;
pub mod prunes;
pub mod push_log;
pub mod quotas;
pub mod refs;
pub mod removals;
pub mod repositories;
pub mod routing;
pub mod ssh_keys;
pub mod status;
pub mod tokens;
pub mod top;
pub mod webhooks;
pub mod why;
pub mod work;
