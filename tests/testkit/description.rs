//! Waits for the fleet description, which follows a change of the policy with a delay.

use std::path::Path;

use crate::{secs, wait_until};

/// Waits until the copy in a storage root contains `text`.
pub fn wait_for_description(root: &Path, text: &str) {
    wait_until("the description reaches the fileserver", secs(60), || {
        let found = std::fs::read_to_string(root.join("policy.json")).unwrap_or_default();
        if found.contains(text) { Ok(()) } else { Err(found) }
    });
}
