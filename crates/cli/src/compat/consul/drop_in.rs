//! A drop-in replacement for the `consul` binary. `consul agent` starts a member or an agent from
//! Consul's configuration, and `consul version` prints the Consul release that Tenure is compatible
//! with.
//!
//! Settings without an effect are listed once in the log. A security setting is never ignored: the
//! process refuses to start. A reload applies only services, checks and the certificate for checks.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_api_consul::{CONSUL_VERSION, validate_definitions};
use tenure_runtime::config::{AsConsul, ConsulFiles, PortConfig, PortProtocol};
use tenure_runtime::tasks::probes::CheckTls;

use super::agent::{self, AgentArgs};
use super::hcl::{self, into_list};
use super::{templates, unsupported};
use crate::commands::serve;
use crate::common::hostname;
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure};
use crate::supervise::signals::on_signals;

/// The flags that take a value, each with the configuration key that it sets.
const FLAGS: [(&str, &str); 17] = [
    ("advertise", "advertise_addr"),
    ("bind", "bind_addr"),
    ("bootstrap-expect", "bootstrap_expect"),
    ("client", "client_addr"),
    ("data-dir", "data_dir"),
    ("datacenter", "datacenter"),
    ("dns-port", "ports.dns"),
    ("domain", "domain"),
    ("encrypt", "encrypt"),
    ("grpc-port", "ports.grpc"),
    ("http-port", "ports.http"),
    ("join", "retry_join"),
    ("log-level", "log_level"),
    ("node", "node_name"),
    ("node-id", "node_id"),
    ("retry-join", "retry_join"),
    ("server-port", "ports.server"),
];
const LOCAL_CONFIG: &str = "CONSUL_LOCAL_CONFIG";
const SWITCHES: [&str; 8] = [
    "disable-host-node-id",
    "enable-local-script-checks",
    "enable-script-checks",
    "dev",
    "server",
    "bootstrap",
    "ui",
    "rejoin",
];

/// Runs the Consul-compatible command if this binary was invoked as `consul`, or if its first
/// argument is `consul`.
pub(crate) fn run_if_named(all: &[OsString]) -> Option<CommandResult> {
    let (program, words) = all.split_first()?;
    let words =
        if Path::new(program).file_name()? == "consul" { words } else { words.strip_prefix(&["consul".into()])? };
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    Some(match words.split_first() {
        Some((verb, flags)) if verb == "agent" => start(flags),
        Some((verb, flags)) if verb == "leave" || verb == "reload" => crate::block_on(control(verb, flags)),
        Some((verb, flags)) if verb == "version" => {
            let revision = format!("tenure-{}", env!("CARGO_PKG_VERSION"));
            match flags.iter().any(|flag| flag.ends_with("json")) {
                true => out!("{}", json!({"Version": CONSUL_VERSION, "Revision": revision})),
                false => out!("Consul v{CONSUL_VERSION}\nRevision {revision}"),
            }
            Ok(ExitCode::SUCCESS)
        }
        _ => Err(Failure::usage("this is Tenure, which only supports `consul agent`, `leave`, `reload` and `version`")
            .hint("Consul's own program works as a client of Tenure")),
    })
}

/// `consul leave` and `consul reload`, which units of systemd run.
async fn control(verb: &str, flags: &[String]) -> CommandResult {
    let address = match &flags.join("=").trim_start_matches('-').split('=').collect::<Vec<_>>()[..] {
        [""] => std::env::var("CONSUL_HTTP_ADDR").unwrap_or("127.0.0.1:8500".to_owned()),
        ["http-addr", address] => (*address).to_owned(),
        _ => return Err(Failure::usage(format!("`consul {verb}` supports only -http-addr and CONSUL_HTTP_TOKEN"))),
    };
    let (head, body) =
        super::migrate::request(http::Method::PUT, address.trim_start_matches("http://"), &format!("/v1/agent/{verb}"))
            .await?;
    if !head.status.is_success() {
        return Err(Failure::new(crate::error::exit::FAILURE, String::from_utf8_lossy(&body).into_owned()));
    }
    out!("{}", if verb == "leave" { "the node has left" } else { "the configuration is reloaded" });
    Ok(ExitCode::SUCCESS)
}

/// The Consul settings that have not been consumed yet, keyed by path, such as `ports.http`.
#[derive(Default)]
struct ConsulConfig(BTreeMap<String, Value>);

