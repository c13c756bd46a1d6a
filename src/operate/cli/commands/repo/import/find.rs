//! Finds bare and non-bare repositories under a set of paths, to a limited depth. Symlinks are not
//! followed, and skipped paths are reported.

use crate::failure::CliError;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use trued_goals::diagnostic::nearest;

/// Maximum search depth below a path.
const MAX_DEPTH: usize = 8;

/// Maximum number of repositories per command.
const MAX_REPOSITORIES: usize = 100_000;

/// Result of a search for repositories.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FoundRepositories {
    /// Without duplicates, and sorted within each search path.
    pub repositories: Vec<NamedSource>,
    pub skipped: Vec<SkippedPath>,
}

impl FoundRepositories {
    fn path_count(&self) -> usize {
        self.repositories.len() + self.skipped.len()
    }

    fn skip(&mut self, path: PathBuf, reason: impl Into<String>) {
        self.skipped.push(SkippedPath { path, reason: reason.into() });
    }
}

/// A repository to import, and the name that it gets in the fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedSource {
    pub path: PathBuf,
    pub name: String,
}

/// A path that may contain repositories but was not searched.
#[derive(Debug, PartialEq, Eq)]
pub struct SkippedPath {
    pub path: PathBuf,
    pub reason: String,
}

/// Finds all repositories at or under `paths`.
pub fn search(paths: &[PathBuf]) -> anyhow::Result<FoundRepositories> {
    // The loop below reports paths that do not exist.
    let roots: Vec<_> = paths.iter().filter_map(|path| std::fs::canonicalize(path).ok()).collect();
    let mut found = FoundRepositories::default();
    for path in paths {
        if !path.exists() {
            return Err(CliError::usage(format!(
                "no such path: {}{}",
                path.display(),
                suggest_sibling(path)
            ))
            .into());
        }
        let before = found.path_count();
        walk(path, path, MAX_DEPTH, &roots, &mut found);
        if found.path_count() == before {
            return Err(CliError::usage(format!(
                "no repository found at or under {}",
                path.display()
            ))
            .into());
        }
        if found.repositories.len() > MAX_REPOSITORIES {
            return Err(CliError::usage(format!(
                "more than {MAX_REPOSITORIES} repositories found; import fewer at a time"
            ))
            .into());
        }
    }

    // Search paths may overlap.
    let mut seen = BTreeSet::new();
    found.repositories.retain(|source| seen.insert(canonical_directory(&source.path)));
    Ok(found)
}

/// Suggests a similarly named sibling of a missing path.
fn suggest_sibling(path: &Path) -> String {
    let Some(name) = path.file_name().and_then(OsStr::to_str) else { return String::new() };
    let parent_directory =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let subdirectories = list_directory(parent_directory).unwrap_or_default().subdirectories;
    let names = subdirectories.iter().filter_map(|sibling| sibling.file_name()?.to_str());
    // Users often omit the `.git` suffix of a bare repository.
    let bare = format!("{name}.git");
    let suggestion =
        names.clone().find(|sibling| *sibling == bare).or_else(|| nearest(name, names));
    suggestion.map_or_else(String::new, |suggestion| {
        format!("; did you mean {}?", path.with_file_name(suggestion).display())
    })
}

