//! The data directory, the backups and the exit codes of each release, which `tests/frozen` keeps,
//! still work. `FREEZE=1` writes the files of this release if they are missing, and never changes
//! any. docs/reference/stability.md says what to do if a test fails.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde_json::Value;

use crate::common::{Server, json, ok, refused_start, tenure, wait_for};
use crate::continuous::Uploader;

const FLAGS: &[&str] = &["--name=n0", "--bcrypt-cost=4"];
const NOWHERE: &str = "127.0.0.1:1";

/// The file with this name, for each release.
fn frozen(name: &str, write: impl FnOnce(&Path)) -> Vec<PathBuf> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen");
    let own = releases.join(env!("CARGO_PKG_VERSION")).join(name);
    if !own.exists() && std::env::var_os("FREEZE").is_some() {
        fs::create_dir_all(own.parent().unwrap()).unwrap();
        write(&own);
    }
    let directories = fs::read_dir(releases).unwrap().map(|release| release.unwrap().path());
    directories.filter(|path| !path.ends_with("format-0")).map(|path| path.join(name)).collect()
}

fn unpack(archive: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(archive).unwrap()));
    archive.unpack(directory.path()).unwrap();
    directory
}

/// Checks that `now` still has every line that a release has in its file with this name.
pub(crate) fn check_lines(name: &str, now: &str) {
    for file in frozen(name, |file| fs::write(file, now).unwrap()) {
        let then = fs::read_to_string(&file).unwrap();
        let changed =
            Vec::from_iter(then.lines().filter(|old| !now.lines().any(|new| new == *old)));
        assert!(
            changed.is_empty() && !then.is_empty(),
            "{}: {changed:#?} have changed",
            file.display()
        );
    }
}

/// The lines of the first release's file with this name.
pub(crate) fn frozen_lines(name: &str) -> Vec<String> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen/0.1.0").join(name);
    fs::read_to_string(file).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn frozen_exit_codes_are_unchanged() {
    let constants =
        include_str!("../../src/error.rs").lines().filter_map(|line| line.split_once(" const "));
    let codes =
        constants.filter_map(|(_, constant)| constant.strip_suffix(';')?.split_once(": u8 = "));
    let codes = codes.map(|(name, code)| format!("{code} {name}\n"));
    // A unit test of `error.rs` checks the command line against this table.
    let errors = include_str!("../../../../tests/clients/errors.txt")
        .lines()
        .filter(|line| !line.starts_with('#'));
    let errors = errors.map(|row| Vec::from_iter(row.split_whitespace()).join(" ") + "\n");
    check_lines("exit-codes.txt", &String::from_iter(codes.chain(errors)));
}

#[test]
fn frozen_directories_start_and_frozen_backups_restore() {
    for file in frozen("files.tar.gz", write_files) {
        let directory = unpack(&file);
        let path = |name: &str| directory.path().join(name).display().to_string();
        // This replays the backup, and compares the result with the checksums of that release.
        ok(NOWHERE, &["backup", "verify", &path("backup"), "--key-file", &path("key")]);
        let restore = |source: &[&str], target| {
            ok(
                NOWHERE,
                &[&["restore"], source, &["--data-dir", &path(target), "--name=n0", "--replace"]]
                    .concat(),
            )
        };
        restore(&[&path("backup"), "--key-file", &path("key")], "from-backup");
        restore(&[&path("saved")], "from-saved");
        for data in ["data", "from-backup", "from-saved"] {
            check_contents(&Server::start_in(
                tempfile::tempdir().unwrap(),
                path(data).into(),
                FLAGS,
            ));
        }
    }
}

fn unpack_frozen(release: &str) -> tempfile::TempDir {
    let frozen = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen");
    unpack(&frozen.join(release).join("files.tar.gz"))
}

#[test]
fn a_directory_of_the_first_release_asks_to_finish_the_upgrade() {
    let directory = unpack_frozen("0.1.0");
    let data = directory.path().join("data");
    let server = Server::start_in(directory, data, FLAGS);
    let status = || tenure(&server.address, &["status"]).out;
    wait_for("the hint", || status().contains("`tenure upgrade finish`"));
    assert!(status().contains("cluster version 1"), "{}", status());

    ok(&server.address, &["upgrade", "finish"]);

    assert!(
        status().contains("cluster version 3") && !status().contains("upgrade"),
        "{}",
        status()
    );
    check_contents(&server);
}

#[test]
fn a_backup_file_of_format_0_restores() {
    let directory = unpack_frozen("format-0");
    let [saved, data] = ["saved", "restored"].map(|name| directory.path().join(name));

    let target = format!("--data-dir={}", data.display());
    ok(NOWHERE, &["restore", saved.to_str().unwrap(), &target, "--name=n0", "--replace"]);

    let mut server = Server::start_in(directory, data, FLAGS);
    check_contents(&server);
    server.stop();
    server.start_again(FLAGS);
    check_contents(&server);
}

#[test]
fn a_directory_or_a_continuous_backup_of_format_0_is_refused_with_the_way_out() {
    let directory = unpack_frozen("format-0");
    let path = |name: &str| directory.path().join(name).display().to_string();
    let data = directory.path().join("data");
    let contents = || {
        let files = fs::read_dir(&data).unwrap().map(|file| file.unwrap().path());
        let stored = files.filter(|file| file.to_string_lossy().contains("-000"));
        BTreeMap::from_iter(stored.map(|file| (file.clone(), fs::read(file).unwrap())))
    };
    let before = contents();

    let (backup, key, target) = (path("backup"), path("key"), path("restored"));
    let restore =
        ["restore", &backup, "--key-file", &key, "--data-dir", &target, "--name=n0", "--replace"];
    for said in [refused_start(&data, FLAGS).1, tenure(NOWHERE, &restore).err] {
        let said = Vec::from_iter(said.split_whitespace()).join(" ");
        assert!(said.contains("before release 0.1.0") && said.contains("backup save"), "{said}");
    }
    assert!(contents() == before && !before.is_empty());
}

