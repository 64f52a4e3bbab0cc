//! One connection to the database, its prepared statements, and its errors.

use std::collections::HashMap;
use std::error::Error as _;
use std::fmt;
use std::sync::Arc;

use tokio::task::{JoinSet, spawn_blocking};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, NoTls, Row, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::settings::Settings;

/// A plan that was cached while the table was small must not scan it. A frozen leader must not
/// keep the marks locked. The backends of abandoned calls must not pile up behind a lock.
const SESSION_SETTINGS: &str = "SET enable_seqscan = off; SET jit = off; SET statement_timeout = \
    '60s'; SET idle_in_transaction_session_timeout = '20s'; SET default_transaction_isolation = \
    'read committed'; SET lock_timeout = '3s'; SET client_min_messages = error";
/// The types that our statements take.
const PARAMETER_TYPES: [Type; 7] = [
    Type::INT4,
    Type::INT8,
    Type::BOOL_ARRAY,
    Type::BYTEA_ARRAY,
    Type::INT2_ARRAY,
    Type::INT4_ARRAY,
    Type::INT8_ARRAY,
];

/// Its text continues a sentence about the store, and never has the password.
pub(crate) enum Error {
    Driver(tokio_postgres::Error),
    /// The settings or the tables cannot be used, or no host has accepted a connection.
    Unusable(String),
}

impl Error {
    /// Whether the other connections may be broken too, or lead to a server that is now a standby.
    pub(crate) fn affects_other_connections(&self) -> bool {
        let Self::Driver(error) = self else { return false };
        error.code().is_none_or(|code| *code == SqlState::READ_ONLY_SQL_TRANSACTION)
    }

    pub(crate) fn is_missing_table(&self) -> bool {
        matches!(self, Self::Driver(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE))
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Driver(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let error = match self {
            Self::Unusable(text) => return f.write_str(text),
            Self::Driver(error) => error,
        };
        if let Some(reported) = error.as_db_error() {
            return write!(f, "the database reports: {}", reported.message());
        }

        let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
        if cause.contains("UnsupportedCertVersion") {
            return f.write_str(
                "it has an X.509 version 1 certificate, as Citus generates by default: \
                 give it one of version 3, or use sslmode=disable",
            );
        }
        write!(f, "the connection has failed: {error}{cause}")
    }
}

pub(crate) struct Connection {
    client: Client,
    statements: HashMap<String, Statement>,
    /// Drives the socket. Dropping it closes that, even if the server does not respond.
    _task: JoinSet<Result<(), tokio_postgres::Error>>,
    /// When the server was started, which tells it apart from others behind the same name.
    pub(crate) server: String,
    /// Only known for a primary, and only if the URL has several hosts.
    pub(crate) timeline: Option<Timeline>,
}

/// PostgreSQL begins a new timeline each time that it promotes a standby.
#[derive(Clone, Copy)]
pub(crate) struct Timeline {
    /// The id that a primary shares with its standbys.
    system: i64,
    number: u32,
}

impl Timeline {
    /// Returns `None` for a standby, and for a hosted database that lacks these functions.
    async fn read(client: &Client) -> Option<Self> {
        // The name of a WAL file begins with its timeline. The control file learns it much later.
        let query = "SELECT system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8) \
            FROM pg_control_system()";
        let row = client.query_typed_one(query, &[]).await.ok()?;
        let number = u32::from_str_radix(row.try_get(1).ok()?, 16).ok()?;
        Some(Self { system: row.try_get(0).ok()?, number })
    }

