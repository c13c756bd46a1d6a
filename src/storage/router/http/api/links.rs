//! The absolute URLs in responses.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use percent_encoding::{AsciiSet, PercentEncode, percent_encode};
use serde::{Serialize, Serializer};
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::Schema;
use utoipa::{PartialSchema, ToSchema};

use super::BASE_PATH;
use crate::target::NAME_ESCAPES;

/// Stands for the owner of a name with one segment. No repository name contains it.
const NO_OWNER: &str = "@";
const SEGMENT_ESCAPES: &AsciiSet = &NAME_ESCAPES.add(b'/').remove(b'@');

/// Escapes everything that is special in a URL, except slashes.
pub(super) fn escape(path: &[u8]) -> PercentEncode<'_> {
    percent_encode(path, NAME_ESCAPES)
}

fn escape_segment(segment: &str) -> PercentEncode<'_> {
    percent_encode(segment.as_bytes(), SEGMENT_ESCAPES)
}

/// Splits a repository's name into the owner and the rest.
pub(super) fn split_name(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or((NO_OWNER, name))
}

/// The inverse of [`split_name`].
pub(super) fn full_name(owner: &str, name: &str) -> String {
    if owner == NO_OWNER { name.to_owned() } else { format!("{owner}/{name}") }
}

/// A URL. A response may have 100,000 of them, so they share the parts whose length the client
/// chooses. A clone copies no text.
#[derive(Debug, Clone)]
pub(super) struct Link {
    base: Arc<str>,
    path: Arc<str>,
    query: Option<Arc<str>>,
}

impl Link {
    fn new(base: String) -> Self {
        Self { base: base.into(), path: Arc::default(), query: None }
    }

    pub(super) fn root(base_url: &str) -> Self {
        Self::new(format!("{base_url}{BASE_PATH}"))
    }

    pub(super) fn owner(base_url: &str, owner: &str) -> Self {
        Self::new(format!("{base_url}{BASE_PATH}/orgs/{}", escape_segment(owner)))
    }

    /// Returns the URL of the repository `name`.
    pub(super) fn repository(base_url: &str, name: &str) -> Self {
        let (owner, rest) = split_name(name);
        let owner = escape_segment(owner);
        Self::new(format!("{base_url}{BASE_PATH}/repos/{owner}/{}", escape_segment(rest)))
    }

    /// Returns the URL of a route of the same repository.
    pub(super) fn join(&self, route: &str, argument: impl AsRef<[u8]>) -> Self {
        let path = ["/", route, "/", &Cow::from(escape(argument.as_ref()))].concat();
        Self { base: Arc::clone(&self.base), path: path.into(), query: None }
    }

    /// `query` is already escaped.
    pub(super) fn with_query(self, query: Option<Arc<str>>) -> Self {
        Self { query, ..self }
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.base)?;
        f.write_str(&self.path)?;
        self.query.as_ref().map_or(Ok(()), |query| write!(f, "?{query}"))
    }
}

impl Serialize for Link {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl PartialSchema for Link {
    fn schema() -> RefOr<Schema> {
        <String as PartialSchema>::schema()
    }
}

impl ToSchema for Link {}

/// An object, and where to read it.
#[derive(Serialize, ToSchema)]
pub(super) struct ObjectLink {
    sha: String,
    pub(super) url: Link,
}

impl ObjectLink {
    pub(super) fn new(repository: &Link, route: &str, sha: String) -> Self {
        Self { url: repository.join(route, &sha), sha }
    }
}
