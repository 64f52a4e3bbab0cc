//! Finds out which cluster a backup location belongs to, for `tenure serve --backup`.
//!
//! A member reads the location itself, or asks `tenure backup run --listen`, and then needs neither
//! the volume nor the credentials. That port responds with `{"cluster": ID or null}`.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Full, Limited};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tenure_backup::chain::Chain;
use tenure_backup::object_storage::Store;
use tenure_server::{BackupLocation, Config};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::common::quoted;

/// The time limit for a listing, and for a connection to the port.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The port needs no login, so its callers share a listing for this long.
const CACHE_TIME: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: usize = 4_096;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A directory, or a URL with `s3` or `http`.
#[derive(Clone, Debug)]
pub(crate) struct Location(String);

impl Location {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let is_valid = match text.split_once("://") {
            Some(("http", _)) => text.parse::<Uri>().is_ok_and(|url| url.port().is_some()),
            Some((scheme, rest)) => scheme == "s3" && !rest.is_empty(),
            None => !text.is_empty(),
        };
        is_valid
            .then(|| Self(text.to_owned()))
            .ok_or("expected a directory, s3://BUCKET/PREFIX or http://HOST:PORT")
    }

    fn is_port(&self) -> bool {
        self.0.starts_with("http://")
    }

    async fn owner(&self) -> Result<Option<String>, BoxError> {
        if self.is_port() {
            return ask(self.0.parse()?).await;
        }
        // A network file system may hang.
        let location = self.0.clone();
        owner_of(&tokio::task::spawn_blocking(move || Store::open(&location, None, false)).await??)
            .await
    }
}

impl BackupLocation for Location {
    /// Explains why `member` must not found a new, empty cluster: this location has the backup of
    /// an earlier cluster, or cannot be read. Returns `None` if there is no backup.
    fn founding_obstacle(
        &self,
        member: &Config,
    ) -> Pin<Box<dyn Future<Output = Option<String>> + Send + '_>> {
        // Prepare the advice on how to restore instead.
        let directory = quoted(&member.data_dir.display().to_string());
        let name = quoted(&member.name);
        let flags = format!(
            "--data-dir {directory} --name {name} --cluster-token {}",
            quoted(&member.cluster_token)
        );
        let has_peers = member.cluster.len() > 1 || member.consul_lan().is_some();
        let others = if has_peers {
            "restore ONE member, and the others get its data, if none of them has --join"
        } else {
            "restore this member. If it had peers, first give all of them the same --cluster \
             and secret, without --join"
        };

        Box::pin(async move {
            let location = &self.0;
            let source =
                if self.is_port() { "BACKUP".to_owned() } else { quoted(location).to_string() };
            let owner = timeout(TIMEOUT, self.owner()).await;
            match owner.unwrap_or_else(|_| Err("no response".into())) {
                Ok(None) => None,
                Ok(Some(owner)) => Some(format!(
                    "{location} has a backup of cluster {owner}, whose finished work would run \
                     again. If that cluster is lost, {others}. Stop it, empty its directory, \
                     and run `tenure restore {source} {flags} --replace`. The Helm chart's \
                     README has its own steps. To start afresh instead, give the backup an \
                     empty location"
                )),
                Err(error) => Some(format!(
                    "{location} may have a backup, and cannot be read: {error}. Start `tenure \
                     backup run`, or correct --backup"
                )),
            }
        })
    }
}

async fn owner_of(store: &Store) -> Result<Option<String>, BoxError> {
    let chains = Chain::list(store).await?;
    Ok(chains.iter().find(|chain| !chain.bases.is_empty()).map(|chain| chain.cluster().to_owned()))
}

/// Asks the port of `tenure backup run --listen` which cluster its backup belongs to, if any.
async fn ask(url: Uri) -> Result<Option<String>, BoxError> {
    let address = url.authority().ok_or("it has no host")?.as_str();
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;

    let request = Request::get("/").header("host", address).body(Empty::<Bytes>::new())?;
    let response = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        Ok::<_, BoxError>((head.status, body))
    };
    // The request only makes progress while the connection is polled.
    let (response, _) = tokio::join!(response, connection);
    let (status, body) = response?;

    let document: Value = serde_json::from_slice(&body).unwrap_or_default();
    match (status, document.get("cluster")) {
        (StatusCode::OK, Some(Value::Null)) => Ok(None),
        (StatusCode::OK, Some(Value::String(cluster))) => {
            Ok(Some(cluster.escape_default().to_string()))
        }
        (StatusCode::SERVICE_UNAVAILABLE, _) => {
            Err("its store fails, and its log has the reason".into())
        }
        _ => Err("it is not the port of `tenure backup run --listen`".into()),
    }
}

/// Reports the owner of `store` to every caller, until the process ends.
pub(crate) async fn serve(listener: TcpListener, store: Store) {
    let shared = Arc::new((store, Mutex::new(None)));
    crate::small_server::serve(listener, TIMEOUT, move |_| {
        let shared = shared.clone();
        async move { respond(&shared.0, &shared.1).await }
    })
    .await;
}

type Report = Response<Full<Bytes>>;

async fn respond(store: &Store, cache: &Mutex<Option<(Instant, Report)>>) -> Report {
    let mut cache = cache.lock().await;
    if let Some((_, report)) = cache.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TIME) {
        return report.clone();
    }
    let mut report = Report::default();
    match owner_of(store).await {
        Ok(cluster) => *report.body_mut() = json!({ "cluster": cluster }).to_string().into(),
        Err(error) => {
            tracing::warn!("a member asks whether there is a backup: {error}");
            *report.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
    }
    *cache = Some((Instant::now(), report.clone()));
    report
}
