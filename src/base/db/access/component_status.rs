//! What is known about each running component, for health checks.

pub mod dependency_errors;
pub mod heartbeats;
pub mod key_updates;
pub mod request_failures;
pub mod saturation;

/// Maximum length of a stored message, in characters.
const MAX_MESSAGE_CHARS: usize = 512;

/// Prepares text that comes from another host and is printed on terminals.
fn printable(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).take(MAX_MESSAGE_CHARS).collect()
}
