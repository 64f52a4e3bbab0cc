//! Guarded files, with real processes that are frozen, killed and that block each other.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)]

mod worker;

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tenure_guard::files::{self, Problem, Rejection, Token};
use worker::Worker;

/// A content size large enough that a process can be interrupted while writing it.
const LARGE: usize = 8 << 20;

/// How long a writer waits for the lock.
const LOCK_WAIT: Duration = Duration::from_secs(10);

const WORKER_ENTRY: &str = "a_worker_that_was_frozen_before_its_write_is_refused";

/// The entry point of the [`Worker`] processes. Each one writes its own token in a loop.
fn work(task: &[&str]) {
    let [how, path, number] = *task else { panic!("{task:?}") };
    let number: u64 = number.parse().unwrap();
    let token = Token::new(number);
    let write = |content: &[u8]| files::write(path, token, content);
    let result = match how {
        "once" => {
            files::raise(path, token).unwrap();
            worker::pause_at("ready");
            write(number.to_string().as_bytes())
        }
        "once-unguarded" => {
            worker::pause_at("ready");
            fs::write(path, number.to_string()).unwrap();
            Ok(())
        }
        "for-ever" => {
            println!("ready");
            b"ab".iter().cycle().try_for_each(|letter| {
                if Path::new(path).with_extension("pause").exists() {
                    worker::pause_at("paused");
                }
                write(&vec![*letter; LARGE])
            })
        }
        "every-third" => {
            worker::pause_at("ready");
            for number in (number..number + 90).step_by(3) {
                until(|| {
                    let begun = Instant::now();
                    match files::write(path, Token::new(number), number.to_string()) {
                        Err(error) if matches!(error.problem, Problem::Busy(_)) => {
                            // The lock is not fair, so on a slow disk the others may keep it for
                            // the whole wait, which a caller cannot extend.
                            assert!(
                                begun.elapsed() >= LOCK_WAIT && !checks_time_limits(),
                                "{error}"
                            );
                            false
                        }
                        Err(error) if !error.is_stale() => panic!("{error}"),
                        _ => true,
                    }
                });
            }
            Ok(())
        }
        _ => panic!("{how}"),
    };
    match result {
        Ok(()) => println!("written"),
        Err(error) => println!("refused: {error}"),
    }
}

/// A guarded file in its own directory.
struct Guarded {
    directory: TempDir,
}

impl Guarded {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("report")
    }

    fn fence(&self) -> PathBuf {
        self.directory.path().join("report.fence")
    }

    fn content(&self) -> String {
        fs::read_to_string(self.file()).unwrap()
    }

    fn worker(&self, how: &str, number: u64) -> Worker {
        let mut worker = Worker::start(&[how, self.file().to_str().unwrap(), &number.to_string()]);
        worker.expect_line("ready");
        worker
    }

    /// True if a writer has started to write its large content, but not renamed the file yet.
    fn is_half_written(&self) -> bool {
        let files = fs::read_dir(self.fence()).into_iter().flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).any(|file| file.len() > 1000)
    }

    /// A worker with this token that is frozen in the middle of a write.
    fn frozen_in_a_write(&self, number: u64) -> Worker {
        let worker = self.worker("for-ever", number);
        loop {
            until(|| self.is_half_written());
            worker.freeze();
            if self.is_half_written() {
                return worker;
            }
            worker.thaw();
        }
    }
}

/// Whether to assert time limits. Only `cargo xtask proof latency` does, on an idle machine.
fn checks_time_limits() -> bool {
    std::env::var_os("TENURE_TIME_LIMITS").is_some_and(|value| value == "1")
}

/// Polls without a pause, because the condition may only last for a millisecond.
fn until(mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < Duration::from_secs(60), "waited for too long");
        std::thread::yield_now();
    }
}

/// Attempts a write with a stale token, both with and without the file guard.
#[test]
fn a_worker_that_was_frozen_before_its_write_is_refused() {
    worker::divert(work);
    for (how, last) in [("once", "34"), ("once-unguarded", "33")] {
        let guarded = Guarded::new();
        let mut old = guarded.worker(how, 33);
        old.freeze();
        files::write(guarded.file(), Token::new(34), "34").unwrap();
        old.resume();
        old.thaw();
        if how == "once" {
            let refusal = old.expect_line("refused");
            assert!(
                refusal.contains("token 33 is stale, token 34 has already written"),
                "{refusal}"
            );
        } else {
            old.expect_line("written");
        }
        assert_eq!(guarded.content(), last, "{how}");
    }
}

