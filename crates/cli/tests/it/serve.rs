//! The start of a server: its first log lines, the permissions of its files, many connections at
//! once, and `--dev`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::common::{
    COMMAND_TIMEOUT, LIMIT, Server, TENURE, assert_fast, free_address, http, isolated, json, ok,
    refused_start, run, run_to_exit, tenure_with_default_signals, wait_for,
};
use crate::supervise::{Process, tenure_at};

#[test]
fn the_first_log_lines_name_the_server_and_its_address() {
    let mut server = Server::start(&[]);
    let directory = server.data.display().to_string();
    let log = server.log();
    assert!(log.contains(&format!("data directory {directory}, which is new")), "{log}");
    server.await_log(&format!("with a dashboard at http://{}/", server.address));
    ok(&server.address, &["put", "a", "1"]);
    server.stop();
    server.start_again(&[]);
    let log = server.log();
    assert!(log.contains(&format!("data directory {directory}, which has 0.2 MiB")), "{log}");
    server.await_log(&format!("serving on {} at revision 2, ", server.address));
}

/// The hint is important: an older copy of the directory or an empty one would lose acknowledged
/// writes.
#[test]
fn a_refused_directory_comes_with_a_hint() {
    let mut server = Server::start(&[]);
    ok(&server.address, &["put", "k", "v"]);
    server.stop();
    for (flags, cure) in [
        (["--name", "n1"], "--name n0 starts it"),
        (["--cluster-token", "x"], "--cluster-token tenure"),
    ] {
        let (code, text) = refused_start(&server.data, &flags);
        assert!(code == 1 && text.contains(cure), "{code}: {text}");
    }
    let log = server.data.join("log-0000000000000001");
    let mut bytes = fs::read(&log).unwrap();
    bytes[4_200] ^= 1;
    fs::write(&log, bytes).unwrap();
    let (code, text) = refused_start(&server.data, &[]);
    assert!(
        code == 1 && text.contains("tenure member replace") && text.contains("tenure restore"),
        "{code}: {text}"
    );
    assert!(!text.contains("chooses another directory"), "{text}");
}

#[test]
fn a_directory_that_others_could_read_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
    let mut server = Server::start_in(directory, data, &[]);
    // A running server may rename a file while it is listed.
    server.kill();
    let mode_of = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode_of(&server.data), 0o700);
    for entry in fs::read_dir(&server.data).unwrap() {
        assert_eq!(mode_of(&entry.unwrap().path()), 0o600);
    }
    assert!(server.log().contains("others could read the data directory"), "{}", server.log());
}

#[test]
fn the_line_of_member_add_runs_as_printed() {
    let peer = free_address();
    let first = Server::start(&["--peer-listen", &peer]);
    // The default name of the data directory is already taken.
    let here = tempfile::tempdir().unwrap();
    fs::create_dir(here.path().join("n1-data")).unwrap();
    let add = |args: &[&str]| {
        let mut command = Command::new(TENURE);
        command.args(args).env("TENURE_ENDPOINTS", &first.address).current_dir(here.path());
        let output = run(isolated(command.envs([COMMAND_TIMEOUT])), "");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // The command picks a client port that is free on the host of the peer address. On 127.0.0.1
    // that could be a port which another test has reserved.
    let output =
        add(&["member", "add", "n1", "--peer", &free_address().replace("127.0.0.1", "127.0.0.3")]);
    let line = output.lines().find(|line| line.contains(" serve ")).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec {line}")]).current_dir(here.path());
    let mut second = Server::spawn_command(&mut shell, here, "");
    let votes = || {
        let list = json(&first.address, &["member", "list"])["members"].clone();
        let is_one = |m: &serde_json::Value| {
            m["name"] == "n1" && m["role"].as_str().unwrap().eq_ignore_ascii_case("voter")
        };
        list.as_array().unwrap().iter().any(is_one)
    };
    wait_for("a second voter", || {
        assert!(second.is_running(), "{line}\n{}", second.log());
        votes()
    });
}

/// After a restart all workers connect at the same time. If the accept queue were full, a client
/// would retry only after a second.
#[test]
fn a_thousand_simultaneous_connections_are_accepted() {
    const ALL: usize = 1_000;
    let queue: usize =
        fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    let count = ALL.min(queue * 9 / 10);
    let server = Server::start(&[]);
    server.freeze();
    // The kernel accepts connections for a stopped server until the accept queue is full. Further
    // connections hang.
    let address = server.address.parse().unwrap();
    let connect = |n| {
        TcpStream::connect_timeout(&address, LIMIT)
            .unwrap_or_else(|e| panic!("connection {n}: {e}"))
    };
    let _open: Vec<_> = (0..count).map(connect).collect();
    server.thaw();
    wait_for("all to be accepted", || server.open_files() > count);
}

/// `systemctl start` waits for the member's readiness notification.
#[test]
fn the_first_of_three_members_is_ready_without_the_others() {
    let (directory, socket) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let path = socket.path().join("notify");
    let systemd = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(LIMIT)).unwrap();
    let next_state = || {
        let mut text = [0; 64];
        let length = systemd.recv(&mut text).unwrap();
        String::from_utf8(text[..length].to_vec()).unwrap()
    };
    let (listen, peers) = (free_address(), [free_address(), free_address(), free_address()]);
    let cluster = format!("n0={},n1={},n2={}", peers[0], peers[1], peers[2]);
    let mut first = Command::new(TENURE);
    first.args(["serve", "--listen", &listen, "--peer-listen", &peers[0], "--cluster", &cluster]);
    first.arg("--data-dir").arg(directory.path().join("data")).env("NOTIFY_SOCKET", &path);
    let mut first = Server::spawn_command(&mut first, directory, &listen);
    assert_eq!(next_state(), "READY=1");
    TcpStream::connect(&listen).unwrap();
    first.stop();
    assert_eq!(next_state(), "STOPPING=1");
}

