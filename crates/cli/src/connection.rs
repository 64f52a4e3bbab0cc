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

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, CommandFactory as _, FromArgMatches as _, Subcommand};
use rustix::termios::{
    InputModes, LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tenure_client::file::NewFile;
use tenure_client::units::duration;
use tenure_client::{AuthToken, Client, ClientOptions, Code, Problem, Remote, TlsOptions};
use tenure_platform::PLATFORM;
use tenure_wire::tenure::v1;
use tonic::transport::Channel;

use crate::common::{
    BuilderExt as _, escaped, flag, locked, operands, print_deleted, quoted, read_text,
};
use crate::error::{CommandResult, Failure, NO_CERTIFICATE, exit, found, unreachable_failure};
use crate::output::{OutputFormat, output_format, print_table, record_response, show_all};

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
    password_file: Option<String>,
    /// Use this context; `tenure context list` shows them
    #[arg(
        id = "connection_context",
        long = "context",
        env = "TENURE_CONTEXT",
        value_name = "NAME"
    )]
    context: Option<String>,
    /// The login token, from a context or from a member's data directory.
    #[arg(skip)]
    pub(crate) token: Option<String>,
}

/// The value of a connection flag, from the command line or from a variable.
#[derive(Clone)]
pub(crate) struct FlagValue {
    value: String,
    is_flag: bool,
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

// ---- From flags, variables and a context to a connection ----

/// The commands that ignore contexts, because they use no server or start their own. `migrate`
/// connects to an etcd server, which must not receive the login.
const WITHOUT_CONTEXT: &str = "serve, log, restore, migrate, guard, tour, simulate, completion, \
    man-pages, options, help, context, certs";
const LOGIN_FLAGS: [&str; 2] = ["user", "password-file"];

/// Works out which servers a command uses, and as which user.
///
/// This merges the connection flags and variables with a context, which is a stored set of such
/// flags with a login token.
pub(crate) fn read(matches: &ArgMatches) -> Result<CommonArgs, Failure> {
    let command = matches.subcommand_name().unwrap_or_default();
    let mut given = explicit_flags(matches)?;
    let is_for_clients = |flag: &str| given.get(flag).is_some_and(|setting| setting.is_flag);
    if command == "serve" && ["cacert", "cert", "key"].into_iter().any(is_for_clients) {
        let reason = "--cert, --key and --cacert are for clients: for a server, use --cert-file, \
            --key-file and --trusted-ca-file";
        return Err(Failure::usage(reason));
    }

    // Choose the context: the one that the user selected, or else the current one.
    let selection = given.remove("context").filter(|setting| !setting.value.is_empty());
    let is_ignored = WITHOUT_CONTEXT.split(", ").any(|other| other == command);
    let contexts = if is_ignored { Contexts::default() } else { Contexts::read()? };
    let name = match &selection {
        _ if is_ignored => None,
        // `tenure login` may create the context.
        Some(setting) if command == "login" && !contexts.all.contains_key(&setting.value) => None,
        Some(setting) => Some(setting.value.clone()),
        None => contexts.current.clone(),
    };
    let context = match &name {
        Some(name) => contexts.get(name)?.clone(),
        None => Context::default(),
    };

    // Merge and parse. The command line was checked before, so only the context can be invalid.
    let context_flag = selection.as_ref().filter(|setting| setting.is_flag);
    let name_in_use = name.as_deref().unwrap_or_default();
    let (flags, token) = merge(name_in_use, &context, &mut given, context_flag.is_some());
    let mut common = parse_merged(&flags).map_err(|reason| {
        file_failure(&contexts.path, &format!("context `{name_in_use}`: {reason}"))
    })?;

    normalize_identity(&mut common.identity, &given)?;
    // Do not use the context's stored login for a different user.
    let is_context_user =
        common.identity.user.as_deref().is_none_or(|user| user == context.flag("user"));
    common.identity.token = token.filter(|_| is_context_user);

    // Remember what the user chose explicitly, for hints and for commands that depend on it.
    set_command_prefixes(context_flag, name.is_some() || selection.is_some(), &given);
    let is_explicit = selection.is_some() || given.contains_key("endpoints");
    common.endpoints_given = is_explicit && flags.contains_key("endpoints");
    common.identity.context = name.or(selection.map(|setting| setting.value));
    common.given = given;
    Ok(common)
}

/// Parses the result of `merge`, which may have any key from the file of contexts.
fn parse_merged(merged: &BTreeMap<String, String>) -> Result<CommonArgs, String> {
    let known = flags();
    let is_known = |flag: &str| {
        known.iter().any(|arg| arg.get_long() == Some(flag) && arg.get_id() != PASSWORD)
    };
    if let Some(flag) = merged.keys().find(|flag| *flag == "context" || !is_known(flag)) {
        return Err(format!("`{flag}` is not a connection flag"));
    }
    CommonArgs::parse(merged).map_err(|error| error.to_string())
}

/// Checks the user's name, and drops the settings that are empty or meant for another user.
fn normalize_identity(
    identity: &mut Identity,
    given: &BTreeMap<String, FlagValue>,
) -> Result<(), Failure> {
    // An empty value overrides the context's value and leaves the setting unset.
    for value in [&mut identity.namespace, &mut identity.user, &mut identity.password_file] {
        value.take_if(|text| text.is_empty());
    }
    if let Some(user) = &identity.user {
        check_name(user)?;
    }

    // If TENURE_USER is set, TENURE_PASSWORD_FILE belongs to that user only.
    let env_user = std::env::var("TENURE_USER").ok().filter(|name| !name.is_empty());
    let is_for_another_user = env_user.is_some_and(|name| identity.user.as_ref() != Some(&name));
    let is_from_variable = given.get("password-file").is_some_and(|setting| !setting.is_flag);
    if is_for_another_user && is_from_variable {
        identity.password_file = None;
    }
    Ok(())
}

/// Merges the stored settings of the context `name` with the `given` flags and environment
/// variables. Returns all flags, plus the context's login token if it may be sent to their
/// endpoints.
///
/// Flags always override the context. So do variables, unless the context was chosen with
/// `--context` (`is_named`). Variables that do not apply are removed from `given`.
fn merge(
    name: &str,
    context: &Context,
    given: &mut BTreeMap<String, FlagValue>,
    is_named: bool,
) -> (BTreeMap<String, String>, Option<String>) {
    let mut flags = context.flags.clone();
    let mut token = context.token.clone();

    let context_user = context.flag("user");
    let user = given.get("user").filter(|setting| setting.is_flag || !is_named);
    if user.is_some_and(|user| !context_user.is_empty() && user.value != context_user) {
        // The context's password file is only valid for the context's user.
        flags.remove("password-file");
    }

    if is_named {
        remove_overridden_variables(given, context, &flags);
    }

    // Withhold the context's login from other servers, which could use it to act as this user.
    if let Some(others) = given.get("endpoints")
        && !context.has_endpoints(&others.value)
    {
        let has_login = token.is_some() || flags.contains_key("password-file");
        if has_login && !given.contains_key("user") {
            let own = context.endpoints();
            let others = &others.value;
            let login = format!(
                "tenure --endpoints {} --context NAME login {}",
                quoted(others),
                quoted(context_user)
            );
            let _ = WITHHELD_LOGIN_HINT.set(format!(
                "the login of context `{name}` is sent only to {own}. To log in at {others}: \
                 `{login}`, with a new NAME"
            ));
        }
        flags.retain(|flag, _| !LOGIN_FLAGS.contains(&flag.as_str()));
        token = None;
    }

    // The flags and variables that remain in `given` override the context.
    flags.extend(given.iter().map(|(flag, setting)| (flag.clone(), setting.value.clone())));
    (flags, token)
}

/// Removes the variables from `given` that a context chosen with `--context` overrides with its
/// `flags`.
fn remove_overridden_variables(
    given: &mut BTreeMap<String, FlagValue>,
    context: &Context,
    flags: &BTreeMap<String, String>,
) {
    // If the variables name other servers, their login and namespace are meant for those servers,
    // and are removed too.
    let endpoints = given
        .get("endpoints")
        .filter(|setting| !setting.is_flag && flags.contains_key("endpoints"));
    let are_elsewhere = endpoints.is_some_and(|setting| !context.has_endpoints(&setting.value));
    let is_elsewhere =
        |flag: &str| are_elsewhere && (flag == "namespace" || LOGIN_FLAGS.contains(&flag));

    given.retain(|flag, setting| {
        setting.is_flag || !(flags.contains_key(flag) || is_elsewhere(flag))
    });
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
    fn add_scheme(&mut self) {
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

// ---- Passwords ----

struct CachedPassword {
    user: String,
    password: String,
    /// The path of an in-memory file from which child processes read the password. Only this user
    /// can open the file, and it disappears when this process exits.
    file: Option<String>,
}

static CACHED_PASSWORD: Mutex<Option<CachedPassword>> = Mutex::new(None);

impl Identity {
    /// Returns the password of an existing user. The file is read, or the prompt displayed, only
    /// once.
    pub(crate) fn password(&self, user: &str) -> Result<String, Failure> {
        let mut cached = locked(&CACHED_PASSWORD);
        if let Some(cached) = cached.as_ref().filter(|cached| cached.user == user) {
            return Ok(cached.password.clone());
        }
        let password = match &self.password_file {
            Some(file) => read_password_file(Path::new(file))?,
            None => prompt(&format!("Password for {user}: "), Echo::Off)?,
        };
        let file = PLATFORM.share_secret(password.as_bytes());
        *cached = Some(CachedPassword { user: user.to_owned(), password: password.clone(), file });
        Ok(password)
    }
}

pub(crate) fn password_on_command_line() -> Failure {
    Failure::usage(
        "a password on the command line is visible to every user of this machine, so it is refused",
    )
    .hint(
        "leave it out and type it when asked, or use --password-file FILE or TENURE_PASSWORD_FILE",
    )
}

/// Refuses `NAME:PASSWORD`, which etcdctl accepts.
pub(crate) fn check_name(user: &str) -> Result<(), Failure> {
    if user.contains(':') { Err(password_on_command_line()) } else { Ok(()) }
}

/// Reads a password from a file, or from standard input for `-`, without the line break at its end.
fn read_password_file(path: &Path) -> Result<String, Failure> {
    let wrong =
        |reason: &str| Failure::usage(format!("--password-file {}: {reason}", path.display()));
    let text = read_text(path)?;
    let secret = text.trim_end_matches(['\n', '\r']);
    match secret {
        "" => Err(wrong("it is empty")),
        _ if secret.contains('\n') => Err(wrong("it has more than one line")),
        _ => Ok(secret.to_owned()),
    }
}

/// Reads a new password from a file, or prompts for it twice.
pub(crate) fn new_password(user: &str, file: Option<&Path>) -> Result<String, Failure> {
    if let Some(file) = file {
        return read_password_file(file);
    }
    let mut question = format!("New password for {user}: ");
    for _ in 0..3 {
        let first = prompt(&question, Echo::Off)?;
        let reason = match first.is_empty() {
            true => "The password must not be empty.",
            false if prompt("Repeat the password: ", Echo::Off)? == first => return Ok(first),
            false => "The passwords do not match. Try again.",
        };
        question = format!("{reason}\nNew password for {user}: ");
    }
    Err(Failure::usage("the passwords did not match; nothing was changed"))
}

/// Whether the terminal shows what the user types.
#[derive(Clone, Copy, PartialEq)]
enum Echo {
    On,
    Off,
}

/// Prompts on `/dev/tty`, because standard input may be redirected.
fn prompt(question: &str, echo: Echo) -> Result<String, Failure> {
    // The bytes of Ctrl-C and Ctrl-\.
    const INTERRUPT: u8 = 3;
    const QUIT: u8 = 28;
    let mut terminal = File::options().read(true).write(true).open("/dev/tty").map_err(|_| {
        Failure::usage("cannot ask for a password without a terminal")
            .hint("use --password-file FILE or TENURE_PASSWORD_FILE; `-` is standard input")
    })?;

    let before = tcgetattr(&terminal).map_err(io::Error::from)?;
    let mut modes = before.clone();
    if echo == Echo::Off {
        // SIGINT from Ctrl-C would kill this process and leave echo turned off. So disable signals,
        // and let the key end the line instead.
        modes.local_modes -= LocalModes::ECHO | LocalModes::ISIG;
        modes.special_codes[SpecialCodeIndex::VEOL] = INTERRUPT;
        modes.special_codes[SpecialCodeIndex::VEOL2] = QUIT;
        // Backspace removes a whole character.
        modes.input_modes |= InputModes::IUTF8;
    }

    // Change the terminal modes before printing the prompt, so that fast input is neither echoed
    // nor discarded.
    tcsetattr(&terminal, OptionalActions::Flush, &modes).map_err(io::Error::from)?;
    let mut typed = [0; 4_096];
    // A terminal returns one line at a time.
    let read = terminal
        .write_all(escaped(question, &['\n']).as_bytes())
        .and_then(|()| terminal.read(&mut typed));
    let _ = tcsetattr(&terminal, OptionalActions::Now, &before);
    if echo == Echo::Off {
        terminal.write_all(b"\n")?;
    }

    let line = match &typed[..read?] {
        // The exit code that shells report for an interrupted program.
        [] | [.., INTERRUPT | QUIT] => return Err(Failure::new(130, "")),
        [line @ .., b'\n'] | line => line,
    };
    String::from_utf8(line.to_vec()).map_err(|_| Failure::usage("the input is not valid UTF-8"))
}

// ---- Commands that are suggested in messages ----

/// `tenure` with the connection flags of this command line.
static COMMAND_PREFIX: OnceLock<String> = OnceLock::new();
/// `tenure` with only the connection flags that a login needs.
static LOGIN_COMMAND_PREFIX: OnceLock<String> = OnceLock::new();
/// A hint that explains why the active context's login token was not sent, and how to log in.
static WITHHELD_LOGIN_HINT: OnceLock<String> = OnceLock::new();

/// Returns the start of a suggested command that people copy. It repeats the connection flags,
/// because the command would otherwise act in another namespace or cluster.
pub(crate) fn command_prefix() -> &'static str {
    COMMAND_PREFIX.get().map_or("tenure", String::as_str)
}

/// Like [`command_prefix`], but for a suggested `login`. Without the flags, the password would be
/// sent to the cluster of another context.
pub(crate) fn login_command_prefix() -> &'static str {
    LOGIN_COMMAND_PREFIX.get().map_or("tenure", String::as_str)
}

/// Stores the connection flags for [`command_prefix`] and [`login_command_prefix`]. Variables are
/// omitted, because the next command inherits them anyway.
fn set_command_prefixes(
    context: Option<&FlagValue>,
    has_context: bool,
    given: &BTreeMap<String, FlagValue>,
) {
    let context =
        context.map_or_else(String::new, |name| format!(" --context={}", quoted(&name.value)));
    let command = |is_repeated: &dyn Fn(&str) -> bool| {
        // A password from standard input cannot be read a second time.
        let flags = given
            .iter()
            .filter(|(flag, setting)| setting.is_flag && setting.value != "-" && is_repeated(flag));
        let flags: String =
            flags.map(|(flag, setting)| format!(" --{flag}={}", quoted(&setting.value))).collect();
        format!("tenure{context}{flags}")
    };
    let _ = COMMAND_PREFIX.set(command(&|flag| flag != "command-timeout"));
    // `tenure login` stores its flags in the context. It must not store a namespace there, or
    // replace the endpoints of a context in use.
    let _ = LOGIN_COMMAND_PREFIX
        .set(command(&|flag| !has_context && flag != "namespace" && STORED_FLAGS.contains(&flag)));
}

/// Returns the hint for a caller that is not authenticated or lacks a permission.
pub(crate) fn hint(problem: &Problem) -> Option<String> {
    let fact = |name: &str| problem.facts.get(name).filter(|value| !value.is_empty());
    if problem.code == Code::Unauthenticated {
        if problem.message.contains("client certificate") {
            return Some(NO_CERTIFICATE.to_owned());
        }
        if let Some(user) = fact("user").filter(|_| problem.message.ends_with("does not exist")) {
            let add = format!("tenure user add --no-password --role ROLE {}", operands([user]));
            return Some(format!(
                "a certificate needs a user with its name, which an administrator can add: `{add}`"
            ));
        }
        let user = operands([fact("user").map_or("NAME", String::as_str)]);
        let login =
            || format!("log in with `{} login {user}`, or use --user NAME", login_command_prefix());
        return Some(WITHHELD_LOGIN_HINT.get().cloned().unwrap_or_else(login));
    }

    // A permission is missing, so suggest the command that grants it.
    let right = fact("permission")?;
    let names = match (fact("name"), fact("prefix")) {
        (Some(name), _) => format!(" {}", flag("--name", name)),
        (_, Some(prefix)) => format!(" {}", flag("--prefix", prefix)),
        _ => String::new(),
    };
    let namespace = fact("namespace").filter(|name| *name != "default");
    let namespace = namespace.map(|name| format!(" -n {}", quoted(name))).unwrap_or_default();
    Some(format!(
        "an administrator can allow it: `tenure role grant ROLE {right}{names}{namespace}`"
    ))
}

// ---- The contexts file ----

/// A stored context: its connection flags, keyed by name, and its login.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Context {
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    #[serde(flatten)]
    flags: BTreeMap<String, String>,
}

