//! `/v1/session` and `/v1/event`.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tenure_json_schema::Regex;
use tenure_machine::consul::{
    CatalogService, ConsulOp, ConsulReply, ConsulSession, Event, Row, SERF_CHECK, TableIndex, Uuid,
};
use tenure_machine::{Kind, Machine, NamespaceId, Revision};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::request_budget::RequestBudget;

use crate::api::{self, ConsulError, new_uuid};
use crate::blocking::{QueryResult, prefix_topic, topic};
use crate::call::{Call, HandlerResult};
use crate::catalog_json::{millis, with_details};
use crate::fields::{Fields, check_name, duration};
use crate::filter::Filter;
use crate::kv::UNKNOWN_SESSION;
use crate::render::{self, collect};

/// Consul's default lock delay, and its limits on a session's TTL.
const LOCK_DELAY: Duration = Duration::from_secs(15);
const TTL_MIN: Duration = Duration::from_secs(10);
const TTL_MAX: Duration = Duration::from_secs(86_400);
/// The work limit for matching all filters of one event against a node. An event that exceeds it
/// is not listed, so that it cannot keep the other events from their readers.
const EVENT_BUDGET: u64 = 100_000;

/// Creates a session, which ends when its TTL expires or one of its health checks fails.
pub(crate) async fn create(call: &Call) -> HandlerResult {
    let mut fields = call.fields().await?;
    let lock_delay = read_lock_delay(&mut fields)?;
    let deletes = match &*fields.text("Behavior")? {
        "" | "release" => false,
        "delete" => true,
        other => return Err(ConsulError::internal(format!("Invalid Behavior setting '{other}'"))),
    };
    let ttl_text = fields.text("TTL")?;
    let ttl = parse_ttl(&ttl_text)?;

    // Node checks come as `NodeChecks` or under the older name `Checks`, and both default to the
    // agent's liveness check. As in Consul, an empty list under either name clears both. A `Checks`
    // that only has the default leaves the choice to `NodeChecks`.
    let default_checks = || vec![Box::from(SERF_CHECK)];
    let mut list = |name| if fields.has(name) { fields.texts(name) } else { Ok(default_checks()) };
    let mut legacy_checks = list("Checks")?;
    let mut node_checks = list("NodeChecks")?;
    if legacy_checks.is_empty() {
        node_checks.clear();
    } else if legacy_checks == default_checks() || node_checks.is_empty() {
        legacy_checks.clear();
    }
    let service_checks =
        fields.objects("ServiceChecks")?.into_iter().map(|mut check| check.text("ID"));
    let service_checks = service_checks.collect::<Result<Vec<_>, _>>()?;

    // Keep the TTL and the checks in the form in which reads return them.
    let rendered: Vec<_> =
        service_checks.iter().map(|id| json!({"ID": id, "Namespace": ""})).collect();
    let rendered = (!rendered.is_empty()).then_some(rendered);
    let mut details =
        json!({"TTL": ttl_text, "NodeChecks": node_checks, "ServiceChecks": rendered});
    if !legacy_checks.is_empty() {
        details["Checks"] = json!(legacy_checks);
    }

    let id = new_uuid()?;
    let node = fields.name("Node")?;
    let new = ConsulSession {
        id,
        name: fields.text("Name")?,
        node: if node.is_empty() { call.node() } else { node },
        lock_delay_ns: lock_delay.as_nanos() as u64,
        deletes,
        ttl_ms: millis(ttl),
        checks: [legacy_checks, node_checks, service_checks].concat(),
        details: details.to_string().into(),
        created: Revision(0),
    };
    call.write(ConsulOp::SessionCreate(new)).await?;
    call.reply(&json!({"ID": id.to_string()}))
}

fn read_lock_delay(fields: &mut Fields) -> Result<Duration, ConsulError> {
    if !fields.has("LockDelay") {
        return Ok(LOCK_DELAY);
    }

    // Consul interprets values below 1,000 as seconds, not nanoseconds.
    let delay = fields.duration("LockDelay")?;
    Ok(if delay.as_nanos() < 1_000 { delay * 1_000_000_000 } else { delay })
}

/// Parses a session's TTL. Zero means that it has none.
fn parse_ttl(text: &str) -> Result<Duration, ConsulError> {
    if text.is_empty() {
        return Ok(Duration::ZERO);
    }

    let ttl = duration("TTL", text).map_err(|_| {
        ConsulError::internal(format!("Session TTL '{text}' invalid: write it like 15s or 1m30s"))
    })?;
    if !ttl.is_zero() && !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        return Err(ConsulError::internal(format!(
            "Invalid Session TTL '{}', must be between [10s=24h0m0s]",
            ttl.as_nanos()
        )));
    }
    Ok(ttl)
}

