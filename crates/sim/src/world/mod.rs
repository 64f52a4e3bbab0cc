//! A simulated world: the members of one cluster, the network between them, their disks and clocks,
//! and their clients, all driven by one seed.
//!
//! # How a run works
//!
//! A queue holds events, ordered by simulated time. An event affects one member or one client; its
//! consequences are other events at later times. Everything random comes from the seed: the number
//! of members, the quality of the network, the requests of clients, and the faults. So one seed
//! gives the same run twice, down to the last byte on the disks.
//!
//! Faults come first. Then everything is repaired, and every member must serve again within bounded
//! simulated time. From then on, the only events are messages and the polls that members request
//! themselves (`Effects::wake_at`).
//!
//! # Where to find what
//!
//! - `process.rs`: a member's process starts, polls, runs jobs and ends.
//! - `network.rs`: connections between members, and what happens to messages on them.
//! - `clients.rs`, `native.rs`: the requests of clients.
//! - `calls.rs`, `replies.rs`: the path of a call to a member and back, and the checks of its
//!   reply.
//! - `tree.rs`: ZooKeeper clients, and a model of the ZooKeeper API.
//! - `consul.rs`: Consul clients.
//! - `records.rs`: clients whose idempotency records move to disk.
//! - `leader_tasks.rs`: the leader's own work: schedules and health checks.
//! - `faults.rs`, `directories.rs`, `members.rs`: faults of processes and networks, faults of data
//!   directories, and changes of the members.
//! - `disks.rs`: files that rot under running members, damaged last writes, and slow disks.
//! - `wipes.rs`: members that lose their data, and rejoin.
//! - `rollback.rs`: a majority that returns from old copies of its disks.
//! - `power_cut.rs`: all members start again, and new work waits for their backup.
//! - `divergence.rs`: members whose state is changed behind their backs.
//! - `checks.rs`, `guarantees.rs`: the checks of each member after each step. Other checks are in
//!   `crate::oracle`.
//! - `ending.rs`: repairs everything, and checks that every promise was kept.
//! - `bugs.rs`: deliberate bugs, to prove that the checks find them.
//! - `cluster.rs`, `timeline.rs`: a cluster under the control of a caller, with a readable list of
//!   events.
//!
//! # Limits
//!
//! A poll takes no simulated time, but a crash may end it at any call to the disk.

mod bugs;
mod calls;
mod checks;
mod clients;
mod cluster;
mod consul;
mod directories;
mod disks;
mod divergence;
mod ending;
mod faults;
mod guarantees;
mod leader_tasks;
mod members;
mod native;
mod network;
mod power_cut;
mod process;
mod records;
mod replies;
mod rollback;
mod timeline;
mod tree;
mod wipes;

pub use bugs::{ApiRequest, Bug};
pub use cluster::{Cluster, Fault, RunReport, play};
pub use divergence::run_divergence;
pub use power_cut::run_power_cut;
pub use rollback::run_rollback;
pub use timeline::{CallOutcome, CallStats, EventKind, Subject, TimelineEvent};

use self::consul::ConsulClients;
use crate::oracle::ledger::Ledger;
use crate::oracle::linear::Operation;
use crate::oracle::primitives::PrimitiveOracle;
use crate::oracle::requests::RequestOracle;
use crate::random::Random;
use crate::trace::{Counts, Trace};
use clients::{Call, Client};
use guarantees::Guarantees;
use native::Workload;
use network::{Network, NetworkQuality};
use process::Node;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::*;
use timeline::Timeline;
use tree::TreeClients;

