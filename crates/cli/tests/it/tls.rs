//! TLS on the client port, with real certificates, `curl` and `openssl`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber, date_time_ymd,
};

use crate::common::{
    COMMAND_TIMEOUT, STABLE_LEADER, Server, TENURE, free_address, http, isolated, ok,
    refused_start, tenure, wait_for,
};
use crate::members::stable_three;
use crate::znodes::ZooKeeperClient;

/// The endpoint for commands that need no server.
const NOWHERE: &str = "127.0.0.1:1";

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

/// Runs a program, and returns whether it succeeded, and its output.
fn run(program: &str, args: &[&str], input: &str) -> (bool, String) {
    let output = crate::common::run(isolated(Command::new(program).args(args)), input);
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

fn openssl(args: &[&str]) {
    let (succeeded, output) = run("openssl", args, "");
    assert!(succeeded, "openssl {args:?}: {output}");
}

/// Runs `curl`, and returns the status and the body.
fn curl(args: &[&str]) -> (u32, String) {
    curl_by("curl", &[], args)
}

/// Like [`curl`], but through a `program` that runs `curl` if its arguments begin with `prefix`.
fn curl_by(program: &str, prefix: &[&str], args: &[&str]) -> (u32, String) {
    let (succeeded, output) =
        run(program, &[prefix, &["-q", "-sS", "-w", "\n%{http_code}"], args].concat(), "");
    let (body, code) = output.rsplit_once('\n').unwrap_or(("", &output));
    assert!(succeeded, "curl {args:?}: {output}");
    (code.parse().unwrap(), body.to_owned())
}

/// An operator's own certificate authority, with its files.
struct Authority {
    directory: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
    ca: PathBuf,
}

struct Pair {
    cert: PathBuf,
    key: PathBuf,
    serial: u64,
}

impl Authority {
    fn new(name: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let ca = directory.path().join("ca.crt");
        fs::write(&ca, params.self_signed(&key).unwrap().pem()).unwrap();
        Self { directory, issuer: Issuer::new(params, key), ca }
    }

    fn issue(
        &self,
        name: &str,
        hosts: &[&str],
        uses: &[ExtendedKeyUsagePurpose],
        serial: u64,
    ) -> Pair {
        let path = |ending| self.directory.path().join(format!("{name}-{serial}.{ending}"));
        let key = KeyPair::generate().unwrap();
        fs::write(path("key"), key.serialize_pem()).unwrap();
        fs::set_permissions(path("key"), fs::Permissions::from_mode(0o600)).unwrap();
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = uses.to_vec();
        params.serial_number = Some(SerialNumber::from(serial));
        fs::write(path("crt"), params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        Pair { cert: path("crt"), key: path("key"), serial }
    }

    /// A certificate for a server, like those of public authorities.
    fn server_cert(&self, serial: u64) -> Pair {
        self.issue(
            "server",
            &["localhost", "127.0.0.1"],
            &[ExtendedKeyUsagePurpose::ServerAuth],
            serial,
        )
    }

    fn client(&self, name: &str, serial: u64) -> Pair {
        self.issue(name, &[], &[ExtendedKeyUsagePurpose::ClientAuth], serial)
    }

    fn revoke(&self, serials: &[u64]) -> String {
        let one = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 1),
            next_update: date_time_ymd(2090, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(one).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap().pem().unwrap()
    }
}

impl Pair {
    fn flags(&self) -> [String; 4] {
        ["--cert".to_owned(), text(&self.cert), "--key".to_owned(), text(&self.key)]
    }

    /// The flags for `tenure serve`.
    fn of_server(&self) -> [String; 4] {
        ["--cert-file".to_owned(), text(&self.cert), "--key-file".to_owned(), text(&self.key)]
    }
}

fn words<'a>(parts: &[&'a [String]]) -> Vec<&'a str> {
    parts.iter().flat_map(|part| part.iter()).map(String::as_str).collect()
}

/// The status of a plain text request. `None` if the connection is closed without a response, as
/// when plain text is turned off.
fn plain_status(address: &str) -> Option<u16> {
    http(address, "GET", "/health", "", b"").ok().map(|response| response.status)
}

#[test]
fn one_flag_is_enough_for_tls() {
    let server = Server::start(&["--auto-tls"]);
    let (directory, data) = (tempfile::tempdir().unwrap(), text(&server.data));
    let out = text(directory.path());
    let output = ok(NOWHERE, &["certs", "client", "alice", "--data-dir", &data, "--out", &out]);
    let file = |name: &str| text(&directory.path().join(name));
    assert!(output.contains(&file("alice.crt")) && output.contains(&file("ca.crt")), "{output}");
    assert!(
        ok(NOWHERE, &["certs", "ca", "--data-dir", &data])
            .starts_with("-----BEGIN CERTIFICATE-----")
    );
    let output = ok(NOWHERE, &["certs", "show", &file("alice.crt")]);
    assert!(
        output.starts_with("alice\n  for: a client\n") && !output.contains("EXPIRED"),
        "{output}"
    );

    let ca = ["--cacert", &file("ca.crt")];
    // Try every kind of call: the pipeline, single calls, and streams.
    let there = format!("https://{}", server.address);
    ok(&there, &[&ca[..], &["put", "k", "v"]].concat());
    assert_eq!(ok(&there, &[&ca[..], &["get", "k"]].concat()), "v");
    assert!(ok(&there, &[&ca[..], &["status"]].concat()).contains("1 of 1 voters up"));
    assert!(
        ok(&there, &[&ca[..], &["member", "list"]].concat()).contains(&there),
        "clients get the address with https"
    );
    // With --cacert, endpoints without a scheme use TLS.
    ok(&server.address, &[&ca[..], &["put", "k", "w"]].concat());
    // On the same machine, plain text still works without a flag.
    assert_eq!(ok(&server.address, &["get", "k"]), "w");
    // Child processes connect to the same server in the same way.
    let inner = format!("{TENURE} get k");
    let mut command = Command::new(TENURE);
    isolated(&mut command).envs([COMMAND_TIMEOUT]).current_dir(directory.path());
    command.args([
        "--endpoints",
        &there,
        "--cacert",
        "ca.crt",
        "lock",
        "l",
        "sh",
        "-c",
        &format!("cd / && {inner}"),
    ]);
    let relative = crate::common::run(&mut command, "");
    assert_eq!(String::from_utf8_lossy(&relative.stdout), "w", "{relative:?}");
}