#[test]
fn a_worker_that_is_frozen_in_its_write_is_named_and_overtaken() {
    let guarded = Guarded::new();
    let mut old = guarded.frozen_in_a_write(33);
    let busy = files::raise(guarded.file(), Token::new(34)).unwrap_err();
    assert!(matches!(busy.problem, Problem::Busy(Some(pid)) if pid == old.process.id()), "{busy}");

    // The lock is not fair: without a pause, the worker could take it again and again.
    fs::write(guarded.file().with_extension("pause"), "").unwrap();
    old.thaw();
    files::write(guarded.file(), Token::new(34), "34").unwrap();
    old.resume();
    old.expect_line("refused");
    assert_eq!(guarded.content(), "34");
}

/// The lock of a frozen worker is removed by hand. Its write must not take effect later.
#[test]
fn a_deleted_or_moved_fence_does_not_let_the_old_holder_write() {
    for is_moved in [false, true] {
        let guarded = Guarded::new();
        let mut old = guarded.frozen_in_a_write(33);
        if is_moved {
            fs::rename(guarded.fence(), guarded.directory.path().join("aside")).unwrap();
        } else {
            fs::remove_dir_all(guarded.fence()).unwrap();
        }
        files::write(guarded.file(), Token::new(34), "34").unwrap();
        old.thaw();
        let refusal = old.expect_line("refused");
        assert!(refusal.contains("nothing was written"), "{refusal}");
        assert_eq!(guarded.content(), "34");
    }
}

#[test]
fn a_worker_that_is_killed_in_its_write_leaves_the_old_content_or_the_new_one() {
    let guarded = Guarded::new();
    let mut interrupted = 0;
    for round in 1..=60 {
        let worker = guarded.worker("for-ever", 2 * round);
        until(|| guarded.is_half_written());
        // Each round kills the worker at a different point of this write or a later one.
        std::thread::sleep(Duration::from_micros(round * 731 % 30_000));
        drop(worker);
        interrupted += u32::from(guarded.is_half_written());

        if let Ok(content) = fs::read(guarded.file()) {
            assert_eq!(content.len(), LARGE, "round {round}");
            assert!(content == vec![content[0]; LARGE], "round {round}: a mix");
        }
        // The killed worker no longer holds the lock, and `raise` replaces its leftover temporary
        // file.
        files::raise(guarded.file(), Token::new(2 * round + 1)).unwrap();
    }
    assert!(interrupted > 0, "no worker was killed in the middle");
}

/// Each write replaces the file with a new inode. If writers locked the file instead of its
/// `.fence` directory, each could lock a different inode.
#[test]
fn three_processes_never_write_over_a_newer_one() {
    let guarded = Guarded::new();
    let mut workers: Vec<Worker> =
        (1..=3).map(|first| guarded.worker("every-third", first)).collect();
    workers.iter_mut().for_each(Worker::resume);
    let mut last: u64 = 0;
    while last < 90 {
        let before = last;
        until(|| {
            last = fs::read_to_string(guarded.file()).map_or(0, |content| content.parse().unwrap());
            last != before
        });
        assert!(last > before, "{last} was written over {before}");
    }
    for worker in &mut workers {
        worker.expect_line("written");
    }
    assert_eq!(guarded.content(), "90");
}

#[test]
fn tokens_of_another_issuer_are_refused_until_the_issuer_is_changed() {
    let guarded = Guarded::new();
    let (old, new) = ("0123456789abcdef0123456789abcdef", "ffffffffffffffffffffffffffffffff");
    let token = |number, issuer| Token::new(number).of_issuer(issuer).unwrap();
    // A file whose token has no issuer accepts the first token that has an issuer.
    files::write(guarded.file(), Token::new(30), "old").unwrap();
    files::write(guarded.file(), token(900, old), "old").unwrap();
    assert_eq!(fs::read_to_string(guarded.fence().join("token")).unwrap(), format!("900 {old}\n"));

    for stranger in [token(1000, new), Token::new(1000)] {
        let error = files::write(guarded.file(), stranger, "new").unwrap_err();
        assert!(
            matches!(error.problem, Problem::Refused(Rejection::OtherIssuer { .. })),
            "{error}"
        );
    }
    files::change_issuer(guarded.file(), token(5, new)).unwrap();
    assert!(
        files::change_issuer(guarded.file(), token(4, new)).unwrap_err().is_stale(),
        "no number is lowered"
    );
    assert!(files::write(guarded.file(), token(901, old), "old").is_err());
    files::write(guarded.file(), token(5, new), "new").unwrap();
    assert_eq!(guarded.content(), "new");
}

