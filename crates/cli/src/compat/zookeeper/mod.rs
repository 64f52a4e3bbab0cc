//! `tenure zookeeper zoo.cfg`, or this program under the name `zkServer.sh`: starts a member with
//! ZooKeeper's configuration file.
//!
//! The file becomes flags of `tenure serve`. The member serves the same clients as ZooKeeper would,
//! or the file is refused with the reason. Keys without an effect are listed once in the log.
//!
//! Setting `clientPort` is how ZooKeeper allows plain text, like `http://` in etcd. That does not
//! extend to Tenure's own client port, which exposes much more: it stays on loopback unless a flag
//! moves it.
//!
//! ZooKeeper's data files cannot be used: `tenure migrate` copies the znodes.

mod jaas;
mod properties;
mod settings;

use std::ffi::OsString;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use tenure_server::{AsZooKeeper, PlainText, PortProtocol};

use crate::commands::serve;
use crate::common::quoted;
use crate::error::{CommandResult, Failure, exit};
use settings::ZooCfg;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tenure zookeeper conf/zoo.cfg
  tenure zookeeper conf/zoo.cfg --label production

A link named zkServer.sh to this program does the same for `zkServer.sh start-foreground [FILE]`, \
and has `status` too. COMPAT.md lists the keys that work.")]
pub(crate) struct ZookeeperArgs {
    /// ZooKeeper's configuration file, usually zoo.cfg
    file: PathBuf,
    /// Flags of `tenure serve`; they win over the file
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
    flags: Vec<OsString>,
}

/// Runs a member if this binary was invoked as `zkServer.sh`.
pub(crate) fn run_if_script(all: &[OsString]) -> Option<CommandResult> {
    let (program, words) = all.split_first()?;
    if Path::new(program).file_name()? != "zkServer.sh" {
        return None;
    }

    // The script's arguments are `[--config DIRECTORY] VERB [FILE] [FLAGS]`.
    let (directory, words) = match words {
        [flag, directory, words @ ..] if flag == "--config" => (Some(directory.clone()), words),
        _ => (std::env::var_os("ZOOCFGDIR").filter(|directory| !directory.is_empty()), words),
    };
    Some(match words {
        [verb, words @ ..] if verb == "start-foreground" || verb == "status" => {
            let (file, flags): (PathBuf, _) = match words {
                [file, flags @ ..] if !file.to_string_lossy().starts_with('-') => {
                    (file.into(), flags)
                }
                _ => (default_file(Path::new(program), directory), words),
            };
            if verb == "status" {
                status(&file)
            } else {
                run(ZookeeperArgs { file, flags: flags.to_vec() })
            }
        }
        _ => Err(Failure::usage(
            "this is Tenure, which only supports `zkServer.sh start-foreground [FILE]` and \
             `status`",
        )
        .hint("SIGTERM stops a member, and `tenure status` shows its state")),
    })
}

/// The file that ZooKeeper's `zkEnv.sh` chooses. Without `directory`, it is relative to the script.
fn default_file(script: &Path, directory: Option<OsString>) -> PathBuf {
    let beside_script = || {
        // A script that was found through `PATH` only knows its name.
        let paths: Vec<_> =
            std::env::var_os("PATH").iter().flat_map(std::env::split_paths).collect();
        let found =
            paths.iter().find(|bin| script.components().count() == 1 && bin.join(script).exists());
        let home = found.map_or(script.parent().unwrap_or(script), PathBuf::as_path).join("..");
        let [usual, packaged] = ["conf", "etc/zookeeper"].map(|name| home.join(name));
        if !usual.exists() && packaged.exists() { packaged } else { usual }
    };
    let name =
        std::env::var_os("ZOOCFG").filter(|name| !name.is_empty()).unwrap_or("zoo.cfg".into());
    directory.map_or_else(beside_script, PathBuf::from).join(name)
}

fn read_settings(file: &Path) -> Result<ZooCfg, Failure> {
    // Java reads these variables, or gets them from a start script. Later ones win.
    let variables = [
        "JAVA_TOOL_OPTIONS",
        "JDK_JAVA_OPTIONS",
        "JAVA_OPTS",
        "KAFKA_OPTS",
        "EXTRA_ARGS",
        "SERVER_JVMFLAGS",
        "JVMFLAGS",
        "_JAVA_OPTIONS",
    ];
    let jvm_flags = variables.map(|name| std::env::var(name).unwrap_or_default()).join(" ");

    ZooCfg::read(file, &jvm_flags)
        .map_err(|reason| Failure::usage(format!("{}: {reason}", file.display())))
}