#[test]
#[ignore = "needs curl"]
fn curl_accepts_automatic_certificates_and_those_of_an_operator() {
    let automatic = Server::start(&["--auto-tls"]);
    let ca = automatic.directory.path().join("ca.crt");
    fs::write(&ca, ok(NOWHERE, &["certs", "ca", "--data-dir", &text(&automatic.data)])).unwrap();
    let port = automatic.address.rsplit_once(':').unwrap().1;
    for version in ["--http1.1", "--http2"] {
        for host in ["localhost", "127.0.0.1"] {
            let url = format!("https://{host}:{port}/v1/members");
            let (code, body) = curl(&["--cacert", &text(&ca), version, &url]);
            assert!(code == 200 && body.contains("\"n0\""), "{version} {url}: {code} {body}");
        }
    }
    let authority = Authority::new("public");
    let server = Server::start(&words(&[&authority.server_cert(1).of_server()]));
    ok(&server.address, &["put", "k", "v"]);
    let (range, url) = (r#"{"key":"aw=="}"#, format!("https://{}/v3/kv/range", server.address));
    let (code, output) = curl(&["--cacert", &text(&authority.ca), "-d", range, &url]);
    assert!(code == 200 && output.contains("\"kvs\""), "{output}");
}

#[test]
fn errors_of_tls_say_what_to_do() {
    let with_tls = Server::start(&["--auto-tls"]);
    let plain = Server::start(&[]);
    let directory = tempfile::tempdir().unwrap();
    let data = text(&with_tls.data);
    ok(NOWHERE, &["certs", "client", "a", "--data-dir", &data, "--out", &text(directory.path())]);
    let ca = text(&directory.path().join("ca.crt"));
    let other = Authority::new("another");
    let check = |endpoint: &str, args: &[&str], expected: &str| {
        for command in [&["put", "k", "v"][..], &["member", "list"], &["status"]] {
            let output = tenure(endpoint, &[args, command].concat());
            assert!(
                output.code != 0 && output.err.contains(expected),
                "{args:?} {command:?}: {}",
                output.err
            );
        }
    };
    let there = format!("https://{}", with_tls.address);
    check(&there, &["--cacert", &text(&other.ca)], "certificate is not trusted: set --cacert FILE");
    check(
        &format!("https://{}", plain.address),
        &["--cacert", &ca],
        "the server speaks plain text, but this client uses TLS",
    );
    let elsewhere =
        other.issue("server", &["db.example"], &[ExtendedKeyUsagePurpose::ServerAuth], 7);
    let named = Server::start(&words(&[&elsewhere.of_server()]));
    let expected = "the server's certificate is for db.example, not for `127.0.0.1`";
    check(&format!("https://{}", named.address), &["--cacert", &text(&other.ca)], expected);
    check(&there, &["--cacert", "/nonexistent"], "/nonexistent");
    check(&there, &["--cacert", &ca, "--key", &ca], "--cert FILE");
    ok(&there, &["--insecure-skip-tls-verify", "put", "k", "v"]);

    // Once plain text is off, clients that use it get an explanation.
    let output = ok(NOWHERE, &["certs", "tls-only", "--data-dir", &data]);
    assert!(
        output.contains("no longer accepts plain text") && output.contains("restart it too"),
        "{output}"
    );
    wait_for("the end of plain text", || plain_status(&with_tls.address) == Some(400));
    assert!(with_tls.get("/health").body.contains("takes only TLS: connect with https://"));
    check(&with_tls.address, &[], "takes only TLS: connect with https://");
    ok(&there, &["--cacert", &ca, "put", "k", "v"]);
    ok(NOWHERE, &["certs", "tls-only", "--undo", "--data-dir", &data]);
    wait_for("plain text", || plain_status(&with_tls.address) == Some(200));
}

#[test]
#[ignore = "needs curl, openssl"]
fn a_client_without_a_certificate_may_only_check_health() {
    let peer = free_address();
    let other = free_address();
    let cluster = format!("n0={peer},n1={other}");
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("secret");
    fs::write(&secret, ok(NOWHERE, &["member", "secret"])).unwrap();
    let secret = text(&secret);
    let common = [
        "--cluster-secret-file",
        &secret,
        "--cluster",
        &cluster,
        "--auto-tls",
        "--client-cert-auth",
        STABLE_LEADER,
    ];
    let mut server =
        Server::spawn(&[&common[..], &["--name", "n0", "--peer-listen", &peer]].concat());
    let mut second =
        Server::spawn(&[&common[..], &["--name", "n1", "--peer-listen", &other]].concat());
    server.await_ready();
    second.await_ready();

    let out = text(directory.path());
    let file = |name: &str| text(&directory.path().join(name));
    ok(NOWHERE, &["certs", "client", "alice", "--cluster-secret-file", &secret, "--out", &out]);
    ok(
        NOWHERE,
        &[
            "certs",
            "server",
            "--host",
            "localhost",
            "--cluster-secret-file",
            &secret,
            "--out",
            &out,
        ],
    );
    let there = format!("https://{}", server.address);
    let url = |path: &str| format!("{there}{path}");
    for path in ["/livez", "/readyz", "/health", "/livez/serializable_read"] {
        assert_eq!(curl(&["--cacert", &file("ca.crt"), &url(path)]).0, 200, "{path}");
    }
    let alice = ["--cert", &file("alice.crt"), "--key", &file("alice.key")];
    for path in ["/v1/members", "/metrics", "/", "/version", "/openapi.json"] {
        let (code, output) = curl(&["--cacert", &file("ca.crt"), &url(path)]);
        assert!(code == 401 && output.contains("client certificate"), "{path}: {code} {output}");
        assert_eq!(server.get(path).status, 401, "in plain text: {path}");
        assert_eq!(
            curl(&[&alice[..], &["--cacert", &file("ca.crt"), &url(path)]].concat()).0,
            200,
            "{path}"
        );
    }
    let output = tenure(&there, &["--cacert", &file("ca.crt"), "put", "k", "v"]);
    assert!(output.code != 0 && output.err.contains("client certificate"), "{}", output.err);
    ok(&there, &[&alice[..], &["--cacert", &file("ca.crt"), "put", "k", "v"]].concat());

    // A server certificate does not identify a client.
    let server_cert = ["--cert", &file("localhost.crt"), "--key", &file("localhost.key")];
    let output = tenure(
        &there,
        &[&server_cert[..], &["--cacert", &file("ca.crt"), "put", "k", "v"]].concat(),
    );
    assert!(output.code != 0 && output.err.contains("certificate"), "{}", output.err);
    // Neither certificate is accepted on the peer port.
    for subject in ["alice", "localhost"] {
        let (cert, key) = (file(&format!("{subject}.crt")), file(&format!("{subject}.key")));
        let (_, output) = run(
            "openssl",
            &["s_client", "-ign_eof", "-connect", &peer, "-cert", &cert, "-key", &key],
            "TNRP\x01",
        );
        assert!(
            output.contains("alert unknown ca") || output.contains("alert number 4"),
            "{subject}: {output}"
        );
    }
    server.await_log("it has another secret");
}

#[test]
fn certificates_follow_their_files() {
    let authorities = ["the first", "the second"].map(Authority::new);
    let mount = tempfile::tempdir().unwrap();
    // Kubernetes mounts secrets like this: a link to a directory, which is replaced.
    let publish = |version: &str, cert: &Path, key: &Path| {
        let directory = mount.path().join(version);
        fs::create_dir(&directory).unwrap();
        fs::copy(cert, directory.join("tls.crt")).unwrap();
        fs::copy(key, directory.join("tls.key")).unwrap();
        symlink(version, mount.path().join("..new")).unwrap();
        fs::rename(mount.path().join("..new"), mount.path().join("..data")).unwrap();
    };
    let [first, second] = authorities.each_ref().map(|authority| authority.server_cert(1));
    publish("..1", &first.cert, &first.key);
    for name in ["tls.crt", "tls.key"] {
        symlink(format!("..data/{name}"), mount.path().join(name)).unwrap();
    }
    let file = |name: &str| text(&mount.path().join(name));
    let server = Server::start(&["--cert-file", &file("tls.crt"), "--key-file", &file("tls.key")]);
    let there = format!("https://{}", server.address);
    let is_served = |n: usize| {
        tenure(&there, &["--cacert", &text(&authorities[n].ca), "member", "list"]).code == 0
    };
    assert!(is_served(0) && !is_served(1));
    // A private key that does not match the certificate is logged once, and ignored.
    publish("..x", &second.cert, &first.key);
    server.await_log("is not the key of the certificate");
    // The server picks up `tls-only` the next time it polls its certificate files.
    ok(NOWHERE, &["certs", "tls-only", "--data-dir", &text(&server.data)]);
    server.await_log("plain text is no longer accepted");
    assert!(is_served(0));
    publish("..2", &second.cert, &second.key);
    wait_for("the second", || is_served(1));
    assert_eq!(
        server.log().matches("is not the key of the certificate").count(),
        1,
        "{}",
        server.log()
    );
}

/// Starts a `curl` that prints every change, and ends when its connection is closed.
fn watch(address: &str, flags: &[&str]) -> Child {
    let url = format!("https://{address}/v3/watch");
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let mut command = Command::new("curl");
    isolated(&mut command)
        .args(["-q", "-sSN", "--max-time", "120", "-d", body])
        .args(flags)
        .arg(url);
    let mut process = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut created = String::new();
    BufReader::new(process.stdout.as_mut().unwrap()).read_line(&mut created).unwrap();
    assert!(created.contains("created"), "{created}");
    process
}

#[test]
#[ignore = "needs curl, openssl"]
fn a_revoked_certificate_ends_what_it_has_opened() {
    let authority = Authority::new("ours");
    let (server_cert, alice, bob) =
        (authority.server_cert(1), authority.client("alice", 2), authority.client("bob", 3));
    let (ca, crl) = (text(&authority.ca), authority.directory.path().join("list.crl"));
    fs::write(&crl, authority.revoke(&[])).unwrap();
    let flags =
        [server_cert.of_server().to_vec(), vec!["--trusted-ca-file".into(), ca.clone()]].concat();
    let crl_flag = ["--client-crl-file".to_owned(), text(&crl)];
    let server = Server::start(&words(&[&flags, &crl_flag]));
    let trusts = ["--cacert".to_owned(), ca];
    let mut open = watch(&server.address, &words(&[&trusts, &alice.flags()]));
    let mut others = watch(&server.address, &words(&[&trusts, &bob.flags()]));
    let session = text(&authority.directory.path().join("session"));
    let there = format!("https://{}", server.address);
    let connect = |more: &[&str]| {
        let flags = [
            "s_client",
            "-connect",
            &server.address,
            "-cert",
            &text(&alice.cert),
            "-key",
            &text(&alice.key),
        ]
        .map(str::to_owned);
        let request = "GET /v1/members HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        run("openssl", &[&words(&[&flags])[..], &["-quiet"], more].concat(), request).1
    };
    for version in ["-tls1_2", "-tls1_3"] {
        assert!(connect(&[version, "-sess_out", &session]).contains("200 OK"), "{version}");
    }

    fs::write(&crl, authority.revoke(&[alice.serial])).unwrap();
    wait_for("the end of the watch", || open.try_wait().unwrap().is_some());
    assert!(others.try_wait().unwrap().is_none(), "other clients keep their connection");
    let _ = others.kill();
    let _ = others.wait();
    // Resuming an earlier TLS session must be refused too.
    for version in ["-tls1_2", "-tls1_3"] {
        let mut more = vec![version];
        if Path::new(&session).exists() {
            more.extend(["-sess_in", &session]);
        }
        assert!(!connect(&more).contains("200 OK"), "{version}");
    }
    let output =
        tenure(&there, &[&words(&[&trusts, &alice.flags()])[..], &["put", "k", "v"]].concat());
    assert!(output.code != 0 && output.err.contains("was revoked"), "{}", output.err);
    ok(&there, &[&words(&[&trusts, &bob.flags()])[..], &["put", "k", "v"]].concat());
    server.await_log("its certificate is no longer accepted");
}

#[test]
fn no_revocation_list_is_skipped() {
    let authority = Authority::new("ours");
    let (alice, bob) = (authority.client("alice", 2), authority.client("bob", 3));
    let directory = authority.directory.path();
    let [empty, revoking] = [&[][..], &[alice.serial]].map(|serials| authority.revoke(serials));
    let ca = fs::read_to_string(&authority.ca).unwrap();
    let flags = |bundle: &str, lists: &str| {
        let mut flags = authority.server_cert(1).of_server().to_vec();
        for (flag, content) in [("--trusted-ca-file", bundle), ("--client-crl-file", lists)] {
            fs::write(directory.join(flag), content).unwrap();
            flags.extend([flag.to_owned(), text(&directory.join(flag))]);
        }
        flags
    };

    let joined = flags(&ca, &format!("{}{revoking}", empty.trim_end()));
    let (_, refusal) = refused_start(&directory.join("data"), &words(&[&joined]));
    assert!(refusal.contains("must be alone on its line"), "{refusal}");

    for (bundle, lists) in [
        (format!("\u{feff}{ca}"), format!("\u{feff}{revoking}{empty}")),
        (format!("{ca}{revoking}"), empty.clone()),
    ] {
        let server = Server::start(&words(&[&flags(&bundle, &lists)]));
        let trusts = ["--cacert".to_owned(), text(&directory.join("--trusted-ca-file"))];
        let put = |flags: &[String]| {
            let put = [&words(&[&trusts, flags])[..], &["put", "k", "v"]].concat();
            tenure(&format!("https://{}", server.address), &put)
        };

        assert_eq!(put(&bob.flags()).code, 0);
        assert!(put(&alice.flags()).err.contains("was revoked"));
    }
}

#[test]
fn the_clusters_own_certificates_are_revoked_by_a_command() {
    let server = Server::start(&["--auto-tls", "--client-cert-auth"]);
    let (directory, data) = (tempfile::tempdir().unwrap(), text(&server.data));
    let file = |name: &str| text(&directory.path().join(name));
    for name in ["alice", "bob"] {
        ok(
            NOWHERE,
            &["certs", "client", name, "--data-dir", &data, "--out", &text(directory.path())],
        );
    }
    let there = format!("https://{}", server.address);
    let run = |name: &str, command: &[&str]| {
        let (cert, key) = (file(&format!("{name}.crt")), file(&format!("{name}.key")));
        let flags = ["--cacert", &file("ca.crt"), "--cert", &cert, "--key", &key];
        tenure(&there, &[&flags[..], command].concat())
    };
    let put = |name: &str| run(name, &["put", "k", "v"]);
    assert_eq!((put("alice").code, put("bob").code), (0, 0));
    for name in ["alice", "bob"] {
        let output =
            ok(NOWHERE, &["certs", "revoke", &file(&format!("{name}.crt")), "--data-dir", &data]);
        assert!(output.starts_with(&format!("revoked: {name} (")), "{output}");
    }
    wait_for("the revocation", || put("bob").err.contains("was revoked"));
    assert!(put("alice").err.contains("was revoked"), "the list grows");
    for command in [&["status"][..], &["member", "list"], &["snapshot", "save", &file("backup")]] {
        let refused = run("alice", command);
        assert_eq!(refused.code, 77, "a refusal is not an outage: {refused:?}");
        let output = refused.err;
        assert!(
            output.contains("was revoked") && output.contains("tenure certs client NAME"),
            "{command:?}: {output}"
        );
    }
    let all = tenure(NOWHERE, &["certs", "revoke", &file("ca.crt"), "--data-dir", &data]);
    assert!(all.code != 0 && all.err.contains("the authority itself"), "{}", all.err);
    let stranger = Authority::new("another").client("eve", 9);
    let output = tenure(NOWHERE, &["certs", "revoke", &text(&stranger.cert), "--data-dir", &data]);
    assert!(
        output.code != 0 && output.err.contains("No such file")
            || output.err.contains("own authority"),
        "{}",
        output.err
    );
}

/// After a disaster, clients should not need new certificates.
#[test]
fn a_restored_cluster_takes_the_certificates_of_the_old_one() {
    let flags = ["--auto-tls", "--client-cert-auth"];
    let mut old = Server::start(&flags);
    let (directory, data) = (tempfile::tempdir().unwrap(), text(&old.data));
    ok(NOWHERE, &["certs", "client", "ann", "--data-dir", &data, "--out", &text(directory.path())]);
    let file = |name: &str| text(&directory.path().join(name));
    let ann = ["--cacert", &file("ca.crt"), "--cert", &file("ann.crt"), "--key", &file("ann.key")];
    let run = |server: &Server, words: &[&str]| {
        ok(&format!("https://{}", server.address), &[&ann[..], words].concat())
    };
    run(&old, &["put", "k", "v"]);
    run(&old, &["snapshot", "save", &file("backup")]);
    old.stop();
    let output = ok(
        NOWHERE,
        &["restore", &file("backup"), "--data-dir", &file("new"), "--name", "r0", "--replace"],
    );
    assert!(output.contains("--cluster-secret-file DIR/cluster-secret"), "{output}");
    let (data, secret) = (directory.path().join("new"), text(&old.data.join("cluster-secret")));
    let more = ["--name", "r0", "--cluster-secret-file", &secret];
    let new = Server::start_in(tempfile::tempdir().unwrap(), data, &[&flags[..], &more].concat());
    assert_eq!(run(&new, &["get", "k"]), "v");
}

/// The printed command must not start a member that is less strict than the others.
#[test]
fn a_new_member_asks_for_certificates_too() {
    let server =
        Server::start(&["--auto-tls", "--client-cert-auth", "--peer-listen", &free_address()]);
    let (directory, data) = (tempfile::tempdir().unwrap(), text(&server.data));
    ok(NOWHERE, &["certs", "client", "ann", "--data-dir", &data, "--out", &text(directory.path())]);
    let file = |name: &str| text(&directory.path().join(name));
    let ann = ["--cacert", &file("ca.crt"), "--cert", &file("ann.crt"), "--key", &file("ann.key")];
    let there = format!("https://{}", server.address);
    let output =
        ok(&there, &[&ann[..], &["member", "add", "n1", "--peer", &free_address()]].concat());
    assert!(
        output.contains(" --auto-tls --client-cert-auth ") && !output.contains("--insecure"),
        "{output}"
    );
}

/// A login token would still be valid after the client certificate has expired or was revoked.
#[test]
fn a_client_with_a_certificate_gets_no_token() {
    let server = Server::start(&["--auto-tls", "--client-cert-auth", "--bcrypt-cost=4"]);
    let (directory, data) = (tempfile::tempdir().unwrap(), text(&server.data));
    ok(
        NOWHERE,
        &["certs", "client", "root", "--data-dir", &data, "--out", &text(directory.path())],
    );
    let file = |name: &str| text(&directory.path().join(name));
    let root =
        ["--cacert", &file("ca.crt"), "--cert", &file("root.crt"), "--key", &file("root.key")];
    let there = format!("https://{}", server.address);
    let password = directory.path().join("password");
    fs::write(&password, "very secret").unwrap();
    ok(
        &there,
        &[&root[..], &["user", "add", "root", "--password-file", &text(&password)]].concat(),
    );
    ok(&there, &[&root[..], &["access", "enable"]].concat());
    let output = tenure(&there, &[&root[..], &["call", "access:login", "{}"]].concat());
    assert!(output.code == 64 && output.err.contains("needs no token"), "{output:?}");
}

#[test]
fn an_authority_is_changed_in_steps() {
    let (old, new) = (Authority::new("the old"), Authority::new("the new"));
    let server_cert = old.server_cert(1);
    let (of_old, of_new) = (old.client("a", 2), new.client("a", 3));
    let trusted = old.directory.path().join("trusted");
    fs::copy(&old.ca, &trusted).unwrap();
    let flags = ["--trusted-ca-file".to_owned(), text(&trusted), "--client-cert-auth".to_owned()];
    let server = Server::start(&words(&[&server_cert.of_server(), &flags]));
    let there = format!("https://{}", server.address);
    let put = |pair: &Pair| {
        let flags = [vec!["--cacert".to_owned(), text(&old.ca)], pair.flags().to_vec()].concat();
        tenure(&there, &[&words(&[&flags])[..], &["put", "k", "v"]].concat()).code == 0
    };
    assert!(put(&of_old) && !put(&of_new));
    let [old_pem, new_pem] = [&old.ca, &new.ca].map(|ca| fs::read_to_string(ca).unwrap());
    fs::write(&trusted, format!("{old_pem}{new_pem}")).unwrap();
    wait_for("both", || put(&of_new));
    assert!(put(&of_old));
    fs::write(&trusted, new_pem).unwrap();
    wait_for("the new one alone", || !put(&of_old));
    assert!(put(&of_new));
}

#[test]
#[ignore = "needs curl, openssl"]
fn keys_in_every_usual_form_are_taken() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| text(&directory.path().join(name));
    openssl(&["genrsa", "-traditional", "-out", &file("pkcs1"), "2048"]);
    openssl(&["genpkey", "-algorithm", "RSA", "-out", &file("pkcs8")]);
    openssl(&["ecparam", "-name", "prime256v1", "-genkey", "-out", &file("sec1")]);
    for (name, start) in [
        ("pkcs1", "BEGIN RSA PRIVATE KEY"),
        ("pkcs8", "BEGIN PRIVATE KEY"),
        ("sec1", "BEGIN EC PARAMETERS"),
    ] {
        assert!(fs::read_to_string(file(name)).unwrap().contains(start));
        let cert = file(&format!("{name}.crt"));
        let names = ["-subj", "/CN=door", "-addext", "subjectAltName=DNS:localhost"];
        openssl(
            &[&["req", "-x509", "-key", &file(name), "-out", &cert, "-days", "2"], &names[..]]
                .concat(),
        );
        let server = Server::start(&["--cert-file", &cert, "--key-file", &file(name)]);
        let port = server.address.rsplit_once(':').unwrap().1;
        assert_eq!(
            curl(&["--cacert", &cert, &format!("https://localhost:{port}/health")]).0,
            200,
            "{name}"
        );
    }
    // Encrypted keys have two formats.
    openssl(&[
        "pkey",
        "-in",
        &file("pkcs1"),
        "-aes256",
        "-passout",
        "pass:x",
        "-out",
        &file("locked8"),
    ]);
    openssl(&[
        "rsa",
        "-in",
        &file("pkcs1"),
        "-aes256",
        "-traditional",
        "-passout",
        "pass:x",
        "-out",
        &file("locked1"),
    ]);
    for name in ["locked1", "locked8"] {
        let flags = ["--cert-file", &file("pkcs1.crt"), "--key-file", &file(name)];
        let (code, output) = refused_start(&directory.path().join("data"), &flags);
        let cure = format!("`openssl pkey -in {} -out NEW.key`", file(name));
        assert!(
            code == 1 && output.contains("is encrypted") && output.contains(&cure),
            "{code}: {output}"
        );
    }
    let flags = ["--cert-file", &file("pkcs1.crt"), "--key-file", &file("sec1")];
    let (code, output) = refused_start(&directory.path().join("data"), &flags);
    assert!(code == 1 && output.contains("cannot be used"), "{code}: {output}");

    // Servers and clients refuse a key that other users can read, and a certificate of version 1.
    let both = |cert: &str, key: &str, reason: &str| {
        let (code, output) = refused_start(
            &directory.path().join("data"),
            &["--cert-file", cert, "--key-file", key],
        );
        assert!(code == 1 && output.contains(reason), "{code}: {output}");
        let output = tenure(NOWHERE, &["--cert", cert, "--key", key, "get", "k"]);
        assert!(
            output.code == 64 && output.err.contains(reason),
            "{}: {}",
            output.code,
            output.err
        );
    };
    // This certificate has no version field, which makes it X.509 version 1.
    fs::write(
        file("old.crt"),
        "-----BEGIN CERTIFICATE-----\nMAUwAwIBBw==\n-----END CERTIFICATE-----\n",
    )
    .unwrap();
    both(&file("old.crt"), &file("pkcs8"), "X.509 version 1");
    fs::set_permissions(file("pkcs8"), fs::Permissions::from_mode(0o644)).unwrap();
    both(&file("pkcs8.crt"), &file("pkcs8"), &format!("`chmod o= {}`", file("pkcs8")));
}

