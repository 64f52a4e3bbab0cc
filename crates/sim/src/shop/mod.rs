//! A year in a shop: an application runs on the real state machine, and an audit checks its orders.
//!
//! The other cases test one mechanism under faults. This one looks for faults between features, and
//! over time.
//!
//! - `customers` buy tickets, parcels and top-ups. They cancel, ask for refunds, and retry.
//! - `program` is the shop's code, as the guides write it. `client` and `worker` follow the
//!   protocol of `clients/README.md`.
//! - `providers` are the other systems. Their records say what has really happened.
//! - `operator` does what the guides advise, hours or days late. `repair` is the work after a
//!   restore.
//! - `events` has the faults. Each seed enables only some, so that rare combinations get a turn.
//! - `audit` compares the providers' records with Tenure's public reads.
//!
//! Every actor is an async task of `scheduler`, and the clock jumps to the next thing that is due.
//! The faults stop after ten months, and the audit runs at the end of the year.
//!
//! # Limits
//!
//! There is one log and no network, so no response is lost unless its caller crashes. The shop's
//! log of a lost period is complete. The program makes none of the mistakes that the page of
//! guarantees lists: for example, no request is under way for longer than `settle` waits.
//!
//! The old rules have known faults, so only crashes and providers' failures come before an upgrade.
//! The member's health is not simulated: the operator sees the state's counts and its memory.

mod audit;
mod client;
mod cluster;
mod customers;
mod events;
mod operator;
mod orders;
mod program;
mod providers;
mod repair;
mod scheduler;
mod worker;

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;
use std::rc::Rc;

pub use audit::Problem;
pub use events::missing_events;

use self::audit::Finding;
use self::cluster::Cluster;
use self::events::Plan;
use self::orders::{OrderId, Orders};
use self::program::Release;
use self::providers::Providers;
use self::repair::Backup;
use self::scheduler::{Owner, Scheduler};
use crate::random::Random;
use crate::trace::Counts;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// 1 January 2030. All times are in milliseconds since 1970.
const NEW_YEAR: u64 = 1_893_456_000_000;
const FAULTS_END: u64 = NEW_YEAR + 300 * DAY;
const YEAR_END: u64 = NEW_YEAR + 365 * DAY;

/// How many lines of a story are printed, half from each end.
const STORY_LINES: usize = 160;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The newest rules that the cluster has.
    pub cluster_version: u16,
    /// Print the story of every order.
    pub verbose: bool,
}

/// Runs one seed.
///
/// # Errors
/// The audit's first finding, with the story of its order.
pub fn run(seed: u64, options: Options) -> Result<Counts, String> {
    let shop = Shop::run_year(seed, options, options.verbose);
    if options.verbose {
        println!("{}", shop.story(|_| true).join("\n"));
    }

    let first = shop.findings.borrow().first().cloned();
    first.map_or_else(|| Ok(shop.counts()), |finding| Err(explain(seed, options, &finding)))
}

/// Runs one seed, and returns the report of its first finding of this kind.
pub fn find(seed: u64, options: Options, problem: Problem) -> Option<String> {
    let findings = Shop::run_year(seed, options, false).findings.take();
    let finding = findings.iter().find(|finding| finding.problem == problem)?;
    Some(explain(seed, options, finding))
}

/// Repeats the year to collect the story, which would slow down the seeds that pass.
fn explain(seed: u64, options: Options, finding: &Finding) -> String {
    let shop = Shop::run_year(seed, options, true);
    let mut story = shop.story(|order| order.is_none() || order == finding.order);
    if story.len() > STORY_LINES {
        let middle = STORY_LINES / 2..story.len() - STORY_LINES / 2;
        story.splice(middle, ["...".to_owned()]);
    }
    story.iter().fold(finding.to_string(), |mut report, line| {
        write!(report, "\n  {line}").expect("a string grows as needed");
        report
    })
}

struct StoryLine {
    at: u64,
    /// `None` if the line concerns the whole shop.
    order: Option<OrderId>,
    text: String,
}

