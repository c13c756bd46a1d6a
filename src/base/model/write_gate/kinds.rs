//! The kinds of write. Each is a type, so that a permit for one does not compile as a permit for
//! another. Its variants differ only in which checks apply.

use std::collections::BTreeMap;

use crate::id::RepositoryId;
use crate::published::owner_of;
use crate::record::RepositoryRecord;

/// A kind of write.
pub trait Write: Copy {
    type Target: Target;

    fn class(self) -> WriteClass;
}

/// Selects the checks that a write must pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteClass {
    Create,
    /// Brings back what a backup or a record describes, which may claim any name, ID or upstream.
    Restore,
    Undelete,
    Rename,
    Transfer,
    Remove,
    /// Changes content, and needs no more space.
    Update,
    Override,
    Adopt,
    /// Adds content.
    Grow,
    /// Changes a record or requests a repair. A database that is behind must do neither.
    Configure,
}

/// What is written.
pub trait Target {
    /// Returns the name that a repository gets.
    fn name(&self) -> Option<&str> {
        None
    }
}

impl Target for RepositoryId {}

impl Target for BTreeMap<i64, String> {}

impl Target for Vec<RepositoryRecord> {}

impl Target for String {
    fn name(&self) -> Option<&str> {
        Some(self)
    }
}

/// Creates a repository under a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Create {
    /// An empty repository, an import or a fork.
    New,
    /// From a backup, or from what an interrupted fork has left.
    Restore,
}

impl Write for Create {
    type Target = String;

    fn class(self) -> WriteClass {
        match self {
            Self::New => WriteClass::Create,
            Self::Restore => WriteClass::Restore,
        }
    }
}

/// Brings a removed repository back under a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Undelete {
    OwnName,
    OtherName,
}

impl Write for Undelete {
    type Target = String;

    fn class(self) -> WriteClass {
        match self {
            Self::OwnName => WriteClass::Undelete,
            Self::OtherName => WriteClass::Restore,
        }
    }
}

/// Gives a repository another name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rename {
    SameOwner,
    AnyOwner,
}

impl Rename {
    pub fn between(old: &str, new: &str) -> Self {
        if owner_of(old) == owner_of(new) { Self::SameOwner } else { Self::AnyOwner }
    }
}

impl Write for Rename {
    type Target = String;

    fn class(self) -> WriteClass {
        match self {
            Self::SameOwner => WriteClass::Rename,
            Self::AnyOwner => WriteClass::Transfer,
        }
    }
}

/// Removes a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Remove;

impl Write for Remove {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        WriteClass::Remove
    }
}

/// Changes refs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefWrite {
    /// Moves or deletes refs. An undo is one too.
    Update,
    /// An update that branch rules do not see, or would refuse.
    Override,
    /// Adds objects or refs.
    Grow,
}

impl Write for RefWrite {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        match self {
            Self::Update => WriteClass::Update,
            Self::Override => WriteClass::Override,
            Self::Grow => WriteClass::Grow,
        }
    }
}

/// Records a stored LFS object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LfsWrite {
    Add,
    /// A client uploads a recorded object again.
    Replace,
    /// An operator or the server provides or finds an intact copy.
    Repair,
    /// From a backup.
    Restore,
}

impl Write for LfsWrite {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        match self {
            Self::Add => WriteClass::Grow,
            Self::Replace => WriteClass::Update,
            Self::Repair => WriteClass::Configure,
            Self::Restore => WriteClass::Restore,
        }
    }
}

/// Changes how or when a repository pulls from an upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorWrite {
    /// Starts mirroring, or requests a pull.
    Pull,
    /// Changes the settings, or stops mirroring.
    Configure,
}

impl Write for MirrorWrite {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        match self {
            Self::Pull => WriteClass::Grow,
            Self::Configure => WriteClass::Configure,
        }
    }
}

/// Makes one replica authoritative. A recovery can need that, so it does not wait for one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Adopt;

impl Write for Adopt {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        WriteClass::Adopt
    }
}

/// Sets the replication factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Configure;

impl Write for Configure {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        WriteClass::Configure
    }
}

/// Requests that objects be deleted for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Purge;

impl Write for Purge {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        WriteClass::Configure
    }
}

/// Requests that a repository return to a backup point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestRewind;

impl Write for RequestRewind {
    type Target = RepositoryId;

    fn class(self) -> WriteClass {
        WriteClass::Configure
    }
}

/// Changes the labels of several repositories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Relabel;

impl Write for Relabel {
    /// Their names by ID.
    type Target = BTreeMap<i64, String>;

    fn class(self) -> WriteClass {
        WriteClass::Configure
    }
}

/// Replaces the labels and settings of existing repositories with those of their records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoverRecords;

impl Write for RecoverRecords {
    type Target = Vec<RepositoryRecord>;

    fn class(self) -> WriteClass {
        WriteClass::Restore
    }
}
