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
use tenure_api_consul::lan_client::{HELLO, HELLO_TIMEOUT, KNOWN_MAX};
use tenure_machine::{AccessMode, MemberId, MemberRecord, Op, Txn};
use tenure_replica::{DataLoss, Fault, RETIRED_FILE, retirement_reason};
use tenure_runtime::config::{ConsulLan, LAN_SERVERS_FILE, LanServer, SECOND_CLUSTER_FILE};
use tenure_runtime::driver::disk_fs::replace_file;
use tenure_runtime::driver::handle::View;
use tenure_runtime::tasks::quorum_loss::has_majority;
use tenure_runtime::{Config, Consistency, StartError, lock, strip_scheme};
use tokio::time::{sleep, timeout};

use crate::DriverExit;
use crate::consul::lan::{GREETING_INTERVAL, LanApi, call, resolve_seeds, trust};
use crate::rejoin::Rejoin;

/// A member greets more often after its start, so that all others soon know it.
const FAST_ROUNDS: u64 = 8;

type Servers = BTreeMap<String, LanServer>;

/// What the greetings have shown about servers outside of this cluster.
#[derive(Default)]
struct Outsiders {
    /// The addresses that have been logged.
    warned: BTreeSet<SocketAddr>,
    /// The clusters in which another server has this one's name. They never miss this one.
    unrelated_clusters: BTreeSet<u64>,
}

impl Outsiders {
    /// Notes an address, and returns whether it is new, and so deserves a warning.
    fn note_for_warning(&mut self, address: SocketAddr) -> bool {
        self.warned.len() < KNOWN_MAX && self.warned.insert(address)
    }
}

/// What follows from the reply to a greeting.
enum ReplyOutcome {
    /// It comes from a member of this cluster.
    Member,
    /// Nothing more is to be done with it.
    Handled,
    /// This server must end.
    Exit(DriverExit),
}

fn to_json((name, server): (&String, &LanServer)) -> Value {
    json!({"Name": name, "Address": server.address, "Peer": server.peer, "Expect": server.expect})
}

fn parse(server: &Value) -> Option<(String, LanServer)> {
    let text =
        |field: &str| server[field].as_str().filter(|text| text.len() <= 260).map(str::to_owned);
    let expect = server["Expect"].as_u64().map(|count| count as usize);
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
    targets.extend(lan.servers.borrow().values().map(|server| server.address));

    let greet = |address| timeout(HELLO_TIMEOUT, call(lan, address, HELLO, None, Value::Null));
    let replies = join_all(targets.into_iter().map(greet)).await.into_iter().flatten().flatten();
    replies
        .filter(|reply| cluster == 0 || reply["Cluster"] == cluster)
        .filter_map(|reply| parse(&reply))
        .collect()
}

/// Adds the sender of a greeting to the known servers, if it is new, and both the source of its
/// connection and its member record confirm what it says about itself.
fn add_confirmed_caller(lan: &ConsulLan, caller: &Value, source: IpAddr, record: &MemberRecord) {
    let Some((name, server)) = parse(caller) else { return };
    let matches_record = record.is_live() && *record.name == name && server.is_at(&record.peer);
    if server.address.ip() != source || !matches_record {
        return;
    }

    lan.servers.send_if_modified(|servers| {
        let is_new = !servers.contains_key(&name);
        if is_new {
            servers.insert(name, server);
        }
        is_new
    });
}

impl LanApi {
    fn introduction(&self) -> Value {
        let identity = &self.context.identity;
        let peer = self.context.settings.peer_urls.first();
        json!({
            "State": "member",
            "Cluster": identity.cluster(),
            "Member": identity.member(),
            "Name": self.config.name,
            "Address": self.lan.address,
            "Peer": peer.map(|url| strip_scheme(url)),
            "Expect": self.config.returns_after_removal().then_some(self.lan.expect),
            "RestoredAt": identity.restored_at(),
        })
    }

