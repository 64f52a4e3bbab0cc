//! Checks that the files of `machine` and `client` import only from their own layer or a lower one.
//! Re-exports from `lib.rs` are not followed. Between crates, the compiler enforces the layers;
//! this only adds that no API crate may depend on another.

use std::collections::BTreeSet;
use std::path::Path;

/// The files and directories of each layer, the lowest first.
const MACHINE: &str = "types release entry < tables < state metrics commit < rules < \
    apply query snapshot restore import snapshot_items watched";
const CLIENT: &str = "transport < leases < once < jobs < web < primitives < testing";

/// Returns a message for each violation. `files` are all files of the repository.
pub(crate) fn check(root: &Path, files: &[&str]) -> Vec<String> {
    [
        dependencies_between_apis(root, files),
        upward_imports(root, files, "crates/machine/src/", MACHINE),
        upward_imports(root, files, "crates/client/src/", CLIENT),
    ]
    .concat()
}

fn dependencies_between_apis(root: &Path, files: &[&str]) -> Vec<String> {
    let mut problems = Vec::new();
    for manifest in
        files.iter().filter(|file| file.starts_with("crates/api-") && file.ends_with("/Cargo.toml"))
    {
        if std::fs::read_to_string(root.join(manifest))
            .is_ok_and(|text| text.contains("\ntenure-api-"))
        {
            problems.push(format!(
                "{manifest}: depends on another API: move the shared code to `runtime`"
            ));
        }
    }
    problems
}

/// A message for each import in the directory `source` that comes from a higher layer.
fn upward_imports(root: &Path, files: &[&str], source: &str, layers: &str) -> Vec<String> {
    let files = files.iter().filter_map(|file| file.strip_prefix(source)?.strip_suffix(".rs"));
    let files: BTreeSet<&str> =
        files.filter(|file| *file != "lib" && !file.ends_with("tests")).collect();

    // A file that is assigned to no layer may not import from any layer.
    let is_in =
        |layer: &str, file: &str| layer.split(' ').any(|name| file.split('/').next() == Some(name));
    let layer_of = |file: &str| layers.split(" < ").position(|layer| is_in(layer, file));

    let mut problems = Vec::new();
    for file in &files {
        let text =
            std::fs::read_to_string(root.join(format!("{source}{file}.rs"))).unwrap_or_default();
        for (line, target) in imports(&text, file, &files) {
            if layer_of(target) > layer_of(file) {
                problems
                    .push(format!("{source}{file}.rs:{line}: imports from the higher `{target}`"));
            }
        }
    }
    problems
}

/// The lines and targets of a file's imports, in `use` lines and in expressions, outside of tests.
fn imports<'a>(text: &str, file: &str, files: &BTreeSet<&'a str>) -> BTreeSet<(usize, &'a str)> {
    let is_end = |letter: char| !letter.is_alphanumeric() && letter != '_' && letter != ':';
    // The path prefix of each open brace: `a::{b, c::{d}}` is `a::b` and `a::c::d`.
    let mut prefixes = Vec::new();
    let mut previous_name = "";
    let mut found = BTreeSet::new();

    let lines = text.lines().zip(1..).take_while(|(line, _)| *line != "mod tests {");
    for (line, number) in lines.filter(|(line, _)| !line.trim_start().starts_with("//")) {
        // Each piece is a path, or nothing, followed by one other character.
        for piece in line.split_inclusive(is_end) {
            let name = piece.trim_end_matches(is_end);
            let prefix = if previous_name == "use" {
                "self::"
            } else {
                prefixes.last().map_or("", String::as_str)
            };
            let path = format!("{prefix}{name}");

            if piece.ends_with('{') {
                prefixes.push(if path.ends_with("::") { path } else { String::new() });
            } else if !name.is_empty()
                && ["self::", "crate::", "super::"].iter().any(|root| path.starts_with(root))
            {
                found.extend(target(&path, file, files).map(|target| (number, target)));
            }
            if piece.ends_with('}') {
                prefixes.pop();
            }
            if !name.is_empty() {
                previous_name = name;
            }
        }
    }
    found
}

/// The file that a path in `file` leads to, if it is another one of this crate.
fn target<'a>(path: &str, file: &str, files: &BTreeSet<&'a str>) -> Option<&'a str> {
    let mut words: Vec<&str> = file.trim_end_matches("/mod").split('/').collect();
    for word in path.split("::") {
        match word {
            "crate" => words.clear(),
            "super" => drop(words.pop()),
            "self" => {}
            _ => words.push(word),
        }
    }
    let found = (1..=words.len()).rev().find_map(|end| {
        let module = words[..end].join("/");
        files.iter().find(|file| file.trim_end_matches("/mod") == module)
    });
    found.copied().filter(|found| *found != file)
}
