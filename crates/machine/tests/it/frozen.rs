//! The logs and the API of each release, which `tests/frozen` keeps, still mean the same.
//!
//! A frozen log has one line for each entry: its bytes, and what it led to in that release. The
//! last line is the snapshot at its end. `FREEZE=1` writes the files of this release if they are
//! missing, and never changes any. docs/reference/stability.md says what to do if a test fails.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor, Value};
use sha2::{Digest as _, Sha256};
use tenure_machine::*;

use crate::golden::hex;
use crate::script::{load, snapshot};

pub(crate) enum Step {
    Entry(Position, Vec<u8>),
    /// A restore to this revision, and the cluster id if it is a clone.
    Restore(Revision, Option<u64>),
    /// A restore to this revision, after which new work waits.
    HeldRestore(Revision),
}

/// The contents of the file with this name, for each release.
fn frozen(name: &str, of_this_release: fn() -> String) -> Vec<(PathBuf, String)> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen");
    let own = releases.join(env!("CARGO_PKG_VERSION")).join(name);
    if !own.exists() && std::env::var_os("FREEZE").is_some() {
        let mut compressed = GzEncoder::new(Vec::new(), Compression::best());
        compressed.write_all(of_this_release().as_bytes()).unwrap();
        std::fs::create_dir_all(own.parent().unwrap()).unwrap();
        std::fs::write(&own, compressed.finish().unwrap()).unwrap();
    }
    let directories = std::fs::read_dir(releases).unwrap().map(|release| release.unwrap().path());
    let files = directories.filter(|path| !path.ends_with("format-0")).map(|path| path.join(name));
    files.map(|file| (file.clone(), read_compressed(&file))).collect()
}

fn read_compressed(file: &Path) -> String {
    let mut text = String::new();
    GzDecoder::new(std::fs::File::open(file).unwrap()).read_to_string(&mut text).unwrap();
    text
}

// ---- Rules and formats ----

#[test]
fn frozen_logs_lead_to_the_same_states_and_replies() {
    for (file, text) in frozen("logs.gz", record_logs) {
        let (mut machine, mut name) = (Machine::default(), "");
        for line in text.lines() {
            let (input, expected) = line.split_once(" => ").unwrap_or((line, ""));
            match input.split(' ').collect::<Vec<_>>()[..] {
                ["log", next] => (machine, name) = (Machine::default(), next),
                ["snapshot", ref blocks @ ..] => check_snapshot(&mut machine, blocks, name),
                ref words => {
                    let (found, file) = (replay(&mut machine, words), file.display());
                    let entry = || {
                        format!(
                            "{:.500}",
                            format!("{:?}", Batch::decode(&unhex(words[words.len() - 1])))
                        )
                    };
                    assert!(
                        found == expected,
                        "{file}, `{name}`: {}\nwas {expected}\n is {found}",
                        entry()
                    );
                }
            }
        }
    }
}

/// These snapshots are the ends of logs with every command. The logs themselves cannot be replayed.
#[test]
fn snapshots_of_format_0_load_as_the_states_that_their_logs_have_led_to() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen/format-0/logs.gz");
    let text = read_compressed(&file);
    let lines = Vec::from_iter(text.lines());
    let ends =
        lines.windows(2).filter_map(|pair| Some((pair[0], pair[1].strip_prefix("snapshot ")?)));

    let mut count = 0;
    for (last_entry, blocks) in ends {
        let mut loader = SnapshotLoader::new();
        blocks.split(' ').for_each(|block| loader.push(&unhex(block)).unwrap());
        assert!(loader.is_format_0());
        let mut machine = loader.finish().unwrap();

        let summary = summary(&machine);
        let (checksum, _) = summary.split_once(' ').unwrap();
        assert!(last_entry.contains(checksum), "{summary} is not the end of {last_entry}");
        machine.restore(Revision(1 << 52), None).unwrap();
        assert_eq!(load(&blocks_of(&mut machine)).checksum(), machine.checksum());
        count += 1;
    }
    assert!(count > 100, "{count}");
}

