//! A text format for pushes that survives mutation. A real pack does not, because its checksums and
//! object IDs would no longer match.
//!
//! Each line is `[LABEL=]COMMAND ARGUMENTS`, or is ignored. A `NAME` is a label, `zero`,
//! `missing`, or a number that counts objects backwards: `1` is the latest. In `TEXT`, `{NAME}` is
//! a hexadecimal ID, `{^NAME}` the same in upper case and `[NAME]` a binary ID. `{9*ab}` repeats
//! `ab`, `{who}` is an identity with a date, and `{by}` is an author and a committer line. The
//! escapes are `\n`, `\0` and `\xHH`.
//!
//! | Command | Effect |
//! | --- | --- |
//! | `sha256` | On the first line, selects the hash function |
//! | `blob`, `tree`, `commit` or `tag` `TEXT` | Adds an object and selects it |
//! | `on NAME...` | Adds a commit of the latest object, with these parents |
//! | `select NAME`, `omit` | Selects an object, or leaves the selected one out of the pack |
//! | `ofs-delta` or `ref-delta` `NAME` | Stores it as a delta |
//! | `ofs-delta` or `ref-delta` `NAME TEXT` | Redefines it by these delta instructions |
//! | `header`, `link` or `data` `TEXT` | Replaces its type and size, base, or inflated data |
//! | `stream TEXT` | Replaces its zlib stream, except for the checksum |
//! | `compress`, `reverse`, `no-pack` | Compresses the entries, reverses them, or sends no pack |
//! | `edit OFFSET LENGTH TEXT` | Replaces bytes. A negative offset counts from the end |
//! | `corrupt OFFSET LENGTH TEXT` | The same, but after the trailer is computed |
//! | `branch` or `ref` `NAME` | Adds an update. The default is one to the latest object |
//! | `tips NAME...`, `empty` | Selects the existing refs, or an empty repository |
//! | `limits OBJECT TOTAL` | Sets the size limits |

use gix_hash::{Kind as Hash, ObjectId};

/// Bounds what repetitions and deltas expand to, so that every input runs quickly.
const MAX_EXPANSION: usize = 1 << 18;
const IDENTITY: &str = "A <a@b> 1700000000 +0000";

/// The values are the type numbers of a pack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Commit = 1,
    Tree = 2,
    Blob = 3,
    Tag = 4,
}

#[derive(Clone)]
pub struct Object {
    pub label: Vec<u8>,
    pub kind: Kind,
    pub data: Vec<u8>,
    pub id: ObjectId,
}

impl Object {
    fn new(hash: Hash, label: &[u8], kind: Kind, data: Vec<u8>) -> Self {
        let mut object = Self { label: label.to_vec(), kind, data, id: hash.null() };
        object.id = digest(hash, &object.with_header());
        object
    }

    /// Returns the bytes that are hashed, which are also the content of a loose object.
    pub fn with_header(&self) -> Vec<u8> {
        let header = format!("{:?} {}\0", self.kind, self.data.len()).to_lowercase();
        [header.as_bytes(), &self.data].concat()
    }
}

pub struct Delta {
    pub by_offset: bool,
    pub base: Object,
    /// Without the two sizes. `None` lets the writer compute them.
    pub instructions: Option<Vec<u8>>,
}

/// An object, and how the pack stores it.
pub struct Entry {
    pub object: Object,
    pub is_omitted: bool,
    pub delta: Option<Delta>,
    pub raw: RawParts,
}

/// Replacements for the parts of an entry.
#[derive(Default, PartialEq)]
pub struct RawParts {
    pub header: Option<Vec<u8>>,
    pub link: Option<Vec<u8>>,
    pub data: Option<Vec<u8>>,
    pub stream: Option<Vec<u8>>,
}

pub struct Edit {
    pub is_after_trailer: bool,
    pub offset: isize,
    pub length: usize,
    pub bytes: Vec<u8>,
}

#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "each is an independent command")]
pub struct Description {
    pub entries: Vec<Entry>,
    pub edits: Vec<Edit>,
    /// The new values, and whether each is for a branch.
    pub updates: Vec<(ObjectId, bool)>,
    pub tips: Option<Vec<ObjectId>>,
    pub max_object_size: u64,
    pub max_inflated_size: u64,
    pub is_compressed: bool,
    pub is_reversed: bool,
    pub has_no_pack: bool,
    pub has_empty_repository: bool,
}

