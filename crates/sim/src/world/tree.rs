//! Simulated ZooKeeper clients, and a model of the API that serves them. `crate::oracle::tree` has
//! the checks.
//!
//! A client pipelines requests on one connection. It moves to another member if the connection is
//! closed or silent, and sometimes at random while its writes are still in flight. Occasionally it
//! closes its session, or abandons it.
//!
//! The model uses its member in the same way as the server's ZooKeeper API. It numbers the writes,
//! holds other requests back until the preceding writes have completed, and closes the connection
//! if a write is lost. It does not notice that a client has left, so it still submits that client's
//! requests.
//!
//! # Limits
//!
//! The server's ZooKeeper API is not run here: its frames and watches are tested in
//! `tests/protocols/zookeeper`.

use super::{Bug, World};
use crate::oracle::tree::{self, TreeOracle};
use crate::random::Random;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tenure_machine::*;
use tenure_replica::{Completion, Effects};

const CLIENTS: usize = 3;
const SECRET: [u8; 16] = [7; 16];
/// The first session id of ZooKeeper clients, above the ids that other clients use.
const FIRST_SESSION: u64 = 1 << 40;
const TIMEOUT_MS: u64 = 3_000;
/// A client switches to another member after a third of the session timeout without a response.
const SILENCE_TIMEOUT_US: u64 = TIMEOUT_MS * 1_000 / 3;

#[derive(Default)]
pub(super) struct TreeClients {
    clients: [TreeClient; CLIENTS],
    connections: Vec<TreeConnection>,
    tickets: BTreeMap<Ticket, PendingRequest>,
    pub(super) oracle: TreeOracle,
}

#[derive(Default)]
struct TreeClient {
    session: Option<SessionId>,
    /// The client's current connection. It has abandoned all earlier ones.
    connection: Option<usize>,
    last_reply_us: u64,
    /// The newest revision that the client has seen in a reply.
    seen: Revision,
    /// The znodes from the client's last read, minus those it has since tried to delete.
    paths: Vec<Arc<str>>,
}

#[derive(Default)]
struct TreeConnection {
    client: usize,
    /// The member that serves the connection, and its boot id.
    node: usize,
    boot: u64,
    session: SessionId,
    /// The revision at which this connection took over the session.
    since: Option<Revision>,
    is_closed: bool,
    /// Requests that the API has not submitted yet.
    inbox: VecDeque<Request>,
    /// The number of writes that the client has sent on this connection.
    sent: u64,
    next_number: u64,
    open_writes: usize,
}

enum Request {
    /// Connects with a new session, or resumes an existing one. The revision is the newest that the
    /// client has seen.
    Connect(Option<SessionCreate>, Revision),
    Write(TreeWrite),
    Read,
    Ping,
    Close,
}

/// A request that the API has submitted to its member, and when.
struct PendingRequest {
    id: usize,
    request: Request,
    step: u64,
    sent_us: u64,
}

impl World {
    pub(super) fn start_tree_clients(&mut self) {
        (0..CLIENTS).for_each(|client| self.schedule(200_000, move |w| w.use_tree(client)));
    }

    // Clients.

    /// Lets a client send a few requests, and schedules its next ones.
    fn use_tree(&mut self, index: usize) -> Result<(), String> {
        if self.healing {
            return Ok(());
        }
        self.schedule_within(300_000, move |w| w.use_tree(index));

        // Reconnect if necessary, and send nothing until the session is on the connection.
        let TreeClients { clients, connections, oracle, .. } = &mut self.tree;
        let client = &mut clients[index];
        let is_alive = |id: &usize| {
            !connections[*id].is_closed && self.now < client.last_reply_us + SILENCE_TIMEOUT_US
        };
        let Some(id) = client.connection.filter(is_alive) else {
            self.connect_to_tree(index);
            return Ok(());
        };
        let connection = &mut connections[id];
        let Some(since) = connection.since else { return Ok(()) };

        // Pipeline a few requests, mostly writes.
        for _ in 0..self.random.between(1, 5) {
            let request = match self.random.weighted(&[4, 1, 2]) {
                // A write creates a znode named after its connection and number, so that the oracle
                // can recognise its commit even if the reply is lost.
                0 => {
                    let session = connection.session;
                    let number = connection.sent;
                    let changes = draw_changes(
                        &tree::name(since, number),
                        &mut client.paths,
                        &mut self.random,
                    );
                    let write = TreeWrite {
                        session,
                        connection: since,
                        number,
                        identities: Vec::new(),
                        changes,
                    };
                    connection.sent += 1;
                    oracle.sent(&write);
                    Request::Write(write)
                }
                1 => Request::Read,
                _ => Request::Ping,
            };
            connection.inbox.push_back(request);
        }

        // Occasionally leave while these requests are still in flight.
        match self.random.below(60) {
            // Move the session to a new connection, which races with the old one's writes.
            0..=3 => self.connect_to_tree(index),
            // Close the session.
            4 => {
                connection.inbox.push_back(Request::Close);
                client.session = None;
                client.connection = None;
            }
            // Abandon the session, so that it expires.
            5 => {
                client.session = None;
                client.connection = None;
            }
            _ => {}
        }
        self.send_to_api(id);
        Ok(())
    }

