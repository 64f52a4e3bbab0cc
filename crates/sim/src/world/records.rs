//! Clients whose idempotency records move to record files, which hold only a few records here.
//!
//! A client sends `once` with a new or a known key to any member, each time with another result. It
//! must get the result of the call that ran, and a key that is never deleted must run only once.
//! Other keys are deleted or expire, so that files are compacted and removed. Meanwhile, files get
//! damaged or vanish. In the end, every member must have every result.

use super::process::{Node, NodeCondition};
use super::{SECOND, World};
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::*;
use tenure_replica::{Completion, Disk as _, Effects, record_file};

const SCOPE: &str = "archive";

#[derive(Default)]
pub(super) struct RecordClients {
    keys: u64,
    /// The key of each pending `once`, or the file of each read. `None` for other requests.
    tickets: BTreeMap<Ticket, Option<u64>>,
    /// The body of the first reply for each key and attempt.
    results: BTreeMap<u64, BTreeMap<u64, String>>,
    /// The files that were damaged at some member.
    damaged: BTreeSet<u64>,
    /// The final reads of whole files that have not succeeded yet, by member and file.
    unread: BTreeSet<(usize, u64)>,
}

/// Whether a key is never deleted, and outlasts the run.
fn is_permanent(key: u64) -> bool {
    key.is_multiple_of(3)
}

impl World {
    /// Sends one request about a new or known key to any member, sometimes after damaging one of
    /// its record files, and schedules the next request.
    pub(super) fn use_records(&mut self) -> Result<(), String> {
        if self.healing {
            return Ok(());
        }
        let pause = self.rest_until.saturating_sub(self.now) + self.random.below(60_000);
        self.schedule(pause, Self::use_records);

        let node = self.random.index(self.nodes.len());
        if self.random.chance(1, 10) {
            self.damage_record_file(node);
        }

        let is_new = self.random.coin();
        self.records.keys += u64::from(is_new);
        let number =
            if is_new { self.records.keys } else { self.random.below(self.records.keys + 1) };
        let scope = SCOPE.to_owned();
        let key = number.to_string();
        let n = &mut self.nodes[node];
        let Some(member) = n.member.as_mut().filter(|_| !n.paused) else { return Ok(()) };

        // First make record files tiny. After that, delete a known key that is not permanent, or
        // send `once` with a fresh result. Only the replies to `once` are checked.
        let has_default_limit =
            member.machine().limit(Limit::RecordsPerFile) == Limit::RecordsPerFile.default_value();
        let (op, key_to_check) = if has_default_limit {
            (Op::SetLimit { limit: Limit::RecordsPerFile, value: self.random.between(1, 9) }, None)
        } else if !is_new && !is_permanent(number) && self.random.chance(2, 3) {
            (v1::IdempotencyDeleteRequest { scope, key, ..Default::default() }.into(), None)
        } else {
            let body = format!("{key}:{:0200}", self.random.u64());
            let result = Some(v1::IdempotencyResult { body, ..Default::default() });
            // A permanent key outlasts the run. The others expire after a minute.
            let retention_ms =
                Some(if is_permanent(number) { 10_000_000 + self.now } else { 60_000 });
            let once = v1::IdempotencyOnceRequest {
                scope,
                key,
                result,
                retention_ms,
                ..Default::default()
            };
            (once.into(), Some(number))
        };

        if let Ok(ticket) = member.submit(Txn::of(op)) {
            self.records.tickets.insert(ticket, key_to_check);
        }
        self.poll_soon(node);
        Ok(())
    }

    /// Whether a file may be damaged at a member. If it is a record file, that happens only once,
    /// and only while at least two other voters have it.
    pub(super) fn may_damage(&mut self, node: usize, name: &str) -> bool {
        let Some(file) = record_file::id_of(name) else { return true };
        let voters = self.voters();
        let has_copy = |n: &&Node| {
            let is_sound =
                n.condition == NodeCondition::Healthy && !n.flipped && voters.contains(&n.id);
            is_sound && n.id != self.nodes[node].id && n.disk.content(name).is_some()
        };
        self.nodes.iter().filter(has_copy).count() >= 2 && self.records.damaged.insert(file)
    }

    /// Removes or truncates one of a member's record files, or flips a bit in it.
    fn damage_record_file(&mut self, node: usize) {
        let disk = self.nodes[node].disk.clone();
        let names: Vec<_> =
            disk.names().into_iter().filter(|name| record_file::id_of(name).is_some()).collect();
        if names.is_empty() {
            return;
        }
        let name = self.random.pick(&names);
        if !self.may_damage(node, name) {
            return;
        }
        let Some(mut bytes) = disk.content(name).filter(|bytes| !bytes.is_empty()) else { return };

        self.counts.add("damaged record files", 1);
        self.trace.log(|| format!("{} us: {name} of n{node} is damaged", self.now));
        let at = self.random.index(bytes.len());
        match self.random.below(3) {
            0 => return drop(disk.clone().remove(name)),
            1 => bytes.truncate(at),
            _ => bytes[at] ^= 1 << self.random.below(8),
        }
        disk.overwrite(name, bytes);
    }

