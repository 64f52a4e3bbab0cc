//! The instances of a service, as its follower sees them. A sync reads the whole list, and a poll
//! gets only the changes, so the traffic does not depend on the size of the list.
//!
//! After an outage, the server may lack instances that have missed their heartbeats, and are about
//! to return. So the follower keeps the instances from before the outage for a few seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_wire::tenure::v1;
use tokio::time::sleep;

use crate::primitives::follower::{Feed, POLL_WAIT, ReadMode, Reader, Update};
use crate::primitives::registry::{ServiceInstance, ServiceInstances};
use crate::transport::clock::{BootTime, millis};
use crate::transport::error::Error;

/// The least time between two polls, so that a burst of changes arrives in one response.
const BURST_TIME: Duration = Duration::from_millis(250);
/// The time without a response after which instances may have expired.
const LONG_OUTAGE: Duration = Duration::from_secs(4);
/// How long a missing instance is kept after an outage.
const RETURN_TIME: Duration = Duration::from_secs(5);

pub(crate) struct ServiceFeed {
    request: v1::ServiceGetRequest,
    revision: u64,
    last_response: BootTime,
    next_poll: BootTime,
    /// The server's list, by id.
    listed: BTreeMap<String, ServiceInstance>,
    /// The list from before an outage, and until when each instance stays if the server lacks it.
    kept: BTreeMap<String, (ServiceInstance, BootTime)>,
}

impl ServiceFeed {
    /// Returns the feed that continues after the first response, and the first value.
    pub(crate) fn start(
        request: v1::ServiceGetRequest,
        first: v1::ServiceGetReply,
        now: BootTime,
    ) -> (Self, ServiceInstances) {
        let mut feed = Self {
            request,
            revision: 0,
            last_response: now,
            next_poll: now,
            listed: BTreeMap::new(),
            kept: BTreeMap::new(),
        };
        let value = feed.apply(first, now).expect("a whole list has a value");
        (feed, value)
    }

    /// Applies the whole list after a failure.
    fn recover(&mut self, reply: v1::ServiceGetReply, now: BootTime) -> Option<ServiceInstances> {
        // An instance that is already missing gets no more time, or failing polls could keep it for
        // ever.
        if now.since(self.last_response) >= LONG_OUTAGE || reply.instances.is_empty() {
            let until = now.plus(RETURN_TIME);
            self.kept
                .extend(self.listed.iter().map(|(id, one)| (id.clone(), (one.clone(), until))));
        }
        self.apply(reply, now)
    }

    /// Returns the list, unless it cannot have changed.
    fn apply(&mut self, reply: v1::ServiceGetReply, now: BootTime) -> Option<ServiceInstances> {
        self.revision = reply.header.as_ref().map_or(0, |header| header.revision);
        self.last_response = now;

        let kept_before = self.kept.len();
        self.kept.retain(|_, (_, until)| now < *until);
        if !has_changes(&reply) && self.kept.len() == kept_before {
            return None;
        }

        if !reply.partial {
            self.listed.clear();
        }
        for id in &reply.removed {
            self.listed.remove(id);
        }
        for one in reply.instances.into_iter().map(ServiceInstance::from) {
            if let Some((kept, _)) = self.kept.get_mut(&one.instance) {
                kept.clone_from(&one);
            }
            self.listed.insert(one.instance.clone(), one);
        }

        let missing = self.kept.iter().filter(|(id, _)| !self.listed.contains_key(*id));
        let missing = missing.map(|(_, (one, _))| one);
        let mut instances: Vec<_> = self.listed.values().chain(missing).cloned().collect();
        instances.sort_by(|a, b| a.instance.cmp(&b.instance));
        Some(ServiceInstances { index: reply.index, guarded: reply.guarded, instances })
    }

    /// A poll ends when a kept instance must leave the list.
    fn poll_wait(&self, now: BootTime) -> Duration {
        let ends = self.kept.values().map(|(_, until)| until.since(now) + Duration::from_millis(1));
        ends.fold(POLL_WAIT, Duration::min)
    }
}

impl Feed for ServiceFeed {
    type Value = ServiceInstances;

