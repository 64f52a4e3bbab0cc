//! `tenure service`: finds and watches instances of services, and registers one while a command
//! runs.

use std::cell::Cell;
use std::ffi::OsString;
use std::task::{Context, Poll};
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::{Args, Subcommand};
use rustix::process::Signal;
use tenure_client::{
    Client, Code, Error, FindInstances, FollowInstances, Health, RegisterInstance, Registration,
    Registry, ServiceCheck, ServiceInstances,
};
use tenure_replica::is_loopback;
use tenure_wire::tenure::v1;
use tokio::time::{sleep, timeout};

use crate::arguments::zero::ZeroIsAValue;
use crate::commands::lock::RELEASE_TIMEOUT;
use crate::commands::watch::open_with_retries;
use crate::common::{
    BuilderExt as _, duration, hostname, one_of, operands, parse_pair, print_deleted,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure};
use crate::output::{
    LimitArg, OutputFormat, list_names, output_format, print_table, show, show_change,
    take_response,
};
use crate::supervise::{self, CommandExit, Signals};

/// The pause between attempts to register an instance whose command is already running.
const REGISTER_EVERY: Duration = Duration::from_secs(1);

pub(crate) const EXAMPLES: &str = "Examples:
  tenure service run web --port 8080 ./web            registers it while it runs
  tenure service get web                              shows its instances
  tenure service watch web";

#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// List services
    List(LimitArg),
    /// Show the instances of a service that can be called
    #[command(visible_alias = "find")]
    Get {
        #[command(flatten)]
        filter: InstanceFilter,
        /// Read from any member, even without a majority; the list may be outdated
        #[arg(long)]
        stale: bool,
    },
    /// Show the instances of a service, now and after every change
    Watch(InstanceFilter),
    /// Stop sending new callers to an instance
    ///
    /// The instance stays drained until --undo, even if its program restarts.
    Drain {
        service: String,
        instance: String,
        /// Send callers to the instance again
        #[arg(long)]
        undo: bool,
    },
    /// Keep instances listed if too many of them become critical within a minute
    Guard {
        service: String,
        /// Percentage of critical instances that triggers the guard; 0 turns the guard off
        #[arg(value_parser = clap::value_parser!(u32).range(0..=100), add = ZeroIsAValue)]
        percent: u32,
    },
    /// Remove an instance, or a service with all its instances and the report of its crash
    ///
    /// A client that is still running registers its instance again. Use `drain` for that one.
    #[command(visible_alias = "deregister")]
    Delete { service: String, instance: Option<String> },
    /// Register an instance while a command runs
    ///
    /// The registration is removed when the command ends or is asked to stop. Without a check, this
    /// program sends the heartbeats. If no server responds, the command still starts, and is
    /// registered as soon as one does.
    #[command(after_help = format!("The command gets the variables TENURE_SERVICE, \
        TENURE_INSTANCE, TENURE_INSTANCE_TOKEN, TENURE_INSTANCE_ISSUER and TENURE_ENDPOINTS. Token \
        and issuer are empty if no server responded at the start.\n\n\
        {}", supervise::SUPERVISION_HELP))]
    Run {
        service: String,
        /// Name of the instance [default: the name of this machine and the port]
        #[arg(long, value_name = "NAME")]
        instance: Option<String>,
        /// Host name or address for callers [default: 127.0.0.1, if every endpoint is on loopback]
        #[arg(long, value_name = "HOST")]
        address: Option<String>,
        #[command(flatten)]
        spec: Box<InstanceArgs>,
        /// The command and its arguments, including all flags after it
        #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
        command: Vec<OsString>,
    },
}

