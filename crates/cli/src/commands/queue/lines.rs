//! `tenure queue put --lines`: adds a job for each line of standard input.
//!
//! The whole list is read and checked before the first job is added, so bad input adds none. It is
//! then sent in pieces, and each piece is reported at once, so an interruption hides nothing.
//!
//! The key of a job ends with its number, and not with its text. So two equal lines are two jobs,
//! and a changed file is refused under the same key instead of being merged in silence. A list
//! without `--key` gets a random one, with which it can be continued.

use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;
use tenure_client::{Client, Code, EnqueueOutcome, Error, Outcome};
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::txn_op::Op;
use tenure_wire::tenure::v1::txn_op_reply::Reply;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::common::flag;
use crate::error::{CommandResult, Failure};
use crate::lines::Lines;
use crate::output::{OutputFormat, output_format};

/// The server's limits. No piece is larger than the largest job, so that each fits into a request.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;
const PIECE_JOBS_MAX: usize = 100;
/// When the command explains why it does nothing yet.
const SLOW_INPUT: Duration = Duration::from_secs(2);
/// How long after the end of the input the signal that has caused it may arrive.
const SIGNAL_DELAY: Duration = Duration::from_millis(20);
/// How long the piece that is on its way may take after a signal.
const STOP_WAIT: Duration = Duration::from_secs(2);

/// Enqueues a copy of `template` for each line, and prints what has become of each.
pub(super) async fn put(client: &Client, queue: &str, mut template: v1::NewJob) -> CommandResult {
    let mut stop = pin!(stop_signal()?);
    let lines = tokio::select! {
        biased;
        stopped = &mut stop => {
            let reason = "stopped before the end of standard input, so no job was added";
            return Err(Failure { message: reason.to_owned(), ..stopped });
        }
        lines = read_lines() => lines?,
    };
    let total = check(&lines)?;

    let has_own_key = !template.key.is_empty();
    if !has_own_key {
        template.key = format!("lines-{:016x}", getrandom::u64().map_err(io::Error::other)?);
    }
    tenure_client::check_once_key(&format!("{}/{total}", template.key))?;
    let list = List { client, queue, template, has_own_key };

    tokio::spawn(exit_if_stop_hangs(stop_signal()?, list.key_flag()));

    let mut report = Report::new();
    let mut lines = lines.iter().peekable();
    let mut result = Ok(());
    while result.is_ok() && lines.peek().is_some() {
        let jobs = list.next_piece(&mut lines, report.lines);
        if !has_own_key && report.lines == 0 && jobs.len() < total {
            // After `kill -9`, this is the only trace of the key.
            err!("adding {total} jobs; to continue after an interruption, add {}", list.key_flag());
        }
        result = list.add(jobs, &mut report, &mut stop).await;
    }

    let (added, unknown) = (report.added, report.lines - report.added);
    report.finish(total);
    match result {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(failure) => {
            let counts = format!("enqueued {added} of {total} jobs ({unknown} unknown)");
            let hint = list.hint(&failure, added + unknown > 0);
            Err(Failure { message: format!("{counts}: {}", failure.message), ..failure }
                .hint_if(hint))
        }
    }
}

/// Completes at the first signal that asks the command to stop.
fn stop_signal() -> io::Result<impl Future<Output = Failure>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    Ok(async move {
        let kind = tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
        };
        Failure::new(128 + kind.as_raw_value() as u8, "stopped by a signal")
    })
}

/// The command cannot stop by itself while nothing reads its output.
async fn exit_if_stop_hangs(stop: impl Future<Output = Failure>, key_flag: String) {
    let stopped = stop.await;
    sleep(4 * STOP_WAIT).await;

    err!("error: stopped with an incomplete report: repeat the same lines with {key_flag}");
    std::process::exit(stopped.exit.into());
}

