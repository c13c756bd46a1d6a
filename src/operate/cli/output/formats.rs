//! Converts JSON responses to CSV and wide tables.
//!
//! Field order is preserved. A list response has one row per item, and any other response has one
//! row. Nested objects are flattened into dotted field names, and lists inside a row stay JSON.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// A JSON value that preserves field order.
#[derive(Debug, Clone, PartialEq)]
pub enum OrderedJson {
    /// A number, boolean or null in its JSON form.
    Scalar(String),
    Text(String),
    List(Vec<OrderedJson>),
    Map(Vec<(String, OrderedJson)>),
}

impl<'de> Deserialize<'de> for OrderedJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OrderedJsonVisitor)
    }
}

struct OrderedJsonVisitor;

impl<'de> Visitor<'de> for OrderedJsonVisitor {
    type Value = OrderedJson;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JSON")
    }

    fn visit_bool<E>(self, value: bool) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Scalar(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Scalar(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Scalar(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Scalar(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Text(value.to_owned()))
    }

    fn visit_unit<E>(self) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Scalar("null".to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<OrderedJson, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = items.next_element()? {
            entries.push(entry);
        }
        Ok(OrderedJson::List(entries))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<OrderedJson, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = fields.next_entry()? {
            entries.push(entry);
        }
        Ok(OrderedJson::Map(entries))
    }
}

/// Values in rows, with one cell for each field name.
pub struct FlatTable {
    /// In order of first appearance.
    pub names: Vec<String>,
    pub rows: Vec<Vec<String>>,
}

fn quote_string(text: &str) -> String {
    serde_json::to_string(text).unwrap_or_default()
}

/// Renders CSV with a header row, and without the last line break.
pub fn csv(names: &[String], rows: &[Vec<String>]) -> anyhow::Result<String> {
    if names.is_empty() {
        return Ok(String::new());
    }
    let mut writer = csv::Writer::from_writer(Vec::new());
    for row in std::iter::once(names).chain(rows.iter().map(Vec::as_slice)) {
        writer.write_record(row.iter().map(|cell| escape_formula(cell)))?;
    }
    let mut text = String::from_utf8(writer.into_inner()?)?;
    text.pop();
    Ok(text)
}

/// Stops a spreadsheet from evaluating a name such as `=HYPERLINK(…)`.
fn escape_formula(text: &str) -> String {
    let is_formula = text.starts_with(['=', '+', '-', '@']) && text.parse::<f64>().is_err();
    if is_formula { format!("'{text}") } else { text.to_owned() }
}

/// Returns an empty string if the item lacks the field.
fn field_value(fields: &[(String, String)], name: &str) -> String {
    let field = fields.iter().find(|(field_name, _)| field_name == name);
    field.map(|(_, value)| value.clone()).unwrap_or_default()
}

impl OrderedJson {
    /// Renders compact JSON.
    fn json(&self) -> String {
        match self {
            Self::Scalar(value) => value.clone(),
            Self::Text(value) => quote_string(value),
            Self::List(entries) => {
                format!("[{}]", entries.iter().map(Self::json).collect::<Vec<_>>().join(","))
            }
            Self::Map(entries) => {
                let fields = entries
                    .iter()
                    .map(|(name, value)| format!("{}:{}", quote_string(name), value.json()));
                format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
            }
        }
    }

    /// Returns the items of a list response, or the value itself.
    fn items(&self) -> &[Self] {
        /// An object with more scalar fields than this is a single item, even if it has a list.
        const MAX_SCALAR_SIBLINGS: usize = 3;
        let items = match self {
            Self::List(entries) => Some(entries.as_slice()),
            Self::Map(fields) => {
                let mut values = fields.iter().map(|(_, value)| value);
                let scalars = values.clone().filter(|value| value.is_scalar()).count();
                values.find_map(Self::as_object_list).filter(|_| scalars <= MAX_SCALAR_SIBLINGS)
            }
            Self::Scalar(_) | Self::Text(_) => None,
        };
        items.unwrap_or(std::slice::from_ref(self))
    }

    const fn is_scalar(&self) -> bool {
        matches!(self, Self::Scalar(_) | Self::Text(_))
    }

    fn as_object_list(&self) -> Option<&[Self]> {
        let Self::List(entries) = self else { return None };
        entries.iter().all(|entry| matches!(entry, Self::Map(_))).then_some(entries)
    }

    /// Flattens each item into a row.
    pub fn to_table(&self) -> FlatTable {
        let mut names: Vec<String> = Vec::new();
        let mut items = Vec::new();
        for item in self.items() {
            let mut fields = Vec::new();
            item.flatten_into("", &mut fields);
            for (name, _) in &fields {
                if !names.contains(name) {
                    names.push(name.clone());
                }
            }
            items.push(fields);
        }

        let mut rows = Vec::new();
        for fields in &items {
            rows.push(names.iter().map(|name| field_value(fields, name)).collect());
        }
        FlatTable { names, rows }
    }

    fn flatten_into(&self, name: &str, out: &mut Vec<(String, String)>) {
        let value = match self {
            Self::Map(fields) if !fields.is_empty() => {
                for (inner, value) in fields {
                    let full =
                        if name.is_empty() { inner.clone() } else { format!("{name}.{inner}") };
                    value.flatten_into(&full, out);
                }
                return;
            }
            Self::Scalar(value) if value == "null" => String::new(),
            Self::Scalar(value) | Self::Text(value) => value.clone(),
            list => list.json(),
        };
        let name = if name.is_empty() { "value" } else { name };
        out.push((name.to_owned(), value));
    }

    pub fn csv(&self) -> anyhow::Result<String> {
        let FlatTable { names, rows } = self.to_table();
        csv(&names, &rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(json: &str) -> OrderedJson {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn csv_has_one_row_per_item() {
        let list = node(
            r#"{"more":false,"all":[{"b":"x,\"y\"","a":{"n":1}},{"b":null,"c":[1,{"d":2}]}]}"#,
        );
        assert_eq!(list.csv().unwrap(), "b,a.n,c\n\"x,\"\"y\"\"\",1,\n,,\"[1,{\"\"d\"\":2}]\"");
        let entry = node(r#"{"a":1,"b":2,"c":3,"d":4,"replicas":[{"on":"fs-1"}]}"#);
        assert_eq!(
            entry.csv().unwrap(),
            "a,b,c,d,replicas\n1,2,3,4,\"[{\"\"on\"\":\"\"fs-1\"\"}]\""
        );
        assert_eq!(node("[]").csv().unwrap(), "");
        assert_eq!(node(r#"{"a":"=1+1","b":-1,"c":"@x"}"#).csv().unwrap(), "a,b,c\n'=1+1,-1,'@x");
    }
}
