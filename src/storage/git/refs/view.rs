//! A repository's refs and their checksum, updated and queried without reading every ref.
//!
//! A view holds HEAD and the loose refs in memory, and searches `packed-refs` on disk for as long
//! as that file is unchanged. Whatever it returns therefore matches its checksum, even after the
//! loose refs on disk have changed.

pub(super) mod listing;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trued_model::checksum::{Checksum, ChecksumBuilder, ChecksumKey, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::push::{HEAD, checksum_after};
use trued_model::refname;
use trued_model::wire::RpcError;
use trued_model::wire::push::{RefCommand, RefName, RefSelection};

use super::{
    FileStamp, PackedRefs, RefEntry, RefMap, RefSnapshot, read_head, read_loose, read_target,
};

/// Consecutive hidden refs to read before searching for the end of their directory.
const MAX_HIDDEN_RUN: usize = 256;

/// The refs of a repository at one time. All methods that return a `Result` block, and fail like
/// [`RefSnapshot::read`].
#[derive(Debug, Clone)]
pub struct RefView {
    repository: PathBuf,
    format: ObjectFormat,
    head: RefTarget,
    loose: RefMap,
    packed: Option<FileStamp>,
    checksum: Checksum,
}

impl RefView {
    /// Reads all refs.
    pub fn read(
        repository: &Path,
        format: ObjectFormat,
        key: &ChecksumKey,
    ) -> Result<Arc<Self>, RpcError> {
        let head = read_head(repository, format)?;
        let loose = read_loose(repository, format)?;
        let packed = PackedRefs::open(repository, format)?;

        let mut builder = ChecksumBuilder::new(key, format);
        builder.add_head(&head);
        for (name, target) in packed.read_all()? {
            // A loose ref overrides a packed ref of the same name.
            if !loose.contains_key(&name) {
                builder.add_ref(&name, &target);
            }
        }
        for (name, target) in &loose {
            builder.add_ref(name, target);
        }

        let repository = repository.to_owned();
        let checksum = builder.finish();
        Ok(Arc::new(Self { repository, format, head, loose, packed: packed.stamp, checksum }))
    }

    /// Returns the checksum of all refs.
    pub const fn checksum(&self) -> Checksum {
        self.checksum
    }

    pub const fn format(&self) -> ObjectFormat {
        self.format
    }

    /// Returns the number of refs held in memory.
    pub fn loose_count(&self) -> usize {
        self.loose.len()
    }

    /// Returns the objects that loose branches point to. These are the recently updated branches.
    pub fn loose_branch_tips(&self) -> impl Iterator<Item = &str> {
        // `0` is the byte after `/`.
        let branches = self.loose.range(b"refs/heads/".to_vec()..b"refs/heads0".to_vec());
        branches.filter_map(|(_, target)| match target {
            RefTarget::Object(oid) => Some(oid.as_str()),
            RefTarget::Symbolic(_) => None,
        })
    }

    /// Returns whether `packed-refs` is unchanged, so that [`Self::refresh`] need not read it.
    pub fn has_current_packed_refs(&self) -> bool {
        match fs::symlink_metadata(self.repository.join("packed-refs")) {
            Ok(metadata) => self.packed == Some(FileStamp::from(&metadata)),
            Err(error) => error.kind() == ErrorKind::NotFound && self.packed.is_none(),
        }
    }

    /// Reads HEAD and all loose refs again. Reads `packed-refs` only if it was replaced.
    pub fn refresh(self: &Arc<Self>, key: &ChecksumKey) -> Result<Arc<Self>, RpcError> {
        let mut loose = read_loose(&self.repository, self.format)?;
        let removed = self.loose.keys().filter(|name| !loose.contains_key(*name));
        let mut found: Vec<_> = removed.map(|name| (name.clone(), None)).collect();
        loose.retain(|name, target| self.loose.get(name) != Some(target));
        found.extend(loose.into_iter().map(|(name, target)| (name, Some(target))));
        self.with_loose(found, key)
    }

    /// Like [`Self::refresh`], for only the refs of `commands`, whose names must be valid.
    pub fn refresh_refs(
        self: &Arc<Self>,
        commands: &[RefCommand],
        key: &ChecksumKey,
    ) -> Result<Arc<Self>, RpcError> {
        let mut found = Vec::new();
        for name in commands.iter().map(|command| &command.name).filter(|name| name.0 != HEAD) {
            let path = self.repository.join(OsStr::from_bytes(&name.0));
            // The name may conflict with another ref, which git then reports.
            let is_absent = match fs::symlink_metadata(&path) {
                Ok(metadata) => metadata.is_dir(),
                Err(error) => {
                    matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::InvalidFilename)
                }
            };
            let target =
                if is_absent { None } else { read_target(&path, &name.to_string(), self.format)? };
            if target.as_ref() != self.loose.get(&name.0) {
                found.push((name.0.clone(), target));
            }
        }
        self.with_loose(found, key)
    }