async fn read_lines() -> Result<Lines, Failure> {
    // The runtime would wait for one of its own threads, and this one may never end.
    let (sender, mut lines) = oneshot::channel();
    std::thread::spawn(|| sender.send(Lines::from_standard_input()));

    let lines = tokio::select! {
        lines = &mut lines => lines,
        () = sleep(SLOW_INPUT) => {
            let end = if io::stdin().is_terminal() { " (Ctrl-D)" } else { "" };
            err!("waiting for the end of standard input{end}: no job is added before that");
            lines.await
        }
    };

    // Ctrl-C also ends the program that writes the list, and a part must not count as the whole.
    sleep(SIGNAL_DELAY).await;
    lines.map_err(io::Error::other)?
}

/// Returns the number of jobs.
fn check(lines: &Lines) -> Result<usize, Failure> {
    match lines.iter().enumerate().find(|(_, line)| line.len() > PAYLOAD_BYTES_MAX) {
        Some((index, line)) => Err(Failure::usage(format!(
            "job {} has {} bytes, but the limit is 256 KiB, so no job was added",
            index + 1,
            line.len()
        ))
        .hint("store the data elsewhere, and pass its id")),
        None => Ok(lines.iter().count()),
    }
}

struct List<'a> {
    client: &'a Client,
    queue: &'a str,
    template: v1::NewJob,
    has_own_key: bool,
}

impl List<'_> {
    fn next_piece<'a>(
        &self,
        lines: &mut std::iter::Peekable<impl Iterator<Item = &'a str>>,
        earlier_lines: usize,
    ) -> Vec<v1::NewJob> {
        let template_bytes = prost::Message::encoded_len(&self.template);
        let (mut jobs, mut bytes) = (Vec::new(), 0);

        while let Some(line) = lines.next_if(|line| {
            bytes += template_bytes + line.len();
            jobs.is_empty() || (jobs.len() < PIECE_JOBS_MAX && bytes <= PAYLOAD_BYTES_MAX)
        }) {
            jobs.push(v1::NewJob {
                key: format!("{}/{}", self.template.key, earlier_lines + jobs.len() + 1),
                payload_bytes: line.to_owned().into(),
                ..self.template.clone()
            });
        }
        jobs
    }

    /// Sends a piece and reports it, unless a signal has come.
    async fn add(
        &self,
        jobs: Vec<v1::NewJob>,
        report: &mut Report,
        stop: &mut (impl Future<Output = Failure> + Unpin),
    ) -> Result<(), Failure> {
        if let Some(stopped) = futures_util::FutureExt::now_or_never(&mut *stop) {
            return Err(stopped);
        }

        let unknown = std::iter::repeat_n(EnqueueOutcome::Unknown, jobs.len());
        let mut sending = pin!(self.send(jobs));
        let (sent, result) = tokio::select! {
            sent = &mut sending => (Some(sent), Ok(())),
            stopped = stop => (timeout(STOP_WAIT, sending).await.ok(), Err(stopped)),
        };

        match sent {
            Some(Ok(added)) => report.print(added.into_iter().map(EnqueueOutcome::Enqueued)),
            Some(Err(error)) => {
                report.print(unknown.filter(|_| error.outcome() != Outcome::NotApplied));
                return Err(match error.code() {
                    Some(Code::Mismatch) => {
                        let message = "a job has the key of a line, but other content".to_owned();
                        Failure { message, ..error.into() }.hint(CHANGED_LIST)
                    }
                    _ => error.into(),
                });
            }
            None => report.print(unknown),
        }
        result
    }

    async fn send(&self, jobs: Vec<v1::NewJob>) -> Result<Vec<v1::EnqueuedJob>, Error> {
        let request =
            v1::EnqueueRequest { queue: self.queue.to_owned(), jobs, ..Default::default() };
        if self.has_own_key {
            return Ok(self.client.change(request).await?.jobs);
        }

        // Our key does not keep a former lock holder from adding the list again, so its locks must
        // be checked, as for any transaction.
        let ops = vec![v1::TxnOp { op: Some(Op::JobEnqueue(request)) }];
        let reply =
            self.client.change(v1::TxnRunRequest { then: ops, ..Default::default() }).await?;
        match reply.replies.into_iter().next().and_then(|result| result.reply) {
            Some(Reply::JobEnqueue(added)) => Ok(added.jobs),
            _ => Err(Error::Protocol("the response has no jobs".to_owned())),
        }
    }

    fn key_flag(&self) -> String {
        flag("--key", &self.template.key)
    }

    fn hint(&self, failure: &Failure, has_begun: bool) -> Option<String> {
        if !has_begun || failure.hint.as_deref() == Some(CHANGED_LIST) {
            return None;
        }

        let change = match self.template.on_duplicate() {
            v1::OnDuplicate::Error => ", but without --unique".to_owned(),
            _ if self.has_own_key => String::new(),
            _ => format!(", and add {}", self.key_flag()),
        };
        let cause = failure.hint.as_ref().map(|hint| format!("{hint}. Then ")).unwrap_or_default();
        Some(format!(
            "{cause}repeat the command with the same lines{change}: no job is added twice"
        ))
    }
}

