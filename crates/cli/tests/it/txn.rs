//! Transactions over several primitives, on the command line, over HTTP and with the Rust client,
//! against a real server.

use crate::common::{Server, http, ok, tenure_with_input};
use serde_json::{Value, json};
use tenure_client::v1::txn_op_reply::Reply;
use tenure_client::{BeginOutcome, Check, Client, Code, Error, NewJob, Step, StoredResult, v1};

fn run(server: &Server, txn: &Value) -> (u16, Value) {
    let response = server.post("/v1/txn:run", txn.to_string());
    (response.status, serde_json::from_str(&response.body).unwrap())
}

fn held(server: &Server, name: &str) -> (String, String) {
    let response =
        server.post("/v1/locks:acquire", json!({ "name": name, "ttl_ms": "60000" }).to_string());
    let grant: Value = serde_json::from_str(&response.body).unwrap();
    (grant["token"].as_str().unwrap().to_owned(), grant["session"].as_str().unwrap().to_owned())
}

#[test]
fn one_commit_over_the_primitives() {
    let server = Server::start(&[]);
    let (token, session) = held(&server, "jobs");
    let once = |by: &str, value: &str| {
        json!({
            "requires": [
                { "lock_held": { "name": "jobs", "token": token } },
                { "session_alive": { "session": session } },
            ],
            "compares": [{ "counter": { "name": "stock", "max": "1" } }],
            "then": [
                { "once": {
                    "record": { "key": "mail=1", "note": by },
                    "ops": [{ "put": { "key": "effect", "value": value } }],
                } },
                { "counter_add": { "name": "stock", "delta": "1" } },
                { "put": { "key": "last", "value": value } },
            ],
            "otherwise": [{ "range": { "key": "last", "end": "last0" } }],
        })
    };
    let (status, first) = run(&server, &once("job-1", "one"));
    assert_eq!((status, &first["succeeded"]), (200, &json!(true)), "{first}");
    assert_eq!(first["replies"][0]["once"]["replies"], json!([{ "put": {} }]), "{first}");
    assert_eq!(first["replies"][1]["counter_add"]["counter"]["value"], "1");
    let (_, second) = run(&server, &once("job-2", "two"));
    assert_eq!(second["replies"][0]["once"]["already_done"], true, "{second}");
    assert_eq!(second["replies"][0]["once"]["record"]["note"], "job-1");
    let value = |key: &str| {
        let record: Value =
            serde_json::from_str(&server.get(&format!("/v1/kv/{key}")).body).unwrap();
        record["record"]["value"].as_str().unwrap().to_owned()
    };
    assert_eq!((value("effect").as_str(), value("last").as_str()), ("one", "two"));
    // For the third job the counter is out of range, and the reply identifies the failed compare.
    let (_, third) = run(&server, &once("job-3", "three"));
    assert_eq!(
        (third["failed"]["facts"]["value"].as_str(), value("last").as_str()),
        (Some("2"), "two"),
        "{third}"
    );
    assert_eq!(third["replies"][0]["range"]["records"][0]["value"], "two");
    // A refused operation cancels the whole transaction, and its position is named.
    let (status, refused) = run(
        &server,
        &json!({ "then": [
            { "put": { "key": "last", "value": "lost" } },
            { "idempotency_complete": { "key": "mail=9", "attempt": "3" } },
        ] }),
    );
    assert_eq!((status, refused["code"].as_str()), (412, Some("FENCED")), "{refused}");
    assert_eq!(refused["op"].as_str().or(refused["facts"]["op"].as_str()), Some("1"), "{refused}");
    // One commit releases the lock and ends the session. After that the requirement no longer
    // holds.
    let end = json!({ "then": [
        { "lock_release": { "name": "jobs", "session": session, "token": token } },
        { "session_end": { "id": session } },
    ] });
    assert_eq!(run(&server, &end).0, 200);
    let (status, fenced) = run(&server, &once("job-4", "four"));
    assert_eq!(
        (status, fenced["code"].as_str(), value("last").as_str()),
        (412, Some("FENCED"), "two"),
        "{fenced}"
    );
}

