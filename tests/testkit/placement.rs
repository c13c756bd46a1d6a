//! A predictable placement for tests.

use trued_model::ByteSize;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::id::FileserverId;
use trued_model::placement::{NewRepository, Placement, RuleResult, Selection};

/// Takes the first fileservers that are online and serving, and have reported a capacity.
/// Those that a rule forbids come last, or not at all if the rule is strict.
#[derive(Debug, Clone, Copy)]
pub struct FirstAvailable;

impl Placement for FirstAvailable {
    fn choose(
        &self,
        repository: &NewRepository,
        eligible: &[&Fileserver],
        retained: Vec<FileserverId>,
        rules: &[RuleResult],
        _seed: u64,
    ) -> Selection {
        let mut fileservers = retained;
        for fileserver in eligible {
            if self.accepts_replicas(fileserver) && !fileservers.contains(&fileserver.id) {
                fileservers.push(fileserver.id);
            }
        }
        fileservers.retain(|id| !rules.iter().any(|rule| rule.is_strict && rule.forbids(*id)));
        fileservers.sort_by_key(|id| rules.iter().any(|rule| rule.forbids(*id)));
        fileservers.truncate(repository.replication_factor as usize);
        Selection { fileservers, shortfall: None }
    }

    fn accepts_replicas(&self, fileserver: &Fileserver) -> bool {
        fileserver.health == Health::Online
            && fileserver.intent == Intent::Serve
            && fileserver.capacity > ByteSize::ZERO
    }
}
