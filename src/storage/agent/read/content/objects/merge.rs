//! Builds or previews a merge, a squash or a fast-forward, in a [`Workspace`].

mod conflicts;

use trued_model::wire::content::{
    Answer, Conflict, MergeMethod, MergePreview, MergeResult, NewCommit, Paged, Resolution,
};

use super::budget::Budget;
use super::changes::{self, FIRST_FILES};
use super::reader::ObjectReader;
use super::revisions::{self, Root};
use super::workspace::Workspace;
use super::{Answered, QueryContext, QueryError, Resolved, Stop, attributes, clean_clone, history};

pub(super) struct Merge {
    base: Root,
    head: String,
    method: MergeMethod,
}

/// The tree of a merge, which has markers if there are conflicts.
struct Merged {
    tree: String,
    conflicts: Option<Paged<Conflict>>,
}

/// A workspace with the attributes of the base.
struct Prepared<'a> {
    workspace: Workspace<'a>,
    /// Whether either side has attribute files.
    has_attributes: bool,
}

impl Merge {
    pub(super) async fn new(
        context: QueryContext<'_>,
        mut reader: ObjectReader,
        base: &Resolved,
        head: &Resolved,
        method: MergeMethod,
    ) -> Result<Self, Stop> {
        let base = revisions::root(context, &mut reader, base).await?;
        let head = revisions::commit(context, &mut reader, head).await?;
        reader.finish().await?;
        Ok(Self { base, head, method })
    }

    pub(super) async fn commit(
        self,
        context: QueryContext<'_>,
        budget: &mut Budget,
        resolution: &Resolution,
        commit: &NewCommit,
    ) -> Result<Answered, Stop> {
        let up_to_date = || Ok(Answer::Merge(MergeResult::UpToDate).into());
        if self.is_up_to_date(context).await? {
            return up_to_date();
        }
        if self.method == MergeMethod::FastForward {
            let head = history::read(context, budget, &self.head).await?;
            return Ok(Answer::Merge(MergeResult::Merged(Box::new(head))).into());
        }
        let prepared = self.prepare(context, budget).await?;
        let workspace = &prepared.workspace;
        let work = async {
            let Some(merged) = self.merge(&prepared, budget, resolution).await? else {
                return up_to_date();
            };
            if let Some(Paged { items, has_more }) = merged.conflicts {
                let items = items.into_iter().map(|conflict| conflict.path).collect();
                return Ok(Answer::Merge(MergeResult::Conflict(Paged { items, has_more })).into());
            }
            let mut parents = vec![self.base.commit.clone()];
            parents.extend((self.method == MergeMethod::Merge).then(|| self.head.clone()));
            let (commit, data) = workspace.commit(budget, commit, merged.tree, parents).await?;
            Ok(Answered { answer: Answer::Merge(MergeResult::Merged(commit)), data })
        };
        workspace.limit(work).await
    }

    pub(super) async fn preview(
        self,
        context: QueryContext<'_>,
        budget: &mut Budget,
        resolution: &Resolution,
    ) -> Result<MergePreview, Stop> {
        let base = self.base.commit.clone();
        let head = self.head.clone();
        let mut preview = MergePreview { base, head, changes: None, conflicts: None };
        if self.is_up_to_date(context).await? {
            return Ok(preview);
        }
        let prepared = self.prepare(context, budget).await?;
        let workspace = &prepared.workspace;
        let merged = workspace.limit(self.merge(&prepared, budget, resolution)).await?;
        let Some(Merged { tree, conflicts }) = merged else { return Ok(preview) };

        let context = workspace.context();
        let old = Some(self.base.tree.as_str());
        preview.changes = Some(changes::between(context, budget, old, &tree, FIRST_FILES).await?);
        preview.conflicts = conflicts;
        if let Some(conflicts) = &mut preview.conflicts {
            conflicts::read_sides(context, budget, &mut conflicts.items).await?;
        }
        Ok(preview)
    }

    /// Returns whether the base contains the head. Refuses a fast-forward that is none.
    async fn is_up_to_date(&self, context: QueryContext<'_>) -> Result<bool, Stop> {
        let common = history::merge_base(context, &self.base.commit, &self.head).await?;
        let has_diverged = common != self.head && common != self.base.commit;
        if has_diverged && self.method == MergeMethod::FastForward {
            let reason = "Update is not a fast forward: the base has commits that the head lacks";
            return Err(QueryError::refused(reason).into());
        }
        Ok(common == self.head)
    }

    async fn prepare<'a>(
        &self,
        context: QueryContext<'a>,
        budget: &mut Budget,
    ) -> Result<Prepared<'a>, Stop> {
        let attributes =
            attributes::of_merge(context, budget, &self.base.commit, &self.head).await?;
        let has_attributes = attributes.is_some();
        let workspace = Workspace::create(context, attributes.unwrap_or_default()).await?;
        Ok(Prepared { workspace, has_attributes })
    }

    /// Returns `None` for a squash that changes nothing.
    async fn merge(
        &self,
        Prepared { workspace, has_attributes }: &Prepared<'_>,
        budget: &mut Budget,
        resolution: &Resolution,
    ) -> Result<Option<Merged>, Stop> {
        let base = &self.base.commit;
        let options = "merge-tree --write-tree -z --messages --end-of-options";
        let mut git = workspace.start(options, &[base, &self.head])?;
        let mut tree = git.text(0).await?;
        let mut conflicts = conflicts::read(git, budget).await?;
        if !resolution.files.is_empty() {
            conflicts = conflicts::unresolved(conflicts, resolution)?;
            tree = conflicts::resolve(workspace, &tree, resolution).await?;
        }
        if conflicts.is_some() {
            return Ok(Some(Merged { tree, conflicts }));
        }

        if self.method == MergeMethod::Squash && tree == self.base.tree {
            return Ok(None);
        }
        if *has_attributes {
            let head = Some(self.head.as_str());
            let written = &resolution.objects.blobs;
            clean_clone::check_result(workspace.context(), budget, base, head, &tree, written)
                .await?;
        }
        Ok(Some(Merged { tree, conflicts: None }))
    }
}
