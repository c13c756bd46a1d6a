//! Serves an operation with its handler.
//!
//! Only decoding the request, calling the handler and encoding the response are generic. All
//! endpoints share one axum handler, because instantiating one per route is slow to compile.

mod decode;
mod handler;
mod schemas;

use super::auth::{self, Authenticated, csrf};
use super::error::ApiError;
use super::state::ApiState;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, MethodRouter};
use axum::{Json, Router};
use decode::{DecodeParameter, DecodeRequest, RawRequest};
use handler::Handler;
pub(crate) use schemas::OperationSchemas;
use std::pin::Pin;
use std::sync::Arc;
use trued_admin::Admin;
use trued_api_types::operation::{Method, Operation, Route};
use trued_model::operator::Operator;

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type ResponseFuture = BoxFuture<'static, Result<Response, ApiError>>;

/// An operation and its handler, with their types erased.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) route: Route,
    pub(crate) schemas: fn() -> OperationSchemas,
    has_json_body: bool,
    respond: Arc<dyn Fn(Admin, Operator, RawRequest) -> ResponseFuture + Send + Sync>,
}

/// Everything that a handler of `O` can take as an argument, apart from [`Admin`].
pub(crate) struct Call<O: Operation> {
    operator: Operator,
    parameter: O::Parameter,
    request: O::Request,
    /// The unread body of an upload.
    body: Body,
}

impl Endpoint {
    /// Binds `handler` to `O`. `Shape` is inferred from the handler's arguments.
    pub(crate) fn new<O, Shape, H>(handler: H) -> Self
    where
        O: Operation,
        O::Parameter: DecodeParameter,
        O::Encoding: DecodeRequest<O::Request>,
        Shape: 'static,
        H: for<'a> Handler<'a, O, Shape> + Copy + Send + Sync + 'static,
    {
        let respond = move |admin: Admin, operator: Operator, raw: RawRequest| -> ResponseFuture {
            Box::pin(async move {
                let parameter = O::Parameter::decode(&raw)?;
                let request = O::Encoding::decode(&raw)?;
                let call = Call::<O> { operator, parameter, request, body: raw.unread_body };
                let response = handler.handle(&admin, call).await?;
                Ok::<_, ApiError>(Json(response).into_response())
            })
        };
        Self {
            route: O::ROUTE,
            schemas: || {
                let mut schemas = OperationSchemas::default();
                O::Parameter::describe(&mut schemas);
                O::Encoding::describe(&mut schemas);
                schemas.set_response::<O::Response>();
                schemas
            },
            has_json_body: O::Encoding::HAS_JSON_BODY,
            respond: Arc::new(respond),
        }
    }

    fn into_method_router(self) -> MethodRouter<ApiState> {
        let role = self.route.role;
        let method = match self.route.method {
            Method::Get => MethodFilter::GET,
            Method::Post => MethodFilter::POST,
            Method::Put => MethodFilter::PUT,
        };
        let serve = move |State(admin): State<Admin>,
                          Authenticated(operator): Authenticated,
                          request: Request| async move {
            let raw = RawRequest::read(request, self.has_json_body).await?;
            (self.respond)(admin, operator, raw).await
        };
        // The last layer runs first.
        axum::routing::on(method, serve)
            .route_layer(from_fn(reject_blank_parameters))
            .route_layer(from_fn_with_state(role, auth::require_role))
            .route_layer(from_fn(csrf::require_api_content_type))
    }
}

/// Routes each endpoint's method and path to it, behind the check of its role.
pub(crate) fn router(endpoints: Vec<Endpoint>) -> Router<ApiState> {
    let mut router = Router::new();
    for endpoint in endpoints {
        router = router.route(endpoint.route.path, endpoint.into_method_router());
    }
    router
}

/// Rejects blank query parameters, which would otherwise widen a filter to everything.
async fn reject_blank_parameters(
    Query(parameters): Query<Vec<(String, String)>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    // An empty cursor means the first page, and a reason selects nothing.
    const MAY_BE_BLANK: [&str; 2] = ["after", "reason"];
    for (name, value) in &parameters {
        if value.trim().is_empty() && !MAY_BE_BLANK.contains(&name.as_str()) {
            let problem =
                ApiError::bad_request(format!("query parameter {name:?} must not be blank"));
            return Err(problem.hint("give it a value or omit it"));
        }
    }
    Ok(next.run(request).await)
}
