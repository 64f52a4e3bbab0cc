//! Decides which web pages may call this member from a browser.
//!
//! A browser lets every page send requests to all addresses that its machine can reach, even to a
//! member that only listens on loopback. These checks prevent that:
//!
//! - Cross-site requests are rejected, based on their `Origin` and `Sec-Fetch-Site` headers.
//!   Following a link to the member is allowed.
//! - `Host` must be an IP address or a name that no attacker can own. This stops DNS rebinding,
//!   where an attacker points their own name at this member. A name is allowed if it is known from
//!   the member's flags or its host, is listed in `--allowed-hosts`, or always means this machine.
//! - Names without a dot, and those in reserved top-level domains, are allowed too, unless the
//!   listener is on loopback. Anyone in the local network can claim such a name, and a member on
//!   loopback usually has no other protection.
//!
//! gRPC requests are not checked: browsers only send HTTP/2 over TLS, and gRPC clients may put any
//! name into `:authority`.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request};
use tenure_runtime::advertise::{host_of, machine_name};
use tenure_runtime::call::has_proxy_header;

/// Reserved top-level domains (RFC 6761, 6762, 8375; ICANN for `internal`), and `svc`, which
/// Kubernetes uses for its services. `cluster.local` is covered by `local`.
const RESERVED_DOMAINS: [&str; 5] = ["local", "internal", "home.arpa", "test", "svc"];
/// How a container of Docker Desktop reaches the loopback of its host.
const DOCKER_HOST: &str = "host.docker.internal";

static FETCH_SITE: http::HeaderName = http::HeaderName::from_static("sec-fetch-site");

/// The host names under which a browser may call this member, besides IP addresses and reserved
/// names.
#[derive(Debug, Default)]
pub struct OriginCheck {
    /// The allowed names. A leading dot allows the domain and all its subdomains.
    names: Vec<String>,
    /// Set by `*`: the operator allows any name.
    any: bool,
}

impl OriginCheck {
    pub fn new(names: &[String]) -> Self {
        Self { names: names.to_vec(), any: names.iter().any(|name| name == "*") }
    }

    /// Checks whether a page may send this request.
    ///
    /// # Errors
    /// The reason for the rejection, to be sent in the response.
    pub fn check<B>(&self, request: &Request<B>, is_loopback_listener: bool) -> Result<(), String> {
        let headers = request.headers();
        let authority = request.uri().authority().map(|authority| authority.as_str());
        // A `Host` that is not text gets a placeholder with a dot, because dotless names are
        // allowed.
        let hosts = headers.get_all(header::HOST).iter().map(|host| host.to_str().unwrap_or("?.?"));

        // Stop DNS rebinding. Load balancers may use any name for health checks.
        for host in authority.into_iter().chain(hosts) {
            let is_allowed = self.is_allowed_host(host_of(host), is_loopback_listener);
            if !is_allowed && !is_probe(request.uri().path()) {
                let host: String = host_of(host).chars().take(255).collect();
                return Err(format!(
                    "`{host}` is not a known name of this member: use its address, or start it \
                     with --allowed-hosts {host}"
                ));
            }
        }

        if is_cross_site(request.method(), headers) {
            return Err("requests from pages of other sites are refused".to_owned());
        }

        // `Origin` must name the host that the request was sent to.
        let host =
            headers.get(header::HOST).map(HeaderValue::as_bytes).or(authority.map(str::as_bytes));
        let origin = headers.get(header::ORIGIN);
        let is_foreign = |origin| site_of(origin).is_none_or(|site| Some(site) != host);
        // A proxy may have rewritten `Host`, so that it differs from `Origin`. `Sec-Fetch-Site`
        // still has the browser's own comparison, and pages cannot set it.
        let is_same_origin = || headers.get(&FETCH_SITE).is_some_and(|site| site == "same-origin");
        // The files of the dashboard are public, so that it can load and show why its calls are
        // rejected.
        let is_file = is_web_ui_path(request.uri().path());
        if origin.is_some_and(is_foreign) && !is_same_origin() && !is_file {
            return Err("requests from pages of other sites are refused: if there is a proxy in \
                between, let it forward `Host`, and start the member with --allowed-hosts"
                .to_owned());
        }

        Ok(())
    }

    fn is_allowed_host(&self, host: &str, is_loopback_listener: bool) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();