impl Context {
    fn flag(&self, name: &str) -> &str {
        self.flags.get(name).map_or("", String::as_str)
    }

    fn endpoints(&self) -> &str {
        self.flags.get("endpoints").map_or(ENDPOINT, String::as_str)
    }

    /// Whether all of the `given` endpoints belong to this context. The context's login is never
    /// sent to other endpoints.
    fn has_endpoints(&self, given: &str) -> bool {
        fn address(endpoint: &str) -> &str {
            endpoint.split_once("://").map_or(endpoint, |(_, address)| address)
        }
        // Either endpoint may omit the scheme.
        let is_same =
            |one: &str, other: &str| one == other || address(one) == other || one == address(other);
        let [own, given] =
            [self.endpoints(), given].map(|all| all.replace("localhost:", "127.0.0.1:"));
        given.split(',').all(|one| own.split(',').any(|own| is_same(one.trim(), own.trim())))
    }

    fn document(&self, name: &str, is_current: bool) -> Value {
        let mut document =
            json!({ "name": name, "current": is_current, "logged_in": self.token.is_some() });
        for (flag, value) in &self.flags {
            document[flag.replace('-', "_")] = value.as_str().into();
        }
        document
    }
}

/// The file that stores the connection contexts. It is created readable only by its owner.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Contexts {
    #[serde(skip)]
    path: PathBuf,
    current: Option<String>,
    #[serde(default, rename = "contexts")]
    all: BTreeMap<String, Context>,
}

