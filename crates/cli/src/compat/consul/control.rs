//! The commands of `consul` that control a running node, and that scripts and units of systemd run.

use std::collections::BTreeMap;
use std::process::ExitCode;

use http::Method;
use serde_json::Value;
use tenure_consul_agent::percent_encode;

use crate::error::{CommandResult, Failure, exit};
use crate::output::print_table;

/// Runs a control command by calling the node's HTTP API.
pub(super) async fn run(words: &[String]) -> CommandResult {
    let (command, mut flags) = split_flags(words);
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
            let body = call(Method::PUT, "agent/leave").await?;
            match String::from_utf8_lossy(&body).trim() {
                "" => out!("the node has left"),
                remark => out!("the node has left, but {remark}"),
            }
        }
        (["reload"], []) => {
            call(Method::PUT, "agent/reload").await?;
            out!("the configuration is reloaded");
        }
        (["operator", "raft", "list-peers"], flags @ ([] | [("stale", _)])) => {
            let query = if flags == [("stale", "true")] { "?stale" } else { "" };
            let body = call(Method::GET, &format!("operator/raft/configuration{query}")).await?;
            print_peers(&serde_json::from_slice(&body).unwrap_or_default());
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

/// Separates a command's words from its flags. Every flag except `-stale` has a value, after `=` or
/// in the next word.
fn split_flags(words: &[String]) -> (Vec<&str>, BTreeMap<&str, &str>) {
    let mut command = Vec::new();
    let mut flags = BTreeMap::new();
    let mut words = words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            command.push(word);
            continue;
        }

        let flag = word.trim_start_matches('-');
        let (name, value) = match flag.split_once('=') {
            Some(pair) => pair,
            None if flag == "stale" => (flag, "true"),
            None => (flag, words.next().unwrap_or_default()),
        };
        flags.insert(name, value);
    }
    (command, flags)
}

fn print_peers(configuration: &Value) {
    const RAFT_PROTOCOL: u8 = 3;
    let rows = configuration["Servers"].as_array().into_iter().flatten().map(|server| {
        let text = |field: &str| server[field].as_str().unwrap_or_default();
        let state = if server["Leader"] == true { "leader" } else { "follower" };
        row![text("Node"), text("ID"), text("Address"), state, server["Voter"], RAFT_PROTOCOL]
    });
    print_table("Node, ID, Address, State, Voter, RaftProtocol", rows);
}
