//! Bad input for every call, over gRPC, as JSON and on the pipeline. The response must be the same
//! each time.
//!
//! - An unknown namespace is NOT_FOUND for every call that has one, whatever else is missing.
//! - An empty request gets the same code everywhere.
//! - Wrong tokens and states get the code in the table with the same facts, and change
//!   nothing.
//! - Unknown protobuf fields are refused in writes, and ignored in reads.
//!
//! The calls come from the descriptors, so new ones are tested automatically.

use crate::caller::Caller;
use std::collections::{BTreeMap, BTreeSet};

use crate::common::{HttpResponse, LIMIT, Server, http};
use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use tenure_wire::tenure::v1;
use tokio::sync::mpsc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::tokio_stream;
use tonic::transport::Channel;

/// A gRPC codec that passes messages through as bytes.
#[derive(Clone, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = tonic::Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), tonic::Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = tonic::Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, tonic::Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// The outcome of one call. Success has an empty code.
#[derive(Clone, Debug, Default, PartialEq)]
struct Outcome {
    code: String,
    facts: BTreeMap<String, String>,
}

impl Outcome {
    fn of(error: v1::Error) -> Self {
        Self { code: error.code, facts: error.facts }
    }

    fn of_status(status: &tonic::Status) -> Self {
        // google.rpc.Status: details are field 3, each an Any whose value is field 2.
        #[derive(Clone, PartialEq, prost::Message)]
        struct Any {
            #[prost(bytes = "vec", tag = "2")]
            value: Vec<u8>,
        }
        #[derive(Clone, PartialEq, prost::Message)]
        struct Details {
            #[prost(message, repeated, tag = "3")]
            details: Vec<Any>,
        }
        let details = Details::decode(status.details()).unwrap().details;
        let error = details.first().map(|any| v1::Error::decode(&any.value[..]).unwrap());
        // A status without Tenure's error details comes from the gRPC layer, not from a service.
        error.map_or_else(|| Self { code: format!("gRPC {status}"), ..Self::default() }, Self::of)
    }

    fn of_response(response: &HttpResponse) -> Self {
        if response.status < 400 {
            return Self::default();
        }
        let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
        let facts = body["facts"].as_object().cloned().unwrap_or_default();
        let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let facts = facts.into_iter().map(|(name, value)| (name, text(value))).collect();
        Self { code: body["code"].as_str().unwrap_or(&response.body).to_owned(), facts }
    }

    /// The keys of the error's details. Their values, such as times, may differ between calls.
    fn names(&self) -> BTreeSet<&str> {
        self.facts.keys().map(String::as_str).collect()
    }
}

/// A server with a connection for each of its APIs.
struct Transports {
    server: Server,
    document: Value,
    pool: DescriptorPool,
    grpc: tonic::client::Grpc<Channel>,
    requests: mpsc::Sender<v1::Requests>,
    replies: tonic::Streaming<v1::Replies>,
    next: u64,
}

impl Transports {
    async fn start() -> Self {
        let server = Server::start(&[]);
        let document = serde_json::from_str(&server.get("/openapi.json").body).unwrap();
        let channel = Channel::from_shared(format!("http://{}", server.address))
            .unwrap()
            .connect()
            .await
            .unwrap();
        let (requests, receiver) = mpsc::channel(4);
        let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut pipeline = Caller::new(channel.clone());
        let replies = pipeline.exchange(stream).await.unwrap().into_inner();
        let pool = DescriptorPool::decode(tenure_wire::DESCRIPTORS).unwrap();
        Self {
            server,
            document,
            pool,
            grpc: tonic::client::Grpc::new(channel),
            requests,
            replies,
            next: 0,
        }
    }

    fn methods(&self) -> Vec<MethodDescriptor> {
        let services = self.pool.services().filter(|service| service.package_name() == "tenure.v1");
        let methods: Vec<_> =
            services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
        assert!(methods.len() > 80, "{}", methods.len());
        methods
    }

