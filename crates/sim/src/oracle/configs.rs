//! Checks the guarantees of configuration keys.
//!
//! # Every key
//!
//! - After each acknowledged change, a key has the requested content, candidate with its share, and
//!   schema.
//! - The current version and the candidate satisfy the schema.
//! - A reader gets the current version or the candidate. Only instances with matching labels get
//!   the candidate: none at a share of zero, all at the full share, and always every instance that
//!   got it at a smaller share.
//!
//! # Keys that are only published and rolled back
//!
//! - The versions of a key are 1, 2, 3 and so on, each from one commit and one call.
//! - A call that expected a version got the next number, so only one of several calls with the same
//!   expectation succeeded.
//! - A version never changes. A copy has the content of its source, any other version the content
//!   of a call that asked for it.
//! - There is a version for every acknowledged call, and at most one more for each unknown outcome.
//!
//! # Requirements
//!
//! Each content is the number of the call that published it, and a schema is the word `even` or
//! `odd`. Only the keys in `ROLLED_OUT` have candidates and schemas, and are deleted and purged.
//! The other keys get fewer versions than the retention limit.

use super::add_in_order;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;
const KEYS: [&str; 4] = ["conf0", "conf1", "roll0", "roll1"];
pub const ROLLED_OUT: [&str; 2] = ["roll0", "roll1"];
pub const EVEN: &str = "even";
pub const ODD: &str = "odd";
/// The zone labels of configuration readers. Some rollout candidates target only one zone.
pub const ZONES: [&str; 2] = ["a", "b"];
const INSTANCES: u32 = 6;

/// Whether a content satisfies a schema.
pub fn satisfies_schema(content: &[u8], schema: Option<&ConfigSchema>) -> bool {
    let even = content.last().is_none_or(|last| last.is_multiple_of(2));
    schema.is_none_or(|schema| even == (&*schema.text == EVEN.as_bytes()))
}

/// The key that a call changes.
pub fn key(call: &Call) -> Option<&str> {
    Some(match call {
        Call::ConfigPublish(request) => &request.key,
        Call::ConfigRollback(request) => &request.key,
        Call::ConfigSetSchema(request) => &request.key,
        Call::ConfigStage(request) => &request.key,
        Call::ConfigPromote(request) => &request.key,
        Call::ConfigAbort(request) => &request.key,
        Call::ConfigDelete(request) => &request.key,
        _ => return None,
    })
}

/// Extracts the reply to a configuration change; `None` for other calls.
pub fn changed(reply: &CallReply) -> Option<v1::ConfigChangeReply> {
    match reply {
        CallReply::ConfigPublish(after)
        | CallReply::ConfigRollback(after)
        | CallReply::ConfigSetSchema(after)
        | CallReply::ConfigStage(after)
        | CallReply::ConfigPromote(after)
        | CallReply::ConfigAbort(after)
        | CallReply::ConfigDelete(after) => Some(*after),
        _ => None,
    }
}

#[derive(Default)]
pub struct ConfigOracle {
    /// The index of the newest log entry that was checked.
    at: u64,
    /// Acknowledged changes, by key and revision.
    reported: BTreeMap<(String, u64), Call>,
    seen: BTreeMap<(String, u64), Config>,
    /// For each (key, rollout candidate's revision, instance): the largest rollout share at which
    /// the instance did not get the candidate, and the smallest at which it did.
    delivered: BTreeMap<(&'static str, u64, u32), (u32, u32)>,
    /// The version history of each key that is only published and rolled back.
    versions: BTreeMap<String, Versions>,
}

#[derive(Default)]
struct Versions {
    /// By version number: its revision, the call that created it, and the version that the call
    /// rolled back to, or zero.
    reported: BTreeMap<u64, (u64, u64, u64)>,
    /// By version number: the content found in the members' state, and the version that it was
    /// copied from by a rollback.
    held: BTreeMap<u64, (Arc<[u8]>, u64)>,
    requested: BTreeSet<Vec<u8>>,
    unknown: u64,
}

impl ConfigOracle {
    fn versions(&mut self, key: &str) -> Option<&mut Versions> {
        (!ROLLED_OUT.contains(&key)).then(|| self.versions.entry(key.to_owned()).or_default())
    }

    /// Records a publish request that a client is about to send.
    pub fn called(&mut self, publish: &v1::ConfigPublishRequest) {
        if let Some(versions) = self.versions(&publish.key) {
            versions.requested.insert(publish.content_bytes.to_vec());
        }
    }

