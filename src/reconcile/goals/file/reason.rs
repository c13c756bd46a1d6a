//! The `reason` header: a message in which `{column}` stands for a value of the row.

use serde_json::Value;

use crate::contract::Cells;
use crate::header::is_valid_param_name;

/// Describes the syntax in error messages.
pub(super) const SYNTAX: &str = "text in which braces enclose column names, such as {packs} packs";

/// The reason for rows that do not return their own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReasonTemplate {
    parts: Vec<Part>,
    /// Literal text after the last column.
    tail: String,
}

/// Literal text and the column that follows it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Part {
    literal: String,
    column: String,
}

impl ReasonTemplate {
    /// Parses a header value. Returns `None` if it is empty or a brace does not enclose a name.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((literal, after)) = rest.split_once('{') {
            let (name, after) = after.split_once('}')?;
            if !is_valid_param_name(name) {
                return None;
            }
            parts.push(Part { literal: literal.to_owned(), column: name.to_owned() });
            rest = after;
        }
        (!text.is_empty()).then(|| Self { parts, tail: rest.to_owned() })
    }

    /// Returns the columns that the query must return.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|part| part.column.as_str())
    }

    /// Fills in the values of a row. NULL is shown as `unknown`.
    pub fn render(&self, cells: &Cells<'_>) -> String {
        let mut text = String::new();
        for Part { literal, column } in &self.parts {
            text.push_str(literal);
            match cells.iter().find(|(name, _)| name == column).map(|(_, value)| value) {
                None | Some(Value::Null) => text.push_str("unknown"),
                Some(Value::String(value)) => text.push_str(value),
                Some(value) => text.push_str(&value.to_string()),
            }
        }
        text + &self.tail
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_text_numbers_and_null() {
        let template = ReasonTemplate::parse("{a} of {b} in {c}.").unwrap();
        let cells = vec![("b", Value::from("x")), ("a", Value::from(2)), ("c", Value::Null)];
        assert_eq!(template.render(&cells), "2 of x in unknown.");
    }

    #[test]
    fn rejects_braces_without_a_name() {
        for text in ["", "{", "{}", "{a b}", "{a"] {
            assert_eq!(ReasonTemplate::parse(text), None, "{text}");
        }
    }
}
