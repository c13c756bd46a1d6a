//! Reads a patch as people, tools and models write it, and rewrites it for `git apply`.
//!
//! Git skips every line that it does not expect, so a miscounted hunk loses its end in silence.
//! Here, each line is part of a change, is known to carry none, or is refused.

use std::collections::HashSet;

/// Each batch takes a process, which rewrites the index.
const MAX_BATCHES: usize = 250;
const GIT_HEADERS: [&str; 11] = [
    "old mode ",
    "new mode ",
    "new file mode ",
    "deleted file mode ",
    "copy from ",
    "copy to ",
    "rename from ",
    "rename to ",
    "similarity index ",
    "dissimilarity index ",
    "index ",
];
/// What tools write between files.
const SEPARATORS: [&str; 5] =
    ["diff -", "Index: ", "=======", "base-commit: ", "prerequisite-patch-id: "];
/// Outside a hunk, these tell of a change that would be lost.
const LOST_CHANGES: [&str; 9] =
    ["+", "-", "@@", "***", "Only in ", "Binary files ", "Submodule ", "* Unmerged ", "diff --c"];
/// The same, in the header or the message of a mail.
const LOST_IN_MAIL: [&str; 3] =
    ["@@ -", "Content-Transfer-Encoding: base64", "Content-Transfer-Encoding: quoted"];
/// Starts of the IDs of no blob, and of the empty blob in both object formats.
const NO_CONTENT: [&str; 3] = ["0000", "e69d", "473a"];

/// Changes that one `git apply` can make. It reads every file as it was before the batch.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) text: Vec<u8>,
    /// Whether paths start with a directory to strip, such as `a/`.
    pub(super) has_prefix: bool,
    pub(super) totals: Totals,
}

/// How much a patch changes. Binary files have no lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) files: usize,
    pub(super) added: usize,
    pub(super) removed: usize,
}

impl Totals {
    pub(super) const fn add_file(&mut self, added: usize, removed: usize) {
        self.files += 1;
        self.added += added;
        self.removed += removed;
    }
}

/// Returns the batches to apply in order, or a message that names the line in doubt.
pub(super) fn parse(patch: &[u8]) -> Result<Vec<Batch>, String> {
    let mut reader = Reader { rest: patch, number: 1, is_mail: false };
    let mut batches = Batches::default();
    let mut place = Place::Prose;
    while let Some(line) = reader.peek() {
        if line.starts_with(b"diff --git ") || reader.is_at_paths() {
            batches.add(&reader.file()?);
            place = Place::AfterFile;
        } else if starts_mail(line) {
            reader.is_mail = true;
            batches.is_open = false;
            place = Place::Message;
            reader.advance();
        } else {
            place = place.after(line, reader.is_mail).ok_or_else(|| {
                reader.doubt("is in no hunk; each line of a hunk starts with a space, + or -")
            })?;
            reader.advance();
        }
        if batches.all.len() > MAX_BATCHES {
            return Err(format!("a series may have {MAX_BATCHES} commits"));
        }
    }
    if batches.all.is_empty() {
        return Err("it has no line `diff --git`, and no lines `---` and `+++`".to_owned());
    }
    Ok(batches.all)
}

/// Decides which lines may stand outside a file's change.
#[derive(Debug, Clone, Copy)]
enum Place {
    Prose,
    Message,
    /// Text here may be a line of the hunk that has lost its first character.
    AfterFile,
}

impl Place {
    fn after(self, line: &[u8], is_mail: bool) -> Option<Self> {
        let is_lost = starts_with_any(line, &LOST_CHANGES);
        match self {
            Self::Message => (!starts_with_any(line, &LOST_IN_MAIL)).then_some(self),
            Self::Prose => (!is_lost || line.trim_ascii() == b"---").then_some(self),
            Self::AfterFile if line.starts_with(b"```") || (is_mail && line == b"-- \n") => {
                Some(Self::Prose)
            }
            Self::AfterFile => {
                (is_blank(line) || (!is_lost && starts_with_any(line, &SEPARATORS))).then_some(self)
            }
        }
    }
}

