//! Archived idempotency records behave like those in memory.

use std::collections::BTreeMap;

use crate::script::{load, snapshot};
use crate::work::m;
use proptest::prelude::*;
use tenure_machine::v1::idempotency_begin_reply::Result as BeginResult;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;
const MINUTE: u64 = 60_000;

/// A machine with its record files, which are compacted after every entry.
#[derive(Default)]
struct Member {
    machine: Machine,
    clock: u64,
    term: u64,
    files: BTreeMap<u64, Vec<FinishedRecord>>,
    /// Effect keys can depend on revisions, so they are compared by their first appearance.
    effect_keys: Vec<String>,
}

impl Member {
    fn new(records_per_file: u64) -> Self {
        let mut member = Self { term: 1, ..Self::default() };
        member.run(Op::RaiseVersion { to: CLUSTER_VERSION });
        member.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: records_per_file });
        member
    }

    fn run(&mut self, op: impl Into<Op>) -> Vec<Reply> {
        self.apply(vec![Txn::of(op.into())])
    }

    fn apply(&mut self, txns: Vec<Txn>) -> Vec<Reply> {
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            stamp: LogTime(self.clock),
            txns,
            ..Batch::default()
        };
        let at =
            Position { index: Index(self.machine.position().index.0 + 1), term: Term(self.term) };
        let mut out = ApplyOutput::default();
        self.machine.apply(at, batch, &mut out).unwrap();
        for (file, encoded) in out.archived {
            self.files.insert(
                file,
                encoded.iter().map(|it| FinishedRecord::decode(it).unwrap()).collect(),
            );
        }
        let mut replies: Vec<Reply> = out.replies.into_iter().map(|(_, reply)| reply).collect();
        for reply in &mut replies {
            let records: Vec<_> =
                reply.record_refs().iter().flat_map(|it| self.files[&it.file].clone()).collect();
            reply.resolve(&records, &self.machine);
        }
        for file in out.changed_files {
            let live = self.files[&file]
                .iter()
                .filter_map(|it| self.machine.record_file(file)?.live_part(it));
            self.files.insert(file, live.collect());
        }
        replies
    }

    fn page(&self, request: &v1::IdempotencyListRequest) -> v1::IdempotencyListReply {
        let view = QueryContext::new(&self.machine, NS);
        let Ok(QueryReply::IdempotencyList(mut page)) =
            Query::IdempotencyList(request.clone()).run(&view)
        else {
            panic!("{request:?} fails")
        };
        while let Some(file) = file_of_page(request, &page) {
            page = view.list_archived(request, page, &self.files[&file]);
        }
        assert!(page.records.len() <= request.limit.unwrap() as usize);
        page
    }

    /// One page of a search, and the number of records that it has read from files.
    fn search(&self, key: &str, after: &str) -> (v1::SearchReply, usize) {
        let (view, request) =
            (QueryContext::new(&self.machine, NS), m!(SearchRequest, key: key, after: after));
        let Ok(QueryReply::Search(mut page)) = Query::Search(request.clone()).run(&view) else {
            panic!()
        };
        let read =
            |at: RecordRef| self.files[&at.file].iter().find(|it| it.name == at.name).cloned();
        let records: Vec<_> =
            page.records.iter().filter_map(|it| read(RecordRef::of(it.result.as_ref())?)).collect();
        view.finish_search(&request, &mut page, &records).unwrap();
        (page, records.len())
    }

    fn list(&self, mut request: v1::IdempotencyListRequest) -> Vec<v1::IdempotencyRecord> {
        let mut all = Vec::new();
        loop {
            let page = self.page(&request);
            all.extend(page.records);
            request.after = page.next;
            if request.after.is_empty() {
                all.sort_by(|a, b| a.key.cmp(&b.key));
                for record in &all {
                    assert_eq!(
                        self.search(&record.effect_key, "").0.records,
                        std::slice::from_ref(record)
                    );
                }
                return all;
            }
        }
    }

    fn get(&self, key: &str) -> Option<v1::IdempotencyRecord> {
        let get = Query::IdempotencyGet(v1::IdempotencyGetRequest {
            key: key.into(),
            ..Default::default()
        });
        let QueryReply::IdempotencyGet(found) =
            get.run(&QueryContext::new(&self.machine, NS)).ok()?
        else {
            panic!()
        };
        let mut record = found.record?;
        if let Some(reference) = RecordRef::of(record.result.as_ref()) {
            reference.resolve(&mut record, &self.files[&reference.file], &self.machine);
        }
        Some(record)
    }

    fn effect_number(&mut self, key: &str) -> String {
        self.effect_keys.push(key.to_owned());
        self.effect_keys.iter().position(|known| known == key).unwrap().to_string()
    }

    fn describe_record(&mut self, record: v1::IdempotencyRecord) -> String {
        format!(
            "{:?}",
            v1::IdempotencyRecord {
                attempt: 0,
                effect_key: self.effect_number(&record.effect_key),
                ..record
            }
        )
    }

    /// A reply without its tokens, because archiving takes revisions too.
    fn describe(&mut self, reply: Reply) -> String {
        let call = match reply.result.map(|mut it| it.results.pop()) {
            Ok(Some(OpReply::Call(call))) => CallReply::clone(&call),
            Err(Rejection::Refused(mut error)) => {
                error.facts.retain(|(name, _)| {
                    ["state", "status", "failed", "algorithm", "attempt_no"].contains(&&**name)
                });
                return format!("{:?} {:?}", error.code, error.facts);
            }
            Err(Rejection::At { position, .. }) => return format!("undone at {position}"),
            other => return format!("{other:?}"),
        };
        match call {
            CallReply::IdempotencyBegin(begun) => match begun.result.unwrap() {
                BeginResult::Granted(it) => {
                    format!("granted {} {}", it.attempt_no, self.effect_number(&it.effect_key))
                }
                BeginResult::InFlight(it) => {
                    format!("{:?}", v1::IdempotencyInFlight { attempt: 0, ..it })
                }
                BeginResult::Replay(it) => {
                    format!("{:?}", v1::IdempotencyReplay { attempt: 0, ..it })
                }
            },
            CallReply::IdempotencyOnce(it) => {
                format!("{} {}", it.already_done, self.describe_record(it.record.unwrap()))
            }
            other => format!("{other:?}"),
        }
    }

    /// Does one step, and describes its replies and all records afterwards.
    fn step(
        &mut self,
        [action, key, print, minutes, choice]: [u8; 5],
        is_wild: bool,
    ) -> Vec<String> {
        // A result that expires during its correction is gone from a file, but not from memory.
        let (replaceable, outlives) = (is_wild || key % 4 < 2, is_wild || key % 4 == 2);
        let (key, note) = (format!("key/{}", key % 4), format!("note {choice}"));
        let attempt = self
            .machine
            .idempotency_record(NS, &RecordName::new("", &key))
            .map_or(1, |it| it.attempt.0);
        let fingerprint =
            [None, Some(("a", "1")), Some(("a", "1")), Some(("a", "2")), Some(("b", "1"))]
                [usize::from(print % 5)]
            .map(|(algorithm, digest)| v1::Fingerprint {
                algorithm: algorithm.into(),
                digest: digest.into(),
            });
        let result = v1::IdempotencyResult {
            status: 7,
            body: format!("body {}", choice % 2),
            replaceable,
            ..Default::default()
        };
        let retention_ms = Some(MINUTE * u64::from(1 + minutes % 3));
        let delete =
            Op::from(v1::IdempotencyDeleteRequest { key: key.clone(), ..Default::default() });
        let name = key.clone();
        let replies = match action % 16 {
            0..5 => self.run(v1::IdempotencyBeginRequest {
                key,
                fingerprint,
                retention_ms,
                key_retention_ms: if outlives { MINUTE * u64::from(choice % 5) } else { 0 },
                wait_ms: u64::from(choice % 3) * MINUTE,
                on_unknown: i32::from(minutes / 3 % 3),
                note,
                ..Default::default()
            }),
            5..8 => self.run(v1::IdempotencyCompleteRequest {
                key,
                attempt,
                result: Some(result),
                ..Default::default()
            }),
            8..10 => {
                let how = [
                    How::Final(result),
                    How::NothingRan(true),
                    How::Retryable(true),
                    How::Unknown(true),
                ];
                let how = Some(how[usize::from(minutes % 4)].clone());
                self.run(v1::IdempotencyFailRequest { key, attempt, how, ..Default::default() })
            }
            10 => self.run(v1::IdempotencyOnceRequest {
                key,
                fingerprint,
                retention_ms,
                note,
                result: Some(result),
                ..Default::default()
            }),
            11 if choice < 100 => self.run(delete),
            11 => {
                let fenced = v1::IdempotencyHeartbeatRequest { key, attempt, ..Default::default() };
                self.apply(vec![Txn { then: vec![delete, fenced.into()], ..Txn::default() }])
            }
            12 => {
                self.machine = load(&snapshot(&mut self.machine, 100));
                Vec::new()
            }
            _ => {
                self.clock += 10_000 * u64::from(choice % 4);
                (0..5).flat_map(|_| self.apply(Vec::new())).collect()
            }
        };
        let mut seen: Vec<String> = replies.into_iter().map(|reply| self.describe(reply)).collect();
        let list = v1::IdempotencyListRequest {
            limit: Some(1 + u32::from(choice % 3)),
            ..Default::default()
        };
        for record in self.list(list).into_iter().chain(self.get(&name)) {
            seen.push(self.describe_record(record));
        }
        seen
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "needs time"]
    fn no_call_sees_whether_a_record_is_archived(
        per_file in 1..4u64,
        steps in prop::collection::vec(any::<[u8; 5]>(), 1..200),
    ) {
        let mut archiving = Member::new(per_file);
        let mut in_memory = Member::new(1_000);
        let mut wild = Member::new(per_file);
        for step in steps {
            prop_assert_eq!(archiving.step(step, false), in_memory.step(step, false));
            wild.step(step, true);
        }
    }
}

