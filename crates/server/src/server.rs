//! A running member: how it starts and stops.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use tenure_api_consul::ConsulApi;
use tenure_http::server::HttpServer;
use tenure_http::transcode::problem;
use tenure_machine::{MemberId, Memory, Remover};
use tenure_replica::{CALLED_FILE, DataLoss, Member, OpenError, Status};
use tenure_runtime::audit::Audit;
use tenure_runtime::auth::Logins;
use tenure_runtime::backup::RestoredCopy;
use tenure_runtime::call::{Encoding, RequestMetadata, Router, UnaryResponse};
use tenure_runtime::config::{Config, HttpConfig, LanServer, MESSAGE_OVERHEAD_BYTES};
use tenure_runtime::context::{Context, propose_limits, settings};
use tenure_runtime::driver::crash_loop::CrashLoopGuard;
use tenure_runtime::driver::disk_fs::FsDisk;
use tenure_runtime::driver::event_loop::{Driver, DriverExit, PeerTransport};
use tenure_runtime::driver::handle::{RequestError, View};
use tenure_runtime::limits::memory_budget::ConnectionBudget;
use tenure_runtime::listener::ListenerTls;
use tenure_runtime::peers::invite::{inherit_restrictions, inherit_restrictions_of_list};
use tenure_runtime::peers::trust::{PeerSecurity, TrustSource};
use tenure_runtime::peers::{PeerLimits, Peers};
use tenure_runtime::record_store;
use tenure_runtime::tasks::{checks, missing_peers, quorum_loss, schedules};
use tenure_runtime::{Consistency, StartError, advertise, clock};
use tenure_wire::tenure::v1;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;

use crate::health::{MemberHealth, watch_files};
use crate::ports::{self, Ports};
use crate::rejoin::{PeerList, Rejoin, file_names, had_copy, set_copy_aside, store_peers};
use crate::startup::{check, max_client_connections, member_config, peer_listen_address};
use crate::{as_etcd, consul, founding};

/// The delay before retrying a failed proposal of the transaction limits.
const PROPOSE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a start waits for a single member to serve, if another cluster may prevent that.
const CALLED_TIMEOUT: Duration = Duration::from_secs(5);
/// How often `ready` checks the member.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running member.
pub struct Server {
    config: Config,
    address: SocketAddr,
    pub(crate) driver: Arc<Driver>,
    peers: Arc<OnceLock<Peers>>,
    /// The members that the driver wants to connect to.
    wanted: tokio::sync::watch::Receiver<PeerList>,
    /// Set if other servers have shown that this member must not continue.
    exit: tokio::sync::watch::Sender<Option<DriverExit>>,
    /// Whether the data directory already had this member's removal at the start.
    was_removed: bool,
    consul: Arc<ConsulApi>,
    /// Background tasks.
    tasks: Vec<JoinHandle<()>>,
    stop_listeners: Mutex<Option<oneshot::Sender<()>>>,
    listeners: Mutex<Option<JoinHandle<io::Result<()>>>>,
    audit: Option<Arc<Audit>>,
    services: HttpServer,
}

