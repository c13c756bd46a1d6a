//! Reads objects by ID through the pack checker, and once that declines through one `git cat-file`.
//!
//! Git's own `COMMIT:PATH` would report a damaged tree as a missing path, so callers walk trees
//! themselves. After an error, the reader must be dropped.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use trued_git::GitCommand;
use trued_git::tree::{RawEntry, split_entry};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
pub(super) use trued_model::wire::content::ObjectKind as Kind;
use trued_model::wire::read::Frame;
use trued_pack::plumbing::Command;

use super::plumbing::Plumbing;
use super::process::{Process, lossy, unexpected_output};
use super::{MAX_PATH_LEN, QueryContext, QueryError, Stop, is_hex};

/// Maximum total size of the objects that one query parses.
const MAX_PARSED_BYTES: usize = 256 << 20;
/// Bytes at the start of a commit or a tag in which its links are looked for.
const MAX_HEADER_BYTES: usize = 128 << 10;
/// Commands that are sent before reading. Their answers fit in the smallest pipe, of one page.
const PIPELINE_DEPTH: usize = 32;
/// Each request to the pack checker opens the packs again, so git is cheaper for more of them.
const MAX_CHECKER_REQUESTS: usize = 32;

#[derive(Debug)]
pub(super) struct Object {
    pub(super) id: String,
    pub(super) kind: Kind,
    pub(super) size: ByteSize,
}

/// The objects that a commit refers to.
pub(super) struct CommitLinks {
    pub(super) tree: String,
    pub(super) parents: Vec<String>,
}

pub(super) struct ObjectReader {
    /// Has the answer to the last request.
    process: Process,
    /// Present until git is started.
    unstarted: Option<Unstarted>,
    format: ObjectFormat,
    parsed_bytes: usize,
}

struct Unstarted {
    plumbing: Option<Plumbing>,
    requests: usize,
    git: GitCommand,
    memory_limit: Option<String>,
}

impl ObjectReader {
    pub(super) fn new(context: QueryContext<'_>) -> Self {
        let unstarted = Unstarted {
            plumbing: Plumbing::new(context),
            requests: 0,
            git: context.command("cat-file", ["--batch-command"]),
            memory_limit: context.store.client_memory_limit(),
        };
        Self {
            process: Process::finished(Bytes::new(), None),
            unstarted: Some(unstarted),
            format: context.format,
            parsed_bytes: 0,
        }
    }

    /// Makes a request whose spelling for git is `input`.
    async fn request(&mut self, command: Command, input: &str) -> Result<(), QueryError> {
        if let Some(Unstarted { plumbing: Some(plumbing), requests, .. }) = &mut self.unstarted
            && *requests < MAX_CHECKER_REQUESTS
            && let Some(answered) = plumbing.run(command).await
        {
            *requests += 1;
            self.process = answered;
            return Ok(());
        }
        if let Some(Unstarted { git, memory_limit, .. }) = self.unstarted.take() {
            self.process = Process::spawn(git, memory_limit)?;
        }
        self.process.write(input.as_bytes()).await
    }

    async fn request_info(&mut self, ids: &[String]) -> Result<(), QueryError> {
        self.request(Command::Info(ids.to_vec()), &format!("info {}\n", ids.join("\ninfo "))).await
    }

    pub(super) async fn finish(mut self) -> Result<(), QueryError> {
        self.process.finish().await
    }

    /// Looks up an object that need not exist.
    pub(super) async fn find(&mut self, id: &str) -> Result<Object, QueryError> {
        self.request_info(&[id.to_owned()]).await?;
        if let Some(object) = self.next_object().await? {
            return Ok(object);
        }
        // Git also calls an unreadable object missing, but then writes an error message.
        self.process.finish_negative().await?;
        Err(QueryError::Unknown)
    }

    /// Looks up an object that must exist.
    pub(super) async fn info(&mut self, id: &str) -> Result<Object, QueryError> {
        self.request_info(&[id.to_owned()]).await?;
        self.required_object(id).await
    }

