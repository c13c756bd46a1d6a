//! Resolves a client's [`ObjectName`] without git.
//!
//! Unlike git, this prefers a branch to a tag of the same name, and knows no syntax but `~N` and
//! `^N`.

use trued_git::refs::RefLister;
use trued_model::fleet::ObjectFormat;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::push::HEAD;
use trued_model::wire::RpcError;
use trued_model::wire::content::{ObjectName, ObjectQuery};

use super::objects::{Resolved, Start, Step};
use super::refs::find_visible;

/// Where a short name is looked up, in this order.
const PREFIXES: [&[u8]; 3] = [b"refs/heads/", b"refs/tags/", b"refs/"];
const MIN_ABBREVIATION_LEN: usize = 7;
const MAX_STEPS: usize = 32;

/// Returns `None` if one of the query's names is invalid or names no visible ref. Blocks.
pub(crate) fn resolve(
    refs: &mut RefLister<'_>,
    hidden: &HiddenRefs,
    format: ObjectFormat,
    query: ObjectQuery<ObjectName>,
) -> Result<Option<ObjectQuery<Resolved>>, RpcError> {
    let resolved: Result<_, Option<RpcError>> = query.try_map(&mut |name| {
        let find = |name: &[u8]| Ok(find_visible(refs, hidden, name)?.and_then(|found| found.id));
        resolve_name(&name.0, format, find).map_err(Some)?.ok_or(None)
    });
    match resolved {
        Ok(query) => Ok(Some(query)),
        Err(None) => Ok(None),
        Err(Some(error)) => Err(error),
    }
}

/// `find` returns the value of `HEAD` or of a full ref name.
fn resolve_name(
    name: &[u8],
    format: ObjectFormat,
    find: impl FnMut(&[u8]) -> Result<Option<String>, RpcError>,
) -> Result<Option<Resolved>, RpcError> {
    // A ref name contains neither character.
    let end = name.iter().position(|byte| b"~^".contains(byte)).unwrap_or(name.len());
    let (start, suffix) = name.split_at(end);
    let Some(steps) = parse_steps(suffix) else { return Ok(None) };
    Ok(resolve_start(start, format, find)?.map(|start| Resolved { start, steps }))
}

fn resolve_start(
    name: &[u8],
    format: ObjectFormat,
    mut find: impl FnMut(&[u8]) -> Result<Option<String>, RpcError>,
) -> Result<Option<Start>, RpcError> {
    let is_hex = name.iter().all(u8::is_ascii_hexdigit);
    let digits = || String::from_utf8_lossy(name).to_ascii_lowercase();
    if is_hex && name.len() == format.hex_len() {
        return Ok(Some(Start::Id(digits())));
    }
    // A full name has no other meaning, or a branch could impersonate a ref that is missing.
    if name == HEAD || name.starts_with(b"refs/") {
        return Ok(find(name)?.map(Start::Ref));
    }
    for prefix in PREFIXES {
        if let Some(id) = find(&[prefix, name].concat())? {
            return Ok(Some(Start::Ref(id)));
        }
    }
    let is_abbreviation = is_hex && (MIN_ABBREVIATION_LEN..format.hex_len()).contains(&name.len());
    Ok(is_abbreviation.then(|| Start::Abbreviation(digits())))
}

fn parse_steps(mut suffix: &[u8]) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    while let Some((operator, rest)) = suffix.split_first() {
        let digit_count = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (digits, rest) = rest.split_at(digit_count);
        let count =
            if digits.is_empty() { 1 } else { str::from_utf8(digits).ok()?.parse().ok()? };
        steps.push(match operator {
            _ if steps.len() == MAX_STEPS => return None,
            b'~' => Step::Ancestor(count),
            b'^' => Step::Parent(count),
            _ => return None,
        });
        suffix = rest;
    }
    Some(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0123456789abcdef0123456789abcdef01234567";

    /// Resolves a name among refs whose values are their own names.
    fn lookup(name: &str) -> Option<Resolved> {
        let like_an_id = format!("refs/heads/{ID}");
        let refs = [
            "HEAD",
            "refs/heads/both",
            "refs/tags/both",
            "refs/tags/v1",
            "refs/heads/abcdef0",
            "refs/heads/refs/heads/missing",
            like_an_id.as_str(),
        ];
        let find = |name: &[u8]| {
            Ok(refs.into_iter().find(|known| known.as_bytes() == name).map(str::to_owned))
        };
        resolve_name(name.as_bytes(), ObjectFormat::Sha1, find).unwrap()
    }

    #[test]
    fn ids_precede_branches_tags_and_abbreviations() {
        for (name, start) in [
            (ID, Start::Id(ID.into())),
            ("HEAD", Start::Ref("HEAD".into())),
            ("both", Start::Ref("refs/heads/both".into())),
            ("tags/both", Start::Ref("refs/tags/both".into())),
            ("refs/tags/both", Start::Ref("refs/tags/both".into())),
            ("v1", Start::Ref("refs/tags/v1".into())),
            ("abcdef0", Start::Ref("refs/heads/abcdef0".into())),
            ("ABCDEF1", Start::Abbreviation("abcdef1".into())),
        ] {
            assert_eq!(lookup(name), Some(Resolved { start, steps: Vec::new() }), "{name}");
        }
    }

    #[test]
    fn only_ancestors_and_parents_may_follow_a_name() {
        let steps = [Step::Ancestor(12), Step::Parent(1), Step::Parent(2), Step::Ancestor(1)];
        assert_eq!(lookup("v1~12^^2~").unwrap().steps, steps);

        let too_many = format!("v1{}", "^".repeat(MAX_STEPS + 1));
        let invalid = ["", "~1", "--x", "v1:a", "v1@{1}", ":/x", "v1^{}", "v1\0", "v1~-1", "v1^!"];
        let unknown = ["abcdef", "refs/heads/missing", "v1~4294967296", too_many.as_str()];
        for name in invalid.into_iter().chain(unknown) {
            assert_eq!(lookup(name), None, "{name:?}");
        }
    }
}
