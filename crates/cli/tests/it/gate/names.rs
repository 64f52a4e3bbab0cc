//! The name of a gate's service, under which it finds its keys.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use super::{App, Gate};
use crate::common::{Server, TENURE, free_address, isolated, ok, run_to_exit};

const UUID: &str = "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60";

/// Stops the gate, and points its flags at another application.
fn move_to(gate: &mut Gate, app: &App) {
    gate.kill();
    let url = gate.flags.iter_mut().find(|flag| flag.starts_with("http://")).unwrap();
    *url = format!("http://{}", app.address);
}

/// The error of a gate that must not start, on one line.
fn refusal(gate: &mut Command) -> String {
    let (code, said) = run_to_exit(gate);
    assert_eq!(code, 64, "{said}");
    Vec::from_iter(said.split_whitespace()).join(" ")
}

#[test]
fn a_gate_keeps_its_keys_when_the_application_moves() {
    let (blue, green) = (App::charging(), App::charging());
    let mut gate = Gate::with_defaults(&blue);
    assert_eq!(gate.post("/pay", UUID, "{}"), "201 charge 1");

    move_to(&mut gate, &green);
    gate.start_again();

    assert_eq!(gate.post("/pay", UUID, "{}"), "201 charge 1, again");
    gate.kill();
    let said = refusal(Command::new(TENURE).args(&gate.flags).args(["--service", "other"]));
    assert!(said.contains(&format!("keys of the service `{}`", blue.address)), "{said}");
}

/// The directory of release 0.1.0 has no name.
#[test]
fn a_directory_without_a_name_keeps_that_of_its_records() {
    let (blue, green) = (App::charging(), App::charging());
    let mut gate = Gate::with_defaults(&blue);
    gate.post("/pay", UUID, "{}");
    let name = gate.directory.path().join("data/service");

    gate.kill();
    fs::remove_file(&name).unwrap();
    gate.start_again();
    assert_eq!(gate.post("/pay", UUID, "{}"), "201 charge 1, again");

    move_to(&mut gate, &green);
    fs::remove_file(&name).unwrap();
    for flags in [&[][..], &["--service", "shop"]] {
        let said = refusal(Command::new(TENURE).args(&gate.flags).args(flags));
        assert!(said.contains(&format!("`--service {}`", blue.address)), "{said}");
    }

    gate.flags.extend(["--service".to_owned(), blue.address.clone()]);
    gate.start_again();
    assert_eq!(gate.post("/pay", UUID, "{}"), "201 charge 1, again");
}

#[test]
fn a_gate_on_a_shared_cluster_needs_a_name() {
    let server = Server::start(&[]);
    let words =
        ["gate", "http://127.0.0.1:1", "--listen=127.0.0.1:0", "--endpoints", &server.address];

    let said = refusal(Command::new(TENURE).args(words));

    assert!(said.contains("`--service 127.0.0.1:1` keeps its keys"), "{said}");
}

#[test]
fn a_second_gate_of_a_service_does_not_start_with_records_of_its_own() {
    let app = App::charging();
    let upstream = format!("http://{}", app.address);
    let mut first = Gate::start(&upstream, "", &["--service", "shop"]);
    first.post("/pay", UUID, "{}");

    // A context makes the first gate's member the usual server, as port 2379 would.
    let directory = tempfile::tempdir().unwrap();
    let command = |words: &[&str]| {
        let mut command = Command::new(TENURE);
        command.env("TENURE_CONTEXTS", directory.path().join("contexts.toml"));
        command.envs([("HOME", directory.path()), ("XDG_DATA_HOME", directory.path())]);
        isolated(&mut command).args(words);
        command
    };
    for words in [
        &["context", "put", "here", "--endpoints", first.records()][..],
        &["context", "use", "here"],
    ] {
        assert!(command(words).status().unwrap().success());
    }
    let second = |flags: &[&str]| refusal(command(&["gate", "--listen=127.0.0.1:0"]).args(flags));

    let hint = format!("`--endpoints {} --service shop`", first.records());
    for flags in [
        &[&*upstream][..],
        &[&upstream, "--service", "store"],
        &[&upstream, "--records-listen=127.0.0.1:0"],
        &[&upstream.replace("127.0.0.1", "localhost")],
    ] {
        let said = second(flags);
        assert!(said.contains(&hint), "{said}");
    }
    let shared = Gate::start(&upstream, "", &["--endpoints", first.records(), "--service", "shop"]);
    assert_eq!(shared.post("/pay", UUID, "{}"), "201 charge 1, again");
    assert!(ok(first.records(), &["gate", "list", "--all"]).contains(UUID));

    first.kill();
    let said = second(&[&upstream, "--service", "shop", "--command-timeout=1s"]);
    assert!(said.contains("--endpoints") && said.contains("--data-dir"), "{said}");
}

