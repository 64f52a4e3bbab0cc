//! The workloads on Tenure, with the JSON that its clients for Python, Node and Go send.

use super::{Caller, LEASE_MS, PAYLOAD_BYTES, Work};
use crate::http1::HttpStream;
use crate::load::{Load, Rng, in_parallel};
use anyhow::{Context as _, Result, bail};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tenure_client::{BeginOutcome, Client, NewJob, StoredResult};

pub(super) struct TenureCaller {
    stream: HttpStream,
    caller: Caller,
    /// The series of the request ids, and the last number in it.
    series: u64,
    seq: u64,
    /// The last job, which is acknowledged with the next receive.
    received: Option<Receipt>,
}

#[derive(Deserialize)]
struct BeginReply {
    granted: Attempt,
}

#[derive(Deserialize)]
struct Attempt {
    attempt: String,
}

#[derive(Deserialize)]
struct Received {
    jobs: Vec<Receipt>,
}

#[derive(Deserialize)]
struct Receipt {
    id: String,
    token: String,
}

#[derive(Deserialize)]
struct Grant {
    token: String,
    session_token: String,
}

impl TenureCaller {
    pub(super) async fn open(port: u16, mut caller: Caller) -> Result<Self> {
        let stream = HttpStream::connect(port).await?;
        let series = caller.numbers.next();
        Ok(Self { stream, caller, series, seq: 0, received: None })
    }

    /// Makes a call with these fields of JSON.
    async fn call<R: for<'a> Deserialize<'a>>(&mut self, call: &str, fields: &str) -> Result<R> {
        let length = fields.len() + 2;
        let request = format!(
            "POST /v1/{call} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n\
             Content-Length: {length}\r\n\r\n{{{fields}}}"
        );
        serde_json::from_slice(&self.stream.exchange(&request).await?)
            .with_context(|| call.to_owned())
    }

    /// Like `call`, with a request id, so that the server remembers the response for a retry.
    async fn change<R: for<'a> Deserialize<'a>>(&mut self, call: &str, fields: &str) -> Result<R> {
        self.seq += 1;
        let Self { series, seq, .. } = *self;
        let id =
            format!(r#"{{"series":{{"series":"{series}","seq":"{seq}","acked_below":"{seq}"}}}}"#);
        self.call(call, &format!(r#"{fields},"request":{id}"#)).await
    }

    async fn once(&mut self) -> Result<()> {
        let key = self.caller.next_key();
        let waiter = self.caller.numbers.next();
        let name = &self.caller.name;
        let begin = format!(
            r#""key":"{key}","note":"{name}","attempt_ttl_ms":{LEASE_MS},"waiter":"{waiter:x}""#
        );
        let attempt = self.change::<BeginReply>("idempotency:begin", &begin).await?.granted.attempt;

        let complete = format!(
            r#""key":"{key}","attempt":{attempt},"result":{{"body":"{}"}}"#,
            self.caller.payload
        );
        self.change::<IgnoredAny>("idempotency:complete", &complete).await.map(drop)
    }

    async fn job(&mut self) -> Result<()> {
        let enqueue = format!(r#""queue":"jobs","jobs":[{{"payload":"{}"}}]"#, self.caller.payload);
        self.change::<IgnoredAny>("queues:enqueue", &enqueue).await?;

        let receiver = self.caller.numbers.next();
        let name = &self.caller.name;
        let receive = format!(
            r#""queues":["jobs"],"receiver":"{receiver:x}","worker":"{name}","wait_ms":20000"#
        );
        let Received { mut jobs } = match self.received.take() {
            None => self.call("queues:receive", &receive).await?,
            Some(Receipt { id, token }) => {
                let ack = format!(
                    r#""receipts":[{{"id":"{id}","token":"{token}"}}],"receive":{{{receive}}}"#
                );
                self.call("queues:ack", &ack).await?
            }
        };
        self.received = Some(jobs.pop().context("no job came")?);
        Ok(())
    }

    /// Each lock has its own session, which ends with the release.
    async fn lock(&mut self) -> Result<()> {
        let session = self.caller.numbers.next() >> 1;
        let Caller { name, lock, work, .. } = &self.caller;
        let wait = if *work == Work::SharedLock { r#","wait_ms":20000"# } else { "" };
        let held = format!(r#""name":"{lock}","session":{session}"#);
        let acquire = format!(
            r#""name":"{lock}","owner_id":"{name}/{session:x}","ttl_ms":{LEASE_MS},"session_id":{session},"session_name":"{name}","session_metadata":{{"host":"bench","pid":"4711"}}{wait}"#
        );
        let Grant { token, session_token } = self.change("locks:acquire", &acquire).await?;

        let end = format!(r#"{{"session_end":{{"id":{session},"token":{session_token}}}}}"#);
        let release =
            format!(r#""requires":[{{"lock_held":{{{held},"token":{token}}}}}],"then":[{end}]"#);
        self.change::<IgnoredAny>("txn:run", &release).await.map(drop)
    }
}

impl Load for TenureCaller {
    async fn operate(&mut self) -> Result<()> {
        match self.caller.work {
            Work::Once => self.once().await,
            Work::Job => self.job().await,
            Work::OwnLock | Work::SharedLock => self.lock().await,
        }
    }
}

/// Adds `jobs` jobs to a queue, 100 per commit.
pub(super) async fn enqueue(endpoint: &str, jobs: u64) -> Result<()> {
    let queue = Client::connect([endpoint]).await?.queue("jobs");
    in_parallel(jobs / 100, 16, move |n| {
        let queue = queue.clone();
        async move {
            let mut numbers = Rng::new(n + 1);
            queue.enqueue_all((0..100).map(|_| NewJob::new(numbers.bytes(PAYLOAD_BYTES)))).await?;
            Ok(())
        }
    })
    .await
}

/// Creates `records` completed idempotency records.
pub(super) async fn complete(endpoint: &str, records: u64) -> Result<()> {
    let idempotent = Client::connect([endpoint]).await?.idempotent("bench");
    in_parallel(records, 256, move |n| {
        let idempotent = idempotent.clone();
        async move {
            let key = format!("bench/{n:012}");
            let BeginOutcome::Granted(attempt) = idempotent.begin(&key).await? else {
                bail!("the key is new")
            };
            attempt.complete(&StoredResult::new(Rng::new(n + 1).bytes(PAYLOAD_BYTES))).await?;
            Ok(())
        }
    })
    .await
}
