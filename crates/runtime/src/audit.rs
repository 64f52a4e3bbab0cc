//! The audit log, which records changes, logins and refusals, each with its caller and time.
//!
//! When a call ends, it becomes one line of JSON at the member that received it. A line contains
//! the names that the call is about, and never a value, payload, password or token: only the fields
//! in `NAMES` are read from a message.
//!
//! # How it works
//!
//! Each call has an [`AuditEntry`]. `server/src/audit.rs` creates it for every method, so it sees
//! both gRPC and JSON calls. Each request of a pipeline or of a ZooKeeper connection has its own.
//! Without an audit log, calls do no extra work. Lines wait in a queue, and a separate thread
//! writes them.
//!
//! A handler is dropped when its caller disconnects, but a proposed write still takes effect. So
//! each write takes the entry with it to the driver, as an [`AuditedWrite`]. If no handler holds
//! an [`OpenRecord`] when the driver learns the outcome, the driver writes the line.
//!
//! # What you can rely on
//!
//! - A change has a line with its outcome, whatever the caller or the handler does after it was
//!   proposed.
//! - No call waits for the log. If the queue is full, lines are lost and counted, and the log later
//!   reports how many are missing.
//! - With `--audit-required`, changes are refused while the log cannot be written. Reads, logins
//!   and renewals continue. The lines of changes that were already proposed are never dropped.
//! - The file may be renamed or truncated while it is written. No line is split between two files.
//! - Refused callers cannot fill the log. Their lines are short. After a few of them, further
//!   refusals are only counted, with one line for each `WINDOW`.
//!
//! A line is written after the response, so the last lines are lost if the process is killed.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs::{File, Metadata};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use serde::Serializer as _;
use serde_json::Value;
use tenure_machine::{Call, Query};
use tenure_wire::tenure::v1;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

use crate::call::{Code, Status};
use crate::config::Config;
use crate::descriptors::{
    Cardinality, FieldType, MessageLayout, RawValue, descriptors, next_field,
};
use crate::limits::network;
use crate::lock;
use crate::metrics::{Counter, Exposition};

/// The maximum total size of the lines that wait to be written.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// The pause before a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How often an idle thread checks whether the file was renamed.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A write to the log file that takes longer than this counts as failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long shutdown waits for the last lines to be written.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Size limits for the names in one line, as (total, per name). Refused calls have lower limits.
const NAMES_BYTES: (usize, usize) = (16 << 10, 1 << 10);
const REFUSED_NAMES_BYTES: (usize, usize) = (256, 128);
/// The period in which refusals are counted.
const WINDOW: Duration = Duration::from_secs(10);
/// How many refusals are logged individually in each window: per user, and per network of
/// unauthenticated callers.
const USER_LINES: u64 = 100;
const ANONYMOUS_LINES: u64 = 10;
/// The maximum number of networks whose refusals are counted separately. Further networks share one
/// count.
const NETWORKS_MAX: usize = 1_000;
/// The call in the line of a write that undoes what another call has begun.
const CLEANUP: &str = "/tenure/Cleanup";
const PIPELINE: &str = "/tenure.v1.Pipeline/Stream";
/// The maximum nesting depth to which a message is searched for names.
const DEPTH: usize = 64;

/// The fields that are logged, in all messages. No other field is ever read.
const NAMES: &str = "ID end end_bytes id ids instance key key_bytes kind lease name name_bytes \
    names namespace path peer pool prefix queue queues range_end reason role roles scope service \
    session user";
/// The methods that only read or keep something alive, by the last part of their path. Calls of
/// native primitives are classified by the state machine's list of calls.
const READS: &str = "AuthStatus Get Hash HashKV Heartbeat History KeepAlive Leader LeaseKeepAlive \
    LeaseLeases LeaseTimeToLive List MemberList Observe Poll Range RangeStream Renew RoleGet \
    RoleList Status Stream UserGet UserList Watch";

/// The kind of a call, which decides whether it is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuditCategory {
    Change,
    Login,
    /// Always logged, but not refused by `--audit-required`: backups, logouts, alarms, cleanups
    /// and ZooKeeper connections.
    Notable,
    /// A read or a keepalive. Logged only with `--audit-reads`, if it is refused, or if it changes
    /// something that watchers see, such as the health of a service.
    Read,
}

fn category_of(path: &str) -> AuditCategory {
    let method = path.rsplit_once('/').map_or(path, |(_, method)| method);
    match path {
        "/etcdserverpb.Auth/Authenticate" | "/tenure.v1.Access/Login" => AuditCategory::Login,
        "/tenure.v1.Access/Logout"
        | "/etcdserverpb.Maintenance/Snapshot"
        | "/etcdserverpb.Maintenance/Alarm"
        | "/consul/Snapshot"
        | "/zookeeper/Connect"
        | CLEANUP
        | "/tenure.v1.Snapshots/Follow"
        | "/tenure.v1.Snapshots/Save" => AuditCategory::Notable,
        _ if Query::PATHS.contains(&path) => AuditCategory::Read,
        _ if Call::PATHS.iter().any(|(known, _)| *known == path) && method != "Heartbeat" => {
            AuditCategory::Change
        }
        _ if has_word(READS, method) => AuditCategory::Read,
        // A new method counts as a change until it is listed as a read.
        _ => AuditCategory::Change,
    }
}

