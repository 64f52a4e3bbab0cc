//! Steps in the Rust client, where Rust differs from the scenarios that all clients share: dropped
//! futures, spawned tasks, the test kit, and hints that are followed on the command line.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::testing::TestServer;
use tenure_client::{
    Attempt, Client, ClientOptions, Code, Delivery, Error, Failure, JobFailure, JobStep, NewJob,
    OnUnknown, RetryableError, RunError, StoredResult, v1,
};

use crate::common::LIMIT;
use crate::rust_client::{until, within_limit};
use crate::rust_worker::Log;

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

async fn panics(_: Attempt) -> Result<StoredResult, Failure> {
    panic!("this work must not begin")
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
    handler: impl FnOnce(Arc<Delivery>) -> Fut + Clone + Send + Sync + 'static,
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
    let decisions = [("charge", fail), ("mail", "complete"), ("stock", "complete")];
    for (n, (step, decision)) in decisions.into_iter().enumerate() {
        let job = server.client().queue("q").receive().wait(LIMIT).await.unwrap().remove(0);
        for (decided, _) in &decisions[..n] {
            let _ = job.step(*decided).run_json(time_out).await;
        }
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

/// Checks that the job has died of a misplaced step, and returns the states of its steps.
fn steps_after_refusal<'a>(job: &'a v1::Job, mistake: &str) -> Vec<&'a str> {
    assert_eq!((&*job.state, job.attempt), ("dead", 1));
    let error = &job.attempts[0].error;
    assert!(error.contains(mistake) && error.contains("one at a time"), "{error}");

    job.steps.iter().map(|step| &*step.state).collect()
}

#[tokio::test]
async fn even_a_single_step_is_refused_in_a_spawned_task() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let _ = tokio::spawn(async move { job.step("charge").run_json(time_out).await }).await;
        Ok(())
    }

    let job = run_job(&start_with_job(5).await, handler).await;

    assert!(steps_after_refusal(&job, "`charge` is outside of the handler's own task").is_empty());
}

#[tokio::test]
async fn of_two_joined_steps_neither_begins_its_work() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let step = |name| job.step(name).run_json(time_out);
        let _ = tokio::join!(step("stock"), step("charge"));
        Ok(())
    }

    let job = run_job(&start_with_job(5).await, handler).await;

    assert_eq!(steps_after_refusal(&job, "`charge` runs beside the step `stock`"), ["released"]);
}

#[tokio::test]
async fn work_that_swallows_the_refusal_of_its_task_does_not_free_its_key() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let branch = job.clone();
        let work = async |_| {
            let _ = tokio::spawn(async move { branch.step("inner").run(panics).await }).await;
            Err::<(), _>(RetryableError::new("nothing was done").into())
        };
        job.step("outer").run_json(work).await
    }

    let job = run_job(&start_with_job(5).await, handler).await;

    assert_eq!(steps_after_refusal(&job, "`inner` is outside"), ["needs-reconcile"]);
}

#[tokio::test]
async fn work_stores_no_guess_even_if_its_step_is_not_the_first_to_be_refused() {
    let server = start_with_job(5).await;
    let records = server.client().idempotent("");
    let in_handler = records.clone();

    let handler = async move |job: Arc<Delivery>| {
        let both_have_begun = tokio::sync::Barrier::new(2);
        let guess = async |_| {
            both_have_begun.wait().await;
            Ok(job.step("inner").run(panics).await.is_ok())
        };
        let _ = tokio::join!(in_handler.run_json("a", guess), in_handler.run_json("b", guess));
        Ok(())
    };
    run_job(&server, handler).await;

    for key in ["a", "b"] {
        let Err(RunError::Service(error)) = records.run(key, panics).await else { panic!("{key}") };
        assert_eq!(error.code(), Some(Code::NeedsReconcile));
    }
}

