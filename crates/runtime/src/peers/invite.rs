//! How a process without a member id gets one from the cluster.
//!
//! # After a loss of data
//!
//! It asks to rejoin under its old name, and the replica decides. This needs TLS between members.
//!
//! # After `etcdctl member add`
//!
//! etcd gives no token to a new member. The member is started with the peer URLs of all members,
//! including its own, and asks the others which member is expected at its URL. The response is a
//! join token.
//!
//! Only a caller that could be a member gets a token: it must have a certificate from the
//! operator's CA, or know the cluster secret. If peers use plain text, every caller gets one, as in
//! etcd. The caller's peer URL is trusted, also as in etcd, but only until the member has joined.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tenure_certs::RevocationList;
use tenure_certs::authority::{MEMBER_NAME, Secrets};
use tenure_machine::MemberRecord;
use tenure_replica::{Join, Member, PeerRefusal, RefusalKind, RejoinRequest, RejoinResponse};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error};

use super::tls::{self, PeerIdentity, PeerTls, server_name_of};
use super::{BoxStream, DisconnectReason, PeerEvent, PeersShared, dial, frame, join, trust};
use crate::backup::read_revocation_list;
use crate::clock::unix_ms;
use crate::config::{REVOKED_FILE, TLS_ONLY_FILE};
use crate::driver::disk_fs::{FsDisk, replace_file};
use crate::peers::join_token::{self, JoinToken};
use crate::{Config, StartError, strip_scheme};

/// How long to keep trying. Other members may start at the same time, or learn of the new member a
/// moment later.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);
/// The length of the proof that the caller knows the cluster secret. Without a secret, the proof is
/// all zeros.
const PROOF_LEN: usize = 16;
/// A placeholder member id for deriving the proof that a caller knows the cluster secret. No member
/// has this id, so the proof cannot be reused elsewhere.
const NO_MEMBER: tenure_machine::MemberId = tenure_machine::MemberId(0);

/// The join token of the member that is expected at a peer address. The error is a message for the
/// new member's operator.
pub(crate) fn expected_at(member: &Member<FsDisk>, address: &str) -> Result<JoinToken, String> {
    let live: Vec<&MemberRecord> =
        member.machine().members().filter(|record| record.is_live()).collect();
    let Some(record) = live.iter().find(|record| *record.peer == *address) else {
        return Err(format!(
            "no member is expected at {address}: add it first, with `etcdctl member add NAME \
             --peer-urls=URL` and the URL of its --initial-advertise-peer-urls"
        ));
    };

    // Only a member that was added through etcd's API, and has not joined yet, gets a token.
    if record.has_registered() {
        return Err(format!(
            "the member at {address} has joined before, with another data directory: restore that \
             directory, or remove the member and add it again"
        ));
    }
    let has_join_token = record.join != [0; 32];
    if has_join_token {
        return Err(format!(
            "the member at {address} has a join token: start it with `tenure serve --join TOKEN`"
        ));
    }

    let others = live.iter().filter(|other| other.id != record.id && other.has_registered());
    Ok(JoinToken {
        cluster_token: member.hello(0).cluster_token,
        member: record.id,
        name: record.name.to_string(),
        peer: record.peer.to_string(),
        cluster: member.machine().cluster(),
        secret: Join::NO_SECRET,
        others: others
            .map(|other| (other.id, other.name.to_string(), other.peer.to_string()))
            .collect(),
        tls: false,
        authority: None,
    })
}

fn refuse<T>(reason: &str) -> Result<T, DisconnectReason> {
    Err(DisconnectReason::Refused(PeerRefusal {
        kind: RefusalKind::Temporary,
        reason: reason.to_owned(),
    }))
}

const UNREADABLE: &str = "its request cannot be read: run the same release on both members";

