//! What Consul's clients share: keys, sessions, the catalog and events, the operations on them, and
//! their replies.
//!
//! Fields that no rule reads are kept as the JSON text that the API has checked.

use std::sync::Arc;

use tenure_wire::tenure::v1::Health;

use crate::entry::coded::{coded_enum, coded_struct};
use crate::types::*;

/// The check that passes while the agent of a node is alive.
pub const SERF_CHECK: &str = "serfHealth";
/// The checks that stand for maintenance. The second one is followed by the id of the service.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";
/// The service whose instances are the members.
pub const MEMBERS_SERVICE: &str = "consul";

coded_struct! {
    /// The id of a session or an event, drawn by the proposer.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub struct Uuid as "a UUID" {
        pub bytes: [u8; 16],
    }
}

impl Uuid {
    /// Parses what `Display` writes, in either case.
    pub fn parse(text: &str) -> Option<Self> {
        let is_grouped = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        let digits = text.replace('-', "");
        let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u128::from_str_radix(&digits, 16).ok().filter(|_| is_grouped && is_hex)?;
        Some(Self { bytes: number.to_be_bytes() })
    }

    /// The id of Tenure's session behind a session of Consul.
    pub fn session(self) -> SessionId {
        SessionId((u128::from_be_bytes(self.bytes) >> 65) as u64)
    }
}

impl std::fmt::Display for Uuid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hex = format!("{:032x}", u128::from_be_bytes(self.bytes));
        write!(f, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}

// ---- What is stored ----

coded_struct! {
    /// A key with its value.
    #[derive(Default)]
    pub struct ConsulKey as "a key" {
        pub key: Box<str>,
        pub value: Arc<[u8]>,
        pub flags: u64,
        /// Counts the holders of its lock.
        pub lock_index: u64,
        pub holder: Option<Uuid>,
        pub created: Revision,
        pub modified: Revision,
        /// A tombstone: it keeps the revision of the deletion for readers that wait.
        pub is_deleted: bool,
        /// When the key is deleted, or its tombstone forgotten.
        pub until: Option<Age>,
    }
}

coded_struct! {
    /// Keeps a key from being locked, after the session of its holder has ended.
    pub struct LockDelay as "a lock delay" {
        pub until: LogTime,
    }
}

coded_struct! {
    /// What Consul's sessions have in addition to Tenure's.
    pub struct ConsulSession as "a session" {
        pub id: Uuid,
        pub name: Box<str>,
        pub node: Box<str>,
        pub lock_delay_ns: u64,
        /// Whether its keys are deleted when it ends. Otherwise they are released.
        pub deletes: bool,
        /// Zero: it lives as long as its node and its checks.
        pub ttl_ms: u64,
        /// It ends when one of these checks of its node is critical or gone.
        pub checks: Vec<Box<str>>,
        pub details: Box<str>,
        /// Set when the session is created.
        pub created: Revision,
    }
}

coded_struct! {
    #[derive(Default)]
    pub struct NodeSpec as "a node" {
        pub name: Box<str>,
        pub id: Box<str>,
        pub address: Box<str>,
        pub details: Box<str>,
    }
}

coded_struct! {
    /// The process that speaks for a node: `tenure agent`, or a member.
    pub struct Agent as "an agent" {
        /// Tenure's session, which the agent renews.
        pub session: Uuid,
        pub is_member: bool,
        /// How long the node stays in the catalog after that session has ended.
        pub remove_after_ms: u64,
    }
}

coded_struct! {
    /// A machine in the catalog.
    #[derive(Default)]
    pub struct CatalogNode as "a node" {
        pub spec: NodeSpec,
        /// `None` for an external node.
        pub agent: Option<Agent>,
        /// Whether the session of its agent lives.
        pub is_attached: bool,
        /// When it is removed.
        pub remove_at: Option<LogTime>,
        /// The ids of the checks that belong to no service, in order.
        pub checks: Vec<Box<str>>,
        pub created: Revision,
        pub modified: Revision,
    }
}

impl CatalogNode {
    pub fn is_member(&self) -> bool {
        self.agent.as_ref().is_some_and(|agent| agent.is_member)
    }
}

coded_struct! {
    #[derive(Default)]
    pub struct ServiceSpec as "a service" {
        pub id: Box<str>,
        pub name: Box<str>,
        pub tags: Vec<Box<str>>,
        /// Empty: the address of its node.
        pub address: Box<str>,
        pub port: u16,
        pub meta: Vec<(Box<str>, Box<str>)>,
        /// Its weight while it is passing, and while it has a warning.
        pub weights: (u16, u16),
        pub details: Box<str>,
    }
}

coded_struct! {
    /// An instance of a service on a node.
    pub struct CatalogService as "a service" {
        pub node: Box<str>,
        pub spec: ServiceSpec,
        /// Its id in Tenure's registry, where ids must differ across nodes.
        pub instance: Box<str>,
        /// The ids of its checks, in order.
        pub checks: Vec<Box<str>>,
        pub created: Revision,
        pub modified: Revision,
    }
}

