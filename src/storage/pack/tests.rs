//! Tests against real git.

use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Declined, HashKind, IndexCache, NewPack, ObjectStore, Push, Update, accept};

mod ancestry;
mod histories;
mod merges;
mod new_files;
mod objects;
mod plumbing;
mod pushes;

const HASHES: [HashKind; 2] = [HashKind::Sha1, HashKind::Sha256];

/// A bare repository.
pub(crate) struct Repository {
    directory: tempfile::TempDir,
    pub(crate) hash: HashKind,
}

impl Repository {
    pub(crate) fn new(hash: HashKind) -> Self {
        let repository = Self { directory: tempfile::tempdir().unwrap(), hash };
        let format = format!("{hash:?}").to_lowercase();
        repository.git(&format!("init -q --bare --template= --object-format={format}"), "");
        repository
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn git(&self, arguments: &str, input: &str) -> String {
        String::from_utf8(self.git_bytes(arguments, input.as_bytes())).unwrap().trim().to_owned()
    }

    fn git_bytes(&self, arguments: &str, input: &[u8]) -> Vec<u8> {
        let mut stdin = tempfile::tempfile().unwrap();
        stdin.write_all(input).unwrap();
        stdin.rewind().unwrap();
        let output = Command::new("git")
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .current_dir(self.path())
            .args(["-c", "core.fsync=none"])
            .args(arguments.split(' '))
            .stdin(stdin)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        output.stdout
    }

    /// Adds a commit to a branch and returns it. `changes` are commands of `git fast-import`.
    fn commit(&self, branch: &str, changes: &str) -> String {
        let commit = format!(
            "commit refs/heads/{branch}\nmark :1\ncommitter a <a@b> 1 +0000\ndata 0\n{changes}\n\
             get-mark :1\n"
        );
        self.git("fast-import --quiet --force", &commit)
    }

    /// Returns the pack that a client sends for `new` to a server that has `tips`.
    fn thin_pack(&self, new: &str, tips: &[&str]) -> Vec<u8> {
        let input = format!("{new}\n--not\n{}\n", tips.join("\n"));
        let arguments = "pack-objects -q --revs --thin --delta-base-offset --stdout";
        self.git_bytes(arguments, input.as_bytes())
    }

    fn store(&self) -> ObjectStore {
        ObjectStore::open(&self.path().join("objects"), self.hash, &mut IndexCache::default())
            .unwrap()
    }

    fn accept(&self, new: &str, tips: &[&str], pack: &[u8]) -> Result<Option<NewPack>, Declined> {
        accept(&mut self.store(), &push(new, tips), pack)
    }

    fn pack_file(&self, name: &str, extension: &str) -> PathBuf {
        self.path().join(format!("objects/pack/{name}.{extension}"))
    }

    /// Stores a pack, which git must index to the same bytes without any other object.
    fn install(&self, new: &NewPack) {
        std::fs::write(self.pack_file(&new.name, "pack"), &new.pack).unwrap();
        let checksum = self.git(&format!("index-pack objects/pack/{}.pack", new.name), "");
        assert_eq!(new.name, format!("pack-{checksum}"));
        assert!(std::fs::read(self.pack_file(&new.name, "idx")).unwrap() == new.index);
    }

    /// Accepts and stores a push from `client`.
    fn receive(&self, client: &Self, new: &str, tips: &[&str]) -> NewPack {
        let pack = self.accept(new, tips, &client.thin_pack(new, tips)).unwrap().unwrap();
        self.install(&pack);
        pack
    }
}

fn push(new: &str, tips: &[&str]) -> Push {
    Push {
        updates: vec![Update { new: new.to_owned(), is_branch: false }],
        tips: tips.iter().copied().map(str::to_owned).collect(),
        ..Push::default()
    }
}

/// A command of `git fast-import` that writes a file of so many numbered lines.
fn file(path: &str, lines: usize) -> String {
    let lines: Vec<_> = (0..lines).map(|line| format!("line {line} of {path}\n")).collect();
    format!("M 644 inline {path}\ndata <<END\n{}END\n", lines.concat())
}
