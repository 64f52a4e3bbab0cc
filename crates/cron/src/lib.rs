//! Parses the calendars of schedules (cron expressions), and computes their next tick.
//!
//! A calendar means the same as in a crontab, by the rules of cron(8) in Vixie's cron and cronie.
//! It can also use what other schedulers have added, such as Quartz and Kubernetes: `?`, steps
//! without an end (`5/10`), ranges that wrap around (`22-2`), and `L`, `W` and `#`. The days
//! of the week always have the numbers of cron(8), although Quartz counts from Sunday = 1.
//!
//! - An accepted calendar has a tick within the next century. An error names the field and the
//!   reason.
//! - The next tick depends only on the calendar and the instant, and is always later than the
//!   instant.
//! - Jobs at fixed hours are neither lost nor repeated when daylight saving time begins or ends. If
//!   their time is skipped, they run right after the change; if it occurs twice, they run the first
//!   time only. If the minute or the hour begins with `*` (or `?` or `0/`, which mean the same),
//!   the calendar simply follows the clock.
//! - A clock change of three hours or more, such as when a country crosses the date line, gets no
//!   special treatment: all calendars follow the new time.
//!
//! `croner` parses the fields, and finds the next match in local time. We convert that to an
//! instant ourselves, because at a clock change `croner` can lose a tick that cronie runs.
//!
//! The rules of time zones are built in, so they may differ between members of different releases.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod ticks;

use croner::CronError;
use croner::parser::CronParser;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

pub use crate::ticks::{is_ahead, position_of, tick_of};

/// Instants and durations in this module are in milliseconds; instants count from 1970.
const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const EVERY_MAX: u64 = 366 * DAY;
/// The search for the next tick ends after a century: every valid calendar recurs within that time.
const CENTURY: i64 = 36_525 * DAY as i64;
const DAY_MINUTES: i64 = 24 * 60;
/// The threshold from which a clock change counts as a correction rather than a daylight saving
/// transition.
const CORRECTION: i64 = 3 * HOUR as i64;
/// The spacing between catch-up ticks, which a clock change skipped and which run right after it.
/// It is reduced if they would not fit into one minute.
const CATCH_UP_SPACING: i64 = 10 * SECOND as i64;

const NAMES: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

/// One of the five cron fields: its name, its range, and the names of its values in order.
struct CronField {
    name: &'static str,
    min: u32,
    max: u32,
    /// The number of distinct values. For weekdays it is less than the range, because Sunday is
    /// both 0 and 7.
    cycle: u32,
    names: &'static [&'static str],
}

const MONTHS: [&str; 12] = [
    "JANUARY",
    "FEBRUARY",
    "MARCH",
    "APRIL",
    "MAY",
    "JUNE",
    "JULY",
    "AUGUST",
    "SEPTEMBER",
    "OCTOBER",
    "NOVEMBER",
    "DECEMBER",
];
const WEEKDAYS: [&str; 7] =
    ["SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY"];

const FIELDS: [CronField; 5] = [
    CronField { name: "minute", min: 0, max: 59, cycle: 60, names: &[] },
    CronField { name: "hour", min: 0, max: 23, cycle: 24, names: &[] },
    CronField { name: "day of the month", min: 1, max: 31, cycle: 31, names: &[] },
    CronField { name: "month", min: 1, max: 12, cycle: 12, names: &MONTHS },
    CronField { name: "day of the week", min: 0, max: 7, cycle: 7, names: &WEEKDAYS },
];

/// The most ticks that are counted at once.
pub const COUNT_MAX: u64 = 100_000;

/// A calendar in its time zone.
#[derive(Debug)]
pub struct Calendar {
    rule: CalendarRule,
    zone: TimeZone,
}

#[derive(Debug)]
enum CalendarRule {
    Every(u64),
    Cron(Box<Cron>),
}

#[derive(Debug)]
struct Cron {
    pattern: croner::Cron,
    /// The 3 of `L-3`, which `croner` lacks: each tick is this many days before a match.
    days_early: i64,
    /// Whether the minute or the hour field begins with `*`, so that clock changes need no special
    /// rules.
    follows_clock: bool,
}

/// Why a calendar is invalid: the field of the request, and the reason.
#[derive(Debug, PartialEq)]
pub struct CalendarError {
    pub field: &'static str,
    pub reason: String,
}

impl Calendar {
    /// Reads a calendar; an empty zone is UTC.
    pub fn read(text: &str, zone: &str) -> Result<Self, CalendarError> {
        let zone = read_zone(zone)?;
        let rule = read_rule(text).map_err(|reason| CalendarError { field: "calendar", reason })?;
        Ok(Self { rule, zone })
    }

    /// The first tick after an instant. `None` if there is none for a century.
    pub fn next_after(&self, at: u64) -> Option<u64> {
        let cron = match &self.rule {
            CalendarRule::Every(length) => return at.checked_add(*length),
            CalendarRule::Cron(cron) => cron,
        };
        let at = i64::try_from(at).ok()?;
        let until = at.checked_add(CENTURY)?;
        let mut period = OffsetPeriod::of(&self.zone, at)?;
        loop {
            if let Some(tick) = cron.first_in(&period, at, until) {
                return u64::try_from(tick).ok();
            }
            if period.ends >= until {
                return None;
            }
            period = OffsetPeriod::of(&self.zone, period.ends)?;
        }
    }

