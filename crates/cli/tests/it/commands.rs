//! The commands against a real server: their output, and the exit codes that scripts rely on.

use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};

use crate::common::{Server, TENURE, isolated, json, ok, tenure, tenure_with_input, wait_for};
use serde_json::Value;

/// An empty prefix comes from an unset variable in a script.
#[test]
fn an_empty_prefix_deletes_nothing_unless_it_is_confirmed() {
    let server = Server::start(&[]);
    assert_eq!(tenure(&server.address, &["put", "a", "-1"]).code, 0);
    let output = tenure(&server.address, &["del", "", "--prefix"]);
    assert!(output.code == 64 && output.err.contains("--yes"), "{}", output.err);
    assert_eq!(tenure(&server.address, &["get", "a"]).out, "-1");
    assert_eq!(tenure(&server.address, &["del", "", "--prefix", "--yes"]).code, 0);
    assert_eq!(tenure(&server.address, &["get", "a"]).code, 19);
}

#[test]
fn keys_are_written_read_and_deleted() {
    let server = Server::start(&[]);
    assert_eq!(tenure(&server.address, &["put", "a/1", "one"]).out, "ok, revision 2\n");
    assert_eq!(
        tenure_with_input(&server.address, &["put", "a/2", "-"], "two\nlines").out,
        "ok, revision 3\n"
    );
    assert_eq!(tenure(&server.address, &["get", "a/1"]).out, "one");
    assert_eq!(
        tenure(&server.address, &["get", "a/", "--prefix"]).out,
        "a/1\none\na/2\ntwo\nlines\n"
    );
    assert_eq!(
        tenure(&server.address, &["get", "a/", "--prefix", "--keys-only"]).out,
        "a/1\na/2\n"
    );
    assert_eq!(tenure(&server.address, &["get", "a/", "--prefix", "--count-only"]).out, "2\n");
    assert_eq!(
        tenure(&server.address, &["get", "a/1", "a/2"]).out,
        "a/1\none\n",
        "the end of the range is not included"
    );
    assert_eq!(
        tenure(&server.address, &["del", "a/1", "--prev"]).out,
        "1 deleted, revision 4\na/1\none\n"
    );
    assert_eq!(
        tenure(&server.address, &["get", "a/1", "--revision", "3"]).out,
        "one",
        "the past is kept"
    );
    let record = &json(&server.address, &["get", "a/2"])["records"][0];
    assert_eq!((record["key"].as_str(), record["mod_revision"].as_str()), (Some("a/2"), Some("3")));
}

/// A file is stored and read back unchanged, and keys that are not text can be used in commands.
#[test]
fn keys_and_values_are_bytes() {
    let server = Server::start(&[]);
    let run = |words: &[&[u8]], input: &[u8]| {
        let mut command = Command::new(TENURE);
        isolated(&mut command)
            .args(words.iter().map(|word| OsStr::from_bytes(word)))
            .env("TENURE_ENDPOINTS", &server.address);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        process.stdin.take().unwrap().write_all(input).unwrap();
        let output = process.wait_with_output().unwrap();
        assert!(output.status.success(), "{}: {}", words[0].escape_ascii(), output.status);
        output.stdout
    };
    for content in [&b"no line end"[..], b"two\nlines\n", b"\0\xff\x1b[2J", b"\xff\xfea\0", b""] {
        run(&[b"put", b"file", b"-"], content);
        assert_eq!(run(&[b"get", b"file"], b""), content);
        let binary = b"--media-type=application/octet-stream";
        run(&[b"config", b"put", b"file", binary, b"--allow-empty", b"-"], content);
        assert_eq!(run(&[b"config", b"get", b"file"], b""), content);
    }
    run(&[b"put", b"hash/\xff", b"\xfe"], b"");
    let name = run(&[b"kv", b"list", b"hash/\xff", b"-o", b"name"], b"");
    assert_eq!(name, b"hash/\xff\n");
    assert_eq!(run(&[b"get", name.trim_ascii_end()], b""), b"\xfe");
    // A table escapes characters that change the direction of text. Programs get them unchanged.
    let name = "jobs/\u{202e}x\u{1b}[2J";
    run(&[b"put", name.as_bytes(), b"\xfe"], b"");
    let listed = String::from_utf8(run(&[b"kv", b"list"], b"")).unwrap();
    for expected_name in ["hash/\\xff", "jobs/\\u{202e}x\\u{1b}[2J"] {
        assert!(listed.contains(expected_name), "{listed}");
    }
    assert_eq!(
        run(&[b"kv", b"list", b"jobs/", b"-o", b"name"], b""),
        format!("{name}\n").as_bytes()
    );
    assert_eq!(run(&[b"del", b"hash/\xff", b"-o", b"name"], b""), b"hash/\xff\n");
}

