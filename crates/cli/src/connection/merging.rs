//! Merges flags, variables and a context into the flags of one connection.

use std::collections::BTreeMap;

use clap::ArgMatches;

use super::contexts::{Context, Contexts, file_failure};
use super::hints::set_command_prefixes;
use super::passwords::check_name;
use super::{
    CommonArgs, FlagValue, Identity, PASSWORD, WITHHELD_LOGIN_HINT, explicit_flags, flags,
};
use crate::common::quoted;
use crate::error::Failure;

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
