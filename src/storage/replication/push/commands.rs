//! Parses a `git-receive-pack` request: commands, capabilities and push options.
//!
//! Only syntax and size are checked here. Commands are validated against the refs later. Signed
//! pushes are not advertised and are rejected.

use bytes::Bytes;
use std::collections::BTreeSet;
use trued_db::serving::pushes::IdempotencyKey;
use trued_git::pktline::{Packet, PacketError, PktLineReader};
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::refname::MAX_REF_NAME_BYTES;
use trued_model::wire::push::{RefCommand, RefName};
use trued_runtime::memory::{MemoryError, Reservation};

/// Size limits of a push request.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// Maximum number of commands.
    pub commands: usize,
    /// Total bytes of command and shallow lines.
    pub bytes: usize,
}

/// Limit on the total size of a push's options, in bytes on the wire.
const MAX_OPTION_BYTES: usize = 1 << 20;

// A command or option is reserved once, for all copies that a push makes of it: the queue's, the
// JSON for each replica and the hook, the decisions, the push log and the report.

/// Memory in bytes for all copies of a command, without its name.
const COMMAND_MEMORY: usize = 1_920;
/// Memory in bytes for all copies of an option, without its text.
const OPTION_MEMORY: usize = 128;
/// Number of copies of a ref name or an option that may exist at once.
const TEXT_COPIES: usize = 16;

/// The capabilities requested by the client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "each field is an independent protocol capability"
)]
pub struct Capabilities {
    /// The client expects a status report.
    pub report: bool,
    /// The report and messages use side-band channels.
    pub side_band: bool,
    /// Update either all refs or none.
    pub atomic: bool,
    /// Push options follow the commands.
    pub(super) options: bool,
}

/// A parsed push request. The pack follows in the body unless all commands are deletions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReceivePackRequest {
    /// The commands, in the client's order.
    pub commands: Vec<RefCommand>,
    pub capabilities: Capabilities,
    /// Push options. Invalid UTF-8 is replaced with U+FFFD, because the pre-receive hook receives
    /// them as JSON.
    pub options: Vec<String>,
    /// Whether the client is a shallow clone.
    pub shallow: bool,
    /// The request comes from the server and may change `HEAD` and symbolic refs.
    pub by_server: bool,
    /// The client wants no update that discards history. Git checks that by itself.
    pub fast_forward_only: bool,
    pub key: Option<IdempotencyKey>,
}

impl ReceivePackRequest {
    /// Returns whether a pack follows. A client that only deletes refs sends none.
    pub fn has_pack(&self) -> bool {
        self.commands.iter().any(|command| command.new.is_some())
    }
}

/// The result of parsing a request body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ParsedRequest {
    /// A lone flush packet, with which git probes for access before a large upload.
    Probe,
    Push(ReceivePackRequest),
    /// A rejected request, with the capabilities needed to report the reason.
    Rejected(ReceivePackRequest, String),
}