impl Server {
    /// Starts a member, and waits until it can serve requests. Needs a tokio runtime. A member that
    /// has lost its data first waits for a majority that lets it rejoin.
    ///
    /// This is not an `async fn`, because every crate that awaits one compiles its code: the
    /// command line and each test would compile the whole server again.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::launch_or_rejoin(config))
    }

    /// Like [`Self::start`], for a directory that may have been used before. If it is empty, this
    /// may take two seconds longer, and fails if an old cluster still dials this member. A server
    /// of `consul agent` first waits for the servers that it needs.
    pub fn start_unless_dialled(
        mut config: Config,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            consul::lan::keep_name(&mut config)?;
            let lan = config.consul_lan().cloned();
            if let Some(lan) = &lan {
                lan.servers.send_replace(consul::discovery::load(&config)?);
            }
            if let Some(lan) = lan.filter(|_| config.cluster.is_empty() && config.join.is_none()) {
                consul::lan::find_cluster(&mut config, lan).await?;
            } else if matches!(TrustSource::of(&config)?, TrustSource::Nothing) {
                crate::rejoin::check_not_dialled(&config).await?;
            }
            Self::start(config).await
        })
    }

    /// Replaces a member that has ended with [`DriverExit::Lost`] by a new one with the same
    /// settings, once a majority has agreed. Fails if a person is needed.
    pub fn rejoin(
        self,
        mut config: Config,
        loss: DataLoss,
        cause: String,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            // The member may have taken its name from its directory or its cluster.
            config.name.clone_from(&self.config.name);
            let known = self.wanted.borrow().clone();
            let Some(mut rejoin) = Rejoin::of(&config, &known)? else {
                return Err(StartError::Lost(cause));
            };
            // Disconnect first, so that the others elect a leader at once.
            if let Some(peers) = self.peers.get() {
                peers.stop().await;
            }
            self.stop().await;
            drop(self);
            // The same files must not run again: two refused directories would elect a leader.
            let refused = file_names(&config.data_dir);
            while !rejoin.run(&mut config, loss, &cause).await? {
                if file_names(&config.data_dir) != refused {
                    return Self::launch_or_rejoin(config).await;
                }
            }
            Self::launch(config).await
        })
    }

    /// Starts a member that has ended with [`DriverExit::Superseded`] again, without its copy.
    pub fn restart_empty(
        self,
        mut config: Config,
        reason: String,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            self.stop().await;
            // The tasks own some of the ports.
            futures_util::future::join_all(self.tasks).await;
            set_copy_aside(&mut config, &reason)?;
            config.as_etcd.iter_mut().for_each(|etcd| etcd.is_added = false);
            Self::launch(config).await
        })
    }

    /// Starts the member. If its data is lost or damaged, it first rejoins its cluster.
    async fn launch_or_rejoin(mut config: Config) -> Result<Self, StartError> {
        check(&config, TrustSource::of(&config)?.is_secure())?;
        ports::check(&config)?;

        let mut waiting = None;
        // Each round tries the directory again: the fault may have passed, or been repaired.
        loop {
            if let Some(rejoin) = Rejoin::of(&config, &Vec::new())? {
                rejoin.run_if_wiped(&mut config).await?;
            }

            let (loss, error) = match Self::launch(config.clone()).await {
                Err(StartError::Member(error)) if error.is_data_loss() => {
                    (DataLoss::Damaged, error.into())
                }
                Err(error @ StartError::JoinInterrupted) => (DataLoss::Empty, error),
                // This release applies the log differently, so it needs the others' state.
                Err(StartError::Member(error @ OpenError::OtherResult { .. })) => {
                    let Some(rejoin) = Rejoin::of(&config, &Vec::new())? else {
                        return Err(error.into());
                    };
                    let is_granted =
                        rejoin.run_for_release(&mut config, &error.to_string()).await?;
                    return if is_granted { Self::launch(config).await } else { Err(error.into()) };
                }
                started => return started,
            };

            // The data is unusable. All rounds share one request to rejoin. Files are only replaced
            // if the directory is known to have been a member's.
            if waiting.is_none() {
                waiting = Rejoin::of(&config, &Vec::new())?
                    .filter(|rejoin| loss == DataLoss::Empty || rejoin.owns_directory(&config));
            }
            let Some(rejoin) = &mut waiting else { return Err(error) };
            if rejoin.run(&mut config, loss, &error.to_string()).await? {
                return Self::launch(config).await;
            }
        }
    }

    /// Starts the member from its data directory as it is.
    async fn launch(mut config: Config) -> Result<Self, StartError> {
        // Take the ports and the directory before anything runs.
        let trust = TrustSource::of(&config)?;
        let audit = open_audit(&config)?;
        let mut ports = Ports::bind(&config).await?;
        let address = ports.address();
        let port_numbers = ports.numbers(&config)?;
        let OpenMember { member, disk, crash_loop, own_peer, peer_listener, trust, is_alone } =
            OpenMember::open(&mut config, trust, &ports).await?;

        // Prepare the settings and certificates that all APIs share.
        let own_id = member.status().member;
        let is_secure = !matches!(trust, PeerSecurity::Plain);
        let was_removed = member.machine().member(own_id).is_some_and(|record| !record.is_live());
        let logins = Logins::new(&config, address).map_err(StartError::Logins)?;
        let settings = Arc::new(settings(
            &config,
            address,
            &own_peer,
            is_secure,
            crash_loop,
            logins,
            audit.clone(),
        ));
        if let PeerSecurity::Tls(tls) = &trust {
            settings.peer_tls.get_or_init(|| tls.clone());
        }
        let was_empty = member.is_empty();
        if was_empty {
            inherit_restrictions(&config).await;
        }
        let is_joining = matches!(trust, PeerSecurity::Join(_));
        ports.load_tls(&config, &own_peer, &settings, is_joining)?;

        // An empty member with a backup location founds no cluster until it has looked for a
        // backup.
        let checks_backup = member.is_empty() && founding::first_obstacle(&config).is_some();

        // Hand the member to its driver, which publishes the peers to connect to in `wanted`.
        let (ready, is_ready) = oneshot::channel();
        let peers = Arc::new(OnceLock::new());
        let (peer_list, wanted) = tokio::sync::watch::channel(Vec::new());
        let transport =
            PeerTransport { peers: peers.clone(), peer_rtt: Arc::default(), wanted: peer_list };
        let driver = Arc::new(
            Driver::start(member, disk, config.clock, transport, ready)
                .map_err(StartError::Thread)?,
        );
        let context = Context {
            peers: peers.clone(),
            handle: driver.handle.clone(),
            settings,
            peer: None,
            budget: ConnectionBudget::unlimited(),
        };

        // Start the background tasks. They act as the member itself, while the APIs authenticate
        // each caller separately.
        let internal = context.clone().into_member();
        let has_peer_port = peer_listener.is_some();
        let connecting = tokio::spawn(maintain_peers(
            config.clone(),
            own_id,
            peer_listener,
            trust,
            wanted.clone(),
            internal.clone(),
        ));

        // A single member with an open peer port may be dialled by a cluster that it once belonged
        // to.
        let may_be_called = is_alone && has_peer_port;
        let waits_until_ready = is_alone && !checks_backup;
        let mut tasks = start_tasks(
            &config,
            &internal,
            &driver,
            is_ready,
            waits_until_ready,
            may_be_called,
            port_numbers,
        )
        .await?;
        tasks.push(connecting);
        if checks_backup {
            tasks.push(tokio::spawn(founding::watch_backup(config.clone(), driver.handle.clone())));
        }

        if let Some(tls) = ports.client_tls().filter(|_| was_empty && config.join.is_none()) {
            let inherit = inherit_restrictions_of_list(config.clone(), move || tls.reload());
            tasks.push(tokio::spawn(inherit));
        }

        // Begin to serve clients.
        let services =
            http_server(&config, &own_peer, ports.client_tls(), &context, audit.as_ref());
        let (stop_listeners, stopped) = oneshot::channel::<()>();
        let exit = tokio::sync::watch::Sender::new(None);
        let (listeners, consul) =
            ports.serve(&config, &context, &services, &mut tasks, stopped.map(drop).boxed(), &exit);

        Ok(Self {
            config,
            was_removed,
            consul,
            address,
            driver,
            peers,
            wanted,
            exit,
            tasks,
            stop_listeners: Mutex::new(Some(stop_listeners)),
            listeners: Mutex::new(Some(listeners)),
            audit,
            services,
        })
    }

    /// The address of the client port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a function that makes unary calls of the native API without a connection, on the
    /// task that awaits them. It takes the path of a method and the encoded request. The calls are
    /// anonymous.
    pub fn in_process(
        &self,
    ) -> impl Fn(&str, Bytes) -> BoxFuture<'static, Result<Bytes, v1::Error>> + Send + Sync + use<>
    {
        let services = self.services.clone();
        let call = RequestMetadata::local(Encoding::Grpc);
        move |path, message| {
            let response = services.unary(path, call.clone(), message);
            response
                .map_ok(UnaryResponse::into_bytes)
                .map_err(|status| problem::error_of(&status).into_owned())
                .boxed()
        }
    }

    /// Lets the time of a single member jump, so that leases and delays end. Sessions do not.
    pub async fn skip_time(&self, time: Duration) -> Result<(), RequestError> {
        self.driver.handle.skip_time(time).await
    }

    /// Waits until this member has joined, follows a leader, and uses the same cluster version as
    /// all others. Unlike `/readyz`, this does not wait for its vote.
    pub async fn ready(&self) {
        let settled = |view: &View<'_>| {
            !view.machine.awaits_cluster_version(MemberId(view.identity.member()))
        };
        while !matches!(
            self.driver.handle.query(Consistency::Linearizable, settled).await,
            Ok(true)
        ) {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// The newest revision that this member knows of.
    pub async fn revision(&self) -> u64 {
        self.driver
            .handle
            .query(Consistency::Stale, |view| view.machine.revision().0)
            .await
            .unwrap_or(0)
    }

    /// The id of this member's cluster, or `None` if it has none yet.
    pub async fn cluster(&self) -> Option<u64> {
        let cluster = self.driver.handle.query(Consistency::Stale, |view| view.machine.cluster());
        cluster.await.ok().filter(|cluster| *cluster != 0)
    }

    /// The accounted memory of this member's state, or `None` if the member does not respond.
    pub async fn memory(&self) -> Option<Memory> {
        self.driver.handle.query(Consistency::Stale, |view| view.machine.memory()).await.ok()
    }

    /// Returns when the member cannot continue. The caller must then replace it, or exit.
    pub async fn wait(&self) -> DriverExit {
        let mut exit = self.exit.subscribe();
        let ended = tokio::select! {
            ended = self.driver.ended() => ended,
            Ok(Some(ended)) = exit.wait_for(Option::is_some).map_ok(|exit| exit.clone()) => ended,
        };

        if !self.config.returns_after_removal() {
            return match ended {
                DriverExit::Removed { reason, .. }
                | DriverExit::Lost { loss: DataLoss::Removed, reason } => DriverExit::Fault(reason),
                ended => ended,
            };
        }
        if self.is_dismissed(&ended).await {
            tracing::info!(
                "an operator has removed this server. If it is started again, it rejoins"
            );
            return DriverExit::Stopped;
        }
        match ended {
            DriverExit::Removed { .. } | DriverExit::Lost { .. } if self.consul.is_leaving() => {
                DriverExit::Stopped
            }
            DriverExit::Removed { reason, .. } => {
                DriverExit::Lost { loss: DataLoss::Removed, reason }
            }
            ended => ended,
        }
    }

    /// Whether an operator has removed this server while this process was part of the cluster.
    async fn is_dismissed(&self, ended: &DriverExit) -> bool {
        let identity = &self.driver.handle.identity;
        if self.was_removed || identity.contact().is_never() {
            return false;
        }

        match ended {
            DriverExit::Removed { by, .. } => *by == Remover::Operator,
            // A server that was cut off has missed that entry.
            DriverExit::Lost { .. } => {
                let known = self.wanted.borrow().clone();
                let Ok(Some(rejoin)) = Rejoin::of(&self.config, &known) else { return false };
                rejoin.confirm_dismissal(MemberId(identity.member())).await
            }
            _ => false,
        }
    }

    /// Lets a server of `consul agent` give up its vote, if the others can do without it. Call this
    /// before [`Self::stop`]. It takes at most 11 s.
    pub fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.consul.leave_on_signal())
    }

    /// Lets calls finish, then closes the data directory. Calling it again is harmless.
    pub async fn stop(&self) {
        // Save the state first, because a lone member must keep serving while it writes.
        self.driver.save_state().await;
        // Transfer leadership before the ports close, so that the next requests find a leader.
        self.driver.begin_stop().await;

        // Close the ports, and wait for the open calls. Streams would never end by themselves.
        if let Some(stop) = self.stop_listeners.lock().await.take() {
            let _ = stop.send(());
        }
        self.driver.handle.end_streams();
        if let Some(listeners) = self.listeners.lock().await.take() {
            match listeners.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "the listener ended with an error"),
                Err(error) => tracing::warn!(%error, "the listener ended with an error"),
            }
        }

        if let DriverExit::Fault(reason) = self.driver.stop().await {
            tracing::error!(reason, "the member had already stopped");
        }
        if let Some(audit) = &self.audit {
            audit.finish().await;
        }

        self.tasks.iter().for_each(JoinHandle::abort);
        if let Some(peers) = self.peers.get() {
            peers.stop().await;
        }
    }
}

