//! Nested commands, such as `tenure once` under `tenure lock`: each grant keeps its own environment
//! variables, and a guard uses the right token.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::{Server, TENURE, json, ok, wait_for};
use crate::supervise::{Process, tenure_at};

const LOCK: &str = "TENURE_LOCK TENURE_TOKEN TENURE_ISSUER TENURE_SESSION TENURE_SLOTS \
    TENURE_DEADLINE_MS TENURE_FENCE ETCD_LOCK_KEY ETCD_LOCK_REV CONSUL_LOCK_HELD";

/// Each way to run a command, with `#` for a name, and the variables that it sets.
const KINDS: [(&str, &str); 7] = [
    ("lock # --ttl 1h", LOCK),
    ("elect # --ttl 1h", LOCK),
    ("once # --ttl 1h", "TENURE_KEY TENURE_ONCE_TOKEN TENURE_ONCE_ISSUER TENURE_ONCE_ATTEMPT"),
    (
        "queue work # --visibility 1h",
        "TENURE_QUEUE TENURE_JOB TENURE_JOB_TOKEN TENURE_JOB_ISSUER TENURE_ATTEMPT \
         TENURE_MAX_ATTEMPTS TENURE_GROUP TENURE_TENANT TENURE_JOB_KEY TENURE_JOB_SOCKET",
    ),
    (
        "reserve seats 1 --ttl 1h",
        "TENURE_POOL TENURE_RESERVATION TENURE_QUANTITY TENURE_RESERVATION_TOKEN \
         TENURE_RESERVATION_ISSUER",
    ),
    (
        "service run # --port 80",
        "TENURE_SERVICE TENURE_INSTANCE TENURE_INSTANCE_TOKEN TENURE_INSTANCE_ISSUER",
    ),
    ("config run settings --file #", "TENURE_FILE"),
];

/// Environment variables that only the outer job sets.
const JOB_EXTRAS: &str = "TENURE_HEADER_COLOR TRACEPARENT";

fn at_server(server: &Server, directory: &Path, words: &str) -> Command {
    let mut command = tenure_at(&server.address);
    command
        .args(words.split(' '))
        .current_dir(directory)
        .env("TENURE", TENURE)
        .env_remove("TRACEPARENT");
    command
}