fn once(n: usize, bytes: usize) -> Txn {
    let result = Some(v1::IdempotencyResult { body: "x".repeat(bytes), ..Default::default() });
    let (scope, key) = (format!("scope-{}", n % 2), n.to_string());
    Txn::of(
        v1::IdempotencyOnceRequest {
            scope,
            key,
            result,
            retention_ms: Some(MINUTE),
            ..Default::default()
        }
        .into(),
    )
}

#[test]
fn a_record_takes_little_memory_and_none_after_its_retention() {
    let mut member = Member::new(Limit::RecordsPerFile.default_value());
    let empty = member.machine.memory().used;
    member.apply((0..4_096).map(|n| once(n, 1_024)).collect());
    assert_eq!(
        (member.machine.archived_records(), (member.machine.memory().used - empty) / 4_096),
        (4_096, 55)
    );
    member.clock = member.machine.next_deadline(0).unwrap().0;
    for files in (0..4).rev() {
        member.apply(Vec::new());
        assert_eq!(member.machine.record_files().count(), files, "one entry removes one file");
    }
    assert_eq!(member.machine.memory().used, empty);
}

#[test]
fn a_list_skips_the_files_that_lack_its_scope() {
    let mut member = Member::new(4);
    // The first file has only `scope-0`, and the second only `scope-1`.
    member.apply([0, 2, 4, 6, 1, 3, 5, 7].map(|n| once(n, 10)).into());
    let files: Vec<_> = member.machine.record_files().map(|(id, _)| id).collect();

    let first_file = |scope: &str| {
        let request = m!(IdempotencyListRequest, scope: scope);
        let view = QueryContext::new(&member.machine, NS);
        let Ok(QueryReply::IdempotencyList(page)) =
            Query::IdempotencyList(request.clone()).run(&view)
        else {
            panic!("the list fails")
        };
        file_of_page(&request, &page)
    };

    assert_eq!(
        ["scope-0", "scope-1", "other"].map(first_file),
        [Some(files[0]), Some(files[1]), None]
    );
}

