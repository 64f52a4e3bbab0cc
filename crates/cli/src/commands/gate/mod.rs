//! `tenure gate`: a reverse proxy that runs each request with an idempotency key once, and the
//! commands that settle requests with an unknown outcome.
//!
//! The gate stores its idempotency records in the server that other commands use, or in a member
//! embedded in this process. The proxy itself is the crate `tenure-gate`.

mod service;
mod start_check;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use tenure_client::http::percent_decoded;
use tenure_client::{Client, ClientOptions, Code, Decision, Error, Registration, ServiceInstance};
use tenure_gate::config::{Pattern, Settings, normalize_path};
use tenure_gate::scope_changes::ScopeCheck;
use tenure_gate::{Gate, SCOPE_PREFIX, Upstream, is_second_record, noted_request};
use tenure_server::{DirectoryError, Server, StartError};
use tenure_wire::tenure::v1::{self, IdempotencyRecord};
use tokio::net::{TcpSocket, lookup_host};
use tokio::signal::unix::SignalKind;

use self::start_check::StartCheck;
use crate::commands::find::RecordPages;
use crate::commands::once::ResultArgs;
use crate::commands::serve;
use crate::common::{duration, operands, print_deleted, quoted};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, found, optional};
use crate::output::listing::Listing;
use crate::output::{format_duration_ms, print_table, stop_recording};

/// The service registry name under which gates that share idempotency records discover each other.
const SERVICE: &str = "tenure-gate";
/// The file in a gate's directory that lists the servers storing its idempotency records. Only used
/// if the gate has no embedded member.
const SERVERS_FILE: &str = "servers";
/// The registry metadata key that marks a gate whose embedded member stores the idempotency
/// records.
const OWNS_RECORDS: &str = "owns-records";
/// The state of a request with an unknown outcome.
const UNKNOWN: &str = "needs-reconcile";
/// The state of one that the gate repeats or settles itself, but only for its owner.
const ABANDONED: &str = "abandoned";
/// How many connections may wait to be accepted.
const BACKLOG: u32 = 1024;
const HEADINGS: &str = "KEY, REQUEST, STATE, RESPONSE, SINCE, CALLER";

/// The record of a request, and the status of the application's response.
type Request = (IdempotencyRecord, String);

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  tenure gate http://127.0.0.1:8000 --service shop
  curl -H 'Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60' \\
    -d item=3 127.0.0.1:8080/orders

Send the same request again: the application sees it once, and you get the same response. \
The keys are in the running server. Without one, add `--data-dir ~/shop-gate`. docs/guides/gate.md \
describes how the gate treats each response, and the settings file."
)]
pub(crate) struct GateArgs {
    #[command(subcommand)]
    verb: Option<GateCommand>,
    /// The application, such as http://127.0.0.1:8000
    #[arg(value_name = "URL")]
    upstream: Option<String>,
    /// Where clients connect
    #[arg(
        long,
        env = "TENURE_GATE_LISTEN",
        default_value = "127.0.0.1:8080",
        value_name = "HOST:PORT"
    )]
    listen: String,
    /// Name of the application, which must never change. Gates of the same name share their keys.
    /// Required on a shared cluster [default: the name in the gate's directory; at first, the
    /// application's HOST:PORT]
    #[arg(
        long,
        env = "TENURE_GATE_SERVICE",
        value_name = "NAME",
        value_parser = NonEmptyStringValueParser::new()
    )]
    service: Option<String>,
    /// Start although retries of kept keys could run again. The refusal names the ID, which accepts
    /// no other change
    #[arg(long, env = "TENURE_GATE_ACCEPT_CHANGE", value_name = "ID")]
    accept_change: Vec<String>,
    /// Settings and routes as TOML
    #[arg(long, env = "TENURE_GATE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Keep the keys in the gate's own member, in this directory [default:
    /// ~/.local/share/tenure/gate, if no server runs]
    #[arg(long, env = "TENURE_GATE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address of that member for other gates and commands [default: 127.0.0.1:2379, or a free
    /// port]
    #[arg(long, env = "TENURE_GATE_RECORDS_LISTEN", value_name = "HOST:PORT")]
    records_listen: Option<String>,
    /// Address for metrics and health checks of the gate [default: a free port of 127.0.0.1]
    #[arg(long, env = "TENURE_GATE_ADMIN_LISTEN", value_name = "HOST:PORT")]
    admin_listen: Option<String>,
    /// Allow plain text between this member and gates on other machines
    #[arg(long, env = "TENURE_GATE_INSECURE")]
    insecure: bool,
}

