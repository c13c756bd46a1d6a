//! The numbered files that the benchmark reads, and how stock git reads them.

use crate::herd::fleet::stdout_of;
use crate::pushes::writers::{commit, fast_import, git};
use anyhow::{Context as _, ensure};
use std::fmt::Write as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use wait4::Wait4 as _;

pub(super) const BRANCH: &str = "files";
const FILES_PER_DIRECTORY: u32 = 32;
/// Each has 65 bytes, so a file has about 4 KiB.
const LINES: u32 = 64;

pub(super) fn path(number: u32) -> String {
    format!("src/module-{}/file-{number}", number / FILES_PER_DIRECTORY)
}

pub(super) fn content(number: u32) -> String {
    let mut text = String::new();
    for line in 0..LINES {
        text.push_str(&blake3::hash(format!("{number} {line}").as_bytes()).to_hex());
        text.push('\n');
    }
    text
}

/// Creates [`BRANCH`] with the files from 0 to `last`, and repacks as maintenance would.
pub(super) fn add(repository: &Path, last: u32) -> anyhow::Result<()> {
    let mut commands = commit(BRANCH, 0, "");
    for number in 0..=last {
        let text = content(number);
        writeln!(commands, "M 100644 inline {}\ndata {}\n{text}", path(number), text.len())?;
    }
    fast_import(repository, commands)?;
    stdout_of(git(repository).args(["repack", "-adq"])).map(drop)
}

/// Reads a file with one git process. Returns the duration, and adds its CPU time to `cpu`.
pub(super) fn time_cat_file(
    repository: &Path,
    number: u32,
    cpu: &mut Duration,
) -> anyhow::Result<Duration> {
    let name = format!("{BRANCH}:{}", path(number));
    let mut command = git(repository);
    command.args(["cat-file", "blob", &name]).stdout(Stdio::piped());
    let started = Instant::now();
    let mut child = command.spawn()?;
    let output = child.stdout.take().context("git cat-file has no output")?;
    let text = std::io::read_to_string(output);
    let exit = child.wait4()?;
    let elapsed = started.elapsed();
    ensure!(exit.status.success() && text? == content(number), "git did not return {name}");
    *cpu += exit.rusage.utime + exit.rusage.stime;
    Ok(elapsed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pushes::writers::create_repository;

    #[test]
    fn git_reads_the_generated_files_and_no_others() {
        let directory = tempfile::tempdir().unwrap();
        let repository = directory.path().join("source");
        create_repository(&repository, 0).unwrap();
        add(&repository, FILES_PER_DIRECTORY).unwrap();
        let mut cpu = Duration::ZERO;
        for number in [0, FILES_PER_DIRECTORY] {
            time_cat_file(&repository, number, &mut cpu).unwrap();
        }
        assert!(time_cat_file(&repository, FILES_PER_DIRECTORY + 1, &mut cpu).is_err());
    }
}
