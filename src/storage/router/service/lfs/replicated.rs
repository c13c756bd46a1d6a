//! Looks up and reads objects that live with the replicas.
//!
//! Without a record, as while the database is down or after it went back, an object exists only if
//! a quorum has it. One fileserver can therefore neither add an object nor bring back a purged one.

use std::collections::HashMap;

use trued_db::storage::lfs::{self, LfsRecord, copies};
use trued_model::client::Client;
use trued_model::lfs::{LfsObject, LfsState};
use trued_replication::lfs::Census;
use trued_runtime::body::ByteStream;

use super::lookup::{Availability, Records, best_effort};
use super::objects::RepositoryObjects;
use crate::authorize::Access;
use crate::service::GitError;

impl RepositoryObjects {
    pub(super) async fn look_up_replicated(
        &self,
        objects: Vec<LfsObject>,
        access: Access,
        records: &Records,
    ) -> Result<Vec<(LfsObject, Availability)>, GitError> {
        let by_record = |object: &LfsObject| {
            let record = records.get(&object.oid)?;
            let is_readable = record.state == LfsState::Intact && access == Access::Read;
            let purged = record.state.is_purged().then_some(Availability::Purged);
            purged.or(is_readable.then_some(Availability::Stored(record.size)))
        };
        let open = objects.iter().filter(|object| by_record(object).is_none());
        let census = self.replicas.census(open.map(|object| object.oid).collect()).await;

        let mut found = Vec::new();
        for object in objects {
            let census = census.get(&object.oid).copied().unwrap_or_default();
            let availability = match (by_record(&object), records.get(&object.oid)) {
                (Some(availability), _) => availability,
                (None, Some(record)) => self.judge_recorded(record, census, access),
                (None, None) => self.judge_unrecorded(object, census, access).await?,
            };
            found.push((object, availability));
        }
        let is_forgotten = |(object, availability): &(LfsObject, Availability)| {
            matches!(availability, Availability::Stored(_)) && !records.contains_key(&object.oid)
        };
        if found.iter().any(is_forgotten) {
            best_effort(lfs::request_comparison(&self.db, self.id)).await;
        }
        Ok(found)
    }

    /// A client that is told not to upload relies on the object as on one that it has uploaded.
    fn judge_recorded(&self, record: &LfsRecord, census: Census, access: Access) -> Availability {
        let is_stored = match access {
            Access::Read => census.copies > 0,
            Access::Write | Access::Admin => {
                record.state == LfsState::Intact && census.copies >= self.replicas.quorum()
            }
        };
        if is_stored { Availability::Stored(record.size) } else { Availability::Damaged }
    }

    async fn judge_unrecorded(
        &self,
        object: LfsObject,
        census: Census,
        access: Access,
    ) -> Result<Availability, GitError> {
        let quorum = self.replicas.quorum();
        if census.purge_markers >= quorum {
            return Ok(Availability::Purged);
        }
        // An upload records the object.
        if access != Access::Read {
            return Ok(Availability::Absent);
        }
        if census.copies >= quorum {
            return Ok(Availability::Stored(census.size));
        }
        if let Some(former) = self.store.external()
            && let Some(size) = former.size(self.id, &object.oid).await?
        {
            return Ok(Availability::Stored(size));
        }
        if census.copies + census.unknown >= quorum {
            let message = "too few replicas are available to find the object; try again later";
            return Err(GitError::Unavailable(message.to_owned()));
        }
        Ok(Availability::Absent)
    }

    pub(super) async fn download_replicated(
        &self,
        client: &Client,
        object: LfsObject,
        offset: u64,
        record: Option<LfsRecord>,
    ) -> Result<ByteStream, GitError> {
        // The move deletes this copy only after the replicas have theirs.
        let mut former_error = None;
        if let Some(former) = self.store.external()
            && !record.as_ref().is_some_and(|record| record.is_replicated)
        {
            match self.external(former).download(object, offset, None).await {
                Ok(body) => return Ok(body),
                Err(error) => former_error = Some(error),
            }
        }
        if record.is_none() {
            let found =
                self.look_up_replicated(vec![object], Access::Read, &HashMap::new()).await?;
            if !matches!(found[..], [(_, Availability::Stored(_))]) {
                return Err(GitError::NotFound);
            }
        }

        let (body, lacking) = self.replicas.download(client, object, offset).await;
        let is_expected = |record: &LfsRecord| {
            record.is_replicated && record.state == LfsState::Intact && record.size == object.size
        };
        for fileserver in lacking.into_iter().filter(|_| record.as_ref().is_some_and(is_expected)) {
            best_effort(copies::record_missing(&self.db, self.id, fileserver, &[object.oid])).await;
        }
        body.map_err(|error| match (GitError::from(error), former_error) {
            (GitError::NotFound, Some(error)) | (error, _) => error,
        })
    }
}