/// The message descriptors of a method's request and response.
fn shapes_of(path: &str) -> Option<(&'static MessageLayout, &'static MessageLayout)> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let method = descriptors()
        .get_service_by_name(service)?
        .methods()
        .find(|known| known.name() == method)?;
    Some((
        MessageLayout::named(method.input().full_name()),
        MessageLayout::named(method.output().full_name()),
    ))
}

/// True if the protobuf descriptors have a method with this path.
pub fn is_described(path: &str) -> bool {
    shapes_of(path).is_some()
}

fn has_word(words: &str, wanted: &str) -> bool {
    words.split(' ').any(|word| word == wanted)
}

/// The log: a queue of lines, and the thread that writes them.
#[derive(Debug)]
pub struct Audit {
    member: String,
    clock: fn() -> u64,
    /// The path of the audit log file; `-` means standard error.
    path: PathBuf,
    logs_reads: bool,
    is_required: bool,
    queue: Mutex<LineQueue>,
    wake: Condvar,
    /// Notified when the writer thread has ended.
    done: Notify,
    lines: Counter,
    lost: Counter,
}

#[derive(Debug, Default)]
struct LineQueue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The number of lost lines that have not been reported in the log yet.
    lost: u64,
    /// The last write failed.
    is_failing: bool,
    /// When the write in progress started, if any.
    busy: Option<Instant>,
    is_ending: bool,
    refusals: HashMap<RefusedCaller, RefusalWindow>,
    /// When the writer thread last checked for expired refusal windows.
    windows_checked_at: Option<Instant>,
}

/// The key by which refusals are counted: a user, or the network of unauthenticated callers.
type RefusedCaller = (Option<Arc<str>>, Option<IpAddr>);

/// The refusals of one caller in one `WINDOW`.
#[derive(Debug)]
struct RefusalWindow {
    started: Instant,
    /// The start of the window, formatted for the log.
    since: Value,
    count: u64,
    /// The number of refusals that were counted but not logged individually.
    omitted: u64,
}

impl LineQueue {
    fn push(&mut self, line: Vec<u8>) {
        self.bytes += line.len();
        self.lines.push_back(line);
    }

    fn is_writable(&self) -> bool {
        !self.is_failing
            && self.bytes < QUEUE_BYTES_MAX / 2
            && self.busy.is_none_or(|since| since.elapsed() < WRITE_TIMEOUT)
    }
}

impl Audit {
    /// Opens the audit log, if one is configured. Also returns the function that the writer thread
    /// must run. The error is a message for the operator.
    pub fn open(
        config: &Config,
    ) -> Result<Option<(Arc<Self>, impl FnOnce() + Send + use<>)>, String> {
        let Some(path) = &config.audit_log else { return Ok(None) };
        let audit = Arc::new(Self {
            member: config.name.clone(),
            clock: config.clock,
            path: path.clone(),
            logs_reads: config.audit_reads,
            is_required: config.audit_required,
            queue: Mutex::default(),
            wake: Condvar::new(),
            done: Notify::new(),
            lines: Counter::default(),
            lost: Counter::default(),
        });

        // Opening a pipe blocks until it has a reader, so the writer thread opens it later.
        let is_pipe = std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo());
        let mut file = if is_pipe {
            None
        } else {
            Some(open(path).map_err(|error| cannot_open(path, &error))?)
        };

        if !audit.is_stderr() {
            // Log rotation tools send SIGHUP, which would end the process. The writer thread
            // detects a renamed file without the signal.
            let _ = signal(SignalKind::hangup());
        }

