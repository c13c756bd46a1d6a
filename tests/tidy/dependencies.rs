//! Checks of the dependency graph.

use crate::assert_none;
use crate::files::{list, read, root};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

/// The directories under `src/`, from the top down.
const GROUPS: [&str; 4] = ["operate", "reconcile", "storage", "base"];

struct Crate {
    /// Position in [`GROUPS`].
    group: usize,
    /// Other crates of the workspace, including those that only the tests use.
    dependencies: Vec<String>,
}

/// Returns the crates under `src/` by name, without the prefix `trued-`.
fn crates() -> BTreeMap<String, Crate> {
    let mut crates = BTreeMap::new();
    for manifest in list(&["src"], "/Cargo.toml") {
        let parts: Vec<_> = manifest.path.split('/').collect();
        let ["src", group, name, "Cargo.toml"] = parts[..] else {
            panic!("{} is not in src/GROUP/CRATE", manifest.path);
        };
        let group = GROUPS.iter().position(|known| *known == group).unwrap();
        let dependencies = manifest
            .text
            .lines()
            .filter_map(|line| line.strip_prefix("trued-")?.split(['.', ' ']).next())
            .map(str::to_owned)
            .collect();
        crates.insert(name.to_owned(), Crate { group, dependencies });
    }
    crates
}

#[test]
fn dependencies_point_down() {
    let crates = crates();
    let edges: usize = crates.values().map(|user| user.dependencies.len()).sum();
    assert!(edges > 50, "only {edges} dependencies were found");
    let mut upward = Vec::new();
    for (name, user) in &crates {
        for dependency in &user.dependencies {
            let is_allowed = match crates.get(dependency) {
                Some(used) => used.group >= user.group,
                None => dependency == "testkit",
            };
            if !is_allowed {
                upward.push(format!("{name} depends on {dependency}"));
            }
        }
    }
    assert_none(upward);
}

#[test]
fn the_code_map_lists_every_crate() {
    let page = read("src/README.md");
    assert_none(crates().into_keys().filter(|name| !page.contains(&format!("| `{name}` |"))));
}

#[test]
fn the_code_map_names_files_that_exist() {
    let page = read("src/README.md");
    let code = page.split('`').skip(1).step_by(2);
    let paths = code.filter(|text| text.contains('/') && text.contains('.'));
    let exists =
        |path: &&str| ["src", "."].iter().any(|base| root().join(base).join(path).exists());
    assert_none(paths.filter(|path| !exists(path)).map(str::to_owned));
}

/// Returns each package with its features, following the given kinds of dependency.
fn enabled_features(edges: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .args(["tree", "--workspace", "--locked", "--prefix=none", "--format={p} {f}"])
        .args(["--edges", edges])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

// A feature that only a dev-dependency enables makes `script/test` compile that crate again, and
// every crate above it. Enable such a feature in `tests/testkit` or `benches` as well.
#[test]
fn tests_share_the_build_of_the_binary() {
    let for_tests = enabled_features("normal,build,dev");
    assert_none(enabled_features("normal,build").difference(&for_tests).cloned());
}