#[derive(Debug, Subcommand)]
enum GateCommand {
    /// List requests with an unknown outcome
    List {
        #[command(flatten)]
        filter: RequestFilter,
        /// Include requests that are running or finished
        #[arg(long, short)]
        all: bool,
    },
    /// Show the requests with a key, in any state
    Get { key: String },
    /// Forget a key, so that its request can run again
    Delete {
        key: String,
        /// Forget it even if several callers or services have used it
        #[arg(long)]
        yes: bool,
    },
    /// Decide about requests with an unknown outcome
    Settle {
        /// What happened
        #[arg(value_enum)]
        decision: RequestDecision,
        #[command(flatten)]
        filter: RequestFilter,
        /// Settle all matching requests, not only one key
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        result: ResultArgs,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum RequestDecision {
    /// It was done, with this result
    Complete,
    /// It was not done: free the key, so that the request runs again
    Release,
}

/// The flags that select which requests a subcommand applies to.
#[derive(Debug, Default, Args)]
struct RequestFilter {
    /// Idempotency key [default: every key]
    key: Option<String>,
    /// Method and path; `*` matches any text
    #[arg(
        long,
        value_name = "ROUTE",
        value_parser = |text: &str| Pattern::try_from(text.to_owned())
    )]
    route: Option<Pattern>,
    /// Only requests for which the application returned this status
    #[arg(id = "answered", long = "answered", value_name = "STATUS")]
    response_status: Option<String>,
    /// Only requests that ended within this time
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    since: Option<Duration>,
}

impl GateArgs {
    fn directory(&self) -> Result<PathBuf, Failure> {
        crate::data_dir::GATE.or_flag(self.data_dir.as_deref())
    }
}

pub(crate) fn run(common: &CommonArgs, args: GateArgs) -> CommandResult {
    match args.verb {
        Some(verb) => crate::block_on(run_subcommand(common, verb)),
        None => serve_gate(common, &args),
    }
}

// ---- The gate ----

/// Reads the gate's settings and the application's URL. The URL on the command line takes
/// precedence over the file's.
fn read_settings(args: &GateArgs) -> Result<(Settings, Upstream), Failure> {
    let settings = match &args.config {
        Some(path) => {
            let wrong = |reason: String| Failure::usage(format!("{}: {reason}", path.display()));
            let text = tenure_text::read(path).map_err(|error| wrong(error.to_string()))?;
            Settings::read(&text).map_err(wrong)?
        }
        None => Settings::standard(),
    };

    let url = args.upstream.as_ref().or(settings.upstream.as_ref()).ok_or_else(|| {
        Failure::usage("the URL of the application is missing")
            .hint("for example: `tenure gate http://127.0.0.1:8000`")
    })?;
    let upstream = Upstream::new(url).map_err(Failure::usage)?;
    if upstream.path() != "/" {
        return Err(Failure::usage(format!(
            "`{url}`: the gate does not change paths, so leave out `{}`",
            upstream.path()
        )));
    }
    Ok((settings, upstream))
}