impl ConsulConfig {
    /// Reads Consul's configuration. Flags override files, and later files override earlier ones.
    fn read(flags: &[String]) -> Result<Self, Failure> {
        let (mut settings, mut given, mut words) = (Self::default(), BTreeMap::new(), flags.iter());
        while let Some(word) = words.next() {
            let flag = word.trim_start_matches('-');
            let (flag, value) = flag.split_once('=').map_or((flag, None), |(flag, value)| (flag, Some(value)));
            if SWITCHES.contains(&flag) {
                given.insert(
                    flag.replace('-', "_"),
                    json!(!matches!(value, Some("0" | "f" | "F" | "false" | "False" | "FALSE"))),
                );
                continue;
            }
            let key = FLAGS.iter().find(|(known, _)| *known == flag).map(|(_, key)| *key);
            if key.is_none() && !["config-file", "config-dir", "config-format", "hcl"].contains(&flag) {
                return Err(
                    Failure::usage(format!("`{word}` is not supported")).hint("COMPAT.md lists the flags that work")
                );
            }
            let value = value.or_else(|| words.next().map(String::as_str));
            let value = value.ok_or_else(|| Failure::usage(format!("-{flag} needs a value")))?;
            match key {
                Some(key @ "retry_join") => given
                    .entry(key.to_owned())
                    .or_insert(json!([]))
                    .as_array_mut()
                    .into_iter()
                    .for_each(|all| all.push(json!(value))),
                Some(key) => drop(given.insert(key.to_owned(), json!(value))),
                // The content of a file shows its format.
                None if flag == "config-format" => {}
                None if flag == "hcl" => settings.add_text("-hcl", value)?,
                None if flag == "config-file" => settings.add_file(Path::new(value))?,
                None => files_in(value)?.iter().try_for_each(|file| settings.add_file(file))?,
            }
        }
        // The start script of Consul's container image turns this variable into one of the files.
        // Its position among them is unknown, so it must not turn a restriction off.
        settings.check()?;
        settings.add_text(LOCAL_CONFIG, &std::env::var(LOCAL_CONFIG).unwrap_or_default())?;
        settings.0.extend(given);
        Ok(settings)
    }

    fn add_file(&mut self, file: &Path) -> Result<(), Failure> {
        let name = file.display().to_string();
        self.add_text(
            &name,
            &std::fs::read_to_string(file).map_err(|error| Failure::usage(format!("{name}: {error}")))?,
        )
    }

    fn add_text(&mut self, source: &str, text: &str) -> Result<(), Failure> {
        let wrong = |reason: String| Failure::usage(format!("{source}: {reason}"));
        let is_json = text.trim_start().starts_with('{');
        let read =
            if is_json { serde_json::from_str(text).map_err(|error| error.to_string()) } else { hcl::read(text) };
        let mut fields = read.map_err(wrong)?;
        for (list, singular) in [("services", "service"), ("checks", "check")] {
            for mut definition in take_list(&mut fields, singular) {
                let checks = take_list(&mut definition, "check");
                if !checks.is_empty() {
                    definition["checks"] = checks.into();
                }
                let meta = definition.get_mut("meta").and_then(Value::as_object_mut).into_iter().flatten();
                meta.filter(|(_, it)| it.is_number() || it.is_boolean())
                    .for_each(|(_, it)| *it = json!(it.to_string()));
                let name = definition["name"].as_str().unwrap_or_default();
                validate_definitions(json!({list: [definition]}))
                    .map_err(|reason| wrong(format!("{singular} {name}: {reason}")))?;
                let all = self.0.entry(list.to_owned()).or_default();
                *all = [into_list(all.take()), vec![definition]].concat().into();
            }
        }
        self.add("", fields);
        Ok(())
    }

