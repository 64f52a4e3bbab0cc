//! Guarded objects in a real S3 server (versitygw), and in stores with faulty conditions.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)]

mod worker;

use std::fmt;
use std::io::{self, Read as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::future::join_all;
use futures_util::stream::BoxStream;
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::path::Path;
use object_store::{
    ClientOptions, CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions,
    PutPayload, PutResult, Result, UpdateVersion,
};
use tenure_guard::files::{Rejection, Token};
use tenure_guard::objects::{GuardedStore, ObjectProblem};
use worker::Worker;

/// A content size that exceeds the socket buffers between a worker and the server.
const LARGE: usize = 32 << 20;
const BUCKET: &str = "guarded";

/// The address of the server. It starts once and ends with this process.
fn server() -> SocketAddr {
    static SERVER: OnceLock<(Child, SocketAddr)> = OnceLock::new();
    let (_, address) = SERVER.get_or_init(|| {
        // A socket that is bound but does not listen reserves the port for the server.
        let reservation = tokio::net::TcpSocket::new_v4().unwrap();
        reservation.set_reuseaddr(true).unwrap();
        reservation.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = reservation.local_addr().unwrap();
        let directory = tempfile::tempdir().unwrap().keep();
        std::fs::create_dir(directory.join(BUCKET)).unwrap();
        // The shell stops the server when its input is closed, which happens whenever this process
        // ends.
        let script = r#""$1" --access tests --secret secret --port "$2" posix "$0" > "$0.log" 2>&1 &
            read -r _; kill $!; wait $!; rm -rf "$0" "$0.log""#;
        let shell = Command::new("sh")
            .args(["-c", script])
            .arg(&directory)
            .arg(versitygw())
            .arg(address.to_string())
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let begin = Instant::now();
        while TcpStream::connect(address).is_err() {
            if begin.elapsed() > Duration::from_secs(60) {
                panic!("{}", std::fs::read_to_string(directory.with_extension("log")).unwrap());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        (shell, address)
    });
    *address
}

/// The path of the S3 server binary: taken from `$VERSITYGW`, or built from its Go module.
fn versitygw() -> PathBuf {
    if let Some(program) = std::env::var_os("VERSITYGW") {
        return program.into();
    }
    let program = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("versitygw");
    let built = Command::new("go")
        .args(["build", "-o"])
        .arg(&program)
        .arg("github.com/versity/versitygw/cmd/versitygw")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/harness/objects"))
        .status();
    assert!(built.expect("Go is needed to build versitygw").success());
    program
}

/// A client without TLS that uses a new connection for each request.
#[derive(Debug)]
struct Http;

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> Result<HttpClient> {
        Ok(HttpClient::new(Self))
    }
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |error: hyper::Error| HttpError::new(HttpErrorKind::Unknown, error);
        let server = request.uri().authority().unwrap().to_string();
        let stream = tokio::net::TcpStream::connect(&server).await;
        let stream = stream.map_err(|error| HttpError::new(HttpErrorKind::Connect, error))?;
        request.headers_mut().insert("host", server.parse().unwrap());
        *request.uri_mut() = request.uri().path_and_query().unwrap().clone().into();
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
        tokio::spawn(connection);
        let (parts, body) = sender.send_request(request).await.map_err(failed)?.into_parts();
        Ok(HttpResponse::from_parts(parts, HttpResponseBody::new(body.map_err(failed))))
    }
}

fn s3_at(address: &str) -> Arc<dyn ObjectStore> {
    let s3 = AmazonS3Builder::new()
        .with_endpoint(format!("http://{address}"))
        .with_http_connector(Http)
        .with_allow_http(true)
        .with_bucket_name(BUCKET)
        .with_access_key_id("tests")
        .with_secret_access_key("secret");
    Arc::new(s3.build().unwrap())
}

fn s3() -> Arc<dyn ObjectStore> {
    s3_at(&server().to_string())
}

/// A path in a new directory, which no other test uses.
fn fresh() -> Path {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    Path::from(format!("{}/report", NEXT.fetch_add(1, Ordering::Relaxed)))
}

const WORKER_ENTRY: &str = "a_worker_that_was_frozen_before_its_write_is_refused";

/// The entry point of the [`Worker`] processes: read the object, pause, and write it with token 33.
#[tokio::main(flavor = "current_thread")]
async fn work(task: &[&str]) {
    let [how, address, path, size] = *task else { panic!("{task:?}") };
    let (store, path) = (s3_at(address), Path::from(path));
    let content = b"old".repeat(size.parse().unwrap());
    if how == "guarded" {
        let mut object = GuardedStore::new(store).open(path, Token::new(33)).await.unwrap();
        worker::pause_at("ready");
        match object.write(content).await {
            Ok(()) => println!("written"),
            Err(error) => println!("refused: {error}"),
        }
    } else {
        worker::pause_at("ready");
        store.put(&path, content.into()).await.unwrap();
        println!("written");
    }
}

fn start_worker(how: &str, address: SocketAddr, path: &Path, size: usize) -> Worker {
    let mut worker = Worker::start(&[how, &address.to_string(), path.as_ref(), &size.to_string()]);
    worker.expect_line("ready");
    worker
}

/// A new worker writes while the old one is frozen. Then the old one continues.
async fn overtake(how: &str, path: &Path, mut frozen: Worker) {
    let guarded = GuardedStore::new(s3());
    if how == "guarded" {
        guarded.open(path.clone(), Token::new(34)).await.unwrap().write("new").await.unwrap();
        frozen.thaw();
        let refusal = frozen.expect_line("refused");
        assert!(refusal.contains("token 33 is stale, token 34 has already written"), "{refusal}");
        assert_eq!(guarded.read(path.clone()).await.unwrap(), "new");
    } else {
        s3().put(path, "new".into()).await.unwrap();
        frozen.thaw();
        frozen.expect_line("written");
        assert_eq!(s3().get_range(path, 0..3).await.unwrap(), "old", "this is what a guard is for");
    }
}

#[test]
fn a_worker_that_was_frozen_before_its_write_is_refused() {
    worker::divert(work);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for how in ["guarded", "unguarded"] {
        let path = fresh();
        let mut old = start_worker(how, server(), &path, 1);
        old.freeze();
        old.resume();
        runtime.block_on(overtake(how, &path, old));
    }
}

#[tokio::test]
async fn a_worker_that_is_frozen_in_the_middle_of_its_write_is_refused() {
    for how in ["guarded", "unguarded"] {
        let path = fresh();
        let gate = Gate::new();
        let mut old = start_worker(how, gate.address, &path, LARGE);
        old.resume();
        gate.reached.recv().unwrap();
        old.freeze();
        gate.open.send(()).unwrap();
        overtake(how, &path, old).await;
    }
}

/// A proxy that stops the first large request in the middle.
struct Gate {
    address: SocketAddr,
    reached: mpsc::Receiver<()>,
    open: mpsc::Sender<()>,
}

impl Gate {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let ((say, reached), (open, opened)) = (mpsc::channel(), mpsc::channel());
        let opened = Arc::new(Mutex::new(opened));
        std::thread::spawn(move || {
            for client in listener.incoming().map(Result::unwrap) {
                let server = TcpStream::connect(server()).unwrap();
                let (mut responses, mut back) =
                    (server.try_clone().unwrap(), client.try_clone().unwrap());
                std::thread::spawn(move || io::copy(&mut responses, &mut back));
                let (say, opened) = (say.clone(), opened.clone());
                std::thread::spawn(move || {
                    let half = io::copy(&mut (&client).take(LARGE as u64 / 8), &mut &server)?;
                    if half == LARGE as u64 / 8 {
                        say.send(()).unwrap();
                        opened.lock().unwrap().recv().unwrap();
                    }
                    io::copy(&mut &client, &mut &server)?;
                    server.shutdown(std::net::Shutdown::Write)
                });
            }
        });
        Self { address, reached, open }
    }
}

