//! The planner's view of work in flight.
//!
//! The fleet snapshot excludes attempts admitted earlier in the same round. The scheduler tracks
//! those and exposes them through this trait, so that plans avoid fileservers at their limits when
//! others are available.

use trued_model::finding::Deferral;
use trued_model::fleet::Fileserver;
use trued_model::id::FileserverId;

/// Work in flight for one repair, at one point in a dispatch round.
pub trait InFlightLoad {
    /// Returns the bytes that this round has assigned to a fileserver, in addition to the snapshot.
    fn incoming_bytes(&self, id: FileserverId) -> i64;

    /// Returns the number of attempts of any repair that involve a fileserver.
    fn active_attempts(&self, id: FileserverId) -> u32;

    /// Live attempts, including this round's, that use a fileserver as their source.
    fn source_attempts(&self, _id: FileserverId) -> u32 {
        0
    }

    /// Returns the limit that keeps a fileserver from another attempt of this repair, if any.
    fn limit_deferral(&self, id: FileserverId) -> Option<Deferral>;

    /// Returns whether a fileserver is at a limit. Called for every fileserver in every plan, so it
    /// need not build a deferral.
    fn is_at_limit(&self, fileserver: &Fileserver) -> bool {
        self.limit_deferral(fileserver.id).is_some()
    }
}

/// No work in flight.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoLoad;

impl InFlightLoad for NoLoad {
    fn incoming_bytes(&self, _: FileserverId) -> i64 {
        0
    }

    fn active_attempts(&self, _: FileserverId) -> u32 {
        0
    }

    fn limit_deferral(&self, _: FileserverId) -> Option<Deferral> {
        None
    }
}
