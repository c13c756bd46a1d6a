//! The result of an operator's own query, and the views that it may read.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The result of a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueryResult {
    /// Column names, which need not be distinct.
    pub columns: Vec<String>,
    /// The values of each row, in the order of `columns`.
    pub rows: Vec<Vec<serde_json::Value>>,
    /// Whether further rows were left out, because of their number or size.
    pub truncated: bool,
}

/// A view or table that queries may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PublishedView {
    /// Name in SQL.
    pub name: String,
    /// What its rows are.
    pub description: String,
    /// Whether later versions keep its columns.
    pub stable: bool,
    /// Column names, in order.
    pub columns: Vec<String>,
}
