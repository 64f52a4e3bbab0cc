//! Selects the servers that a command connects to, and the user that it authenticates as.
//!
//! Flags, environment variables and contexts determine both. A context is a named set of connection
//! flags with its login, which `tenure context` and `tenure login` store in a file. A flag
//! overrides a variable, and both override the current context. A context selected with `--context`
//! overrides variables, because they may be meant for another cluster. Commands that need no
//! server, or run one themselves, ignore contexts.
//!
//! How secrets are protected:
//! - Passwords come from the terminal or from files, never from the value of a flag, because every
//!   user of the machine can read command lines.
//! - The login of a context is sent only to the endpoints of that context, because another server
//!   could use it to act as this user. In the same way, the login in variables is not sent to a
//!   context with other endpoints.
//! - A program that a command runs gets names and paths in its environment, but no secret.

mod contexts;
pub(crate) mod fence;
mod hints;
mod merging;
mod passwords;
mod variables;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches as _};
use tenure_client::units::duration;
use tenure_client::{AuthToken, Client, ClientOptions, Remote, TlsOptions};
use tonic::transport::Channel;

use self::passwords::CACHED_PASSWORD;
use crate::common::{BuilderExt as _, locked};
use crate::error::{Failure, exit, unreachable_failure};
use crate::output::{OutputFormat, output_format, record_response};

pub(crate) use self::contexts::{Context, Contexts};
pub(crate) use self::hints::{command_prefix, hint, login_command_prefix};
pub(crate) use self::merging::read;
pub(crate) use self::passwords::{
    Echo, check_name, new_password, password_on_command_line, prompt,
};
pub(crate) use self::variables::{ignore_unusable_variables, variable_warnings};

// ---- Flags ----

const ENDPOINT: &str = "127.0.0.1:2379";
/// The help heading of the connection flags.
pub(crate) const HEADING: &str = "Connection";
/// The default of `--command-timeout`, and of the client.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const PASSWORD: &str = "connection_password";

/// The connection flags shared by all commands. They have the same names as in etcdctl, so that
/// scripts carry over.
#[derive(Clone, Args)]
pub(crate) struct CommonArgs {
    /// Members to talk to, as host:port, comma separated
    #[arg(
        long,
        env = "TENURE_ENDPOINTS",
        value_delimiter = ',',
        default_value = ENDPOINT,
        value_name = "HOST:PORT,..."
    )]
    pub(crate) endpoints: Vec<String>,
    /// Time limit of a request, including its retries
    #[arg(
        long,
        env = "TENURE_COMMAND_TIMEOUT",
        default_value = "5s",
        value_name = "DURATION",
        value_parser = duration
    )]
    pub(crate) command_timeout: Duration,
    /// Authorities whose servers are trusted (PEM) [default: those of the system]
    ///
    /// If one of the TLS flags is set, endpoints without a scheme use TLS.
    #[arg(id = "tls_ca", long = "cacert", env = "TENURE_CACERT", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Certificate that identifies this client (PEM)
    #[arg(id = "tls_cert", long = "cert", env = "TENURE_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key of --cert (PEM) [default: it is in the same file]
    // Not `TENURE_KEY`, which holds the idempotency key of a command under `tenure once`.
    #[arg(id = "tls_key", long = "key", env = "TENURE_CERT_KEY", value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// DANGER: do not verify the server's certificate
    #[arg(long, env = "TENURE_INSECURE_SKIP_TLS_VERIFY", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub(crate) insecure_skip_tls_verify: Option<bool>,
    /// Use plain text for endpoints without https://
    #[arg(long, env = "TENURE_INSECURE_TRANSPORT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub(crate) insecure_transport: Option<bool>,
    /// Do not require the locks of an enclosing `tenure lock` or `tenure elect`
    #[arg(long, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub(crate) no_fence: Option<bool>,
    #[command(flatten)]
    pub(crate) identity: Identity,
    /// The connection flags and variables that were set explicitly, keyed by flag name.
    #[arg(skip)]
    pub(crate) given: BTreeMap<String, FlagValue>,
    /// Whether the endpoints were chosen explicitly: the command line or the environment names
    /// them, or names a context that has them. False if they only come from the current context.
    #[arg(skip)]
    pub(crate) endpoints_given: bool,
}

