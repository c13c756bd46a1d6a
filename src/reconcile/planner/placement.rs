//! Replica placement.
//!
//! A fileserver is eligible if it is serving, is online with its original root directory, has no
//! replica of the repository in any state, is allowed by every placement rule, and stays below the
//! utilization limit after the reservation. Only eligible fileservers in the racks with the fewest
//! replicas are considered, so replicas share a rack only when unavoidable. A few of those are
//! sampled at random, weighted by capacity, and the least utilized wins. This avoids a stampede on
//! the emptiest disk.
//!
//! Sampling is seeded and its sequence never changes between versions, so a seed gives the same
//! decision everywhere.

mod sampler;

use std::collections::{BTreeMap, BTreeSet};

use trued_model::ByteSize;
use trued_model::finding::Deferral;
use trued_model::fleet::{Fileserver, Health, Intent, ReplicaState};
use trued_model::id::{FileserverId, RackId};
use trued_model::placement::{NewRepository, Placement, Selection};

use crate::view::{FleetView, InFlightLoad, NoLoad, RepositoryView, RuleResult, is_available};
use sampler::WeightedSampler;

/// Makes a full disk reject even an empty repository.
const MIN_RESERVATION: ByteSize = ByteSize::new(1);

/// Number of fileservers sampled before choosing the least utilized.
const SAMPLE_SIZE: usize = 3;

/// Restrictions on a destination that come from the finding, its repair and the placement rules.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Restrictions<'a> {
    /// Whether the rack must have no countable replica yet.
    pub distinct_rack: bool,
    /// The placement rules to respect.
    pub rules: &'a [RuleResult],
    /// If not empty, the only permitted fileservers.
    pub destinations: &'a [FileserverId],
    /// Utilization that the destination must stay below, in basis points (10,000 is a full disk),
    /// including this replica and transfers in flight.
    pub utilization_limit: Option<u32>,
}

impl Restrictions<'_> {
    /// Returns why a fileserver is not permitted, whatever its state.
    fn exclusion_cause(&self, id: FileserverId) -> Option<ExclusionCause> {
        let rule = self.rules.iter().position(|rule| rule.forbids(id)).map(ExclusionCause::Rule);
        let unlisted = !self.destinations.is_empty() && !self.destinations.contains(&id);
        rule.or_else(|| unlisted.then_some(ExclusionCause::Unlisted))
    }
}

/// The constraints for placing one replica.
#[derive(Debug)]
pub(crate) struct PlacementRequest<'a> {
    /// Fileservers that have a replica of the repository, in any state.
    occupied: BTreeSet<FileserverId>,
    /// Countable replicas per rack.
    racks: BTreeMap<RackId, u32>,
    /// Bytes to reserve.
    bytes: ByteSize,
    /// Maximum number of replicas that the destination's rack may already have.
    max_rack_replicas: u32,
    restrictions: Restrictions<'a>,
}

/// Returns whether a fileserver accepts new replicas, ignoring free space.
pub fn accepts_replicas(server: &Fileserver) -> bool {
    ineligibility(server).is_none()
}

/// Returns the first reason why a fileserver accepts no new replicas.
fn ineligibility(server: &Fileserver) -> Option<ExclusionCause> {
    let causes = [
        (server.intent != Intent::Serve, ExclusionCause::NotServing),
        (server.health != Health::Online, ExclusionCause::NotOnline),
        (server.empty_since.is_some(), ExclusionCause::EmptyRoot),
        (server.weight <= 0, ExclusionCause::NoWeight),
        (server.capacity == ByteSize::ZERO, ExclusionCause::NoStatus),
    ];
    causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause))
}

/// Why a fileserver is ineligible for a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ExclusionCause {
    /// Forbidden by the placement rule with this index.
    Rule(usize),
    HasReplica,
    Unlisted,
    NotServing,
    NotOnline,
    EmptyRoot,
    NoWeight,
    NoStatus,
    RackOccupied,
    AboveTarget,
    /// Too little space. Contains the available bytes.
    NoSpace(ByteSize),
}

impl ExclusionCause {
    fn description(self, rules: &[RuleResult]) -> String {
        let text = match self {
            Self::Rule(index) => return format!("excluded by goal {}", rules[index].goal),
            Self::HasReplica => Deferral::HAS_REPLICA,
            Self::Unlisted => "not among the goal's destinations",
            Self::NotServing => "not serving",
            Self::NotOnline => "not online",
            Self::EmptyRoot => "with an empty root",
            Self::NoWeight => "with weight 0",
            Self::NoStatus => "with no status yet",
            Self::RackOccupied => "in a rack that has a replica",
            Self::AboveTarget => "above the target utilization",
            Self::NoSpace(_) => "without free space",
        };
        text.to_owned()
    }
}