    /// How far the last tick may be ahead of the clock before the clock counts as having been
    /// wrong. Members' clocks differ slightly, and cron(8) does not repeat fixed-time jobs when the
    /// clock is set back by less than three hours.
    pub fn max_clock_skew_ms(&self) -> u64 {
        match &self.rule {
            CalendarRule::Every(_) => SECOND,
            CalendarRule::Cron(cron) if cron.follows_clock => MINUTE,
            CalendarRule::Cron(_) => CORRECTION as u64,
        }
    }

    /// The last tick up to `now`, but not before `from`, which must itself be a tick.
    pub fn last_until(&self, from: u64, now: u64) -> u64 {
        if let CalendarRule::Every(length) = self.rule {
            return from + now.saturating_sub(from) / length * length;
        }
        // After a long outage of a frequent calendar, this skips nearly all ticks at once.
        let mut starts =
            [HOUR, DAY, 32 * DAY, 366 * DAY].map(|span| now.saturating_sub(span)).into_iter();
        let begins =
            |start: &u64| *start <= from || self.next_after(*start).is_some_and(|next| next <= now);
        let mut last = starts.find(begins).map_or(from, |start| start.max(from));
        while let Some(next) = self.next_after(last).filter(|next| *next <= now) {
            last = next;
        }
        last
    }

    /// The number of ticks from `from`, which must be a tick, up to `until`. It stops at
    /// [`COUNT_MAX`], because a clock that jumps by years must not keep the server busy.
    pub fn count_until(&self, from: u64, until: u64) -> u64 {
        if let CalendarRule::Every(length) = self.rule {
            return until.checked_sub(from).map_or(0, |span| span / length + 1).min(COUNT_MAX);
        }
        let ticks = std::iter::successors(Some(from), |last| self.next_after(*last));
        ticks.take_while(|tick| *tick <= until).take(COUNT_MAX as usize).count() as u64
    }

    /// Whether this is an `@every` calendar, whose ticks depend on when it began.
    pub fn is_interval(&self) -> bool {
        matches!(self.rule, CalendarRule::Every(_))
    }

    /// The first ticks after an instant.
    pub fn ticks_after(&self, at: u64, count: usize) -> Vec<u64> {
        std::iter::successors(self.next_after(at), |last| self.next_after(*last))
            .take(count)
            .collect()
    }
}

/// A period in which the offset of a zone from UTC does not change.
#[derive(Debug)]
struct OffsetPeriod {
    begins: i64,
    /// The first instant after the period.
    ends: i64,
    /// The zone's offset from UTC during the period.
    offset: i64,
    /// The zone's offset from UTC before the period.
    before: i64,
}

impl OffsetPeriod {
    /// The period that contains this instant.
    fn of(zone: &TimeZone, at: i64) -> Option<Self> {
        let time = |ms: i64| Timestamp::from_millisecond(ms).ok();
        let offset_at = |ms: i64| {
            time(ms).map(|time| i64::from(zone.to_offset(time).seconds()) * SECOND as i64)
        };
        let begins = zone
            .preceding(time(at.checked_add(1)?)?)
            .next()
            .map(|change| change.timestamp().as_millisecond());
        let ends = zone
            .following(time(at)?)
            .next()
            .map_or(i64::MAX, |change| change.timestamp().as_millisecond());
        let offset = offset_at(at)?;
        let before = begins.and_then(|begins| offset_at(begins - 1)).unwrap_or(offset);
        Some(Self { begins: begins.unwrap_or(i64::MIN / 2), ends, offset, before })
    }

    /// How far the clocks were set forward at the start of the period. Returns 0 if the change is
    /// too large to be daylight saving time.
    fn step(&self) -> i64 {
        let step = self.offset - self.before;
        if step.abs() < CORRECTION { step } else { 0 }
    }
}

impl Cron {
    /// The first tick after `at` and before `until` within `period`, a time between two clock
    /// changes. Instants are Unix milliseconds, and adding an offset gives local time.
    ///
    /// A calendar with fixed times makes up for the change at the start of the period, so that no
    /// tick is lost or repeated. One that `follows_clock`, such as `*/5 * * * *`, does not.
    fn first_in(&self, period: &OffsetPeriod, at: i64, until: i64) -> Option<i64> {
        let mut from = period.begins.max(at + 1);

        // The clock has jumped forward. The ticks that it has skipped run first, spread over a
        // minute together with the ticks in the minute of the change.
        if !self.follows_clock && period.step() > 0 {
            let gap_start = minute_up(period.begins + period.before);
            let gap_end = minute_up(period.begins + period.offset) + 1;
            let first = self.next_minute(gap_start, gap_end);
            let skipped = std::iter::successors(first, |last| self.next_minute(last + 1, gap_end));
            let count = skipped.count() as i64;

            let spacing = CATCH_UP_SPACING.min(MINUTE as i64 / count.max(1));
            let mut ticks = (0..count).map(|n| period.begins + n * spacing);
            if let Some(tick) = ticks.find(|tick| *tick > at) {
                return Some(tick);
            }
            from = from.max(gap_end * MINUTE as i64 - period.offset);
        }

        // The clock has jumped back, so the first times of day have already occurred once.
        if !self.follows_clock && period.step() < 0 {
            from = from.max(period.begins - period.step());
        }

        // The pattern is matched in local time.
        let ends = period.ends.min(until);
        if from >= ends {
            return None;
        }
        let minute = self.next_minute(
            minute_up(from + period.offset),
            minute_up(ends.saturating_add(period.offset)),
        )?;
        Some(minute * MINUTE as i64 - period.offset)
    }