/// The user and the namespace of a command.
#[derive(Clone, Default, Args)]
pub(crate) struct Identity {
    /// Namespace of all names [default: default]
    #[arg(
        id = "connection_namespace",
        long = "namespace",
        short = 'n',
        env = "TENURE_NAMESPACE",
        value_name = "NAME"
    )]
    pub(crate) namespace: Option<String>,
    /// User name. The password comes from --password-file, or is asked for
    #[arg(id = "connection_user", long = "user", env = "TENURE_USER", value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// File with the password of --user; `-` is standard input
    #[arg(
        id = "connection_password_file",
        long = "password-file",
        env = "TENURE_PASSWORD_FILE",
        value_name = "FILE"
    )]
    pub(crate) password_file: Option<String>,
    /// Use this context; `tenure context list` shows them
    #[arg(
        id = "connection_context",
        long = "context",
        env = "TENURE_CONTEXT",
        value_name = "NAME"
    )]
    pub(crate) context: Option<String>,
    /// The login token, from a context or from a member's data directory.
    #[arg(skip)]
    pub(crate) token: Option<String>,
}

/// The value of a connection flag, from the command line or from a variable.
#[derive(Clone)]
pub(crate) struct FlagValue {
    pub(crate) value: String,
    pub(crate) is_flag: bool,
}

/// Returns the connection flags that are added to every command.
pub(crate) fn flags() -> Vec<Arg> {
    let all = CommonArgs::augment_args(Command::new("tenure"));
    // `--password` exists only so that it can be refused with advice on what to use instead.
    let password = Arg::new(PASSWORD).long("password").hide(true).num_args(0..=1);
    let all = all.get_arguments().cloned().chain([password]);
    all.map(|flag| flag.help_heading(HEADING).hide_env_values(true)).collect()
}

/// Adds the connection flags to a command and its subcommands. They are not clap global flags,
/// because some commands have their own `-n`, `--key` or `--password-file`. For those commands, the
/// connection flags must precede the command name.
pub(crate) fn with_flags(command: Command) -> Command {
    fn add(command: Command, flags: &[Arg]) -> Command {
        let command = command.mut_subcommands(|inner| add(inner, flags));
        let has_short = command.get_arguments().any(|own| own.get_short() == Some('n'));
        let has_long =
            |flag: &Arg| command.get_arguments().any(|own| own.get_long() == flag.get_long());
        let more: Vec<Arg> = flags.iter().filter(|flag| !has_long(flag)).cloned().collect();
        command.args(
            more.into_iter().map(|flag| if has_short { flag.short(None::<char>) } else { flag }),
        )
    }
    add(command, &flags())
}

/// The connection flags and variables of a command line. A flag after the command wins over one
/// before it, and both win over a variable.
fn explicit_flags(matches: &ArgMatches) -> Result<BTreeMap<String, FlagValue>, Failure> {
    let flags = flags();
    let mut all = BTreeMap::new();
    let mut level = Some(matches);
    while let Some(matches) = level {
        for flag in &flags {
            let id = flag.get_id().as_str();
            let Ok(Some(values)) = matches.try_get_raw(id) else { continue };
            let is_flag = match matches.value_source(id) {
                Some(ValueSource::CommandLine) => true,
                Some(ValueSource::EnvVariable) => false,
                _ => continue,
            };
            if id == PASSWORD {
                return Err(password_on_command_line());
            }

            let is_file = flag.get_value_names().is_some_and(|names| names[0].as_str() == "FILE");
            let value = |value: &OsStr| match std::path::absolute(value) {
                // Make file paths absolute, because they will be used from other working
                // directories.
                Ok(path) if is_file && value != "-" => path.to_string_lossy().into_owned(),
                _ => value.to_string_lossy().into_owned(),
            };
            let name = flag.get_long().unwrap_or_default().to_owned();
            if is_flag || !all.contains_key(&name) {
                all.insert(
                    name,
                    FlagValue { value: values.map(value).collect::<Vec<_>>().join(","), is_flag },
                );
            }
        }
        level = matches.subcommand().map(|(_, inner)| inner);
    }
    Ok(all)
}

/// The connection flags of a partial command line, for the query that fetches shell completions.
/// `None` if a password would have to be typed.
pub(crate) fn flags_for_completion(line: &[OsString]) -> Option<Vec<String>> {
    let given =
        explicit_flags(&crate::command_line().ignore_errors(true).try_get_matches_from(line).ok()?)
            .ok()?;
    if given.contains_key("user") && given.get("password-file").is_none_or(|file| file.value == "-")
    {
        return None;
    }
    let flags = given.iter().filter(|(flag, given)| given.is_flag && *flag != "command-timeout");
    Some(flags.map(|(flag, given)| format!("--{flag}={}", given.value)).collect())
}

