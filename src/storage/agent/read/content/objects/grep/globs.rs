//! Translates the globs of `rg --glob` to git's pathspecs.

use trued_model::wire::content::{GitBytes, Search};

/// Git compares every path with each.
const MAX_GLOBS: usize = 256;

/// Git reads no other magic after these, and reports no path as invalid.
const INCLUDE: &[u8] = b":(top,glob)";
const EXCLUDE: &[u8] = b":(top,glob,exclude)";

pub(super) fn pathspecs(search: &Search) -> Result<Vec<Vec<u8>>, String> {
    let included = search.included.iter().map(|glob| match glob.0.strip_prefix(b"!") {
        Some(negated) => (negated, EXCLUDE),
        None => (glob.0.as_slice(), INCLUDE),
    });
    let excluded = search.excluded.iter().map(|glob| (glob.0.as_slice(), EXCLUDE));
    let mut room = MAX_GLOBS;
    let mut pathspecs = Vec::new();
    for (glob, magic) in included.chain(excluded) {
        let invalid = |why| format!("invalid glob {}: {why}", String::from_utf8_lossy(glob));
        // As in ripgrep, a slash in any alternative anchors all.
        let is_anchored = glob.strip_suffix(b"/").unwrap_or(glob).contains(&b'/');
        let mut pending = vec![glob.to_vec()];
        while let Some(next) = pending.pop() {
            let alternatives = expand_braces(&next).map_err(invalid)?;
            if alternatives.is_empty() {
                room = room.checked_sub(1).ok_or_else(|| invalid("too many alternatives"))?;
                let patterns = patterns(&next, is_anchored, magic == EXCLUDE);
                let patterns = patterns.ok_or_else(|| invalid("it is outside the repository"))?;
                pathspecs.extend(patterns.iter().map(|pattern| [magic, pattern].concat()));
            }
            pending.extend(alternatives);
            if pending.len() > room {
                return Err(invalid("too many alternatives"));
            }
        }
    }
    Ok(pathspecs)
}

fn patterns(glob: &[u8], is_anchored: bool, is_excluded: bool) -> Option<Vec<Vec<u8>>> {
    let mut components = Vec::new();
    for component in GitBytes(glob.to_vec()).normalize()?.0.split(|byte| *byte == b'/') {
        // Git lets the `**` in `a**` match a slash.
        let mut component = component.to_vec();
        if component != b"**" {
            component.dedup_by(|next, last| *next == b'*' && *last == b'*');
        }
        components.push(component);
    }
    let path = components.join(&b'/');
    if path.is_empty() {
        return Some(vec![b"**".to_vec()]);
    }
    let file = if is_anchored { path.clone() } else { [b"**/", &path[..]].concat() };
    let below = [&file[..], b"/**"].concat();
    Some(match (glob.ends_with(b"/"), is_excluded) {
        (true, _) => vec![below],
        (false, true) => vec![file, below],
        // Without a wildcard, `path` also selects the directory of that name at the root.
        (false, false) => vec![file, path],
    })
}

/// Returns a glob for each alternative in the first braces, or nothing if there are none.
fn expand_braces(glob: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    // The positions of the opening brace and of its own commas.
    let mut marks = Vec::new();
    let mut depth = 0;
    let mut bytes = glob.iter().enumerate().peekable();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next().ok_or("it ends with a backslash")?,
            b'[' => {
                // The first member of a class may be `]`.
                bytes.next_if(|(_, byte)| b"!^".contains(byte));
                bytes.next();
                bytes.find(|(_, byte)| **byte == b']').ok_or("a [ is not closed")?;
            }
            b'{' => {
                marks.extend((depth == 0).then_some(at));
                depth += 1;
            }
            b',' if depth == 1 => marks.push(at),
            b'}' if depth == 1 => {
                marks.push(at);
                let expand = |ends: &[usize]| {
                    [&glob[..marks[0]], &glob[ends[0] + 1..ends[1]], &glob[at + 1..]].concat()
                };
                return Ok(marks.windows(2).map(expand).collect());
            }
            b'}' if depth > 1 => depth -= 1,
            _ => {}
        }
    }
    if depth == 0 { Ok(Vec::new()) } else { Err("a { is not closed") }
}