#[derive(Default)]
struct Batches<'a> {
    all: Vec<Batch>,
    /// Whether the last batch can take more files.
    is_open: bool,
    /// The paths that it changes in place, and those that it renames or copies to.
    changed: HashSet<&'a [u8]>,
    targets: HashSet<&'a [u8]>,
}

impl<'a> Batches<'a> {
    fn add(&mut self, file: &FileChange<'a>) {
        let has_prefix = file.has_prefix();
        let path = file.path(has_prefix);
        // One diff has a path twice only around a copy, or a rewrite that `-B` has broken up.
        let is_rewrite = file.header("dissimilarity ").is_some();
        let needs_result = match file.header("rename from ") {
            Some(source) => self.changed.contains(unquoted(source)),
            None => self.changed.contains(path) || self.targets.contains(path),
        };
        let last = self.all.last_mut().filter(|last| last.has_prefix == has_prefix);
        if let Some(last) = last.filter(|_| self.is_open && !needs_result) {
            last.text.extend(&file.text);
            last.totals.add_file(file.added, file.removed);
        } else {
            let totals = Totals { files: 1, added: file.added, removed: file.removed };
            self.all.push(Batch { text: file.text.clone(), has_prefix, totals });
            self.is_open = true;
            self.changed.clear();
            self.targets.clear();
        }
        let is_target = is_rewrite || file.moved().is_some();
        if is_target { &mut self.targets } else { &mut self.changed }.insert(path);
    }
}

struct FileChange<'a> {
    headers: Vec<&'a [u8]>,
    text: Vec<u8>,
    added: usize,
    removed: usize,
}

impl<'a> FileChange<'a> {
    fn header(&self, start: &str) -> Option<&'a [u8]> {
        let value = self.headers.iter().find_map(|line| line.strip_prefix(start.as_bytes()))?;
        value.split(|byte| b"\t\r\n".contains(byte)).next()
    }

    /// Returns the source and the target of a rename or a copy.
    fn moved(&self) -> Option<[&'a [u8]; 2]> {
        let source = self.header("rename from ").or_else(|| self.header("copy from "))?;
        Some([source, self.header("rename to ").or_else(|| self.header("copy to "))?])
    }

    /// Returns the paths after `+++` and `---` that name a file.
    fn named(&self) -> impl Iterator<Item = &'a [u8]> {
        let paths = [self.header("+++ "), self.header("--- ")].into_iter().flatten();
        paths.map(unquoted).filter(|path| *path != b"/dev/null")
    }

    /// Git assumes a prefix, and would create `src/new` as `new`.
    fn has_prefix(&self) -> bool {
        if let Some(both) = self.header("diff --git ") {
            let bare = self.moved().unwrap_or([&both[..both.len() / 2]; 2]);
            return both != bare.join(&b' ');
        }
        let tops: Vec<_> = self.named().map(|path| Some(split_top(path)?.0)).collect();
        match tops[..] {
            [Some(new), Some(old)] if new != old => true,
            [Some(top), ..] => matches!(top, b"a" | b"b" | b"."),
            _ => false,
        }
    }

    /// Returns the path that the change writes or deletes, with git's escapes.
    fn path(&self, has_prefix: bool) -> &'a [u8] {
        if let Some([_, target]) = self.moved() {
            return unquoted(target);
        }
        let both = self.header("diff --git ").unwrap_or_default();
        let path = self.named().next().unwrap_or_else(|| unquoted(&both[..both.len() / 2]));
        split_top(path).filter(|_| has_prefix).map_or(path, |(_, below)| below)
    }

    /// Whether the headers alone are the whole change.
    fn needs_no_hunk(&self) -> bool {
        let keeps_content = match self.header("index ") {
            Some(ids) => (ids.split(|byte| *byte == b'.'))
                .all(|id| id.is_empty() || starts_with_any(id, &NO_CONTENT)),
            None => self.moved().is_some() || self.header("new mode ").is_some(),
        };
        keeps_content
            && self.header("--- ").is_none()
            && self.header("similarity index ").is_none_or(|share| share == b"100%")
    }
}

