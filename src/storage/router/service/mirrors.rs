//! Makes a read of a mirror wait for the pull that it needs, and creates a mirror below a prefix on
//! its first read.
//!
//! A router only records what its clients wait for. Goals notice that, and workers pull.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trued_db::serving::routing::Route;
use trued_db::storage::mirrors::{lookups, reads};
use trued_model::Timestamp;
use trued_model::goal::GoalEvent;
use trued_model::id::RepositoryId;
use trued_model::mirror::{MirrorSettings, MirroredPrefix, PullState, ReadStep, WAIT_LIMIT};
use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::wire::content::{Answer, ContentQuery, Page};
use trued_replication::content::query_any;
use trued_replication::creation::CreateRequest;
use trued_replication::push::AccessCheck as _;

use super::context::RequestContext;
use super::error::LOOKUP_FAILED_MESSAGE;
use super::mirror_waits::{QUERY_TIMEOUT, Watch, shared};
use super::{Backend, GitError};

/// Time between looks at a mirror or a lookup, however many clients wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Added to the limit on staleness for the later requests of a fetch, whose first one has waited.
const FOLLOW_UP_SLACK: Duration = Duration::from_secs(30);

/// How new the data of a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Within the mirror's limit.
    Fresh,
    /// The request continues a fetch.
    FollowUp,
    /// As new as the request, if the mirror has a limit, because it lacks what the client wants.
    Latest,
    /// Only the upstream has allowed the client, which has not read this mirror before.
    FirstRead,
}

/// The route to read from, after any wait.
pub(super) struct Awaited {
    pub(super) route: Arc<Route>,
    /// Tells the client that the data may be old.
    pub(super) warning: Option<String>,
}

impl Backend {
    /// Waits until the mirror is as new as the read needs, or until no pull can be expected.
    pub(super) async fn await_pull(
        &self,
        context: &RequestContext,
        route: Arc<Route>,
        need: Need,
    ) -> Result<Awaited, GitError> {
        if !route.is_mirror {
            return Ok(Awaited { route, warning: None });
        }
        let readers = &self.mirror_waits.readers;
        let allowance = context.claim.granted.get().filter(|allowance| allowance.is_by_upstream);
        let reader = allowance.map(|allowance| (route.id, allowance.user.clone()));
        let new_reader = reader.filter(|reader| readers.lock().get(reader).is_none());
        let need = if new_reader.is_some() { Need::FirstRead } else { need };
        let (step, is_current) = self.follow_pulls(&route, need, context.arrived).await;
        if is_current {
            // A pull may have found meanwhile that the upstream is another repository.
            let access = context.claim.verify(route.id, &route.name).await;
            access.map_err(|refusal| match refusal.kind {
                RefusalKind::Forbidden => GitError::NotFound,
                _ => refusal.into(),
            })?;
        }
        let warning = match step {
            // An upstream's fault must not count as one of this router.
            ReadStep::Fail(reason) if need == Need::FirstRead => {
                return Err(GitError::Overloaded(format!(
                    "the first read of this mirror with these credentials needs a pull: {reason}"
                )));
            }
            ReadStep::Fail(reason) if !self.has_refs(context, &route).await => {
                return Err(GitError::Overloaded(format!("this mirror has no data yet: {reason}")));
            }
            ReadStep::Fail(reason) | ReadStep::ServeOld(reason) => {
                Some(format!("this mirror may be behind its upstream: {reason}"))
            }
            ReadStep::Serve | ReadStep::Wait => None,
        };
        if !is_current {
            return Ok(Awaited { route, warning });
        }
        if let Some(reader) = new_reader {
            readers.lock().insert(reader, ());
        }
        let current = self.route_cache.resolve(&context.target).await.ok().flatten();
        let route = current.filter(|current| current.id == route.id).unwrap_or(route);
        Ok(Awaited { route, warning })
    }

    /// Waits for a pull because the mirror lacks what a read has asked for. Returns the new route
    /// if that has changed the refs.
    pub(super) async fn await_missing(
        &self,
        context: &RequestContext,
        route: &Arc<Route>,
    ) -> Result<Option<Arc<Route>>, GitError> {
        let awaited = self.await_pull(context, Arc::clone(route), Need::Latest).await?;
        Ok(Some(awaited.route).filter(|current| current.refs != route.refs))
    }

    /// An import or a restore fills a repository without a pull or a push, so ask a replica.
    async fn has_refs(&self, context: &RequestContext, route: &Route) -> bool {
        let query = ContentQuery::Refs { prefix: "refs/".into(), page: Page { skip: 0, limit: 1 } };
        let answer = query_any(&self.reads.agents, route, &context.client, &query, QUERY_TIMEOUT);
        matches!(answer.await, Some(Answer::Refs(refs)) if !refs.items.is_empty())
    }

