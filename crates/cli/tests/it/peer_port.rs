//! Attacks on the peer port, in a three-member cluster that uses plain text on one machine.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use serde_json::Value;
use tenure_machine::MemberId;
use tenure_replica::{Hello, PeerRefusal, RefusalKind};

use crate::common::{LIMIT, assert_fast, ok, tenure, wait_for};
use crate::members::{Member, stable_three};

const HELLO: u8 = 1;
const WELCOME: u8 = 2;
const REFUSED: u8 = 3;
const MESSAGE: u8 = 4;

/// A member's time limit for the first byte of a peer connection. `HANDSHAKE_MAX` limits the whole
/// handshake.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const HANDSHAKE_MAX: Duration = Duration::from_secs(3);

fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0, |crc: u32, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            crc >> 1 ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 }
        })
    })
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap().to_le_bytes();
    [&length[..], &crc32c(&[&[kind], body].concat()).to_le_bytes(), &[kind], body].concat()
}

/// Sends the peer handshake message and `more` to a member, and returns the frame type and the body
/// of its response.
fn send_hello(member: &Member, hello: &Hello, more: &[u8]) -> (TcpStream, u8, Vec<u8>) {
    let bytes = [b"TNRP\x01\0\0\0", &frame(HELLO, &hello.encode())[..], more].concat();
    let first = Instant::now();
    loop {
        let began = Instant::now();
        let mut stream = TcpStream::connect(&member.peer).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let written = stream.write_all(&bytes);
        let silence = began.elapsed();
        let mut head = [0; 9];
        if let Err(error) = written.and_then(|()| stream.read_exact(&mut head)) {
            // A member closes the connection if the test or the member itself has stalled.
            let has_stalled = silence >= SILENCE_MAX || began.elapsed() >= HANDSHAKE_MAX;
            assert!(has_stalled && first.elapsed() < LIMIT, "no response to the hello: {error}");
            continue;
        }
        let mut body = vec![0; u32::from_le_bytes(*head.first_chunk().unwrap()) as usize];
        stream.read_exact(&mut body).unwrap();
        return (stream, head[8], body);
    }
}

fn number(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

/// A Raft message without entries: kind, to, from, term, log term, index, zero entries and commit.
/// All other fields are zero.
fn consensus(kind: u64, to: MemberId, from: MemberId, term: u64, commit: u64) -> Vec<u8> {
    let mut body = vec![1, 1];
    [kind, to.0, from.0, term, 0, 0, 0, commit].into_iter().for_each(|n| number(&mut body, n));
    body.extend([0; 15]);
    frame(MESSAGE, &body)
}

/// Large numbers are strings in JSON.
fn number_of(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| value.as_str().unwrap().parse().unwrap())
}

