//! The JSON of the native API, for the server and the command line.
//!
//! Writing:
//! - Numbers, booleans, strings, lists and maps are always written, even if they are 0, `false` or
//!   empty. Messages, `optional` fields and members of a `oneof` are only written if they are set.
//! - If a field exists as a string and as bytes (`value` and `value_bytes`), exactly one of them is
//!   written: the bytes if they are not UTF-8.
//! - An `Error` inside an answer has the same form as the body of an error.
//! - The order of fields may change.
//!
//! Reading refuses unknown fields and objects with duplicate names. It also limits the number of
//! values, because an empty object has three bytes in the text but takes a hundred in memory.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base64::Engine as _;
use prost::Message as _;
use prost_reflect::{
    DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value,
};
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, SerializeMap as _, Serializer};
use tenure_wire::tenure::v1;

/// Writes a message of `tenure.v1` as JSON.
pub struct Json<'m>(pub &'m DynamicMessage);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let kind = self.0.descriptor();
        if is_error(&kind)
            && let Ok(error) = v1::Error::decode(&self.0.encode_to_vec()[..])
        {
            return crate::doors::transcode::problem::problem_of(&error).serialize(serializer);
        }
        let mut map = serializer.serialize_map(None)?;
        for field in kind.fields().filter(|field| is_written(self.0, field)) {
            map.serialize_entry(field.name(), &Item(&self.0.get_field(&field), &field.kind()))?;
        }
        map.end()
    }
}

/// True for `Error`, which is written as problem+json.
pub(crate) fn is_error(kind: &MessageDescriptor) -> bool {
    kind.full_name() == "tenure.v1.Error"
}

/// True if every answer has this field.
pub(crate) fn is_always_written(field: &FieldDescriptor) -> bool {
    !field.supports_presence() && twin(field).is_none()
}

fn is_written(message: &DynamicMessage, field: &FieldDescriptor) -> bool {
    if field.supports_presence() {
        return message.has_field(field);
    }
    match twin(field) {
        None => true,
        Some(_) if field.kind() == Kind::Bytes => message.has_field(field),
        Some(bytes) => !message.has_field(&bytes),
    }
}

/// The field with the same value as bytes, or as a string.
fn twin(field: &FieldDescriptor) -> Option<FieldDescriptor> {
    if field.is_list() {
        return None;
    }
    let is_pair = |text: &FieldDescriptor, bytes: &FieldDescriptor| {
        bytes.name().strip_suffix("_bytes") == Some(text.name())
            && (text.kind(), bytes.kind()) == (Kind::String, Kind::Bytes)
    };
    match field.kind() {
        Kind::Bytes => field.parent_message().fields().find(|text| is_pair(text, field)),
        Kind::String => field.parent_message().fields().find(|bytes| is_pair(field, bytes)),
        _ => None,
    }
}

/// The value of a field, or an item of its list or map.
struct Item<'v>(&'v Value, &'v Kind);

impl Serialize for Item<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Bool(value) => serializer.serialize_bool(*value),
            Value::I32(value) => serializer.serialize_i32(*value),
            Value::U32(value) => serializer.serialize_u32(*value),
            // Many programs read JSON numbers as doubles, which are not exact above 2^53.
            Value::I64(value) => serializer.collect_str(value),
            Value::U64(value) => serializer.collect_str(value),
            Value::F32(value) => serializer.serialize_f32(*value),
            Value::F64(value) => serializer.serialize_f64(*value),
            Value::String(text) => serializer.serialize_str(text),
            Value::Bytes(bytes) => serializer.serialize_str(&base64::engine::general_purpose::STANDARD.encode(bytes)),
            Value::EnumNumber(number) => match self.1.as_enum().and_then(|kind| kind.get_value(*number)) {
                Some(value) => serializer.serialize_str(value.name()),
                None => serializer.serialize_i32(*number),
            },
            Value::Message(message) => Json(message).serialize(serializer),
            Value::List(list) => serializer.collect_seq(list.iter().map(|value| Item(value, self.1))),
            Value::Map(map) => {
                let of = self.1.as_message().map_or(Kind::String, |entry| entry.map_entry_value_field().kind());
                let sorted: BTreeMap<_, _> = map.iter().collect();
                let text = |key: &prost_reflect::MapKey| match key {
                    prost_reflect::MapKey::String(text) => text.clone(),
                    other => Value::from(other.clone()).to_string(),
                };
                serializer.collect_map(sorted.into_iter().map(|(key, value)| (text(key), Item(value, &of))))
            }
        }
    }
}

