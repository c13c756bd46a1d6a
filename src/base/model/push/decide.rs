//! Decides which commands of a push to accept.
//!
//! [`decide`] accepts or rejects each command by comparing its old value with the refs at one
//! version. The decision is made once for all replicas.
//!
//! Results match git's `receive-pack` on a bare repository, as do the messages where git has one.
//! As in git, a client's command for a symbolic ref applies to its target.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::listing::{RefListing, is_object_id};
use super::{HEAD, has_path_conflict};
use crate::checksum::RefTarget;
use crate::object_format::ObjectFormat;
use crate::refname;
use crate::wire::push::{RefCommand, RefName};

/// Maximum length of a ref name: the limit for a path in the repository, minus `.lock`.
const MAX_REF_NAME_LEN: usize = 4_000;

/// Options for validating commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandRules {
    /// Accept either all commands or none.
    pub atomic: bool,
    /// The commands come from the server. They may change `HEAD` and symbolic refs, which are not
    /// dereferenced.
    pub by_server: bool,
    pub format: ObjectFormat,
}

/// The result for one command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandDecision {
    Accept,
    Reject(RejectReason),
}

/// Why a command was rejected. Displayed in git's wording.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RejectReason {
    /// A push may not create or update a ref with this name.
    FunnyName,
    /// The name exceeds file system limits.
    TooLong,
    /// The new value is invalid.
    BadValue,
    /// The ref to be created already exists.
    AlreadyExists,
    /// The ref to be updated or deleted does not exist.
    DoesNotExist,
    /// The ref's value differs from the client's old value.
    Stale,
    /// Directory/file conflict: `a` and `a/b` cannot coexist.
    Conflict,
    /// A symbolic ref cannot be resolved.
    BrokenSymbolic,
    /// A symbolic ref and its target are given different updates.
    Aliased,
    /// An earlier command of this push updates the same ref.
    Duplicate,
    /// The command deletes the branch that `HEAD` points at.
    CurrentBranch,
    /// Another command of an atomic push was rejected.
    Atomic,
}

impl RejectReason {
    /// Returns git's message for this reason.
    pub const fn message(self) -> &'static str {
        match self {
            Self::FunnyName => "funny refname",
            Self::TooLong => "refname too long",
            Self::BadValue => "invalid new value provided",
            Self::AlreadyExists => "reference already exists",
            Self::DoesNotExist => "reference does not exist",
            Self::Stale => "incorrect old value provided",
            Self::Conflict => "refname conflict",
            Self::BrokenSymbolic => "broken symref",
            Self::Aliased => "inconsistent aliased update",
            Self::Duplicate => "multiple updates for ref not allowed",
            Self::CurrentBranch => "deletion of the current branch prohibited",
            Self::Atomic => "atomic push failure",
        }
    }
}

impl fmt::Display for RejectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())
    }
}

/// The decisions for one push.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PushDecisions {
    /// One decision per command, in order.
    pub decisions: Vec<CommandDecision>,
    /// The updates to send to replicas: accepted commands that change a ref, with resolved names
    /// and current old values. If empty, no push needs to be opened.
    pub commands: Vec<RefCommand>,
}

/// Validates every command against the current refs.
pub fn decide(commands: &[RefCommand], current: &RefListing, rules: CommandRules) -> PushDecisions {
    let changes_head = |command: &RefCommand| command.name.0 == HEAD && command.old != command.new;
    let moves_head = rules.by_server && rules.atomic && commands.iter().any(changes_head);
    let mut checked: Vec<CheckedCommand> =
        commands.iter().map(|command| check_command(command, current, rules, moves_head)).collect();
    check_aliases(commands, &mut checked);
    check_duplicates(&mut checked);
    check_conflicts(&mut checked, current, rules);

    // An alias takes its target's result only now, because any check above can still reject it.
    for index in 0..checked.len() {
        if let Some(other) = checked[index].alias_of {
            checked[index].rejected = checked[other].rejected;
        }
    }
    if rules.atomic && checked.iter().any(|entry| entry.rejected.is_some()) {
        for entry in &mut checked {
            entry.rejected.get_or_insert(RejectReason::Atomic);
        }
    }

    let decisions = checked
        .iter()
        .map(|entry| entry.rejected.map_or(CommandDecision::Accept, CommandDecision::Reject))
        .collect();
    let updates = checked
        .into_iter()
        .filter(|entry| entry.rejected.is_none() && !entry.is_noop)
        .map(|entry| entry.effect);
    PushDecisions { decisions, commands: updates.collect() }
}

/// Intermediate validation state of one command.
struct CheckedCommand {
    /// The resulting ref update.
    effect: RefCommand,
    /// The name was resolved through a symbolic ref.
    via_symref: bool,
    /// The command changes nothing.
    is_noop: bool,
    /// Index of the command that performs the same update and whose result this one shares.
    alias_of: Option<usize>,
    rejected: Option<RejectReason>,
}

/// Validates one command on its own. A push that `moves_head` may delete the current branch.
fn check_command(
    command: &RefCommand,
    current: &RefListing,
    rules: CommandRules,
    moves_head: bool,
) -> CheckedCommand {
    let validity = check_name(command, rules).and_then(|()| check_new_value(command, rules));
    let target = match &validity {
        Ok(()) if !rules.by_server => {
            current.resolve(&command.name).ok_or(RejectReason::BrokenSymbolic)
        }
        _ => Ok(command.name.clone()),
    };

    let rejected = validity.err().or(target.as_ref().err().copied());
    let name = target.unwrap_or_else(|_| command.name.clone());
    let value = current.get(&name).cloned();
    let rejected = rejected
        .or_else(|| check_current_branch_deletion(command, &name, current).filter(|_| !moves_head))
        .or_else(|| check_old_value(command, value.as_ref()));

    CheckedCommand {
        via_symref: name != command.name,
        is_noop: value == command.new,
        alias_of: None,
        effect: RefCommand { name, old: value, new: command.new.clone() },
        rejected,
    }
}