#[test]
fn a_server_only_certificate_is_refused_for_peers() {
    let authority = Authority::new("public");
    let server_cert = authority.server_cert(1);
    let server = Server::start(&words(&[&server_cert.of_server()]));
    let there = format!("https://{}", server.address);
    ok(&there, &["--cacert", &text(&authority.ca), "put", "k", "v"]);

    let directory = tempfile::tempdir().unwrap();
    let (cert, key, ca) = (text(&server_cert.cert), text(&server_cert.key), text(&authority.ca));
    let flags = ["--peer-cert-file", &cert, "--peer-key-file", &key, "--peer-trusted-ca-file", &ca];
    let (code, output) = refused_start(&directory.path().join("data"), &flags);
    assert!(code == 1 && output.contains("for both uses, server and client"), "{code}: {output}");
}

#[test]
#[ignore = "needs openssl"]
fn versions_and_cipher_suites_are_those_of_the_flags() {
    let server = Server::start(&["--auto-tls", "--tls-max-version", "TLS1.2"]);
    let hello = |address: &str, more: &[&str]| {
        run("openssl", &[&["s_client", "-connect", address], more].concat(), "").1
    };
    assert!(hello(&server.address, &["-tls1_2"]).contains("Protocol  : TLSv1.2"));
    assert!(!hello(&server.address, &["-tls1_3"]).contains("BEGIN CERTIFICATE"));
    let suite = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let server =
        Server::start(&["--auto-tls", "--cipher-suites", suite, "--tls-min-version", "TLS1.2"]);
    assert!(hello(&server.address, &["-tls1_2"]).contains("ECDHE-ECDSA-AES256-GCM-SHA384"));
    assert!(hello(&server.address, &["-tls1_3"]).contains("BEGIN CERTIFICATE"));
}

