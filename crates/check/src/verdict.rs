//! Judges a run by comparing it with the clean runs.
//!
//! No effect may happen twice, whatever else is true. If an outcome is reported as unknown, nothing
//! more is asked. Otherwise the run must end, and its effects must be those that its response
//! promises.

use serde::Serialize;

use crate::baseline::{Baseline, Counts, EffectName, Path};
use crate::fields::excerpt;
use crate::file::{CheckFile, RouteId, RouteKind};
use crate::fixes;
use crate::observation::{Effect, Observation, Response, ResponseClass, Takeover};
use crate::plan::{Fault, Plan};

/// A program that asks a provider again this often after a decline has not understood it.
const DECLINES_MAX: usize = 10;

/// The kinds of failure, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Kind {
    Twice,
    Overwritten,
    PaidButDeclined,
    Lost,
    Extra,
    WrongState,
    Changed,
    Stuck,
    EndlessRetries,
}

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) kind: Kind,
    pub(crate) summary: String,
    pub(crate) fix: String,
}

type Verdict = Result<(), Failure>;

fn fail(kind: Kind, summary: String, fix: impl Into<String>) -> Verdict {
    Err(Failure { kind, summary, fix: fix.into() })
}

/// Judges a clean run in which a route has declined. The successful run calls it `calls` times.
pub(crate) fn judge_decline(
    file: &CheckFile,
    route: RouteId,
    calls: usize,
    seen: &Observation,
) -> Verdict {
    let route = &file.routes[route].name;
    let summary = if seen.declines >= calls * DECLINES_MAX {
        format!("Endless retries: {route} is declined, but was tried {} times.", seen.declines)
    } else if let Some(stuck) = seen.stuck.as_ref().filter(|_| !is_unknown(seen)) {
        format!("Endless retries: after a decline of {route}, {stuck}.")
    } else {
        return judge_undoing(file, seen);
    };
    fail(Kind::EndlessRetries, summary, fixes::ENDLESS_RETRIES)
}

/// A refused order must keep no effect that the file knows how to undo.
fn judge_undoing(file: &CheckFile, seen: &Observation) -> Verdict {
    let refusal = seen.responses.iter().find(|it| it.class == ResponseClass::Refusal);
    let Some(refusal) = refusal.filter(|_| !is_unknown(seen)) else { return Ok(()) };

    let routes = || seen.effects.iter().map(|effect| effect.route);
    let undone = || routes().filter_map(|route| file.routes[route].undoes);
    let remains = |route: &RouteId| {
        routes().filter(|it| it == route).count() > undone().filter(|it| it == route).count()
    };
    let Some(route) = file.routes.iter().filter_map(|route| route.undoes).find(remains) else {
        return Ok(());
    };

    let (response, effect) = (&refusal.description, &file.routes[route].name);
    let summary = format!("Declined, but done: {response}, but {effect} is not undone.");
    fail(Kind::PaidButDeclined, summary, fixes::NOT_UNDONE)
}

/// Whether the run has left a decision to a person.
pub(crate) fn is_unknown(seen: &Observation) -> bool {
    seen.has_unknown_outcome || seen.responses.iter().any(|it| it.class == ResponseClass::Unknown)
}

pub(crate) fn judge(
    file: &CheckFile,
    baseline: &Baseline,
    plan: &Plan,
    seen: &Observation,
) -> Verdict {
    let judge = Judge { file, baseline, plan, seen };
    if let Some(takeover) = &seen.takeover {
        return judge.takeover(takeover);
    }

    judge.repeats()?;
    judge.strange_effects()?;
    judge.changed_key()?;
    if is_unknown(seen) {
        return Ok(());
    }

    if let Some(stuck) = &seen.stuck {
        return fail(Kind::Stuck, format!("Stuck: {stuck}."), fixes::stuck(file, seen));
    }
    match plan.fault {
        Some(Fault::SecondOrder) => judge.second_order(),
        Some(Fault::LateWebhook) => judge.late_webhook(),
        _ => seen.responses.iter().try_for_each(|response| judge.response(response)),
    }
}

