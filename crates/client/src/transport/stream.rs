//! Server streams that reconnect automatically.
//!
//! A stream that ends, breaks or stays silent is opened again after a growing pause, if necessary
//! at another member. The request contains the position after which the next stream continues
//! ([`ResumableRequest::continue_after`]). Errors that a retry cannot fix are returned.

use std::time::Duration;

use tenure_wire::Method;
use tenure_wire::tenure::v1;
use tokio::time::{sleep, timeout};

use crate::transport::client::Client;
use crate::transport::credentials::Login;
use crate::transport::error::{Code, Error, Problem, read_error};
use crate::transport::grpc;

/// The longest pause between reconnect attempts.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long one member may take to open a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stream may be silent before it is considered lost. The server sends a
/// keep-alive message every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(12);

/// The request of a stream that reconnects.
pub(crate) trait ResumableRequest: Method + Clone + 'static {
    /// Whether the server sends this stream's first message immediately. If so, a silent member is
    /// skipped for another one.
    const RESPONDS_IMMEDIATELY: bool = true;

    /// Makes the next stream continue after this message.
    fn continue_after(&mut self, reply: &Self::Reply);
}

impl ResumableRequest for v1::WatchRequest {
    fn continue_after(&mut self, reply: &v1::WatchReply) {
        if !reply.resume.is_empty() {
            self.resume.clone_from(&reply.resume);
            // `revision` only applies to the first stream. Later streams continue from `resume`.
            self.revision = None;
        }
    }
}

impl ResumableRequest for v1::ConfigWatchRequest {
    const RESPONDS_IMMEDIATELY: bool = false;

    fn continue_after(&mut self, reply: &v1::ConfigWatchReply) {
        if reply.r#type() == v1::config_watch_reply::Type::Reset {
            // After a reset, the server resends the whole state. If the stream is lost before that
            // is complete, the next stream must start from the beginning.
            self.resume.clear();
        } else if !reply.resume.is_empty() {
            self.resume.clone_from(&reply.resume);
        }
    }
}

/// A stream that reconnects.
#[derive(Debug)]
pub(crate) struct ResumableStream<Q: ResumableRequest> {
    client: Client,
    pub(crate) request: Q,
    responses: Option<tonic::Streaming<Q::Reply>>,
    /// The number of failed attempts to open the stream since the last message.
    tries: u32,
    /// Whether the client has logged in again since the last message.
    has_new_login: bool,
    /// The login with which the last stream was opened.
    login: Login,
}

impl<Q: ResumableRequest> ResumableStream<Q> {
    pub(crate) fn new(client: &Client, request: Q) -> Self {
        Self {
            client: client.clone(),
            request: client.with_namespace(request),
            responses: None,
            tries: 0,
            has_new_login: false,
            login: Login::default(),
        }
    }

