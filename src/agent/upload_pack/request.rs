//! Parses an `upload-pack` request, to classify it and to recognize identical requests.
//!
//! Git receives the original bytes and alone decides what is valid. A request that this
//! parser does not fully understand is served without the cache.

use std::collections::BTreeSet;

use trued_model::traffic::Operation;

use super::output::packet_length;
use crate::fetch_cache::Scope;

/// Git's limit on a pkt-line in bytes, header included.
pub(super) const MAX_PACKET: usize = 65_520;

/// The properties of a request that the cache and admission control use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestSummary {
    pub(super) operation: Operation,
    /// Whether the pack is sent on a side band, which can also carry messages.
    pub(super) side_band: bool,
    /// The scope and the hash of the canonical request, if the response can be cached.
    pub(super) canonical: Option<(Scope, [u8; 32])>,
}

impl RequestSummary {
    pub(super) const ARCHIVE: Self =
        Self { operation: Operation::Archive, side_band: true, canonical: None };

    /// Describes the advertisement. In protocol 2 it lists only capabilities.
    pub(super) const fn advertisement(version_2: bool) -> Self {
        let scope = if version_2 { Scope::Objects } else { Scope::Refs };
        Self { operation: Operation::List, side_band: false, canonical: Some((scope, [0; 32])) }
    }

    /// Returns whether the response lists refs or resolves their names. Other fetches name objects,
    /// and fail if the replica lacks them.
    pub(super) const fn reads_refs(&self) -> bool {
        match self.canonical {
            Some((scope, _)) => matches!(scope, Scope::Refs),
            None => {
                matches!(self.operation, Operation::List | Operation::Archive | Operation::Shallow)
            }
        }
    }

    /// Parses a request, or the start of one if it is not `complete`.
    pub(super) fn parse(request: &[u8], complete: bool, version_2: bool) -> Self {
        let mut parser = Parser::new(version_2);
        let (mut rest, mut understood) = (request, complete);
        while let Some((packet, after)) = split_packet(rest) {
            understood &= parser.packet(packet);
            rest = after;
        }
        parser.end_section(b"");
        let has = |keyword| parser.keywords.contains(keyword);
        let operation = if parser.lists_refs {
            Operation::List
        } else if has("have") {
            Operation::Fetch
        } else if has("deepen") || has("deepen-since") || has("deepen-not") {
            Operation::Shallow
        } else if has("filter") {
            Operation::Filtered
        } else {
            Operation::Clone
        };
        // Without a command, git accepts only a lone flush. A dropped line would make it fail.
        understood &= !version_2 || has("command");
        let canonical = (parser.scope, *parser.hash.finalize().as_bytes());
        Self {
            operation,
            side_band: version_2 || parser.side_band,
            canonical: (understood && rest.is_empty()).then_some(canonical),
        }
    }
}

/// Splits off the first pkt-line, header included.
pub(super) fn split_packet(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    bytes.split_at_checked(packet_length(bytes)?)
}

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Parser<'a> {
    version_2: bool,
    /// Whether the capabilities of protocol 2 have ended.
    in_arguments: bool,
    hash: blake3::Hasher,
    /// Lines of the current section whose order and repetition do not affect the response.
    unordered: BTreeSet<&'a str>,
    /// First words of all lines. Capabilities of protocol 0 are not included.
    keywords: BTreeSet<&'a str>,
    scope: Scope,
    lists_refs: bool,
    side_band: bool,
}

impl<'a> Parser<'a> {
    fn new(version_2: bool) -> Self {
        Self {
            version_2,
            in_arguments: false,
            hash: blake3::Hasher::new(),
            unordered: BTreeSet::new(),
            keywords: BTreeSet::new(),
            scope: Scope::Objects,
            lists_refs: false,
            side_band: false,
        }
    }