    /// The first matching minute in `from..until`. Minutes count from 1970 in local time.
    fn next_minute(&self, from: i64, until: i64) -> Option<i64> {
        let early = self.days_early * DAY_MINUTES;
        let start = TimeZone::UTC.to_datetime(Timestamp::from_second((from + early) * 60).ok()?);
        let next = self.pattern.find_next_occurrence(&start, true).ok()?;
        Some(TimeZone::UTC.to_timestamp(next).ok()?.as_second() / 60 - early)
            .filter(|minute| *minute < until)
    }
}

/// The first full minute at or after an instant.
fn minute_up(ms: i64) -> i64 {
    ms.div_euclid(MINUTE as i64) + i64::from(ms.rem_euclid(MINUTE as i64) > 0)
}

fn read_zone(name: &str) -> Result<TimeZone, CalendarError> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    let reason = || format!("`{name}` is not the name of a time zone, such as `Europe/Berlin`");
    jiff::tz::db().get(name).map_err(|_| CalendarError { field: "time_zone", reason: reason() })
}

/// Parses an interval, a name such as `@daily`, or five fields. Refuses a calendar without ticks.
fn read_rule(text: &str) -> Result<CalendarRule, String> {
    let text = text.trim();
    let (name, length) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    if name.eq_ignore_ascii_case("@every") {
        return read_every(length.trim()).map(CalendarRule::Every);
    }

    let fields = match NAMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)) {
        Some((_, fields)) => fields,
        None if text.eq_ignore_ascii_case("@reboot") => {
            return Err(
                "`@reboot` has no time: let the program enqueue its job when it starts".to_owned()
            );
        }
        None if text.starts_with('@') => {
            let names = NAMES.map(|(name, _)| name).join(", ");
            return Err(format!("unknown name `{text}`: use {names} or @every"));
        }
        None => text,
    };
    let cron = read_fields(fields)?;

    // A search in vain ends only in `croner`'s last year, so it begins a century before that.
    let start = Date::constant(croner::YEAR_UPPER_LIMIT as i16 - 100, 1, 1).at(0, 0, 0, 0);
    match cron.pattern.find_next_occurrence(&start, true) {
        Ok(_) => Ok(CalendarRule::Cron(Box::new(cron))),
        Err(_) => Err(format!("`{text}` never comes: no month has such a day")),
    }
}

/// Parses an interval such as `90s` or `1h30m`.
fn read_every(text: &str) -> Result<u64, String> {
    let wrong =
        || format!("`@every {text}` needs a length of whole numbers, such as 90s, 15m or 1h30m");

    let mut rest = text;
    let mut total = 0_u64;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(wrong)?;
        let number: u64 = rest[..digits].parse().map_err(|_| wrong())?;
        let unit = match rest.as_bytes()[digits] {
            b's' => SECOND,
            b'm' => MINUTE,
            b'h' => HOUR,
            b'd' => DAY,
            _ => return Err(wrong()),
        };
        total =
            number.checked_mul(unit).and_then(|more| total.checked_add(more)).ok_or_else(wrong)?;
        rest = &rest[digits + 1..];
    }

    match total {
        0 if text.is_empty() => Err(wrong()),
        SECOND..=EVERY_MAX => Ok(total),
        _ => Err(format!("`@every {text}` is not between a second and 366 days")),
    }
}

