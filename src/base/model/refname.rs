//! Validates Git ref names, so that an untrusted name cannot become a path outside `refs/`, and
//! limits what a name may cost.

use crate::ByteSize;
use crate::object_format::ObjectFormat;

/// Maximum length of a ref name in bytes. A loose ref is a file, so git is limited by `PATH_MAX`.
pub const MAX_REF_NAME_BYTES: usize = 4_096;
/// Maximum length of one component of a loose ref's name: the file name limit minus `.lock`.
pub const MAX_COMPONENT_BYTES: usize = 250;
/// Maximum length of a new ref's name. It leaves most of `PATH_MAX` to storage roots and clones.
const MAX_NEW_NAME_BYTES: usize = 512;
/// Maximum number of components of a new ref's name. Dependency bots put file paths into names.
const MAX_NEW_COMPONENTS: usize = 32;
/// The directories that a repository has even without refs.
pub const STANDARD_DIRECTORIES: [&[u8]; 3] = [b"refs", b"refs/heads", b"refs/tags"];
/// The disk space of a small file or directory on common file systems.
pub(crate) const BLOCK_BYTES: u64 = 4_096;

/// Why no ref may be created with a name. An existing ref may have such a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NewNameError {
    #[error(
        "refname too long: a new ref may have {MAX_NEW_NAME_BYTES} bytes, and \
         {MAX_COMPONENT_BYTES} between slashes"
    )]
    TooLong,
    #[error("refname too deep: a new ref may have {MAX_NEW_COMPONENTS} levels")]
    TooDeep,
    #[error("ambiguous name: a new branch or tag may not be named like a full object ID")]
    LikeObjectId,
}

/// Applies the rules for the name of a new ref, beyond those of [`is_valid_ref`].
pub fn check_new(name: &[u8]) -> Result<(), NewNameError> {
    let components = || name.split(|byte| *byte == b'/');
    if name.len() > MAX_NEW_NAME_BYTES || components().any(|part| part.len() > MAX_COMPONENT_BYTES)
    {
        return Err(NewNameError::TooLong);
    }
    if components().count() > MAX_NEW_COMPONENTS {
        return Err(NewNameError::TooDeep);
    }
    // Git tries these names for `git clone --branch ID` and similar commands.
    match components().collect::<Vec<_>>()[..] {
        [b"refs", short]
        | [b"refs", b"heads" | b"tags" | b"remotes", short]
        | [b"refs", b"remotes", short, b"HEAD"]
            if is_like_object_id(short) =>
        {
            Err(NewNameError::LikeObjectId)
        }
        _ => Ok(()),
    }
}

fn is_like_object_id(text: &[u8]) -> bool {
    ObjectFormat::ALL.iter().any(|format| format.hex_len() == text.len())
        && text.iter().all(u8::is_ascii_hexdigit)
}

/// What refs take on disk until they are packed: a file each, and their directories. A shared
/// directory counts for every ref, so that the cost follows from the names alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LooseCost {
    pub inodes: u64,
}

impl LooseCost {
    pub fn of<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let paths = names.into_iter().flat_map(|name| ancestors(name).chain([name]));
        Self { inodes: paths.filter(|path| !STANDARD_DIRECTORIES.contains(path)).count() as u64 }
    }

    pub const fn bytes(self) -> ByteSize {
        ByteSize::new(self.inodes * BLOCK_BYTES)
    }
}

/// Returns whether `name` is a valid ref name under `refs/`.
pub fn is_valid_ref(name: &[u8]) -> bool {
    name.starts_with(b"refs/")
        && name.len() <= MAX_REF_NAME_BYTES
        && gix_validate::reference::name(name.into()).is_ok()
}

/// Returns whether `name` is a valid symbolic ref target: a ref, or a top-level name such as
/// `HEAD`.
pub fn is_valid_symref_target(name: &[u8]) -> bool {
    let is_top_level =
        !name.is_empty() && name.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'_');
    is_top_level || is_valid_ref(name)
}

/// Returns the ancestors of a name. `refs/heads/a/b` gives `refs`, `refs/heads` and `refs/heads/a`.
pub fn ancestors(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    name.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(end, _)| &name[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_valid_names() {
        for valid in [
            &b"refs/heads/main"[..],
            b"refs/x",
            b"refs/heads/\xff\xfe",
            b"refs/heads/@",
            b"refs/heads/a.b",
            b"refs/heads/-x",
        ] {
            assert!(is_valid_ref(valid), "{}", valid.escape_ascii());
        }
        assert!(is_valid_symref_target(b"HEAD") && is_valid_symref_target(b"refs/heads/none"));
    }

    #[test]
    fn rejects_unsafe_or_malformed_names() {
        let bad: [&[u8]; 14] = [
            b"",
            b"HEAD",
            b"refs",
            b"refs/",
            b"refs//x",
            b"refs/../config",
            b"refs/heads/..",
            b"refs/heads/.x",
            b"refs/heads/x.lock",
            b"refs/heads/a b",
            b"refs/heads/a\n",
            b"refs/heads/x.",
            b"refs/heads/@{1}",
            b"/refs/heads/x",
        ];
        for bad in bad {
            assert!(!is_valid_ref(bad), "{}", bad.escape_ascii());
        }
        assert!(
            !is_valid_symref_target(b"config")
                && !is_valid_symref_target(b"../HEAD")
                && !is_valid_symref_target(b"")
        );
    }
}
