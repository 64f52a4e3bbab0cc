//! The cost of an operation must not grow with the number of waiters, holders or objects, because
//! an entry delays all callers of a member.
//!
//! Each load runs in two sizes, the second ten times the first. If the test measures the whole
//! load, the second may cost about ten times as much; if it measures a fixed part, about the same.
//! A quadratic algorithm would cost a hundred times as much, or ten times.
//!
//! The cost is the number of visits in the tables, which is the same in every run: see
//! `src/tables/visits.rs`. Copies and work outside the tables are not visits, so `cargo xtask proof
//! latency` also compares the CPU time, which other processes disturb through the caches.

use tenure_machine::*;

/// The two load sizes. A session owns at most 10,000 resources.
const SMALL: u64 = 300;
const LARGE: u64 = 10 * SMALL;
/// The factor by which the large load's CPU time may exceed linear growth, to allow for deeper
/// B-trees and more cache misses.
const ALLOWANCE: u64 = 4;
const SESSION: SessionId = SessionId(7);

struct World {
    machine: Machine,
    index: u64,
    clock: u64,
    ticket: u64,
}

impl World {
    fn new() -> Self {
        let mut world = Self { machine: Machine::new(), index: 0, clock: 0, ticket: 0 };
        world.run(Op::RaiseVersion { to: CLUSTER_VERSION });
        world.session(SESSION.0);
        world
    }

    fn entry(&mut self, txns: Vec<Txn>) -> Vec<(Ticket, Reply)> {
        self.index += 1;
        let origin = Origin { member: MemberId(1), boot: 1, first: self.ticket };
        self.ticket += txns.len() as u64;
        let stamp = LogTime(self.clock);
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            stamp,
            origin,
            txns,
            ..Batch::default()
        };
        let mut out = ApplyOutput::default();
        self.machine
            .apply(Position { index: Index(self.index), term: Term(1) }, batch, &mut out)
            .unwrap();
        out.replies
    }

    fn run(&mut self, op: impl Into<Op>) -> Option<Reply> {
        self.entry(vec![Txn::of(op.into())]).pop().map(|(_, reply)| reply)
    }

    /// Runs an operation as the request with this number.
    fn run_as_request(&mut self, number: u64, op: impl Into<Op>) {
        self.entry(vec![Txn { request: Some(request(number)), ..Txn::of(op.into()) }]);
    }

    fn session(&mut self, id: u64) {
        let (face, on_expire) = (SessionApi::Native, OnExpire::Delete);
        let create = SessionCreate {
            id: SessionId(id),
            api: face,
            ttl_ms: 10_000,
            on_expire,
            name: "".into(),
            metadata: Vec::new(),
            secret: None,
        };
        self.run(Op::SessionCreate(create));
    }

    fn waiters(&self) -> u64 {
        self.machine.counts().waiters
    }
}

fn request(number: u64) -> RequestId {
    let mut uuid = [1; 16];
    uuid[..8].copy_from_slice(&number.to_be_bytes());
    RequestId::Uuid(uuid)
}

fn acquire(name: &str, owner: &str, wait: Wait) -> Op {
    take(name, owner, HoldMode::Exclusive, wait, 0)
}

fn take(name: &str, owner: &str, mode: HoldMode, wait: Wait, min_hold_ms: u64) -> Op {
    let (mode, permits, of) = match mode {
        HoldMode::Exclusive => (v1::LockMode::Exclusive, 0, 0),
        HoldMode::Shared => (v1::LockMode::Shared, 0, 0),
        HoldMode::Permits(Permits { count, of }) => (v1::LockMode::Permits, count, of),
    };
    let (name, owner_id, session) = (name.into(), owner.into(), SESSION.0);
    let (mode, wait) = (mode.into(), wait.into());
    v1::LockAcquireRequest {
        name,
        owner_id,
        session,
        mode,
        permits,
        of,
        wait,
        min_hold_ms,
        ..Default::default()
    }
    .into()
}