impl Description {
    /// Parses any input. Its names may also be the labels of `stored`.
    pub fn parse(input: &[u8], hash: Hash, stored: &[Object]) -> Self {
        let mut parser = Parser { hash, stored, selected: 0, result: Self::default() };
        for line in input.split(|byte| *byte == b'\n') {
            parser.run(line);
        }
        let mut result = parser.result;
        if let Some(last) = result.entries.last().filter(|_| result.updates.is_empty()) {
            result.updates.push((last.object.id, last.object.kind == Kind::Commit));
        }
        result
    }
}

struct Parser<'a> {
    hash: Hash,
    stored: &'a [Object],
    selected: usize,
    result: Description,
}

impl Parser<'_> {
    /// Returns `None` if the line is invalid.
    fn run(&mut self, line: &[u8]) -> Option<()> {
        let (head, text) = first_word(line);
        let (label, command) = split(head, b'=').unwrap_or((b"", head));
        match command {
            b"blob" => self.add(label, Kind::Blob, text),
            b"tree" => self.add(label, Kind::Tree, text),
            b"commit" => self.add(label, Kind::Commit, text),
            b"tag" => self.add(label, Kind::Tag, text),
            b"on" => {
                let parents = self.ids(text).into_iter().map(|id| format!("parent {id}\n"));
                let lines = ["tree {1}\n", &parents.collect::<Vec<_>>().concat(), "{by}\nm\n"];
                self.add(label, Kind::Commit, lines.concat().as_bytes());
            }
            b"select" => self.selected = self.position(text)?,
            b"omit" => self.entry()?.is_omitted = true,
            b"ofs-delta" | b"ref-delta" => self.store_as_delta(command == b"ofs-delta", text)?,
            b"header" => self.entry()?.raw.header = Some(self.expand(text)),
            b"link" => self.entry()?.raw.link = Some(self.expand(text)),
            b"data" => self.entry()?.raw.data = Some(self.expand(text)),
            b"stream" => self.entry()?.raw.stream = Some(self.expand(text)),
            b"compress" => self.result.is_compressed = true,
            b"reverse" => self.result.is_reversed = true,
            b"no-pack" => self.result.has_no_pack = true,
            b"edit" | b"corrupt" => {
                let (offset, text) = first_word(text);
                let (length, text) = first_word(text);
                self.result.edits.push(Edit {
                    is_after_trailer: command == b"corrupt",
                    offset: number(offset)?,
                    length: number(length)?,
                    bytes: self.expand(text),
                });
            }
            b"branch" | b"ref" => self.result.updates.push((self.id(text)?, command == b"branch")),
            b"tips" => self.result.tips = Some(self.ids(text)),
            b"empty" => self.result.has_empty_repository = true,
            b"limits" => {
                let (object, total) = first_word(text);
                self.result.max_object_size = number(object)?;
                self.result.max_inflated_size = number(total)?;
            }
            _ => return None,
        }
        Some(())
    }

    fn add(&mut self, label: &[u8], kind: Kind, text: &[u8]) {
        let object = Object::new(self.hash, label, kind, self.expand(text));
        self.selected = self.result.entries.len();
        let raw = RawParts::default();
        self.result.entries.push(Entry { object, is_omitted: false, delta: None, raw });
    }

    fn entry(&mut self) -> Option<&mut Entry> {
        self.result.entries.get_mut(self.selected)
    }

    fn store_as_delta(&mut self, by_offset: bool, text: &[u8]) -> Option<()> {
        let (name, text) = first_word(text);
        let base = self.object(name)?.clone();
        let instructions = (!text.is_empty()).then(|| self.expand(text));
        let hash = self.hash;
        let entry = self.entry()?;
        if let Some(instructions) = &instructions {
            let data = apply_leniently(&base.data, instructions);
            entry.object = Object::new(hash, &entry.object.label, base.kind, data);
        }
        entry.delta = Some(Delta { by_offset, base, instructions });
        Some(())
    }

    fn position(&self, name: &[u8]) -> Option<usize> {
        let entries = &self.result.entries;
        match number(name) {
            Some(distance) => entries.len().checked_sub(distance),
            None => entries.iter().position(|entry| !name.is_empty() && entry.object.label == name),
        }
    }

    fn object(&self, name: &[u8]) -> Option<&Object> {
        match self.position(name) {
            Some(position) => Some(&self.result.entries.get(position)?.object),
            None => self.stored.iter().find(|object| !name.is_empty() && object.label == name),
        }
    }

    fn id(&self, name: &[u8]) -> Option<ObjectId> {
        match name {
            b"zero" => Some(self.hash.null()),
            b"missing" => Some(digest(self.hash, name)),
            _ => Some(self.object(name)?.id),
        }
    }

    fn ids(&self, names: &[u8]) -> Vec<ObjectId> {
        names.split(|byte| *byte == b' ').filter_map(|name| self.id(name)).collect()
    }

    fn expand(&self, mut text: &[u8]) -> Vec<u8> {
        let mut output = Vec::new();
        while output.len() < MAX_EXPANSION
            && let Some((first, rest)) = text.split_first()
        {
            if let Some((bytes, rest)) = self.placeholder(text) {
                output.extend(bytes);
                text = rest;
            } else {
                output.push(*first);
                text = rest;
            }
        }
        output
    }

    /// Returns the value of the placeholder or escape that starts `text`, and the remaining text.
    fn placeholder<'a>(&self, text: &'a [u8]) -> Option<(Vec<u8>, &'a [u8])> {
        match text {
            [b'\\', b'n', rest @ ..] => Some((vec![b'\n'], rest)),
            [b'\\', b'0', rest @ ..] => Some((vec![0], rest)),
            [b'\\', b'x', high, low, rest @ ..] => {
                let byte = u8::from_str_radix(str::from_utf8(&[*high, *low]).ok()?, 16).ok()?;
                Some((vec![byte], rest))
            }
            [b'[', rest @ ..] => {
                let (name, rest) = split(rest, b']')?;
                Some((self.id(name)?.as_bytes().to_vec(), rest))
            }
            [b'{', rest @ ..] => {
                let (name, rest) = split(rest, b'}')?;
                if let Some((count, part)) = split(name, b'*') {
                    let count = number::<usize>(count)?;
                    let part = self.expand(part);
                    return Some((part.repeat(count.min(MAX_EXPANSION / (part.len() + 1))), rest));
                }
                let value = match name {
                    b"who" => IDENTITY.to_owned(),
                    b"by" => format!("author {IDENTITY}\ncommitter {IDENTITY}\n"),
                    [b'^', name @ ..] => self.id(name)?.to_string().to_uppercase(),
                    _ => self.id(name)?.to_string(),
                };
                Some((value.into_bytes(), rest))
            }
            _ => None,
        }
    }
}

