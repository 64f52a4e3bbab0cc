//! `tenure relay`: sends the outbox of a database to the queues. The relay itself is in the crate
//! `tenure-guard`.

use std::process::ExitCode;
use std::str::FromStr as _;
use std::time::Duration;

use clap::Args;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::pool::PoolOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Connection, MySql, Postgres, Sqlite};
use tenure_guard::Dialect;
use tenure_guard::relay::{Error, Relay};

use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::supervise::signals;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure relay --database postgres://shop@db.internal/shop
  tenure relay --database sqlite:shop.db

`tenure guard sql` creates the table tenure_outbox. Each of its rows becomes one job, when it is \
committed and due. You can kill a relay at any time, and run several at once. See \
docs/guides/outbox.md for details.")]
pub(crate) struct RelayArgs {
    /// The database: postgres://USER@HOST/NAME, mysql://USER@HOST/NAME or sqlite:FILE. If the URL
    /// has a password, use the variable
    #[arg(long, env = "DATABASE_URL", value_name = "URL", hide_env_values = true)]
    database: String,
    /// Send to the cluster with this issuer id, even if the outbox belongs to another one
    #[arg(long, value_name = "ISSUER")]
    allow: Option<String>,
}

pub(crate) async fn run(common: &CommonArgs, args: RelayArgs) -> CommandResult {
    let url = &args.database;

    match url.split(':').next() {
        Some("postgres" | "postgresql") => {
            // PgBouncer refuses settings that it does not know.
            let address = PgConnectOptions::from_str(url).map_err(invalid_url)?;
            relay::<Postgres>(common, address.extra_float_digits(None), args.allow).await
        }
        Some("mysql" | "mariadb") => {
            let address = MySqlConnectOptions::from_str(url).map_err(invalid_url)?;
            relay::<MySql>(common, address, args.allow).await
        }
        Some("sqlite") => {
            let address = SqliteConnectOptions::from_str(url).map_err(invalid_url)?;
            relay::<Sqlite>(common, address, args.allow).await
        }
        _ => Err(Failure::usage("--database must start with postgres:, mysql: or sqlite:")),
    }
}

/// Runs the relay until a signal stops it, or an error needs an operator.
async fn relay<DB: Dialect>(
    common: &CommonArgs,
    address: <DB::Connection as Connection>::Options,
    allowed_issuer: Option<String>,
) -> CommandResult {
    let client = common.quiet_client(&common.endpoints)?;
    let options = PoolOptions::<DB>::new().max_connections(2).acquire_timeout(CONNECT_TIMEOUT);
    let relay = Relay::new(options.connect_lazy_with(address), client).allow(allowed_issuer);

    let error = tokio::select! {
        error = relay.run() => error,
        _ = signals::wait_for_termination() => return Ok(ExitCode::SUCCESS),
    };

    let is_conflict = matches!(error, Error::OtherIssuer { .. });
    Err(Failure::new(if is_conflict { exit::CONFLICT } else { exit::FAILURE }, error.to_string()))
}

fn invalid_url(error: sqlx::Error) -> Failure {
    Failure::usage(format!("--database is not a valid URL: {error}"))
}
