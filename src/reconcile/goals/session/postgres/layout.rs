//! Transfers rows of any column types from PostgreSQL, and decodes them as JSON values.

use serde_json::Value as Json;
use sqlx::postgres::{PgRow, PgTypeInfo, PgValueRef};
use sqlx::{
    Column as _, Decode, Executor as _, PgConnection, Postgres, Row as _, Statement as _,
    TypeInfo as _, ValueRef as _,
};

use super::type_of;
use crate::contract::Cells;
use crate::session::bindings::WrappedQuery;
use crate::session::dynamic_sql;
use crate::sqlstate::{self, LIMIT};
use crate::value::ParamValue;

/// Maximum size of one row's values in bytes. A row is meant to be a readable summary.
const MAX_ROW_BYTES: usize = 64 * 1024;
/// Prefix of the statement that describes a query's columns.
pub const DESCRIBE_PREFIX: &str = "/* goal.columns */ SELECT * FROM (";

/// How a column's values are transferred from the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Integer,
    Text,
    Json,
}

impl Encoding {
    fn of(kind: &PgTypeInfo) -> Self {
        match kind.name() {
            "INT2" | "INT4" | "INT8" => Self::Integer,
            "TEXT" | "VARCHAR" => Self::Text,
            _ => Self::Json,
        }
    }

    fn select_expression(self, column: &str) -> String {
        // A longer value fails its row anyway, so the server need not send up to a gigabyte of it.
        let length = MAX_ROW_BYTES + 1;
        match self {
            Self::Integer => format!("CAST({column} AS BIGINT)"),
            Self::Text => format!("left({column}, {length})"),
            Self::Json => format!("left(CAST(to_json({column}) AS TEXT), {length})"),
        }
    }

    fn read(self, value: PgValueRef<'_>) -> Result<Json, sqlx::error::BoxDynError> {
        Ok(match self {
            _ if value.is_null() => Json::Null,
            Self::Integer => <i64 as Decode<Postgres>>::decode(value)?.into(),
            Self::Text => value.as_str()?.into(),
            Self::Json => serde_json::from_str(value.as_str()?)?,
        })
    }
}

/// Names and encodings of a query's columns. They stay valid until the transaction ends, because it
/// locks the tables against schema changes.
///
/// Integers and text, which cover nearly all columns, are transferred natively. Other types are
/// converted to JSON by the server so that they can be used as evidence. Converting whole rows to
/// JSON made evaluations a third slower.
pub struct RowLayout(Vec<(String, Encoding)>);

impl RowLayout {
    /// Has the server parse the query, wrapped in [`DESCRIBE_PREFIX`], without planning or running
    /// it.
    pub async fn of(
        connection: &mut PgConnection,
        query: &str,
        values: &[ParamValue],
    ) -> sqlx::Result<Self> {
        let types: Vec<PgTypeInfo> = values.iter().map(type_of).collect();
        let prepared = connection
            .prepare_with(dynamic_sql(format!("{DESCRIBE_PREFIX}{query}\n) AS g")), &types)
            .await?;
        let columns = prepared.columns().iter();
        Ok(Self(
            columns
                .map(|column| (column.name().to_owned(), Encoding::of(column.type_info())))
                .collect(),
        ))
    }

    pub fn names(&self) -> Vec<String> {
        self.0.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Builds the statement that returns the query's rows in this layout. Columns are selected by
    /// position, because their names are untrusted.
    pub fn statement(&self, label: &str, query: &str) -> WrappedQuery {
        let aliases: Vec<String> = (1..=self.0.len()).map(|alias| format!("c{alias}")).collect();
        let encodings = self.0.iter().map(|(_, encoding)| encoding);
        let expressions: Vec<String> = encodings
            .zip(&aliases)
            .map(|(encoding, alias)| encoding.select_expression(alias))
            .collect();
        let prefix = format!("/* {label} */ SELECT {} FROM (", expressions.join(", "));
        let text = format!("{prefix}{query}\n) AS g ({})", aliases.join(", "));
        WrappedQuery { text, prefix_len: prefix.len() }
    }

    /// Decodes a row of that statement, or returns an error message.
    pub fn cells(&self, row: &PgRow) -> Result<Cells<'_>, String> {
        if row_size(row) > MAX_ROW_BYTES {
            let message = format!("its values exceed the limit of {MAX_ROW_BYTES} bytes");
            return Err(sqlstate::message(
                &message,
                LIMIT,
                "return only the columns that operators need",
            ));
        }

        let mut cells = Vec::with_capacity(self.0.len());
        for (index, (name, encoding)) in self.0.iter().enumerate() {
            let value =
                row.try_get_raw(index).map_err(Into::into).and_then(|value| encoding.read(value));
            let value = value.map_err(|error| format!("column \"{name}\": {error}"))?;
            cells.push((name.as_str(), value));
        }
        Ok(cells)
    }
}

/// Returns the total size of a row's values in bytes, as transferred.
fn row_size(row: &PgRow) -> usize {
    (0..row.len())
        .filter_map(|index| row.try_get_raw(index).ok())
        .filter(|value| !value.is_null())
        .map(|value| value.as_bytes().map_or(0, <[u8]>::len))
        .sum()
}