/// Chooses a fileserver for a request, accounting for work in flight. A fileserver at its limit is
/// skipped only for one in an equally good rack. Returns a deferral if none is eligible.
pub(crate) fn choose_with_load(
    fleet: &FleetView,
    request: &PlacementRequest<'_>,
    in_flight: &dyn InFlightLoad,
    seed: u64,
) -> Result<FileserverId, Deferral> {
    choose(fleet, request, in_flight, &WeightedSampler::new(seed))
}

/// Checks whether a fileserver is eligible, ignoring any replica that it already has.
pub(crate) fn check_destination(
    fleet: &FleetView,
    request: &PlacementRequest<'_>,
    in_flight: &dyn InFlightLoad,
    id: FileserverId,
) -> Result<(), Deferral> {
    let cause = fleet.fileservers.get(&id).map_or(Some(ExclusionCause::NotServing), |server| {
        request.unsuitability(fleet, in_flight, server)
    });
    cause.map_or(Ok(()), |cause| Err(to_deferral(request, &[cause])))
}

/// Returns whether no eligible fileserver is in a rack with fewer replicas than that of `id`.
pub(crate) fn is_best_rack(
    fleet: &FleetView,
    request: &PlacementRequest<'_>,
    in_flight: &dyn InFlightLoad,
    id: FileserverId,
) -> bool {
    let Some(server) = fleet.fileservers.get(&id) else { return false };
    let own_rack_replicas = request.rack_replicas(server);
    fleet
        .fileservers
        .values()
        .filter(|other| request.exclusion_cause(fleet, in_flight, other).is_none())
        .all(|other| own_rack_replicas <= request.rack_replicas(other))
}

/// Finds a healthy leaving replica that can be retained instead of creating a new one. Its rack
/// must be at least as good as any eligible destination's. It needs no free space.
pub(crate) fn find_retainable_replica(
    fleet: &FleetView,
    repository: &RepositoryView,
    request: &PlacementRequest<'_>,
    in_flight: &dyn InFlightLoad,
) -> Option<FileserverId> {
    let leaving =
        repository.replicas.iter().filter(|replica| replica.state == ReplicaState::Leaving);
    let server = leaving
        .filter(|replica| repository.is_authoritative(replica))
        .filter(|replica| request.restrictions.exclusion_cause(replica.fileserver_id).is_none())
        .filter_map(|replica| fleet.fileservers.get(&replica.fileserver_id))
        .filter(|server| {
            server.counts_for_replication && server.intent == Intent::Serve && is_available(server)
        })
        .min_by_key(|server| (request.rack_replicas(server), server.id))?;
    let fits = request.rack_replicas(server) <= request.max_rack_replicas
        && is_best_rack(fleet, request, in_flight, server.id);
    fits.then_some(server.id)
}

/// Places a repository as [`WeightedPlacement`] does, but on a given view of the fleet.
#[cfg(any(test, feature = "test-util"))]
pub fn place_new_repository(
    fleet: &FleetView,
    replication_factor: u32,
    bytes: ByteSize,
    seed: u64,
) -> Vec<FileserverId> {
    complete_placement(fleet, Vec::new(), replication_factor, bytes, seed)
}

/// Extends `chosen` with fileservers for a new repository, best first and in distinct racks where
/// possible. Returns fewer than requested if there are not enough.
fn complete_placement(
    fleet: &FleetView,
    mut chosen: Vec<FileserverId>,
    replication_factor: u32,
    bytes: ByteSize,
    seed: u64,
) -> Vec<FileserverId> {
    let sampler = WeightedSampler::new(seed);
    let mut request = PlacementRequest::for_new_repository(chosen.iter().copied().collect(), bytes);
    for fileserver in chosen.iter().filter_map(|id| fleet.fileservers.get(id)) {
        *request.racks.entry(fileserver.rack_id).or_insert(0) += 1;
    }
    while chosen.len() < replication_factor as usize {
        let Ok(id) = choose(fleet, &request, &NoLoad, &sampler) else { break };
        if let Some(fileserver) = fleet.fileservers.get(&id) {
            *request.racks.entry(fileserver.rack_id).or_insert(0) += 1;
        }
        request.occupied.insert(id);
        chosen.push(id);
    }
    chosen
}

/// Places new repositories like any other replica, but without placement rules.
#[derive(Debug, Clone, Copy)]
pub struct WeightedPlacement {
    /// Maximum disk utilization for new replicas, in percent.
    pub max_utilization: i64,
}

