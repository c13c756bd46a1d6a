//! Reads a clone or fetch for the packer, and writes what precedes its pack as `git upload-pack`
//! does.
//!
//! This module never rejects a request. Git gets whatever is unusual.

use std::collections::BTreeSet;

use trued_git::pktline::{self, DELIMITER, FLUSH};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::read::CloneFilter;
use trued_pack::ObjectId;
use trued_pack::fetch::{FetchAnswer, FetchRequest, PackNeed};

use super::lines::{read_command, read_line, write_line};
use super::request::Version;

/// The capabilities of protocols 0 and 1 whose effect is known here.
const CAPABILITIES: [&str; 15] = [
    "allow-reachable-sha1-in-want",
    "allow-tip-sha1-in-want",
    "deepen-not",
    "deepen-since",
    "filter",
    "include-tag",
    "multi_ack",
    "multi_ack_detailed",
    "no-done",
    "no-progress",
    "ofs-delta",
    "shallow",
    "side-band",
    "side-band-64k",
    "thin-pack",
];

/// A request that the packer may answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fetch {
    /// Without its tags.
    pub(super) request: FetchRequest,
    pub(super) includes_tags: bool,
    version: Version,
    /// Whether the client has ended the negotiation.
    is_done: bool,
    /// Whether a request of protocol 0 or 1 asks only which commits become shallow.
    is_for_shallows: bool,
}

impl Fetch {
    pub(super) fn parse(
        body: &[u8],
        version: Version,
        format: ObjectFormat,
        filters: &[CloneFilter],
    ) -> Option<Self> {
        let request = FetchRequest::default();
        let mut fetch =
            Self { request, includes_tags: false, version, is_done: false, is_for_shallows: false };
        let flags = match version {
            Version::Two => fetch.read_version_2(body, format)?,
            Version::ZeroOrOne => fetch.read_version_0(body, format)?,
        };
        fetch.includes_tags = flags.contains("include-tag");
        fetch.request.is_thin = flags.contains("thin-pack");
        let is_allowed = !fetch.request.omits_blobs || filters.contains(&CloneFilter::BlobNone);
        let is_plain = flags.contains("ofs-delta") && !fetch.request.wants.is_empty();
        (is_allowed && is_plain).then_some(fetch)
    }