#[test]
fn configuration_and_services_in_one_commit() {
    let server = Server::start(&[]);
    let register = |instance: &str| {
        json!({ "service_register": {
            "service": "web",
            "instance": instance,
            "address": "10.0.0.1",
            "port": 80,
            "check": { "ttl_ms": "60000" },
        } })
    };
    let publish = |content: &str| {
        json!({
            "config_publish": { "key": "web/flags", "content": content, "author": "ann" },
        })
    };
    let at = |version: &str| json!({ "config": { "key": "web/flags", "version": version } });
    let passing =
        json!({ "registered": { "service": "web", "instance": "a", "health": ["PASSING"] } });
    let (status, first) = run(
        &server,
        &json!({ "compares": [at("0")], "then": [publish("{\"n\": 1}"), register("a")] }),
    );
    assert_eq!((status, &first["succeeded"]), (200, &json!(true)), "{first}");
    assert_eq!(first["replies"][0]["config_publish"]["current_version"], "1", "{first}");
    let token = first["replies"][1]["service_register"]["token"].as_str().unwrap().to_owned();
    assert_eq!(first["header"]["revision"].as_str(), Some(token.as_str()), "one commit");
    let second = json!({
        "compares": [at("1"), passing],
        "then": [
            { "txn": { "then": [publish("{\"n\": 2}")] } },
            register("b"),
            { "service_drain": { "service": "web", "instance": "a", "token": token } },
        ],
        "otherwise": [{ "range": { "key": "lost", "end": "lost0" } }],
        "request": { "uuid": "00112233-4455-6677-8899-aabbccddee01" },
    });
    let (_, done) = run(&server, &second);
    assert_eq!(done["replies"][2]["service_drain"]["health"], "DRAINING", "{done}");
    // A retry is recognised as the same request, although its content is checked again.
    assert_eq!(run(&server, &second).1["header"]["replayed"], true);
    let again = |id: &str| {
        let mut again = second.clone();
        again["request"]["uuid"] = json!(format!("00112233-4455-6677-8899-aabbccddee{id}"));
        again
    };
    let (_, lost) = run(&server, &again("02"));
    assert_eq!(
        (&lost["failed"]["facts"]["version"], &lost["failed"]["facts"]["author"]),
        (&json!("2"), &json!("ann"))
    );
    let mut drained = again("03");
    drained["compares"][0] = at("2");
    let (_, lost) = run(&server, &drained);
    assert_eq!(
        (lost["failed"]["index"].as_u64(), &lost["failed"]["facts"]["health"]),
        (Some(1), &json!("draining"))
    );
    // When the same conditions are given as requirements, the whole transaction is refused with the
    // error code of the object that was checked.
    for (fact, status, code) in [
        (at("1"), 412, "CONFLICT"),
        (passing.clone(), 412, "CONFLICT"),
        (
            json!({ "registered": { "service": "web", "instance": "a", "token": "1" } }),
            412,
            "FENCED",
        ),
        (json!({ "registered": { "service": "web", "instance": "z" } }), 404, "NOT_FOUND"),
    ] {
        let (got, refused) = run(
            &server,
            &json!({ "requires": [fact], "then": [{ "put": { "key": "lost", "value": "1" } }] }),
        );
        assert_eq!((got, refused["code"].as_str()), (status, Some(code)), "{fact}: {refused}");
    }
    // Content that violates its schema cancels the whole transaction, at any position.
    let schema =
        json!({ "key": "web/flags", "schema": "{\"properties\": {\"n\": {\"maximum\": 5}}}" });
    assert_eq!(server.post("/v1/configs:set-schema", schema.to_string()).status, 200);
    let bad =
        json!({ "then": [{ "put": { "key": "lost", "value": "1" } }, publish("{\"n\": 6}")] });
    let (status, refused) = run(&server, &bad);
    assert_eq!(
        (status, refused["code"].as_str(), &refused["facts"]["at"]),
        (400, Some("INVALID"), &json!("/n")),
        "{refused}"
    );
    // A roll-out in steps, a rollback, and a deletion.
    let staged = json!({ "then": [
        {
            "config_publish": {
                "key": "web/flags",
                "content": "{\"n\": 3}",
                "rollout": { "share": 1000 },
            },
        },
    ] });
    assert_eq!(run(&server, &staged).1["replies"][0]["config_publish"]["candidate_version"], "3");
    let stage = json!({
        "config_stage": { "key": "web/flags", "version": "3", "rollout": { "share": 5000 } },
    });
    let promote = json!({ "config_promote": { "key": "web/flags", "version": "3" } });
    let back = json!({ "config_rollback": { "key": "web/flags", "version": "1" } });
    let (_, moved) = run(&server, &json!({ "then": [stage, promote, back] }));
    assert_eq!(moved["replies"][2]["config_rollback"]["current_version"], "4", "{moved}");
    let away = json!({ "then": [
        { "config_delete": { "key": "web/flags" } },
        { "service_deregister": { "service": "web", "instance": "a" } },
        { "service_heartbeat": { "service": "web", "instance": "b" } },
        { "service_guard": { "service": "web", "percent": 50 } },
    ] });
    let (_, gone) = run(&server, &away);
    assert_eq!(gone["replies"][1]["service_deregister"]["deregistered"], true, "{gone}");
    assert_eq!(server.get("/v1/configs/web/flags").status, 404);
    assert_eq!(server.get("/v1/kv/lost").status, 404);
    // A transaction can publish a configuration through `tenure txn` too.
    let txn = json!({ "compares": [at("0")], "then": [publish("{\"n\": 5}")] }).to_string();
    assert!(tenure_with_input(&server.address, &["txn"], &txn).out.contains("config_publish"));
    assert_eq!(tenure_with_input(&server.address, &["txn"], &txn).code, 10);
}