    /// Looks up objects, and omits those that are missing or unreadable.
    pub(super) async fn existing(&mut self, ids: &[String]) -> Result<Vec<Object>, QueryError> {
        let mut found = Vec::new();
        for batch in ids.chunks(PIPELINE_DEPTH) {
            self.request_info(batch).await?;
            for _ in batch {
                found.extend(self.next_object().await?);
            }
        }
        Ok(found)
    }

    /// Returns the sizes of objects that must exist.
    pub(super) async fn sizes(&mut self, ids: &[String]) -> Result<Vec<ByteSize>, QueryError> {
        let mut sizes = Vec::with_capacity(ids.len());
        for batch in ids.chunks(PIPELINE_DEPTH) {
            self.request_info(batch).await?;
            for id in batch {
                sizes.push(self.required_object(id).await?.size);
            }
        }
        Ok(sizes)
    }

    /// Returns at most the first `max_len` bytes of an object.
    pub(super) async fn prefix(
        &mut self,
        id: &str,
        kind: Kind,
        max_len: usize,
    ) -> Result<Vec<u8>, Stop> {
        let mut remaining = self.open_for_parsing(id, kind).await?;
        let mut content = Vec::new();
        while remaining > 0 {
            remaining -= self.process.read_some(&mut content, remaining).await?;
            content.truncate(max_len);
        }
        self.close().await?;
        Ok(content)
    }

    pub(super) async fn commit(&mut self, id: &str) -> Result<CommitLinks, Stop> {
        let header = self.prefix(id, Kind::Commit, MAX_HEADER_BYTES).await?;
        let mut lines = header.split(|byte| *byte == b'\n');
        let tree = lines.next().and_then(|line| self.link(line, b"tree "));
        let parents = lines.map_while(|line| self.link(line, b"parent ")).collect();
        Ok(CommitLinks { tree: tree.ok_or_else(|| malformed(id))?, parents })
    }

    /// Returns the ID that an annotated tag points to.
    pub(super) async fn tag_target(&mut self, id: &str) -> Result<String, Stop> {
        let header = self.prefix(id, Kind::Tag, MAX_HEADER_BYTES).await?;
        let line = header.split(|byte| *byte == b'\n').next().unwrap_or_default();
        Ok(self.link(line, b"object ").ok_or_else(|| malformed(id))?)
    }

    /// Visits the entries of a tree without holding all of it, and returns its size.
    pub(super) async fn scan_tree(
        &mut self,
        id: &str,
        mut visit: impl FnMut(&RawEntry<'_>) -> Result<(), Stop> + Send,
    ) -> Result<ByteSize, Stop> {
        let size = self.open_for_parsing(id, Kind::Tree).await?;
        let mut remaining = size;
        let mut buffer = Vec::new();
        while remaining > 0 {
            remaining -= self.process.read_some(&mut buffer, remaining).await?;
            let mut rest = buffer.as_slice();
            while let Some((entry, after)) = split_entry(rest, self.format) {
                visit(&entry)?;
                rest = after;
            }
            // A NUL that is followed by a whole ID ends an entry, so more data would not help.
            if rest[..rest.len().saturating_sub(self.format.hex_len() / 2)].contains(&0) {
                return Err(malformed(id).into());
            }
            if rest.len() > 2 * MAX_PATH_LEN {
                return Err(Stop::TooLarge("a file name is too long"));
            }
            buffer = rest.to_vec();
        }
        self.close().await?;
        if !buffer.is_empty() {
            return Err(malformed(id).into());
        }
        Ok(ByteSize::from_usize(size))
    }

    /// Streams the contents of objects, whose first block is read before this returns.
    pub(super) async fn into_data(
        self,
        kind: Kind,
        ids: Vec<String>,
    ) -> Result<BoxStream<'static, Result<Bytes, QueryError>>, QueryError> {
        let mut contents = Contents { reader: self, kind, ids: ids.into(), remaining: 0 };
        let first = contents.next_block().await?;
        let rest = stream::try_unfold(contents, |mut contents| async move {
            let block = contents.next_block().await?;
            Ok::<_, QueryError>(block.map(|block| (block, contents)))
        });
        Ok(stream::iter(first.map(Ok)).chain(rest).boxed())
    }

