//! A cluster of Tenure or of etcd: starts it, adds members, moves the leader and waits until all
//! members are up to date.
//!
//! Both kinds are controlled through the etcd API; only joining differs. A member's
//! `Maintenance.Status` reports its leader and applied index, and `/metrics` counts the leader
//! changes that it has seen.

use crate::member::{Kind, Member, MemberAddress, Programs, initial_cluster_flags};
use crate::rpc::Rpc;
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tenure_wire::Method;
use tenure_wire::etcd::etcdserverpb as pb;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// How long to wait for all members to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the cluster's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Members that were started together. Dropping the cluster kills them.
pub(crate) struct Cluster {
    pub(crate) kind: Kind,
    members: Vec<Member>,
}

impl Cluster {
    /// Starts `members` processes at once and waits until each accepts a write.
    pub(crate) async fn start(kind: Kind, programs: &Programs, members: usize) -> Result<Self> {
        let addresses: Vec<MemberAddress> =
            (0..members).map(MemberAddress::new).collect::<Result<_>>()?;
        let flags = initial_cluster_flags(kind, &addresses);
        let mut cluster = Self { kind, members: Vec::new() };
        for address in addresses {
            cluster.members.push(Member::spawn(kind, programs, address, flags.clone())?);
        }
        for member in &mut cluster.members {
            member.wait_for_write().await?;
        }
        cluster.wait_until_caught_up().await?;
        Ok(cluster)
    }

