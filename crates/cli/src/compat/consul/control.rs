//! The commands of `consul` that control a running node, and that scripts and units of systemd run.

use std::collections::BTreeMap;
use std::process::ExitCode;

use http::Method;
use serde_json::Value;
use tenure_server::consul_agent::percent_encode;

use crate::error::{CommandResult, Failure, exit};
use crate::output::print_table;

pub(super) async fn run(words: &[String]) -> CommandResult {
    let (mut command, mut flags, mut words) =
        (Vec::new(), BTreeMap::new(), words.iter().map(String::as_str));
    while let Some(word) = words.next() {
        match word.strip_prefix('-').map(|flag| flag.trim_start_matches('-')) {
            None => command.push(word),
            Some("stale") => flags.extend([("stale", "true")]),
            Some(flag) => flags.extend([flag
                .split_once('=')
                .unwrap_or_else(|| (flag, words.next().unwrap_or_default()))]),
        }
    }
    let default = std::env::var("CONSUL_HTTP_ADDR").unwrap_or("127.0.0.1:8500".to_owned());
    let address = flags.remove("http-addr").unwrap_or(&default).trim_start_matches("http://");
    let call = async |method, path: &str| {
        let (head, body) = super::migrate::request(method, address, &format!("/v1/{path}")).await?;
        if head.status.is_success() {
            Ok(body)
        } else {
            Err(Failure::new(exit::FAILURE, String::from_utf8_lossy(&body).into_owned()))
        }
    };
    match (&command[..], &Vec::from_iter(flags)[..]) {
        (["join"], []) => {
            return Err(Failure::usage("`consul join` needs the address of a server"));
        }
        (["join", servers @ ..], []) => {
            for server in servers {
                call(Method::PUT, &format!("agent/join/{server}")).await?;
            }
            out!("the node tries to join; its log shows the result");
        }
        (["leave"], []) => {
            match String::from_utf8_lossy(&call(Method::PUT, "agent/leave").await?).trim() {
                "" => out!("the node has left"),
                remark => out!("the node has left, but {remark}"),
            }
        }
        (["reload"], []) => call(Method::PUT, "agent/reload")
            .await
            .map(|_| out!("the configuration is reloaded"))?,
        (["operator", "raft", "list-peers"], flags @ ([] | [("stale", _)])) => {
            let query = if flags == [("stale", "true")] { "?stale" } else { "" };
            let body = call(Method::GET, &format!("operator/raft/configuration{query}")).await?;
            let reply: Value = serde_json::from_slice(&body).unwrap_or_default();
            let rows = reply["Servers"].as_array().into_iter().flatten().map(|it| {
                let [node, id, address] =
                    ["Node", "ID", "Address"].map(|field| it[field].as_str().unwrap_or_default());
                row![
                    node,
                    id,
                    address,
                    if it["Leader"] == true { "leader" } else { "follower" },
                    it["Voter"],
                    3
                ]
            });
            print_table("Node, ID, Address, State, Voter, RaftProtocol", rows);
        }
        (["operator", "raft", "remove-peer"], [(by @ ("address" | "id"), name)]) => {
            call(Method::DELETE, &format!("operator/raft/peer?{by}={}", percent_encode(name)))
                .await?;
            out!("Removed peer with {by} {name:?}");
        }
        _ => {
            let reason = "this is Tenure, which only supports `consul agent`, `join`, `leave`, \
                `reload`, `version`, `operator raft list-peers [-stale]` and `operator raft \
                remove-peer -address|-id`, with -http-addr and CONSUL_HTTP_TOKEN";
            return Err(
                Failure::usage(reason).hint("Consul's own program works as a client of Tenure")
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}