        // A weak reference lets the writer thread end if the server fails to start.
        let log = Arc::downgrade(&audit);
        let write_lines = move || {
            while let Some(log) = log.upgrade()
                && let Some(line) = log.next()
            {
                let result = write(&mut file, &log.path, &line);
                log.finish_write(result, line);
            }
        };
        Ok(Some((audit, write_lines)))
    }

    /// Creates the audit entry for a new call. `request` is its message, unless it is a stream.
    pub fn new_entry(
        self: &Arc<Self>,
        path: &'static str,
        address: Option<SocketAddr>,
        request: Option<Bytes>,
    ) -> AuditEntry {
        let call = Mutex::new(CallState { request, ..CallState::default() });
        AuditEntry {
            audit: self.clone(),
            category: category_of(path),
            path,
            address,
            caller: Mutex::default(),
            call,
        }
    }

    /// Waits a limited time for the remaining lines to be written.
    pub async fn finish(&self) {
        lock(&self.queue).is_ending = true;
        self.wake.notify_one();
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.done.notified()).await.is_err() {
            tracing::warn!(
                "the last lines of the audit log {} could not be written",
                self.path.display()
            );
        }
    }

    /// Whether lines can be written at present.
    pub fn is_writable(&self) -> bool {
        lock(&self.queue).is_writable()
    }

    pub fn metrics(&self, out: &mut Exposition) {
        out.counter(
            "tenure_audit_lines_total",
            "Lines of the audit log.",
            &[],
            self.lines.get() as f64,
        );
        let help = "Lines missing in the audit log because it could not be written.";
        out.counter("tenure_audit_lost_lines_total", help, &[], self.lost.get() as f64);
        let help = "Whether the audit log can be written.";
        out.gauge("tenure_audit_writable", help, &[], f64::from(u8::from(self.is_writable())));
    }

    /// Whether the audit log is written to standard error. The server log is written there too, so
    /// a blocked audit write cannot be reported.
    fn is_stderr(&self) -> bool {
        self.path.as_os_str() == "-"
    }

    fn time(&self) -> Value {
        let time = jiff::Timestamp::from_millisecond((self.clock)() as i64).unwrap_or_default();
        format!("{time:.3}").into()
    }

    /// Queues an audit line for writing, unless the queue would then exceed `max` bytes.
    fn put(&self, line: Vec<u8>, max: usize) {
        let mut queue = lock(&self.queue);
        if queue.bytes + line.len() <= max {
            self.report_lost(&mut queue);
            queue.push(line);
            self.lines.add(1);
            self.wake.notify_one();
            return;
        }
        queue.lost += 1;
        self.lost.add(1);
        let is_first = queue.lost == 1;
        drop(queue);
        if is_first && !self.is_stderr() {
            tracing::error!(
                "the audit log {} loses lines: see tenure_audit_lost_lines_total",
                self.path.display()
            );
        }
    }

    /// If lines were lost, adds a line that reports how many.
    fn report_lost(&self, queue: &mut LineQueue) {
        if queue.lost > 0 {
            let lost = std::mem::take(&mut queue.lost);
            queue.push(to_line(vec![("time", self.time()), ("lost_lines", lost.into())]));
        }
    }

    /// Counts a refusal. Returns true if it should be logged individually.
    fn count_refusal(&self, mut caller: RefusedCaller) -> bool {
        let mut queue = lock(&self.queue);
        let max = if caller.0.is_some() { USER_LINES } else { ANONYMOUS_LINES };
        if caller.0.is_none()
            && queue.refusals.len() >= NETWORKS_MAX
            && !queue.refusals.contains_key(&caller)
        {
            caller.1 = None;
        }
        let new =
            || RefusalWindow { started: Instant::now(), since: self.time(), count: 0, omitted: 0 };
        let refusals = queue.refusals.entry(caller).or_insert_with(new);
        refusals.count += 1;
        let has_line = refusals.count <= max;
        refusals.omitted += u64::from(!has_line);
        has_line
    }

    /// Closes the expired windows in which refusals are counted, or all windows at shutdown. Adds a
    /// summary line for each window with refusals that were not logged individually.
    fn end_windows(&self, queue: &mut LineQueue) {
        let is_ending = queue.is_ending;
        let is_over = |refusals: &RefusalWindow| is_ending || refusals.started.elapsed() >= WINDOW;
        let over: Vec<_> = queue.refusals.extract_if(|_, refusals| is_over(refusals)).collect();
        for ((user, network), refusals) in
            over.into_iter().filter(|(_, refusals)| refusals.omitted > 0)
        {
            queue.push(to_line(vec![
                ("time", self.time()),
                ("member", self.member.as_str().into()),
                ("user", user.as_deref().into()),
                ("address", network.map(|network| network.to_string()).into()),
                ("refused", true.into()),
                ("refusals_omitted", refusals.omitted.into()),
                ("since", refusals.since),
            ]));
        }
    }

    /// Returns the next line for the writer thread, an empty line if none arrives within a short
    /// wait, or `None` at shutdown.
    fn next(&self) -> Option<Vec<u8>> {
        // Wait for a line. After a failed write, pause even if there are lines.
        let queue = lock(&self.queue);
        let pause = if queue.is_failing { RETRY_INTERVAL } else { IDLE_INTERVAL };
        let must_wait = |queue: &mut LineQueue| {
            !queue.is_ending && (queue.is_failing || queue.lines.is_empty())
        };
        let (mut queue, _) = self
            .wake
            .wait_timeout_while(queue, pause, must_wait)
            .unwrap_or_else(PoisonError::into_inner);

        // Refusals beyond a limit are only counted, and get one line when their time window ends.
        // Check for that periodically too, because the queue of a busy log is never empty.
        if queue.lines.is_empty()
            || queue.windows_checked_at.is_none_or(|at| at.elapsed() >= IDLE_INTERVAL)
        {
            queue.windows_checked_at = Some(Instant::now());
            self.end_windows(&mut queue);
        }
        if queue.lines.is_empty() {
            self.report_lost(&mut queue);
        }

        // At shutdown, the remaining lines are written first, unless writing fails.
        if queue.is_ending && (queue.is_failing || queue.lines.is_empty()) {
            self.done.notify_one();
            return None;
        }

        queue.busy = Some(Instant::now());
        let line = queue.lines.pop_front().unwrap_or_default();
        queue.bytes -= line.len();
        Some(line)
    }

    /// Records the result of a write. A line that was not written returns to the head of the queue.
    fn finish_write(&self, result: io::Result<()>, line: Vec<u8>) {
        let mut queue = lock(&self.queue);
        queue.busy = None;
        let has_changed = queue.is_failing != result.is_err();
        queue.is_failing = result.is_err();
        if queue.is_failing {
            queue.bytes += line.len();
            queue.lines.push_front(line);
        }
        drop(queue);
        if has_changed && !self.is_stderr() {
            let path = self.path.display();
            match result {
                Ok(()) => tracing::warn!("the audit log {path} can be written again"),
                Err(error) => {
                    tracing::warn!(
                        "the audit log {path} cannot be written: {error}; calls continue, and \
                         lines wait"
                    );
                }
            }
        }
    }
}