/// The description of an instance.
#[derive(Debug, Args)]
pub(crate) struct InstanceArgs {
    /// Port of the instance
    #[arg(long, default_value = "0", hide_default_value = true)]
    port: u16,
    /// Tag to filter by; repeatable
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// More data for callers; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    meta: Vec<(String, String)>,
    /// Its share of the callers, relative to the other instances
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(u32).range(1..=65535))]
    weight: u32,
    /// Probe it: a GET of this path must return 2xx
    #[arg(long, value_name = "PATH", group = "probe")]
    http: Option<String>,
    /// Probe it: the port must accept connections
    #[arg(long, group = "probe")]
    tcp: bool,
    /// Probe it: grpc.health.v1 must report that this service is serving; without a name, the whole
    /// server
    #[arg(
        long,
        value_name = "SERVICE",
        num_args = 0..=1,
        default_missing_value = "",
        group = "probe",
        add = ZeroIsAValue
    )]
    grpc: Option<String>,
    /// Probe this port [default: the port of the instance]
    #[arg(long, value_name = "PORT", requires = "probe")]
    check_port: Option<u16>,
    /// Probe over TLS; the members' machines must trust the certificate
    #[arg(long, requires = "probe")]
    check_tls: bool,
    /// Probe over TLS, and expect this name in the certificate [default: the address]
    #[arg(long, value_name = "NAME", requires = "probe")]
    check_server_name: Option<String>,
    /// Probe over TLS, and accept any certificate
    #[arg(long, requires = "probe")]
    check_skip_verify: bool,
    /// Probe this often [default: 10s]
    #[arg(long, value_parser = duration, value_name = "DURATION", requires = "probe")]
    interval: Option<Duration>,
    /// Time limit of a probe [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION", requires = "probe")]
    timeout: Option<Duration>,
    /// Make it critical after this many failures in a row [default: 3]
    #[arg(long, requires = "probe")]
    failures: Option<u32>,
    /// Make it passing again after this many successes in a row [default: 1]
    #[arg(long, requires = "probe")]
    successes: Option<u32>,
    /// Remove it after it was critical for this long
    #[arg(long, value_parser = duration, value_name = "DURATION", default_value = "10m")]
    deregister_after: Duration,
    /// Replace the registration with this token, even that of another owner
    #[arg(long, value_name = "TOKEN", default_value = "0", hide_default_value = true)]
    replace: u64,
}

#[derive(Debug, Args)]
pub(crate) struct InstanceFilter {
    service: String,
    /// Only instances with this tag; repeatable, then they need all tags
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Only instances with this health; repeatable
    #[arg(long, value_parser = health(), conflicts_with = "all")]
    health: Vec<Health>,
    /// Show instances of any health
    #[arg(long, short)]
    all: bool,
}

fn health() -> impl TypedValueParser<Value = Health> {
    one_of([
        ("passing", "it can be called", Health::Passing),
        ("warning", "it can be called, but has a problem", Health::Warning),
        ("critical", "it cannot be called", Health::Critical),
        ("draining", "it gets no new callers", Health::Draining),
    ])
}

/// Runs a subcommand of `tenure service`.
pub(crate) async fn run(common: &CommonArgs, command: ServiceCommand) -> CommandResult {
    let client = common.client()?;
    let registry = client.registry();
    match command {
        ServiceCommand::List(LimitArg { limit }) => {
            let headings = "SERVICE, PASSING, WARNING, CRITICAL, DRAINING, GUARD";
            list!(client, ServiceListRequest {} => services, limit, headings, |entry| {
                            let guard = match (entry.guard_percent, entry.guarded) {
                                (0, _) => "-".to_owned(),
                                (percent, false) => format!("{percent}%"),
                                (percent, true) => format!("{percent}%, ON"),
                            };
            row![entry.service, entry.passing, entry.warning, entry.critical, entry.draining, guard]
                        })
        }
        ServiceCommand::Get { filter, stale } => show_instances(&registry, filter, stale).await,
        ServiceCommand::Watch(filter) => {
            if filter.is_default() && output_format() == OutputFormat::Table {
                err!("note: critical and draining instances are left out; --all includes them");
            }
            watch(&common.retrying_client()?.registry(), &filter).await
        }
        ServiceCommand::Drain { service, instance, undo } => {
            let request = v1::ServiceDrainRequest {
                service,
                instance: instance.clone(),
                undo,
                ..Default::default()
            };
            client.change(request).await?;
            let state = if undo { "no longer draining" } else { "draining" };
            show::<v1::ServiceDrainReply>(&instance, || out!("instance `{instance}` is {state}"))
        }
        ServiceCommand::Guard { service, percent } => {
            let request =
                v1::ServiceGuardRequest { service: service.clone(), percent, ..Default::default() };
            client.change(request).await?;
            show::<v1::ServiceGuardReply>(service, || {
                out!("the guard is {}", if percent == 0 { "off" } else { "on" })
            })
        }
        ServiceCommand::Delete { service, instance } => delete(&client, &service, instance).await,
        ServiceCommand::Run { service, instance, address, spec, command } => {
            let address = address.map_or_else(|| default_address(&common.endpoints), Ok)?;
            let instance = instance.unwrap_or_else(|| format!("{}:{}", hostname(), spec.port));
            register_and_run(common, &client, &service, &instance, &address, &spec, &command).await
        }
    }
}