#[test]
fn all_names_of_a_file_lead_to_one_fence() {
    let guarded = Guarded::new();
    let link = guarded.directory.path().join("latest");
    std::os::unix::fs::symlink("report", &link).unwrap();
    // The target of the link does not exist yet.
    files::write(&link, Token::new(34), "34").unwrap();
    assert!(files::write(guarded.file(), Token::new(33), "33").unwrap_err().is_stale());
    fs::set_permissions(guarded.file(), fs::Permissions::from_mode(0o640)).unwrap();
    files::write(&link, Token::new(34), "again").unwrap();
    assert!(link.is_symlink());
    assert_eq!(guarded.content(), "again");
    assert_eq!(guarded.file().metadata().unwrap().permissions().mode() & 0o777, 0o640);
}

#[test]
fn a_damaged_token_is_not_treated_as_zero() {
    let guarded = Guarded::new();
    files::write(guarded.file(), Token::new(34), "34").unwrap();
    fs::write(guarded.fence().join("token"), "").unwrap();
    let error = files::write(guarded.file(), Token::new(33), "33").unwrap_err();
    assert!(matches!(error.problem, Problem::Damaged(_)), "{error}");
    assert_eq!(guarded.content(), "34");
}

/// On a full disk, a leftover temporary file would keep occupying the last free space.
#[test]
fn a_write_that_fails_leaves_nothing_behind() {
    let guarded = Guarded::new();
    // A file cannot replace a directory.
    fs::create_dir(guarded.file()).unwrap();
    files::write(guarded.file(), Token::new(34), "34").unwrap_err();
    let left: Vec<_> =
        fs::read_dir(guarded.fence()).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert_eq!(left, ["token"]);
}

/// Simulates a user who may write the file, but not its `.fence` directory.
#[test]
fn a_fence_that_cannot_be_used_is_named() {
    let guarded = Guarded::new();
    fs::write(guarded.fence(), "no directory").unwrap();
    let error = files::write(guarded.file(), Token::new(34), "34").unwrap_err();
    assert!(error.to_string().contains("report.fence"), "{error}");
}

/// Like a container where only the file is mounted. `/proc` is a mount point on every machine.
#[test]
fn a_mounted_file_is_refused_with_advice() {
    for refused in
        [files::write("/proc", Token::new(34), "34"), files::raise("/proc", Token::new(34))]
    {
        let error = refused.unwrap_err();
        assert!(
            matches!(error.problem, Problem::Mounted)
                && error.to_string().contains("mount the directory"),
            "{error}"
        );
    }
}

/// The script for machines without `tenure`, used together with this library.
#[test]
#[ignore = "needs flock"]
fn the_shell_script_keeps_to_the_same_fence() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/shell/publish.sh");
    let guarded = Guarded::new();
    let publish = |token: &str| {
        let mut shell = Command::new("sh")
            .arg(&script)
            .arg("report")
            .current_dir(guarded.directory.path())
            .env("TENURE_TOKEN", token)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        // A script that refuses the token may exit without reading its input, so ignore write
        // errors.
        let _ = shell.stdin.take().unwrap().write_all(format!("by {token}").as_bytes());
        shell.wait().unwrap().success()
    };
    assert!(publish("33"));
    files::raise(guarded.file(), Token::new(34)).unwrap();
    assert!(!publish("33"));
    assert_eq!(guarded.content(), "by 33");
    fs::set_permissions(guarded.file(), fs::Permissions::from_mode(0o640)).unwrap();
    assert!(publish("35"));
    assert_eq!(guarded.file().metadata().unwrap().permissions().mode() & 0o777, 0o640);
    assert!(files::write(guarded.file(), Token::new(34), "late").unwrap_err().is_stale());
    // The token is empty, as in a shell that `tenure lock` has not started.
    assert!(!publish(""));
    files::raise(guarded.file(), Token::new(36).of_issuer(&"a".repeat(32)).unwrap()).unwrap();
    assert!(!publish("37"), "the numbers of another issuer mean nothing here");
    assert_eq!(guarded.content(), "by 35");
}