    fn subject(&self) -> String {
        format!("service `{}`", self.request.service)
    }

    async fn sync(
        &mut self,
        reader: Reader<'_>,
        current: &ServiceInstances,
    ) -> Result<Update<ServiceInstances>, Error> {
        // The start has just read the whole list.
        if reader.mode != ReadMode::Recovering {
            return Ok(Update::Unchanged);
        }

        let reply = reader.read(self.request.clone()).await?;
        Ok(compare(self.recover(reply, BootTime::now()), current))
    }

    async fn poll(
        &mut self,
        reader: Reader<'_>,
        current: &ServiceInstances,
    ) -> Result<Update<ServiceInstances>, Error> {
        sleep(self.next_poll.since(BootTime::now())).await;

        let began = BootTime::now();
        let request = v1::ServiceGetRequest {
            only_changes: true,
            after: self.revision,
            wait_ms: millis(self.poll_wait(began)),
            ..self.request.clone()
        };
        let reply = reader.read(request).await?;

        self.next_poll = began.plus(BURST_TIME);
        Ok(compare(self.apply(reply, BootTime::now()), current))
    }
}

fn has_changes(reply: &v1::ServiceGetReply) -> bool {
    !reply.partial || !reply.instances.is_empty() || !reply.removed.is_empty()
}

fn compare(
    found: Option<ServiceInstances>,
    current: &ServiceInstances,
) -> Update<ServiceInstances> {
    match found {
        Some(value) if !value.is_like(current) => Update::Changed { version: value.index, value },
        _ => Update::Unchanged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is an instance's id and its port.
    fn whole(list: &str) -> v1::ServiceGetReply {
        let instance = |word: &str| v1::ServiceInstance {
            instance: word[..1].to_owned(),
            port: word[1..].parse().unwrap(),
            ..Default::default()
        };
        let instances = list.split_whitespace().map(instance).collect();
        v1::ServiceGetReply { instances, ..Default::default() }
    }

    fn changes(list: &str, removed: &str) -> v1::ServiceGetReply {
        let removed = removed.split_whitespace().map(str::to_owned).collect();
        v1::ServiceGetReply { partial: true, removed, ..whole(list) }
    }

    fn words(value: Option<ServiceInstances>) -> String {
        let instances = value.unwrap().instances;
        let words = instances.iter().map(|one| format!("{}{}", one.instance, one.port));
        words.collect::<Vec<_>>().join(" ")
    }

    fn start(list: &str) -> (ServiceFeed, impl Fn(u64) -> BootTime) {
        let now = BootTime::now();
        let (feed, _) = ServiceFeed::start(v1::ServiceGetRequest::default(), whole(list), now);
        (feed, move |seconds| now.plus(Duration::from_secs(seconds)))
    }

    #[test]
    fn changes_are_merged_into_the_sorted_list() {
        let (mut feed, at) = start("b1 d1");

        assert_eq!(words(feed.apply(changes("a1 d2", "b x"), at(1))), "a1 d2");
        assert_eq!(feed.apply(changes("", ""), at(2)), None);
        assert_eq!(words(feed.apply(whole("c1"), at(3))), "c1");
    }

    #[test]
    fn missing_instances_stay_for_five_seconds_after_a_longer_outage() {
        let (mut feed, at) = start("a1 b1 c1");

        assert_eq!(words(feed.recover(whole("b2 d1"), at(10))), "a1 b2 c1 d1");
        assert_eq!(words(feed.apply(changes("c2", "b d"), at(12))), "a1 b2 c2");
        assert_eq!(feed.poll_wait(at(14)), Duration::from_millis(1_001));
        assert_eq!(words(feed.apply(changes("", ""), at(15))), "c2");
    }

    #[test]
    fn after_a_short_failure_only_an_empty_list_is_doubted_and_only_once() {
        let (mut feed, at) = start("a1 b1");

        assert_eq!(words(feed.recover(whole("a1"), at(3))), "a1");
        assert_eq!(words(feed.recover(whole(""), at(4))), "a1");
        assert_eq!(words(feed.recover(whole(""), at(8))), "a1");
        assert_eq!(words(feed.recover(whole(""), at(9))), "");
    }
}