#[test]
fn a_log_of_format_0_is_recognised_by_the_registration_of_a_member() {
    let register = "0101e80700000188ef99abc5e88c9111050100000000000001e4010505050505050505050505050505\
        0505030468383a31020b687474703a2f2f68383a320b687474703a2f2f68383a330202ac020203302e3100";
    let at = Position { index: Index(1), term: Term(1) };

    let result =
        Machine::default().apply_encoded(at, &unhex(register), &mut ApplyOutput::default());

    assert_eq!(result, Err(Fault::Format0 { index: Index(1) }));
}

fn record_logs() -> String {
    let mut lines = Vec::new();
    let commands = [("every_command".to_owned(), crate::commands::log())];
    for (name, steps) in
        commands.into_iter().chain(crate::frozen_logs::logs()).chain(crate::script::logs())
    {
        let mut machine = Machine::default();
        lines.push(format!("log {name}"));
        for step in steps {
            let input = match step {
                Step::Entry(at, bytes) => {
                    format!("entry {} {} {}", at.index.0, at.term.0, hex(&bytes))
                }
                Step::Restore(revision, clone) => {
                    format!("restore {} {:016x}", revision.0, clone.unwrap_or(0))
                }
                Step::HeldRestore(revision) => format!("held-restore {}", revision.0),
            };
            lines.push(format!(
                "{input} => {}",
                replay(&mut machine, &Vec::from_iter(input.split(' ')))
            ));
        }
        lines.push(format!(
            "snapshot {}",
            Vec::from_iter(blocks_of(&mut machine).iter().map(|it| hex(it))).join(" ")
        ));
    }
    lines.join("\n")
}

/// Runs a line of a frozen log, and describes the result.
fn replay(machine: &mut Machine, words: &[&str]) -> String {
    let (number, mut out) = (|at: usize| words[at].parse().unwrap(), ApplyOutput::default());
    if words[0] == "entry" {
        let at = Position { index: Index(number(1)), term: Term(number(2)) };
        machine.apply_encoded(at, &unhex(words[3]), &mut out).unwrap();
    } else if words[0] == "held-restore" {
        restore_with_hold(machine, Revision(number(1)));
    } else {
        let clone =
            Some(u64::from_str_radix(words[2], 16).unwrap()).filter(|cluster| *cluster != 0);
        machine.restore(Revision(number(1)), clone.map(|cluster| (cluster, [8; 16]))).unwrap();
        *machine = load(&blocks_of(machine));
    }
    let mut replies = Vec::new();
    for (ticket, reply) in out.replies {
        replies.extend(ticket.number.to_be_bytes());
        reply.without_messages().encode(&mut replies);
    }
    let changes: Vec<u8> =
        out.changes.iter().flat_map(|change| change.record.as_bytes()).copied().collect();
    let archived: Vec<u8> =
        out.archived.into_iter().flat_map(|(_, records)| records.concat()).collect();
    let [replies, changes, archived] =
        [replies, changes, archived].map(|bytes| hex(&Sha256::digest(bytes)[..4]));
    format!(
        "{} work={} replies={replies} changes={changes} archived={archived}",
        summary(machine),
        out.work
    )
}

/// Does what `tenure restore --replace` does to a state, in the release of that state's version.
pub(crate) fn restore_with_hold(machine: &mut Machine, revision: Revision) {
    machine.set_supported_version(machine.cluster_version().max(2));
    machine.keep_held_locks_back();
    machine.restore_and_hold(revision, None).unwrap();
    *machine = load(&blocks_of(machine));
}

/// What members must agree on, because it decides which later writes fit.
fn summary(machine: &Machine) -> String {
    let namespaces = [NamespaceId::DEFAULT].into_iter().chain(machine.namespaces().keys().copied());
    let usage: Vec<_> =
        namespaces.map(|id| machine.usage(id)).map(|it| (it.bytes, it.sessions, it.jobs)).collect();
    format!(
        "checksum={:016x} memory={} usage={usage:?}",
        machine.checksum(),
        machine.memory().lasting()
    )
}

fn blocks_of(machine: &mut Machine) -> Vec<Vec<u8>> {
    while machine.maintain(100) {}
    snapshot(machine, 1 << 20)
}