fn release(name: &str, owner: &str, token: Revision) -> Op {
    let (name, owner_id, session, token) = (name.into(), owner.into(), SESSION.0, token.0);
    v1::LockReleaseRequest { name, owner_id, session, token, ..Default::default() }.into()
}

fn cancel(name: &str, acquire: RequestId) -> Op {
    let (name, session, acquire) = (name.into(), SESSION.0, Some(acquire.into()));
    v1::LockCancelWaitRequest { name, session, acquire, ..Default::default() }.into()
}

/// Whether to check CPU time limits. Only `cargo xtask proof latency` does, on an idle machine.
#[allow(clippy::disallowed_methods, reason = "this is the test, not the machine")]
pub(crate) fn checks_time_limits() -> bool {
    std::env::var_os("TENURE_TIME_LIMITS").is_some_and(|value| value == "1")
}

/// The CPU time of this thread in nanoseconds.
fn cpu() -> u64 {
    // The kernel updates the thread's CPU time when it switches to another thread.
    std::thread::yield_now();
    let stats = std::fs::read_to_string("/proc/thread-self/schedstat")
        .expect("Linux reports the CPU time of threads");
    stats.split(' ').next().unwrap().parse().unwrap()
}

/// Runs a load in both sizes and compares the costs. `factor` is how many times more measured work
/// the large load has. `load` prepares the state and returns the work to measure.
fn check(label: &str, factor: u64, load: impl Fn(&mut World, u64) -> Box<dyn FnOnce(&mut World)>) {
    check_except(label, factor, |_| 0, load);
}

/// Like [`check`], but exempts `known(size)` table visits, which are known to grow faster than
/// allowed.
#[cfg_attr(not(debug_assertions), allow(unused_variables))]
fn check_except(
    label: &str,
    factor: u64,
    known: fn(u64) -> u64,
    load: impl Fn(&mut World, u64) -> Box<dyn FnOnce(&mut World)>,
) {
    let cost = |size: u64, meter: fn() -> u64| {
        let mut world = World::new();
        let measured = load(&mut world, size);
        let begun = meter();
        measured(&mut world);
        meter() - begun
    };
    #[cfg(debug_assertions)]
    {
        let [small, large] = [SMALL, LARGE]
            .map(|size| cost(size, || visit_count() as u64).saturating_sub(known(size)));
        assert!(
            large <= small * factor * 2,
            "{label}: {SMALL} took {small} visits, {LARGE} took {large}"
        );
    }
    // Only builds with debug assertions count visits.
    if checks_time_limits() || !cfg!(debug_assertions) {
        let [small, large] =
            [SMALL, LARGE].map(|size| (0..3).map(|_| cost(size, cpu)).min().unwrap());
        // Use at least 0.1 ms as the baseline, because shorter times are dominated by clock noise.
        let small = small.max(100_000);
        assert!(
            large <= small * factor * ALLOWANCE,
            "{label}: {SMALL} cost {small} ns, {LARGE} cost {large} ns"
        );
    }
}

#[test]
fn workers_with_locks_of_their_own_want_the_same_one() {
    check("acquires", 10, |world, n| {
        world.run(acquire("same", "boss", Wait::None));
        for i in 0..n {
            world.run(acquire(&format!("own{i}"), &format!("w{i}"), Wait::None));
        }
        Box::new(move |world| {
            (0..n).for_each(|i| drop(world.run(acquire("same", &format!("w{i}"), Wait::Forever))));
            assert_eq!(world.waiters(), n);
        })
    });
}

