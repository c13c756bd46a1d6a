//! Where a replica can link a base instead of storing another copy of it.

use std::collections::BTreeSet;

use trued_model::ByteSize;
use trued_model::base::SharedBase;
use trued_model::id::FileserverId;

use crate::view::{FleetView, InFlightLoad};

/// The default shares nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sharing {
    /// The fileservers that store the base or are receiving it.
    pub holders: BTreeSet<FileserverId>,
    /// The size of the base.
    pub bytes: ByteSize,
}

impl Sharing {
    pub(crate) fn of(
        base: Option<SharedBase>,
        fleet: &FleetView,
        in_flight: &dyn InFlightLoad,
    ) -> Self {
        let Some(base) = base else { return Self::default() };
        let mut holders = in_flight.base_receivers(base.id);
        holders.extend(fleet.base_holders.get(&base.id).into_iter().flatten().copied());
        Self { holders, bytes: base.bytes }
    }

    /// Returns the space that a replica of size `full` takes on a fileserver.
    pub(crate) fn needed_on(&self, id: FileserverId, full: ByteSize) -> ByteSize {
        if self.holders.contains(&id) { full.saturating_sub(self.bytes) } else { full }
    }
}
