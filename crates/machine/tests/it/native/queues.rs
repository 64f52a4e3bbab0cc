//! Queues in scripts.
//!
//! `enqueue QUEUE PAYLOAD...` with `delay= priority= group= tenant= key= scope=done|started|10m
//! duplicate=replace|error attempts= ttl= visibility= retention= header=`, `receive QUEUE[,QUEUE]`
//! with `max= wait= worker= receiver= call= received= groups=a,b visibility=`, `ack JOB TOKEN...`
//! with `result= each` and `receive=QUEUE`, `nack JOB TOKEN` with `delay= reason= dead`, `hand-back
//! JOB TOKEN` with `stopping`, `beat JOB TOKEN` with `extend= progress=`, `queue-cancel-wait
//! RECEIVER`, `end-receives member= boot=`, `cancel-job JOB`, `redrive QUEUE [JOB...]`, `purge
//! QUEUE` with `confirm= states=`, `queue QUEUE` with settings.

use super::ScriptLine;
use tenure_machine::*;

pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    let (queue, id) = (|| line.plain(0).unwrap().to_owned(), || line.plain(0).unwrap().to_owned());
    let token = || line.plain(1).unwrap().parse().unwrap();
    let text = |name: &str| line.option(name).unwrap_or_default().to_owned();
    let list = |name: &str| {
        line.option(name).into_iter().flat_map(|all| all.split(',')).map(str::to_owned).collect()
    };
    Some(match line.verb {
        "enqueue" => {
            let backlog_max = line.optional("backlog-max").unwrap_or_default();
            v1::EnqueueRequest {
                queue: queue(),
                jobs: jobs(line),
                backlog_max,
                ..Default::default()
            }
            .into()
        }
        "receive" => receive(line, line.plain(0).unwrap()).into(),
        "ack" => {
            let receipts = (0..).step_by(2).map_while(|n| {
                let (id, token) = (line.plain(n)?.to_owned(), line.plain(n + 1)?.parse().ok()?);
                Some(v1::JobReceipt { id, token, result: text("result"), ..Default::default() })
            });
            let receive = line.option("receive").map(|queues| receive(line, queues));
            let each = line.has("each");
            v1::AckRequest { receipts: receipts.collect(), each, receive, ..Default::default() }
                .into()
        }
        "nack" => {
            let delay_ms = line.option("delay").map(|_| line.ms("delay"));
            let (reason, dead) = (text("reason"), line.has("dead"));
            let (abandoned, unconfirmed) = (line.has("abandoned"), line.has("unconfirmed"));
            v1::NackRequest {
                id: id(),
                token: token(),
                delay_ms,
                reason,
                dead,
                abandoned,
                unconfirmed,
                ..Default::default()
            }
            .into()
        }
        "hand-back" => {
            let stopping = line.has("stopping");
            v1::JobReleaseRequest { id: id(), token: token(), stopping, ..Default::default() }
                .into()
        }
        "beat" => {
            let (extend_ms, progress) = (line.optional_ms("extend"), text("progress"));
            v1::JobHeartbeatRequest {
                id: id(),
                token: token(),
                extend_ms,
                progress,
                ..Default::default()
            }
            .into()
        }
        "queue-cancel-wait" => v1::QueueCancelWaitRequest {
            receiver: id(),
            sequence: line.number("call"),
            last_received: line.number("received"),
            ..Default::default()
        }
        .into(),
        "end-receives" => {
            Op::EndReceives { member: MemberId(line.number("member")), boot: line.number("boot") }
        }
        "cancel-job" => {
            let (reason, force) = (text("reason"), line.has("force"));
            v1::JobCancelRequest { id: id(), reason, force, ..Default::default() }.into()
        }
        "redrive" => v1::RedriveRequest {
            queue: queue(),
            ids: (1..).map_while(|n| line.plain(n)).map(str::to_owned).collect(),
            contains: text("contains"),
            group: text("group"),
            to: text("to"),
            rate: line.optional("rate"),
            max: line.optional("max"),
            after: text("after"),
            before: line.number("before"),
            force: line.number("force") > 0,
            ..Default::default()
        }
        .into(),
        "purge" => {
            let (states, confirm, remove) = (list("states"), text("confirm"), line.has("remove"));
            let is_id = |word: &&str| !["remove", "force"].contains(word);
            let ids = (1..).map_while(|n| line.plain(n)).filter(is_id).map(str::to_owned).collect();
            let request = v1::PurgeRequest { queue: queue(), ids, states, ..Default::default() };
            v1::PurgeRequest { confirm, remove, force: line.has("force"), ..request }.into()
        }
        "queue" => {
            let settings = Some(settings(line));
            v1::QueueConfigureRequest { queue: queue(), settings, ..Default::default() }.into()
        }
        _ => return None,
    })
}

