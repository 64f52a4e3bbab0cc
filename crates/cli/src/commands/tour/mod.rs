//! `tenure tour`: demo scenarios ("stories") about concurrent failures, each run on its own real
//! member.
//!
//! The tour never contacts the cluster that `TENURE_ENDPOINTS` or a flag names, and the commands
//! that it prints name their target member explicitly. A story that should demonstrate a failure
//! but does not is an error.

pub(crate) mod page;

use std::fmt::Display;
use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use serde_json::{Value, json};
use tenure_tour::book::{self, DEFAULT_ADDRESS, with_endpoint};
use tenure_tour::quiz::QUESTIONS;
use tenure_tour::stage::clean_up;
use tenure_tour::terminal::{self, Colours};
use tenure_tour::{ActRun, Ending, GROUPS, Progress, Scene, Stage, Story, StoryRun, Tone};
use tokio::sync::Semaphore;

use crate::error::{CommandResult, Failure, exit};
use crate::supervise::signals::wait_for_termination;

/// How many tour stories (demo scenarios) run concurrently. They mostly wait for leases to expire.
const CONCURRENCY: usize = 4;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure tour                 the stories
  tenure tour paused-worker   see one happen
  tenure tour --serve         see them in a browser
  tenure tour --quiz          ten questions, each answered by an experiment

The stories run on their own members, and never contact another server.")]
pub(crate) struct TourArgs {
    /// The story to run [default: list them]
    #[arg(value_name = "NAME")]
    story: Option<String>,
    /// After the story, keep a member running for its commands, until you press Enter
    #[arg(long, requires = "story", conflicts_with_all = ["json", "html"])]
    keep: bool,
    /// Run all stories
    #[arg(long, conflicts_with = "story")]
    all: bool,
    /// Print what happened as JSON
    #[arg(long)]
    json: bool,
    /// Write the story, or all of them, to one page with pictures
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Show the stories in a browser, and run them there
    #[arg(long, conflicts_with_all = ["story", "all", "json", "html"])]
    serve: bool,
    /// Where --serve listens
    #[arg(long, value_name = "HOST:PORT", requires = "serve")]
    #[arg(default_value = "127.0.0.1:0", hide_default_value = true)]
    listen: SocketAddr,
    /// Start a quiz with ten questions
    #[arg(long, conflicts_with_all = ["story", "all", "json", "html", "serve"])]
    quiz: bool,
    /// Write the chapters of docs/tour into this directory
    #[arg(long, value_name = "DIR", hide = true)]
    chapters: Option<PathBuf>,
    /// Print the events of the story for the dashboard, until standard input is closed
    #[arg(long, requires = "story", hide = true)]
    events: bool,
}

pub(crate) async fn run(args: TourArgs) -> CommandResult {
    if args.serve {
        return page::serve(args.listen).await;
    }
    tokio::select! {
        done = run_once(args) => done,
        code = wait_for_termination() => {
            clean_up();
            // Exit directly, because a thread may still be reading the terminal, and the runtime
            // would wait for it.
            std::process::exit(code.into())
        }
    }
}

