//! DNS for the domain `consul`: the addresses of nodes, and of instances that are not critical.
//!
//! | Name | Records |
//! |---|---|
//! | `[TAG.]NAME.service[.DC].consul`, `_NAME._TAG.service[.DC].consul` | A, AAAA, SRV |
//! | `NODE.node[.DC].consul`, `HEX.addr[.DC].consul` | A, AAAA |
//!
//! Responses come from this member's local state, so DNS keeps working during an election. All TTLs
//! are zero, including the negative caching TTL.
//!
//! A lookup copies only as many random instances as its response can hold.
//!
//! The source address of a datagram can be spoofed. To prevent amplification attacks, a public
//! address gets at most twice the size of its query, and must use TCP for more.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use simple_dns::rdata::{A, AAAA, CNAME, OPT, RData, SOA, SRV};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};
use tenure_machine::{Health, Kind, NamespaceId, v1};
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryUse};
use tenure_runtime::limits::request_budget::{LimitExceeded, RequestBudget};
use tenure_runtime::listener::{self, AcceptedConnection, Port, Protocol};
use tenure_runtime::{Consistency, Context, StartError, advertise};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::api::{ConsulApi, ConsulError};
use crate::call::{Call, HandlerResult, Payload};

const HEADER_BYTES: usize = 12;
const QUESTION_MAX: usize = 1 << 10;
/// The maximum size and (as in Consul) the maximum record count of a UDP response without EDNS.
const PLAIN_BYTES: usize = 512;
const PLAIN_RECORDS: usize = 3;
/// The maximum size of a UDP datagram, in bytes.
const DATAGRAM_MAX: usize = 65_000;
/// The size of the shortest record in a response, and the memory for building one, in bytes.
const RECORD_MIN: usize = 16;
const RECORD_MEMORY: usize = 1 << 10;
/// The maximum number of concurrent UDP queries.
const QUESTIONS_MAX: usize = 4_096;
const IDLE: Duration = Duration::from_secs(10);
/// When binding to port 0, how many TCP ports to try until the same port is also free for UDP.
const PORTS_MAX: usize = 100;

/// The transport over which a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    /// UDP from this machine or from a private network.
    PrivateUdp,
    PublicUdp,
}

impl Transport {
    pub const ALL: [Self; 3] = [Self::Tcp, Self::PrivateUdp, Self::PublicUdp];

    fn of_datagram(from: IpAddr) -> Self {
        let is_private = match from.to_canonical() {
            // The last range is 100.64.0.0/10, used for carrier-grade NAT and overlay networks.
            IpAddr::V4(ip) => {
                ip.is_loopback()
                    || ip.is_private()
                    || ip.is_link_local()
                    || ip.to_bits() >> 22 == 0x191
            }
            IpAddr::V6(ip) => {
                ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local()
            }
        };
        if is_private { Self::PrivateUdp } else { Self::PublicUdp }
    }
}

/// Resolves a well-formed query. `None` becomes SERVFAIL.
pub type Resolver =
    Arc<dyn Fn(Bytes, Transport) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// A UDP socket and a TCP listener on the same port.
pub struct DnsListener {
    udp: Arc<UdpSocket>,
    tcp: TcpListener,
    pub address: SocketAddr,
}

impl DnsListener {
    /// # Errors
    /// If the address is not valid or not free.
    pub async fn bind(address: &str) -> Result<Self, StartError> {
        Self::bind_with(advertise::resolve(address)?, UdpSocket::bind).await
    }

    /// Binds the same port for TCP and UDP. If the OS chooses the port, tries again until it finds
    /// one that is free for both.
    async fn bind_with<F: Future<Output = io::Result<UdpSocket>>>(
        wanted: SocketAddr,
        mut bind_udp: impl FnMut(SocketAddr) -> F,
    ) -> Result<Self, StartError> {
        const FLAG: &str = "--dns";

        // Rejected listeners stay open, so that the OS does not pick their ports again.
        let mut rejected = Vec::new();
        let (udp, tcp, address) = loop {
            let tcp = advertise::listen(wanted, FLAG)?;
            let address = tcp.local_addr().map_err(StartError::Thread)?;
            match bind_udp(address).await {
                Ok(udp) => break (udp, tcp, address),
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                    return Err(StartError::Listen { address, flag: FLAG, error });
                }
                Err(_) if wanted.port() == 0 && rejected.len() < PORTS_MAX => rejected.push(tcp),
                Err(_) => return Err(StartError::AddressInUse { address, flag: FLAG }),
            }
        };

