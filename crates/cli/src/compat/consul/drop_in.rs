//! A drop-in replacement for the `consul` binary. `consul agent` starts a member or an agent from
//! Consul's configuration, and `consul version` prints the Consul release that Tenure is compatible
//! with.
//!
//! Settings without an effect are listed once in the log. A security setting is never ignored: the
//! process refuses to start. A reload applies only services, checks and the certificate for checks.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_api_consul::{CONSUL_VERSION, datacenter_digest, validate_definitions};
use tenure_certs::lan::LanTls;
use tenure_consul_agent::{AgentLan, write_private};
use tenure_replica::is_loopback;
use tenure_runtime::advertise::with_default_port;
use tenure_runtime::config::{
    AsConsul, ConsulFiles, ConsulLan, KEYRING_FILE, PortConfig, PortProtocol,
};
use tenure_runtime::tasks::probes::CheckTls;
use tenure_server::Config;

use super::agent::{self, AgentArgs};
use super::hcl::{self, into_list};
use super::settings::{self, FlagKind};
use super::templates::{self, default_address};
use crate::arguments::paths::refuse_unexpanded;
use crate::commands::serve;
use crate::common::hostname;
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure};
use crate::supervise::signals::on_signals;

const LOCAL_CONFIG: &str = "CONSUL_LOCAL_CONFIG";
/// The flags of `tenure serve` that errors may name, with the settings of Consul that replace them.
const SERVE_FLAGS: [(&str, &str); 8] = [
    ("--name", "`node_name`"),
    ("--data-dir", "`data_dir`"),
    ("--consul", "`ports.http`"),
    ("--dns", "`ports.dns`"),
    ("--listen", "`ports.grpc`"),
    ("--peer-listen", "`ports.server`"),
    ("--peer-advertise", "`advertise_addr`"),
    ("--consul-datacenter", "`datacenter`"),
];

/// Runs the Consul-compatible command if this binary was invoked as `consul`, or if its first
/// argument is `consul`.
pub(crate) fn run_if_named(all: &[OsString]) -> Option<CommandResult> {
    let (program, words) = all.split_first()?;
    let words = if Path::new(program).file_name()? == "consul" {
        words
    } else {
        words.strip_prefix(&["consul".into()])?
    };
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy().into_owned()).collect();

    Some(match words.split_first() {
        Some((verb, flags)) if verb == "agent" => start(flags).map_err(translate_flag_names),
        Some((verb, flags)) if verb == "version" => {
            let revision = format!("tenure-{}", env!("CARGO_PKG_VERSION"));
            if flags.iter().any(|flag| flag.ends_with("json")) {
                out!("{}", json!({"Version": CONSUL_VERSION, "Revision": revision}));
            } else {
                out!("Consul v{CONSUL_VERSION}\nRevision {revision}");
            }
            Ok(ExitCode::SUCCESS)
        }
        _ => crate::block_on(super::control::run(&words)),
    })
}

fn translate_flag_names(failure: Failure) -> Failure {
    let rename = |flag: &str| {
        SERVE_FLAGS.iter().find(|(known, _)| *known == flag).map(|(_, key)| (*key).to_owned())
    };
    let mut failure = crate::compat::translate_flags(failure, rename);
    // These settings are only port numbers.
    failure.hint =
        failure.hint.map(|hint| hint.replace("` HOST:PORT", "`").replace("127.0.0.1:0", "0"));
    failure
}

/// The Consul settings that have not been consumed yet, keyed by path, such as `ports.http`.
#[derive(Default)]
struct ConsulConfig(BTreeMap<String, Value>);