    /// Returns the flags.
    fn read_version_2<'a>(
        &mut self,
        mut body: &'a [u8],
        format: ObjectFormat,
    ) -> Option<BTreeSet<&'a str>> {
        read_command(&mut body, "fetch", format)?;
        let mut flags = BTreeSet::new();
        while body != FLUSH {
            match read_text(&mut body)? {
                "done" => self.is_done = true,
                flag @ ("include-tag" | "no-progress" | "ofs-delta" | "thin-pack") => {
                    flags.insert(flag);
                }
                line => match line.strip_prefix("have ") {
                    Some(id) => self.request.haves.push(parse_id(id, format)?),
                    None => self.read_argument(line, format)?,
                },
            }
        }
        self.is_done |= self.request.haves.is_empty();
        self.request.needs_pack = if self.is_done { PackNeed::Now } else { PackNeed::IfReady };
        Some(flags)
    }

    /// Returns the capabilities.
    fn read_version_0<'a>(
        &mut self,
        mut body: &'a [u8],
        format: ObjectFormat,
    ) -> Option<BTreeSet<&'a str>> {
        let mut words = read_text(&mut body)?.strip_prefix("want ")?.split_whitespace();
        self.request.wants.push(parse_id(words.next()?, format)?);
        let flags: BTreeSet<_> = words.collect();
        let is_known = |flag: &&str| {
            CAPABILITIES.contains(flag)
                || flag.starts_with("agent=")
                || flag.strip_prefix("object-format=") == Some(format.as_str())
        };
        while !body.starts_with(FLUSH) {
            // Some clients end each line with a space.
            self.read_argument(read_text(&mut body)?.trim_end(), format)?;
        }
        body = &body[FLUSH.len()..];

        self.is_for_shallows = body.is_empty();
        while !self.is_for_shallows && !self.is_done && body != FLUSH {
            match read_text(&mut body)? {
                "done" => self.is_done = true,
                line => self.request.haves.push(parse_id(line.strip_prefix("have ")?, format)?),
            }
        }
        self.request.needs_pack = if self.is_done {
            PackNeed::Now
        } else if flags.contains("no-done") {
            PackNeed::IfReady
        } else {
            PackNeed::Never
        };
        let is_usual = flags.iter().all(is_known)
            && flags.contains("side-band-64k")
            && (self.request.haves.is_empty() || flags.contains("multi_ack_detailed"))
            && (!self.request.omits_blobs || flags.contains("filter"));
        is_usual.then_some(flags)
    }

    fn read_argument(&mut self, line: &str, format: ObjectFormat) -> Option<()> {
        let request = &mut self.request;
        match line.split_once(' ')? {
            ("want", id) => request.wants.push(parse_id(id, format)?),
            ("shallow", id) => request.shallows.push(parse_id(id, format)?),
            // Git reads a leading zero as octal, and treats its largest number as no limit.
            ("deepen", depth) if request.depth.is_none() && !depth.starts_with(['0', '+']) => {
                let depth =
                    depth.parse::<u32>().ok().filter(|depth| *depth < i32::MAX.cast_unsigned())?;
                request.depth = Some(depth.try_into().ok()?);
            }
            ("filter", "blob:none") if !request.omits_blobs => request.omits_blobs = true,
            _ => return None,
        }
        Some(())
    }

    /// Whether it asks for one version of each file, among which a search for deltas finds little.
    pub(super) fn is_snapshot(&self) -> bool {
        let FetchRequest { wants, haves, depth, .. } = &self.request;
        depth.is_some_and(|depth| depth.get() == 1)
            && haves.is_empty()
            && wants.iter().all(|id| *id == wants[0])
    }

    /// Returns the response up to the pack, or all of it if it has none.
    pub(super) fn preamble(&self, answer: &FetchAnswer) -> Vec<u8> {
        let mut out = Vec::new();
        match self.version {
            Version::Two => self.write_version_2(&mut out, answer),
            Version::ZeroOrOne => self.write_version_0(&mut out, answer),
        }
        out
    }

    fn write_version_2(&self, out: &mut Vec<u8>, answer: &FetchAnswer) {
        if !self.is_done {
            write_line(out, &[b"acknowledgments"]);
            if answer.common.is_empty() {
                write_line(out, &[b"NAK"]);
            }
            write_ids(out, "ACK ", &answer.common, "");
            if !answer.is_ready {
                return out.extend_from_slice(FLUSH);
            }
            write_line(out, &[b"ready"]);
            out.extend_from_slice(DELIMITER);
        }
        if let Some(shallows) = &answer.shallows {
            write_line(out, &[b"shallow-info"]);
            write_shallows(out, shallows);
            out.extend_from_slice(DELIMITER);
        }
        write_line(out, &[b"packfile"]);
    }

    fn write_version_0(&self, out: &mut Vec<u8>, answer: &FetchAnswer) {
        if let (Some(_), Some(shallows)) = (self.request.depth, &answer.shallows) {
            write_shallows(out, shallows);
            out.extend_from_slice(FLUSH);
        }
        if self.is_for_shallows {
            return;
        }
        write_ids(out, "ACK ", &answer.common, " common");
        let last = &answer.common[answer.common.len().saturating_sub(1)..];
        if answer.is_ready {
            write_ids(out, "ACK ", last, " ready");
        }
        if !self.is_done || last.is_empty() {
            write_line(out, &[b"NAK"]);
        }
        if answer.plan.is_some() {
            write_ids(out, "ACK ", last, "");
        }
    }
}

fn read_text<'a>(body: &mut &'a [u8]) -> Option<&'a str> {
    str::from_utf8(read_line(body)?).ok()
}

pub(super) fn parse_id(hex: &str, format: ObjectFormat) -> Option<ObjectId> {
    ObjectId::from_hex(hex.as_bytes()).ok().filter(|_| hex.len() == format.hex_len())
}

fn write_ids(out: &mut Vec<u8>, before: &str, ids: &[ObjectId], after: &str) {
    for id in ids {
        write_line(out, &[format!("{before}{id}{after}").as_bytes()]);
    }
}

/// Git ends these lines without a newline. A router compares them between the rounds of an SSH
/// session, of which git may answer some.
fn write_shallows(out: &mut Vec<u8>, ids: &[ObjectId]) {
    for id in ids {
        out.extend(pktline::packet(format!("shallow {id}").as_bytes()));
    }
}
