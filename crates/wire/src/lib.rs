//! The messages of the etcd v3 and `tenure.v1` protocols, generated from `proto/`.
//!
//! Field names and numbers of [`etcd`] are those of etcd v3.7. Fields of bytes are `Bytes` that
//! share the received frame, so a stored record must copy the bytes that it keeps; otherwise it
//! keeps the whole frame alive. Maps are ordered, so equal messages have equal bytes.
//! [`DESCRIPTORS`] describes every type here and has the HTTP annotations, from which the JSON APIs
//! are made.
//!
//! There are no generated clients and servers: each request type implements [`Method`], and both
//! sides call by its path.
//!
//! `cargo xtask codegen` writes everything in `gen`; `cargo xtask codegen --check` fails if a file
//! is stale.

#![cfg_attr(test, allow(clippy::unwrap_used))]

/// The comments from the `tenure.v1` proto files, as sorted lines. Each line has the full name of a
/// service, method, message or field, then a tab and the comment.
pub const DESCRIPTIONS: &str = include_str!("gen/descriptions.txt");

/// The encoded descriptor set of every file below `proto/`, imports included.
///
/// Decode it with a library that keeps extensions (`prost_reflect::DescriptorPool::decode`): the
/// plain descriptor types drop the HTTP annotations.
pub const DESCRIPTORS: &[u8] = include_bytes!("gen/descriptors.bin");

/// A message with decoding and encoding compiled in this crate. The methods of `prost::Message` are
/// generic, so every crate that calls them would compile them again for each message.
pub trait Plain: prost::Message + Default {
    /// Decodes a message. Its `bytes` fields share the input buffer instead of copying it.
    fn from_bytes(bytes: bytes::Bytes) -> Result<Self, prost::DecodeError>;

    /// Appends the encoded message.
    fn append_to(&self, out: &mut Vec<u8>);

    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.append_to(&mut out);
        out
    }
}

macro_rules! plain {
    ($($message:ident)*) => {
        $(impl crate::Plain for $message {
            fn from_bytes(bytes: ::bytes::Bytes) -> Result<Self, ::prost::DecodeError> {
                ::prost::Message::decode(bytes)
            }

            fn append_to(&self, out: &mut Vec<u8>) {
                ::prost::Message::encode(self, out).expect("a Vec grows as needed");
            }
        })*
    };
}

/// A request message, with the path and reply type of its gRPC method.
pub trait Method: Plain + 'static {
    /// The gRPC path, `/package.Service/Method`. If two methods share a request type, this is the
    /// first method's path.
    const PATH: &'static str;

    /// The type of the reply.
    type Reply: ReplyMessage;

    /// The request's namespace. An empty or missing field means `default`.
    fn namespace(&self) -> &str {
        ""
    }

    /// Sets the namespace, if there is such a field.
    fn set_namespace(&mut self, _namespace: String) {}
}

/// The reply of a method.
pub trait ReplyMessage: Plain + prost::Name {
    /// The id of the cluster that responded, or 0 if the reply has no header.
    fn cluster_id(&self) -> u64 {
        0
    }
}

macro_rules! method {
    ($request:ident, $path:literal, $reply:ident $(, $namespace:ident)?) => {
        plain!($request);
        impl crate::Method for $request {
            const PATH: &'static str = $path;
            type Reply = $reply;
            $(
                fn namespace(&self) -> &str {
                    &self.$namespace
                }

                fn set_namespace(&mut self, namespace: String) {
                    self.$namespace = namespace;
                }
            )?
        }
    };
}

macro_rules! reply {
    ($reply:ident, $package:literal, $name:literal $(, $header:ident)?) => {
        plain!($reply);
        impl ::prost::Name for $reply {
            const PACKAGE: &'static str = $package;
            const NAME: &'static str = $name;
        }
        impl crate::ReplyMessage for $reply {
            $(
                fn cluster_id(&self) -> u64 {
                    self.$header.as_ref().map_or(0, |header| header.cluster_id)
                }
            )?
        }
    };
}