impl Placement for WeightedPlacement {
    fn choose(
        &self,
        repository: &NewRepository,
        eligible: &[&Fileserver],
        retained: Vec<FileserverId>,
        seed: u64,
    ) -> Selection {
        let fleet = FleetView {
            fileservers: eligible.iter().map(|&server| (server.id, server.clone())).collect(),
            max_utilization: self.max_utilization,
            ..FleetView::default()
        };
        let NewRepository { replication_factor, bytes, .. } = *repository;
        let fileservers = complete_placement(&fleet, retained, replication_factor, bytes, seed);
        let shortfall = if fileservers.len() < replication_factor as usize {
            explain_shortfall(&fleet, &fileservers, bytes)
        } else {
            None
        };
        Selection { fileservers, shortfall }
    }

    fn accepts_replicas(&self, fileserver: &Fileserver) -> bool {
        accepts_replicas(fileserver)
    }
}

/// Returns why no further fileserver can take a replica of a new repository, or `None` if one can.
fn explain_shortfall(
    fleet: &FleetView,
    chosen: &[FileserverId],
    bytes: ByteSize,
) -> Option<Deferral> {
    let occupied = chosen.iter().copied().collect();
    let request = PlacementRequest::for_new_repository(occupied, bytes);
    choose(fleet, &request, &NoLoad, &WeightedSampler::new(0)).err()
}

impl<'a> PlacementRequest<'a> {
    /// Builds the request for one more replica.
    pub(crate) fn additional_replica(
        fleet: &FleetView,
        repository: &RepositoryView,
        bytes: ByteSize,
        restrictions: Restrictions<'a>,
    ) -> Self {
        Self {
            occupied: repository.replicas.iter().map(|replica| replica.fileserver_id).collect(),
            racks: fleet.replicas_per_rack(repository),
            bytes: bytes.max(MIN_RESERVATION),
            max_rack_replicas: if restrictions.distinct_rack { 0 } else { u32::MAX },
            restrictions,
        }
    }

    /// Turns the request into a move of the live replica on `moved_from`. The destination rack may
    /// not have more replicas than the source rack has after the move, so that rack diversity does
    /// not decrease.
    pub(crate) fn replacing(mut self, fleet: &FleetView, moved_from: FileserverId) -> Self {
        let rack = fleet
            .fileservers
            .get(&moved_from)
            .filter(|server| server.counts_for_replication)
            .map(|server| server.rack_id);
        self.max_rack_replicas = 0;
        if let Some(count) = rack.and_then(|rack| self.racks.get_mut(&rack)) {
            *count = count.saturating_sub(1);
            self.max_rack_replicas = *count;
        }
        self
    }

    fn for_new_repository(occupied: BTreeSet<FileserverId>, bytes: ByteSize) -> Self {
        Self {
            occupied,
            racks: BTreeMap::new(),
            bytes: bytes.max(MIN_RESERVATION),
            max_rack_replicas: u32::MAX,
            restrictions: Restrictions::default(),
        }
    }

    fn rack_replicas(&self, server: &Fileserver) -> u32 {
        self.racks.get(&server.rack_id).copied().unwrap_or(0)
    }

    /// Returns the first reason to exclude a fileserver, in order of relevance to an operator.
    fn exclusion_cause(
        &self,
        fleet: &FleetView,
        in_flight: &dyn InFlightLoad,
        server: &Fileserver,
    ) -> Option<ExclusionCause> {
        if self.occupied.contains(&server.id) {
            // An offline fileserver may be lost, so do not claim that it stores the repository.
            return Some(if server.health == Health::Offline {
                ExclusionCause::NotOnline
            } else {
                ExclusionCause::HasReplica
            });
        }
        self.unsuitability(fleet, in_flight, server)
    }

    /// Like [`Self::exclusion_cause`], but ignores a replica that the fileserver already has.
    fn unsuitability(
        &self,
        fleet: &FleetView,
        in_flight: &dyn InFlightLoad,
        server: &Fileserver,
    ) -> Option<ExclusionCause> {
        let cause = self.restrictions.exclusion_cause(server.id).or_else(|| ineligibility(server));
        if cause.is_some() {
            return cause;
        }
        if self.rack_replicas(server) > self.max_rack_replicas {
            return Some(ExclusionCause::RackOccupied);
        }
        let free_bytes =
            fleet.available_bytes(server).saturating_sub(in_flight.incoming_bytes(server.id));
        if free_bytes < self.bytes {
            return Some(ExclusionCause::NoSpace(free_bytes));
        }
        let ceiling = u128::from(self.restrictions.utilization_limit?);
        (self.utilization_basis_points(fleet, in_flight, server) >= ceiling)
            .then_some(ExclusionCause::AboveTarget)
    }

