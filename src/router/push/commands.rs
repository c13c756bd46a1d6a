//! What a client asks of receive-pack: commands, capabilities, push options.
//!
//! Only grammar is judged here, and how much there is; whether a command stands is decided against
//! the references. Signed pushes are not advertised and are rejected.

use super::pktline::{Incoming, Packet, PacketError};
use crate::model::checksum::Target;
use crate::model::fleet::ObjectFormat;
use crate::model::wire::push::{Command, RefName};
use bytes::Bytes;
use std::collections::BTreeSet;

/// How much a client may ask for.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Commands in one push.
    pub commands: usize,
    /// Total bytes of command and shallow lines.
    pub bytes: usize,
}

/// Limit on the total size of a push's options, in bytes on the wire.
const MAX_OPTION_BYTES: usize = 1 << 20;

/// How the client wants to be told.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "each is a word that a client says or not")]
pub struct Wishes {
    /// It reads a report.
    pub report: bool,
    /// The report, and words for people, come in bands.
    pub side_band: bool,
    /// All references or none.
    pub atomic: bool,
    /// Options follow the commands.
    pub(super) options: bool,
}

/// A push as the client asks for it. The pack follows in the body, unless nothing but deletions is asked for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Asked {
    /// In the client's order.
    pub commands: Vec<Command>,
    /// How it wants to be told.
    pub wishes: Wishes,
    /// Push options. Invalid UTF-8 is replaced with U+FFFD, because the pre-receive hook receives them as JSON.
    pub options: Vec<String>,
    /// Whether the client is a shallow clone.
    pub shallow: bool,
    /// No client asks for it: HEAD and symbolic references may be changed.
    pub by_server: bool,
}

impl Asked {
    /// Whether objects come: a client that only deletes sends none.
    #[must_use]
    pub fn brings_objects(&self) -> bool {
        self.commands.iter().any(|command| command.new.is_some())
    }
}

/// What stood in the body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Heard {
    /// A lone flush: the client tries whether it may talk at all before it sends much.
    Probe,
    /// A push.
    Push(Asked),
    /// A push that is not taken, why, and how the client wants to be told.
    Refused(Asked, String),
}

