//! Continuous backups of real members. Most tests run the writer in this process, where its store
//! can fail and its intervals are short.
//!
//! `cargo xtask proof objects` sets `BACKUP_TEST_URL`, and so runs them with S3.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use serde_json::json;
use tenure_backup::Error;
use tenure_backup::chain::{Chain, Until, choose};
use tenure_backup::object_storage::{Key, Store};
use tenure_backup::replay::{Replayed, Replayer};
use tenure_backup::writer::{Environment, Options, Writer};
use tenure_client::{AuthToken, grpc};
use tenure_wire::tenure::v1;
use tonic::transport::Channel;

use crate::common::{
    LIMIT, NO_FSYNC, Server, TENURE, isolated, json, metric, ok, tenure, wait_for,
};
use crate::members::{secret_in, stable_three, wait_for_roles};

const KEY: &str = "0123456789abcdef0123456789abcdef";
const TICK: Duration = Duration::from_millis(20);
const FOREVER: Duration = Duration::from_secs(1 << 30);

/// A new location for a backup, and the file with its key.
struct Location {
    url: String,
    key_file: String,
    directory: tempfile::TempDir,
}

impl Location {
    fn in_directory() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [url, key_file] =
            ["backup", "key"].map(|name| directory.path().join(name).display().to_string());
        fs::write(&key_file, format!("{KEY}\n")).unwrap();
        Self { url, key_file, directory }
    }

    fn new() -> Self {
        let local = Self::in_directory();
        let name =
            local.directory.path().file_name().unwrap().to_str().unwrap().trim_start_matches('.');
        let url = std::env::var("BACKUP_TEST_URL")
            .map_or(local.url.clone(), |bucket| format!("{bucket}/{name}"));
        Self { url, ..local }
    }

    fn store(&self) -> Store {
        Store::open(&self.url, Some(Key::new(KEY.as_bytes()).unwrap()), true).unwrap()
    }

    async fn chains(&self) -> Vec<Chain> {
        Chain::list(&self.store()).await.unwrap()
    }

    async fn restore(&self, until: Until) -> Result<Replayed, Error> {
        let (store, chains) = (self.store(), self.chains().await);
        replayer(&store).restore(choose(&chains, "", until)?, until).await
    }

    /// Waits until the backup restores to a revision, or to a later one.
    async fn reach(&self, revision: u64) {
        // Objects may expire while they are read.
        until(async || {
            self.restore(Until::End).await.is_ok_and(|it| it.machine.revision().0 >= revision)
        })
        .await;
    }

    /// The files of the objects, sorted.
    fn objects(&self) -> Vec<PathBuf> {
        let inside = |path: PathBuf| fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let mut all: Vec<_> = inside(self.url.clone().into())
            .flat_map(inside)
            .flat_map(inside)
            .flat_map(inside)
            .collect();
        all.sort();
        all
    }
}

fn replayer(store: &Store) -> Replayer<'_> {
    Replayer { store, temp_dir: Path::new(env!("CARGO_TARGET_TMPDIR")), on_event: &|_| {} }
}

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(TICK).await;
        }
    };
    tokio::time::timeout(LIMIT, wait).await.expect("the condition never held");
}

async fn channel(address: &str) -> Result<Channel, tonic::transport::Error> {
    Channel::from_shared(format!("http://{address}")).unwrap().connect().await
}

/// Writes a key, and returns the revision.
async fn put(server: &Server) -> u64 {
    let request =
        v1::PutRequest { key: "k".to_owned(), value: "v".to_owned(), ..Default::default() };
    grpc::call(channel(&server.address).await.unwrap(), &None, request)
        .await
        .unwrap()
        .header
        .unwrap()
        .revision
}

struct InProcess(String, Store);

impl Environment for InProcess {
    fn member_count(&self) -> usize {
        1
    }

    async fn connect(&self, _: usize) -> Result<(Channel, AuthToken), Error> {
        Ok((channel(&self.0).await.map_err(|error| Error::Unavailable(error.to_string()))?, None))
    }

    async fn verify(&self, chain: &str, bases: usize) -> Result<(), Error> {
        replayer(&self.1).verify(&Chain::read(&self.1, chain).await?, bases).await.map(drop)
    }
}

/// `period` is the time between bases, and how long they are kept.
fn options(period: Duration) -> Options {
    Options {
        name: "test".to_owned(),
        interval: TICK,
        base_interval: period,
        retention: period,
        report_interval: 5 * TICK,
    }
}

