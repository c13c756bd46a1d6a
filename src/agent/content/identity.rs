//! The file beside a repository that says what it is. Other rooms keep words of their own in it: they stay.

use super::disk;
use crate::agent::inventory::look::content;
use crate::model::wire::{Identity, Refusal, RefusalCode};
use serde_json::{Map, Value};
use std::path::Path;

/// Key of the optional checksum. Without it, a bit flip in `version` would look like a database rollback and block repairs.
const CRC_KEY: &str = "crc32";

fn crc(identity: &Identity) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(format!("{} {} {}", identity.repository, identity.version, identity.name).as_bytes());
    crc.sum()
}

/// Returns `None` if the file is malformed or fails its checksum.
fn parse(text: &[u8]) -> Option<Identity> {
    let mut fields: Map<String, Value> = serde_json::from_slice(text).ok()?;
    let stored = fields.remove(CRC_KEY);
    let identity: Identity = serde_json::from_value(fields.into()).ok()?;
    stored.is_none_or(|stored| stored == crc(&identity)).then_some(identity)
}

/// What the file says; none: it is not there or cannot be read.
pub(in crate::agent) fn read(path: &Path) -> Option<Identity> {
    parse(&std::fs::read(path).ok()?)
}

/// The same for whoever decides by it: that this machine lacks a descriptor or memory for a moment is an error then, and
/// no file that is not there.
pub(super) fn find(path: &Path) -> Result<Option<Identity>, Refusal> {
    let text = content(std::fs::read(path)).map_err(|error| disk::refusal("cannot read", path, &error))?;
    Ok(text.and_then(|text| parse(&text)))
}

/// The version that was last committed, by what it says; 0: nothing readable does.
pub(super) fn version(path: &Path) -> Result<i64, Refusal> {
    Ok(find(path)?.map_or(0, |found| found.version))
}

/// Writes it, whole or not at all.
pub(super) fn write(path: &Path, identity: &Identity) -> Result<(), Refusal> {
    let found = std::fs::read(path).ok().and_then(|text| serde_json::from_slice(&text).ok());
    let mut words: Map<String, Value> = found.unwrap_or_default();
    let unwritable = |error: &serde_json::Error| {
        Refusal::new(RefusalCode::Failed, format!("cannot write down what a copy is: {error}"))
    };
    let new = serde_json::to_value(identity).map_err(|error| unwritable(&error))?;
    if let Value::Object(new) = new {
        words.extend(new);
    }
    words.insert(CRC_KEY.to_owned(), crc(identity).into());
    let text = serde_json::to_vec_pretty(&words).map_err(|error| unwritable(&error))?;
    disk::write_whole(path, &text)
}
