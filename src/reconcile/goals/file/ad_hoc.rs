//! Parses a query that an operator runs once, and that need not be a valid goal.

use std::path::Path;

use super::{
    Goal, HeaderValues, MAX_FILE_BYTES, bindable_names, is_valid_name, reads_candidates, stem,
    too_long_error,
};
use crate::diagnostic::{Diagnostic, GoalFileError};
use crate::sqlstate::HEADER;
use crate::{SqlEngine, header, sql};

impl Goal {
    /// Returns a report with the query and the parameters of `text`, so that a session can run it.
    /// Other header keys have no effect, and the query may return any columns.
    pub(crate) fn ad_hoc(
        path: &Path,
        text: &str,
        engine: SqlEngine,
    ) -> Result<Self, GoalFileError> {
        let locate = |error: Diagnostic| error.or_code(HEADER).in_file(path, text);
        if text.len() > MAX_FILE_BYTES {
            return Err(locate(too_long_error()));
        }
        let header = header::read(text).map_err(locate)?;
        let params = HeaderValues::new(&header.lines).params().map_err(locate)?;
        let known = bindable_names(&params);
        let query = sql::parse_query(text, header.end, engine, &known).map_err(locate)?;
        // The name becomes part of a comment in the statement.
        let name = stem(path).map(|(name, _)| name).filter(|name| is_valid_name(name));
        Ok(Self {
            name: name.unwrap_or("query").to_owned(),
            path: path.to_owned(),
            text: text.into(),
            candidates_only: reads_candidates(&query),
            query,
            params,
            ..Self::parse(Path::new("defaults.sql"), "SELECT '' AS key;", engine)?
        })
    }
}
