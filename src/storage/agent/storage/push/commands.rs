//! What a push's ref commands require of its objects.

use trued_model::checksum::RefTarget;
use trued_model::wire::push::RefCommand;

pub(super) fn new_object(command: &RefCommand) -> Option<&str> {
    match &command.new {
        Some(RefTarget::Object(oid)) => Some(oid),
        _ => None,
    }
}

pub(super) fn is_branch(command: &RefCommand) -> bool {
    command.name.0 == b"HEAD" || command.name.0.starts_with(b"refs/heads/")
}
