//! Reads the API's paginated lists.

use super::ApiClient;
use trued_api_types::operation::{Operation, encoding};
use trued_api_types::{
    AuditList, InterruptedImportList, LaggingReplicaList, MirrorList, PageQuery, PushList,
    RepositoryList, RevisionList, SshKeyList, TokenList,
};

/// A response that holds part of a list.
pub trait Page {
    type Cursor;

    /// Returns `None` on the last page.
    fn next_cursor(&self) -> Option<Self::Cursor>;

    fn entry_count(&self) -> usize;

    /// Adds the entries of the following page, and takes its cursor and time.
    fn append(&mut self, later: Self);
}

/// Implements [`Page`], given the type of the `next` cursor and the field with the entries.
macro_rules! impl_page {
    ($list:ty, $cursor:ty, $entries:ident) => {
        impl Page for $list {
            type Cursor = $cursor;

            fn next_cursor(&self) -> Option<$cursor> {
                self.next.as_ref().map(ToOwned::to_owned)
            }

            fn entry_count(&self) -> usize {
                self.$entries.len()
            }

            fn append(&mut self, later: Self) {
                let earlier = std::mem::replace(self, later);
                let added = std::mem::replace(&mut self.$entries, earlier.$entries);
                self.$entries.extend(added);
            }
        }
    };
}

impl_page!(AuditList, i64, changes);
impl_page!(InterruptedImportList, String, imports);
impl_page!(LaggingReplicaList, String, replicas);
impl_page!(MirrorList, String, mirrors);
impl_page!(PushList, i64, pushes);
impl_page!(RepositoryList, String, repositories);
impl_page!(RevisionList, i64, revisions);
impl_page!(SshKeyList, String, keys);
impl_page!(TokenList, String, tokens);

/// Joins pages until the list ends or has `limit` entries. `limit` must be positive.
///
/// `fetch` receives the cursor, which is `None` for the first page, and the number of entries that
/// are still wanted.
pub async fn collect<P, F>(
    limit: usize,
    fetch: impl Fn(Option<P::Cursor>, i64) -> F,
) -> anyhow::Result<P>
where
    P: Page,
    F: Future<Output = anyhow::Result<P>>,
{
    let wanted = |count: usize| i64::try_from(limit - count).unwrap_or(i64::MAX);
    let mut all = fetch(None, wanted(0)).await?;
    // A filtered page can be short or empty although more follow.
    while all.entry_count() < limit {
        let Some(cursor) = all.next_cursor() else { break };
        let page = fetch(Some(cursor), wanted(all.entry_count())).await?;
        all.append(page);
    }
    Ok(all)
}

impl ApiClient {
    /// Reads every page of a list that has no filter.
    pub async fn list_all<O, P>(&self, operation: O) -> anyhow::Result<P>
    where
        O: Operation<Encoding = encoding::Query, Request = PageQuery, Response = P> + Copy,
        P: Page<Cursor = String>,
    {
        let fetch = |after: Option<String>, _: i64| {
            let query = PageQuery { after: after.unwrap_or_default(), limit: None };
            async move { self.call_with(operation, &query).await }
        };
        collect(usize::MAX, fetch).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::Timestamp;

    #[tokio::test]
    async fn follows_empty_pages_and_keeps_the_last_time() {
        let fetch = |cursor: Option<i64>, _: i64| {
            let number = cursor.unwrap_or(0);
            let now = Timestamp::from_millis(number);
            let next = (number < 2).then_some(number + 1);
            std::future::ready(anyhow::Ok(AuditList { now, changes: Vec::new(), next }))
        };
        let all: AuditList = collect(1, fetch).await.unwrap();
        assert_eq!(all.now, Timestamp::from_millis(2));
        assert_eq!(all.next, None);
    }
}
