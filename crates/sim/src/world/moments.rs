//! A readable list of what happens in a world. The checks do not use it.

use super::clients::{Call, Kind};
use std::fmt;

/// After this time without any reply, the clients count as not served.
const SILENCE_US: u64 = 700_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moment {
    /// Simulated time since the beginning.
    pub at_us: u64,
    pub who: Who,
    pub what: Happened,
}

/// The subject of a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    Member(usize),
    Network,
    Clients,
    All,
}

impl fmt::Display for Who {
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
pub enum Happened {
    Starts,
    Crashes,
    LosesPower,
    /// The process ends by itself, for this reason.
    Stops(String),
    /// The whole process stands still, as with SIGSTOP.
    Freezes,
    GoesOn,
    Leads {
        term: u64,
    },
    /// A leader notices that its term is over.
    LeadsNoMore,
    /// The wall clock jumps by this many hours.
    ClockJumps(i64),
    DiskFull,
    DiskHasRoom,
    /// These members cannot reach the others.
    CutOff(Vec<usize>),
    Slow,
    Lossy,
    /// The network is sound again.
    Sound,
    /// The end of all faults: members that are down start.
    Heals,
    Served,
    NotServed,
}

impl fmt::Display for Happened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starts => "starts",
            Self::Crashes => "is killed",
            Self::LosesPower => "loses its power",
            Self::Stops(why) => return write!(f, "stops: {why}"),
            Self::Freezes => "is frozen",
            Self::GoesOn => "wakes up",
            Self::Leads { term } => return write!(f, "leads, term {term}"),
            Self::LeadsNoMore => "no longer leads",
            Self::ClockJumps(hours @ 0..) => return write!(f, "its clock jumps {hours} h ahead"),
            Self::ClockJumps(hours) => return write!(f, "its clock jumps {} h back", -hours),
            Self::DiskFull => "its disk is full",
            Self::DiskHasRoom => "its disk has room again",
            Self::CutOff(side) => {
                let names: Vec<_> = side.iter().map(|n| Who::Member(*n).to_string()).collect();
                let is = if side.len() == 1 { "is" } else { "are" };
                return write!(f, "{} {is} cut off", names.join(" and "));
            }
            Self::Slow => "is slow",
            Self::Lossy => "loses messages",
            Self::Sound => "is sound again",
            Self::Heals => "the faults are over",
            Self::Served => "get answers",
            Self::NotServed => "get no responses",
        })
    }
}

/// What a caller knows at the end of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    Answered,
    /// Nothing was changed.
    Refused,
    /// The change may have been made or not.
    Unknown,
}

/// How the calls of the clients ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    pub answered: u64,
    pub refused: u64,
    pub unknown: u64,
}

#[derive(Default)]
pub(super) struct Moments {
    pub(super) all: Vec<Moment>,
    pub(super) calls: Calls,
    /// The call that ended last.
    pub(super) newest: Option<(u64, CallOutcome)>,
    is_served: bool,
    /// When a client first called since the last reply.
    asked_us: Option<u64>,
}

impl Moments {
    pub(super) fn note(&mut self, at_us: u64, who: Who, what: Happened) {
        self.all.push(Moment { at_us, who, what });
    }

    pub(super) fn asks(&mut self, now_us: u64, call: &Call) {
        if counts(call) {
            self.asked_us.get_or_insert(now_us);
        }
    }

    pub(super) fn call(&mut self, now_us: u64, call: &Call, outcome: CallOutcome) {
        self.newest = Some((call.number, outcome));
        match outcome {
            _ if !counts(call) => {}
            CallOutcome::Refused => self.calls.refused += 1,
            CallOutcome::Unknown => self.calls.unknown += 1,
            CallOutcome::Answered => {
                self.calls.answered += 1;
                self.note_silence(now_us);
                self.asked_us = None;
                if !std::mem::replace(&mut self.is_served, true) {
                    self.note(now_us, Who::Clients, Happened::Served);
                }
            }
        }
    }

    /// Adds a silence at the time when it began.
    pub(super) fn note_silence(&mut self, now_us: u64) {
        if let Some(since) = self.asked_us.filter(|since| self.is_served && now_us - since > SILENCE_US) {
            let place = self.all.partition_point(|moment| moment.at_us <= since);
            self.all.insert(place, Moment { at_us: since, who: Who::Clients, what: Happened::NotServed });
            self.is_served = false;
        }
    }
}

/// Whether a reply counts. Waits for a lock may take long, and a stale read needs no majority.
fn counts(call: &Call) -> bool {
    call.client.is_some() && !call.waits() && !matches!(call.kind, Kind::StaleRead | Kind::Renewal(_))
}
