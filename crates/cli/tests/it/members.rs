//! Clusters of real processes: started together, changed by `tenure member`, and observed by
//! `tenure status`.

use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use crate::common::{
    LIMIT, NO_FSYNC, STABLE_LEADER, Server, free_address, http, json, ok, tenure, wait_for,
};
use serde_json::{Value, json};

pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) peer: String,
    pub(crate) server: Server,
    /// The flag for the election timeout, which every start gets.
    election: &'static str,
}

impl Member {
    /// Starts a member with its usual flags and `more`, without waiting for it.
    pub(crate) fn begin(name: &str, peer: &str, more: &[&str]) -> Self {
        Self::begin_with(STABLE_LEADER, name, peer, more)
    }

    fn begin_with(election: &'static str, name: &str, peer: &str, more: &[&str]) -> Self {
        let server =
            Server::spawn(&[&["--name", name, "--peer-listen", peer, election], more].concat());
        Self { name: name.to_owned(), peer: peer.to_owned(), server, election }
    }

    /// Starts the member from the command that `tenure member add` printed, with another port for
    /// clients.
    pub(crate) fn of_line(output: &str) -> Self {
        let line = output
            .lines()
            .find(|line| line.contains("tenure serve "))
            .unwrap_or_else(|| panic!("{output}"));
        let flag = |flag: &str| {
            let mut words = line.split(' ');
            words.find(|word| *word == flag).unwrap_or_else(|| panic!("{flag} in {line}"));
            words.next().unwrap().to_owned()
        };
        let token = flag("--join");
        Self::begin(&flag("--name"), &flag("--peer-listen"), &["--join", &token])
    }

    pub(crate) fn address(&self) -> &str {
        &self.server.address
    }

    pub(crate) fn spawn_again(&mut self, more: &[&str]) {
        let (name, peer) = (self.name.clone(), self.peer.clone());
        self.server.spawn_again(
            &[&["--name", &name, "--peer-listen", &peer, self.election], more].concat(),
        );
    }
}

/// The default election timeout. The first election comes sooner than with [`STABLE_LEADER`], but
/// more elections may follow.
const QUICK_ELECTION: &str = "--election-timeout=1s";

/// Starts three members with their own flags, without waiting for them. Also returns the value of
/// their `--cluster` flag.
fn begin_three<'a>(
    election: &'static str,
    flags: impl Fn(usize) -> Vec<&'a str>,
) -> (Vec<Member>, String) {
    let peers = [(); 3].map(|()| free_address());
    let cluster = format!("n0={},n1={},n2={}", peers[0], peers[1], peers[2]);
    let begin = |n: usize| {
        Member::begin_with(
            election,
            &format!("n{n}"),
            &peers[n],
            &[&["--cluster", &cluster][..], &flags(n)].concat(),
        )
    };
    ((0..3).map(begin).collect(), cluster)
}

fn ready((mut members, cluster): (Vec<Member>, String)) -> (Vec<Member>, String) {
    members.iter_mut().for_each(|member| member.server.await_ready());
    (members, cluster)
}

/// Three ready members with the default election timeout, and the value of their `--cluster` flag.
fn three() -> (Vec<Member>, String) {
    ready(begin_three(QUICK_ELECTION, |_| Vec::new()))
}

/// Starts three ready members with [`STABLE_LEADER`] and `flags`. Also returns the value of their
/// `--cluster` flag.
pub(crate) fn stable_three(flags: &[&str]) -> (Vec<Member>, String) {
    ready(begin_three(STABLE_LEADER, |_| flags.to_vec()))
}

/// The members that `endpoint` lists, as `name role`, sorted by name.
fn roles(endpoint: &str) -> String {
    let list = json(endpoint, &["member", "list"])["members"].clone();
    let text = |member: &Value, field: &str| member[field].as_str().unwrap().to_owned();
    let mut all: Vec<String> = list
        .as_array()
        .unwrap()
        .iter()
        .map(|m| format!("{} {}", text(m, "name"), text(m, "role").to_lowercase()))
        .collect();
    all.sort();
    all.join(", ")
}

pub(crate) fn wait_for_roles(endpoint: &str, expected: &str) {
    wait_for(expected, || roles(endpoint) == expected);
}

/// Waits until `endpoint` knows a leader, and returns its name.
fn leader(endpoint: &str) -> String {
    let mut leader = None;
    wait_for("a leader", || {
        let list = json(endpoint, &["member", "list"])["members"].clone();
        leader = list.as_array().unwrap().iter().find(|m| m["leader"] == true).cloned();
        leader.is_some()
    });
    leader.unwrap()["name"].as_str().unwrap().to_owned()
}