/// Runs a writer until `work` ends.
async fn with_writer<T>(
    address: &str,
    store: Store,
    period: Duration,
    work: impl Future<Output = T>,
) -> T {
    let writer = Writer::new(store.clone(), InProcess(address.to_owned(), store), options(period));
    tokio::select! {
        error = writer.run() => panic!("{error}"),
        done = work => done,
    }
}

/// Finishes an idempotency record.
fn pay(server: &Server, key: &str, result: &str) {
    let begun = server.post("/v1/idempotency:begin", json!({ "key": key }).to_string());
    let attempt =
        &serde_json::from_str::<serde_json::Value>(&begun.body).unwrap()["granted"]["attempt"];
    let complete = json!({ "key": key, "attempt": attempt, "result": { "body": result } });
    assert_eq!(
        server.post("/v1/idempotency:complete", complete.to_string()).status,
        200,
        "{begun:?}"
    );
}

/// A fault comes before or after an operation. The writer then either continues, or crashes.
#[tokio::test]
#[ignore = "needs time"]
async fn a_failure_at_each_operation_of_the_store_loses_nothing() {
    // Writers that shared a member would wait for each other's snapshots.
    let servers = [(); 8].map(|()| Server::start(&[NO_FSYNC]));
    // Returns how many objects were deleted before the fault.
    let run = async |server: &Server, step: usize, crashes: bool| {
        let (location, steps) = (Location::new(), Arc::new(AtomicUsize::new(0)));
        let (failed, delete_steps) =
            (Arc::new(tokio::sync::Notify::new()), Arc::new(AtomicUsize::new(0)));
        let (counter, delete_counter, notify) =
            (steps.clone(), delete_steps.clone(), failed.clone());
        let fails = move |verb: &str| {
            let current = counter.fetch_add(1, Ordering::Relaxed);
            delete_counter
                .fetch_add((verb == "delete" && current < step).into(), Ordering::Relaxed);
            (current == step).then(|| notify.notify_one()).is_some()
        };
        let store = location.store().with_faults(Arc::new(fails));
        let load = async {
            until(async || put(server).await > 0 && steps.load(Ordering::Relaxed) > step).await;
            location.reach(put(server).await).await;
        };
        tokio::select! {
            biased;
            () = failed.notified(), if crashes => {}
            () = with_writer(&server.address, store.clone(), TICK, load) => {}
        }
        let last = async { location.reach(put(server).await).await };
        with_writer(&server.address, store.clone(), FOREVER, last).await;
        let chains = location.chains().await;
        replayer(&store)
            .verify(choose(&chains, "", Until::End).unwrap(), usize::MAX)
            .await
            .unwrap();
        delete_steps.load(Ordering::Relaxed) / 2
    };
    let run_share = async |first: usize| {
        for step in (first..2_000).step_by(servers.len()) {
            run(&servers[first], step, false).await;
            // By then, the first base has expired, with its log and its part.
            if run(&servers[first], step, true).await >= 8 {
                return;
            }
        }
        panic!("nothing expires");
    };
    futures_util::stream::iter(0..servers.len()).for_each_concurrent(None, run_share).await;
}

/// Each snapshot comes while the continuous backup has yet to read the newest entry.
/// `SnapshotPacer`, which gives it the time to do so before the next one, has its own tests.
#[tokio::test]
async fn other_backups_do_not_end_the_chain() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::new());
    let work = async {
        location.reach(0).await;
        for _ in 0..6 {
            location.reach(put(&server).await).await;
            put(&server).await;
            let request = v1::SnapshotSaveRequest { stale: false };
            let mut chunks = grpc::stream(channel(&server.address).await.unwrap(), &None, request)
                .await
                .unwrap();
            while chunks.message().await.unwrap().is_some() {}
        }
        location.reach(put(&server).await).await;
    };
    with_writer(&server.address, location.store(), FOREVER, work).await;
    let chains = location.chains().await;
    assert_eq!(chains.len(), 1, "{chains:?}");
}

