//! The course of a check: the clean runs, then one run for each fault.
//!
//! Runs overlap, because most of their time is spent waiting. But they may disturb each other
//! through a shared file or database, or by loading the machine. So a failure is only reported
//! after it has happened again in a run that was alone.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::pin::pin;

use anyhow::{Result, anyhow, bail, ensure};
use futures_util::{StreamExt as _, stream};
use tenure_tour::terminal::Colours;

use crate::baseline::{Baseline, Twins};
use crate::file::{CheckFile, MAIL, RouteId, Trigger};
use crate::launch::{Launcher, NoNamespaces};
use crate::observation::{Observation, ResponseClass};
use crate::plan::{Fault, NTH_MAX, Plan, Site, fault_plans};
use crate::report::{JudgedRun, Report, shortest_failures, story_text, without_repeats};
use crate::verdict::{self, Failure};

const RUNS_PER_CORE: usize = 3;
const JOBS_MAX: usize = 16;

pub struct Options {
    /// Where the program's commands run.
    pub directory: PathBuf,
    /// The name of the only run with a fault.
    pub only: Option<String>,
    pub is_isolated: bool,
    /// How many runs may overlap.
    pub jobs: Option<NonZeroUsize>,
    /// The command line that repeats this check.
    pub command: String,
}

/// How far a check has got.
#[derive(Clone, Copy, Debug)]
pub enum Progress {
    CleanRuns,
    Faults { finished: usize, total: usize },
    RepeatingFailure,
}

/// Why a check has no verdict.
#[derive(Debug)]
pub enum CheckError {
    /// This system does not let the program be isolated.
    NoNamespaces(String),
    Interrupted,
    /// What is wrong with the file or the program, and what to do about it.
    Refused(String),
}

/// Checks a program. If `interrupt` completes, it stops all runs and removes their files.
///
/// # Errors
/// If the check could not do its work. That is neither a pass nor a failure.
pub async fn check(
    file: &CheckFile,
    options: &Options,
    show: &dyn Fn(Progress),
    interrupt: impl Future<Output = ()>,
) -> Result<Report, CheckError> {
    let launcher = Launcher::new(file, options);
    let check = Check { file, options, launcher: &launcher, show };

    let mut work = pin!(check.run());
    let result = tokio::select! {
        result = &mut work => result,
        () = interrupt => {
            launcher.cancel();
            drop(work.await);
            return Err(CheckError::Interrupted);
        }
    };
    result.map_err(|error| match error.downcast::<NoNamespaces>() {
        Ok(NoNamespaces(reason)) => CheckError::NoNamespaces(reason),
        Err(error) => CheckError::Refused(format!("{error:#}")),
    })
}

struct Check<'a> {
    file: &'a CheckFile,
    options: &'a Options,
    launcher: &'a Launcher<'a>,
    show: &'a dyn Fn(Progress),
}