/// See [`CommonArgs::scale_timeout`].
pub(crate) fn scale_timeout(limit: Duration, command_timeout: Duration) -> Duration {
    limit.mul_f64(command_timeout.div_duration_f64(DEFAULT_TIMEOUT).clamp(1.0, 60.0))
}

impl CommonArgs {
    /// Reads the connection settings from environment variables, for a command line that has no
    /// connection flags.
    pub(crate) fn from_env() -> Result<Self, Failure> {
        let matches = ignore_unusable_variables(with_flags(Command::new("tenure")))
            .try_get_matches_from(["tenure"]);
        read(&matches.map_err(|error| Failure::usage(error.to_string()))?)
    }

    /// Parses merged flags. Ignores environment variables, because they have already been merged
    /// in.
    fn parse(flags: &BTreeMap<String, String>) -> Result<Self, clap::Error> {
        let command = Self::augment_args(Command::new("tenure").no_binary_name(true));
        let command = command.mut_args(|flag| flag.env(None::<&'static str>));
        let words = flags.iter().map(|(flag, value)| format!("--{flag}={value}"));
        let mut common = Self::from_arg_matches(&command.try_get_matches_from(words)?)?;
        common.add_scheme();
        Ok(common)
    }

    /// Adds the scheme to endpoints without one, if `--insecure-transport` was given.
    pub(crate) fn add_scheme(&mut self) {
        let scheme = match self.insecure_transport {
            Some(true) => "http",
            Some(false) => "https",
            None => return,
        };
        for endpoint in self.endpoints.iter_mut().filter(|endpoint| !endpoint.contains("://")) {
            *endpoint = format!("{scheme}://{endpoint}");
        }
    }

    /// The TLS options from the flags; `None` if no TLS flag was given.
    pub(crate) fn tls(&self) -> Result<Option<TlsOptions>, Failure> {
        let skip = self.insecure_skip_tls_verify == Some(true);
        if self.key.is_some() && self.cert.is_none() {
            return Err(Failure::usage(
                "--key needs the certificate that it belongs to: add --cert FILE",
            ));
        }
        if self.ca.is_none() && self.cert.is_none() && !skip {
            return Ok(None);
        }
        let mut tls = TlsOptions::default().with(&self.ca, |tls, ca| tls.ca_file(ca));
        if let Some(cert) = &self.cert {
            let key = self.key.as_ref().unwrap_or(cert);
            tenure_certs::check_pair(cert, key).map_err(Failure::usage)?;
            tls = tls.cert_files(cert, key);
        }
        Ok(Some(if skip { tls.danger_skip_verify() } else { tls }))
    }

    /// Whether the command line has a timeout. The variable does not count, because a script
    /// inherits it from its worker.
    pub(crate) fn has_timeout_flag(&self) -> bool {
        self.given.get("command-timeout").is_some_and(|timeout| timeout.is_flag)
    }

    fn options(&self) -> Result<ClientOptions, Failure> {
        let Identity { namespace, user, password_file, token, .. } = &self.identity;
        let options = ClientOptions::default()
            .set_if(self.command_timeout != DEFAULT_TIMEOUT, |options| {
                options.timeout(self.command_timeout)
            })
            .namespace(namespace.clone().unwrap_or_default())
            .inherited_locks(self.inherited_locks()?)
            .with(self.tls()?, |options, tls| options.tls(tls))
            .with(token, |options, token| options.token(token));

        // Do not prompt for a password if the user name only comes from the context: that user may
        // have logged out.
        let may_prompt = token.is_none() && self.given.contains_key("user");
        Ok(match (user, password_file) {
            // The client reads the file at each login, so the password may change while this
            // command runs.
            (Some(user), Some(file)) if Path::new(file).is_file() => {
                options.user_with_file(user, file)
            }
            (Some(user), file) if file.is_some() || may_prompt => {
                options.user(user, self.identity.password(user)?)
            }
            _ => options,
        })
    }

    /// The locks that fence this command, and the commands that it runs.
    pub(crate) fn inherited_locks(&self) -> Result<Vec<tenure_client::InheritedLock>, Failure> {
        if self.no_fence == Some(true) { Ok(Vec::new()) } else { fence::inherited() }
    }

    /// Scales a short timeout by the ratio of `--command-timeout` to its default. Without this, a
    /// command's final request, such as a lock release, could time out on a slow server.
    pub(crate) fn scale_timeout(&self, limit: Duration) -> Duration {
        scale_timeout(limit, self.command_timeout)
    }

    /// Returns a client for a one-shot command. Its first request fails quickly if it reaches no
    /// server or no majority. Later requests are retried until the command timeout, because by then
    /// there is a result to deliver.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        let options = self.options()?.on_outage(report_outage).on_response(record_response);
        Ok(Client::with_options(&self.endpoints, options.fail_fast())?)
    }

    /// A client for a worker or a watcher. It waits for a server without a time limit, and reports
    /// outages on standard error.
    pub(crate) fn retrying_client(&self) -> Result<Client, Failure> {
        let mut options = self.options()?.on_outage(report_outage);
        if output_format() != OutputFormat::Table {
            options = options.on_response(record_response);
        }
        Ok(Client::with_options(&self.endpoints, options)?)
    }

    /// Returns a client for a follower, which reports outages by itself. Its first request fails
    /// quickly, so that a command can start with its last known settings.
    pub(crate) fn following_client(&self) -> Result<Client, Failure> {
        Ok(Client::with_options(&self.endpoints, self.options()?.fail_fast())?)
    }

    /// Returns a client for a process that serves other programs. It does not report outages,
    /// because those programs see them in their responses.
    pub(crate) fn quiet_client(&self, endpoints: &[String]) -> Result<Client, Failure> {
        Ok(Client::with_options(endpoints, self.options()?)?)
    }

    /// Returns the login of this command as a token for Consul's API.
    pub(crate) fn consul_token(&self) -> Result<Option<String>, Failure> {
        match &self.identity {
            Identity { token: None, user: Some(user), .. } => {
                Ok(Some(format!("{user}:{}", self.identity.password(user)?)))
            }
            Identity { token, .. } => Ok(token.clone()),
        }
    }

    /// The credentials of this command, for calls to one particular member.
    pub(crate) async fn credentials(&self) -> Result<AuthToken, Failure> {
        Ok(self.client()?.auth_token().await?)
    }

    /// Connects to the first member that accepts a connection. `wait` is added to the command
    /// timeout of each request.
    pub(crate) async fn connect(&self, wait: Duration) -> Result<(Remote, Channel), Failure> {
        let tls = self.tls()?;
        let mut reason = Vec::new();
        for endpoint in &self.endpoints {
            match dial(endpoint, tls.as_ref(), self.command_timeout, wait).await {
                Ok(connected) => return Ok(connected),
                Err(error) => reason.push(format!("{endpoint}: {error}")),
            }
        }
        Err(unreachable_failure(&reason))
    }

    /// The environment variables that make a child process connect to the same servers as the same
    /// user.
    pub(crate) fn variables(&self) -> Vec<(&'static str, OsString)> {
        let Identity { namespace, user, password_file, context, .. } = &self.identity;
        // The child cannot read a pipe or standard input again. Give it the file that holds the
        // password which this process has already read, if there is one.
        let password_file = match password_file {
            Some(file) if Path::new(file).is_file() => Some(file.clone()),
            _ => locked(&CACHED_PASSWORD).as_ref().and_then(|known| known.file.clone()),
        };
        // Pass the user name only if it was set explicitly or the child can read the password.
        let user =
            user.as_ref().filter(|_| self.given.contains_key("user") || password_file.is_some());
        // An empty flag may have cleared the context's namespace. Set the namespace explicitly, so
        // that the child does not fall back to the context's.
        let namespace =
            namespace.clone().or_else(|| context.as_ref().map(|_| "default".to_owned()));

        let path = |file: &Option<PathBuf>| file.clone().map(PathBuf::into_os_string);
        let switch = |value: Option<bool>| value.map(|value| value.to_string().into());
        let all = [
            ("TENURE_ENDPOINTS", Some(self.endpoints.join(",").into())),
            ("TENURE_CACERT", path(&self.ca)),
            ("TENURE_CERT", path(&self.cert)),
            ("TENURE_CERT_KEY", path(&self.key)),
            ("TENURE_INSECURE_SKIP_TLS_VERIFY", switch(self.insecure_skip_tls_verify)),
            ("TENURE_INSECURE_TRANSPORT", switch(self.insecure_transport)),
            ("TENURE_NAMESPACE", namespace.map(OsString::from)),
            ("TENURE_USER", user.map(OsString::from)),
            ("TENURE_PASSWORD_FILE", password_file.map(OsString::from)),
            ("TENURE_CONTEXT", context.as_ref().map(OsString::from)),
            (fence::VARIABLE, (self.no_fence == Some(true)).then(OsString::new)),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

pub(crate) async fn dial(
    endpoint: &str,
    tls: Option<&TlsOptions>,
    timeout: Duration,
    wait: Duration,
) -> Result<(Remote, Channel), String> {
    let remote = Remote::new(endpoint, tls).map_err(|error| error.to_string())?;
    let remote = remote.with(|endpoint| endpoint.connect_timeout(timeout).timeout(timeout + wait));
    let channel = remote.connect().await.map_err(|error| error.to_string())?;
    Ok((remote, channel))
}

fn report_outage(reason: Option<&str>) {
    match reason {
        Some(reason) => err!("warning: no server is accepting requests ({reason}); still trying"),
        None => err!("a server is accepting requests again"),
    }
}
/// A hint that explains why the active context's login token was not sent, and how to log in.
static WITHHELD_LOGIN_HINT: OnceLock<String> = OnceLock::new();

// ---- Acting as a member ----

/// The flag for acting as a member on this machine. Anyone who can read a member's data directory
/// has all permissions.
#[derive(Debug, Args)]
pub(crate) struct AsMember {
    /// Act as the member with this data directory, without a login
    ///
    /// Use this when you are locked out, or if ACLs protect znodes and access control is off. The
    /// member must be running on this machine.
    #[arg(long, value_name = "DIR", global = true)]
    data_dir: Option<PathBuf>,
}

impl AsMember {
    pub(crate) fn is_set(&self) -> bool {
        self.data_dir.is_some()
    }

    /// If `--data-dir` is given, replaces the login token with the member's secret from that
    /// directory.
    pub(crate) fn apply(&self, common: &CommonArgs) -> Result<CommonArgs, Failure> {
        let mut common = common.clone();
        let Some(directory) = &self.data_dir else { return Ok(common) };

        // The member writes this file at each start: a secret, and its address on the second line.
        let path = directory.join("admin.token");
        let text = fs::read_to_string(&path).map_err(|error| {
            let code = if error.kind() == ErrorKind::PermissionDenied {
                exit::DENIED
            } else {
                exit::USAGE
            };
            Failure::new(code, format!("{}: {error}", path.display())).hint(format!(
                "--data-dir is the directory of a member that runs on this machine; run this as \
                 the user that owns {}",
                directory.display()
            ))
        })?;

        let mut lines = text.lines().map(|line| line.trim().to_owned());
        let token = Some(lines.next().unwrap_or_default());
        // Only this member accepts the secret. So use its address instead of endpoints from the
        // environment or a context, which cover the whole cluster. An explicit flag may still name
        // another address of this member.
        let is_named = common.given.get("endpoints").is_some_and(|given| given.is_flag);
        if let Some(address) = lines.next().filter(|address| !address.is_empty() && !is_named) {
            common.endpoints = vec![address];
        }
        common.identity =
            Identity { token, namespace: common.identity.namespace, ..Identity::default() };
        Ok(common)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_for_the_endpoints_of_its_context() {
        let check = |own: Option<&str>, given: &str, expected: bool| {
            let flags =
                own.map(|own| ("endpoints".to_owned(), own.to_owned())).into_iter().collect();
            assert_eq!(
                Context { flags, token: None }.has_endpoints(given),
                expected,
                "{own:?} {given}"
            );
        };
        check(Some("a:1,b:2"), "b:2", true);
        check(Some("a:1,b:2"), "b:2, http://a:1", true);
        check(Some("https://a:1"), "a:1", true);
        check(Some("https://a:1"), "http://a:1", false);
        check(Some("a:1,b:2"), "a:1,c:3", false);
        check(Some("a:1"), "a:12", false);
        check(None, "localhost:2379", true);
        check(None, "a:1", false);
    }

    #[test]
    fn contexts_survive_a_round_trip() {
        let flags = BTreeMap::from([
            ("endpoints".to_owned(), "a:1,b:2".to_owned()),
            ("user".to_owned(), "\"é\\".into()),
        ]);
        let context = Context { flags: flags.clone(), token: Some("t".to_owned()) };
        let all = BTreeMap::from([("it's \"odd\".".to_owned(), context)]);
        let text =
            toml::to_string(&Contexts { path: PathBuf::new(), current: Some("x".to_owned()), all })
                .unwrap();
        let back: Contexts = toml::from_str(&text).unwrap();
        let context = &back.all["it's \"odd\"."];
        assert_eq!((&context.flags, context.token.as_deref()), (&flags, Some("t")));
        assert_eq!(back.current.as_deref(), Some("x"));
    }
}