/// A member that has read its data directory, and does not run yet.
struct OpenMember {
    member: Member<FsDisk>,
    disk: FsDisk,
    crash_loop: Arc<CrashLoopGuard>,
    /// The address that is advertised to peers.
    own_peer: String,
    /// `None` while the member expects no peers.
    peer_listener: Option<Vec<TcpListener>>,
    trust: PeerSecurity,
    is_alone: bool,
}

impl OpenMember {
    /// Opens the data directory, and the peer port if it is needed. Fails if the directory does not
    /// fit the settings.
    async fn open(
        config: &mut Config,
        trust: TrustSource,
        ports: &Ports,
    ) -> Result<Self, StartError> {
        let is_secure = trust.is_secure();
        let mut disk = FsDisk::open(&config.data_dir, config.fsync)?;
        as_etcd::resolve_identity(config, &mut disk).await?;
        let is_new = tenure_replica::owner_of(&mut disk, &config.name)?.is_none();
        let crash_loop = CrashLoopGuard::open(&disk, &config.data_dir)?;

        // Derive the replica's settings. A member that has set its restored or migrated data aside
        // for another member's must not found a cluster without that member.
        let mut member_config =
            member_config(config, &mut disk, ports.address(), ports.numbers(config)?)?;
        member_config.had_copy = had_copy(&config.data_dir);
        member_config.bootstrap_with_majority &= !member_config.had_copy;
        member_config.apply_observer = crash_loop.clone();
        let is_moving_to_tls = trust.is_migrating(config, is_new);
        member_config.peers_authenticated = is_secure && !is_moving_to_tls;

        let own_peer = member_config.peers.iter().find(|(id, ..)| *id == member_config.member);
        let own_peer = own_peer.map_or_else(String::new, |(.., address)| address.clone());
        let own_id = member_config.member;
        let has_token = member_config.join.is_some();

        let mut peer_listener = None;
        if member_config.peers.len() > 1 || has_token {
            peer_listener = Some(listen_for_peers(config, is_secure)?);
        } else if may_have_had_peers(config, &trust, is_new) {
            // This may be a wiped member whose cluster still dials it. But a single member does not
            // need the port, so another process may have it.
            peer_listener = listen_for_peers(config, is_secure).ok();
            member_config.listens_alone |= peer_listener.is_some();
        }

        let opened = disk.clone();
        // Reading a directory may take seconds, and must not block the runtime.
        let opening =
            tokio::task::spawn_blocking(move || Member::open(opened, member_config, clock::now()));
        let member = opening.await.map_err(|error| StartError::Fault(error.to_string()))??;

        check_opened_data(config, &member, has_token)?;

        RestoredCopy::forget(&config.data_dir)?;
        disk.make_private();
        if peer_listener.is_none() && is_secure && member.machine().restored_at().0 > 0 {
            // Members of the old cluster learn here that it has been replaced.
            peer_listener = listen_for_peers(config, is_secure).ok();
        }

        crash_loop.enable_recording(&disk);
        let status = member.status();
        log_start(config, &status, is_new);
        let is_alone = status.voters.len() == 1 && status.members.len() <= 1;

        // A ZooKeeper configuration with several servers does not fit data that has always run
        // alone. Records of removed members would show that an operator has shrunk the ensemble on
        // purpose.
        let names_ensemble = config.as_zookeeper.is_some() && config.cluster.len() > 1;
        if names_ensemble && is_alone && member.machine().members().count() <= 1 {
            return Err(StartError::Setting(format!(
                "the file names an ensemble, but {} has run alone, and the others may have too. \
                 Migrate again into an empty directory. Or remove the other servers from the file, \
                 and add them with `tenure member add`",
                config.data_dir.display()
            )));
        }

        // Empty, restored or migrated data lacks a secret too, but has never had plain-text peers.
        let had_plain_peers =
            is_moving_to_tls && !member.is_empty() && member.copy_revision().is_none();
        let trust = trust.resolve(config, own_id, is_alone, had_plain_peers)?;
        Ok(Self { member, disk, crash_loop, own_peer, peer_listener, trust, is_alone })
    }
}