/// A retry gets the original response, even if the change would no longer be allowed.
#[test]
fn a_retry_of_a_validated_change_gets_the_remembered_response() {
    let server = Server::start(&[]);
    let id = |last: u8| json!({ "uuid": format!("00112233-4455-6677-8899-aabbccddee{last:02}") });
    let publish = |n: u32| {
        json!({
            "key": "flags",
            "content": json!({ "n": n }).to_string(),
            "request": id(1),
        })
    };
    let schema = |max: u32, last: u8| {
        let schema = json!({ "properties": { "n": { "maximum": max } } }).to_string();
        json!({ "key": "flags", "schema": schema, "request": id(last) })
    };
    let post = |path: &str, body: &Value| {
        let response = server.post(path, body.to_string());
        (response.status, serde_json::from_str::<Value>(&response.body).unwrap())
    };
    let in_txn = |n: u32, last: u8| {
        let op = json!({
            "config_publish": { "key": "flags", "content": json!({ "n": n }).to_string() },
        });
        json!({
            "then": [op, { "counter_add": { "name": "done", "delta": "1" } }],
            "request": id(last),
        })
    };
    let back = json!({ "key": "flags", "version": "1", "request": id(2) });
    assert_eq!(post("/v1/configs:publish", &publish(7)).1["version"], "1");
    assert_eq!(post("/v1/configs:set-schema", &schema(9, 3)).0, 200);
    assert_eq!(post("/v1/txn:run", &in_txn(8, 4)).0, 200);
    assert_eq!(post("/v1/configs:rollback", &back).1["version"], "3");
    assert_eq!(post("/v1/txn:run", &in_txn(1, 5)).0, 200);
    assert_eq!(post("/v1/configs:set-schema", &schema(5, 6)).0, 200);
    // By now most of these changes would be refused.
    for (path, body) in [
        ("/v1/configs:publish", publish(7)),
        ("/v1/configs:set-schema", schema(9, 3)),
        ("/v1/txn:run", in_txn(8, 4)),
        ("/v1/configs:rollback", back.clone()),
        ("/v1/txn:run", in_txn(1, 5)),
    ] {
        let (status, response) = post(path, &body);
        assert_eq!(
            (status, &response["header"]["replayed"]),
            (200, &json!(true)),
            "{path} {body}: {response}"
        );
        // With a new id the change is checked again, and refused.
        if path != "/v1/configs:set-schema" && !body.to_string().contains("n\\\":1") {
            let mut anew = body.clone();
            anew["request"] = id(9);
            assert_eq!(post(path, &anew).0, 400, "{path} {anew}");
        }
    }
    assert_eq!(post("/v1/configs:publish", &publish(8)).1["code"], "MISMATCH");
    let (_, now) = post("/v1/configs:publish", &json!({ "key": "flags", "content": "{\"n\": 2}" }));
    assert_eq!(now["version"], "5", "five versions, none twice");
}