/// The etcd v3 protocol. The modules have the names of their packages and are siblings, because the
/// generated code refers to them that way.
pub mod etcd {
    /// Users, roles and permissions.
    #[allow(clippy::all, rustdoc::all, unreachable_pub)]
    pub mod authpb {
        include!("gen/authpb.rs");
    }

    /// The client services: KV, Watch, Lease, Cluster, Maintenance, Auth.
    #[allow(clippy::all, rustdoc::all, unreachable_pub)]
    pub mod etcdserverpb {
        include!("gen/etcdserverpb.rs");
    }

    /// Keys and events.
    #[allow(clippy::all, rustdoc::all, unreachable_pub)]
    pub mod mvccpb {
        include!("gen/mvccpb.rs");
    }

    /// The election service.
    #[allow(clippy::all, rustdoc::all, unreachable_pub)]
    pub mod v3electionpb {
        include!("gen/v3electionpb.rs");
    }

    /// The lock service.
    #[allow(clippy::all, rustdoc::all, unreachable_pub)]
    pub mod v3lockpb {
        include!("gen/v3lockpb.rs");
    }
}

/// The native protocol.
pub mod tenure {
    /// Version 1: sessions, locks, keys, the pipeline, members, status, errors.
    #[allow(clippy::all, rustdoc::all, unreachable_pub)]
    pub mod v1 {
        include!("gen/tenure.v1.rs");
        plain!(
            BackupStatus ClusterRestart ConfigAt ConfigRollout EnqueuedJob Header NamespaceQuota
            NewJob QueueSettings RegisteredInstance RestorePoint Schedule ScheduleAt ServiceInstance
        );
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;
    use prost_reflect::{DescriptorPool, MethodDescriptor, Value};

    use super::*;

    fn pool() -> DescriptorPool {
        DescriptorPool::decode(DESCRIPTORS).unwrap()
    }

    fn method(pool: &DescriptorPool, service: &str, name: &str) -> MethodDescriptor {
        let service = pool.get_service_by_name(service).unwrap();
        service.methods().find(|method| method.name() == name).unwrap()
    }

    /// The annotation of a method as `verb path`, or `None`.
    fn http(pool: &DescriptorPool, method: &MethodDescriptor) -> Option<String> {
        let extension = pool.get_extension_by_name("google.api.http").unwrap();
        let options = method.options();
        if !options.has_extension(&extension) {
            return None;
        }
        let rule = options.get_extension(&extension).as_message().unwrap().clone();
        let (field, path) =
            rule.fields().find(|(field, _)| field.containing_oneof().is_some()).unwrap();
        let body = rule.get_field_by_name("body").unwrap();
        Some(
            format!("{} {} {}", field.name(), path.as_str().unwrap(), body.as_str().unwrap())
                .trim_end()
                .to_owned(),
        )
    }

    #[test]
    fn http_annotations_survive() {
        let pool = pool();
        let check = |service: &str, name: &str, expected: Option<&str>| {
            assert_eq!(
                http(&pool, &method(&pool, service, name)).as_deref(),
                expected,
                "{service}.{name}"
            );
        };
        check("etcdserverpb.KV", "Range", Some("post /v3/kv/range *"));
        check("etcdserverpb.KV", "RangeStream", None);
        check(
            "etcdserverpb.Maintenance",
            "MoveLeader",
            Some("post /v3/maintenance/transfer-leadership *"),
        );
        check("v3lockpb.Lock", "Lock", Some("post /v3/lock/lock *"));
        check("v3electionpb.Election", "Observe", Some("post /v3/election/observe *"));
        check("tenure.v1.Locks", "Acquire", Some("post /v1/locks:acquire *"));
        check("tenure.v1.Locks", "Get", Some("get /v1/locks/{name=**}"));
        check("tenure.v1.Members", "MoveLeader", Some("post /v1/members:move-leader *"));
        check("tenure.v1.Pipeline", "Stream", None);
    }

