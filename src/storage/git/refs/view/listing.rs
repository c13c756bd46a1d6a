//! Enumerates the refs of a view in git's order, with symbolic refs resolved.

use trued_model::checksum::RefTarget;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::push::HEAD;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::{MAX_HIDDEN_RUN, RefView};
use crate::refs::packed::{PackedRecord, PackedRefs};

/// Git reads at most this many refs to resolve one name (`SYMREF_MAXDEPTH`).
const MAX_CHAIN_LEN: usize = 5;

/// A ref as `git upload-pack` lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedRef {
    pub name: Vec<u8>,
    /// `None` for a symbolic ref whose target does not exist.
    pub id: Option<String>,
    /// For a symbolic ref, the last name in its chain.
    pub target: Option<String>,
    pub peeled: Peeled,
}

/// What is known about a ref's object without reading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peeled {
    NotATag,
    /// A tag that leads to this object.
    To(String),
    Unknown,
}

/// Lists the refs of one [`RefView`], whatever happens to the files meanwhile. All methods block.
pub struct RefLister<'a> {
    view: &'a RefView,
    packed: PackedRefs,
    is_fully_peeled: bool,
}

impl<'a> RefLister<'a> {
    /// # Errors
    /// Fails if `packed-refs` has been replaced since the view was read, or is not sorted.
    pub fn open(view: &'a RefView) -> Result<Self, RpcError> {
        let packed = PackedRefs::open(&view.repository, view.format)?;
        if packed.stamp != view.packed {
            return Err(RpcError::new(RpcErrorCode::Busy, "packed-refs has been replaced"));
        }
        let is_fully_peeled = packed.is_fully_peeled()?;
        Ok(Self { view, packed, is_fully_peeled })
    }

    pub fn head(&mut self) -> Result<ListedRef, RpcError> {
        let view = self.view;
        self.resolve(HEAD, &view.head)
    }

    /// Looks up a ref under `refs/` by its full name.
    pub fn find(&mut self, name: &[u8]) -> Result<Option<ListedRef>, RpcError> {
        let view = self.view;
        if let Some(value) = view.loose.get(name) {
            return self.resolve(name, value).map(Some);
        }
        let record = self.packed.records_from(name)?.next().transpose()?;
        let record = record.filter(|record| record.name == name);
        Ok(record.map(|record| from_packed(record, self.is_fully_peeled)))
    }

    /// Calls `visit` for each ref that starts with `prefix` and is neither hidden nor dangling.
    /// Reads only that part of `packed-refs`, and skips large hidden directories.
    ///
    /// # Errors
    /// Also fails on a chain of symbolic refs that loops, is too long or leaves `refs/`.
    pub fn for_each(
        &mut self,
        prefix: &[u8],
        hidden: &HiddenRefs,
        mut visit: impl FnMut(&ListedRef) -> Result<(), RpcError>,
    ) -> Result<(), RpcError> {
        let view = self.view;
        let is_fully_peeled = self.is_fully_peeled;
        let mut loose = Vec::new();
        for (name, target) in view.loose.range(prefix.to_vec()..) {
            if !name.starts_with(prefix) {
                break;
            }
            if !hidden.hides(name) {
                loose.push(self.resolve(name, target)?);
            }
        }
        let mut loose = loose.iter().filter(|listed| listed.id.is_some()).peekable();

        let mut next = Some(prefix.to_vec());
        while let Some(start) = next.take() {
            let mut hidden_run = 0;
            for record in self.packed.records_from(&start)? {
                let record = record?;
                if !record.name.starts_with(prefix) {
                    break;
                }
                if hidden.hides(&record.name) {
                    hidden_run += 1;
                    if hidden_run >= MAX_HIDDEN_RUN
                        && let Some(directory) = hidden.hidden_ancestor(&record.name)
                    {
                        // `0` is the byte after `/`.
                        next = Some([directory, b"0"].concat());
                        break;
                    }
                    continue;
                }
                hidden_run = 0;
                while let Some(listed) = loose.next_if(|listed| listed.name < record.name) {
                    visit(listed)?;
                }
                // A loose ref overrides a packed ref of the same name.
                if !view.loose.contains_key(&record.name) {
                    visit(&from_packed(record, is_fully_peeled))?;
                }
            }
        }
        loose.try_for_each(visit)
    }

    /// Follows HEAD or a loose ref to its object.
    fn resolve(&mut self, name: &[u8], first: &'a RefTarget) -> Result<ListedRef, RpcError> {
        let view = self.view;
        let mut listed =
            ListedRef { name: name.to_vec(), id: None, target: None, peeled: Peeled::NotATag };
        let mut last_name = name;
        let mut value = first;
        let mut chain_len = 1;
        loop {
            let to = match value {
                RefTarget::Object(id) => {
                    let peeled = peeled_by_name(last_name);
                    return Ok(ListedRef { id: Some(id.clone()), peeled, ..listed });
                }
                RefTarget::Symbolic(to) => to,
            };
            chain_len += 1;
            if chain_len > MAX_CHAIN_LEN || !to.starts_with("refs/") {
                let message = format!("cannot resolve symbolic ref {}", name.escape_ascii());
                return Err(RpcError::new(RpcErrorCode::Failed, message));
            }
            listed.target = Some(to.clone());
            last_name = to.as_bytes();
            let Some(loose) = view.loose.get(last_name) else { break };
            value = loose;
        }

        let record = self.packed.records_from(last_name)?.next().transpose()?;
        if let Some(record) = record.filter(|record| record.name == last_name) {
            let packed = from_packed(record, self.is_fully_peeled);
            listed.id = packed.id;
            listed.peeled = packed.peeled;
        }
        Ok(listed)
    }
}

fn from_packed(record: PackedRecord, is_fully_peeled: bool) -> ListedRef {
    let peeled = match record.peeled {
        Some(id) => Peeled::To(id),
        None if is_fully_peeled => Peeled::NotATag,
        None => peeled_by_name(&record.name),
    };
    ListedRef { name: record.name, id: Some(record.id), target: None, peeled }
}

/// A push can set a branch only to a commit.
fn peeled_by_name(name: &[u8]) -> Peeled {
    if name.starts_with(b"refs/heads/") { Peeled::NotATag } else { Peeled::Unknown }
}