        // The default receive buffer drops packets during bursts. The OS may grant less than
        // requested.
        let _ = socket2::SockRef::from(&udp).set_recv_buffer_size(4 << 20);
        Ok(Self { udp: Arc::new(udp), tcp, address })
    }

    /// Serves queries until this future is dropped. `port` has the limits for TCP connections.
    pub fn serve(self, port: Port, resolver: Resolver) -> BoxFuture<'static, ()> {
        let protocol = Arc::new(DnsOverTcp { port, resolver: resolver.clone() });
        let tcp = async move { listener::serve(&protocol, self.tcp, std::future::pending()).await };
        futures_util::future::join(serve_udp(self.udp, resolver), tcp).map(drop).boxed()
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, resolver: Resolver) {
    let permits = Arc::new(Semaphore::new(QUESTIONS_MAX));
    let mut buffer = [0; QUESTION_MAX];

    loop {
        let Ok((len, from)) = socket.recv_from(&mut buffer).await else { continue };
        // Under overload, drop the query: the client will retry.
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };

        let socket = socket.clone();
        let resolver = resolver.clone();
        let question = Bytes::copy_from_slice(&buffer[..len]);
        tokio::spawn(async move {
            if let Some(response) =
                resolve(&resolver, question, Transport::of_datagram(from.ip())).await
            {
                let _ = socket.send_to(&response, from).await;
            }
            drop(permit);
        });
    }
}

struct DnsOverTcp {
    port: Port,
    resolver: Resolver,
}

impl Protocol for DnsOverTcp {
    fn port(&self) -> &Port {
        &self.port
    }

    async fn serve(self: Arc<Self>, mut connection: AcceptedConnection) {
        while let Ok(Some(())) = timeout(IDLE, serve_one(&mut connection, &self.resolver)).await {}
    }
}

/// Serves one query on a TCP connection. `None` closes the connection.
async fn serve_one(connection: &mut AcceptedConnection, resolver: &Resolver) -> Option<()> {
    let stream = &mut connection.stream;
    let len = usize::from(stream.read_u16().await.ok()?);
    let mut question = (len <= QUESTION_MAX).then(|| vec![0; len])?;
    stream.read_exact(&mut question).await.ok()?;
    let call = connection.usage.call();
    let response = resolve(resolver, question.into(), Transport::Tcp).await?;
    // A client that does not read must neither keep its slot nor hold uncounted memory.
    drop(call);
    let _permit = connection.peer.budget.reserve(MemoryUse::Response, response.len()).ok()?;
    let len = u16::try_from(response.len()).ok()?.to_be_bytes();
    stream.write_all_buf(&mut bytes::Buf::chain(&len[..], response)).await.ok()
}

async fn resolve(resolver: &Resolver, message: Bytes, transport: Transport) -> Option<Bytes> {
    // Replying to a response could start a loop between two servers.
    let is_question = message.len() >= HEADER_BYTES && message[2] & 0x80 == 0;
    let mut failure = match is_question.then(|| parse(&message))? {
        Some(question) => match resolver(message.clone(), transport).await {
            Some(response) => return Some(response),
            None => reply_to(&question, RCODE::ServerFailure),
        },
        None => reply_to(&Packet::new_query(0), RCODE::FormatError),
    };
    failure.set_id(u16::from_be_bytes([message[0], message[1]]));
    failure.build_bytes_vec().ok().map(Into::into)
}

