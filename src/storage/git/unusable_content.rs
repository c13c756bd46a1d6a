//! Recognizes the errors with which git refuses intact objects, as it would on every replica.
//!
//! Git's exit code does not separate them from damage. Any error that is not listed here may be a
//! fault of the replica or its fileserver, so the read fails over.

use trued_model::humanize::truncate;

/// Starts of those errors. They quote only the content that the client asked for.
const ERRORS: [&str; 11] = [
    // Attributes, and the placeholders of `export-subst`.
    "true/false are no valid working-tree-encodings",
    "unable to parse --pretty format",
    "number too large to represent as int",
    "bad/incompatible signature",
    // Dates of commits.
    "Timestamp before Unix epoch",
    "Timestamp too large",
    "timestamp too large",
    // Trees. An import accepts some that a push does not.
    "invalid path '",
    "path too long",
    "exceeded maximum allowed tree depth",
    // Assertions about the trees of a merge.
    "merge-ort.c:",
];
const MAX_REASON_CHARS: usize = 240;

/// Returns git's reason, if its `messages` say that it cannot process the content.
pub fn unusable_content(messages: &str) -> Option<String> {
    let mut reasons = messages.lines().filter_map(|line| Some(line.split_once(": ")?.1));
    let reason = reasons.find(|reason| ERRORS.iter().any(|start| reason.starts_with(start)))?;
    Some(truncate(reason, MAX_REASON_CHARS))
}
