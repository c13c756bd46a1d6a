//! Git releases that a client or an upstream can attack through trued.
//!
//! Most of git's advisories need a checkout, a submodule, a local clone, a credential helper or a
//! bundle URI. trued uses none of them, so those advisories are not listed.

/// The first release that fixes CVE-2022-41903 and CVE-2022-23521. Pushed attributes trigger both
/// through `git archive`. Older release series have fixes too, but are not supported.
const FIXED_IN: [u32; 3] = [2, 39, 1];

/// Returns a warning if this version of git, such as `2.39.0`, has known remote vulnerabilities. It
/// is only a warning, because distributions backport fixes without changing the version.
pub fn vulnerability_warning(version: &str) -> Option<String> {
    let mut numbers = version.split(['.', '-', ' ']).map(str::parse::<u32>);
    let major = numbers.next()?.ok()?;
    let minor = numbers.next()?.ok()?;
    let patch = numbers.next().and_then(Result::ok).unwrap_or(0);

    ([major, minor, patch] < FIXED_IN).then(|| {
        format!(
            "git {version} has vulnerabilities that let a client run code on the server \
             (CVE-2022-41903, CVE-2022-23521): upgrade to 2.39.1 or newer, unless your \
             distribution has backported the fixes"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_about_releases_without_the_fixes() {
        for version in ["2.39.0", "2.39.0.rc2", "2.39.0-rc1", "2.39.GIT"] {
            assert!(vulnerability_warning(version).unwrap().contains("CVE-2022-41903"));
        }
        for version in ["2.39.1", "2.39.5", "2.40.0", "2.47.3", "3.0.0", "unknown"] {
            assert_eq!(vulnerability_warning(version), None, "{version}");
        }
    }
}