    /// The lease methods' additional HTTP paths are easily lost in code generation, because they
    /// are nested HTTP rules.
    #[test]
    fn additional_bindings_survive() {
        let pool = pool();
        let extension = pool.get_extension_by_name("google.api.http").unwrap();
        let revoke = method(&pool, "etcdserverpb.Lease", "LeaseRevoke").options();
        let rule = revoke.get_extension(&extension);
        let more = rule
            .as_message()
            .unwrap()
            .get_field_by_name("additional_bindings")
            .unwrap()
            .into_owned();
        let Value::List(more) = more else { panic!("a list of rules") };
        let post = more[0].as_message().unwrap().get_field_by_name("post").unwrap();
        assert_eq!((more.len(), post.as_str()), (1, Some("/v3/kv/lease/revoke")));
    }

    /// Paths are `POST /v1/<objects>:<verb>` with everything in the body, or `GET /v1/<objects>...`
    /// without a body. A read of something other than the object itself, such as its history, has a
    /// name after a colon.
    #[test]
    fn native_paths_follow_the_convention() {
        let pool = pool();
        let mut seen = 0;
        for service in pool.services().filter(|service| service.package_name() == "tenure.v1") {
            for rule in service.methods().filter_map(|method| http(&pool, &method)) {
                let change =
                    rule.starts_with("post /v1/") && rule.contains(':') && rule.ends_with(" *");
                let view = rule.split_once(':').is_none_or(|(_, view)| {
                    ["history", "observe", "poll", "watch"].contains(&view)
                });
                let read = rule.starts_with("get /v1/") && view && !rule.ends_with('*');
                assert!(change || read, "{rule}");
                seen += 1;
            }
        }
        assert!(seen >= 105, "{seen}");
    }

    #[test]
    fn namespace_and_request_have_one_number() {
        for message in pool().all_messages().filter(|message| message.package_name() == "tenure.v1")
        {
            for field in message.fields() {
                match (field.name(), message.name()) {
                    ("namespace", _) => assert_eq!(field.number(), 14, "{}", message.name()),
                    ("request", _) => assert_eq!(field.number(), 15, "{}", message.name()),
                    _ => {}
                }
            }
        }
    }

    /// Encoded messages, written by hand: clients depend on the number and type of each field.
    #[test]
    fn golden_bytes() {
        let put = etcd::etcdserverpb::PutRequest {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            lease: 7,
            ..Default::default()
        };
        assert_eq!(put.encode_to_vec(), b"\x0a\x01k\x12\x01v\x18\x07");

        let event = etcd::mvccpb::Event {
            r#type: etcd::mvccpb::event::EventType::Delete.into(),
            ..Default::default()
        };
        // `events` is field 11 of `WatchResponse`; the field numbers have a gap after 7.
        let watch = etcd::etcdserverpb::WatchResponse {
            watch_id: 1,
            events: vec![event],
            ..Default::default()
        };
        assert_eq!(watch.encode_to_vec(), b"\x10\x01\x5a\x02\x08\x01");

        let compare = etcd::etcdserverpb::Compare {
            range_end: Bytes::from_static(b"z"),
            ..Default::default()
        };
        assert_eq!(compare.encode_to_vec(), b"\x82\x04\x01z");

        let acquire = tenure::v1::LockAcquireRequest {
            name: "jobs".to_owned(),
            session: 5,
            wait: Some(tenure::v1::lock_acquire_request::Wait::WaitMs(300)),
            ..Default::default()
        };
        assert_eq!(acquire.encode_to_vec(), b"\x0a\x04jobs\x10\x05\x28\xac\x02");
    }