        is_address
            || self.is_listed(host)
            || (!is_loopback_listener && is_private_name(host))
            || is_name_of_this_machine(host)
    }

    fn is_listed(&self, host: &str) -> bool {
        self.any
            || self.names.iter().any(|name| match name.strip_prefix('.') {
                Some(top) => host.eq_ignore_ascii_case(top) || is_subdomain(host, top),
                None => host.eq_ignore_ascii_case(name),
            })
    }
}

/// Whether only the local network can resolve this name.
fn is_private_name(host: &str) -> bool {
    !host.contains('.') || RESERVED_DOMAINS.iter().any(|top| is_subdomain(host, top))
}

fn is_name_of_this_machine(host: &str) -> bool {
    let is = |name: &str| host.eq_ignore_ascii_case(name);
    // No browser sends an empty name.
    if is("") || is("localhost") || is_subdomain(host, "localhost") || is(DOCKER_HOST) {
        return true;
    }

    let machine = machine_name();
    is(&machine) || machine.split_once('.').is_some_and(|(short, _domain)| is(short))
}

fn is_subdomain(host: &str, top: &str) -> bool {
    let Some(start) = host.len().checked_sub(top.len() + 1) else { return false };
    host.as_bytes()[start] == b'.'
        && host.as_bytes()[start + 1..].eq_ignore_ascii_case(top.as_bytes())
}

/// The host and port of an `Origin`, or `None` for `null`, which a page without an origin sends.
fn site_of(origin: &HeaderValue) -> Option<&[u8]> {
    origin.to_str().ok()?.split_once("://").map(|(_, site)| site.as_bytes())
}

/// True for a request from another site, unless it only follows a link. Images and frames send no
/// `Origin`, but browsers set `Sec-Fetch-Site` for them.
fn is_cross_site(verb: &Method, headers: &HeaderMap) -> bool {
    let Some(site) = headers.get(&FETCH_SITE) else { return false };
    let is = |name: &str, value: &str| headers.get(name).is_some_and(|actual| actual == value);
    let is_link = matches!(*verb, Method::GET | Method::HEAD)
        && is("sec-fetch-mode", "navigate")
        && is("sec-fetch-dest", "document");
    site != "same-origin" && site != "none" && !is_link
}

/// True for a caller on loopback, unless its headers reveal a proxy in between.
pub(crate) fn is_from_this_machine(peer: SocketAddr, headers: &HeaderMap) -> bool {
    let is_local = |origin: &HeaderValue| origin.to_str().is_ok_and(tenure_replica::is_loopback);
    peer.ip().to_canonical().is_loopback()
        && headers.get(header::ORIGIN).is_none_or(is_local)
        && !has_proxy_header(headers)
}

/// True for the files of the dashboard.
pub(crate) fn is_web_ui_path(path: &str) -> bool {
    path == "/" || path.starts_with("/ui/")
}

/// Whether `path` is a version or health page, which exposes no stored data.
pub(crate) fn is_probe(path: &str) -> bool {
    path == "/version" || is_health(path)
}

/// True for the health checks, which supervisors call without a certificate.
pub(crate) fn is_health(path: &str) -> bool {
    let first = path.split('/').nth(1).unwrap_or_default();
    path == "/health" || matches!(first, "livez" | "readyz")
}

