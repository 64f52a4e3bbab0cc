//! Steps in the Rust client, where Rust differs from the scenarios that all clients share: dropped
//! futures, nested work, the test kit, and hints that are followed on the command line.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::testing::TestServer;
use tenure_client::{
    Attempt, Client, ClientOptions, Delivery, Error, Failure, NewJob, OnUnknown, RetryableError,
    RunError, v1,
};

use crate::common::{LIMIT, Server};
use crate::rust_client::{connect, until, within_limit};

#[derive(Debug)]
struct CardError;

impl std::fmt::Display for CardError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("declined")
    }
}

impl std::error::Error for CardError {}

async fn time_out(_: Attempt) -> Result<(), Failure> {
    Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into())
}

async fn start_with_job(max_attempts: u32) -> TestServer {
    let server = TestServer::start().await;
    server
        .client()
        .queue("q")
        .enqueue(NewJob::new("").key("k").max_attempts(max_attempts))
        .await
        .unwrap();
    server
}

async fn read_job(server: &TestServer) -> v1::Job {
    let request = v1::JobGetRequest { queue: "q".into(), key: "k".into(), ..Default::default() };
    server.client().read(request).await.unwrap().job.unwrap()
}

/// Runs a worker until the job is done or dead.
async fn run_job<Fut>(
    server: &TestServer,
    handler: impl Fn(Arc<Delivery>) -> Fut + Send + Sync + 'static,
) -> v1::Job
where
    Fut: Future<Output = Result<(), RunError>> + Send + 'static,
{
    let ended = until("the job has ended", async || {
        ["done", "dead"].contains(&&*read_job(server).await.state)
    });
    server.client().queue("q").work(handler).run_until(ended).await.unwrap();
    read_job(server).await
}

/// Runs a command line that begins with `tenure`, and returns its output.
async fn run_command(server: &TestServer, line: &str) -> String {
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", &line.replacen("tenure", "\"$0\"", 1), env!("CARGO_BIN_EXE_tenure")]);
    let output = shell.env("TENURE_ENDPOINTS", server.endpoint()).output().await.unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn follow_hint(server: &TestServer, dead: &v1::Job) {
    assert_eq!((&*dead.state, dead.attempt), ("dead", 1));
    for line in
        dead.attempts.last().unwrap().error.split('`').filter(|part| part.starts_with("tenure "))
    {
        run_command(server, &line.replace("VALUE", "true")).await;
    }
}

#[tokio::test]
async fn a_failed_step_runs_again_under_a_new_effect_key_if_its_hint_is_followed() {
    static KEYS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let pay = |step: Attempt| async move {
            let mut keys = KEYS.lock().unwrap();
            keys.push(step.effect_key().to_owned());
            if keys.len() == 1 { Err(CardError.into()) } else { Ok(()) }
        };
        job.step("Ann's charge").fails_with(|_: &CardError| Some(String::new())).run_json(pay).await
    }

    let server = start_with_job(5).await;
    follow_hint(&server, &run_job(&server, handler).await).await;
    assert_eq!(run_job(&server, handler).await.state, "done");

    let keys = KEYS.lock().unwrap();
    assert_ne!(keys[0], keys[1]);
}

#[tokio::test]
async fn an_operator_can_decide_a_failure_and_supply_a_missing_value() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let Err(RunError::Failed(stored)) = job.step("charge").run_json(time_out).await else {
            panic!()
        };
        assert_eq!([stored.error_type, stored.message, stored.code], ["CardError", "no", "funds"]);
        job.step("mail").run_json(time_out).await?;
        assert_eq!(job.step("stock").run_json(|_| async { Ok(None) }).await?, Some(true));
        Ok(())
    }

    let server = start_with_job(5).await;
    let fail = "fail --body no --error-type CardError --error-code funds";
    for (step, decision) in [("charge", fail), ("mail", "complete"), ("stock", "complete")] {
        let job = server.client().queue("q").receive().wait(LIMIT).await.unwrap().remove(0);
        job.step(step).run_json(time_out).await.unwrap_err();
        assert!(matches!(job.ack().await, Err(Error::AttemptEnded)));
        job.nack(tenure_client::Snooze(Duration::ZERO)).await.unwrap();
        run_command(
            &server,
            &format!("tenure once reconcile {step}@{} {decision}", job.effect_key()),
        )
        .await;
    }

    follow_hint(&server, &run_job(&server, handler).await).await;
    assert_eq!(run_job(&server, handler).await.state, "done");
}