    fn link(&self, line: &[u8], key: &[u8]) -> Option<String> {
        let id = lossy(line.strip_prefix(key)?).to_ascii_lowercase();
        (id.len() == self.format.hex_len() && is_hex(&id)).then_some(id)
    }

    /// Requests an object's content and returns its size, which git sends before it reads the rest.
    async fn open(&mut self, id: &str, kind: Kind) -> Result<usize, QueryError> {
        self.request(Command::Contents(id.to_owned()), &format!("contents {id}\n")).await?;
        let object = self.required_object(id).await?;
        if object.kind != kind {
            return Err(QueryError::damaged(format!("object {id} has the wrong type")));
        }
        Ok(object.size.as_usize())
    }

    async fn open_for_parsing(&mut self, id: &str, kind: Kind) -> Result<usize, Stop> {
        let size = self.open(id, kind).await?;
        self.parsed_bytes = self.parsed_bytes.saturating_add(size);
        if self.parsed_bytes > MAX_PARSED_BYTES {
            return Err(Stop::TooLarge("the commits or directories are too large to read"));
        }
        Ok(size)
    }

    /// Reads the newline that git writes only after it has inflated a whole object.
    async fn close(&mut self) -> Result<(), QueryError> {
        let rest = self.process.field(b'\n', 0).await?;
        if rest.is_empty() { Ok(()) } else { Err(unexpected_output("cat-file")) }
    }

    async fn required_object(&mut self, id: &str) -> Result<Object, QueryError> {
        if let Some(object) = self.next_object().await? {
            return Ok(object);
        }
        self.process.finish_negative().await?;
        Err(QueryError::damaged(format!("object {id} is missing")))
    }

    async fn next_object(&mut self) -> Result<Option<Object>, QueryError> {
        let line = self.process.text(b'\n').await?;
        if line.ends_with(" missing") {
            return Ok(None);
        }
        parse_object(&line).map(Some).ok_or_else(|| unexpected_output("cat-file"))
    }
}

/// The concatenated contents of objects.
struct Contents {
    reader: ObjectReader,
    kind: Kind,
    ids: VecDeque<String>,
    /// Unread bytes of the current object.
    remaining: usize,
}

impl Contents {
    /// Returns the last block only after git has succeeded, so damaged data never looks complete.
    async fn next_block(&mut self) -> Result<Option<Bytes>, QueryError> {
        let mut block = Vec::new();
        while block.len() < Frame::FULL_PAYLOAD {
            if self.remaining > 0 {
                let wanted = self.remaining.min(Frame::FULL_PAYLOAD - block.len());
                block.reserve_exact(wanted);
                self.remaining -= self.reader.process.read_some(&mut block, wanted).await?;
            } else if let Some(id) = self.ids.pop_front() {
                self.remaining = self.reader.open(&id, self.kind).await?;
                if self.ids.is_empty() {
                    // Otherwise both sides would wait if the object is shorter than it claims.
                    self.reader.process.close_input();
                }
            } else {
                break;
            }
            if self.remaining == 0 {
                self.reader.close().await?;
            }
        }
        if self.remaining == 0 && self.ids.is_empty() {
            self.reader.process.finish().await?;
        }
        Ok((!block.is_empty()).then(|| block.into()))
    }
}

/// Parses `ID TYPE SIZE`.
fn parse_object(line: &str) -> Option<Object> {
    let mut fields = line.split(' ');
    let id = fields.next()?.to_owned();
    let kind = match fields.next()? {
        "blob" => Kind::Blob,
        "tree" => Kind::Tree,
        "commit" => Kind::Commit,
        "tag" => Kind::Tag,
        _ => return None,
    };
    Some(Object { id, kind, size: ByteSize::new(fields.next()?.parse().ok()?) })
}

fn malformed(id: &str) -> QueryError {
    QueryError::damaged(format!("object {id} is malformed"))
}
