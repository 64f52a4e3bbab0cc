//! `tenure simulate`: runs a cluster on simulated clocks, disks and networks, and injects faults.
//!
//! The members run the real code, and the checks that search for bugs in Tenure apply to this run
//! too (`crates/sim`). The same seed always gives the same run.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::TypedValueParser;
use serde_json::{Value, json};
use tenure_sim::world::{EventKind, Fault, RunReport, Subject, TimelineEvent, play};
use tenure_tour::scene::{Kind, Scene, Step, Tone};

use crate::arguments::zero::ZeroIsAValue;
use crate::common::{duration, one_of};
use crate::error::{CommandResult, Failure, exit};
use crate::output::{format_duration, format_duration_ms, show_document};

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure simulate                                 one fault after the other
  tenure simulate --fault partition --members 5
  tenure simulate --fault pause --html run.html   the same as a picture")]
pub(crate) struct SimulateArgs {
    /// Seed; the same one gives the same run [default: a random one, which is printed]
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    seed: Option<u64>,
    /// Number of members, up to 5
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=5)
    )]
    members: u8,
    /// Fault to inject; several are injected round robin
    #[arg(
        long = "fault",
        value_name = "FAULT",
        value_parser = faults(),
        default_values = ["crash", "partition", "pause"]
    )]
    faults: Vec<Option<Fault>>,
    /// How long to inject faults, in simulated time
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = duration)]
    length: Duration,
    /// Write a page with a picture of the run
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

const LENGTH_MAX: Duration = Duration::from_secs(600);

const FAULTS: [(&str, &str, Option<Fault>); 9] = [
    ("crash", "a member is killed, and starts again", Some(Fault::Crash)),
    ("power", "the same, and what was not on its disk is lost", Some(Fault::Power)),
    ("pause", "a member is frozen for some seconds", Some(Fault::Pause)),
    ("partition", "some members cannot reach the others", Some(Fault::Partition)),
    ("slow-network", "messages between members are slow", Some(Fault::SlowNetwork)),
    ("lossy-network", "one message in four is lost", Some(Fault::LossyNetwork)),
    ("clock", "the clock of a member jumps by hours", Some(Fault::Clock)),
    ("disk-full", "the disk of a member is full", Some(Fault::DiskFull)),
    ("none", "nothing goes wrong", None),
];

fn faults() -> impl TypedValueParser<Value = Option<Fault>> {
    one_of(FAULTS)
}

/// Simulates one seed, and prints its timeline and a summary. `--html` also writes them as a page.
pub(crate) fn run(args: SimulateArgs) -> CommandResult {
    // Keep the seed short, so that it is easy to type.
    let seed = args.seed.unwrap_or_else(|| RandomState::new().build_hasher().finish() % 1_000_000);
    if args.length > LENGTH_MAX {
        return Err(Failure::usage(format!("--length is at most {}", format_duration(LENGTH_MAX))));
    }

    // A single member cannot suffer faults between members. Fail if no other fault remains.
    let mut faults: Vec<Fault> = args.faults.iter().copied().flatten().collect();
    let wants_faults = !faults.is_empty();
    faults.retain(|fault| args.members > 1 || !fault.is_between_members());
    if wants_faults && faults.is_empty() {
        return Err(Failure::usage("a single member has no network to other members")
            .hint("add --members 3"));
    }

    let repeat_command = command(seed, &args);
    let length_ms = args.length.as_millis() as u64;
    let report = play(seed, args.members.into(), length_ms, &faults).map_err(|reason| {
        let hint = format!(
            "this is a bug in Tenure. Please report it with the command that shows it:\n  \
             {repeat_command}"
        );
        Failure::new(exit::FAILURE, format!("the cluster has violated a guarantee: {reason}"))
            .hint(hint)
    })?;

    let summary = summary(&args, &report, &repeat_command);
    if let Some(file) = &args.html {
        let title = format!("{} members, seed {seed}", args.members);
        let page = tenure_tour::book::simulation_page(
            &title,
            &summary,
            &scene(args.members.into(), &report.timeline),
        );
        std::fs::write(file, page).map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot write {}: {error}", file.display()))
        })?;
    }

    show_document(seed, document(seed, &args, &report), || {
        for TimelineEvent { at_us, subject, event_kind } in &report.timeline {
            out!("{:>7.3} s  {:<9}{event_kind}", *at_us as f64 / 1e6, subject.to_string());
        }
        out!();
        for line in &summary {
            out!("{line}");
        }
    })
}

