//! Starts PostgreSQL, MariaDB, SQLite, PgBouncer and Tenure for tests.
//!
//! The servers are those of the system, and MariaDB stands in for MySQL. `TENURE_TEST_PROGRAMS`
//! names a directory with another release of PostgreSQL, or with the real MySQL.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use sqlx::pool::PoolOptions;
use sqlx::{Connection as _, Pool};
use tenure_client::{Client, ClientOptions, Error, v1};
use tenure_guard::{Dialect, Pack, install};

use crate::{LIMIT, wait_for};

/// A database that tests can start.
pub(crate) trait TestDialect: Dialect {
    /// The database's name in worker task arguments.
    const KIND: &'static str;

    /// The address of a new, empty database.
    async fn address() -> String;
}

/// A new database with the guard tables and functions installed.
pub(crate) struct TestDatabase<DB: Dialect> {
    pub(crate) pool: Pool<DB>,
    pub(crate) url: String,
}

pub(crate) async fn home<DB: TestDialect>() -> TestDatabase<DB> {
    let url = DB::address().await;
    let pool = pool(&url).await;
    install(&pool).await.unwrap();
    TestDatabase { pool, url }
}

/// Waits until the server listens.
pub(crate) async fn pool<DB: Dialect>(url: &str) -> Pool<DB> {
    let mut options = PoolOptions::<DB>::new().max_connections(8).acquire_timeout(LIMIT);
    if url.starts_with("sqlite:") {
        // Installing the guard SQL resets the busy timeout, so set it again before each use of a
        // connection.
        options = options
            .after_connect(|connection, _| {
                Box::pin(async { DB::execute(connection, SET_BUSY_TIMEOUT, &[]).await.map(drop) })
            })
            .before_acquire(|connection, _| {
                Box::pin(async {
                    DB::execute(connection, SET_BUSY_TIMEOUT, &[]).await.map(|_| true)
                })
            });
    }
    options.connect(url).await.unwrap()
}

/// SQLite's lock is not fair, so under contention a connection may miss the usual 5 seconds.
const SET_BUSY_TIMEOUT: &str = "pragma busy_timeout = 60000";

impl<DB: Dialect> TestDatabase<DB> {
    pub(crate) async fn connect(&self) -> SqlConnection<DB> {
        let mut line = SqlConnection(DB::Connection::connect(&self.url).await.unwrap());
        if self.url.starts_with("sqlite:") {
            line.run(SET_BUSY_TIMEOUT).await;
        }
        line
    }
}

impl<DB: TestDialect> TestDatabase<DB> {
    /// Waits until a statement, which the test has started, is blocked by an open transaction.
    pub(crate) async fn await_blocked(&self) {
        let mut line = self.connect().await;
        let blocked = match DB::KIND {
            "postgres" => {
                "select 'yes' from pg_stat_activity where wait_event_type = 'Lock' and datname = \
                 current_database()"
            }
            "mysql" => {
                "select 'yes' from information_schema.processlist
                 where db = database() and id <> connection_id() and info like 'insert%'"
            }
            // SQLite does not list its waiters, so check that a second writer is blocked instead.
            _ => {
                line.run("pragma busy_timeout = 50").await;
                let error = line.try_run("begin immediate").await.unwrap_err();
                return assert!(error.contains("locked"), "{error}");
            }
        };
        wait_for("a blocked statement", async || !line.query_column(blocked).await.is_empty())
            .await;
    }
}

/// A connection for plain SQL statements.
pub(crate) struct SqlConnection<DB: Dialect>(DB::Connection);

impl<DB: Dialect> SqlConnection<DB> {
    /// Returns the number of changed rows, or the error.
    pub(crate) async fn try_run(&mut self, sql: &str) -> Result<u64, String> {
        DB::execute(&mut self.0, sql.to_owned().leak(), &[])
            .await
            .map_err(|error| error.to_string())
    }

    pub(crate) async fn run(&mut self, sql: &str) -> u64 {
        self.try_run(sql).await.unwrap_or_else(|error| panic!("{error}\n{sql}"))
    }

    /// The first column of a query, which must be text. PostgreSQL fills `char` with spaces.
    pub(crate) async fn query_column(&mut self, sql: &str) -> Vec<String> {
        let rows = DB::fetch(&mut self.0, sql.to_owned().leak(), &[]).await.unwrap();
        rows.into_iter()
            .map(|row| row.first().cloned().flatten().unwrap_or_default().trim_end().to_owned())
            .collect()
    }
}

/// The example statement called `name` from the header comment of a pack (the guards' SQL script).
pub(crate) fn statement(pack: Pack, name: &str) -> String {
    let lines = pack.plain().lines().skip_while(|line| *line != format!("-- [{name}]")).skip(1);
    let lines: Vec<&str> =
        lines.take_while(|line| !line.starts_with("-- [")).map(|line| &line[2..]).collect();
    assert!(!lines.is_empty(), "the pack shows no `{name}`");
    lines.join("\n")
}

