//! What the operator forbids, judged once for all copies: one copy's own refusal would make it stale.
//!
//! Names alone are judged here, and where symbolic references lead. Sizes and numbers are bounded where they are read.

pub mod judge;

use crate::model::checksum::Target;
use crate::model::hidden_refs::HiddenRefs;
use crate::model::push::Listing;
use crate::model::wire::push::{Command, RefName};
use std::collections::BTreeMap;

/// Which commands are forbidden, and why.
pub(super) fn forbidden(commands: &[Command], protected: &[String]) -> BTreeMap<RefName, String> {
    let names = commands.iter().map(|command| &command.name);
    let names = names.filter(|name| is_protected(name, protected));
    names.map(|name| (name.clone(), "protected: no push may change it".to_owned())).collect()
}

/// Returns the commands that target hidden refs, each with stock git's rejection message.
pub(super) fn hidden(commands: &[Command], hidden_refs: &HiddenRefs) -> BTreeMap<RefName, String> {
    let reject = |command: &Command| {
        let action = if command.new.is_some() { "updating" } else { "deleting" };
        (command.name.clone(), format!("deny {action} a hidden ref"))
    };
    commands.iter().filter(|command| hidden_refs.hides(&command.name.0)).map(reject).collect()
}

/// The symbolic references among those that commands are for, and where they lead now: that is what would be changed.
pub(super) fn led(commands: &[Command], now: &Listing) -> BTreeMap<RefName, RefName> {
    let names = commands.iter().map(|command| &command.name);
    let symbolic = names.filter(|name| matches!(now.get(name), Some(Target::Symbolic(_))));
    symbolic.filter_map(|name| Some((name.clone(), now.resolve(name)?))).collect()
}

/// Which commands are for symbolic references that lead to a forbidden one now.
pub(super) fn led_on(commands: &[Command], now: &Listing, protected: &[String]) -> BTreeMap<RefName, String> {
    let barred = led(commands, now).into_iter().filter(|(_, to)| is_protected(to, protected));
    let why = |to: &RefName| format!("protected: it leads to {to}, which no push may change");
    barred.map(|(name, to)| (name, why(&to))).collect()
}

fn is_protected(name: &RefName, protected: &[String]) -> bool {
    protected.iter().any(|pattern| covers(pattern.as_bytes(), &name.0))
}

fn covers(pattern: &[u8], name: &[u8]) -> bool {
    match pattern.strip_suffix(b"*") {
        Some(beginning) => name.starts_with(beginning),
        None => pattern == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_beginnings_of_names_are_protected() {
        let named = |text: &str| Command { name: RefName(text.as_bytes().to_vec()), old: None, new: None };
        let commands = ["refs/heads/main", "refs/heads/mainly", "refs/tags/v1", "refs/heads/x"].map(named);
        let protected = ["refs/heads/main".to_owned(), "refs/tags/*".to_owned()];
        let found = forbidden(&commands, &protected);
        let found: Vec<_> = found.keys().map(ToString::to_string).collect();
        assert_eq!(found, ["refs/heads/main", "refs/tags/v1"]);
        assert!(forbidden(&commands, &[]).is_empty());
    }

    #[test]
    fn what_leads_to_a_protected_name_is_barred_and_says_to_which() {
        let name = |text: &str| RefName(text.as_bytes().to_vec());
        let to = |text: &str| Target::Symbolic(text.to_owned());
        let references = [
            ("refs/heads/master", to("refs/heads/main")),
            ("refs/heads/old", to("refs/heads/master")),
            ("refs/heads/next", to("refs/heads/x")),
            ("refs/heads/main", Target::Object("1".repeat(40))),
        ];
        let references = references.map(|(text, target)| (name(text), target)).into();
        let now = Listing { head: to("refs/heads/main"), references };
        let commands = ["refs/heads/master", "refs/heads/old", "refs/heads/next", "refs/heads/new"];
        let commands = commands.map(|text| Command { name: name(text), old: None, new: None });
        let found = led_on(&commands, &now, &["refs/heads/main".to_owned()]);
        let found: Vec<_> = found.iter().map(|(name, why)| (name.to_string(), why.as_str())).collect();
        let why = "protected: it leads to refs/heads/main, which no push may change";
        assert_eq!(found, [("refs/heads/master".to_owned(), why), ("refs/heads/old".to_owned(), why)]);
    }
}