#[derive(Clone, Copy)]
struct Reader<'a> {
    rest: &'a [u8],
    /// The number of the first line of `rest`.
    number: usize,
    is_mail: bool,
}

impl<'a> Reader<'a> {
    fn lines(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.rest.split_inclusive(|byte| *byte == b'\n')
    }

    fn peek(&self) -> Option<&'a [u8]> {
        self.lines().next()
    }

    fn advance(&mut self) {
        self.rest = &self.rest[self.peek().map_or(0, <[u8]>::len)..];
        self.number += 1;
    }

    fn take_if(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<&'a [u8]> {
        let line = self.peek().filter(|line| is_wanted(line))?;
        self.advance();
        Some(line)
    }

    fn doubt(&self, reason: &str) -> String {
        format!("line {} {reason}", self.number)
    }

    fn is_at_paths(&self) -> bool {
        let mut lines = self.lines();
        let mut has = |start: &[u8]| lines.next().is_some_and(|line| line.starts_with(start));
        has(b"--- ") && has(b"+++ ") && has(b"@@")
    }

    fn file(&mut self) -> Result<FileChange<'a>, String> {
        let start = *self;
        let mut headers = Vec::from_iter(self.take_if(|line| line.starts_with(b"diff --git ")));
        while let Some(line) = self.take_if(|line| starts_with_any(line, &GIT_HEADERS)) {
            headers.push(line);
        }
        headers.extend(self.take_if(|line| line.starts_with(b"--- ")));
        headers.extend(self.take_if(|line| line.starts_with(b"+++ ")));
        let mut file = FileChange { text: headers.concat(), headers, added: 0, removed: 0 };
        let header_len = file.text.len();
        // The last path or mode may have been cut off.
        let is_whole = file.text.ends_with(b"\n");

        if self.take_if(|line| line == b"GIT binary patch\n").is_some() {
            self.binary(&mut file.text);
        } else if let Some(line) = self.take_if(|line| line.starts_with(b"Binary files ")) {
            // Git applies this if the repository has the blob that `index` names.
            push_line(&mut file.text, line);
        }
        let creates =
            file.header("--- ") == Some(b"/dev/null") || file.header("new file ").is_some();
        while self.peek().is_some_and(|line| line.starts_with(b"@@")) {
            self.hunk(creates, &mut file)?;
        }
        if !is_whole || (file.text.len() == header_len && !file.needs_no_hunk()) {
            return Err(start.doubt("starts a change that has no hunk, and may be cut off"));
        }
        Ok(file)
    }

    /// Git checks the data against the IDs in `index`.
    fn binary(&mut self, text: &mut Vec<u8>) {
        text.extend(b"GIT binary patch\n");
        let is_data = |line: &[u8]| line[0].is_ascii_alphabetic() && !line.contains(&b' ');
        for _forward_and_reverse in 0..2 {
            let is_size = |line: &[u8]| starts_with_any(line, &["literal ", "delta "]);
            let Some(size) = self.take_if(is_size) else { return };
            push_line(text, size);
            while let Some(line) = self.take_if(is_data) {
                push_line(text, line);
            }
            self.take_if(is_blank);
            text.push(b'\n');
        }
    }

    fn hunk(&mut self, creates: bool, file: &mut FileChange<'a>) -> Result<(), String> {
        let start = *self;
        let header = self.peek().unwrap_or_default();
        let [old, new] = parse_ranges(header)
            .ok_or_else(|| self.doubt("is not a hunk header such as `@@ -1,3 +1,4 @@`"))?;
        self.advance();

        let mut body = Body::default();
        while let Some(line) = self.peek() {
            let is_full = body.old >= old.count && body.new >= new.count;
            let is_next = || self.is_at_paths() || (self.is_mail && line == b"-- \n");
            if (is_full && is_next()) || !(b" +-\\".contains(&line[0]) || is_blank(line)) {
                break;
            }
            // Git compares the other lines with the file.
            if line[0] == b'+' && !line.ends_with(b"\n") {
                return Err(self.doubt("does not end with a newline, and may be cut off"));
            }
            body.push(line);
            self.advance();
        }
        body.trim_blank_lines(old, new);

        if body.old < old.count || body.new < new.count {
            return Err(start.doubt(&format!(
                "promises {} old and {} new lines, but its hunk has {} and {}, and may be cut off",
                old.count, new.count, body.old, body.new
            )));
        }
        // Git would look for such a hunk only at the end of the file.
        if body.context == 0 && !creates && old.start > usize::from(body.old > 0) {
            return Err(start.doubt("starts a hunk without context, whose place is uncertain"));
        }
        if body.old == 0 && header.ends_with(b"\r\n") {
            return Err(start.doubt("ends with CR LF, so the file's own line ends are uncertain"));
        }
        let old_start = if creates { 0 } else { old.start };
        let header = format!("@@ -{old_start},{} +{},{} @@\n", body.old, new.start, body.new);
        file.added += body.new - body.context;
        file.removed += body.old - body.context;
        file.text.extend(header.bytes().chain(body.text));
        Ok(())
    }
}