impl TestDialect for sqlx::Postgres {
    const KIND: &'static str = "postgres";

    async fn address() -> String {
        static SERVER: OnceLock<Server> = OnceLock::new();
        let server = SERVER.get_or_init(|| {
            let directory = directory("postgres");
            let (port, data) = (reserved_port(), directory.join("data"));
            let initdb = [
                "-A",
                "trust",
                "-U",
                "postgres",
                "-E",
                "UTF8",
                "--locale=C.UTF-8",
                "--no-sync",
                "-D",
            ];
            finish(program("initdb", "postgres").args(initdb).arg(&data));
            let mut start = program("postgres", "postgres");
            start
                .arg("-D")
                .arg(&data)
                .args(["-p", &port.to_string(), "-c", "fsync=off", "-h", "127.0.0.1", "-k"])
                .arg(&directory);
            Server::start(start, "QUIT", directory, port)
        });
        let root = format!("postgres://postgres@127.0.0.1:{}/", server.port);
        new_database::<Self>(&root, "postgres").await
    }
}

impl TestDialect for sqlx::MySql {
    const KIND: &'static str = "mysql";

    async fn address() -> String {
        static SERVER: OnceLock<Server> = OnceLock::new();
        let server = SERVER.get_or_init(|| {
            let directory = directory("mysql");
            let (port, data) =
                (reserved_port(), format!("--datadir={}", directory.join("data").display()));
            let mut start = program(if is_real_mysql() { "mysqld" } else { "mariadbd" }, "mysql");
            if is_real_mysql() {
                let install = ["--no-defaults", "--initialize-insecure", &data];
                finish(program("mysqld", "mysql").args(install));
                start.args(["--no-defaults", "--mysqlx=off"]);
            } else {
                let install = ["--auth-root-authentication-method=normal", "--skip-test-db", &data];
                finish(program("mariadb-install-db", "mysql").args(install));
            }

            // The defaults of the package would use a shared socket and pid file.
            let own = |name: &str| format!("--{name}={}", directory.join(name).display());
            start.args([data, own("socket"), own("pid-file"), format!("--port={port}")]);
            start.args(["--bind-address=127.0.0.1", "--innodb-flush-log-at-trx-commit=0"]);
            Server::start(start, "KILL", directory, port)
        });
        let root = format!("mysql://root@127.0.0.1:{}/", server.port);
        new_database::<Self>(&root, "mysql").await
    }
}

impl TestDialect for sqlx::Sqlite {
    const KIND: &'static str = "sqlite";

    async fn address() -> String {
        static DIRECTORY: OnceLock<Server> = OnceLock::new();
        let server = DIRECTORY.get_or_init(|| {
            let mut nothing = Command::new("sleep");
            nothing.arg("infinity");
            // In memory if possible, because some tests commit thousands of times.
            let in_memory =
                tempfile::Builder::new().prefix("tenure-guard-sqlite-").tempdir_in("/dev/shm");
            Server::start(
                nothing,
                "KILL",
                in_memory.map_or_else(|_| directory("sqlite"), tempfile::TempDir::keep),
                0,
            )
        });
        format!("sqlite:{}?mode=rwc", server.directory.join(new_name()).display())
    }
}

async fn new_database<DB: Dialect>(root: &str, existing: &str) -> String {
    let name = new_name();
    let pool = pool::<DB>(&format!("{root}{existing}")).await;
    SqlConnection::<DB>(pool.acquire().await.unwrap().detach())
        .run(&format!("create database {name}"))
        .await;
    format!("{root}{name}")
}

/// A Tenure service for one test.
pub(crate) struct Tenure {
    pub(crate) endpoint: String,
    pub(crate) client: Client,
    server: Server,
}

impl Tenure {
    /// The first 1,000 jobs in `queue` that have the state `state`.
    pub(crate) async fn jobs(&self, queue: &str, state: &str) -> Result<Vec<v1::Job>, Error> {
        let (queue, state, limit) = (queue.to_owned(), state.to_owned(), Some(1_000));
        Ok(self
            .client
            .read(v1::JobListRequest { queue, state, limit, ..Default::default() })
            .await?
            .jobs)
    }

    /// The certificate authority of the service (PEM).
    pub(crate) fn authority(&self) -> Vec<u8> {
        let data = self.server.directory.join("data");
        Command::new(tenure_program())
            .args(["certs", "ca", "--data-dir"])
            .arg(data)
            .output()
            .unwrap()
            .stdout
    }
}

