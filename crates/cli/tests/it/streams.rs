//! Streams and waits at a member that is cut off from the cluster: they end with an error in every
//! API, and our clients continue at another member.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use crate::common::{
    HttpResponse, LIMIT, Server, TENURE, free_address, http, isolated, metric, wait_for,
};

/// A TCP proxy in front of one member, whose connections can be cut.
struct CuttableProxy {
    address: String,
    is_cut: Arc<AtomicBool>,
    sockets: Arc<Mutex<Vec<TcpStream>>>,
}

impl CuttableProxy {
    fn to(member: String) -> Self {
        let address = free_address();
        let listener = TcpListener::bind(&address).unwrap();
        let (is_cut, sockets) =
            (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
        let (cut, open) = (is_cut.clone(), sockets.clone());
        std::thread::spawn(move || {
            for incoming in listener.incoming().flatten() {
                // With this lock, no connection can slip in between the check and the cut.
                let mut open = open.lock().unwrap();
                if cut.load(Ordering::SeqCst) {
                    return;
                }
                let Ok(outgoing) = TcpStream::connect(&member) else { continue };
                for (from, to) in [(&incoming, &outgoing), (&outgoing, &incoming)] {
                    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    open.push(from.try_clone().unwrap());
                    std::thread::spawn(move || {
                        let _ = std::io::copy(&mut from, &mut to);
                        let _ = to.shutdown(Shutdown::Both);
                    });
                }
            }
        });
        Self { address, is_cut, sockets }
    }

    fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
        // Wake the listener, which checks `is_cut` only when it accepts a connection.
        let _ = TcpStream::connect(&self.address);
        self.sockets
            .lock()
            .unwrap()
            .drain(..)
            .for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
    }
}

/// Three members. Clients can still reach the first one when the others cannot.
struct Group {
    servers: Vec<Server>,
    wire: CuttableProxy,
}

impl Group {
    fn start() -> Self {
        // The first member listens on 127.0.0.2, because the other members would find it at
        // 127.0.0.1 even after the proxy is cut.
        let real = free_address().replace("127.0.0.1", "127.0.0.2");
        let wire = CuttableProxy::to(real.clone());
        let (second, third) = (free_address(), free_address());
        let cluster = format!("n0={},n1={second},n2={third}", wire.address);
        let begin = |(name, listen): (&str, &String)| {
            Server::spawn(&["--name", name, "--peer-listen", listen, "--cluster", &cluster])
        };
        let mut servers: Vec<Server> =
            [("n0", &real), ("n1", &second), ("n2", &third)].into_iter().map(begin).collect();
        servers.iter_mut().for_each(Server::await_ready);
        Self { servers, wire }
    }

    fn first(&self) -> &str {
        &self.servers[0].address
    }

    /// Sends a write through a member that is not cut off. Retries with the same request id until a
    /// leader is elected.
    fn post(&self, path: &str, body: &str) {
        static POSTED: AtomicU32 = AtomicU32::new(0);
        let id = POSTED.fetch_add(1, Ordering::Relaxed);
        let body = format!(r#"{{"request":{{"uuid":"{id:032x}"}},{}"#, &body[1..]);
        let mut last_body = String::new();
        wait_for(path, || {
            let response = self.servers[1].post(path, &body);
            last_body = response.body;
            assert!(matches!(response.status, 200 | 503), "{path}: {last_body}");
            response.status == 200
        });
    }

    fn rest(&self) -> String {
        format!("{},{}", self.servers[1].address, self.servers[2].address)
    }
}

/// A running command and its output.
struct Follower {
    process: Child,
    file: PathBuf,
}

impl Follower {
    fn start(group: &Group, name: &str, args: &[&str]) -> Self {
        let file = group.servers[0].directory.path().join(name);
        let out = fs::File::create(&file).unwrap();
        let process = isolated(&mut Command::new(TENURE))
            .env("TENURE_COMMAND_TIMEOUT", "60s")
            .args(args)
            .env("TENURE_ENDPOINTS", format!("{},{}", group.first(), group.rest()))
            .stdin(Stdio::null())
            .stderr(out.try_clone().unwrap())
            .stdout(out)
            .spawn()
            .unwrap();
        Self { process, file }
    }