#[test]
fn deadlock_search_skips_owners_with_a_single_wait() {
    check("searches", 1, |world, n| {
        world.run(acquire("same", "boss", Wait::None));
        world.run(acquire("x", "t", Wait::None));
        world.run(acquire("x", "other", Wait::Forever));
        (0..n).for_each(|i| drop(world.run(acquire("same", &format!("w{i}"), Wait::Forever))));
        Box::new(move |world| {
            for _ in 0..100 {
                world.run(acquire("same", "t", Wait::Ms(1)));
                world.clock += 1;
                world.entry(Vec::new());
            }
            assert_eq!(
                (world.waiters(), world.machine.lock_counts().searches_given_up),
                (n + 1, 0)
            );
            // Deadlock detection must still find a real deadlock.
            world.run(acquire("x", "boss", Wait::Forever));
            let refused =
                world.run(acquire("same", "t", Wait::Forever)).unwrap().result.unwrap_err();
            assert!(refused.to_string().contains("would never end"), "{refused}");
        })
    });
}

#[test]
fn waits_are_cancelled_one_by_one_or_end_with_their_session() {
    let wait = |world: &mut World, n| {
        world.session(8);
        world.run(acquire("same", "boss", Wait::None));
        (0..n).for_each(|i| {
            world.run_as_request(i, acquire("same", &format!("w{i}"), Wait::Forever))
        });
        assert_eq!(world.waiters(), n);
    };
    check("cancelled waits", 10, |world, n| {
        wait(world, n);
        Box::new(move |world| {
            for i in (0..n).rev() {
                world.run(cancel("same", request(i)));
            }
            assert_eq!(world.waiters(), 0);
        })
    });
    check("the end of a session", 10, |world, n| {
        wait(world, n);
        Box::new(|world| {
            world.run(Op::SessionEnd { session: SESSION, token: None });
            assert_eq!(world.waiters(), 0);
        })
    });
}

/// A client that lost its connection acknowledges its waiting request, and can still cancel the
/// wait by that request id.
#[test]
fn a_wait_is_found_by_a_request_that_was_acknowledged() {
    let mut world = World::new();
    let numbered = |seq, acked_below| RequestId::Session { session: SESSION, seq, acked_below };
    let run_as_request = |request, op| vec![Txn { request: Some(request), ..Txn::of(op) }];
    world.run(acquire("same", "boss", Wait::None));
    world.entry(run_as_request(numbered(1, 0), acquire("same", "w", Wait::Forever)));
    world.entry(run_as_request(numbered(2, 2), acquire("other", "w", Wait::None)));
    assert_eq!(world.waiters(), 1);
    world.run(cancel("same", numbered(1, 0)));
    assert_eq!(world.waiters(), 0);
}

#[test]
fn readers_come_and_go() {
    check("readers", 10, |world, n| {
        (0..n).for_each(|i| {
            drop(world.run(acquire(&format!("own{i}"), &format!("r{i}"), Wait::None)))
        });
        Box::new(move |world| {
            let mut tokens = Vec::new();
            for i in 0..n {
                world.run(take("doc", &format!("r{i}"), HoldMode::Shared, Wait::None, 0));
                tokens.push(world.machine.revision());
            }
            for (i, token) in tokens.into_iter().enumerate() {
                world.run(release("doc", &format!("r{i}"), token));
            }
            assert!(world.machine.lock(NamespaceId::DEFAULT, b"doc").is_none());
        })
    });
}

#[test]
fn permits_are_delayed_and_then_regranted() {
    check("permits", 10, |_, n| {
        Box::new(move |world| {
            let mode = HoldMode::Permits(Permits { count: 1, of: n as u32 });
            for i in 0..n {
                world.run(take("pool", &format!("o{i}"), mode, Wait::None, 50));
                let token = world.machine.revision();
                world.run(release("pool", &format!("o{i}"), token));
                world.clock += u64::from(i % 4 == 0);
            }
            for _ in 0..60 {
                world.clock += 1;
                world.entry(Vec::new());
            }
            assert!(world.machine.lock(NamespaceId::DEFAULT, b"pool").is_none());
        })
    });
}

