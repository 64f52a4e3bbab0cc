//! What operators see of ZooKeeper clients: their znodes in the native API, and `tenure status`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::common::{CommandOutput, LIMIT, Server, json, ok, tenure, wait_for};
use crate::supervise::{Process, tenure_at};

const EPHEMERAL: i32 = 1;
const SEQUENTIAL: i32 = 2;
/// Permissions, scheme and id.
type Acl<'a> = (i32, &'a str, &'a str);
const OPEN: Acl<'_> = (31, "world", "anyone");
const SECRET: Acl<'_> = (31, "digest", "super:D/InIHSb7yEEbrWz8b9l71RjZJU=");

/// A minimal ZooKeeper client that can create and watch znodes.
pub(crate) struct ZooKeeperClient {
    stream: TcpStream,
    pub(crate) timeout_ms: i32,
    pub(crate) session: i64,
    secret: [u8; 16],
    /// The highest zxid in a response.
    pub(crate) seen: i64,
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as i32).to_be_bytes(), bytes].concat()
}

fn int(bytes: &[u8], at: usize) -> i32 {
    i32::from_be_bytes(bytes[at..at + 4].try_into().unwrap())
}

impl ZooKeeperClient {
    /// Connects with a requested session timeout of ten minutes. Returns `None` if the member
    /// closes the connection.
    pub(crate) fn try_connect(address: &str) -> Option<Self> {
        Self::handshake(address, 0, 0, [0; 16])
    }

    /// Continues this session on a new connection, whose `session` is zero if it has expired.
    pub(crate) fn resume(&self, address: &str) -> Self {
        Self::handshake(address, self.seen, self.session, self.secret).expect("the member responds")
    }

    fn handshake(address: &str, seen: i64, session: i64, secret: [u8; 16]) -> Option<Self> {
        let stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let mut client = Self { stream, timeout_ms: 0, session, secret, seen };
        let (seen, session) = (seen.to_be_bytes(), session.to_be_bytes());
        let hello =
            [&[0; 4][..], &seen, &600_000_i32.to_be_bytes(), &session, &sized(&secret), &[0]]
                .concat();
        client.stream.write_all(&sized(&hello)).ok()?;
        let response = client.frame()?;
        (client.timeout_ms, client.session) =
            (int(&response, 4), i64::from_be_bytes(response[8..16].try_into().unwrap()));
        client.secret = response[20..36].try_into().unwrap();
        Some(client)
    }

    pub(crate) fn connect(address: &str) -> Self {
        let mut client = None;
        wait_for("a session", || {
            client = Self::try_connect(address);
            client.is_some()
        });
        client.unwrap()
    }

    fn frame(&mut self) -> Option<Vec<u8>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).ok()?;
        let mut frame =
            vec![0; usize::try_from(int(&length, 0)).ok().filter(|length| *length < 8 << 20)?];
        self.stream.read_exact(&mut frame).ok().map(|()| frame)
    }

    fn send(&mut self, kind: i32, body: &[u8]) {
        self.stream
            .write_all(&sized(&[&1_i32.to_be_bytes(), &kind.to_be_bytes(), body].concat()))
            .unwrap();
    }

    /// The error code of the next response.
    fn code(&mut self) -> i32 {
        int(&self.response(), 12)
    }

    fn response(&mut self) -> Vec<u8> {
        let frame = self.frame().expect("the connection is open");
        self.seen = self.seen.max(i64::from_be_bytes(frame[4..12].try_into().unwrap()));
        frame
    }

    /// Returns the path of the new znode.
    pub(crate) fn create_ephemeral_sequential(&mut self, prefix: &str) -> String {
        self.send_create(prefix, b"", OPEN, EPHEMERAL | SEQUENTIAL);
        let response = self.response();
        assert_eq!(int(&response, 12), 0, "{prefix}");
        String::from_utf8(response[20..].to_vec()).unwrap()
    }

    /// Sets a data watch again, as of the zxid `seen`. Returns whether it fires at once.
    pub(crate) fn misses_change(&mut self, path: &str, seen: i64) -> bool {
        self.send(
            101,
            &[&seen.to_be_bytes()[..], &1_i32.to_be_bytes(), &sized(path.as_bytes()), &[0; 8]]
                .concat(),
        );
        let is_event = int(&self.response(), 0) == -1;
        if is_event {
            assert_eq!(self.code(), 0);
        }
        is_event
    }

    fn send_create(&mut self, path: &str, data: &[u8], (perms, scheme, id): Acl<'_>, flags: i32) {
        let acl = [
            &1_i32.to_be_bytes()[..],
            &perms.to_be_bytes(),
            &sized(scheme.as_bytes()),
            &sized(id.as_bytes()),
        ];
        self.send(
            1,
            &[sized(path.as_bytes()), sized(data), acl.concat(), flags.to_be_bytes().into()]
                .concat(),
        );
    }

    pub(crate) fn create(&mut self, path: &str, data: &[u8]) -> i32 {
        self.send_create(path, data, OPEN, 0);
        self.code()
    }

    fn create_all(&mut self, paths: &[impl AsRef<str>], data: &[u8], acl: Acl<'_>, flags: i32) {
        for paths in paths.chunks(500) {
            paths.iter().for_each(|path| self.send_create(path.as_ref(), data, acl, flags));
            paths.iter().for_each(|path| assert_eq!(self.code(), 0, "{}", path.as_ref()));
        }
    }

    /// Checks whether a znode exists, and sets a watch on it.
    pub(crate) fn exists(&mut self, path: &str) -> bool {
        self.send(3, &[sized(path.as_bytes()), vec![1]].concat());
        self.code() == 0
    }
}