/// Fails if a member that is not part of a cluster yet lacks the settings to become so.
fn check_opened_data(
    config: &Config,
    member: &Member<FsDisk>,
    has_token: bool,
) -> Result<(), StartError> {
    // A join that has not received any state cannot continue without its token.
    let is_joining = member.is_empty() && member.status().voters.is_empty();
    if is_joining && !has_token && config.as_etcd.is_none() {
        return Err(StartError::JoinInterrupted);
    }

    // Migrated or restored data has no log and no members before its first start.
    let is_unused_copy = member.machine().cluster() != 0
        && member.status().snapshot_index == member.status().last_index
        && member.machine().members().next().is_none();
    if is_unused_copy {
        as_etcd::check_list_for_copy(config)?;
    }
    Ok(())
}

/// Starts the member's background tasks.
///
/// With `waits_until_ready`, which is for a single member, it first waits until the member serves.
/// `may_be_called` limits that wait: a cluster may dial this member as one of its own, and then it
/// refuses to serve alone.
async fn start_tasks(
    config: &Config,
    internal: &Context,
    driver: &Driver,
    mut is_ready: oneshot::Receiver<()>,
    waits_until_ready: bool,
    may_be_called: bool,
    ports: Vec<u16>,
) -> Result<Vec<JoinHandle<()>>, StartError> {
    let mut tasks = Vec::new();
    let serves = waits_until_ready
        && tokio::select! {
            Ok(()) = &mut is_ready => true,
            () = tokio::time::sleep(CALLED_TIMEOUT), if may_be_called => false,
            ending = driver.ended() => return match ending {
                // That cluster has shown that this member lost its data. The start succeeds, so
                // that the owner of the server finds it ended, and lets it rejoin.
                DriverExit::Lost { .. } if may_be_called => Ok(tasks),
                _ => Err(StartError::Fault(ending.to_string())),
            },
        };

    // The configured transaction limits go into the log as soon as the member is ready.
    if serves {
        if let Err(failure) = propose_limits(internal, config).await {
            tracing::warn!(?failure, "could not set the transaction limits");
        }
    } else {
        // A member of a multi-member cluster starts at once, and becomes ready later.
        let context = internal.clone();
        let config = config.clone();
        tasks.push(tokio::spawn(async move {
            if is_ready.await.is_err() {
                return;
            }
            // Retry until the proposal succeeds, because the cluster may have no leader yet.
            while let Err(failure) = propose_limits(&context, &config).await {
                tracing::debug!(?failure, "could not set the transaction limits; trying again");
                tokio::time::sleep(PROPOSE_RETRY_INTERVAL).await;
            }
        }));
    }

    tasks.push(tokio::spawn(missing_peers::watch(internal.handle.clone(), internal.peers.clone())));
    tasks.push(tokio::spawn(checks::run(internal.clone(), ports, config.active_checks)));
    let store = record_store::start(
        internal.handle.clone(),
        config.record_store.clone(),
        config.record_store_window,
    );
    tasks.push(tokio::spawn(store));
    tasks.push(tokio::spawn(schedules::run(internal.clone())));
    tasks.push(tokio::spawn(tenure_runtime::tasks::load::record(internal.clone())));
    tasks.push(tokio::spawn(quorum_loss::watch_leader(internal.clone())));
    tasks.push(tokio::spawn(watch_files(internal.clone(), config.clone())));
    Ok(tasks)
}

