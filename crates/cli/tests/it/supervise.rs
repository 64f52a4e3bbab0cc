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

use crate::common::{
    COMMAND_TIMEOUT, Server, TENURE, assert_fast, isolated, json, metric, ok, tenure,
    tenure_with_default_signals, wait_for,
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::NamedTempFile;

// ---- For all tests of commands that run in the background ----

/// For a lease that must first survive the pauses of a busy machine, and then expire.
pub(crate) const SHORT_TTL: &str = "5s";
/// For commands that must give up on a server that is gone.
pub(crate) const DEFAULT_TIMEOUT: (&str, &str) = ("TENURE_COMMAND_TIMEOUT", "5s");

/// A `tenure` for this server. Its timeout is long enough that a slow server still gets the last
/// request, such as a release.
pub(crate) fn tenure_at(address: &str) -> Command {
    let mut command = tenure_with_default_signals();
    command
        .env("TENURE_ENDPOINTS", address)
        .env("TENURE_COMMAND_TIMEOUT", "60s")
        .stdin(Stdio::null());
    command
}

/// A process whose output goes to files. It is killed when this is dropped.
pub(crate) struct Process {
    pub(crate) child: Child,
    output: [NamedTempFile; 2],
}

impl Process {
    pub(crate) fn start(command: &mut Command) -> Self {
        Self::start_with(command, |command| command)
    }

    /// `redirect` may send the output elsewhere.
    pub(crate) fn start_with(
        command: &mut Command,
        redirect: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Self {
        let output = [(); 2].map(|()| NamedTempFile::new().unwrap());
        command.stdout(output[0].reopen().unwrap()).stderr(output[1].reopen().unwrap());
        let child = redirect(command)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
        Self { child, output }
    }

    pub(crate) fn stdout(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output[0]).unwrap()).into_owned()
    }

    pub(crate) fn stderr(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output[1]).unwrap()).into_owned()
    }

    pub(crate) fn await_stderr(&self, text: &str) {
        wait_for(&format!("`{text}` on standard error"), || self.stderr().contains(text));
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits for its end, and returns its exit code, or `None` if a signal killed it.
    pub(crate) fn wait(&mut self) -> Option<i32> {
        wait_for("the end of a process", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let status = self.child.wait();
        if std::thread::panicking() {
            eprintln!(
                "process {}: {status:?}\n{}{}",
                self.child.id(),
                self.stdout(),
                self.stderr()
            );
        }
    }
}

/// The state letter of a process, or `None` if it is gone.
fn state(pid: &str) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(')').next()?.trim().chars().next()
}

pub(crate) fn is_alive(pid: &str) -> bool {
    !matches!(state(pid), None | Some('Z' | 'X'))
}

// ---- The supervisor ----

/// Runs other tests again with the code for macOS. `cargo xtask rust/macos --long` runs more of
/// them.
#[test]
#[ignore = "needs ps"]
fn commands_are_supervised_without_a_subreaper() {
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.args([
        "supervise::nothing_outlives_",
        "supervise::the_keeper_alone",
        "supervise::a_signal_arrives_once",
        "supervise::work_in_the_background_that_is_interrupted",
    ]);
    let output = tests.arg("--test-threads=1").env("PRETEND_MACOS", "1").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 5 passed"), "{report}");
}

/// Each way to run a command, up to the `--`. `queue work` is separate, because it releases its job
/// when it ends.
const COMMANDS: [&[&str]; 5] = [
    &["lock", "l", "--ttl", "1h"],
    &["elect", "e", "--ttl", "1h"],
    &["once", "type=a", "--ttl", "1h"],
    &["reserve", "seats", "1", "--ttl", "1h"],
    &["service", "run", "web", "--port", "80"],
];
const SERVICE: &[&str] = COMMANDS[4];
const WORKER: &[&str] = &["queue", "work", "q"];

