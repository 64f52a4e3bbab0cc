//! `tenure gate` from the outside: the real binary in front of real HTTP servers, with clients that
//! see every byte.
//!
//! Each test is a situation: a client that hangs up, an application that dies, a form that is sent
//! twice.
//!
//! - `once`: something could run twice.
//! - `retries`: an honest retry could be refused.
//! - `responses`: a client could get a wrong response.
//! - `owners`: a customer could get the response of another, or a secret could be stored.
//! - `exchanges`: the table that the middlewares of all languages run too.
//! - `names`: a gate could lose its keys with the name of its service, or with a setting.
//! - `passing`: an application could stop working behind the gate.
//! - `draft`: the requirements of the Idempotency-Key draft.
//! - `bad_http`: attempts to split or join requests.
//! - `operating` and `settings`: the command line and the settings file.
//! - `fences`: writes of old lock owners.
//! - `frozen`: a retry could run again after an upgrade of the gate.
//! - `real`: other people's programs.
//! - `chaos`: random cuts and kills.

mod app;
mod bad_http;
mod chaos;
mod draft;
mod exchanges;
mod fences;
mod frozen;
mod names;
mod once;
mod operating;
mod owners;
mod passing;
mod real;
mod responses;
mod retries;
mod settings;
mod wire;

use std::fs;
use std::process::{Child, Command, ExitStatus, Stdio};

use crate::common::{TENURE, isolated, wait_for};
use app::App;
use rustix::process::{Pid, Signal, kill_process};
use wire::{Message, send_request};

pub(crate) struct Gate {
    process: Child,
    pub(crate) address: String,
    /// The lines that the gate printed at startup.
    output: String,
    flags: Vec<String>,
    directory: tempfile::TempDir,
}

impl Gate {
    /// Starts a gate without any settings in front of `app`.
    fn with_defaults(app: &App) -> Self {
        Self::with(app, "")
    }

    fn with(app: &App, settings: &str) -> Self {
        Self::start(&format!("http://{}", app.address), settings, &[])
    }

    fn start(upstream: &str, settings: &str, flags: &[&str]) -> Self {
        Self::start_through(Command::new(TENURE), upstream, settings, flags)
    }

    /// Starts a gate through `program`, which runs the command in its arguments.
    fn start_through(program: Command, upstream: &str, settings: &str, flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut all = vec!["gate".to_owned()];
        if !flags.contains(&"--listen") {
            all.extend(["--listen", "127.0.0.1:0"].map(str::to_owned));
        }
        if !upstream.is_empty() {
            all.push(upstream.to_owned());
        }
        if !flags.contains(&"--endpoints") {
            all.extend([
                "--data-dir".to_owned(),
                directory.path().join("data").display().to_string(),
            ]);
            // Only the tests of an outage, which have a separate server, let this timeout expire.
            all.extend(
                ["--records-listen", "127.0.0.1:0", "--command-timeout", "60s"].map(str::to_owned),
            );
        }
        if flags.contains(&"--endpoints") && !flags.contains(&"--service") {
            all.extend(["--service", "shop"].map(str::to_owned));
        }
        if !settings.is_empty() {
            let file = directory.path().join("gate.toml");
            fs::write(&file, settings).unwrap();
            all.extend(["--config".to_owned(), file.display().to_string()]);
        }
        all.extend(flags.iter().map(|&flag| flag.to_owned()));
        let process = spawn(program, &all, &directory);
        let mut gate =
            Self { process, address: String::new(), output: String::new(), flags: all, directory };
        gate.await_ready();
        gate
    }

    fn await_ready(&mut self) {
        wait_for("the gate to serve", || {
            let ended = self.process.try_wait().unwrap();
            assert!(ended.is_none(), "the gate ended: {ended:?}\n{}", self.log());
            self.output = fs::read_to_string(self.directory.path().join("out")).unwrap();
            self.output.contains("pages: ") && self.output.ends_with('\n')
        });
        self.address = self.line("gate").strip_prefix("http://").unwrap().to_owned();
    }

    /// The value of a line that the gate printed at startup, such as `records`.
    fn line(&self, name: &str) -> &str {
        let line = self.output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        line.unwrap_or_else(|| panic!("no line `{name}: `:\n{}", self.output))
    }

    /// The address of the member that stores the gate's idempotency records.
    fn records(&self) -> &str {
        self.line("records").split([' ', ',', ';']).next().unwrap()
    }

    /// The peak memory of the gate's process, in bytes.
    fn peak_memory(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Waits for a line of the log with this text, which may appear after the response.
    fn await_log(&self, text: &str) -> String {
        let find = || {
            let log = self.log();
            log.split_inclusive('\n')
                .find(|line| line.contains(text) && line.ends_with('\n'))
                .map(str::to_owned)
        };
        wait_for(&format!("the log to say `{text}`"), || find().is_some());
        find().unwrap()
    }

    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    fn terminate(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
    }

    fn await_exit(&mut self) -> ExitStatus {
        let mut ended = None;
        wait_for("the gate to end", || {
            ended = self.process.try_wait().unwrap();
            ended.is_some()
        });
        ended.unwrap()
    }

    /// Starts the same command in the same directory. The address changes, unless `--listen` sets
    /// it.
    fn start_again(&mut self) {
        self.process = spawn(Command::new(TENURE), &self.flags, &self.directory);
        self.await_ready();
    }

    fn send(&self, operation: &str, headers: &str, body: impl AsRef<[u8]>) -> Message {
        send_request(&self.address, operation, headers, body)
    }

    /// Posts JSON with an idempotency key, and returns a one-line summary of the response.
    fn post(&self, path: &str, key: &str, body: &str) -> String {
        self.keyed(path, key, "", body).summary()
    }

    fn keyed(&self, path: &str, key: &str, headers: &str, body: &str) -> Message {
        let headers =
            format!("Content-Type: application/json\r\nIdempotency-Key: {key}\r\n{headers}");
        self.send(&format!("POST {path}"), &headers, body)
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn spawn(mut program: Command, flags: &[String], directory: &tempfile::TempDir) -> Child {
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(directory.path().join("log"))
        .unwrap();
    let out = fs::File::create(directory.path().join("out")).unwrap();
    isolated(&mut program).args(flags).stdin(Stdio::null()).stdout(out).stderr(log).spawn().unwrap()
}

/// Whether `GATE_PROOF=whole` is set, which runs the tests at their full size.
fn is_whole_proof() -> bool {
    std::env::var("GATE_PROOF").is_ok_and(|value| value == "whole")
}

/// Calls `act` on `count` threads at the same time, and returns the results.
fn concurrently<T: Send>(count: usize, act: impl Fn(usize) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let act = &act;
        let threads: Vec<_> = (0..count).map(|n| scope.spawn(move || act(n))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}
