//! No single client can block a server: requests, unread responses and the work that they cause
//! have limits, and other clients are served meanwhile.

/// The cost of transactions.
mod transactions {
    use crate::common::Server;
    use crate::members::stable_three;
    use serde_json::{Value, json};

    const KEYS: usize = 2_000;

    fn fill(server: &Server) {
        for first in (0..KEYS).step_by(100) {
            let put = |n: usize| json!({ "put": { "key": format!("k{n:06}"), "value": "v" } });
            let puts: Vec<Value> = (first..first + 100).map(put).collect();
            let response = server.post("/v1/txn:run", json!({ "then": puts }).to_string());
            assert_eq!(response.status, 200, "{}", response.body);
        }
    }

    /// Nested transactions in etcd's format that read all keys 3,600 times.
    fn bomb() -> String {
        let range = json!({ "request_range": { "key": "aw==", "range_end": "bA==" } });
        let inner = json!({ "request_txn": { "success": vec![range; 60] } });
        json!({ "success": vec![inner; 60] }).to_string()
    }

    fn assert_refused(server: &Server) {
        let response = server.post("/v3/kv/txn", bomb());
        assert_eq!(response.status, 429, "{}", response.body);
        assert!(response.body.contains("--max-txn-keys"), "{}", response.body);
    }

