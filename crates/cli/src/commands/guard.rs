//! `tenure guard`: lets a resource refuse writes with a stale fencing token.
//!
//! `sql` prints the SQL functions for a database. Pipe them into its client, or add them to the
//! migrations of a program. `file` writes a file under a token. Neither needs a server.

use std::io::Read as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use tenure_guard::files::{self, Problem, Rejection};
use tenure_guard::{Pack, Token};

use crate::common;
use crate::error::{CommandResult, Failure, exit};
use crate::supervise::Grant;

#[derive(Debug, Subcommand)]
pub(crate) enum GuardCommand {
    /// Print the SQL that makes a database refuse writes with a stale token
    #[command(after_help = "Examples:
  tenure guard sql postgres | psql -v ON_ERROR_STOP=1 \"$DATABASE_URL\"
  tenure guard sql mysql | mysql shop   also for MariaDB
  tenure guard sql sqlite | sqlite3 shop.db

Then, in the transaction of the write: select tenure_fence('reports/nightly', 34);

To upgrade, install it again: tokens and rows stay, and so does a newer version. Only MySQL's \
procedures need --replace-procedures. The comment at the top of the SQL lists every statement, and \
docs/guides/guards.md explains them.")]
    Sql {
        /// The kind of database
        #[arg(value_enum)]
        database: Database,
        /// Print only tables, for a role that may not create functions
        #[arg(long)]
        plain: bool,
        /// Also replace MySQL's older procedures. Their calls fail meanwhile, so stop all writers
        #[arg(long, conflicts_with = "plain")]
        replace_procedures: bool,
    },
    /// Write standard input to a file, unless a newer token has written there
    #[command(after_help = "Example, for a script that runs under `tenure lock`:
  set -e                                  a report that fails is not written
  tenure guard file report.json --raise   no older holder writes from here on
  make-report report.json > new.json
  tenure guard file report.json < new.json

Readers find the old content or the new one, never a mix. The directory PATH.fence keeps the \
highest token: do not delete it. The exit code is 12 if the token is stale. \
See docs/guides/guards.md for details.")]
    File(FileArgs),
}

#[derive(Debug, Args)]
pub(crate) struct FileArgs {
    /// The file, on a disk of this machine
    path: PathBuf,
    /// The fencing token, such as $TENURE_JOB_TOKEN [default: the token of your lock]
    #[arg(long, env = "TENURE_TOKEN", hide_env_values = true)]
    token: Option<u64>,
    /// Issuer of the token, as `tenure status` shows it. From then on, the file refuses tokens of
    /// other issuers
    ///
    /// Once the file has an issuer, the default is the issuer of the lock, job or other grant that
    /// the token belongs to.
    #[arg(long, value_name = "HEX")]
    issuer: Option<String>,
    /// Write nothing; only refuse all older tokens from now on
    #[arg(long)]
    raise: bool,
    /// Write nothing; accept tokens of this issuer from now on, because the locks have moved to a
    /// new cluster
    #[arg(long, requires = "issuer", conflicts_with = "raise")]
    change_issuer: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Database {
    #[value(alias = "postgresql")]
    Postgres,
    #[value(alias = "mariadb")]
    Mysql,
    Sqlite,
}

pub(crate) fn run(command: GuardCommand) -> CommandResult {
    let (database, plain, replace_procedures) = match command {
        GuardCommand::Sql { database, plain, replace_procedures } => {
            (database, plain, replace_procedures)
        }
        GuardCommand::File(args) => return write_file(&args),
    };
    let pack = match database {
        Database::Postgres => Pack::Postgres,
        Database::Mysql => Pack::Mysql,
        Database::Sqlite => Pack::Sqlite,
    };
    if replace_procedures && pack != Pack::Mysql {
        return Err(Failure::usage("--replace-procedures is only for MySQL")
            .hint("leave it out: the usual script upgrades this database"));
    }

    let script = match (plain, replace_procedures) {
        (true, _) => pack.plain(),
        (_, true) => Pack::REPLACE_MYSQL_PROCEDURES,
        _ => pack.sql(),
    };
    common::print_raw(script.as_bytes());
    Ok(ExitCode::SUCCESS)
}

/// Returns the tokens that enclosing `tenure` commands put in the environment, as variable name,
/// token and issuer.
fn inherited_tokens() -> impl Iterator<Item = (&'static str, u64, String)> {
    Grant::ALL.into_iter().filter_map(|grant| {
        let (token, issuer) = grant.variables();
        Some((
            token,
            std::env::var(token).ok()?.parse().ok()?,
            std::env::var(issuer).unwrap_or_default(),
        ))
    })
}

/// The error for a missing fencing token. Only a lock excludes other writers, so other kinds of
/// token are used only if the user passes them explicitly.
fn no_token() -> Failure {
    let flags: Vec<String> =
        inherited_tokens().map(|(variable, ..)| format!("--token \"${variable}\"")).collect();
    let flags = if flags.is_empty() { "--token N".to_owned() } else { flags.join(" or ") };
    Failure::usage("a fencing token is missing, because this command does not run under a lock")
        .hint(format!("run it under `tenure lock NAME`, or name another token with {flags}"))
}

/// Runs `tenure guard file`: writes standard input to the file unless the token is stale, or only
/// updates the file's token or issuer.
fn write_file(args: &FileArgs) -> CommandResult {
    let number = args.token.ok_or_else(no_token)?;
    let token = Token::new(number);
    let token = args.issuer.as_deref().map_or(Ok(token), |issuer| token.of_issuer(issuer));
    let token = token.map_err(|_| {
        Failure::usage("--issuer takes the 32 hexadecimal digits that `tenure status` shows")
    })?;

    // Read everything first, so that the file is locked only while it is written.
    let mut content = Vec::new();
    if !args.change_issuer && !args.raise {
        let read = std::io::stdin().lock().read_to_end(&mut content);
        read.map_err(|error| Failure::new(exit::FAILURE, format!("standard input: {error}")))?;
    }
    let apply = |token| match (args.change_issuer, args.raise) {
        (true, _) => files::change_issuer(&args.path, token),
        (_, true) => files::raise(&args.path, token),
        _ => files::write(&args.path, token, &content),
    };

    // Use the token issuer from the environment only if the file already records an issuer.
    // Recording one by default would lock out writers that only pass the token number.
    let inherited =
        inherited_tokens().find(|(_, value, _)| *value == number && args.issuer.is_none());
    let mut result = apply(token);
    if let Err(error) = &result
        && matches!(error.problem, Problem::Refused(Rejection::OtherIssuer { .. }))
        && let Some((.., issuer)) = inherited
        && let Ok(token_with_issuer) = token.of_issuer(&issuer)
    {
        result = apply(token_with_issuer);
    }

    result.map(|()| ExitCode::SUCCESS).map_err(|error| {
        let code =
            if matches!(error.problem, Problem::Refused(_)) { exit::FENCED } else { exit::FAILURE };
        Failure::new(code, error.to_string())
    })
}