    /// Returns a view with the current HEAD and these changes to the loose refs.
    fn with_loose(
        self: &Arc<Self>,
        found: Vec<(Vec<u8>, Option<RefTarget>)>,
        key: &ChecksumKey,
    ) -> Result<Arc<Self>, RpcError> {
        let head = read_head(&self.repository, self.format)?;
        let mut packed = PackedRefs::open(&self.repository, self.format)?;
        if packed.stamp != self.packed {
            return Self::read(&self.repository, self.format, key);
        }
        if found.is_empty() && head == self.head {
            return Ok(Arc::clone(self));
        }

        packed.prepare_lookups(found.len())?;
        let old = Some(self.head.clone());
        let new = Some(head.clone());
        let mut changes = vec![RefCommand { name: RefName(HEAD.to_vec()), old, new }];
        let mut view = Self { head, ..Self::clone(self) };
        for (name, target) in found {
            let old = view.get(&name, &mut packed)?;
            match target {
                Some(target) => view.loose.insert(name.clone(), target),
                None => view.loose.remove(&name),
            };
            // Removing a loose ref can uncover a packed one, so look it up again.
            let new = view.get(&name, &mut packed)?;
            changes.push(RefCommand { name: RefName(name), old, new });
        }

        match checksum_after(key, &self.checksum, &changes) {
            Some(checksum) => Ok(Arc::new(Self { checksum, ..view })),
            None => Self::read(&self.repository, self.format, key),
        }
    }

    /// Returns HEAD and the selected refs, or `None` if `packed-refs` has been replaced.
    pub fn select(&self, selection: &RefSelection) -> Result<Option<RefSnapshot>, RpcError> {
        let mut packed = PackedRefs::open(&self.repository, self.format)?;
        if packed.stamp != self.packed {
            return Ok(None);
        }
        packed.prepare_lookups(selection.names.len())?;
        let mut found = match &selection.visible {
            Some(hidden) => self.visible(hidden, &mut packed)?,
            None => RefMap::new(),
        };

        let mut pending: Vec<_> = selection.names.iter().map(|name| name.0.clone()).collect();
        pending.extend(found.values().chain([&self.head]).filter_map(symbolic_target));
        // Follow symbolic refs, which may form a loop.
        let mut named = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if named.insert(name.clone())
                && let Some(target) = self.get(&name, &mut packed)?
            {
                pending.extend(symbolic_target(&target));
                found.insert(name, target);
            }
        }

        // A ref above or below a missing name would conflict with its creation.
        let missing: Vec<_> = named.iter().filter(|name| !found.contains_key(*name)).collect();
        let ancestors: BTreeSet<_> =
            missing.iter().flat_map(|name| refname::ancestors(name)).collect();
        for name in ancestors {
            found.extend(self.get(name, &mut packed)?.map(|target| (name.to_vec(), target)));
        }
        for name in missing {
            found.extend(self.other_descendant(name, &named, &mut packed)?);
        }
        Ok(Some(RefSnapshot { head: self.head.clone(), list: found.into_iter().collect() }))
    }

    fn get(&self, name: &[u8], packed: &mut PackedRefs) -> Result<Option<RefTarget>, RpcError> {
        match self.loose.get(name) {
            Some(target) => Ok(Some(target.clone())),
            None => packed.get(name),
        }
    }

    /// Returns any ref below `name` that is not in `named`.
    fn other_descendant(
        &self,
        name: &[u8],
        named: &BTreeSet<Vec<u8>>,
        packed: &mut PackedRefs,
    ) -> Result<Option<RefEntry>, RpcError> {
        let prefix = [name, b"/"].concat();
        let mut loose =
            self.loose.range(prefix.clone()..).take_while(|(name, _)| name.starts_with(&prefix));
        if let Some((name, target)) = loose.find(|(name, _)| !named.contains(*name)) {
            return Ok(Some((name.clone(), target.clone())));
        }
        for entry in packed.starting_at(&prefix)? {
            let (descendant, target) = entry?;
            if !descendant.starts_with(&prefix) {
                break;
            }
            if !named.contains(&descendant) {
                return Ok(Some((descendant, target)));
            }
        }
        Ok(None)
    }

    /// Returns the refs that are not hidden, without reading all of a large hidden directory.
    fn visible(&self, hidden: &HiddenRefs, packed: &mut PackedRefs) -> Result<RefMap, RpcError> {
        let mut found = Vec::new();
        let mut next = Some(Vec::new());
        while let Some(start) = next.take() {
            let mut hidden_run = 0;
            for entry in packed.starting_at(&start)? {
                let (name, target) = entry?;
                if !hidden.hides(&name) {
                    found.push((name, target));
                    hidden_run = 0;
                    continue;
                }
                hidden_run += 1;
                if hidden_run >= MAX_HIDDEN_RUN
                    && let Some(directory) = hidden.hidden_ancestor(&name)
                {
                    // `0` is the byte after `/`.
                    next = Some([directory, b"0"].concat());
                    break;
                }
            }
        }

        let mut found: RefMap = found.into_iter().collect();
        let loose = self.loose.iter().filter(|(name, _)| !hidden.hides(name));
        found.extend(loose.map(|(name, target)| (name.clone(), target.clone())));
        Ok(found)
    }
}

fn symbolic_target(target: &RefTarget) -> Option<Vec<u8>> {
    match target {
        RefTarget::Symbolic(to) => Some(to.clone().into_bytes()),
        RefTarget::Object(_) => None,
    }
}

#[cfg(test)]
mod tests;