/// Searches `path`, which is at or below the search path `start`, recursively. `roots` are all
/// canonical search paths.
fn walk(
    start: &Path,
    path: &Path,
    depth_left: usize,
    roots: &[PathBuf],
    found: &mut FoundRepositories,
) {
    if is_repository(path) {
        found.repositories.push(NamedSource { path: path.to_owned(), name: name_of(start, path) });
        return;
    }
    if found.repositories.len() > MAX_REPOSITORIES {
        return;
    }
    let Listing { subdirectories, links } = match list_directory(path) {
        Ok(listing) => listing,
        Err(error) => {
            found.skip(path.to_owned(), format!("cannot read the directory: {error}"));
            return;
        }
    };

    // A symlink target inside a search path is found anyway.
    let is_found = |link: &PathBuf| {
        std::fs::canonicalize(link)
            .is_ok_and(|target| roots.iter().any(|root| target.starts_with(root)))
    };
    for link in links.into_iter().filter(|link| !is_found(link)) {
        found.skip(link, "symlinks are followed only when passed as arguments");
    }

    if depth_left == 0 {
        if !subdirectories.is_empty() {
            let cause = format!(
                "the search stops at a depth of {MAX_DEPTH} directories; pass this path as an \
                 argument"
            );
            found.skip(path.to_owned(), cause);
        }
        return;
    }
    for subdirectory in subdirectories {
        walk(start, &subdirectory, depth_left - 1, roots, found);
    }
}

/// The entries of a directory that may lead to a repository, sorted.
#[derive(Default)]
struct Listing {
    subdirectories: Vec<PathBuf>,
    /// Symlinks that do not point to a file.
    links: Vec<PathBuf>,
}

fn list_directory(path: &Path) -> std::io::Result<Listing> {
    let mut subdirectories = Vec::new();
    let mut links = Vec::new();
    if path.is_file() {
        return Ok(Listing::default());
    }
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            subdirectories.push(entry.path());
        } else if kind.is_symlink() && !entry.path().is_file() {
            links.push(entry.path());
        }
    }
    subdirectories.sort();
    links.sort();
    Ok(Listing { subdirectories, links })
}

/// Maps each repository whose name collides to another repository with that name.
pub fn name_collisions(named: &[NamedSource]) -> BTreeMap<&Path, &Path> {
    let mut first: BTreeMap<&str, &Path> = BTreeMap::new();
    let mut collisions = BTreeMap::new();
    for NamedSource { path, name } in named {
        match first.entry(name) {
            Entry::Vacant(free) => {
                free.insert(path);
            }
            Entry::Occupied(taken) => {
                collisions.insert(path.as_path(), *taken.get());
                collisions.entry(*taken.get()).or_insert(path.as_path());
            }
        }
    }
    collisions
}

fn is_repository(path: &Path) -> bool {
    path.join(".git").exists() || is_git_directory(path)
}

/// Whether `path` looks like a Git directory.
pub fn is_git_directory(path: &Path) -> bool {
    path.join("HEAD").symlink_metadata().is_ok()
        && path.join("objects").is_dir()
        && path.join("refs").is_dir()
}

/// Returns a repository's canonical directory.
fn canonical_directory(path: &Path) -> PathBuf {
    let canonical = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if canonical.file_name().is_some_and(|name| name == ".git") {
        canonical.parent().unwrap_or(&canonical).to_owned()
    } else {
        canonical
    }
}