/// Prints the matching instances, with a note if the default filter hides some.
async fn show_instances(registry: &Registry, filter: InstanceFilter, stale: bool) -> CommandResult {
    let found = filter
        .find(registry, stale)
        .await
        .map_err(|error| service_failure(&filter.service, error))?;
    let names: Vec<&str> = found.instances.iter().map(|entry| entry.instance.as_str()).collect();
    let exit_code = list_names::<v1::ServiceGetReply>(&names, || print_instances(&found))?;

    if filter.is_default() {
        let all =
            InstanceFilter { all: true, ..filter }.find(registry, stale).await?.instances.len();
        if all > names.len() {
            err!(
                "note: {} of {all} instances are critical or draining; --all includes them",
                all - names.len()
            );
        }
    }
    Ok(exit_code)
}

/// Loopback is only right if the callers run on this machine too, and so does the cluster.
fn default_address(endpoints: &[String]) -> Result<String, Failure> {
    let Some(remote) = endpoints.iter().find(|endpoint| !is_loopback(endpoint.trim())) else {
        return Ok("127.0.0.1".to_owned());
    };

    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let own = interfaces.iter().filter(|it| !it.is_loopback() && !it.is_link_local());
    let own = own.map(if_addrs::Interface::ip).min_by_key(|ip| ip.is_ipv6());
    let suggestion = own.map_or_else(hostname, |ip| ip.to_string());

    let problem = format!(
        "--address is needed, because the endpoint {remote} is not on loopback, so callers on \
         other machines would get 127.0.0.1"
    );
    Err(Failure::usage(problem).hint(format!(
        "name the address at which callers reach it, such as --address {suggestion}"
    )))
}

/// Runs `tenure service run`: registers an instance for as long as the command runs. During an
/// outage, the command starts without waiting for the registration.
async fn register_and_run(
    common: &CommonArgs,
    client: &Client,
    service: &str,
    instance: &str,
    address: &str,
    spec: &InstanceArgs,
    command: &[OsString],
) -> CommandResult {
    let registry = client.registry();
    let check = spec.check();
    supervise::client_log::print();

    // A missing port is allowed, because the address may be complete without one. But
    // usually the user forgot `--port`, so warn.
    if spec.port == 0 {
        err!("warning: callers get `{address}` without a port: set --port");
    }

    let register = async || {
        let register = registry.register(service, instance, address, spec.port);
        spec.describe(register.with(check.clone(), RegisterInstance::check)).await
    };
    let mut signals = Signals::catch()?;
    let registration = match register().await {
        Err(error) if client.is_outage(&error) => {
            err!(
                "warning: {error}; the command starts, and is registered as soon as a \
                 server responds"
            );
            None
        }
        registration => Some(registration.map_err(|error| service_failure(service, error))?),
    };

    // Check for a signal only after the response. Otherwise, the instance could be
    // registered and never removed.
    if let Err(stopped) = signals.or_terminate(std::future::ready(())).await {
        if let Some(registration) = registration {
            let _ = timeout(common.scale_timeout(RELEASE_TIMEOUT), spawn_deregister(registration))
                .await;
        }
        return Err(stopped);
    }

    let command = supervise::Command::new(common, command)
        .env("TENURE_SERVICE", service)
        .env("TENURE_INSTANCE", instance);
    let (token, issuer) = supervise::Grant::Instance.variables();
    let command = match &registration {
        Some(registration) => {
            command.token(supervise::Grant::Instance, registration.token(), client)
        }
        // Clear the token environment variables, so that the command does not inherit the
        // token of an outer `service run`.
        None => command.env(token, "").env(issuer, ""),
    };
    let ended = run_registered(common, client, registration, register, command, &mut signals).await;

    if let Some(reason) = supervise::crash::reason(&ended) {
        let crash = v1::CrashReportRequest {
            kind: "service".to_owned(),
            name: service.to_owned(),
            process: instance.to_owned(),
            reason,
            ..Default::default()
        };
        supervise::crash::report(common, client, crash).await;
    }
    ended?.exit_result()
}

async fn delete(client: &Client, service: &str, instance: Option<String>) -> CommandResult {
    let mut existed = false;
    let instances = match instance {
        Some(instance) => vec![instance],
        None => {
            let request = v1::ServiceGetRequest {
                service: service.to_owned(),
                all: true,
                ..Default::default()
            };
            let found = client.read(request).await?;
            // Turn off the mass-failure guard (`tenure service guard`), which would keep the
            // service listed even without instances.
            if found.guard_percent > 0 {
                client
                    .change(v1::ServiceGuardRequest {
                        service: service.to_owned(),
                        ..Default::default()
                    })
                    .await?;
                existed = true;
            }
            existed |= dismiss_crash(client, service).await?;
            found.instances.into_iter().map(|entry| entry.instance).collect()
        }
    };

    for instance in instances {
        let request = v1::ServiceDeregisterRequest {
            service: service.to_owned(),
            instance,
            ..Default::default()
        };
        existed |= client.change(request).await?.deregistered;
    }
    show::<v1::ServiceDeregisterReply>(service, || print_deleted(existed))
}

