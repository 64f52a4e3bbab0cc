//! Watches report each change of keys, in order and without gaps.
//!
//! A watch reconnects after the last event that it has received, so it loses and repeats nothing.
//! Each message of the service contains this position. If a member is silent or cut off from the
//! others, the watch uses another one. [`Watch::next`] may be dropped and called again at any time.
//!
//! The watch ends with an error if the history that it needs was compacted ([`Code::Compacted`]),
//! or if the endpoints now serve another cluster or an older backup.

use bytes::Bytes;
use tenure_wire::tenure::v1;
use v1::watch_reply::Type;

use crate::transport::client::Client;
use crate::transport::declare::{awaitable, setters};
#[cfg(doc)]
use crate::transport::error::Code;
use crate::transport::error::Error;
use crate::transport::record::Record;
use crate::transport::stream::ResumableStream;

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted, by a call or because its session ended.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// Whether the key was written or deleted.
    pub kind: EventKind,
    /// The new record. After a deletion, it only contains the key and the revision.
    pub record: Record,
    /// The previous record, if it was requested and is still stored.
    pub prev: Option<Record>,
}

/// A call that opens a watch; see [`Client::watch`].
#[derive(Clone, Debug)]
pub struct WatchKeys<'a> {
    client: &'a Client,
    request: v1::WatchRequest,
}

impl Client {
    /// Watches one key, or a range with [`WatchKeys::prefix`] or [`WatchKeys::until`].
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// // Lists the keys, and watches from the next revision on, so no change is missed.
    /// let list = client.range("services/").prefix().all().await?;
    /// let mut watch = client.watch("services/").prefix().from_revision(list.revision + 1).await?;
    /// while let Some(event) = watch.next().await {
    ///     let event = event?;
    ///     let record = &event.record;
    ///     println!("{:?} {:?} at {}", event.kind, record.key_str(), record.mod_revision);
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing is watched before .await"]
    pub fn watch(&self, key: impl Into<Bytes>) -> WatchKeys<'_> {
        let request = v1::WatchRequest { key_bytes: key.into(), ..Default::default() };
        WatchKeys { client: self, request }
    }
}

setters! { impl WatchKeys<'_>;
    /// Watches all keys that begin with the given one.
    fn prefix(it) { it.request.prefix = true }

    /// Watches the keys from the given key up to, but not including, `end`.
    fn until(it, end: impl Into<Bytes>) { it.request.end_bytes = end.into() }

    /// Begins with the changes of this revision instead of the next change. Refused if it is higher
    /// than the next revision.
    fn from_revision(it, revision: u64) { it.request.revision = Some(revision) }

    /// Adds the previous record to each change.
    fn prev(it) { it.request.prev = true }
}

impl WatchKeys<'_> {
    async fn run(self) -> Result<Watch, Error> {
        let mut stream = ResumableStream::new(self.client, self.request);
        let event = event_of(stream.start().await?);
        Ok(Watch { stream, event, over: false })
    }
}

awaitable!(WatchKeys<'a> => Result<Watch, Error>);

/// A stream of changes. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    stream: ResumableStream<v1::WatchRequest>,
    /// The next event, if it has already arrived.
    event: Option<WatchEvent>,
    over: bool,
}

impl Watch {
    /// Waits for the next change, and reconnects if necessary. Returns `None` only after it has
    /// returned an error.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        while !self.over {
            if let Some(event) = self.event.take() {
                return Some(Ok(event));
            }
            match self.stream.advance().await {
                Ok(reply) => self.event = reply.and_then(event_of),
                Err(error) => {
                    self.over = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }
}

/// Extracts the event from a watch message. `None` if the message only carries a resume position.
fn event_of(reply: v1::WatchReply) -> Option<WatchEvent> {
    let kind = match reply.r#type() {
        Type::Put => EventKind::Put,
        Type::Delete => EventKind::Delete,
        _ => return None,
    };
    Some(WatchEvent { kind, record: reply.record?.into(), prev: reply.prev.map(Record::from) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(kind: Type, resume: &str) -> v1::WatchReply {
        v1::WatchReply { r#type: kind.into(), resume: resume.to_owned(), ..Default::default() }
    }

    #[tokio::test]
    async fn a_watch_resumes_after_the_last_response() {
        let client =
            Client::with_options(["127.0.0.1:1"], crate::ClientOptions::default()).unwrap();
        let mut stream = ResumableStream::new(
            &client,
            v1::WatchRequest { revision: Some(3), ..Default::default() },
        );
        stream.record_message(reply(Type::Bookmark, "2-0f"));
        assert_eq!((stream.request.revision, stream.request.resume.as_str()), (None, "2-0f"));
        stream.record_message(reply(Type::Put, "4.0-0f"));
        stream.record_message(reply(Type::Put, "4.1-0f"));
        assert_eq!(stream.request.resume, "4.1-0f");
    }
}
