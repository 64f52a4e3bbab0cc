//! Converts directly between JSON and encoded protobuf messages, for the server and the command
//! line. It builds no intermediate message: with `prost_reflect::DynamicMessage`, that took half of
//! the CPU time of a call.
//!
//! Writing, for the native API:
//! - Numbers, booleans, strings, lists and maps are always written, even if they are 0, `false` or
//!   empty. Messages, `optional` fields and members of a `oneof` are only written if they are set.
//! - If a field exists as a string and as bytes (`value` and `value_bytes`), exactly one of them is
//!   written: the bytes if they are not UTF-8.
//! - An `Error` inside a response has the same form as the body of an error.
//! - The order of fields may change.
//!
//! etcd's messages are written without the fields that are 0, `false` or empty.
//!
//! Reading follows the JSON mapping of proto3. It rejects unknown fields. It rejects duplicate
//! names, because parsers disagree on which value wins. It also limits the number of values,
//! because an empty object is three bytes of JSON but a hundred bytes in memory. For etcd's
//! messages there is a lenient mode, which ignores unknown fields.

mod read;
mod write;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;

use prost_reflect::FieldDescriptor;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

pub use read::base64;
pub use read::read;
pub(crate) use read::read_lenient;
pub use write::write;

use tenure_runtime::descriptors;
pub use tenure_runtime::descriptors::{MessageLayout, descriptors};

/// The name of the protobuf error message, which is rendered as problem+json.
pub(crate) const ERROR: &str = "tenure.v1.Error";

/// Like [`write()`], but returns a value.
pub fn to_value(layout: &MessageLayout, message: &[u8]) -> Option<serde_json::Value> {
    serde_json::from_slice(&write(layout, message)?).ok()
}

/// Whether a field appears in every JSON response, even if it has its default value.
pub(crate) fn is_always_written(field: &FieldDescriptor) -> bool {
    !field.supports_presence() && descriptors::twin(field).is_none()
}

/// Rejects an empty string for a field that must not be empty.
pub(crate) fn check_given(field: &FieldDescriptor, text: &str) -> Result<(), String> {
    if text.is_empty() && descriptors::is_never_empty(field) {
        Err(empty_field_message(field.name()))
    } else {
        Ok(())
    }
}

fn empty_field_message(name: &str) -> String {
    format!("`{name}` is empty: leave it out if there is none")
}

fn duplicate_name<E: Error>(name: &str) -> E {
    E::custom(format!("`{name}` appears twice"))
}

/// Checks that a text is a single JSON value without duplicate names.
pub fn check(text: &[u8]) -> Result<(), serde_json::Error> {
    let mut reader = serde_json::Deserializer::from_slice(text);
    Validator(&ValueCounter::default()).deserialize(&mut reader)?;
    reader.end()
}

/// The maximum number of values in a JSON document. An object counts as 16 values and a name as 3.
const VALUES_MAX: usize = 1 << 20;

/// Counts the values of a JSON document, and enforces `VALUES_MAX`.
#[derive(Default)]
struct ValueCounter(Cell<usize>);

impl ValueCounter {
    fn object(&self) -> Result<(), String> {
        self.count(16)
    }

    fn name(&self) -> Result<(), String> {
        self.count(3)
    }

    fn value(&self) -> Result<(), String> {
        self.count(1)
    }

    fn count(&self, more: usize) -> Result<(), String> {
        self.0.set(self.0.get() + more);
        if self.0.get() <= VALUES_MAX {
            return Ok(());
        }
        Err(format!(
            "there are too many values: at most {VALUES_MAX}, or {} objects",
            VALUES_MAX / 16
        ))
    }
}

/// A visitor that checks a JSON value, recursively, for duplicate names and too many values.
struct Validator<'v>(&'v ValueCounter);