/// A command with a child, a grandchild, an orphan, and a process in another session.
const FAMILY: &str = "
    sh -c 'echo $$ > child; sleep 600 & echo $! > grandchild; wait' &
    sh -c 'sleep 600 & echo $! > orphan'
    setsid sh -c 'echo $$ > outside; exec sleep 600' &
    until [ -s child ] && [ -s grandchild ] && [ -s orphan ] && [ -s outside ]; do sleep 0.02; done
    echo $$ > command
    exec sleep 600";
const MEMBERS: [&str; 5] = ["command", "child", "grandchild", "orphan", "outside"];

/// Runs commands in their own directory, with a server.
struct Run<'a> {
    server: &'a Server,
    directory: Directory,
}

/// A directory that kills the processes that a test leaves behind.
struct Directory(tempfile::TempDir);

impl Directory {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path().join(name)).unwrap_or_default().trim().to_owned()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        for pid in MEMBERS.iter().filter_map(|name| Pid::from_raw(self.read(name).parse().ok()?)) {
            // The id of a process that has ended may belong to another test by now.
            let directory = fs::read_link(format!("/proc/{}/cwd", pid.as_raw_pid()));
            if directory.is_ok_and(|directory| directory.file_name() == self.path().file_name()) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
    }
}

impl<'a> Run<'a> {
    fn new(server: &'a Server) -> Self {
        Self {
            server,
            directory: Directory(tempfile::tempdir_in(server.directory.path()).unwrap()),
        }
    }

    fn command(&self, words: &[&str], script: &str) -> Command {
        let mut command = tenure_at(&self.server.address);
        command.args(words).args(["--", "sh", "-c", script]).current_dir(self.directory.path());
        // A shell at a terminal also gives each command its own group.
        command.process_group(0);
        command
    }

    fn start(&self, words: &[&str], script: &str) -> Process {
        Process::start(&mut self.command(words, script))
    }

    fn read(&self, name: &str) -> String {
        self.directory.read(name)
    }

    fn await_file(&self, name: &str) -> String {
        wait_for(name, || !self.read(name).is_empty());
        self.read(name)
    }

    fn write(&self, name: &str) {
        fs::write(self.directory.path().join(name), "x").unwrap();
    }

    fn family(&self) -> Vec<String> {
        self.await_file("command");
        MEMBERS.iter().map(|name| self.read(name)).collect()
    }
}

fn wait_for_end_of(family: &[String], reason: &str) {
    wait_for(reason, || !family.iter().any(|pid| is_alive(pid)));
}

fn with_pool() -> Server {
    let server = Server::start(&[]);
    ok(&server.address, &["pool", "create", "seats", "1000"]);
    server
}

/// A stopped supervisor cannot end commands whose lease has expired.
#[test]
fn ctrl_z_stops_what_ignores_it() {
    // The script waits with a built-in command, because a shell that is inside `vfork` never
    // appears as stopped.
    const SCRIPT: &str = "
        trap '' TSTP
        setsid sh -c 'echo $$ > outside; exec sleep 600' &
        echo $$ > command
        read line";
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let mut supervisor = Process::start(run.command(COMMANDS[0], SCRIPT).stdin(Stdio::piped()));
    let pids =
        [run.await_file("command"), run.await_file("outside"), supervisor.child.id().to_string()];
    let is_stopped = |pid: &String| state(pid).unwrap() == 'T';
    supervisor.signal(Signal::TSTP);
    wait_for("all to stop", || pids.iter().all(is_stopped));
    supervisor.signal(Signal::CONT);
    wait_for("all to continue", || !pids.iter().any(is_stopped));
    supervisor.child.stdin.take().unwrap().write_all(b"go\n").unwrap();
    assert_eq!(supervisor.wait(), Some(0));
}