/// Stores a history with record files, and returns the checksum that the member had after each of
/// its entries.
async fn store_history(server: &Server, location: &Location) -> Vec<v1::LogEntry> {
    let large = "r".repeat(250_000);
    (0..12).for_each(|n| pay(server, &format!("early-{n}"), &large));
    let work = async {
        location.reach(0).await;
        for n in 0..12 {
            pay(server, &format!("late-{n}"), &large);
            ok(&server.address, &["queue", "put", "mails", "hello"]);
            location.reach(put(server).await).await;
        }
    };
    with_writer(&server.address, location.store(), FOREVER, work).await;
    let chain = location.chains().await.remove(0);
    let request = v1::SnapshotFollowRequest { index: chain.bases[0].index, ..Default::default() };
    let mut replies =
        grpc::stream(channel(&server.address).await.unwrap(), &None, request).await.unwrap();
    let mut entries: Vec<v1::LogEntry> = Vec::new();
    while entries.last().is_none_or(|entry| entry.index < chain.last_index) {
        entries.extend(replies.message().await.unwrap().unwrap().entries);
    }
    entries.retain(|entry| entry.index <= chain.last_index);
    entries
}

#[tokio::test]
#[ignore = "needs time"]
async fn every_entry_restores_to_its_checksum() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::new());
    let (mut files, mut last_revision) = (Vec::new(), 0);
    for entry in store_history(&server, &location).await {
        let state = location.restore(Until::Index(entry.index)).await.unwrap();
        let (machine, lost_results) = (&state.machine, state.records().unwrap().1);
        assert_eq!(
            (machine.position().index.0, Some(machine.checksum()), lost_results),
            (entry.index, entry.checksum, 0)
        );
        files.push(machine.record_files().count());
        if machine.revision().0 > last_revision + 1 && last_revision > 0 {
            let inside = location.restore(Until::Revision(last_revision + 1)).await.unwrap();
            assert_eq!(
                inside.machine.revision().0,
                last_revision,
                "a restore stops between entries"
            );
        }
        last_revision = machine.revision().0;
    }
    assert!(
        0 < files[0] && Some(&files[0]) < files.last(),
        "both the base and the log have record files: {files:?}"
    );
}

#[tokio::test]
#[ignore = "needs time"]
async fn damage_to_any_object_names_a_time_that_can_be_restored() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::in_directory());
    let entries = store_history(&server, &location).await;
    let (objects, mut incomplete) = (location.objects(), 0);
    for (path, is_deleted) in objects.iter().flat_map(|path| [(path, false), (path, true)]) {
        let bytes = fs::read(path).unwrap();
        assert!(!bytes.windows(9).any(|it| it == b"rrrrrrrrr"), "{path:?} is not encrypted");
        match is_deleted {
            true => fs::remove_file(path).unwrap(),
            false => fs::write(
                path,
                [&bytes[..bytes.len() - 5], &[!bytes[bytes.len() - 5]], &bytes[bytes.len() - 4..]]
                    .concat(),
            )
            .unwrap(),
        }
        match location.restore(Until::End).await {
            Ok(state) => {
                // Nothing shows that the newest object is missing.
                let is_newest = is_deleted
                    && path
                        .to_str()
                        .unwrap()
                        .contains(&format!("/log/{:016x}", entries.last().unwrap().index));
                assert!(
                    is_newest || Some(state.machine.checksum()) == entries.last().unwrap().checksum,
                    "{path:?}"
                );
            }
            Err(Error::Incomplete { until_ms, .. }) => {
                assert_eq!(
                    location.restore(Until::Time(until_ms)).await.unwrap().machine.wall().0.0,
                    until_ms
                );
                incomplete += 1;
            }
            Err(error) => assert!(!path.parent().unwrap().ends_with("log"), "{path:?}: {error}"),
        }
        fs::write(path, bytes).unwrap();
    }
    assert!(incomplete >= 14, "{incomplete}");
}

#[tokio::test]
async fn an_idle_cluster_writes_nothing_unless_the_store_is_emptied() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::in_directory());
    let number = |field: &str| {
        json(&server.address, &["status"])[0][field].as_str().unwrap().parse::<u64>().unwrap()
    };
    let work = async {
        location.reach(put(&server).await).await;
        until(async || ok(&server.address, &["status"]).contains("; verified")).await;
        let (objects, index) = (location.objects(), number("applied_index"));
        // These entries are the backup's own reports.
        until(async || number("applied_index") > index + 5).await;
        assert_eq!(location.objects(), objects);
        fs::remove_dir_all(objects[0].ancestors().nth(3).unwrap()).unwrap();
        location.reach(0).await;
    };
    with_writer(&server.address, location.store(), FOREVER, work).await;
}

