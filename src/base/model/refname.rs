//! Validates Git ref names, so that an untrusted name cannot become a path outside `refs/`.

/// Maximum length of a ref name in bytes. A loose ref is a file, so git is limited by `PATH_MAX`.
pub const MAX_REF_NAME_BYTES: usize = 4_096;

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
