//! Reads refs in every way, and compares them with the model.

use crate::clients::Client;
use crate::ledger::{ObservedRead, Register, check_chain, find_stale_reads};
use crate::model::{RefMap, Repository, SHARED_REF};
use crate::transport::{Access, TIMEOUT, bearer, http};
use std::path::Path;
use std::time::Instant;
use trued_testkit::git::{git, git_succeeds};

/// Number of refs per repository that only one client writes.
pub const PRIVATE_REFS: usize = 3;
/// The branch of the imported repository, which nobody writes.
pub const IMPORTED_REF: &str = "refs/heads/main";

pub fn private_ref(client: &Client, index: usize) -> String {
    format!("refs/heads/c{}/b{index}", client.number)
}

pub fn register<'a>(
    client: &'a mut Client,
    repository: &Repository,
    reference: &str,
) -> &'a mut Register {
    let entry = client.registers.entry((repository.id, reference.to_owned()));
    entry.or_insert_with(|| Register::new(repository.initial_refs.get(reference).cloned()))
}

/// Checks refs that were read after `started`. `origin` says how.
pub fn check_refs(
    client: &mut Client,
    repository: &Repository,
    refs: &RefMap,
    started: Instant,
    origin: &str,
) {
    if !repository.refs_intact.held_since(started) {
        return;
    }
    let mut known: Vec<_> = (0..PRIVATE_REFS).map(|index| private_ref(client, index)).collect();
    known.push(IMPORTED_REF.to_owned());
    for reference in known {
        let register = register(client, repository, &reference);
        let value = refs.get(&reference).cloned();
        if !register.allowed_values().contains(&value) {
            let message = format!("{reference} is {value:?} in {origin}; {register:?}");
            client.report_loss(repository, &message);
        }
    }
    let value = refs.get(SHARED_REF).cloned();
    let read = ObservedRead { value, started, origin: origin.to_owned() };
    repository.shared_reads.lock().unwrap().push(read);
}

fn parse_refs(text: &str) -> RefMap {
    let refs = text.lines().filter_map(|line| line.split_once('\t'));
    refs.map(|(value, name)| (name.to_owned(), value.to_owned())).collect()
}

pub fn local_refs(repository: &Path) -> RefMap {
    parse_refs(&git(repository, &["for-each-ref", "--format=%(objectname)\t%(refname)"]))
}

/// Returns the refs, and the URL that listed them.
pub fn unchecked_refs(client: &mut Client, repository: &Repository) -> Option<(RefMap, String)> {
    let remote = client.remote(repository, Access::Read);
    let store = client.store.clone();
    let send = || remote.git(&store, TIMEOUT, &["ls-remote", "-q", &remote.url]);
    let listing = client.request("listing", Some(repository), send).served()?;
    Some((parse_refs(&listing), remote.url))
}

pub fn checked_refs(client: &mut Client, repository: &Repository) -> Option<RefMap> {
    let started = Instant::now();
    let (refs, url) = unchecked_refs(client, repository)?;
    check_refs(client, repository, &refs, started, &url);
    Some(refs)
}

pub fn list(client: &mut Client, repository: &Repository) -> Option<()> {
    checked_refs(client, repository).map(drop)
}

pub fn list_through_api(client: &mut Client, repository: &Repository) -> Option<()> {
    let started = Instant::now();
    let url = client.content_url(repository, "git/matching-refs/heads");
    let send = || http("GET", &url, &[bearer(&repository.owner.read_token)], None);
    let listed = client.request("API listing", Some(repository), send).json()?;
    let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
    let refs = listed.as_array().expect("refs").iter();
    let refs = refs.map(|item| (text(&item["ref"]), text(&item["object"]["sha"]))).collect();
    check_refs(client, repository, &refs, started, &url);
    Some(())
}

/// Updates a local mirror. Git only updates a ref after receiving all its objects.
pub fn fetch(client: &mut Client, repository: &Repository) -> Option<()> {
    let mirror = client.store.join(format!("mirror-{}", repository.id));
    if !mirror.exists() {
        git(&client.store, &["init", "-q", "--bare", mirror.to_str().expect("text")]);
    }
    let started = Instant::now();
    let remote = client.remote(repository, Access::Read);
    let fetch = ["fetch", "-q", "--prune", "--no-auto-maintenance", &remote.url, "+refs/*:refs/*"];
    client.request("fetch", Some(repository), || remote.git(&mirror, TIMEOUT, &fetch)).served()?;
    check_refs(client, repository, &local_refs(&mirror), started, &remote.url);
    Some(())
}

pub fn clone(client: &mut Client, repository: &Repository) -> Option<()> {
    clone_with(client, repository, &[])
}

pub fn clone_with(client: &mut Client, repository: &Repository, options: &[&str]) -> Option<()> {
    let directory = tempfile::tempdir_in(&client.store).expect("create directory");
    let clone = directory.path();
    let started = Instant::now();
    let remote = client.remote(repository, Access::Read);
    let arguments = [&["clone", "-q", "--bare"], options, &[&remote.url, "."]].concat();
    let send = || remote.git(clone, TIMEOUT, &arguments);
    client.request("clone", Some(repository), send).served()?;
    if !git_succeeds(clone, &["fsck", "--full"]) {
        client.report_loss(repository, &format!("the clone of {} is corrupt", remote.url));
    }
    check_refs(client, repository, &local_refs(clone), started, &remote.url);
    Some(())
}

/// Checks all updates and reads of the shared ref against its final value.
pub fn audit_shared_ref(client: &mut Client, repository: &Repository) -> Option<()> {
    let last = checked_refs(client, repository)?.remove(SHARED_REF);
    let updates = repository.shared_updates.lock().unwrap();
    let mut violations = check_chain(&updates, &last);
    violations.extend(find_stale_reads(&updates, &last, &repository.shared_reads.lock().unwrap()));
    for violation in violations {
        client.report_loss(repository, &format!("{SHARED_REF}: {violation}"));
    }
    Some(())
}
