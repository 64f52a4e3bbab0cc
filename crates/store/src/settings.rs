//! Reads a connection URL as libpq does, with its environment variables and its password file.
//!
//! A parameter is either followed or refused, because one that is ignored may have asked for
//! security. No error quotes a value, which could be a misplaced password.
//!
//! Source: "Connection Strings", "Environment Variables" and "The Password File" in the chapter on
//! libpq of PostgreSQL's manual.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode, TargetSessionAttrs};

use crate::tls::TlsSettings;

const URL_FORM: &str = "expected postgres://USER:PASSWORD@HOST:PORT/DATABASE; percent-encode \
    special characters in the password";
const DEFAULT_PORT: u16 = 5432;
/// Long enough for a lookup that has to pass a silent name server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces `connect_timeout=0`, with which libpq waits for ever.
const CONNECT_TIMEOUT_LONGEST: Duration = Duration::from_secs(60);

/// The supported parameters, and the variables, if any, that supply them if the URL does not.
const PARAMETERS: [(&str, &str); 24] = [
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("application_name", "PGAPPNAME"),
    ("options", "PGOPTIONS"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("keepalives", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("keepalives_count", ""),
    ("tcp_user_timeout", ""),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("gssencmode", "PGGSSENCMODE"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
];
/// With these, libpq may refuse a connection that we would accept.
const UNSUPPORTED_VARIABLES: [&str; 6] =
    ["PGSERVICE", "PGREQUIREAUTH", "PGREQUIREPEER", "PGREQUIRESSL", "PGSSLCERTMODE", "PGSSLCRLDIR"];

/// The parameters of a connection, by their names in libpq.
#[derive(Default)]
pub(crate) struct Parameters(BTreeMap<&'static str, String>);

impl Parameters {
    /// Parses `postgres://user:password@host:port,host:port/database?name=value`. A URL library
    /// cannot do this, because libpq's URLs may have several hosts, and `+` is not a space.
    fn from_url(url: &str) -> Result<Self, String> {
        let rest = url
            .strip_prefix("postgres://")
            .or(url.strip_prefix("postgresql://"))
            .ok_or(URL_FORM)?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));

        // An unencoded `/` or `#` could move a part of the password into what is shown.
        if database.contains('@') || url.contains('#') {
            return Err(URL_FORM.to_owned());
        }

        let (hosts, ports): (Vec<_>, Vec<_>) = addresses.split(',').map(split_port).unzip();
        let mut parameters = Self::default();
        parameters.set("host", &hosts.join(","))?;
        parameters.set("port", &ports.join(","))?;
        parameters.set("dbname", database)?;
        parameters.set("user", user)?;
        parameters.set("password", password)?;

        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or(URL_FORM)?;
            // An unset variable in a template must not turn `sslmode` off.
            if value.is_empty() {
                return Err("the URL has a parameter without a value".to_owned());
            }
            parameters.set(name, value)?;
        }
        Ok(parameters)
    }

    fn set(&mut self, name: &str, encoded: &str) -> Result<(), String> {
        let known = PARAMETERS.map(|(name, _)| name);
        let Some(name) = known.into_iter().find(|known| *known == name) else {
            return Err(format!(
                "the URL has an unsupported parameter: use only {}",
                known.join(", ")
            ));
        };

        let value = percent_decode_str(encoded).decode_utf8().map_err(|_| URL_FORM)?;
        if !value.is_empty() {
            self.0.insert(name, value.into_owned());
        }
        Ok(())
    }

    fn add_environment(&mut self, variable: impl Fn(&str) -> Option<String>) -> Result<(), String> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        if let Some(name) = UNSUPPORTED_VARIABLES.into_iter().find(|name| variable(name).is_some())
        {
            return Err(format!(
                "{name} is set, but not supported: unset it, and put your settings into the URL"
            ));
        }

        for (name, variable_name) in PARAMETERS {
            if let Some(value) = variable(variable_name) {
                self.0.entry(name).or_insert(value);
            }
        }
        Ok(())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the meaning of a parameter that has one of a few values, or `None` if it is not set.
    pub(crate) fn choice<T: Copy>(
        &self,
        name: &str,
        choices: &[(&str, T)],
    ) -> Result<Option<T>, String> {
        let Some(value) = self.get(name) else { return Ok(None) };
        if let Some((_, meaning)) = choices.iter().find(|(word, _)| *word == value) {
            return Ok(Some(*meaning));
        }

        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        Err(format!("{name} must be one of {}", words.join(", ")))
    }

    pub(crate) fn file(&self, name: &str, default_path: &'static str) -> OptionalFile {
        OptionalFile { named: self.get(name).map(PathBuf::from), default_path }
    }

    fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).map(|list| list.split(',').collect()).unwrap_or_default()
    }

    /// Combines the lists `host`, `hostaddr` and `port` by position. A single port applies to all
    /// hosts.
    fn hosts(&self) -> Result<Vec<Host>, String> {
        let addresses = self.list("hostaddr");
        let ports = self.list("port");
        let names = self.get("host").or(self.get("hostaddr")).unwrap_or_else(|| default_host());
        let names: Vec<_> = names.split(',').collect();

        let addresses_fit = addresses.is_empty() || addresses.len() == names.len();
        let ports_fit = ports.len() <= 1 || ports.len() == names.len();
        if !addresses_fit || !ports_fit {
            return Err("host, hostaddr and port must have the same number of values".to_owned());
        }

        let mut hosts = Vec::new();
        for (index, name) in names.into_iter().enumerate() {
            let port = match ports.get(index).or(ports.first()) {
                Some(port) if !port.is_empty() => port.parse().map_err(|_| URL_FORM)?,
                _ => DEFAULT_PORT,
            };
            let address = addresses.get(index).map(|address| address.parse()).transpose();
            let address = address.map_err(|_| "hostaddr must be an IP address")?;
            hosts.push(Host { name: name.to_owned(), address, port });
        }
        Ok(hosts)
    }

    fn number(&self, name: &str) -> Result<Option<u32>, String> {
        self.get(name)
            .map(str::parse)
            .transpose()
            .map_err(|_| format!("{name} must be a whole number"))
    }

    fn connect_timeout(&self) -> Result<Duration, String> {
        Ok(match self.number("connect_timeout")? {
            None => CONNECT_TIMEOUT,
            Some(0) => CONNECT_TIMEOUT_LONGEST,
            Some(seconds) => Duration::from_secs(seconds.into()),
        })
    }

    /// Zero stands for the default, except in `keepalives`.
    fn apply_tcp_options(&self, config: &mut Config) -> Result<(), String> {
        config.keepalives(self.number("keepalives")? != Some(0));
        if let Some(seconds @ 1..) = self.number("keepalives_idle")? {
            config.keepalives_idle(Duration::from_secs(seconds.into()));
        }
        if let Some(seconds @ 1..) = self.number("keepalives_interval")? {
            config.keepalives_interval(Duration::from_secs(seconds.into()));
        }
        if let Some(count @ 1..) = self.number("keepalives_count")? {
            config.keepalives_retries(count);
        }
        if let Some(milliseconds @ 1..) = self.number("tcp_user_timeout")? {
            config.tcp_user_timeout(Duration::from_millis(milliseconds.into()));
        }
        Ok(())
    }

    /// The driver's settings that are the same for all hosts.
    fn driver_config(&self) -> Result<Config, String> {
        let mut config = Config::new();
        let user = self.get("user").map(str::to_owned).or_else(|| whoami::username().ok());
        let user = user.ok_or("the URL needs a user")?;
        config.user(&user);
        config.dbname(self.get("dbname").unwrap_or(&user));
        config.application_name(self.get("application_name").unwrap_or("tenure"));
        if let Some(password) = self.get("password") {
            config.password(password);
        }
        if let Some(options) = self.get("options") {
            config.options(options);
        }
        self.apply_tcp_options(&mut config)?;

        // The store is written to, so the values that ask for a standby make no sense.
        let writable = TargetSessionAttrs::ReadWrite;
        let targets =
            [("any", TargetSessionAttrs::Any), ("read-write", writable), ("primary", writable)];
        if let Some(target) = self.choice("target_session_attrs", &targets)? {
            config.target_session_attrs(target);
        } else if self.hosts()?.len() > 1 {
            config.target_session_attrs(writable);
        }

        let bindings = [
            ("disable", ChannelBinding::Disable),
            ("prefer", ChannelBinding::Prefer),
            ("require", ChannelBinding::Require),
        ];
        if let Some(binding) = self.choice("channel_binding", &bindings)? {
            config.channel_binding(binding);
        }

        // The driver has no GSSAPI, so it cannot be required.
        self.choice("gssencmode", &[("disable", ()), ("prefer", ())])?;
        Ok(config)
    }
}

