//! Chooses the member for a request, and sends it there.

use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use prost::Name;
use tenure_wire::tenure::v1;
use tenure_wire::{Method, Plain};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

use super::retries::{RetryState, third};
use super::{Client, is_unavailable};
use crate::transport::clock::BootTime;
use crate::transport::dns::HostName;
use crate::transport::error::{Code, Error, Problem, read_error};
use crate::transport::grpc;
use crate::transport::pipeline::{Call, CallResponse, SendError, wrong_cluster};
use crate::transport::remote::Remote;

/// With [`ClientOptions::fail_fast`](crate::ClientOptions::fail_fast), how long
/// to wait for a server that refuses connections: it may be starting.
const FAIL_FAST_REFUSED: Duration = Duration::from_millis(250);
/// With [`ClientOptions::fail_fast`](crate::ClientOptions::fail_fast), how long
/// to wait for a cluster without a leader. An election usually takes less.
const FAIL_FAST_LEADERLESS: Duration = Duration::from_millis(750);
/// The maximum number of times that one call logs in again after its token has expired.
const LOGINS_MAX: u32 = 4;

/// An endpoint, with a lazily connected channel for calls that do not use the shared pipeline
/// connection, such as lists and watches.
pub(crate) struct Member {
    pub(crate) remote: Remote,
    /// The channel, and when it was created.
    channel: Mutex<(Channel, Instant)>,
}

impl Member {
    pub(super) fn new(remote: Remote) -> Self {
        let channel = Mutex::new((remote.connect_lazy(), Instant::now()));
        Self { remote, channel }
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner).0.clone()
    }
}

impl Client {
    /// Waits until the address of one member is known, or all first lookups have failed. Returns
    /// the time that this took. One silent name server would otherwise use up the default timeout.
    pub(crate) async fn await_dns(&self) -> Duration {
        let names = || self.inner.members.iter().map(|member| member.remote.host_name());
        let has_address = || names().any(|name| name.is_none_or(HostName::has_address));
        if self.has_explicit_timeout() || has_address() {
            return Duration::ZERO;
        }

        let began = Instant::now();
        let mut lookups: FuturesUnordered<_> =
            names().flatten().map(HostName::await_first_lookup).collect();
        while lookups.next().await.is_some() && !has_address() {}
        began.elapsed()
    }

    /// The reason for a try that has timed out without a connection.
    pub(super) fn connect_timeout_reason(&self) -> String {
        let dns_problem =
            self.inner.members.iter().find_map(|member| member.remote.host_name()?.problem());
        let detail = dns_problem.map(|problem| format!(" ({problem})")).unwrap_or_default();
        format!("timed out connecting to a member{detail}")
    }

    /// All members with their indexes, starting with the member that responded last.
    pub(crate) fn members_in_order(&self) -> impl Iterator<Item = (usize, &Member)> {
        let first = self.inner.last_member.load(Ordering::Relaxed);
        let members = &self.inner.members;
        (first..first + members.len())
            .map(|number| number % members.len())
            .map(|number| (number, &members[number]))
    }

    /// Gives later calls to a member a new connection, unless they have got one since `sent`.
    /// Behind a load balancer, it may lead to another member. Running calls keep the old one.
    pub(super) fn reconnect(&self, member: &Member, sent: Instant) {
        let _runtime = self.inner.runtime.enter();
        let mut channel = member.channel.lock().unwrap_or_else(PoisonError::into_inner);
        if channel.1 <= sent {
            *channel = (member.remote.connect_lazy(), Instant::now());
        }
    }

    /// Records that this member responded, so that the next call tries it first.
    pub(crate) fn set_last_member(&self, number: usize) {
        self.inner.last_member.store(number, Ordering::Relaxed);
    }

    /// Records that no endpoint has responded.
    pub(crate) fn record_outage(&self, reason: &str) {
        self.inner.outage.record_failure(reason);
    }

    /// Subscribes to the reason for the current outage. It stays `None` if
    /// [`ClientOptions::on_outage`](crate::ClientOptions::on_outage) is set.
    pub(crate) fn unreported_outages(&self) -> watch::Receiver<Option<String>> {
        self.inner.outage.unreported()
    }

    /// Records that an endpoint has responded, which ends any outage.
    pub(crate) fn record_response(&self) {
        self.inner.has_response.store(true, Ordering::Relaxed);
        self.inner.outage.record_success();
    }

