//! Gets a member that has lost its data back into its cluster.
//!
//! It asks all members that it knows for a new id, and `Member::handle_rejoin` decides. Until a
//! majority has agreed, nothing in the data directory changes and no port is open, so clients use
//! other members. Then the old files move into a subdirectory, and the member starts as if it had
//! been given a join token. Record files stay, because the disk may not hold them twice. The member
//! checks them against the state that it fetches.
//!
//! A server of `consul agent` also comes back in this way after it was removed.
//!
//! Cloud tools boot a replacement before they end the old machine. So an empty process waits while
//! its *namesake* runs, and then gives that time to restart.
//!
//! While it waits, it tries its own directory again every few seconds.
//!
//! After a crash at any point, the directory has no entries or no identity, so the next start asks
//! again, with another id.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tenure_certs::authority::MEMBER_NAME;
use tenure_machine::{MemberId, supported_version};
use tenure_replica::{
    DataLoss, Disk as _, FORK_ACCEPTED_FILE, IDENTITY_FILE, Join, RejoinRequest, RejoinResponse,
    is_member_file, is_spare_file, is_unused, record_file,
};
use tenure_runtime::config::{ConsulLan, DEFAULT_CLUSTER_TOKEN, PEERS_FILE, SET_ASIDE_PREFIX};
use tenure_runtime::driver::disk_fs::{FsDisk, RESERVE_FILE, replace_file};
use tenure_runtime::peers::invite::{ClientRestrictions, PeerCredentials};
use tenure_runtime::peers::join_token::JoinToken;
use tenure_runtime::{Config, StartError, advertise};
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;

use crate::startup::static_members;

const PAUSE: Duration = Duration::from_millis(250);
/// How long a new member listens for old peers, which dial every second.
const DIAL_WAIT: Duration = Duration::from_secs(2);
/// How long a member asks before it tries its own directory again.
const ROUND: Duration = Duration::from_secs(3);
/// How many rounds a member asks if its directory needs another release. They outlast an election.
const RELEASE_ROUNDS: usize = 3;
/// A member that stays connected for this long may be alive. One that has exited is missed sooner.
const NAMESAKE_AFTER: Duration = Duration::from_millis(1_500);
/// How long the seat of a live namesake must be vacant. A quick restart takes less.
const VACANCY: Duration = Duration::from_secs(10);
/// How long a process with old files waits for its namesake. It is the predecessor of that member,
/// not its replacement, and must not take the seat back at the next reboot.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(15);
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// A member does not set its files aside again within this many seconds, nor more often than
/// `SET_ASIDE_MAX` in a week. Failing hardware or a bug would otherwise fill its disk.
const AGAIN_AFTER_S: u64 = 3_600;
const SET_ASIDE_MAX: usize = 3;
const WEEK_S: u64 = 7 * 86_400;
const REMOVED_LABEL: &str = "removed-";
const COPY_LABEL: &str = "copy-";
/// Begins the line with the cluster id in the file of the peers.
const CLUSTER_LINE: &str = "cluster ";

/// The id, the name and the addresses of each other member.
pub(crate) type PeerList = Vec<(MemberId, String, Vec<String>)>;

/// Stores the id of the cluster, unless it is zero, and the addresses of the other members, which
/// the flags may lack. A damaged member cannot read them from its state.
pub(crate) fn store_peers(config: &Config, cluster: u64, peers: &PeerList) {
    let lines = peers
        .iter()
        .filter_map(|(_, name, addresses)| Some(format!("{name}={}\n", addresses.first()?)));
    let mut text: String = lines.collect();
    let cluster = Some(cluster).filter(|id| *id != 0).or_else(|| cluster_in(&read_peers(config)));
    text.extend(
        cluster.filter(|_| !peers.is_empty()).map(|id| format!("{CLUSTER_LINE}{id:016x}\n")),
    );
    if let Err(error) = replace_file(config, PEERS_FILE, text.as_bytes()) {
        tracing::warn!(
            "cannot store the addresses of the other members in the data directory: {error}"
        );
    }
}

