//! A macro for enums that are represented as keywords in SQL, JSON, flags and messages. Each
//! keyword is written once, and parse errors list the allowed values.

/// A string that is not a valid value of a keyword enum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{noun} {found:?} is not one of: {allowed}")]
pub struct UnknownKeyword {
    /// The name of the value being parsed, for example `intent`.
    pub noun: &'static str,
    /// The invalid input.
    pub found: String,
    /// The allowed values, separated by commas.
    pub allowed: String,
}

/// Defines a keyword enum with `as_str`, `FromStr`, `Display`, serde support and `ALL`.
#[macro_export]
macro_rules! words {
    ($(#[$doc:meta])* $name:ident, $noun:literal { $($(#[$vdoc:meta])* $variant:ident = $word:tt),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
            utoipa::ToSchema,
        )]
        pub enum $name { $($(#[$vdoc])* #[serde(rename = $word)] $variant),+ }

        impl $name {
            /// All values, in declaration order.
            pub const ALL: &'static [$name] = &[$($name::$variant),+];

            /// Returns the keyword used in SQL, JSON and flags.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $($name::$variant => $word),+ }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::keyword::UnknownKeyword;

            fn from_str(word: &str) -> Result<Self, Self::Err> {
                Self::ALL.iter().copied().find(|variant| variant.as_str() == word).ok_or_else(|| {
                    $crate::keyword::UnknownKeyword {
                        noun: $noun,
                        found: word.to_owned(),
                        allowed: Self::ALL.iter().map(|variant| variant.as_str()).collect::<Vec<_>>().join(", "),
                    }
                })
            }
        }
    };
}
