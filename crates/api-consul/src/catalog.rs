//! `/v1/catalog` and `/v1/health`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};
use tenure_machine::consul::{
    CatalogCheck, CatalogNode, CatalogService, CatalogVerb, CheckSpec, ConsulOp, ConsulWrite,
    NodeSpec, ServiceSpec, TableIndex,
};
use tenure_machine::{Health, Kind, Machine, NodeEntry, Service, ServiceEntry, Span};
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::request_budget::{LimitExceeded, RequestBudget};

use crate::api::ConsulError;
use crate::blocking::{QueryResult, topic};
use crate::call::{Call, HandlerResult, JSON, Payload};
use crate::catalog_json;
use crate::fields::Fields;
use crate::filter::Filter;
use crate::render::{self, Footprint, JsonWriter, with_row};

/// The maximum number of `tag` parameters, and of `node-meta` parameters.
const CONDITIONS_MAX: usize = 64;
/// The memory for an entry in a list or a map, without what it refers to.
const ENTRY_BYTES: usize = 128;

pub(crate) async fn register(call: &Call) -> HandlerResult {
    let api = call.api.clone();
    let read = move |body| {
        let mut fields = Fields::of(body)?;
        api.check_datacenter(&fields.text("Datacenter")?)?;
        let ops = catalog_json::read_registration(fields)?;
        if let ConsulOp::Node { verb: CatalogVerb::Set(_), spec } = &ops[0]
            && spec.address.is_empty()
        {
            return Err(ConsulError::bad_request(
                "Must provide address if SkipNodeUpdate is not set",
            ));
        }
        ops.iter().try_for_each(catalog_json::check_size).map(|()| ops)
    };
    call.write_all(ConsulWrite { ops: call.decode(read).await?, is_txn: false }).await?;
    call.reply(&json!(true))
}

pub(crate) async fn deregister(call: &Call) -> HandlerResult {
    let mut fields = call.fields().await?;
    call.api.check_datacenter(&fields.text("Datacenter")?)?;
    let node = fields.name("Node")?;
    let service = fields.name("ServiceID")?;
    let check = fields.check_id()?;
    if node.is_empty() {
        return Err(ConsulError::bad_request("Must provide node"));
    }

    call.write(removal(node, service, check)).await?;
    call.reply(&json!(true))
}

/// Builds a deregistration. It removes `service` if that is non-empty, else `check` if that is
/// non-empty, else the whole node.
pub(crate) fn removal(node: Box<str>, service: Box<str>, check: Box<str>) -> ConsulOp {
    let verb = CatalogVerb::Delete(None);
    match (service.is_empty(), check.is_empty()) {
        (false, _) => ConsulOp::Service {
            verb,
            node,
            spec: ServiceSpec { id: service, ..ServiceSpec::default() },
        },
        (true, false) => {
            let result = tenure_machine::consul::CheckResult {
                status: Health::Critical,
                output: Box::default(),
            };
            ConsulOp::Check {
                verb,
                node,
                spec: CheckSpec { id: check, ..CheckSpec::default() },
                result,
            }
        }
        (true, true) => {
            ConsulOp::Node { verb, spec: NodeSpec { name: node, ..NodeSpec::default() } }
        }
    }
}

pub(crate) async fn datacenters(call: &Call) -> HandlerResult {
    call.reply(&json!([*call.api.datacenter]))
}

/// The filters of a catalog query, and the datacenter name needed to render its results.
struct Selection {
    filter: Arc<str>,
    node_meta: Vec<(String, String)>,
    tags: Vec<String>,
    datacenter: Arc<str>,
}

impl Selection {
    fn of(call: &Call) -> Result<Arc<Self>, ConsulError> {
        if ["node-meta", "tag"].iter().any(|name| call.params.all(name).count() > CONDITIONS_MAX) {
            return Err(ConsulError::bad_request(format!(
                "?tag and ?node-meta can be given {CONDITIONS_MAX} times each"
            )));
        }
        let pair = |text: &str| {
            text.split_once(':').map_or((text.into(), String::new()), |(a, b)| (a.into(), b.into()))
        };
        Ok(Arc::new(Self {
            filter: call.filter(),
            node_meta: call.params.all("node-meta").map(pair).collect(),
            tags: call.params.all("tag").filter(|tag| !tag.is_empty()).map(Into::into).collect(),
            datacenter: call.api.datacenter.clone(),
        }))
    }

