//! A repository's branches and latest commits, read from its replicas.

use trued_model::Timestamp;
use trued_model::wire::content::{Answer, ContentQuery, HistoryFilter, ObjectQuery, Page};
use trued_model::wire::push::RefName;

use crate::Admin;
use crate::content::BRANCH_PREFIX;

const MAX_BRANCHES: usize = 50;
const MAX_COMMITS: usize = 20;

/// What a repository contains. A list is `None` if no replica provided it.
#[derive(Debug, Default)]
pub struct ContentOverview {
    /// The default branch, and then the first others by name.
    pub branches: Option<Vec<BranchSummary>>,
    pub has_more_branches: bool,
    /// The latest commits of the default branch.
    pub commits: Option<Vec<CommitSummary>>,
}

#[derive(Debug)]
pub struct BranchSummary {
    /// Without `refs/heads/`.
    pub name: String,
    pub commit: String,
    pub is_default: bool,
}

#[derive(Debug)]
pub struct CommitSummary {
    pub id: String,
    /// The first line of the message.
    pub subject: String,
    pub author: String,
    pub committed_at: Timestamp,
}

/// Reads the overview of the repository with this name.
pub async fn read(admin: &Admin, name: &str) -> ContentOverview {
    let first = |limit| Page { skip: 0, limit };
    let history = ObjectQuery::History {
        commit: "HEAD".into(),
        filter: HistoryFilter::default(),
        page: first(MAX_COMMITS),
    };
    let branches = ContentQuery::Refs { prefix: BRANCH_PREFIX.into(), page: first(MAX_BRANCHES) };
    let (head, branches, history) = futures::future::join3(
        admin.storage.query(name, ContentQuery::Ref(RefName(b"HEAD".to_vec()))),
        admin.storage.query(name, branches),
        admin.storage.query(name, ContentQuery::Objects(history)),
    )
    .await;

    let commits = history.and_then(summarize_history);
    let Some(Answer::Refs(listed)) = branches else {
        return ContentOverview { commits, ..ContentOverview::default() };
    };
    let default = match head {
        Some(Answer::Ref(head)) => head.target.map(|target| (target, head.id)),
        _ => None,
    };
    let default_name = default.as_ref().map(|(name, _)| name.clone());
    let others = listed.items.into_iter().map(|entry| (entry.name, entry.id));
    let others = others.filter(|(name, _)| Some(name) != default_name.as_ref());
    let branches = default.into_iter().chain(others).map(|(name, commit)| {
        let short = name.0.strip_prefix(BRANCH_PREFIX.as_bytes()).unwrap_or(&name.0);
        let is_default = Some(&name) == default_name.as_ref();
        BranchSummary { name: String::from_utf8_lossy(short).into_owned(), commit, is_default }
    });
    let branches = Some(branches.collect());
    ContentOverview { branches, has_more_branches: listed.has_more, commits }
}

fn summarize_history(answer: Answer) -> Option<Vec<CommitSummary>> {
    let commits = match answer {
        Answer::History(page) => page.items,
        // The default branch does not exist yet.
        Answer::NotFound(_) => Vec::new(),
        _ => return None,
    };
    let summaries = commits.into_iter().map(|commit| CommitSummary {
        id: commit.id,
        subject: commit.message.lines().next().unwrap_or_default().to_owned(),
        author: commit.author.name,
        committed_at: commit.committer.time,
    });
    Some(summaries.collect())
}
