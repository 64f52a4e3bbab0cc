//! Runs the operations of a write, alone or as a transaction, and fires events.

use std::ops::Bound;
use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::coded::encoded;
use crate::entry::command::Limit;
use crate::entry::consul::{
    CatalogVerb, ConsulKey, ConsulOp, ConsulReply, ConsulWrite, Event, Row, TableIndex,
};
use crate::entry::reply::{OpReply, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::rules::consul::{key_of, precondition_failed};
use crate::state::Machine;
use crate::tables::meter::logical_bytes;
use crate::tables::schema::{Object, Stored};
use crate::types::*;

/// How many events are kept, as in Consul.
const EVENTS_KEPT: usize = 256;

impl Commit<'_> {
    pub(crate) fn consul_write(&mut self, write: &ConsulWrite) -> Result<OpReply, Rejection> {
        if !self.alone || self.txn.namespace != NamespaceId::DEFAULT {
            return Err(Rejection::invalid(
                "a write of Consul must be alone, and in the default namespace",
            ));
        }
        if let [ConsulOp::RaiseIndex(index)] = write.ops[..] {
            return self
                .raise_index(index)
                .map(|()| OpReply::Consul(ConsulReply::Done(Vec::new())));
        }
        self.meter.scan(self.m.keys_in_trees(&write.ops)).for_each(drop);
        self.check_budget()?;
        let run = if write.is_txn { Self::consul_txn } else { Self::consul_ops };
        self.batched(|commit| run(commit, &write.ops)).map(OpReply::Consul)
    }

    fn raise_index(&mut self, index: Revision) -> Result<(), Rejection> {
        if index <= self.base {
            return Ok(());
        }
        // Otherwise a later restore would issue tokens again.
        if index > revision_at(self.m.wall.0).max(Revision(u32::MAX.into())) {
            return Err(Rejection::invalid(format!(
                "the index {index} is too high to continue from"
            )));
        }
        self.at = index;
        // Like a restore, this looks to blocking queries as if any key may have changed.
        self.bump_table_index(TableIndex::REAPED_TOMBSTONES);
        Ok(())
    }

    fn consul_txn(&mut self, ops: &[ConsulOp]) -> Result<ConsulReply, Rejection> {
        self.m.check_consul_txn(ops)?;

        let mut results = Vec::new();
        let mut reply_bytes = 0;
        for op in ops {
            let result = self.consul_op(op);
            self.meter.charge_operation();
            self.check_budget()?;
            for row in result.iter().flatten() {
                reply_bytes += self.charge_row(row)?;
                self.m.check_reply_bytes(reply_bytes)?;
            }
            results.push(result);
        }
        all_or_failures(results.into_iter()).map(ConsulReply::Done)
    }

    fn consul_ops(&mut self, ops: &[ConsulOp]) -> Result<ConsulReply, Rejection> {
        let mut rows = Vec::new();
        for op in ops {
            self.meter.charge_operation();
            self.check_budget()?;
            match self.m.check_key(op).and_then(|()| self.consul_op(op)) {
                Ok(more) => {
                    more.iter().try_for_each(|row| self.charge_row(row).map(drop))?;
                    rows.extend(more);
                }
                // A conflict needs no rollback: a compare fails before its operation has changed
                // anything.
                Err(Rejection::Refused(reason))
                    if reason.code == RuleErrorCode::Conflict && ops.len() == 1 =>
                {
                    return Ok(ConsulReply::PreconditionFailed);
                }
                Err(rejection) => return Err(rejection),
            }
        }
        Ok(ConsulReply::Done(rows))
    }

    /// Charges for a row of the reply, and returns its size in logical bytes.
    fn charge_row(&self, row: &Row) -> Result<u64, Rejection> {
        let bytes = match row {
            Row::Key(pair) => 64 + pair.key.len() + pair.value.len(),
            Row::Service(service) => logical_bytes(&Object::CatalogService(service.clone())),
            Row::Check(check) => logical_bytes(&Object::CatalogCheck(check.clone())),
            other => encoded(other).len(),
        };
        self.meter.charge(bytes);
        self.check_budget().map(|()| bytes as u64)
    }

    /// Passes one operation to its rule, and returns its rows for the reply.
    fn consul_op(&mut self, op: &ConsulOp) -> Result<Vec<Row>, Rejection> {
        match op {
            _ if op.only_reads() => return self.m.consul_get(op),
            ConsulOp::Invalid(_) => unreachable!("it counts as a read"),
            ConsulOp::RaiseIndex(_) => {
                return Err(Rejection::invalid("raising the index must be the only operation"));
            }

            ConsulOp::Key(op) => return self.change_key(op),
            ConsulOp::Node { verb, spec } => self.change_node(*verb, spec)?,
            ConsulOp::Service { verb, node, spec } => self.change_service(*verb, node, spec)?,
            ConsulOp::Check { verb, node, spec, result } => {
                self.change_check(*verb, node, spec, result)?
            }

            ConsulOp::SessionCreate(session) => self.create_consul_session(session)?,
            ConsulOp::SessionDestroy(id) => self.destroy_consul_session(*id)?,
            ConsulOp::SessionsDestroy { node } => {
                let ended = self.end_sessions_of(node, |session| session.ttl_ms == 0)?;
                return Ok(vec![Row::Count(ended)]);
            }
            ConsulOp::Attach { spec, agent, port } => self.attach(spec, agent, *port)?,
            ConsulOp::Agent { node, request } => self.agent_op(node, request)?,
            ConsulOp::Fire(event) => return Ok(vec![Row::Event(self.fire(event))]),
        }

        // Of the remaining operations, only a `Set` returns something: the entry as it is now.
        match op {
            ConsulOp::Node { verb, .. }
            | ConsulOp::Service { verb, .. }
            | ConsulOp::Check { verb, .. }
                if matches!(verb, CatalogVerb::Set(_)) =>
            {
                self.m.consul_get(op)
            }
            _ => Ok(Vec::new()),
        }
    }

    fn fire(&mut self, event: &Event) -> Arc<Event> {
        let event = Arc::new(Event { fired: self.at, ..event.clone() });
        self.set_object(
            &key_of::<Event>(self.at.0.to_be_bytes()),
            Some(Object::Event(event.clone())),
        );
        let all = || self.m.objects.list::<Event>(NamespaceId::DEFAULT, b"", Bound::Unbounded);
        let oldest =
            all().next().filter(|_| all().count() > EVENTS_KEPT).map(|(key, _)| key.clone());
        if let Some(oldest) = oldest {
            self.set_object_silently(&oldest, None);
        }
        event
    }

    /// Records that this commit has changed a table, and wakes the blocking queries on it.
    pub(super) fn bump_table_index(&mut self, table_index: &str) {
        if self.m.table_index(table_index) != self.at.0 {
            self.put_object(&key_of::<TableIndex>(table_index), TableIndex { value: self.at.0 });
        }
    }

    pub(super) fn set_table_index_silently(&mut self, table_index: &str, value: u64) {
        self.set_object_silently(
            &key_of::<TableIndex>(table_index),
            Some(TableIndex { value }.into_object()),
        );
    }
}