    fn has_node(
        &self,
        node: &CatalogNode,
        budget: &mut RequestBudget,
    ) -> Result<bool, ConsulError> {
        let has_all = |rendered: Value| {
            self.node_meta.iter().all(|(key, value)| rendered["Meta"][key] == **value)
        };
        Ok(self.node_meta.is_empty()
            || with_row(node, budget, |_| Ok(has_all(catalog_json::node(node, ""))))?)
    }

    fn has_instance(
        &self,
        listed: &ServiceEntry,
        budget: &mut RequestBudget,
    ) -> Result<bool, ConsulError> {
        for tag in &self.tags {
            budget.check_time()?;
            if !listed.service.spec.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)) {
                return Ok(false);
            }
        }
        self.has_node(&listed.node, budget)
    }

    fn list<R: Footprint>(
        &self,
        rows: impl IntoIterator<Item = R>,
        budget: &mut RequestBudget,
        render: impl Fn(&R) -> Value,
    ) -> Rendered {
        render::rows(rows, (&Filter::parse(&self.filter, budget)?, None), budget, render)
    }
}

type Rendered = Result<Payload, ConsulError>;

/// Charges the request's budget for the estimated memory of one collected node or instance.
///
/// Most services and checks are shared with the state, and only cost a pointer. Two kinds are built
/// for the read and cost their full size: a native instance with its checks, and a node's check
/// that was redacted for this caller.
pub(crate) fn charge_entry(
    services: &[Arc<CatalogService>],
    checks: &[Arc<CatalogCheck>],
    budget: &mut RequestBudget,
) -> Result<(), LimitExceeded> {
    const OBJECT_BYTES: usize = 1_024;
    const TEXT_OVERHEAD: usize = 32;

    // An object with a single reference was built for this read.
    let mut copied_bytes = 0;
    if let Some(service) = services.first()
        && Arc::strong_count(service) == 1
    {
        let ServiceSpec { tags, meta, .. } = &service.spec;
        let texts = tags.iter().chain(meta.iter().flat_map(|(key, value)| [key, value]));
        let text_bytes: usize = texts.map(|text| TEXT_OVERHEAD + text.len()).sum();
        copied_bytes += (1 + checks.len()) * (OBJECT_BYTES + text_bytes);
    }
    for check in checks {
        let is_redacted = check.spec.service.is_empty() && Arc::strong_count(check) == 1;
        if is_redacted {
            copied_bytes += OBJECT_BYTES + 2 * check.spec.id.len();
        }
    }

    let pointer_bytes = 2 * size_of::<usize>() * (services.len() + checks.len());
    budget.charge(ENTRY_BYTES + copied_bytes + pointer_bytes)
}

/// The catalog's current index, and the key span to watch for any change in the catalog.
pub(crate) fn any_change(machine: &Machine) -> (u64, Span) {
    (machine.table_index(TableIndex::CATALOG), topic::<TableIndex>(TableIndex::CATALOG))
}

// ---- By service ----

type RenderInstances = fn(&Selection, Vec<&ServiceEntry>, &mut RequestBudget) -> Rendered;

/// Responds with the instances of the service in the path, sorted by node and id.
async fn by_service(call: &Call, render: RenderInstances) -> HandlerResult {
    let name = call.required_name("service name")?;
    let selection = Selection::of(call)?;

    let query = call.blocking_query(move |View { machine, principal, .. }, budget| {
        // Names ignore case. Unless exactly one service matches, watch the whole catalog.
        let spellings = machine.services_ignoring_case(&name);
        let changes = match &spellings[..] {
            [(only, index)] => (index.0, topic::<Service>(only)),
            _ => any_change(machine),
        };

        let visible =
            spellings.iter().filter(|(name, _)| machine.can_list(*principal, Kind::Services, name));
        let mut all = Vec::new();
        for listed in visible.flat_map(|(name, _)| machine.service_entries(name)) {
            let listed = machine.visible_instance(*principal, listed);
            charge_entry(std::slice::from_ref(&listed.service), &listed.checks, budget)?;
            all.push(listed);
        }

        // Filtering and rendering happen later, off the driver's thread.
        let selection = selection.clone();
        Ok(QueryResult::new(changes, move |budget| {
            // A large charge moves the work off the network thread, and with it a long sort.
            budget.charge(ENTRY_BYTES * all.len())?;
            let mut wanted = Vec::new();
            for listed in &all {
                if selection.has_instance(listed, budget)? {
                    wanted.push(listed);
                }
            }
            wanted.sort_by(|a, b| {
                (&a.service.node, &a.service.spec.id).cmp(&(&b.service.node, &b.service.spec.id))
            });
            render(&selection, wanted, budget)
        }))
    });
    call.run_query(query?).await
}

