//! Nothing that a user types or saves is ignored or misread, and every hint can be followed.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::common::{Server, TENURE, isolated, json, ok, refused_start, run_to_exit, tenure};
use crate::supervise::tenure_at;

/// The text as Notepad and PowerShell save it.
fn windows_forms(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into_bytes(), utf16]
}

fn save(directory: &Path, name: &str, content: impl AsRef<[u8]>) -> String {
    let file = directory.join(name);
    fs::write(&file, content).unwrap();
    file.display().to_string()
}

/// Runs the commands between backticks in a text, and returns how many there were.
fn follow_hints(server: &Server, text: &str) -> usize {
    let hints: Vec<_> = text.split('`').filter(|part| part.starts_with("tenure ")).collect();
    for hint in &hints {
        let mut shell = Command::new("sh");
        isolated(&mut shell).args(["-c", &hint.replacen("tenure", "\"$0\"", 1), TENURE]);
        let (code, output) = run_to_exit(shell.env("TENURE_ENDPOINTS", &server.address));
        assert_eq!(code, 0, "{hint}: {output}");
    }
    hints.len()
}

#[test]
fn a_setting_and_its_schema_may_be_saved_on_windows() {
    let server = Server::start(&[]);
    let at = &server.address;

    for [setting, schema] in [0, 1].map(|form| {
        ["{\n\"percent\": 25\n}\n", "{\"required\": [\"percent\"]}\n"]
            .map(|text| windows_forms(text)[form].clone())
    }) {
        let directory = server.directory.path();
        ok(at, &["config", "put", "margin", "--file", &save(directory, "margin", setting)]);
        ok(at, &["config", "set-schema", "margin", "--file", &save(directory, "schema", schema)]);

        let version = &json(at, &["config", "get", "margin"])["version"];
        assert_eq!(version["media_type"], "application/json");
        assert_eq!(version["content"], "{\r\n\"percent\": 25\r\n}\r\n");
    }

    let marked = json!({"key": "other", "content": "\u{feff}{}"}).to_string();
    let refusal = tenure(at, &["call", "configs:publish", &marked]);
    assert!(refusal.err.contains("byte order mark"), "{refusal:?}");
}

#[test]
fn a_password_works_as_it_is_typed_wherever_it_was_saved() {
    let server = Server::start(&[]);
    let (at, directory) = (&server.address, server.directory.path());
    let [marked, utf16] = windows_forms("green-lamp-41\n").map(|form| {
        let name = format!("password-{}", form.len());
        save(directory, &name, form)
    });
    let typed = save(directory, "typed", "green-lamp-41");
    ok(at, &["user", "add", "root", "--password-file", &utf16]);
    let with_mark = json!({"name": "old", "password": "\u{feff}green-lamp-41", "roles": ["root"]});
    ok(at, &["call", "users:add", &with_mark.to_string()]);
    ok(at, &["access", "enable"]);

    for user in ["root", "old"] {
        for file in [&marked, &utf16, &typed] {
            ok(at, &["--user", user, "--password-file", file, "put", "note", "text"]);
        }
        let wrong = save(directory, "wrong", "\u{feff}green-lamp-42");
        assert_ne!(tenure(at, &["--user", user, "--password-file", &wrong, "get", "note"]).code, 0);
    }
}

#[test]
fn the_settings_of_a_server_and_a_gate_may_be_saved_on_windows() {
    let directory = tempfile::tempdir().unwrap();
    let commands: [(&[&str], _, _); 2] = [
        (&["serve"], "election-timeout = 3000\n", "did you mean 3000ms?"),
        (&["gate", "http://127.0.0.1:1"], "[[route]]\nmatch = '/a/:id'\n", "write `/a/*`"),
    ];

    for (words, settings, refusal) in commands {
        for form in windows_forms(settings) {
            let file = save(directory.path(), "settings.toml", form);
            let mut command = Command::new(TENURE);
            isolated(&mut command).args(words).args(["--config", &file]);

            let (code, output) = run_to_exit(command.current_dir(directory.path()));
            assert!(code == 64 && output.contains(refusal), "{output}");
        }
    }
}

#[test]
fn a_duration_in_the_wrong_unit_is_refused() {
    let data = tempfile::tempdir().unwrap();
    for (flag, value, refusal) in [
        ("--heartbeat", "100", "did you mean 100ms?"),
        ("--zookeeper-min-session-timeout", "4000", "did you mean 4000ms?"),
        ("--cert-expiry-warning", "30", "did you mean 30d?"),
        ("--election-timeout", "50m", "at most 50s"),
    ] {
        let (_, output) = refused_start(data.path(), &[flag, value]);
        assert!(output.contains(refusal), "{output}");
    }

    for line in ["queue put q x --key k --key-retention 90", "once k --retention 90 true"] {
        let refused = tenure("127.0.0.1:1", &Vec::from_iter(line.split(' ')));
        assert!(refused.code == 64 && refused.err.contains("mean 90d?"), "{refused:?}");
    }
    for line in ["queue configure q --visibility 30000", "once k --ttl 30000 true"] {
        let refused = tenure("127.0.0.1:1", &Vec::from_iter(line.split(' ')));
        assert!(refused.code == 64 && refused.err.contains("mean 30000ms?"), "{refused:?}");
    }
}

