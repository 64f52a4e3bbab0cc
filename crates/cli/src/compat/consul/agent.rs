//! `tenure agent`: serves Consul's API and DNS to the programs of one machine.
//!
//! The agent is stateless: it forwards every request to a member, together with the name of this
//! node. It also renews the node's session, and runs the probes for the node's checks.
//!
//! Connections, requests and responses are charged to a memory budget, as at a member. A response
//! is read completely before it is passed on, because all clients share one connection to the
//! member: an unread response would block the others, and the renewals too.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderName};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tenure_api_consul::dns::{DnsListener, Transport};
use tenure_api_consul::{BODY_MAX, SNAPSHOT_MAX};
use tenure_client::units::{bytes, duration};
use tenure_http::body::{Body, full, plain, read_whole};
use tenure_http::origin_check::OriginCheck;
use tenure_machine::consul::CheckResult;
use tenure_runtime::advertise::{listen, resolve, source_for};
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryBudget, MemoryUse};
use tenure_runtime::limits::probe_targets::{ClusterPorts, NEVER_PROBED, PROBE_HEADER};
use tenure_runtime::listener::configure_socket;
use tenure_runtime::strip_scheme;
use tenure_runtime::tasks::checks::{ConsulCheck, Scheduler};
use tenure_wire::tenure::v1::Health;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::members::{MemberPool, percent_encode};
use crate::commands::serve;
use crate::common::{hostname, parse_pair};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure};

/// How often the agent renews the node's session, which lasts 20 s.
const RENEW_EVERY: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(250);
/// The read buffer of a connection, which must hold the headers of a request.
const CONNECTION_BYTES: usize = 32 << 10;
/// Limits on the pause between requests, and on the duration of a request.
const IDLE: Duration = Duration::from_secs(600);
const BODY_TIME: Duration = Duration::from_secs(30);
/// How long a client may leave a response unread, which keeps its memory.
const UNREAD_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tenure agent --join n0.internal:2379
  tenure agent --join n0:2379 --user agent --password-file /etc/tenure/agent

A request without a token has the permissions of the agent's user. See docs/consul.md.")]
pub(crate) struct AgentArgs {
    /// Members to connect to, comma separated; they name the others
    #[arg(long, env = "TENURE_AGENT_JOIN", required = true, value_delimiter = ',', value_name = "HOST:PORT,...")]
    pub(super) join: Vec<String>,
    /// Name of this node in the catalog [default: the name of this machine]
    #[arg(long, env = "TENURE_AGENT_NAME")]
    pub(super) name: Option<String>,
    /// Address at which other machines reach this one [default: its address towards the members]
    #[arg(long, env = "TENURE_AGENT_ADVERTISE", value_name = "IP")]
    pub(super) advertise: Option<IpAddr>,
    /// Loopback address for clients of Consul
    #[arg(long, env = "TENURE_CONSUL", default_value = "127.0.0.1:8500", value_name = "HOST:PORT")]
    pub(super) consul: String,
    /// Address for DNS, over UDP and TCP
    #[arg(long, env = "TENURE_DNS", default_value = "127.0.0.1:8600", value_name = "HOST:PORT")]
    pub(super) dns: Option<String>,
    /// Metadata of this node; repeatable
    #[arg(long, value_parser = parse_pair, value_name = "KEY=VALUE")]
    pub(super) node_meta: Vec<(String, String)>,
    /// Remove this node and its services when the agent has been gone for this long
    #[arg(long, default_value = "1h", value_parser = duration, value_name = "DURATION")]
    pub(super) deregister_after: Duration,
    /// Most memory for connections, requests and responses
    #[arg(long, env = "TENURE_MEMORY_BUFFER_LIMIT", default_value = "512MiB", value_parser = bytes, value_name = "SIZE")]
    pub(super) memory_buffer_limit: u64,
}

struct Agent {
    members: MemberPool,
    /// The agent's ports for Consul clients and for DNS.
    own_ports: [u16; 2],
    cluster_ports: Arc<ClusterPorts>,
    /// `Ok` once the node is registered. Until then, the reason why registration has not succeeded.
    attached: watch::Sender<Result<(), String>>,
}

