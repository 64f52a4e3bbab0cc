//! A member in a temporary directory, called over loopback.

#![allow(clippy::unwrap_used)]

mod access;
mod audit;
mod caller;
mod clocks;
mod coverage;
mod directory;
mod entries;
mod etcd;
mod logins;
mod native;
mod schedules;
mod stops;
mod unread;
mod watch;
mod watches;

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tenure_server::{Config, Server};
use tonic::transport::Channel;

/// The timeout that ends a hanging test.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A lifetime for anything that must not expire during a test.
const HOUR_MS: u64 = 3_600_000;

/// A server on a port of its own, and its directory.
struct Fixture {
    server: Server,
    directory: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = config(directory.path());
        change(&mut config);

        let server = Server::start(config).await.unwrap();
        let fixture = Self { server, directory };
        fixture.ready().await;
        fixture
    }

    /// Waits until the member is ready, which for a new cluster includes choosing its cluster
    /// version (the version of the state machine's rules).
    async fn ready(&self) {
        until("a ready member", async || self.page("/readyz").await.starts_with("HTTP/1.1 200"))
            .await;
    }

    /// The value of a metric. `name` includes the labels.
    async fn metric(&self, name: &str) -> f64 {
        let page = self.page("/metrics").await;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("{name} is missing: {page}")).parse().unwrap()
    }

    async fn until_metric(&self, name: &str, holds: impl Fn(f64) -> bool) {
        until(name, async || holds(self.metric(name).await)).await;
    }

    /// Gets a page, with its headers.
    async fn page(&self, path: &str) -> String {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let mut stream = tokio::net::TcpStream::connect(self.server.address()).await.unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Restarts the server on the same data directory.
    async fn restart(self) -> Self {
        self.restart_with(|_| {}).await
    }

    async fn restart_with(self, change: impl FnOnce(&mut Config)) -> Self {
        self.server.stop().await;
        drop(self.server);

        let mut config = config(self.directory.path());
        change(&mut config);
        let server = Server::start(config).await.unwrap();
        Self { server, directory: self.directory }
    }

    async fn channel(&self) -> Channel {
        let uri = format!("http://{}", self.server.address());
        Channel::from_shared(uri).unwrap().connect().await.unwrap()
    }
}

/// A test configuration without fsync: no test here cuts the power, and a sync can take a second on
/// a busy machine.
fn config(directory: &Path) -> Config {
    Config { fsync: false, ..Config::local(directory) }
}

async fn until(description: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "waited in vain for {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whether tests assert latency limits. Only `cargo xtask proof latency` enables this, on an idle
/// machine.
fn checks_time_limits() -> bool {
    std::env::var_os("TENURE_TIME_LIMITS").is_some_and(|value| value == "1")
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Private copies of the test keys, because the server refuses a key that others can read.
fn private_keys() -> tempfile::TempDir {
    let copies = tempfile::tempdir().unwrap();
    for key in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../runtime/tests/keys"))
        .unwrap()
        .map(Result::unwrap)
    {
        let copy = copies.path().join(key.file_name());
        std::fs::copy(key.path(), &copy).unwrap();
        std::fs::set_permissions(copy, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    copies
}