#[test]
fn a_lost_result_never_runs_again_and_hides_no_change() {
    let mut member = Member::new(1);
    member.apply(vec![once(1, 10)]);
    member.files.values_mut().for_each(Vec::clear);
    let Err(Rejection::Refused(error)) = member.apply(vec![once(1, 10)]).remove(0).result else {
        panic!("not refused")
    };
    assert_eq!(error.code, RuleErrorCode::ResultNotRetained);
    let with_another =
        Txn { then: [once(1, 10).then, once(2, 10).then].concat(), ..Txn::default() };
    assert_eq!(
        member.apply(vec![with_another]).remove(0).result.unwrap().results,
        [OpReply::ResultNotRetained]
    );
}

#[test]
fn the_file_of_another_cluster_does_not_count() {
    let [ours, theirs] = [0, 1].map(|clock| {
        let mut member = Member { clock, ..Member::new(1) };
        member.apply(vec![once(1, 10)]);
        member
    });
    let (file, index) = ours.machine.record_files().next().unwrap();
    assert_eq!([&ours, &theirs].map(|it| index.count_missing(&it.files[&file], None)), [0, 1]);
}

impl Member {
    fn call(&mut self, op: impl Into<Op>) -> CallReply {
        let OpReply::Call(reply) = self.run(op).remove(0).result.unwrap().results.remove(0) else {
            panic!()
        };
        (*reply).clone()
    }