#[tokio::test]
async fn a_dropped_step_ends_the_attempt() {
    let server = start_with_job(1).await;
    let client = server.client().clone();
    let handler = move |job: Arc<Delivery>| {
        let client = client.clone();
        async move {
            let (begun, has_begun) = tokio::sync::oneshot::channel();
            let hang = |_| {
                begun.send(()).unwrap();
                std::future::pending()
            };
            tokio::select! {
                _ = job.step("charge").on_unknown(OnUnknown::Retry).run(hang) => {}
                _ = has_begun => {}
            }
            assert!(matches!(client.put("declined", "").await, Err(Error::AttemptEnded)));
            Ok(())
        }
    };

    assert_eq!(
        run_job(&server, handler).await.attempts[0].error,
        "the step `charge` was cancelled while it ran"
    );
}

#[tokio::test]
async fn a_spawned_task_cannot_compensate_for_its_step() {
    let server = start_with_job(1).await;
    let client = server.client().clone();
    let handler = move |job: Arc<Delivery>| {
        let client = client.clone();
        let branch = tokio::spawn(async move {
            let _ = job.step("charge").on_unknown(OnUnknown::Retry).run_json(time_out).await;
            let _ = client.put("declined", "").await;
            Ok(())
        });
        async { branch.await.unwrap() }
    };

    assert_eq!(run_job(&server, handler).await.state, "dead");
    assert_eq!(server.client().get("declined").await.unwrap(), None);
}

#[tokio::test]
async fn a_failure_cancels_no_step_and_is_not_offered_for_a_retry_once_it_is_compensated() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let succeed = |name| job.step(name).run_json(|_| async { Ok(()) });
        let decline = |_| async { Err(CardError.into()) };
        let charge =
            job.step("charge").fails_with(|_: &CardError| Some(String::new())).run(decline);
        let branch = async {
            succeed("stock").await?;
            succeed("label").await
        };

        let declined = tokio::try_join!(charge, branch).unwrap_err();
        succeed("restock").await?;
        Err(declined)
    }

    let job = run_job(&start_with_job(1).await, handler).await;
    assert_eq!(job.steps.iter().filter(|step| step.state == "completed").count(), 3);
    assert!(job.attempts[0].error.contains("enqueue a new job"), "{job:?}");
}

#[tokio::test]
async fn a_handler_that_stops_waiting_for_a_step_is_not_retried() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (_returning, has_returned) = tokio::sync::oneshot::channel::<()>();
        let pay = |_| async {
            begun.send(()).unwrap();
            Ok(has_returned.await.is_err())
        };
        tokio::spawn(async move { job.step("charge").run_json(pay).await });
        let _ = has_begun.await;
        Ok(())
    }

    let job = run_job(&start_with_job(5).await, handler).await;
    assert_eq!((&*job.state, job.attempt, &*job.steps[0].state), ("dead", 1, "completed"));
}

#[tokio::test]
async fn a_handler_that_races_two_steps_cannot_miss_the_failure_of_one() {
    let server = start_with_job(5).await;
    let client = server.client().clone();
    let handler = move |job: Arc<Delivery>| {
        let client = client.clone();
        async move {
            let charge = job.step("charge").fails_with(|_: &CardError| Some(String::new()));
            let decline = async |_| Err::<(), _>(CardError.into());
            let request = v1::JobGetRequest { id: job.id().to_owned(), ..Default::default() };
            let has_failed = async || {
                let steps = client.read(request.clone()).await.unwrap().job.unwrap().steps;
                steps.iter().any(|step| step.state == "failed")
            };
            let pack = job.step("pack").run_json(async |_| {
                while !has_failed().await {}
                Ok(())
            });

            tokio::select! {
                biased;
                packed = pack => packed,
                charged = charge.run_json(decline) => charged,
            }
        }
    };

    let job = run_job(&server, handler).await;

    assert_eq!(job.state, "dead", "{job:?}");
}