    /// When to abandon a call that started at `began` and has failed on every attempt: at `until`,
    /// or sooner with
    /// [`ClientOptions::fail_fast`](crate::ClientOptions::fail_fast).
    pub(super) fn give_up_at(&self, began: Instant, until: Instant, leaderless: bool) -> Instant {
        if !self.should_fail_fast() {
            return until;
        }
        until.min(began + if leaderless { FAIL_FAST_LEADERLESS } else { FAIL_FAST_REFUSED })
    }

    /// Whether an unanswered attempt that started at `began` took at least the connect timeout. The
    /// member may only be busy, so that is not a reason to fail fast.
    pub(super) fn is_slow(&self, began: Instant) -> bool {
        began.elapsed() >= self.inner.options.connect_timeout
    }

    /// Whether to fail fast, because no server has ever responded.
    pub(super) fn should_fail_fast(&self) -> bool {
        self.inner.options.fail_fast && !self.inner.has_response.load(Ordering::Relaxed)
    }

    pub(crate) fn report_response<A: Plain + Name>(&self, response: &A) {
        if let Some(listener) = self.inner.options.on_response {
            listener(A::NAME, response.to_bytes());
        }
    }

    /// How long to wait for one member before trying the next. If there is only one, it gets the
    /// whole timeout.
    pub(crate) fn member_timeout(&self) -> Duration {
        let timeout = self.inner.options.timeout;
        if self.inner.members.len() == 1 { timeout } else { third(timeout) }
    }

    /// Closes the shared pipeline connection, unless it has received something since `sent`.
    pub(crate) fn suspect(&self, sent: Instant) {
        self.for_this_thread().inner.pipeline.suspect(sent);
    }

