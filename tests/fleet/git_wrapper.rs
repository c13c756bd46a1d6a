//! A `git` at the front of each agent's `PATH` that can be made to hang.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

/// The wrappers of all fileservers. `n` stands for `fs-N`.
pub struct GitWrappers {
    pub directory: PathBuf,
}

impl GitWrappers {
    pub fn install(&self, n: usize) {
        let path = std::env::var("PATH").expect("PATH");
        let mut candidates = std::env::split_paths(&path).map(|directory| directory.join("git"));
        let git = candidates.find(|git| git.is_file()).expect("find git");
        // Agents give git a minimal `PATH`. The real git keeps it, but `sleep` needs another.
        let script = format!(
            r#"#!/bin/sh
case "$*" in *" upload-pack "*) echo "{n} $PWD $*" >>'{served}' ;; esac
while read -r command 2>/dev/null <'{hang}'; do
    case "$*" in *" $command"*) PATH='{path}' sleep 0.5 ;; *) break ;; esac
done
exec '{git}' "$@"
"#,
            served = self.directory.join("served").display(),
            hang = self.home(n).join("hang").display(),
            git = git.display(),
        );
        let wrapper = self.home(n).join("git");
        std::fs::create_dir_all(self.home(n)).expect("create directory");
        std::fs::write(&wrapper, script).expect("write wrapper");
        std::fs::set_permissions(wrapper, std::fs::Permissions::from_mode(0o755)).expect("chmod");
    }

    fn home(&self, n: usize) -> PathBuf {
        self.directory.join(n.to_string())
    }

    /// Returns the agent's `PATH`.
    pub fn path(&self, n: usize) -> OsString {
        let mut path = self.home(n).into_os_string();
        path.push(":");
        path.push(std::env::var_os("PATH").expect("PATH"));
        path
    }

    /// Makes a Git command hang until it is released. An empty one stands for all.
    pub fn hang(&self, n: usize, command: &str) {
        std::fs::write(self.home(n).join("hang"), format!("{command}\n")).expect("write file");
    }

    pub fn release(&self, n: usize) {
        let _ = std::fs::remove_file(self.home(n).join("hang"));
    }

    /// Returns the fileserver of each `git upload-pack` for a repository, oldest first.
    pub fn servers_of(&self, id: i64) -> Vec<usize> {
        let served = std::fs::read_to_string(self.directory.join("served")).unwrap_or_default();
        let lines = served.lines().filter(|line| line.contains(&format!("/{id}.git")));
        lines.filter_map(|line| line.split(' ').next()?.parse().ok()).collect()
    }
}