/// Everything that the actors share. No borrow is held across an `await`.
struct Shop {
    tasks: Scheduler,
    random: RefCell<Random>,
    plan: RefCell<Plan>,
    cluster: RefCell<Cluster>,
    providers: RefCell<Providers>,
    orders: RefCell<Orders>,
    release: Cell<Release>,
    /// The backup to which the cluster will return.
    backup: RefCell<Option<Backup>>,
    findings: RefCell<Vec<Finding>>,
    story: Option<RefCell<Vec<StoryLine>>>,
}

impl Shop {
    fn run_year(seed: u64, options: Options, has_story: bool) -> Rc<Self> {
        let mut random = Random::new(seed);
        let plan = Plan::draw(&mut random, options.cluster_version);
        let shop = Rc::new(Self {
            tasks: Scheduler::new(NEW_YEAR),
            cluster: RefCell::new(Cluster::new(&plan, options.cluster_version)),
            random: RefCell::new(random),
            plan: RefCell::new(plan),
            providers: RefCell::default(),
            orders: RefCell::default(),
            release: Cell::default(),
            backup: RefCell::default(),
            findings: RefCell::default(),
            story: has_story.then(RefCell::default),
        });

        program::start(&shop);
        customers::start(&shop);
        events::start(&shop);
        shop.spawn(operator::watch);

        while shop.now() < YEAR_END {
            shop.advance();
        }
        shop.tasks.clear();
        audit::close_year(&shop);
        shop
    }

    /// Runs the next task, or the cluster's next deadline if that comes first.
    fn advance(&self) {
        let task_at = self.tasks.next_due().unwrap_or(YEAR_END).min(YEAR_END);
        let deadline = self.cluster.borrow().next_deadline().filter(|at| *at <= task_at);

        self.tasks.move_clock(deadline.unwrap_or(task_at));
        if deadline.is_some() {
            self.apply_deadlines();
        } else {
            self.tasks.run_due();
        }
    }

    fn now(&self) -> u64 {
        self.tasks.now()
    }

    /// Starts a task that no crash or freeze affects.
    fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(&Rc<Self>) + 'static) {
        let shop = self.clone();
        self.tasks.spawn(Owner::default(), async move { task(&shop).await });
    }

    fn between(&self, low: u64, high: u64) -> u64 {
        self.random.borrow_mut().between(low, high)
    }

    fn one_in(&self, n: u64) -> bool {
        self.random.borrow_mut().chance(1, n)
    }

    /// A random duration up to one of these limits, so that short ones are as common as long ones.
    fn duration(&self, limits: &[u64]) -> u64 {
        let limit = *self.random.borrow_mut().pick(limits);
        self.between(limit / 10, limit)
    }

    fn log(&self, order: Option<OrderId>, text: impl FnOnce() -> String) {
        if let Some(story) = &self.story {
            story.borrow_mut().push(StoryLine { at: self.now(), order, text: text() });
        }
    }

    /// The selected lines of the story. One that repeats a recent line is left out, because a job
    /// that waits for a decision runs every ten minutes.
    fn story(&self, selects: impl Fn(Option<OrderId>) -> bool) -> Vec<String> {
        let story = self.story.as_ref().expect("the year has run with its story").borrow();
        let mut kept: Vec<&StoryLine> = Vec::new();
        for line in story.iter().filter(|line| selects(line.order)) {
            let mut recent = kept.iter().rev().take(12);
            if !recent.any(|seen| seen.order == line.order && seen.text == line.text) {
                kept.push(line);
            }
        }

        let format = |line: &StoryLine| {
            let subject = line.order.map_or_else(|| "shop".to_owned(), |order| order.to_string());
            format!("{} {subject}: {}", date(line.at), line.text)
        };
        kept.into_iter().map(format).collect()
    }
}

fn date(at: u64) -> String {
    let ms = at - NEW_YEAR;
    let (hour, minute, second) = (ms % DAY / HOUR, ms % HOUR / MINUTE, ms % MINUTE / SECOND);
    format!("day {:3} {hour:02}:{minute:02}:{second:02}", ms / DAY)
}
