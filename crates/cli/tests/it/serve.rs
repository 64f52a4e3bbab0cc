//! The start of a server: its first log lines, the permissions of its files, and many connections
//! at once.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::{Server, TENURE, free_address, json, ok, refused, wait_for};
use rustix::process::{Pid, Signal, kill_process};

#[test]
fn the_first_lines_say_what_it_is_and_where() {
    let mut server = Server::start(&[]);
    let folder = server.data.display().to_string();
    let log = server.log();
    assert!(log.contains(&format!("data folder {folder}, which is new")), "{log}");
    server.await_log(&format!("with a page at http://{}/", server.address));
    ok(&server.address, &["put", "a", "1"]);
    server.stop();
    server.start_again(&[]);
    let log = server.log();
    assert!(log.contains(&format!("data folder {folder}, which has 0.2 MiB")), "{log}");
    server.await_log(&format!("serving on {} at revision 2, ", server.address));
}

/// The hint is important: an older copy of the folder or an empty one would lose acknowledged
/// writes.
#[test]
fn a_folder_that_is_refused_comes_with_its_cure() {
    let mut server = Server::start(&[]);
    ok(&server.address, &["put", "k", "v"]);
    server.stop();
    for (flags, cure) in
        [(["--name", "n1"], "--name n0 starts it"), (["--cluster-token", "x"], "--cluster-token tenure")]
    {
        let (code, text) = refused(&server.data, &flags);
        assert!(code == 1 && text.contains(cure), "{code}: {text}");
    }
    let log = server.data.join("log-0000000000000001");
    let mut bytes = fs::read(&log).unwrap();
    bytes[4_200] ^= 1;
    fs::write(&log, bytes).unwrap();
    let (code, text) = refused(&server.data, &[]);
    assert!(code == 1 && text.contains("tenure member replace") && text.contains("tenure restore"), "{code}: {text}");
    assert!(!text.contains("chooses another folder"), "{text}");
}

#[test]
fn a_folder_that_others_could_read_is_closed() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
    let server = Server::start_in(folder, data, &[]);
    let rights = |path: &std::path::Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(rights(&server.data), 0o700);
    for entry in fs::read_dir(&server.data).unwrap() {
        assert_eq!(rights(&entry.unwrap().path()), 0o600);
    }
    assert!(server.log().contains("others could read the data folder"), "{}", server.log());
}

#[test]
fn the_line_of_member_add_runs_as_printed() {
    let peer = free_address();
    let first = Server::start(&["--peer-listen", &peer]);
    // The default name of the data folder is already taken.
    let here = tempfile::tempdir().unwrap();
    fs::create_dir(here.path().join("n1-data")).unwrap();
    let add = |args: &[&str]| {
        let mut command = Command::new(TENURE);
        command.args(args).env("TENURE_ENDPOINTS", &first.address).current_dir(here.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let output = add(&["member", "add", "n1", "--peer", &free_address()]);
    let line = output.lines().find(|line| line.contains(" serve ")).unwrap();
    let log = fs::File::create(here.path().join("log")).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec {line}")]).current_dir(here.path()).stdin(Stdio::null()).stderr(log);
    let mut second = shell.stdout(Stdio::null()).spawn().unwrap();
    let votes = || {
        let list = json(&first.address, &["member", "list"])["members"].clone();
        let is_one =
            |m: &serde_json::Value| m["name"] == "n1" && m["role"].as_str().unwrap().eq_ignore_ascii_case("voter");
        list.as_array().unwrap().iter().any(is_one)
    };
    let until = Instant::now() + Duration::from_secs(30);
    while !votes() && Instant::now() < until && second.try_wait().unwrap().is_none() {
        std::thread::sleep(Duration::from_millis(50));
    }
    let is_voter = votes();
    let _ = second.kill();
    second.wait().unwrap();
    assert!(is_voter, "{line}\n{}", fs::read_to_string(here.path().join("log")).unwrap());
}

/// After a restart all workers connect at the same time. If the accept queue were full, a client
/// would retry only after a second.
#[test]
fn a_thousand_connections_of_one_moment_are_let_in() {
    const ALL: usize = 1_000;
    let queue: usize = fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    let count = ALL.min(queue * 9 / 10);
    let server = Server::start(&[]);
    let process = Pid::from_raw(server.id().cast_signed()).unwrap();
    kill_process(process, Signal::STOP).unwrap();
    // The system accepts connections for a stopped server while the queue has room.
    let address = server.address.parse().unwrap();
    let open: Vec<_> = (0..count).map(|_| TcpStream::connect_timeout(&address, Duration::from_millis(900))).collect();
    kill_process(process, Signal::CONT).unwrap();
    let late = open.iter().filter(|stream| stream.is_err()).count();
    assert_eq!(late, 0, "of {count} connections");
    wait_for("all to be accepted", Duration::from_secs(10), || server.open_files() > count);
}

/// `systemctl start` waits for this.
#[test]
fn the_first_of_three_members_is_ready_without_the_others() {
    let (folder, socket) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let path = socket.path().join("notify");
    let systemd = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let next_state = || {
        let mut text = [0; 64];
        let length = systemd.recv(&mut text).unwrap();
        String::from_utf8(text[..length].to_vec()).unwrap()
    };
    let (listen, peers) = (free_address(), [free_address(), free_address(), free_address()]);
    let cluster = format!("n0={},n1={},n2={}", peers[0], peers[1], peers[2]);
    let mut first = Command::new(TENURE);
    first.args(["serve", "--listen", &listen, "--peer-listen", &peers[0], "--cluster", &cluster]);
    let mut first = first.current_dir(folder.path()).env("NOTIFY_SOCKET", &path).stderr(Stdio::null()).spawn().unwrap();
    assert_eq!(next_state(), "READY=1");
    TcpStream::connect(&listen).unwrap();
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    assert_eq!(next_state(), "STOPPING=1");
    assert!(first.wait().unwrap().success());
}
