//! Writes capabilities and ref listings as `git upload-pack` does, without starting it.
//!
//! This module never rejects a request. Git gets whatever is unusual, so error messages and the
//! detection of corruption remain git's. The formats are those of `gitprotocol-pack(5)` and
//! `gitprotocol-v2(5)`, with the capabilities that every supported version of git has.

use std::collections::{BTreeSet, HashMap};

use trued_git::pktline;
use trued_git::refs::{ListedRef, Peeled, RefLister, RefView};
use trued_model::fleet::ObjectFormat;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::push::HEAD;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::memory::Reservation;

use super::lines::{read_command, read_line, write_line};

/// Maximum bytes of a listing, which is built in memory: about 200,000 refs.
const MAX_SIZE: usize = 16 << 20;
/// Maximum number of prefixes. Each costs a search of `packed-refs`.
const MAX_PREFIXES: usize = 1_000;
/// Maximum number of objects that are read to find out whether they are tags.
const MAX_UNPEELED: usize = 1_000;
/// The capabilities of protocols 0 and 1 that do not depend on the repository or the request.
const FIXED_CAPABILITIES: &str = "multi_ack thin-pack side-band side-band-64k ofs-delta shallow \
    deepen-since deepen-not deepen-relative no-progress include-tag multi_ack_detailed \
    allow-tip-sha1-in-want allow-reachable-sha1-in-want no-done";

/// The properties of the server and the replica that clients are told.
#[derive(Debug, Clone)]
pub(super) struct Capabilities {
    pub(super) git_version: String,
    pub(super) format: ObjectFormat,
    pub(super) allows_filters: bool,
}

impl Capabilities {
    /// Returns the advertisement of protocol 2.
    pub(super) fn advertisement(&self) -> Vec<u8> {
        let filter = self.filter();
        let mut out = Vec::new();
        for line in [
            "version 2",
            &format!("agent=git/{}", self.git_version),
            "ls-refs=unborn",
            &format!("fetch=shallow wait-for-done{filter}"),
            "server-option",
            &format!("object-format={}", self.format),
        ] {
            write_line(&mut out, &[line.as_bytes()]);
        }
        out.extend_from_slice(pktline::FLUSH);
        out
    }

    /// Returns what follows the first ref in protocols 0 and 1.
    fn after_first_ref(&self, head: &ListedRef) -> String {
        let target = head.target.as_ref().filter(|_| head.id.is_some());
        let symref = target.map(|target| format!(" symref=HEAD:{target}")).unwrap_or_default();
        let filter = self.filter();
        let Self { git_version, format, .. } = self;
        format!(
            "\0{FIXED_CAPABILITIES}{symref}{filter} object-format={format} agent=git/{git_version}"
        )
    }

    const fn filter(&self) -> &'static str {
        if self.allows_filters { " filter" } else { "" }
    }
}

/// A request for refs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listing {
    style: Style,
    /// Sorted, and none starts with another. An empty one selects every ref.
    prefixes: Vec<Vec<u8>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    /// The advertisement of protocol 0 or 1.
    Advertisement { is_version_1: bool },
    /// The `ls-refs` command, with its arguments.
    LsRefs { peel: bool, symrefs: bool, unborn: bool },
}

impl Listing {
    /// Returns the request for the advertisement of protocol 0 or 1.
    pub(super) fn advertisement(protocol: Option<&str>) -> Self {
        let style = Style::Advertisement { is_version_1: protocol == Some("version=1") };
        Self { style, prefixes: vec![Vec::new()] }
    }

    /// Parses a complete request of protocol 2. Returns `None` unless it is a plain `ls-refs` for a
    /// repository of this format.
    pub(super) fn parse(mut request: &[u8], format: ObjectFormat) -> Option<Self> {
        read_command(&mut request, "ls-refs", format)?;

        let mut peel = false;
        let mut symrefs = false;
        let mut unborn = false;
        let mut prefixes = Vec::new();
        while request != pktline::FLUSH {
            match read_line(&mut request)? {
                b"peel" => peel = true,
                b"symrefs" => symrefs = true,
                b"unborn" => unborn = true,
                _ if prefixes.len() == MAX_PREFIXES => return None,
                line => prefixes.push(line.strip_prefix(b"ref-prefix ")?.to_vec()),
            }
        }
        if prefixes.is_empty() {
            prefixes.push(Vec::new());
        }
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        Some(Self { style: Style::LsRefs { peel, symrefs, unborn }, prefixes })
    }