/// Derives a repository's name from its path below `start`, without `.git`. If `start` is the
/// repository itself, the name is that of its directory.
fn name_of(start: &Path, path: &Path) -> String {
    let directory = canonical_directory(path);
    let last = directory.file_name().unwrap_or_default().to_string_lossy();
    let last = last.strip_suffix(".git").filter(|rest| !rest.is_empty()).unwrap_or(&last);
    let parents = path.strip_prefix(start).ok().and_then(Path::parent).unwrap_or(Path::new(""));
    parents.join(last).to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn bare(path: &Path) {
        for name in ["objects", "refs"] {
            std::fs::create_dir_all(path.join(name)).unwrap();
        }
        std::fs::write(path.join("HEAD"), "ref: refs/heads/main\n").unwrap();
    }

    fn paths(found: &FoundRepositories) -> Vec<PathBuf> {
        found.repositories.iter().map(|source| source.path.clone()).collect()
    }

    #[test]
    fn finds_repositories_without_descending_into_them() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        bare(&root.join("b/bare.git"));
        bare(&root.join("a/ordinary/.git"));
        bare(&root.join("a/ordinary/vendored.git"));
        std::os::unix::fs::symlink(root, root.join("a/loop")).unwrap();
        let found = search(&[root.to_owned()]).unwrap();
        assert_eq!(paths(&found), [root.join("a/ordinary"), root.join("b/bare.git")]);
        assert!(found.skipped.is_empty(), "the symlink points into the search path: {found:?}");
    }

    #[test]
    fn names_follow_the_paths_below_the_source() {
        let directory = tempfile::tempdir().unwrap();
        for path in ["ann/site.git", "bob/site.git", "org/team/tool/.git", "top.git"] {
            bare(&directory.path().join(path));
        }
        let names = |source: &str| -> Vec<String> {
            let found = search(&[directory.path().join(source)]).unwrap();
            found.repositories.into_iter().map(|source| source.name).collect()
        };
        assert_eq!(names(""), ["ann/site", "bob/site", "org/team/tool", "top"]);
        assert_eq!(names("./org/"), ["team/tool"]);
        assert_eq!(names("ann/site.git"), ["site"]);
        assert_eq!(names("org/team/tool/.git"), ["tool"]);
    }

    #[test]
    fn missing_path_suggests_closest_match() {
        let directory = tempfile::tempdir().unwrap();
        bare(&directory.path().join("alpha.git"));
        for typo in ["alpha", "alhpa.git"] {
            let message = search(&[directory.path().join(typo)]).unwrap_err().to_string();
            assert!(message.ends_with("/alpha.git?"), "{message}");
        }
    }

    #[test]
    fn reports_skipped_paths() {
        let directory = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let root = directory.path();
        bare(&root.join("here.git"));
        bare(&outside.path().join("there.git"));
        std::fs::write(root.join("file"), "").unwrap();
        let deep = root.join("1/2/3/4/5/6/7/8");
        bare(&deep.join("deep.git"));
        let unreadable = root.join("closed");
        std::fs::create_dir(&unreadable).unwrap();
        std::fs::set_permissions(&unreadable, std::fs::Permissions::from_mode(0o000)).unwrap();
        std::os::unix::fs::symlink(outside.path(), root.join("link")).unwrap();
        std::os::unix::fs::symlink(root.join("nowhere"), root.join("lost")).unwrap();
        std::os::unix::fs::symlink(root.join("file"), root.join("to-a-file")).unwrap();
        let found = search(&[root.to_owned(), root.join("here.git")]).unwrap();
        assert_eq!(paths(&found), [root.join("here.git")], "duplicates are removed");
        let skipped: Vec<_> = found.skipped.into_iter().map(|skipped| skipped.path).collect();
        let mut expected = vec![root.join("link"), root.join("lost"), deep];
        // Root can read the directory regardless of its mode.
        if std::fs::read_dir(&unreadable).is_err() {
            expected.push(unreadable.clone());
        }
        assert_eq!(skipped, expected);
        std::fs::set_permissions(&unreadable, std::fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(paths(&search(&[root.join("link")]).unwrap()), [root.join("link/there.git")]);
    }

    #[test]
    fn detects_name_collisions() {
        let named = ["a/x.git", "b/x", "c/y", "d/x"].map(|path| NamedSource {
            path: PathBuf::from(path),
            name: name_of(Path::new(path), Path::new(path)),
        });
        let pairs: Vec<_> = name_collisions(&named).into_iter().collect();
        let expected = [("a/x.git", "b/x"), ("b/x", "a/x.git"), ("d/x", "a/x.git")];
        assert_eq!(
            pairs,
            expected.map(|(candidate, other)| (Path::new(candidate), Path::new(other)))
        );
    }

    #[test]
    fn fails_if_no_repository_is_found() {
        let directory = tempfile::tempdir().unwrap();
        assert!(search(&[directory.path().to_owned()]).is_err());
        assert!(search(&[directory.path().join("missing")]).is_err());
    }
}
