//! Runs a restore on this machine, which reads the store and sends what it finds to the API.

use crate::args::GlobalArgs;
use crate::client::{ApiClient, pages};
use crate::commands::repo::import::import_restored;
use crate::failure::{Exit, exit_code_of};
use crate::{lfs, settings};
use std::collections::BTreeSet;
use tokio::sync::mpsc::UnboundedSender;
use trued_api_types::{
    CompareQuery, CompareRefs, FinishRestore, GetPurgeProgress, GetRepository, GetStatus,
    LabelRepositories, LabelRequest, ListRepositories, MAX_PAGE_SIZE, RepositoryList,
    RepositoryQuery, RestorePolicy, RestorePolicyRequest,
};
use trued_backup::Source;
use trued_backup::restore::{self, Destination};
use trued_backup::scratch::{Scratch, ScratchRepository};
use trued_model::backup_restore::{ExistingRepository, RestoreEvent, RestoreOptions};
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::record::RepositoryRecord;
use trued_model::{ByteSize, Timestamp};
use trued_object_store::lfs::LfsObject;
use trued_runtime::body::ByteStream;

pub(super) async fn run(
    global: &GlobalArgs,
    options: &RestoreOptions,
    source: Source,
    events: UnboundedSender<RestoreEvent>,
) -> anyhow::Result<()> {
    let client = ApiClient::new(global)?;
    let git_memory = settings::git_memory(global);
    let fleet = client.call(GetStatus).await?.fleet_id;
    let scratch = Scratch { directory: std::env::temp_dir(), fleet, git_memory };
    restore::run(options, source, &scratch, &ApiDestination { client, git_memory, options }, events)
        .await
}

struct ApiDestination<'a> {
    client: ApiClient,
    git_memory: Option<ByteSize>,
    options: &'a RestoreOptions,
}

/// The client reports `not-found` as a usage error.
fn if_found<T>(response: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match response {
        Err(error) if exit_code_of(&error) == Exit::Usage => Ok(None),
        other => other.map(Some),
    }
}

impl Destination for ApiDestination<'_> {
    fn is_outage(error: &anyhow::Error) -> bool {
        exit_code_of(error) == Exit::Unreachable
    }

    async fn find(&self, name_or_id: &str) -> anyhow::Result<Option<ExistingRepository>> {
        let found = if_found(self.client.call(GetRepository::new(name_or_id)).await)?;
        Ok(found.map(ExistingRepository::from))
    }

    async fn removed_names(&self) -> anyhow::Result<BTreeSet<String>> {
        let fetch = |after: Option<String>, _: i64| {
            let query = RepositoryQuery {
                after: after.unwrap_or_default(),
                limit: Some(MAX_PAGE_SIZE),
                removed: true,
                under_replicated: false,
            };
            async move { self.client.call_with(ListRepositories, &query).await }
        };
        let removed: RepositoryList = pages::collect(usize::MAX, fetch).await?;
        Ok(removed.repositories.into_iter().map(|repository| repository.name).collect())
    }

    async fn purged_at(&self, id: RepositoryId) -> anyhow::Result<Option<Timestamp>> {
        let purge = if_found(self.client.call(GetPurgeProgress::new(id.to_string())).await)?;
        Ok(purge.map(|purge| purge.requested_at))
    }

    async fn has_refs(
        &self,
        name: &str,
        object_format: ObjectFormat,
        refs: Vec<u8>,
    ) -> anyhow::Result<bool> {
        let query = CompareQuery { object_format };
        Ok(self.client.upload(CompareRefs::new(name), &query, refs.into()).await?.same)
    }

    async fn import(
        &self,
        copy: &ScratchRepository,
        _: ObjectFormat,
        record: &RepositoryRecord,
    ) -> anyhow::Result<()> {
        import_restored(&self.client, self.git_memory, copy.path(), record, self.options).await
    }

    async fn add_labels(&self, name: &str, labels: Labels) -> anyhow::Result<()> {
        let request = LabelRequest {
            names: vec![name.to_owned()],
            set: labels,
            remove: BTreeSet::new(),
            confirm: None,
            reason: self.options.reason.clone(),
            dry_run: self.options.dry_run,
        };
        self.client.call_with(LabelRepositories, &request).await.map(drop)
    }

    async fn upload_lfs(
        &self,
        name: &str,
        object: &LfsObject,
        restored_from: RepositoryId,
        body: ByteStream,
    ) -> anyhow::Result<()> {
        lfs::upload(&self.client, name, object, Some(restored_from), body).await
    }

    async fn restore_policy(&self, fleet: &str, description: String) -> anyhow::Result<String> {
        let request = RestorePolicyRequest {
            fleet: fleet.to_owned(),
            description,
            allow_unauthenticated: self.options.allow_unauthenticated,
            dry_run: self.options.dry_run,
        };
        Ok(self.client.call_with(RestorePolicy, &request).await?.message)
    }

    async fn finish(&self) -> anyhow::Result<Option<String>> {
        let response = self.client.call(FinishRestore).await?;
        Ok(response.changed.then_some(response.message))
    }
}
