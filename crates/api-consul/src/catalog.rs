//! `/v1/catalog` and `/v1/health`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value, json};
use tenure_machine::consul::{
    CatalogCheck, CatalogNode, CatalogVerb, CheckSpec, ConsulOp, ConsulWrite, NodeSpec, ServiceSpec, TableIndex,
};
use tenure_machine::{Health, Kind, Machine, NodeEntry, Service, ServiceEntry, Span};
use tenure_runtime::driver::handle::View;

use crate::api::ConsulError;
use crate::blocking::{QueryResult, topic};
use crate::call::{Call, HandlerResult, Payload};
use crate::catalog_json;
use crate::filter::Filter;

/// Roughly the memory needed to render one node, service or check.
const ROW_BYTES: usize = 2 << 10;

pub(crate) async fn register(call: &Call) -> HandlerResult {
    let mut fields = call.fields()?;
    call.api.check_datacenter(&fields.text("Datacenter")?)?;
    call.write_all(ConsulWrite { ops: catalog_json::read_registration(fields)?, is_txn: false }).await?;
    call.reply(&json!(true))
}

pub(crate) async fn deregister(call: &Call) -> HandlerResult {
    let mut fields = call.fields()?;
    call.api.check_datacenter(&fields.text("Datacenter")?)?;
    let (node, service, check) = (fields.name("Node")?, fields.name("ServiceID")?, fields.name("CheckID")?);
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
        (false, _) => ConsulOp::Service { verb, node, spec: ServiceSpec { id: service, ..ServiceSpec::default() } },
        (true, false) => {
            let result = tenure_machine::consul::CheckResult { status: Health::Critical, output: Box::default() };
            ConsulOp::Check { verb, node, spec: CheckSpec { id: check, ..CheckSpec::default() }, result }
        }
        (true, true) => ConsulOp::Node { verb, spec: NodeSpec { name: node, ..NodeSpec::default() } },
    }
}

pub(crate) async fn datacenters(call: &Call) -> HandlerResult {
    call.reply(&json!([*call.api.datacenter]))
}

/// The filters of a catalog query, and the datacenter name needed to render its results.
struct Selection {
    filter: Filter,
    node_meta: Vec<(String, String)>,
    tags: Vec<String>,
    datacenter: Arc<str>,
}

impl Selection {
    fn of(call: &Call) -> Result<Arc<Self>, ConsulError> {
        let pair =
            |text: &str| text.split_once(':').map_or((text.into(), String::new()), |(a, b)| (a.into(), b.into()));
        Ok(Arc::new(Self {
            filter: call.filter()?,
            node_meta: call.params.all("node-meta").map(pair).collect(),
            tags: call.params.all("tag").filter(|tag| !tag.is_empty()).map(Into::into).collect(),
            datacenter: call.api.datacenter.clone(),
        }))
    }

    fn has_node(&self, node: &CatalogNode) -> bool {
        let has_all = |rendered: Value| self.node_meta.iter().all(|(key, value)| rendered["Meta"][key] == **value);
        self.node_meta.is_empty() || has_all(catalog_json::node(node, ""))
    }

    fn has_instance(&self, listed: &ServiceEntry) -> bool {
        let has_tag = |tag: &String| listed.service.spec.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
        self.tags.iter().all(has_tag) && self.has_node(&listed.node)
    }

    fn list(&self, rows: impl Iterator<Item = Value>) -> Result<Value, ConsulError> {
        self.filter.apply(rows).map(Value::Array)
    }
}

/// The catalog's current index, and the key span to watch for any change in the catalog.
pub(crate) fn any_change(machine: &Machine) -> (u64, Span) {
    (machine.table_index(TableIndex::CATALOG), topic::<TableIndex>(TableIndex::CATALOG, false))
}

// ---- By service ----

type RenderInstances = fn(&Selection, Vec<ServiceEntry>) -> Result<Value, ConsulError>;

/// Responds with the instances of the service in the path, sorted by node and id.
async fn by_service(call: &Call, render: RenderInstances) -> HandlerResult {
    let (name, selection) = (call.required_name("service name")?, Selection::of(call)?);
    let query = call.blocking_query(move |View { machine, principal, .. }| {
        let spellings = machine.services_ignoring_case(&name);
        let changes = match &spellings[..] {
            [(only, index)] => (index.0, topic::<Service>(only, false)),
            _ => any_change(machine),
        };
        let visible = spellings.iter().filter(|(name, _)| machine.can_list(*principal, Kind::Services, name));
        let mut all: Vec<_> = visible.flat_map(|(name, _)| machine.service_entries(name)).collect();
        let (bytes, selection) = (all.iter().map(|it| (2 + it.checks.len()) * ROW_BYTES).sum(), selection.clone());
        Ok(QueryResult::new(changes, bytes, move || {
            all.retain(|listed| selection.has_instance(listed));
            all.sort_by(|a, b| (&a.service.node, &a.service.spec.id).cmp(&(&b.service.node, &b.service.spec.id)));
            render(&selection, all).map(|rendered| Payload::json(&rendered))
        }))
    });
    call.run_query(query?).await
}