#[test]
fn wrong_tls_flags_say_what_to_do() {
    let directory = tempfile::tempdir().unwrap();
    for (flags, reason) in [
        (vec!["--auto-tls", "--cipher-suites", "RC4"], "`RC4` is not one of TLS_"),
        (vec!["--auto-tls", "--tls-min-version", "TLS1.0"], "older versions are not safe"),
        (vec!["--client-cert-auth"], "--cert-file FILE and --key-file FILE, or --auto-tls"),
        (vec!["--listen", "0.0.0.0:0"], "give --auto-tls"),
        (vec!["--cert", "x", "--key", "y"], "--cert-file"),
    ] {
        let (code, output) = refused_start(&directory.path().join("data"), &flags);
        let exit = if flags.contains(&"RC4") { 1 } else { 64 };
        assert!(code == exit && output.contains(reason), "{flags:?}: {code} {output}");
    }
}

/// Starts a server on all addresses. It refuses plain text, so `await_ready` does not work.
fn begin_everywhere(program: &mut Command, flag: &str) -> Server {
    let directory = tempfile::tempdir().unwrap();
    program
        .args(["serve", "--listen", "0.0.0.0:0", "--auto-tls", flag, "--data-dir"])
        .arg(directory.path().join("data"));
    Server::spawn_command(program, directory, "")
}