/// Why a request could not be parsed.
#[derive(Debug, thiserror::Error)]
pub enum CommandsError {
    /// Invalid pkt-line framing.
    #[error(transparent)]
    Packets(#[from] PacketError),
    /// A line is not a valid command.
    #[error("{0}")]
    Malformed(&'static str),
    /// The request exceeds a size limit.
    #[error("{0}")]
    TooLarge(String),
    /// The client cannot get the memory for its commands. Contains what it has requested so far.
    #[error("{0}")]
    Memory(MemoryError, Capabilities),
}

/// Parses everything before the pack. `memory` grows to cover the request until its push ends.
pub async fn read(
    body: &mut PktLineReader,
    format: ObjectFormat,
    limits: RequestLimits,
    memory: &mut Reservation,
) -> Result<ParsedRequest, CommandsError> {
    parse_with(body, RequestParser::new(Some(format), limits, memory)).await
}

/// Like [`read`], but infers the object format from the request. Used when the repository cannot be
/// looked up.
pub async fn read_any_format(
    body: &mut PktLineReader,
    limits: RequestLimits,
    memory: &mut Reservation,
) -> Result<ParsedRequest, CommandsError> {
    parse_with(body, RequestParser::new(None, limits, memory)).await
}

async fn parse_with(
    body: &mut PktLineReader,
    mut parser: RequestParser<'_>,
) -> Result<ParsedRequest, CommandsError> {
    match parser.parse_all(body).await {
        Ok(()) => Ok(parser.finish()),
        // Git does not show the body of an HTTP error, so use a status report if possible.
        Err(CommandsError::TooLarge(reason)) if parser.request.capabilities.report => {
            Ok(ParsedRequest::Rejected(parser.request, reason))
        }
        Err(error) => Err(error),
    }
}

/// Returns the next line, or `None` for a flush. The body must not end before a flush.
async fn next_line(body: &mut PktLineReader) -> Result<Option<Bytes>, CommandsError> {
    match body.packet().await? {
        Some(Packet::Data(line)) => Ok(Some(line)),
        Some(Packet::Flush) => Ok(None),
        None => Err(CommandsError::Packets(PacketError::Truncated)),
    }
}

/// Builds a [`ReceivePackRequest`] line by line while enforcing the size limits.
struct RequestParser<'a> {
    /// `None` infers the format from the first command.
    format: Option<ObjectFormat>,
    limits: RequestLimits,
    memory: &'a mut Reservation,
    command_bytes: usize,
    option_bytes: usize,
    is_first_command: bool,
    rejection: Option<Rejection>,
    request: ReceivePackRequest,
}

/// Why a well-formed request is rejected as a whole. Only the first reason is kept.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("signed pushes are not supported")]
    Signed,
    #[error("this repository's object format is {expected}, not {found}")]
    WrongFormat { expected: ObjectFormat, found: String },
}

impl<'a> RequestParser<'a> {
    fn new(
        format: Option<ObjectFormat>,
        limits: RequestLimits,
        memory: &'a mut Reservation,
    ) -> Self {
        Self {
            format,
            limits,
            memory,
            command_bytes: 0,
            option_bytes: 0,
            is_first_command: true,
            rejection: None,
            request: ReceivePackRequest::default(),
        }
    }

    async fn parse_all(&mut self, body: &mut PktLineReader) -> Result<(), CommandsError> {
        while let Some(text) = next_line(body).await? {
            self.parse_line(&text)?;
        }
        if self.request.capabilities.options {
            while let Some(text) = next_line(body).await? {
                self.parse_option(&text)?;
            }
        }
        Ok(())
    }

    fn parse_line(&mut self, line: &[u8]) -> Result<(), CommandsError> {
        self.count_bytes(line)?;
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        if let Some(oid) = line.strip_prefix(b"shallow ") {
            let lengths = [ObjectFormat::Sha1.hex_len(), ObjectFormat::Sha256.hex_len()];
            if !lengths.contains(&oid.len()) || parse_object_id(oid).is_none() {
                return Err(CommandsError::Malformed("invalid object ID in a shallow line"));
            }
            // The boundary is not forwarded, so replicas check the full history and never become
            // shallow.
            self.request.shallow = true;
            return Ok(());
        }

        // Only the first command carries capabilities, after a NUL byte.
        let (line, capability_list) = match line.iter().position(|byte| *byte == 0) {
            Some(at) if self.is_first_command => (&line[..at], Some(&line[at + 1..])),
            Some(_) => return Err(CommandsError::Malformed("a command contains a NUL byte")),
            None => (line, None),
        };
        let format = *self.format.get_or_insert_with(|| infer_format(line));
        if std::mem::take(&mut self.is_first_command) {
            self.parse_capabilities(capability_list.unwrap_or_default(), format);
        }
        if line == b"push-cert" || self.in_certificate() {
            self.rejection.get_or_insert(Rejection::Signed);
            return Ok(());
        }

        if self.request.commands.len() >= self.limits.commands {
            return Err(CommandsError::TooLarge(format!(
                "a push may update at most {} refs",
                self.limits.commands
            )));
        }
        let command = parse_command(line, format)?;
        if command.name.0.len() > MAX_REF_NAME_BYTES {
            return Err(CommandsError::TooLarge(format!(
                "a ref name may not exceed {MAX_REF_NAME_BYTES} bytes"
            )));
        }
        self.reserve(COMMAND_MEMORY, &command.name.0)?;
        self.request.commands.push(command);
        Ok(())
    }

