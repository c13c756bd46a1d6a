//! Pull mirrors: their credentials, the refs that they manage, and the updates that a pull makes.

use crate::checksum::RefTarget;
use crate::push::{HEAD, RefListing};
use crate::refname::{self, NewNameError};
use crate::wire::push::{RefCommand, RefName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

mod freshness;
mod prefix;

pub use crate::mirror_settings::{MirrorSettings, RefPatterns, is_valid_pattern, matches_pattern};
pub use freshness::{PullState, ReadStep, WAIT_LIMIT};
pub use prefix::{MirroredPrefix, split_url};

crate::keyword_enum!(
    /// Why a mirror no longer is what its upstream has.
    MirrorHold, "mirror hold" {
        /// A branch rule keeps refs that the upstream has rewritten or deleted.
        Rule = "rule",
        /// The upstream is empty or shares no history with the mirror, so it may be another
        /// repository with other readers. Only an admin ends this.
        Replaced = "replaced",
        /// The upstream refuses the pulls, so nothing shows whether it is the same repository.
        Denied = "denied",
        /// Below a prefix, the upstream lacks the repository. Nobody needs to act on a deletion.
        Gone = "gone",
    }
);

/// Tells a client that has pushed to a mirror how to push to its upstream.
pub fn push_refusal(url: &str) -> String {
    let key = format!("url.{url}.pushInsteadOf").replace('\'', r"'\''");
    format!(
        "this repository is a read-only mirror: push to {url}, by running: \
         git config '{key}' \"$(git config remote.origin.url)\""
    )
}

/// Credentials for a mirror's upstream. The API accepts them but never returns them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MirrorCredentials {
    /// HTTP user name. Defaults to `git`.
    pub username: Option<String>,
    /// HTTP password or access token.
    pub token: Option<String>,
    /// Content of an SSH private key file without a passphrase.
    pub ssh_private_key: Option<String>,
    /// Content of a `known_hosts` file with the upstream's host keys.
    pub known_hosts: Option<String>,
}

impl std::fmt::Debug for MirrorCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MirrorCredentials").finish_non_exhaustive()
    }
}

/// What is sealed for a mirror. With the URL inside, an edited copy of the mirror's settings cannot
/// direct the credentials to another server.
#[derive(Debug, Serialize, Deserialize)]
pub struct MirrorSecret {
    pub url: String,
    pub credentials: MirrorCredentials,
}

/// Returns whether a pull skips a ref that the mirror lacks, because its name is too costly.
/// Failing instead would let one upstream ref stop all others.
pub fn is_skipped(current: &RefListing, name: &[u8]) -> bool {
    matches!(refname::check_new(name), Err(NewNameError::TooLong | NewNameError::TooDeep))
        && current.get(&RefName(name.to_vec())).is_none()
}