    /// Adds a pkt-line. Returns whether its effect on the response is known.
    fn packet(&mut self, packet: &'a [u8]) -> bool {
        let (header, payload) = packet.split_at(4);
        if payload.is_empty() {
            self.end_section(header);
            return true;
        }
        let payload = payload.strip_suffix(b"\n").unwrap_or(payload);
        // Git stops at a NUL and splits capabilities at any white space. With such bytes, text that
        // is dropped here could change the response that other clients receive.
        // An oversized packet would fail their requests.
        if packet.len() > MAX_PACKET || payload.iter().any(u8::is_ascii_control) {
            return false;
        }
        let Ok(line) = std::str::from_utf8(payload) else { return false };
        let is_capability = self.version_2 && !self.in_arguments;
        let (keyword, value) = line.split_once([' ', '=']).unwrap_or((line, ""));
        let scope = match keyword {
            "agent" | "server-option" => {
                return is_capability && line.as_bytes().get(keyword.len()) == Some(&b'=');
            }
            "want" if !self.version_2 => return self.want_with_capabilities(line),
            "want" | "shallow" | "ref-prefix" => {
                self.unordered.insert(line);
                return !is_capability;
            }
            "command" if value == "ls-refs" => {
                self.lists_refs = true;
                Scope::Refs
            }
            "command" if value == "fetch" => Scope::Objects,
            // A sparse filter can name its blob by a ref. Combined filters are percent-encoded.
            "filter" if value.contains("sparse") || value.contains('%') => Scope::Refs,
            "have" | "done" | "deepen" | "deepen-since" | "filter" | "peel" | "symrefs"
            | "unborn" | "wait-for-done" => Scope::Objects,
            _ => match capability_scope(keyword) {
                Some(scope) => scope,
                None => return false,
            },
        };
        self.keywords.insert(keyword);
        self.add(line, scope);
        true
    }

    /// Adds a `want` of protocol 0 or 1. The first one also lists the capabilities.
    fn want_with_capabilities(&mut self, line: &'a str) -> bool {
        let end = line.match_indices(' ').nth(1).map_or(line.len(), |(index, _)| index);
        let (want, capabilities) = line.split_at(end);
        self.unordered.insert(want);
        let is_first = self.keywords.is_empty();
        self.keywords.insert("want");
        let mut understood = is_first || capabilities.is_empty();
        if is_first {
            // Keeps capabilities apart from lines with the same text.
            self.hash.update(b"\t");
        }
        for capability in capabilities.split(' ').filter(|word| !word.is_empty()) {
            let name = capability.split_once('=').map_or(capability, |(name, _)| name);
            self.side_band |= matches!(name, "side-band" | "side-band-64k");
            match capability_scope(name) {
                // Git lists `deepen-not` in every request, but only a line of its own uses it.
                Some(_) if name == "deepen-not" => self.add(capability, Scope::Objects),
                Some(scope) => self.add(capability, scope),
                None => understood &= name == "agent",
            }
        }
        if is_first {
            self.hash.update(b"\t");
        }
        understood
    }

    fn add(&mut self, text: &str, scope: Scope) {
        self.scope = self.scope.max(scope);
        self.hash.update(text.as_bytes()).update(b"\n");
    }

    /// Ends a section at a flush or delimiter packet.
    fn end_section(&mut self, header: &[u8]) {
        self.in_arguments |= header == b"0001";
        for line in std::mem::take(&mut self.unordered) {
            self.hash.update(line.as_bytes()).update(b"\n");
        }
        self.hash.update(b"\0").update(header);
    }
}

/// Returns what a capability or flag makes the response depend on, or `None` if it is unknown.
fn capability_scope(name: &str) -> Option<Scope> {
    match name {
        "multi_ack"
        | "multi_ack_detailed"
        | "no-done"
        | "side-band"
        | "side-band-64k"
        | "thin-pack"
        | "ofs-delta"
        | "no-progress"
        | "shallow"
        | "filter"
        | "deepen-since"
        | "object-format"
        | "allow-tip-sha1-in-want"
        | "allow-reachable-sha1-in-want" => Some(Scope::Objects),
        "include-tag" => Some(Scope::Tags),
        "deepen-not" | "deepen-relative" => Some(Scope::Refs),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
