//! A server process for tests: the real binary on a free loopback port with its own directory. Both
//! are removed after the test.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::IntoRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use serde_json::Value;

pub(crate) const TENURE: &str = env!("CARGO_BIN_EXE_tenure");

/// The timeout of every wait. It only serves to end a test that hangs.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// The election timeout for clusters that must keep their leader. With the default of one second, a
/// member that is descheduled on a busy machine causes an election, during which requests are
/// refused.
pub(crate) const STABLE_LEADER: &str = "--election-timeout=5s";

/// A command timeout that replaces the default of five seconds, which a busy machine may exceed. It
/// is below [`LIMIT`], so that the command reports its own error.
pub(crate) const COMMAND_TIMEOUT: (&str, &str) = ("TENURE_COMMAND_TIMEOUT", "30s");

const ANY_PORT: &str = "127.0.0.1:0";

/// Hides the settings and contexts of the person who runs the tests from `command`. Variables that
/// the test sets, before or after this call, stay.
pub(crate) fn isolated(command: &mut Command) -> &mut Command {
    let explicit: Vec<_> = command.get_envs().map(|(name, _)| name.to_owned()).collect();
    for (name, _) in std::env::vars_os().filter(|(name, _)| !explicit.contains(name)) {
        let text = name.to_string_lossy().to_uppercase();
        if text.starts_with("TENURE_") || text.starts_with("ETCD_") || text.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }

    if !explicit.iter().any(|name| name == "TENURE_CONTEXTS") {
        command.env("TENURE_CONTEXTS", "/dev/null");
    }
    // No test may reach the default data directory of the person who runs it.
    for variable in ["XDG_DATA_HOME", "XDG_STATE_HOME"] {
        if !explicit.iter().any(|name| name == variable) {
            command.env(variable, "/dev/null");
        }
    }
    command
}

/// A `tenure` that receives the signals of a terminal, even if the tests run under `nohup` or in
/// the background of a script. Otherwise it would inherit that these signals are ignored.
pub(crate) fn tenure_with_default_signals() -> Command {
    let mut command = Command::new("env");
    isolated(&mut command).args(["--default-signal=HUP,INT,QUIT", TENURE]);
    command
}

/// Binds a socket that does not listen. While it is open, Linux gives its port to no `bind` of port
/// 0 and to no `connect`, and refuses connections, but a server with `SO_REUSEADDR` can listen.
fn reserve(address: &str) -> std::io::Result<TcpListener> {
    let socket =
        net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &address.parse::<SocketAddr>().unwrap())?;
    Ok(socket.into())
}

/// An address that is reserved until the tests end. Only the caller may listen there.
pub(crate) fn free_address() -> String {
    raise_file_limit();
    let socket = reserve(ANY_PORT).unwrap();
    let address = socket.local_addr().unwrap().to_string();

    let _stays_open = socket.into_raw_fd();
    address
}

/// The usual soft limit of 1,024 is too low for the reserved ports and connections of all tests.
fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}

pub(crate) fn wait_for(description: &str, mut ready: impl FnMut() -> bool) {
    let started = Instant::now();
    while !ready() {
        assert!(started.elapsed() < LIMIT, "gave up waiting for {description}");
        pause(started);
    }
}

/// Polls less often the longer a wait lasts, because many polls start a process.
fn pause(started: Instant) {
    std::thread::sleep(
        (started.elapsed() / 10).clamp(Duration::from_millis(5), Duration::from_millis(90)),
    );
}

/// Whether `TENURE_TIME_LIMITS=1` is set, which declares the machine idle enough for latency
/// assertions.
fn has_time_limits() -> bool {
    std::env::var_os("TENURE_TIME_LIMITS").is_some_and(|value| value == "1")
}

/// Asserts a latency, but only with [`has_time_limits`].
#[track_caller]
pub(crate) fn assert_fast(description: &str, took: Duration, limit: Duration) {
    assert!(!has_time_limits() || took < limit, "{description} took {took:?}");
}

/// The flag for tests that expect no alarm, because the disk of a busy machine can be slow.
pub(crate) const NO_FSYNC: &str = "--unsafe-no-fsync";

pub(crate) struct Server {
    process: Child,
    pub(crate) address: String,
    pub(crate) data: PathBuf,
    pub(crate) directory: tempfile::TempDir,
    /// Reserves the port that the server chose, from the first time the server exits until the test
    /// ends.
    reservation: Option<TcpListener>,
    /// The kind of next release that a restart pretends to be, if any.
    pub(crate) next_release: Option<&'static str>,
}

