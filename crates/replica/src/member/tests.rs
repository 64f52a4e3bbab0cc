use super::requests::HOLD_BACK_MS;
use super::timers::Timer;
use super::*;
use crate::disk::MemoryDisk;
use crate::effects::Alarm;
use crate::effects::Effects;
use crate::fault::Fault;
use crate::free_space::REFRESH_MS;
use crate::job::{Job, run_job};
use std::collections::VecDeque;
use tenure_machine::{
    Key, LogTime, NamespaceId, OnExpire, Op, OpReply, Put, Reply, RequestId, SessionApi,
    SessionCreate, SessionId, Space, Span, Wait, v1,
};

/// A member, its directory, its clock, and a worker for its jobs.
pub(super) struct Rig {
    pub(super) disk: MemoryDisk,
    pub(super) member: Member<MemoryDisk>,
    pub(super) now: u64,
    pub(super) out: Effects,
    jobs: VecDeque<Job>,
}

pub(super) fn config(boot: u64) -> Config {
    let mut random = [7; 32];
    random[16..].fill(9);
    Config { disk_reserve_bytes: 0, ..Config::alone(MemberId(1), "n0", boot, random) }
}

/// A configuration with small log files, so that tests fill several of them quickly.
pub(super) fn small(boot: u64) -> Config {
    Config {
        first_segment_bytes: 64 << 10,
        segment_bytes: 64 << 10,
        snapshot_log_bytes: 64 << 10,
        ..config(boot)
    }
}

pub(super) fn key(name: &str) -> Key {
    Key::new(Space::Keys, NamespaceId::DEFAULT, name.as_bytes())
}

pub(super) fn put(name: &str, value: &[u8]) -> Txn {
    Txn::of(Op::Put(Put {
        key: key(name),
        value: value.into(),
        session: SessionId(0),
        prev: false,
        keep_value: false,
        keep_session: false,
    }))
}

pub(super) fn session(id: u64, ttl_ms: u64) -> SessionCreate {
    SessionCreate {
        id: SessionId(id),
        api: SessionApi::Etcd,
        ttl_ms,
        on_expire: OnExpire::Delete,
        name: "".into(),
        metadata: Vec::new(),
        secret: None,
    }
}

pub(super) fn acquire(session: u64, wait: Wait) -> Txn {
    Txn::of(
        v1::LockAcquireRequest {
            name: "l".into(),
            session,
            wait: wait.into(),
            ..Default::default()
        }
        .into(),
    )
}

/// The token of a lock that was granted.
pub(crate) fn token_of(reply: &OpReply) -> Option<u64> {
    match reply {
        OpReply::Call(reply) => match &**reply {
            tenure_machine::CallReply::LockAcquire(grant) => Some(grant.token),
            _ => None,
        },
        _ => None,
    }
}

/// A send callback that panics, because a single-member cluster must send no messages.
pub(super) fn no_messages(to: MemberId, _: Lane, _: Vec<u8>) {
    panic!("a message to {to}")
}

impl Rig {
    pub(super) fn new(config: Config) -> Self {
        Self::on(MemoryDisk::new(), config)
    }

    /// Opens the member and polls it until it leads.
    pub(super) fn on(disk: MemoryDisk, config: Config) -> Self {
        Self::on_at(disk, config, 0)
    }

    /// Like `on`, but at the given wall-clock time.
    fn on_at(disk: MemoryDisk, config: Config, wall: u64) -> Self {
        let mut member = Member::open(disk.clone(), config, Millis(0)).unwrap();
        member.set_wall(WallTime(wall));
        let mut rig = Self { disk, member, now: 0, out: Effects::default(), jobs: VecDeque::new() };
        rig.poll();
        assert!(rig.member.is_leader());
        rig
    }

    pub(super) fn poll(&mut self) -> Vec<(Ticket, Completion)> {
        self.member.poll(Millis(self.now), &mut self.out, &mut no_messages).unwrap();
        self.jobs.extend(self.out.jobs.drain(..));
        self.out.changes.clear();
        std::mem::take(&mut self.out.completions)
    }

    /// Lets time pass, and polls at each `wake_at` like the driver.
    pub(super) fn pass(&mut self, ms: u64) -> Vec<(Ticket, Completion)> {
        let end = self.now + ms;
        let mut replies = Vec::new();
        loop {
            replies.extend(self.poll());
            let wake = self.out.wake_at.unwrap().0.max(self.now + 1);
            if wake > end {
                break;
            }
            self.now = wake;
        }
        self.now = end;
        replies.extend(self.poll());
        replies
    }

    fn run_jobs(&mut self) {
        while let Some(job) = self.jobs.pop_front() {
            let done = run_job(&mut self.disk, job);
            self.member.job_done(done);
            self.poll();
        }
    }

    fn run(&mut self, txn: Txn) -> Reply {
        let ticket = self.member.submit(txn).unwrap();
        for (t, reply) in self.poll() {
            if t == ticket {
                let Completion::Done(reply) = reply else { panic!("{reply:?}") };
                return reply;
            }
        }
        panic!("no response in one poll")
    }

    fn ok(&mut self, txn: Txn) -> Vec<OpReply> {
        self.run(txn).result.unwrap().results
    }

    pub(super) fn value(&self, name: &str) -> Option<Vec<u8>> {
        self.member.machine().get(&key(name)).map(|r| r.value().to_vec())
    }

    fn newest_segment(&self) -> String {
        self.disk.names().into_iter().rfind(|n| n.starts_with("log-")).unwrap()
    }

    /// A copy of the directory as a machine crash would leave it.
    pub(super) fn crash(&self) -> MemoryDisk {
        let disk = self.disk.copy();
        disk.crash();
        disk
    }
}