const CHANGED_LIST: &str = "this --key was used for other lines. To continue that list, repeat it \
    unchanged. A new key would add its earlier lines again, so use one only for new work";

/// Prints the outcome of each line in the chosen format, and keeps none of them.
struct Report {
    format: OutputFormat,
    lines: usize,
    added: usize,
    will_not_run: usize,
    /// A closed output does not stop the command, because its work is the jobs.
    error: Option<io::Error>,
}

impl Report {
    fn new() -> Self {
        Self { format: output_format(), lines: 0, added: 0, will_not_run: 0, error: None }
    }

    fn print(&mut self, outcomes: impl Iterator<Item = EnqueueOutcome>) {
        let text: String = outcomes.map(|outcome| self.item(&outcome)).collect();
        self.write(&text);
    }

    fn item(&mut self, outcome: &EnqueueOutcome) -> String {
        let (line, item) = match outcome {
            EnqueueOutcome::Enqueued(job) => {
                self.added += 1;
                self.will_not_run += usize::from(["dead", "cancelled"].contains(&job.state()));
                let is_marked = job.duplicate && self.format == OutputFormat::Table;
                let line = format!("{}{}", job.id, if is_marked { " duplicate" } else { "" });
                (line, json!({ "status": "enqueued", "id": job.id, "duplicate": job.duplicate }))
            }
            EnqueueOutcome::Unknown => ("unknown".to_owned(), json!({ "status": "unknown" })),
            EnqueueOutcome::NotEnqueued => {
                ("not-enqueued".to_owned(), json!({ "status": "not-enqueued" }))
            }
        };

        let is_first = self.lines == 0;
        self.lines += 1;
        match self.format {
            OutputFormat::Name if !matches!(outcome, EnqueueOutcome::Enqueued(_)) => String::new(),
            OutputFormat::Table | OutputFormat::Name => format!("{line}\n"),
            OutputFormat::Json => {
                format!("{}\n  {item}", if is_first { r#"{"jobs": ["# } else { "," })
            }
            OutputFormat::Jsonl => format!("{}{item}", if is_first { r#"{"jobs":["# } else { "," }),
            OutputFormat::Yaml => format!("{}- {item}\n", if is_first { "jobs:\n" } else { "" }),
        }
    }

    /// Prints the lines that were not sent, and ends the document.
    fn finish(mut self, total: usize) {
        for start in (self.lines..total).step_by(PIECE_JOBS_MAX) {
            let count = PIECE_JOBS_MAX.min(total - start);
            self.print(std::iter::repeat_n(EnqueueOutcome::NotEnqueued, count));
        }
        self.write(match self.format {
            OutputFormat::Table | OutputFormat::Name => "",
            _ if total == 0 => "{\"jobs\": []}\n",
            OutputFormat::Json => "\n]}\n",
            OutputFormat::Jsonl => "]}\n",
            OutputFormat::Yaml => "",
        });

        if self.will_not_run > 0 {
            let count = self.will_not_run;
            err!(
                "warning: {count} of these keys belong to dead or cancelled jobs, which will not run"
            );
        }
        if let Some(error) = self.error.filter(|error| error.kind() != io::ErrorKind::BrokenPipe) {
            err!("warning: the list of jobs is incomplete: standard output: {error}");
        }
    }

    fn write(&mut self, text: &str) {
        let mut output = io::stdout().lock();
        if self.error.is_none() {
            self.error = output.write_all(text.as_bytes()).and_then(|()| output.flush()).err();
        }
    }
}
