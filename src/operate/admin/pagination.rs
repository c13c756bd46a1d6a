//! Cursor pagination of lists.

/// Truncates rows fetched with `limit + 1` to `limit`, and returns whether there are more.
pub fn truncate_page<T>(mut rows: Vec<T>, limit: i64) -> (Vec<T>, bool) {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let more = rows.len() > limit;
    rows.truncate(limit);
    (rows, more)
}
