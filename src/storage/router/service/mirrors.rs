//! Makes a read of a mirror wait for the pull that it needs, and creates a mirror below a prefix on
//! its first read.
//!
//! A router only records what its clients wait for. Goals notice that, and workers pull.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trued_db::access::forge_refusals;
use trued_db::serving::routing::Route;
use trued_db::storage::mirrors::{holds, lookups, prefixes, reads};
use trued_model::goal::GoalEvent;
use trued_model::id::RepositoryId;
use trued_model::mirror::{MirrorSettings, MirroredPrefix, PullState, ReadStep, WAIT_LIMIT};
use trued_model::permissions::ANONYMOUS_USER;
use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::wire::content::{Answer, ContentQuery, Page};
use trued_model::{Millis, Timestamp};
use trued_replication::content::query_any;
use trued_replication::creation::CreateRequest;
use trued_replication::push::AccessCheck as _;

use super::context::RequestContext;
use super::error::LOOKUP_FAILED_MESSAGE;
use super::mirror_waits::Watch;
use super::{Backend, GitError};
use crate::authorize::{Access, AuthTarget};
use crate::queries::{QUERY_TIMEOUT, quickly};

/// Time between looks at a mirror or a lookup, however many clients wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Added to the limit on staleness for the later requests of a fetch, whose first one has waited.
const FOLLOW_UP_SLACK: Duration = Duration::from_secs(30);

