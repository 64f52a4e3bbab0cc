//! Stories of concurrent failures, each run for real.
//!
//! A story has several acts. The first runs *without* the mechanism that prevents the failure, so
//! that damage happens and is counted. Another runs *with* it, on the same events. Nothing is
//! recorded or faked: each act has a member of its own ([`stage`]), and the printed and drawn steps
//! really happened ([`scene`]). Stories wait for events, not for time.
//!
//! An act without the mechanism must do damage. If it does not, it is repeated, and after the third
//! attempt that is an error, because the act would demonstrate nothing. Stories that span days set
//! the clock themselves, and mention that.
//!
//! A story's text is in its chapter in `docs/tour` ([`Chapter`]).

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod book;
mod chapter;
pub mod quiz;
pub mod scene;
pub mod stage;
mod stories;
pub mod svg;
pub mod terminal;

use std::pin::Pin;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

pub use chapter::Chapter;
pub use chapter::wrapped;
pub use scene::{Scene, Tone};
pub use stage::{Lane, Listener, Signal, Stage};
pub use stories::GROUPS;

/// A story. Its chapter is read when the story is first used.
pub type Story = LazyLock<Chapter>;

pub type ActFuture = Pin<Box<dyn Future<Output = Result<Ending>> + Send>>;

pub struct Act {
    /// What this act lacks or adds, as in "Without a lease" and "With a lease".
    pub heading: &'static str,
    /// Whether this act (one run of a story) uses the protective mechanism, such as a fencing
    /// token. An unprotected run must cause damage; a protected run must not.
    pub guarded: bool,
    /// A one-sentence description of this act (one run of a story).
    pub description: &'static str,
    pub play: fn(Stage) -> ActFuture,
}

/// The outcome of an act (one run of a tutorial story).
#[derive(Clone, Debug)]
pub struct Ending {
    /// The number of duplicate or missing charges, writes or mails.
    pub damage: u64,
    /// The outcome, in a sentence.
    pub summary: String,
    /// The measured values: a name and a number.
    pub numbers: Vec<(&'static str, String)>,
}

impl Ending {
    pub fn new(damage: u64, summary: impl Into<String>) -> Self {
        Self { damage, summary: summary.into(), numbers: Vec::new() }
    }

    #[must_use]
    pub fn number(mut self, name: &'static str, value: impl ToString) -> Self {
        self.numbers.push((name, value.to_string()));
        self
    }
}

/// Why an act (one run of a story) cannot run on this machine. This does not count as a failure.
#[derive(Debug)]
pub struct Skipped(pub String);

impl std::fmt::Display for Skipped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "skipped: {}", self.0)
    }
}

impl std::error::Error for Skipped {}

/// The result of running one act (scenario) of a tutorial story.
pub struct ActRun {
    pub act: &'static Act,
    pub scene: Scene,
    pub ending: Ending,
    pub took: Duration,
}

/// The maximum number of attempts for an unprotected story run to cause the damage that it should
/// demonstrate.
const TRIES: u32 = 3;

/// Runs one act on a fresh member.
///
/// # Errors
/// If the act cannot run, or does not show what it should.
pub async fn play(act: &'static Act, listener: Listener) -> Result<ActRun> {
    for _ in 0..TRIES {
        let began = Instant::now();
        let stage = Stage::open(listener.clone()).await?;
        let ended = (act.play)(stage.clone()).await;
        let scene = stage.close().await;
        let ending = ended?;
        match (act.guarded, ending.damage) {
            (true, 0) | (false, 1..) => {
                return Ok(ActRun { act, scene, ending, took: began.elapsed() });
            }
            (true, _) => bail!("this must not happen: {}", ending.summary),
            (false, 0) => {}
        }
    }
    bail!("no damage came in {TRIES} tries, so this shows nothing: {}", act.description)
}

/// A tutorial story with the results of its acts (scenarios).
pub struct StoryRun {
    pub story: &'static Story,
    pub acts: Vec<ActRun>,
    /// Why one of the story's acts (scenarios) was skipped, if any was.
    pub skipped: Option<String>,
}

/// Progress reports for a caller that prints the story while it runs.
pub enum Progress<'a> {
    Begins(&'a Act),
    Ended(&'a ActRun),
}

/// Runs all acts of a story, one after the other.
///
/// # Errors
/// The errors of [`play`].
pub async fn run_story(
    story: &'static Story,
    listener: Listener,
    mut report: impl FnMut(Progress<'_>),
) -> Result<StoryRun> {
    let mut run = StoryRun { story, acts: Vec::new(), skipped: None };
    for act in &story.acts {
        report(Progress::Begins(act));
        match play(act, listener.clone()).await {
            Ok(played) => {
                report(Progress::Ended(&played));
                run.acts.push(played);
            }
            Err(error) => run.skipped = Some(error.downcast::<Skipped>().context(story.name)?.0),
        }
    }
    Ok(run)
}

/// All stories, in reading order.
pub fn stories() -> impl Iterator<Item = &'static Story> {
    GROUPS.iter().flat_map(|(_, stories)| stories.iter().copied())
}

/// The story with this name.
pub fn find(name: &str) -> Option<&'static Story> {
    stories().find(|story| story.name == name)
}
