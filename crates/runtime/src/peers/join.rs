//! How a new member gets the cluster secret: it presents the secret of its join token to another
//! member.
//!
//! The new member only talks to a member whose certificate is signed by the authority in the token,
//! so a man in the middle learns neither secret. A token is refused once its member has joined or
//! was removed, or when it has expired; both sides get the reason. Until then it is a bearer
//! credential: the first process to use it becomes the member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tenure_certs::authority::{MEMBER_NAME, Secrets};
use tenure_machine::{MemberId, MemberRecord};
use tenure_replica::{Lane, PeerRefusal, RefusalKind, join_digest};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error};

use super::tls::{self, PeerIdentity};
use super::{DisconnectReason, PeerEvent, PeersShared, frame};
use crate::peers::join_token::{self, JoinToken};

/// The timeout for a join request to one member, from the first packet to the response.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Responds to a join request with the cluster secrets, or with the reason for a refusal.
pub(super) async fn admit(
    shared: &PeersShared,
    identity: PeerIdentity,
    request: &[u8],
) -> Result<String, DisconnectReason> {
    let refuse =
        |kind, reason: String| Err(DisconnectReason::Refused(PeerRefusal { kind, reason }));

    // The secrets are sent only over TLS, to a caller that has no certificate yet.
    let secrets = match &shared.tls {
        Some(tls) if identity == PeerIdentity::NoCertificate => tls.secrets(),
        _ => None,
    };
    let Some(secrets) = secrets else {
        return refuse(
            RefusalKind::Temporary,
            "the members here have no cluster secret: use a newer join token".to_owned(),
        );
    };

    let Some((member, secret)) = read_request(request) else {
        return refuse(
            RefusalKind::Temporary,
            "its request to join cannot be read: run the same release on both members".to_owned(),
        );
    };

    let record = shared.request(|reply| PeerEvent::Joining { member, reply }).await?;
    let record = check_token(record.as_ref(), &secrets, secret, crate::clock::unix_ms())
        .map_err(DisconnectReason::Refused)?;
    tracing::info!(
        member = &*record.name,
        "a new member has shown its join token and received the cluster secret"
    );
    Ok(secrets.to_text())
}

/// Checks that a join token has the right secret for its member, and can still be used.
fn check_token<'a>(
    record: Option<&'a MemberRecord>,
    secrets: &Secrets,
    secret: [u8; 16],
    now_ms: u64,
) -> Result<&'a MemberRecord, PeerRefusal> {
    let Some(record) = record else {
        // Not fatal: the joining member may have been added so recently that this member has not
        // applied the change yet.
        let reason = "this member does not know the member that the join token is for".to_owned();
        return Err(PeerRefusal { kind: RefusalKind::Temporary, reason });
    };
    let name = &record.name;
    let refuse = |reason: String| Err(PeerRefusal { kind: RefusalKind::Fatal, reason });

    // Check the secret first, so that a caller without it learns nothing else. The member table has
    // no digest for a member that was added through the etcd API: its secret is derived from the
    // cluster secret.
    let has_digest = record.join != [0; 32];
    let expected = if has_digest {
        record.join
    } else {
        join_digest(&secrets.first().invitation(record.id, join_token::expiry_of(&secret)))
    };
    if join_digest(&secret) != expected {
        return refuse(format!(
            "the join token of member `{name}` is wrong or outdated: use the newest one"
        ));
    }

    if !record.is_live() {
        return refuse(format!(
            "member `{name}` was removed from the cluster: add it again with `tenure member add`"
        ));
    }
    if record.has_registered() {
        return refuse(format!(
            "the join token of member `{name}` was used already, and works only once: `tenure \
             member replace {name} NEW-NAME --peer HOST:PORT` makes another"
        ));
    }
    if let Some(reason) = join_token::expired(record, &secret, now_ms) {
        return refuse(reason);
    }
    Ok(record)
}

fn request(token: &JoinToken) -> Vec<u8> {
    [&token.member.0.to_le_bytes()[..], &token.secret].concat()
}

/// Parses a join request. Ignores trailing bytes, which a later release may add.
fn read_request(bytes: &[u8]) -> Option<(MemberId, [u8; 16])> {
    let (member, rest) = bytes.split_first_chunk::<8>()?;
    Some((MemberId(u64::from_le_bytes(*member)), *rest.first_chunk::<16>()?))
}

