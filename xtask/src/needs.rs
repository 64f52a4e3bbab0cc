//! What suites need from the system, and how to get it.
//!
//! Only system packages are installed as root, and at a terminal the user is asked first. If
//! something is still missing afterwards, only the suites that need it are skipped.

use crate::run::{Result, is_ci, once, search_path};
use std::io::IsTerminal as _;
use std::process::{Command, Stdio};

/// A test suite's prerequisite: a program or a privilege.
#[derive(PartialEq)]
pub(crate) struct Need {
    /// The name, as used in `#[ignore = "needs PostgreSQL, curl"]`.
    pub(crate) name: &'static str,
    /// The oldest version that works, if that matters.
    version: Option<&'static str>,
    /// A shell command that succeeds if the prerequisite is met.
    probe: &'static str,
    /// The Debian packages that provide it, if any do.
    packages: &'static str,
}

const fn need(name: &'static str, probe: &'static str, packages: &'static str) -> Need {
    Need { name, version: None, probe, packages }
}

pub(crate) const ARM64_COMPILER: Need = need(
    "GCC for arm64",
    "command -v aarch64-linux-gnu-gcc",
    "gcc-aarch64-linux-gnu libc6-dev-arm64-cross",
);
pub(crate) const CHROMIUM: Need = need(
    "Chromium",
    "command -v chromium-headless-shell || command -v chromium",
    "chromium-headless-shell",
);
pub(crate) const CLICKHOUSE: Need =
    need("ClickHouse", "command -v clickhouse-server", "clickhouse-server");
pub(crate) const CURL: Need = need("curl", "command -v curl", "curl");
pub(crate) const CXX: Need = need("a C++ compiler", "command -v c++", "g++");
pub(crate) const DIG: Need = need("dig", "command -v dig", "bind9-dnsutils");
pub(crate) const FAKETIME: Need =
    need("libfaketime", "ls /usr/lib/*/faketime/libfaketime.so.1", "libfaketime");
pub(crate) const GIT: Need = need("git", "command -v git", "git");
pub(crate) const SQLITE: Need = need("sqlite3", "command -v sqlite3", "sqlite3");
/// Go 1.21 or later, which downloads a newer toolchain by itself if a module requires one.
pub(crate) const GO: Need = need("Go", "go env GOTOOLCHAIN | grep .", "golang-go").at_least("1.21");
pub(crate) const HAPROXY: Need = need("HAProxy", "command -v haproxy", "haproxy");
pub(crate) const IP: Need = need("ip", "command -v ip", "iproute2");
pub(crate) const JAVA: Need =
    need("Java and Maven", "command -v javac && command -v mvn", "default-jdk-headless maven");
pub(crate) const MARIADB: Need =
    need("MariaDB", "command -v mariadbd && command -v mariadb", "mariadb-server");
pub(crate) const MICROMAMBA: Need = need("micromamba", "command -v micromamba", "");
pub(crate) const NGINX: Need = need("nginx", "command -v nginx", "nginx-light");
pub(crate) const NODE: Need =
    need("Node", "command -v npm && node --version | grep -E '^v(2[6-9]|[3-9][0-9])'", "")
        .at_least("26");
pub(crate) const OPENSSL: Need = need("openssl", "command -v openssl", "openssl");
pub(crate) const PGBOUNCER: Need =
    need("PgBouncer", "command -v pgbouncer || ls /usr/sbin/pgbouncer", "pgbouncer");
pub(crate) const POSTGRESQL: Need =
    need("PostgreSQL", "command -v psql && ls /usr/lib/postgresql/*/bin/initdb", "postgresql");
/// Older releases of Debian have promtool in the package of Prometheus.
pub(crate) const PROMTOOL: Need = need("promtool", "command -v promtool", "promtool prometheus");
pub(crate) const PROTOC: Need = need(
    "protoc",
    "command -v protoc && ls /usr/include/google/protobuf/descriptor.proto",
    "protobuf-compiler libprotobuf-dev",
);
pub(crate) const PYTHON: Need =
    need("Python", "python3 -c 'import ensurepip, sys; assert sys.version_info >= (3, 15)'", "")
        .at_least("3.15");
pub(crate) const QEMU: Need = need("QEMU", "command -v qemu-aarch64", "qemu-user");
pub(crate) const REDIS: Need = need("Redis", "command -v redis-server", "redis-server");
pub(crate) const ROOT: Need = need("root", "[ $(id -u) = 0 ]", "");
pub(crate) const SEAWEEDFS: Need = need("SeaweedFS", "command -v weed", "");
pub(crate) const SHELLCHECK: Need = need("ShellCheck", "command -v shellcheck", "shellcheck");
pub(crate) const SYSTEMD: Need = need("systemd", "command -v systemd-analyze", "systemd");
pub(crate) const USER_NAMESPACES: Need =
    need("user namespaces", "command -v nsenter && unshare -Urmnpf ip link set lo up", "");
pub(crate) const XZ: Need = need("xz", "command -v xz", "xz-utils");