#[test]
fn beyond_loopback_only_tls_is_taken() {
    let mut server = begin_everywhere(&mut Command::new(TENURE), "--client-cert-auth");
    let here = server.logged_address("serving on ").replace("0.0.0.0", "127.0.0.1");
    let response = http(&here, "GET", "/readyz", "", b"").unwrap();
    assert!(response.status == 400 && response.body.contains("takes only TLS"), "{response:?}");
    let file = |name: &str| text(&server.directory.path().join(name));
    ok(NOWHERE, &["certs", "client", "a", "--data-dir", &file("data"), "--out", &file("")]);
    ok(
        &here,
        &["--cacert", &file("ca.crt"), "--cert", &file("a.crt"), "--key", &file("a.key"), "status"],
    );
}

/// Sends `srvr` with TLS. Probes may send `ruok` without a certificate.
fn responds_with_tls(address: &str, flags: &[&str]) -> bool {
    run("openssl", &[&["s_client", "-quiet", "-connect", address], flags].concat(), "srvr")
        .1
        .contains("Node count")
}

#[test]
#[ignore = "needs openssl"]
fn the_port_for_zookeeper_refuses_plain_text_even_if_the_other_one_is_local() {
    let mut server = Server::start(&["--auto-tls", "--zookeeper", "0.0.0.0:0"]);
    let address =
        server.logged_address("clients of ZooKeeper connect to ").replace("0.0.0.0", "127.0.0.1");
    assert!(responds_with_tls(&address, &[]));
    assert!(ZooKeeperClient::try_connect(&address).is_none());
}

