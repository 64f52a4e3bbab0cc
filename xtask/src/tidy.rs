//! Lints beyond those of the compiler: links have a target, modules have a header, comments are
//! wrapped, no file contains unwanted words, and few contain phrases that are hard to read.
//! `names.rs` and `layers.rs` check names and imports.

use crate::run::{Result, Runner};
use crate::{layers, names};
use std::collections::HashMap;
use std::path::Path;
use std::process::Command;

/// The maximum width of a comment line.
const COMMENT_COLUMNS: usize = 100;

/// The maximum total number of [`PHRASES`] occurrences in the repository. This number may only
/// decrease.
const ALLOWED_PHRASES: usize = 32;

/// Discouraged phrases, which obscure the subject or object of a sentence. "is no longer" does not
/// count.
const PHRASES: &str = "told, tells, hears, whoever, nobody, somebody, everybody, one that, ones that, one who, \
    ones who, those that, those who, what there is, also if, also when, also after, so long, so many, the one where, \
    of which, as it is, goes on, go on, comes back, stands in, there is no such, say it with, says so, say so, is no";

/// Words that must not be in any tracked file. They are split here, so that this file does not
/// contain them.
const UNWANTED: [[&str; 2]; 6] =
    [["/wo", "rk/"], ["/ro", "ot/"], ["/fa", "rm/"], ["crates.", "io/api"], ["npm", "js.org"], ["bash_", "jobs"]];

pub(crate) fn check(t: &Runner, root: &Path) -> Result {
    let listed = Command::new("git").args(["ls-files", "-z"]).current_dir(root).output();
    let listed = listed.map(|git| String::from_utf8_lossy(&git.stdout).into_owned()).unwrap_or_default();
    let files: Vec<&str> = listed.split('\0').filter(|name| !name.is_empty() && !name.ends_with(".lock")).collect();
    let (mut complaints, mut unclear) = (layers::check(root, &files), Vec::new());
    if files.is_empty() {
        complaints.push("git lists no files".to_owned());
    }
    let mut own_files = Vec::new();
    for name in files {
        let Ok(text) = std::fs::read_to_string(root.join(name)) else { continue };
        for word in UNWANTED.map(|parts| parts.concat()).iter().filter(|word| text.contains(*word)) {
            complaints.push(format!("{name}: contains `{word}`"));
        }
        for line in wide_comments(&text, comment_mark(name)) {
            complaints.push(format!("{name}:{line}: a comment has more than {COMMENT_COLUMNS} columns: wrap it"));
        }
        if name.ends_with(".md") {
            let dead = dead_links(&root.join(name), &text).into_iter();
            complaints.extend(dead.map(|link| format!("{name}: the target of this link does not exist: {link}")));
        }
        if needs_header(name) && !text.trim_start().starts_with("//!") {
            complaints.push(format!("{name}: has no module header (`//!`)"));
        }
        if is_our_text(name) {
            unclear.extend(phrases(&text).into_iter().map(|(line, phrase)| format!("{name}:{line}: says `{phrase}`")));
        }
        if !is_copied(name) {
            own_files.push((name, text));
        }
    }
    complaints.extend(names::check(&own_files));
    if unclear.len() > ALLOWED_PHRASES {
        let count = unclear.len();
        complaints.append(&mut unclear);
        complaints.push(format!("{count} unclear phrases, of {ALLOWED_PHRASES} allowed: write some of them plainly"));
    }
    for complaint in &complaints {
        t.print(complaint);
        t.results().remember(complaint);
    }
    if complaints.is_empty() { Ok(()) } else { Err(format!("{} complaints", complaints.len())) }
}

/// Whether a file is maintained by this project, so that its wording can be changed.
fn is_our_text(name: &str) -> bool {
    let others = ["CHANGELOG.md", "docs/internals/record.md", "xtask/src/names.rs", "xtask/src/tidy.rs"];
    let kinds = ["rs", "proto", "md", "py", "ts", "js", "go", "sql", "html", "sh", "yaml", "toml", "txt"];
    name.rsplit_once('.').is_some_and(|(_, kind)| kinds.contains(&kind)) && !is_copied(name) && !others.contains(&name)
}

