//! Warns of environment variables that are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

use clap::{Command, CommandFactory as _};

use super::flags;

const PREFIX: &str = "TENURE_";
/// The `TENURE_` variables that do not belong to a flag: this program sets them for the commands
/// that it runs, or reads them directly.
const WITHOUT_FLAG: &str = "NEXT_RELEASE ATTEMPT BINARY CHART CLUSTER_SECRET CONTEXTS DEADLINE_MS \
    FENCE FILE GROUP INSTANCE INSTANCE_ISSUER INSTANCE_TOKEN ISSUER JOB JOB_ISSUER JOB_KEY \
    JOB_SOCKET JOB_TOKEN KEY LOCK MAX_ATTEMPTS ONCE_ATTEMPT ONCE_ISSUER ONCE_TOKEN POOL QUANTITY \
    QUEUE RESERVATION RESERVATION_ISSUER RESERVATION_TOKEN SERVICE SESSION SLOTS TENANT TOKEN";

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
