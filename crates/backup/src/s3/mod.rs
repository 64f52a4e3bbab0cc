//! The S3 client of `object_store`, on the HTTP and TLS libraries of the rest of Tenure.

mod proxy;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientOptions, RetryConfig};
use tenure_certs::{ServerVerifier, crypto_provider};
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use self::proxy::ProxyConnector;

/// A client for a bucket. Endpoint, region and credentials come from the `AWS_*` variables, or
/// from the role of the machine or the pod.
///
/// A bucket with Object Lock refuses an upload without a checksum, and some other stores refuse one
/// that has it. So the second client is the same, but sends none.
pub(crate) fn open(bucket: &str) -> Result<[AmazonS3; 2], String> {
    // Callers retry too, and report the reason meanwhile.
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: Duration::from_secs(20),
        ..RetryConfig::default()
    };
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);

    // Not every compatible store can delete many objects in one request.
    let plain = builder.with_disable_bulk_delete(true).with_http_connector(Http::new()?);
    let checked = match plain.get_config_value(&AmazonS3ConfigKey::Checksum) {
        None => plain.clone().with_checksum_algorithm(Checksum::SHA256),
        Some(_) => plain.clone(),
    };

    let build = |builder: AmazonS3Builder| builder.build().map_err(|error| error.to_string());
    Ok([build(checked)?, build(plain)?])
}

/// What a failed connection should say about the proxy.
pub(crate) fn connection_hint() -> Option<String> {
    proxy::hint(variable)
}

/// Whether an operation has failed before its request could be sent.
pub(crate) fn is_connection_error(error: &(dyn std::error::Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .filter_map(|cause| cause.downcast_ref())
        .any(|error: &HttpError| error.kind() == HttpErrorKind::Connect)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Trusts the authorities in `AWS_CA_BUNDLE`, or else those of the system.
fn tls_config() -> Result<ClientConfig, String> {
    let provider = Arc::new(crypto_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions");

    let Some(file) = variable("AWS_CA_BUNDLE").map(PathBuf::from) else {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        return Ok(builder.with_root_certificates(roots).with_no_client_auth());
    };

    let unusable = |reason: String| format!("AWS_CA_BUNDLE: {reason}");
    let pem = tenure_certs::read(&file).map_err(unusable)?;
    let roots = tenure_certs::roots(&file, &pem).map_err(unusable)?;
    let inner = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build();
    let verifier = ServerVerifier {
        inner: inner.map_err(|error| unusable(error.to_string()))?,
        pinned: tenure_certs::chain(&file, &pem).map_err(unusable)?,
    };
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

#[derive(Clone, Debug)]
struct Http {
    client: Client<HttpsConnector<ProxyConnector>, HttpRequestBody>,
    proxy: ProxyConnector,
}

impl Http {
    fn new() -> Result<Self, String> {
        let proxy = ProxyConnector::new(variable)?;
        let https = HttpsConnectorBuilder::new().with_tls_config(tls_config()?).https_or_http();
        let connector = https.enable_http1().wrap_connector(proxy.clone());
        Ok(Self { client: Client::builder(TokioExecutor::new()).build(connector), proxy })
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.proxy.add_login(&mut request);
        let response = self.client.request(request).await.map_err(|error| {
            let kind =
                if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request };
            HttpError::new(kind, error)
        })?;
        let interrupted = |error| HttpError::new(HttpErrorKind::Interrupted, error);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(interrupted))))
    }
}