/// A `tenure serve --dev` whose temporary directory is below `temp`.
struct DevServer {
    process: Child,
    address: String,
}

impl DevServer {
    fn start(temp: &Path, variables: &[(&str, &str)]) -> Self {
        let mut command = tenure_with_default_signals();
        command
            .args(["serve", "--dev", "--listen", "127.0.0.1:0", "--stop-on-eof"])
            .current_dir(temp);
        command.env("TMPDIR", temp).envs(variables.iter().copied());
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        Self {
            process,
            address: line.strip_suffix('\n').expect("it prints its address").to_owned(),
        }
    }

    /// Sends the signal, or closes standard input. Returns the exit code.
    fn stop(mut self, signal: Option<Signal>) -> Option<i32> {
        match signal {
            Some(signal) => kill_process(Pid::from_child(&self.process), signal).unwrap(),
            None => drop(self.process.stdin.take()),
        }
        wait_for("the server to stop", || self.process.try_wait().unwrap().is_some());
        let output = self.process.wait_with_output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "", "the address is its only output");
        output.status.code()
    }
}

fn entries(directory: &Path) -> usize {
    fs::read_dir(directory).unwrap().count()
}

#[test]
fn a_dev_server_is_empty_and_leaves_nothing_behind() {
    let temp = tempfile::tempdir().unwrap();
    for signal in
        [None, Some(Signal::TERM), Some(Signal::INT), Some(Signal::HUP), Some(Signal::QUIT)]
    {
        let began = Instant::now();
        let server = DevServer::start(temp.path(), &[]);
        assert_fast("the start", began.elapsed(), Duration::from_millis(200));
        assert_eq!(http(&server.address, "GET", "/readyz", "", b"").unwrap().status, 200);
        ok(&server.address, &["put", "greeting", "hello", "--if-version", "0"]);
        assert_eq!(entries(temp.path()), 1);
        assert_eq!((server.stop(signal), entries(temp.path())), (Some(0), 0), "{signal:?}");
    }
}

#[test]
fn a_dev_server_with_open_calls_stops_cleanly() {
    let temp = tempfile::tempdir().unwrap();
    let server = DevServer::start(temp.path(), &[]);
    ok(&server.address, &["queue", "configure", "q"]);
    let _worker = Process::start(tenure_at(&server.address).args(["queue", "work", "q", "true"]));
    wait_for("the worker", || {
        json(&server.address, &["queue", "list"])["queues"][0]["receivers"] == "1"
    });
    let began = Instant::now();
    assert_eq!((server.stop(None), entries(temp.path())), (Some(0), 0));
    assert_fast("the stop", began.elapsed(), Duration::from_secs(1));
}

#[test]
fn the_soft_memory_limit_follows_a_lower_hard_one() {
    let soft_limit = |hard_limit| {
        let server = Server::start(&["--memory-hard-limit", hard_limit]);
        let status: serde_json::Value =
            serde_json::from_str(&server.get("/v1/status").body).unwrap();
        status["memory_soft_limit_bytes"].as_str().unwrap().parse::<u64>().unwrap()
    };

    assert_eq!(soft_limit("512MiB"), 384 << 20);
    assert_eq!(soft_limit("16GiB"), 3 << 30);
}

#[test]
fn a_dev_server_deletes_only_the_data_of_killed_ones() {
    let temp = tempfile::tempdir().unwrap();
    fs::create_dir_all(temp.path().join("tenure-dev-mine/data")).unwrap();
    let running = DevServer::start(temp.path(), &[]);
    DevServer::start(temp.path(), &[]).stop(Some(Signal::KILL));
    assert_eq!(entries(temp.path()), 3);
    DevServer::start(temp.path(), &[]).stop(None);
    assert_eq!(entries(temp.path()), 2);
    ok(&running.address, &["put", "greeting", "hello"]);
    running.stop(None);
    assert!(temp.path().join("tenure-dev-mine/data").exists());
}

#[test]
fn a_dev_server_never_uses_real_data() {
    let temp = tempfile::tempdir().unwrap();
    let settings = [
        ("TENURE_DATA_DIR", "--data-dir", "real"),
        ("TENURE_CONFIG", "--config", "missing.toml"),
        ("TENURE_CLUSTER", "--cluster", "n0=127.0.0.1:1,n1=127.0.0.1:2"),
        ("TENURE_JOIN", "--join", "token"),
    ];
    for (variable, flag, value) in settings {
        assert_eq!(
            DevServer::start(temp.path(), &[(variable, value)]).stop(None),
            Some(0),
            "{variable}"
        );
        let (code, text) = run_to_exit(
            Command::new(TENURE).args(["serve", "--dev", flag, value]).current_dir(temp.path()),
        );
        assert!(
            code == 64 && text.contains(&format!("--dev cannot be used with {flag}")),
            "{code}: {text}"
        );
    }
    assert_eq!(entries(temp.path()), 0);
}

#[test]
fn a_dev_server_that_cannot_start_leaves_nothing_behind() {
    let (temp, taken) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let address = taken.local_addr().unwrap().to_string();
    let (code, text) = run_to_exit(
        Command::new(TENURE)
            .args(["serve", "--dev", "--listen", &address])
            .env("TMPDIR", temp.path()),
    );
    assert_eq!((code, entries(temp.path())), (1, 0), "{text}");
}
