//! Creates repositories. Nothing else writes the first replicas of one.
//!
//! A [`Creation`] has three phases. Its fileservers are chosen and recorded in `imports`.
//! `Creation::write_replicas` then writes the replicas, and replaces fileservers that fail.
//! Finally, one transaction makes the repository visible once a quorum has the same checksum.
//!
//! An [`import`] gets its content from an [`Upload`], which is empty for a first push. Whoever
//! finds an unfinished import of the name continues it. A [`fork`] gets its content from the
//! replicas of its source, and only an admin's adoption continues it.
//!
//! Placement rules are evaluated before every choice of fileservers, so they hold from the first
//! byte.

mod error;
pub mod fork;
pub mod import;
mod on_push;
mod quota;
mod replicas;
mod turns;

pub use error::CreateError;
pub use import::Upload;
pub use on_push::CreateRequest;
pub use quota::CreationQuota;
pub use turns::{ImportTurn, ImportTurns};

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use trued_db::Database;
use trued_db::policy::restrictions;
use trued_db::reconcile::leases;
use trued_db::storage::records::outbox;
use trued_db::storage::ref_counts;
use trued_db::storage::repositories::{Import, unfinished};
use trued_model::finding::Deferral;
use trued_model::fleet::{Fileserver, quorum};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::{NewRepository, Placement, RuleResult};
use trued_model::record::RepositoryRecord;
use trued_model::rng::stable_hash;
use trued_rpc::AgentClient;
use trued_runtime::clock;
use trued_runtime::telemetry::with_causes;

/// Several times the interval at which a controller delivers records.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Exceeds the lease of the controller that observes the fleet.
const OBSERVER_LEASE: Duration = Duration::from_mins(1);

/// What a process needs to create repositories.
#[derive(Debug)]
pub struct RepositoryCreator {
    pub database: Database,
    pub agents: AgentClient,
    /// Limits the creations of each Git user.
    pub quota: CreationQuota,
    pub turns: ImportTurns,
    pub placement: Arc<dyn Placement>,
}

impl RepositoryCreator {
    /// Returns a creator for the admin API, which has no Git users.
    pub fn for_operators(
        database: Database,
        agents: AgentClient,
        placement: Arc<dyn Placement>,
    ) -> Self {
        Self {
            database,
            agents,
            quota: CreationQuota::new(0),
            turns: ImportTurns::default(),
            placement,
        }
    }

    /// Briefly waits for a controller to store a new repository's record, which a router cannot
    /// sign. A database that goes back would recover it without its labels or mirror settings.
    async fn wait_for_record(&self, id: RepositoryId) {
        let db = &self.database;
        if !leases::any_held(db, "observe", OBSERVER_LEASE).await.unwrap_or(false) {
            return;
        }
        let stored = async {
            while outbox::without_majority(db, &[id]).await.is_ok_and(|lacking| !lacking.is_empty())
            {
                tokio::time::sleep(RECORD_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(RECORD_TIMEOUT, stored).await;
    }

    /// Runs `work`, and keeps the creation from being reported as interrupted meanwhile.
    async fn while_renewing<T>(&self, id: RepositoryId, work: impl Future<Output = T>) -> T {
        let renewals = async {
            loop {
                tokio::time::sleep(unfinished::RENEWAL_INTERVAL).await;
                if let Err(error) = unfinished::renew(&self.database, id).await {
                    tracing::warn!(%error, repository.id = %id, "cannot renew a creation");
                }
            }
        };
        tokio::select! {
            result = work => result,
            never = renewals => never,
        }
    }
}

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
    /// Fileservers that have failed, in this request or an earlier one. They replace no other.
    failed: BTreeSet<FileserverId>,
    rules: Vec<RuleResult>,
    /// Set if the repository is restored from a backup.
    record: Option<&'a RepositoryRecord>,
}

impl<'a> Creation<'a> {
    /// Evaluates the placement rules for the repository.
    pub async fn new(
        repository: NewRepository,
        placement: &'a dyn Placement,
        fleet: &'a [Fileserver],
    ) -> Result<Self, PlacementError> {
        let eligible = fleet.iter().collect();
        let failed = BTreeSet::new();
        let mut creation = Self {
            repository,
            placement,
            fleet,
            eligible,
            failed,
            rules: Vec::new(),
            record: None,
        };
        creation.evaluate_rules().await?;
        Ok(creation)
    }

    /// Takes over the [`import::Shortfall::failed`] of an earlier request.
    pub fn after_failures(self, failed: BTreeSet<FileserverId>) -> Self {
        Self { failed, ..self }
    }

    /// Makes an import restore a record, in the transaction that makes the repository visible.
    pub fn restoring(self, record: Option<&'a RepositoryRecord>) -> Self {
        Self { record, ..self }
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

    /// Takes over the replication factor and the labels of an import, which an earlier request may
    /// have begun. The rules can depend on both.
    async fn adopt(&mut self, import: &Import) -> Result<(), PlacementError> {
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
    fn replace_unusable(
        &self,
        import: &Import,
    ) -> Result<Option<Vec<FileserverId>>, PlacementError> {
        let is_usable = |fileserver| self.placement.accepts_replicas(fileserver);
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
    async fn record_restriction(&self, db: &Database, id: RepositoryId) {
        let rules: Vec<_> = self.rules.iter().filter(|rule| !rule.is_relational).cloned().collect();
        if rules.is_empty() {
            return;
        }
        let results = BTreeMap::from([(id, rules)]);
        let fileservers: Vec<_> = self.fleet.iter().map(|fileserver| fileserver.id).collect();
        if let Err(error) = restrictions::record(db, &results, &fileservers).await {
            tracing::warn!(error = with_causes(&error), repository.id = %id, "cannot record a repository's restriction");
        }
    }
}

/// The repository exists by now, so a failure only leaves the count to its next verification.
async fn record_ref_count(db: &Database, created: &trued_model::fleet::Repository, refs: usize) {
    let refs = i64::try_from(refs).unwrap_or(i64::MAX);
    if let Err(error) = ref_counts::record(db, created.id, created.version, refs).await {
        tracing::debug!(error = with_causes(&error), "cannot record the number of refs");
    }
}
