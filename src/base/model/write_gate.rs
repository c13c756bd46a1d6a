//! Decides whether a repository may be created, written, renamed or removed.
//!
//! The functions that have those effects take a [`Permit`] for their kind of write, so a new route
//! or repair cannot forget a check. What a branch rule allows for each ref is decided with the
//! push.

use crate::fleet::{MAX_REPOSITORY_NAME_LEN, RESERVED_NAME_PREFIX, is_repository_name};
use crate::id::RepositoryId;
use crate::operator::{Operator, OperatorRole};
use crate::record::UNRECORDED_REFUSAL;
use crate::recovery_hold::{READ_ONLY_MESSAGE, RecoveryHold};
use crate::refusal::{HoldCause, Refusal, RefusalKind};
use crate::storage_limit;

pub use kinds::{
    Adopt, Configure, Create, LfsWrite, MirrorWrite, Purge, RecoverRecords, RefWrite, Relabel,
    Remove, Rename, RequestRewind, Target, Undelete, Write, WriteClass,
};

mod kinds;

/// Who writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Actor {
    /// A user of Git, LFS or the content API, whose access was checked.
    Client,
    Operator,
    Admin,
    /// Work of the server that can wait, such as a mirror's pull.
    Server,
    /// Healing, which records what the disks or the store already have, or sets the replication
    /// factor that a goal asks for. No condition stops it, because the recovery that would end the
    /// condition consists of it. It therefore may not add or change content.
    Repair,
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
    /// What new labels or a new name would do. Only an admin may lift a rule.
    pub lifted_rule: Option<LiftedRule>,
}

/// A branch rule that would no longer cover a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiftedRule {
    pub rule: String,
    pub repository: String,
}

/// Proves that [`decide`] has allowed a write of the kind `W` to the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permit<W: Write> {
    target: W::Target,
}

impl<W: Write> Permit<W> {
    pub const fn target(&self) -> &W::Target {
        &self.target
    }
}

impl<W: Write<Target = RepositoryId>> Permit<W> {
    pub fn id(self) -> RepositoryId {
        self.target
    }
}

impl<W: Write<Target = String>> Permit<W> {
    pub fn name(&self) -> &str {
        &self.target
    }
}

impl Permit<RefWrite> {
    /// Whoever may change refs may also store the LFS objects that they point to.
    pub const fn for_lfs(self) -> Permit<LfsWrite> {
        Permit { target: self.target }
    }
}

/// Allows or refuses a write.
pub fn decide<W: Write>(
    write: W,
    actor: Actor,
    target: W::Target,
    conditions: &Conditions,
) -> Result<Permit<W>, Refusal> {
    if let Some(name) = target.name() {
        check_new_name(write.class(), actor, name)?;
    }
    check(write, actor, conditions)?;
    Ok(Permit { target })
}

/// Runs the checks that do not depend on the target, for a caller that writes nothing yet.
pub fn check(write: impl Write, actor: Actor, conditions: &Conditions) -> Result<(), Refusal> {
    use WriteClass::{
        Adopt, Configure, Create, Grow, Override, Remove, Rename, Restore, Transfer, Undelete,
        Update,
    };
    let write = write.class();

    if actor == Actor::Repair {
        return match write {
            Restore | Undelete | Rename | Transfer | Remove | Configure => Ok(()),
            Create | Update | Override | Adopt | Grow => {
                Err(Refusal::forbidden("a repair may not add or change content"))
            }
        };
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
        return Err(Refusal::forbidden(crate::mirror::push_refusal(url)));
    }
    if conditions.hold == Some(RecoveryHold::Policy) && write != Adopt {
        return Err(Refusal::new(RefusalKind::Held(HoldCause::UnknownPolicy), READ_ONLY_MESSAGE));
    }
    if conditions.hold == Some(RecoveryHold::Restore) && write == Create && actor == Actor::Client {
        return Err(Refusal::held(
            "the repository cannot be created while the fleet is being recovered: try again later",
        ));
    }
    if conditions.is_unrecorded && !matches!(write, Adopt | Configure) {
        return Err(Refusal::new(RefusalKind::Held(HoldCause::Unrecorded), UNRECORDED_REFUSAL));
    }
    if let Some(LiftedRule { rule, repository }) = &conditions.lifted_rule
        && matches!(actor, Actor::Operator | Actor::Client)
    {
        return Err(Refusal::forbidden(format!(
            "the branch rule {rule} would no longer protect {repository}"
        )));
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
        _ => Ok(()),
    }
}

fn needs_admin(why: &str) -> Result<(), Refusal> {
    Err(Refusal::new(RefusalKind::NeedsAdmin, format!("only an admin can do this: {why}")))
}

fn check_new_name(write: WriteClass, actor: Actor, name: &str) -> Result<(), Refusal> {
    // A name that a repository already had may be older than these rules.
    if write != WriteClass::Undelete && actor != Actor::Repair {
        check_name(name)?;
    }
    if name.strip_suffix(".git").is_none() {
        return Ok(());
    }
    // Lookups try a URL's exact name first, so it would capture the other one's clients.
    let why = format!("repository {name:?} would shadow the name without .git");
    match actor {
        Actor::Admin | Actor::Repair => Ok(()),
        Actor::Operator => needs_admin(&why),
        Actor::Client | Actor::Server => Err(Refusal::invalid(why)),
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
