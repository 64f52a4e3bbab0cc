//! The flags and signals of `tenure agent`. The agent itself is `tenure_server::consul::agent`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use tenure_certs::lan::LanTls;
use tenure_client::units::{bytes, duration};
use tenure_consul_agent::{Agent, AgentConfig, AgentLan, Credentials};
use tenure_runtime::advertise::{resolve, source_for};
use tenure_runtime::config::ConsulFiles;
use tokio::signal::unix::{SignalKind, signal};

use super::templates::{default_address, is_private};
use crate::commands::serve;
use crate::common::{hostname, parse_pair};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tenure agent --join n0.internal:2379
  tenure agent --join n0:2379 --user agent --password-file /etc/tenure/agent

A request without a token has the permissions of the agent's user. See \
docs/moving/consul.md.")]
pub(crate) struct AgentArgs {
    /// Members to connect to, comma separated; they name the others
    #[arg(
        long,
        env = "TENURE_AGENT_JOIN",
        required = true,
        value_delimiter = ',',
        value_name = "HOST:PORT,..."
    )]
    pub(super) join: Vec<String>,
    /// Name of this node in the catalog [default: the name of this machine]
    #[arg(long, env = "TENURE_AGENT_NAME")]
    pub(super) name: Option<String>,
    /// Address at which other machines reach this one [default: its address towards the members]
    #[arg(long, env = "TENURE_AGENT_ADVERTISE", value_name = "IP")]
    pub(super) advertise: Option<IpAddr>,
    /// Addresses for clients of Consul, comma separated: on loopback, or on a bridge for containers
    #[arg(
        long,
        env = "TENURE_CONSUL",
        default_value = "127.0.0.1:8500",
        value_delimiter = ',',
        value_name = "HOST:PORT,..."
    )]
    pub(super) consul: Vec<String>,
    /// Addresses for DNS, over UDP and TCP, comma separated
    #[arg(
        long,
        env = "TENURE_DNS",
        default_value = "127.0.0.1:8600",
        value_delimiter = ',',
        value_name = "HOST:PORT,..."
    )]
    pub(super) dns: Vec<String>,
    /// Allow --consul on an address that other machines reach. They get the agent's permissions
    #[arg(long, env = "TENURE_INSECURE")]
    pub(super) insecure: bool,
    /// Remember the cluster, the services and the checks here, for the next start
    #[arg(long, env = "TENURE_AGENT_DATA_DIR", value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Remove this node and its services on SIGTERM
    #[arg(long)]
    pub(super) leave_on_terminate: bool,
    #[arg(skip)]
    pub(super) leave_on_interrupt: bool,
    #[arg(skip)]
    pub(super) files: Option<ConsulFiles>,
    #[arg(skip)]
    pub(super) lan: Option<AgentLan>,
    /// Metadata of this node; repeatable
    #[arg(long, value_parser = parse_pair, value_name = "KEY=VALUE")]
    pub(super) node_meta: Vec<(String, String)>,
    /// Remove this node and its services when the agent has been gone for this long
    #[arg(long, default_value = "1h", value_parser = duration, value_name = "DURATION")]
    pub(super) deregister_after: Duration,
    /// Most memory for connections, requests and responses
    #[arg(
        long,
        env = "TENURE_MEMORY_BUFFER_LIMIT",
        default_value = "512MiB",
        value_parser = bytes,
        value_name = "SIZE"
    )]
    pub(super) memory_buffer_limit: u64,
}

/// Runs an agent until it stops or gets a signal. The flags decide whether its node then leaves the
/// cluster.
pub(crate) async fn run(
    common: &CommonArgs,
    args: AgentArgs,
    lan_tls: Option<LanTls>,
) -> CommandResult {
    serve::prepare_system()?;
    let mut terminate = signal(SignalKind::terminate())?;

    let http: Vec<_> = args
        .consul
        .iter()
        .map(|address| resolve(address))
        .collect::<Result<_, _>>()
        .map_err(serve::start_failure)?;
    for address in &http {
        check_exposure(*address, &args)?;
    }

    let config = AgentConfig {
        name: args.name.unwrap_or_else(hostname),
        join: args.join,
        credentials: Credentials { tls: common.tls()?, lan_tls, token: common.consul_token()? },
        advertise: args.advertise,
        is_open: args.insecure && http.iter().any(|address| !address.ip().is_loopback()),
        http,
        dns: args.dns,
        data_dir: args.data_dir,
        files: args.files,
        lan: args.lan,
        node_meta: args.node_meta.into_iter().collect(),
        deregister_after: args.deregister_after,
        memory_buffer_limit: args.memory_buffer_limit,
        log: |line| err!("{line}"),
    };
    let agent = Agent::start(config).await.map_err(serve::start_failure)?;

    // Unless it leaves, the node remains until its session expires, so a restart has no effect.
    let leaves = tokio::select! {
        () = agent.run(|| serve::notify_systemd("READY=1")) => false,
        _ = terminate.recv() => args.leave_on_terminate,
        _ = tokio::signal::ctrl_c() => args.leave_on_interrupt,
    };
    serve::notify_systemd("STOPPING=1");
    if leaves {
        agent.leave().await;
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses an address that is probably not limited to this machine and its containers.
fn check_exposure(address: SocketAddr, args: &AgentArgs) -> Result<(), Failure> {
    let ip = address.ip();
    if ip.is_loopback() {
        return Ok(());
    }
    let towards_members =
        args.join.iter().filter_map(|member| source_for(resolve(member).ok()?.ip()).ok());
    let is_external =
        towards_members.chain(default_address()).chain(args.advertise).any(|own| own == ip);
    if (is_external || !is_private(ip)) && !args.insecure {
        return Err(Failure::usage(format!(
            "other machines could reach {address}, and would get the agent's permissions"
        ))
        .hint(
            "use a loopback address, or that of a bridge for containers. TENURE_INSECURE=true \
             allows any",
        ));
    }
    err!("warning: every program that reaches {address} has the agent's permissions");
    Ok(())
}