#[tokio::test]
async fn a_step_is_refused_in_the_settle_function_of_a_once() {
    let server = start_with_job(5).await;
    let records = server.client().idempotent("");
    records.run_json("k", time_out).await.unwrap_err();

    let handler = async move |job: Arc<Delivery>| {
        let settle = move |_| {
            let job = job.clone();
            async move { Ok(job.step("look").run_json(time_out).await.map(|()| None)?) }
        };
        records.settle(settle).run("k", panics).await.map(drop)
    };
    let job = run_job(&server, handler).await;

    assert!(steps_after_refusal(&job, "`look` is inside a step or a `once`").is_empty());
}

#[tokio::test]
async fn a_once_for_each_seller_pays_each_once_although_one_is_busy() {
    let server = start_with_job(5).await;
    let payouts = server.client().idempotent("payouts").on_unknown(OnUnknown::Retry);
    let paid = Arc::new(Mutex::new(Vec::new()));
    let ledger = paid.clone();

    let handler = async move |job: Arc<Delivery>| {
        let pay = async |seller: &'static str, attempt: Attempt| {
            if seller == "ann" && attempt.number() == 1 {
                return Err(RetryableError::new("busy").delay(Duration::ZERO).into());
            }
            ledger.lock().unwrap().push(seller);
            Ok(())
        };
        let job_key = job.effect_key();
        let pay_all = |_| async move {
            let calls = ["ann", "bob", "cy"].map(|seller| {
                let key = format!("{job_key}-payout-{seller}");
                payouts.run_json(key, move |attempt| pay(seller, attempt))
            });
            for outcome in futures_util::future::join_all(calls).await {
                outcome?;
            }
            Ok(())
        };
        job.step("payouts").on_unknown(OnUnknown::Retry).run_json(pay_all).await
    };
    let job = run_job(&server, handler).await;

    assert_eq!((&*job.state, job.attempt), ("done", 2));
    paid.lock().unwrap().sort_unstable();
    assert_eq!(*paid.lock().unwrap(), ["ann", "bob", "cy"]);
}

#[tokio::test]
async fn a_failure_is_not_offered_for_a_retry_once_it_is_compensated() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let decline = |_| async { Err(CardError.into()) };
        let charge = job.step("charge").fails_with(|_: &CardError| Some(String::new()));

        let declined = charge.run(decline).await.unwrap_err();
        job.step("restock").run_json(|_| async { Ok(()) }).await?;
        Err(declined)
    }

    let job = run_job(&start_with_job(1).await, handler).await;

    assert!(job.attempts[0].error.contains("enqueue a new job"), "{job:?}");
}

#[tokio::test]
async fn a_handler_that_leaves_its_running_step_to_another_task_is_not_retried() {
    async fn handler(job: Arc<Delivery>) -> Result<(), RunError> {
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (_returning, has_returned) = tokio::sync::oneshot::channel::<()>();
        let pay = |_| async {
            begun.send(()).unwrap();
            Ok(has_returned.await.is_err())
        };

        let mut charge = Box::pin(async move { job.step("charge").run_json(pay).await });
        tokio::select! {
            _ = &mut charge => unreachable!("the step waits for the handler"),
            _ = has_begun => tokio::spawn(charge),
        };
        Ok(())
    }

    let job = run_job(&start_with_job(5).await, handler).await;

    assert_eq!((&*job.state, job.attempt, &*job.steps[0].state), ("dead", 1, "completed"));
}

