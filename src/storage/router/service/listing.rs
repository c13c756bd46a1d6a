//! Lists the repositories that a client may read, of one owner or of all.
//!
//! A request examines a bounded number of names, so a page can be short or empty although more
//! follow. Only the ranges that the client's patterns can match are read.

use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use trued_db::Database;
use trued_db::access::secrets::{self, Secret};
use trued_db::storage::owners;
use trued_db::storage::repositories::{self, RepositorySummary};
use trued_model::ByteSize;
use trued_model::fleet::is_repository_name;
use trued_model::permissions::matches_glob;
use trued_model::request_counts::RequestOutcome;
use trued_model::wire::content::{Page, Paged};
use trued_runtime::random;

use super::scan_limits::{FORGE_BATCH, MATCHED_BATCH, MAX_FORGE_QUESTIONS, MAX_MATCHED_NAMES};
use super::{
    ConcurrencyLimits, ContentError, GitError, RejectionCounter, RepositoryInfo, log_denial,
};
use crate::authorize::{Access, AuthDecision, AuthTarget, Authorizer, ClientCredentials};

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ListOrder {
    pub by: SortKey,
    pub is_descending: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SortKey {
    /// Bytewise.
    #[default]
    Name,
    Created,
    Pushed,
}

#[derive(Debug, Clone)]
pub struct ListRequest {
    /// Selects the names that start with this and a slash. `None` selects all that a token covers.
    pub owner: Option<String>,
    pub order: ListOrder,
    pub credentials: Option<ClientCredentials>,
    pub address: IpAddr,
    /// A name or a cursor, from which `page` counts.
    pub after: Option<String>,
    pub page: Page,
    /// Replaces the page's limit, unless each name costs a question to the forge.
    pub counting_limit: usize,
}

#[derive(Debug)]
pub struct RepositoryList {
    pub found: Paged<RepositoryInfo>,
    pub key: CursorKey,
}

/// Signs the names at which a scan may start, even once their repositories are gone. A client that
/// could start it anywhere could find a hidden name by bisection, from whether the scan reaches a
/// given repository.
pub struct CursorKey([u8; 32]);

impl fmt::Debug for CursorKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CursorKey").finish_non_exhaustive()
    }
}

impl CursorKey {
    /// Returns the cursor after a name that the client may read.
    pub fn cursor(&self, name: &str) -> String {
        format!("{name}:{}", self.sign(name))
    }

    fn sign(&self, name: &str) -> blake3::Hash {
        blake3::keyed_hash(&self.0, name.as_bytes())
    }

    /// Returns the name in a cursor, and whether this key signed it.
    fn verify<'a>(&self, cursor: &'a str) -> (&'a str, bool) {
        let (name, signature) = cursor.rsplit_once(':').unwrap_or_default();
        blake3::Hash::from_hex(signature)
            .map_or((cursor, false), |signature| (name, signature == self.sign(name)))
    }
}

/// Serves listings, which concern no single repository and so bypass the service's layers.
pub struct RepositoryLister {
    database: Database,
    authorizer: Arc<Authorizer>,
    limits: Arc<ConcurrencyLimits>,
    rejections: Arc<RejectionCounter>,
}

impl fmt::Debug for RepositoryLister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepositoryLister").finish_non_exhaustive()
    }
}

impl RepositoryLister {
    pub(crate) fn new(
        database: Database,
        authorizer: Arc<Authorizer>,
        limits: Arc<ConcurrencyLimits>,
        rejections: Arc<RejectionCounter>,
    ) -> Self {
        Self { database, authorizer, limits, rejections }
    }

    pub async fn list(&self, request: ListRequest) -> Result<RepositoryList, ContentError> {
        let listed = tokio::time::timeout(TIMEOUT, self.authorize_and_list(&request));
        let result = listed.await.unwrap_or_else(|_| {
            Err(ContentError::Unavailable("the listing timed out: try again".to_owned()))
        });
        self.record(
            result,
            request.credentials.as_ref(),
            request.address,
            request.owner.as_deref().unwrap_or_default(),
        )
    }

