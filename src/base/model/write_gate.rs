//! Decides whether a repository may be created, written, renamed or removed.
//!
//! The functions that have those effects take a [`Permit`], so a new route or repair cannot forget
//! a check. What a branch rule allows for each ref is decided with the push.

use crate::fleet::{MAX_REPOSITORY_NAME_LEN, RESERVED_NAME_PREFIX, is_repository_name};
use crate::id::RepositoryId;
use crate::operator::{Operator, OperatorRole};
use crate::record::UNRECORDED_REFUSAL;
use crate::recovery_hold::{READ_ONLY_MESSAGE, RecoveryHold};
use crate::refusal::{Refusal, RefusalKind};
use crate::storage_limit;

/// What a write does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write {
    /// Creates, imports or forks a repository.
    Create,
    /// Brings a repository back with its record, or under another name.
    Restore,
    /// Brings a removed repository back under its own name.
    Undelete,
    Rename,
    /// Renames a repository to another owner.
    Transfer,
    Remove,
    /// Moves or deletes refs, or replaces a stored LFS object. An undo is one too.
    Update,
    /// An update that branch rules do not see, or would refuse.
    Override,
    /// Makes one replica authoritative. A recovery can need that, so it does not wait for one.
    Adopt,
    /// Adds objects or refs.
    Grow,
    /// Changes a record or requests a repair. A database that is behind must do neither.
    Configure,
}

/// Who writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Actor {
    /// A user of Git, LFS or the content API, whose access was checked.
    Client,
    Operator,
    Admin,
    /// A goal's repair, such as a mirror's pull.
    Server,
}

impl From<&Operator> for Actor {
    fn from(operator: &Operator) -> Self {
        if operator.has_role(OperatorRole::Admin) { Self::Admin } else { Self::Operator }
    }
}

/// The state of the fleet and of the repository, or of the owner and last holder of a new name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conditions {
    pub hold: Option<RecoveryHold>,
    /// The database lacks its record, whose recovery would revert a change.
    pub is_unrecorded: bool,
    pub is_removed: bool,
    /// The URL that it mirrors.
    pub upstream: Option<String>,
    /// The mirrored prefix that covers the new name, unless the repository mirrors that name.
    pub mirrored_prefix: Option<String>,
    /// The reason of a storage limit's finding.
    pub storage_limit: Option<String>,
    /// Whether a branch rule covers it. Needed only for [`Actor::Operator`].
    pub is_protected: bool,
}

/// What is written: an existing repository, the name that one gets, or `()` for several.
pub trait Target {
    fn name(&self) -> Option<&str> {
        None
    }
}

impl Target for RepositoryId {}

impl Target for () {}

impl Target for String {
    fn name(&self) -> Option<&str> {
        Some(self)
    }
}

/// Proves that [`decide`] has allowed a write to the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permit<T = RepositoryId>(T);

impl<T> Permit<T> {
    /// For work that only records what the disks or the store already have. It must never wait,
    /// because the recovery that would end the wait consists of it.
    pub const fn for_repair(target: T) -> Self {
        Self(target)
    }
}

impl Permit {
    pub const fn id(self) -> RepositoryId {
        self.0
    }
}

impl Permit<String> {
    pub fn name(&self) -> &str {
        &self.0
    }
}

/// Allows or refuses a write.
pub fn decide<T: Target>(
    write: Write,
    actor: Actor,
    target: T,
    conditions: &Conditions,
) -> Result<Permit<T>, Refusal> {
    use Write::{
        Adopt, Configure, Create, Grow, Override, Remove, Restore, Transfer, Undelete, Update,
    };
    let needs_admin = |why: &str| {
        Err(Refusal::new(RefusalKind::NeedsAdmin, format!("only an admin can do this: {why}")))
    };

    if let Some(name) = target.name() {
        if write != Undelete {
            check_name(name)?;
        }
        // Lookups try a URL's exact name first, so it would capture the other one's clients.
        if name.strip_suffix(".git").is_some() {
            let why = format!("repository {name:?} would shadow the name without .git");
            match actor {
                Actor::Admin => {}
                Actor::Operator => return needs_admin(&why),
                Actor::Client | Actor::Server => return Err(Refusal::invalid(why)),
            }
        }
    }
    if let Some(prefix) = &conditions.mirrored_prefix {
        return Err(Refusal::forbidden(format!(
            "the names {prefix}* are reserved for mirrors: create the repository at their upstream"
        )));
    }
    if conditions.is_removed && !matches!(write, Restore | Undelete | Configure) {
        return Err(Refusal::removed());
    }
    if let Some(url) = &conditions.upstream
        && actor == Actor::Client
        && matches!(write, Update | Override | Grow)
    {
        return Err(Refusal::forbidden(format!(
            "this repository is a read-only mirror: push to {url}"
        )));
    }
    if conditions.hold == Some(RecoveryHold::Policy) && write != Adopt {
        return Err(Refusal::held(READ_ONLY_MESSAGE));
    }
    if conditions.hold == Some(RecoveryHold::Restore) && write == Create && actor == Actor::Client {
        return Err(Refusal::held(
            "the repository cannot be created while the fleet is being recovered: try again later",
        ));
    }
    if conditions.is_unrecorded && !matches!(write, Adopt | Configure) {
        return Err(Refusal::held(UNRECORDED_REFUSAL));
    }
    if actor == Actor::Operator {
        match write {
            // The client chooses the record. It could claim former names or a forgotten ID, or send
            // sealed credentials to an upstream of its own.
            Restore => return needs_admin("it restores a repository's record"),
            Create | Undelete if conditions.is_protected => {
                return needs_admin("a branch rule protects the last repository of that name");
            }
            Remove | Override | Adopt if conditions.is_protected => {
                return needs_admin("a branch rule protects refs of the repository");
            }
            _ => {}
        }
    }
    match &conditions.storage_limit {
        Some(reason) if matches!(write, Create | Transfer | Grow) => {
            Err(storage_limit::refusal(reason))
        }
        _ => Ok(Permit(target)),
    }
}

fn check_name(name: &str) -> Result<(), Refusal> {
    let problem = if !is_repository_name(name) {
        format!(
            "it must not have an empty, '.' or '..' segment, contain '@' or control characters, be \
             a bare number, or exceed {MAX_REPOSITORY_NAME_LEN} bytes"
        )
    } else if name.starts_with(RESERVED_NAME_PREFIX) {
        format!("names under {RESERVED_NAME_PREFIX} are reserved for the content API")
    } else {
        return Ok(());
    };
    Err(Refusal::invalid(format!("invalid repository name {name:?}: {problem}")))
}

#[cfg(test)]
mod tests;
