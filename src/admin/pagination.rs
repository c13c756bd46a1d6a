//! Cursor pagination of lists.

use serde::Deserialize;
use utoipa::ToSchema;

/// Default page size.
pub(crate) const DEFAULT_PAGE_SIZE: i64 = 100;
/// Maximum page size.
pub(crate) const MAX_PAGE_SIZE: i64 = 1_000;

/// Pagination parameters of a list that is sorted by a key.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    #[serde(default)]
    pub(crate) after: String,
    limit: Option<i64>,
}

impl PageQuery {
    /// Returns the page size.
    pub(crate) fn limit(&self) -> i64 {
        self.limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE)
    }

    /// Truncates `rows` to the page size. Returns the cursor of the next page if any were removed.
    pub(crate) fn end_page<T>(&self, rows: &mut Vec<T>, key: fn(&T) -> &String) -> Option<String> {
        let limit = usize::try_from(self.limit()).unwrap_or(usize::MAX);
        let more = rows.len() > limit;
        rows.truncate(limit);
        rows.last().filter(|_| more).map(|row| key(row).clone())
    }
}

/// Truncates rows fetched with `limit + 1` to `limit`, and returns whether there are more.
#[must_use]
pub fn truncate_page<T>(mut rows: Vec<T>, limit: i64) -> (Vec<T>, bool) {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let more = rows.len() > limit;
    rows.truncate(limit);
    (rows, more)
}
