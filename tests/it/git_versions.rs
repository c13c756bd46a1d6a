//! Runs every installed Git version as a client. Agents use the first one on `PATH`.

use crate::push::wait_for_identical_refs;
use crate::router::clone_url;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use trued_testkit::git::{git, git_client_with, retry_transient};
use trued_testkit::secs;
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;

/// Maps each installed Git version to its path.
fn installed_gits() -> BTreeMap<String, PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories =
        std::env::split_paths(&path).chain(["/usr/bin".into(), "/usr/local/bin".into()]);
    let version = |program: &Path| {
        let output = Command::new(program).arg("--version").output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    directories
        .map(|dir| dir.join("git"))
        .filter_map(|program| Some((version(&program)?, program)))
        .collect()
}

/// A Git binary and a working directory.
struct GitClient<'a> {
    program: &'a Path,
    work_dir: PathBuf,
}

impl GitClient<'_> {
    fn run(&self, arguments: &[&str]) -> Output {
        let identity = ["-c", "user.name=Someone", "-c", "user.email=someone@example.org"];
        git_client_with(self.program, secs(120), &self.work_dir, &[&identity, arguments].concat())
    }

    fn run_ok(&self, arguments: &[&str]) -> String {
        let output = retry_transient(|| self.run(arguments));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{} {arguments:?}: {stderr}", self.program.display());
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn assert_fails(&self, arguments: &[&str]) {
        assert!(!self.run(arguments).status.success(), "{} {arguments:?}", self.program.display());
    }
}

#[test]
#[ignore = "runs with --full"]
fn every_installed_git_can_read_and_push() {
    let up = LocalFleet::quiet(&["--fileservers", "3"]);
    let source = small(&up.sources(), "thing", 12);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let url = clone_url(&up, "thing");
    for (number, (version, program)) in installed_gits().iter().enumerate() {
        println!("{version}: {}", program.display());
        let dir = up.directory.path().join(format!("clients-{number}"));
        std::fs::create_dir(&dir).expect("create directory");
        let outside = GitClient { program, work_dir: dir.clone() };
        for protocol in ["0", "1", "2"] {
            let option = format!("protocol.version={protocol}");
            outside.run_ok(&[
                "-c",
                &option,
                "clone",
                "-q",
                "--mirror",
                &url,
                &format!("v{protocol}"),
            ]);
        }
        outside.run_ok(&["clone", "-q", "--depth", "2", &url, "shallow"]);
        let shallow = GitClient { program, work_dir: dir.join("shallow") };
        assert_eq!(shallow.run_ok(&["rev-list", "--count", "HEAD"]), "2");
        shallow.run_ok(&["fetch", "-q", "--unshallow"]);
        assert_eq!(shallow.run_ok(&["rev-list", "--count", "HEAD"]), "12");
        outside.run_ok(&["clone", "-q", "--filter=blob:none", &url, "partial"]);

        let client = GitClient { program, work_dir: dir.join("partial") };
        let name = |what: &str| format!("refs/heads/c{number}/{what}");
        client.run_ok(&["commit", "-q", "--allow-empty", "-m", "one"]);
        client.run_ok(&["push", "-q", "origin", &format!("HEAD:{}", name("one"))]);
        client.run_ok(&["tag", "-a", &format!("t{number}"), "-m", "a tag"]);
        client.run_ok(&["push", "-q", "origin", "--tags", "--push-option=ci.skip"]);
        client.run_ok(&["commit", "-q", "--amend", "--allow-empty", "-m", "another"]);
        client.assert_fails(&["push", "-q", "origin", &format!("HEAD:{}", name("one"))]);
        client.run_ok(&["fetch", "-q"]);
        client.run_ok(&[
            "push",
            "-q",
            "--force-with-lease",
            "origin",
            &format!("HEAD:{}", name("one")),
        ]);
        let many: Vec<String> =
            (0..300).map(|n| format!("HEAD:{}", name(&format!("many/{n}")))).collect();
        let mut push = vec!["push", "-q", "--atomic", "origin"];
        push.extend(many.iter().map(String::as_str));
        client.run_ok(&push);
        let both = [format!("HEAD:{}", name("two")), format!("HEAD:{}", name("one/below"))];
        client.assert_fails(&["push", "-q", "--atomic", "origin", &both[0], &both[1]]);
        client.run_ok(&["push", "-q", "origin", &format!(":{}", name("many/7")), &both[0]]);
        let all = wait_for_identical_refs(|| up.replicas("thing"), 3);
        let tip = git(&client.work_dir, &["rev-parse", "HEAD"]);
        for what in ["one", "two", "many/0", "many/299"] {
            assert!(all.contains(&format!("{tip} {}", name(what))), "{version}: {what} in {all}");
        }
        assert!(
            !all.contains(&format!(" {} ", name("many/7"))) && !all.contains("below"),
            "{version}: {all}"
        );
        assert!(all.contains(&format!("refs/tags/t{number}")), "{version}: {all}");
    }
}