    /// Returns the utilization with this replica and all transfers in flight. 10,000 is a full
    /// disk.
    fn utilization_basis_points(
        &self,
        fleet: &FleetView,
        in_flight: &dyn InFlightLoad,
        server: &Fileserver,
    ) -> u128 {
        let used = fleet.projected_usage(server) + in_flight.incoming_bytes(server.id) + self.bytes;
        u128::from(used.as_u64()) * 10_000 / u128::from(server.capacity.as_u64()).max(1)
    }
}

/// Chooses among the eligible fileservers in the racks with the fewest replicas.
fn choose(
    fleet: &FleetView,
    request: &PlacementRequest<'_>,
    in_flight: &dyn InFlightLoad,
    sampler: &WeightedSampler,
) -> Result<FileserverId, Deferral> {
    let mut eligible = Vec::new();
    let mut causes = Vec::new();
    for fileserver in fleet.fileservers.values() {
        match request.exclusion_cause(fleet, in_flight, fileserver) {
            None => eligible.push(fileserver),
            Some(cause) => causes.push(cause),
        }
    }

    let fewest = eligible
        .iter()
        .map(|server| request.rack_replicas(server))
        .min()
        .ok_or_else(|| to_deferral(request, &causes))?;
    eligible.retain(|server| request.rack_replicas(server) == fewest);

    // Limits are temporary but a poor rack choice is permanent, so apply limits only within the
    // best racks.
    let unthrottled: Vec<&Fileserver> =
        eligible.iter().filter(|server| !in_flight.is_at_limit(server)).copied().collect();
    least_utilized(fleet, request, in_flight, &unthrottled, sampler).ok_or_else(|| {
        let throttled = eligible.iter().find_map(|server| in_flight.limit_deferral(server.id));
        throttled.unwrap_or_else(|| to_deferral(request, &causes))
    })
}

/// Samples a few fileservers weighted by capacity and returns the least utilized after the
/// reservation.
fn least_utilized(
    fleet: &FleetView,
    request: &PlacementRequest<'_>,
    in_flight: &dyn InFlightLoad,
    eligible: &[&Fileserver],
    sampler: &WeightedSampler,
) -> Option<FileserverId> {
    // Rebalancing favours fileservers furthest below the target. New replicas are spread by
    // capacity.
    let ceiling = request.restrictions.utilization_limit.map(u128::from);
    let headroom = |server: &Fileserver| {
        ceiling.map_or(1, |utilization| {
            utilization
                .saturating_sub(request.utilization_basis_points(fleet, in_flight, server))
                .max(1)
        })
    };
    let weights: Vec<u128> = eligible
        .iter()
        .map(|server| {
            u128::from(server.capacity.as_u64())
                * u128::from(server.weight.unsigned_abs())
                * headroom(server)
        })
        .collect();

    // Compare whole percentages, so that near ties are broken at random.
    let percent_used =
        |server: &Fileserver| request.utilization_basis_points(fleet, in_flight, server) / 100;
    let drawn = sampler.without_replacement(&weights, SAMPLE_SIZE);
    drawn
        .into_iter()
        .map(|index| eligible[index])
        .min_by_key(|server| percent_used(server))
        .map(|server| server.id)
}

/// Builds the deferral: lack of space if that alone excluded some fileserver, otherwise a count per
/// cause. A placement rule is always named, because the fileservers it excludes may have space.
fn to_deferral(request: &PlacementRequest<'_>, causes: &[ExclusionCause]) -> Deferral {
    let free_sizes = causes.iter().filter_map(|cause| {
        if let ExclusionCause::NoSpace(free_bytes) = cause { Some(*free_bytes) } else { None }
    });
    let has_rule = causes.iter().any(|cause| matches!(cause, ExclusionCause::Rule(_)));
    if let Some(placeable) = free_sizes.max().filter(|_| !has_rule) {
        return Deferral::NotEnoughSpace { needed: request.bytes, placeable };
    }

    let mut counts: BTreeMap<ExclusionCause, u32> = BTreeMap::new();
    for cause in causes {
        let cause = match cause {
            ExclusionCause::NoSpace(_) => ExclusionCause::NoSpace(ByteSize::ZERO),
            other => *other,
        };
        *counts.entry(cause).or_insert(0) += 1;
    }
    let rules = request.restrictions.rules;
    let causes =
        counts.into_iter().map(|(cause, count)| (cause.description(rules), count)).collect();
    Deferral::NoDestination { causes }
}

#[cfg(test)]
mod tests;
