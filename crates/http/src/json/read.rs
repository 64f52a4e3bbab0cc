//! Reads JSON into an encoded message, in one pass.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use prost::encoding::{WireType, encode_key, encode_varint};
use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use tenure_runtime::descriptors::{Cardinality, Field, FieldType, MessageLayout};

use super::{ValueCounter, duplicate_name, empty_field_message};

/// The maximum depth of nested messages. Only transactions can nest, and real ones stay far below
/// this.
const DEPTH_MAX: usize = 100;
/// Floating-point numbers are exact integers below this.
const EXACT_FLOAT_MAX: f64 = (1_u64 << 53) as f64;

/// Encodes a message of `tenure.v1`.
pub fn read(layout: &'static MessageLayout, text: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    encode(layout, text, Strictness::Strict)
}

/// Like [`read`], but follows etcd's gateway: it ignores unknown fields and unknown enum names, and
/// accepts integers such as `"1e3"`.
pub(crate) fn read_lenient(
    layout: &'static MessageLayout,
    text: &[u8],
) -> Result<Vec<u8>, serde_json::Error> {
    encode(layout, text, Strictness::Lenient)
}

#[derive(Clone, Copy, PartialEq)]
enum Strictness {
    Strict,
    Lenient,
}

fn encode(
    layout: &'static MessageLayout,
    text: &[u8],
    strictness: Strictness,
) -> Result<Vec<u8>, serde_json::Error> {
    let is_lenient = strictness == Strictness::Lenient;
    let mut reader = MessageEncoder {
        message: Vec::with_capacity(text.len()),
        given: Vec::with_capacity(16),
        values: ValueCounter::default(),
        depth: 0,
        is_lenient,
    };

    let mut text = serde_json::Deserializer::from_slice(text);
    if is_lenient {
        // serde_json's own limit also counts lists, so it would stop before `DEPTH_MAX`.
        text.disable_recursion_limit();
    }
    text.deserialize_any(RootVisitor(&mut reader, layout))?;
    text.end()?;

    // Free the spare capacity: a waiting call keeps this buffer, and the memory budget is only
    // charged for its length.
    reader.message.shrink_to_fit();
    Ok(reader.message)
}

struct MessageEncoder {
    message: Vec<u8>,
    /// The fields read so far in all open objects, with their ranges in `message`. The innermost
    /// object's fields come last.
    given: Vec<(&'static Field, Range<usize>)>,
    values: ValueCounter,
    depth: usize,
    is_lenient: bool,
}

/// A field name or map key. It is only copied if it contains escapes.
#[derive(Deserialize)]
struct JsonKey<'t>(#[serde(borrow)] Cow<'t, str>);

impl MessageEncoder {
    /// Encodes the fields of a JSON object as a message with this layout.
    fn fields<'de, A: MapAccess<'de>>(
        &mut self,
        layout: &'static MessageLayout,
        mut object: A,
    ) -> Result<(), A::Error> {
        self.values.object().map_err(Error::custom)?;
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Error::custom(format!("messages are nested more than {DEPTH_MAX} deep")));
        }

        // `given` lists the fields read so far, and `message` has their bytes. Both are shared with
        // the enclosing messages, so note where this message begins.
        let first = self.given.len();
        let start = self.message.len();
        while let Some(JsonKey(name)) = object.next_key()? {
            let field =
                layout.fields.iter().find(|field| field.name == name || field.json_name == name);
            if field.is_none() && self.is_lenient {
                object.next_value::<IgnoredAny>()?;
                continue;
            }
            self.values.name().map_err(Error::custom)?;
            let field = field.ok_or_else(|| Error::custom(format!("unknown field `{name}`")))?;
            if self.given[first..].iter().any(|(other, _)| other.number == field.number) {
                return Err(duplicate_name(&field.name));
            }

            let before = self.message.len();
            object.next_value_seed(FieldVisitor {
                reader: self,
                field,
                kind: &field.kind,
                number: field.number,
                form: field.form,
            })?;
            let bytes = before..self.message.len();

            // Only one field of a `oneof` may be set. A field that wrote no bytes does not count.
            let is_same_oneof = |(other, bytes): &&(&Field, Range<usize>)| {
                other.oneof == field.oneof && !bytes.is_empty()
            };
            if field.oneof.is_some()
                && !bytes.is_empty()
                && let Some((other, _)) = self.given[first..].iter().find(is_same_oneof)
            {
                return Err(Error::custom(format!(
                    "use `{}` or `{}`, not both",
                    other.name, field.name
                )));
            }
            self.given.push((field, bytes));
        }

        self.sort_fields(first, start);
        self.given.truncate(first);
        self.depth -= 1;
        Ok(())
    }

    /// Sorts the fields of the innermost message by number: the audit log only reads the start of a
    /// long message, and needs to find the names there. The message begins at index `first` of
    /// `given`, and at byte `start`.
    fn sort_fields(&mut self, first: usize, start: usize) {
        let given = &mut self.given[first..];
        if given.is_sorted_by_key(|(field, _)| field.number) {
            return;
        }

        given.sort_unstable_by_key(|(field, _)| field.number);
        let end = self.message.len();
        for (_, bytes) in given {
            self.message.extend_from_within(bytes.clone());
        }
        self.message.drain(start..end);
    }

    /// Encodes a field with the bytes that `content` appends.
    fn inner<E>(
        &mut self,
        number: u32,
        content: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        encode_key(number, WireType::LengthDelimited, &mut self.message);
        let start = self.message.len();
        content(self)?;
        let end = self.message.len();
        encode_varint((end - start) as u64, &mut self.message);
        let length_bytes = self.message.len() - end;
        self.message[start..].rotate_right(length_bytes);
        Ok(())
    }

    fn bytes(&mut self, number: u32, bytes: &[u8]) {
        encode_key(number, WireType::LengthDelimited, &mut self.message);
        encode_varint(bytes.len() as u64, &mut self.message);
        self.message.extend_from_slice(bytes);
    }
}

