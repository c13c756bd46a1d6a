//! Renames, labels, removes and undeletes repositories while other users work on them.

use super::reads;
use crate::clients::Client;
use crate::ledger::Register;
use crate::model::Repository;
use crate::transport::{Access, Response, Role, TIMEOUT, bearer, http};
use serde_json::Value;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};
use trued_testkit::secs;

pub fn show(client: &mut Client, repository: &Repository) -> Option<Value> {
    let show = ["repo", "show", &repository.id.to_string()];
    client.command(Role::Viewer, Some(repository), &show).json()
}

/// Returns the current name, and a guard that keeps other users from renaming or removing the
/// repository.
pub fn hold_name<'a>(
    client: &mut Client,
    repository: &'a Repository,
) -> Option<(String, MutexGuard<'a, Register>)> {
    let register = repository.current_name.try_lock().ok()?;
    let name = show(client, repository)?["name"].as_str().expect("name").to_owned();
    if !register.allowed_values().contains(&Some(name.clone())) {
        client.report_loss(repository, &format!("its name is {name}; {register:?}"));
    }
    Some((name, register))
}

pub fn audit_name(client: &mut Client, repository: &Repository) -> Option<()> {
    hold_name(client, repository).map(drop)
}

pub fn rename(client: &mut Client, repository: &Repository) -> Option<()> {
    let (old, mut register) = hold_name(client, repository)?;
    let new = client.model.unique(&format!("{}/renamed-", repository.owner.name));
    let response = client.command(Role::Admin, Some(repository), &["repo", "rename", &old, &new]);
    register.record(response.outcome(), (Some(old), Some(new.clone())));
    response.served()?;
    repository.names.lock().unwrap().push(new);
    Some(())
}

/// Sets or removes this user's label.
pub fn label(client: &mut Client, repository: &Repository) -> Option<()> {
    audit_label(client, repository)?;
    let key = format!("c{}", client.number);
    let tier = [None, Some("hot-"), Some("cold-")][client.rng.index(3)];
    let value = tier.map(|tier| client.model.unique(tier));
    let change = value.as_ref().map_or(format!("{key}-"), |value| format!("{key}={value}"));
    let label = ["repo", "label", &repository.id.to_string(), &change];
    let response = client.command(Role::Operator, Some(repository), &label);
    if response.is_served() {
        client.labels.insert(repository.id, [value].into());
    } else if let Some(allowed) = client.labels.get_mut(&repository.id) {
        allowed.insert(value);
    }
    response.served().map(drop)
}

pub fn audit_label(client: &mut Client, repository: &Repository) -> Option<()> {
    let Some(allowed) = client.labels.get(&repository.id).cloned() else { return Some(()) };
    let key = format!("c{}", client.number);
    let value = show(client, repository)?["labels"][&key].as_str().map(ToOwned::to_owned);
    if !allowed.contains(&value) {
        client.report_loss(repository, &format!("label {key} is {value:?}, not {allowed:?}"));
    }
    Some(())
}

/// Removes a repository by its name or ID.
pub fn remove(client: &mut Client, name: &str) -> Response {
    client.command(Role::Operator, None, &["repo", "remove", name, "--yes", "--reason", "a test"])
}

pub fn remove_as_operator(client: &mut Client, repository: &Repository) -> Option<()> {
    remove_and_undelete(client, repository, remove)
}

pub fn remove_as_owner(client: &mut Client, repository: &Repository) -> Option<()> {
    let token = client.git_token(&["--admin", &repository.owner.pattern()])?;
    remove_and_undelete(client, repository, |client, name| {
        let url = format!("{}/api/v3/repos/{name}", client.router_url());
        client.request("API removal", None, || http("DELETE", &url, &[bearer(&token)], None))
    })
}

fn remove_and_undelete(
    client: &mut Client,
    repository: &Repository,
    send: impl FnOnce(&mut Client, &str) -> Response,
) -> Option<()> {
    let model = client.model;
    let (name, _guard) = hold_name(client, repository)?;
    let started = Instant::now();
    repository.present.end();
    let is_removed = send(client, &name).is_served();
    if is_removed {
        let remote = client.remote(repository, Access::Read);
        let listing = remote.git(&client.store, TIMEOUT, &["ls-remote", &remote.url]);
        // A router without the database may serve a removed repository.
        if listing.is_served() && model.calm.held_since(started) {
            client.report_loss(repository, &format!("{} is served after its removal", remote.url));
        }
        // Lets pushes and repairs meet the removed repository.
        std::thread::sleep(Duration::from_millis(client.rng.below(3_000)));
    }
    let mut is_certain = is_removed;
    client.insist(|client| {
        let may_yet_be_removed = !is_removed && !model.connected.holds();
        let refusals: &[&str] = if is_certain { &[] } else { &["no removed repository"] };
        is_certain = false;
        let response = undelete(client, repository, refusals);
        (response.is_served() || (response.is_answered() && !may_yet_be_removed)).then_some(())
    })?;
    repository.present.begin();
    reads::list(client, repository).filter(|()| is_removed)
}

/// An undelete is refused while a repair or backup of the repository runs, so wait as it asks.
fn undelete(client: &mut Client, repository: &Repository, refusals: &[&str]) -> Response {
    const WAIT: &str = "try again in two minutes";
    let command = ["repo", "undelete", &repository.id.to_string()];
    let while_waiting = [refusals, &[WAIT]].concat();
    let started = Instant::now();
    while started.elapsed() < secs(120) {
        let response = client.refusable_command(Role::Operator, None, &command, &while_waiting);
        if !response.text.contains(WAIT) {
            return response;
        }
        std::thread::sleep(secs(1));
    }
    client.refusable_command(Role::Operator, None, &command, refusals)
}
