//! Renders native objects for watch events: their kinds, names and facts.
//!
//! The names of kinds and facts are stable, but new facts may be added. Numbers are decimal. A
//! value that is not UTF-8 is encoded as base64, and the name of its fact ends in `_bytes`.

use std::collections::BTreeMap;

use base64::Engine as _;
use tenure_machine::{
    Config, Counter, Instance, LOCKS, Object, Pool, Record, SESSIONS, Sequence, Service, SessionId,
    Stored, WatchedValue,
};

use crate::{ApiError, invalid_field};

/// The kinds that can be watched, each with the byte that prefixes its keys.
const KINDS: [(&str, u8); 8] = [
    ("session", SESSIONS),
    ("lock", LOCKS),
    ("config", Config::KIND),
    ("service", Instance::KIND),
    ("service-index", Service::KIND),
    ("counter", Counter::KIND),
    ("sequence", Sequence::KIND),
    ("pool", Pool::KIND),
];
/// The kinds that cannot be watched, each with the alternative to suggest. They change with every
/// unit of work, so a watch would duplicate all of that traffic.
const UNWATCHED: [(&str, &str); 4] = [
    ("queue", "receive from it, or read its metrics"),
    ("job", "get it, or receive it"),
    ("idempotency", "begin with `wait_ms`, or get it"),
    ("reservation", "watch its pool"),
];
/// Separates the name of the service from the id of the instance in keys. Callers see a slash.
const SEPARATOR: u8 = 0;

pub(crate) fn kind_byte(kind: &str) -> Result<u8, ApiError> {
    if let Some((_, letter)) = KINDS.iter().find(|(name, _)| *name == kind) {
        return Ok(*letter);
    }
    match UNWATCHED.iter().find(|(name, _)| *name == kind) {
        Some((_, instead)) => {
            Err(invalid_field("kind", format!("kind `{kind}` cannot be watched: {instead}")))
        }
        None => {
            let known: Vec<_> = KINDS.iter().map(|(name, _)| *name).collect();
            let reason =
                format!("unknown kind `{kind}`: use `key`, `any` or one of {}", known.join(", "));
            Err(invalid_field("kind", reason))
        }
    }
}

pub(crate) fn kind(letter: u8) -> &'static str {
    KINDS.iter().find(|(_, of)| *of == letter).map_or("other", |(name, _)| name)
}

/// Turns a name into its form in keys. The name of a session is its id.
pub(crate) fn stored_name(letter: u8, name: &str, prefix: bool) -> Result<Vec<u8>, ApiError> {
    match letter {
        SESSIONS if name.is_empty() => Ok(Vec::new()),
        SESSIONS if prefix => Err(invalid_field(
            "prefix",
            "session ids have no prefix: leave out the name to watch all sessions",
        )),
        SESSIONS => {
            let id: u64 = name.parse().map_err(|_| {
                invalid_field("name", "the name of a session must be its id, a number")
            })?;
            Ok(id.to_be_bytes().to_vec())
        }
        Instance::KIND => {
            let mut stored = name.as_bytes().to_vec();
            // In a prefix, only a slash at the end separates the service from its instances.
            let slash = if prefix {
                stored.len().checked_sub(1)
            } else {
                stored.iter().rposition(|&byte| byte == b'/')
            };
            if let Some(slash) = slash.filter(|&slash| stored[slash] == b'/') {
                stored[slash] = SEPARATOR;
            }
            Ok(stored)
        }
        _ => Ok(name.as_bytes().to_vec()),
    }
}

/// Converts a name from its form in keys to the form that callers see.
pub(crate) fn display_name(letter: u8, stored: &[u8]) -> Vec<u8> {
    match (letter, <[u8; 8]>::try_from(stored)) {
        (SESSIONS, Ok(id)) => SessionId(u64::from_be_bytes(id)).to_string().into_bytes(),
        (Instance::KIND, _) => {
            stored.iter().map(|&byte| if byte == SEPARATOR { b'/' } else { byte }).collect()
        }
        _ => stored.to_vec(),
    }
}

