//! Shows the shortcomings of database locks. The story runs its own PostgreSQL.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tenure_client::{Client, v1};
use tenure_guard::Pack;
use tokio::time::sleep;

use crate::{Ending, Lane, Skipped, Stage, Tone};

story!("plain-database", row(), advisory_lock(), fenced());

const TAKE: &str = "update lock set owner = 'worker', expires_at = now() + interval '1 s' \
                    where expires_at < now() returning owner";

/// The lock is a row with an expiry time. Nothing stops a holder from writing after that time.
async fn row(stage: Stage) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let database = Database::start(&stage).await?;
    database
        .run("create table lock as select '' as owner, '-infinity'::timestamptz as expires_at")?;

    ensure!(!database.run(TAKE)?.is_empty(), "the lock is taken");
    first.state(Tone::Held, "has the lock for 1 s");
    first.state(Tone::Over, "frozen");

    second.state(Tone::Waiting, "asks for the lock, every 50 ms");
    let mut tries = 1;
    while database.run(TAKE)?.is_empty() {
        tries += 1;
        sleep(Duration::from_millis(50)).await;
    }
    second.state(Tone::Held, "has the lock");
    database.write(&second, "fresh")?;

    first.state(Tone::Held, "wakes up, believes in its lock");
    database.write(&first, "late")?;
    Ok(database.ending()?.number("times asked for the lock", tries))
}

/// An advisory lock ends with its connection, but its holder does not notice and still writes.
async fn advisory_lock(stage: Stage) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let database = Database::start(&stage).await?;
    let held = "select count(*) from pg_locks where locktype = 'advisory'";

    // The database connection stays open as long as this `psql` process, which waits for more
    // input.
    let mut connection = database.psql("select pg_advisory_lock(7), pg_sleep(60)").spawn()?;
    while database.run(held)? != "1" {
        sleep(Duration::from_millis(10)).await;
    }
    first.state(Tone::Held, "has the lock, and works");

    database.run("select pg_terminate_backend(pid) from pg_locks where locktype = 'advisory'")?;
    connection.wait()?;
    stage.lane("database").mark(Tone::Over, "the connection breaks");

    second.state(Tone::Waiting, "asks for the lock");
    while database.run("select pg_try_advisory_lock(7)")? != "t" {
        sleep(Duration::from_millis(10)).await;
    }
    second.state(Tone::Held, "has the lock too");
    database.write(&second, "fresh")?;
    database.write(&first, "late")?;
    database.ending()
}

/// The lock comes from Tenure, and the database checks its fencing token. So a worker that froze
/// and lost the lock cannot overwrite the newer report.
async fn fenced(stage: Stage) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let database = Database::start(&stage).await?;
    database.run(Pack::Postgres.sql())?;

    let frozen = |client: Client| async move {
        // One commit creates the lease and takes the lock. The lease is never renewed, and the lock
        // is never released.
        let request = v1::LockAcquireRequest {
            name: "report".to_owned(),
            ttl_ms: 1_000,
            ..Default::default()
        };
        Ok(client.change(request).await?.token)
    };
    let old = stage.process(frozen).await?;
    first.state(Tone::Held, format!("lock, token {old}"));
    first.state(Tone::Over, "frozen");

    second.state(Tone::Waiting, "waits in the queue");
    let session = stage.client().session().await?;
    let lock = session.lock("report").wait(Duration::from_secs(30)).await?;
    second.state(Tone::Held, format!("lock, token {}", lock.token()));
    database.run(&format!("select tenure_fence('report', {})", lock.token()))?;
    database.write(&second, "fresh")?;

    first.state(Tone::Held, "wakes up, believes in its lock");
    let refused = database
        .run(&format!("select tenure_fence('report', {old}); update report set body = 'late'"));
    ensure!(
        refused.is_err_and(|error| error.to_string().contains("is stale")),
        "the stale write is not refused"
    );
    first.sends(&database.lane, Tone::Plain, "writes “late”");
    database.lane.mark(Tone::Done, format!("protected: token {old} is stale"));
    database.ending()
}

/// A PostgreSQL server with its data in the story's temporary directory.
struct Database {
    programs: PathBuf,
    directory: PathBuf,
    server: Child,
    lane: Lane,
}

