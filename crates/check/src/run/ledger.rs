//! What the stand-ins know and do, apart from faults: effects, keys, lookups and fences.
//!
//! A stand-in echoes the fields of a request, and adds an `id`. Its errors have the shape of
//! Stripe's, which many libraries understand.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use super::random_bytes;
use crate::fields::{Fields, differences};
use crate::file::{CheckFile, Route, RouteId, RouteKind};
use crate::observation::{ChangedKey, Effect, Observation};

/// Shorter values could be a part of a lookup's text by chance.
const SEARCHED_BYTES_MIN: usize = 8;

/// A call to a stand-in.
#[derive(Clone, Debug, Default)]
pub(super) struct Call {
    pub(super) route: RouteId,
    pub(super) path: String,
    /// Those of the body and the query, and the text of each `*` in the route.
    pub(super) fields: Fields,
    pub(super) body: Value,
    pub(super) key: Option<String>,
    pub(super) token: Option<u128>,
    pub(super) jobs: BTreeSet<String>,
    pub(super) is_in_attempt: bool,
    pub(super) follows_empty_lookup: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) body: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    TookEffect,
    Replayed,
    KeyInUse,
    KeyChanged,
    Declined,
    Fenced,
    Found(usize),
    Read,
}

#[derive(Default)]
pub(super) struct Ledger {
    run_id: String,
    declined: Option<RouteId>,
    /// Each effect, with the object that its response had.
    effects: Vec<(Effect, Value)>,
    keys: BTreeMap<(String, RouteId, String), KnownKey>,
    /// The highest token for each path.
    fences: BTreeMap<(String, RouteId), u128>,
    /// A call that is still on its way, and when it arrives.
    late: Option<(Duration, Call)>,
    empty_lookups: BTreeSet<RouteId>,
    changed_key: Option<ChangedKey>,
    declines: usize,
    /// `$NUMBER`. It starts at random, so that no clean run takes it for a constant.
    number: u32,
}

struct KnownKey {
    since: Duration,
    fields: Fields,
    reply: Reply,
}

impl Reply {
    pub(super) fn error(status: u16, kind: &str, code: &str, message: &str) -> Self {
        Self {
            status,
            body: json!({ "error": { "type": kind, "code": code, "message": message } }),
        }
    }
}

impl Ledger {
    pub(super) fn new(run_id: &str, declined: Option<RouteId>) -> Self {
        let number = 1 + u32::from(u16::from_ne_bytes(random_bytes()));
        Self { run_id: run_id.to_owned(), declined, number, ..Self::default() }
    }

    pub(super) fn effects(&self) -> impl ExactSizeIterator<Item = &Effect> {
        self.effects.iter().map(|(effect, _)| effect)
    }

    pub(super) fn has_declined(&self) -> bool {
        self.declines > 0
    }

    /// Whether the latest lookup of a route's effects has found none.
    pub(super) fn has_found_nothing(&self, route: RouteId) -> bool {
        self.empty_lookups.contains(&route)
    }

    pub(super) fn report(self, seen: &mut Observation) {
        seen.effects = self.effects().cloned().collect();
        seen.changed_key = self.changed_key;
        seen.declines = self.declines;
    }

    /// Lets a call arrive later. Meanwhile, its key is in use.
    pub(super) fn delay(&mut self, call: Call, arrival: Duration) {
        self.late = Some((arrival, call));
    }

    pub(super) fn next_arrival(&self) -> Option<Duration> {
        self.late.as_ref().map(|(arrival, _)| *arrival)
    }

    pub(super) fn take_arrived(&mut self, now: Duration) -> Option<Call> {
        self.late.take_if(|(arrival, _)| *arrival <= now).map(|(_, call)| call)
    }

