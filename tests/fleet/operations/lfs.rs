//! Uploads and downloads LFS objects. It calls the batch API itself, because git-lfs would hide
//! failures by retrying.

use super::writes::noise;
use crate::clients::Client;
use crate::model::{LfsObject, Repository};
use crate::promises::Promise;
use crate::transport::{Access, Response, bearer, http};
use serde_json::{Value, json};
use std::process::Command;
use trued_testkit::process::output_with_input;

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

/// Stores a new object.
pub fn upload(client: &mut Client, repository: &Repository) -> Option<LfsObject> {
    let content = client.model.unique("object ") + &noise(client);
    let digest = output_with_input(&mut Command::new("sha256sum"), content.as_bytes()).stdout;
    let object = LfsObject { oid: String::from_utf8_lossy(&digest[..64]).into_owned(), content };
    let entry = batch(client, repository, Access::Write, &object)?;
    let Some(link) = entry["actions"].get("upload") else {
        let message = format!("{repository} takes no new LFS object: {entry}");
        client.model.judge.report(Promise::RequestsWork, message);
        return None;
    };
    let send = || follow(link, "PUT", Some(&object.content));
    client.request("LFS upload", Some(repository), send).served()?;
    repository.lfs_objects.lock().unwrap().insert(object.clone());
    Some(object)
}

fn download(client: &mut Client, repository: &Repository, object: &LfsObject) -> Option<()> {
    let entry = batch(client, repository, Access::Read, object)?;
    let Some(link) = entry["actions"].get("download") else {
        client.report_loss(repository, &format!("an LFS object is missing: {entry}"));
        return None;
    };
    let response = client.request("LFS download", Some(repository), || follow(link, "GET", None));
    if response.served()? != object.content {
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
