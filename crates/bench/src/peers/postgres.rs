//! The workloads on PostgreSQL. Each step is one prepared statement, which commits by itself.

use super::servers::Server;
use super::{Caller, Work};
use crate::load::Load;
use anyhow::{Result, bail, ensure};
use std::time::Duration;
use tokio_postgres::{Client, Statement};

const TABLES: &str = "
    create table once (key text primary key, owner text, expires timestamptz not null, result text);
    create table jobs (id bigserial primary key, payload text not null, worker text, leased_until \
timestamptz);
    create index on jobs (id) where worker is null;
    create table locks (name text primary key, owner text, expires timestamptz, token bigint not \
null default 0)";

pub(crate) const ONCE: &[&str] = &[
    "insert into once values ($1, $2, now() + interval '1 minute') on conflict do nothing",
    "update once set result = $3, owner = null, expires = now() + interval '1 day' where key = $1 \
     and owner = $2",
];
/// The condition on `done` makes the delete run first. Otherwise, two workers can deadlock, because
/// `skip locked` may keep a lock on a job that the other one has leased and is about to delete.
const JOB: &[&str] = &[
    "insert into jobs (payload) values ($1)",
    "with done as (delete from jobs where id = $2 and worker = $1 returning id)
     update jobs set worker = $1, leased_until = now() + interval '1 minute'
     where id = (select id from jobs where worker is null and (select count(*) from done) >= 0
                 order by id for update skip locked limit 1)
     returning id, payload",
];
const OWN_LOCK: &[&str] = &[
    "update locks set owner = $2, expires = now() + interval '1 minute', token = token + 1
     where name = $1 and (owner is null or expires < now()) returning token",
    "update locks set owner = null where name = $1 and owner = $2",
];
/// An advisory lock has a queue of waiters, and only the token is written. That is one commit for
/// each holder, as in Tenure, where a release and the next grant share a commit.
const SHARED_LOCK: &[&str] = &[
    "select pg_advisory_lock(7)",
    "update locks set token = token + 1 where name = $1 returning token",
    "select pg_advisory_unlock(7)",
];

pub(crate) async fn connect(server: &Server) -> Result<Client> {
    let address = format!("host=127.0.0.1 port={} user=bench dbname=postgres", server.port);
    // PostgreSQL opens its port shortly before it is ready for connections, so retry.
    for _ in 0..200 {
        if let Ok((client, connection)) =
            tokio_postgres::connect(&address, tokio_postgres::NoTls).await
        {
            tokio::spawn(connection);
            return Ok(client);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("PostgreSQL takes no connection")
}

pub(crate) async fn create_tables(server: &Server) -> Result<()> {
    Ok(connect(server).await?.batch_execute(TABLES).await?)
}

pub(super) struct PostgresCaller {
    client: Client,
    caller: Caller,
    steps: Vec<Statement>,
    /// The id of the last job, which is acknowledged with the next receive.
    received: i64,
}

impl PostgresCaller {
    pub(super) async fn open(server: &Server, caller: Caller) -> Result<Self> {
        let client = connect(server).await?;
        client
            .execute("insert into locks (name) values ($1) on conflict do nothing", &[&caller.lock])
            .await?;
        let mut steps = Vec::new();
        for step in match caller.work {
            Work::Once => ONCE,
            Work::Job => JOB,
            Work::OwnLock => OWN_LOCK,
            Work::SharedLock => SHARED_LOCK,
        } {
            steps.push(client.prepare(step).await?);
        }
        Ok(Self { client, caller, steps, received: 0 })
    }
}

impl Load for PostgresCaller {
    /// Runs one operation of the workload, whose prepared statements are in `steps`.
    async fn operate(&mut self) -> Result<()> {
        let key = self.caller.next_key();
        let Self { client, steps, .. } = &*self;
        let Caller { name, lock, payload, .. } = &self.caller;

        match self.caller.work {
            // Claim a key, then store its result.
            Work::Once => {
                let rows = client.execute(&steps[0], &[&key, name]).await?;
                ensure!(rows == 1, "the key was not new");
                let rows = client.execute(&steps[1], &[&key, name, payload]).await?;
                ensure!(rows == 1, "the claim was lost");
            }

            // Enqueue a job, then acknowledge the previous job and receive the next.
            Work::Job => {
                client.execute(&steps[0], &[payload]).await?;
                // Another worker may have locked the only job that this statement sees.
                self.received = loop {
                    if let Some(job) = client.query_opt(&steps[1], &[name, &self.received]).await? {
                        break job.get(0);
                    }
                };
            }

            // Acquire a lock that no other caller wants, then release it.
            Work::OwnLock => {
                client.query_one(&steps[0], &[lock, name]).await?;
                let rows = client.execute(&steps[1], &[lock, name]).await?;
                ensure!(rows == 1, "the lock was lost");
            }

            // Wait for the advisory lock, commit a new token, then unlock.
            Work::SharedLock => {
                client.query_one(&steps[0], &[]).await?;
                client.query_one(&steps[1], &[lock]).await?;
                let was_held: bool = client.query_one(&steps[2], &[]).await?.get(0);
                ensure!(was_held, "the lock was not held");
            }
        }
        Ok(())
    }
}
