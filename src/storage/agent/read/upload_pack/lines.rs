//! Reads and writes the text packets of the requests that the agent answers itself.

use trued_git::pktline::{self, LENGTH_PREFIX_LEN, MAX_PACKET_SIZE};
use trued_model::fleet::ObjectFormat;

/// Appends a packet that consists of `parts` and a newline.
pub(super) fn write_line(out: &mut Vec<u8>, parts: &[&[u8]]) {
    let len = LENGTH_PREFIX_LEN + parts.iter().map(|part| part.len()).sum::<usize>() + 1;
    out.extend_from_slice(format!("{len:04x}").as_bytes());
    for part in parts {
        out.extend_from_slice(part);
    }
    out.push(b'\n');
}

/// Removes the first packet and returns its text. Returns `None` unless it is a plain line: git
/// stops reading a line at a NUL.
pub(super) fn read_line<'a>(request: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (packet, rest) = pktline::split(request)?;
    *request = rest;
    let payload = &packet[LENGTH_PREFIX_LEN..];
    let line = payload.strip_suffix(b"\n").unwrap_or(payload);
    (packet.len() < MAX_PACKET_SIZE && !line.iter().any(u8::is_ascii_control)).then_some(line)
}

/// Removes what precedes the arguments in protocol 2. Returns `None` unless that plainly is
/// `command`, for a repository of this format.
pub(super) fn read_command(request: &mut &[u8], command: &str, format: ObjectFormat) -> Option<()> {
    let mut has_command = false;
    // SHA-1 is the default.
    let mut has_format = format == ObjectFormat::Sha1;
    while *request != pktline::FLUSH {
        if let Some(arguments) = request.strip_prefix(pktline::DELIMITER) {
            *request = arguments;
            break;
        }
        let line = read_line(request)?;
        if line.strip_prefix(b"command=") == Some(command.as_bytes()) && !has_command {
            has_command = true;
        } else if line.strip_prefix(b"object-format=") == Some(format.as_str().as_bytes()) {
            has_format = true;
        } else if !line.starts_with(b"agent=") && !line.starts_with(b"server-option=") {
            return None;
        }
    }
    (has_command && has_format).then_some(())
}
