//! The HTTP calls for training that no comparison makes.

use super::VALUE_BYTES;
use crate::http1::HttpStream;
use crate::load::Load;
use anyhow::{Context as _, Result};
use serde_json::{Value, json};

/// How many jobs a worker enqueues and receives in one call.
const JOBS_PER_CALL: usize = 20;

/// `line` is a method and a path.
fn request(line: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{line} HTTP/1.1\r\nHost: 127.0.0.1\r\nUser-Agent: tenure-bench\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

/// A connection that repeats a list of requests.
pub(super) struct Script {
    stream: HttpStream,
    requests: Vec<String>,
}

impl Script {
    /// Reads and writes keys and counters, alone and in a batch.
    pub(super) async fn keys(port: u16, caller: usize) -> Result<Self> {
        let key = format!("train/{caller}");
        let put = json!({"key": key, "value": "x".repeat(VALUE_BYTES)});
        let calls = [
            json!({"path": "/v1/kv:put", "body": put}),
            json!({"path": "/v1/kv:get", "body": {"key": key}}),
            json!({"path": "/v1/counters:add", "body": {"name": key, "delta": 1}}),
        ];

        let requests = vec![
            request("POST /v1/kv:put", &put.to_string()),
            request(&format!("GET /v1/kv/{key}"), ""),
            request("POST /v1/batch", &json!({"calls": calls}).to_string()),
        ];
        Ok(Self { stream: HttpStream::connect(port).await?, requests })
    }

    /// Reads and writes keys, and looks up a service.
    pub(super) async fn consul(port: u16, caller: usize) -> Result<Self> {
        let mut stream = HttpStream::connect(port).await?;
        let service = json!({"ID": format!("web-{caller}"), "Name": format!("web{caller}")});
        stream.exchange(&request("PUT /v1/agent/service/register", &service.to_string())).await?;

        let requests = vec![
            request(&format!("PUT /v1/kv/consul/{caller}/a"), &"x".repeat(VALUE_BYTES)),
            request(&format!("GET /v1/kv/consul/{caller}/a"), ""),
            request(&format!("GET /v1/kv/consul/{caller}/?recurse"), ""),
            request(&format!("GET /v1/health/service/web{caller}?passing"), ""),
        ];
        Ok(Self { stream, requests })
    }
}

impl Load for Script {
    async fn operate(&mut self) -> Result<()> {
        for request in &self.requests {
            self.stream.exchange(request).await?;
        }
        Ok(())
    }
}

/// A producer and a worker with many slots, on a queue of their own.
pub(super) struct Worker {
    stream: HttpStream,
    queue: String,
    sequence: u64,
    /// The receipts of the last call's jobs, which the next call acknowledges.
    finished: Vec<Value>,
}

impl Worker {
    pub(super) async fn open(port: u16, caller: usize) -> Result<Self> {
        let stream = HttpStream::connect(port).await?;
        Ok(Self { stream, queue: format!("train-{caller}"), sequence: 0, finished: Vec::new() })
    }

    async fn call(&mut self, name: &str, body: Value) -> Result<Value> {
        let request = request(&format!("POST /v1/{name}"), &body.to_string());
        Ok(serde_json::from_slice(&self.stream.exchange(&request).await?)?)
    }

    async fn ack_and_receive(&mut self) -> Result<Value> {
        self.sequence += 1;
        let receive = json!({
            "queues": [self.queue],
            "max": JOBS_PER_CALL,
            "worker": "trainer",
            "receiver": self.queue,
            "sequence": self.sequence,
            "last_received": self.sequence - 1,
        });

        let receipts = std::mem::take(&mut self.finished);
        if receipts.is_empty() {
            self.call("queues:receive", receive).await
        } else {
            self.call("queues:ack", json!({"receipts": receipts, "receive": receive})).await
        }
    }

    async fn run_step(&mut self, job: &Value) -> Result<()> {
        let scope = &job["step_scope"];
        let key = format!("charge@{}", job["effect_key"].as_str().context("no effect key")?);

        let begin =
            json!({"scope": scope, "key": key, "job_id": job["id"], "job_token": job["token"]});
        let begun = self.call("idempotency:begin", begin).await?;

        let attempt = &begun["granted"]["attempt"];
        let end = json!({"scope": scope, "key": key, "attempt": attempt, "result": {"body": "1"}});
        self.call("idempotency:complete", end).await.map(drop)
    }
}

impl Load for Worker {
    async fn operate(&mut self) -> Result<()> {
        let jobs = vec![json!({"payload": "x".repeat(VALUE_BYTES)}); JOBS_PER_CALL];
        self.call("queues:enqueue", json!({"queue": self.queue, "jobs": jobs})).await?;

        let received = self.ack_and_receive().await?;
        let jobs = received["jobs"].as_array().context("no jobs")?;
        self.finished =
            jobs.iter().map(|job| json!({"id": job["id"], "token": job["token"]})).collect();

        self.call("queues:heartbeat", self.finished.first().context("no job came")?.clone())
            .await?;
        self.run_step(&jobs[0]).await
    }
}