    fn method(&self, name: &str) -> MethodDescriptor {
        let found = self.methods().into_iter().find(|method| short(method) == name);
        found.unwrap_or_else(|| panic!("{name} does not exist"))
    }

    async fn over_grpc(&mut self, method: &MethodDescriptor, message: &DynamicMessage) -> Outcome {
        self.raw(method, message.encode_to_vec().into()).await
    }

    /// Makes any call as a stream of one message, which is the same on the wire. Returns the first
    /// response.
    async fn raw(&mut self, method: &MethodDescriptor, message: Bytes) -> Outcome {
        self.grpc.ready().await.unwrap();
        let path = path(method).parse().unwrap();
        let call = async {
            let stream = tonic::Request::new(tokio_stream::once(message));
            self.grpc.streaming(stream, path, RawCodec).await?.into_inner().message().await
        };
        let response = tokio::time::timeout(LIMIT, call).await;
        match response.unwrap_or_else(|_| panic!("no response of {}", short(method))) {
            Ok(_) => Outcome::default(),
            Err(status) => Outcome::of_status(&status),
        }
    }

    /// The JSON bindings of a method: verb, path, and whether there is a body.
    fn bindings(&self, method: &MethodDescriptor) -> Vec<(String, String, bool)> {
        let mut found = Vec::new();
        for (path, verbs) in self.document["paths"].as_object().unwrap() {
            for (verb, operation) in verbs.as_object().unwrap() {
                let mut id = operation["operationId"].as_str().unwrap().split('_');
                if (id.next(), id.next())
                    == (Some(method.parent_service().name()), Some(method.name()))
                {
                    found.push((
                        verb.to_uppercase(),
                        path.clone(),
                        !operation["requestBody"].is_null(),
                    ));
                }
            }
        }
        found
    }

    fn over_json(&self, method: &MethodDescriptor, body: &Value) -> Option<Outcome> {
        let mut posts = self.bindings(method).into_iter().filter(|(verb, ..)| verb == "POST");
        posts
            .next()
            .map(|(_, path, _)| Outcome::of_response(&self.server.post(&path, body.to_string())))
    }

    async fn over_pipeline(
        &mut self,
        method: &MethodDescriptor,
        message: &DynamicMessage,
    ) -> Outcome {
        self.next += 1;
        let request = v1::Request {
            id: self.next,
            method: path(method),
            body: message.encode_to_vec().into(),
        };
        self.requests.send(v1::Requests { requests: vec![request] }).await.unwrap();
        let replies = tokio::time::timeout(LIMIT, self.replies.message()).await;
        let reply = replies.expect("a response in time").unwrap().unwrap().replies.pop().unwrap();
        assert_eq!(reply.id, self.next);
        match reply.result.unwrap() {
            v1::reply::Result::Error(error) => Outcome::of(error),
            _ => Outcome::default(),
        }
    }

    fn message(&self, method: &MethodDescriptor, body: &Value) -> DynamicMessage {
        DynamicMessage::deserialize(method.input(), body)
            .unwrap_or_else(|error| panic!("{} {body}: {error}", short(method)))
    }

    fn post(&self, path: &str, body: Value) -> Value {
        let response = self.server.post(path, body.to_string());
        assert_eq!(response.status, 200, "{path} {body}: {response:?}");
        serde_json::from_str(&response.body).unwrap()
    }

    fn revision(&self) -> String {
        let response: Value =
            serde_json::from_str(&self.server.get("/v1/kv?count_only").body).unwrap();
        response["header"]["revision"].as_str().unwrap().to_owned()
    }
}

fn short(method: &MethodDescriptor) -> String {
    format!("{}.{}", method.parent_service().name(), method.name())
}

fn path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// Whether the pipeline accepts this method, as it does for all changes and for reads of keys.
fn is_on_the_pipeline(method: &MethodDescriptor) -> bool {
    let is_change = method.input().get_field_by_name("request").is_some();
    is_change || ["Kv.Get", "Kv.Range", "Sessions.Renew"].contains(&&short(method)[..])
}