#[tokio::test]
async fn old_bases_expire_only_after_a_verification() {
    struct Unverified(InProcess);
    impl Environment for Unverified {
        fn member_count(&self) -> usize {
            1
        }

        async fn connect(&self, member: usize) -> Result<(Channel, AuthToken), Error> {
            self.0.connect(member).await
        }

        async fn verify(&self, _: &str, _: usize) -> Result<(), Error> {
            Err(Error::Damaged("planted".to_owned()))
        }
    }
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::new());
    let bases = async || {
        (
            put(&server).await,
            location.chains().await.pop().map(|chain| chain.bases).unwrap_or_default(),
        )
            .1
    };
    let options = Options {
        name: "test".to_owned(),
        interval: TICK,
        base_interval: TICK,
        retention: TICK,
        report_interval: TICK,
    };
    let writer = Writer::new(
        location.store(),
        Unverified(InProcess(server.address.clone(), location.store())),
        options,
    );
    let has_alarm =
        || ok(&server.address, &["status"]).contains("has failed (verification: planted;");
    tokio::select! {
        error = writer.run() => panic!("{error}"),
        () = until(async || bases().await.len() >= 5 && has_alarm()) => {}
    }
    let oldest = bases().await[0];
    let expired =
        until(async || bases().await.first().is_some_and(|it| *it > oldest) && !has_alarm());
    with_writer(&server.address, location.store(), TICK, expired).await;
}

#[tokio::test]
#[ignore = "needs time"]
async fn another_history_or_a_lost_log_begins_a_new_chain() {
    let (mut server, location) = (Server::start(&[NO_FSYNC]), Location::new());
    let back_up = async |server: &Server| {
        let stored = async {
            let (revision, now) =
                (put(server).await, jiff::Timestamp::now().as_millisecond() as u64);
            let is_stored = |chain: &Chain| !chain.bases.is_empty() && chain.last_time_ms > now;
            until(async || {
                put(server).await > revision
                    && location.chains().await.last().is_some_and(is_stored)
            })
            .await;
        };
        with_writer(&server.address, location.store(), FOREVER, stored).await;
        location.chains().await.len()
    };
    assert_eq!([back_up(&server).await, back_up(&server).await], [1, 1]);
    // The log reaches back to the older of two snapshots.
    for _ in 0..4 {
        put(&server).await;
        ok(&server.address, &["backup", "save", "/dev/null"]);
    }
    assert_eq!(back_up(&server).await, 2);
    let image = location.directory.path().join("image");
    server.stop();
    assert!(Command::new("cp").arg("-a").arg(&server.data).arg(&image).status().unwrap().success());
    server.start_again(&[NO_FSYNC]);
    for _ in 0..300 {
        put(&server).await;
    }
    assert_eq!(back_up(&server).await, 3, "the restart may have been that of a clone");
    server.stop();
    server.data = image;
    server.start_again(&[NO_FSYNC]);
    assert_eq!(back_up(&server).await, 4);
    let begin = || server.post("/v1/idempotency:begin", r#"{"key": "paid"}"#).status;
    assert_eq!(begin(), 503);
    ok(&server.address, &["backup", "accept-loss"]);
    assert_eq!(begin(), 200);
    let refusal = location.restore(Until::End).await.err().unwrap();
    assert!(refusal.to_string().contains("different histories"), "{refusal}");
    // A cluster that has started empty must not replace the backup of the real one.
    let emptied = Server::start(&[NO_FSYNC]);
    let alarm = until(async || {
        ok(&emptied.address, &["status"]).contains("has failed (the location belongs to cluster")
    });
    with_writer(&emptied.address, location.store(), TICK, alarm).await;
    assert_eq!(location.chains().await.len(), 4);
}

fn is_healthy(server: &Server) -> bool {
    let status = ok(&server.address, &["status"]);
    status.contains("; verified") && !status.contains("has failed")
}

#[tokio::test]
#[ignore = "needs time"]
async fn a_missing_object_is_replaced_and_an_unmounted_directory_is_not_written() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::in_directory());
    let work = async {
        for (kind, is_deleted) in
            [("log", true), ("log", false), ("parts", true), ("parts", false), ("bases", true)]
        {
            until(async || is_healthy(&server)).await;
            location.reach(put(&server).await).await;
            let newest = location.chains().await[0].bases.last().copied();
            // A name with `#` is that of a put in progress.
            let is_stored = |path: &&PathBuf| {
                path.parent().unwrap().ends_with(kind) && !path.to_str().unwrap().contains('#')
            };
            for path in location.objects().iter().filter(is_stored) {
                if is_deleted { fs::remove_file(path) } else { fs::write(path, "cut") }.unwrap();
            }
            location.reach(put(&server).await).await;
            until(async || location.chains().await[0].bases.last().copied() > newest).await;
            // The status may be from before the damage, so wait for a newer verification.
            let verified =
                || json(&server.address, &["status"])[0]["backups"][0]["verified_unix_ms"].clone();
            let time_ms = location.chains().await[0].bases.last().unwrap().time_ms;
            until(async || verified().as_str().unwrap().parse::<u64>().unwrap() > time_ms).await;
        }
        let disk = location.directory.path().join("disk");
        fs::rename(&location.url, &disk).unwrap();
        fs::create_dir(&location.url).unwrap();
        let revision = put(&server).await;
        until(async || ok(&server.address, &["status"]).contains("has vanished")).await;
        // This fails unless the mount point is empty.
        fs::rename(&disk, &location.url).unwrap();
        location.reach(revision).await;
        until(async || is_healthy(&server)).await;
    };
    with_writer(&server.address, location.store(), FOREVER, work).await;
}