impl Server {
    pub(crate) fn start(flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        Self::start_in(directory, data, flags)
    }

    pub(crate) fn start_in(directory: tempfile::TempDir, data: PathBuf, flags: &[&str]) -> Self {
        Self::start_through(&mut Command::new(TENURE), directory, data, flags)
    }

    /// Starts a server with a limit on open files.
    pub(crate) fn start_with_file_limit(files: u32, flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");

        let mut program = Command::new("sh");
        program.args(["-c", &format!("ulimit -n {files} && exec \"$0\" \"$@\""), TENURE]);
        Self::start_through(&mut program, directory, data, flags)
    }

    /// Starts `tenure serve` through `program`, which is `tenure` or a wrapper that passes its
    /// arguments on.
    pub(crate) fn start_through(
        program: &mut Command,
        directory: tempfile::TempDir,
        data: PathBuf,
        flags: &[&str],
    ) -> Self {
        // Another log level may hide the line with the address.
        let address =
            if flags.contains(&"--log-level") { free_address() } else { ANY_PORT.to_owned() };
        let process = spawn_serve(program, &address, &data, directory.path(), flags);
        let mut server =
            Self { process, address, data, directory, reservation: None, next_release: None };

        if server.address == ANY_PORT {
            server.address = server.logged_address("serving on ");
        }
        server.await_ready();
        server
    }

    /// Starts a member without waiting for it, because it becomes ready only together with the
    /// other members. It logs its address only when it is ready, so it is given a reserved address.
    pub(crate) fn spawn(flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let address = free_address();
        let data = directory.path().join("data");
        let process =
            spawn_serve(&mut Command::new(TENURE), &address, &data, directory.path(), flags);
        Self { process, address, data, directory, reservation: None, next_release: None }
    }

    /// Starts a member with etcd-style `flags`, which must make it listen on `address`.
    pub(crate) fn spawn_as_etcd(address: &str, flags: &[String]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let process = spawn_etcd(&data, directory.path(), flags);
        Self {
            process,
            address: address.to_owned(),
            data,
            directory,
            reservation: None,
            next_release: None,
        }
    }

    /// Starts a member with a custom command. `address` is where the member will listen.
    pub(crate) fn spawn_command(
        command: &mut Command,
        directory: tempfile::TempDir,
        address: &str,
    ) -> Self {
        let process = spawn_logged(command, directory.path());
        Self {
            process,
            address: address.to_owned(),
            data: directory.path().to_owned(),
            directory,
            reservation: None,
            next_release: None,
        }
    }

    pub(crate) fn spawn_as_etcd_again(&mut self, flags: &[String]) {
        self.process = spawn_etcd(&self.data, self.directory.path(), flags);
    }

    /// Polls until `found` returns a value, and fails with the log if the server ends first.
    fn poll<T>(&mut self, description: &str, found: impl Fn(&Self) -> Option<T>) -> T {
        let started = Instant::now();
        loop {
            if let Some(value) = found(self) {
                return value;
            }

            let ended = self.process.try_wait().unwrap();
            assert!(ended.is_none(), "the server ended: {ended:?}\n{}", self.log());
            assert!(started.elapsed() < LIMIT, "gave up waiting for {description}\n{}", self.log());
            pause(started);
        }
    }

    /// Waits for `prefix` in the log, and returns the address after its last occurrence.
    pub(crate) fn logged_address(&mut self, prefix: &str) -> String {
        self.poll(&format!("the log to say `{prefix}`"), |server| {
            let log = server.log();
            let (address, _) = log.rsplit_once(prefix)?.1.split_once([' ', ',', '"', '\n'])?;
            Some(address.to_owned())
        })
    }

    pub(crate) fn await_ready(&mut self) {
        self.poll("the server to get ready", |server| {
            http(&server.address, "GET", "/readyz", "", b"")
                .ok()
                .filter(|response| response.status == 200)
        });
    }

    /// Sends SIGTERM. The server must end with success, and its directory is free afterwards.
    pub(crate) fn stop(&mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        let (code, log) = self.await_exit();
        assert_eq!(code, 0, "a clean stop\n{log}");
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.keep_port();
    }

