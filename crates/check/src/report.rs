//! The result of a check, as text in the style of the tour, or as JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tenure_tour::Tone;
use tenure_tour::terminal::{Colours, paragraph};

use crate::observation::{Line, Mark};
use crate::verdict::{Failure, Kind};

/// A longer story loses its middle.
const LINES_MAX: usize = 40;

/// The runs of a check.
pub struct Report {
    pub(crate) runs: Vec<JudgedRun>,
    /// What the check has left out.
    pub(crate) notes: Vec<String>,
    /// The command line of the check, without `--only`.
    pub(crate) command: String,
    /// Whether the user has asked for one run, and so wants its story even if it passes.
    pub(crate) is_single: bool,
}

pub(crate) struct JudgedRun {
    pub(crate) name: String,
    pub(crate) heading: String,
    pub(crate) story: Vec<Line>,
    pub(crate) failure: Option<Failure>,
    pub(crate) is_unknown: bool,
    /// Whether a repeat of the run takes as long as the program's own timeout.
    pub(crate) is_slow: bool,
    pub(crate) real_time: Duration,
    pub(crate) output: String,
}

/// For each kind of failure, the index of the run that shows it best.
pub(crate) fn shortest_failures(runs: &[JudgedRun]) -> BTreeMap<Kind, usize> {
    let length = |index: usize| (runs[index].is_slow, runs[index].story.len());
    let mut shortest = BTreeMap::new();
    for (index, run) in runs.iter().enumerate() {
        let Some(failure) = &run.failure else { continue };
        let best = shortest.entry(failure.kind).or_insert(index);
        if length(index) < length(*best) {
            *best = index;
        }
    }
    shortest
}

impl Report {
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.runs.iter().all(|run| run.failure.is_none())
    }

    #[must_use]
    pub fn to_text(&self, colours: Colours) -> String {
        let mut parts = Vec::new();
        for run in self.shown_runs() {
            let mut lines = vec![paragraph("  ", &run.heading), story_text(&run.story, colours)];
            if let Some(failure) = &run.failure {
                lines.push(colours.paint(Tone::Wrong, &paragraph("  ✗ ", &failure.summary)));
                lines.push(String::new());
                lines.push(paragraph("  Fix: ", &failure.fix));
                lines.push(format!("  $ {}", self.repeat_command(run)));
            }
            parts.push(lines.join("\n"));

            if self.is_single && !run.output.is_empty() {
                parts.push(run.output.clone());
            }
        }

        let tone = if self.has_passed() { Tone::Done } else { Tone::Wrong };
        let mut ending =
            vec![colours.paint(tone, &paragraph(&format!("{} ", tone.sign()), &self.summary()))];
        ending.extend(self.notes.iter().map(|note| paragraph("  ", note)));
        parts.push(ending.join("\n"));
        format!("\n{}", parts.join("\n\n"))
    }

    #[must_use]
    pub fn to_json(&self) -> Value {
        let failure = |run: &JudgedRun| {
            let Failure { kind, summary, fix } = run.failure.as_ref()?;
            Some(json!({
                "kind": kind,
                "run": run.name,
                "summary": summary,
                "story": run.story,
                "fix": fix,
                "repeat": self.repeat_command(run),
            }))
        };
        let result = |run: &JudgedRun| {
            let result = match &run.failure {
                Some(failure) => json!(failure.kind),
                None => json!(if run.is_unknown { "unknown" } else { "passed" }),
            };
            json!({ "name": run.name, "result": result, "duration_ms": run.real_time.as_millis() })
        };

        json!({
            "passed": self.has_passed(),
            "summary": self.summary(),
            "failures": Vec::from_iter(self.shown_runs().into_iter().filter_map(failure)),
            "runs": Vec::from_iter(self.runs.iter().map(result)),
            "notes": self.notes,
        })
    }

    fn shown_runs(&self) -> Vec<&JudgedRun> {
        if self.is_single {
            return self.runs.iter().collect();
        }
        shortest_failures(&self.runs).into_values().map(|index| &self.runs[index]).collect()
    }

    fn repeat_command(&self, run: &JudgedRun) -> String {
        format!("{} --only {}", self.command, run.name)
    }

    fn summary(&self) -> String {
        let total = self.runs.len();
        let runs = if total == 1 { "run" } else { "runs" };
        let failed = self.runs.iter().filter(|run| run.failure.is_some()).count();
        if failed > 0 {
            return format!("{failed} of {total} {runs} failed.");
        }

        let passed = format!("{total} {runs} passed: nothing ran twice, and nothing was lost.");
        match self.runs.iter().filter(|run| run.is_unknown).count() {
            0 => passed,
            unknown => format!(
                "{passed} In {unknown} of them, an outcome was reported as unknown, so a person \
                 must look it up."
            ),
        }
    }
}

/// Tells lines that repeat at least twice, such as those of a retry, only once.
pub(crate) fn without_repeats(mut story: &[Line]) -> Vec<Line> {
    const BLOCK_LINES_MAX: usize = 8;

    // The times between retries differ, and so do the numbers of a script's processes.
    let is_same = |(one, other): (&Line, &Line)| {
        let [one_text, other_text] = [one, other].map(|line| line.text.split("as process").next());
        one.mark == other.mark && (one.mark == Mark::Wait || one_text == other_text)
    };
    let mut short = Vec::new();
    while !story.is_empty() {
        let count = |lines: usize| {
            let blocks = story.chunks_exact(lines);
            blocks.take_while(|block| block.iter().zip(story).all(is_same)).count()
        };
        let block =
            (1..=BLOCK_LINES_MAX).map(|lines| (lines, count(lines))).find(|(_, count)| *count > 2);
        let (lines, count) = block.unwrap_or((1, 1));

        short.extend_from_slice(&story[..lines]);
        if count > 1 {
            let text = format!("the same, {} more times", count - 1);
            short.push(Line { actor: String::new(), mark: Mark::Wait, text });
        }
        story = &story[lines * count..];
    }
    short
}

pub(crate) fn story_text(story: &[Line], colours: Colours) -> String {
    let mut lines = Vec::from_iter(story.iter().map(|line| {
        let tone = match line.mark {
            Mark::Plain => Tone::Plain,
            Mark::Effect => Tone::Done,
            Mark::Fault => Tone::Over,
            Mark::Wait => Tone::Waiting,
        };
        let actor = format!("    {:<12}", line.actor);
        let text = paragraph(&format!("{actor}{} ", tone.sign()), &line.text);
        format!("{actor}{}", colours.paint(tone, &text[actor.len()..]))
    }));

    if lines.len() > LINES_MAX {
        let middle = LINES_MAX * 3 / 4..lines.len() - LINES_MAX / 4;
        let gap = format!("    {:<12}… {} more lines", "", middle.len());
        lines.splice(middle, [gap]);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_that_changes_nothing_is_told_once() {
        let line = |text: char| Line { actor: String::new(), mark: Mark::Plain, text: text.into() };

        let story = without_repeats(&Vec::from_iter("aabcbcbcbcd".chars().map(line)));

        let texts = Vec::from_iter(story.iter().map(|line| line.text.as_str()));
        assert_eq!(texts, ["a", "a", "b", "c", "the same, 3 more times", "d"]);
    }
}
