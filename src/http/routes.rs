//! Routes, each with the role that it needs and a sentence of what it does: none is there without.

use super::access;
use super::described::{Describe, Described};
use super::problem::Problem;
use super::state::Api;
use crate::model::operator::OperatorRole;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Query, Request};
use axum::handler::Handler;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};

/// One route, as people are told of it.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    /// `GET`, `POST`, `PUT`.
    pub method: &'static str,
    /// Its path, with the names of its parts in braces.
    pub path: &'static str,
    /// What it needs.
    pub needs: OperatorRole,
    /// What it does.
    pub does: &'static str,
    /// What it takes and answers.
    pub describe: fn() -> Described,
    /// The whole name of its handler.
    handler: &'static str,
}

impl Route {
    fn of<H: Describe<D>, D>(
        method: &'static str,
        path: &'static str,
        needs: OperatorRole,
        does: &'static str,
    ) -> Self {
        Self { method, path, needs, does, describe: H::describe, handler: std::any::type_name::<H>() }
    }

    /// Its handler's name with that of its module: `backlog_list`.
    #[must_use]
    pub fn name(&self) -> String {
        let mut parts = self.handler.rsplit("::");
        let (function, module) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        format!("{module}_{function}")
    }
}

/// Routes that belong together.
#[derive(Debug, Default)]
pub struct Routes {
    router: Router<Api>,
    all: Vec<Route>,
}

impl Routes {
    /// Something to read.
    #[must_use]
    pub fn get<H, T, D>(self, path: &'static str, needs: OperatorRole, does: &'static str, handler: H) -> Self
    where
        H: Handler<T, Api> + Describe<D>,
        T: 'static,
    {
        self.add(Route::of::<H, D>("GET", path, needs, does), on(MethodFilter::GET, handler))
    }

    /// Something to do.
    #[must_use]
    pub fn post<H, T, D>(
        self,
        path: &'static str,
        needs: OperatorRole,
        does: &'static str,
        handler: H,
    ) -> Self
    where
        H: Handler<T, Api> + Describe<D>,
        T: 'static,
    {
        self.add(Route::of::<H, D>("POST", path, needs, does), on(MethodFilter::POST, handler))
    }

    /// Something to set.
    #[must_use]
    pub fn put<H, T, D>(self, path: &'static str, needs: OperatorRole, does: &'static str, handler: H) -> Self
    where
        H: Handler<T, Api> + Describe<D>,
        T: 'static,
    {
        self.add(Route::of::<H, D>("PUT", path, needs, does), on(MethodFilter::PUT, handler))
    }

    /// Something to do with a body that comes bit by bit, and bounds itself.
    #[must_use]
    pub fn stream<H, T, D>(
        self,
        path: &'static str,
        needs: OperatorRole,
        does: &'static str,
        handler: H,
    ) -> Self
    where
        H: Handler<T, Api> + Describe<D>,
        T: 'static,
    {
        let handler = on(MethodFilter::POST, handler).layer(DefaultBodyLimit::disable());
        self.add(Route::of::<H, D>("POST", path, needs, does), handler)
    }

    fn add(mut self, route: Route, handler: MethodRouter<Api>) -> Self {
        let handler = handler.route_layer(from_fn(reject_blank_parameters));
        let handler = handler.route_layer(from_fn_with_state(route.needs, access::may));
        self.router = self.router.route(route.path, handler.route_layer(from_fn(access::form::typed)));
        self.all.push(route);
        self
    }

    /// What people are told of them.
    #[must_use]
    pub fn all(&self) -> &[Route] {
        &self.all
    }

    /// What answers them.
    pub fn router(self) -> Router<Api> {
        self.router
    }
}

/// Rejects blank query parameters, which would otherwise widen a filter to everything.
async fn reject_blank_parameters(
    Query(parameters): Query<Vec<(String, String)>>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    // An empty cursor means the first page, and a reason selects nothing.
    const MAY_BE_BLANK: [&str; 2] = ["after", "reason"];
    for (name, value) in &parameters {
        if value.trim().is_empty() && !MAY_BE_BLANK.contains(&name.as_str()) {
            let problem = Problem::bad_request(format!("query parameter {name:?} must not be blank"));
            return Err(problem.hint("give it a value or omit it"));
        }
    }
    Ok(next.run(request).await)
}