/// Checks that the caller could be a member, and returns its request without the proof.
fn authenticate<'a>(
    shared: &PeersShared,
    identity: PeerIdentity,
    request: &'a [u8],
) -> Result<&'a [u8], DisconnectReason> {
    let Some((proof, request)) = request.split_first_chunk::<PROOF_LEN>() else {
        return refuse(UNREADABLE);
    };
    let is_proven = match shared.tls.as_ref().and_then(|tls| tls.secrets()) {
        Some(secrets) => {
            // Try all cluster secrets: during a rotation, the caller may have them in a different
            // order.
            let is_known = secrets
                .all()
                .any(|one| one.invitation(NO_MEMBER, join_token::expiry_of(proof)) == *proof);
            let until = u32::from_be_bytes(join_token::expiry_of(proof));
            // Accept a day of clock difference: inside TLS, a long-lived proof is safe.
            is_known
                && u32::from_be_bytes(join_token::expiry_from_now(unix_ms())).abs_diff(until)
                    <= 24 * 60
        }
        None => identity == PeerIdentity::Unchecked,
    };
    if is_proven {
        Ok(request)
    } else {
        refuse("it does not know the secret of the cluster: give all members the same one")
    }
}

/// Responds to a new member with its join token, or with the reason for a refusal.
pub(super) async fn respond(
    shared: &PeersShared,
    identity: PeerIdentity,
    request: &[u8],
) -> Result<String, DisconnectReason> {
    let Ok(address) = String::from_utf8(authenticate(shared, identity, request)?.to_vec()) else {
        return refuse(UNREADABLE);
    };
    match shared.request(|reply| PeerEvent::Invite { address, reply }).await? {
        Ok(token) => Ok(token.encode()),
        Err(reason) => refuse(&reason),
    }
}

/// Responds to a process that has lost its data. A grant is followed by this member's
/// [`ClientRestrictions`].
pub(super) async fn respond_to_rejoin(
    shared: &PeersShared,
    identity: PeerIdentity,
    request: &[u8],
) -> Result<Vec<u8>, DisconnectReason> {
    let Some(data_dir) = shared.tls.as_ref().and_then(|tls| tls.data_dir.as_ref()) else {
        return refuse("the members here have no cluster secret, so none can rejoin");
    };
    let Some(request) = RejoinRequest::decode(authenticate(shared, identity, request)?) else {
        return refuse(UNREADABLE);
    };
    let response = shared.request(|reply| PeerEvent::Rejoin { request, reply }).await?;
    let mut body = response.encode();
    if matches!(response, RejoinResponse::Granted(_)) {
        body.extend(ClientRestrictions::encode(data_dir)?);
    }
    Ok(body)
}

pub(super) fn respond_with_restrictions(
    shared: &PeersShared,
    identity: PeerIdentity,
    request: &[u8],
) -> Result<Vec<u8>, DisconnectReason> {
    authenticate(shared, identity, request)?;
    shared
        .tls
        .as_ref()
        .and_then(|tls| tls.data_dir.as_deref())
        .map_or(Ok(Vec::new()), ClientRestrictions::encode)
}

/// Gives a new member the [`ClientRestrictions`] of the first member in its join token that
/// responds. Does nothing while it lacks the cluster secret.
pub async fn inherit_restrictions(config: &Config) {
    let token =
        config.join.as_deref().filter(|_| config.client_tls.is_some()).map(JoinToken::decode);
    let credentials = PeerCredentials::of(config).ok().filter(PeerCredentials::is_secure);
    let Some(Ok(token)) = token else { return };
    let Some(credentials) = credentials else { return };

    for (.., address) in token.others.iter().cycle().take(3 * token.others.len()) {
        let response = credentials
            .exchange(address, frame::kind::RESTRICTIONS, &[], frame::kind::RESTRICTIONS)
            .await;
        if let Ok(body) = response
            && ClientRestrictions::decode(&body).inherit(config).is_ok()
        {
            return;
        }
        // A single member opens its peer port only when the second one is added.
        tokio::time::sleep(PAUSE).await;
    }

    tracing::warn!(
        "no member has sent its revoked certificates: if they have {REVOKED_FILE}, copy it to this \
         one"
    );
}