#[test]
#[ignore = "needs openssl"]
fn the_secure_port_of_a_zoo_cfg_needs_a_certificate() {
    let (authority, directory, address) =
        (Authority::new("ca"), tempfile::tempdir().unwrap(), free_address());
    let (server_cert, client) = (authority.server_cert(1), authority.client("app", 2));
    let (store, file) = (directory.path().join("store.pem"), directory.path().join("zoo.cfg"));
    fs::write(
        &store,
        [server_cert.key, server_cert.cert].map(|file| fs::read(file).unwrap()).concat(),
    )
    .unwrap();
    fs::set_permissions(&store, fs::Permissions::from_mode(0o600)).unwrap();
    let (data, port, store, ca) = (
        text(directory.path()),
        address.rsplit(':').next().unwrap(),
        text(&store),
        text(&authority.ca),
    );
    let lines = format!(
        "dataDir={data}\nadmin.enableServer=false\nsecureClientPort={port}\n\
         ssl.keyStore.location={store}\nssl.trustStore.location={ca}\nssl.trustStore.type=PEM\n"
    );
    fs::write(&file, lines).unwrap();
    let _server =
        Server::spawn_command(Command::new(TENURE).arg("zookeeper").arg(file), directory, "");
    let flags = ["-cert", &text(&client.cert), "-key", &text(&client.key)];
    wait_for("a response", || responds_with_tls(&address, &flags));
    assert!(!responds_with_tls(&address, &[]) && ZooKeeperClient::try_connect(&address).is_none());
}

