//! The cost of transactions of all shapes: see `src/rules/budget.rs`.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a test may look at the clock"
)]

use proptest::prelude::*;
use std::time::{Duration, Instant};
use tenure_machine::*;

use crate::growth::checks_time_limits;

const NS: NamespaceId = NamespaceId::DEFAULT;
/// The request size limit, which is the same as in etcd.
const REQUEST_BYTES: usize = 1536 << 10;

fn key(name: &str) -> Key {
    Key::new(Space::Keys, NS, name.as_bytes())
}

fn put(name: &str, value: usize) -> Op {
    Op::Put(Put {
        key: key(name),
        value: vec![b'v'; value].into(),
        session: SessionId(0),
        prev: false,
        keep_value: false,
        keep_session: false,
    })
}

fn span(start: &str, end: &str) -> Span {
    Span { start: key(start), end: Some(key(end)) }
}

fn all() -> Span {
    span("k", "l")
}

fn nested(ops: Vec<Op>) -> Op {
    Op::Txn(Box::new(SubTxn { compares: Vec::new(), then: ops, otherwise: Vec::new() }))
}

fn txn(then: Vec<Op>) -> Txn {
    Txn { then, ..Txn::default() }
}

#[derive(Default)]
struct Log {
    machine: Machine,
    index: u64,
}

impl Log {
    fn filled(keys: usize, value: usize) -> Self {
        let mut log = Self::default();
        log.apply(&Txn::of(Op::Genesis {
            cluster: 1,
            issuer: [1; 16],
            cluster_version: CLUSTER_VERSION,
        }))
        .result
        .unwrap();
        let names: Vec<String> = (0..keys).map(|n| format!("k{n:06}")).collect();
        for names in names.chunks(100) {
            log.apply(&txn(names.iter().map(|name| put(name, value)).collect())).result.unwrap();
        }
        log
    }

    fn apply(&mut self, txn: &Txn) -> Reply {
        let mut out = ApplyOutput::default();
        self.apply_for(txn, &mut out);
        out.replies.pop().unwrap().1
    }

    fn apply_for(&mut self, txn: &Txn, out: &mut ApplyOutput) {
        self.index += 1;
        let txns = vec![txn.clone()];
        let batch = Batch {
            cluster_version: CLUSTER_VERSION,
            stamp: LogTime(self.index),
            txns,
            ..Batch::default()
        };
        self.machine
            .apply(Position { index: Index(self.index), term: Term(1) }, batch, out)
            .unwrap();
    }
}

/// The command-line flag that a "too large" error names in its details.
fn flag(reply: Result<impl std::fmt::Debug, Rejection>) -> String {
    match reply.unwrap_err() {
        Rejection::Refused(refusal) => {
            assert_eq!(refusal.code, RuleErrorCode::TooLarge);
            refusal.facts.iter().find(|(name, _)| &**name == "flag").unwrap().1.to_string()
        }
        Rejection::TooManyOps { .. } => "--max-txn-ops".to_owned(),
        other => panic!("{other}"),
    }
}

/// Deeply nested range reads are refused: each level is within the operation limit, but together
/// they would return the whole store 26,000 times.
#[test]
fn nested_ranges_are_refused() {
    let mut log = Log::filled(1_000, 1);
    let leaf = vec![Op::Range(Range::of(all())); 13];
    let bomb = txn(vec![nested(vec![nested(leaf); 45]); 45]);
    assert_eq!(flag(log.machine.cost(&bomb)), "--max-txn-ops");
    let before = (log.machine.revision(), log.machine.counts());
    assert_eq!(flag(log.apply(&bomb).result), "--max-txn-ops");
    assert_eq!((log.machine.revision(), log.machine.counts()), before);
    // Fewer operations can still read too many keys, and large values can make the reply too
    // large.
    let bomb = txn(vec![nested(vec![Op::Range(Range::of(all())); 60]); 60]);
    assert_eq!(flag(log.machine.cost(&bomb)), "--max-txn-keys");
    assert_eq!(flag(log.apply(&bomb).result), "--max-txn-keys");
    let mut log = Log::filled(100, 100_000);
    let bomb = txn(vec![Op::Range(Range::of(all())); 60]);
    assert_eq!(flag(log.machine.cost(&bomb)), "--max-txn-answer-bytes");
    assert_eq!(flag(log.machine.read_txn(&bomb)), "--max-txn-answer-bytes");
    assert_eq!(flag(log.apply(&bomb).result), "--max-txn-answer-bytes");
    // The limit also applies to reads of single keys.
    let single = Op::Range(Range::of(Span::one(key("k000001"))));
    let bomb = txn(vec![nested(vec![single; 60]); 60]);
    assert_eq!(flag(log.apply(&bomb).result), "--max-txn-answer-bytes");
}