/// The fingerprint of a command is part of its effect key.
#[test]
fn the_frozen_fingerprint_of_a_command_is_unchanged() {
    let server = Server::start(&[]);
    ok(&server.address, &["once", "order-7", "--", "echo", "two words", "", "zoë"]);
    let found = server.post("/v1/idempotency:get", r#"{"key": "order-7"}"#).body;
    let fingerprint = &serde_json::from_str::<Value>(&found).unwrap()["record"]["fingerprint"];
    assert!(fingerprint.is_object(), "{found}");
    check_lines("command.txt", &format!("{fingerprint}\n"));
}

/// Checks what does not depend on the time that has passed.
fn check_contents(server: &Server) {
    for part in ["snapshot", "log"] {
        for (command, expected) in
            [("get", "kept"), ("counter get", "7"), ("config get", "kept"), ("queue jobs", "ready")]
        {
            let found =
                ok(&server.address, &[&Vec::from_iter(command.split(' '))[..], &[part]].concat());
            assert!(found.contains(expected), "{command} {part}: {found}");
        }
        for key in [0, RECORDS - 1] {
            let replay =
                server.post("/v1/idempotency:begin", format!(r#"{{"key": "{part}/{key}"}}"#)).body;
            assert!(replay.contains("paid"), "{part}/{key}: {replay}");
        }
    }
}

/// With a low memory limit, these are enough to fill a record file.
const RECORDS: usize = 40;

/// Runs every command before a snapshot, and again after it, while a backup follows the log.
fn write_files(archive: &Path) {
    let mut server =
        Server::start(&[FLAGS, &["--memory-soft-limit=4MiB", "--memory-hard-limit=4MiB"]].concat());
    let (directory, address) = (server.data.parent().unwrap().to_owned(), server.address.clone());
    let path = |name: &str| directory.join(name).display().to_string();
    fs::write(path("key"), "0123456789abcdef0123456789abcdef\n").unwrap();
    let fill = |part: &str, format| {
        crate::formats::try_all(&server, format);
        for command in
            ["put {} kept", "counter add {} 7", "config put {} kept", "queue put {} kept"]
        {
            ok(&address, &Vec::from_iter(command.replace("{}", part).split(' ')));
        }
        let result = format!(r#"{{"body": "{}"}}"#, "paid".repeat(1_000));
        for key in (0..RECORDS).map(|key| format!(r#""key": "{part}/{key}""#)) {
            let begun = server.post(
                "/v1/idempotency:begin",
                format!(r#"{{{key}, "retention_ms": 3000000000000}}"#),
            );
            let attempt =
                &serde_json::from_str::<Value>(&begun.body).unwrap()["granted"]["attempt"];
            let complete = format!(r#"{{{key}, "attempt": {attempt}, "result": {result}}}"#);
            assert_eq!(server.post("/v1/idempotency:complete", complete).status, 200);
        }
    };
    fill("snapshot", "json");
    // The base of the backup makes the member take a snapshot.
    let uploader = Uploader::start(&address, &path("backup"), &path("key"));
    let await_backup = || {
        let revision =
            |response: &Value| response["revision"].as_str().and_then(|it| it.parse::<u64>().ok());
        let newest = revision(&json(&address, &["put", "marker", "set"])["header"]);
        let verify =
            ["backup", "verify", &path("backup"), "--key-file", &path("key"), "-o", "json"];
        let stored =
            || revision(&serde_json::from_str(&tenure(NOWHERE, &verify).out).unwrap_or_default());
        wait_for("the backup", || stored() >= newest);
    };
    await_backup();
    fill("log", "yaml");
    await_backup();
    drop(uploader);
    server.kill();
    copy_and_save(&directory);
    mark_as_another_release(&server.data.join("checksum"));

    let mut tar =
        tar::Builder::new(GzEncoder::new(File::create(archive).unwrap(), Compression::best()));
    tar.mode(tar::HeaderMode::Deterministic);
    ["data", "backup"].iter().for_each(|name| tar.append_dir_all(name, path(name)).unwrap());
    ["key", "saved"].iter().for_each(|name| tar.append_path_with_name(path(name), name).unwrap());
    tar.into_inner().unwrap().finish().unwrap();
}

/// Saves a backup file from a copy of the directory, because that takes a new snapshot.
fn copy_and_save(directory: &Path) {
    let copy = tempfile::tempdir().unwrap();
    let data = copy.path().join("data");
    fs::create_dir(&data).unwrap();
    for file in
        fs::read_dir(directory.join("data")).unwrap().flatten().filter(|it| it.path().is_file())
    {
        fs::copy(file.path(), data.join(file.file_name())).unwrap();
    }
    let server = Server::start_in(copy, data, FLAGS);
    ok(&server.address, &["backup", "save", directory.join("saved").to_str().unwrap()]);
}

/// Makes every build replay the log before it starts, and compare the result with this file.
fn mark_as_another_release(file: &Path) {
    let text = fs::read_to_string(file).unwrap().replace("\nrelease ", "\nrelease frozen-");
    let lines = &text[..text.rfind("crc32c ").unwrap()];
    fs::write(file, format!("{lines}crc32c {:08x}\n", crc32c::crc32c(lines.as_bytes()))).unwrap();
}