/// A JSON object on a line of its own, with its fields in this order.
fn to_line(fields: Vec<(&str, Value)>) -> Vec<u8> {
    let mut line = Vec::with_capacity(512);
    let written = serde_json::Serializer::new(&mut line).collect_map(fields);
    debug_assert!(written.is_ok(), "writing to memory cannot fail, and all keys are strings");
    line.push(b'\n');
    line
}

fn open(path: &Path) -> io::Result<File> {
    if path.as_os_str() == "-" {
        return Ok(io::stderr().as_fd().try_clone_to_owned()?.into());
    }
    let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;
    // A crash may have truncated the last line, so terminate it. If the newline does not fit on the
    // disk, only the next line is damaged.
    if ends_within_a_line(path).unwrap_or(false) {
        let _ = file.write_all(b"\n");
    }
    Ok(file)
}

fn cannot_open(path: &Path, error: &io::Error) -> String {
    let hint = match error.kind() {
        io::ErrorKind::NotFound => "create its directory first",
        io::ErrorKind::PermissionDenied => "this user must be allowed to write it",
        _ => "name a file that can be written, or `-` for standard error",
    };
    format!("--audit-log {}: {error}: {hint}", path.display())
}

fn ends_within_a_line(path: &Path) -> io::Result<bool> {
    if !std::fs::metadata(path)?.is_file() {
        return Ok(false);
    }
    let mut file = File::open(path)?;
    // Seeking fails if the file is empty.
    file.seek(io::SeekFrom::End(-1))?;
    let mut last = [0];
    file.read_exact(&mut last)?;
    Ok(last != *b"\n")
}

/// Writes a whole line. If the file was renamed or removed, begins a new one.
fn write(file: &mut Option<File>, path: &Path, line: &[u8]) -> io::Result<()> {
    let is_stderr = path.as_os_str() == "-";
    let id = |metadata: Metadata| (metadata.dev(), metadata.ino());
    let is_at_path =
        |file: &File| io::Result::Ok(id(std::fs::metadata(path)?) == id(file.metadata()?));
    let must_reopen =
        !is_stderr && !file.as_ref().is_some_and(|file| is_at_path(file).unwrap_or(false));
    if must_reopen {
        match open(path) {
            Ok(new) => *file = Some(new),
            Err(error) if file.is_none() => return Err(error),
            Err(error) => tracing::debug!(%error, "the audit log keeps its old file"),
        }
    }

    let Some(file) = file else { return Ok(()) };
    let old_len = file.metadata()?.len();
    let result = file.write_all(line);
    if result.is_err() && !is_stderr {
        // A full disk may have left a partial line. Remove it, because the line will be written
        // again.
        let _ = file.set_len(old_len);
    }
    result
}

/// Collects the details of one call for its line in the audit log.
#[derive(Debug)]
pub struct AuditEntry {
    audit: Arc<Audit>,
    path: &'static str,
    category: AuditCategory,
    address: Option<SocketAddr>,
    caller: Mutex<AuditCaller>,
    call: Mutex<CallState>,
}

/// What is known about a call so far.
#[derive(Debug, Default)]
struct CallState {
    /// The call's encoded request or, for a stream, the start of its first message.
    request: Option<Bytes>,
    /// The names that are not in `request`.
    names: LoggedNames,
    /// A handler holds an `OpenRecord`, and will write the line.
    is_open: bool,
    /// The handler was dropped, because the caller disconnected or timed out.
    is_abandoned: bool,
    /// The number of writes whose outcome the driver has not reported yet.
    pending_writes: usize,
    /// The last write may wait for other clients, for example for a lock.
    may_wait: bool,
    written: Written,
}

/// What the writes of a call have done since its last line.
#[derive(Clone, Copy, Debug, Default)]
struct Written {
    /// The outcome of the last write, unless the handler has received a definite one.
    code: Option<Code>,
    /// The revision of the last successful write.
    revision: Option<u64>,
    /// Watchers have seen a change at the revision of a write.
    is_visible: bool,
}

impl Written {
    fn is_unknown(self) -> bool {
        self.code == Some(Code::Unknown)
    }
}

