//! Keeps repository content from making git start a program or open a connection.
//!
//! Attributes can name filters and diff or merge drivers, but only the configuration can define
//! them. Signature programs need no definition: `%GG` in a file with `export-subst` would run one
//! on the pusher's bytes.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

/// A path that cannot exist.
const NOWHERE: &str = "/dev/null/none";

/// The only way in which a git process may reach another repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Https,
    HttpOrHttps,
    /// Git also gets the `PATH` of this process, for `ssh` and its proxy commands.
    Ssh,
}

/// Returns the least `PATH` with which `program` works. Git adds the directory of its own helpers
/// and needs no other, but a script that wraps git needs the standard utilities.
pub(super) fn minimal_path(program: &Path) -> &'static OsStr {
    let mut start = [0; 2];
    let read = File::open(program).and_then(|mut file| file.read_exact(&mut start));
    let is_script = read.is_ok() && start == *b"#!";
    OsStr::new(if is_script { "/usr/bin:/bin" } else { NOWHERE })
}

/// Disables signature programs, grafts, lazy fetches, and every transport but `transport`.
pub(super) fn apply(git: &mut Command, transport: Option<Transport>) {
    for format in ["openpgp", "x509", "ssh"] {
        git.arg("-c").arg(format!("gpg.{format}.program={NOWHERE}"));
    }
    // `git archive` 2.39 ignores those settings. Every version writes a signature to `TMPDIR`
    // before it starts the program, and gives up if it cannot.
    if transport != Some(Transport::Ssh) {
        git.env("TMPDIR", NOWHERE);
    }

    // Unlike `protocol.allow`, this overrides a repository's `protocol.NAME.allow`.
    let protocols = match transport {
        None => "",
        Some(Transport::Https) => "https",
        Some(Transport::HttpOrHttps) => "http:https",
        Some(Transport::Ssh) => "ssh",
    };
    git.env("GIT_ALLOW_PROTOCOL", protocols);
    git.env("GIT_NO_LAZY_FETCH", "1");
    git.env("GIT_GRAFT_FILE", NOWHERE);
}
