//! Every command that prints a response supports every format, and the machine-readable formats can
//! be parsed.

use std::collections::BTreeMap;

use crate::common::{CommandOutput, Server, tenure_with_input};
use serde_json::Value;

const SCRIPT: &str = include_str!("formats.txt");

#[test]
#[ignore = "needs time"]
fn every_response_is_printed_in_every_format() {
    // Passwords are hashed with low priority, which takes too long on a busy machine.
    let server = Server::start(&["--bcrypt-cost=4"]);
    std::thread::scope(|scope| {
        for format in ["table", "json", "yaml", "jsonl", "name"] {
            let server = &server;
            scope.spawn(move || try_all(server, format));
        }
    });
}

pub(crate) fn try_all(server: &Server, format: &str) {
    let mut kept = BTreeMap::from([("n".to_owned(), format.to_owned())]);
    for line in SCRIPT.lines().filter(|line| !line.starts_with('#')) {
        let (keeps, command) =
            line.split_once(" <- ").map_or((None, line), |(keeps, command)| (Some(keeps), command));
        let words: Vec<String> = command.split(' ').map(|word| filled(word, &kept)).collect();
        let output = run(server, &words, if keeps.is_some() { "json" } else { format });
        assert_eq!(output.code, 0, "{words:?} -o {format}: {}{}", output.out, output.err);
        let Some(keeps) = keeps else {
            check(&words, format, &output.out);
            continue;
        };
        let response: Value = serde_json::from_str(&output.out).unwrap();
        for (name, pointer) in keeps.split(' ').map(|keep| keep.split_once('=').unwrap()) {
            let value = response
                .pointer(pointer)
                .unwrap_or_else(|| panic!("{words:?} has no {pointer}: {response}"));
            kept.insert(name.to_owned(), value.as_str().unwrap().to_owned());
        }
    }
}

fn run(server: &Server, words: &[String], format: &str) -> CommandOutput {
    let input = match words.join(" ").as_str() {
        "txn" => r#"{"then": [{"counter_add": {"name": "t", "delta": 1}}]}"#,
        words if words.starts_with("user password") => "secret",
        _ => "",
    };
    let words: Vec<&str> = words.iter().map(String::as_str).chain(["-o", format]).collect();
    tenure_with_input(&server.address, &words, input)
}

fn filled(word: &str, kept: &BTreeMap<String, String>) -> String {
    kept.iter()
        .fold(word.to_owned(), |word, (name, value)| word.replace(&format!("{{{name}}}"), value))
}

fn check(words: &[String], format: &str, text: &str) {
    match format {
        "json" => drop(
            serde_json::from_str::<Value>(text)
                .unwrap_or_else(|e| panic!("{words:?}: {e}: {text}")),
        ),
        "jsonl" => text.lines().for_each(|line| {
            let item: Value =
                serde_json::from_str(line).unwrap_or_else(|e| panic!("{words:?}: {e}: {text}"));
            assert!(item.is_object(), "{words:?}: {text}");
        }),
        "yaml" => assert!(text.contains(':') || text.trim() == "[]", "{words:?}: {text}"),
        // With the format `name`, `tenure call` still prints JSON, because its response has no
        // name.
        "name" if words[0] != "call" => {
            assert!(
                !text.contains('{') && !text.contains(':'),
                "{words:?} prints names alone: {text}"
            )
        }
        _ => {}
    }
}
