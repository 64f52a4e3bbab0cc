//! Under `tenure lock` and `tenure elect`, a former holder's commands start nothing.

use std::process::Command;

use crate::common::{CommandOutput, Server, TENURE, isolated, json, ok, run};

/// Commands that start something. In this order, each succeeds while the lock is held.
const FENCED: [&str; 16] = [
    "put k v",
    "del k",
    "counter add c",
    "counter set c 5",
    "counter delete c",
    "sequence next s",
    "config put settings 2",
    "config rollback settings 1",
    "config delete settings",
    "queue put q x",
    "queue put q x --merge-key m --keep-first",
    "pool take p 1",
    "reserve p 1",
    "reserve p 1 true",
    r#"call counters:add {"name":"c","delta":1}"#,
    r#"call txn:run {"then":[{"put":{"key":"k"}}]}"#,
];

const UNFENCED: [&str; 6] = [
    "queue put q x --key invoice-1",
    "pool take p 1 --key ada",
    "pool return p 1 --key ada",
    "reserve p 1 --key bob true",
    "once report true",
    "put k v --no-fence",
];

fn shop() -> Server {
    let server = Server::start(&["--unsafe-no-fsync"]);
    ok(&server.address, &["pool", "create", "p", "100"]);
    ok(&server.address, &["config", "put", "settings", "1"]);
    server
}

/// The fence that a daemon has inherited from a command that has ended.
fn fence_after(server: &Server, words: &[&str]) -> String {
    ok(&server.address, &[words, &["--", "sh", "-c", "printf %s \"$TENURE_FENCE\""]].concat())
}

fn run_with(server: &Server, fence: &str, words: &str) -> CommandOutput {
    let mut command = Command::new(TENURE);
    isolated(&mut command).args(words.split(' ')).env("TENURE_FENCE", fence);
    command.env("TENURE_ENDPOINTS", &server.address).env("TENURE_COMMAND_TIMEOUT", "60s");
    let output = run(&mut command, "");

    let text = |bytes| String::from_utf8(bytes).unwrap();
    CommandOutput {
        code: output.status.code().unwrap(),
        out: text(output.stdout),
        err: text(output.stderr),
    }
}

#[test]
fn a_holders_commands_work() {
    let server = shop();

    for words in FENCED {
        let command: Vec<_> =
            ["lock", "l", "--", TENURE].into_iter().chain(words.split(' ')).collect();
        ok(&server.address, &command);
    }
}

#[test]
fn a_former_holder_starts_nothing_and_learns_the_opt_out() {
    let server = shop();

    for holder in [["lock", "l"], ["elect", "l"]] {
        let fence = fence_after(&server, &holder);
        for words in FENCED {
            let refused = run_with(&server, &fence, words);
            let names_opt_out = refused.err.contains("--no-fence");
            assert!([12, 13].contains(&refused.code) && names_opt_out, "{words}: {refused:?}");
        }
    }

    assert_eq!(json(&server.address, &["pool", "get", "p"])["pool"]["available"], "100");
    assert_eq!(ok(&server.address, &["config", "get", "settings"]).trim(), "1");
}

#[test]
fn keyed_calls_and_the_opt_out_work_after_the_loss() {
    let server = shop();
    let fence = fence_after(&server, &["lock", "l"]);

    for words in UNFENCED {
        let output = run_with(&server, &fence, words);
        assert_eq!(output.code, 0, "{words}: {output:?}");
    }
}

#[test]
fn a_lock_fences_only_its_own_cluster_and_namespace() {
    let (server, other) = (shop(), shop());
    ok(&server.address, &["namespace", "create", "team"]);

    let fence = fence_after(&server, &["lock", "l"]);

    assert_eq!(run_with(&other, &fence, "put k v").code, 0);
    assert_eq!(run_with(&server, &fence, "put k v --namespace team").code, 0);
}

#[test]
fn an_inner_lock_keeps_the_fence_of_the_outer_one() {
    let server = shop();
    let fence = fence_after(&server, &["lock", "outer"]);

    let refused = run_with(&server, &fence, &format!("lock inner -- {TENURE} put k v"));
    let opted_out =
        run_with(&server, &fence, &format!("lock inner --no-fence -- {TENURE} put k v"));

    assert!(refused.code != 0 && refused.err.contains("`outer`"), "{refused:?}");
    assert_eq!(opted_out.code, 0, "{opted_out:?}");
}

#[test]
fn a_fenced_calls_retry_gets_its_first_reply_after_the_loss() {
    let server = shop();
    let post = |path, body: &serde_json::Value| -> serde_json::Value {
        serde_json::from_str(&server.post(path, body.to_string()).body).unwrap()
    };
    let lock = post("/v1/locks:acquire", &serde_json::json!({"name": "l", "ttl_ms": 600_000}));
    let locks = serde_json::json!([{"name": "l", "token": lock["token"]}]);
    let add = serde_json::json!({"name": "c", "delta": 1, "require_locks": locks});
    let mut with_id = add.clone();
    with_id["request"] = serde_json::json!({"uuid": "00112233445566778899aabbccddeeff"});
    let first = post("/v1/counters:add", &with_id);

    ok(&server.address, &["session", "end", lock["session"].as_str().unwrap()]);

    assert_eq!(post("/v1/counters:add", &with_id)["header"]["replayed"], true, "{first}");
    assert_eq!(post("/v1/counters:add", &add)["code"], "FENCED");
    let inside = serde_json::json!({"then": [{"counter_add": add}]});
    assert_eq!(post("/v1/txn:run", &inside)["code"], "FENCED");
}