const SECOND: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub verbose: bool,
    /// Whether the cluster has exactly one member for the whole run. Its state is the only copy, so
    /// the checks are stricter (`checks.rs`).
    pub alone: bool,
    /// If set, the run is short and has one fault: the first member loses power at the disk call
    /// with this number. Unless `alone` is set, the cluster meanwhile grows from one member to
    /// three.
    pub die_at: Option<u64>,
    /// The cluster size, if the caller chooses it and injects the faults itself (`cluster.rs`).
    pub size: Option<ClusterSize>,
    /// Whether ZooKeeper clients run alongside the normal clients.
    pub tree: bool,
    /// Whether Consul clients run alongside the normal clients.
    pub consul: bool,
    /// Whether clients fill record files, which are tiny, alongside the normal clients.
    pub records: bool,
    /// Whether disks often become slow or damage their files, in addition to the other faults.
    pub disks: bool,
    /// Whether members lose their data and rejoin. No operator changes the members then.
    pub wipes: bool,
    pub bug: Option<Bug>,
    /// A bug that changes requests before they are submitted.
    pub tamper_request: Option<fn(&mut ApiRequest<'_>)>,
    /// A bug that changes the reply to a transaction.
    pub tamper_reply: Option<fn(&Txn, &mut Reply)>,
}

impl Options {
    /// Applies `tamper_request`, if it is set, to a request of a ZooKeeper or Consul client.
    fn tamper_with(&self, machine: &Machine, txn: &mut Txn) {
        if let Some(tamper) = self.tamper_request {
            tamper(&mut ApiRequest { machine, wall_ms: 0, attempt: 1, txn, first: Vec::new() });
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    pub members: usize,
    pub clients: usize,
}

/// The result of a run in which every check has passed.
#[derive(Debug)]
pub struct Report {
    /// A hash of the whole run. The same seed always gives the same hash.
    pub hash: u64,
    pub counts: Counts,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug, Default)]
struct RunParams {
    members: usize,
    tick_ms: u64,
    election_ticks: usize,
    snapshot_log_bytes: u64,
    length_us: u64,
    /// The longest time between two faults.
    fault_interval_us: u64,
    /// A bit mask of the fault kinds that are enabled in this run.
    kinds: u64,
    /// Which native primitives the clients use.
    workload: Workload,
    /// The length of an idle period without requests or faults, halfway through the run.
    rest_us: u64,
}

impl RunParams {
    /// Parameters that match the server's defaults.
    fn of(size: ClusterSize) -> Self {
        Self {
            members: size.members,
            tick_ms: 100,
            election_ticks: 10,
            snapshot_log_bytes: 1 << 20,
            fault_interval_us: SECOND,
            ..Self::default()
        }
    }

    /// Draws the size, timing, faults and workload of a run, within what the options allow.
    fn draw(seed: u64, random: &mut Random, options: Options) -> Self {
        let members = if options.alone || options.die_at.is_some() {
            1
        } else {
            *random.pick(&[1, 3, 3, 3, 3, 3, 5, 5])
        };

        // Some seeds include a long idle period (up to an hour, if that is fast to simulate). These
        // runs use primitives whose records expire after a retention time.
        let (members, rest_s) = match seed % 36 {
            // Most specialised runs have no idle period. Wipes need a majority that keeps its data.
            _ if options.alone => (1, 0),
            _ if options.wipes => (members.max(3), 0),
            _ if options.tree || options.consul || options.disks => (members, 0),
            // 62 s outlast the shortest retention, which is a minute.
            n if options.records => (members, if n % 4 == 0 { 62 } else { 0 }),
            3 => (members, *random.fork().pick(&[62, 660])),
            // Outlast the retention of an hour, with a single member to keep the run fast.
            20 => (1, 3_700),
            _ => (members, 0),
        };

        Self {
            rest_us: if options.die_at.is_some() { 0 } else { rest_s * SECOND },
            members,
            tick_ms: *random.pick(&[50, 100]),
            election_ticks: 10,
            snapshot_log_bytes: *random.pick(&[6 << 10, 30 << 10, 1 << 20]),
            length_us: if options.die_at.is_some() { 6 } else { random.between(6, 25) } * SECOND,
            fault_interval_us: *random.pick(&[400_000, 1_500_000, 4_000_000]),
            // Enable all kinds of faults, or about three quarters of them.
            kinds: if random.chance(1, 3) { u64::MAX } else { random.u64() | random.u64() },
            workload: Workload::of(seed),
        }
    }

