//! Tests of peer connections over loopback, including unidentified and misbehaving peers.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::AtomicBool;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use tenure_replica::RefusalKind;

/// The timeout that ends a hanging test.
const TIMEOUT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// Peer limits with timeouts long enough never to fire on a busy machine.
fn generous_limits() -> PeerLimits {
    PeerLimits {
        silence: HOUR,
        handshake: HOUR,
        unacknowledged: HOUR,
        flush_timeout: HOUR,
        ..PeerLimits::default()
    }
}

/// Whether tests assert latency limits. Only `cargo xtask proof latency` enables this, on an idle
/// machine.
fn checks_time_limits() -> bool {
    std::env::var_os("TENURE_TIME_LIMITS").is_some_and(|value| value == "1")
}

/// Reserves an address for a member. While the socket is open, no other socket gets its port.
fn reserve() -> (String, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    (socket.local_addr().unwrap().to_string(), socket)
}

/// An event that a member's fake driver has received.
#[derive(Debug, PartialEq)]
enum RecordedEvent {
    Greeted { member: u64, boot: u64, lane: Lane },
    Closed { member: u64, boot: u64, left: usize },
    Refused { by: u64, reason: String },
}

/// A fake driver that records all events, and accepts every hello unless the test changes that.
#[derive(Default)]
struct FakeDriver {
    hello: Mutex<Hello>,
    refuses: Mutex<Option<PeerRefusal>>,
    events: Mutex<VecDeque<(RecordedEvent, Instant)>>,
    received: Mutex<Vec<(u64, Lane, Bytes)>>,
    /// Flow control credits that a slow driver still holds.
    held: Mutex<Vec<Credit>>,
    holds_bulk: AtomicBool,
    holds_messages: AtomicBool,
    /// The records of members that may join.
    records: Mutex<Vec<MemberRecord>>,
}

impl FakeDriver {
    fn on_event(&self, event: PeerEvent) {
        let note = match event {
            PeerEvent::OwnHello { reply } => return drop(reply.send(lock(&self.hello).clone())),
            PeerEvent::Greeting { hello, lane, reply } => {
                let checked = match &*lock(&self.refuses) {
                    Some(refusal) => Err(refusal.clone()),
                    None => Ok(lock(&self.hello).clone()),
                };
                let _ = reply.send(checked);
                RecordedEvent::Greeted { member: hello.member.0, boot: hello.boot, lane }
            }
            PeerEvent::Closed { member, boot, left } => {
                RecordedEvent::Closed { member: member.0, boot, left }
            }
            PeerEvent::Refused { by, refusal } => {
                RecordedEvent::Refused { by: by.0, reason: refusal.reason }
            }
            PeerEvent::Joining { member, reply } => {
                let record = lock(&self.records).iter().find(|record| record.id == member).cloned();
                return drop(reply.send(record));
            }
            PeerEvent::Rejoin { reply, .. } => return drop(reply.send(RejoinResponse::Unknown)),
            PeerEvent::Invite { reply, .. } => {
                return drop(reply.send(Err("no member is expected".to_owned())));
            }
            PeerEvent::Frames { from, boot: _, lane, frames, credit } => {
                lock(&self.received).extend(frames.into_iter().map(|frame| (from.0, lane, frame)));
                let holds = match lane {
                    Lane::Messages => &self.holds_messages,
                    Lane::Bulk => &self.holds_bulk,
                };
                if holds.load(Ordering::Relaxed) {
                    lock(&self.held).push(credit);
                }
                return;
            }
        };
        lock(&self.events).push_back((note, Instant::now()));
    }

    fn received(&self, from: u64, lane: Lane) -> Vec<Bytes> {
        let received = lock(&self.received);
        received
            .iter()
            .filter(|(f, l, _)| (*f, *l) == (from, lane))
            .map(|(_, _, frame)| frame.clone())
            .collect()
    }

    fn count(&self, lane: Lane) -> usize {
        lock(&self.received).iter().filter(|(_, l, _)| *l == lane).count()
    }

    fn has(&self, wanted: impl Fn(&RecordedEvent) -> bool) -> bool {
        lock(&self.events).iter().any(|(note, _)| wanted(note))
    }
}

struct TestMember {
    id: u64,
    address: SocketAddr,
    driver: Arc<FakeDriver>,
    peers: Peers,
}

impl TestMember {
    async fn start(id: u64) -> Self {
        Self::start_with(id, "127.0.0.1:0", None, generous_limits()).await
    }

    async fn start_with(
        id: u64,
        listen: &str,
        tls: Option<Arc<PeerTls>>,
        limits: PeerLimits,
    ) -> Self {
        let listener = TcpListener::bind(listen).await.unwrap();
        let address = listener.local_addr().unwrap();
        let driver = Arc::new(FakeDriver::default());
        *lock(&driver.hello) = hello(id, 100 + id);
        let events_to = driver.clone();
        let peers =
            Peers::start(vec![listener], tls, limits, move |event| events_to.on_event(event));
        Self { id, address, driver, peers }
    }

    fn set_peers(&self, others: &[&TestMember]) {
        let others = others.iter().map(|node| {
            (MemberId(node.id), format!("n{}", node.id), vec![node.address.to_string()])
        });
        self.peers.set_peers(others.collect());
    }

    fn send(&self, to: &TestMember, lane: Lane, message: &[u8]) -> bool {
        self.peers.send(MemberId(to.id), lane, message.to_vec())
    }

    fn link(&self, to: u64) -> LinkStats {
        self.peers.stats().links.into_iter().find(|link| link.member.0 == to).unwrap()
    }

