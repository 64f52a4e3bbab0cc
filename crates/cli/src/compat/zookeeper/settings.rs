//! Turns the keys of `zoo.cfg` into flags of `tenure serve`.
//!
//! Each supported key is removed as it is translated, so the remaining keys are those without an
//! effect. Errors are messages for the operator.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use tenure_replica::{is_loopback, is_unspecified};
use tenure_runtime::advertise::{external_address, resolve, source_for};
use tenure_runtime::config::ZooKeeperLogins;
use tenure_server::Config;

use super::jaas;
use super::properties::{self, Properties};
use crate::compat::{REQUEST_BYTES_MAX, may_restrict_access};

/// ZooKeeper's default `tickTime`.
const TICK_MS: u64 = 3_000;
const MAX_BUFFER: &str = "jute.maxbuffer";
const WORDS_KEY: &str = "4lw.commands.whitelist";

const JAAS_KEY: &str = "java.security.auth.login.config";
/// Security settings that are refused: the key prefixes, the values that are harmless, and the
/// reason. Ignoring these settings would admit clients that ZooKeeper rejects, or the other way
/// round.
const REFUSED: [(&str, &[&str], &str); 12] = [
    (
        "quorum.auth.enableSasl quorum.auth.serverRequireSasl quorum.auth.learnerRequireSasl",
        &["false"],
        "members do not use SASL with each other; remove this key, and pass --cluster-secret-file \
         FILE",
    ),
    (
        "authProvider.",
        &[
            "X509AuthenticationProvider",
            "DigestAuthenticationProvider",
            "IPAuthenticationProvider",
            "SASLAuthenticationProvider",
        ],
        "custom providers are not supported; use client certificates, SASL or digest ACLs",
    ),
    ("ssl.authProvider", &["x509"], "custom providers are not supported"),
    ("DigestAuthenticationProvider.enabled", &["true"], "digest logins cannot be turned off"),
    ("DigestAuthenticationProvider.digestAlg", &["SHA1", "SHA-1"], "digests always use SHA1"),
    (
        "audit.enable",
        &["false"],
        "remove this key, and pass --audit-log FILE after the name of this file",
    ),
    (
        "ssl.crl ssl.ocsp ssl.quorum.crl ssl.quorum.ocsp com.sun.net.ssl.checkRevocation",
        &["false"],
        "revocations are not fetched; pass a list with --client-crl-file or --peer-crl-file",
    ),
    (
        "ssl.clientHostnameVerification ssl.quorum.clientHostnameVerification",
        &["false"],
        "every certificate of the authority is accepted, from any host",
    ),
    (
        "admin.needClientAuth admin.forceHttps",
        &["false"],
        "Tenure's own port replaces the admin server; it is on loopback, with the TLS settings of \
         secureClientPort",
    ),
    (
        "enforceQuota",
        &["false"],
        "the quotas of znodes are not enforced; --memory-hard-limit limits all data",
    ),
    ("peerType", &["participant"], NO_OBSERVERS),
    ("group. weight. oraclePath", &[], "each member has one vote, and a majority decides"),
];
/// The beginnings of the other keys of ZooKeeper 3.9 that concern security. Ignoring them admits no
/// more clients: they relax a check, or configure a feature that is refused or turned off.
const HARMLESS: &str = "skipACL enableEagerACLCheck allowSaslFailedClients letAnySaslUserDoX sasl. \
    kerberos. requireKerberosConfig security.auth_to_local quorum.auth.kerberos. \
    quorum.auth.learner. quorum.auth.server. enforce.auth.schemes \
    IPAuthenticationProvider.usexforwardedfor client.certReload client.secure sslQuorum \
    netty.server.earlyDrop metricsProvider. ssl.keyStore. ssl.trustStore. ssl.protocol \
    ssl.enabledProtocols ssl.ciphersuites ssl.clientAuth ssl.hostnameVerification \
    ssl.handshakeDetectionTimeoutMillis ssl.sslProvider ssl.allowReverseDnsLookup \
    ssl.client.enable";
/// The properties of Java itself that matter.
const JAVA_PROPERTIES: [&str; 3] = [MAX_BUFFER, JAAS_KEY, "com.sun.net.ssl.checkRevocation"];
const NO_OBSERVERS: &str = "observers are not supported, and this member would vote";