/// Returns whether the service had crashed. Cluster version 1 knows no crashes, and refuses.
async fn dismiss_crash(client: &Client, service: &str) -> Result<bool, Error> {
    let request = v1::CrashDismissRequest {
        kind: "service".to_owned(),
        name: service.to_owned(),
        ..Default::default()
    };
    match client.change(request).await {
        Err(error @ Error::Refused(_)) if error.code() == Some(Code::Denied) => Err(error),
        reply => Ok(reply.is_ok_and(|reply| reply.dismissed)),
    }
}

/// Converts a client error, with a hint if the instance is registered by another owner.
fn service_failure(service: &str, error: Error) -> Failure {
    let hint = match error.code() {
        Some(Code::Held) => {
            "choose another --instance, or replace the other one with --replace TOKEN".to_owned()
        }
        Some(Code::Fenced) => {
            format!(
                "`{} service get --all {}` shows the current registration",
                command_prefix(),
                operands([service])
            )
        }
        _ => return error.into(),
    };
    Failure::from(error).hint(hint)
}

impl InstanceFilter {
    /// Whether no health filter was given, in which case only callable instances are listed.
    fn is_default(&self) -> bool {
        !self.all && self.health.is_empty()
    }

    async fn find(&self, registry: &Registry, stale: bool) -> Result<ServiceInstances, Error> {
        let finding = registry.find(&self.service).with(&self.tags, |query, tag| query.tag(tag));
        let finding = finding.with(&self.health, |query, health| query.health(*health));
        finding.set_if(self.all, FindInstances::all).set_if(stale, FindInstances::stale).await
    }
}

impl InstanceArgs {
    fn check(&self) -> Option<ServiceCheck> {
        let check =
            self.http.as_ref().map(ServiceCheck::http).or_else(|| self.tcp.then(ServiceCheck::tcp));
        let check = check.or_else(|| self.grpc.as_ref().map(ServiceCheck::grpc))?;
        let check = check
            .with(self.check_port, ServiceCheck::port)
            .set_if(self.check_tls, ServiceCheck::tls)
            .with(self.check_server_name.as_ref(), ServiceCheck::tls_server_name)
            .set_if(self.check_skip_verify, ServiceCheck::tls_skip_verify)
            .with(self.interval, ServiceCheck::interval)
            .with(self.timeout, ServiceCheck::timeout)
            .with(self.failures, ServiceCheck::failures_before_critical)
            .with(self.successes, ServiceCheck::success_before_passing);
        Some(check)
    }

    fn describe<'a>(&self, register: RegisterInstance<'a>) -> RegisterInstance<'a> {
        register
            .with(&self.tags, |register, tag| register.tag(tag))
            .with(&self.meta, |register, (name, value)| register.meta(name, value))
            .weight(self.weight)
            .deregister_critical_after(self.deregister_after)
            .set_if(self.replace > 0, |register| register.replace(self.replace))
    }
}

async fn watch(registry: &Registry, filter: &InstanceFilter) -> CommandResult {
    let follow = || async {
        let following =
            registry.follow(&filter.service).with(&filter.tags, |query, tag| query.tag(tag));
        let following = following.with(&filter.health, |query, health| query.health(*health));
        following.set_if(filter.all, FollowInstances::all).await
    };
    let mut cache = open_with_retries(follow).await?;
    loop {
        if output_format() != OutputFormat::Table {
            // Machine-readable formats print a complete response, so query the service again.
            open_with_retries(|| filter.find(registry, false)).await?;
        }
        show_change(&filter.service, take_response::<v1::ServiceGetReply>, || {
            print_instances(&cache.get())
        })?;
        cache.changed().await;
        if output_format() == OutputFormat::Table {
            out!();
        }
    }
}

