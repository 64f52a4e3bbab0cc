//! Serves the requests of one ZooKeeper connection, in order.
//!
//! There are two kinds of requests. Reads are served from this member's state, several in one
//! batch. Writes, `sync` and pings need the leader, and any number of them may be in flight. The
//! two kinds alternate: a batch of reads starts when all earlier requests have their responses, and
//! nothing else starts while it runs. So a read sees all earlier writes and no later ones, and the
//! event of its watch can never overtake its response.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use base64::Engine as _;
use tenure_machine::{
    Identity, Op, OpReply, Rejection, Reply, RuleErrorCode, SUPER_SCHEME, TreeChange, TreeWrite,
    Txn, ZnodeLifetime, acl_allows, perms,
};
use tenure_replica::AdmissionError;
use tenure_runtime::audit::AuditEntry;
use tenure_runtime::driver::handle::{
    AuditedRequest, DriverReply, Read, ReadResult, Request, RequestError,
};
use tenure_runtime::driver::response_queue::{Outcome, StreamItem, Tag};
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryPermit, MemoryUse, SMALL};
use tenure_runtime::listener::ClientInfo;
use tenure_runtime::tasks::quorum_loss::Interruption;
use tenure_runtime::{Consistency, Context, lock};

use crate::jute::{Reader, Write as _};
use crate::metrics::ZooKeeperMetrics;
use crate::reads::ReadBatch;
use crate::requests::{self, DecodedRequest, WriteKind};
use crate::sasl::{SaslLogin, is_kerberos};
use crate::session::{Session, renewal_of};
use crate::socket::{CloseReason, Socket};
use crate::{JUTE_MAX, ZooKeeperApi, balance};

/// The maximum frame size, unless the write limit is higher. ZooKeeper closes the connection on an
/// oversized write, and its clients then resend that write forever. Tenure rejects just the write.
const FRAME_MAX: usize = 4 << 20;
/// The server stops reading while this many requests, or bytes of requests, await a response.
const OPEN_MAX: usize = 1_000;
const OPEN_BYTES_MAX: usize = 1 << 20;
/// The server stops producing responses while this many bytes wait for the client to read.
const UNSENT_MAX: usize = 256 << 10;
/// The maximum number of `addauth` identities per client. Limited because every write carries them.
const IDENTITIES_MAX: usize = 32;
const CREDENTIALS_MAX: usize = 1 << 10;
/// A busy session is renewed at this interval, or six times per timeout if that is more often. So
/// the session expires at most one interval after its timeout, as in ZooKeeper, and never before.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// The response queue tags for a batch of reads, and for a session renewal that is not a ping. The
/// tags of other requests count up from 0.
const READS: Tag = Tag::MAX;
const RENEWAL: Tag = Tag::MAX - 1;

pub(crate) struct ClientConnection<'a> {
    server: &'a ZooKeeperApi,
    metrics: &'a ZooKeeperMetrics,
    socket: &'a mut Socket,
    address: SocketAddr,
    /// The context for reads and writes, with the client's permissions.
    context: Context,
    session: Session,
    since: Instant,
    /// All requests without a response, in order. The first `sent` of them have started.
    open: VecDeque<OpenRequest>,
    sent: usize,
    open_bytes: usize,
    /// The tag of the first request in `open`.
    first: Tag,
    /// The current batch of reads. `None` while the driver is running it.
    reads: Option<Box<ReadBatch>>,
    identities: Arc<[Identity]>,
    sasl: SaslLogin,
    /// The sequence number of the next write.
    writes: u64,
    /// The zxid for response headers: the client has received all events up to it.
    zxid: u64,
    renewed: Instant,
    /// Whether a request has arrived since the last renewal.
    must_renew: bool,
    /// Whether a request that ends the connection, such as `closeSession`, has started.
    is_closing: bool,
    has_ephemerals: bool,
    watch_bytes: usize,
    budget: Arc<ConnectionBudget>,
    permit: Option<MemoryPermit>,
}

