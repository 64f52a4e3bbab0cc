//! A member acts with the rights of its caller, never with its own: in Consul's catalog, in the
//! probes of health checks, and with the sessions of other protocols.

use std::net::TcpListener;

use serde_json::{Value, json};
use tenure_runtime::limits::probe_targets::{NEVER_PROBED, PROBE_HEADER};

use crate::common::{HttpResponse, Server, free_address, http, ok, wait_for};
use crate::supervise::{Process, tenure_at};
use crate::znodes::ZooKeeperClient;

/// The Consul port of a member or an agent.
struct Consul(String);

impl Consul {
    /// Starts a member with this port.
    fn start(flags: &[&str]) -> (Server, Self) {
        let mut server =
            Server::start(&[&["--consul=127.0.0.1:0", "--bcrypt-cost=4"], flags].concat());
        let address = server.logged_address("clients of Consul connect to ");
        (server, Self(address))
    }

    /// Sends a request as `user`, or without a token if that is empty.
    fn send(&self, user: &str, method: &str, path: &str, body: &Value) -> HttpResponse {
        self.send_with("", user, method, path, body)
    }

    /// Sends a request as the agent of `node` would.
    fn send_from(
        &self,
        node: &str,
        user: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> HttpResponse {
        self.send_with(&format!("x-tenure-agent: {node}\r\n"), user, method, path, body)
    }

    fn send_with(
        &self,
        headers: &str,
        user: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> HttpResponse {
        let token = if user.is_empty() {
            String::new()
        } else {
            format!("x-consul-token: {user}:secret\r\n")
        };
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let failed = |error: std::io::Error| HttpResponse { status: 0, body: error.to_string() };
        http(&self.0, method, &format!("/v1/{path}"), &(token + headers), body.as_bytes())
            .unwrap_or_else(failed)
    }

    /// Repeats a request until the cluster has a leader, and the agent has joined.
    fn must(&self, user: &str, method: &str, path: &str, body: &Value) -> Value {
        let mut result = Value::Null;
        wait_for(path, || {
            let response = self.send(user, method, path, body);
            assert!([0, 200, 500].contains(&response.status), "{path}: {response:?}");
            result = serde_json::from_str(&response.body).unwrap_or_default();
            response.status == 200
        });
        result
    }

    fn get(&self, user: &str, path: &str) -> Value {
        self.must(user, "GET", path, &Value::Null)
    }

    fn register(&self, user: &str, service: &str, id: &str, checks: Vec<Value>) {
        self.must(
            user,
            "PUT",
            "agent/service/register",
            &json!({"Name": service, "ID": id, "Checks": checks}),
        );
    }

    fn checks(&self, user: &str, service: &str) -> Vec<Value> {
        self.get(user, &format!("health/checks/{service}")).as_array().unwrap().clone()
    }
}

/// Turns access control on. Each user may use the services and nodes that begin with its name.
fn add_users(server: &Server, users: &[(&str, &str)]) {
    let call =
        |name: &str, request: Value| ok(&server.address, &["call", name, &request.to_string()]);
    call("users:add", json!({"name": "root", "password": "secret", "roles": ["root"]}));
    for (user, verbs) in users {
        ok(&server.address, &["role", "add", user]);
        ok(&server.address, &["role", "grant", user, verbs, "services", "--prefix", user]);
        call("users:add", json!({"name": user, "password": "secret", "roles": [user]}));
    }
    call("access:enable", json!({}));
}

#[test]
fn nodes_need_a_permission_and_no_reader_sees_the_secrets_of_a_check() {
    let (server, consul) = Consul::start(&["--dns=127.0.0.1:0"]);
    add_users(&server, &[("other", "read"), ("web", "read"), ("host", "read"), ("n0", "read")]);
    let definition = json!({
        "HTTP": "https://ann:secret-password@db.test/up", "Body": "secret-body",
        "Header": {"Authorization": ["secret-token"]},
    });
    let registration = json!({
        "Node": "host-1", "Address": "10.9.9.9", "NodeMeta": {"rack": "node-rack"},
        "Service": {"Service": "web", "Address": "10.1.1.1"},
        "Checks": [
            {
                "CheckID": "disk",
                "Status": "warning",
                "Output": "node-output",
                "Definition": definition,
            },
            {"CheckID": "up", "ServiceID": "web", "Status": "passing", "Definition": definition},
        ],
    });
    consul.must("root", "PUT", "catalog/register", &registration);
    let probed = json!({
        "Name": "c",
        "HTTP": "http://localhost:1/",
        "Interval": "1h",
        "Header": definition["Header"],
    });
    consul.must(
        "root",
        "PUT",
        "agent/check/register",
        &json!({"Notes": "member-notes", "Name": "m", "TTL": "1h"}),
    );
    consul.must("root", "PUT", "agent/check/register", &probed);
    consul.register("root", "web", "local", Vec::new());

    let paths = "catalog/nodes catalog/node/host-1 catalog/node-services/host-1 \
        catalog/service/web catalog/services health/state/any health/node/host-1 \
        health/service/web health/checks/web agent/checks agent/members agent/self \
        agent/health/service/name/web tenure/probes";
    let seen_by = |user: &str| {
        let get =
            json!([{"Check": {"Verb": "get", "Check": {"Node": "host-1", "CheckID": "disk"}}}]);
        let responses =
            paths.split_whitespace().map(|path| consul.send(user, "GET", path, &Value::Null));
        let all: String =
            responses.chain([consul.send(user, "PUT", "txn", &get)]).map(|it| it.body).collect();
        assert!(!all.contains("secret-"), "{user}: {all}");
        ["10.9.9.9", "node-rack", "node-output", "member-notes", "consul-version"]
            .map(|text| all.contains(text))
    };
    assert_eq!(seen_by("root"), [true; 5]);
    assert_eq!(seen_by("host"), [true, true, true, false, false]);
    assert_eq!(seen_by("n0"), [false, false, false, true, true]);
    assert_eq!((seen_by("web"), seen_by("other")), ([false; 5], [false; 5]));
    assert_eq!(consul.get("other", "catalog/nodes"), json!([]));

    // A reader of the service still learns that the node's check is not passing.
    let entry = &consul.get("web", "health/service/web")[0];
    assert_eq!([&entry["Node"]["Node"], &entry["Checks"][0]["Status"]], ["host-1", "warning"]);
    let rendered = json!({
        "HTTP": "https://db.test/up",
        "Body": "<hidden>",
        "Header": {"Authorization": ["<hidden>"]},
    });
    assert_eq!(entry["Checks"][1]["Definition"], rendered);
    // A filter cannot guess what the response does not show.
    assert_eq!(consul.get("web", "health/service/web?node-meta=rack:node-rack"), json!([]));
    assert_eq!(
        consul.get("root", "health/checks/web?filter=Definition.Body==%22secret-body%22"),
        json!([])
    );
    let as_agent =
        |user: &str| consul.send_from("host-1", user, "GET", "tenure/probes", &Value::Null).status;
    assert_eq!((as_agent("host"), as_agent("root")), (403, 200));
}

#[test]
fn no_probe_reaches_a_port_of_a_member_or_an_agent() {
    // The peer, Consul and ZooKeeper ports of two members.
    let ports = [(); 2].map(|()| [free_address(), free_address(), free_address()]);
    let cluster = format!("n0={},n1={}", ports[0][0], ports[1][0]);
    let mut members = [0, 1].map(|n| {
        let ([peer, consul, zookeeper], name) = (&ports[n], format!("n{n}"));
        let flags = ["--consul", consul, "--zookeeper", zookeeper, "--dns=127.0.0.1:0"];
        Server::spawn(
            &[&["--name", &name, "--peer-listen", peer, "--cluster", &cluster], &flags[..]]
                .concat(),
        )
    });
    members.iter_mut().for_each(Server::await_ready);
    let mut targets = ports.concat();
    for member in &mut members {
        targets.extend([member.address.clone(), member.logged_address("`consul` is served on ")]);
    }
    let (member, agent) = (Consul(ports[0][1].clone()), Consul(free_address()));
    let flags = [
        "agent",
        "--name=a",
        "--join",
        &members[0].address,
        "--consul",
        &agent.0,
        "--dns=127.0.0.1:0",
    ];
    let process = Process::start(tenure_at(&members[0].address).args(flags));
    process.await_stderr("node a is registered");
    let log = process.stderr();
    targets.extend([
        agent.0.clone(),
        log.split_once("DNS is served on ").unwrap().1.lines().next().unwrap().into(),
    ]);

    let open = TcpListener::bind("127.0.0.1:0").unwrap();
    let check = |target: &str| json!({"TCP": target, "Interval": "1s", "Timeout": "1m"});
    for (service, consul) in [("by-member", &member), ("by-agent", &agent)] {
        let spellings =
            targets.iter().flat_map(|it| [it.clone(), it.replace("127.0.0.1", "0.0.0.0")]);
        consul.register("", service, service, spellings.map(|target| check(&target)).collect());
        wait_for("all probes to be refused", || {
            let all = member.checks("", service);
            all.iter().all(|it| {
                it["Status"] == "critical" && it["Output"].as_str().unwrap().ends_with(NEVER_PROBED)
            })
        });
        let id = format!("open-{service}");
        consul.register("", &id, &id, vec![check(&open.local_addr().unwrap().to_string())]);
        wait_for("another port to be probed", || member.checks("", &id)[0]["Status"] == "passing");
    }

    // Another cluster does not know these ports, but its probes are marked.
    let (_other, other) = Consul::start(&[]);
    let urls = [&member.0, &agent.0, &members[1].address]
        .map(|address| format!("http://{address}/v1/kv/by-a-probe"));
    let put = |url| {
        json!({
            "HTTP": url,
            "Method": "PUT",
            "Body": "{}",
            "Interval": "1s",
            "Timeout": "1m",
        })
    };
    other.register("", "far", "far", urls.iter().map(put).collect());
    wait_for("the refusals", || {
        other.checks("", "far").iter().all(|it| it["Output"].as_str().unwrap().ends_with(" 403"))
    });
    let marked = format!("{PROBE_HEADER}: 1\r\n");
    assert_eq!(http(&members[0].address, "GET", "/livez", &marked, b"").unwrap().status, 200);
}

#[test]
fn hanging_probes_delay_only_their_own_user_and_a_check_that_waits_is_not_passing() {
    let (server, consul) = Consul::start(&[]);
    add_users(&server, &[("eve", "read,write"), ("web", "read,write")]);
    let [silent, open] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let url = format!("http://{}/", silent.local_addr().unwrap());
    let hanging = json!({
        "HTTP": url,
        "Interval": "1s",
        "Timeout": "1m",
        "Status": "passing",
        "FailuresBeforeCritical": 1_000,
    });
    let services =
        ["eve-1", "eve-2", "eve-3", "eve-4", "eve-5", "eve-6", "eve-7", "eve-8", "eve-9", "eve-10"];
    services.iter().for_each(|name| consul.register("eve", name, name, vec![hanging.clone(); 60]));
    wait_for("a check that could not run", || {
        let waiting = consul.get("eve", "health/state/warning");
        waiting[0]["Output"] == "the check could not run: too many other probes are running"
    });
    // If this check had to wait for a slot, it would become a warning too.
    let check = json!({
        "TCP": open.local_addr().unwrap().to_string(),
        "Interval": "1s",
        "Status": "passing",
    });
    drop(open);
    consul.register("web", "web", "web", vec![check]);
    wait_for("the failure to be noticed", || {
        let status = consul.checks("web", "web")[0]["Status"].clone();
        assert_ne!(status, "warning");
        status == "critical"
    });
}

#[test]
fn a_check_is_not_passing_if_its_probe_is_turned_off_or_forbidden() {
    for flags in [&["--no-active-checks"][..], &[]] {
        let (_server, consul) = Consul::start(flags);
        let check = json!({
            "TCP": consul.0,
            "Interval": "1s",
            "Status": "passing",
            "FailuresBeforeCritical": 1_000,
        });
        consul.register("", "web", "web", vec![check]);
        wait_for("a warning", || consul.checks("", "web")[0]["Status"] == "warning");
    }
}

#[test]
fn a_session_of_zookeeper_or_consul_cannot_be_used_through_another_protocol() {
    let (mut server, consul) =
        Consul::start(&["--zookeeper=127.0.0.1:0", "--zookeeper-max-session-timeout=10m"]);
    let zookeeper =
        ZooKeeperClient::connect(&server.logged_address("clients of ZooKeeper connect to "));
    let created = consul.must("", "PUT", "session/create", &json!({"TTL": "5m", "Checks": []}));
    let uuid = u128::from_str_radix(&created["ID"].as_str().unwrap().replace('-', ""), 16).unwrap();
    for id in [zookeeper.session as u128, uuid >> 65] {
        let post = |path: &str, body: Value| server.post(path, body.to_string());
        let remaining_ms = || {
            let found: Value =
                serde_json::from_str(&post("/v1/sessions:get", json!({"id": id.to_string()})).body)
                    .unwrap();
            found["session"]["remaining_ms"]
                .as_str()
                .expect("the session lives")
                .parse::<u64>()
                .unwrap()
        };
        wait_for("a part of the TTL to pass", || remaining_ms() < 598_000);
        let (before, lease) = (remaining_ms(), json!({"ID": id.to_string()}));
        assert!(post("/v3/lease/revoke", lease.clone()).body.contains("lease not found"));
        assert!(
            post("/v3/kv/put", json!({"key": "YQ==", "lease": lease["ID"]}))
                .body
                .contains("lease not found")
        );
        assert!(post("/v3/lease/timetolive", lease.clone()).body.contains(r#""TTL":"-1""#));
        assert_eq!(post("/v3/lease/keepalive", lease).status, 200);
        let renewal = post("/v1/sessions:renew", json!({"sessions": [{"id": id.to_string()}]}));
        assert!(renewal.body.contains("SESSION_EXPIRED"), "{renewal:?}");
        // A session's id is the first 63 bits of its UUID.
        let hex = format!("{:032x}", id << 65);
        let forged = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
        assert_eq!(
            consul.send("", "PUT", &format!("session/renew/{forged}"), &Value::Null).status,
            404
        );
        consul.must("", "PUT", &format!("session/destroy/{forged}"), &Value::Null);
        assert!(remaining_ms() <= before, "the session was renewed");
    }
}

#[test]
#[ignore = "needs time"]
fn a_permission_for_a_node_does_not_move_or_remove_its_services() {
    let (server, consul) = Consul::start(&[]);
    add_users(&server, &[("host", "write")]);
    let agent =
        |address: &str, ms: u32| json!({"Node": "host-1", "Address": address, "LeaveAfterMs": ms});
    consul.must("root", "PUT", "tenure/attach", &agent("10.0.0.1", 3_600_000));
    assert_eq!(
        consul
            .send_from("host-1", "root", "PUT", "agent/service/register", &json!({"Name": "db"}))
            .status,
        200
    );
    let attach =
        |address, ms| consul.send("host", "PUT", "tenure/attach", &agent(address, ms)).status;
    assert_eq!(attach("10.0.0.1", 1), 403);
    wait_for("the agent to be away", || {
        consul.get("root", "health/service/db?passing") == json!([])
    });
    assert_eq!([attach("10.6.6.6", 3_600_000), attach("10.0.0.1", 3_600_000)], [403, 200]);
}

#[test]
fn an_agent_cannot_block_the_probes_of_services_that_it_may_not_write() {
    let (server, consul) = Consul::start(&[]);
    add_users(&server, &[("eve", "write"), ("web", "read,write")]);
    let web = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = web.local_addr().unwrap();
    let agent = json!({"Node": "eve", "Address": "10.0.0.9", "ConsulPort": address.port()});
    consul.must("eve", "PUT", "tenure/attach", &agent);
    consul.register(
        "web",
        "web",
        "web",
        vec![json!({"TCP": address.to_string(), "Interval": "1s", "Timeout": "1m"})],
    );
    wait_for("the probe to pass", || {
        let check = &consul.checks("web", "web")[0];
        assert!(!check["Output"].as_str().unwrap().contains(NEVER_PROBED));
        check["Status"] == "passing"
    });
}

#[test]
fn the_filters_of_events_match_only_services_that_the_reader_may_see() {
    let (server, consul) = Consul::start(&[]);
    ok(&server.address, &["role", "add", "events"]);
    ok(&server.address, &["role", "grant", "events", "read", "keys", "--prefix", "e"]);
    ok(
        &server.address,
        &["call", "users:add", r#"{"name": "eve", "password": "secret", "roles": ["events"]}"#],
    );
    add_users(&server, &[]);
    consul.register("root", "vault", "vault", Vec::new());
    consul.must("root", "PUT", "event/fire/e?service=vault", &Value::Null);
    consul.must("root", "PUT", "event/fire/e", &Value::Null);
    assert_eq!(
        ["root", "eve"].map(|user| consul.get(user, "event/list").as_array().unwrap().len()),
        [2, 1]
    );
}

#[test]
fn an_external_node_and_its_checks_need_a_permission_on_every_path() {
    let (server, consul) = Consul::start(&[]);
    add_users(&server, &[("eve", "read,write")]);
    let node = json!({
        "Node": "vault",
        "Address": "10.9.9.9",
        "Check": {"CheckID": "disk", "Status": "passing"},
    });
    consul.must("root", "PUT", "catalog/register", &node);
    let set = json!([{"Service": {"Verb": "set", "Node": "vault", "Service": {"Service": "eve"}}}]);
    let responses = [
        consul.send("eve", "PUT", "txn", &set),
        consul.send_from("vault", "eve", "PUT", "agent/service/register", &json!({"Name": "eve"})),
        consul.send(
            "eve",
            "PUT",
            "session/create",
            &json!({"Node": "vault", "NodeChecks": ["disk"]}),
        ),
    ];
    assert!(responses.iter().all(|it| it.status == 403), "{responses:?}");
}
