//! Checks the leader tasks: running schedules and health checks. Two members may believe that they
//! are the leader at the same time.
//!
//! # What is checked
//!
//! - Each tick of a schedule fires once and has one job, and ticks fire in order.
//! - No tick fires while a schedule is paused, or after it was deleted.
//! - If the jobs of a schedule must not overlap, no job is delivered once the next one exists.
//! - A health report is not accepted from a leader whose term is older than the log's.
//!
//! # Naming rules
//!
//! A name is used for one schedule only. The jobs of schedules with an even number must not
//! overlap. The text of each health report ends with the reporting leader's term.

use super::add_in_order;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;
/// The prefix of schedule names, which is followed by the number of the creating call.
pub const SCHEDULE: &str = "cron";

#[derive(Debug, Default)]
struct ScheduleHistory {
    /// The revision at which each tick fired.
    fired: BTreeMap<u64, u64>,
    /// The time of each job: that of its tick, or of the request for a manual run.
    job_times: BTreeMap<JobId, u64>,
    manual_runs: BTreeSet<JobId>,
    /// Whether a manual run has an unknown outcome, so that its job would look like a tick's.
    perhaps_run: bool,
    /// The job with each effect key. Two jobs of one tick would share theirs.
    effect_keys: BTreeMap<String, JobId>,
    /// All jobs, with the newest token under which each was delivered.
    delivered: BTreeMap<JobId, u64>,
    pauses: BTreeSet<u64>,
    resumes: BTreeSet<u64>,
    /// Whether a resume call has an unknown outcome.
    perhaps_resumed: bool,
    deleted: Option<u64>,
}

#[derive(Default)]
pub struct LeaderTaskOracle {
    schedules: BTreeMap<Box<str>, ScheduleHistory>,
    /// The last health report for each instance.
    reports: BTreeMap<Box<str>, Box<str>>,
    /// The index and term of the newest log entry that was checked.
    at: (u64, u64),
}

/// Whether the jobs of this schedule must not overlap.
pub fn forbids_overlap(number: u64) -> bool {
    number.is_multiple_of(2)
}

impl LeaderTaskOracle {
    fn schedule(&mut self, name: &str) -> &mut ScheduleHistory {
        self.schedules.entry(name.into()).or_default()
    }

    /// Records a successful call. `at` is the revision of its commit.
    pub fn completed(&mut self, call: &Call, reply: &CallReply, at: u64) {
        match (call, reply) {
            (Call::SchedulePause(of), CallReply::SchedulePause(paused)) => {
                self.schedule(&of.name).pauses.insert(paused.revision);
            }
            (Call::ScheduleResume(of), CallReply::ScheduleResume(resumed)) => {
                self.schedule(&of.name).resumes.insert(resumed.revision);
            }
            (Call::ScheduleRun(of), CallReply::ScheduleRun(run)) => {
                let new_job = run.job.as_ref().filter(|job| !job.duplicate);
                let id = new_job.and_then(|job| JobId::parse(&job.id));
                self.schedule(&of.name).manual_runs.extend(id);
            }
            (
                Call::ScheduleDelete(of),
                CallReply::ScheduleDelete(v1::ScheduleDeleteReply { deleted: true, .. }),
            ) => {
                self.schedule(&of.name).deleted = Some(at);
            }
            _ => {}
        }
    }

    /// Records that a schedule tick was accepted at revision `at`.
    pub fn ticked(&mut self, tick: &ScheduleTick, at: u64) -> Result<(), String> {
        if !tick.run {
            return Ok(());
        }
        let known = self.schedule(&tick.name);
        let is_in_order = add_in_order(&mut known.fired, tick.at, at, |a, b| a < b);
        if !is_in_order {
            return Err(format!(
                "tick {} of {} was taken at {at}, among {:?}",
                tick.at, tick.name, known.fired
            ));
        }
        Ok(())
    }

    /// Records a call with an unknown outcome, which may have taken effect or may still do so.
    pub fn outcome_unknown(&mut self, call: &Call) {
        match call {
            Call::ScheduleResume(of) => self.schedule(&of.name).perhaps_resumed = true,
            Call::ScheduleRun(of) => self.schedule(&of.name).perhaps_run = true,
            _ => {}
        }
    }

