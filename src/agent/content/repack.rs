//! Packing a copy anew: everything in reach in one pack with a bitmap, what is out of reach in another that remembers
//! ages, an index over both, a commit-graph.
//!
//! New packs are written to a temporary directory, synced, and installed together. The old packs are deleted once the
//! readers that predate the new packs and all transfers have finished; otherwise the next repack deletes them first.
//! Pushes continue meanwhile, so objects that became reachable again are repacked just before the deletion.
//!
//! What is out of reach is kept for 30 days, counted from the first packing that finds it so: a push may need it, and
//! so may whoever looks for what was overwritten.

use super::objects::{At, LONG, broken, lines, refused};
use super::packs::{self, Objects};
use super::references::References;
use super::{derived, disk, hygiene, is_held, moves, opened};
use crate::agent::git::Pace;
use crate::agent::store::{Store, Work};
use crate::clock;
use crate::model::fleet::ObjectFormat;
use crate::model::id::RepositoryId;
use crate::model::wire::{Progress, Refusal, RefusalCode, RepackAnswer};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// How long what is out of reach is kept: as long as the lists of what was overwritten.
const KEPT: &str = "30.days.ago";
/// So many packs are few enough: one, and one of what is out of reach.
const FEW_PACKS: usize = 2;
/// So many loose objects are few enough.
const FEW_LOOSE: i64 = 100;
/// How long the end of all reads is waited for.
const READS_END: Duration = if cfg!(test) { Duration::from_secs(1) } else { Duration::from_mins(2) };
/// How long readers and pushes may wait for a last look at what references lead to.
const LAST_LOOK: Duration = Duration::from_secs(30);

/// Packs one copy.
pub(super) async fn repack(store: &Store, id: RepositoryId, work: &Work) -> Result<RepackAnswer, Refusal> {
    let copy = opened::open(store, id).await?;
    let lock = store.layout.lock(id);
    let at =
        At { git: &store.git, repository: &copy.path, lock: Some(&lock), cancel: &work.cancel, told: None };
    let packing = Packing { store, id, at, work, format: copy.format };
    let done = packing.run().await;
    if done.is_err() {
        // What was begun may be as large as the copy. What cannot be removed now is removed by the next packing.
        let path = packing.path();
        let _ = disk::blocking(move || hygiene::remove_unfinished(&path)).await;
    }
    // Whatever was done was the agent's own doing, also when it was cut short.
    store.touched(id).await;
    done
}

struct Packing<'a> {
    store: &'a Store,
    id: RepositoryId,
    at: At<'a>,
    work: &'a Work,
    format: ObjectFormat,
}