#[test]
fn refusals_have_their_exit_codes() {
    let server = Server::start(&[]);
    let missing = tenure(&server.address, &["get", "nothing"]);
    assert_eq!((missing.code, missing.err.as_str()), (19, "error: key `nothing` does not exist\n"));
    assert_eq!(tenure(&server.address, &["put", "k", "1", "--if-absent"]).code, 0);
    let conflict = tenure(&server.address, &["put", "k", "2", "--if-absent"]);
    assert_eq!(conflict.code, 10, "{}", conflict.err);
    assert_eq!(tenure(&server.address, &["put", "k", "2", "--if-version", "1"]).code, 0);
    assert_eq!(tenure(&server.address, &["put", "k", "3", "--if-value", "1"]).code, 10);
    let fenced = tenure(&server.address, &["put", "k", "3", "--require-lock", "no-such:7"]);
    assert_eq!(fenced.code, 12, "{}", fenced.err);
    assert!(fenced.err.contains("token 7 of lock `no-such`"), "{}", fenced.err);
    assert_eq!(tenure(&server.address, &["get", "k"]).out, "2", "refused changes have no effect");
    assert_eq!(tenure(&server.address, &["put", "k"]).code, 64, "wrong use");
    assert_eq!(tenure(&server.address, &["get", "k", "--revision", "99"]).code, 64);
    assert_eq!(
        tenure(&server.address, &["--endpoints", "127.0.0.1:1", "get", "k"]).code,
        69,
        "no server"
    );
}

