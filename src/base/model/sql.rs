//! Conversions between domain types and the columns of both database engines.
//!
//! A value that cannot be decoded is an error that names the column, never a guess. Most records
//! derive `FromRow`. Those that combine or convert columns implement it with [`EngineRow`].

use crate::checksum::Checksum;
use crate::key::PublicKey;
use sqlx::error::BoxDynError;
use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteRow;
use sqlx::{Decode, FromRow, Postgres, Row, Sqlite, Type};

// Lets the macros expand in crates that do not depend on sqlx.
#[doc(hidden)]
pub use sqlx;

/// Makes a type usable as a parameter and as a column, by converting it to and from a type that
/// sqlx supports.
#[macro_export]
macro_rules! column_type {
    ($name:ident as $stored:ty { encode: $encode:expr, decode: $decode:expr $(,)? }) => {
        const _: () = {
            use $crate::sql::sqlx::encode::IsNull;
            use $crate::sql::sqlx::error::BoxDynError;
            use $crate::sql::sqlx::{Database, Decode, Encode, Type};

            impl<DB: Database> Type<DB> for $name
            where
                $stored: Type<DB>,
            {
                fn type_info() -> DB::TypeInfo {
                    <$stored as Type<DB>>::type_info()
                }

                fn compatible(found: &DB::TypeInfo) -> bool {
                    <$stored as Type<DB>>::compatible(found)
                }
            }

            impl<'q, DB: Database> Encode<'q, DB> for $name
            where
                $stored: Encode<'q, DB>,
            {
                fn encode_by_ref(
                    &self,
                    buffer: &mut DB::ArgumentBuffer,
                ) -> Result<IsNull, BoxDynError> {
                    let encode: fn(&Self) -> $stored = $encode;
                    <$stored as Encode<'q, DB>>::encode(encode(self), buffer)
                }
            }

            impl<'r, DB: Database> Decode<'r, DB> for $name
            where
                $stored: Decode<'r, DB>,
            {
                fn decode(value: DB::ValueRef<'r>) -> Result<Self, BoxDynError> {
                    let decode: fn($stored) -> Result<Self, BoxDynError> = $decode;
                    decode(<$stored as Decode<'r, DB>>::decode(value)?)
                }
            }
        };
    };
}

/// A type that can be decoded from a column of either engine.
pub trait Column:
    for<'r> Decode<'r, Sqlite> + Type<Sqlite> + for<'r> Decode<'r, Postgres> + Type<Postgres>
{
}

impl<T> Column for T where
    T: for<'r> Decode<'r, Sqlite> + Type<Sqlite> + for<'r> Decode<'r, Postgres> + Type<Postgres>
{
}

/// A row of either engine.
pub trait EngineRow: Row {
    fn read<T: Column>(&self, column: &str) -> sqlx::Result<T>;

    /// Reads a `BIGINT` column that holds a small count.
    fn read_u32(&self, column: &str) -> sqlx::Result<u32> {
        let number: i64 = self.read(column)?;
        u32::try_from(number).map_err(|_| invalid(column, format!("{number} is out of range")))
    }

    /// Reads a checksum from `column`, and the ID of its key from `checksum_key`.
    fn read_checksum(&self, column: &str) -> sqlx::Result<Option<Checksum>> {
        let sum: Option<Vec<u8>> = self.read(column)?;
        let key: Option<i64> = self.read("checksum_key")?;
        let (Some(sum), Some(key)) = (sum, key) else { return Ok(None) };
        let checksum = Checksum::from_bytes(key, &sum)
            .ok_or_else(|| invalid(column, "a stored checksum is not 32 bytes long"))?;
        Ok(Some(checksum))
    }
}

impl EngineRow for SqliteRow {
    fn read<T: Column>(&self, column: &str) -> sqlx::Result<T> {
        self.try_get(column)
    }
}

impl EngineRow for PgRow {
    fn read<T: Column>(&self, column: &str) -> sqlx::Result<T> {
        self.try_get(column)
    }
}

fn invalid(column: &str, problem: impl Into<BoxDynError>) -> sqlx::Error {
    sqlx::Error::ColumnDecode { index: format!("{column:?}"), source: problem.into() }
}

/// The columns `public_key` and `next_public_key` of an outer join with `components`.
///
/// A malformed key is left out, which makes one agent unreachable. An error would fail every query
/// that lists the fileservers.
#[derive(Debug)]
pub struct AgentKeys(pub Vec<PublicKey>);

impl<R: EngineRow> FromRow<'_, R> for AgentKeys {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        let keys: [Option<Vec<u8>>; 2] = [row.read("public_key")?, row.read("next_public_key")?];
        let keys = keys.iter().flatten().filter_map(|key| PublicKey::try_from(key.as_slice()).ok());
        Ok(Self(keys.collect()))
    }
}