    /// Connects a client to a random member, where it resumes its session or creates one.
    fn connect_to_tree(&mut self, index: usize) {
        let id = self.tree.connections.len();
        let node = self.random.index(self.nodes.len());
        let client = &mut self.tree.clients[index];
        let session = client.session.unwrap_or(SessionId(FIRST_SESSION + id as u64));
        let create = client.session.is_none().then(|| SessionCreate {
            id: session,
            api: SessionApi::ZooKeeper,
            ttl_ms: TIMEOUT_MS,
            on_expire: OnExpire::Delete,
            name: "zookeeper".into(),
            metadata: Vec::new(),
            secret: Some(SECRET),
        });
        client.connection = Some(id);
        client.last_reply_us = self.now;

        // A resuming client sends the newest revision that it has seen.
        let seen = if create.is_some() { Revision(0) } else { client.seen };
        let boot = self.nodes[node].boot;
        let inbox = [Request::Connect(create, seen)].into();
        self.tree.connections.push(TreeConnection {
            client: index,
            node,
            boot,
            session,
            inbox,
            ..TreeConnection::default()
        });

        self.trace.log(|| {
            format!(
                "{} us: client {index} opens connection {id} to n{node} for session {session}",
                self.now
            )
        });
        self.send_to_api(id);
    }

    fn send_to_api(&mut self, id: usize) {
        let longest = if self.random.chance(1, 6) { 300_000 } else { 1_000 };
        let delay = self.random.between(30, longest);
        self.schedule(delay, move |w| w.serve_tree(id));
    }

    /// The client of a connection, unless it has abandoned that connection.
    fn tree_client(&mut self, id: usize) -> Option<&mut TreeClient> {
        Some(&mut self.tree.clients[self.tree.connections[id].client])
            .filter(|client| client.connection == Some(id))
    }

    // The model of the ZooKeeper API.

    /// Submits a ZooKeeper connection's requests that need not wait for earlier writes. Continues
    /// even if the member refuses a write.
    fn serve_tree(&mut self, id: usize) -> Result<(), String> {
        let connection = &mut self.tree.connections[id];
        let TreeConnection { node, session, .. } = *connection;
        let n = &self.nodes[node];
        connection.is_closed |= !n.runs() || n.boot != connection.boot;
        if connection.is_closed || connection.inbox.is_empty() {
            return Ok(());
        }
        if n.paused {
            self.schedule_within(100_000, move |w| w.serve_tree(id));
            return Ok(());
        }

        let mut refused = Vec::new();
        while let Some(member) = &mut self.nodes[node].member {
            let TreeConnection { inbox, next_number, open_writes, .. } =
                &mut self.tree.connections[id];
            // Writes are pipelined. Any other request waits for the writes before it.
            let is_due =
                |request: &mut Request| *open_writes == 0 || matches!(request, Request::Write(_));
            let Some(request) = inbox.pop_front_if(is_due) else { break };

            let submitted = match &request {
                Request::Connect(create, seen) => {
                    let create = create.clone().map(Op::SessionCreate);
                    let connect = Op::TreeConnect { session, secret: SECRET, seen: *seen };
                    let then = create.into_iter().chain([connect]).collect();
                    member.submit(Txn { then, ..Txn::default() })
                }
                Request::Write(write) => {
                    let write = TreeWrite { number: *next_number, ..write.clone() };
                    *next_number += 1;
                    *open_writes += 1;
                    let mut txn = Txn::of(Op::Tree(Box::new(write)));
                    self.options.tamper_with(member.machine(), &mut txn);
                    member.submit(txn)
                }
                Request::Read => {
                    self.read_tree(id)?;
                    continue;
                }
                Request::Ping => {
                    self.guarantees.renewing(session, self.now);
                    Ok(member.renew(session, 0))
                }
                Request::Close => {
                    self.guarantees.end_requested(session);
                    self.tree.oracle.closing.insert(session);
                    member.submit(Txn::of(Op::SessionEnd { session, token: None }))
                }
            };

            let pending = PendingRequest { id, request, step: self.step, sent_us: self.now };
            match submitted {
                Ok(ticket) => drop(self.tree.tickets.insert(ticket, pending)),
                Err(reason) => refused.push((pending, Completion::Refused(reason))),
            }
        }

        self.poll_soon(node);
        for (pending, completion) in refused {
            self.handle_tree_completion(pending, completion)?;
        }
        Ok(())
    }

