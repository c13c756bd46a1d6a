//! The table of routes, which drives dispatch and the OpenAPI document.

use std::sync::LazyLock;

use axum::http::Method;
use bytes::Bytes;
use percent_encoding::percent_decode_str;

use super::links::full_name;
use super::routes::Route;
use super::{
    archives, commits, contents, edits, forks, grep, lifecycle, merges, objects, openapi, refs,
    repositories, tags, users,
};

pub(super) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let areas = [
        repositories::routes(),
        lifecycle::routes(),
        forks::routes(),
        refs::routes(),
        contents::routes(),
        objects::routes(),
        tags::routes(),
        commits::routes(),
        archives::routes(),
        grep::routes(),
        edits::routes(),
        merges::routes(),
        users::routes(),
        openapi::routes(),
    ];
    areas.into_iter().flatten().collect()
});

/// The OpenAPI document of [`ROUTES`], as JSON.
pub(super) static DOCUMENT: LazyLock<Bytes> =
    LazyLock::new(|| openapi::document(&ROUTES).to_string().into());

pub(super) struct Match {
    pub(super) route: &'static Route,
    /// The name of the repository, or of the owner if the route has no repository.
    pub(super) name: String,
    /// The route's last parameter, decoded. Empty if it has none.
    pub(super) argument: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum NoRoute {
    Path,
    /// Contains the methods that the path has.
    Method(Vec<&'static str>),
}

/// Finds the route for a `path` below the API's base path.
pub(super) fn find(method: &Method, path: &str) -> Result<Match, NoRoute> {
    let decode = |segment: &str| {
        String::from_utf8(percent_decode_str(segment).collect()).map_err(|_| NoRoute::Path)
    };
    let routes: &'static [Route] = &ROUTES;
    let mut allowed = Vec::new();
    for route in routes {
        let Some(captures) = match_path(route, path) else { continue };
        if route.request.method != *method {
            allowed.push(route.request.method.as_str());
            continue;
        }
        let owner = decode(captures.owner)?;
        let name = match captures.repository {
            Some(repository) => full_name(&owner, &decode(repository)?),
            None => owner,
        };
        let argument = percent_decode_str(captures.argument).collect();
        return Ok(Match { route, name, argument });
    }
    Err(if allowed.is_empty() { NoRoute::Path } else { NoRoute::Method(allowed) })
}

/// The parameters in a path, still percent-encoded.
#[derive(Default)]
struct Captures<'a> {
    owner: &'a str,
    repository: Option<&'a str>,
    argument: &'a str,
}

/// Returns the parameters in `path`, if it is one of the route's.
fn match_path<'a>(route: &Route, path: &'a str) -> Option<Captures<'a>> {
    let mut captures = Captures::default();
    let mut rest = path;
    for expected in route.path.split_terminator('/').skip(1) {
        rest = rest.strip_prefix('/')?;
        let (segment, after) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        // The path of a file may start with a slash.
        let is_file_path = matches!(expected, "{path}" | "{dir}") && !rest.is_empty();
        match expected {
            _ if segment.is_empty() && !is_file_path => return None,
            "{owner}" => captures.owner = segment,
            "{repo}" => captures.repository = Some(segment),
            _ if expected.starts_with('{') => {
                captures.argument = rest;
                return Some(captures);
            }
            _ if expected == segment => {}
            _ => return None,
        }
        rest = after;
    }
    matches!(rest, "" | "/").then_some(captures)
}