/// Whether the data directory has belonged to a member of a cluster.
pub(crate) fn has_had_peers(config: &Config) -> bool {
    !read_peers(config).is_empty()
}

fn read_peers(config: &Config) -> String {
    String::from_utf8_lossy(&fs::read(config.data_dir.join(PEERS_FILE)).unwrap_or_default())
        .into_owned()
}

fn cluster_in(peers: &str) -> Option<u64> {
    peers.lines().find_map(|line| u64::from_str_radix(line.strip_prefix(CLUSTER_LINE)?, 16).ok())
}

/// A process that is able to ask for a rejoin.
pub(crate) struct Rejoin {
    credentials: PeerCredentials,
    request: RejoinRequest,
    /// The names of the other members, by their peer addresses.
    peers: BTreeMap<String, String>,
    /// Whether the data directory has belonged to a member with peers.
    had_peers: bool,
    /// Set for a server that returns after its removal.
    lan: Option<Arc<ConsulLan>>,
    /// When the wait is logged next. `None` before the first request.
    warn_at: Option<Instant>,
    namesake: Namesake,
}

/// What the members' responses show about another process with this member's name.
#[derive(Default)]
struct Namesake {
    connected_since: Option<Instant>,
    /// Whether it has been seen running, and so may come back.
    was_alive: bool,
    /// Since when a leader has missed it. Without a leader, it could not have come back.
    vacant_since: Option<Instant>,
}

impl Namesake {
    fn observe(&mut self, verdict: &Verdict, now: Instant) {
        let is_connected = matches!(verdict, Verdict::Connected);
        self.connected_since = is_connected.then(|| self.connected_since.unwrap_or(now));
        self.was_alive |= self.connected_since.is_some_and(|since| now >= since + NAMESAKE_AFTER);

        let is_vacant = matches!(verdict, Verdict::Vacant);
        self.vacant_since = is_vacant.then(|| self.vacant_since.unwrap_or(now));
    }

    fn may_be_restarting(&self, now: Instant) -> bool {
        self.was_alive && self.vacant_since.is_none_or(|since| now < since + VACANCY)
    }
}

/// The result of a round of requests.
enum Outcome {
    Granted(Join, ClientRestrictions),
    /// The member has never started, or it may be new and no other member knows it.
    NeverStarted,
    Pending,
}

/// The combined responses of all members to one request.
enum Verdict {
    Granted(Join, ClientRestrictions),
    Refused(String),
    Removed(String),
    NeverStarted,
    Connected,
    Vacant,
    /// `is_known` means that a member knows the name. `reasons` has a line for each address.
    Open {
        is_known: bool,
        reasons: Vec<String>,
    },
}

/// Whether a server that asks to rejoin is known to have been a member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum History {
    WasMember,
    MayBeNew,
}