#[tokio::test]
async fn bases_share_record_files_until_a_result_is_erased() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::in_directory());
    (0..12)
        .for_each(|n| pay(&server, &format!("key-{n}"), &format!("result {n:02}.").repeat(25_000)));
    let store = Store::open(&location.url, None, true).unwrap();
    // The search is slow, and would starve the writer on this thread.
    let copies = async || {
        let contents = location.objects().into_iter().filter_map(|path| fs::read(path).ok());
        let count = move || {
            contents.filter(|bytes| String::from_utf8_lossy(bytes).contains("result 00.")).count()
        };
        tokio::task::spawn_blocking(count).await.unwrap()
    };
    let options = Options { retention: FOREVER, ..options(10 * TICK) };
    let writer =
        Writer::new(store.clone(), InProcess(server.address.clone(), store.clone()), options);
    let has_three = async || {
        put(&server).await > 0 && location.chains().await.iter().any(|it| it.bases.len() >= 3)
    };
    tokio::select! {
        error = writer.run() => panic!("{error}"),
        () = until(has_three) => assert_eq!(copies().await, 1),
    }
    // A killed process has left a copy behind.
    let mut unfinished = fs::File::create(location.objects()[0].with_file_name("part#1")).unwrap();
    std::io::Write::write_all(&mut unfinished, b"result 00.").unwrap();
    unfinished.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(server.post("/v1/idempotency:delete", r#"{"key": "key-0"}"#).status, 200);
    with_writer(&server.address, store.clone(), TICK, until(async || copies().await == 0)).await;
    let state =
        replayer(&store).verify(location.chains().await.last().unwrap(), usize::MAX).await.unwrap();
    assert_eq!((state.machine.record_count(), state.records().unwrap().1), (11, 0));
}

#[tokio::test]
async fn a_full_store_makes_room_for_the_base_of_a_new_chain() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::in_directory());
    let (store, options) = (location.store(), Options { retention: FOREVER, ..options(TICK) });
    let writer =
        Writer::new(store.clone(), InProcess(server.address.clone(), store.clone()), options);
    let has_three = async || {
        put(&server).await > 0 && location.chains().await.iter().any(|it| it.bases.len() >= 3)
    };
    tokio::select! {
        error = writer.run() => panic!("{error}"),
        () = until(has_three) => {}
    }
    for _ in 0..4 {
        put(&server).await;
        ok(&server.address, &["backup", "save", "/dev/null"]);
    }
    let bases: Vec<_> = location
        .objects()
        .into_iter()
        .filter(|it| it.parent().unwrap().ends_with("bases"))
        .collect();
    // There is room again once the two oldest bases are gone.
    let full = store.with_faults(Arc::new(move |verb| {
        verb == "write" && bases[..2].iter().any(|it| it.exists())
    }));
    with_writer(&server.address, full, TICK, location.reach(put(&server).await)).await;
}