    /// Removes the settings that a reload applies. Installs the certificate for checks, and returns
    /// the definitions of services and checks.
    fn take_reloadable(&mut self) -> Result<Value, Failure> {
        self.check()?;
        let mut tls = CheckTls::default();
        if self.is_on("enable_agent_tls_for_checks") {
            let mut file = |key| {
                ["tls.internal_rpc.", "tls.defaults.", ""]
                    .iter()
                    .find_map(|it| self.take(&format!("{it}{key}")))
                    .map(PathBuf::from)
            };
            let (pair, mut authorities) = (file("cert_file").zip(file("key_file")), Vec::from_iter(file("ca_file")));
            if let Some(directory) = file("ca_path") {
                let entries =
                    std::fs::read_dir(directory).map_err(|error| Failure::usage(format!("ca_path: {error}")))?;
                authorities.extend(entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()));
            }
            tls = CheckTls::load(pair, &authorities).map_err(Failure::usage)?;
        }
        tls.install();
        Ok(json!({"Services": self.0.remove("services"), "Checks": self.0.remove("checks")}))
    }

    /// Merges a value as Consul does: keys ignore case, a block may be wrapped in a list, and lists
    /// add up.
    fn add(&mut self, key: &str, value: Value) {
        let key = if key == "start_join" { "retry_join" } else { key };
        match (value, self.0.get_mut(key)) {
            (Value::Null, _) => {}
            (Value::Object(fields), _) => {
                for (name, value) in fields {
                    let name = if key == "node_meta" { name } else { name.to_lowercase() };
                    self.add(&if key.is_empty() { name } else { format!("{key}.{name}") }, value);
                }
            }
            (Value::Array(blocks), _) if blocks.iter().all(Value::is_object) => {
                blocks.into_iter().for_each(|block| self.add(key, block));
            }
            (Value::Array(more), Some(Value::Array(items))) => items.extend(more),
            (value, _) => drop(self.0.insert(key.to_owned(), value)),
        }
    }

    /// Removes a setting and returns its value. An empty string is treated as missing.
    fn take(&mut self, key: &str) -> Option<String> {
        let value = self.0.remove(key)?;
        Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned)).filter(|text| !text.is_empty())
    }

    fn is_on(&mut self, key: &str) -> bool {
        self.take(key).is_some_and(|value| value == "true")
    }

    /// Like `take`, for a setting that may have address templates.
    fn take_hosts(&mut self, key: &str) -> Result<Option<String>, Failure> {
        self.take(key).map(|text| expand(key, &text)).transpose()
    }

    /// Removes the settings of the `http` or `dns` listeners, and returns their addresses. There
    /// are none if the port is disabled.
    fn addresses(&mut self, setting: &str, hosts: &str, port: &str) -> Result<Vec<String>, Failure> {
        let hosts = self.take_hosts(&format!("addresses.{setting}"))?.unwrap_or(hosts.to_owned());
        let port = self.take(&format!("ports.{setting}")).unwrap_or(port.to_owned());
        let mut all: Vec<_> = hosts.split_whitespace().filter(|_| port != "0" && !port.starts_with('-')).collect();
        all.sort_unstable();
        all.dedup();
        Ok(all.into_iter().map(|host| join_host_port(host, &port)).collect())
    }

    /// The address of the node, if the configuration names one.
    fn advertised(&mut self) -> Result<Option<IpAddr>, Failure> {
        let mut found = None;
        for key in ["bind_addr", "advertise_addr"] {
            if let Some(text) = self.take_hosts(key)? {
                let ip = text.trim().trim_matches(['[', ']']).parse::<IpAddr>();
                found = Some(ip.map_err(|_| Failure::usage(format!("`{key}` must be one IP address, not `{text}`")))?);
            }
        }
        Ok(found.filter(|ip| !ip.is_unspecified()))
    }

    fn node_meta(&mut self) -> BTreeMap<String, String> {
        let keys: Vec<_> = self.0.keys().filter_map(|key| key.strip_prefix("node_meta.")).map(str::to_owned).collect();
        keys.into_iter().map(|key| (key.clone(), self.take(&format!("node_meta.{key}")).unwrap_or_default())).collect()
    }

    fn check(&self) -> Result<(), Failure> {
        self.0.iter().try_for_each(|(key, value)| unsupported::check(key, value))
    }

    fn ignored_settings_warning(&self) -> Option<String> {
        let mut keys: Vec<_> = self
            .0
            .keys()
            .map(|key| if key.starts_with("ports.") { key } else { key.split('.').next().unwrap_or(key) })
            .collect();
        keys.dedup();
        (!keys.is_empty()).then(|| format!("these settings of Consul have no effect: {}", keys.join(", ")))
    }
}

/// Removes the blocks with this name or its plural from an object.
fn take_list(object: &mut Value, singular: &str) -> Vec<Value> {
    let fields = object.as_object_mut().into_iter().flatten();
    let named = fields.filter(|(key, _)| key.to_lowercase().trim_end_matches('s') == singular);
    named.flat_map(|(_, value)| into_list(value.take())).collect()
}

fn expand(key: &str, text: &str) -> Result<String, Failure> {
    templates::expand(text).map_err(|reason| Failure::usage(format!("`{key}`: {reason}")))
}

/// Reloads the files at each SIGHUP.
fn reload_on_hangup(files: &ConsulFiles) -> Result<(), Failure> {
    static FILES: OnceLock<ConsulFiles> = OnceLock::new();
    FILES.get_or_init(|| files.clone());
    on_signals(&[Signal::HUP], |_| match FILES.get().map_or(Ok(()), ConsulFiles::reload) {
        Ok(()) => err!("SIGHUP: services and checks are reloaded; other settings need a restart"),
        Err(reason) => err!("warning: {reason}"),
    })
}

