//! The columns of a query, and how their values come from the server.
//!
//! Whole numbers and texts, which nearly all are, come as they are. Any other type comes as the server writes it in JSON,
//! so that it can be evidence too. Whole rows in JSON made an evaluation a third dearer: decision 0033.

use super::super::run_time;
use super::type_of;
use crate::goal::contract::Cells;
use crate::goal::sqlstate::{self, LIMIT};
use crate::goal::value::Value;
use serde_json::Value as Json;
use sqlx::postgres::{PgRow, PgTypeInfo, PgValueRef};
use sqlx::{
    Column as _, Decode, Executor as _, PgConnection, Postgres, Row as _, Statement as _, TypeInfo as _,
    ValueRef as _,
};

/// Bytes of one row's values; a row is a summary for people.
const MAX_ROW: usize = 64 * 1024;
/// What stands before a query that is asked for its columns.
pub const HEAD: &str = "/* goal.columns */ SELECT * FROM (";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Whole,
    Text,
    Json,
}

impl Form {
    fn of(kind: &PgTypeInfo) -> Self {
        match kind.name() {
            "INT2" | "INT4" | "INT8" => Self::Whole,
            "TEXT" | "VARCHAR" => Self::Text,
            _ => Self::Json,
        }
    }

    fn selected(self, column: &str) -> String {
        match self {
            Self::Whole => format!("CAST({column} AS BIGINT)"),
            Self::Text => format!("CAST({column} AS TEXT)"),
            Self::Json => format!("CAST(to_json({column}) AS TEXT)"),
        }
    }

    fn read(self, value: PgValueRef<'_>) -> Result<Json, sqlx::error::BoxDynError> {
        Ok(match self {
            _ if value.is_null() => Json::Null,
            Self::Whole => <i64 as Decode<Postgres>>::decode(value)?.into(),
            Self::Text => value.as_str()?.into(),
            Self::Json => serde_json::from_str(value.as_str()?)?,
        })
    }
}

/// Names and forms of a query's columns. They hold until the transaction ends, which has its tables locked against changes.
pub struct Shape(Vec<(String, Form)>);

impl Shape {
    /// Has the server read the query, behind [`HEAD`]; it is neither planned nor run.
    pub async fn of(connection: &mut PgConnection, query: &str, values: &[Value]) -> sqlx::Result<Self> {
        let types: Vec<PgTypeInfo> = values.iter().map(type_of).collect();
        let prepared = connection.prepare_with(run_time(format!("{HEAD}{query}\n) AS g")), &types).await?;
        let columns = prepared.columns().iter();
        Ok(Self(columns.map(|column| (column.name().to_owned(), Form::of(column.type_info()))).collect()))
    }

    /// The statement that returns the query's rows in this shape, and how many bytes of it stand before the query. Columns
    /// go by their places: their names are anybody's.
    pub fn statement(&self, label: &str, query: &str) -> (String, usize) {
        let places: Vec<String> = (1..=self.0.len()).map(|place| format!("c{place}")).collect();
        let selected: Vec<String> =
            self.0.iter().zip(&places).map(|((_, form), place)| form.selected(place)).collect();
        let head = format!("/* {label} */ SELECT {} FROM (", selected.join(", "));
        (format!("{head}{query}\n) AS g ({})", places.join(", ")), head.len())
    }

    /// A row of that statement; or in words what is wrong with it.
    pub fn cells(&self, row: &PgRow) -> Result<Cells<'_>, String> {
        let given = |index| row.try_get_raw(index).ok().filter(|value| !value.is_null());
        let lengths = (0..row.len()).filter_map(given).map(|value| value.as_bytes().map_or(0, <[u8]>::len));
        let bytes: usize = lengths.sum();
        if bytes > MAX_ROW {
            let what = format!("{bytes} bytes are more than {MAX_ROW}");
            return Err(sqlstate::said(&what, LIMIT, "return what people need to see"));
        }
        let mut cells = Vec::with_capacity(self.0.len());
        for (index, (name, form)) in self.0.iter().enumerate() {
            let value = row.try_get_raw(index).map_err(Into::into).and_then(|value| form.read(value));
            cells.push((name.as_str(), value.map_err(|error| format!("column \"{name}\": {error}"))?));
        }
        Ok(cells)
    }
}