    async fn connected(&self, to: u64) {
        until(|| self.link(to).is_connected, "a connection").await;
    }
}

fn hello(id: u64, boot: u64) -> Hello {
    Hello { member: MemberId(id), name: format!("n{id}"), boot, ..Hello::default() }
}

async fn pair() -> (TestMember, TestMember) {
    let a = TestMember::start(1).await;
    let b = TestMember::start(2).await;
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    a.connected(2).await;
    b.connected(1).await;
    (a, b)
}

async fn until(mut holds: impl FnMut() -> bool, description: &str) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "waited in vain for {description}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// A raw connection, with which the test acts as an outsider or as a peer.
struct RawConnection(TcpStream);

impl RawConnection {
    async fn connect(to: &TestMember) -> Self {
        Self(TcpStream::connect(to.address).await.unwrap())
    }

    async fn greeting_as(to: &TestMember, id: u64, boot: u64) -> Self {
        let mut stranger = Self::connect(to).await;
        let mut bytes = frame::preamble(Lane::Messages).to_vec();
        frame::put(&mut bytes, frame::kind::HELLO, &hello(id, boot).encode());
        stranger.0.write_all(&bytes).await.unwrap();
        assert_eq!(stranger.read_kind().await, frame::kind::WELCOME);
        stranger
    }

    async fn read_kind(&mut self) -> u8 {
        let mut header = [0; frame::HEADER_LEN];
        self.0.read_exact(&mut header).await.unwrap();
        let mut body = vec![0; u32::from_le_bytes(*header.first_chunk().unwrap()) as usize];
        self.0.read_exact(&mut body).await.unwrap();
        header[8]
    }

    async fn write(&mut self, bytes: &[u8]) {
        // The other side may have closed the connection already.
        let _ = self.0.write_all(bytes).await;
    }

    /// Waits until the other side closes the connection, and returns what it sent before.
    async fn until_closed(mut self) -> Vec<u8> {
        let mut received = Vec::new();
        // Ignore read errors: a connection reset also counts as closed.
        let _ = tokio::time::timeout(TIMEOUT, self.0.read_to_end(&mut received))
            .await
            .expect("it was not closed");
        received
    }
}

#[tokio::test]
async fn three_members_exchange_frames_in_order_on_both_lanes() {
    let nodes =
        [TestMember::start(1).await, TestMember::start(2).await, TestMember::start(3).await];
    let [a, b, c] = &nodes;
    a.set_peers(&[b, c]);
    b.set_peers(&[a, c]);
    c.set_peers(&[a, b]);
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.id != from.id) {
            from.connected(to.id).await;
            for n in 0..1000u32 {
                // Some messages are empty, some short, and some too long to be buffered.
                let mut message = n.to_le_bytes().to_vec();
                message.resize(4 + [0, 100, 20_000][n as usize % 3], n as u8);
                assert!(from.send(to, Lane::Messages, &message));
                assert!(from.send(to, Lane::Bulk, &message));
            }
        }
    }
    for to in &nodes {
        until(
            || to.driver.count(Lane::Messages) == 2000 && to.driver.count(Lane::Bulk) == 2000,
            "all frames",
        )
        .await;
        for from in nodes.iter().filter(|from| from.id != to.id) {
            for lane in [Lane::Messages, Lane::Bulk] {
                for (n, frame) in to.driver.received(from.id, lane).iter().enumerate() {
                    assert_eq!(frame[..4], (n as u32).to_le_bytes());
                    assert_eq!(frame.len(), 4 + [0, 100, 20_000][n % 3]);
                    assert!(frame[4..].iter().all(|byte| *byte == n as u8));
                }
            }
        }
        // Frames are counted after the write has returned.
        until(
            || to.peers.stats().links.iter().all(|link| link.messages.sent_frames == 1000),
            "the counts",
        )
        .await;
        for link in to.peers.stats().links {
            assert_eq!((link.messages.received_frames, link.bulk.received_frames), (1000, 1000));
            assert_eq!((link.messages.dropped_full, link.messages.dropped_down), (0, 0));
        }
    }
    assert!(!a.peers.send(MemberId(9), Lane::Messages, vec![1]), "no member has that id");
    assert_eq!(a.peers.stats().dropped_unknown, 1);
    for node in &nodes {
        node.peers.stop().await;
    }
}