    /// Reserves `fixed` bytes, and the memory for all copies of `text`.
    fn reserve(&mut self, fixed: usize, text: &[u8]) -> Result<(), CommandsError> {
        // JSON needs six bytes for a control character.
        let escaped = text.len() + 5 * text.iter().filter(|byte| byte.is_ascii_control()).count();
        let reserved = self.memory.grow(fixed + TEXT_COPIES * escaped);
        reserved.map_err(|error| CommandsError::Memory(error, self.request.capabilities))
    }

    /// Returns whether a push certificate has started, so that the remaining lines are its text.
    fn in_certificate(&self) -> bool {
        matches!(self.rejection, Some(Rejection::Signed))
    }

    fn parse_option(&mut self, line: &[u8]) -> Result<(), CommandsError> {
        // Counting the length prefix also limits the number of empty options.
        self.option_bytes += line.len() + 4;
        if self.option_bytes > MAX_OPTION_BYTES {
            return Err(CommandsError::TooLarge(format!(
                "push options exceed {MAX_OPTION_BYTES} bytes"
            )));
        }
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        self.reserve(OPTION_MEMORY, line)?;
        self.request.options.push(String::from_utf8_lossy(line).into_owned());
        Ok(())
    }

    fn count_bytes(&mut self, line: &[u8]) -> Result<(), CommandsError> {
        self.command_bytes += line.len();
        if self.command_bytes <= self.limits.bytes {
            return Ok(());
        }
        Err(CommandsError::TooLarge(format!(
            "the commands of a push may not exceed {} bytes",
            self.limits.bytes
        )))
    }

    fn parse_capabilities(&mut self, capability_list: &[u8], expected: ObjectFormat) {
        let capability_list = String::from_utf8_lossy(capability_list);
        let requested: BTreeSet<&str> = capability_list.split_ascii_whitespace().collect();
        self.request.capabilities = Capabilities {
            report: requested.contains("report-status") || requested.contains("report-status-v2"),
            side_band: requested.contains("side-band-64k"),
            atomic: requested.contains("atomic"),
            options: requested.contains("push-options"),
        };

        let format = requested.iter().find_map(|keyword| keyword.strip_prefix("object-format="));
        if let Some(other) = format.filter(|format| *format != expected.as_str()) {
            let found = other.to_owned();
            self.rejection.get_or_insert(Rejection::WrongFormat { expected, found });
        }
    }

    fn finish(self) -> ParsedRequest {
        match self.rejection {
            Some(reason) => ParsedRequest::Rejected(self.request, reason.to_string()),
            None if self.is_first_command => ParsedRequest::Probe,
            None => ParsedRequest::Push(self.request),
        }
    }
}

/// Infers the object format from the length of a line's first object ID.
fn infer_format(line: &[u8]) -> ObjectFormat {
    let is_long = line.get(ObjectFormat::Sha256.hex_len()) == Some(&b' ');
    if is_long { ObjectFormat::Sha256 } else { ObjectFormat::Sha1 }
}

/// Parses `<old> <new> <name>`.
fn parse_command(line: &[u8], format: ObjectFormat) -> Result<RefCommand, CommandsError> {
    let malformed = || CommandsError::Malformed("invalid command; expected `old new name`");
    let length = format.hex_len();
    let (old, rest) = line.split_at_checked(length).ok_or_else(malformed)?;
    let (new, rest) = rest
        .strip_prefix(b" ")
        .and_then(|rest| rest.split_at_checked(length))
        .ok_or_else(malformed)?;
    let name = rest.strip_prefix(b" ").filter(|name| !name.is_empty()).ok_or_else(malformed)?;
    Ok(RefCommand {
        name: RefName(name.to_vec()),
        old: parse_object_id(old).ok_or_else(malformed)?,
        new: parse_object_id(new).ok_or_else(malformed)?,
    })
}