/// Runs a command, and keeps its instance registered. If the instance is not registered yet because
/// no server has responded, `register` is retried.
async fn run_registered(
    common: &CommonArgs,
    client: &Client,
    mut registration: Option<Registration>,
    register: impl AsyncFn() -> Result<Registration, Error>,
    command: supervise::Command,
    signals: &mut Signals,
) -> Result<CommandExit, Failure> {
    let mut running = std::pin::pin!(command.run());
    let is_in_flight = Cell::new(false);
    let mut register = std::pin::pin!(register_later(client, register, &is_in_flight));
    let mut must_register = registration.is_none();
    let mut deregistration = None;
    let mut was_replaced = false;

    let ended = loop {
        tokio::select! {
            biased;
            ended = &mut running => break ended,
            signal = signals.next() => {
                supervise::forward_signal(signal);
                // Deregister concurrently with stopping the command, so that an unresponsive server
                // cannot delay the stop.
                if [Signal::TERM, Signal::INT, Signal::QUIT].contains(&signal) {
                    must_register = false;
                    deregistration = deregistration.or(registration.take().map(spawn_deregister));
                }
            }
            result = &mut register, if must_register => {
                must_register = false;
                match result {
                    Ok(new) => {
                        let message = format!("registered instance `{}`", new.instance());
                        supervise::print_nonblocking(message);
                        registration = Some(new);
                    }
                    Err(error) => {
                        let warning = format!("warning: the command is not registered: {error}");
                        supervise::print_nonblocking(warning);
                    }
                }
            }
            // The registration stays, because it returns if the other process ends.
            () = replaced(registration.as_ref()), if !was_replaced => {
                was_replaced = true;
                if let Some(old) = &registration {
                    describe_replacement(&client.registry(), old).await;
                }
            }
        }
    };

    // The command has ended, so remove its instance, within a time limit.
    let removal = async {
        // Wait for a registration request that is in flight, because the server may already have
        // applied it. If that request fails, do not wait for the retry.
        let response = |cx: &mut Context<'_>| match register.as_mut().poll(cx) {
            Poll::Pending if is_in_flight.get() => Poll::Pending,
            Poll::Pending => Poll::Ready(None),
            Poll::Ready(done) => Poll::Ready(done.ok()),
        };
        if is_in_flight.get() {
            registration = std::future::poll_fn(response).await;
        }
        if let Some(deregistration) = deregistration.or(registration.map(spawn_deregister)) {
            let _ = deregistration.await;
        }
    };
    if timeout(common.scale_timeout(RELEASE_TIMEOUT), removal).await.is_err() {
        err!(
            "warning: the registration was not removed (no response); it stays until its check \
             fails or its TTL expires"
        );
    }
    ended
}

/// Registers as soon as a server responds. `is_in_flight` is true while a request is outstanding.
async fn register_later(
    client: &Client,
    register: impl AsyncFn() -> Result<Registration, Error>,
    is_in_flight: &Cell<bool>,
) -> Result<Registration, Error> {
    loop {
        sleep(REGISTER_EVERY).await;
        is_in_flight.set(true);
        let result = register().await;
        is_in_flight.set(false);
        match result {
            Err(error) if client.is_outage(&error) => {}
            done => return done,
        }
    }
}

/// Waits until another registration has replaced this process's instance.
async fn replaced(registration: Option<&Registration>) {
    match registration {
        Some(registration) => registration.replaced().await,
        None => std::future::pending().await,
    }
}

/// Says where the instance is now. The client has already warned that it was replaced.
async fn describe_replacement(registry: &Registry, registration: &Registration) {
    let found = registry.find(registration.service()).all().await.unwrap_or_default();
    if let Some(other) = found.instances.iter().find(|one| one.instance == registration.instance())
    {
        let address = other.authority();
        let note = format!("note: callers now get host `{}`, at {address}", other.host);
        supervise::print_nonblocking(note);
    }
}

fn spawn_deregister(registration: Registration) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        if let Err(error) = registration.deregister().await {
            err!(
                "warning: the registration was not removed ({error}); it stays until its check \
                 fails or its TTL expires"
            );
        }
    })
}

fn print_instances(found: &ServiceInstances) {
    let rows = found.instances.iter().map(|entry| {
        let health = entry.health.as_str_name().trim_start_matches("HEALTH_").to_lowercase();
        let health = health + if entry.kept_by_guard { ", kept" } else { "" };
        let health = health + if entry.drained { ", drained" } else { "" };
        row![
            entry.instance,
            entry.authority(),
            health,
            entry.weight,
            entry.tags.join(","),
            entry.token,
            entry.reason
        ]
    });
    print_table("INSTANCE, ADDRESS, HEALTH, WEIGHT, TAGS, TOKEN, REASON", rows);
    if found.guarded {
        out!("the guard is active: too many instances are critical, so they stay in the list");
    }
}