impl Rejoin {
    /// Prepares the request to rejoin, and collects the addresses of the members to ask. `known`
    /// has the peers of this member's last run.
    ///
    /// Returns `None` for a member that never rejoins: it knows no other member, cannot prove that
    /// it belongs to them, or follows etcd's rules.
    pub(crate) fn of(config: &Config, known: &PeerList) -> Result<Option<Self>, StartError> {
        if config.as_etcd.is_some() {
            return Ok(None);
        }

        // The flags and the stored list describe the cluster. A join token replaces the flags.
        let mut cluster_token = config.cluster_token.clone();
        let mut listed = static_members(config)?;
        let stored = read_peers(config);
        let mut cluster = cluster_in(&stored);
        if let Some(token) = &config.join {
            let token = JoinToken::decode(token).map_err(StartError::Join)?;
            if token.name != config.name {
                return Ok(None);
            }
            let peer = if config.peer_advertise.is_some() {
                advertise::peer_address(config)?
            } else {
                token.peer
            };
            cluster_token = token.cluster_token;
            cluster = cluster.or(Some(token.cluster));
            listed = [token.others, vec![(token.member, token.name, peer)]].concat();
        }
        let own = listed.iter().find(|(_, name, _)| *name == config.name);
        let peer = own.map(|(.., address)| address.clone()).unwrap_or_default();

        // Any source may be outdated, so the other members are asked at all of their addresses.
        let lan_servers =
            config.consul_lan().map(|lan| lan.servers.borrow().clone()).unwrap_or_default();
        let from_settings = listed.iter().map(|(_, name, address)| (&**name, &**address));
        let from_last_run =
            known.iter().filter_map(|(_, name, addresses)| Some((&**name, &**addresses.first()?)));
        let from_greetings = lan_servers.iter().map(|(name, server)| (&**name, &*server.peer));
        let from_file = stored.lines().filter_map(|line| line.split_once('='));
        let all = from_settings.chain(from_last_run).chain(from_greetings).chain(from_file);
        let others = all.filter(|(name, _)| *name != config.name);
        let peers: BTreeMap<_, _> =
            others.map(|(name, address)| (address.to_owned(), name.to_owned())).collect();
        if peers.is_empty() {
            return Ok(None);
        }

        let request = RejoinRequest {
            cluster_token,
            name: config.name.clone(),
            peer,
            id: RejoinRequest::new_id(getrandom::u64().map_err(StartError::Random)?),
            cluster_version: supported_version(),
            release: tenure_runtime::build::release_and_build(),
            loss: DataLoss::Empty,
            cluster: cluster.unwrap_or(0),
            is_dry_run: false,
        };
        let credentials = PeerCredentials::of(config)?;
        if !credentials.is_secure() {
            return Ok(None);
        }
        Ok(Some(Self {
            credentials,
            request,
            peers,
            had_peers: !stored.is_empty(),
            lan: config.consul_lan().filter(|_| config.returns_after_removal()).cloned(),
            warn_at: None,
            namesake: Namesake::default(),
        }))
    }

    /// Whether the data directory has belonged to a member. If not, its files must stay.
    pub(crate) fn owns_directory(&self, config: &Config) -> bool {
        self.had_peers || config.data_dir.join(RESERVE_FILE).is_file()
    }

    /// The leader's words, if it confirms that this member was removed. Asks only `peers`, which
    /// are names by address.
    pub(crate) async fn confirm_removal(
        mut self,
        peers: BTreeMap<String, String>,
    ) -> Option<String> {
        self.peers = peers;
        self.lan = None;
        if let Verdict::Removed(reason) = self.request_all().await { Some(reason) } else { None }
    }

    /// Whether a member confirms that an operator has removed the member `id`.
    pub(crate) async fn confirm_dismissal(mut self, id: MemberId) -> bool {
        // A request with an id that was used before changes nothing.
        self.request.id = id;
        matches!(self.request_all().await, Verdict::Removed(_))
    }

    /// Rejoins if the data directory is empty although the cluster has seen this member run: puts a
    /// join token into `config`. Changes nothing if this is the member's first start.
    pub(crate) async fn run_if_wiped(mut self, config: &mut Config) -> Result<(), StartError> {
        if !is_empty(config)? {
            return Ok(());
        }

        // Check the ports first. Otherwise each failed start would use up a member id.
        crate::ports::Ports::bind(config).await?;
        if !config.cluster.is_empty() || config.join.is_some() {
            advertise::listen(advertise::resolve(&config.peer_listen)?, "--peer-listen")?;
        }

        let cause = "the data directory is empty";
        let may_be_new = !self.had_peers || config.join.is_some();
        loop {
            let outcome = self
                .ask(cause, if may_be_new { History::MayBeNew } else { History::WasMember })
                .await?;
            // The volume may have been mounted meanwhile.
            if !is_empty(config)? {
                return Ok(());
            }

            match outcome {
                Outcome::Granted(join, restrictions) => {
                    let _lock = FsDisk::open(&config.data_dir, config.fsync)?;
                    return self.accept(config, join, &restrictions);
                }
                Outcome::NeverStarted if may_be_new => return Ok(()),
                Outcome::NeverStarted => {
                    let reason =
                        "its cluster has no member with this name that has started".to_owned();
                    return Err(StartError::Rejoin { cause: cause.to_owned(), reason });
                }
                Outcome::Pending => {}
            }
        }
    }

