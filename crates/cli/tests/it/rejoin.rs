//! Real members that lose their data.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};

use crate::common::{free_address, http, json, ok, tenure, wait_for};
use crate::members::{Member, secret_in, stable_three, wait_for_roles};

const VALUE: &str = "a-value-that-must-survive";
const VOTERS: &str = "n0 voter, n1 voter, n2 voter";

/// Three members with a secret outside of their data directories. Member n0 leads.
struct Cluster {
    members: Vec<Member>,
    list: String,
    secret: String,
    _directory: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let secret = secret_in(directory.path());
        let (members, list) = stable_three(&["--cluster-secret-file", &secret]);
        let first = members[0].address();
        wait_for("all registrations", || {
            let list = json(first, &["member", "list"]);
            list["members"].as_array().unwrap().iter().filter(|it| it["started"] == true).count()
                == 3
        });
        ok(first, &["member", "move-leader", "n0"]);
        ok(first, &["put", "k", VALUE]);
        members.iter().for_each(|member| assert_eq!(ok(member.address(), &["get", "k"]), VALUE));
        Self { members, list, secret, _directory: directory }
    }

    fn begin(&mut self, n: usize) {
        self.members[n].spawn_again(&[
            "--cluster",
            &self.list,
            "--cluster-secret-file",
            &self.secret,
        ]);
    }

    fn wipe(&mut self, n: usize) {
        self.members[n].server.kill();
        fs::remove_dir_all(&self.members[n].server.data).unwrap();
    }
}

fn await_voter(member: &mut Member) {
    member.server.await_ready();
    wait_for_roles(member.address(), VOTERS);
    assert_eq!(ok(member.address(), &["get", "k"]), VALUE);
}

fn paths(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries
        .filter(|it| it.file_name().to_str().unwrap().starts_with(prefix))
        .map(|it| it.path())
        .collect()
}

fn logs(directory: &Path) -> BTreeMap<OsString, Vec<u8>> {
    paths(directory, "log-")
        .iter()
        .map(|it| (it.file_name().unwrap().to_owned(), fs::read(it).unwrap()))
        .collect()
}

fn damage_log(directory: &Path) {
    let oldest = paths(directory, "log-").into_iter().min().unwrap();
    let mut bytes = fs::read(&oldest).unwrap();
    bytes[20] ^= 1;
    fs::write(oldest, bytes).unwrap();
}

#[test]
#[ignore = "needs time"]
fn a_wiped_member_rejoins_and_keeps_the_same_clients_out() {
    let mut cluster = Cluster::start();
    cluster
        .members
        .iter()
        .for_each(|it| fs::write(it.server.data.join("revoked.crl"), VALUE.repeat(999)).unwrap());
    for _ in 0..2 {
        cluster.wipe(1);
        cluster.begin(1);
        await_voter(&mut cluster.members[1]);
    }
    assert_eq!(
        fs::read_to_string(cluster.members[1].server.data.join("revoked.crl")).unwrap(),
        VALUE.repeat(999)
    );
    // It restarts with its new id, and its vote counts.
    cluster.members[1].server.stop();
    cluster.begin(1);
    await_voter(&mut cluster.members[1]);
    cluster.members[2].server.kill();
    ok(cluster.members[1].address(), &["put", "k", "w"]);
}