#[derive(Clone, Debug, Default)]
struct AuditCaller {
    /// The user, if there is one, and how the caller was identified.
    identity: Option<(Option<Arc<str>>, &'static str)>,
    /// The name that an unidentified caller claims to have.
    claimed: Option<String>,
    /// The caller was authenticated, or needed no authentication.
    is_admitted: bool,
}

impl AuditEntry {
    /// Records the caller's user, if any, and how the caller was identified. `is_admitted` means
    /// that the caller was authenticated, or needed no authentication.
    pub(crate) fn set_identity(
        &self,
        identity: Option<(Option<&str>, &'static str)>,
        is_admitted: bool,
    ) {
        let mut caller = lock(&self.caller);
        caller.identity = identity.map(|(user, known_by)| (user.map(Into::into), known_by));
        caller.is_admitted = is_admitted;
    }

    pub fn is_identified(&self) -> bool {
        lock(&self.caller).identity.is_some()
    }

    pub(crate) fn set_claimed_name(&self, name: &str) {
        lock(&self.caller).claimed = Some(truncate_name(name.as_bytes(), REFUSED_NAMES_BYTES.1));
    }

    /// Records the first request of a stream. Pipelined requests get separate audit entries
    /// instead.
    pub fn set_request(&self, message: &Bytes) {
        if self.path != PIPELINE {
            // The audit entry lives as long as the stream, so keep only the start of a long
            // message.
            let start = || Bytes::copy_from_slice(&message[..message.len().min(NAMES_BYTES.0)]);
            lock(&self.call).request.get_or_insert_with(start);
        }
    }

    /// Adds a name to the line, for a protocol without protobuf messages. `field` is its key in
    /// `names`. An empty name is ignored.
    pub fn add_name(&self, field: &str, name: &str) {
        lock(&self.call).names.put(field, name.as_bytes());
    }

    /// Creates an audit entry for one request on this pipeline or connection. `path` and `request`
    /// describe the equivalent standalone call.
    pub fn for_request(&self, path: &'static str, request: Option<Bytes>) -> Self {
        let caller = lock(&self.caller).clone().into();
        Self { caller, ..self.audit.new_entry(path, self.address, request) }
    }

    /// Creates an audit entry, with the same names, for a write that undoes what this call has
    /// begun.
    pub(crate) fn for_cleanup(&self) -> Self {
        let mut names = self.request_names();
        names.add_all(&lock(&self.call).names);
        let cleanup = self.for_request(CLEANUP, None);
        lock(&cleanup.call).names = names;
        cleanup
    }

    /// The names in the request. Takes no lock while it searches, because the driver may need it.
    fn request_names(&self) -> LoggedNames {
        let mut names = LoggedNames::default();
        let request = lock(&self.call).request.clone();
        let shapes = shapes_of(self.path);
        if let Some(request) = request
            && let Some((input, _)) = shapes
        {
            names.collect(input, &request, DEPTH);
        }
        names
    }

    /// True if the call must be refused, because it is a change that could not be recorded.
    pub fn must_be_refused(&self) -> bool {
        self.audit.is_required
            && self.category == AuditCategory::Change
            && !lock(&self.audit.queue).is_writable()
    }

    /// The path of the audit log file, for display.
    pub fn file(&self) -> std::path::Display<'_> {
        self.audit.path.display()
    }

    /// Writes the line of a call that has ended with `code`. `response` is the start of the encoded
    /// response, including the whole header, or empty.
    fn end(&self, code: &str, is_refused: bool, response: &[u8]) {
        let written = std::mem::take(&mut lock(&self.call).written);
        self.log(code, is_refused, written, response);
    }

    /// Writes the line of a read that has no protobuf message, with the path of its znode.
    pub fn end_read(&self, code: &str, is_refused: bool, path: &str) {
        if self.is_logged(is_refused) {
            self.write(code, is_refused, Written::default(), |names| {
                names.put("path", path.as_bytes())
            });
        }
    }

    fn log(&self, code: &str, is_refused: bool, mut written: Written, response: &[u8]) {
        if !self.is_logged(is_refused) && !written.is_visible && !written.is_unknown() {
            return;
        }

        let shapes = shapes_of(self.path);
        let revision = shapes.and_then(|(_, output)| output.number(response, "header.revision"));
        written.revision = revision.or(written.revision);
        // The protocols report an unknown outcome with codes that also have other meanings.
        let code = if written.is_unknown() { Code::Unknown.name() } else { code };

        self.write(code, is_refused, written, |names| {
            let request = lock(&self.call).request.clone();
            if let Some((input, _)) = shapes
                && let Some(request) = request
            {
                names.collect(input, &request, DEPTH);
            }
        });
    }

    /// Writes a line with the outcome of the call's last write, or with `otherwise`.
    fn log_outcome(&self, written: Written, otherwise: Code) {
        let code = written.code.unwrap_or(otherwise);
        self.log(code.name(), is_refusal(code), written, &[]);
    }

    fn is_logged(&self, is_refused: bool) -> bool {
        self.category != AuditCategory::Read || self.audit.logs_reads || is_refused
    }

    /// Starts a write of this call. The driver must get the result together with the write.
    pub(crate) fn begin_write(self: &Arc<Self>, may_wait: bool) -> AuditedWrite {
        let mut call = lock(&self.call);
        call.pending_writes += 1;
        call.may_wait = may_wait;
        AuditedWrite { entry: self.clone(), code: Code::Unknown, revision: None, is_visible: false }
    }

    /// Records that the handler knows what became of its write, so the code of the call is its own.
    pub(crate) fn outcome_received(&self) {
        lock(&self.call).written.code = None;
    }

    /// Ends a call whose handler was dropped. If a write is pending, the driver writes the line.
    fn abandon(&self) {
        let is_pending = lock(&self.call).pending_writes > 0;
        let names = is_pending.then(|| self.request_names());
        let mut call = lock(&self.call);
        if let Some(names) = names {
            // The request is no longer charged to the memory budget, so keep only its names.
            call.request = None;
            call.names.add_all(&names);
        }
        call.is_open = false;
        call.is_abandoned = true;
        // A wait is a change too, and it may never end. So it gets a line now, and one at its end.
        if call.pending_writes == 0 || call.may_wait {
            let written = std::mem::take(&mut call.written);
            drop(call);
            self.log_outcome(written, Code::Cancelled);
        }
    }

