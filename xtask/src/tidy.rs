//! Lints beyond those of the compiler: modules have a header, comments are wrapped, and the files
//! that they mention exist. `layers.rs` checks imports, and `links.rs` references to pages.

use crate::run::{Result, Runner};
use crate::{layers, links};
use std::path::Path;
use std::process::Command;

/// The maximum width of a comment line.
const COMMENT_COLUMNS: usize = 100;

/// Lints every file that git tracks, and prints the complaints.
pub(crate) fn check(t: &Runner, root: &Path) -> Result {
    let listed = Command::new("git").args(["ls-files", "-z"]).current_dir(root).output();
    let listed =
        listed.map(|git| String::from_utf8_lossy(&git.stdout).into_owned()).unwrap_or_default();
    let files: Vec<&str> =
        listed.split('\0').filter(|name| !name.is_empty() && !name.ends_with(".lock")).collect();

    let mut complaints = layers::check(root, &files);
    if files.is_empty() {
        complaints.push("git lists no files".to_owned());
    }
    for name in &files {
        let Ok(text) = std::fs::read_to_string(root.join(name)) else { continue };
        complaints.extend(lint_file(root, name, &text, &files));
    }

    for complaint in &complaints {
        t.print(complaint);
        t.results().remember(complaint);
    }
    if complaints.is_empty() { Ok(()) } else { Err(format!("{} complaints", complaints.len())) }
}

fn lint_file(root: &Path, name: &str, text: &str, files: &[&str]) -> Vec<String> {
    let mut complaints = Vec::new();
    for line in wide_comments(text, comment_mark(name)) {
        complaints.push(format!(
            "{name}:{line}: a comment has more than {COMMENT_COLUMNS} columns: wrap it"
        ));
    }

    if !name.starts_with("tests/frozen/") {
        for reference in links::dead_references(root, name, text) {
            complaints.push(format!("{name}: no such file or heading: {reference}"));
        }
    }

    if needs_header(name) && !text.trim_start().starts_with("//!") {
        complaints.push(format!("{name}: has no module header (`//!`)"));
    }
    if comment_mark(name).is_some() {
        for file in missing_files(text, files) {
            complaints.push(format!("{name}: `{file}` does not exist"));
        }
    }
    complaints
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

/// The Rust files that the comments of a text mention in backticks, and that are not in `files`.
fn missing_files<'a>(text: &'a str, files: &[&str]) -> Vec<&'a str> {
    let comments = text.lines().filter(|line| line.trim_start().starts_with("//"));
    let quoted = comments.flat_map(|line| line.split('`').skip(1).step_by(2));
    let exists = |name: &str| files.iter().any(|file| Path::new(file).ends_with(name));
    quoted.filter(|name| name.ends_with(".rs") && !name.contains(' ') && !exists(name)).collect()
}

fn needs_header(name: &str) -> bool {
    name.ends_with(".rs")
        && name.contains("/src/")
        && !name.contains("/gen/")
        && !name.ends_with("tests.rs")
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
    text.lines()
        .map(is_wide)
        .zip(1..)
        .filter_map(|(is_wide, line)| is_wide.then_some(line))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_wrapped_and_code_in_them_is_not() {
        let long = "x".repeat(COMMENT_COLUMNS);
        let text = format!(
            "//! {long}\nlet a = \"{long}\";\n/// ```\n/// {long}\n/// ```\n    // {long}\n"
        );
        assert_eq!(wide_comments(&text, Some("//")), [1, 6]);
        assert!(wide_comments(&text, comment_mark("gen.rs/gen/x.rs")).is_empty());
    }

    #[test]
    fn files_in_comments_must_exist() {
        assert_eq!(
            missing_files("//! See `src/a.rs`, and `b.rs`.", &["x/src/a.rs", "x/src/ab.rs"]),
            ["b.rs"]
        );
    }
}