impl Check<'_> {
    async fn run(&self) -> Result<Report> {
        (self.show)(Progress::CleanRuns);
        self.launcher.check_allowed_ports().await?;
        let (baseline, mut runs) = self.clean_runs().await?;

        let mut plans = fault_plans(self.file, &baseline);
        ensure!(!plans.is_empty(), "the program makes no call at which a fault could strike");
        if let Some(only) = &self.options.only {
            let names = plans.iter().map(|plan| plan.name(self.file));
            let names = Vec::from_iter(runs.iter().map(|run| run.name.clone()).chain(names));
            ensure!(
                names.contains(only),
                "no run is named `{only}`. There are:\n  {}",
                names.join("\n  ")
            );

            runs.retain(|run| run.name == *only);
            plans.retain(|plan| plan.name(self.file) == *only);
        }

        let (fault_runs, seen) = self.fault_runs(&baseline, &plans).await?;
        let is_single = self.options.only.is_some();
        if matches!(self.file.trigger, Trigger::Exclusive) && !is_single {
            let mut takeovers = seen.iter().filter_map(|run| run.takeover.as_ref());
            ensure!(
                takeovers.any(|takeover| takeover.has_successor_written),
                "a second process has never written while the first was frozen, so nothing was \
                 checked. It must wait for the lock, and then write a value of its own. If its \
                 lock expires by the program's own clock, raise `patience`"
            );
        }

        runs.extend(fault_runs);
        let notes = if is_single { Vec::new() } else { self.notes(&baseline, &runs, &seen) };
        Ok(Report { runs, notes, command: self.options.command.clone(), is_single })
    }

    /// Runs the successful path twice, and then each decline that the program can meet.
    async fn clean_runs(&self) -> Result<(Baseline, Vec<JudgedRun>)> {
        let mut learning = Plan::default();
        let mut first = self.launcher.run(&learning).await?;

        // A 202 asks for a retry, unless it is still the response when all work is done.
        if first.stuck.is_some() && first.ends_with_202 {
            learning.is_202_final = true;
            first = self.launcher.run(&learning).await?;
        }
        self.check_success(&first)?;

        let (profile, expected_effects) = (Some(first.profile.clone()), first.effects.len());
        let plan = Plan { profile, expected_effects, ..learning.clone() };
        let second = self.launcher.run(&plan).await?;
        self.check_success(&second)?;

        let calls = |route: RouteId| {
            first.points.iter().filter(|it| it.point.site == Site::Route(route)).count()
        };
        let has_declines = !matches!(self.file.trigger, Trigger::Exclusive);
        let declines = (0..self.file.routes.len())
            .filter(|id| has_declines && self.file.routes[*id].decline.is_some() && calls(*id) > 0);

        let mut runs = vec![self.judged(&plan, &second, Ok(()))];
        let mut twins = Vec::new();
        for route in declines {
            let plan = Plan { declined: Some(route), ..learning.clone() };
            let seen = self.launcher.run(&plan).await?;
            let verdict = verdict::judge_decline(self.file, route, calls(route), &seen);

            // Faults show nothing more on a path that does not end by itself.
            let has_ended = verdict.is_ok() && !verdict::is_unknown(&seen);
            runs.push(self.judged(&plan, &seen, verdict));
            if has_ended {
                let (profile, expected_effects) = (Some(seen.profile.clone()), seen.effects.len());
                let twin = self.launcher.run(&Plan { profile, expected_effects, ..plan }).await?;
                twins.push(Twins { declined: Some(route), runs: [seen, twin] });
            }
        }

        twins.insert(0, Twins { declined: None, runs: [first, second] });
        Ok((Baseline::new(self.file, &twins)?, runs))
    }

    /// A run without a fault must succeed, and do something.
    fn check_success(&self, seen: &Observation) -> Result<()> {
        let failed = seen.responses.iter().find(|it| it.class != ResponseClass::Success);
        let has_state = seen.state.as_ref().is_some_and(|state| !state.is_empty());
        let uses_port = |port: &&u16| {
            let mut sites = seen.points.iter().map(|it| &it.point.site);
            sites.any(|site| matches!(site, Site::Port { port: used, .. } if used == *port))
        };
        let bypassed = self.file.allowed_ports.iter().find(|port| !uses_port(port));

        let problem = if let Some(stuck) = &seen.stuck {
            format!("even without a fault, {stuck}")
        } else if let Some(response) = failed {
            format!("even without a fault, {}", response.description)
        } else if seen.has_unknown_outcome {
            "even without a fault, an outcome is unknown".to_owned()
        } else if let Some(changed) = &seen.changed_key {
            let route = &self.file.routes[changed.route].name;
            format!("even without a fault, {route} gets one key with two different bodies")
        } else if seen.effects.is_empty() && !has_state {
            "the program has no effect that could be counted. It must read each provider's \
             address from the variable that the file names. For your own data, add `state`"
                .to_owned()
        } else if let Some(port) = bypassed.filter(|_| !self.options.is_isolated) {
            format!(
                "without isolation, connections to port {port} cannot be seen. Let the program \
                 connect to the port in $PORT_{port} instead"
            )
        } else {
            return Ok(());
        };
        bail!("{problem}{}", details(seen))
    }

    async fn fault_runs(
        &self,
        baseline: &Baseline,
        plans: &[Plan],
    ) -> Result<(Vec<JudgedRun>, Vec<Observation>)> {
        let total = plans.len();
        let jobs = self.jobs().min(total).max(1);
        let judged = |plan: &Plan, seen: &Observation| {
            self.judged(plan, seen, verdict::judge(self.file, baseline, plan, seen))
        };

        (self.show)(Progress::Faults { finished: 0, total });

        // After an error, no further run begins, but those that have begun clean up.
        let mut results: Vec<Option<Observation>> = vec![None; total];
        let has_error = std::cell::Cell::new(false);
        let mut overlapping = stream::iter(plans.iter().enumerate())
            .take_while(|_| std::future::ready(!has_error.get() && jobs > 1))
            .map(async |(index, plan)| (index, self.fault_run(plan).await))
            .buffer_unordered(jobs);
        let mut finished = 0;
        while let Some((index, result)) = overlapping.next().await {
            finished += usize::from(result.is_ok());
            has_error.set(has_error.get() || result.is_err());
            results[index] = result.ok();
            (self.show)(Progress::Faults { finished, total });
        }

        // The remaining runs are alone, so their errors count.
        let mut were_alone = BTreeSet::new();
        let mut seen = Vec::new();
        for (index, result) in results.into_iter().enumerate() {
            if let Some(result) = result {
                seen.push(result);
                continue;
            }
            seen.push(self.fault_run(&plans[index]).await?);
            were_alone.insert(index);
            finished += 1;
            (self.show)(Progress::Faults { finished, total });
        }

        let mut runs =
            Vec::from_iter(plans.iter().zip(&seen).map(|(plan, seen)| judged(plan, seen)));
        while let Some(index) =
            shortest_failures(&runs).into_values().find(|index| !were_alone.contains(index))
        {
            (self.show)(Progress::RepeatingFailure);
            seen[index] = self.fault_run(&plans[index]).await?;
            runs[index] = judged(&plans[index], &seen[index]);
            were_alone.insert(index);
        }
        Ok((runs, seen))
    }

    async fn fault_run(&self, plan: &Plan) -> Result<Observation> {
        let seen = self.launcher.run(plan).await?;
        if seen.has_struck {
            return Ok(seen);
        }
        Err(anyhow!(
            "the run `{}` did not reach its fault. The program must make the same calls in each \
             run: keep its data in $SCRATCH, or reset it with `setup`{}",
            plan.name(self.file),
            details(&seen)
        ))
    }

    /// One run's `setup` or `restore` would reset the data of another, and each server has its own
    /// tokens.
    fn jobs(&self) -> usize {
        let shares_data = self.file.setup.is_some()
            || self.file.restore.is_some()
            || matches!(self.file.trigger, Trigger::Exclusive);
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let default = if shares_data { 1 } else { (cores * RUNS_PER_CORE).min(JOBS_MAX) };
        self.options.jobs.map_or(default, NonZeroUsize::get)
    }

    fn judged(&self, plan: &Plan, seen: &Observation, verdict: Result<(), Failure>) -> JudgedRun {
        JudgedRun {
            name: plan.name(self.file),
            heading: plan.heading(self.file),
            story: without_repeats(&seen.story),
            failure: verdict.err(),
            is_unknown: verdict::is_unknown(seen),
            is_slow: plan.fault == Some(Fault::Silence),
            real_time: seen.real_time,
            output: seen.output.clone(),
        }
    }

    fn notes(&self, baseline: &Baseline, runs: &[JudgedRun], seen: &[Observation]) -> Vec<String> {
        let clean_points = || baseline.paths.iter().flat_map(|path| &path.points);
        let all_points = clean_points().chain(seen.iter().flat_map(|run| &run.points));
        let sites = BTreeSet::from_iter(all_points.map(|it| &it.point.site));

        let mut notes = Vec::new();
        for (id, route) in self.file.routes.iter().enumerate() {
            if id != MAIL && !sites.contains(&Site::Route(id)) {
                notes.push(format!("No run has called {}.", route.name));
            }
        }
        let is_undecided = |run: &&JudgedRun| run.name.starts_with("clean") && run.is_unknown;
        for run in runs.iter().filter(is_undecided).filter(|run| run.failure.is_none()) {
            notes.push(format!(
                "A decline leaves its outcome unknown, so that path got no faults. Declare the \
                 error with `fails_with`: see `--only {}`.",
                run.name
            ));
        }
        if clean_points().any(|it| it.point.nth > NTH_MAX) {
            notes.push(format!("Only the first {NTH_MAX} calls of each kind got faults."));
        }
        notes
    }
}

/// The story of a run and the program's output, for the end of an error.
fn details(seen: &Observation) -> String {
    let parts = [story_text(&without_repeats(&seen.story), Colours(false)), seen.output.clone()];
    parts.iter().filter(|part| !part.is_empty()).map(|part| format!("\n\n{part}")).collect()
}