struct OpenRequest {
    xid: i32,
    since: Instant,
    bytes: usize,
    state: RequestState,
}

enum RequestState {
    Waiting(DecodedRequest),
    Reading,
    Writing(WriteKind),
    Syncing(Vec<u8>),
    Pinging,
    Closing,
    /// The response is ready and waits for earlier responses. If `is_last`, the connection closes
    /// after it.
    Responded {
        response: Vec<u8>,
        is_last: bool,
    },
}

impl RequestState {
    /// A ready response after which the connection stays open.
    fn responded(response: Vec<u8>) -> Self {
        Self::Responded { response, is_last: false }
    }
}

impl<'a> ClientConnection<'a> {
    pub(crate) fn new(
        server: &'a ZooKeeperApi,
        context: Context,
        session: Session,
        peer: ClientInfo,
        socket: &'a mut Socket,
    ) -> Self {
        let metrics = &*server.metrics;
        metrics.connections.add(1);
        lock(&server.balance).record_connection();

        // For ACLs, a client starts with its IP address as an identity, and with its certificate's
        // subject if it has one.
        let identities: Arc<[_]> =
            Arc::new([("ip".into(), peer.address.ip().to_canonical().to_string().into())]);
        let mut connection = Self {
            server,
            metrics,
            socket,
            address: peer.address,
            reads: Some(Box::new(ReadBatch::new(
                session.id,
                identities.clone(),
                context.audit_entry.clone(),
                peer.budget.clone(),
            ))),
            context,
            zxid: session.seen.0,
            session,
            since: Instant::now(),
            open: VecDeque::new(),
            sent: 0,
            open_bytes: 0,
            first: 0,
            identities,
            sasl: SaslLogin::default(),
            writes: 0,
            renewed: Instant::now(),
            must_renew: false,
            is_closing: false,
            has_ephemerals: false,
            watch_bytes: 0,
            budget: peer.budget,
            permit: None,
        };
        if let Some(subject) = peer.subject {
            connection.add_identity("x509", &subject);
        }
        connection
    }

    pub(crate) async fn serve(mut self) -> Result<(), CloseReason> {
        let ended = self.run().await;
        if self.must_renew {
            // Renew the session one last time, because its timeout must run from the client's last
            // request.
            self.renew(RENEWAL).await?;
        }
        match ended {
            // Log the reason: the operator has to act, and ZooKeeper's protocol has no error code
            // for these failures.
            Err(CloseReason::Failed(
                failure @ RequestError::Refused(
                    AdmissionError::Memory(_)
                    | AdmissionError::DiskFull
                    | AdmissionError::StatesDiffer,
                ),
            )) => Err(CloseReason::Refused(failure.to_string())),
            ended => ended,
        }
    }

    /// The connection's event loop. It only ends with a reason to close the connection.
    async fn run(&mut self) -> Result<(), CloseReason> {
        let mut interruption = Interruption::of(&self.context.handle);
        let mut interrupted = pin!(interruption.wait());
        let mut renewal = pin!(tokio::time::sleep(Duration::ZERO));
        let renew_every = RENEW_INTERVAL.min(Duration::from_millis(self.session.ttl_ms / 6));

        loop {
            // Do all the work that is ready. Replies wait while the client is not reading.
            while self.socket.unsent() < UNSENT_MAX
                && let Some((tag, item)) = self.session.receiver.try_next()
            {
                self.handle_item(tag, item)?;
            }
            self.read_requests()?;
            self.start_requests().await?;
            self.charge_memory()?;

            // Any request keeps the session alive, but one renewal per interval is enough.
            let renew_at = tokio::time::Instant::from(self.renewed + renew_every);
            if self.must_renew && renew_at <= tokio::time::Instant::now() {
                self.renew(RENEWAL).await?;
            } else if self.must_renew && renewal.deadline() != renew_at {
                renewal.as_mut().reset(renew_at);
            }

            let may_read = self.may_read();
            let may_respond = self.socket.unsent() < UNSENT_MAX;
            tokio::select! {
                biased;
                exchanged = self.socket.exchange(may_read) => exchanged?,
                () = self.session.receiver.ready(), if may_respond => {}
                () = &mut renewal, if self.must_renew => {}
                failure = &mut interrupted => return Err(failure.into()),
            }
        }
    }