#[test]
fn nothing_outlives_its_supervisor() {
    for signal in [Signal::KILL, Signal::HUP, Signal::TERM] {
        let server = with_pool();
        ok(&server.address, &["queue", "put", "q", "x"]);
        let runs =
            COMMANDS.into_iter().chain((signal != Signal::TERM).then_some(WORKER)).map(|words| {
                let run = Run::new(&server);
                let child = run.start(words, FAMILY);
                (words[0], run, child)
            });
        let runs: Vec<_> = runs.collect();
        for (name, run, mut supervisor) in runs {
            let family = run.family();
            assert!(family.iter().all(|pid| is_alive(pid)), "{name}: {family:?}");
            supervisor.signal(signal);
            let code = supervisor.wait();
            wait_for_end_of(
                &family,
                &format!("the end of what `{name}` ran, after {signal:?}: {code:?}"),
            );
        }
    }
}

/// `kill -9 -- -GROUP` and `timeout -s KILL` kill the supervisor's whole process group.
#[test]
fn nothing_outlives_a_group_that_is_killed_as_a_whole() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let mut supervisor = run.start(COMMANDS[0], FAMILY);
    let family = run.family();
    kill_process_group(Pid::from_child(&supervisor.child), Signal::KILL).unwrap();
    supervisor.wait();
    wait_for_end_of(&family, "the end of the command");
}

#[test]
fn the_keeper_alone_may_be_killed_too() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let mut supervisor = run.start(COMMANDS[0], FAMILY);
    let family = run.family();
    let parent = |pid: &str| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        stat.rsplit(')').next().unwrap().split_whitespace().nth(1).unwrap().to_owned()
    };
    let keeper = parent(&family[0]);
    assert_eq!(parent(&keeper), supervisor.child.id().to_string());
    kill_process(Pid::from_raw(keeper.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    wait_for_end_of(&family, "the end of the command");
    assert_eq!(supervisor.wait(), Some(76));
}

/// Ctrl-C at a terminal sends the signal to the supervisor's whole group.
#[test]
fn a_signal_arrives_once() {
    let server = with_pool();
    for words in COMMANDS {
        let run = Run::new(&server);
        let script = "trap 'echo int >> received' INT; echo x > up; until [ -e go ]; do sleep \
            0.02; done; exit 5";
        let mut supervisor = run.start(words, script);
        run.await_file("up");
        kill_process_group(Pid::from_child(&supervisor.child), Signal::INT).unwrap();
        run.await_file("received");
        run.write("go");
        assert_eq!(supervisor.wait(), Some(5), "{words:?}");
        assert_eq!(run.read("received"), "int", "{words:?}");
    }
}

/// Starts a shell with this line in a new terminal, and types into it.
fn type_into(run: &Run, line: &str, typed: &str) -> (Process, std::process::ChildStdin) {
    let mut terminal = Command::new("env");
    isolated(&mut terminal).args(["--default-signal=INT", "script", "-qefc", line, "/dev/null"]);
    terminal.current_dir(run.directory.path()).env("SHELL", "/bin/bash").env("TERM", "xterm");
    terminal
        .env("TENURE_ENDPOINTS", &run.server.address)
        .envs([COMMAND_TIMEOUT])
        .stdin(Stdio::piped());
    assert!(
        Command::new("script").arg("--version").output().is_ok(),
        "this test needs the program `script`"
    );
    let mut terminal = Process::start(&mut terminal);
    let mut keys = terminal.child.stdin.take().unwrap();
    keys.write_all(typed.as_bytes()).unwrap();
    (terminal, keys)
}

/// `sudo` and `ssh` prompt for passwords by reading from the terminal. Afterwards, the next program
/// must get the terminal back.
#[test]
#[ignore = "needs script"]
fn a_command_can_ask_a_question() {
    const ASK: &str =
        "stty -echo; read one; read two < /dev/tty; stty echo; echo $one $two > received";
    let server = with_pool();
    ok(&server.address, &["config", "put", "c", "1"]);
    let config = &["config", "run", "c", "--file", "settings"][..];
    let nested = &["lock", "outer", "--", TENURE, "once", "type=inner"][..];
    let all = COMMANDS.into_iter().chain([config, nested]).map(|words| {
        let run = Run::new(&server);
        let line = format!(
            "{TENURE} {} -- sh -c '{ASK}'; read three; echo $three > after",
            words.join(" ")
        );
        let terminal = type_into(&run, &line, "a\nb\nc\n");
        (words, run, terminal)
    });
    for (words, run, (mut terminal, _keys)) in all.collect::<Vec<_>>() {
        terminal.wait();
        assert_eq!(
            (run.read("received").as_str(), run.read("after").as_str()),
            ("a b", "c"),
            "{words:?}"
        );
    }
}

/// Ctrl-C and Ctrl-Z reach the command in the foreground.
#[test]
#[ignore = "needs script"]
fn ctrl_c_ends_a_command_that_has_asked() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    // After it writes `up`, the script runs only shell built-ins, because dash misses a SIGINT that
    // arrives while it forks.
    let line = format!("{TENURE} lock l -- sh -c 'read one; echo x > up; read two'");
    let (mut terminal, mut keys) = type_into(&run, &line, "a\n");
    run.await_file("up");
    keys.write_all(b"\x03").unwrap();
    assert_eq!(terminal.wait(), Some(130));
}

