//! `tenure schedule`: adds jobs at certain times, and runs the ticks that an outage has missed.

use std::ffi::OsString;
use std::path::Path;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use tenure_client::{Client, Error};
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::schedule_expect::Fact;

use crate::commands::queue::JobArgs;
use crate::common::{duration_ms, flag, operands, print_deleted, text_or_bytes};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::{ListArgs, format_duration_ms, preview, print_fields, show};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure schedule put nightly '0 3 * * *' reports
  tenure schedule run nightly     adds its job now
  tenure schedule get nightly     its next ticks, and any that it has missed
  tenure schedule pause nightly
  tenure schedule delete nightly";

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Create or change a schedule, and print its next ticks
    #[command(aliases = ["set", "add", "create"])]
    Put(Box<SchedulePutArgs>),
    /// List schedules
    List(ListArgs),
    /// Show a schedule with its next ticks, and those that it has missed
    Get { name: String },
    /// Add the job of a schedule now, even if it is paused
    Run {
        name: String,
        /// Run the missed tick of this time, once, with its time and its effect key
        ///
        /// Write it as `schedule get` shows it, or without an offset for the schedule's time zone.
        /// The calendar does not move. Only `tenure serve --dev` accepts a future time.
        #[arg(long, value_name = "TIME", value_parser = tick_time)]
        at: Option<TickTime>,
        /// Also run a past tick that is not listed as missed, or is from before a restore; its job
        /// may have run before
        #[arg(long, requires = "at")]
        force: bool,
    },
    /// Give up the ticks that a schedule has missed
    Dismiss { name: String },
    /// Skip all ticks until `resume`
    Pause { name: String },
    /// Continue a paused schedule from now
    Resume { name: String },
    /// Delete a schedule; the jobs that it has added stay
    Delete { name: String },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure schedule put nightly '0 3 * * *' reports full --zone Europe/Berlin
  tenure schedule put poll '@every 90s' feeds --no-overlap")]
pub(crate) struct SchedulePutArgs {
    name: String,
    /// Minute, hour, day of the month, month, day of the week; or @hourly, @daily, @weekly,
    /// @monthly, @yearly, '@every 90s'
    calendar: String,
    /// The queue for its jobs. `tenure queue work` runs a program for each of them
    queue: String,
    /// The payload of its jobs; `-` reads standard input
    payload: Option<OsString>,
    /// The time zone of the calendar, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Skip a tick that is later than this [default: after an outage, the last due tick runs]
    #[arg(long, alias = "grace", value_name = "DURATION", value_parser = duration_ms)]
    max_late: Option<u64>,
    /// A tick adds no job while the previous one is not done
    #[arg(long, conflicts_with = "merge_key")]
    no_overlap: bool,
    /// A tick adds no job while one with this merge key is not done
    #[arg(long, value_name = "KEY")]
    merge_key: Option<String>,
    #[command(flatten)]
    job: JobArgs,
    /// Drop the zone, the payload and the options of an existing schedule that are not repeated
    #[arg(long)]
    replace: bool,
    /// Only if the schedule does not exist (exit code 10)
    #[arg(long, conflicts_with = "if_revision")]
    if_absent: bool,
    /// Only if its last change has this revision (exit code 10)
    #[arg(long, value_name = "N")]
    if_revision: Option<u64>,
}

