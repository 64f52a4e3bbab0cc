//! The health of a cluster of real processes: the first line of `tenure status`, its exit code, the
//! metrics and `mntr` agree, and no problem fails a probe.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use crate::common::{NO_FSYNC, Server, http, json, metric, ok, tenure, wait_for};
use crate::members::stable_three;

const ZOOKEEPER: &str = "--zookeeper=127.0.0.1:0";
const ZOOKEEPER_LINE: &str = "clients of ZooKeeper connect to ";

/// Waits until the first line contains `text`, and the exit code and the metric are as given.
/// Returns the whole output.
fn await_health(address: &str, text: &str, code: i32, level: f64) -> String {
    let mut all = String::new();
    wait_for(text, || {
        let output = tenure(address, &["status", "--check"]);
        all = output.out;
        all.lines().next().is_some_and(|line| line.contains(text))
            && output.code == code
            && metric(address, "tenure_health_level ") == level
    });
    assert_eq!(tenure(address, &["status"]).code, 0, "without `--check`, a majority is enough");
    all
}

pub(crate) fn four_letter_word(address: &str, word: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(word.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
#[ignore = "needs time"]
fn a_frozen_follower_counts_nowhere() {
    let (mut members, _) = stable_three(&[NO_FSYNC, ZOOKEEPER]);
    for member in &members {
        await_health(member.address(), ": healthy, 3 of 3 voters up", 0, 0.0);
    }
    members.sort_by_cached_key(|member| metric(member.address(), "etcd_server_is_leader ") == 0.0);
    let zookeeper = members[0].server.logged_address(ZOOKEEPER_LINE);
    wait_for("two synced followers", || {
        four_letter_word(&zookeeper, "mntr").contains("zk_synced_followers\t2\n")
    });
    members[2].server.freeze();
    let line = format!(
        "DEGRADED: {} is down, and losing ONE MORE voter stops the cluster",
        members[2].name
    );
    for member in &members[..2] {
        await_health(member.address(), &line, 22, 2.0);
        wait_for("the metric", || {
            metric(member.address(), "tenure_health_problems{kind=\"DOWN\"} ") == 1.0
        });
        assert_eq!(metric(member.address(), "tenure_tolerated_failures "), 0.0);
    }
    wait_for("one synced follower", || {
        four_letter_word(&zookeeper, "mntr").contains("zk_synced_followers\t1\n")
    });
    members[2].server.thaw();
    await_health(members[1].address(), ": healthy, 3 of 3 voters up", 0, 0.0);
}

#[test]
fn an_expiring_certificate_is_a_warning_that_fails_no_probe() {
    let directory = tempfile::tempdir().unwrap();
    let [cert, key] =
        ["cert", "key"].map(|name| directory.path().join(name).to_str().unwrap().to_owned());
    let pair = KeyPair::generate().unwrap();
    fs::write(&key, pair.serialize_pem()).unwrap();
    fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let expire_in = |year| {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.not_after = date_time_ymd(year, 1, 1);
        fs::write(&cert, params.self_signed(&pair).unwrap().pem()).unwrap();
    };
    expire_in(2100);
    let files = ["--peer-cert", &cert, "--peer-key", &key, "--peer-ca", &cert];
    let mut server = Server::start(
        &[&files[..], &[NO_FSYNC, ZOOKEEPER, "--cert-expiry-warning=30000d"]].concat(),
    );
    let output =
        await_health(&server.address, ": WARNING: expiring certificate at n0; 1 of 1", 22, 1.0);
    let alarm = format!("ALARM at n0: the certificate in {cert} expires at 2100-01-01");
    assert_eq!(output.matches(&alarm).count(), 1, "{output}");
    let zookeeper = server.logged_address(ZOOKEEPER_LINE);
    assert!(four_letter_word(&zookeeper, "mntr").contains("zk_health_level\t1\n"));
    assert_eq!(four_letter_word(&zookeeper, "ruok"), "imok");
    // A probe rightly fails while the process stalls. The alarm stays, so waiting hides nothing.
    for probe in ["/readyz", "/livez", "/health"] {
        wait_for(probe, || server.get(probe).status == 200);
    }
    expire_in(2001);
    await_health(&server.address, ": DEGRADED: expired certificate at n0", 22, 2.0);
    server.await_ready();
    expire_in(4000);
    await_health(&server.address, ": healthy, ", 0, 0.0);
}

#[test]
fn a_full_disk_at_the_leader_is_unavailable() {
    let mut server = Server::start(&[NO_FSYNC, "--disk-reserve=1000000GiB"]);
    await_health(&server.address, ": WRITES REFUSED: full disk at n0", 69, 3.0);
    server.await_ready();
}

#[test]
fn a_cluster_that_refuses_a_write_for_lack_of_memory_is_not_healthy() {
    let mut server =
        Server::start(&[NO_FSYNC, "--memory-hard-limit=2MiB", "--memory-soft-limit=1MiB"]);
    let body = format!(r#"{{"value": "{}"}}"#, "x".repeat(20_000));
    let put = |n| {
        http(&server.address, "PUT", &format!("/v1/kv/{n}"), "", body.as_bytes()).unwrap().status
    };
    assert_eq!((0..1_000).map(put).find(|status| *status != 200), Some(507));
    let output = tenure(&server.address, &["status", "--check"]);
    assert!([22, 69].contains(&output.code), "{output:?}");
    assert!(output.out.lines().next().unwrap().contains(": the memory is full"), "{output:?}");
    assert!(
        output.out.contains("ALARM: the memory") && output.out.contains("--memory-hard-limit"),
        "{output:?}"
    );
    wait_for("the metric", || metric(&server.address, "tenure_health_level ") >= 2.0);
    server.await_ready();
}

#[test]
fn unknown_outcomes_and_requests_of_consul_are_counted() {
    let mut server = Server::start(&["--consul=127.0.0.1:0"]);
    let consul = server.logged_address("clients of Consul connect to ");
    assert_eq!(http(&consul, "GET", "/v1/kv/none", "", b"").unwrap().status, 404);
    assert_eq!(metric(&server.address, "tenure_consul_requests_total{code=\"4xx\"} "), 1.0);
    let begun = json(
        &server.address,
        &["call", "idempotency:begin", r#"{"key": "k", "attempt_ttl_ms": 600000}"#],
    );
    let unknown =
        format!(r#"{{"key": "k", "attempt": {}, "unknown": true}}"#, begun["granted"]["attempt"]);
    ok(&server.address, &["call", "idempotency:fail", &unknown]);
    wait_for("an undecided record", || {
        metric(&server.address, "tenure_idempotency_undecided ") == 1.0
    });
    assert_eq!(metric(&server.address, "tenure_idempotency_blocking "), 1.0);
    ok(&server.address, &["once", "reconcile", "k", "release"]);
    wait_for("no undecided record", || {
        metric(&server.address, "tenure_idempotency_undecided ") == 0.0
    });
}