    /// Whether a failover is known to have replaced the server of `old` by that of `new`.
    pub(crate) fn supersedes(new: Option<Self>, old: Option<Self>) -> bool {
        new.zip(old).is_some_and(|(new, old)| new.system == old.system && new.number > old.number)
    }
}

impl Connection {
    /// Connects to the host with this index. It has no time limit.
    pub(crate) async fn open(settings: Arc<Settings>, host: usize) -> Result<Self, Error> {
        let has_several_hosts = settings.hosts.len() > 1;

        // The password file and the certificates are read for each connection, which may block.
        let read_files = move || {
            let config = settings.config_for(&settings.hosts[host])?;
            let has_tls = config.get_ssl_mode() != SslMode::Disable;
            let tls = has_tls.then(|| settings.tls.client_config()).transpose()?;
            Ok((config, tls))
        };
        let result =
            spawn_blocking(read_files).await.unwrap_or_else(|error| Err(error.to_string()));
        let (config, tls) = result.map_err(Error::Unusable)?;

        // A task drives the socket. Dropping the set ends it.
        let mut task = JoinSet::new();
        let client = if let Some(tls) = tls {
            let (client, socket) = config.connect(MakeRustlsConnect::new(tls)).await?;
            task.spawn(socket);
            client
        } else {
            let (client, socket) = config.connect(NoTls).await?;
            task.spawn(socket);
            client
        };

        client.batch_execute(SESSION_SETTINGS).await?;

        // The start time tells this server apart from others behind the same host name.
        let server = client
            .query_typed_one("SELECT pg_postmaster_start_time()::text", &[])
            .await?
            .try_get(0)?;
        let timeline = if has_several_hosts { Timeline::read(&client).await } else { None };
        Ok(Self { client, statements: HashMap::new(), _task: task, server, timeline })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs statements that have no parameters.
    pub(crate) async fn run_script(&self, sql: &str) -> Result<(), Error> {
        Ok(self.client.batch_execute(sql).await?)
    }

    async fn prepare(&mut self, query: &Query<'_>) -> Result<Statement, Error> {
        if let Some(statement) = self.statements.get(query.sql) {
            return Ok(statement.clone());
        }

        let statement = self.client.prepare_typed(query.sql, &query.types).await?;
        self.statements.insert(query.sql.to_owned(), statement.clone());
        Ok(statement)
    }
}

/// A statement and its parameters. It declares their types, which `unnest($1)` cannot infer.
pub(crate) struct Query<'a> {
    sql: &'a str,
    types: Vec<Type>,
    values: Vec<Box<dyn ToSql + Send + Sync + 'a>>,
}

pub(crate) fn query(sql: &str) -> Query<'_> {
    Query { sql, types: Vec::new(), values: Vec::new() }
}

impl<'a> Query<'a> {
    pub(crate) fn bind<T: ToSql + Send + Sync + 'a>(mut self, value: T) -> Self {
        self.types.push(
            PARAMETER_TYPES
                .into_iter()
                .find(T::accepts)
                .expect("our statements take no other type"),
        );
        self.values.push(Box::new(value));
        self
    }

    fn parameters(&self) -> Vec<&(dyn ToSql + Sync)> {
        self.values.iter().map(|value| &**value as _).collect()
    }

    pub(crate) async fn fetch_all(self, db: &mut Connection) -> Result<Vec<Row>, Error> {
        let statement = db.prepare(&self).await?;
        Ok(db.client.query(&statement, &self.parameters()).await?)
    }

    pub(crate) async fn fetch_one(self, db: &mut Connection) -> Result<Row, Error> {
        let statement = db.prepare(&self).await?;
        Ok(db.client.query_one(&statement, &self.parameters()).await?)
    }

    /// Returns the first column, which must be a `bigint`.
    pub(crate) async fn fetch_numbers(self, db: &mut Connection) -> Result<Vec<i64>, Error> {
        self.fetch_all(db).await?.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// Returns the number of changed rows.
    pub(crate) async fn execute(self, db: &mut Connection) -> Result<u64, Error> {
        // A write is never prepared under a name. Behind a pooler in transaction mode, another
        // member's lookup could have the same name, and would run this statement instead.
        let parameters: Vec<_> = self.parameters().into_iter().zip(self.types.clone()).collect();
        Ok(db.client.execute_typed(self.sql, &parameters).await?)
    }
}