/// Asks the members that the token names, until one of them sends the secrets. Returns `None` if
/// this member cannot join, after sending the reason as an event.
pub(crate) async fn fetch_secrets(
    token: &JoinToken,
    send_event: &(impl Fn(PeerEvent) + Sync),
) -> Option<Secrets> {
    let report_refusal = |by, reason| {
        send_event(PeerEvent::Refused {
            by,
            refusal: PeerRefusal { kind: RefusalKind::Fatal, reason },
        })
    };
    let Some(Ok(config)) = token.authority.map(|key| tls::join_config(&[key])) else {
        report_refusal(token.member, "the join token has no key of its cluster".to_owned());
        return None;
    };

    let mut last_summary = String::new();
    let mut pause = PAUSE_MIN;
    loop {
        // Ask each member once. Only a fatal refusal ends the attempts.
        let started = Instant::now();
        let mut errors = Vec::new();
        for (member, name, address) in &token.others {
            let result =
                tokio::time::timeout(ATTEMPT_TIMEOUT, request_secrets(&config, address, token))
                    .await;
            match result.unwrap_or(Err(DisconnectReason::Handshake(ATTEMPT_TIMEOUT))) {
                Ok(secrets) => return Some(secrets),
                Err(DisconnectReason::RefusedByPeer(refusal))
                    if refusal.kind == RefusalKind::Fatal =>
                {
                    report_refusal(*member, refusal.reason);
                    return None;
                }
                Err(end) => errors.push(format!("{name} at {address}: {end}")),
            }
        }

        // Log the errors only when they change.
        let summary = errors.join("; ");
        if summary != last_summary {
            tracing::warn!(
                "no member of the join token has accepted this member yet; it keeps trying. \
                 {summary}"
            );
            last_summary = summary;
        }

        // Subtract the time already spent on unresponsive members from the retry delay.
        tokio::time::sleep(pause.saturating_sub(started.elapsed())).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Presents the join token to the member at `address`, and returns the cluster secrets.
async fn request_secrets(
    config: &Arc<ClientConfig>,
    address: &str,
    token: &JoinToken,
) -> Result<Secrets, DisconnectReason> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = stream.map_err(|_| {
        DisconnectReason::Connect(format!("no response within {CONNECT_TIMEOUT:?}"))
    })??;

    // The handshake proves that the member belongs to the token's cluster, before the token's
    // secret is sent.
    let protocol = |reason: &str| DisconnectReason::Protocol(reason.to_owned());
    let name = MEMBER_NAME.try_into().map_err(|_| protocol("no name to ask for"))?;
    let connected = TlsConnector::from(config.clone()).connect(name, stream).await;
    let mut stream = connected.map_err(|error| {
        match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => protocol(
                "it belongs to another cluster than the join token, or the cluster secret has \
                changed since",
            ),
            Some(Error::InvalidCertificate(error)) => {
                DisconnectReason::Tls(format!("{error}; are the clocks of both machines right?"))
            }
            _ => DisconnectReason::Tls(error.to_string()),
        }
    })?;

    let body =
        exchange(&mut stream, frame::kind::JOIN, &request(token), frame::kind::JOINED).await?;
    let text = std::str::from_utf8(&body).map_err(|_| protocol("its secret cannot be read"))?;
    Secrets::parse(text).map_err(DisconnectReason::Protocol)
}

/// Sends one request instead of a hello, and returns the response. A refusal is an error.
pub(super) async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request_kind: u8,
    body: &[u8],
    response_kind: u8,
) -> Result<Bytes, DisconnectReason> {
    let mut bytes = frame::preamble(Lane::Messages).to_vec();
    frame::put(&mut bytes, request_kind, body);
    stream.write_all(&bytes).await?;
    stream.flush().await?;

    let mut buffer = BytesMut::with_capacity(frame::HELLO_MAX);
    // Only an authenticated member sends this kind, which may contain a long revocation list.
    let has_revocations =
        matches!(response_kind, frame::kind::REJOINED | frame::kind::RESTRICTIONS);
    let max = if has_revocations { frame::BODY_MAX } else { frame::HELLO_MAX };
    let first = frame::first(stream, &mut buffer, max, DisconnectReason::Io).await?;
    let (kind, body) = first.ok_or(DisconnectReason::Closed)?;

    let refused = || DisconnectReason::Protocol("it refused".to_owned());
    match kind {
        kind if kind == response_kind => Ok(body),
        frame::kind::REFUSED => {
            Err(PeerRefusal::decode(&body).map_or_else(refused, DisconnectReason::RefusedByPeer))
        }
        kind => {
            Err(DisconnectReason::Protocol(format!("it responded with a frame of kind {kind}")))
        }
    }
}