#[tokio::test]
async fn a_step_that_comes_after_its_handler_is_reported() {
    let server = start_with_job(1).await;
    let queue = server.client().queue("q");
    let (deliveries, mut delivered) = tokio::sync::mpsc::unbounded_channel();
    let (errors, mut reported) = tokio::sync::mpsc::unbounded_channel();
    let work = queue.work(async move |job| deliveries.send(job).map_err(|_| "the test has ended"));
    let work = work.on_error(move |error, _| errors.send(error.to_string()).unwrap());
    let is_done = async || read_job(&server).await.state == "done";
    work.run_until(until("the job is done", is_done)).await.unwrap();

    let job = delivered.recv().await.unwrap();
    job.step("mail").run(panics).await.unwrap_err();

    let error = reported.try_recv().unwrap();
    assert!(error.contains("the step `mail` was called after its handler had returned"), "{error}");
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
                    Ok(())
                };
                job.step("charge").run_json(charge).await?;
                job.step("mail").run_json(time_out).await
            }
        };
        server.client().queue("q").work(handler).stop_time(LIMIT).run_under(stopped).await.unwrap();

        let job = read_job(&server).await;
        assert_eq!((&*job.state, job.attempt), expected);
        assert_eq!(job.steps.iter().filter(|step| step.state == "completed").count(), 1);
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

#[tokio::test]
async fn a_handover_waits_for_an_open_hold() {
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
                let ticket = job.step("ticket").run_json(|_| async {
                    stop.send_replace(Some(tokio::time::Instant::now()));
                    while !job.must_stop() {
                        tokio::task::yield_now().await;
                    }
                    Ok(())
                });

                ticket.await?;
                job.step("mail").run_json(time_out).await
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
async fn a_wait_after_a_reservation_outside_of_a_step_makes_the_job_dead() {
    for (is_in_step, confirms, state) in
        [(true, true, "done"), (false, true, "dead"), (false, false, "dead")]
    {
        let server = start_with_job(5).await;
        run_command(&server, "tenure pool create seats 1").await;
        let client = server.client().clone();
        let _ = client.queue("q").job("k").send("paid", "1").await.unwrap();

        let handler = move |job: Arc<Delivery>| {
            let client = client.clone();
            async move {
                let mut kept = None;
                if is_in_step {
                    let book = |_| async { Ok(client.reserve("seats", 1).await?.confirm().await?) };
                    job.step("book").run_json(book).await?;
                } else {
                    let hold = kept.insert(client.reserve("seats", 1).await?);
                    if confirms {
                        hold.confirm().await?;
                    }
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

#[tokio::test]
async fn a_rejection_starts_no_cleanup_if_it_wraps_a_mistake() {
    for (reason, has_cleanup) in [(None, true), (Some(Error::Invalid("a bug".into())), false)] {
        let server = start_with_job(5).await;
        run_command(&server, "tenure queue configure q --cleanup cleanups").await;
        let job = server.client().queue("q").receive().await.unwrap().remove(0);

        let rejection = reason.map_or(JobFailure::reject("no account"), JobFailure::reject);
        job.nack(rejection).await.unwrap();

        let dead = read_job(&server).await;
        assert_eq!((&*dead.state, dead.cleanup.is_some()), ("dead", has_cleanup));
    }
}

#[derive(Debug)]
struct ProviderError {
    status: u16,
}

impl std::fmt::Display for ProviderError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "status {}", self.status)
    }
}

impl std::error::Error for ProviderError {}

#[tokio::test]
async fn a_decline_that_would_not_count_in_a_repeat_is_reported_once() {
    let log = Log::capture();
    let server = start_with_job(1).await;
    let job = server.client().queue("q").receive().await.unwrap().remove(0);
    let decline = async |step: JobStep<'_>, status| {
        let step = step.fails_with(|_: &ProviderError| Some(String::new()));
        let outcome = step.run(async |_| Err(ProviderError { status }.into())).await;
        assert!(matches!(outcome, Err(RunError::Failed(_))), "{outcome:?}");
    };
    let retried = |name| job.step(name).on_unknown(OnUnknown::Retry);

    decline(retried("replayed"), 402).await;
    decline(job.step("never repeated"), 422).await;
    decline(job.step("settled").settle(async |_| Ok(None)), 422).await;
    assert_eq!(log.count("would not count"), 0);

    decline(retried("first"), 422).await;
    decline(retried("second"), 422).await;
    assert_eq!(log.count("would not count"), 1);
}
