//! The innermost service: passes an authorized request to the read or push path.

use std::sync::Arc;

use trued_model::refusal::Refusal;
use trued_model::request_counts::RequestKind;
use trued_replication::creation::RepositoryCreator;
use trued_replication::push::PushCoordinator;
use trued_replication::reads::ReadRouter;

use super::error::LOOKUP_FAILED_MESSAGE;
use super::ref_locks::RefLocks;
use super::request::AuthorizedRequest;
use super::{ContentSession, GitCall, GitError, GitResponse, Rejection};
use crate::RouterSettings;
use crate::authorize::Access;
use crate::lfs::LfsContext;
use crate::metrics::RouterMetrics;
use crate::recent_reads::RecentReads;
use crate::route_cache::{DatabaseDown, RouteCache};

/// Serves authorized requests.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    pub(crate) settings: Arc<RouterSettings>,
    pub(crate) route_cache: Arc<RouteCache>,
    pub(crate) creator: RepositoryCreator,
    pub(crate) reads: Arc<ReadRouter>,
    pub(crate) recent_reads: Arc<RecentReads>,
    pub(crate) push_coordinator: Arc<PushCoordinator>,
    pub(crate) metrics: Arc<RouterMetrics>,
    pub(crate) lfs: Option<Arc<LfsContext>>,
    pub(crate) ref_locks: RefLocks,
}

impl Dispatcher {
    pub(super) async fn dispatch(
        self: Arc<Self>,
        request: AuthorizedRequest,
    ) -> Result<GitResponse, Rejection> {
        let AuthorizedRequest { context, route, call, shed } = request;
        if let Some(limit) = shed
            && let GitCall::Push(body) = call
        {
            return self.reject_push(&context, Refusal::overloaded(limit.to_string()), body).await;
        }
        match (route, call) {
            (Ok(route), GitCall::Lfs(request)) => {
                let is_read = request.call.access() == Access::Read;
                let response = self.serve_lfs(&context, route, request).await?;
                let kind = if is_read { RequestKind::Read } else { RequestKind::Push };
                self.metrics.tally.count_uncharted(kind);
                Ok(response)
            }
            (Ok(route), GitCall::Content(call)) => {
                Ok((call.run)(ContentSession::new(self, context, route)).await?)
            }
            // The client is authorized for the current name, so it can be disclosed. Git follows
            // redirects only on its first request; later requests to a former name are served.
            (Ok(Some(route)), GitCall::AdvertiseFetch | GitCall::AdvertisePush)
                if context.target.uses_former_name(&route) =>
            {
                Err(Rejection::uncounted(GitError::Renamed(route.name.clone())))
            }
            (Ok(Some(route)), GitCall::AdvertiseFetch) => {
                self.advertise_fetch(&context, route).await
            }
            (Ok(Some(route)), GitCall::Read { service, body, gzip }) => {
                self.read(&context, route, service, body, gzip).await
            }
            (Ok(Some(route)), GitCall::AdvertisePush) => {
                self.advertise_push(&context, route.id).await
            }
            (Ok(Some(route)), GitCall::Push(body)) => self.push(context, route.id, body).await,
            (Ok(None), GitCall::AdvertisePush) if self.settings.auto_create => {
                super::push::advertise_first_push(&context)
            }
            (Ok(None), GitCall::Push(body)) if self.settings.auto_create => {
                self.first_push(&context, body).await
            }
            (Ok(None), _) => Err(Rejection::from(GitError::NotFound)),
            (Err(DatabaseDown), GitCall::Push(body)) => {
                self.reject_push(&context, Refusal::unavailable(LOOKUP_FAILED_MESSAGE), body).await
            }
            (Err(DatabaseDown), _) => Err(Rejection::unavailable(LOOKUP_FAILED_MESSAGE)),
        }
    }
}
