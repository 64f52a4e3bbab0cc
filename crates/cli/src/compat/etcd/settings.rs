//! Translates etcd's flags, environment variables or configuration file into a member's
//! configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::time::Duration;

use tenure_replica::{is_loopback, is_unspecified};
use tenure_runtime::advertise::external_address;
use tenure_server::{AsEtcd, Compaction, Config, PlainText, PortConfig, PortProtocol};

use super::flags::{self, FLAGS, Flag, FlagSupport};
use super::yaml;
use crate::commands::serve;
use crate::common::duration;
use crate::compat::{REQUEST_BYTES_MAX, may_restrict_access};
use crate::error::Failure;

/// etcd's default storage quota, which differs from the default of `tenure serve`.
const DEFAULT_QUOTA: u64 = 2 << 30;
const ELECTION_MS_MAX: u64 = 50_000;
/// The effectively unlimited quota that is used when etcd's quota flag is negative.
const NO_QUOTA: u64 = 1 << 60;
/// The TLS flags of the client port.
const CLIENT_TLS_FLAGS: &str = "cert-file key-file client-cert-auth trusted-ca-file \
    client-crl-file auto-tls tls-min-version tls-max-version cipher-suites";

/// The etcd flags that were set, with their unparsed values.
#[derive(Debug, Default)]
pub(super) struct EtcdFlags {
    values: BTreeMap<&'static str, String>,
    /// Warnings to emit once logging is initialised.
    pub(super) warnings: Vec<String>,
}

