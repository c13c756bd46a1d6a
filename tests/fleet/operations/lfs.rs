//! Uploads and downloads LFS objects. It calls the batch API itself, because git-lfs would hide
//! failures by retrying.

use super::lifecycle::show;
use super::writes::{noise, noise_of_length};
use crate::clients::Client;
use crate::disks::QUORUM;
use crate::lfs_copies::{self, LfsStore};
use crate::model::{LfsObject, Repository};
use crate::promises::Promise;
use crate::transport::{Access, Response, bearer, http};
use serde_json::{Value, json};
use std::time::Instant;
use trued_model::digest::Digest;
use trued_testkit::up::replicas;

/// An agent checks and sends an object in blocks of this many bytes.
const BLOCK_SIZE: u64 = 256 << 10;
/// How curl reports a response that ended early.
const CUT_OFF: &str = "curl: (18)";

pub fn pointer(object: &LfsObject) -> String {
    let LfsObject { oid, content } = object;
    format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {}\n",
        content.len()
    )
}

/// Returns the batch API's entry for an object.
fn batch(
    client: &mut Client,
    repository: &Repository,
    access: Access,
    object: &LfsObject,
) -> Option<Value> {
    let name = client.name_of(repository);
    let url = format!("{}/{name}.git/info/lfs/objects/batch", client.router_url());
    let content_type = "Content-Type: application/vnd.git-lfs+json".to_owned();
    let headers = [bearer(repository.owner.token(access)), content_type];
    let operation = if access == Access::Write { "upload" } else { "download" };
    let objects = json!([{ "oid": object.oid, "size": object.content.len() }]);
    let body = json!({ "operation": operation, "objects": objects }).to_string();
    let send = || http("POST", &url, &headers, Some(&body));
    let response = client.request(&format!("LFS {operation} batch"), Some(repository), send);
    Some(response.json()?["objects"][0].take())
}

fn follow(link: &Value, method: &str, body: Option<&str>) -> Response {
    let headers = link["header"].as_object().into_iter().flatten();
    let headers: Vec<String> =
        headers.map(|(name, value)| format!("{name}: {}", value.as_str().expect("text"))).collect();
    http(method, link["href"].as_str().expect("link"), &headers, body)
}

/// Stores a new object of a few kilobytes.
pub fn upload(client: &mut Client, repository: &Repository) -> Option<LfsObject> {
    let noise = noise(client);
    store(client, repository, &noise)
}

/// Stores a new object. A repository's first, and every tenth on average, has several blocks.
pub fn upload_any_size(client: &mut Client, repository: &Repository) -> Option<LfsObject> {
    let is_first = repository.lfs_objects.lock().unwrap().is_empty();
    if !is_first && client.rng.below(10) > 0 {
        return upload(client, repository);
    }
    let length = BLOCK_SIZE + client.rng.below(2 * BLOCK_SIZE);
    let noise = noise_of_length(client, length);
    store(client, repository, &noise)
}

fn store(client: &mut Client, repository: &Repository, noise: &str) -> Option<LfsObject> {
    let model = client.model;
    let content = model.unique("object ") + noise;
    let oid = Digest::of(content.as_bytes()).sha256.to_string();
    let object = LfsObject { oid, content: content.into() };
    let started = Instant::now();
    let entry = batch(client, repository, Access::Write, &object)?;
    let Some(link) = entry["actions"].get("upload") else {
        let message = format!("{repository} takes no new LFS object: {entry}");
        model.judge.report(Promise::RequestsWork, message);
        return None;
    };
    let send = || follow(link, "PUT", Some(&object.content));
    client.request("LFS upload", Some(repository), send).served()?;
    model.count("LFS objects acknowledged");

    if model.lfs_store == LfsStore::Fileservers {
        let disks = model.roots.iter().map(|root| lfs_copies::directory(root, repository.id));
        let copies = disks.filter(|at| lfs_copies::is_intact(at, &object)).count();
        if copies < QUORUM && repository.intact.held_since(started) {
            client.report_loss(repository, &format!("{copies} disks have {}", object.oid));
        }
    }
    repository.lfs_objects.lock().unwrap().insert(object.clone());
    Some(object)
}

fn download(client: &mut Client, repository: &Repository, object: &LfsObject) -> Option<()> {
    let entry = batch(client, repository, Access::Read, object)?;
    let Some(link) = entry["actions"].get("download") else {
        client.report_loss(repository, &format!("an LFS object is missing: {entry}"));
        return None;
    };
    let send = || {
        let mut response = follow(link, "GET", None);
        // The content would bury the reason for a failure.
        if object.content.starts_with(&response.body) {
            response.text = response.text.replacen(&response.body, "", 1);
        }
        response
    };
    let response = client.request("LFS download", Some(repository), send);
    // git-lfs keeps the beginning, and resumes after it.
    if response.text.contains(CUT_OFF) && !object.content.starts_with(&response.body) {
        client.report_loss(repository, &format!("LFS object {} begins corrupt", object.oid));
    }
    if response.served()? != *object.content {
        client.report_loss(repository, &format!("LFS object {} is corrupt", object.oid));
    }
    Some(())
}

pub fn download_one(client: &mut Client, repository: &Repository) -> Option<()> {
    let objects = repository.lfs_objects.lock().unwrap().clone();
    let object = objects.iter().nth(client.rng.index(objects.len().max(1)))?;
    download(client, repository, object)
}

pub fn download_all(client: &mut Client, repository: &Repository) -> Option<()> {
    let objects = repository.lfs_objects.lock().unwrap().clone();
    objects.iter().try_for_each(|object| download(client, repository, object))
}

/// Reads the copies on the disks of a fleet that has converged.
pub fn audit_copies(client: &mut Client, repository: &Repository) -> Option<()> {
    let model = client.model;
    if model.lfs_store == LfsStore::Fileservers && model.calm.holds() {
        let replicas = replicas(&show(client, repository)?);
        if let Err(problem) = lfs_copies::check(model, repository, &replicas) {
            client.report_loss(repository, &problem);
        }
    }
    Some(())
}
