//! Reads `packed-refs`, either whole or by binary search.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::refname;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::{FileStamp, RefEntry, corrupt_error, parse_oid, unreadable_error};

/// Maximum size of `packed-refs`: about twelve million refs.
const MAX_PACKED_SIZE: u64 = 1024 * 1024 * 1024;
/// Bytes read at a time. A binary search ends at this size.
const BLOCK_SIZE: u16 = 4096;
/// Maximum bytes of an invalid line that an error quotes.
const MAX_QUOTED_LEN: usize = 120;

type Entries<'a> = Box<dyn Iterator<Item = Result<RefEntry, RpcError>> + 'a>;

/// An entry with the peeled value that follows it.
pub(super) struct PackedRecord {
    pub(super) name: Vec<u8>,
    pub(super) id: String,
    pub(super) peeled: Option<String>,
}

/// An open `packed-refs`. Git only replaces the file, so its contents stay the same.
pub(super) struct PackedRefs {
    path: PathBuf,
    format: ObjectFormat,
    /// `None` if the repository has no packed refs.
    file: Option<File>,
    /// Length of the file in bytes.
    len: u64,
    /// Identifies the file's version.
    pub(super) stamp: Option<FileStamp>,
    /// All entries, if lookups use memory instead of the file.
    loaded: Option<Vec<RefEntry>>,
}

