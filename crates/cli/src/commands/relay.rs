//! `tenure relay`: sends the outbox of a database to the queues. The relay itself is in the crate
//! `tenure-guard`.

use std::path::Path;
use std::process::ExitCode;
use std::str::FromStr as _;

use clap::Args;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Connection, MySql, Postgres, Sqlite};
use tenure_guard::Dialect;
use tenure_guard::relay::{Error, Relay};

use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::supervise::signals;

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
    /// Send to this cluster and namespace, even if the outbox belongs to others
    #[arg(long, value_name = "ISSUER[/NAMESPACE]")]
    allow: Option<String>,
}

pub(crate) async fn run(common: &CommonArgs, args: RelayArgs) -> CommandResult {
    let url = &args.database;

    // The URLs of SQLAlchemy also name a driver, as in `postgresql+psycopg:`.
    match url.split([':', '+']).next() {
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
            check_sqlite_file(url, address.get_filename())?;
            relay::<Sqlite>(common, address, args.allow).await
        }
        _ => Err(Failure::usage("--database must start with postgres:, mysql: or sqlite:")),
    }
}

/// Runs the relay until a signal stops it, or an error needs an operator.
async fn relay<DB: Dialect>(
    common: &CommonArgs,
    address: <DB::Connection as Connection>::Options,
    allowed_destination: Option<String>,
) -> CommandResult {
    let client = common.quiet_client(&common.endpoints)?;
    let relay = Relay::<DB>::new(address, client).allow(allowed_destination);

    let error = tokio::select! {
        error = relay.run() => error,
        _ = signals::wait_for_termination() => return Ok(ExitCode::SUCCESS),
    };

    let is_conflict = matches!(error, Error::OtherDestination { .. });
    Err(Failure::new(if is_conflict { exit::CONFLICT } else { exit::FAILURE }, error.to_string()))
}

/// Libraries disagree about the slashes in such a URL, and SQLite's own error names no path.
fn check_sqlite_file(url: &str, file: &Path) -> Result<(), Failure> {
    let may_be_absent = url.contains("mode=") || url.contains(":memory:");
    if may_be_absent || file.exists() {
        return Ok(());
    }

    let failure = Failure::usage(format!("the database {} does not exist", file.display()));
    Err(failure.hint("write sqlite:shop.db for a relative path, or sqlite:/srv/shop.db"))
}

fn invalid_url(error: sqlx::Error) -> Failure {
    Failure::usage(format!("--database is not a valid URL: {error}"))
}
