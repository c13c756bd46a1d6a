//! Who may do what: the keys of components, the credentials of operators and Git clients, the
//! restricted database roles, and the audit log of what was done.

pub mod audit;
pub mod component_status;
pub mod components;
pub mod credentials;
pub mod dashboards_role;
pub mod forge_readers;
pub mod forge_refusals;
pub mod goals_role;
pub mod recovery_key;
pub mod revocations;
pub mod secrets;
pub mod sessions;
pub mod ssh_keys;
pub mod tokens;
