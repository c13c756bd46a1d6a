//! Bind parameters and column decoders shared by both engines.
//!
//! A list is bound as an array on PostgreSQL (`= ANY($1)`) and as JSON text on SQLite (`IN (SELECT
//! value FROM json_each($1))`). Sets of rows are bound as JSON on both (`jsonb_to_recordset($1)`,
//! `json_each($1)`).

use super::{DatabaseError, Result};
use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArgumentBuffer, PgTypeInfo};
use sqlx::sqlite::{SqliteArgumentsBuffer, SqliteTypeInfo};
use sqlx::{Encode, Postgres, Sqlite, Type};
use std::fmt::Display;
use std::str::FromStr;
use trued_model::checksum::Checksum;

/// A list of integers bound as one parameter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ids(pub(crate) Vec<i64>);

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
            fn encode_by_ref(
                &self,
                buffer: &mut PgArgumentBuffer,
            ) -> std::result::Result<IsNull, BoxDynError> {
                <Vec<$item> as Encode<'q, Postgres>>::encode_by_ref(&self.0, buffer)
            }
        }

        impl<'q> Encode<'q, Sqlite> for $name {
            fn encode_by_ref(
                &self,
                buffer: &mut SqliteArgumentsBuffer,
            ) -> std::result::Result<IsNull, BoxDynError> {
                <String as Encode<'q, Sqlite>>::encode(serde_json::to_string(&self.0)?, buffer)
            }
        }
    };
}

impl_list_parameter!(Ids, i64);
impl_list_parameter!(Strings, String);

/// Parses an enum value from a text column.
pub(crate) fn parse_enum<T>(text: &str) -> Result<T>
where
    T: FromStr,
    T::Err: Display,
{
    text.parse().map_err(|error: T::Err| DatabaseError::InvalidData(error.to_string()))
}

/// Decodes a checksum from its two columns.
pub(crate) fn checksum(sum: Option<&[u8]>, key: Option<i64>) -> Result<Option<Checksum>> {
    let (Some(sum), Some(key)) = (sum, key) else { return Ok(None) };
    Checksum::from_bytes(key, sum).map(Some).ok_or_else(|| {
        DatabaseError::InvalidData("a stored checksum is not 32 bytes long".to_owned())
    })
}

/// Converts a `BIGINT` value to `u32`. `field` names it in the error.
pub(crate) fn to_u32(number: i64, field: &'static str) -> Result<u32> {
    u32::try_from(number)
        .map_err(|_| DatabaseError::InvalidData(format!("{field} is out of range: {number}")))
}
