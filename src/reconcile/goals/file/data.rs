//! Gives a goal the data tables that its query names.

use std::ops::Range;
use std::sync::Arc;

use super::{Goal, comparisons};
use crate::SqlEngine;
use crate::data::{DataTable, DataTables};
use crate::diagnostic::{Diagnostic, GoalFileError};
use crate::sql::GoalQuery;
use crate::sqlstate::COLUMN;
use crate::token::{TokenKind, tokenize};
use crate::value::ParamValue;

/// A longer subquery is not checked. Keeps the time linear.
const MAX_SUBQUERY_TOKENS: usize = 500;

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
        let checked =
            check_subqueries(&self, engine).and_then(|()| comparisons::check(&self, engine));
        checked.map_err(|error| error.in_file(&self.path, &self.text))?;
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

/// SQL takes a column that a subquery's table lacks from the outer query. Once the file's header
/// has changed, `owner IN (SELECT owner FROM data_x)` would be true of every row.
fn check_subqueries(goal: &Goal, engine: SqlEngine) -> Result<(), Diagnostic> {
    let source = &*goal.text;
    let tokens = tokenize(source, goal.query.file_offset(0), engine).unwrap_or_default();
    let names: Vec<_> = tokens.iter().map(|token| token.name(source)).collect();
    let name = |at: usize| names.get(at).map_or("", String::as_str);
    for from in (0..names.len()).filter(|at| name(*at) == "from") {
        let Some(table) = goal.data.tables.iter().find(|table| table.name == name(from + 1)) else {
            continue;
        };
        let Some(inside) = parenthesized(&names, from) else { continue };
        let relations = names[from..inside.end].iter().take_while(|name| *name != "where");
        let has_others = relations.into_iter().any(|name| name == "," || name == "join")
            || names[inside.clone()].iter().filter(|name| *name == "from").count() > 1;
        if has_others {
            continue;
        }

        // The left side of `IN`, as in `lower(p.owner) NOT IN (`.
        let outer = names[..inside.start].iter().rev().skip(1);
        let outer = outer.map(String::as_str).find(|name| !matches!(*name, "in" | "not" | ")"));
        let is_missing = |at: &usize| {
            let column = name(*at);
            let is_bare = matches!(tokens[*at].kind, TokenKind::Word | TokenKind::Quoted)
                && name(at - 1) != "."
                && !matches!(name(at + 1), "." | "(")
                && !matches!(column, "null" | "true" | "false");
            let is_selected = matches!(name(at - 1), "select" | "distinct") && at + 1 == from;
            let is_compared_with_itself = (*at < from && outer == Some(column))
                || (name(at + 1) == "=" && [name(at + 2), name(at + 4)].contains(&column))
                || (name(at - 1) == "=" && name(at.saturating_sub(2)) == column);
            is_bare
                && (is_selected || is_compared_with_itself)
                && table.columns.iter().all(|known| known.name != column)
        };
        if let Some(at) = inside.into_iter().find(is_missing) {
            let problem = format!("{} has no column {}", table.name, name(at));
            let hint = table.describe_columns();
            return Err(Diagnostic::with_code(tokens[at].start, &problem, COLUMN, &hint));
        }
    }
    Ok(())
}

/// Returns the positions inside the closest parentheses around `at`.
fn parenthesized(names: &[String], at: usize) -> Option<Range<usize>> {
    let unmatched = |closing: &str, opening: &str, positions: &mut dyn Iterator<Item = usize>| {
        let mut depth = 0_i32;
        positions.take(MAX_SUBQUERY_TOKENS).find(|at| {
            depth += i32::from(names[*at] == opening) - i32::from(names[*at] == closing);
            depth < 0
        })
    };
    Some(unmatched("(", ")", &mut (0..at).rev())? + 1..unmatched(")", "(", &mut (at..names.len()))?)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn column_that_a_data_table_lacks_is_not_taken_from_the_outer_query() {
        let table = DataTable::parse("data_x", Path::new("x.csv"), "customer\nacme\n").unwrap();
        let tables = DataTables::from([(table.name.clone(), Arc::new(table))]);
        let check = |condition: &str| {
            let text = format!("SELECT id FROM repositories p WHERE {condition};");
            let goal = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap();
            goal.with_checked_data(&tables, SqlEngine::Sqlite).map_err(|error| error.to_string())
        };
        for condition in [
            "owner IN (SELECT owner FROM data_x)",
            "name NOT IN (SELECT DISTINCT owner FROM data_x)",
            "lower(p.owner) IN (SELECT lower(owner) FROM data_x)",
            "EXISTS (SELECT 1 FROM data_x WHERE owner = p.owner)",
            "EXISTS (SELECT 1 FROM data_x WHERE p.owner = owner)",
        ] {
            let error = check(condition).unwrap_err();
            assert!(error.contains("data_x has no column owner"), "{error}");
            check(
                &condition
                    .replace("owner FROM", "customer FROM")
                    .replace("(owner)", "(customer)")
                    .replace(" owner =", " customer =")
                    .replace("= owner", "= customer"),
            )
            .unwrap();
        }
        check("EXISTS (SELECT NULL FROM data_x WHERE customer = owner)").unwrap();
        check("owner IN (SELECT owner FROM data_x JOIN owner_usage ON owner = customer)").unwrap();
    }
}
