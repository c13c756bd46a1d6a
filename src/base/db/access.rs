//! Who may do what: the keys of components, the credentials of operators and Git clients, the
//! restricted database roles, and the audit log of what was done.

pub mod audit;
pub mod components;
pub mod credentials;
pub mod dashboards_role;
pub mod git_tokens;
pub mod goals_role;
pub mod join_tokens;
pub mod secrets;
pub mod ssh_keys;
pub mod tokens;