    /// Serves a read from the member's own state, which must not take the client back in time.
    fn read_tree(&mut self, id: usize) -> Result<(), String> {
        let node = self.tree.connections[id].node;
        let Some(member) = &self.nodes[node].member else { return Ok(()) };
        let paths = self.tree.oracle.read(node, member.machine())?;
        let at = member.machine().revision();

        let Some(client) = self.tree_client(id) else { return Ok(()) };
        if at < client.seen {
            return Err(format!(
                "n{node} reads at {at} for a client that has seen {}",
                client.seen
            ));
        }
        client.paths = paths;
        client.seen = at;
        Ok(())
    }

    /// Emits the changes of a poll, and handles the completions that belong to ZooKeeper clients.
    pub(super) fn tree_effects(&mut self, node: usize, out: &mut Effects) -> Result<(), String> {
        let is_late = self.options.bug == Some(Bug::LateEvents) && !out.restored;
        if !is_late {
            self.emit_changes(node, out)?;
        }
        for (ticket, completion) in std::mem::take(&mut out.completions) {
            match self.tree.tickets.remove(&ticket) {
                Some(pending) => self.handle_tree_completion(pending, completion)?,
                None => out.completions.push((ticket, completion)),
            }
        }
        if is_late { self.emit_changes(node, out) } else { Ok(()) }
    }

    /// Shows a member's changes to the oracle, and closes the connections that they invalidate:
    /// those whose session has ended or moved, or all of them if a snapshot (`out.restored`)
    /// skipped events.
    fn emit_changes(&mut self, node: usize, out: &Effects) -> Result<(), String> {
        self.tree
            .oracle
            .observe(node, &out.changes, out.restored)
            .map_err(|reason| format!("n{node}: {reason}"))?;

        if let Some(member) = self.nodes[node].member.as_ref().filter(|_| out.restored) {
            self.tree.oracle.catch_up(node, member.machine())?;
            for connection in &mut self.tree.connections {
                connection.is_closed |= connection.node == node;
            }
        }

        for Change { record, .. } in &out.changes {
            let Some(session) = tree::session_of(record) else { continue };
            for (id, connection) in self.tree.connections.iter_mut().enumerate() {
                let is_established = !connection.is_closed && connection.since.is_some();
                if connection.node != node || connection.session != session || !is_established {
                    continue;
                }
                connection.is_closed = true;

                // Count a rare race: a delayed connect took the session from the client's newer
                // connection.
                let has_moved = !record.is_tombstone();
                let is_in_use = self.tree.clients[connection.client].connection == Some(id);
                if has_moved && is_in_use {
                    self.counts.add("sessions taken by an abandoned connection", 1);
                    self.trace.log(|| {
                        format!(
                            "{} us: connection {id} loses its session to an older one",
                            self.now
                        )
                    });
                }
            }
        }
        Ok(())
    }

