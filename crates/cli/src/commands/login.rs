//! `tenure login` and `tenure logout`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tenure_client::Code;
use tenure_wire::tenure::v1;

use crate::common::quoted;
use crate::connection::{CommonArgs, Contexts, Echo, FlagValue, Identity, check_name, prompt};
use crate::error::{CommandResult, Failure, exit};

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
pub(crate) const STORED_FLAGS: [&str; 7] = [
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
