//! Lists a tree. A tree of a few objects can have billions of paths, so git is stopped at a limit.

use trued_model::ByteSize;
use trued_model::wire::content::{Answer, FileMode, GitBytes, TreeEntry};
use trued_pack::plumbing::Command;

use super::budget::Budget;
use super::{MAX_PATH_LEN, QueryContext, QueryError, plumbing};

const MAX_ENTRIES: usize = 100_000;

pub(super) async fn list(
    context: QueryContext<'_>,
    budget: &mut Budget,
    id: String,
    recursive: bool,
) -> Result<Answer, QueryError> {
    let options = if recursive { "ls-tree -z -l -r -t" } else { "ls-tree -z -l" };
    let git = context.command(options, ["--end-of-options", &id]);
    let command = Command::ListTree { id: id.clone(), is_recursive: recursive };
    let mut git = plumbing::start(context, Some(command), git).await?;
    let mut entries = Vec::new();
    while let Some(header) = git.next_text(b'\t').await? {
        let path = git.field(0, MAX_PATH_LEN).await?;
        let fits = path.len() <= MAX_PATH_LEN && entries.len() < MAX_ENTRIES;
        let entry = parse_entry(&header, path)
            .ok_or_else(|| QueryError::damaged(format!("cannot read tree entry {header}")))?;
        if !fits || !budget.try_add(&entry)? {
            return Ok(Answer::Tree { id, entries, is_truncated: true });
        }
        entries.push(entry);
    }
    git.finish().await?;
    Ok(Answer::Tree { id, entries, is_truncated: false })
}

/// Parses `MODE TYPE ID SIZE`. The size of an unreadable blob is `BAD`.
fn parse_entry(header: &str, path: Vec<u8>) -> Option<TreeEntry> {
    let mut fields = header.split_ascii_whitespace();
    let mode = FileMode::parse(fields.next()?.as_bytes())?;
    let id = fields.nth(1)?.to_owned();
    let size = match fields.next()? {
        "-" => None,
        digits => Some(ByteSize::new(digits.parse().ok()?)),
    };
    Some(TreeEntry { path: GitBytes(path), mode, id, size })
}