impl EtcdFlags {
    /// Parses the arguments as Go's `flag` package does: a flag has one dash or two, and its value
    /// follows `=` or is the next argument. The last value of a flag wins.
    pub(super) fn from_args(words: &[OsString]) -> Result<Self, Failure> {
        let mut given = Self::default();
        let mut words = words.iter().map(|word| word.to_string_lossy().into_owned());
        while let Some(word) = words.next() {
            let name = word
                .strip_prefix("--")
                .or_else(|| word.strip_prefix('-'))
                .filter(|name| !name.is_empty());
            let Some(name) = name else {
                return Err(Failure::usage(format!(
                    "`{word}` is not a flag: etcd only accepts flags"
                )));
            };
            let (name, value) = match name.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (name, None),
            };

            let Some(flag) = flags::find(name) else {
                return Err(Failure::usage(format!("etcd 3.7 has no flag --{name}")).hint(
                    "`tenure etcd --help` lists all flags; `tenure serve --help` lists those \
                     of Tenure",
                ));
            };
            let value = match value {
                None if flag.is_switch => Some("true".to_owned()),
                None => words.next(),
                value => value,
            };
            let value = value
                .ok_or_else(|| Failure::usage(format!("--{name} needs a value: --{name}=VALUE")))?;
            given.values.insert(flag.name, value);
        }
        Ok(given)
    }

    /// Adds the `ETCD_` environment variables. As in etcd, setting both a flag and its variable is
    /// an error, and an unknown variable only causes a warning.
    pub(super) fn add_variables(
        &mut self,
        all: impl Iterator<Item = (String, String)>,
    ) -> Result<(), Failure> {
        let by_flags: BTreeSet<&str> = self.values.keys().copied().collect();
        let mut outdated = Vec::new();
        for (variable, value) in all.filter(|(name, _)| name.starts_with("ETCD_")) {
            // Up to etcd 3.3, these two variables made client certificates mandatory.
            if matches!(&*variable, "ETCD_CA_FILE" | "ETCD_PEER_CA_FILE") && !value.is_empty() {
                outdated.push(variable.clone());
            }

            // `--data-dir` is `ETCD_DATA_DIR`.
            let is_of = |flag: &Flag| {
                format!("ETCD_{}", flag.name.to_uppercase().replace('-', "_")) == variable
            };
            let flag = FLAGS.iter().find(|flag| is_of(flag) && flag.name != "version");
            match flag {
                None => self
                    .warnings
                    .push(format!("the variable {variable} is unknown in etcd, and ignored")),
                Some(flag) if by_flags.contains(flag.name) => {
                    return Err(Failure::usage(format!(
                        "--{} and {variable} are both set",
                        flag.name
                    ))
                    .hint(format!("unset {variable}, or leave the flag out")));
                }
                Some(_) if value.is_empty() => {}
                Some(flag) => drop(self.values.insert(flag.name, value)),
            }
        }

        // Ignoring an outdated variable is safe only if its successor is set too.
        let Some(variable) = outdated.iter().find(|variable| !self.has_authority_for(variable))
        else {
            return Ok(());
        };
        Err(Failure::usage(format!("{variable} is unknown in etcd 3.7, and would not be enforced"))
            .hint(format!("rename it to {}", variable.replace("CA_FILE", "TRUSTED_CA_FILE"))))
    }

    /// Reads an etcd configuration file. As in etcd, flags and environment variables are then
    /// ignored.
    pub(super) fn from_file(file: &Path) -> Result<Self, Failure> {
        let wrong = |reason: String| Failure::usage(format!("{}: {reason}", file.display()));
        let text = tenure_text::read(file).map_err(|error| wrong(error.to_string()))?;
        let mut given = Self::default();
        let mut settings = yaml::read(&text).map_err(wrong)?;
        // An empty value counts as not set.
        settings.retain(|setting| !setting.value.is_empty());
        // Apply the top-level keys first, so that the keys in groups override them: etcd reads TLS
        // settings only in their groups.
        settings.sort_by_key(|setting| !setting.group.is_empty());

        let mut unknown = Vec::new();
        for yaml::YamlSetting { group, key, value } in settings {
            let name = if group.is_empty() { key.clone() } else { format!("{group}.{key}") };
            // As in etcd, the case of a key does not matter.
            let flag = match (&*group.to_lowercase(), &*key.to_lowercase()) {
                (_, "allowed-cn" | "allowed-hostname") => {
                    return Err(wrong(format!(
                        "`{name}` is not supported: {}",
                        flags::ANY_CERTIFICATE
                    )));
                }
                ("", key) => flags::find(key).map(|flag| flag.name),
                (group, key) => flags::find_in_group(group, key),
            };
            match flag {
                Some(flag) => drop(given.values.insert(flag, value)),
                None => unknown.push((name, value)),
            }
        }

        // An unknown key only causes a warning, unless it may be meant to restrict access.
        for (name, value) in unknown {
            // Popular templates have these two keys misspelled or outdated. That is harmless if
            // `trusted-ca-file` is set too, because it already makes certificates mandatory.
            let is_covered = ["ca-file", "client-cert-auth"].iter().any(|key| name.ends_with(key))
                && given.has_authority_for(&name);
            if may_restrict_access(&name) && value != "false" && !is_covered {
                return Err(wrong(format!(
                    "`{name}` is unknown in etcd 3.7, and would not be enforced"
                ))
                .hint("correct or remove it; `tenure etcd --help` lists the settings"));
            }
            given
                .warnings
                .push(format!("the settings file has `{name}`, which etcd 3.7 does not know"));
        }
        Ok(given)
    }

    /// Whether the port to which this setting belongs has a trusted CA.
    fn has_authority_for(&self, setting: &str) -> bool {
        let flag = if setting.to_lowercase().contains("peer") {
            "peer-trusted-ca-file"
        } else {
            "trusted-ca-file"
        };
        self.get(flag).is_some_and(|file| !file.is_empty())
    }

    pub(super) fn get(&self, flag: &str) -> Option<&str> {
        debug_assert!(flags::find(flag).is_some(), "{flag}");
        self.values.get(flag).map(String::as_str)
    }

    pub(super) fn is_on(&self, flag: &str, default: bool) -> Result<bool, Failure> {
        self.get(flag).map_or(Ok(default), |value| parse_bool(flag, value))
    }

    fn number<N: std::str::FromStr>(&self, flag: &str, default: N) -> Result<N, Failure> {
        let Some(value) = self.get(flag) else { return Ok(default) };
        value
            .parse()
            .map_err(|_| Failure::usage(format!("--{flag}={value}: this must be a whole number")))
    }

    fn urls(&self, flag: &str, default: &str) -> Result<Vec<Url>, Failure> {
        let all = self
            .get(flag)
            .unwrap_or(default)
            .split(',')
            .map(str::trim)
            .filter(|url| !url.is_empty());
        // OpenShift lists such a socket beside its real URL, and no client uses it.
        let all = all.filter(|url| !(url.starts_with("unix") && url.ends_with(":0")));
        all.map(|url| Url::read(flag, url)).collect()
    }
}

fn parse_bool(flag: &str, value: &str) -> Result<bool, Failure> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(Failure::usage(format!("--{flag}={value}: this must be true or false"))),
    }
}

/// A URL in one of etcd's flags.
#[derive(Clone, Debug, PartialEq)]
struct Url {
    is_tls: bool,
    /// `host:port`.
    address: String,
}

impl Url {
    fn read(flag: &str, text: &str) -> Result<Self, Failure> {
        let wrong = |reason: &str| Failure::usage(format!("--{flag}: `{text}` {reason}"));
        if text.starts_with("unix") {
            return Err(wrong("is a Unix socket, which is not supported: use http://HOST:PORT"));
        }
        let split =
            text.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"));
        let (scheme, address) = split
            .ok_or_else(|| wrong("is not a URL: write http://HOST:PORT or https://HOST:PORT"))?;
        let address = address.trim_end_matches('/');
        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !has_port || address.contains('/') {
            return Err(wrong("must be a scheme, a host and a port: http://HOST:PORT"));
        }
        Ok(Self { is_tls: scheme == "https", address: address.to_owned() })
    }

