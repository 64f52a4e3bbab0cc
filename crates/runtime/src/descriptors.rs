//! The field layout of each protobuf message, computed once from the descriptors. The JSON
//! converter and the audit log use it to work directly on encoded messages.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{
    DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
};

/// The decoder refuses messages that are nested deeper.
const DEPTH_MAX: u32 = 100;

/// The protobuf descriptors of all APIs.
pub fn descriptors() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(tenure_wire::DESCRIPTORS).expect("the descriptors are generated")
    });
    &POOL
}

/// The layouts of all messages except Google's, sorted by name.
static LAYOUTS: LazyLock<Vec<MessageLayout>> = LazyLock::new(|| {
    let mut all: Vec<_> = descriptors()
        .all_messages()
        .filter(|kind| !kind.full_name().starts_with("google."))
        .collect();
    all.sort_by(|a, b| a.full_name().cmp(b.full_name()));
    let indexes = all.iter().enumerate().map(|(index, kind)| (kind.full_name(), index)).collect();
    all.iter().map(|kind| MessageLayout::new(kind, &indexes)).collect()
});

/// The fields of a message.
pub struct MessageLayout {
    pub name: String,
    /// The fields, in the order of their numbers.
    pub fields: Vec<Field>,
    /// Whether the message belongs to the native API rather than to etcd's.
    pub is_native: bool,
}

pub struct Field {
    pub name: String,
    /// The camel-case name of the field, such as `ttlMs` for `ttl_ms`.
    pub json_name: String,
    pub number: u32,
    pub kind: FieldType,
    pub form: Cardinality,
    /// Identifies the field's `oneof`, if any, by the number of its first member.
    pub oneof: Option<u32>,
    /// The number of the twin field that holds the same value as bytes or as a string, such as
    /// `key_bytes` for `key`.
    pub twin: Option<u32>,
    pub is_never_empty: bool,
}

/// The protobuf field types that the APIs use.
pub enum FieldType {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Fixed64,
    String,
    Bytes,
    Enum(EnumDescriptor),
    Message(MessageIndex),
}

/// The type of a nested message, as an index. It cannot be a reference, because messages may
/// contain each other.
#[derive(Clone, Copy)]
pub struct MessageIndex(usize);

impl MessageIndex {
    pub fn layout(self) -> &'static MessageLayout {
        &LAYOUTS[self.0]
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cardinality {
    /// A field without presence tracking: the default value is indistinguishable from an absent
    /// field.
    Plain,
    Optional,
    List,
    /// A list of messages with the fields `key` and `value`. All map keys in the APIs are strings.
    Map,
}

impl MessageLayout {
    /// Computes the layout of a message type. `indexes` has the index of each type by its full
    /// name, for the fields that hold messages.
    fn new(kind: &MessageDescriptor, indexes: &HashMap<&str, usize>) -> Self {
        let field = |field: FieldDescriptor| Field {
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            number: field.number(),
            kind: match field.kind() {
                Kind::Bool => FieldType::Bool,
                Kind::Int32 => FieldType::Int32,
                Kind::Int64 => FieldType::Int64,
                Kind::Uint32 => FieldType::Uint32,
                Kind::Uint64 => FieldType::Uint64,
                Kind::Fixed64 => FieldType::Fixed64,
                Kind::String => FieldType::String,
                Kind::Bytes => FieldType::Bytes,
                Kind::Enum(kind) => FieldType::Enum(kind),
                Kind::Message(kind) => FieldType::Message(MessageIndex(indexes[kind.full_name()])),
                other => {
                    panic!("{} has the type {other:?}: add that to `FieldType`", field.full_name())
                }
            },
            form: if field.is_map() {
                Cardinality::Map
            } else if field.is_list() {
                Cardinality::List
            } else if field.supports_presence() {
                Cardinality::Optional
            } else {
                Cardinality::Plain
            },
            // A oneof is identified by the number of its first field.
            oneof: field
                .containing_oneof()
                .and_then(|choices| Some(choices.fields().next()?.number())),
            twin: twin(&field).map(|twin| twin.number()),
            is_never_empty: is_never_empty(&field),
        };

        Self {
            name: kind.full_name().to_owned(),
            fields: kind.fields().map(field).collect(),
            is_native: kind.package_name() == "tenure.v1",
        }
    }

    /// The layout of a message, such as `tenure.v1.PutRequest`.
    ///
    /// # Panics
    /// If the APIs have no message with this name.
    pub fn named(name: &str) -> &'static Self {
        &LAYOUTS[LAYOUTS
            .binary_search_by(|layout| (*layout.name).cmp(name))
            .expect("the name is from the descriptors")]
    }