/// Opens the audit log, if there is one, and starts its thread.
fn open_audit(config: &Config) -> Result<Option<Arc<Audit>>, StartError> {
    let Some((audit, write_lines)) = Audit::open(config).map_err(StartError::Unavailable)? else {
        return Ok(None);
    };
    let thread = std::thread::Builder::new().name("audit".to_owned());
    thread.spawn(write_lines).map_err(StartError::Thread)?;
    Ok(Some(audit))
}

fn log_start(config: &Config, status: &Status, is_new: bool) {
    let directory =
        std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let mebibytes = (status.log_file_bytes + status.snapshot_bytes + status.record_file_bytes)
        as f64
        / f64::from(1 << 20);
    let state =
        if is_new { "which is new".to_owned() } else { format!("which has {mebibytes:.1} MiB") };
    let version = tenure_runtime::build::release_and_build();
    tracing::info!(
        "Tenure {version}, member {}, data directory {}, {state}",
        config.name,
        directory.display()
    );
}

/// Builds the HTTP server with the etcd and native services.
fn http_server(
    config: &Config,
    own_peer: &str,
    tls: Option<Arc<ListenerTls>>,
    context: &Context,
    audit: Option<&Arc<Audit>>,
) -> HttpServer {
    let mut router = Router::new();
    tenure_api_etcd::mount(&mut router, context);
    tenure_api_native::mount(&mut router, context);
    if let Some(audit) = audit {
        crate::audit::wrap_router(audit, &mut router);
    }
    let http_config = HttpConfig {
        allowed_hosts: advertise::own_names(config, own_peer),
        message_bytes_max: config.max_request_bytes as usize + MESSAGE_OVERHEAD_BYTES,
        connections_max: max_client_connections(config.http.connections_max),
        ..config.http.clone()
    };
    let health = context.clone().into_member();
    HttpServer::with_tls(router, Arc::new(MemberHealth(health)), http_config, tls)
}

