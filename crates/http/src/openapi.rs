//! `/openapi.json`: describes the native API as an OpenAPI 3.1 document.
//!
//! The document is generated from the descriptors that also serve the API, and its descriptions
//! come from the proto files. The types follow `json`: 64-bit numbers are strings, and bytes are
//! base64.
//!
//! Requests may omit fields that responses always have. So a message that is used for both has two
//! schemas, and the name of the response schema ends in `Output`.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::json;
use crate::transcode::{HttpRule, Transcoder, batch};

pub(crate) fn document(transcoder: &Transcoder) -> String {
    let descriptions: Descriptions =
        tenure_wire::DESCRIPTIONS.lines().filter_map(|line| line.split_once('\t')).collect();
    let mut schemas = Schemas::new(&descriptions, transcoder);

    // Each HTTP rule becomes an operation, and adds the schemas that it uses.
    let mut paths: BTreeMap<String, Map<String, Value>> = BTreeMap::new();
    let mut services = BTreeSet::new();
    let mut ids = BTreeSet::new();
    for rule in native(transcoder) {
        let (variables, path) = rule.template.for_openapi();
        let operation = operation(rule, &variables, id(rule, &mut ids), &mut schemas);
        services.insert(rule.method.parent_service().full_name().to_owned());
        paths.entry(path).or_default().insert(rule.verb.as_str().to_ascii_lowercase(), operation);
    }
    paths.entry(batch::PATH.to_owned()).or_default().insert("post".to_owned(), batch_operation());

    // Operations are grouped by one tag for each service.
    let tags: Vec<Value> = services
        .iter()
        .map(|service| {
            let name = service.rsplit('.').next().unwrap_or_default();
            with_description(json!({ "name": name }), descriptions.get(service.as_str()))
        })
        .collect();

    let schemas = schemas.finish();
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Tenure",
            "version": env!("CARGO_PKG_VERSION"),
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "tags": tags,
        "paths": paths,
        "components": { "schemas": schemas },
    })
    .to_string()
}

fn native(transcoder: &Transcoder) -> impl Iterator<Item = &HttpRule> {
    transcoder.rules().iter().filter(|rule| rule.template.text.starts_with("/v1/"))
}

/// The descriptions in the proto files, by name.
type Descriptions = BTreeMap<&'static str, &'static str>;

/// The description of a field. The fields that many messages share are described once, by name.
fn describe<'d>(
    descriptions: &'d Descriptions,
    field: &FieldDescriptor,
) -> Option<&'d &'static str> {
    descriptions.get(field.full_name()).or_else(|| descriptions.get(field.name()))
}

fn with_description(mut value: Value, descriptions: Option<&&str>) -> Value {
    if let Some(descriptions) = descriptions {
        value["description"] = (*descriptions).into();
    }
    value
}

/// The operation id of a binding: the method's name for its first binding, with the HTTP verb
/// appended for further bindings.
fn id(rule: &HttpRule, ids: &mut BTreeSet<String>) -> String {
    let name = format!("{}_{}", rule.method.parent_service().name(), rule.method.name());
    let by_verb = format!("{name}_{}", rule.verb.as_str().to_ascii_lowercase());
    let more = (2..).map(|number| format!("{by_verb}_{number}"));
    let free = [name, by_verb.clone()]
        .into_iter()
        .chain(more)
        .find(|id| !ids.contains(id))
        .unwrap_or(by_verb);
    ids.insert(free.clone());
    free
}

/// Describes one HTTP rule: its parameters, its body and its responses.
fn operation(rule: &HttpRule, variables: &[&str], id: String, schemas: &mut Schemas<'_>) -> Value {
    let service = rule.method.parent_service();
    let mut operation = json!({
        "operationId": id,
        "tags": [service.name()],
        "responses": {
            "200": success_response(rule, schemas),
            "default": error_response(),
        },
    });

    let parameters = parameters(rule, variables, schemas);
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    if rule.has_body {
        let schema = schemas.message(&rule.method.input(), Direction::Request);
        let content = json!({ "application/json": { "schema": schema } });
        operation["requestBody"] = json!({ "required": true, "content": content });
    }
    if has_etag(rule) && rule.verb == http::Method::GET {
        let description = "Nothing has changed since the tag in If-None-Match.";
        operation["responses"]["304"] = json!({ "description": description });
    }

    with_description(operation, schemas.descriptions.get(rule.method.full_name()))
}