/// Gives an empty member the [`ClientRestrictions`] of each other member in `config.cluster`, as
/// soon as that one responds, and then calls `reload`. After a restore, only one of them has any.
pub async fn inherit_restrictions_of_list(config: Config, reload: impl Fn()) {
    let credentials = PeerCredentials::of(&config).ok().filter(PeerCredentials::is_secure);
    let Some(credentials) = credentials else { return };

    let inherit = async |address: &str| {
        let kind = frame::kind::RESTRICTIONS;
        loop {
            match credentials.exchange(address, kind, &[], kind).await {
                Ok(body) if ClientRestrictions::decode(&body).inherit(&config).is_ok() => break,
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
        reload();
    };

    let listed = config.cluster.iter().filter_map(|entry| entry.split_once('='));
    let others = listed.filter(|(name, _)| *name != config.name);
    let all = futures_util::future::join_all(others.map(|(_, url)| inherit(strip_scheme(url))));
    all.await;
}

/// Asks the other members in `config.cluster` which member this one is.
pub async fn request_token(config: &Config) -> Result<String, StartError> {
    let own_address = crate::advertise::peer_address(config)?;
    let others = config.cluster.iter().filter_map(|entry| entry.split_once('='));
    let others: Vec<&str> = others
        .map(|(_, url)| strip_scheme(url))
        .filter(|address| *address != own_address)
        .collect();
    if others.is_empty() {
        let reason = "--initial-cluster names only this member: add the existing members";
        return Err(StartError::Join(reason.to_owned()));
    }

    // Try them in rounds, until one sends a join token or the time is up.
    let credentials = PeerCredentials::of(config)?;
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    loop {
        let mut errors = Vec::new();
        for address in &others {
            let request = own_address.as_bytes();
            match credentials
                .exchange(address, frame::kind::INVITE, request, frame::kind::INVITED)
                .await
            {
                Ok(token) => return Ok(String::from_utf8_lossy(&token).into_owned()),
                Err(end) => errors.push(format!("{address}: {end}")),
            }
        }

        if Instant::now() >= deadline {
            return Err(StartError::Unavailable(format!(
                "no other member could say which member this is. {}",
                errors.join("; ")
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The settings in a data directory that keep clients out. A new or wiped member has none, and
/// must not let those clients in.
#[derive(Debug)]
pub struct ClientRestrictions {
    is_tls_only: bool,
    revocation_list: Vec<u8>,
}

impl ClientRestrictions {
    /// One byte for `is_tls_only`, and then the revocation list.
    fn encode(data_dir: &std::path::Path) -> Result<Vec<u8>, DisconnectReason> {
        let mut body = vec![data_dir.join(TLS_ONLY_FILE).exists().into()];
        match read_revocation_list(data_dir) {
            Ok(list) => body.extend(list),
            Err(error) => return refuse(&format!("{REVOKED_FILE} cannot be read: {error}")),
        }
        Ok(body)
    }

    fn decode(body: &[u8]) -> Self {
        let (flag, list) = body.split_first().unwrap_or((&0, &[]));
        Self { is_tls_only: *flag != 0, revocation_list: list.to_vec() }
    }

    /// Adds the restrictions that the data directory lacks.
    pub fn inherit(&self, config: &Config) -> io::Result<()> {
        if !self.revocation_list.is_empty() {
            let own = read_revocation_list(&config.data_dir)?;
            let list = if own.is_empty() {
                self.revocation_list.clone()
            } else {
                let lists = vec![own, self.revocation_list.clone()];
                RevocationList::merge(lists, |reason| tracing::warn!("{reason}"))
            };
            if !list.is_empty() {
                replace_file(config, REVOKED_FILE, &list)?;
            }
        }
        if self.is_tls_only { replace_file(config, TLS_ONLY_FILE, b"") } else { Ok(()) }
    }
}

/// Why a member has not responded to a request to rejoin.
#[derive(Debug)]
pub struct RejoinError {
    pub reason: String,
    /// Whether that member has another secret or CA.
    pub is_untrusted: bool,
}

/// What a process without a member id proves itself with.
pub struct PeerCredentials {
    tls: Option<Arc<ClientConfig>>,
    secrets: Option<Secrets>,
}

impl PeerCredentials {
    /// Loads the operator's certificate, or the secret of the flags or of the data directory.
    pub fn of(config: &Config) -> Result<Self, StartError> {
        if let Some(files) = &config.peer_tls {
            let tls = PeerTls::load(files.clone()).map_err(StartError::PeerTls)?;
            return Ok(Self { tls: Some(tls.configs().dial), secrets: None });
        }
        let secrets = match &config.cluster_secret {
            Some(text) => Secrets::parse(text),
            None if trust::path(config).exists() => tls::read_secrets(&trust::path(config)),
            None => return Ok(Self { tls: None, secrets: None }),
        };
        let secrets = secrets.map_err(StartError::Secret)?;
        let tls = secrets
            .keys()
            .and_then(|keys| tls::join_config(&keys).map_err(|error| error.to_string()));
        Ok(Self { tls: Some(tls.map_err(StartError::Secret)?), secrets: Some(secrets) })
    }

    /// Whether there is a secret or a certificate.
    pub fn is_secure(&self) -> bool {
        self.tls.is_some()
    }

    /// Sends a request to rejoin to the member at a peer address. Takes at most three seconds.
    pub async fn request_rejoin(
        &self,
        address: &str,
        request: &RejoinRequest,
    ) -> Result<(RejoinResponse, ClientRestrictions), RejoinError> {
        let body = self
            .exchange(address, frame::kind::REJOIN, &request.encode(), frame::kind::REJOINED)
            .await;
        let decoded = body.and_then(|body| {
            let rest = &mut &body[..];
            let unreadable =
                || DisconnectReason::Protocol("its response cannot be read".to_owned());
            let response = RejoinResponse::decode(rest).ok_or_else(unreadable)?;
            Ok((response, ClientRestrictions::decode(rest)))
        });
        decoded.map_err(|end| RejoinError {
            reason: end.to_string(),
            is_untrusted: matches!(end, DisconnectReason::Untrusted(_)),
        })
    }

    /// Sends the proof and a request to one member, and returns the response.
    async fn exchange(
        &self,
        address: &str,
        kind: u8,
        request: &[u8],
        response_kind: u8,
    ) -> Result<Bytes, DisconnectReason> {
        let prove = |secrets: &Secrets| {
            secrets.first().invitation(NO_MEMBER, join_token::expiry_from_now(unix_ms()))
        };
        let request = [&self.secrets.as_ref().map_or([0; PROOF_LEN], prove)[..], request].concat();
        let attempt = async {
            join::exchange(&mut self.connect(address).await?, kind, &request, response_kind).await
        };
        tokio::time::timeout(ATTEMPT_TIMEOUT, attempt)
            .await
            .unwrap_or(Err(DisconnectReason::Handshake(ATTEMPT_TIMEOUT)))
    }

    /// Connects to a member's peer port, with TLS if these credentials have it.
    async fn connect(&self, address: &str) -> Result<BoxStream, DisconnectReason> {
        let (_, stream) = dial::connect(&[address.to_owned()]).await?;
        let Some(config) = &self.tls else { return Ok(Box::new(stream)) };

        // All certificates from the cluster secret have the same name, whereas a certificate from
        // the operator's CA names its host.
        let (name, untrusted_hint) = match self.secrets {
            Some(_) => (MEMBER_NAME, "it has another secret: check --cluster-secret-file"),
            None => {
                (server_name_of(address), "its certificate is from another CA: check --peer-ca")
            }
        };
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| DisconnectReason::Protocol(error.to_string()))?;

        match TlsConnector::from(config.clone()).connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(match error.get_ref().and_then(|error| error.downcast_ref()) {
                Some(Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )) => DisconnectReason::Untrusted(untrusted_hint),
                _ if tls::is_refusal_of_tls(&error) => {
                    DisconnectReason::Tls("it speaks plain text".to_owned())
                }
                _ => DisconnectReason::Tls(error.to_string()),
            }),
        }
    }
}
