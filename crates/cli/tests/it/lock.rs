//! `tenure lock` with real processes that freeze, die and restart.
//!
//! - Two jobs under one lock never overlap.
//! - If the lock cannot be renewed, the command gets a warning before the deadline. At the deadline
//!   it is killed.
//! - After a freeze, a guarded write of the old owner is refused. An unguarded one overwrites the
//!   data of the new owner.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant, SystemTime};

use crate::common::{COMMAND_TIMEOUT, TENURE, assert_fast, free_address, isolated, run, wait_for};
use crate::supervise::{DEFAULT_TIMEOUT, Process, SHORT_TTL, is_alive, tenure_at};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::Value;

/// A server in its own directory, and the commands of these tests.
struct Server(crate::common::Server);

impl Server {
    fn start() -> Self {
        Self(crate::common::Server::start(&[]))
    }

    /// Kills the server, and starts it again with the same directory and address.
    fn restart(&mut self) {
        self.kill();
        self.0.start_again(&[]);
    }

    fn kill(&mut self) {
        self.0.kill();
    }

    fn tenure(&self, args: &[&str]) -> Command {
        let mut command = tenure_at(&self.0.address);
        command.args(args).env("TENURE", TENURE);
        command
    }

    /// `tenure lock` with these flags, running this shell script.
    fn lock(&self, flags: &[&str], script: &str) -> Command {
        let mut command = self.tenure(&["lock"]);
        command.args(flags).args(["--", "sh", "-c", script]).current_dir(self.0.directory.path());
        command
    }

    fn run(&self, flags: &[&str], script: &str) -> Output {
        run(&mut self.lock(flags, script), "")
    }

    fn spawn(&self, flags: &[&str], script: &str) -> Process {
        Process::start(&mut self.lock(flags, script))
    }

    /// The state of the lock `l`.
    fn info(&self) -> Value {
        serde_json::from_str::<Value>(&self.0.get("/v1/locks/l").body).unwrap()["lock"].take()
    }

    fn get(&self, key: &str) -> String {
        String::from_utf8(self.tenure(&["get", key]).output().unwrap().stdout)
            .unwrap()
            .trim()
            .to_owned()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.directory.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default().trim().to_owned()
    }

    /// Waits until a script has written this file, and returns its content.
    fn await_file(&self, name: &str) -> String {
        wait_for(name, || !self.read(name).is_empty());
        self.read(name)
    }
}

