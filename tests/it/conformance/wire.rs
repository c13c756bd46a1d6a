//! Encodes push requests, parses status reports and sends pushes over HTTP.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

/// Encodes one pkt-line.
pub fn packet(data: &[u8]) -> Vec<u8> {
    [format!("{:04x}", data.len() + 4).as_bytes(), data].concat()
}

/// Encodes the commands with capabilities and a flush packet, plus push options if requested.
pub fn commands(commands: &[String], capabilities: &str) -> Vec<u8> {
    let mut body = Vec::new();
    for (index, command) in commands.iter().enumerate() {
        let line = if index == 0 { format!("{command}\0 {capabilities}") } else { command.clone() };
        body.extend(packet(line.as_bytes()));
    }
    body.extend(b"0000");
    if capabilities.contains("push-options") {
        body.extend(packet(b"reason=a test"));
        body.extend(b"0000");
    }
    body
}

/// A parsed status report. Empty if the server could not parse the push.
#[derive(Debug, Default)]
pub struct PushReport {
    /// The unpack status.
    pub unpack: Option<String>,
    /// Per ref, `None` if its command was accepted, or else the rejection reason.
    references: BTreeMap<String, Option<String>>,
}

impl PushReport {
    /// Parses a report, demultiplexing the side-band if used.
    pub fn read(response: &[u8], side_band: bool) -> Self {
        let mut report = Self::default();
        let inner: Vec<u8> = if side_band {
            let bands = packets(response).into_iter().filter(|packet| packet.first() == Some(&1));
            bands.flat_map(|packet| packet[1..].to_vec()).collect()
        } else {
            response.to_vec()
        };
        for line in packets(&inner) {
            let line = String::from_utf8_lossy(&line).trim_end().to_owned();
            let mut fields = line.splitn(3, ' ');
            match (fields.next(), fields.next(), fields.next()) {
                (Some("unpack"), Some(first), rest) => {
                    report.unpack =
                        Some([first, rest.unwrap_or_default()].join(" ").trim().to_owned());
                }
                (Some("ok"), Some(name), _) => {
                    drop(report.references.insert(name.to_owned(), None));
                }
                (Some("ng"), Some(name), reason) => {
                    let reason = reason.unwrap_or_default().to_owned();
                    report.references.insert(name.to_owned(), Some(reason));
                }
                _ => {}
            }
        }
        report
    }

    /// Returns why a command was rejected, or `None` if it was accepted.
    pub fn rejection(&self, name: &str) -> Option<&str> {
        match self.references.get(name) {
            Some(reason) => reason.as_deref(),
            // Parsing truncates a name at its first space.
            None => match self
                .references
                .iter()
                .find(|(short, _)| name.starts_with(&format!("{short} ")))
            {
                Some((_, reason)) => reason.as_deref(),
                None => Some("no report"),
            },
        }
    }

    /// Whether unpacking failed or there was no report.
    pub fn unpack_failed(&self) -> bool {
        self.unpack.as_deref() != Some("ok")
    }
}

/// Splits data into pkt-lines, stopping at the first invalid one.
fn packets(mut text: &[u8]) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    while text.len() >= 4 {
        let length = std::str::from_utf8(&text[..4])
            .ok()
            .and_then(|hex| usize::from_str_radix(hex, 16).ok());
        match length {
            Some(0..=3) => text = &text[4..],
            Some(length) if length <= text.len() => {
                all.push(text[4..length].to_vec());
                text = &text[length..];
            }
            _ => break,
        }
    }
    all
}

/// Sends a push and returns the response body.
pub fn post(url: &str, body: &[u8]) -> Vec<u8> {
    let rest = url.strip_prefix("http://").expect("expected an http:// URL");
    let (host, path) = rest.split_once('/').expect("missing path");
    let mut stream = std::net::TcpStream::connect(host).expect("connect to router");
    let head = format!(
        "POST /{path}/git-receive-pack HTTP/1.0\r\nHost: {host}\r\n\
         Content-Type: application/x-git-receive-pack-request\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).expect("sent");
    stream.write_all(body).expect("sent");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("read response");
    let end = response.windows(4).position(|window| window == b"\r\n\r\n").expect("headers");
    let status =
        String::from_utf8_lossy(&response[..end]).lines().next().unwrap_or_default().to_owned();
    assert!(!status.contains(" 5"), "{status}: {}", String::from_utf8_lossy(&response[end..]));
    response.split_off(end + 4)
}