    fn election_ms(&self) -> u64 {
        self.tick_ms * self.election_ticks as u64
    }
}

/// A scheduled simulation event. An error describes the guarantee that was broken.
type Event = Box<dyn FnOnce(&mut World) -> Result<(), String>>;

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExitKind {
    Killed,
    Power,
}

#[derive(Default)]
struct World {
    random: Random,
    trace: Trace,
    counts: Counts,
    options: Options,
    params: RunParams,
    now: u64,
    step: u64,
    /// The pending events, ordered by time and then by scheduling order.
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    nodes: Vec<Node>,
    network: Network,
    clients: Vec<Client>,
    calls: BTreeMap<u64, Call>,
    newest_call: u64,
    tree: TreeClients,
    consul: ConsulClients,
    records: records::RecordClients,
    ledger: Ledger,
    guarantees: Guarantees,
    primitives: PrimitiveOracle,
    requests: RequestOracle,
    histories: BTreeMap<Vec<u8>, Vec<Operation>>,
    /// Whether fault injection has ended, and the cluster is recovering.
    healing: bool,
    recovery_ms: u64,
    known_voters: KnownVoters,
    /// Whether the leader tasks are disabled, because the workload needs none or the run is ending.
    idle: bool,
    /// The end of the idle period. No client sends a request before this time.
    rest_until: u64,
    repeated: BTreeMap<RequestId, RepeatedRequest>,
    /// When the newest leader took office.
    leader_since_us: u64,
    probes: BTreeMap<usize, Probe>,
    timeline: Timeline,
    /// Members that stay down until everything is repaired.
    stay_down: BTreeSet<usize>,
    /// Whether the checks that assume a single history are off (`rollback.rs`).
    is_unchecked: bool,
}

/// The voters, according to the newest entry that any member has applied.
#[derive(Default)]
struct KnownVoters {
    index: u64,
    voters: Vec<MemberId>,
    future_voters: Vec<MemberId>,
    /// Whether the first start is complete: all initial members have registered their directories.
    have_all_registered: bool,
}

/// A request that is sent several times under one id.
struct RepeatedRequest {
    txn: Txn,
    since_us: u64,
    /// When the request got its reply, and with which revision.
    completed: Option<(u64, Revision)>,
}

/// The final write and read that a healthy member must serve.
#[derive(Default)]
struct Probe {
    write: Option<u64>,
    read: Option<u64>,
    wrote: bool,
    did_read: bool,
}

fn founder_id(node: usize) -> MemberId {
    MemberId(101 + node as u64)
}

/// Runs one seed.
pub fn run(seed: u64, options: Options) -> Result<Report, String> {
    let mut world = World::new(seed, options);
    world.play().map_err(|reason| world.with_location(&reason))?;
    Ok(world.finish())
}

impl World {
    /// Builds the members, network and clients of a seed. Nothing runs until `open`.
    fn new(seed: u64, options: Options) -> Self {
        let mut random = Random::new(seed ^ 0xc105_7e12);
        let params =
            options.size.map_or_else(|| RunParams::draw(seed, &mut random, options), RunParams::of);

        // Runs with one planned fault, or with the caller's faults, start on a sound network.
        let is_calm = options.die_at.is_some() || options.size.is_some();
        let quality =
            if is_calm { NetworkQuality::default() } else { NetworkQuality::draw(&mut random) };
        let nodes: Vec<Node> = (0..params.members)
            .map(|n| Node::new(founder_id(n), &format!("n{n}"), &mut random))
            .collect();

        // Runs with one planned fault, or with clients of their own kind, have few ordinary
        // clients.
        let client_count = match options {
            Options { size: Some(size), .. } => size.clients,
            Options { die_at: Some(_), .. }
            | Options { tree: true, .. }
            | Options { consul: true, .. } => 2,
            Options { records: true, .. } => 2,
            _ => random.between(2, 5) as usize,
        };

        Self {
            trace: Trace::new(options.verbose),
            options,
            params,
            network: Network::new(quality),
            clients: (0..client_count).map(|_| Client::new(random.index(nodes.len()))).collect(),
            nodes,
            newest_call: 1,
            idle: !params.workload.has_leader_tasks(),
            random,
            ..Self::default()
        }
    }