    /// Returns the name of the client's user. Like a listing, it concerns no single repository.
    pub async fn user(
        &self,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> Result<String, ContentError> {
        let result = self.identify(credentials.ok_or(GitError::Unauthenticated)?, address).await;
        self.record(result, credentials, address, "")
    }

    /// Returns what an owner stores, if the client is an admin of the owner's repositories.
    pub async fn usage(
        &self,
        owner: &str,
        credentials: &ClientCredentials,
        address: IpAddr,
    ) -> Result<Option<ByteSize>, ContentError> {
        let result = self.authorize_and_measure(owner, credentials, address).await;
        self.record(result, Some(credentials), address, owner)
    }

    async fn authorize_and_measure(
        &self,
        owner: &str,
        credentials: &ClientCredentials,
        address: IpAddr,
    ) -> Result<Option<ByteSize>, ContentError> {
        let _permit = self.begin_authorization(address)?;
        if owner.contains('/') || !is_repository_name(&format!("{owner}/-")) {
            return Ok(None);
        }
        // Only a wildcard matches this character, and it then matches any name.
        let target = AuthTarget { name: &format!("{owner}/*"), id: None };
        match self.authorizer.authorize(Access::Admin, target, Some(credentials), address).await {
            AuthDecision::Allowed(_) => Ok(Some(owners::usage(&self.database, owner).await?)),
            AuthDecision::Unavailable => Err(authorizer_unavailable()),
            AuthDecision::Hidden
            | AuthDecision::UpstreamOnly(_)
            | AuthDecision::ReadOnly
            | AuthDecision::Unauthenticated => Ok(None),
        }
    }

    fn begin_authorization(&self, address: IpAddr) -> Result<impl Send, ContentError> {
        let permit = self.limits.begin_authorization(address);
        permit.map_err(|reached| ContentError::Overloaded(reached.to_string()))
    }

    async fn identify(
        &self,
        credentials: &ClientCredentials,
        address: IpAddr,
    ) -> Result<String, ContentError> {
        let _permit = self.begin_authorization(address)?;
        self.name_user(credentials, address).await
    }

    async fn name_user(
        &self,
        credentials: &ClientCredentials,
        address: IpAddr,
    ) -> Result<String, ContentError> {
        match self.authorizer.identify(credentials, address).await {
            AuthDecision::Allowed(allowance) => Ok(allowance.user),
            AuthDecision::Hidden | AuthDecision::UpstreamOnly(_) | AuthDecision::ReadOnly => {
                let message = "the external authorizer names no user without a repository";
                Err(GitError::Forbidden(message.to_owned()).into())
            }
            AuthDecision::Unauthenticated => Err(GitError::Unauthenticated.into()),
            AuthDecision::Unavailable => Err(authorizer_unavailable()),
        }
    }

    /// Counts and logs a result, as the service's layers would.
    fn record<T>(
        &self,
        result: Result<T, ContentError>,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
        owner: &str,
    ) -> Result<T, ContentError> {
        match &result {
            Ok(_) => self.rejections.count(Access::Read, RequestOutcome::Served, ""),
            Err(ContentError::Git(GitError::Unauthenticated)) if credentials.is_none() => {}
            Err(error) => {
                if *error == ContentError::Git(GitError::Unauthenticated) {
                    let reason = "the credentials are not valid";
                    log_denial(address, owner, Access::Read, reason);
                }
                self.rejections.count(Access::Read, error.outcome(), &error.to_string());
            }
        }
        result
    }

    async fn authorize_and_list(
        &self,
        request: &ListRequest,
    ) -> Result<RepositoryList, ContentError> {
        // The whole request is authorization, and its user need not be known.
        let _permit = self.begin_authorization(request.address)?;
        let credentials = request.credentials.as_ref();
        let patterns = self.authorizer.readable_patterns(credentials, request.address).await;
        let directory = if let Some(owner) = &request.owner {
            let probe = format!("{owner}/-");
            if !is_repository_name(&probe) {
                return Err(GitError::NotFound.into());
            }
            // Verifies the credentials in the same way whether or not the owner has repositories.
            self.may_read(request, AuthTarget { name: &probe, id: None }).await?;
            format!("{owner}/")
        } else {
            let credentials = credentials.ok_or(GitError::Unauthenticated)?;
            let user = self.name_user(credentials, request.address).await?;
            // An external authorizer cannot be asked about the whole fleet.
            if patterns.is_some() { String::new() } else { format!("{user}/") }
        };

        if request.after.as_ref().is_some_and(|name| name.contains(char::is_control)) {
            return Err(ContentError::Invalid("after must be a repository's name".to_owned()));
        }
        let new_key = random::secret()
            .map_err(|error| ContentError::Unavailable(format!("cannot create a key: {error}")))?;
        let key = CursorKey(secrets::ensure(&self.database, Secret::ListCursor, new_key).await?);
        let budget = if patterns.is_some() { MAX_MATCHED_NAMES } else { MAX_FORGE_QUESTIONS };
        let patterns = patterns.as_deref();
        if request.order == ListOrder::default() {
            let found = self.scan(request, &directory, patterns, &key, budget).await?;
            return Ok(RepositoryList { found, key });
        }

        // The times are not indexed, so that a push updates no index.
        let page = Page { skip: 0, limit: usize::MAX };
        let whole =
            ListRequest { after: None, page, counting_limit: usize::MAX, ..request.clone() };
        let all = self.scan(&whole, &directory, patterns, &key, budget).await?;
        if all.has_more {
            return Err(ContentError::TooLarge(format!(
                "only the order full_name, ascending, works for more than {budget} repositories"
            )));
        }
        let mut items = all.items;
        items.sort_by_key(|info| match request.order.by {
            SortKey::Name => None,
            SortKey::Created => info.created_at,
            SortKey::Pushed => info.pushed_at.or(info.created_at),
        });
        if request.order.is_descending {
            items.reverse();
        }
        items.drain(..request.page.skip.min(items.len()));
        Ok(RepositoryList { found: Paged { items, has_more: false }, key })
    }

    /// Examines about `budget` names.
    async fn scan(
        &self,
        request: &ListRequest,
        directory: &str,
        patterns: Option<&[String]>,
        key: &CursorKey,
        mut budget: usize,
    ) -> Result<Paged<RepositoryInfo>, ContentError> {
        let batch = if patterns.is_some() { MATCHED_BATCH } else { FORGE_BATCH };
        let (after, is_signed) = key.verify(request.after.as_deref().unwrap_or_default());
        let limit = if patterns.is_some() { request.counting_limit } else { request.page.limit };
        let mut skip = request.page.skip;
        let mut examined = if is_signed { after.to_owned() } else { String::new() };
        let mut items = Vec::new();

        for mut range in name_ranges(directory, patterns) {
            loop {
                range.start = range.start.max(successor(&examined));
                if range.is_empty() {
                    break;
                }
                if budget == 0 {
                    return Ok(Paged { items, has_more: true });
                }

                let rows = repositories::summaries(&self.database, &range, batch).await?;
                let is_last_batch = rows.len() < batch as usize;
                budget = budget.saturating_sub(rows.len());
                let readable = self.readable(request, patterns, &rows).await?;
                for (row, is_readable) in rows.into_iter().zip(readable) {
                    examined.clone_from(&row.name);
                    if !is_readable || row.name.as_str() <= after {
                        continue;
                    }
                    if skip > 0 {
                        skip -= 1;
                    } else if items.len() < limit {
                        items.push(RepositoryInfo::from(row));
                    } else {
                        return Ok(Paged { items, has_more: true });
                    }
                }
                if is_last_batch {
                    break;
                }
            }
        }
        Ok(Paged { items, has_more: false })
    }

    async fn readable(
        &self,
        request: &ListRequest,
        patterns: Option<&[String]>,
        rows: &[RepositorySummary],
    ) -> Result<Vec<bool>, ContentError> {
        if let Some(patterns) = patterns {
            let is_match = |row: &RepositorySummary| {
                patterns.iter().any(|pattern| matches_glob(pattern.as_bytes(), row.name.as_bytes()))
            };
            return Ok(rows.iter().map(is_match).collect());
        }
        let questions: Vec<_> = rows
            .iter()
            .map(|row| self.may_read(request, AuthTarget { name: &row.name, id: Some(row.id) }))
            .collect();
        try_join_all(questions).await
    }

    async fn may_read(
        &self,
        request: &ListRequest,
        target: AuthTarget<'_>,
    ) -> Result<bool, ContentError> {
        let credentials = request.credentials.as_ref();
        match self.authorizer.authorize(Access::Read, target, credentials, request.address).await {
            AuthDecision::Allowed(_) => Ok(true),
            AuthDecision::Hidden | AuthDecision::UpstreamOnly(_) | AuthDecision::ReadOnly => {
                Ok(false)
            }
            AuthDecision::Unauthenticated => Err(GitError::Unauthenticated.into()),
            AuthDecision::Unavailable => Err(authorizer_unavailable()),
        }
    }
}

fn authorizer_unavailable() -> ContentError {
    ContentError::Unavailable("the authorization service is unavailable".to_owned())
}

/// Returns a bound just above `name`. No name contains a control character.
fn successor(name: &str) -> String {
    format!("{name}\u{1}")
}

/// Returns ranges that contain the names in `directory` which can match, ordered by their start.
/// They may overlap.
fn name_ranges(directory: &str, patterns: Option<&[String]>) -> Vec<Range<String>> {
    let below = |prefix: &str| prefix.to_owned()..format!("{prefix}{}", char::MAX);
    let Some(patterns) = patterns else { return vec![below(directory)] };
    let mut ranges: Vec<_> = patterns
        .iter()
        .filter(|pattern| !pattern.contains(char::is_control))
        .filter_map(|pattern| match pattern.split_once('*') {
            None => pattern.starts_with(directory).then(|| pattern.clone()..successor(pattern)),
            Some((literal, _)) if literal.starts_with(directory) => Some(below(literal)),
            Some((literal, _)) => directory.starts_with(literal).then(|| below(directory)),
        })
        .collect();
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    ranges.dedup();
    ranges
}

#[cfg(test)]
mod tests;
