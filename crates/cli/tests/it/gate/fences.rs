//! Writes with a fencing token: once a newer lock owner has written, the gate refuses writes from
//! older owners.

use super::Gate;
use super::app::{App, Latch, charge, respond};
use super::wire::{Connection, Message, request};

fn write(gate: &Gate, operation: &str, token: &str) -> Message {
    gate.send(operation, &format!("Fencing-Token: {token}\r\n"), "{}")
}

#[test]
fn an_old_owner_is_refused() {
    let app = App::charging();
    let mut gate = Gate::with_defaults(&app);
    let result = |gate: &Gate, token: &str| write(gate, "PUT /report", token).summary();
    assert_eq!(result(&gate, "report;33"), "201 charge 1");
    assert_eq!(result(&gate, "report;33"), "201 charge 2", "one owner may write many times");
    let stale = write(&gate, "POST /report", "report;32");
    assert_eq!(stale.summary(), "412 fenced");
    let problem: serde_json::Value = serde_json::from_slice(&stale.body).unwrap();
    assert_eq!(
        (&problem["type"], &problem["highest"]),
        (&"urn:tenure:guard:fenced".into(), &"33".into()),
        "{problem}"
    );
    assert_eq!(result(&gate, "report;34"), "201 charge 3");
    assert_eq!(result(&gate, "other;1"), "201 charge 4", "each resource has its own token");
    // Reads are not fenced, and neither are writes that name no lock.
    assert_eq!(write(&gate, "GET /report", "report;1").status(), 201);
    assert_eq!(gate.send("PUT /report", "", "").status(), 201);
    // The gate still knows the highest fencing token after a crash.
    gate.kill();
    gate.start_again();
    assert_eq!(result(&gate, "report;33"), "412 fenced");
    assert_eq!(result(&gate, "report;34"), "201 charge 7");
    // Tokens have 64 bits, which JSON numbers cannot carry.
    assert_eq!(result(&gate, "report;18446744073709551615"), "201 charge 8");
    assert_eq!(result(&gate, "report;18446744073709551614"), "412 fenced");
    assert_eq!(app.runs(), 8);
}

#[test]
fn a_wrong_token_is_refused() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    for wrong in [
        "report",
        "report;",
        ";1",
        "report;x",
        "report;-1",
        "report;1.5",
        "report;18446744073709551616",
        "1",
        "",
    ] {
        let refused = write(&gate, "PUT /report", wrong);
        assert_eq!(refused.status(), 400, "`{wrong}`: {refused:?}");
        refused.summary();
    }
    let two = "Fencing-Token: report;1\r\nFencing-Token: report;2\r\n";
    assert_eq!(gate.send("PUT /report", two, "").status(), 400);
    assert_eq!(app.runs(), 0);
}

/// The application is still processing the old lock owner's write when the new owner's write
/// arrives.
#[test]
fn writes_to_one_resource_are_serialised() {
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |request, conn| {
            if request.operation() == "PUT /old" {
                latch.wait();
            }
            charge(request, conn)
        }
    });
    let gate = Gate::with_defaults(&app);
    std::thread::scope(|scope| {
        let old = scope.spawn(|| write(&gate, "PUT /old", "report;1").summary());
        app.await_runs(1);
        let new = scope.spawn(|| write(&gate, "PUT /new", "report;2").summary());
        // Writes to other resources are not blocked. They also give the new owner's write time to
        // reach the gate.
        for n in 0..20 {
            assert_eq!(
                write(&gate, "PUT /other", &format!("other{n};1")).summary(),
                format!("201 charge {}", n + 2)
            );
        }
        latch.open();
        assert_eq!(
            (old.join().unwrap(), new.join().unwrap()),
            ("201 charge 1".to_owned(), "201 charge 22".to_owned())
        );
    });
    assert_eq!(app.last().operation(), "PUT /new");
    assert_eq!(write(&gate, "PUT /old", "report;1").summary(), "412 fenced");
}

/// The client of the old owner has disconnected, but the application is still processing its write.
#[test]
fn a_write_blocks_later_ones_after_its_client_disconnects() {
    let latch = Latch::default();
    let app = App::start({
        let latch = latch.clone();
        move |request, conn| {
            if request.operation() == "PUT /old" {
                latch.wait();
            }
            charge(request, conn)
        }
    });
    let gate = Gate::with_defaults(&app);
    let mut old = Connection::to(&gate.address);
    old.send(request("PUT /old", "Fencing-Token: report;1\r\n", b"")).unwrap();
    app.await_runs(1);
    old.end();
    std::thread::scope(|scope| {
        // These requests give the gate enough time to notice that the client has gone.
        (0..20).for_each(|n| drop(write(&gate, "PUT /other", &format!("other{n};1"))));
        let new = scope.spawn(|| write(&gate, "PUT /new", "report;2").summary());
        (20..40).for_each(|n| drop(write(&gate, "PUT /other", &format!("other{n};1"))));
        let is_there = app.requests().iter().any(|it| it.operation() == "PUT /new");
        latch.open();
        assert!(!is_there, "the old write may land after the new one");
        assert_eq!(new.join().unwrap(), "201 charge 42");
    });
}

/// The path determines the resource, and the client sends only the token.
#[test]
fn a_route_can_name_the_resource() {
    let app = App::start(|request, conn| respond(conn, 200, "", request.operation()));
    let gate = Gate::with(&app, "[[route]]\nmatch = 'PUT /reports/*'\nfence = 'reports/{1}'\n");
    let result = |path: &str, token: &str| write(&gate, path, token).summary();
    assert_eq!(result("PUT /reports/a", "7"), "200 PUT /reports/a");
    assert_eq!(result("PUT /reports/a", "6"), "412 fenced");
    assert_eq!(result("PUT /reports/b", "6"), "200 PUT /reports/b");
    // A client cannot bypass fencing by naming another lock or omitting the token.
    assert_eq!(result("PUT /reports/a", "other;6"), "400 token-malformed");
    assert_eq!(gate.send("PUT /reports/a", "", "").summary(), "400 token-missing");
    for path in ["PUT /reports/%61", "PUT //reports/a", "PUT /reports/a/"] {
        assert_eq!(result(path, "6"), "412 fenced", "{path}");
    }
    // The name of the lock is the decoded path.
    assert_eq!(
        result("PUT /reports/b%C3%BCro%201", "reports/büro 1;6"),
        "200 PUT /reports/b%C3%BCro%201"
    );
    // A request to another path that names the same resource is checked against the same fencing
    // token.
    assert_eq!(result("POST /elsewhere", "reports/a;6"), "412 fenced");
    assert_eq!(result("POST /elsewhere", "reports/a;7"), "200 POST /elsewhere");
}

/// A retry with the same idempotency key gets its stored response, even if its fencing token is
/// stale by now.
#[test]
fn a_fenced_write_can_have_a_key_too() {
    let app = App::charging();
    let gate = Gate::with_defaults(&app);
    let result = |key: &str, token: u32| {
        gate.keyed("/report", key, &format!("Fencing-Token: report;{token}\r\n"), "{}").summary()
    };
    assert_eq!(result("a", 1), "201 charge 1");
    assert_eq!(result("b", 2), "201 charge 2");
    assert_eq!(result("a", 1), "201 charge 1, again");
    assert_eq!(result("c", 1), "412 fenced");
    assert_eq!(result("c", 2), "201 charge 3", "a refusal does not use up the key");
}