fn named_session(call: &Call) -> Result<Uuid, ConsulError> {
    Ok(Uuid::parse(&call.required_name("session")?).unwrap_or(UNKNOWN_SESSION))
}

pub(crate) async fn renew(call: &Call) -> HandlerResult {
    let id = named_session(call)?;
    let read = move |view: &View<'_>| view.machine.consul_session(id).cloned();
    let session = match call.query(Consistency::Stale, read).await? {
        // The session may be newer than the state of this member.
        None => call.query(Consistency::Linearizable, read).await?,
        known => known,
    };
    match session {
        Some(session) if api::renew(&call.context, id).await? => {
            call.render(move |budget| {
                render::row(&session, budget, || json!([render_session(&session)]))
            })
            .await
        }
        _ => Err(ConsulError::not_found(format!("Session id '{}' not found", call.name))),
    }
}

pub(crate) async fn destroy(call: &Call) -> HandlerResult {
    call.write(ConsulOp::SessionDestroy(named_session(call)?)).await?;
    call.reply(&json!(true))
}

/// Ends a node's sessions that have no TTL, to clean up after an application that leaked them.
pub(crate) async fn destroy_without_ttl(call: &Call) -> HandlerResult {
    let node = call
        .params
        .get("node")
        .ok_or_else(|| ConsulError::bad_request("Missing session: add its id, or ?node=NAME"))?;
    let reply = call.write(ConsulOp::SessionsDestroy { node: node.into() }).await?;
    let ConsulReply::Done(rows) = reply else { unreachable!("ending sessions has no condition") };
    let [Row::Count(ended)] = rows[..] else { unreachable!("the response is a count") };
    call.reply(&json!(ended))
}

pub(crate) async fn info(call: &Call) -> HandlerResult {
    let id = named_session(call)?;
    sessions(call, move |machine| machine.consul_session(id).into_iter().collect()).await
}

pub(crate) async fn of_node(call: &Call) -> HandlerResult {
    let node = call.required_name("node name")?;
    sessions(call, move |machine| machine.sessions_of_node(&node).collect()).await
}

pub(crate) async fn list(call: &Call) -> HandlerResult {
    sessions(call, |machine| machine.consul_objects().collect()).await
}

async fn sessions(
    call: &Call,
    find: impl Fn(&Machine) -> Vec<&Arc<ConsulSession>> + Send + Sync + 'static,
) -> HandlerResult {
    let query = call.blocking_query(move |View { machine, principal, .. }, budget| {
        let is_visible = |session: &ConsulSession| {
            machine
                .visible_session(*principal, NamespaceId::DEFAULT, session.id.session())
                .is_some()
        };
        let found = collect(find(machine), budget, is_visible)?;

        let changes =
            (machine.table_index(TableIndex::SESSIONS), topic::<TableIndex>(TableIndex::SESSIONS));
        Ok(QueryResult::new(changes, move |budget| {
            render::rows(&found, (&Filter::default(), None), budget, |session| {
                render_session(session)
            })
        }))
    });
    call.run_query(query?).await
}

fn render_session(session: &ConsulSession) -> Value {
    let rendered = json!({
        "ID": session.id.to_string(), "Name": session.name, "Node": session.node,
        "LockDelay": session.lock_delay_ns,
        "Behavior": if session.deletes { "delete" } else { "release" },
        "CreateIndex": session.created.0, "ModifyIndex": session.created.0,
    });
    with_details(rendered, &session.details)
}

// ---- Events ----