impl ConsulConfig {
    /// Reads Consul's configuration. Flags override files, and later files override earlier ones.
    fn read(flags: &[String]) -> Result<Self, Failure> {
        // Files are read as they are named. The other flags are collected, and applied last.
        let mut settings = Self::default();
        let mut given = Vec::new();
        let mut words = flags.iter();
        while let Some(word) = words.next() {
            let flag = word.trim_start_matches('-');
            let (flag, value) =
                flag.split_once('=').map_or((flag, None), |(flag, value)| (flag, Some(value)));
            let known = settings::key_of(flag).filter(|_| word.starts_with('-'));
            if let Some((key, FlagKind::Switch)) = known {
                let is_off = matches!(value, Some("0" | "f" | "F" | "false" | "False" | "FALSE"));
                given.push((key, json!(!is_off)));
                continue;
            }
            if known.is_none()
                && !["config-file", "config-dir", "config-format", "hcl"].contains(&flag)
            {
                return Err(Failure::usage(format!(
                    "`{word}` is not a flag of `consul agent` in Consul v1.16"
                )));
            }

            let value = value.or_else(|| words.next().map(String::as_str));
            let value = value.ok_or_else(|| Failure::usage(format!("-{flag} needs a value")))?;
            match known {
                Some((key @ "node_meta", _)) => {
                    let (name, value) = value.split_once(':').unwrap_or((value, ""));
                    given.push((key, json!({name: value})));
                }
                Some((key, FlagKind::List)) => given.push((key, json!([value]))),
                Some((key, _)) => given.push((key, json!(value))),
                // The content of a file shows its format.
                None if flag == "config-format" => {}
                None if flag == "hcl" => settings.add_text("-hcl", value)?,
                // As in Consul, both flags accept a file or a directory.
                None if Path::new(value).is_dir() => {
                    for file in files_in(value)? {
                        settings.add_file(&file)?;
                    }
                }
                None => settings.add_file(Path::new(value))?,
            }
        }

        // The start script of Consul's container image turns the `LOCAL_CONFIG` variable into one
        // of the files, at an unknown position among them. So check for unsupported security
        // settings now, before the variable can override and hide them.
        settings.check()?;
        settings.add_text(LOCAL_CONFIG, &std::env::var(LOCAL_CONFIG).unwrap_or_default())?;
        for (key, value) in given {
            settings.add(key, value);
        }
        Ok(settings)
    }

    fn add_file(&mut self, file: &Path) -> Result<(), Failure> {
        let name = file.display().to_string();
        self.add_text(
            &name,
            &tenure_text::read(file).map_err(|error| Failure::usage(format!("{name}: {error}")))?,
        )
    }