#[test]
fn every_call_of_the_api_can_be_made() {
    let server = Server::start(&[]);
    let at = &server.address;
    let list = ok(at, &["call"]);
    assert!(
        ["queues:receive", "locks:get", "users:get", "status"]
            .iter()
            .all(|call| list.contains(call)),
        "{list}"
    );
    let added = json(at, &["call", "queues:enqueue", r#"{"queue":"q","jobs":[{"payload":"x"}]}"#]);
    // `tenure call` always prints JSON, and `-` reads the request from standard input.
    let received = tenure_with_input(at, &["call", "queues:receive", "-"], r#"{"queues":["q"]}"#);
    let received: Value =
        serde_json::from_str(&received.out).unwrap_or_else(|_| panic!("{received:?}"));
    assert_eq!(
        (&received["jobs"][0]["id"], &received["jobs"][0]["payload"]),
        (&added["jobs"][0]["id"], &"x".into())
    );
    // Without a request, all fields have their defaults.
    assert_eq!(json(at, &["call", "queues"])["queues"][0]["leased"], "1");
}

#[test]
fn a_list_reads_no_more_than_its_limit() {
    let server = Server::start(&[]);
    for queue in ["a", "b"] {
        ok(&server.address, &["queue", "put", queue, "x"]);
    }
    let page = json(&server.address, &["queue", "list", "--limit", "1"]);
    assert!(page["queues"].as_array().unwrap().len() == 1 && page["next"] != "", "{page}");
    assert_eq!(json(&server.address, &["queue", "list"])["next"], "");
}

#[test]
fn a_wrong_call_is_explained_and_a_refused_one_has_its_exit_code() {
    let server = Server::start(&[]);
    for (call, request, code, words) in [
        ("queues:recieve", "{}", 64, "did you mean `queues:receive`?"),
        ("nonsense", "{}", 64, "`tenure call` lists them"),
        ("queues:receive", r#"{"queue":"q"}"#, 64, "unknown field `queue`"),
        ("queues:receive", r#"{"queues":"#, 64, "queues:receive"),
        ("counters:add", r#"{"name":"seats","delta":5,"max":3}"#, 10, "its max of 3"),
        ("locks:release", r#"{"name":"l","session":1,"token":7}"#, 12, "lock `l`"),
        ("kv:get", r#"{"key":"nothing"}"#, 19, "does not exist"),
    ] {
        let refused = tenure(&server.address, &["call", call, request]);
        assert!(
            refused.code == code && refused.err.contains(words),
            "{call} {request}: {refused:?}"
        );
        assert_eq!(refused.out, "", "{call} {request}");
    }
}

#[test]
fn a_watch_replays_history_and_survives_a_restart() {
    let mut server = Server::start(&[]);
    tenure(&server.address, &["put", "w/1", "a"]);
    let service =
        r#"{"service":"web","instance":"i","address":"10.0.0.1","check":{"ttl_ms":3600000}}"#;
    assert_eq!(server.post("/v1/services:register", service).status, 200);
    let services = server.directory.path().join("services");
    let mut watch_services = isolated(&mut Command::new(TENURE))
        .args(["service", "watch", "web", "--all", "-o", "jsonl"])
        .env("TENURE_ENDPOINTS", &server.address)
        .stdout(std::fs::File::create(&services).unwrap())
        .spawn()
        .unwrap();
    let service_events = || std::fs::read_to_string(&services).unwrap().lines().count();
    wait_for("the service", || service_events() == 1);
    let mut watch = isolated(&mut Command::new(TENURE))
        .args(["watch", "w/", "--prefix", "--revision", "2", "--limit", "3", "--prev"])
        .env("TENURE_ENDPOINTS", &server.address)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    tenure(&server.address, &["put", "w/1", "b"]);
    server.kill();
    server.start_again(&[]);
    tenure(&server.address, &["del", "w/1"]);
    let output = {
        wait_for("the watch to see three changes", || watch.try_wait().unwrap().is_some());
        watch.wait_with_output().unwrap()
    };
    assert_eq!(
        server.post("/v1/services:drain", r#"{"service":"web","instance":"i"}"#).status,
        200
    );
    wait_for("the drained service", || {
        std::fs::read_to_string(&services).unwrap().contains("DRAINING")
    });
    watch_services.kill().unwrap();
    watch_services.wait().unwrap();
    assert_eq!(service_events(), 2, "the restart did not change the service");
    let printed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(printed, "PUT 2\nw/1\na\nPUT 4\nw/1\nb\nwas: a\nDELETE 5\nw/1\nwas: b\n");
}

#[test]
fn status_and_sessions_for_programs() {
    let server = Server::start(&["--name", "alpha"]);
    let status = &json(&server.address, &["status"])[0];
    assert_eq!((status["name"].as_str(), &status["leader"]), (Some("alpha"), &status["member_id"]));
    let session = server.post("/v1/sessions:create", r#"{"ttl_ms":600000,"name":"me"}"#);
    let session: Value = serde_json::from_str(&session.body).unwrap();
    let id = session["id"].as_str().unwrap().to_owned();
    let listed = json(&server.address, &["session", "list"])["sessions"].clone();
    assert_eq!(listed[0]["id"].as_str(), Some(id.as_str()));
    assert_eq!(tenure(&server.address, &["put", "mine", "1", "--session", &id]).code, 0);
    assert_eq!(tenure(&server.address, &["session", "delete", &id]).code, 0);
    assert_eq!(
        tenure(&server.address, &["get", "mine"]).code,
        19,
        "what a session owns ends with it"
    );
}

#[test]
fn settings_come_from_flag_then_environment_then_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tenure.toml");
    std::fs::write(&file, "name = \"from-file\"\nmax-txn-ops = 2\n").unwrap();
    let config = file.to_str().unwrap();
    let server = Server::start(&["--config", config]);
    assert_eq!(json(&server.address, &["status"])[0]["name"].as_str(), Some("from-file"));
    let three =
        r#"{"then": [{"put": {"key": "a"}}, {"put": {"key": "b"}}, {"put": {"key": "c"}}]}"#;
    assert_eq!(
        tenure_with_input(&server.address, &["txn"], three).code,
        64,
        "the file's limit holds"
    );
    let server = Server::start(&["--config", config, "--name", "from-flag"]);
    assert_eq!(json(&server.address, &["status"])[0]["name"].as_str(), Some("from-flag"));
}

#[test]
fn the_settings_file_takes_a_list_for_a_flag_with_several_values() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tenure.toml");
    std::fs::write(&file, r#"allowed-hosts = ["one.example", "two.example"]"#).unwrap();

    let server = Server::start(&["--config", file.to_str().unwrap()]);

    let is_allowed = |host: &str| {
        let mut connection = std::net::TcpStream::connect(&server.address).unwrap();
        let request =
            format!("GET /v1/status HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        std::io::Write::write_all(&mut connection, request.as_bytes()).unwrap();
        std::io::read_to_string(connection).unwrap().starts_with("HTTP/1.1 200")
    };
    assert_eq!(
        ["one.example", "two.example", "three.example"].map(is_allowed),
        [true, true, false]
    );
}

/// A pipe without a reader.
fn closed_pipe() -> Stdio {
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    // A process that another test is starting may still have a copy of the reader.
    wait_for("the pipe to break", || writer.write(b"x").is_err());
    writer.into()
}

#[test]
fn a_closed_pipe_ends_only_commands_that_just_print() {
    let server = Server::start(&[]);
    let unread = |args: &[&str]| {
        let mut command = Command::new(TENURE);
        isolated(&mut command)
            .args(args)
            .env("TENURE_ENDPOINTS", &server.address)
            .stdin(Stdio::null());
        command.stdout(closed_pipe()).stderr(closed_pipe()).status().unwrap().code()
    };
    tenure(&server.address, &["put", "a", "1"]);
    for printing in
        [&["get", "a"][..], &["status"], &["session", "list"], &["watch", "a", "--revision", "2"]]
    {
        assert_eq!(unread(printing), Some(0), "{printing:?}");
    }
    assert_eq!(unread(&["completion", "bash"]), Some(0));
    assert_eq!(
        unread(&["get", "nothing"]),
        Some(19),
        "an error keeps its exit code without a reader"
    );
    let lock = ["lock", "l", "--", "sh", "-c", "exit 5"];
    assert_eq!(unread(&lock), Some(5));
    // The worker must acknowledge a completed job even if its output pipe is closed.
    tenure(&server.address, &["queue", "put", "q", "x"]);
    let mut worker = Command::new(TENURE);
    isolated(&mut worker)
        .args(["queue", "work", "q", "--", "sh", "-c", "echo loud >&2"])
        .env("TENURE_ENDPOINTS", &server.address);
    let mut worker =
        worker.stdin(Stdio::null()).stdout(closed_pipe()).stderr(closed_pipe()).spawn().unwrap();
    wait_for("the job to be done", || {
        json(&server.address, &["queue", "list", "q"])["queues"][0]["done"] == "1"
    });
    assert_eq!(worker.try_wait().unwrap(), None, "the worker continues");
    worker.kill().unwrap();
    worker.wait().unwrap();
}

#[test]
fn hints_refer_to_the_refused_object() {
    let server = Server::start(&[]);
    let at = &server.address;
    let guarded = tenure(at, &["put", "k", "3", "--require-lock", "no-such:7"]);
    assert!(guarded.err.contains("take it again"), "{}", guarded.err);
    assert_eq!(tenure(at, &["pool", "create", "p", "1"]).code, 0);
    let stale = tenure(at, &["call", "reservations:confirm", r#"{"pool":"p","id":1,"token":1}"#]);
    assert!(
        stale.code == 12 && stale.err.contains("hint: ") && !stale.err.contains("lock"),
        "{}",
        stale.err
    );
    assert_eq!(tenure(at, &["reserve", "p", "1"]).code, 0);
    let used = tenure(at, &["call", "pools:delete", r#"{"name":"p"}"#]);
    assert!(used.code == 1 && !used.err.contains("--wait"), "{}", used.err);
}