/// Accepts only one uncompressed question and an optional EDNS record. So untrusted input never
/// makes the parser follow a pointer or decode other record types.
fn parse(message: &[u8]) -> Option<Packet<'_>> {
    let [0, 1, 0, 0, 0, 0, 0, extras @ 0..=1] = *message.get(4..HEADER_BYTES)? else { return None };
    let mut at = HEADER_BYTES;
    while let len @ 1.. = usize::from(*message.get(at).filter(|len| **len < 64)?) {
        at += 1 + len;
    }
    // Skip the question's terminator, type and class. An EDNS record starts with an empty name and
    // type 41.
    let is_plain = extras == 0 || message.get(at + 5..at + 8)? == [0, 0, 41];
    is_plain.then(|| Packet::parse(message).ok())?
}

/// Parses any bytes, and encodes an empty reply to them.
pub(crate) fn fuzz(message: &[u8]) {
    parse(message).map(|parsed| encode_within(reply_to(&parsed, RCODE::NoError), PLAIN_BYTES));
}

fn reply_to<'a>(question: &Packet<'a>, code: RCODE) -> Packet<'a> {
    let mut reply = Packet::new_reply(question.id());
    reply.questions.clone_from(&question.questions);
    *reply.rcode_mut() = code;
    if question.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    *reply.opt_mut() = question.opt().map(|_| OPT {
        opt_codes: Vec::new(),
        udp_packet_size: 4_096,
        version: 0,
        flags: 0,
    });
    reply
}

// ---- Names ----

/// What a queried name in the `consul` domain refers to.
#[derive(Clone, Debug, PartialEq)]
enum LookupTarget {
    Service {
        name: String,
        tag: String,
    },
    Node(String),
    Address(IpAddr),
    /// The domain itself, or an empty non-terminal: the name exists, but has no address.
    Inner,
    Unknown,
}

/// Parses a queried name. `labels` must be lowercase and must not include the domain.
fn lookup_target(labels: &[&str], datacenter: &str) -> LookupTarget {
    // Strip the optional datacenter.
    let labels = match labels {
        [rest @ .., "service" | "node" | "addr", last] if *last == datacenter => {
            &labels[..=rest.len()]
        }
        [only] if *only == datacenter => &[],
        _ => labels,
    };

    match labels {
        // These names have no records, but names below them do.
        [] | ["service" | "node" | "addr"] => LookupTarget::Inner,
        [only, "service"] if only.starts_with('_') => LookupTarget::Inner,
        // RFC 2782's form, `_NAME._TAG`, in which `_tcp` means any tag.
        [name, tag, "service"] if name.starts_with('_') && tag.starts_with('_') => {
            LookupTarget::Service {
                name: name[1..].into(),
                tag: if *tag == "_tcp" { String::new() } else { tag[1..].into() },
            }
        }
        [tag @ .., name, "service"] => {
            LookupTarget::Service { name: (*name).into(), tag: tag.join(".") }
        }
        [name @ .., "node"] => LookupTarget::Node(name.join(".")),
        [hex, "addr"] => match (hex.len(), u128::from_str_radix(hex, 16)) {
            (8, Ok(bits)) => LookupTarget::Address(IpAddr::V4((bits as u32).into())),
            (32, Ok(bits)) => LookupTarget::Address(IpAddr::V6(bits.into())),
            _ => LookupTarget::Unknown,
        },
        _ => LookupTarget::Unknown,
    }
}

/// An address that a name resolves to.
#[derive(Default)]
struct ResolvedHost {
    /// An IP address, or the name of a host.
    address: String,
    /// The instance's node, if the instance uses that node's address.
    node: Option<Box<str>>,
    port: u16,
    weight: u16,
}