#[test]
fn queues_are_made_by_the_thousand() {
    check("new queues", 10, |_, n| {
        Box::new(move |world| {
            let job = v1::NewJob { delay_ms: 1, ..Default::default() };
            for page in 0..n / 50 {
                let enqueue = |i: u64| {
                    let queue = format!("q{}", page * 50 + i);
                    v1::EnqueueRequest { queue, jobs: vec![job.clone()], ..Default::default() }
                        .into()
                };
                let then = (0..50).map(enqueue).collect();
                world.entry(vec![Txn { then, ..Txn::default() }]);
            }
            assert_eq!(world.machine.job_counts().states.iter().sum::<u64>(), n);
            // All of the jobs are due at once.
            world.clock += 1;
            while world.machine.next_deadline(0).is_some_and(|due| due.0 <= world.clock) {
                world.entry(Vec::new());
            }
        })
    });
    check("stats", 1, |world, n| {
        for i in 0..n {
            world.run(v1::QueueConfigureRequest { queue: format!("q{i}"), ..Default::default() });
        }
        Box::new(|world| {
            assert!((0..1_000).all(|_| world.machine.job_counts() == JobCounts::default()))
        })
    });
}

#[test]
fn callers_of_an_attempt_and_of_a_pool_give_up() {
    check("attempts", 10, |world, n| {
        let (key, waiter) = (|| "k".to_owned(), |i| format!("c{i}"));
        for i in 0..=n {
            let begin = v1::IdempotencyBeginRequest {
                key: key(),
                retention_ms: Some(60_000),
                wait_ms: 60_000,
                on_unknown: v1::OnUnknown::Retry.into(),
                waiter: waiter(i),
                ..Default::default()
            };
            world.run(begin);
        }
        assert_eq!(world.waiters(), n);
        Box::new(move |world| {
            for i in (1..=n).rev() {
                world.run(v1::IdempotencyCancelWaitRequest {
                    key: key(),
                    waiter: waiter(i),
                    ..Default::default()
                });
            }
            assert_eq!(world.waiters(), 0);
        })
    });
    check("reservations", 10, |world, n| {
        world.run(v1::PoolCreateRequest { name: "p".into(), capacity: 1, ..Default::default() });
        for i in 0..=n {
            let wait = Some(v1::reserve_request::Wait::WaitMs(60_000));
            let reserve =
                v1::ReserveRequest { pool: "p".into(), quantity: 1, wait, ..Default::default() };
            world.run_as_request(i, reserve);
        }
        assert_eq!(world.waiters(), n);
        Box::new(move |world| {
            for i in (1..=n).rev() {
                let reserve = Some(crate::script::meta(request(i)));
                world.run(v1::ReservationCancelWaitRequest {
                    pool: "p".into(),
                    reserve,
                    ..Default::default()
                });
            }
            assert_eq!(world.waiters(), 0);
        })
    });
}

#[test]
fn instances_of_a_guarded_service_lose_their_sessions() {
    // At each change, the mass-failure guard counts the recent failures one by one: see
    // `failures_since`. That is quadratic, and only bounded by the limit of 10,000 instances. No
    // other part may be quadratic.
    check_except(
        "instances",
        10,
        |n| n * (n + 1) / 2,
        |world, n| {
            world.run(v1::ServiceGuardRequest {
                service: "web".into(),
                percent: 50,
                ..Default::default()
            });
            for i in 0..n {
                world.session(1_000 + i);
                let (service, instance, address) = ("web".into(), format!("i{i}"), "h".into());
                let session = 1_000 + i;
                world.run(v1::ServiceRegisterRequest {
                    service,
                    instance,
                    address,
                    session,
                    ..Default::default()
                });
            }
            Box::new(move |world| {
                for i in 0..n {
                    world.clock += 1;
                    world.run(Op::SessionEnd { session: SessionId(1_000 + i), token: None });
                }
                let service = world.machine.service(NamespaceId::DEFAULT, "web").unwrap();
                assert_eq!(service.critical, n);
            })
        },
    );
}