    /// Adds the settings in a JSON or HCL text. `source` names the text in errors.
    fn add_text(&mut self, source: &str, text: &str) -> Result<(), Failure> {
        let wrong = |reason: String| Failure::usage(format!("{source}: {reason}"));
        let is_json = text.trim_start().starts_with('{');
        let read = if is_json {
            serde_json::from_str(text).map_err(|error| error.to_string())
        } else {
            hcl::read(text)
        };
        let mut fields = read.map_err(wrong)?;

        // Services and checks accumulate over all files, so they are appended to their lists.
        for (list, singular) in [("services", "service"), ("checks", "check")] {
            for mut definition in take_list(&mut fields, singular) {
                let checks = take_list(&mut definition, "check");
                if !checks.is_empty() {
                    definition["checks"] = checks.into();
                }
                // Metadata values must be strings, but files may have them without quotes.
                let meta =
                    definition.get_mut("meta").and_then(Value::as_object_mut).into_iter().flatten();
                for (_, value) in meta {
                    if value.is_number() || value.is_boolean() {
                        *value = json!(value.to_string());
                    }
                }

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
            // The most specific section that has the key wins.
            let mut file = |key| {
                ["tls.internal_rpc.", "tls.defaults.", ""]
                    .iter()
                    .find_map(|section| self.take(&format!("{section}{key}")))
                    .map(PathBuf::from)
            };
            let pair = file("cert_file").zip(file("key_file"));
            let mut authorities = Vec::from_iter(file("ca_file"));
            if let Some(directory) = file("ca_path") {
                let entries = std::fs::read_dir(directory)
                    .map_err(|error| Failure::usage(format!("ca_path: {error}")))?;
                authorities.extend(
                    entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()),
                );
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
        Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
            .filter(|text| !text.is_empty())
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
    fn addresses(
        &mut self,
        setting: &str,
        hosts: &str,
        port: &str,
    ) -> Result<Vec<String>, Failure> {
        let hosts = self.take_hosts(&format!("addresses.{setting}"))?.unwrap_or(hosts.to_owned());
        let port = self.take(&format!("ports.{setting}")).unwrap_or(port.to_owned());
        let mut all: Vec<_> =
            hosts.split_whitespace().filter(|_| port != "0" && !port.starts_with('-')).collect();
        all.sort_unstable();
        all.dedup();
        Ok(all.into_iter().map(|host| join_host_port(host, &port)).collect())
    }

    /// Removes a setting that is one IP address.
    fn take_ip(&mut self, key: &str) -> Result<Option<IpAddr>, Failure> {
        let Some(text) = self.take_hosts(key)? else { return Ok(None) };
        let ip = text.trim().trim_matches(['[', ']']).parse();
        ip.map(Some)
            .map_err(|_| Failure::usage(format!("`{key}` must be one IP address, not `{text}`")))
    }

    fn take_number<N: std::str::FromStr>(&mut self, key: &str) -> Result<Option<N>, Failure> {
        let parse = |text: String| {
            text.parse().map_err(|_| Failure::usage(format!("`{key}` cannot be {text}")))
        };
        self.take(key).map(parse).transpose()
    }

    /// Removes `retry_join`, and returns its addresses.
    fn take_seeds(&mut self) -> Result<Vec<String>, Failure> {
        let listed = into_list(self.0.remove("retry_join").unwrap_or_default());
        let hosts = expand(
            "retry_join",
            &listed.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" "),
        )?;
        if hosts.contains("provider=") {
            return Err(Failure::usage("`retry_join` with a cloud provider is not supported")
                .hint("list the servers, or a host name that resolves to all of them"));
        }
        Ok(hosts.split_whitespace().map(str::to_owned).collect())
    }

    fn node_meta(&mut self) -> BTreeMap<String, String> {
        let keys: Vec<_> = self
            .0
            .keys()
            .filter_map(|key| key.strip_prefix("node_meta."))
            .map(str::to_owned)
            .collect();
        keys.into_iter()
            .map(|key| (key.clone(), self.take(&format!("node_meta.{key}")).unwrap_or_default()))
            .collect()
    }

    fn check(&self) -> Result<(), Failure> {
        self.0.iter().try_for_each(|(key, value)| settings::check(key, value))
    }

    fn ignored_settings_warning(&self) -> Option<String> {
        let mut keys: Vec<_> =
            self.0
                .keys()
                .map(|key| {
                    if key.starts_with("ports.") {
                        key
                    } else {
                        key.split('.').next().unwrap_or(key)
                    }
                })
                .collect();
        keys.dedup();
        (!keys.is_empty())
            .then(|| format!("these settings of Consul have no effect: {}", keys.join(", ")))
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
    let entries = std::fs::read_dir(directory)
        .map_err(|error| Failure::usage(format!("{directory}: {error}")))?;
    let is_read =
        |file: &PathBuf| file.extension().is_some_and(|end| end == "json" || end == "hcl");
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).filter(is_read).collect();
    files.sort();
    Ok(files)
}

fn join_host_port(host: &str, port: &str) -> String {
    if host.parse::<std::net::Ipv6Addr>().is_ok() {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The settings that servers and clients have in common.
struct Node {
    name: String,
    meta: BTreeMap<String, String>,
    files: ConsulFiles,
    /// The addresses for HTTP and DNS. There is at least one for HTTP.
    http: Vec<String>,
    dns: Vec<String>,
    bind: IpAddr,
    /// The node's address, if the configuration names one.
    advertise: Option<IpAddr>,
    seeds: Vec<String>,
    lan_port: u16,
    datacenter: Option<String>,
    key: Option<String>,
}

impl Node {
    fn datacenter(&self) -> String {
        self.datacenter
            .clone()
            .or(std::env::var("TENURE_CONSUL_DATACENTER").ok())
            .unwrap_or("dc1".to_owned())
            .to_lowercase()
    }

    fn lan_tls(&self) -> Result<Option<LanTls>, Failure> {
        Ok(self.key.as_ref().map(|key| LanTls::new(&self.datacenter(), key)).transpose()?)
    }
}

/// Stores the configured `encrypt` key, or else returns the stored one, which may be Consul's own.
/// As with Consul, operators may pass it at the first start only.
fn keep_key(directory: &Path, configured: Option<String>) -> Result<Option<String>, Failure> {
    let failed = |file: &str, reason: String| {
        Failure::usage(format!("the `encrypt` key in {}: {reason}", directory.join(file).display()))
    };
    // A keyring is a JSON list, and only its first key is used.
    let read = |file| match tenure_text::read(&directory.join(file)) {
        Ok(text) => serde_json::from_str(&text)
            .map(|keys: Vec<String>| keys.into_iter().next())
            .map_err(|error| failed(file, error.to_string())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(file, error.to_string())),
    };

    match (configured, read(KEYRING_FILE)) {
        // Without a configured key, use our stored key, or else the one that Consul has left.
        (None, Ok(None)) => read("serf/local.keyring"),
        (None, stored) => stored,
        (key, Ok(stored)) if key == stored => Ok(key),
        // A configured key replaces a stored key that is different or unreadable.
        (key, _) => {
            write_private(directory, KEYRING_FILE, &json!([key]).to_string())
                .map_err(|error| failed(KEYRING_FILE, error.to_string()))?;
            Ok(key)
        }
    }
}

/// Consul's `pid_file`, which is removed when the process stops.
struct PidFile(PathBuf);

impl PidFile {
    fn write(path: String) -> Result<Self, Failure> {
        let written = std::fs::write(&path, std::process::id().to_string());
        written
            .map_err(|error| Failure::usage(format!("`pid_file` {path}: {error}")))
            .map(|()| Self(path.into()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // A second process may have been started by mistake, or as the successor.
        if std::fs::read_to_string(&self.0).is_ok_and(|id| id == std::process::id().to_string()) {
            let _ = std::fs::remove_file(&self.0);
        }
    }
}

/// Runs `consul agent`: reads the settings that all nodes have, and starts a server or a client.
fn start(flags: &[String]) -> CommandResult {
    let mut settings = ConsulConfig::read(flags)?;
    let files = ConsulFiles {
        definitions: tokio::sync::watch::Sender::new(settings.take_reloadable()?),
        flags: flags.to_vec(),
        read: |flags| {
            ConsulConfig::read(flags)
                .and_then(|mut settings| settings.take_reloadable())
                .map_err(|failure| failure.message)
        },
    };
    reload_on_hangup(&files)?;

    let is_dev = settings.is_on("dev");
    let is_server = settings.is_on("server");
    let has_own_ports = settings.0.contains_key("ports.http");
    let hosts = settings.take_hosts("client_addr")?.unwrap_or("127.0.0.1".to_owned());
    let default_bind = if is_dev { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
    let bind = settings.take_ip("bind_addr")?.unwrap_or(default_bind.into());

    // The `encrypt` key is remembered in the data directory, unless that is turned off.
    let key = settings.take("encrypt");
    let keeps_key = !settings.is_on("disable_keyring_file") && !is_dev;
    let data_dir = settings.0.get("data_dir").and_then(Value::as_str);
    refuse_unexpanded(Path::new(data_dir.unwrap_or_default()))?;
    let key = match data_dir {
        Some(directory) if keeps_key && !directory.is_empty() => {
            keep_key(Path::new(directory), key)?
        }
        _ => key,
    };

    let node = Node {
        name: settings.take("node_name").unwrap_or_else(hostname),
        meta: settings.node_meta(),
        files,
        http: settings.addresses("http", &hosts, "8500")?,
        dns: settings.addresses("dns", &hosts, "8600")?,
        bind,
        advertise: settings
            .take_ip("advertise_addr")?
            .or(Some(bind))
            .filter(|ip| !ip.is_unspecified()),
        seeds: settings.take_seeds()?,
        lan_port: settings.take_number("ports.serf_lan")?.unwrap_or(8301),
        datacenter: settings.take("datacenter"),
        key,
    };
    if node.http.is_empty() {
        return Err(Failure::usage(
            "`ports.http` is turned off, and `ports.https` is not supported",
        ));
    }

    let _pid_file = settings.take("pid_file").map(PidFile::write).transpose()?;

    // How many servers form a new cluster. With 0, this node can only join one.
    let bootstraps_alone = settings.is_on("bootstrap") || is_dev;
    let expect = match settings.take_number("bootstrap_expect")? {
        Some(count) if count > 0 => count,
        _ if bootstraps_alone => 1,
        _ => 0,
    };
    if is_dev || is_server {
        return run_server(node, settings, is_dev, expect, has_own_ports);
    }
    if expect > 0 {
        return Err(Failure::usage("`bootstrap` and `bootstrap_expect` need `server = true`"));
    }
    run_client(node, settings)
}

/// Runs a Consul client as `tenure agent`.
fn run_client(node: Node, mut settings: ConsulConfig) -> CommandResult {
    // Servers with TLS for clients have no LAN port. Their certificates identify them instead.
    let common = CommonArgs::from_env()?;
    let (port, lan_tls) =
        if common.tls()?.is_some() { (8500, None) } else { (node.lan_port, node.lan_tls()?) };
    let join: Vec<_> = node.seeds.iter().map(|seed| with_default_port(seed, port)).collect();
    if join.is_empty() {
        err!(
            "warning: this client has no `retry_join`, and waits for `consul join \
             ADDRESS-OF-A-SERVER`"
        );
    }

    // These are Consul's defaults for a client.
    let leave_on_terminate =
        settings.take("leave_on_terminate").is_none_or(|value| value == "true");
    let leave_on_interrupt = !settings.is_on("skip_leave_on_interrupt");
    let data_dir = settings.take("data_dir");
    if let Some(warning) = settings.ignored_settings_warning() {
        err!("warning: {warning}");
    }

    let args = AgentArgs {
        // With servers to join, the agent works out its own address.
        advertise: node.advertise.or(default_address().filter(|_| join.is_empty())),
        join,
        lan: Some(AgentLan { port, datacenter: node.datacenter() }),
        name: Some(node.name),
        consul: node.http,
        dns: node.dns,
        node_meta: node.meta.into_iter().collect(),
        deregister_after: Duration::from_secs(3_600),
        memory_buffer_limit: 512 << 20,
        data_dir: data_dir.map(PathBuf::from),
        leave_on_terminate,
        leave_on_interrupt,
        // The operator has chosen the addresses.
        insecure: true,
        files: Some(node.files),
    };
    crate::block_on(agent::run(&common, args, lan_tls))
}

/// Runs a Consul server as a member, by translating its settings into flags of `tenure serve`.
///
/// `expect` is the number of servers that form a new cluster, or 0 if this one may only join.
/// `has_own_ports` means that the operator has set `ports.http`.
fn run_server(
    mut node: Node,
    mut settings: ConsulConfig,
    is_dev: bool,
    expect: usize,
    has_own_ports: bool,
) -> CommandResult {
    // As in Consul, `-dev` does not persist any data, even with a `data_dir`.
    let temp_data = is_dev.then(|| serve::temp_data(&[Signal::QUIT])).transpose()?;
    let directory = temp_data
        .as_ref()
        .map(|data| data.path().display().to_string())
        .or_else(|| settings.take("data_dir"));
    let directory = directory.ok_or_else(|| Failure::usage("specify `data_dir`, or -dev"))?;

    let address =
        node.advertise.or_else(templates::private_address).unwrap_or(Ipv4Addr::LOCALHOST.into());
    let flags = server_flags(&mut node, &mut settings, directory, address, has_own_ports)?;
    let args = serve::with_defaults(&flags, &[])?;
    serve::prepare_process(&args)?;
    let mut config = serve::config(args.clone())?;

    // The flags have taken the first HTTP and DNS address. Add ports for the others.
    for (protocol, more) in [(PortProtocol::Consul, &node.http), (PortProtocol::Dns, &node.dns)] {
        config.ports.extend(
            more.iter()
                .map(|address| PortConfig::new(protocol, address).insecure_if(config.insecure)),
        );
    }

    // Other nodes join through the LAN port. Servers with TLS for clients have none.
    let lan = match config.client_tls {
        None => Some(open_ports(&mut config, &node, address, expect)?),
        Some(_) => {
            let is_alone = expect == 1 && node.seeds.is_empty();
            check_tls(&config, &settings, is_alone)?;
            None
        }
    };
    let leaves_on_terminate = settings.is_on("leave_on_terminate");
    config.as_consul = Some(AsConsul {
        advertise: Some(address),
        files: node.files,
        lan,
        is_dev,
        leaves_on_terminate,
    });
    config.consul_node_id = settings.take("node_id");
    config.consul_node_meta = node.meta;

    refuse_consul_data(&config)?;
    if let Some(warning) = settings.ignored_settings_warning() {
        tracing::warn!("{warning}");
    }
    serve::run_prepared(config, &args)
}

/// Translates a server's settings into flags of `tenure serve`. This takes the first HTTP and DNS
/// address out of `node`. `address` is the one that the node advertises.
fn server_flags(
    node: &mut Node,
    settings: &mut ConsulConfig,
    directory: String,
    address: IpAddr,
    has_own_ports: bool,
) -> Result<Vec<(&'static str, String)>, Failure> {
    // Tenure's client port exposes much more than Consul's API, so bind it to loopback only.
    // It is `ports.grpc`, unless that is off (-1). Otherwise a node with the default HTTP port
    // takes 2379 if it is free, and other nodes take any free port (0).
    let is_free = !has_own_ports && std::net::TcpListener::bind("127.0.0.1:2379").is_ok();
    let own_port = settings.take("ports.grpc").filter(|port| port != "-1");
    let own_port = own_port.unwrap_or(if is_free { "2379" } else { "0" }.to_owned());

    let mut flags = vec![
        ("name", node.name.clone()),
        ("data-dir", directory),
        ("consul", node.http.remove(0)),
        ("listen", join_host_port("127.0.0.1", &own_port)),
    ];
    if !node.dns.is_empty() {
        flags.push(("dns", node.dns.remove(0)));
    }
    flags.extend(node.datacenter.clone().map(|name| ("consul-datacenter", name)));

    let peer_port = settings.take_number("ports.server")?;
    flags.extend(peer_flags(node.bind, address, peer_port));
    Ok(flags)
}

/// Fails if the data directory has Consul's data (`raft`), but no member's (`identity`).
fn refuse_consul_data(config: &Config) -> Result<(), Failure> {
    if config.data_dir.join("raft").exists() && !config.data_dir.join("identity").exists() {
        let reason = format!(
            "{} contains Consul's data, and this member would start without it",
            config.data_dir.display()
        );
        return Err(Failure::usage(reason)
            .hint("use another `data_dir`, and copy the data with `tenure migrate from-consul`"));
    }
    Ok(())
}

/// The flags for the peer port. If Tenure's own variables set up the cluster, Consul's defaults do
/// not apply.
fn peer_flags(bind: IpAddr, advertise: IpAddr, port: Option<u16>) -> Vec<(&'static str, String)> {
    let address = |ip, port| SocketAddr::new(ip, port).to_string();
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if ["TENURE_CLUSTER", "TENURE_JOIN", "TENURE_PEER_LISTEN"].into_iter().any(is_set) {
        return Vec::from_iter(port.map(|port| ("peer-listen", address(bind, port))));
    }

    let port = port.unwrap_or(8300);
    vec![("peer-listen", address(bind, port)), ("peer-advertise", address(advertise, port))]
}

/// Allows plain text on the HTTP addresses that the operator has chosen, as Consul does. Also adds
/// the LAN port, through which other nodes join, and returns its state.
///
/// `address` is the node's own. `expect` is the number of servers that form a new cluster.
fn open_ports(
    config: &mut Config,
    node: &Node,
    address: IpAddr,
    expect: usize,
) -> Result<Arc<ConsulLan>, Failure> {
    let mut is_open = config.insecure;
    for port in &mut config.ports {
        if port.protocol != PortProtocol::Consul || is_loopback(&port.address) {
            continue;
        }
        tracing::warn!(
            "other machines can connect to {} in plain text, as with Consul. Until access control \
             is on, they can read and change everything",
            port.address
        );
        *port = port.clone().insecure_if(true);
        is_open = true;
        // They may know this machine under any name.
        if config.allowed_hosts.is_empty() {
            config.allowed_hosts.push("*".to_owned());
        }
    }

    let listen = SocketAddr::new(node.bind, node.lan_port).to_string();
    config.ports.push(PortConfig::new(PortProtocol::ConsulLan, listen).insecure_if(true));
    let lan = ConsulLan {
        address: SocketAddr::new(address, node.lan_port),
        datacenter_digest: datacenter_digest(&config.consul_datacenter),
        tls: node.lan_tls()?,
        // Any address may join if the API is open anyway, or if joining needs the `encrypt` key.
        admits_all: is_open || node.key.is_some(),
        trusted: Default::default(),
        expect,
        awaited_voters: Default::default(),
        old_servers: Default::default(),
        servers: Default::default(),
        seeds: Default::default(),
        login: CommonArgs::from_env()?.consul_token()?,
    };
    for seed in &node.seeds {
        lan.add_seed(seed).map_err(Failure::usage)?;
    }
    Ok(Arc::new(lan))
}

/// Refuses what cannot work with TLS. A server then has no LAN port, which would bypass it.
fn check_tls(config: &Config, settings: &ConsulConfig, is_alone: bool) -> Result<(), Failure> {
    if let Some(key) = settings
        .0
        .keys()
        .find(|key| key.ends_with("tls_min_version") || key.ends_with("tls_cipher_suites"))
    {
        return Err(Failure::usage(format!("`{key}` would not be enforced"))
            .hint("remove it, and set TENURE_TLS_MIN_VERSION or TENURE_CIPHER_SUITES"));
    }
    if !is_alone
        && config.cluster.is_empty()
        && config.join.is_none()
        && !config.data_dir.join("identity").exists()
    {
        return Err(Failure::usage(
            "with TLS, servers do not find each other through `retry_join`",
        )
        .hint(
            "list the members in TENURE_CLUSTER, or set `bootstrap = true` for a single server",
        ));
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
            (
                json!({"http_config": {"allow_write_http_from": ["10.0.0.0/8"]}}),
                "http_config.allow_write_http_from",
            ),
            (
                json!({"http_config": {"block_endpoints": ["/v1/kv"]}}),
                "http_config.block_endpoints",
            ),
            (
                json!({"limits": {"request_limits": {"mode": "enforcing"}}}),
                "limits.request_limits.mode",
            ),
            (json!({"acl": {"enable": true}}), "acl.enable"),
            (json!({"added_in_a_later_release": 1}), "added_in_a_later_release"),
        ] {
            let reason = check(&[file, json!({"http_config": {"block_endpoints": []}})])
                .unwrap_err()
                .message;
            assert!(reason.contains(&format!("`{key}`")), "{reason}");
        }
    }

    #[test]
    fn a_flag_is_treated_like_its_key_in_a_file() {
        let read = |flags: &str| {
            ConsulConfig::read(&flags.split(' ').map(str::to_owned).collect::<Vec<_>>())
        };
        let flags = "-join a -hcl retry_join=[\"b\"] -syslog -pid-file=p -node-meta Rack:1:a \
            -ui=false -retry-join=c";
        let expected = json!({
            "retry_join": ["b", "a", "c"],
            "enable_syslog": true,
            "pid_file": "p",
            "node_meta.Rack": "1:a",
            "ui": false,
        });
        assert_eq!(json!(read(flags).unwrap().0), expected);
        let refusal = read("-allow-write-http-from 10.0.0.0/8").unwrap().check().unwrap_err();
        assert!(refusal.message.contains("`http_config.allow_write_http_from`"));
        assert!(["-retry", "server"].into_iter().all(|flags| read(flags).is_err()));
    }

    #[test]
    fn the_older_key_for_joining_names_servers_too() {
        let mut settings = ConsulConfig::default();
        settings.add("", json!({"retry_join": ["a"], "start_join": ["b"]}));
        assert_eq!(settings.0["retry_join"], json!(["a", "b"]));
    }

    #[test]
    fn a_typical_file_is_accepted() {
        let file = json!({
            "server": true,
            "encrypt": "c2VjcmV0",
            "ui_config": {"enabled": true},
            "leave_on_terminate": true,
            "acl": {"enabled": false, "default_policy": "deny"},
            "telemetry": {"disable_hostname": true},
            "tls": {"defaults": {"ca_file": "ca.pem", "verify_incoming": false}},
            "services": [{"name": "db"}],
        });
        check(&[file]).unwrap();
    }
}