impl Contexts {
    /// Reads the user's file of contexts. If it is missing or not accessible, there are none.
    fn read() -> Result<Self, Failure> {
        let directory = |name: &str| {
            std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
        };
        let path = directory("TENURE_CONTEXTS").unwrap_or_else(|| {
            let config =
                directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
            // Without a home directory there are no contexts: a relative path would name a
            // different file in each directory.
            config.unwrap_or_else(|| "/nonexistent".into()).join("tenure/contexts.toml")
        });

        let text = match tenure_text::read(&path) {
            // The file may be in the home directory of another user, as with `sudo`.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) =>
            {
                String::new()
            }
            read => read.map_err(|error| file_failure(&path, &error))?,
        };
        let contexts: Self = toml::from_str(&text).map_err(|error| file_failure(&path, &error))?;

        let has_secrets = contexts.all.values().any(|context| context.token.is_some());
        if has_secrets
            && fs::metadata(&path).is_ok_and(|file| file.permissions().mode() & 0o077 != 0)
        {
            let path = quoted(&path.display().to_string());
            err!("warning: other users can read the logins in {path}: run chmod 600 {path}");
        }
        Ok(Self { path, ..contexts })
    }

    /// Replaces the file atomically.
    fn write(&self) -> Result<(), Failure> {
        if self.path.exists() && !self.path.is_file() {
            return Err(file_failure(
                &self.path,
                &"it is not a regular file, so contexts cannot be stored there",
            ));
        }

        let text = toml::to_string(self).map_err(|error| file_failure(&self.path, &error))?;
        let replace = || {
            if let Some(directory) = self.path.parent() {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            }
            // Keep the file's mode, unless that would make a login token world-readable.
            let is_public =
                fs::metadata(&self.path).is_ok_and(|file| file.permissions().mode() & 0o004 != 0);
            if is_public && self.all.values().any(|context| context.token.is_some()) {
                fs::set_permissions(&self.path, fs::Permissions::from_mode(0o600))?;
            }

            let mut file = NewFile::create(&self.path)?;
            write!(file, "# Written by `tenure context` and `tenure login`.\n{text}")?;
            file.commit()
        };
        replace().map_err(|error| file_failure(&self.path, &error))
    }