pub(crate) async fn service(call: &Call) -> HandlerResult {
    by_service(call, |selection, all, budget| {
        let rows = all.iter().map(|one| (&one.node, &one.service));
        selection.list(rows, budget, |(node, service)| {
            catalog_json::service_on_node(node, service, &selection.datacenter)
        })
    })
    .await
}

pub(crate) async fn health_of_service(call: &Call) -> HandlerResult {
    fn render<const ONLY_PASSING: bool>(
        selection: &Selection,
        all: Vec<&ServiceEntry>,
        budget: &mut RequestBudget,
    ) -> Rendered {
        let wanted = all.into_iter().filter(|one| !ONLY_PASSING || one.health() == Health::Passing);
        selection.list(wanted, budget, |one| catalog_json::health(one, &selection.datacenter))
    }
    by_service(call, if call.params.flag("passing")? { render::<true> } else { render::<false> })
        .await
}

pub(crate) async fn checks_of_service(call: &Call) -> HandlerResult {
    by_service(call, |selection, all, budget| {
        let own =
            all.iter().flat_map(|one| &one.checks).filter(|check| !check.spec.service.is_empty());
        selection.list(own, budget, |check| catalog_json::check(check))
    })
    .await
}

// ---- By node ----

/// What a response describes, which decides how it treats a node that the caller may not read.
#[derive(Clone, Copy, PartialEq)]
enum Subject {
    /// The node is left out.
    Nodes,
    /// The node's readable services and checks are included.
    ServicesOrChecks,
}

/// Responds with all nodes in name order, or only one.
async fn by_node(
    call: &Call,
    only: Option<Arc<str>>,
    subject: Subject,
    render: impl Fn(&Selection, Vec<&NodeEntry>, &mut RequestBudget) -> Rendered
    + Copy
    + Send
    + Sync
    + 'static,
) -> HandlerResult {
    let selection = Selection::of(call)?;
    let query = call.blocking_query(move |View { machine, principal, .. }, budget| {
        // Collect what the caller may see. Entries whose names differ only in case are merged.
        let mut all = BTreeMap::new();
        let is_visible = |name: &str| machine.can_list(*principal, Kind::Services, name);
        for NodeEntry { node, services, checks } in machine.node_entries(only.as_deref()) {
            charge_entry(&services, &checks, budget)?;
            if subject == Subject::Nodes && !machine.can_read_node(*principal, &node) {
                continue;
            }

            let name = node.spec.name.to_ascii_lowercase();
            let node = machine.visible_node(*principal, &node);
            let entry = all.entry(name).or_insert(NodeEntry {
                node,
                services: Vec::new(),
                checks: Vec::new(),
            });
            for service in services {
                budget.check_time()?;
                if is_visible(&service.spec.name) {
                    entry.services.push(service);
                }
            }
            for check in checks {
                budget.check_time()?;
                if machine.can_read_check(*principal, &check) {
                    entry.checks.push(check);
                }
            }
        }

        // Filtering and rendering happen later, off the driver's thread.
        let selection = selection.clone();
        Ok(QueryResult::new(any_change(machine), move |budget| {
            budget.charge(ENTRY_BYTES * all.len())?;
            let mut wanted = Vec::new();
            for entry in all.values() {
                if selection.has_node(&entry.node, budget)? {
                    wanted.push(entry);
                }
            }
            render(&selection, wanted, budget)
        }))
    });
    call.run_query(query?).await
}