/// The command that repeats this run.
fn command(seed: u64, args: &SimulateArgs) -> String {
    let name = |fault: &Option<Fault>| {
        FAULTS.iter().find(|(.., known)| known == fault).map_or("", |(name, ..)| name)
    };
    let faults: String =
        args.faults.iter().map(|fault| format!(" --fault {}", name(fault))).collect();
    let length = match args.length.as_millis() as u64 {
        ms if ms % 1_000 == 0 => format!("{}s", ms / 1_000),
        ms => format!("{ms}ms"),
    };
    format!("tenure simulate --seed {seed} --members {}{faults} --length {length}", args.members)
}

fn summary(args: &SimulateArgs, played: &RunReport, repeat_command: &str) -> Vec<String> {
    let calls = played.calls;
    vec![
        format!(
            "{} calls got a response. {} were refused and changed nothing. {} had no response, and \
             may have been done or not.",
            calls.completed, calls.refused, calls.unknown
        ),
        "No acknowledged write was lost, and no term had two leaders.".to_owned(),
        "A leader that is cut off may still believe that it leads, but it can confirm no write."
            .to_owned(),
        format!(
            "The faults ended after {}. {} later every member served.",
            format_duration(args.length),
            format_duration_ms(played.recovery_ms)
        ),
        format!("The same run again: {repeat_command}"),
    ]
}

fn document(seed: u64, args: &SimulateArgs, played: &RunReport) -> Value {
    let moment = |event: &TimelineEvent| {
        json!({
            "at_ms": event.at_us / 1_000,
            "subject": event.subject.to_string(),
            "event": event.event_kind.to_string(),
        })
    };
    json!({
        "seed": seed.to_string(),
        "members": args.members,
        "length_ms": args.length.as_millis() as u64,
        "moments": played.timeline.iter().map(moment).collect::<Vec<_>>(),
        "completed": played.calls.completed,
        "refused": played.calls.refused,
        "unknown": played.calls.unknown,
        "terms": played.terms, "recovery_ms": played.recovery_ms,
    })
}

/// Builds the run's timeline diagram: a lane for each member, one for the network, and one for the
/// clients.
fn scene(members: usize, moments: &[TimelineEvent]) -> Scene {
    let mut scene = Scene { by_time: true, ..Scene::default() };
    let all = (0..members).map(Subject::Member).chain([Subject::Network, Subject::Clients]);
    for subject in all {
        scene.lane(&subject.to_string());
    }

    let mut leads = vec![false; members];
    for TimelineEvent { at_us, subject, event_kind } in moments {
        let subject = if *subject == Subject::All { Subject::Network } else { *subject };
        let lane = scene.lane(&subject.to_string());
        // Each event becomes a step in its lane: a lasting state, the end of a state (`Idle`), or a
        // mark at one moment. The tone selects its colour, and `Held` is that of a leader.
        let (kind, tone) = match event_kind {
            EventKind::Leads { .. } => (Kind::State, Tone::Held),
            // A leader that resumes after a pause still believes that it leads, until another
            // member contradicts it.
            EventKind::Resumes if leads[lane] => (Kind::State, Tone::Held),
            EventKind::Starts
            | EventKind::Resumes
            | EventKind::StepsDown
            | EventKind::NetworkRestored
            | EventKind::Heals => (Kind::Idle, Tone::Plain),
            EventKind::Crashes
            | EventKind::LosesPower
            | EventKind::Stops(_)
            | EventKind::Freezes => (Kind::State, Tone::Over),
            EventKind::CutOff(_) | EventKind::Slow | EventKind::Lossy | EventKind::NotServed => {
                (Kind::State, Tone::Waiting)
            }
            EventKind::Served => (Kind::State, Tone::Done),
            EventKind::ClockJumps(_) | EventKind::DiskFull | EventKind::DiskFreed => {
                (Kind::Mark { to: None }, Tone::Plain)
            }
        };

        // Remember which members believe that they lead. A freeze does not change that.
        let is_member = lane < members;
        let changes_state = matches!(kind, Kind::State | Kind::Idle);
        if is_member && changes_state && *event_kind != EventKind::Freezes {
            leads[lane] = tone == Tone::Held;
        }

        let text = match event_kind {
            // Omit why the member stopped, because the text is too long for the diagram.
            EventKind::Stops(_) => "stops".to_owned(),
            _ => event_kind.to_string(),
        };
        scene.steps.push(Step { at_us: *at_us, lane, kind, tone, text });
    }
    scene
}