pub(crate) async fn tenure() -> Tenure {
    let mut start = Command::new(tenure_program());
    let directory = directory("tenure");
    // With `--auto-tls`, the server accepts plain text too.
    start
        .args(["serve", "--auto-tls", "--listen", "127.0.0.1:0", "--data-dir"])
        .arg(directory.join("data"));
    let server = Server::start(start, "KILL", directory, 0);
    let address = || {
        let log = std::fs::read_to_string(server.directory.join("log")).ok()?;
        Some(log.split_once("serving on ")?.1.split_once(" at revision")?.0.to_owned())
    };
    wait_for("Tenure to report its address", async || address().is_some()).await;
    let endpoint = address().unwrap();
    let options = ClientOptions::default().timeout(LIMIT);
    let client = Client::with_options([&endpoint], options).unwrap();
    client.issuer().await.unwrap();
    Tenure { endpoint, client, server }
}

/// The path of the `tenure` binary: `$TENURE`, or this workspace's build. `cargo test` in the
/// workspace root builds it, but `cargo test -p tenure-guard` does not.
pub(crate) fn tenure_program() -> PathBuf {
    let built = || std::env::current_exe().unwrap().ancestors().nth(5).unwrap().join("tenure");
    let program = std::env::var_os("TENURE").map_or_else(built, PathBuf::from);
    assert!(
        program.exists(),
        "{} is missing: run `cargo build`, or name another in TENURE",
        program.display()
    );
    program
}

/// PgBouncer in transaction mode, with one connection to the database of `url`.
pub(crate) fn pgbouncer(url: &str) -> (Server, String) {
    let directory = directory("pgbouncer");
    let port = reserved_port();
    let (server, database) = url.rsplit_once('/').unwrap();
    let upstream = server.rsplit_once(':').unwrap().1;
    let settings = format!(
        "[databases]\n{database} = host=127.0.0.1 port={upstream} user=postgres pool_size=1\n\
         [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
         auth_type = any\npool_mode = transaction\n"
    );
    let file = directory.join("pgbouncer.ini");
    std::fs::write(&file, settings).unwrap();
    let mut start = program("pgbouncer", "postgres");
    start.arg(file);
    (
        Server::start(start, "KILL", directory, port),
        format!("postgres://postgres@127.0.0.1:{port}/{database}"),
    )
}

/// A server process that is stopped, and its directory deleted, on drop or when the test process
/// exits.
pub(crate) struct Server {
    port: u16,
    directory: PathBuf,
    keeper: Child,
}

impl Server {
    fn start(server: Command, signal: &str, directory: PathBuf, port: u16) -> Self {
        // The shell blocks on its stdin pipe, which closes however this process exits. Then the
        // shell stops the server.
        let script = "directory=$1 signal=$2; shift 2; \"$@\" >\"$directory/log\" 2>&1 </dev/null \
            & read -r _; kill -$signal $!; wait; rm -rf \"$directory\"";
        let keeper = Command::new("sh")
            .args(["-c", script, "keeper"])
            .args([directory.as_os_str(), OsStr::new(signal), server.get_program()])
            .args(server.get_args())
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        Self { port, directory, keeper }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        self.keeper.wait().unwrap();
    }
}

/// Builds the command for a database server. Under root it runs as `user`, because database servers
/// refuse to run as root.
fn program(name: &str, user: &str) -> Command {
    let system = ["/usr/sbin", "/usr/bin", "/usr/local/bin"].map(PathBuf::from);
    let path = chosen_programs().into_iter().chain(system).chain(postgres_directories());
    let found = path.map(|directory| directory.join(name)).find(|file| file.exists());
    let found =
        found.unwrap_or_else(|| panic!("`{name}` is missing: `cargo xtask test` installs it"));
    if !rustix::process::getuid().is_root() {
        return Command::new(found);
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid", user, "--regid", user, "--clear-groups"]).arg(found);
    command
}

fn chosen_programs() -> Option<PathBuf> {
    std::env::var_os("TENURE_TEST_PROGRAMS").map(PathBuf::from)
}

pub(crate) fn is_real_mysql() -> bool {
    chosen_programs().is_some_and(|directory| directory.join("mysqld").exists())
}

fn postgres_directories() -> impl Iterator<Item = PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    versions.map(|version| version.path().join("bin"))
}

fn finish(command: &mut Command) {
    let done = command.current_dir("/").output().unwrap();
    assert!(done.status.success(), "{command:?}\n{}", String::from_utf8_lossy(&done.stderr));
}

/// A directory in which the servers of all users may write.
fn directory(name: &str) -> PathBuf {
    let directory =
        tempfile::Builder::new().prefix(&format!("tenure-guard-{name}-")).tempdir().unwrap().keep();
    let all = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    std::fs::set_permissions(Path::new(&directory), all).unwrap();
    directory
}

fn new_name() -> String {
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    format!("t{}", GIVEN.fetch_add(1, Ordering::Relaxed))
}

/// A port that stays reserved until this process ends, by a socket that does not listen. Linux
/// gives it to no other program, but a server with `SO_REUSEADDR` can listen there.
fn reserved_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    std::mem::forget(socket);
    port
}
