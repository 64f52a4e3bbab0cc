//! A member with all protocols and an audit log, and a client that sends it the steps of a script.
//! The client works on raw connections, so that it can hang up or stop reading at any moment.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::Value;
use tenure_api_zookeeper::jute::Write as _;
use tenure_api_zookeeper::requests::{NO_AUTH, op};
use tenure_certs::Certs;
use tenure_certs::authority::Secrets;
use tenure_runtime::call::{Code, Deframer, frame};
use tenure_server::{Config, PortConfig, PortProtocol, Server, TlsSettings};
use tenure_wire::tenure::v1;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio_rustls::{TlsConnector, rustls};

use super::Faults;
use super::script::{Script, Step, Target};
use crate::{HOUR_MS, TIMEOUT, until};

const PIPELINE: &str = "/tenure.v1.Pipeline/Stream";
const DATA_BYTES: usize = 40 << 10;

pub(super) fn descriptors() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(tenure_wire::DESCRIPTORS).unwrap());
    &POOL
}

fn method(path: &str) -> MethodDescriptor {
    let (service, name) = path[1..].split_once('/').unwrap();
    let found = descriptors()
        .get_service_by_name(service)
        .and_then(|it| it.methods().find(|it| it.name() == name));
    found.unwrap_or_else(|| panic!("unknown method {path}"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Direct,
    /// Sends the native requests that a pipeline accepts on a pipeline, and all others directly.
    Pipeline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum User {
    Root,
    /// A user without a permission for anything that the scripts use.
    Eve,
    /// Has no credentials, or a certificate that names no user.
    Stranger,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// The caller is not authenticated, or lacks a permission.
    Denied,
    Failed,
}

pub(super) struct Response {
    pub(super) outcome: Outcome,
    /// The response, the first message of a stream, or the text of an error.
    pub(super) body: Bytes,
    /// The client's end of the connection.
    pub(super) address: String,
}

impl Response {
    pub(super) fn contains(&self, part: &[u8]) -> bool {
        self.body.windows(part.len()).any(|window| window == part)
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}", self.outcome, self.body.escape_ascii())
    }
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A request that was sent. Dropping it closes its connection.
pub(super) enum Sent {
    Http {
        response: h2::client::ResponseFuture,
        _request: h2::SendStream<Bytes>,
        _connection: JoinSet<()>,
    },
    Raw(RawSocket),
    /// The member has closed the connection instead of opening a ZooKeeper session.
    NoSession,
}

pub(super) struct RawSocket(Box<dyn Socket>);

pub(super) struct Member {
    server: Server,
    config: Config,
    transport: Transport,
    is_full: bool,
    consul: SocketAddr,
    zookeeper: SocketAddr,
    /// The TLS clients of the users, if the member wants certificates.
    connectors: Vec<(User, TlsConnector)>,
    values: BTreeMap<String, Bytes>,
    /// The id and the password of root's ZooKeeper session, as in a connect request. It is resumed
    /// for each step, because a full member creates no new one.
    session: Option<Vec<u8>>,
    /// The client addresses that were used. None is used twice.
    addresses: Mutex<Vec<SocketAddr>>,
    _peer_port: TcpSocket,
    _directory: tempfile::TempDir,
}

impl Member {
    pub(super) async fn start(script: Script, transport: Transport) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let any_port = || "127.0.0.1:0".to_owned();
        let secrets = Secrets::generate().unwrap().to_text();
        let uses_tls = script == Script::ZooKeeper;

        // Reserves the peer port, as `tests/README.md` describes.
        let peer_port = TcpSocket::new_v4().unwrap();
        peer_port.set_reuseaddr(true).unwrap();
        peer_port.bind(any_port().parse().unwrap()).unwrap();

        let config = Config {
            ports: [PortProtocol::Client, PortProtocol::Consul, PortProtocol::ZooKeeper]
                .map(|it| PortConfig::new(it, any_port()))
                .into(),
            peer_listen: peer_port.local_addr().unwrap().to_string(),
            zookeeper_max_session_timeout: Duration::from_millis(HOUR_MS),
            audit_log: Some(directory.path().join("audit.log")),
            bcrypt_cost: 4,
            active_checks: false,
            client_tls: uses_tls
                .then(|| TlsSettings { client_cert_auth: true, ..TlsSettings::default() }),
            cluster_secret: Some(secrets.clone()),
            ..crate::config(&directory.path().join("data"))
        };

        let users = [(User::Root, "root"), (User::Eve, "eve"), (User::Stranger, "stranger")];
        let connectors = users
            .into_iter()
            .filter(|_| uses_tls)
            .map(|(user, name)| (user, connector(&secrets, name)));

        let server = Server::start(config.clone()).await.unwrap();
        let mut member = Self {
            consul: server.address(),
            zookeeper: server.address(),
            server,
            config,
            transport,
            is_full: false,
            connectors: connectors.collect(),
            values: BTreeMap::from([("<data>".to_owned(), "x".repeat(DATA_BYTES).into())]),
            session: None,
            addresses: Mutex::default(),
            _peer_port: peer_port,
            _directory: directory,
        };
        member.find_ports().await;
        member
    }

    async fn find_ports(&mut self) {
        self.server.ready().await;
        let status = self.status().await;
        self.consul = status.consul.unwrap().address.parse().unwrap();
        self.zookeeper = status.zookeeper.unwrap().address.parse().unwrap();
        // This read waits until the member has registered its node, which takes a revision.
        let nodes = self.ask("GET:/v1/catalog/nodes").await;
        assert_eq!(nodes.outcome, Outcome::Done, "{nodes}");
    }

    /// Restarts the member with a memory limit that its state exceeds, or with the default limit.
    pub(super) async fn set_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.is_full, is_full) == is_full {
            return;
        }
        let mut config = self.config.clone();
        if is_full {
            config.memory_soft_limit = 1;
            config.memory_hard_limit = 1;
        }
        self.restart(config).await;
    }

    /// Restarts the member with `--audit-required`, and waits until its log cannot be written.
    pub(super) async fn break_audit_log(&mut self) {
        let audit_log = Some("/dev/full".into());
        self.restart(Config {
            audit_log,
            audit_reads: true,
            audit_required: true,
            ..self.config.clone()
        })
        .await;
        let is_broken =
            async || self.ask("GET:/metrics").await.contains(b"\ntenure_audit_writable 0");
        until("a log that cannot be written", is_broken).await;
    }

    async fn restart(&mut self, config: Config) {
        self.server.stop().await;
        self.server = Server::start(config).await.unwrap();
        self.find_ports().await;
    }

    /// Stops the member, and returns the lines of its audit log.
    pub(super) async fn stop(self) -> Vec<Value> {
        self.server.stop().await;
        crate::audit::lines(self.config.audit_log.as_ref().unwrap())
    }

    pub(super) async fn revision(&self) -> u64 {
        self.server.revision().await
    }

    async fn status(&self) -> v1::StatusGetReply {
        let response = self.ask("/tenure.v1.Status/Get").await;
        assert_eq!(response.outcome, Outcome::Done, "{response}");
        v1::StatusGetReply::decode(response.body).unwrap()
    }

    /// The size of the state without its history. The member compacts history at its own pace, and
    /// always keeps that of the newest revision.
    pub(super) async fn lasting_bytes(&self) -> u64 {
        self.server.memory().await.unwrap().lasting()
    }

    /// The bytes of responses and watches that are charged to the memory budget.
    pub(super) async fn charged_bytes(&self) -> usize {
        let page = self.ask("GET:/metrics").await.body;
        let gauges = str::from_utf8(&page)
            .unwrap()
            .lines()
            .filter_map(|it| it.strip_prefix("tenure_buffer_bytes{"));
        let gauges = gauges.filter(|gauge| !gauge.contains("request"));
        gauges.map(|gauge| gauge.split_once(' ').unwrap().1.parse::<usize>().unwrap()).sum()
    }

    /// Sends a read without a body as root.
    async fn ask(&self, request: &str) -> Response {
        let step = Step::parse(String::new(), &format!("reads {request}"));
        let (sent, address) = self.send_http(&step, User::Root, false, true).await;
        let (outcome, body) = receive(sent, &step, false).await;
        Response { outcome, body, address }
    }

    /// Sends a step as root, and checks that it has the expected outcome.
    pub(super) async fn run(&mut self, step: &Step, faults: &mut Faults) -> (Response, bool) {
        let (response, has_changed) = self.send(step, User::Root).await;
        let expected = if step.has("fails") { Outcome::Failed } else { Outcome::Done };
        faults.check(
            response.outcome == expected,
            step,
            format!("expected {expected:?} for root: {response}"),
        );
        (response, has_changed)
    }

    /// Sends a step on a new connection. Also returns whether the request has taken a revision.
    pub(super) async fn send(&mut self, step: &Step, user: User) -> (Response, bool) {
        let exchange = async {
            let is_piped = self.is_piped(step).await;
            let (sent, address, before) = match step.target {
                Target::Grpc | Target::Consul(..) => {
                    let before = self.revision().await;
                    let (sent, address) = self.send_http(step, user, is_piped, true).await;
                    (sent, address, before)
                }
                _ => self.send_raw(step, user, 1).await,
            };

            let (outcome, body) = receive(sent, step, is_piped).await;
            (
                Response { outcome, body, address },
                self.revision().await != before && !step.has("background"),
            )
        };

        let exchanged = tokio::time::timeout(TIMEOUT, exchange).await;
        let (response, has_changed) =
            exchanged.unwrap_or_else(|_| panic!("{step} hangs for {user:?}"));

        if user == User::Root && response.outcome == Outcome::Done {
            self.keep(step, &response.body);
        }
        (response, has_changed)
    }

    pub(super) async fn send_and_hang_up(&mut self, step: &Step, delay: Duration) {
        let sent = match step.target {
            Target::Grpc | Target::Consul(..) => {
                self.send_http(step, User::Root, self.is_piped(step).await, true).await.0
            }
            _ => self.send_raw(step, User::Root, 1).await.0,
        };
        // The timers of tokio are too coarse to hit the moment between proposal and reply.
        tokio::task::block_in_place(|| std::thread::sleep(delay));
        drop(sent);
    }

    /// Sends a step, and accepts nothing of the response.
    pub(super) async fn send_and_stall(&mut self, step: &Step) -> Sent {
        match step.target {
            Target::Grpc | Target::Consul(..) => {
                self.send_http(step, User::Root, self.is_piped(step).await, false).await.0
            }
            // Plain TCP has no flow control of its own, so fill the buffers of the kernel.
            _ => self.send_raw(step, User::Root, 400).await.0,
        }
    }

    /// Asks the member whether a pipeline accepts the method, with a body that cannot be decoded.
    async fn is_piped(&self, step: &Step) -> bool {
        if self.transport == Transport::Direct || !step.name.starts_with("/tenure.") {
            return false;
        }
        let probe = format!(
            r#"reads {PIPELINE} {{"requests": [{{"method": "{}", "body": "/w=="}}]}}"#,
            step.name
        );
        let probe = Step::parse(String::new(), &probe);
        let (sent, _) = self.send_http(&probe, User::Root, false, true).await;
        !String::from_utf8_lossy(&receive(sent, &probe, false).await.1)
            .contains("cannot be sent on a pipeline")
    }

    fn keep(&mut self, step: &Step, body: &Bytes) {
        for (name, pointer) in &step.kept {
            let json = || match step.target {
                Target::Grpc => {
                    let message =
                        DynamicMessage::decode(method(&step.name).output(), body.clone()).unwrap();
                    serde_json::to_value(message).unwrap()
                }
                _ => serde_json::from_slice(body).unwrap(),
            };
            let value = match (!pointer.is_empty()).then(|| json().pointer(pointer).cloned()) {
                None => body.clone(),
                Some(Some(Value::String(text))) => text.into(),
                Some(Some(other)) => other.to_string().into(),
                // The steps that need the value will fail.
                Some(None) => continue,
            };
            self.values.insert(name.clone(), value);
        }
    }

    /// Replaces each `<name>` with its value, or with 0 if its step has failed.
    fn fill(&self, text: &str) -> String {
        let mut parts = text.split('<');
        let first = parts.next().unwrap().to_owned();
        parts.fold(first, |text, part| {
            let (name, rest) = part.split_once('>').unwrap();
            let value = self
                .values
                .get(&format!("<{name}>"))
                .map_or("0", |value| str::from_utf8(value).unwrap());
            text + value + rest
        })
    }

    async fn connect(&self, to: SocketAddr, user: User) -> (Box<dyn Socket>, String) {
        let socket = loop {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            let address = socket.local_addr().unwrap();
            let mut used = self.addresses.lock().unwrap();
            if !used.contains(&address) {
                used.push(address);
                break socket;
            }
        };

        let stream = socket.connect(to).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let address = stream.local_addr().unwrap().to_string();

        match self.connectors.iter().find(|(known, _)| *known == user) {
            Some((_, tls)) => {
                (Box::new(tls.connect(to.ip().into(), stream).await.unwrap()), address)
            }
            None => (Box::new(stream), address),
        }
    }

    // ---- gRPC and Consul, both over HTTP/2 ----

    async fn send_http(
        &self,
        step: &Step,
        user: User,
        is_piped: bool,
        reads: bool,
    ) -> (Sent, String) {
        let mut request = http::Request::builder();
        let (to, path, body) = match &step.target {
            Target::Consul(method, url) => {
                request = request.method(method);
                let body = self.values.get(&step.body).cloned().unwrap_or_else(|| {
                    let body = self.fill(&step.body);
                    serde_json::from_str::<String>(&body).unwrap_or(body).into()
                });
                (
                    if url.starts_with("/v1/") { self.consul } else { self.server.address() },
                    self.fill(url),
                    body,
                )
            }
            _ => {
                request = request.method("POST").header("content-type", "application/grpc");
                let mut path = step.name.clone();
                let mut message = self.message(step);
                if is_piped {
                    let requests = vec![v1::Request { id: 1, method: path, body: message.into() }];
                    path = PIPELINE.to_owned();
                    message = v1::Requests { requests }.encode_to_vec();
                }
                let mut framed = BytesMut::new();
                frame(&message, &mut framed);
                (self.server.address(), path, framed.freeze())
            }
        };

        let credentials = match (user, step.notes.get("token")) {
            _ if !self.connectors.is_empty() => None,
            (User::Root, Some(token)) => Some(format!("Bearer {}", self.fill(token))),
            (User::Root, None) => Some(format!("Basic {}", STANDARD.encode("root:root!"))),
            (User::Eve, _) => Some(format!("Basic {}", STANDARD.encode("eve:eve!"))),
            (User::Stranger, _) => None,
        };
        if let Some(credentials) = credentials {
            request = request.header("authorization", credentials);
        }

        let (socket, address) = self.connect(to, user).await;
        let mut builder = h2::client::Builder::new();
        let handshake = builder
            .initial_window_size(if reads { 1 << 20 } else { 0 })
            .handshake::<_, Bytes>(socket);
        let (client, connection) = handshake.await.unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async { drop(connection.await) });

        let request = request.uri(format!("http://{to}{path}")).body(()).unwrap();
        let (response, mut stream) =
            client.ready().await.unwrap().send_request(request, false).unwrap();
        // A stream of requests stays open. The member may already have refused the request.
        let is_stream = is_piped
            || (matches!(step.target, Target::Grpc) && method(&step.name).is_client_streaming());
        let _ = stream.send_data(body, !is_stream);
        (Sent::Http { response, _request: stream, _connection: tasks }, address)
    }

    fn message(&self, step: &Step) -> Vec<u8> {
        fn encode_bytes(value: &mut Value) {
            match value {
                Value::String(text) if text.starts_with("b:") => {
                    *text = STANDARD.encode(&text[2..])
                }
                Value::Array(all) => all.iter_mut().for_each(encode_bytes),
                Value::Object(all) => all.values_mut().for_each(encode_bytes),
                _ => {}
            }
        }

        let text = if step.body.is_empty() { "{}".to_owned() } else { self.fill(&step.body) };
        let mut json: Value =
            serde_json::from_str(&text).unwrap_or_else(|error| panic!("{step}: {error}"));
        encode_bytes(&mut json);

        let message = DynamicMessage::deserialize(method(&step.name).input(), json);
        message.unwrap_or_else(|error| panic!("{step}: {error}")).encode_to_vec()
    }

    // ---- ZooKeeper ----

    /// Sends a request `count` times. Also returns the revision after the session was opened.
    async fn send_raw(&mut self, step: &Step, user: User, count: usize) -> (Sent, String, u64) {
        let (socket, address, bytes) = match &step.target {
            Target::ZooKeeper(opcode) => {
                let (socket, address) = self.open_session(user).await;
                if user == User::Root && *opcode == op::CLOSE {
                    self.session = None;
                }

                let mut request = Vec::new();
                request.int(1);
                request.int(*opcode);
                for value in serde_json::from_str::<Vec<Value>>(&self.fill(&step.body)).unwrap() {
                    match value {
                        Value::String(text) => request.text(&text),
                        Value::Bool(flag) => request.flag(flag),
                        number => request.int(number.as_i64().unwrap() as i32),
                    }
                }
                (socket, address, with_length(&request))
            }
            Target::Word(word) => {
                let (socket, address) = self.connect(self.zookeeper, user).await;
                (Some(socket), address, word.clone().into_bytes())
            }
            _ => unreachable!("{step} uses HTTP"),
        };

        let before = self.revision().await;
        let Some(mut socket) = socket else { return (Sent::NoSession, address, before) };
        socket.write_all(&bytes.repeat(count)).await.unwrap();
        socket.flush().await.unwrap();
        (Sent::Raw(RawSocket(socket)), address, before)
    }

    async fn open_session(&mut self, user: User) -> (Option<Box<dyn Socket>>, String) {
        let (mut socket, address) = self.connect(self.zookeeper, user).await;

        let mut request = Vec::new();
        request.int(0);
        request.long(0);
        request.int(HOUR_MS as i32);
        match self.session.as_ref().filter(|_| user == User::Root) {
            Some(session) => request.put(session),
            None => {
                request.long(0);
                request.bytes(Some(&[0; 16]));
            }
        }
        socket.write_all(&with_length(&request)).await.unwrap();

        let response = read_frame(&mut socket).await;
        if user == User::Root {
            self.session = Some(response.as_ref().expect("root gets a session")[8..].to_vec());
        }
        (response.map(|_| socket), address)
    }
}

