//! `tenure relay`: sends the outbox of a database to the queues. The relay itself is in the crate
//! `tenure-guard`.

mod pages;

use std::path::Path;
use std::process::ExitCode;
use std::str::FromStr as _;

use clap::Args;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Connection, MySql, Postgres, Sqlite};
use tenure_guard::Dialect;
use tenure_guard::relay::{Error, Relay};
use tokio::net::TcpListener;

use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::supervise::signals;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure relay --database postgres://shop@db.internal/shop
  tenure relay --database 'postgres://shop@db.internal/shop?sslmode=verify-full'
  tenure relay --database sqlite:shop.db

`tenure guard sql` creates the table tenure_outbox. Each of its rows becomes one job, when it is \
committed and due. You can kill a relay at any time, and run several at once. It exits if its \
login is refused at the start, and waits out an outage. See docs/guides/outbox.md for details.")]
pub(crate) struct RelayArgs {
    /// The database: postgres://USER@HOST/NAME, mysql://USER@HOST/NAME or sqlite:FILE. If the URL
    /// has a password, use the variable
    #[arg(long, env = "DATABASE_URL", value_name = "URL", hide_env_values = true)]
    database: String,
    /// Send to this cluster and namespace, even if the outbox belongs to others
    #[arg(long, value_name = "ISSUER[/NAMESPACE]")]
    allow: Option<String>,
    /// Address for the relay's metrics and health checks: /metrics, /livez and /readyz
    #[arg(long, env = "TENURE_RELAY_ADMIN_LISTEN", value_name = "HOST:PORT")]
    admin_listen: Option<String>,
}

pub(crate) async fn run(common: &CommonArgs, args: RelayArgs) -> CommandResult {
    let url = &args.database;

    // The URLs of SQLAlchemy also name a driver, as in `postgresql+psycopg:`.
    match url.split([':', '+']).next() {
        Some("postgres" | "postgresql") => {
            let address = PgConnectOptions::from_str(url).map_err(invalid_url)?;
            check_postgres_url(url, &address)?;
            // PgBouncer refuses settings that it does not know.
            relay::<Postgres>(common, address.extra_float_digits(None), &args).await
        }
        Some("mysql" | "mariadb") => {
            let address = MySqlConnectOptions::from_str(url).map_err(invalid_url)?;
            check_mysql_url(url, &address)?;
            relay::<MySql>(common, address, &args).await
        }
        Some("sqlite") => {
            let address = SqliteConnectOptions::from_str(url).map_err(invalid_url)?;
            check_sqlite_file(url, address.get_filename())?;
            relay::<Sqlite>(common, address, &args).await
        }
        _ => Err(Failure::usage("--database must start with postgres:, mysql: or sqlite:")),
    }
}

/// Runs the relay until a signal stops it, or an error needs an operator.
async fn relay<DB: Dialect>(
    common: &CommonArgs,
    address: <DB::Connection as Connection>::Options,
    args: &RelayArgs,
) -> CommandResult {
    let client = common.quiet_client(&common.endpoints)?;
    let relay = Relay::<DB>::new(address, client).allow(args.allow.clone());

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

// ---- URLs ----

/// The parameters that the driver honours in the URLs of one kind of database. It ignores all
/// others, although they may demand TLS.
struct UrlRules {
    /// Separated by spaces.
    parameters: &'static str,
    /// The spellings of the parameter that names an authority's certificate.
    authority: &'static [&'static str],
    /// How to ask for TLS, with and without a check of the server's certificate.
    verified_tls: &'static str,
    unverified_tls: &'static str,
}

const POSTGRES_URL: UrlRules = UrlRules {
    parameters: "host hostaddr port dbname user password application_name options sslmode ssl-mode \
        sslcert ssl-cert sslkey ssl-key",
    authority: &["sslrootcert", "ssl-root-cert", "ssl-ca"],
    verified_tls: "sslmode=verify-full",
    unverified_tls: "sslmode=require",
};

const MYSQL_URL: UrlRules = UrlRules {
    parameters: "socket charset collation timezone time-zone ssl-mode sslmode ssl-cert sslcert \
        ssl-key sslkey",
    authority: &["ssl-ca", "sslca"],
    verified_tls: "ssl-mode=verify_identity",
    unverified_tls: "ssl-mode=required",
};

/// What the driver checks of the server's certificate.
#[derive(PartialEq)]
enum Verification {
    Nothing,
    Authority,
    AuthorityAndName,
}