/// The operation for `/v1/batch`, written by hand because a batch is not a gRPC method.
fn batch_operation() -> Value {
    // Both bodies are an object with a single list of objects.
    let list = |name: &str, required: &[&str], properties: Value| {
        let item = json!({ "type": "object", "required": required, "properties": properties });
        let list =
            json!({ "type": "array", "minItems": 1, "maxItems": batch::CALLS_MAX, "items": item });
        let schema = json!({ "type": "object", "required": [name], "properties": { name: list } });
        json!({ "application/json": { "schema": schema } })
    };

    let text = json!({ "type": "string" });
    let object = json!({ "type": "object" });
    let calls = json!({ "method": text, "path": text, "body": object, "idempotency_key": text });
    let responses = json!({ "status": { "type": "integer" }, "body": object });

    json!({
        "operationId": "Batch",
        "description": "Makes several independent calls at once, in at most 1 MiB. If the batch \
            itself gets a 4xx, no call has run. Once the responses have 16 MiB, further large \
            reads get RATE_LIMITED. A call that needs the record store delays its batch, so send \
            renewals separately. Streams and calls that may wait \
            are refused.",
        "requestBody": { "required": true, "content": list("calls", &["path"], calls) },
        "responses": {
            "200": {
                "description": "A response for each call, in order.",
                "content": list("replies", &["status", "body"], responses),
            },
            "default": error_response(),
        },
    })
}

fn error_response() -> Value {
    json!({
        "description": "The call failed. `code` and `facts` explain why.",
        "content": { "application/problem+json": { "schema": reference("Problem") } },
    })
}

/// The response: one message, or a stream with a line or a server-sent event for each message.
fn success_response(rule: &HttpRule, schemas: &mut Schemas<'_>) -> Value {
    let message = schemas.message(&rule.method.output(), Direction::Response);
    if !rule.method.is_server_streaming() {
        let mut response = json!({
            "description": "Done.",
            "content": { "application/json": { "schema": message } },
        });
        if has_etag(rule) {
            let description = "The `mod_revision` of the key, or the version of the configuration.";
            response["headers"] =
                json!({ "ETag": { "description": description, "schema": { "type": "string" } } });
        }
        return response;
    }
    let line =
        json!({ "type": "object", "required": ["result"], "properties": { "result": message } });
    json!({
        "description": "A stream: a JSON object per line, or server-sent events whose data is the \
            message itself and whose id, where there is one, is its `resume`. An error after the \
            first response is the last line, under `error`, or an event named `error`.",
        "content": {
            "application/json": { "schema": line },
            "text/event-stream": { "schema": { "type": "string" } },
        },
    })
}

/// True if the response has an `ETag`.
fn has_etag(rule: &HttpRule) -> bool {
    matches!(
        rule.method.output().name(),
        "GetReply" | "PutReply" | "ConfigGetReply" | "ConfigChangeReply"
    )
}

fn header(name: &str, description: &str) -> Value {
    json!({
        "name": name,
        "in": "header",
        "required": false,
        "description": description,
        "schema": { "type": "string" },
    })
}

/// Describes what a call takes from its path, its query and its headers.
fn parameters(rule: &HttpRule, variables: &[&str], schemas: &mut Schemas<'_>) -> Vec<Value> {
    let input = rule.method.input();
    let mut parameters = Vec::new();

    // A call without a body takes its scalar fields from the query.
    for field in input.fields() {
        let in_path = variables.contains(&field.name());
        let is_scalar = !matches!(field.kind(), Kind::Message(_)) && !field.is_map();
        if in_path || (!rule.has_body && is_scalar) {
            let parameter = json!({
                "name": field.name(),
                "in": if in_path { "path" } else { "query" },
                "required": in_path,
                "schema": schemas.field(&field, Direction::Request),
            });
            parameters.push(with_description(parameter, describe(schemas.descriptions, &field)));
        }
    }

    // A header is listed only if the call has the field that the header stands for.
    if input.get_field_by_name("request").is_some() {
        parameters.push(header(
            "Idempotency-Key",
            "The request id: 32 hexadecimal digits, hyphens allowed.",
        ));
    }
    if rule.method.is_server_streaming() && input.get_field_by_name("resume").is_some() {
        parameters.push(header(
            "Last-Event-ID",
            "The `resume` to continue from, as browsers send it. It overrides the one in the URL.",
        ));
    }
    if has_etag(rule) && rule.verb == http::Method::GET {
        parameters.push(header(
            "If-None-Match",
            "The tag that you already have. The response is 304 if nothing has changed.",
        ));
    }

    let is_expect = |field: &FieldDescriptor| {
        field.name() == "expect_version"
            || field.kind().as_message().is_some_and(|kind| kind.full_name() == "tenure.v1.Expect")
    };
    if input.fields().any(|field| is_expect(&field)) {
        parameters.push(header(
            "If-Match",
            "Change it only if it has this tag. For keys, `*` means only if it exists.",
        ));
        parameters.push(header("If-None-Match", "`*` means only if it does not exist."));
    }
    parameters
}

/// Whether a message is used in a request or in a response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Request,
    Response,
}

/// Collects schemas, together with all schemas that they refer to.
struct Schemas<'p> {
    descriptions: &'p Descriptions,
    /// The messages that are used in both requests and responses.
    both: BTreeSet<String>,
    done: BTreeMap<String, Value>,
    referenced: BTreeSet<String>,
    pending: Vec<(String, MessageDescriptor, Direction)>,
}

