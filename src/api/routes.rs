//! Route table. Every route must declare its required role and a summary.

use super::auth;
use super::error::ApiError;
use super::handler_schema::{DescribeHandler, HandlerSchema};
use super::state::ApiState;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Query, Request};
use axum::handler::Handler;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use trued_model::operator::OperatorRole;

/// Metadata of one route, used for documentation.
#[derive(Debug, Clone, Copy)]
pub struct ApiRoute {
    /// HTTP method: `GET`, `POST` or `PUT`.
    pub method: &'static str,
    /// Path, with parameters in braces.
    pub path: &'static str,
    /// Minimum role required.
    pub required_role: OperatorRole,
    /// One-line summary.
    pub summary: &'static str,
    /// Returns the request and response schemas.
    pub describe: fn() -> HandlerSchema,
    /// Fully qualified name of the handler.
    handler: &'static str,
}

impl ApiRoute {
    fn new<H: DescribeHandler<D>, D>(
        method: &'static str,
        path: &'static str,
        required_role: OperatorRole,
        summary: &'static str,
    ) -> Self {
        Self {
            method,
            path,
            required_role,
            summary,
            describe: H::describe,
            handler: std::any::type_name::<H>(),
        }
    }

    /// Returns the operation ID, built from the handler's module and function name: `backlog_list`.
    #[must_use]
    pub fn name(&self) -> String {
        let mut parts = self.handler.rsplit("::");
        let (function, module) =
            (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        format!("{module}_{function}")
    }
}

/// A router together with the metadata of its routes.
#[derive(Debug, Default)]
pub struct RouteTable {
    router: Router<ApiState>,
    all: Vec<ApiRoute>,
}

impl RouteTable {
    /// Adds a `GET` route.
    #[must_use]
    pub fn get<H, T, D>(
        self,
        path: &'static str,
        required_role: OperatorRole,
        summary: &'static str,
        handler: H,
    ) -> Self
    where
        H: Handler<T, ApiState> + DescribeHandler<D>,
        T: 'static,
    {
        self.add(
            ApiRoute::new::<H, D>("GET", path, required_role, summary),
            on(MethodFilter::GET, handler),
        )
    }

    /// Adds a `POST` route.
    #[must_use]
    pub fn post<H, T, D>(
        self,
        path: &'static str,
        required_role: OperatorRole,
        summary: &'static str,
        handler: H,
    ) -> Self
    where
        H: Handler<T, ApiState> + DescribeHandler<D>,
        T: 'static,
    {
        self.add(
            ApiRoute::new::<H, D>("POST", path, required_role, summary),
            on(MethodFilter::POST, handler),
        )
    }

    /// Adds a `PUT` route.
    #[must_use]
    pub fn put<H, T, D>(
        self,
        path: &'static str,
        required_role: OperatorRole,
        summary: &'static str,
        handler: H,
    ) -> Self
    where
        H: Handler<T, ApiState> + DescribeHandler<D>,
        T: 'static,
    {
        self.add(
            ApiRoute::new::<H, D>("PUT", path, required_role, summary),
            on(MethodFilter::PUT, handler),
        )
    }

    /// Adds a `POST` route with a streaming body. The handler enforces its own size limit.
    #[must_use]
    pub fn stream<H, T, D>(
        self,
        path: &'static str,
        required_role: OperatorRole,
        summary: &'static str,
        handler: H,
    ) -> Self
    where
        H: Handler<T, ApiState> + DescribeHandler<D>,
        T: 'static,
    {
        let handler = on(MethodFilter::POST, handler).layer(DefaultBodyLimit::disable());
        self.add(ApiRoute::new::<H, D>("POST", path, required_role, summary), handler)
    }

    fn add(mut self, route: ApiRoute, handler: MethodRouter<ApiState>) -> Self {
        let handler = handler.route_layer(from_fn(reject_blank_parameters));
        let handler =
            handler.route_layer(from_fn_with_state(route.required_role, auth::require_role));
        self.router = self
            .router
            .route(route.path, handler.route_layer(from_fn(auth::csrf::require_api_content_type)));
        self.all.push(route);
        self
    }

    /// Returns the metadata of all routes.
    #[must_use]
    pub fn all(&self) -> &[ApiRoute] {
        &self.all
    }

    /// Returns the router.
    pub fn router(self) -> Router<ApiState> {
        self.router
    }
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
