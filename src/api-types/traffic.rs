//! API types for the report of the heaviest Git traffic.

use serde::{Deserialize, Serialize};
use trued_model::traffic::TrafficTotals;
use trued_model::{Timestamp, words};
use utoipa::ToSchema;

words!(
    /// A dimension of the `traffic` view.
    TrafficGroup, "dimension" {
        /// By repository.
        Repository = "repository",
        /// By user.
        User = "user",
        /// By IPv4 address or IPv6 network.
        Address = "address",
        /// By kind of request.
        Operation = "operation",
    }
);

words!(
    /// The measure that ranks traffic.
    TrafficSort, "sort key" {
        /// CPU time of git.
        Cpu = "cpu",
        /// Bytes sent and received.
        Bytes = "bytes",
        /// Number of requests.
        Requests = "requests",
        /// Time in the admission queue.
        Wait = "wait",
    }
);

/// The heaviest Git traffic of a recent period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficReport {
    /// Time of the request, and end of the period.
    pub now: Timestamp,
    /// Start of the period, rounded down to a whole minute.
    pub since: Timestamp,
    /// All traffic of the period, including traffic that is not listed.
    pub total: TrafficTotals,
    /// Entries by dimension, heaviest first.
    pub top: Vec<TrafficEntry>,
}

/// The traffic of one repository, user, address or kind of request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficEntry {
    /// What the name identifies.
    pub dimension: TrafficGroup,
    /// The name. A removed repository is `@ID`. The user is empty if no Git client made the
    /// request. User names are untrusted text.
    pub name: String,
    /// Lower bounds, because each fileserver stores only the heaviest entries of each minute. Exact
    /// for operations.
    #[serde(flatten)]
    pub totals: TrafficTotals,
}
