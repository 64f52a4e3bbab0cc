//! A server process for tests: the real binary on a free loopback port with its own folder. Both
//! are removed after the test.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub(crate) const TENURE: &str = env!("CARGO_BIN_EXE_tenure");

/// A `tenure` that receives the signals of a terminal, even if the tests run under `nohup` or in
/// the background of a script. Otherwise it would inherit that these signals are ignored.
pub(crate) fn hearing() -> Command {
    let mut command = Command::new("env");
    command.args(["--default-signal=HUP,INT,QUIT", TENURE]);
    command
}

/// A free address that no other test gets. It is below the range of ephemeral ports, because the
/// system could soon assign one of those to a connection or to another test.
pub(crate) fn free_address() -> String {
    const PORTS: std::ops::Range<u32> = 10_000..30_000;
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    let is_free = |port: &u32| TcpListener::bind(format!("127.0.0.1:{port}")).is_ok();
    let count = PORTS.end - PORTS.start;
    let next = || {
        PORTS.start + std::process::id().wrapping_mul(97).wrapping_add(GIVEN.fetch_add(1, Ordering::Relaxed)) % count
    };
    let port = std::iter::repeat_with(next).take(count as usize).find(is_free).expect("some port is free");
    format!("127.0.0.1:{port}")
}