#[tokio::test]
async fn data_from_unidentified_connections_is_not_delivered() {
    let short = Duration::from_millis(50);
    // Test two timeouts: a connection that sends nothing, and a handshake that is never completed.
    for (limits, bytes) in [
        (PeerLimits { silence: short, ..generous_limits() }, ""),
        (PeerLimits { handshake: short, ..generous_limits() }, "T"),
    ] {
        let node = TestMember::start_with(1, "127.0.0.1:0", None, limits).await;
        let mut stranger = RawConnection::connect(&node).await;
        stranger.write(bytes.as_bytes()).await;
        assert_eq!(stranger.until_closed().await, b"", "{bytes:?}");
        assert!(lock(&node.driver.events).is_empty());
        node.peers.stop().await;
    }
    let node = TestMember::start(1).await;
    for garbage in
        [&b"GET / HTTP/1.1\r\n\r\n"[..], b"TNRX\x01\0\0\0\0\0", b"TNRP\x01\0\x07\0", &[0; 100]]
    {
        let mut stranger = RawConnection::connect(&node).await;
        stranger.write(garbage).await;
        assert_eq!(stranger.until_closed().await, b"", "{garbage:?}");
    }
    // A hello that is too long, a damaged one, and something that is not a hello.
    let mut long = frame::preamble(Lane::Messages).to_vec();
    long.extend_from_slice(&frame::header(frame::kind::HELLO, &[0; frame::HELLO_MAX + 1]));
    let mut damaged = frame::preamble(Lane::Messages).to_vec();
    frame::put(&mut damaged, frame::kind::HELLO, &hello(2, 5).encode());
    *damaged.last_mut().unwrap() ^= 1;
    for bytes in [&long, &damaged] {
        let mut stranger = RawConnection::connect(&node).await;
        stranger.write(bytes).await;
        assert_eq!(stranger.until_closed().await, b"");
    }
    let mut none = frame::preamble(Lane::Messages).to_vec();
    frame::put(&mut none, frame::kind::HELLO, b"\0");
    for (bytes, reason) in
        [(&none[..], "cannot be read"), (b"TNRP\x02\0\0\0 a later version's hello", "version 1")]
    {
        let mut stranger = RawConnection::connect(&node).await;
        stranger.write(bytes).await;
        let received = frame::take(&mut stranger.until_closed().await[..].into(), frame::HELLO_MAX)
            .unwrap()
            .unwrap();
        let refusal = PeerRefusal::decode(&received.1).unwrap();
        assert!(
            received.0 == frame::kind::REFUSED
                && refusal.kind == RefusalKind::Temporary
                && refusal.reason.contains(reason),
            "{refusal:?}"
        );
    }
    assert!(lock(&node.driver.events).is_empty());
    until(|| node.peers.stats().inbound == 0, "all to be closed").await;
    node.peers.stop().await;
}

#[tokio::test]
async fn a_peer_that_violates_the_protocol_is_disconnected() {
    let node = TestMember::start(1).await;
    let mut wrong_sum = Vec::new();
    frame::put(&mut wrong_sum, frame::kind::MESSAGE, b"abc");
    wrong_sum[10] ^= 1;
    let mut oversize = (frame::BODY_MAX as u32 + 1).to_le_bytes().to_vec();
    oversize.extend_from_slice(&[0; 5]);
    let mut unknown = Vec::new();
    frame::put(&mut unknown, 77, b"abc");
    for (boot, bytes) in [(1, wrong_sum), (2, oversize), (3, unknown)] {
        let mut peer = RawConnection::greeting_as(&node, 2, boot).await;
        let mut good = Vec::new();
        frame::put(&mut good, frame::kind::MESSAGE, b"good");
        peer.write(&good).await;
        until(|| node.driver.count(Lane::Messages) == boot as usize, "the good frame").await;
        peer.write(&bytes).await;
        assert_eq!(peer.until_closed().await, b"");
        let closed = RecordedEvent::Closed { member: 2, boot, left: 0 };
        until(|| node.driver.has(|note| *note == closed), "the event of the end").await;
    }
    assert_eq!(node.driver.count(Lane::Messages), 3);
    node.peers.stop().await;
}

/// Opens silent connections, and replaces each when it is closed.
async fn hold(to: SocketAddr) {
    while let Ok(mut silent) = TcpStream::connect(to).await {
        let _ = silent.read(&mut [0; 1]).await;
    }
}

#[tokio::test]
async fn silent_connections_lock_no_member_out() {
    // There are fewer slots than silent connections, and no timeout frees one, so some must be
    // evicted.
    let limits = PeerLimits { unidentified_max: 20, ..generous_limits() };
    let node = TestMember::start_with(1, "127.0.0.1:0", None, limits).await;
    let old = RawConnection::greeting_as(&node, 2, 5).await;
    let strangers: Vec<_> = (0..100).map(|_| tokio::spawn(hold(node.address))).collect();
    until(|| node.peers.stats().inbound_excess > 40, "strangers to give way").await;
    for id in 3..6 {
        let member = TestMember::start(id).await;
        member.set_peers(&[&node]);
        member.connected(1).await;
        member.peers.stop().await;
    }
    assert!(
        !node.driver.has(|note| matches!(note, RecordedEvent::Closed { member: 2, .. })),
        "a known member is left alone"
    );
    drop(old);
    strangers.iter().for_each(tokio::task::JoinHandle::abort);
    node.peers.stop().await;
}

#[tokio::test]
async fn a_peer_with_an_invalid_message_is_disconnected_and_may_reconnect() {
    let node = TestMember::start(1).await;
    let impostor = RawConnection::greeting_as(&node, 2, 5).await;
    let other = RawConnection::greeting_as(&node, 3, 5).await;
    node.peers.disconnect(MemberId(2), "it is nonsense");
    assert_eq!(impostor.until_closed().await, b"");
    let _again = RawConnection::greeting_as(&node, 2, 5).await;
    assert!(!node.driver.has(|note| matches!(note, RecordedEvent::Closed { member: 3, .. })));
    drop(other);
    node.peers.stop().await;
}

#[tokio::test]
async fn a_newer_connection_replaces_a_hanging_one() {
    let node = TestMember::start(1).await;
    let hanging = RawConnection::greeting_as(&node, 2, 5).await;
    let _newer = RawConnection::greeting_as(&node, 2, 6).await;
    assert_eq!(hanging.until_closed().await, b"");
    until(
        || node.driver.has(|note| *note == RecordedEvent::Closed { member: 2, boot: 5, left: 0 }),
        "the end of the older",
    )
    .await;
    assert!(!node.driver.has(|note| matches!(note, RecordedEvent::Closed { boot: 6, .. })));
    node.peers.stop().await;
}

