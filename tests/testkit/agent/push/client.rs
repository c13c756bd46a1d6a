//! Encodes the requests of a push client and decodes its reports.

use super::{name, oid};
use bytes::{Bytes, BytesMut};
use trued_git::pktline::{Packet, decode, encode, flush};
use trued_model::checksum::RefTarget;
use trued_model::wire::push::RefCommand;

pub const CAPABILITIES: &str = "report-status side-band-64k";

pub fn null_oid() -> String {
    oid('0')
}

/// Encodes a push request from `old new name` commands and a pack.
pub fn request(capabilities: &str, commands: &[(String, String, &str)], pack: &[u8]) -> Bytes {
    let mut text = BytesMut::new();
    for (index, (old, new, name)) in commands.iter().enumerate() {
        let suffix = if index == 0 { format!("\0{capabilities}") } else { String::new() };
        encode(&mut text, format!("{old} {new} {name}{suffix}").as_bytes());
    }
    flush(&mut text);
    text.extend_from_slice(pack);
    text.freeze()
}

pub fn create(name: &str) -> (String, String, &str) {
    (null_oid(), oid('b'), name)
}

/// Returns the report lines from band 1. Messages from band 2 are prefixed with `!`.
pub fn lines(text: &[u8]) -> Vec<String> {
    let packets = |text: &[u8]| {
        let mut buffer = BytesMut::from(text);
        std::iter::from_fn(move || decode(&mut buffer).unwrap()).collect::<Vec<_>>()
    };
    let mut report = Vec::new();
    let mut output = Vec::new();
    for packet in packets(text) {
        match packet {
            Packet::Data(bytes) if bytes[0] == 1 => report.extend_from_slice(&bytes[1..]),
            Packet::Data(bytes) => {
                output.push(format!("!{}", String::from_utf8_lossy(&bytes[1..]).trim()));
            }
            Packet::Flush => {}
        }
    }
    for packet in packets(&report) {
        if let Packet::Data(bytes) = packet {
            output.push(String::from_utf8_lossy(&bytes).trim().to_owned());
        }
    }
    output
}

pub fn change(old: char, new: char) -> Vec<RefCommand> {
    let target = |digit| Some(RefTarget::Object(oid(digit)));
    vec![RefCommand { name: name("refs/heads/main"), old: target(old), new: target(new) }]
}