fn pid(number: &str) -> Pid {
    Pid::from_raw(number.parse().unwrap()).unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn two_jobs_under_one_lock_never_overlap() {
    let server = Server::start();
    // `mkdir` fails if another job is running.
    let job = "mkdir busy || echo overlap >> trouble; echo $TENURE_TOKEN >> tokens; sleep 0.05; \
        rmdir busy";
    let round = |_| server.spawn(&["jobs/one", "--ttl", "1h", "--wait", "1h"], job);
    for _ in 0..3 {
        let copies: Vec<_> = (0..3).map(round).collect();
        for mut copy in copies {
            assert_eq!(copy.wait(), Some(0));
        }
    }
    assert_eq!(server.read("trouble"), "");
    let tokens: Vec<u64> =
        server.read("tokens").lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(tokens.len(), 9);
    assert!(tokens.is_sorted_by(|a, b| a < b), "each grant has a higher token: {tokens:?}");
}

#[test]
fn a_frozen_owners_guarded_write_is_refused() {
    let server = Server::start();
    let job = r#"
        echo $TENURE_TOKEN > token.a; echo $TENURE_SESSION > session.a; echo $$ > pid.a
        until [ -e go ]; do sleep 0.05; done
        "$TENURE" put careless a --no-fence
        "$TENURE" put guarded a --require-lock "$TENURE_LOCK:$TENURE_TOKEN" 2> refusal
        echo $? > code.a; exec sleep 600"#;
    let mut frozen = server.spawn(&["jobs/report", "--ttl", "1h"], job);
    let child = pid(&server.await_file("pid.a"));
    frozen.signal(Signal::STOP);
    kill_process_group(child, Signal::STOP).unwrap();
    // End the session by hand. In the demo test below, it expires instead.
    assert!(
        server
            .tenure(&["session", "end", &server.read("session.a")])
            .output()
            .unwrap()
            .status
            .success()
    );

    // The new owner still holds the lock when the old one wakes up.
    let takeover = r#"echo $TENURE_TOKEN > token.b
        "$TENURE" put careless b && "$TENURE" put guarded b --require-lock "$TENURE_LOCK:$TENURE_TOKEN"
        echo $? > code.b
        until [ -e done ]; do sleep 0.05; done"#;
    let mut other = server.spawn(&["jobs/report", "--ttl", "1h"], takeover);
    assert_eq!(server.await_file("code.b"), "0");
    let (token_a, token_b): (u64, u64) =
        (server.read("token.a").parse().unwrap(), server.read("token.b").parse().unwrap());
    assert!(token_b > token_a);

    // Resume the command before its `tenure lock` supervisor, which is the dangerous order.
    fs::write(server.path("go"), "go").unwrap();
    kill_process_group(child, Signal::CONT).unwrap();
    assert_eq!(server.await_file("code.a"), "12");
    let refusal = server.read("refusal");
    assert!(
        refusal.contains(&format!("token {token_a} of lock `jobs/report` is stale")),
        "{refusal}"
    );
    assert!(
        refusal.contains(&format!("under token {token_b}")) && refusal.contains("hint:"),
        "{refusal}"
    );
    assert_eq!((server.get("careless").as_str(), server.get("guarded").as_str()), ("a", "b"));

    frozen.signal(Signal::CONT);
    assert_eq!(frozen.wait(), Some(76));
    fs::write(server.path("done"), "done").unwrap();
    assert_eq!(other.wait(), Some(0), "the new owner was not disturbed");
}

#[test]
fn a_thawed_supervisor_kills_before_anything_else() {
    let server = Server::start();
    let mut frozen = server.spawn(&["l", "--ttl", SHORT_TTL], "echo $$ > pid; exec sleep 600");
    let child = server.await_file("pid");
    // Only the supervisor freezes, so nothing can stop its command at the end of the lease.
    frozen.signal(Signal::STOP);
    wait_for("the end of the lease", || server.info()["holder_count"] == "0");
    assert!(is_alive(&child));
    frozen.signal(Signal::CONT);
    wait_for("the kill", || !is_alive(&child));
    assert_eq!(frozen.wait(), Some(76));
}

#[test]
fn a_killed_supervisor_takes_its_command_with_it() {
    let server = Server::start();
    let supervisor = server.spawn(&["l", "--ttl", "1h"], "echo $$ > pid; exec sleep 600");
    let child = server.await_file("pid");
    supervisor.signal(Signal::KILL);
    wait_for("the command's end", || !is_alive(&child));
}

#[test]
fn exit_codes_are_the_commands_own_or_of_the_table() {
    let server = Server::start();
    let code = |flags: &[&str], script: &str| server.run(flags, script).status.code();
    assert_eq!(code(&["l"], "exit 0"), Some(0));
    assert_eq!(code(&["l"], "exit 23"), Some(23));
    assert_eq!(code(&["l"], "kill -9 $$"), Some(137));
    assert_eq!(
        server.tenure(&["lock", "l", "--", "/no/such/command"]).output().unwrap().status.code(),
        Some(127)
    );
    assert_eq!(
        server.tenure(&["lock", "l", "--", "/etc/passwd"]).output().unwrap().status.code(),
        Some(126)
    );
    assert_eq!(
        server.tenure(&["lock", "l", "sh", "-c", "exit 4"]).output().unwrap().status.code(),
        Some(4)
    );
    assert_eq!(server.tenure(&["lock", "l"]).output().unwrap().status.code(), Some(64));
    let nowhere = free_address();
    let unreachable =
        server.tenure(&["lock", "l", "--endpoints", &nowhere, "--", "true"]).output().unwrap();
    assert_eq!(unreachable.status.code(), Some(69));
    assert!(text(&unreachable.stderr).contains(&nowhere), "{}", text(&unreachable.stderr));
}

#[test]
fn a_held_lock_is_refused_with_or_without_a_wait_and_names_its_holder() {
    let server = Server::start();
    let mut holder =
        server.spawn(&["l", "--ttl", "1h"], "echo $TENURE_SESSION > session; exec sleep 600");
    server.await_file("session");

    let began = Instant::now();
    let refused = server.run(&["-n", "l"], "echo ran > ran");
    assert_eq!(refused.status.code(), Some(1));
    let whose = format!("(process {} on ", holder.child.id());
    assert!(text(&refused.stderr).contains(&whose), "{whose} {}", text(&refused.stderr));
    assert_fast("the refusal", began.elapsed(), Duration::from_secs(2));

    let began = Instant::now();
    assert_eq!(
        server.run(&["-w", "0.5", "-E", "42", "l"], "echo ran > ran").status.code(),
        Some(42)
    );
    assert!(began.elapsed() >= Duration::from_millis(500));
    assert_eq!(server.read("ran"), "", "no command ran without the lock");

    // A waiter that gets a signal leaves the queue, and does not run its command.
    let mut waiter = server.spawn(&["l", "--ttl", "1h", "--wait", "1h"], "echo ran > ran");
    wait_for("the waiter to be in the queue", || server.info()["waiter_count"] == "1");
    waiter.signal(Signal::TERM);
    assert_eq!(waiter.wait(), Some(143));

    holder.signal(Signal::TERM);
    assert_eq!(holder.wait(), Some(143), "the command got the signal, too");
    assert_eq!(
        server.run(&["-n", "l"], "true").status.code(),
        Some(0),
        "the lock is free, and the queue is empty"
    );
}

#[test]
fn the_environment_names_the_grant() {
    let server = Server::start();
    let now_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    let began_ms = now_ms();
    let output = server.run(&["a b", "--ttl", "1h"], "env");
    let environment = text(&output.stdout);
    let value = |name: &str| {
        environment
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{name}=")))
            .unwrap()
            .to_owned()
    };
    assert_eq!(
        (value("TENURE_LOCK"), value("ETCD_LOCK_KEY"), value("CONSUL_LOCK_HELD")),
        ("a b".into(), "a b".into(), "true".into())
    );
    assert_eq!(value("TENURE_TOKEN"), value("ETCD_LOCK_REV"));
    assert_eq!(value("TENURE_ENDPOINTS"), server.0.address);
    assert!(
        value("TENURE_TOKEN").parse::<u64>().unwrap() > 1
            && value("TENURE_SESSION").parse::<u64>().unwrap() > 0
    );
    let deadline: u128 = value("TENURE_DEADLINE_MS").parse().unwrap();
    // The client's deadline is 11 % shorter than the TTL, to allow for the safety margin and clock
    // drift.
    assert!(
        (began_ms + 3_000_000..now_ms() + 3_600_000).contains(&deadline),
        "{deadline} {began_ms}"
    );
}

#[test]
fn signals_reach_the_whole_group() {
    let server = Server::start();
    let script = "trap 'echo parent > hup.parent' HUP; sh -c 'trap \"echo child > hup.child; \
        exit\" HUP; echo up > up; while :; do sleep 0.05; done' & wait; wait; exit 5";
    let mut job = server.spawn(&["l", "--ttl", "1h"], script);
    server.await_file("up");
    job.signal(Signal::HUP);
    assert_eq!(server.await_file("hup.child"), "child");
    assert_eq!(server.await_file("hup.parent"), "parent");
    assert_eq!(job.wait(), Some(5));
}

#[test]
fn without_a_server_the_command_is_warned_and_then_killed() {
    let mut server = Server::start();
    // Both processes ignore the warning signal, and one is in the background, so the whole process
    // group must be killed.
    let script = "trap 'date +%s%N > warned' TERM; sh -c 'trap \"\" TERM; echo $$ > pid.child; \
        exec sleep 600' & echo $$ > pid; while :; do date +%s%N >> alive; sleep 0.05; done";
    // A busy machine needs seconds both to start the command and to let it handle the warning
    // signal.
    let mut job = Process::start(
        server.lock(&["l", "--ttl", "8s", "--grace", "3s"], script).envs([DEFAULT_TIMEOUT]),
    );
    let (parent, child) = (server.await_file("pid"), server.await_file("pid.child"));
    let killed_at = Instant::now();
    server.kill();
    let lease_end = SystemTime::UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(8);
    assert_eq!(job.wait(), Some(76));
    // The last renewal was sent before the server was killed. Of the 8 s TTL, the client uses 7.12
    // s. Before it exits, the program also tries to end the session.
    assert_fast("the end", killed_at.elapsed(), Duration::from_millis(7_120 + 300 + 500));
    assert!(job.stderr().contains("was lost while the command ran"));
    assert!(!is_alive(&parent) && !is_alive(&child));
    let (warned, alive) = (last_time(&server.read("warned")), last_time(&server.read("alive")));
    assert!(warned < alive, "the warning comes while there is time left");
    // Allow 5 s of slack, because `tenure lock` may be starved of CPU. A unit test checks the exact
    // moment of the kill.
    assert!(
        alive < lease_end + Duration::from_secs(5),
        "it ran {:?} after its lease",
        alive - lease_end
    );
    assert_fast("the kill after the warning", alive - warned, Duration::from_millis(3_200));
}

#[test]
fn without_a_server_a_signal_ends_it_before_its_lease_does() {
    let mut server = Server::start();
    // The second command handles the signal, and succeeds.
    let scripts = [
        "echo up > a; exec sleep 600",
        "trap 'exit 0' TERM; echo up > b; while :; do sleep 0.05; done",
    ];
    let jobs = ["a", "b"].into_iter().zip(scripts).map(|(name, script)| {
        let job =
            Process::start(server.lock(&[name, "--ttl", "1h"], script).envs([DEFAULT_TIMEOUT]));
        server.await_file(name);
        job
    });
    let jobs: Vec<_> = jobs.collect();
    server.kill();
    for (mut job, code) in jobs.into_iter().zip([143, 0]) {
        let signalled_at = Instant::now();
        job.signal(Signal::TERM);
        assert_eq!(job.wait(), Some(code));
        assert_fast("the end", signalled_at.elapsed(), Duration::from_millis(1_500));
    }
}

/// The last time in a file. Its writer may have been killed within a line.
fn last_time(text: &str) -> Duration {
    Duration::from_nanos(text.lines().rfind(|line| line.len() == 19).unwrap().parse().unwrap())
}

#[test]
fn a_restart_of_the_server_within_the_ttl_keeps_the_lock() {
    let mut server = Server::start();
    let script = "echo $TENURE_TOKEN > token; until [ -e go ]; do sleep 0.05; done; exit 7";
    let mut job = server.spawn(&["l", "--ttl", "20s"], script);
    let token = server.await_file("token");
    server.restart();
    assert_eq!(server.run(&["-n", "l"], "true").status.code(), Some(1), "still held");
    // Only a renewal makes the remaining time grow.
    let mut last_ms = u64::MAX;
    wait_for("a renewal at the new process", || {
        let remaining_ms =
            server.info()["holders"][0]["remaining_ms"].as_str().unwrap().parse().unwrap();
        remaining_ms > std::mem::replace(&mut last_ms, remaining_ms)
    });
    let guarded = server
        .tenure(&["put", "k", "v", "--require-lock", &format!("l:{token}")])
        .output()
        .unwrap();
    assert!(guarded.status.success(), "{}", text(&guarded.stderr));
    fs::write(server.path("go"), "go").unwrap();
    assert_eq!(job.wait(), Some(7));
    assert_eq!(server.run(&["-n", "l"], "true").status.code(), Some(0));
}

#[test]
fn a_session_that_an_operator_ends_stops_the_command() {
    let server = Server::start();
    let script = "echo $TENURE_SESSION > session; exec sleep 600";
    let mut job = server.spawn(&["l", "--ttl", "1h", "--lost-code", "99"], script);
    let session = server.await_file("session");
    let list = text(&server.tenure(&["session", "list", "-o", "json"]).output().unwrap().stdout);
    assert!([&*session, "tenure lock l", "host"].iter().all(|part| list.contains(part)), "{list}");
    assert!(server.tenure(&["session", "end", &session]).output().unwrap().status.success());
    assert_eq!(job.wait(), Some(99));
    assert_eq!(
        server.tenure(&["session", "end", &session]).output().unwrap().status.code(),
        Some(13)
    );
}

#[test]
fn the_lock_outlives_the_command_while_its_background_processes_run() {
    let server = Server::start();
    let script = "sleep 600 & echo $! > background; exit 3";
    let mut job = server.spawn(&["l", "--ttl", "1h"], script);
    job.await_stderr("the lock is held until the processes it started have ended");
    assert_eq!(server.run(&["-n", "l"], "true").status.code(), Some(1), "still held");
    kill_process(pid(&server.read("background")), Signal::KILL).unwrap();
    assert_eq!(job.wait(), Some(3));

    assert_eq!(server.spawn(&["-o", "l"], script).wait(), Some(3));
    let background = server.read("background");
    assert!(is_alive(&background), "-o does not wait");
    kill_process(pid(&background), Signal::KILL).unwrap();
}

/// The demo in `examples/guarded-job`, as a user runs it.
#[test]
fn the_demo_shows_the_damage_and_the_guard() {
    let demo = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/guarded-job/demo.sh");
    // The demo needs its own group, because it stops and continues processes.
    let output = run(
        isolated(&mut Command::new(demo))
            .env("TENURE", TENURE)
            .envs([COMMAND_TIMEOUT])
            .process_group(0),
        "",
    );
    let printed = format!("{}\n{}", text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{printed}");
    assert!(printed.contains("worker A: guarded write refused, exit code 12"), "{printed}");
    assert!(printed.contains("of lock `demo/report` is stale"), "{printed}");
    assert!(printed.contains("exit code 76"), "{printed}");
    assert!(printed.contains("careless: written by A\nguarded:  written by B\n"), "{printed}");
}

#[test]
fn readers_and_permit_holders_run_concurrently_and_are_listed() {
    let server = Server::start();
    // While a shared lock is held, a nested shared acquire succeeds, and an exclusive one fails.
    let beside = r#""$TENURE" lock r -s -- true && ! "$TENURE" lock r -n -- true"#;
    let out = server.run(&["-s", "r"], beside);
    assert_eq!(out.status.code(), Some(0), "{}", text(&out.stderr));
    // The two permits have different slots. A third permit is refused, and so is a different `--of`
    // total.
    let inner = r#"echo "in $TENURE_SLOTS"; "$TENURE" lock p -n --permits 1 --of 2 -- true; echo "third $?""#;
    let script = format!(
        r#"echo "out $TENURE_SLOTS"; "$TENURE" lock p --permits 1 --of 2 -- sh -c '{inner}'; "$TENURE" lock p -n --permits 1 --of 3 -- true; echo "other $?"; "$TENURE" lock get p; "$TENURE" lock resize p 3"#
    );
    let out = server.run(&["p", "--permits", "1", "--of", "2"], &script);
    let said = text(&out.stdout);
    let printed = [
        "1 holder, 1 of 2 permits free",
        "granted",
        "released",
        "lock `p` now has 3 permits (was 2)",
    ];
    for expected in ["out 0", "in 1", "third 1", "other 15"].into_iter().chain(printed) {
        assert!(said.contains(expected), "`{expected}` in {said} {}", text(&out.stderr));
    }
    let usage = |args: &[&str]| server.tenure(args).output().unwrap().status.code();
    assert_eq!(usage(&["lock", "p", "--permits", "1", "--", "true"]), Some(64));
    assert_eq!(usage(&["lock", "p", "--permits", "3", "--of", "2", "--", "true"]), Some(64));
    assert_eq!(usage(&["lock", "p", "--lock-delay", "61s", "--", "true"]), Some(64));
    assert_eq!(usage(&["lock", "p"]), Some(64));
    assert_eq!(usage(&["lock", "resize", "never", "3"]), Some(19));
}

#[test]
fn a_free_lock_can_be_taken_in_any_mode() {
    let server = Server::start();
    let permit = ["gpu", "--permits", "1", "--of", "3"];
    for args in [&permit[..], &["gpu"], &["gpu", "-s"], &["gpu", "--permits", "1", "--of", "2"]] {
        assert_eq!(server.run(args, "true").status.code(), Some(0), "{args:?}");
    }
    // While the lock is in use as a semaphore, an exclusive acquire is refused. The error names the
    // permits, and does not mention an earlier request.
    let out = server.run(&permit, r#""$TENURE" lock gpu -n -- true; echo "whole $?""#);
    let (said, reason) = (text(&out.stdout), text(&out.stderr));
    assert!(
        said.contains("whole 15") && reason.contains("lock `gpu` is in use with 3 permits"),
        "{said} {reason}"
    );
    assert!(reason.contains("hint: --permits 1 --of 3") && !reason.contains("request"), "{reason}");
}

#[test]
fn an_operator_takes_a_lock_away_and_the_events_say_why() {
    let server = Server::start();
    let mut job = server.spawn(&["l", "--ttl", "1h"], "echo $TENURE_TOKEN > token; exec sleep 600");
    let token = server.await_file("token");
    let take = |token: &str| {
        let args = ["lock", "release", "l", "--token", token, "--reason", "its machine burns"];
        server.tenure(&args).output().unwrap().status.code()
    };
    assert_eq!((take("1"), take(&token)), (Some(12), Some(0)));
    assert_eq!(job.wait(), Some(76), "the lock was lost while the command ran");
    let printed = server.tenure(&["lock", "get", "l", "-o", "json"]).output().unwrap();
    let printed: Value = serde_json::from_slice(&printed.stdout).unwrap();
    let printed = &printed["lock"];
    let kinds: Vec<_> =
        printed["events"].as_array().unwrap().iter().map(|event| event["kind"].clone()).collect();
    assert_eq!(kinds, ["granted", "force-released"], "{printed}");
    assert_eq!(printed["events"][1]["detail"], "its machine burns");
    assert_eq!(printed["holder_count"], "0");
}

#[test]
fn a_command_is_killed_even_if_its_warning_cannot_be_printed() {
    let mut server = Server::start();
    // The command and its child ignore the warning signal.
    let job = "trap '' TERM; sh -c 'trap \"\" TERM; echo $$ > grandchild; exec sleep 600' & exec \
        sleep 600";
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut lock = server.lock(&["pipe", "--ttl", SHORT_TTL], job);
    let mut lock = Process::start_with(lock.envs([DEFAULT_TIMEOUT]), |it| it.stderr(writer));
    let grandchild = server.await_file("grandchild");
    server.kill();
    assert_eq!(lock.wait(), Some(76));
    wait_for("the end of what the command started", || !is_alive(&grandchild));
}

/// A release that gets lost would block the lock for its whole TTL.
#[test]
fn a_longer_command_timeout_gives_the_release_more_time() {
    let server = Server::start();
    let mut job = server.spawn(&["l", "--ttl", "1h"], "echo x > up; exec sleep 600");
    server.await_file("up");
    server.0.freeze();
    job.signal(Signal::TERM);
    // This delay is the injected fault. With the default timeout, the program would give up after
    // 0.9 s.
    std::thread::sleep(Duration::from_millis(1_200));
    server.0.thaw();
    assert_eq!(job.wait(), Some(143));
    assert_eq!(server.info()["holder_count"], "0");
}
