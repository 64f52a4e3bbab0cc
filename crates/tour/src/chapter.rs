//! The chapters of `docs/tour`, which hold the text of the tutorial stories.
//!
//! A chapter has a subtitle, an introduction, a section for each act, and the rule at the end. An
//! act is guarded if its heading begins with the word "With". In the section of an act, everything
//! after the picture is the result of the last recorded run.

use crate::{Act, ActFuture, ActRun, Stage, Story};

/// A tutorial story: its chapter text, and the functions that run its acts (scenarios).
pub struct Chapter {
    /// The story's name, as in `tenure tour lost-reply`.
    pub name: &'static str,
    pub title: &'static str,
    /// The terms that the story teaches, in one line.
    pub subtitle: &'static str,
    /// Introduces the story's problem in two or three sentences, for a reader who is new to it.
    pub intro: &'static str,
    pub acts: Vec<Act>,
    /// The story's takeaway, as one rule to remember.
    pub rule: &'static str,
    /// Commands that let the reader try the mechanism, each beginning with `tenure `.
    pub commands: Vec<&'static str>,
    /// A few lines of Python, Rust or SQL that use the mechanism. May be empty.
    pub code: &'static str,
    /// The language of `code`, for the reader.
    pub language: &'static str,
    text: &'static str,
}

impl Chapter {
    /// Parses a chapter. `plays` are the functions that run its acts, in order.
    pub(crate) fn read(
        name: &'static str,
        text: &'static str,
        plays: &[fn(Stage) -> ActFuture],
    ) -> Self {
        let sections: Vec<&str> = text.split("\n## ").collect();
        let [opening, acts @ .., rule] = &*sections else {
            panic!("docs/tour/{name}.md has no sections")
        };
        assert_eq!(acts.len(), plays.len(), "docs/tour/{name}.md has a section for each act");

        // An act's section begins with its heading and its description.
        let act = |(section, play): (&&str, &fn(Stage) -> ActFuture)| Act {
            heading: paragraph(section, 0),
            guarded: paragraph(section, 0).starts_with("With "),
            description: paragraph(section, 1),
            play: *play,
        };

        // The rule's example code is in SQL, in Python, or else in Rust.
        let fences = [("SQL", "```sql\n"), ("Python", "```python\n")];
        let (language, fence) = fences
            .into_iter()
            .find(|(_, fence)| rule.contains(fence))
            .unwrap_or(("Rust", "```rust\n"));

        Self {
            name,
            title: paragraph(opening, 0).trim_start_matches("# "),
            subtitle: paragraph(opening, 1).trim_matches('*'),
            intro: paragraph(opening, 2),
            acts: acts.iter().zip(plays).map(act).collect(),
            rule: paragraph(rule, 1),
            commands: commands(code(rule, "```sh\n")),
            code: code(rule, fence),
            language,
            text,
        }
    }

    /// The story that comes after this one.
    pub fn next(&self) -> Option<&'static Story> {
        crate::stories().skip_while(|story| story.name != self.name).nth(1)
    }

    /// The chapter's text, updated with the results of these acts (story runs) and a link to the
    /// next chapter.
    pub(crate) fn with_results(&self, acts: &[ActRun]) -> String {
        // Drop the old link. The first section is the introduction, and the acts follow it.
        let text = self.text.split("\nNext: ").next().unwrap_or_default();
        let mut sections: Vec<String> = text.split("\n## ").map(str::to_owned).collect();

        for (section, ActRun { ending, .. }) in sections[1..].iter_mut().zip(acts) {
            // Keep three paragraphs: the heading, the description and the picture.
            let picture_end =
                section.match_indices("\n\n").nth(2).map_or(section.len(), |(at, _)| at);
            section.truncate(picture_end);

            *section += &format!("\n\n{}\n", wrapped(&format!("**{}**", ending.summary), 100));
            if !ending.numbers.is_empty() {
                *section += "\n| Measured | Value |\n| --- | --- |\n";
                section.extend(
                    ending.numbers.iter().map(|(name, value)| format!("| {name} | {value} |\n")),
                );
            }
        }

        let next = self.next().map(|next| format!("\nNext: [{}]({}.md)\n", next.title, next.name));
        sections.join("\n## ") + &next.unwrap_or_default()
    }
}

/// Extracts a paragraph from a section, joined into one line. Leaking the string is fine, because
/// each chapter is read only once.
fn paragraph(section: &str, number: usize) -> &'static str {
    section.split("\n\n").nth(number).unwrap_or_default().trim_end().replace('\n', " ").leak()
}

/// The first block of code that begins with this line; empty if there is none.
fn code(section: &'static str, fence: &str) -> &'static str {
    let block = section.split_once(fence).and_then(|(_, rest)| rest.split_once("\n```"));
    block.map_or("", |(code, _)| code)
}

/// The commands in a block. An indented line continues the command above it.
fn commands(block: &'static str) -> Vec<&'static str> {
    let starts = block.match_indices("\ntenure ").map(|(at, _)| at);
    let bounds: Vec<usize> = [0].into_iter().chain(starts).chain([block.len()]).collect();
    bounds.windows(2).map(|pair| block[pair[0]..pair[1]].trim()).collect()
}

/// Wraps text at word boundaries.
pub fn wrapped(text: &str, columns: usize) -> String {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.is_empty() => *line += word,
            Some(line) if line.chars().count() + 1 + word.chars().count() <= columns => {
                *line += &format!(" {word}")
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}
