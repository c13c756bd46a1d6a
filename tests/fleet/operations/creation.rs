//! Creates repositories, which all users then work on. A fork or a restored backup counts as a read
//! of its source, so it must have everything that was acknowledged before.

use super::lifecycle::{hold_name, show};
use super::{reads, writes};
use crate::clients::Client;
use crate::model::{Owner, RefMap, Repository};
use crate::promises::Promise;
use crate::residency::{self, OWNER_PREFIXES};
use crate::transport::{Response, Role, bearer, http};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use trued_testkit::secs;
use trued_testkit::source::heavy;

/// Forks of a smaller repository copy its objects instead of sharing them.
const IMPORTED_BYTES: usize = 1_200_000;
/// How long a requested backup may take while no fault is active.
const BACKUP_TIMEOUT: Duration = secs(90);

fn new_owner(client: &mut Client) -> Option<Owner> {
    let prefix = OWNER_PREFIXES[client.model.repositories().len() % OWNER_PREFIXES.len()];
    owner_with_prefix(client, prefix)
}

pub fn owner_with_prefix(client: &mut Client, prefix: &str) -> Option<Owner> {
    let name = client.model.unique(prefix);
    let pattern = format!("{name}/*");
    let read_token = client.git_token(&["--read", &pattern])?;
    let write_token = client.git_token(&["--write", &pattern])?;
    Some(Owner { name, read_token, write_token })
}

/// Finds a repository whose creation was acknowledged.
fn look_up(client: &mut Client, owner: Owner, name: String, refs: RefMap) -> Option<Repository> {
    let show = ["repo", "show", &name];
    let shown = client.insist(|client| client.command(Role::Viewer, None, &show).json())?;
    let repository = Repository::new(shown["id"].as_i64().expect("ID"), owner, name, refs);
    residency::register(client.model, &repository);
    Some(repository)
}

fn publish(client: &Client, repository: Repository) {
    client.model.repositories.lock().unwrap().push(Arc::new(repository));
}

/// Creates a repository that other users do not know yet.
pub fn create_empty(client: &mut Client, owner: Owner, last_segment: &str) -> Option<Repository> {
    let name = format!("{}/{last_segment}", owner.name);
    client.command(Role::Operator, None, &["repo", "create", &name]).served()?;
    look_up(client, owner, name, RefMap::new())
}

pub fn create(client: &mut Client) -> Option<()> {
    let owner = new_owner(client)?;
    create_empty(client, owner, "first").map(|repository| publish(client, repository))
}

pub fn import(client: &mut Client) -> Option<()> {
    let owner = new_owner(client)?;
    let source = heavy(&client.store, &owner.name, IMPORTED_BYTES);
    let name = owner.first_repository_name();
    let import = ["repo", "import", source.to_str().expect("text"), "--name", &name];
    client.command(Role::Operator, None, &import).served()?;
    look_up(client, owner, name, reads::local_refs(&source))
        .map(|repository| publish(client, repository))
}

/// Checks the refs of a copy that was requested at `started`, and derives its LFS objects.
fn check_copy(
    client: &mut Client,
    source: &Repository,
    owner: Owner,
    started: Instant,
) -> Option<Repository> {
    let name = owner.first_repository_name();
    let unread = look_up(client, owner, name.clone(), RefMap::new())?;
    let (refs, url) = client.insist(|client| reads::unchecked_refs(client, &unread))?;
    reads::check_refs(client, source, &refs, started, &format!("its copy {url}"));
    let copy = Repository::new(unread.id, unread.owner, name, refs);
    let pointers = client.model.lfs_pointers.lock().unwrap();
    let objects = copy.initial_refs.values().filter_map(|commit| pointers.get(commit));
    copy.lfs_objects.lock().unwrap().extend(objects.flatten().cloned());
    Some(copy)
}

/// Repeats a fork until it exists. It must then be complete, even if no try was acknowledged.
/// `send` takes the reasons for which that try may be refused.
fn fork(
    client: &mut Client,
    source: &Repository,
    owner: Owner,
    send: impl Fn(&mut Client, &[&str]) -> Response,
) -> Option<()> {
    let _creating = client.model.creations.read();
    let started = Instant::now();
    if !send(client, &[]).is_served() {
        client.insist(|client| send(client, &["already exists"]).is_answered().then_some(()))?;
    }
    let fork = check_copy(client, source, owner, started)?;
    if let Some(inherited) = client.labels.get(&source.id).cloned() {
        client.labels.insert(fork.id, inherited);
    }
    eprintln!("forked {source} to {fork}");
    publish(client, fork);
    Some(())
}

pub fn fork_as_admin(client: &mut Client, source: &Repository) -> Option<()> {
    let owner = new_owner(client)?;
    let command = ["repo", "fork", &source.id.to_string(), &owner.first_repository_name()];
    fork(client, source, owner, |client, refusals| {
        client.refusable_command(Role::Admin, Some(source), &command, refusals)
    })
}

pub fn fork_as_reader(client: &mut Client, source: &Repository) -> Option<()> {
    let owner = new_owner(client)?;
    let access = ["--read", &source.owner.pattern(), "--admin", &owner.pattern()];
    let headers = [bearer(&client.git_token(&access)?)];
    let body = json!({ "organization": owner.name, "name": "first" }).to_string();
    fork(client, source, owner, |client, refusals| {
        let url = client.content_url(source, "forks");
        let send = || http("POST", &url, &headers, Some(&body)).refusable(refusals);
        client.request("API fork", Some(source), send)
    })
}

/// Backs up the current state, and returns the repository's version in that backup point.
pub fn back_up(client: &mut Client, source: &Repository, name: &str) -> Option<i64> {
    let version = show(client, source)?["version"].as_i64();
    let started = Instant::now();
    client.command(Role::Operator, Some(source), &["backup", "now", name]).served()?;
    while started.elapsed() < BACKUP_TIMEOUT {
        std::thread::sleep(secs(1));
        let saved = show(client, source).and_then(|shown| shown["backup"]["version"].as_i64());
        if saved >= version {
            return saved;
        }
    }
    if client.model.calm.held_since(started) {
        client.model.judge.report(Promise::RequestsWork, format!("{source} was not backed up"));
    }
    None
}

pub fn back_up_and_restore(client: &mut Client, source: &Repository) -> Option<()> {
    let (name, _guard) = hold_name(client, source)?;
    let owner = new_owner(client)?;
    // The new version tells this backup point from earlier ones.
    writes::push_with_lfs(client, source)?;
    let started = Instant::now();
    let suffix = format!("-v{}", back_up(client, source, &name)?);

    let store = client.model.endpoints.backup_store.to_str().expect("text");
    let list = ["backup", "list", &name, "--from", store];
    let listed = client.command(Role::Viewer, Some(source), &list).json()?;
    let points = listed["points"].as_array().expect("points").iter();
    let points = points.filter(|point| point["state"] != "incomplete");
    let mut points = points.filter_map(|point| point["point"].as_str());
    let Some(point) = points.find(|point| point.ends_with(&suffix)) else {
        client.report_loss(source, &format!("no backup point ends with {suffix}: {listed}"));
        return None;
    };
    let _creating = client.model.creations.read();
    let new = owner.first_repository_name();
    let restore = ["backup", "restore", &name, "--from", store, "--point", point, "--name", &new];
    client.insist(|client| client.command(Role::Admin, Some(source), &restore).served())?;
    let restored = check_copy(client, source, owner, started)?;
    eprintln!("restored {source} as {restored}");
    publish(client, restored);
    Some(())
}