#[test]
#[ignore = "needs time"]
fn three_members_move_to_tls_while_clients_write() {
    let (mut members, cluster) = stable_three(&[]);
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("secret");
    fs::write(&secret, ok(NOWHERE, &["member", "secret"])).unwrap();
    let secret = text(&secret);
    let endpoints =
        members.iter().map(|member| member.address().to_owned()).collect::<Vec<_>>().join(",");
    let (on, written) = (Arc::new(()), Arc::new(AtomicUsize::new(0)));
    let writers: Vec<_> = (0..3)
        .map(|n| {
            let (on, written, endpoints) =
                (Arc::downgrade(&on), written.clone(), endpoints.clone());
            std::thread::spawn(move || {
                while on.strong_count() > 0 {
                    let count = written.fetch_add(1, Ordering::Relaxed);
                    ok(&endpoints, &["put", &format!("w{n}"), &count.to_string()]);
                }
            })
        })
        .collect();
    let flags = ["--cluster", &cluster, "--cluster-secret-file", &secret, "--auto-tls"];
    for member in &mut members {
        member.server.stop();
        member.spawn_again(&flags);
        member.server.await_ready();
        // The member must serve again before the next one stops.
        let before = written.load(Ordering::Relaxed);
        wait_for("more writes", || written.load(Ordering::Relaxed) > before + 10);
    }
    // The writers use plain text, so they must end first.
    drop(on);
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    for member in &members {
        ok(NOWHERE, &["certs", "tls-only", "--data-dir", &text(&member.server.data)]);
    }
    ok(
        NOWHERE,
        &[
            "certs",
            "client",
            "a",
            "--cluster-secret-file",
            &secret,
            "--out",
            &text(directory.path()),
        ],
    );
    let ca = text(&directory.path().join("ca.crt"));
    for member in &members {
        wait_for("the end of plain text", || plain_status(member.address()) == Some(400));
        let there = format!("https://{}", member.address());
        wait_for("three members that speak TLS", || {
            let output = tenure(&there, &["--cacert", &ca, "status"]).out;
            output.contains("3 of 3 voters up") && output.contains("peer TLS on")
        });
    }
    // The TLS-only setting survives a restart, and members without the secret are now refused.
    members[2].server.stop();
    let data = members[2].server.data.clone();
    ["cluster-secret", "peers"].iter().for_each(|name| fs::remove_file(data.join(name)).unwrap());
    members[2].spawn_again(&["--cluster", &cluster]);
    members[0].server.await_log("this connection is plain text");
}