/// Parses the five fields of a cron expression. An error names the wrong field.
fn read_fields(text: &str) -> Result<Cron, String> {
    const DAY_FIELD: usize = 2;
    const WEEKDAY_FIELD: usize = 4;

    let texts: Vec<&str> = text.split_whitespace().collect();
    if let Some(zone) = texts.iter().find(|text| text.contains('=')) {
        return Err(format!("`{zone}` does not belong here: the time zone is a separate setting"));
    }
    let &[minute, hour, day, _, weekday] = &texts[..] else {
        let names = FIELDS.each_ref().map(|field| field.name).join(", ");
        let more =
            if texts.len() > 5 { "; seconds, years and commands are not supported" } else { "" };
        return Err(format!("expected 5 fields ({names}), found {}{more}", texts.len()));
    };
    let in_field = |index: usize| {
        let CronField { name, min, max, .. } = &FIELDS[index];
        let text = texts[index];
        move |reason: String| {
            format!("field {}, the {name} ({min} to {max}), is `{text}`: {reason}", index + 1)
        }
    };

    // As in cron(8), either of the two day fields suffices, unless one begins with a star. A `+`
    // before the weekday also asks for both.
    let has_star = |field: &str| field.starts_with(['*', '?']);
    let needs_both_days = has_star(day) || has_star(weekday) || weekday.starts_with('+');
    let parser = CronParser::builder().sloppy_ranges(true).dom_and_dow(needs_both_days).build();
    let parse = |pattern: String| {
        parser.parse(&pattern).map_err(|error| match error {
            CronError::ComponentError(reason) => reason.trim_end_matches('.').to_owned(),
            _ => {
                "expected `*`, a value, a range such as `1-5`, a step such as `*/2`, or a list of \
                these"
                    .to_owned()
            }
        })
    };

    // `croner` lacks `L-3`, three days before the month's last. It gets `L`, and the ticks are
    // shifted afterwards.
    let days_early = read_days_early(day, weekday).map_err(in_field(DAY_FIELD))?;
    let mut fields = Vec::new();
    for (index, field) in FIELDS.iter().enumerate() {
        let text = match index {
            DAY_FIELD if days_early > 0 => "L",
            WEEKDAY_FIELD => weekday.strip_prefix('+').unwrap_or(weekday),
            _ => texts[index],
        };
        let text = field.normalize(text).map_err(in_field(index))?;
        // The errors of `croner` do not name the field, so each is first parsed alone.
        let mut alone = ["*"; 5];
        alone[index] = &text;
        parse(alone.join(" ")).map_err(in_field(index))?;
        fields.push(text);
    }

    // Only a calendar with fixed hours and minutes makes up for a clock change.
    let follows_clock =
        [minute, hour].iter().any(|field| has_star(field) || field.starts_with("0/"));
    Ok(Cron { pattern: parse(fields.join(" "))?, days_early, follows_clock })
}

/// The number in a day of the month such as `L-3`, or 0 for any other day.
fn read_days_early(day: &str, weekday: &str) -> Result<i64, String> {
    let day = day.to_ascii_uppercase();
    let Some((before, days)) = day.split_once("L-") else { return Ok(0) };
    match (before, days.parse(), weekday) {
        ("", Ok(days @ 1..=27), "*" | "?") => Ok(days),
        _ => {
            Err("write one of `L-1` to `L-27` by itself, with `*` as the day of the week"
                .to_owned())
        }
    }
}

impl CronField {
    /// Rewrites what `croner` lacks: full names, `?` in any field, and ranges that wrap around.
    fn normalize(&self, text: &str) -> Result<String, String> {
        let text = text.to_ascii_uppercase().replace('?', "*");
        let text = self.names.iter().fold(text, |text, name| text.replace(name, &name[..3]));
        let items = text.split(',').map(|item| {
            let (range, step) = item.split_once('/').unwrap_or((item, "1"));
            match step.parse() {
                // `*/90` would run every hour, which is not what its author means.
                Ok(step) if step > self.cycle as usize => Err(format!(
                    "a step of {step} is too large for this field: use `@every` for \
                        such an interval"
                )),
                Ok(step @ 1..) if let Some(list) = self.expand_wrapping(range, step) => Ok(list),
                _ => Ok(item.to_owned()),
            }
        });
        Ok(items.collect::<Result<Vec<_>, _>>()?.join(","))
    }