    /// This URL with the machine's own address instead of `0.0.0.0` or `[::]`.
    fn reachable(&self) -> Self {
        let address = self
            .address
            .parse()
            .map_or(self.address.clone(), |address| external_address(address).to_string());
        Self { address, ..*self }
    }

    /// Whether both lead to the same port. etcd resolves names to compare them.
    fn is_same_as(&self, other: &Self) -> bool {
        let resolve = |url: &Self| url.address.to_socket_addrs().into_iter().flatten();
        self.address == other.address
            || resolve(self).any(|ours| resolve(other).any(|theirs| theirs == ours))
    }

    fn text(&self) -> String {
        format!("{}://{}", if self.is_tls { "https" } else { "http" }, self.address)
    }
}

fn addresses(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.address.clone()).collect()
}

/// Returns the member's configuration, and notes to log for the operator, such as flags that have
/// no effect.
pub(super) fn to_config(given: &EtcdFlags) -> Result<(Config, Vec<String>), Failure> {
    let mut notes = given.warnings.clone();
    let name = given.get("name").unwrap_or("default");
    let urls = MemberUrls::read(given, name, &mut notes)?;
    check_no_bypass(given, &urls)?;

    // Flags that `tenure serve` also has are passed to its parser, so that both commands validate
    // them in the same way.
    let mut words = translated_flags(given, name, &urls)?;
    forward_flags(given, &urls, &mut words, &mut notes)?;
    check_client_tls(given, &urls)?;
    let mut config = serve::config(parse_serve_args(words)?)?;
    check_peer_tls(given, &config, urls.peers_tls)?;

    // In etcd, an http:// URL is enough to allow plain text, so do not require `--insecure`.
    config.insecure = true;
    notes.extend(plain_text_note(&urls));

    // The rest has no flag in `tenure serve`. etcd's client URLs replace the one port of
    // `--listen`.
    config.http.streams_max =
        given.number("max-concurrent-streams", u32::MAX)?.clamp(1, config.http.streams_max);
    config.ports.splice(..1, client_ports(&urls));
    config.as_etcd = Some(AsEtcd {
        peer_listen_more: addresses(&urls.peers[1..]),
        advertise_more: urls.advertised.iter().skip(1).map(Url::text).collect(),
        plain_peers: !urls.peers_tls && config.cluster_secret.is_none(),
        is_added: joins_existing_cluster(given)?,
        strict_reconfig: given.is_on("strict-reconfig-check", true)?,
        compaction: compaction(given)?,
    });
    Ok((config, notes))
}

/// Where a member listens, and how others reach it.
struct MemberUrls {
    /// Never empty.
    clients: Vec<Url>,
    http: Vec<Url>,
    metrics: Vec<Url>,
    /// Never empty. Loopback addresses come last.
    peers: Vec<Url>,
    /// The URLs that are advertised to clients.
    advertised: Vec<Url>,
    advertised_peer: Url,
    /// The entries of `serve --cluster`.
    cluster: Vec<String>,
    clients_tls: bool,
    peers_tls: bool,
}

impl MemberUrls {
    /// Reads from etcd's flags where the member `name` listens and which URLs it advertises, and
    /// fills in the defaults. Remarks for the operator are added to `notes`.
    fn read(given: &EtcdFlags, name: &str, notes: &mut Vec<String>) -> Result<Self, Failure> {
        let clients = given.urls("listen-client-urls", "http://localhost:2379")?;
        let mut peers = given.urls("listen-peer-urls", "http://localhost:2380")?;
        // The first URL becomes the main peer port, so put loopback addresses last.
        peers.sort_by_key(|url| is_loopback(&url.address));

        // By default, advertise a listener that other machines can reach. For peers, the member's
        // own entry in the cluster comes first.
        let listed = listed_members(given, notes)?;
        let own_entry = listed.iter().find(|(member, _)| *member == name).map(|(_, url)| url);
        let default_client =
            clients.iter().find(|url| !is_loopback(&url.address)).or(clients.first());
        let default_peer = own_entry.or(peers.first());
        let advertised = advertised_urls(given, "advertise-client-urls", default_client, notes)?;
        let mut advertised_peers =
            advertised_urls(given, "initial-advertise-peer-urls", default_peer, notes)?;
        let metrics = given.urls("listen-metrics-urls", "")?;

        if clients.is_empty() || peers.is_empty() || advertised_peers.is_empty() {
            return Err(Failure::usage(
                "a member needs one URL for clients and one for other members",
            ));
        }
        let advertised_peer = advertised_peers.remove(0);
        if !advertised_peers.is_empty() {
            notes.push(format!(
                "a member advertises only one URL to other members: {}",
                advertised_peer.text()
            ));
        }

        let cluster = members(&listed, name, &advertised_peer)?;
        let http = given.urls("listen-client-http-urls", "")?;
        let clients_tls = clients.iter().chain(&http).chain(&metrics).any(|url| url.is_tls);
        let peers_tls = advertised_peer.is_tls || peers.iter().any(|url| url.is_tls);
        Ok(Self {
            clients,
            http,
            metrics,
            peers,
            advertised,
            advertised_peer,
            cluster,
            clients_tls,
            peers_tls,
        })
    }

