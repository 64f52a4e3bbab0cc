//! How `tenure backup run` reaches a bucket. `continuous.rs` has what it stores there.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::common::{LIMIT, Server};
use crate::supervise::{Process, tenure_at};

const EMPTY_LIST: &str =
    "HTTP/1.1 200 OK\r\ncontent-length: 19\r\nconnection: close\r\n\r\n<ListBucketResult/>";
/// The header for the user `ann` with the password `swordfish`, in lower case.
const PROXY_LOGIN: &str = "proxy-authorization: basic yw5uonn3b3jkzmlzaa==";

fn back_up(server: &Server, endpoint: &str, variables: &[(&str, &str)]) -> Process {
    let mut command = tenure_at(&server.address);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }

    command.args(["backup", "run", "s3://bucket/tenure", "--unencrypted"]);
    command.envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    Process::start(command.env("AWS_ENDPOINT_URL", endpoint).envs(variables.iter().copied()))
}

fn accept(listener: &TcpListener) -> TcpStream {
    let (connection, _) = listener.accept().unwrap();
    connection.set_read_timeout(Some(LIMIT)).unwrap();
    connection
}

/// The request line and the headers, in lower case.
fn read_head(connection: impl Read) -> io::Result<String> {
    let lines = BufReader::with_capacity(1, connection).lines();
    let lines = lines.take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    Ok(lines.collect::<io::Result<Vec<_>>>()?.join("\n").to_lowercase())
}

/// Acts as an empty bucket, and returns the head of the first upload.
fn first_upload(listener: &TcpListener) -> String {
    loop {
        let mut connection = accept(listener);
        let head = read_head(&connection).unwrap_or_default();
        if head.starts_with("put ") {
            return head;
        }
        // The backup may have given up on a listing.
        let _ = connection.write_all(EMPTY_LIST.as_bytes());
    }
}

#[test]
fn an_upload_has_the_checksum_that_object_lock_demands() {
    let server = Server::start(&[]);
    let bucket = TcpListener::bind("127.0.0.1:0").unwrap();

    let _backup = back_up(&server, &format!("http://{}", bucket.local_addr().unwrap()), &[]);

    let upload = first_upload(&bucket);
    assert!(upload.contains("\nx-amz-checksum-sha256: "), "{upload}");
}

#[test]
fn plain_text_goes_to_the_proxy_with_its_whole_url() {
    let server = Server::start(&[]);
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://ann:swordfish@{}", proxy.local_addr().unwrap());

    let _backup = back_up(&server, "http://s3.invalid", &[("AWS_PROXY_URL", &url)]);

    let upload = first_upload(&proxy);
    assert!(upload.starts_with("put http://s3.invalid/bucket/tenure/"), "{upload}");
    assert!(upload.contains(PROXY_LOGIN), "{upload}");
}

#[test]
fn tls_goes_through_a_tunnel_and_trusts_only_the_bundle() {
    let server = Server::start(&[]);
    let [own, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["s3.invalid".into()]).unwrap());
    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()).into();
    let tls = ServerConfig::builder_with_provider(Arc::new(tenure_certs::crypto_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = Arc::new(tls.with_single_cert(vec![own.cert.der().clone()], key).unwrap());

    for (trusted, is_accepted) in [(&own, true), (&other, false)] {
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://ann:swordfish@{}", proxy.local_addr().unwrap());
        let bundle = server.directory.path().join("bundle.pem");
        std::fs::write(&bundle, trusted.cert.pem()).unwrap();
        let variables = [("AWS_PROXY_URL", &*url), ("AWS_CA_BUNDLE", bundle.to_str().unwrap())];
        let _backup = back_up(&server, "https://s3.invalid", &variables);

        let mut tunnel = accept(&proxy);
        let connect = read_head(&tunnel).unwrap();
        assert!(connect.starts_with("connect s3.invalid:443 "), "{connect}");
        assert!(connect.contains(PROXY_LOGIN), "{connect}");
        tunnel.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();

        let request =
            read_head(StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), tunnel));
        assert_eq!(request.is_ok(), is_accepted, "{request:?}");
        assert!(!request.unwrap_or_default().contains("proxy-authorization"));
    }
}

#[test]
fn a_failed_connection_names_the_ignored_proxy_variable() {
    let server = Server::start(&[]);

    let backup = back_up(&server, "http://127.0.0.1:1", &[("https_proxy", "http://127.0.0.1:1")]);

    backup.await_stderr("https_proxy is ignored: if S3 needs that proxy, set AWS_PROXY_URL");
}

#[test]
fn an_unusable_proxy_or_bundle_is_refused_by_its_name() {
    let server = Server::start(&[]);

    for variable in [
        ("AWS_PROXY_URL", "socks5://ann:swordfish@127.0.0.1:1"),
        ("AWS_CA_BUNDLE", "/nonexistent.pem"),
        ("AWS_CA_BUNDLE", "/dev/null"),
    ] {
        let mut backup = back_up(&server, "http://127.0.0.1:1", &[variable]);

        assert_eq!(backup.wait(), Some(64));
        let error = backup.stderr();
        assert!(error.contains(variable.0) && !error.contains("swordfish"), "{error}");
    }
}

#[test]
fn a_store_that_rejects_the_checksum_gets_uploads_without_it() {
    let server = Server::start(&[]);
    let bucket = TcpListener::bind("127.0.0.1:0").unwrap();
    let _backup = back_up(&server, &format!("http://{}", bucket.local_addr().unwrap()), &[]);

    let mut stored = std::collections::BTreeSet::new();
    while stored.len() < 2 {
        let mut connection = accept(&bucket);
        let head = read_head(&connection).unwrap_or_default();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = (&connection).take(length.map_or(0, |length| length.parse().unwrap()));
        let _ = io::copy(&mut body, &mut io::sink());

        let empty =
            |status| format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        let response = match head.split(' ').next() {
            Some("put") if head.contains("x-amz-checksum") => empty("400 Bad Request"),
            Some("put") => {
                stored.insert(head.lines().next().unwrap().to_owned());
                empty("200 OK\r\netag: \"1\"")
            }
            _ => EMPTY_LIST.to_owned(),
        };
        let _ = connection.write_all(response.as_bytes());
    }

    assert!(stored.iter().all(|line| line.starts_with("put /bucket/tenure/")), "{stored:?}");
}