    pub(super) fn serve(
        &mut self,
        file: &CheckFile,
        call: &Call,
        now: Duration,
    ) -> (Outcome, Reply) {
        let route = &file.routes[call.route];
        let name_of =
            |call: &Call| call.key.clone().map(|key| (call.path.clone(), call.route, key));
        let Some(name) = name_of(call) else { return self.execute(route, call) };

        if self.late.as_ref().and_then(|(_, late)| name_of(late)).as_ref() == Some(&name) {
            let message = "Another request with this key is in progress.";
            return (
                Outcome::KeyInUse,
                Reply::error(409, "idempotency_error", "idempotency_key_in_use", message),
            );
        }

        let is_kept = |known: &&KnownKey| route.forgets.is_none_or(|time| now < known.since + time);
        match self.keys.get(&name).filter(is_kept) {
            Some(known) if known.fields == call.fields => {
                self.declines += usize::from(self.declined == Some(call.route));
                (Outcome::Replayed, known.reply.clone())
            }
            Some(known) => {
                let fields = differences(&known.fields, &call.fields);
                self.changed_key.get_or_insert(ChangedKey { route: call.route, fields });
                let message = "This key was used with other parameters.";
                (Outcome::KeyChanged, Reply::error(400, "idempotency_error", "key_reused", message))
            }
            None => {
                let (outcome, reply) = self.execute(route, call);
                self.keys.insert(
                    name,
                    KnownKey { since: now, fields: call.fields.clone(), reply: reply.clone() },
                );
                (outcome, reply)
            }
        }
    }

    fn execute(&mut self, route: &Route, call: &Call) -> (Outcome, Reply) {
        if let Some(status) = route.decline.filter(|_| self.declined == Some(call.route)) {
            self.declines += 1;
            return (
                Outcome::Declined,
                Reply::error(status, "card_error", "card_declined", "Declined."),
            );
        }
        if let Some(token) = call.token {
            let highest = self.fences.entry((call.path.clone(), call.route)).or_default();
            if token < *highest {
                let message = "A higher fencing token has been seen.";
                return (
                    Outcome::Fenced,
                    Reply::error(412, "invalid_request_error", "fenced", message),
                );
            }
            *highest = token;
        }
        if let Some(target) = route.finds {
            return self.look_up(route, target, call);
        }

        let id = format!("id_{}", hex::encode(random_bytes::<8>()));
        let mut object = if call.body.is_object() { call.body.clone() } else { json!({}) };
        object["id"] = id.clone().into();
        let body = self.with_reply(route, object, &[]);
        if route.kind == RouteKind::Read {
            return (Outcome::Read, Reply { status: 200, body });
        }

        let effect = Effect {
            route: call.route,
            id,
            key: call.key.clone(),
            fields: call.fields.clone(),
            jobs: call.jobs.clone(),
            is_in_attempt: call.is_in_attempt,
            follows_empty_lookup: call.follows_empty_lookup,
        };
        self.effects.push((effect, body.clone()));
        (Outcome::TookEffect, Reply { status: 200, body })
    }

    /// A route that ends in `*` returns one object, and any other a list.
    fn look_up(&mut self, route: &Route, target: RouteId, call: &Call) -> (Outcome, Reply) {
        let found =
            self.effects.iter().filter(|(it, _)| it.route == target && is_wanted(it, &call.fields));
        let found = Vec::from_iter(found.map(|(_, object)| object.clone()));
        if found.is_empty() {
            self.empty_lookups.insert(target);
        } else {
            self.empty_lookups.remove(&target);
        }

        let has_list = route.reply.as_ref().is_some_and(|reply| reply.contains("$FOUND"));
        let wants_one = call
            .fields
            .iter()
            .any(|(name, text)| name.starts_with('*') && call.path.ends_with(text));
        let object = match found.first() {
            _ if has_list => json!({}),
            _ if !wants_one => json!({ "data": found }),
            Some(object) => object.clone(),
            None => {
                let reply =
                    Reply::error(404, "invalid_request_error", "resource_missing", "Not found.");
                return (Outcome::Found(0), reply);
            }
        };
        (
            Outcome::Found(found.len()),
            Reply { status: 200, body: self.with_reply(route, object, &found) },
        )
    }

    /// Merges the route's `reply` into an object. Any other JSON replaces it.
    fn with_reply(&mut self, route: &Route, mut object: Value, found: &[Value]) -> Value {
        let Some(reply) = &route.reply else { return object };
        self.number += 1;
        let reply = reply
            .replace("$ID", &self.run_id)
            .replace("$NUMBER", &self.number.to_string())
            .replace("$FOUND", &Value::from(found).to_string());

        match (serde_json::from_str(&reply), &mut object) {
            (Ok(Value::Object(members)), Value::Object(echo)) => echo.extend(members),
            (reply, _) => object = reply.unwrap_or_default(),
        }
        object
    }
}