impl PackedRefs {
    pub(super) fn open(repository: &Path, format: ObjectFormat) -> Result<Self, RpcError> {
        let path = repository.join("packed-refs");
        let unreadable = |error: io::Error| unreadable_error(&path, &error);
        let file = match fs::symlink_metadata(&path) {
            Ok(metadata) if metadata.is_file() && metadata.len() <= MAX_PACKED_SIZE => {
                Some(File::open(&path).map_err(unreadable)?)
            }
            Ok(_) => {
                let message = "packed-refs is too large or not a regular file";
                return Err(corrupt_error(message.to_owned()));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(unreadable(error)),
        };

        // The path may name a newer file by now, so ask the open one.
        let metadata = file.as_ref().map(File::metadata).transpose().map_err(unreadable)?;
        let len = metadata.as_ref().map_or(0, fs::Metadata::len);
        let stamp = metadata.as_ref().map(FileStamp::from);
        Ok(Self { path, format, file, len, stamp, loaded: None })
    }

    /// Reads and validates all entries, sorted by name.
    pub(super) fn read_all(&self) -> Result<Vec<RefEntry>, RpcError> {
        parse_packed(&self.content()?, self.format).map_err(|message| corrupt_file(&message))
    }

    /// Reads the entries of a file that may be damaged, in the file's order.
    pub(super) fn read_valid_lines(&self) -> Result<Vec<RefEntry>, RpcError> {
        let content = self.content()?;
        let lines = content.split_inclusive(|byte| *byte == b'\n');
        // A truncated line would name another ref.
        let complete = lines.filter_map(|line| line.strip_suffix(b"\n"));
        Ok(complete.filter_map(|line| parse_packed_line(line, self.format).ok()).collect())
    }

    fn content(&self) -> Result<Vec<u8>, RpcError> {
        let mut content = Vec::new();
        if let Some(mut reader) = self.reader_at(0)? {
            reader.read_to_end(&mut content).map_err(|error| self.unreadable(&error))?;
        }
        Ok(content)
    }

    /// Prepares for about `lookups` searches. Loads the file if that is faster, or if it is not
    /// sorted.
    pub(super) fn prepare_lookups(&mut self, lookups: usize) -> Result<(), RpcError> {
        let blocks = self.len / u64::from(BLOCK_SIZE);
        if lookups as u64 > blocks || !has_sorted_header(&self.first_line()?) {
            self.loaded = Some(self.read_all()?);
        }
        Ok(())
    }

    /// Returns the target of one ref.
    pub(super) fn get(&mut self, name: &[u8]) -> Result<Option<RefTarget>, RpcError> {
        let first = self.starting_at(name)?.next().transpose()?;
        Ok(first.filter(|(found, _)| found == name).map(|(_, target)| target))
    }

    /// Returns the entries whose names are `start` or greater, in order. Call
    /// [`Self::prepare_lookups`] first. The borrow is exclusive because reads share a file offset.
    pub(super) fn starting_at<'a>(&'a mut self, start: &'a [u8]) -> Result<Entries<'a>, RpcError> {
        let is_before = move |entry: &RefEntry| entry.0.as_slice() < start;
        if let Some(entries) = &self.loaded {
            let first = entries.partition_point(is_before);
            return Ok(Box::new(entries[first..].iter().cloned().map(Ok)));
        }

        let entries = self.entries_after(self.offset_before(start)?)?;
        Ok(Box::new(entries.skip_while(move |entry| entry.as_ref().is_ok_and(is_before))))
    }

    /// Returns whether every tag is followed by its peeled value.
    ///
    /// # Errors
    /// Fails unless the file is empty or starts with git's header for sorted entries.
    pub(super) fn is_fully_peeled(&self) -> Result<bool, RpcError> {
        let header = self.first_line()?;
        let traits = header.strip_prefix(b"# pack-refs with: ").unwrap_or_default();
        let has = |name: &[u8]| traits.split(|byte| b" \n".contains(byte)).any(|word| word == name);
        if !header.is_empty() && !has(b"sorted") {
            return Err(RpcError::new(RpcErrorCode::Failed, "packed-refs is not marked as sorted"));
        }
        Ok(has(b"fully-peeled"))
    }

    /// Like [`Self::starting_at`], with peeled values. Call [`Self::is_fully_peeled`] first.
    pub(super) fn records_from<'a>(
        &'a mut self,
        start: &'a [u8],
    ) -> Result<impl Iterator<Item = Result<PackedRecord, RpcError>> + 'a, RpcError> {
        let packed: &'a Self = self;
        let reader = packed.reader_at(packed.offset_before(start)?)?;
        let is_peeled =
            |line: &io::Result<Vec<u8>>| line.as_ref().is_ok_and(|line| line.starts_with(b"^"));
        let lines = reader.into_iter().flat_map(|reader| reader.split(b'\n'));
        let mut lines = lines.skip(1).skip_while(is_peeled).peekable();
        let records = std::iter::from_fn(move || {
            let line = lines.next()?.map_err(|error| packed.unreadable(&error));
            let peeled = lines.next_if(is_peeled).and_then(Result::ok);
            Some(line.and_then(|line| parse_record(&line, peeled.as_deref(), packed.format)))
        });
        Ok(records.skip_while(move |record| {
            record.as_ref().is_ok_and(|record| record.name.as_slice() < start)
        }))
    }

    fn first_line(&self) -> Result<Vec<u8>, RpcError> {
        let mut line = Vec::new();
        if let Some(mut reader) = self.reader_at(0)? {
            reader.read_until(b'\n', &mut line).map_err(|error| self.unreadable(&error))?;
        }
        Ok(line)
    }

    /// Returns an offset in a line shortly before the first name that is `start` or greater.
    fn offset_before(&self, start: &[u8]) -> Result<u64, RpcError> {
        let mut low = 0;
        let mut high = self.len;
        while high - low > u64::from(BLOCK_SIZE) {
            let middle = low.midpoint(high);
            match self.entries_after(middle)?.next().transpose()? {
                Some((name, _)) if name.as_slice() < start => low = middle,
                _ => high = middle,
            }
        }
        Ok(low)
    }

    /// Returns the entries after the line that contains `offset`. The first line is the header.
    fn entries_after(&self, offset: u64) -> Result<Entries<'_>, RpcError> {
        let lines = self.reader_at(offset)?.into_iter().flat_map(|reader| reader.split(b'\n'));
        let lines = lines.enumerate().filter_map(move |(index, line)| match line {
            Err(error) => Some(Err(self.unreadable(&error))),
            Ok(line) if index == 0 || line.starts_with(b"^") => None,
            Ok(line) => {
                Some(parse_packed_line(&line, self.format).map_err(|error| corrupt_file(&error)))
            }
        });
        Ok(Box::new(lines))
    }

    fn reader_at(&self, offset: u64) -> Result<Option<BufReader<&File>>, RpcError> {
        let Some(mut file) = self.file.as_ref() else { return Ok(None) };
        file.seek(SeekFrom::Start(offset)).map_err(|error| self.unreadable(&error))?;
        Ok(Some(BufReader::with_capacity(BLOCK_SIZE.into(), file)))
    }

    fn unreadable(&self, error: &io::Error) -> RpcError {
        unreadable_error(&self.path, error)
    }
}