#[tokio::test]
async fn a_step_stores_nothing_if_a_step_inside_it_has_no_outcome() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let step = |name| job.step(name).on_unknown(OnUnknown::Retry);
        let is_paid = |_| async { Ok(step("inner").run_json(time_out).await.is_ok()) };
        step("outer").run_json(is_paid).await.map(drop)
    }

    let job = run_job(&start_with_job(1).await, handler).await;
    assert_eq!(
        [&job.steps[0].state, &job.steps[1].state, &job.attempts[0].error],
        ["needs-reconcile", "needs-reconcile", "timed out"]
    );
}

#[tokio::test]
async fn a_test_can_crash_a_step_and_skip_a_backoff() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let pay = |step: Attempt| async move {
            match step.number() {
                2 => Err(RetryableError::new("busy").delay(10 * LIMIT).into()),
                _ => Ok(()),
            }
        };
        job.step("charge").on_unknown(OnUnknown::Retry).run_json(pay).await
    }

    let server = start_with_job(3).await;
    server.crash_step("charge");
    let (job, ()) = tokio::join!(run_job(&server, handler), server.skip_backoff("q"));
    assert_eq!((&*job.state, job.attempt, job.steps[0].attempts), ("done", 3, 3));
}

#[tokio::test]
#[should_panic = "steps that never ran"]
async fn a_crash_that_never_happens_fails_the_test() {
    TestServer::start().await.crash_step("chrage");
}

#[tokio::test]
async fn a_stopping_worker_hands_a_job_over_between_steps_unless_it_has_one_attempt() {
    for (max_attempts, expected) in [(2, ("ready", 0)), (1, ("dead", 1))] {
        let server = start_with_job(max_attempts).await;
        let (stop, stopped) = tokio::sync::watch::channel(None);
        let handler = move |job: Arc<Delivery>| {
            let stop = stop.clone();
            async move {
                let charge = async |_| {
                    stop.send_replace(Some(tokio::time::Instant::now()));
                    while !job.must_stop() {
                        tokio::task::yield_now().await;
                    }
                    // A handover here would leave the outer step unknown.
                    job.step("first part").run_json(|_| async { Ok(()) }).await?;
                    Ok(job.step("second part").run_json(|_| async { Ok(()) }).await?)
                };
                job.step("charge").run_json(charge).await?;
                job.step("mail").run_json(time_out).await
            }
        };
        server.client().queue("q").work(handler).stop_time(LIMIT).run_under(stopped).await.unwrap();

        let job = read_job(&server).await;
        assert_eq!((&*job.state, job.attempt), expected);
        assert_eq!(job.steps.iter().filter(|step| step.state == "completed").count(), 3);
    }
}

