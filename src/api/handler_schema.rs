//! Derives request and response schemas from handler signatures, so that `/api/openapi.json` always
//! matches the code.

use super::auth::UiUser;
use super::error::ApiResult;
use crate::auth::Authenticated;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trued_admin::Admin;
use utoipa::ToSchema;

/// The request and response schemas of a handler.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HandlerSchema {
    /// Schema of the path parameter.
    pub in_path: Value,
    /// Object schema of the query parameters.
    pub in_query: Value,
    /// Request body schema by content type.
    pub body: Value,
    /// Response schema.
    pub response: Value,
    /// Named schemas referenced by the other fields.
    pub schemas: BTreeMap<String, Value>,
}

impl HandlerSchema {
    /// Registers the schemas that `T` references.
    fn register_dependencies<T: ToSchema>(&mut self) {
        let mut schemas = Vec::new();
        T::schemas(&mut schemas);
        self.schemas.extend(schemas.into_iter().map(|(name, schema)| (name, json!(schema))));
    }

    /// Registers `T` and returns a `$ref` to it.
    fn schema_ref<T: ToSchema>(&mut self) -> Value {
        self.register_dependencies::<T>();
        self.schemas.insert(T::name().into_owned(), json!(T::schema()));
        json!({ "$ref": format!("#/components/schemas/{}", T::name()) })
    }
}

/// An extractor that a handler takes as an argument.
pub trait HandlerArgument {
    /// Adds this argument to the handler's schemas. The default adds nothing.
    fn describe(_: &mut HandlerSchema) {}
}

impl HandlerArgument for State<Admin> {}
impl HandlerArgument for Authenticated {}
impl HandlerArgument for UiUser {}

impl<T: ToSchema> HandlerArgument for Path<T> {
    fn describe(handler: &mut HandlerSchema) {
        handler.in_path = json!(T::schema());
    }
}

impl<T: ToSchema> HandlerArgument for Query<T> {
    fn describe(handler: &mut HandlerSchema) {
        handler.register_dependencies::<T>();
        handler.in_query = json!(T::schema());
    }
}

impl<T: ToSchema> HandlerArgument for Json<T> {
    fn describe(handler: &mut HandlerSchema) {
        let schema = handler.schema_ref::<T>();
        handler.body = json!({ "application/json": { "schema": schema } });
    }
}

impl HandlerArgument for Body {
    fn describe(handler: &mut HandlerSchema) {
        handler.body = json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } });
    }
}

/// A handler whose arguments and response have schemas. `A` is the inferred tuple of argument
/// types.
pub trait DescribeHandler<A> {
    /// Returns the handler's schemas.
    fn describe() -> HandlerSchema;
}

macro_rules! describe {
    ($($argument:ident),*) => {
        impl<F, W, T, $($argument),*> DescribeHandler<($($argument,)*)> for F
        where
            F: Fn($($argument),*) -> W,
            W: Future<Output = ApiResult<T>>,
            T: ToSchema,
            $($argument: HandlerArgument),*
        {
            fn describe() -> HandlerSchema {
                let mut handler = HandlerSchema::default();
                $($argument::describe(&mut handler);)*
                handler.response = handler.schema_ref::<T>();
                handler
            }
        }
    };
}

describe!(A);
describe!(A, B);
describe!(A, B, C);
describe!(A, B, C, D);
describe!(A, B, C, D, E);