fn jobs(line: &ScriptLine<'_>) -> Vec<v1::NewJob> {
    let text = |name: &str| line.option(name).unwrap_or_default().to_owned();
    let scope = if line.option("scope") == Some("started") {
        v1::MergeScope::UntilStarted
    } else {
        v1::MergeScope::UntilDone
    };
    let on_duplicate = match line.option("duplicate") {
        None => v1::OnDuplicate::ReturnExisting,
        Some("replace") => v1::OnDuplicate::ReplacePayload,
        Some(_) => v1::OnDuplicate::Error,
    };
    let job = |payload: &str| v1::NewJob {
        payload: match payload.strip_prefix("zeros*") {
            Some(n) => "0".repeat(n.parse().unwrap()),
            None => payload.to_owned(),
        },
        delay_ms: line.ms("delay"),
        run_at_unix_ms: line.ms("at"),
        priority: line.option("priority").map_or(0, |n| n.parse().unwrap()),
        tenant: text("tenant"),
        group: text("group"),
        key: text("key"),
        merge_key: text("merge"),
        merge_scope: scope.into(),
        key_retention_ms: line.optional_ms("key-retention"),
        on_duplicate: on_duplicate.into(),
        max_attempts: line.optional("attempts"),
        visibility_ms: line.optional_ms("visibility"),
        retention_ms: line.optional_ms("retention"),
        ttl_ms: line.optional_ms("ttl"),
        age_ms: line.ms("age"),
        keep_key: line.option("keep-key").is_some(),
        headers: line
            .option("header")
            .into_iter()
            .map(|value| ("header".into(), value.into()))
            .collect(),
        ..Default::default()
    };
    (1..).map_while(|n| line.plain(n)).map(job).collect()
}

fn receive(line: &ScriptLine<'_>, queues: &str) -> v1::ReceiveRequest {
    v1::ReceiveRequest {
        queues: queues.split(',').map(str::to_owned).collect(),
        groups: line
            .option("groups")
            .into_iter()
            .flat_map(|all| all.split(','))
            .map(str::to_owned)
            .collect(),
        max: line.optional("max"),
        wait_ms: line.ms("wait"),
        visibility_ms: line.optional_ms("visibility"),
        worker: line.option("worker").unwrap_or_default().to_owned(),
        receiver: line.option("receiver").unwrap_or_default().to_owned(),
        sequence: line.number("call"),
        last_received: line.number("received"),
        round_robin: line.has("round-robin"),
        ..Default::default()
    }
}

fn settings(line: &ScriptLine<'_>) -> v1::QueueSettings {
    let number = |name: &str| line.option(name).map(|_| line.number(name));
    let ms = |name: &str| line.option(name).map(|_| line.ms(name));
    let weights = line.option("weights").into_iter().flat_map(|all| all.split(','));
    v1::QueueSettings {
        visibility_ms: ms("visibility"),
        max_attempts: number("attempts").map(|n| n as u32),
        backoff_first_ms: ms("backoff"),
        backoff_max_ms: ms("backoff-max"),
        jitter: line.option("jitter").map(|jitter| jitter == "on"),
        retention_ms: ms("retention"),
        done_max: number("done-max"),
        dead_retention_ms: ms("dead-retention"),
        group_in_flight: number("group-in-flight"),
        dead_blocks_group: line.option("on-dead").map(|on| on == "block"),
        tenant_in_flight: number("tenant-in-flight"),
        weights: weights
            .map(|weight| weight.split_once(':').unwrap())
            .map(|(tenant, weight)| (tenant.to_owned(), weight.parse().unwrap()))
            .collect(),
        jobs_max: number("jobs-max"),
        breaker: line.option("breaker").map(|percent| v1::QueueBreaker {
            percent: percent.parse().unwrap(),
            window_ms: Some(60_000),
            min: Some(2),
            pause_ms: Some(10_000),
        }),
        paused: line.option("paused").map(|paused| paused == "on"),
        ..Default::default()
    }
}

fn short(text: &str) -> String {
    if text.len() > 40 {
        format!("{} bytes", text.len())
    } else {
        text.escape_default().to_string()
    }
}