/// Chooses at most `max` random hosts for a name. Returns `None` if the name has no host at all,
/// not even for another type of record.
fn targets(
    view: &View<'_>,
    (lookup_target, kind): (&LookupTarget, QTYPE),
    max: usize,
    budget: &mut RequestBudget,
) -> Result<Option<Vec<ResolvedHost>>, LimitExceeded> {
    let View { machine, principal, .. } = view;
    let host_at =
        |address: &str| ResolvedHost { address: address.to_owned(), ..ResolvedHost::default() };
    let readable_node = |name: &str| {
        machine.catalog_node(name).filter(|node| machine.can_read_node(*principal, node))
    };

    let (name, tag) = match lookup_target {
        LookupTarget::Service { name, tag } => (name, tag),
        LookupTarget::Node(name) => {
            return Ok(readable_node(name).map(|node| vec![host_at(&node.spec.address)]));
        }
        LookupTarget::Address(address) => return Ok(Some(vec![host_at(&address.to_string())])),
        // A name such as `service.consul` exists, but has no records of its own.
        LookupTarget::Inner => return Ok(Some(Vec::new())),
        LookupTarget::Unknown => return Ok(None),
    };

    let mut specs = serving_instances(view, name, tag, budget)?;

    // Choose among them with a Fisher-Yates shuffle that stops when it has enough.
    let random = RandomState::new();
    let is_srv = kind == QTYPE::TYPE(TYPE::SRV);
    let mut chosen = Vec::new();
    let mut ips = HashSet::new();
    let mut alias = None;
    for at in 0..specs.len() {
        if chosen.len() == max {
            break;
        }
        budget.check_time()?;
        let other = at + random.hash_one(at) as usize % (specs.len() - at);
        specs.swap(at, other);
        let spec = specs[at];

        // An SRV query takes any host. An address query takes each IP of its family once, and notes
        // the first host name as an `alias` for a CNAME.
        let is_usable = match spec.address.parse::<IpAddr>() {
            Ok(_) if is_srv => true,
            Ok(ip) => {
                let is_new = ips.insert(ip);
                is_new && record(Name::new_unchecked(""), address_data(ip)).match_qtype(kind)
            }
            Err(_) if is_srv => is_host_name(&spec.address),
            Err(_) => {
                alias = alias.or_else(|| is_host_name(&spec.address).then_some(&spec.address));
                false
            }
        };
        if !is_usable {
            continue;
        }

        // An SRV record can name the instance's node, if both have the same address.
        let node = is_srv.then(|| readable_node(&spec.host)).flatten();
        let node = node
            .filter(|node| *node.spec.address == *spec.address)
            .map(|node| node.spec.name.clone());
        budget.charge(2 * size_of::<ResolvedHost>() + spec.address.len() + spec.host.len())?;
        chosen.push(ResolvedHost {
            node,
            port: spec.port as u16,
            weight: spec.weight as u16,
            ..host_at(&spec.address)
        });
    }

    // A CNAME cannot stand beside addresses, so a host name only counts if no instance has an IP.
    if ips.is_empty()
        && let Some(alias) = alias
    {
        chosen.push(host_at(alias));
    }
    Ok((!specs.is_empty()).then_some(chosen))
}

/// The instances of a service that have `tag` and can take requests. An empty tag matches all.
/// During a mass failure, a service may keep its critical instances listed (`is_kept`).
fn serving_instances<'a>(
    View { machine, principal, .. }: &'a View<'_>,
    name: &str,
    tag: &str,
    budget: &mut RequestBudget,
) -> Result<Vec<&'a v1::ServiceInstance>, LimitExceeded> {
    let spellings = machine.services_ignoring_case(name);
    let visible =
        spellings.iter().filter(|(name, _)| machine.can_list(*principal, Kind::Services, name));

    let mut specs = Vec::new();
    for (_, instance, is_kept) in
        visible.flat_map(|(name, _)| machine.instances(NamespaceId::DEFAULT, name))
    {
        budget.check_time()?;
        let is_serving =
            instance.drain.is_none() && (instance.checked != Health::Critical || is_kept);
        let has_tag = || instance.spec.tags.iter().any(|other| other.eq_ignore_ascii_case(tag));
        if is_serving && (tag.is_empty() || has_tag()) {
            specs.push(&*instance.spec);
        }
    }
    Ok(specs)
}

// ---- Responses ----

impl ConsulApi {
    /// Returns a resolver that reads with the member's permissions, because DNS queries carry no
    /// credentials. All its queries share `budget`.
    pub fn resolver(self: Arc<Self>, budget: Arc<ConnectionBudget>) -> Resolver {
        let context = Arc::new(Context { budget, ..self.context.clone().into_member() });
        Arc::new(move |message, transport| {
            self.metrics.dns_queries.add(1);
            let api = self.clone();
            let context = context.clone();
            async move { api.respond(&context, message, transport).await }.boxed()
        })
    }