/// Two addresses of one member. Once the flag is set, the first one refuses new connections.
struct TwoMembers<'a>(InProcess, &'a AtomicBool);

impl Environment for TwoMembers<'_> {
    fn member_count(&self) -> usize {
        2
    }

    async fn connect(&self, member: usize) -> Result<(Channel, AuthToken), Error> {
        let refuses = member == 0 && self.1.load(Ordering::Relaxed);
        if refuses {
            Err(Error::Unavailable("planted".to_owned()))
        } else {
            self.0.connect(member).await
        }
    }

    async fn verify(&self, chain: &str, bases: usize) -> Result<(), Error> {
        self.0.verify(chain, bases).await
    }
}

#[tokio::test]
async fn another_member_sends_the_base_if_the_one_with_the_log_cannot() {
    let (server, location, refuses) =
        (Server::start(&[NO_FSYNC]), Location::new(), AtomicBool::new(false));
    let members = TwoMembers(InProcess(server.address.clone(), location.store()), &refuses);
    let writer =
        Writer::new(location.store(), members, Options { retention: FOREVER, ..options(TICK) });
    let work = async {
        location.reach(0).await;
        refuses.store(true, Ordering::Relaxed);
        let bases = async || location.chains().await.iter().map(|it| it.bases.len()).sum::<usize>();
        let before = bases().await;
        until(async || put(&server).await > 0 && bases().await >= before + 2).await;
    };
    tokio::select! {
        error = writer.run() => panic!("{error}"),
        () = work => {}
    }
}

/// No verification ever ends.
struct Hanging(InProcess);

impl Environment for Hanging {
    fn member_count(&self) -> usize {
        1
    }

    async fn connect(&self, member: usize) -> Result<(Channel, AuthToken), Error> {
        self.0.connect(member).await
    }

    async fn verify(&self, _: &str, _: usize) -> Result<(), Error> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn a_verification_that_hangs_raises_an_alarm_and_hides_no_damage() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::in_directory());
    let writer = Writer::new(
        location.store(),
        Hanging(InProcess(server.address.clone(), location.store())),
        options(TICK),
    );
    let work = async {
        location.reach(0).await;
        until(async || ok(&server.address, &["status"]).contains("its verification is overdue"))
            .await;
        // If the writer has not begun its verification yet, it repairs the damage.
        until(async || {
            let parts = location
                .objects()
                .into_iter()
                .filter(|path| path.parent().unwrap().ends_with("parts"));
            parts.for_each(|path| drop(fs::remove_file(path)));
            ok(&server.address, &["status"]).contains("is missing or cut short")
        })
        .await;
    };
    tokio::select! {
        error = writer.run() => panic!("{error}"),
        () = work => {}
    }
}

/// The checksums of a member that is later outvoted would stop every replay.
#[tokio::test]
#[cfg(debug_assertions)]
async fn a_wrong_checksum_ends_the_chain() {
    let (mut server, location) = (Server::start(&[NO_FSYNC]), Location::new());
    let address = server.address.clone();
    // One writer sees both starts. A new one would begin a new chain in any case.
    let work = async {
        for (next_release, chains) in [(Some("ungated-rule"), 1), (None, 2)] {
            server.stop();
            fs::remove_file(server.data.join("checksum")).unwrap();
            server.next_release = next_release;
            server.start_again(&[NO_FSYNC]);

            until(async || {
                location.chains().await.iter().filter(|it| !it.bases.is_empty()).count() == chains
            })
            .await;
            // A later verification would notice the payment's checksum, and take a new base. The
            // member would then start from that snapshot, and never replay the payment.
            until(async || ok(&server.address, &["status"]).contains("; verified")).await;
            pay(&server, &format!("key-{chains}"), "paid");
            let index = json(&server.address, &["status"])[0]["applied_index"]
                .as_str()
                .unwrap()
                .parse()
                .unwrap();
            until(async || {
                put(&server).await > 0 && location.chains().await.last().unwrap().last_index > index
            })
            .await;
        }
    };
    with_writer(&address, location.store(), FOREVER, work).await;

    assert_eq!(location.restore(Until::End).await.unwrap().machine.record_count(), 2);
}

/// Restarts the server, and waits until its backup has confirmed that start.
async fn restart_until_confirmed(server: &mut Server) {
    let confirmed = |server: &Server| {
        json(&server.address, &["status"])[0]["backups"][0]["compared_index"].clone()
    };
    let before = confirmed(server);

    server.stop();
    server.start_again(&[NO_FSYNC]);
    until(async || confirmed(server) != before).await;
}

