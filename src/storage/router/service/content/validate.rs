//! Checks what a client wants to write, before any work is done for it. Agents still check the
//! objects, as they do for every push.

use std::collections::HashMap;

use trued_model::fleet::ObjectFormat;
use trued_model::refname::{ancestors, is_valid_ref};
use trued_model::wire::content::{FileMode, Identity, NewCommit};
use trued_model::wire::push::RefName;

use super::{ContentError, EditAction, FileEdit};

pub(super) const BRANCH_PREFIX: &[u8] = b"refs/heads/";

/// Maximum number of files that one commit changes.
pub const MAX_EDITS: usize = 1_000;
/// Longer names would be copied more often than the reservation of a body allows for.
const MAX_NAME_BYTES: usize = 4_096;
const MAX_PATH_BYTES: usize = 4_096;
/// Keeps the query for their directories below its own limit.
const MAX_TOTAL_PATH_BYTES: usize = 512 << 10;
/// No common file system stores a longer name.
const MAX_COMPONENT_BYTES: usize = 255;
const MAX_DEPTH: usize = 100;
const MAX_MESSAGE_BYTES: usize = 64 << 10;
const MAX_IDENTITY_BYTES: usize = 512;
/// The last time with ten digits. A commit-graph cannot store much more.
const MAX_SECONDS: i64 = 9_999_999_999;
const MINUTES_PER_DAY: u32 = 24 * 60;

fn require(condition: bool, message: impl FnOnce() -> String) -> Result<(), ContentError> {
    if condition { Ok(()) } else { Err(ContentError::Invalid(message())) }
}

/// Returns a full object ID in lower case.
pub(super) fn object_id(text: &str) -> Result<String, ContentError> {
    let is_valid = ObjectFormat::ALL.iter().any(|format| format.hex_len() == text.len())
        && text.bytes().all(|byte| byte.is_ascii_hexdigit())
        && text.bytes().any(|byte| byte != b'0');
    require(is_valid, || "invalid object ID: give all 40 or 64 hexadecimal digits".to_owned())?;
    Ok(text.to_ascii_lowercase())
}

pub(super) fn name_length(name: &[u8]) -> Result<(), ContentError> {
    require(name.len() <= MAX_NAME_BYTES, || {
        format!("a ref or revision may have {MAX_NAME_BYTES} bytes")
    })
}

pub(super) fn ref_name(name: &RefName) -> Result<(), ContentError> {
    name_length(&name.0)?;
    require(is_valid_ref(&name.0), || {
        "invalid branch or ref name: see git-check-ref-format(1)".to_owned()
    })
}

pub(super) fn commit(commit: &NewCommit) -> Result<(), ContentError> {
    let message = &commit.message;
    require(
        message.len() <= MAX_MESSAGE_BYTES && !message.trim().is_empty() && !message.contains('\0'),
        || format!("the message must have 1 to {MAX_MESSAGE_BYTES} bytes, and no NUL"),
    )?;
    identity("author", &commit.author)?;
    identity("committer", &commit.committer)
}

/// Whether the character would end a name or an address in a commit.
pub(super) fn is_delimiter(character: char) -> bool {
    character.is_control() || matches!(character, '<' | '>')
}

fn identity(role: &str, identity: &Identity) -> Result<(), ContentError> {
    for (field, text) in [("name", &identity.name), ("email", &identity.email)] {
        let is_valid = text.len() <= MAX_IDENTITY_BYTES
            && !text.trim().is_empty()
            && !text.contains(is_delimiter);
        require(is_valid, || {
            format!(
                "the {role}'s {field} must have 1 to {MAX_IDENTITY_BYTES} bytes, without control \
                 characters, < or >"
            )
        })?;
    }
    let is_valid = (0..=MAX_SECONDS).contains(&identity.time.as_secs())
        && identity.offset_minutes.unsigned_abs() < MINUTES_PER_DAY;
    require(is_valid, || format!("the {role}'s date must be between 1970 and 2286"))
}

/// Checks the edits, and sorts them so that those in one directory are adjacent.
pub(super) fn sort_edits(edits: &mut [FileEdit]) -> Result<(), ContentError> {
    require((1..=MAX_EDITS).contains(&edits.len()), || {
        format!("a commit must change between 1 and {MAX_EDITS} files")
    })?;
    let total: usize = edits.iter().map(|edit| edit.path.0.len()).sum();
    require(total <= MAX_TOTAL_PATH_BYTES, || {
        format!("the paths of a commit may have {MAX_TOTAL_PATH_BYTES} bytes in total")
    })?;
    edits.iter().try_for_each(check_edit)?;
    edits.sort_by(|one, other| one.components().cmp(other.components()));

    // A path sorts before all paths below it. If one is deleted and the other written, a file and
    // a directory replace each other.
    let mut earlier: HashMap<&[u8], bool> = HashMap::new();
    for FileEdit { path, action, .. } in &*edits {
        let is_deleted = *action == EditAction::Delete;
        let overlaps = ancestors(&path.0).any(|above| earlier.get(above) == Some(&is_deleted));
        require(!overlaps && earlier.insert(path.0.as_slice(), is_deleted).is_none(), || {
            format!("the commit changes {path} twice, or also a path above it")
        })?;
    }
    Ok(())
}