pub(crate) fn wait_for(what: &str, limit: Duration, mut ready: impl FnMut() -> bool) {
    let until = Instant::now() + limit;
    while !ready() {
        assert!(Instant::now() < until, "gave up waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

pub(crate) struct Server {
    process: Child,
    pub(crate) address: String,
    pub(crate) data: PathBuf,
    pub(crate) folder: tempfile::TempDir,
}

impl Server {
    pub(crate) fn start(flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        Self::start_in(folder, data, flags)
    }

    pub(crate) fn start_in(folder: tempfile::TempDir, data: PathBuf, flags: &[&str]) -> Self {
        let mut server = Self::begin_in(folder, data, flags);
        server.await_ready();
        server
    }

    /// Starts a server with a limit on open files.
    pub(crate) fn start_with_files(files: u32, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (address, data) = (free_address(), folder.path().join("data"));
        let mut program = Command::new("sh");
        program.args(["-c", &format!("ulimit -n {files} && exec \"$0\" \"$@\""), TENURE]);
        let process = spawn_by(&mut program, &address, &data, folder.path(), flags);
        let mut server = Self { process, address, data, folder };
        server.await_ready();
        server
    }

    /// Starts a member without waiting for it, because it is ready only with the others.
    pub(crate) fn begin(flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        Self::begin_in(folder, data, flags)
    }

    fn begin_in(folder: tempfile::TempDir, data: PathBuf, flags: &[&str]) -> Self {
        let address = free_address();
        let process = spawn(&address, &data, folder.path(), flags);
        Self { process, address, data, folder }
    }

    /// Starts a member with flags of etcd, which must have the same address.
    pub(crate) fn begin_as_etcd(address: &str, flags: &[String]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let process = spawn_etcd(&data, folder.path(), flags);
        Self { process, address: address.to_owned(), data, folder }
    }

    /// Starts a member by any command. `address` is where it will listen.
    pub(crate) fn begin_by(command: &mut Command, folder: tempfile::TempDir, address: &str) -> Self {
        let process = spawn_logged(command, folder.path());
        Self { process, address: address.to_owned(), data: folder.path().to_owned(), folder }
    }

    pub(crate) fn begin_as_etcd_again(&mut self, flags: &[String]) {
        self.process = spawn_etcd(&self.data, self.folder.path(), flags);
    }

    pub(crate) fn await_ready(&mut self) {
        let until = Instant::now() + Duration::from_secs(20);
        while !http(&self.address, "GET", "/readyz", "", b"").is_ok_and(|answer| answer.status == 200) {
            let ended = self.process.try_wait().unwrap();
            assert!(ended.is_none(), "the server ended: {ended:?}\n{}", self.log());
            assert!(Instant::now() < until, "the server did not get ready\n{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends SIGTERM. The server must end with success, and its folder is free afterwards.
    pub(crate) fn stop(&mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        let status = self.process.wait().unwrap();
        assert!(status.success(), "a clean stop: {status}\n{}", self.log());
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    /// Stops the process until the test ends: it exists, but does not answer.
    pub(crate) fn freeze(&self) {
        kill_process(Pid::from_child(&self.process), Signal::STOP).unwrap();
    }

    pub(crate) fn thaw(&self) {
        kill_process(Pid::from_child(&self.process), Signal::CONT).unwrap();
    }

    /// Starts the server again with the same folder and address.
    pub(crate) fn start_again(&mut self, flags: &[&str]) {
        self.begin_again(flags);
        self.await_ready();
    }

    pub(crate) fn begin_again(&mut self, flags: &[&str]) {
        self.process = spawn(&self.address, &self.data, self.folder.path(), flags);
    }

    /// The same with a clock that is eleven years ahead.
    pub(crate) fn begin_years_later(&mut self, flags: &[&str]) {
        let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketime.so.1", std::env::consts::ARCH);
        assert!(Path::new(&library).exists(), "{library} is missing: `apt-get install faketime` has it");
        let mut program = Command::new(TENURE);
        program.env("LD_PRELOAD", library).env("FAKETIME", "+4000d");
        self.process = spawn_by(&mut program, &self.address, &self.data, self.folder.path(), flags);
        // The library would leave these behind when the server is killed.
        for name in ["faketime_shm_", "sem.faketime_sem_"] {
            let _ = std::fs::remove_file(format!("/dev/shm/{name}{}", self.process.id()));
        }
    }

    /// Waits until it ends by itself, and returns the exit code and the log.
    pub(crate) fn await_end(&mut self) -> (i32, String) {
        let until = Instant::now() + Duration::from_secs(20);
        let code = loop {
            match self.process.try_wait().unwrap() {
                Some(status) => break status.code(),
                None => assert!(Instant::now() < until, "it is still running, but should have ended\n{}", self.log()),
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        (code.unwrap_or(-1), self.log())
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.try_wait().unwrap().is_none()
    }

    /// Everything that it has written to standard error, over all restarts.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Waits for a text in the log, which may appear after the server already answers.
    pub(crate) fn await_log(&self, text: &str) {
        wait_for(&format!("the log to say `{text}`"), Duration::from_secs(10), || self.log().contains(text));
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

    pub(crate) fn post(&self, path: &str, body: impl AsRef<[u8]>) -> Answer {
        http(&self.address, "POST", path, "content-type: application/json\r\n", body.as_ref()).unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Answer {
        http(&self.address, "GET", path, "", b"").unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn spawn(address: &str, data: &Path, folder: &Path, flags: &[&str]) -> Child {
    spawn_by(&mut Command::new(TENURE), address, data, folder, flags)
}

fn spawn_by(program: &mut Command, address: &str, data: &Path, folder: &Path, flags: &[&str]) -> Child {
    spawn_logged(program.args(["serve", "--listen", address, "--data-dir"]).arg(data).args(flags), folder)
}

fn spawn_etcd(data: &Path, folder: &Path, flags: &[String]) -> Child {
    spawn_logged(Command::new(TENURE).args(["etcd", "--data-dir"]).arg(data).args(flags), folder)
}

fn spawn_logged(program: &mut Command, folder: &Path) -> Child {
    let log = fs::OpenOptions::new().create(true).append(true).open(folder.join("log")).unwrap();
    program.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

/// The output of a command, and its exit code.
#[derive(Debug)]
pub(crate) struct Said {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

pub(crate) fn tenure(endpoints: &str, args: &[&str]) -> Said {
    tenure_fed(endpoints, args, "")
}

pub(crate) fn tenure_fed(endpoints: &str, args: &[&str], input: &str) -> Said {
    let mut process = Command::new(TENURE)
        .args(args)
        .env("TENURE_ENDPOINTS", endpoints)
        // The person who runs the tests may have contexts.
        .env("TENURE_CONTEXTS", "/dev/null")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    process.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = process.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Said { code: output.status.code().unwrap_or(-1), out: text(output.stdout), err: text(output.stderr) }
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
pub(crate) fn refused(data: &Path, flags: &[&str]) -> (i32, String) {
    let address = free_address();
    let mut command = Command::new(TENURE);
    command.args(["serve", "--data-dir"]).arg(data);
    if !flags.contains(&"--listen") {
        command.args(["--listen", &address]);
    }
    ended(command.args(flags))
}

/// Runs a command that must end by itself within ten seconds.
pub(crate) fn ended(command: &mut Command) -> (i32, String) {
    let mut process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let until = Instant::now() + Duration::from_secs(10);
    let status = loop {
        if let Some(status) = process.try_wait().unwrap() {
            break status;
        }
        if Instant::now() > until {
            process.kill().unwrap();
            process.wait().unwrap();
            panic!("it is still running, but should have refused: {command:?}");
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    let mut text = String::new();
    process.stderr.take().unwrap().read_to_string(&mut text).unwrap();
    (status.code().unwrap_or(-1), text)
}

#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) body: String,
}

/// The value of a metric of the member at `address`.
pub(crate) fn metric(address: &str, name: &str) -> f64 {
    let page = http(address, "GET", "/metrics", "", b"").unwrap().body;
    let line = page.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("no {name}"));
    line.trim().parse().unwrap()
}

/// Sends one HTTP/1.1 request on a new connection. `headers` are whole lines.
pub(crate) fn http(address: &str, method: &str, path: &str, headers: &str, body: &[u8]) -> std::io::Result<Answer> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
    );
    stream.write_all(head.as_bytes())?;
    // A server may refuse a large body after the head and close, but its answer can still be read.
    let _ = stream.write_all(body);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    let text = String::from_utf8_lossy(&answer).into_owned();
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| std::io::Error::other(format!("no HTTP answer: {text:?}")))?;
    Ok(Answer { status, body: body.to_owned() })
}