    /// A refused transaction must not enter the log, because it would run again at the next start.
    #[test]
    fn nested_ranges_are_refused_and_leave_nothing() {
        let mut server = Server::start(&[]);
        fill(&server);
        let before = server.resident_bytes();
        assert_refused(&server);
        // Transactions that only read never enter the log, and are refused too.
        let range = json!({
            "request_range": { "key": "aw==", "range_end": "bA==", "serializable": true },
        });
        let response =
            server.post("/v3/kv/txn", json!({ "success": vec![range; 128] }).to_string());
        assert_eq!(response.status, 429, "{}", response.body);
        // The native API refuses the same transaction, and includes the details in its error.
        let range = json!({ "range": { "prefix": true, "key": "k" } });
        let inner = json!({ "txn": { "then": vec![range; 60] } });
        let response = server.post("/v1/txn:run", json!({ "then": vec![inner; 60] }).to_string());
        let refused: Value = serde_json::from_str(&response.body).unwrap();
        assert_eq!(
            (response.status, refused["code"].as_str()),
            (413, Some("TOO_LARGE")),
            "{refused}"
        );
        assert!(response.body.contains("\"--max-txn-keys\""), "{refused}");
        let grown = server.resident_bytes().saturating_sub(before);
        assert!(grown < 200 << 20, "{grown} bytes more");
        server.kill();
        server.start_again(&[]);
        assert_eq!(server.post("/v1/kv:put", r#"{"key":"after","value":"v"}"#).status, 200);
    }

    #[test]
    fn a_range_and_a_deletion_by_themselves_are_never_refused() {
        let server = Server::start(&["--max-txn-keys", "200", "--max-txn-answer-bytes", "1KiB"]);
        fill(&server);
        let all = json!({ "key": "aw==", "range_end": "bA==" });
        let response =
            server.post("/v3/kv/txn", json!({ "success": [{ "request_range": all }] }).to_string());
        assert_eq!(response.status, 429, "{}", response.body);
        let count = |response: &str, field: &str| {
            let response: Value = serde_json::from_str(response).unwrap();
            response[field].as_str().unwrap().to_owned()
        };
        let range = server.post("/v3/kv/range", all.to_string());
        assert_eq!(count(&range.body, "count"), KEYS.to_string());
        let deleted = server.post("/v3/kv/deleterange", all.to_string());
        assert_eq!(count(&deleted.body, "deleted"), KEYS.to_string());
    }

    #[test]
    fn every_member_of_three_refuses_them() {
        let mut members: Vec<Server> =
            stable_three(&[]).0.into_iter().map(|member| member.server).collect();
        fill(&members[0]);
        for member in &members {
            // After a read, this member has applied everything that was acknowledged.
            let range = json!({ "key": "aw==", "range_end": "bA==", "count_only": true });
            assert_eq!(member.post("/v3/kv/range", range.to_string()).status, 200);
            assert_refused(member);
        }
        assert!(members.iter_mut().all(Server::is_running));
        assert_eq!(members[0].post("/v1/kv:put", r#"{"key":"after","value":"v"}"#).status, 200);
    }
}

/// Incoming data: bodies, messages and connections.
mod arriving {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;
    use std::process::{Child, Command, Stdio};

    use rustix::process::{Pid, Signal, kill_process};

    use crate::common::{LIMIT, Server, TENURE, free_address, http, isolated, wait_for};

    /// The first bytes of an HTTP/2 client.
    const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\u{4}\0\0\0\0\0";

    fn send(server: &Server, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&server.address).unwrap();
        stream.write_all(text.as_bytes()).unwrap();
        stream
    }

    /// Writes a value over a connection that stays open.
    fn put(stream: &mut TcpStream, value: &str) {
        let body = format!(r#"{{"key":"k","value":"{value}"}}"#);
        let head = format!(
            "POST /v1/kv:put HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"}") {
            let mut piece = [0; 4096];
            let read = stream.read(&mut piece).unwrap();
            assert!(read > 0, "the connection was closed");
            response.extend_from_slice(&piece[..read]);
        }
        assert!(response.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&response));
    }

    /// Clients that only hold connections open must not use up the file descriptors that other
    /// clients and the log need.
    #[test]
    fn connections_leave_descriptors_for_the_log_and_for_others() {
        let mut server = Server::start_with_file_limit(128, &["--snapshot-log-bytes", "4MiB"]);
        let mut known = TcpStream::connect(&server.address).unwrap();
        known.set_read_timeout(Some(LIMIT)).unwrap();
        put(&mut known, "before");
        let idle: Vec<_> = (0..150).map(|_| send(&server, PREFACE)).collect();
        server.await_log("slots for client connections are taken");
        let large = "v".repeat(1 << 20);
        for _ in 0..12 {
            // These writes are frequent enough that the connection never counts as idle.
            put(&mut known, &large);
        }
        assert_eq!(server.post("/v1/kv:put", r#"{"key":"new","value":"client"}"#).status, 200);
        let log = server.log();
        assert_eq!(log.matches("slots for client connections").count(), 1, "{log}");
        assert!(!log.contains("accepting a connection failed") && server.is_running(), "{log}");
        drop(idle);
        server.stop();
    }

    /// A 2 MB key takes a while to parse, and is then refused.
    #[test]
    fn others_are_served_while_a_large_request_is_read() {
        let server = Server::start(&[]);
        let large = format!(r#"{{"key":"{}"}}"#, "A".repeat(2 << 20));
        let head = format!(
            "POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n",
            large.len()
        );
        let (most, last) = large.split_at(large.len() - 1);
        // Scheduling decides which request finishes first, so retry. If parsing the large request
        // blocked the network, several small requests in a row could never overtake it.
        wait_for("others to overtake a large request", || {
            let mut stream = send(&server, &format!("{head}{most}"));
            assert_eq!(server.post("/v1/kv:put", r#"{"key":"a","value":"b"}"#).status, 200);
            stream.write_all(last.as_bytes()).unwrap();
            (0..5).for_each(|_| assert_eq!(server.get("/livez").status, 200));
            let is_overtaken = rustix::io::ioctl_fionread(&stream).unwrap() == 0;
            let mut status = [0; 12];
            stream.set_read_timeout(Some(LIMIT)).unwrap();
            stream.read_exact(&mut status).unwrap();
            assert_eq!(&status, b"HTTP/1.1 400");
            is_overtaken
        });
    }

    #[test]
    fn unfinished_requests_do_not_delay_shutdown() {
        let mut server = Server::start(&[]);
        let begin = "POST /v1/kv:put HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100\r\n\r\n{";
        let watch = "GET /v1/configs:watch?key=a HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n";
        let open: Vec<_> = [begin, watch, "GET /", ""]
            .iter()
            .cycle()
            .take(40)
            .map(|text| send(&server, text))
            .collect();
        // A server that waited for these callers would exceed its shutdown timeout, and exit with a
        // failure.
        server.stop();
        drop(open);
    }

    struct KilledOnDrop(Child);

    impl Drop for KilledOnDrop {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    /// Nothing reads the log of this server, so every thread blocks at its next log line.
    #[test]
    fn a_stuck_server_ends_by_a_signal() {
        let (address, directory) = (free_address(), tempfile::tempdir().unwrap());
        let process = isolated(&mut Command::new(TENURE))
            .args(["serve", "--log-level", "trace", "--listen", &address, "--data-dir"])
            .arg(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut process = KilledOnDrop(process);
        let log = process.0.stderr.take().unwrap();
        wait_for("the pipe to be full", || {
            for _ in 0..10 {
                drop(
                    TcpStream::connect(&address)
                        .map(|mut stream| stream.write_all(PREFACE.as_bytes())),
                );
            }
            rustix::io::ioctl_fionread(&log).unwrap() > 61_000
        });
        kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
        wait_for("the signal to end it", || process.0.try_wait().unwrap().is_some());
        assert!(http(&address, "GET", "/livez", "", b"").is_err());
    }
}

/// Outgoing data: responses to clients that do not read.
mod leaving {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;
    use std::time::{Duration, Instant};

    use crate::common::{LIMIT, Server, assert_fast};
    use serde_json::{Value, json};

    const KEYS: usize = 10_000;

    /// Writes 10 MB of keys that begin with `k`.
    fn fill(server: &Server) {
        for first in (0..KEYS).step_by(100) {
            let put = |n: usize| {
                json!({
                    "put": { "key": format!("k{n:06}"), "value": "v".repeat(1_000) },
                })
            };
            let puts: Vec<Value> = (first..first + 100).map(put).collect();
            let response = server.post("/v1/txn:run", json!({ "then": puts }).to_string());
            assert_eq!(response.status, 200, "{}", response.body);
        }
    }

    /// 20 clients each get 13 MB of JSON. `tests/it/unread.rs` of `tenure-server` does the same
    /// over gRPC.
    #[test]
    #[ignore = "needs time"]
    fn unread_responses_cost_little() {
        let server = Server::start(&[]);
        fill(&server);
        let before = server.resident_bytes();
        let body = r#"{"key":"aw==","range_end":"bA=="}"#;
        let request = format!(
            "POST /v3/kv/range HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let ask = |_| {
            let mut stream = TcpStream::connect(&server.address).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            stream
        };
        let mut deaf: Vec<TcpStream> = (0..20).map(ask).collect();
        for stream in &mut deaf {
            // The response has begun, and the client never reads the rest.
            stream.set_read_timeout(Some(LIMIT)).unwrap();
            stream.read_exact(&mut [0; 16]).unwrap();
        }
        let begun = Instant::now();
        for _ in 0..50 {
            assert_eq!(server.post("/v1/kv:put", r#"{"key":"other","value":"v"}"#).status, 200);
        }
        assert_fast("serving others", begun.elapsed(), Duration::from_secs(10));
        let grown = server.resident_bytes().saturating_sub(before);
        assert!(grown < 100 << 20, "{grown} bytes more");
    }
}

/// Watchers and their backlogs.
mod watchers {
    use std::cell::Cell;
    use std::collections::BTreeMap;
    use std::time::{Duration, Instant};

    use bytes::{Buf as _, Bytes, BytesMut};
    use h2::client::SendRequest;
    use h2::{RecvStream, SendStream};
    use prost::Message as _;
    use tenure_runtime::call::{FRAME_HEAD, frame};
    use tenure_wire::etcd::etcdserverpb as pb;
    use tenure_wire::etcd::etcdserverpb::watch_request::RequestUnion;

    use crate::common::{LIMIT, Server, assert_fast, metric};

    const MIB: usize = 1 << 20;
    /// The flow-control window of a stream: a client that does not read gets no more than this.
    const WINDOW: u32 = 64 << 10;

    async fn connect(server: &Server) -> SendRequest<Bytes> {
        let socket = tokio::net::TcpStream::connect(&server.address).await.unwrap();
        let client = h2::client::Builder::new()
            .initial_window_size(WINDOW)
            .initial_connection_window_size(64 << 20)
            .handshake(socket);
        let (client, connection) = client.await.unwrap();
        tokio::spawn(connection);
        client
    }

    async fn put(client: &SendRequest<Bytes>, key: &str, bytes: usize) {
        let put = pb::PutRequest {
            key: key.to_owned().into(),
            value: vec![b'v'; bytes].into(),
            ..Default::default()
        };
        let mut call = Call::open(client, "/etcdserverpb.KV/Put").await;
        call.send(&put).await;
        call.read::<pb::PutResponse>().await;
    }

    fn create(key: &str, start_revision: i64) -> pb::WatchRequest {
        let create = pb::WatchCreateRequest {
            key: key.to_owned().into(),
            start_revision,
            ..Default::default()
        };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }

    /// A gRPC call whose responses are read only on demand.
    struct Call {
        requests: SendStream<Bytes>,
        response: Option<h2::client::ResponseFuture>,
        responses: Option<RecvStream>,
        unread: BytesMut,
    }

    impl Call {
        async fn open(client: &SendRequest<Bytes>, path: &str) -> Self {
            let request = http::Request::post(format!("http://localhost{path}"))
                .header("content-type", "application/grpc")
                .header("te", "trailers");
            let mut client = client.clone().ready().await.unwrap();
            let (response, requests) =
                client.send_request(request.body(()).unwrap(), false).unwrap();
            Self { requests, response: Some(response), responses: None, unread: BytesMut::new() }
        }

        async fn send(&mut self, message: &impl prost::Message) {
            let mut frames = BytesMut::new();
            frame(&message.encode_to_vec(), &mut frames);
            self.send_frames(frames.freeze()).await;
        }

        async fn send_frames(&mut self, mut frames: Bytes) {
            while !frames.is_empty() {
                self.requests.reserve_capacity(frames.len());
                let capacity = std::future::poll_fn(|cx| self.requests.poll_capacity(cx))
                    .await
                    .unwrap()
                    .unwrap();
                self.requests
                    .send_data(frames.split_to(capacity.min(frames.len())), false)
                    .unwrap();
            }
        }

        async fn read<M: prost::Message + Default>(&mut self) -> M {
            let next = tokio::time::timeout(LIMIT, self.next());
            M::decode(next.await.expect("a response in time")).unwrap()
        }

        async fn next(&mut self) -> Bytes {
            if let Some(response) = self.response.take() {
                self.responses = Some(response.await.unwrap().into_body());
            }
            loop {
                if let Some(head) = self.unread.first_chunk::<FRAME_HEAD>() {
                    let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
                    if self.unread.len() >= FRAME_HEAD + len {
                        self.unread.advance(FRAME_HEAD);
                        return self.unread.split_to(len).freeze();
                    }
                }
                let responses = self.responses.as_mut().unwrap();
                let data = responses.data().await.expect("an open stream").unwrap();
                responses.flow_control().release_capacity(data.len()).unwrap();
                self.unread.extend_from_slice(&data);
            }
        }
    }

    const WATCHERS_TOTAL: &str = "etcd_debugging_mvcc_watcher_total";

    /// Unlike `wait_for`, this lets the connections of the test make progress.
    async fn until_metric(server: &Server, name: &str, value: usize) {
        let until = Instant::now() + LIMIT;
        while metric(&server.address, name) < value as f64 {
            assert!(Instant::now() < until, "{name} stays below {value}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The watchers start in the past, and read their events only later.
    #[tokio::test]
    #[ignore = "needs time"]
    async fn thousands_of_watchers_of_a_large_change() {
        const WATCHERS: usize = 4_000;
        let server = Server::start(&[]);
        let client = connect(&server).await;
        put(&client, "big", MIB).await;
        let before = server.resident_bytes();
        let mut watch = Call::open(&connect(&server).await, "/etcdserverpb.Watch/Watch").await;
        let mut frames = BytesMut::new();
        (0..WATCHERS).for_each(|_| frame(&create("big", 2).encode_to_vec(), &mut frames));
        watch.send_frames(frames.freeze()).await;
        until_metric(&server, WATCHERS_TOTAL, WATCHERS).await;
        let mut worst = Duration::ZERO;
        for _ in 0..20 {
            let began = Instant::now();
            put(&client, "other", 1).await;
            worst = worst.max(began.elapsed());
        }
        let grown = server.resident_bytes().saturating_sub(before);
        assert!(grown < 100 << 20, "{} MiB more", grown >> 20);
        assert_fast("a put of another client", worst, Duration::from_secs(1));

        let mut received = BTreeMap::new();
        while received.values().sum::<usize>() < 300 {
            let response: pb::WatchResponse = watch.read().await;
            assert!(
                response.events.iter().all(|event| event.kv.as_ref().unwrap().value.len() == MIB)
            );
            *received.entry(response.watch_id).or_default() += response.events.len();
        }
        assert!(received.values().all(|&events| events <= 1), "each watcher gets the event once");
    }

    #[tokio::test]
    #[ignore = "needs time"]
    async fn unread_streams_keep_only_their_position() {
        const STREAMS: usize = 200;
        const PUTS: i64 = 12;
        let server = Server::start(&[]);
        let client = connect(&server).await;
        put(&client, "big", MIB).await;
        let readers = connect(&server).await;
        let mut watches = Vec::new();
        for _ in 0..STREAMS {
            let mut watch = Call::open(&readers, "/etcdserverpb.Watch/Watch").await;
            watch.send(&create("big", 0)).await;
            watches.push(watch);
        }
        until_metric(&server, WATCHERS_TOTAL, STREAMS).await;
        let before = server.resident_bytes();
        for _ in 0..PUTS {
            put(&client, "big", MIB).await;
        }
        let grown = server.resident_bytes().saturating_sub(before);
        assert!(grown < 200 << 20, "{} MiB more", grown >> 20);
        assert!(metric(&server.address, "tenure_buffer_bytes{kind=\"watch\"}") < 64e6);
        // Each watcher gets every event once it reads.
        for watch in &mut watches[..20] {
            assert!(watch.read::<pb::WatchResponse>().await.created);
            let mut revisions = Vec::new();
            while revisions.len() < PUTS as usize {
                let response: pb::WatchResponse = watch.read().await;
                revisions.extend(
                    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision),
                );
            }
            assert_eq!(revisions, (3..3 + PUTS).collect::<Vec<_>>());
        }
    }

    /// Each change is serialised to JSON once per stream, which is the slowest step.
    #[tokio::test]
    #[ignore = "needs time"]
    async fn many_streams_of_json() {
        const STREAMS: usize = 50;
        let server = Server::start(&[]);
        let client = connect(&server).await;
        let before = server.resident_bytes();
        let watch = b"GET /v1/watch?key=big HTTP/1.1\r\nhost: localhost\r\n\r\n";
        let open = |_| {
            let mut stream = std::net::TcpStream::connect(&server.address).unwrap();
            std::io::Write::write_all(&mut stream, watch).unwrap();
            stream
        };
        let _streams: Vec<std::net::TcpStream> = (0..STREAMS).map(open).collect();
        until_metric(&server, "tenure_watch_streams", STREAMS).await;
        let mut worst = Duration::ZERO;
        for _ in 0..10 {
            put(&client, "big", MIB).await;
            let began = Instant::now();
            put(&client, "other", 1).await;
            worst = worst.max(began.elapsed());
        }
        assert_fast("a put of another client", worst, Duration::from_secs(2));
        let grown = server.resident_bytes().saturating_sub(before);
        assert!(grown < 400 << 20, "{} MiB more", grown >> 20);
    }

    #[tokio::test]
    #[ignore = "needs time"]
    async fn streams_of_etcd_json_keep_no_copy_of_a_large_change() {
        const STREAMS: usize = 200;
        let server = Server::start(&["--memory-buffer-limit", "64MiB"]);
        let body = r#"{"create_request": {"key": "Ymln"}}"#;
        let watch = format!(
            "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut streams = Vec::new();
        for _ in 0..STREAMS {
            let mut stream = tokio::net::TcpStream::connect(&server.address).await.unwrap();
            tokio::io::AsyncWriteExt::write_all(&mut stream, watch.as_bytes()).await.unwrap();
            streams.push(tokio::io::AsyncReadExt::take(stream, MIB as u64 * 4 / 3));
        }
        until_metric(&server, WATCHERS_TOTAL, STREAMS).await;
        let before = server.resident_bytes();
        put(&connect(&server).await, "big", MIB).await;
        let mut readers = tokio::task::JoinSet::new();
        for mut stream in streams {
            readers.spawn(async move {
                tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(|_| stream).unwrap()
            });
        }
        // The memory is enough for 20 streams at a time, so some of these had to wait for it.
        for _ in 0..25 {
            let stream =
                crate::rust_client::within_limit(readers.join_next()).await.unwrap().unwrap();
            assert_eq!(stream.limit(), 0, "the stream ended early");
        }
        let grown = server.resident_bytes().saturating_sub(before);
        assert!(grown < 128 << 20, "{} MiB more", grown >> 20);
    }

    /// The server stops reading requests while their responses are not read.
    #[tokio::test]
    #[ignore = "needs time"]
    async fn responses_to_requests_are_bounded() {
        let server = Server::start(&[]);
        let mut watch = Call::open(&connect(&server).await, "/etcdserverpb.Watch/Watch").await;
        watch.send(&create("k", 0)).await;
        until_metric(&server, WATCHERS_TOTAL, 1).await;
        let before = server.resident_bytes();
        let progress = pb::WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(Default::default())),
        };
        let mut frames = BytesMut::new();
        (0..1_000).for_each(|_| frame(&progress.encode_to_vec(), &mut frames));
        let (frames, sent) = (frames.freeze(), Cell::new(0));
        let endless = async {
            loop {
                watch.send_frames(frames.clone()).await;
                sent.set(sent.get() + 1);
            }
        };
        // Detect backpressure: the server accepts nothing from the unread stream, while it serves
        // more than half a flow-control window of the same requests on a second stream that is
        // read.
        let stalled = async {
            let mut other = Call::open(&connect(&server).await, "/etcdserverpb.Watch/Watch").await;
            other.send(&create("k", 0)).await;
            assert!(other.read::<pb::WatchResponse>().await.created);
            let mut sent_before = None;
            while sent_before.replace(sent.get()) != Some(sent.get()) {
                other.send_frames(frames.repeat(80).into()).await;
                for _ in 0..80_000 {
                    other.next().await;
                }
                let grown = server.resident_bytes().saturating_sub(before);
                assert!(grown < 50 << 20, "{} MiB more", grown >> 20);
            }
        };
        tokio::select! {
            () = endless => {}
            stalled = tokio::time::timeout(LIMIT, stalled) => {
                stalled.expect("the server stops reading")
            }
        }
        // The server resumes reading requests when the responses are read.
        assert!(watch.read::<pb::WatchResponse>().await.created);
        for _ in 0..20_000 {
            assert_eq!(watch.read::<pb::WatchResponse>().await.watch_id, -1);
        }
    }
}

/// The cost of schemas.
mod work {
    use crate::common::Server;
    use serde_json::{Value, json};

    /// A small JSON schema that needs 2^40 checks to validate one value.
    fn doubling() -> String {
        let next = |n: usize| json!({ "$ref": format!("#/$defs/a{}", n + 1) });
        let all = (0..40).map(|n| (format!("a{n}"), json!({ "allOf": [next(n), next(n)] })));
        let mut defs: serde_json::Map<String, Value> = all.collect();
        defs.insert("a40".to_owned(), json!({ "type": "object" }));
        json!({ "$defs": defs, "$ref": "#/$defs/a0" }).to_string()
    }

    #[test]
    fn a_schema_without_an_end_is_stopped_and_so_is_the_server() {
        let mut server = Server::start(&[]);
        assert_eq!(server.post("/v1/configs:publish", r#"{"key":"a","content":"{}"}"#).status, 200);
        let set = json!({ "key": "a", "schema": doubling() }).to_string();
        std::thread::scope(|scope| {
            let requests: Vec<_> = (0..2)
                .map(|_| scope.spawn(|| server.post("/v1/configs:set-schema", &set)))
                .collect();
            for response in requests {
                let response = response.join().unwrap();
                assert!(
                    response.status == 400 && response.body.contains("operations"),
                    "{response:?}"
                );
            }
        });
        assert_eq!(server.post("/v1/configs:publish", r#"{"key":"a","content":"{}"}"#).status, 200);
        // Callers that do not wait for the response leave no work behind either.
        for _ in 0..8 {
            let head = format!(
                "POST /v1/configs:set-schema HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n",
                set.len()
            );
            let mut gone = std::net::TcpStream::connect(&server.address).unwrap();
            std::io::Write::write_all(&mut gone, (head + &set).as_bytes()).unwrap();
        }
        server.stop();
    }
}

/// The memory that `--memory-hard-limit` counts.
mod memory {
    use crate::common::{Server, metric, wait_for};
    use serde_json::{Value, json};

    /// Creates small objects of every kind. Each needs more memory than its contents.
    fn create_objects(server: &Server, numbers: std::ops::Range<usize>) {
        let sorts: [&dyn Fn(usize) -> Value; 6] = [
            &|n| json!({ "put": { "key": format!("k{n}"), "value": "v" } }),
            &|n| json!({ "session_create": { "id": (n + 1).to_string(), "ttl_ms": "600000" } }),
            &|n| json!({ "counter_add": { "name": format!("c{n}"), "delta": 1 } }),
            &|n| {
                json!({
                    "idempotency_begin": { "key": format!("m={n}"), "attempt_ttl_ms": "600000" },
                })
            },
            &|n| {
                json!({
                    "job_enqueue": { "queue": format!("q{n}"), "jobs": [{ "payload": "x" }] },
                })
            },
            &|n| {
                json!({
                    "job_enqueue": {
                        "queue": "q",
                        "jobs": [{ "payload": "x", "group": format!("g{n}") }],
                    },
                })
            },
        ];
        for first in numbers.step_by(100) {
            for sort in sorts {
                let ops: Vec<Value> = (first..first + 100).map(sort).collect();
                let response = server.post("/v1/txn:run", json!({ "then": ops }).to_string());
                assert_eq!(response.status, 200, "{}", response.body);
            }
        }
    }

    fn counted(server: &Server) -> f64 {
        let mut counted = 0.0;
        // The metrics are up to a second old, unlike the list of members.
        wait_for("the current metrics", || {
            let list: Value = serde_json::from_str(&server.get("/v1/members").body).unwrap();
            counted = metric(&server.address, "tenure_memory_used_bytes ");
            list["members"][0]["memory_used_bytes"] == counted.to_string().as_str()
        });
        counted
    }

    #[test]
    #[ignore = "needs time"]
    fn accounted_memory_approximates_resident_memory() {
        let server = Server::start(&[]);
        create_objects(&server, 0..2_000);
        let (counted_before, before) = (counted(&server), server.resident_bytes());
        create_objects(&server, 2_000..12_000);
        let (counted, resident) =
            (counted(&server) - counted_before, server.resident_bytes() - before);
        // Each number has an attempt and two jobs. Their reservations are counted, not allocated.
        let counted = counted - 10_000.0 * (1_792.0 + 2.0 * 160.0);
        let share = counted / resident as f64;
        assert!(
            (0.75..1.34).contains(&share),
            "{counted} bytes are counted, {resident} are resident"
        );
    }

    #[test]
    #[ignore = "needs time"]
    fn an_alarm_names_the_data_and_the_time_left_before_it_is_refused() {
        let server =
            Server::start(&["--memory-hard-limit", "256KiB", "--memory-soft-limit", "192KiB"]);
        let mut keys = 0..;
        let mut once = || {
            let body = json!({
                "key": keys.next().unwrap().to_string(),
                "result": { "body": "x".repeat(900) },
            });
            server.post("/v1/idempotency:once", body.to_string())
        };
        while !server.get("/v1/status").body.contains("MEMORY_FILLING") {
            assert_eq!(once().status, 200);
        }
        let status = server.get("/v1/status").body;
        assert!(
            status.contains("mostly by idempotency records") && status.contains("in about"),
            "{status}"
        );
        let refused = (0..1_000)
            .map(|_| once())
            .find(|response| response.status != 200)
            .expect("the limit holds");
        assert!(
            refused.status == 507 && refused.body.contains("--memory-hard-limit"),
            "{refused:?}"
        );
        assert!(server.get("/v1/status").body.contains("MEMORY_DATA_REFUSED"));
        wait_for("the metric", || metric(&server.address, "tenure_memory_level ") == 2.0);
        assert!(metric(&server.address, "tenure_memory_kind_bytes{kind=\"records\"} ") > 200_000.0);
        assert_eq!(server.post("/v1/locks:acquire", r#"{"name":"l","ttl_ms":60000}"#).status, 200);
    }
}
