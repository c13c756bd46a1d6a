//! Decides which refs a fork gets, and which history its base starts from.

use std::collections::BTreeMap;

use trued_model::base::BaseSpec;
use trued_model::checksum::RefTarget;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::push::{HEAD, INITIAL_HEAD, RefListing};
use trued_model::refname::is_valid_ref;
use trued_model::refusal::Refusal;
use trued_model::wire::push::{RefName, RefSelection};

use super::ForkError;

const BRANCHES: &[u8] = b"refs/heads/";
const TAGS: &[u8] = b"refs/tags/";

fn branch_ref(branch: &[u8], hidden: &HiddenRefs) -> Result<RefName, ForkError> {
    let name = [BRANCHES, branch].concat();
    if is_valid_ref(&name) && !hidden.hides(&name) {
        Ok(RefName(name))
    } else {
        Err(ForkError::NoSuchBranch)
    }
}

/// Returns the refs to request from the source. The response can have more.
pub(super) fn selection(
    branch: Option<&[u8]>,
    hidden: &HiddenRefs,
) -> Result<RefSelection, ForkError> {
    Ok(match branch {
        Some(branch) => RefSelection { names: vec![branch_ref(branch, hidden)?], visible: None },
        None => RefSelection::visible(hidden.clone()),
    })
}

/// Returns the fork's `HEAD` and refs. A symbolic ref becomes an ordinary one with the value that a
/// clone would see, because its target may not come along.
pub(super) fn select(
    source: &RefListing,
    branch: Option<&[u8]>,
    hidden: &HiddenRefs,
) -> Result<RefListing, ForkError> {
    let resolved = |name: &RefName| {
        let target = source.get(&source.resolve(name)?)?;
        Some((name.clone(), target.clone()))
    };
    if let Some(branch) = branch {
        let (name, target) =
            resolved(&branch_ref(branch, hidden)?).ok_or(ForkError::NoSuchBranch)?;
        let head = symbolic(&name).ok_or_else(|| {
            ForkError::Refused(Refusal::invalid("the name of a default branch must be valid UTF-8"))
        })?;
        return Ok(RefListing { head, refs: BTreeMap::from([(name, target)]) });
    }

    let is_branch = |name: &RefName| name.0.starts_with(BRANCHES) && !hidden.hides(&name.0);
    let is_tag = |name: &RefName| name.0.starts_with(TAGS) && !hidden.hides(&name.0);
    let names = source.refs.keys().filter(|name| is_branch(name) || is_tag(name));
    let refs: BTreeMap<_, _> = names.filter_map(resolved).collect();

    // A detached `HEAD`, or one that names a hidden ref, gives way to the first branch.
    let head = source
        .resolve(&RefName(HEAD.to_vec()))
        .filter(is_branch)
        .and_then(|name| symbolic(&name))
        .or_else(|| refs.keys().filter(|name| is_branch(name)).find_map(symbolic))
        .unwrap_or_else(|| RefTarget::Symbolic(INITIAL_HEAD.to_owned()));
    Ok(RefListing { head, refs })
}

fn symbolic(name: &RefName) -> Option<RefTarget> {
    String::from_utf8(name.0.clone()).ok().map(RefTarget::Symbolic)
}

pub(super) fn object_id(target: &RefTarget) -> Option<String> {
    match target {
        RefTarget::Object(oid) => Some(oid.clone()),
        RefTarget::Symbolic(_) => None,
    }
}

/// Returns the history that a new base starts from: the default branch of `refs`, or else their
/// first branch. The agents take as much of it as the fork reaches.
pub(super) fn trunk(family: RepositoryId, refs: &RefListing) -> Option<BaseSpec> {
    let default = refs.resolve(&RefName(HEAD.to_vec()));
    let names = default.iter().chain(refs.refs.keys());
    let mut branches = names.filter(|name| name.0.starts_with(BRANCHES));
    BaseSpec::new(family, branches.find_map(|name| object_id(refs.refs.get(name)?)))
}

