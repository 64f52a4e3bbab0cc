//! The stories and the quiz as text for a terminal of 80 columns.
//!
//! Lines break between words. A long command continues after a backslash, so it can still be
//! copied. Code is printed as the chapter has it.

use crate::book::with_endpoint;
use crate::chapter::wrapped;
use crate::quiz::Question;
use crate::scene::Step;
use crate::{Act, Ending, GROUPS, Scene, Story, StoryRun, Tone, stories};

const COLUMNS: usize = 80;

/// A paragraph that begins with `lead`. Its other lines are indented by the same width.
pub fn paragraph(lead: &str, text: &str) -> String {
    let indent = lead.chars().count();
    lead.to_owned() + &wrapped(text, COLUMNS - indent).replace('\n', &format!("\n{:indent$}", ""))
}

pub fn list() -> String {
    let mut text = String::new();
    for (title, stories) in GROUPS {
        text += &format!("\n{title}\n");
        for story in *stories {
            text += &(paragraph(&format!("  {:<22}", story.name), story.title) + "\n");
            text += &(paragraph(&" ".repeat(26), story.subtitle) + "\n");
        }
    }
    let first = stories().next().map_or("", |story| story.name);
    text + &format!(
        "\n`tenure tour NAME` runs one: first without the protection, then with it.\n\
         `tenure tour --serve` shows them in a browser, with pictures.\n\
         `tenure tour --quiz` asks ten questions, and answers each with an experiment.\n\
         Begin with `tenure tour {first}`."
    )
}

pub fn opening(story: &Story) -> String {
    let title = paragraph("", &story.title.to_uppercase());
    format!("\n{title}\n{}\n\n{}", paragraph("", story.subtitle), paragraph("  ", story.intro))
}

pub fn act(act: &Act) -> String {
    let heading = paragraph("  ", &act.heading.to_uppercase());
    format!("\n{heading}\n{}", paragraph("  ", act.description))
}

/// Renders a story's closing rule, and its example commands for the server at `address`.
pub fn rule(StoryRun { story, skipped, .. }: &StoryRun, address: &str) -> String {
    let commands: Vec<_> =
        story.commands.iter().map(|line| command(&with_endpoint(line, address))).collect();
    let parts = [
        skipped.as_ref().map_or_else(String::new, |reason| {
            paragraph("  ", &format!("Not played here: {reason}"))
        }),
        paragraph("  ", &format!("REMEMBER: {}", story.rule)),
        commands.join("\n"),
        if story.code.is_empty() { String::new() } else { format!("  In {}:", story.language) },
        story.code.lines().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n"),
    ];

    let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    format!("\n{}", parts.join("\n\n"))
}

/// Breaks a command outside of quotes, because a backslash inside them could change its meaning.
fn command(command: &str) -> String {
    let mut quote = None;
    let is_gap = |char: char| {
        match quote {
            None if char == '\'' || char == '"' => quote = Some(char),
            Some(open) if open == char => quote = None,
            _ => {}
        }
        char == ' ' && quote.is_none()
    };
    let width = |line: Option<&str>| line.map_or(0, |line| line.chars().count());
    let mut text = "  $".to_owned();
    for word in command.split(is_gap) {
        if width(text.lines().last()) + 1 + width(word.lines().next()) + " \\".len() > COLUMNS {
            text += " \\\n     ";
        }
        text += &format!(" {}", word.replace('\n', "\n      "));
    }
    text
}

pub fn question(number: usize, question: &Question) -> String {
    let mut text = format!("\n{}", paragraph(&format!("{number}. "), question.question));
    for (choice, number) in question.choices.iter().zip(1..) {
        text += &format!("\n{}", paragraph(&format!("   {number}  "), choice));
    }
    text
}

/// Renders coloured text, or plain text if the flag is false.
#[derive(Clone, Copy)]
pub struct Colours(pub bool);

impl Colours {
    pub fn paint(self, tone: Tone, text: &str) -> String {
        let code = match tone {
            Tone::Plain => return text.to_owned(),
            Tone::Held => "34",
            Tone::Waiting => "33",
            Tone::Done => "32",
            Tone::Over => "2",
            Tone::Wrong => "1;31",
        };
        if self.0 { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    pub fn step(self, scene: &Scene, step: &Step) -> String {
        let lead = format!("  {:>6.2} s  {:<14}", step.at_us as f64 / 1e6, scene.lanes[step.lane]);
        let text = paragraph(&lead, &scene.describe_step(step));
        format!("{lead}{}", self.paint(step.tone, &text[lead.len()..]))
    }

    pub fn ending(self, ending: &Ending) -> String {
        let tone = if ending.damage > 0 { Tone::Wrong } else { Tone::Done };
        let mut text = format!(
            "\n{}",
            self.paint(tone, &paragraph(&format!("  {} ", tone.sign()), &ending.summary))
        );
        for (name, value) in &ending.numbers {
            text += &format!("\n{}", paragraph("      ", &format!("{name}: {value}")));
        }
        text
    }

    /// Renders a finished story, from its title to its commands.
    pub fn story(self, run: &StoryRun, address: &str) -> String {
        let mut lines = vec![opening(run.story)];
        for played in &run.acts {
            lines.push(act(played.act) + "\n");
            lines.extend(played.scene.steps.iter().map(|step| self.step(&played.scene, step)));
            lines.push(self.ending(&played.ending));
        }
        lines.push(rule(run, address));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_shell_reads_a_broken_command_as_the_same_words() {
        let words = |command: &str| {
            let script = format!("tenure() {{ echo \"$@\"; cat; }}; {command}");
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert!(output.status.success(), "{command}");
            String::from_utf8(output.stdout)
                .unwrap()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
        };
        for command in crate::stories().flat_map(|story| &story.commands) {
            let command = crate::book::with_endpoint(command, "127.0.0.1:65535");
            assert_eq!(words(&super::command(&command)["  $".len()..]), words(&command));
        }
    }
}