fn check_name(command: &RefCommand, rules: CommandRules) -> Result<(), RejectReason> {
    let name = &command.name.0[..];
    if rules.by_server && name == HEAD && command.new.is_some() {
        return Ok(());
    }
    // Git lets a push delete refs directly under `refs/` but not create them. The server may create
    // them, so that a populated repository gets `refs/stash` just as an imported one does.
    let rest = name.strip_prefix(b"refs/").unwrap_or_default();
    let depth_allowed = rest.contains(&b'/') || command.new.is_none() || rules.by_server;
    let is_too_long = name.len() > MAX_REF_NAME_LEN
        || name.split(|byte| *byte == b'/').any(|part| part.len() > refname::MAX_COMPONENT_BYTES);
    // An import can bring such a name in `packed-refs`, and deleting it needs no file.
    if is_too_long && command.new.is_some() {
        return Err(RejectReason::TooLong);
    }
    if depth_allowed && refname::is_valid_ref(name) { Ok(()) } else { Err(RejectReason::FunnyName) }
}

fn check_new_value(command: &RefCommand, rules: CommandRules) -> Result<(), RejectReason> {
    let is_valid = match &command.new {
        None => true,
        Some(RefTarget::Object(oid)) => is_object_id(oid, rules.format),
        Some(RefTarget::Symbolic(to)) => rules.by_server && refname::is_valid_ref(to.as_bytes()),
    };
    if is_valid { Ok(()) } else { Err(RejectReason::BadValue) }
}

/// Rejects the deletion of the branch that `HEAD` points at.
fn check_current_branch_deletion(
    command: &RefCommand,
    name: &RefName,
    current: &RefListing,
) -> Option<RejectReason> {
    let is_current = matches!(&current.head, RefTarget::Symbolic(to) if to.as_bytes() == name.0);
    (command.new.is_none() && command.old.is_some() && is_current)
        .then_some(RejectReason::CurrentBranch)
}

/// Compares the command's old value with `value`, the ref's current value.
fn check_old_value(command: &RefCommand, value: Option<&RefTarget>) -> Option<RejectReason> {
    match (&command.old, value) {
        (None, None) => None,
        (None, Some(_)) if command.new.is_some() => Some(RejectReason::AlreadyExists),
        (Some(_), None) => Some(RejectReason::DoesNotExist),
        (Some(old), Some(value)) if old == value => None,
        (_, Some(_)) => Some(RejectReason::Stale),
    }
}

/// Requires identical updates for a symbolic ref and its target in one push. The target's command
/// performs the update.
fn check_aliases(commands: &[RefCommand], checked: &mut [CheckedCommand]) {
    // Reversed, so that the map keeps the first of several commands for one name.
    let by_name: BTreeMap<&RefName, usize> =
        commands.iter().enumerate().rev().map(|(index, command)| (&command.name, index)).collect();
    for index in 0..checked.len() {
        if !checked[index].via_symref || checked[index].rejected == Some(RejectReason::FunnyName) {
            continue;
        }
        let Some(&other) = by_name.get(&checked[index].effect.name) else { continue };
        if commands[other].old == commands[index].old && commands[other].new == commands[index].new
        {
            checked[index].alias_of = Some(other);
            checked[index].is_noop = true;
        } else {
            checked[index].rejected = Some(RejectReason::Aliased);
            checked[other].rejected = Some(RejectReason::Aliased);
        }
    }
}

/// Of several commands for one ref, accepts only the first valid one.
fn check_duplicates(checked: &mut [CheckedCommand]) {
    let mut seen = BTreeSet::new();
    for entry in
        checked.iter_mut().filter(|entry| entry.rejected.is_none() && entry.alias_of.is_none())
    {
        if !seen.insert(entry.effect.name.clone()) {
            entry.rejected = Some(RejectReason::Duplicate);
        }
    }
}

/// Rejects creations that conflict with a remaining or newly created ref. As in git, the deletions
/// of a client's atomic push do not free names.
fn check_conflicts(checked: &mut [CheckedCommand], current: &RefListing, rules: CommandRules) {
    let mut names: BTreeSet<&[u8]> = current.refs.keys().map(|name| &name.0[..]).collect();
    // Only creations and deletions change the set of names. They have exactly one of the values.
    let (deleted, created): (Vec<usize>, Vec<usize>) = (0..checked.len())
        .filter(|index| checked[*index].rejected.is_none() && !checked[*index].is_noop)
        .filter(|index| {
            checked[*index].effect.old.is_none() != checked[*index].effect.new.is_none()
        })
        .partition(|index| checked[*index].effect.new.is_none());

    let mut rejected = Vec::new();
    let deletions_free_names = !rules.atomic || rules.by_server;
    if deletions_free_names {
        for index in deleted {
            names.remove(&checked[index].effect.name.0[..]);
        }
    }
    for index in created {
        let name = &checked[index].effect.name;
        if has_path_conflict(&names, name) {
            rejected.push(index);
        } else {
            names.insert(&name.0);
        }
    }

    // Recorded afterwards, because `names` borrows from `checked`.
    for index in rejected {
        checked[index].rejected = Some(RejectReason::Conflict);
    }
}