/// A frozen snapshot has the replayed state, and is written again with the same bytes, so that the
/// old release can read it. The replayed state may only differ in the wording of stored messages.
fn check_snapshot(replayed: &mut Machine, blocks: &[&str], name: &str) {
    let blocks: Vec<_> = blocks.iter().map(|block| unhex(block)).collect();
    let (mut loaded, sizes) =
        (load(&blocks), |blocks: &[Vec<u8>]| Vec::from_iter(blocks.iter().map(Vec::len)));
    assert_eq!(
        sizes(&blocks_of(replayed)),
        sizes(&blocks),
        "`{name}`: the snapshot's blocks have other sizes"
    );
    assert_eq!(
        summary(&loaded),
        summary(replayed),
        "`{name}`: the frozen snapshot loads as another state"
    );
    assert!(
        blocks_of(&mut loaded) == blocks,
        "`{name}`: the frozen snapshot is written with other bytes"
    );
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
        .collect()
}

// ---- The API ----

/// Anything may be added to the API, except to the messages that go into the log or come out of it.
/// Older members would stop there, or remember a reply of another size.
#[test]
fn the_frozen_api_only_grows_and_logged_messages_wait_for_a_new_cluster_version() {
    let now = describe_api();
    let now: BTreeSet<&str> = now.lines().collect();
    for (file, text) in frozen("api.gz", describe_api) {
        let (file, then) = (file.display(), BTreeSet::from_iter(text.lines()));
        let (version, removed): (Vec<&str>, Vec<_>) =
            then.difference(&now).partition(|it| it.starts_with("version "));
        assert!(removed.is_empty(), "{file} has what is now changed or removed: {removed:#?}");
        let added = Vec::from_iter(now.difference(&then).filter(|it| it.starts_with("logged ")));
        assert!(
            added.is_empty() || !version.is_empty(),
            "these need a new cluster version: {added:#?}"
        );
    }
}

/// One line for each method, route, field and enum value of the native API. A second line marks
/// the fields and values of logged messages.
fn describe_api() -> String {
    let pool = DescriptorPool::decode(tenure_wire::DESCRIPTORS).unwrap();
    let http = pool.get_extension_by_name("google.api.http").unwrap();
    let mut lines = BTreeSet::from([format!("version {CLUSTER_VERSION}")]);
    for service in pool.services().filter(|service| service.package_name() == "tenure.v1") {
        for method in service.methods() {
            let (path, input, output) = (
                format!("/{}/{}", service.full_name(), method.name()),
                method.input(),
                method.output(),
            );
            let streams = [method.is_client_streaming(), method.is_server_streaming()];
            lines.insert(format!(
                "method {path} {} {} streams={streams:?}",
                input.name(),
                output.name()
            ));
            describe_routes(&path, &method.options().get_extension(&http), &mut lines);
            let is_logged = Call::PATHS.iter().any(|(logged, _)| *logged == path);
            for prefix in &["field", "logged"][..1 + usize::from(is_logged)] {
                [&input, &output]
                    .into_iter()
                    .for_each(|message| describe_message(prefix, message, &mut lines));
            }
        }
    }
    describe_message("field", &pool.get_message_by_name("tenure.v1.Error").unwrap(), &mut lines);
    Vec::from_iter(lines).join("\n")
}

fn describe_routes(method: &str, rule: &Value, lines: &mut BTreeSet<String>) {
    for (field, value) in rule.as_message().unwrap().fields() {
        match value {
            Value::List(more) => more.iter().for_each(|rule| describe_routes(method, rule, lines)),
            _ => {
                _ = lines.insert(format!(
                    "route {method} {} {}",
                    field.name(),
                    value.as_str().unwrap()
                ))
            }
        }
    }
}

fn describe_message(prefix: &str, message: &MessageDescriptor, lines: &mut BTreeSet<String>) {
    for field in message.fields() {
        let (kind, oneof) = (
            field.kind(),
            field.containing_oneof().map(|it| it.name().to_owned()).unwrap_or_default(),
        );
        let list = if field.is_list() { "repeated " } else { "" };
        if !lines.insert(format!(
            "{prefix} {} = {}: {list}{kind:?} {oneof}",
            field.full_name(),
            field.number()
        )) {
            continue;
        }
        match kind {
            // The member adds the header after it has applied the entry.
            Kind::Message(inner) if prefix == "logged" && inner.name() == "Header" => {}
            Kind::Message(inner) => describe_message(prefix, &inner, lines),
            Kind::Enum(all) => lines.extend(
                all.values().map(|it| format!("{prefix} {} = {}", it.full_name(), it.number())),
            ),
            _ => {}
        }
    }
}
