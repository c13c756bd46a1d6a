//! Creates source repositories and inspects replicas using only Git.

use crate::git::{git, git_command, git_with_input};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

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

/// Creates a bare repository with one commit that depends on `name`. Cheaper than [`small`].
pub fn tiny(parent: &Path, name: &str) -> PathBuf {
    let path = parent.join(name);
    std::fs::create_dir_all(&path).expect("create directory");
    git(&path, &["init", "-q", "--bare", "--template=", "-b", "main"]);
    let commit = format!(
        "commit refs/heads/main\ncommitter Someone <someone@example.org> 1700000000 +0000\n\
         data 0\nM 100644 inline file\ndata {}\n{name}\n",
        name.len()
    );
    git_with_input(&path, &["fast-import", "--quiet"], commit.as_bytes());
    path
}

/// Creates a repository with one commit containing `bytes` incompressible bytes.
pub fn heavy(parent: &Path, name: &str, bytes: usize) -> PathBuf {
    let path = parent.join(name);
    std::fs::create_dir_all(&path).expect("create directory");
    git(&path, &["init", "-q", "-b", "main"]);
    // Trying to compress it would only cost CPU time.
    git(&path, &["config", "core.compression", "0"]);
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
    let update = ["-c", "core.fsync=none", "update-ref", "--stdin"];
    git_with_input(&path, &update, commands.as_bytes());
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
        let output = git_command(repository).args(arguments).output().expect("run git");
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    };
    let head = read(&["symbolic-ref", "-q", "HEAD"]).or_else(|| read(&["rev-parse", "HEAD"]))?;
    let all = read(&["for-each-ref", "--format=%(objectname) %(refname) %(symref)"])?;
    Some(format!("HEAD {head}\n{all}"))
}