    /// Writes a line for a watch that was refused on a stream that continues.
    pub fn log_denied_watch(&self, start: &[u8], end: &[u8]) {
        self.write("PermissionDenied", true, Written::default(), |names| {
            names.put("key", start);
            names.put("range_end", end);
        });
    }

    /// Builds the line of this call, and queues it for the writer thread. `add_names` adds the
    /// names that the call is about.
    fn write(
        &self,
        code: &str,
        is_refused: bool,
        written: Written,
        add_names: impl FnOnce(&mut LoggedNames),
    ) {
        let audit = &self.audit;
        let is_ok = code == "OK";
        let AuditCaller { identity, claimed, is_admitted } = lock(&self.caller).clone();
        let is_anonymous = !is_admitted || self.category == AuditCategory::Login;
        let mut names = LoggedNames::default();

        // Refused callers must not fill the log, so they get only a few short lines. But a call
        // with several writes may be refused after it has changed something, and is then logged in
        // full.
        let may_have_changed = written.revision.is_some() || written.is_unknown();
        if (is_refused || (is_anonymous && !is_ok)) && !may_have_changed {
            // Refusals are counted by user, or by network if the caller is unidentified.
            let caller = match &identity {
                Some((user, _)) => (user.clone(), None),
                None => (None, self.address.map(|address| network(address.ip()))),
            };
            let is_within_limit = audit.count_refusal(caller);
            if !is_within_limit {
                return;
            }
            names.limits = REFUSED_NAMES_BYTES;
        }

        let is_abandoned = {
            let call = lock(&self.call);
            names.add_all(&call.names);
            call.is_abandoned
        };
        add_names(&mut names);

        // A login names its user in the request. If it has failed, that name is only a claim.
        let login = if self.category == AuditCategory::Login { names.user() } else { None };
        let (user, known_by, claimed) = match (login, &identity) {
            (Some(user), _) if is_ok => (Some(user), Some("password"), None),
            (Some(user), _) => (None, None, Some(user)),
            (None, Some((user, known_by))) => (user.as_deref(), Some(*known_by), None),
            (None, None) => (None, None, claimed.as_deref()),
        };

        let mut line = vec![
            ("time", audit.time()),
            ("member", audit.member.as_str().into()),
            ("user", user.into()),
        ];
        if let Some(known_by) = known_by {
            line.push(("known_by", known_by.into()));
        }
        if let Some(claimed) = claimed {
            line.push(("claimed", claimed.into()));
        }
        line.push(("address", self.address.map(|address| address.to_string()).into()));
        line.push(("call", self.path.into()));
        line.push(("names", names.found.into_iter().collect()));
        if names.omitted > 0 {
            line.push(("names_omitted", names.omitted.into()));
        }
        if let Some(request) = names.request {
            line.push(("request", request.into()));
        }
        line.extend([("code", code.into()), ("refused", is_refused.into())]);
        if is_abandoned {
            line.push(("abandoned", true.into()));
        }
        if let Some(revision) = written.revision {
            line.push(("revision", revision.into()));
        }

        let queue_limit = match self.category {
            // New changes are refused when half of the queue is full, so only the changes that were
            // in flight at that moment can exceed it.
            AuditCategory::Change if audit.is_required && may_have_changed => usize::MAX,
            // Half of the queue is reserved for changes, and for other calls that made one.
            category if category == AuditCategory::Change || written.is_visible => QUEUE_BYTES_MAX,
            _ => QUEUE_BYTES_MAX / 2,
        };
        audit.put(to_line(line), queue_limit);
    }
}

fn is_refusal(code: Code) -> bool {
    matches!(code, Code::PermissionDenied | Code::Unauthenticated)
}

/// A write of an audited call, on its way through the driver. Dropping it reports its outcome,
/// which is unknown unless `finish` was called.
#[derive(Debug)]
pub struct AuditedWrite {
    entry: Arc<AuditEntry>,
    code: Code,
    revision: Option<u64>,
    /// Watchers have seen a change at the revision of the reply.
    pub(crate) is_visible: bool,
}

impl AuditedWrite {
    /// Reports the outcome of the write, with its revision if it has succeeded.
    pub(crate) fn finish(mut self, outcome: Result<u64, Code>) {
        self.code = outcome.err().unwrap_or(Code::Ok);
        self.revision = outcome.ok();
    }
}

impl Drop for AuditedWrite {
    fn drop(&mut self) {
        let mut call = lock(&self.entry.call);
        call.pending_writes -= 1;
        call.written = Written {
            code: Some(self.code),
            revision: self.revision.or(call.written.revision),
            is_visible: call.written.is_visible || (self.is_visible && self.code == Code::Ok),
        };
        if !call.is_open {
            let written = std::mem::take(&mut call.written);
            drop(call);
            self.entry.log_outcome(written, Code::Unknown);
        }
    }
}

/// The names of the keys and objects that a call refers to.
#[derive(Debug)]
struct LoggedNames {
    found: BTreeMap<String, Vec<String>>,
    bytes: usize,
    /// The size limits for names, as (total, per name).
    limits: (usize, usize),
    /// The number of names that were omitted because of the size limit.
    omitted: usize,
    /// The id of the request.
    request: Option<String>,
}

impl Default for LoggedNames {
    fn default() -> Self {
        Self { found: BTreeMap::new(), bytes: 0, limits: NAMES_BYTES, omitted: 0, request: None }
    }
}

impl LoggedNames {
    /// Adds the names and the request id of `other`, within the limits of `self`.
    fn add_all(&mut self, other: &Self) {
        for (field, names) in &other.found {
            names.iter().for_each(|name| self.put(field, name.as_bytes()));
        }
        self.omitted += other.omitted;
        self.request = other.request.clone().or(self.request.take());
    }

