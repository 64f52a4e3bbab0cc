//! The workloads of the native API, using the Rust client. All callers of an endpoint share one
//! connection, and the client batches their requests.

use crate::load::{Load, Locks, Rng, Target, closed_loop, key};
use crate::measure::RunStats;
use anyhow::{Context as _, Result};
use bytes::Bytes;
use std::time::Duration;
use tenure_client::{Client, ClientOptions, Session};

/// This client connects in its first call, which retries. `Client::connect` would give up after a
/// second, and a server that counts its branches can take longer on a busy machine.
fn client(endpoint: &str) -> Result<Client> {
    Ok(Client::with_options([endpoint], ClientOptions::default())?)
}

/// One client for each endpoint; the callers are spread over them.
fn clients(target: &Target) -> Result<Vec<Client>> {
    target.endpoints.iter().map(|endpoint| client(endpoint)).collect()
}

struct PutCaller {
    client: Client,
    rng: Rng,
    keys: u64,
    value: Bytes,
}

impl Load for PutCaller {
    async fn operate(&mut self) -> Result<()> {
        self.client.put(key(self.rng.next() % self.keys), self.value.clone()).await?;
        Ok(())
    }
}

/// Measures native puts, each with a client-generated request id.
pub(crate) async fn put(target: &Target) -> Result<RunStats> {
    let clients = clients(target)?;
    let callers = (0..target.clients)
        .map(|i| {
            let mut rng = Rng::new(i as u64 + 1);
            let value = rng.bytes(target.value_bytes).into();
            PutCaller { client: clients[i % clients.len()].clone(), rng, keys: target.keys, value }
        })
        .collect();
    closed_loop(target, callers).await
}

struct GetCaller {
    client: Client,
    rng: Rng,
    keys: u64,
}

impl Load for GetCaller {
    async fn operate(&mut self) -> Result<()> {
        self.client.get(key(self.rng.next() % self.keys)).await?.context("a key is missing")?;
        Ok(())
    }
}

/// Measures native linearizable gets.
pub(crate) async fn get(target: &Target) -> Result<RunStats> {
    let clients = clients(target)?;
    let callers = (0..target.clients)
        .map(|i| GetCaller {
            client: clients[i % clients.len()].clone(),
            rng: Rng::new(i as u64 + 1),
            keys: target.keys,
        })
        .collect();
    closed_loop(target, callers).await
}

struct LockCaller {
    session: Session,
    name: String,
}

impl Load for LockCaller {
    async fn operate(&mut self) -> Result<()> {
        let guard = self.session.lock(&self.name).wait(Duration::from_secs(60)).await?;
        guard.release().await?;
        Ok(())
    }
}

/// Measures lock acquire and release, with one session and connection per caller. With
/// `Locks::Shared`, all callers contend for one lock.
pub(crate) async fn lock(target: &Target, locks: Locks) -> Result<RunStats> {
    let mut callers = Vec::new();
    for i in 0..target.clients {
        let client = client(target.endpoint(i))?;
        let session = client.session().ttl(Duration::from_secs(60)).await?;
        let name =
            if locks == Locks::Shared { "bench/hot".to_owned() } else { format!("bench/own{i}") };
        callers.push(LockCaller { session, name });
    }
    closed_loop(target, callers).await
}
