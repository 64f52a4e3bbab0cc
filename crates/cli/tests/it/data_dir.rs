//! Where a server and a gate keep their data without `--data-dir`.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::{Server, TENURE, free_address, ok, run_to_exit, wait_for};

/// A command of a user with this home directory, in its subdirectory `place`.
fn command_in(home: &Path, place: &str, words: &[&str]) -> Command {
    let place = home.join(place);
    fs::create_dir_all(&place).unwrap();

    let mut command = Command::new(TENURE);
    command.args(words).current_dir(place).env("HOME", home).env("XDG_DATA_HOME", "");
    command.env("XDG_STATE_HOME", "");
    command
}

fn serve_in(home: &Path, place: &str, flags: &[&str]) -> Server {
    let address = free_address();
    let mut command = command_in(home, place, &["serve", "--listen", &address]);
    let mut server =
        Server::spawn_command(command.args(flags), tempfile::tempdir().unwrap(), &address);
    server.await_ready();
    server
}

#[test]
fn a_server_finds_its_data_from_any_working_directory() {
    let home = tempfile::tempdir().unwrap();
    let mut first = serve_in(home.path(), "here", &[]);
    ok(&first.address, &["put", "k", "v"]);
    first.stop();

    let second = serve_in(home.path(), "there", &[]);
    let for_tests = serve_in(home.path(), "there", &["--dev"]);

    assert_eq!(ok(&second.address, &["get", "k"]), "v");
    assert_eq!(ok(&for_tests.address, &["get", "--prefix", "k"]), "");
    assert!(home.path().join(".local/share/tenure/server/identity").exists());
}

#[test]
fn data_in_the_old_default_stops_the_start_and_the_hint_uses_it() {
    let home = tempfile::tempdir().unwrap();
    let mut old = serve_in(home.path(), "here", &["--data-dir", "tenure-data"]);
    ok(&old.address, &["put", "k", "v"]);
    old.stop();

    let (code, error) = run_to_exit(&mut command_in(home.path(), "here", &["serve"]));
    assert!(code == 64 && !home.path().join(".local/share").exists(), "{error}");

    let hinted: Vec<&str> = error.split('`').nth(1).unwrap().split(' ').collect();
    assert_eq!(ok(&serve_in(home.path(), "there", &hinted).address, &["get", "k"]), "v");
}

#[test]
fn a_gate_does_not_leave_its_old_default_behind() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir_all(home.path().join("here/tenure-gate")).unwrap();
    let words = ["gate", "http://127.0.0.1:1", "--listen", "127.0.0.1:0"];

    let (code, error) = run_to_exit(&mut command_in(home.path(), "here", &words));

    assert!(code == 64 && error.contains("here/tenure-gate` to use it"), "{error}");
}

#[test]
fn a_variable_that_only_one_terminal_has_starts_no_empty_server() {
    let home = tempfile::tempdir().unwrap();
    serve_in(home.path(), "here", &[]).stop();

    let mut command = command_in(home.path(), "here", &["serve"]);
    let (code, error) = run_to_exit(command.env("XDG_DATA_HOME", home.path().join("other")));

    assert!(code == 64 && error.contains(".local/share/tenure/server` to use it"), "{error}");
}

#[test]
fn a_server_whose_volume_is_gone_starts_empty_only_with_the_flag_of_its_hint() {
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("volume/data");
    let notes = home.path().join(".local/state/tenure/served");
    let lose_data = |flags: &[&str]| {
        let noted = || fs::read_dir(&notes).ok()?.find_map(|it| fs::read(it.ok()?.path()).ok());
        let before = noted();
        let mut server =
            serve_in(home.path(), "here", &[&["--data-dir", "../volume/data"], flags].concat());
        wait_for("the path is noted", || noted().is_some_and(|note| Some(note) != before));
        server.stop();
        fs::remove_dir_all(&data).unwrap();
    };
    let refusal = |flags: &[&str]| {
        let words = [&["serve", "--data-dir", "../volume/data/"], flags].concat();
        let (code, error) = run_to_exit(&mut command_in(home.path(), "here", &words));
        assert!(code == 10 && !data.exists(), "{error}");
        error
    };

    lose_data(&[]);
    let error = refusal(&[]);
    let flag: Vec<&str> = error.split('`').nth(3).unwrap().split(' ').collect();

    lose_data(&flag);
    assert_ne!(refusal(&flag), error);
}

#[test]
fn a_settings_file_that_may_miss_the_data_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("tenure.toml");
    let config = ["--config", file.to_str().unwrap()];
    let serve = [&["serve"], &config[..]].concat();

    for (text, named) in [("\u{feff} \r\n", "/tenure.toml"), ("data-dir = 'data'", "/there/data")] {
        fs::write(&file, text).unwrap();
        let (code, error) = run_to_exit(&mut command_in(home.path(), "there", &serve));
        assert!(
            code == 64 && error.contains(&format!("{}{named}", home.path().display())),
            "{error}"
        );
    }

    serve_in(home.path(), "here", &[&config[..], &["--data-dir", "data"]].concat()).stop();
    serve_in(home.path(), "here", &config).stop();
}
