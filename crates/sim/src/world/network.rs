//! The network between members.
//!
//! Each member dials the peers listed by `Member::peers`. A connection carries the messages of the
//! dialling side, and begins with a `Hello` in both directions. `Member::handle_disconnect` is
//! called when no connection to that incarnation of the peer remains. Messages are lost, delayed,
//! duplicated and reordered according to the seed. That is worse than TCP, but members must
//! tolerate it.

use super::World;
use crate::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::MemberId;
use tenure_replica::{Hello, Lane, PeerRefusal};

/// Which half of a handshake a `Hello` is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HelloKind {
    /// From the dialling member.
    Request,
    /// Back to the dialling member.
    Response,
}

/// The fault rates and delays of the network. Probabilities are in thousandths, times in
/// microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct NetworkQuality {
    pub(super) loss: u64,
    pub(super) duplication: u64,
    /// Whether the messages of one connection keep their order.
    pub(super) ordered: bool,
    pub(super) delay_us: (u64, u64),
    /// The probability that a message is delayed much longer than usual.
    pub(super) delay_spike: u64,
}

impl Default for NetworkQuality {
    /// A network without faults.
    fn default() -> Self {
        Self { loss: 0, duplication: 0, ordered: true, delay_us: (50, 400), delay_spike: 0 }
    }
}

impl NetworkQuality {
    pub(super) fn draw(random: &mut Random) -> Self {
        let delay = *random.pick(&[300, 1_000, 8_000]);
        let slow = Self { delay_us: (50, delay), ..Self::default() };
        match random.below(4) {
            0 => slow,
            1 => Self { loss: 20, ..slow },
            2 => Self { loss: 10, duplication: 30, ordered: false, delay_spike: 10, ..slow },
            _ => Self {
                loss: 80,
                duplication: 60,
                ordered: false,
                delay_us: (50, 4 * delay),
                delay_spike: 40,
            },
        }
    }
}

/// The dialling member and the dialled one.
type Pair = (usize, usize);

#[derive(Clone, Copy)]
struct PeerConnection {
    serial: u64,
    /// The boot ids of the dialling side and of the dialled side.
    boots: (u64, u64),
    /// Whether both sides have accepted the other's `Hello`.
    open: bool,
    /// For each lane (message or bulk traffic), the earliest arrival time of the next message.
    /// Keeps messages in order.
    next_us: [u64; 2],
}

#[derive(Default)]
pub(super) struct Network {
    pub(super) quality: NetworkQuality,
    /// The (sender, receiver) pairs between which all messages are dropped.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    connections: BTreeMap<Pair, PeerConnection>,
    /// Connections that one end has closed. No more of their messages are read.
    closed: BTreeSet<u64>,
    newest: u64,
}

impl Network {
    pub(super) fn new(quality: NetworkQuality) -> Self {
        Self { quality, ..Self::default() }
    }

    pub(super) fn passes(&self, from: usize, to: usize) -> bool {
        !self.cuts.contains(&(from, to))
    }

    pub(super) fn pairs(&self) -> Vec<Pair> {
        self.connections.keys().copied().collect()
    }

    /// Whether `near` still has a connection, in either direction, to the given incarnation of
    /// `far`.
    fn connected(&self, near: usize, far: usize, far_boot: u64) -> bool {
        self.connections.get(&(near, far)).is_some_and(|c| c.boots.1 == far_boot)
            || self.connections.get(&(far, near)).is_some_and(|c| c.boots.0 == far_boot)
    }

    /// The arrival times of a message: several if it is duplicated, none if it is lost.
    fn arrivals(&mut self, pair: Pair, lane: Lane, now_us: u64, random: &mut Random) -> Vec<u64> {
        let NetworkQuality { loss, duplication, delay_spike, ordered, .. } = self.quality;
        let (min_delay, max_delay) = self.quality.delay_us;
        let Some(connection) = self.connections.get_mut(&pair) else { return Vec::new() };

        let mut arrivals = Vec::new();
        let is_duplicated = duplication > 0 && random.chance(duplication, 1_000);
        let copies = if is_duplicated { 2 } else { 1 };
        for _ in 0..copies {
            if loss > 0 && random.chance(loss, 1_000) {
                continue;
            }

            let mut at = now_us + random.between(min_delay, max_delay);
            if lane == Lane::Bulk {
                at += random.between(1_000, 20_000);
            }
            if delay_spike > 0 && random.chance(delay_spike, 1_000) {
                at += random.between(10_000, 900_000);
            }

            // On an ordered network, a message cannot overtake earlier ones in its lane.
            if ordered {
                let next = &mut connection.next_us[lane as usize];
                at = at.max(*next);
                *next = at + 1;
            }
            arrivals.push(at);
        }
        arrivals
    }
}

