//! A line-based text protocol for tests, which shows what a new protocol needs.
//!
//! ```text
//! get KEY          VALUE, or nothing
//! set KEY VALUE    ok
//! watch KEY        watching, and then `changed KEY VALUE` for each change
//! ```
//!
//! `docs/contributing/extending.md` walks through this file.

use std::sync::Arc;

use tenure_machine::{Key, NamespaceId, Op, Put, Record, Revision, SessionId, Space, Span, Txn};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::{DriverReply, Handle, Read, ReadResult, Request};
use tenure_runtime::driver::response_queue::{ResponseReceiver, StreamItem, Tag};
use tenure_runtime::listener::{AcceptedConnection, Port, Protocol};
use tenure_runtime::watch::dispatcher::WatchRequest;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

struct Toy {
    port: Port,
    handle: Handle,
}

impl Protocol for Toy {
    fn port(&self) -> &Port {
        &self.port
    }

    async fn serve(self: Arc<Self>, connection: AcceptedConnection) {
        // A connection with an open call is never closed to free a connection slot.
        let _call = connection.usage.call();
        let (requests, mut responses) = tokio::io::split(connection.stream);
        let mut requests = BufReader::new(requests).lines();
        let mut receiver = ResponseReceiver::new(Some(connection.peer.budget));
        for tag in 0.. {
            let request = loop {
                tokio::select! {
                    () = receiver.ready() => {
                        while let Some((_, item)) = receiver.try_next() {
                            if responses.write_all((text(item) + "\n").as_bytes()).await.is_err() {
                                return;
                            }
                        }
                    }
                    line = requests.next_line() => break line,
                }
            };
            let Ok(Some(request)) = request else { return };
            if self.submit(&receiver, tag, &request).await.is_none() {
                return;
            }
        }
    }
}

impl Toy {
    /// Parses one line, and hands it to the driver. The response arrives at `receiver` with `tag`.
    /// Returns `None` if the line is malformed, or the driver does not take it.
    async fn submit(&self, receiver: &ResponseReceiver, tag: Tag, request: &str) -> Option<()> {
        let mut words = request.splitn(3, ' ');
        let command = words.next()?;
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, words.next()?.as_bytes());

        let request = match command {
            "get" => Request::Read(Read::Get(key), Consistency::Linearizable),
            "set" => {
                let put = Put {
                    key,
                    value: words.next()?.as_bytes().into(),
                    session: SessionId(0),
                    prev: false,
                    keep_value: false,
                    keep_session: false,
                };
                Request::Write(Txn::of(Op::Put(put)))
            }
            "watch" => {
                let watch = WatchRequest {
                    queue: receiver.queue().clone(),
                    tag,
                    span: Span::one(key),
                    principal: self.handle.principal.clone(),
                    from: Revision(0),
                    reads_history: true,
                    wants_progress: false,
                    budget: None,
                };
                return self.handle.watch(vec![watch]).await.ok();
            }
            _ => return None,
        };
        self.handle.request_all(receiver.queue(), vec![(tag, request)]).await.ok()
    }
}

/// Formats a response to a request, or a change of a watched key.
fn text(item: StreamItem) -> String {
    let value = |record: &Record| String::from_utf8_lossy(record.value()).into_owned();
    match item {
        StreamItem::Change(change, _) => {
            format!(
                "changed {} {}",
                String::from_utf8_lossy(change.record.name()),
                value(&change.record)
            )
        }
        StreamItem::Reply(Ok(DriverReply::Read(Ok(ReadResult::Record(record)), _))) => {
            record.as_ref().map(value).unwrap_or_default()
        }
        StreamItem::Reply(Ok(DriverReply::Write(_))) => "ok".to_owned(),
        StreamItem::Reply(_) => "failed".to_owned(),
        // A real protocol would replay the watch's history here, and whenever the watch falls
        // behind.
        _ => "watching".to_owned(),
    }
}

/// Clients rely on per-connection ordering: a watch event arrives before any response that reflects
/// its change.
#[tokio::test]
async fn a_protocol_needs_only_this_directory() {
    let directory = tempfile::tempdir().unwrap();
    let config = tenure_runtime::Config::local(directory.path());
    let server = crate::Server::start(config).await.unwrap();

    let toy = Arc::new(Toy {
        port: Port::new(Default::default(), None),
        handle: server.driver.handle.clone(),
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        tenure_runtime::listener::serve(&toy, listener, std::future::pending()).await
    });

    let (responses, mut requests) =
        tokio::net::TcpStream::connect(address).await.unwrap().into_split();
    let mut responses = BufReader::new(responses).lines();
    for (request, expected) in [
        ("get a", &[""][..]),
        ("watch a", &["watching"]),
        ("set a 1", &["changed a 1", "ok"]),
        ("set b 2", &["ok"]),
        ("set a 3", &["changed a 3", "ok"]),
        ("get a", &["3"]),
    ] {
        requests.write_all(format!("{request}\n").as_bytes()).await.unwrap();
        for line in expected {
            assert_eq!(responses.next_line().await.unwrap().as_deref(), Some(*line), "{request}");
        }
    }

    server.stop().await;
}
