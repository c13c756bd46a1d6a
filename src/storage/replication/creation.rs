//! Creates repositories, for imports, first pushes, forks and the content API.
//!
//! A creation has three phases. Its fileservers are chosen and recorded as the name's only import.
//! The replicas are then written: by the client of an import, or empty by [`RepositoryCreator`].
//! Finally, one transaction makes the repository visible once a quorum has the same checksum.
//! Whoever finds an unfinished import of the name continues it. Nobody continues a [`fork`].
//!
//! Placement rules are evaluated before every choice of fileservers, so they hold from the first
//! byte.

pub mod fork;
mod on_push;
mod quota;

pub use on_push::{CreateError, CreateRequest, RepositoryCreator};
pub use quota::CreationQuota;

use std::collections::BTreeMap;
use std::sync::Arc;

use trued_db::repositories::{self, Import};
use trued_db::{Database, restrictions};
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::finding::Deferral;
use trued_model::fleet::{Fileserver, quorum};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::{NewRepository, Placement, RuleResult};
use trued_model::rng::stable_hash;
use trued_runtime::clock;

/// Fewer replicas than the write quorum can be placed, or agree on the refs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoQuorum {
    pub available: usize,
    pub replication_factor: u32,
    /// Why no further replica can be placed. `None` if placement is not what failed.
    pub cause: Option<Deferral>,
}

impl NoQuorum {
    /// Returns the write quorum.
    pub fn needed(&self) -> u32 {
        quorum(self.replication_factor)
    }
}

fn require_quorum(available: usize, replication_factor: u32) -> Result<(), NoQuorum> {
    if available < quorum(replication_factor) as usize {
        return Err(NoQuorum { available, replication_factor, cause: None });
    }
    Ok(())
}

/// Why a new repository cannot be placed. The messages are fit for Git users, who must not see the
/// errors of queries.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("only {} of {} replicas can be placed", .0.available, .0.replication_factor)]
    NoQuorum(NoQuorum),
    /// A quorum could be placed if it were not for these strict rules.
    #[error(
        "strict placement rules ({}) leave room for {available} of the {needed} replicas required",
        .goals.join(", ")
    )]
    Forbidden { goals: Vec<String>, available: usize, needed: u32 },
    #[error("the strict placement rule {goal} cannot be evaluated")]
    RuleFailed { goal: String, detail: Arc<str> },
    #[error("the placement rules cannot be read")]
    RulesUnknown { detail: String },
}

/// Chooses and records the fileservers of one new repository.
#[derive(Debug)]
pub struct Creation<'a> {
    repository: NewRepository,
    placement: &'a dyn Placement,
    fleet: &'a [Fileserver],
    eligible: Vec<&'a Fileserver>,
    rules: Vec<RuleResult>,
}

impl<'a> Creation<'a> {
    /// Evaluates the placement rules for the repository.
    pub async fn new(
        repository: NewRepository,
        placement: &'a dyn Placement,
        fleet: &'a [Fileserver],
    ) -> Result<Self, PlacementError> {
        let eligible = fleet.iter().collect();
        let mut creation = Self { repository, placement, fleet, eligible, rules: Vec::new() };
        creation.evaluate_rules().await?;
        Ok(creation)
    }

    async fn evaluate_rules(&mut self) -> Result<(), PlacementError> {
        let evaluated = self.placement.evaluate_rules(&self.repository, self.fleet).await;
        self.rules = evaluated.map_err(|detail| PlacementError::RulesUnknown { detail })?;
        for rule in self.rules.iter().filter(|rule| rule.is_strict) {
            if let Some(error) = &rule.error {
                let goal = rule.goal.clone();
                return Err(PlacementError::RuleFailed { goal, detail: Arc::clone(error) });
            }
        }
        Ok(())
    }

    /// Rules out fileservers for a reason that the database does not show, such as a disk that has
    /// just rejected a write.
    pub fn exclude(&mut self, is_excluded: impl Fn(&Fileserver) -> bool) {
        self.eligible.retain(|fileserver| !is_excluded(fileserver));
    }

    /// Chooses the fileservers, starting with `retained`. Records nothing.
    pub fn place(&self, retained: Vec<FileserverId>) -> Result<Vec<FileserverId>, PlacementError> {
        let repository = &self.repository;
        // Randomness only breaks ties, so the name and the time are a sufficient seed.
        let seed = stable_hash(&repository.name) ^ clock::now().as_millis().unsigned_abs();
        let selection =
            self.placement.choose(repository, &self.eligible, retained.clone(), &self.rules, seed);
        let available = selection.fileservers.len();
        let Err(no_quorum) = require_quorum(available, repository.replication_factor) else {
            return Ok(selection.fileservers);
        };

        let needed = no_quorum.needed();
        let goals: Vec<_> = self
            .rules
            .iter()
            .filter(|rule| rule.is_strict && !rule.forbidden.is_empty())
            .map(|rule| rule.goal.clone())
            .collect();
        let unrestricted = self.placement.choose(repository, &self.eligible, retained, &[], seed);
        if !goals.is_empty() && unrestricted.fileservers.len() >= needed as usize {
            return Err(PlacementError::Forbidden { goals, available, needed });
        }
        Err(PlacementError::NoQuorum(NoQuorum { cause: selection.shortfall, ..no_quorum }))
    }

