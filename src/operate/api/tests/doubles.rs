//! Stand-ins for the agents, the goals and the simulator.

use futures::future::BoxFuture;
use std::ops::RangeInclusive;
use std::sync::Arc;
use trued_admin::Simulator;
use trued_admin::storage::{ForkOrder, RefOutcome, Storage};
use trued_db::Database;
use trued_db::storage::records::outbox;
use trued_db::storage::repositories::forking::ForkOutcome;
use trued_goals::{Goal, SqlEngine};
use trued_model::Timestamp;
use trued_model::fleet::{Fileserver, Repository};
use trued_model::grant::Role;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::Placement;
use trued_model::push::{RefListing, RefUpdateError, UndoError, UndoOrder, UndoPlan};
use trued_model::refusal::Refusal;
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_model::wire::content::{
    Answer, Commit, ContentQuery, HistoryPage, Identity, Paged, RefEntry,
};
use trued_model::wire::push::{RefCommand, RefName};
use trued_model::write_gate::{Permit, RefWrite};
use trued_replication::creation::RepositoryCreator;
use trued_replication::creation::fork::{ForkAdoption, ForkError};
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_rpc::AgentClient;
use trued_runtime::body::ByteStream;
use trued_testkit::mtls::credentials;

pub(super) fn creator(db: Database, placement: Arc<dyn Placement>) -> Arc<RepositoryCreator> {
    let agents = AgentClient::new(&credentials("c-1", Role::Controller, 201)).unwrap();
    Arc::new(RepositoryCreator::for_operators(db, agents, placement))
}

/// Returns the built-in repairs with only these goals. They never change.
pub(super) fn fixed_goals(goals: &[&Goal]) -> ActiveDefinitions {
    let mut definitions = Definitions::builtin(SqlEngine::Sqlite);
    let named = goals.iter().map(|goal| (goal.name.clone(), Arc::new(Goal::clone(goal))));
    definitions.goals = named.collect();
    ActiveDefinitions::fixed(definitions)
}

/// Predicts that nothing happens.
pub(super) struct IdleSimulator;

impl Simulator for IdleSimulator {
    fn run<'a>(
        &'a self,
        _: Arc<Definitions>,
        _: Option<Arc<Definitions>>,
        _: &'a Scenario,
    ) -> BoxFuture<'a, Result<SimulationReport, SimulationError>> {
        Box::pin(async { Ok(SimulationReport::default()) })
    }
}

/// Answers for a repository whose text is markup, and whose default branch sorts last.
fn sample_answer(query: &ContentQuery) -> Answer {
    let id = "c".repeat(40);
    let entry = |name: &str, target: Option<&str>| RefEntry {
        name: RefName(name.into()),
        target: target.map(|target| RefName(target.into())),
        id: id.clone(),
        peeled: None,
    };
    match query {
        ContentQuery::Ref(_) => Answer::Ref(entry("HEAD", Some("refs/heads/trunk"))),
        ContentQuery::Refs { .. } => {
            let items = vec![entry("refs/heads/<i>topic", None), entry("refs/heads/trunk", None)];
            Answer::Refs(Paged { items, has_more: false })
        }
        _ => {
            let author = Identity {
                name: "<i>Ann".to_owned(),
                email: "ann@example.com".to_owned(),
                time: Timestamp::from_secs(1),
                offset_minutes: 0,
            };
            let commit = Commit {
                id: id.clone(),
                tree: id.clone(),
                parents: Vec::new(),
                committer: author.clone(),
                author,
                message: "<i>Fix it\n\nDetails".to_owned(),
            };
            Answer::History(HistoryPage {
                items: vec![commit],
                has_more: false,
                short_length: None,
            })
        }
    }
}

/// The URL of the only agent that responds to [`AcceptingStorage`].
pub(super) const RUNNING_AGENT: &str = "https://running:7090";

/// Accepts every change but a fork, and stores nothing. Every repository has refs.
pub(super) struct AcceptingStorage(pub(super) Database);

impl Storage for AcceptingStorage {
    fn replica_path(&self, fileserver: &Fileserver, id: RepositoryId) -> String {
        format!("{}/{id}.git", fileserver.root.as_deref().unwrap_or_default())
    }

    fn responds<'a>(&'a self, fileserver: &'a Fileserver) -> BoxFuture<'a, bool> {
        Box::pin(async move { fileserver.url == RUNNING_AGENT })
    }

    fn confirm_sources(&self) -> BoxFuture<'_, trued_db::Result<Vec<FileserverId>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn is_empty(&self, _: RepositoryId) -> BoxFuture<'_, Result<bool, RefUpdateError>> {
        Box::pin(async { Ok(false) })
    }

    /// Only the replicas of the repository `sample` answer.
    fn query<'a>(&'a self, name: &'a str, query: ContentQuery) -> BoxFuture<'a, Option<Answer>> {
        Box::pin(async move { (name == "sample").then(|| sample_answer(&query)) })
    }

    fn find_forced(
        &self,
        _: RepositoryId,
        _: Vec<(String, String)>,
    ) -> BoxFuture<'_, Vec<Option<bool>>> {
        Box::pin(async { Vec::new() })
    }

    fn update_refs<'a>(
        &'a self,
        _: Permit<RefWrite>,
        _: &'a str,
        commands: Vec<RefCommand>,
        _: bool,
    ) -> BoxFuture<'a, Result<Vec<RefOutcome>, RefUpdateError>> {
        Box::pin(async move {
            Ok(commands
                .into_iter()
                .map(|command| RefOutcome { name: command.name, rejection: None })
                .collect())
        })
    }

    fn set_head<'a>(
        &'a self,
        _: Permit<RefWrite>,
        _: &'a str,
        _: &'a str,
    ) -> BoxFuture<'a, Result<(), RefUpdateError>> {
        Box::pin(async { Ok(()) })
    }

    fn populate<'a>(
        &'a self,
        _: Permit<RefWrite>,
        _: &'a str,
        _: RefListing,
        _: ByteStream,
    ) -> BoxFuture<'a, Result<(), RefUpdateError>> {
        Box::pin(async { Ok(()) })
    }

    fn fork(&self, _: ForkOrder) -> BoxFuture<'_, Result<Repository, ForkError>> {
        Box::pin(async { Err(ForkError::Refused(Refusal::unavailable("there are no agents"))) })
    }

    fn adopt_fork<'a>(
        &'a self,
        _: ForkAdoption<'a>,
    ) -> BoxFuture<'a, Result<ForkOutcome, ForkError>> {
        Box::pin(async { Err(ForkError::Refused(Refusal::unavailable("there are no agents"))) })
    }

    fn undo(
        &self,
        _: Permit<RefWrite>,
        _: UndoOrder,
    ) -> BoxFuture<'_, Result<UndoPlan, UndoError>> {
        Box::pin(async { Ok(UndoPlan::default()) })
    }

    fn deliver_description(&self) -> BoxFuture<'_, trued_db::Result<usize>> {
        Box::pin(async { Ok(1) })
    }

    fn deliver_revocations(&self) -> BoxFuture<'_, trued_db::Result<Vec<String>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn deliver_records(&self, ids: RangeInclusive<RepositoryId>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for fileserver in outbox::destinations(&self.0, &ids).await.unwrap() {
                let due = outbox::due(&self.0, fileserver, &ids).await.unwrap();
                outbox::acknowledge(&self.0, fileserver, &due).await.unwrap();
            }
        })
    }
}
