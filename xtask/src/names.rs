//! Checks that identifiers and file names use the standard terms of `docs/contributing/naming.md`,
//! that a type name has one meaning within a crate, and that the files which comments mention
//! exist.

use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Project jargon that is banned from identifiers. Each group lists the standard terms to use
/// instead.
const PRIVATE_WORDS: [(&str, &str); 15] = [
    ("door doors", "API"),
    ("front fronts", "listener"),
    ("duty duties chore chores", "task or timer"),
    ("folder folders", "directory"),
    ("answer answers answered answering unanswered", "response or reply"),
    ("thing things", "object, or the specific noun"),
    ("place places", "slot, permit, position or index"),
    ("room", "capacity or quota"),
    ("figure figures tally tallies", "metrics or stats"),
    ("judge judges judged judging", "check or authorize"),
    ("look looks looked looking shown", "query or render"),
    ("handover hand_over hands_over handed_over handing_over", "leadership transfer"),
    ("turn turns", "iteration or round robin"),
    ("told tell tells hear hears heard", "send, receive or report"),
    ("whoever nobody somebody everybody untaken apart asker barred liar liars", "a noun of the field"),
];

/// Pronouns, which may be part of an identifier but not the whole of it.
const PRONOUNS: &str = "who what why Who What";

/// Participles and other vague words that must not be the whole name of a type.
const VAGUE_TYPES: &str =
    "Held Found Seen Known Asked Added Asker Refusal Refused Mail Line Account Share Spent Face Aside Kept Begun Ran";

/// Names defined by external libraries and protocols, which are exempt from the naming rules.
const FOREIGN_NAMES: &str = "push_front pop_front pop_front_if front_mut block_in_place bring_to_front LookPath Look \
    open_in_place seal_in_place_separate_tag \
    look_set_prefix AUTHORITATIVE_ANSWER .front( .tell( .answers";

/// Type names that are conventional in any number of modules.
const CONVENTIONAL_TYPES: [&str; 3] = ["Error", "Result", "Args"];

/// Returns the naming violations in `files`, each given as its repository path and contents.
pub(crate) fn check(files: &[(&str, String)]) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut definitions: BTreeMap<(&str, String), BTreeSet<&str>> = BTreeMap::new();
    let mut advice_by_name = HashMap::new();
    for (path, text) in files {
        if let Some(advice) = path.split(['/', '.']).find_map(advice_for) {
            complaints.push(format!("{path}: the file name {advice}"));
        }
        let Some(code) = without_comments_and_strings(path, text) else { continue };
        let crate_directory = path.split_once("/src/").filter(|_| path.ends_with(".rs")).map(|(it, _)| it);
        for (line, number) in code.lines().zip(1..) {
            for name in identifiers(line) {
                if let Some(advice) = advice_by_name.entry(name.to_owned()).or_insert_with(|| advice_for(name))
                    && !is_foreign(name, line)
                {
                    complaints.push(format!("{path}:{number}: `{name}` {advice}"));
                }
            }
            let Some(name) = defined_type(line) else { continue };
            if VAGUE_TYPES.split(' ').any(|vague| vague == name) {
                complaints.push(format!("{path}:{number}: the type `{name}` needs a noun that says what it is"));
            }
            if let Some(directory) = crate_directory.filter(|_| !CONVENTIONAL_TYPES.contains(&name)) {
                definitions.entry((directory, name.to_owned())).or_default().insert(path);
            }
        }
        let is_missing = |name: &&str| !files.iter().any(|(path, _)| format!("/{path}").ends_with(&format!("/{name}")));
        complaints
            .extend(mentioned_files(text).filter(is_missing).map(|name| format!("{path}: `{name}` does not exist")));
    }
    for ((_, name), paths) in definitions.into_iter().filter(|(_, paths)| paths.len() >= 3) {
        complaints.push(format!("the type `{name}` is defined in {paths:?}: give each meaning its own name"));
    }
    complaints
}

/// What is wrong with a name, if anything.
fn advice_for(name: &str) -> Option<String> {
    if PRONOUNS.split(' ').any(|pronoun| pronoun == name) {
        return Some("is a pronoun: use a noun".to_owned());
    }
    // With separators around each word, `getFrontDoor` becomes `_get_front_door_`.
    let (mut words, mut previous) = (String::from("_"), '_');
    for letter in name.chars() {
        if letter.is_uppercase() && !previous.is_uppercase() {
            words.push('_');
        }
        words.push(if letter == '-' { '_' } else { letter.to_ascii_lowercase() });
        previous = letter;
    }
    words.push('_');
    let is_word_at = |word: &str, at: usize| words[..at].ends_with('_') && words[at + word.len()..].starts_with('_');
    let contains = |word: &&str| words.match_indices(*word).any(|(at, _)| is_word_at(word, at));
    PRIVATE_WORDS.iter().find_map(|(private, standard)| {
        private.split(' ').find(contains).map(|word| format!("contains `{word}`: use {standard}"))
    })
}

fn identifiers(line: &str) -> impl Iterator<Item = &str> {
    line.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|name| !name.is_empty())
}

/// Entries of [`FOREIGN_NAMES`] with a dot only match where the line contains them literally.
fn is_foreign(name: &str, line: &str) -> bool {
    let is_in_line =
        |foreign: &str| foreign.contains('.') && identifiers(foreign).last() == Some(name) && line.contains(foreign);
    FOREIGN_NAMES.split(' ').any(|foreign| foreign == name || is_in_line(foreign))
}

