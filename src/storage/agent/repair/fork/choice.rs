//! Chooses the base of a fork that cannot link a [main pack](super::main_pack).
//!
//! A base is useless to every fork that lacks one of its tips, and topic branches come and go. So a
//! new base has the *trunk*, which is the source's default branch as far as the fork reaches it,
//! and of other refs only the commits that are too heavy for a top-up.
//!
//! This choice depends only on the history, never on how a replica has packed it, so that all
//! replicas that must choose make the same one.

use std::collections::{BTreeMap, BTreeSet};

use trued_model::base::BaseSpec;
use trued_model::wire::RpcError;

use super::source::ForkSource;
use crate::replica::base::LIST_UNREACHED;
use crate::replica::git::{lines, range};

/// An object weighs one, and one more for each this many bytes of its inflated size.
const BYTES_PER_WEIGHT: u64 = 16 * 1024;
/// A top-up of this weight is light beside any base.
const LIGHT_WEIGHT: u64 = 1_000;
/// Bounds the memory for weighing a history.
const MAX_LISTED: u64 = 50_000;
/// Exceeds a list of [`MAX_LISTED`] merge commits with their parents.
const MAX_LISTING_BYTES: usize = 16 << 20;

struct Commit {
    id: String,
    parents: Vec<String>,
    /// Of itself and the objects that it is the first to reach.
    weight: u64,
}

impl ForkSource<'_> {
    /// Whether a fork with these `tips` reaches the `earlier` base, and a new one would add little.
    pub(super) async fn fits(
        &self,
        earlier: &BaseSpec,
        trunk: &BaseSpec,
        tips: &[String],
    ) -> Result<bool, RpcError> {
        let heads = self.commits_of(tips).await?;
        let arguments = [&LIST_UNREACHED[..], &["--max-count=1"]].concat();
        let revisions = range(&earlier.tips, tips);
        if !self.has_tips(earlier).await?
            || !self.git("comparing histories", &arguments, &revisions).await?.is_empty()
        {
            return Ok(false);
        }
        // Many light branches can make a heavy top-up, which a new base would leave as it is.
        Ok(self.adds_little(&heads, earlier).await?
            || self.adds_little(&self.new_base(trunk, tips).await?.tips, earlier).await?)
    }

    /// Returns the commits that `tips` name, directly or through tags, in order.
    async fn commits_of(&self, tips: &[String]) -> Result<Vec<String>, RpcError> {
        let names: Vec<String> = tips.iter().map(|tip| format!("{tip}^{{}}")).collect();
        let arguments = ["cat-file", "--buffer", "--batch-check=%(objecttype) %(objectname)"];
        let output = self.git("looking up refs", &arguments, &lines(&names)).await?;
        let commits: BTreeSet<&str> =
            output.lines().filter_map(|line| line.strip_prefix("commit ")).collect();
        Ok(commits.into_iter().map(str::to_owned).collect())
    }

    /// Returns a base of which a fork with these `refs` reaches every tip.
    pub(super) async fn new_base(
        &self,
        trunk: &BaseSpec,
        refs: &[String],
    ) -> Result<BaseSpec, RpcError> {
        let heads = &self.commits_of(refs).await?;
        let beyond = self.weigh(&[], &range(heads, &trunk.tips)).await?;
        let mut tips = if trunk.tips.iter().all(|tip| heads.binary_search(tip).is_ok()) {
            trunk.tips.clone()
        } else {
            branch_points(heads, &beyond)
        };
        let allowance = self.allowance(&tips, total_weight(&beyond)).await?;
        tips.extend(heavy_tips(&beyond, allowance));
        BaseSpec::new(trunk.family, tips)
            // A light history that is unrelated to the trunk.
            .or_else(|| BaseSpec::new(trunk.family, heads.iter().cloned()))
            .ok_or_else(|| self.error("a branch's commit is missing"))
    }

    async fn adds_little(&self, commits: &[String], base: &BaseSpec) -> Result<bool, RpcError> {
        let added = total_weight(&self.weigh(&[], &range(commits, &base.tips)).await?);
        Ok(added <= self.allowance(&base.tips, added).await?)
    }

    /// Returns the weight that is light beside a base with these `tips`: about a tenth of its own.
    /// Stops measuring once that is at least `enough`.
    async fn allowance(&self, tips: &[String], enough: u64) -> Result<u64, RpcError> {
        if enough <= LIGHT_WEIGHT || tips.is_empty() {
            return Ok(LIGHT_WEIGHT);
        }
        // Commits are far cheaper to count than objects, and have about ten objects each.
        let revisions = lines(tips);
        let limit = format!("--max-count={enough}");
        let commits = self.count(&[limit.as_str()], &revisions).await?;
        if commits == enough {
            return Ok(enough);
        }
        let files = total_weight(&self.weigh(&["--no-walk"], &revisions).await?);
        Ok(LIGHT_WEIGHT.max(commits).max(files / 10))
    }

    /// Lists the selected commits, parents first. If they have too many objects to list, each gets
    /// an equal share of their number.
    async fn weigh(&self, options: &[&str], revisions: &str) -> Result<Vec<Commit>, RpcError> {
        let mut counted = vec!["--objects"];
        counted.extend_from_slice(options);
        let objects = self.count(&counted, revisions).await?;
        if objects == 0 {
            return Ok(Vec::new());
        }

        let limit = format!("--max-count={MAX_LISTED}");
        let mut arguments = vec!["rev-list", "--topo-order", "--reverse", "--parents"];
        // `--max-count` cancels an earlier `--no-walk`.
        arguments.push(limit.as_str());
        arguments.extend_from_slice(options);
        if objects <= MAX_LISTED {
            arguments.extend(["--objects", "--in-commit-order", "--no-object-names"]);
        }
        arguments.push("--stdin");
        let phase = "weighing histories";
        let listing = self.list(phase, &arguments, revisions, MAX_LISTING_BYTES).await?;
        // Without `%(rest)`, git would take a commit's parents for a part of its name.
        let arguments =
            ["cat-file", "--buffer", "--batch-check=%(objecttype) %(objectsize) %(rest)"];
        let details = self.list(phase, &arguments, &listing, 2 * MAX_LISTING_BYTES).await?;

        let mut commits =
            parse(&listing, &details).ok_or_else(|| self.error("an object is missing"))?;
        if objects > MAX_LISTED {
            let share = objects / u64::try_from(commits.len().max(1)).unwrap_or(u64::MAX);
            for commit in &mut commits {
                commit.weight = share;
            }
        }
        Ok(commits)
    }
}