    /// Answers one DNS query. Returns `None` to drop it: if it is malformed, or if this member
    /// cannot serve it now.
    async fn respond(
        &self,
        context: &Context,
        message: Bytes,
        transport: Transport,
    ) -> Option<Bytes> {
        let question = parse(&message)?;
        let (name, kind) = question.questions.first().map(|first| (&first.qname, first.qtype))?;
        let lower = name.to_string().to_ascii_lowercase();
        let labels: Vec<_> = lower.split('.').collect();

        let refusal = |code| reply_to(&question, code).build_bytes_vec().ok().map(Into::into);
        if question.opcode() != OPCODE::StandardQuery {
            return refusal(RCODE::NotImplemented);
        }
        let [labels @ .., "consul"] = &labels[..] else {
            return refusal(RCODE::Refused);
        };

        self.ensure_attached().await.ok()?;
        let lookup_target = lookup_target(labels, &self.datacenter);
        let is_srv =
            kind == QTYPE::TYPE(TYPE::SRV) && matches!(lookup_target, LookupTarget::Service { .. });
        let is_soa = kind == QTYPE::TYPE(TYPE::SOA) && labels.is_empty();

        // Look up one host more than fits, so that the response is marked as truncated. A plain
        // query is a datagram without EDNS.
        let limit = response_limit(&question, message.len(), transport);
        let is_plain = transport != Transport::Tcp && question.opt().is_none();
        let max = 1 + if is_plain { PLAIN_RECORDS } else { limit / RECORD_MIN };
        let connection = context.budget.clone();
        let find = move |view: &View<'_>| {
            let mut budget = RequestBudget::on_driver(&connection);
            targets(view, (&lookup_target, kind), max, &mut budget)
                .map(|targets| (targets, budget.into_permit()))
        };
        let (targets, _permit) =
            context.expensive_query(Consistency::Stale, find).await.ok()?.ok()?;

        // Each record has a copy of the queried name, with a pointer for each label.
        let record_bytes = RECORD_MEMORY + 32 * labels.len();
        let message = message.clone();
        let datacenter = self.datacenter.clone();

        // Build the response within the request's budget. That may happen on another thread, so the
        // closure parses its own handle of the message.
        let build = move |budget: &mut RequestBudget| {
            let question = parse(&message).expect("it was parsed before");
            let code = if targets.is_some() { RCODE::NoError } else { RCODE::NameError };
            let mut reply = reply_to(&question, code);
            reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);

            let name = &question.questions[0].qname;
            let targets = targets.as_deref().unwrap_or_default();
            budget.charge(record_bytes * targets.len())?;
            if is_srv {
                for target in targets {
                    add_service_record(&mut reply, name, target, &datacenter);
                }
            } else {
                add_addresses(&mut reply, name, kind, targets);
            }

            // An empty response carries the SOA record, which sets its caching time.
            if reply.answers.is_empty() {
                let section = if is_soa { &mut reply.answers } else { &mut reply.name_servers };
                section.push(authority());
            }
            if is_plain && reply.answers.len() > PLAIN_RECORDS {
                // For an address query, any three records are enough. An SRV client wants all
                // instances, so set the truncation flag to make it retry over TCP.
                if is_srv {
                    reply.set_flags(PacketFlag::TRUNCATION);
                }
                truncate_records(&mut reply, PLAIN_RECORDS);
            }

            let response = encode_within(reply, limit);
            budget.release(record_bytes * targets.len());
            budget.charge(response.as_ref().map_or(0, Bytes::len))?;
            Ok::<_, LimitExceeded>(response)
        };

        match context.compute(build).await.ok()? {
            (Some(response), Some(permit)) => Some(permit.attach(response)),
            (response, _) => response,
        }
    }
}

/// The most bytes that the response to a query of `query_len` bytes may have.
fn response_limit(query: &Packet<'_>, query_len: usize, transport: Transport) -> usize {
    let offered = query
        .opt()
        .map_or(0, |opt| usize::from(opt.udp_packet_size))
        .clamp(PLAIN_BYTES, DATAGRAM_MAX);
    match transport {
        Transport::Tcp => usize::from(u16::MAX),
        Transport::PrivateUdp => offered,
        Transport::PublicUdp => offered.min(2 * query_len),
    }
}