#[test]
fn a_wait_must_be_the_only_operation() {
    let server = Server::start(&[]);
    held(&server, "busy");
    let wait = json!({ "lock_acquire": { "name": "busy", "ttl_ms": "9000", "wait_ms": "1000" } });
    let receive = json!({ "job_receive": { "queues": ["q"], "wait_ms": "1000" } });
    for op in [wait, receive] {
        let (status, refused) =
            run(&server, &json!({ "then": [{ "put": { "key": "a", "value": "1" } }, op] }));
        assert_eq!((status, refused["code"].as_str()), (400, Some("INVALID")), "{op}: {refused}");
        let detail = refused["detail"].as_str().unwrap();
        assert!(
            detail.contains("must be the only o") && detail.contains("of its transaction"),
            "{detail}"
        );
    }
    assert_eq!(server.get("/v1/kv/a").status, 404);
}

/// The value of a counter after a step.
fn count(response: &v1::TxnOpReply) -> i64 {
    let Some(Reply::CounterAdd(reply)) = &response.reply else { panic!("{response:?}") };
    reply.counter.as_ref().unwrap().value
}

/// A worker's last step: one commit acknowledges the job, stores the result for the caller, and
/// writes the data. Or it does nothing.
#[tokio::test]
async fn a_client_settles_a_job_an_attempt_and_a_key_in_one_commit() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let queue = client.queue("orders");
    queue.enqueue(NewJob::new("order 42")).await.unwrap();
    let job = queue.receive().await.unwrap().pop().unwrap();
    let orders = client.idempotent("orders");
    let BeginOutcome::Granted(attempt) = orders.begin("order-42").await.unwrap() else {
        panic!("no other attempt exists")
    };
    let session = client.session().await.unwrap();
    let leader = session.lock("scheduler").value("42").await.unwrap();
    let settle = |value: &str| {
        client
            .transaction()
            .require(Check::lock_held(&leader))
            .when(Check::receipt_valid(&job))
            .when(Check::attempt_valid(&attempt))
            .when(Check::counter_within("paid", ..=0))
            .then(Step::ack_with(&job, "done"))
            .then(Step::complete(&attempt, &StoredResult::new("paid").status(201)))
            .then(Step::put("orders/42", value.to_owned()))
            .then(Step::add("paid", 1))
            .then(Step::enqueue("mail", NewJob::new("order 42 is paid").key("mail/42")))
    };
    let done = settle("paid").await.unwrap();
    assert!(done.succeeded && done.failed.is_none() && done.replies.len() == 5, "{done:?}");
    let Some(Reply::JobEnqueue(mail)) = &done.replies[4].reply else { panic!("{done:?}") };
    assert!(!mail.jobs[0].duplicate, "{mail:?}");
    assert_eq!(count(&done.replies[3]), 1);
    let written = client.get("orders/42").await.unwrap().unwrap();
    let revision = done.header.unwrap().revision;
    assert_eq!((written.value_str(), written.mod_revision), (Some("paid"), revision), "one commit");
    let record = client
        .read(v1::JobGetRequest { id: job.id().to_owned(), ..Default::default() })
        .await
        .unwrap()
        .job;
    assert_eq!(record.unwrap().state, "done");
    let BeginOutcome::Replay(replay) = orders.begin("order-42").await.unwrap() else {
        panic!("it is completed")
    };
    assert_eq!(
        (replay.result.status, &replay.result.body[..], replay.attempt),
        (201, &b"paid"[..], attempt.token())
    );
    // Repeating the transaction changes nothing, and the reply reports the failed check with the
    // current value.
    let lost = settle("twice").await.unwrap();
    let failed = lost.failed.as_ref().unwrap();
    assert!(!lost.succeeded && lost.replies.is_empty(), "{lost:?}");
    assert_eq!((failed.index, failed.facts["state"].as_str()), (0, "done"), "{failed:?}");
    assert!(failed.message.contains(job.id()), "{failed:?}");
    assert_eq!(client.get("orders/42").await.unwrap().unwrap().version, 1);
    // Each failed check returns its own details, and the error for a refused step has the step's
    // index.
    for (check, fact, value) in [
        (Check::attempt_valid(&attempt), "state", "completed"),
        (Check::counter_within("paid", 2..), "value", "1"),
        (Check::lock_held(("scheduler", 1)), "presented", "1"),
        (
            v1::check::Fact::ReceiptValid(v1::ReceiptRef { id: job.id().to_owned(), token: 1 })
                .into(),
            "presented",
            "1",
        ),
    ] {
        let response = client.transaction().when(check).then(Step::put("lost", "1")).await.unwrap();
        assert_eq!(
            response.failed.as_ref().map(|failed| failed.facts[fact].as_str()),
            Some(value),
            "{response:?}"
        );
    }
    let refused = client
        .transaction()
        .then(Step::put("lost", "1"))
        .then(Step::complete(&attempt, &StoredResult::new("no")));
    let Err(Error::Refused(refused)) = refused.await else { panic!("the attempt is over") };
    assert_eq!((refused.code, refused.facts["op"].as_str()), (Code::Fenced, "1"), "{refused:?}");
    assert_eq!(client.get("lost").await.unwrap(), None);
}

