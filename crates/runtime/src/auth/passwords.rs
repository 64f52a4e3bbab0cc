//! Hashes and verifies passwords with bcrypt, which costs tens of milliseconds of CPU each time.
//!
//! Passwords are checked sequentially on a dedicated low-priority thread. A verified password is
//! cached as a digest under a per-process key, so that basic authentication does not pay for bcrypt
//! on every call. So is a wrong one, because after a password change, a whole fleet repeats the old
//! password, and would otherwise fill the queue. Identical logins that arrive together, as after
//! a restart, share one check.
//!
//! A caller that sends many passwords mainly delays itself, because connections are served round
//! robin. Within each pass, user names with few failed attempts come first, then networks with few
//! failed attempts; all unknown names count as one. The queue is bounded. When it is full, the last
//! check in this order is dropped, and its caller must retry later.
//!
//! No response reveals whether a user exists.
//!
//! A login may be slow while wrong passwords for the same name come from the same network, each
//! over a new connection.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::hmac;
use tenure_machine::User;
use tenure_platform::PLATFORM;
use tokio::sync::oneshot;

use super::AuthError;
use crate::limits::fair_queue::FairQueue;
use crate::limits::network;
use crate::limits::single_flight::SingleFlight;
use crate::lock;

/// The maximum number of queued password checks: about ten seconds of work.
const WAITING_MAX: usize = 200;
/// The maximum number of right passwords in the cache, and of wrong ones.
const CACHED_MAX: usize = 10_000;
/// The nice value of the password thread, which gives it a quarter of a CPU when it competes with a
/// busy thread. At the lowest priority, logins would starve on a busy machine.
const NICE: i32 = 5;
/// After this many failed attempts in total, all failure counts are halved.
const DECAY_AFTER_FAILURES: u32 = 4_096;

/// The name under which attempts for all unknown users are counted.
const NO_USER: &str = "\0";

/// A password without a byte order mark, and with one. A hash may have been made from a file that
/// began with the mark, which nobody can type.
fn spellings(password: &str) -> [String; 2] {
    let typed = password.strip_prefix('\u{feff}').unwrap_or(password);
    [typed.to_owned(), format!("\u{feff}{typed}")]
}

type HashJob = Box<dyn FnOnce() + Send>;

/// The sender of a password: its connection, and the user that it claims to be.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoginAttempt<'a> {
    pub(crate) peer: Option<SocketAddr>,
    pub(crate) name: &'a str,
}

#[derive(Debug)]
pub(crate) struct Passwords {
    cost: u32,
    /// The channel that wakes the password thread for each check. The thread starts with the first
    /// check.
    thread: OnceLock<mpsc::Sender<()>>,
    waiting: Arc<Mutex<PasswordQueue>>,
    /// How long the last check took, in microseconds.
    took: AtomicU64,
    /// The cache of verified passwords: a digest of name and password, and the revision that set
    /// the password.
    verified: Arc<Mutex<HashMap<Vec<u8>, u64>>>,
    /// The cache of wrong passwords: see [`Self::rejection_digest`].
    rejected: Mutex<HashSet<Vec<u8>>>,
    /// The unfinished checks, by a digest of name, hash and password.
    checks: SingleFlight<Vec<u8>, bool>,
    key: hmac::Key,
}