    /// Does a job and a reservation with a key, a tick, and a manual run. Returns their effect
    /// keys.
    fn do_keyed_work(&mut self) -> Vec<String> {
        let name = || "q".to_owned();
        self.call(v1::PoolCreateRequest { name: name(), capacity: 1, ..Default::default() });
        let reserve =
            v1::ReserveRequest { pool: name(), quantity: 1, key: "7".into(), ..Default::default() };
        let CallReply::Reserve(hold) = self.call(reserve) else { panic!() };
        self.call(v1::ReservationConfirmRequest {
            pool: name(),
            id: hold.id,
            token: hold.token,
            ..Default::default()
        });
        let jobs = vec![v1::NewJob { key: "7".into(), ..Default::default() }];
        self.call(v1::EnqueueRequest { queue: name(), jobs, ..Default::default() });
        self.call(v1::SchedulePutRequest {
            name: name(),
            queue: name(),
            calendar: "@daily".into(),
            ..Default::default()
        });
        let tick = ScheduleTick {
            name: "q".into(),
            changed: self.machine.revision(),
            seen: 0,
            at: 7,
            run: true,
            next: 8,
            ..Default::default()
        };
        self.run(Op::Tick(Box::new(tick)));
        self.call(v1::ScheduleRunRequest { name: name(), ..Default::default() });
        let receive =
            v1::ReceiveRequest { queues: vec![name()], max: Some(3), ..Default::default() };
        let CallReply::JobReceive(received) = self.call(receive) else { panic!() };
        let receipts = received.jobs.iter().map(|it| v1::JobReceipt {
            id: it.id.clone(),
            token: it.token,
            ..Default::default()
        });
        self.call(v1::AckRequest { receipts: receipts.collect(), ..Default::default() });
        std::iter::once(hold.effect_key)
            .chain(received.jobs.into_iter().map(|job| job.effect_key))
            .collect()
    }
}