    /// Checks the exact encoding of one message per primitive, and of the fields that they share.
    #[test]
    fn golden_bytes_of_the_primitives() {
        use tenure::v1::*;
        let check = |message: Vec<u8>, expected: &[u8]| {
            assert_eq!(
                message,
                expected,
                "{} is not {}",
                message.escape_ascii(),
                expected.escape_ascii()
            );
        };
        let text = str::to_owned;
        let begin = IdempotencyBeginRequest {
            scope: text("s"),
            key: text("k"),
            attempt_ttl_ms: Some(300),
            on_unknown: OnUnknown::Retry.into(),
            ..Default::default()
        };
        check(begin.encode_to_vec(), b"\x0a\x01s\x12\x01k(\xac\x02@\x01");
        let job =
            NewJob { payload: text("p"), delay_ms: 5, merge_key: text("d"), ..Default::default() };
        let enqueue = EnqueueRequest { queue: text("q"), jobs: vec![job], ..Default::default() };
        check(enqueue.encode_to_vec(), b"\x0a\x01q\x12\x08\x0a\x01p\x18\x05B\x01d");
        let receive = ReceiveRequest {
            queues: vec![text("q")],
            max: Some(2),
            wait_ms: 300,
            ..Default::default()
        };
        check(receive.encode_to_vec(), b"\x0a\x01q\x10\x02\x18\xac\x02");
        let receipt = JobReceipt { id: text("5-0"), token: 7, ..Default::default() };
        let ack = AckRequest { receipts: vec![receipt], ..Default::default() };
        check(ack.encode_to_vec(), b"\x0a\x07\x0a\x035-0\x10\x07");
        let once =
            IdempotencyOnceRequest { key: text("a=1"), note: text("j"), ..Default::default() };
        check(once.encode_to_vec(), b"\x12\x03a=1Z\x01j");
        let add = CounterAddRequest {
            name: text("c"),
            delta: Some(-1),
            min: Some(0),
            ..Default::default()
        };
        check(
            add.encode_to_vec(),
            b"\x0a\x01c\x10\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x18\x00",
        );
        let reserve = ReserveRequest {
            pool: text("p"),
            quantity: 2,
            hold_ms: Some(300),
            ..Default::default()
        };
        check(reserve.encode_to_vec(), b"\x0a\x01p\x10\x02\x18\xac\x02");
        let publish = ConfigPublishRequest {
            key: text("k"),
            content: text("c"),
            expect_version: Some(0),
            ..Default::default()
        };
        check(publish.encode_to_vec(), b"\x0a\x01k\x12\x01c8\x00");
        let register = ServiceRegisterRequest {
            service: text("s"),
            instance: text("i"),
            address: text("a"),
            port: 80,
            session: 5,
            ..Default::default()
        };
        check(register.encode_to_vec(), b"\x0a\x01s\x12\x01i\x1a\x01a P@\x05");
        let held = check::Fact::LockHeld(RequireLock { name: text("l"), token: 7, session: 0 });
        let run = TxnRunRequest {
            requires: vec![Check { fact: Some(held), not: false }],
            ..Default::default()
        };
        check(run.encode_to_vec(), b"\x0a\x07\x1a\x05\x0a\x01l\x10\x07");
        let watch = WatchRequest {
            kind: text("lock"),
            name: text("n"),
            prefix: true,
            snapshot: true,
            ..Default::default()
        };
        check(watch.encode_to_vec(), b"(\x012\x04lock:\x01nP\x01");
        let renewal = SessionRenewal {
            id: 5,
            token: 7,
            ttl_ms: 300,
            should_yield: vec![text("e")],
            ..Default::default()
        };
        check(renewal.encode_to_vec(), b"\x08\x05\x10\x07\x18\xac\x022\x01e");
        let request = Request { id: 1, method: text("/m"), body: Bytes::from_static(b"b") };
        check(request.encode_to_vec(), b"\x08\x01\x12\x02/m\x1a\x01b");
        let error = Error { code: text("FENCED"), retryable: true, ..Default::default() };
        check(error.encode_to_vec(), b"\x0a\x06FENCED\x18\x01");
    }
}