    /// Collects the key and object names in an encoded message. If the message is invalid, keeps
    /// the names before the error.
    fn collect(&mut self, layout: &MessageLayout, mut message: &[u8], depth: usize) {
        while let Some((number, raw)) = next_field(&mut message) {
            // Skip map fields: their keys are chosen by callers, and are not object names.
            let field = layout
                .fields
                .iter()
                .find(|field| field.number == number && field.form != Cardinality::Map);
            let Some(field) = field else { continue };

            match (&field.kind, raw) {
                (FieldType::Message(inner), RawValue::Bytes(content)) if depth > 0 => {
                    match inner.layout().name.as_str() {
                        "tenure.v1.RequestMeta" => self.request = request_id(content),
                        // The path of an HTTP probe is part of a URL, which may contain a secret.
                        "tenure.v1.HttpProbe" => {}
                        _ => self.collect(inner.layout(), content, depth - 1),
                    }
                }
                // Only the listed fields are logged: any other may hold a value or a secret.
                _ if !has_word(NAMES, &field.name) => {}
                (FieldType::String | FieldType::Bytes, RawValue::Bytes(name)) => {
                    self.put(&field.name, name)
                }
                (FieldType::Int64 | FieldType::Uint64, RawValue::Number(id @ 1..)) => {
                    self.put(&field.name, id.to_string().as_bytes())
                }
                _ => {}
            }
        }
    }

    fn put(&mut self, field: &str, name: &[u8]) {
        let (all_max, one_max) = self.limits;
        // Skip empty names: a name may have both a text field and a bytes field, and only one is
        // set.
        if name.is_empty() {
            return;
        }
        if self.bytes + name.len().min(one_max) > all_max {
            self.omitted += 1;
            return;
        }
        let text = truncate_name(name, one_max);
        self.bytes += text.len();
        self.found.entry(field.trim_end_matches("_bytes").to_owned()).or_default().push(text);
    }

    /// The user name in a login request.
    fn user(&self) -> Option<&str> {
        self.found.get("user").or_else(|| self.found.get("name"))?.first().map(String::as_str)
    }
}

/// Truncates a name to `max` bytes, and appends an ellipsis if it was longer.
fn truncate_name(name: &[u8], max: usize) -> String {
    let mut text = String::from_utf8_lossy(&name[..name.len().min(max)]).into_owned();
    if name.len() > max {
        text.push('…');
    }
    text
}

fn request_id(meta: &[u8]) -> Option<String> {
    use v1::request_meta::Id;
    Some(match v1::RequestMeta::decode(meta).ok()?.id? {
        Id::Uuid(text) => text.chars().take(64).collect(),
        Id::UuidBytes(bytes) => hex::encode(&bytes[..bytes.len().min(16)]),
        Id::Session(at) => format!("session {}, {}", at.session, at.seq),
        Id::Series(at) => format!("series {}, {}", at.series, at.seq),
    })
}

/// A handler's promise to write the line of its call. If it is dropped instead, the line has the
/// outcome of the call's last write, or says that the call was cancelled.
#[derive(Debug)]
pub struct OpenRecord {
    pub entry: Arc<AuditEntry>,
    is_open: bool,
}

impl OpenRecord {
    pub fn new(entry: AuditEntry) -> Self {
        lock(&entry.call).is_open = true;
        Self { entry: Arc::new(entry), is_open: true }
    }

    /// Writes the line, with the encoded response or the error of the call.
    pub fn end(mut self, response: Result<&[u8], &Status>) {
        match response {
            Ok(response) => self.close().end(Code::Ok.name(), false, response),
            Err(status) => self.end_as(status.code.name(), is_refusal(status.code)),
        }
    }

    /// Writes the line with any code. `is_refused` means that the caller could not be
    /// authenticated, or lacks a permission.
    pub fn end_as(mut self, code: &str, is_refused: bool) {
        self.close().end(code, is_refused, &[]);
    }