    fn may_read(&self) -> bool {
        self.open.len() < OPEN_MAX && self.open_bytes < OPEN_BYTES_MAX
    }

    /// Charges the connection's buffers and watches to the memory budget.
    fn charge_memory(&mut self) -> Result<(), CloseReason> {
        let bytes = self.socket.bytes() + self.open_bytes + self.watch_bytes;
        let counted = match &mut self.permit {
            Some(permit) => permit.resize(bytes),
            None if bytes < SMALL => Ok(()),
            None => self
                .budget
                .reserve(MemoryUse::Response, bytes)
                .map(|permit| self.permit = Some(permit)),
        };
        let reason =
            "of requests, responses and watches, which --memory-buffer-limit does not allow";
        counted.map_err(|_| CloseReason::Refused(format!("it needs {bytes} bytes {reason}")))
    }

    /// Decodes the requests that have arrived in full, and queues them to be started.
    fn read_requests(&mut self) -> Result<(), CloseReason> {
        let before = self.open.len();
        let write_max = self.server.write_max;

        while self.may_read()
            && let Some(frame) = self.socket.try_frame(FRAME_MAX.max(write_max + JUTE_MAX))?
        {
            let bytes = frame.len();
            let reader = &mut Reader(frame);
            let xid = reader.int()?;
            let opcode = reader.int()?;
            let mut work = requests::decode(opcode, reader)
                .unwrap_or(DecodedRequest::Respond(requests::MARSHALLING));

            // The client only gets an error code for a write that is too large, so log the reason.
            if let DecodedRequest::Write(changes, _) = &work
                && bytes > write_max
            {
                if self.server.may_log("write") {
                    let client = self.address;
                    let path = changes.first().map_or("", TreeChange::path);
                    let limit = format!("the limit is {write_max} (--max-request-bytes)");
                    tracing::warn!(
                        %client,
                        "refused a write of {bytes} bytes to {path:.500}: {limit}"
                    );
                }
                work = DecodedRequest::Respond(requests::BAD_ARGUMENTS);
            }

            self.open_bytes += bytes;
            self.open.push_back(OpenRequest {
                xid,
                since: Instant::now(),
                bytes,
                state: RequestState::Waiting(work),
            });
        }

        // Any request shows that the client is alive.
        if self.open.len() > before {
            self.metrics.received.add((self.open.len() - before) as u64);
            self.must_renew = true;
        }
        Ok(())
    }

    /// Starts the waiting requests that the ordering rules allow.
    async fn start_requests(&mut self) -> Result<(), CloseReason> {
        while self.reads.is_some() && !self.is_closing && self.socket.unsent() < UNSENT_MAX {
            self.require_login();
            match self.open.front().map(|open| &open.state) {
                Some(RequestState::Reading | RequestState::Waiting(DecodedRequest::Read(_))) => {
                    return self.start_reads().await;
                }
                _ => {
                    let sent = self.sent;
                    self.start_non_reads().await?;
                    if self.sent == sent {
                        break;
                    }
                    self.send_responses()?;
                }
            }
        }
        Ok(())
    }

    async fn start_reads(&mut self) -> Result<(), CloseReason> {
        let Some(mut reads) = self.reads.take() else { return Ok(()) };
        while let Some(
            open @ OpenRequest { state: RequestState::Waiting(DecodedRequest::Read(_)), .. },
        ) = self.open.get_mut(self.sent)
        {
            if let RequestState::Waiting(DecodedRequest::Read(read)) =
                std::mem::replace(&mut open.state, RequestState::Reading)
            {
                reads.waiting.push_back((open.xid, read));
            }
            self.sent += 1;
        }
        reads.zxid = self.zxid;
        reads.identities = self.identities.clone();
        let batch = vec![(READS, Request::Read(Read::Custom(reads), Consistency::Stale))];
        Ok(self.context.request_all(self.session.receiver.queue(), batch).await?)
    }

