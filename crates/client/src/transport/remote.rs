//! Connects to a server, in plain text or with TLS.
//!
//! An endpoint with `https://` always uses TLS, and so does one without a scheme if [`TlsOptions`]
//! are set. The certificate of the server must contain the host of the endpoint. Certificate files
//! are read again for each connection, so renewed ones are used without a restart. If TLS fails,
//! the error explains what to do.

use std::future::Future;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    AlertDescription as Alert, CertificateError, ClientConfig, DigitallySignedStruct,
    Error as TlsError, RootCertStore, SignatureScheme,
};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use crate::transport::declare::setters;
use crate::transport::dns::{HostName, Resolver};
use crate::transport::error::{Error, root_cause};

/// A connection could not be made. The message explains why, and often what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConnectError(pub(crate) String);

/// Certificates and other settings for TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    ca: Option<PathBuf>,
    pair: Option<(PathBuf, PathBuf)>,
    server_name: Option<String>,
    skip_verify: bool,
}

setters! { impl TlsOptions;
    /// A PEM file with the certificate authorities to trust. By default, those of the system.
    fn ca_file(it, file: impl Into<PathBuf>) { it.ca = Some(file.into()) }

    /// The client's certificate and private key, as PEM files. The certificate's common name is the
    /// user name.
    fn cert_files(it, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) {
        it.pair = Some((cert.into(), key.into()))
    }

    /// The name that the server's certificate must contain, instead of the endpoint's host.
    fn server_name(it, name: impl Into<String>) { it.server_name = Some(name.into()) }

    /// DANGER: accepts every certificate. Only for tests.
    fn danger_skip_verify(it) { it.skip_verify = true }
}

/// A server to connect to.
#[derive(Clone, Debug)]
pub struct Remote {
    endpoint: Endpoint,
    /// `None` if the endpoint has an IP address.
    host_name: Option<HostName>,
    tls: Option<Tls>,
}

#[derive(Clone, Debug)]
struct Tls {
    options: TlsOptions,
    name: ServerName<'static>,
    /// The TLS error that ended the last connection, if any. With TLS 1.3, a server rejects a
    /// client certificate only after the client has sent data.
    last_error: Arc<Mutex<Option<String>>>,
    /// Whether either side has refused the other's certificate, since the last handshake.
    has_certificate_problem: Arc<AtomicBool>,
}

impl Remote {
    /// Parses an endpoint. `text` is `host:port`, optionally after `http://` or `https://`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `text` is malformed.
    pub fn new(text: &str, tls: Option<&TlsOptions>) -> Result<Self, Error> {
        let text = text.trim();
        let (scheme, authority) = match text.split_once("://") {
            Some((scheme @ ("http" | "https"), authority)) => (scheme, authority),
            Some((scheme, _)) => {
                return Err(Error::Invalid(format!(
                    "`{text}`: unknown scheme `{scheme}`: use http or https"
                )));
            }
            None if tls.is_some() => ("https", text),
            None => ("http", text),
        };

        let authority = authority.trim_end_matches('/');
        let host_and_port = authority
            .rsplit_once(':')
            .filter(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        let Some((host, _)) = host_and_port else {
            return Err(Error::Invalid(format!(
                "`{text}` is not an endpoint: write host:port, such as 127.0.0.1:2379"
            )));
        };

        let invalid = |error: &dyn std::fmt::Display| {
            Error::Invalid(format!("`{text}` is not an endpoint: {error}"))
        };
        // This module handles TLS, so `tonic` must not.
        let endpoint = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(|error| invalid(&error))?;
        let host = host.trim_matches(['[', ']']);
        let host_name = HostName::new(host);
        if scheme == "http" {
            return Ok(Self { endpoint, host_name, tls: None });
        }

        let origin =
            format!("https://{authority}").parse::<Uri>().map_err(|error| invalid(&error))?;
        let options = tls.cloned().unwrap_or_default();
        let name = options.server_name.as_deref().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name).map_err(|error| invalid(&error))?;
        let tls = Tls {
            options,
            name,
            last_error: Arc::default(),
            has_certificate_problem: Arc::default(),
        };
        Ok(Self { endpoint: endpoint.origin(origin), host_name, tls: Some(tls) })
    }

    /// Changes the connection settings.
    #[must_use]
    pub fn with(self, change: impl FnOnce(Endpoint) -> Endpoint) -> Self {
        Self { endpoint: change(self.endpoint), ..self }
    }

    /// The server's address, as `host:port`.
    pub fn authority(&self) -> String {
        self.endpoint.uri().authority().map_or_else(String::new, ToString::to_string)
    }

    pub(crate) fn host_name(&self) -> Option<&HostName> {
        self.host_name.as_ref()
    }

