//! What an agent knows about itself, for times when no member can report it.
//!
//! Load balancers ask each machine's agent whether its service is healthy. If they all got errors
//! during an outage of the cluster, every machine would be taken out of service. So the agent keeps
//! the members' last description of its services, and updates it with the results of its own
//! probes. Checks with a TTL keep their last known status.

use std::collections::HashMap;

use http::{StatusCode, Uri};
use serde_json::Value;
use tenure_api_consul::filtered;
use tenure_http::body::percent_decode;
use tenure_runtime::limits::request_budget::RequestBudget;

/// Where the members describe the agent.
pub(crate) const PATHS: [&str; 3] = ["/v1/tenure/health", "/v1/agent/checks", "/v1/agent/self"];

/// From the worst to the best, with the HTTP status for each.
const STATUSES: [(&str, StatusCode); 4] = [
    ("maintenance", StatusCode::SERVICE_UNAVAILABLE),
    ("critical", StatusCode::SERVICE_UNAVAILABLE),
    ("warning", StatusCode::TOO_MANY_REQUESTS),
    ("passing", StatusCode::OK),
];

#[derive(Default)]
pub(crate) struct LocalState {
    /// The entries of `/v1/agent/health/service`, for all services.
    services: Vec<Value>,
    checks: Value,
    agent: Value,
    /// The status and the output of the newest probes, by the id of their check.
    probed: HashMap<String, (&'static str, String)>,
}

impl LocalState {
    /// Takes the responses of [`PATHS`].
    pub(crate) fn update(&mut self, [mut services, checks, agent]: [Value; 3]) {
        self.probed.retain(|id, _| checks.get(id).is_some());
        self.services = services.as_array_mut().map(std::mem::take).unwrap_or_default();
        self.checks = checks;
        self.agent = agent;
    }

    pub(crate) fn record_probe(&mut self, check: &str, status: &'static str, output: &str) {
        self.probed.insert(check.to_owned(), (status, output.to_owned()));
    }

    /// The response to a read about this agent. `None` for other requests, and for unknown
    /// services.
    pub(crate) fn respond(
        &self,
        uri: &Uri,
        budget: &mut RequestBudget,
    ) -> Option<(StatusCode, Value)> {
        // No member has described this agent yet.
        if !self.agent.is_object() {
            return None;
        }

        let mut services = self
            .services
            .iter()
            .filter_map(|entry| Some((entry["Service"]["ID"].as_str()?, entry["Service"].clone())));
        let query = uri.query().unwrap_or_default();
        let body = match uri.path().strip_prefix("/v1/agent/")? {
            "self" => {
                // The agent cannot reach a leader, so it names none.
                let mut agent = self.agent.clone();
                *agent.pointer_mut("/Stats/consul/leader_addr")? = "".into();
                agent
            }
            "services" => filtered(services.collect(), query, budget)?,
            "checks" => {
                let mut checks = self.checks.clone();
                checks.as_object_mut()?.values_mut().for_each(|check| self.add_probe(check));
                filtered(checks, query, budget)?
            }
            path => match path.strip_prefix("service/").map(percent_decode) {
                Some(wanted) => {
                    let (_, service) = services.find(|(id, _)| id.as_bytes() == wanted)?;
                    service
                }
                None => return self.health(uri),
            },
        };
        Some((StatusCode::OK, body))
    }

    /// Responds to `/v1/agent/health/service/id/ID` and `/v1/agent/health/service/name/NAME`.
    fn health(&self, uri: &Uri) -> Option<(StatusCode, Value)> {
        let (by, name) = uri.path().strip_prefix("/v1/agent/health/service/")?.split_once('/')?;
        let field = match by {
            "id" => "ID",
            "name" => "Service",
            _ => return None,
        };
        let name = String::from_utf8(percent_decode(name)).ok()?;
        let wanted = self.services.iter().filter(|entry| entry["Service"][field] == name);
        let mut entries: Vec<_> = wanted.map(|entry| self.updated(entry.clone())).collect();

        // The least healthy instance decides the HTTP status.
        let is_reported = |(status, _): &(&str, _)| {
            entries.iter().any(|entry| entry["AggregatedStatus"] == *status)
        };
        let (worst, status) = STATUSES.into_iter().find(is_reported)?;

        let is_text =
            uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "format=text"));
        let body = if is_text {
            worst.into()
        } else if by == "id" {
            entries.remove(0)
        } else {
            entries.into()
        };
        Some((status, body))
    }

    fn add_probe(&self, check: &mut Value) {
        if let Some((status, output)) = check["CheckID"].as_str().and_then(|id| self.probed.get(id))
        {
            check["Status"] = (*status).into();
            check["Output"] = output.as_str().into();
        }
    }

    fn updated(&self, mut entry: Value) -> Value {
        entry["Checks"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .for_each(|check| self.add_probe(check));
        if entry["AggregatedStatus"] != "maintenance" {
            let worst = STATUSES
                .iter()
                .find(|(status, _)| checks_of(&entry).any(|check| check["Status"] == *status));
            entry["AggregatedStatus"] = worst.map_or("passing", |(status, _)| status).into();
        }
        entry
    }
}

fn checks_of(entry: &Value) -> impl Iterator<Item = &Value> {
    entry["Checks"].as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_newest_probe_decides_unless_the_service_is_in_maintenance() {
        let entry = |id: &str, status: &str| {
            let checks = [json!({"CheckID": format!("service:{id}"), "Status": "passing"})];
            json!({
                "AggregatedStatus": status,
                "Service": {"ID": id, "Service": "web"},
                "Checks": checks,
            })
        };
        let mut health = LocalState::default();
        health.update([
            json!([entry("a b", "passing"), entry("c", "maintenance")]),
            json!({}),
            json!({}),
        ]);
        let ask = |health: &LocalState, path: &str| {
            let response = health
                .health(&format!("/v1/agent/health/service/{path}?format=text").parse().unwrap());
            response.map(|(status, text)| format!("{} {}", status.as_u16(), text.as_str().unwrap()))
        };
        assert_eq!(ask(&health, "id/a%20b").unwrap(), "200 passing");
        assert_eq!(ask(&health, "name/web").unwrap(), "503 maintenance");
        health.record_probe("service:a b", "critical", "refused");
        assert_eq!(
            (ask(&health, "id/a%20b").unwrap(), ask(&health, "id/web")),
            ("503 critical".to_owned(), None)
        );
    }
}