/// Reads a message of `tenure.v1`.
pub fn read(kind: MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, serde_json::Error> {
    check_names(text, Names::Fields(kind.clone()))?;
    let mut reader = serde_json::Deserializer::from_slice(text);
    let options = DeserializeOptions::new().deny_unknown_fields(true);
    let message = DynamicMessage::deserialize_with_options(kind, &mut reader, &options)?;
    reader.end()?;
    Ok(message)
}

/// Checks that a text is a single JSON value without duplicate names.
pub(crate) fn check(text: &[u8]) -> Result<(), serde_json::Error> {
    check_names(text, Names::Any)
}

fn check_names(text: &[u8], names: Names) -> Result<(), serde_json::Error> {
    let mut reader = serde_json::Deserializer::from_slice(text);
    Checked { names, values: &Values::default() }.deserialize(&mut reader)?;
    reader.end()
}

/// The maximum number of values in a text. An object counts as 16 and a name as 3.
const VALUES_MAX: usize = 1 << 20;

/// Counts the values of a text.
#[derive(Default)]
pub(crate) struct Values(Cell<usize>);

impl Values {
    pub(crate) fn object(&self) -> Result<(), String> {
        self.count(16)
    }

    fn name(&self) -> Result<(), String> {
        self.count(3)
    }

    pub(crate) fn value(&self) -> Result<(), String> {
        self.count(1)
    }

    fn count(&self, more: usize) -> Result<(), String> {
        self.0.set(self.0.get() + more);
        if self.0.get() <= VALUES_MAX {
            return Ok(());
        }
        Err(format!("there are too many values: at most {VALUES_MAX}, or {} objects", VALUES_MAX / 16))
    }
}

/// Checks a value and everything inside it.
struct Checked<'v> {
    names: Names,
    values: &'v Values,
}

/// Strings that must not be empty, because leaving them out has another meaning. An empty one
/// usually comes from a variable that was not set. It would disable the deduplication of a job, or
/// put a key into the namespace `default`.
fn is_never_empty(field: &FieldDescriptor) -> bool {
    match field.parent_message().name() {
        "NewJob" => matches!(field.name(), "dedup_key" | "group" | "tenant"),
        "RedriveRequest" if matches!(field.name(), "group" | "to") => true,
        kind if kind.ends_with("Request") => matches!(field.name(), "namespace" | "owner_id"),
        _ => false,
    }
}

/// Checks a string that was given for a field.
pub(crate) fn check_given(field: &FieldDescriptor, text: &str) -> Result<(), String> {
    if text.is_empty() && is_never_empty(field) {
        return Err(format!("`{}` is empty: leave it out if there is none", field.name()));
    }
    Ok(())
}

/// What the names in an object mean. Duplicate names are refused, because programs differ in which
/// one they use.
#[derive(Clone)]
enum Names {
    Any,
    /// Fields of a message. Each may be written in two ways, such as `ttl_ms` and `ttlMs`.
    Fields(MessageDescriptor),
    /// Keys of a map with these values.
    Keys(Box<Names>),
    /// Not an object, but a string for this field.
    Text(FieldDescriptor),
}

impl Names {
    fn of(field: &FieldDescriptor) -> Self {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => Self::Keys(Box::new(Self::of(&entry.map_entry_value_field()))),
            Kind::Message(kind) => Self::Fields(kind),
            _ if is_never_empty(field) => Self::Text(field.clone()),
            _ => Self::Any,
        }
    }

    /// The canonical form of a name, and the names inside its value.
    fn known(&self, name: String) -> (String, Self) {
        match self {
            Self::Any | Self::Text(_) => (name, Self::Any),
            Self::Keys(values) => (name, Self::clone(values)),
            Self::Fields(kind) => match kind.get_field_by_name(&name).or_else(|| kind.get_field_by_json_name(&name)) {
                Some(field) => (field.name().to_owned(), Self::of(&field)),
                None => (name, Self::Any),
            },
        }
    }
}