/// A pull would delete all mirrored refs or all mirrored branches. Contains that noun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the upstream has no {0} left to mirror; refusing to delete those of the mirror")]
pub struct EmptiedUpstream(&'static str);

/// Returns the atomic update that makes the refs that match `patterns` equal to `upstream`, and
/// points `HEAD` at `head` if that branch is mirrored. The result is empty if nothing differs.
///
/// Without such a `head`, the branch that `HEAD` is on is kept. If its name conflicts with an
/// upstream branch, `HEAD` moves to that branch instead.
///
/// # Errors
/// Fails if the upstream appears to have lost its data.
pub fn plan_pull(
    current: &RefListing,
    patterns: &RefPatterns,
    head: Option<&str>,
    upstream: impl IntoIterator<Item = (Vec<u8>, RefTarget)>,
) -> Result<Vec<RefCommand>, EmptiedUpstream> {
    let is_mirrored = |name: &RefName| patterns.matches(&name.0);
    let desired: BTreeMap<RefName, RefTarget> = upstream
        .into_iter()
        .map(|(name, target)| (RefName(name), target))
        .filter(|(name, _)| is_mirrored(name) && !is_skipped(current, &name.0))
        .collect();
    let existing: Vec<&RefName> = current.refs.keys().filter(|name| is_mirrored(name)).collect();
    check_not_emptied(&existing, &desired)?;

    let new_head = head
        .filter(|branch| desired.contains_key(&RefName(branch.as_bytes().to_vec())))
        .or_else(|| conflicting_branch(&current.head, &desired))
        .map(|branch| RefTarget::Symbolic(branch.to_owned()))
        .filter(|target| *target != current.head);
    // A push may delete the branch that `HEAD` is on only if it also moves `HEAD`.
    let is_kept = |name: &RefName| {
        new_head.is_none()
            && matches!(&current.head, RefTarget::Symbolic(to) if to.as_bytes() == name.0)
    };
    let command = |name: &RefName, new: Option<&RefTarget>| RefCommand {
        name: name.clone(),
        old: current.get(name).cloned(),
        new: new.cloned(),
    };

    let mut commands = Vec::new();
    for name in existing {
        if !desired.contains_key(name) && !is_kept(name) {
            commands.push(command(name, None));
        }
    }
    for (name, target) in &desired {
        if current.get(name) != Some(target) {
            commands.push(command(name, Some(target)));
        }
    }
    if let Some(target) = &new_head {
        commands.push(command(&RefName(HEAD.to_vec()), Some(target)));
    }
    Ok(commands)
}

/// Removes the commands for `kept` refs from a pull, and those that depend on them.
pub fn without_refs(commands: &mut Vec<RefCommand>, kept: &[RefName]) {
    let kept: BTreeSet<&[u8]> = kept.iter().map(|name| name.0.as_slice()).collect();
    let above: BTreeSet<&[u8]> = kept.iter().flat_map(|name| refname::ancestors(name)).collect();
    let collides = |name: &[u8]| {
        above.contains(name) || refname::ancestors(name).any(|above| kept.contains(above))
    };
    commands.retain(|command| !kept.contains(&*command.name.0) && !collides(&command.name.0));

    // `HEAD` cannot move to a branch that is not created, and its old branch must then stay.
    let has_no_target = |command: &RefCommand| matches!(&command.new, Some(RefTarget::Symbolic(to)) if collides(to.as_bytes()));
    if let Some(position) = commands.iter().position(has_no_target)
        && let Some(RefTarget::Symbolic(old)) = commands.remove(position).old
    {
        commands.retain(|command| command.new.is_some() || command.name.0 != old.as_bytes());
    }
}

fn check_not_emptied(
    existing: &[&RefName],
    desired: &BTreeMap<RefName, RefTarget>,
) -> Result<(), EmptiedUpstream> {
    for (prefix, noun) in [("refs/", "refs"), ("refs/heads/", "branches")] {
        let is_below = |name: &RefName| name.0.starts_with(prefix.as_bytes());
        if existing.iter().copied().any(is_below) && !desired.keys().any(is_below) {
            return Err(EmptiedUpstream(noun));
        }
    }
    Ok(())
}

/// Returns the first of `refs` that cannot coexist with the target of `head`, like `a/b` with `a`.
fn conflicting_branch<'a>(
    head: &RefTarget,
    refs: &'a BTreeMap<RefName, RefTarget>,
) -> Option<&'a str> {
    let RefTarget::Symbolic(branch) = head else { return None };
    let is_below = |name: &str, parent: &str| {
        name.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
    };
    let mut names = refs.keys().filter_map(|name| std::str::from_utf8(&name.0).ok());
    names.find(|name| is_below(name, branch) || is_below(branch, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object_format::ObjectFormat;
    use crate::push::{CommandDecision, CommandRules, decide};
    use proptest::prelude::*;

    /// Builds a listing from names below `refs/`. The first is the target of `HEAD`.
    fn listing(names: &[&str], digit: &str) -> RefListing {
        let entry = |name: &&str| {
            (RefName(format!("refs/{name}").into_bytes()), RefTarget::Object(digit.repeat(40)))
        };
        let head = RefTarget::Symbolic(format!("refs/{}", names.first().unwrap_or(&"heads/a")));
        RefListing { head, refs: names.iter().map(entry).collect() }
    }

    fn plan(from: &RefListing, to: &RefListing) -> Result<Vec<RefCommand>, EmptiedUpstream> {
        let RefTarget::Symbolic(head) = &to.head else { unreachable!() };
        let refs = to.refs.iter().map(|(name, target)| (name.0.clone(), target.clone()));
        plan_pull(from, &RefPatterns::default(), Some(head), refs)
    }

    #[test]
    fn skips_a_costly_name_unless_the_mirror_has_it() {
        let deep = format!("heads/{}x", "d/".repeat(40));
        let upstream = listing(&["heads/a", &deep], "2");
        assert_eq!(plan(&listing(&["heads/a"], "2"), &upstream), Ok(Vec::new()));
        let updates = plan(&listing(&["heads/a", &deep], "1"), &upstream).unwrap();
        assert_eq!(updates.iter().filter(|update| update.new.is_some()).count(), 2);
    }

    fn branches() -> impl Strategy<Value = Vec<&'static str>> {
        let first = prop::sample::select(vec!["heads/a", "heads/a/x", "heads/a/x/y"]);
        let second = prop::sample::select(vec!["heads/b", "heads/b/x", "heads/c"]);
        (first, second).prop_map(|(first, second)| vec![first, second]).prop_shuffle()
    }

    proptest! {
        #[test]
        fn every_update_is_accepted_and_the_result_is_equal(from in branches(), to in branches()) {
            let mut current = listing(&from, "1");
            let upstream = listing(&to, "2");
            let rules = CommandRules { atomic: true, by_server: true, format: ObjectFormat::Sha1 };
            let commands = plan(&current, &upstream).unwrap();
            let decisions = decide(&commands, &current, rules).decisions;
            prop_assert_eq!(decisions, vec![CommandDecision::Accept; commands.len()]);
            current.apply(&commands);
            prop_assert_eq!(&current, &upstream);
            prop_assert!(plan(&current, &upstream).unwrap().is_empty());
        }
    }

    #[test]
    fn without_an_upstream_head_only_a_conflict_moves_head() {
        for (old, new, expected) in [
            ("heads/a", "heads/a/b", &["heads/a/b"][..]),
            ("heads/a/b", "heads/a", &["heads/a"][..]),
            ("heads/a", "heads/ab", &["heads/a", "heads/ab"][..]),
        ] {
            let mut current = listing(&[old], "1");
            let refs = listing(&[new], "1").refs.into_iter().map(|(name, to)| (name.0, to));
            let commands = plan_pull(&current, &RefPatterns::default(), None, refs).unwrap();
            let rules = CommandRules { atomic: true, by_server: true, format: ObjectFormat::Sha1 };
            let decisions = decide(&commands, &current, rules).decisions;
            assert_eq!(decisions, vec![CommandDecision::Accept; commands.len()], "{old} to {new}");
            current.apply(&commands);
            assert_eq!(current, listing(expected, "1"));
        }
    }

    #[test]
    fn refuses_an_emptied_upstream_and_ignores_other_refs() {
        let current = listing(&["heads/a", "tags/v1", "notes/x"], "1");
        let to = |names: &[&str]| plan(&current, &listing(names, "1"));
        assert_eq!(to(&[]), Err(EmptiedUpstream("refs")));
        assert_eq!(to(&["pull/1/head"]), Err(EmptiedUpstream("refs")));
        assert_eq!(to(&["tags/v1"]), Err(EmptiedUpstream("branches")));
        assert_eq!(to(&["heads/a", "tags/v1", "pull/1/head"]), Ok(Vec::new()));
        assert_eq!(plan(&listing(&[], "1"), &listing(&[], "1")), Ok(Vec::new()));
    }

    #[test]
    fn patterns_are_refspec_sources() {
        assert!(
            ["refs/*", "refs/heads/main", "refs/pull/*/head"].into_iter().all(is_valid_pattern)
        );
        assert!(!["", "*", "refs/*/*", "refs/a b", "refs/a:b"].into_iter().any(is_valid_pattern));
        assert!(matches_pattern("refs/pull/*/head", b"refs/pull/1/head"));
        assert!(!matches_pattern("refs/pull/*/head", b"refs/pull/head"));
    }
}