    /// Starts all waiting requests up to the next read.
    async fn start_non_reads(&mut self) -> Result<(), CloseReason> {
        let mut requests = Vec::new();
        while !self.is_closing
            && let Some(open) = self.open.get_mut(self.sent)
            && !matches!(open.state, RequestState::Waiting(DecodedRequest::Read(_)))
        {
            // The first `sent` open requests have started, and their tags count up from `first`.
            // Take the request out of its slot. `Reading` is only a placeholder here.
            let tag = self.first + self.sent as u64;
            let RequestState::Waiting(work) =
                std::mem::replace(&mut open.state, RequestState::Reading)
            else {
                panic!("a request has begun twice")
            };

            // Logins and errors are answered here. Writes and syncs go to the driver as one batch.
            self.open[self.sent].state = match work {
                DecodedRequest::Read(_) => panic!("reads begin in batches"),
                DecodedRequest::Respond(code) => RequestState::responded(requests::code_only(code)),
                DecodedRequest::Refuse(code) => self.refuse(code),
                DecodedRequest::Digest(credentials) => {
                    let is_added = credentials.len() <= CREDENTIALS_MAX
                        && self.add_identity("digest", &digest(&credentials));
                    self.respond_to_login(is_added)
                }
                DecodedRequest::X509 => self.respond_to_login(self.has_scheme("x509")),
                DecodedRequest::Sasl(token) => self.continue_sasl(&token),
                DecodedRequest::Write(changes, kind) => {
                    let entry = self.audit_entry(
                        kind.call(),
                        "path",
                        changes.iter().map(TreeChange::path),
                    )?;
                    requests.push((tag, Request::Write(Txn::of(self.write(changes))), entry));
                    RequestState::Writing(kind)
                }
                DecodedRequest::Sync(response) => {
                    // A sync is a linearizable read of an empty transaction.
                    let read = Request::Read(Read::Txn(Txn::default()), Consistency::Linearizable);
                    requests.push((tag, read, None));
                    RequestState::Syncing(response)
                }
                // Only the leader can renew the session, so a partitioned member does not respond
                // to pings.
                DecodedRequest::Ping => {
                    self.renew(tag).await?;
                    RequestState::Pinging
                }
                DecodedRequest::Close => {
                    self.submit(std::mem::take(&mut requests)).await?;
                    self.start_close(tag).await?;
                    RequestState::Closing
                }
            };

            self.sent += 1;
            // Check the next request only now, because this one may have been its login.
            self.require_login();
        }
        self.submit(requests).await
    }

    /// Submits the end of the session. No later request is started.
    async fn start_close(&mut self, tag: Tag) -> Result<(), CloseReason> {
        let entry =
            self.audit_entry("/zookeeper/Close", "session", [&*self.session.id.0.to_string()])?;
        self.is_closing = true;
        self.must_renew = false;

        // Precede the session's end with an empty write, which fails if the session has moved to
        // another connection.
        let then =
            vec![self.write(Vec::new()), Op::SessionEnd { session: self.session.id, token: None }];
        let end = Request::Write(Txn { then, ..Txn::default() });
        let queue = self.session.receiver.queue();
        self.context.request_all_audited(queue, vec![(tag, end, entry)]).await?;
        Ok(())
    }

    async fn submit(&mut self, requests: Vec<AuditedRequest>) -> Result<(), CloseReason> {
        if !requests.is_empty() {
            self.context.request_all_audited(self.session.receiver.queue(), requests).await?;
        }
        Ok(())
    }

    async fn renew(&mut self, tag: Tag) -> Result<(), RequestError> {
        self.renewed = Instant::now();
        self.must_renew = false;
        let renewal = Request::Renew(renewal_of(self.session.id));
        self.context.request_all(self.session.receiver.queue(), vec![(tag, renewal)]).await
    }