/// The visitor for the top-level object.
struct RootVisitor<'r>(&'r mut MessageEncoder, &'static MessageLayout);

impl<'de> Visitor<'de> for RootVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        self.0.fields(self.1, object)
    }
}

/// The visitor for the value of `field`, or for one item of a list or map.
struct FieldVisitor<'r> {
    reader: &'r mut MessageEncoder,
    field: &'static Field,
    kind: &'static FieldType,
    number: u32,
    form: Cardinality,
}

impl FieldVisitor<'_> {
    /// The expected scalar or message type. `None` if a list or a map is expected.
    fn single(&self) -> Option<&'static FieldType> {
        matches!(self.form, Cardinality::Plain | Cardinality::Optional).then_some(self.kind)
    }

    fn integer<E: Error>(self, value: i128, found: Unexpected<'_>) -> Result<(), E> {
        let fits = match self.single() {
            Some(FieldType::Int32 | FieldType::Enum(_)) => i32::try_from(value).is_ok(),
            Some(FieldType::Uint32) => u32::try_from(value).is_ok(),
            Some(FieldType::Int64) => i64::try_from(value).is_ok(),
            Some(FieldType::Uint64 | FieldType::Fixed64) => u64::try_from(value).is_ok(),
            _ => return Err(E::invalid_type(found, &self)),
        };
        // A negative number is encoded as its two's complement in 64 bits.
        if fits { self.put_number(value as u64) } else { Err(E::invalid_value(found, &self)) }
    }

    fn put_number<E>(self, value: u64) -> Result<(), E> {
        let message = &mut self.reader.message;
        match self.kind {
            _ if value == 0 && self.form == Cardinality::Plain => {}
            FieldType::Fixed64 => prost::encoding::fixed64::encode(self.number, &value, message),
            _ => prost::encoding::uint64::encode(self.number, &value, message),
        }
        Ok(())
    }

    fn put_bytes<E>(self, bytes: &[u8]) -> Result<(), E> {
        if !bytes.is_empty() || self.form != Cardinality::Plain {
            self.reader.bytes(self.number, bytes);
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for FieldVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.reader.values.value().map_err(Error::custom)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let expected = match self.single() {
            None if self.form == Cardinality::List => "a list",
            None | Some(FieldType::Message(_)) => "an object",
            Some(FieldType::Bool) => "true or false",
            Some(FieldType::Int32) => "a 32-bit integer",
            Some(FieldType::Int64) => "a 64-bit integer",
            Some(FieldType::Uint32) => "a 32-bit integer without a sign",
            Some(FieldType::Uint64 | FieldType::Fixed64) => "a 64-bit integer without a sign",
            Some(FieldType::String) => "a string",
            Some(FieldType::Bytes) => "a string in base64",
            Some(FieldType::Enum(kind)) => {
                let names: Vec<_> = kind.values().map(|value| value.name().to_owned()).collect();
                &format!("one of {}", names.join(", "))
            }
        };
        write!(f, "{expected} in `{}`", self.field.name)
    }

    /// A `null` field is treated as unset. An item of a list or map cannot be `null`.
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.form == self.field.form {
            Ok(())
        } else {
            Err(E::invalid_type(Unexpected::Unit, &self))
        }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        match self.single() {
            Some(FieldType::Bool) => self.put_number(value.into()),
            _ => Err(E::invalid_type(Unexpected::Bool(value), &self)),
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.integer(value.into(), Unexpected::Signed(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.integer(value.into(), Unexpected::Unsigned(value))
    }

    /// Accepts a whole number written as a float, such as `1e3` or `1000.0`.
    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        let found = Unexpected::Float(value);
        // Rounding would turn a large id into a different one.
        if self.reader.is_lenient && value.abs() >= EXACT_FLOAT_MAX {
            return Err(E::invalid_value(found, &self));
        }
        if value.fract() == 0.0 {
            self.integer(value as i128, found)
        } else {
            Err(E::invalid_type(found, &self))
        }
    }

    /// Encodes a JSON string as the field's type: text, base64 bytes, an enum name or a number.
    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        // Do not quote long values in error messages.
        let found = if text.len() <= 64 {
            Unexpected::Str(text)
        } else {
            Unexpected::Other("a long string")
        };

        // Text and bytes are written at once. Any other string must stand for a number.
        let number = match self.single() {
            Some(FieldType::String) if text.is_empty() && self.field.is_never_empty => {
                return Err(E::custom(empty_field_message(&self.field.name)));
            }
            Some(FieldType::String) => return self.put_bytes(text.as_bytes()),
            Some(FieldType::Bytes) => match base64(text) {
                Ok(bytes) => return self.put_bytes(&bytes),
                Err(_) => None,
            },
            Some(FieldType::Enum(kind)) => match kind.get_value_by_name(text) {
                None if self.reader.is_lenient => return Ok(()),
                value => value.map(|value| value.number().into()),
            },
            _ if self.reader.is_lenient => quoted_integer(text),
            _ => text.parse().ok(),
        };

        match number {
            Some(number) => self.integer(number, found),
            None => Err(E::invalid_value(found, &self)),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if self.form != Cardinality::List {
            return Err(Error::invalid_type(Unexpected::Other("a list"), &self));
        }
        while list
            .next_element_seed(FieldVisitor {
                reader: self.reader,
                form: Cardinality::Optional,
                ..self
            })?
            .is_some()
        {}
        Ok(())
    }

    /// Encodes a JSON object as a nested message, or as the entries of a map field.
    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let layout = match self.kind {
            FieldType::Message(inner) if self.form != Cardinality::List => inner.layout(),
            _ => return Err(Error::invalid_type(Unexpected::Other("an object"), &self)),
        };
        let Self { reader, field, number, .. } = self;
        if field.form != Cardinality::Map {
            return reader.inner(number, |reader| reader.fields(layout, object));
        }

        // Protobuf encodes each entry of a map as a message: field 1 is the key, and 2 the value.
        reader.values.object().map_err(Error::custom)?;
        let mut keys = BTreeSet::new();
        while let Some(JsonKey(key)) = object.next_key()? {
            reader.values.name().map_err(Error::custom)?;
            reader.inner(number, |reader| {
                reader.bytes(1, key.as_bytes());
                object.next_value_seed(FieldVisitor {
                    reader,
                    field,
                    kind: &layout.fields[1].kind,
                    number: 2,
                    form: Cardinality::Plain,
                })
            })?;
            let duplicate = keys.replace(key);
            if let Some(key) = duplicate {
                return Err(duplicate_name(&key));
            }
        }
        Ok(())
    }
}