#[tokio::test]
async fn one_of_32_writes_with_one_etag_wins() {
    let (s3, path) = (s3(), fresh());
    // Each content is different, because equal ones would have the same ETag.
    let put = async |round: &str, mode: PutMode| {
        let puts =
            (0..32).map(|n| s3.put_opts(&path, format!("{round} {n}").into(), mode.clone().into()));
        join_all(puts).await.into_iter().filter_map(Result::ok).collect::<Vec<_>>()
    };
    let mut winners = put("create", PutMode::Create).await;
    for round in ["one", "two", "three"] {
        assert_eq!(winners.len(), 1, "before round {round}");
        winners = put(round, PutMode::Update(winners.remove(0).into())).await;
    }
    assert_eq!(winners.len(), 1);
}

/// An S3 ETag only depends on the content, so the token must be part of the content.
#[tokio::test]
async fn a_token_that_is_raised_over_the_same_content_shuts_out_the_older_one() {
    let (s3, path) = (s3(), fresh());
    let store = GuardedStore::new(s3.clone());
    let mut old = store.open(path.clone(), Token::new(33)).await.unwrap();
    old.write("same").await.unwrap();
    let seen = s3.head(&path).await.unwrap();

    let mut new = store.open(path.clone(), Token::new(34)).await.unwrap();
    assert_eq!(new.read().await.unwrap(), "same");
    let seen = UpdateVersion { e_tag: seen.e_tag, version: seen.version };
    let late = s3.put_opts(&path, "late".into(), PutMode::Update(seen).into()).await;
    assert!(matches!(late, Err(Error::Precondition { .. })), "{late:?}");
    assert!(old.write("same").await.unwrap_err().is_stale());
    assert!(old.read().await.unwrap_err().is_stale());
    assert!(store.open(path.clone(), Token::new(33)).await.unwrap_err().is_stale());
    new.write("new").await.unwrap();
    assert_eq!(store.read(path).await.unwrap(), "new");
}

