//! What befalls copies, and what their inventories say of it.

use super::{Agent, Disks, Fleet, GENERATION, SECRET};
use crate::database::inventory::{Differences, record};
use crate::model::contents::{ContentsPage, EpochsAnswer, Held};
use crate::model::fleet::ObjectFormat;
use crate::model::grant::{GRANT_HEADER, Grant};
use crate::model::id::RepositoryId;
use crate::model::wire::{Identity, VerifyAnswer};
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use std::collections::BTreeMap;

/// The copy after a number, if a test says what stands beside it.
pub(super) async fn contents(
    State(agent): State<Agent>,
    Query(asked): Query<BTreeMap<String, i64>>,
    headers: HeaderMap,
) -> axum::Json<ContentsPage> {
    let key = ed25519_dalek::SigningKey::from_bytes(&SECRET).verifying_key();
    let grant = Grant::open(headers[GRANT_HEADER].to_str().unwrap(), |_| Some(key)).unwrap();
    let repository = RepositoryId(asked["after"] + 1);
    let name = agent.disks.lock().unwrap().names.get(&(grant.destination.name, repository)).cloned();
    let held = name.map(|name| Held {
        repository,
        identity: Some(Identity {
            repository,
            name,
            object_format: ObjectFormat::Sha1,
            wanted: 3,
            version: 1,
        }),
        checksum: None,
        problem: None,
        bytes: 0,
        epochs: EpochsAnswer::default(),
        removal: None,
    });
    let (held, start_id) = (held.into_iter().collect(), String::new());
    axum::Json(ContentsPage { start_id, held, through: repository, more: false, highest: repository })
}

/// What a look at a copy shows.
pub(super) fn seen(disks: &Disks, place: &(String, RepositoryId), every_object: bool) -> VerifyAnswer {
    let checksum = disks.copies.get(place).copied().flatten();
    let rotten = disks.rotten.contains(&place.0).then(|| "missing blob 12ab".to_owned());
    VerifyAnswer {
        checksum,
        deep: every_object || rotten.is_some(),
        problem: rotten.or_else(|| checksum.is_none().then(|| "a pack is cut off".to_owned())),
        journal_version: 1,
        bytes: 50,
        packs: 1,
        loose: 0,
        indexed: true,
        generation: GENERATION,
    }
}

impl Fleet {
    /// Its inventory has flagged a copy.
    pub(in crate::worker) async fn flag(&self, number: usize, found: &str, generation: i64) {
        let seen = vec![(self.repository.id, generation)];
        let mut differences = Differences::default();
        match found {
            "missing" => differences.missing = seen,
            "changed" => differences.changed = seen,
            _ => differences.untracked = seen,
        }
        record(self.db(), self.ids[number - 1], &differences).await.unwrap();
    }

    /// Nothing stands there any more.
    pub(in crate::worker) fn lose(&self, number: usize) {
        let key = (format!("fs-{number}"), self.repository.id);
        self.disks.lock().unwrap().copies.remove(&key);
    }
    /// Beside a copy stands this name.
    pub(in crate::worker) fn name(&self, number: usize, name: &str) {
        let key = (format!("fs-{number}"), self.repository.id);
        self.disks.lock().unwrap().names.insert(key, name.to_owned());
    }
}
