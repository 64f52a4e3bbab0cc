//! The decoders of everything that clients and peers send. The first byte of an input selects one.

use std::sync::LazyLock;

use tenure_api_zookeeper::jute::Write as _;
use tenure_api_zookeeper::requests::OPCODES;
use tenure_http::json::{self, MessageLayout, descriptors};
use tenure_machine::{Batch, Reply};
use tenure_replica::{Hello, PeerRefusal, RefusalKind};

use crate::golden;

/// A decoder, and a function that returns valid inputs for it.
type Decoder = (fn(&[u8]), fn() -> Vec<Vec<u8>>);

const DECODERS: [Decoder; 8] = [
    (batch, || golden("batch").collect()),
    (reply, || golden("reply").collect()),
    (handshake, || {
        vec![
            PeerRefusal { kind: RefusalKind::Fatal, reason: "no".to_owned() }.encode(),
            vec![1; 200],
        ]
    }),
    (message, message_seeds),
    (tenure_api_zookeeper::requests::fuzz, zookeeper_seeds),
    (tenure_api_consul::fuzz, consul_seeds),
    (calendar, || texts(&["*/5 1-3 L jan mon#2|Europe/Berlin", "@daily|", "@every 90s|UTC"])),
    (schema, || texts(&[SCHEMA])),
];

const SCHEMA: &str = r##"[{"properties": {"a": {"pattern": "^(x|y){2,3}$"}, "b": {"$ref": "#"}}, "required": ["a"],
    "anyOf": [{"type": "object"}, {"multipleOf": 0.5}], "unevaluatedProperties": false}, {"a": "xy", "b": 1}]"##;

pub(crate) fn run(input: &[u8]) {
    if let [number, input @ ..] = input {
        DECODERS[usize::from(*number) % DECODERS.len()].0(input);
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let numbered = DECODERS.iter().zip(0..);
    numbered
        .flat_map(|((_, seeds), number)| {
            seeds().into_iter().map(move |seed| [vec![number], seed].concat())
        })
        .collect()
}

fn texts(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

fn batch(input: &[u8]) {
    if let Ok(batch) = Batch::decode(input) {
        assert_eq!(Batch::decode(&batch.encode()), Ok(batch));
    }
}

fn reply(input: &[u8]) {
    if let Ok(reply) = Reply::decode(input) {
        let mut bytes = Vec::new();
        reply.encode(&mut bytes);
        assert_eq!(Reply::decode(&bytes), Ok(reply));
    }
}

fn handshake(input: &[u8]) {
    let _ = (Hello::decode(input), PeerRefusal::decode(input));
}

/// The request of each method of the native API and of etcd's.
static REQUESTS: LazyLock<Vec<&MessageLayout>> = LazyLock::new(|| {
    let services =
        descriptors().services().filter(|service| !service.full_name().starts_with("grpc."));
    let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.map(|method| MessageLayout::named(method.input().full_name())).collect()
});

/// Converts between JSON and protobuf, in both directions. The first byte selects the request.
fn message(input: &[u8]) {
    let [number, input @ ..] = input else { return };
    let layout = REQUESTS[usize::from(*number) % REQUESTS.len()];
    let _ = (json::check(input), json::write(layout, input));
    if let Ok(message) = json::read(layout, input) {
        assert!(
            json::write(layout, &message).is_some(),
            "what JSON was converted to is a {}",
            layout.name
        );
    }
}

fn message_seeds() -> Vec<Vec<u8>> {
    let seeds = REQUESTS.iter().zip(0..=u8::MAX).flat_map(|(layout, number)| {
        let values = ["1", "\"YQ==\"", "[{}]"].into_iter().cycle();
        let objects = layout
            .fields
            .iter()
            .zip(values)
            .map(|(field, value)| format!("{{\"{}\": {value}}}", field.name));
        objects.map(move |object| [&[number], object.as_bytes()].concat())
    });
    seeds.collect()
}

fn zookeeper_seeds() -> Vec<Vec<u8>> {
    let request = |opcode| {
        let mut request = Vec::new();
        request.int(opcode);
        request.text("/a");
        request.extend([0; 24]);
        request
    };
    OPCODES.iter().map(|(_, opcode)| *opcode).map(request).collect()
}

fn consul_seeds() -> Vec<Vec<u8>> {
    let filter = r#"not (Meta["a"] == "b" or "x" in Tags) and Node matches "^n[0-9]+" and Checks is not empty"#;
    let query = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\x07service\x06consul\0\0\x21\0\x01";
    let registration = r#"{"Node": "n", "Address": "::1", "Service": {"Service": "web", "Port": 80, "Tags": ["a"]},
        "Check": {"Name": "c", "Definition": {"HTTP": "http://a/", "Interval": "1.5s"}}}"#;
    vec![
        filter.into(),
        query.into(),
        registration.into(),
        b"\x80\x02\x82\xa3Key\xa1k\xa5Value\xa1v".into(),
    ]
}

fn calendar(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let (rule, zone) = text.split_once('|').unwrap_or((&text, ""));
    if let Ok(calendar) = tenure_cron::Calendar::read(rule, zone) {
        let now = 1_800_000_000_000;
        assert!(calendar.next_after(now).is_none_or(|next| next > now));
    }
}

fn schema(input: &[u8]) {
    let Ok((schema, value)) = serde_json::from_slice(input) else { return };
    let check = || {
        tenure_json_schema::Schema::read(&schema).map(|schema| schema.check(&value).is_ok()).is_ok()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(tenure_json_schema::STACK_BYTES);
        thread.spawn_scoped(scope, check).expect("a thread starts");
    });
}