#[derive(Debug, Default)]
pub(super) struct ZooCfg {
    /// Flags without their dashes. Switches have an empty value.
    pub(super) flags: Vec<(&'static str, String)>,
    pub(super) plain_clients: bool,
    /// The four-letter words that clients may send; `None` for all.
    pub(super) allowed_words: Option<Vec<String>>,
    pub(super) logins: ZooKeeperLogins,
    /// The authorities of client certificates, if clients may also connect without one.
    pub(super) optional_ca: Option<PathBuf>,
    /// Where ZooKeeper keeps its snapshots and its log.
    pub(super) directories: Vec<PathBuf>,
    /// The `zoo.cfg` keys that have not been translated into flags.
    keys: Properties,
    notes: Vec<String>,
}

/// A line `server.ID=HOST:PORT:PORT[:ROLE][;[HOST:]PORT]`. The second port is for ZooKeeper's
/// elections, and is not used.
struct ServerLine {
    id: u64,
    host: String,
    port: u16,
    /// The address for clients.
    client: Option<String>,
}

impl ZooCfg {
    pub(super) fn read(file: &Path, jvm_flags: &str) -> Result<Self, String> {
        let mut keys = read_properties(file)?;
        if let Some(dynamic) = keys.remove("dynamicConfigFile") {
            let more = read_properties(Path::new(&dynamic));
            keys.extend(more.map_err(|reason| format!("dynamicConfigFile {dynamic}: {reason}"))?);
        }
        let mut flags = Vec::new();
        for script in
            ["environment", "zookeeper-env.sh", "java.env"].map(|name| file.with_file_name(name))
        {
            match tenure_text::read_bytes(&script) {
                Ok(text) => flags.extend(flags_in_script(&tenure_text::decode_lossy(&text))),
                Err(error)
                    if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {}
                Err(error) => return Err(format!("{}: {error}", script.display())),
            }
        }
        Self::of(keys, &format!("{} {jvm_flags}", flags.join(" ")))
    }

    /// Translates the file's keys and the JVM's `-D` flags. Each phase removes the keys that it
    /// understands.
    fn of(keys: Properties, jvm_flags: &str) -> Result<Self, String> {
        let mut settings = Self { keys, ..Self::default() };
        settings.add_system_properties(jvm_flags);
        // An empty value counts as not set, but an empty list of four-letter words is a
        // restriction.
        settings.keys.retain(|key, value| !value.is_empty() || key == WORDS_KEY);
        settings.check_refused()?;
        settings.logins()?;

        let data_dir = PathBuf::from(settings.keys.remove("dataDir").ok_or("dataDir is not set")?);
        if data_dir.join(tenure_replica::IDENTITY_FILE).exists() {
            return Err(format!(
                "{} has the files of a member, which belong in {}: move them away, and restore \
                 into that directory",
                data_dir.display(),
                data_dir.join("tenure").display()
            ));
        }
        // Use a subdirectory, because a member owns every file in its data directory.
        settings.set("data-dir", data_dir.join("tenure").display());

        let client = settings.members(&data_dir)?;
        settings.client_port(client)?;
        settings.limits()?;
        settings.four_letter_words();
        settings.check_ignored()?;

        let log_dir = settings.keys.get("dataLogDir").map(PathBuf::from);
        settings.directories = std::iter::once(data_dir).chain(log_dir).collect();
        Ok(settings)
    }

    /// Returns the warnings to log for a member with these settings.
    pub(super) fn notes(&self, config: &Config) -> Vec<String> {
        let mut notes = self.notes.clone();
        if !self.keys.is_empty() {
            let keys: Vec<&str> = self.keys.keys().map(String::as_str).collect();
            notes.push(format!("these settings of ZooKeeper have no effect: {}", keys.join(", ")));
        }
        let ports = config
            .ports
            .iter()
            .filter(|port| port.protocol == tenure_server::PortProtocol::ZooKeeper);
        for address in ports
            .map(|port| &port.address)
            .filter(|address| self.plain_clients && !is_loopback(address))
        {
            notes.push(format!(
                "clients on other machines can connect to {address} in plain text, as with \
                 ZooKeeper; clientPortAddress=127.0.0.1 keeps them out, and secureClientPort \
                 encrypts"
            ));
        }
        if config.peer_tls.is_none() && config.cluster_secret.is_none() && config.cluster.len() > 1
        {
            notes.extend((!is_loopback(&config.peer_listen)).then(|| {
                "members use plain text unless their directories have a secret: `tenure member \
                 secret > FILE` makes one for --cluster-secret-file"
                    .to_owned()
            }));
        }
        notes
    }

    fn set(&mut self, flag: &'static str, value: impl ToString) {
        self.flags.push((flag, value.to_string()));
    }

    fn number<N: std::str::FromStr>(&mut self, key: &str) -> Result<Option<N>, String> {
        let parse = |value: String| {
            value.parse().map_err(|_| format!("{key}={value}: this number is not valid"))
        };
        self.keys.remove(key).map(parse).transpose()
    }

