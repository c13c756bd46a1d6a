//! Relays the index of an uploaded pack from the one replica that runs `git index-pack` to the
//! others. A follower that gets no index runs git itself.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::watch;
use trued_model::grant::Endpoint;
use trued_model::wire::query::IndexRole;
use trued_model::wire::{calls, scope};
use trued_rpc::{AgentClient, CallError};
use trued_runtime::body::with_idle_timeout;
use trued_runtime::telemetry::with_causes;

/// A follower that needs no index, as for a small pack, usually responds within this time.
const FIRST_DELAY: Duration = Duration::from_millis(20);
/// How long the lead may be silent before the followers run git.
const LEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A follower stops waiting by itself. This only ends the calls to a frozen agent.
const FOLLOWER_TIMEOUT: Duration = Duration::from_mins(10);

/// A pack upload to one replica.
#[derive(Debug, Clone)]
pub(crate) struct UploadTarget {
    pub(crate) agent: Endpoint,
    pub(crate) upload: scope::Ingest,
}

/// A replica's part in the relay. The channel names the lead once it has accepted the pack.
pub(crate) enum IndexRelay {
    Lead(watch::Sender<Option<UploadTarget>>),
    Follower(watch::Receiver<Option<UploadTarget>>),
}

impl IndexRelay {
    /// Returns the part of the lead, and then any number of followers.
    pub(crate) fn parts() -> impl Iterator<Item = Self> {
        let (sender, receiver) = watch::channel(None);
        std::iter::once(Self::Lead(sender)).chain(std::iter::repeat(receiver).map(Self::Follower))
    }

    pub(crate) const fn role(&self) -> IndexRole {
        match self {
            Self::Lead(_) => IndexRole::Lead,
            Self::Follower(_) => IndexRole::Follower,
        }
    }

    /// Awaits `upload`, which sends the pack to `target` with this part's [role](Self::role).
    /// The followers check the pack themselves unless the lead's result `is_complete`.
    pub(crate) async fn run<T>(
        self,
        agents: &AgentClient,
        target: UploadTarget,
        upload: impl Future<Output = Result<T, CallError>>,
        is_complete: impl FnOnce(&T) -> bool,
    ) -> Result<T, CallError> {
        match self {
            Self::Lead(lead) => upload.await.inspect(|result| {
                lead.send_replace(is_complete(result).then_some(target));
            }),
            Self::Follower(lead) => tokio::select! {
                biased;
                result = upload => result,
                never = Box::pin(relay(agents, lead, &target)) => match never {},
            },
        }
    }
}

async fn relay(
    agents: &AgentClient,
    mut lead: watch::Receiver<Option<UploadTarget>>,
    to: &UploadTarget,
) -> Infallible {
    let lead = lead.wait_for(Option::is_some).await.ok().and_then(|lead| lead.clone());
    let mut delay = FIRST_DELAY;
    loop {
        tokio::time::sleep(delay).await;
        // The usual error is that the follower has not begun to store the pack.
        let Err(error) = send_offer(agents, lead.as_ref(), to).await else { break };
        tracing::debug!(error = with_causes(&error), "cannot relay an index");
        delay *= 2;
    }
    std::future::pending().await
}

/// Sends an empty offer if the lead has none, so that the follower stops waiting.
async fn send_offer(
    agents: &AgentClient,
    lead: Option<&UploadTarget>,
    to: &UploadTarget,
) -> Result<(), CallError> {
    let offer = match lead {
        Some(UploadTarget { agent, upload }) => {
            let call = calls::DownloadIndex;
            agents.download_staged(call, agent, upload.clone(), LEAD_TIMEOUT).await.ok()
        }
        None => None,
    };
    let offer =
        with_idle_timeout(offer.unwrap_or_else(|| futures::stream::empty().boxed()), LEAD_TIMEOUT);
    agents.upload_index(&to.agent, to.upload.clone(), offer, FOLLOWER_TIMEOUT).await
}
