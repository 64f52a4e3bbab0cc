//! `tenure etcd`, or this binary invoked as `etcd`: starts a member from etcd's flags, environment
//! variables or configuration file.
//!
//! An etcd 3.7 command line either starts a member that serves the same clients, or is refused with
//! a reason. Flags without an effect are listed once in the log. Log lines have etcd's format, and
//! `ready to serve client requests` appears when this member follows a leader and serves requests.
//!
//! `ETCD_` variables apply only to this command. `TENURE_` variables configure what etcd has no
//! flag for, such as the cluster secret.
//!
//! etcd's data directory cannot be used: `tenure migrate` copies the keys.

mod flags;
mod logging;
mod settings;
mod yaml;

use std::ffi::OsString;
use std::path::Path;

use tenure_http::pages::ETCD_VERSION;
use tenure_server::Server;

use crate::commands::serve;
use crate::error::{CommandResult, Failure};
use crate::output::wrapped;
use flags::{FLAGS, FlagSupport};
use settings::{EtcdFlags, to_config};

/// The arguments after `tenure etcd`, or after the program's name if that is `etcd`.
pub(crate) fn etcd_args(all: &[OsString]) -> Option<&[OsString]> {
    let (program, rest) = all.split_first()?;
    if Path::new(program).file_name().is_some_and(|name| name == "etcd") {
        return Some(rest);
    }
    rest.split_first().filter(|(first, _)| *first == "etcd").map(|(_, words)| words)
}

/// Runs a member from etcd's command line.
pub(crate) fn run(words: &[OsString]) -> CommandResult {
    let mut given = EtcdFlags::from_args(words)?;
    if given.is_on("help", false)? || given.is_on("h", false)? {
        out!("{}", help());
        return Ok(std::process::ExitCode::SUCCESS);
    }
    if given.is_on("version", false)? {
        // Tools parse the first line, so it must match etcd's.
        out!("etcd Version: {ETCD_VERSION}");
        out!("Served by: Tenure {}", env!("CARGO_PKG_VERSION"));
        out!("OS/Arch: {}/{}", std::env::consts::OS, std::env::consts::ARCH);
        return Ok(std::process::ExitCode::SUCCESS);
    }

    // The settings come from a file alone, or else from flags and variables.
    let file = given.get("config-file").map(str::to_owned).filter(|file| !file.is_empty());
    let file =
        file.or_else(|| std::env::var("ETCD_CONFIG_FILE").ok().filter(|file| !file.is_empty()));
    match file {
        Some(file) => {
            given = EtcdFlags::from_file(Path::new(&file))?;
            given
                .warnings
                .push(format!("the settings come from {file}: flags and variables are ignored"));
        }
        None => {
            let variables = std::env::vars_os();
            let variables =
                variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
            given.add_variables(
                variables.map(|(name, value)| (name, value.to_string_lossy().into_owned())),
            )?;
        }
    }

    let (config, notes) = to_config(&given).map_err(translate_flag_names)?;
    logging::init(&given)?;
    serve::prepare_system()?;
    for note in &notes {
        tracing::info!("{note}");
    }

    let ready = async |server: &Server| {
        server.ready().await;
        tracing::info!(address = %server.address(), "ready to serve client requests");
    };
    serve::run_member(config, ready).map_err(translate_flag_names)
}