#[test]
fn the_keys_of_jobs_and_reservations_move_to_files_and_are_not_listed() {
    for (records_per_file, archived) in [(1, 2), (100, 0)] {
        let mut member = Member::new(records_per_file);
        member.do_keyed_work();
        assert_eq!(member.machine.archived_records(), archived);
        assert_eq!(
            member.list(v1::IdempotencyListRequest {
                all_scopes: true,
                limit: Some(9),
                ..Default::default()
            }),
            []
        );
        assert!(member.machine.idempotency_record(NS, &RecordName::new("\x01qq", "7")).is_none());
    }
}

#[test]
fn keyed_work_that_a_restore_has_lost_gets_its_effect_key_again_but_not_in_a_clone() {
    let first = Member::new(100).do_keyed_work();
    assert_eq!(std::collections::BTreeSet::from_iter(&first).len(), 4);
    for (clone, expected) in [(None, [true, true, true, false]), (Some((4, [8; 16])), [false; 4])] {
        let mut restored = Member::new(100);
        restored.machine.restore(Revision(1 << 30), clone).unwrap();
        let is_same: Vec<_> = restored
            .do_keyed_work()
            .iter()
            .zip(&first)
            .map(|(again, first)| again == first)
            .collect();
        assert_eq!(is_same, expected);
    }
}

#[test]
fn the_key_of_a_deleted_pool_does_not_keep_its_namespace() {
    for records_per_file in [1, 100] {
        let (mut member, name) = (Member::new(records_per_file), || "a".to_owned());
        member.call(v1::NamespaceCreateRequest { name: name(), ..Default::default() });
        let (namespace, token) =
            (member.machine.namespace("a").unwrap(), member.machine.revision().0 + 2);
        let ops: [Op; 4] = [
            v1::PoolCreateRequest { name: name(), capacity: 1, ..Default::default() }.into(),
            v1::ReserveRequest { pool: name(), quantity: 1, key: name(), ..Default::default() }
                .into(),
            v1::ReservationConfirmRequest { pool: name(), id: 1, token, ..Default::default() }
                .into(),
            v1::PoolDeleteRequest { name: name(), force: true, ..Default::default() }.into(),
        ];
        let replies = member.apply(ops.map(|op| Txn { namespace, ..Txn::of(op) }).into());
        assert!(replies.iter().all(|reply| reply.result.is_ok()), "{replies:?}");
        member.call(v1::NamespaceDeleteRequest { name: name(), ..Default::default() });
    }
}

#[test]
fn lists_and_searches_have_each_record_once_while_records_move_to_files() {
    for (limit, is_search) in [(1u32, false), (7, false), (100, false), (0, true)] {
        let (mut member, mut open) = (Member::new(5), Vec::new());
        for scope in (0..200).map(|n| format!("{:03}", n * 37 % 200)) {
            member.call(m!(IdempotencyBeginRequest, scope: &scope, key: "k"));
            open.push(m!(
                IdempotencyCompleteRequest,
                scope: scope,
                key: "k",
                attempt: member.machine.revision().0
            ));
        }
        let (mut scopes, mut after) = (Vec::new(), String::new());
        while scopes.is_empty() || !after.is_empty() {
            open.drain(open.len().saturating_sub(13)..)
                .for_each(|complete| drop(member.call(complete)));
            let records;
            (records, after) = if is_search {
                let (page, _) = member.search("k", &after);
                (page.records, page.next)
            } else {
                let page = member.page(
                    &m!(IdempotencyListRequest, all_scopes: true, limit: limit, after: after),
                );
                (page.records, page.next)
            };
            scopes.extend(records.into_iter().map(|it| it.scope.parse::<u32>().unwrap()));
            member.clock += 1;
            member.call(m!(IdempotencyOnceRequest, scope: "later", key: member.clock.to_string()));
        }
        scopes.sort_unstable();
        assert_eq!(scopes, Vec::from_iter(0..200), "{limit}");
    }
}

