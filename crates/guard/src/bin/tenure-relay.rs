//! `tenure-relay`: sends the outbox of a database to the queues of Tenure. The module `relay`
//! explains how it works.

use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr as _;

use clap::Parser;
use sqlx::mysql::MySqlPoolOptions;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::sqlite::SqlitePoolOptions;
use tenure_client::{Client, ClientOptions, TlsOptions};
use tenure_guard::relay::{Error, Relay};

/// Send the messages in the outbox of a database to the queues of Tenure.
///
/// It may be killed at any moment, and several may run at once: no message is lost or sent twice.
#[derive(Parser)]
#[command(name = "tenure-relay", version, max_term_width = 110)]
struct Args {
    /// The database, such as postgres://user@host/name, mysql://user@host/name or sqlite:file.db
    #[arg(long, env = "DATABASE_URL", value_name = "URL", hide_env_values = true)]
    database: String,
    /// Members of the Tenure service
    #[arg(
        long,
        env = "TENURE_ENDPOINTS",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    /// User name, if the service has access control
    #[arg(long, env = "TENURE_USER", value_name = "NAME", requires = "password_file")]
    user: Option<String>,
    /// File with the password of the user
    #[arg(long, env = "TENURE_PASSWORD_FILE", value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Certificate authorities to trust (PEM) [default: the ones of the system]
    #[arg(long, env = "TENURE_CACERT", value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate (PEM)
    #[arg(long, env = "TENURE_CERT", value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Private key of --cert (PEM) [default: in the same file]
    #[arg(long, env = "TENURE_CERT_KEY", value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Namespace of the queues
    #[arg(
        long,
        env = "TENURE_NAMESPACE",
        default_value = "",
        hide_default_value = true,
        value_name = "NAME"
    )]
    namespace: String,
    /// Send to the service with this issuer id, even if the outbox belongs to another one
    #[arg(long, value_name = "ISSUER")]
    allow: Option<String>,
}

// A single-threaded runtime sends the messages in the order in which they were read.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(reason) => eprintln!("tenure-relay: {reason}"),
        Err(reason) => eprintln!("tenure-relay: cannot open the database: {reason}"),
    }
    ExitCode::FAILURE
}

/// Runs the relay, and returns the error that has stopped it. Fails if the database URL is invalid.
async fn run(args: Args) -> sqlx::Result<Error> {
    let Args { database, endpoints, user, password_file, cacert, cert, key, namespace, allow } =
        args;

    let mut options = ClientOptions::default().namespace(namespace);
    if let Some((user, file)) = user.zip(password_file) {
        options = options.user_with_file(user, file);
    }
    if cacert.is_some() || cert.is_some() {
        let mut tls = TlsOptions::default();
        if let Some(ca) = cacert {
            tls = tls.ca_file(ca);
        }
        if let Some(cert) = cert {
            tls = tls.cert_files(&cert, key.as_ref().unwrap_or(&cert));
        }
        options = options.tls(tls);
    }

    let client = match Client::with_options(&endpoints, options) {
        Ok(client) => client,
        Err(error) => return Ok(Error::Service(error.to_string())),
    };

    // Each kind of database has its own type of pool, and so of relay.
    Ok(match database.split(':').next() {
        Some("postgres" | "postgresql") => {
            // PgBouncer refuses settings that it does not know.
            let options = PgConnectOptions::from_str(&database)?.extra_float_digits(None);
            let pool = PgPoolOptions::new().max_connections(2).connect_lazy_with(options);
            Relay::new(pool, client).allow(allow).run().await
        }
        Some("mysql" | "mariadb") => {
            let pool = MySqlPoolOptions::new().max_connections(2).connect_lazy(&database)?;
            Relay::new(pool, client).allow(allow).run().await
        }
        Some("sqlite") => {
            let pool = SqlitePoolOptions::new().max_connections(2).connect_lazy(&database)?;
            Relay::new(pool, client).allow(allow).run().await
        }
        _ => {
            return Err(sqlx::Error::Configuration(
                "the URL must start with postgres:, mysql: or sqlite:".into(),
            ));
        }
    })
}