#[test]
fn a_single_member_completes_a_write_with_one_poll_and_one_sync() {
    let mut rig = Rig::new(config(1));
    assert_ne!(rig.member.machine().cluster(), 0);
    assert_eq!(rig.member.machine().issuer(), [9; 16]);
    let before = rig.disk.counts();
    let tickets: Vec<Ticket> =
        (0..64).map(|i| rig.member.submit(put(&format!("k{i}"), b"v")).unwrap()).collect();
    rig.member.poll(Millis(0), &mut rig.out, &mut no_messages).unwrap();
    assert_eq!(rig.out.changes.len(), 64);
    let completed: Vec<Ticket> = rig.out.completions.drain(..).map(|(t, _)| t).collect();
    assert_eq!(completed, tickets);
    assert_eq!(
        rig.disk.counts(),
        (before.0 + 2, before.1 + 1),
        "the log, and the unsynced checksum"
    );
    let applied = rig.member.status().applied;
    assert_eq!(applied, 3, "the election's entry, the genesis, one batch");
    rig.poll();
    assert_eq!(
        rig.disk.counts(),
        (before.0 + 2, before.1 + 1),
        "reads and idle rounds write nothing"
    );
}

#[test]
fn the_start_of_a_cluster_is_one_sync() {
    let disk = MemoryDisk::new();
    let mut member = Member::open(disk.clone(), config(1), Millis(0)).unwrap();
    let before = disk.counts();
    member.poll(Millis(0), &mut Effects::default(), &mut no_messages).unwrap();
    assert!(member.is_leader());
    // The two copies of the vote span pages, which takes two writes. The checksum takes one.
    assert_eq!(disk.counts(), (before.0 + 3, before.1 + 1));
}

#[test]
fn acknowledged_writes_survive_repeated_crashes() {
    let mut rig = Rig::new(config(1));
    for i in 0..20 {
        rig.ok(put(&format!("k{i}"), format!("v{i}").as_bytes()));
        let revision = rig.member.machine().revision();
        let cluster = rig.member.machine().cluster();
        rig = Rig::on(rig.crash(), config(i + 2));
        assert_eq!(rig.member.machine().revision(), revision);
        assert_eq!(rig.member.machine().cluster(), cluster);
    }
    for i in 0..20 {
        assert_eq!(rig.value(&format!("k{i}")), Some(format!("v{i}").into_bytes()));
    }
    let logs = rig.disk.names().iter().filter(|n| n.starts_with("log-")).count();
    assert_eq!(logs, 1, "a short log is copied, and old files are removed");
}

#[test]
fn reads_need_no_sync_and_wait_for_nothing() {
    let mut rig = Rig::new(config(1));
    let before = rig.disk.counts();
    let a = rig.member.read().unwrap();
    let b = rig.member.read().unwrap();
    assert_eq!(rig.poll(), [(a, Completion::ReadReady), (b, Completion::ReadReady)]);
    assert_eq!(rig.disk.counts(), before);
    assert!(rig.member.can_read_now());
}

#[test]
fn reads_and_renewals_do_not_wait_for_the_changes_that_come_with_them() {
    let mut rig = Rig::new(config(1));
    rig.ok(Txn::of(Op::SessionCreate(session(5, 10_000))));
    let synced = rig.disk.counts();
    let change = rig.member.submit(put("k", b"v")).unwrap();
    let renewal = rig.member.renew(SessionId(5), 0);
    let read = rig.member.read().unwrap();
    let token =
        rig.member.handle_messages(Millis(rig.now), &mut rig.out, &mut no_messages).unwrap();
    let replies = std::mem::take(&mut rig.out.completions);
    assert!(
        replies.contains(&(read, Completion::ReadReady))
            && renewed(&replies, renewal) == Some(true),
        "{replies:?}"
    );
    assert_eq!(rig.disk.counts(), synced, "nothing has been written yet");
    rig.member.propose_and_apply(token, &mut rig.out, &mut no_messages).unwrap();
    assert!(matches!(&rig.out.completions[..], [(a, Completion::Done(_))] if *a == change));
}

// Damage and torn writes.

/// Creates a log whose last batch has several records. Also returns that batch's file and offsets.
fn log_with_a_last_batch() -> (MemoryDisk, String, usize, usize) {
    let mut rig = Rig::new(small(1));
    for i in 0..5 {
        rig.ok(put(&format!("k{i}"), &[i; 100]));
    }
    let name = rig.newest_segment();
    let start = end_of_log(&rig);
    rig.ok(put("last", &[9; 600]));
    let end = end_of_log(&rig);
    (rig.disk.copy(), name, start, end)
}

fn end_of_log(rig: &Rig) -> usize {
    let data = rig.disk.edit(&rig.newest_segment(), |d| d.clone()).unwrap();
    // The last eight bytes are the terminator.
    data.iter().rposition(|b| *b != 0).unwrap() / 8 * 8
}

#[test]
fn a_last_batch_torn_anywhere_is_whole_or_absent() {
    let (disk, name, start, end) = log_with_a_last_batch();
    // The last byte that differs from the previous content of the file.
    let content = disk.edit(&name, |d| d[..end].iter().rposition(|b| *b != 0)).flatten().unwrap();
    for cut in start..=end {
        // Tear the write in two ways: nothing after offset `cut` reached the disk, or only the
        // sector containing `cut` was lost.
        for sector in [None, Some(cut / 512 * 512)] {
            let torn = disk.copy();
            torn.edit(&name, |d| match sector {
                None => d[cut..].fill(0),
                Some(at) => d[at.max(start)..(at + 512).max(start)].fill(0),
            });
            let rig = Rig::on(torn, small(2));
            for i in 0..5u8 {
                assert_eq!(rig.value(&format!("k{i}")), Some(vec![i; 100]), "cut at {cut}");
            }
            let last = rig.value("last");
            assert!(last.is_none() || last == Some(vec![9; 600]), "cut at {cut}");
            assert!(sector.is_some() || last.is_some() == (cut > content), "cut at {cut}");
        }
    }
}