    fn switch(&mut self, key: &str) -> Result<Option<bool>, String> {
        let parse = |value: String| match &*value.to_lowercase() {
            "true" | "yes" => Ok(true),
            "false" | "no" => Ok(false),
            _ => Err(format!("{key}={value}: this must be true or false")),
        };
        self.keys.remove(key).map(parse).transpose()
    }

    /// Merges the JVM's system properties into the keys. ZooKeeper treats `-Dzookeeper.NAME` like
    /// the key `NAME`, and the file takes precedence.
    fn add_system_properties(&mut self, jvm_flags: &str) {
        let mut properties = Properties::new();
        let words = jvm_flags.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
        for (name, value) in words.filter_map(|word| word.strip_prefix("-D")?.split_once('=')) {
            match name.strip_prefix("zookeeper.") {
                Some(key) => drop(properties.insert(key.to_owned(), value.to_owned())),
                None if JAVA_PROPERTIES.contains(&name) => {
                    self.keys.insert(name.to_owned(), value.to_owned());
                }
                None => {}
            }
        }
        properties.append(&mut self.keys);
        self.keys = properties;
    }

    fn check_refused(&self) -> Result<(), String> {
        for (key, value) in &self.keys {
            for (keys, harmless, reason) in REFUSED {
                let value = value.trim_start_matches("org.apache.zookeeper.server.auth.");
                if starts_with_any(key, keys)
                    && !harmless.iter().any(|harmless| value.eq_ignore_ascii_case(harmless))
                {
                    // Omit the value, which may be a password.
                    return Err(format!("{key} is refused: {reason}"));
                }
            }
        }
        Ok(())
    }

    /// Refuses a key that was not translated, unless it is safe to ignore.
    fn check_ignored(&self) -> Result<(), String> {
        let is_known = |key: &str| {
            // Members always use TLS 1.3 with certificates on both sides.
            starts_with_any(&key.replace("ssl.quorum.", "ssl."), HARMLESS)
                || REFUSED.iter().any(|(keys, ..)| starts_with_any(key, keys))
        };
        let unsafe_key = self.keys.keys().find(|key| may_restrict_access(key) && !is_known(key));
        unsafe_key.map_or(Ok(()), |key| {
            Err(format!("{key} is refused: it may restrict access, and would not be enforced"))
        })
    }

    /// Reads the SASL passwords, the super users, and the schemes that clients must log in with.
    fn logins(&mut self) -> Result<(), String> {
        // `check_refused` has left only the providers that are always on.
        self.keys.retain(|key, _| !key.starts_with("authProvider."));
        if let Some(file) = self.keys.remove(JAAS_KEY) {
            self.read_jaas_file(&file)?;
        }

        for (prefix, scheme) in [
            ("DigestAuthenticationProvider.superDigest", "digest"),
            ("X509AuthenticationProvider.superUser", "x509"),
            ("superUser", "sasl"),
        ] {
            let named = self.keys.extract_if(.., |key, _| key.starts_with(prefix));
            self.logins.super_users.extend(named.map(|(_, id)| (scheme.into(), id.into())));
        }

        // A demand for SASL is refused if there are no passwords to check.
        let without_sasl =
            |key: &str| Err(format!("{key} is refused: SASL needs a JAAS file in -D{JAAS_KEY}"));
        if self.keys.remove("requireClientAuthScheme").is_some() {
            if self.logins.passwords.is_none() {
                return without_sasl("requireClientAuthScheme");
            }
            self.notes.push(
                "requireClientAuthScheme keeps no client out, as in ZooKeeper: \
                 sessionRequireClientSASLAuth=true does"
                    .to_owned(),
            );
        }
        if self.switch("enforce.auth.enabled")? == Some(true) {
            let schemes = self
                .keys
                .remove("enforce.auth.schemes")
                .ok_or("enforce.auth.enabled needs enforce.auth.schemes")?;
            self.logins.required_schemes =
                schemes.split(',').map(|scheme| scheme.trim().to_owned()).collect();
        }
        if self.switch("sessionRequireClientSASLAuth")? == Some(true) {
            if self.logins.passwords.is_none() {
                return without_sasl("sessionRequireClientSASLAuth");
            }
            self.logins.required_schemes = vec!["sasl".to_owned()];
        }
        Ok(())
    }

