//! The repository that receives the pushes, and git's verdict on them.

use super::description::{Description, Object};
use super::pack_writer::{compress, write_pack};
use gix_hash::{Kind as Hash, ObjectId};
use std::fs;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use tempfile::TempDir;
use trued_pack::{NewPack, Push};

/// Descriptions of the stored objects. Each paragraph is a pack, except the last, which is loose.
const OBJECTS: &str = include_str!("repository.txt");

/// The option that raises every message of the installed git to an error.
static STRICT: LazyLock<String> = LazyLock::new(|| {
    let settings = run(git().args(["help", "--config"]), b"").unwrap();
    let messages = settings.lines().filter_map(|line| line.strip_prefix("fsck."));
    let errors: Vec<_> =
        messages.filter(|name| *name != "skipList").map(|name| format!("{name}=error")).collect();
    assert!(errors.len() > 40, "git lists only {errors:?}");
    format!("--strict={}", errors.join(","))
});

pub struct Repository {
    directory: TempDir,
    hash: Hash,
    pub objects: Vec<Object>,
}

impl Repository {
    pub fn empty(hash: Hash) -> Self {
        let directory = TempDir::new().unwrap();
        let format = if hash == Hash::Sha1 { "sha1" } else { "sha256" };
        let arguments = ["init", "--bare", "--template=", "--object-format", format];
        run(git().args(arguments).arg(directory.path()), b"").unwrap();
        Self { directory, hash, objects: Vec::new() }
    }

    pub fn populated(hash: Hash) -> Self {
        let mut repository = Self::empty(hash);
        let objects_dir = repository.objects_dir();
        let mut paragraphs = OBJECTS.split("\n\n").peekable();
        while let Some(paragraph) = paragraphs.next() {
            let description = Description::parse(paragraph.as_bytes(), hash, &repository.objects);
            if paragraphs.peek().is_some() {
                let mut command = repository.git(&objects_dir);
                command.args(["index-pack", "--stdin", "--fix-thin"]);
                run(&mut command, &write_pack(&description, hash)).unwrap();
            } else {
                for entry in description.entries.iter().filter(|entry| !entry.is_omitted) {
                    let id = entry.object.id.to_string();
                    let directory = objects_dir.join(&id[..2]);
                    fs::create_dir_all(&directory).unwrap();
                    let content = compress(&entry.object.with_header());
                    fs::write(directory.join(&id[2..]), content).unwrap();
                }
            }
            repository.objects.extend(description.entries.into_iter().map(|entry| entry.object));
        }
        repository
    }

    pub fn objects_dir(&self) -> PathBuf {
        self.directory.path().join("objects")
    }

    pub fn id(&self, label: &str) -> ObjectId {
        self.objects.iter().find(|object| object.label == label.as_bytes()).unwrap().id
    }

    /// Checks a push as the agent does with git. Returns the completed pack unless it is empty, or
    /// git's reason to refuse the push.
    pub fn receive(&self, push: &Push, pack: &[u8]) -> Result<Option<NewPack>, String> {
        let quarantine = self.quarantine();
        let git = || {
            let mut command = self.git(quarantine.path());
            command.env("GIT_ALTERNATE_OBJECT_DIRECTORIES", self.objects_dir());
            command
        };
        let mut received = None;
        if !pack.is_empty() {
            let output = run(git().args(["index-pack", "--stdin", "--fix-thin", &STRICT]), pack)?;
            let indexed = read_pack(quarantine.path(), &output)?;
            received = (indexed.objects > 0).then_some(indexed);
        }

        let values = push.updates.iter().map(|update| format!("{}\n", update.new));
        let tips = push.tips.iter().chain(&push.other_tips).map(|tip| format!("^{tip}\n"));
        let revisions = values.chain(tips).collect::<String>();
        let commits = run(git().args(["rev-list", "--objects", "--stdin"]), revisions.as_bytes())?;
        // A line without a space is a commit, which saves a process for most branches.
        let branches = push.updates.iter().filter(|update| update.is_branch);
        for branch in branches.filter(|update| !commits.lines().any(|line| line == update.new)) {
            let kind = run(git().args(["cat-file", "-t", &branch.new]), b"")?;
            if kind != "commit\n" {
                return Err(format!("a branch points to a {kind}"));
            }
        }
        Ok(received)
    }

    /// Indexes a pack without access to any other object.
    pub fn index_alone(&self, pack: &[u8]) -> Result<NewPack, String> {
        let quarantine = self.quarantine();
        let output = run(self.git(quarantine.path()).args(["index-pack", "--stdin"]), pack)?;
        read_pack(quarantine.path(), &output)
    }

    /// Returns the sorted IDs in a pack's index, as one string of bytes.
    pub fn indexed_ids<'a>(&self, pack: &'a NewPack) -> &'a [u8] {
        &pack.index[IDS_OFFSET..][..pack.objects as usize * self.hash.len_in_bytes()]
    }

    fn quarantine(&self) -> TempDir {
        TempDir::new_in(self.directory.path()).unwrap()
    }

    fn git(&self, objects_dir: &Path) -> Command {
        let mut command = git();
        command.env("GIT_DIR", self.directory.path()).env("GIT_OBJECT_DIRECTORY", objects_dir);
        command
    }
}

/// In an index, the IDs follow the header and 256 counts. The last count is the total.
const IDS_OFFSET: usize = 8 + 256 * 4;

/// Reads the pack that `index-pack --stdin` names in its `output`.
fn read_pack(objects_dir: &Path, output: &str) -> Result<NewPack, String> {
    let (line, unread) = output.split_once('\n').unwrap();
    if !unread.is_empty() {
        return Err("bytes follow the pack".to_owned());
    }
    let name = line.replace('\t', "-");
    let read = |suffix| fs::read(objects_dir.join(format!("pack/{name}.{suffix}"))).unwrap();
    let pack = read("pack");
    let index = read("idx");
    let objects = u32::from_be_bytes(index[IDS_OFFSET - 4..IDS_OFFSET].try_into().unwrap());
    Ok(NewPack { name, pack, index, objects })
}

fn git() -> Command {
    let mut command = Command::new("git");
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    command.env("GIT_CONFIG_NOSYSTEM", "1");
    command.args(["-c", "core.fsync=none", "-c", "pack.threads=1"]);
    command
}

/// Returns the standard output, or the standard error of a command that failed.
fn run(command: &mut Command, input: &[u8]) -> Result<String, String> {
    // Unlike a pipe, a file cannot block or break when git stops reading.
    let mut stdin = tempfile::tempfile().unwrap();
    stdin.write_all(input).unwrap();
    stdin.rewind().unwrap();
    let output = command.stdin(stdin).output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)))
    }
}
