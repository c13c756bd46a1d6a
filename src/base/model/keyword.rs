//! A macro for enums that are represented as keywords in SQL, JSON, flags and messages. Each
//! keyword is written once, and parse errors list the allowed values.

/// A string that is not a valid value of a keyword enum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{noun} {found:?} is not one of: {allowed}")]
pub struct UnknownKeyword {
    /// The name of the value being parsed, for example `intent`.
    pub noun: &'static str,
    pub found: String,
    /// The allowed values, separated by commas.
    pub allowed: String,
}

/// Defines a keyword enum with `as_str`, `FromStr`, `Display`, `ALL`, and serde and sqlx support.
#[macro_export]
macro_rules! keyword_enum {
    (
        $(#[$doc:meta])*
        $name:ident, $noun:literal {
            $($(#[$variant_doc:meta])* $variant:ident = $word:tt),+ $(,)?
        }
    ) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash,
            serde::Serialize, serde::Deserialize, utoipa::ToSchema,
        )]
        pub enum $name { $($(#[$variant_doc])* #[serde(rename = $word)] $variant),+ }

        impl $name {
            /// All values, in declaration order.
            pub const ALL: &'static [$name] = &[$($name::$variant),+];

            /// Returns the keyword used in SQL, JSON and flags.
            pub const fn as_str(self) -> &'static str {
                match self { $($name::$variant => $word),+ }
            }
        }

        $crate::column_type!($name as String {
            encode: |value| value.as_str().to_owned(),
            decode: |word| Ok(word.parse::<$name>()?),
        });

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::keyword::UnknownKeyword;

            fn from_str(word: &str) -> Result<Self, Self::Err> {
                match word {
                    $($word => Ok($name::$variant),)+
                    _ => Err($crate::keyword::UnknownKeyword {
                        noun: $noun,
                        found: word.to_owned(),
                        allowed: [$($word),+].join(", "),
                    }),
                }
            }
        }
    };
}
