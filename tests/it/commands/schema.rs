//! Recursively validates command output against the API's `OpenAPI` schemas.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The `OpenAPI` document.
pub struct ApiSchema(pub Value);

impl ApiSchema {
    /// Validates a response. Returns `None` if no API response has exactly these fields.
    pub fn validate(
        &self,
        fields: &BTreeSet<String>,
        response: &Value,
    ) -> Option<Result<(), String>> {
        let paths = self.0["paths"].as_object().into_iter().flatten();
        let operations = paths.flat_map(|(_, path)| path.as_object().into_iter().flatten());
        let schemas = operations
            .map(|(_, item)| &item["responses"]["200"]["content"]["application/json"]["schema"]);
        let same = |schema: &&Value| {
            self.fields(schema).0.into_keys().eq(fields.iter().map(String::as_str))
        };
        let all: Vec<_> =
            schemas.filter(same).map(|schema| self.validate_value(schema, response)).collect();
        all.iter().find(|item| item.is_ok()).or(all.first()).cloned()
    }

    /// Resolves `$ref` references.
    fn resolve<'a>(&'a self, schema: &'a Value) -> &'a Value {
        match schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()) {
            Some(name) => self.resolve(&self.0["components"]["schemas"][name]),
            None => schema,
        }
    }

    /// Returns an object schema's allowed and required fields.
    fn fields<'a>(&'a self, schema: &'a Value) -> (BTreeMap<&'a str, &'a Value>, Vec<&'a str>) {
        let schema = self.resolve(schema);
        let known = schema["properties"].as_object().into_iter().flatten();
        let mut known: BTreeMap<_, _> =
            known.map(|(name, field_schema)| (name.as_str(), field_schema)).collect();
        let required = schema["required"].as_array().into_iter().flatten();
        let mut required: Vec<_> = required.filter_map(Value::as_str).collect();
        for part in schema["allOf"].as_array().into_iter().flatten() {
            let (more, also) = self.fields(part);
            known.extend(more);
            required.extend(also);
        }
        (known, required)
    }

    fn validate_value(&self, schema: &Value, value: &Value) -> Result<(), String> {
        let schema = self.resolve(schema);
        if let Some(choice) = schema["oneOf"].as_array() {
            let tried: Vec<_> =
                choice.iter().map(|item| self.validate_value(item, value)).collect();
            return if tried.iter().any(Result::is_ok) {
                Ok(())
            } else {
                tried.into_iter().collect()
            };
        }
        if !has_type(&schema["type"], value) {
            return Err(format!("{value} is not of type {}", schema["type"]));
        }
        match value {
            Value::Array(all) => {
                all.iter().try_for_each(|item| self.validate_value(&schema["items"], item))
            }
            Value::Object(all) => self.validate_object(schema, all),
            _ => Ok(()),
        }
    }

    fn validate_object(
        &self,
        schema: &Value,
        all: &serde_json::Map<String, Value>,
    ) -> Result<(), String> {
        let (known, required) = self.fields(schema);
        if let Some(name) = required.iter().find(|name| !all.contains_key(**name)) {
            return Err(format!("{name} is missing"));
        }
        // Free-form objects, such as a goal's evidence, can have any fields.
        if known.is_empty() {
            return Ok(());
        }
        all.iter().try_for_each(|(name, value)| {
            let field_schema =
                known.get(name.as_str()).ok_or_else(|| format!("{name} is not documented"))?;
            self.validate_value(field_schema, value).map_err(|why| format!("{name}: {why}"))
        })
    }
}

fn has_type(kinds: &Value, value: &Value) -> bool {
    let is = |kind: &Value| match kind.as_str().unwrap_or_default() {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        _ => value.is_object(),
    };
    match kinds {
        Value::Null => true,
        Value::Array(all) => all.iter().any(is),
        item => is(item),
    }
}
