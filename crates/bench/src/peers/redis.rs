//! The workloads on Redis. A step that needs several commands is a script, or one write, so it
//! costs one sync.

use super::servers::Server;
use super::{Caller, LEASE_MS, PAYLOAD_BYTES, Work};
use crate::load::{Load, Rng};
use anyhow::{Context as _, Result, bail, ensure};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

const STORE: &str = "if redis.call('get',KEYS[1])~=ARGV[1] then return 0 end \
                     redis.call('set',KEYS[1],ARGV[2],'EX',86400) return 1";
const ACQUIRE: &str = "if redis.call('set',KEYS[1],ARGV[1],'NX','PX',ARGV[2]) then return \
    redis.call('incr',KEYS[2]) end return 0";
const RELEASE: &str =
    "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) end return 0";

/// A connection that speaks RESP.
struct Redis(BufReader<TcpStream>);

#[derive(Debug, PartialEq)]
enum Resp {
    Nil,
    Number(i64),
    Text(Vec<u8>),
    List(Vec<Resp>),
}

impl Resp {
    /// The element at this path of indexes in nested lists.
    fn text_at(&self, path: &[usize]) -> Option<String> {
        match (self, path) {
            (Self::Text(text), []) => String::from_utf8(text.clone()).ok(),
            (Self::List(list), [index, rest @ ..]) => list.get(*index)?.text_at(rest),
            _ => None,
        }
    }
}

impl Redis {
    async fn connect(server: &Server) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", server.port)).await?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    async fn call(&mut self, words: &[&str]) -> Result<Resp> {
        self.send(&[words]).await?;
        self.read().await
    }

    /// Sends commands in one write.
    async fn send(&mut self, commands: &[&[impl AsRef<[u8]>]]) -> Result<()> {
        let mut b = Vec::new();
        for words in commands {
            b.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
            for word in words.iter().map(AsRef::as_ref) {
                b.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
                b.extend_from_slice(word);
                b.extend_from_slice(b"\r\n");
            }
        }
        Ok(self.0.get_mut().write_all(&b).await?)
    }

    /// Reads one value in RESP, the Redis protocol. Its first character gives its type.
    async fn read(&mut self) -> Result<Resp> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;

        Ok(match line.trim_end().split_at_checked(1).context("Redis closed the connection")? {
            ("+", text) => Resp::Text(text.into()),
            (":", number) => Resp::Number(number.parse()?),
            ("$" | "*", "-1") => Resp::Nil,
            ("$", length) => {
                // The text is followed by CRLF, which its length does not include.
                let mut text = vec![0; length.parse::<usize>()? + 2];
                self.0.read_exact(&mut text).await?;
                text.truncate(text.len() - 2);
                Resp::Text(text)
            }
            ("*", length) => {
                let mut list = Vec::new();
                for _ in 0..length.parse()? {
                    list.push(Box::pin(self.read()).await?);
                }
                Resp::List(list)
            }
            _ => bail!("Redis says {line}"),
        })
    }

    /// Loads a script, and returns its digest.
    async fn load(&mut self, script: &str) -> Result<String> {
        self.call(&["SCRIPT", "LOAD", script]).await?.text_at(&[]).context("no digest")
    }
}

pub(super) struct RedisCaller {
    redis: Redis,
    caller: Caller,
    /// The digests of `STORE`, `ACQUIRE` and `RELEASE`.
    scripts: [String; 3],
    /// The id of the last job, which is acknowledged with the next receive.
    received: Option<String>,
}

impl RedisCaller {
    pub(super) async fn open(server: &Server, caller: Caller) -> Result<Self> {
        let mut redis = Redis::connect(server).await?;
        // This fails for all callers but the first, which is harmless.
        let _ = redis.call(&["XGROUP", "CREATE", "jobs", "g", "$", "MKSTREAM"]).await;
        let scripts =
            [redis.load(STORE).await?, redis.load(ACQUIRE).await?, redis.load(RELEASE).await?];
        Ok(Self { redis, caller, scripts, received: None })
    }

