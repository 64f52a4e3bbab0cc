//! A readable timeline of the events in a simulation. The checks do not use it.

use super::clients::{Call, CallKind};
use std::fmt;

/// After this long without any reply, the timeline reports that clients are not being served.
const SILENCE_US: u64 = 700_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineEvent {
    /// Simulated time since the beginning.
    pub at_us: u64,
    pub subject: Subject,
    pub event_kind: EventKind,
}

/// The part of the system that a timeline event is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    Member(usize),
    Network,
    Clients,
    All,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(n) => write!(f, "n{n}"),
            Self::Network => f.write_str("network"),
            Self::Clients => f.write_str("clients"),
            Self::All => f.write_str("all"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    Starts,
    Crashes,
    LosesPower,
    /// The process ends by itself, for this reason.
    Stops(String),
    /// The whole process is frozen, as by SIGSTOP.
    Freezes,
    Resumes,
    Leads {
        term: u64,
    },
    /// A leader notices that its term is over.
    StepsDown,
    /// The wall clock jumps by this many hours.
    ClockJumps(i64),
    DiskFull,
    DiskFreed,
    /// These members cannot reach the others.
    CutOff(Vec<usize>),
    Slow,
    Lossy,
    /// All network faults have ended.
    NetworkRestored,
    /// All faults end, and stopped members are restarted.
    Heals,
    Served,
    NotServed,
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starts => "starts",
            Self::Crashes => "is killed",
            Self::LosesPower => "loses its power",
            Self::Stops(reason) => return write!(f, "stops: {reason}"),
            Self::Freezes => "is frozen",
            Self::Resumes => "wakes up",
            Self::Leads { term } => return write!(f, "leads, term {term}"),
            Self::StepsDown => "no longer leads",
            Self::ClockJumps(hours @ 0..) => return write!(f, "its clock jumps {hours} h ahead"),
            Self::ClockJumps(hours) => return write!(f, "its clock jumps {} h back", -hours),
            Self::DiskFull => "its disk is full",
            Self::DiskFreed => "its disk has free space again",

            Self::CutOff(side) => {
                let names: Vec<_> = side.iter().map(|n| Subject::Member(*n).to_string()).collect();
                let is = if side.len() == 1 { "is" } else { "are" };
                return write!(f, "{} {is} cut off", names.join(" and "));
            }
            Self::Slow => "is slow",
            Self::Lossy => "loses messages",
            Self::NetworkRestored => "is sound again",

            Self::Heals => "the faults are over",
            Self::Served => "get responses",
            Self::NotServed => "get no responses",
        })
    }
}

/// The outcome of a finished call, as its caller sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    Completed,
    /// Nothing was changed.
    Refused,
    /// The change may or may not have been made.
    Unknown,
}

/// The number of client calls with each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallStats {
    pub completed: u64,
    pub refused: u64,
    pub unknown: u64,
}

#[derive(Default)]
pub(super) struct Timeline {
    pub(super) all: Vec<TimelineEvent>,
    pub(super) calls: CallStats,
    /// The number and outcome of the call that ended last.
    pub(super) newest: Option<(u64, CallOutcome)>,
    is_served: bool,
    /// The send time of the first call after the last successful reply.
    waiting_since_us: Option<u64>,
}

impl Timeline {
    pub(super) fn record(&mut self, at_us: u64, subject: Subject, event_kind: EventKind) {
        self.all.push(TimelineEvent { at_us, subject, event_kind });
    }

    pub(super) fn call_started(&mut self, now_us: u64, call: &Call) {
        if shows_availability(call) {
            self.waiting_since_us.get_or_insert(now_us);
        }
    }

    pub(super) fn call_ended(&mut self, now_us: u64, call_ended: &Call, outcome: CallOutcome) {
        self.newest = Some((call_ended.number, outcome));
        match outcome {
            _ if !shows_availability(call_ended) => {}
            CallOutcome::Refused => self.calls.refused += 1,
            CallOutcome::Unknown => self.calls.unknown += 1,
            CallOutcome::Completed => {
                self.calls.completed += 1;
                self.record_outage(now_us);
                self.waiting_since_us = None;
                if !std::mem::replace(&mut self.is_served, true) {
                    self.record(now_us, Subject::Clients, EventKind::Served);
                }
            }
        }
    }

    /// If clients have waited too long for a reply, inserts a `NotServed` event at the time when
    /// the wait began.
    pub(super) fn record_outage(&mut self, now_us: u64) {
        if let Some(since) =
            self.waiting_since_us.filter(|since| self.is_served && now_us - since > SILENCE_US)
        {
            let index = self.all.partition_point(|event| event.at_us <= since);
            self.all.insert(
                index,
                TimelineEvent {
                    at_us: since,
                    subject: Subject::Clients,
                    event_kind: EventKind::NotServed,
                },
            );
            self.is_served = false;
        }
    }
}

/// Whether a call's outcome reflects the cluster's availability. Lock waits may take long, and a
/// stale read needs no majority.
fn shows_availability(call: &Call) -> bool {
    call.client.is_some()
        && !call.waits()
        && !matches!(call.kind, CallKind::StaleRead | CallKind::Renewal(_))
}
