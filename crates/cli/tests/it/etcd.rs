//! Members that are started with etcd's flags.

use std::fs;
use std::process::Command;

use crate::common::{
    Server, TENURE, free_address, http, isolated, json, ok, run, run_to_exit, tenure, wait_for,
};

struct Member {
    name: &'static str,
    peer: String,
    server: Server,
}

/// The flags that scripts for etcd usually pass to a member.
fn flags(name: &str, client: &str, peer: &str, cluster: &str, state: &str) -> Vec<String> {
    vec![
        format!("--name={name}"),
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster={cluster}"),
        format!("--initial-cluster-state={state}"),
        "--initial-cluster-token=tests".to_owned(),
        // The same election timeout as `STABLE_LEADER`.
        "--election-timeout=5000".to_owned(),
        // Disabling this check allows adding members immediately.
        "--strict-reconfig-check=false".to_owned(),
    ]
}

fn cluster_of(members: &[(&'static str, String)]) -> String {
    members.iter().map(|(name, peer)| format!("{name}=http://{peer}")).collect::<Vec<_>>().join(",")
}

impl Member {
    fn begin(name: &'static str, peer: &str, cluster: &str, state: &str) -> Self {
        let client = free_address();
        let flags = flags(name, &client, peer, cluster, state);
        Self { name, peer: peer.to_owned(), server: Server::spawn_as_etcd(&client, &flags) }
    }

    fn address(&self) -> &str {
        &self.server.address
    }
}

#[test]
fn a_cluster_grows_like_an_etcd_cluster() {
    let mut named: Vec<(&str, String)> =
        ["infra0", "infra1", "infra2"].map(|name| (name, free_address())).into();
    let cluster = cluster_of(&named);
    let mut members: Vec<Member> =
        named.iter().map(|(name, peer)| Member::begin(name, peer, &cluster, "new")).collect();
    for member in &mut members {
        member.server.await_ready();
        member.server.await_log("ready to serve client requests");
    }
    ok(members[0].address(), &["put", "k", "v"]);

    // Send the same request as `etcdctl member add`.
    let peer = free_address();
    let added = members[0]
        .server
        .post("/v3/cluster/member/add", format!("{{\"peerURLs\": [\"http://{peer}\"]}}"));
    assert_eq!(added.status, 200, "{added:?}");
    named.push(("infra3", peer.clone()));
    let cluster = cluster_of(&named);
    let mut fourth = Member::begin("infra3", &peer, &cluster, "existing");
    fourth.server.await_ready();
    assert_eq!(ok(fourth.address(), &["get", "k"]), "v");
    let voters = || {
        let all = json(members[0].address(), &["member", "list"])["members"].clone();
        all.as_array().unwrap().iter().filter(|member| member["role"] == "VOTER").count()
    };
    wait_for("four voters", || voters() == 4);
    // etcd reads these flags at the first start only.
    fourth.server.stop();
    let client = fourth.address().to_owned();
    fourth.server.spawn_as_etcd_again(&flags(
        fourth.name,
        &client,
        &fourth.peer,
        &cluster,
        "existing",
    ));
    fourth.server.await_ready();

    public_dashboards_and_alerts_have_their_metrics(&members);
}

/// As in etcd, the cluster health check before a member removal is on by default.
#[test]
#[ignore = "needs time"]
fn a_frozen_member_is_not_healthy() {
    let named: Vec<(&str, String)> =
        ["infra0", "infra1", "infra2"].map(|name| (name, free_address())).into();
    let cluster = cluster_of(&named);
    let begin = |(name, peer): &(&str, String)| {
        let client = free_address();
        let mut flags = flags(name, &client, peer, &cluster, "new");
        flags.retain(|flag| !flag.starts_with("--strict-reconfig-check"));
        Server::spawn_as_etcd(&client, &flags)
    };
    let mut servers: Vec<Server> = named.iter().map(begin).collect();
    servers.iter_mut().for_each(Server::await_ready);
    let address = servers[0].address.clone();
    ok(&address, &["put", "k", "v"]);
    servers[2].freeze();
    wait_for("the silence to be noticed", || {
        tenure(&address, &["status"]).out.contains("infra2 is down")
    });
    // The frozen member may have been the leader.
    servers[0].await_ready();
    let first = &servers[0];
    let members = json(&first.address, &["member", "list"])["members"].clone();
    let remove = |name: &str| {
        let member =
            members.as_array().unwrap().iter().find(|member| member["name"] == name).unwrap();
        first.post("/v3/cluster/member/remove", format!("{{\"ID\": {}}}", member["id"]))
    };
    let refused = remove("infra1");
    assert!(refused.status == 503 && refused.body.contains("unhealthy cluster"), "{refused:?}");
    assert_eq!(remove("infra2").status, 200);
}

/// The metrics that etcd's `contrib/mixin` and Grafana's dashboard 3070 use: the name, the kind,
/// and the labels that they select or sum by.
const DASHBOARDS: &[(&str, &str, &[&str])] = &[
    ("etcd_server_has_leader", "gauge", &[]),
    ("etcd_server_leader_changes_seen_total", "counter", &[]),
    ("etcd_server_proposals_failed_total", "counter", &[]),
    ("etcd_server_proposals_pending", "gauge", &[]),
    ("etcd_server_proposals_committed_total", "gauge", &[]),
    ("etcd_server_proposals_applied_total", "gauge", &[]),
    ("etcd_server_quota_backend_bytes", "gauge", &[]),
    ("etcd_mvcc_db_total_size_in_bytes", "gauge", &[]),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge", &[]),
    ("etcd_disk_wal_fsync_duration_seconds", "histogram", &[]),
    ("etcd_network_client_grpc_received_bytes_total", "counter", &[]),
    ("etcd_network_client_grpc_sent_bytes_total", "counter", &[]),
    ("etcd_network_peer_received_bytes_total", "counter", &["From"]),
    ("etcd_network_peer_sent_bytes_total", "counter", &["To"]),
    ("etcd_network_peer_sent_failures_total", "counter", &["To"]),
    ("etcd_network_peer_round_trip_time_seconds", "histogram", &["To"]),
    ("grpc_server_started_total", "counter", &["grpc_method", "grpc_service", "grpc_type"]),
    (
        "grpc_server_handled_total",
        "counter",
        &["grpc_code", "grpc_method", "grpc_service", "grpc_type"],
    ),
    ("grpc_server_handling_seconds", "histogram", &["grpc_method", "grpc_service", "grpc_type"]),
    ("process_resident_memory_bytes", "gauge", &[]),
];

/// The dashboards also use `etcd_disk_backend_commit_duration_seconds`, which Tenure does not have.
/// COMPAT.md explains why.
fn public_dashboards_and_alerts_have_their_metrics(members: &[Member]) {
    // Some metrics exist only on the leader, and only after the first response to a heartbeat.
    let all =
        || members.iter().map(|member| member.server.get("/metrics").body).collect::<String>();
    wait_for("the round-trip time of a heartbeat", || {
        all().contains("etcd_network_peer_round_trip_time")
    });
    let pages = all();
    for (name, kind, labels) in DASHBOARDS {
        assert!(pages.contains(&format!("# TYPE {name} {kind}\n")), "{name} is a {kind}");
        let sample =
            if *kind == "histogram" { format!("{name}_bucket") } else { (*name).to_owned() };
        let lines: Vec<&str> = pages
            .lines()
            .filter(|line| line.split(['{', ' ']).next() == Some(sample.as_str()))
            .collect();
        assert!(!lines.is_empty(), "{name}");
        let wanted = labels.iter().chain((*kind == "histogram").then_some(&"le"));
        for label in wanted {
            assert!(
                lines.iter().all(|line| line.contains(&format!("{label}=\""))),
                "{label} in {lines:?}"
            );
        }
        for line in lines {
            let value = line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
            assert!(value.is_some_and(|value| value >= 0.0), "{line}");
        }
    }
    // The dashboard computes the number of open streams as started minus handled, so both metrics
    // must exist.
    for service in ["Watch", "Lease"] {
        for name in ["started", "handled"] {
            let labels =
                format!("grpc_service=\"etcdserverpb.{service}\",grpc_type=\"bidi_stream\"");
            let found = pages.lines().any(|l| {
                l.starts_with(&format!("grpc_server_{name}_total")) && l.contains(&labels)
            });
            assert!(found, "{name} {service}");
        }
    }
    // The metrics must reflect this member's actual state. They are up to a second old.
    let value = |name: &str| {
        let pages = all();
        let line = pages
            .lines()
            .find(|line| line.split(' ').next() == Some(name))
            .unwrap_or_else(|| panic!("{name}"));
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    assert_eq!(value("etcd_server_quota_backend_bytes"), f64::from(1_u32 << 31));
    assert!(value("etcd_mvcc_db_total_size_in_bytes") < 1e6);
    wait_for("what was committed", || value("etcd_server_proposals_committed_total") > 3.0);
}

#[test]
fn several_ports_and_one_for_metrics() {
    let [client, more, metrics, peer] = std::array::from_fn(|_| free_address());
    let flags = [
        format!("--listen-client-urls=http://{client},http://{more}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-metrics-urls=http://{metrics}"),
        format!("--listen-peer-urls=http://{peer}"),
    ];
    let mut server = Server::spawn_as_etcd(&client, &flags);
    server.await_ready();
    ok(&client, &["put", "k", "v"]);
    assert_eq!(ok(&more, &["get", "k"]), "v");
    let page = http(&metrics, "GET", "/metrics", "", b"").unwrap().body;
    let is_counted =
        |line: &str| line.starts_with("grpc_server_started_total") && !line.ends_with(" 0");
    assert!(page.lines().any(is_counted), "the calls of the other ports");
    assert_eq!(http(&metrics, "GET", "/health", "", b"").unwrap().status, 200);
    let call = http(
        &metrics,
        "POST",
        "/v3/kv/range",
        "content-type: application/json\r\n",
        b"{\"key\":\"aw==\"}",
    );
    assert_ne!(call.unwrap().status, 200, "no data on the port for metrics");
    server.stop();
}

#[test]
fn a_first_url_on_loopback_does_not_allow_plain_text_on_the_others() {
    let [local, public, peer] = std::array::from_fn(|_| free_address());
    let port = public.rsplit(':').next().unwrap();
    let flags = [
        format!("--listen-client-urls=http://{local},https://0.0.0.0:{port}"),
        format!("--advertise-client-urls=http://{local}"),
        format!("--listen-peer-urls=https://{peer}"),
        "--peer-auto-tls".to_owned(),
        "--auto-tls".to_owned(),
    ];
    let mut server = Server::spawn_as_etcd(&local, &flags);
    server.await_ready();
    ok(&local, &["put", "k", "v"]);
    let read = http(&public, "GET", "/v1/keys/k", "", b"").unwrap();
    assert!(read.body.contains("takes only TLS"), "{}", read.body);
}

#[test]
fn a_full_quota_raises_the_alarm_until_space_is_freed() {
    let client = free_address();
    let flags = [
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{}", free_address()),
        "--quota-backend-bytes=100000".to_owned(),
    ];
    let mut server = Server::spawn_as_etcd(&client, &flags);
    server.await_ready();
    // Writes the key "k" with a value of 4 KiB.
    let put = || {
        server.post(
            "/v3/kv/put",
            format!("{{\"key\":\"aw==\",\"value\":\"{}\"}}", "AAAA".repeat(1365)),
        )
    };
    let alarms = || server.post("/v3/maintenance/alarm", "{}").body;
    assert!(!alarms().contains("NOSPACE"));
    let full = (0..100)
        .map(|_| put())
        .find(|response| response.status != 200)
        .expect("the quota is reached");
    assert!(full.body.contains("database space exceeded"), "{full:?}");
    wait_for("the alarm", || {
        put();
        alarms().contains("NOSPACE")
    });
    let header = server.post("/v3/kv/range", "{\"key\":\"aw==\"}").body;
    let revision =
        header.split("\"revision\":\"").nth(1).unwrap().split('"').next().unwrap().to_owned();
    server.post("/v3/kv/compaction", format!("{{\"revision\":\"{revision}\",\"physical\":true}}"));
    wait_for("free space", || put().status == 200);
    wait_for("the end of the alarm", || !alarms().contains("NOSPACE"));
}

#[test]
fn unsupported_flags_are_refused_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let refused = |flags: &[&str], variable: (&str, &str)| {
        let mut command = Command::new(TENURE);
        run_to_exit(
            command
                .arg("etcd")
                .args(flags)
                .env(variable.0, variable.1)
                .current_dir(directory.path()),
        )
    };
    for (flags, expected) in [
        (&["--force-new-cluster"][..], "`tenure backup save FILE --stale`"),
        (&["--nmae=a"], "etcd 3.7 has no flag --nmae"),
        (&["--config-file=nowhere.yml"], "nowhere.yml"),
    ] {
        let (code, text) = refused(flags, ("X", "y"));
        assert!(code == 64 && text.contains(expected), "{code} {text}");
    }
    let (code, text) = refused(&["--name=a"], ("ETCD_NAME", "b"));
    assert!(code == 64 && text.contains("--name and ETCD_NAME are both set"), "{text}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "nothing was made");

    // Under the name `etcd`, `--version` prints the `etcd Version:` line that tools search for.
    let link = directory.path().join("etcd");
    std::os::unix::fs::symlink(TENURE, &link).unwrap();
    let version = run(isolated(Command::new(link).arg("--version")), "").stdout;
    assert!(String::from_utf8_lossy(&version).starts_with("etcd Version: 3.7."));
}
