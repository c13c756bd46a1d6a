//! Dates the objects of a base that a fork no longer reaches.
//!
//! A cruft pack dates other unreachable objects, but a base is shared and cannot. The replica keeps
//! one small file instead. Losing it only restarts the retention period. Every function blocks.

use crate::disk::{self, contents_if_readable};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};
use trued_model::Timestamp;
use trued_model::base::BaseId;
use trued_model::wire::RpcError;

/// The file with the [`Unreached`] record, relative to the replica.
const FILE: &str = "unreached-base.json";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unreached {
    base: BaseId,
    /// A hash of the unreachable commits and tags, or `None` if they are too many to list.
    commits: Option<String>,
    /// When a repack first found unreachable commits.
    since: Timestamp,
    /// When a repack last found other commits than the one before it.
    changed: Timestamp,
}

impl Unreached {
    /// Durably records what a repack has found.
    pub(super) fn record(
        replica: &Path,
        base: BaseId,
        commits: Option<String>,
        now: Timestamp,
    ) -> Result<Self, RpcError> {
        let path = replica.join(FILE);
        let json = contents_if_readable(fs::read(&path))
            .map_err(|error| disk::io_error("cannot read", &path, &error))?;
        let earlier = json.and_then(|json| serde_json::from_slice::<Self>(&json).ok());
        let since = match earlier.filter(|earlier| earlier.base == base) {
            Some(earlier) if commits.is_some() && earlier.commits == commits => return Ok(earlier),
            Some(earlier) => earlier.since,
            None => now,
        };
        let record = Self { base, commits, since, changed: now };
        let json = serde_json::to_vec(&record)
            .map_err(|error| disk::io_error("cannot encode", &path, &io::Error::from(error)))?;
        disk::write_atomic(&path, &json)?;
        Ok(record)
    }

    pub(super) fn forget(replica: &Path) -> Result<(), RpcError> {
        disk::remove_files(&[replica.join(FILE)])
    }

    /// Whether the first of the objects are due for deletion.
    pub(super) fn has_expired(&self, cutoff: Timestamp) -> bool {
        self.since <= cutoff
    }

    /// The time from which all of the objects have been unreachable.
    pub(super) fn latest(&self) -> Timestamp {
        // One damaged number must not shorten the retention.
        self.changed.max(self.since)
    }
}