/// Runs a gate until it refuses to start, and returns its error and the flag that accepts it.
fn refused_change(gate: &Gate) -> (String, [String; 2]) {
    let said = refusal(Command::new(TENURE).args(&gate.flags));
    let id = said.split("--accept-change ").nth(1).unwrap()[..8].to_owned();
    (said, ["--accept-change".to_owned(), id])
}

fn change_settings(gate: &mut Gate, settings: &str) {
    gate.kill();
    fs::write(gate.directory.path().join("gate.toml"), settings).unwrap();
}

#[test]
fn a_gate_refuses_each_change_of_its_scopes_until_that_one_is_accepted() {
    const CALLER: &str = "caller = 'header:X-User'";
    let app = App::charging();
    let mut gate = Gate::with(&app, "# nothing");
    gate.post("/pay", UUID, "{}");

    // The last change is like the first, but the flag of that one no longer counts.
    for (settings, name) in
        [(CALLER, "`caller`"), ("", "`caller`"), (CALLER, "`caller`"), ("", "`caller`")]
            .into_iter()
            .chain([("scope_headers = ['X-Shop']", "`scope_headers`")])
    {
        change_settings(&mut gate, settings);
        let (said, flag) = refused_change(&gate);
        assert!(said.contains(name) && said.contains("`POST /pay`"), "{said}");

        gate.flags.extend(flag);
        gate.start_again();
        gate.kill();
        gate.start_again();
    }
}

#[test]
fn a_gate_takes_no_connection_while_it_may_still_refuse_to_start() {
    let (silent_cluster, address) = (TcpListener::bind("127.0.0.1:0").unwrap(), free_address());
    let mut gate = isolated(&mut Command::new(TENURE))
        .args(["gate", "http://127.0.0.1:1", "--service=shop", "--command-timeout=10m"])
        .args(["--listen", &address, "--endpoints"])
        .arg(format!("http://{}", silent_cluster.local_addr().unwrap()))
        .spawn()
        .unwrap();

    let _first_read = silent_cluster.accept().unwrap();
    let connection = TcpStream::connect(&address);
    gate.kill().unwrap();
    gate.wait().unwrap();

    assert!(connection.is_err());
}

#[test]
fn every_setting_that_decides_a_scope_is_compared() {
    let app = App::charging();
    let mut gate = Gate::with(&app, "# nothing");
    gate.keyed("/classes/42/sign-in", UUID, "Authorization: Bearer ada\r\n", "{}");

    for (settings, change) in [
        ("[[route]]\nmatch = 'POST /classes/*'\nignore_key = false", "a login is now stored"),
        ("required = true", "a login is now stored"),
        ("profile = 'webhook'\nkey = '/id'", "`profile`"),
        ("ignore_fields = ['/sent_at']", "`ignore_fields`"),
    ] {
        change_settings(&mut gate, settings);
        let (said, _) = refused_change(&gate);
        assert!(said.contains(change), "{said}");
    }

    change_settings(&mut gate, "[[route]]\nmatch = 'POST /classes/*'\nignore_key = true");
    gate.start_again();
}

#[test]
fn a_refusal_names_every_change_that_its_flag_would_accept() {
    let app = App::charging();
    let mut gate = Gate::with(&app, "# nothing");
    gate.post("/a", UUID, "{}");
    gate.post("/b", UUID, "{}");

    let routes = [("/a", "caller = 'header:X-User'"), ("/b", "scope_headers = ['X-Shop']")];
    let routes = routes.map(|(path, setting)| format!("[[route]]\nmatch = '{path}'\n{setting}\n"));
    change_settings(&mut gate, &routes.concat());

    let (said, _) = refused_change(&gate);
    assert!(said.contains("`POST /a`") && said.contains("`POST /b`"), "{said}");
}

#[test]
fn a_change_for_routes_without_keys_needs_no_flag() {
    let app = App::charging();
    let mut gate = Gate::with(&app, "# nothing");
    gate.post("/pay", UUID, "{}");

    change_settings(&mut gate, "[[route]]\nmatch = 'POST /refund'\ncaller = 'header:X-User'");
    gate.start_again();

    assert_eq!(gate.post("/pay", UUID, "{}"), "201 charge 1, again");
}

#[test]
fn a_new_name_on_a_shared_cluster_is_refused_while_the_address_has_keys() {
    let (server, app) = (Server::start(&[]), App::charging());
    let upstream = format!("http://{}", app.address);
    let start = |service| {
        Gate::start(&upstream, "", &["--endpoints", &server.address, "--service", service])
    };
    let mut gate = start(&app.address);
    gate.post("/pay", UUID, "{}");

    gate.kill();
    *gate.flags.last_mut().unwrap() = "shop".to_owned();
    let (said, flag) = refused_change(&gate);
    assert!(said.contains(&format!("`--service {}`", app.address)), "{said}");

    gate.flags.extend(flag);
    gate.start_again();

    // Another application on the same cluster is not concerned.
    Gate::start("http://127.0.0.1:1", "", &["--endpoints", &server.address, "--service", "mail"]);
}
