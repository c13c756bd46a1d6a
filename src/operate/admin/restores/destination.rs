//! Applies a worker's restore through the same operations that the API calls, so that the same
//! checks apply and the audit log names the admin.

use crate::content::{compare, imports, lfs, purges, recovery, repositories};
use crate::error::{AdminError, ErrorKind};
use crate::fleet::labels;
use crate::policy_recovery;
use crate::state::Admin;
use futures::{StreamExt as _, stream};
use std::collections::BTreeSet;
use trued_api_types::{
    CompareQuery, ImportQuery, LabelRequest, LfsUploadQuery, MAX_PAGE_SIZE, RepositoryQuery,
    RestorePolicyRequest,
};
use trued_backup::restore::Destination;
use trued_backup::scratch::ScratchRepository;
use trued_model::Timestamp;
use trued_model::backup_restore::{ExistingRepository, RestoreOptions};
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::operator::Operator;
use trued_model::record::RepositoryRecord;
use trued_object_store::lfs::LfsObject;
use trued_runtime::body::ByteStream;

pub(super) struct AdminDestination {
    pub(super) admin: Admin,
    pub(super) operator: Operator,
    pub(super) options: RestoreOptions,
}

impl Destination for AdminDestination {
    fn is_outage(error: &anyhow::Error) -> bool {
        error.downcast_ref::<AdminError>().is_some_and(|error| error.kind == ErrorKind::Unavailable)
    }

    async fn find(&self, name_or_id: &str) -> anyhow::Result<Option<ExistingRepository>> {
        let found = if_found(repositories::show(&self.admin, name_or_id.to_owned()).await)?;
        Ok(found.map(ExistingRepository::from))
    }

    async fn removed_names(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        let mut next = Some(String::new());
        while let Some(after) = next {
            let limit = Some(MAX_PAGE_SIZE);
            let query = RepositoryQuery { after, limit, removed: true, under_replicated: false };
            let page = repositories::list(&self.admin, query).await?;
            names.extend(page.repositories.into_iter().map(|repository| repository.name));
            next = page.next;
        }
        Ok(names)
    }

    async fn purged_at(&self, id: RepositoryId) -> anyhow::Result<Option<Timestamp>> {
        let purge = if_found(purges::progress(&self.admin, id.to_string()).await)?;
        Ok(purge.map(|purge| purge.requested_at))
    }

    async fn has_refs(
        &self,
        name: &str,
        object_format: ObjectFormat,
        refs: Vec<u8>,
    ) -> anyhow::Result<bool> {
        let query = CompareQuery { object_format };
        Ok(compare::compare(&self.admin, name.to_owned(), query, body_of(refs)).await?.same)
    }

    async fn import(
        &self,
        copy: &ScratchRepository,
        object_format: ObjectFormat,
        record: &RepositoryRecord,
    ) -> anyhow::Result<()> {
        let (refs, bytes) = copy.describe(object_format).await?;
        let record_text = serde_json::to_vec(record)?;
        let ref_list = refs.to_text();
        let query = ImportQuery {
            object_format,
            refs: ref_list.len(),
            record: Some(record_text.len()),
            bytes,
            replication_factor: self.options.replicas.or(Some(record.replication_factor)),
            labels: ImportQuery::encode_labels(&record.labels),
            ignore_storage_limit: true,
            avoid: None,
            reason: self.options.reason.clone(),
            dry_run: self.options.dry_run,
        };
        let head = &[record_text, ref_list].concat();
        let refs = &refs;

        let send = |query: ImportQuery| async move {
            let mut body = body_of(head.clone());
            if !query.dry_run {
                let pack = copy.pack(refs).await?;
                body = body.chain(pack).boxed();
            }
            let name = record.name.clone();
            let import = imports::import(&self.admin, self.operator.clone(), name, query, body);
            anyhow::Ok(Box::pin(import).await?)
        };
        query.send_repeatedly(send, avoid_of).await.map(drop)
    }

    async fn add_labels(&self, name: &str, set: Labels) -> anyhow::Result<()> {
        let request = LabelRequest {
            names: vec![name.to_owned()],
            set,
            remove: BTreeSet::new(),
            confirm: None,
            reason: self.options.reason.clone(),
            dry_run: self.options.dry_run,
        };
        labels::change_repositories(&self.admin, self.operator.clone(), request).await?;
        Ok(())
    }

    async fn upload_lfs(
        &self,
        name: &str,
        object: &LfsObject,
        restored_from: RepositoryId,
        body: ByteStream,
    ) -> anyhow::Result<()> {
        let query = LfsUploadQuery {
            oid: object.oid.to_string(),
            size: object.size,
            restored_from: Some(restored_from.0),
        };
        lfs::upload(&self.admin, self.operator.clone(), name.to_owned(), query, body).await?;
        Ok(())
    }

    async fn restore_policy(&self, fleet: &str, description: String) -> anyhow::Result<String> {
        let request = RestorePolicyRequest {
            fleet: fleet.to_owned(),
            description,
            allow_unauthenticated: self.options.allow_unauthenticated,
            dry_run: self.options.dry_run,
        };
        let restore = policy_recovery::restore(&self.admin, self.operator.clone(), request);
        Ok(Box::pin(restore).await?.message)
    }

    async fn finish(&self) -> anyhow::Result<Option<String>> {
        let response = recovery::finish_restore(&self.admin, self.operator.clone()).await?;
        Ok(response.changed.then_some(response.message))
    }
}

fn avoid_of(error: &anyhow::Error) -> Option<String> {
    error.downcast_ref::<AdminError>()?.avoid.clone()
}

fn if_found<T>(response: Result<T, AdminError>) -> Result<Option<T>, AdminError> {
    match response {
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn body_of(bytes: Vec<u8>) -> ByteStream {
    stream::iter([Ok(bytes.into())]).boxed()
}