/// The user may be typing at the terminal while the command waits in the background.
#[test]
#[ignore = "needs script"]
fn a_command_that_waits_in_the_background_writes_nothing_to_the_terminal() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let _holder = run.start(COMMANDS[0], "echo x > up; exec sleep 600");
    run.await_file("up");
    let line = format!(
        "set -m; {TENURE} lock l -w 1 true & wait; echo and now; {TENURE} lock l -w 1h true"
    );
    let (mut terminal, mut keys) = type_into(&run, &line, "");
    let shows_the_wait = |text: &str| text.contains("waiting for lock");
    wait_for("the line in the foreground", || {
        terminal
            .stdout()
            .split_once("and now")
            .is_some_and(|(_, after_fg)| shows_the_wait(after_fg))
    });
    keys.write_all(b"\x03").unwrap();
    terminal.wait();
    let text = terminal.stdout();
    let (behind, _) = text.split_once("and now").unwrap();
    assert!(behind.contains("was not free") && !shows_the_wait(behind), "{text}");
}

/// A command that runs its remaining arguments as the first process of a new PID namespace.
fn container(run: &Run) -> Command {
    const ALONE: [&str; 6] =
        ["--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"];
    let tried = Command::new("unshare").args(ALONE).arg("true").output();
    assert!(
        tried.as_ref().is_ok_and(|tried| tried.status.success()),
        "this test needs user namespaces: {tried:?}"
    );
    let mut command = Command::new("unshare");
    isolated(&mut command).args(ALONE).current_dir(run.directory.path());
    command.env("TENURE_ENDPOINTS", &run.server.address).envs([COMMAND_TIMEOUT]);
    command
}

/// The shell's Unix session is outside the container's PID namespace, so its session id appears as
/// 0 inside.
#[test]
#[ignore = "needs user namespaces"]
fn ctrl_z_stops_a_command_in_a_container() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    // With `set -m`, the job gets its own group.
    let script = format!(
        "set -m; {TENURE} lock l --ttl 1h -- sh -c 'echo x > up; until [ -e go ]; do sleep 0.02; \
done' & pid=$!; set +m
        until [ -s up ]; do sleep 0.02; done
        kill -TSTP $pid
        until grep -q '^State:.T' /proc/$pid/status; do sleep 0.02; done
        kill -CONT $pid; echo x > go; wait $pid"
    );
    assert_eq!(
        Process::start(container(&run).args(["bash", "-c", &script]).stdin(Stdio::null())).wait(),
        Some(0)
    );
}