/// Whether a file is generated, or comes from another project.
fn is_copied(name: &str) -> bool {
    ["/gen/", "proto/etcd", "proto/google"].iter().any(|part| name.contains(part))
}

/// The comment marker of this file's language, if comment width is checked for it. Comments in
/// other languages contain code that looks like text.
fn comment_mark(name: &str) -> Option<&'static str> {
    match name.rsplit_once('.')?.1 {
        _ if is_copied(name) => None,
        "rs" | "proto" | "ts" | "js" => Some("//"),
        "py" | "txt" => Some("#"),
        _ => None,
    }
}

/// The [`PHRASES`] in a text, each with the line in which it begins.
fn phrases(text: &str) -> Vec<(usize, &'static str)> {
    let mut by_first_word: HashMap<&str, Vec<&'static str>> = HashMap::new();
    for phrase in PHRASES.split(", ") {
        by_first_word.entry(phrase.split(' ').next().unwrap_or_default()).or_default().push(phrase);
    }
    let text = text.to_lowercase();
    let mut words = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let in_line = line.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
        words.extend(in_line.map(|word| (number, word)));
    }
    let mut found = Vec::new();
    for (at, (line, first)) in words.iter().enumerate() {
        for phrase in by_first_word.get(*first).into_iter().flatten() {
            let mut next = words[at..].iter().map(|(_, word)| *word);
            let fits = phrase.split(' ').all(|word| next.next() == Some(word));
            if fits && !(*phrase == "is no" && next.next() == Some("longer")) {
                found.push((*line, *phrase));
            }
        }
    }
    found
}

fn needs_header(name: &str) -> bool {
    name.ends_with(".rs") && name.contains("/src/") && !name.contains("/gen/") && !name.ends_with("tests.rs")
}

/// The numbers of lines with a comment that is too long. Code inside a comment may be as wide as
/// other code.
fn wide_comments(text: &str, mark: Option<&str>) -> Vec<usize> {
    let Some(mark) = mark else { return Vec::new() };
    let mut in_code = false;
    let is_wide = |line: &str| {
        let Some(comment) = line.trim_start().strip_prefix(mark) else { return false };
        in_code ^= comment.trim_start_matches(['/', '!', ' ']).starts_with("```");
        !in_code && line.chars().count() > COMMENT_COLUMNS
    };
    text.lines().map(is_wide).zip(1..).filter_map(|(is_wide, line)| is_wide.then_some(line)).collect()
}

/// Relative links in a Markdown file whose target does not exist.
fn dead_links(file: &Path, text: &str) -> Vec<String> {
    let is_relative = |link: &String| !link.contains("://") && !link.starts_with('#') && !link.starts_with("mailto:");
    let exists = |link: &String| file.with_file_name(link.split('#').next().unwrap_or_default()).exists();
    link_targets(text).into_iter().filter(|link| is_relative(link) && !exists(link)).collect()
}

fn link_targets(text: &str) -> Vec<String> {
    let mut in_code = false;
    let mut targets = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        if in_code {
            continue;
        }
        for piece in line.split("](").skip(1) {
            if let Some((target, _)) = piece.split_once(')') {
                targets.push(target.split(' ').next().unwrap_or_default().to_owned());
            }
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_wrapped_and_code_in_them_is_not() {
        let long = "x".repeat(COMMENT_COLUMNS);
        let text = format!("//! {long}\nlet a = \"{long}\";\n/// ```\n/// {long}\n/// ```\n    // {long}\n");
        assert_eq!(wide_comments(&text, Some("//")), [1, 6]);
        assert!(wide_comments(&text, comment_mark("gen.rs/gen/x.rs")).is_empty());
    }

    #[test]
    fn phrases_are_found_across_lines_and_not_inside_names() {
        let text = "It is told\nto one\nThat is no longer here. There IS no such_thing, fn one_that()";
        assert_eq!(phrases(text), [(1, "told"), (2, "one that"), (3, "is no")]);
    }

    #[test]
    fn links_outside_code_are_found() {
        let text = "see [a](b.md#c) and [d](e.md \"title\")\n```\n[no](code.md)\n```\n";
        assert_eq!(link_targets(text), ["b.md#c", "e.md"]);
    }
}