/// A job may be delivered twice, but its mail is queued once.
#[tokio::test]
async fn a_client_runs_steps_once_and_the_rest_in_any_case() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let mails = client.idempotent("mails").note("job-1");
    let deliver = || {
        let mail = Step::once(
            &mails,
            "type=welcome,user=42",
            [Step::enqueue("mail", NewJob::new("welcome 42"))],
        );
        client.transaction().then(mail).then(Step::add("deliveries", 1))
    };
    let first = deliver().await.unwrap().replies;
    let Some(Reply::Once(mail)) = &first[0].reply else { panic!("{first:?}") };
    assert_eq!((mail.already_done, mail.replies.len(), count(&first[1])), (false, 1, 1));
    let second = deliver().await.unwrap().replies;
    let Some(Reply::Once(mail)) = &second[0].reply else { panic!("{second:?}") };
    assert_eq!((mail.already_done, mail.replies.len(), count(&second[1])), (true, 0, 2));
    assert_eq!(mail.record.as_ref().unwrap().note, "job-1");
    let not_done = client.transaction().when(Check::not_done(&mails, "user=42,type=welcome"));
    let refused = not_done.then(Step::put("lost", "1")).await.unwrap();
    assert_eq!(refused.failed.unwrap().facts["state"], "completed");
}