    /// Checks the outcome of a ZooKeeper request, and passes it on to the client. A request that is
    /// rejected or lost closes its connection.
    fn handle_tree_completion(
        &mut self,
        pending: PendingRequest,
        mut completion: Completion,
    ) -> Result<(), String> {
        let PendingRequest { id, request, step, sent_us } = pending;
        let TreeConnection { node, session, .. } = self.tree.connections[id];
        self.trace
            .log(|| format!("{} us: n{node} replies on connection {id}: {completion:?}", self.now));
        if let Some(tamper) = self.options.tamper_reply
            && let Completion::Done(reply) = &mut completion
        {
            tamper(&Txn::default(), reply);
        }

        // `done_at` is the revision of the reply, if the request succeeded.
        let reply = if let Completion::Done(reply) = &completion { Some(reply) } else { None };
        let done_at = reply.filter(|reply| reply.result.is_ok()).map(|reply| reply.revision);
        let stays_open = match (request, &completion, done_at) {
            // The session already has a newer connection. Retry the connect only if the client
            // still uses this one, and with revision 0, which moves the session in any case.
            (Request::Connect(..), _, Some(_)) if reply.is_some_and(is_late_connect) => {
                let is_in_use = self.tree_client(id).is_some();
                self.counts.add("late connects that moved no session", (!is_in_use).into());
                if is_in_use {
                    self.tree.connections[id].inbox.push_back(Request::Connect(None, Revision(0)));
                }
                is_in_use
            }

            // The session is now on this connection, which the commit's revision identifies.
            (Request::Connect(create, _), _, Some(at)) => {
                self.tree.oracle.check_events_sent(node, at)?;
                self.tree.connections[id].since = Some(at);
                self.counts.add("moved sessions", create.is_none().into());
                if let Some(create) = create {
                    self.guarantees.created(&create, at.0, sent_us);
                }
                true
            }

            // The session cannot be resumed, so it must really have ended.
            (Request::Connect(None, _), Completion::Done(_), None) => {
                self.record_ended_sessions(node)?;
                self.guarantees.reported_ended(session)?;
                if let Some(client) = self.tree_client(id) {
                    client.session = None;
                }
                false
            }

            (Request::Write(write), Completion::Done(_) | Completion::Refused(_), _) => {
                self.tree.oracle.completed(node, &write, reply)?;
                let connection = &mut self.tree.connections[id];
                connection.open_writes -= 1;
                // This deliberate bug carries on after a lost write, and reuses its number.
                let skips = self.options.bug == Some(Bug::SkipLostWrite) && done_at.is_none();
                if skips {
                    connection.next_number = connection.next_number.min(write.number);
                }
                done_at.is_some() || skips
            }

            (Request::Ping, Completion::Renewed(Ok(renewal)), _) => {
                self.guarantees.renewed(session, renewal.token, step, sent_us, self.now)?;
                true
            }
            // The session was closed, or the request failed or has an unknown outcome.
            _ => false,
        };
        self.tree.connections[id].is_closed |= !stays_open;

        // Only an open connection carries the reply to the client.
        let now = self.now;
        if !self.tree.connections[id].is_closed
            && let Some(client) = self.tree_client(id)
        {
            client.session = Some(session);
            client.last_reply_us = now;
            client.seen = client.seen.max(done_at.unwrap_or_default());
        }

        // Submit the requests that were held back until this reply.
        self.schedule(0, move |w| w.serve_tree(id));
        Ok(())
    }
}

fn is_late_connect(reply: &Reply) -> bool {
    let Ok(done) = &reply.result else { return false };
    matches!(done.results[..], [OpReply::SessionCreated { token: 0, .. }])
}

/// Generates a write or multi that first creates a znode called `name`. The later changes may fail,
/// because other clients use the same znodes.
fn draw_changes(name: &str, paths: &mut Vec<Arc<str>>, random: &mut Random) -> Vec<TreeChange> {
    let data = || Some(name.as_bytes().into());
    let parent: &str =
        if paths.is_empty() || random.chance(3, 4) { "" } else { random.pick::<Arc<str>>(paths) };
    let is_sequential = random.chance(2, 3);
    let create = TreeChange::Create(NewZnode {
        path: format!("{parent}/{name}").into(),
        data: data(),
        acl: vec![AclEntry::anyone(perms::ALL)],
        lifetime: if random.chance(2, 3) {
            ZnodeLifetime::Session
        } else {
            ZnodeLifetime::UntilDeleted
        },
        is_sequential,
    });
    // Two sequential creates in one multi must get different names.
    let copies = if is_sequential && random.chance(1, 8) { 2 } else { 1 };
    let mut changes = vec![create; copies];

    // Delete more znodes when the tree is large, to keep it small.
    let extra_changes = random.below(2 + paths.len() as u64 / 6).min(4).min(paths.len() as u64);
    for _ in 0..extra_changes {
        let at = random.index(paths.len());
        // Version -1 matches any version.
        let version = *random.pick(&[-1, -1, -1, -1, 0, 1]);
        let path = (*paths[at]).into();
        changes.push(match random.below(6) {
            // A check or an update may expect the wrong version, which fails the multi half-way.
            0 => TreeChange::Check { path, version },
            1 => TreeChange::SetData { path, data: data(), version },
            // Most changes are deletions. The client forgets the path at once.
            _ => {
                paths.swap_remove(at);
                TreeChange::Delete { path, version: -1 }
            }
        });
    }
    changes
}
