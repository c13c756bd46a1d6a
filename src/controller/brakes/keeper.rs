//! Which brake holds one finding. A brake on copying holds only what it is about: findings
//! that would be none if the fileservers that are away came back, or are none since they did.

use super::beyond_grace;
use crate::model::attempt::Step;
use crate::model::brake::{self, BLIND, Brake, OFFLINE, START};
use crate::model::finding::{Finding, Lane};
use crate::model::fleet::{Fileserver, Health, ReplicaState};
use crate::repair::view::FleetView;

/// The brake that holds a finding whose goal's own brake does not; `step`: what its repair does.
#[must_use]
pub fn keeper(finding: &Finding, step: Option<Step>, view: &FleetView, brakes: &[Brake]) -> Option<String> {
    let holds = |name: &str| brakes.iter().any(|brake| brake.holds && brake.name == name);
    if let Some(name) = [START, BLIND].into_iter().find(|name| holds(name)) {
        return Some(name.to_owned());
    }
    if finding.lane == Lane::Last {
        return None;
    }
    let own = [brake::of_goal(&finding.goal), brake::of_removals(&finding.goal)];
    if let Some(name) = own.into_iter().find(|name| holds(name)) {
        return Some(name);
    }
    if step != Some(Step::Replicate) {
        return None;
    }
    let is_about = |brake: &&Brake| brake.holds && homes(finding, view).any(|one| waits_for(brake, one));
    // A rack's says more than that of all fileservers.
    let brake = brakes.iter().filter(is_about).min_by_key(|brake| brake.name == OFFLINE)?;
    enough_with_those_away(finding, view).then(|| brake.name.clone())
}

/// Whether a brake on copying is about this fileserver. It stays so when that is back: of a whole rack's findings few were
/// held by then, and all others would start in vain until their goal closes them.
fn waits_for(brake: &Brake, one: &Fileserver) -> bool {
    let back = brake.lingers() && one.health == Health::Online && one.health_since > brake.since;
    (beyond_grace(one) || back) && (brake.name == OFFLINE || brake.name == brake::of_rack(&one.rack))
}

/// Fileservers that have a live copy of the finding's repository.
fn homes<'a>(finding: &Finding, view: &'a FleetView) -> impl Iterator<Item = &'a Fileserver> {
    let repository = finding.subject.repository().and_then(|id| view.repositories.get(&id));
    let live =
        repository.into_iter().flat_map(|one| &one.replicas).filter(|one| one.state == ReplicaState::Live);
    live.filter_map(|replica| view.fileservers.get(&replica.fileserver_id))
}

/// Whether nothing would be missing if those that are away came back: what else is missing is not held.
fn enough_with_those_away(finding: &Finding, view: &FleetView) -> bool {
    let Some(one) = finding.subject.repository().and_then(|id| view.repositories.get(&id)) else {
        return true;
    };
    let enough = homes(finding, view).filter(|home| home.counts || beyond_grace(home)).count();
    enough >= usize::try_from(one.repository.wanted).unwrap_or(usize::MAX)
}