/// Reads the environment variables that describe grants from the saved output of `env`.
fn variables(file: &Path) -> BTreeMap<String, String> {
    let text = fs::read_to_string(file).unwrap();
    let is_of_grant = |name: &str| {
        ["TENURE_", "ETCD_LOCK_", "CONSUL_LOCK_", "TRACEPARENT"]
            .iter()
            .any(|start| name.starts_with(start))
            && !["TENURE_ENDPOINTS", "TENURE_COMMAND_TIMEOUT", "TENURE_CONTEXTS"].contains(&name)
    };
    let pairs =
        text.lines().filter_map(|line| line.split_once('=')).filter(|(name, _)| is_of_grant(name));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The inner commands use another cluster, so that the token issuers differ too.
#[test]
fn a_nested_command_replaces_all_variables_of_its_kind_and_no_others() {
    let servers = [Server::start(&["--unsafe-no-fsync"]), Server::start(&["--unsafe-no-fsync"])];
    for server in &servers {
        ok(&server.address, &["pool", "create", "seats", "1000"]);
        ok(&server.address, &["config", "put", "settings", "1"]);
    }
    let inner_issuer =
        json(&servers[1].address, &["status"])[0]["issuer_id"].as_str().unwrap().to_owned();
    let enqueue = |server: &Server, queue: &str, more: &str| {
        let body = format!(r#"{{"queue":"{queue}","jobs":[{{"payload":"x"{more}}}]}}"#);
        assert_eq!(server.post("/v1/queues:enqueue", body).status, 200);
    };
    for (round, (outer_words, outer_names)) in KINDS.into_iter().enumerate() {
        let directory = tempfile::tempdir().unwrap();
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let extras = format!(
            r#","group":"g","tenant":"t","headers":{{"color":"red"}},"traceparent":"{trace}""#
        );
        let outer_name = format!("outer{round}");
        enqueue(&servers[0], &outer_name, &extras);
        let mut script = format!("env > outer; export TENURE_ENDPOINTS={}\n", servers[1].address);
        for (index, (words, _)) in KINDS.iter().enumerate() {
            let name = format!("inner{round}-{index}");
            enqueue(&servers[1], &name, "");
            let words = words.replace('#', &name);
            script += &format!(
                "\"$TENURE\" {words} -- sh -c 'env > new{index}; mv new{index} {index}' &\n"
            );
        }
        let mut outer =
            at_server(&servers[0], directory.path(), &outer_words.replace('#', &outer_name));
        let process = Process::start(outer.args(["--", "sh", "-c", &(script + "wait")]));
        let file = |index: usize| directory.path().join(index.to_string());
        wait_for("the inner commands", || (0..KINDS.len()).all(|index| file(index).exists()));
        assert!(!process.stderr().contains("unknown variables"), "{}", process.stderr());

        let outer = variables(&directory.path().join("outer"));
        let extras = JOB_EXTRAS.split(' ').filter(|_| outer_words.starts_with("queue"));
        let mut expected: Vec<&str> = outer_names.split(' ').chain(extras).collect();
        expected.sort_unstable();
        assert_eq!(outer.keys().collect::<Vec<_>>(), expected, "{outer_words}");
        for (index, (inner_words, inner_names)) in KINDS.into_iter().enumerate() {
            let (mut inner, pair) =
                (variables(&file(index)), format!("`{inner_words}` under `{outer_words}`"));
            for name in inner_names.split(' ') {
                let value = inner.remove(name).unwrap_or_else(|| panic!("{pair}: no {name}"));
                assert!(!name.ends_with("ISSUER") || value == inner_issuer, "{pair}: {name}");
                assert!(![&outer_name, "g", "t"].contains(&&*value), "{pair}: {name} is {value}");
            }
            let mut kept = if inner_names == outer_names { BTreeMap::new() } else { outer.clone() };
            if inner_words.starts_with("queue") {
                kept.remove("TENURE_FENCE");
            }
            assert_eq!(inner, kept, "{pair}");
        }
    }
}

/// Runs a script under a command, and returns its exit code and standard error.
fn run_under(server: &Server, words: &str, script: &str) -> (Option<i32>, String) {
    let mut process = Process::start(
        at_server(server, server.directory.path(), words).args(["--", "sh", "-c", script]),
    );
    (process.wait(), process.stderr())
}

#[test]
fn a_step_under_a_stale_lock_does_not_pass_the_guard() {
    let server = Server::start(&[]);
    // A newer holder of the lock has written the file. The stale write must be refused, although
    // the token of the nested `tenure once` is even higher.
    let script = r#"echo new | "$TENURE" guard file report --token $((TENURE_TOKEN + 1))
        "$TENURE" put a 1; "$TENURE" put a 2
        "$TENURE" once monday sh -c 'echo stale | "$TENURE" guard file report'"#;
    assert_eq!(run_under(&server, "lock report --ttl 1h", script).0, Some(12));
    assert_eq!(fs::read_to_string(server.directory.path().join("report")).unwrap(), "new\n");
}

#[test]
fn without_a_lock_a_guard_names_the_tokens_that_exist() {
    let server = Server::start(&[]);
    let (code, text) = run_under(&server, "once monday", r#""$TENURE" guard file report --raise"#);
    assert!(
        code == Some(64) && text.contains(r#"with --token "$TENURE_ONCE_TOKEN""#),
        "{code:?}: {text}"
    );
}

#[test]
fn a_guard_uses_the_issuer_that_belongs_to_its_token() {
    let (server, other) = (Server::start(&[]), Server::start(&[]));
    let step = r#"raise() { "$TENURE" guard file --raise "$@" 2> /dev/null; echo $? >&2; }
        raise of-lock --token 1 --issuer $TENURE_ISSUER
        raise of-step --token 1 --issuer $TENURE_ONCE_ISSUER
        for file in of-lock of-step; do raise $file; raise $file --token $TENURE_ONCE_TOKEN; done"#;
    fs::write(server.directory.path().join("step"), step).unwrap();
    // These writes advance the revision, so that the inner command's token is higher than the outer
    // one's.
    let script = format!(
        r#"export TENURE_ENDPOINTS={}; for n in $(seq $TENURE_TOKEN); do "$TENURE" put a $n; done
        "$TENURE" once monday sh step"#,
        other.address
    );
    let (_, codes) = run_under(&server, "lock report --ttl 1h", &script);
    assert!(codes.ends_with("0\n0\n0\n12\n12\n0\n"), "{codes}");
}
