//! The `batch` header, which limits the rows of one evaluation.

use crate::header::is_valid_param_name;

/// Describes the syntax in error messages.
pub(super) const SYNTAX: &str =
    "of the form `ROWS [shared by fileserver_id] order by COLUMN`, with 1 to 100000 rows";

/// Largest batch. A shared batch is held in memory.
const MAX_SIZE: u32 = 100_000;

/// A limit on the rows of one evaluation. Rechecks ignore it, because a subject is still a
/// violation after it has dropped out of the batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Maximum number of rows.
    pub size: u32,
    /// Whether each online fileserver gets an equal share, so that a slow one cannot starve the
    /// others.
    pub shared: bool,
    /// Never empty.
    pub order: Vec<SortKey>,
}

/// A column that orders the rows of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SortKey {
    /// A plain identifier, which is safe to quote in SQL.
    pub column: String,
    pub descending: bool,
}

impl SortKey {
    fn parse(term: &str) -> Option<Self> {
        let term = term.trim();
        let (column, direction) = term.split_once(' ').unwrap_or((term, "asc"));
        let is_valid = is_valid_param_name(column) && matches!(direction, "asc" | "desc");
        is_valid.then(|| Self { column: column.to_owned(), descending: direction == "desc" })
    }
}

impl Batch {
    /// Parses a header value. Returns `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.to_lowercase().split_whitespace().collect::<Vec<_>>().join(" ");
        let (head, order) = text.split_once(" order by ")?;
        let unshared = head.strip_suffix(" shared by fileserver_id");
        let size = unshared.unwrap_or(head).replace([',', '_'], "").parse().ok()?;
        let order = order.split(',').map(SortKey::parse).collect::<Option<_>>()?;
        (1..=MAX_SIZE).contains(&size).then_some(Self { size, shared: unshared.is_some(), order })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_size_sharing_and_order() {
        let order = vec![
            SortKey { column: "age".into(), descending: true },
            SortKey { column: "id".into(), descending: false },
        ];
        assert_eq!(
            Batch::parse("1,000 shared by fileserver_id ORDER BY age DESC, id"),
            Some(Batch { size: 1_000, shared: true, order })
        );
        assert!(Batch::parse("5 order by id").is_some_and(|batch| !batch.shared));
    }

    #[test]
    fn rejects_expressions_and_bad_sizes() {
        for text in [
            "5",
            "0 order by id",
            "100001 order by id",
            "5 shared by rack order by id",
            "5 order by id; DELETE",
            "5 order by (id)",
            "5 order by id,",
        ] {
            assert_eq!(Batch::parse(text), None, "{text}");
        }
    }
}