    /// Rejects a request with `code`, as the last response of the connection. No later request
    /// starts.
    fn refuse(&mut self, code: i32) -> RequestState {
        self.is_closing = true;
        RequestState::Responded { response: requests::code_only(code), is_last: true }
    }

    /// Adds an identity that the client has proved. Returns false if it has too many.
    fn add_identity(&mut self, scheme: &str, id: &str) -> bool {
        let identity: Identity = (scheme.into(), id.into());
        if !self.identities.contains(&identity) {
            if self.identities.len() > IDENTITIES_MAX {
                return false;
            }
            let as_super = self
                .server
                .logins
                .super_users
                .contains(&identity)
                .then(|| (SUPER_SCHEME.into(), "".into()));
            self.identities =
                self.identities.iter().cloned().chain([identity]).chain(as_super).collect();
        }
        true
    }

    fn has_scheme(&self, wanted: &str) -> bool {
        self.identities.iter().any(|(scheme, _)| **scheme == *wanted)
    }

    fn respond_to_login(&mut self, is_valid: bool) -> RequestState {
        if is_valid {
            RequestState::responded(requests::code_only(requests::OK))
        } else {
            self.refuse(requests::AUTH_FAILED)
        }
    }

    fn continue_sasl(&mut self, token: &[u8]) -> RequestState {
        let step = match &self.server.logins.passwords {
            _ if is_kerberos(token) => {
                Err("Kerberos is not supported: use DIGEST-MD5 or a client certificate")
            }
            Some(passwords) => self.sasl.step(token, passwords),
            None => Err("this member has no JAAS file: see `tenure zookeeper`"),
        };
        match step {
            Ok((token, user)) => {
                if user.is_some_and(|user| !self.add_identity("sasl", &user)) {
                    return self.refuse(requests::AUTH_FAILED);
                }
                let mut response = requests::code_only(requests::OK);
                response.text(&token);
                RequestState::responded(response)
            }
            Err(reason) => {
                if self.server.may_log("sasl") {
                    tracing::warn!(client = %self.address, "a SASL login has failed: {reason}");
                }
                match self.server.logins.passwords {
                    Some(_) => self.refuse(requests::AUTH_FAILED),
                    None => RequestState::responded(requests::code_only(requests::UNIMPLEMENTED)),
                }
            }
        }
    }

    /// Refuses the next request, unless it is a login or the client has a required identity.
    fn require_login(&mut self) {
        let required = &self.server.logins.required_schemes;
        if !required.is_empty()
            && !required.iter().any(|scheme| self.has_scheme(scheme))
            && let Some(OpenRequest { state: RequestState::Waiting(next), .. }) =
                self.open.get_mut(self.sent)
            && !matches!(
                next,
                DecodedRequest::Digest(_) | DecodedRequest::Sasl(_) | DecodedRequest::Respond(_)
            )
        {
            *next = DecodedRequest::Refuse(requests::LOGIN_REQUIRED);
        }
    }

    fn write(&mut self, changes: Vec<TreeChange>) -> Op {
        let is_ephemeral = |change: &TreeChange| match change {
            TreeChange::Create(new) => new.lifetime == ZnodeLifetime::Session,
            _ => false,
        };
        self.has_ephemerals |= changes.iter().any(is_ephemeral);

        let write = TreeWrite {
            session: self.session.id,
            connection: self.session.connection,
            number: self.writes,
            identities: self.identities.to_vec(),
            changes,
        };
        self.writes += 1;
        Op::Tree(Box::new(write))
    }