    /// Responds to another server's greeting: who this member is, whether its cluster serves, and
    /// what the cluster knows about the caller. From this, the caller learns whether it was removed
    /// or is in a second cluster. `caller` is the greeting's body, or `None` if its sender is not
    /// admitted.
    pub(crate) async fn hello(&self, source: IpAddr, caller: Option<Value>) -> Value {
        let mut reply = self.introduction();
        let is_forming = self.lan.awaited_voters.load(Ordering::Relaxed) > 0;

        // Only an admitted caller learns of the other servers, and is greeted in return.
        if let Some(caller) = &caller {
            reply["Servers"] = self.lan.servers.borrow().iter().map(to_json).collect();
            self.greet_soon(parse(caller).into_iter());
        }

        let caller = caller.unwrap_or_default();
        let lan = self.lan.clone();
        let read_flags = move |View { machine, member, .. }: &View<'_>| {
            // The caller is missed if the cluster lists it, but has no connection to it. It has a
            // namesake if such a member is connected from another address.
            let status = member.status();
            let is_caller = |record: &MemberRecord| {
                caller["Name"] == *record.name
                    || (record.is_live() && caller["Peer"] == *record.peer)
            };
            let connected = status.members.iter().find(|peer| {
                is_caller(&peer.record) && (peer.is_connected || peer.record.id == status.member)
            });
            let is_missed =
                has_majority(&status) && connected.is_none() && machine.members().any(is_caller);
            let has_namesake = connected.is_some_and(|peer| caller["Peer"] != *peer.record.peer);

            // The caller's member id only counts on the same side of a restore.
            let is_same_restore =
                caller["RestoredAt"].as_u64().unwrap_or(0) == machine.restored_at().0;
            let caller_id = caller["Member"].as_u64().filter(|_| is_same_restore);
            let record = caller_id.and_then(|id| machine.member(MemberId(id)));
            if let Some(record) = record {
                add_confirmed_caller(&lan, &caller, source, record);
            }

            // A new or restored cluster is incomplete while it waits for its voters.
            let is_complete = !is_forming && !machine.is_waiting_copy();
            [
                ("Restoring", !is_complete && machine.restored_at().0 > 0),
                ("Serving", is_complete && has_majority(&status)),
                ("Missed", is_missed),
                ("Namesake", has_namesake),
                ("Removed", record.is_some_and(|record| !record.is_live())),
            ]
        };

