//! Tests for reading and rejecting the sources of an import.

use super::*;
use trued_testkit::git::{git, git_command};

fn init_with_commits(directory: &Path) {
    git(directory, &["init", "-q", "."]);
    for name in ["one", "two"] {
        std::fs::write(directory.join(name), name).unwrap();
        git(directory, &["add", "."]);
        git(directory, &["commit", "-q", "-m", name]);
    }
}

async fn open_error(path: &Path) -> String {
    let runner = SourceGit::new().unwrap();
    let content = match ImportSource::open(&runner, path).await {
        Ok(source) => source.content().await.map(|_| ()),
        Err(error) => Err(error),
    };
    content.unwrap_err().to_string()
}

#[tokio::test]
async fn reads_dangling_symbolic_refs_and_detached_head() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    init_with_commits(path);
    git(path, &["symbolic-ref", "refs/remotes/origin/HEAD", "refs/remotes/origin/gone"]);
    git(path, &["checkout", "-q", "--detach"]);
    let runner = SourceGit::new().unwrap();
    let source = ImportSource::open(&runner, path).await.unwrap();
    let content = source.content().await.unwrap();
    let oid = git(path, &["rev-parse", "HEAD"]);
    assert_eq!(
        String::from_utf8(content.text).unwrap(),
        format!(
            "HEAD {oid}\n{oid} refs/heads/main\n\
             ref:refs/remotes/origin/gone refs/remotes/origin/HEAD\n"
        )
    );
    assert_eq!(content.tips, [oid]);
}

#[tokio::test]
async fn rejects_shallow_partial_linked_and_corrupt_sources() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("whole");
    std::fs::create_dir(&path).unwrap();
    init_with_commits(&path);
    let url = format!("file://{}", path.display());
    git(directory.path(), &["clone", "-q", "--depth=1", &url, "shallow"]);
    assert!(
        open_error(&directory.path().join("shallow"))
            .await
            .starts_with("the repository is shallow")
    );
    git(&path, &["config", "uploadpack.allowFilter", "true"]);
    git(directory.path(), &["clone", "-q", "--filter=blob:none", "--bare", &url, "partial.git"]);
    assert!(
        open_error(&directory.path().join("partial.git"))
            .await
            .starts_with("the repository is a partial clone")
    );
    git(&path, &["worktree", "add", "-q", "../linked"]);
    assert!(
        open_error(&directory.path().join("linked")).await.starts_with("this is a linked worktree")
    );
    std::fs::write(path.join(".git/refs/heads/bad"), "nonsense\n").unwrap();
    assert!(open_error(&path).await.starts_with("the repository is corrupt"));
}

#[tokio::test]
async fn detects_sha256_object_format() {
    let directory = tempfile::tempdir().unwrap();
    git(directory.path(), &["init", "-q", "--bare", "--object-format=sha256", "."]);
    let source = ImportSource::open(&SourceGit::new().unwrap(), directory.path()).await.unwrap();
    let content = source.content().await.unwrap();
    assert_eq!(content.format, ObjectFormat::Sha256);
    assert_eq!(content.tips.len(), 0);
    assert_eq!(content.text, b"HEAD ref:refs/heads/main\n");
}

// Reftable requires git 2.45 or later.
#[tokio::test]
async fn lists_reftable_refs_with_git() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let output =
        git_command(path).args(["init", "-q", "--ref-format=reftable", "-b", "main"]).output();
    if !output.unwrap().status.success() {
        return trued_testkit::skip("this git does not support reftable");
    }
    let runner = SourceGit::new().unwrap();
    let empty = ImportSource::open(&runner, path).await.unwrap().content().await.unwrap();
    assert_eq!(empty.text, b"HEAD ref:refs/heads/main\n");
    git(path, &["commit", "-q", "--allow-empty", "-m", "one"]);
    git(path, &["symbolic-ref", "refs/heads/alias", "refs/heads/main"]);
    let oid = git(path, &["rev-parse", "HEAD"]);
    let source = ImportSource::open(&runner, path).await.unwrap();
    let content = source.content().await.unwrap();
    let rest = format!("ref:refs/heads/main refs/heads/alias\n{oid} refs/heads/main\n");
    assert_eq!(
        String::from_utf8(content.text).unwrap(),
        format!("HEAD ref:refs/heads/main\n{rest}")
    );
    git(path, &["checkout", "-q", "--detach"]);
    let content = source.content().await.unwrap();
    assert_eq!(String::from_utf8(content.text).unwrap(), format!("HEAD {oid}\n{rest}"));
}

#[test]
fn only_git_judges_other_formats() {
    let plain = "[core]\n\trepositoryformatversion = 0\n";
    assert!(has_original_format(plain));
    for config in [
        String::new(),
        plain.replace('0', "1"),
        format!("{plain}\trepositoryformatversion = 9\n"),
        format!("{plain}[extensions]\n\tobjectformat = sha256\n"),
    ] {
        assert!(!has_original_format(&config), "{config}");
    }
}

#[tokio::test]
async fn remote_url_does_not_make_a_clone_partial() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    init_with_commits(path);
    git(path, &["remote", "add", "origin", "https://example.org/promisor/partialclone"]);
    ImportSource::open(&SourceGit::new().unwrap(), path).await.unwrap();
}

#[tokio::test]
async fn packs_the_real_history_of_a_grafted_clone() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    init_with_commits(path);
    let objects = git(path, &["rev-list", "--objects", "--count", "HEAD"]);
    let tip = git(path, &["rev-parse", "HEAD"]) + "\n";
    fs::create_dir_all(path.join(".git/info")).unwrap();
    fs::write(path.join(".git/info/grafts"), &tip).unwrap();

    let runner = SourceGit::new().unwrap();
    let packing = ImportSource::open(&runner, path).await.unwrap().pack().unwrap();
    let cancel = CancellationToken::new();
    let pack = packing.communicate(tip.as_bytes(), 1 << 20, GIT_TIMEOUT, &cancel).await.unwrap();
    let header = trued_git::pack::PackHeader::parse(&pack.stdout).unwrap();
    assert_eq!(header.objects.to_string(), objects);
}