#[tokio::test]
async fn a_client_reserves_and_confirms_in_one_commit_with_other_steps() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let name = || "seats".to_owned();
    client
        .change(v1::PoolCreateRequest { name: name(), capacity: 3, ..Default::default() })
        .await
        .unwrap();
    let flags = |content: &str| {
        let (key, content) = ("flags".to_owned(), content.to_owned());
        v1::txn_op::Op::ConfigPublish(v1::ConfigPublishRequest {
            key,
            content,
            ..Default::default()
        })
    };
    let sell =
        |content: &str| client.transaction().then(flags(content)).then(client.reserve("seats", 2));
    let responses = sell("one").await.unwrap().replies;
    assert!(
        matches!(&responses[1].reply, Some(Reply::Reserve(hold)) if hold.quantity == 2),
        "{responses:?}"
    );
    // There are not enough seats, so the transaction is refused and publishes no second version of
    // the configuration.
    let Err(Error::Refused(refused)) = sell("two").await else { panic!("there is one seat") };
    assert_eq!((refused.code, refused.facts["op"].as_str()), (Code::Held, "1"), "{refused:?}");
    assert_eq!(client.read_config("flags").await.unwrap().unwrap().text(), Some("one"));
    let last = client.reserve("seats", 1).await.unwrap();
    client.transaction().then(Step::confirm(&last)).then(Step::put("sold", "3")).await.unwrap();
    last.forget();
    let pool = client
        .read(v1::PoolGetRequest { name: name(), ..Default::default() })
        .await
        .unwrap()
        .pool
        .unwrap();
    assert_eq!((pool.held, pool.confirmed), (2, 1));
}

#[test]
fn a_schedule_and_what_belongs_to_it_change_in_one_commit() {
    let server = Server::start(&[]);
    let at = |revision: &str| json!({ "schedule": { "name": "nightly", "revision": revision } });
    let begin = |calendar: &str| {
        let put = json!({ "name": "nightly", "calendar": calendar, "queue": "reports" });
        json!({ "compares": [at("0")], "then": [
            { "schedule_put": put },
            { "schedule_run": { "name": "nightly" } },
            { "put": { "key": "reports/by", "value": calendar } },
        ] })
    };
    let (_, first) = run(&server, &begin("0 3 * * *"));
    let stored = &first["replies"][0]["schedule_put"];
    assert_eq!(
        (&stored["created"], &stored["revision"]),
        (&json!(true), &first["header"]["revision"]),
        "{first}"
    );
    assert!(first["replies"][1]["schedule_run"]["job"]["id"].is_string(), "{first}");
    // The schedule exists by now, and the failed check names its revision.
    let (_, lost) = run(&server, &begin("0 4 * * *"));
    assert_eq!(lost["failed"]["facts"]["revision"], stored["revision"], "{lost}");
    let pause = json!({ "then": [{ "schedule_pause": { "name": "nightly" } }] });
    assert_eq!(run(&server, &pause).0, 200);
    let lost = json!({ "put": { "key": "lost", "value": "1" } });
    let old = json!({ "requires": [at(stored["revision"].as_str().unwrap())], "then": [lost] });
    assert_eq!(run(&server, &old).1["code"], "CONFLICT", "it was paused since");
    // A refused step, such as a bad calendar, cancels the others.
    let bad = json!({ "name": "nightly", "calendar": "soon", "queue": "reports" });
    let bad =
        json!({ "then": [{ "schedule_resume": { "name": "nightly" } }, { "schedule_put": bad }] });
    assert_eq!(run(&server, &bad).1["code"], "INVALID");
    let nightly =
        || serde_json::from_str::<Value>(&server.get("/v1/schedules/nightly").body).unwrap();
    assert_eq!(nightly()["schedule"]["paused"], true);
    let end = json!({
        "then": [
            { "schedule_delete": { "name": "nightly" } },
            { "delete": { "key": "reports/by" } },
        ],
    });
    assert_eq!(run(&server, &end).0, 200);
    assert_eq!(
        [server.get("/v1/schedules/nightly").status, server.get("/v1/kv/lost").status],
        [404, 404]
    );
    // A transaction can create a schedule through `tenure txn` too.
    let txn = begin("@hourly").to_string();
    assert!(tenure_with_input(&server.address, &["txn"], &txn).out.contains("schedule_put"));
    assert_eq!(tenure_with_input(&server.address, &["txn"], &txn).code, 10);
}