/// Plays the stories that the flags select, and prints or writes the results. Without a selection,
/// it lists the stories.
async fn run_once(args: TourArgs) -> CommandResult {
    if args.quiz {
        return quiz().await;
    }
    if let Some(file) = &args.html {
        // Check that the file is writable before playing the stories, which takes a while.
        let opened = std::fs::OpenOptions::new().create(true).append(true).open(file);
        opened
            .map_err(|error| Failure::usage(format!("cannot write {}: {error}", file.display())))?;
    }

    let chosen: Vec<&'static Story> = match &args.story {
        Some(name) => vec![find(name)?],
        None if args.all || args.json || args.html.is_some() || args.chapters.is_some() => {
            tenure_tour::stories().collect()
        }
        None => {
            print(terminal::list());
            return Ok(ExitCode::SUCCESS);
        }
    };

    // A single story is shown as it happens: as events for the browser, or on the terminal.
    if args.events {
        page::print_events(chosen[0]).await;
        clean_up();
        return Ok(ExitCode::SUCCESS);
    }
    let is_printed = !args.json && args.html.is_none() && args.chapters.is_none();
    if is_printed && args.story.is_some() {
        return play_live(chosen[0], args.keep).await;
    }

    let outcomes = play_all(chosen, is_printed).await?;
    if args.json {
        out!("{:#}", Value::Array(outcomes.iter().map(document).collect()));
    }
    if let Some(file) = &args.html {
        std::fs::write(file, book::page(&outcomes))
            .map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?;
        err!("written to {}", file.display());
    }
    if let Some(directory) = &args.chapters {
        std::fs::create_dir_all(directory)?;
        for (name, text) in book::chapters(&outcomes) {
            std::fs::write(directory.join(name), text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn find(name: &str) -> Result<&'static Story, Failure> {
    tenure_tour::find(name).ok_or_else(|| {
        Failure::usage(format!("unknown story `{name}`")).hint("`tenure tour` lists them")
    })
}

// ---- Playing ----

fn failed(error: anyhow::Error) -> Failure {
    Failure::new(exit::FAILURE, format!("{error:#}"))
}

/// Runs a tour story without printing it.
async fn play(story: &'static Story) -> anyhow::Result<StoryRun> {
    tenure_tour::run_story(story, Arc::new(|_| {}), |_| {}).await
}

/// Runs several tour stories concurrently, and prints them in order.
async fn play_all(
    stories: Vec<&'static Story>,
    is_printed: bool,
) -> Result<Vec<StoryRun>, Failure> {
    let permits = Arc::new(Semaphore::new(CONCURRENCY));
    let playing: Vec<_> = stories
        .into_iter()
        .map(|story| {
            let permits = permits.clone();
            tokio::spawn(async move {
                let _permit = permits.acquire().await;
                play(story).await
            })
        })
        .collect();
    let mut all = Vec::new();
    for task in playing {
        let outcome = task.await.map_err(|error| failed(error.into()))?.map_err(failed)?;
        if is_printed {
            print(colours().story(&outcome, DEFAULT_ADDRESS));
        }
        all.push(outcome);
    }
    Ok(all)
}

/// Runs a tour story, and prints each step as it happens. With `keeps_member`, a member then runs
/// so that the user can try the commands.
async fn play_live(story: &'static Story, keeps_member: bool) -> CommandResult {
    print(terminal::opening(story));
    let on_step = |scene: &Scene| {
        if let Some(step) = scene.steps.last() {
            print(colours().step(scene, step));
        }
    };
    let outcome = tenure_tour::run_story(story, Arc::new(on_step), |progress| match progress {
        Progress::Begins(act) => print(terminal::act(act) + "\n"),
        Progress::Ended(played) => print(colours().ending(&played.ending)),
    });
    let outcome = outcome.await.map_err(failed)?;

    if !keeps_member {
        print_end(&outcome, DEFAULT_ADDRESS);
        return Ok(ExitCode::SUCCESS);
    }

    let stage = Stage::open(Arc::new(|_| {})).await.map_err(failed)?;
    print_end(&outcome, &stage.address());
    out!("\nA member for these commands runs until you press Enter.");
    let _ =
        tokio::task::spawn_blocking(|| std::io::stdin().lock().read_line(&mut String::new())).await;
    stage.close().await;
    Ok(ExitCode::SUCCESS)
}

// ---- Printing ----

pub(crate) fn colours() -> Colours {
    Colours(std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none())
}

/// Prints lines with ANSI colour codes, which `out!` would escape.
fn print(lines: impl Display) {
    // Ignore write errors, because the pipe may be closed.
    let _ = writeln!(std::io::stdout(), "{lines}");
}

fn print_end(outcome: &StoryRun, address: &str) {
    print(terminal::rule(outcome, address));
    if let Some(next) = outcome.story.next() {
        print(format!("\n  Next: tenure tour {}", next.name));
    }
}

/// A story and the results of its acts, for `--json`.
fn document(outcome: &StoryRun) -> Value {
    let act = |played: &ActRun| {
        let Ending { damage, summary, numbers } = &played.ending;
        let numbers: serde_json::Map<_, _> = numbers
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone().into()))
            .collect();
        json!({
            "guarded": played.act.guarded,
            "says": played.act.description,
            "damage": damage,
            "ending": summary,
            "numbers": numbers,
            "took_ms": played.took.as_millis() as u64,
            "scene": played.scene.to_json(),
        })
    };

    let story = outcome.story;
    let group =
        GROUPS.iter().find(|(_, stories)| stories.iter().any(|known| known.name == story.name));
    let commands = story.commands.iter().map(|command| with_endpoint(command, DEFAULT_ADDRESS));
    json!({
        "name": story.name,
        "theme": group.map(|(title, _)| title),
        "title": story.title,
        "subtitle": story.subtitle,
        "intro": story.intro,
        "rule": story.rule,
        "commands": commands.collect::<Vec<_>>(),
        "acts": outcome.acts.iter().map(act).collect::<Vec<_>>(),
        "skipped": outcome.skipped,
    })
}

// ---- The quiz ----

/// Asks each question, explains the answer, and plays the story that demonstrates it.
async fn quiz() -> CommandResult {
    let mut right = 0;
    let mut answers = 0;
    for (number, question) in QUESTIONS.iter().enumerate() {
        print(terminal::question(number + 1, question));
        let Some(choice) = choose(question.choices.len())? else { break };
        answers += 1;
        let is_right = choice == question.correct;
        right += usize::from(is_right);

        let verdict = if is_right {
            colours().paint(Tone::Done, "✓ Right.")
        } else {
            colours().paint(Tone::Wrong, &format!("✗ It is {}.", question.correct + 1))
        };
        print(format!("\n{verdict}"));
        print(terminal::paragraph("", question.explanation));

        print(format!("\nSee it: tenure tour {}", question.story));
        let outcome = play(find(question.story)?).await.map_err(failed)?;
        for played in &outcome.acts {
            print(terminal::act(played.act));
            print(colours().ending(&played.ending));
        }
    }

    if answers > 0 {
        print(format!("\n{right} of {answers} were right."));
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the number of the user's choice, and returns its index. Returns `None` at the end of the
/// input.
fn choose(choices: usize) -> Result<Option<usize>, Failure> {
    loop {
        let mut out = std::io::stdout();
        let _ = write!(out, "\nYour answer (1 to {choices}): ");
        let _ = out.flush();
        let mut line = String::new();
        if std::io::stdin().lock().read_line(&mut line)? == 0 {
            print("");
            return Ok(None);
        }
        match line.trim().parse::<usize>() {
            Ok(number) if (1..=choices).contains(&number) => return Ok(Some(number - 1)),
            _ => print(format!("Type a number from 1 to {choices}.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::with_endpoint;

    #[test]
    fn commands_name_their_member() {
        assert_eq!(
            with_endpoint("tenure lock a -- date", "h:1"),
            "tenure --endpoints h:1 lock a -- date"
        );
        assert_eq!(with_endpoint("tenure guard sql postgres", "h:1"), "tenure guard sql postgres");
    }
}
