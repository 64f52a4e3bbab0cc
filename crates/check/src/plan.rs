//! Which faults are tried at which points. Each run has one fault.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::baseline::{Baseline, Path};
use crate::file::{CheckFile, MAIL, RouteId, RouteKind, Trigger};
use crate::observation::{Profile, SeenPoint};

/// Later calls of the same kind get no faults, because a long loop shows nothing new.
pub(crate) const NTH_MAX: usize = 40;
/// A leader repeats its work for ever.
const NTH_FREEZE_MAX: usize = 8;
/// How long a request can be on its way to a provider.
pub(crate) const LATE_EFFECT: Duration = Duration::from_secs(60);

/// What one run does.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Plan {
    /// The route that declines every call.
    pub(crate) declined: Option<RouteId>,
    pub(crate) fault: Option<Fault>,
    /// Without a point, the fault follows a clean run.
    pub(crate) point: Option<Point>,
    /// `None` in a run that must find out how the program behaves.
    pub(crate) profile: Option<Profile>,
    /// The number of effects without the fault. The run waits longer if it has fewer.
    pub(crate) expected_effects: usize,
    /// Whether the endpoint only accepts work, so that no other response follows its 202.
    pub(crate) is_202_final: bool,
}

/// The `nth` call to a site since the trigger, counted from 1.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Point {
    pub(crate) site: Site,
    pub(crate) nth: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(crate) enum Site {
    Route(RouteId),
    /// A change in Tenure, by the name of its call.
    Tenure(String),
    /// An exchange of one command with an allowed port.
    Port {
        port: u16,
        command: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum Fault {
    /// The connection breaks, and the effect follows after [`LATE_EFFECT`].
    Late,
    /// Status 500 after the effect.
    ErrorAfter,
    LostRequest,
    LostResponse,
    KillBefore,
    KillAfter,
    /// Status 429 or SMTP's 451, without an effect.
    Refused,
    /// No response after the effect, until the program gives up.
    Silence,
    /// The call is held while the same request arrives at a second process.
    Duplicate,
    /// A kill after the effect, and no retry until the provider has forgotten its keys.
    Outage,
    Freeze,
    /// The webhook arrives before the response to the call that has caused it.
    EarlyWebhook,
    LateWebhook,
    WebhookTwice,
    Repeat,
    /// A repeat after the provider has forgotten its keys.
    LateRepeat,
    /// A repeat after the program's own data has gone back.
    Restore,
    SecondOrder,
}

impl Fault {
    /// The fault's name in commands, and its heading in a story.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Late => ("late", "LATE EFFECT OF"),
            Self::ErrorAfter => ("error-after", "ERROR AFTER"),
            Self::LostRequest => ("lost-request", "BROKEN CONNECTION BEFORE"),
            Self::LostResponse => ("lost-response", "LOST RESPONSE TO"),
            Self::KillBefore => ("kill-before", "KILLED BEFORE"),
            Self::KillAfter => ("kill-after", "KILLED AFTER"),
            Self::Refused => ("refused", "REFUSED"),
            Self::Silence => ("silence", "NO RESPONSE TO"),
            Self::Duplicate => ("duplicate", "DUPLICATE DURING"),
            Self::Outage => ("outage", "LONG OUTAGE AFTER"),
            Self::Freeze => ("freeze", "FROZEN AT"),
            Self::EarlyWebhook => ("early-webhook", "EARLY WEBHOOK OF"),
            Self::LateWebhook => ("late-webhook", "LATE WEBHOOK OF"),
            Self::WebhookTwice => ("webhook-twice", "REPEATED WEBHOOK OF"),
            Self::Repeat => ("repeat", "THE SAME ORDER AGAIN"),
            Self::LateRepeat => ("late-repeat", "THE SAME ORDER AGAIN, MUCH LATER"),
            Self::Restore => ("restore", "THE SAME ORDER AGAIN, AFTER A RESTORE"),
            Self::SecondOrder => ("second-order", "A SECOND ORDER"),
        }
    }
}

impl Plan {
    /// The name by which `--only` selects this run, such as `late:post-charges:1`.
    pub(crate) fn name(&self, file: &CheckFile) -> String {
        let mut parts = vec![self.fault.map_or("clean", |fault| fault.words().0).to_owned()];
        if let Some(Point { site, nth }) = &self.point {
            parts.push(match site {
                Site::Route(route) => slug(&file.routes[*route].name),
                Site::Tenure(call) => call.clone(),
                Site::Port { port, command: 0 } => format!("port-{port}"),
                Site::Port { port, command } => format!("port-{port}-command-{}", command + 1),
            });
            parts.push(nth.to_string());
        }
        parts.extend(self.declined.map(|id| format!("declined-{}", slug(&file.routes[id].name))));
        parts.join(":")
    }