#[test]
fn a_retry_gets_the_first_response_and_is_not_repeated() {
    let server = Server::start(&[]);
    // Random ids in an operation are derived from the request id, so a retry gets the same ones.
    let txn = json!({
        "then": [
            { "session_create": { "ttl_ms": "60000" } },
            { "counter_add": { "name": "n", "delta": "1" } },
        ],
        "request": { "uuid": "00112233-4455-6677-8899-aabbccddeeff" },
    });
    let (_, first) = run(&server, &txn);
    let (_, again) = run(&server, &txn);
    let made = |reply: &Value| reply["replies"][0]["session_create"]["id"].clone();
    assert!(made(&first).is_string() && made(&first) == made(&again), "{first} {again}");
    assert_eq!(again["header"]["replayed"], true);
    assert_eq!(again["replies"][1]["counter_add"]["counter"]["value"], "1");
}

#[test]
fn bad_transactions_change_nothing() {
    let server = Server::start(&[]);
    let put = json!({ "put": { "key": "a", "value": "1" } });
    for wrong in [
        json!({ "then": [{}] }),
        json!({ "then": [{ "nothing": {} }] }),
        json!({ "then": [put, put] }),
        json!({ "then": [{ "put": { "key": "a", "namespace": "default" } }] }),
        json!({
            "then": [{ "counter_add": { "name": "n", "delta": "1", "namespace": "default" } }],
        }),
        json!({
            "then": [put, { "lock_acquire": { "name": "l", "ttl_ms": "9000", "mode": "NO" } }],
        }),
        json!({ "then": [put, { "once": {} }] }),
        json!({ "then": [put, { "idempotency_begin": { "key": "" } }] }),
        json!({ "compares": [{}], "then": [put] }),
        json!({
            "compares": [{ "key": { "key": "a", "version": "0" }, "not": true }],
            "then": [put],
        }),
        json!({ "requires": [{ "key": { "key": "a", "version": "0" } }], "then": [put] }),
        json!({ "requires": [{ "session_alive": {} }], "then": [put] }),
        json!({ "compares": [{ "config": { "version": "1" } }], "then": [put] }),
        json!({ "compares": [{ "schedule": { "revision": "1" } }], "then": [put] }),
        json!({ "compares": [{ "registered": { "service": "web" } }], "then": [put] }),
        json!({
            "compares": [
                {
                    "registered": {
                        "service": "w",
                        "instance": "i",
                        "health": ["HEALTH_UNSPECIFIED"],
                    },
                },
            ],
            "then": [put],
        }),
        json!({ "then": [put, { "config_publish": { "content": "x" } }] }),
        json!({
            "then": [
                put,
                { "config_publish": { "key": "k", "content": "x", "namespace": "default" } },
            ],
        }),
        json!({ "then": [put, { "config_set_schema": { "key": "k", "schema": "{}" } }] }),
        json!({ "then": [put, { "config_stage": { "key": "k", "version": "1" } }] }),
        json!({
            "then": [
                put,
                {
                    "service_register": {
                        "service": "w",
                        "instance": "i",
                        "address": "a",
                        "port": 1,
                    },
                },
            ],
        }),
        json!({ "then": vec![json!({ "counter_add": { "name": "n", "delta": "1" } }); 129] }),
    ] {
        let (status, refused) = run(&server, &wrong);
        assert_eq!(
            (status, refused["code"].as_str()),
            (400, Some("INVALID")),
            "{wrong}: {refused}"
        );
    }
    assert_eq!(server.get("/v1/kv/a").status, 404);
    assert_eq!(server.get("/v1/counters/n").status, 404);
}

