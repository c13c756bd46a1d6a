//! Keeps the end of what a program writes, in bounded memory.

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Maximum bytes per output stream. The program is killed if it writes more.
pub const MAX_OUTPUT_BYTES: usize = 16 << 20;
/// Bytes retained from the end of a stream to find the last line.
const TAIL_BYTES: usize = 8 << 10;
const READ_BUFFER_BYTES: usize = 4 << 10;
/// Maximum length of a result message, in characters.
const MAX_MESSAGE_CHARS: usize = 1_000;

/// A program wrote more than [`MAX_OUTPUT_BYTES`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutputLimitExceeded;

/// The tail of one output stream.
#[derive(Debug, Default)]
pub(super) struct OutputTail {
    bytes: Vec<u8>,
    total_bytes: usize,
}

impl OutputTail {
    /// Reads until EOF or the limit.
    pub(super) async fn read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), OutputLimitExceeded> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while let Ok(count @ 1..) = stream.read(&mut buffer).await {
            self.total_bytes = self.total_bytes.saturating_add(count);
            self.bytes.extend_from_slice(&buffer[..count]);
            // Trimming moves the whole tail, so it is not done after every read.
            if self.bytes.len() > 2 * TAIL_BYTES {
                self.bytes.drain(..self.bytes.len() - TAIL_BYTES);
            }
            if self.total_bytes > MAX_OUTPUT_BYTES {
                return Err(OutputLimitExceeded);
            }
        }
        Ok(())
    }

    /// Returns the last non-empty line, truncated and with control characters replaced.
    pub(super) fn last_line(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes);
        let line =
            text.lines().rev().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
        sanitize(line).take(MAX_MESSAGE_CHARS).collect()
    }

    /// Returns the last line without truncation, or `None` if its start is no longer buffered.
    pub(super) fn whole_line(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.bytes);
        let text = text.trim_end();
        match text.rsplit_once('\n') {
            Some((_, line)) => Some(sanitize(line.trim()).collect()),
            None if self.total_bytes == self.bytes.len() => Some(sanitize(text.trim()).collect()),
            None => None,
        }
    }
}

/// Replaces control characters with spaces.
fn sanitize(line: &str) -> impl Iterator<Item = char> {
    line.chars().map(|character| if character.is_control() { ' ' } else { character })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn tail_of(text: &[u8]) -> OutputTail {
        let mut tail = OutputTail::default();
        tail.read(&mut &*text).await.unwrap();
        tail
    }

    #[tokio::test]
    async fn returns_last_non_empty_line() {
        for (text, line) in [
            ("", ""),
            ("one", "one"),
            ("one\ntwo\n", "two"),
            ("one\n \n\n", "one"),
            ("a\u{1b}[31mred", "a [31mred"),
        ] {
            let tail = tail_of(text.as_bytes()).await;
            assert_eq!(tail.last_line().as_str(), line);
            assert_eq!(tail.whole_line().as_deref(), Some(line));
        }
    }

    #[tokio::test]
    async fn whole_line_is_never_truncated() {
        let long = "x".repeat(5 * MAX_MESSAGE_CHARS);
        let tail = tail_of(format!("one\n{long}\n").as_bytes()).await;
        assert_eq!(tail.last_line().len(), MAX_MESSAGE_CHARS);
        assert_eq!(tail.whole_line(), Some(long));
        let tail = tail_of("x".repeat(4 * TAIL_BYTES).as_bytes()).await;
        assert_eq!(tail.whole_line(), None);
    }

    #[tokio::test]
    async fn memory_is_bounded_for_large_output() {
        let mut text = vec![b'x'; 1 << 20];
        text.extend_from_slice(b"\nthe end\n");
        let tail = tail_of(&text).await;
        assert!(tail.bytes.capacity() < 64 << 10);
        assert_eq!(tail.last_line(), "the end");
    }

    #[tokio::test]
    async fn endless_output_exceeds_limit() {
        let mut endless = tokio::io::repeat(b'y');
        assert_eq!(OutputTail::default().read(&mut endless).await, Err(OutputLimitExceeded));
    }
}
