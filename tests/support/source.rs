//! Creates source repositories and inspects replicas using only Git.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Most runs of `git fsck` on a replica whose packs keep changing.
const MAX_FSCK_ATTEMPTS: usize = 10;

/// Runs Git and returns its stdout. Panics with its stderr on failure.
pub fn git(repository: &Path, arguments: &[&str]) -> String {
    let output = git_command(repository, arguments).output().expect("run git");
    assert!(
        output.status.success(),
        "git {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text").trim_end().to_owned()
}

/// Whether the Git command succeeds. Repeats a failed `git fsck` if the packs changed while it ran,
/// because an agent's background merge deletes packs that `git fsck` has already listed.
pub fn git_succeeds(repository: &Path, arguments: &[&str]) -> bool {
    let run =
        || git_command(repository, arguments).output().is_ok_and(|output| output.status.success());
    if arguments.first() != Some(&"fsck") {
        return run();
    }
    for _ in 0..MAX_FSCK_ATTEMPTS {
        let before = pack_listing(repository);
        if run() {
            return true;
        }
        if pack_listing(repository) == before {
            break;
        }
    }
    false
}

/// Lists the file names in a bare repository's `objects/pack`. Empty if the directory is missing.
fn pack_listing(repository: &Path) -> BTreeSet<OsString> {
    let entries = std::fs::read_dir(repository.join("objects/pack")).into_iter().flatten();
    entries.flatten().map(|entry| entry.file_name()).collect()
}

fn git_command(repository: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("git");
    command
        .arg("-C")
        .arg(repository)
        .args([
            "-c",
            "safe.directory=*",
            "-c",
            "user.name=Someone",
            "-c",
            "user.email=someone@example.org",
        ])
        .args(arguments)
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .stdin(Stdio::null());
    command
}

/// Creates a packed repository with `commits` commits, a tag for each, and one symbolic ref besides
/// HEAD.
pub fn small(parent: &Path, name: &str, commits: usize) -> PathBuf {
    let path = parent.join(name);
    std::fs::create_dir_all(&path).expect("create directory");
    git(&path, &["init", "-q", "-b", "main"]);
    for n in 0..commits {
        std::fs::write(path.join("file"), format!("{name} {n}\n")).expect("write file");
        git(&path, &["add", "file"]);
        git(&path, &["commit", "-q", "-m", &format!("{name} {n}")]);
        git(&path, &["tag", &format!("v{n}")]);
    }
    git(&path, &["symbolic-ref", "refs/heads/alias", "refs/heads/main"]);
    git(&path, &["pack-refs", "--all"]);
    git(&path, &["gc", "-q"]);
    path
}

/// Creates a repository with one commit containing `bytes` incompressible bytes.
pub fn heavy(parent: &Path, name: &str, bytes: usize) -> PathBuf {
    let path = parent.join(name);
    std::fs::create_dir_all(&path).expect("create directory");
    git(&path, &["init", "-q", "-b", "main"]);
    let mut noise = vec![0; bytes];
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for chunk in noise.chunks_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        let length = chunk.len();
        chunk.copy_from_slice(&state.to_le_bytes()[..length]);
    }
    std::fs::write(path.join("noise"), noise).expect("write file");
    git(&path, &["add", "noise"]);
    git(&path, &["commit", "-q", "-m", "noise"]);
    path
}

/// Creates a bare repository with `count` refs pointing to one commit.
pub fn many_references(parent: &Path, name: &str, count: usize) -> PathBuf {
    let path = parent.join(name);
    std::fs::create_dir_all(&path).expect("create directory");
    git(&path, &["init", "-q", "--bare", "-b", "main"]);
    let tree = git(&path, &["hash-object", "-t", "tree", "-w", "/dev/null"]);
    let commit = git(&path, &["commit-tree", "-m", "root", &tree]);
    let mut commands = format!("create refs/heads/main {commit}\n");
    for n in 0..count {
        let _ = writeln!(commands, "create refs/heads/topic/{}/b{n} {commit}", n % 97);
    }
    let mut child = git_command(&path, &["-c", "core.fsync=none", "update-ref", "--stdin"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("run git");
    child.stdin.take().expect("take stdin").write_all(commands.as_bytes()).expect("write to git");
    assert!(child.wait().expect("wait for git").success());
    path
}

/// Lists HEAD and all refs, including symbolic targets. The result must be identical for all
/// replicas.
pub fn references(repository: &Path) -> String {
    try_references(repository)
        .unwrap_or_else(|| panic!("failed to read the refs of {}", repository.display()))
}

/// Like [`references`], but returns `None` if Git cannot read the refs.
pub fn try_references(repository: &Path) -> Option<String> {
    let read = |arguments: &[&str]| {
        let output = git_command(repository, arguments).output().expect("run git");
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    };
    let head = read(&["symbolic-ref", "-q", "HEAD"]).or_else(|| read(&["rev-parse", "HEAD"]))?;
    let all = read(&["for-each-ref", "--format=%(objectname) %(refname) %(symref)"])?;
    Some(format!("HEAD {head}\n{all}"))
}