    fn get(&self, name: &str) -> Result<&Context, Failure> {
        found(self.all.get(name), "context", name).map_err(|failure| {
            let names: Vec<&str> = self.all.keys().map(String::as_str).collect();
            failure.hint(match names[..] {
                [] => "there are no contexts yet: create one with `tenure login` or `tenure \
                    context put`"
                    .to_owned(),
                _ => format!("{} has the contexts {}", self.path.display(), names.join(", ")),
            })
        })
    }

    fn is_current(&self, name: &str) -> bool {
        self.current.as_deref() == Some(name)
    }
}

fn file_failure(path: &Path, reason: &dyn Display) -> Failure {
    Failure::usage(format!("{}: {reason}", path.display()))
}

// ---- `tenure context` ----

pub(crate) const CONTEXT_EXAMPLES: &str = "Examples:
  tenure context put production --endpoints 10.0.0.1:2379 --namespace billing
  tenure --context production login alice
  tenure context use production   from now on, for every command

The file is ~/.config/tenure/contexts.toml. Set TENURE_CONTEXTS to use another file.";

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List the contexts
    List,
    /// Show the flags of a context
    Get { name: String },
    /// Use a context in every command that does not name another one
    Use { name: String },
    /// Create or change a context, with the connection flags of this command
    ///
    /// An empty value removes a flag.
    #[command(visible_alias = "set")]
    Put { name: String },
    /// Delete a context with its login
    Delete { name: String },
}

