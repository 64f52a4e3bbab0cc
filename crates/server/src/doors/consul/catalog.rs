//! `/v1/catalog` and `/v1/health`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value, json};
use tenure_machine::consul::{CatalogCheck, CatalogNode, CheckSpec, Marker, NodeSpec, Op, ServiceSpec, Verb, Write};
use tenure_machine::{Health, Kind, Listed, Machine, Populated, Service, Span};

use super::blocking::{Reading, topic};
use super::call::{Answer, Call, Page};
use super::door::Problem;
use super::filter::Filter;
use super::shapes;
use crate::core::handle::View;

/// Roughly the memory that a node, a service or a check takes while it is shown.
const ROW_BYTES: usize = 2 << 10;

pub(super) async fn register(call: &Call) -> Answer {
    let mut fields = call.fields()?;
    call.door.check_datacenter(&fields.text("Datacenter")?)?;
    call.write_all(Write { ops: shapes::read_registration(fields)?, is_txn: false }).await?;
    call.reply(&json!(true))
}

pub(super) async fn deregister(call: &Call) -> Answer {
    let mut fields = call.fields()?;
    call.door.check_datacenter(&fields.text("Datacenter")?)?;
    let (node, service, check) = (fields.name("Node")?, fields.name("ServiceID")?, fields.name("CheckID")?);
    if node.is_empty() {
        return Err(Problem::bad("Must provide node"));
    }
    call.write(removal(node, service, check)).await?;
    call.reply(&json!(true))
}

/// Removes a service, or else a check, or else the node.
pub(super) fn removal(node: Box<str>, service: Box<str>, check: Box<str>) -> Op {
    let verb = Verb::Delete(None);
    match (service.is_empty(), check.is_empty()) {
        (false, _) => Op::Service { verb, node, spec: ServiceSpec { id: service, ..ServiceSpec::default() } },
        (true, false) => {
            let result = tenure_machine::consul::CheckResult { status: Health::Critical, output: Box::default() };
            Op::Check { verb, node, spec: CheckSpec { id: check, ..CheckSpec::default() }, result }
        }
        (true, true) => Op::Node { verb, spec: NodeSpec { name: node, ..NodeSpec::default() } },
    }
}

pub(super) async fn datacenters(call: &Call) -> Answer {
    call.reply(&json!([*call.door.datacenter]))
}

/// What a reader selects, and what is needed to show it.
struct Selection {
    filter: Filter,
    node_meta: Vec<(String, String)>,
    tags: Vec<String>,
    datacenter: Arc<str>,
}

impl Selection {
    fn of(call: &Call) -> Result<Arc<Self>, Problem> {
        let pair =
            |text: &str| text.split_once(':').map_or((text.into(), String::new()), |(a, b)| (a.into(), b.into()));
        Ok(Arc::new(Self {
            filter: call.filter()?,
            node_meta: call.params.all("node-meta").map(pair).collect(),
            tags: call.params.all("tag").filter(|tag| !tag.is_empty()).map(Into::into).collect(),
            datacenter: call.door.datacenter.clone(),
        }))
    }

    fn has_node(&self, node: &CatalogNode) -> bool {
        let has_all = |shown: Value| self.node_meta.iter().all(|(key, value)| shown["Meta"][key] == **value);
        self.node_meta.is_empty() || has_all(shapes::node(node, ""))
    }

    fn has_instance(&self, listed: &Listed) -> bool {
        let has_tag = |tag: &String| listed.service.spec.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
        self.tags.iter().all(has_tag) && self.has_node(&listed.node)
    }

    fn list(&self, rows: impl Iterator<Item = Value>) -> Result<Value, Problem> {
        self.filter.apply(rows).map(Value::Array)
    }
}

/// The index and the topic of the whole catalog.
pub(super) fn any_change(machine: &Machine) -> (u64, Span) {
    (machine.marker(Marker::CATALOG), topic::<Marker>(Marker::CATALOG, false))
}

// ---- By service ----

type ShowListed = fn(&Selection, Vec<Listed>) -> Result<Value, Problem>;

/// Answers with the instances of the service in the path, in the order of nodes and ids.
async fn by_service(call: &Call, show: ShowListed) -> Answer {
    let (name, selection) = (call.named("service name")?, Selection::of(call)?);
    let question = call.question(move |View { machine, asker, .. }| {
        let spellings = machine.spellings(&name);
        let changes = match &spellings[..] {
            [(only, index)] => (index.0, topic::<Service>(only, false)),
            _ => any_change(machine),
        };
        let visible = spellings.iter().filter(|(name, _)| machine.lists(*asker, Kind::Services, name));
        let mut all: Vec<_> = visible.flat_map(|(name, _)| machine.listed(name)).collect();
        let (bytes, selection) = (all.iter().map(|it| (2 + it.checks.len()) * ROW_BYTES).sum(), selection.clone());
        Ok(Reading::new(changes, bytes, move || {
            all.retain(|listed| selection.has_instance(listed));
            all.sort_by(|a, b| (&a.service.node, &a.service.spec.id).cmp(&(&b.service.node, &b.service.spec.id)));
            show(&selection, all).map(|shown| Page::json(&shown))
        }))
    });
    call.answer(question?).await
}