/// A lookup finds an effect by its id, its key or one of its values, unless it asks for another
/// value of one of its fields. A lookup that names nothing, such as `?limit=10`, finds all.
fn is_wanted(effect: &Effect, lookup: &Fields) -> bool {
    if lookup.iter().any(|(name, wanted)| effect.fields.get(name).is_some_and(|it| it != wanted)) {
        return false;
    }

    let own = effect.fields.values().chain([&effect.id]).chain(&effect.key);
    let is_in_lookup = |value: &String| {
        let is_long = value.len() >= SEARCHED_BYTES_MIN;
        lookup.values().any(|text| text == value || (is_long && text.contains(value)))
    };
    let is_identifier =
        |text: &String| text.len() >= SEARCHED_BYTES_MIN && text.parse::<u64>().is_err();
    own.into_iter().any(is_in_lookup) || !lookup.values().any(is_identifier)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        run = "shop"
        [provider.BANK]
        "GET /charges" = { finds = "POST /charges" }
        "POST /charges" = { key = "Key", forgets = "24h", reply = '{"status": "paid"}' }
        "PUT /report" = { fence = "Token" }
    "#;
    const LOOKUP: RouteId = 1;
    const CHARGE: RouteId = 2;
    const REPORT: RouteId = 3;

    fn call(route: RouteId, key: Option<&str>, body: Value) -> Call {
        let fields = crate::fields::flatten(&body);
        Call { route, fields, body, key: key.map(str::to_owned), ..Call::default() }
    }

    fn serve(ledger: &mut Ledger, call: &Call, hours: u64) -> (Outcome, Reply) {
        ledger.serve(&CheckFile::parse(FILE).unwrap(), call, Duration::from_hours(hours))
    }

    #[test]
    fn a_key_replays_its_response_until_it_is_forgotten() {
        let mut ledger = Ledger::default();
        let charge = call(CHARGE, Some("k"), json!({ "amount": 30 }));

        let (_, first) = serve(&mut ledger, &charge, 0);

        assert_eq!((&first.body["amount"], &first.body["status"]), (&json!(30), &json!("paid")));
        assert_eq!(serve(&mut ledger, &charge, 23), (Outcome::Replayed, first));
        assert_eq!(
            serve(&mut ledger, &call(CHARGE, Some("k"), json!({})), 23).0,
            Outcome::KeyChanged
        );
        assert_eq!(serve(&mut ledger, &charge, 24).0, Outcome::TookEffect);
    }

    #[test]
    fn a_late_call_keeps_its_key_in_use_but_cannot_be_found() {
        let mut ledger = Ledger::default();
        let charge = call(CHARGE, Some("k"), json!({}));

        ledger.delay(charge.clone(), Duration::from_hours(1));

        assert_eq!(serve(&mut ledger, &charge, 0).0, Outcome::KeyInUse);
        assert_eq!(serve(&mut ledger, &call(LOOKUP, None, json!({})), 0).0, Outcome::Found(0));
        assert!(ledger.take_arrived(Duration::ZERO).is_none());
        assert!(ledger.take_arrived(Duration::from_hours(1)).is_some());
    }

    #[test]
    fn a_lookup_finds_only_what_it_names() {
        let mut ledger = Ledger::default();
        let body = json!({ "customer": "ada", "metadata": { "order": "order-one" } });
        let (_, charge) = serve(&mut ledger, &call(CHARGE, Some("k"), body), 0);

        for (lookup, count) in [
            (json!({ "*1": charge.body["id"] }), 1),
            (json!({ "query": "metadata['order']:'order-one'" }), 1),
            (json!({ "query": "metadata['order']:'order-two'" }), 0),
            (json!({ "customer": "ada", "metadata": { "order": "order-two" } }), 0),
            (json!({ "customer": "bob" }), 0),
            (json!({ "limit": 100 }), 1),
        ] {
            let (outcome, _) = serve(&mut ledger, &call(LOOKUP, None, lookup.clone()), 0);
            assert_eq!(outcome, Outcome::Found(count), "{lookup}");
        }
    }

    #[test]
    fn a_fence_refuses_only_a_lower_token() {
        let mut ledger = Ledger::default();
        let write = |token| Call { token, ..call(REPORT, None, json!({})) };

        let outcomes =
            [Some(10), Some(9), Some(10), None].map(|it| serve(&mut ledger, &write(it), 0).0);

        assert_eq!(
            outcomes,
            [Outcome::TookEffect, Outcome::Fenced, Outcome::TookEffect, Outcome::TookEffect]
        );
    }
}