    /// Rejoins, because the data directory is unusable for the reason `cause`: clears it, and puts
    /// a join token into `config`. Returns false, and changes nothing, if the members have not
    /// decided within a few seconds.
    pub(crate) async fn run(
        &mut self,
        config: &mut Config,
        loss: DataLoss,
        cause: &str,
    ) -> Result<bool, StartError> {
        if self.warn_at.is_none() {
            tracing::warn!("{cause}. Asking the other members to let this one rejoin");
        }

        // Unless `--cluster-token` is set, use the token of the old directory, if it is readable.
        let mut disk = FsDisk::open(&config.data_dir, config.fsync)?;
        if let Ok(Some((_, token))) = tenure_replica::owner_of(&mut disk, &config.name)
            && self.request.cluster_token == DEFAULT_CLUSTER_TOKEN
        {
            self.request.cluster_token = token;
        }

        // The members decide by the kind of loss, so report it as precisely as possible.
        let now_s = (config.clock)() / 1_000;
        self.request.loss = match loss {
            // An earlier round has learned that this member was removed.
            _ if self.request.loss == DataLoss::Removed => DataLoss::Removed,
            DataLoss::Empty | DataLoss::Removed => loss,
            // An operator has given up the entries that only this member has.
            _ if config.data_dir.join(FORK_ACCEPTED_FILE).exists() => DataLoss::Accepted,
            // The files were set aside recently or often, so rejoining has not helped.
            _ if is_repeated(&set_aside_times(&config.data_dir), now_s) => DataLoss::DamagedAgain,
            _ => loss,
        };

        let (join, restrictions) = match self.ask(cause, History::WasMember).await? {
            Outcome::Granted(join, restrictions) => (join, restrictions),
            Outcome::NeverStarted => return Err(StartError::Lost(cause.to_owned())),
            Outcome::Pending => return Ok(false),
        };

        // Store the peers first, or a crash could leave what looks like a new cluster's directory.
        let peers: Vec<_> =
            join.peers.iter().map(|(id, name, at)| (*id, name.clone(), vec![at.clone()])).collect();
        store_peers(config, join.cluster, &peers);

        // Clear the directory for the state that the cluster will send.
        let label = if self.request.loss == DataLoss::Removed {
            prune_removed_directories(&config.data_dir);
            format!("{REMOVED_LABEL}{}", (config.clock)())
        } else {
            ((config.clock)() / 1_000).to_string()
        };
        let cleared = match loss {
            DataLoss::Empty => remove_empty_log(&mut disk),
            _ => set_aside(&mut disk, &config.data_dir, label, is_replaced).map(|path| {
                tracing::warn!(
                    "the old files are in {}: delete them when you no longer need them",
                    path.display()
                );
            }),
        };
        let failed = |error| StartError::Rejoin {
            cause: cause.to_owned(),
            reason: format!("its files cannot be set aside: {error}"),
        };
        cleared.map_err(failed)?;

        self.accept(config, join, &restrictions)?;
        Ok(true)
    }

    /// Like [`Self::run`], for a directory that this release replays differently. It is intact for
    /// another release, so this gives up soon, and returns false if the members refuse.
    pub(crate) async fn run_for_release(
        mut self,
        config: &mut Config,
        cause: &str,
    ) -> Result<bool, StartError> {
        // No data is lost, so the usual warnings would mislead.
        self.warn_at = Some(Instant::now() + WARNING_INTERVAL);
        tracing::warn!(
            "{cause}. Asking the other members whether a majority of them runs this release"
        );
        for _ in 0..RELEASE_ROUNDS {
            match self.run(config, DataLoss::OtherRelease, cause).await {
                Ok(false) => {}
                Err(StartError::Rejoin { reason, .. }) => {
                    tracing::warn!("this member cannot rejoin: {reason}");
                    break;
                }
                done => return done,
            }
        }
        Ok(false)
    }

