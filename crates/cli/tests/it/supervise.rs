//! Every command that runs another program, with real processes: what remains of the program when
//! its supervisor ends, freezes or gets a signal.
//!
//! The header of `src/supervise/mod.rs` lists the guarantees. The numbers in the names of tests
//! refer to their order.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::{Server, TENURE, hearing, json, ok, tenure, wait_for};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

const LIMIT: Duration = Duration::from_secs(20);

/// Each way to run a command, up to the `--`. `queue work` is separate, because it gives its job
/// back when it ends.
const COMMANDS: [&[&str]; 5] = [
    &["lock", "l", "--ttl", "5s"],
    &["elect", "e", "--ttl", "5s"],
    &["once", "type=a", "--ttl", "5s"],
    &["reserve", "seats", "1"],
    &["service", "run", "web", "--port", "80"],
];
const SERVICE: &[&str] = COMMANDS[4];
const WORKER: &[&str] = &["queue", "work", "q"];

/// A command with a child, a grandchild, an orphan, and a process in another session. It waits for
/// the file `go`.
const FAMILY: &str = "
    sh -c 'echo $$ > child; sleep 600 & echo $! > grandchild; wait' &
    sh -c 'sleep 600 & echo $! > orphan'
    setsid sh -c 'echo $$ > outside; exec sleep 600' &
    until [ -s child ] && [ -s grandchild ] && [ -s orphan ] && [ -s outside ]; do sleep 0.02; done
    echo $$ > command
    until [ -e go ]; do sleep 0.02; done";
const MEMBERS: [&str; 5] = ["command", "child", "grandchild", "orphan", "outside"];

/// Runs commands in their own folder, with a server.
struct Run<'a> {
    server: &'a Server,
    folder: Folder,
}

/// A folder that kills the processes of a failed test: they would hold its output open.
struct Folder(tempfile::TempDir);

impl Folder {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path().join(name)).unwrap_or_default().trim().to_owned()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        for pid in MEMBERS.iter().filter_map(|name| Pid::from_raw(self.read(name).parse().ok()?)) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

impl<'a> Run<'a> {
    fn new(server: &'a Server) -> Self {
        Self { server, folder: Folder(tempfile::tempdir_in(server.folder.path()).unwrap()) }
    }

    fn command(&self, words: &[&str], script: &str) -> Command {
        let mut command = hearing();
        command.args(words).args(["--", "sh", "-c", script]).current_dir(self.folder.path());
        command.env("TENURE_ENDPOINTS", &self.server.address).stdin(Stdio::null());
        // A shell at a terminal also gives each command its own group.
        command.process_group(0);
        command
    }

    fn read(&self, name: &str) -> String {
        self.folder.read(name)
    }

    fn await_file(&self, name: &str) -> String {
        wait_for(name, LIMIT, || !self.read(name).is_empty());
        self.read(name)
    }

    fn write(&self, name: &str) {
        fs::write(self.folder.path().join(name), "x").unwrap();
    }

    fn family(&self) -> Vec<String> {
        self.await_file("command");
        MEMBERS.iter().map(|name| self.read(name)).collect()
    }
}

fn send(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

fn lives(pid: &str) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|fields| !matches!(fields.trim().chars().next(), None | Some('Z')))
}

fn wait_for_end_of(family: &[String], why: &str) {
    wait_for(why, LIMIT, || !family.iter().any(|pid| lives(pid)));
}

fn with_pool() -> Server {
    let server = Server::start(&[]);
    ok(&server.address, &["reserve", "create", "seats", "1000"]);
    server
}

/// A stopped supervisor cannot end commands whose lease has expired.
#[test]
fn v2_ctrl_z_stops_what_ignores_it() {
    const SCRIPT: &str = "
        trap '' TSTP
        setsid sh -c 'echo $$ > outside; exec sleep 600' &
        echo $$ > command
        until [ -e go ]; do sleep 0.02; done";
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let mut supervisor = run.command(&["lock", "l", "--ttl", "60s"], SCRIPT).spawn().unwrap();
    let pids = [run.await_file("command"), run.await_file("outside"), supervisor.id().to_string()];
    let is_stopped = |pid: &String| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        stat.rsplit(')').next().unwrap().trim().starts_with('T')
    };
    send(&supervisor, Signal::TSTP);
    wait_for("all to stop", LIMIT, || pids.iter().all(is_stopped));
    send(&supervisor, Signal::CONT);
    wait_for("all to continue", LIMIT, || !pids.iter().any(is_stopped));
    run.write("go");
    assert!(supervisor.wait().unwrap().success());
}