fn check_postgres_url(url: &str, address: &PgConnectOptions) -> Result<(), Failure> {
    // The driver takes a misspelt mode in this variable for `prefer`.
    if std::env::var("PGSSLMODE").is_ok_and(|mode| mode.parse::<PgSslMode>().is_err()) {
        return Err(POSTGRES_URL.tls_failure("PGSSLMODE is not a known mode"));
    }

    let verification = match address.get_ssl_mode() {
        PgSslMode::VerifyFull => Verification::AuthorityAndName,
        PgSslMode::VerifyCa => Verification::Authority,
        _ => Verification::Nothing,
    };

    // psql would honour these variables, but the driver does not.
    let variable = |name| std::env::var(name).unwrap_or_default();
    let may_be_plain =
        matches!(address.get_ssl_mode(), PgSslMode::Disable | PgSslMode::Allow | PgSslMode::Prefer);
    let ignored = [
        ("PGREQUIRESSL", variable("PGREQUIRESSL") == "1" && may_be_plain),
        ("PGCHANNELBINDING", variable("PGCHANNELBINDING") == "require"),
        ("PGGSSENCMODE", variable("PGGSSENCMODE") == "require"),
        (
            "PGSSLROOTCERT",
            !variable("PGSSLROOTCERT").is_empty() && verification == Verification::Nothing,
        ),
    ];
    if let Some((name, _)) = ignored.into_iter().find(|(_, is_ignored)| *is_ignored) {
        return Err(
            POSTGRES_URL.tls_failure(&format!("the relay cannot honour {name}, so unset it"))
        );
    }

    POSTGRES_URL.check(url, verification)
}

fn check_mysql_url(url: &str, address: &MySqlConnectOptions) -> Result<(), Failure> {
    let verification = match address.get_ssl_mode() {
        MySqlSslMode::VerifyIdentity => Verification::AuthorityAndName,
        MySqlSslMode::VerifyCa => Verification::Authority,
        _ => Verification::Nothing,
    };
    MYSQL_URL.check(url, verification)
}

impl UrlRules {
    /// Refuses a URL that asks for anything that the driver would not do.
    fn check(&self, url: &str, verification: Verification) -> Result<(), Failure> {
        if url.contains('#') {
            let failure = Failure::usage("--database has a `#`, after which all would be ignored");
            return Err(failure.hint("write it as %23"));
        }

        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let database = address.rsplit_once('@').map_or(address, |(_login, rest)| rest);
        if database.contains('=') {
            let failure = Failure::usage("--database has a parameter before the first `?`");
            return Err(failure.hint("write HOST/NAME?FIRST=VALUE&SECOND=VALUE"));
        }
        if query.contains('?') {
            let failure = Failure::usage("--database has a second `?`, which starts no parameter");
            return Err(failure.hint("join parameters with `&`, or write it as %3F"));
        }

        let mut follows_password = false;
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            // This may be the rest of a password, so it is not shown.
            let Some((name, _)) = parameter.split_once('=') else {
                let failure = Failure::usage("--database has a parameter without a value");
                return Err(failure.hint("in a password, write `&` as %26, and `?` as %3F"));
            };

            match self.check_parameter(name, &verification) {
                Err(_) if follows_password => {
                    let failure =
                        Failure::usage("--database has a wrong parameter after `password`");
                    let hint = "in a password, write `&` as %26. Otherwise, put `password` last, and \
                        this error names the parameter";
                    return Err(failure.hint(hint));
                }
                checked => checked?,
            }
            follows_password |= name == "password";
        }

        // The driver trusts the system's authorities beside the given one.
        if verification == Verification::Authority {
            return Err(self.tls_failure(
                "the relay cannot check a certificate's authority without its name, because it \
                 would then accept any public certificate",
            ));
        }
        Ok(())
    }

    fn check_parameter(&self, name: &str, verification: &Verification) -> Result<(), Failure> {
        if self.parameters.split(' ').any(|known| known == name) {
            return Ok(());
        }
        if self.authority.contains(&name) {
            if *verification != Verification::Nothing {
                return Ok(());
            }
            let reason = format!("--database has `{name}`, but its mode checks no certificate");
            return Err(self.tls_failure(&reason));
        }

        let reason =
            format!("--database has the parameter `{name}`, which the relay cannot honour");
        let lower_case = name.to_ascii_lowercase();
        let is_about_tls = ["ssl", "tls", "cert", "encrypt", "secure", "channel_binding"]
            .iter()
            .any(|word| lower_case.contains(word));
        if is_about_tls {
            return Err(self.tls_failure(&reason));
        }

        let known = self.parameters.replace(' ', ", ");
        let hint = format!("remove it. The relay knows {known} and {}", self.authority[0]);
        Err(Failure::usage(reason).hint(hint))
    }

    fn tls_failure(&self, reason: &str) -> Failure {
        Failure::usage(reason.to_owned()).hint(format!(
            "for TLS, write `{}` instead, and add `&{}=FILE` for a private authority. Or write only \
             `{}`, which encrypts, but accepts any certificate",
            self.verified_tls, self.authority[0], self.unverified_tls
        ))
    }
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