/// A file that a parameter names, or else libpq's default in the home directory, if that exists.
pub(crate) struct OptionalFile {
    pub(crate) named: Option<PathBuf>,
    default_path: &'static str,
}

impl OptionalFile {
    pub(crate) fn find(&self) -> Option<PathBuf> {
        let default = std::env::home_dir().map(|home| home.join(self.default_path));
        self.named.clone().or(default.filter(|file| file.exists()))
    }
}

/// Splits `host:port` or `[address]:port`. The port may be missing.
fn split_port(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => (host, port.trim_start_matches(':')),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}

fn default_host() -> &'static str {
    const SOCKET_DIRECTORY: &str = "/var/run/postgresql";
    if Path::new(SOCKET_DIRECTORY).is_dir() { SOCKET_DIRECTORY } else { "localhost" }
}

pub(crate) struct Host {
    /// A host name, an IP address, or the directory of a Unix socket.
    name: String,
    /// Where to connect instead of looking up the name.
    address: Option<IpAddr>,
    port: u16,
}

impl Host {
    fn is_socket(&self) -> bool {
        self.name.starts_with('/') && self.address.is_none()
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.name, self.port)
    }
}

/// How to connect. Files are only named here, and read for each connection, so they can be rotated.
pub(crate) struct Settings {
    pub(crate) hosts: Vec<Host>,
    /// The time limit for each host.
    pub(crate) connect_timeout: Duration,
    pub(crate) tls: TlsSettings,
    config: Config,
    password_file: OptionalFile,
}

