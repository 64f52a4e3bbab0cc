//! Reads fields from the path and the query of a URL. Unknown and unused parameters are refused.

use std::collections::BTreeSet;

use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value,
};
use tenure_runtime::call::Status;

use crate::body::percent_decode;
use crate::json;

pub(super) fn from_query(
    kind: MessageDescriptor,
    query: Option<&str>,
) -> Result<DynamicMessage, Status> {
    let mut message = DynamicMessage::new(kind);
    let mut seen = BTreeSet::new();
    for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = String::from_utf8(percent_decode(name));
        let name =
            name.map_err(|_| Status::invalid_argument("the name of a parameter is not UTF-8"))?;
        set(&mut message, &name, &percent_decode(&value.replace('+', " ")))?;
        if single(&message.descriptor(), &name).is_some_and(|single| !seen.insert(single)) {
            return Err(Status::invalid_argument(format!("parameter `{name}` appears twice")));
        }
    }
    Ok(message)
}

/// The canonical name of a parameter that may appear only once. `None` for a repeated field.
fn single(kind: &MessageDescriptor, name: &str) -> Option<String> {
    let (first, rest) =
        name.split_once('.').map_or((name, None), |(first, rest)| (first, Some(rest)));
    let field = field(kind, first).filter(|field| !field.is_list())?;
    match rest {
        None => Some(field.name().to_owned()),
        Some(rest) => {
            Some(format!("{}.{}", field.name(), single(field.kind().as_message()?, rest)?))
        }
    }
}

fn field(kind: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    kind.get_field_by_name(name).or_else(|| kind.get_field_by_json_name(name))
}

/// Refuses parameters in a call whose fields are in its body.
pub(super) fn no_query(query: Option<&str>) -> Result<(), Status> {
    match query.unwrap_or_default().split('&').find(|pair| !pair.is_empty()) {
        None => Ok(()),
        Some(pair) => {
            let name = pair.split('=').next().unwrap_or_default();
            Err(Status::invalid_argument(format!(
                "unknown parameter `{name}`: send the fields of this call in its body"
            )))
        }
    }
}

/// Sets a field from the URL path. Fails if the body or the query has a different value for it.
pub(super) fn set_from_path(
    message: &mut DynamicMessage,
    name: &str,
    value: &[u8],
) -> Result<(), Status> {
    let given = message.has_field_by_name(name).then(|| message.clone());
    set(message, name, value)?;
    match given {
        Some(given) if given != *message => Err(Status::invalid_argument(format!(
            "`{name}` in the path differs from `{name}` in the body or query"
        ))),
        _ => Ok(()),
    }
}

/// Sets the field with a dotted name. For a repeated field, appends the value.
pub(super) fn set(message: &mut DynamicMessage, name: &str, value: &[u8]) -> Result<(), Status> {
    let (first, rest) = match name.split_once('.') {
        Some((first, rest)) => (first, Some(rest)),
        None => (name, None),
    };
    let field = field(&message.descriptor(), first);
    let field =
        field.ok_or_else(|| Status::invalid_argument(format!("unknown parameter `{name}`")))?;

    if let Some(rest) = rest {
        return match message.get_field_mut(&field) {
            Value::Message(inner) => set(inner, rest, value),
            _ => Err(Status::invalid_argument(format!("parameter `{first}` has no fields"))),
        };
    }

    let value = scalar(&field, value)
        .map_err(|reason| Status::invalid_argument(format!("parameter `{name}`: {reason}")))?;
    if field.is_list() {
        if let Value::List(list) = message.get_field_mut(&field) {
            list.push(value);
        }
        return Ok(());
    }

    // Setting a field of a `oneof` would silently clear the one that is already set.
    let choices = field.containing_oneof();
    let other = choices.and_then(|choices| {
        choices.fields().find(|other| *other != field && message.has_field(other))
    });
    if let Some(other) = other {
        return Err(Status::invalid_argument(format!(
            "use `{}` or `{}`, not both",
            other.name(),
            field.name()
        )));
    }
    message.set_field(&field, value);
    Ok(())
}

/// Parses the text from a URL as a value of the field's type.
fn scalar(field: &FieldDescriptor, raw: &[u8]) -> Result<Value, String> {
    fn number<N: std::str::FromStr>(text: &str) -> Result<N, String> {
        text.parse().map_err(|_| format!("`{text}` is not a number of its kind"))
    }

    let text = std::str::from_utf8(raw).map_err(|_| "the value is not UTF-8".to_owned())?;
    Ok(match field.kind() {
        Kind::String => {
            json::check_given(field, text)?;
            Value::String(text.to_owned())
        }
        Kind::Bool => match text {
            // A query parameter without a value sets a boolean field to true.
            "" | "true" => Value::Bool(true),
            "false" => Value::Bool(false),
            other => return Err(format!("`{other}` is neither true nor false")),
        },
        Kind::Uint32 | Kind::Fixed32 => Value::U32(number(text)?),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(number(text)?),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(number(text)?),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(number(text)?),
        Kind::Bytes => Value::Bytes(json::base64(text)?.into()),
        Kind::Enum(kind) => match kind.get_value_by_name(text) {
            Some(value) => Value::EnumNumber(value.number()),
            None => Value::EnumNumber(number(text)?),
        },
        Kind::Float | Kind::Double | Kind::Message(_) => {
            return Err("it cannot be given in a URL".to_owned());
        }
    })
}