#[test]
fn a_search_reads_only_the_work_that_has_its_key() {
    let mut member = Member::new(1);
    let effect_keys = member.do_keyed_work();
    (0..100).for_each(|n| {
        drop(member.call(m!(IdempotencyOnceRequest, scope: format!("s{n}"), key: n.to_string())))
    });
    for details_expired in [false, true] {
        let (found, reads) = member.search("7", "");
        let ([record], [job], [hold]) = (&*found.records, &*found.jobs, &*found.reservations)
        else {
            panic!("{found:?}")
        };
        assert_eq!(
            (&*record.scope, &*job.state, &*hold.state, reads),
            ("s7", "done", "confirmed", 3)
        );
        assert_eq!((job.details_expired, hold.quantity), (details_expired, 1));
        assert_eq!(
            member.search(&effect_keys[0], "").0,
            m!(SearchReply, reservations: found.reservations)
        );
        assert_eq!(member.search(&effect_keys[1], "").0, m!(SearchReply, jobs: found.jobs));
        member.clock += 2 * 1_440 * MINUTE;
        member.apply(Vec::new());
        member.machine = load(&snapshot(&mut member.machine, 1 << 20));
    }
    assert_eq!(member.search("unused", ""), Default::default());
}

#[test]
fn unknown_outcomes_are_small_and_can_be_decided_when_they_have_filled_the_memory() {
    let (mut member, mut count) = (Member::new(1_024), 0);
    member.run(Op::SetLimit { limit: Limit::MemoryBytes, value: 1 << 20 });
    let (scope, key) = ("shop customer-1234 POST /payments", |n| format!("{n:036}"));
    while member.run(m!(IdempotencyBeginRequest, scope: scope, key: key(count)))[0].result.is_ok() {
        let (attempt, how) = (member.machine.revision().0, How::Unknown(true));
        if count % 2 == 0 {
            member.call(m!(
                IdempotencyFailRequest,
                scope: scope,
                key: key(count),
                attempt: attempt,
                how: how,
                reason: "503"
            ));
        }
        (member.clock, count) = (member.clock + MINUTE, count + 1);
    }
    assert!(member.machine.memory().used / count < 500, "{count}");
    let decision = v1::idempotency_reconcile_request::Decision::Complete(
        m!(IdempotencyResult, body: "x".repeat(200_000)),
    );
    assert!(
        member.run(m!(IdempotencyReconcileRequest, scope: scope, key: key(0), decision: decision))
            [0]
        .result
        .is_err()
    );
    for n in 0..count {
        let decision = v1::idempotency_reconcile_request::Decision::Complete(
            m!(IdempotencyResult, body: "x".repeat(1_200)),
        );
        let reply = member
            .call(m!(IdempotencyReconcileRequest, scope: scope, key: key(n), decision: decision));
        assert!(matches!(reply, CallReply::IdempotencyReconcile(it) if !it.not_retained), "{n}");
    }
}

/// Rows outlive releases, and no release can rewrite a billion of them.
#[test]
fn the_stored_bytes_of_rows_and_marks_never_change() {
    let (mut member, hex) = (Member::new(1), crate::golden::hex);
    member.run(Op::Store(StoreOp::begin_writer(300, &Marks::new())));
    member.run(m!(
        IdempotencyOnceRequest, scope: "s", key: "k", result: m!(IdempotencyResult, body: "paid")
    ));
    let mut plan = member.machine.plan_copy(&Marks::new()).unwrap().unwrap();
    plan.add_file(&member.files[&plan.next_file().unwrap()]);
    let mut batch = plan.into_batch();
    let Some((name, RowWrite::Put(slot, row))) = batch.rows.pop_first() else {
        panic!("{batch:?}")
    };
    let marks = batch.marks.into_iter().map(|(bucket, (_, new))| (bucket, new)).collect();
    let (claim, _) = member.machine.plan_claim(&marks, 301, false).unwrap();
    let lines = [
        ("name", hex(&name)),
        (
            "bucket, position and scope",
            format!("{} {} {}", bucket_of(&name), row.position, row.scope.unwrap()),
        ),
        ("slot", hex(&slot.encoded)),
        ("record", hex(&row.record.unwrap())),
        ("result", hex(&row.result.unwrap())),
        ("mark", hex(&claim.marks[&0].1.encode())),
    ];
    crate::golden::compare_with_file(
        "store.golden",
        &lines.map(|(name, value)| (name.to_owned(), value)),
    );
}

