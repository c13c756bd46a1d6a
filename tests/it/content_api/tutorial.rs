//! Runs the commands of `docs/how-to/build-on-trued.md`, in order.

use super::fixture::has_python_modules;
use std::path::Path;
use std::process::Command;
use trued_testkit::git::{git, isolate, output_text};
use trued_testkit::markdown;
use trued_testkit::port::free_port;
use trued_testkit::process::program;
use trued_testkit::up::LocalFleet;

const PAGE: &str = include_str!("../../../docs/how-to/build-on-trued.md");
const ROUTER: &str = "127.0.0.1:7090";

/// Runs commands that must all succeed, and returns their output.
fn run(directory: &Path, api_url: &str, commands: &str) -> String {
    let output = isolate(&mut Command::new("bash"))
        .args(["-ec", &format!("trued() {{ \"$0\" \"$@\"; }}\n{commands}")])
        .arg(program())
        .current_dir(directory)
        .env("TRUED_URL", api_url)
        .env("no_proxy", "*")
        .env_remove("TRUED_TOKEN")
        .output()
        .expect("run bash");
    let printed = output_text(&output);
    assert!(output.status.success(), "{commands}\n{printed}");
    printed
}

#[test]
fn tutorial_commits_merges_and_reads_back() {
    if !has_python_modules("jwt, cryptography") {
        return;
    }
    if Command::new("curl").arg("--version").output().is_err() {
        return trued_testkit::skip("curl is not installed");
    }
    let shell_blocks = markdown::code(PAGE, "sh");
    let [_install, configure, start, session @ ..] = &shell_blocks[..] else {
        panic!("the tutorial's commands have changed");
    };
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    run(root, "", configure);

    assert_eq!(*start, format!("trued up --config trued.toml --router-listen {ROUTER}\n"));
    let router = format!("127.0.0.1:{}", free_port());
    let config = root.join("trued.toml");
    let config = config.to_str().unwrap();
    let up =
        LocalFleet::quiet(&["--fileservers", "3", "--config", config, "--router-listen", &router]);
    let printed = run(root, &up.url(), &session.concat().replace(ROUTER, &router));

    // The page's output blocks are excerpts, with `…` for what varies.
    let mut rest = printed.as_str();
    for excerpt in markdown::code(PAGE, "text").iter().flat_map(|block| block.split(['…', '\n']))
    {
        let found = rest.split_once(excerpt.trim());
        rest = found.unwrap_or_else(|| panic!("{excerpt:?} is missing from {printed}")).1;
    }
    let clone = root.join("site");
    assert_eq!(git(&clone, &["ls-files"]), "app/greet.py\ndocs/usage.md");
    assert_eq!(git(&clone, &["log", "--merges", "--format=%an"]), "platform");
}