/// The ranges of a transaction see its own puts, which count towards the budget.
#[test]
fn ranges_over_own_puts_count() {
    let mut log = Log::default();
    let mut ops: Vec<Op> = (0..60).map(|n| put(&format!("k{n}"), 20_000)).collect();
    ops.extend(vec![Op::Range(Range::of(all())); 60]);
    assert_eq!(flag(log.apply(&txn(ops.clone())).result), "--max-txn-answer-bytes");
    ops.truncate(80);
    log.apply(&txn(ops)).result.unwrap();
}

/// A member on which no caller waits for the reply skips the transaction's reads, and still reaches
/// the same state.
#[test]
fn no_reply_is_built_without_a_waiting_caller() {
    let (mut replying, mut silent) = (Log::filled(100, 10), Log::filled(100, 10));
    let range = Op::Range(Range::of(all()));
    let delete = Op::Delete(Delete { span: span("k00005", "k00006"), prev: true });
    let work = txn(vec![range, delete, put("done", 1)]);
    assert_eq!(replying.apply(&work).result.unwrap().results.len(), 3);
    let mut out = ApplyOutput { callers: Some((MemberId(7), 1)), ..ApplyOutput::default() };
    silent.apply_for(&work, &mut out);
    assert!(out.replies.is_empty());
    assert_eq!(
        (silent.machine.checksum(), silent.machine.counts()),
        (replying.machine.checksum(), replying.machine.counts())
    );
}

// ---- Randomly generated transactions ----

/// A key name from a small set, so that operations overlap.
fn name() -> impl Strategy<Value = String> {
    (0..40u32).prop_map(|n| format!("k{n:06}"))
}

fn some_span() -> impl Strategy<Value = Span> {
    prop_oneof![
        name().prop_map(|name| Span::one(key(&name))),
        (name(), name()).prop_map(|(start, end)| span(&start, &end)),
        Just(all()),
    ]
}

fn some_range() -> impl Strategy<Value = Range> {
    let order = prop_oneof![Just(Order::None), Just(Order::Ascending), Just(Order::Descending)];
    let sort = prop_oneof![Just(SortBy::Key), Just(SortBy::Value), Just(SortBy::ModRevision)];
    (some_span(), 0..5i64, prop_oneof![Just(0), 1..8i64], order, sort, any::<(bool, bool)>())
        .prop_map(|(span, limit, revision, order, sort_by, (keys_only, count_only))| Range {
            limit,
            revision,
            order,
            sort_by,
            keys_only,
            count_only,
            ..Range::of(span)
        })
}

fn some_op() -> impl Strategy<Value = Op> {
    let leaf = prop_oneof![
        3 => some_range().prop_map(Op::Range),
        1 => (name(), 0..300usize).prop_map(|(name, value)| put(&name, value)),
        1 => (some_span(), any::<bool>())
            .prop_map(|(span, prev)| Op::Delete(Delete { span, prev })),
    ];
    leaf.prop_recursive(3, 40, 6, |inner| {
        let ops = || prop::collection::vec(inner.clone(), 0..6);
        (ops(), ops(), some_compares()).prop_map(|(then, otherwise, compares)| {
            Op::Txn(Box::new(SubTxn { compares, then, otherwise }))
        })
    })
}

fn some_compares() -> impl Strategy<Value = Vec<Compare>> {
    let one = (some_span(), 0..4i64).prop_map(|(span, version)| Compare {
        span,
        relation: Relation::Greater,
        target: CompareTarget::Version(version),
    });
    prop::collection::vec(one, 0..3)
}

