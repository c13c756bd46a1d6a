//! Bare repositories to fork. Each has only the branch `main`, and is too large to be copied.

use std::io::Write as _;
use std::path::Path;
use trued_testkit::git::{git, git_with_input};
use trued_testkit::rng::TestRng;

/// Sources below 1 MiB are copied instead of shared.
const NOISE_BYTES: usize = 1_200_000;

fn init(path: &Path) {
    std::fs::create_dir_all(path).unwrap();
    git(path, &["init", "-q", "--bare", "--template=", "-b", "main"]);
}

fn commit(reference: &str, parent: &str, file: &str, content: &[u8]) -> Vec<u8> {
    let mut command = format!(
        "commit {reference}\ncommitter Someone <someone@example.org> 1700000000 +0000\ndata 0\n\
         {parent}M 100644 inline {file}\ndata {}\n",
        content.len()
    )
    .into_bytes();
    command.extend_from_slice(content);
    writeln!(command).unwrap();
    command
}

/// Writes one incompressible file, and then `commits` commits of three objects each.
pub fn generate(path: &Path, commits: usize) {
    init(path);
    let mut rng = TestRng::new(1);
    let noise: Vec<_> = (0..NOISE_BYTES).map(|_| u8::try_from(rng.below(256)).unwrap()).collect();
    let mut commands = commit("refs/heads/main", "", "noise", &noise);
    for number in 0..commits {
        commands.extend(commit("refs/heads/main", "", "file", number.to_string().as_bytes()));
    }
    git_with_input(path, &["fast-import", "--quiet"], &commands);
}

/// Copies the history of this project.
pub fn copy_checkout(path: &Path) {
    init(path);
    git(path, &["fetch", "-q", "--no-tags", env!("CARGO_MANIFEST_DIR"), "HEAD:refs/heads/main"]);
}

/// Returns a new child of `main` that depends on `name`.
///
/// Its file has the content of an old one of a [generated](generate) history. Git then pushes an
/// object that the base has, and a server that writes such an object would touch the base.
pub fn small_commit(path: &Path, name: &str) -> String {
    let reference = format!("refs/edits/{name}");
    let commands = commit(&reference, "from refs/heads/main^0\n", name, b"0");
    git_with_input(path, &["fast-import", "--quiet"], &commands);
    git(path, &["rev-parse", &reference])
}