/// `zkServer.sh status`: prints the mode of the member, or fails if it does not serve.
fn status(file: &Path) -> CommandResult {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let settings = read_settings(file)?;
    if !settings.plain_clients {
        return Err(
            Failure::usage("`zkServer.sh status` needs a `clientPort`").hint("use `tenure status`")
        );
    }
    let address = settings
        .flags
        .iter()
        .find(|(flag, _)| *flag == "zookeeper")
        .map_or("", |(_, address)| address);

    // The response to ZooKeeper's four-letter word `srvr` has a line with the mode.
    let ask = || {
        let mut stream = TcpStream::connect(address)?;
        let mut response = String::new();
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"srvr")?;
        stream.take(1 << 16).read_to_string(&mut response).map(|_| response)
    };
    let response = ask().unwrap_or_else(|error| error.to_string());

    let mode = response.lines().find(|line| line.starts_with("Mode: "));
    let mode = mode.ok_or_else(|| {
        Failure::new(exit::FAILURE, format!("{address} does not serve: {}", response.trim()))
    })?;
    out!("{mode}");
    Ok(ExitCode::SUCCESS)
}

/// Runs a member from a `zoo.cfg`. The `flags` of `tenure serve` override the file.
pub(crate) fn run(ZookeeperArgs { file, flags }: ZookeeperArgs) -> CommandResult {
    let settings = read_settings(&file)?;
    let args = serve::with_defaults(&settings.flags, &flags)?;
    serve::prepare_process(&args)?;
    let mut config = serve::config(args.clone())?;

    // Apply the settings that have no flag.
    for port in config.ports.iter_mut().filter(|port| port.protocol == PortProtocol::ZooKeeper) {
        port.plain_text = if settings.plain_clients { PlainText::Always } else { PlainText::Never };
        port.allows_anonymous = true;
    }
    config.as_zookeeper = Some(AsZooKeeper {
        allowed_words: settings.allowed_words.clone(),
        logins: settings.logins.clone(),
    });
    if let Some(tls) = config.client_tls.as_mut().filter(|tls| tls.trusted_ca.is_none()) {
        tls.trusted_ca = settings.optional_ca.clone();
        tls.is_certificate_optional = true;
    }

    // Refuse to start empty beside ZooKeeper's data. A member with data has the file `identity`. A
    // member that joins, or rejoins with its `peers` file, gets the znodes from the cluster.
    let is_empty = config.join.is_none()
        && !["identity", "peers"].iter().any(|file| config.data_dir.join(file).exists());
    if is_empty
        && let Some(directory) =
            settings.directories.iter().find(|directory| has_zookeeper_data(directory))
    {
        let reason = format!(
            "{} contains ZooKeeper's data, and this member would start without it",
            directory.display()
        );
        return Err(Failure::usage(reason).hint(format!(
            "copy the nodes while the ZooKeeper runs:\n  tenure migrate from-zookeeper HOST:PORT \
             --data-dir {} --name {}\n  In an ensemble, do this on each machine, and then start \
             all members: they begin with the newest copy.\n  To start without the nodes, move the \
             directory `version-2` away",
            quoted(&config.data_dir.display().to_string()),
            quoted(&config.name)
        )));
    }

    for note in settings.notes(&config) {
        tracing::warn!("{note}");
    }

    // A hint about `--listen` should name the setting in `zoo.cfg` instead.
    serve::run_prepared(config, &args).map_err(|failure| match &failure.hint {
        Some(hint) if hint.contains("--listen HOST:PORT") => failure.hint(
            "this is Tenure's own port: admin.serverPort chooses another one, and 0 any free port",
        ),
        _ => failure,
    })
}

fn has_zookeeper_data(directory: &Path) -> bool {
    let is_data = |name: &str| name.starts_with("snapshot.") || name.starts_with("log.");
    match std::fs::read_dir(directory.join("version-2")) {
        Ok(files) => files.flatten().any(|file| is_data(&file.file_name().to_string_lossy())),
        // An unreadable directory may belong to ZooKeeper's user, so assume that it has data.
        Err(error) => error.kind() == std::io::ErrorKind::PermissionDenied,
    }
}
