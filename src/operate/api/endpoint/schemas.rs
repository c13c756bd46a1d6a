//! Collects the schemas of an operation's request and response, for the OpenAPI document.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The request and response schemas of an operation. A part that it lacks is null.
#[derive(Debug, Default)]
pub(crate) struct OperationSchemas {
    pub(crate) in_path: Value,
    /// An object schema with one property per query parameter.
    pub(crate) in_query: Value,
    /// The request body's schema, by content type.
    pub(crate) body: Value,
    pub(crate) response: Value,
    /// The schemas that the other fields refer to, by name.
    pub(crate) named: BTreeMap<String, Value>,
}

impl OperationSchemas {
    pub(crate) fn set_parameter<T: ToSchema>(&mut self) {
        self.in_path = json!(T::schema());
    }

    pub(crate) fn set_query<T: ToSchema>(&mut self) {
        self.register_dependencies::<T>();
        self.in_query = json!(T::schema());
    }

    pub(crate) fn set_json_body<T: ToSchema>(&mut self) {
        let schema = self.schema_ref::<T>();
        self.body = json!({ "application/json": { "schema": schema } });
    }

    pub(crate) fn set_binary_body(&mut self) {
        let schema = json!({ "type": "string", "format": "binary" });
        self.body = json!({ "application/octet-stream": { "schema": schema } });
    }

    pub(crate) fn set_response<T: ToSchema>(&mut self) {
        self.response = self.schema_ref::<T>();
    }

    /// Registers the schemas that `T` refers to.
    fn register_dependencies<T: ToSchema>(&mut self) {
        let mut schemas = Vec::new();
        T::schemas(&mut schemas);
        for (name, schema) in schemas {
            self.named.insert(name, json!(schema));
        }
    }

    /// Registers `T` and returns a `$ref` to it.
    fn schema_ref<T: ToSchema>(&mut self) -> Value {
        self.register_dependencies::<T>();
        self.named.insert(T::name().into_owned(), json!(T::schema()));
        json!({ "$ref": format!("#/components/schemas/{}", T::name()) })
    }
}