/// Parses an object ID. Returns `None` if it is invalid and `Some(None)` for the null ID.
#[allow(clippy::option_option, reason = "invalid, null and valid IDs are three distinct cases")]
fn parse_object_id(digits: &[u8]) -> Option<Option<RefTarget>> {
    let is_hex = |byte: &u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(byte);
    if !digits.iter().all(is_hex) {
        return None;
    }
    if digits.iter().all(|digit| *digit == b'0') {
        return Some(None);
    }
    String::from_utf8(digits.to_vec()).ok().map(|oid| Some(RefTarget::Object(oid)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use futures::StreamExt as _;
    use proptest::prelude::*;
    use trued_git::pktline::{encode, flush};
    use trued_model::client::Client;
    use trued_runtime::memory::{Account, DEFAULT_CAPACITY, MemoryBudget};

    const LIMITS: RequestLimits = RequestLimits { commands: 3, bytes: 2_000 };
    const NULL_OID: &str = "0000000000000000000000000000000000000000";

    fn memory() -> Reservation {
        Account::default().empty()
    }

    fn oid(digit: char) -> String {
        std::iter::repeat_n(digit, 40).collect()
    }

    async fn parse(lists: &[&[String]]) -> Result<ParsedRequest, CommandsError> {
        let mut text = BytesMut::new();
        for list in lists {
            list.iter().for_each(|line| encode(&mut text, line.as_bytes()));
            flush(&mut text);
        }
        text.extend_from_slice(b"PACK");
        let stream = futures::stream::iter([Ok(text.freeze())]).boxed();
        read(&mut PktLineReader::new(stream), ObjectFormat::Sha1, LIMITS, &mut memory()).await
    }

    #[tokio::test]
    async fn parses_commands_capabilities_and_options() {
        let first = format!(
            "{NULL_OID} {} refs/heads/a\0 report-status-v2 side-band-64k atomic push-options \
             object-format=sha1 agent=git/2",
            oid('a')
        );
        let second = format!("{} {NULL_OID} refs/heads/b\n", oid('b'));
        let options = ["ci.skip".to_owned(), "x=ü\n".to_owned()];
        let ParsedRequest::Push(request) = parse(&[&[first, second], &options]).await.unwrap()
        else {
            panic!()
        };
        let [one, two] = request.commands.as_slice() else { panic!() };
        assert_eq!(one.name.0.as_slice(), &b"refs/heads/a"[..]);
        assert_eq!(one.old, None);
        assert_eq!(one.new, Some(RefTarget::Object(oid('a'))));
        assert_eq!(two.name.0.as_slice(), &b"refs/heads/b"[..]);
        assert_eq!(two.new, None);
        let capabilities = request.capabilities;
        assert!(capabilities.report && capabilities.side_band && capabilities.atomic);
        assert_eq!(request.options, ["ci.skip", "x=ü"]);
        assert!(request.has_pack());
    }

    #[tokio::test]
    async fn a_lone_flush_is_a_probe() {
        assert_eq!(parse(&[&[]]).await.unwrap(), ParsedRequest::Probe);
    }

    #[tokio::test]
    async fn shallow_lines_may_precede_commands() {
        let command = format!("{NULL_OID} {} refs/heads/a\0report-status", oid('a'));
        let lines = [format!("shallow {}\n", oid('c')), command];
        let ParsedRequest::Push(request) = parse(&[&lines]).await.unwrap() else {
            panic!("rejected")
        };
        assert!(request.shallow && request.capabilities.report && request.commands.len() == 1);
        assert_eq!(
            parse(&[&lines[..1]]).await.unwrap(),
            ParsedRequest::Probe,
            "an up-to-date shallow clone"
        );
        assert!(parse(&[&["shallow x".to_owned()]]).await.is_err());
    }

    #[test]
    fn push_options_are_limited_only_by_total_size() {
        let mut memory = memory();
        let mut parser = RequestParser::new(None, LIMITS, &mut memory);
        parser.parse_option(b"caf\xe9").unwrap();
        parser.parse_option(&vec![b'x'; 65_000]).unwrap();
        assert_eq!(parser.request.options, ["caf\u{fffd}".to_owned(), "x".repeat(65_000)]);
        assert!((0..1_000).all(|_| parser.parse_option(b"x").is_ok()));
        assert!((0..MAX_OPTION_BYTES).any(|_| parser.parse_option(b"").is_err()));
    }

    #[tokio::test]
    async fn signed_pushes_and_other_object_formats_are_rejected_with_a_reason() {
        let signed = ["push-cert\0report-status".to_owned(), "certificate version 0.1".to_owned()];
        let other =
            [format!("{NULL_OID} {} refs/heads/a\0report-status object-format=sha256", oid('a'))];
        for (lines, keyword) in [(&signed[..], "signed"), (&other[..], "object format")] {
            let ParsedRequest::Rejected(request, reason) = parse(&[lines]).await.unwrap() else {
                panic!("{lines:?}")
            };
            assert!(reason.contains(keyword) && request.capabilities.report, "{reason}");
        }
    }

    #[tokio::test]
    async fn infers_object_format_from_commands() {
        for length in [40, 64] {
            let none = "0".repeat(length);
            let new = "a".repeat(length);
            let mut text = BytesMut::new();
            encode(&mut text, format!("{none} {new} refs/heads/a\0report-status").as_bytes());
            encode(&mut text, format!("{none} {new} refs/heads/b").as_bytes());
            flush(&mut text);
            let mut body = PktLineReader::new(futures::stream::iter([Ok(text.freeze())]).boxed());
            let ParsedRequest::Push(request) =
                read_any_format(&mut body, LIMITS, &mut memory()).await.unwrap()
            else {
                panic!("{length}")
            };
            assert_eq!(request.commands[1].new, Some(RefTarget::Object(new)));
        }
    }

    #[tokio::test]
    async fn rejects_malformed_commands() {
        for line in [
            String::new(),
            "x".to_owned(),
            format!("{NULL_OID} {NULL_OID} "),
            format!("{NULL_OID}  {NULL_OID} refs/heads/a"),
            format!("{NULL_OID} {} refs/heads/a", oid('g')),
            format!("{NULL_OID} {} refs/heads/a", oid('A')),
            format!("{} refs/heads/a", oid('a')),
        ] {
            assert!(parse(&[std::slice::from_ref(&line)]).await.is_err(), "{line:?}");
        }
        let nul = format!("{NULL_OID} {} refs/heads/a\0", oid('a'));
        assert!(
            parse(&[&[nul.clone(), nul]]).await.is_err(),
            "capabilities are allowed only on the first line"
        );
    }

    #[tokio::test]
    async fn rejects_oversized_requests() {
        let line = |name: &str| format!("{NULL_OID} {} refs/heads/{name}", oid('a'));
        let mut many: Vec<_> = ["a", "b", "c", "d"].map(line).to_vec();
        let result = parse(&[&many]).await;
        assert!(
            matches!(result, Err(CommandsError::TooLarge(reason)) if reason.contains("3 refs"))
        );
        many[0].push_str("\0report-status");
        let ParsedRequest::Rejected(request, reason) = parse(&[&many]).await.unwrap() else {
            panic!("expected a rejection for the status report")
        };
        assert!(request.commands.len() == 3 && reason.contains("3 refs"), "{reason}");
        let long = [line(&"x".repeat(2_000))];
        let result = parse(&[&long]).await;
        assert!(matches!(result, Err(CommandsError::TooLarge(reason)) if reason.contains("bytes")));
    }

    #[test]
    fn largest_push_fits_the_default_budget_twice() {
        let commands = crate::push::PushSettings::default().max_ref_updates;
        let budget = MemoryBudget::new(DEFAULT_CAPACITY);
        let mut reservations = [(); 2].map(|()| budget.account(&Client::default()).empty());
        for memory in &mut reservations {
            let limits = RequestLimits { commands, bytes: usize::MAX };
            let mut parser = RequestParser::new(None, limits, memory);
            for number in 0..commands {
                let line = format!("{NULL_OID} {} refs/tags/{number:030}", "a".repeat(40));
                parser.parse_line(line.as_bytes()).unwrap();
            }
        }
    }

    proptest! {
        #[test]
        fn parser_never_panics(
            line in prop::collection::vec(any::<u8>(), 0..120),
            is_sha1 in prop::bool::ANY,
        ) {
            let format = if is_sha1 { ObjectFormat::Sha1 } else { ObjectFormat::Sha256 };
            let mut memory = memory();
            let mut parser = RequestParser::new(Some(format), LIMITS, &mut memory);
            let _ = parser.parse_line(&line);
            let _ = parser.parse_option(&line);
        }
    }
}