fn connector(secrets: &str, name: &str) -> TlsConnector {
    let files = Certs::new(secrets).unwrap().client(name, Duration::from_millis(HOUR_MS)).unwrap();
    let file = Path::new(name);
    let chain = tenure_certs::own_chain(file, files.cert.as_bytes()).unwrap();
    let config =
        rustls::ClientConfig::builder_with_provider(Arc::new(tenure_certs::crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(tenure_certs::roots(file, files.ca.as_bytes()).unwrap())
            .with_client_auth_cert(chain, tenure_certs::key(file, files.key.as_bytes()).unwrap());
    TlsConnector::from(Arc::new(config.unwrap()))
}

fn with_length(frame: &[u8]) -> Vec<u8> {
    [&(frame.len() as u32).to_be_bytes(), frame].concat()
}

/// Reads a ZooKeeper frame. `None` if the connection was closed.
async fn read_frame(socket: &mut Box<dyn Socket>) -> Option<Vec<u8>> {
    let mut frame = vec![0; socket.read_u32().await.ok()? as usize];
    socket.read_exact(&mut frame).await.ok()?;
    Some(frame)
}

async fn receive(sent: Sent, step: &Step, is_piped: bool) -> (Outcome, Bytes) {
    match (sent, &step.target) {
        (Sent::NoSession, _) => (Outcome::Denied, "no session".into()),
        (Sent::Raw(RawSocket(mut socket)), Target::Word(_)) => {
            let mut text = Vec::new();
            socket.read_to_end(&mut text).await.unwrap();
            (Outcome::Done, text.into())
        }
        (Sent::Raw(RawSocket(mut socket)), _) => loop {
            let Some(frame) = read_frame(&mut socket).await else {
                return (Outcome::Failed, "closed".into());
            };
            let int = |at: usize| i32::from_be_bytes(frame[at..at + 4].try_into().unwrap());
            let outcome = match (int(0), int(12)) {
                // A watch event.
                (-1, _) => continue,
                (_, 0) => Outcome::Done,
                (_, NO_AUTH) => Outcome::Denied,
                _ => Outcome::Failed,
            };
            return (outcome, frame.into());
        },
        (Sent::Http { response, _request, _connection }, Target::Consul(..)) => {
            let (head, mut body) = response.await.unwrap().into_parts();
            let mut all = Vec::new();
            while let Some(Ok(data)) = body.data().await {
                body.flow_control().release_capacity(data.len()).unwrap();
                all.extend(data);
            }

            let outcome = match head.status.as_u16() {
                200 => Outcome::Done,
                403 => Outcome::Denied,
                _ => Outcome::Failed,
            };
            (outcome, all.into())
        }
        (Sent::Http { response, _request, _connection }, _) => {
            match receive_grpc(response.await.unwrap()).await {
                (Outcome::Done, message) if is_piped => {
                    match v1::Replies::decode(message).unwrap().replies.remove(0).result.unwrap() {
                        v1::reply::Result::Message(message) => (Outcome::Done, message),
                        v1::reply::Result::Error(error) => {
                            let is_denied = ["DENIED", "UNAUTHENTICATED"].contains(&&*error.code);
                            (
                                if is_denied { Outcome::Denied } else { Outcome::Failed },
                                error.message.into(),
                            )
                        }
                    }
                }
                // etcd refuses a watch in a message, and keeps the stream open.
                (Outcome::Done, message)
                    if String::from_utf8_lossy(&message).contains("rpc error: code =") =>
                {
                    (Outcome::Denied, message)
                }
                received => received,
            }
        }
    }
}

/// Returns the first message of a response, or its error.
async fn receive_grpc(response: http::Response<h2::RecvStream>) -> (Outcome, Bytes) {
    let (head, mut body) = response.into_parts();
    let mut deframer = Deframer::new(usize::MAX);
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).unwrap();
        deframer.push(data);
        if let Some(message) = deframer.next_message().unwrap() {
            return (Outcome::Done, message);
        }
    }

    let status = if head.headers.contains_key("grpc-status") {
        head.headers
    } else {
        body.trailers().await.unwrap().unwrap()
    };
    let text =
        status.get("grpc-message").map_or("", |text| text.to_str().unwrap()).replace("%20", " ");

    let is_denied = [Code::PermissionDenied, Code::Unauthenticated]
        .map(Code::header)
        .contains(&status["grpc-status"])
        || text == "etcdserver: user name is empty";
    (if is_denied { Outcome::Denied } else { Outcome::Failed }, text.into())
}