/// The name of the type that a line defines. An indented `type` belongs to a trait or a function.
fn defined_type(line: &str) -> Option<&str> {
    let is_keyword = |word: &str| {
        ["struct", "enum", "trait", "class", "message"].contains(&word) || (word == "type" && !line.starts_with(' '))
    };
    let mut words = identifiers(line).skip_while(|word| ["pub", "crate", "super", "export"].contains(word));
    words.next().filter(|word| is_keyword(word))?;
    words.next().filter(|name| name.starts_with(char::is_uppercase))
}

/// The Rust files that the comments of a text mention in backticks.
fn mentioned_files(text: &str) -> impl Iterator<Item = &str> {
    let comments = text.lines().filter(|line| line.trim_start().starts_with("//"));
    comments.flat_map(|line| line.split('`').skip(1).step_by(2)).filter(|it| it.ends_with(".rs") && !it.contains(' '))
}

/// The code of a source file, with its line breaks. `None` if the file is in no known language.
fn without_comments_and_strings(path: &str, text: &str) -> Option<String> {
    // The start and the end of each kind of comment and string, and whether it has escapes.
    let spans: &[(&str, &str, bool)] = match path.rsplit_once('.')?.1 {
        "rs" => &[
            ("//", "\n", false),
            ("r##\"", "\"##", false),
            ("r#\"", "\"#", false),
            ("r\"", "\"", false),
            ("'\"", "'", false),
            ("'\\\"", "'", false),
            ("\"", "\"", true),
        ],
        "py" => &[("#", "\n", false), ("\"\"\"", "\"\"\"", true), ("\"", "\"", true), ("'", "'", true)],
        "go" | "ts" | "js" | "java" | "proto" => {
            &[("//", "\n", false), ("/*", "*/", false), ("`", "`", true), ("\"", "\"", true), ("'", "'", true)]
        }
        _ => return None,
    };
    let (mut code, mut rest) = (String::new(), text);
    while let Some(plain) = rest.bytes().position(|byte| matches!(byte, b'/' | b'#' | b'r' | b'"' | b'\'' | b'`')) {
        code.push_str(&rest[..plain]);
        rest = &rest[plain..];
        let Some((start, end, has_escapes)) = spans.iter().find(|(start, ..)| rest.starts_with(start)) else {
            code.push_str(&rest[..1]);
            rest = &rest[1..];
            continue;
        };
        let (bytes, mut at) = (rest.as_bytes(), start.len());
        // A quote inside a JavaScript regular expression may be unmatched, so treat such a string
        // as ending with its line.
        let ends_with_line = !path.ends_with(".rs") && ["\"", "'"].contains(start);
        let first = end.as_bytes()[0];
        let is_end = |at: usize| match bytes[at] {
            b'\n' if ends_with_line => true,
            byte => byte == first && bytes[at..].starts_with(end.as_bytes()),
        };
        while at < bytes.len() && !is_end(at) {
            at += if *has_escapes && bytes[at] == b'\\' { 2 } else { 1 };
        }
        let (skipped, after) = rest.split_at((at + end.len()).min(rest.len()));
        code.push(' ');
        code.extend(skipped.matches('\n'));
        rest = after;
    }
    Some(code + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complaints(files: &[(&'static str, &str)]) -> Vec<String> {
        check(&files.iter().map(|(path, text)| (*path, (*text).to_owned())).collect::<Vec<_>>())
    }

    #[test]
    fn private_words_are_found_in_names_and_not_in_text() {
        let rust = "// the door\nlet c = '\"'; f(\"a\\\" door\", r#\"\"door\"#);\nlet front_door = queue.pop_front();";
        assert_eq!(complaints(&[("a.rs", rust)]), ["a.rs:3: `front_door` contains `door`: use API"]);
        let python = "\"\"\"A door\"\"\"\ndef readAnswer(replace, outdoor): file.tell()";
        assert_eq!(complaints(&[("a.py", python)]), ["a.py:2: `readAnswer` contains `answer`: use response or reply"]);
        assert_eq!(complaints(&[("a.go", "who := 1")]), ["a.go:1: `who` is a pronoun: use a noun"]);
        assert_eq!(complaints(&[("doors/a.txt", "")]), ["doors/a.txt: the file name contains `doors`: use API"]);
    }

    #[test]
    fn a_type_name_has_one_meaning_in_a_crate() {
        let text = "pub(crate) struct Step;\nenum Error {}";
        assert!(complaints(&[("a/src/x.rs", text), ("a/src/y.rs", text), ("b/src/z.rs", text)]).is_empty());
        assert_eq!(complaints(&[("a/src/x.rs", text), ("a/src/y.rs", text), ("a/src/z.rs", text)]).len(), 1);
        assert_eq!(complaints(&[("a.rs", "struct Held;")]).len(), 1);
    }

    #[test]
    fn files_in_comments_must_exist() {
        let files = [("src/a.rs", "//! See `src/a.rs`, and `b.rs`."), ("src/ab.rs", "")];
        assert_eq!(complaints(&files), ["src/a.rs: `b.rs` does not exist"]);
    }
}