struct Judge<'a> {
    file: &'a CheckFile,
    baseline: &'a Baseline,
    plan: &'a Plan,
    seen: &'a Observation,
}

impl Judge<'_> {
    fn repeats(&self) -> Verdict {
        let orders = if self.plan.fault == Some(Fault::SecondOrder) { 2 } else { 1 };
        let clean = self.baseline.paths.iter().map(|path| self.count(&path.effects));
        let clean = Vec::from_iter(clean);

        for (name, count) in self.count(&self.seen.effects) {
            let allowed = clean.iter().filter_map(|counts| counts.get(&name)).max();
            let allowed = allowed.unwrap_or(&1) * orders;
            if count <= allowed {
                continue;
            }

            let effect = name.describe(self.file);
            let summary = match (count, allowed) {
                (2, _) => format!("Twice: {effect} has taken effect twice."),
                (_, 1) => format!("Twice: {effect} has taken effect {count} times."),
                _ => format!("Twice: {effect} has taken effect {count} times, and not {allowed}."),
            };
            let copies = self.seen.effects.iter().filter(|it| self.baseline.name(it) == name);
            let fix = fixes::twice(self.file, self.plan, &Vec::from_iter(copies));
            return fail(Kind::Twice, summary, fix);
        }
        Ok(())
    }

    /// No clean run has such an effect, so not even an unknown outcome explains it.
    fn strange_effects(&self) -> Verdict {
        // A program may well react to a webhook that does not come, and no clean run shows how.
        if self.plan.fault == Some(Fault::LateWebhook) {
            return Ok(());
        }

        let clean = Vec::from_iter(self.baseline.paths.iter().flat_map(|path| &path.effects));
        let clean = self.baseline.count(self.file, clean);
        match self.remaining(&self.seen.effects).keys().find(|name| !clean.contains_key(name)) {
            Some(name) => {
                let effect = name.describe(self.file);
                let summary = format!("Extra: {effect} has happened, unlike in any clean run.");
                fail(Kind::Extra, summary, fixes::EXTRA)
            }
            None => Ok(()),
        }
    }

    fn changed_key(&self) -> Verdict {
        let Some(changed) = &self.seen.changed_key else { return Ok(()) };

        let route = &self.file.routes[changed.route].name;
        let fields = excerpt(&changed.fields.join("`, `"), 80);
        let summary = format!("Changed: {route} got a known key with another `{fields}`.");
        let is_shared = self.plan.fault == Some(Fault::SecondOrder);
        fail(Kind::Changed, summary, if is_shared { fixes::SHARED_KEY } else { fixes::CHANGED })
    }

    /// The effects and the state must be those of a clean run with the same response.
    fn response(&self, response: &Response) -> Verdict {
        let paths = self.paths_of(response);
        let remaining = self.remaining(&self.seen.effects);
        let is_refusal = response.class == ResponseClass::Refusal;

        let has_effects = |path: &&&Path| self.remaining(&path.effects) == remaining;
        let fitting = Vec::from_iter(paths.iter().filter(has_effects));
        let is_unlike_any = !paths.iter().any(|path| path.has_response(response));
        if is_refusal && remaining.is_empty() && (fitting.is_empty() || is_unlike_any) {
            return Ok(());
        }
        if fitting.iter().any(|path| path.state == self.seen.state) {
            return Ok(());
        }
        if let Some(path) = fitting.first() {
            let [clean, seen] = [&path.state, &self.seen.state].map(|state| {
                excerpt(&state.as_deref().unwrap_or_default().replace('\n', " / "), 120)
            });
            let summary = format!("Wrong state: `state` prints `{seen}`, and not `{clean}`.");
            return fail(Kind::WrongState, summary, fixes::wrong_state(self.plan));
        }

        let expected = paths.first().map(|path| self.remaining(&path.effects)).unwrap_or_default();
        let is_decline = is_refusal || paths.iter().all(|path| path.declined.is_some());
        let response = &response.description;
        match (first_surplus(&expected, &remaining), first_surplus(&remaining, &expected)) {
            (_, Some(extra)) if is_decline => {
                let extra = extra.describe(self.file);
                let summary =
                    format!("Declined, but done: {response}, but {extra} has taken effect.");
                fail(Kind::PaidButDeclined, summary, fixes::PAID_BUT_DECLINED)
            }
            (Some(missing), _) => self.lost(response, missing),
            (None, extra) => {
                let extra = extra.map(|name| name.describe(self.file)).unwrap_or_default();
                fail(
                    Kind::Extra,
                    format!("Extra: {response}, but {extra} has happened."),
                    fixes::EXTRA,
                )
            }
        }
    }

    /// The clean paths that may explain a response, beginning with the run's own.
    fn paths_of(&self, response: &Response) -> Vec<&Path> {
        let all = || self.baseline.paths.iter();
        let is_own = |path: &Path| path.declined == self.plan.declined;

        let mut paths = Vec::from_iter(all().filter(|path| path.has_response(response)));
        if paths.is_empty() {
            paths.extend(all().filter(|path| match response.class {
                ResponseClass::Success => path.declined.is_none() || is_own(path),
                _ => path.declined.is_some(),
            }));
        }

        // A repeat may say less than the first response did.
        let has_status =
            |path: &Path| path.response.as_ref().is_some_and(|it| it.status == response.status);
        paths.extend(all().filter(|path| is_own(path) && has_status(path)));
        paths.sort_by_key(|path| !is_own(path));
        paths
    }

    fn lost(&self, response: &str, missing: &EffectName) -> Verdict {
        let effect = missing.describe(self.file);
        if self.count(&self.seen.effects).contains_key(missing) && self.has_undone(missing) {
            return fail(
                Kind::Lost,
                format!("Lost: {response}, but {effect} was undone."),
                fixes::UNDONE,
            );
        }

        let summary = format!("Lost: {response}, but {effect} is missing.");
        fail(Kind::Lost, summary, fixes::lost(self.plan))
    }

    fn has_undone(&self, name: &EffectName) -> bool {
        self.seen.effects.iter().any(|it| self.file.routes[it.route].undoes == Some(name.route))
    }

    /// Each effect that mentions its order is needed again. Others may belong to the customer.
    fn second_order(&self) -> Verdict {
        let is_accepted = self.seen.responses.iter().all(|it| it.class == ResponseClass::Success);
        let clean = self.baseline.paths[0].effects.iter();
        let clean =
            Vec::from_iter(clean.filter(|it| self.file.routes[it.route].kind == RouteKind::Effect));
        if !is_accepted || clean.is_empty() {
            return Ok(());
        }

        let mentions_order =
            |effect: &&&Effect| effect.fields.values().any(|it| it.contains("$ID"));
        let [once, seen] =
            [self.count(&self.baseline.paths[0].effects), self.count(&self.seen.effects)];
        let is_missing = |name: &EffectName| seen.get(name).unwrap_or(&0) < &(2 * once[name]);
        let name = |effect: &&Effect| self.baseline.name(effect);

        let missing = match clean.iter().filter(mentions_order).map(name).find(is_missing) {
            Some(missing) => missing,
            None if seen == once => name(&clean[0]),
            None => return Ok(()),
        };
        let effect = missing.describe(self.file);
        let summary = format!("Lost: a second order succeeds, but has no {effect} of its own.");
        fail(Kind::Lost, summary, fixes::SHARED_KEY)
    }

    /// The order must still be fulfilled, or else be given up completely.
    fn late_webhook(&self) -> Verdict {
        let own = self.baseline.paths.iter().find(|path| path.declined == self.plan.declined);
        let expected = own.map(|path| self.remaining(&path.effects)).unwrap_or_default();
        let remaining = self.remaining(&self.seen.effects);

        let is_announced = |name: &&EffectName| self.file.routes[name.route].webhook.is_some();
        let Some(announced) = expected.keys().find(is_announced) else { return Ok(()) };
        let is_kept = remaining.contains_key(announced);
        let missing =
            expected.keys().find(|name| *name != announced && !remaining.contains_key(name));

        match missing {
            Some(missing) if is_kept => {
                let [announced, missing] =
                    [announced, missing].map(|name| name.describe(self.file));
                let summary =
                    format!("Lost: {announced} has taken effect, but {missing} is missing.");
                fail(Kind::Lost, summary, fixes::LATE_WEBHOOK)
            }
            None if !is_kept && expected.len() > 1 => {
                self.lost("the order is fulfilled", announced)
            }
            _ => Ok(()),
        }
    }

    fn takeover(&self, takeover: &Takeover) -> Verdict {
        let target = match takeover.stale_write {
            Some(route) => format!("with {}", self.file.routes[route].name),
            None if takeover.has_changed_state => "in the data that `state` prints".to_owned(),
            None => return Ok(()),
        };
        let summary =
            format!("Overwritten: the former holder has written after its successor, {target}.");
        fail(Kind::Overwritten, summary, fixes::overwritten(self.file, takeover))
    }

    fn count(&self, effects: &[Effect]) -> Counts {
        self.baseline.count(self.file, effects)
    }

    fn remaining(&self, effects: &[Effect]) -> Counts {
        self.baseline.remaining(self.file, effects)
    }
}

