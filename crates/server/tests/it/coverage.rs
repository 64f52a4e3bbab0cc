//! Walks all requests of all protocols. None may bypass the permission check, the audit log, the
//! memory limit or the memory budget of callers.
//!
//! The scripts in `coverage/` have a valid example of each request, and `script.rs` describes their
//! format. The first test compares them with the tables on which the server dispatches, so it
//! fails when a request is added. Once a request has an example, all other tests cover it. An
//! exception needs a reason in the script.
//!
//! JSON and batches call the same handlers as gRPC, so only `audit.rs` sends them. The pipeline has
//! its own dispatch, so the walks that concern it run twice.

mod client;
mod script;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;
use tenure_api_zookeeper::WORDS;
use tenure_api_zookeeper::requests::OPCODES;

use self::client::{Member, Outcome, Response, Transport, User};
use self::script::{Effect, Script, Step, Target};
use crate::{TIMEOUT, until};

/// The scripts, each with a way to send its requests.
const WALKS: [(Script, Transport); 3] = [
    (Script::Http, Transport::Direct),
    (Script::Http, Transport::Pipeline),
    (Script::ZooKeeper, Transport::Direct),
];

/// The scripts put this word into the names and values that only root may read.
const SECRET: &[u8] = b"secret";
/// A response of this size must be charged to the memory budget. `<data>` is larger.
const LARGE_BYTES: usize = 32 << 10;
/// A change that does not count as growth may still add this much, for example for a tombstone.
const BOOKKEEPING_BYTES: u64 = 1 << 10;

/// Collects the faults of a walk, so that one run shows all of them.
#[derive(Default)]
struct Faults(Vec<String>);

impl Faults {
    fn check(&mut self, holds: bool, step: &Step, fault: impl std::fmt::Display) {
        if !holds {
            self.0.push(format!("{step}: {fault:.400}"));
        }
    }

    fn assert_none(self) {
        assert!(self.0.is_empty(), "\n{}", self.0.join("\n"));
    }
}

#[test]
fn every_request_has_an_example() {
    let methods =
        client::descriptors().services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let mut missing: BTreeSet<String> = methods
        .map(|method| format!("/{}/{}", method.parent_service().full_name(), method.name()))
        .collect();
    missing
        .extend(tenure_api_consul::routes().map(|(method, path)| format!("{method}:/v1/{path}")));
    missing.extend(OPCODES.iter().map(|(name, _)| format!("zookeeper:{name}")));
    missing.extend(WORDS.iter().map(|word| format!("word:{word}")));

    let steps = [Script::Http, Script::ZooKeeper].into_iter().flat_map(Script::steps);
    for step in steps.filter(|step| step.effect != Effect::Setup) {
        match &step.target {
            Target::Consul(method, url) => missing.remove(&consul_route(method, url)),
            _ => missing.remove(&step.name),
        };
    }

    assert!(
        missing.is_empty(),
        "add these requests to a script in tests/it/coverage: {missing:#?}"
    );
}

