//! The commands with which an operator repairs what a restore has lost.

use crate::backup::{backup_of, restored};
use crate::common::{Server, json, ok, tenure, tenure_with_input, wait_for};

fn state_of(server: &Server, key: &str) -> String {
    let reply = json(&server.address, &["job", "get", "--queue", "q", "--key", key]);
    reply["job"]["state"].as_str().unwrap().to_owned()
}

#[test]
fn marked_keys_do_not_run_again_and_a_list_may_come_from_any_editor() {
    let old = Server::start(&[]);
    for key in ["finished", "further"] {
        ok(&old.address, &["queue", "put", "q", "lamp", "--key", key]);
    }
    let new = restored(&backup_of(&old), &["--replace"]);
    let at = &new.address;

    let lost: String = (0..250).map(|number| format!("lost-{number}\r\n")).collect();
    let list = format!("\u{feff}finished \r\n\r\n\u{feff}{lost}");
    let marked = tenure_with_input(at, &["backup", "mark-done", "--queue", "q", "-"], &list);
    assert!(marked.out.contains("1 unfinished, 250 new"), "{}{}", marked.out, marked.err);

    let partly =
        tenure(at, &["backup", "mark-done", "--queue", "q", "--partly", "further", "gone"]);
    assert!(partly.code == 19 && partly.err.contains("jobs: gone"), "{}", partly.err);
    ok(at, &["queue", "put", "q", "lamp", "--key", "gone", "--repair"]);
    assert_eq!(tenure(at, &["backup", "mark-done", r#"{"cart": 7}"#]).code, 64);
    ok(at, &["once", "payout", "--mark-done", "--repair"]);
    ok(at, &["backup", "resume"]);

    assert!(ok(at, &["queue", "put", "q", "desk", "--key", "lost-0"]).contains("duplicate"));
    let states = ["finished", "further", "gone"].map(|key| state_of(&new, key));
    assert_eq!(states, ["done", "ready", "ready"]);
    assert_eq!(ok(at, &["once", "payout", "--quiet", "echo", "paid"]), "");
}

#[test]
fn a_job_that_cannot_be_deleted_stops_no_other_of_the_list() {
    let old = Server::start(&[]);
    let ids = tenure_with_input(&old.address, &["queue", "put", "q", "--lines"], "a\nb\nc\n").out;
    let new = restored(&backup_of(&old), &["--replace"]);

    let list = format!("999-0\n{ids}");
    let deleted = tenure_with_input(&new.address, &["job", "delete", "-", "--force"], &list);

    assert!(deleted.code == 19 && deleted.err.contains("999-0"), "{}", deleted.err);
    assert_eq!(deleted.out.trim(), "deleted 3 of 4");
}

#[test]
fn ticks_of_the_lost_period_are_listed_during_the_hold_and_run_only_by_force() {
    let old = Server::start(&[]);
    ok(&old.address, &["schedule", "put", "bills", "@every 1s", "q"]);
    let file = backup_of(&old);
    let schedule = |server: &Server| json(&server.address, &["schedule", "get", "bills"]);
    let enqueued = schedule(&old)["schedule"]["enqueued"].clone();
    wait_for("a lost tick", || schedule(&old)["schedule"]["enqueued"] != enqueued);

    let new = restored(&file, &["--replace"]);
    wait_for("the list", || schedule(&new)["schedule"]["missed"][0]["may_have_run"] == true);

    // The next tick of an interval would dismiss the list.
    ok(&new.address, &["schedule", "pause", "bills"]);
    ok(&new.address, &["backup", "resume"]);
    let shown = ok(&new.address, &["schedule", "get", "bills"]);
    let hint = shown.lines().find_map(|line| line.split_once("schedule run ")).unwrap().1;
    let run: Vec<&str> = ["schedule", "run"].into_iter().chain(hint.split(' ')).collect();

    let unforced = tenure(&new.address, &run[..run.len() - 1]);
    assert!(unforced.err.contains("add --force"), "{}", unforced.err);
    ok(&new.address, &run);
}

#[test]
fn a_clone_is_read_at_once_and_works_only_after_the_hint_of_its_refusal() {
    let old = Server::start(&[]);
    ok(&old.address, &["queue", "put", "q", "lamp", "--key", "k"]);
    let clone = restored(&backup_of(&old), &["--clone"]);
    assert_eq!(state_of(&clone, "k"), "ready");

    let refused = tenure(&clone.address, &["backup", "resume"]);
    assert!(refused.err.contains("jobs: 1") && refused.err.contains("--force"), "{}", refused.err);

    ok(&clone.address, &["backup", "resume", "--force"]);
    assert_eq!(ok(&clone.address, &["once", "k", "echo", "ran"]), "ran\n");
}