    /// Opens the stream within the timeout of the client, and returns the first message.
    pub(crate) async fn start(&mut self) -> Result<Q::Reply, Error> {
        self.client.await_dns().await;
        let time = self.client.timeout();
        let attempt = async {
            loop {
                match self.open().await {
                    Ok(Some(first)) => return Ok(first),
                    Ok(None) | Err(Error::Unavailable { .. }) => {
                        sleep(Duration::from_millis(50)).await
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        let late = |_| {
            Err(Error::Unavailable {
                reason: format!("no member opened the stream within {time:?}"),
            })
        };
        timeout(time, attempt).await.unwrap_or_else(late)
    }

    /// Whether the stream must be opened again.
    pub(crate) fn is_lost(&self) -> bool {
        self.responses.is_none()
    }

    /// Returns the next message, or `None` if the stream was lost, was opened, or could not be
    /// opened yet. Returns only errors that a retry cannot fix. May be dropped at any time.
    pub(crate) async fn advance(&mut self) -> Result<Option<Q::Reply>, Error> {
        let Some(responses) = &mut self.responses else {
            sleep(pause(self.tries)).await;
            self.tries = self.tries.saturating_add(1);
            return match self.open().await {
                Err(Error::Unavailable { reason }) => {
                    tracing::debug!(method = Q::PATH, reason, "stream not open yet");
                    Ok(None)
                }
                opened => opened,
            };
        };

        let reason = match timeout(SILENCE_MAX, responses.message()).await {
            Ok(Ok(Some(reply))) => return Ok(Some(self.record_message(reply))),
            Ok(Ok(None)) => "the server closed the stream".to_owned(),
            Ok(Err(status)) => {
                // An expired login is not permanent if the client can log in again.
                if let Err(error) = check_permanent(&status) {
                    let has_new_login = self.try_relogin(&error).await;
                    if !has_new_login {
                        return Err(error);
                    }
                }
                read_error(&status).reason()
            }
            Err(_) => "the server sent nothing in time".to_owned(),
        };

        // Drop the stream, so that the next call opens a new one.
        tracing::debug!(method = Q::PATH, reason, "stream lost");
        if self.tries > 0 {
            // Any message resets `tries`, so the member has opened the stream and sent nothing.
            self.client.record_outage(&reason);
        }
        self.responses = None;
        Ok(None)
    }

    /// Opens the stream at the first endpoint that accepts it. Returns the first message if it is
    /// sent at once.
    async fn open(&mut self) -> Result<Option<Q::Reply>, Error> {
        self.login = self.client.credentials().ensure_login().await?;
        let client = self.client.clone();
        let limit = OPEN_TIMEOUT.min(client.member_timeout());

        let mut members: Vec<_> = client.members_in_order().collect();
        // Do not begin with a member that opened the last stream and then sent nothing.
        let offset = self.tries.saturating_sub(1) as usize % members.len();
        members.rotate_left(offset);

        let mut reason = String::new();
        for (number, member) in members {
            let channel = member.channel();

            // Open the stream, and check at the same time that the member serves our cluster.
            let request = self.request.clone();
            let auth_token = self.login.auth_token.clone();
            let opening = async {
                let mut responses = grpc::stream(channel.clone(), &auth_token, request).await?;
                let first = if Q::RESPONDS_IMMEDIATELY { responses.message().await? } else { None };
                Ok::<_, tonic::Status>((responses, first))
            };
            let wrong_cluster = client.wrong_cluster(channel.clone());

            let failure = match timeout(limit, async { tokio::join!(opening, wrong_cluster) }).await
            {
                Ok((_, Some(wrong_cluster))) => wrong_cluster,
                Ok((Ok((responses, first)), None))
                    if first.is_some() || !Q::RESPONDS_IMMEDIATELY =>
                {
                    self.responses = Some(responses);
                    let Some(first) = first else { return Ok(None) };
                    client.set_last_member(number);
                    client.record_response();
                    return Ok(Some(self.record_message(first)));
                }
                Ok((Ok(_), None)) => "the server closed the stream".to_owned(),
                Ok((Err(status), None)) => match check_permanent(&status) {
                    Ok(()) => read_error(&status).reason(),
                    Err(error) => {
                        let has_new_login = self.try_relogin(&error).await;
                        return if has_new_login { Ok(None) } else { Err(error) };
                    }
                },
                Err(_) => format!("no response within {limit:?}"),
            };
            reason = member.remote.failure(failure);
        }

        self.client.record_outage(&reason);
        Err(Error::Unavailable { reason })
    }

    /// Logs in again if a refusal may be due to an expired login, but only once between two
    /// messages. Returns whether to retry.
    async fn try_relogin(&mut self, refused: &Error) -> bool {
        if refused.code() != Some(Code::Unauthenticated) || self.has_new_login {
            return false;
        }
        let credentials = self.client.credentials();
        // If the client already has a newer login, that one may have expired too, so allow one more
        // attempt.
        let is_newest = credentials.is_newest(&self.login);
        match credentials.renew(&self.login).await {
            Ok(is_new) => {
                self.has_new_login = is_new && is_newest;
                is_new
            }
            // No member is reachable now. The next attempt will log in again.
            Err(error) => matches!(error, Error::Unavailable { .. }),
        }
    }

    /// Remembers the position after this message.
    pub(crate) fn record_message(&mut self, reply: Q::Reply) -> Q::Reply {
        self.has_new_login = false;
        if std::mem::take(&mut self.tries) > 0 {
            self.client.record_response();
        }
        self.client.report_response(&reply);
        self.request.continue_after(&reply);
        reply
    }
}

/// Returns an error if a retry cannot help.
fn check_permanent(status: &tonic::Status) -> Result<(), Error> {
    match read_error(status) {
        Error::Refused(problem) if problem.code == Code::Compacted => {
            Err(problem.lowest_revision.map_or_else(|| Error::Refused(problem), compacted_error))
        }
        // A proxy may omit the flag `retryable`.
        error if crate::transport::outage::is_outage(&error, false) => Ok(()),
        Error::Refused(problem) if !problem.retryable => Err(Error::Refused(problem)),
        _ if status.code() == tonic::Code::Unimplemented => Err(read_error(status)),
        _ => Ok(()),
    }
}

/// The error if the changes that a watch needs are no longer stored.
pub(crate) fn compacted_error(lowest: u64) -> Error {
    let message = format!(
        "changes below revision {lowest} are no longer stored, and this watch has missed some: \
         read the current state, and watch from there"
    );
    let lowest_revision = Some(lowest);
    Error::Refused(Box::new(Problem {
        code: Code::Compacted,
        message,
        lowest_revision,
        ..Problem::default()
    }))
}

fn pause(tries: u32) -> Duration {
    if tries == 0 {
        Duration::ZERO
    } else {
        (Duration::from_millis(50) * 2_u32.saturating_pow(tries.min(10))).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permanent_error_ends_the_watch() {
        let is_lasting =
            |code: tonic::Code| check_permanent(&tonic::Status::new(code, "")).is_err();
        for code in
            [tonic::Code::InvalidArgument, tonic::Code::OutOfRange, tonic::Code::Unimplemented]
        {
            assert!(is_lasting(code), "{code}");
        }
        for code in [tonic::Code::Unavailable, tonic::Code::Unknown, tonic::Code::ResourceExhausted]
        {
            assert!(!is_lasting(code), "{code}");
        }
    }
}