/// Faults of a store, or of the connection to it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The store writes the object, and the connection breaks before the response.
    LosesResponses,
    /// Like `LosesResponses`, but the client resends the request automatically.
    LosesResponsesAndRetries,
    IgnoresIfNoneMatch,
    IgnoresIfMatch,
    /// The store compares the ETag first, and writes later without checking again.
    Races,
    RefusesQuotes,
    RefusesAllEtags,
    /// The store rejects every second write with 409, like S3 during another request.
    Conflicts,
    /// Another client deletes the object just before the first write.
    Deletes,
}

/// Wraps the real S3 store and injects a fault.
#[derive(Clone, Debug)]
struct Faulty {
    s3: Arc<dyn ObjectStore>,
    fault: Fault,
    writes: Arc<AtomicU64>,
}

impl Faulty {
    fn new(fault: Fault) -> Self {
        Self { s3: s3(), fault, writes: Arc::default() }
    }

    fn guarded(&self) -> GuardedStore {
        GuardedStore::new(Arc::new(self.clone()))
    }
}

impl fmt::Display for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a store that {:?}", self.fault)
    }
}

#[async_trait]
impl ObjectStore for Faulty {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        mut options: PutOptions,
    ) -> Result<PutResult> {
        let refusal = || Error::Precondition { path: path.to_string(), source: "412".into() };
        let fault = self.fault;
        let is_probe = path.as_ref().ends_with("tenure-probe");
        match (fault, &mut options.mode) {
            (Fault::Conflicts, _)
                if self.writes.fetch_add(1, Ordering::Relaxed).is_multiple_of(2) =>
            {
                return Err(Error::AlreadyExists { path: path.to_string(), source: "409".into() });
            }
            (Fault::Deletes, _)
                if !is_probe && self.writes.fetch_add(1, Ordering::Relaxed) == 0 =>
            {
                self.s3.delete(path).await?;
            }
            (Fault::IgnoresIfNoneMatch, mode @ PutMode::Create) => *mode = PutMode::Overwrite,
            (Fault::IgnoresIfMatch, mode @ PutMode::Update(_)) => *mode = PutMode::Overwrite,
            (Fault::Races, mode @ PutMode::Update(_)) => {
                let PutMode::Update(version) = std::mem::replace(mode, PutMode::Overwrite) else {
                    unreachable!()
                };
                if self.s3.head(path).await?.e_tag != version.e_tag {
                    return Err(refusal());
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            (Fault::RefusesQuotes, PutMode::Update(UpdateVersion { e_tag: Some(tag), .. })) => {
                if tag.contains('"') {
                    return Err(refusal());
                }
                *tag = format!("\"{tag}\"");
            }
            (Fault::RefusesAllEtags, PutMode::Update(_)) => return Err(refusal()),
            _ => {}
        }
        let put = self.s3.put_opts(path, payload.clone(), options.clone()).await;
        match fault {
            // Do not inject the fault into writes of the probe object, or the store would fail the
            // initial test for conditional writes.
            _ if is_probe => put,
            Fault::LosesResponses => {
                put?;
                Err(Error::Generic { store: "test", source: "the connection was closed".into() })
            }
            Fault::LosesResponsesAndRetries => {
                put?;
                self.s3.put_opts(path, payload, options).await
            }
            _ => put,
        }
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.s3.get_opts(path, options).await
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("no guard needs this")
    }

    fn delete_stream(
        &self,
        _: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        unreachable!("no guard needs this")
    }

    fn list(&self, _: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        unreachable!("no guard needs this")
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!("no guard needs this")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("no guard needs this")
    }
}

#[tokio::test]
async fn a_write_succeeds_even_if_its_response_is_lost() {
    for fault in [Fault::LosesResponses, Fault::LosesResponsesAndRetries] {
        let (faulty, path) = (Faulty::new(fault), fresh());
        let mut object = faulty.guarded().open(path.clone(), Token::new(34)).await.unwrap();
        object.write("one").await.unwrap();
        object.write("two").await.unwrap();
        assert_eq!(object.read().await.unwrap(), "two", "{fault:?}");

        // If a newer worker has opened the object meanwhile, the older one must still stop.
        GuardedStore::new(s3()).open(path, Token::new(35)).await.unwrap();
        assert!(object.write("three").await.unwrap_err().is_stale(), "{fault:?}");
    }
}

#[tokio::test]
async fn a_conflict_with_a_concurrent_request_is_retried() {
    for fault in [Fault::Conflicts, Fault::Deletes] {
        let s3: Arc<dyn ObjectStore> = Arc::new(object_store::memory::InMemory::new());
        GuardedStore::new(s3.clone()).open("a/report", Token::new(33)).await.unwrap();
        let store = GuardedStore::new(Arc::new(Faulty { s3, fault, writes: Arc::default() }));
        for path in ["a/report", "b/new"] {
            let mut object = store
                .open(path, Token::new(34))
                .await
                .unwrap_or_else(|error| panic!("{fault:?}: {error}"));
            object.write("one").await.unwrap();
            assert_eq!(store.read(path).await.unwrap(), "one", "{fault:?}");
        }
    }
}

#[tokio::test]
async fn a_store_that_does_not_refuse_is_refused() {
    let faults =
        [Fault::IgnoresIfNoneMatch, Fault::IgnoresIfMatch, Fault::Races, Fault::RefusesAllEtags];
    for fault in faults {
        let (faulty, path) = (Faulty::new(fault), fresh());
        s3().put(&path, "precious".into()).await.unwrap();
        let error = faulty.guarded().adopt(path.clone(), Token::new(34)).await.unwrap_err();
        assert!(matches!(error.problem, ObjectProblem::CannotGuard(_)), "{fault:?}: {error}");
        assert_eq!(s3().get(&path).await.unwrap().bytes().await.unwrap(), "precious");
    }
    let local = Arc::new(object_store::memory::InMemory::new());
    GuardedStore::new(local).open("a", Token::new(34)).await.unwrap();
}

#[tokio::test]
async fn unquoted_etags_are_used_if_the_store_needs_them() {
    let (faulty, path) = (Faulty::new(Fault::RefusesQuotes), fresh());
    let mut old = faulty.guarded().open(path.clone(), Token::new(33)).await.unwrap();
    old.write("old").await.unwrap();
    let mut new = faulty.guarded().open(path, Token::new(34)).await.unwrap();
    assert!(old.write("late").await.unwrap_err().is_stale());
    assert_eq!(new.read().await.unwrap(), "old");
}

/// All workers concurrently test the store with the same probe object, and then open the same
/// guarded object.
#[tokio::test]
async fn many_workers_may_begin_at_the_same_moment() {
    let path = fresh();
    let opened = join_all((1..=20).map(async |number| {
        let mut object = GuardedStore::new(s3()).open(path.clone(), Token::new(number)).await?;
        object.write(number.to_string()).await
    }));
    let opened = opened.await;
    assert!(opened[19].is_ok(), "{opened:?}");
    assert!(
        opened.iter().flat_map(|result| result.as_ref().err()).all(|error| error.is_stale()),
        "{opened:?}"
    );
    assert_eq!(GuardedStore::new(s3()).read(path).await.unwrap(), "20");
}

#[tokio::test]
async fn writes_with_an_equal_token_all_land() {
    let (store, path) = (GuardedStore::new(s3()), fresh());
    let mut one = store.open(path.clone(), Token::new(34)).await.unwrap();
    let mut two = store.open(path.clone(), Token::new(34)).await.unwrap();
    for round in 0..3 {
        one.write(format!("one {round}")).await.unwrap();
        two.write(format!("two {round}")).await.unwrap();
    }
    assert_eq!(store.read(path).await.unwrap(), "two 2");
}

#[tokio::test]
async fn an_object_is_guarded_from_its_adoption_on() {
    let (s3, path) = (s3(), fresh());
    let store = GuardedStore::new(s3.clone());
    s3.put(&path, "two\nlines".into()).await.unwrap();
    let error = store.open(path.clone(), Token::new(33)).await.unwrap_err();
    assert!(matches!(error.problem, ObjectProblem::NotGuarded), "{error}");
    assert_eq!(store.read(path.clone()).await.unwrap(), "two\nlines");

    let issuer = "0123456789abcdef0123456789abcdef";
    let token = |number| Token::new(number).of_issuer(issuer).unwrap();
    let mut old = store.adopt(path.clone(), Token::new(33)).await.unwrap();
    assert_eq!(old.read().await.unwrap(), "two\nlines");
    let mut new = store.open(path.clone(), token(34)).await.unwrap();
    let error = store.open(path.clone(), Token::new(35)).await.unwrap_err();
    assert!(
        matches!(error.problem, ObjectProblem::Refused(Rejection::OtherIssuer { .. })),
        "{error}"
    );
    let bytes = s3.get(&path).await.unwrap().bytes().await.unwrap();
    assert_eq!(bytes, format!("tenure-fence 34 {issuer} 2\ntwo\nlines"));

    // Deleting an object also deletes its highest token. Workers that had opened it cannot write
    // any more.
    s3.delete(&path).await.unwrap();
    assert!(matches!(new.write("late").await.unwrap_err().problem, ObjectProblem::Deleted));
    assert!(matches!(old.write("late").await.unwrap_err().problem, ObjectProblem::Deleted));
}