/// Checks the values of `--allowed-hosts`.
pub fn validate_allowed_hosts(names: &[String]) -> Result<(), String> {
    match names
        .iter()
        .find(|name| name.is_empty() || name.contains(['/', ':', ' ']) || name.contains("*."))
    {
        Some(wrong) => Err(format!(
            "--allowed-hosts: `{wrong}` is not a valid name: use HOST without scheme and port, \
             .DOMAIN for all names in a domain, or *"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(allowed: &[&str], verb: &str, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().method(verb).uri("/v1/kv/a");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let names: Vec<String> = allowed.iter().map(|name| (*name).to_owned()).collect();
        OriginCheck::new(&names).check(&request.body(()).unwrap(), false).is_ok()
    }

    #[test]
    fn a_host_must_be_an_address_or_a_trusted_name() {
        let allowed = ["db-1.example.com", ".corp.example.com"];
        for host in [
            "127.0.0.1:2379",
            "10.0.0.1",
            "[::1]:2379",
            "::1",
            "localhost:2379",
            "tenure:2379",
            "tenure.default.svc:2379",
            "tenure.default.svc.cluster.local.",
            "DB-1.example.com:2379",
            "corp.example.com",
            "a.b.corp.example.com:1",
            "host.docker.internal",
        ] {
            assert!(is_allowed(&allowed, "GET", &[("host", host)]), "{host}");
        }
        for host in [
            "evil.example:2379",
            "localhost.evil.example",
            "127.0.0.1.evil.example:2379",
            "evil-corp.example.com",
            "xdb-1.example.com",
            "db-1.example.com.evil.example",
            "evil.example:80:80",
            "evil.example@127.0.0.1",
            "a.svc.evil.example",
            "example.com",
        ] {
            assert!(!is_allowed(&allowed, "GET", &[("host", host)]), "{host}");
        }
        assert!(is_allowed(&["*"], "GET", &[("host", "any.example")]));
        assert!(is_allowed(&[], "GET", &[]), "HTTP/1.0");
        assert!(!is_allowed(&[], "GET", &[("host", "localhost"), ("host", "evil.example")]));
        let whole = Request::get("http://evil.example/v1/kv/a")
            .header("host", "localhost")
            .body(())
            .unwrap();
        assert!(OriginCheck::default().check(&whole, false).is_err());
    }

    #[test]
    fn a_loopback_listener_trusts_no_name_that_the_local_network_can_claim() {
        let check = OriginCheck::new(&["proxy.local".to_owned()]);
        let is_allowed = |host: &str| {
            let request = Request::get("/v1/kv/a").header("host", host).body(()).unwrap();
            check.check(&request, true).is_ok()
        };

        let machine = machine_name();
        let own = ["[::1]:1", "LOCALHOST:1", "app.localhost", DOCKER_HOST, &machine, "proxy.local"];
        for host in own {
            assert!(is_allowed(host), "{host}");
        }
        for host in ["wpad", "evil.local:2379", "a.internal", "a.home.arpa", "a.test", "a.svc"] {
            assert!(!is_allowed(host), "{host}");
        }
    }

    #[test]
    fn cross_site_requests_are_detected_by_browser_headers() {
        let own = ("host", "localhost:2379");
        let check = |verb: &str, headers: &[(&str, &str)], expected: bool| {
            assert_eq!(
                is_allowed(&[], verb, &[&[own], headers].concat()),
                expected,
                "{verb} {headers:?}"
            );
        };
        check("POST", &[("origin", "http://localhost:2379")], true);
        check("POST", &[("origin", "http://localhost:8080")], false);
        check("POST", &[("origin", "null")], false);
        check("GET", &[("sec-fetch-site", "same-origin")], true);
        check("GET", &[("sec-fetch-site", "none")], true);
        check("GET", &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "no-cors")], false);
        check("GET", &[("sec-fetch-site", "same-site")], false);
        let link = [
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-dest", "document"),
        ];
        check("GET", &link, true);
        check("POST", &link, false);
        // A proxy has replaced `Host` by its own name for the member.
        let through = [("origin", "https://tenure.example.com"), ("sec-fetch-site", "same-origin")];
        check("POST", &through, true);
        check("POST", &through[..1], false);
        let module = Request::get("/ui/0123/main.js")
            .header("host", own.1)
            .header("origin", "http://intranet");
        assert!(OriginCheck::default().check(&module.body(()).unwrap(), false).is_ok());
        let frame = [
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-dest", "iframe"),
        ];
        check("GET", &frame, false);
    }

    #[test]
    fn only_loopback_is_this_machine() {
        for (peer, expected) in
            [("127.0.0.1:1", true), ("[::ffff:127.0.0.1]:1", true), ("10.0.0.1:1", false)]
        {
            assert_eq!(
                is_from_this_machine(peer.parse().unwrap(), &HeaderMap::new()),
                expected,
                "{peer}"
            );
        }
    }

    #[test]
    fn wrong_names_are_refused() {
        assert!(validate_allowed_hosts(&[".example.com".to_owned(), "*".to_owned()]).is_ok());
        for wrong in ["", "http://a", "a:80", "*.example.com"] {
            assert!(validate_allowed_hosts(&[wrong.to_owned()]).is_err(), "{wrong}");
        }
    }
}
