//! Refuses a precondition that a write would not honor, because ignoring it could lose an update.

use std::fmt;

use percent_encoding::percent_decode_str;
use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::context::parse_json;
use super::request::ApiRequest;
use crate::service::ContentError;

/// The only precondition on a ref.
pub(super) const EXPECTED_HEAD: &str = "expected_head";
const PREFIX: &[u8] = b"expected";

fn is_precondition(name: &str) -> bool {
    name.as_bytes().get(..PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

fn refusal(name: &str) -> String {
    format!(
        "{name:.64} is not supported here: a write to an existing ref takes one {EXPECTED_HEAD}, \
         in its body or in the query of a DELETE"
    )
}

/// `known` contains the route's query parameters.
pub(super) fn check_query(request: &ApiRequest, known: &[&str]) -> Result<(), ContentError> {
    let mut is_repeated = false;
    for (name, _) in request.pairs() {
        if is_precondition(&percent_decode_str(name).decode_utf8_lossy()) {
            if is_repeated || !known.contains(&name) {
                return Err(ContentError::Invalid(refusal(name)));
            }
            is_repeated = true;
        }
    }
    Ok(())
}

/// `is_conditional` says whether the route honors [`EXPECTED_HEAD`].
pub(super) fn check_body(json: &[u8], is_conditional: bool) -> Result<(), ContentError> {
    let Fields { has_expected_head } = parse_json(json)?;
    if has_expected_head && !is_conditional {
        return Err(ContentError::Invalid(refusal(EXPECTED_HEAD)));
    }
    Ok(())
}

/// Returns the precondition of a `DELETE`, given that in its body. An empty value is kept, so that
/// it is refused and does not make the write unconditional.
pub(super) fn of_deletion(
    request: &ApiRequest,
    in_body: Option<String>,
) -> Result<Option<String>, ContentError> {
    let in_query =
        request.has(EXPECTED_HEAD).then(|| request.text(EXPECTED_HEAD).unwrap_or_default());
    if in_body.is_some() && in_query.is_some() && in_body != in_query {
        let message = format!("{EXPECTED_HEAD} differs between the query and the body");
        return Err(ContentError::Invalid(message));
    }
    Ok(in_body.or(in_query))
}

/// Reads the names in a JSON object, without keeping its values.
struct Fields {
    has_expected_head: bool,
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self { has_expected_head: false })
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((name, _)) = fields.next_entry::<String, IgnoredAny>()? {
            if name == EXPECTED_HEAD {
                self.has_expected_head = true;
            } else if is_precondition(&name) {
                return Err(A::Error::custom(refusal(&name)));
            }
        }
        Ok(self)
    }
}