#[test]
fn v1_nothing_outlives_its_supervisor() {
    for signal in [Signal::KILL, Signal::HUP, Signal::TERM] {
        let server = with_pool();
        ok(&server.address, &["queue", "put", "q", "x"]);
        let runs = COMMANDS.into_iter().chain((signal != Signal::TERM).then_some(WORKER)).map(|words| {
            let run = Run::new(&server);
            let child = run.command(words, FAMILY).stderr(Stdio::null()).spawn().unwrap();
            (words[0], run, child)
        });
        let runs: Vec<_> = runs.collect();
        for (name, run, mut supervisor) in runs {
            let family = run.family();
            assert!(family.iter().all(|pid| lives(pid)), "{name}: {family:?}");
            send(&supervisor, signal);
            let status = supervisor.wait().unwrap();
            wait_for_end_of(&family, &format!("the end of what `{name}` ran, after {signal:?}: {status}"));
        }
    }
}

/// `kill -9 -- -GROUP` and `timeout -s KILL` do this.
#[test]
fn v1_nothing_outlives_a_group_that_is_killed_as_a_whole() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let mut supervisor = run.command(COMMANDS[0], FAMILY).spawn().unwrap();
    let family = run.family();
    kill_process_group(Pid::from_child(&supervisor), Signal::KILL).unwrap();
    supervisor.wait().unwrap();
    wait_for_end_of(&family, "the end of the command");
}

#[test]
fn v1_the_keeper_alone_may_be_killed_too() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let mut supervisor = run.command(COMMANDS[0], FAMILY).stderr(Stdio::piped()).spawn().unwrap();
    let family = run.family();
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", supervisor.id()));
    let parent = |pid: &str| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        stat.rsplit(')').next().unwrap().split_whitespace().nth(1).unwrap().to_owned()
    };
    let keeper = parent(&family[0]);
    assert_eq!(parent(&keeper), supervisor.id().to_string(), "{children:?}");
    kill_process(Pid::from_raw(keeper.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    wait_for_end_of(&family, "the end of the command");
    assert_eq!(supervisor.wait().unwrap().code(), Some(76));
}

/// Ctrl-C at a terminal sends the signal to the supervisor's whole group.
#[test]
fn v3_a_signal_arrives_once() {
    let server = with_pool();
    for words in COMMANDS {
        let run = Run::new(&server);
        let script = "trap 'echo int >> received' INT; echo x > up; until [ -e go ]; do sleep 0.02; done; exit 5";
        let mut supervisor = run.command(words, script).spawn().unwrap();
        run.await_file("up");
        kill_process_group(Pid::from_child(&supervisor), Signal::INT).unwrap();
        run.await_file("received");
        run.write("go");
        assert_eq!(supervisor.wait().unwrap().code(), Some(5), "{words:?}");
        assert_eq!(run.read("received"), "int", "{words:?}");
    }
}

/// Starts a shell with this line in a new terminal, and types into it.
fn type_into(run: &Run, line: &str, typed: &str) -> (Child, std::process::ChildStdin) {
    let mut terminal = Command::new("script");
    terminal.args(["-qec", line, "/dev/null"]).current_dir(run.folder.path()).env("SHELL", "/bin/bash");
    terminal.env("TENURE_ENDPOINTS", &run.server.address).stdout(Stdio::null()).stdin(Stdio::piped());
    let mut terminal = terminal.spawn().unwrap();
    let mut keys = terminal.stdin.take().unwrap();
    keys.write_all(typed.as_bytes()).unwrap();
    (terminal, keys)
}

/// `sudo` and `ssh` ask for passwords like this. The next program gets the terminal back.
#[test]
fn v6_a_command_can_ask_a_question() {
    const ASK: &str = "stty -echo; read one; read two < /dev/tty; stty echo; echo $one $two > received";
    let server = with_pool();
    ok(&server.address, &["config", "put", "c", "1"]);
    let config = &["config", "run", "c", "--file", "settings"][..];
    let nested = &["lock", "outer", "--", TENURE, "once", "type=inner"][..];
    let all = COMMANDS.into_iter().chain([config, nested]).map(|words| {
        let run = Run::new(&server);
        let line = format!("{TENURE} {} -- sh -c '{ASK}'; read three; echo $three > after", words.join(" "));
        let terminal = type_into(&run, &line, "a\nb\nc\n");
        (words, run, terminal)
    });
    for (words, run, (mut terminal, _keys)) in all.collect::<Vec<_>>() {
        wait_for(&format!("{words:?}"), LIMIT, || terminal.try_wait().unwrap().is_some());
        assert_eq!((run.read("received").as_str(), run.read("after").as_str()), ("a b", "c"), "{words:?}");
    }
}

/// Ctrl-C and Ctrl-Z reach the command in the foreground.
#[test]
fn v6_ctrl_c_ends_a_command_that_has_asked() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    // Only built-in commands follow the file: dash misses a SIGINT that comes while it forks.
    let line = format!("{TENURE} lock l -- sh -c 'read one; echo x > up; read two'");
    let (mut terminal, mut keys) = type_into(&run, &line, "a\n");
    run.await_file("up");
    keys.write_all(b"\x03").unwrap();
    wait_for("the end", LIMIT, || terminal.try_wait().unwrap().is_some());
    assert_eq!(terminal.wait().unwrap().code(), Some(130));
}

