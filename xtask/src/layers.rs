//! Checks that files import only from their own layer or a lower one, and that import cycles do not
//! grow. Re-exports from `lib.rs` are not followed. Between crates, the compiler enforces the
//! layers; this only adds that no API crate may depend on another.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// For each crate: its layers of files and directories, how many imports from a higher layer are
/// still allowed, and how many files may form an import cycle. The numbers may only decrease.
const CRATES: [(&str, &str, usize, usize); 4] =
    [("machine", MACHINE, 0, 0), ("runtime", "", 0, 8), ("client", "", 0, 0), ("replica", "", 0, 8)];

const MACHINE: &str = "types entry < tables < state metrics commit < rules < \
    apply query snapshot restore import snapshot_items watched";

/// Returns a message for each violation. `files` are all files of the repository.
pub(crate) fn check(root: &Path, files: &[&str]) -> Vec<String> {
    let mut problems = Vec::new();
    for manifest in files.iter().filter(|file| file.starts_with("crates/api-") && file.ends_with("/Cargo.toml")) {
        if std::fs::read_to_string(root.join(manifest)).is_ok_and(|text| text.contains("\ntenure-api-")) {
            problems.push(format!("{manifest}: depends on another API: move the shared code to `runtime`"));
        }
    }
    for (name, layers, allowed, allowed_cycle) in CRATES {
        let source = format!("crates/{name}/src/");
        let files = files.iter().filter_map(|file| file.strip_prefix(&source)?.strip_suffix(".rs"));
        let files: BTreeSet<&str> = files.filter(|file| *file != "lib" && !file.ends_with("tests")).collect();
        let read = |file: &str| std::fs::read_to_string(root.join(format!("{source}{file}.rs"))).unwrap_or_default();
        let imports: BTreeMap<&str, _> = files.iter().map(|file| (*file, imports(&read(file), file, &files))).collect();

        // A file that is assigned to no layer may not import from any layer.
        let is_in = |layer: &str, file: &str| layer.split(' ').any(|name| file.split('/').next() == Some(name));
        let layer_of = |file: &str| layers.split(" < ").position(|layer| is_in(layer, file));
        let mut upward = Vec::new();
        for (file, imports) in &imports {
            let above = imports.iter().filter(|(_, target)| layer_of(target) > layer_of(file));
            upward.extend(above.map(|(line, target)| format!("\n  {source}{file}.rs:{line}: imports from `{target}`")));
        }
        let (count, cycle) = (upward.len(), largest_cycle(&imports));
        if count > allowed {
            problems.push(format!("{name}: {count} imports of higher layers, {allowed} allowed:{}", upward.concat()));
        }
        let (size, cycle) = (cycle.len(), cycle.join(" "));
        if size > allowed_cycle {
            problems.push(format!("{name}: {size} files in a circle, {allowed_cycle} allowed: {cycle}"));
        }
    }
    problems
}

/// The lines and targets of a file's imports, in `use` lines and in expressions, outside of tests.
fn imports<'a>(text: &str, file: &str, files: &BTreeSet<&'a str>) -> BTreeSet<(usize, &'a str)> {
    let is_end = |letter: char| !letter.is_alphanumeric() && letter != '_' && letter != ':';
    // The path prefix of each open brace: `a::{b, c::{d}}` is `a::b` and `a::c::d`.
    let (mut prefixes, mut before, mut found) = (Vec::new(), "", BTreeSet::new());
    let lines = text.lines().zip(1..).take_while(|(line, _)| *line != "mod tests {");
    for (line, number) in lines.filter(|(line, _)| !line.trim_start().starts_with("//")) {
        for piece in line.split_inclusive(is_end) {
            let name = piece.trim_end_matches(is_end);
            let prefix = if before == "use" { "self::" } else { prefixes.last().map_or("", String::as_str) };
            let path = format!("{prefix}{name}");
            if piece.ends_with('{') {
                prefixes.push(if path.ends_with("::") { path } else { String::new() });
            } else if !name.is_empty() && ["self::", "crate::", "super::"].iter().any(|root| path.starts_with(root)) {
                found.extend(target(&path, file, files).map(|target| (number, target)));
            }
            if piece.ends_with('}') {
                prefixes.pop();
            }
            before = if name.is_empty() { before } else { name };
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

/// The largest group of files that all import each other, directly or indirectly.
fn largest_cycle<'a>(imports: &BTreeMap<&'a str, BTreeSet<(usize, &'a str)>>) -> Vec<&'a str> {
    let targets = imports.iter().map(|(file, imports)| (*file, imports.iter().map(|(_, target)| *target).collect()));
    let mut needs: BTreeMap<&str, BTreeSet<&str>> = targets.collect();
    for middle in imports.keys() {
        let further = needs[middle].clone();
        needs.values_mut().filter(|needs| needs.contains(middle)).for_each(|needs| needs.extend(&further));
    }
    let cycle = |file| needs[file].iter().copied().filter(|other| needs[other].contains(file)).collect();
    imports.keys().map(cycle).max_by_key(Vec::len).unwrap_or_default()
}