impl<'p> Schemas<'p> {
    fn new(descriptions: &'p Descriptions, transcoder: &Transcoder) -> Self {
        let mut directions = [BTreeSet::new(), BTreeSet::new()];
        for rule in native(transcoder) {
            collect_reachable(&rule.method.input(), &mut directions[0]);
            collect_reachable(&rule.method.output(), &mut directions[1]);
        }
        let both = directions[0].intersection(&directions[1]).cloned().collect();
        Self {
            descriptions,
            both,
            done: BTreeMap::new(),
            referenced: BTreeSet::new(),
            pending: Vec::new(),
        }
    }

    fn message(&mut self, kind: &MessageDescriptor, direction: Direction) -> Value {
        if kind.full_name() == json::ERROR {
            return reference("Problem");
        }
        let mut name = schema_name(kind.full_name());
        if direction == Direction::Response && self.both.contains(kind.full_name()) {
            name.push_str("Output");
        }
        if self.referenced.insert(name.clone()) {
            self.pending.push((name.clone(), kind.clone(), direction));
        }
        reference(&name)
    }

    fn finish(mut self) -> BTreeMap<String, Value> {
        while let Some((name, kind, direction)) = self.pending.pop() {
            let schema = self.object(&kind, direction);
            self.done.insert(name, schema);
        }
        self.done.insert("Problem".to_owned(), problem());
        self.done
    }

    fn object(&mut self, kind: &MessageDescriptor, direction: Direction) -> Value {
        let mut properties = Map::new();
        for field in kind.fields() {
            let schema = self.field(&field, direction);
            properties.insert(
                field.name().to_owned(),
                with_description(schema, describe(self.descriptions, &field)),
            );
        }
        let mut schema = json!({ "type": "object", "properties": properties });
        match direction {
            // Unknown fields in requests are rejected. Responses may gain new fields.
            Direction::Request => schema["additionalProperties"] = false.into(),
            Direction::Response => {
                let always = kind
                    .fields()
                    .filter(json::is_always_written)
                    .map(|field| field.name().to_owned());
                schema["required"] = always.collect();
            }
        }
        with_description(schema, self.descriptions.get(kind.full_name()))
    }

    fn field(&mut self, field: &FieldDescriptor, direction: Direction) -> Value {
        if field.is_map()
            && let Kind::Message(entry) = field.kind()
        {
            let value = self.kind(&entry.map_entry_value_field().kind(), direction);
            return json!({ "type": "object", "additionalProperties": value });
        }
        let item = self.kind(&field.kind(), direction);
        if field.is_list() { json!({ "type": "array", "items": item }) } else { item }
    }

    /// The schema of a protobuf type, in the form in which `json` writes its values.
    fn kind(&mut self, kind: &Kind, direction: Direction) -> Value {
        match kind {
            Kind::Message(kind) => self.message(kind, direction),
            Kind::Enum(kind) => self.enumeration(kind),
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
            Kind::Uint64 | Kind::Fixed64 => {
                json!({ "type": "string", "pattern": "^[0-9]+$", "format": "uint64" })
            }
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
                json!({ "type": "string", "pattern": "^-?[0-9]+$", "format": "int64" })
            }
            Kind::Uint32 | Kind::Fixed32 => json!({ "type": "integer", "minimum": 0 }),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => json!({ "type": "integer" }),
            Kind::Float | Kind::Double => json!({ "type": "number" }),
        }
    }

    fn enumeration(&mut self, kind: &EnumDescriptor) -> Value {
        let name = schema_name(kind.full_name());
        if self.referenced.insert(name.clone()) {
            let values: Vec<_> = kind.values().map(|value| value.name().to_owned()).collect();
            let schema = json!({ "type": "string", "enum": values });
            self.done.insert(
                name.clone(),
                with_description(schema, self.descriptions.get(kind.full_name())),
            );
        }
        reference(&name)
    }
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// The name of a schema: `tenure.v1.Hold.State` becomes `HoldState`.
fn schema_name(name: &str) -> String {
    name.trim_start_matches("tenure.v1.").replace('.', "")
}

/// Adds the names of a message and of all messages inside it.
fn collect_reachable(kind: &MessageDescriptor, reached: &mut BTreeSet<String>) {
    if reached.insert(kind.full_name().to_owned()) {
        for field in kind.fields() {
            if let Kind::Message(kind) = field.kind() {
                collect_reachable(&kind, reached);
            }
        }
    }
}

/// The schema of problem+json, which is not a message of the protocol.
fn problem() -> Value {
    json!({
        "type": "object",
        "description": "Why a call was refused.",
        "required": [
            "type", "title", "status", "detail", "code", "retryable", "outcome", "retry_after_ms",
            "facts",
        ],
        "properties": {
            "type": { "type": "string" },
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "detail": { "type": "string" },
            "code": { "type": "string" },
            "retryable": { "type": "boolean" },
            "outcome": { "type": "string", "enum": ["none", "not_applied", "unknown", "applied"] },
            "retry_after_ms": { "type": "string", "pattern": "^[0-9]+$" },
            "facts": { "type": "object", "additionalProperties": { "type": "string" } },
            "current": { "type": "object" },
            "header": {
                "type": "object",
                "properties": { "cluster_id": { "type": "string", "pattern": "^[0-9]+$" } },
            },
        },
    })
}