#[test]
#[ignore = "needs time"]
fn a_flip_in_synced_data_is_reported_with_its_offset() {
    let (disk, name, start, _) = log_with_a_last_batch();
    for byte in crate::record::HEADER_BYTES..start {
        for bit in [byte % 8, (byte + 3) % 8] {
            let flipped = disk.copy();
            let padding = flipped.edit(&name, |d| {
                d[byte] ^= 1 << bit;
                d[byte] == 1 << bit
            });
            match Member::open(flipped, small(2), Millis(0)) {
                Err(OpenError::Damaged { file, offset, .. }) => {
                    assert_eq!(file, name);
                    assert!(
                        offset as usize <= byte
                            && byte < offset as usize + 4096 + crate::record::RECORD_HEADER,
                        "flip at {byte}, reported at {offset}"
                    );
                }
                // The padding after a record has no meaning and is never read.
                Ok(_) => assert_eq!(padding, Some(true), "flip at {byte}"),
                Err(other) => panic!("{other}"),
            }
        }
    }
    for byte in (0..10).chain(12..16) {
        let flipped = disk.copy();
        flipped.edit(&name, |d| d[byte] ^= 1);
        let error = Member::open(flipped, config(2), Millis(0)).err().unwrap();
        assert!(matches!(error, OpenError::Damaged { .. } | OpenError::Foreign { .. }), "{error}");
    }
}

#[test]
fn once_the_log_was_quiet_a_flip_in_the_last_batch_is_damage_too() {
    let mut rig = Rig::new(config(1));
    rig.ok(put("k", b"v"));
    let at = end_of_log(&rig) - 8;
    let flipped = |disk: &MemoryDisk, name: &str| {
        let disk = disk.copy();
        disk.edit(name, |d| d[at] ^= 1);
        Member::open(disk, config(2), Millis(0)).map(|m| m.status())
    };
    let name = rig.newest_segment();
    let torn = flipped(&rig.disk, &name).unwrap();
    assert!(
        matches!(torn.alarms[..], [Alarm::TornTail { .. }]),
        "before the mark it looks torn, and is reported"
    );
    rig.pass(QUIET_MS + 1);
    assert!(matches!(flipped(&rig.disk, &name), Err(OpenError::Damaged { .. })));
    let syncs = rig.disk.counts();
    rig.pass(2_000);
    assert_eq!(rig.disk.counts(), syncs, "one mark, then silence");
}

#[test]
fn records_after_a_torn_write_never_reappear() {
    let (disk, name, start, end) = log_with_a_last_batch();
    // Write two batches: the first is torn, the second is intact. Neither was acknowledged, because
    // neither was synced.
    let both = {
        let mut rig = Rig::on(disk.copy(), config(2));
        let name = rig.newest_segment();
        let from = end_of_log(&rig);
        rig.ok(put("next", b"1"));
        (rig.disk.copy(), name, from)
    };
    drop((name, start, end));
    let (disk, name, from) = both;
    disk.edit(&name, |d| d[from + 40] ^= 0xff);
    let rig = Rig::on(disk, config(3));
    assert_eq!(rig.value("next"), None);
    // Restart again, with the bytes of the old segment still in a reused file.
    let rig = Rig::on(rig.crash(), config(4));
    assert_eq!(rig.value("next"), None);
    assert_eq!(rig.value("last"), Some(vec![9; 600]));
}

#[test]
fn a_crash_at_any_moment_of_the_recovery_loses_nothing() {
    let (disk, name, ..) = log_with_a_last_batch();
    let segment = disk.edit(&name, |d| d.clone()).unwrap();
    // Simulate what a crash could leave of the new segment: no header, a torn header, or incomplete
    // records.
    let mut after = disk.copy();
    Member::open(after.clone(), config(2), Millis(0)).unwrap();
    let fresh = after.list().unwrap().into_iter().rfind(|n| n.starts_with("log-")).unwrap();
    let whole = after.edit(&fresh, |d| d.clone()).unwrap();
    assert_ne!(fresh, name);
    for cut in [0, 1, 100, 4095, 4096, 4097, 5000] {
        let mut torn = disk.copy();
        torn.create(&fresh, whole.len() as u64).unwrap();
        let mut bytes = whole.clone();
        bytes[..cut.min(4096)].fill(0);
        bytes[4096 + cut..].fill(0);
        torn.write(&fresh, 0, &bytes).unwrap();
        if cut == 0 {
            // If the header is on disk, then so are the records, because they are written first.
            torn.write(&fresh, 0, &whole).unwrap();
        }
        assert_eq!(torn.edit(&name, |d| d.clone()), Some(segment.clone()));
        let rig = Rig::on(torn, config(3));
        assert_eq!(rig.value("last"), Some(vec![9; 600]), "cut {cut}");
    }
}