/// The user may be typing there.
#[test]
fn a_command_that_waits_in_the_background_writes_nothing_to_the_terminal() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let mut holder = run.command(COMMANDS[0], "echo x > up; exec sleep 600").spawn().unwrap();
    run.await_file("up");
    let waiting = format!("{TENURE} lock l -w 1 true");
    let mut terminal = Command::new("script");
    terminal.args(["-qc", &format!("set -m; {waiting}; echo and now; {waiting} & wait"), "/dev/null"]);
    terminal.env("SHELL", "/bin/bash").env("TERM", "xterm").env("TENURE_ENDPOINTS", &server.address);
    let text = String::from_utf8(terminal.stdin(Stdio::null()).output().unwrap().stdout).unwrap();
    let (in_front, behind) = text.split_once("and now").unwrap();
    assert!(in_front.contains("waiting for lock") && !behind.contains("waiting for lock"), "{text}");
    assert!(behind.contains("was not free"), "{text}");
    send(&holder, Signal::TERM);
    holder.wait().unwrap();
}

/// Arguments of `unshare` for a PID namespace, if this user may create one.
fn container() -> Option<[&'static str; 2]> {
    let alone = ["-pf", "--mount-proc"];
    if Command::new("unshare").args(alone).arg("true").output().is_ok_and(|done| done.status.success()) {
        return Some(alone);
    }
    eprintln!("skipped: this user may not create a PID namespace");
    None
}