#[test]
fn marks_that_have_forgotten_a_state_do_not_vouch_for_it() {
    fn copy_a_key(member: &mut Member, marks: &mut Marks, writer: u64) {
        member.run(Op::Store(StoreOp::begin_writer(writer, marks)));
        member.run(m!(
            IdempotencyOnceRequest,
            key: writer.to_string(),
            result: m!(IdempotencyResult, body: "paid")
        ));
        let mut plan = member.machine.plan_copy(marks).unwrap().unwrap();
        plan.add_file(&member.files[&plan.next_file().unwrap()]);
        marks.extend(plan.into_batch().marks.into_iter().map(|(bucket, (_, new))| (bucket, new)));
    }
    let (mut image, mut member, mut marks) = (Member::new(1), Member::new(1), Marks::new());
    copy_a_key(&mut image, &mut Marks::new(), 1);
    copy_a_key(&mut member, &mut marks, 1);
    image.run(Op::Store(image.machine.plan_drop(&marks, 0).unwrap()));
    for term in 2..=66 {
        assert!(image.machine.plan_claim(&marks, 100, false).is_ok(), "{term}");
        member.term = term;
        copy_a_key(&mut member, &mut marks, term);
    }
    assert_eq!(
        image.machine.plan_claim(&marks, 100, false).err(),
        Some(StoreProblem::Unverifiable)
    );
    assert!(image.machine.plan_claim(&marks, 100, true).is_ok());
}

#[test]
fn sales_are_listed_and_refunded_wherever_their_records_are() {
    let mut member = Member::new(4);
    member.run(m!(PoolCreateRequest, name: "p", capacity: 100u64));
    member.run(m!(PoolCreateRequest, name: "p2", capacity: 100u64));
    for (pool, key) in (0..10).flat_map(|n| [("p", format!("k{n}")), ("p2", "x".repeat(n + 1))]) {
        member.run(m!(ReserveRequest, pool: pool, key: key, quantity: 3u64, confirm: true));
    }
    member.run(m!(ReserveRequest, pool: "p", quantity: 7u64, confirm: true));
    for key in ["k0", "k1", "k2", "k0"] {
        member.run(m!(PoolReturnRequest, name: "p", key: key, quantity: 1u64, refund: "r"));
    }
    assert!(member.files.len() > 4);

    let view = QueryContext::new(&member.machine, NS);
    let mut request = m!(PoolSalesRequest, name: "p", limit: 3u32);
    let mut sales = Vec::new();
    let unlisted = loop {
        let Ok(QueryReply::PoolSales(mut page)) = Query::PoolSales(request.clone()).run(&view)
        else {
            panic!("{request:?} fails")
        };
        while let Some(file) = file_of_page(&request, &page) {
            page = view.list_archived(&request, page, &member.files[&file]);
        }
        finish_sales_page(&mut page);
        sales.extend(page.sales.into_iter().map(|sale| (sale.key, sale.quantity, sale.returned)));
        if page.next.is_empty() {
            break page.unlisted;
        }
        request.after = page.next;
    };

    sales.sort();
    let expected: Vec<_> = (0..10).map(|n| (format!("k{n}"), 3, u64::from(n < 3))).collect();
    assert_eq!((sales, unlisted), (expected, 7));
}
