//! Who may call the fleet: its components, and the tokens and keys of operators and Git clients.

pub mod components;
pub(crate) mod credentials;
pub mod git_tokens;
pub mod join;
pub mod secret;
pub mod ssh_keys;
pub mod tokens;