pub(crate) async fn run(common: &CommonArgs, args: AgentArgs) -> CommandResult {
    serve::prepare_system()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let name = args.name.clone().unwrap_or_else(hostname);
    let members = MemberPool::new(common, &args.join, &name)?;
    let listener =
        resolve(&args.consul).and_then(|address| listen(address, "--consul")).map_err(serve::start_failure)?;
    let address = listener.local_addr()?;
    if !address.ip().is_loopback() {
        return Err(Failure::usage(format!("--consul {address} is not a loopback address"))
            .hint("an agent serves its own machine only; other machines run their own, or use a member"));
    }
    let dns = match &args.dns {
        Some(address) => Some(DnsListener::bind(address).await.map_err(serve::start_failure)?),
        None => None,
    };
    let and_dns = dns.as_ref().map(|dns| format!(", and DNS is served on {}", dns.address)).unwrap_or_default();
    err!("node {name}: clients of Consul connect to {address}{and_dns}");
    let own_ports = [address.port(), dns.as_ref().map_or(0, |dns| dns.address.port())];
    let attached = watch::Sender::new(Err("it has just started".to_owned()));
    let agent = Arc::new(Agent { members, own_ports, cluster_ports: ClusterPorts::new(own_ports.into()), attached });
    let resolver = agent.clone();
    let dns = dns.map(|dns| {
        dns.serve(Arc::new(move |question, transport| {
            let (agent, number) =
                (resolver.clone(), Transport::ALL.iter().position(|it| *it == transport).unwrap_or(0));
            Box::pin(async move {
                agent.members.call(Method::PUT, &format!("/v1/tenure/dns?transport={number}"), question).await.ok()
            })
        }))
    });
    tokio::select! {
        () = agent.keep_node_registered(&name, &args) => {}
        () = agent.run_probes(&name) => {}
        () = agent.accept(listener, MemoryBudget::new(args.memory_buffer_limit as usize)) => {}
        Some(()) = async { dns?.await; Some(()) } => {}
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    // Do not deregister. The node remains until its session expires, so restarting the agent has no
    // effect.
    Ok(ExitCode::SUCCESS)
}

impl Agent {
    async fn keep_node_registered(&self, name: &str, args: &AgentArgs) {
        let (mut address, mut last) = (args.advertise, None);
        loop {
            let result = self.attach(name, &mut address, args).await;
            if last.replace(result.is_ok()) != Some(result.is_ok()) {
                match &result {
                    Ok(()) => err!("node {name} is registered"),
                    Err(reason) => err!("warning: node {name} cannot be registered, still trying: {reason}"),
                }
            }
            let pause = if result.is_ok() { RENEW_EVERY } else { RETRY };
            self.attached.send_if_modified(|known| known.is_err() && std::mem::replace(known, result) != *known);
            sleep(pause).await;
        }
    }

    async fn attach(&self, name: &str, address: &mut Option<IpAddr>, args: &AgentArgs) -> Result<(), String> {
        for member in args.join.iter().map(|member| strip_scheme(member)) {
            if address.is_none() {
                let found: Option<SocketAddr> =
                    tokio::net::lookup_host(member).await.ok().and_then(|mut all| all.next());
                *address = found.and_then(|member| source_for(member.ip()).ok());
            }
        }
        let address = address.ok_or("this machine has no route to any member of --join")?;
        let meta: BTreeMap<_, _> = args.node_meta.iter().cloned().collect();
        let node = json!({
            "Node": name, "Address": address, "Meta": meta, "LeaveAfterMs": args.deregister_after.as_millis() as u64,
            "ConsulPort": self.own_ports[0], "DnsPort": self.own_ports[1],
        });
        let mut cluster = self.members.json(Method::PUT, "/v1/tenure/attach", &node).await?;
        self.cluster_ports.update(serde_json::from_value(cluster["Ports"].take()).map_err(|error| error.to_string())?);
        // Skip the loopback addresses of remote members: here they would reach some other local
        // program.
        let is_reachable = |url: &&str| address.is_loopback() || !tenure_replica::is_loopback(strip_scheme(url));
        let urls = cluster["Members"].as_array().into_iter().flatten().filter_map(Value::as_str).filter(is_reachable);
        urls.for_each(|url| drop(self.members.add(url)));
        Ok(())
    }

    /// Watches this node's checks and runs their probes. The probes keep running while no member
    /// responds.
    async fn run_probes(self: &Arc<Self>, node: &str) {
        // Until then, the agent does not know which ports it must not probe.
        drop(self.attached.subscribe().wait_for(Result::is_ok).await);
        let reporter = self.clone();
        let mut scheduler = Scheduler::of_agent(
            self.cluster_ports.clone(),
            Box::new(move |ConsulCheck { id, token, .. }, result| {
                let (agent, path) = (reporter.clone(), format!("/v1/tenure/probed/{}", percent_encode(id)));
                let report = json!({"Token": token, "Status": result.status as i32, "Output": result.output});
                Box::pin(async move { drop(agent.members.json(Method::PUT, &path, &report).await) })
            }),
        );
        let mut index = String::new();
        loop {
            match self.checks(node, &mut index).await {
                Some(checks) => scheduler.update(checks),
                None => sleep(RETRY).await,
            }
        }
    }

    /// Waits until the checks differ from those at `index`.
    async fn checks(&self, node: &str, index: &mut String) -> Option<Vec<ConsulCheck>> {
        let path = format!("/v1/tenure/probes?index={index}");
        let (head, body) =
            self.members.send((&Method::GET, &path), Default::default(), Default::default()).await.ok()?.into_parts();
        let checks: Vec<Value> = serde_json::from_slice(&body.collect().await.ok()?.to_bytes()).ok()?;
        head.headers.get("x-consul-index")?.to_str().ok()?.clone_into(index);
        let read = |check: &Value| {
            let text = |name: &str| check[name].as_str().map(Box::from);
            let result = CheckResult {
                status: Health::try_from(check["Status"].as_i64()? as i32).ok()?,
                output: text("Output")?,
            };
            Some(ConsulCheck {
                node: node.into(),
                id: text("ID")?,
                service: text("Service")?,
                token: check["Token"].as_u64()?,
                result,
                details: text("Details")?,
            })
        };
        checks.iter().map(read).collect()
    }

    async fn accept(self: &Arc<Self>, listener: TcpListener, memory: Arc<MemoryBudget>) {
        loop {
            let budget = memory.connection_budget();
            // Without memory, new connections wait in the kernel's queue.
            let Ok(permit) = budget.reserve(MemoryUse::Request, CONNECTION_BYTES) else {
                sleep(RETRY).await;
                continue;
            };
            let Ok((stream, _)) = listener.accept().await else {
                sleep(RETRY).await;
                continue;
            };
            configure_socket(&stream, UNREAD_TIME);
            let agent = self.clone();
            let service = hyper::service::service_fn(move |request| {
                let (agent, budget) = (agent.clone(), budget.clone());
                async move {
                    let response = agent.forward(request, &budget).await;
                    Ok::<_, Infallible>(response.unwrap_or_else(|(status, reason)| plain(status, reason)))
                }
            });
            let mut http = hyper::server::conn::http1::Builder::new();
            http.title_case_headers(true).max_buf_size(CONNECTION_BYTES);
            let connection =
                http.timer(TokioTimer::new()).header_read_timeout(IDLE).serve_connection(TokioIo::new(stream), service);
            tokio::spawn(async move { drop((connection.await, permit)) });
        }
    }

    async fn forward(
        &self,
        request: Request<Incoming>,
        budget: &Arc<ConnectionBudget>,
    ) -> Result<Response<Body>, (StatusCode, String)> {
        let failed = |reason| (StatusCode::INTERNAL_SERVER_ERROR, reason);
        OriginCheck::default().check(&request).map_err(|reason| (StatusCode::FORBIDDEN, reason))?;
        if request.headers().contains_key(PROBE_HEADER) {
            return Err((StatusCode::FORBIDDEN, NEVER_PROBED.to_owned()));
        }
        let (head, body) = request.into_parts();
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        if path.starts_with("/v1/tenure/") {
            return Err((StatusCode::NOT_FOUND, "Invalid URL path: it is for the agent itself".to_owned()));
        }
        let max = if head.uri.path() == "/v1/snapshot" { SNAPSHOT_MAX } else { BODY_MAX };
        let body = timeout(BODY_TIME, buffer(body.map_err(Into::into).boxed_unsync(), max, budget)).await;
        let body = body.map_err(|_| (StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time".to_owned()))??;
        let mut attached = self.attached.subscribe();
        let _ = timeout(RENEW_EVERY, async { drop(attached.wait_for(Result::is_ok).await) }).await;
        attached.borrow().clone().map_err(|reason| failed(format!("this agent has not joined yet: {reason}")))?;
        let names = [HeaderName::from_static("x-consul-token"), AUTHORIZATION];
        let headers =
            names.into_iter().filter_map(|name| Some((name.clone(), head.headers.get(name)?.clone()))).collect();
        let (response, body) =
            self.members.send((&head.method, path), headers, body).await.map_err(failed)?.into_parts();
        let body = buffer(body.map_err(Into::into).boxed_unsync(), usize::MAX, budget).await;
        let outcome = if head.method.is_safe() { "" } else { "the request may have taken effect, but " };
        let body =
            body.map_err(|(_, reason)| failed(format!("{outcome}the agent cannot pass on the response: {reason}")))?;
        Ok(Response::from_parts(response, full(body)))
    }
}

/// Reads a body of at most `max` bytes. It stays charged to `budget` until it is dropped.
async fn buffer(body: Body, max: usize, budget: &Arc<ConnectionBudget>) -> Result<Bytes, (StatusCode, String)> {
    let mut permit = None;
    let read = read_whole(body, max, budget, &mut permit).await;
    let read = read.map_err(|status| (StatusCode::INTERNAL_SERVER_ERROR, status.message))?;
    let read =
        read.map_err(|_| (StatusCode::PAYLOAD_TOO_LARGE, format!("Request body too large, max size: {max} bytes")))?;
    Ok(match permit {
        Some(permit) => permit.attach(read),
        None => read,
    })
}