    /// Lists the values of a range such as `22-2`. `None` for anything else.
    fn expand_wrapping(&self, range: &str, step: usize) -> Option<String> {
        let value = |text: &str| {
            let named = self
                .names
                .iter()
                .position(|name| name[..3] == *text)
                .map(|index| index as u32 + self.min);
            named.or(text.parse().ok()).filter(|value| (self.min..=self.max).contains(value))
        };
        let (first, last) = range.split_once('-')?;
        let first = value(first)?;
        let last = value(last)?;

        let values = (first..=last + self.cycle)
            .step_by(step)
            .map(|value| self.min + (value - self.min) % self.cycle);
        (last < first).then(|| values.map(|value| value.to_string()).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the ticks after `from`. All times are in RFC 3339.
    fn check(calendar: &str, zone: &str, from: &str, ticks: &[&str]) {
        let read =
            Calendar::read(calendar, zone).unwrap_or_else(|wrong| panic!("{calendar}: {wrong:?}"));
        let text = |at: u64| Timestamp::from_millisecond(at as i64).unwrap().to_string();
        let from = ms(from);
        let found: Vec<String> =
            read.ticks_after(from, ticks.len()).into_iter().map(text).collect();
        assert_eq!(found, ticks, "{calendar} {zone}");
    }

    fn ms(text: &str) -> u64 {
        text.parse::<Timestamp>().unwrap().as_millisecond() as u64
    }

    #[test]
    fn the_next_ticks() {
        check(
            "* * * * *",
            "",
            "2026-01-28T12:00:59.5Z",
            &["2026-01-28T12:01:00Z", "2026-01-28T12:02:00Z"],
        );
        check(
            "*/15 9-10 * * mon-fri",
            "",
            "2026-01-30T10:30:00Z",
            &["2026-01-30T10:45:00Z", "2026-02-02T09:00:00Z"],
        );
        check(
            "0 0 29 2 *",
            "",
            "2026-03-28T00:00:00Z",
            &["2028-02-29T00:00:00Z", "2032-02-29T00:00:00Z"],
        );
        check("0 0 29 2 *", "", "2096-03-01T00:00:00Z", &["2104-02-29T00:00:00Z"]);
        check(
            "0 0 31 * *",
            "",
            "2026-01-31T00:00:00Z",
            &["2026-03-31T00:00:00Z", "2026-05-31T00:00:00Z"],
        );
        check(
            "0 0 * JAN,dec 0",
            "",
            "2026-01-20T00:00:00Z",
            &["2026-01-25T00:00:00Z", "2026-12-06T00:00:00Z"],
        );
        check("0 0 * * 7", "", "2026-01-28T00:00:00Z", &["2026-02-01T00:00:00Z"]);
        check(
            "\t5-59/15  0 * * 5-7 ",
            "",
            "2026-01-30T00:30:00Z",
            &["2026-01-30T00:35:00Z", "2026-01-30T00:50:00Z"],
        );
        // A day needs to match only one of the day-of-month and day-of-week fields, or both if
        // either begins with `*`.
        check(
            "0 0 13 * FRI",
            "",
            "2026-02-07T00:00:00Z",
            &["2026-02-13T00:00:00Z", "2026-02-20T00:00:00Z"],
        );
        check(
            "30 7 */3 * TUE",
            "",
            "2026-01-01T00:00:00Z",
            &["2026-01-13T07:30:00Z", "2026-02-10T07:30:00Z"],
        );
        check(
            "0 0 13 * */5",
            "",
            "2026-02-13T00:00:00Z",
            &["2026-03-13T00:00:00Z", "2026-09-13T00:00:00Z"],
        );
        check(
            "0 0 29 2 */7",
            "",
            "2026-03-28T00:00:00Z",
            &["2032-02-29T00:00:00Z", "2060-02-29T00:00:00Z"],
        );
        check(
            "0 0 30 2 MON",
            "",
            "2026-03-28T00:00:00Z",
            &["2027-02-01T00:00:00Z", "2027-02-08T00:00:00Z"],
        );
        check(
            "@hourly",
            "",
            "2026-12-31T23:00:00Z",
            &["2027-01-01T00:00:00Z", "2027-01-01T01:00:00Z"],
        );
        check("@Midnight", "Asia/Kolkata", "2026-01-28T00:00:00Z", &["2026-01-28T18:30:00Z"]);
        check(
            "@weekly",
            "",
            "2026-01-28T00:00:00Z",
            &["2026-02-01T00:00:00Z", "2026-02-08T00:00:00Z"],
        );
        check("@yearly", "", "2026-01-01T00:00:00Z", &["2027-01-01T00:00:00Z"]);
        check(
            "@every 1h30m",
            "",
            "2026-01-28T00:00:00.5Z",
            &["2026-01-28T01:30:00.5Z", "2026-01-28T03:00:00.5Z"],
        );
        check(
            "@every 90s",
            "",
            "2026-01-28T00:00:00Z",
            &["2026-01-28T00:01:30Z", "2026-01-28T00:03:00Z"],
        );
    }

    #[test]
    fn days_are_those_of_other_schedulers() {
        for (fields, from, days) in [
            ("L * *", "2028-01-01", "2028-01-31 2028-02-29 2028-03-31 2028-04-30"),
            ("L-3 * ?", "2026-01-01", "2026-01-28 2026-02-25 2026-03-28"),
            ("l-27 2,3 *", "2026-01-02", "2026-02-01 2026-03-04 2027-02-01"),
            // These months end on a Saturday, a Saturday, a Tuesday, a Thursday and a Sunday.
            ("LW * *", "2026-01-01", "2026-01-30 2026-02-27 2026-03-31 2026-04-30 2026-05-29"),
            ("15W * *", "2026-07-01", "2026-07-15 2026-08-14 2026-09-15 2026-10-15 2026-11-16"),
            ("1W * *", "2026-07-02", "2026-08-03 2026-09-01"),
            ("31W * *", "2026-04-01", "2026-05-29 2026-07-31"),
            ("1,15w,L * *", "2026-02-02", "2026-02-16 2026-02-28 2026-03-01"),
            ("? * 5L", "2026-06-01", "2026-06-26 2026-07-31"),
            ("* * fril", "2026-06-01", "2026-06-26 2026-07-31"),
            ("* * FRI#L", "2026-06-01", "2026-06-26 2026-07-31"),
            ("? * 1#5", "2026-01-01", "2026-03-30 2026-06-29 2026-08-31"),
            ("* * 7#1,sat#2,WEDL", "2026-02-02", "2026-02-14 2026-02-25 2026-03-01"),
            ("L * MON#1", "2026-01-01", "2026-01-05 2026-01-31 2026-02-02"),
            ("13 * +FRI", "2026-02-14", "2026-03-13 2026-11-13"),
            // Both day fields must match only if one of them begins with `*`.
            ("*/2 * MON", "2026-01-01", "2026-01-05 2026-01-19"),
            ("1/2 * MON", "2026-01-10", "2026-01-11 2026-01-12 2026-01-13"),
        ] {
            let ticks: Vec<String> =
                days.split(' ').map(|day| format!("{day}T12:00:00Z")).collect();
            let ticks: Vec<&str> = ticks.iter().map(String::as_str).collect();
            check(&format!("0 12 {fields}"), "", &format!("{from}T00:00:00Z"), &ticks);
        }
    }

    #[test]
    fn other_spellings_have_the_same_ticks() {
        for (calendar, plain) in [
            ("0/15 * * * *", "*/15 * * * *"),
            ("5/10 * * * *", "5-59/10 * * * *"),
            ("0 0/1 1/1 * ?", "0 * * * *"),
            ("*/60 */24 * * *", "0 0 * * *"),
            ("50-5 22-2 * * *", "0-5,50-59 0-2,22,23 * * *"),
            ("0 21-4/2 * * *", "0 21,23,1,3 * * *"),
            ("0 0 30-2 NOV-feb *", "0 0 30,31,1,2 11,12,1,2 *"),
            ("0 0 ? * SAT-SUN", "0 0 * * 0,6"),
            ("0 0 * * fri-mon", "0 0 * * 5,6,0,1"),
            ("0 0 * * FRI-TUE/2", "0 0 * * 5,0,2"),
            ("0 0 * * 7-2", "0 0 * * 0-2"),
            ("0 0 * * 0-7", "0 0 * * *"),
            ("0 0 * * 1/2", "0 0 * * 1,3,5"),
            ("0 0 * April,july Monday-Wednesday", "0 0 * 4,7 1-3"),
            ("@EVERY 1h", "@every 1h"),
        ] {
            // The clocks change on the next day.
            let from = ms("2026-10-24T00:00:00Z");
            let ticks =
                |text| Calendar::read(text, "Europe/Berlin").unwrap().ticks_after(from, 100);
            assert_eq!(ticks(calendar), ticks(plain), "{calendar}");
        }
    }

    #[test]
    fn clocks_that_go_forward_and_back() {
        let berlin = "Europe/Berlin";
        // On 29 March, 02:00 becomes 03:00. A skipped job at a fixed time runs right after that. If
        // its minute begins with `*`, it is left out.
        check(
            "30 2 * * *",
            berlin,
            "2026-03-28T12:00:00Z",
            &["2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
        );
        check(
            "*/30 2 * * *",
            berlin,
            "2026-03-28T12:00:00Z",
            &["2026-03-30T00:00:00Z", "2026-03-30T00:30:00Z"],
        );
        let hourly = ["2026-03-29T00:00:00Z", "2026-03-29T01:00:00Z", "2026-03-29T02:00:00Z"];
        check("0 * * * *", berlin, "2026-03-28T23:30:00Z", &hourly);
        // The tick that daylight saving time skipped and the regular tick at 03:00 both fire.
        let both = ["2026-03-29T01:00:00Z", "2026-03-29T01:00:10Z", "2026-03-30T00:00:00Z"];
        check("0 2,3 * * *", berlin, "2026-03-28T12:00:00Z", &both);
        check(
            "0 2,14 * * *",
            berlin,
            "2026-03-28T13:00:00Z",
            &["2026-03-29T01:00:00Z", "2026-03-29T12:00:00Z"],
        );
        check(
            "0 2,14 * * *",
            berlin,
            "2026-10-24T13:00:00Z",
            &["2026-10-25T00:00:00Z", "2026-10-25T13:00:00Z"],
        );
        // On 25 October, 03:00 becomes 02:00. A job at a fixed time runs once, an hourly one every
        // hour.
        check(
            "30 2 * * *",
            berlin,
            "2026-10-24T12:00:00Z",
            &["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
        );
        check("30 2 * * *", berlin, "2026-10-25T00:45:00Z", &["2026-10-26T01:30:00Z"]);
        let hourly = ["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-25T02:30:00Z"];
        check("30 * * * *", berlin, "2026-10-25T00:00:00Z", &hourly);
        // Beirut has no midnight on 29 March, and Lord Howe repeats half an hour.
        check(
            "@daily",
            "Asia/Beirut",
            "2026-03-28T12:00:00Z",
            &["2026-03-28T22:00:00Z", "2026-03-29T21:00:00Z"],
        );
        let half = ["2026-04-04T14:45:00Z", "2026-04-04T15:15:00Z", "2026-04-04T16:15:00Z"];
        check("45 * * * *", "Australia/Lord_Howe", "2026-04-04T14:00:00Z", &half);
        check(
            "45 1 * * *",
            "Australia/Lord_Howe",
            "2026-04-04T12:00:00Z",
            &["2026-04-04T14:45:00Z", "2026-04-05T15:15:00Z"],
        );
        // Nuuk skips the last hour of a Saturday, so that day's job runs on Sunday.
        check("30 23 * * SAT", "America/Nuuk", "2026-03-28T12:00:00Z", &["2026-03-29T01:00:00Z"]);
        // Samoa had no 30 December 2011.
        check(
            "0 9 * * *",
            "Pacific/Apia",
            "2011-12-29T12:00:00Z",
            &["2011-12-29T19:00:00Z", "2011-12-30T19:00:00Z"],
        );
    }

    #[test]
    fn every_tick_is_later() {
        for (calendar, from) in
            [("*/7 * * * *", "2026-10-24T20:00:00Z"), ("15,45 1-3 * * *", "2026-03-27T00:00:00Z")]
        {
            for zone in [
                "",
                "Europe/Berlin",
                "America/St_Johns",
                "Australia/Lord_Howe",
                "America/Sao_Paulo",
            ] {
                let read = Calendar::read(calendar, zone).unwrap();
                let ticks = read.ticks_after(ms(from), 200);
                assert!(
                    ticks.len() == 200 && ticks.is_sorted_by(|a, b| a < b),
                    "{calendar} {zone}"
                );
            }
        }
        let read = Calendar::read("0 0 * * *", "").unwrap();
        assert_eq!(read.next_after(u64::MAX), None);
        assert_eq!(Calendar::read("@every 1s", "").unwrap().next_after(u64::MAX), None);
    }

    #[test]
    fn the_last_of_several_due_ticks_is_found() {
        let last = |calendar: &str, zone: &str, from: &str, now: &str, expected: &str| {
            let read = Calendar::read(calendar, zone).unwrap();
            let found =
                Timestamp::from_millisecond(read.last_until(ms(from), ms(now)) as i64).unwrap();
            assert_eq!(found.to_string(), expected, "{calendar}");
        };
        last(
            "@every 10s",
            "",
            "2026-01-01T00:00:03Z",
            "2026-01-01T00:00:12.9Z",
            "2026-01-01T00:00:03Z",
        );
        last(
            "@every 10s",
            "",
            "2026-01-01T00:00:03Z",
            "2026-02-01T00:00:13Z",
            "2026-02-01T00:00:13Z",
        );
        last(
            "* * * * *",
            "",
            "2026-01-01T00:00:00Z",
            "2026-01-01T00:00:59Z",
            "2026-01-01T00:00:00Z",
        );
        last(
            "* * * * *",
            "",
            "2026-01-01T00:00:00Z",
            "2026-01-01T00:02:00Z",
            "2026-01-01T00:02:00Z",
        );
        last(
            "* * * * *",
            "",
            "2020-01-01T00:00:00Z",
            "2026-01-01T00:02:10Z",
            "2026-01-01T00:02:00Z",
        );
        last(
            "0 0 29 2 *",
            "",
            "2020-02-29T00:00:00Z",
            "2031-01-01T00:00:00Z",
            "2028-02-29T00:00:00Z",
        );
        last(
            "0 0 1 1 *",
            "",
            "2026-01-01T00:00:00Z",
            "2026-12-31T00:00:00Z",
            "2026-01-01T00:00:00Z",
        );
        last(
            "30 2 * * *",
            "Europe/Berlin",
            "2026-03-01T01:30:00Z",
            "2026-03-29T01:00:10Z",
            "2026-03-29T01:00:00Z",
        );
    }

    #[test]
    fn errors_name_the_field_and_the_reason() {
        let check = |calendar: &str, expected: &str| {
            let wrong = Calendar::read(calendar, "").expect_err(calendar);
            assert_eq!((wrong.field, wrong.reason.as_str()), ("calendar", expected), "{calendar}");
        };
        let names = "minute, hour, day of the month, month, day of the week";
        check("* * * *", &format!("expected 5 fields ({names}), found 4"));
        let more = "seconds, years and commands are not supported";
        check("0 * * * * *", &format!("expected 5 fields ({names}), found 6; {more}"));
        check("", &format!("expected 5 fields ({names}), found 0"));
        let zone = "does not belong here: the time zone is a separate setting";
        check("CRON_TZ=UTC 0 * * * *", &format!("`CRON_TZ=UTC` {zone}"));
        check("60 * * * *", "field 1, the minute (0 to 59), is `60`: Number out of bounds");
        let large = "a step of 90 is too large for this field: use `@every` for such an interval";
        check("*/90 * * * *", &format!("field 1, the minute (0 to 59), is `*/90`: {large}"));
        let alone = "write one of `L-1` to `L-27` by itself, with `*` as the day of the week";
        check(
            "0 0 L-3 * MON",
            &format!("field 3, the day of the month (1 to 31), is `L-3`: {alone}"),
        );
        let invalid = [
            "1,,2 */0 */ H/5 ä",
            "24 MON L 25-2 22-2/0",
            "0 L-28 1,L-2 L-2W L3 1-5W W 32W",
            "13 May5",
            "8 montag 1#6 #1 L +",
        ];
        for (index, texts) in invalid.into_iter().enumerate() {
            for text in texts.split(' ') {
                let mut fields = ["*"; 5];
                fields[index] = text;
                let reason = Calendar::read(&fields.join(" "), "").expect_err(text).reason;
                assert!(reason.starts_with(&format!("field {}, ", index + 1)), "{reason}");
            }
        }
        for never in ["0 0 30W 2 *", "0 0 1 * +MON#2"] {
            check(never, &format!("`{never}` never comes: no month has such a day"));
        }
        check("0 0 30 2 *", "`0 0 30 2 *` never comes: no month has such a day");
        check("0 0 31 2,4,6,9,11 *", "`0 0 31 2,4,6,9,11 *` never comes: no month has such a day");
        let known = "@hourly, @daily, @midnight, @weekly, @monthly, @yearly, @annually or @every";
        check("@reboot", "`@reboot` has no time: let the program enqueue its job when it starts");
        check("@noon", &format!("unknown name `@noon`: use {known}"));
        check("@every", "`@every ` needs a length of whole numbers, such as 90s, 15m or 1h30m");
        check(
            "@every 10",
            "`@every 10` needs a length of whole numbers, such as 90s, 15m or 1h30m",
        );
        check(
            "@every 1.5h",
            "`@every 1.5h` needs a length of whole numbers, such as 90s, 15m or 1h30m",
        );
        check(
            "@every 5ä",
            "`@every 5ä` needs a length of whole numbers, such as 90s, 15m or 1h30m",
        );
        check("@every 0s", "`@every 0s` is not between a second and 366 days");
        check("@every 367d", "`@every 367d` is not between a second and 366 days");
        let huge = "@every 99999999999999999d";
        check(
            huge,
            "`@every 99999999999999999d` needs a length of whole numbers, such as 90s, 15m or \
             1h30m",
        );
        let zone = Calendar::read("@daily", "Mars/Olympus").unwrap_err();
        assert_eq!(zone.field, "time_zone");
        assert_eq!(
            zone.reason,
            "`Mars/Olympus` is not the name of a time zone, such as `Europe/Berlin`"
        );
    }

    /// The minutes in which cronie starts a job, computed the way cronie does: it wakes every
    /// minute, compares the local time with the last minute that it has handled, and uses the
    /// difference to decide which jobs may run.
    fn cronie(cron: &Cron, zone: &TimeZone, from: i64, until: i64) -> Vec<i64> {
        let local_minute = |minute: i64| {
            let time = Timestamp::from_second(minute * 60).unwrap();
            minute + i64::from(zone.to_offset(time).seconds()) / 60
        };
        let fits = |local_minute: i64| cron.next_minute(local_minute, local_minute + 1).is_some();
        let (mut ran, mut handled) = (Vec::new(), local_minute(from));
        for minute in from + 1..=until {
            let now = local_minute(minute);
            let runs = match now - handled {
                1..=180 if cron.follows_clock => usize::from(fits(now)),
                1..=180 => (handled + 1..=now).filter(|local_minute| fits(*local_minute)).count(),
                -180..=0 => usize::from(cron.follows_clock && fits(now)),
                _ => usize::from(fits(now)),
            };
            if !(-180..=0).contains(&(now - handled)) {
                handled = now;
            }
            ran.extend(std::iter::repeat_n(minute, runs));
        }
        ran
    }

    #[test]
    #[ignore = "needs time"]
    fn clocks_change_as_for_cronie() {
        let zones = [
            "Europe/Berlin",
            "Europe/Dublin",
            "America/New_York",
            "America/St_Johns",
            "America/Havana",
            "America/Sao_Paulo",
            "America/Santiago",
            "Asia/Beirut",
            "Asia/Tehran",
            "Africa/Casablanca",
            "Australia/Lord_Howe",
            "Pacific/Apia",
        ];
        let calendars = [
            "*/7 * * * *",
            "0 * * * *",
            "*/20 2 * * *",
            "0 0 * * *",
            "30 0 * * *",
            "0,30 2 * * *",
            "15,45 0-4 * * *",
            "0 2,14 * * *",
            "59 23 * * *",
            "30 1 */2 * *",
            "0 3 1-7 * SUN",
        ];
        let year = |year: i16| {
            Date::constant(year, 1, 1).to_zoned_datetime(TimeZone::UTC).unwrap().timestamp()
        };
        for zone in zones {
            let zone = read_zone(zone).unwrap();
            for change in zone.following(year(2011)).take(3) {
                let change = change.timestamp().as_second() / 60;
                let (from, until) = (change - DAY_MINUTES, change + DAY_MINUTES);
                for calendar in calendars {
                    let read = Calendar { rule: read_rule(calendar).unwrap(), zone: zone.clone() };
                    let CalendarRule::Cron(cron) = &read.rule else { unreachable!() };
                    let (after, last) =
                        ((from as u64 + 1) * MINUTE - 1, (until as u64 + 1) * MINUTE);
                    let ticks = std::iter::successors(read.next_after(after), |tick| {
                        read.next_after(*tick)
                    });
                    let ours: Vec<i64> = ticks
                        .take_while(|tick| *tick < last)
                        .map(|tick| (tick / MINUTE) as i64)
                        .collect();
                    let at = Timestamp::from_second(change * 60).unwrap();
                    assert_eq!(
                        ours,
                        cronie(cron, &zone, from, until),
                        "{calendar} {zone:?} at {at}"
                    );
                }
            }
        }
    }
}