/// Why a request cannot be understood.
#[derive(Debug, thiserror::Error)]
pub enum CommandsError {
    /// It is not made of packets.
    #[error(transparent)]
    Packets(#[from] PacketError),
    /// A line that is no command.
    #[error("{0}")]
    Malformed(&'static str),
    /// More than is taken.
    #[error("{0}")]
    TooMuch(String),
}

/// Reads all that precedes the pack.
///
/// # Errors
/// When it cannot be understood, or is too much.
pub async fn read(body: &mut Incoming, format: ObjectFormat, bounds: Bounds) -> Result<Heard, CommandsError> {
    read_by(body, Reading::new(Some(format), bounds)).await
}

/// The same of a repository that nobody can look up now: in the format that its client speaks.
///
/// # Errors
/// As [`read`].
pub async fn read_any(body: &mut Incoming, bounds: Bounds) -> Result<Heard, CommandsError> {
    read_by(body, Reading::new(None, bounds)).await
}

async fn read_by(body: &mut Incoming, mut reading: Reading) -> Result<Heard, CommandsError> {
    match reading.all(body).await {
        Ok(()) => Ok(reading.heard()),
        // Git shows nobody what an HTTP error says: whoever reads a report gets one.
        Err(CommandsError::TooMuch(why)) if reading.asked.wishes.report => {
            Ok(Heard::Refused(reading.asked, why))
        }
        Err(error) => Err(error),
    }
}

/// The next line; none: a flush. A body may end only after one.
async fn line(body: &mut Incoming) -> Result<Option<Bytes>, CommandsError> {
    match body.packet().await? {
        Some(Packet::Data(line)) => Ok(Some(line)),
        Some(Packet::Flush) => Ok(None),
        None => Err(CommandsError::Packets(PacketError::Cut)),
    }
}

struct Reading {
    /// None: as the first line has it.
    format: Option<ObjectFormat>,
    bounds: Bounds,
    bytes: usize,
    option_bytes: usize,
    first: bool,
    refused: Option<String>,
    asked: Asked,
}

impl Reading {
    fn new(format: Option<ObjectFormat>, bounds: Bounds) -> Self {
        Self {
            format,
            bounds,
            bytes: 0,
            option_bytes: 0,
            first: true,
            refused: None,
            asked: Asked::default(),
        }
    }

    async fn all(&mut self, body: &mut Incoming) -> Result<(), CommandsError> {
        while let Some(text) = line(body).await? {
            self.line(&text)?;
        }
        if self.asked.wishes.options {
            while let Some(text) = line(body).await? {
                self.option(&text)?;
            }
        }
        Ok(())
    }

    fn line(&mut self, line: &[u8]) -> Result<(), CommandsError> {
        self.count(line)?;
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        if let Some(oid) = line.strip_prefix(b"shallow ") {
            if ![40, 64].contains(&oid.len()) || object(oid).is_none() {
                return Err(CommandsError::Malformed("invalid object ID in a shallow line"));
            }
            // The boundary is not forwarded, so replicas check the full history and never become shallow.
            self.asked.shallow = true;
            return Ok(());
        }
        let (line, words) = match line.iter().position(|byte| *byte == 0) {
            Some(at) if self.first => (&line[..at], Some(&line[at + 1..])),
            Some(_) => return Err(CommandsError::Malformed("a command holds a NUL")),
            None => (line, None),
        };
        let format = *self.format.get_or_insert_with(|| spoken(line));
        if std::mem::take(&mut self.first) {
            self.capabilities(words.unwrap_or_default(), format);
        }
        if line == b"push-cert" || self.certificate() {
            self.refuse("signed pushes are not taken here");
            return Ok(());
        }
        if self.asked.commands.len() >= self.bounds.commands {
            return Err(CommandsError::TooMuch(format!(
                "a push changes at most {} references",
                self.bounds.commands
            )));
        }
        self.asked.commands.push(command(line, format)?);
        Ok(())
    }

    /// What follows the beginning of a certificate is its text.
    fn certificate(&self) -> bool {
        self.refused.as_deref().is_some_and(|why| why.starts_with("signed"))
    }

    fn option(&mut self, line: &[u8]) -> Result<(), CommandsError> {
        // Counting the length prefix also limits the number of empty options.
        self.option_bytes += line.len() + 4;
        if self.option_bytes > MAX_OPTION_BYTES {
            return Err(CommandsError::TooMuch(format!("push options exceed {MAX_OPTION_BYTES} bytes")));
        }
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        self.asked.options.push(String::from_utf8_lossy(line).into_owned());
        Ok(())
    }

    fn count(&mut self, line: &[u8]) -> Result<(), CommandsError> {
        self.bytes += line.len();
        if self.bytes <= self.bounds.bytes {
            return Ok(());
        }
        Err(CommandsError::TooMuch(format!(
            "the commands of a push have at most {} bytes",
            self.bounds.bytes
        )))
    }

    fn capabilities(&mut self, words: &[u8], ours: ObjectFormat) {
        let words = String::from_utf8_lossy(words);
        let words: BTreeSet<&str> = words.split_ascii_whitespace().collect();
        self.asked.wishes = Wishes {
            report: words.contains("report-status") || words.contains("report-status-v2"),
            side_band: words.contains("side-band-64k"),
            atomic: words.contains("atomic"),
            options: words.contains("push-options"),
        };
        let format = words.iter().find_map(|word| word.strip_prefix("object-format="));
        if let Some(other) = format.filter(|format| *format != ours.as_str()) {
            self.refuse(&format!("this repository's object format is {ours}, not {other}"));
        }
    }

    fn refuse(&mut self, why: &str) {
        self.refused.get_or_insert_with(|| why.to_owned());
    }

    fn heard(self) -> Heard {
        match self.refused {
            Some(why) => Heard::Refused(self.asked, why),
            None if self.first => Heard::Probe,
            None => Heard::Push(self.asked),
        }
    }
}

/// The format of a line's first object.
fn spoken(line: &[u8]) -> ObjectFormat {
    let is_long = line.get(ObjectFormat::Sha256.hex_len()) == Some(&b' ');
    if is_long { ObjectFormat::Sha256 } else { ObjectFormat::Sha1 }
}

/// `<old> <new> <name>`
fn command(line: &[u8], format: ObjectFormat) -> Result<Command, CommandsError> {
    let bad = CommandsError::Malformed("a line is not `old new name`");
    let length = format.hex_len();
    let spaced = line.get(length) == Some(&b' ') && line.get(2 * length + 1) == Some(&b' ');
    if !spaced || line.len() == 2 * length + 2 {
        return Err(bad);
    }
    let (Some(old), Some(new)) = (object(&line[..length]), object(&line[length + 1..=2 * length])) else {
        return Err(bad);
    };
    Ok(Command { name: RefName(line[2 * length + 2..].to_vec()), old, new })
}

/// An object's name; the inner none: zeros, which stand for nothing.
#[allow(clippy::option_option, reason = "not readable, nothing, and something are three things")]
fn object(digits: &[u8]) -> Option<Option<Target>> {
    let hex = |byte: &u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(byte);
    if !digits.iter().all(hex) {
        return None;
    }
    if digits.iter().all(|digit| *digit == b'0') {
        return Some(None);
    }
    String::from_utf8(digits.to_vec()).ok().map(|name| Some(Target::Object(name)))
}

#[cfg(test)]
mod tests {
    use super::super::pktline::{encode, flush};
    use super::*;
    use bytes::BytesMut;
    use futures::StreamExt as _;
    use proptest::prelude::*;

    const BOUNDS: Bounds = Bounds { commands: 3, bytes: 2_000 };
    const NONE: &str = "0000000000000000000000000000000000000000";

    fn oid(digit: char) -> String {
        std::iter::repeat_n(digit, 40).collect()
    }

    async fn heard(lists: &[&[String]]) -> Result<Heard, CommandsError> {
        let mut text = BytesMut::new();
        for list in lists {
            list.iter().for_each(|line| encode(&mut text, line.as_bytes()));
            flush(&mut text);
        }
        text.extend_from_slice(b"PACK");
        let stream = futures::stream::iter([Ok(text.freeze())]).boxed();
        read(&mut Incoming::new(stream), ObjectFormat::Sha1, BOUNDS).await
    }

    #[tokio::test]
    async fn commands_capabilities_and_options_are_read() {
        let first = format!(
            "{NONE} {} refs/heads/a\0 report-status-v2 side-band-64k atomic push-options object-format=sha1 agent=git/2",
            oid('a')
        );
        let second = format!("{} {NONE} refs/heads/b\n", oid('b'));
        let options = ["ci.skip".to_owned(), "x=ü\n".to_owned()];
        let Heard::Push(asked) = heard(&[&[first, second], &options]).await.unwrap() else { panic!() };
        let [one, two] = asked.commands.as_slice() else { panic!() };
        assert_eq!((one.name.0.as_slice(), &one.old), (&b"refs/heads/a"[..], &None));
        assert_eq!(one.new, Some(Target::Object(oid('a'))));
        assert_eq!((two.name.0.as_slice(), &two.new), (&b"refs/heads/b"[..], &None));
        let wishes = asked.wishes;
        assert!(wishes.report && wishes.side_band && wishes.atomic);
        assert_eq!(asked.options, ["ci.skip", "x=ü"]);
        assert!(asked.brings_objects());
    }

    #[tokio::test]
    async fn a_lone_flush_is_a_probe() {
        assert_eq!(heard(&[&[]]).await.unwrap(), Heard::Probe);
    }

    #[tokio::test]
    async fn shallow_lines_may_precede_commands() {
        let command = format!("{NONE} {} refs/heads/a\0report-status", oid('a'));
        let lines = [format!("shallow {}\n", oid('c')), command];
        let Heard::Push(request) = heard(&[&lines]).await.unwrap() else { panic!("rejected") };
        assert!(request.shallow && request.wishes.report && request.commands.len() == 1);
        assert_eq!(heard(&[&lines[..1]]).await.unwrap(), Heard::Probe, "an up-to-date shallow clone");
        assert!(heard(&[&["shallow x".to_owned()]]).await.is_err());
    }

    #[test]
    fn push_options_are_limited_only_by_total_size() {
        let mut parser = Reading::new(None, BOUNDS);
        parser.option(b"caf\xe9").unwrap();
        parser.option(&vec![b'x'; 65_000]).unwrap();
        assert_eq!(parser.asked.options, ["caf\u{fffd}".to_owned(), "x".repeat(65_000)]);
        assert!((0..1_000).all(|_| parser.option(b"x").is_ok()));
        assert!((0..MAX_OPTION_BYTES).any(|_| parser.option(b"").is_err()));
    }

    #[tokio::test]
    async fn signed_pushes_and_other_object_formats_are_rejected_with_a_reason() {
        let signed = ["push-cert\0report-status".to_owned(), "certificate version 0.1".to_owned()];
        let other = [format!("{NONE} {} refs/heads/a\0report-status object-format=sha256", oid('a'))];
        for (lines, word) in [(&signed[..], "signed"), (&other[..], "object format")] {
            let Heard::Refused(asked, why) = heard(&[lines]).await.unwrap() else { panic!("{lines:?}") };
            assert!(why.contains(word) && asked.wishes.report, "{why}");
        }
    }

    #[tokio::test]
    async fn without_its_repository_a_push_is_read_in_the_format_that_it_has() {
        for length in [40, 64] {
            let (none, new) = ("0".repeat(length), "a".repeat(length));
            let mut text = BytesMut::new();
            encode(&mut text, format!("{none} {new} refs/heads/a\0report-status").as_bytes());
            encode(&mut text, format!("{none} {new} refs/heads/b").as_bytes());
            flush(&mut text);
            let mut body = Incoming::new(futures::stream::iter([Ok(text.freeze())]).boxed());
            let Heard::Push(asked) = read_any(&mut body, BOUNDS).await.unwrap() else { panic!("{length}") };
            assert_eq!(asked.commands[1].new, Some(Target::Object(new)));
        }
    }

    #[tokio::test]
    async fn what_is_no_command_is_an_error() {
        for line in [
            String::new(),
            "x".to_owned(),
            format!("{NONE} {NONE} "),
            format!("{NONE}  {NONE} refs/heads/a"),
            format!("{NONE} {} refs/heads/a", oid('g')),
            format!("{NONE} {} refs/heads/a", oid('A')),
            format!("{} refs/heads/a", oid('a')),
        ] {
            assert!(heard(&[std::slice::from_ref(&line)]).await.is_err(), "{line:?}");
        }
        let nul = format!("{NONE} {} refs/heads/a\0", oid('a'));
        assert!(heard(&[&[nul.clone(), nul]]).await.is_err(), "capabilities stand in the first line");
    }

    #[tokio::test]
    async fn more_than_is_taken_is_refused() {
        let line = |name: &str| format!("{NONE} {} refs/heads/{name}", oid('a'));
        let mut many: Vec<_> = ["a", "b", "c", "d"].map(line).to_vec();
        assert!(
            matches!(heard(&[&many]).await, Err(CommandsError::TooMuch(why)) if why.contains("3 references"))
        );
        many[0].push_str("\0report-status");
        let Heard::Refused(asked, why) = heard(&[&many]).await.unwrap() else { panic!("it reads a report") };
        assert!(asked.commands.len() == 3 && why.contains("3 references"), "{why}");
        let long = [line(&"x".repeat(2_000))];
        assert!(matches!(heard(&[&long]).await, Err(CommandsError::TooMuch(why)) if why.contains("bytes")));
    }

    proptest! {
        #[test]
        fn no_line_makes_it_panic(line in prop::collection::vec(any::<u8>(), 0..120), format in prop::bool::ANY) {
            let format = if format { ObjectFormat::Sha1 } else { ObjectFormat::Sha256 };
            let mut reading = Reading::new(Some(format), BOUNDS);
            let _ = reading.line(&line);
            let _ = reading.option(&line);
        }
    }
}