/// Fires a user event. Its filters are regular expressions that select the nodes that see it.
pub(crate) async fn fire(call: &Call) -> HandlerResult {
    let name = call.required_name("name")?;
    check_name("name", &name)?;

    // Compile the filters only to validate them. That can be slow, so leave the network thread.
    let filter = |of: &str| {
        let pattern = call.params.get(of).unwrap_or_default();
        check_name(of, pattern).map(|()| Box::<str>::from(pattern))
    };
    let patterns =
        [("node", filter("node")?), ("service", filter("service")?), ("tag", filter("tag")?)];
    let compile = move |budget: &mut RequestBudget| {
        for (of, pattern) in patterns.iter().filter(|(_, pattern)| !pattern.is_empty()) {
            budget.leave_network_thread()?;
            Regex::new(pattern).map_err(|reason| {
                ConsulError::bad_request(format!("Invalid {of} filter: {reason}"))
            })?;
        }
        Ok::<_, ConsulError>(())
    };
    call.context.compute(compile).await?;

    let event = Event {
        id: new_uuid()?,
        name: (*name).into(),
        payload: call.body[..].into(),
        node_filter: filter("node")?,
        service_filter: filter("service")?,
        tag_filter: filter("tag")?,
        fired: Revision(0),
    };
    if event.service_filter.is_empty() && !event.tag_filter.is_empty() {
        return Err(ConsulError::bad_request("Cannot provide tag filter without service filter"));
    }

    let ConsulReply::Done(rows) = call.write(ConsulOp::Fire(event)).await? else {
        unreachable!("an event has no condition")
    };
    let [Row::Event(event)] = &rows[..] else { unreachable!("the response is the event") };
    call.reply(&render_event(event))
}

/// Lists events. As in Consul, the index of the list is not a revision: it is derived from the last
/// event's id.
pub(crate) async fn events(call: &Call) -> HandlerResult {
    let name = call.params.get("name").unwrap_or_default().to_owned();
    let node = call.node();

    let query = call.blocking_query(move |View { machine, principal, .. }, budget| {
        let is_listed = |event: &Event| {
            (name.is_empty() || *event.name == *name)
                && machine.can_list(*principal, Kind::Keys, &event.name)
        };
        let events = collect(machine.consul_objects::<Event>(), budget, is_listed)?;

        // An event's service filter is matched against the services on the caller's node.
        let needs_services = events.iter().any(|event| !event.service_filter.is_empty());
        let services =
            needs_services.then(|| machine.on_node::<CatalogService>(&node)).into_iter().flatten();
        // Use only readable services: a match would reveal the names and tags of the others.
        let is_readable = |service: &CatalogService| {
            machine.can_list(*principal, Kind::Services, &service.spec.name)
        };
        let services = collect(services, budget, is_readable)?;

        let node = node.clone();
        Ok(QueryResult::with_own_index(prefix_topic::<Event>(""), move |budget| {
            let mut listed = Vec::new();
            for event in &events {
                // Filters are regular expressions, which can be slow.
                if !(event.node_filter.is_empty() && event.service_filter.is_empty()) {
                    budget.leave_network_thread()?;
                    budget.check_time()?;
                }
                if targets_node(event, &node, &services).unwrap_or(false) {
                    listed.push(event);
                }
            }

            // Fold the id's two halves into one number. An empty list has index 1.
            let id = listed.last().map(|last| u128::from_be_bytes(last.id.bytes));
            let index = id.map_or(1, |id| (id >> 64) as u64 ^ id as u64);
            let page = render::rows(listed, (&Filter::default(), None), budget, |event| {
                render_event(event)
            })?;
            Ok((index, page))
        }))
    });
    call.run_query(query?).await
}

/// Whether the filters of an event select a node with these services. `None` if that takes more
/// than [`EVENT_BUDGET`].
fn targets_node(event: &Event, node: &str, services: &[Arc<CatalogService>]) -> Option<bool> {
    let compile = |pattern: &str| (!pattern.is_empty()).then(|| Regex::new(pattern).ok()).flatten();
    let budget = &mut { EVENT_BUDGET };
    if let Some(of_node) = compile(&event.node_filter)
        && !of_node.is_match(node, budget)?
    {
        return Some(false);
    }
    let Some(of_service) = compile(&event.service_filter) else { return Some(true) };
    let of_tag = compile(&event.tag_filter);
    for service in services {
        if !of_service.is_match(&service.spec.name, budget)? {
            continue;
        }
        let Some(of_tag) = &of_tag else { return Some(true) };
        for tag in &service.spec.tags {
            if of_tag.is_match(tag, budget)? {
                return Some(true);
            }
        }
    }
    Some(false)
}

fn render_event(event: &Event) -> Value {
    let payload = (!event.payload.is_empty()).then(|| STANDARD.encode(&event.payload));
    json!({
        "ID": event.id.to_string(), "Name": event.name, "Payload": payload,
        "NodeFilter": event.node_filter, "ServiceFilter": event.service_filter,
        "TagFilter": event.tag_filter, "Version": 1, "LTime": event.fired.0,
    })
}
