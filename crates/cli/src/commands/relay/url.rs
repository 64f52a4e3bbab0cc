//! Reads the URL of the relay's database.
//!
//! A parameter is either honoured or refused, because one that is ignored may have asked for
//! security. A database on another machine needs an explicit mode of TLS: with the driver's
//! default, anyone on the network could turn TLS off, and read the password.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr as _;
use std::time::Duration;

use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::sqlite::SqliteConnectOptions;
use tenure_client::http::percent_decoded;

use crate::error::Failure;

/// The parameters of libpq that the driver lacks, and the relay honours by itself. Some values only
/// ask for what it does anyway: it uses TLS 1.2 or later, and sends nothing from a standby.
const OWN_PARAMETERS: [(&str, &[&str]); 7] = [
    ("connect_timeout", &[]),
    ("passfile", &[]),
    ("target_session_attrs", &["any", "read-write", "primary"]),
    ("channel_binding", &["disable", "prefer"]),
    ("gssencmode", &["disable", "prefer"]),
    ("ssl_min_protocol_version", &["TLSv1.2"]),
    ("keepalives", &["0"]),
];

/// Returns the driver's settings, and the time limit for a connection if the URL sets one.
pub(super) fn postgres(url: &str) -> Result<(PgConnectOptions, Option<Duration>), Failure> {
    let parameters = parameters(url);
    let value = |name: &str, variable: &str| {
        parameters.get(name).cloned().or_else(|| environment(variable))
    };

    let mut address = PgConnectOptions::from_str(url).map_err(invalid_url)?;
    let mut has_mode =
        value("sslmode", "PGSSLMODE").is_some() || parameters.contains_key("ssl-mode");

    // The driver always trusts the system's authorities, so it needs no further one.
    if value("sslrootcert", "PGSSLROOTCERT").as_deref() == Some("system") {
        address = address.ssl_root_cert_from_pem(Vec::new());
        if !has_mode {
            address = address.ssl_mode(PgSslMode::VerifyFull);
            has_mode = true;
        }
    }

    check_postgres_url(url, &address)?;
    check_own_values(&parameters)?;
    if address.get_host().contains(',') {
        return Err(Failure::usage("--database has several hosts, and the relay can use only one")
            .hint("use a name that leads to the primary, or run a relay for each host"));
    }

    let host = value("hostaddr", "PGHOSTADDR").unwrap_or_else(|| address.get_host().to_owned());
    if !has_mode && address.get_socket().is_none() {
        POSTGRES_URL.check_is_local(&host)?;
    }

    if let Some(file) = parameters.get("passfile") {
        address = with_password_from(Path::new(file), url, address)?;
    }
    let connect_timeout = value("connect_timeout", "PGCONNECT_TIMEOUT").map(|text| seconds(&text));

    // PgBouncer refuses settings that it does not know.
    Ok((address.extra_float_digits(None), connect_timeout.transpose()?))
}

pub(super) fn mysql(url: &str) -> Result<MySqlConnectOptions, Failure> {
    let address = MySqlConnectOptions::from_str(url).map_err(invalid_url)?;
    check_mysql_url(url, &address)?;

    let has_mode = parameters(url).keys().any(|name| ["ssl-mode", "sslmode"].contains(name));
    if !has_mode && address.get_socket().is_none() {
        MYSQL_URL.check_is_local(address.get_host())?;
    }
    Ok(address)
}

pub(super) fn sqlite(url: &str) -> Result<SqliteConnectOptions, Failure> {
    let address = SqliteConnectOptions::from_str(url).map_err(invalid_url)?;
    check_sqlite_file(url, address.get_filename())?;
    Ok(address)
}

/// The parameters of a URL. Of two with one name, the last counts.
fn parameters(url: &str) -> BTreeMap<&str, String> {
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name, percent_decoded(value).into())).collect()
}

fn environment(variable: &str) -> Option<String> {
    std::env::var(variable).ok().filter(|value| !value.is_empty())
}