impl<'de> DeserializeSeed<'de> for Validator<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.0.value().map_err(D::Error::custom)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Validator<'_> {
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

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(Validator(self.0))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        self.0.object().map_err(A::Error::custom)?;
        let mut seen = BTreeSet::new();
        while let Some(name) = object.next_key::<String>()? {
            self.0.name().map_err(A::Error::custom)?;
            if let Some(name) = seen.replace(name) {
                return Err(duplicate_name(&name));
            }
            object.next_value_seed(Validator(self.0))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor, SerializeOptions, Value};
    use serde_json::json;
    use tenure_wire::tenure::v1;

    use super::*;

    fn kind(name: &str) -> &'static MessageLayout {
        MessageLayout::named(&format!("tenure.v1.{name}"))
    }

    fn written(name: &str, message: &impl prost::Message) -> serde_json::Value {
        to_value(kind(name), &message.encode_to_vec()).unwrap()
    }

    /// A pseudo-random number below `bound`.
    fn random_below(seed: &mut u64, bound: usize) -> usize {
        *seed =
            seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*seed >> 33) as usize % bound
    }

    fn any_value(kind: &Kind, seed: &mut u64, depth: usize) -> Value {
        let number = [0, 1, 127, 128, u64::from(u32::MAX), 1 << 53 | 1, 1 << 63, u64::MAX]
            [random_below(seed, 8)];
        let text = ["a,", "\"\\\n\u{1}é🙂", &"long ".repeat(40)][random_below(seed, 3)].to_owned();
        match kind {
            Kind::Bool => Value::Bool(number % 2 == 1),
            Kind::Int32 => Value::I32(number as i32),
            Kind::Int64 => Value::I64(number as i64),
            Kind::Uint32 => Value::U32(number as u32),
            Kind::String => Value::String(text),
            Kind::Bytes => {
                Value::Bytes(number.to_be_bytes()[random_below(seed, 9)..].to_vec().into())
            }
            Kind::Enum(_) => Value::EnumNumber(random_below(seed, 5) as i32),
            Kind::Message(kind) => Value::Message(any_message(kind, seed, depth + 1)),
            _ => Value::U64(number),
        }
    }

    /// A random message. It avoids the cases where our JSON differs from proto3's: an `Error`, and
    /// a field that is set both as a string and as bytes.
    fn any_message(kind: &MessageDescriptor, seed: &mut u64, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        for field in kind.fields() {
            let kind = field.kind();
            let is_ours = kind.as_message().is_some_and(|inner| inner.full_name() == ERROR)
                || descriptors::twin(&field).is_some_and(|twin| message.has_field(&twin));
            if is_ours || depth > 3 || random_below(seed, 3) == 0 {
                continue;
            }
            let value = match kind.as_message().filter(|_| field.is_map()) {
                Some(entry) => {
                    let of = entry.map_entry_value_field().kind();
                    Value::Map(
                        ["", "k\n"]
                            .map(|key| (MapKey::String(key.into()), any_value(&of, seed, depth)))
                            .into(),
                    )
                }
                None if field.is_list() => Value::List(
                    (0..random_below(seed, 3)).map(|_| any_value(&kind, seed, depth)).collect(),
                ),
                None => any_value(&kind, seed, depth),
            };
            message.set_field(&field, value);
        }
        DynamicMessage::decode(kind.clone(), &message.encode_to_vec()[..]).unwrap()
    }

    /// prost-reflect is the reference for the JSON mapping of proto3.
    #[test]
    fn every_message_converts_like_prost_reflect() {
        let is_ours = |kind: &MessageDescriptor| {
            !kind.full_name().starts_with("google.") && !kind.is_map_entry()
        };
        let mut seed = 1;
        for kind in
            descriptors().all_messages().filter(|kind| is_ours(kind) && kind.full_name() != ERROR)
        {
            let layout = MessageLayout::named(kind.full_name());
            for round in 0..8 {
                let message = any_message(&kind, &mut seed, 0);
                let theirs = |options| {
                    message.serialize_with_options(serde_json::value::Serializer, &options).unwrap()
                };
                let ours = to_value(layout, &message.encode_to_vec()).unwrap();
                if !layout.is_native {
                    assert_eq!(
                        ours,
                        theirs(SerializeOptions::new().use_proto_field_name(true)),
                        "{}",
                        layout.name
                    );
                    continue;
                }
                let same = |other: DynamicMessage| {
                    let other =
                        DynamicMessage::decode(kind.clone(), &other.encode_to_vec()[..]).unwrap();
                    assert_eq!(other, message, "{}", layout.name);
                };
                same(DynamicMessage::deserialize(kind.clone(), ours).unwrap());
                let options = SerializeOptions::new()
                    .use_proto_field_name(round & 1 == 0)
                    .use_enum_numbers(round & 2 == 0);
                let text = theirs(options.stringify_64_bit_integers(round & 4 == 0)).to_string();
                same(
                    DynamicMessage::decode(
                        kind.clone(),
                        &read(layout, text.as_bytes()).unwrap()[..],
                    )
                    .unwrap(),
                );
            }
        }
    }

    #[test]
    fn an_error_names_the_field_and_its_type() {
        let check = |text: &str, expected: &str| {
            let error = read(kind("LockAcquireRequest"), text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        };
        check(r#"{"nmae": "a"}"#, "unknown field `nmae`");
        check(r#"{"name": 7}"#, "expected a string in `name`");
        check(r#"{"name": ["a"]}"#, "expected a string in `name`");
        check(r#"{"ttl_ms": "5s"}"#, "expected a 64-bit integer without a sign in `ttl_ms`");
        for wrong in ["-1", "1.5", "true", "18446744073709551616", "1e300", "\"\"", "{}"] {
            check(&format!(r#"{{"ttl_ms": {wrong}}}"#), "in `ttl_ms`");
        }
        check(
            r#"{"permits": 4294967296}"#,
            "expected a 32-bit integer without a sign in `permits`",
        );
        check(r#"{"reentrant": 1}"#, "expected true or false in `reentrant`");
        check(r#"{"reentrant": "1"}"#, "expected true or false in `reentrant`");
        check(r#"{"mode": "shared"}"#, "expected one of EXCLUSIVE, SHARED, PERMITS in `mode`");
        check(r#"{"value_bytes": "!"}"#, "expected a string in base64 in `value_bytes`");
        check(r#"{"session_metadata": {"a": null}}"#, "expected a string in `session_metadata`");
        check(r#"{"session_metadata": {"a": {}}}"#, "expected a string in `session_metadata`");
        check(r#"{"wait_ms": 0, "forever": true}"#, "use `wait_ms` or `forever`, not both");
        check(r#"{"namespace": ""}"#, "`namespace` is empty");
        check("null", "expected an object");
        check("{} {}", "trailing characters");
    }

    #[test]
    fn fields_are_encoded_in_the_order_of_their_numbers() {
        let text = br#"{"forever": null, "wait_ms": 3e2, "session": "5", "ttl_ms": 0, "n\u0061me": "jobs"}"#;
        assert_eq!(
            read(kind("LockAcquireRequest"), text).unwrap(),
            b"\x0a\x04jobs\x10\x05\x28\xac\x02"
        );
    }

    #[test]
    fn a_message_does_not_keep_the_memory_of_its_text() {
        let text = format!(r#"{{"name": "jobs"{}}}"#, " ".repeat(1 << 20));
        assert!(read(kind("LockAcquireRequest"), text.as_bytes()).unwrap().capacity() < 100);
    }

    #[test]
    fn fields_without_presence_are_always_written() {
        let pool = json!({
            "name": "", "capacity": "0", "held": "0", "confirmed": "0",
            "available": "0", "waiter_count": "0",
            "create_revision": "0", "waited_ms": "0", "key_retention_ms": "0",
        });
        assert_eq!(written("Pool", &v1::Pool::default()), pool);
        let granted = written("IdempotencyOnceReply", &v1::IdempotencyOnceReply::default());
        assert_eq!(
            granted,
            json!({ "already_done": false, "unconfirmed": false }),
            "neither header nor record is set"
        );
        let cancelled = v1::lock_cancel_wait_reply::Result::Cancelled(false);
        let cancelled = v1::LockCancelWaitReply { result: Some(cancelled), header: None };
        assert_eq!(written("LockCancelWaitReply", &cancelled), json!({ "cancelled": false }));
        let member = written("Member", &v1::Member { lag: Some(0), ..Default::default() });
        assert_eq!((&member["lag"], &member["last_contact_ms"]), (&json!("0"), &json!(null)));
        assert_eq!((&member["alarms"], &member["role"]), (&json!([]), &json!("OUTSIDE")));
    }

    #[test]
    fn only_one_of_a_text_and_its_bytes_is_written() {
        let (no, record) = (String::new, v1::Record::default);
        let check = |record: v1::Record, value: Option<&str>, bytes: Option<&str>| {
            let written = written("Record", &record);
            assert_eq!(
                (written["value"].as_str(), written["value_bytes"].as_str()),
                (value, bytes),
                "{written}"
            );
        };
        check(record(), Some(""), None);
        check(v1::Record { value: "a".into(), ..record() }, Some("a"), None);
        check(
            v1::Record { value: no(), value_bytes: b"\xff"[..].into(), ..record() },
            None,
            Some("/w=="),
        );
    }

    #[test]
    fn a_nested_error_is_written_as_problem_json() {
        let error = v1::Error {
            code: "SESSION_EXPIRED".into(),
            message: "over".into(),
            ..Default::default()
        };
        let renewal = written(
            "SessionRenewal",
            &v1::SessionRenewal { error: Some(error), ..Default::default() },
        );
        assert_eq!(
            (&renewal["error"]["status"], &renewal["error"]["detail"]),
            (&json!(410), &json!("over"))
        );
    }

    #[test]
    fn a_text_has_a_limited_number_of_values() {
        let list = |value: &str, count: usize| format!("[{}]", vec![value; count].join(","));
        assert!(super::check(list("0", VALUES_MAX - 1).as_bytes()).is_ok());
        for many in [list("0", VALUES_MAX), list("{}", VALUES_MAX / 16)] {
            let error = super::check(many.as_bytes()).unwrap_err().to_string();
            assert!(
                error.contains("too many values: at most 1048576, or 65536 objects"),
                "{error}"
            );
        }
    }

    #[test]
    fn duplicate_names_are_refused() {
        let check = |text: &str, expected: Result<(), &str>| {
            let result = read(kind("SessionCreateRequest"), text.as_bytes())
                .map(|_| ())
                .map_err(|error| error.to_string());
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
        for wrong in [
            &br#"{"a": 1, "a": 1}"#[..],
            br#"{"a": [{"b": 1, "\u0062": 1}]}"#,
            b"{",
            b"",
            b"{} {}",
            b"{'a': 1}",
        ] {
            assert!(super::check(wrong).is_err(), "{}", wrong.escape_ascii());
        }
    }
}
