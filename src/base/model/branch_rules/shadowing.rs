//! Keeps other refs from standing in for a protected one. Git expands a short name in a fixed
//! order, so a tag `main` is what `git fetch URL main` returns. The content API and
//! `git clone --branch` prefer branches instead.

use super::{BranchRule, RuleVerdict, is_branch};
use crate::refname::is_valid_ref;
use crate::wire::push::{RefCommand, RefName};

/// The prefixes and suffixes that git tries, in order: `ref_rev_parse_rules` in its `refs.c`.
const EXPANSIONS: [(&str, &str); 6] = [
    ("", ""),
    ("refs/", ""),
    ("refs/tags/", ""),
    ("refs/heads/", ""),
    ("refs/remotes/", ""),
    ("refs/remotes/", "/HEAD"),
];
/// The first expansions are those of qualified names, such as `refs/heads/main` and `heads/main`.
const QUALIFIED: usize = 2;
/// Positions in [`EXPANSIONS`].
const REFS: usize = 1;
const TAGS: usize = 2;
const HEADS: usize = 3;
/// Git looks for a ref with such a name whenever a clone lacks the file.
const PSEUDOREFS: [&str; 9] = [
    "HEAD",
    "FETCH_HEAD",
    "ORIG_HEAD",
    "MERGE_HEAD",
    "CHERRY_PICK_HEAD",
    "REVERT_HEAD",
    "REBASE_HEAD",
    "BISECT_HEAD",
    "AUTO_MERGE",
];
/// The usual names of remotes. Reserving every possible one would forbid tags such as `pkg/v1`.
const REMOTES: [&str; 2] = ["origin", "upstream"];

/// Checks whether a command would make the name of a protected ref mean something else.
pub(super) fn check(rules: &[BranchRule], command: &RefCommand) -> RuleVerdict {
    let (Some(first), Some(_)) = (rules.first(), &command.new) else { return RuleVerdict::Allowed };
    let name = command.name.0.as_slice();
    if name.starts_with(b"refs/replace/") {
        let message = format!("protected repository: rule {} forbids replace refs", first.name);
        return RuleVerdict::Denied(message);
    }
    let is_spelled = |text: &str| spellings(name).any(|(_, spelling)| spelling == text.as_bytes());
    if let Some(pseudoref) = PSEUDOREFS.into_iter().find(|text| is_spelled(text)) {
        let rule = &first.name;
        let message = format!("protected repository: rule {rule} forbids refs named {pseudoref}");
        return RuleVerdict::Denied(message);
    }
    if is_tag_named_like_a_remote(name) {
        let rule = &first.name;
        let message = format!("protected repository: rule {rule} forbids tags named like a remote");
        return RuleVerdict::Denied(message);
    }

    // Of a branch and a tag that rules both name literally, the branch stays usable.
    let is_named_branch =
        is_branch(&command.name) && rules.iter().any(|rule| names_literally(rule, name));
    let mut protected = Vec::new();
    let mut cause = None;
    for other in shadowed_by(name) {
        for rule in rules.iter().filter(|rule| rule.protects(&other.0)) {
            let gives_way = is_named_branch && other.0.starts_with(b"refs/tags/");
            if names_literally(rule, &other.0) && !gives_way {
                let rule = &rule.name;
                let message = format!("ambiguous name: rule {rule} forbids shadowing {other}");
                return RuleVerdict::Denied(message);
            }
            // A wildcard matches too many names to reserve them all.
            cause.get_or_insert(rule);
            if protected.last() != Some(&other) {
                protected.push(other.clone());
            }
        }
    }
    if command.old.is_none()
        && let Some(rule) = rules.iter().find(|rule| rule.protects(name))
    {
        cause = Some(rule);
        protected.extend(preferred_to(name));
    }

    protected.retain(|other| is_valid_ref(&other.0));
    protected.sort();
    protected.dedup();
    let Some(rule) = cause.filter(|_| !protected.is_empty()) else { return RuleVerdict::Allowed };
    let message = format!(
        "ambiguous name: rule {} forbids a protected ref and another ref with the same short name",
        rule.name
    );
    RuleVerdict::DeniedIfExists { protected, message }
}

fn names_literally(rule: &BranchRule, name: &[u8]) -> bool {
    rule.refs.iter().any(|pattern| pattern.as_bytes() == name)
}

/// Whether a clone could take `name` for a remote's default branch or a qualified remote branch.
fn is_tag_named_like_a_remote(name: &[u8]) -> bool {
    let Some(tag) = name.strip_prefix(b"refs/tags/") else { return false };
    let remote = tag.strip_suffix(b"/HEAD").unwrap_or(tag);
    REMOTES.iter().any(|known| known.as_bytes() == remote)
        || tag.starts_with(b"remotes/")
        || tag.starts_with(b"refs/remotes/")
}

/// Returns each text that git expands to `name`, with the position of the expansion.
fn spellings(name: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    EXPANSIONS.into_iter().enumerate().filter_map(move |(rank, (prefix, suffix))| {
        Some((rank, name.strip_prefix(prefix.as_bytes())?.strip_suffix(suffix.as_bytes())?))
    })
}

fn expand(rank: usize, spelling: &[u8]) -> RefName {
    let (prefix, suffix) = EXPANSIONS[rank];
    RefName([prefix.as_bytes(), spelling, suffix.as_bytes()].concat())
}

/// Returns the refs for which `name` can be mistaken.
fn shadowed_by(name: &[u8]) -> Vec<RefName> {
    let mut others = Vec::new();
    for (rank, spelling) in spellings(name) {
        // A qualified name finds its own ref first, but `git push` refuses it as ambiguous, and it
        // finds `name` while that ref is missing.
        let ranks =
            (0..EXPANSIONS.len()).filter(|other| *other > rank || *other < rank.min(QUALIFIED));
        others.extend(ranks.map(|other| expand(other, spelling)));
        if rank == HEADS {
            others.push(expand(TAGS, spelling));
        }
    }
    // Clones fetch tags, and prefer this one to their remote-tracking branch.
    for remote in REMOTES {
        if let Some(branch) = name.strip_prefix(format!("refs/tags/{remote}/").as_bytes()) {
            others.push(expand(HEADS, branch));
        }
    }
    others
}

/// Returns the refs that git or the content API prefers to `name` for one of its spellings.
fn preferred_to(name: &[u8]) -> Vec<RefName> {
    let mut others = Vec::new();
    for (rank, spelling) in spellings(name) {
        others.extend((0..rank).map(|other| expand(other, spelling)));
        // The content API tries branches, then tags, then `refs/`.
        match rank {
            REFS => others.extend([expand(HEADS, spelling), expand(TAGS, spelling)]),
            TAGS => others.push(expand(HEADS, spelling)),
            _ => {}
        }
    }
    if let Some(branch) = name.strip_prefix(b"refs/heads/") {
        for remote in REMOTES {
            others.push(expand(TAGS, &[remote.as_bytes(), b"/".as_slice(), branch].concat()));
        }
    }
    others
}