/// Runs the gate until it gets a signal or its embedded member fails, and then drains it.
fn serve_gate(common: &CommonArgs, args: &GateArgs) -> CommandResult {
    let (settings, upstream) = read_settings(args)?;
    serve::DRAIN_TIME.get_or_init(|| Gate::stop_limit(&settings));
    // Only the settings for logging are used, and a gate with endpoints needs no directory.
    let member_args = serve::embedded_member_args(Path::new("."), "127.0.0.1:0", args.insecure)?;
    serve::prepare_process(&member_args)?;

    let runtime = serve::runtime()?;
    let result = runtime.block_on(async {
        // Install the signal handler first, because the gate may be stopped as soon as it is ready.
        let mut terminate = tokio::signal::unix::signal(SignalKind::terminate())?;
        let Started { gate, member, registered, scope_check } = tokio::select! {
            running = start(common, args, upstream, settings) => running?,
            _ = terminate.recv() => return Ok(ExitCode::SUCCESS),
        };

        let fault = async {
            match &member {
                Some(member) => member.wait().await,
                None => std::future::pending().await,
            }
        };
        let code = tokio::select! {
            _ = terminate.recv() => Ok(ExitCode::SUCCESS),
            _ = tokio::signal::ctrl_c() => Ok(ExitCode::SUCCESS),
            fault = fault => {
                tracing::error!("the member that keeps the records has stopped: {fault}");
                Ok(ExitCode::from(exit::FAILURE))
            }
            refusal = scope_check.refusal() => Err(refusal),
        };

        tracing::info!("stopping");
        tokio::select! {
            () = gate.stop() => {}
            // Only a person presses Ctrl-C. Supervisors and wrappers may send SIGTERM twice.
            _ = tokio::signal::ctrl_c() => {
                tracing::warn!("the outcome of running requests will be unknown");
            }
        }
        if let Some(registered) = registered {
            let _ = registered.deregister().await;
        }
        if let Some(member) = member {
            member.stop().await;
        }
        code
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

struct Started {
    gate: Gate,
    member: Option<Server>,
    registered: Option<Registration>,
    scope_check: StartCheck,
}

/// Starts the gate, registers it as a service instance, and prints its addresses. Its idempotency
/// records are stored in other servers or, if there are none, in an embedded member.
async fn start(
    common: &CommonArgs,
    args: &GateArgs,
    upstream: Upstream,
    settings: Settings,
) -> Result<Started, Failure> {
    let socket = bind("--listen", &args.listen).await?;
    let admin_listen = args.admin_listen.as_deref().unwrap_or("127.0.0.1:0");
    let pages = bind("--admin-listen", admin_listen).await?;

    let authority = upstream.authority();
    let servers = find_record_servers(common, args, &authority).await?;
    let own_directory = servers.is_none().then(|| args.directory()).transpose()?;
    let had_data = own_directory.as_deref().is_some_and(has_files);
    let member = match &own_directory {
        Some(directory) => Some(start_embedded_member(args, directory).await?),
        None => None,
    };
    let endpoints = match (&member, servers) {
        (Some(member), _) => vec![serve::connectable_address(member.address()).to_string()],
        (None, servers) => servers.unwrap_or_default(),
    };

    let client = record_client(common, member.as_ref(), &endpoints)?;

    let records = endpoints.join(",");
    let command = command_for(common, &records, member.is_some())?;
    let address = socket.local_addr()?;
    let pages_address = pages.local_addr()?;
    let flag = args.service.as_deref();
    let service = match &own_directory {
        Some(directory) => service::in_own_directory(directory, &client, flag, &authority).await?,
        None => service::on_shared_cluster(flag, &authority)?,
    };
    let check = ScopeCheck::new(&client, &service, &authority, &settings);
    let scope_check = StartCheck::begin(check, args.accept_change.clone()).await?;

    // Only now, so that a balancer never takes a gate that refuses to start for a running one.
    let listener = socket.listen(BACKLOG).map_err(unusable("--listen", &args.listen))?;
    let pages = pages.listen(BACKLOG).map_err(unusable("--admin-listen", admin_listen))?;

    let (registered, others) =
        register_and_find_peers(&client, address, &service, &authority, member.is_some()).await;

    // Large bodies go to the data directory if there is one: /tmp may be in memory.
    let directory = own_directory.clone().unwrap_or_else(std::env::temp_dir);
    let gate = Gate::start(tenure_gate::Config {
        listener,
        pages,
        upstream,
        settings,
        client,
        service: service.clone(),
        command,
        directory,
        keys_are_usable: scope_check.has_passed(),
    })?;

    // Report where the records are, and which other gates share them.
    let kept = match &own_directory {
        Some(directory) => describe_data_dir(directory, had_data),
        None if common.endpoints_given => "kept by the servers that --endpoints names".to_owned(),
        None => "kept by the running server; with --data-dir DIR, the gate runs its own".to_owned(),
    };
    let shared = describe_sharing(&others, &records, &service);

    let mut out = std::io::stdout();
    // The gate keeps running even if standard output is closed.
    let _ = writeln!(
        out,
        "gate: http://{address}\nupstream: http://{authority}\n\
         records: {records} ({kept}; {shared})\npages: http://{pages_address}"
    );
    let _ = out.flush();
    Ok(Started { gate, member, registered, scope_check })
}

/// Creates the client for the gate's records, which are in the embedded `member` if there is one.
fn record_client(
    common: &CommonArgs,
    member: Option<&Server>,
    endpoints: &[String],
) -> Result<Client, Failure> {
    let Some(member) = member else { return common.quiet_client(endpoints) };

    // The member in this process has no users and no namespaces, and uses plain text.
    let options =
        ClientOptions::default().timeout(common.command_timeout).in_process(member.in_process());
    let urls = endpoints.iter().map(|address| format!("http://{address}"));
    Ok(Client::with_options(urls, options)?)
}

/// Says where the embedded member keeps the records.
fn describe_data_dir(directory: &Path, had_data: bool) -> String {
    let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    // Point out a new data directory: a gate started by another user or in a new
    // container has lost its idempotency keys.
    let new = if had_data { "" } else { ", which is new: no earlier key is known" };
    format!("kept by this gate in {}{new}", directory.display())
}

/// Names the other gates that use the same records, or says how to start such a gate.
fn describe_sharing(others: &[String], records: &str, service: &str) -> String {
    if others.is_empty() {
        format!(
            "no other gate shares them; to share them, start a gate with --endpoints {records} \
             --service {}",
            quoted(service)
        )
    } else {
        format!("shared with the gates {}", others.join(", "))
    }
}

/// Takes the first usable address of that name, and does not listen yet.
async fn bind(flag: &str, name: &str) -> Result<TcpSocket, Failure> {
    let mut bound = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for address in lookup_host(name).await.map_err(unusable(flag, name))? {
        bound = bound.or_else(|_| bound_socket(address));
    }
    bound.map_err(unusable(flag, name))
}

fn unusable(flag: &str, address: &str) -> impl FnOnce(std::io::Error) -> Failure {
    move |error| {
        Failure::usage(format!("{flag} {address}: {error}"))
            .hint(format!("{flag} 127.0.0.1:0 takes any free port"))
    }
}

fn bound_socket(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn has_files(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut found| found.next().is_some())
}

/// Refuses the flags for the gate's own member, because a gate with endpoints runs none.
fn refuse_own_member(common: &CommonArgs, args: &GateArgs) -> Result<(), Failure> {
    let flag = match (&args.data_dir, &args.records_listen) {
        (Some(_), _) => "--data-dir",
        (_, Some(_)) => "--records-listen",
        _ => return Ok(()),
    };
    let reason = format!(
        "{flag} cannot be used together with --endpoints, TENURE_ENDPOINTS or a chosen context. \
         If this gate has run like this before, its keys are at {}",
        common.endpoints.join(",")
    );
    Err(Failure::usage(reason).hint(format!(
        "remove {flag} to keep using those keys. Without the endpoints, the gate would not know them"
    )))
}

/// Returns the servers that store the records, or `None` if the gate runs an embedded member.
///
/// Without a flag these are the servers that every other command uses, so that `gate list` finds
/// the keys. The choice is stored in the gate's directory. Otherwise the gate would start its own
/// member while that server is down, and run every request again.
async fn find_record_servers(
    common: &CommonArgs,
    args: &GateArgs,
    authority: &str,
) -> Result<Option<Vec<String>>, Failure> {
    if common.endpoints_given {
        refuse_own_member(common, args)?;
        return Ok(Some(common.endpoints.clone()));
    }
    let directory = args.directory()?;
    let file = directory.join(SERVERS_FILE);
    if let Ok(servers) = std::fs::read_to_string(&file) {
        return Ok(Some(servers.trim().split(',').map(str::to_owned).collect()));
    }
    if args.data_dir.is_some() {
        return Ok(None);
    }

    let found = common.client()?.registry().find(SERVICE).await.map(|found| found.instances);
    let gates = found.as_deref().unwrap_or_default();
    refuse_sharing_unasked(common, &directory, gates)?;
    if has_files(&directory) || args.records_listen.is_some() {
        let name = args.service.clone().or_else(|| service::stored(&directory));
        refuse_second_records(common, name.as_deref(), gates, authority)?;
        return Ok(None);
    }

    // Other gates may use a server that refuses this one, or that is down right now.
    if let Err(error) = &found {
        let may_have_peers = matches!(error, Error::Refused(_)) || args.service.is_some();
        if !may_have_peers {
            return Ok(None);
        }
        let reason = format!("other gates of this service may keep their keys elsewhere: {error}");
        return Err(Failure::usage(reason).hint(format!(
            "to share their keys, name their servers with --endpoints. If this is the only gate, \
             `--data-dir {}` lets it keep its own",
            quoted(&directory.display().to_string())
        )));
    }

    service::on_shared_cluster(args.service.as_deref(), authority)?;
    std::fs::create_dir_all(&directory)
        .and_then(|()| std::fs::write(&file, common.endpoints.join(",")))
        .map_err(|error| Failure::new(exit::FAILURE, format!("{}: {error}", file.display())))?;
    Ok(Some(common.endpoints.clone()))
}

/// Refuses the first start of a gate if one of these running `gates` has the usual server inside.
/// That server stops with its gate, and nothing shows whether both serve one application.
fn refuse_sharing_unasked(
    common: &CommonArgs,
    directory: &Path,
    gates: &[ServiceInstance],
) -> Result<(), Failure> {
    let owner = gates.iter().find(|gate| gate.meta.contains_key(OWNS_RECORDS));
    match owner {
        Some(owner) if !has_files(directory) => Err(second_gate(common, owner)),
        _ => Ok(()),
    }
}

/// Refuses records of its own to a gate whose service or application already has one of these
/// running `gates`.
fn refuse_second_records(
    common: &CommonArgs,
    name: Option<&str>,
    gates: &[ServiceInstance],
    authority: &str,
) -> Result<(), Failure> {
    let is_same_service = |gate: &&ServiceInstance| {
        let has = |field: &str, value: &str| gate.meta.get(field).is_some_and(|it| it == value);
        has("service", name.unwrap_or(authority)) || has("upstream", authority)
    };
    gates.iter().find(is_same_service).map_or(Ok(()), |other| Err(second_gate(common, other)))
}

fn second_gate(common: &CommonArgs, first: &ServiceInstance) -> Failure {
    let service = quoted(first.meta.get("service").map_or("NAME", String::as_str));
    let endpoints = common.endpoints.join(",");
    let reason = format!(
        "a gate of the service {service} already keeps its keys at {endpoints}, and with keys of \
         its own, this one could run their retries again"
    );
    Failure::usage(reason).hint(format!(
        "share them with `--endpoints {endpoints} --service {service}`. For another application, \
         `--data-dir DIR` gives this gate keys of its own"
    ))
}

/// Returns the start of the commands that the gate suggests to operators: `tenure`, with the flags
/// needed to reach its idempotency records. `records` lists the endpoints that store them.
fn command_for(common: &CommonArgs, records: &str, is_embedded: bool) -> Result<String, Failure> {
    // Whether a command without any flags would reach these endpoints.
    let is_usual = !common.endpoints_given && records == common.endpoints.join(",");

    // For other servers, repeat this command's flags, and add the settings that came from
    // elsewhere.
    if !is_embedded {
        let prefix = command_prefix();
        let has_flag = |flag: &str| prefix.contains(&format!(" --{flag}="));
        let finds_servers = is_usual || has_flag("endpoints") || has_flag("context");
        let endpoints =
            if finds_servers { String::new() } else { format!(" --endpoints={}", quoted(records)) };
        let namespace = match &common.identity.namespace {
            Some(name) if !has_flag("namespace") => format!(" --namespace={}", quoted(name)),
            _ => String::new(),
        };
        return Ok(format!("{prefix}{endpoints}{namespace}"));
    }

    if is_usual && common.identity.namespace.is_none() && common.tls()?.is_none() {
        return Ok("tenure".to_owned());
    }
    // Override any namespace or TLS settings from the environment, which the embedded member does
    // not use.
    let namespace = if common.identity.namespace.is_some() { " --namespace=default" } else { "" };
    let scheme = if common.tls()?.is_some() { "http://" } else { "" };
    Ok(format!("tenure --endpoints={scheme}{records}{namespace}"))
}

/// Starts a member in this process, on the default port if that is free.
async fn start_embedded_member(args: &GateArgs, directory: &Path) -> Result<Server, Failure> {
    let config = |listen: &str| {
        serve::config(serve::embedded_member_args(directory, listen, args.insecure)?)
    };
    let started = match &args.records_listen {
        Some(listen) => Server::start(config(listen)?).await,
        None => match Server::start(config("127.0.0.1:2379")?).await {
            Err(StartError::AddressInUse { .. }) => Server::start(config("127.0.0.1:0")?).await,
            started => started,
        },
    };
    started.map_err(|error| {
        let is_locked = matches!(error, StartError::Directory(DirectoryError::Locked(_)));
        let hint = "to share the keys of the gate that uses it, start this one with --endpoints \
            and the address in its line `records:`; otherwise use another --data-dir";
        if is_locked {
            Failure::new(exit::FAILURE, error.to_string()).hint(hint)
        } else {
            serve::start_failure(error)
        }
    })
}

/// Registers this gate, and returns the other gates that share its records. The gate works even if
/// registration fails.
async fn register_and_find_peers(
    client: &Client,
    address: SocketAddr,
    service: &str,
    upstream: &str,
    owns_records: bool,
) -> (Option<Registration>, Vec<String>) {
    let registry = client.registry();
    let others = registry.find(SERVICE).await.map(|found| found.instances).unwrap_or_default();
    let others =
        others.iter().filter(|other| other.meta.get("service").is_some_and(|name| name == service));
    let others = others.map(|other| format!("{} on {}", other.authority(), other.host)).collect();
    let name = format!("{}-{}", crate::common::hostname(), address.port());
    let ip = address.ip().to_string();
    let mut registering = registry
        .register(SERVICE, name, ip, address.port())
        .meta("service", service)
        .meta("upstream", upstream);
    if owns_records {
        registering = registering.meta(OWNS_RECORDS, "");
    }
    (registering.await.ok(), others)
}

// ---- Requests with an unknown outcome ----

async fn run_subcommand(common: &CommonArgs, verb: GateCommand) -> CommandResult {
    let client = common.client()?;
    stop_recording();
    match verb {
        GateCommand::List { filter, all: true } => drop(list_requests(&client, &filter, "").await?),
        GateCommand::List { filter, all: false } => list_unknown(common, &client, &filter).await?,
        GateCommand::Get { key } => print_requests(&client, key).await?,
        GateCommand::Delete { key, yes } => delete_requests(&client, key, yes).await?,
        GateCommand::Settle { decision, filter, yes, result } => {
            let decision = match decision {
                RequestDecision::Complete => Decision::Complete(result.read()?),
                RequestDecision::Release => Decision::Release,
            };
            return settle_requests(common, &client, &filter, decision, yes).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the requests that have `key`, and the `Tenure-Key` of each.
async fn print_requests(client: &Client, key: String) -> Result<(), Failure> {
    let filter = RequestFilter { key: Some(key.clone()), ..RequestFilter::default() };
    let matching = find_requests(client, &filter, "").await?;
    let requests = || matching.iter().filter(|(record, _)| !is_second_record(record));
    found(requests().next(), "a request with the key", key)?;

    print_table(HEADINGS, rows(&matching));
    for (record, _) in requests() {
        out!("Tenure-Key: {}", record.effect_key);
    }
    Ok(())
}

/// Deletes the records of the requests that have `key`. More than one request needs `--yes`.
async fn delete_requests(client: &Client, key: String, yes: bool) -> Result<(), Failure> {
    let filter = RequestFilter { key: Some(key), ..RequestFilter::default() };
    let matching = find_requests(client, &filter, "").await?;
    let count = matching.iter().filter(|(record, _)| !is_second_record(record)).count();
    if count > 1 && !yes {
        print_table(HEADINGS, rows(&matching));
        let reason = format!("{count} requests have this key, and nothing was deleted");
        return Err(Failure::usage(reason).hint("--yes deletes all of them"));
    }

    // The server would refuse such a record too, but only after the others were deleted.
    let is_open = |record: &v1::IdempotencyRecord| {
        !["completed", "failed", "released"].contains(&&*record.state)
    };
    let mut records = matching.iter().map(|(record, _)| record);
    if let Some(open) = records.find(|record| is_open(record) && !is_second_record(record)) {
        let reason = "the request is running or has an unknown outcome, so nothing was deleted";
        let hint = format!(
            "check whether the application did it, then run `{0} gate settle complete {1}` or \
             `{0} gate settle release {1}`",
            command_prefix(),
            operands([&open.key])
        );
        return Err(Failure::new(exit::CONFLICT, reason).hint(hint));
    }

    for (record, _) in &matching {
        // A second record stands for no work of its own, so it needs no person's decision.
        if is_open(record) {
            let records = client.idempotent(&record.scope);
            records.attempt(&record.key, record.attempt).abandon("its key is deleted").await?;
            records.reconcile(&record.key, record.attempt, Decision::Release).await?;
        }

        let request = v1::IdempotencyDeleteRequest {
            scope: record.scope.clone(),
            key: record.key.clone(),
            attempt: Some(record.attempt),
            ..Default::default()
        };
        client.change(request).await?;
    }
    print_deleted(count > 0);
    Ok(())
}

/// Lists the requests with an unknown outcome, and suggests the commands that settle the first.
async fn list_unknown(
    common: &CommonArgs,
    client: &Client,
    filter: &RequestFilter,
) -> Result<(), Failure> {
    let (count, first) = list_requests(client, filter, UNKNOWN).await?;
    err!("note: only requests with an unknown outcome are listed; --all includes the others");

    let again = command_prefix();
    match first {
        Some(first) => {
            let key = operands([&first]);
            err!(
                "check whether the application did {}, then run one of these:\n  {again} \
                 gate settle complete {key}\n    it did: retries get the result that \
                 you give\n  {again} gate settle release {key}\n    it did not: the \
                 next retry runs",
                if count == 1 { "it" } else { "them" }
            );
        }
        None => print_owners(common, client).await,
    }
    Ok(())
}

/// Applies `decision` to the matching requests with an unknown outcome, and prints how many were
/// settled. `yes` is the `--yes` flag, which allows settling several at once.
async fn settle_requests(
    common: &CommonArgs,
    client: &Client,
    filter: &RequestFilter,
    decision: Decision,
    yes: bool,
) -> CommandResult {
    let mut count = 0;
    let mut settled = 0;
    let mut settle = async |page: Vec<Request>| {
        count += page.len();
        for (record, _) in page {
            let scope = client.idempotent(&record.scope);
            match scope.reconcile(&record.key, record.attempt, decision.clone()).await {
                Ok(()) => settled += 1,
                Err(error) if error.code() == Some(Code::NotFound) => {}
                Err(error) => err!("warning: {}: {error}", quoted(&record.key)),
            }
        }
        Ok(())
    };

    // Without --yes, only a single request that is named by its key is settled. Other matches are
    // just listed.
    if yes {
        for_requests(client, filter, UNKNOWN, settle).await?;
    } else if filter.key.is_some()
        && let open = find_undecided(client, filter).await?
        && open.len() <= 1
    {
        settle(open).await?;
    } else if let (match_count @ 1.., _) = list_requests(client, filter, UNKNOWN).await? {
        let reason = format!("{match_count} requests match, and nothing was decided");
        return Err(Failure::usage(reason).hint("--yes settles all of them"));
    }

    if count == 0 {
        let of_key = filter
            .key
            .as_ref()
            .map_or_else(String::new, |key| format!(" under the key {}", quoted(key)));
        print_owners(common, client).await;
        return Err(Failure::new(
            exit::NOT_FOUND,
            format!("no matching request{of_key} has an unknown outcome"),
        ));
    }

    out!("settled {settled} of {count}");
    if settled < count {
        return Ok(ExitCode::from(exit::FAILURE));
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints which gates store their idempotency records in this cluster, because the user's gate may
/// use a different cluster.
async fn print_owners(common: &CommonArgs, client: &Client) {
    let Ok(found) = client.registry().find(SERVICE).await else { return };
    let services: BTreeSet<&str> = found
        .instances
        .iter()
        .filter_map(|gate| Some(gate.meta.get("service")?.as_str()))
        .collect();
    let owners = if services.is_empty() {
        "no gate keeps its keys".to_owned()
    } else {
        format!("only the gates of {} keep their keys", Vec::from_iter(services).join(", "))
    };
    let here = common.endpoints.join(",");
    err!(
        "{owners} at {here}. Any other gate prints the right address in its line `records:`; use \
         it with --endpoints"
    );
}

/// Passes the gate's requests that match `filter` to `handle`, page by page, each with its HTTP
/// status. An empty `state` selects the records in all states.
async fn for_requests(
    client: &Client,
    filter: &RequestFilter,
    state: &str,
    mut handle: impl AsyncFnMut(Vec<Request>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let is_match = |record: &IdempotencyRecord| {
        // The gate notes each request in its record as `METHOD PATH`.
        let (method, path) = noted_request(&record.note).split_once(' ').unwrap_or_default();
        record.scope.starts_with(SCOPE_PREFIX)
            && filter
                .since
                .is_none_or(|since| Duration::from_millis(super::once::age_ms(record)) <= since)
            && filter.route.as_ref().is_none_or(|route| {
                method
                    .parse()
                    .is_ok_and(|method| route.captures(&method, &normalize_path(path)).is_some())
            })
    };

    let mut pages = RecordPages::new(client, filter.key.as_deref(), state);
    while let Some(records) = pages.next().await? {
        let mut requests = Vec::new();
        for record in records.into_iter().filter(is_match) {
            // The HTTP status of a finished request is in its result, which needs another read.
            let status = if ["completed", "failed"].contains(&&*record.state) {
                let whole = optional(client.idempotent(&record.scope).get(&record.key).await)?;
                whole.and_then(|record| record.result).map(|result| result.status.to_string())
            } else {
                tenure_gate::response_status(&record.reason).map(str::to_owned)
            };
            let status = status.unwrap_or_else(|| "no response".to_owned());
            if filter.response_status.as_ref().is_none_or(|wanted| *wanted == status) {
                requests.push((record, status));
            }
        }
        handle(requests).await?;
    }
    Ok(())
}

/// The requests under the filter's key that wait for a person, or else for their owner's retry.
async fn find_undecided(client: &Client, filter: &RequestFilter) -> Result<Vec<Request>, Failure> {
    let mut requests = find_requests(client, filter, UNKNOWN).await?;
    if requests.is_empty() {
        requests = find_requests(client, filter, ABANDONED).await?;
        requests.retain(|(record, _)| !is_second_record(record));
    }
    Ok(requests)
}

/// Collects the matching requests. The filter must have a key, so that they are few.
async fn find_requests(
    client: &Client,
    filter: &RequestFilter,
    state: &str,
) -> Result<Vec<Request>, Failure> {
    let mut all = Vec::new();
    let collect = async |page| {
        all.extend::<Vec<Request>>(page);
        Ok(())
    };
    for_requests(client, filter, state, collect).await?;
    Ok(all)
}

/// Prints the matching requests. Returns their number, and the key of the first.
async fn list_requests(
    client: &Client,
    filter: &RequestFilter,
    state: &str,
) -> Result<(usize, Option<String>), Failure> {
    let mut listing = Listing::new(HEADINGS, "records", None);
    let mut count = 0;
    let mut first = None;
    let print = async |page: Vec<Request>| {
        count += page.len();
        if first.is_none() {
            first = page.first().map(|(record, _)| record.key.clone());
        }
        listing.print_response::<v1::IdempotencyListReply>(rows(&page))
    };
    for_requests(client, filter, state, print).await?;
    let _ = listing.finish()?;
    Ok((count, first))
}

fn rows(requests: &[Request]) -> Vec<Vec<String>> {
    let rows = requests.iter().filter(|(record, _)| !is_second_record(record)).map(
        |(record, response_status)| {
            let caller = percent_decoded(
                record.scope.trim_start_matches(SCOPE_PREFIX).split(' ').nth(1).unwrap_or_default(),
            );
            row![
                record.key,
                noted_request(&record.note),
                record.state,
                response_status,
                format_duration_ms(super::once::age_ms(record)),
                caller
            ]
        },
    );
    rows.collect()
}