/// In S3, the full comparison can take longer than the cluster waits.
#[tokio::test]
async fn an_ordinary_start_is_confirmed_without_the_full_comparison() {
    let (mut server, location) = (Server::start(&[NO_FSYNC]), Location::new());
    let address = server.address.clone();

    // A running writer does not need its store at all.
    let is_down = Arc::new(AtomicBool::new(false));
    let fails = is_down.clone();
    let store = location.store().with_faults(Arc::new(move |_| fails.load(Ordering::Relaxed)));
    let work = async {
        until(async || ok(&address, &["status"]).contains("; verified")).await;
        is_down.store(true, Ordering::Relaxed);
        restart_until_confirmed(&mut server).await;
    };
    with_writer(&address, store, FOREVER, work).await;

    // A new writer reads no object.
    let store = location.store().with_faults(Arc::new(|verb| verb == "read"));
    with_writer(&address, store, FOREVER, restart_until_confirmed(&mut server)).await;
}

/// `tenure backup run`, which ends with the test.
pub(crate) struct Uploader(Child);

impl Uploader {
    pub(crate) fn start(endpoints: &str, url: &str, key_file: &str) -> Self {
        let mut command = Command::new(TENURE);
        command.args(["backup", "run", url, "--key-file", key_file, "--interval=50ms"]);
        Self(
            isolated(command.args(["--endpoints", endpoints]))
                .stderr(std::process::Stdio::null())
                .spawn()
                .unwrap(),
        )
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test]
#[ignore = "needs time"]
async fn three_members_come_back_with_one_command_each() {
    let location = Location::new();
    let secret = secret_in(location.directory.path());
    let (mut members, list) = stable_three(&["--cluster-secret-file", &secret]);
    let all = members.iter().map(|member| member.address()).collect::<Vec<_>>().join(",");
    let first = Uploader::start(&all, &location.url, &location.key_file);
    wait_for("a verification", || tenure(&all, &["status"]).out.contains("; verified"));
    let source = [&location.url, "--key-file", &location.key_file];
    let second = Uploader::start(&all, &location.url, &location.key_file);
    // The member that the uploaders follow leads, and stops.
    ok(&all, &["member", "move-leader", "n0"]);
    pay(&members[1].server, "before", "paid");
    members[0].server.stop();
    ok(&all, &["queue", "put", "mails", "hello"]);
    drop(first);
    pay(&members[1].server, "after", "paid");
    let third = Uploader::start(&all, &location.url, &location.key_file);
    location.reach(put(&members[1].server).await).await;
    members[1..].iter_mut().for_each(|member| member.server.kill());
    drop((second, third));
    assert_eq!(location.chains().await.len(), 1);

    let mode = |path: &PathBuf| std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap());
    assert!(
        Store::is_url(&location.url)
            || location.objects().iter().all(|path| mode(path) & 0o077 == 0)
    );
    let verified = ok(&all, &[&["backup", "verify"], &source[..]].concat());
    assert!(
        verified.contains("2 idempotency records") && verified.contains("1 (1 ready)"),
        "{verified}"
    );
    let mut next = Command::new(TENURE);
    let next = next
        .args(["backup", "verify"])
        .args(source)
        .env("TENURE_NEXT_RELEASE", "ungated-rule")
        .output()
        .unwrap();
    assert_eq!(next.status.code(), Some(if cfg!(debug_assertions) { 65 } else { 0 }), "{next:?}");
    assert!(
        !String::from_utf8_lossy(&next.stderr).contains("--until"),
        "that would drop good data: {next:?}"
    );
    for member in &mut members {
        fs::rename(&member.server.data, member.server.data.with_extension("old")).unwrap();
        let target = [
            "--data-dir",
            member.server.data.to_str().unwrap(),
            "--name",
            &member.name,
            "--replace",
        ];
        // One of them starts empty.
        if member.name != "n1" {
            ok(&all, &[&["restore"], &source[..], &target].concat());
        }
    }
    // The restored members wait if an old one returns, and its own directory is then emptied.
    let (flags, data) =
        (["--cluster", &list, "--cluster-secret-file", &secret], members[1].server.data.clone());
    fs::rename(data.with_extension("old"), &data).unwrap();
    members.iter_mut().for_each(|member| member.spawn_again(&flags));
    wait_for("the advice", || {
        [0, 2].iter().any(|n| members[*n].server.log().contains("`n1` with an empty directory"))
    });
    members[1].server.kill();
    fs::remove_dir_all(&data).unwrap();
    members[1].spawn_again(&flags);
    for member in &mut members {
        member.server.await_ready();
        assert!(
            member
                .server
                .post("/v1/idempotency:begin", r#"{"key": "after"}"#)
                .body
                .contains("paid")
        );
    }
    wait_for_roles(&all, "n0 voter, n1 voter, n2 voter");
}

#[tokio::test]
async fn a_restore_forgets_finished_work_only_if_asked() {
    let (server, location) = (Server::start(&[NO_FSYNC]), Location::new());
    let work = async {
        location.reach(0).await;
        let before = put(&server).await;
        pay(&server, "late", "paid");
        location.reach(put(&server).await).await;
        before.to_string()
    };
    let before = with_writer(&server.address, location.store(), FOREVER, work).await;
    let restore = |key_file: &str, flags: &[&str]| {
        let directory = tempfile::tempdir().unwrap();
        let common = ["restore", &location.url, "--key-file", key_file, "--name=n0", "--data-dir"];
        tenure(
            &server.address,
            &[&common[..], &[directory.path().to_str().unwrap()], flags].concat(),
        )
    };
    let refused = restore(&location.key_file, &["--replace", "--until", &before]);
    assert!(
        refused.code == 10 && refused.err.contains("finished idempotency records: 1,"),
        "{refused:?}"
    );
    for flags in [&["--clone"][..], &["--replace", "--accept-loss"]] {
        let restored = restore(&location.key_file, &[flags, &["--until", &before]].concat());
        assert!(restored.out.contains(&format!("revision {before} became")), "{restored:?}");
    }
    assert!(
        restore(&location.key_file, &["--clone", "--until", "1798676452"])
            .err
            .contains("is a revision")
    );
    assert!(
        restore(&location.key_file, &["--clone", "--until", "2020-01-01T00:00Z"])
            .err
            .contains("oldest base")
    );
    fs::write(&location.key_file, KEY.to_uppercase()).unwrap();
    for refused in [
        restore(&location.key_file, &["--clone"]),
        tenure(
            &server.address,
            &["backup", "run", &location.url, "--key-file", &location.key_file],
        ),
    ] {
        assert!(
            refused.code == 64 && refused.err.contains("the key in --key-file is wrong"),
            "{refused:?}"
        );
    }
    assert!(
        tenure(&server.address, &["backup", "run", "s3://bucket"]).err.contains("--unencrypted")
    );
}

#[test]
fn a_backup_that_stops_raises_an_alarm_until_it_is_forgotten() {
    let mut server = Server::start(&[]);
    let report = |server: &Server, body: &str| {
        assert_eq!(server.post("/v1/backups:report", body).status, 200)
    };
    report(&server, r#"{"name": "s3://b", "lag_ms": 900}"#);
    assert!(ok(&server.address, &["status", "--check"]).contains("backup s3://b: 900ms behind"));
    // An outage that has ended is shown, but raises no alarm.
    report(&server, r#"{"name": "s3://b", "lag_ms": 900, "worst_lag_ms": 600000}"#);
    assert!(ok(&server.address, &["status", "--check"]).contains("backup s3://b: 10m"));
    report(&server, r#"{"name": "s3://b", "lag_ms": 3600000}"#);
    // A process that restarts, and stores nothing, does not end the alarm.
    report(&server, r#"{"name": "s3://b", "error": "the store is down"}"#);
    ok(&server.address, &["backup", "save", "/dev/null"]);
    server.kill();
    server.start_again(&[]);
    let status = tenure(&server.address, &["status", "--check"]);
    assert!(
        status.code == 22 && status.out.contains("3 minutes behind (the store is down)"),
        "{status:?}"
    );
    wait_for("the metric", || {
        metric(&server.address, "tenure_backup_age_seconds{name=\"s3://b\"}") >= 3_600.0
    });
    ok(&server.address, &["backup", "forget", "s3://b"]);
    ok(&server.address, &["status", "--check"]);
    assert_eq!(tenure(&server.address, &["backup", "forget", "s3://b"]).code, 19);
}