fn check_own_values(parameters: &BTreeMap<&str, String>) -> Result<(), Failure> {
    for (name, values) in OWN_PARAMETERS {
        let is_honoured = |value: &String| values.is_empty() || values.contains(&value.as_str());
        if !parameters.get(name).is_none_or(is_honoured) {
            let reason = format!("--database has a value of `{name}` that the relay cannot honour");
            let hint = format!("remove it, or set it to {}", values.join(" or "));
            return Err(Failure::usage(reason).hint(hint));
        }
    }
    Ok(())
}

fn seconds(text: &str) -> Result<Duration, Failure> {
    match text.parse() {
        // libpq would wait for ever, and the relay has its own limit.
        Ok(0) => Ok(Duration::MAX),
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => Err(Failure::usage("`connect_timeout` must be a whole number of seconds")),
    }
}

/// Adds the password from a file like `.pgpass`. As in libpq, a password that is given wins.
fn with_password_from(
    file: &Path,
    url: &str,
    address: PgConnectOptions,
) -> Result<PgConnectOptions, Failure> {
    let login = url.split('/').nth(2).and_then(|authority| authority.rsplit_once('@'));
    let has_password = login.is_some_and(|(login, _)| login.contains(':'))
        || parameters(url).contains_key("password")
        || environment("PGPASSWORD").is_some();
    if has_password {
        return Ok(address);
    }

    let host = if address.get_socket().is_some() { "localhost" } else { address.get_host() };
    let user = address.get_username();
    let database = address.get_database().unwrap_or(user);
    let wanted = [host, &address.get_port().to_string(), database, user];
    let password = tenure_store::password_from_file(file, wanted).map_err(Failure::usage)?;
    Ok(match password {
        Some(password) => address.password(&password),
        None => address,
    })
}

/// The parameters that are honoured in the URLs of one kind of database. The driver ignores all
/// others, although they may demand TLS.
struct UrlRules {
    /// Separated by spaces.
    parameters: &'static str,
    /// The spellings of the parameter that names an authority's certificate.
    authority: &'static [&'static str],
    /// How to ask for TLS, with and without a check of the server's certificate.
    verified_tls: &'static str,
    unverified_tls: &'static str,
    no_tls: &'static str,
}

const POSTGRES_URL: UrlRules = UrlRules {
    parameters: "host hostaddr port dbname user password application_name options sslmode ssl-mode \
        sslcert ssl-cert sslkey ssl-key connect_timeout passfile target_session_attrs \
        channel_binding gssencmode ssl_min_protocol_version keepalives",
    authority: &["sslrootcert", "ssl-root-cert", "ssl-ca"],
    verified_tls: "sslmode=verify-full",
    unverified_tls: "sslmode=require",
    no_tls: "sslmode=disable",
};

const MYSQL_URL: UrlRules = UrlRules {
    parameters: "socket charset collation timezone time-zone ssl-mode sslmode ssl-cert sslcert \
        ssl-key sslkey",
    authority: &["ssl-ca", "sslca"],
    verified_tls: "ssl-mode=verify_identity",
    unverified_tls: "ssl-mode=required",
    no_tls: "ssl-mode=disabled",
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

    /// Refuses a host on another machine, for a URL without a mode of TLS.
    fn check_is_local(&self, host: &str) -> Result<(), Failure> {
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_loopback = ip.is_ok_and(|ip| ip.to_canonical().is_loopback());
        if is_loopback || host.eq_ignore_ascii_case("localhost") || host.starts_with('/') {
            return Ok(());
        }

        let reason =
            "the database is on another machine, so --database must say whether to use TLS";
        Err(Failure::usage(reason).hint(format!(
            "add `?{}`, and `&{}=FILE` for a private authority. `{}` encrypts, but accepts any \
             certificate, and `{}` sends the password and the jobs in plain text",
            self.verified_tls, self.authority[0], self.unverified_tls, self.no_tls
        )))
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