/// The name of the route that serves a request to Consul's API.
fn consul_route(method: &http::Method, url: &str) -> String {
    let path = url.split('?').next().unwrap().strip_prefix("/v1/").unwrap();
    let serves_path =
        |route: &str| path == route || (route.ends_with('/') && path.starts_with(route));

    let found =
        tenure_api_consul::routes().find(|(known, route)| *known == method && serves_path(route));
    let (_, route) = found.unwrap_or_else(|| panic!("{method}:{url} is an unknown endpoint"));
    format!("{method}:/v1/{route}")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_checks_the_caller() {
    let mut faults = Faults::default();
    for (script, transport) in WALKS {
        let mut member = Member::start(script, transport).await;
        for step in script.steps() {
            for user in
                [User::Stranger, User::Eve].into_iter().filter(|_| step.effect != Effect::Setup)
            {
                let (response, has_changed) = member.send(&step, user).await;

                let is_open = step.has("public") || (user == User::Eve && step.has("any user"));
                let is_hidden = step.has("hidden") && response.outcome == Outcome::Failed;
                let is_denied = response.outcome == Outcome::Denied || is_hidden;
                faults.check(
                    is_open || is_denied,
                    &step,
                    format!("{user:?} was not refused: {response}"),
                );
                faults.check(
                    !is_open || !is_denied,
                    &step,
                    format!("{user:?} was refused, so it is not open"),
                );

                let may_change = is_open && step.is_change();
                faults.check(
                    may_change || !has_changed,
                    &step,
                    format!("{user:?} has changed the state"),
                );

                // An error may repeat the names of its request.
                let leaks = response.outcome == Outcome::Done && response.contains(SECRET);
                faults.check(!leaks, &step, format!("{user:?} has read a secret: {response}"));
            }

            member.run(&step, &mut faults).await;
        }
        member.stop().await;
    }

    faults.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_change_has_its_line_in_the_audit_log() {
    let mut faults = Faults::default();
    for (script, transport) in WALKS {
        let mut member = Member::start(script, transport).await;

        // Each request has a connection of its own, so its address identifies its lines.
        let mut sent = Vec::new();
        for step in script.steps() {
            let (response, has_changed) = member.run(&step, &mut faults).await;
            faults.check(!has_changed || step.effect != Effect::Reads, &step, "it is not a read");
            sent.push((step, response.address));
        }

        let lines = member.stop().await;
        for (step, address) in sent.iter().filter(|(step, _)| step.effect != Effect::Setup) {
            let is_own = |line: &&Value| {
                line["address"] == address.as_str() && line["call"] != "/zookeeper/Connect"
            };
            let own: Vec<_> = lines.iter().filter(is_own).collect();

            let expected = usize::from(step.is_change() || step.has("logged"));
            faults.check(
                own.len() == expected,
                step,
                format!("expected {expected} lines, found {own:?}"),
            );
            faults.check(
                own.iter().all(|line| line["user"] == "root"),
                step,
                format!("wrong user: {own:?}"),
            );
        }
    }

    faults.assert_none();
}

/// Whether a request still runs after its caller has left is a race. But every revision that was
/// taken must have a line.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn every_change_has_its_line_even_if_the_caller_hangs_up() {
    let mut faults = Faults::default();
    for (script, transport) in WALKS {
        let mut member = Member::start(script, transport).await;
        let mut revisions = Vec::new();

        // A heartbeat may take a revision without a line, and a repeated one is such a heartbeat.
        let renewals = script.steps().into_iter().filter(|step| step.effect == Effect::Renews);
        let renewals: BTreeSet<_> = renewals.map(|step| step.name).collect();

        for step in script.steps().into_iter().filter(|step| !renewals.contains(&step.name)) {
            let before = member.revision().await;

            // A request may succeed only once. If later steps need its response, wait for it first.
            if !step.kept.is_empty() || step.effect == Effect::Setup {
                member.send(&step, User::Root).await;
            }
            if step.is_change() {
                for delay_us in [0, 300, 1_000] {
                    member.send_and_hang_up(&step, Duration::from_micros(delay_us)).await;
                }
                member.send(&step, User::Root).await;
            }
            revisions.push((before + 1..=member.revision().await, step));
        }

        let logged: BTreeSet<_> =
            member.stop().await.iter().filter_map(|line| line["revision"].as_u64()).collect();
        for (taken, step) in revisions.into_iter().filter(|(_, step)| !step.has("background")) {
            let missing: Vec<_> = taken.filter(|revision| !logged.contains(revision)).collect();
            faults.check(
                missing.is_empty(),
                &step,
                format!("the revisions {missing:?} have no line"),
            );
        }
    }

    faults.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_required_audit_log_stops_every_change() {
    let mut faults = Faults::default();
    for (script, transport) in WALKS {
        let mut member = Member::start(script, transport).await;
        let mut steps = script.steps().into_iter().peekable();
        while let Some(step) = steps.next_if(|step| step.effect == Effect::Setup) {
            member.run(&step, &mut faults).await;
        }

        member.break_audit_log().await;
        for step in steps.filter(|step| step.is_change() && !step.has("without log")) {
            let (response, has_changed) = member.send(&step, User::Root).await;

            // ZooKeeper has no error code for this, so the connection is closed.
            let is_refused = response.contains(b"audit log") || response.body == "closed";
            faults.check(
                is_refused && !has_changed,
                &step,
                format!("it was not refused: {response}"),
            );
        }
        member.stop().await;
    }

    faults.assert_none();
}

/// A full member refuses most changes until it has compacted its history, which it does at its own
/// pace. Only the response after that comes from the request's own rule.
async fn send_after_compaction(member: &mut Member, step: &Step) -> Response {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (response, _) = member.send(step, User::Root).await;
        if !response.contains(b"not compacted yet") {
            return response;
        }

        assert!(Instant::now() < deadline, "{step}: {response}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Tries each change with a limit that the state already exceeds. If the change is refused, it is
/// repeated without that limit, because later steps need it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn no_request_grows_a_full_state() {
    let mut faults = Faults::default();
    for script in [Script::Http, Script::ZooKeeper] {
        let mut member = Member::start(script, Transport::Direct).await;
        for step in script.steps() {
            if step.effect == Effect::Reads && step.kept.is_empty() {
                continue;
            }

            let may_write = step.is_change() || step.effect == Effect::Renews;
            if may_write && !step.has("fails") && !step.has("not when full") {
                member.set_full(true).await;
                let before = member.lasting_bytes().await;
                let response = send_after_compaction(&mut member, &step).await;
                let is_done = response.outcome == Outcome::Done;

                if !step.has("reserved") {
                    faults.check(
                        !is_done || step.effect != Effect::Grows,
                        &step,
                        "it was not refused",
                    );
                    let added = member.lasting_bytes().await.saturating_sub(before);
                    faults.check(
                        added <= BOOKKEEPING_BYTES,
                        &step,
                        format!("it has added {added} bytes"),
                    );
                }

                faults.check(
                    is_done || step.is_change(),
                    &step,
                    format!("a renewal must still work: {response}"),
                );
                if is_done {
                    continue;
                }
            }

            member.set_full(false).await;
            member.run(&step, &mut faults).await;
        }
        member.stop().await;
    }

    faults.assert_none();
}

/// Repeats each read that has a large response, and leaves the response unread.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn every_large_response_is_charged_to_the_memory_budget() {
    let mut faults = Faults::default();
    for (script, transport) in WALKS {
        let mut member = Member::start(script, transport).await;
        let mut large_responses = 0;
        for step in script.steps() {
            let (response, _) = member.run(&step, &mut faults).await;
            if step.effect != Effect::Reads || response.body.len() < LARGE_BYTES {
                continue;
            }

            until("the end of earlier responses", async || {
                member.charged_bytes().await < LARGE_BYTES
            })
            .await;

            let _unread = member.send_and_stall(&step).await;
            until(&format!("a charge for {step}"), async || {
                member.charged_bytes().await >= LARGE_BYTES
            })
            .await;
            large_responses += 1;
        }

        assert!(large_responses > 0, "{script:?} has no large response");
        member.stop().await;
    }

    faults.assert_none();
}