fn files_in(directory: &str) -> Result<Vec<PathBuf>, Failure> {
    let entries = std::fs::read_dir(directory).map_err(|error| Failure::usage(format!("{directory}: {error}")))?;
    let is_read = |file: &PathBuf| file.extension().is_some_and(|end| end == "json" || end == "hcl");
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).filter(is_read).collect();
    files.sort();
    Ok(files)
}

fn join_host_port(host: &str, port: &str) -> String {
    if host.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn start(flags: &[String]) -> CommandResult {
    let mut settings = ConsulConfig::read(flags)?;
    let files = ConsulFiles {
        definitions: tokio::sync::watch::Sender::new(settings.take_reloadable()?),
        flags: flags.to_vec(),
        read: |flags| ConsulConfig::read(flags).and_then(|mut it| it.take_reloadable()).map_err(|it| it.message),
    };
    reload_on_hangup(&files)?;
    let (name, meta) = (settings.take("node_name").unwrap_or_else(hostname), settings.node_meta());
    let (hosts, advertise) =
        (settings.take_hosts("client_addr")?.unwrap_or("127.0.0.1".to_owned()), settings.advertised()?);
    let has_own_ports = settings.0.contains_key("ports.http");
    let (mut http, mut dns) = (settings.addresses("http", &hosts, "8500")?, settings.addresses("dns", &hosts, "8600")?);
    if http.is_empty() {
        return Err(Failure::usage("`ports.http` is turned off, and `ports.https` is not supported"));
    }
    let (is_dev, is_server) = (settings.is_on("dev"), settings.is_on("server"));
    let has_servers = settings.0.get("retry_join").and_then(Value::as_array).is_some_and(|all| !all.is_empty());
    if !is_dev && !is_server && has_servers {
        // The addresses in `retry_join` have Consul's gossip port, so replace it with the HTTP
        // port.
        let servers = settings.0.remove("retry_join").unwrap_or_default();
        let hosts = servers.as_array().into_iter().flatten().filter_map(Value::as_str);
        let hosts = expand("retry_join", &hosts.collect::<Vec<_>>().join(" "))?;
        if hosts.contains("provider=") {
            return Err(Failure::usage("`retry_join` with a cloud provider is not supported: list the servers"));
        }
        let join =
            hosts.split_whitespace().map(|it| join_host_port(it.strip_suffix(":8301").unwrap_or(it), "8500")).collect();
        // These are Consul's defaults for a client.
        let leave_on_terminate = settings.take("leave_on_terminate").is_none_or(|value| value == "true");
        let (leave_on_interrupt, data_dir) =
            (!settings.is_on("skip_leave_on_interrupt"), settings.take("data_dir").map(PathBuf::from));
        let node_meta = meta.into_iter().collect();
        let (deregister_after, memory_buffer_limit) = (Duration::from_secs(3_600), 512 << 20);
        settings.ignored_settings_warning().iter().for_each(|note| err!("warning: {note}"));
        let args = AgentArgs {
            join,
            name: Some(name),
            advertise,
            consul: http,
            dns,
            node_meta,
            deregister_after,
            memory_buffer_limit,
            data_dir,
            leave_on_terminate,
            leave_on_interrupt,
            insecure: std::env::var("TENURE_INSECURE").is_ok_and(|value| value == "true" || value == "1"),
            files: Some(files),
        };
        return crate::block_on(agent::run(&CommonArgs::from_env()?, args));
    }
    // As in Consul, `-dev` does not persist any data.
    let temp_data = is_dev.then(|| serve::temp_data(&[Signal::QUIT])).transpose()?;
    let directory = settings.take("data_dir").or(temp_data.as_ref().map(|data| data.path().display().to_string()));
    let directory = directory.ok_or_else(|| Failure::usage("specify `data_dir`, or -dev"))?;
    // Tenure's client port exposes much more than Consul's API, so bind it to loopback only.
    let own_port = settings.take("ports.grpc").filter(|port| port != "-1");
    let own_port = own_port.unwrap_or(if has_own_ports { "0" } else { "2379" }.to_owned());
    let mut flags = vec![
        ("name", name),
        ("data-dir", directory),
        ("consul", http.remove(0)),
        ("listen", join_host_port("127.0.0.1", &own_port)),
    ];
    flags.extend(dns.drain(..dns.len().min(1)).map(|dns| ("dns", dns)));
    flags.extend(settings.take("datacenter").map(|name| ("consul-datacenter", name)));
    flags.extend(settings.take("ports.server").map(|port| ("peer-listen", join_host_port("127.0.0.1", &port))));
    let args = serve::with_defaults(&flags, &[])?;
    serve::prepare_process(&args)?;
    let mut config = serve::config(args.clone())?;
    for (protocol, more) in [(PortProtocol::Consul, http), (PortProtocol::Dns, dns)] {
        config.ports.extend(more.into_iter().map(|it| PortConfig::new(protocol, it).insecure_if(config.insecure)));
    }
    config.as_consul = Some(AsConsul { advertise, files });
    (config.consul_node_id, config.consul_node_meta) = (settings.take("node_id"), meta);
    // Without certificates, Consul's port for plain text is the only one.
    let restricts_tls = |key: &&String| key.ends_with("tls_min_version") || key.ends_with("tls_cipher_suites");
    if let Some(key) = settings.0.keys().find(restricts_tls).filter(|_| config.client_tls.is_some()) {
        return Err(Failure::usage(format!("`{key}` would not be enforced"))
            .hint("remove it, and set TENURE_TLS_MIN_VERSION or TENURE_CIPHER_SUITES"));
    }
    check_start(
        &config,
        has_servers || settings.take("bootstrap_expect").is_some_and(|count| count != "1" && count != "0"),
    )?;
    settings.take("bootstrap");
    settings.ignored_settings_warning().iter().for_each(|note| tracing::warn!("{note}"));
    serve::run_prepared(config, &args)
}

/// Refuses to start if the configuration implies existing data or other servers that this member
/// would lack.
fn check_start(config: &tenure_server::Config, has_others: bool) -> Result<(), Failure> {
    if has_others && config.cluster.is_empty() && config.join.is_none() {
        return Err(Failure::usage(
            "the configuration names several servers, but each would start a cluster of its own",
        )
        .hint("list the members in TENURE_CLUSTER, or use `tenure serve --consul`: see docs/consul.md"));
    }
    if config.data_dir.join("raft").exists() && !config.data_dir.join("identity").exists() {
        let reason =
            format!("{} contains Consul's data, and this member would start without it", config.data_dir.display());
        return Err(
            Failure::usage(reason).hint("use another `data_dir`, and copy the data with `tenure migrate from-consul`")
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(files: &[Value]) -> Result<(), Failure> {
        let mut settings = ConsulConfig::default();
        files.iter().for_each(|file| settings.add("", file.clone()));
        settings.check()
    }

    #[test]
    fn a_setting_that_restricts_access_is_refused_in_every_spelling() {
        for (file, key) in [
            (json!({"acl_datacenter": "dc1", "acl_default_policy": "deny"}), "acl_datacenter"),
            (json!({"acl": {"enabled": true}, "acl_default_policy": "deny"}), "acl.enabled"),
            (json!({"ACL": [{"Enabled": true}]}), "acl.enabled"),
            (json!({"tls": {"grpc": {"verify_incoming": true}}}), "tls.grpc.verify_incoming"),
            (json!({"verify_outgoing": true}), "verify_outgoing"),
            (json!({"auto_encrypt": {"tls": true}}), "auto_encrypt.tls"),
            (json!({"http_config": {"allow_write_http_from": ["10.0.0.0/8"]}}), "http_config.allow_write_http_from"),
            (json!({"http_config": {"block_endpoints": ["/v1/kv"]}}), "http_config.block_endpoints"),
            (json!({"limits": {"request_limits": {"mode": "enforcing"}}}), "limits.request_limits.mode"),
            (json!({"acl": {"enable": true}}), "acl.enable"),
            (json!({"added_in_a_later_release": 1}), "added_in_a_later_release"),
        ] {
            let reason = check(&[file, json!({"http_config": {"block_endpoints": []}})]).unwrap_err().message;
            assert!(reason.contains(&format!("`{key}`")), "{reason}");
        }
    }

    /// Otherwise a client would start a cluster of its own.
    #[test]
    fn the_older_key_for_joining_names_servers_too() {
        let mut settings = ConsulConfig::default();
        settings.add("", json!({"retry_join": ["a"], "start_join": ["b"]}));
        assert_eq!(settings.0["retry_join"], json!(["a", "b"]));
    }

    #[test]
    fn a_typical_file_is_accepted() {
        let file = json!({
            "server": true, "encrypt": "c2VjcmV0", "ui_config": {"enabled": true}, "leave_on_terminate": true,
            "acl": {"enabled": false, "default_policy": "deny"}, "telemetry": {"disable_hostname": true},
            "tls": {"defaults": {"ca_file": "ca.pem", "verify_incoming": false}}, "services": [{"name": "db"}],
        });
        check(&[file]).unwrap();
    }
}
