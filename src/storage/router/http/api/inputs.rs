//! Refuses input that a route would ignore, so that no request succeeds with another meaning.
//!
//! A write takes only what its [`RequestSpec`] declares. One of GitHub's reads also takes query
//! parameters that GitHub does not define, because a cache buster can have any name.

use std::collections::BTreeMap;
use std::fmt;

use axum::http::{Method, header};
use percent_encoding::percent_decode_str;
use serde::Deserializer as _;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;
use trued_model::wire::content::GitBytes;

use super::request::{ApiRequest, Media};
use crate::service::{ContentError, GitError};

/// The only precondition on a ref.
pub(super) const EXPECTED_HEAD: &str = "expected_head";
/// Decap CMS adds this query parameter to writes too.
const CACHE_BUSTER: &str = "ts";
pub(super) const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
const MAX_KEY_BYTES: usize = 255;

/// What a request to one route may contain.
pub(super) struct RequestSpec {
    /// The OpenAPI `operationId`.
    pub(super) id: &'static str,
    pub(super) method: Method,
    /// Whether it takes `Idempotency-Key`.
    pub(super) is_keyed: bool,
    /// The names of the query parameters.
    pub(super) query: &'static [&'static str],
    /// Those of them that may have several values.
    pub(super) repeated: &'static [&'static str],
    /// GitHub's other query parameters, each with the one value that describes what the route does.
    pub(super) fixed: &'static [(&'static str, &'static str)],
    /// The names of the body's fields.
    pub(super) fields: Vec<String>,
    /// Other fields that the body may have.
    pub(super) tolerated: Vec<(&'static str, Tolerated)>,
    pub(super) serves_diff: bool,
    /// Whether it refuses the query parameters that it does not know.
    pub(super) is_strict: bool,
}

impl RequestSpec {
    /// Declares no parameters and no fields.
    pub(super) fn new(method: Method) -> Self {
        Self {
            is_strict: method != Method::GET,
            id: "",
            method,
            is_keyed: false,
            query: &[],
            repeated: &[],
            fixed: &[],
            fields: Vec::new(),
            tolerated: Vec::new(),
            serves_diff: false,
        }
    }
}

/// The values with which a field is accepted, although it has no effect.
#[derive(Clone, Copy)]
pub(super) enum Tolerated {
    Any,
    False,
    EmptyText,
}

/// Features of a GitHub repository that are always off here, so turning them off changes nothing.
pub(super) const FORGE_SETTINGS: &[(&str, Tolerated)] = &[
    ("archived", Tolerated::False),
    ("has_downloads", Tolerated::False),
    ("has_issues", Tolerated::False),
    ("has_projects", Tolerated::False),
    ("has_pull_requests", Tolerated::False),
    ("has_wiki", Tolerated::False),
    ("is_template", Tolerated::False),
    ("web_commit_signoff_required", Tolerated::False),
];

/// What clients send for a new repository unasked. GitHub's defaults mean the same as no field.
pub(super) const CREATION_DEFAULTS: &[(&str, Tolerated)] = &[
    ("gitignore_template", Tolerated::EmptyText),
    ("has_downloads", Tolerated::Any),
    ("has_issues", Tolerated::Any),
    ("has_projects", Tolerated::Any),
    ("has_wiki", Tolerated::Any),
    ("homepage", Tolerated::Any),
    ("license_template", Tolerated::EmptyText),
];

fn unsupported(kind: &str, name: &str) -> String {
    format!("this route does not support the {kind} `{name:.64}`; omit it")
}

/// Checks everything but the body.
pub(super) fn check(spec: &RequestSpec, request: &ApiRequest) -> Result<(), ContentError> {
    let refusal = header_refusal(spec, request).or_else(|| query_refusal(spec, request));
    refusal.map(ContentError::Invalid).map_or(Ok(()), Err)
}

fn header_refusal(spec: &RequestSpec, request: &ApiRequest) -> Option<String> {
    match request.media() {
        Media::Unsupported => {
            return Some("the patch and html media types are not supported; request JSON".into());
        }
        Media::Diff if !spec.serves_diff => {
            return Some("only a commit and a comparison have a diff; request JSON".into());
        }
        _ => {}
    }
    let of_write = (spec.method != Method::GET).then_some(header::IF_NONE_MATCH);
    let mut conditions =
        [header::IF_MATCH, header::IF_UNMODIFIED_SINCE].into_iter().chain(of_write);
    let name = conditions.find(|name| request.headers.contains_key(name))?;
    Some(format!("the header {name} is not supported; a conditional write takes {EXPECTED_HEAD}"))
}

fn query_refusal(spec: &RequestSpec, request: &ApiRequest) -> Option<String> {
    let mut seen = BTreeMap::new();
    for (spelling, value) in request.pairs() {
        let name = percent_decode_str(spelling).decode_utf8_lossy();
        if let Some((_, only)) = spec.fixed.iter().find(|(fixed, _)| *fixed == name) {
            if !value.is_empty() && only.is_empty() {
                return Some(unsupported("parameter", &name));
            }
            if !value.is_empty() && value != *only {
                return Some(format!("this route supports only {name}={only}"));
            }
        } else if spec.query.contains(&&*name) {
            // Handlers look for the plain name, and read one value.
            let differs = seen.insert(spelling, value).is_some_and(|old| old != value);
            if name != spelling || (differs && !spec.repeated.contains(&spelling)) {
                return Some(format!("give the parameter `{name}` once, with exactly that name"));
            }
        } else if spec.is_strict && name != CACHE_BUSTER {
            return Some(unsupported("parameter", &name));
        }
    }
    None
}