/// Clients on other machines are served if they log in.
#[test]
#[ignore = "needs curl, user namespaces"]
fn other_machines_are_served_once_access_control_is_on() {
    // In its own network namespace, the server has a non-loopback address even if the machine has
    // none.
    let script = r#"PATH=$PATH:/usr/sbin:/sbin; ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--net", "sh", "-c", script, "sh", TENURE]);
    let mut server = begin_everywhere(&mut command, "--bcrypt-cost=4");
    let everywhere = server.logged_address("serving on ");
    let enter =
        ["--target", &server.id().to_string(), "--user", "--net", "--preserve-credentials", "curl"];
    let curl = |args: &[&str]| curl_by("nsenter", &enter, args);
    let near = |path: &str| format!("https://{}{path}", everywhere.replace("0.0.0.0", "127.0.0.1"));
    wait_for("the server", || curl(&["-k", &near("/readyz")]).0 == 200);
    let far = format!("https://{}/v1/kv/k", everywhere.replace("0.0.0.0", "192.0.2.1"));
    let before = curl(&["-k", &far]);
    let post = |path: &str, body: &str| {
        curl(&["-k", "-H", "content-type: application/json", "-d", body, &near(path)]).0
    };
    let made = post("/v1/users:add", r#"{"name": "root", "password": "r", "roles": ["root"]}"#);
    let enabled = post("/v1/access:enable", "{}");
    let (stranger, root) = (curl(&["-k", &far]), curl(&["-k", "-u", "root:r", &far]));
    assert!(before.0 == 401 && before.1.contains("tenure access enable"), "{before:?}");
    assert_eq!((made, enabled, stranger.0, root.0), (200, 200, 401, 404), "{stranger:?} {root:?}");
}

#[test]
fn a_check_over_tls_passes_only_if_the_certificate_is_trusted_or_not_verified() {
    use serde_json::{Value, json};
    let authority = Authority::new("services");
    // The probed instance is another member, which serves HTTP and grpc.health.v1 over TLS.
    let instance = Server::start(&words(&[&authority.server_cert(1).of_server()]));
    let port: u16 = instance.address.rsplit_once(':').unwrap().1.parse().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let trusting = Server::start_through(
        Command::new(TENURE).env("SSL_CERT_FILE", &authority.ca),
        directory,
        data,
        &[],
    );
    let distrusting = Server::start(&[]);

    let passing = ("PASSING", "");
    let refused = ("CRITICAL", "TLS: the handshake failed, or the certificate is not trusted");
    let cases = [
        (&trusting, "trusted", json!({}), passing),
        (&trusting, "named", json!({ "server_name": "localhost" }), passing),
        (&trusting, "misnamed", json!({ "server_name": "other.example" }), refused),
        (&distrusting, "untrusted", json!({}), refused),
        (&distrusting, "skipped", json!({ "skip_verify": true }), passing),
    ];
    for (member, service, tls, _) in &cases {
        for (kind, probe) in
            [("http", json!({ "path": "/livez" })), ("tcp", json!({})), ("grpc", json!({}))]
        {
            let check = json!({
                kind: probe,
                "tls": tls,
                "timeout_ms": 60_000,
                "failures_before_critical": 1,
            });
            let request = json!({
                "service": service,
                "instance": kind,
                "address": "127.0.0.1",
                "port": port,
                "check": check,
            });
            let response = member.post("/v1/services:register", request.to_string());
            assert_eq!(response.status, 200, "{}", response.body);
        }
    }
    for (member, service, _, (health, reason)) in cases {
        let get = || member.get(&format!("/v1/services/{service}?all=true")).body;
        wait_for("the first probes", || !get().contains("not checked yet"));
        let found: Value = serde_json::from_str(&get()).unwrap();
        for at in 0..3 {
            let one = &found["instances"][at];
            assert_eq!(
                (&one["health"], &one["reason"]),
                (&json!(health), &json!(reason)),
                "{service}: {one}"
            );
        }
    }
}