/// Reads a string that holds a whole number in any JSON notation, such as `1e3` or `2.0`.
fn quoted_integer(text: &str) -> Option<i128> {
    let number: serde_json::Number = text.parse().ok()?;
    let exact = |float: &f64| float.fract() == 0.0 && float.abs() < EXACT_FLOAT_MAX;
    number.as_i128().or_else(|| number.as_f64().filter(exact).map(|float| float as i128))
}

/// Decodes base64 like Go, because etcd's clients may depend on it: the standard or the URL-safe
/// alphabet, with or without padding. Line breaks are ignored.
pub fn base64(text: &str) -> Result<Vec<u8>, String> {
    use base64::Engine;
    use base64::alphabet::{STANDARD, URL_SAFE};
    use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
    let alphabet = if text.contains('-') || text.contains('_') { &URL_SAFE } else { &STANDARD };
    let is_whole = text.len().is_multiple_of(4);
    let padding =
        if is_whole { DecodePaddingMode::RequireCanonical } else { DecodePaddingMode::RequireNone };
    let config = GeneralPurposeConfig::new()
        .with_decode_padding_mode(padding)
        .with_decode_allow_trailing_bits(true);
    let engine = GeneralPurpose::new(alphabet, config);
    // Line breaks are rare, and removing them copies the text.
    let has_breaks = text.contains('\n') || text.contains('\r');
    let decoded = if has_breaks {
        engine.decode(text.replace(['\r', '\n'], ""))
    } else {
        engine.decode(text)
    };
    decoded.map_err(|error| format!("not base64: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_in_strings() {
        let check = |text: &str, expected: Option<i128>| {
            assert_eq!(quoted_integer(text), expected, "{text}")
        };
        check("-9223372036854775808", Some(i64::MIN.into()));
        check("18446744073709551615", Some(u64::MAX.into()));
        check("1e3", Some(1000));
        check("2.0", Some(2));
        for wrong in ["2.5", "+1", "01", " 1", "1 ", "nan", "", "9007199254740993.0"] {
            check(wrong, None);
        }
    }

    #[test]
    fn both_alphabets_with_and_without_padding() {
        let check = |text: &str, expected: Option<&[u8]>| {
            assert_eq!(base64(text).ok().as_deref(), expected, "{text}")
        };
        check("", Some(b""));
        check("YQ==", Some(b"a"));
        check("YQ", Some(b"a"));
        check("YR==", Some(b"a"));
        check("YQ=", None);
        check("_-8=", Some(&[0xff, 0xef]));
        check("/+8", Some(&[0xff, 0xef]));
        check("_+8=", None);
        check("Y", None);
        check("YW\r\nJj", Some(b"abc"));
    }
}
