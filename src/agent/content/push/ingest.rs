//! Taking a push's objects: into a directory of their own, seen by nobody, checked as a client's word deserves.
//!
//! A pack stays a pack, however small: it is whole or not there, synced with two files, and packing anew is a repair
//! of its own. If a repack may have deleted objects since the connectivity check, the check is repeated before the
//! push is prepared.

use super::super::objects::{LONG, broken, refused};
use super::super::{disk, moves, opened};
use super::{connected, rejected};
use crate::agent::git::{GitCommand, RunningGit};
use crate::agent::holds::Hold;
use crate::agent::store::{Reservation, Store, Work};
use crate::model::id::RepositoryId;
use crate::model::wire::push::{Command, IngestRequest, Ready};
use crate::model::wire::{Progress, Refusal, RefusalCode};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

/// `PACK`, a version, the number of objects.
const HEADER: usize = 12;

/// A push's objects on one copy; their directory goes when this does.
#[derive(Debug)]
pub struct Ingested {
    pub(super) repository: PathBuf,
    /// Where they are; none: they were moved in.
    pub(super) objects: Option<PathBuf>,
    pub(super) bytes: i64,
    room: Reservation,
    /// None: it let go, and what it builds on may have been deleted since.
    hold: Option<Hold>,
}

impl Drop for Ingested {
    fn drop(&mut self) {
        if let Some(objects) = &self.objects {
            // What cannot be removed now is removed when the agent starts.
            let _ = fs::remove_dir_all(objects);
        }
    }
}

/// Takes a pack, or nothing, and looks which commands it makes whole.
///
/// # Errors
/// `NotFound`, `Damaged`; `Rejected` with git's words; `DiskFull`, `Cancelled`, `Failed`.
pub async fn ingest(
    store: &Store,
    id: RepositoryId,
    name: &str,
    ask: &IngestRequest,
    pack: impl AsyncRead + Send + Unpin,
    work: &Work,
) -> Result<(Ingested, Ready), Refusal> {
    let mut ingested = begin(store, id, name).await?;
    let objects = ingested.take(store, ask, pack, work).await?;
    say(work, "checking connectivity", ingested.bytes);
    let unfit = connected::unfit(store, &ingested, &ask.commands, &work.cancel).await?;
    if objects == 0 {
        ingested.forget().await?;
    } else {
        ingested.sync().await?;
    }
    let ready = Ready { bytes: ingested.bytes, objects, unfit };
    Ok((ingested, ready))
}

async fn begin(store: &Store, id: RepositoryId, name: &str) -> Result<Ingested, Refusal> {
    let hold = store.holds.read(id).await;
    let copy = opened::open(store, id).await?;
    let (objects, root) = (store.layout.ingest(id, name), store.layout.root().to_path_buf());
    let ingested = Ingested {
        repository: copy.path,
        objects: Some(objects.clone()),
        bytes: 0,
        room: store.reserve(0)?,
        hold: Some(hold),
    };
    disk::blocking(move || disk::make_directories(&root, &objects.join("pack"))).await?;
    Ok(ingested)
}

impl Ingested {
    /// The directory of its objects; none: it brought none.
    #[must_use]
    pub fn objects(&self) -> Option<&Path> {
        self.objects.as_deref()
    }

    /// Lets the copy be packed while it waits.
    pub fn let_go(&mut self) {
        self.hold = None;
    }

    /// Blocks pack deletion until the push ends, and rechecks connectivity if a deletion may have run.
    ///
    /// # Errors
    /// `Rejected` where it is not; `Damaged`, `Cancelled`, `Failed`.
    pub(super) async fn hold_again(
        &mut self,
        store: &Store,
        id: RepositoryId,
        commands: &[Command],
        cancel: &CancellationToken,
    ) -> Result<(), Refusal> {
        let previous = self.hold.take();
        let blocked = async {
            let was_released = previous.is_none();
            let mut hold = match previous {
                Some(hold) => hold,
                None => store.holds.read(id).await,
            };
            let recheck = hold.block_deletion().await || was_released;
            (hold, recheck)
        };
        let (hold, recheck) =
            cancel.run_until_cancelled(blocked).await.ok_or_else(super::super::peer::cancelled)?;
        if recheck && let Some(unfit) = connected::unfit(store, self, commands, cancel).await?.first() {
            return Err(rejected(format!("{}: {}", unfit.name, unfit.why)));
        }
        self.hold = Some(hold);
        Ok(())
    }

    /// A git in the repository that finds these objects too, and writes beside them alone.
    pub(super) fn git(&self, store: &Store, arguments: &[&str]) -> GitCommand {
        let arguments = arguments.iter().map(OsString::from).collect();
        let command = store.git.command(Some(&self.repository), arguments);
        match &self.objects {
            Some(objects) => command
                .env("GIT_OBJECT_DIRECTORY", objects.clone().into())
                .env("GIT_ALTERNATE_OBJECT_DIRECTORIES", self.repository.join("objects").into())
                .env("GIT_QUARANTINE_PATH", objects.clone().into()),
            None => command,
        }
    }