pub(super) fn idempotency_key(request: &ApiRequest) -> Result<Option<&[u8]>, ContentError> {
    let values: Vec<_> = request.headers.get_all(IDEMPOTENCY_KEY).iter().collect();
    match values[..] {
        [] => Ok(None),
        [key] if (1..=MAX_KEY_BYTES).contains(&key.len()) => Ok(Some(key.as_bytes())),
        _ => Err(ContentError::Invalid(format!(
            "give one {IDEMPOTENCY_KEY}, of 1 to {MAX_KEY_BYTES} bytes"
        ))),
    }
}

/// Returns the query without what differs between the tries of one request.
pub(super) fn meaningful_query(request: &ApiRequest) -> String {
    let pairs = request.pairs().filter(|(name, _)| *name != CACHE_BUSTER);
    pairs.flat_map(|(name, value)| [name, "=", value, "&"]).collect()
}

/// Parses the body of a request. An empty one counts as an object without fields.
pub(super) fn parse_body<T: DeserializeOwned>(
    spec: &RequestSpec,
    json: &[u8],
) -> Result<T, ContentError> {
    let json = if json.is_empty() { b"{}".as_slice() } else { json };
    let mut checker = serde_json::Deserializer::from_slice(json);
    let outcome = checker.deserialize_map(FieldCheck(spec));
    outcome.and_then(|()| checker.end()).map_err(|error| body_error("request", &error))?;
    let mut parser = serde_json::Deserializer::from_slice(json);
    serde_path_to_error::deserialize(&mut parser).map_err(|error| {
        let subject = match error.path().iter().next() {
            Some(_) => format!("field `{}`", error.path()),
            None => "request".to_owned(),
        };
        body_error(&subject, error.inner())
    })
}

/// Gives a position only for bad syntax, because a client's library usually writes the JSON.
fn body_error(subject: &str, error: &serde_json::Error) -> ContentError {
    if !error.is_data() {
        return GitError::InvalidRequest(format!("the body is not valid JSON: {error}")).into();
    }
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    let reason = text.strip_suffix(&position).unwrap_or(&text);
    ContentError::Invalid(match reason.strip_prefix("unknown variant") {
        Some(rest) => format!("invalid {subject}: unsupported value{rest}"),
        None => format!("invalid {subject}: {reason}"),
    })
}

/// Checks the fields of a JSON object, without keeping its values.
struct FieldCheck<'a>(&'a RequestSpec);

impl<'de> Visitor<'de> for FieldCheck<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let Self(spec) = self;
        while let Some(name) = fields.next_key::<String>()? {
            // Octokit sends the parameters of a `DELETE` in its body.
            let is_declared = spec.fields.contains(&name)
                || (spec.method == Method::DELETE && spec.query.contains(&name.as_str()));
            let tolerated = spec.tolerated.iter().find(|(field, _)| *field == name);
            let is_refused = match (is_declared, tolerated) {
                (true, _) | (_, Some((_, Tolerated::Any))) => {
                    fields.next_value::<IgnoredAny>()?;
                    false
                }
                (_, Some((_, Tolerated::False))) => {
                    fields.next_value::<Option<bool>>()? == Some(true)
                }
                (_, Some((_, Tolerated::EmptyText))) => {
                    fields.next_value::<Option<Value>>()?.is_some_and(|value| value != "")
                }
                // Null means absent: go-github deletes a file with `"content": null`.
                (_, None) => fields.next_value::<Option<IgnoredAny>>()?.is_some(),
            };
            if is_refused {
                return Err(A::Error::custom(unsupported("field", &name)));
            }
        }
        Ok(())
    }
}

/// Returns the short name of a branch that a field gives by its short or full name.
pub(super) fn branch(name: String) -> Result<GitBytes, ContentError> {
    match name.strip_prefix("refs/heads/") {
        Some(short) => Ok(short.into()),
        None if name.starts_with("refs/") => {
            Err(ContentError::Invalid(format!("{name:.64} is not a branch")))
        }
        None => Ok(GitBytes(name.into_bytes())),
    }
}

/// Returns a value that may be in the query or in the body. An empty one is kept, so that it is
/// refused and does not, for example, make a write unconditional.
pub(super) fn query_or_body(
    request: &ApiRequest,
    name: &str,
    in_body: Option<String>,
) -> Result<Option<String>, ContentError> {
    let in_query = request.has(name).then(|| request.text(name).unwrap_or_default());
    if in_body.is_some() && in_query.is_some() && in_body != in_query {
        return Err(ContentError::Invalid(format!(
            "{name} differs between the query and the body"
        )));
    }
    Ok(in_body.or(in_query))
}

/// Resolves `.`, `..` and repeated slashes, as git does in a pathspec.
pub(super) fn path(path: Vec<u8>) -> Result<GitBytes, ContentError> {
    let outside = || ContentError::Invalid("path is outside the repository".to_owned());
    GitBytes(path).normalize().ok_or_else(outside)
}