impl Passwords {
    pub(crate) fn new(cost: u32) -> Self {
        let mut key = [0; 32];
        // If random numbers are unavailable, the member fails to start anyway.
        let _ = getrandom::fill(&mut key);
        Self {
            cost,
            thread: OnceLock::new(),
            waiting: Arc::default(),
            took: AtomicU64::new(0),
            verified: Arc::default(),
            rejected: Mutex::default(),
            checks: SingleFlight::default(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
        }
    }

    pub(super) fn digest(&self, name: &str, password: &str) -> Vec<u8> {
        hmac::sign(&self.key, format!("{}.{name}{password}", name.len()).as_bytes())
            .as_ref()
            .to_vec()
    }

    /// Identifies an attempt against a stored hash. It includes the caller's network, so that a
    /// quick refusal does not reveal what others have tried.
    fn rejection_digest(&self, attempt: LoginAttempt<'_>, hash: &str, password: &str) -> Vec<u8> {
        let network = attempt.peer.map(|peer| network(peer.ip()));
        self.digest(attempt.name, &format!("{network:?} {hash} {password}"))
    }

    /// The revision that set this password, if the password is in the cache of verified ones.
    pub(crate) fn verified(&self, name: &str, password: &str) -> Option<u64> {
        let digest = self.digest(name, password);
        lock(&self.verified).get(&digest).copied()
    }

    /// Checks a password, and returns the revision that set it.
    pub(crate) async fn check(
        &self,
        attempt: LoginAttempt<'_>,
        user: Option<User>,
        password: &str,
    ) -> Result<u64, AuthError> {
        let name = attempt.name;
        let since = user.as_ref().map_or(0, |user| user.since);
        if user.is_some() && self.verified(name, password) == Some(since) {
            return Ok(since);
        }

        // Unknown names are cached too, so the cache does not reveal that a user exists.
        let is_user = user.is_some();
        let hash = user.filter(|user| !user.no_password).map(|user| user.password);
        let rejection = self.rejection_digest(attempt, hash.as_deref().unwrap_or(""), password);
        if lock(&self.rejected).contains(&rejection) {
            return Err(self.refuse_slowly().await);
        }

        // Run bcrypt on the password thread. All unknown names count as one in its queue.
        let attempt = if is_user { attempt } else { LoginAttempt { name: NO_USER, ..attempt } };
        let stored = hash.as_deref().unwrap_or("");
        let check = self.checks.join(self.digest(name, &format!("{since} {stored} {password}")));
        let right_entry = (self.digest(name, password), since);

        let is_right = match check.run(self.verify(attempt, hash, password, right_entry)).await {
            // Checks for unknown users are dropped from the queue first, so returning `Busy` would
            // reveal that the user does not exist.
            Err(AuthError::Busy) if !is_user => return Err(self.refuse_slowly().await),
            result => result?,
        };
        if is_right {
            return Ok(since);
        }

        let mut rejected = lock(&self.rejected);
        if rejected.len() >= CACHED_MAX {
            rejected.clear();
        }
        rejected.insert(rejection);
        lock(&self.waiting).record_failure(attempt);
        Err(AuthError::Password)
    }

    /// Runs bcrypt. For a right password, `right_entry` goes into the cache, even if the caller has
    /// stopped waiting meanwhile.
    async fn verify(
        &self,
        attempt: LoginAttempt<'_>,
        hash: Option<Box<str>>,
        password: &str,
        (digest, since): (Vec<u8>, u64),
    ) -> Result<bool, AuthError> {
        let (spellings, cost, verified) = (spellings(password), self.cost, self.verified.clone());
        let check = self.run(attempt, move || {
            let started = Instant::now();
            let is_right = spellings.iter().any(|password| match &hash {
                Some(hash) => bcrypt::verify(password, hash).unwrap_or(false),
                // Hash anyway, so that an unknown user takes as long as an existing one.
                None => {
                    drop(std::hint::black_box(bcrypt::hash_with_salt(password, cost, [0; 16])));
                    false
                }
            });

            if is_right {
                let mut verified = lock(&verified);
                if verified.len() >= CACHED_MAX {
                    verified.clear();
                }
                verified.insert(digest, since);
            }
            (is_right, started.elapsed())
        });

        let (is_right, duration) = check.await?;
        self.took.store(duration.as_micros() as u64, Ordering::Relaxed);
        Ok(is_right)
    }

    /// Takes as long as a check, without its CPU time, so that the delay reveals nothing.
    async fn refuse_slowly(&self) -> AuthError {
        let last_duration = Duration::from_micros(self.took.load(Ordering::Relaxed));
        tokio::time::sleep(last_duration).await;
        AuthError::Password
    }

    /// Hashes a password in etcd's format. The same `seed` gives the same hash, so that a retried
    /// request is identical to the original.
    pub(crate) async fn hash(&self, password: String, seed: [u8; 16]) -> Result<String, AuthError> {
        let cost = self.cost;
        let hashed = self
            .run(LoginAttempt::default(), move || bcrypt::hash_with_salt(&password, cost, seed))
            .await?;
        hashed
            .map(|parts| parts.format_for_version(bcrypt::Version::TwoA))
            .map_err(|_| AuthError::Password)
    }

    /// Queues `work` for the password thread, and waits for its result.
    async fn run<T: Send + 'static>(
        &self,
        attempt: LoginAttempt<'_>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, AuthError> {
        let (done, is_done) = oneshot::channel();
        let work = move || {
            // Skip the work if the caller has stopped waiting.
            if !done.is_closed() {
                drop(done.send(work()));
            }
        };
        lock(&self.waiting).add(attempt, Box::new(work));
        self.thread
            .get_or_init(|| start(self.waiting.clone()))
            .send(())
            .map_err(|_| AuthError::Busy)?;
        // If the work was removed from the queue, the sender is dropped.
        is_done.await.map_err(|_| AuthError::Busy)
    }
}