    pub(crate) fn name(&self) -> &'static str {
        self.kind.name()
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Member::endpoint).collect()
    }

    pub(crate) fn endpoint(&self, member: usize) -> String {
        self.members[member].endpoint()
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Member::pid).collect()
    }

    pub(crate) fn signal(&self, member: usize, signal: Signal) -> Result<()> {
        self.members[member].signal(signal)
    }

    pub(crate) fn freeze(&self, member: usize) -> Result<()> {
        self.members[member].freeze()
    }

    pub(crate) async fn wait_for_end(&mut self, member: usize) -> Result<()> {
        self.members[member].wait_for_end().await
    }

    /// Restarts a member that has exited, and waits until all members are up to date.
    pub(crate) async fn restart(&mut self, member: usize) -> Result<()> {
        self.members[member].spawn_again(&[])?;
        self.wait_until_caught_up().await
    }

    /// The index of the current leader.
    pub(crate) async fn leader(&self) -> Result<usize> {
        let began = Instant::now();
        while began.elapsed() < CATCH_UP_TIMEOUT {
            for (i, member) in self.members.iter().enumerate() {
                if let Ok(status) = status(&member.endpoint()).await
                    && status.leader == member_id(&status)
                {
                    return Ok(i);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("{}: no member reports that it leads", self.kind.name())
    }

    /// Waits until all members follow one leader and have applied what it had committed.
    pub(crate) async fn wait_until_caught_up(&mut self) -> Result<()> {
        let began = Instant::now();
        loop {
            for member in &mut self.members {
                member.check()?;
            }
            let leader = self.leader().await?;
            if self.all_follow(leader).await.unwrap_or(false) {
                return Ok(());
            }
            ensure!(
                began.elapsed() < CATCH_UP_TIMEOUT,
                "{}: some members are not up to date after {CATCH_UP_TIMEOUT:?}",
                self.kind.name()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn all_follow(&self, leader: usize) -> Result<bool> {
        let goal = status(&self.endpoint(leader)).await?;
        for member in &self.members {
            let status = status(&member.endpoint()).await?;
            if status.leader != member_id(&goal) || status.raft_applied_index < goal.raft_index {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the number of leader changes that each member has seen since it started, and the
    /// term.
    pub(crate) async fn elections(&self) -> Result<ElectionCounts> {
        let mut seen = Vec::new();
        let mut term = 0;
        for member in &self.members {
            seen.push(metric(&page(&member.endpoint(), "/metrics").await?, LEADER_CHANGES)?);
            term = term.max(status(&member.endpoint()).await?.raft_term);
        }
        Ok(ElectionCounts { seen, term })
    }

    /// Asks the leader to transfer leadership.
    pub(crate) async fn move_leader(&self, from: usize, to: usize) -> Result<()> {
        let target_id = member_id(&status(&self.endpoint(to)).await?);
        let request = pb::MoveLeaderRequest { target_id };
        call(&self.endpoint(from), &request).await?;
        Ok(())
    }

    /// Adds a member. Returns how long it took until the member votes and has caught up.
    pub(crate) async fn grow(&mut self, programs: &Programs) -> Result<Duration> {
        let leader = self.leader().await?;
        let address = MemberAddress::new(self.members.len())?;
        let (began, learner, flags) = match self.kind {
            Kind::Tenure => self.admit_to_tenure(programs, leader, &address).await?,
            Kind::Etcd => self.admit_to_etcd(leader, &address).await?,
        };

        self.members.push(Member::spawn(self.kind, programs, address, flags)?);
        self.wait_for_newest(leader, learner).await?;
        let took = began.elapsed();

        // Check that the new member really has the data.
        let newest = count(&self.endpoint(self.members.len() - 1)).await?;
        let old = count(&self.endpoint(leader)).await?;
        ensure!(newest == old, "the new member has {newest} keys and not {old}");
        Ok(took)
    }

    async fn admit_to_tenure(
        &self,
        programs: &Programs,
        leader: usize,
        address: &MemberAddress,
    ) -> Result<Admission> {
        let began = Instant::now();
        let output = tokio::process::Command::new(&programs.tenure)
            .args([
                "--endpoints",
                &self.endpoint(leader),
                "member",
                "add",
                &address.name,
                "--peer",
                &address.peer(),
            ])
            .output()
            .await?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "tenure member add: {}", error.trim_end());
        let stdout = String::from_utf8_lossy(&output.stdout);
        let token = join_token(&stdout)
            .with_context(|| format!("tenure member add printed no token: {stdout}"))?;
        Ok((began, None, vec!["--join".to_owned(), token.to_owned()]))
    }

    /// Adds a learner to etcd. Returns when the successful request began, the learner's id, and the
    /// flags to start it with.
    async fn admit_to_etcd(&self, leader: usize, address: &MemberAddress) -> Result<Admission> {
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![format!("http://{}", address.peer())],
            is_learner: true,
        };
        let first = Instant::now();

        // A new etcd cluster rejects the request for a few seconds, until its members have been up
        // long enough.
        let (began, response) = loop {
            let began = Instant::now();
            match call(&self.endpoint(leader), &request).await {
                Ok(response) => break (began, response),
                Err(e) if first.elapsed() > Duration::from_secs(15) => return Err(e),
                Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        };

        let mut all: Vec<MemberAddress> =
            self.members.iter().map(|p| p.address().clone()).collect();
        all.push(address.clone());
        let mut flags = initial_cluster_flags(self.kind, &all);
        flags.extend(["--initial-cluster-state".to_owned(), "existing".to_owned()]);
        Ok((began, Some(response.member.context("no member in the response")?.id), flags))
    }

    /// Waits until the newest member votes and has caught up. `to_promote` is its id if it is an
    /// etcd learner, which needs an explicit promotion.
    async fn wait_for_newest(&mut self, leader: usize, mut to_promote: Option<u64>) -> Result<()> {
        let began = Instant::now();
        let limit = 10 * CATCH_UP_TIMEOUT;
        let leader = self.endpoint(leader);
        let newest = self.members.last_mut().context("no member")?;

        while began.elapsed() < limit {
            newest.check()?;

            // Compare with the leader's index from a moment ago: under load, the new member never
            // has the very latest entry.
            let goal = status(&leader).await.map(|s| s.raft_index);
            tokio::time::sleep(POLL_INTERVAL).await;

            if let Some(id) = to_promote {
                // etcd refuses the promotion until the learner has nearly caught up.
                let request = pb::MemberPromoteRequest { id };
                if call(&leader, &request).await.is_ok() {
                    to_promote = None;
                }
            } else if let (Ok(goal), Ok(status)) = (goal, status(&newest.endpoint()).await)
                && status.leader != 0
                && !status.is_learner
                && status.raft_applied_index >= goal
            {
                return Ok(());
            }
        }
        bail!("{}: the new member has not caught up within {limit:?}", self.kind.name())
    }
}

/// The election counters at one moment.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ElectionCounts {
    seen: Vec<f64>,
    term: u64,
}

impl ElectionCounts {
    /// The number of elections since `before`: the largest increase of the term or of any member's
    /// counter, because a single member may miss elections.
    pub(crate) fn since(&self, before: &Self) -> f64 {
        let counted = self.seen.iter().zip(&before.seen).map(|(now, then)| now - then);
        counted.fold((self.term - before.term) as f64, f64::max)
    }
}

/// The result of adding a member: the time of the request, the id of the learner to promote (Tenure
/// promotes automatically), and the new member's command-line flags.
type Admission = (Instant, Option<u64>, Vec<String>);

async fn call<Q: Method>(endpoint: &str, request: &Q) -> Result<Q::Reply> {
    let work = async { Rpc::connect(endpoint).await?.unary(request).await };
    tokio::time::timeout(Duration::from_secs(5), work).await.context("no response within 5 s")?
}

async fn status(endpoint: &str) -> Result<pb::StatusResponse> {
    call(endpoint, &pb::StatusRequest {}).await
}

fn member_id(status: &pb::StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |h| h.member_id)
}

/// Counts the keys with a linearizable read. The count is stable, because the load only changes
/// existing keys.
async fn count(endpoint: &str) -> Result<i64> {
    let all = Bytes::from_static(&[0]);
    let request = pb::RangeRequest {
        key: all.clone(),
        range_end: all,
        count_only: true,
        ..Default::default()
    };
    Ok(call(endpoint, &request).await?.count)
}

const LEADER_CHANGES: &str = "etcd_server_leader_changes_seen_total";

/// Fetches a page over plain HTTP and returns its body.
pub(crate) async fn page(endpoint: &str, path: &str) -> Result<String> {
    let mut socket = TcpStream::connect(endpoint).await?;
    // With HTTP/1.0 the page ends with the connection and is not chunked.
    socket.write_all(format!("GET {path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n").as_bytes()).await?;
    let mut text = String::new();
    tokio::time::timeout(Duration::from_secs(5), socket.read_to_string(&mut text)).await??;
    let (head, body) = text.split_once("\r\n\r\n").context("a response without a body")?;
    ensure!(
        head.split(' ').nth(1) == Some("200"),
        "{path}: {}",
        head.lines().next().unwrap_or_default()
    );
    Ok(body.to_owned())
}

/// The value of a metric without labels.
pub(crate) fn metric(page: &str, name: &str) -> Result<f64> {
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no metric {name}"))?.trim().parse()?)
}

/// The word after `--join` in a printed command line.
fn join_token(text: &str) -> Option<&str> {
    text.split_whitespace().skip_while(|word| *word != "--join").nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let page = "# TYPE changes counter\nchanges_more 7\nchanges 3\nother{a=\"b\"} 1\n";
        assert_eq!(metric(page, "changes").unwrap(), 3.0);
        assert!(metric(page, "change").is_err());
        assert!(metric(page, "other").is_err());
    }

    #[test]
    fn a_change_that_only_one_member_counted_is_a_change() {
        let elections = |seen: [f64; 3], term| ElectionCounts { seen: seen.to_vec(), term };
        let before = elections([0.0, 0.0, 1.0], 4);
        assert_eq!(before.since(&before), 0.0);
        assert_eq!(elections([1.0, 0.0, 1.0], 5).since(&before), 1.0);
        assert_eq!(elections([1.0, 0.0, 2.0], 6).since(&before), 2.0);
        assert_eq!(elections([3.0, 2.0, 3.0], 6).since(&before), 3.0);
    }

    #[test]
    fn the_token_is_the_word_behind_its_flag() {
        let stdout = "added n3 (1f)\n\
            start it with:\n  tenure serve --name n3 --join abc.def --data-dir DIR\n";
        assert_eq!(join_token(stdout), Some("abc.def"));
        assert_eq!(join_token("tenure serve --join"), None);
        assert_eq!(join_token("nothing"), None);
    }
}
