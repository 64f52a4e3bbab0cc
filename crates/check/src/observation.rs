//! What one run has seen. Its process sends this to the command, which judges it.
//!
//! All values have `$ID` in place of the run's id, so that runs can be compared.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::fields::Fields;
use crate::file::RouteId;
use crate::plan::Point;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Observation {
    pub(crate) story: Vec<Line>,
    /// The points that the run has passed since its trigger, in order.
    pub(crate) points: Vec<SeenPoint>,
    pub(crate) has_struck: bool,
    pub(crate) effects: Vec<Effect>,
    /// The first key that came back with another body.
    pub(crate) changed_key: Option<ChangedKey>,
    /// How many calls were declined, including replays.
    pub(crate) declines: usize,
    /// The final response for each caller that has got one.
    pub(crate) responses: Vec<Response>,
    /// What has not ended, if the run was given up.
    pub(crate) stuck: Option<String>,
    /// Whether the customer's last try has got status 202.
    pub(crate) ends_with_202: bool,
    /// Whether Tenure lists an unknown outcome, or has skipped one.
    pub(crate) has_unknown_outcome: bool,
    /// What the command `state` has printed at the end.
    pub(crate) state: Option<String>,
    pub(crate) takeover: Option<Takeover>,
    pub(crate) profile: Profile,
    pub(crate) uses_tenure: bool,
    pub(crate) real_time: Duration,
    /// The last lines that the program has printed.
    pub(crate) output: String,
}

/// A line of a story.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Line {
    pub(crate) actor: String,
    pub(crate) mark: Mark,
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mark {
    Plain,
    Effect,
    Fault,
    Wait,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct SeenPoint {
    pub(crate) point: Point,
    /// Whether the call's process was serving a request, which could arrive twice.
    pub(crate) has_caller: bool,
    /// Whether a lock was held, or the call asked for one.
    pub(crate) has_lock: bool,
    /// Whether a provider had declined a call before.
    pub(crate) follows_decline: bool,
}

/// A call that has taken effect at a provider.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Effect {
    pub(crate) route: RouteId,
    pub(crate) id: String,
    pub(crate) key: Option<String>,
    pub(crate) fields: Fields,
    /// The ids of the jobs that were running.
    pub(crate) jobs: BTreeSet<String>,
    /// Whether a key or a step had a running attempt.
    pub(crate) is_in_attempt: bool,
    /// Whether a lookup had found nothing since the previous call of the route.
    pub(crate) follows_empty_lookup: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ChangedKey {
    pub(crate) route: RouteId,
    pub(crate) fields: Vec<String>,
}

/// How a request, a job or a script has ended.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Response {
    pub(crate) class: ResponseClass,
    /// An HTTP status, or the state of a job.
    pub(crate) status: String,
    pub(crate) fields: Fields,
    /// The start of a sentence, such as "The customer gets 201".
    pub(crate) description: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum ResponseClass {
    Success,
    Refusal,
    /// A person has to find out what has happened.
    Unknown,
}

/// What has followed the freeze of a lock holder.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Takeover {
    pub(crate) has_successor_written: bool,
    /// The route at which the woken holder has overwritten its successor.
    pub(crate) stale_write: Option<RouteId>,
    pub(crate) has_changed_state: bool,
}

/// What a clean run has learnt, so that later runs wait no longer than they must.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Profile {
    /// The command that listens on its port.
    pub(crate) endpoint: Option<usize>,
    /// The commands that ask for jobs before the trigger.
    pub(crate) workers: BTreeSet<usize>,
    pub(crate) served_queues: BTreeSet<String>,
    /// The longest time for which the program has looked finished, although it was not.
    pub(crate) pause: Duration,
}