    /// The first client URL that serves other machines in plain text, with its flag.
    fn open_client(&self) -> Option<(&'static str, &Url)> {
        let clients = self.clients.iter().map(|url| ("listen-client-urls", url));
        let http = self.http.iter().map(|url| ("listen-client-http-urls", url));
        clients.chain(http).find(|(_, url)| is_open(url))
    }

    /// Like `open_client`, but for the peer port.
    fn open_peer(&self) -> Option<(&'static str, &Url)> {
        let url = &self.peers[0];
        (!self.peers_tls && is_open(url)).then_some(("listen-peer-urls", url))
    }
}

/// Whether `url` serves other machines in plain text.
fn is_open(url: &Url) -> bool {
    !url.is_tls && !is_loopback(&url.address)
}

fn has_any_file(given: &EtcdFlags, flags: [&str; 2]) -> bool {
    flags.iter().any(|flag| given.get(flag).is_some_and(|file| !file.is_empty()))
}

/// Refuses plain text beside certificates. Plain text from other machines is allowed on all of a
/// member's ports or on none, so a single `http://` URL would let any client bypass certificate
/// checks.
fn check_no_bypass(given: &EtcdFlags, urls: &MemberUrls) -> Result<(), Failure> {
    let secures_clients = urls.clients_tls || has_any_file(given, ["cert-file", "trusted-ca-file"]);
    let secures_peers = has_any_file(given, ["peer-cert-file", "peer-trusted-ca-file"]);
    let client_bypass = urls.open_client().filter(|_| secures_clients);
    let peer_bypass = urls.open_peer().filter(|_| secures_peers);

    if let Some((flag, url)) = client_bypass.or(peer_bypass) {
        let reason = format!(
            "--{flag}: {} serves other machines without TLS, although there are certificates",
            url.text()
        );
        return Err(
            Failure::usage(reason).hint("write https:// there, or leave the certificates out")
        );
    }
    Ok(())
}

/// Starts a command line for `tenure serve`, with the settings whose name, unit or default differs
/// from etcd's.
fn translated_flags(
    given: &EtcdFlags,
    name: &str,
    urls: &MemberUrls,
) -> Result<Vec<String>, Failure> {
    let mut words: Vec<String> = vec!["serve".to_owned()];
    let mut set = |flag: &str, value: &str| words.push(format!("--{flag}={value}"));

    set("name", name);
    set("data-dir", given.get("data-dir").unwrap_or(&format!("{name}.etcd")));
    set("listen", &urls.clients[0].address);
    set("peer-listen", &urls.peers[0].address);
    set("peer-advertise", &urls.advertised_peer.address);
    set("cluster", &urls.cluster.join(","));
    set("cluster-token", given.get("initial-cluster-token").unwrap_or("etcd-cluster"));
    if let Some(first) = urls.advertised.first() {
        set("advertise", &first.text());
    }

    let heartbeat = given.number("heartbeat-interval", 100)?;
    let election = given.number("election-timeout", 1000)?;
    if heartbeat == 0 || election / 5 < heartbeat {
        return Err(Failure::usage(format!(
            "--election-timeout={election} must be at least five times \
             --heartbeat-interval={heartbeat}"
        )));
    }
    if election > ELECTION_MS_MAX {
        return Err(Failure::usage(format!(
            "--election-timeout={election} is too long: at most {ELECTION_MS_MAX}"
        )));
    }
    set("heartbeat", &format!("{heartbeat}ms"));
    set("election-timeout", &format!("{election}ms"));

    // A negative quota means that there is none.
    let quota = match given.number::<i64>("quota-backend-bytes", 0)? {
        0 => DEFAULT_QUOTA,
        quota => u64::try_from(quota).unwrap_or(NO_QUOTA),
    };
    set("memory-soft-limit", &quota.to_string());
    set("memory-hard-limit", &quota.to_string());

    if let Some(text) = given.get("watch-progress-notify-interval") {
        let interval = parse_duration("watch-progress-notify-interval", text)?;
        set("watch-progress-interval", &format!("{}ms", interval.as_millis()));
    }
    if let Some(hosts) = given.get("host-whitelist") {
        set("allowed-hosts", hosts);
    }
    Ok(words)
}

