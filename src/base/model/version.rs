//! Compares versions of trued.
//!
//! A build script also uses `semver`. If only some of our crates linked it, Cargo would compile
//! that script's crate and all above it again for `script/test -p`.

use semver::Version;

/// Returns `false` if either is not a semantic version.
pub fn is_newer(version: &str, than: &str) -> bool {
    let parse = |text: &str| Version::parse(text).ok();
    parse(version).zip(parse(than)).is_some_and(|(version, than)| version > than)
}
