//! Commands that accept the flags and configuration files of etcd, ZooKeeper and Consul.

pub(crate) mod consul;
pub(crate) mod etcd;
pub(crate) mod zookeeper;

use crate::commands::serve::ServeArgs;
use crate::error::Failure;

/// The largest request that the default of `--memory-buffer-limit` allows.
const REQUEST_BYTES_MAX: u64 = 32 << 20;

/// Whether the name of an unknown setting suggests that it restricts access. etcd and ZooKeeper
/// ignore unknown keys, and real files have many, so only these are refused.
fn may_restrict_access(name: &str) -> bool {
    const WORDS: &str =
        "acl allow auth ca-file cert cipher crl deny enforce kerberos sasl secur ssl tls whitelist";
    let name = name.to_lowercase();
    WORDS.split(' ').any(|word| name.contains(word))
}

/// Replaces the flags of `tenure serve` in an error, because the command that was run does not
/// accept them. `rename` has that command's own word for a flag. Other flags become their
/// environment variables. Quoted commands of Tenure stay as they are.
fn translate_flags(failure: Failure, rename: impl Fn(&str) -> Option<String>) -> Failure {
    let serve = <ServeArgs as clap::Args>::augment_args(clap::Command::new("serve"));
    let variable = |flag: &str| {
        let known = serve.get_arguments().find(|arg| arg.get_long() == flag.strip_prefix("--"))?;
        let value = if known.get_action().takes_values() { "" } else { "=true" };
        Some(format!("{}{value}", known.get_env()?.display()))
    };

    // Commands are matched as a whole, so that the flags inside them are skipped.
    let commands_and_flags = regex_lite::Regex::new(r"`tenure [^`]*`|\n +tenure .*|--[a-z][a-z-]*")
        .expect("it is valid");
    let translate = |text: &str| {
        let replace = |found: &regex_lite::Captures<'_>| {
            let found = &found[0];
            if !found.starts_with("--") {
                return found.to_owned();
            }
            rename(found).or_else(|| variable(found)).unwrap_or_else(|| found.to_owned())
        };
        commands_and_flags.replace_all(text, replace).into_owned()
    };

    let message = translate(&failure.message);
    let hint = failure.hint.as_deref().map(translate);
    Failure { message, hint, ..failure }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_names_only_what_the_command_accepts() {
        let hint = "use --listen or --insecure, see `tenure restore --data-dir`:\n  tenure member \
            add --name x";
        let failure = Failure::usage("--audit-log is wrong").hint(hint);
        let failure = translate_flags(failure, |flag| {
            (flag == "--listen").then(|| "`ports.grpc`".to_owned())
        });
        assert_eq!(failure.message, "TENURE_AUDIT_LOG is wrong");
        let expected =
            hint.replace("--listen", "`ports.grpc`").replace("--insecure", "TENURE_INSECURE=true");
        assert_eq!(failure.hint, Some(expected));
    }
}