/// Returns whether `packed-refs` contains any of these names. Blocks.
pub fn is_any_packed(
    repository: &Path,
    format: ObjectFormat,
    names: &BTreeSet<Vec<u8>>,
) -> Result<bool, RpcError> {
    if names.is_empty() {
        return Ok(false);
    }
    let mut packed = PackedRefs::open(repository, format)?;
    packed.prepare_lookups(names.len())?;
    for name in names {
        if packed.get(name)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn corrupt_file(reason: &str) -> RpcError {
    corrupt_error(format!("packed-refs is corrupt: {reason}"))
}

fn parse_packed(content: &[u8], format: ObjectFormat) -> Result<Vec<RefEntry>, String> {
    if content.is_empty() {
        return Ok(Vec::new());
    }
    let body = content.strip_suffix(b"\n").ok_or("it ends in the middle of a line")?;
    let mut list: Vec<RefEntry> = Vec::new();
    for line in body.split(|byte| *byte == b'\n') {
        match line.first() {
            Some(b'#') if list.is_empty() => {}
            // A peeled value is not a ref, but must be well-formed.
            Some(b'^') if !list.is_empty() && parse_oid(&line[1..], format).is_some() => {}
            _ => list.push(parse_packed_line(line, format)?),
        }
    }

    // Git trusts a `sorted` header and would miss misplaced refs. Without the header, it sorts the
    // file first.
    if !has_sorted_header(body) {
        list.sort_by(|previous, next| previous.0.cmp(&next.0));
    }
    if !list.is_sorted_by(|previous, next| previous.0 < next.0) {
        return Err("a name is duplicated or out of order".to_owned());
    }
    Ok(list)
}

fn has_sorted_header(packed: &[u8]) -> bool {
    let first = packed.split(|byte| *byte == b'\n').next().unwrap_or_default();
    first.starts_with(b"#")
        && first.split(|byte| b": ".contains(byte)).any(|word| word == b"sorted")
}

/// Parses an entry, and the line after it if that starts with `^`.
fn parse_record(
    line: &[u8],
    peeled: Option<&[u8]>,
    format: ObjectFormat,
) -> Result<PackedRecord, RpcError> {
    let (name, id) = parse_name_and_id(line, format).map_err(|error| corrupt_file(&error))?;
    let peeled = peeled.map(|line| {
        parse_oid(&line[1..], format).ok_or_else(|| corrupt_file("a peeled value is invalid"))
    });
    Ok(PackedRecord { name, id, peeled: peeled.transpose()? })
}

fn parse_packed_line(line: &[u8], format: ObjectFormat) -> Result<RefEntry, String> {
    parse_name_and_id(line, format).map(|(name, id)| (name, RefTarget::Object(id)))
}

fn parse_name_and_id(line: &[u8], format: ObjectFormat) -> Result<(Vec<u8>, String), String> {
    let invalid =
        || format!("invalid line \"{}\"", line[..line.len().min(MAX_QUOTED_LEN)].escape_ascii());
    let (oid, name) = line.split_at_checked(format.hex_len()).ok_or_else(invalid)?;
    let name =
        name.strip_prefix(b" ").filter(|name| refname::is_valid_ref(name)).ok_or_else(invalid)?;
    let oid = parse_oid(oid, format).ok_or_else(invalid)?;
    Ok((name.to_vec(), oid))
}