/// A server, a ZooKeeper client of it, and the address of that port.
pub(crate) fn start() -> (Server, ZooKeeperClient, String) {
    let mut server = Server::start(&[
        "--zookeeper=127.0.0.1:0",
        "--zookeeper-max-session-timeout=10m",
        "--bcrypt-cost=4",
    ]);
    let address = server.logged_address("clients of ZooKeeper connect to ");
    (server, ZooKeeperClient::connect(&address), address)
}

fn call(server: &Server, name: &str, request: Value) -> Value {
    json(&server.address, &["call", name, &request.to_string()])
}

fn paths(list: &Value) -> Vec<String> {
    list["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["path"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn a_long_list_of_children_is_read_and_deleted_in_pieces() {
    let (server, mut client, _) = start();
    // `-` sorts before `/`, so the znodes below `a` come between its siblings.
    let mut children: Vec<String> = ["/big/a", "/big/a-b", "/big/a0"].map(str::to_owned).into();
    children.extend((0..2_100).map(|n| format!("/big/n{n:04}")));
    client.create_all(&["/big", "/big-2", "/big0"], b"", OPEN, 0);
    client.create_all(&children, b"x", OPEN, 0);
    client.create_all(&["/big/a/x", "/big/a/x/y", "/big/a-b/x", "/big/n0999/x"], b"", OPEN, 0);
    let page = |after: &Value, limit: u32| {
        call(&server, "nodes", json!({"path": "/big", "after": after, "limit": limit}))
    };
    assert_eq!(paths(&page(&json!("a"), 2)), ["/big/a-b", "/big/a0"]);
    let (mut listed, mut after) = (Vec::new(), json!(""));
    for expected in [1_000, 1_000, 103] {
        let page = page(&after, 1_000);
        assert_eq!(paths(&page).len(), expected);
        listed.extend(paths(&page));
        after = page["next"].clone();
    }
    assert_eq!((listed, after), (children, json!("")));

    let refused = server.post("/v1/nodes:delete", r#"{"path": "/big"}"#);
    assert!(refused.status == 412 && refused.body.contains("`recursive`"), "{refused:?}");
    assert!(client.exists("/big/a/x/y"));
    for (deleted, more) in [("1000", true), ("1000", true), ("108", false), ("0", false)] {
        let reply = call(&server, "nodes:delete", json!({"path": "/big", "recursive": true}));
        assert_eq!((&reply["deleted"], &reply["more"]), (&json!(deleted), &json!(more)));
    }
    let event = client.frame().unwrap();
    assert!(int(&event, 16) == 2 && event.ends_with(b"/big/a/x/y"), "{event:?}");
    assert_eq!(paths(&call(&server, "nodes", json!({}))), ["/big-2", "/big0", "/zookeeper"]);
    assert_eq!(call(&server, "nodes:get", json!({"path": "/"}))["node"]["children"], 3);

    // A recursive delete removes fewer znodes per call if they are large.
    client.create_all(
        &["/big0/1", "/big0/2", "/big0/3", "/big0/4", "/big0/5"],
        &vec![7; (1 << 20) - 100],
        OPEN,
        0,
    );
    assert_eq!(
        call(&server, "nodes:delete", json!({"path": "/big0", "recursive": true}))["deleted"],
        "4"
    );
}

#[test]
fn status_and_sessions_show_the_clients_of_zookeeper() {
    let (mut server, mut client, address) = start();
    let at = &server.address.clone();
    client.create_all(&["/leader"], b"web-1", OPEN, EPHEMERAL);
    assert!(client.exists("/leader") && !client.exists("/other"));
    let session = client.session.to_string();
    let node: Value = serde_json::from_str(&server.get("/v1/nodes/leader").body).unwrap();
    let node = &node["node"];
    assert_eq!(
        [&node["data"], &node["size"], &node["acl"][0], &node["session"]],
        ["web-1", "5", "world:anyone:cdrwa", &session]
    );
    let owned =
        &call(&server, "sessions:get", json!({"id": session, "owned": true}))["session"]["owned"];
    assert_eq!(
        *owned,
        json!([{"kind": "ZNODE", "name": "/leader", "token": node["create_revision"]}])
    );
    let has_row = |row: &str| {
        ok(at, &["status"])
            .lines()
            .any(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") == row)
    };
    wait_for("the counts in the status", || has_row(&format!("n0 {address} 1 2 5")));
    server.stop();
    server.start_again(&[]);
    wait_for("the status without the port", || has_row("n0 no port 0 0 5"));
    let unused = Server::start(&[]);
    assert!(!ok(&unused.address, &["status"]).contains("ZOOKEEPER"));
}

#[test]
fn an_acl_applies_to_the_native_api_unless_the_caller_manages_the_znode() {
    let (server, mut client, _) = start();
    let at = &server.address;
    client.create_all(&["/app", "/app/open", "/other"], b"public", OPEN, 0);
    // Every client may create children here, but not read or delete them.
    client.create_all(&["/app/locked", "/lost"], b"hidden", (4, "world", "anyone"), 0);
    client.create_all(&["/app/locked/key", "/lost/key"], b"hidden", SECRET, 0);
    let password = server.directory.path().join("password");
    std::fs::write(&password, "secret").unwrap();
    let password = password.to_str().unwrap();
    let ask = |user: &str, name: &str, request: Value| {
        let login =
            if user.is_empty() { &[][..] } else { &["--user", user, "--password-file", password] };
        tenure(at, &[&["call", name, &request.to_string()], login].concat())
    };
    let denied = |said: CommandOutput, reason: &str| {
        assert!(said.code != 0 && said.err.contains(reason), "{reason}: {said:?}")
    };
    let acl_holds = |user: &str| {
        let list: Value =
            serde_json::from_str(&ask(user, "nodes", json!({"path": "/app"})).out).unwrap();
        let [locked, open] = [0, 1].map(|at| &list["nodes"][at]);
        assert!(
            locked["protected"] == true && locked["size"].is_null() && open["size"] == "6",
            "{list}"
        );
        denied(ask(user, "nodes:get", json!({"path": "/app/locked/key"})), "an ACL protects");
        denied(ask(user, "nodes", json!({"path": "/app/locked"})), "an ACL protects");
        denied(
            ask(user, "nodes:delete", json!({"path": "/app/locked", "recursive": true})),
            "an ACL protects",
        );
    };
    acl_holds("");
    // The refusal also undoes the earlier deletions of the same call.
    denied(ask("", "nodes:delete", json!({"path": "/app", "recursive": true})), "an ACL protects");
    assert!(ask("", "nodes:get", json!({"path": "/app/open"})).out.contains("public"));
    let unlocked = call(
        &server,
        "nodes:delete",
        json!({"path": "/lost", "recursive": true, "ignore_acl": true}),
    );
    assert_eq!(unlocked["deleted"], "2");

    for (user, verbs) in [("dev", "read,write"), ("ops", "all")] {
        ok(at, &["role", "add", user]);
        ok(at, &["role", "grant", user, verbs, "nodes", "--prefix", "/app"]);
    }
    ok(at, &["role", "grant", "dev", "read,write", "nodes", "--name", "/other"]);
    ok(at, &["role", "grant", "dev", "read", "nodes", "--name", "/"]);
    for user in ["root", "dev", "ops"] {
        call(&server, "users:add", json!({"name": user, "password": "secret", "roles": [user]}));
    }
    let data = server.directory.path().join("data").display().to_string();
    ok(at, &["access", "enable", "--observe", "--data-dir", &data]);
    acl_holds("");
    ok(at, &["access", "enable", "--data-dir", &data]);
    acl_holds("dev");
    denied(ask("", "nodes:get", json!({"path": "/app"})), "login");
    assert_eq!(
        paths(&serde_json::from_str(&ask("dev", "nodes", json!({})).out).unwrap()),
        ["/app", "/other"]
    );
    denied(ask("ops", "nodes:get", json!({"path": "/other"})), "needs the permission `read nodes`");
    denied(
        ask("dev", "nodes:delete", json!({"path": "/other", "recursive": true})),
        "names that begin with `/other/`",
    );
    let forced = json!({"path": "/app/locked", "recursive": true, "ignore_acl": true});
    denied(ask("dev", "nodes:delete", forced.clone()), "needs the permission `manage nodes`");
    let read = ask("ops", "nodes:get", json!({"path": "/app/locked/key"}));
    assert!(
        read.out.contains("hidden") && read.out.contains("\"digest:super:x:cdrwa\""),
        "{read:?}"
    );
    assert_eq!(ask("ops", "nodes:delete", forced).code, 0);
    denied(ask("ops", "nodes:get", json!({"path": "/app/locked"})), "does not exist");
}

#[test]
fn only_the_members_own_user_backs_up_protected_znodes_without_access_control() {
    let mut server = Server::start(&["--zookeeper=127.0.0.1:0"]);
    let mut client =
        ZooKeeperClient::connect(&server.logged_address("clients of ZooKeeper connect to "));
    let path = |name: &str| server.directory.path().join(name).display().to_string();
    let (file, data, own, foreign) = (path("file"), path("data"), path("own"), path("foreign"));
    let follow = |location: &str, flags: &[&str]| {
        let mut command = tenure_at(&server.address);
        let backup = Process::start(command.args(["backup", "run", location]).args(flags));
        backup.await_stderr("is verified");
        backup
    };
    client.create_all(&["/open"], b"public", OPEN, 0);
    let stranger = follow(&foreign, &[]);
    let owner = follow(&own, &["--data-dir", &data]);

    client.create_all(&["/secret"], b"hidden", SECRET, 0);

    stranger.await_stderr("ACLs protect");
    let refusal = tenure(&server.address, &["backup", "save", &file]);
    assert!(refusal.code != 0 && refusal.err.contains("--data-dir DIR"), "{refusal:?}");
    let saved = json(&server.address, &["backup", "save", &file, "--data-dir", &data]);
    let znodes =
        |location: &str| json("127.0.0.1:1", &["backup", "verify", location])["znodes"].clone();
    assert_ne!(znodes(&foreign), saved["znodes"]);

    // The member has a new token after a restart.
    server.kill();
    server.start_again(&["--zookeeper=127.0.0.1:0"]);
    ok(&server.address, &["put", "after", "restart"]);
    wait_for("the owner's backup", || {
        json("127.0.0.1:1", &["backup", "verify", &own])["keys"] == "1"
    });
    assert_eq!(znodes(&own), saved["znodes"], "{}", owner.stderr());
}

#[test]
fn a_stranger_cannot_get_round_an_acl_through_access_control_or_a_new_member() {
    let mut server = Server::start(&["--zookeeper=127.0.0.1:0"]);
    let mut client =
        ZooKeeperClient::connect(&server.logged_address("clients of ZooKeeper connect to "));
    let data = server.directory.path().join("data").display().to_string();
    let at = &server.address;
    call(&server, "users:add", json!({"name": "root", "password": "secret", "roles": ["root"]}));
    let add = ["member", "add", "b", "--peer", "127.0.0.1:1", "--learner"];
    client.create_all(&["/secret"], b"hidden", SECRET, 0);

    for (path, body) in [
        ("/v1/access:enable", "{}"),
        ("/v1/access:enable", r#"{"observe": true}"#),
        ("/v3/auth/enable", "{}"),
        ("/v3/cluster/member/add", r#"{"peerURLs": ["http://127.0.0.1:1"], "isLearner": true}"#),
    ] {
        assert_eq!(server.post(path, body).status, 403, "{path}");
    }
    let refusal = tenure(at, &add);
    assert!(refusal.code == 77 && refusal.err.contains("--data-dir DIR"), "{refusal:?}");

    let id = json(at, &[&add[..], &["--data-dir", &data]].concat())["member"]["id"].clone();
    for call in ["members:token", "members:update"] {
        let peer = if call.ends_with("update") { r#", "peer": "127.0.0.1:2""# } else { "" };
        assert_eq!(tenure(at, &["call", call, &format!(r#"{{"id": {id}{peer}}}"#)]).code, 77);
    }
    ok(at, &["access", "enable", "--data-dir", &data]);
}