/// `docker stop` sends SIGTERM to the first process of a container, which the kernel does not
/// terminate by default.
#[test]
#[ignore = "needs user namespaces"]
fn sigterm_ends_the_first_process_of_a_container() {
    let server = with_pool();
    ok(&server.address, &["reserve", "seats", "1000", "--ttl", "1h"]);
    let commands: [&[&str]; 10] = [
        &["watch", "a"],
        &["service", "watch", "a"],
        &["config", "watch", "a"],
        &["elect", "a", "--watch"],
        &["call", "reservations:reserve", r#"{"pool":"seats","quantity":1,"wait_ms":3600000}"#],
        &["queue", "work", "q", "cat"],
        &["lock", "l", "sleep", "600"],
        &["guard", "file", "f", "--token", "1"],
        &["txn"],
        &["tour", "--serve"],
    ];
    let run = Run::new(&server);
    let started = commands.map(|words| {
        // Some commands read their input, which stays open.
        (words, Process::start(container(&run).arg(TENURE).args(words).stdin(Stdio::piped())))
    });
    for (words, mut outer) in started {
        wait_for(&format!("the end of {words:?}"), || {
            let inner =
                fs::read_to_string(format!("/proc/{0}/task/{0}/children", outer.child.id()))
                    .unwrap_or_default();
            if let Some(inner) = inner.trim().parse().ok().and_then(Pid::from_raw) {
                // The signal is lost until the process is ready, so it is repeated.
                let _ = kill_process(inner, Signal::TERM);
            }
            outer.child.try_wait().unwrap().is_some()
        });
    }
}

/// A mistyped program name must not use up a key or a reservation.
#[test]
fn a_command_that_cannot_start_releases_its_grant() {
    let server = with_pool();
    let at = &server.address;
    let start = |words: &[&str], command: &[&str]| {
        Process::start(tenure_at(at).args(words).arg("--").args(command))
    };
    for (program, code) in
        [("/no/such/program", 127), ("no-such-program", 127), ("/etc/passwd", 126)]
    {
        for (words, mut process) in COMMANDS.map(|words| (words, start(words, &[program]))) {
            assert_eq!(process.wait(), Some(code), "{words:?}");
            assert!(process.stderr().contains(&format!("cannot run {program}: ")), "{words:?}");
        }
    }
    assert_eq!(json(at, &["lock", "list"])["locks"], serde_json::json!([]));
    for (words, mut process) in COMMANDS.map(|words| (words, start(words, &["echo", "ran"]))) {
        assert_eq!((process.wait(), process.stdout().as_str()), (Some(0), "ran\n"), "{words:?}");
        // The only allowed output is the "waiting for" message of a slow grant.
        assert!(process.stderr().lines().all(|line| line.starts_with("waiting for ")), "{words:?}");
    }
    assert_eq!(json(at, &["pool", "list"])["pools"][0]["available"], "999");
}

/// A guarded resource compares only tokens of the same issuer.
#[test]
fn every_command_finds_its_token_and_who_issued_it() {
    let server = with_pool();
    let at = &server.address;
    ok(at, &["queue", "put", "q", "x"]);
    let issuer = json(at, &["status"])[0]["issuer_id"].as_str().unwrap().to_owned();
    let kinds = ["", "", "ONCE_", "RESERVATION_", "INSTANCE_", "JOB_"];
    for (words, kind) in COMMANDS.iter().chain([&WORKER]).zip(kinds) {
        let run = Run::new(&server);
        let script = format!("echo $TENURE_{kind}TOKEN $TENURE_{kind}ISSUER > new; mv new text");
        let mut supervisor = run.start(words, &script);
        let text = run.await_file("text");
        supervisor.signal(Signal::TERM);
        supervisor.wait();
        let (token, by) = text.split_once(' ').unwrap_or_default();
        assert!(
            token.parse::<u64>().is_ok_and(|token| token > 1) && by == issuer,
            "{words:?}: {text}"
        );
    }
}

/// `flock -c` and crontabs accept a whole line.
#[test]
fn a_whole_line_instead_of_a_program_comes_with_a_hint() {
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
    let script = server.directory.path().join("script");
    fs::write(&script, "echo \"$1\"; exit 4\n").unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let output = tenure(&server.address, &["lock", "l", "--", script.to_str().unwrap(), "a b"]);
    assert_eq!((output.code, output.out.as_str()), (4, "a b\n"), "{}", output.err);
}

/// The `tenure` commands that report their child's success to the server.
const RECORDING: [&[&str]; 3] = [COMMANDS[2], COMMANDS[3], WORKER];

fn is_recorded(at: &str, words: &[&str]) -> bool {
    match words[0] {
        "once" => json(at, &["once", "get", words[1]])["record"]["state"] == "completed",
        "reserve" => json(at, &["pool", "list"])["pools"][0]["confirmed"] == "1",
        _ => json(at, &["queue", "list", "q"])["queues"][0]["done"] == "1",
    }
}

/// Starts each command in [`RECORDING`] with a script, and waits until the command is waiting for
/// the script's background processes.
fn start_background_work<'a>(
    server: &'a Server,
    script: &str,
) -> [(&'static [&'static str], Run<'a>, Process); 3] {
    ok(&server.address, &["queue", "put", "q", "x"]);
    let runs = RECORDING.map(|words| {
        let run = Run::new(server);
        let supervisor = run.start(words, script);
        (words, run, supervisor)
    });
    runs.iter().for_each(|(.., supervisor)| supervisor.await_stderr("left in the background"));
    runs
}