    /// Records a call with an unknown outcome, which may have created a version or may still do so.
    pub fn outcome_unknown(&mut self, key: &str) {
        if let Some(versions) = self.versions(key) {
            versions.unknown += 1;
        }
    }

    /// Records that call `number` changed a configuration key at revision `at`, and checks the
    /// version number that the change received.
    pub fn changed(
        &mut self,
        number: u64,
        call: &Call,
        reply: &CallReply,
        at: u64,
    ) -> Result<(), String> {
        let Some(key) = key(call) else { return Ok(()) };
        let Some(v1::ConfigChangeReply { version, .. }) = changed(reply) else { return Ok(()) };
        self.reported.insert((key.to_owned(), at), call.clone());

        // Version numbers are checked only for keys that are just published and rolled back.
        let Some(versions) = self.versions(key) else { return Ok(()) };

        // A call that expected a version must get the next one. `copy_of` is the version that a
        // rollback copies, or 0 for new content.
        let (expected, copy_of) = match call {
            Call::ConfigPublish(publish) => (publish.expect_version, 0),
            Call::ConfigRollback(copy) => (copy.expect_version, copy.version),
            _ => return Ok(()),
        };
        if let Some(expected) = expected.filter(|expected| expected + 1 != version) {
            return Err(format!(
                "call {number} published version {version} of {key} and expected version {expected}"
            ));
        }

        // A higher version must come from a later commit.
        let reported = &mut versions.reported;
        let is_in_order =
            add_in_order(reported, version, (at, number, copy_of), |(a, ..), (b, ..)| a < b);
        if !is_in_order {
            return Err(format!(
                "version {version} of {key} was published at {at} by call {number}, among \
                 {reported:?}"
            ));
        }
        Ok(())
    }

    /// Checks the current state of a member.
    pub fn inspect(&mut self, machine: &Machine) -> Result<(), String> {
        let at = machine.position().index.0;
        let is_new = at > self.at;
        self.at = at.max(self.at);
        for key in KEYS {
            let Some(config) = machine.object::<Config>(NS, key.as_bytes()) else { continue };
            if is_new && self.seen.insert((key.into(), config.revision.0), config.clone()).is_none()
            {
                check_schema(key, config)?;
                self.check_readers(key, config)?;
            }
            if let Some(versions) = self.versions(key) {
                versions.inspect(machine, key, config)?;
            }
        }
        Ok(())
    }

    /// Reads a key as each instance in each zone, and checks that the rollout reaches the right
    /// ones.
    ///
    /// A rollout delivers a candidate version to a share of the instances whose labels match. All
    /// other instances get the current version.
    fn check_readers(&mut self, key: &'static str, config: &Config) -> Result<(), String> {
        for (instance, zone) in (0..INSTANCES).flat_map(|n| ZONES.map(|zone| (n, zone))) {
            let labels = [format!("zone={zone}")];
            let number = |version: Option<&ConfigVersion>| version.map(|version| version.number);
            let delivered =
                number(config.for_instance(key, &format!("instance {instance}"), &labels));
            let wrong = || {
                Err(format!(
                    "{key}: instance {instance} of {zone} gets {delivered:?} of {config:?}"
                ))
            };

            let current = number(config.current.as_ref());
            let Some(ConfigCandidate { version, rollout }) = &config.candidate else {
                if delivered != current {
                    return wrong();
                }
                continue;
            };

            let gets_candidate = delivered == Some(version.number);
            let is_targeted = rollout.labels.values().all(|wanted| wanted == zone);
            let must_get_candidate = is_targeted && rollout.share == ROLLOUT_ALL;
            let may_get_candidate = is_targeted && rollout.share > 0;
            let is_right = if gets_candidate {
                may_get_candidate
            } else {
                delivered == current && !must_get_candidate
            };
            if !is_right {
                return wrong();
            }

            // An instance that got the candidate at one share must get it at every larger share.
            if is_targeted {
                let (largest_without, smallest_with) = self
                    .delivered
                    .entry((key, version.revision.0, instance))
                    .or_insert((0, ROLLOUT_ALL));
                if gets_candidate {
                    *smallest_with = rollout.share.min(*smallest_with);
                } else {
                    *largest_without = rollout.share.max(*largest_without);
                }
                if largest_without >= smallest_with {
                    return wrong();
                }
            }
        }

        // A reader that names no instance takes no part in a rollout.
        let delivered = config.for_instance(key, "", &[]);
        if delivered != config.current.as_ref() {
            return Err(format!("{key}: a reader without labels gets {delivered:?} of {config:?}"));
        }
        Ok(())
    }

