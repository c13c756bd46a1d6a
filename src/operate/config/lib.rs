//! Configuration from files, the environment and flags, in increasing order of precedence.
//!
//! Each crate declares its own sections with [`trued_model::settings_section`]. This crate composes
//! them into a [`Config`] and records where each value came from. An unknown key is an error that
//! gives the file, the line and the valid keys. Loading reads only files.

mod keys;
mod layers;
mod sections;
#[cfg(test)]
mod tests;

pub use layers::{ConfigError, ConfigLayers, ConfigOrigin, DisplayedValue};
pub use sections::Config;