pub(super) async fn service(call: &Call) -> Answer {
    by_service(call, |it, all| {
        it.list(all.iter().map(|one| shapes::service_on_node(&one.node, &one.service, &it.datacenter)))
    })
    .await
}

pub(super) async fn health_of_service(call: &Call) -> Answer {
    fn show<const ONLY_PASSING: bool>(it: &Selection, all: Vec<Listed>) -> Result<Value, Problem> {
        let wanted = all.iter().filter(|one| !ONLY_PASSING || one.health() == Health::Passing);
        it.list(wanted.map(|one| shapes::health(one, &it.datacenter)))
    }
    by_service(call, if call.params.flag("passing")? { show::<true> } else { show::<false> }).await
}

pub(super) async fn checks_of_service(call: &Call) -> Answer {
    by_service(call, |it, all| {
        let own = all.iter().flat_map(|one| &one.checks).filter(|check| !check.spec.service.is_empty());
        it.list(own.map(|check| shapes::check(check)))
    })
    .await
}

// ---- By node ----

/// Answers with all nodes or with one. `weigh` counts the rows that `show` makes of a node.
async fn by_node(
    call: &Call,
    only: Option<Arc<str>>,
    weigh: fn(&Populated) -> usize,
    show: impl Fn(&Selection, Vec<Populated>) -> Result<Value, Problem> + Copy + Send + Sync + 'static,
) -> Answer {
    let selection = Selection::of(call)?;
    let question = call.question(move |View { machine, asker, .. }| {
        let mut all = machine.populated(only.as_deref());
        for Populated { services, checks, .. } in &mut all {
            services.retain(|service| machine.lists(*asker, Kind::Services, &service.spec.name));
            checks.retain(|check| {
                check.spec.service.is_empty() || machine.lists(*asker, Kind::Services, &check.service_name)
            });
        }
        let (bytes, selection) = (all.iter().map(weigh).sum::<usize>() * ROW_BYTES, selection.clone());
        Ok(Reading::new(any_change(machine), bytes, move || {
            all.retain(|populated| selection.has_node(&populated.node));
            show(&selection, all).map(|shown| Page::json(&shown))
        }))
    });
    call.answer(question?).await
}

pub(super) async fn nodes(call: &Call) -> Answer {
    by_node(call, None, |_| 1, |it, all| it.list(all.iter().map(|one| shapes::node(&one.node, &it.datacenter)))).await
}

/// The names of services, each with the tags of all its instances.
pub(super) async fn services(call: &Call) -> Answer {
    let show = |it: &Selection, all: Vec<Populated>| {
        let mut tags = BTreeMap::<&str, BTreeSet<&str>>::new();
        for (node, service) in all.iter().flat_map(|one| one.services.iter().map(|service| (&one.node, service))) {
            if it.filter.is_empty() || it.filter.keeps(&shapes::service_on_node(node, service, &it.datacenter))? {
                tags.entry(&service.spec.name).or_default().extend(service.spec.tags.iter().map(|tag| &**tag));
            }
        }
        Ok(json!(tags))
    };
    by_node(call, None, |one| one.services.len() / 16, show).await
}

pub(super) async fn node(call: &Call) -> Answer {
    let show = |it: &Selection, all: Vec<Populated>| {
        let Some(one) = all.first() else { return Ok(Value::Null) };
        let services = it.filter.apply(one.services.iter().map(|service| shapes::service(service)))?;
        Ok(json!({"Node": shapes::node(&one.node, &it.datacenter), "Services": by_field(services, "ID")}))
    };
    by_node(call, Some(call.named("node name")?), |one| one.services.len(), show).await
}

pub(super) async fn node_services(call: &Call) -> Answer {
    let show = |it: &Selection, all: Vec<Populated>| {
        let Some(one) = all.first() else { return Ok(json!({"Node": null, "Services": null})) };
        let services = it.list(one.services.iter().map(|service| shapes::service(service)))?;
        Ok(json!({"Node": shapes::node(&one.node, &it.datacenter), "Services": services}))
    };
    by_node(call, Some(call.named("node name")?), |one| one.services.len(), show).await
}

pub(super) async fn checks_of_node(call: &Call) -> Answer {
    checks(call, Some(call.named("node name")?), None).await
}

pub(super) async fn checks_in_state(call: &Call) -> Answer {
    match &*call.named("check state")? {
        "any" => checks(call, None, None).await,
        state => checks(call, None, Some(shapes::read_result(state, "")?.status)).await,
    }
}

async fn checks(call: &Call, node: Option<Arc<str>>, status: Option<Health>) -> Answer {
    let show = move |it: &Selection, all: Vec<Populated>| {
        let is_wanted = |check: &&Arc<CatalogCheck>| status.is_none_or(|status| check.result.status == status);
        it.list(all.iter().flat_map(|one| &one.checks).filter(is_wanted).map(|check| shapes::check(check)))
    };
    by_node(call, node, |one| one.checks.len(), show).await
}

/// An object of rows, each under the text of one of its fields.
pub(super) fn by_field(rows: Vec<Value>, field: &str) -> Value {
    rows.into_iter().map(|row| (row[field].as_str().unwrap_or_default().to_owned(), row)).collect::<Map<_, _>>().into()
}