    async fn once(&mut self) -> Result<()> {
        let key = self.caller.next_key();
        let Caller { name, payload, .. } = &self.caller;
        let earlier =
            self.redis.call(&["SET", &key, name, "NX", "GET", "PX", &LEASE_MS.to_string()]).await?;
        let stored =
            self.redis.call(&["EVALSHA", &self.scripts[0], "1", &key, name, payload]).await?;
        ensure!((earlier, stored) == (Resp::Nil, Resp::Number(1)), "the key was not new");
        Ok(())
    }

    /// A stream with a consumer group, which keeps a job pending until it is acknowledged.
    async fn job(&mut self) -> Result<()> {
        let Caller { name, payload, .. } = &self.caller;
        self.redis.call(&["XADD", "jobs", "*", "p", payload]).await?;
        let receive = [
            "XREADGROUP",
            "GROUP",
            "g",
            name,
            "COUNT",
            "1",
            "BLOCK",
            "20000",
            "STREAMS",
            "jobs",
            ">",
        ];
        if let Some(id) = self.received.take() {
            self.redis
                .send(&[&["XACK", "jobs", "g", &id], &["XDEL", "jobs", &id], &receive])
                .await?;
            for _ in 0..2 {
                ensure!(
                    self.redis.read().await? == Resp::Number(1),
                    "the job was not acknowledged"
                );
            }
        } else {
            self.redis.send(&[&receive]).await?;
        }
        // The response is `[[stream, [[id, fields]]]]`.
        self.received =
            Some(self.redis.read().await?.text_at(&[0, 1, 0, 0]).context("no job came")?);
        Ok(())
    }

    /// Redis has no queue of waiters, so its clients try again after a pause.
    async fn lock(&mut self) -> Result<()> {
        let Caller { name, lock, numbers, .. } = &mut self.caller;
        let [_, acquire, release] = &self.scripts;

        let acquire = ["EVALSHA", acquire, "2", lock, "token", name, &LEASE_MS.to_string()];
        while self.redis.call(&acquire).await? == Resp::Number(0) {
            tokio::time::sleep(Duration::from_millis(1 + numbers.next() % 9)).await;
        }

        ensure!(
            self.redis.call(&["EVALSHA", release, "1", lock, name]).await? == Resp::Number(1),
            "the lock was lost"
        );
        Ok(())
    }
}

impl Load for RedisCaller {
    async fn operate(&mut self) -> Result<()> {
        match self.caller.work {
            Work::Once => self.once().await,
            Work::Job => self.job().await,
            Work::OwnLock | Work::SharedLock => self.lock().await,
        }
    }
}

/// What `fill` stores.
#[derive(Clone, Copy)]
pub(super) enum Objects {
    Jobs,
    Results,
}

/// Adds `count` jobs to a stream, or `count` keys with results, 1,000 per write.
pub(super) async fn fill(server: &Server, count: u64, objects: Objects) -> Result<()> {
    let mut redis = Redis::connect(server).await?;
    for thousand in 0..count / 1000 {
        let mut numbers = Rng::new(thousand + 1);
        let mut commands: Vec<Vec<Vec<u8>>> = Vec::with_capacity(1000);
        for n in 0..1000 {
            let key = format!("bench/{:012}", thousand * 1000 + n);
            let bytes = numbers.bytes(PAYLOAD_BYTES);
            commands.push(match objects {
                Objects::Jobs => {
                    vec![b"XADD".into(), b"jobs".into(), b"*".into(), b"p".into(), bytes]
                }
                Objects::Results => vec![
                    b"SET".into(),
                    key.into(),
                    bytes,
                    b"NX".into(),
                    b"EX".into(),
                    b"86400".into(),
                ],
            });
        }

        redis.send(&commands.iter().map(Vec::as_slice).collect::<Vec<_>>()).await?;
        for _ in 0..1000 {
            ensure!(matches!(redis.read().await?, Resp::Text(_)), "Redis took no more");
        }
    }
    Ok(())
}