    /// The audit log entry for a write, if the log is enabled. The driver writes its line. Fails if
    /// the write could not be recorded.
    fn audit_entry<'n>(
        &self,
        call: &'static str,
        field: &str,
        names: impl IntoIterator<Item = &'n str>,
    ) -> Result<Option<Arc<AuditEntry>>, CloseReason> {
        let Some(connection) = &self.context.audit_entry else { return Ok(None) };
        let entry = connection.for_request(call, None);
        if entry.must_be_refused() {
            return Err(CloseReason::Refused(format!(
                "the audit log {} cannot be written",
                entry.file()
            )));
        }
        names.into_iter().for_each(|name| entry.add_name(field, name));
        Ok(Some(Arc::new(entry)))
    }

    /// Handles a reply or a watch event from the response queue.
    fn handle_item(&mut self, tag: Tag, item: StreamItem) -> Result<(), CloseReason> {
        match item {
            StreamItem::Reply(outcome) => return self.handle_reply(tag, outcome),
            StreamItem::Znodes(events) => {
                for event in events.iter() {
                    if acl_allows(&event.acl, &self.identities, perms::READ) {
                        let zxid = event.revision.0 as i64;
                        requests::put_event(&mut self.socket.out, event.kind, &event.path, zxid);
                        self.metrics.sent.add(1);
                    }
                }
            }
            // The session has ended or moved to another connection. If the client asked to close
            // it, wait for that response instead.
            StreamItem::Change(change, _)
                if change.record.mod_revision() > self.session.connection && !self.is_closing =>
            {
                return Err(CloseReason::Normal);
            }
            // Events were lost. Close the connection, so that the client reconnects and sets its
            // watches again.
            StreamItem::Behind(_) | StreamItem::History(Err(_)) => return Err(CloseReason::Normal),
            StreamItem::Change(..) | StreamItem::History(Ok(_)) | StreamItem::Progress(_) => {}
        }
        Ok(())
    }

    /// Handles the driver's reply to a renewal, a batch of reads, or a single request.
    fn handle_reply(&mut self, tag: Tag, outcome: Outcome) -> Result<(), CloseReason> {
        match outcome? {
            // The session has ended.
            DriverReply::Renewed(replies, _)
                if !replies.iter().all(Result::is_ok) && !self.is_closing =>
            {
                Err(CloseReason::Normal)
            }
            DriverReply::Renewed(..) if tag == RENEWAL => Ok(()),
            DriverReply::Read(Ok(ReadResult::Custom(reads)), _) => {
                let reads: Box<dyn std::any::Any> = reads;
                let reads: Box<ReadBatch> =
                    reads.downcast().expect("the driver returns what it was given");
                if let Some(exceeded) = reads.refusal {
                    return Err(CloseReason::Refused(format!(
                        "a read was refused (--memory-buffer-limit): {exceeded}"
                    )));
                }
                self.finish_reads(reads);
                Ok(())
            }
            reply => self.finish_request(tag, reply),
        }
    }

    /// Turns the reply to the open request `tag` into its response, and sends the responses that
    /// are next in order.
    fn finish_request(&mut self, tag: Tag, reply: DriverReply) -> Result<(), CloseReason> {
        let index = (tag - self.first) as usize;
        let is_only_one_in_flight = self.sent == 1;

        // If `is_last`, the connection closes after the response.
        let (response, revision, is_last) = match (&self.open[index].state, reply) {
            (RequestState::Writing(kind), DriverReply::Write(written)) => {
                let Reply { revision, result, .. } = written.reply;
                let result =
                    result.as_ref().map(|done| done.results.first()).map_err(Rejection::cause);
                let response = match result {
                    Ok(Some(OpReply::Tree(reply))) => kind.encode_response(reply),
                    // The user lacks the permission. The write did not consume its sequence number,
                    // so the next write reuses it. That only works if no later write is in flight.
                    Err(Rejection::Refused(refusal))
                        if refusal.code == RuleErrorCode::Denied && is_only_one_in_flight =>
                    {
                        self.writes -= 1;
                        requests::code_only(requests::NO_AUTH)
                    }
                    // The session has ended, or the write came out of order or on an old
                    // connection.
                    Err(Rejection::SessionExpired { .. }) => return Err(CloseReason::Normal),
                    Err(Rejection::Refused(refusal)) if refusal.code == RuleErrorCode::Fenced => {
                        return Err(CloseReason::Normal);
                    }
                    Err(refused) => return Err(CloseReason::Refused(refused.to_string())),
                    Ok(other) => panic!("a write got the reply {other:?}"),
                };
                (response, revision, false)
            }
            (RequestState::Syncing(response), DriverReply::Read(_, revision)) => {
                (response.clone(), revision, false)
            }
            // A ping is the moment at which an idle client can be moved to another member.
            (RequestState::Pinging, DriverReply::Renewed(_, revision)) => {
                (requests::code_only(requests::OK), revision, self.should_move())
            }
            (RequestState::Closing, DriverReply::Write(written))
                if written.reply.result.is_err() =>
            {
                return Err(CloseReason::Normal);
            }
            (RequestState::Closing, DriverReply::Write(written)) => {
                (requests::code_only(requests::OK), written.reply.revision, true)
            }
            _ => panic!("the response does not belong to request {tag}"),
        };

        self.zxid = self.zxid.max(revision.0);
        self.open[index].state = RequestState::Responded { response, is_last };
        self.send_responses()
    }

    /// True if this client is idle and should connect to another member.
    fn should_move(&self) -> bool {
        let client = balance::Candidate {
            session: self.session.id,
            since: self.since,
            is_resumed: self.session.is_resumed,
            has_ephemerals: self.has_ephemerals,
        };
        let is_idle = self.open.len() == 1 && !self.socket.has_more();
        is_idle
            && lock(&self.server.balance).should_disconnect(
                Instant::now(),
                &client,
                self.metrics.connections.get(),
            )
    }

    fn finish_reads(&mut self, mut reads: Box<ReadBatch>) {
        if self.socket.out.is_empty() {
            std::mem::swap(&mut self.socket.out, &mut reads.out);
        } else {
            self.socket.out.append(&mut std::mem::take(&mut reads.out));
        }
        while self.sent > reads.waiting.len() {
            self.finish_first();
        }

        self.zxid = reads.zxid;
        self.watch_bytes = reads.watch_bytes;
        reads.permit = None;

        if let Some((path, bytes)) =
            reads.longest.take().filter(|(_, bytes)| *bytes > self.server.write_max)
            && self.server.may_log("response")
        {
            let hint = "clients may refuse that (jute.maxbuffer)";
            tracing::warn!(
                client = %self.address,
                "the response for {path:.500} has {bytes} bytes: {hint}"
            );
        }
        self.reads = Some(reads);
    }

    /// Sends the ready responses that have no pending request before them.
    fn send_responses(&mut self) -> Result<(), CloseReason> {
        while let Some(OpenRequest {
            xid,
            state: RequestState::Responded { response, is_last },
            ..
        }) = self.open.front()
        {
            let is_last = *is_last;
            requests::put_frame(&mut self.socket.out, *xid, self.zxid as i64, |out| {
                out.extend_from_slice(response)
            });
            self.finish_first();
            if is_last {
                return Err(CloseReason::Normal);
            }
        }
        Ok(())
    }

    fn finish_first(&mut self) {
        let done = self.open.pop_front().expect("a request gets one response");
        self.first += 1;
        self.sent -= 1;
        self.open_bytes -= done.bytes;
        let took = done.since.elapsed().as_micros() as u64;
        self.metrics.sent.add(1);
        self.metrics.latency.add(took);
        self.metrics.latency_max.fetch_max(took, Ordering::Relaxed);
    }
}

impl Drop for ClientConnection<'_> {
    fn drop(&mut self) {
        self.metrics.connections.sub(1);
    }
}

/// The ACL id for `user:password`: the user name and a SHA-1 digest.
fn digest(credentials: &[u8]) -> Box<str> {
    let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, credentials);
    let user = credentials.split(|byte| *byte == b':').next().unwrap_or_default();
    let hash = base64::engine::general_purpose::STANDARD.encode(hash);
    format!("{}:{hash}", String::from_utf8_lossy(user)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example from ZooKeeper's documentation.
    #[test]
    fn a_digest_matches_zookeeper() {
        assert_eq!(&*digest(b"super:test"), "super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
    }
}
