//! Push conformance cases.
//!
//! Ref names are relative to a per-case namespace unless they start with `!`; there, `#` stands for
//! the case number. Existing objects: the linear commits `A`, `B` and `C`, the tag `T`, `blob` and
//! `tree`. New objects: `N` (child of `C`), `P` (child of `N`), `S` (child of `A`) and `bad` (fails
//! `fsck`). `gone` is a missing object and `0` is the null ID.

use super::first_command;
use super::wire::packet;
use std::collections::BTreeMap;

/// The data sent after the commands.
#[derive(Clone, Copy)]
pub enum Pack {
    /// A thin pack of the new objects.
    Thin,
    /// The full history.
    FullHistory,
    /// A pack with no objects.
    Empty,
    /// No data.
    Nothing,
    /// A truncated thin pack.
    Truncated,
    /// A thin pack with one byte changed.
    Flipped,
    /// Data that is not a pack.
    Garbage,
    /// New commits without their trees.
    CommitsOnly,
    /// The new objects except `N`.
    ParentMissing,
    /// Also includes the unreferenced commit `S`.
    ExtraObjects,
    /// Raw bytes for the entire request.
    Raw(fn(&BTreeMap<&'static str, String>) -> Vec<u8>),
}

/// One test push.
pub struct Case {
    pub name: &'static str,
    /// Initial refs as comma-separated `name=value` pairs.
    pub seeds: &'static str,
    /// Semicolon-separated `old new name` commands.
    pub commands: &'static str,
    pub pack: Pack,
    pub capabilities: &'static str,
}

impl Case {
    /// Whether the push needs one of the new objects: `N`, `P`, `S` or `bad`.
    pub fn needs(&self, label: &str) -> bool {
        let is_named = |label: &str| self.commands.split([' ', ';']).any(|word| word == label);
        is_named(label)
            || (label == "N" && is_named("P"))
            || (label == "S" && matches!(self.pack, Pack::ExtraObjects))
    }
}

const PLAIN: &str = "report-status";
const ATOMIC: &str = "report-status atomic";

const fn case(name: &'static str, seeds: &'static str, commands: &'static str, pack: Pack) -> Case {
    Case { name, seeds, commands, pack, capabilities: PLAIN }
}

const fn atomic(
    name: &'static str,
    seeds: &'static str,
    commands: &'static str,
    pack: Pack,
) -> Case {
    Case { name, seeds, commands, pack, capabilities: ATOMIC }
}

const fn with_capabilities(name: &'static str, capabilities: &'static str) -> Case {
    Case { name, seeds: "x=C", commands: "C N x", pack: Pack::Thin, capabilities }
}

const fn raw(
    name: &'static str,
    commands: &'static str,
    body: fn(&BTreeMap<&'static str, String>) -> Vec<u8>,
) -> Case {
    Case { name, seeds: "", commands, pack: Pack::Raw(body), capabilities: PLAIN }
}

use Pack::{
    CommitsOnly, Empty, ExtraObjects, Flipped, FullHistory, Garbage, Nothing, ParentMissing, Thin,
    Truncated,
};

pub const CASES: &[Case] = &[
    // Valid pushes.
    case("create branch at existing commit", "", "0 B x", Empty),
    case("create branch at new commit", "", "0 N x", Thin),
    case("create branch with two new commits", "", "0 P x", Thin),
    case("fast-forward to existing commit", "x=B", "B C x", Empty),
    case("fast-forward to new commit", "x=C", "C N x", Thin),
    case("force-push diverged history", "x=C", "C S x", Thin),
    case("force-push to ancestor", "x=C", "C B x", Empty),
    case("deleted", "x=B", "B 0 x", Nothing),
    case("one deleted, one created", "x=B", "B 0 x;0 C y", Empty),
    case("two deleted", "x=B,y=C", "B 0 x;C 0 y", Nothing),
    case("create annotated tag", "", "0 T tag:v", Empty),
    case("create lightweight tag", "", "0 B tag:w", Empty),
    case("move tag", "tag:v=B", "B C tag:v", Empty),
    case("delete tag", "tag:v=T", "T 0 tag:v", Nothing),
    case("a tag of a blob", "", "0 blob tag:b", Empty),
    case("a tag of a tree", "", "0 tree tag:t", Empty),
    case("two branches of one new commit", "", "0 N x;0 N y", Thin),
    case("three changes at once", "x=B,y=C", "B C x;C N y;0 S z", Thin),
    atomic("atomic create of two refs", "", "0 N x;0 B y", Thin),
    atomic("atomic create and delete", "x=B", "B 0 x;0 C y", Empty),
    case("a note", "", "0 B !refs/notes/c#", Empty),
    case("custom ref namespace", "", "0 B !refs/custom/c#/x", Empty),
    case("no-op update", "x=B", "B B x", Empty),
    case("pack with full history", "", "0 N x", FullHistory),
    case("pack with extra objects", "", "0 N x", ExtraObjects),
    case("a deep name", "", "0 B a/b/c/d/e/f", Empty),
    case("non-ASCII name", "", "0 B größe/日本", Empty),
    case("name with special characters", "", "0 B x@y+z=%25,#'", Empty),
    case("branch named HEAD", "", "0 B HEAD", Empty),
    with_capabilities("push options", "report-status push-options"),
    with_capabilities("side-band", "report-status side-band-64k"),
    with_capabilities("side-band and quiet", "report-status side-band-64k quiet agent=git/2.47"),
    with_capabilities("report-status-v2", "report-status-v2 report-status"),
    with_capabilities("explicit object format", "report-status object-format=sha1"),
    with_capabilities("no report-status", "agent=git/1.0"),
    with_capabilities("unknown capabilities", "report-status quite-unknown=3 session-id=7"),
    // Stale old values.
    case("stale old value", "x=C", "B N x", Thin),
    case("create existing ref", "x=B", "0 C x", Empty),
    case("create existing ref with same value", "x=B", "0 B x", Empty),
    case("update missing ref", "", "B C x", Empty),
    case("delete missing ref", "", "B 0 x", Nothing),
    case("delete with stale old value", "x=C", "B 0 x", Nothing),
    case("null old and new values", "", "0 0 x", Nothing),
    case("old value is a missing object", "x=B", "gone C x", Empty),
    case("one stale and one valid command", "x=C", "B N x;0 C y", Thin),
    atomic("atomic with one stale command", "x=C", "B N x;0 C y", Thin),
    atomic("atomic with delete of missing ref", "", "B 0 x;0 C y", Empty),
    // Conflicting refs.
    case("create below existing branch", "x=B", "0 B x/y", Empty),
    case("create above existing branch", "x/y=B", "0 B x", Empty),
    case("create conflicting refs in one push", "", "0 B x;0 B x/y", Empty),
    case("create below deleted branch", "x=B", "B 0 x;0 B x/y", Empty),
    case("create above deleted branch", "x/y=B", "B 0 x/y;0 B x", Empty),
    case("duplicate ref", "", "0 B x;0 C x", Empty),
    case("duplicate ref with same value", "", "0 B x;0 B x", Empty),
    case("duplicate ref and another ref", "", "0 B x;0 C x;0 B y", Empty),
    atomic("atomic create below existing branch", "x=B", "0 B x/y;0 B z", Empty),
    case("the current branch deleted", "", "C 0 !refs/heads/main", Nothing),
    case("the current branch deleted, one created", "", "C 0 !refs/heads/main;0 B x", Empty),
    // Invalid names and values.
    case("two dots", "", "0 B a..b", Empty),
    case(".lock suffix", "", "0 B x.lock", Empty),
    case("control character", "", "0 B x\u{1}y", Empty),
    case("a space", "", "0 B x y", Empty),
    case("name outside refs/", "", "0 B !heads/c#", Empty),
    case("a name that ends in a slash", "", "0 B x/", Empty),
    case("two slashes", "", "0 B x//y", Empty),
    case("a tilde", "", "0 B x~1", Empty),
    case("a caret", "", "0 B x^{}", Empty),
    case("an at sign and a brace", "", "0 B x@{y", Empty),
    case("a dot at the end", "", "0 B x.", Empty),
    case("component that starts with a dot", "", "0 B .x", Empty),
    case("pseudo-ref name", "", "0 B !FOO", Empty),
    case("one invalid and one valid name", "", "0 B a..b;0 B y", Empty),
    atomic("atomic with one invalid name", "", "0 B a..b;0 B y", Empty),
    case("a branch of a blob", "", "0 blob x", Empty),
    case("a branch of a tree", "", "0 tree x", Empty),
    case("a branch of a tag", "", "0 T x", Empty),
    // Missing or corrupt objects.
    case("missing object", "", "0 gone x", Empty),
    case("one missing object and one valid command", "", "0 gone x;0 B y", Empty),
    case("truncated pack", "", "0 N x", Truncated),
    case("a pack with a byte changed", "", "0 N x", Flipped),
    case("garbage instead of a pack", "", "0 N x", Garbage),
    case("missing pack", "", "0 N x", Nothing),
    case("commits without their trees", "", "0 N x", CommitsOnly),
    case("a commit without its parent", "", "0 P x", ParentMissing),
    case("malformed commit", "", "0 bad x", CommitsOnly),
    // Malformed requests.
    raw("an empty body", "", |_| Vec::new()),
    raw("a flush", "", |_| b"0000".to_vec()),
    raw("no flush", "0 B x", |labels| first_command(labels, "refs/heads/raw")),
    raw("non-hex packet length", "0 B x", |labels| {
        [first_command(labels, "refs/heads/raw"), b"zzzz".to_vec()].concat()
    }),
    raw("packet length too small", "0 B x", |labels| {
        [first_command(labels, "refs/heads/raw"), b"0003".to_vec()].concat()
    }),
    raw("invalid command line", "0 B x", |_| {
        [packet(b"hello there\0report-status"), b"0000".to_vec()].concat()
    }),
    raw("non-hex object ID", "0 B x", |labels| {
        let line = format!("{} {} refs/heads/raw\0report-status", labels["0"], "xy".repeat(20));
        [packet(line.as_bytes()), b"0000".to_vec()].concat()
    }),
    raw("short object ID", "0 B x", |labels| {
        let line = format!("{} {} refs/heads/raw\0report-status", labels["0"], &labels["B"][..30]);
        [packet(line.as_bytes()), b"0000".to_vec()].concat()
    }),
    raw("no name", "0 B x", |labels| [first_command(labels, ""), b"0000".to_vec()].concat()),
];

/// Git applies the valid command here even though the push is atomic. The router rejects both.
pub const STRICTER: Case = atomic("atomic with one missing object", "", "0 gone x;0 B y", Empty);