    fn close(&mut self) -> &AuditEntry {
        self.is_open = false;
        lock(&self.entry.call).is_open = false;
        &self.entry
    }
}

impl Drop for OpenRecord {
    fn drop(&mut self) {
        if self.is_open {
            self.entry.abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tenure_machine::{Rejection, Reply, Revision, RuleError, RuleErrorCode, Txn, TxnReply};

    use super::*;
    use crate::driver::event_loop::DriverEvent;
    use crate::driver::handle::{DriverReply, Handle, RequestError, WriteResult};
    use crate::driver::response_queue::ResponseBatch;

    /// A log without a writer thread, so its lines stay in the queue.
    fn log(is_required: bool) -> Arc<Audit> {
        let config = Config {
            audit_log: Some("-".into()),
            audit_required: is_required,
            ..Config::default()
        };
        Audit::open(&config).unwrap().unwrap().0
    }

    /// Takes the queued lines, each as its key, code, revision and `abandoned`.
    fn take_lines(audit: &Audit) -> Vec<String> {
        let short = |line: Vec<u8>| {
            let line: Value = serde_json::from_slice(&line).unwrap();
            format!(
                "{} {} {} {}",
                line["names"]["key"][0], line["code"], line["revision"], line["abandoned"]
            )
        };
        lock(&audit.queue).lines.drain(..).map(short).map(|line| line.replace('"', "")).collect()
    }

    fn open_put(audit: &Arc<Audit>) -> OpenRecord {
        let put = v1::PutRequest { key: "k".to_owned(), ..Default::default() }.encode_to_vec();
        let entry = audit.new_entry("/tenure.v1.Kv/Put", None, Some(put.into()));
        entry.set_identity(Some((Some("bob"), "token")), true);
        OpenRecord::new(entry)
    }

    fn reply(result: Result<TxnReply, Rejection>) -> DriverReply {
        let reply = Reply { revision: Revision(7), replayed: false, result };
        DriverReply::Write(WriteResult { reply, remaining_ms: 0 })
    }

    #[tokio::test]
    async fn the_driver_writes_the_line_of_a_caller_that_has_left() {
        let denied = RuleError::new(RuleErrorCode::Denied, "no").into();
        for (outcome, expected) in [
            (Some(Ok(reply(Ok(TxnReply { succeeded: true, results: Vec::new() })))), "k OK 7 true"),
            (Some(Ok(reply(Err(denied)))), "k PermissionDenied null true"),
            (Some(Err(RequestError::Unknown)), "k Unknown null true"),
            // The driver has panicked.
            (None, "k Unknown null true"),
        ] {
            let audit = log(false);
            let (mut handle, queue) = Handle::without_driver(8);
            let record = open_put(&audit);
            handle.audit_entry = Some(record.entry.clone());
            assert!(handle.write(Txn::default()).now_or_never().is_none());
            drop((record, handle));
            assert_eq!(take_lines(&audit), [""; 0]);
            let Some(DriverEvent::Request { caller, .. }) = queue.ready().next() else {
                panic!("no request")
            };
            match outcome {
                Some(outcome) => ResponseBatch::default().reply(caller, outcome),
                None => drop(caller),
            }
            assert_eq!(take_lines(&audit), [expected]);
        }
    }

    #[test]
    fn a_reply_that_the_handler_never_took_has_its_line() {
        let audit = log(false);
        let record = open_put(&audit);
        record.entry.begin_write(false).finish(Ok(7));
        drop(record);
        assert_eq!(take_lines(&audit), ["k OK 7 true"]);
    }

    #[test]
    fn an_abandoned_wait_has_a_line_at_once_and_one_at_its_end() {
        let audit = log(false);
        let record = open_put(&audit);
        let write = record.entry.begin_write(true);
        drop(record);
        assert_eq!(take_lines(&audit), ["k Canceled null true"]);
        write.finish(Ok(7));
        assert_eq!(take_lines(&audit), ["k OK 7 true"]);
    }

    #[test]
    fn an_unknown_outcome_is_not_logged_as_a_failure() {
        let audit = log(false);
        let record = open_put(&audit);
        record.entry.begin_write(false).finish(Err(Code::Unknown));
        record.end(Err(&Status::unavailable("etcdserver: request timed out")));
        assert_eq!(take_lines(&audit), ["k Unknown null null"]);
    }

    #[test]
    fn a_refusal_after_a_change_is_never_omitted() {
        let audit = log(false);
        for _ in 0..=USER_LINES {
            let record = open_put(&audit);
            record.entry.begin_write(false).finish(Ok(7));
            record.end_as("PermissionDenied", true);
        }
        assert_eq!(take_lines(&audit).len() as u64, USER_LINES + 1);
    }

    #[test]
    fn a_required_log_keeps_the_line_of_a_change_in_flight() {
        let audit = log(true);
        let record = open_put(&audit);
        let write = record.entry.begin_write(false);
        lock(&audit.queue).bytes = QUEUE_BYTES_MAX;
        open_put(&audit).end_as("ResourceExhausted", false);
        assert_eq!(
            (take_lines(&audit).len(), std::mem::take(&mut lock(&audit.queue).lost)),
            (0, 1)
        );
        write.finish(Ok(7));
        record.end(Ok(&[]));
        assert_eq!(take_lines(&audit), ["k OK 7 null"]);
    }

    /// The server ignores unknown fields and runs the call, so the audit log must still find its
    /// names.
    #[test]
    fn an_unknown_field_hides_no_name() {
        let put =
            tenure_wire::etcd::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() }
                .encode_to_vec();
        // Unknown field 15 in each protobuf wire type: varint, 32 bits, 64 bits, bytes and group.
        for unknown in
            [&b"\x78\x01"[..], b"\x7d1234", b"\x7912345678", b"\x7a\x01a", b"\x7b\x08\x01\x7c"]
        {
            let mut names = LoggedNames::default();
            names.collect(
                MessageLayout::named("etcdserverpb.PutRequest"),
                &[unknown, &put].concat(),
                DEPTH,
            );
            assert_eq!(names.found.get("key"), Some(&vec!["k".to_owned()]), "{unknown:?}");
        }
    }
}
