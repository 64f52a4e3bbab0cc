//! Reduces a body to named values, so that two of them can be compared field by field.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

/// The values of a message. A nested field has a name such as `metadata.order`.
pub(crate) type Fields = BTreeMap<String, String>;

/// Parses JSON or a form. Any other body becomes the one field `body`.
pub(crate) fn parse_body(content_type: &str, body: &[u8]) -> Value {
    if body.is_empty() {
        return Value::Object(Map::new());
    }
    if let Ok(json @ (Value::Object(_) | Value::Array(_))) = serde_json::from_slice(body) {
        return json;
    }
    if content_type.starts_with("application/x-www-form-urlencoded") {
        return with_types(parse_form(body));
    }

    // A multipart body has a new boundary each time.
    let mut text = String::from_utf8_lossy(body).into_owned();
    if let Some((_, boundary)) = content_type.split_once("boundary=") {
        text = text.replace(boundary.trim_matches('"'), "");
    }
    serde_json::json!({ "body": text })
}

/// A typed SDK expects `amount=30` to come back as a number. Nested values, such as metadata, stay
/// text.
fn with_types(mut form: Value) -> Value {
    for value in form.as_object_mut().into_iter().flat_map(Map::values_mut) {
        let typed = value.as_str().and_then(|text| {
            let typed = serde_json::from_str::<Value>(text).ok()?;
            ((typed.is_i64() || typed.is_boolean()) && text.trim() == text).then_some(typed)
        });
        if let Some(typed) = typed {
            *value = typed;
        }
    }
    form
}

/// Parses a form or a query, in which `metadata[order]` is a nested field.
pub(crate) fn parse_form(form: &[u8]) -> Value {
    const DEPTH_MAX: usize = 16;

    let mut root = Value::Object(Map::new());
    for (name, value) in form_urlencoded::parse(form) {
        let mut place = &mut root;
        for part in name.replace(']', "").splitn(DEPTH_MAX, '[').filter(|part| !part.is_empty()) {
            if !place.is_object() {
                *place = Value::Object(Map::new());
            }
            place = &mut place[part];
        }

        // A name that occurs several times has a list of values.
        match place {
            Value::Null => *place = value.into(),
            Value::Array(values) => values.push(value.into()),
            _ => *place = Value::Array(vec![place.take(), value.into()]),
        }
    }
    root
}

pub(crate) fn flatten(value: &Value) -> Fields {
    let mut fields = Fields::new();
    add_leaves(&mut fields, "", value);
    fields
}

fn add_leaves(fields: &mut Fields, name: &str, value: &Value) {
    let inner =
        |part: &str| if name.is_empty() { part.to_owned() } else { format!("{name}.{part}") };
    match value {
        Value::Object(members) => {
            members.iter().for_each(|(part, value)| add_leaves(fields, &inner(part), value));
        }
        Value::Array(items) => {
            for (index, value) in items.iter().enumerate() {
                add_leaves(fields, &inner(&index.to_string()), value);
            }
        }
        Value::String(text) => drop(fields.insert(name.to_owned(), text.clone())),
        other => drop(fields.insert(name.to_owned(), other.to_string())),
    }
}

/// The names of the fields that only one side has, or whose values differ.
pub(crate) fn differences(one: &Fields, other: &Fields) -> Vec<String> {
    let names = BTreeSet::from_iter(one.keys().chain(other.keys()));
    names.into_iter().filter(|name| one.get(*name) != other.get(*name)).cloned().collect()
}

/// The start of a user's text, on one line and without control characters.
pub(crate) fn excerpt(text: &str, chars_max: usize) -> String {
    let words = text.split(|char: char| char.is_whitespace() || char.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    match line.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_has_the_same_fields_as_its_json() {
        let form = b"amount=30&metadata%5Border%5D=a+b&tags[]=x&tags[]=y";
        let json = br#"{"metadata": {"order": "a b"}, "tags": ["x", "y"], "amount": 30}"#;

        let fields = flatten(&parse_body("application/x-www-form-urlencoded", form));

        assert_eq!(fields, flatten(&parse_body("", json)));
        assert_eq!(fields["metadata.order"], "a b");
    }

    #[test]
    fn an_excerpt_cannot_control_the_terminal() {
        assert_eq!(excerpt("a\r\n\x1b[2Jb  ccc", 8), "a [2Jb c…");
    }
}
