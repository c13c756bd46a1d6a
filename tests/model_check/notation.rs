//! A short notation for refs and commands. Names are relative to `refs/heads/`. A value is one
//! digit of an object ID, `>name` for a symbolic ref, or `-` for none.

use trued_model::checksum::{Checksum, ChecksumKey, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::push::{CommandRules, INITIAL_HEAD, RefListing};
use trued_model::wire::push::{RefCommand, RefName};

pub const KEY: ChecksumKey = ChecksumKey { id: 1, secret: [7; 32] };
pub const CLIENT: CommandRules =
    CommandRules { atomic: false, by_server: false, format: ObjectFormat::Sha1 };

/// Parses comma-separated commands of the form `<name> <old> <new>`.
pub fn commands(text: &str) -> Vec<RefCommand> {
    let value = |word: &str| match word.strip_prefix('>') {
        Some(to) => Some(RefTarget::Symbolic(format!("refs/heads/{to}"))),
        None => (word != "-").then(|| RefTarget::Object(word.repeat(40))),
    };
    let command = |text: &str| {
        let words: Vec<_> = text.split(' ').collect();
        let prefix = if words[0] == "HEAD" { "" } else { "refs/heads/" };
        let name = RefName([prefix, words[0]].concat().into_bytes());
        RefCommand { name, old: value(words[1]), new: value(words[2]) }
    };
    text.split_terminator(", ").map(command).collect()
}

/// Returns the refs of a new repository after these commands.
pub fn listing(text: &str) -> RefListing {
    let head = RefTarget::Symbolic(INITIAL_HEAD.to_owned());
    applied(&RefListing { head, refs: [].into() }, &commands(text))
}

pub fn applied(refs: &RefListing, updates: &[RefCommand]) -> RefListing {
    let mut refs = refs.clone();
    refs.apply(updates);
    refs
}

pub fn checksum(refs: &RefListing) -> Checksum {
    refs.checksum(&KEY, ObjectFormat::Sha1)
}
