//! Watches of everything except keys, such as sessions, locks and services, by kind and name.
//!
//! A watch reports each change once and in order, and reconnects. With a snapshot, it first reports
//! the current state. The service stores only the newest changes. If the watch has missed some, it
//! sends [`ObjectEvent::Resync`] and a new snapshot. Without a snapshot, it ends with
//! [`Code::Compacted`]. [`ObjectWatch::next`] may be dropped and called again at any time.

use std::collections::{BTreeMap, VecDeque};

use tenure_wire::tenure::v1;
use v1::watch_reply::Type;

use crate::transport::client::Client;
use crate::transport::declare::{awaitable, setters};
#[cfg(doc)]
use crate::transport::error::Code;
use crate::transport::error::Error;
use crate::transport::stream::{ResumableStream, compacted_error};

/// The state of a session, a lock or another object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The object's kind: `session`, `lock` and so on.
    pub kind: String,
    /// The object's name. For a session, the id in decimal.
    pub name: Vec<u8>,
    /// The revision of the object's last change, or of the snapshot if that is unknown.
    pub revision: u64,
    /// The object's state, as field names and values that depend on its kind. Empty if it was
    /// deleted.
    pub facts: BTreeMap<String, String>,
    /// The object's previous state, if it was requested.
    pub prev: BTreeMap<String, String>,
}

/// An event of an object watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectEvent {
    /// The object existed when the watch began.
    Snapshot(Object),
    /// The snapshot is complete: the events so far are the state at this revision.
    Synced(u64),
    /// The object was created or changed.
    Put(Object),
    /// The object was deleted.
    Delete(Object),
    /// Changes were missed: forget the state, because a new snapshot follows.
    Resync,
}

/// A call that opens a watch; see [`Client::watch_objects`].
#[derive(Clone, Debug)]
pub struct WatchObjects<'a> {
    client: &'a Client,
    request: v1::WatchRequest,
}

impl Client {
    /// Watches all objects of a kind: `session`, `lock`, `config`, `service` and others, or `any`
    /// for all of them.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tenure_client::ObjectEvent;
    /// let mut locks = client.watch_objects("lock").prefix("jobs/").snapshot().await?;
    /// while let Some(event) = locks.next().await {
    ///     if let ObjectEvent::Put(lock) | ObjectEvent::Snapshot(lock) = event? {
    ///         let name = String::from_utf8_lossy(&lock.name);
    ///         println!("{name} is held by session {}", lock.facts["holder_session"]);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing is watched before .await"]
    pub fn watch_objects(&self, kind: impl Into<String>) -> WatchObjects<'_> {
        let request = v1::WatchRequest { kind: kind.into(), prefix: true, ..Default::default() };
        WatchObjects { client: self, request }
    }
}

setters! { impl WatchObjects<'_>;
    /// Watches only the object with this name.
    fn name(it, name: impl Into<String>) {
        it.request.name = name.into();
        it.request.prefix = false;
    }

    /// Watches only objects whose names begin with `prefix`.
    fn prefix(it, prefix: impl Into<String>) {
        it.request.name = prefix.into();
        it.request.prefix = true;
    }

    /// Begins with a snapshot of the current state.
    fn snapshot(it) { it.request.snapshot = true }

    /// Begins with the changes of this revision instead of the next change, if they are still
    /// stored.
    fn from_revision(it, revision: u64) { it.request.revision = Some(revision) }

    /// Adds the previous state to each change.
    fn prev(it) { it.request.prev = true }
}

impl WatchObjects<'_> {
    async fn run(self) -> Result<ObjectWatch, Error> {
        let stream = ResumableStream::new(self.client, self.request);
        let mut watch =
            ObjectWatch { stream, events: VecDeque::new(), in_snapshot: false, over: false };
        let first = watch.stream.start().await?;
        watch.handle_reply(first)?;
        Ok(watch)
    }
}

