//! The table of routes, which drives dispatch and the OpenAPI document.

use std::sync::LazyLock;

use axum::http::Method;
use futures::future::BoxFuture;
use percent_encoding::percent_decode_str;
use utoipa::ToSchema;

use super::context::Context;
use super::inputs::Tolerated;
use super::links::full_name;
use super::reply::Reply;
use super::schemas::{self, Describe};
use super::{
    archives, commits, contents, edits, forks, objects, openapi, refs, repositories, tags, users,
};
use crate::authorize::Access;
use crate::service::ContentError;

pub(super) const REPOSITORY_PATH: &str = "/repos/{owner}/{repo}";

pub(super) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let areas = [
        repositories::routes(),
        forks::routes(),
        refs::routes(),
        contents::routes(),
        objects::routes(),
        tags::routes(),
        commits::routes(),
        archives::routes(),
        edits::routes(),
        users::routes(),
        openapi::routes(),
    ];
    areas.into_iter().flatten().collect()
});

type Handler = fn(Context) -> BoxFuture<'static, Result<Reply, ContentError>>;

#[derive(Clone, Copy)]
pub(super) enum Action {
    /// An operation on an existing repository.
    Repository(Access, Handler),
    CreateRepository,
    ListRepositories,
    ShowOwner,
    ShowUser,
    ShowRoot,
    ShowDocument,
}

pub(super) struct Route {
    pub(super) method: Method,
    /// `{owner}` and `{repo}` match one segment. Any other parameter matches the rest of the path.
    pub(super) path: String,
    pub(super) action: Action,
    /// The OpenAPI `operationId`.
    pub(super) id: &'static str,
    pub(super) summary: &'static str,
    /// The names of the query parameters.
    pub(super) query: &'static [&'static str],
    /// GitHub's other query parameters, each with the one value that describes what the route does.
    pub(super) fixed: &'static [(&'static str, &'static str)],
    pub(super) body: Option<Describe>,
    /// The names of the body's fields.
    pub(super) fields: Vec<String>,
    /// Other fields that the body may have.
    pub(super) tolerated: Vec<(&'static str, Tolerated)>,
    /// A status may have several forms.
    pub(super) responses: Vec<(u16, Payload)>,
}

/// The body of a successful response.
#[derive(Clone, Copy)]
pub(super) enum Payload {
    Empty,
    Json(Describe),
    /// Contains the media type.
    Bytes(&'static str),
}

impl Route {
    pub(super) fn new(method: Method, path: &str, action: Action) -> Self {
        Self {
            method,
            path: path.to_owned(),
            action,
            id: "",
            summary: "",
            query: &[],
            fixed: &[],
            body: None,
            fields: Vec::new(),
            tolerated: Vec::new(),
            responses: Vec::new(),
        }
    }

    /// Declares a read of a repository. `path` follows the repository's own.
    pub(super) fn read(path: &str, handler: Handler) -> Self {
        let action = Action::Repository(Access::Read, handler);
        Self::new(Method::GET, &format!("{REPOSITORY_PATH}{path}"), action)
    }

    pub(super) fn write(method: Method, path: &str, handler: Handler) -> Self {
        let action = Action::Repository(Access::Write, handler);
        Self::new(method, &format!("{REPOSITORY_PATH}{path}"), action)
    }

    pub(super) fn named(self, id: &'static str, summary: &'static str) -> Self {
        Self { id, summary, ..self }
    }

    pub(super) fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    pub(super) fn fixed(self, fixed: &'static [(&'static str, &'static str)]) -> Self {
        Self { fixed, ..self }
    }

    pub(super) fn accepts<T: ToSchema>(self) -> Self {
        Self { body: Some(schemas::one::<T>), fields: schemas::field_names::<T>(), ..self }
    }

    pub(super) fn tolerates(mut self, fields: &[(&'static str, Tolerated)]) -> Self {
        self.tolerated.extend_from_slice(fields);
        self
    }

    pub(super) fn responds(mut self, status: u16, payload: Payload) -> Self {
        self.responses.push((status, payload));
        self
    }

    pub(super) fn returns<T: ToSchema>(self, status: u16) -> Self {
        self.responds(status, Payload::Json(schemas::one::<T>))
    }

    pub(super) fn lists<T: ToSchema>(self) -> Self {
        self.responds(200, Payload::Json(schemas::many::<T>))
    }

    fn matches<'a>(&self, path: &'a str) -> Option<Captures<'a>> {
        let mut captures = Captures::default();
        let mut rest = path;
        for expected in self.path.split_terminator('/').skip(1) {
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
}

/// The parameters in a path, still percent-encoded.
#[derive(Default)]
struct Captures<'a> {
    owner: &'a str,
    repository: Option<&'a str>,
    argument: &'a str,
}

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
        let Some(captures) = route.matches(path) else { continue };
        if route.method != *method {
            allowed.push(route.method.as_str());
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
