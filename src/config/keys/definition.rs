//! The definition of a configuration key.

use crate::value::ValueKind;

/// A configuration key.
#[derive(Debug, Clone, Copy)]
pub struct ConfigKey {
    /// Full name, as `section.key`.
    pub name: &'static str,
    /// Type of the value.
    pub kind: ValueKind,
    /// Default value.
    pub default: &'static str,
    /// Whether the value is masked in output.
    pub secret: bool,
    /// Purpose of the key and rationale for its default.
    pub description: &'static str,
}

pub(super) const fn key(name: &'static str, kind: ValueKind, default: &'static str, description: &'static str) -> ConfigKey {
    ConfigKey { name, kind, default, secret: false, description }
}

pub(super) const fn secret(
    name: &'static str,
    kind: ValueKind,
    default: &'static str,
    description: &'static str,
) -> ConfigKey {
    ConfigKey { name, kind, default, secret: true, description }
}