impl Settings {
    /// `variable` reads the environment.
    pub(crate) fn new(
        url: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, String> {
        let mut parameters = Parameters::from_url(url.trim())?;
        parameters.add_environment(variable)?;

        Ok(Self {
            hosts: parameters.hosts()?,
            connect_timeout: parameters.connect_timeout()?,
            tls: TlsSettings::new(&parameters)?,
            config: parameters.driver_config()?,
            password_file: parameters.file("passfile", ".pgpass"),
        })
    }

    /// The hosts, their ports, and the database.
    pub(crate) fn location(&self) -> String {
        let hosts: Vec<_> = self.hosts.iter().map(Host::to_string).collect();
        format!("{}/{}", hosts.join(","), self.config.get_dbname().unwrap_or_default())
    }

    /// The driver's settings for a new connection to `host`. This reads the password file.
    pub(crate) fn config_for(&self, host: &Host) -> Result<Config, String> {
        let mut config = self.config.clone();
        config.host(&host.name).port(host.port);
        if let Some(address) = host.address {
            config.hostaddr(address);
        }

        // This applies to each address of the name, so a silent one leaves time for the next.
        config.connect_timeout(self.connect_timeout / 2);
        // PostgreSQL has no TLS on Unix sockets.
        config.ssl_mode(if host.is_socket() { SslMode::Disable } else { self.tls.driver_mode() });

        if config.get_password().is_none()
            && let Some(password) = self.password_from_file(host)?
        {
            config.password(password);
        }
        Ok(config)
    }

    fn password_from_file(&self, host: &Host) -> Result<Option<String>, String> {
        let Some(file) = &self.password_file.find() else { return Ok(None) };

        let name = if host.name == default_host() { "localhost" } else { &host.name };
        let database = self.config.get_dbname().unwrap_or_default();
        let user = self.config.get_user().unwrap_or_default();
        password_from_file(file, [name, &host.port.to_string(), database, user])
    }
}

/// Looks up a host, a port, a database and a user in a password file of libpq.
///
/// # Errors
/// If the file cannot be read, or other users can read the password.
pub fn password_from_file(file: &Path, wanted: [&str; 4]) -> Result<Option<String>, String> {
    let contents = String::from_utf8_lossy(&tenure_certs::read(file)?).into_owned();
    let password = find_password(&contents, wanted);

    // Unlike libpq, this allows the group, which is how Kubernetes shares a secret with a pod.
    let is_public = std::fs::metadata(file).is_ok_and(|found| found.mode() & 0o007 != 0);
    if password.is_some() && is_public {
        let file = file.display();
        return Err(format!(
            "every user of this machine can access the password in {file}: `chmod o= {file}`"
        ));
    }
    Ok(password)
}

/// Returns the password of the first line that matches the host, port, database and user.
fn find_password(contents: &str, wanted: [&str; 4]) -> Option<String> {
    let matches = |fields: &Vec<String>| {
        fields.iter().zip(wanted).all(|(field, value)| field == "*" || field == value)
    };
    contents
        .lines()
        .map(split_fields)
        .filter(matches)
        .find_map(|fields| fields.into_iter().nth(wanted.len()))
}

/// Splits a line at its colons. A backslash escapes the next character.
fn split_fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => field.push(characters.next().unwrap_or('\\')),
            ':' => fields.push(std::mem::take(&mut field)),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Settings, String> {
        Settings::new(url, |_| None)
    }

