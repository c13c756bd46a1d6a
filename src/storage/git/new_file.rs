//! What a file that the content API writes must satisfy, so that any client can check it out.

use trued_model::wire::content::TreePath;

/// Linux cannot check out a longer path, or a symbolic link with a longer target.
pub const MAX_PATH_BYTES: usize = 4_095;
/// No common file system stores a longer name.
const MAX_COMPONENT_BYTES: usize = 255;
const MAX_DEPTH: usize = 100;

/// Returns a message for the client if the path is invalid.
pub fn check_path(path: &TreePath) -> Result<(), String> {
    let components = || path.0.split(|byte| *byte == b'/');
    if path.0.len() > MAX_PATH_BYTES || components().count() > MAX_DEPTH {
        return Err(format!("a path may have {MAX_PATH_BYTES} bytes and {MAX_DEPTH} components"));
    }
    let is_valid = |name: &[u8]| {
        (1..=MAX_COMPONENT_BYTES).contains(&name.len())
            && !matches!(name, b"." | b"..")
            && !name.contains(&0)
            && !name.split(|byte| *byte == b'\\').any(means_dot_git)
    };
    if components().all(is_valid) {
        return Ok(());
    }
    Err(format!(
        "invalid path \"{path}\": a component must have 1 to {MAX_COMPONENT_BYTES} bytes without \
         NUL, and must not be ., .. or .git"
    ))
}

/// Returns a message for the client if `target` cannot be that of the symbolic link at `path`.
pub fn check_link(path: &TreePath, target: &[u8]) -> Result<(), String> {
    if (1..=MAX_PATH_BYTES).contains(&target.len()) && !target.contains(&0) {
        return Ok(());
    }
    Err(format!(
        "{path} is a symbolic link: its target must have 1 to {MAX_PATH_BYTES} bytes, and no NUL"
    ))
}

/// Whether a file system could take the name for `.git`, as `is_ntfs_dotgit` and `is_hfs_dotgit` in
/// git decide.
fn means_dot_git(name: &[u8]) -> bool {
    let ignored = [0x200c..=0x200f, 0x202a..=0x202e, 0x206a..=0x206f, 0xfeff..=0xfeff];
    let is_ignored = |code: char| ignored.iter().any(|range| range.contains(&u32::from(code)));
    let name = String::from_utf8_lossy(name).replace(is_ignored, "");
    let stem = name.split(':').next().unwrap_or_default().trim_end_matches(['.', ' ']);
    stem.eq_ignore_ascii_case(".git") || stem.eq_ignore_ascii_case("git~1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_unsafe_paths_and_links() {
        let accepts = |path: &str| check_path(&path.into()).is_ok();
        for path in ["-x", ":(glob)*", "a\nb", ".gitignore", ".github/a", "a\\b", "..."] {
            assert!(accepts(path), "{path:?}");
        }
        for path in ["", "/a", "a/", "a//b", ".", "a/../b", "a\0", ".git", "a/.GIT/config"] {
            assert!(!accepts(path), "{path:?}");
        }
        for path in ["GIT~1/a", ".git. /a", ".git::$x/a", ".g\u{200c}it/a", "a\\.git\\b"] {
            assert!(!accepts(path), "{path:?}");
        }
        assert!(!accepts(&"a".repeat(MAX_COMPONENT_BYTES + 1)));
        assert!(!accepts(&format!("{}a", "a/".repeat(MAX_DEPTH))));

        let long = format!("{}/", "a".repeat(127)).repeat(32);
        assert!(accepts(&long[..4_095]) && !accepts(&format!("a{}", &long[..4_095])));

        let is_target = |length| check_link(&"link".into(), &vec![b'a'; length]).is_ok();
        assert!(is_target(4_095) && !is_target(4_096) && !is_target(0));
    }
}