    pub(crate) fn has_certificate_problem(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_certificate_problem.load(Ordering::Relaxed))
    }

    fn tcp_connector(&self) -> HttpConnector<Resolver> {
        let mut tcp = HttpConnector::new_with_resolver(Resolver(self.host_name.clone()));
        tcp.set_nodelay(true);
        // The addresses of a name share this time, so a silent one does not hide the others.
        tcp.set_connect_timeout(self.endpoint.get_connect_timeout());
        tcp
    }

    /// Returns a channel that connects when it is first used, and reconnects.
    pub fn connect_lazy(&self) -> Channel {
        let tcp = self.tcp_connector();
        match self.tls.clone() {
            None => self.endpoint.connect_with_connector_lazy(tcp),
            Some(tls) => self.endpoint.connect_with_connector_lazy(Connector { tcp, tls }),
        }
    }

    /// Connects to the server.
    ///
    /// # Errors
    /// The server cannot be reached, or TLS fails.
    pub async fn connect(&self) -> Result<Channel, ConnectError> {
        // The lookup must not count against the connect timeout.
        if let Some(host_name) = &self.host_name {
            host_name.await_first_lookup().await;
        }

        let tcp = self.tcp_connector();
        let connected = match self.tls.clone() {
            None => self.endpoint.connect_with_connector(tcp).await,
            Some(tls) => self.endpoint.connect_with_connector(Connector { tcp, tls }).await,
        };
        connected.map_err(|error| ConnectError(self.explain(root_cause(&error))))
    }

    /// Formats a failed call as the server's address and the reason.
    pub(crate) fn failure(&self, reason: String) -> String {
        format!("{}: {}", self.authority(), self.explain(reason))
    }

    /// Adds what is known about DNS and TLS to the reason for a failed call.
    pub fn explain(&self, reason: String) -> String {
        let reason = self.explain_tls(reason);
        match self.host_name.as_ref().and_then(HostName::problem) {
            Some(problem) if !reason.contains(&problem) => format!("{reason} ({problem})"),
            _ => reason,
        }
    }

    /// Returns the TLS error that ended the last connection, or `reason` if there was none.
    fn explain_tls(&self, reason: String) -> String {
        let Some(tls) = &self.tls else { return reason };
        match lock(&tls.last_error).take() {
            Some(last_error) => last_error,
            // A server may disconnect before this client has read its reason.
            None if reason == "operation was canceled" && tls.options.pair.is_some() => {
                "the server ended the connection: it may not accept this client's certificate"
                    .to_owned()
            }
            None => reason,
        }
    }
}

struct Connector {
    tcp: HttpConnector<Resolver>,
    tls: Tls,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<ErrorRecordingStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let mut tcp = self.tcp.clone();
        let tls = self.tls.clone();
        Box::pin(async move {
            *lock(&tls.last_error) = None;
            let config = tls.config().inspect_err(|_| tls.set_certificate_problem(true));
            let config = config.map_err(io::Error::other)?;
            let stream = tcp
                .call(uri)
                .await
                .map_err(|error| io::Error::other(root_cause(&error)))?
                .into_inner();
            let stream =
                TlsConnector::from(Arc::new(config)).connect(tls.name.clone(), stream).await;
            let stream = stream.map_err(|error| io::Error::other(tls.record_error(&error)))?;
            tls.set_certificate_problem(false);
            Ok(TokioIo::new(ErrorRecordingStream { stream, tls }))
        })
    }
}