#[test]
fn no_second_cluster_is_founded_beside_the_first() {
    let (directory, peers) = (tempfile::tempdir().unwrap(), [(); 3].map(|()| free_address()));
    let secret = secret_in(directory.path());
    let mut first = Member::begin("n0", &peers[0], &["--cluster-secret-file", &secret]);
    first.server.await_ready();
    ok(first.address(), &["put", "k", "v"]);
    first.server.stop();
    let cluster = format!("n0={},n1={},n2={}", peers[0], peers[1], peers[2]);
    let flags = ["--cluster-secret-file", &secret, "--cluster", &cluster];
    first.spawn_again(&flags);
    first.server.await_ready();
    // The two new members alone would be a majority of three.
    let mut others = [1, 2].map(|n| Member::begin(&format!("n{n}"), &peers[n], &flags));
    for other in &mut others {
        let (code, log) = other.server.await_exit();
        assert!(code != 0 && log.contains("has one already: add"), "{code}: {log}");
    }
    assert_eq!(ok(first.address(), &["get", "k"]), "v");
}

/// An operator tries to remove a healthy member while another one is down.
fn only_the_lost_one_is_removed(lose: impl FnOnce(&mut Server)) {
    let (mut members, _) = stable_three(&[]);
    let endpoint = members[0].address().to_owned();
    ok(&endpoint, &["put", "k", "v"]);
    lose(&mut members[2].server);
    wait_for("the loss to be noticed", || {
        tenure(&endpoint, &["status"]).out.contains("n2 is down")
    });
    // The lost member may have been the leader.
    members[0].server.await_ready();
    let output = tenure(&endpoint, &["member", "remove", "n1"]);
    assert!(output.code == 64 && output.err.contains("replace or remove n2"), "{}", output.err);
    ok(&endpoint, &["put", "k", "w"]);
    ok(&endpoint, &["member", "remove", "n2"]);
}

#[test]
fn a_member_that_the_majority_needs_is_not_removed() {
    only_the_lost_one_is_removed(Server::kill);
}

/// The connections of a frozen process stay open, but it cannot vote.
#[test]
#[ignore = "needs time"]
fn a_frozen_member_counts_as_down() {
    only_the_lost_one_is_removed(|server| server.freeze());
}

/// Three members, the leader first.
fn leader_first() -> Vec<Member> {
    let (mut members, _) = stable_three(&["--bcrypt-cost=4"]);
    ok(members[0].address(), &["put", "k", "v"]);
    let leader = leader(members[0].address());
    members.sort_by_key(|member| member.name != leader);
    members
}