awaitable!(WatchObjects<'a> => Result<ObjectWatch, Error>);

/// A stream of changes. Dropping it ends the watch.
#[derive(Debug)]
pub struct ObjectWatch {
    stream: ResumableStream<v1::WatchRequest>,
    events: VecDeque<ObjectEvent>,
    /// Whether a snapshot is only partly received. If so, [`ObjectEvent::Resync`] must be reported
    /// before a new snapshot.
    in_snapshot: bool,
    over: bool,
}

impl ObjectWatch {
    /// Waits for the next event, and reconnects if necessary. Returns `None` only after it has
    /// returned an error.
    pub async fn next(&mut self) -> Option<Result<ObjectEvent, Error>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Some(Ok(event));
            }
            if self.over {
                return None;
            }
            if let Err(error) = self.advance().await {
                self.over = true;
                return Some(Err(error));
            }
        }
    }

    async fn advance(&mut self) -> Result<(), Error> {
        let was_lost = self.stream.is_lost();
        let Some(reply) = self.stream.advance().await? else { return Ok(()) };
        if was_lost && std::mem::take(&mut self.in_snapshot) {
            self.events.push_back(ObjectEvent::Resync);
        }
        self.handle_reply(reply)
    }

    fn handle_reply(&mut self, reply: v1::WatchReply) -> Result<(), Error> {
        match reply.r#type() {
            Type::Put => self.events.push_back(ObjectEvent::Put(object_of(reply))),
            Type::Delete => self.events.push_back(ObjectEvent::Delete(object_of(reply))),
            Type::Snapshot => {
                self.in_snapshot = true;
                self.events.push_back(ObjectEvent::Snapshot(object_of(reply)));
            }
            Type::Synced => {
                self.in_snapshot = false;
                self.events.push_back(ObjectEvent::Synced(reply.revision));
            }
            Type::ResyncRequired if self.stream.request.snapshot => {
                // If the connection is lost before the snapshot is complete, it is requested again.
                self.stream.request.resume.clear();
                self.events.push_back(ObjectEvent::Resync);
            }
            Type::ResyncRequired => return Err(compacted_error(reply.from)),
            Type::Bookmark | Type::Unspecified => {}
        }
        Ok(())
    }
}

fn object_of(reply: v1::WatchReply) -> Object {
    let name = if reply.name_bytes.is_empty() {
        reply.name.into_bytes()
    } else {
        reply.name_bytes.to_vec()
    };
    Object {
        kind: reply.kind,
        name,
        revision: reply.revision,
        facts: reply.facts,
        prev: reply.prev_facts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::error::Code;

    fn watch(snapshot: bool) -> ObjectWatch {
        let client =
            Client::with_options(["127.0.0.1:1"], crate::ClientOptions::default()).unwrap();
        let request =
            v1::WatchRequest { kind: "lock".into(), prefix: true, snapshot, ..Default::default() };
        ObjectWatch {
            stream: ResumableStream::new(&client, request),
            events: VecDeque::new(),
            in_snapshot: false,
            over: false,
        }
    }

    fn reply(kind: Type, resume: &str) -> v1::WatchReply {
        v1::WatchReply { r#type: kind.into(), resume: resume.into(), from: 9, ..Default::default() }
    }

    #[tokio::test]
    async fn missed_changes_are_reported_and_trigger_a_snapshot() {
        let mut watch = watch(true);
        watch.handle_reply(reply(Type::Synced, "8")).unwrap();
        watch.stream.request.resume = "8".to_owned();
        watch.handle_reply(reply(Type::ResyncRequired, "")).unwrap();
        assert!(
            watch.stream.request.resume.is_empty()
                && watch.events.back() == Some(&ObjectEvent::Resync)
        );
    }

    #[tokio::test]
    async fn missed_changes_end_a_watch_without_a_snapshot() {
        let error = watch(false).handle_reply(reply(Type::ResyncRequired, "8")).unwrap_err();
        let problem = error.problem().unwrap();
        assert_eq!((problem.code, problem.lowest_revision), (Code::Compacted, Some(9)));
    }
}