/// Replaces the names of `tenure serve` flags in an error with their etcd equivalents.
fn translate_flag_names(failure: Failure) -> Failure {
    const FLAGS: [(&str, &str); 17] = [
        ("--listen", "--listen-client-urls"),
        ("--advertise", "--advertise-client-urls"),
        ("--peer-listen", "--listen-peer-urls"),
        ("--peer-advertise", "--initial-advertise-peer-urls"),
        ("--cluster", "--initial-cluster"),
        ("--cluster-token", "--initial-cluster-token"),
        ("--join", "--initial-cluster-state=existing"),
        ("--peer-cert", "--peer-cert-file"),
        ("--peer-key", "--peer-key-file"),
        ("--peer-ca", "--peer-trusted-ca-file"),
        ("--heartbeat", "--heartbeat-interval"),
        ("--allowed-hosts", "--host-whitelist"),
        ("--watch-progress-interval", "--watch-progress-notify-interval"),
        ("--memory-hard-limit", "--quota-backend-bytes"),
        ("--memory-soft-limit", "--quota-backend-bytes"),
        ("--memory-buffer-limit", "TENURE_MEMORY_BUFFER_LIMIT"),
        ("--cluster-secret-file", "TENURE_CLUSTER_SECRET_FILE"),
    ];

    let rename = |flag: &str| {
        let renamed = FLAGS.iter().find(|(ours, _)| *ours == flag).map(|(_, etcds)| *etcds);
        // A flag that etcd has too keeps its name.
        renamed.or(flags::find(&flag[2..]).map(|_| flag)).map(str::to_owned)
    };
    let failure = super::translate_flags(failure, rename);

    // etcd's flags take URLs instead of addresses.
    let adapt = |text: &str| {
        text.replace("-urls HOST:PORT", "-urls URL")
            .replace("127.0.0.1:0 any free port", "port 0 any free one")
    };
    let message = adapt(&failure.message);
    let hint = failure.hint.as_deref().map(adapt);
    Failure { message, hint, ..failure }
}

fn help() -> String {
    let mut text = "Start a member with the flags of etcd\n\n\
         Usage: tenure etcd [FLAGS], or this program under the name `etcd`\n\n\
         Each flag can also be set by a variable, such as ETCD_DATA_DIR for --data-dir,\n\
         or by a line in the file of --config-file.\n"
        .to_owned();
    let mut group = |title: &str, line: &dyn Fn(FlagSupport) -> Option<String>| {
        text.push_str(&format!("\n{title}:\n"));
        for flag in FLAGS.iter() {
            if let Some(more) = line(flag.support) {
                text.push_str(&format!("  --{}{more}\n", flag.name));
            }
        }
    };
    group("Flags that work as in etcd", &|does| {
        matches!(does, FlagSupport::Translated | FlagSupport::Forwarded).then(String::new)
    });
    group("Flags with only one allowed value", &|does| match does {
        FlagSupport::Only(value, reason) => {
            Some(format!("={value}\n{}", wrapped("          ", reason)))
        }
        _ => None,
    });
    group("Flags without an effect", &|does| match does {
        FlagSupport::Ignored(reason) => Some(format!("\n{}", wrapped("          ", reason))),
        _ => None,
    });
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_flags_of_etcd() {
        let words =
            ["--listen-peer-urls=https://127.0.0.1:1", "--peer-cert-file=/c"].map(OsString::from);
        let failure = to_config(&EtcdFlags::from_args(&words).unwrap())
            .map_err(translate_flag_names)
            .unwrap_err();
        assert!(
            failure.message.ends_with("--peer-trusted-ca-file <FILE> --peer-key-file <FILE>"),
            "{}",
            failure.message
        );
    }

    #[test]
    fn etcd_mode_is_selected_by_program_name_or_subcommand() {
        let check = |all: &[&str], expected: Option<&[&str]>| {
            let all: Vec<OsString> = all.iter().map(OsString::from).collect();
            let expected: Option<Vec<OsString>> =
                expected.map(|words| words.iter().map(OsString::from).collect());
            assert_eq!(etcd_args(&all).map(<[_]>::to_vec), expected);
        };
        check(&["/usr/bin/etcd", "--name=a"], Some(&["--name=a"]));
        check(&["tenure", "etcd", "--name=a"], Some(&["--name=a"]));
        check(&["tenure", "serve"], None);
        check(&["etcdctl"], None);
    }

    #[test]
    fn the_help_names_every_flag_once() {
        let help = help();
        for flag in FLAGS.iter() {
            let named = |line: &str| {
                line.strip_prefix("  --").is_some_and(|rest| {
                    let end = rest.find([' ', '=']).unwrap_or(rest.len());
                    rest[..end] == *flag.name
                })
            };
            assert_eq!(help.lines().filter(|line| named(line)).count(), 1, "{}", flag.name);
        }
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
    }
}