pub(crate) async fn run(common: &CommonArgs, command: ScheduleCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        ScheduleCommand::Put(args) => put_schedule(&client, *args).await,
        ScheduleCommand::List(args) => {
            list!(
                client, ScheduleListRequest { prefix: args.prefix } => schedules, args.limit,
                SCHEDULE_HEADINGS, row
            )
        }
        ScheduleCommand::Get { name } => {
            let request = v1::ScheduleGetRequest { name: name.clone(), ..Default::default() };
            let reply = client.read(request).await?;
            show::<v1::ScheduleGetReply>(name, || {
                print_schedule(&reply.schedule.unwrap_or_default())
            })
        }
        ScheduleCommand::Dismiss { name } => {
            let request = v1::ScheduleDismissRequest { name: name.clone(), ..Default::default() };
            let reply = client.change(request).await?;
            show::<v1::ScheduleDismissReply>(name, || {
                out!("{}", if reply.dismissed { "dismissed" } else { "no ticks were missed" })
            })
        }
        ScheduleCommand::Run { name, at, force } => {
            let at_unix_ms = match at {
                Some(at) => Some(at.unix_ms(&client, &name).await?),
                None => None,
            };
            let request = v1::ScheduleRunRequest {
                name: name.clone(),
                at_unix_ms,
                force,
                ..Default::default()
            };
            let reply = client.change(request).await.map_err(|error| run_failure(&name, error))?;
            let job = reply.job.unwrap_or_default();
            show::<v1::ScheduleRunReply>(&job.id, || {
                out!("{}{}", job.id, if job.duplicate { " duplicate" } else { "" })
            })
        }
        ScheduleCommand::Pause { name } => {
            let request = v1::SchedulePauseRequest { name: name.clone(), ..Default::default() };
            client.change(request).await?;
            show::<v1::SchedulePauseReply>(name, || out!("paused"))
        }
        ScheduleCommand::Resume { name } => {
            let request = v1::ScheduleResumeRequest { name: name.clone(), ..Default::default() };
            client.change(request).await?;
            show::<v1::ScheduleResumeReply>(name, || out!("resumed"))
        }
        ScheduleCommand::Delete { name } => {
            let request = v1::ScheduleDeleteRequest { name: name.clone(), ..Default::default() };
            let reply = client.change(request).await?;
            show::<v1::ScheduleDeleteReply>(name, || print_deleted(reply.deleted))
        }
    }
}

/// The time of a tick, as the user has written it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TickTime {
    Exact(Timestamp),
    /// In the time zone of the schedule.
    Local(DateTime),
}

fn tick_time(text: &str) -> Result<TickTime, String> {
    let time = text.parse().map(TickTime::Exact).or_else(|_| text.parse().map(TickTime::Local));
    time.map_err(|_| {
        "write a time such as 2027-01-31T03:00 or 2027-01-31T03:00:00+01:00".to_owned()
    })
}

impl TickTime {
    async fn unix_ms(self, client: &Client, name: &str) -> Result<u64, Failure> {
        let at = match self {
            Self::Exact(at) => at,
            Self::Local(local) => {
                let request =
                    v1::ScheduleGetRequest { name: name.to_owned(), ..Default::default() };
                let zone = client.read(request).await?.schedule.unwrap_or_default().time_zone;
                let zone = if zone.is_empty() { Ok(TimeZone::UTC) } else { TimeZone::get(&zone) };
                zone.and_then(|zone| zone.to_timestamp(local))
                    .map_err(|error| Failure::usage(error.to_string()))?
            }
        };
        at.as_millisecond().try_into().map_err(|_| Failure::usage("--at cannot be before 1970"))
    }
}

fn run_failure(name: &str, error: Error) -> Failure {
    let fact = |name: &str| error.problem()?.facts.get(name).cloned();
    let hint = if let Some(next) = fact("next").and_then(|ms| ms.parse().ok()) {
        Some(format!("the following tick is {}", format_in_zone(next, "UTC")))
    } else {
        let get = format!("{} schedule get {}", command_prefix(), operands([name]));
        match fact("state").as_deref() {
            Some("not-missed") => {
                Some(format!("`{get}` shows the missed ticks; --force runs this one anyway"))
            }
            Some("may-have-run") => {
                Some("check your own records, and add --force if it has not run".to_owned())
            }
            _ => None,
        }
    };
    Failure::from(error).hint_if(hint)
}

const SCHEDULE_HEADINGS: &str = "NAME, CALENDAR, QUEUE, STATE, LAST, RESULT, NEXT";

