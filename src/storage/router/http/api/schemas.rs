//! Derives the JSON schemas of request and response bodies from their types.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use utoipa::ToSchema;

/// The named schemas of the document.
pub(super) type Schemas = BTreeMap<String, Value>;
/// Returns a schema, and registers those that it refers to.
pub(super) type Describe = fn(&mut Schemas) -> Value;

pub(super) fn one<T: ToSchema>(schemas: &mut Schemas) -> Value {
    let mut used = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut used);
    schemas.extend(used.into_iter().map(|(name, schema)| (name, json!(schema))));
    json!({ "$ref": format!("#/components/schemas/{}", T::name()) })
}

pub(super) fn many<T: ToSchema>(schemas: &mut Schemas) -> Value {
    json!({ "type": "array", "items": one::<T>(schemas) })
}

pub(super) fn field_names<T: ToSchema>() -> Vec<String> {
    let schema = json!(T::schema());
    schema["properties"].as_object().into_iter().flat_map(serde_json::Map::keys).cloned().collect()
}
