//! Keeps the fleet's signed revocations, one per line, for a database that has lost them.
//!
//! The agent can neither interpret nor authenticate an entry, and never removes one. A damaged line
//! changes the digests, so a controller reads the log again and adds what is missing.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use trued_model::Millis;
use trued_model::wire::{
    LogPosition, MAX_REVOCATION_BYTES, REVOCATIONS_PER_CALL, RevocationExchange,
    RevocationLogStatus, RevocationPage,
};
use trued_runtime::telemetry::with_causes;

use crate::disk::durable;
use crate::disk::layout::RootLayout;

/// The file `revocations.jsonl`. All methods but [`Self::status`] block.
#[derive(Debug)]
pub(crate) struct RevocationLog {
    path: PathBuf,
    /// Locked during each access. `None` if the file must be read again.
    index: Mutex<Option<Index>>,
    /// The end of the log and when it last gained a revocation, once it has been read.
    summary: Mutex<Option<(LogPosition, Option<Instant>)>>,
}

#[derive(Debug, Default)]
struct Index {
    /// For each entry, the offset and the digest of the log at its end.
    ends: Vec<(u64, u64)>,
    hashes: HashSet<[u8; 16]>,
    /// After a restart, the last entry counts as a revocation, whatever it is.
    revoked_at: Option<Instant>,
}

impl RevocationLog {
    /// An unreadable file does not keep the agent from serving.
    pub(crate) fn open(layout: &RootLayout) -> Self {
        let path = layout.revocations_file();
        let index = Index::load(&path).inspect_err(|error| {
            tracing::warn!(error = with_causes(error), "cannot read revocations.jsonl");
        });
        let index = index.ok();
        let summary = Mutex::new(index.as_ref().map(Index::summary));
        Self { path, index: Mutex::new(index), summary }
    }

    pub(crate) fn status(&self) -> Option<RevocationLogStatus> {
        let (end, revoked_at) = (*self.summary.lock())?;
        Some(RevocationLogStatus {
            end,
            newest_age: revoked_at.map(|at| Millis::from(at.elapsed())),
        })
    }

    /// Durably adds the new entries, and then reads a page.
    pub(crate) fn exchange(&self, request: &RevocationExchange) -> io::Result<RevocationPage> {
        let is_valid = |entry: &String| entry.len() < MAX_REVOCATION_BYTES && !entry.contains('\n');
        if !request.append.iter().all(is_valid) {
            return Err(io::Error::other("an entry is too long, or has several lines"));
        }

        let mut slot = self.index.lock();
        // Another size shows that the file was deleted or replaced under the running agent.
        let size = self.path.metadata().map_or(0, |metadata| metadata.len());
        let mut index = match slot.take() {
            Some(index) if index.size() == size => index,
            _ => Index::load(&self.path)?,
        };
        index.append(&self.path, request)?;
        *self.summary.lock() = Some(index.summary());
        slot.insert(index).page(&self.path, request.after)
    }
}

impl Index {
    fn load(path: &Path) -> io::Result<Self> {
        let mut index = Self::default();
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(index),
            file => file?,
        };
        // The last process may have died before its sync, and these entries will count as stored.
        // A disk that cannot sync must still hand over what it has.
        let _ = sync(&file, path);
        let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
        let mut reader = BufReader::new(file);
        while let Some(line) = read_line(&mut reader)? {
            index.push(&line);
        }
        if !index.ends.is_empty() {
            let now = Instant::now();
            index.revoked_at = Some(now.checked_sub(age).unwrap_or(now));
        }
        Ok(index)
    }

    fn push(&mut self, line: &[u8]) {
        let (offset, digest) = self.end_of(self.ends.len());
        let chained = blake3::Hasher::new().update(&digest.to_le_bytes()).update(line).finalize();
        self.ends.push((offset + line.len() as u64, u64::from_le_bytes(prefix(&chained))));
        self.hashes.insert(prefix(&blake3::hash(line)));
    }

    /// Returns the offset and the digest after this many entries.
    fn end_of(&self, entries: usize) -> (u64, u64) {
        let end = entries.checked_sub(1).and_then(|last| self.ends.get(last));
        end.copied().unwrap_or_default()
    }

    fn position(&self, entries: usize) -> LogPosition {
        LogPosition { entries, digest: self.end_of(entries).1 }
    }

    fn size(&self) -> u64 {
        self.end_of(self.ends.len()).0
    }

    fn summary(&self) -> (LogPosition, Option<Instant>) {
        (self.position(self.ends.len()), self.revoked_at)
    }

    /// After an error, the index no longer describes the file.
    fn append(&mut self, path: &Path, request: &RevocationExchange) -> io::Result<()> {
        let start = self.size();
        let mut bytes = Vec::new();
        for entry in &request.append {
            let line = format!("{entry}\n").into_bytes();
            if !self.hashes.contains(&prefix(&blake3::hash(&line))) {
                self.push(&line);
                bytes.extend(line);
            }
        }
        if bytes.is_empty() {
            return Ok(());
        }

        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        // Drops the unfinished line that a crash may have left.
        file.set_len(start)?;
        let written = file.write_all_at(&bytes, start).and_then(|()| sync(&file, path));
        if written.is_err() {
            // Otherwise the next call would find the entries, and take them for durable.
            let _ = file.set_len(start);
        }
        if !request.revokes_nothing {
            self.revoked_at = Some(Instant::now());
        }
        written
    }

    fn page(&self, path: &Path, after: LogPosition) -> io::Result<RevocationPage> {
        let continues = after.entries <= self.ends.len() && self.position(after.entries) == after;
        let first = if continues { after.entries } else { 0 };
        let end = self.ends.len().min(first + REVOCATIONS_PER_CALL);
        let mut entries = Vec::new();
        if first < end {
            let mut reader = BufReader::new(File::open(path)?);
            reader.seek(SeekFrom::Start(self.end_of(first).0))?;
            for _ in first..end {
                let line = read_line(&mut reader)?.ok_or(io::ErrorKind::UnexpectedEof)?;
                entries.push(String::from_utf8_lossy(line.trim_ascii_end()).into_owned());
            }
        }
        let more = end < self.ends.len();
        Ok(RevocationPage { continues, entries, through: self.position(end), more })
    }
}

