//! The operator's own tables: `data/NAME.csv` is the table `data_NAME`.
//!
//! No table is created in the database. A query that names one gets its rows as bound JSON, so a
//! proposed file works like one in force, in a read-only session and on any copy of the fleet.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use serde_json::Value as Json;
use trued_model::humanize::{format_count, format_list};

use crate::SqlEngine;
use crate::diagnostic::{GoalFileError, whole_file_error};
use crate::sqlstate::ENCODING;

pub(crate) use column::{Column, ColumnType};
use sheet::Sheet;

mod column;
mod sheet;

/// Maximum size of all data files together. Every fileserver keeps a copy.
pub const MAX_DATA_BYTES: usize = 8 << 20;
/// Starts the name of every table.
pub const TABLE_PREFIX: &str = "data_";
/// PostgreSQL truncates longer names.
const MAX_NAME_BYTES: usize = 63;
/// With one more row, a page stays below the size that SQLite sessions allow for a value.
const PAGE_BYTES: usize = 128 << 10;
const MAX_OUTLINED_COLUMNS: usize = 8;

/// Tables by their names in SQL.
pub type DataTables = BTreeMap<String, Arc<DataTable>>;

/// A parsed data file. Files that differ only in how they were saved give equal tables.
pub struct DataTable {
    pub name: String,
    pub(crate) columns: Vec<Column>,
    row_count: usize,
    /// JSON arrays of rows. There is at least one.
    pub(crate) pages: Vec<Arc<str>>,
    pub(crate) digest: blake3::Hash,
}

impl PartialEq for DataTable {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

/// Omits the rows.
impl fmt::Debug for DataTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataTable").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Returns the table that a file such as `power-work.csv` defines, if its name is valid.
pub fn table_name(file: &str) -> Option<String> {
    let stem = file.strip_suffix(".csv")?;
    let name = format!("{TABLE_PREFIX}{}", stem.to_ascii_lowercase().replace('-', "_"));
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    (is_plain && !stem.is_empty() && name.len() <= MAX_NAME_BYTES).then_some(name)
}

/// Decodes UTF-8, or UTF-16 that starts with a byte order mark.
pub fn decode(path: &Path, bytes: &[u8]) -> Result<String, GoalFileError> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let before = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        let error =
            whole_file_error(path, "the file is not valid UTF-8", ENCODING, "save it as CSV UTF-8");
        return Err(GoalFileError { line: before.split('\n').count(), ..error });
    }
    Ok(text.into_owned())
}

impl DataTable {
    /// Parses the file that defines the table `name`. `path` appears in errors.
    pub fn parse(name: &str, path: &Path, text: &str) -> Result<Self, GoalFileError> {
        let sheet = Sheet::read(text).map_err(|problem| GoalFileError {
            path: path.to_owned(),
            line: problem.line,
            column: 1,
            message: problem.message,
        })?;
        let columns = sheet.columns.iter().map(|(index, name)| {
            let cells = sheet.rows.iter().map(|row| (row.line, row.cell(*index)));
            let example = cells.clone().map(|(_, cell)| cell).find(|cell| !cell.is_empty());
            Column {
                name: name.clone(),
                example: example.unwrap_or_default().to_owned(),
                kind: ColumnType::of(cells, sheet.has_decimal_commas),
            }
        });
        let columns: Vec<_> = columns.collect();
        let rows = sheet.rows.iter().map(|row| {
            let cells = sheet.columns.iter().map(|(index, _)| row.cell(*index));
            let values = columns.iter().zip(cells);
            values.map(|(column, cell)| column.kind.value(cell).unwrap_or_default()).collect()
        });
        Ok(Self::new(name, columns.clone(), rows))
    }

    /// Returns a table with the same columns and other rows, whose cells are given by column name.
    pub(crate) fn with_rows(&self, rows: &[BTreeMap<String, String>]) -> Result<Self, String> {
        let mut columns = self.columns.clone();
        let mut names = rows.iter().flat_map(BTreeMap::keys);
        if let Some(name) = names.find(|name| columns.iter().all(|known| known.name != **name)) {
            return Err(format!("unknown column \"{name}\"; {}", self.describe_columns()));
        }
        let mut values = vec![Vec::new(); rows.len()];
        for Column { name, kind, .. } in &mut columns {
            let cells = rows.iter().map(|row| row.get(name).map_or("", String::as_str));
            if *kind == ColumnType::Empty {
                *kind = ColumnType::of((1..).zip(cells.clone()), false);
            }
            for (row, cell) in values.iter_mut().zip(cells) {
                let mismatch = || format!("{name}: \"{cell}\" lacks the type of the file's column");
                row.push(kind.value(cell).ok_or_else(mismatch)?);
            }
        }
        Ok(Self::new(&self.name, columns, values.into_iter()))
    }

    fn new(name: &str, columns: Vec<Column>, rows: impl Iterator<Item = Vec<Json>>) -> Self {
        let mut pages = Vec::new();
        let mut page = String::new();
        let mut row_count = 0;
        for row in rows {
            row_count += 1;
            if page.len() > PAGE_BYTES {
                pages.push(Arc::from(format!("[{}]", std::mem::take(&mut page))));
            }
            if !page.is_empty() {
                page.push(',');
            }
            page.push_str(&Json::Array(row).to_string());
        }
        pages.push(Arc::<str>::from(format!("[{page}]")));

        let mut hasher = blake3::Hasher::new();
        hasher.update(name.as_bytes());
        for column in &columns {
            hasher.update(format!(",{}", column.name).as_bytes());
        }
        for page in &pages {
            hasher.update(page.as_bytes());
        }
        Self { name: name.to_owned(), columns, row_count, pages, digest: hasher.finalize() }
    }

    pub fn column_names(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// Returns a text such as `2 rows of owner, plan`.
    pub fn outline(&self) -> String {
        let columns = format_list(&self.column_names(), MAX_OUTLINED_COLUMNS);
        format!("{} of {columns}", format_count(self.row_count, "row"))
    }

    pub(crate) fn describe_columns(&self) -> String {
        format!("{} has the columns {}", self.name, self.column_names().join(", "))
    }

    /// Returns the common table expression that reads the pages from the placeholders, starting at
    /// number `first`. `is_number` gives the type of a column that has no values.
    pub(crate) fn definition(
        &self,
        first: usize,
        engine: SqlEngine,
        is_number: impl Fn(&str) -> bool,
    ) -> String {
        let values = self.columns.iter().enumerate().map(|(index, Column { name, kind, .. })| {
            let kind = match kind {
                ColumnType::Integer | ColumnType::Time => "BIGINT",
                ColumnType::Decimal => "DOUBLE PRECISION",
                ColumnType::Boolean => "BOOLEAN",
                ColumnType::Empty if is_number(name) => "BIGINT",
                ColumnType::Empty | ColumnType::Text { .. } => "TEXT",
            };
            format!("CAST(value ->> {index} AS {kind}) AS \"{name}\"")
        });
        let values = values.collect::<Vec<_>>().join(", ");
        let pages = (first..first + self.pages.len()).map(|number| match engine {
            SqlEngine::Sqlite => format!("SELECT value FROM json_each(${number})"),
            SqlEngine::Postgres => {
                format!("SELECT value FROM jsonb_array_elements(CAST(${number} AS JSONB))")
            }
        });
        let pages = pages.collect::<Vec<_>>().join(" UNION ALL ");
        format!("{} AS MATERIALIZED (SELECT {values} FROM ({pages}) AS pages)", self.name)
    }
}

#[cfg(test)]
mod tests;