    #[test]
    fn no_url_shows_its_password() {
        assert_eq!(
            parse("postgres://app:s3cret@db:6432/keys?sslmode=verify-full").unwrap().location(),
            "db:6432/keys"
        );
        for url in [
            "mysql://app:s3cret@db/keys",
            "host=db password=s3cret",
            "postgres:app:s3cret",
            "postgres://app:12/s3cret@db/keys",
            "postgres://app:12#s3cret@db/keys",
            "postgres://app:12?s3cret@db/keys",
            "postgres://app:s3cret",
            "postgres://db/keys?pasword=s3cret",
            "postgres://app@db/keys?sslmode=s3cret",
        ] {
            assert!(!parse(url).err().unwrap().contains("s3cret"), "{url}");
        }
    }

    #[test]
    fn a_url_is_read_as_libpq_reads_it() {
        let settings = parse("postgresql://app@a,[::1]:6432,%2Frun%2Fpg?password=a+b%26").unwrap();
        assert_eq!(settings.location(), "a:5432,::1:6432,/run/pg:5432/app");
        assert_eq!(settings.config.get_password(), Some(&b"a+b&"[..]));

        let environment =
            |name: &str| ["PGPORT", "PGDATABASE"].contains(&name).then(|| "7".to_owned());
        assert_eq!(
            Settings::new("postgres://app@db/keys", environment).unwrap().location(),
            "db:7/keys"
        );
    }

    #[test]
    fn no_demand_for_security_is_ignored() {
        for query in [
            "require_auth=scram-sha-256",
            "gssencmode=require",
            "sslcrldir=/crls",
            "sslmode=",
            "sslrootcert=system&sslmode=verify-ca",
        ] {
            assert!(parse(&format!("postgres://app@db/keys?{query}")).is_err(), "{query}");
        }
        for variable in ["PGREQUIREAUTH", "PGGSSENCMODE", "PGSERVICE"] {
            let environment = |name: &str| (name == variable).then(|| "require".to_owned());
            assert!(Settings::new("postgres://app@db/keys", environment).is_err(), "{variable}");
        }
    }

    #[test]
    fn the_first_matching_line_has_the_password() {
        let file =
            "#*:*:*:*:comment\n*:*\nother:*:*:*:no\ndb:5432:*:app:a\\:b\\\\\r\n*:*:*:*:later";
        assert_eq!(find_password(file, ["db", "5432", "keys", "app"]).unwrap(), r"a:b\");
        assert_eq!(find_password(file, ["db", "6432", "keys", "app"]).unwrap(), "later");
    }
}