    /// The layout of the request of a method, by its path, such as `/tenure.v1.Kv/Put`.
    pub fn of_request(path: &str) -> Option<&'static Self> {
        static BY_PATH: LazyLock<HashMap<String, &MessageLayout>> = LazyLock::new(|| {
            let methods =
                descriptors().services().flat_map(|service| service.methods().collect::<Vec<_>>());
            let path = |method: &MethodDescriptor| {
                format!("/{}/{}", method.parent_service().full_name(), method.name())
            };
            methods
                .map(|method| (path(&method), MessageLayout::named(method.input().full_name())))
                .collect()
        });
        BY_PATH.get(path).copied()
    }

    /// Finds the first field or enum value of an encoded message that this release does not know,
    /// at any depth. Returns the name of the field, or `body`, and a description. Malformed
    /// messages are left to the decoder.
    pub fn find_unknown(&self, message: &[u8]) -> Option<(&str, String)> {
        self.find_unknown_within(message, DEPTH_MAX)
    }

    /// Finds the first field or enum value that this release does not know, at most `depth`
    /// messages deep. Returns the part of the request to blame, and a description of what is
    /// unknown. The search of a message ends where its encoding is invalid.
    fn find_unknown_within(&self, mut message: &[u8], depth: u32) -> Option<(&str, String)> {
        while !message.is_empty() {
            let mut lookahead = message;
            let (number, wire_type) = decode_key(&mut lookahead).ok()?;
            let Some(field) = self.fields.iter().find(|field| field.number == number) else {
                return Some(("body", format!("field {number} of {}", self.name)));
            };
            // `next_field` would skip these, and no field has them.
            if matches!(
                wire_type,
                WireType::ThirtyTwoBit | WireType::StartGroup | WireType::EndGroup
            ) {
                return None;
            }

            // The field is known, but its value may contain something that is not.
            let (_, value) = next_field(&mut message)?;
            let unknown = match (&field.kind, value) {
                (FieldType::Message(inner), RawValue::Bytes(bytes)) => {
                    inner.layout().find_unknown_within(bytes, depth.checked_sub(1)?)
                }
                (FieldType::Enum(kind), RawValue::Number(value)) => {
                    unknown_value(field, kind, value)
                }
                (FieldType::Enum(kind), RawValue::Bytes(mut packed)) => {
                    std::iter::from_fn(|| decode_varint(&mut packed).ok())
                        .find_map(|value| unknown_value(field, kind, value))
                }
                _ => None,
            };
            if unknown.is_some() {
                return unknown;
            }
        }
        None
    }

    pub fn has(&self, name: &str) -> bool {
        self.fields.iter().any(|field| field.name == name)
    }

    /// Reads a number or a boolean at a dotted path, such as `header.revision`, from an encoded
    /// message. `None` if it is absent.
    pub fn number(&self, message: &[u8], path: &str) -> Option<u64> {
        if let RawValue::Number(number) = self.get(message, path)? { Some(number) } else { None }
    }

    /// Reads a string at a dotted path from an encoded message. `None` if it is absent.
    pub fn text<'m>(&self, message: &'m [u8], path: &str) -> Option<&'m [u8]> {
        if let RawValue::Bytes(text) = self.get(message, path)? { Some(text) } else { None }
    }

    fn get<'m>(&self, mut message: &'m [u8], path: &str) -> Option<RawValue<'m>> {
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        let field = self.fields.iter().find(|field| field.name == name)?;
        let (_, raw) = std::iter::from_fn(|| next_field(&mut message))
            .find(|(number, _)| *number == field.number)?;
        match (raw, &field.kind) {
            (RawValue::Bytes(message), FieldType::Message(inner)) => {
                inner.layout().get(message, rest)
            }
            _ => Some(raw),
        }
    }
}

fn unknown_value<'f>(
    field: &'f Field,
    kind: &EnumDescriptor,
    value: u64,
) -> Option<(&'f str, String)> {
    kind.get_value(value as i32)
        .is_none()
        .then(|| (&*field.name, format!("value {value} of {}", kind.full_name())))
}

/// The value of a field in its wire encoding.
#[derive(Clone, Copy)]
pub enum RawValue<'m> {
    Number(u64),
    Bytes(&'m [u8]),
}

/// Takes the next field from the start of a message. If the field is invalid, returns `None` and
/// leaves the message unchanged.
pub fn next_field<'m>(message: &mut &'m [u8]) -> Option<(u32, RawValue<'m>)> {
    if message.is_empty() {
        return None;
    }

    let mut rest = *message;
    loop {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let raw = match wire_type {
            WireType::Varint => RawValue::Number(decode_varint(&mut rest).ok()?),
            WireType::SixtyFourBit => {
                RawValue::Number(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?))
            }
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                RawValue::Bytes(rest.split_off(..len)?)
            }
            // The APIs use none of these wire types, but a caller may add unknown fields.
            WireType::ThirtyTwoBit | WireType::StartGroup | WireType::EndGroup => {
                skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
                continue;
            }
        };

        *message = rest;
        return Some((number, raw));
    }
}

/// The twin of a field: the field that holds the same value as bytes or as a string, such as
/// `key_bytes` for `key`.
pub fn twin(field: &FieldDescriptor) -> Option<FieldDescriptor> {
    let (name, kind) = match field.kind() {
        Kind::String if !field.is_list() => (format!("{}_bytes", field.name()), Kind::Bytes),
        Kind::Bytes if !field.is_list() => {
            (field.name().strip_suffix("_bytes")?.to_owned(), Kind::String)
        }
        _ => return None,
    };
    field.parent_message().get_field_by_name(&name).filter(|twin| twin.kind() == kind)
}

/// Whether a string field must not be empty, because omitting it has a different meaning. An empty
/// string usually comes from an unset variable. It would disable the deduplication of a job, or put
/// a key into the namespace `default`.
pub fn is_never_empty(field: &FieldDescriptor) -> bool {
    match field.parent_message().name() {
        "NewJob" => matches!(field.name(), "key" | "merge_key" | "group" | "tenant"),
        "ReserveRequest" | "PoolReturnRequest" if field.name() == "key" => true,
        "RedriveRequest" if matches!(field.name(), "group" | "to") => true,
        kind if kind.ends_with("Request") => matches!(field.name(), "namespace" | "owner_id"),
        _ => false,
    }
}