fn print_schedule(schedule: &v1::Schedule) {
    let mut fields: Vec<_> =
        SCHEDULE_HEADINGS.split(", ").map(str::to_lowercase).zip(row(schedule)).collect();
    fields.extend(
        schedule
            .next_unix_ms
            .iter()
            .skip(1)
            .map(|at| ("then".to_owned(), format_in_zone(*at, &schedule.time_zone))),
    );
    let payload = schedule
        .job
        .as_ref()
        .map(|job| preview(text_or_bytes(&job.payload, &job.payload_bytes)))
        .unwrap_or_default();
    let more = [
        ("zone", &schedule.time_zone),
        ("payload", &payload),
        ("last job", &schedule.job_id),
        ("error", &schedule.last_error),
    ];
    fields.extend(more.map(|(name, value)| (name.to_owned(), value.clone())));
    fields.extend(missed_ticks(schedule).into_iter().map(|line| ("missed".to_owned(), line)));
    print_fields(&fields);

    let tenure = command_prefix();
    let name = operands([&schedule.name]);
    if let Some(range) = schedule.missed.first() {
        let at = format_in_zone(range.first_unix_ms, &range.time_zone);
        let run = format!("{tenure} schedule run --at {at} {name}");
        if range.may_have_run {
            out!("\nif the first has not run:  {run} --force");
        } else {
            out!("\nrun the first missed tick: {run}");
        }
    }
    if !schedule.missed.is_empty() || schedule.missed_unlisted > 0 {
        out!("give up all missed ticks:  {tenure} schedule dismiss {name}");
    }
}

/// One line for each range of missed ticks.
fn missed_ticks(schedule: &v1::Schedule) -> Vec<String> {
    let unlisted = schedule.missed_unlisted;
    let older =
        (unlisted > 0).then(|| format!("{unlisted} older ticks, which are no longer listed"));
    let ranges = schedule.missed.iter().map(|range| {
        let [first, last] = [range.first_unix_ms, range.last_unix_ms]
            .map(|at| format_in_zone(at, &range.time_zone));
        let ticks = match range.count {
            1 => first,
            count => format!("{first} to {last} ({count} ticks)"),
        };
        if range.may_have_run { format!("{ticks}: may have run before a restore") } else { ticks }
    });
    older.into_iter().chain(ranges).collect()
}

/// Creates or replaces a schedule, and prints the next times at which it adds a job.
async fn put_schedule(client: &Client, args: SchedulePutArgs) -> CommandResult {
    // In a crontab, the command follows the calendar, so users may put a program where the queue
    // belongs.
    let tenure = command_prefix();
    let is_path = ["./", "../", "~/"].iter().any(|start| args.queue.starts_with(start));
    if is_path || args.queue.starts_with('/') && Path::new(&args.queue).is_file() {
        let reason = format!(
            "`{}` looks like a program, but a schedule only adds jobs to a queue",
            args.queue
        );
        return Err(Failure::usage(reason).hint(format!(
            "name a queue, and keep a worker running for it:\n  {tenure} schedule put {}\n  \
             {tenure} queue work {}",
            operands([&args.name, &args.calendar, &args.name]),
            operands([&args.name, &args.queue])
        )));
    }

    if !args.replace && !args.if_absent {
        refuse_to_drop_settings(client, &args).await?;
    }

    let expect = if args.if_absent {
        Some(Fact::Absent(true))
    } else {
        args.if_revision.map(Fact::Revision)
    };
    let zone = args.zone.unwrap_or_default();
    let request = v1::SchedulePutRequest {
        name: args.name.clone(),
        calendar: args.calendar,
        time_zone: zone.clone(),
        queue: args.queue.clone(),
        job: Some(v1::NewJob {
            merge_key: args.merge_key.unwrap_or_default(),
            ..args.job.job(args.payload.unwrap_or_default())?
        }),
        no_overlap: args.no_overlap,
        expect: expect.map(|fact| v1::ScheduleExpect { fact: Some(fact) }),
        grace_ms: args.max_late,
        ..Default::default()
    };
    let stored = client.change(request).await?;

    show::<v1::SchedulePutReply>(&args.name, || {
        out!(
            "{} at revision {}",
            if stored.created { "created" } else { "stored" },
            stored.revision
        );
        for at in &stored.next_unix_ms {
            out!("next {}", format_in_zone(*at, &zone));
        }
        out!(
            "its jobs go to the queue `{}`, which needs a worker: {tenure} queue work {} COMMAND",
            args.queue,
            operands([&args.queue])
        );
    })
}