    /// Records a delivered job, if it was created by a schedule.
    pub fn delivered(&mut self, id: JobId, job: &v1::DeliveredJob) -> Result<(), String> {
        let Some(name) = job.headers.get("tenure-schedule") else { return Ok(()) };
        let known = self.schedules.entry(name.as_str().into()).or_default();
        let newest = known.delivered.entry(id).or_default();
        *newest = job.token.max(*newest);

        let tick = job.headers.get("tenure-tick-ms").and_then(|tick| tick.parse().ok());
        let tick = tick.ok_or_else(|| format!("job {id} of {name} has no time"))?;
        known.job_times.insert(id, tick);
        match known.effect_keys.insert(job.effect_key.clone(), id) {
            Some(other) if other != id => {
                Err(format!("tick {tick} of {name} has the jobs {other} and {id}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the current state of a member.
    pub fn inspect(&mut self, machine: &Machine, service: &str) -> Result<(), String> {
        let position = machine.position();
        let (newest, term) = self.at;
        if position.index.0 <= newest {
            return Ok(());
        }
        for (id, instance, _) in machine.instances(NS, service) {
            let Some(of) =
                instance.reason.rsplit_once("term ").and_then(|(_, of)| of.parse::<u64>().ok())
            else {
                continue;
            };
            let is_new = self
                .reports
                .insert(id.into(), instance.reason.clone())
                .is_none_or(|known| known != instance.reason);
            if is_new && of < term {
                let reason = &instance.reason;
                return Err(format!(
                    "instance {id}: {reason} was accepted, and the log had come to term {term} \
                     before"
                ));
            }
        }
        self.at = (position.index.0, position.term.0);
        Ok(())
    }

    pub fn finish(&self) -> Result<(), String> {
        self.schedules.iter().try_for_each(|(name, known)| {
            known.check(name).map_err(|reason| format!("schedule {name}: {reason}: {known:?}"))
        })
    }
}

impl ScheduleHistory {
    /// Checks the whole history of the schedule with this name.
    fn check(&self, name: &str) -> Result<(), String> {
        self.check_active_at_ticks()?;

        // A tick creates its job in the same commit.
        for (tick, job) in self.jobs_of_ticks() {
            if self.fired.get(tick).is_some_and(|at| *at != job.revision) {
                return Err(format!("tick {tick} has job {job:?}"));
            }
        }

        let number = name.strip_prefix(SCHEDULE).and_then(|number| number.parse().ok());
        if number.is_some_and(forbids_overlap) {
            self.check_no_overlap()?;
        }
        Ok(())
    }

    /// The jobs that are known to belong to a tick, each after that tick.
    fn jobs_of_ticks(&self) -> impl Iterator<Item = (&u64, &JobId)> {
        let jobs = self.job_times.iter().map(|(job, tick)| (tick, job));
        jobs.filter(|(_, job)| !self.perhaps_run && !self.manual_runs.contains(job))
    }

    /// Checks that no tick fired while the schedule was paused, or after it was deleted.
    fn check_active_at_ticks(&self) -> Result<(), String> {
        let of_jobs = self.jobs_of_ticks().map(|(tick, job)| (tick, job.revision));
        for (tick, at) in self.fired.iter().map(|(tick, at)| (tick, *at)).chain(of_jobs) {
            if self.deleted.is_some_and(|deleted| deleted < at) {
                return Err(format!("tick {tick} was taken at {at}, after it was deleted"));
            }

            // A resume with an unknown outcome could have ended any pause.
            if self.perhaps_resumed {
                continue;
            }
            let Some(paused) = self.pauses.range(..at).next_back() else { continue };
            if self.resumes.range(paused..&at).next().is_none() {
                return Err(format!(
                    "tick {tick} was taken at {at}, and it was paused at {paused}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that no job was delivered after a later job had been created.
    fn check_no_overlap(&self) -> Result<(), String> {
        let mut newest = (0, None);
        for (job, delivered) in &self.delivered {
            let (delivered_at, earlier_job) = newest;
            if delivered_at > job.revision {
                return Err(format!(
                    "job {earlier_job:?} was delivered at {delivered_at}, beside job {job:?}"
                ));
            }
            newest = newest.max((*delivered, Some(*job)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(fired: &[(u64, u64)], delivered: &[(u64, u64)]) -> ScheduleHistory {
        let job = |revision| JobId { revision, index: 0 };
        ScheduleHistory {
            fired: fired.iter().copied().collect(),
            delivered: delivered.iter().map(|(at, token)| (job(*at), *token)).collect(),
            ..ScheduleHistory::default()
        }
    }

    #[test]
    fn a_tick_while_it_is_paused_or_deleted_is_noticed() {
        let paused = |resumes: &[u64]| ScheduleHistory {
            pauses: [7].into(),
            resumes: resumes.iter().copied().collect(),
            ..known(&[(1_000, 5), (2_000, 9)], &[])
        };
        assert!(paused(&[]).check("cron1").is_err());
        assert!(paused(&[6, 10]).check("cron1").is_err(), "resumed before and after");
        assert!(paused(&[8]).check("cron1").is_ok());
        assert!(ScheduleHistory { deleted: Some(8), ..paused(&[8]) }.check("cron1").is_err());
        assert!(ScheduleHistory { deleted: Some(10), ..paused(&[8]) }.check("cron1").is_ok());
    }

    #[test]
    fn overlapping_jobs_are_noticed() {
        assert!(known(&[], &[(5, 8), (9, 11)]).check("cron2").is_ok());
        assert!(known(&[], &[(5, 10), (9, 11)]).check("cron2").is_err());
        assert!(known(&[], &[(5, 10), (9, 11)]).check("cron3").is_ok(), "its jobs may overlap");
    }

    #[test]
    fn a_tick_that_fires_twice_or_out_of_order_is_noticed() {
        let tick = |at| {
            let name = "cron1".into();
            let changed = Revision(2);
            ScheduleTick {
                name,
                changed,
                seen: 0,
                at,
                run: true,
                next: at + 1,
                ..Default::default()
            }
        };
        let mut all = LeaderTaskOracle::default();
        all.ticked(&tick(1_000), 5).unwrap();
        all.ticked(&tick(1_000), 5).unwrap();
        assert!(all.ticked(&tick(2_000), 4).is_err());
        let mut all = LeaderTaskOracle::default();
        all.ticked(&tick(1_000), 5).unwrap();
        assert!(all.ticked(&tick(1_000), 6).is_err());
    }
}
