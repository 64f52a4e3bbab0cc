//! Tests how long applying one log entry can block other requests, under a large but ordinary load.

use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::lock_acquire_request::Wait;

use crate::caller::Caller;
use crate::{Fixture, checks_time_limits};

const WORKERS: usize = 2_000;
/// The longest time that one entry may take, in seconds, for an unoptimized build.
const LONGEST: f64 = 1.0;

/// Each worker holds its own lock and waits for one shared lock. Then their session ends.
#[tokio::test]
#[ignore = "needs time"]
async fn thousands_of_waiters_on_one_lock_end_with_their_session() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let mut sessions = Caller::new(channel.clone());
    sessions
        .call(v1::SessionCreateRequest { id: Some(7), ttl_ms: Some(600_000), ..Default::default() })
        .await
        .unwrap();
    let acquire = |name: String, owner_id: String, wait| {
        let mut locks = Caller::new(channel.clone());
        let request =
            v1::LockAcquireRequest { name, session: 7, owner_id, wait, ..Default::default() };
        async move { locks.call(request).await.map(|_| ()) }
    };
    acquire("same".into(), "boss".into(), None).await.unwrap();
    let work = |n| {
        let own = acquire(format!("own{n}"), format!("w{n}"), None);
        let same = acquire("same".into(), format!("w{n}"), Some(Wait::Forever(true)));
        async move {
            own.await.unwrap();
            same.await
        }
    };
    let workers: Vec<_> = (0..WORKERS).map(|n| tokio::spawn(work(n))).collect();
    fixture.until_metric("tenure_lock_waiters", |waiters| waiters >= WORKERS as f64).await;
    sessions.call(v1::SessionEndRequest { id: 7, ..Default::default() }).await.unwrap();
    for worker in workers {
        assert!(worker.await.unwrap().is_err(), "its session has ended");
    }
    let longest = fixture.metric("tenure_apply_duration_seconds_max").await;
    assert!(longest > 0.0);
    if checks_time_limits() {
        assert!(longest < LONGEST, "an entry kept others waiting for {longest} s");
    }
    fixture.server.stop().await;
}
