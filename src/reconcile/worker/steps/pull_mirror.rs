//! The pull step: makes a mirror's refs equal to those of its upstream.
//!
//! LFS objects are copied before the refs that need them move. The refs move even if that fails,
//! and later pulls retry the objects. A failure is recorded for the mirror, and blames no
//! fileserver.

use super::progress::report_phase;
use super::{StepContext, StepResult};
use crate::outcome::StepOutcome;
use crate::{Worker, scratch};
use anyhow::{Context as _, bail, ensure};
use cache::MirrorCache;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use trued_db::serving::pushes;
use trued_db::storage::mirrors::{self, Mirror, holds, prefixes};
use trued_db::storage::{lfs, repositories};
use trued_db::write_gate;
use trued_model::ByteSize;
use trued_model::backoff::Backoff;
use trued_model::checksum::RefTarget;
use trued_model::finding::Subject;
use trued_model::humanize::{format_count, truncate};
use trued_model::id::RepositoryId;
use trued_model::lfs::{LfsState, StoreChoice};
use trued_model::mirror::{
    EmptiedUpstream, MirrorHold, MirroredPrefix, is_skipped, matches_pattern, plan_pull,
};
use trued_model::push::RefUpdateError;
use trued_model::wire::push::RefCommand;
use trued_model::write_gate::{Actor, Permit, RefWrite};
use trued_object_store::StoreError;
use trued_object_store::lfs::LfsObject;
use trued_replication::lfs::{LfsError, LiveStore};
use trued_replication::push;
use trued_rpc::CallControl;
use trued_upstream::{Denied, RemoteRefs, Upstream};

mod cache;
mod contact;
mod history;
mod lookup;

/// The pusher of a mirror's updates in the push log.
const ACTOR: &str = "mirror";
/// The least time between the starts of two pulls of one mirror, however many clients want one.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// After a failure, readers cause no pull for four times as long as it took, within these bounds.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_mins(1);
/// Between scheduled pulls of an upstream that is gone, in case it is restored.
const GONE_INTERVAL: Duration = Duration::from_hours(1);
/// Delays the retries of missing LFS objects, because each reads the whole history.
const LFS_RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_hours(6));
/// Maximum length of a stored error, in characters.
const MAX_ERROR_LEN: usize = 1_000;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, control, .. } = step;
    if let Subject::Key(name) = &step.attempt.subject {
        return lookup::run(step, name).await;
    }
    let db = &worker.database;
    let id = step.repository()?;
    let load = async || {
        let found = mirrors::by_id(db, id).await?;
        found.ok_or_else(|| StepOutcome::Stale("the repository is not a mirror".into()))
    };
    let mut mirror = load().await?;
    let elapsed = mirror.pulled_at.map_or(MIN_INTERVAL, |at| mirror.now.since(at));
    if elapsed < MIN_INTERVAL {
        tokio::time::sleep(MIN_INTERVAL.saturating_sub(elapsed)).await;
        mirror = load().await?;
    }
    let permit = write_gate::permit(db, RefWrite::Grow, Actor::Server, id).await??;
    let prefix = prefixes::covering(db, &mirror.name).await?;
    let prefix = prefix.filter(|prefix| prefix.url_of(&mirror.name).as_ref() == Some(&mirror.url));
    let pull = Pull { step, worker, mirror: &mirror, prefix: prefix.as_ref(), permit, control };
    let started = tokio::time::Instant::now();
    match pull.run().await {
        Ok(outcome) => {
            mirrors::record_pull(db, &mirror).await?;
            Ok(outcome)
        }
        Err(error) => {
            let message = format_error(&error);
            if error.is::<EmptiedUpstream>() {
                holds::set(db, id, MirrorHold::Replaced, Some(history::EMPTIED)).await?;
            } else if let Some(denied) = error.downcast_ref::<Denied>() {
                let is_gone = denied.is_gone && prefix.is_some();
                history::hold_denied(db, id, is_gone).await?;
                if is_gone {
                    mirrors::record_error(db, &mirror, &message, MAX_PAUSE).await?;
                    mirrors::postpone(db, &mirror, GONE_INTERVAL).await?;
                    return Ok(StepOutcome::succeeded("the upstream is gone; the copy stays"));
                }
            }
            let pause = (4 * started.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE);
            mirrors::record_error(db, &mirror, &message, pause).await?;
            if must_wait(worker, id, &error).await? {
                return Err(StepOutcome::Unavailable(message));
            }
            Err(StepOutcome::failed(message))
        }
    }
}