#[tokio::test]
async fn another_namespace_is_not_found_by_every_call() {
    let mut transports = Transports::start().await;
    let before = transports.revision();
    let mut wrong = Vec::new();
    for method in transports.methods() {
        if method.input().get_field_by_name("namespace").is_none() {
            continue;
        }
        let body = json!({ "namespace": "elsewhere" });
        let message = transports.message(&method, &body);
        let mut outcomes = vec![("gRPC".to_owned(), transports.over_grpc(&method, &message).await)];
        let bindings = transports.bindings(&method);
        assert!(
            !bindings.is_empty() || method.is_client_streaming(),
            "{} has no JSON",
            short(&method)
        );
        for (verb, path, has_body) in bindings {
            // Fill in each path parameter with a number, which is valid for all of them.
            let parts: Vec<_> = path
                .split('/')
                .map(|part| if part.starts_with('{') { "7" } else { part })
                .collect();
            let query = if has_body { "" } else { "?namespace=elsewhere" };
            let target = format!("{}{query}", parts.join("/"));
            let body = if has_body { body.to_string() } else { String::new() };
            let headers = "content-type: application/json\r\n";
            let response =
                http(&transports.server.address, &verb, &target, headers, body.as_bytes()).unwrap();
            outcomes.push((format!("{verb} {target}"), Outcome::of_response(&response)));
        }
        if is_on_the_pipeline(&method) {
            outcomes
                .push(("pipeline".to_owned(), transports.over_pipeline(&method, &message).await));
        }
        let elsewhere = Outcome {
            code: "NOT_FOUND".into(),
            facts: [("namespace".into(), "elsewhere".into())].into(),
        };
        wrong.extend(
            outcomes
                .into_iter()
                .filter(|(_, outcome)| *outcome != elsewhere)
                .map(|it| (short(&method), it)),
        );
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(transports.revision(), before);
}

#[tokio::test]
async fn an_empty_request_has_the_same_code_everywhere() {
    let mut transports = Transports::start().await;
    let mut wrong = Vec::new();
    for method in transports.methods() {
        let Some(json) = transports.over_json(&method, &json!({})) else { continue };
        let message = transports.message(&method, &json!({}));
        let mut outcomes = vec![json, transports.over_grpc(&method, &message).await];
        if is_on_the_pipeline(&method) {
            outcomes.push(transports.over_pipeline(&method, &message).await);
        }
        let codes: BTreeSet<_> =
            outcomes.iter().map(|outcome| (&outcome.code, outcome.names())).collect();
        if codes.len() > 1 {
            wrong.push(format!("{}: {outcomes:?}", short(&method)));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn only_reads_ignore_unknown_protobuf_fields() {
    let mut transports = Transports::start().await;
    for method in transports.methods() {
        if method.is_client_streaming() || method.is_server_streaming() {
            continue;
        }
        // The message has only field 1000, a number.
        let plain = transports.raw(&method, Bytes::new()).await.code;
        let more = transports.raw(&method, Bytes::from_static(b"\xc0\x3e\x01")).await.code;
        let is_read = ["Get", "List", "Range", "Poll", "History", "Status"]
            .iter()
            .any(|it| method.name().contains(it));
        assert_eq!(more, if is_read { &plain } else { "INVALID" }, "{}", short(&method));
        assert!(!plain.starts_with("gRPC"), "{}: {plain}", short(&method));
    }
}

/// Creates objects in every state. Returns their ids and tokens, keyed by the `$` names that the
/// table uses.
fn create_objects(transports: &Transports) -> BTreeMap<&'static str, String> {
    let text = |value: &Value| value.as_str().unwrap_or_else(|| panic!("{value}")).to_owned();
    let mut numbers = BTreeMap::new();
    let mut keep = |name, value: &Value| assert!(numbers.insert(name, text(value)).is_none());
    for name in ["$live", "$other", "$dead"] {
        let session = transports.post("/v1/sessions:create", json!({ "ttl_ms": "600000" }));
        keep(name, &session["id"]);
        if name == "$dead" {
            transports.post("/v1/sessions:end", json!({ "id": session["id"] }));
        }
    }
    let live = numbers["$live"].clone();
    let mut keep = |name, value: &Value| assert!(numbers.insert(name, text(value)).is_none());
    let lock = transports.post("/v1/locks:acquire", json!({ "name": "held", "session": live }));
    keep("$lock", &lock["token"]);
    let begun = transports.post(
        "/v1/idempotency:begin",
        json!({
            "key": "running",
            "attempt_ttl_ms": "600000",
            "fingerprint": {"algorithm": "a", "digest": "YQ=="},
        }),
    );
    keep("$attempt", &begun["granted"]["attempt"]);
    let begun = transports.post("/v1/idempotency:begin", json!({ "key": "done" }));
    let attempt = text(&begun["granted"]["attempt"]);
    transports.post(
        "/v1/idempotency:complete",
        json!({ "key": "done", "attempt": attempt, "result": { "body": "42" } }),
    );
    let jobs = json!([{ "payload": "1" }, { "payload": "2" }]);
    transports.post("/v1/queues:enqueue", json!({ "queue": "q", "jobs": jobs }));
    let given = transports.post(
        "/v1/queues:receive",
        json!({ "queues": ["q"], "visibility_ms": "600000", "max": 2 }),
    );
    keep("$job", &given["jobs"][0]["id"]);
    keep("$receipt", &given["jobs"][0]["token"]);
    keep("$done", &given["jobs"][1]["id"]);
    let receipt = json!({ "id": given["jobs"][1]["id"], "token": given["jobs"][1]["token"] });
    transports.post("/v1/queues:ack", json!({ "receipts": [receipt] }));
    transports.post("/v1/pools:create", json!({ "name": "sold-out", "capacity": "1" }));
    let hold = json!({ "pool": "sold-out", "quantity": "1", "hold_ms": "600000" });
    let held = transports.post("/v1/reservations:reserve", hold);
    keep("$hold", &held["id"]);
    transports.post("/v1/counters:set", json!({ "name": "five", "value": "5" }));
    transports.post("/v1/configs:publish", json!({ "key": "cfg", "content": "a" }));
    let instance =
        json!({ "service": "svc", "instance": "one", "address": "127.0.0.1", "session": live });
    keep("$instance", &transports.post("/v1/services:register", instance)["token"]);
    // The schedule is paused, so that it enqueues nothing.
    transports
        .post("/v1/schedules:put", json!({ "name": "daily", "calendar": "@daily", "queue": "q" }));
    transports.post("/v1/schedules:pause", json!({ "name": "daily" }));
    transports.post("/v1/kv:put", json!({ "key": "k", "value": "v" }));
    numbers
}

/// Requests that must be refused: method, request and error code. Token 1 is always invalid,
/// because the first commit granted no token.
const REFUSED: &[(&str, &str, &str)] = &[
    ("Sessions.Create", r#"{"id":"$live"}"#, "INVALID"),
    ("Sessions.End", r#"{"id":"$live","token":"1"}"#, "SESSION_EXPIRED"),
    ("Sessions.End", r#"{"id":"$dead"}"#, "SESSION_EXPIRED"),
    ("Locks.Acquire", r#"{"name":"held","session":"$other"}"#, "HELD"),
    ("Locks.Acquire", r#"{"name":"held","session":"$live"}"#, "DEADLOCK"),
    ("Locks.Acquire", r#"{"name":"free","session":"$dead"}"#, "SESSION_EXPIRED"),
    ("Locks.Acquire", r#"{"name":"held","session":"$other","wait_ms":"20"}"#, "TIMEOUT_WAITING"),
    (
        "Locks.AcquireMany",
        r#"{"locks":[{"name":"held"},{"name":"free"}],"session":"$other"}"#,
        "HELD",
    ),
    ("Locks.AcquireMany", r#"{"locks":[{"name":"free"}],"session":"$dead"}"#, "SESSION_EXPIRED"),
    ("Locks.Release", r#"{"name":"held","session":"$live","token":"1"}"#, "FENCED"),
    ("Locks.Release", r#"{"name":"held","session":"$other","token":"$lock"}"#, "FENCED"),
    ("Locks.Release", r#"{"name":"free","session":"$live","token":"$lock"}"#, "FENCED"),
    ("Locks.ForceRelease", r#"{"name":"held","expected_token":"1","reason":"r"}"#, "FENCED"),
    ("Locks.Resize", r#"{"name":"held","of":3}"#, "MISMATCH"),
    ("Locks.Resize", r#"{"name":"free","of":3}"#, "NOT_FOUND"),
    ("Locks.CancelWait", r#"{"name":"held","session":"$other"}"#, "NOT_FOUND"),
    ("Locks.Publish", r#"{"name":"held","session":"$live","token":"1","value":"x"}"#, "FENCED"),
    ("Locks.Publish", r#"{"name":"free","session":"$live","token":"$lock","value":"x"}"#, "FENCED"),
    (
        "Locks.Release",
        r#"{"name":"held","session":"$live","token":"$lock","to":"$other"}"#,
        "NOT_FOUND",
    ),
    ("Idempotency.Heartbeat", r#"{"key":"running","attempt":"1"}"#, "FENCED"),
    ("Idempotency.Heartbeat", r#"{"key":"never","attempt":"$attempt"}"#, "FENCED"),
    ("Idempotency.Complete", r#"{"key":"running","attempt":"1","result":{"body":"x"}}"#, "FENCED"),
    ("Idempotency.Complete", r#"{"key":"done","attempt":"1","result":{"body":"x"}}"#, "FENCED"),
    ("Idempotency.Fail", r#"{"key":"running","attempt":"1","retryable":true}"#, "FENCED"),
    ("Idempotency.Reconcile", r#"{"key":"running","attempt":"1","release":true}"#, "FENCED"),
    ("Idempotency.Reconcile", r#"{"key":"running","release":true}"#, "IN_FLIGHT"),
    ("Idempotency.Reconcile", r#"{"key":"done","release":true}"#, "CONFLICT"),
    ("Idempotency.Reconcile", r#"{"key":"never","release":true}"#, "NOT_FOUND"),
    (
        "Idempotency.Once",
        r#"{"key":"running","fingerprint":{"algorithm":"a","digest":"YQ=="}}"#,
        "IN_FLIGHT",
    ),
    (
        "Idempotency.Once",
        r#"{"key":"running","fingerprint":{"algorithm":"a","digest":"Yg=="}}"#,
        "MISMATCH",
    ),
    ("Idempotency.Delete", r#"{"key":"running","attempt":"1"}"#, "FENCED"),
    ("Idempotency.StepOutcome", r#"{"id":"$job","token":"1","name":"charge"}"#, "FENCED"),
    ("Queues.Ack", r#"{"receipts":[{"id":"$job","token":"1"}]}"#, "FENCED"),
    ("Queues.Nack", r#"{"id":"$job","token":"1"}"#, "FENCED"),
    ("Queues.Nack", r#"{"id":"$done","token":"1"}"#, "FENCED"),
    ("Queues.Release", r#"{"id":"$job","token":"1"}"#, "FENCED"),
    ("Queues.Heartbeat", r#"{"id":"$job","token":"1"}"#, "FENCED"),
    ("Queues.Wait", r#"{"id":"$job","token":"1","name":"paid"}"#, "FENCED"),
    ("Queues.Patch", r#"{"id":"$job","token":"1","name":"survey"}"#, "FENCED"),
    ("Queues.Retire", r#"{"id":"$job","token":"1","names":["paid"]}"#, "FENCED"),
    ("Queues.Send", r#"{"id":"1-0","name":"paid","value":"1"}"#, "NOT_FOUND"),
    ("Queues.RunNow", r#"{"queue":"q","key":"never"}"#, "NOT_FOUND"),
    ("Queues.Cancel", r#"{"id":"1-0"}"#, "NOT_FOUND"),
    ("Queues.Purge", r#"{"queue":"q","states":["ready"],"confirm":"another"}"#, "INVALID"),
    ("Queues.Redrive", r#"{"queue":"never"}"#, "NOT_FOUND"),
    (
        "Schedules.Put",
        r#"{"name":"daily","calendar":"@daily","queue":"q","expect":{"absent":true}}"#,
        "CONFLICT",
    ),
    ("Schedules.Put", r#"{"name":"daily","calendar":"0 25 * * *","queue":"q"}"#, "INVALID"),
    ("Schedules.Pause", r#"{"name":"never"}"#, "NOT_FOUND"),
    ("Schedules.Resume", r#"{"name":"never"}"#, "NOT_FOUND"),
    ("Schedules.Run", r#"{"name":"never"}"#, "NOT_FOUND"),
    ("Pools.Create", r#"{"name":"sold-out","capacity":"2"}"#, "CONFLICT"),
    ("Pools.Resize", r#"{"name":"never","capacity":"2"}"#, "NOT_FOUND"),
    ("Pools.Restock", r#"{"name":"never","quantity":"2"}"#, "NOT_FOUND"),
    ("Pools.Return", r#"{"name":"never","quantity":"2"}"#, "NOT_FOUND"),
    ("Pools.Delete", r#"{"name":"sold-out"}"#, "HELD"),
    ("Reservations.Reserve", r#"{"pool":"sold-out","quantity":"1"}"#, "HELD"),
    ("Reservations.Reserve", r#"{"pool":"never","quantity":"1"}"#, "NOT_FOUND"),
    ("Reservations.Confirm", r#"{"pool":"sold-out","id":"$hold","token":"1"}"#, "FENCED"),
    ("Reservations.Cancel", r#"{"pool":"sold-out","id":"$hold","token":"1"}"#, "FENCED"),
    (
        "Reservations.Extend",
        r#"{"pool":"sold-out","id":"$hold","token":"1","hold_ms":"1000"}"#,
        "FENCED",
    ),
    ("Counters.Add", r#"{"name":"five","delta":"-6","min":"0"}"#, "CONFLICT"),
    ("Counters.Set", r#"{"name":"five","value":"1","expect":{"value":"4"}}"#, "CONFLICT"),
    ("Counters.Delete", r#"{"name":"five","expect":{"revision":"1"}}"#, "CONFLICT"),
    ("Configs.Publish", r#"{"key":"cfg","content":"b","expect_version":"7"}"#, "CONFLICT"),
    ("Configs.Rollback", r#"{"key":"cfg","version":"7"}"#, "NOT_FOUND"),
    ("Configs.Rollback", r#"{"key":"cfg","version":"1","expect_version":"7"}"#, "CONFLICT"),
    ("Configs.SetSchema", r#"{"key":"cfg","schema":"","expect_schema":"7"}"#, "CONFLICT"),
    ("Configs.Stage", r#"{"key":"cfg","version":"7","rollout":{"share":1}}"#, "CONFLICT"),
    ("Configs.Promote", r#"{"key":"cfg","version":"7"}"#, "CONFLICT"),
    ("Configs.Abort", r#"{"key":"cfg","version":"7"}"#, "CONFLICT"),
    ("Configs.Delete", r#"{"key":"cfg","expect_version":"7"}"#, "CONFLICT"),
    ("Configs.Delete", r#"{"key":"cfg","purge_version":"7"}"#, "CONFLICT"),
    (
        "Services.Register",
        r#"{"service":"svc","instance":"one","address":"127.0.0.1","session":"$live","replace_token":"1"}"#,
        "FENCED",
    ),
    (
        "Services.Register",
        r#"{"service":"svc","instance":"two","address":"127.0.0.1","session":"$dead"}"#,
        "SESSION_EXPIRED",
    ),
    ("Services.Deregister", r#"{"service":"svc","instance":"one","token":"1"}"#, "FENCED"),
    ("Services.Heartbeat", r#"{"service":"svc","instance":"one","token":"1"}"#, "FENCED"),
    ("Services.Drain", r#"{"service":"svc","instance":"one","token":"1"}"#, "FENCED"),
    ("Kv.Get", r#"{"key":"never"}"#, "NOT_FOUND"),
    ("Kv.Put", r#"{"key":"k","value":"x","expect":{"version":"7"}}"#, "CONFLICT"),
    ("Kv.Put", r#"{"key":"k","value":"x","session":"$dead"}"#, "SESSION_EXPIRED"),
    (
        "Kv.Put",
        r#"{"key":"k","value":"x","require_locks":[{"name":"held","token":"1"}]}"#,
        "FENCED",
    ),
    ("Sequences.Next", r#"{"name":"s","require_locks":[{"name":"held","token":"1"}]}"#, "FENCED"),
    (
        "Queues.Enqueue",
        r#"{"queue":"q","jobs":[{}],"require_locks":[{"name":"held","token":"1"}]}"#,
        "FENCED",
    ),
    ("Kv.Delete", r#"{"key":"k","expect":{"version":"7"}}"#, "CONFLICT"),
    ("Kv.Delete", r#"{"key":"k","require_locks":[{"name":"held","token":"1"}]}"#, "FENCED"),
    (
        "Txns.Run",
        r#"{"requires":[{"lock_held":{"name":"held","token":"1"}}],"then":[{"put":{"key":"k","value":"x"}}]}"#,
        "FENCED",
    ),
    (
        "Txns.Run",
        r#"{"requires":[{"receipt_valid":{"id":"$job","token":"1"}}],"then":[{"put":{"key":"k","value":"x"}}]}"#,
        "FENCED",
    ),
    (
        "Txns.Run",
        r#"{"requires":[{"attempt_valid":{"key":"running","attempt":"1"}}],"then":[{"put":{"key":"k","value":"x"}}]}"#,
        "FENCED",
    ),
    (
        "Txns.Run",
        r#"{"requires":[{"not_done":{"key":"done"}}],"then":[{"put":{"key":"k","value":"x"}}]}"#,
        "CONFLICT",
    ),
];

/// The request fields with which a caller states an expectation, such as a token.
const EXPECTATIONS: [&str; 9] = [
    "token",
    "expected_token",
    "replace_token",
    "attempt",
    "receipts",
    "expect",
    "expect_version",
    "expect_schema",
    "require_locks",
];

#[tokio::test]
async fn wrong_tokens_and_states_are_refused_alike_and_change_nothing() {
    let mut transports = Transports::start().await;
    let tabled: BTreeSet<_> = REFUSED.iter().map(|(method, ..)| (*method).to_owned()).collect();
    for method in transports.methods() {
        let has_expectation =
            EXPECTATIONS.iter().any(|field| method.input().get_field_by_name(field).is_some());
        assert!(
            !has_expectation || tabled.contains(&short(&method)),
            "{} has no line in the table",
            short(&method)
        );
    }
    let numbers = create_objects(&transports);
    let before = transports.revision();
    let mut wrong = Vec::new();
    for (name, body, code) in REFUSED {
        let method = transports.method(name);
        let mut body = (*body).to_owned();
        for (name, number) in &numbers {
            body = body.replace(&format!("\"{name}\""), &format!("\"{number}\""));
        }
        let body: Value = serde_json::from_str(&body).unwrap();
        let message = transports.message(&method, &body);
        let mut outcomes = vec![transports.over_grpc(&method, &message).await];
        outcomes.extend(transports.over_json(&method, &body));
        if is_on_the_pipeline(&method) {
            outcomes.push(transports.over_pipeline(&method, &message).await);
        }
        let alike = outcomes.iter().all(|it| it.code == *code && it.names() == outcomes[0].names());
        if !alike {
            wrong.push(format!("{name} {body}: not {code}: {outcomes:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(transports.revision(), before);
}