coded_enum! {
    /// What sets the status of a check.
    #[derive(Copy, Eq, Default)]
    pub enum CheckRunner as "the runner of a check" {
        /// Only a new registration.
        #[default]
        External = 0,
        /// Heartbeats, each valid for this many milliseconds.
        Ttl(u64) = 1,
        /// Probes of the leader.
        Leader = 2,
        /// Probes of its node's agent.
        Agent = 3,
    }
}

coded_struct! {
    #[derive(Default)]
    pub struct CheckSpec as "a check" {
        pub id: Box<str>,
        pub name: Box<str>,
        /// The id of its service. Empty for a check of the node.
        pub service: Box<str>,
        pub notes: Box<str>,
        pub runner: CheckRunner,
        /// Its service is removed after it was critical for this long. Zero: never.
        pub deregister_after_ms: u64,
        pub details: Box<str>,
    }
}

coded_struct! {
    /// The result of a check: passing, warning or critical, and a text for people.
    pub struct CheckResult as "the result of a check" {
        pub status: Health,
        pub output: Box<str>,
    }
}

coded_struct! {
    pub struct CatalogCheck as "a check" {
        pub node: Box<str>,
        pub spec: CheckSpec,
        /// Copied from its service.
        pub service_name: Box<str>,
        pub service_tags: Vec<Box<str>>,
        /// What the catalog shows, and when that was written.
        pub result: CheckResult,
        pub written: LogTime,
        /// The agent shows this text, which may be newer.
        pub newest_output: Box<str>,
        /// The revision of `spec`. Results of probes name it.
        pub token: Revision,
        /// When its last heartbeat ends, and the term in which that came.
        pub heartbeat_deadline: Option<(LogTime, u64)>,
        /// When its service is removed.
        pub remove_at: Option<LogTime>,
        pub created: Revision,
        pub modified: Revision,
    }
}

impl CatalogCheck {
    pub fn is_maintenance(&self) -> bool {
        &*self.spec.id == NODE_MAINTENANCE || self.spec.id.starts_with(SERVICE_MAINTENANCE)
    }
}

coded_struct! {
    pub struct Event as "an event" {
        pub id: Uuid,
        pub name: Box<str>,
        pub payload: Box<[u8]>,
        /// Regular expressions that select the nodes that see it. Empty ones select all.
        pub node_filter: Box<str>,
        pub service_filter: Box<str>,
        pub tag_filter: Box<str>,
        /// Set when the event is fired.
        pub fired: Revision,
    }
}

coded_struct! {
    /// A number that concerns a whole table, such as the revision of its last change.
    pub struct TableIndex as "a marker" {
        pub value: u64,
    }
}

impl TableIndex {
    /// The last change of a node, a check, or an instance of the registry.
    pub const CATALOG: &str = "catalog";
    /// The last creation or end of a session.
    pub const SESSIONS: &str = "sessions";
    /// The newest deletion of a key whose tombstone is gone.
    pub const REAPED_TOMBSTONES: &str = "forgotten";
    /// The newest term that the rules have seen, and the log time at which they did.
    pub const TERM: &str = "term";
    pub const TERM_BEGAN: &str = "term began";
}

// ---- Operations ----

coded_struct! {
    /// Operations that are applied together, or not at all.
    pub struct ConsulWrite as "a write of Consul" {
        pub ops: Vec<ConsulOp>,
        /// A transaction is refused with every operation that failed: each is a fact of the
        /// refusal, named by its index. Otherwise the first failure is the reply.
        pub is_txn: bool,
    }
}

coded_enum! {
    pub enum ConsulOp as "an operation of Consul" {
        Key(KeyOp) = 1,
        Node { verb: CatalogVerb, spec: NodeSpec } = 2,
        Service { verb: CatalogVerb, node: Box<str>, spec: ServiceSpec } = 3,
        Check { verb: CatalogVerb, node: Box<str>, spec: CheckSpec, result: CheckResult } = 4,
        SessionCreate(ConsulSession) = 5,
        SessionDestroy(Uuid) = 6,
        /// Ends all sessions of a node that have no TTL.
        SessionsDestroy { node: Box<str> } = 7,
        /// An agent begins to speak for its node. A member is listed with this port.
        Attach { spec: NodeSpec, agent: Agent, port: u16 } = 8,
        /// A request to the agent of a node.
        Agent { node: Box<str>, request: AgentOp } = 9,
        Fire(Event) = 10,
        /// An operation of a transaction that could not be read. It fails with this text.
        Invalid(Box<str>) = 11,
    }
}

coded_struct! {
    pub struct KeyOp as "an operation on a key" {
        pub verb: KeyVerb,
        pub key: Box<str>,
        pub value: Arc<[u8]>,
        pub flags: u64,
        /// The revision that a compare expects; zero for a key that does not exist.
        pub index: Revision,
        pub session: Option<Uuid>,
        /// The key is deleted after this time. Zero: never.
        pub ttl_ms: u64,
    }
}

impl KeyOp {
    pub fn new(verb: KeyVerb, key: &str) -> Self {
        Self { verb, key: key.into(), value: Arc::default(), flags: 0, index: Revision(0), session: None, ttl_ms: 0 }
    }
}