impl Packing<'_> {
    async fn run(&self) -> Result<RepackAnswer, Refusal> {
        // A corrupt commit-graph or bitmap could make git omit reachable objects from the new pack.
        let (path, format) = (self.path(), self.format);
        disk::blocking(move || derived::remove_corrupt(&path, format)).await?;
        let found = self.look().await?;
        let (packs, loose) = (found.packs.len(), found.loose);
        let before = if self.clear().await? { self.look().await? } else { found };
        let _room = self.store.reserve(before.bytes())?;
        let has_bitmap = before.files.iter().any(|file| file.path.ends_with(".bitmap"));
        let tidy = before.packs.len() <= FEW_PACKS && before.loose <= FEW_LOOSE && has_bitmap;
        let left = if tidy { 0 } else { self.pack(&before).await? };
        self.index().await?;
        let after = self.look().await?;
        let path = self.path();
        let bytes = disk::blocking(move || Ok(disk::usage(&path))).await?;
        Ok(RepackAnswer {
            bytes,
            packs: i64::try_from(after.packs.len()).unwrap_or(i64::MAX),
            loose: after.loose,
            indexed: after.indexed || after.packs.is_empty(),
            message: sentence(packs, loose, &after, left),
        })
    }

    /// Clears what dead gits left, checks what is there, and counts it.
    async fn look(&self) -> Result<Objects, Refusal> {
        let (path, format) = (self.path(), self.format);
        disk::blocking(move || {
            hygiene::remove_unfinished(&path)?;
            let objects = packs::scan(&path)?;
            packs::check_trailers(&path, &objects.packs, format)?;
            Ok(objects)
        })
        .await
    }

    /// Gets rid of what the last packing had to leave; whether there was any. Before that no other whole copy is
    /// written: those of a repository that is always read would fill the disk.
    async fn clear(&self) -> Result<bool, Refusal> {
        let directory = self.packs();
        let old = disk::blocking(move || moves::replaced(&directory)).await?;
        if old.is_empty() {
            return Ok(false);
        }
        let count = old.len();
        // Asked before, and let go again: to look through all that references lead to takes long.
        let is_quiet = self.alone().await?.is_some();
        if is_quiet && self.discard(&[]).await? {
            return Ok(true);
        }
        // Readers go through more packs with each push: an index over all of them keeps that cheap.
        self.index().await?;
        // Not `Busy`: that uses up no try, and would be asked for again every few seconds.
        let why = format!("{count} old packs stay, the copy was read all the while: it is not packed again");
        Err(Refusal::new(RefusalCode::Failed, why))
    }

    /// Makes new packs and deletes the old ones; how many of those had to stay.
    async fn pack(&self, before: &Objects) -> Result<usize, Refusal> {
        self.renew(before).await?;
        let tips = self.tips().await?;
        let reach = self.in_reach(&tips).await?;
        let rest = self.out_of_reach(&reach, &before.packs).await?;
        self.move_in().await?;
        let old = before.packs.iter().filter(|stem| !reach.contains(*stem) && !rest.contains(*stem));
        let old: BTreeSet<String> = old.cloned().collect();
        let (count, directory) = (old.len(), self.packs());
        // The multi-pack index would direct new readers to the old packs.
        disk::blocking(move || drop_index(&directory)).await?;
        self.store.holds.packs_replaced(self.id);
        let directory = self.packs();
        disk::blocking(move || moves::replace(&directory, &old)).await?;
        Ok(if self.discard(&tips).await? { 0 } else { count })
    }

    /// Begins the time of what went out of reach since the last packing. Git takes a file's age for that of all that is
    /// in it, and what is in a pack of last year may have been overwritten this very minute.
    async fn renew(&self, before: &Objects) -> Result<(), Refusal> {
        let (path, files) = (self.path(), undated(before));
        let now = crate::agent::moment(clock::now());
        disk::blocking(move || {
            for file in files {
                let file = path.join(file);
                let renewed = File::open(&file).and_then(|open| open.set_modified(now));
                renewed.map_err(|error| disk::refusal("cannot set the time of", &file, &error))?;
            }
            Ok(())
        })
        .await
    }

    /// The objects that HEAD and references name now.
    async fn tips(&self) -> Result<Vec<String>, Refusal> {
        let (path, format) = (self.path(), self.format);
        disk::blocking(move || Ok(References::read(&path, format)?.tips())).await
    }

    /// Everything that references lead to, in one pack with a bitmap. Git looks at them later than we did: what these
    /// tips lead to is in it whatever became of them.
    async fn in_reach(&self, tips: &[String]) -> Result<BTreeSet<String>, Refusal> {
        let arguments = ["--all", "--write-bitmap-index"].map(str::to_owned).to_vec();
        self.pack_objects(arguments, &lines(tips), "packing what is in reach", None).await
    }

    /// What no reference leads to, and is not too old yet, with the age of each object.
    async fn out_of_reach(
        &self,
        reach: &BTreeSet<String>,
        before: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, Refusal> {
        let arguments = vec!["--cruft".to_owned(), format!("--cruft-expiration={KEPT}")];
        let stay = reach.iter().map(|stem| format!("{stem}.pack\n"));
        let go = before.difference(reach).map(|stem| format!("-{stem}.pack\n"));
        let input: String = stay.chain(go).collect();
        self.pack_objects(arguments, &input, "packing what is out of reach", None).await
    }

    /// Packs what references lead to by now, `known` does not, and only replaced packs have: a push may have brought
    /// back what was out of reach. What `known` leads to is in packs that stay. Returns the tips of now.
    async fn rescue(&self, known: &[String], within: Option<Duration>) -> Result<Vec<String>, Refusal> {
        let tips = self.tips().await?;
        let new: Vec<String> = tips.iter().filter(|tip| known.binary_search(tip).is_err()).cloned().collect();
        if new.is_empty() {
            return Ok(tips);
        }
        let (path, directory) = (self.path(), self.packs());
        let stay =
            disk::blocking(move || Ok(&packs::scan(&path)?.packs - &moves::replaced(&directory)?)).await?;
        let stay = stay.iter().map(|stem| format!("--keep-pack={stem}.pack"));
        let arguments = std::iter::once("--revs".to_owned()).chain(stay).collect();
        let input = known.iter().fold(lines(&new), |text, tip| text + "^" + tip + "\n");
        self.pack_objects(arguments, &input, "packing what came back into reach", within).await?;
        self.move_in().await?;
        Ok(tips)
    }

    /// Writes packs where nobody looks, and says their names: politely, or, where somebody waits, at once and `within`
    /// this time.
    async fn pack_objects(
        &self,
        arguments: Vec<String>,
        input: &str,
        doing: &str,
        within: Option<Duration>,
    ) -> Result<BTreeSet<String>, Refusal> {
        let making = self.path().join(moves::MAKING);
        let directory = making.join("pack");
        disk::blocking(move || {
            fs::create_dir_all(&directory).map_err(|error| disk::refusal("cannot make", &directory, &error))
        })
        .await?;
        let fixed = ["pack-objects", "--non-empty", "--delta-base-offset", "-q"].map(OsString::from);
        let place = format!("{}/pack/pack", moves::MAKING);
        let arguments =
            fixed.into_iter().chain(arguments.into_iter().chain([place]).map(OsString::from)).collect();
        let command = self.at.git.command(Some(self.at.repository), arguments);
        // The pack that was written before is not moved in yet, and this git must see it.
        let command = command.env("GIT_ALTERNATE_OBJECT_DIRECTORIES", making.into());
        let command = match self.at.lock {
            Some(lock) => command.holding(lock.to_path_buf()),
            None => command,
        };
        self.say(doing.to_owned());
        let (input, cancel) = (input.as_bytes(), self.at.cancel);
        let told = |how: &str, worked: Duration| self.say(format!("{doing}, {how}: {} s", worked.as_secs()));
        let answer = if let Some(within) = within {
            command.run(input, 1 << 20, within, cancel).await
        } else {
            let git = command.spawn().map_err(|error| broken(&error))?;
            git.finish_at(input, Pace::default(), LONG, cancel, told).await
        };
        let answer = answer.map_err(|error| broken(&error))?;
        if !answer.ok() {
            return Err(refused(RefusalCode::Damaged, &answer));
        }
        let text = String::from_utf8_lossy(&answer.stdout);
        Ok(text.split_whitespace().map(|hash| format!("pack-{hash}")).collect())
    }

    /// Moves in what was written, once it is on disk.
    async fn move_in(&self) -> Result<(), Refusal> {
        let (made, directory) = (self.path().join(moves::MAKING), self.packs());
        disk::blocking(move || {
            disk::sync_tree(&made)?;
            moves::bring_in(&made.join("pack"), &directory)?;
            // Files that were there already stay behind. Brought in once more, without the ages of their objects, they
            // would take those away.
            disk::remove_tree(&made)
        })
        .await
    }

    /// An index over all packs, and a commit-graph.
    async fn index(&self) -> Result<(), Refusal> {
        self.say("writing indexes".to_owned());
        let objects = self.look().await?;
        if objects.packs.is_empty() {
            return Ok(());
        }
        let all: Vec<String> = objects.packs.iter().map(|stem| format!("{stem}.idx\n")).collect();
        let arguments = ["multi-pack-index", "write", "--no-progress", "--stdin-packs"].map(OsString::from);
        self.at.demand(arguments.to_vec(), all.concat().as_bytes(), RefusalCode::Damaged).await?;
        let arguments = ["commit-graph", "write", "--reachable", "--no-progress"].map(OsString::from);
        self.at.demand(arguments.to_vec(), b"", RefusalCode::Damaged).await?;
        self.sync().await
    }

    /// Waits for permission to delete replaced packs. Returns `None` after [`READS_END`].
    async fn alone(&self) -> Result<Option<crate::agent::holds::Deletion>, Refusal> {
        let until = Instant::now() + READS_END;
        loop {
            if let Some(hold) = self.store.holds.delete(self.id).await
                && !is_held(self.store, self.id, clock::now())
            {
                return Ok(Some(hold));
            }
            if Instant::now() > until {
                return Ok(None);
            }
            self.say("waiting for reads to end".to_owned());
            tokio::select! {
                () = self.at.cancel.cancelled() => return Err(super::peer::cancelled()),
                () = tokio::time::sleep(Duration::from_millis(500)) => {}
            }
        }
    }

    /// Deletes packs that newer ones have replaced, and loose objects that are packed, once nobody else is in the copy;
    /// whether that came to be. What `known` leads to is in packs that stay.
    async fn discard(&self, known: &[String]) -> Result<bool, Refusal> {
        let known = self.rescue(known, None).await?;
        let Some(deletion) = self.alone().await? else { return Ok(false) };
        // Once more: pushes went on until now, and what comes after this waits. There is next to nothing left to do.
        self.rescue(&known, Some(LAST_LOOK)).await?;
        let directory = self.packs();
        disk::blocking(move || {
            // Asked only now: packs are named by their content, and one of these may have been made or pushed again.
            let old = moves::replaced(&directory)?;
            // The index over packs names those that go: it goes first, and is written anew.
            drop_index(&directory)?;
            moves::take_away(&directory, &old)?;
            moves::tidy(&directory)
        })
        .await?;
        drop(deletion);
        let arguments = ["prune-packed", "-q"].map(OsString::from).to_vec();
        self.at.demand(arguments, b"", RefusalCode::Damaged).await?;
        Ok(true)
    }

    async fn sync(&self) -> Result<(), Refusal> {
        let objects = self.path().join("objects");
        disk::blocking(move || {
            disk::sync_tree(&objects.join("pack"))?;
            let info = objects.join("info");
            if info.is_dir() { disk::sync_tree(&info) } else { Ok(()) }
        })
        .await
    }

    fn path(&self) -> PathBuf {
        self.at.repository.to_path_buf()
    }

    fn packs(&self) -> PathBuf {
        self.at.repository.join("objects/pack")
    }

    fn say(&self, phase: String) {
        (self.work.progress)(Progress { phase, bytes: 0, total: 0 });
    }
}

