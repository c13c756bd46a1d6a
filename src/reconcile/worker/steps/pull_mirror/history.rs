//! Compares what a pull has fetched with the mirror's history, before any ref moves.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::Context as _;
use trued_db::Database;
use trued_db::serving::routing;
use trued_db::storage::mirrors::{Mirror, holds};
use trued_model::branch_rules::RuleVerdict;
use trued_model::checksum::RefTarget;
use trued_model::client::Client;
use trued_model::humanize::{format_count, truncate};
use trued_model::id::RepositoryId;
use trued_model::mirror::{MirrorHold, without_refs};
use trued_model::push::RefListing;
use trued_model::wire::content::{Answer, ContentQuery, ObjectQuery};
use trued_model::wire::push::RefCommand;
use trued_replication::content::query_any;

use super::cache::MirrorCache;
use crate::Worker;

const DENIED: &str = "the upstream refuses pulls, so its tokens cannot read the mirror: check the \
    stored credentials, or run `trued repo remove` if it is gone";
const GONE: &str = "the upstream lacks the repository, has moved it out of the prefix, or hides it \
    from the stored credentials; the copy stays until `trued repo remove`";
pub(super) const EMPTIED: &str = "the upstream was found empty, so its tokens cannot read the \
    mirror until `trued mirror accept` or `trued repo remove`";
pub(super) const UNRELATED: &str = "the upstream's history was replaced, so its tokens cannot read the \
    mirror until `trued mirror accept` or `trued repo remove`";
/// A replica that takes longer to find one commit counts as lacking it, which is the safe side.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Characters of the names of kept refs in a reason.
const MAX_NAMES_LEN: usize = 200;

pub(super) struct Review<'a> {
    pub(super) worker: &'a Worker,
    pub(super) mirror: &'a Mirror,
    pub(super) cache: &'a MirrorCache,
    /// The mirror's tips that the copy has.
    pub(super) known: &'a [String],
}

impl Review<'_> {
    /// Puts the mirror on hold if the upstream, whose refs are at `tips`, shares no commit with it.
    pub(super) async fn check_identity(
        &self,
        current: &RefListing,
        tips: &[String],
    ) -> anyhow::Result<()> {
        let Self { worker, mirror, cache, known } = *self;
        let old_tips: HashSet<_> = known.iter().collect();
        // A history that adds no root continues the old one.
        if mirror.accepted
            || current.refs.is_empty()
            || tips.iter().any(|tip| old_tips.contains(tip))
            || cache.roots(tips, known).await?.is_empty()
        {
            return Ok(());
        }

        // A new copy lacks the tips that the upstream has rewritten, so ask a replica.
        let db = &worker.database;
        let route = routing::by_name(db, &mirror.name, &mirror.name).await?;
        let route = route.context("the mirror was renamed during the pull")?;
        for root in cache.roots(tips, &[]).await? {
            let commit = ObjectQuery::Commit { commit: root.as_str().into(), files: None };
            let query = ContentQuery::Objects(commit);
            let client = Client::default();
            let answer = query_any(&worker.agents, &route, &client, &query, QUERY_TIMEOUT).await;
            if matches!(answer, Some(Answer::Commit { .. })) {
                return Ok(());
            }
        }
        Ok(holds::set(db, mirror.repository_id, MirrorHold::Replaced, Some(UNRELATED)).await?)
    }

    /// Removes the commands that a branch rule refuses, and describes them if there are any.
    pub(super) async fn keep_protected(
        &self,
        commands: &mut Vec<RefCommand>,
    ) -> anyhow::Result<Option<String>> {
        let Self { worker, mirror, cache, known } = *self;
        if !mirror.protected || mirror.accepted {
            return Ok(None);
        }
        let rules = worker.coordinator.rules_for(mirror.repository_id).await?;
        let known: HashSet<_> = known.iter().collect();
        let mut kept = Vec::new();
        for command in &*commands {
            let is_allowed = match (rules.check_history(command), &command.old, &command.new) {
                (RuleVerdict::Allowed, ..) => true,
                (
                    RuleVerdict::FastForwardOnly { .. },
                    Some(RefTarget::Object(old)),
                    Some(RefTarget::Object(new)),
                ) => known.contains(old) && cache.is_ancestor(old, new).await?,
                _ => false,
            };
            kept.extend((!is_allowed).then(|| command.name.clone()));
        }
        if kept.is_empty() {
            return Ok(None);
        }
        without_refs(commands, &kept);
        let names: Vec<_> = kept.iter().map(ToString::to_string).collect();
        Ok(Some(format!(
            "by policy, branch rules keep {} that the upstream has rewritten or deleted ({}) until \
             `trued mirror accept`",
            format_count(kept.len(), "ref"),
            truncate(&names.join(", "), MAX_NAMES_LEN)
        )))
    }
}

/// Records in which way the upstream has refused a pull. One hold is set before the other ends.
pub(super) async fn hold_denied(
    db: &Database,
    id: RepositoryId,
    is_gone: bool,
) -> trued_db::Result<()> {
    if is_gone {
        holds::set(db, id, MirrorHold::Gone, Some(GONE)).await?;
        holds::set(db, id, MirrorHold::Denied, None).await
    } else {
        holds::set(db, id, MirrorHold::Denied, Some(DENIED)).await?;
        holds::set(db, id, MirrorHold::Gone, None).await
    }
}

/// Records what remains after a pull has succeeded. `kept` describes the refs that it has left.
pub(super) async fn end_holds(
    db: &Database,
    mirror: &Mirror,
    kept: Option<&str>,
) -> trued_db::Result<()> {
    let id = mirror.repository_id;
    if mirror.holds.is_none() && kept.is_none() {
        return Ok(());
    }
    holds::set(db, id, MirrorHold::Rule, kept).await?;
    holds::set(db, id, MirrorHold::Denied, None).await?;
    holds::set(db, id, MirrorHold::Gone, None).await?;
    if mirror.accepted {
        holds::set(db, id, MirrorHold::Replaced, None).await?;
    }
    Ok(())
}