    fn play(&mut self) -> Result<(), String> {
        self.open();
        let half = self.params.length_us / 2;
        self.run_to(half, |_| false)?;
        self.rest_until = self.now + self.params.rest_us;
        self.run_to(self.rest_until + half, |_| false)?;
        self.heal()
    }

    /// Starts the members, the clients and the faults.
    fn open(&mut self) {
        self.trace.log(|| format!("{:?} {:?}", self.params, self.network.quality));

        // Plant the bugs and the power loss that must be in place before the first start.
        match self.options.bug {
            Some(Bug::Disk(lie)) => self.nodes.iter().for_each(|n| n.disk.set_bug(Some(lie))),
            // The rate is in ten-thousandths, so this clock runs twice as fast.
            Some(Bug::FastClock) => self.nodes[0].clock.rate = 20_000,
            _ => {}
        }
        if let Some(at) = self.options.die_at {
            self.nodes[0].disk.die_after(Some(at));
        }

        for node in 0..self.nodes.len() {
            let at = self.random.below(SECOND);
            self.schedule(at, move |w| w.start(node));
        }

        for client in 0..self.clients.len() {
            self.schedule(200_000, move |w| w.run_client(client));
        }
        if self.options.tree {
            self.start_tree_clients();
        }
        if self.options.consul {
            self.start_consul_clients();
        }
        if self.options.records {
            self.schedule(200_000, Self::use_records);
        }

        // Each of these events schedules its own next turn.
        if self.options.disks {
            self.schedule(2 * SECOND, Self::inject_disk_fault);
        }
        if self.options.wipes {
            self.schedule(2 * SECOND, Self::inject_wipe);
        }
        self.schedule(SECOND, Self::inject_fault);
        self.schedule(0, Self::run_leader_tasks);
    }

    /// Adds a line to the log, and to the readable list of events.
    fn record_event(&mut self, subject: Subject, kind: EventKind) {
        self.trace.log(|| format!("{} us: {subject} {kind}", self.now));
        self.timeline.record(self.now, subject, kind);
    }

    /// Adds the step and the time to an error.
    fn with_location(&self, reason: &str) -> String {
        format!("step {} at {} us: {reason}", self.step, self.now)
    }

    // The event queue.

    fn schedule(
        &mut self,
        delay_us: u64,
        event: impl FnOnce(&mut Self) -> Result<(), String> + 'static,
    ) {
        self.scheduled += 1;
        self.events.insert((self.now + delay_us, self.scheduled), Box::new(event));
    }

    /// Schedules the event at a random time within the next `most_us` microseconds.
    fn schedule_within(
        &mut self,
        most_us: u64,
        event: impl FnOnce(&mut Self) -> Result<(), String> + 'static,
    ) {
        let delay = self.random.between(50_000, most_us);
        self.schedule(delay, event);
    }

    /// If the run is in its idle period, postpones `event` to the end of that period and returns
    /// true.
    fn defer_if_idle(
        &mut self,
        event: impl FnOnce(&mut Self) -> Result<(), String> + 'static,
    ) -> bool {
        let rests = self.now < self.rest_until;
        if rests {
            self.schedule(self.rest_until - self.now, event);
        }
        rests
    }

    /// Runs events until time `until`, or until `done` returns true.
    fn run_to(&mut self, until: u64, done: impl Fn(&Self) -> bool) -> Result<bool, String> {
        while !done(self) {
            let Some(entry) = self.events.first_entry().filter(|e| e.key().0 <= until) else {
                self.now = until;
                return Ok(done(self));
            };
            let ((at, order), event) = entry.remove_entry();
            self.now = at;
            self.step += 1;
            self.primitives.step = self.step;
            self.trace.numbers(&[at, order]);
            event(self)?;
        }
        Ok(true)
    }
}
