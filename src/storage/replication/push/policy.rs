//! Operator push policy. The router enforces it once for all replicas, because a replica that
//! rejected a push by itself would go out of sync.
//!
//! Only ref names and symbolic ref targets are checked here. Size and count limits are enforced
//! during parsing.

pub mod pre_receive;

use super::PushSettings;
use super::batch::RefResults;
use std::collections::BTreeMap;
use trued_model::checksum::RefTarget;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::push::{RefListing, RejectReason};
use trued_model::wire::push::{RefCommand, RefName};

/// Returns the refs that clients may not change, each with its rejection message.
pub(super) fn reject_by_name(
    commands: &[RefCommand],
    settings: &PushSettings,
) -> BTreeMap<RefName, String> {
    let mut rejected = reject_protected(commands, &settings.protected);
    rejected.extend(reject_hidden(commands, &settings.hidden_refs));
    rejected
}

/// Returns the commands that are not rejected.
pub(super) fn permitted(
    commands: &[RefCommand],
    rejected: &BTreeMap<RefName, String>,
) -> Vec<RefCommand> {
    commands.iter().filter(|command| !rejected.contains_key(&command.name)).cloned().collect()
}

/// Fails every command. One without a reason of its own fails because the push is atomic.
pub(super) fn reject_all(
    commands: &[RefCommand],
    rejected: &BTreeMap<RefName, String>,
) -> RefResults {
    let reason =
        |name| rejected.get(name).cloned().unwrap_or_else(|| RejectReason::Atomic.to_string());
    commands.iter().map(|command| (command.name.clone(), Some(reason(&command.name)))).collect()
}

/// Returns the commands that target protected refs, each with its rejection message.
fn reject_protected(commands: &[RefCommand], protected: &[String]) -> BTreeMap<RefName, String> {
    commands
        .iter()
        .map(|command| &command.name)
        .filter(|name| is_protected(name, protected))
        .map(|name| (name.clone(), "protected ref: pushes may not change it".to_owned()))
        .collect()
}

/// Returns the commands that target hidden refs, each with stock git's rejection message.
fn reject_hidden(commands: &[RefCommand], hidden_refs: &HiddenRefs) -> BTreeMap<RefName, String> {
    let reject = |command: &RefCommand| {
        let action = if command.new.is_some() { "updating" } else { "deleting" };
        (command.name.clone(), format!("deny {action} a hidden ref"))
    };
    commands.iter().filter(|command| hidden_refs.hides(&command.name.0)).map(reject).collect()
}

/// Maps each command's symbolic ref to its current target, which is the ref that would change.
pub(super) fn symref_targets(
    commands: &[RefCommand],
    current: &RefListing,
) -> BTreeMap<RefName, RefName> {
    let names = commands.iter().map(|command| &command.name);
    let symbolic = names.filter(|name| matches!(current.get(name), Some(RefTarget::Symbolic(_))));
    symbolic.filter_map(|name| Some((name.clone(), current.resolve(name)?))).collect()
}

/// Returns the commands whose symbolic ref resolves to a protected ref.
pub(super) fn reject_protected_via_symref(
    commands: &[RefCommand],
    current: &RefListing,
    protected: &[String],
) -> BTreeMap<RefName, String> {
    let mut rejected = BTreeMap::new();
    for (name, target) in symref_targets(commands, current) {
        if is_protected(&target, protected) {
            let reason =
                format!("protected ref: it points to {target}, which pushes may not change");
            rejected.insert(name, reason);
        }
    }
    rejected
}

fn is_protected(name: &RefName, protected: &[String]) -> bool {
    protected.iter().any(|pattern| matches_pattern(pattern.as_bytes(), &name.0))
}

fn matches_pattern(pattern: &[u8], name: &[u8]) -> bool {
    match pattern.strip_suffix(b"*") {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protects_exact_names_and_prefixes() {
        let named = |text: &str| RefCommand {
            name: RefName(text.as_bytes().to_vec()),
            old: None,
            new: None,
        };
        let commands =
            ["refs/heads/main", "refs/heads/mainly", "refs/tags/v1", "refs/heads/x"].map(named);
        let protected = ["refs/heads/main".to_owned(), "refs/tags/*".to_owned()];
        let found = reject_protected(&commands, &protected);
        let found: Vec<_> = found.keys().map(ToString::to_string).collect();
        assert_eq!(found, ["refs/heads/main", "refs/tags/v1"]);
        assert!(reject_protected(&commands, &[]).is_empty());
    }

    #[test]
    fn rejects_symrefs_to_protected_refs() {
        let name = |text: &str| RefName(text.as_bytes().to_vec());
        let to = |text: &str| RefTarget::Symbolic(text.to_owned());
        let refs = [
            ("refs/heads/master", to("refs/heads/main")),
            ("refs/heads/old", to("refs/heads/master")),
            ("refs/heads/next", to("refs/heads/x")),
            ("refs/heads/main", RefTarget::Object("1".repeat(40))),
        ];
        let refs = refs.map(|(text, target)| (name(text), target)).into();
        let current = RefListing { head: to("refs/heads/main"), refs };
        let commands = ["refs/heads/master", "refs/heads/old", "refs/heads/next", "refs/heads/new"];
        let commands = commands.map(|text| RefCommand { name: name(text), old: None, new: None });
        let found =
            reject_protected_via_symref(&commands, &current, &["refs/heads/main".to_owned()]);
        let found: Vec<_> =
            found.iter().map(|(name, reason)| (name.to_string(), reason.as_str())).collect();
        let reason = "protected ref: it points to refs/heads/main, which pushes may not change";
        assert_eq!(
            found,
            [("refs/heads/master".to_owned(), reason), ("refs/heads/old".to_owned(), reason)]
        );
    }
}