#[test]
fn work_in_the_background_is_finished_before_a_success_is_recorded() {
    // The second background process has left the process group and outlives the first, but must be
    // awaited too. The third, a daemon, is not awaited.
    const SCRIPT: &str = "
        (until [ -e go ]; do sleep 0.05; done; echo x > first) > /dev/null 2>&1 &
        setsid sh -c 'until [ -e first ]; do sleep 0.05; done; sleep 0.6; echo late; echo late \
>&2; echo x > second' &
        setsid sh -c 'echo $$ > outside; exec sleep 600' > /dev/null 2>&1 &";
    let server = with_pool();
    let runs = start_background_work(&server, SCRIPT);
    for (words, run, _) in &runs {
        assert!(!is_recorded(&server.address, words), "{words:?}");
        run.write("go");
    }
    for (words, run, _supervisor) in runs {
        wait_for("the record", || is_recorded(&server.address, words));
        assert_eq!(run.read("first"), "x", "{words:?}");
        run.await_file("second");
        assert!(is_alive(&run.await_file("outside")), "{words:?}");
    }
    assert_eq!(
        json(&server.address, &["once", "get", "type=a"])["record"]["result"]["body"],
        "late\n"
    );
}

#[test]
fn work_in_the_background_is_awaited_even_in_its_own_process_group() {
    const SCRIPT: &str = "
        timeout 600 sh -c 'echo x > began; until [ -e go ]; do sleep 0.05; done' > /dev/null 2>&1 &
        until [ -e began ]; do sleep 0.05; done";
    let server = with_pool();
    for (words, run, _supervisor) in start_background_work(&server, SCRIPT) {
        assert!(!is_recorded(&server.address, words), "{words:?}");
        run.write("go");
        wait_for("the record", || is_recorded(&server.address, words));
    }
}

#[test]
fn work_in_the_background_that_is_interrupted_is_not_recorded_as_done() {
    for signal in [Signal::INT, Signal::HUP] {
        let server = with_pool();
        for (words, run, mut supervisor) in
            start_background_work(&server, "sleep 600 & echo $! > child")
        {
            supervisor.signal(if words == WORKER { Signal::HUP } else { signal });
            let expected = if words == WORKER { 0 } else { 128 + signal.as_raw() };
            assert_eq!(supervisor.wait(), Some(expected), "{words:?}");
            assert!(
                !is_alive(&run.read("child")) && !is_recorded(&server.address, words),
                "{words:?}"
            );
        }
    }
}