/// Refuses a `put` that leaves out something that the schedule has. Its author may only have meant
/// to change the calendar.
async fn refuse_to_drop_settings(client: &Client, args: &SchedulePutArgs) -> Result<(), Failure> {
    let request = v1::ScheduleGetRequest { name: args.name.clone(), ..Default::default() };
    let Some(old) = optional(client.read(request).await)?.and_then(|reply| reply.schedule) else {
        return Ok(());
    };
    let job = old.job.unwrap_or_default();
    let new = &args.job;

    let text = |name: &str, value: &str| (!value.is_empty()).then(|| flag(name, value));
    let time = |name: &str, ms: u64| (ms > 0).then(|| format!("{name} {ms}ms"));
    let payload = text_or_bytes(&job.payload, &job.payload_bytes);
    let zone = if old.time_zone == "UTC" { "" } else { &old.time_zone };

    // Each row says whether the command has a setting, and how it would keep the old one.
    let has_merge = args.no_overlap || args.merge_key.is_some();
    let settings = [
        (
            args.payload.is_some(),
            (!payload.is_empty()).then(|| format!("the payload `{}`", preview(payload))),
        ),
        (args.zone.is_some(), text("--zone", zone)),
        (args.max_late.is_some(), time("--max-late", old.grace_ms)),
        (has_merge, old.no_overlap.then(|| "--no-overlap".to_owned())),
        (has_merge || old.no_overlap, text("--merge-key", &job.merge_key)),
        (new.delay.is_some(), time("--delay", job.delay_ms)),
        (
            new.priority.is_some(),
            (job.priority != 0).then(|| format!("--priority {}", job.priority)),
        ),
        (!new.group.is_empty(), text("--group", &job.group)),
        (!new.tenant.is_empty(), text("--tenant", &job.tenant)),
        (new.max_attempts.is_some(), job.max_attempts.map(|max| format!("--max-attempts {max}"))),
        (new.visibility.is_some(), time("--visibility", job.visibility_ms())),
        (new.ttl.is_some(), time("--ttl", job.ttl_ms())),
        (false, job.retention_ms.map(|_| "the retention of its jobs".to_owned())),
    ];
    let headers = job.headers.iter().map(|(name, value)| {
        let is_given = new.headers.iter().any(|(given, _)| given == name);
        (is_given, text("--header", &format!("{name}={value}")))
    });

    let left_out = settings.into_iter().chain(headers).filter(|(is_given, _)| !is_given);
    let dropped: Vec<_> = left_out.filter_map(|(_, old)| old).collect();
    if dropped.is_empty() {
        return Ok(());
    }
    let reason = format!("schedule `{}` would lose {}", args.name, dropped.join(", "));
    let hint = "repeat what it should keep, or add --replace to drop the rest";
    Err(Failure::new(exit::CONFLICT, reason).hint(hint))
}

/// Formats a time in the zone of the schedule, or in UTC if this machine does not know the zone. It
/// keeps any milliseconds, because `--at` needs the exact time of an `@every` tick.
fn format_in_zone(unix_ms: u64, zone: &str) -> String {
    let zone = jiff::tz::db().get(zone).unwrap_or(TimeZone::UTC);
    let at = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    at.unwrap_or_default().to_zoned_datetime(zone).strftime("%Y-%m-%dT%H:%M:%S%.f%:z").to_string()
}

fn row(schedule: &v1::Schedule) -> Vec<String> {
    let state = match schedule.state.as_str() {
        "late" => format!("late by {}", format_duration_ms(schedule.late_ms)),
        "failing" => format!("failing (job {})", schedule.failed_job_id),
        "waiting" => "waiting for its jobs".to_owned(),
        "overlapping" => format!("overlapping ({} skipped)", schedule.skipped),
        state => state.to_owned(),
    };
    let format_time = |at: Option<u64>| {
        at.map_or_else(|| "-".to_owned(), |at| format_in_zone(at, &schedule.time_zone))
    };
    let last = Some(schedule.last_run_unix_ms).filter(|at| *at > 0);
    let result = if schedule.last_run_state.is_empty() { "-" } else { &schedule.last_run_state };
    row![
        schedule.name,
        schedule.calendar,
        schedule.queue,
        state,
        format_time(last),
        result,
        format_time(schedule.next_unix_ms.first().copied())
    ]
}
