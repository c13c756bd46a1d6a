//! What a push's ref commands require of its objects.

use trued_git::refs::RefSnapshot;
use trued_model::checksum::RefTarget;
use trued_model::wire::push::RefCommand;
use trued_pack::TipChanges;

pub(super) fn new_object(command: &RefCommand) -> Option<&str> {
    object(command.new.as_ref()?)
}

fn object(target: &RefTarget) -> Option<&str> {
    match target {
        RefTarget::Object(oid) => Some(oid),
        RefTarget::Symbolic(_) => None,
    }
}

/// `refs` must include the target of `HEAD`.
pub(super) fn tip_changes(commands: &[RefCommand], refs: &RefSnapshot) -> TipChanges {
    let update = |command: &RefCommand| {
        let old = command.old.as_ref().and_then(object);
        Some((old.map(str::to_owned), new_object(command)?.to_owned()))
    };
    let head = match &refs.head {
        RefTarget::Symbolic(branch) => refs.get(branch.as_ref()),
        detached @ RefTarget::Object(_) => Some(detached),
    };
    TipChanges {
        updates: commands.iter().filter_map(update).collect(),
        head: head.and_then(object).map(str::to_owned),
    }
}

pub(super) fn is_branch(command: &RefCommand) -> bool {
    command.name.0 == b"HEAD" || command.name.0.starts_with(b"refs/heads/")
}
