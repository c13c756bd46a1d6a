//! Determines a query's columns and how their values are transferred.
//!
//! Integers and text, which cover nearly all columns, are transferred natively. Other types are
//! converted to JSON by the server so that they can be used as evidence. Converting whole rows to
//! JSON made evaluations a third slower (decision 0033).

use super::super::dynamic_sql;
use super::type_of;
use crate::contract::Cells;
use crate::sqlstate::{self, LIMIT};
use crate::value::ParamValue;
use serde_json::Value as Json;
use sqlx::postgres::{PgRow, PgTypeInfo, PgValueRef};
use sqlx::{
    Column as _, Decode, Executor as _, PgConnection, Postgres, Row as _, Statement as _, TypeInfo as _,
    ValueRef as _,
};

/// Maximum size of one row's values in bytes. A row is meant to be a readable summary.
const MAX_ROW_BYTES: usize = 64 * 1024;
/// Prefix of the statement that describes a query's columns.
pub const DESCRIBE_PREFIX: &str = "/* goal.columns */ SELECT * FROM (";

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
        match self {
            Self::Integer => format!("CAST({column} AS BIGINT)"),
            Self::Text => format!("CAST({column} AS TEXT)"),
            Self::Json => format!("CAST(to_json({column}) AS TEXT)"),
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
pub struct RowLayout(Vec<(String, Encoding)>);

impl RowLayout {
    /// Has the server parse the query, wrapped in [`DESCRIBE_PREFIX`], without planning or running
    /// it.
    pub async fn of(connection: &mut PgConnection, query: &str, values: &[ParamValue]) -> sqlx::Result<Self> {
        let types: Vec<PgTypeInfo> = values.iter().map(type_of).collect();
        let prepared = connection.prepare_with(dynamic_sql(format!("{DESCRIBE_PREFIX}{query}\n) AS g")), &types).await?;
        let columns = prepared.columns().iter();
        Ok(Self(columns.map(|column| (column.name().to_owned(), Encoding::of(column.type_info()))).collect()))
    }

    /// Builds the statement that returns the query's rows in this layout. Also returns the length
    /// of its prefix. Columns are selected by position, because their names are untrusted.
    pub fn statement(&self, label: &str, query: &str) -> (String, usize) {
        let aliases: Vec<String> = (1..=self.0.len()).map(|alias| format!("c{alias}")).collect();
        let select_expression: Vec<String> =
            self.0.iter().zip(&aliases).map(|((_, encoding), alias)| encoding.select_expression(alias)).collect();
        let head = format!("/* {label} */ SELECT {} FROM (", select_expression.join(", "));
        (format!("{head}{query}\n) AS g ({})", aliases.join(", ")), head.len())
    }

    /// Decodes a row of that statement, or returns an error message.
    pub fn cells(&self, row: &PgRow) -> Result<Cells<'_>, String> {
        let given = |index| row.try_get_raw(index).ok().filter(|value| !value.is_null());
        let lengths = (0..row.len()).filter_map(given).map(|value| value.as_bytes().map_or(0, <[u8]>::len));
        let bytes: usize = lengths.sum();
        if bytes > MAX_ROW_BYTES {
            let message = format!("{bytes} bytes exceed the limit of {MAX_ROW_BYTES}");
            return Err(sqlstate::said(&message, LIMIT, "return only the columns that operators need"));
        }
        let mut cells = Vec::with_capacity(self.0.len());
        for (index, (name, encoding)) in self.0.iter().enumerate() {
            let value = row.try_get_raw(index).map_err(Into::into).and_then(|value| encoding.read(value));
            cells.push((name.as_str(), value.map_err(|error| format!("column \"{name}\": {error}"))?));
        }
        Ok(cells)
    }
}
