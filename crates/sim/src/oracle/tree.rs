//! Checks the guarantees of the znode tree for ZooKeeper clients.
//!
//! - The writes of a connection take effect in order. None takes effect after an earlier one was
//!   lost, or after its session has moved to another connection.
//! - A write that failed or was refused changes nothing.
//! - The numbers in the sequence names of a parent only grow, so no name is issued twice.
//! - An ephemeral znode is deleted in the commit that ends its session.
//! - A member emits the changes of a revision before any reply or read that reflects them.
//! - Each znode's child count is correct.
//!
//! The check builds its own tree from the changes that members emit, and compares reads with it.
//! Every write begins by creating a znode that is named after the write ([`name`]). So its commit
//! is recognised even if its reply is lost. Changes do not carry znode data, which is only compared
//! between members (`state.rs`).

use crate::trace::Counts;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenure_machine::*;

/// The name of the first znode that a write creates, without a sequence number.
pub fn name(connection: Revision, number: u64) -> String {
    format!("{connection}-{number}-")
}

/// Splits a path built from `name` into parent, connection, write number, and sequence number.
fn parse(path: &str) -> Option<(&str, Revision, usize, Option<u64>)> {
    let (parent, name) = path.rsplit_once('/')?;
    let mut numbers = name.split('-').map(|part| part.parse::<u64>().ok());
    Some((parent, Revision(numbers.next()??), numbers.next()?? as usize, numbers.next()?))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum WriteOutcome {
    Unknown,
    Done,
    /// The write was executed in order, but one of its operations failed.
    Failed,
    Refused,
}

struct SentWrite {
    session: SessionId,
    is_ephemeral: bool,
    /// Whether the write may legitimately fail. If not, it must take effect when it is executed.
    may_fail: bool,
    outcome: WriteOutcome,
    /// The revision of the write's commit, once known.
    at: Option<Revision>,
}

/// The changes to znodes and sessions in one revision, and the state after them.
#[derive(Clone, Default)]
struct TreeCommit {
    records: Vec<Record>,
    znodes: BTreeMap<Arc<str>, Arc<Znode>>,
    /// The live sessions, each with its newest connection.
    sessions: BTreeMap<SessionId, Revision>,
}

#[derive(Default)]
pub struct TreeOracle {
    commits: BTreeMap<Revision, TreeCommit>,
    /// For each member, the revision up to which it has emitted changes.
    emitted: BTreeMap<usize, Revision>,
    /// The writes of each connection, in the order in which they were sent.
    writes: BTreeMap<Revision, Vec<SentWrite>>,
    /// The highest sequence number issued under each parent znode. No path is created twice.
    sequences: BTreeMap<String, u64>,
    /// Sessions that their clients have asked to close.
    pub closing: BTreeSet<SessionId>,
    pub counts: Counts,
}

/// The session that a record is about.
pub fn session_of(record: &Record) -> Option<SessionId> {
    let id = native_name(record, SESSIONS)?;
    id.try_into().ok().map(u64::from_be_bytes).map(SessionId)
}

fn path_of(record: &Record) -> Option<&str> {
    std::str::from_utf8(native_name(record, Znode::KIND)?).ok()
}

fn native_name(record: &Record, kind: u8) -> Option<&[u8]> {
    record.name().strip_prefix(&[kind]).filter(|_| record.key()[0] == Space::Native as u8)
}

/// The records of znodes and sessions, by revision.
fn commits_in(changes: &[Change]) -> BTreeMap<Revision, Vec<Record>> {
    let mut commits = BTreeMap::<_, Vec<_>>::new();
    for Change { record, .. } in changes {
        if path_of(record).is_some() || session_of(record).is_some() {
            commits.entry(record.mod_revision()).or_default().push(record.clone());
        }
    }
    commits
}

impl TreeOracle {
    /// Records the next write that a client is about to send on its connection.
    pub fn sent(&mut self, write: &TreeWrite) {
        let is_ephemeral = match &write.changes[0] {
            TreeChange::Create(new) => new.lifetime == ZnodeLifetime::Session,
            _ => false,
        };
        let is_safe = |change: &TreeChange| match change {
            TreeChange::Create(new) => new.path.rfind('/') == Some(0),
            _ => false,
        };
        let may_fail = !write.changes.iter().all(is_safe);
        let sent = SentWrite {
            session: write.session,
            is_ephemeral,
            may_fail,
            outcome: WriteOutcome::Unknown,
            at: None,
        };
        self.writes.entry(write.connection).or_default().push(sent);
    }

    /// Records the changes that a member emitted. It must not skip any, unless a snapshot replaced
    /// its state.
    pub fn observe(
        &mut self,
        member: usize,
        changes: &[Change],
        may_skip: bool,
    ) -> Result<(), String> {
        for (at, records) in commits_in(changes) {
            let before = self.emitted.insert(member, at).unwrap_or_default();
            if self.commits.last_key_value().is_none_or(|(newest, _)| *newest < at) {
                self.add(at, records)?;
            } else if self.commits.get(&at).is_none_or(|known| known.records != records) {
                return Err(format!(
                    "commit {at} of the tree is {records:?} here and was different elsewhere"
                ));
            }
            let previous = self.commits.range(..at).next_back().map_or(Revision(0), |(at, _)| *at);
            if !may_skip && !(previous..at).contains(&before) {
                return Err(format!(
                    "the events of revision {at} follow those of {before}, not of {previous}"
                ));
            }
        }
        Ok(())
    }

    /// Reads missed changes from a member that has restarted or installed a snapshot. A restart may
    /// apply entries whose changes no member has emitted.
    pub fn catch_up(&mut self, member: usize, machine: &Machine) -> Result<(), String> {
        let from = self.commits.last_key_value().map_or(Revision(0), |(at, _)| at.next());
        let mut changes = Vec::new();
        for kind in [Znode::KIND, SESSIONS] {
            let key = |kind| Key::new(Space::Native, NamespaceId::DEFAULT, &[kind]);
            let span = Span { start: key(kind), end: Some(key(kind + 1)) };
            let slice = match machine.changes(&span, from, usize::MAX) {
                Err(Rejection::Compacted { lowest }) => machine.changes(&span, lowest, usize::MAX),
                slice => slice,
            };
            changes.extend(slice.map_err(|reason| reason.to_string())?.changes);
        }

        // Znodes and sessions were read separately, so restore their order within each commit.
        changes.sort_by_key(|change| change.record.meta().index);
        let may_skip_commits = true;
        self.observe(member, &changes, may_skip_commits)?;
        self.emitted.insert(member, machine.revision());
        Ok(())
    }

    /// Applies the records of a new commit to the oracle's own tree, and checks the result.
    fn add(&mut self, at: Revision, records: Vec<Record>) -> Result<(), String> {
        let mut commit = self.commits.values().next_back().cloned().unwrap_or_default();
        for record in &records {
            match (session_of(record), path_of(record), WatchedValue::of(record)) {
                // A session begins or moves. This revision identifies its connection.
                (Some(session), _, Some(_)) => drop(commit.sessions.insert(session, at)),
                // A session ends. The counts show that runs reach both ways of losing ephemeral
                // znodes.
                (Some(session), _, None) => {
                    commit.sessions.remove(&session);
                    let had_nodes = records.iter().any(|record| path_of(record).is_some());
                    let is_closed = self.closing.contains(&session);
                    let label = if is_closed {
                        "closed sessions with nodes"
                    } else {
                        "expired sessions with nodes"
                    };
                    self.counts.add(label, had_nodes.into());
                }
                // A znode is created or changed.
                (_, Some(path), Some(WatchedValue::Object(Object::Znode(node)))) => {
                    let is_new = commit.znodes.insert(path.into(), node).is_none();
                    if is_new {
                        self.created(path, at, &commit)?;
                    }
                }
                // A znode is deleted.
                (_, Some(path), None) if commit.znodes.contains_key(path) => {
                    commit.znodes.remove(path);
                }
                _ => {
                    return Err(format!(
                        "commit {at} of the tree has an impossible change: {record:?}"
                    ));
                }
            }
        }

        self.check_tree(at, &commit)?;
        self.commits.insert(at, TreeCommit { records, ..commit });
        Ok(())
    }

    /// Checks that no ephemeral znode outlives its session, and that all child counts are right.
    fn check_tree(&self, at: Revision, commit: &TreeCommit) -> Result<(), String> {
        let mut children = BTreeMap::<&str, u32>::new();
        for path in commit.znodes.keys().filter(|path| path.len() > 1) {
            let parent = &path[..path.rfind('/').unwrap_or(0).max(1)];
            *children.entry(parent).or_default() += 1;

            // A znode's name identifies the write that created it, and so its session.
            let write = parse(path)
                .and_then(|(_, connection, number, _)| self.writes.get(&connection)?.get(number));
            if let Some(write) = write
                && write.is_ephemeral
                && !commit.sessions.contains_key(&write.session)
            {
                return Err(format!("node {path} outlives its session {} at {at}", write.session));
            }
        }

        let counted = commit
            .znodes
            .iter()
            .map(|(path, node)| (&**path, node.children))
            .filter(|(_, n)| *n > 0);
        if !counted.eq(children.iter().map(|(path, n)| (*path, *n))) {
            return Err(format!(
                "at {at} the numbers of children are {children:?}, in {:?}",
                commit.znodes
            ));
        }
        Ok(())
    }

    /// Records that a write has taken effect, as shown by the znode that it created.
    fn created(&mut self, path: &str, at: Revision, commit: &TreeCommit) -> Result<(), String> {
        // The name identifies the write. A sequential znode's name also has a number, which must
        // grow within its parent.
        let Some((parent, connection, number, sequence)) = parse(path) else { return Ok(()) };
        if let Some(sequence) = sequence {
            self.counts.add("sequence names", 1);
            let previous = self.sequences.insert(parent.to_owned(), sequence);
            if let Some(last) = previous
                && last >= sequence
            {
                return Err(format!("{path} is issued after sequence number {last}"));
            }
        }

        // A client must have sent the write, on the connection that has its session now.
        let write = self.writes.get_mut(&connection).and_then(|writes| writes.get_mut(number));
        let write = write.ok_or_else(|| format!("no client has asked for {path}"))?;
        if commit.sessions.get(&write.session) != Some(&connection) {
            return Err(format!("{path} is created at {at}, after its session has ended or moved"));
        }

        // One write may create several znodes, but all in one commit.
        let previous = write.at.replace(at);
        if let Some(first) = previous
            && first != at
        {
            return Err(format!(
                "write {number} of connection {connection} is done at {first} and again at {at}"
            ));
        }
        self.check_order(connection)
    }

    /// Checks a member's reply to a write. `None` means that the member refused to propose it.
    pub fn completed(
        &mut self,
        member: usize,
        write: &TreeWrite,
        reply: Option<&Reply>,
    ) -> Result<(), String> {
        let connection = write.connection;
        let number = write.number as usize;
        let label = format!("write {number} of connection {connection}");
        let result = reply
            .map(|reply| (reply.revision, reply.result.as_ref().map(|done| &done.results[..])));

        let outcome = match result {
            // The commit at the reply's revision must contain every change of the write.
            Some((at, Ok([OpReply::Tree(TreeReply::Done(_))]))) => {
                self.check_events_sent(member, at)?;
                let records = self.commits.get(&at).map_or(&[][..], |commit| &commit.records);
                let is_changed = |prefix: &str| {
                    records.iter().filter_map(path_of).any(|path| path.starts_with(prefix))
                };
                let mut changes = write
                    .changes
                    .iter()
                    .filter(|change| !matches!(change, TreeChange::Check { .. }));
                if self.writes[&connection][number].at != Some(at)
                    || !changes.all(|change| is_changed(change.path()))
                {
                    return Err(format!(
                        "{label} is acknowledged at {at}, but that commit is {records:?}"
                    ));
                }
                self.counts.add("writes to the tree", 1);
                WriteOutcome::Done
            }
            // The write ran, but one of its changes failed. Here, `at` is the index of that change.
            Some((_, Ok([OpReply::Tree(TreeReply::Failed { at, .. })]))) => {
                self.counts.add("multis that failed half-way", (*at > 0).into());
                WriteOutcome::Failed
            }
            Some((_, Ok(other))) => return Err(format!("{label} got the reply {other:?}")),

            // A write may be fenced only if its session has left, or an earlier write was lost.
            Some((at, Err(Rejection::Refused(reason)))) if reason.code == RuleErrorCode::Fenced => {
                let commit = self.commits.range(..=at).next_back();
                let current_connection =
                    commit.and_then(|(_, commit)| commit.sessions.get(&write.session));
                let was_executed = |earlier: &SentWrite| {
                    matches!(earlier.outcome, WriteOutcome::Done | WriteOutcome::Failed)
                };
                if current_connection != Some(&connection) {
                    self.counts.add("writes refused after a move", 1);
                } else if self.writes[&connection][..number].iter().all(was_executed) {
                    return Err(format!("{label} is refused although it was next in order"));
                } else {
                    self.counts.add("writes refused behind a lost one", 1);
                }
                WriteOutcome::Refused
            }
            Some((_, Err(_))) | None => WriteOutcome::Refused,
        };

        self.writes.entry(connection).or_default()[number].outcome = outcome;
        self.check_order(connection)
    }

    /// Checks that a connection's writes took effect in order, none after a lost one, and none that
    /// was reported as failed or refused.
    fn check_order(&self, connection: Revision) -> Result<(), String> {
        // The number of the first lost write, and the revision of the latest commit so far. A
        // write's `at` is the revision at which it changed the tree, if it did.
        let mut lost = None;
        let mut newest = None;
        for (number, write) in self.writes[&connection].iter().enumerate() {
            let error =
                |label: String| Err(format!("write {number} of connection {connection} {label}"));

            match (write.at, write.outcome, lost) {
                (Some(at), WriteOutcome::Failed | WriteOutcome::Refused, _) => {
                    return error(format!(
                        "is reported as {:?}, but changed the tree at {at}",
                        write.outcome
                    ));
                }
                // A write that failed was executed too, although it changed nothing.
                (Some(_), _, Some(lost)) | (_, WriteOutcome::Failed, Some(lost)) => {
                    return error(format!("was executed, but write {lost} before it was lost"));
                }
                (Some(at), ..) if write.at <= newest => {
                    return error(format!("at {at} overtook an earlier one"));
                }
                (Some(_), ..) => newest = write.at,
                // A write without a commit is lost, unless it may have run and failed.
                (None, outcome, _) if outcome == WriteOutcome::Refused || !write.may_fail => {
                    lost = lost.or(Some(number))
                }
                (None, ..) => {}
            }
        }
        Ok(())
    }

    /// Checks that a member has emitted the changes of revision `at`, before a reply exposes that
    /// revision to a client.
    pub fn check_events_sent(&self, member: usize, at: Revision) -> Result<(), String> {
        if self.emitted.get(&member).is_none_or(|emitted| *emitted < at) {
            return Err(format!("n{member} shows revision {at} before its events"));
        }
        Ok(())
    }

    /// Reads the whole tree at a member, and checks that it matches the emitted changes. Returns
    /// the paths of the znodes that clients have created.
    pub fn read(&mut self, member: usize, machine: &Machine) -> Result<Vec<Arc<str>>, String> {
        let root = machine.znode("/", &[], 0).ok().map(|root| ("/", &**root));
        // Changes carry no data, so it is left out of the comparison.
        let found = root.into_iter().chain(machine.znodes_below("/"));
        let found: Vec<_> =
            found.map(|(path, node)| (path, Znode { data: None, ..node.clone() })).collect();

        // A read must not show a change before the member has emitted it.
        let newest_change =
            found.iter().map(|(_, node)| node.changed.max(node.children_changed)).max();
        self.check_events_sent(member, newest_change.unwrap_or_default())?;

        let at = machine.revision();
        let empty = BTreeMap::new();
        let znodes =
            self.commits.range(..=at).next_back().map_or(&empty, |(_, commit)| &commit.znodes);
        let actual = found.iter().map(|(path, node)| (*path, node));
        let expected = znodes.iter().map(|(path, node)| (&**path, &**node));
        if !actual.eq(expected) {
            return Err(format!(
                "n{member} has {found:?} at {at}, but the events have described {znodes:?}"
            ));
        }

        for (path, node) in &found {
            let names = machine.znode_children(path);
            if names.len() != node.children as usize {
                return Err(format!(
                    "n{member} lists {names:?} as the children of {path}: {node:?}"
                ));
            }
        }

        self.counts.add("reads of the tree", 1);
        Ok(znodes.keys().filter(|path| parse(path).is_some()).cloned().collect())
    }
}