/// The prerequisites that a Rust test may name in its `#[ignore]` reason.
pub(crate) const OF_RUST_TESTS: &[Need] = &[
    CURL,
    FAKETIME,
    GO,
    IP,
    POSTGRESQL,
    PYTHON,
    // This prerequisite is always met. It only keeps slow tests out of plain `cargo test`.
    need("time", "true", ""),
    need("flock", "command -v flock", "util-linux"),
    need("jq", "command -v jq", "jq"),
    MARIADB,
    OPENSSL,
    need("PgBouncer", "command -v pgbouncer", "pgbouncer"),
    need("ps", "ls /bin/ps", "procps"),
    need("script", "command -v script", "bsdutils"),
    SQLITE,
    USER_NAMESPACES,
];

impl Need {
    const fn at_least(self, version: &'static str) -> Self {
        Self { version: Some(version), ..self }
    }

    fn description(&self) -> String {
        self.version
            .map_or(self.name.to_owned(), |version| format!("{} {version} or newer", self.name))
    }

    /// Whether the prerequisite is met. The result is cached, so do not call this before
    /// [`install`].
    pub(crate) fn is_met(&self) -> bool {
        once(self.probe, || self.probe().then_some(()).ok_or_else(String::new)).is_ok()
    }

    fn probe(&self) -> bool {
        succeeds(self.probe)
    }
}

/// The names of the unmet prerequisites, or `None` if all are met.
pub(crate) fn unmet<'a>(needs: impl IntoIterator<Item = &'a Need>) -> Option<String> {
    let names: Vec<String> =
        needs.into_iter().filter(|need| !need.is_met()).map(Need::description).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Parses the prerequisites from a test's `#[ignore]` reason. Any other reason is an error, because
/// such a test would never run.
pub(crate) fn parse(reason: &str) -> Result<Vec<&'static Need>> {
    let find = |name| OF_RUST_TESTS.iter().find(|need| need.name == name);
    reason
        .strip_prefix("needs ")
        .and_then(|names| names.split(", ").map(find).collect())
        .ok_or_else(|| {
            let known: Vec<&str> = OF_RUST_TESTS.iter().map(|need| need.name).collect();
            format!(
                "its reason must be \"needs A, B\", with names from this list: {}",
                known.join(", ")
            )
        })
}

/// A shell script that installs the packages in its arguments. A package that this system does not
/// offer must not block the rest.
const INSTALL: &str = r#"apt-get update -qq
    offered=$(for package; do apt-get install -qq --simulate "$package" > /dev/null && echo "$package"; done)
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $offered"#;

/// Lists the system packages that are missing, and installs them if that is allowed.
pub(crate) fn install(needs: &[&Need]) {
    let mut missing: Vec<&Need> = Vec::new();
    for need in needs {
        if !need.packages.is_empty() && !missing.contains(need) && !need.probe() {
            missing.push(need);
        }
    }
    if missing.is_empty() {
        return;
    }

    // Print the list to standard error, next to the prompt, even if standard output is redirected.
    eprintln!("These programs are missing. The Debian packages on the right provide them:");
    for need in &missing {
        eprintln!("  {:<18} {}", need.description(), need.packages);
    }

    // A person at a terminal is asked first. Without one, only root installs anything.
    let is_root = ROOT.is_met();
    let refusal = if !succeeds("command -v apt-get") {
        Some("this system has no apt")
    } else if !is_root && !succeeds("command -v sudo") {
        Some("that takes root or sudo")
    } else if std::io::stdin().is_terminal() && !is_ci() {
        (!confirm(is_root)).then_some("you declined")
    } else {
        (!is_root).then_some("that takes root, or a terminal at which to ask")
    };
    if let Some(reason) = refusal {
        return eprintln!(
            "Installing no system packages: {reason}. Suites that need them are skipped."
        );
    }

    let words = ["sudo", "sh", "-c", INSTALL, "sh"];
    let words = if is_root { &words[1..] } else { &words[..] };
    let packages = missing.iter().flat_map(|need| need.packages.split(' '));
    // Ignore the exit code and probe again, because a package may install successfully and still be
    // too old.
    let _ = Command::new(words[0]).args(&words[1..]).args(packages).status();
    if let Some(unmet) = unmet(missing) {
        eprintln!(
            "Still missing, so install these in another way: {unmet}. Suites that need them are \
             skipped."
        );
    }
}

fn confirm(is_root: bool) -> bool {
    eprintln!(
        "Debian starts a service for each server that it installs. The tests do not use those \
         services."
    );
    eprint!(
        "Install the missing packages with {}apt-get? [y/N] ",
        if is_root { "" } else { "sudo " }
    );
    let mut input = String::new();
    if std::io::stdin().read_line(&mut input).is_err() || input.is_empty() {
        eprintln!();
    }
    ["y", "yes"].contains(&input.trim().to_lowercase().as_str())
}

fn succeeds(script: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).env("PATH", search_path()).stdin(Stdio::null());
    shell.output().is_ok_and(|output| output.status.success())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const IMPOSSIBLE: Need = need("a unicorn", "false", "");

    #[test]
    fn a_reason_names_known_needs_or_is_an_error() {
        assert!(
            parse("needs Go, user namespaces")
                .is_ok_and(|needs| needs.len() == 2 && *needs[0] == GO)
        );
        for reason in ["", "slow", "needs Oracle", "needs curl and jq"] {
            assert!(parse(reason).is_err(), "{reason}");
        }
    }
}