/// The records of a reply, and their size. Values do not count if the caller asked for keys only.
fn size(results: &[OpReply]) -> (u64, u64) {
    let of = |records: &[Record], keys_only: bool| {
        let len = |r: &Record| if keys_only { r.key().len() } else { r.as_bytes().len() } as u64;
        (records.len() as u64, records.iter().map(len).sum::<u64>())
    };
    let sizes = results.iter().map(|result| match result {
        OpReply::Range(range) => of(&range.records, range.keys_only),
        OpReply::Delete { prev, .. } => of(prev, false),
        OpReply::Txn(inner) => size(&inner.results),
        _ => (0, 0),
    });
    sizes.fold((0, 0), |(n, bytes), (more, more_bytes)| (n + more, bytes + more_bytes))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 60,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// No reply is larger than its cost estimate, and the estimate does not depend on how much
    /// compacted history a member has freed.
    #[test]
    fn a_reply_never_exceeds_its_estimate(
        txns in prop::collection::vec(prop::collection::vec(some_op(), 9..20), 1..6),
    ) {
        let (mut log, mut other) = (Log::filled(40, 50), Log::filled(40, 50));
        for (n, ops) in txns.into_iter().enumerate() {
            let txn = txn(ops);
            let counted = log.machine.cost(&txn);
            prop_assert_eq!(&counted, &other.machine.cost(&txn));
            let reply = log.apply(&txn);
            prop_assert_eq!(&reply, &other.apply(&txn));
            if let (Ok(counted), Ok(reply)) = (&counted, &reply.result) {
                let (keys, bytes) = size(&reply.results);
                prop_assert!(
                    keys <= counted.keys && bytes <= counted.bytes,
                    "{keys} keys, {bytes} bytes, {counted:?}"
                );
            }
            if n % 2 == 0 {
                let revision = log.machine.revision().0 as i64 - 1;
                let compact = Txn::of(Op::Compact { revision });
                prop_assert_eq!(log.apply(&compact), other.apply(&compact));
                while other.machine.maintain(100) {}
            }
        }
    }
}

// ---- The most expensive transactions ----

/// Operations that are small in a request but expensive.
fn expensive_ops() -> Vec<Op> {
    let by_value = Range { sort_by: SortBy::Value, order: Order::Descending, ..Range::of(all()) };
    let compares =
        |target: CompareTarget| vec![Compare { span: all(), relation: Relation::NotEqual, target }];
    let compared = |compares: Vec<Compare>| {
        let explained = vec![Op::Explain];
        Op::Txn(Box::new(SubTxn { compares, then: Vec::new(), otherwise: explained }))
    };
    vec![
        Op::Range(Range::of(all())),
        Op::Range(Range { limit: 1, order: Order::Descending, ..Range::of(all()) }),
        Op::Range(Range { count_only: true, ..Range::of(all()) }),
        Op::Range(Range { revision: 3, limit: 1, ..Range::of(all()) }),
        Op::Range(Range { revision: 3, count_only: true, ..Range::of(Span::one(key("k000001"))) }),
        Op::Range(by_value),
        Op::Range(Range::of(Span::one(key("k000001")))),
        Op::Delete(Delete { span: all(), prev: true }),
        Op::Delete(Delete { span: span("x", "y"), prev: false }),
        compared(compares(CompareTarget::Version(0))),
        compared(compares(CompareTarget::Version(1))),
        compared(compares(CompareTarget::Value(vec![b'v'; 2_000].into()))),
    ]
}

/// A transaction that nests `op`, repeated at each level as often as `widths` specifies, but no
/// larger than the request size limit.
fn grown(op: Op, widths: &[usize]) -> Txn {
    let mut ops = vec![op];
    for &width in widths {
        let one = if ops.len() == 1 { ops.remove(0) } else { nested(ops) };
        let bytes = Batch { txns: vec![txn(vec![one.clone()])], ..Batch::default() }.encode().len();
        ops = vec![one; width.min(REQUEST_BYTES / bytes).max(1)];
        if ops.len() == 1 {
            // The request is full, so further levels would change nothing.
            break;
        }
    }
    txn(ops)
}

/// With 50,000 keys in the state, no request visits them more than a few times, however often it
/// repeats an expensive operation.
#[test]
#[ignore = "needs time"]
fn the_visits_and_the_reply_of_every_request_are_bounded() {
    const LONG: Duration = Duration::from_millis(if cfg!(debug_assertions) { 3_000 } else { 300 });
    let mut log = Log::filled(50_000, 100);
    for op in expensive_ops() {
        let shapes: [&[usize]; 6] =
            [&[128], &[64, 64], &[45, 45, 38], &[16; 8], &[2; 20], &[100_000]];
        for widths in shapes {
            let txn = grown(op.clone(), widths);
            #[cfg(debug_assertions)]
            let visits_before = visit_count();
            let begun = Instant::now();
            let is_admitted = log.machine.cost(&txn).is_ok();
            let reply = log.apply(&txn);
            let took = begun.elapsed();
            #[cfg(debug_assertions)]
            {
                let visits = visit_count() - visits_before;
                assert!(visits <= 5 * 50_000, "{op:?}, {widths:?}: {visits} visits");
            }
            assert!(is_admitted || reply.result.is_err());
            let (_, bytes) = reply.result.map_or((0, 0), |reply| size(&reply.results));
            assert!(bytes <= Limit::TxnReplyBytes.default_value(), "{bytes} bytes");
            if checks_time_limits() {
                assert!(took < LONG, "{op:?}, {widths:?}: {took:?}");
            }
        }
    }
}