    /// Runs the final checks, on a member that has applied the whole log.
    pub fn finish(&self, machine: &Machine) -> Result<(), String> {
        for (at, call) in &self.reported {
            if let Some(config) = self.seen.get(at)
                && !is_done(call, config)
            {
                return Err(format!("{} at {} is {config:?} after {call:?}", at.0, at.1));
            }
        }
        self.versions.iter().try_for_each(|(key, versions)| versions.finish(machine, key))
    }
}

impl Versions {
    fn inspect(&mut self, machine: &Machine, key: &str, config: &Config) -> Result<(), String> {
        let kept: Vec<u64> = config.kept.iter().map(|(number, _)| *number).collect();
        if !kept.iter().copied().eq(1..=config.newest) {
            return Err(format!("{key} has versions {kept:?}, the newest is {}", config.newest));
        }
        let seen = self.held.last_key_value().map_or(0, |(number, _)| *number);
        for number in (seen + 1..=config.newest).chain([config.newest]) {
            let Some(version) = machine.config_version(NS, key, number) else {
                return Err(format!("version {number} of {key} is listed but does not exist"));
            };
            self.hold(key, version)?;
        }
        Ok(())
    }

    fn finish(&self, machine: &Machine, key: &str) -> Result<(), String> {
        let newest = machine.object::<Config>(NS, key.as_bytes()).map_or(0, |config| config.newest);
        let acknowledged = self.reported.len() as u64;
        if newest < acknowledged || newest > acknowledged + self.unknown {
            let unknown = self.unknown;
            return Err(format!(
                "{key} has {newest} versions after {acknowledged} acknowledged ones and {unknown} \
                 unknown ones"
            ));
        }
        for (number, (.., copy_of)) in &self.reported {
            let held = self.held.get(number).map(|(_, copied)| *copied);
            if held != Some(*copy_of) {
                return Err(format!(
                    "version {number} of {key} is a copy of {held:?}, and {copy_of} was asked for"
                ));
            }
        }
        Ok(())
    }

