//! Distributed traces of attempts and pushes, exported over OTLP.
//!
//! Other modules create spans only through `tracing`. An attempt's trace ID is derived from data
//! that every component has, so it is never stored. Requests between processes propagate the W3C
//! Trace Context header. Nothing is exported unless `telemetry.otlp` is set.

mod otlp;

pub use otlp::{current, emit_attempt_root, flush, layer, mark_failed, set_parent};

use sha2::{Digest as _, Sha256};
use tracing_subscriber::Registry;
use trued_model::id::AttemptId;

/// The header that carries a request's parent span.
pub const HEADER: &str = "traceparent";

/// The layer that exports this process's spans.
pub type ExportLayer = Box<dyn tracing_subscriber::Layer<Registry> + Send + Sync>;

/// Identifies a span across processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    pub trace: u128,
    pub span: u64,
    pub sampled: bool,
}

impl TraceParent {
    /// Returns the root span of an attempt's trace. The SHA-256 of `attempt NUMBER of FLEET`
    /// provides 16 bytes of trace ID and 8 of span ID. Different versions run side by side, so this
    /// derivation must never change.
    pub fn for_attempt(fleet: &str, attempt: AttemptId) -> Self {
        let digest: [u8; 32] = Sha256::digest(format!("attempt {attempt} of {fleet}")).into();
        let mut trace = [0; 16];
        let mut span = [0; 8];
        trace.copy_from_slice(&digest[..16]);
        span.copy_from_slice(&digest[16..24]);
        Self { trace: u128::from_be_bytes(trace), span: u64::from_be_bytes(span), sampled: true }
    }

    /// Parses the value of [`HEADER`]. Returns `None` if it is not valid W3C Trace Context.
    pub fn parse(header: &str) -> Option<Self> {
        let mut parts = header.trim().split('-');
        let version = parts.next()?;
        let trace = parts.next()?;
        let span = parts.next()?;
        let flags = parts.next()?;

        let is_supported_version = match version {
            "00" => parts.next().is_none(),
            // The specification forbids this version.
            "ff" => false,
            // Later versions may append more fields.
            _ => is_hex(version, 2),
        };
        if !is_supported_version || !is_hex(trace, 32) || !is_hex(span, 16) || !is_hex(flags, 2) {
            return None;
        }

        let parent = Self {
            trace: u128::from_str_radix(trace, 16).ok()?,
            span: u64::from_str_radix(span, 16).ok()?,
            sampled: u8::from_str_radix(flags, 16).ok()? & 1 == 1,
        };
        (parent.trace != 0 && parent.span != 0).then_some(parent)
    }

    /// Returns the trace ID in hexadecimal, as tracing backends display it.
    pub fn trace_id(self) -> String {
        format!("{:032x}", self.trace)
    }
}

/// Whether `text` consists of exactly `digits` lower-case hexadecimal digits.
fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Formats the value of [`HEADER`].
impl std::fmt::Display for TraceParent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_round_trips_and_rejects_invalid_input() {
        let header = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let parent = TraceParent::parse(header).unwrap();
        assert_eq!(parent.to_string().as_str(), header);
        assert!(parent.sampled);
        assert_eq!(parent.trace_id(), "4bf92f3577b34da6a3ce929d0e0e4736");
        assert!(!TraceParent::parse(&header.replace("-01", "-00")).unwrap().sampled);
        assert_eq!(
            TraceParent::parse(&format!("{}-more", header.replacen("00", "01", 1))),
            Some(parent)
        );
        let invalid = [
            String::new(),
            header.to_uppercase(),
            format!("{header}-more"),
            header.replacen("00", "ff", 1),
            header.replace("00f067aa0ba902b7", "0000000000000000"),
            header.replace("4bf92f3577b34da6a3ce929d0e0e4736", "+bf92f3577b34da6a3ce929d0e0e4736"),
        ];
        for invalid in invalid {
            assert_eq!(TraceParent::parse(&invalid), None, "{invalid:?}");
        }
    }

    #[test]
    fn attempt_trace_id_is_stable_and_unique() {
        let parent = TraceParent::for_attempt("fleet-1", AttemptId(815));
        assert_eq!(parent, TraceParent::for_attempt("fleet-1", AttemptId(815)));
        assert_eq!(TraceParent::parse(&parent.to_string()), Some(parent));
        for (fleet, attempt) in [("fleet-1", 816), ("fleet-2", 815)] {
            assert_ne!(parent.trace, TraceParent::for_attempt(fleet, AttemptId(attempt)).trace);
        }
        // Different versions run side by side, so the derivation must never change.
        assert_eq!(parent.to_string(), "00-2720790930d76a4a4a0e65acf33667e2-e01a8772cd833c26-01");
    }
}
