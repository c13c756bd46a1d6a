//! Connects to an upstream with the credentials that were sealed for it, and lists its refs.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use trued_db::storage::mirrors;
use trued_model::mirror::{MirrorCredentials, MirrorSecret, MirrorSettings, split_url};
use trued_runtime::recovery_key::Purpose;
use trued_upstream::{RemoteRefs, Upstream, UpstreamOptions, UpstreamUrl};

use super::cache::{GIT_TIMEOUT, MirrorCache};
use crate::steps::StepContext;

/// How long a host may stay silent before it keeps only some of the fleet's pulls waiting. A forge
/// under load takes a few seconds, and readers of other mirrors wait three times as long.
const PATIENCE: Duration = Duration::from_secs(5);
/// The number of those pulls: half of the default limit.
const PATIENT_PULLS: usize = 4;
const REMEDY: &str = "set them again with `trued mirror set`";

/// Connects and lists the refs. Gives up early if a hung host would otherwise occupy every pull of
/// the fleet. `settings` are those of the mirror of `url`, or of its prefix.
pub(super) async fn open(
    step: StepContext<'_>,
    cache: &MirrorCache,
    url: &str,
    settings: &MirrorSettings,
) -> anyhow::Result<(Upstream, RemoteRefs)> {
    let list = async {
        let upstream = connect(step, cache, url, settings).await?;
        let listed = upstream.list_refs().await?;
        Ok((upstream, listed))
    };
    let is_surplus = async {
        loop {
            tokio::time::sleep(PATIENCE).await;
            let earlier = mirrors::earlier_upstreams(&step.worker.database, step.attempt).await;
            let hosts = earlier.iter().flatten().map(|other| split_url(other).0);
            if hosts.filter(|host| *host == split_url(url).0).count() >= PATIENT_PULLS {
                return;
            }
        }
    };
    tokio::select! {
        opened = list => opened,
        () = is_surplus => bail!("the upstream does not answer, and other pulls already wait for it"),
    }
}

async fn connect(
    step: StepContext<'_>,
    cache: &MirrorCache,
    url: &str,
    settings: &MirrorSettings,
) -> anyhow::Result<Upstream> {
    let StepContext { worker, control, .. } = step;
    let mut credentials = MirrorCredentials::default();
    if let Some(sealed) = &settings.credentials {
        let unsealed = worker.recovery_keys.unseal(Purpose::MirrorCredentials, sealed);
        let secret: MirrorSecret = unsealed.map_err(|error| {
            anyhow::anyhow!("cannot unseal the credentials: {error}; restore the key, or {REMEDY}")
        })?;
        ensure!(secret.url == settings.url, "the credentials are for another upstream; {REMEDY}");
        credentials = secret.credentials;
    }
    let options = UpstreamOptions {
        git: cache.git.clone(),
        scratch: cache.temporary_directory(),
        outbound: worker.outbound.clone(),
        timeout: GIT_TIMEOUT,
        cancel: control.cancel.clone(),
    };
    // Below a prefix, another path is another name, whose readers may differ.
    let directory = if url == settings.url { "" } else { split_url(url).1 };
    let url: UpstreamUrl = url.parse().context("the upstream's URL is invalid")?;
    Upstream::connect_below(directory, &url, credentials.into(), options).await
}
