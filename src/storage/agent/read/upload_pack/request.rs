//! Parses an `upload-pack` request, to classify it and to recognize identical requests.
//!
//! Git alone rejects a request, from the original bytes. A request that this parser does not
//! fully understand is served without the cache.

use std::collections::BTreeSet;

use trued_git::pktline::{self, LENGTH_PREFIX_LEN, MAX_PACKET_SIZE};
use trued_model::traffic::Operation;

use crate::replica::fetch_cache::Scope;

/// The properties of a request that the cache and admission control use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestSummary {
    pub(super) operation: Operation,
    /// Whether the pack is sent on a side band, which can also carry messages.
    pub(super) side_band: bool,
    /// `None` if the response cannot be cached.
    pub(super) canonical: Option<CanonicalRequest>,
}

/// Equal for requests that get the same response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CanonicalRequest {
    pub(super) scope: Scope,
    pub(super) hash: [u8; 32],
}

/// The version of Git's protocol. Versions 0 and 1 have the same requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    ZeroOrOne,
    Two,
}

impl RequestSummary {
    pub(super) const ARCHIVE: Self =
        Self { operation: Operation::Archive, side_band: true, canonical: None };

    /// Describes the advertisement. In protocol 2 it lists only capabilities.
    pub(super) const fn advertisement(version: Version) -> Self {
        let scope = match version {
            Version::ZeroOrOne => Scope::Refs,
            Version::Two => Scope::Objects,
        };
        let canonical = Some(CanonicalRequest { scope, hash: [0; 32] });
        Self { operation: Operation::List, side_band: false, canonical }
    }

    /// Returns whether the response lists refs or resolves their names. Other fetches name objects,
    /// and fail if the replica lacks them.
    pub(super) const fn reads_refs(&self) -> bool {
        match self.canonical {
            Some(canonical) => matches!(canonical.scope, Scope::Refs),
            None => {
                matches!(self.operation, Operation::List | Operation::Archive | Operation::Shallow)
            }
        }
    }

    /// Classifies a request by its start. The unseen rest makes the response unfit for the cache.
    pub(super) fn parse_start(start: &[u8], version: Version) -> Self {
        Self { canonical: None, ..Self::parse(start, version) }
    }

    /// Parses a complete request.
    pub(super) fn parse(request: &[u8], version: Version) -> Self {
        let mut parser = Parser::new(version);
        let mut rest = request;
        let mut understood = true;
        while let Some((packet, after)) = pktline::split(rest) {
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
        understood &= version == Version::ZeroOrOne || has("command");
        let canonical =
            CanonicalRequest { scope: parser.scope, hash: parser.hash.finalize().into() };
        Self {
            operation,
            side_band: version == Version::Two || parser.side_band,
            canonical: (understood && rest.is_empty()).then_some(canonical),
        }
    }
}

struct Parser<'a> {
    version: Version,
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
    fn new(version: Version) -> Self {
        Self {
            version,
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
        let (header, payload) = packet.split_at(LENGTH_PREFIX_LEN);
        if payload.is_empty() {
            self.end_section(header);
            return true;
        }

        let payload = payload.strip_suffix(b"\n").unwrap_or(payload);
        // Git stops at a NUL and splits capabilities at any white space. With such bytes, text that
        // is dropped here could change the response that other clients receive.
        // An oversized packet would fail their requests.
        if packet.len() > MAX_PACKET_SIZE || payload.iter().any(u8::is_ascii_control) {
            return false;
        }
        let Ok(line) = std::str::from_utf8(payload) else { return false };

        let is_capability = self.version == Version::Two && !self.in_arguments;
        let (keyword, value) = line.split_once([' ', '=']).unwrap_or((line, ""));
        let scope = match keyword {
            // These do not affect the response, so they are left out of the hash.
            "agent" | "server-option" => {
                return is_capability && line.as_bytes().get(keyword.len()) == Some(&b'=');
            }
            "want" if self.version == Version::ZeroOrOne => {
                return self.want_with_capabilities(line);
            }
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
        self.in_arguments |= header == pktline::DELIMITER;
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