    fn accept(
        &self,
        config: &mut Config,
        join: Join,
        restrictions: &ClientRestrictions,
    ) -> Result<(), StartError> {
        restrictions.inherit(config).map_err(|error| {
            StartError::Fault(format!("cannot write to the data directory: {error}"))
        })?;
        let RejoinRequest { cluster_token, name, peer, id: member, .. } = self.request.clone();
        let cause = if self.request.loss == DataLoss::Removed {
            "had been removed"
        } else {
            "has lost its data"
        };
        tracing::warn!(
            "this member {cause}. A majority has agreed that it rejoins, with the new id {:016x}",
            member.0
        );
        let Join { cluster, secret, peers: others } = join;
        let token = JoinToken {
            cluster_token,
            member,
            name,
            peer,
            cluster,
            secret,
            others,
            tls: false,
            authority: None,
        };
        config.join = Some(token.encode());
        Ok(())
    }

    /// Repeats the request until it is decided, or for one `ROUND`.
    async fn ask(&mut self, cause: &str, history: History) -> Result<Outcome, StartError> {
        let refused = |reason| Err(StartError::Rejoin { cause: cause.to_owned(), reason });
        let end = Instant::now() + ROUND;
        self.warn_at.get_or_insert(Instant::now() + FIRST_WARNING_AFTER);

        while Instant::now() < end {
            self.request.is_dry_run = self.namesake.may_be_restarting(Instant::now());
            let verdict = self.request_all().await;
            self.namesake.observe(&verdict, Instant::now());
            let may_be_new = history == History::MayBeNew && !self.namesake.was_alive;

            let reasons = match verdict {
                Verdict::Granted(join, restrictions) => {
                    return Ok(Outcome::Granted(join, restrictions));
                }
                // A server of `consul agent` may return after a removal, so it asks for that.
                Verdict::Removed(_)
                    if self.lan.is_some() && self.request.loss != DataLoss::Removed =>
                {
                    self.request.loss = DataLoss::Removed;
                    continue;
                }
                Verdict::Refused(reason) | Verdict::Removed(reason) => return refused(reason),
                Verdict::NeverStarted => return Ok(Outcome::NeverStarted),
                // No member knows this one, so this is taken as its first start.
                Verdict::Open { is_known: false, .. } if may_be_new => {
                    return Ok(Outcome::NeverStarted);
                }
                Verdict::Open { reasons, .. } => {
                    format!(
                        "it needs a majority of the voters. {}. If that majority is gone for good, \
                         see `tenure restore --help`",
                        reasons.join("; ")
                    )
                }
                Verdict::Connected if self.request.loss != DataLoss::Empty => {
                    let reason =
                        format!("another process is connected as member `{}`", self.request.name);
                    let connected_for = self.namesake.connected_since.map(|since| since.elapsed());
                    if connected_for >= Some(PREDECESSOR_TIMEOUT) {
                        // A supervisor does not restart a process whose settings are wrong.
                        return Err(StartError::Setting(format!(
                            "{reason}: give each member its own --name"
                        )));
                    }
                    reason
                }
                Verdict::Connected => format!(
                    "another process is connected as member `{}`, and this one takes its place \
                     when it has gone. If both should run, give each member its own --name",
                    self.request.name
                ),
                Verdict::Vacant => {
                    format!("the other process named `{}` may be restarting", self.request.name)
                }
            };

            if Some(Instant::now()) >= self.warn_at {
                tracing::warn!("this member has lost its data, and waits to rejoin: {reasons}");
                self.warn_at = Some(Instant::now() + WARNING_INTERVAL);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(Outcome::Pending)
    }

    /// Sends the request to all known members at once, and combines their responses.
    async fn request_all(&mut self) -> Verdict {
        // The servers of `consul agent` may have moved, so look for them first.
        if let Some(lan) = &self.lan
            && self.had_peers
        {
            let members = crate::consul::discovery::find_members(lan, self.request.cluster).await;
            // The machine may have been given to another cluster, with its old directory.
            if members.is_empty() && self.request.loss == DataLoss::Removed {
                let reason = "It was removed, and no member with its `encrypt` key and \
                    `datacenter` responds. To use it in another cluster, empty its `data_dir`";
                return Verdict::Open { is_known: true, reasons: vec![reason.to_owned()] };
            }
            let others = members.into_iter().filter(|(name, _)| *name != self.request.name);
            self.peers.extend(others.map(|(name, server)| (server.peer, name)));
        }

        let mut responses = FuturesUnordered::new();
        let credentials = &self.credentials;
        let request = &self.request;
        for (address, name) in self.peers.clone() {
            responses.push(async move {
                (credentials.request_rejoin(&address, request).await, name, address)
            });
        }

        let mut verdict = None;
        let mut is_known = false;
        let mut untrusted = 0;
        let mut reasons = Vec::new();
        // A refusal does not end the round, because each member raises its own alarm.
        while let Some((response, name, address)) = responses.next().await {
            let mut explain = |reason: &str| reasons.push(format!("{name} at {address}: {reason}"));
            match response {
                Ok((RejoinResponse::Granted(join), restrictions)) => {
                    return Verdict::Granted(join, restrictions);
                }
                Ok((RejoinResponse::NeverStarted, _)) => return Verdict::NeverStarted,
                Ok((RejoinResponse::Refused(reason), _)) => {
                    verdict = Some(Verdict::Refused(reason))
                }
                Ok((RejoinResponse::Removed(reason), _)) => return Verdict::Removed(reason),
                Ok((RejoinResponse::Connected, _)) => {
                    verdict = verdict.or(Some(Verdict::Connected))
                }
                Ok((RejoinResponse::Vacant, _)) => return Verdict::Vacant,
                Ok((RejoinResponse::Unknown, _)) => {
                    explain("it does not know this member, or belongs to another cluster")
                }
                Ok((RejoinResponse::Wait(reason), _)) => {
                    is_known = true;
                    explain(&reason);
                }
                Ok((RejoinResponse::Redirect(leader, address), _)) => {
                    is_known = true;
                    explain(&format!("it follows {leader}"));
                    self.peers.insert(address, leader);
                }
                Err(error) => {
                    untrusted += usize::from(error.is_untrusted);
                    explain(&error.reason);
                }
            }
        }

        reasons.sort();
        // Give up if a majority has another secret. A minority may have the wrong one itself.
        let is_majority_untrusted = 2 * untrusted > self.peers.len() + 1;
        if !is_known && is_majority_untrusted {
            return Verdict::Refused(reasons.join("; "));
        }
        verdict.unwrap_or(Verdict::Open { is_known, reasons })
    }
}

/// Keeps a wiped member from founding a second cluster: fails if its old cluster still dials its
/// peer address.
///
/// This is for a member that cannot rejoin, because it has lost the cluster secret with its
/// directory. It cannot authenticate the caller, so it only listens briefly, and only before it has
/// any data.
pub(crate) async fn check_not_dialled(config: &Config) -> Result<(), StartError> {
    let is_alone = config.cluster.is_empty() && config.join.is_none() && config.as_etcd.is_none();
    // Most members with the default address never get a peer, and should start at once.
    if !is_alone || config.peer_listen == Config::default().peer_listen || !is_empty(config)? {
        return Ok(());
    }

    let Ok(address) = advertise::resolve(&config.peer_listen) else { return Ok(()) };
    // Consul's `testutil` sets a loopback port, and gives up on a server that takes two seconds.
    let is_local_consul = config.as_consul.is_some() && address.ip().is_loopback();
    if address.port() == 0 || is_local_consul {
        return Ok(());
    }
    let Ok(listener) = advertise::listen(address, "--peer-listen") else { return Ok(()) };

    // Wait for a call from a member, and ignore all others.
    let call = async {
        loop {
            let (mut stream, caller) = listener.accept().await.ok()?;
            // A TLS client names the server in its first packet.
            let mut hello = [0; 4096];
            if let Ok(Ok(bytes)) =
                tokio::time::timeout(DIAL_WAIT / 8, stream.read(&mut hello)).await
                && hello[..bytes]
                    .windows(MEMBER_NAME.len())
                    .any(|name| name == MEMBER_NAME.as_bytes())
            {
                return Some(caller.ip());
            }
        }
    };
    match tokio::time::timeout(DIAL_WAIT, call).await {
        Ok(Some(caller)) => Err(StartError::Dialled { caller }),
        _ => Ok(()),
    }
}

pub(crate) fn is_empty(config: &Config) -> Result<bool, StartError> {
    Ok(!config.data_dir.exists() || is_unused(&mut FsDisk::open(&config.data_dir, config.fsync)?))
}

/// The names in a directory, or none if it cannot be read.
pub(crate) fn file_names(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Sets aside a copy of migrated data, and makes `config` name the same member in an empty
/// directory.
pub(crate) fn set_copy_aside(config: &mut Config, reason: &str) -> Result<(), StartError> {
    let mut disk = FsDisk::open(&config.data_dir, config.fsync)?;
    if let Some((_, token)) = tenure_replica::owner_of(&mut disk, &config.name)? {
        config.cluster_token = token;
    }
    // Without this file, an empty directory is a first start again.
    let _ = fs::remove_file(config.data_dir.join(PEERS_FILE));
    let moved = set_aside(
        &mut disk,
        &config.data_dir,
        format!("{COPY_LABEL}{}", (config.clock)()),
        is_member_file,
    );
    let path = moved.map_err(|error| {
        StartError::Fault(format!("{reason}, but it cannot be set aside: {error}"))
    })?;
    tracing::warn!(
        "{reason}. All members begin with the newest copy; this one was moved to {}",
        path.display()
    );
    Ok(())
}

/// Whether this member has set a copy aside, so that another member has its data.
pub(crate) fn had_copy(data_dir: &Path) -> bool {
    set_aside_labels(data_dir).any(|label| label.starts_with(COPY_LABEL))
}

fn set_aside_labels(data_dir: &Path) -> impl Iterator<Item = String> {
    file_names(data_dir)
        .into_iter()
        .filter_map(|name| Some(name.strip_prefix(SET_ASIDE_PREFIX)?.to_owned()))
}

/// When damaged files were set aside in this data directory, in seconds since 1970.
fn set_aside_times(data_dir: &Path) -> Vec<u64> {
    set_aside_labels(data_dir).filter_map(|label| label.parse().ok()).collect()
}

fn is_repeated(earlier_s: &[u64], now_s: u64) -> bool {
    let within = |seconds| earlier_s.iter().filter(|at| at.abs_diff(now_s) < seconds).count();
    within(WEEK_S) >= SET_ASIDE_MAX || within(AGAIN_AFTER_S) > 0
}

/// Whether a file is useless to a member that rejoins.
fn is_replaced(name: &str) -> bool {
    is_member_file(name) && record_file::id_of(name).is_none()
}

/// Deletes all but the last of the directories that were set aside after a removal. Each long
/// reboot of a spare server adds one, and must not fill its disk.
fn prune_removed_directories(data_dir: &Path) {
    let labels: Vec<_> =
        set_aside_labels(data_dir).filter(|label| label.starts_with(REMOVED_LABEL)).collect();
    for label in labels.iter().rev().skip(1) {
        let _ = fs::remove_dir_all(data_dir.join(format!("{SET_ASIDE_PREFIX}{label}")));
    }
}

/// Moves the files that `moves` selects into a new subdirectory, and returns its path.
fn set_aside(
    disk: &mut FsDisk,
    data_dir: &Path,
    label: impl std::fmt::Display,
    moves: fn(&str) -> bool,
) -> io::Result<PathBuf> {
    // The subdirectory gets its final name only when it is complete.
    let partial = data_dir.join(format!("{SET_ASIDE_PREFIX}partial"));
    DirBuilder::new().recursive(true).mode(0o700).create(&partial)?;
    let sync = || {
        [&partial, data_dir].into_iter().try_for_each(|directory| File::open(directory)?.sync_all())
    };

    for name in disk.list()?.iter().filter(|name| is_spare_file(name)) {
        disk.remove(name)?;
    }

    // The identity moves first, so that the files that a crash leaves behind are never opened.
    let (identity, others): (Vec<_>, Vec<_>) =
        disk.list()?.into_iter().filter(|name| moves(name)).partition(|name| name == IDENTITY_FILE);
    for names in [identity, others] {
        for name in names {
            // An interrupted attempt may have left a file with the same name.
            let mut target = partial.join(&name);
            while target.exists() {
                target.as_mut_os_string().push(".newer");
            }
            fs::rename(data_dir.join(name), target)?;
        }
        sync()?;
    }

    let path = data_dir.join(format!("{SET_ASIDE_PREFIX}{label}"));
    fs::rename(&partial, &path)?;
    disk.sync_directory().map(|()| path)
}

/// Removes the files of a member that has never stored an entry.
fn remove_empty_log(disk: &mut FsDisk) -> io::Result<()> {
    disk.remove(IDENTITY_FILE)?;
    disk.sync_directory()?;
    disk.list()?.iter().filter(|name| is_replaced(name)).try_for_each(|name| disk.remove(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejoin_is_repeated_neither_soon_nor_often() {
        assert!(!is_repeated(&[], 10_000) && !is_repeated(&[1, 6_400], 10_000));
        assert!(is_repeated(&[6_401], 10_000) && is_repeated(&[1, 2, 3], 10_000));
        assert!(!is_repeated(&[1, 2, 3], 2 * WEEK_S));
    }

    /// Whether the process would take the seat after these verdicts, each at its second.
    fn takes_seat(verdicts: &[(u64, &Verdict)]) -> bool {
        let start = Instant::now();
        let mut now = start;
        let mut namesake = Namesake::default();
        for (second, verdict) in verdicts {
            now = start + Duration::from_secs(*second);
            namesake.observe(verdict, now);
        }
        !namesake.may_be_restarting(now)
    }

    #[test]
    fn only_a_live_namesake_gets_time_to_restart() {
        let (connected, vacant) = (&Verdict::Connected, &Verdict::Vacant);
        let no_leader = &Verdict::Open { is_known: true, reasons: Vec::new() };
        let after_a_minute =
            |later: &[_]| takes_seat(&[&[(0, connected), (60, connected)], later].concat());

        assert!(takes_seat(&[(0, connected), (1, connected)]), "that was a stale connection");
        assert!(after_a_minute(&[(61, vacant), (71, vacant)]));
        assert!(!after_a_minute(&[(61, vacant), (70, vacant)]));
        assert!(!after_a_minute(&[(61, vacant), (65, connected), (66, vacant), (75, vacant)]));
        assert!(!after_a_minute(&[(61, vacant), (62, no_leader), (600, vacant)]));
    }

    #[test]
    fn an_interrupted_move_is_completed_and_overwrites_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        fs::create_dir(path.join("set-aside-partial")).unwrap();
        for name in [
            "set-aside-partial/identity",
            "identity",
            "diverged",
            "notes.txt",
            "records-0000000000000009",
        ] {
            fs::write(path.join(name), name).unwrap();
        }
        let mut disk = FsDisk::open(path, false).unwrap();
        let old = set_aside(&mut disk, path, 7, is_replaced).unwrap();
        let kept = ["identity", "identity.newer", "diverged"]
            .map(|name| fs::read_to_string(old.join(name)).unwrap());
        assert_eq!(kept, ["set-aside-partial/identity", "identity", "diverged"]);
        assert_eq!(disk.list().unwrap(), ["notes.txt", "records-0000000000000009"]);
        assert_eq!(set_aside_times(path), [7]);
    }
}