#[test]
fn segments_rotate_are_recycled_and_read_back_whole() {
    let mut rig = Rig::new(small(1));
    for i in 0..400u32 {
        rig.ok(put(&format!("k{}", i % 50), &i.to_le_bytes().repeat(256)));
        rig.run_jobs();
        if i % 97 == 0 {
            rig = Rig::on(rig.crash(), small(u64::from(i) + 2));
        }
    }
    let status = rig.member.status();
    assert!(status.first_index > 1 && status.snapshot_index >= status.first_index, "{status:?}");
    let names = rig.disk.names();
    assert_eq!(names.iter().filter(|n| n.starts_with("snapshot-")).count(), 2, "{names:?}");
    assert!(names.iter().filter(|n| n.starts_with("log-")).count() < 8, "{names:?}");
    let rig = Rig::on(rig.crash(), small(9999));
    for i in 350..400u32 {
        assert_eq!(rig.value(&format!("k{}", i % 50)), Some(i.to_le_bytes().repeat(256)));
    }
}

#[test]
fn a_damaged_snapshot_is_reported_and_the_older_one_is_used() {
    let mut rig = Rig::new(small(1));
    for i in 0..300u32 {
        rig.ok(put(&format!("k{}", i % 50), &i.to_le_bytes().repeat(256)));
        rig.run_jobs();
    }
    let newest = rig.disk.names().into_iter().rfind(|n| n.starts_with("snapshot-")).unwrap();
    rig.disk.edit(&newest, |d| d[200] ^= 1);
    let revision = rig.member.machine().revision();
    let rig = Rig::on(rig.crash(), small(2));
    assert_eq!(rig.member.machine().revision(), revision);
    assert!(
        rig.member
            .status()
            .alarms
            .iter()
            .any(|a| matches!(a, Alarm::FileDamaged { file, .. } if *file == newest))
    );
    // Both snapshots are damaged and the log does not go back far enough, so the member must not
    // serve.
    let disk = rig.crash();
    for name in disk.names().into_iter().filter(|n| n.starts_with("snapshot-")) {
        disk.edit(&name, |d| d.truncate(100));
    }
    let error = Member::open(disk, small(3), Millis(0)).err().unwrap();
    assert!(
        matches!(&error, OpenError::Damaged { file, offset: 55.., .. } if *file == newest),
        "{error}"
    );
    let text = error.to_string();
    for part in [
        &newest,
        "no older snapshot is whole",
        "log-",
        "the log begins at entry",
        "the directory was not changed",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn a_log_without_any_header_is_named_precisely() {
    let mut rig = Rig::new(config(1));
    rig.ok(put("k", b"v"));
    let segment = rig.newest_segment();
    let refused =
        |disk: MemoryDisk| Member::open(disk, config(2), Millis(0)).err().unwrap().to_string();
    let disk = rig.crash();
    disk.edit(&segment, |b| b[..4096].fill(0));
    let text = refused(disk);
    assert!(text.contains(&format!("{segment} at byte 0: the header")), "{text}");
    let mut disk = rig.crash();
    disk.remove(&segment).unwrap();
    let text = refused(disk);
    assert!(text.contains("identity at byte 0") && text.contains("no log is left"), "{text}");
}

#[test]
fn a_missing_segment_is_damage() {
    let mut rig = Rig::new(Config { snapshot_log_bytes: 1 << 40, ..small(1) });
    for i in 0..300u32 {
        rig.ok(put(&format!("k{i}"), &[1; 1000]));
        rig.run_jobs();
    }
    let logs: Vec<String> =
        rig.disk.names().into_iter().filter(|n| n.starts_with("log-")).collect();
    assert!(logs.len() > 3);
    for gone in &logs[..3] {
        let mut disk = rig.disk.copy();
        disk.remove(gone).unwrap();
        let names = disk.names();
        let error = Member::open(disk.clone(), small(2), Millis(0)).err().unwrap();
        assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
        assert_eq!(disk.names(), names, "a refused directory is not changed");
    }
}

#[test]
fn directories_of_others_are_refused_by_name() {
    let rig = Rig::new(config(1));
    let open = |config| Member::open(rig.disk.copy(), config, Millis(0)).err().unwrap().to_string();
    let other = open(Config { cluster_token: "blue".to_owned(), ..config(2) });
    assert_eq!(
        other,
        "the data directory belongs to the cluster `tenure`, this member was started for `blue`"
    );
    let other = open(Config { member: MemberId(4), ..config(2) });
    assert_eq!(
        other,
        "the data directory belongs to member `n0` (1), this one was started as `n0` (4)"
    );

    let mut strange = MemoryDisk::new();
    strange.create("db", 10).unwrap();
    let error = Member::open(strange, config(1), Millis(0)).err().unwrap().to_string();
    assert_eq!(
        error,
        "the data directory cannot be used: db: the identity file is missing; choose an empty \
         directory"
    );

    let mut lost = rig.disk.copy();
    lost.remove("identity").unwrap();
    let error = Member::open(lost, config(1), Millis(0)).err().unwrap().to_string();
    assert!(error.ends_with("it holds entries, but the identity file is missing"), "{error}");

    // Replace a log segment with a segment from another data directory.
    let mut random = [1; 32];
    random[0] = 2;
    let other = Rig::new(Config { random, ..config(1) });
    let mixed = rig.disk.copy();
    let foreign = other.disk.edit(&other.newest_segment(), |d| d.clone()).unwrap();
    mixed.edit(&rig.newest_segment(), |d| *d = foreign);
    let error = Member::open(mixed, config(1), Millis(0)).err().unwrap().to_string();
    assert!(error.ends_with("it belongs to the directory of another member"), "{error}");
}

#[test]
fn an_interrupted_first_start_is_redone() {
    let disk = MemoryDisk::new();
    Member::open(disk.clone(), config(1), Millis(0)).unwrap();
    let mut torn = disk.copy();
    torn.remove("identity").unwrap();
    torn.create("identity.tmp", 3).unwrap();
    Rig::on(torn, config(2));
}

// Faults of the disk.

#[test]
fn a_failed_sync_stops_the_member() {
    let mut rig = Rig::new(config(1));
    rig.member.submit(put("k", b"v")).unwrap();
    rig.disk.fail_syncs(true);
    let fault = rig.member.poll(Millis(1), &mut rig.out, &mut no_messages).unwrap_err();
    assert!(matches!(fault, Fault::Disk { operation: "sync", .. }), "{fault}");
    assert!(rig.out.completions.is_empty(), "there are no responses");
    rig.disk.fail_syncs(false);
    assert!(
        matches!(rig.member.poll(Millis(2), &mut rig.out, &mut no_messages), Err(Fault::Stopped)),
        "it does not retry"
    );
    assert_eq!(rig.member.submit(put("k", b"v")), Err(AdmissionError::Stopping));
}

#[test]
fn a_full_disk_refuses_growth_before_the_log_fails_and_recovers_by_itself() {
    let mut rig = Rig::new(Config { disk_reserve_bytes: 1 << 20, ..config(1) });
    let done = Txn { request: Some(RequestId::Uuid([7; 16])), ..put("k", b"v") };
    rig.ok(done.clone());
    rig.disk.set_capacity(3 << 18);
    rig.pass(REFRESH_MS);
    assert_eq!(rig.member.submit(put("l", b"v")), Err(AdmissionError::DiskFull));
    assert!(rig.run(done).replayed, "a completed request gets its first response");
    // Requests that finish work in progress, such as releases, are still accepted on a full disk.
    let release =
        v1::LockReleaseRequest { name: "l".into(), session: 1, token: 1, ..Default::default() };
    assert!(allowed_on_full_disk(&Txn::of(v1::JobReleaseRequest::default().into())));
    assert!(allowed_on_full_disk(&Txn::of(release.into())));
    let add = v1::CounterAddRequest { name: "c".into(), delta: Some(1), ..Default::default() };
    assert!(!allowed_on_full_disk(&Txn::of(add.into())));
    assert!(rig.member.status().alarms.iter().any(|a| matches!(a, Alarm::DiskFull { .. })));
    rig.disk.set_capacity(1 << 30);
    rig.pass(REFRESH_MS);
    rig.ok(put("l", b"v"));
    assert_eq!(rig.member.status().alarms, []);
}

/// Writes 256 KiB values, `at_once` per poll, faster than free space is queried, until a write is
/// refused. Returns how many were acknowledged.
fn overrun(rig: &mut Rig, at_once: usize) -> usize {
    let mut acknowledged = 0;
    for i in 0.. {
        let tickets: Vec<_> = (0..at_once)
            .map(|j| rig.member.submit(put(&format!("k{i}-{j}"), &[1; 256 << 10])))
            .collect();
        let replies = rig.poll();
        acknowledged += replies.iter().filter(|(_, a)| matches!(a, Completion::Done(_))).count();
        if let Some(refusal) = tickets.into_iter().find_map(Result::err) {
            assert_eq!(refusal, AdmissionError::DiskFull);
            return acknowledged;
        }
    }
    unreachable!()
}

#[test]
fn a_fast_disk_does_not_fill_up_between_free_space_queries() {
    for at_once in [1, 100] {
        for with_jobs in [false, true] {
            let mut rig = Rig::new(Config {
                disk_reserve_bytes: 1 << 20,
                snapshot_log_bytes: 1 << 20,
                ..small(1)
            });
            rig.disk.set_capacity(16 << 20);
            rig.pass(REFRESH_MS);
            let mut acknowledged = 0;
            // The clock does not advance, so no periodic free-space query runs. Jobs need disk
            // space too.
            for _ in 0..5 {
                acknowledged += overrun(&mut rig, at_once);
                if with_jobs {
                    rig.run_jobs();
                }
            }
            // The data is stored once in the log and, if jobs run, up to one and a half more times
            // in snapshots.
            let least = if with_jobs { 20 } else { 50 };
            assert!((least..64).contains(&acknowledged), "{acknowledged}");
            let free = rig.disk.clone().free_bytes().unwrap();
            assert!(free >= 256 << 10, "{free} bytes are left for requests that free space");
            let disk = rig.crash();
            // Recovery copies every record that no later record proves was synced. Here that may be
            // the whole log, in one batch.
            disk.set_capacity(u64::MAX);
            let rig = Rig::on(disk, small(2));
            assert_eq!(rig.member.machine().counts().keys, acknowledged as u64);
        }
    }
}

#[test]
fn a_full_disk_still_accepts_requests_that_free_space() {
    let mut rig = Rig::new(Config { disk_reserve_bytes: 64 << 20, ..config(1) });
    rig.ok(put("k", b"v"));
    rig.disk.set_capacity(32 << 20);
    rig.pass(REFRESH_MS);
    assert_eq!(rig.member.submit(put("l", b"v")), Err(AdmissionError::DiskFull));
    rig.ok(Txn::of(Op::Delete(tenure_machine::Delete { span: Span::one(key("k")), prev: false })));
    assert_eq!(rig.value("k"), None);
}

#[test]
fn a_failed_snapshot_is_reported_retried_and_never_used() {
    let mut rig = Rig::new(small(1));
    for i in 0..100u32 {
        rig.ok(put(&format!("k{i}"), &[1; 1000]));
    }
    assert!(rig.member.status().snapshot_running);
    rig.disk.set_capacity(1);
    rig.run_jobs();
    assert!(rig.member.status().alarms.iter().any(|a| matches!(a, Alarm::JobFailed { .. })));
    assert!(!rig.disk.names().iter().any(|n| n.starts_with("snapshot-")));
    rig.disk.set_capacity(u64::MAX);
    rig.pass(Timer::RetryJobs.interval_ms() + 1);
    rig.run_jobs();
    rig.pass(1);
    rig.run_jobs();
    assert!(rig.disk.names().iter().any(|n| n.starts_with("snapshot-")));
    assert_eq!(rig.member.status().alarms, []);
}

#[test]
fn a_snapshot_holds_the_largest_possible_record() {
    let large = |boot| Config { max_request_bytes: 64 << 20, ..config(boot) };
    let mut rig = Rig::new(large(1));
    // Write small records first, so that the largest record begins in a snapshot block that is
    // nearly full.
    for i in 0..100 {
        rig.ok(put(&format!("a{i}"), &[1; 1200]));
    }
    let value = vec![7; (64 << 20) - 1000];
    rig.ok(put("b", &value));
    rig.pass(1_000);
    while !rig.jobs.is_empty() {
        rig.run_jobs();
        rig.pass(1);
    }
    let status = rig.member.status();
    assert!(status.snapshot_index > 0 && status.alarms.is_empty(), "{status:?}");
    let rig = Rig::on(rig.crash(), large(2));
    assert_eq!(rig.member.status().alarms, []);
    assert!(rig.value("b") == Some(value));
}

// Sessions.

fn renewed(replies: &[(Ticket, Completion)], ticket: Ticket) -> Option<bool> {
    replies.iter().find(|(t, _)| *t == ticket).map(|(_, a)| match a {
        Completion::Renewed(result) => result.is_ok(),
        other => panic!("{other:?}"),
    })
}

#[test]
fn a_session_lives_while_it_is_renewed_and_ends_by_an_entry() {
    let mut rig = Rig::new(config(1));
    rig.ok(Txn::of(Op::SessionCreate(session(5, 2_000))));
    for _ in 0..5 {
        rig.pass(1_500);
        let ticket = rig.member.renew(SessionId(5), 0);
        let replies = rig.poll();
        assert_eq!(renewed(&replies, ticket), Some(true));
    }
    rig.pass(1_999);
    assert!(rig.member.machine().session(SessionId(5)).is_some());
    assert_eq!(rig.member.remaining_ms(SessionId(5), Millis(rig.now)), Some(1));
    rig.pass(1);
    assert!(rig.member.machine().session(SessionId(5)).is_none());
    let ticket = rig.member.renew(SessionId(5), 0);
    let replies = rig.poll();
    assert_eq!(renewed(&replies, ticket), Some(false));
}

#[test]
fn a_renewal_that_arrives_before_the_deadline_is_seen_wins() {
    let mut rig = Rig::new(config(1));
    rig.ok(Txn::of(Op::SessionCreate(session(5, 2_000))));
    rig.pass(1_900);
    let ticket = rig.member.renew(SessionId(5), 0);
    rig.now += 400;
    let replies = rig.poll();
    assert_eq!(renewed(&replies, ticket), Some(true));
    assert!(rig.member.machine().session(SessionId(5)).is_some());
}

#[test]
fn a_suspended_server_expires_no_session_early() {
    let mut rig = Rig::new(config(1));
    rig.ok(Txn::of(Op::SessionCreate(session(5, 2_000))));
    let stamp = rig.member.machine().stamp();
    rig.pass(500);
    rig.now += 3_600_000;
    rig.poll();
    assert!(rig.member.machine().session(SessionId(5)).is_some());
    assert_eq!(rig.member.clock.missed, 3_600_000);
    rig.pass(1_499);
    assert!(rig.member.machine().session(SessionId(5)).is_some(), "it keeps the rest of its time");
    rig.pass(1);
    assert!(rig.member.machine().session(SessionId(5)).is_none());
    assert_eq!(rig.member.machine().stamp(), stamp.plus(2_000), "log time stood still too");
}

#[test]
fn a_new_leader_grants_the_full_ttl_or_the_checkpointed_time() {
    let mut rig = Rig::new(config(1));
    rig.ok(Txn::of(Op::SessionCreate(session(5, 700_000))));
    rig.ok(Txn::of(Op::SessionCreate(session(6, 2_000))));
    rig.pass(1_000);
    let mut rig = Rig::on(rig.crash(), config(2));
    assert_eq!(rig.member.remaining_ms(SessionId(6), Millis(0)), Some(2_000));
    assert_eq!(rig.member.remaining_ms(SessionId(5), Millis(0)), Some(700_000));
    rig.pass(300_000);
    let rig = Rig::on(rig.crash(), config(3));
    assert_eq!(
        rig.member.remaining_ms(SessionId(5), Millis(0)),
        Some(400_000),
        "from the checkpoint"
    );
    let mut rig = rig;
    let ticket = rig.member.renew(SessionId(5), 0);
    let replies = rig.pass(1);
    assert_eq!(renewed(&replies, ticket), Some(true));
    let rig = Rig::on(rig.crash(), config(4));
    assert_eq!(
        rig.member.remaining_ms(SessionId(5), Millis(0)),
        Some(700_000),
        "the clearing was on disk before the response"
    );
}

#[test]
fn expiries_share_polls_with_other_work() {
    let mut rig = Rig::new(config(1));
    let sessions = 4 * DUE_MAX as u64;
    for i in 0..sessions {
        rig.member.submit(Txn::of(Op::SessionCreate(session(100 + i, 1_000)))).unwrap();
    }
    rig.poll();
    rig.pass(999);
    assert_eq!(rig.member.machine().counts().sessions, sessions);
    rig.now += 1;
    rig.poll();
    assert_eq!(rig.member.machine().counts().sessions, sessions - DUE_MAX as u64);
    assert_eq!(rig.out.wake_at, Some(Millis(rig.now)), "more is due");
    rig.ok(put("k", b"v"));
    rig.poll();
    rig.poll();
    assert_eq!(rig.member.machine().counts().sessions, 0);
}

// Log time and waits.

#[test]
fn a_wait_expires_through_a_timestamp_entry() {
    let mut rig = Rig::new(config(1));
    for id in [5, 6] {
        rig.ok(Txn::of(Op::SessionCreate(session(id, 60_000))));
    }
    rig.ok(acquire(5, Wait::None));
    let waiting = rig.member.submit(acquire(6, Wait::Ms(7_000))).unwrap();
    // No other request arrived while the acquire was delayed for batching. The wait's timeout
    // starts when its log entry is written.
    assert_eq!(rig.pass(HOLD_BACK_MS), []);
    let index = rig.member.status().applied;
    assert_eq!(rig.pass(6_999), []);
    assert_eq!(
        rig.member.status().applied,
        index + 1,
        "stamped once in between, after five seconds"
    );
    let replies = rig.pass(1);
    let [(ticket, Completion::Done(reply))] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!(*ticket, waiting);
    assert!(
        matches!(reply.result, Err(Rejection::TimeoutWaiting { waited_ms: 7_000, .. })),
        "{reply:?}"
    );
}

#[test]
fn an_idle_cluster_reports_the_age_of_its_newest_entry() {
    let mut rig = Rig::new(config(1));
    rig.ok(put("a", b"1"));
    let stamp = rig.member.machine().stamp();
    rig.pass(60_000);
    let now = rig.member.machine().stamp().plus(rig.member.idle_ms(Millis(rig.now)));
    assert_eq!(now, stamp.plus(60_000));
}

#[test]
fn log_time_continues_from_the_end_of_the_log() {
    let mut rig = Rig::new(config(1));
    rig.pass(400);
    rig.ok(put("a", b"1"));
    assert_eq!(rig.member.machine().stamp(), LogTime(400));
    rig.pass(900);
    let mut rig = Rig::on(rig.crash(), config(2));
    rig.pass(50);
    rig.ok(put("a", b"2"));
    assert_eq!(
        rig.member.machine().stamp(),
        LogTime(450),
        "it does not go back, and does not count the time between the two lives"
    );
}

/// Advances both the monotonic clock and the wall clock.
fn pass_at(rig: &mut Rig, wall: &mut u64, ms: u64) {
    for _ in 0..ms / 100 {
        *wall += 100;
        rig.member.set_wall(WallTime(*wall));
        rig.pass(100);
    }
}

#[test]
fn an_outage_counts_towards_delays_and_dates() {
    let raise = Txn::of(Op::RaiseVersion { to: tenure_machine::CLUSTER_VERSION });
    let job = |delay_ms, run_at_unix_ms| {
        let jobs = vec![v1::NewJob { delay_ms, run_at_unix_ms, ..Default::default() }];
        Txn::of(v1::EnqueueRequest { queue: "q".to_owned(), jobs, ..Default::default() }.into())
    };
    let ready_state =
        tenure_machine::JOB_STATES.iter().position(|state| *state == "ready").unwrap();
    let ready = |rig: &Rig| rig.member.machine().job_counts().states[ready_state];
    let mut wall = 1_000_000;
    let mut rig = Rig::on_at(MemoryDisk::new(), config(1), wall);
    rig.run(raise);
    rig.ok(job(10_000, 0));
    rig.ok(job(0, 1_010_000));
    // The member is idle for one second, and then down for eight seconds.
    pass_at(&mut rig, &mut wall, 1_000);
    wall += 8_000;
    let mut rig = Rig::on_at(rig.crash(), config(2), wall);
    pass_at(&mut rig, &mut wall, 900);
    assert_eq!(ready(&rig), 0);
    pass_at(&mut rig, &mut wall, 100);
    assert_eq!(ready(&rig), 2, "in the tenth second, through an entry that only has a stamp");
    // Time during which the process is frozen counts as downtime too. Setting the wall clock back
    // does not affect job delays.
    rig.ok(job(10_000, 0));
    pass_at(&mut rig, &mut wall, 1_000);
    rig.now += 8_000;
    wall -= 500_000;
    pass_at(&mut rig, &mut wall, 900);
    assert_eq!(ready(&rig), 2);
    pass_at(&mut rig, &mut wall, 200);
    assert_eq!(ready(&rig), 3);
    let mut rig = Rig::on_at(rig.crash(), config(3), wall - 500_000);
    rig.ok(job(1_000, 0));
    pass_at(&mut rig, &mut wall, 1_000);
    assert_eq!(ready(&rig), 4);
}

#[test]
fn an_idle_member_hardly_writes() {
    let mut rig = Rig::new(config(1));
    let index = rig.member.status().applied;
    rig.pass(299_000);
    assert_eq!(rig.member.status().applied, index);
    rig.pass(2_000);
    assert_eq!(rig.member.status().applied, index + 1);
}

#[test]
fn history_is_compacted_by_age() {
    let keep = crate::config::AutoCompact {
        keep_ms: 60_000,
        keep_revisions: 5,
        history_share_percent: 25,
    };
    let mut rig = Rig::new(Config { autocompact: Some(keep), ..config(1) });
    for i in 0..50u8 {
        rig.ok(put("k", &[i]));
        rig.pass(10_000);
    }
    assert!(rig.member.machine().compacted().0 > 1, "{:?}", rig.member.machine().compacted());
}

// Tickets and limits.

/// A replay must refuse the same writes as the first run, whatever the flags are by then.
#[test]
fn the_leaders_memory_limit_is_part_of_the_log() {
    let memory = tenure_machine::MemoryLimits { soft: 0, hard: 50_000 };
    let mut rig = Rig::new(Config { memory, ..config(1) });
    assert!(rig.run(put("large", &vec![0; 60_000])).result.is_err());
    rig.ok(put("small", b"v"));
    let mut rig = Rig::on(rig.crash(), config(2));
    assert!(rig.value("large").is_none() && rig.value("small").is_some());
    rig.ok(put("large", &vec![0; 60_000]));
}

#[test]
fn tickets_from_before_a_restart_never_reach_new_callers() {
    let mut rig = Rig::new(config(1));
    for id in [5, 6] {
        rig.ok(Txn::of(Op::SessionCreate(session(id, 60_000))));
    }
    rig.ok(acquire(5, Wait::None));
    let waiting = rig.member.submit(acquire(6, Wait::Forever)).unwrap();
    assert_eq!(rig.poll(), []);
    // The wait is still in the state after the restart, and new callers reuse the same ticket
    // numbers.
    let mut rig = Rig::on(rig.crash(), config(2));
    let mut other = Vec::new();
    for i in 0..8 {
        other.push(rig.member.submit(put(&format!("k{i}"), b"v")).unwrap());
    }
    assert!(other.iter().any(|t| t.number == waiting.number));
    assert_eq!(rig.poll().len(), 8);
    let end =
        rig.member.submit(Txn::of(Op::SessionEnd { session: SessionId(5), token: None })).unwrap();
    let replies = rig.poll();
    assert_eq!(
        replies.iter().map(|(t, _)| *t).collect::<Vec<_>>(),
        [end],
        "no caller gets the grant"
    );
}

#[test]
fn limits_refuse_and_large_batches_are_cut_in_one_sync() {
    let mut rig = Rig::new(Config { max_queued: 100, max_batch_bytes: 10_000, ..config(1) });
    assert!(matches!(
        rig.member.submit(put("k", &vec![0; 2 << 20])),
        Err(AdmissionError::TooLarge { .. })
    ));
    for i in 0..100 {
        rig.member.submit(put(&format!("k{i}"), &[1; 1000])).unwrap();
    }
    assert_eq!(rig.member.submit(put("k", b"v")), Err(AdmissionError::Overloaded));
    let applied = rig.member.status().applied;
    let syncs = rig.disk.counts().1;
    assert_eq!(rig.poll().len(), 100);
    assert!(rig.member.status().applied > applied + 5);
    assert_eq!(rig.disk.counts().1, syncs + 1);
}

#[test]
fn a_stopped_member_refuses_and_leaves_a_marked_log() {
    let mut rig = Rig::new(config(1));
    let ticket = rig.member.submit(put("k", b"v")).unwrap();
    rig.member.stop(Millis(1), &mut rig.out, &mut no_messages).unwrap();
    assert_eq!(rig.out.completions[0].0, ticket);
    assert_eq!(rig.member.submit(put("k", b"v")), Err(AdmissionError::Stopping));
    assert!(matches!(rig.member.read(), Err(AdmissionError::Stopping)));
    let at = end_of_log(&rig) - 8;
    rig.disk.edit(&rig.newest_segment(), |d| d[at - 64] ^= 1);
    assert!(matches!(
        Member::open(rig.disk.copy(), config(2), Millis(0)),
        Err(OpenError::Damaged { .. })
    ));
}

#[test]
fn a_member_can_move_to_the_thread_that_owns_it() {
    fn sendable<T: Send>(_: &T) {}
    sendable(&Rig::new(config(1)).member);
}

/// Each handoff of a contended lock costs one disk sync: an acquire that only joins the wait queue
/// shares the sync of the next release.
#[test]
fn an_acquire_that_must_wait_shares_the_next_sync() {
    let mut rig = Rig::new(config(1));
    for id in [1, 2, 3] {
        rig.member.submit(Txn::of(Op::SessionCreate(session(id, 60_000)))).unwrap();
    }
    rig.member.submit(acquire(1, Wait::None)).unwrap();
    assert_eq!(rig.poll().len(), 4);
    let index = |rig: &Rig| rig.member.status().last_index;
    let before = index(&rig);
    rig.member.submit(acquire(2, Wait::Forever)).unwrap();
    assert!(rig.poll().is_empty());
    assert_eq!(index(&rig), before, "alone, it waits for other requests");
    rig.member.submit(put("k", b"v")).unwrap();
    assert_eq!(rig.poll().len(), 1, "the put completes at once");
    assert_eq!(index(&rig), before + 1, "both are in one entry");

    let alone = rig.member.submit(acquire(3, Wait::Ms(50))).unwrap();
    assert!(rig.poll().is_empty());
    let wake = rig.out.wake_at.unwrap().0;
    assert!(wake <= rig.now + HOLD_BACK_MS, "the driver is asked to poll again");
    rig.pass(HOLD_BACK_MS);
    assert_eq!(index(&rig), before + 2, "without other requests it gets its own entry");
    let replies = rig.pass(200);
    let timed_out = replies.iter().find(|(ticket, _)| *ticket == alone).map(|(_, reply)| reply);
    assert!(
        matches!(
            timed_out,
            Some(Completion::Done(Reply { result: Err(Rejection::TimeoutWaiting { .. }), .. }))
        ),
        "its deadline is kept: {timed_out:?}"
    );
}
