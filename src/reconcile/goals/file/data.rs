//! Gives a goal the data tables that its query names.

use std::sync::Arc;

use super::{Goal, comparisons};
use crate::SqlEngine;
use crate::data::{DataTable, DataTables};
use crate::diagnostic::GoalFileError;
use crate::sql::GoalQuery;
use crate::value::ParamValue;

/// The data tables that a goal reads.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GoalData {
    pub tables: Vec<Arc<DataTable>>,
    /// The query before the tables were defined around it.
    bare_query: Option<GoalQuery>,
}

impl GoalData {
    /// Returns the rows behind a placeholder that [`Goal::use_data`] has added.
    pub(crate) fn page(&self, placeholder: &str) -> Option<ParamValue> {
        let (name, index) = placeholder.split_once('.')?;
        let table = self.tables.iter().find(|table| table.name == name)?;
        table.pages.get(index.parse::<usize>().ok()?).cloned().map(ParamValue::Rows)
    }
}

impl Goal {
    /// Like [`Self::use_data`], and checks that the query suits the types of the columns.
    pub(crate) fn with_checked_data(
        mut self,
        tables: &DataTables,
        engine: SqlEngine,
    ) -> Result<Self, GoalFileError> {
        self.use_data(tables, engine);
        comparisons::check(&self, engine).map_err(|error| error.in_file(&self.path, &self.text))?;
        Ok(self)
    }

    /// Defines those of `tables` that the query names, in place of any that it had. The engine
    /// reports a table that is missing.
    pub fn use_data(&mut self, tables: &DataTables, engine: SqlEngine) {
        if let Some(bare) = std::mem::take(&mut self.data).bare_query {
            self.query = bare;
        }
        let named = tables.values().filter(|table| self.reads(&table.name));
        let tables: Vec<_> = named.cloned().collect();
        if tables.is_empty() {
            return;
        }

        let bare_query = Some(self.query.clone());
        let mut definitions = Vec::new();
        for table in &tables {
            let is_number = |column: &str| comparisons::needs_number(self, engine, column);
            definitions.push(table.definition(self.query.names.len() + 1, engine, is_number));
            let pages = (0..table.pages.len()).map(|index| format!("{}.{index}", table.name));
            self.query.names.extend(pages);
        }
        let prefix = format!("WITH {} SELECT * FROM (", definitions.join(", "));
        self.query.surround(&prefix, "\n) AS g");
        self.data = GoalData { tables, bare_query };
    }
}