#[tokio::test]
async fn acceptor_and_dialler_send_the_reason_for_a_refusal() {
    let a = TestMember::start(1).await;
    let b = TestMember::start(2).await;
    let refusal = PeerRefusal {
        kind: RefusalKind::Fatal,
        reason: "it belongs to another cluster".to_owned(),
    };
    *lock(&b.driver.refuses) = Some(refusal.clone());
    a.set_peers(&[&b]);
    let refused = RecordedEvent::Refused { by: 2, reason: refusal.reason.clone() };
    until(|| a.driver.has(|note| *note == refused), "the acceptor's refusal").await;
    until(
        || a.link(2).last_error.contains("refused by it: it belongs to another cluster"),
        "the trouble",
    )
    .await;
    assert!(!b.driver.has(|note| matches!(note, RecordedEvent::Closed { .. })), "nothing was open");
    // This time the dialling member refuses the connection.
    a.set_peers(&[]);
    lock(&a.driver.events).clear();
    b.set_peers(&[&a]);
    until(|| a.driver.has(|note| *note == refused), "the dialler's refusal").await;
    until(
        || a.driver.has(|note| matches!(note, RecordedEvent::Closed { member: 2, left: 0, .. })),
        "the end",
    )
    .await;
    assert!(!b.link(1).is_connected);
    // Once `b` stops refusing, the members connect without a restart.
    *lock(&b.driver.refuses) = None;
    b.connected(1).await;
    a.peers.stop().await;
    b.peers.stop().await;
}

#[tokio::test]
async fn the_wrong_member_at_an_address_gets_no_messages() {
    let a = TestMember::start(1).await;
    let b = TestMember::start(2).await;
    a.peers.set_peers(vec![(MemberId(3), "n3".to_owned(), vec![b.address.to_string()])]);
    until(|| a.link(3).last_error.contains("`n2` responds at "), "the trouble").await;
    assert!(!a.send(&b, Lane::Messages, b"x"));
    // Give `a` the peer's correct address.
    let c = TestMember::start(3).await;
    a.set_peers(&[&c]);
    a.connected(3).await;
    for node in [a, b, c] {
        node.peers.stop().await;
    }
}

