//! Lists a tree. A tree of a few objects can have billions of paths, so git is stopped at a limit.

use trued_model::ByteSize;
use trued_model::wire::content::{Answer, FileMode, GitBytes, TreeEntry};
use trued_pack::plumbing::Command;

use super::budget::{Budget, json_len};
use super::process::unexpected_output;
use super::{MAX_PATH_LEN, QueryContext, QueryError, plumbing};

const MAX_ENTRIES: usize = 100_000;
/// Bytes of a record before its path.
const MAX_HEADER_LEN: usize = 128;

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
    while let Some(record) = git.next_field(0, MAX_HEADER_LEN + MAX_PATH_LEN).await? {
        let entry = parse_entry(record).ok_or_else(|| unexpected_output("ls-tree"))?;
        let fits = entry.path.0.len() <= MAX_PATH_LEN && entries.len() < MAX_ENTRIES;
        if !fits || !budget.try_add_json(entry_json_len(&entry))? {
            return Ok(Answer::Tree { id, entries, is_truncated: true });
        }
        entries.push(entry);
    }
    git.finish().await?;
    Ok(Answer::Tree { id, entries, is_truncated: false })
}

/// Parses `MODE TYPE ID SIZE`, a tab and the path. The size of an unreadable blob is `BAD`.
fn parse_entry(mut record: Vec<u8>) -> Option<TreeEntry> {
    let tab = record.iter().position(|byte| *byte == b'\t')?;
    let mut fields = str::from_utf8(&record[..tab]).ok()?.split_ascii_whitespace();
    let mode = FileMode::parse(fields.next()?.as_bytes())?;
    let id = fields.nth(1)?.to_owned();
    let size = match fields.next()? {
        "-" => None,
        digits => Some(ByteSize::new(digits.parse().ok()?)),
    };
    record.drain(..=tab);
    Some(TreeEntry { path: GitBytes(record), mode, id, size })
}

/// Encoding each path only to measure it would double the work.
fn entry_json_len(entry: &TreeEntry) -> usize {
    const FRAME: &str = r#"{"path":"","mode":,"id":"","size":}"#;
    let texts = entry.path.0.len().div_ceil(3) * 4 + entry.id.len();
    FRAME.len() + texts + json_len(&entry.mode) + json_len(&entry.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computed_length_is_that_of_the_json() {
        let record = format!("100755 blob {}     123\tsome\tpath", "a".repeat(40));
        let entry = parse_entry(record.into_bytes()).unwrap();
        assert_eq!(entry.path.0, b"some\tpath");
        assert_eq!(entry_json_len(&entry), json_len(&entry));
    }
}
