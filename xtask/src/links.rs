//! Checks that pages and their headings exist where a file refers to them: in the links of a page,
//! and in the comments, help texts, errors and alerts that name one.

use std::path::Path;

/// A path that begins with one of these is a page of this repository, wherever it is mentioned.
const PAGE_DIRECTORIES: [&str; 6] =
    ["docs/", "clients/", "crates/", "examples/", "packaging/", "tests/"];

/// The pages at the top that no other directory has. Each package has a README of its own.
const TOP_PAGES: [&str; 4] = ["ARCHITECTURE.md", "CHANGELOG.md", "COMPAT.md", "CONTRIBUTING.md"];

/// The references in the file `name` that lead nowhere.
pub(crate) fn dead_references(root: &Path, name: &str, text: &str) -> Vec<String> {
    let mut dead = Vec::new();
    if name.ends_with(".md") {
        let file = root.join(name);
        let directory = file.parent().unwrap_or(root);
        let leads_somewhere = |link: &String| match link.strip_prefix('#') {
            Some(anchor) => anchors(text).iter().any(|known| known == anchor),
            None => link.contains("://") || link.starts_with("mailto:") || exists(directory, link),
        };
        dead.extend(link_targets(text).into_iter().filter(|link| !leads_somewhere(link)));
    } else {
        dead.extend(named_pages(text).into_iter().filter(|page| !exists(root, page)));
    }

    dead.sort();
    dead.dedup();
    dead
}

/// Whether a path exists, and for `page.md#anchor`, whether the page has that heading.
fn exists(directory: &Path, reference: &str) -> bool {
    match reference.split_once('#') {
        Some((page, anchor)) if page.ends_with(".md") => {
            let text = std::fs::read_to_string(directory.join(page)).unwrap_or_default();
            anchors(&text).iter().any(|known| known == anchor)
        }
        Some((path, _)) => directory.join(path).exists(),
        None => directory.join(reference).exists(),
    }
}

/// The pages that a text names by their path from the top of the repository, with their anchors.
fn named_pages(text: &str) -> Vec<String> {
    let is_in_path = |it: char| it.is_alphanumeric() || "/.-_#{}*%$".contains(it);
    let is_pattern = |word: &str| word.contains(['{', '*', '%', '$']);
    let is_page = |word: &str| {
        let path = word.split('#').next().unwrap_or_default();
        let is_ours = PAGE_DIRECTORIES.iter().any(|directory| path.starts_with(directory));
        (is_ours && path.ends_with(".md")) || TOP_PAGES.contains(&path)
    };

    let words = text.split(|it| !is_in_path(it)).map(|word| word.trim_end_matches('.'));
    words.filter(|word| !is_pattern(word) && is_page(word)).map(str::to_owned).collect()
}

/// The anchors of a page's headings, as repository browsers make them.
fn anchors(page: &str) -> Vec<String> {
    let headings = prose_lines(page).filter(|line| line.starts_with('#'));
    let mut anchors: Vec<String> = Vec::new();
    for heading in headings {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let slug: String =
            title.chars().filter(|it| it.is_alphanumeric() || "-_".contains(*it)).collect();

        // A repeated heading gets a number.
        let mut anchor = slug.clone();
        let mut number = 0;
        while anchors.contains(&anchor) {
            number += 1;
            anchor = format!("{slug}-{number}");
        }
        anchors.push(anchor);
    }
    anchors
}

fn link_targets(page: &str) -> Vec<String> {
    let mut targets = Vec::new();
    for line in prose_lines(page) {
        // A call of a generic Go function looks like a link.
        let prose: String = line.split('`').step_by(2).collect();
        for piece in prose.split("](").skip(1) {
            if let Some((target, _)) = piece.split_once(')') {
                targets.push(target.split(' ').next().unwrap_or_default().to_owned());
            }
        }
    }
    targets
}

/// The lines of a page outside its code blocks.
fn prose_lines(page: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    page.lines().filter(move |line| {
        in_code ^= line.trim_start().starts_with("```");
        !in_code
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_outside_code_are_found() {
        let text =
            "see [`a`](b.md#c), `F[T](x)` and [d](e.md \"title\")\n```\n[no](code.md)\n```\n";
        assert_eq!(link_targets(text), ["b.md#c", "e.md"]);
    }

    #[test]
    fn headings_become_anchors() {
        let page = "# Run `tenure once`, twice\n```sh\n# a comment\n```\n## Limits\n## Limits\n";
        assert_eq!(anchors(page), ["run-tenure-once-twice", "limits", "limits-1"]);
    }

    #[test]
    fn an_error_that_names_a_missing_page_or_heading_is_reported() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let docs = "docs";
        let source = format!(
            "fail(\"see {docs}/gone.md, ARCHITECTURE.md#code-map or {docs}/README.md#gone.\");"
        );

        let dead = dead_references(&root, "main.rs", &source);

        assert_eq!(dead, [format!("{docs}/README.md#gone"), format!("{docs}/gone.md")]);
    }
}