/// Returns the text that [`RefListing::parse`] reads.
pub(super) fn encode(refs: &RefListing) -> Vec<u8> {
    let value = |target: &RefTarget| match target {
        RefTarget::Object(oid) => oid.clone(),
        RefTarget::Symbolic(name) => format!("ref:{name}"),
    };
    let mut text = format!("HEAD {}\n", value(&refs.head)).into_bytes();
    for (name, target) in &refs.refs {
        text.extend_from_slice(value(target).as_bytes());
        text.push(b' ');
        text.extend_from_slice(&name.0);
        text.push(b'\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::fleet::ObjectFormat;

    /// `#N` stands for an object ID that consists of that digit.
    fn parse(text: &str) -> RefListing {
        let mut text = text.to_owned();
        for digit in ["1", "2", "3", "4"] {
            text = text.replace(&format!("#{digit}"), &digit.repeat(40));
        }
        RefListing::parse(text.as_bytes(), ObjectFormat::Sha1).unwrap()
    }

    const REFS: &str = "ref:refs/heads/main refs/heads/alias\nref:refs/heads/x refs/heads/broken\n\
        #1 refs/heads/main\n#2 refs/heads/secret/a\n#3 refs/pull/1/head\n#4 refs/tags/v1\n";

    fn fork(head: &str, branch: Option<&str>) -> Result<RefListing, ForkError> {
        let source = parse(&format!("HEAD {head}\n{REFS}"));
        select(&source, branch.map(str::as_bytes), &HiddenRefs::parse("refs/heads/secret"))
    }

    #[test]
    fn takes_only_visible_branches_and_tags() {
        let refs = fork("ref:refs/heads/main", None).unwrap();
        let expected = "HEAD ref:refs/heads/main\n#1 refs/heads/alias\n#1 refs/heads/main\n\
            #4 refs/tags/v1\n";
        assert_eq!(refs, parse(expected));
        assert_eq!(RefListing::parse(&encode(&refs), ObjectFormat::Sha1).unwrap(), refs);
        assert_eq!(trunk(RepositoryId(1), &refs).unwrap().tips, ["1".repeat(40)]);
    }

    #[test]
    fn head_reveals_nothing_that_the_fork_lacks() {
        for (head, expected) in [
            ("ref:refs/heads/secret/a", "alias"),
            ("ref:refs/pull/1/head", "alias"),
            ("#2", "alias"),
            ("ref:refs/heads/unborn", "unborn"),
        ] {
            let expected = RefTarget::Symbolic(format!("refs/heads/{expected}"));
            assert_eq!(fork(head, None).unwrap().head, expected, "{head}");
        }
    }

    #[test]
    fn one_branch_becomes_the_default_and_brings_no_tags() {
        let refs = fork("#2", Some("alias")).unwrap();
        assert_eq!(refs, parse("HEAD ref:refs/heads/alias\n#1 refs/heads/alias\n"));
        for branch in ["secret/a", "secret", "broken", "", "../tags/v1", "missing"] {
            assert!(matches!(fork("#2", Some(branch)), Err(ForkError::NoSuchBranch)), "{branch}");
        }
    }

    #[test]
    fn the_trunk_is_one_branch() {
        let refs = "#1 refs/heads/a\n#2 refs/heads/main\n#3 refs/tags/v1\n";
        for (head, digit) in [("main", "2"), ("unborn", "1")] {
            let refs = parse(&format!("HEAD ref:refs/heads/{head}\n{refs}"));
            assert_eq!(trunk(RepositoryId(1), &refs).unwrap().tips, [digit.repeat(40)]);
        }
    }

    #[test]
    fn an_empty_source_has_no_base() {
        let empty = parse("HEAD ref:refs/heads/trunk\n");
        assert_eq!(select(&empty, None, &HiddenRefs::default()).unwrap(), empty);
        assert_eq!(trunk(RepositoryId(1), &empty), None);
    }
}
