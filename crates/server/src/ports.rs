//! Binds and serves the ports of [`Config::ports`].

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _, try_join_all};
use tenure_api_consul::dns::DnsListener;
use tenure_api_consul::{ConsulAddresses, ConsulApi};
use tenure_api_zookeeper::ZooKeeperApi;
use tenure_certs::authority::Secrets;
use tenure_http::server::HttpServer;
use tenure_runtime::config::{Config, PlainText, PortConfig, PortProtocol, client_tls};
use tenure_runtime::context::{Context, Settings};
use tenure_runtime::listener::ListenerTls;
use tenure_runtime::{StartError, advertise};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::DriverExit;
use crate::consul::lan::{ClientApi, LAN_FLAG, LanApi};

/// The bound ports, in the order of the settings.
pub(crate) struct Ports(Vec<BoundPort>);

struct BoundPort {
    config: PortConfig,
    address: SocketAddr,
    socket: Socket,
    tls: Option<Arc<ListenerTls>>,
}

enum Socket {
    Tcp(TcpListener),
    Dns(DnsListener),
}

/// Refuses a port that could serve no client, because it allows no plain text and has no TLS.
pub(crate) fn check(config: &Config) -> Result<(), StartError> {
    for port in &config.ports {
        let address = advertise::resolve(&port.address)?;
        if !port.accepts_plain_text(address) && config.client_tls.is_none() {
            return Err(StartError::NotLoopback { address });
        }
    }
    Ok(())
}

/// Whether a server of `consul agent` can do without its LAN port.
fn is_lan_optional(config: &Config) -> bool {
    let lan = config.consul_lan();
    !config.cluster.is_empty()
        || lan.is_some_and(|lan| lan.expect == 1 && tenure_runtime::lock(&lan.seeds).is_empty())
}

impl Ports {
    /// Binds all configured ports. An error names the flag that sets the port.
    pub(crate) async fn bind(config: &Config) -> Result<Self, StartError> {
        let mut ports = Vec::new();
        for port in &config.ports {
            let listen = |flag| {
                let address = advertise::resolve(&port.address)?;
                let listener = advertise::listen(address, flag)?;
                let address = listener.local_addr().map_err(|error| StartError::Listen {
                    address,
                    flag,
                    error,
                })?;
                Ok::<_, StartError>((address, Socket::Tcp(listener)))
            };

            let (address, socket) = match port.protocol {
                PortProtocol::Client if config.as_etcd.is_some() => listen("--listen-client-urls")?,
                PortProtocol::Client => listen("--listen")?,
                PortProtocol::Metrics => listen("--listen-metrics-urls")?,
                PortProtocol::ZooKeeper => listen("--zookeeper")?,
                PortProtocol::Consul => listen("--consul")?,
                PortProtocol::ConsulLan => match listen(LAN_FLAG) {
                    // Several servers on one machine may each be a cluster of their own.
                    Err(error @ StartError::AddressInUse { .. }) if is_lan_optional(config) => {
                        tracing::warn!("no other node can join this one: {error}");
                        continue;
                    }
                    bound => bound?,
                },
                PortProtocol::Dns => {
                    let listener = DnsListener::bind(&port.address).await?;
                    (listener.address, Socket::Dns(listener))
                }
            };
            ports.push(BoundPort { config: port.clone(), address, socket, tls: None });
        }
        Ok(Self(ports))
    }

    /// The address of the main client port.
    pub(crate) fn address(&self) -> SocketAddr {
        self.0[0].address
    }

    /// The TLS of all client ports, after [`Ports::load_tls`].
    pub(crate) fn client_tls(&self) -> Option<Arc<ListenerTls>> {
        self.0[0].tls.clone()
    }

    fn of(&self, protocol: PortProtocol) -> impl Iterator<Item = &BoundPort> {
        self.0.iter().filter(move |port| port.config.protocol == protocol)
    }

    /// The numbers of these ports and of the peer ports. Health checks must not connect to them.
    pub(crate) fn numbers(&self, config: &Config) -> Result<Vec<u16>, StartError> {
        let peers = config.peer_addresses().map(advertise::resolve);
        self.0
            .iter()
            .map(|port| Ok(port.address))
            .chain(peers)
            .map(|address| Ok(address?.port()))
            .collect()
    }