#[tokio::test]
async fn a_separate_client_with_a_timeout_limits_a_call_in_a_handler() {
    async fn handler(_: Arc<Delivery>) -> Result<(), RunError> {
        let options = ClientOptions::default().timeout(Duration::from_millis(100));
        let unreachable = Client::with_options(["127.0.0.1:1"], options)?;
        assert!(matches!(unreachable.get("k").await, Err(Error::Unavailable { .. })));
        Ok(())
    }

    assert_eq!(run_job(&start_with_job(1).await, handler).await.state, "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_cancels_a_retry_step_but_not_the_default_step_beside_it() {
    let mut server = Server::start(&[]);
    let client = connect(&server);
    client.queue("q").enqueue(NewJob::new("").max_attempts(1)).await.unwrap();

    let (events, mut received) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |job: Arc<Delivery>| {
        let events = events.clone();
        async move {
            let (is_alive, dropped) = tokio::sync::oneshot::channel::<()>();
            let stock = job.step("stock").on_unknown(OnUnknown::Retry).run(async |_| {
                let _is_alive = is_alive;
                events.send("begun").unwrap();
                std::future::pending().await
            });
            let charge = job.step("charge").run_json(async |_| {
                events.send("begun").unwrap();
                dropped.await.unwrap_err();
                // Give the worker and `try_join!` a chance to drop this work.
                tokio::time::sleep(Duration::from_millis(100)).await;
                job.check()?;
                Ok(events.send("charged")?)
            });
            tokio::try_join!(stock, charge).map(drop)
        }
    };
    let work = client.queue("q").work(handler).visibility(Duration::from_secs(9));
    tokio::spawn(work.run_until(std::future::pending()));

    for _ in 0..2 {
        assert_eq!(within_limit(received.recv()).await, Some("begun"));
    }
    server.kill();
    assert_eq!(within_limit(received.recv()).await, Some("charged"));
}

#[tokio::test]
async fn a_handover_waits_for_running_steps_and_for_an_open_hold() {
    for has_hold in [false, true] {
        let server = start_with_job(2).await;
        run_command(&server, "tenure pool create seats 1").await;
        let client = server.client().clone();
        let (stop, stopped) = tokio::sync::watch::channel(None);

        let handler = move |job: Arc<Delivery>| {
            let client = client.clone();
            let stop = stop.clone();
            async move {
                let _hold = if has_hold { Some(client.reserve("seats", 1).await?) } else { None };
                job.step("charge").run_json(|_| async { Ok(()) }).await?;

                let stopping = tokio::sync::Notify::new();
                let ticket = job.step("ticket").run_json(|_| async {
                    stop.send_replace(Some(tokio::time::Instant::now()));
                    while !job.must_stop() {
                        tokio::task::yield_now().await;
                    }
                    stopping.notify_one();
                    Ok(())
                });
                let mail = async {
                    stopping.notified().await;
                    job.step("mail").run_json(time_out).await
                };
                tokio::try_join!(ticket, mail).map(drop)
            }
        };
        let done = server
            .client()
            .queue("q")
            .work(handler)
            .stop_time(LIMIT)
            .run_under(stopped)
            .await
            .unwrap();

        let has_begun_mail = read_job(&server).await.steps.iter().any(|step| step.name == "mail");
        assert_eq!((done.released, has_begun_mail), (u64::from(!has_hold), has_hold));
    }
}

const THREE_DAYS: Duration = Duration::from_secs(3 * 86_400);

/// The first command in backticks that a command's output suggests.
fn suggested_command(output: &str) -> &str {
    output.split('`').find(|part| part.starts_with("tenure ")).expect(output)
}

#[tokio::test]
async fn a_suspended_job_continues_by_the_test_kit_and_by_its_hints() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        assert_eq!(job.wait("paid", THREE_DAYS).await?, None);
        job.sleep("pause", THREE_DAYS).await?;
        assert_eq!(job.wait_json("Ann's reply", THREE_DAYS).await?, Some("VALUE".to_owned()));
        Ok(())
    }

    let server = start_with_job(1).await;
    let operating = async {
        server.skip_wait("q", "paid").await;
        for state in ["sleeping", "waiting"] {
            until(state, async || read_job(&server).await.state == state).await;
            let output = run_command(&server, "tenure job get --queue q --key k").await;
            run_command(&server, suggested_command(&output)).await;
        }
    };
    let (job, ()) = tokio::join!(run_job(&server, handler), operating);
    assert_eq!(job.state, "done", "{job:?}");
}

#[tokio::test]
async fn a_wait_during_an_unconfirmed_hold_makes_the_job_dead() {
    for (confirms, state) in [(true, "done"), (false, "dead")] {
        let server = start_with_job(5).await;
        run_command(&server, "tenure pool create seats 1").await;
        let client = server.client().clone();
        let _ = client.queue("q").job("k").send("paid", "1").await.unwrap();

        let handler = move |job: Arc<Delivery>| {
            let client = client.clone();
            async move {
                let mut hold = client.reserve("seats", 1).await?;
                if confirms {
                    hold.confirm().await?;
                }
                job.wait("paid", THREE_DAYS).await.map(drop)
            }
        };
        let job = run_job(&server, handler).await;

        assert_eq!((&*job.state, job.attempt), (state, 1));
    }
}