/// If the child fails, the processes that it left behind keep running under `tenure lock`, as with
/// flock(1). The other commands kill them, as systemd does.
#[test]
fn what_a_command_leaves_behind_keeps_nothing_open() {
    let server = with_pool();
    let script = "setsid sh -c 'echo $$ > outside; exec sleep 600' & until [ -s outside ]; do \
        sleep 0.02; done; exit 3";
    for words in COMMANDS {
        let run = Run::new(&server);
        // The leftover process holds the pipes of the command's output.
        let began = Instant::now();
        let mut supervisor = Process::start_with(&mut run.command(words, script), |it| {
            it.stdout(Stdio::piped()).stderr(Stdio::piped())
        });
        assert_eq!(supervisor.wait(), Some(3), "{words:?}");
        assert_fast(words[0], began.elapsed(), Duration::from_secs(4));
        let outside = run.read("outside");
        if words[0] == "lock" {
            assert!(is_alive(&outside), "a daemon in a session of its own outlives the lock");
        } else {
            assert!(!is_alive(&outside), "{words:?}");
        }
    }
}

/// The server accepts connections, but does not respond.
#[test]
fn a_frozen_server_ends_the_command_with_its_lease() {
    let server = with_pool();
    let commands: [&[&str]; 4] = [
        &["lock", "l", "--ttl", SHORT_TTL],
        &["elect", "e", "--ttl", SHORT_TTL],
        &["reserve", "seats", "1", "--hold", SHORT_TTL],
        &["once", "type=a", "--ttl", SHORT_TTL, "--on-unknown", "retry"],
    ];
    let runs = commands.map(|words| {
        let run = Run::new(&server);
        let stubborn = format!("trap '' TERM; {FAMILY}");
        let supervisor = Process::start(run.command(words, &stubborn).envs([DEFAULT_TIMEOUT]));
        (words, run, supervisor)
    });
    let families: Vec<_> = runs.iter().map(|(_, run, _)| run.family()).collect();
    server.freeze();
    for ((words, _run, mut supervisor), family) in runs.into_iter().zip(families) {
        wait_for_end_of(&family, &format!("the end of what {words:?} ran"));
        if words[0] == "once" {
            // The supervisor exits only after it has reported to the server that its work may be
            // half done.
            server.thaw();
        }
        assert_eq!(supervisor.wait(), Some(76), "{words:?}");
    }
}

#[test]
fn a_service_gets_the_signal_to_stop_without_a_server() {
    let server = Server::start(&[]);
    let run = Run::new(&server);
    let script = "trap 'echo x > stopped; exit 0' TERM; echo x > up; while :; do sleep 0.02; done";
    // This supervisor would hang if it waited for the server before it forwarded the signal.
    let mut patient =
        Process::start(run.command(SERVICE, script).env("TENURE_COMMAND_TIMEOUT", "1h"));
    run.await_file("up");
    let other = Run::new(&server);
    let words = ["service", "run", "other", "--port", "80"];
    let mut hasty = Process::start(other.command(&words, script).envs([DEFAULT_TIMEOUT]));
    other.await_file("up");
    server.freeze();
    let began = Instant::now();
    patient.signal(Signal::TERM);
    hasty.signal(Signal::TERM);
    run.await_file("stopped");
    assert_fast("the signal", began.elapsed(), Duration::from_secs(1));
    assert_eq!(hasty.wait(), Some(0), "it ends without the server");
    server.thaw();
    assert_eq!(patient.wait(), Some(0));
}

/// The command must be stopped long before the next renewal, which is due after a third of the TTL.
#[test]
fn a_lock_that_is_taken_away_stops_its_command() {
    for how in ["force", "session"] {
        let server = Server::start(&[]);
        let (at, run) = (&server.address, Run::new(&server));
        let script = "echo $TENURE_SESSION > session; echo $TENURE_TOKEN > token; exec sleep 600";
        let mut supervisor = run.start(COMMANDS[0], script);
        let (token, session) = (run.await_file("token"), run.read("session"));
        wait_for("watches of the session and the lock", || {
            metric(at, "tenure_watch_streams ") >= 2.0
        });
        let began = Instant::now();
        match how {
            "force" => ok(at, &["lock", "release", "l", "--token", &token, "--reason", "a test"]),
            _ => ok(at, &["session", "end", &session]),
        };
        assert_eq!(supervisor.wait(), Some(76), "{how}");
        assert_fast(how, began.elapsed(), Duration::from_secs(3));
    }
}