pub(crate) async fn nodes(call: &Call) -> HandlerResult {
    by_node(call, None, Subject::Nodes, |selection, all, budget| {
        selection.list(all.iter().map(|one| &one.node), budget, |node| {
            catalog_json::node(node, &selection.datacenter)
        })
    })
    .await
}

/// The names of services, each with the tags of all its instances.
pub(crate) async fn services(call: &Call) -> HandlerResult {
    by_node(call, None, Subject::ServicesOrChecks, |selection, nodes, budget| {
        let filter = Filter::parse(&selection.filter, budget)?;
        let mut tags = BTreeMap::<&str, BTreeSet<&str>>::new();

        for NodeEntry { node, services, .. } in nodes {
            for service in services {
                let matches = |budget: &mut RequestBudget| {
                    let row = catalog_json::service_on_node(node, service, &selection.datacenter);
                    filter.matches(&row, budget)
                };
                if !filter.is_empty() && !with_row((node, service), budget, matches)? {
                    continue;
                }

                // Only new names and tags take memory. A charge of 0 still checks the time limit.
                let is_new_name = !tags.contains_key(&*service.spec.name);
                budget.charge(if is_new_name { 2 * ENTRY_BYTES } else { 0 })?;
                let service_tags = tags.entry(&service.spec.name).or_default();
                for tag in &service.spec.tags {
                    let is_new_tag = service_tags.insert(tag);
                    budget.charge(if is_new_tag { ENTRY_BYTES / 2 } else { 0 })?;
                }
            }
        }

        render_tags(tags, budget)
    })
    .await
}

fn render_tags(tags: BTreeMap<&str, BTreeSet<&str>>, budget: &mut RequestBudget) -> Rendered {
    let mut out = JsonWriter::default();
    out.raw("{", budget)?;
    for (name, tags) in tags {
        out.element(budget)?;
        out.string(name);
        out.raw(":[", budget)?;
        for tag in tags {
            out.element(budget)?;
            out.string(tag);
        }
        out.raw("]", budget)?;
    }
    out.raw("}", budget)?;
    Ok(out.finish())
}

pub(crate) async fn node(call: &Call) -> HandlerResult {
    node_with_services(call, Some("ID"), "null").await
}

pub(crate) async fn node_services(call: &Call) -> HandlerResult {
    node_with_services(call, None, r#"{"Node":null,"Services":null}"#).await
}

/// Responds with a node and its services, which are a map if there is a `key`. The response for an
/// unknown node is `missing`.
async fn node_with_services(
    call: &Call,
    key: Option<&'static str>,
    missing: &'static str,
) -> HandlerResult {
    let name = call.required_name("node name")?;
    by_node(call, Some(name), Subject::Nodes, move |selection, all, budget| {
        let filter = Filter::parse(&selection.filter, budget)?;
        let Some(one) = all.first() else { return Ok(Payload::new(JSON, missing)) };

        let mut out = JsonWriter::default();
        out.raw(r#"{"Node":"#, budget)?;
        out.row(&one.node, budget, || catalog_json::node(&one.node, &selection.datacenter))?;
        out.raw(r#","Services":"#, budget)?;
        out.rows(&one.services, (&filter, key), budget, |service| catalog_json::service(service))?;
        out.raw("}", budget)?;
        Ok(out.finish())
    })
    .await
}

pub(crate) async fn checks_of_node(call: &Call) -> HandlerResult {
    checks(call, Some(call.required_name("node name")?), None).await
}

pub(crate) async fn checks_in_state(call: &Call) -> HandlerResult {
    match &*call.required_name("check state")? {
        "any" => checks(call, None, None).await,
        state => checks(call, None, Some(catalog_json::read_result(state, "")?.status)).await,
    }
}

async fn checks(call: &Call, node: Option<Arc<str>>, status: Option<Health>) -> HandlerResult {
    by_node(call, node, Subject::ServicesOrChecks, move |selection, all, budget| {
        let is_wanted =
            |check: &&Arc<CatalogCheck>| status.is_none_or(|status| check.result.status == status);
        selection.list(all.iter().flat_map(|one| &one.checks).filter(is_wanted), budget, |check| {
            catalog_json::check(check)
        })
    })
    .await
}