impl Machine {
    /// Runs a transaction whose operations only read.
    pub(crate) fn consul_read_txn(&self, ops: &[ConsulOp]) -> Result<Vec<Row>, Rejection> {
        self.check_consul_txn(ops)?;
        all_or_failures(ops.iter().map(|op| self.consul_get(op)))
    }

    /// Validates a transaction before it runs. As in Consul, if there are lock delays or empty key
    /// names, only those errors are reported.
    fn check_consul_txn(&self, ops: &[ConsulOp]) -> Result<(), Rejection> {
        let limit = self.limit(Limit::TxnKeys);
        if self.keys_in_trees(ops).nth(limit as usize).is_some() {
            let reason = format!("the transaction covers more than {limit} keys: split it");
            return Err(RuleError::new(RuleErrorCode::TooLarge, reason).into());
        }
        all_or_failures(ops.iter().map(|op| self.check_key(op).map(|()| Vec::new()))).map(drop)
    }

    /// The keys and tombstones that the operations on trees cover.
    fn keys_in_trees<'a>(
        &'a self,
        ops: &'a [ConsulOp],
    ) -> impl Iterator<Item = &'a Arc<ConsulKey>> {
        let trees = ops.iter().filter_map(|op| match op {
            ConsulOp::Key(op) if op.verb.is_tree() => Some(&op.key),
            _ => None,
        });
        trees.flat_map(|prefix| self.consul_keys(prefix))
    }

    /// Reads the key, node, service or check that an operation refers to.
    fn consul_get(&self, op: &ConsulOp) -> Result<Vec<Row>, Rejection> {
        let row = match op {
            ConsulOp::Key(op) => return self.read_key(op),
            ConsulOp::Node { spec, .. } => {
                let node = self.catalog_node(&spec.name).cloned().map(Row::Node);
                node.ok_or_else(|| format!("node {:?} doesn't exist", spec.name))
            }
            ConsulOp::Service { node, spec, .. } => {
                let service = self.catalog_service(node, &spec.id).cloned().map(Row::Service);
                service
                    .ok_or_else(|| format!("service {:?} on node {node:?} doesn't exist", spec.id))
            }
            ConsulOp::Check { node, spec, .. } => {
                let check = self.catalog_check(node, &spec.id).cloned().map(Row::Check);
                check.ok_or_else(|| format!("check {:?} on node {node:?} doesn't exist", spec.id))
            }
            ConsulOp::Invalid(reason) => Err(reason.to_string()),
            _ => Err("this operation does not read".to_owned()),
        };

        row.map(|row| vec![row]).map_err(precondition_failed)
    }

    /// The value of a `TableIndex`, or zero if it was never set.
    pub fn table_index(&self, name: &str) -> u64 {
        self.objects
            .get::<TableIndex>(&key_of::<TableIndex>(name))
            .map_or(0, |table_index| table_index.value)
    }
}

/// The results of all operations, or an error that lists each failed operation.
fn all_or_failures(
    results: impl Iterator<Item = Result<Vec<Row>, Rejection>>,
) -> Result<Vec<Row>, Rejection> {
    let mut rows = Vec::new();
    let mut refusal = RuleError::new(RuleErrorCode::Conflict, "the transaction was rolled back");
    for (index, result) in results.enumerate() {
        match result {
            Ok(more) => rows.extend(more),
            Err(Rejection::Refused(failure)) => {
                refusal = refusal.fact(&index.to_string(), failure.reason)
            }
            Err(other) => refusal = refusal.fact(&index.to_string(), other),
        }
    }
    if refusal.facts.is_empty() { Ok(rows) } else { Err(refusal.into()) }
}