pub(super) fn format_reply(reply: &CallReply) -> Option<String> {
    Some(match reply {
        CallReply::JobEnqueue(reply) => {
            let jobs = reply.jobs.iter();
            let jobs = jobs.map(|job| {
                format!(
                    " {}{}",
                    job.id,
                    if job.duplicate {
                        format!(" (duplicate, {})", job.state())
                    } else {
                        String::new()
                    }
                )
            });
            format!("enqueued{}", jobs.collect::<String>())
        }
        CallReply::JobReceive(received) | CallReply::JobAck(received) => {
            let settled = received.settled.iter().map(|one| match &one.error {
                None if one.value_unread => format!("settled {} with an unread value, ", one.id),
                None => format!("settled {}{}, ", one.id, if one.again { " again" } else { "" }),
                Some(error) => format!("refused {}: {}, ", one.id, error.message),
            });
            let jobs = received.jobs.iter().map(|job| {
                let tenant = if job.tenant.is_empty() {
                    String::new()
                } else {
                    format!(" of {}", short(&job.tenant))
                };
                format!(
                    "{} token={} `{}`{tenant} attempt {}/{} for {}ms after {}ms",
                    job.id,
                    job.token,
                    short(&job.payload),
                    job.attempt,
                    job.max_attempts,
                    job.visibility_ms,
                    job.age_ms
                )
            });
            let waited = if received.waited_ms > 0 {
                format!(" waited {}ms", received.waited_ms)
            } else {
                String::new()
            };
            format!(
                "{}received [{}]{waited}",
                settled.collect::<String>(),
                jobs.collect::<Vec<_>>().join(", ")
            )
        }
        CallReply::JobNack(moved) | CallReply::JobRelease(moved) | CallReply::JobCancel(moved) => {
            let delay = if moved.delay_ms > 0 {
                format!(" for {}ms", moved.delay_ms)
            } else {
                String::new()
            };
            format!("now {}{delay}, attempt {}", moved.state, moved.attempt)
        }
        CallReply::JobHeartbeat(beat) => {
            let cancel = if beat.cancel_requested { ", cancel" } else { "" };
            format!(
                "{}ms left{cancel}{}",
                beat.remaining_ms,
                if beat.should_yield { ", yield" } else { "" }
            )
        }
        CallReply::QueueCancelWait(left) => format!("left {}", left.waits),
        CallReply::JobRedrive(swept) | CallReply::JobPurge(swept) => {
            let next = if swept.next.is_empty() {
                String::new()
            } else {
                format!(", continue after {}", swept.next)
            };
            let holder = if swept.key_holder.is_empty() { "" } else { ": their key has " };
            format!(
                "swept {} skipped {}{holder}{}{next}",
                swept.count, swept.skipped, swept.key_holder
            )
        }
        CallReply::QueueConfigure(reply) => {
            let weights = reply.settings.iter().flat_map(|settings| &settings.weights);
            let weights = weights.map(|(tenant, weight)| format!(" {tenant}:{weight}"));
            format!("configured{}", weights.collect::<String>())
        }
        _ => return None,
    })
}

pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    let context = QueryContext::new(machine, namespace);
    let word = |n: usize| rest.get(n).copied().unwrap_or_default().to_owned();
    let query = match topic {
        "queue" => Query::QueueGet(v1::QueueGetRequest { name: word(0), ..Default::default() }),
        "jobs" => Query::JobList(v1::JobListRequest {
            queue: word(0),
            state: word(1),
            ..Default::default()
        }),
        "job" => Query::JobGet(v1::JobGetRequest { id: word(0), ..Default::default() }),
        _ => return None,
    };
    Some(match query.run(&context) {
        Err(_) => format!("no {topic} {}", rest[0]),
        Ok(QueryReply::QueueGet(v1::QueueGetReply { queue: Some(queue), .. })) => {
            let counts = [
                queue.scheduled,
                queue.backoff,
                queue.snoozed,
                queue.sleeping,
                queue.waiting,
                queue.needs_decision,
                queue.held,
                queue.ready,
                queue.leased,
            ];
            let counts = counts.into_iter().chain([queue.done, queue.dead, queue.cancelled]);
            let counts = JOB_STATES.iter().zip(counts).filter(|(_, count)| *count > 0);
            let counts: String = counts.map(|(state, count)| format!(" {state}={count}")).collect();
            let tripped = if queue.pause_remaining_ms > 0 {
                format!(" tripped {}ms", queue.pause_remaining_ms)
            } else {
                String::new()
            };
            let (name, receivers, groups) = (queue.name, queue.receivers, queue.groups);
            format!(
                "queue {name}:{counts} receivers={receivers} groups={groups} oldest={}ms{tripped}",
                queue.oldest_ready_ms
            )
        }
        Ok(QueryReply::JobList(found)) => {
            let jobs: Vec<_> = found
                .jobs
                .iter()
                .map(|job| format!("{} `{}`", job.id, short(&job.payload)))
                .collect();
            format!("{} [{}]", rest[1], jobs.join(", "))
        }
        Ok(QueryReply::JobGet(v1::JobGetReply { job: Some(job), .. })) => {
            let is_over = matches!(&*job.state, "done" | "dead" | "cancelled");
            let until = machine.stamp().0 + job.remaining_ms;
            let reason = format!("{}{}", job.reason, short(&job.result));
            let end = if is_over { format!(" `{reason}` until {until}") } else { String::new() };
            let past = job.attempts.iter();
            let past = past.map(|p| {
                format!("\n  attempt {} token={} {} `{}`", p.attempt, p.token, p.how, p.error)
            });
            let (id, queue, state) = (job.id, job.queue, job.state);
            let past = past.collect::<String>();
            format!(
                "job {id} in {queue} {state} attempt={} token={}{end}{past}",
                job.attempt, job.token
            )
        }
        Ok(_) => unreachable!(),
    })
}
