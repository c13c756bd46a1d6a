//! Looks up the files and directories that edits copy.

use trued_model::wire::content::{
    Answer, ContentQuery, ObjectName, ObjectQuery, TreeEntry, TreePath,
};

use super::tree_edit::{Copies, EditAction, FileEdit, Source};
use super::{ContentError, ContentSession};

impl ContentSession {
    /// A write must call this after it has read its branch, or moving a file within that branch
    /// could undo a concurrent change to the file.
    pub(super) async fn find_copies(&self, edits: &[FileEdit]) -> Result<Copies, ContentError> {
        let wanted = edits.iter().filter_map(|edit| match &edit.action {
            EditAction::Copy { source, mode } => Some((&edit.path, source, *mode)),
            EditAction::Write { .. } | EditAction::Delete => None,
        });
        let wanted: Vec<_> = wanted.collect();
        let paths =
            wanted.iter().map(|(_, source, _)| (source.revision.clone(), source.path.clone()));
        let found = self.find_entries(paths.collect()).await?;

        let mut copies = Copies::new();
        for ((path, Source { revision, path: from }, mode), entry) in wanted.into_iter().zip(found)
        {
            let missing = || ContentError::NotFound(format!("{revision}:{from} does not exist"));
            let entry = entry.ok_or_else(missing)?;
            let mode = mode.unwrap_or(entry.mode);
            if mode != entry.mode && !(mode.is_regular() && entry.mode.is_regular()) {
                let message = format!("the mode of {path} cannot change the type of its source");
                return Err(ContentError::Invalid(message));
            }
            copies.insert(path.clone(), TreeEntry { path: path.clone(), mode, ..entry });
        }
        Ok(copies)
    }

    /// Returns an item for each path of a revision, which is `None` if it does not exist.
    pub(super) async fn find_entries(
        &self,
        paths: Vec<(ObjectName, TreePath)>,
    ) -> Result<Vec<Option<TreeEntry>>, ContentError> {
        let count = paths.len();
        if count == 0 {
            return Ok(Vec::new());
        }
        let query = ContentQuery::Objects(ObjectQuery::Entries { paths });
        match self.query_or(&query, "The revision of a source does not exist").await?.answer {
            Answer::Entries(entries) if entries.len() == count => Ok(entries),
            _ => Err(ContentError::unexpected_answer()),
        }
    }
}