/// The lines of a hunk, and how many of each kind it has.
#[derive(Default)]
struct Body {
    text: Vec<u8>,
    old: usize,
    new: usize,
    context: usize,
}

impl Body {
    fn push(&mut self, line: &[u8]) {
        let is_context = !b"+-\\".contains(&line[0]);
        self.old += usize::from(is_context || line[0] == b'-');
        self.new += usize::from(is_context || line[0] == b'+');
        self.context += usize::from(is_context);
        push_line(&mut self.text, line);
    }

    /// An empty line is context that has lost its space, unless the hunk is complete without it.
    fn trim_blank_lines(&mut self, old: Range, new: Range) {
        while self.old > old.count && self.new > new.count && self.text.ends_with(b"\n\n") {
            self.text.pop();
            self.old -= 1;
            self.new -= 1;
            self.context -= 1;
        }
    }
}

#[derive(Clone, Copy)]
struct Range {
    start: usize,
    count: usize,
}

fn parse_ranges(header: &[u8]) -> Option<[Range; 2]> {
    let mut words = header.strip_prefix(b"@@ ")?.trim_ascii().split(|byte| *byte == b' ');
    let mut range = |sign: char| {
        let range = str::from_utf8(words.next()?).ok()?.strip_prefix(sign)?;
        let (start, count) = range.split_once(',').unwrap_or((range, "1"));
        Some(Range { start: start.parse().ok()?, count: count.parse().ok()? })
    };
    Some([range('-')?, range('+')?])
}

fn starts_mail(line: &[u8]) -> bool {
    let id = line.strip_prefix(b"From ").and_then(|rest| rest.get(..40));
    id.is_some_and(|id| id.iter().all(u8::is_ascii_hexdigit)) || line.starts_with(b"Subject: [")
}

fn starts_with_any(line: &[u8], starts: &[&str]) -> bool {
    starts.iter().any(|start| line.starts_with(start.as_bytes()))
}

fn is_blank(line: &[u8]) -> bool {
    line == b"\n"
}

fn unquoted(path: &[u8]) -> &[u8] {
    path.strip_prefix(b"\"").and_then(|path| path.strip_suffix(b"\"")).unwrap_or(path)
}

fn split_top(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = path.iter().position(|byte| *byte == b'/')?;
    Some((&path[..slash], &path[slash + 1..]))
}

fn push_line(text: &mut Vec<u8>, line: &[u8]) {
    text.extend(line);
    if !line.ends_with(b"\n") {
        text.push(b'\n');
    }
}