    /// Records the import. If the name already has one, returns that instead. The caller must check
    /// that its object format fits, and then [adopt](Self::adopt) it.
    ///
    /// # Errors
    /// [`trued_db::DatabaseError::Rejected`] if the repository exists.
    pub async fn begin(
        &self,
        db: &Database,
        fileservers: &[FileserverId],
    ) -> trued_db::Result<Import> {
        repositories::begin_import(db, &self.repository, fileservers).await
    }

    /// Takes over the replication factor and the labels of an import, which an earlier request may
    /// have begun. The rules can depend on both.
    pub async fn adopt(&mut self, import: &Import) -> Result<(), PlacementError> {
        let repository = &mut self.repository;
        if repository.replication_factor == import.replication_factor
            && repository.labels == import.labels
        {
            return Ok(());
        }
        repository.replication_factor = import.replication_factor;
        repository.labels.clone_from(&import.labels);
        self.evaluate_rules().await
    }

    /// Returns new fileservers for an import if one of its own is excluded, forbidden or not
    /// usable. The others are retained, because they may already have all the data. Records
    /// nothing.
    pub fn replace_unusable(
        &self,
        import: &Import,
        is_usable: impl Fn(&Fileserver) -> bool,
    ) -> Result<Option<Vec<FileserverId>>, PlacementError> {
        let mut retained = import.fileservers.clone();
        retained.retain(|id| {
            self.eligible.iter().any(|fileserver| fileserver.id == *id && is_usable(fileserver))
                && !self.rules.iter().any(|rule| rule.is_strict && rule.forbids(*id))
        });
        let mut chosen = if retained.len() == import.fileservers.len() {
            retained.clone()
        } else {
            self.place(retained.clone())?
        };

        // Other rules may be impossible to satisfy. Exchanging one forbidden fileserver for another
        // would only discard what has been uploaded.
        let is_forbidden = |id: &FileserverId| self.rules.iter().any(|rule| rule.forbids(*id));
        let violations = |ids: &[FileserverId]| ids.iter().filter(|id| is_forbidden(id)).count();
        if violations(&retained) > 0 {
            retained.retain(|id| !is_forbidden(id));
            if let Ok(better) = self.place(retained)
                && better.len() >= chosen.len()
                && violations(&better) < violations(&chosen)
            {
                chosen = better;
            }
        }
        Ok((chosen != import.fileservers).then_some(chosen))
    }

    /// Stores the results of the rules for the finished repository, so that it can be repaired
    /// while a rule fails. A failure is only logged: the next evaluation stores them too.
    pub async fn record_restriction(&self, db: &Database, id: RepositoryId) {
        let rules: Vec<_> = self.rules.iter().filter(|rule| !rule.is_relational).cloned().collect();
        if rules.is_empty() {
            return;
        }
        let results = BTreeMap::from([(id, rules)]);
        let fileservers: Vec<_> = self.fleet.iter().map(|fileserver| fileserver.id).collect();
        if let Err(error) = restrictions::record(db, &results, &fileservers).await {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, repository.id = %id, "cannot record a repository's restriction");
        }
    }
}

/// A replica that an agent has written for an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrittenReplica {
    pub fileserver: FileserverId,
    pub checksum: Checksum,
    pub bytes: ByteSize,
}

/// A quorum of written replicas that have the same refs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Agreement {
    pub checksum: Checksum,
    /// Each replica's fileserver and its size.
    pub replicas: Vec<(FileserverId, ByteSize)>,
}

impl Agreement {
    /// Finds the largest group of replicas with one checksum.
    pub fn find(written: &[WrittenReplica], replication_factor: u32) -> Result<Self, NoQuorum> {
        let groups = written.iter().map(|&WrittenReplica { checksum, .. }| {
            let same = written.iter().filter(|replica| replica.checksum == checksum);
            let replicas = same.map(|replica| (replica.fileserver, replica.bytes)).collect();
            Self { checksum, replicas }
        });
        let Some(largest) = groups.max_by_key(|group| group.replicas.len()) else {
            return Err(NoQuorum { available: 0, replication_factor, cause: None });
        };
        require_quorum(largest.replicas.len(), replication_factor)?;
        Ok(largest)
    }
}