impl<'de> DeserializeSeed<'de> for Checked<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.values.value().map_err(D::Error::custom)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Checked<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<(), E> {
        match &self.names {
            Names::Text(field) => check_given(field, text).map_err(E::custom),
            _ => Ok(()),
        }
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(Checked { names: self.names.clone(), values: self.values })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        self.values.object().map_err(A::Error::custom)?;
        let mut seen = BTreeSet::new();
        while let Some(name) = object.next_key::<String>()? {
            let (name, names) = self.names.known(name);
            self.values.name().map_err(A::Error::custom)?;
            if seen.contains(&name) {
                return Err(A::Error::custom(format!("`{name}` appears twice")));
            }
            seen.insert(name);
            object.next_value_seed(Checked { names, values: self.values })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;
    use serde_json::json;

    use super::*;

    fn kind(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(tenure_wire::DESCRIPTORS).unwrap();
        pool.get_message_by_name(&format!("tenure.v1.{name}")).unwrap()
    }

    fn written(name: &str, message: &impl prost::Message) -> serde_json::Value {
        let message = DynamicMessage::decode(kind(name), &message.encode_to_vec()[..]).unwrap();
        serde_json::to_value(Json(&message)).unwrap()
    }

    #[test]
    fn what_cannot_be_absent_is_always_written() {
        let pool = json!({
            "name": "", "capacity": "0", "held": "0", "confirmed": "0", "available": "0", "waiter_count": "0",
            "created_revision": "0", "waited_ms": "0",
        });
        assert_eq!(written("Pool", &v1::Pool::default()), pool);
        let granted = written("IdempotencyOnceReply", &v1::IdempotencyOnceReply::default());
        assert_eq!(granted, json!({ "already_done": false, "unconfirmed": false }), "neither header nor record is set");
        let cancelled = v1::lock_cancel_reply::Result::Cancelled(false);
        let cancelled = v1::LockCancelReply { result: Some(cancelled), header: None };
        assert_eq!(written("LockCancelReply", &cancelled), json!({ "cancelled": false }));
        let member = written("Member", &v1::Member { lag: Some(0), ..Default::default() });
        assert_eq!((&member["lag"], &member["heard_ms"]), (&json!("0"), &json!(null)));
        assert_eq!((&member["alarms"], &member["role"]), (&json!([]), &json!("OUTSIDE")));
    }

    #[test]
    fn of_a_text_and_its_bytes_there_is_one() {
        let (no, record) = (String::new, v1::Record::default);
        let check = |record: v1::Record, value: Option<&str>, bytes: Option<&str>| {
            let written = written("Record", &record);
            assert_eq!((written["value"].as_str(), written["value_bytes"].as_str()), (value, bytes), "{written}");
        };
        check(record(), Some(""), None);
        check(v1::Record { value: "a".into(), ..record() }, Some("a"), None);
        check(v1::Record { value: no(), value_bytes: b"\xff"[..].into(), ..record() }, None, Some("/w=="));
    }

    #[test]
    fn an_error_inside_of_an_answer_is_a_refusal() {
        let error = v1::Error { code: "SESSION_EXPIRED".into(), message: "over".into(), ..Default::default() };
        let renewal = written("SessionRenewal", &v1::SessionRenewal { error: Some(error), ..Default::default() });
        assert_eq!((&renewal["error"]["status"], &renewal["error"]["detail"]), (&json!(410), &json!("over")));
    }

    #[test]
    fn a_text_has_a_limited_number_of_values() {
        let list = |value: &str, count: usize| format!("[{}]", vec![value; count].join(","));
        assert!(super::check(list("0", VALUES_MAX - 1).as_bytes()).is_ok());
        for many in [list("0", VALUES_MAX), list("{}", VALUES_MAX / 16)] {
            let error = super::check(many.as_bytes()).unwrap_err().to_string();
            assert!(error.contains("too many values: at most 1048576, or 65536 objects"), "{error}");
        }
    }

    #[test]
    fn one_name_twice_is_refused() {
        let check = |text: &str, expected: Result<(), &str>| {
            let result =
                read(kind("SessionCreateRequest"), text.as_bytes()).map(|_| ()).map_err(|error| error.to_string());
            assert_eq!(
                result.as_ref().map_err(|error| error.split(" at ").next().unwrap()),
                expected.as_ref().map_err(|e| *e),
                "{text}"
            );
        };
        check(r#"{"ttl_ms": 1, "id": 1, "request": {"uuid": "a"}}"#, Ok(()));
        check(r#"{"ttl_ms": 1, "ttl_ms": 1}"#, Err("`ttl_ms` appears twice"));
        check(r#"{"ttl_ms": 1, "ttlMs": 1}"#, Err("`ttl_ms` appears twice"));
        check(r#"{"metadata": {"a_b": "1", "aB": "1"}}"#, Ok(()));
        check(r#"{"metadata": {"a": "1", "a": "2"}}"#, Err("`a` appears twice"));
        check(r#"{"request": {"uuid": "a", "uuid": "b"}}"#, Err("`uuid` appears twice"));
        assert!(super::check(br#"[{"a": 1}, {"a": {"b": [1, null, 2.5, "c"]}}]"#).is_ok());
        for wrong in
            [&br#"{"a": 1, "a": 1}"#[..], br#"{"a": [{"b": 1, "\u0062": 1}]}"#, b"{", b"", b"{} {}", b"{'a': 1}"]
        {
            assert!(super::check(wrong).is_err(), "{}", wrong.escape_ascii());
        }
    }
}