/// Runs `tenure context`. The subcommands that change something report it only once it is written.
pub(crate) fn run(common: &CommonArgs, command: ContextCommand) -> CommandResult {
    let mut contexts = Contexts::read()?;
    match command {
        ContextCommand::List => return list_contexts(&contexts),
        ContextCommand::Get { name } => {
            let context = contexts.get(&name)?;
            let document = context.document(&name, contexts.is_current(&name));
            let rows = context.flags.iter().map(|(flag, value)| row![flag, value]);
            return crate::output::show_document(&name, document, || {
                print_table("FLAG, VALUE", rows)
            });
        }
        ContextCommand::Use { name } => {
            contexts.get(&name)?;
            contexts.current = Some(name.clone());
            contexts.write()?;
            out!("context `{name}` is now in use");
        }
        ContextCommand::Put { name } => {
            let context = contexts.all.entry(name.clone()).or_default();
            store_flags(context, &common.given)?;
            contexts.current.get_or_insert_with(|| name.clone());
            contexts.write()?;

            let used = if contexts.is_current(&name) { ", and is in use" } else { "" };
            out!("context `{name}` is in {}{used}", contexts.path.display());
        }
        ContextCommand::Delete { name } => {
            let existed = contexts.all.remove(&name).is_some();
            contexts.current.take_if(|current| *current == name);
            contexts.write()?;
            print_deleted(existed);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn list_contexts(contexts: &Contexts) -> CommandResult {
    let documents: Vec<Value> = contexts
        .all
        .iter()
        .map(|(name, context)| context.document(name, contexts.is_current(name)))
        .collect();
    show_all("name", &documents, || {
        let yes = |yes: bool| if yes { "yes" } else { "" };
        let rows = contexts.all.iter().map(|(name, context)| {
            row![
                name,
                yes(contexts.is_current(name)),
                context.flag("endpoints"),
                context.flag("namespace"),
                context.flag("user"),
                yes(context.token.is_some())
            ]
        });
        print_table("NAME, IN USE, ENDPOINTS, NAMESPACE, USER, LOGGED IN", rows);
    })
}

/// Stores the command line's flags in a context, but not variables. An empty value removes a flag.
fn store_flags(context: &mut Context, given: &BTreeMap<String, FlagValue>) -> Result<(), Failure> {
    for (flag, setting) in given.iter().filter(|(_, setting)| setting.is_flag) {
        match setting.value.as_str() {
            "" => drop(context.flags.remove(flag)),
            "-" => return Err(Failure::usage("`-` cannot be stored in a context: name a file")),
            value => drop(context.flags.insert(flag.clone(), value.to_owned())),
        }

        // A login belongs to one user of one cluster.
        if flag == "endpoints" || flag == "user" {
            context.token = None;
        }
    }
    Ok(())
}

// ---- `tenure login` and `tenure logout` ----

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure login alice
  tenure --endpoints 10.0.0.1:2379 --context production login alice")]
pub(crate) struct LoginArgs {
    /// Your name [default: --user, or the one of the context]
    #[arg(value_name = "USER")]
    name: Option<String>,
}

/// The default name of a context.
const DEFAULT: &str = "default";
/// A login expires after this much time without a command, which covers a working day.
const LOGIN_IDLE_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);
/// The connection flags that `tenure login` stores in the context.
const STORED_FLAGS: [&str; 7] = [
    "endpoints",
    "namespace",
    "cacert",
    "cert",
    "key",
    "insecure-transport",
    "insecure-skip-tls-verify",
];

/// Exchanges a password for a login token, and stores that in a context.
pub(crate) async fn log_in(common: &CommonArgs, args: LoginArgs) -> CommandResult {
    let user = match args.name.or_else(|| common.identity.user.clone()) {
        Some(user) => user,
        None => prompt("User: ", Echo::On)?,
    };
    check_name(&user)?;
    let client = CommonArgs { identity: Identity::default(), ..common.clone() }.client()?;

    // The context or the environment may name another user's password file. Use the file only if it
    // is configured for this user, comes from a flag, or comes from a variable while no user is
    // given.
    let mut identity = common.identity.clone();
    let is_for_login = |file: &FlagValue| file.is_flag || !common.given.contains_key("user");
    let is_users_file = identity.user.as_ref() == Some(&user)
        || common.given.get("password-file").is_some_and(is_for_login);
    if !is_users_file {
        identity.password_file = None;
    }

    let ttl_ms = Some(LOGIN_IDLE_TIMEOUT.as_millis() as u64);
    let request =
        v1::LoginRequest { user: user.clone(), password: identity.password(&user)?, ttl_ms };
    // The server's message already explains the failure. Skip the usual hint, which would be to log
    // in.
    let reply = client.read(request).await.map_err(|error| match error.code() {
        Some(Code::Unauthenticated) => Failure::new(exit::DENIED, error.to_string()),
        _ => error.into(),
    })?;

    // Store the token together with the connection flags that it was obtained with.
    let mut contexts = Contexts::read()?;
    let name = common.identity.context.clone().or_else(|| contexts.current.clone());
    let name = name.unwrap_or_else(|| DEFAULT.to_owned());
    let context = contexts.all.entry(name.clone()).or_default();
    for (flag, given) in
        common.given.iter().filter(|(flag, _)| STORED_FLAGS.contains(&flag.as_str()))
    {
        context.flags.insert(flag.clone(), given.value.clone());
    }
    let had_other_user = !["", user.as_str()].contains(&context.flag("user"));
    if had_other_user {
        context.flags.remove("password-file");
    }
    context.flags.insert("user".to_owned(), user.clone());
    context.token = Some(reply.token);
    let namespace = context.flags.get("namespace").filter(|name| *name != "default").cloned();
    contexts.current.get_or_insert_with(|| name.clone());
    contexts.write()?;

    out!("{user} is logged in. The login is stored in context `{name}`.");
    // Print the namespace, because it may remain from an earlier login. Otherwise the user's
    // objects would seem to be missing.
    if let Some(namespace) = namespace {
        out!("Its commands use namespace `{namespace}`; -n selects another one.");
    }
    if !contexts.is_current(&name) {
        out!(
            "Use it with --context {0}, or for every command after `tenure context use {0}`.",
            quoted(&name)
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Revokes the login on the servers and deletes it locally. If no server responds, it is only
/// deleted locally.
pub(crate) async fn log_out(common: &CommonArgs) -> CommandResult {
    let mut contexts = Contexts::read()?;
    let name = common.identity.context.clone().unwrap_or_else(|| DEFAULT.to_owned());
    let context = contexts.all.get_mut(&name);
    let Some((token, endpoints)) =
        context.and_then(|context| Some((context.token.take()?, context.endpoints().to_owned())))
    else {
        out!("context `{name}` was not logged in");
        return Ok(ExitCode::SUCCESS);
    };
    contexts.write()?;

    // Send the token to the context's endpoints, even if the command line names others.
    let endpoints = endpoints.split(',').map(str::to_owned).collect();
    let identity = Identity { token: Some(token), ..Identity::default() };
    let mut connection = CommonArgs { endpoints, identity, ..common.clone() };
    connection.add_scheme();
    let response = connection.client()?.read(v1::LogoutRequest {}).await;
    if let Err(error) = response
        && error.code() != Some(Code::Unauthenticated)
    {
        err!("warning: the login was deleted here, but a copy of it would still work: {error}");
    }
    out!("logged out of context `{name}`");
    Ok(ExitCode::SUCCESS)
}

// ---- Acting as a member ----

/// The flag for acting as a member on this machine. Anyone who can read a member's data directory
/// has all permissions.
#[derive(Debug, Args)]
pub(crate) struct AsMember {
    /// Act as the member with this data directory, without a login
    ///
    /// Use this when you are locked out, or to back up znodes that ACLs protect. The member must be
    /// running on this machine.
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

// ---- Ignored environment variables ----

const PREFIX: &str = "TENURE_";
/// The `TENURE_` variables that do not belong to a flag: this program sets them for the commands
/// that it runs, or reads them directly.
const WITHOUT_FLAG: &str = "NEXT_RELEASE ATTEMPT BINARY CHART CLUSTER_SECRET CONTEXTS DEADLINE_MS \
    FILE GROUP INSTANCE INSTANCE_ISSUER INSTANCE_TOKEN ISSUER JOB JOB_ISSUER JOB_KEY JOB_SOCKET \
    JOB_TOKEN KEY LOCK MAX_ATTEMPTS ONCE_ATTEMPT ONCE_ISSUER ONCE_TOKEN POOL QUANTITY QUEUE \
    RESERVATION RESERVATION_ISSUER RESERVATION_TOKEN SERVICE SESSION SLOTS TENANT TOKEN";

/// Returns the environment variables of all flags of a command and its subcommands.
fn variables_of(command: &Command) -> BTreeSet<String> {
    let own = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str().map(str::to_owned));
    own.chain(command.get_subcommands().flat_map(variables_of)).collect()
}

/// Warnings about variables that are ignored. Their values may be secrets, so they are left out.
///
/// Kubernetes sets variables for each service. Those of a service named `tenure` have our prefix,
/// such as `TENURE_PORT=tcp://10.0.0.1:2379`.
pub(crate) fn variable_warnings() -> Vec<String> {
    let variables: BTreeMap<String, OsString> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .filter(|(name, _)| name.starts_with(PREFIX))
        .collect();
    if variables.is_empty() {
        return Vec::new();
    }

    let with_flag = variables_of(&crate::Cli::command().args(flags()));
    let mut links = Vec::new();
    let mut unknown = Vec::new();
    for (variable, value) in &variables {
        let name = variable.trim_start_matches(PREFIX);
        let is_without_flag =
            name.starts_with("HEADER_") || WITHOUT_FLAG.split(' ').any(|other| other == name);
        if !is_without_flag && !with_flag.contains(variable) {
            unknown.push(variable.as_str());
        } else if is_service_link(value) {
            links.push(variable.as_str());
        }
    }

    let mut warnings = Vec::new();
    if !links.is_empty() {
        warnings.push(format!(
            "ignored {}, which Kubernetes sets to the address of a service",
            links.join(", ")
        ));
    }
    if !unknown.is_empty() {
        let is_of_kubernetes =
            unknown.iter().any(|name| name.ends_with("_SERVICE_HOST") || name.ends_with("_PORT"));
        let reason = if is_of_kubernetes {
            " (Kubernetes sets some for its services, unless a pod says `enableServiceLinks: \
             false`)"
        } else {
            ""
        };
        warnings.push(format!("unknown variables are ignored: {}{reason}", unknown.join(", ")));
    }
    warnings
}

fn is_service_link(value: &OsStr) -> bool {
    ["tcp://", "udp://", "sctp://"]
        .iter()
        .any(|scheme| value.as_encoded_bytes().starts_with(scheme.as_bytes()))
}

/// Makes flags ignore variables that are empty or hold the address of a Kubernetes service.
pub(crate) fn ignore_unusable_variables(command: Command) -> Command {
    let is_useless = |variable: &OsStr| {
        std::env::var_os(variable).is_some_and(|value| value.is_empty() || is_service_link(&value))
    };
    command.mut_subcommands(ignore_unusable_variables).mut_args(|flag| {
        if flag.get_env().is_some_and(is_useless) { flag.env(None::<&'static str>) } else { flag }
    })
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
