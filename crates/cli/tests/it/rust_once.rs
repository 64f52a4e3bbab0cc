//! What `once` of the Rust client reports: failures, unconfirmed work, typed results and bad keys.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use tenure_client::testing::TestServer;
use tenure_client::{
    Attempt, BeginOutcome, Code, Error, FOREVER, Failure, OnUnknown, RunError, Step, StoredResult,
};
use tokio::io::AsyncReadExt as _;

use crate::rust_client::within_limit;

async fn never<T>(_: Attempt) -> Result<T, Failure> {
    panic!("the work must not run")
}

#[tokio::test]
async fn a_stored_failure_is_an_error() {
    let server = TestServer::start().await;
    let records = server.client().idempotent("");
    let fail = async |_| Err(Failure::Final(StoredResult::new("no such table").status(3)));
    let first = records.run("migration", fail).await.unwrap_err();
    let later = records.run("migration", never).await.unwrap_err();
    let typed = records.run_json::<String, _, _>("migration", never).await.unwrap_err();
    for error in [first, later, typed] {
        let RunError::Failed(stored) = error else { panic!("{error:?}") };
        assert_eq!((stored.status, stored.output), (3, Some("no such table".into())));
    }
}

#[tokio::test]
async fn unconfirmed_work_has_no_result() {
    let server = TestServer::start().await;
    let records = server.client().idempotent("mails").on_unknown(OnUnknown::Skip);
    assert!(matches!(records.begin("user=7,type=welcome").await, Ok(BeginOutcome::Granted(_))));
    let key = "type=welcome,user=7";
    server.expire_attempt(key).await;
    assert!(records.run(key, never).await.unwrap().unconfirmed);
    assert!(records.run_json::<(), _, _>(key, never).await.unwrap().unconfirmed);
    assert!(matches!(
        records.run_json::<String, _, _>(key, never).await,
        Err(RunError::Unconfirmed)
    ));
}

#[tokio::test]
async fn a_panic_leaves_the_outcome_unknown_at_once() {
    let server = TestServer::start().await;
    let (records, in_task) = (server.client().idempotent(""), server.client().idempotent(""));
    assert!(
        tokio::spawn(async move { in_task.run("k", never).await }).await.unwrap_err().is_panic()
    );
    let record = records.get("k").await.unwrap();
    assert_eq!((&*record.state, &*record.reason), ("needs-reconcile", "the work panicked"));
}

#[tokio::test]
async fn a_result_keeps_its_type_or_is_an_error_for_later_callers() {
    #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Charge {
        id: u128,
        fee: f64,
    }
    let server = TestServer::start().await;
    let records = server.client().idempotent("").retention(FOREVER);
    let charge = Charge { id: u128::MAX, fee: 0.1 + 0.2 };
    let first = records.run_json(1, async |_| Ok(charge.clone())).await.unwrap();
    let later = records.run_json::<Charge, _, _>("1", never).await.unwrap();
    assert_eq!((&first.result, &later.result, later.replayed), (&charge, &charge, true));
    assert!(matches!(records.run_json::<bool, _, _>(1, never).await, Err(RunError::Decode(_))));
    assert_eq!(u128::from(records.get("1").await.unwrap().retention_ms), FOREVER.as_millis());

    let (pairs, large) = (BTreeMap::from([((1, 2), 3)]), vec![1_000_000; 50_000]);
    assert!(records.run_json("nan", async |_| Ok(f64::NAN)).await.unwrap().result.is_nan());
    assert_eq!(records.run_json("pairs", async |_| Ok(pairs.clone())).await.unwrap().result, pairs);
    assert_eq!(records.run_json("large", async |_| Ok(large.clone())).await.unwrap().result, large);
    for key in ["nan", "pairs", "large"] {
        let later = records.run_json::<serde_json::Value, _, _>(key, never).await;
        assert!(
            matches!(
                later,
                Err(RunError::Service(error)) if error.code() == Some(Code::ResultNotRetained)
            ),
            "{key}"
        );
    }
}

#[tokio::test]
async fn keys_that_were_made_by_mistake_are_refused() {
    let server = TestServer::start().await;
    let (client, records) = (server.client(), server.client().idempotent(""));
    let key = format!("welcome-{:?}", None::<u64>);
    assert!(matches!(records.run(&key, never).await, Err(RunError::Service(Error::Invalid(_)))));
    assert!(matches!(records.store(&key, StoredResult::default()).await, Err(Error::Invalid(_))));
    let step = Step::once(&records, &key, [Step::put("k", "v")]);
    assert!(matches!(client.transaction().then(step).await, Err(Error::Invalid(_))));
    assert!(
        matches!(records.begin(&key).await, Ok(BeginOutcome::Granted(_))),
        "another system may have chosen it"
    );
    assert!(
        !records.store(Ipv4Addr::LOCALHOST, StoredResult::default()).await.unwrap().already_done
    );
}

#[tokio::test]
async fn a_test_server_ends_with_its_test() {
    let server = TestServer::start().await;
    let (client, endpoint) = (server.client().clone(), server.endpoint().to_owned());
    client.put("k", "v").await.unwrap();
    assert!(TestServer::start().await.client().get("k").await.unwrap().is_none());
    let mut connection = tokio::net::TcpStream::connect(endpoint).await.unwrap();
    drop(server);
    within_limit(connection.read_to_end(&mut Vec::new())).await.ok();
}
