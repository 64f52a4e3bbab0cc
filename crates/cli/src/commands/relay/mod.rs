//! `tenure relay`: sends the outbox of a database to the queues. The relay itself is in the crate
//! `tenure-guard`.

mod pages;
mod url;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use sqlx::{Connection, MySql, Postgres, Sqlite};
use tenure_guard::Dialect;
use tenure_guard::relay::{Error, Relay};
use tokio::net::TcpListener;

use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::supervise::signals;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure relay --database postgres://shop@localhost/shop
  tenure relay --database 'postgres://shop@db.internal/shop?sslmode=verify-full'
  tenure relay --database sqlite:shop.db

`tenure guard sql` creates the table tenure_outbox. Each of its rows becomes one job, when it is \
committed and due. You can kill a relay at any time, and run several at once. It exits if its \
login is refused at the start, and waits out an outage. See docs/guides/outbox.md for details.")]
pub(crate) struct RelayArgs {
    /// The database: postgres://USER@HOST/NAME, mysql://USER@HOST/NAME or sqlite:FILE. Another
    /// machine needs `sslmode`. If the URL has a password, use the variable
    #[arg(long, env = "DATABASE_URL", value_name = "URL", hide_env_values = true)]
    database: String,
    /// Send to this cluster and namespace, even if the outbox belongs to others
    #[arg(long, value_name = "ISSUER[/NAMESPACE]")]
    allow: Option<String>,
    /// Delete a row whose key and payload belong to an older job, instead of refusing it
    ///
    /// For programs that repeat keys on purpose. If a restored database issues such a key again,
    /// the new row gets no job.
    #[arg(long, env = "TENURE_RELAY_ALLOW_REPEATED_KEYS")]
    allow_repeated_keys: bool,
    /// Address for the relay's metrics and health checks: /metrics, /livez and /readyz
    #[arg(long, env = "TENURE_RELAY_ADMIN_LISTEN", value_name = "HOST:PORT")]
    admin_listen: Option<String>,
}

pub(crate) async fn run(common: &CommonArgs, args: RelayArgs) -> CommandResult {
    let url = &args.database;

    // The URLs of SQLAlchemy also name a driver, as in `postgresql+psycopg:`.
    match url.split([':', '+']).next() {
        Some("postgres" | "postgresql") => {
            let (address, connect_timeout) = url::postgres(url)?;
            relay::<Postgres>(common, address, connect_timeout, &args).await
        }
        Some("mysql" | "mariadb") => relay::<MySql>(common, url::mysql(url)?, None, &args).await,
        Some("sqlite") => relay::<Sqlite>(common, url::sqlite(url)?, None, &args).await,
        _ => Err(Failure::usage("--database must start with postgres:, mysql: or sqlite:")),
    }
}

/// Runs the relay until a signal stops it, or an error needs an operator.
async fn relay<DB: Dialect>(
    common: &CommonArgs,
    address: <DB::Connection as Connection>::Options,
    connect_timeout: Option<Duration>,
    args: &RelayArgs,
) -> CommandResult {
    let client = common.quiet_client(&common.endpoints)?;
    let mut relay = Relay::<DB>::new(address, client)
        .allow(args.allow.clone())
        .allow_repeated_keys(args.allow_repeated_keys);
    if let Some(timeout) = connect_timeout {
        relay = relay.connect_timeout(timeout);
    }

    if let Some(address) = &args.admin_listen {
        let listener = TcpListener::bind(address).await;
        let listener = listener
            .map_err(|error| Failure::usage(format!("--admin-listen {address}: {error}")))?;
        err!("pages: http://{}", listener.local_addr()?);
        tokio::spawn(pages::serve(listener, relay.status()));
    }

    let error = tokio::select! {
        error = relay.run() => error,
        _ = signals::wait_for_termination() => return Ok(ExitCode::SUCCESS),
    };

    Err(match error {
        Error::Service(error) => Failure::from(error),
        Error::OtherDestination { .. } => Failure::new(exit::CONFLICT, error.to_string()),
        _ => Failure::new(exit::FAILURE, error.to_string()),
    })
}
