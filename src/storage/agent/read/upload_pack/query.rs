//! Decodes a content query and resolves its names, which determines its entry in the cache.
//!
//! A query for objects is cached under the IDs that its names resolve to, so the entry survives
//! pushes. A hit costs one call on a blocking thread, which reads no loose ref.

use std::sync::Arc;

use axum::body::Body;
use trued_model::id::RepositoryId;
use trued_model::traffic::Operation;
use trued_model::wire::content::{ContentQuery, GitBytes, MAX_QUERY_BYTES, ObjectQuery, Page};
use trued_model::wire::push::RefName;
use trued_model::wire::read::GitFailure;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::memory::{Account, MemoryBudget, Reservation};

use super::body::RequestBody;
use super::request::{CanonicalRequest, RequestSummary};
use super::{
    ContentEncoding, Exchange, ParsedRead, ReadInput, ReadOptions, ReadServer, ref_check_failure,
};
use crate::disk;
use crate::errors::memory_error;
use crate::read::content::names;
use crate::read::content::objects::{Resolved, Start};
use crate::read::content::refs::VisibleRefs;
use crate::replica::fetch_cache::Scope;
use crate::replica::git_dir;

/// Bytes of memory per byte of a query: its parsed form, and a copy.
const QUERY_OVERHEAD: usize = 4;

/// A query that is ready to be answered.
pub(super) struct PlannedQuery {
    pub(super) plan: Plan,
    pub(super) refs: VisibleRefs,
    pub(super) account: Account,
    /// Covers the query, and grows for its answer.
    pub(super) memory: Reservation,
}

/// What remains to be done for a query.
pub(super) enum Plan {
    Head,
    Ref(RefName),
    Refs {
        prefix: GitBytes,
        page: Page,
    },
    Tags(Page),
    Objects(Box<ObjectQuery<Resolved>>),
    /// A name resolves to nothing.
    NotFound,
    /// The names could not be resolved.
    Failed(GitFailure),
}

impl ReadServer {
    pub(super) async fn parse_query(
        &self,
        id: RepositoryId,
        options: ReadOptions,
        request: Body,
        encoding: ContentEncoding,
    ) -> Result<ParsedRead, RpcError> {
        let account = MemoryBudget::process().account(&options.client);
        let body = RequestBody::buffer(request, encoding, account.empty()).await;
        let body = body.map_err(|error| memory_error(&error))?;
        let json = body.into_prefix(MAX_QUERY_BYTES, account.empty()).await;
        let json = json.map_err(|error| memory_error(&error))?;
        let memory =
            account.reserve(json.len() * QUERY_OVERHEAD).map_err(|error| memory_error(&error))?;

        let store = Arc::clone(&self.store);
        let hidden = options.hidden_refs.clone();
        let expected = options.expected_refs;
        let (operation, canonical, planned) = disk::blocking(move || {
            let query: ContentQuery = serde_json::from_slice(&json).map_err(|error| {
                RpcError::new(RpcErrorCode::BadRequest, format!("invalid content query: {error}"))
            })?;
            let is_archive = matches!(query, ContentQuery::Objects(ObjectQuery::Archive { .. }));
            let operation = if is_archive { Operation::Archive } else { Operation::Content };
            // This also sanitizes the replica's configuration before git reads it.
            let source = git_dir::ref_source_blocking(&store, id)?;
            let refs = VisibleRefs { store, source, hidden, expected };
            let planned = PlannedQuery { plan: Plan::new(query, &refs), refs, account, memory };
            Ok((operation, planned.canonical(&json), Box::new(planned)))
        })
        .await?;

        let log =
            options.is_client_traffic().then(|| self.log.begin(id, &options.client, operation));
        Ok(ParsedRead {
            id,
            source: planned.refs.source.clone(),
            options,
            exchange: Exchange::Service,
            input: ReadInput::Query(planned),
            summary: RequestSummary { operation, side_band: false, canonical },
            log,
        })
    }
}

impl Plan {
    /// Blocks.
    fn new(query: ContentQuery, visible: &VisibleRefs) -> Self {
        match query {
            ContentQuery::Head => Self::Head,
            ContentQuery::Ref(name) => Self::Ref(name),
            ContentQuery::Refs { prefix, page } => Self::Refs { prefix, page },
            ContentQuery::Tags { page } => Self::Tags(page),
            ContentQuery::Objects(query) => {
                let format = visible.source.format;
                match visible.read(|refs| names::resolve(refs, &visible.hidden, format, query)) {
                    Ok(Some(query)) => Self::Objects(Box::new(query)),
                    Ok(None) => Self::NotFound,
                    Err(error) => Self::Failed(ref_check_failure(visible.source.id, &error)),
                }
            }
        }
    }
}

impl PlannedQuery {
    /// Returns `None` if the answer must not be cached. `request` is the query as it was sent.
    fn canonical(&self, request: &[u8]) -> Option<CanonicalRequest> {
        let (scope, text) = match &self.plan {
            Plan::Head | Plan::Ref(_) | Plan::Refs { .. } | Plan::Tags(_) => {
                // The answer may come from the ref cache, which is only as new as these refs.
                let expected = serde_json::to_vec(&self.refs.expected).ok()?;
                (Scope::Refs, [expected.as_slice(), request].concat())
            }
            Plan::Objects(query) if is_cacheable(query) => {
                // With `export-subst`, an archive can name refs, unless some are hidden.
                let names_refs = matches!(**query, ObjectQuery::Archive { .. })
                    && self.refs.hidden.patterns().is_empty();
                let scope = if names_refs { Scope::Refs } else { Scope::Objects };
                (scope, serde_json::to_vec(query).ok()?)
            }
            Plan::Objects(_) | Plan::NotFound | Plan::Failed(_) => return None,
        };
        Some(CanonicalRequest { scope, hash: blake3::hash(&text).into() })
    }
}

/// The queries of a write are not repeated, and an abbreviation's meaning depends on the refs.
fn is_cacheable(query: &ObjectQuery<Resolved>) -> bool {
    let is_of_write = match query {
        ObjectQuery::Merge { .. }
        | ObjectQuery::Apply { .. }
        | ObjectQuery::Entries { .. }
        | ObjectQuery::Directories { .. }
        | ObjectQuery::CheckEdits { .. }
        | ObjectQuery::CheckTree { .. }
        | ObjectQuery::Reachable { .. }
        | ObjectQuery::LfsPointers { .. }
        | ObjectQuery::WithPack { .. } => true,
        ObjectQuery::Preview { resolution, .. } => !resolution.files.is_empty(),
        _ => false,
    };
    !is_of_write && !has_name(query, |name| matches!(name.start, Start::Abbreviation(_)))
}

/// Returns whether any name in the query meets the condition.
pub(super) fn has_name(
    query: &ObjectQuery<Resolved>,
    condition: impl Fn(&Resolved) -> bool,
) -> bool {
    query.clone().try_map(&mut |name| if condition(&name) { Err(()) } else { Ok(()) }).is_err()
}