    /// Sends a request over the pipeline once, for callers that do their own retries.
    pub(crate) async fn send_once<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        let client = self.for_this_thread();
        client.inner.credentials.ensure_login().await?;
        let body = self.with_namespace(request).to_bytes().into();
        let CallResponse { result, link } =
            client.send(Call { path: Q::PATH, body, waits: false }).await?;
        match result {
            Ok(message) => Ok(Q::Reply::from_bytes(message)?),
            Err(error) => {
                let problem = Problem::from(error);
                if problem.code == Code::NoQuorum {
                    client.inner.pipeline.disconnect(link);
                }
                Err(Error::Refused(Box::new(problem)))
            }
        }
    }

    /// Sends a call. If the login has expired, logs in and sends it again.
    pub(super) async fn send(&self, call: Call) -> Result<CallResponse, SendError> {
        let credentials = &self.inner.credentials;
        let pipeline = &self.inner.pipeline;
        if !credentials.can_log_in() {
            return pipeline.send(call).await;
        }

        let mut logins = 0;
        loop {
            let login = credentials.current();
            let outcome = pipeline.send(call.clone()).await;
            // Only a refused login is handled here. If it came over an open connection, note which.
            let stale_link = match &outcome {
                Err(SendError::Refused(problem)) if problem.code == Code::Unauthenticated => None,
                Ok(CallResponse { result: Err(error), link })
                    if error.code == Code::Unauthenticated.name() =>
                {
                    Some(*link)
                }
                _ => return outcome,
            };

            // A password change invalidates all tokens at once. So even a newer token, or the next
            // connection, may have to be replaced.
            logins += 1;
            let is_newest = credentials.is_newest(&login);
            let renewed = match credentials.renew(&login).await {
                // The client's newer login attempt may have failed just before the password was
                // updated, so log in once more.
                Err(_) if !is_newest => credentials.renew(&credentials.current()).await?,
                renewed => renewed?,
            };
            if logins > LOGINS_MAX || !renewed {
                return outcome;
            }

            // The connection was opened with the old login, or before the service had users.
            if let Some(link) = stale_link {
                pipeline.disconnect(link);
            }
        }
    }

    /// Calls one member. If the login has expired, logs in and calls it again.
    pub(super) async fn call_member(
        &self,
        channel: Channel,
        path: &'static str,
        request: Bytes,
    ) -> Result<Bytes, Error> {
        let credentials = &self.inner.credentials;
        let login = credentials.current();
        let refused =
            match grpc::call_encoded(channel.clone(), &login.auth_token, path, request.clone())
                .await
            {
                Ok(response) => return Ok(response),
                Err(status) => read_error(&status),
            };
        if refused.code() != Some(Code::Unauthenticated) || !credentials.renew(&login).await? {
            return Err(refused);
        }
        let response =
            grpc::call_encoded(channel, &credentials.current().auth_token, path, request).await;
        response.map_err(|status| read_error(&status))
    }

    /// Returns an error message if the member behind `channel` is not in the cluster that this
    /// client's shared connection uses.
    pub(crate) async fn wrong_cluster(&self, channel: Channel) -> Option<String> {
        let ours = self.inner.pipeline.cluster();
        if ours == 0 {
            return None;
        }
        let auth_token = self.inner.credentials.current().auth_token;
        let status =
            grpc::call(channel, &auth_token, v1::StatusGetRequest::default()).await.ok()?;
        wrong_cluster(status.cluster_id, ours)
    }

    /// Sends a call that needs the record store to each member, until one can serve it. Moving the
    /// pipeline instead would break all other calls again and again while the store is down.
    ///
    /// Returns the call's final result, or `None` if the caller should keep retrying.
    pub(super) async fn try_beside_pipeline(
        &self,
        call: &Call,
        tries: &mut RetryState,
    ) -> Option<Result<Bytes, Error>> {
        if self.inner.members.len() == 1 {
            return None;
        }

        for (number, member) in self.members_in_order() {
            // A failed call does not show whether it was sent, so skip members that are down.
            if !self.is_live_member(member.channel()).await {
                continue;
            }
            let has_time = tries.may_resend(BootTime::now())
                && Instant::now() + self.member_timeout() <= tries.until;
            if !has_time {
                break;
            }

            let calling = self.call_member(member.channel(), call.path, call.body.clone());
            match timeout_at(tries.begin_try(), calling).await {
                Ok(Ok(response)) => {
                    self.set_last_member(number);
                    return Some(Ok(response));
                }
                Ok(Err(Error::Refused(problem))) if tries.should_retry_refusal(&problem) => {}
                Ok(Err(Error::Refused(problem))) => return Some(Err(tries.refused(*problem))),
                Ok(Err(error)) => tries.lost(error.reason()),
                Err(_) => tries.lost("no response in time".to_owned()),
            }
            self.set_last_member(number + 1);
        }
        None
    }

    /// Whether a member responds, and belongs to this client's cluster.
    async fn is_live_member(&self, channel: Channel) -> bool {
        let auth_token = self.inner.credentials.current().auth_token;
        let asking = grpc::call(channel, &auth_token, v1::StatusGetRequest::default());
        let status = tokio::time::timeout(self.inner.options.connect_timeout, asking).await;
        let Ok(Ok(status)) = status else { return false };
        wrong_cluster(status.cluster_id, self.inner.pipeline.cluster()).is_none()
    }

    /// Tries the members round robin until one responds.
    pub(super) async fn first_response<T, Fut>(
        &self,
        wait: Duration,
        attempt: impl Fn(Channel) -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        self.await_dns().await;
        let until = Instant::now() + self.inner.options.timeout;
        self.log_in(until).await?;
        self.while_unavailable(until, |until| self.try_each_member(until, wait, &attempt)).await
    }

    /// Tries each member at most once, until one responds. The `wait` of a long poll does not count
    /// against the deadline.
    async fn try_each_member<T, Fut>(
        &self,
        mut until: Instant,
        wait: Duration,
        attempt: &impl Fn(Channel) -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let timed_out = || Error::Unavailable { reason: "no response in time".to_owned() };
        let mut reasons = Vec::new();
        let mut last_error = timed_out();

        for (number, member) in self.members_in_order() {
            let sent = Instant::now();
            let deadline = until.min(sent + self.member_timeout()) + wait;
            let response = timeout_at(deadline, attempt(member.channel())).await;
            until += sent.elapsed().min(wait);
            if response.is_err() {
                self.reconnect(member, sent);
            }

            last_error = match response.unwrap_or_else(|_| Err(timed_out())) {
                // The error lists every member that could not be reached.
                Err(Error::Unavailable { reason }) => {
                    reasons.push(member.remote.failure(reason));
                    Error::Unavailable { reason: reasons.join("; ") }
                }
                Err(error) if is_unavailable(&error) => error,
                response => {
                    self.set_last_member(number);
                    self.record_response();
                    return response;
                }
            };

            if Instant::now() >= until {
                break;
            }
        }
        Err(last_error)
    }
}
