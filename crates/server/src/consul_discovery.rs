//! How the members of a `consul agent` cluster keep track of each other's addresses.
//!
//! A member regularly greets its seeds, the servers that it remembers, and those that it has just
//! heard of. Each response lists the servers that its sender knows, so one common acquaintance is
//! enough after all addresses have changed.
//!
//! Any admitted node can respond to a greeting, so these are hints. The peer port checks who is at
//! an address, and agents only receive addresses that the table of members confirms.
//!
//! A greeting also shows a member that it is on its own:
//!
//! - It was removed, and all peers that it knew are gone. It has that confirmed, and rejoins.
//! - It is part of a second cluster: it has founded one alone although another misses it, or
//!   removed servers have started from old images and elected a leader. Both clusters would grant
//!   locks, so it stops, and keeps its files for an operator.
//! - A later restore of its own cluster serves. It retires, and keeps its files too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde_json::{Value, json};
use tenure_machine::{AccessMode, MemberId, MemberRecord, Op, Txn};
use tenure_replica::{DataLoss, Fault, RETIRED_FILE, retirement_reason};
use tenure_runtime::config::{ConsulLan, LAN_SERVERS_FILE, LanServer, SECOND_CLUSTER_FILE};
use tenure_runtime::driver::disk_fs::replace_file;
use tenure_runtime::driver::handle::View;
use tenure_runtime::tasks::quorum_loss::has_majority;
use tenure_runtime::{Config, Consistency, StartError, lock, strip_scheme};
use tokio::time::{sleep, timeout};

use crate::DriverExit;
use crate::consul_lan::{
    GREETING_INTERVAL, HELLO, HELLO_TIMEOUT, KNOWN_MAX, LanApi, call, resolve_seeds, trust,
};
use crate::rejoin::Rejoin;

/// A member greets more often after its start, so that all others soon know it.
const FAST_ROUNDS: u64 = 8;

type Servers = BTreeMap<String, LanServer>;

fn to_json((name, server): (&String, &LanServer)) -> Value {
    json!({"Name": name, "Address": server.address, "Peer": server.peer, "Expect": server.expect})
}

fn parse(server: &Value) -> Option<(String, LanServer)> {
    let text = |field: &str| server[field].as_str().filter(|it| it.len() <= 260).map(str::to_owned);
    let expect = server["Expect"].as_u64().map(|it| it as usize);
    Some((
        text("Name")?,
        LanServer { address: text("Address")?.parse().ok()?, peer: text("Peer")?, expect },
    ))
}

fn parse_all(servers: &Value) -> impl Iterator<Item = (String, LanServer)> {
    servers.as_array().into_iter().flatten().take(KNOWN_MAX).filter_map(parse)
}

/// The servers that the last run knew. Fails if that run has found that it must not serve.
pub(crate) fn load(config: &Config) -> Result<Servers, StartError> {
    if let Ok(reason) = std::fs::read_to_string(config.data_dir.join(SECOND_CLUSTER_FILE)) {
        return Err(StartError::Setting(reason));
    }
    let stored = std::fs::read(config.data_dir.join(LAN_SERVERS_FILE)).unwrap_or_default();
    Ok(parse_all(&serde_json::from_slice(&stored).unwrap_or_default()).collect())
}

/// The members of `cluster` that respond on their LAN ports, and so have this server's key and
/// datacenter.
pub(crate) async fn find_members(lan: &ConsulLan, cluster: u64) -> Servers {
    let mut targets = resolve_seeds(lan).await;
    targets.extend(lan.servers.borrow().values().map(|it| it.address));
    let greet = |address| timeout(HELLO_TIMEOUT, call(lan, address, HELLO, None, Value::Null));
    let replies = join_all(targets.into_iter().map(greet)).await.into_iter().flatten().flatten();
    replies
        .filter(|reply| cluster == 0 || reply["Cluster"] == cluster)
        .filter_map(|reply| parse(&reply))
        .collect()
}

impl LanApi {
    fn introduction(&self) -> Value {
        let (identity, peer) = (&self.context.identity, self.context.settings.peer_urls.first());
        json!({
            "State": "member", "Cluster": identity.cluster(), "Member": identity.member(), "Name": self.config.name,
            "Address": self.lan.address, "Peer": peer.map(|it| strip_scheme(it)),
            "Expect": self.config.returns_after_removal().then_some(self.lan.expect),
            "RestoredAt": identity.restored_at(),
        })
    }