    fn hold(&mut self, key: &str, version: &ConfigVersion) -> Result<(), String> {
        let this = (version.content.clone(), version.copy_of);
        if let Some(known) = self.held.get(&version.number) {
            if *known == this {
                return Ok(());
            }
            return Err(format!(
                "version {} of {key} is {this:?}, and was {known:?}",
                version.number
            ));
        }
        let right = match version.copy_of {
            0 => self.requested.contains(&*version.content),
            copied => {
                self.held.get(&copied).is_some_and(|(content, _)| *content == version.content)
            }
        };
        if !right {
            return Err(format!(
                "version {} of {key} has a content that no call gave it: {this:?}",
                version.number
            ));
        }
        self.held.insert(version.number, this);
        Ok(())
    }
}

fn check_schema(key: &str, config: &Config) -> Result<(), String> {
    let candidate = config.candidate.as_ref().map(|candidate| &candidate.version);
    let mut all = config.current.iter().chain(candidate);
    match all.find(|version| !satisfies_schema(&version.content, config.schema.as_ref())) {
        None => Ok(()),
        Some(version) => {
            Err(format!("{key}: version {} breaks the schema of {config:?}", version.number))
        }
    }
}

/// Whether a configuration key is in the state that `call` should have produced.
fn is_done(call: &Call, config: &Config) -> bool {
    let current = config.current.as_ref();
    let candidate = config.candidate.as_ref();
    let is_current = |number: u64| current.is_some_and(|version| version.number == number);

    match call {
        Call::ConfigPublish(publish) => {
            // With a rollout, the content becomes the candidate instead of the current version.
            let version = match &publish.rollout {
                None => current.filter(|_| candidate.is_none()),
                Some(rollout) => candidate
                    .filter(|staged| staged.rollout == *rollout)
                    .map(|staged| &staged.version),
            };
            version.is_some_and(|version| *version.content == publish.content_bytes)
        }
        Call::ConfigRollback(copy) => {
            candidate.is_none() && current.is_some_and(|version| version.copy_of == copy.version)
        }
        Call::ConfigSetSchema(set) => {
            config.schema.as_ref().map_or(&b""[..], |schema| &schema.text) == set.schema.as_bytes()
        }
        Call::ConfigStage(stage) => candidate.is_some_and(|staged| {
            staged.version.number == stage.version
                && Some(&staged.rollout) == stage.rollout.as_ref()
        }),
        Call::ConfigPromote(promoted) => candidate.is_none() && is_current(promoted.version),
        Call::ConfigAbort(aborted) => candidate.is_none() && !is_current(aborted.version),
        // A purge removes the whole key, so a key that exists at the purge's revision is an error.
        Call::ConfigDelete(delete) => delete.purge_version.is_none() && current.is_none(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(number: u64, content: u8) -> ConfigVersion {
        ConfigVersion {
            number,
            revision: Revision(number),
            content: Arc::from([content]),
            ..Default::default()
        }
    }

    fn rollout(share: u32) -> v1::ConfigRollout {
        v1::ConfigRollout { share, ..Default::default() }
    }

    fn config(share: u32) -> Config {
        Config {
            revision: Revision(u64::from(share) + 9),
            newest: 2,
            current: Some(version(1, 2)),
            candidate: Some(ConfigCandidate { version: version(2, 4), rollout: rollout(share) }),
            kept: vec![(1, 1), (2, 1)],
            ..Default::default()
        }
    }

    #[test]
    fn a_value_that_breaks_its_schema_is_noticed() {
        let schema = |text: &str| {
            Some(ConfigSchema { number: 1, revision: Revision(3), text: text.as_bytes().into() })
        };
        assert!(check_schema("k", &Config { schema: schema(EVEN), ..config(0) }).is_ok());
        assert!(check_schema("k", &Config { schema: schema(ODD), ..config(0) }).is_err());
    }

    #[test]
    fn an_instance_that_loses_a_candidate_at_a_larger_share_is_noticed() {
        let mut all = ConfigOracle::default();
        (0..=10).try_for_each(|n| all.check_readers("roll0", &config(n * 1_000))).unwrap();
        assert!(all.check_readers("roll0", &config(0)).is_ok(), "all may lose it");
        all.delivered.values_mut().for_each(|known| *known = (0, 1));
        assert!(all.check_readers("roll0", &config(500)).is_err());
    }

    #[test]
    fn an_acknowledged_change_that_was_not_made_is_noticed() {
        let stage = |share| {
            let rollout = Some(rollout(share));
            Call::ConfigStage(v1::ConfigStageRequest { version: 2, rollout, ..Default::default() })
        };
        assert!(is_done(&stage(500), &config(500)));
        assert!(!is_done(&stage(500), &config(600)));
        let promote =
            Call::ConfigPromote(v1::ConfigPromoteRequest { version: 2, ..Default::default() });
        assert!(!is_done(&promote, &config(500)));
        let abort = Call::ConfigAbort(v1::ConfigAbortRequest { version: 2, ..Default::default() });
        assert!(is_done(&abort, &Config { candidate: None, ..config(0) }));
    }

    fn publish(content: u8, expect_version: Option<u64>) -> Call {
        let key = "k".into();
        let content_bytes = vec![content].into();
        Call::ConfigPublish(v1::ConfigPublishRequest {
            key,
            content_bytes,
            expect_version,
            ..Default::default()
        })
    }

    fn after(version: u64) -> CallReply {
        CallReply::ConfigPublish(v1::ConfigChangeReply {
            version,
            current_version: version,
            ..Default::default()
        })
    }

    #[test]
    fn two_winners_and_a_number_out_of_order_are_noticed() {
        let mut all = ConfigOracle::default();
        all.changed(1, &publish(1, Some(0)), &after(1), 5).unwrap();
        assert!(
            all.changed(2, &publish(2, Some(0)), &after(2), 7).is_err(),
            "it expected no version"
        );
        all.changed(3, &publish(3, None), &after(2), 7).unwrap();
        assert!(all.changed(4, &publish(4, None), &after(2), 8).is_err(), "one number, two calls");
        assert!(
            all.changed(5, &publish(5, None), &after(4), 6).is_err(),
            "a later number of an earlier commit"
        );
    }

    #[test]
    fn a_version_that_changes_and_a_copy_of_something_else_are_noticed() {
        let version = |number, content: u8, copy_of| ConfigVersion {
            number,
            copy_of,
            content: Arc::from([content]),
            ..Default::default()
        };
        let mut known = Versions { requested: [vec![1], vec![2]].into(), ..Versions::default() };
        known.hold("k", &version(1, 1, 0)).unwrap();
        assert!(known.hold("k", &version(1, 2, 0)).is_err());
        assert!(known.hold("k", &version(2, 3, 0)).is_err(), "no call asked for it");
        assert!(known.hold("k", &version(2, 2, 1)).is_err());
        known.hold("k", &version(2, 1, 1)).unwrap();
    }
}