impl World {
    /// Starts a handshake with each reachable peer that the member is not connected to. Repeats for
    /// as long as the process with this boot id runs.
    pub(super) fn dial(&mut self, node: usize, boot: u64) -> Result<(), String> {
        if self.nodes[node].boot != boot || !self.nodes[node].runs() {
            return Ok(());
        }
        let again = self.random.between(20_000, 200_000);
        self.schedule(again, move |w| w.dial(node, boot));

        let wall = self.wall_ms(node);
        let Some(member) = self.nodes[node].member.as_ref().filter(|_| !self.nodes[node].paused)
        else {
            return Ok(());
        };
        let peers = member.peers();
        let hello = member.hello(wall);

        // Peers are found by address. A handshake needs both directions of the network.
        for address in peers.into_iter().flat_map(|(.., addresses)| addresses) {
            let Some(to) = self.nodes.iter().position(|n| n.peer == address && n.listens()) else {
                continue;
            };
            let is_connected = self.network.connections.contains_key(&(node, to));
            let is_reachable = self.network.passes(node, to) && self.network.passes(to, node);
            if to == node || is_connected || !is_reachable {
                continue;
            }

            // The connection opens only when the peer's `Hello` has come back.
            self.network.newest += 1;
            let serial = self.network.newest;
            let boots = (boot, self.nodes[to].boot);
            self.network
                .connections
                .insert((node, to), PeerConnection { serial, boots, open: false, next_us: [0; 2] });
            let delay = self.random.between(100, 2_000);
            let hello = Hello { found_at: address, ..hello.clone() }.encode();
            self.schedule(delay, move |w| {
                w.deliver_hello((node, to), serial, hello, HelloKind::Request)
            });
        }
        Ok(())
    }

    /// Whether a connection still exists, and neither end has restarted since it was opened.
    fn is_intact(&self, (from, to): Pair, serial: u64) -> bool {
        self.network.connections.get(&(from, to)).is_some_and(|c| {
            c.serial == serial
                && (self.nodes[from].boot, self.nodes[to].boot) == c.boots
                && self.nodes[from].runs()
                && self.nodes[to].runs()
        })
    }

    /// Delivers a `Hello`. An accepted request gets a response, and an accepted response opens the
    /// connection. A refusal ends the connection, and is sent back.
    /// `serial` tells this connection from earlier ones between the same pair of nodes.
    fn deliver_hello(
        &mut self,
        pair: Pair,
        serial: u64,
        bytes: Vec<u8>,
        kind: HelloKind,
    ) -> Result<(), String> {
        let (dialler, listener) = pair;
        let (sender, receiver) = match kind {
            HelloKind::Request => (dialler, listener),
            HelloKind::Response => (listener, dialler),
        };
        if !self.is_intact(pair, serial) {
            return Ok(());
        }
        if self.nodes[receiver].paused {
            self.schedule(50_000, move |w| w.deliver_hello(pair, serial, bytes, kind));
            return Ok(());
        }

        let wall = self.wall_ms(receiver);
        let receiver_id = self.nodes[receiver].id;
        let sender_boot = self.nodes[sender].boot;
        let Some(hello) = Hello::decode(&bytes) else { return Ok(()) };
        let Some(member) = &mut self.nodes[receiver].member else { return Ok(()) };

        match member.handle_hello(&hello, wall) {
            Ok(()) if kind == HelloKind::Response => {
                self.counts.add("handshakes", 1);
                self.network
                    .connections
                    .entry(pair)
                    .and_modify(|connection| connection.open = true);
            }
            Ok(()) => {
                let response = member.hello(wall).encode();
                let delay = self.random.between(100, 2_000);
                self.schedule(delay, move |w| {
                    w.deliver_hello(pair, serial, response, HelloKind::Response)
                });
            }
            Err(refusal) => {
                let delay = self.random.between(100, 2_000);
                if kind == HelloKind::Response {
                    // The listener has already accepted the connection, and must see it close.
                    self.close(pair, |_| (100, 2_000));
                } else {
                    self.network.connections.remove(&pair);
                }
                self.schedule(delay, move |w| {
                    w.deliver_refusal(sender, sender_boot, receiver_id, &refusal)
                });
            }
        }

        self.poll_soon(receiver);
        Ok(())
    }