fn check_edit(edit: &FileEdit) -> Result<(), ContentError> {
    let path = &edit.path;
    require(path.0.len() <= MAX_PATH_BYTES && edit.depth() <= MAX_DEPTH, || {
        format!("a path may have {MAX_PATH_BYTES} bytes and {MAX_DEPTH} components")
    })?;
    let is_component = |name: &[u8]| {
        (1..=MAX_COMPONENT_BYTES).contains(&name.len())
            && !matches!(name, b"." | b"..")
            && !name.contains(&0)
            && !name.split(|byte| *byte == b'\\').any(means_dot_git)
    };
    require(path.0.split(|byte| *byte == b'/').all(is_component), || {
        format!(
            "invalid path \"{path}\": a component must have 1 to {MAX_COMPONENT_BYTES} bytes \
             without NUL, and must not be ., .. or .git"
        )
    })?;
    let has_other_mode = matches!(
        edit.action,
        EditAction::Write { mode: Some(FileMode::Directory | FileMode::Submodule), .. }
    );
    require(!has_other_mode, || format!("the mode of {path} must be 100644, 100755 or 120000"))
}

/// Whether a file system could take the name for `.git`, as `is_ntfs_dotgit` and `is_hfs_dotgit` in
/// git decide.
fn means_dot_git(name: &[u8]) -> bool {
    let is_ignored = |character: char| matches!(u32::from(character), 0x200c..=0x200f | 0x202a..=0x202e | 0x206a..=0x206f | 0xfeff);
    let name = String::from_utf8_lossy(name).replace(is_ignored, "");
    let stem = name.split(':').next().unwrap_or_default().trim_end_matches(['.', ' ']);
    stem.eq_ignore_ascii_case(".git") || stem.eq_ignore_ascii_case("git~1")
}

#[cfg(test)]
mod tests {
    use super::super::ExpectedFile;
    use super::super::tree_edit::tests::new_commit;
    use super::*;
    use trued_model::Timestamp;

    fn accepts(paths: &[&str]) -> bool {
        let delete = |path: &&str| FileEdit {
            path: (*path).into(),
            action: EditAction::Delete,
            expected: ExpectedFile::Any,
        };
        sort_edits(&mut paths.iter().map(delete).collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn rejects_unsafe_paths() {
        assert!(accepts(&["-x", ":(glob)*", "a\nb", ".gitignore", ".github/a", "a\\b", "..."]));
        for path in ["", "/a", "a/", "a//b", ".", "a/../b", "a\0", ".git", "a/.GIT/config"] {
            assert!(!accepts(&[path]), "{path:?}");
        }
        for path in ["GIT~1/a", ".git. /a", ".git::$x/a", ".g\u{200c}it/a", "a\\.git\\b"] {
            assert!(!accepts(&[path]), "{path:?}");
        }
        assert!(!accepts(&[&"a".repeat(MAX_COMPONENT_BYTES + 1)]));
        assert!(!accepts(&[&format!("{}a", "a/".repeat(MAX_DEPTH))]));
    }

    #[test]
    fn rejects_missing_excessive_and_overlapping_edits() {
        assert!(accepts(&["a/b", "a.b", "a/c", "ab"]));
        assert!(!accepts(&[]));
        assert!(!accepts(&["a", "b", "a"]));
        assert!(!accepts(&["a/b/c", "a.b", "a"]));
        let many: Vec<_> = (0..=MAX_EDITS).map(|number| number.to_string()).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        assert!(accepts(&many[1..]) && !accepts(&many));
    }

    #[test]
    fn rejects_text_that_would_change_the_structure_of_a_commit() {
        assert_eq!(commit(&new_commit()), Ok(()));
        let changes: [fn(&mut NewCommit); 8] = [
            |new| new.message = " \n".into(),
            |new| new.message = "a\0".into(),
            |new| new.author.name = "a\nparent 1".into(),
            |new| new.author.name = String::new(),
            |new| new.committer.email = "a> 1 +0000".into(),
            |new| new.author.time = Timestamp::from_secs(-1),
            |new| new.committer.time = Timestamp::from_secs(MAX_SECONDS + 1),
            |new| new.author.offset_minutes = 6_000,
        ];
        for change in changes {
            let mut invalid = new_commit();
            change(&mut invalid);
            assert!(commit(&invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn accepts_only_full_object_ids() {
        assert_eq!(object_id(&"A".repeat(64)), Ok("a".repeat(64)));
        for text in ["main".to_owned(), "a".repeat(39), "0".repeat(40), "g".repeat(40)] {
            assert!(object_id(&text).is_err(), "{text}");
        }
    }
}