    fn read_jaas_file(&mut self, file: &str) -> Result<(), String> {
        let wrong = |reason: String| format!("{JAAS_KEY}={file}: {reason}");
        let section = self.keys.remove("sasl.serverconfig").unwrap_or("Server".to_owned());
        let path = file.trim_start_matches('=').trim_start_matches("file:");
        let text = tenure_text::read(Path::new(path)).map_err(|error| wrong(error.to_string()))?;
        self.logins.passwords = jaas::passwords(&text, &section).map_err(wrong)?;

        let Some(passwords) = &mut self.logins.passwords else {
            self.notes.push(format!("SASL is off, because {file} has no section `{section}`"));
            return Ok(());
        };
        let replacement = self.keys.remove("SASLAuthenticationProvider.superPassword");
        if let Some(replacement) = replacement
            && let Some(password) = passwords.get_mut("super")
        {
            *password = replacement;
        }
        Ok(())
    }

    fn four_letter_words(&mut self) {
        let Some(list) = self.keys.remove(WORDS_KEY) else { return };
        // ZooKeeper always allows `srvr`, which its start script needs.
        let words: Vec<_> =
            list.split(',').chain(["srvr"]).map(|word| word.trim().to_owned()).collect();
        self.allowed_words = Some(words).filter(|words| !words.iter().any(|word| word == "*"));
    }

    /// Sets the member list and Tenure's own client port. Returns the ZooKeeper client address, if
    /// this member's `server.ID` line has one.
    fn members(&mut self, data_dir: &Path) -> Result<Option<String>, String> {
        let lines = self.keys.extract_if(.., |key, _| key.starts_with("server."));
        let parse = |(key, value): (String, String)| {
            ServerLine::parse(&key, &value).map_err(|reason| format!("{key}={value}: {reason}"))
        };
        let members: Vec<ServerLine> = lines.map(parse).collect::<Result<_, _>>()?;
        // With several servers, the file `myid` says which line describes this one.
        let own = match &members[..] {
            [] | [_] => members.first(),
            _ => Some(find_own(&members, &data_dir.join("myid"))?),
        };

        // Tenure's client port takes the place of ZooKeeper's admin server. Members on one machine
        // cannot all use the default port, so they take any free one.
        let shares_machine = own.is_some_and(|own| own.shares_machine(&members));
        let is_admin_enabled = self.switch("admin.enableServer")?.unwrap_or(true);
        match self.number::<u16>("admin.serverPort")? {
            Some(port) if is_admin_enabled => self.set("listen", format!("127.0.0.1:{port}")),
            None if is_admin_enabled && !shares_machine => {}
            _ => self.set("listen", "127.0.0.1:0"),
        }

        let Some(own) = own else { return Ok(None) };
        self.set("name", format!("n{}", own.id));
        if members.len() > 1 {
            self.set("cluster", own.cluster_flag(&members)?);
        }

        match self.switch("quorumListenOnAllIPs")? {
            Some(true) => self.set("peer-listen", format!("0.0.0.0:{}", own.port)),
            _ => self.set("peer-listen", own.address()),
        }
        if self.switch("sslQuorum")? == Some(true) {
            let keys = self.pem_file("ssl.quorum.keyStore")?;
            let trusted = self.pem_file("ssl.quorum.trustStore")?;
            self.flags.extend([
                ("peer-cert", keys.clone()),
                ("peer-key", keys),
                ("peer-ca", trusted),
            ]);
        }
        Ok(own.client.clone())
    }

    /// Sets the port for ZooKeeper clients, and its TLS. `of_member` is the client address in this
    /// member's `server.ID` line.
    fn client_port(&mut self, of_member: Option<String>) -> Result<(), String> {
        // Both `clientPort` and that line can give the plain-text address. Their ports must agree.
        let plain = match (self.address("clientPort")?, of_member) {
            (Some(own), Some(other)) if own.rsplit(':').next() != other.rsplit(':').next() => {
                return Err(format!(
                    "clientPort is {own}, but the line of this server has {other}"
                ));
            }
            // Prefer a specific address to the wildcard 0.0.0.0.
            (Some(own), Some(other)) => Some(if own.starts_with("0.0.0.0:") { other } else { own }),
            (own, other) => own.or(other),
        };

        self.plain_clients = plain.is_some();
        let address = match (plain, self.address("secureClientPort")?) {
            (Some(address), None) | (None, Some(address)) => address,
            (None, None) => return Err("clientPort is not set".to_owned()),
            (Some(_), Some(_)) => {
                return Err("a member has only one port for these clients: keep secureClientPort \
                    for TLS alone, or clientPort with client.portUnification=true for both"
                    .to_owned());
            }
        };
        self.set("zookeeper", address);
        if self.plain_clients && self.switch("client.portUnification")? != Some(true) {
            return Ok(());
        }

        // The port accepts TLS, so it needs a certificate, and perhaps an authority for its
        // clients.
        let keys = self.pem_file("ssl.keyStore")?;
        self.flags.extend([("cert-file", keys.clone()), ("key-file", keys)]);
        self.versions_and_cipher_suites()?;
        match &*self.keys.remove("ssl.clientAuth").unwrap_or_default().to_lowercase() {
            "none" => {}
            // A client that may use plain text needs no certificate.
            mode if mode == "want" || self.plain_clients => {
                if self.keys.contains_key("ssl.trustStore.location") {
                    self.optional_ca = Some(self.pem_file("ssl.trustStore")?.into());
                }
            }
            _ => {
                let trusted = self.pem_file("ssl.trustStore")?;
                self.set("trusted-ca-file", trusted);
            }
        }
        Ok(())
    }