/// Whether a member without peers in its flags may be the wiped founder of a cluster. It must have
/// been given credentials, or it could not tell its old peers from strangers.
fn may_have_had_peers(config: &Config, trust: &TrustSource, is_new: bool) -> bool {
    config.as_etcd.is_none()
        && match trust {
            TrustSource::Configured(_) | TrustSource::Files(_) => true,
            TrustSource::Stored => is_new || config.data_dir.join(CALLED_FILE).exists(),
            TrustSource::Join(_) | TrustSource::Nothing => false,
        }
}

fn listen_for_peers(config: &Config, is_secure: bool) -> Result<Vec<TcpListener>, StartError> {
    let listen = |address| {
        advertise::listen(peer_listen_address(config, address, is_secure)?, "--peer-listen")
    };
    config.peer_addresses().map(listen).collect()
}

/// Keeps this member connected to the peers that the driver publishes in `wanted`. Without a
/// `listener`, the peer port is opened only once there are peers, because a single member needs no
/// second port.
async fn maintain_peers(
    config: Config,
    own_id: MemberId,
    listener: Option<Vec<TcpListener>>,
    trust: PeerSecurity,
    mut wanted: tokio::sync::watch::Receiver<PeerList>,
    context: Context,
) {
    // A joining member has no certificate until it has received the cluster secret.
    let send_event = context.peer_event_sender();
    let lacked_secret = matches!(trust, PeerSecurity::Join(_));
    let Ok(tls) = trust.wait(&config, own_id, &send_event).await else { return };
    if lacked_secret {
        inherit_restrictions(&config).await;
    }
    if let Some(tls) = &tls {
        context.settings.peer_tls.get_or_init(|| tls.clone());
    }

    let listener = match listener {
        Some(listener) => listener,
        None => {
            if wanted.wait_for(|peers| !peers.is_empty()).await.is_err() {
                return;
            }
            loop {
                match listen_for_peers(&config, tls.is_some()) {
                    Ok(listener) => break listener,
                    Err(error) => {
                        tracing::error!("other members cannot connect: {error}; trying again")
                    }
                }
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        }
    };

    let may_rejoin = tls.is_some() && config.as_etcd.is_none();
    let peers = Peers::start(listener, tls, PeerLimits::default(), send_event);
    let peers = context.peers.get_or_init(|| peers).clone();

    // Pass on each change of the members, or of the addresses that greetings have found. Without a
    // LAN port, the channel of those addresses is empty and closed.
    let mut lan_servers = match config.consul_lan() {
        Some(lan) => lan.servers.subscribe(),
        None => tokio::sync::watch::Sender::new(Default::default()).subscribe(),
    };
    let mut had_peers = false;
    loop {
        let list = wanted.borrow_and_update().clone();
        // If all servers have new addresses, only their greetings lead to them. The handshake
        // checks who responds there.
        let mut dialled = list.clone();
        for (_, name, addresses) in &mut dialled {
            if let Some(LanServer { peer, .. }) = lan_servers.borrow().get(name)
                && !addresses.contains(peer)
            {
                addresses.push(peer.clone());
            }
        }
        peers.set_peers(dialled);

        // Store the list for a later rejoin, but not the empty one from before the driver has
        // published any.
        had_peers |= !list.is_empty();
        if may_rejoin && had_peers {
            let config = config.clone();
            let cluster = context.identity.cluster();
            let _ = tokio::task::spawn_blocking(move || store_peers(&config, cluster, &list)).await;
        }

        tokio::select! {
            Ok(()) = lan_servers.changed() => {}
            changed = wanted.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_machine::{Txn, v1};
    use tenure_runtime::Consistency;

    use super::*;

    /// A backup that learnt of this write only at its next poll could miss it if the member stops.
    #[tokio::test]
    async fn the_first_write_after_a_restart_wakes_the_backups() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { fsync: false, ..Config::local(directory.path()) };
        let first = Server::start(config.clone()).await.unwrap();
        first.ready().await;
        first.stop().await;
        drop(first);

        let server = Server::start(config).await.unwrap();
        server.ready().await;
        let handle = &server.driver.handle;
        let has_only_started =
            || handle.query(Consistency::Linearizable, |view| view.machine.has_only_started());
        assert_eq!(has_only_started().await, Ok(true));
        let wake_up = handle.first_write.notified();

        let begin = v1::IdempotencyBeginRequest { key: "k".into(), ..Default::default() };
        handle.write(Txn::of(begin.into())).await.unwrap();

        assert_eq!(has_only_started().await, Ok(false));
        assert!(wake_up.now_or_never().is_some());
        server.stop().await;
    }
}