pub(crate) async fn service(call: &Call) -> HandlerResult {
    by_service(call, |it, all| {
        it.list(all.iter().map(|one| catalog_json::service_on_node(&one.node, &one.service, &it.datacenter)))
    })
    .await
}

pub(crate) async fn health_of_service(call: &Call) -> HandlerResult {
    fn render<const ONLY_PASSING: bool>(it: &Selection, all: Vec<ServiceEntry>) -> Result<Value, ConsulError> {
        let wanted = all.iter().filter(|one| !ONLY_PASSING || one.health() == Health::Passing);
        it.list(wanted.map(|one| catalog_json::health(one, &it.datacenter)))
    }
    by_service(call, if call.params.flag("passing")? { render::<true> } else { render::<false> }).await
}

pub(crate) async fn checks_of_service(call: &Call) -> HandlerResult {
    by_service(call, |it, all| {
        let own = all.iter().flat_map(|one| &one.checks).filter(|check| !check.spec.service.is_empty());
        it.list(own.map(|check| catalog_json::check(check)))
    })
    .await
}

// ---- By node ----

/// Responds with all nodes, or only one. `count_rows` counts the rows that `render` produces for a
/// node.
async fn by_node(
    call: &Call,
    only: Option<Arc<str>>,
    count_rows: fn(&NodeEntry) -> usize,
    render: impl Fn(&Selection, Vec<NodeEntry>) -> Result<Value, ConsulError> + Copy + Send + Sync + 'static,
) -> HandlerResult {
    let selection = Selection::of(call)?;
    let query = call.blocking_query(move |View { machine, principal, .. }| {
        let mut all = machine.node_entries(only.as_deref());
        for NodeEntry { services, checks, .. } in &mut all {
            services.retain(|service| machine.can_list(*principal, Kind::Services, &service.spec.name));
            checks.retain(|check| {
                check.spec.service.is_empty() || machine.can_list(*principal, Kind::Services, &check.service_name)
            });
        }
        let (bytes, selection) = (all.iter().map(count_rows).sum::<usize>() * ROW_BYTES, selection.clone());
        Ok(QueryResult::new(any_change(machine), bytes, move || {
            all.retain(|populated| selection.has_node(&populated.node));
            render(&selection, all).map(|rendered| Payload::json(&rendered))
        }))
    });
    call.run_query(query?).await
}

pub(crate) async fn nodes(call: &Call) -> HandlerResult {
    by_node(call, None, |_| 1, |it, all| it.list(all.iter().map(|one| catalog_json::node(&one.node, &it.datacenter))))
        .await
}

/// The names of services, each with the tags of all its instances.
pub(crate) async fn services(call: &Call) -> HandlerResult {
    let render = |it: &Selection, all: Vec<NodeEntry>| {
        let mut tags = BTreeMap::<&str, BTreeSet<&str>>::new();
        for (node, service) in all.iter().flat_map(|one| one.services.iter().map(|service| (&one.node, service))) {
            if it.filter.is_empty()
                || it.filter.matches_row(&catalog_json::service_on_node(node, service, &it.datacenter))?
            {
                tags.entry(&service.spec.name).or_default().extend(service.spec.tags.iter().map(|tag| &**tag));
            }
        }
        Ok(json!(tags))
    };
    by_node(call, None, |one| one.services.len() / 16, render).await
}

pub(crate) async fn node(call: &Call) -> HandlerResult {
    let render = |it: &Selection, all: Vec<NodeEntry>| {
        let Some(one) = all.first() else { return Ok(Value::Null) };
        let services = it.filter.apply(one.services.iter().map(|service| catalog_json::service(service)))?;
        Ok(json!({"Node": catalog_json::node(&one.node, &it.datacenter), "Services": by_field(services, "ID")}))
    };
    by_node(call, Some(call.required_name("node name")?), |one| one.services.len(), render).await
}

pub(crate) async fn node_services(call: &Call) -> HandlerResult {
    let render = |it: &Selection, all: Vec<NodeEntry>| {
        let Some(one) = all.first() else { return Ok(json!({"Node": null, "Services": null})) };
        let services = it.list(one.services.iter().map(|service| catalog_json::service(service)))?;
        Ok(json!({"Node": catalog_json::node(&one.node, &it.datacenter), "Services": services}))
    };
    by_node(call, Some(call.required_name("node name")?), |one| one.services.len(), render).await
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
    let render = move |it: &Selection, all: Vec<NodeEntry>| {
        let is_wanted = |check: &&Arc<CatalogCheck>| status.is_none_or(|status| check.result.status == status);
        it.list(all.iter().flat_map(|one| &one.checks).filter(is_wanted).map(|check| catalog_json::check(check)))
    };
    by_node(call, node, |one| one.checks.len(), render).await
}

/// Converts rows to a JSON object, keyed by each row's value of `field`.
pub(crate) fn by_field(rows: Vec<Value>, field: &str) -> Value {
    rows.into_iter().map(|row| (row[field].as_str().unwrap_or_default().to_owned(), row)).collect::<Map<_, _>>().into()
}