/// Files that do not say how old the objects in them are: loose ones, and packs but for those of what was out of reach.
fn undated(objects: &Objects) -> Vec<String> {
    let paths = || objects.files.iter().map(|file| file.path.as_str());
    let dated: BTreeSet<&str> = paths().filter_map(|path| path.strip_suffix(".mtimes")).collect();
    let is_undated = |path: &&str| match path.strip_suffix(".pack") {
        Some(stem) => !dated.contains(stem),
        None => !path.starts_with("objects/pack/"),
    };
    paths().filter(is_undated).map(str::to_owned).collect()
}

fn drop_index(directory: &Path) -> Result<(), Refusal> {
    let entries = fs::read_dir(directory).map_err(|error| disk::refusal("cannot list", directory, &error))?;
    for entry in entries.flatten() {
        if entry.file_name().to_str().is_some_and(|name| name.starts_with("multi-pack-index")) {
            let path = entry.path();
            fs::remove_file(&path).map_err(|error| disk::refusal("cannot remove", &path, &error))?;
        }
    }
    disk::sync_directory(directory)
}

fn sentence(packs: usize, loose: i64, after: &Objects, left: usize) -> String {
    let stay = match left {
        0 => String::new(),
        left => format!("; {left} old packs stay, the copy was read all the while"),
    };
    format!("{packs} packs and {loose} loose objects became {} and {}{stay}", after.packs.len(), after.loose)
}