fn sync(file: &File, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    path.parent().map_or(Ok(()), durable::sync_directory)
}

/// Returns the next line with its end, or `None` if it is unfinished. Damage that is longer than
/// any entry counts as several lines.
fn read_line(reader: &mut BufReader<File>) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    reader.take(MAX_REVOCATION_BYTES as u64).read_until(b'\n', &mut line)?;
    Ok((line.ends_with(b"\n") || line.len() == MAX_REVOCATION_BYTES).then_some(line))
}

fn prefix<const N: usize>(hash: &blake3::Hash) -> [u8; N] {
    std::array::from_fn(|index| hash.as_bytes()[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exchange(log: &RevocationLog, append: &[&str], after: LogPosition) -> RevocationPage {
        let append = append.iter().map(ToString::to_string).collect();
        log.exchange(&RevocationExchange { append, revokes_nothing: false, after }).unwrap()
    }

    #[test]
    fn log_keeps_each_entry_once_and_returns_only_unread_ones() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let log = RevocationLog::open(&layout);
        assert_eq!(log.status().unwrap().newest_age, None);
        let first = exchange(&log, &["a", "b", "a"], LogPosition::default());
        assert_eq!(first.entries, ["a", "b"]);

        let restarted = RevocationLog::open(&layout);
        assert_eq!(restarted.status().unwrap().end, first.through);
        assert!(restarted.status().unwrap().newest_age.is_some());
        let second = exchange(&restarted, &["b", "c"], first.through);
        assert!(second.continues && !second.more);
        assert_eq!(second.entries, ["c"]);

        let many: Vec<_> = (0..=REVOCATIONS_PER_CALL).map(|number| number.to_string()).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        let full = exchange(&restarted, &many, second.through);
        assert!(full.more);
        assert_eq!(exchange(&restarted, &[], full.through).entries, many[REVOCATIONS_PER_CALL..]);
    }

    #[test]
    fn creation_is_stored_but_not_reported_as_a_revocation() {
        let directory = tempfile::tempdir().unwrap();
        let log = RevocationLog::open(&RootLayout::new(directory.path()));
        let append = vec!["a".to_owned()];
        let after = LogPosition::default();
        log.exchange(&RevocationExchange { append, revokes_nothing: true, after }).unwrap();
        let status = log.status().unwrap();
        assert_eq!((status.end.entries, status.newest_age), (1, None));

        exchange(&log, &["b"], after);
        assert!(log.status().unwrap().newest_age.is_some());
    }

    #[test]
    fn damaged_torn_or_deleted_log_is_noticed_and_filled_again() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let path = layout.revocations_file();
        let read =
            exchange(&RevocationLog::open(&layout), &["a", "b"], LogPosition::default()).through;
        for (content, continues, expected) in [
            ("a\nb\nunfinished", true, "a\nb\nc\n"),
            ("x\nb\n", false, "x\nb\na\nc\n"),
            ("b\n", false, "b\na\nc\n"),
        ] {
            std::fs::write(&path, content).unwrap();
            let page = exchange(&RevocationLog::open(&layout), &["a", "b", "c"], read);
            assert_eq!(page.continues, continues, "{content:?}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
        }

        let running = RevocationLog::open(&layout);
        std::fs::remove_file(&path).unwrap();
        assert!(!exchange(&running, &["d"], read).continues);
        let two_lines = RevocationExchange {
            append: vec!["e\nf".to_owned()],
            revokes_nothing: false,
            after: read,
        };
        running.exchange(&two_lines).unwrap_err();
    }
}