#[test]
fn a_path_that_no_shell_has_expanded_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    save(directory.path(), "tenure.toml", "data-dir = '~/tenure'");
    let refusal = |line: &str| {
        let mut command = Command::new(TENURE);
        isolated(&mut command).args(line.split(' ')).current_dir(directory.path());
        let (code, output) = run_to_exit(&mut command);
        assert!(code == 64 && output.contains("only a shell expands"), "{line}: {output}");
        output
    };

    for line in [
        "serve --config tenure.toml",
        "etcd --data-dir=~/etcd",
        "gate http://127.0.0.1:1 --data-dir=~/gate",
        "backup run ~/backups",
        "backup save ~/backup",
        "backup verify ~/backups",
        "serve --data-dir $HOME/tenure",
        "certs client me --out=~",
    ] {
        assert!(!refusal(line).contains("exists"), "{line}");
    }

    fs::create_dir_all(directory.path().join("~/tenure")).unwrap();
    assert!(refusal("serve --config tenure.toml").contains("./~/tenure' exists"));
}

#[test]
fn a_gate_with_endpoints_refuses_a_directory_of_its_own() {
    let directory = tempfile::tempdir().unwrap();
    let mut gate = tenure_at("127.0.0.1:9");
    gate.args(["gate", "http://127.0.0.1:1", "--listen", "127.0.0.1:0", "--service", "shop"]);

    let (code, output) = run_to_exit(gate.arg("--data-dir").arg(directory.path()));

    assert!(code == 64 && output.contains("its keys are at 127.0.0.1:9"), "{output}");
}

#[test]
fn empty_content_is_only_published_on_purpose() {
    let server = Server::start(&[]);
    let at = &server.address;
    let blank = save(server.directory.path(), "blank", "\u{feff}\r\n");
    ok(at, &["config", "put", "motd", "hello"]);

    for words in
        [&["put", "motd", ""][..], &["put", "motd", "--file", &blank], &["put", "motd", "-"]]
    {
        let refused = tenure(at, &[&["config"], words].concat());
        assert!(refused.code == 64 && refused.err.contains("--allow-empty"), "{refused:?}");
    }
    assert_eq!(tenure(at, &["config", "set-schema", "motd", "--file", &blank]).code, 64);

    ok(at, &["config", "put", "motd", "", "--allow-empty"]);
    assert_eq!(ok(at, &["config", "get", "motd"]).trim(), "");
}

#[test]
fn a_schedule_loses_no_setting_by_accident() {
    let server = Server::start(&[]);
    let put = |rest: &[&str]| {
        tenure(
            &server.address,
            &[&["schedule", "put", "nightly", "@yearly", "reports"], rest].concat(),
        )
    };
    let options =
        "--zone Asia/Tokyo, --max-late 60000ms, --no-overlap, --priority -2, --header a=b";
    let all: Vec<_> =
        ["full"].into_iter().chain(options.split([' ', ','])).filter(|it| !it.is_empty()).collect();
    assert_eq!(put(&all).code, 0);

    let refused = put(&[]);
    assert_eq!(refused.code, 10);
    assert!(refused.err.contains(&format!("the payload `full`, {options}")), "{refused:?}");

    assert_eq!(put(&all).code, 0);
    assert_eq!(put(&["--replace"]).code, 0);
    assert_eq!(put(&[]).code, 0);
}

#[test]
fn an_unknown_namespace_is_never_taken_for_a_missing_object() {
    let server = Server::start(&[]);
    for line in ["counter get c", "queue delete q", "job delete 5-0", "schedule get s", "get k"] {
        let words: Vec<_> = ["-n", "shpo"].into_iter().chain(line.split(' ')).collect();
        let refused = tenure(&server.address, &words);
        assert!(
            refused.code != 0 && refused.err.contains("unknown namespace"),
            "{line}: {refused:?}"
        );
    }
}

#[test]
fn an_instance_has_no_port_or_scheme_in_its_address() {
    let server = Server::start(&[]);
    let register = |address: &str| {
        let instance = json!({"service": "web", "instance": address, "address": address, "port": 80, "check": {"ttl_ms": 60_000}});
        tenure(&server.address, &["call", "services:register", &instance.to_string()])
    };

    for address in ["10.0.0.7:80", "web:80", "[fd00::7]:80", "http://web", "http://[fd00::7]"] {
        assert!(register(address).err.contains("give the port separately"), "{address}");
    }
    for address in ["10.0.0.7", "web", "fd00::7"] {
        let registered = register(address);
        assert_eq!(registered.code, 0, "{registered:?}");
    }
}

#[test]
fn hints_work_in_a_namespace_for_names_that_begin_with_a_dash() {
    let server = Server::start(&[]);
    ok(&server.address, &["namespace", "create", "shop"]);
    let in_shop = |line: &str| {
        let words: Vec<_> = ["-n", "shop"].into_iter().chain(line.split(' ')).collect();
        tenure(&server.address, &words)
    };
    for line in ["put -- -key one", "config put -- -app one"] {
        assert_eq!(in_shop(line).code, 0, "{line}");
    }

    for line in [
        "put --if-absent -- -key two",
        "config put --if-absent -- -app two",
        "config rollback -- -app",
        "reserve -- -seats 1",
        "reserve -- -seats 101",
    ] {
        let refused = in_shop(line);
        assert!(
            follow_hints(&server, &refused.err) > 0 || line.ends_with("101"),
            "{line}: {refused:?}"
        );
    }
    assert_eq!(in_shop("pool get -- -seats").code, 0);
}
