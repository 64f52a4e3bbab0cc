//! How a member that was added through etcd's API finds out which member it is.
//!
//! etcd gives no token to a new member. The member is started with the peer URLs of all members,
//! including its own, and asks the others which member is expected at its URL. The response is a
//! join token.
//!
//! Only a caller that could be a member gets a token: it must have a certificate from the
//! operator's CA, or know the cluster secret. If peers use plain text, every caller gets one, as in
//! etcd. The caller's peer URL is trusted, also as in etcd, but only until the member has joined.

use std::sync::Arc;
use std::time::Duration;

use tenure_certs::authority::{MEMBER_NAME, Secrets};
use tenure_machine::MemberRecord;
use tenure_replica::{Member, PeerRefusal};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use super::tls::{self, PeerIdentity, PeerTls, server_name_of};
use super::{BoxStream, DisconnectReason, PeerEvent, PeersShared, frame, join};
use crate::clock::unix_ms;
use crate::driver::disk_fs::FsDisk;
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
    let live: Vec<&MemberRecord> = member.machine().members().filter(|record| record.is_live()).collect();
    let Some(record) = live.iter().find(|record| *record.peer == *address) else {
        return Err(format!(
            "no member is expected at {address}: add it first, with `etcdctl member add NAME --peer-urls=URL` and the URL of its --initial-advertise-peer-urls"
        ));
    };
    if record.has_registered() {
        return Err(format!(
            "the member at {address} has joined before, with another data directory: restore that directory, or remove the member and add it again"
        ));
    }
    if record.join != [0; 32] {
        return Err(format!("the member at {address} has a join token: start it with `tenure serve --join TOKEN`"));
    }
    let others = live.iter().filter(|other| other.id != record.id && other.has_registered());
    Ok(JoinToken {
        cluster_token: member.hello(0).cluster_token,
        member: record.id,
        name: record.name.to_string(),
        peer: record.peer.to_string(),
        cluster: member.machine().cluster(),
        // The token's secret can be all zeros: a member added through the etcd API has no stored
        // digest to verify it against.
        secret: [0; 16],
        others: others.map(|other| (other.id, other.name.to_string(), other.peer.to_string())).collect(),
        tls: false,
        authority: None,
    })
}

/// Responds to a new member with its join token, or with the reason for a refusal.
pub(super) async fn respond(
    shared: &PeersShared,
    identity: PeerIdentity,
    request: &[u8],
) -> Result<String, DisconnectReason> {
    let refuse = |reason: String| Err(DisconnectReason::Refused(PeerRefusal { fatal: false, reason }));
    let read = request.split_first_chunk::<PROOF_LEN>();
    let read = read.and_then(|(proof, address)| Some((*proof, std::str::from_utf8(address).ok()?.to_owned())));
    let Some((proof, address)) = read else {
        return refuse("its request cannot be read: run the same release on both members".to_owned());
    };
    let is_proven = match shared.tls.as_ref().and_then(|tls| tls.secrets()) {
        Some(secrets) => {
            // Try all cluster secrets: during a rotation, the caller may have them in a different
            // order.
            let is_known = secrets.all().any(|one| one.invitation(NO_MEMBER, join_token::expiry_of(&proof)) == proof);
            let until = u32::from_be_bytes(join_token::expiry_of(&proof));
            // Accept a day of clock difference: inside TLS, a long-lived proof is safe.
            is_known && u32::from_be_bytes(join_token::expiry_from_now(unix_ms())).abs_diff(until) <= 24 * 60
        }
        None => identity == PeerIdentity::Unchecked,
    };
    if !is_proven {
        return refuse("it does not know the secret of the cluster: give all members the same one".to_owned());
    }
    match shared.request(|reply| PeerEvent::Invite { address, reply }).await? {
        Ok(token) => Ok(token.encode()),
        Err(reason) => refuse(reason),
    }
}

/// Asks the other members in `config.cluster` which member this one is.
pub async fn request_token(config: &Config) -> Result<String, StartError> {
    let own = crate::advertise::peer_address(config)?;
    let others = config.cluster.iter().filter_map(|entry| entry.split_once('='));
    let others: Vec<&str> = others.map(|(_, url)| strip_scheme(url)).filter(|address| *address != own).collect();
    if others.is_empty() {
        let reason = "--initial-cluster names only this member: add the existing members";
        return Err(StartError::Join(reason.to_owned()));
    }
    let (mut tls, mut proof) = (None, [0; PROOF_LEN]);
    if let Some(files) = &config.peer_tls {
        tls = Some((PeerTls::load(files.clone()).map_err(StartError::PeerTls)?.configs().dial, None));
    } else if let Some(text) = &config.cluster_secret {
        let secrets = Secrets::parse(text).map_err(StartError::Secret)?;
        let joining = secrets.keys().and_then(|keys| tls::join_config(&keys).map_err(|error| error.to_string()));
        tls = Some((joining.map_err(StartError::Secret)?, Some(MEMBER_NAME)));
        proof = secrets.first().invitation(NO_MEMBER, join_token::expiry_from_now(unix_ms()));
    }
    let request = [&proof[..], own.as_bytes()].concat();
    let end = Instant::now() + TOTAL_TIMEOUT;
    loop {
        let mut errors = Vec::new();
        for address in &others {
            let result =
                tokio::time::timeout(ATTEMPT_TIMEOUT, request_token_from(tls.as_ref(), address, &request)).await;
            match result.unwrap_or(Err(DisconnectReason::Handshake(ATTEMPT_TIMEOUT))) {
                Ok(token) => return Ok(token),
                Err(end) => errors.push(format!("{address}: {end}")),
            }
        }
        if Instant::now() >= end {
            return Err(StartError::Join(format!(
                "no other member could say which member this is. {}",
                errors.join("; ")
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Requests a join token from one member. `tls` holds the client configuration and the server name
/// to expect; the name is `None` if each certificate names its own host.
async fn request_token_from(
    tls: Option<&(Arc<ClientConfig>, Option<&str>)>,
    address: &str,
    request: &[u8],
) -> Result<String, DisconnectReason> {
    let stream = TcpStream::connect(address).await?;
    let mut stream: BoxStream = match tls {
        None => Box::new(stream),
        Some((config, name)) => {
            let name = ServerName::try_from(name.unwrap_or(server_name_of(address)).to_owned());
            let name = name.map_err(|error| DisconnectReason::Protocol(error.to_string()))?;
            let stream = TlsConnector::from(config.clone()).connect(name, stream).await;
            Box::new(stream.map_err(|error| DisconnectReason::Tls(error.to_string()))?)
        }
    };
    let response = join::exchange(&mut stream, frame::kind::INVITE, request, frame::kind::INVITED).await?;
    String::from_utf8(response.to_vec())
        .map_err(|_| DisconnectReason::Protocol("its response is not valid text".to_owned()))
}
