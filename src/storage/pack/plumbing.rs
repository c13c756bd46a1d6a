//! Prints what some of git's plumbing commands would, so that one parser serves for both.

mod count;
mod history;
mod tree;

use std::io::Write as _;

use serde::{Deserialize, Serialize};

use crate::object::parse_id;
use crate::store::StoreReader;
use crate::{Declined, MAX_FILE_BYTES, ObjectStore};
use history::History;

const MAX_OUTPUT_BYTES: usize = 4 << 20;
const TOO_LARGE: Declined = Declined::Limit("the size of an answer");

/// The `--format` of [`Command::ListCommits`].
pub const COMMIT_FORMAT: &str =
    "%H%x00%T%x00%P%x00%an%x00%ae%x00%ad%x00%cn%x00%ce%x00%cd%x00%B%x00";

/// A git command that succeeds. Objects are named by their hexadecimal IDs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Command {
    /// `info` for each object, in `cat-file --batch-command`.
    Info(Vec<String>),
    /// `contents` in the same.
    Contents(String),
    /// `ls-tree -z -l`, with `-r -t` if it is recursive.
    ListTree { id: String, is_recursive: bool },
    /// `rev-list --no-commit-header --date=raw --encoding=UTF-8 --skip --max-count [BASE..]HEAD`.
    ListCommits { base: Option<String>, head: String, skip: usize, count: usize },
    /// `rev-list --count --max-count=LIMIT HEAD`.
    CountCommits { head: String, limit: usize },
    /// `rev-list --left-right --count BASE...HEAD`.
    CountSides { base: String, head: String },
    /// `merge-base BASE HEAD`.
    MergeBase { base: String, head: String },
}

/// Returns the command's output.
pub fn run(store: &mut ObjectStore, command: &Command) -> Result<Vec<u8>, Declined> {
    if matches!(command, Command::CountCommits { .. }) {
        store.put_main_pack_first();
    }
    let reader = &mut StoreReader::new(store);
    let hash = reader.hash;
    let parse = |hex: &String| parse_id(hex.as_bytes(), hash);
    let mut out = Vec::new();
    match command {
        Command::Info(ids) => {
            for id in ids {
                let id = parse(id)?;
                writeln!(out, "{id} {} {}", reader.kind(id)?, reader.size(id)?)?;
            }
        }
        Command::Contents(id) => {
            let id = parse(id)?;
            if reader.size(id)? > MAX_FILE_BYTES as u64 {
                return Err(Declined::Limit("file size"));
            }
            let object = reader.read(id)?;
            writeln!(out, "{id} {} {}", object.kind, object.data.len())?;
            out.extend_from_slice(&object.data);
            out.push(b'\n');
        }
        Command::ListTree { id, is_recursive } => {
            tree::list(reader, parse(id)?, *is_recursive, &mut out)?;
        }
        Command::ListCommits { base, head, skip, count } => {
            let base = base.as_ref().map(parse).transpose()?;
            let mut history = History::new(reader);
            let ids = history.newest_first(base, parse(head)?, skip.saturating_add(*count))?;
            for id in ids.into_iter().skip(*skip) {
                history.print(id, &mut out)?;
                if out.len() > MAX_OUTPUT_BYTES {
                    return Err(TOO_LARGE);
                }
            }
        }
        Command::CountCommits { head, limit } => {
            writeln!(out, "{}", count::commits(reader, parse(head)?, *limit)?)?;
        }
        Command::CountSides { base, head } => {
            let sides = History::new(reader).compare(parse(base)?, parse(head)?)?;
            writeln!(out, "{}\t{}", sides.behind, sides.ahead.len())?;
        }
        Command::MergeBase { base, head } => {
            let sides = History::new(reader).compare(parse(base)?, parse(head)?)?;
            let [id] = sides.merge_bases[..] else {
                return Err(Declined::Unsupported("choose a merge base"));
            };
            writeln!(out, "{id}")?;
        }
    }
    Ok(out)
}