    fn printed(&self) -> String {
        fs::read_to_string(&self.file).unwrap()
    }

    fn await_word(&self, word: &str) {
        wait_for(&format!("{word} in {}", self.file.display()), || self.printed().contains(word));
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn our_clients_continue_when_their_member_is_cut_off() {
    continue_elsewhere(|group| {
        group.wire.cut();
        wait_for("the first member to notice", || group.servers[0].get("/readyz").status != 200);
    });
}

#[test]
#[ignore = "needs time"]
fn our_clients_continue_when_their_member_is_frozen() {
    continue_elsewhere(|group| group.servers[0].freeze());
}

/// Connects streaming commands to the first member, which `lose` then cuts off or freezes. They
/// must continue at another member.
fn continue_elsewhere(lose: impl FnOnce(&Group)) {
    let group = Group::start();
    let change = |word: &str| {
        group.post("/v1/kv:put", &format!(r#"{{"key":"a","value":"{word}"}}"#));
        group.post("/v1/configs:publish", &format!(r#"{{"key":"app","content":"{word}"}}"#));
        group.post("/v1/sessions:create", &format!(r#"{{"name":"{word}","ttl_ms":"300000"}}"#));
        let instance = format!(
            r#"{{"service":"web","instance":"{word}","address":"10.0.0.1","port":80,"check":{{"ttl_ms":"300000"}}}}"#
        );
        group.post("/v1/services:register", &instance);
    };
    change("before");
    let followers = [
        ("keys", &["watch", "a", "--revision", "2"][..]),
        ("things", &["watch", "--kind", "session", "--snapshot"]),
        ("config", &["config", "watch", "app"]),
        ("web", &["service", "watch", "web"]),
    ];
    let followers = followers.map(|(name, args)| Follower::start(&group, name, args));
    let leaders = Follower::start(&group, "leaders", &["elect", "e", "--watch"]);
    followers.iter().for_each(|follower| follower.await_word("before"));
    leaders.await_word("SYNCED");

    lose(&group);
    change("after");
    let _lead =
        Follower::start(&group, "lead", &["elect", "e", "--value", "boss", "--", "sleep", "60"]);
    followers.iter().for_each(|follower| follower.await_word("after"));
    leaders.await_word("boss");
    for follower in &followers[..3] {
        let printed = follower.printed();
        assert_eq!(
            (printed.matches("before").count(), printed.matches("after").count()),
            (1, 1),
            "printed twice: {printed}"
        );
    }
}

/// A call that stays open at the first member, on its own thread.
struct OpenCall {
    /// Verb, path, headers and body.
    request: [&'static str; 4],
    thread: JoinHandle<HttpResponse>,
}

impl OpenCall {
    fn start(group: &Group, request: [&'static str; 4]) -> Self {
        let (address, [verb, path, headers, body]) = (group.first().to_owned(), request);
        let thread = std::thread::spawn(move || {
            http(&address, verb, path, headers, body.as_bytes()).unwrap()
        });
        Self { request, thread }
    }

    /// Restarts the call if it has ended early: on a busy machine, the members can lose their
    /// leader spontaneously, and a poll or a receive can time out.
    fn keep_open(&mut self, group: &Group) {
        if self.thread.is_finished() {
            let ended = std::mem::replace(self, Self::start(group, self.request)).response();
            let reasons = ["NO_QUORUM", "no leader", r#""events":[]"#, r#""jobs":[]"#];
            let is_expected =
                ended.status == 503 || reasons.iter().any(|reason| ended.body.contains(reason));
            assert!(is_expected, "{:?}: {ended:?}", self.request);
        }
    }

    fn response(self) -> HttpResponse {
        self.thread.join().unwrap()
    }
}

#[test]
fn every_api_of_a_cut_off_member_reports_an_error() {
    let mut group = Group::start();
    group.post("/v1/sessions:create", r#"{"id":"7","ttl_ms":"300000"}"#);
    group.post("/v1/locks:acquire", r#"{"name":"l","session":"7"}"#);
    let events = "accept: text/event-stream\r\n";
    let mut lines: Vec<OpenCall> = [
        "/v1/watch?key=a",
        "/v1/watch?kind=lock&prefix=true",
        "/v1/configs:watch?key=app",
        "/v1/services:watch?service=web",
    ]
    .into_iter()
    .flat_map(|path| {
        ["", events].map(|headers| OpenCall::start(&group, ["GET", path, headers, ""]))
    })
    .collect();
    let id = "idempotency-key: 0b7f3c1e-8a35-4f0e-9a0f-6f0d0a3c1b2d\r\n";
    let mut waits = [
        [
            "POST",
            "/v1/locks:acquire",
            id,
            r#"{"name":"l","session":"7","owner_id":"other","wait_ms":"300000"}"#,
        ],
        ["POST", "/v1/queues:receive", "", r#"{"queues":["q"],"wait_ms":"20000"}"#],
        ["GET", "/v1/watch:poll?key=a&resume=1", "", ""],
    ]
    .map(|request| OpenCall::start(&group, request));
    let create = r#"{"create_request":{"key":"YQ=="}}"#;
    let mut etcd =
        OpenCall::start(&group, ["POST", "/v3/watch", "grpc-metadata-hasleader: true\r\n", create]);
    // A stream that does not require a leader stays open, as in etcd.
    let mut patient = TcpStream::connect(group.first()).unwrap();
    let length = create.len();
    write!(
        patient,
        "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{create}"
    )
    .unwrap();
    patient.set_read_timeout(Some(LIMIT)).unwrap();
    let mut text = String::new();
    while !text.contains("created") {
        let mut buffer = [0; 4096];
        let len = patient.read(&mut buffer).unwrap();
        assert!(len > 0, "it is closed: {text}");
        text.push_str(&String::from_utf8_lossy(&buffer[..len]));
    }
    wait_for("the streams and the wait for the lock", || {
        lines
            .iter_mut()
            .chain(&mut waits)
            .chain([&mut etcd])
            .for_each(|call| call.keep_open(&group));
        group.servers[1].get("/v1/locks/l").body.contains("other")
            && metric(group.first(), "tenure_watch_streams ") >= 11.0
    });

    group.servers[1].kill();
    group.servers[2].kill();
    for line in lines {
        let (request, response) = (line.request, line.response());
        assert!(
            response.status == 200 && response.body.contains("NO_QUORUM"),
            "{request:?}: {response:?}"
        );
    }
    let response = etcd.response();
    assert!(response.body.contains("etcdserver: no leader"), "{response:?}");
    for response in waits.map(OpenCall::response) {
        assert!(response.status == 503 && response.body.contains("NO_QUORUM"), "{response:?}");
    }
    // The other streams have ended, but this one is open and has no error.
    patient.set_nonblocking(true).unwrap();
    let end = patient.read_to_string(&mut text);
    assert!(
        end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) && !text.contains("error"),
        "{text}"
    );

    // New calls are refused immediately. A browser gets the error as an event, because otherwise it
    // would not reconnect.
    let refused = http(group.first(), "GET", "/v1/watch?key=a&resume=1", "", b"").unwrap();
    assert_eq!(refused.status, 503, "{refused:?}");
    let refused = http(group.first(), "GET", "/v1/watch?key=a&resume=1", events, b"").unwrap();
    assert!(refused.status == 200 && refused.body.contains("event: error\ndata: "), "{refused:?}");
    let range = br#"{"key":"YQ==","serializable":true}"#;
    let refused =
        http(group.first(), "POST", "/v3/kv/range", "grpc-metadata-hasleader: true\r\n", range)
            .unwrap();
    assert!(refused.body.contains("etcdserver: no leader"), "{refused:?}");
    assert_eq!(http(group.first(), "POST", "/v3/kv/range", "", range).unwrap().status, 200);
}
