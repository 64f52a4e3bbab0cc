//! Schedules in scripts: `schedule NAME queue=q payload=x every=5s [zone=Z] [no-overlap]
//! [header=BYTES] [expect=2]`, `schedule-delete NAME`, `schedule-pause NAME`, `schedule-resume
//! NAME`, `schedule-run NAME`, and the leader's `schedule-tick NAME changed=2 [seen=0] at=1000
//! next=2000 [begin]`.

use super::ScriptLine;
use tenure_machine::v1::schedule_expect::Fact;
use tenure_machine::*;

pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    let name = || line.plain(0).unwrap().trim_matches('\'').to_owned();
    Some(match line.verb {
        "schedule" => put(line, name()).into(),
        "schedule-delete" => {
            v1::ScheduleDeleteRequest { name: name(), ..Default::default() }.into()
        }
        "schedule-pause" => v1::SchedulePauseRequest { name: name(), ..Default::default() }.into(),
        "schedule-resume" => {
            v1::ScheduleResumeRequest { name: name(), ..Default::default() }.into()
        }
        "schedule-run" => v1::ScheduleRunRequest { name: name(), ..Default::default() }.into(),
        "schedule-tick" => Op::Tick(Box::new(ScheduleTick {
            name: name().into(),
            changed: Revision(line.number("changed")),
            seen: line.number("seen"),
            at: line.number("at"),
            run: !line.has("begin"),
            next: line.number("next"),
            ..Default::default()
        })),
        _ => return None,
    })
}

fn put(line: &ScriptLine<'_>, name: String) -> v1::SchedulePutRequest {
    let payload = line.option("payload").unwrap_or_default().to_owned();
    let header = |bytes: &str| ("h".to_owned(), "x".repeat(bytes.parse::<usize>().unwrap() - 1));
    let headers = line.option("header").map(header).into_iter().collect();
    let expect = line.option("expect").map(|expect| match expect.parse().unwrap() {
        0 => Fact::Absent(true),
        revision => Fact::Revision(revision),
    });
    v1::SchedulePutRequest {
        name,
        calendar: line.option("every").map_or_else(String::new, |every| format!("@every {every}")),
        time_zone: line.option("zone").unwrap_or_default().into(),
        queue: line.option("queue").unwrap_or_default().into(),
        job: Some(v1::NewJob { payload, headers, ..Default::default() }),
        no_overlap: line.has("no-overlap"),
        expect: expect.map(|fact| v1::ScheduleExpect { fact: Some(fact) }),
        ..Default::default()
    }
}

pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    let text = match (topic, rest) {
        ("schedule", [name]) => match machine.object::<Schedule>(namespace, name.as_bytes()) {
            None => format!("no schedule {name}"),
            Some(s) => format!(
                "schedule {name} `{}` changed={} last={} next={:?} enqueued={}{}{}",
                s.plan.calendar,
                s.changed,
                s.last,
                s.next,
                s.enqueued,
                if s.paused { " paused" } else { "" },
                s.tick_failure.as_ref().map_or_else(String::new, |t| format!(
                    " refused at {}: {}",
                    t.at,
                    t.reason.trim_end()
                ))
            ),
        },
        ("runs", [name]) => {
            let query = Query::ScheduleGet(v1::ScheduleGetRequest {
                name: (*name).into(),
                ..Default::default()
            });
            let Ok(QueryReply::ScheduleGet(reply)) = query.run(&QueryContext {
                wall: machine.wall().0,
                ..QueryContext::new(machine, namespace)
            }) else {
                return None;
            };
            let v1::Schedule { state, skipped, job_id, last_run_state, failed_job_id, .. } =
                reply.schedule?;
            format!(
                "{state}: last=[{job_id} {last_run_state}] failed=[{failed_job_id}] \
                 skipped={skipped}"
            )
        }
        ("ahead", [now]) => {
            let ahead = machine.schedules_ahead(now.parse().unwrap(), 10);
            let names: Vec<_> = ahead.iter().map(|ahead| ahead.name.to_string()).collect();
            format!("ahead of {now} [{}]", names.join(" "))
        }
        ("due", [now]) => {
            let at = now.parse().unwrap();
            // List the due schedules one per page, so that every page boundary is tested.
            let mut names = Vec::new();
            let mut last = None;
            while let Some(due) = machine.due_schedules(at, last.as_ref(), 1).pop() {
                names.push(due.name.to_string());
                last = Some(due);
            }
            let then =
                machine.next_schedule(at).map_or_else(String::new, |then| format!(", then {then}"));
            format!("due at {now} [{}]{then}", names.join(" "))
        }
        _ => return None,
    };
    Some(text)
}