#[test]
#[ignore = "needs time"]
fn two_wiped_members_found_no_second_cluster() {
    let mut cluster = Cluster::start();
    cluster.members[0].server.kill();
    cluster.wipe(1);
    cluster.members[2].server.kill();
    let data = cluster.members[2].server.data.clone();
    fs::rename(&data, data.with_extension("unmounted")).unwrap();
    [1, 2].into_iter().for_each(|n| cluster.begin(n));
    cluster.members[1].server.await_log("waiting for n0, because a first start needs all");
    let stale =
        cluster.members[1].server.post("/v3/kv/range", r#"{"key": "aw==", "serializable": true}"#);
    assert_eq!(stale.status, 503, "{}", stale.body);
    cluster.begin(0);
    cluster.members[1].server.await_log("waits to rejoin: it needs a majority");
    cluster.wipe(2);
    fs::rename(data.with_extension("unmounted"), &data).unwrap();
    cluster.begin(2);
    await_voter(&mut cluster.members[1]);
    assert!(paths(&cluster.members[1].server.data, "set-aside").is_empty());
}

/// A guard remembers the first issuer that it sees, so a wrong one would block a resource for good.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn a_member_without_data_names_no_wrong_issuer() {
    let mut cluster = Cluster::start();
    (0..3).for_each(|n| cluster.wipe(n));
    cluster.begin(1);
    cluster.members[1].server.await_log("waiting for n0");
    let status = |query: &str| cluster.members[1].server.get(&format!("/v1/status{query}"));
    assert!(status("").body.contains(r#""issuer_id":"""#), "{}", status("").body);
    assert_eq!(status("?linearizable=true").status, 503);

    // This connection is older than the cluster.
    let client = tenure_client::Client::connect([cluster.members[1].address()]).await.unwrap();
    [0, 2].into_iter().for_each(|n| cluster.begin(n));
    cluster.members[1].server.await_ready();
    let issuer = client.issuer().await.unwrap();
    let _session = client.session().await.unwrap();
    assert_eq!((issuer.len(), client.issuer_of_tokens()), (32, issuer));
}

#[test]
fn neither_a_wrong_secret_nor_a_removed_member_gets_in() {
    let mut cluster = Cluster::start();
    cluster.wipe(2);
    let directory = tempfile::tempdir().unwrap();
    cluster.members[2].spawn_again(&[
        "--cluster",
        &cluster.list,
        "--cluster-secret-file",
        &secret_in(directory.path()),
    ]);
    let (code, log) = cluster.members[2].server.await_exit();
    assert!(
        code == 1
            && log.contains("it has another secret")
            && !cluster.members[2].server.data.exists(),
        "{log}"
    );
    wait_for_roles(cluster.members[0].address(), VOTERS);
    ok(cluster.members[0].address(), &["member", "remove", "n2"]);
    cluster.begin(2);
    let (code, log) = cluster.members[2].server.await_exit();
    assert!(code == 1 && log.contains("`n2` was removed"), "{log}");
}

#[test]
#[ignore = "needs time"]
fn a_damaged_member_sets_its_files_aside_after_the_majority_has_agreed_and_only_once() {
    let mut cluster = Cluster::start();
    [2, 1].into_iter().for_each(|n| cluster.members[n].server.stop());
    let data = cluster.members[2].server.data.clone();
    damage_log(&data);
    let damaged = logs(&data);
    cluster.begin(2);
    cluster.members[2].server.await_log("waits to rejoin");
    assert!(logs(&data) == damaged && paths(&data, "set-aside").is_empty());
    cluster.begin(1);
    await_voter(&mut cluster.members[2]);
    assert!(logs(&paths(&data, "set-aside")[0]) == damaged);

    cluster.members[2].server.stop();
    fs::write(data.join("identity"), "").unwrap();
    cluster.begin(2);
    let (code, log) = cluster.members[2].server.await_exit();
    assert!(code == 1 && log.contains("damaged again"), "{log}");
    wait_for("the alarm", || {
        tenure(cluster.members[0].address(), &["status"]).out.contains("damaged again")
    });
    fs::remove_dir_all(&paths(&data, "set-aside")[0]).unwrap();
    cluster.begin(2);
    await_voter(&mut cluster.members[2]);
}

#[test]
#[ignore = "needs time"]
fn the_founder_of_a_grown_cluster_finds_the_others_and_the_secret_in_its_directory() {
    let mut first = Member::begin("n0", &free_address(), &[]);
    first.server.await_ready();
    ok(first.address(), &["put", "k", VALUE]);
    let [mut second, _third] =
        [("n1", "n0 voter, n1 voter"), ("n2", VOTERS)].map(|(name, roles)| {
            let added = Member::of_line(&ok(
                first.address(),
                &["member", "add", name, "--peer", &free_address()],
            ));
            wait_for_roles(first.address(), roles);
            added
        });
    first.server.stop();
    fs::remove_file(first.server.data.join("identity")).unwrap();
    first.spawn_again(&[]);
    await_voter(&mut first);

    // A wiped member finds a leader that its flags do not name.
    ok(first.address(), &["member", "move-leader", "n2"]);
    second.server.kill();
    fs::remove_dir_all(&second.server.data).unwrap();
    let secret = format!("--cluster-secret-file={}/cluster-secret", first.server.data.display());
    second.spawn_again(&[&format!("--cluster=n0={},n1={}", first.peer, second.peer), &secret]);
    await_voter(&mut second);
}

#[test]
fn a_member_without_data_lets_no_stranger_in() {
    let mut cluster = Cluster::start();
    let first = &cluster.members[0].server;
    first.post("/v3/auth/user/add", r#"{"name": "root", "password": "secret"}"#);
    first.post("/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#);
    assert_eq!(first.post("/v3/auth/enable", "{}").status, 200);
    cluster.wipe(2);
    cluster.members[2].spawn_again(&["--cluster", &cluster.list]);
    cluster.members[2].server.await_log("members speak TLS here");
    cluster.members[2].server.kill();
    cluster.begin(2);
    let server = &cluster.members[2].server;
    wait_for("the rejoin", || {
        let headers = "content-type: application/json\r\n";
        let snapshot = http(&server.address, "POST", "/v3/maintenance/snapshot", headers, b"{}");
        assert!(!snapshot.is_ok_and(|response| response.body.contains("blob")));
        http(&server.address, "GET", "/readyz", "", b"")
            .is_ok_and(|response| response.status == 200)
    });
    assert!(!server.data.join("members-without-tls").exists());
}

#[test]
#[ignore = "needs time"]
fn a_member_that_waits_to_rejoin_tries_its_own_directory_again() {
    let mut cluster = Cluster::start();
    [2, 1].into_iter().for_each(|n| cluster.members[n].server.stop());
    let data = cluster.members[2].server.data.clone();
    damage_log(&data);
    cluster.begin(2);
    cluster.members[2].server.await_log("waits to rejoin");
    // The same bit changes back.
    damage_log(&data);
    await_voter(&mut cluster.members[2]);
    assert!(paths(&data, "set-aside").is_empty());
}

#[test]
fn a_format_of_another_release_is_kept() {
    let mut cluster = Cluster::start();
    cluster.members[2].server.stop();
    let data = cluster.members[2].server.data.clone();
    fs::write(data.join("records-0000000000000001"), b"TENURERF\x02\x00\xfd\xff").unwrap();
    let before = logs(&data);
    cluster.begin(2);
    let (code, log) = cluster.members[2].server.await_exit();
    assert!(code == 1 && log.contains("format 2") && logs(&data) == before, "{log}");
}

#[test]
fn a_wiped_founder_without_peers_in_its_flags_rejoins_when_they_dial_it() {
    let mut cluster = Cluster::start();
    cluster.wipe(0);
    cluster.members[0].spawn_again(&["--cluster-secret-file", &cluster.secret]);
    // On a stalled machine, the call may arrive only after it has founded a cluster.
    let address = cluster.members[1].address().to_owned();
    let is_refusing = |member: &Member| member.server.log().contains("may be a second cluster");
    wait_for("it notices", || {
        is_refusing(&cluster.members[0])
            || tenure(&address, &["status"]).out.contains("3 of 3 voters")
                && cluster.members[0].server.log().contains("A majority has agreed")
    });
}

#[test]
fn a_wiped_founder_without_the_secret_does_not_start_while_it_is_dialled() {
    let mut cluster = Cluster::start();
    cluster.wipe(0);
    // The peers dial only once a second, and may be descheduled. So repeat one of their calls.
    let (peer, mut call) = (cluster.members[0].peer.clone(), [0; 4096]);
    let listener = TcpListener::bind(&peer).unwrap();
    let bytes = listener.accept().unwrap().0.read(&mut call).unwrap();
    // Closing is not enough to free the port: a child process that another test is spawning may
    // have inherited the descriptor.
    rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).unwrap();

    cluster.members[0].spawn_again(&[]);
    wait_for("it exits", || {
        let _ = TcpStream::connect(&peer).and_then(|mut stream| stream.write_all(&call[..bytes]));
        !cluster.members[0].server.is_running()
    });
    assert!(cluster.members[0].server.log().contains("this would be a second cluster"));
}

#[test]
#[ignore = "needs time"]
fn the_newest_copy_is_kept_until_an_operator_gives_it_up() {
    let mut cluster = Cluster::start();
    let data: Vec<_> = cluster.members.iter().map(|it| it.server.data.clone()).collect();
    [1, 2].into_iter().for_each(|n| cluster.members[n].server.stop());
    for n in [1, 2] {
        fs::create_dir(data[n].with_extension("image")).unwrap();
        for file in paths(&data[n], "") {
            fs::copy(&file, data[n].with_extension("image").join(file.file_name().unwrap()))
                .unwrap();
        }
        cluster.begin(n);
    }
    cluster.members.iter_mut().for_each(await_voter);
    ok(cluster.members[0].address(), &["put", "paid", "yes"]);
    [2, 1, 0].into_iter().for_each(|n| cluster.members[n].server.stop());
    for n in [1, 2] {
        fs::remove_dir_all(&data[n]).unwrap();
        fs::rename(data[n].with_extension("image"), &data[n]).unwrap();
        cluster.begin(n);
    }
    await_voter(&mut cluster.members[1]);
    cluster.begin(0);
    cluster.members[0].server.await_log("keeps its files until you choose");
    let status = |cluster: &Cluster| tenure(cluster.members[1].address(), &["status", "--check"]);
    wait_for("the alarm", || status(&cluster).out.contains("acknowledged writes may be lost"));
    let backup = data[0].with_extension("backup");
    ok(cluster.members[0].address(), &["snapshot", "save", "--stale", backup.to_str().unwrap()]);
    assert!(
        fs::read(backup).unwrap().windows(4).any(|it| it == b"paid")
            && paths(&data[0], "set-aside").is_empty()
    );

    ok(
        cluster.members[0].address(),
        &["log", "accept-loss", "--data-dir", data[0].to_str().unwrap()],
    );
    wait_for("a healthy cluster", || status(&cluster).code == 0);
    assert_eq!(paths(&data[0], "set-aside").len(), 1);
}
