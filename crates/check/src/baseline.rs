//! What the clean runs show: the points, and the effects that belong to each response.
//!
//! Two effects are the same if they have the same *name*. That is their route, and the fields that
//! are equal in both clean runs but differ among the route's calls. So a timestamp or a random id
//! does not hide a repeat, and payments to two sellers are not taken for one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};

use crate::fields::{Fields, excerpt};
use crate::file::{CheckFile, RouteId, RouteKind, Trigger};
use crate::observation::{Effect, Observation, Profile, Response, SeenPoint};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EffectName {
    pub(crate) route: RouteId,
    fields: Fields,
}

/// How often each effect has happened.
pub(crate) type Counts = BTreeMap<EffectName, usize>;

/// Two clean runs, in which the same route or none declines.
pub(crate) struct Twins {
    pub(crate) declined: Option<RouteId>,
    pub(crate) runs: [Observation; 2],
}

pub(crate) struct Baseline {
    /// The fields that name an effect, for each route.
    naming: Vec<BTreeSet<String>>,
    /// The first path is the successful one.
    pub(crate) paths: Vec<Path>,
}

/// What the program does without a fault.
pub(crate) struct Path {
    pub(crate) declined: Option<RouteId>,
    pub(crate) effects: Vec<Effect>,
    /// It has only the fields that are equal in both runs.
    pub(crate) response: Option<Response>,
    pub(crate) state: Option<String>,
    pub(crate) points: Vec<SeenPoint>,
    pub(crate) profile: Profile,
}

impl Baseline {
    /// # Errors
    /// If two clean runs differ, because nothing can be compared with them then.
    pub(crate) fn new(file: &CheckFile, twins: &[Twins]) -> Result<Self> {
        let naming = (0..file.routes.len()).map(|route| naming_fields(twins, route)).collect();
        let baseline = Self { naming, paths: twins.iter().map(Path::new).collect() };

        // A leader is stopped at some moment, so its runs need not be equal.
        if !matches!(file.trigger, Trigger::Exclusive) {
            twins.iter().try_for_each(|twins| baseline.compare(file, twins))?;
        }
        Ok(baseline)
    }

    pub(crate) fn name(&self, effect: &Effect) -> EffectName {
        let mut fields = effect.fields.clone();
        fields.retain(|field, _| self.naming[effect.route].contains(field));
        EffectName { route: effect.route, fields }
    }

    /// Counts effects by name. Repeats of an overwrite count once.
    pub(crate) fn count<'a>(
        &self,
        file: &CheckFile,
        effects: impl IntoIterator<Item = &'a Effect>,
    ) -> Counts {
        let mut counts = Counts::new();
        for effect in effects {
            let count = counts.entry(self.name(effect)).or_default();
            let adds_up = file.routes[effect.route].kind == RouteKind::Effect;
            *count = if adds_up { *count + 1 } else { 1 };
        }
        counts
    }

    /// Counts the effects that remain after `undoes` has cancelled pairs.
    pub(crate) fn remaining(&self, file: &CheckFile, effects: &[Effect]) -> Counts {
        let mut remaining: Vec<&Effect> = Vec::new();
        let mut unpaired = Vec::new();
        for effect in effects {
            let Some(target) = file.routes[effect.route].undoes else {
                remaining.push(effect);
                continue;
            };

            // It undoes the effect whose id it has, or else the latest.
            let has_id = |id: &str| effect.fields.values().any(|value| value.contains(id));
            let candidates = remaining.iter().enumerate().filter(|(_, it)| it.route == target);
            match candidates.max_by_key(|(_, it)| has_id(&it.id)) {
                Some((index, _)) => drop(remaining.remove(index)),
                None => unpaired.push(effect),
            }
        }

        // A repeated DELETE finds nothing left to undo, and does no harm.
        unpaired.retain(|effect| file.routes[effect.route].kind == RouteKind::Effect);
        self.count(file, remaining.into_iter().chain(unpaired))
    }

    fn compare(&self, file: &CheckFile, Twins { runs: [one, other], .. }: &Twins) -> Result<()> {
        const ADVICE: &str = "Each run needs an order of its own: use $ID, keep data in $SCRATCH, \
            or reset it with `setup`";

        let [first, second] = [one, other].map(|run| self.count(file, &run.effects));
        let mut names = first.keys().chain(second.keys());
        if let Some(name) = names.find(|name| first.get(name) != second.get(name)) {
            let [first, second] = [&first, &second].map(|counts| counts.get(name).unwrap_or(&0));
            bail!(
                "two runs without a fault differ: the count of {} is {first}, and then {second}. \
                 {ADVICE}",
                name.describe(file)
            );
        }

        let [first, second] = [one, other].map(|run| run.responses.first().map(|it| &it.status));
        ensure!(
            first == second,
            "two runs without a fault differ: one ends with {}, and the other with {}. {ADVICE}",
            first.map_or("nothing", String::as_str),
            second.map_or("nothing", String::as_str)
        );

        let [first, second] = [one, other].map(|run| run.state.as_deref().unwrap_or_default());
        ensure!(
            first == second,
            "`state` differs after two runs without a fault: it prints `{}`, and then `{}`. Print \
             only the rows of $ID, and leave out times and generated ids",
            excerpt(first, 200),
            excerpt(second, 200)
        );
        Ok(())
    }
}