coded_enum! {
    #[derive(Copy, Eq)]
    pub enum KeyVerb as "a verb for keys" {
        Set = 1,
        Cas = 2,
        Lock = 3,
        Unlock = 4,
        Delete = 5,
        DeleteCas = 6,
        DeleteTree = 7,
        Get = 8,
        GetOrEmpty = 9,
        GetTree = 10,
        CheckSession = 11,
        CheckIndex = 12,
        CheckNotExists = 13,
        /// Deletes a key unless it is locked. Only a restore uses this.
        DeleteFree = 14,
    }
}

impl KeyVerb {
    pub fn is_tree(self) -> bool {
        matches!(self, Self::GetTree | Self::DeleteTree)
    }

    pub fn only_reads(self) -> bool {
        !matches!(self, Self::Set | Self::Cas | Self::Lock | Self::Unlock) && !self.deletes()
    }

    fn deletes(self) -> bool {
        matches!(self, Self::Delete | Self::DeleteCas | Self::DeleteTree | Self::DeleteFree)
    }
}

coded_enum! {
    /// What to do with a node, a service or a check. A revision is the expected one.
    #[derive(Copy, Eq)]
    pub enum CatalogVerb as "a verb for the catalog" {
        Get = 1,
        Set(Option<Revision>) = 2,
        Delete(Option<Revision>) = 3,
        /// Like `Set`, unless it exists.
        Ensure = 4,
    }
}

coded_enum! {
    pub enum AgentOp as "a request to an agent" {
        /// Checks that exist keep their status. `replaces` removes its other checks.
        AddService { spec: ServiceSpec, checks: Vec<(CheckSpec, CheckResult)>, replaces: bool } = 1,
        RemoveService(Box<str>) = 2,
        AddCheck((CheckSpec, CheckResult)) = 3,
        RemoveCheck(Box<str>) = 4,
        /// A heartbeat of a check with a TTL.
        Heartbeat { check: Box<str>, result: CheckResult } = 5,
        /// The result of a probe. It is ignored if the check was registered again since.
        Probed { check: Box<str>, token: Revision, result: CheckResult } = 6,
        /// Begins maintenance for a reason, or ends it. An empty service stands for the node.
        Maintenance { service: Box<str>, reason: Option<Box<str>> } = 7,
    }
}

impl ConsulOp {
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Key(op) => op.verb.only_reads(),
            Self::Node { verb, .. } | Self::Service { verb, .. } | Self::Check { verb, .. } => {
                *verb == CatalogVerb::Get
            }
            Self::Invalid(_) => true,
            _ => false,
        }
    }

    /// Whether it may add to the state. The others are accepted even if memory or disk are full: a
    /// lock must be released, and a service that is alive must stay listed.
    fn grows(&self) -> bool {
        match self {
            Self::Key(op) if op.verb == KeyVerb::Unlock => op.value.len() > 1 << 10,
            Self::Key(op) => !op.verb.only_reads() && !op.verb.deletes(),
            Self::Node { verb, .. } | Self::Service { verb, .. } | Self::Check { verb, .. } => {
                matches!(verb, CatalogVerb::Set(_) | CatalogVerb::Ensure)
            }
            Self::Agent { request, .. } => matches!(request, AgentOp::AddService { .. } | AgentOp::AddCheck(_)),
            Self::Attach { agent, .. } => !agent.is_member,
            Self::SessionCreate(_) | Self::Fire(_) => true,
            Self::SessionDestroy(_) | Self::SessionsDestroy { .. } | Self::Invalid(_) => false,
        }
    }

    /// Roughly the bytes that it takes in the log.
    pub fn weight(&self) -> usize {
        match self {
            Self::Key(op) => 48 + op.key.len() + op.value.len(),
            other => crate::entry::coded::encoded(other).len(),
        }
    }
}

impl ConsulWrite {
    pub fn of(op: ConsulOp) -> Self {
        Self { ops: vec![op], is_txn: false }
    }

    /// An estimate of the bytes that it adds to the state.
    pub fn growth(&self) -> u64 {
        let growth = |op: &ConsulOp| match op {
            ConsulOp::Key(key) => 512 + key.key.len() + op.weight(),
            _ => 2_048 + 4 * op.weight(),
        };
        self.ops.iter().filter(|op| op.grows()).map(|op| growth(op) as u64).sum()
    }

    /// Roughly the bytes that it takes in the log.
    pub fn weight(&self) -> usize {
        self.ops.iter().map(ConsulOp::weight).sum()
    }
}

coded_enum! {
    pub enum ConsulReply as "a reply of Consul" {
        /// The results of all operations, in order. An operation has any number of them.
        Done(Vec<Row>) = 1,
        /// A compare failed, or a lock was not free. Nothing was changed.
        PreconditionFailed = 2,
    }
}

coded_enum! {
    pub enum Row as "a result of Consul" {
        Key(Arc<ConsulKey>) = 1,
        Node(Arc<CatalogNode>) = 2,
        Service(Arc<CatalogService>) = 3,
        Check(Arc<CatalogCheck>) = 4,
        Event(Arc<Event>) = 5,
        Count(u64) = 6,
    }
}