/// Applies delta instructions as a careless decoder would, so that the rest of the push refers to
/// the object that such a decoder produces.
fn apply_leniently(base: &[u8], instructions: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    let mut bytes = instructions.iter().copied();
    while output.len() < MAX_EXPANSION
        && let Some(opcode) = bytes.next()
    {
        if opcode < 0x80 {
            output.extend(bytes.by_ref().take(opcode.into()));
            continue;
        }
        // The opcode's bits select four bytes of the offset and three of the length.
        let mut operands = 0;
        for bit in (0..7).filter(|bit| opcode & (1 << bit) != 0) {
            operands |= usize::from(bytes.next().unwrap_or(0)) << (8 * bit);
        }
        let length = if operands >> 32 == 0 { 0x1_0000 } else { operands >> 32 };
        output.extend(base.iter().skip(operands & 0xffff_ffff).take(length));
    }
    output
}

pub fn digest(hash: Hash, bytes: &[u8]) -> ObjectId {
    let mut hasher = gix_hash::hasher(hash);
    hasher.update(bytes);
    hasher.try_finalize().unwrap()
}

fn split(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|byte| *byte == separator)?;
    Some((&text[..at], &text[at + 1..]))
}

fn first_word(text: &[u8]) -> (&[u8], &[u8]) {
    split(text, b' ').unwrap_or((text, b""))
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}
