//! Keeps the [restrictions] of all repositories up to date.
//!
//! A rule can depend on anything, including the time, so passes follow each other for as long as
//! there are rules. After the last rule is gone, one more pass clears its restrictions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::policy::restrictions::{self, RuleResults};
use trued_db::topology::fileservers;
use trued_db::topology::labels::{self, LabelOwner};
use trued_db::{Database, Result};
use trued_goals::Goal;
use trued_model::Timestamp;
use trued_model::id::{FileserverId, RackId, RepositoryId};
use trued_model::labels::Labels;
use trued_model::placement::RuleResult;
use trued_revisions::Definitions;
use trued_runtime::telemetry::with_causes;

use crate::ControllerContext;
use crate::dispatch::placement_rules::share_sets;
use crate::lease::LeaderLease;

/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(15);
const PAGE_SIZE: i64 = 500;
/// The sweep rests this many times as long as a page took.
const REST_FACTOR: u32 = 9;
/// Minimum rest after a pass or an error.
const PASS_INTERVAL: Duration = Duration::from_secs(2);
/// Without rules, the interval between checks for restrictions that were recorded late.
const IDLE_INTERVAL: Duration = Duration::from_mins(1);

/// Sweeps until stopped.
pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "rule-sweep", &shared.holder, LEASE_TTL);
    stop.run_until_cancelled(sweep_forever(&shared, &mut lease)).await;
    lease.release().await;
}

async fn sweep_forever(shared: &ControllerContext, lease: &mut LeaderLease) {
    let mut changes = shared.definitions.subscribe();
    let mut sweep = RuleSweep::default();
    loop {
        let rest = sweep.take_turn(shared, lease).await.unwrap_or_else(|error| {
            tracing::warn!(
                error = with_causes(&error),
                "failed to record the results of placement rules"
            );
            PASS_INTERVAL
        });
        // The verdicts of a rule that was turned off must not wait for the rest to end.
        let _ = tokio::time::timeout(rest, changes.changed()).await;
    }
}

/// Records the restrictions of every repository, without resting. For a plan's copy.
pub(crate) async fn sweep_all(shared: &ControllerContext) -> Result<()> {
    let mut sweep = RuleSweep::default();
    if is_needed(shared).await? {
        while !sweep.next_page(shared).await? {}
    }
    Ok(())
}

async fn is_needed(shared: &ControllerContext) -> Result<bool> {
    let definitions = shared.definitions.current();
    let has_rules = !definitions.row_rules().is_empty() || !definitions.invalid_rules.is_empty();
    Ok(has_rules || restrictions::any(&shared.database).await?)
}

#[derive(Default)]
struct RuleSweep {
    pass: Option<Pass>,
}

struct Pass {
    inputs: Inputs,
    started_at: Timestamp,
    after: RepositoryId,
}

impl RuleSweep {
    /// Sweeps a page if this controller should, and returns how long to rest.
    async fn take_turn(
        &mut self,
        shared: &ControllerContext,
        lease: &mut LeaderLease,
    ) -> Result<Duration> {
        if !is_needed(shared).await? {
            self.pass = None;
            lease.release().await;
            return Ok(IDLE_INTERVAL);
        }
        if !lease.ensure_held().await {
            return Ok(PASS_INTERVAL);
        }
        let start = Instant::now();
        let Some(is_done) = lease.run_while_held(self.next_page(shared)).await else {
            return Ok(PASS_INTERVAL);
        };
        let minimum = if is_done? { PASS_INTERVAL } else { Duration::ZERO };
        Ok((start.elapsed() * REST_FACTOR).max(minimum))
    }

    /// Records the next page of repositories. Returns whether that ended the pass.
    async fn next_page(&mut self, shared: &ControllerContext) -> Result<bool> {
        let db = &shared.database;
        let definitions = shared.definitions.refresh().await?;
        let inputs = Inputs::read(db, &definitions).await?;
        let lost_verdicts = restrictions::retain_rules(db, inputs.rule_names()).await?;
        if lost_verdicts || self.pass.as_ref().is_none_or(|pass| pass.inputs != inputs) {
            self.pass = Some(Pass { inputs, started_at: db.now().await?, after: RepositoryId(0) });
        }
        let Some(pass) = &mut self.pass else { return Ok(true) };

        let ids = restrictions::page(db, pass.after, PAGE_SIZE).await?;
        let Some(&last) = ids.last() else {
            restrictions::record_pass(db, definitions.revision).await?;
            restrictions::delete_unused(db, pass.started_at).await?;
            self.pass = None;
            return Ok(true);
        };
        let results = pass.inputs.query(shared, &ids).await;
        let fileservers: Vec<_> = pass.inputs.fileservers.keys().copied().collect();
        restrictions::record(db, &results, &fileservers).await?;
        restrictions::mark_used(db, &ids).await?;
        pass.after = last;
        Ok(false)
    }
}

/// What the results of all repositories depend on. A change restarts the pass.
#[derive(PartialEq)]
struct Inputs {
    rules: Vec<Arc<Goal>>,
    invalid_rules: Vec<RuleResult>,
    fileservers: BTreeMap<FileserverId, Location>,
    labels: BTreeMap<i64, Labels>,
}

#[derive(PartialEq)]
struct Location {
    rack: RackId,
    zone: Option<String>,
}

impl Inputs {
    async fn read(db: &Database, definitions: &Definitions) -> Result<Self> {
        let fileservers: BTreeMap<_, _> = fileservers::all(db)
            .await?
            .into_iter()
            .map(|server| (server.id, Location { rack: server.rack_id, zone: server.zone }))
            .collect();
        let ids = fileservers.keys().map(|id| id.0).collect();
        Ok(Self {
            rules: definitions.row_rules(),
            invalid_rules: definitions.invalid_rules.clone(),
            labels: labels::of(db, LabelOwner::Fileserver, ids).await?,
            fileservers,
        })
    }

    fn rule_names(&self) -> Vec<String> {
        let invalid = self.invalid_rules.iter().map(|rule| rule.goal.clone());
        self.rules.iter().map(|rule| rule.name.clone()).chain(invalid).collect()
    }

    async fn query(&self, shared: &ControllerContext, ids: &[RepositoryId]) -> RuleResults {
        let mut results: RuleResults =
            ids.iter().map(|id| (*id, self.invalid_rules.clone())).collect();
        for rule in &self.rules {
            let found = shared.source.forbidden_placements(rule, ids).await;
            let found = found.map(|found| share_sets(ids, found)).map_err(|error| {
                tracing::debug!(goal = rule.name, error = error.message, "placement rule failed");
                Arc::<str>::from(error.message)
            });
            for (id, of_repository) in &mut results {
                of_repository.push(rule.rule_result(match &found {
                    Ok(sets) => Ok(sets.get(id).cloned().unwrap_or_default()),
                    Err(error) => Err(Arc::clone(error)),
                }));
            }
        }
        results
    }
}