#[test]
fn transactions_from_a_shell() {
    let server = Server::start(&[]);
    let at = &server.address;
    let txn = r#"{"compares": [{"key": {"key": "seat/12", "version": "0"}}],
                  "then": [{"put": {"key": "seat/12", "value": "ann"}}],
                  "otherwise": [{"range": {"key": "seat/12", "end": "seat/13"}}]}"#;
    let first = tenure_with_input(at, &["txn"], txn);
    assert_eq!(first.code, 0, "{}", first.err);
    assert!(first.out.starts_with("then ran, revision "), "{}", first.out);
    let second = tenure_with_input(at, &["txn", "-"], txn);
    assert_eq!(second.code, 10, "{}", second.err);
    assert!(second.out.contains("ann"), "{}", second.out);
    assert!(
        second.err.starts_with("error: compare 0 does not hold: key `seat/12` is at version 1"),
        "{}",
        second.err
    );
    let file = server.directory.path().join("txn.json");
    std::fs::write(&file, txn).unwrap();
    let third = tenure_with_input(at, &["txn", file.to_str().unwrap(), "-o", "json"], "");
    let reply: Value = serde_json::from_str(&third.out).unwrap();
    assert_eq!((third.code, &reply["succeeded"]), (10, &json!(false)));
    assert_eq!(reply["failed"]["current"]["value"], "ann");
    assert_eq!(tenure_with_input(at, &["txn"], "{").code, 64);
    assert_eq!(tenure_with_input(at, &["txn"], r#"{"than": []}"#).code, 64);
    assert_eq!(ok(at, &["get", "seat/12"]).trim_end(), "ann");
}

/// A refused request must not undo what another request with the same id has done.
#[test]
fn a_refused_copy_of_an_acquire_ends_nothing() {
    let server = Server::start(&[]);
    let id = "0b7f3c1e-8a35-4f0e-9a0f-6f0d0a3c1b2d";
    let acquire = |body: &str| {
        let header = format!("idempotency-key: {id}\r\n");
        let response =
            http(&server.address, "POST", "/v1/locks:acquire", &header, body.as_bytes()).unwrap();
        serde_json::from_str::<Value>(&response.body).unwrap()
    };
    let first = r#"{"name":"mm/a","ttl_ms":"60000"}"#;
    let granted = acquire(first);
    assert!(granted["token"].is_string(), "{granted}");
    let refused = acquire(r#"{"name":"mm/b","ttl_ms":"60000"}"#);
    assert_eq!(
        (refused["code"].as_str(), refused["outcome"].as_str()),
        (Some("MISMATCH"), Some("not_applied")),
        "{refused}"
    );
    // Commit another write first, so that any side effect of the refused request becomes visible.
    ok(&server.address, &["put", "k", "v"]);
    let lock: Value = serde_json::from_str(&server.get("/v1/locks/mm%2Fa").body).unwrap();
    assert_eq!(acquire(first)["token"], granted["token"]);
    assert_eq!(lock["lock"]["holders"][0]["token"], granted["token"], "{lock}");
}

#[tokio::test]
async fn a_key_takes_and_returns_its_units_once() {
    let server = Server::start(&[]);
    let pool = connect(&server).pool("lamps");
    pool.create(3).await.unwrap();
    for (key, has_units) in [("ann", true), ("ann", true), ("bob", false)] {
        assert_eq!(pool.take(key, 2).await.unwrap(), has_units);
    }
    for _ in 0..2 {
        pool.give_back("ann", 2).await.unwrap();
    }
    assert_eq!(pool.take("ann", 2).await.unwrap_err().code(), Some(tenure_client::Code::Conflict));
    assert_eq!(pool.available().await.unwrap(), 3);
}

/// `Client::connect` gives up after a second, which a busy machine can exceed.
fn connect(server: &Server) -> Client {
    let options =
        tenure_client::ClientOptions::default().timeout(std::time::Duration::from_secs(60));
    Client::with_options([&server.address], options).unwrap()
}