    /// Restricts TLS 1.2 as the keys do. TLS 1.3 is always allowed.
    fn versions_and_cipher_suites(&mut self) -> Result<(), String> {
        let versions =
            self.keys.remove("ssl.enabledProtocols").or(self.keys.remove("ssl.protocol"));
        let mut needs_1_3 =
            versions.is_some_and(|all| all.contains("TLSv1.3") && !all.contains("TLSv1.2"));
        if let Some(list) = self.keys.remove("ssl.ciphersuites") {
            let is_supported = |suite: &&str| {
                suite.starts_with("TLS_ECDHE_")
                    && (suite.contains("_GCM_") || suite.contains("_CHACHA20_"))
            };
            let suites: Vec<_> = list.split(',').map(str::trim).filter(is_supported).collect();
            if !suites.is_empty() {
                self.set("cipher-suites", suites.join(","));
            } else if list.contains("TLS_AES_") || list.contains("TLS_CHACHA20_") {
                needs_1_3 = true;
            } else {
                return Err(
                    "ssl.ciphersuites has no supported suite: add one with ECDHE and GCM or \
                     ChaCha20"
                        .to_owned(),
                );
            }
        }
        if needs_1_3 {
            self.set("tls-min-version", "TLS1.3");
        }
        Ok(())
    }

    /// Builds an address from the port in the setting `key` and the host in the setting
    /// `{key}Address`.
    fn address(&mut self, key: &str) -> Result<Option<String>, String> {
        let host = self.keys.remove(&format!("{key}Address"));
        Ok(match (self.number::<u16>(key)?, host) {
            (None, None) => None,
            (None, Some(_)) => return Err(format!("{key}Address is set, but {key} is not")),
            (Some(port), None) => Some(format!("0.0.0.0:{port}")),
            (Some(port), Some(host)) if host.contains(':') && !host.starts_with('[') => {
                Some(format!("[{host}]:{port}"))
            }
            (Some(port), Some(host)) => Some(format!("{host}:{port}")),
        })
    }

    /// The file of a key store or a trust store.
    fn pem_file(&mut self, store: &str) -> Result<String, String> {
        let key = format!("{store}.location");
        let file = self
            .keys
            .remove(&key)
            .ok_or_else(|| format!("TLS is turned on, but {key} is not set"))?;
        let kind = self.keys.remove(&format!("{store}.type"));
        if !kind
            .as_deref()
            .or(file.rsplit('.').next())
            .is_some_and(|kind| kind.eq_ignore_ascii_case("pem"))
        {
            return Err(format!(
                "{key}={file}: only PEM is supported. `openssl pkcs12 -nodes -in STORE.p12 -out \
                 STORE.pem` converts PKCS12, and `keytool -importkeystore` makes PKCS12 from JKS"
            ));
        }
        Ok(file)
    }