/// `listing` has each commit with its parents, followed by its new objects. `details` has the type
/// and size for each of these lines.
fn parse(listing: &str, details: &str) -> Option<Vec<Commit>> {
    let mut commits = Vec::new();
    let mut details = details.lines();
    for line in listing.lines() {
        let mut fields = details.next()?.split(' ');
        if fields.next()? == "commit" {
            let mut ids = line.split_whitespace().map(str::to_owned);
            let id = ids.next()?;
            commits.push(Commit { id, parents: ids.collect(), weight: 0 });
        }
        let bytes: u64 = fields.next()?.parse().ok()?;
        commits.last_mut()?.weight += 1 + bytes / BYTES_PER_WEIGHT;
    }
    Some(commits)
}

fn total_weight(commits: &[Commit]) -> u64 {
    commits.iter().map(|commit| commit.weight).sum()
}

/// Returns the commits at which the history of `heads` leaves the listed ones.
fn branch_points(heads: &[String], listed: &[Commit]) -> Vec<String> {
    let parents = listed.iter().flat_map(|commit| &commit.parents);
    let mut points: BTreeSet<&String> = heads.iter().chain(parents).collect();
    for commit in listed {
        points.remove(&commit.id);
    }
    points.into_iter().cloned().collect()
}

/// Returns the newest commits that weigh more than `allowance` together with one line of their
/// descendants. `commits` has parents first.
fn heavy_tips(commits: &[Commit], allowance: u64) -> Vec<String> {
    let mut descendants: BTreeMap<&str, u64> = BTreeMap::new();
    let mut tips = Vec::new();
    for commit in commits.iter().rev() {
        let above = descendants.remove(commit.id.as_str()).unwrap_or(0);
        let weight = above + commit.weight;
        if above <= allowance && weight > allowance {
            tips.push(commit.id.clone());
        }
        for parent in &commit.parents {
            let heaviest = descendants.entry(parent.as_str()).or_default();
            *heaviest = weight.max(*heaviest);
        }
    }
    tips
}