/// Adds the flags that `tenure serve` has under the same name to `words`. Flags without an effect
/// get a note, and unsupported values are refused.
fn forward_flags(
    given: &EtcdFlags,
    urls: &MemberUrls,
    words: &mut Vec<String>,
    notes: &mut Vec<String>,
) -> Result<(), Failure> {
    let has_certificate = has_any_file(given, ["cert-file", "key-file"]);
    for (&name, value) in given.values.iter().filter(|(_, value)| !value.is_empty()) {
        let Flag { is_switch, support, .. } =
            flags::find(name).expect("only known flags are stored");
        let is_of_clients = CLIENT_TLS_FLAGS.split(' ').any(|flag| flag == name);
        let is_unused_tls =
            (is_of_clients && !urls.clients_tls) || (name.starts_with("peer-") && !urls.peers_tls);

        match support {
            FlagSupport::Translated => {}
            FlagSupport::Ignored(reason) => notes.push(format!("--{name} has no effect: {reason}")),
            FlagSupport::Forwarded if is_unused_tls => {
                notes.push(format!("--{name} has no effect, because the URLs have http://"));
            }
            FlagSupport::Forwarded if name == "auto-tls" && has_certificate => {
                notes.push("--auto-tls has no effect, because there is a certificate".to_owned());
            }
            FlagSupport::Forwarded
                if name == "max-request-bytes"
                    && value.parse().is_ok_and(|bytes: u64| bytes > REQUEST_BYTES_MAX) =>
            {
                notes.push(format!("--{name}={value} is lowered to {REQUEST_BYTES_MAX}"));
                words.push(format!("--{name}={REQUEST_BYTES_MAX}"));
            }
            FlagSupport::Forwarded if !*is_switch => words.push(format!("--{name}={value}")),
            FlagSupport::Forwarded => {
                words.extend(parse_bool(name, value)?.then(|| format!("--{name}")))
            }
            FlagSupport::Only(only, reason) => {
                let chosen =
                    if *is_switch { parse_bool(name, value)?.to_string() } else { value.clone() };
                if chosen != *only {
                    return Err(Failure::usage(format!(
                        "--{name}={value} is not supported: {reason}"
                    )));
                }
            }
        }
    }
    Ok(())
}

fn check_client_tls(given: &EtcdFlags, urls: &MemberUrls) -> Result<(), Failure> {
    let has_certificate = has_any_file(given, ["cert-file", "key-file"]);
    if urls.clients_tls && !has_certificate && !given.is_on("auto-tls", false)? {
        let is_client_url = urls.clients.iter().chain(&urls.http).any(|url| url.is_tls);
        let flag = if is_client_url { "client" } else { "metrics" };
        return Err(Failure::usage(format!(
            "--listen-{flag}-urls has https://, but a certificate is missing"
        ))
        .hint("add --cert-file and --key-file, or --auto-tls"));
    }
    Ok(())
}

fn parse_serve_args(words: Vec<String>) -> Result<serve::ServeArgs, Failure> {
    serve::parse_args(words.into_iter().map(OsString::from).collect()).map_err(|failure| {
        // Leave out the usage text of `tenure serve`.
        let reason =
            failure.message.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        Failure::usage(reason.split_whitespace().collect::<Vec<_>>().join(" "))
    })
}

fn plain_text_note(urls: &MemberUrls) -> Option<String> {
    let peers = urls.peers.iter().filter(|_| !urls.peers_tls);
    let open: Vec<String> =
        urls.clients.iter().chain(peers).filter(|url| is_open(url)).map(Url::text).collect();
    if open.is_empty() {
        return None;
    }
    Some(format!(
        "plain text to other machines, which others can read: {}; use https:// and \
         certificates to encrypt it",
        open.join(", ")
    ))
}

/// A port for each client URL and each metrics URL.
fn client_ports(urls: &MemberUrls) -> Vec<PortConfig> {
    let is_insecure = urls.open_client().is_some();
    let port = |protocol, url: &Url| PortConfig {
        allows_anonymous: true,
        ..PortConfig::new(protocol, &url.address)
    };
    let for_clients = |url| port(PortProtocol::Client, url).insecure_if(is_insecure);
    let for_metrics = |url: &Url| {
        PortConfig { plain_text: PlainText::Never, ..port(PortProtocol::Metrics, url) }
            .insecure_if(!url.is_tls)
    };

    let clients = urls.clients.iter().chain(&urls.http).map(for_clients);
    clients.chain(urls.metrics.iter().map(for_metrics)).collect()
}

/// The URLs in a flag that advertises this member, or else `default`. As in etcd, `0.0.0.0` is
/// accepted, although no other machine can use it.
fn advertised_urls(
    given: &EtcdFlags,
    flag: &str,
    default: Option<&Url>,
    notes: &mut Vec<String>,
) -> Result<Vec<Url>, Failure> {
    let urls = given.urls(flag, "")?;
    for url in urls.iter().filter(|url| is_unspecified(&url.address)) {
        notes.push(format!(
            "--{flag}: others cannot connect to {}, so {} is advertised",
            url.text(),
            url.reachable().text()
        ));
    }
    Ok(urls.iter().chain(default.filter(|_| urls.is_empty())).map(Url::reachable).collect())
}

