//! Writes an encoded message as JSON.

use base64::Engine as _;
use prost::Message as _;
use prost::encoding::decode_varint;
use serde::Serialize;
use tenure_runtime::descriptors::{
    Cardinality, Field, FieldType, MessageLayout, RawValue, next_field,
};
use tenure_wire::tenure::v1;

use super::ERROR;
use crate::transcode::problem::problem_of;

/// Converts an encoded message to JSON. Returns `None` if the bytes are not a valid message of that
/// type.
pub fn write(layout: &MessageLayout, message: &[u8]) -> Option<Vec<u8>> {
    let mut writer =
        JsonWriter { text: Vec::with_capacity(256 + message.len()), found: Vec::with_capacity(24) };
    writer.message(layout, message)?;
    Some(writer.text)
}

struct JsonWriter<'m> {
    text: Vec<u8>,
    /// The decoded fields of all messages that are being written. The innermost message's fields
    /// come last.
    found: Vec<(u32, RawValue<'m>)>,
}

impl<'m> JsonWriter<'m> {
    /// Writes a message as an object. Returns `None` if its encoding is malformed.
    fn message(&mut self, layout: &MessageLayout, mut message: &'m [u8]) -> Option<()> {
        if layout.name == ERROR {
            return self.plain(&problem_of(&v1::Error::decode(message).ok()?));
        }

        // Collect the encoded fields first, because they may come in any order and may repeat.
        let first = self.found.len();
        self.found.extend(std::iter::from_fn(|| next_field(&mut message)));
        if !message.is_empty() {
            return None;
        }

        self.text.push(b'{');
        for field in &layout.fields {
            let last = |number| {
                self.found[first..].iter().rfind(|(found, _)| *found == number).map(|(_, raw)| *raw)
            };
            let is_set = |raw: Option<RawValue<'_>>| {
                !matches!(raw, None | Some(RawValue::Number(0) | RawValue::Bytes([])))
            };
            let raw = last(field.number);

            // The native API writes default values, but etcd's gateway omits them. A text field may
            // have a twin for binary data, such as `key` and `key_bytes`. If the twin is set, it is
            // written instead of the text.
            let is_bytes_twin = field.twin.is_some() && matches!(field.kind, FieldType::Bytes);
            let is_written = match field.form {
                Cardinality::Optional => raw.is_some(),
                Cardinality::List | Cardinality::Map => layout.is_native || raw.is_some(),
                Cardinality::Plain if !layout.is_native || is_bytes_twin => is_set(raw),
                Cardinality::Plain => !is_set(field.twin.and_then(last)),
            };
            if !is_written {
                continue;
            }

            for part in [b"\"", field.name.as_bytes(), b"\":"] {
                self.text.extend_from_slice(part);
            }
            match field.form {
                Cardinality::Plain | Cardinality::Optional => self.value(&field.kind, raw)?,
                Cardinality::List | Cardinality::Map => self.items(field, first)?,
            }
            self.text.push(b',');
        }

        self.found.truncate(first);
        self.close(b'}');
        Some(())
    }

    /// Writes a list or a map. The fields of the enclosing message start at index `first` of
    /// `found`.
    fn items(&mut self, field: &Field, first: usize) -> Option<()> {
        let (open, close) =
            if field.form == Cardinality::Map { (b'{', b'}') } else { (b'[', b']') };
        self.text.push(open);

        for at in first..self.found.len() {
            let (number, raw) = self.found[at];
            if number != field.number {
                continue;
            }

            let is_numeric =
                !matches!(field.kind, FieldType::String | FieldType::Bytes | FieldType::Message(_));
            match (raw, &field.kind) {
                (RawValue::Bytes(entry), FieldType::Message(inner))
                    if field.form == Cardinality::Map =>
                {
                    self.entry(inner.layout(), entry)?;
                }
                // Protobuf packs a list of numbers into one field.
                (RawValue::Bytes(mut packed), kind) if is_numeric => {
                    while !packed.is_empty() {
                        let item = decode_varint(&mut packed).ok()?;
                        self.value(kind, Some(RawValue::Number(item)))?;
                        self.text.push(b',');
                    }
                    continue;
                }
                (raw, kind) => self.value(kind, Some(raw))?,
            }
            self.text.push(b',');
        }
        self.close(close);
        Some(())
    }

    fn entry(&mut self, layout: &MessageLayout, mut entry: &'m [u8]) -> Option<()> {
        let mut key = None;
        let mut value = None;
        while let Some((number, raw)) = next_field(&mut entry) {
            if number == 1 {
                key = Some(raw);
            } else {
                value = Some(raw);
            }
        }

        self.value(&FieldType::String, key)?;
        self.text.push(b':');
        self.value(&layout.fields[1].kind, value)
    }

    /// Writes one value, or the default value of the type if `raw` is `None`.
    fn value(&mut self, kind: &FieldType, raw: Option<RawValue<'m>>) -> Option<()> {
        let (number, bytes) = match raw {
            Some(RawValue::Number(number)) => (Some(number), None),
            Some(RawValue::Bytes(bytes)) => (None, Some(bytes)),
            None => (Some(0), Some(&[][..])),
        };

        // Each `?` fails if the value's wire type does not fit the field's type.
        match kind {
            FieldType::Bool => self.plain(&(number? != 0)),
            FieldType::Int32 => self.plain(&(number? as i32)),
            FieldType::Uint32 => self.plain(&(number? as u32)),
            // Many programs read JSON numbers as doubles, which are not exact above 2^53.
            FieldType::Int64 => self.quoted(&(number? as i64)),
            FieldType::Uint64 | FieldType::Fixed64 => self.quoted(&number?),
            FieldType::String => self.plain(str::from_utf8(bytes?).ok()?),
            FieldType::Bytes => {
                self.plain(base64::engine::general_purpose::STANDARD.encode(bytes?).as_str())
            }
            FieldType::Enum(kind) => match kind.get_value(number? as i32) {
                Some(value) => self.plain(value.name()),
                None => self.plain(&(number? as i32)),
            },
            FieldType::Message(inner) => self.message(inner.layout(), bytes?),
        }
    }

    fn plain(&mut self, value: &(impl Serialize + ?Sized)) -> Option<()> {
        serde_json::to_writer(&mut self.text, value).ok()
    }

    fn quoted(&mut self, number: &impl Serialize) -> Option<()> {
        self.text.push(b'"');
        self.plain(number)?;
        self.text.push(b'"');
        Some(())
    }

    /// Closes an object or a list, and removes the trailing comma of its last item.
    fn close(&mut self, bracket: u8) {
        self.text.pop_if(|last| *last == b',');
        self.text.push(bracket);
    }
}