impl Database {
    /// Starts a PostgreSQL server that listens only on a Unix socket in the stage's directory, and
    /// creates the `report` table.
    async fn start(stage: &Stage) -> Result<Self> {
        let programs =
            programs().ok_or_else(|| Skipped("PostgreSQL is not installed".to_owned()))?;
        let directory = stage.directory().join("postgres");
        std::fs::create_dir(&directory)?;

        // PostgreSQL does not run as root.
        let user = if stage.directory().metadata()?.uid() == 0 {
            Some(unprivileged_user()?)
        } else {
            None
        };
        if user.is_some() {
            chown(&directory, user, None)?;
            std::fs::set_permissions(stage.directory(), Permissions::from_mode(0o711))?;
        }
        let command = |program: &Path| {
            let mut command = Command::new(program);
            command.current_dir(&directory).stdout(Stdio::null()).stderr(Stdio::null());
            // On macOS, PostgreSQL refuses to start without a locale.
            command.env("LC_ALL", "C");
            if let Some(user) = user {
                command.uid(user);
            }
            command
        };

        let data = directory.join("data");
        let status = command(&programs.join("initdb"))
            .args(["--no-sync", "-A", "trust", "-U", "postgres", "-D"])
            .arg(&data)
            .status()?;
        ensure!(status.success(), "initdb fails");

        // The shell stops the server when its standard input closes, so the server always ends with
        // this process. SIGQUIT does not wait for clients, but a background job ignores it until it
        // installs a handler, so SIGTERM is sent too.
        let script = "\"$0\" \"$@\" & read -r _; kill -TERM $!; kill -QUIT $!; wait $!";
        let mut server = command("sh".as_ref());
        server
            .args(["-c", script])
            .arg(programs.join("postgres"))
            .arg("-D")
            .arg(&data)
            .arg("-k")
            .arg(&directory);
        server.args(["-c", "listen_addresses=", "-c", "fsync=off"]).stdin(Stdio::piped());
        let database =
            Self { programs, server: server.spawn()?, directory, lane: stage.lane("database") };

        // The first statement fails until the server is ready.
        for _ in 0..1_000 {
            if database.run("create table report as select '' as body").is_ok() {
                return Ok(database);
            }
            sleep(Duration::from_millis(20)).await;
        }
        bail!("PostgreSQL does not start")
    }

    fn psql(&self, sql: &str) -> Command {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args([
            "-XAtq",
            "-v",
            "ON_ERROR_STOP=1",
            "-U",
            "postgres",
            "-d",
            "postgres",
            "-c",
            sql,
            "-h",
        ])
        .arg(&self.directory);
        psql.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        psql
    }

    /// Runs statements, in one transaction.
    fn run(&self, sql: &str) -> Result<String> {
        let output = self.psql(sql).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn write(&self, worker: &Lane, text: &str) -> Result<()> {
        self.run(&format!("update report set body = '{text}'"))?;
        worker.sends(&self.lane, Tone::Plain, format!("writes “{text}”"));
        self.lane.mark(if text == "late" { Tone::Wrong } else { Tone::Done }, "stored");
        Ok(())
    }

    fn ending(&self) -> Result<Ending> {
        Ok(match &*self.run("select body from report")? {
            "fresh" => Ending::new(0, "The report of the second worker is kept."),
            _ => Ending::new(1, "The late report replaced the fresh one."),
        })
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        drop(self.server.stdin.take());
        let _ = self.server.wait();
    }
}

/// The directory with the newest PostgreSQL programs.
fn programs() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut directories: Vec<PathBuf> =
        versions.map(|version| version.path().join("bin")).collect();
    directories.sort();
    directories.extend(std::env::var_os("PATH").iter().flat_map(std::env::split_paths));
    directories.into_iter().find(|directory| {
        ["initdb", "postgres", "psql"].iter().all(|name| directory.join(name).exists())
    })
}

/// The id of an unprivileged user, for programs that refuse to run as root.
fn unprivileged_user() -> Result<u32> {
    let users = std::fs::read_to_string("/etc/passwd")?;
    let user = users
        .lines()
        .find_map(|line| line.strip_prefix("nobody:")?.split(':').nth(1)?.parse().ok());
    user.context("PostgreSQL does not run as root, and /etc/passwd has no other user for it")
}
