//! Remembers the addresses of a host name, so that a slow name server cannot cost a lease.
//!
//! Only the first connection waits for a lookup. Each later one uses the remembered addresses, and
//! refreshes them in the background, which is how a server that has moved is found. A failed lookup
//! keeps the old addresses.
//!
//! A lookup has its own thread, because the runtime's blocking threads may all be busy, and the
//! runtime would wait for them when it shuts down.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::codegen::Service;

/// How long a caller waits for the first lookup. Each silent name server usually takes 5 s.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(30);
/// The minimum time between two lookups.
const REFRESH_AFTER: Duration = Duration::from_secs(1);
/// A healthy name server responds within this time. Waiting for it keeps a long-lived connection
/// away from an old address that now belongs to another server.
const REFRESH_WAIT: Duration = Duration::from_millis(50);

type LookUp = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// A host name and its addresses. All clones share them.
#[derive(Clone, Debug)]
pub struct HostName {
    name: String,
    look_up: LookUp,
    cache: watch::Sender<AddressCache>,
}

#[derive(Debug, Default)]
struct AddressCache {
    addresses: Vec<SocketAddr>,
    /// Why the last lookup has failed.
    error: Option<String>,
    looked_up_at: Option<Instant>,
    is_looking_up: bool,
}

impl AddressCache {
    fn record(&mut self, outcome: io::Result<Vec<SocketAddr>>) {
        self.is_looking_up = false;
        self.looked_up_at = Some(Instant::now());
        self.error = outcome.as_ref().err().map(ToString::to_string);
        if let Ok(addresses) = outcome {
            self.addresses = addresses;
        }
    }
}

impl HostName {
    /// Returns `None` if `host` is an IP address.
    pub fn new(host: &str) -> Option<Self> {
        if host.parse::<IpAddr>().is_ok() {
            return None;
        }
        let look_up: LookUp = |name| Ok((name, 0).to_socket_addrs()?.collect());
        Some(Self { name: host.to_owned(), look_up, cache: watch::Sender::default() })
    }

    pub(crate) fn has_address(&self) -> bool {
        !self.cache.borrow().addresses.is_empty()
    }

    /// Says why the addresses are missing, or may be out of date.
    pub(crate) fn problem(&self) -> Option<String> {
        let cache = self.cache.borrow();
        match &cache.error {
            Some(error) => Some(format!("the DNS lookup of `{}` has failed: {error}", self.name)),
            None if cache.addresses.is_empty() => {
                Some(format!("the DNS lookup of `{}` has no answer yet", self.name))
            }
            None => None,
        }
    }

    /// Starts a lookup, unless one is running or has just ended. Returns whether it started one.
    pub(crate) fn refresh(&self) -> bool {
        self.refresh_if_older_than(REFRESH_AFTER)
    }

    fn refresh_if_older_than(&self, age: Duration) -> bool {
        let is_due = self.cache.send_if_modified(|cache| {
            let is_due =
                !cache.is_looking_up && cache.looked_up_at.is_none_or(|at| at.elapsed() >= age);
            cache.is_looking_up |= is_due;
            is_due
        });
        if !is_due {
            return false;
        }

        let host = self.clone();
        let spawned = std::thread::Builder::new().name("tenure-dns".to_owned()).spawn(move || {
            let outcome = (host.look_up)(&host.name);
            host.cache.send_modify(|cache| cache.record(outcome));
        });
        if let Err(error) = spawned {
            self.cache.send_modify(|cache| cache.record(Err(error)));
        }
        true
    }

    /// Waits until the name has been looked up once, with or without success.
    pub(crate) async fn await_first_lookup(&self) {
        if self.cache.borrow().looked_up_at.is_none() {
            self.refresh();
            self.await_lookup(FIRST_LOOKUP_WAIT).await;
        }
    }

    /// Waits for a new lookup, because the remembered addresses have failed.
    pub async fn look_up_again(&self) {
        // A running lookup may have begun before the server moved.
        self.await_lookup(FIRST_LOOKUP_WAIT).await;
        self.refresh_if_older_than(Duration::ZERO);
        self.await_lookup(FIRST_LOOKUP_WAIT).await;
    }

    async fn await_lookup(&self, limit: Duration) {
        let _ = timeout(limit, self.cache.subscribe().wait_for(|cache| !cache.is_looking_up)).await;
    }

    /// The addresses for a new connection, without a port.
    ///
    /// # Errors
    /// No lookup has succeeded yet.
    pub async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        self.await_first_lookup().await;
        if self.refresh() {
            self.await_lookup(REFRESH_WAIT).await;
        }

        if !self.has_address() {
            return Err(io::Error::other(self.problem().unwrap_or_default()));
        }
        Ok(self.cache.borrow().addresses.clone())
    }
}

/// The resolver of a connector for one endpoint. A connector never resolves an IP address.
#[derive(Clone, Debug)]
pub(crate) struct Resolver(pub(crate) Option<HostName>);

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let host =
            self.0.clone().ok_or_else(|| io::Error::other(format!("`{name}` is not an address")));
        Box::pin(async move { Ok(host?.addresses().await?.into_iter()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![([10, 0, 0, last], 0).into()]
    }

    /// A name whose last lookup gave `address(1)`, and is due for a refresh.
    fn known_host(look_up: LookUp) -> HostName {
        let looked_up_at = Some(Instant::now() - REFRESH_AFTER);
        let cache = AddressCache { addresses: address(1), looked_up_at, ..AddressCache::default() };
        HostName { name: "tenure.internal".to_owned(), look_up, cache: watch::Sender::new(cache) }
    }

    #[tokio::test]
    async fn a_slow_lookup_holds_up_no_connection_and_still_finds_a_moved_server() {
        static ANSWER: std::sync::Barrier = std::sync::Barrier::new(2);
        let host = known_host(|_| {
            ANSWER.wait();
            Ok(address(2))
        });

        assert_eq!(host.addresses().await.unwrap(), address(1));
        assert!(!host.refresh(), "one lookup at a time");

        ANSWER.wait();
        host.await_lookup(Duration::MAX).await;
        assert_eq!(host.addresses().await.unwrap(), address(2));
    }

    #[tokio::test]
    async fn a_failed_lookup_keeps_the_old_address_or_else_names_dns() {
        let host = known_host(|_| Err(io::Error::other("SERVFAIL")));
        host.refresh();
        host.await_lookup(Duration::MAX).await;
        assert_eq!(host.addresses().await.unwrap(), address(1));

        let unknown = HostName { cache: watch::Sender::default(), ..host };
        let error = unknown.addresses().await.unwrap_err();
        assert_eq!(error.to_string(), "the DNS lookup of `tenure.internal` has failed: SERVFAIL");
    }
}