    /// Removes and checks the completions that belong to these clients.
    pub(super) fn record_effects(&mut self, node: usize, out: &mut Effects) -> Result<(), String> {
        for (ticket, completion) in std::mem::take(&mut out.completions) {
            match (self.records.tickets.remove(&ticket), completion) {
                (None, completion) => out.completions.push((ticket, completion)),
                (Some(Some(key)), Completion::Done(reply)) => self.check_once(node, key, reply)?,
                (Some(Some(file)), Completion::Records { records, is_final: true }) => {
                    let index = self.nodes[node]
                        .member
                        .as_ref()
                        .and_then(|member| member.machine().record_file(file));
                    if index.is_some_and(|index| index.count_missing(&records, None) > 0) {
                        self.check_loss(node, file)?;
                    }
                    self.records.unread.remove(&(node, file));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// A result may be lost only if its file was damaged, and every whole copy has left.
    fn check_loss(&mut self, node: usize, file: u64) -> Result<(), String> {
        let left = self.nodes.iter().filter(|n| n.condition != NodeCondition::Healthy).count();
        if left < 2 || !self.records.damaged.contains(&file) {
            return Err(format!("n{node} has lost results of {}", record_file::name(file)));
        }
        self.counts.add("results lost with all their copies", 1);
        Ok(())
    }

    /// Checks the reply to `once`: an attempt always has the same result, and a permanent key has
    /// only one attempt.
    fn check_once(&mut self, node: usize, key: u64, reply: Reply) -> Result<(), String> {
        let record = match reply.result.as_ref().map(|done| &done.results[..]) {
            Ok([OpReply::Call(call)]) => match &**call {
                CallReply::IdempotencyOnce(once) => once.record.clone().unwrap_or_default(),
                other => return Err(format!("`once` of {key} got {other:?}")),
            },
            Err(Rejection::Refused(error)) if error.code == RuleErrorCode::ResultNotRetained => {
                return self.check_missing_result(node, key);
            }
            other => return Err(format!("`once` of {key} got {other:?}")),
        };
        self.counts.add("checked results", 1);

        let body = record.result.unwrap_or_default().body;
        let attempts = self.records.results.entry(key).or_default();
        let first = attempts.entry(record.attempt).or_insert_with(|| body.clone());
        if *first != body || !body.starts_with(&format!("{key}:")) {
            return Err(format!("n{node} replays `{body}` for {key} instead of `{first}`"));
        }
        if is_permanent(key) && attempts.len() > 1 {
            Err(format!("{key} ran twice: {attempts:?}"))
        } else {
            Ok(())
        }
    }

    /// Checks that the loss of its record file explains why a permanent key has no result.
    fn check_missing_result(&mut self, node: usize, key: u64) -> Result<(), String> {
        // Any other key may have been deleted while its result was read.
        if !is_permanent(key) {
            return Ok(());
        }

        let Some(member) = &self.nodes[node].member else { return Ok(()) };
        let name = RecordName::new(SCOPE, &key.to_string());
        let record = member.machine().idempotency_record(NamespaceId::DEFAULT, &name);
        let file = record.map(|record| match &record.state {
            RecordState::Done(done) => RecordRef::of(Some(&done.result())).map_or(0, |at| at.file),
            RecordState::Open(_) => 0,
        });
        file.map_or(Ok(()), |file| self.check_loss(node, file))
    }

    /// Checks at the end of a run that every member can read all of its record files, and has
    /// deleted the ones that it no longer needs.
    pub(super) fn check_record_files(&mut self, members: &BTreeSet<usize>) -> Result<(), String> {
        for &node in members {
            let files =
                self.nodes[node].member.iter().flat_map(|member| member.machine().record_files());
            self.records.unread.extend(files.map(|(file, _)| (node, file)));
        }

        // A file is dead if the member's state no longer refers to it.
        let is_tidy = |n: &Node| {
            let mut files = n.disk.names().into_iter().filter_map(|name| record_file::id_of(&name));
            n.member
                .as_ref()
                .is_none_or(|member| files.all(|file| member.machine().record_file(file).is_some()))
        };
        // A replacement that is under way may remove a member during this check.
        let unread = |w: &Self| -> Vec<(usize, u64)> {
            w.records
                .unread
                .iter()
                .copied()
                .filter(|(node, _)| w.nodes[*node].condition != NodeCondition::Removed)
                .collect()
        };
        let is_done =
            |w: &Self| unread(w).is_empty() && members.iter().all(|node| is_tidy(&w.nodes[*node]));

        // Repeat the reads that have not finished. `record_effects` checks their results.
        for _ in 0..10 {
            for (node, file) in unread(self) {
                let Some(member) = &mut self.nodes[node].member else { continue };
                self.records.tickets.insert(member.read_records(file, None), Some(file));
                self.poll_soon(node);
            }
            if self.run_to(self.now + 3 * SECOND, is_done)? {
                return Ok(());
            }
        }

        let unread = unread(self);
        if unread.is_empty() {
            return Err("a member keeps a dead record file".to_owned());
        }
        // An absent voter may have the last copy.
        unread.into_iter().try_for_each(|(node, file)| self.check_loss(node, file))
    }
}