    pub(crate) fn heading(&self, file: &CheckFile) -> String {
        let mut heading = self.fault.map_or("NO FAULT", |fault| fault.words().1).to_owned();
        if let Some(Point { site, nth }) = &self.point {
            let number = if *nth > 1 { format!(" (call {nth})") } else { String::new() };
            heading += &match site {
                Site::Route(route) => format!(" {}{number}", file.routes[*route].name),
                Site::Tenure(call) => format!(" Tenure's {call}{number}"),
                Site::Port { port, .. } => format!(" exchange {nth} on port {port}"),
            };
        }
        if let Some(route) = self.declined {
            heading += &format!(", with {} declined", file.routes[route].name);
        }
        heading
    }
}

fn slug(name: &str) -> String {
    let name = name.replace('*', "any").to_lowercase();
    let words = name.split(|char: char| !char.is_alphanumeric()).filter(|word| !word.is_empty());
    Vec::from_iter(words).join("-")
}

/// All runs with a fault. Those that take real time come first, so that the others run meanwhile.
pub(crate) fn fault_plans(file: &CheckFile, baseline: &Baseline) -> Vec<Plan> {
    let mut plans = Vec::new();
    for path in &baseline.paths {
        let plan = |fault, point| Plan {
            declined: path.declined,
            fault: Some(fault),
            point,
            profile: Some(path.profile.clone()),
            expected_effects: path.effect_count(),
            is_202_final: baseline.paths[0].response.as_ref().is_some_and(|it| it.status == "202"),
        };

        plans.extend(faults_afterwards(file, path).into_iter().map(|fault| plan(fault, None)));
        for seen in &path.points {
            let faults = faults_at(file, path, seen).into_iter();
            plans.extend(faults.map(|fault| plan(fault, Some(seen.point.clone()))));
        }
    }

    plans.sort_by_key(|plan| plan.fault != Some(Fault::Silence));
    plans
}

fn faults_afterwards(file: &CheckFile, path: &Path) -> Vec<Fault> {
    // Tenure itself recognises a job that is added again.
    let has_repeats = matches!(file.trigger, Trigger::Request(_) | Trigger::Script);
    let candidates = [
        (Fault::Repeat, has_repeats),
        (Fault::LateRepeat, has_repeats && file.forgets().is_some()),
        (Fault::Restore, file.restore.is_some() && path.declined.is_none()),
        (Fault::SecondOrder, file.has_orders() && path.declined.is_none()),
    ];
    candidates.into_iter().filter_map(|(fault, applies)| applies.then_some(fault)).collect()
}

fn faults_at(file: &CheckFile, path: &Path, seen: &SeenPoint) -> Vec<Fault> {
    use Fault::*;

    let Point { site, nth } = &seen.point;
    if matches!(file.trigger, Trigger::Exclusive) {
        // A lock in the user's own database cannot be seen, so then every point counts.
        let uses_locks = path.points.iter().any(|other| other.has_lock);
        let is_holding = seen.has_lock || !uses_locks;
        return if is_holding && *nth <= NTH_FREEZE_MAX { vec![Freeze] } else { Vec::new() };
    }

    // Until its decline, a path has the points of the successful one.
    let is_declined = path.declined.is_some_and(|route| *site == Site::Route(route));
    let is_new = path.declined.is_none() || is_declined || seen.follows_decline;
    if !is_new || *nth > NTH_MAX {
        return Vec::new();
    }

    let mut faults = match *site {
        Site::Tenure(_) => return vec![KillBefore],
        Site::Port { .. } => vec![LostRequest, LostResponse, KillAfter],
        Site::Route(_) if is_declined => vec![LostResponse, KillAfter],
        Site::Route(MAIL) => vec![LostResponse, KillBefore, KillAfter, Refused, Silence],
        Site::Route(id) if file.routes[id].kind == RouteKind::Read => vec![KillAfter, Refused],
        Site::Route(id) => {
            let route = &file.routes[id];
            let mut faults =
                vec![LostResponse, Late, ErrorAfter, KillBefore, KillAfter, Refused, Silence];
            faults.extend(route.forgets.map(|_| Outage));
            if route.webhook.is_some() {
                faults.extend([EarlyWebhook, LateWebhook, WebhookTwice]);
            }
            faults
        }
    };
    if seen.has_caller {
        faults.push(Duplicate);
    }
    faults
}