/// Adds an SRV record. Its target must be a host name, so an IP address gets a synthetic name in
/// the domain.
fn add_service_record<'a>(
    reply: &mut Packet<'a>,
    name: &Name<'a>,
    target: &ResolvedHost,
    datacenter: &str,
) {
    let ip = target.address.parse::<IpAddr>().ok();
    let of_node = target
        .node
        .as_ref()
        .and_then(|node| host_name(&format!("{node}.node.{datacenter}.consul")));
    let host = match ip {
        None => host_name(&target.address),
        Some(_) if of_node.is_some() => of_node,
        Some(IpAddr::V4(ip)) => {
            host_name(&format!("{:08x}.addr.{datacenter}.consul", ip.to_bits()))
        }
        Some(IpAddr::V6(ip)) => {
            host_name(&format!("{:032x}.addr.{datacenter}.consul", ip.to_bits()))
        }
    };

    let Some(host) = host else { return };
    let srv = SRV { priority: 1, weight: target.weight, port: target.port, target: host.clone() };
    reply.answers.push(record(name.clone(), RData::SRV(srv)));

    // Include the address, which saves the client a second query.
    if let Some(ip) = ip {
        reply.additional_records.push(record(host, address_data(ip)));
    }
}

/// Resolves a DNS query that `tenure agent` has forwarded.
pub(crate) async fn forwarded(call: &Call) -> HandlerResult {
    let transport = Transport::ALL.get(call.params.number("transport")?.unwrap_or(0) as usize);
    let transport = *transport.ok_or_else(|| ConsulError::bad_request("unknown transport"))?;
    let response = call.api.respond(&call.context, call.body.clone(), transport).await;
    Ok(call.respond(Payload::new(
        "application/dns-message",
        response.ok_or_else(|| ConsulError::internal("the question cannot be answered"))?,
    )))
}

/// Adds A and AAAA records. Falls back to a CNAME only if no target has an IP address, because a
/// CNAME cannot coexist with other records.
fn add_addresses<'a>(
    reply: &mut Packet<'a>,
    name: &Name<'a>,
    kind: QTYPE,
    targets: &[ResolvedHost],
) {
    let mut known = HashSet::new();
    let addresses = targets
        .iter()
        .filter_map(|target| target.address.parse::<IpAddr>().ok())
        .filter(|ip| known.insert(*ip));
    let records = addresses.map(|ip| record(name.clone(), address_data(ip)));
    reply.answers.extend(records.filter(|record| record.match_qtype(kind)));
    if known.is_empty() {
        let host = targets.iter().find_map(|target| host_name(&target.address));
        reply.answers.extend(host.map(|host| record(name.clone(), RData::CNAME(CNAME(host)))));
    }
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
    };
    let text = text.trim_end_matches('.');
    text.len() <= 253 && text.split('.').all(is_label)
}

fn host_name(text: &str) -> Option<Name<'static>> {
    is_host_name(text).then(|| Name::new_unchecked(text.trim_end_matches('.')).into_owned())
}

fn record<'a>(name: Name<'a>, data: RData<'a>) -> ResourceRecord<'a> {
    ResourceRecord::new(name, CLASS::IN, 0, data)
}

fn address_data(ip: IpAddr) -> RData<'static> {
    match ip {
        IpAddr::V4(ip) => RData::A(A { address: ip.to_bits() }),
        IpAddr::V6(ip) => RData::AAAA(AAAA { address: ip.to_bits() }),
    }
}

/// The SOA record of the domain. Its `minimum` field is the negative caching TTL.
fn authority() -> ResourceRecord<'static> {
    let mname = Name::new_unchecked("ns.consul");
    let rname = Name::new_unchecked("hostmaster.consul");
    let soa =
        SOA { mname, rname, serial: 1, refresh: 3_600, retry: 600, expire: 86_400, minimum: 0 };
    record(Name::new_unchecked("consul"), RData::SOA(soa))
}