    /// Returns the response, whose capacity is added to `memory`. For each ID, `peel` returns the
    /// object behind its tags if it is a tag. Blocks.
    ///
    /// # Errors
    /// Any error means that git must list the refs.
    pub(super) fn respond(
        &self,
        view: &RefView,
        hidden: &HiddenRefs,
        capabilities: &Capabilities,
        memory: &mut Reservation,
        peel: impl FnOnce(&[String]) -> Option<Vec<Option<String>>>,
    ) -> Result<Vec<u8>, RpcError> {
        let mut refs = RefLister::open(view)?;
        let mut writer = ListingWriter {
            style: self.style,
            out: Vec::new(),
            memory,
            after_first_ref: String::new(),
            unpeeled: BTreeSet::new(),
            tags: HashMap::new(),
        };
        self.write(&mut refs, hidden, capabilities, &mut writer)?;
        if writer.unpeeled.is_empty() {
            return Ok(writer.out);
        }

        // The first pass assumed that these objects are not tags.
        let ids: Vec<_> = writer.unpeeled.iter().cloned().collect();
        let peeled = peel(&ids).ok_or_else(|| declined("cannot peel the refs"))?;
        let tags = ids.into_iter().zip(peeled).filter_map(|(id, peeled)| Some((id, peeled?)));
        writer.tags = tags.collect();
        if !writer.tags.is_empty() {
            writer.out.clear();
            self.write(&mut refs, hidden, capabilities, &mut writer)?;
        }
        Ok(writer.out)
    }

    fn write(
        &self,
        refs: &mut RefLister<'_>,
        hidden: &HiddenRefs,
        capabilities: &Capabilities,
        writer: &mut ListingWriter<'_>,
    ) -> Result<(), RpcError> {
        let head = refs.head()?;
        if let Style::Advertisement { is_version_1 } = self.style {
            if is_version_1 {
                write_line(&mut writer.out, &[b"version 1"]);
            }
            writer.after_first_ref = capabilities.after_first_ref(&head);
        }

        if !hidden.hides(HEAD) && self.prefixes.iter().any(|prefix| HEAD.starts_with(prefix)) {
            writer.write_ref(&head)?;
        }
        for prefix in &self.prefixes {
            refs.for_each(prefix, hidden, |listed| writer.write_ref(listed))?;
        }

        // Without refs, a placeholder carries the capabilities.
        if !writer.after_first_ref.is_empty() {
            let zeros = "0".repeat(capabilities.format.hex_len());
            let line = format!("{zeros} capabilities^{{}}{}", writer.after_first_ref);
            write_line(&mut writer.out, &[line.as_bytes()]);
        }
        writer.out.extend_from_slice(pktline::FLUSH);
        Ok(())
    }
}

/// Formats refs, within the limits on size and memory.
struct ListingWriter<'a> {
    style: Style,
    out: Vec<u8>,
    memory: &'a mut Reservation,
    /// The capabilities of an advertisement, until they are written.
    after_first_ref: String,
    /// The listed objects that may be tags.
    unpeeled: BTreeSet<String>,
    /// The peeled values of those that have turned out to be tags.
    tags: HashMap<String, String>,
}

impl ListingWriter<'_> {
    fn write_ref(&mut self, listed: &ListedRef) -> Result<(), RpcError> {
        let wants_peeled = !matches!(self.style, Style::LsRefs { peel: false, .. });
        let peeled = match (&listed.peeled, &listed.id) {
            (Peeled::To(peeled), _) if wants_peeled => Some(peeled),
            (Peeled::Unknown, Some(id)) if wants_peeled => {
                self.unpeeled.insert(id.clone());
                self.tags.get(id)
            }
            _ => None,
        };

        let name = listed.name.as_slice();
        match (self.style, listed.id.as_deref()) {
            (Style::Advertisement { .. }, Some(id)) => {
                let capabilities = std::mem::take(&mut self.after_first_ref);
                write_line(&mut self.out, &[id.as_bytes(), b" ", name, capabilities.as_bytes()]);
                if let Some(peeled) = peeled {
                    write_line(&mut self.out, &[peeled.as_bytes(), b" ", name, b"^{}"]);
                }
            }
            (Style::LsRefs { symrefs, unborn, .. }, id) if id.is_some() || (symrefs && unborn) => {
                let id = id.unwrap_or("unborn").as_bytes();
                let target = attribute("symref-target", listed.target.as_ref().filter(|_| symrefs));
                let peeled = attribute("peeled", peeled);
                write_line(&mut self.out, &[id, b" ", name, target.as_bytes(), peeled.as_bytes()]);
            }
            _ => {}
        }

        if self.out.len() > MAX_SIZE || self.unpeeled.len() > MAX_UNPEELED {
            return Err(declined("too many refs"));
        }
        self.memory.grow_to(self.out.capacity()).map_err(|error| declined(&error.to_string()))
    }
}

fn attribute(name: &str, value: Option<&String>) -> String {
    value.map(|value| format!(" {name}:{value}")).unwrap_or_default()
}

fn declined(reason: &str) -> RpcError {
    RpcError::new(RpcErrorCode::Failed, reason)
}

#[cfg(test)]
mod tests;
