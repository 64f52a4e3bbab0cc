//! The commands that messages suggest, with the flags of this connection.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use tenure_client::{Code, Problem};

use super::{FlagValue, WITHHELD_LOGIN_HINT};
use crate::commands::login::STORED_FLAGS;
use crate::common::{flag, operands, quoted};
use crate::error::NO_CERTIFICATE;

/// `tenure` with the connection flags of this command line.
static COMMAND_PREFIX: OnceLock<String> = OnceLock::new();
/// `tenure` with only the connection flags that a login needs.
static LOGIN_COMMAND_PREFIX: OnceLock<String> = OnceLock::new();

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
pub(super) fn set_command_prefixes(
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
