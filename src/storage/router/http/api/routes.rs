//! Declares a route: what it accepts, what handles it and what it returns.

use axum::http::Method;
use futures::future::BoxFuture;
use utoipa::ToSchema;

use super::context::Context;
use super::inputs::{RequestSpec, Tolerated};
use super::reply::{DIFF_TYPE, Reply};
use super::schemas::{self, Describe};
use crate::authorize::Access;
use crate::service::ContentError;

pub(super) const REPOSITORY_PATH: &str = "/repos/{owner}/{repo}";

type Handler =
    Box<dyn Fn(Context) -> BoxFuture<'static, Result<Reply, ContentError>> + Send + Sync>;

pub(super) enum Action {
    /// An operation on an existing repository.
    Repository(Access, Handler),
    /// An operation on a name that no repository need have.
    Name(Access, Handler),
    CreateRepository,
    ListRepositories,
    ShowOwner,
    ShowUser,
    ShowRoot,
    ShowDocument,
}

impl Action {
    /// Boxes the handler's future, so that one table can hold all handlers.
    pub(super) fn repository<Work>(access: Access, handler: fn(Context) -> Work) -> Self
    where
        Work: Future<Output = Result<Reply, ContentError>> + Send + 'static,
    {
        Self::Repository(access, Box::new(move |context| Box::pin(handler(context))))
    }

    pub(super) fn name<Work>(access: Access, handler: fn(Context) -> Work) -> Self
    where
        Work: Future<Output = Result<Reply, ContentError>> + Send + 'static,
    {
        Self::Name(access, Box::new(move |context| Box::pin(handler(context))))
    }
}

pub(super) struct Route {
    pub(super) request: RequestSpec,
    /// `{owner}` and `{repo}` match one segment. Any other parameter matches the rest of the path.
    pub(super) path: String,
    pub(super) action: Action,
    pub(super) summary: &'static str,
    pub(super) body: Option<Describe>,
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
            request: RequestSpec::new(method),
            path: path.to_owned(),
            action,
            summary: "",
            body: None,
            responses: Vec::new(),
        }
    }

    /// Declares a read of a repository. `path` follows the repository's own.
    pub(super) fn read<Work>(path: &str, handler: fn(Context) -> Work) -> Self
    where
        Work: Future<Output = Result<Reply, ContentError>> + Send + 'static,
    {
        let action = Action::repository(Access::Read, handler);
        Self::new(Method::GET, &format!("{REPOSITORY_PATH}{path}"), action)
    }

    pub(super) fn write<Work>(method: Method, path: &str, handler: fn(Context) -> Work) -> Self
    where
        Work: Future<Output = Result<Reply, ContentError>> + Send + 'static,
    {
        let action = Action::repository(Access::Write, handler);
        Self::new(method, &format!("{REPOSITORY_PATH}{path}"), action).keyed()
    }

    /// Declares an operation that needs admin access. `path` follows the repository's own.
    pub(super) fn admin<Work>(method: Method, path: &str, handler: fn(Context) -> Work) -> Self
    where
        Work: Future<Output = Result<Reply, ContentError>> + Send + 'static,
    {
        let action = Action::repository(Access::Admin, handler);
        Self::new(method, &format!("{REPOSITORY_PATH}{path}"), action)
    }

    /// Gives a repeat with the same `Idempotency-Key` the first answer.
    pub(super) fn keyed(mut self) -> Self {
        self.request.is_keyed = true;
        self
    }

    pub(super) fn named(mut self, id: &'static str, summary: &'static str) -> Self {
        self.request.id = id;
        Self { summary, ..self }
    }

    pub(super) fn strict(mut self) -> Self {
        self.request.is_strict = true;
        self
    }

    pub(super) fn query(mut self, query: &'static [&'static str]) -> Self {
        self.request.query = query;
        self
    }

    pub(super) fn repeated(mut self, names: &'static [&'static str]) -> Self {
        self.request.repeated = names;
        self
    }

    pub(super) fn serves_diff(mut self) -> Self {
        self.request.serves_diff = true;
        self.responds(200, Payload::Bytes(DIFF_TYPE))
    }

    pub(super) fn fixed(mut self, fixed: &'static [(&'static str, &'static str)]) -> Self {
        self.request.fixed = fixed;
        self
    }

    pub(super) fn accepts<T: ToSchema>(mut self) -> Self {
        self.body = Some(schemas::one::<T>);
        self.request.fields = schemas::field_names::<T>();
        self
    }

    pub(super) fn tolerates(mut self, fields: &[(&'static str, Tolerated)]) -> Self {
        self.request.tolerated.extend_from_slice(fields);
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
}