/// Starts the password thread. If that fails, every login fails with `Busy`.
fn start(waiting: Arc<Mutex<PasswordQueue>>) -> mpsc::Sender<()> {
    let (sender, wakes) = mpsc::channel();
    let run = move || {
        PLATFORM.set_thread_priority(NICE);
        for () in wakes {
            let next = lock(&waiting).queue.next();
            if let Some(work) = next {
                work();
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("passwords".to_owned()).spawn(run) {
        tracing::error!(%error, "cannot start the thread that checks passwords");
    }
    sender
}

/// The queue of password checks. Connections are served round robin.
#[derive(Default)]
struct PasswordQueue {
    queue: FairQueue<Option<SocketAddr>, HashJob>,
    /// Counts of failed attempts, keyed by the hash of the network and by the hash of the user
    /// name.
    failures: HashMap<u64, u32>,
    total_failures: u32,
    hasher: RandomState,
}

impl std::fmt::Debug for PasswordQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PasswordQueue")
    }
}

impl PasswordQueue {
    /// Adds work to the queue. If the queue is full, drops the work that would run last.
    fn add(&mut self, attempt: LoginAttempt<'_>, work: HashJob) {
        // Bucket failure counts by powers of two. With exact counts, each wrong password would put
        // new callers behind all waiting callers.
        let rank = |of: u64| self.failures.get(&of).map_or(0, |count| 1 + count.ilog2());
        let [network, name] = self.failure_keys(attempt).map(rank);
        self.queue.add(attempt.peer, 32 * name + network, work, WAITING_MAX);
    }

    fn failure_keys(&self, attempt: LoginAttempt<'_>) -> [u64; 2] {
        [
            self.hasher.hash_one(attempt.peer.map(|peer| network(peer.ip()))),
            self.hasher.hash_one(attempt.name),
        ]
    }

    fn record_failure(&mut self, attempt: LoginAttempt<'_>) {
        for of in self.failure_keys(attempt) {
            *self.failures.entry(of).or_default() += 1;
        }
        self.total_failures += 1;
        if self.total_failures == DECAY_AFTER_FAILURES {
            self.total_failures = 0;
            self.failures.retain(|_, count| {
                *count /= 2;
                *count > 0
            });
        }
    }
}

/// Parses the name and password from `Authorization: Basic`.
pub(super) fn read_basic(sent: &str) -> Option<(String, String)> {
    let text = String::from_utf8(BASE64_STANDARD.decode(sent.trim()).ok()?).ok()?;
    let (name, password) = text.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn wrong_passwords_do_not_block_valid_logins() {
        let attempt = |port: u16, name| LoginAttempt {
            peer: Some(SocketAddr::from(([10, 0, 0, 1], port))),
            name,
        };
        let served = Arc::new(Mutex::new(Vec::new()));
        let mut waiting = PasswordQueue::default();
        let enqueue = |waiting: &mut PasswordQueue, attempt: LoginAttempt<'_>| {
            let served = served.clone();
            let name = attempt.name.to_owned();
            waiting.add(attempt, Box::new(move || served.lock().unwrap().push(name)));
        };
        // A single connection fills the whole queue.
        for _ in 0..2 * WAITING_MAX {
            enqueue(&mut waiting, attempt(1, "eve"));
        }
        waiting.queue.next().unwrap()();
        enqueue(&mut waiting, attempt(2, "bob"));
        waiting.queue.next().unwrap()();
        // The attacker uses a new connection for each password.
        waiting.record_failure(attempt(1, "eve"));
        for port in 0..2 * WAITING_MAX {
            enqueue(&mut waiting, attempt(100 + port as u16, "eve"));
        }
        enqueue(&mut waiting, attempt(3, "bob"));
        waiting.queue.next().unwrap()();
        assert_eq!(*served.lock().unwrap(), ["eve", "bob", "bob"]);
    }

    #[tokio::test]
    async fn identical_logins_share_one_check_however_many_they_are() {
        let passwords = Passwords::new(4);
        let password = passwords.hash("secret".to_owned(), [7; 16]).await.unwrap().into();
        let user = User { password, no_password: false, roles: Vec::new(), since: 3 };
        let log_in = |port: u16| {
            let peer = Some(SocketAddr::from(([10, 0, port as u8, 1], port)));
            let password = if port.is_multiple_of(2) { "secret" } else { "wrong" };
            passwords.check(LoginAttempt { peer, name: "bob" }, Some(user.clone()), password)
        };

        // The password thread is busy until all logins have arrived.
        let (resume, paused) = mpsc::sync_channel(0);
        let block = move || paused.iter().count();
        let mut blocker = Box::pin(passwords.run(LoginAttempt::default(), block));
        assert!((&mut blocker).now_or_never().is_none());
        resume.send(()).unwrap();
        let mut logins: Vec<_> = (0..1_000).map(|port| Box::pin(log_in(port))).collect();
        for login in &mut logins {
            assert!(tokio::task::unconstrained(login).now_or_never().is_none());
        }
        drop(resume);

        for pair in futures_util::future::join_all(logins).await.chunks(2) {
            assert!(matches!(pair, [Ok(3), Err(AuthError::Password)]), "{pair:?}");
        }
    }

    #[tokio::test]
    async fn an_unknown_user_is_refused_even_if_hashing_fails() {
        let invalid_cost = 3;
        let eve = LoginAttempt { peer: None, name: "eve" };
        let result = Passwords::new(invalid_cost).check(eve, None, "secret").await;
        assert!(matches!(result, Err(AuthError::Password)));
    }

    #[tokio::test]
    async fn a_wrong_password_is_refused_without_bcrypt_until_it_becomes_right() {
        let passwords = Passwords::new(4);
        let bob = LoginAttempt { peer: None, name: "bob" };
        let user = async |password: &str| {
            let password = passwords.hash(password.to_owned(), [7; 16]).await.unwrap().into();
            Some(User { password, no_password: false, roles: Vec::new(), since: 3 })
        };
        let before = user("old").await;
        passwords.check(bob, before.clone(), "new").await.unwrap_err();
        passwords.took.store(0, Ordering::Relaxed);

        let repeated = passwords.check(bob, before, "new").await;

        assert!(matches!(repeated, Err(AuthError::Password)));
        assert_eq!(passwords.took.load(Ordering::Relaxed), 0);
        assert_eq!(passwords.check(bob, user("new").await, "new").await.unwrap(), 3);
    }

    #[tokio::test]
    async fn a_verified_password_is_cached_until_it_changes() {
        let passwords = Passwords::new(4);
        let bob = LoginAttempt { peer: None, name: "bob" };
        let hash = passwords.hash("secret".to_owned(), [7; 16]).await.unwrap();
        assert!(hash.starts_with("$2a$04$") && hash.len() == 60, "{hash}");
        assert_eq!(passwords.hash("secret".to_owned(), [7; 16]).await.unwrap(), hash);
        let user = |since| {
            Some(User {
                password: hash.as_str().into(),
                no_password: false,
                roles: Vec::new(),
                since,
            })
        };
        assert!(matches!(passwords.check(bob, user(3), "wrong").await, Err(AuthError::Password)));
        assert_eq!(passwords.verified("bob", "secret"), None);
        assert_eq!(passwords.check(bob, user(3), "secret").await.unwrap(), 3);
        assert_eq!(passwords.verified("bob", "secret"), Some(3));
        assert!(passwords.verified("bobs", "ecret").is_none());
        assert!(matches!(
            passwords.check(LoginAttempt { peer: None, name: "eve" }, None, "secret").await,
            Err(AuthError::Password)
        ));
        assert_eq!(read_basic("Ym9iOnM6ZWNyZXQ="), Some(("bob".to_owned(), "s:ecret".to_owned())));
        assert_eq!(read_basic("Ym9i"), None);
    }
}