const UNTIL_GO: &str = "echo x > up; until [ -e go ]; do sleep 0.05; done";
/// The message that a command prints when it could not report its result within the request
/// timeout.
const REPORT_FAILED: &str = "no server accepts the report";

/// The command has run, so it must not run again just because the report was delayed.
#[test]
fn a_result_waits_for_the_server() {
    let mut server = with_pool();
    let at = server.address.clone();
    let runs = [&["once", "type=b", "--ttl", "1h"][..], &["reserve", "seats", "7", "--hold", "1h"]]
        .map(|words| {
            let run = Run::new(&server);
            let supervisor = Process::start(run.command(words, UNTIL_GO).envs([DEFAULT_TIMEOUT]));
            run.await_file("up");
            (run.directory, supervisor)
        });
    server.kill();
    for (directory, _) in &runs {
        fs::write(directory.path().join("go"), "x").unwrap();
    }
    runs.iter().for_each(|(_, supervisor)| supervisor.await_stderr(REPORT_FAILED));
    server.start_again(&[]);
    for (_directory, mut supervisor) in runs {
        assert_eq!(supervisor.wait(), Some(0));
    }
    assert_eq!(json(&at, &["once", "get", "type=b"])["record"]["state"], "completed");
    assert_eq!(json(&at, &["pool", "list"])["pools"][0]["confirmed"], "7");
}

/// With `--on-unknown skip` the work is never repeated, so an outage must not stop it.
#[test]
fn a_command_that_is_never_retried_outlives_an_outage() {
    let mut server = Server::start(&[]);
    let run = Run::new(&server);
    let mut supervisor =
        run.start(&["once", "type=d", "--ttl", "1s", "--on-unknown", "skip"], UNTIL_GO);
    run.await_file("up");
    let directory = run.directory;
    server.kill();
    // The supervisor prints this when its heartbeats have failed for a second, so its lease has
    // ended.
    supervisor.await_stderr("no server is accepting requests");
    server.start_again(&[]);
    fs::write(directory.path().join("go"), "x").unwrap();
    assert_eq!(supervisor.wait(), Some(0));
    assert_eq!(json(&server.address, &["once", "get", "type=d"])["record"]["state"], "completed");
}

/// The machine that does the work may die, and then a waiting one must take over.
#[test]
fn a_wait_for_a_result_outlives_an_outage() {
    let mut server = Server::start(&[]);
    let run = Run::new(&server);
    let start = |words, script| Process::start(run.command(words, script).envs([DEFAULT_TIMEOUT]));
    let mut first = start(&["once", "type=e", "--ttl", "1h"][..], UNTIL_GO);
    run.await_file("up");
    let mut second = start(&["once", "type=e", "--any-command", "--wait", "1h"], "echo x > twice");
    second.await_stderr("waiting for the result");
    let directory = run.directory;
    server.kill();
    // Wait until the first command fails to report its result, which proves that the outage has
    // outlasted the request timeout.
    fs::write(directory.path().join("go"), "x").unwrap();
    first.await_stderr(REPORT_FAILED);
    server.start_again(&[]);
    assert_eq!((first.wait(), second.wait()), (Some(0), Some(0)));
    assert!(second.stderr().contains("already done") && directory.read("twice").is_empty());
}

/// It is unknown how much of the work was done, so it is not repeated without a decision.
#[test]
fn a_command_that_a_signal_ended_leaves_its_key_undecided() {
    let server = Server::start(&[]);
    let at = &server.address;
    let cut = tenure(at, &["once", "type=c", "--", "sh", "-c", "kill -9 $$"]);
    assert!(
        cut.code == 137 && cut.err.contains("tenure once reconcile type=c complete"),
        "{} {}",
        cut.code,
        cut.err
    );
    assert_eq!(tenure(at, &["once", "type=c", "--any-command", "--", "true"]).code, 16);
}