    /// Gives each port its TLS settings, with certificates that are loaded from files or issued
    /// from the cluster secret. If `is_joining`, that secret arrives later.
    pub(crate) fn load_tls(
        &mut self,
        config: &Config,
        own_peer: &str,
        settings: &Arc<Settings>,
        is_joining: bool,
    ) -> Result<(), StartError> {
        let hosts =
            advertise::certificate_hosts(config, self.0.iter().map(|port| port.address), own_peer);

        // The TLS settings for a group of listeners, each with whether it accepts plain text.
        let load = |listeners: &[(SocketAddr, bool)]| {
            let Some(tls) = client_tls(config, listeners) else { return Ok(None) };
            // Like etcd, a member without a cluster secret signs its own certificate. No client can
            // have one from that authority, so client certificates then need a trusted CA.
            let signs_itself = config.as_etcd.is_some()
                && tls.pair.is_none()
                && (!tls.client_cert_auth || tls.trusted_ca.is_some());
            let own_secrets =
                signs_itself.then(Secrets::generate).transpose().map_err(StartError::Random)?;

            // The cluster secret is looked up on use, because it may not have arrived yet.
            let settings = settings.clone();
            let secrets = Box::new(move || {
                settings.peer_tls.get().and_then(|tls| tls.secrets()).or(own_secrets.clone())
            });
            ListenerTls::new(tls, hosts.clone(), secrets, is_joining)
                .map(Some)
                .map_err(StartError::ClientTls)
        };
        let listener =
            |port: &BoundPort| (port.address, port.config.accepts_plain_text(port.address));

        // One HTTP server serves all client ports, so they share their settings.
        let of_clients = load(&self.of(PortProtocol::Client).map(listener).collect::<Vec<_>>())?;
        for port in &mut self.0 {
            port.tls = match (port.config.protocol, port.config.plain_text) {
                (PortProtocol::Client, _) => of_clients.clone(),
                (PortProtocol::ConsulLan, _) => {
                    config.consul_lan().and_then(|lan| lan.tls.as_ref()).map(ListenerTls::of_lan)
                }
                (PortProtocol::Dns, _) | (PortProtocol::Metrics, PlainText::Always) => None,
                _ => load(&[listener(port)])?,
            };
        }
        Ok(())
    }

    /// Serves each port with its protocol. The returned task ends when the calls have finished that
    /// were open at `stop`. The tasks that are added to `tasks` run until they are aborted. They
    /// set `exit` if the member must not continue.
    pub(crate) fn serve(
        self,
        config: &Config,
        context: &Context,
        http: &HttpServer,
        tasks: &mut Vec<JoinHandle<()>>,
        stop: BoxFuture<'static, ()>,
        exit: &watch::Sender<Option<DriverExit>>,
    ) -> (JoinHandle<io::Result<()>>, Arc<ConsulApi>) {
        // The client ports serve Consul's API too.
        let first = |protocol| self.of(protocol).next().map(|port| port.address);
        let addresses =
            ConsulAddresses { http: first(PortProtocol::Consul), dns: first(PortProtocol::Dns) };
        let consul = Arc::new(ConsulApi::new(context.clone(), config, addresses));
        http.mount(consul.clone());

        let lan = config.consul_lan();
        let stop = stop.shared();
        let mut serving = Vec::new();
        for BoundPort { config: port, address, socket, tls } in self.0 {
            let stop = stop.clone().boxed();
            match (port.protocol, socket) {
                (PortProtocol::Client, Socket::Tcp(listener)) => {
                    serving.push(http.serve(listener, stop))
                }
                (PortProtocol::Metrics, Socket::Tcp(listener)) => {
                    serving.push(http.pages(tls).serve(listener, stop))
                }
                (PortProtocol::Consul, Socket::Tcp(listener)) => {
                    tracing::info!("clients of Consul connect to {address}");
                    let api: Arc<dyn tenure_http::server::HttpApi> = match lan {
                        Some(lan) => {
                            Arc::new(ClientApi { lan: lan.clone(), consul: Some(consul.clone()) })
                        }
                        None => consul.clone(),
                    };
                    serving.push(
                        tenure_api_consul::dedicated_server(http, api, tls).serve(listener, stop),
                    );
                }
                (PortProtocol::ConsulLan, Socket::Tcp(listener)) => {
                    tracing::info!("other nodes join at {address}");
                    let api = Arc::new(LanApi {
                        lan: lan.expect("a LAN port has settings").clone(),
                        config: config.clone(),
                        mentioned: Default::default(),
                        consul: consul.clone(),
                        services: http.clone(),
                        context: context.clone(),
                    });

                    let exit = exit.clone();
                    let set_exit = move |reason| drop(exit.send_replace(Some(reason)));
                    tasks.push(tokio::spawn(api.clone().greet_servers().map(set_exit)));
                    tasks.push(tokio::spawn(consul.clone().run_autopilot()));
                    tasks.push(tokio::spawn(api.clone().await_voters()));
                    serving.push(
                        tenure_api_consul::dedicated_server(http, api, tls).serve(listener, stop),
                    );
                }
                (PortProtocol::ZooKeeper, Socket::Tcp(listener)) => {
                    tracing::info!("clients of ZooKeeper connect to {address}");
                    let api = Arc::new(ZooKeeperApi::new(
                        http.port(tls),
                        address,
                        context.clone(),
                        config,
                    ));
                    tasks.push(tokio::spawn(api.clone().run_rebalancer()));
                    serving.push(api.listen(listener, stop));
                }
                (_, Socket::Dns(listener)) => {
                    tracing::info!("DNS for the domain `consul` is served on {address}");
                    tasks.push(tokio::spawn(listener.serve(
                        http.port(None),
                        consul.clone().resolver(http.connection_budget()),
                    )));
                }
                (PortProtocol::Dns, Socket::Tcp(_)) => {
                    unreachable!("`bind` gives DNS its own kind of socket")
                }
            }
        }

        // With a port for Consul or DNS, the member is also a node in Consul's catalog.
        if addresses.is_used() {
            tasks.push(tokio::spawn(consul.clone().keep_files_registered()));
            tasks.push(tokio::spawn(consul.clone().keep_node_registered()));
        }
        (tokio::spawn(try_join_all(serving).map_ok(drop)), consul)
    }
}
