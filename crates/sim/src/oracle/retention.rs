//! Checks the retention of idempotency records.
//!
//! A result stays unchanged until its retention has passed, in log time, and is removed
//! soon after.
//!
//! The name of a key determines its retention time. Clients never delete or discard records.

use std::collections::BTreeMap;
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;
const HOUR_MS: u64 = 3_600_000;
/// The scope of idempotency keys that use begin and complete calls. Keys for `IdempotencyOnce` have
/// no scope.
pub const SCOPE: &str = "scope";
/// All idempotency keys that clients use, except the markers of finished jobs.
const KEYS: [&str; 8] = ["i0", "i1", "n0", "n1", "effect=0", "effect=1", "effect=2", "effect=3"];
/// How long after the end of its retention a record may still exist.
const LATE_MS: u64 = 10_000;

pub fn retention_ms(key: &str) -> u64 {
    match key {
        "i0" | "n0" => 60_000,
        "i1" | "n1" => 24 * HOUR_MS,
        "effect=2" | "effect=3" => HOUR_MS,
        _ => 36_525 * 24 * HOUR_MS,
    }
}

fn find(machine: &Machine, key: &str) -> Option<ObservedRecord> {
    let scope = if key.contains('=') { "" } else { SCOPE };
    let record = machine.idempotency_record(NS, &RecordName::new(scope, key))?;
    let since = match &record.state {
        RecordState::Done(done) => Some(done.at),
        RecordState::Open(_) => None,
    };
    Some(ObservedRecord { token: record.attempt.0, number: record.number, since })
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct ObservedRecord {
    token: u64,
    /// The number of the attempt.
    number: u32,
    /// When the record was completed, or `None` while an attempt is running.
    since: Option<LogTime>,
}

#[derive(Default)]
pub struct RetentionOracle {
    /// The index of the newest log entry that was checked.
    index: u64,
    revision: u64,
    stamp: LogTime,
    found: BTreeMap<&'static str, ObservedRecord>,
    /// The revisions at which earlier generations of each key ended. A generation ends when its
    /// record is removed.
    ends: BTreeMap<&'static str, Vec<u64>>,
}

impl RetentionOracle {
    /// The generation of the idempotency key that a token belongs to: how many times its record had
    /// been removed before.
    pub fn generation(&self, key: &str, token: u64) -> usize {
        self.ends.get(key).map_or(0, |ends| ends.iter().filter(|end| **end < token).count())
    }

    /// Whether the idempotency record that a token belongs to has been removed.
    pub fn is_over(&self, key: &str, token: u64) -> bool {
        self.ends.get(key).is_some_and(|ends| self.generation(key, token) < ends.len())
    }

    /// Checks the current state of a member.
    pub fn inspect(&mut self, machine: &Machine) -> Result<(), String> {
        let index = machine.position().index.0;
        let stamp = machine.stamp();
        if index <= self.index {
            return Ok(());
        }

        for key in KEYS {
            let found = find(machine, key);
            self.compare(key, found, stamp)?;
            match found {
                Some(found) => self.found.insert(key, found),
                None => self.found.remove(key),
            };
        }

        self.index = index;
        self.revision = machine.revision().0;
        self.stamp = stamp;
        Ok(())
    }

    /// Compares a key's record with the one from the last inspection, and checks that its result is
    /// kept neither too long nor too briefly.
    ///
    /// `stamp` is the log time of this inspection, and `self.stamp` that of the last one. A
    /// record's `since` is when it got its result, or `None` while an attempt is running.
    fn compare(
        &mut self,
        key: &'static str,
        now: Option<ObservedRecord>,
        stamp: LogTime,
    ) -> Result<(), String> {
        let before = self.found.get(key).copied();

        // A new result must date from between the two inspections, and no result may be overdue.
        if let Some(ObservedRecord { token, since: Some(since), .. }) = now {
            let is_new =
                before.is_none_or(|before| before.since.is_none() || before.token != token);
            if is_new && (since < self.stamp || since > stamp) {
                return Err(format!(
                    "{key} came between {} and {stamp}, and says {since}",
                    self.stamp
                ));
            }
            if since.plus(retention_ms(key) + LATE_MS) < stamp {
                return Err(format!("{key} of {since} is still there at {stamp}"));
            }
        }

        // The rest concerns a record that has changed or gone.
        let Some(before) = before.filter(|before| now != Some(*before)) else { return Ok(()) };

        // Note where a record was removed, because other checks treat a reused key as a new one. A
        // different record must be a new one if the old one was final, or if the attempt numbers
        // have restarted.
        let is_new_generation = |now: ObservedRecord| {
            let was_completed = before.since.is_some();
            let has_restarted = now.token != before.token && now.number <= before.number;
            was_completed || has_restarted
        };
        if now.is_none_or(is_new_generation) {
            self.ends.entry(key).or_default().push(self.revision);
        }

        // A result must stay unchanged for its whole retention.
        match before.since {
            Some(since) if since.plus(retention_ms(key)) > stamp => Err(format!(
                "{key} was {before:?} and is {now:?} at {stamp}, before its retention is over"
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(token: u64, since: u64) -> Option<ObservedRecord> {
        Some(ObservedRecord { token, number: 1, since: Some(LogTime(since)) })
    }

    #[test]
    fn a_record_that_expires_early_changes_or_stays_is_noticed() {
        let key = "i0";
        let after = |now, stamp| {
            let mut all =
                RetentionOracle { stamp: LogTime(5), revision: 8, ..RetentionOracle::default() };
            all.found.insert(key, done(7, 4).unwrap());
            let compared = all.compare(key, now, LogTime(stamp));
            compared.map(|()| (all.generation(key, 7), all.generation(key, 9), all.is_over(key, 7)))
        };
        assert_eq!(after(done(7, 4), 50_000), Ok((0, 0, false)));
        assert!(after(None, 60_003).is_err(), "early");
        assert_eq!(after(None, 60_004), Ok((0, 1, true)));
        assert!(after(done(9, 100), 200).is_err(), "another result");
        assert!(after(done(7, 5), 200).is_err(), "another time");
        assert_eq!(after(done(9, 70_000), 70_001), Ok((0, 1, true)));
        assert!(after(done(7, 4), 80_000).is_err(), "late");
    }
}