/// The names and URLs in `--initial-cluster`.
fn listed_members<'a>(
    given: &'a EtcdFlags,
    notes: &mut Vec<String>,
) -> Result<Vec<(&'a str, Url)>, Failure> {
    const FLAG: &str = "initial-cluster";
    let mut members: Vec<(&str, Url)> = Vec::new();
    for entry in given
        .get(FLAG)
        .unwrap_or_default()
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
    {
        let (member, url) = entry.split_once('=').ok_or_else(|| {
            Failure::usage(format!(
                "--{FLAG}: `{entry}` is not a member: write NAME=http://HOST:PORT"
            ))
        })?;
        let url = Url::read(FLAG, url)?;
        if members.iter().any(|(known, _)| *known == member) {
            notes.push(format!("--{FLAG}: {member} has several URLs; only the first is used"));
            continue;
        }
        members.push((member, url));
    }
    Ok(members)
}

/// Converts the members to the format of `serve --cluster`.
fn members(listed: &[(&str, Url)], name: &str, own: &Url) -> Result<Vec<String>, Failure> {
    let entry = |(member, url): &(&str, Url)| {
        format!("{member}={}", if *member == name { own } else { url }.address)
    };
    match listed.iter().find(|(member, _)| *member == name) {
        None if listed.is_empty() => Ok(vec![format!("{name}={}", own.address)]),
        None => {
            Err(Failure::usage(format!("--initial-cluster does not have this member, `{name}`"))
                .hint("add it there, or correct --name"))
        }
        Some((_, url)) if !url.reachable().is_same_as(own) => Err(Failure::usage(format!(
            "--initial-cluster has {name} at {}, and --initial-advertise-peer-urls at {}: they \
             must be equal",
            url.address, own.address
        ))),
        Some(_) => Ok(listed.iter().map(entry).collect()),
    }
}

fn joins_existing_cluster(given: &EtcdFlags) -> Result<bool, Failure> {
    match given.get("initial-cluster-state").unwrap_or("new") {
        "new" => Ok(false),
        "existing" => Ok(true),
        other => Err(Failure::usage(format!(
            "--initial-cluster-state={other}: this must be `new` or `existing`"
        ))),
    }
}

/// Checks that members with TLS can recognise each other, by certificates or by a secret.
fn check_peer_tls(given: &EtcdFlags, config: &Config, peers_tls: bool) -> Result<(), Failure> {
    if !peers_tls || config.peer_tls.is_some() || config.cluster_secret.is_some() {
        return Ok(());
    }
    if given.is_on("peer-auto-tls", false)? {
        // A single-member cluster generates its own cluster secret.
        if config.cluster.len() <= 1 {
            return Ok(());
        }
        return Err(Failure::usage(
            "--peer-auto-tls alone would accept anyone as a member, so the members also need a \
             secret",
        )
        .hint(
            "`tenure member secret > FILE` makes one: give it to each member in \
             TENURE_CLUSTER_SECRET_FILE",
        ));
    }
    Err(Failure::usage("the peer URLs have https://, but their certificate is missing")
        .hint("add --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"))
}

/// Reads how much history automatic compaction keeps. A retention of zero turns it off.
fn compaction(given: &EtcdFlags) -> Result<Option<Compaction>, Failure> {
    let mode = given.get("auto-compaction-mode").unwrap_or("periodic");
    let text = given.get("auto-compaction-retention").unwrap_or("0");
    let number = text.parse::<u64>().ok();
    if number == Some(0) {
        return Ok(None);
    }

    match (mode, number) {
        ("periodic", Some(hours)) => {
            Ok(Some(Compaction::Periodic(Duration::from_secs(hours.saturating_mul(3600)))))
        }
        ("periodic", None) => {
            let keep = parse_duration("auto-compaction-retention", text)?;
            Ok((!keep.is_zero()).then_some(Compaction::Periodic(keep)))
        }
        ("revision", Some(revisions)) => Ok(Some(Compaction::Revisions(revisions))),
        ("revision", None) => Err(Failure::usage(format!(
            "--auto-compaction-retention={text}: in the mode `revision` this must be a number"
        ))),
        (other, _) => Err(Failure::usage(format!(
            "--auto-compaction-mode={other}: this must be `periodic` or `revision`"
        ))),
    }
}