/// How new the data of a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Of any pull, because the request names objects by their IDs.
    Any,
    /// Within the mirror's limit.
    Fresh,
    /// The request continues a fetch.
    FollowUp,
    /// As new as the request, if the mirror has a limit, because it lacks what the client wants.
    Latest,
    /// As new as the request, because only the upstream has allowed the client, which is no
    /// recorded reader. Only a pull notices if another repository has taken the upstream's name.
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
        can_relay: bool,
    ) -> Result<Awaited, GitError> {
        if !route.is_mirror {
            return Ok(Awaited { route, warning: None });
        }
        // A later wait of the same request follows the pull that the first one needed.
        let is_new =
            need != Need::Latest && context.upstream_grant().is_some_and(|grant| grant.needs_pull);
        let need = if is_new { Need::FirstRead } else { need };
        let step = self.follow_pulls(&route, need, context.arrived, can_relay).await;
        let is_current = step.is_some();
        let step = step.unwrap_or_else(|| without_database(&route, need));
        // This also leaves the pull's result in the cache, for an outage of the database.
        let mut route = route;
        if is_current {
            let current = self.route_cache.resolve(&context.target).await.ok().flatten();
            route = current.filter(|current| current.id == route.id).unwrap_or(route);
        }
        if context.upstream_grant().is_none()
            && let Some(name) = &route.renamed_to
            && !context.claim.allows(Access::Read, AuthTarget { name, id: Some(route.id) }).await
        {
            return Err(GitError::NotFound);
        }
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
            ReadStep::Fail(reason) | ReadStep::ServeOld(reason) if is_new => {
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
        if is_new
            && is_current
            && let Some(forge) = context.claim.authorizer.forge()
            && let Some(allowance) = context.claim.granted.get()
        {
            forge.confirm(allowance, route.id).await;
        }
        Ok(Awaited { route, warning })
    }

    /// Waits for a pull because the mirror lacks what a read has asked for. Returns the new route
    /// if that has changed the refs.
    pub(super) async fn await_missing(
        &self,
        context: &RequestContext,
        route: &Arc<Route>,
    ) -> Result<Option<Arc<Route>>, GitError> {
        let awaited = self.await_pull(context, Arc::clone(route), Need::Latest, false).await?;
        Ok(Some(awaited.route).filter(|current| current.refs != route.refs))
    }

    /// An import or a restore fills a repository without a pull or a push, so ask a replica.
    async fn has_refs(&self, context: &RequestContext, route: &Route) -> bool {
        let query = ContentQuery::Refs { prefix: "refs/".into(), page: Page { skip: 0, limit: 1 } };
        let answer = query_any(&self.reads.agents, route, &context.client, &query, QUERY_TIMEOUT);
        matches!(answer.await, Some(Answer::Refs(refs)) if !refs.items.is_empty())
    }

    /// Notes that the upstream has served a client who may not read its mirror.
    pub(super) async fn record_relay(&self, context: &RequestContext) {
        let db = &self.creator.database;
        if quickly(db, holds::record_relay(db, context.target.bare_name())).await == Some(true) {
            self.push_coordinator.reconcile_trigger.raise(GoalEvent::Requested);
        }
    }

    /// Notes that the upstream has served a name that has got no mirror.
    pub(super) async fn record_unmirrored(&self, context: &RequestContext) {
        let db = &self.creator.database;
        quickly(db, forge_refusals::record_unmirrored(db, context.target.bare_name())).await;
    }

    /// Returns `None` if the database has not answered.
    async fn follow_pulls(
        &self,
        route: &Route,
        need: Need,
        arrived: Instant,
        can_relay: bool,
    ) -> Option<ReadStep> {
        if route.is_fallback {
            return None;
        }
        let db = &self.creator.database;
        let watch = self.mirror_waits.pulls.of(route.id);
        let mut since = Instant::now();
        let mut needed = None;
        loop {
            let look = async {
                let mut watch = watch.lock().await;
                let mut state = self.pull_state(&mut watch, route.id, since).await?;
                if need == Need::FirstRead {
                    state.max_staleness_ms = Some(Millis::default());
                    // It has nothing else to get, so it waits as for a mirror without data.
                    state.is_blank |= !can_relay;
                }
                let needed = *needed.get_or_insert_with(|| oldest_start(&state, need, arrived));
                // Otherwise each request of a relayed clone would wait for the first pull again.
                let waited = arrived.elapsed();
                let step =
                    state.next_step(needed, if can_relay { state.awaited(waited) } else { waited });
                // A reader who does not wait still shows that a pull is wanted.
                if step != ReadStep::Serve
                    && (state.is_retry_due() || !watch.covers(needed, &state))
                {
                    if state.is_retry_due() {
                        watch.query(since, reads::retry_pull(db, route.id)).await?;
                        watch.state = None;
                    }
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
                step => return step,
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

    /// Returns the mirror of a name that no repository had, or `None` if its upstream lacks it. A
    /// name with capitals means the mirror in lower case, unless the upstream tells them apart.
    pub(super) async fn find_or_create_mirror(
        &self,
        context: &mut RequestContext,
        prefix: &MirroredPrefix,
    ) -> Result<Option<Arc<Route>>, GitError> {
        let exact = self.create_mirror(context, prefix).await;
        if matches!(exact, Ok(Some(_))) || !context.target.name.contains(char::is_uppercase) {
            return exact;
        }
        let mut lower = context.target.clone();
        lower.name.make_ascii_lowercase();
        let route = self.route_cache.resolve(&lower).await.ok().flatten();
        let ignores_case = prefixes::ignores_case(&self.creator.database, &prefix.prefix).await;
        // What the upstream has allowed under one spelling says nothing about another repository.
        let is_same = ignores_case.unwrap_or(false) || (route.is_some() && !context.can_relay());
        let target = AuthTarget::resolved(&lower, route.as_deref());
        if !is_same || !context.claim.allows(Access::Read, target).await {
            return exact;
        }
        context.target = lower;
        self.create_mirror(context, prefix).await
    }

    /// Also returns `None` if the name has capitals, and the upstream ignores case.
    async fn create_mirror(
        &self,
        context: &RequestContext,
        prefix: &MirroredPrefix,
    ) -> Result<Option<Arc<Route>>, GitError> {
        let name = context.target.bare_name();
        let Some(url) = prefix.url_of(name) else { return Ok(None) };
        let settings = MirrorSettings { url, credentials: None, ..prefix.settings.clone() };
        let db = &self.creator.database;
        let turn = self.mirror_waits.names.of(name.to_owned());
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
        if name.contains(char::is_uppercase)
            && prefixes::ignores_case(db, &prefix.prefix).await.map_err(|_| lookup_failed())?
        {
            return Ok(None);
        }

        let request = CreateRequest {
            name,
            user: &context.client.user,
            object_format,
            // An admin has chosen the names that trued's own tokens may read, and nothing could
            // be relayed for them beyond the quota.
            is_charged: context.upstream_grant().is_some() || context.client.user == ANONYMOUS_USER,
            reason: "mirrored on its first read",
            mirror: Some(&settings),
        };
        self.creator.create_new(request).await.map_err(Refusal::from)?;
        resolve().await.map_err(|_| lookup_failed())
    }
}

fn oldest_start(state: &PullState, need: Need, arrived: Instant) -> Timestamp {
    match need {
        Need::Any => Timestamp::EPOCH,
        Need::FirstRead => state.now - arrived.elapsed(),
        Need::Latest if state.max_staleness_ms.is_some() => state.now - arrived.elapsed(),
        Need::Fresh | Need::Latest => state.needed(Duration::ZERO),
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