    /// Translates the limits on sessions, connections and requests, and `forceSync`.
    fn limits(&mut self) -> Result<(), String> {
        // A session timeout that is missing or -1 defaults to a number of ticks.
        let tick = self
            .number::<std::num::NonZeroU32>("tickTime")?
            .map_or(TICK_MS, |tick| tick.get().into());
        let mut timeout = |key: &str, ticks: u64| match self.number::<i32>(key)? {
            None | Some(-1) => Ok(ticks * tick),
            Some(ms) if ms > 0 => Ok(ms as u64),
            Some(ms) => Err(format!("{key}={ms}: this must be greater than zero")),
        };
        let min = timeout("minSessionTimeout", 2)?;
        let max = timeout("maxSessionTimeout", 20)?;
        if min > max {
            return Err(format!(
                "minSessionTimeout ({min} ms) is above maxSessionTimeout ({max} ms)"
            ));
        }
        self.set("zookeeper-min-session-timeout", format!("{min}ms"));
        self.set("zookeeper-max-session-timeout", format!("{max}ms"));

        if let Some(max @ 1..) = self.number::<u32>("maxClientCnxns")? {
            self.set("zookeeper-max-client-connections", max);
        }
        if self.switch("forceSync")? == Some(false) {
            self.set("unsafe-no-fsync", "");
        }

        if let Some(text) = self.keys.remove(MAX_BUFFER) {
            let bytes = text
                .strip_prefix("0x")
                .map_or_else(|| text.parse(), |hex| u64::from_str_radix(hex, 16));
            let bytes = bytes.ok().filter(|bytes| *bytes > 0);
            let bytes = bytes
                .ok_or_else(|| format!("{MAX_BUFFER}={text}: this must be a number of bytes"))?;
            if bytes > REQUEST_BYTES_MAX {
                self.notes.push(format!("{MAX_BUFFER}={text} is lowered to {REQUEST_BYTES_MAX}"));
            }
            self.set("max-request-bytes", bytes.min(REQUEST_BYTES_MAX));
        }
        Ok(())
    }
}

impl ServerLine {
    /// Parses `server.ID=HOST:PORT:ELECTION-PORT[:participant][;CLIENT-ADDRESS]`.
    fn parse(key: &str, value: &str) -> Result<Self, &'static str> {
        const FORM: &str = "write server.ID=HOST:PORT:PORT, and optionally ;CLIENT-PORT";
        let id = key.trim_start_matches("server.").parse().map_err(|_| FORM)?;
        let (peer, client) = value
            .split_once(';')
            .map_or((value, None), |(peer, client)| (peer, Some(client.trim())));
        let peer = peer.trim().to_lowercase();
        if peer.ends_with(":observer") {
            return Err(NO_OBSERVERS);
        }
        if peer.contains('|') {
            return Err("a member can have only one address");
        }

        let (rest, election_port) =
            peer.trim_end_matches(":participant").rsplit_once(':').ok_or(FORM)?;
        let (host, port) =
            rest.rsplit_once(':').filter(|(host, _)| !host.is_empty()).ok_or(FORM)?;
        // The election port is not used, but must be valid.
        election_port.parse::<u16>().map_err(|_| FORM)?;
        let port = port.parse().map_err(|_| FORM)?;
        let client = client.map(|client| {
            if client.contains(':') { client.to_owned() } else { format!("0.0.0.0:{client}") }
        });
        Ok(Self { id, host: host.to_owned(), port, client })
    }

    /// Whether another of the `members` runs on this server's machine.
    fn shares_machine(&self, members: &[Self]) -> bool {
        let is_local = || is_loopback(&self.address()) || is_unspecified(&self.address());
        let mut others = members.iter().filter(|member| member.id != self.id);
        others.any(|other| other.host == self.host || (is_local() && is_loopback(&other.address())))
    }

    /// The value of `--cluster` for this server, which is one of the `members`.
    fn cluster_flag(&self, members: &[Self]) -> Result<String, String> {
        let others = || members.iter().filter(|member| member.id != self.id);
        if let Some(other) = others().find(|other| is_unspecified(&other.address())) {
            return Err(format!(
                "server.{}: only the line of this server may have {}",
                other.id, other.host
            ));
        }

        // In containers, each server has 0.0.0.0 in its own line. Use the address from which it
        // reaches the others.
        let towards_others = || {
            let ip = others()
                .filter_map(|other| resolve(&other.address()).ok())
                .find_map(|other| source_for(other.ip()).ok())
                .unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            external_address(SocketAddr::new(ip, self.port)).to_string()
        };
        let entry = |member: &Self| {
            let address =
                if is_unspecified(&member.address()) { towards_others() } else { member.address() };
            format!("n{}={address}", member.id)
        };
        Ok(members.iter().map(entry).collect::<Vec<_>>().join(","))
    }

    fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

fn find_own<'m>(members: &'m [ServerLine], myid: &Path) -> Result<&'m ServerLine, String> {
    let file = myid.display();
    let text = tenure_text::read(myid);
    let text =
        text.map_err(|error| format!("{file} must contain the ID of this server: {error}"))?;
    let id = text.lines().next().unwrap_or_default().trim();
    let own = members.iter().find(|member| id.parse() == Ok(member.id));
    own.ok_or_else(|| format!("{file} contains `{id}`, but server.{id} is not set"))
}

/// Whether a key has one of these beginnings, which spaces separate. Files often have the prefix of
/// the system property too.
fn starts_with_any(key: &str, beginnings: &str) -> bool {
    beginnings.split(' ').any(|start| key.trim_start_matches("zookeeper.").starts_with(start))
}