#[test]
fn no_message_ends_a_member() {
    let (mut members, _) = stable_three(&[]);
    let list: Value = serde_json::from_str(&members[0].server.get("/v1/members").body).unwrap();
    let ids = ["n0", "n1", "n2"].map(|name| {
        let member = list["members"]
            .as_array()
            .unwrap()
            .iter()
            .find(|member| member["name"] == name)
            .unwrap();
        MemberId(number_of(&member["id"]))
    });
    let (cluster, term) = (number_of(&list["cluster_id"]), number_of(&list["raft_term"]));
    let refusal = PeerRefusal { kind: RefusalKind::Fatal, reason: "for a test".to_owned() };

    // A stranger knows the cluster's id, and claims to have the newest log.
    let stranger = Hello {
        cluster_token: "tenure-cluster".to_owned(),
        cluster,
        member: MemberId(666),
        name: "evil".to_owned(),
        boot: 7,
        storage: [7; 16],
        boots: 1 << 40,
        last_term: 1 << 40,
        last_index: 1 << 40,
        cluster_version: 3,
        release: "0.1.0".to_owned(),
        ..Hello::default()
    };
    for member in &members {
        let (mut stream, kind, body) = send_hello(member, &stranger, &[]);
        assert_eq!(kind, REFUSED);
        assert!(
            PeerRefusal::decode(&body).unwrap().reason.contains("is not a member of this cluster")
        );
        // The member has closed the connection or is about to, so the write may fail.
        let _ = stream.write_all(&frame(REFUSED, &refusal.encode()));
    }

    // An attacker that can read a member's directory has its identity.
    let identity = std::fs::read_to_string(members[1].server.data.join("identity")).unwrap();
    let storage = identity.lines().find_map(|line| line.strip_prefix("storage ")).unwrap();
    let storage = u128::from_str_radix(storage, 16).unwrap().to_be_bytes();
    let impostor = Hello { member: ids[1], name: "n1".to_owned(), storage, ..stranger };
    let lies = |to| {
        [
            // A heartbeat whose commit index is beyond the log, and impossibly high terms.
            consensus(8, to, ids[1], term, 1 << 40),
            consensus(8, to, ids[1], u64::MAX, 0),
            consensus(8, to, ids[1], 1 << 60, 0),
            // A proposal without entries, and a read request without its context.
            consensus(2, to, ids[1], term, 0),
            consensus(15, to, ids[1], term, 0),
            frame(REFUSED, &refusal.encode()),
        ]
    };
    for at in [0, 2] {
        for (boot, forged_message) in (0..).zip(lies(ids[at])) {
            // A start that connects twice would be refused as a clone.
            let impostor = Hello { boot, ..impostor.clone() };
            // Send the forged message together with the hello, because the real member soon
            // reconnects and replaces this connection.
            let (mut stream, kind, body) = send_hello(&members[at], &impostor, &forged_message);
            assert_eq!(kind, WELCOME, "{:?}", PeerRefusal::decode(&body));
            // The member closes or resets the connection.
            let _ = stream.read(&mut [0; 1]);
        }
    }
    for (n, member) in members.iter_mut().enumerate() {
        assert!(member.server.is_running(), "{} ended: {}", member.name, member.server.log());
        wait_for("a write", || tenure(member.address(), &["put", &format!("k{n}"), "v"]).code == 0);
    }
    members[0].server.await_log("sent an impossible message: its term is not possible");
    wait_for("the metric", || {
        let metrics = members[0].server.get("/metrics").body;
        // After an election, forged messages of the old term are ignored and not counted.
        let total = metrics
            .lines()
            .find_map(|line| line.strip_prefix("tenure_peer_messages_impossible_total "));
        total.is_some_and(|total| (2..=5).contains(&total.parse::<u64>().unwrap()))
    });
}

/// Holds silent connections, and reopens them as soon as they are closed, until `on` is dropped.
fn hold(peer: &str, count: usize, on: &Weak<()>) {
    let connect = || {
        let stream = TcpStream::connect(peer).ok()?;
        stream.set_nonblocking(true).ok()?;
        Some(stream)
    };
    let mut held: Vec<Option<TcpStream>> = (0..count).map(|_| connect()).collect();
    while on.strong_count() > 0 {
        for slot in &mut held {
            let is_open = slot.as_mut().is_some_and(|stream| {
                stream
                    .read(&mut [0; 1])
                    .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
            });
            if !is_open {
                *slot = connect();
            }
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn silent_connections_keep_no_member_out() {
    let (mut members, cluster) = stable_three(&[]);
    let on = Arc::new(());
    let strangers: Vec<_> = members
        .iter()
        .map(|member| {
            let (peer, on) = (member.peer.clone(), Arc::downgrade(&on));
            std::thread::spawn(move || hold(&peer, 160, &on))
        })
        .collect();
    let address = members[0].address().to_owned();
    wait_for("the strangers", || members[0].server.open_files() > 160);
    for at in [2, 1] {
        members[at].server.stop();
        let begun = Instant::now();
        members[at].spawn_again(&["--cluster", &cluster]);
        members[at].server.await_ready();
        assert_fast("the return of a member", begun.elapsed(), Duration::from_secs(10));
    }
    members[0].server.await_ready();
    ok(&address, &["put", "k", "v"]);
    drop(on);
    strangers.into_iter().for_each(|stranger| stranger.join().unwrap());
}