/// Whether a pull ended because the repository cannot take an update at the moment.
async fn must_wait(
    worker: &Worker,
    id: RepositoryId,
    error: &anyhow::Error,
) -> trued_db::Result<bool> {
    use RefUpdateError::{DatabaseDown, NoAuthoritativeReplica, NoQuorum, Push, ShuttingDown};
    Ok(match error.downcast_ref() {
        Some(DatabaseDown | NoAuthoritativeReplica | NoQuorum(_) | ShuttingDown) => true,
        Some(Push(_)) => {
            let blockers = pushes::blockers(&worker.database, id).await?;
            blockers.open_push.is_some() || blockers.lock.is_some()
        }
        _ => false,
    })
}

/// Which history a pull searches for LFS objects to copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LfsScan {
    NewCommits,
    Everything,
    /// The new commits, and everything once the refs have moved, so that it cannot delay them.
    Retry,
}

/// One pull of one mirror.
struct Pull<'a> {
    step: StepContext<'a>,
    worker: &'a Worker,
    mirror: &'a Mirror,
    /// The prefix that has created the mirror, if any.
    prefix: Option<&'a MirroredPrefix>,
    permit: Permit<RefWrite>,
    control: &'a CallControl,
}

impl Pull<'_> {
    async fn run(&self) -> anyhow::Result<StepOutcome> {
        let Self { worker, mirror, control, .. } = *self;
        let db = &worker.database;
        let id = mirror.repository_id;
        // Readers can cause one pull after another, which would keep a purged copy in use.
        worker.purge_due_copies(|purged| purged == id).await?;
        let name = scratch::mirror_name(worker.agents.fleet(), id);
        let git_memory = worker.settings.git_memory.nonzero();
        let cache =
            MirrorCache::lock(&worker.settings.scratch(), name, git_memory, control).await?;

        let (upstream, remote) = self.open(&cache).await?;
        let format =
            repositories::by_id(db, id).await?.context("no such repository")?.object_format;
        if remote.format.is_some_and(|remote| remote != format) {
            holds::set(db, id, MirrorHold::Replaced, Some(history::UNRELATED)).await?;
            bail!("the upstream does not use the repository's object format, {format}");
        }

        // Git fails if a ref that is named exactly does not exist.
        let exists = |pattern: &&str| remote.refs.keys().any(|name| matches_pattern(pattern, name));
        let patterns: Vec<_> = mirror.refs.iter().filter(exists).map(str::to_owned).collect();
        let current = push::list_refs(&worker.coordinator, id).await?;
        let is_mirrored = |name: &[u8]| mirror.refs.matches(name);
        let skipped =
            remote.refs.keys().filter(|name| is_mirrored(name) && is_skipped(&current, name));
        let skipped = match skipped.count() {
            0 => String::new(),
            count => format!("; skipped {}: name too long or deep", format_count(count, "ref")),
        };
        let head = remote.head;
        let listed = remote.refs.into_iter().map(|(name, oid)| (name, RefTarget::Object(oid)));
        let is_up_to_date = plan_pull(&current, &mirror.refs, head.as_deref(), listed)?.is_empty();
        let scan = self.choose_lfs_scan().await?;
        if is_up_to_date && (scan == LfsScan::NewCommits || patterns.is_empty()) {
            history::end_holds(db, mirror, None).await?;
            return Ok(StepOutcome::succeeded(format!("already up to date{skipped}")));
        }

        cache.evict_others(worker.settings.mirror_cache_size).await?;
        // Refs may have moved since the listing, so the fetched ones decide.
        let fetched = cache.fetch(&upstream, format, &patterns).await?;
        let all_tips = object_ids(fetched.iter().map(|(_, target)| target));
        let mut commands = plan_pull(&current, &mirror.refs, head.as_deref(), fetched)?;

        let known = cache.existing(&object_ids(current.refs.values())).await?;
        let review = history::Review { worker, mirror, cache: &cache, known: &known };
        review.check_identity(&current, &all_tips).await?;
        let kept = review.keep_protected(&mut commands).await?;
        let scanned = if scan == LfsScan::Everything { &[] } else { known.as_slice() };
        let pointers = cache.lfs_pointers(&all_tips, scanned).await?;
        let mut warning = self.copy_lfs(&upstream, &pointers).await?;
        if scan == LfsScan::Everything {
            self.record_full_scan(warning.as_deref()).await?;
        } else if warning.is_some() {
            mirrors::set_lfs_warning(db, id, warning.as_deref()).await?;
        }

        let count = commands.len();
        let bytes = if commands.is_empty() {
            ByteSize::ZERO
        } else {
            self.commit(&cache, commands, &known).await?
        };
        history::end_holds(db, mirror, kept.as_deref()).await?;
        if scan == LfsScan::Retry {
            let retry = async {
                let pointers = cache.lfs_pointers(&all_tips, &[]).await?;
                self.copy_lfs(&upstream, &pointers).await
            };
            warning = retry.await.unwrap_or_else(|error| Some(format_error(&error)));
            self.record_full_scan(warning.as_deref()).await?;
        }
        let note = warning.map_or_else(String::new, |warning| format!("; {warning}"));
        let message = format!("updated {}{skipped}{note}", format_count(count, "ref"));
        Ok(StepOutcome::Succeeded { message, bytes })
    }

    /// Updates the refs, with the objects that `known` does not reach. Returns the pack's size.
    async fn commit(
        &self,
        cache: &MirrorCache,
        commands: Vec<RefCommand>,
        known: &[String],
    ) -> anyhow::Result<ByteSize> {
        let id = self.mirror.repository_id;
        let tips = object_ids(commands.iter().filter_map(|command| command.new.as_ref()));
        let pack = cache.pack(&tips, known).await?;
        let size = pack.as_ref().map_or(ByteSize::ZERO, |pack| pack.size);

        // The fetch may have taken hours. A mirror that was removed or recreated meanwhile must not
        // update the refs.
        let latest = mirrors::by_id(&self.worker.database, id).await?;
        let is_same = latest.is_some_and(|latest| latest.created_at == self.mirror.created_at);
        ensure!(is_same, "the mirror was removed during the pull");
        let content = pack.map(|pack| pack.content);
        let update = push::update_refs_with_pack(
            &self.worker.coordinator,
            self.permit,
            ACTOR,
            commands,
            content,
        );
        self.without_deadline("committing", update).await.context("cannot update the refs")?;
        Ok(size)
    }

    async fn open(&self, cache: &MirrorCache) -> anyhow::Result<(Upstream, RemoteRefs)> {
        let Self { worker, mirror, .. } = *self;
        let db = &worker.database;
        let own = mirrors::credentials(db, mirror).await?;
        let settings = match self.prefix {
            Some(prefix) if own.is_none() => prefix.settings.clone(),
            _ => mirror.settings(own),
        };
        let (upstream, remote) = contact::open(self.step, cache, &mirror.url, &settings).await?;

        // Before any ref moves, because a token for this name need not cover the new one.
        let renamed_to = self.prefix.and_then(|prefix| prefix.name_of(upstream.url().as_str()));
        let renamed_to = renamed_to.filter(|name| !name.eq_ignore_ascii_case(&mirror.name));
        if renamed_to != mirror.renamed_to {
            mirrors::set_renamed_to(db, mirror.repository_id, renamed_to.as_deref()).await?;
        }
        Ok((upstream, remote))
    }

    async fn choose_lfs_scan(&self) -> trued_db::Result<LfsScan> {
        let mirror = self.mirror;
        let Some(pulled_at) = mirror.pulled_at else { return Ok(LfsScan::Everything) };
        if !self.lacks_lfs_objects(mirror.lfs_warning.as_deref()).await? {
            return Ok(LfsScan::NewCommits);
        }
        let is_requested = mirror.requested_at.is_some_and(|at| at > pulled_at);
        let is_due = is_requested || mirror.lfs_retry_at <= mirror.now;
        Ok(if is_due { LfsScan::Retry } else { LfsScan::NewCommits })
    }

    async fn lacks_lfs_objects(&self, warning: Option<&str>) -> trued_db::Result<bool> {
        let db = &self.worker.database;
        let id = self.mirror.repository_id;
        let lacks = warning.is_some() || !lfs::oldest(db, id, LfsState::Lost, 1).await?.is_empty();
        Ok(lacks && lfs::choice::read(db).await? != StoreChoice::Off)
    }

    async fn record_full_scan(&self, warning: Option<&str>) -> trued_db::Result<()> {
        let db = &self.worker.database;
        let id = self.mirror.repository_id;
        mirrors::set_lfs_warning(db, id, warning).await?;
        let is_lacking = self.lacks_lfs_objects(warning).await?;
        let retries = if is_lacking { self.mirror.lfs_retries + 1 } else { 0 };
        let delay = LFS_RETRY.delay(u32::try_from(retries).unwrap_or(u32::MAX));
        mirrors::delay_lfs_retry(db, id, retries, delay).await
    }

    /// Copies the LFS objects that the repository lacks. Returns a warning if any stay missing.
    async fn copy_lfs(
        &self,
        upstream: &Upstream,
        objects: &[LfsObject],
    ) -> anyhow::Result<Option<String>> {
        if objects.is_empty() {
            return Ok(None);
        }
        let store = match super::lfs::live_store(self.worker).await {
            Err(LfsError::Database(error)) => return Err(error.into()),
            Err(error) => return Ok(Some(format!("LFS objects are not copied: {error}"))),
            Ok(store) => store,
        };
        let copy = self.download_lfs(upstream, &store, objects);
        match self.without_deadline("copying LFS objects", copy).await {
            Ok(0) => Ok(None),
            Ok(count) => Ok(Some(format!(
                "{} missing or corrupt upstream",
                format_count(count, "LFS object")
            ))),
            Err(error) => Ok(Some(format_error(&error.context("cannot copy LFS objects")))),
        }
    }

    /// Returns the number of objects that are missing or corrupt upstream.
    async fn download_lfs(
        &self,
        upstream: &Upstream,
        store: &LiveStore,
        objects: &[LfsObject],
    ) -> anyhow::Result<usize> {
        let db = &self.worker.database;
        let id = self.mirror.repository_id;
        let mut needed = Vec::new();
        for object in objects {
            let record = lfs::find(db, id, vec![object.oid.to_string()]).await?.pop();
            let is_needed = match (record.map(|record| record.state), store) {
                (Some(LfsState::Intact), LiveStore::External(store)) => {
                    store.size(id, &object.oid).await? != Some(object.size)
                }
                (Some(state), _) => state.is_damaged(),
                (None, LiveStore::External(store)) => !store.is_purged(id, &object.oid).await?,
                (None, LiveStore::Fileservers { .. }) => true,
            };
            if is_needed {
                needed.push(*object);
            }
        }

        let stored = &AtomicUsize::new(0);
        let result = upstream
            .download_lfs(&needed, |object, body| async move {
                let permit = self.permit.for_lfs();
                match store.upload(db, &self.worker.agents, permit, object, body).await {
                    // The upstream's copy is corrupt, and is counted as not stored.
                    Err(LfsError::Store(StoreError::Mismatch(_))) => return Ok(()),
                    Err(LfsError::Purged) => {}
                    result => result?,
                }
                stored.fetch_add(1, Ordering::Relaxed);
                anyhow::Ok(())
            })
            .await;
        result.map(|_| needed.len() - stored.load(Ordering::Relaxed))
    }

    /// Reports progress while running work that has its own idle timeouts.
    async fn without_deadline<T>(&self, phase: &str, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        let mut seconds = 0_u64;
        loop {
            report_phase(&self.control.progress, format!("{phase} ({seconds} s)"));
            if let Ok(result) = tokio::time::timeout(Duration::from_secs(1), &mut work).await {
                return result;
            }
            seconds += 1;
        }
    }
}

fn format_error(error: &anyhow::Error) -> String {
    truncate(&format!("{error:#}"), MAX_ERROR_LEN)
}

/// Returns the object IDs among `targets`.
fn object_ids<'a>(targets: impl Iterator<Item = &'a RefTarget>) -> Vec<String> {
    let mut ids = Vec::new();
    for target in targets {
        if let RefTarget::Object(oid) = target {
            ids.push(oid.clone());
        }
    }
    ids
}
