//! Lists as bind parameters.
//!
//! A list is bound as an array on PostgreSQL and as JSON text on SQLite. A statement reads it with
//! a marker such as `{IN $1}`.

use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArgumentBuffer, PgTypeInfo};
use sqlx::sqlite::{SqliteArgumentsBuffer, SqliteTypeInfo};
use sqlx::{Encode, Postgres, Sqlite, Type};

use super::query::Query;

/// A list of integers bound as one parameter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ids(pub(crate) Vec<i64>);

impl Ids {
    pub(crate) fn of<T: Copy + Into<i64>>(ids: &[T]) -> Self {
        Self(ids.iter().map(|&id| id.into()).collect())
    }
}

impl Query<'_> {
    /// Binds the keys, which must be distinct, and the values as the next two lists. The `PAIR`
    /// marker finds a key's value by its position, so PostgreSQL has no join to plan.
    pub(crate) fn bind_pairs<K, V>(self, pairs: &[(K, V)]) -> Self
    where
        K: Copy + Into<i64>,
        V: Copy + Into<i64>,
    {
        let keys = Ids(pairs.iter().map(|&(key, _)| key.into()).collect());
        let values = Ids(pairs.iter().map(|&(_, value)| value.into()).collect());
        self.bind(keys).bind(values)
    }
}

/// A list of strings bound as one parameter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Strings(pub(crate) Vec<String>);

/// Implements the sqlx traits that bind a list type on both engines.
macro_rules! impl_list_parameter {
    ($name:ident, $item:ty) => {
        impl Type<Postgres> for $name {
            fn type_info() -> PgTypeInfo {
                <Vec<$item> as Type<Postgres>>::type_info()
            }
        }

        impl Type<Sqlite> for $name {
            fn type_info() -> SqliteTypeInfo {
                <String as Type<Sqlite>>::type_info()
            }
        }

        impl<'q> Encode<'q, Postgres> for $name {
            fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
                <Vec<$item> as Encode<'q, Postgres>>::encode_by_ref(&self.0, buffer)
            }
        }

        impl<'q> Encode<'q, Sqlite> for $name {
            fn encode_by_ref(
                &self,
                buffer: &mut SqliteArgumentsBuffer,
            ) -> Result<IsNull, BoxDynError> {
                <String as Encode<'q, Sqlite>>::encode(serde_json::to_string(&self.0)?, buffer)
            }
        }
    };
}

impl_list_parameter!(Ids, i64);
impl_list_parameter!(Strings, String);