    /// The response to a greeting. `caller` is its body, if its sender is admitted.
    pub(crate) async fn hello(&self, source: IpAddr, caller: Option<Value>) -> Value {
        let (mut reply, is_forming) =
            (self.introduction(), self.lan.awaited_voters.load(Ordering::Relaxed) > 0);
        if let Some(caller) = &caller {
            reply["Servers"] = self.lan.servers.borrow().iter().map(to_json).collect();
            self.greet_soon(parse(caller).into_iter());
        }
        let (caller, lan) = (caller.unwrap_or_default(), self.lan.clone());
        let read = move |View { machine, member, .. }: &View<'_>| {
            let status = member.status();
            let is_caller = |it: &MemberRecord| {
                caller["Name"] == *it.name || (it.is_live() && caller["Peer"] == *it.peer)
            };
            let present = status.members.iter().find(|it| {
                is_caller(&it.record) && (it.is_connected || it.record.id == status.member)
            });
            let is_missed =
                has_majority(&status) && present.is_none() && machine.members().any(is_caller);
            let has_namesake = present.is_some_and(|it| caller["Peer"] != *it.record.peer);
            let is_same_restore =
                caller["RestoredAt"].as_u64().unwrap_or(0) == machine.restored_at().0;
            let record = caller["Member"]
                .as_u64()
                .filter(|_| is_same_restore)
                .and_then(|id| machine.member(MemberId(id)));
            if let Some((name, server)) = parse(&caller)
                && server.address.ip() == source
                && record
                    .is_some_and(|it| it.is_live() && *it.name == name && server.is_at(&it.peer))
            {
                lan.servers.send_if_modified(|all| {
                    !all.contains_key(&name) && all.insert(name, server).is_none()
                });
            }
            let is_complete = !is_forming && !machine.is_waiting_copy();
            [
                ("Restoring", !is_complete && machine.restored_at().0 > 0),
                ("Serving", is_complete && has_majority(&status)),
                ("Missed", is_missed),
                ("Namesake", has_namesake),
                ("Removed", record.is_some_and(|it| !it.is_live())),
            ]
        };
        for (name, flag) in
            self.context.handle.query(Consistency::Stale, read).await.into_iter().flatten()
        {
            reply[name] = flag.into();
        }
        reply
    }

    fn greet_soon(&self, servers: impl Iterator<Item = (String, LanServer)>) {
        let mut mentioned = lock(&self.mentioned);
        let capacity = KNOWN_MAX.saturating_sub(mentioned.len());
        mentioned.extend(servers.map(|(_, server)| server.address).take(capacity));
    }

    /// Greets the other servers, until this one must end for the returned reason.
    pub(crate) async fn greet_servers(self: Arc<Self>) -> DriverExit {
        let (mut warned, mut rounds, mut stored) = (BTreeSet::new(), 0, String::new());
        // The clusters in which another server has this one's name. They never miss this one.
        let mut unrelated = BTreeSet::new();
        self.remember(&[], &mut stored).await;
        loop {
            let next_round = sleep(GREETING_INTERVAL / if rounds < FAST_ROUNDS { 8 } else { 1 });
            let seeds = resolve_seeds(&self.lan).await;
            let peers =
                self.context.handle.query(Consistency::Stale, |view| view.member.peers()).await;
            let peers = peers
                .into_iter()
                .flatten()
                .flat_map(|(.., addresses)| addresses)
                .filter_map(|it| it.parse().ok());
            trust(&self.lan, seeds.iter().copied().chain(peers).map(|address| address.ip()));
            let mut targets = std::mem::take(&mut *lock(&self.mentioned));
            targets.extend(
                self.lan
                    .servers
                    .borrow()
                    .values()
                    .map(|it| it.address)
                    .chain(seeds.iter().copied()),
            );
            targets.remove(&self.lan.address);
            let mut founders = self.removed_founders().await;
            founders.retain(|address, _| *address != self.lan.address && targets.insert(*address));
            let greet = async |address| {
                let mut greeting = self.introduction();
                greeting["For"] = json!(founders.get(&address));
                let reply =
                    timeout(HELLO_TIMEOUT, call(&self.lan, address, HELLO, None, greeting)).await;
                Some((address, reply.ok()?.ok()?))
            };
            let mut of_members = Vec::new();
            // A silent address must not delay the reply that stops this server.
            let mut replies: FuturesUnordered<_> = targets.into_iter().map(greet).collect();
            while let Some(reply) = replies.next().await {
                let Some((address, reply)) = reply else { continue };
                let is_same_restore = reply["RestoredAt"].as_u64().unwrap_or(0)
                    == self.context.identity.restored_at();
                let clusters =
                    [reply["Cluster"].as_u64().unwrap_or(0), self.context.identity.cluster()];
                if reply["Namesake"] == true && unrelated.len() < KNOWN_MAX {
                    unrelated.insert(clusters[0]);
                }
                if clusters.contains(&0) {
                    continue;
                } else if clusters[0] == clusters[1] && !is_same_restore {
                    if let Some(exit) =
                        self.compare_restores(address, seeds.contains(&address), &reply).await
                    {
                        return exit;
                    }
                    if warned.len() < KNOWN_MAX && warned.insert(address) {
                        tracing::warn!(
                            "{address} and this server are on different sides of a restore. If \
                             both keep running, stop the servers of one side, and start them with \
                             an empty `data_dir`"
                        );
                    }
                } else if clusters[0] == clusters[1] {
                    // A reply only speaks for the address that it came from.
                    match parse(&reply).filter(|(_, server)| server.address != address) {
                        Some(elsewhere) => self.greet_soon([elsewhere].into_iter()),
                        None => of_members.push(reply),
                    }
                } else if reply["Missed"] == true
                    && !unrelated.contains(&clusters[0])
                    && self.must_give_way(seeds.contains(&address)).await
                {
                    return self.give_way(&format!(
                        "has founded a second cluster, but the cluster of {address} lists it as a \
                         member"
                    ));
                } else if warned.len() < KNOWN_MAX && warned.insert(address) {
                    tracing::error!(
                        "{address} belongs to another cluster. Choose the one to keep, and start \
                         the servers of the other with an empty `data_dir` and without `bootstrap`"
                    );
                }
            }
            self.remember(&of_members, &mut stored).await;
            if let Some(exit) = self.check_removal(&of_members).await {
                return exit;
            }
            rounds += 1;
            next_round.await;
        }
    }

    /// Handles the reply of a server on the other side of a restore. Returns how this server must
    /// end, if that side has replaced its own.
    async fn compare_restores(
        &self,
        address: SocketAddr,
        is_seed: bool,
        reply: &Value,
    ) -> Option<DriverExit> {
        let restored_at = reply["RestoredAt"].as_u64().filter(|_| reply["Serving"] == true)?;
        let handle = &self.context.handle;

        // This only makes a waiting copy ask an operator, so it needs no proof.
        if restored_at < self.context.identity.restored_at() {
            if handle.query(Consistency::Stale, |view| view.machine.watches_old_cluster()).await
                == Ok(true)
            {
                self.context.clone().into_member().write_detached(Txn::of(Op::OldClusterServed));
            }
            return None;
        }

        if self.lan.tls.is_none() || !(is_seed || self.may_retire_servers(address).await) {
            return None;
        }
        let (name, _) = parse(reply)?;
        let reason = retirement_reason(&name.escape_default().to_string(), restored_at);
        // Without the file, the next start is retired in the same way.
        let _ = replace_file(&self.config, RETIRED_FILE, reason.as_bytes());
        Some(DriverExit::Fault(Fault::Retired { reason }.to_string()))
    }

    /// Whether to believe a node that has the key, but is not a seed. Every agent has that key, so
    /// with access control, the node must be at the address of a server.
    async fn may_retire_servers(&self, address: SocketAddr) -> bool {
        let is_lan_port = address.port() == self.lan.address.port()
            || self.lan.servers.borrow().values().any(|server| server.address == address);
        let is_believed = move |View { machine, .. }: &View<'_>| {
            let is_there = |member: &MemberRecord| {
                member.peer.parse().is_ok_and(|peer: SocketAddr| peer.ip() == address.ip())
            };
            machine.access_mode() != AccessMode::On
                || (is_lan_port && machine.members().any(is_there))
        };
        self.context.handle.query(Consistency::Stale, is_believed).await == Ok(true)
    }

    /// The removed servers that may have founded this cluster, by their likely LAN address. One
    /// that returns without its data founds another, unless it is greeted.
    async fn removed_founders(&self) -> BTreeMap<SocketAddr, String> {
        let port = self.lan.address.port();
        let read = move |View { machine, .. }: &View<'_>| {
            let is_gone = |old: &MemberRecord| {
                !machine.members().any(|it| it.is_live() && it.name == old.name)
            };
            let address = |old: &MemberRecord| {
                Some(SocketAddr::new(old.peer.parse::<SocketAddr>().ok()?.ip(), port))
            };
            let founders = machine.members().filter(|it| it.join == [0; 32] && is_gone(it));
            founders
                .filter_map(|it| Some((address(it)?, it.name.to_string())))
                .take(KNOWN_MAX)
                .collect()
        };
        self.context.handle.query(Consistency::Stale, read).await.unwrap_or_default()
    }

    /// How this server must end, if `replies` say that it was removed, and their leader confirms
    /// it.
    async fn check_removal(&self, replies: &[Value]) -> Option<DriverExit> {
        let witnesses: Servers =
            replies.iter().filter(|reply| reply["Removed"] == true).filter_map(parse).collect();
        let other = witnesses.values().next()?.address;
        let peers =
            witnesses.iter().map(|(name, server)| (server.peer.clone(), name.clone())).collect();
        let reason = Rejoin::of(&self.config, &Vec::new()).ok()??.confirm_removal(peers).await?;
        // A removal is committed, so only the leader of a second cluster can be unaware of it.
        let id = MemberId(self.context.identity.member());
        let is_live = move |view: &View<'_>| view.machine.member(id).is_some_and(|it| it.is_live());
        let read =
            timeout(HELLO_TIMEOUT, self.context.handle.query(Consistency::Linearizable, is_live));
        if self.context.has_leader() && read.await == Ok(Ok(true)) {
            return Some(self.give_way(&format!(
                "was removed from the cluster of {other}, and has formed a second cluster with \
                 other removed servers"
            )));
        }
        Some(DriverExit::Lost { loss: DataLoss::Removed, reason })
    }

    /// Updates and stores the known servers, from the replies of this cluster's members. `stored`
    /// has the last contents of the file.
    async fn remember(&self, replies: &[Value], stored: &mut String) {
        let read = |view: &View<'_>| {
            let live = view.machine.members().filter(|it| it.is_live());
            live.map(|it| (it.name.to_string(), it.peer.to_string())).collect::<BTreeMap<_, _>>()
        };
        let Ok(members) = self.context.handle.query(Consistency::Stale, read).await else { return };
        let is_confirmed = |(name, server): &(String, LanServer)| {
            members.get(name).is_some_and(|peer| server.is_at(peer))
        };
        let confirmed =
            replies.iter().filter(|reply| parse(reply).as_ref().is_some_and(is_confirmed));
        let mut servers: Servers =
            confirmed.flat_map(|reply| parse_all(&reply["Servers"])).collect();
        replies.iter().for_each(|reply| self.greet_soon(parse_all(&reply["Servers"])));
        // Later entries win: what a server says about itself, above all if the table agrees.
        servers.extend(self.lan.servers.borrow().clone());
        let mut direct: Vec<_> = replies.iter().filter_map(parse).collect();
        direct.sort_by_key(is_confirmed);
        for (name, server) in direct.iter_mut().filter(|it| !is_confirmed(it)) {
            server.expect = servers.get(name).and_then(|it| it.expect);
        }
        // Without a leader, this member's table may be outdated.
        let is_kept = |name: &String| {
            members.contains_key(name)
                || (!self.context.has_leader() && direct.iter().any(|it| it.0 == *name))
        };
        servers.extend(direct.iter().cloned());
        servers.retain(|name, _| is_kept(name));
        servers.extend(parse(&self.introduction()));
        let text = Value::from_iter(servers.iter().map(to_json)).to_string();
        self.lan.servers.send_if_modified(|known| std::mem::replace(known, servers) != *known);
        if std::mem::replace(stored, text.clone()) != text {
            let config = self.config.clone();
            let writing = tokio::task::spawn_blocking(move || {
                replace_file(&config, LAN_SERVERS_FILE, text.as_bytes())
            });
            if let Ok(Err(error)) = writing.await {
                tracing::warn!("cannot store the addresses of the other servers: {error}");
            }
        }
    }

    /// Whether to believe a node that misses this server in another cluster. With access control,
    /// the key alone does not entitle a node to stop a server.
    async fn must_give_way(&self, is_seed: bool) -> bool {
        let is_lone = move |View { machine, .. }: &View<'_>| {
            machine.members().count() == 1 && (is_seed || machine.access_mode() != AccessMode::On)
        };
        self.lan.tls.is_some()
            && self.context.handle.query(Consistency::Stale, is_lone).await == Ok(true)
    }

    fn give_way(&self, cause: &str) -> DriverExit {
        let reason = format!(
            "this server {cause}. To rejoin the first one, move its files aside, and start it with \
             an empty `data_dir`. To keep both, give it another `encrypt` key, and delete {}",
            self.config.data_dir.join(SECOND_CLUSTER_FILE).display()
        );
        // Without the file, the next start ends in the same way, but serves until then.
        let _ = replace_file(&self.config, SECOND_CLUSTER_FILE, reason.as_bytes());
        DriverExit::Fault(reason)
    }
}
