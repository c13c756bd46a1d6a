//! Selects the default branch of a new repository from the first push that creates a branch.

use super::{HEAD, RefListing};
use crate::checksum::RefTarget;
use crate::wire::push::{RefCommand, RefName};

/// Target of HEAD in a newly created repository.
pub const INITIAL_HEAD: &str = "refs/heads/main";

/// Order of preference when a push creates several branches. The protocol does not transmit the
/// client's HEAD.
const PREFERRED: [&str; 4] =
    [INITIAL_HEAD, "refs/heads/master", "refs/heads/trunk", "refs/heads/develop"];

/// Returns the command that points HEAD at a branch created by the `accepted` commands.
///
/// Returns `None` if `current` already has a branch, if HEAD is no longer [`INITIAL_HEAD`], or if
/// HEAD need not move.
pub fn first_branch_head(current: &RefListing, accepted: &[RefCommand]) -> Option<RefCommand> {
    let is_branch = |name: &RefName| name.0.starts_with(b"refs/heads/");
    let is_initial = matches!(&current.head, RefTarget::Symbolic(target) if target == INITIAL_HEAD);
    if !is_initial || current.refs.keys().any(is_branch) {
        return None;
    }
    let branch = accepted
        .iter()
        .filter(|command| command.new.is_some() && is_branch(&command.name))
        .filter_map(|command| std::str::from_utf8(&command.name.0).ok())
        .min_by_key(|name| {
            PREFERRED.iter().position(|preferred| preferred == name).unwrap_or(usize::MAX)
        })?;
    (branch != INITIAL_HEAD).then(|| RefCommand {
        name: RefName(HEAD.to_vec()),
        old: Some(current.head.clone()),
        new: Some(RefTarget::Symbolic(branch.to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_moves_only_for_the_first_branch() {
        let branch = |name: &str| RefTarget::Symbolic(format!("refs/heads/{name}"));
        let entry = |name: &str| {
            (RefName(format!("refs/{name}").into()), RefTarget::Object("1".repeat(40)))
        };
        for (head, existing, created, expected) in [
            ("main", "", "heads/z heads/a", Some("z")),
            ("main", "", "heads/a heads/develop heads/master", Some("master")),
            ("main", "tags/v1", "tags/v2 heads/a", Some("a")),
            ("main", "", "heads/master heads/main", None),
            ("main", "", "tags/v1", None),
            ("main", "heads/a", "heads/master", None),
            ("chosen", "", "heads/master", None),
        ] {
            let current = RefListing {
                head: branch(head),
                refs: existing.split_whitespace().map(entry).collect(),
            };
            let create = |(name, new)| RefCommand { name, old: None, new: Some(new) };
            let commands: Vec<_> = created.split(' ').map(entry).map(create).collect();
            let moved = first_branch_head(&current, &commands).and_then(|command| command.new);
            assert_eq!(moved, expected.map(branch), "{head}, {existing}, {created}");
        }
    }
}
