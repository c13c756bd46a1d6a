//! Finds repositories by a part of their name, by a label or by their availability.
//!
//! No index serves a part of a name, so this reads page after page for a limited time.

use std::time::Duration;

use tokio::time::Instant;
use trued_api_types::{RepositoryList, RepositoryQuery};
use trued_db::report::availability;
use trued_db::storage::repositories::by_ids;
use trued_db::topology::labels;
use trued_model::fleet::{Availability, Repository};
use trued_model::id::RepositoryId;

use super::repositories::{read_page, summarize};
use crate::error::AdminError;
use crate::state::Admin;

/// Repositories per query.
const PAGE_SIZE: i64 = 1_000;
/// After this time, no further page is read.
const TIME_LIMIT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Active,
    Removed,
    /// With this availability, or else with any but `healthy`.
    Impaired(Option<Availability>),
}

#[derive(Debug, Clone, Copy)]
pub enum Wanted<'a> {
    /// In any letter case. A clone URL stands for its repository's name.
    NamePart(&'a str),
    Label {
        key: &'a str,
        value: &'a str,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct Search<'a> {
    pub wanted: Wanted<'a>,
    pub scope: Scope,
    /// The `next` value of the previous result.
    pub after: &'a str,
    pub limit: usize,
}

#[derive(Debug)]
pub struct Found {
    pub list: RepositoryList,
    /// Whether the time ran out. Further matches may then follow a short list.
    pub is_limited: bool,
}

/// Returns the label that a text such as `tier=gold` spells, if a repository has it.
pub async fn label_in<'a>(admin: &Admin, text: &'a str) -> Result<Option<Wanted<'a>>, AdminError> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    let [key, value] = [key, value].map(str::trim);
    let first = labels::repositories_with(&admin.db, key, value, RepositoryId(0), 1).await?;
    Ok((!first.is_empty()).then_some(Wanted::Label { key, value }))
}

pub async fn find(admin: &Admin, search: Search<'_>) -> Result<Found, AdminError> {
    let deadline = Instant::now() + TIME_LIMIT;
    let mut matches = Vec::new();
    let mut after = search.after.to_owned();
    let mut next = loop {
        let (page, next) = search.read(admin, after).await?;
        matches.extend(search.select(admin, page).await?);
        match next {
            Some(next) if matches.len() <= search.limit && Instant::now() < deadline => {
                after = next;
            }
            next => break next,
        }
    };
    let is_limited = next.is_some() && matches.len() <= search.limit;
    if matches.len() > search.limit {
        matches.truncate(search.limit);
        next = matches.last().map(|last| match (search.wanted, search.scope) {
            (Wanted::NamePart(_), Scope::Active) => last.name.clone(),
            _ => last.id.to_string(),
        });
    }
    Ok(Found { list: summarize(admin, matches, next).await?, is_limited })
}

impl Search<'_> {
    /// Returns the next candidates, and the cursor behind them if there may be more.
    async fn read(
        self,
        admin: &Admin,
        after: String,
    ) -> Result<(Vec<Repository>, Option<String>), AdminError> {
        let Wanted::Label { key, value } = self.wanted else {
            let under_replicated = matches!(self.scope, Scope::Impaired(_));
            let removed = self.scope == Scope::Removed;
            let query =
                RepositoryQuery { after, limit: Some(PAGE_SIZE), under_replicated, removed };
            return read_page(admin, &query).await;
        };
        let after = RepositoryId(after.parse().unwrap_or(0));
        let ids = labels::repositories_with(&admin.db, key, value, after, PAGE_SIZE).await?;
        let mut page = by_ids(&admin.db, &ids).await?;
        page.retain(|repository| repository.removed_at.is_some() == (self.scope == Scope::Removed));
        page.sort_by_key(|repository| repository.id);
        Ok((page, ids.last().map(ToString::to_string)))
    }

    async fn select(
        self,
        admin: &Admin,
        mut page: Vec<Repository>,
    ) -> Result<Vec<Repository>, AdminError> {
        if let Wanted::NamePart(text) = self.wanted {
            let part = name_in(admin, text).to_lowercase();
            page.retain(|repository| repository.name.to_lowercase().contains(&part));
        }
        if let Scope::Impaired(only) = self.scope {
            let ids: Vec<_> = page.iter().map(|repository| repository.id).collect();
            let found = availability::of(&admin.db, &ids).await?;
            let is_wanted = |has: &Availability| {
                only.map_or(*has != Availability::Healthy, |only| *has == only)
            };
            page.retain(|repository| found.get(&repository.id).is_some_and(is_wanted));
        }
        Ok(page)
    }
}

/// Strips what surrounds the name in a clone URL.
pub fn name_in(admin: &Admin, text: &str) -> String {
    let bases = [&admin.clone_base, &admin.ssh_base].into_iter().filter(|base| !base.is_empty());
    let path = bases.into_iter().find_map(|base| text.strip_prefix(base.as_str()));
    let name = path.map_or_else(
        || text.into(),
        |path| percent_encoding::percent_decode_str(path.trim_matches('/')).decode_utf8_lossy(),
    );
    name.strip_suffix(".git").unwrap_or(&name).to_owned()
}