/// Keeps the first `count` records of the answer section, and one additional address record for
/// each host that they name.
fn truncate_records(reply: &mut Packet<'_>, count: usize) {
    reply.answers.truncate(count);
    let hosts = reply.answers.iter().filter_map(|answer| match &answer.rdata {
        RData::SRV(srv) => Some(srv.target.to_string()),
        _ => None,
    });
    let mut hosts: HashSet<_> = hosts.collect();
    reply.additional_records.retain(|address| hosts.remove(&address.name.to_string()));
}

/// Encodes a reply in at most `limit` bytes. Additional records are dropped first. If records of
/// the answer section must be dropped too, the reply is marked as truncated.
fn encode_within(mut reply: Packet<'_>, limit: usize) -> Option<Bytes> {
    let mut count = reply.answers.len().min(limit / RECORD_MIN);
    loop {
        if count < reply.answers.len() {
            reply.set_flags(PacketFlag::TRUNCATION);
        }
        truncate_records(&mut reply, count);
        let bytes = reply.build_bytes_vec_compressed().ok()?;
        let Some(excess @ 1..) = bytes.len().checked_sub(limit) else { return Some(bytes.into()) };
        if !reply.additional_records.is_empty() {
            let kept = reply.additional_records.len().saturating_sub(excess.div_ceil(64));
            reply.additional_records.truncate(kept);
        } else if count > 0 {
            count -= (count * excess / bytes.len()).max(1);
        } else if reply.name_servers.pop().is_none() {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        let of = |name: &str| {
            let labels: Vec<_> = name.split('.').filter(|label| !label.is_empty()).collect();
            lookup_target(&labels, "dc1")
        };
        let service =
            |name: &str, tag: &str| LookupTarget::Service { name: name.into(), tag: tag.into() };
        assert_eq!(
            [of("web.service"), of("web.service.dc1"), of("_web._tcp.service")],
            [(); 3].map(|()| service("web", ""))
        );
        assert_eq!(
            [of("v1.2.web.service"), of("_web._v2.service.dc1")],
            [service("web", "v1.2"), service("web", "v2")]
        );
        assert_eq!(of("a.example.node.dc1"), LookupTarget::Node("a.example".into()));
        assert_eq!(of("0a000001.addr.dc1"), LookupTarget::Address([10, 0, 0, 1].into()));
        assert!(
            ["", "dc1", "service", "node.dc1", "_tcp.service"]
                .iter()
                .all(|name| of(name) == LookupTarget::Inner)
        );
        assert!(
            ["web.service.dc2", "web", "xyz.addr", "web.query"]
                .iter()
                .all(|name| of(name) == LookupTarget::Unknown)
        );
    }

    #[tokio::test]
    async fn port_zero_skips_numbers_that_are_taken_for_udp() {
        let mut taken = Vec::new();
        let bind_udp = |address| {
            if taken.len() < 3 {
                // This bind fails only if another process has the UDP port. Either way the port is
                // occupied, as the test requires.
                taken.push((address, std::net::UdpSocket::bind(address)));
            }
            UdpSocket::bind(address)
        };
        let port = DnsListener::bind_with(([127, 0, 0, 1], 0).into(), bind_udp).await.unwrap();
        assert!(taken.iter().all(|(address, socket)| socket.is_err() || *address != port.address));
        assert_eq!(
            [port.udp.local_addr().unwrap(), port.tcp.local_addr().unwrap()],
            [port.address; 2]
        );
    }

    /// A panic in the parser would crash the member.
    #[test]
    fn mutated_queries_never_panic_the_parser() {
        let question = b"\0\x07\x01\0\0\x01\0\0\0\0\0\x01\x03web\x06consul\0\0\x21\0\x01\0\0\x29\x10\0\0\0\0\0\0\x06\0\x0a\0\x02ab";
        assert!(parse(question).is_some());
        for (at, byte) in (0..question.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut changed = question.to_vec();
            changed[at] = byte;
            [&changed[..], &changed[..=at]].into_iter().for_each(fuzz);
        }
    }
}
