//! The fields of each message, looked up once. JSON and the audit log use them to work on encoded
//! messages.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};

/// The description of all APIs.
pub fn descriptors() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(tenure_wire::DESCRIPTORS).expect("the descriptors are generated"));
    &POOL
}

/// Our messages, sorted by name.
static SHAPES: LazyLock<Vec<Shape>> = LazyLock::new(|| {
    let mut all: Vec<_> =
        descriptors().all_messages().filter(|kind| !kind.full_name().starts_with("google.")).collect();
    all.sort_by(|a, b| a.full_name().cmp(b.full_name()));
    let places = all.iter().enumerate().map(|(place, kind)| (kind.full_name(), place)).collect();
    all.iter().map(|kind| Shape::new(kind, &places)).collect()
});

/// The fields of a message.
pub struct Shape {
    pub(crate) name: String,
    /// In the order of their numbers.
    pub(crate) fields: Vec<Field>,
    /// False for the messages of etcd.
    pub(crate) is_native: bool,
}

pub(crate) struct Field {
    pub(crate) name: String,
    /// The other way to write it, such as `ttlMs` for `ttl_ms`.
    pub(crate) json_name: String,
    pub(crate) number: u32,
    pub(crate) kind: Type,
    pub(crate) form: Form,
    /// The members of a `oneof` share this: the number of the first.
    pub(crate) choice: Option<u32>,
    /// The number of the field with the same value as bytes, or as a string.
    pub(crate) twin: Option<u32>,
    pub(crate) is_never_empty: bool,
}

/// The types that our protocols use.
pub(crate) enum Type {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Fixed64,
    String,
    Bytes,
    Enum(EnumDescriptor),
    Message(Inner),
}

/// A message inside another. Messages may contain each other, so this is not a reference.
#[derive(Clone, Copy)]
pub(crate) struct Inner(usize);

impl Inner {
    pub(crate) fn shape(self) -> &'static Shape {
        &SHAPES[self.0]
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// Zero is the same as absent.
    Plain,
    Optional,
    List,
    /// A list of messages with the fields `key` and `value`. All our keys are strings.
    Map,
}

impl Shape {
    fn new(kind: &MessageDescriptor, places: &HashMap<&str, usize>) -> Self {
        let field = |field: FieldDescriptor| Field {
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            number: field.number(),
            kind: match field.kind() {
                Kind::Bool => Type::Bool,
                Kind::Int32 => Type::Int32,
                Kind::Int64 => Type::Int64,
                Kind::Uint32 => Type::Uint32,
                Kind::Uint64 => Type::Uint64,
                Kind::Fixed64 => Type::Fixed64,
                Kind::String => Type::String,
                Kind::Bytes => Type::Bytes,
                Kind::Enum(kind) => Type::Enum(kind),
                Kind::Message(kind) => Type::Message(Inner(places[kind.full_name()])),
                other => panic!("{} has the type {other:?}: add that to `Type`", field.full_name()),
            },
            form: match (field.is_map(), field.is_list(), field.supports_presence()) {
                (true, ..) => Form::Map,
                (_, true, _) => Form::List,
                (.., true) => Form::Optional,
                _ => Form::Plain,
            },
            choice: field.containing_oneof().and_then(|choices| Some(choices.fields().next()?.number())),
            twin: twin(&field).map(|twin| twin.number()),
            is_never_empty: is_never_empty(&field),
        };
        let (name, is_native) = (kind.full_name().to_owned(), kind.package_name() == "tenure.v1");
        Self { name, fields: kind.fields().map(field).collect(), is_native }
    }

    /// The shape of a message, such as `tenure.v1.PutRequest`.
    ///
    /// # Panics
    /// If our protocols have no such message.
    pub fn named(name: &str) -> &'static Self {
        &SHAPES[SHAPES.binary_search_by(|shape| (*shape.name).cmp(name)).expect("the name is from the descriptors")]
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.fields.iter().any(|field| field.name == name)
    }

    /// A number or a boolean in an encoded message, such as `header.revision`. `None` if it is
    /// absent.
    pub fn number(&self, message: &[u8], path: &str) -> Option<u64> {
        if let Raw::Number(number) = self.get(message, path)? { Some(number) } else { None }
    }

    /// The same for a string.
    pub(crate) fn text<'m>(&self, message: &'m [u8], path: &str) -> Option<&'m [u8]> {
        if let Raw::Bytes(text) = self.get(message, path)? { Some(text) } else { None }
    }

    fn get<'m>(&self, mut message: &'m [u8], path: &str) -> Option<Raw<'m>> {
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        let field = self.fields.iter().find(|field| field.name == name)?;
        let (_, raw) = std::iter::from_fn(|| next_field(&mut message)).find(|(number, _)| *number == field.number)?;
        match (raw, &field.kind) {
            (Raw::Bytes(message), Type::Message(inner)) => inner.shape().get(message, rest),
            _ => Some(raw),
        }
    }
}

/// The value of a field as it is encoded.
#[derive(Clone, Copy)]
pub(crate) enum Raw<'m> {
    Number(u64),
    Bytes(&'m [u8]),
}

/// Takes a field from the start of a message. At an invalid one, the message stays unchanged.
pub(crate) fn next_field<'m>(message: &mut &'m [u8]) -> Option<(u32, Raw<'m>)> {
    let mut rest = Some(*message).filter(|rest| !rest.is_empty())?;
    loop {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let raw = match wire_type {
            WireType::Varint => Raw::Number(decode_varint(&mut rest).ok()?),
            WireType::SixtyFourBit => Raw::Number(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?)),
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                Raw::Bytes(rest.split_off(..len)?)
            }
            // Our protocols have no such fields, but a caller may add unknown ones.
            WireType::ThirtyTwoBit | WireType::StartGroup | WireType::EndGroup => {
                skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
                continue;
            }
        };
        *message = rest;
        return Some((number, raw));
    }
}

/// The field with the same value as bytes, or as a string.
pub(crate) fn twin(field: &FieldDescriptor) -> Option<FieldDescriptor> {
    let (name, kind) = match field.kind() {
        Kind::String if !field.is_list() => (format!("{}_bytes", field.name()), Kind::Bytes),
        Kind::Bytes if !field.is_list() => (field.name().strip_suffix("_bytes")?.to_owned(), Kind::String),
        _ => return None,
    };
    field.parent_message().get_field_by_name(&name).filter(|twin| twin.kind() == kind)
}

/// Strings that must not be empty, because leaving them out has another meaning. An empty one
/// usually comes from a variable that was not set. It would disable the deduplication of a job, or
/// put a key into the namespace `default`.
pub(crate) fn is_never_empty(field: &FieldDescriptor) -> bool {
    match field.parent_message().name() {
        "NewJob" => matches!(field.name(), "dedup_key" | "group" | "tenant"),
        "RedriveRequest" if matches!(field.name(), "group" | "to") => true,
        kind if kind.ends_with("Request") => matches!(field.name(), "namespace" | "owner_id"),
        _ => false,
    }
}