/// Parses a duration in Go's format. In the configuration file it may also be a plain number of
/// nanoseconds.
fn parse_duration(flag: &str, text: &str) -> Result<Duration, Failure> {
    if let Ok(nanos) = text.parse() {
        return Ok(Duration::from_nanos(nanos));
    }
    duration(text).map_err(|reason| Failure::usage(format!("--{flag}: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(words: &[&str]) -> Result<EtcdFlags, Failure> {
        EtcdFlags::from_args(&words.iter().map(OsString::from).collect::<Vec<_>>())
    }

    fn config_for(words: &[&str]) -> Result<(Config, Vec<String>), Failure> {
        to_config(&given(words)?)
    }

    fn error_for(words: &[&str]) -> String {
        config_for(words).map(|_| String::new()).unwrap_or_else(|failure| failure.message)
    }

    #[test]
    fn arguments_are_parsed_as_in_go() {
        let given = given(&[
            "--name=a",
            "-data-dir",
            "d",
            "--pre-vote",
            "-name",
            "b",
            "--strict-reconfig-check=F",
        ])
        .unwrap();
        assert_eq!(given.get("name"), Some("b"));
        assert_eq!(given.get("data-dir"), Some("d"));
        assert!(
            given.is_on("pre-vote", false).unwrap()
                && !given.is_on("strict-reconfig-check", true).unwrap()
        );
        for (words, expected) in [
            (&["--nmae=a"][..], "etcd 3.7 has no flag --nmae"),
            (&["x"], "`x` is not a flag"),
            (&["--name"], "--name needs a value"),
        ] {
            assert!(error_for(words).contains(expected), "{}", error_for(words));
        }
    }

    #[test]
    fn typical_cluster_flags_are_translated() {
        let (config, notes) = config_for(&[
            "--name=infra1",
            "--data-dir=/var/lib/etcd",
            "--listen-client-urls=http://10.0.0.2:2379,http://127.0.0.1:2379",
            "--advertise-client-urls=http://10.0.0.2:2379",
            "--listen-peer-urls=http://10.0.0.2:2380",
            "--initial-advertise-peer-urls=http://10.0.0.2:2380",
            "--initial-cluster=infra0=http://10.0.0.1:2380,infra1=http://10.0.0.2:2380",
            "--initial-cluster-token=t",
            "--auto-compaction-retention=1",
            "--snapshot-count=5000",
        ])
        .unwrap();
        let etcd = config.as_etcd.clone().unwrap();
        assert_eq!(
            (config.name.as_str(), config.ports[0].address.as_str()),
            ("infra1", "10.0.0.2:2379")
        );
        assert_eq!(config.cluster, ["infra0=10.0.0.1:2380", "infra1=10.0.0.2:2380"]);
        assert_eq!(config.advertise.as_deref(), Some("http://10.0.0.2:2379"));
        assert_eq!(config.ports[1].address, "127.0.0.1:2379");
        assert_eq!(etcd.compaction, Some(Compaction::Periodic(Duration::from_secs(3600))));
        assert!(etcd.plain_peers && etcd.strict_reconfig && !etcd.is_added);
        assert!(
            notes.iter().any(|note| note.contains("--snapshot-count has no effect")),
            "{notes:?}"
        );
        assert!(
            notes.iter().any(|note| note.contains("plain text to other machines")),
            "{notes:?}"
        );
    }

    #[test]
    fn unsupported_settings_are_refused_with_a_reason() {
        for (words, expected) in [
            (&["--force-new-cluster"][..], "is not supported: the directory of one member"),
            (&["--discovery-srv=example.com"], "discovery is not supported"),
            (&["--listen-peer-urls=127.0.0.1:1"], "is not a URL"),
            (
                &["--initial-cluster=other=http://127.0.0.1:2380"],
                "does not have this member, `default`",
            ),
            (
                &[
                    "--initial-cluster=default=http://127.0.0.1:2381",
                    "--initial-advertise-peer-urls=http://127.0.0.1:2380",
                ],
                "they must be equal",
            ),
            (&["--initial-cluster-state=old"], "`new` or `existing`"),
            (
                &[
                    "--cert-file=/c",
                    "--listen-client-urls=http://0.0.0.0:1",
                    "--advertise-client-urls=http://a:1",
                ],
                "--listen-client-urls: http://0.0.0.0:1 serves other machines without TLS",
            ),
            (
                &[
                    "--auto-tls",
                    "--listen-client-urls=https://0.0.0.0:1,http://a:2",
                    "--advertise-client-urls=https://a:1",
                ],
                "http://a:2 serves other machines without TLS",
            ),
            (
                &[
                    "--peer-cert-file=/c",
                    "--listen-peer-urls=http://0.0.0.0:1",
                    "--initial-advertise-peer-urls=http://a:1",
                ],
                "--listen-peer-urls: http://0.0.0.0:1 serves other machines without TLS",
            ),
            (&["--election-timeout=100"], "five times"),
            (
                &["--auto-compaction-mode=revision", "--auto-compaction-retention=5m"],
                "this must be a number",
            ),
            (&["--quota-backend-bytes=2G"], "whole number"),
        ] {
            assert!(error_for(words).contains(expected), "{words:?}: {}", error_for(words));
        }
        // Plain text on loopback alone exposes no other port, and needs no certificate.
        let urls = [
            "--listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:2",
            "--advertise-client-urls=https://a:1",
        ];
        let (beside, _) = config_for(&[&["--auto-tls"][..], &urls].concat()).unwrap();
        assert!(beside.ports.iter().all(|port| port.plain_text == PlainText::OnLoopback));
        let (other, _) = config_for(&["--listen-client-http-urls=http://0.0.0.0:1"]).unwrap();
        assert_eq!(other.ports[1].plain_text, PlainText::Always);
        assert!(config_for(&["--cert-file=/c", "--key-file=/k"]).is_ok());
        // Default values may be set explicitly.
        assert!(
            config_for(&[
                "--force-new-cluster=false",
                "--cors=*",
                "--discovery-srv=",
                "--logger=zap"
            ])
            .is_ok()
        );
    }

    /// The flags that kubeadm writes for etcd 3.5.
    #[test]
    fn etcd_3_5_flags_are_accepted() {
        let words = [
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
            "--enable-v2=false",
        ];
        let (config, notes) = config_for(&words).unwrap();
        assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
        assert!(
            notes
                .iter()
                .any(|note| note.contains("--experimental-initial-corrupt-check has no effect"))
        );
        assert!(error_for(&["--experimental-free"]).contains("has no flag --experimental-free"));
    }

    #[test]
    fn variables_set_flags() {
        let set = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let variables = [
            set("ETCD_NAME", "v"),
            set("ETCD_PORT", "tcp://1"),
            set("ETCD_DATA_DIR", ""),
            set("TENURE_X", ""),
        ];
        let mut by_variables = EtcdFlags::default();
        by_variables.add_variables(variables.clone().into_iter()).unwrap();
        assert_eq!((by_variables.get("name"), by_variables.get("data-dir")), (Some("v"), None));
        assert_eq!(
            by_variables.warnings,
            ["the variable ETCD_PORT is unknown in etcd, and ignored"]
        );
        let failure =
            given(&["--name=a"]).unwrap().add_variables(variables.into_iter()).unwrap_err();
        assert_eq!(failure.message, "--name and ETCD_NAME are both set");
    }

    #[test]
    fn a_setting_that_restricts_access_is_never_dropped() {
        let read = |text: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, text).unwrap();
            EtcdFlags::from_file(file.path())
        };
        for (group, key) in [
            ("client-transport-security", "allowed-cn"),
            ("client-transport-security", "Allowed-Hostname"),
            ("peer-transport-security", "allowed-cn"),
            ("client-transport-security", "ca-file"),
            ("client-transport-security", "added-in-a-later-release"),
            ("ClientTLSInfo", "CRLFile"),
        ] {
            let reason = read(&format!("{group}: {{{key}: x}}")).unwrap_err().message;
            assert!(reason.contains(&format!("`{group}.{key}`")), "{reason}");
        }
        for text in [
            "Client-Transport-Security: {Trusted-CA-File: /ca}",
            "client-transport-security: {trusted-ca-file: /ca, ca-file: /ca}\n\
             trusted-ca-file: /other\nproxy: 'off'",
            "peer-transport-security: &tls {trusted-ca-file: /ca, peer-client-cert-auth: true}\n\
             client-transport-security: {<<: *tls}",
        ] {
            assert_eq!(read(text).unwrap().get("trusted-ca-file"), Some("/ca"), "{text}");
        }
        let outdated = || std::iter::once(("ETCD_CA_FILE".to_owned(), "/ca".to_owned()));
        assert!(
            given(&[])
                .unwrap()
                .add_variables(outdated())
                .unwrap_err()
                .message
                .contains("ETCD_CA_FILE")
        );
        assert!(given(&["--trusted-ca-file=/ca"]).unwrap().add_variables(outdated()).is_ok());
        let only_http = ["--auto-tls", "--listen-client-http-urls=https://127.0.0.1:1"];
        assert!(config_for(&only_http).unwrap().0.client_tls.is_some());
    }

    #[test]
    fn a_settings_file_has_groups_for_tls() {
        let directory =
            std::env::temp_dir().join(format!("tenure-etcd-yaml-{}", std::process::id()));
        let text = "# a comment\nname: 'n1'\nheartbeat-interval: 200\n\
            strict-reconfig-check: false\nlog-outputs: [stderr]\n\
            watch-progress-notify-interval: 60000000000\n\
            peer-transport-security:\n  cert-file: /p.crt\n  allowed-cn: []\n\
            client-transport-security:\n  auto-tls: true\nfree: 1\n";
        std::fs::write(&directory, text).unwrap();
        let given = EtcdFlags::from_file(&directory).unwrap();
        std::fs::remove_file(&directory).unwrap();
        for (flag, value) in [
            ("name", "n1"),
            ("heartbeat-interval", "200"),
            ("strict-reconfig-check", "false"),
            ("log-outputs", "stderr"),
            ("peer-cert-file", "/p.crt"),
            ("auto-tls", "true"),
        ] {
            assert_eq!(given.get(flag), Some(value), "{flag}");
        }
        assert_eq!(given.warnings, ["the settings file has `free`, which etcd 3.7 does not know"]);
        assert_eq!(
            parse_duration("x", given.get("watch-progress-notify-interval").unwrap()).unwrap(),
            Duration::from_secs(60)
        );
    }
}