#[tokio::test]
async fn a_step_that_a_suspension_has_left_behind_is_reported() {
    let server = start_with_job(1).await;
    let handler = async |job: Arc<Delivery>| {
        let (_is_running, has_returned) = tokio::sync::oneshot::channel::<()>();
        let branch = job.clone();
        tokio::spawn(async move {
            has_returned.await.unwrap_err();
            branch.step("ask").run_json(time_out).await
        });

        // The wait's own error branch may call a step, which is only refused.
        let approval = job.wait("approval", THREE_DAYS).await;
        job.step("clean up").run_json(time_out).await.unwrap_err();
        approval.map(drop)
    };

    let (errors, mut reported) = tokio::sync::mpsc::unbounded_channel();
    let work = server.client().queue("q").work(handler);
    let work = work.on_error(move |error, _| errors.send(error.to_string()).unwrap());
    tokio::spawn(work.run_until(std::future::pending()));

    let error = within_limit(reported.recv()).await.unwrap();
    assert!(error.contains("the step `ask` was called after its job was suspended"), "{error}");
}

#[tokio::test]
async fn a_job_that_has_left_its_value_unread_finishes_only_by_its_hint() {
    let server = start_with_job(5).await;
    let queue = server.client().queue("q");
    let first = queue.receive().await.unwrap().remove(0);
    first.nack(first.wait("paid", THREE_DAYS).await.unwrap_err()).await.unwrap();
    let _ = queue.job("k").send("paid", "1").await.unwrap();
    let return_early = async |_| Ok(());
    let id = run_job(&server, return_early).await.id;

    let output = run_command(&server, &format!("tenure job get {id}")).await;
    let hints: Vec<_> = output.split('`').filter(|part| part.starts_with("tenure ")).collect();

    for (retry, end) in [("tenure queue redrive q", "dead"), (hints[0], "dead"), (hints[1], "done")]
    {
        run_command(&server, retry).await;
        assert_eq!(run_job(&server, return_early).await.state, end, "{retry}");
    }
}

#[tokio::test]
async fn an_unknown_step_is_shown_and_decided_by_name_even_after_its_job_is_deleted() {
    let server = start_with_job(1).await;
    let job = server.client().queue("q").receive().await.unwrap().remove(0);
    job.step("mail").run_json(time_out).await.unwrap_err();
    run_command(&server, "tenure job cancel --queue q --key k --force").await;
    run_command(&server, "tenure job delete --queue q --key k").await;

    let list = "tenure once list --state needs-reconcile";
    let output = run_command(&server, list).await;
    assert!(output.contains("step mail of k") && !output.contains("mail@"), "{output}");
    run_command(&server, &suggested_command(&output).replace("DECISION", "complete")).await;
    assert!(!run_command(&server, list).await.contains("mail"));
}

#[tokio::test]
async fn equal_errors_share_a_row_of_the_timeline() {
    let server = start_with_job(3).await;
    for _ in 0..3 {
        let job = server.client().queue("q").receive().await.unwrap().remove(0);
        job.nack(RetryableError::new("no route").delay(Duration::ZERO)).await.unwrap();
    }

    let output = run_command(&server, "tenure job get --queue q --key k").await;
    assert_eq!(output.matches("no route").count(), 1, "{output}");
    assert!(output.contains("attempts 1 to 3") && output.contains("failed 3 times"), "{output}");
}

/// A debug build copies futures on the stack, several times for each `.await` of a handler.
#[tokio::test]
async fn the_futures_of_steps_and_waits_are_small() {
    let server = start_with_job(1).await;
    let job = server.client().queue("q").receive().await.unwrap().remove(0);

    let sizes = [
        size_of_val(&job.step("charge").run_json(time_out)),
        size_of_val(&job.wait("paid", THREE_DAYS)),
    ];
    assert!(sizes.iter().all(|size| *size < 4_096), "{sizes:?}");
}
