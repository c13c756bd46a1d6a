//! Connects to an upstream with the credentials that were sealed for it, and lists its refs.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use trued_db::access::forge_refusals;
use trued_db::storage::mirrors;
use trued_model::humanize::format_duration;
use trued_model::mirror::{MirrorCredentials, MirrorSecret, MirrorSettings, split_url};
use trued_model::rng::stable_hash;
use trued_runtime::recovery_key::Purpose;
use trued_upstream::{Denied, RemoteRefs, Throttled, Upstream, UpstreamOptions, UpstreamUrl};

use super::cache::{GIT_TIMEOUT, MirrorCache};
use crate::steps::StepContext;

/// How long a host may stay silent before it keeps only some of the fleet's pulls waiting. A forge
/// under load takes a few seconds, and readers of other mirrors wait three times as long.
const PATIENCE: Duration = Duration::from_secs(5);
/// The number of those pulls: half of the default limit.
const PATIENT_PULLS: usize = 4;
/// The most of a `Retry-After` that is obeyed, so that one wrong header cannot stop all pulls.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
const REMEDY: &str = "set them again with `trued mirror set`";

/// Connects and lists the refs. Gives up early if a hung host would otherwise occupy every pull of
/// the fleet. `settings` are those of the mirror of `url`, or of its prefix.
pub(super) async fn open(
    step: StepContext<'_>,
    cache: &MirrorCache,
    url: &str,
    settings: &MirrorSettings,
) -> anyhow::Result<(Upstream, RemoteRefs)> {
    let db = &step.worker.database;
    let host = split_url(url).0;
    if let Some(wait) = forge_refusals::rate_limit(db, host).await? {
        bail!("the upstream has asked to wait another {}", format_duration(wait.to_duration()));
    }
    // New credentials are sealed anew, so they start without failures.
    let subject = |digest| forge_refusals::pull_subject(digest, host);
    let login = settings.credentials.as_ref().map(|sealed| subject(stable_hash(&sealed.0)));
    if let Some(login) = &login
        && risks_a_ban(&forge_refusals::failed_logins(db, host, login, None).await?)
    {
        bail!("the upstream keeps rejecting the credentials; {REMEDY}");
    }
    let list = async {
        let connected = connect(step, cache, url, settings).await;
        if let Err(error) = &connected
            && let Some(Throttled { retry_after: Some(wait), .. }) = error.downcast_ref()
        {
            forge_refusals::record_rate_limit(db, host, MAX_RETRY_AFTER.min(*wait)).await?;
        }
        if let (Err(error), Some(login)) = (&connected, &login)
            && let Some(Denied { is_failed_login: true, .. }) = error.downcast_ref()
        {
            forge_refusals::record_failed_login(db, login).await?;
        }
        let upstream = connected?;
        let listed = upstream.list_refs().await?;
        Ok((upstream, listed))
    };
    let is_surplus = async {
        loop {
            tokio::time::sleep(PATIENCE).await;
            let earlier = mirrors::earlier_upstreams(db, step.attempt).await;
            let hosts = earlier.iter().flatten().map(|other| split_url(other).0);
            if hosts.filter(|other| *other == host).count() >= PATIENT_PULLS {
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
    // The credentials of a prefix follow a rename, but no transfer to another owner.
    let directory = if url == settings.url { "" } else { split_url(&settings.url).1 };
    let url: UpstreamUrl = url.parse().context("the upstream's URL is invalid")?;
    Upstream::connect_below(directory, &url, credentials.into(), options).await
}

/// Whether an expired token has failed often enough, which many mirrors may each have a copy of.
/// Wrong tokens of clients cannot reach the last limit, so they never pause a pull.
const fn risks_a_ban(failed: &forge_refusals::FailedLogins) -> bool {
    failed.of_subject >= 8
        || failed.of_pulls >= 12
        || (failed.of_subject > 0 && failed.of_all >= forge_refusals::MAX_FAILED_LOGINS)
}