    /// Reserves the port after the process has ended. No other test can have taken it in between:
    /// the server closed the connection of each `http` call first, as in `await_ready`, and Linux
    /// keeps the port of such a connection for a minute (TIME_WAIT).
    fn keep_port(&mut self) {
        if self.reservation.is_none() && self.address.starts_with("127.0.0.1:") {
            // Reserving fails if the test already listens on the port, which keeps the port too.
            self.reservation = reserve(&self.address).ok();
        }
    }

    /// Freezes the process with SIGSTOP: it exists, but does not respond.
    pub(crate) fn freeze(&self) {
        kill_process(Pid::from_child(&self.process), Signal::STOP).unwrap();
    }

    pub(crate) fn thaw(&self) {
        kill_process(Pid::from_child(&self.process), Signal::CONT).unwrap();
    }

    /// Starts the server again with the same directory and address.
    pub(crate) fn start_again(&mut self, flags: &[&str]) {
        self.spawn_again(flags);
        self.await_ready();
    }

    pub(crate) fn spawn_again(&mut self, flags: &[&str]) {
        self.keep_port();

        let mut program = Command::new(TENURE);
        program.envs(self.next_release.map(|kind| ("TENURE_NEXT_RELEASE", kind)));
        self.process =
            spawn_serve(&mut program, &self.address, &self.data, self.directory.path(), flags);
    }

    /// Restarts the server without waiting for it, with a clock that is eleven years ahead.
    pub(crate) fn spawn_years_later(&mut self, flags: &[&str]) {
        let library =
            format!("/usr/lib/{}-linux-gnu/faketime/libfaketime.so.1", std::env::consts::ARCH);
        assert!(
            Path::new(&library).exists(),
            "{library} is missing: `apt-get install faketime` has it"
        );

        let mut program = Command::new(TENURE);
        program.env("LD_PRELOAD", library).env("FAKETIME", "+4000d");
        self.process =
            spawn_serve(&mut program, &self.address, &self.data, self.directory.path(), flags);
    }

    /// Waits until the server exits by itself, and returns the exit code and the log.
    pub(crate) fn await_exit(&mut self) -> (i32, String) {
        let started = Instant::now();
        let code = loop {
            match self.process.try_wait().unwrap() {
                Some(status) => break status.code(),
                None => {
                    assert!(
                        started.elapsed() < LIMIT,
                        "it is still running, but should have ended\n{}",
                        self.log()
                    )
                }
            }
            pause(started);
        };

        self.keep_port();
        (code.unwrap_or(-1), self.log())
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.try_wait().unwrap().is_none()
    }

    /// Everything that the server has written to standard error, over all restarts.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Waits for a text in the log, which may appear after the server has started to respond.
    pub(crate) fn await_log(&self, text: &str) {
        let started = Instant::now();
        while !self.log().contains(text) {
            assert!(
                started.elapsed() < LIMIT,
                "gave up waiting for the log to say `{text}`\n{}",
                self.log()
            );
            pause(started);
        }
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn open_files(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.process.id())).unwrap().count()
    }

    pub(crate) fn post(&self, path: &str, body: impl AsRef<[u8]>) -> HttpResponse {
        http(&self.address, "POST", path, "content-type: application/json\r\n", body.as_ref())
            .unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> HttpResponse {
        http(&self.address, "GET", path, "", b"").unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();

        // libfaketime leaves these shared memory files behind when a server started by
        // `spawn_years_later` is killed.
        for name in ["faketime_shm_", "sem.faketime_sem_"] {
            let _ = fs::remove_file(format!("/dev/shm/{name}{}", self.process.id()));
        }
    }
}

fn spawn_serve(
    program: &mut Command,
    address: &str,
    data: &Path,
    directory: &Path,
    flags: &[&str],
) -> Child {
    spawn_logged(
        program.args(["serve", "--listen", address, "--data-dir"]).arg(data).args(flags),
        directory,
    )
}

fn spawn_etcd(data: &Path, directory: &Path, flags: &[String]) -> Child {
    spawn_logged(Command::new(TENURE).args(["etcd", "--data-dir"]).arg(data).args(flags), directory)
}