        if let Ok(flags) = self.context.handle.query(Consistency::Stale, read_flags).await {
            for (name, flag) in flags {
                reply[name] = flag.into();
            }
        }
        reply
    }

    fn greet_soon(&self, servers: impl Iterator<Item = (String, LanServer)>) {
        let mut mentioned = lock(&self.mentioned);
        let capacity = KNOWN_MAX.saturating_sub(mentioned.len());
        mentioned.extend(servers.map(|(_, server)| server.address).take(capacity));
    }

    /// Greets the other servers in rounds, to keep their addresses up to date. Returns only if a
    /// reply shows that this server must end: it was removed, is in a second cluster, or a restore
    /// has replaced it.
    pub(crate) async fn greet_servers(self: Arc<Self>) -> DriverExit {
        let mut outsiders = Outsiders::default();
        let mut rounds = 0;
        let mut stored = String::new();
        self.remember(&[], &mut stored).await;

        loop {
            let next_round = sleep(GREETING_INTERVAL / if rounds < FAST_ROUNDS { 8 } else { 1 });
            let seeds = resolve_seeds(&self.lan).await;
            self.trust_seeds_and_peers(&seeds).await;

            // Greet all servers that were mentioned, are known, or are seeds.
            let mut targets = std::mem::take(&mut *lock(&self.mentioned));
            targets.extend(self.lan.servers.borrow().values().map(|server| server.address));
            targets.extend(&seeds);
            targets.remove(&self.lan.address);

            // A removed server that once founded this cluster would found another if it returned
            // without its data, so it is greeted too. `For` names it, since another server may have
            // its address by now.
            let mut founders = self.removed_founders().await;
            founders
                .retain(|address, _| *address != self.lan.address && !targets.contains(address));
            targets.extend(founders.keys());
            let greet = async |address| {
                let mut greeting = self.introduction();
                greeting["For"] = json!(founders.get(&address));
                let reply =
                    timeout(HELLO_TIMEOUT, call(&self.lan, address, HELLO, None, greeting)).await;
                Some((address, reply.ok()?.ok()?))
            };

            let mut member_replies = Vec::new();
            // A silent address must not delay the reply that stops this server.
            let mut replies: FuturesUnordered<_> = targets.into_iter().map(greet).collect();
            while let Some(reply) = replies.next().await {
                let Some((address, reply)) = reply else { continue };
                match self.handle_reply(address, &reply, &seeds, &mut outsiders).await {
                    ReplyOutcome::Member => member_replies.push(reply),
                    ReplyOutcome::Handled => {}
                    ReplyOutcome::Exit(exit) => return exit,
                }
            }

            self.remember(&member_replies, &mut stored).await;
            if let Some(exit) = self.check_removal(&member_replies).await {
                return exit;
            }
            rounds += 1;
            next_round.await;
        }
    }

    /// Admits the machines of the seeds and of the other members to the LAN port.
    async fn trust_seeds_and_peers(&self, seeds: &BTreeSet<SocketAddr>) {
        let peers = self.context.handle.query(Consistency::Stale, |view| view.member.peers()).await;
        let addresses = peers.into_iter().flatten().flat_map(|(.., addresses)| addresses);
        let addresses = addresses.filter_map(|address| address.parse().ok());
        trust(&self.lan, seeds.iter().copied().chain(addresses).map(|address| address.ip()));
    }

    /// Handles the reply to a greeting, according to the cluster that its sender belongs to.
    async fn handle_reply(
        &self,
        address: SocketAddr,
        reply: &Value,
        seeds: &BTreeSet<SocketAddr>,
        outsiders: &mut Outsiders,
    ) -> ReplyOutcome {
        let identity = &self.context.identity;
        let is_seed = seeds.contains(&address);
        let is_same_restore = reply["RestoredAt"].as_u64().unwrap_or(0) == identity.restored_at();
        let their_cluster = reply["Cluster"].as_u64().unwrap_or(0);
        let our_cluster = identity.cluster();

        // A cluster with another server of this name is unrelated. If it later reports that member
        // as missing, it does not mean this server.
        if reply["Namesake"] == true && outsiders.unrelated_clusters.len() < KNOWN_MAX {
            outsiders.unrelated_clusters.insert(their_cluster);
        }

        // One of the two servers has no cluster yet.
        if their_cluster == 0 || our_cluster == 0 {
            return ReplyOutcome::Handled;
        }

        // If another cluster lists this server as an absent member, our cluster may have been
        // founded by mistake. Then this server gives way: it stops.
        if their_cluster != our_cluster {
            let is_missed =
                reply["Missed"] == true && !outsiders.unrelated_clusters.contains(&their_cluster);
            if is_missed && self.must_give_way(is_seed).await {
                return ReplyOutcome::Exit(self.give_way(&format!(
                    "has founded a second cluster, but the cluster of {address} lists it as a \
                     member"
                )));
            }
            if outsiders.note_for_warning(address) {
                tracing::error!(
                    "{address} belongs to another cluster. Choose the one to keep, and start \
                     the servers of the other with an empty `data_dir` and without `bootstrap`"
                );
            }
            return ReplyOutcome::Handled;
        }

        // The cluster is the same, but one side was restored from a backup without the other.
        if !is_same_restore {
            if let Some(exit) = self.compare_restores(address, is_seed, reply).await {
                return ReplyOutcome::Exit(exit);
            }
            if outsiders.note_for_warning(address) {
                tracing::warn!(
                    "{address} and this server are on different sides of a restore. If both keep \
                     running, stop the servers of one side, and start them with an empty `data_dir`"
                );
            }
            return ReplyOutcome::Handled;
        }

        // A reply only speaks for the address that it came from.
        if let Some((name, server)) = parse(reply)
            && server.address != address
        {
            self.greet_soon([(name, server)].into_iter());
            return ReplyOutcome::Handled;
        }
        ReplyOutcome::Member
    }

    /// Handles the reply of a server that has this cluster's id, but not the same last restore from
    /// a backup. Only the side with the newer restore may continue. Returns how this server must
    /// end, if it is on the older side and the newer one serves.
    async fn compare_restores(
        &self,
        address: SocketAddr,
        is_seed: bool,
        reply: &Value,
    ) -> Option<DriverExit> {
        let restored_at = reply["RestoredAt"].as_u64().filter(|_| reply["Serving"] == true)?;
        let handle = &self.context.handle;

        // The older side still serves. If our restored cluster accepts no writes yet, record that.
        // It only makes the cluster wait for an operator, so the sender need not be trusted.
        if restored_at < self.context.identity.restored_at() {
            let is_watching =
                handle.query(Consistency::Stale, |view| view.machine.watches_old_cluster()).await;
            if is_watching == Ok(true) {
                self.context.clone().into_member().write_detached(Txn::of(Op::OldClusterServed));
            }
            return None;
        }

        // A newer restore serves. This server retires, but only on the word of a trusted sender.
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
                !machine.members().any(|record| record.is_live() && record.name == old.name)
            };
            let address = |old: &MemberRecord| {
                Some(SocketAddr::new(old.peer.parse::<SocketAddr>().ok()?.ip(), port))
            };

            // A founder is a member that had no join token.
            let founders =
                machine.members().filter(|record| record.join == [0; 32] && is_gone(record));
            founders
                .filter_map(|founder| Some((address(founder)?, founder.name.to_string())))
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

        // A removal is committed. So if our own leader still lists this server, it leads a second
        // cluster, and this server must stop instead of rejoining.
        let id = MemberId(self.context.identity.member());
        let is_live =
            move |view: &View<'_>| view.machine.member(id).is_some_and(|record| record.is_live());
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
        // A server is confirmed if the table of members has its name at the same address.
        let read = |view: &View<'_>| {
            let live = view.machine.members().filter(|record| record.is_live());
            live.map(|record| (record.name.to_string(), record.peer.to_string()))
                .collect::<BTreeMap<_, _>>()
        };
        let Ok(members) = self.context.handle.query(Consistency::Stale, read).await else { return };
        let is_confirmed = |(name, server): &(String, LanServer)| {
            members.get(name).is_some_and(|peer| server.is_at(peer))
        };

        // Merge three sources, of which the later ones win. First come the servers that confirmed
        // members list, and then those that are already known.
        let confirmed =
            replies.iter().filter(|reply| parse(reply).as_ref().is_some_and(is_confirmed));
        let mut servers: Servers =
            confirmed.flat_map(|reply| parse_all(&reply["Servers"])).collect();
        for reply in replies {
            self.greet_soon(parse_all(&reply["Servers"]));
        }
        servers.extend(self.lan.servers.borrow().clone());

        // Last comes what each server says about itself, with the confirmed ones at the end. An
        // unconfirmed one cannot change its known `bootstrap_expect`.
        let mut direct: Vec<_> = replies.iter().filter_map(parse).collect();
        direct.sort_by_key(is_confirmed);
        for (name, server) in direct.iter_mut().filter(|entry| !is_confirmed(entry)) {
            server.expect = servers.get(name).and_then(|known| known.expect);
        }
        servers.extend(direct.iter().cloned());

        // Keep only members. Without a leader the table may be outdated, so a reply is enough.
        let has_replied = |name: &String| direct.iter().any(|(sender, _)| sender == name);
        let is_kept = |name: &String| {
            members.contains_key(name) || (!self.context.has_leader() && has_replied(name))
        };
        servers.retain(|name, _| is_kept(name));
        servers.extend(parse(&self.introduction()));

        // Publish and store the result, if it has changed.
        let text = Value::from_iter(servers.iter().map(to_json)).to_string();
        self.lan.servers.send_if_modified(|known| std::mem::replace(known, servers) != *known);
        if *stored != text {
            stored.clone_from(&text);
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