#[tokio::test]
async fn a_slow_receiver_fills_a_bounded_queue_and_sends_never_block() {
    let limits = PeerLimits {
        queue_bytes: 4 << 20,
        bulk_window: 1 << 20,
        messages_window: 1 << 20,
        ..generous_limits()
    };
    let a = TestMember::start_with(1, "127.0.0.1:0", None, limits.clone()).await;
    let b = TestMember::start_with(2, "127.0.0.1:0", None, limits).await;
    a.set_peers(&[&b]);
    a.connected(2).await;
    for (lane, holds) in
        [(Lane::Messages, &b.driver.holds_messages), (Lane::Bulk, &b.driver.holds_bulk)]
    {
        holds.store(true, Ordering::Relaxed);
        let mut sent = Vec::new();
        let stats = || {
            let link = a.link(2);
            if lane == Lane::Messages { link.messages } else { link.bulk }
        };
        // Sends until the kernel's buffers are full as well, and the queue overflows.
        let mut n = 0u32;
        until(
            || {
                let mut message = n.to_le_bytes().to_vec();
                message.resize(256 << 10, 0);
                // The test has one thread, so a send that waited for the peer would hang.
                if a.send(&b, lane, &message) {
                    sent.push(n);
                }
                n += 1;
                assert!(stats().queued_bytes <= 4 << 20);
                stats().dropped_full >= 10
            },
            "the queue to overflow",
        )
        .await;
        assert!(a.send(&b, lane, &n.to_le_bytes()), "a heartbeat fits");
        sent.push(n);
        assert!(b.driver.count(lane) < sent.len());
        // The slow driver resumes.
        holds.store(false, Ordering::Relaxed);
        lock(&b.driver.held).clear();
        until(|| b.driver.count(lane) == sent.len(), "the rest").await;
        let numbers = b
            .driver
            .received(1, lane)
            .into_iter()
            .map(|frame| u32::from_le_bytes(*frame.first_chunk().unwrap()));
        assert_eq!(numbers.collect::<Vec<_>>(), sent);
    }
    a.peers.stop().await;
    b.peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_overtake_a_full_bulk_queue() {
    let (a, b) = pair().await;
    // If the driver does not process bulk frames, messages still arrive.
    b.driver.holds_bulk.store(true, Ordering::Relaxed);
    until(|| !a.send(&b, Lane::Bulk, &[7; 1 << 20]), "a full bulk queue").await;
    let mut slowest = Duration::ZERO;
    let mut delays = Vec::new();
    for round in 1..=100 {
        if round == 50 {
            // Now bulk frames flow.
            b.driver.holds_bulk.store(false, Ordering::Relaxed);
            lock(&b.driver.held).clear();
        }
        while round >= 50 && a.send(&b, Lane::Bulk, &[7; 1 << 20]) {}
        let begun = Instant::now();
        assert!(a.send(&b, Lane::Messages, b"heartbeat"));
        until(|| b.driver.count(Lane::Messages) == round, "the heartbeat").await;
        slowest = slowest.max(begun.elapsed());
        delays.push(begun.elapsed());
        lock(&b.driver.received).retain(|(_, lane, _)| *lane == Lane::Messages);
    }
    delays.sort();
    println!("a message beside bulk: median {:?}, slowest {slowest:?}", delays[delays.len() / 2]);
    // Messages must stay fast although 32 MiB are queued on the bulk connection.
    if checks_time_limits() {
        assert!(
            delays[delays.len() / 2] < Duration::from_millis(50)
                && slowest < Duration::from_secs(1),
            "{delays:?}"
        );
    }
    a.peers.stop().await;
    b.peers.stop().await;
}

/// A member with its own runtime. Dropping the runtime closes all sockets, like a process exit.
struct Process {
    runtime: tokio::runtime::Runtime,
    node: TestMember,
}

impl Process {
    async fn start(id: u64, boot: u64, listen: String) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let starting = async move {
            let node = TestMember::start_with(id, &listen, None, generous_limits()).await;
            lock(&node.driver.hello).boot = boot;
            node
        };
        let node = runtime.spawn(starting).await.unwrap();
        Self { runtime, node }
    }

    /// Simulates a process exit, and returns when all of the member's sockets are closed.
    async fn kill(self) {
        tokio::task::spawn_blocking(|| drop(self.runtime)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_exit_is_reported_and_its_restart_is_noticed() {
    let a = TestMember::start(1).await;
    let (listen, _reserved) = reserve();
    let mut delays = Vec::new();
    for boot in 1..=5 {
        let b = Process::start(2, boot, listen.clone()).await;
        a.set_peers(&[&b.node]);
        b.node.set_peers(&[&a]);
        let begun = Instant::now();
        a.connected(2).await;
        b.node.connected(1).await;
        if boot > 1 {
            // The restarted peer is redialled, although nothing announced its restart.
            println!("back after {:?}", begun.elapsed());
        }
        until(
            || a.send(&b.node, Lane::Messages, b"hello") && b.node.driver.count(Lane::Messages) > 0,
            "a message",
        )
        .await;
        lock(&a.driver.events).clear();
        let begun = Instant::now();
        b.kill().await;
        let last = RecordedEvent::Closed { member: 2, boot, left: 0 };
        until(|| a.driver.has(|note| *note == last), "the end").await;
        let events = lock(&a.driver.events);
        let ends: Vec<_> = events
            .iter()
            .filter(|(note, _)| matches!(note, RecordedEvent::Closed { .. }))
            .collect();
        assert_eq!(ends[0].0, RecordedEvent::Closed { member: 2, boot, left: 1 });
        assert_eq!(ends[1].0, last);
        delays.push(ends[1].1 - begun);
    }
    delays.sort();
    println!("the end of a process is reported after {delays:?}");
    if checks_time_limits() {
        assert!(delays[2] < Duration::from_millis(50), "{delays:?}");
    }
    assert!(a.link(2).messages.connects >= 5);
    a.peers.stop().await;
}

#[tokio::test]
async fn an_idle_bulk_connection_is_closed_and_made_again() {
    let limits = PeerLimits { bulk_idle: Duration::from_millis(50), ..generous_limits() };
    let a = TestMember::start_with(1, "127.0.0.1:0", None, limits).await;
    let b = TestMember::start(2).await;
    a.set_peers(&[&b]);
    a.connected(2).await;
    assert_eq!(b.peers.stats().inbound, 1, "nothing to send, no connection for bulk");
    for round in 1..=3 {
        assert!(a.send(&b, Lane::Bulk, b"piece"));
        until(|| b.driver.count(Lane::Bulk) == round, "the piece").await;
        until(|| b.peers.stats().inbound == 1, "the idle connection to be closed").await;
        assert_eq!(a.link(2).bulk.connects, round as u64);
    }
    assert!(
        !b.driver.has(|note| matches!(note, RecordedEvent::Closed { .. })),
        "the peer is still there"
    );
    a.peers.stop().await;
    b.peers.stop().await;
}

#[tokio::test]
async fn removed_members_are_disconnected() {
    let (a, b) = pair().await;
    a.set_peers(&[]);
    for (node, other) in [(&a, 2), (&b, 1)] {
        let last = RecordedEvent::Closed { member: other, boot: 100 + other, left: 0 };
        until(|| node.driver.has(|note| *note == last), "the end").await;
    }
    assert!(!a.send(&b, Lane::Messages, b"x"));
    a.peers.stop().await;
    b.peers.stop().await;
}

#[tokio::test]
async fn queued_messages_are_sent_before_a_stop() {
    let (listen, _reserved) = reserve();
    let a = TestMember::start(1).await;
    let b = TestMember::start_with(2, &listen, None, generous_limits()).await;
    a.set_peers(&[&b]);
    a.connected(2).await;
    for n in 0..1000u32 {
        a.send(&b, Lane::Messages, &n.to_le_bytes());
    }
    a.peers.stop().await;
    until(|| b.driver.count(Lane::Messages) == 1000, "all frames").await;
    b.peers.stop().await;
    assert!(TcpStream::connect(b.address).await.is_err(), "the port is closed");
}

mod tls {
    use std::path::Path;

    use super::*;
    use crate::config::TlsFiles;

    struct TestAuthority {
        issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
        pem: String,
    }

    impl TestAuthority {
        fn new() -> Self {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            let pem = params.self_signed(&key).unwrap().pem();
            Self { issuer: rcgen::Issuer::new(params, key), pem }
        }

        /// Creates the TLS files for a member whose certificate names `host`.
        fn files(&self, directory: &Path, host: &str) -> TlsFiles {
            let key = rcgen::KeyPair::generate().unwrap();
            let params = rcgen::CertificateParams::new(vec![host.to_owned()]).unwrap();
            let cert = params.signed_by(&key, &self.issuer).unwrap();
            let files = TlsFiles {
                cert: directory.join("cert"),
                key: directory.join("key"),
                ca: directory.join("ca"),
                revoked: None,
            };
            std::fs::write(&files.cert, cert.pem()).unwrap();
            std::fs::write(&files.key, key.serialize_pem()).unwrap();
            std::fs::set_permissions(&files.key, std::fs::Permissions::from_mode(0o600)).unwrap();
            std::fs::write(&files.ca, &self.pem).unwrap();
            files
        }

        async fn node(&self, id: u64, host: &str) -> TestMember {
            let directory = tempfile::tempdir().unwrap();
            let tls = PeerTls::load(self.files(directory.path(), host)).unwrap();
            TestMember::start_with(id, "127.0.0.1:0", Some(tls.into()), generous_limits()).await
        }
    }

    #[tokio::test]
    async fn members_of_one_authority_talk() {
        let authority = TestAuthority::new();
        let a = authority.node(1, "127.0.0.1").await;
        let b = authority.node(2, "127.0.0.1").await;
        a.set_peers(&[&b]);
        b.set_peers(&[&a]);
        a.connected(2).await;
        b.connected(1).await;
        for n in 0..100u32 {
            a.send(&b, Lane::Messages, &n.to_le_bytes());
            a.send(&b, Lane::Bulk, &vec![n as u8; 200_000]);
        }
        until(
            || b.driver.count(Lane::Messages) == 100 && b.driver.count(Lane::Bulk) == 100,
            "all frames",
        )
        .await;
        assert!(
            b.driver
                .received(1, Lane::Bulk)
                .iter()
                .enumerate()
                .all(|(n, frame)| frame[199_999] == n as u8)
        );
        // An orderly TLS shutdown is reported as a close, too.
        b.peers.stop().await;
        let last = RecordedEvent::Closed { member: 2, boot: 102, left: 0 };
        until(|| a.driver.has(|note| *note == last), "the end").await;
        a.peers.stop().await;
    }

    /// Asserts that `a` cannot connect to `b`, with an error that contains `words`.
    async fn assert_cannot_connect(a: TestMember, b: TestMember, words: &str) {
        a.set_peers(&[&b]);
        until(|| a.link(2).last_error.contains(words), words).await;
        assert!(lock(&b.driver.events).is_empty(), "{:?}", lock(&b.driver.events));
        assert!(!a.driver.has(|note| matches!(
            note,
            RecordedEvent::Greeted { .. } | RecordedEvent::Closed { .. }
        )));
        a.peers.stop().await;
        b.peers.stop().await;
    }

    #[tokio::test]
    async fn certificates_of_another_authority_are_refused() {
        let ours = TestAuthority::new();
        let theirs = TestAuthority::new();
        assert_cannot_connect(
            theirs.node(1, "127.0.0.1").await,
            ours.node(2, "127.0.0.1").await,
            "not from the same CA",
        )
        .await;
        let elsewhere = ours.node(2, "elsewhere.example").await;
        assert_cannot_connect(ours.node(1, "127.0.0.1").await, elsewhere, "not valid for name")
            .await;
        assert_cannot_connect(
            TestMember::start(1).await,
            ours.node(2, "127.0.0.1").await,
            "members speak TLS here",
        )
        .await;
        assert_cannot_connect(
            ours.node(1, "127.0.0.1").await,
            TestMember::start(2).await,
            "it speaks plain text",
        )
        .await;
    }

    #[tokio::test]
    async fn a_client_of_another_authority_that_trusts_ours_is_kept_out() {
        let ours = TestAuthority::new();
        let theirs = TestAuthority::new();
        let directory = tempfile::tempdir().unwrap();
        let mut files = theirs.files(directory.path(), "127.0.0.1");
        files.ca = directory.path().join("ours");
        std::fs::write(&files.ca, &ours.pem).unwrap();
        let tls = PeerTls::load(files).unwrap();
        let a = TestMember::start_with(1, "127.0.0.1:0", Some(tls.into()), generous_limits()).await;
        assert_cannot_connect(a, ours.node(2, "127.0.0.1").await, "the TLS handshake failed").await;
    }

    #[test]
    fn certificates_follow_their_files() {
        let directory = tempfile::tempdir().unwrap();
        let authority = TestAuthority::new();
        let tls = PeerTls::load(authority.files(directory.path(), "127.0.0.1")).unwrap();
        let first = tls.configs();
        assert!(Arc::ptr_eq(&first.dial, &tls.configs().dial), "nothing has changed");
        let touch = |seconds| {
            let file =
                std::fs::File::options().write(true).open(directory.path().join("cert")).unwrap();
            file.set_modified(std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
                .unwrap();
        };
        authority.files(directory.path(), "127.0.0.1");
        touch(1);
        let second = tls.configs();
        assert!(!Arc::ptr_eq(&first.dial, &second.dial));
        std::fs::write(directory.path().join("cert"), "nothing").unwrap();
        touch(2);
        assert!(
            Arc::ptr_eq(&second.dial, &tls.configs().dial),
            "files that cannot be used are ignored"
        );
        let missing =
            TlsFiles { cert: "/nonexistent".into(), ..authority.files(directory.path(), "h") };
        assert!(PeerTls::load(missing).err().unwrap().contains("/nonexistent"));
    }
}

/// Members that identify each other by the secret of their cluster.
mod secret {
    use tenure_machine::{Index, MemberRole};
    use tenure_replica::join_digest;

    use super::*;
    use crate::clock::unix_ms;
    use crate::peers::join_token::{self, JoinToken};
    use tenure_certs::authority::{self, Authority, Secrets};

    /// Starts a test member. Its directory must outlive it, because it reloads the secret file.
    async fn node(id: u64, secrets: &Secrets, life: Duration) -> (TestMember, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("secret");
        std::fs::write(&file, secrets.to_text()).unwrap();
        let tls = PeerTls::of_secret(file, MemberId(id), life).unwrap();
        (
            TestMember::start_with(id, "127.0.0.1:0", Some(tls.into()), generous_limits()).await,
            directory,
        )
    }

    async fn wait_for_error(node: &TestMember, with: u64, words: &str) {
        until(|| node.link(with).last_error.contains(words), words).await;
    }

    #[tokio::test]
    async fn one_secret_is_all_that_members_need() {
        let secrets = Secrets::generate().unwrap();
        let (a, _a) = node(1, &secrets, HOUR).await;
        let (b, _b) = node(2, &secrets, HOUR).await;
        a.set_peers(&[&b]);
        b.set_peers(&[&a]);
        a.connected(2).await;
        b.connected(1).await;
        assert!(a.send(&b, Lane::Messages, b"hello"));
        until(|| b.driver.count(Lane::Messages) == 1, "the frame").await;
        // One member pretends to be another.
        let (impostor, _impostor_dir) = node(3, &secrets, HOUR).await;
        *lock(&impostor.driver.hello) = hello(2, 77);
        impostor.set_peers(&[&a]);
        wait_for_error(&impostor, 1, "the certificate of another member").await;
        assert!(!a.driver.has(|note| matches!(note, RecordedEvent::Greeted { boot: 77, .. })));
        for node in [a, b, impostor] {
            node.peers.stop().await;
        }
    }

    #[tokio::test]
    async fn errors_name_a_wrong_secret_a_missing_secret_and_a_wrong_clock() {
        let secrets = Secrets::generate().unwrap();
        let (a, _a) = node(1, &secrets, HOUR).await;
        let (b, _b) = node(2, &Secrets::generate().unwrap(), HOUR).await;
        let plain = TestMember::start(3).await;
        a.set_peers(&[&b, &plain]);
        plain.set_peers(&[&a]);
        b.set_peers(&[&a]);
        wait_for_error(&a, 2, "it has another secret").await;
        wait_for_error(&b, 1, "it has another secret").await;
        wait_for_error(&a, 3, "it speaks plain text").await;
        wait_for_error(&plain, 1, "members speak TLS here").await;
        // The accepting member also logs why the connection failed.
        let was_logged = |node: &TestMember, words: &str| {
            lock(&node.peers.shared.logged).keys().any(|(_, reason)| reason.contains(words))
        };
        until(|| was_logged(&a, "it has another secret"), "a log line of the acceptor").await;
        until(|| was_logged(&a, "this connection is plain text"), "a log line about plain text")
            .await;
        until(|| was_logged(&plain, "it speaks TLS"), "a log line about TLS").await;
        for node in [a, b, plain] {
            assert!(!node.driver.has(|note| matches!(note, RecordedEvent::Greeted { .. })));
            node.peers.stop().await;
        }
    }

    #[tokio::test]
    async fn a_cluster_migrates_to_tls_one_member_at_a_time() {
        let secrets = Secrets::generate().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| directory.path().join(name);
        std::fs::write(file("secret"), secrets.to_text()).unwrap();
        std::fs::write(file("moving"), "").unwrap();
        let tls = PeerTls::of_secret(file("secret"), MemberId(1), HOUR).unwrap();
        let tls = Arc::new(tls.with_migration(file("moving"), file("ended")));
        let moving = TestMember::start_with(1, "127.0.0.1:0", Some(tls), generous_limits()).await;
        let (with, _with) = node(2, &secrets, HOUR).await;
        let without = TestMember::start(3).await;
        for (node, others) in [
            (&moving, [&with, &without]),
            (&with, [&moving, &without]),
            (&without, [&moving, &with]),
        ] {
            node.set_peers(&others);
        }
        moving.connected(2).await;
        moving.connected(3).await;
        with.connected(1).await;
        without.connected(1).await;
        // A TLS member and a plain-text member still refuse each other if neither is migrating.
        wait_for_error(&with, 3, "it speaks plain text").await;
        std::fs::write(file("ended"), "").unwrap();
        moving.set_peers(&[]);
        without.set_peers(&[]);
        moving.set_peers(&[&with, &without]);
        without.set_peers(&[&moving]);
        moving.connected(2).await;
        wait_for_error(&moving, 3, "it speaks plain text").await;
        wait_for_error(&without, 1, "members speak TLS here").await;
        for node in [moving, with, without] {
            node.peers.stop().await;
        }
    }

    #[tokio::test]
    async fn certificates_are_renewed_before_they_expire() {
        let secrets = Secrets::generate().unwrap();
        let life = Duration::from_secs(2);
        let (a, _a) = node(1, &secrets, life).await;
        let (b, _b) = node(2, &secrets, HOUR).await;
        let old = a.peers.shared.tls.as_ref().unwrap().configs();
        let last_second = unix_ms() / 1000 + life.as_secs();
        a.set_peers(&[&b]);
        a.connected(2).await;
        until(|| unix_ms() / 1000 > last_second, "the end of the certificate").await;
        // The old certificate has expired, and both sides get the reason.
        let stream = TcpStream::connect(b.address).await.unwrap();
        let name = authority::MEMBER_NAME.try_into().unwrap();
        let mut stream =
            tokio_rustls::TlsConnector::from(old.dial).connect(name, stream).await.unwrap();
        let refused = stream.read(&mut [0; 1]).await.unwrap_err();
        let tls = a.peers.shared.tls.as_ref().unwrap();
        assert!(tls.explain(&refused).contains("is not valid by its clock"), "{refused}");
        let was_logged = || {
            lock(&b.peers.shared.logged)
                .keys()
                .any(|(_, reason)| reason.contains("not valid by this member's clock"))
        };
        until(was_logged, "a log line of the acceptor").await;
        a.set_peers(&[]);
        a.set_peers(&[&b]);
        a.connected(2).await;
        b.set_peers(&[&a]);
        b.connected(1).await;
        a.peers.stop().await;
        b.peers.stop().await;
    }

    #[tokio::test]
    async fn a_secret_is_changed_while_members_run() {
        let old = Secrets::generate().unwrap();
        let (a, in_a) = node(1, &old, HOUR).await;
        let (b, in_b) = node(2, &old, HOUR).await;
        let new = Secrets::generate().unwrap();
        let set = |directory: &tempfile::TempDir, text: String, second| {
            let file = directory.path().join("secret");
            std::fs::write(&file, text).unwrap();
            let file = std::fs::File::options().write(true).open(file).unwrap();
            file.set_modified(std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(second))
                .unwrap();
        };
        for (second, order) in [(1, [&old, &new]), (2, [&new, &old]), (3, [&new, &new])] {
            for directory in [&in_a, &in_b] {
                set(directory, order.map(Secrets::to_text).concat(), second);
                // Members can also reconnect at every step of the rotation.
                a.set_peers(&[]);
                a.set_peers(&[&b]);
                a.connected(2).await;
            }
        }
        let (late, _late) = node(3, &old, HOUR).await;
        late.set_peers(&[&a]);
        wait_for_error(&late, 1, "it has another secret").await;
        for node in [a, b, late] {
            node.peers.stop().await;
        }
    }

    fn record(id: u64, join: [u8; 32]) -> MemberRecord {
        MemberRecord {
            removed_by: None,
            fork: tenure_machine::ForkState::None,
            id: MemberId(id),
            name: format!("n{id}").into(),
            peer: "h:1".into(),
            reached_at: "".into(),
            clients: Vec::new(),
            ports: Vec::new(),
            role: MemberRole::Voter,
            replaces: None,
            storage: [0; 16],
            boots: 0,
            seen: Index(0),
            cluster_version: 0,
            release: "".into(),
            join,
        }
    }

    /// Joins through the member `at`, or returns the reason for the refusal.
    async fn join(
        at: &TestMember,
        secrets: &Secrets,
        member: u64,
        secret: [u8; 16],
    ) -> Result<Secrets, String> {
        let token = JoinToken {
            cluster_token: "t".to_owned(),
            member: MemberId(member),
            name: format!("n{member}"),
            peer: "h:1".to_owned(),
            cluster: 1,
            secret,
            others: vec![(MemberId(at.id), "n1".to_owned(), at.address.to_string())],
            tls: false,
            authority: Some(Authority::of(secrets.first()).unwrap().key),
        };
        let reason = Mutex::new(String::new());
        let send_event = |event| {
            if let PeerEvent::Refused { refusal, .. } = event {
                *lock(&reason) = refusal.reason;
            }
        };
        let joined = tokio::time::timeout(TIMEOUT, fetch_secrets(&token, &send_event))
            .await
            .expect("no response");
        joined.ok_or_else(|| lock(&reason).clone())
    }

    #[tokio::test]
    async fn a_token_gives_the_secret_once_and_for_a_day() {
        let secrets = Secrets::generate().unwrap();
        let (a, _a) = node(1, &secrets, HOUR).await;
        let secret_of = |until: [u8; 4]| {
            let mut secret = [7; 16];
            secret[..4].copy_from_slice(&until);
            secret
        };
        let good = secret_of(join_token::expiry_from_now(unix_ms()));
        let old = secret_of([0, 0, 0, 9]);
        let invited = secrets.first().invitation(MemberId(5), join_token::expiry_of(&good));
        let come = MemberRecord { storage: [1; 16], ..record(4, join_digest(&good)) };
        let gone = MemberRecord { role: MemberRole::Removed, ..record(6, join_digest(&good)) };
        *lock(&a.driver.records) = vec![
            record(2, join_digest(&good)),
            record(3, join_digest(&old)),
            come,
            record(5, [0; 32]),
            gone,
        ];
        assert_eq!(join(&a, &secrets, 2, good).await.unwrap(), secrets);
        assert_eq!(
            join(&a, &secrets, 5, invited).await.unwrap(),
            secrets,
            "added through the etcd API"
        );
        for (member, secret, reason) in [
            (2, old, "is wrong or outdated"),
            (3, old, "has expired"),
            (4, good, "was used already"),
            (5, good, "is wrong or outdated"),
            (5, [0; 16], "is wrong or outdated"),
            (6, good, "was removed"),
        ] {
            let refusal = join(&a, &secrets, member, secret).await.unwrap_err();
            assert!(refusal.contains(reason), "{member}: {refusal}");
        }
        // A connection without a client certificate can only request to join.
        let stream = TcpStream::connect(a.address).await.unwrap();
        let name = authority::MEMBER_NAME.try_into().unwrap();
        let config =
            crate::peers::tls::join_config(&[Authority::of(secrets.first()).unwrap().key]).unwrap();
        let mut stream =
            tokio_rustls::TlsConnector::from(config).connect(name, stream).await.unwrap();
        let mut bytes = frame::preamble(Lane::Messages).to_vec();
        frame::put(&mut bytes, frame::kind::HELLO, &hello(2, 5).encode());
        stream.write_all(&bytes).await.unwrap();
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received).await;
        assert!(
            String::from_utf8_lossy(&received).contains("it shows no certificate"),
            "{received:?}"
        );
        assert!(!a.driver.has(|note| matches!(note, RecordedEvent::Greeted { .. })));
        a.peers.stop().await;
    }
}