fn spawn_logged(program: &mut Command, directory: &Path) -> Child {
    raise_file_limit();
    let log = fs::OpenOptions::new().create(true).append(true).open(directory.join("log")).unwrap();
    isolated(program).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

/// The output of a command, and its exit code.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

pub(crate) fn tenure(endpoints: &str, args: &[&str]) -> CommandOutput {
    tenure_with_input(endpoints, args, "")
}

pub(crate) fn tenure_with_input(endpoints: &str, args: &[&str], input: &str) -> CommandOutput {
    let mut command = Command::new(TENURE);
    isolated(&mut command).args(args).env("TENURE_ENDPOINTS", endpoints).envs([COMMAND_TIMEOUT]);
    let output = run(&mut command, input);

    let text = |bytes| String::from_utf8(bytes).unwrap();
    CommandOutput {
        code: output.status.code().unwrap_or(-1),
        out: text(output.stdout),
        err: text(output.stderr),
    }
}

pub(crate) fn ok(endpoints: &str, args: &[&str]) -> String {
    let output = tenure(endpoints, args);
    assert_eq!(output.code, 0, "{args:?}: {}{}", output.out, output.err);
    output.out
}

pub(crate) fn json(endpoints: &str, args: &[&str]) -> Value {
    let text = ok(endpoints, &[args, &["-o", "json"]].concat());
    serde_json::from_str(&text).unwrap_or_else(|e| panic!("{args:?} printed no JSON ({e}): {text}"))
}

/// Runs a `tenure serve` that must refuse to start, and returns its exit code and standard error.
pub(crate) fn refused_start(data: &Path, flags: &[&str]) -> (i32, String) {
    let mut command = Command::new(TENURE);
    command.args(["serve", "--data-dir"]).arg(data);
    if !flags.contains(&"--listen") {
        command.args(["--listen", ANY_PORT]);
    }
    run_to_exit(command.args(flags))
}

/// Runs a command that must end by itself, and returns its exit code and standard error.
pub(crate) fn run_to_exit(command: &mut Command) -> (i32, String) {
    let output = run(isolated(command), "");
    (output.status.code().unwrap_or(-1), String::from_utf8(output.stderr).unwrap())
}

/// Like `Command::output`, with `input` on standard input, but kills a command that hangs.
pub(crate) fn run(command: &mut Command, input: &str) -> Output {
    let process =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut process = process.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));

    let pid = Pid::from_child(&process);
    let input = input.to_owned();
    let (sender, output) = mpsc::channel();
    std::thread::spawn(move || {
        // The command may end without reading its input.
        let _ = process.stdin.take().unwrap().write_all(input.as_bytes());
        let _ = sender.send(process.wait_with_output().unwrap());
    });

    output.recv_timeout(LIMIT).unwrap_or_else(|_| {
        let _ = kill_process(pid, Signal::KILL);
        panic!("it is still running, but should have ended: {command:?}")
    })
}

#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) body: String,
}

/// The value of a metric of the member at `address`.
pub(crate) fn metric(address: &str, name: &str) -> f64 {
    let page = http(address, "GET", "/metrics", "", b"").unwrap().body;
    let line = page
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .unwrap_or_else(|| panic!("no {name}"));
    line.trim().parse().unwrap()
}

/// The median number of syncs that a member needs for `work`, which runs after `prepare` in each
/// round. A single count can be higher, if a timer of the member fires during the work.
pub(crate) fn median_syncs(address: &str, prepare: impl Fn(), work: impl Fn(usize)) -> u64 {
    sorted_syncs(address, prepare, work)[ROUNDS / 2]
}

const ROUNDS: usize = 21;

/// The number of syncs in each round, in ascending order.
pub(crate) fn sorted_syncs(
    address: &str,
    prepare: impl Fn(),
    work: impl Fn(usize),
) -> [u64; ROUNDS] {
    let syncs = || metric(address, "etcd_disk_wal_fsync_duration_seconds_count") as u64;
    let mut counts: [u64; ROUNDS] = std::array::from_fn(|round| {
        prepare();
        let before = syncs();
        work(round);
        syncs() - before
    });

    counts.sort_unstable();
    counts
}

/// Sends one HTTP/1.1 request on a new connection. `headers` are whole lines.
pub(crate) fn http(
    address: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &[u8],
) -> std::io::Result<HttpResponse> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(LIMIT))?;

    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         content-length: {length}\r\n{headers}\r\n"
    );
    stream.write_all(head.as_bytes())?;
    // A server may refuse a large body after the head and close, but its response can still be
    // read.
    let _ = stream.write_all(body);

    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);

    let text = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status =
        status.ok_or_else(|| std::io::Error::other(format!("no HTTP response: {text:?}")))?;
    Ok(HttpResponse { status, body: body.to_owned() })
}