impl Path {
    fn new(Twins { declined, runs: [one, other] }: &Twins) -> Self {
        let mut response = one.responses.first().cloned();
        if let (Some(response), Some(twin)) = (&mut response, other.responses.first()) {
            response.fields.retain(|name, value| twin.fields.get(name) == Some(value));
        }

        // A client's own retry can look like a point, but is unlikely to happen in both runs.
        let in_twin = |seen: &&SeenPoint| other.points.iter().any(|it| it.point == seen.point);
        let pause = one.profile.pause.max(other.profile.pause);
        Self {
            declined: *declined,
            effects: one.effects.clone(),
            response,
            state: one.state.clone(),
            points: one.points.iter().filter(in_twin).cloned().collect(),
            profile: Profile { pause, ..one.profile.clone() },
        }
    }

    pub(crate) fn effect_count(&self) -> usize {
        self.effects.len()
    }

    /// Whether a response says the same as this path's.
    pub(crate) fn has_response(&self, response: &Response) -> bool {
        self.response.as_ref().is_some_and(|own| {
            own.status == response.status
                && own.fields.iter().all(|(name, value)| response.fields.get(name) == Some(value))
        })
    }
}

impl EffectName {
    pub(crate) fn describe(&self, file: &CheckFile) -> String {
        let route = &file.routes[self.route].name;
        match self.fields.iter().next() {
            Some((name, value)) => {
                format!("{route} ({} {})", excerpt(name, 30), excerpt(value, 40))
            }
            None => route.clone(),
        }
    }
}

fn naming_fields(twins: &[Twins], route: RouteId) -> BTreeSet<String> {
    let values = |run: &Observation, field: &String| {
        let calls = run.effects.iter().filter(|effect| effect.route == route);
        BTreeSet::from_iter(calls.map(|effect| effect.fields.get(field).cloned()))
    };
    let is_naming = |field: &&String| {
        let is_stable = |it: &Twins| values(&it.runs[0], field) == values(&it.runs[1], field);
        let all_values =
            BTreeSet::from_iter(twins.iter().flat_map(|it| values(&it.runs[0], field)));
        all_values.len() > 1 && twins.iter().all(is_stable)
    };

    let calls = twins.iter().flat_map(|it| &it.runs[0].effects).filter(|it| it.route == route);
    let fields = BTreeSet::from_iter(calls.flat_map(|effect| effect.fields.keys()));
    fields.into_iter().filter(is_naming).cloned().collect()
}