#[test]
fn a_member_that_has_not_applied_access_control_yet_accepts_a_login() {
    let members = leader_first();
    let (leader, late) = (members[0].address(), &members[2]);
    let post = |call: &str, body: Value| {
        let response = http(
            leader,
            "POST",
            call,
            "content-type: application/json\r\n",
            body.to_string().as_bytes(),
        );
        serde_json::from_str::<Value>(&response.unwrap().body).unwrap()
    };
    post("/v3/auth/user/add", json!({"name": "root", "password": "secret"}));
    post("/v3/auth/user/grant", json!({"user": "root", "role": "root"}));
    late.server.freeze();
    post("/v3/auth/enable", json!({}));
    let login = post("/v3/auth/authenticate", json!({"name": "root", "password": "secret"}));
    let token = login["token"].as_str().unwrap_or_else(|| panic!("{login}"));
    // Send the request while the member is frozen, so that it is handled before the member has
    // caught up.
    let mut stream = TcpStream::connect(late.address()).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let head =
        format!("host: {}\r\nconnection: close\r\nauthorization: Bearer {token}", late.address());
    write!(stream, "GET /v1/kv/k HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    late.server.thaw();
    let response = std::io::read_to_string(stream).unwrap();
    // After a long freeze, the member may first have to find the leader again.
    assert!(response.starts_with("HTTP/1.1 200") || response.contains("NO_QUORUM"), "{response}");
}

#[test]
fn a_follower_knows_the_leases_and_moves_the_leader() {
    let members = leader_first();
    let follower = members[1].address();
    json(follower, &["call", "locks:acquire", r#"{"name": "l", "ttl_ms": 600000}"#]);
    let is_known = |it: &Value| {
        (400_000..=600_000).contains(&it["remaining_ms"].as_str().unwrap().parse::<u64>().unwrap())
    };
    // The remaining lease time is omitted if the leader takes more than two seconds to report it,
    // so poll.
    wait_for("the lease", || {
        is_known(&json(follower, &["call", "locks"])["locks"][0]["holders"][0])
    });
    wait_for("the lease", || is_known(&json(follower, &["call", "sessions"])["sessions"][0]));
    for heir in [&members[2], &members[1]] {
        assert_eq!(
            ok(follower, &["member", "move-leader", &heir.name]),
            format!("{} leads\n", heir.name)
        );
    }
}

#[test]
#[ignore = "needs time"]
fn three_start_together_and_say_when_they_have_no_majority() {
    let (mut members, cluster) = stable_three(&[NO_FSYNC]);
    let endpoints: Vec<String> = members.iter().map(|m| m.address().to_owned()).collect();
    ok(&endpoints[0], &["put", "k", "v"]);
    for endpoint in &endpoints {
        assert_eq!(ok(endpoint, &["get", "k"]), "v", "each member responds");
        wait_for_roles(endpoint, "n0 voter, n1 voter, n2 voter");
    }
    // `status` lists all members even if it is given only one endpoint.
    let mut output = String::new();
    wait_for("a healthy cluster", || {
        output = ok(&endpoints[1], &["status"]);
        let rows = |word: &str| output.lines().filter(|line| line.contains(word)).count();
        output.contains(": healthy, 3 of 3 voters up; ")
            && (rows(" leader  up "), rows(" voter   up ")) == (1, 2)
    });
    assert!(output.lines().all(|line| line.len() <= 80), "{output}");
    let status = json(&endpoints[2], &["status"]);
    assert_eq!(status.as_array().unwrap().len(), 3, "{status}");

    let heir = if leader(&endpoints[0]) == "n0" { "n1" } else { "n0" };
    assert_eq!(ok(&endpoints[2], &["member", "move-leader", heir]), format!("{heir} leads\n"));
    assert_eq!(tenure(&endpoints[0], &["member", "move-leader", "n7"]).code, 19);

    members[1].server.kill();
    members[2].server.kill();
    wait_for("the loss to be noticed", || tenure(&endpoints[0], &["status"]).code == 69);
    let output = tenure(&endpoints[0], &["status"]);
    assert!(
        output.err.contains("start n1 and n2 again, with the same flags and directory"),
        "{}",
        output.err
    );
    let output = output.out;
    let verdict = "NO MAJORITY: 1 of 3 voters up (not n1, n2); writes and consistent reads are \
        refused until 2 are up";
    assert!(output.contains(verdict), "{output}");
    assert!(output.contains(" DOWN "), "{output}");
    let add = tenure(&endpoints[0], &["member", "add", "n3", "--peer", "127.0.0.1:1"]);
    assert_eq!(add.code, 69, "{}{}", add.out, add.err);
    // The members know each other from their first start.
    members[1].spawn_again(&["--cluster", &cluster]);
    members[1].server.await_ready();
    assert_eq!(ok(&endpoints[0], &["get", "k"]), "v");
    wait_for("n1 to count again", || {
        ok(&endpoints[0], &["status"])
            .contains("DEGRADED: n2 is down, and losing ONE MORE voter stops the cluster")
    });
    let output = tenure(&endpoints[0], &["status", "--check"]);
    assert_eq!(output.code, 22);
    let hint = format!("tenure member replace n2 n2b --peer {}", members[2].peer);
    assert!(output.err.contains(&hint), "{}", output.err);
    // The command in the hint repeats the `--endpoints` flag of the original command.
    let output = tenure("127.0.0.1:1", &["--endpoints", &endpoints[0], "status"]);
    let hint = format!(
        "tenure --endpoints={} member replace n2 n2b --peer {}",
        endpoints[0], members[2].peer
    );
    assert!(output.err.contains(&hint), "{}", output.err);
}

#[test]
#[ignore = "needs time"]
fn no_tick_of_a_schedule_comes_twice_when_the_leader_changes() {
    let (mut members, cluster) = stable_three(&[]);
    let endpoints: Vec<String> = members.iter().map(|m| m.address().to_owned()).collect();
    let all = endpoints.join(",");
    ok(&all, &["schedule", "put", "s", "@every 1s", "q", "x"]);
    let enqueued = || -> u64 {
        json(&all, &["schedule", "list", "s"])["schedules"][0]["enqueued"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    };
    for round in 1..=4 {
        wait_for("the next tick", || enqueued() >= round);
        let heir = if leader(&endpoints[0]) == "n0" { "n1" } else { "n0" };
        ok(&all, &["member", "move-leader", heir]);
    }
    // Kill the leader. Another member must take over.
    let led = leader(&endpoints[0]);
    let dead = members.iter().position(|member| member.name == led).unwrap();
    members[dead].server.kill();
    members
        .iter_mut()
        .filter(|member| member.name != led)
        .for_each(|member| member.server.await_ready());
    let before = enqueued();
    wait_for("ticks of the next leader", || enqueued() >= before + 2);
    members[dead].spawn_again(&["--cluster", &cluster]);
    members[dead].server.await_ready();
    ok(&all, &["call", "schedules:pause", r#"{"name":"s"}"#]);
    let jobs = json(&all, &["queue", "jobs", "q"])["jobs"].clone();
    let tick =
        |job: &Value| job["headers"]["tenure-tick-ms"].as_str().unwrap().parse::<u64>().unwrap();
    let mut ticks: Vec<u64> = jobs.as_array().unwrap().iter().map(tick).collect();
    assert_eq!(ticks.len() as u64, enqueued());
    ticks.sort_unstable();
    let first = ticks[0];
    assert!(
        ticks.iter().all(|tick| (tick - first).is_multiple_of(1_000))
            && ticks.is_sorted_by(|a, b| a < b),
        "{ticks:?}"
    );
}

#[test]
fn one_grows_to_three_and_shrinks_again() {
    let mut first = Member::begin("n0", &free_address(), &[]);
    first.server.await_ready();
    let endpoint = first.address().to_owned();
    ok(&endpoint, &["put", "k", "v"]);
    let mut others = Vec::new();
    for name in ["n1", "n2"] {
        let output = tenure(&endpoint, &["member", "add", name, "--peer", &free_address()]);
        assert_eq!(output.err.contains("add a third"), name == "n1", "{}", output.err);
        let output = output.out;
        assert!(output.contains("it becomes a voter when it has caught up"), "{output}");
        others.push(Member::of_line(&output));
        wait_for_roles(
            &endpoint,
            if name == "n1" { "n0 voter, n1 voter" } else { "n0 voter, n1 voter, n2 voter" },
        );
    }
    others.iter_mut().for_each(|other| other.server.await_ready());
    assert_eq!(ok(others[1].address(), &["get", "k"]), "v", "the new member has the existing data");
    let taken = tenure(others[0].address(), &["member", "add", "n2", "--peer", "127.0.0.1:1"]);
    assert_eq!(taken.code, 10, "{}", taken.err);
    let bad = tenure(&endpoint, &["member", "add", "n3", "--peer", "nowhere"]);
    assert!(bad.code == 64 && bad.err.contains("host:port"), "{}", bad.err);

    // A learner stays a learner until it is promoted. Every member accepts the change.
    let output =
        ok(others[1].address(), &["member", "add", "n3", "--peer", &free_address(), "--learner"]);
    assert!(output.contains("`tenure member promote n3`"), "{output}");
    let promote = ["member", "promote", "n3"];
    let mut learner = Member::of_line(&output);
    wait_for_roles(&endpoint, "n0 voter, n1 voter, n2 voter, n3 learner");
    wait_for("the learner to register", || {
        let list = json(others[0].address(), &["member", "list"])["members"].clone();
        list.as_array().unwrap().iter().any(|m| m["name"] == "n3" && m["started"] == true)
    });
    ok(others[0].address(), &promote);
    wait_for_roles(&endpoint, "n0 voter, n1 voter, n2 voter, n3 voter");
    assert_eq!(tenure(&endpoint, &promote).code, 64, "it is already a voter");

    assert_eq!(ok(others[0].address(), &["member", "remove", "n3"]), "member `n3` is removed\n");
    let (code, log) = learner.server.await_exit();
    assert!(code == 1 && log.contains("member `n3` was removed from the cluster"), "{code}: {log}");
    assert_eq!(tenure(&endpoint, &["member", "remove", "n3"]).code, 19);

    // The leader can be removed too, and transfers leadership first.
    let gone = leader(&endpoint);
    let stays = if gone == "n0" { others[0].address() } else { &endpoint };
    ok(stays, &["member", "remove", &gone]);
    wait_for("another to lead", || leader(stays) != gone);
    ok(stays, &["put", "k", "w"]);
}

/// The address that the members know for `name`.
fn peer_of(endpoint: &str, name: &str) -> String {
    let list = json(endpoint, &["member", "list"])["members"].clone();
    let found = list.as_array().unwrap().iter().find(|m| m["name"] == name).unwrap();
    found["peer"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs time"]
fn a_mistyped_address_costs_no_majority() {
    let mut first = Member::begin("n0", &free_address(), &[]);
    first.server.await_ready();
    let endpoint = first.address().to_owned();
    let (typo, second_typo, right) = (free_address(), free_address(), free_address());
    let added = json(&endpoint, &["member", "add", "n1", "--peer", &typo]);
    let token = added["join_token"].as_str().unwrap().to_owned();
    let update = |peer: &str| {
        let request = serde_json::json!({ "id": added["member"]["id"], "peer": peer }).to_string();
        tenure(&endpoint, &["call", "members:update", &request])
    };
    assert_eq!(update(&second_typo).code, 0);
    let mut new = Member::begin("n1", &right, &["--join", &token]);
    wait_for_roles(&endpoint, "n0 voter, n1 voter");
    let both = format!("{endpoint},{}", new.address());
    ok(&both, &["put", "a", "1"]);
    wait_for("the address to be corrected", || peer_of(&endpoint, "n1") == right);
    ok(&both, &["put", "a", "2"]);

    // The new member restarts with the flags of its first start, but on another port.
    new.server.kill();
    new.peer = free_address();
    new.spawn_again(&["--join", &token]);
    new.server.await_ready();
    wait_for("the move to be noticed", || peer_of(&endpoint, "n1") == new.peer);
    ok(&both, &["put", "a", "3"]);

    // A typo does not change the address of a running member.
    let output = update(&typo);
    assert!(output.code == 64 && output.err.contains("does not respond at"), "{}", output.err);
    ok(&both, &["put", "a", "4"]);
    assert_eq!(peer_of(&endpoint, "n1"), new.peer);
}

#[test]
fn useless_addresses_are_not_published() {
    let mut first = Member::begin("n0", &free_address(), &[]);
    first.server.await_ready();
    for (address, reason) in [
        ("0.0.0.0:2380", "is not an address that the other members can reach"),
        ("[::]:2380", "is not an address that the other members can reach"),
        ("127.0.0.1:0", "is not an address that the other members can reach"),
        ("192.0.2.7:2380", "restart `n0` with --peer-listen"),
    ] {
        let output = tenure(first.address(), &["member", "add", "n1", "--peer", address]);
        assert!(output.code == 64 && output.err.contains(reason), "{address}: {}", output.err);
    }
    let directory = tempfile::tempdir().unwrap();
    for (flags, reason) in [
        (["--cluster", "n0=0.0.0.0:1,n1=127.0.0.1:2"], "is not an address where others"),
        (["--cluster", "n0=192.0.2.1:1,n1=192.0.2.2:1"], "give --peer-listen 192.0.2.1:1"),
        (["--peer-advertise", "0.0.0.0:1"], "--peer-advertise"),
        (["--advertise", "[::]:1"], "--advertise"),
    ] {
        let (code, output) = crate::common::refused_start(&directory.path().join("x"), &flags);
        assert!(code == 64 && output.contains(reason), "{flags:?}: {output}");
    }
    // A member that listens on 0.0.0.0 still advertises a concrete address.
    let port = free_address().replace("127.0.0.1", "0.0.0.0");
    let everywhere = Server::start(&["--insecure", "--peer-listen", &port]);
    let list = json(&everywhere.address, &["member", "list"]).to_string();
    assert!(!list.contains("0.0.0.0"), "{list}");
}

#[test]
fn endpoints_of_two_clusters_are_reported() {
    let [one, other] = [Server::start(&[]), Server::start(&[])];
    let both = format!("{},{}", one.address, other.address);
    let output = tenure(&both, &["status", "--check"]);
    let (line, _) = output.out.split_once('\n').unwrap();
    assert!(
        output.code == 22 && line.contains("different clusters") && !line.contains("healthy"),
        "{output:?}"
    );
    assert_eq!(json(&both, &["status"])[0]["health"]["problems"][0]["kind"], "OTHER_CLUSTER");
    let output = output.out;
    assert_eq!(output.matches("serves ANOTHER CLUSTER").count(), 1, "{output}");
    assert!(!ok(&one.address, &["status"]).contains("ANOTHER"));
}

/// The peer port is already in use if two servers on one machine use the default `--peer-listen`.
#[test]
fn a_member_without_a_peer_port_cannot_add_members() {
    let port = free_address();
    let other = std::net::TcpListener::bind(&port).unwrap();
    let mut first = Member::begin("n0", &port, &[]);
    first.server.await_ready();
    let add = || tenure(first.address(), &["member", "add", "n1", "--peer", &free_address()]);
    let output = add();
    let hint = "so nothing was changed: restart it with --peer-listen HOST:PORT";
    assert!(output.code == 64 && output.err.contains(hint), "{}", output.err);
    assert_eq!(roles(first.address()), "n0 voter");
    // Shut the socket down. Closing it is not enough, because a child process that another test is
    // spawning may have inherited the descriptor.
    rustix::net::shutdown(&other, rustix::net::Shutdown::Both).unwrap();
    assert_eq!(add().code, 0);
}

#[test]
fn two_of_three_serve_everything_and_name_the_missing_member() {
    let named: Vec<(String, String)> = (0..3).map(|n| (format!("n{n}"), free_address())).collect();
    let cluster =
        named.iter().map(|(name, peer)| format!("{name}={peer}")).collect::<Vec<_>>().join(",");
    let begin = |n: usize| {
        Member::begin(
            &named[n].0,
            &named[n].1,
            &["--cluster", &cluster, "--bootstrap-with-majority"],
        )
    };
    let mut first = begin(0);
    let waits = format!(
        "waiting for a majority: 1 of 3 members are here, 2 are needed; no connection with n1 at \
         {} (",
        named[1].1
    );
    first.server.await_log(&waits);
    first.server.await_log("connection refused");
    let mut second = begin(1);
    first.server.await_ready();
    second.server.await_ready();
    for endpoint in [first.address(), second.address()] {
        ok(endpoint, &["counter", "add", "c", "1"]);
        ok(endpoint, &["queue", "put", "q", "x"]);
        ok(endpoint, &["lock", "l", "--", "true"]);
    }
    let mut third = begin(2);
    third.server.await_ready();
    ok(third.address(), &["counter", "add", "c", "1"]);
}

/// A disk reserve that is larger than any disk, so that the disk counts as full immediately.
const ALL: &str = "1000000GiB";

#[test]
fn a_full_follower_passes_requests_on() {
    let (members, _) = ready(begin_three(STABLE_LEADER, |n| {
        vec!["--disk-reserve", if n == 0 { ALL } else { "64MiB" }]
    }));
    let full = members[0].address().to_owned();
    // A leader without disk space transfers leadership to a member that has some.
    wait_for("another to lead", || leader(&full) != "n0");
    ok(&full, &["put", "a", "1"]);
    ok(&full, &["lock", "l", "--", "true"]);
    let mut output = String::new();
    wait_for("the leader's report", || {
        output = tenure(&full, &["status"]).out;
        output.contains("DEGRADED: full disk at n0")
    });
    assert!(
        output.contains("ALARM at n0: the disk of the data directory is full")
            && output.contains("free some space"),
        "{output}"
    );
}

#[test]
#[ignore = "needs time"]
fn members_change_on_full_disks() {
    let (mut members, cluster) = three();
    for member in &mut members {
        member.server.stop();
        member.election = STABLE_LEADER;
    }
    let flags = ["--cluster", &cluster, "--disk-reserve", ALL];
    members.iter_mut().for_each(|member| member.spawn_again(&flags));
    members.iter_mut().for_each(|member| member.server.await_ready());
    members[2].server.kill();
    members[..2].iter_mut().for_each(|member| member.server.await_ready());
    let endpoints = format!("{},{}", members[0].address(), members[1].address());
    let refused = tenure(&endpoints, &["put", "a", "1"]);
    assert_eq!(refused.code, 18, "{}", refused.err);
    let output = ok(&endpoints, &["member", "replace", "n2", "n3", "--peer", &free_address()]);
    let mut new = Member::of_line(&output);
    wait_for_roles(members[0].address(), "n0 voter, n1 voter, n3 voter");
    new.server.await_ready();
    ok(&endpoints, &["member", "remove", "n1"]);
    // The only member with free space becomes the leader, and accepts writes.
    wait_for("the member with free space to lead", || leader(members[0].address()) == "n3");
    ok(&endpoints.replace(&format!(",{}", members[1].address()), ""), &["put", "a", "1"]);
}

#[test]
fn a_dead_member_is_replaced_by_one_command_and_does_not_come_back() {
    let (mut members, cluster) = stable_three(&[]);
    let endpoint = members[0].address().to_owned();
    wait_for_roles(&endpoint, "n0 voter, n1 voter, n2 voter");
    // All members must have registered their directories, because otherwise a wrong directory is
    // not detected.
    wait_for("all to have registered", || {
        let list = json(&endpoint, &["member", "list"])["members"].clone();
        list.as_array().unwrap().iter().all(|m| m["started"] == true)
    });
    members[2].server.kill();
    members[0].server.await_ready();
    let peer = members[2].peer.clone();
    ok(&endpoint, &["put", "k", "v"]);
    let added = json(&endpoint, &["member", "replace", "n2", "n3", "--peer", &peer]);
    let token = added["join_token"].as_str().unwrap().to_owned();

    // A join token is only valid for the member it was issued for, and must not be truncated.
    let directory = tempfile::tempdir().unwrap();
    let refused = |name: &str, token: &str| {
        crate::common::refused_start(
            &directory.path().join("x"),
            &["--name", name, "--join", token],
        )
    };
    let (code, said) = refused("n4", &token);
    assert!(code == 64 && said.contains("n3"), "{code}: {said}");
    let (code, said) = refused("n3", &token[..token.len() - 3]);
    assert!(code == 64 && said.contains("damaged"), "{code}: {said}");
    let (code, said) = refused("n3", "K10deadbeef::server:abc");
    assert!(code == 64 && said.contains("not a join token"), "{code}: {said}");

    let mut new = Member::begin("n3", &peer, &["--join", &token]);
    wait_for_roles(&endpoint, "n0 voter, n1 voter, n3 voter");
    new.server.await_ready();
    assert_eq!(ok(new.address(), &["get", "k"]), "v");

    // The new member restarts without the token, because its directory stores its identity.
    new.server.stop();
    new.spawn_again(&[]);
    new.server.await_ready();

    // The dead member restarts at another address.
    members[2].peer = free_address();
    members[2].spawn_again(&["--cluster", &cluster]);
    let (code, log) = members[2].server.await_exit();
    assert!(code == 1 && log.contains("was removed from the cluster"), "{code}: {log}");

    // A member with an empty directory must not pose as the old one.
    members[1].server.kill();
    std::fs::remove_dir_all(&members[1].server.data).unwrap();
    members[1].spawn_again(&["--cluster", &cluster]);
    let (code, log) = members[1].server.await_exit();
    let hint = "the directory was wiped or swapped";
    assert!(
        code == 1 && log.contains(hint) && log.contains("tenure member replace n1 NEW-NAME --peer"),
        "{code}: {log}"
    );
    members[0].server.await_ready();
    assert_eq!(ok(&endpoint, &["get", "k"]), "v");
}

/// A member that is cut off from the cluster still serves stale reads, and reports how old the data
/// may be.
#[test]
fn a_stale_read_reports_its_age() {
    let (mut members, _) = stable_three(&[]);
    let mut alone = members.pop().unwrap();
    ok(alone.address(), &["put", "k", "1"]);
    assert_eq!(ok(alone.address(), &["get", "k"]), "1");
    let fresh = json(alone.address(), &["get", "k"]);
    assert_eq!(fresh["header"]["stale_ms"], "0", "a normal read has no age: {fresh}");
    let age = || {
        let response = json(alone.address(), &["get", "k", "--stale"]);
        assert_eq!(
            (response["records"][0]["value"].as_str(), &response["header"]["revision"]),
            (Some("1"), &fresh["header"]["revision"]),
            "{response}"
        );
        response["header"]["stale_ms"].as_str().unwrap().parse::<u64>().unwrap()
    };
    wait_for("a recent message of the leader", || age() < 1_000);
    members.iter_mut().for_each(|member| member.server.kill());
    wait_for("their last messages to be read", || {
        let list = json(alone.address(), &["member", "list"])["members"].clone();
        list.as_array().unwrap().iter().filter(|m| m["connected"] == true).count() == 1
    });
    let killed = std::time::Instant::now();
    wait_for("the majority to be missed", || tenure(alone.address(), &["get", "k"]).code == 69);
    // The age is an upper bound, which grows with the clock while no other member responds.
    let elapsed = u64::try_from(killed.elapsed().as_millis()).unwrap();
    let (first, second) = (age(), age());
    assert!(
        first + 500 >= elapsed && second >= first,
        "{first} and {second} ms, {elapsed} ms after the others ended"
    );
    let output = tenure(alone.address(), &["get", "k", "--stale"]);
    assert_eq!((output.code, output.out.as_str()), (0, "1"), "{}", output.err);
    // For people, the age is printed to standard error.
    let revision = fresh["header"]["revision"].as_str().unwrap();
    let printed = output
        .err
        .strip_prefix(&format!("revision {revision}, at most "))
        .unwrap_or_else(|| panic!("{}", output.err));
    let printed: u64 = printed.strip_suffix(" ms old\n").unwrap().parse().unwrap();
    assert!(printed >= second, "{printed}, {second}");
    // A member that starts alone does not know how old its state is, or whether its newest entry
    // was committed.
    alone.server.kill();
    alone.spawn_again(&[]);
    wait_for("a stale response", || {
        tenure(alone.address(), &["get", "k", "--stale"]).err.contains(", of unknown age\n")
    });
}

// ---- Authentication between members ----

/// A file with a new secret, as an operator makes it.
pub(crate) fn secret_in(directory: &std::path::Path) -> String {
    let file = directory.join("secret");
    std::fs::write(&file, ok("127.0.0.1:1", &["member", "secret"])).unwrap();
    file.to_str().unwrap().to_owned()
}

fn speak_tls(endpoint: &str) -> bool {
    let list = json(endpoint, &["member", "list"])["members"].clone();
    list.as_array().unwrap().iter().all(|member| member["encrypted"] == true)
}

#[test]
#[ignore = "needs time"]
fn one_secret_makes_three_members_speak_tls() {
    let directory = tempfile::tempdir().unwrap();
    let secret = secret_in(directory.path());
    let (mut members, _) = stable_three(&["--cluster-secret-file", &secret]);
    let endpoint = members[0].address().to_owned();
    wait_for_roles(&endpoint, "n0 voter, n1 voter, n2 voter");
    ok(&endpoint, &["put", "k", "v"]);
    assert!(speak_tls(&endpoint));
    assert!(ok(&endpoint, &["status"]).contains(", peer TLS on\n"));
    // The secret is now stored in the data directory, so a restart needs no flag for it.
    members[1].server.stop();
    members[1].spawn_again(&[]);
    members[1].server.await_ready();
    assert_eq!(ok(members[1].address(), &["get", "k"]), "v");
    // Only its owner can read the stored secret, and backups do not contain it.
    let kept = members[1].server.data.join("cluster-secret");
    let mode =
        std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&kept).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    let backup = directory.path().join("backup");
    ok(&endpoint, &["snapshot", "save", backup.to_str().unwrap()]);
    let text = std::fs::read_to_string(&kept).unwrap();
    assert!(!String::from_utf8_lossy(&std::fs::read(&backup).unwrap()).contains(text.trim()));

    // A fourth member needs only the token, and is refused after it was removed.
    let output = ok(&endpoint, &["member", "add", "n3", "--peer", &free_address()]);
    assert!(!output.contains("--peer-cert") && !output.contains(text.trim()), "{output}");
    let mut new = Member::of_line(&output);
    new.server.await_ready();
    wait_for_roles(&endpoint, "n0 voter, n1 voter, n2 voter, n3 voter");
    ok(&endpoint, &["member", "remove", "n3"]);
    assert_eq!(new.server.await_exit().0, 1);
    new.spawn_again(&[]);
    let (code, log) = new.server.await_exit();
    assert!(code == 1 && log.matches("was removed from the cluster").count() >= 2, "{code}: {log}");
}

/// A member's address changes when its pod is replaced, and the other members only know the old
/// address.
#[test]
fn a_member_restarts_at_another_address() {
    let directory = tempfile::tempdir().unwrap();
    let secret = secret_in(directory.path());
    let (mut members, _) = stable_three(&["--cluster-secret-file", &secret, NO_FSYNC]);
    members[0].server.kill();
    members[0].peer = free_address().replace("127.0.0.1", "127.0.0.2");
    members[0].spawn_again(&[NO_FSYNC]);
    members[0].server.await_ready();
    ok(members[0].address(), &["put", "k", "v"]);
    wait_for("a healthy cluster", || {
        tenure(members[1].address(), &["status"]).out.contains(": healthy, 3 of 3 voters up; ")
    });
}

/// Members with the secret make new certificates themselves, so expired ones are not a problem.
#[test]
#[ignore = "needs libfaketime"]
fn members_that_were_off_for_years_find_each_other() {
    let directory = tempfile::tempdir().unwrap();
    let secret = secret_in(directory.path());
    let flags = ["--cluster-secret-file", &secret, "--auto-tls"];
    let (mut members, _) = begin_three(QUICK_ELECTION, |_| flags.to_vec());
    let endpoints: Vec<String> =
        members.iter().map(|member| format!("https://{}", member.address())).collect();
    let trusting = |args: &[&str]| {
        tenure(&endpoints.join(","), &[&["--insecure-skip-tls-verify"], args].concat())
    };
    wait_for("the first write", || trusting(&["put", "k", "v"]).code == 0);
    for member in &mut members {
        member.server.stop();
    }
    for member in &mut members {
        let (name, peer) = (member.name.clone(), member.peer.clone());
        member.server.spawn_years_later(&["--name", &name, "--peer-listen", &peer, "--auto-tls"]);
    }
    wait_for("a response after eleven years", || trusting(&["get", "k"]).out == "v");
}

#[test]
fn a_join_token_works_once() {
    let mut first = Member::begin("n0", &free_address(), &[]);
    first.server.await_ready();
    let output = ok(first.address(), &["member", "add", "n1", "--peer", &free_address()]);
    let mut second = Member::of_line(&output);
    second.server.await_ready();
    wait_for_roles(first.address(), "n0 voter, n1 voter");
    assert!(speak_tls(first.address()) && speak_tls(second.address()));
    let token = output.split_whitespace().skip_while(|word| *word != "--join").nth(1).unwrap();
    let mut thief = Member::begin("n1", &free_address(), &["--join", token]);
    let (code, log) = thief.server.await_exit();
    assert!(
        code == 1 && log.contains("the join token of member `n1` was used already"),
        "{code}: {log}"
    );
    assert!(!thief.server.data.join("cluster-secret").exists());
    first.server.await_log("the join token of member `n1` was used already");
    ok(first.address(), &["put", "k", "v"]);
}

#[test]
fn a_peer_authentication_failure_is_logged_once() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let secrets = directories.each_ref().map(|directory| secret_in(directory.path()));
    // Two members share a secret. The third has a different secret, or none.
    for (third, by_it, to_it) in [
        (Some(&secrets[1]), "it has another secret", "it has another secret"),
        (None, "it speaks plain text", "members speak TLS here"),
    ] {
        let (members, _) = begin_three(QUICK_ELECTION, |n| {
            let secret = if n < 2 { Some(&secrets[0]) } else { third };
            secret.map_or_else(Vec::new, |secret| vec!["--cluster-secret-file", secret])
        });
        members[0].server.await_log(by_it);
        members[2].server.await_log(to_it);
        // Both ends of each connection log the error, but not on every reconnect. This line is
        // logged after two seconds, by which time the members have reconnected many times.
        members[0].server.await_log("waiting for ");
        for member in &members {
            let log = member.server.log();
            let count = log.lines().filter(|line| line.contains("secret")).count();
            assert!(count <= 8, "{count} lines: {log}");
        }
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("weak");
    std::fs::write(&file, "hunter2\n").unwrap();
    for (flags, reason) in [
        (["--cluster-secret-file", file.to_str().unwrap()], "`tenure member secret` makes one"),
        (["--cluster-secret-file", "/nonexistent"], "/nonexistent"),
        (["--cluster", "n0=127.0.0.1:1,n1=127.0.0.1:2"], "--cluster-secret-file FILE"),
    ] {
        let everywhere = ["--peer-listen", &free_address().replace("127.0.0.1", "0.0.0.0")];
        let (code, output) = crate::common::refused_start(
            &directory.path().join("x"),
            &[flags, everywhere].concat(),
        );
        let exit = if flags[0] == "--cluster" { 64 } else { 1 };
        assert!(code == exit && output.contains(reason), "{flags:?}: {output}");
    }
}

#[test]
fn certificates_of_an_operator_are_taken_instead_of_a_secret() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    std::fs::write(path("ca"), params.self_signed(&key).unwrap().pem()).unwrap();
    let authority = rcgen::Issuer::new(params, key);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(path("cert"), certificate.signed_by(&key, &authority).unwrap().pem()).unwrap();
    std::fs::write(path("key"), key.serialize_pem()).unwrap();
    std::fs::set_permissions(path("key"), std::fs::Permissions::from_mode(0o600)).unwrap();
    let flags =
        ["--peer-cert", &path("cert"), "--peer-key", &path("key"), "--peer-ca", &path("ca")];
    let (members, _) = stable_three(&flags);
    let endpoint = members[0].address().to_owned();
    ok(&endpoint, &["put", "k", "v"]);
    assert!(speak_tls(&endpoint));
    assert!(!members[0].server.data.join("cluster-secret").exists());
    let output = ok(&endpoint, &["member", "add", "n3", "--peer", &free_address()]);
    assert!(output.contains("--peer-cert n3.crt --peer-key n3.key --peer-ca ca.crt"), "{output}");
}

/// NOT_FOUND is final, so a shop would tell its customer that an accepted order does not exist.
#[test]
fn a_member_that_may_be_behind_does_not_deny_a_namespace() {
    let (mut members, _) = three();
    members[1..].iter_mut().for_each(|member| member.server.kill());
    let address = members[0].address();
    std::thread::scope(|scope| {
        for call in ["queues?", "watch?key=k&", "configs:watch?key=k&", "services:watch?service=s&"]
        {
            scope.spawn(move || {
                let response =
                    http(address, "GET", &format!("/v1/{call}namespace=shop"), "", b"").unwrap();
                assert!(response.body.contains("NO_QUORUM"), "{call}: {}", response.body);
            });
        }
    });
}