/// The `-D` flags for the server in a shell script, without running it.
fn flags_in_script(text: &str) -> Vec<String> {
    let mut flags = Vec::new();
    let mut is_for_clients = false;
    let text = text.replace(['"', '\'', '\\'], "").replace([';', '}', ')'], " ");
    for word in text
        .lines()
        .flat_map(|line| line.split_whitespace().take_while(|word| !word.starts_with('#')))
    {
        // A value can span several lines, so it lasts until the next assignment.
        if word.starts_with(char::is_alphabetic) && word.contains('=') {
            is_for_clients = word.starts_with("CLIENT_JVMFLAGS");
        }
        let flag = word.find("-D").filter(|_| !is_for_clients).map(|start| &word[start..]);
        // The value of a variable is unknown, so assume that it turns a restriction on.
        flags.extend(
            flag.filter(|flag| !flag.contains('$') || may_restrict_access(flag)).map(str::to_owned),
        );
    }
    flags
}

fn read_properties(file: &Path) -> Result<Properties, String> {
    // Comments in old files may not be UTF-8.
    let bytes = tenure_text::read_bytes(file).map_err(|error| error.to_string())?;
    properties::parse(&tenure_text::decode_lossy(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a configuration as server 2. In `lines`, spaces separate the lines.
    fn settings(lines: &str, jvm_flags: &str) -> Result<ZooCfg, String> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("myid"), "2\n").unwrap();
        let text = format!("dataDir={}\n{}", directory.path().display(), lines.replace(' ', "\n"));
        ZooCfg::of(properties::parse(&text).unwrap(), jvm_flags)
    }

    /// In the expected flags, `-FLAG` means that the flag must not be set.
    #[test]
    fn keys_become_flags() {
        for (lines, expected) in [
            (
                "tickTime=2000 clientPort=2181 maxClientCnxns=0",
                "zookeeper=0.0.0.0:2181 zookeeper-min-session-timeout=4000ms \
                 zookeeper-max-session-timeout=40000ms -listen -cluster \
                 -zookeeper-max-client-connections -unsafe-no-fsync",
            ),
            (
                "clientPort=1 clientPortAddress=::1 maxSessionTimeout=180000 minSessionTimeout=-1 \
                 maxClientCnxns=60 forceSync=no admin.serverPort=8080 jute.maxbuffer=0x400000",
                "zookeeper=[::1]:1 zookeeper-min-session-timeout=6000ms \
                 zookeeper-max-session-timeout=180000ms zookeeper-max-client-connections=60 \
                 unsafe-no-fsync= listen=127.0.0.1:8080 max-request-bytes=4194304",
            ),
            (
                "server.1=a:2888:3888;2181 server.2=b:2888:3888:participant;b:2182 \
                 server.3=[fd00::3]:2888:3888",
                "name=n2 cluster=n1=a:2888,n2=b:2888,n3=[fd00::3]:2888 peer-listen=b:2888 \
                 zookeeper=b:2182 -listen",
            ),
            ("clientPort=1 server.1=localhost:2:3 server.2=127.0.0.1:4:5", "listen=127.0.0.1:0"),
            (
                "server.1=localhost:2888:3888;2181",
                "name=n1 zookeeper=0.0.0.0:2181 -cluster -listen",
            ),
            (
                "clientPort=1 server.1=a:2:3 server.2=b:2:3 quorumListenOnAllIPs=true \
                 sslQuorum=true ssl.quorum.keyStore.location=k.pem \
                 ssl.quorum.trustStore.location=t ssl.quorum.trustStore.type=PEM",
                "peer-listen=0.0.0.0:2 peer-cert=k.pem peer-key=k.pem peer-ca=t",
            ),
            (
                "secureClientPort=2281 ssl.keyStore.location=k.pem ssl.trustStore.location=t.pem",
                "zookeeper=0.0.0.0:2281 cert-file=k.pem key-file=k.pem trusted-ca-file=t.pem",
            ),
            (
                "clientPort=1 client.portUnification=true ssl.keyStore.location=k.pem",
                "cert-file=k.pem -trusted-ca-file",
            ),
            (
                "secureClientPort=1 ssl.keyStore.location=k.pem ssl.clientAuth=none \
                 ssl.protocol=TLSv1.2 \
                 ssl.ciphersuites=TLS_RSA_WITH_AES_128_CBC_SHA,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
                "cipher-suites=TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384 -tls-min-version",
            ),
            (
                "secureClientPort=1 ssl.keyStore.location=k.pem ssl.clientAuth=none \
                 ssl.ciphersuites=TLS_AES_256_GCM_SHA384",
                "tls-min-version=TLS1.3",
            ),
            (
                "clientPort=1 skipACL=yes sslQuorum=false ssl.quorum.hostnameVerification=false",
                "-peer-cert",
            ),
            ("clientPort=1 sessionRequireClientSASLAuth=false peerType=participant", "-cert-file"),
        ] {
            let flags = settings(lines, "").unwrap().flags;
            let value = |name: &str| {
                flags.iter().find(|(flag, _)| *flag == name).map(|(_, value)| value.as_str())
            };
            for word in expected.split(' ') {
                match word.split_once('=') {
                    Some((flag, expected)) => {
                        assert_eq!(value(flag), Some(expected), "{flag} of {lines}")
                    }
                    None => assert_eq!(value(&word[1..]), None, "{word} of {lines}"),
                }
            }
        }
    }

    #[test]
    fn unsupported_and_invalid_keys_are_refused_with_the_reason() {
        for (line, expected) in [
            ("requireClientAuthScheme=sasl", "SASL needs a JAAS file"),
            ("quorum.auth.enableSasl=true", "members do not use SASL"),
            (
                "zookeeper.sessionRequireClientSASLAuth=true",
                "sessionRequireClientSASLAuth is refused",
            ),
            ("authProvider.1=com.example.X509AuthenticationProvider", "authProvider.1 is refused"),
            ("ssl.clientHostnameVerification=true", "ssl.clientHostnameVerification is refused"),
            (
                "ssl.quorum.context.supplier.class=a.B",
                "ssl.quorum.context.supplier.class is refused",
            ),
            ("admin.needClientAuth=true", "admin.needClientAuth is refused"),
            ("enforceQuota=true", "enforceQuota is refused"),
            ("ensembleAuthName=a", "ensembleAuthName is refused"),
            ("server.1=a:2:3 server.2=b:2:3:observer", "observers are not supported"),
            ("server.1=a:2:3 server.3=b:2:3", "contains `2`, but server.2 is not set"),
            ("server.1=a:2", "write server.ID=HOST:PORT:PORT"),
            ("server.1=a:2:3;2182", "but the line of this server has 0.0.0.0:2182"),
            ("secureClientPort=2281", "only one port"),
            ("clientPort= secureClientPort=1 ssl.keyStore.location=k.jks", "only PEM is supported"),
            (
                "clientPort= secureClientPort=1 ssl.keyStore.location=k.pem",
                "ssl.trustStore.location is not set",
            ),
            ("clientPort=", "clientPort is not set"),
            ("clientPort=65536", "this number is not valid"),
            ("tickTime=0", "this number is not valid"),
            ("minSessionTimeout=70000", "is above maxSessionTimeout (60000 ms)"),
            ("jute.maxbuffer=4M", "a number of bytes"),
        ] {
            let reason = settings(&format!("clientPort=2181 {line}"), "").unwrap_err();
            assert!(reason.contains(expected), "{line}: {reason}");
        }
    }

    #[test]
    fn flags_are_found_in_shell_syntax() {
        let script = r#"A="${A:--Da=1}"; CLIENT_AUTH='-Db=*'; B=(-Dc=$SIZE -Dsasl=$ON) # -Dd=1"#;
        assert_eq!(flags_in_script(script), ["-Da=1", "-Db=*", "-Dsasl=$ON"]);
        assert!(
            settings("clientPort=1 #comment\rrequireClientAuthScheme=sasl", "")
                .unwrap_err()
                .contains("SASL")
        );
    }

    #[test]
    fn jvm_flags_apply_as_in_zookeeper() {
        let jvm_flags = "-Xmx1g -Djute.maxbuffer=50000000 -Dzookeeper.forceSync=no \
            -Dzookeeper.admin.serverPort=1 -Dzookeeper.snapCount=5 \
            -Dzookeeper.DigestAuthenticationProvider.superDigest=super:x";
        let found =
            settings("clientPort=1 admin.serverPort=2 jute.maxbuffer=7 initLimit=5", jvm_flags)
                .unwrap();
        for (flag, value) in
            [("max-request-bytes", "33554432"), ("unsafe-no-fsync", ""), ("listen", "127.0.0.1:2")]
        {
            assert!(found.flags.contains(&(flag, value.to_owned())), "{flag}: {found:?}");
        }
        let notes = found.notes(&Config::default()).join("\n");
        for note in ["is lowered to", "no effect: initLimit, snapCount"] {
            assert!(notes.contains(note), "{notes}");
        }
        let reason =
            settings("clientPort=1", "-Djava.security.auth.login.config=jaas.conf").unwrap_err();
        assert!(reason.contains("jaas.conf: No such file"), "{reason}");
    }
}