/// The facts of an object that exists.
pub(crate) fn facts(record: &Record) -> BTreeMap<String, String> {
    let mut facts = FactMap::default();
    match WatchedValue::of(record) {
        Some(WatchedValue::Session(session)) => {
            facts.put("token", record.mod_revision());
            facts.put("ttl_ms", session.ttl_ms);
            facts.put("name", &session.name);
            for (name, value) in &session.metadata {
                facts.put(&format!("metadata.{name}"), value);
            }
        }
        Some(WatchedValue::Lock(holder, published)) => {
            facts.put("token", holder.token);
            facts.put("holder_session", holder.session);
            facts.bytes("holder", &holder.owner);
            if let Some(published) = published {
                facts.put("published", published.at);
                facts.bytes("value", &published.value);
            }
        }
        Some(WatchedValue::SharedLock(lock)) => {
            facts.put("holders", lock.holds);
            facts.put("permits", lock.permits);
            if let Some(newest) = lock.newest {
                facts.put("token", newest.token);
                facts.put("holder_session", newest.session);
                facts.bytes("holder", &newest.owner);
            }
        }
        Some(WatchedValue::Object(object)) => render_object(&object, &mut facts),
        None => {}
    }
    facts.0
}

/// Adds the facts that a watch event shows for each kind of object.
fn render_object(object: &Object, facts: &mut FactMap) {
    match object {
        Object::Instance(instance) => {
            facts.put("token", instance.token);
            facts.put("revision", instance.revision);
            facts.put("address", &instance.spec.address);
            facts.put("port", instance.spec.port);
            facts.put("weight", instance.spec.weight);
            facts.put("tags", instance.spec.tags.join(","));
            for (name, value) in &instance.spec.meta {
                facts.put(&format!("meta.{name}"), value);
            }
            facts.put("health", instance.health_name());
            facts.put("reason", &instance.reason);
        }
        Object::Config(config) => {
            facts.put("revision", config.revision);
            facts.put("newest", config.newest);

            // A deleted key has no current version.
            let Some(current) = &config.current else { return };
            facts.put("version", current.number);
            facts.put("author", &current.author);
            facts.put("comment", &current.comment);
            if current.copy_of > 0 {
                facts.put("copy_of", current.copy_of);
            }
            facts.put("media_type", &current.media);
            facts.bytes("content", &current.content);
        }
        Object::Service(service) => facts.put("index", service.index),
        Object::Counter(counter) => {
            facts.put("value", counter.value);
            facts.put("revision", counter.changed);
        }
        Object::Sequence(sequence) => {
            facts.put("next", sequence.next);
            facts.put("revision", sequence.changed);
        }
        Object::Pool(pool) => {
            facts.put("capacity", pool.capacity);
            facts.put("available", pool.available());
            facts.put("held", pool.held);
            facts.put("confirmed", pool.confirmed);
        }
        // The other kinds cannot be watched.
        _ => {}
    }
}

#[derive(Default)]
struct FactMap(BTreeMap<String, String>);

impl FactMap {
    fn put(&mut self, name: &str, value: impl ToString) {
        self.0.insert(name.to_owned(), value.to_string());
    }

    fn bytes(&mut self, name: &str, value: &[u8]) {
        match std::str::from_utf8(value) {
            Ok(text) => self.put(name, text),
            Err(_) => self.put(
                &format!("{name}_bytes"),
                base64::engine::general_purpose::STANDARD.encode(value),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_machine::{Drain, Health, LogTime, Revision};

    use super::*;

    #[test]
    fn a_draining_instance_is_still_reported_as_critical() {
        let check = |checked, drain, expected: &str| {
            let instance = Instance {
                spec: Box::default(),
                token: Revision(2),
                revision: Revision(2),
                registered: LogTime(0),
                checked,
                reason: "".into(),
                since: LogTime(0),
                was_up: false,
                drain,
                deregister_at: None,
                user: Box::default(),
                owner_id: Box::default(),
            };
            let mut facts = FactMap::default();
            render_object(&Object::Instance(std::sync::Arc::new(instance)), &mut facts);
            assert_eq!(facts.0["health"], expected);
        };
        check(Health::Passing, None, "passing");
        check(Health::Passing, Some(Drain::Own), "draining");
        check(Health::Critical, Some(Drain::Own), "critical");
    }
}