    /// Also returns whether the database has answered.
    async fn follow_pulls(&self, route: &Route, need: Need, arrived: Instant) -> (ReadStep, bool) {
        if route.is_fallback {
            return (without_database(route, need), false);
        }
        let watch = shared(&self.mirror_waits.pulls, &route.id);
        let mut since = Instant::now();
        let mut needed = None;
        loop {
            let look = async {
                let mut watch = watch.lock().await;
                let state = self.pull_state(&mut watch, route.id, since).await?;
                let state = if need == Need::FirstRead { state.for_first_read() } else { state };
                let needed = *needed.get_or_insert_with(|| oldest_start(&state, need, arrived));
                let step = state.next_step(needed, arrived.elapsed());
                // A reader who does not wait still shows that a pull is wanted.
                if step != ReadStep::Serve && !watch.covers(needed, &state) {
                    let db = &self.creator.database;
                    watch.requested_at =
                        watch.query(since, reads::await_pull(db, route.id)).await?;
                    self.push_coordinator.reconcile_trigger.raise(GoalEvent::MirrorRead);
                }
                // The fetch's pack is where git can be told that its first request got old refs.
                match state.next_step(state.needed(Duration::ZERO), Duration::ZERO) {
                    old @ ReadStep::ServeOld(_) if need == Need::FollowUp => Some(old),
                    _ => Some(step),
                }
            };
            match look.await {
                Some(ReadStep::Wait) => {}
                Some(step) => return (step, true),
                None => return (without_database(route, need), false),
            }
            since = Instant::now();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the state as of `since` or later, or `None` if that cannot be read.
    async fn pull_state(
        &self,
        watch: &mut Watch,
        id: RepositoryId,
        since: Instant,
    ) -> Option<PullState> {
        if watch.state.as_ref().is_none_or(|(at, _)| *at < since) {
            let at = Instant::now();
            let state = watch.query(since, reads::pull_state(&self.creator.database, id)).await?;
            // It has just stopped being a mirror, so it is as new as it can be.
            let own = || PullState { pulled_at: Some(Timestamp::EPOCH), ..PullState::default() };
            watch.state = Some((at, state.unwrap_or_else(own)));
        }
        watch.state.as_ref().map(|(_, state)| state.clone())
    }

    /// Returns the mirror of a name that no repository had, or `None` if its upstream lacks it.
    pub(super) async fn create_mirror(
        &self,
        context: &RequestContext,
        prefix: &MirroredPrefix,
    ) -> Result<Option<Arc<Route>>, GitError> {
        let name = context.target.bare_name();
        let Some(url) = prefix.url_of(name) else { return Ok(None) };
        let settings = MirrorSettings { url, credentials: None, ..prefix.settings.clone() };
        let db = &self.creator.database;
        let turn = shared(&self.mirror_waits.names, &name.to_owned());
        let deadline = Instant::now() + WAIT_LIMIT;
        let lookup_failed = || GitError::Unavailable(LOOKUP_FAILED_MESSAGE.to_owned());

        // Clients take turns, so that only the first one creates the mirror and pays for it.
        let mut requested = turn.lock().await;
        let resolve = async || self.route_cache.resolve(&context.target).await;
        if let Some(route) = resolve().await.map_err(|_| lookup_failed())? {
            return Ok(Some(route));
        }
        if requested.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            lookups::request(db, name).await.map_err(|_| lookup_failed())?;
            self.push_coordinator.reconcile_trigger.raise(GoalEvent::MirrorRead);
            *requested = Some(Instant::now());
        }
        let answer = loop {
            match lookups::answer(db, name).await.map_err(|_| lookup_failed())? {
                Some(answer) => break answer,
                None if Instant::now() >= deadline => return Err(no_answer("no answer in time")),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        if let Some(error) = &answer.error {
            return Err(no_answer(error));
        }
        let Some(object_format) = answer.object_format else { return Ok(None) };

        let request = CreateRequest {
            name,
            user: &context.client.user,
            object_format,
            is_charged: true,
            reason: "mirrored on its first read",
            mirror: Some(&settings),
        };
        self.creator.create_new(request).await.map_err(Refusal::from)?;
        resolve().await.map_err(|_| lookup_failed())
    }
}

fn oldest_start(state: &PullState, need: Need, arrived: Instant) -> Timestamp {
    match need {
        Need::Latest if state.max_staleness_ms.is_some() => state.now - arrived.elapsed(),
        Need::Fresh | Need::Latest | Need::FirstRead => state.needed(Duration::ZERO),
        Need::FollowUp => state.needed(FOLLOW_UP_SLACK),
    }
}

/// Nothing is pulled while the database is down. A repository is created at version 1.
fn without_database(route: &Route, need: Need) -> ReadStep {
    let is_blank = need == Need::FirstRead || route.refs.is_none_or(|refs| refs.version <= 1);
    let obstacle = Some("the database is down".to_owned());
    PullState { obstacle, is_blank, ..PullState::default() }
        .next_step(Timestamp::EPOCH, Duration::ZERO)
}

/// An upstream's fault is reported by its goals, and must not count as one of this router.
fn no_answer(reason: &str) -> GitError {
    GitError::Overloaded(format!("cannot ask the upstream for this repository: {reason}"))
}