    fn deliver_refusal(
        &mut self,
        at: usize,
        boot: u64,
        by: MemberId,
        refusal: &PeerRefusal,
    ) -> Result<(), String> {
        self.counts.add("refused hellos", 1);
        self.trace.log(|| format!("{} us: n{at} is turned away by {by}: {refusal:?}", self.now));
        let n = &mut self.nodes[at];
        if n.boot == boot
            && let Some(member) = &mut n.member
        {
            member.handle_refusal(by, refusal);
            self.poll_soon(at);
        }
        Ok(())
    }

    /// Closes a connection. Each running end notices after a delay in the range that `notice_us`
    /// returns.
    pub(super) fn close(&mut self, pair: Pair, notice_us: impl Fn(usize) -> (u64, u64)) {
        let Some(closed_connection) = self.network.connections.remove(&pair) else { return };
        let ends = [
            (pair.0, closed_connection.boots.0, pair.1, closed_connection.boots.1),
            (pair.1, closed_connection.boots.1, pair.0, closed_connection.boots.0),
        ];
        for (at, boot, far, far_boot) in ends {
            if self.nodes[at].runs() && self.nodes[at].boot == boot {
                let (least, most) = notice_us(at);
                let delay = self.random.between(least, most);
                self.schedule(delay, move |w| {
                    w.deliver_disconnect(at, boot, far, far_boot, closed_connection.serial)
                });
            }
        }
    }

    fn deliver_disconnect(
        &mut self,
        at: usize,
        boot: u64,
        far: usize,
        far_boot: u64,
        serial: u64,
    ) -> Result<(), String> {
        let peer = self.nodes[far].id;
        let n = &mut self.nodes[at];
        let Some(member) = n.member.as_mut().filter(|_| n.boot == boot) else { return Ok(()) };
        if n.paused {
            self.schedule(50_000, move |w| w.deliver_disconnect(at, boot, far, far_boot, serial));
            return Ok(());
        }
        self.network.closed.insert(serial);
        if !self.network.connected(at, far, far_boot) {
            member.handle_disconnect(peer, far_boot);
            self.poll_soon(at);
        }
        Ok(())
    }

    /// Sends a member's message over the simulated network. It is lost without an open connection,
    /// in a partition, or by chance.
    pub(super) fn transmit(&mut self, from: usize, to: MemberId, lane: Lane, bytes: &[u8]) {
        self.counts.add("messages", 1);
        let pair = self.nodes.iter().position(|n| n.id == to).map(|to| (from, to));
        let open = pair.and_then(|pair| self.network.connections.get(&pair)).filter(|c| c.open);
        let (Some((from, to)), Some(connection)) = (pair, open.copied()) else {
            return self.counts.add("lost messages", 1);
        };

        self.trace.numbers(&[from as u64, to as u64, bytes.len() as u64]);
        self.trace.bytes(&bytes[..bytes.len().min(64)]);
        if !self.network.passes(from, to) {
            return self.counts.add("lost messages", 1);
        }

        let arrivals = self.network.arrivals((from, to), lane, self.now, &mut self.random);
        self.counts.add("lost messages", arrivals.is_empty().into());
        let (_, receiver_boot) = connection.boots;
        for at in arrivals {
            let bytes = bytes.to_vec();
            self.schedule(at - self.now, move |w| {
                w.message((from, to), receiver_boot, connection.serial, bytes)
            });
        }
    }

    fn message(
        &mut self,
        (from, to): Pair,
        to_boot: u64,
        serial: u64,
        bytes: Vec<u8>,
    ) -> Result<(), String> {
        let sender = self.nodes[from].id;
        let is_open = self.network.passes(from, to) && !self.network.closed.contains(&serial);
        if is_open && self.nodes[to].boot == to_boot && self.nodes[to].runs() {
            self.nodes[to].arrive(sender, bytes);
            if !self.nodes[to].paused {
                self.poll_soon(to);
            }
        } else {
            self.counts.add("lost messages", 1);
        }
        Ok(())
    }
}