/// An effect of which `one` has more than `other`.
fn first_surplus<'a>(one: &'a Counts, other: &Counts) -> Option<&'a EffectName> {
    one.iter().find(|(name, count)| other.get(name).unwrap_or(&0) < count).map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::baseline::Twins;

    const FILE: &str = r#"
        run = "shop"
        request = "POST /orders/$ID"
        [provider.BANK]
        "POST /charges" = { key = "Key", decline = 402 }
        "POST /refunds" = { undoes = "POST /charges" }
        "POST /transfers" = {}
        "PUT /status" = {}
    "#;
    const PAID: &str = "charges transfers:ann transfers:bob status";

    /// A run with effects such as `transfers:ann`, each of which also has a field that changes.
    fn run(file: &CheckFile, effects: &str, status: u16, nonce: u32) -> Observation {
        let effect = |(index, text): (usize, &str)| {
            let (path, to) = text.split_once(':').unwrap_or((text, "$ID"));
            let fields = [("to", to.to_owned()), ("trace", format!("{nonce}-{index}"))];
            Effect {
                route: file.routes.iter().position(|it| it.name.ends_with(path)).unwrap(),
                id: format!("effect-{index}"),
                fields: fields.map(|(name, value)| (name.to_owned(), value)).into(),
                ..Effect::default()
            }
        };
        let response = Response {
            class: if status < 400 { ResponseClass::Success } else { ResponseClass::Refusal },
            status: status.to_string(),
            fields: [("receipt".to_owned(), nonce.to_string())].into(),
            description: String::new(),
        };
        let effects = effects.split_whitespace().enumerate().map(effect).collect();
        Observation { effects, responses: vec![response], ..Observation::default() }
    }

    fn verdict(
        fault: Fault,
        effects: &str,
        status: u16,
        change: fn(&mut Observation),
    ) -> Option<Kind> {
        let file = CheckFile::parse(FILE).unwrap();
        let twins =
            [(None, PAID, 201), (Some(1), "mail:sorry", 402)].map(|(declined, effects, status)| {
                Twins { declined, runs: [1, 2].map(|nonce| run(&file, effects, status, nonce)) }
            });
        let baseline = Baseline::new(&file, &twins).unwrap();

        let mut seen = run(&file, effects, status, 3);
        change(&mut seen);
        let plan = Plan { fault: Some(fault), ..Plan::default() };
        judge(&file, &baseline, &plan, &seen).err().map(|failure| failure.kind)
    }

    #[test]
    fn effects_must_fit_the_response() {
        for (effects, status, expected) in [
            (PAID, 201, None),
            (PAID, 200, None),
            ("status charges transfers:bob transfers:ann status", 201, None),
            ("mail:sorry", 402, None),
            ("", 400, None),
            ("charges refunds", 400, None),
            ("charges transfers:ann transfers:ann status", 201, Some(Kind::Twice)),
            ("charges refunds charges transfers:ann transfers:bob status", 201, Some(Kind::Twice)),
            ("charges transfers:ann status", 201, Some(Kind::Lost)),
            ("charges refunds transfers:ann transfers:bob status", 201, Some(Kind::Lost)),
            ("charges mail:sorry", 402, Some(Kind::PaidButDeclined)),
            ("charges", 400, Some(Kind::PaidButDeclined)),
            ("refunds", 400, Some(Kind::Extra)),
            ("charges mail:sorry transfers:ann transfers:bob status", 201, Some(Kind::Extra)),
        ] {
            assert_eq!(
                verdict(Fault::Late, effects, status, |_| ()),
                expected,
                "{effects}, {status}"
            );
        }
    }

    #[test]
    fn an_unknown_outcome_excuses_anything_but_a_repeat() {
        let unknown = |seen: &mut Observation| {
            (seen.has_unknown_outcome, seen.stuck) = (true, Some(String::new()));
        };

        assert_eq!(verdict(Fault::Late, "charges", 402, unknown), None);
        assert_eq!(verdict(Fault::Late, "charges charges", 201, unknown), Some(Kind::Twice));
    }

    #[test]
    fn a_run_must_end_with_the_state_of_a_clean_run() {
        let stuck = |seen: &mut Observation| seen.stuck = Some(String::new());
        let other_state = |seen: &mut Observation| seen.state = Some("two rows".to_owned());

        assert_eq!(verdict(Fault::Late, PAID, 201, stuck), Some(Kind::Stuck));
        assert_eq!(verdict(Fault::Late, PAID, 201, other_state), Some(Kind::WrongState));
    }

    #[test]
    fn the_repeat_of_a_decline_may_look_like_a_success() {
        let file = CheckFile::parse(FILE).unwrap();
        let mut twins = [(None, PAID), (Some(1), "")].map(|(declined, effects)| Twins {
            declined,
            runs: [1, 2].map(|it| run(&file, effects, 200, it)),
        });
        for seen in &mut twins[1].runs {
            seen.responses[0].fields.insert("note".to_owned(), "declined".to_owned());
        }
        let baseline = Baseline::new(&file, &twins).unwrap();

        let passes = |declined| {
            judge(&file, &baseline, &Plan { declined, ..Plan::default() }, &run(&file, "", 200, 3))
                .is_ok()
        };

        assert_eq!([passes(Some(1)), passes(None)], [true, false]);
    }

    #[test]
    fn a_decline_must_undo_what_the_file_can_undo() {
        let file = CheckFile::parse(FILE).unwrap();
        let passes = |effects| judge_decline(&file, 3, 1, &run(&file, effects, 402, 1)).is_ok();

        assert_eq!(["charges", "charges refunds", "status"].map(passes), [false, true, true]);
    }

    #[test]
    fn a_second_order_needs_its_own_effects() {
        let second_order = |effects: &str| verdict(Fault::SecondOrder, effects, 201, |_| ());

        assert_eq!(second_order(&format!("{PAID} {PAID}")), None);
        assert_eq!(second_order(&format!("{PAID} transfers:ann transfers:bob")), Some(Kind::Lost));
    }

    #[test]
    fn clean_runs_that_differ_are_no_baseline() {
        let file = CheckFile::parse(FILE).unwrap();
        let runs = [run(&file, "charges", 201, 1), run(&file, "", 201, 2)];

        let error = Baseline::new(&file, &[Twins { declined: None, runs }]).err().unwrap();

        assert!(error.to_string().contains("POST /charges is 1, and then 0"), "{error}");
    }
}