/// The session of the shell is outside of the container, so its number is 0 inside.
#[test]
fn ctrl_z_stops_a_command_in_a_container() {
    let Some(alone) = container() else { return };
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let script = format!(
        "perl -e 'setpgrp; exec @ARGV' {TENURE} lock l -- sh -c 'echo x > up; until [ -e go ]; do sleep 0.02; done' & pid=$!
        until [ -s up ]; do sleep 0.02; done
        kill -TSTP $pid
        until grep -q '^State:.T' /proc/$pid/status; do sleep 0.02; done
        kill -CONT $pid; echo x > go; wait $pid"
    );
    let mut shell = Command::new("timeout");
    shell.args(["20", "unshare", "--kill-child"]).args(alone).args(["sh", "-c", &script]);
    shell.env("TENURE_ENDPOINTS", &server.address).current_dir(run.folder.path()).stdin(Stdio::null());
    let done = shell.output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

/// `docker stop` sends SIGTERM to the first process of a container. The system does not end that
/// one.
#[test]
fn sigterm_ends_the_first_process_of_a_container() {
    let Some(alone) = container() else { return };
    let server = Server::start(&[]);
    let commands: [&[&str]; 10] = [
        &["watch", "a"],
        &["service", "watch", "a"],
        &["config", "watch", "a"],
        &["elect", "a", "--watch"],
        &["--command-timeout", "60s", "call", "queues:receive", r#"{"queues":["q"],"wait_ms":20000}"#],
        &["queue", "work", "q", "cat"],
        &["lock", "l", "sleep", "600"],
        &["guard", "file", "f", "--token", "1"],
        &["txn"],
        &["tour", "--serve"],
    ];
    let run = Run::new(&server);
    let started = commands.map(|words| {
        let mut first = Command::new("unshare");
        first.args(alone).arg(TENURE).args(words).env("TENURE_ENDPOINTS", &server.address);
        // Some commands read their input, which stays open.
        first.current_dir(run.folder.path()).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        (words, first.spawn().unwrap())
    });
    for (words, mut outer) in started {
        wait_for(&format!("the end of {words:?}"), LIMIT, || {
            let inner = fs::read_to_string(format!("/proc/{0}/task/{0}/children", outer.id())).unwrap_or_default();
            if let Some(inner) = inner.trim().parse().ok().and_then(Pid::from_raw) {
                // The signal is lost until the process is ready, so it is repeated.
                let _ = kill_process(inner, Signal::TERM);
            }
            outer.try_wait().unwrap().is_some()
        });
    }
}

/// A mistyped program name must not use up a key or a reservation.
#[test]
fn v4_what_cannot_be_started_gives_back_what_was_taken_for_it() {
    let server = with_pool();
    let at = &server.address;
    for (program, code) in [("/no/such/program", 127), ("no-such-program", 127), ("/etc/passwd", 126)] {
        for words in COMMANDS {
            let output = tenure(at, &[words, &["--", program]].concat());
            assert_eq!(output.code, code, "{words:?}: {}", output.err);
            assert!(output.err.contains(&format!("cannot run {program}: ")), "{words:?}: {}", output.err);
        }
    }
    for words in COMMANDS {
        let output = tenure(at, &[words, &["--", "true"]].concat());
        assert_eq!((output.code, output.err.as_str()), (0, ""), "{words:?}");
    }
    assert_eq!(json(at, &["reserve", "list"])["pools"][0]["available"], "999");
}

/// A guarded resource compares only tokens of the same issuer.
#[test]
fn every_command_finds_its_token_and_who_issued_it() {
    let server = with_pool();
    let at = &server.address;
    ok(at, &["queue", "put", "q", "x"]);
    let issuer = json(at, &["status"])[0]["issuer_id"].as_str().unwrap().to_owned();
    for words in COMMANDS.iter().chain([&WORKER]) {
        let run = Run::new(&server);
        let mut supervisor =
            run.command(words, "echo $TENURE_TOKEN $TENURE_ISSUER > new; mv new text").spawn().unwrap();
        let text = run.await_file("text");
        send(&supervisor, Signal::TERM);
        supervisor.wait().unwrap();
        let (token, by) = text.split_once(' ').unwrap_or_default();
        assert!(token.parse::<u64>().is_ok_and(|token| token > 1) && by == issuer, "{words:?}: {text}");
    }
}

/// `flock -c` and crontabs accept a whole line.
#[test]
fn a_whole_line_in_place_of_a_program_comes_with_a_hint() {
    let server = with_pool();
    for words in COMMANDS.iter().chain([&WORKER]) {
        let output = tenure(&server.address, &[*words, &["true && echo x"]].concat());
        assert_eq!(output.code, 127, "{words:?}: {}", output.err);
        assert!(
            output.err.contains("hint: to run a whole line, use a shell: sh -c 'true && echo x'"),
            "{}",
            output.err
        );
    }
}

/// A script without `#!` is run by the shell, as in other programs that start commands.
#[test]
fn a_script_without_a_first_line_runs() {
    let server = Server::start(&[]);
    let script = server.folder.path().join("script");
    fs::write(&script, "echo \"$1\"; exit 4\n").unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let output = tenure(&server.address, &["lock", "l", "--", script.to_str().unwrap(), "a b"]);
    assert_eq!((output.code, output.out.as_str()), (4, "a b\n"), "{}", output.err);
}

/// Leftover processes continue after `lock`, as with flock(1), and end after the other commands, as
/// with systemd.
#[test]
fn what_a_command_leaves_behind_keeps_nothing_open() {
    let server = with_pool();
    let script = "setsid sh -c 'echo $$ > outside; exec sleep 600' & until [ -s outside ]; do sleep 0.02; done; exit 3";
    for words in COMMANDS {
        let run = Run::new(&server);
        // The leftover process holds the pipes of the command's output.
        let began = Instant::now();
        let mut supervisor = run.command(words, script).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        wait_for("the supervisor", LIMIT, || supervisor.try_wait().unwrap().is_some());
        assert_eq!(supervisor.wait().unwrap().code(), Some(3), "{words:?}");
        assert!(began.elapsed() < Duration::from_secs(4), "{words:?}: {:?}", began.elapsed());
        let outside = run.read("outside");
        if words[0] == "lock" {
            assert!(lives(&outside), "a daemon in a session of its own outlives the lock");
            kill_process(Pid::from_raw(outside.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
        } else {
            assert!(!lives(&outside), "{words:?}");
        }
    }
}

/// The server accepts connections, but does not answer.
#[test]
fn v2_a_frozen_server_ends_the_command_with_its_lease() {
    let server = with_pool();
    let commands: [&[&str]; 4] = [
        &["lock", "l", "--ttl", "2s"],
        &["elect", "e", "--ttl", "2s"],
        &["reserve", "seats", "1", "--hold", "2s"],
        &["once", "type=a", "--ttl", "2s", "--on-death", "retry"],
    ];
    let runs = commands.map(|words| {
        let run = Run::new(&server);
        let stubborn = format!("trap '' TERM; {FAMILY}");
        let supervisor = run.command(words, &stubborn).stderr(Stdio::null()).spawn().unwrap();
        (words, run, supervisor)
    });
    let families: Vec<_> = runs.iter().map(|(_, run, _)| run.family()).collect();
    server.freeze();
    for ((words, _run, mut supervisor), family) in runs.into_iter().zip(families) {
        wait_for_end_of(&family, &format!("the end of what {words:?} ran"));
        if words[0] == "once" {
            // It ends after it has reported that its work may be half done.
            kill_process(Pid::from_raw(server.id().cast_signed()).unwrap(), Signal::CONT).unwrap();
        }
        assert_eq!(supervisor.wait().unwrap().code(), Some(76), "{words:?}");
    }
}

#[test]
fn a_service_gets_the_signal_to_stop_without_a_server() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let script = "trap 'echo x > stopped; exit 0' TERM; echo x > up; while :; do sleep 0.02; done";
    let mut supervisor = run.command(SERVICE, script).stderr(Stdio::null()).spawn().unwrap();
    run.await_file("up");
    server.freeze();
    let began = Instant::now();
    send(&supervisor, Signal::TERM);
    run.await_file("stopped");
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    wait_for("the supervisor", LIMIT, || supervisor.try_wait().unwrap().is_some());
    assert_eq!(supervisor.wait().unwrap().code(), Some(0));
}

/// Long before the next renewal, which is due after a third of the ttl.
#[test]
fn a_lock_that_is_taken_away_stops_its_command_within_a_second() {
    let server = Server::start(&[]);
    let at = &server.address;
    for how in ["force", "session"] {
        let run = Run::new(&server);
        let script = "echo $TENURE_SESSION > session; echo $TENURE_TOKEN > token; exec sleep 600";
        let mut supervisor =
            run.command(&["lock", "l", "--ttl", "60s"], script).stderr(Stdio::piped()).spawn().unwrap();
        let (token, session) = (run.await_file("token"), run.read("session"));
        // The client starts to watch a lock after it was held for a moment.
        std::thread::sleep(Duration::from_millis(700));
        let began = Instant::now();
        match how {
            "force" => ok(at, &["lock", "l", "--force-release", "--token", &token, "--reason", "a test"]),
            _ => ok(at, &["session", "end", &session]),
        };
        wait_for("the supervisor", LIMIT, || supervisor.try_wait().unwrap().is_some());
        assert_eq!(supervisor.wait().unwrap().code(), Some(76));
        assert!(began.elapsed() < Duration::from_secs(3), "{how}: {:?}", began.elapsed());
    }
}

/// The command has run, so it must not run again just because the report was delayed.
#[test]
fn a_result_waits_for_the_server() {
    let mut server = with_pool();
    let at = server.address.clone();
    let runs = [&["once", "type=b", "--ttl", "60s"][..], &["reserve", "seats", "7", "--hold", "60s"]].map(|words| {
        let run = Run::new(&server);
        let script = "echo x > up; until [ -e go ]; do sleep 0.02; done";
        let mut command = run.command(words, script);
        let supervisor = command.env("TENURE_COMMAND_TIMEOUT", "300ms").stderr(Stdio::piped()).spawn().unwrap();
        run.await_file("up");
        (run.folder, supervisor)
    });
    server.kill();
    for (folder, _) in &runs {
        fs::write(folder.path().join("go"), "x").unwrap();
    }
    // This is longer than the time limit of a request.
    std::thread::sleep(Duration::from_secs(1));
    server.start_again(&[]);
    for (_folder, supervisor) in runs {
        let output = supervisor.wait_with_output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(0), "{text}");
        assert!(text.contains("no server accepts the report"), "{text}");
    }
    assert_eq!(json(&at, &["once", "get", "type=b"])["record"]["state"], "completed");
    assert_eq!(json(&at, &["reserve", "list"])["pools"][0]["confirmed"], "7");
}

/// With `--on-death skip` no one repeats the work, so an outage must not stop it.
#[test]
fn a_command_that_nobody_repeats_outlives_an_outage() {
    let mut server = Server::start(&[]);
    let at = server.address.clone();
    let (folder, supervisor) = {
        let run = Run::new(&server);
        let script = "echo x > up; until [ -e go ]; do sleep 0.02; done";
        let mut command = run.command(&["once", "type=d", "--ttl", "1s", "--on-death", "skip"], script);
        let supervisor = command.stderr(Stdio::piped()).spawn().unwrap();
        run.await_file("up");
        (run.folder, supervisor)
    };
    server.kill();
    // This is longer than the lease of the attempt.
    std::thread::sleep(Duration::from_secs(2));
    server.start_again(&[]);
    fs::write(folder.path().join("go"), "x").unwrap();
    let output = supervisor.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(json(&at, &["once", "get", "type=d"])["record"]["state"], "completed");
}

/// The machine that does the work may die, and then a waiting one must take over.
#[test]
fn a_wait_for_a_result_outlives_an_outage() {
    let mut server = Server::start(&[]);
    let (folder, mut first, second) = {
        let run = Run::new(&server);
        let script = "echo x > up; until [ -e go ]; do sleep 0.02; done";
        let first = run.command(&["once", "type=e"], script).stderr(Stdio::null()).spawn().unwrap();
        run.await_file("up");
        let mut second = run.command(&["once", "type=e", "--any-command", "--wait", "1h"], "echo x > twice");
        let second = second.env("TENURE_COMMAND_TIMEOUT", "300ms").stderr(Stdio::piped()).spawn().unwrap();
        (run.folder, first, second)
    };
    // By now the second command is waiting.
    std::thread::sleep(Duration::from_secs(1));
    server.kill();
    // It retries every second, and each attempt times out after 300 ms.
    std::thread::sleep(Duration::from_secs(2));
    server.start_again(&[]);
    fs::write(folder.path().join("go"), "x").unwrap();
    let output = second.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && text.contains("already done"), "{}: {text}", output.status);
    assert!(first.wait().unwrap().success() && folder.read("twice").is_empty());
}

/// It is unknown how much of the work was done, so it is not repeated without a decision.
#[test]
fn a_command_that_a_signal_ended_leaves_its_key_undecided() {
    let server = Server::start(&[]);
    let at = &server.address;
    let cut = tenure(at, &["once", "type=c", "--", "sh", "-c", "kill -9 $$"]);
    assert!(cut.code == 137 && cut.err.contains("tenure once reconcile type=c complete"), "{} {}", cut.code, cut.err);
    assert_eq!(tenure(at, &["once", "type=c", "--any-command", "--", "true"]).code, 16);
}
