//! Declares the sections of the configuration file.
//!
//! A crate declares each of its sections with [`settings_section!`](crate::settings_section). That
//! is the only place that states a key's name, type, allowed values, default and description. The
//! `config` crate fills the sections from files, variables and flags, and generates the reference.

pub mod format;
pub mod value;

use std::fmt;

use serde::Serialize;

use format::Format;

/// Declares a struct whose fields are the keys of one section, with `Default` and `fields`.
///
/// ```text
/// settings_section! {
///     /// The `[heartbeat]` section.
///     pub struct HeartbeatSettings {
///         /// Interval between status requests. This comment appears in the reference.
///         #[format(duration())]
///         interval: Duration = Duration::from_secs(10),
///     }
///     internal {
///         /// Not a key. Only code and tests set it.
///         reset_after: Duration = Duration::from_hours(1),
///     }
/// }
/// ```
#[macro_export]
macro_rules! settings_section {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident {
            $(
                $(#[doc = $doc:literal])+
                #[format($format:expr)]
                $key:ident: $key_type:ty = $default:expr,
            )+
        }
        $(internal {
            $($(#[$field_doc:meta])* $field:ident: $field_type:ty = $initial:expr,)+
        })?
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone)]
        pub struct $name {
            $($(#[doc = $doc])+ pub $key: $key_type,)+
            $($($(#[$field_doc])* pub $field: $field_type,)+)?
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $($key: $default,)+
                    $($($field: $initial,)+)?
                }
            }
        }

        impl $name {
            /// Returns the keys of the section, in order of declaration.
            pub fn fields(&mut self) -> Vec<$crate::settings::Field<'_>> {
                vec![$(
                    $crate::settings::Field::new(
                        stringify!($key),
                        &[$($doc),+],
                        $format,
                        &mut self.$key,
                    )
                ),+]
            }
        }
    };
}

/// A value as the operator wrote it. Numbers and Booleans are text too, because variables and flags
/// have no other type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum RawValue {
    Text(String),
    List(Vec<String>),
}

impl RawValue {
    /// Returns the form for variables and flags, in which spaces separate the items of a list.
    pub fn into_text(self) -> String {
        match self {
            Self::Text(text) => text,
            Self::List(items) => items.join(" "),
        }
    }
}

/// Writes a quoted string, or an array of them.
impl fmt::Display for RawValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write!(f, "{text:?}"),
            Self::List(items) => write!(f, "{items:?}"),
        }
    }
}

/// Describes a key.
#[derive(Debug, Clone)]
pub struct Key {
    /// The name within the section.
    pub name: &'static str,
    /// The lines of the field's doc comment.
    pub description: &'static [&'static str],
    /// The allowed values, as a phrase that can follow "expected".
    pub expected: String,
    /// The field's value when it was described.
    pub value: RawValue,
    mask: Option<fn(&str) -> String>,
}

impl Key {
    /// Converts the text of a variable or flag. Spaces separate the items of a list, because ref
    /// names may contain commas.
    pub fn value_from_text(&self, text: &str) -> RawValue {
        match self.value {
            RawValue::Text(_) => RawValue::Text(text.to_owned()),
            RawValue::List(_) => {
                RawValue::List(text.split_whitespace().map(str::to_owned).collect())
            }
        }
    }

    /// Returns a value of this key without its secrets.
    pub fn redact(&self, value: &RawValue) -> RawValue {
        match (self.mask, value) {
            (Some(mask), RawValue::Text(text)) => RawValue::Text(mask(text)),
            _ => value.clone(),
        }
    }
}

type Setter<'a> = Box<dyn FnOnce(&RawValue) -> Result<(), String> + 'a>;

/// A key, with access to the field that holds its value.
pub struct Field<'a> {
    pub key: Key,
    set: Setter<'a>,
}

impl<'a> Field<'a> {
    pub fn new<T: 'static>(
        name: &'static str,
        description: &'static [&'static str],
        format: Format<T>,
        field: &'a mut T,
    ) -> Self {
        let Format { expected, parse, print, mask } = format;
        let key = Key { name, description, expected, value: print(&*field), mask };
        let set = move |value: &RawValue| -> Result<(), String> {
            *field = parse(value)?;
            Ok(())
        };
        Self { key, set: Box::new(set) }
    }

    /// Parses and stores a value.
    ///
    /// # Errors
    /// Describes the problem and the allowed values. The field is then unchanged.
    pub fn set(self, value: &RawValue) -> Result<(), String> {
        (self.set)(value)
    }
}