    /// Streams the pack into git; how many objects it has.
    async fn take(
        &mut self,
        store: &Store,
        ask: &IngestRequest,
        mut pack: impl AsyncRead + Send + Unpin,
        work: &Work,
    ) -> Result<i64, Refusal> {
        let head = tokio::select! {
            biased;
            () = work.cancel.cancelled() => return Err(super::super::peer::cancelled()),
            head = header(&mut pack) => head?,
        };
        let Some(head) = head else { return Ok(0) };
        let [.., a, b, c, d] = head;
        let most = ask.most_bytes;
        let bound = format!("--max-input-size={}", most.max(0));
        let strict = super::faults::strict(&store.fsck);
        let mut arguments = vec!["index-pack", "--stdin", "--fix-thin", &bound];
        if !ask.as_is {
            arguments.push(&strict);
        }
        let command = self.git(store, &arguments).with_noise(|line| line.starts_with("warning: "));
        let mut git = command.spawn().map_err(|error| broken(&error))?;
        let fed = tokio::select! {
            biased;
            () = work.cancel.cancelled() => Err(super::super::peer::cancelled()),
            fed = self.feed(&mut git, &head, pack, most, work) => fed,
        };
        if let Err(refusal) = fed {
            git.end().await;
            return Err(refusal);
        }
        say(work, "indexing", self.bytes);
        let answer = git.finish(LONG, &work.cancel).await.map_err(|error| broken(&error))?;
        if answer.ok() {
            Ok(i64::from(u32::from_be_bytes([a, b, c, d])))
        } else {
            Err(super::faults::with_setting_hint(refused(RefusalCode::Rejected, &answer)))
        }
    }

    async fn feed(
        &mut self,
        git: &mut RunningGit,
        head: &[u8],
        mut pack: impl AsyncRead + Send + Unpin,
        most: i64,
        work: &Work,
    ) -> Result<(), Refusal> {
        let Some(mut stdin) = git.stdin.take() else { return Ok(()) };
        let mut buffer = vec![0; 128 * 1024];
        buffer[..head.len()].copy_from_slice(head);
        let mut count = head.len();
        while count > 0 {
            let came = i64::try_from(count).unwrap_or(0);
            self.bytes = self.bytes.saturating_add(came);
            if most > 0 && self.bytes > most {
                return Err(rejected(format!("pack exceeds maximum allowed size ({most} bytes)")));
            }
            self.room.came(came)?;
            if stdin.write_all(&buffer[..count]).await.is_err() {
                // Git has ended and says why by its exit.
                return Ok(());
            }
            say(work, "receiving", self.bytes);
            count = pack.read(&mut buffer).await.map_err(|error| gone(&error))?;
        }
        Ok(())
    }

    /// Syncs all of it before anybody is told that it is here; moving it in is then renaming.
    async fn sync(&self) -> Result<(), Refusal> {
        let Some(objects) = self.objects.clone() else { return Ok(()) };
        disk::blocking(move || disk::sync_tree(&objects)).await
    }

    /// Nothing came that is worth keeping: an empty pack.
    async fn forget(&mut self) -> Result<(), Refusal> {
        let Some(objects) = self.objects.take() else { return Ok(()) };
        disk::blocking(move || disk::remove_tree(&objects)).await
    }

    /// Moves the objects to where everybody finds them.
    pub(super) async fn move_in(&mut self) -> Result<(), Refusal> {
        let Some(objects) = self.objects.clone() else { return Ok(()) };
        let to = self.repository.join("objects/pack");
        disk::blocking(move || {
            moves::bring_in(&objects.join("pack"), &to)?;
            disk::remove_tree(&objects)
        })
        .await?;
        self.objects = None;
        Ok(())
    }
}

/// The first bytes of a pack; none: there is no pack.
async fn header(pack: &mut (impl AsyncRead + Unpin)) -> Result<Option<[u8; HEADER]>, Refusal> {
    let mut head = [0; HEADER];
    let mut filled = 0;
    while filled < HEADER {
        match pack.read(&mut head[filled..]).await.map_err(|error| gone(&error))? {
            0 if filled == 0 => return Ok(None),
            0 => return Err(rejected("eof before pack header was fully read")),
            count => filled += count,
        }
    }
    if head[..4] != *b"PACK" {
        return Err(rejected("protocol error (pack signature mismatch detected)"));
    }
    Ok(Some(head))
}

fn gone(error: &std::io::Error) -> Refusal {
    Refusal::new(RefusalCode::Cancelled, format!("the stream of the pack broke off: {error}"))
}

fn say(work: &Work, phase: &str, bytes: i64) {
    (work.progress)(Progress { phase: phase.to_owned(), bytes, total: 0 });
}