impl Tls {
    fn config(&self) -> Result<ClientConfig, String> {
        #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?;
        let builder = match &self.options.ca {
            _ if self.options.skip_verify => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider))),
            Some(file) => builder.with_root_certificates(roots(file)?),
            None => builder.with_root_certificates(system_roots()?),
        };
        let mut config = match &self.options.pair {
            Some((cert, key)) => builder
                .with_client_auth_cert(certificates(cert)?, private_key(key)?)
                .map_err(|error| {
                    format!(
                        "{} and {} cannot be used together: {error}",
                        cert.display(),
                        key.display()
                    )
                })?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    fn set_certificate_problem(&self, has_problem: bool) {
        self.has_certificate_problem.store(has_problem, Ordering::Relaxed);
    }

    /// Notes whether a certificate has caused an error, and returns its description.
    fn record_error(&self, error: &io::Error) -> String {
        let cause = error.get_ref().and_then(|error| error.downcast_ref::<TlsError>());
        if matches!(cause, Some(TlsError::InvalidCertificate(_) | TlsError::AlertReceived(_))) {
            self.set_certificate_problem(true);
        }
        self.describe_error(error)
    }

    /// Explains why TLS failed, and what to do.
    fn describe_error(&self, error: &io::Error) -> String {
        let Some(cause) = error.get_ref().and_then(|error| error.downcast_ref::<TlsError>()) else {
            return match error.kind() {
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                    "the server closed the connection during the TLS handshake".to_owned()
                }
                _ => error.to_string(),
            };
        };

        let clocks = "it has expired, or the clocks of the two machines differ";
        match cause {
            TlsError::InvalidMessage(_) | TlsError::AlertReceived(Alert::InsufficientSecurity) => {
                "the server speaks plain text, but this client uses TLS: write http:// before the \
                 address, or give the server certificates (--auto-tls)"
                    .to_owned()
            }

            // This client refuses the server's certificate.
            TlsError::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => "the authority of the server's certificate is not trusted: set --cacert FILE \
                 (`tenure certs ca` prints the authority of a cluster)"
                .to_owned(),
            TlsError::InvalidCertificate(CertificateError::NotValidForNameContext {
                expected,
                presented,
            }) => {
                // The presented names look like `DnsName("a.example")`. Cluster members also have
                // an internal name, which is a URL and is omitted here.
                let names = presented.iter().filter(|name| !name.contains("://"));
                let names: Vec<&str> = names
                    .map(|name| {
                        name.split('(').next_back().unwrap_or(name).trim_matches(['"', ')'])
                    })
                    .collect();
                let host = expected.to_str();
                format!(
                    "the server's certificate is for {}, not for `{host}`: use one of these names",
                    names.join(", ")
                )
            }
            TlsError::InvalidCertificate(CertificateError::NotValidForName) => {
                "the server's certificate does not contain the host of the endpoint".to_owned()
            }
            TlsError::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => format!("the server's certificate is not valid now: {clocks}"),
            // `rustls` has no error variant for an unsupported certificate version.
            TlsError::InvalidCertificate(CertificateError::Other(cause))
                if cause.to_string().contains("UnsupportedCertVersion") =>
            {
                "the server's certificate has X.509 version 1, but TLS needs version 3: create one \
                 with extensions"
                    .to_owned()
            }

            // The server refuses this client's certificate.
            TlsError::AlertReceived(Alert::CertificateExpired) => {
                format!("the server refuses this client's certificate: {clocks}")
            }
            TlsError::AlertReceived(Alert::CertificateRevoked) => {
                "this client's certificate was revoked".to_owned()
            }
            TlsError::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
                "the server does not trust the authority of this client's certificate".to_owned()
            }
            TlsError::AlertReceived(
                Alert::BadCertificate | Alert::UnsupportedCertificate | Alert::CertificateUnknown,
            ) => "the server refuses this client's certificate, which may have another purpose: \
                check it with `tenure certs show FILE`"
                .to_owned(),
            TlsError::AlertReceived(Alert::CertificateRequired) => {
                "the server accepts only clients with a certificate: set --cert and \
                 --key"
                    .to_owned()
            }

            cause => cause.to_string(),
        }
    }
}

/// A TLS stream that records the TLS error that ended it.
struct ErrorRecordingStream {
    stream: TlsStream<TcpStream>,
    tls: Tls,
}

impl ErrorRecordingStream {
    fn record_error<T>(&self, done: io::Result<T>) -> Poll<io::Result<T>> {
        Poll::Ready(done.inspect_err(|error| {
            if error.get_ref().is_some_and(|error| error.is::<TlsError>()) {
                *lock(&self.tls.last_error) = Some(self.tls.record_error(error));
            }
        }))
    }
}

impl AsyncRead for ErrorRecordingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let done = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        self.record_error(done)
    }
}

impl AsyncWrite for ErrorRecordingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let done = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        self.record_error(done)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let done = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts));
        self.record_error(done)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    tenure_text::read_bytes(file).map_err(|error| format!("{}: {error}", file.display()))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    match tenure_text::pem(&read(file)?) {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{} contains no PEM certificate", file.display())),
        Err(reason) => Err(format!("{} is not valid PEM: {reason}", file.display())),
    }
}

fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let pem = read(file)?;
    let file = file.display();
    if tenure_text::decode_lossy(&pem).contains("ENCRYPTED") {
        return Err(format!(
            "the private key in {file} is encrypted: decrypt it with `openssl pkey -in {file} -out \
             NEW.key`"
        ));
    }

    let keys =
        tenure_text::pem(&pem).map_err(|reason| format!("{file} is not valid PEM: {reason}"));
    keys?.into_iter().next().ok_or_else(|| format!("{file} contains no PEM private key"))
}

fn roots(file: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for root in certificates(file)? {
        roots.add(root).map_err(|error| {
            format!("{} contains no certificate authority: {error}", file.display())
        })?;
    }
    Ok(roots)
}

/// The authorities that the system trusts. There are many, so they are read only once.
fn system_roots() -> Result<Arc<RootCertStore>, String> {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let roots = ROOTS.get_or_init(|| {
        let mut roots = RootCertStore::empty();
        // Ignores invalid certificates, which some systems have.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    if roots.is_empty() {
        return Err("this system trusts no certificate authorities: set --cacert FILE".to_owned());
    }
    Ok(roots.clone())
}

/// A verifier that accepts any certificate, as long as the server proves that it has the private
/// key.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls12_signature(
            message,
            certificate,
            signed,
            &self.0.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls13_signature(
            message,
            certificate,
            signed,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
