//! Recognizes objects on which git's `fsck.c` has no remark of any severity.
//!
//! Each rule allows less than git does, so that it stays short and holds for every version of git.

use std::collections::HashSet;

use crate::object::{Commit, Mode, Tag, TreeEntry, split_once, take_header};
use crate::{Declined, require};

mod gitmodules;

/// Git allows 4,096 bytes, but no file system does.
const MAX_NAME_LEN: usize = 1024;
/// A commit-graph keeps 34 bits of a time, and `git fsck` fails if that changes one.
const MAX_TIME_DIGITS: usize = 10;
/// Git ignores a line of `.gitattributes` of this length or more.
const ATTRIBUTES_LINE_LIMIT: usize = 2048;
/// Git refuses a `.gitmodules` above `core.bigFileThreshold`, which is far more than this.
const MAX_SPECIAL_FILE_BYTES: usize = 64 << 10;

pub(crate) fn check_commit(commit: &Commit<'_>) -> Result<(), Declined> {
    require(is_identity(commit.author) && is_identity(commit.committer), "an unusual identity")?;
    require(!commit.rest.contains(&0), "a NUL in a commit")?;
    let mut rest = commit.rest;
    let mut may_continue = false;
    while !rest.starts_with(b"\n") {
        let line = take_header(&mut rest, "").ok_or(Declined::Unusual("an unfinished commit"))?;
        let is_extra = match split_once(line, b' ') {
            Some((b"", _)) => may_continue,
            Some((b"tree" | b"parent" | b"author" | b"committer", _)) | None => false,
            Some(_) => true,
        };
        require(is_extra, "an unusual header in a commit")?;
        may_continue = true;
    }
    Ok(())
}

pub(crate) fn check_tag(tag: &Tag<'_>) -> Result<(), Declined> {
    require(is_ref_name(tag.name), "an unusual tag name")?;
    let mut rest = tag.rest;
    require(take_header(&mut rest, "tagger ").is_some_and(is_identity), "an unusual tagger")?;
    require(rest.starts_with(b"\n") && !rest.contains(&0), "an unusual header or message in a tag")
}

/// Whether the text is `NAME <EMAIL> SECONDS +HHMM`.
fn is_identity(text: &[u8]) -> bool {
    let parts = || {
        let (name, rest) = split_once(text, b'<')?;
        let (email, rest) = split_once(rest, b'>')?;
        let (time, zone) = split_once(rest.strip_prefix(b" ")?, b' ')?;
        Some([name, email, time, zone])
    };
    let Some([name, email, time, zone]) = parts() else { return false };
    let is_number = |digits: &[u8]| digits.iter().all(u8::is_ascii_digit);
    name.ends_with(b" ")
        && !name.iter().chain(email).any(|byte| b"<>\0".contains(byte))
        && matches!(time, [b'0'] | [b'1'..=b'9', ..])
        && time.len() <= MAX_TIME_DIGITS
        && is_number(time)
        && matches!(zone, [b'+' | b'-', digits @ ..] if digits.len() == 4 && is_number(digits))
}

/// The rules of `git-check-ref-format(1)`.
fn is_ref_name(name: &[u8]) -> bool {
    let is_component =
        |part: &[u8]| !part.is_empty() && !part.starts_with(b".") && !part.ends_with(b".lock");
    name.split(|byte| *byte == b'/').all(is_component)
        && !name.ends_with(b".")
        && !name.iter().any(|byte| byte.is_ascii_control() || b" ~^:?*[\\".contains(byte))
        && !name.windows(2).any(|pair| pair == b".." || pair == b"@{")
}

/// The caller also checks the content of each [`SpecialFile`].
pub(crate) fn check_tree(entries: &[TreeEntry<'_>]) -> Result<(), Declined> {
    fn sort_key<'a>(entry: &TreeEntry<'a>) -> impl Iterator<Item = &'a u8> {
        entry.name.iter().chain((entry.mode == Mode::Directory).then_some(&b'/'))
    }
    require(
        entries.is_sorted_by(|one, next| sort_key(one).lt(sort_key(next))),
        "an unsorted tree",
    )?;

    // A file and a directory of the same name need not be neighbours.
    let mut names = HashSet::with_capacity(entries.len());
    for entry in entries {
        require(names.insert(entry.name), "a duplicate name in a tree")?;
        require(!entry.id.is_null(), "a null ID in a tree")?;
        require(is_plain_name(entry.name), "an unusual name in a tree")?;
        let is_read_by_git = SpecialFile::named(entry.name).is_some()
            || could_mean(entry.name, ".gitignore")
            || could_mean(entry.name, ".mailmap");
        require(!is_read_by_git || entry.mode == Mode::File, "a Git file that is not regular")?;
    }
    Ok(())
}

fn is_plain_name(name: &[u8]) -> bool {
    // NTFS gives each file a second name of eight characters, such as `GIT~1`.
    let is_short_name = name.windows(2).take(7).any(|pair| matches!(pair, [b'~', b'0'..=b'9']));
    name.len() <= MAX_NAME_LEN
        && !matches!(name, b"." | b"..")
        && !name.iter().any(|byte| b"/\\".contains(byte))
        && !is_short_name
        && !could_mean(name, ".git")
}

/// Whether NTFS or HFS+ might take `name` for `file`. Both ignore case. NTFS ignores trailing dots
/// and spaces, and a stream name after a colon. HFS+ ignores some code points, and git takes
/// malformed UTF-8 for the end of the name, so every byte outside ASCII counts as both.
fn could_mean(name: &[u8], file: &str) -> bool {
    let mut bytes = name.iter();
    let has_prefix = file.bytes().all(|expected| {
        bytes.find(|byte| byte.is_ascii()).is_some_and(|byte| byte.eq_ignore_ascii_case(&expected))
    });
    has_prefix
        && bytes
            .find(|byte| !b". ".contains(byte))
            .is_none_or(|byte| *byte == b':' || !byte.is_ascii())
}

/// A file whose content git checks in every pushed tree, whether or not the push changed it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SpecialFile {
    Attributes,
    Modules,
}

impl SpecialFile {
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        if could_mean(name, ".gitattributes") {
            Some(Self::Attributes)
        } else {
            could_mean(name, ".gitmodules").then_some(Self::Modules)
        }
    }

    pub(crate) fn check(self, content: &[u8]) -> Result<(), Declined> {
        require(content.len() <= MAX_SPECIAL_FILE_BYTES, "a large .gitattributes or .gitmodules")?;
        match self {
            Self::Attributes => {
                let mut lines = content.split(|byte| *byte == b'\n');
                let is_plain = lines.all(|line| line.len() < ATTRIBUTES_LINE_LIMIT);
                require(is_plain, "a long line in .gitattributes")
            }
            Self::Modules => require(gitmodules::is_plain(content), "an unusual .gitmodules"),
        }
    }
}
