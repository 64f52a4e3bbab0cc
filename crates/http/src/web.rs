//! The dashboard: serves the files of `web/`, which are part of the binary.
//!
//! The path of each module contains the build id, so a page never mixes modules of two releases.
//! All paths are relative, so a proxy can serve the page under any prefix. The content security
//! policy only lets the browser load and run files from this member.

use std::sync::OnceLock;

use base64::Engine as _;
use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
};
use http::{HeaderMap, Response, StatusCode};
use sha2::{Digest as _, Sha256};

use crate::body::{Body, full, plain};

const INDEX: &str = include_str!("../../../web/index.html");

macro_rules! files {
    ($($name:literal)*) => { [$(($name, include_str!(concat!("../../../web/", $name)))),*] };
}

const FILES: [(&str, &str); 27] = files! {
    "data.js" "diff.js" "dom.js" "events.js" "icon.svg" "lanes.js" "lists.js" "live.js"
    "locks.js" "login.js" "main.js" "members.js" "now.js" "dialog.js" "permissions.js" "search.js"
    "server.js" "services.js" "style.css" "users.js" "work.js" "jobs.js" "queues.js" "records.js"
    "schedules.js" "crashes.js" "decisions.js"
};

/// The data derived from the embedded files, computed once.
struct Site {
    /// The build id: a digest of all files.
    build: String,
    index: String,
    policy: HeaderValue,
}

/// The start page as it is served, and its content security policy. Prepared on first use.
fn site() -> &'static Site {
    static SITE: OnceLock<Site> = OnceLock::new();
    SITE.get_or_init(|| {
        // The build id is a digest of the files.
        let mut hasher = Sha256::new();
        for (name, text) in FILES.iter() {
            hasher.update([name.as_bytes(), &[0], text.as_bytes(), &[0]].concat());
        }
        let build = hex::encode(&hasher.finalize()[..8]);
        let index = INDEX.replace("BUILD", &build);

        // The policy allows the inline script of the page by its digest.
        let script = index
            .split_once("<script type=\"module\">")
            .and_then(|(_, rest)| rest.split_once("</script>"));
        let digest = Sha256::digest(script.map_or("", |(script, _)| script));
        let digest = base64::engine::general_purpose::STANDARD.encode(digest);
        let policy = format!(
            "default-src 'none'; script-src 'self' 'sha256-{digest}'; style-src 'self'; img-src \
             'self'; connect-src 'self'; worker-src 'self'; base-uri 'none'; form-action 'none'; \
             frame-ancestors 'none'"
        );
        let policy =
            HeaderValue::try_from(policy).unwrap_or(HeaderValue::from_static("default-src 'none'"));

        Site { build, index, policy }
    })
}

/// Serves a file under `/ui/`, or the page itself at `/`.
pub(crate) fn serve(path: &str) -> Response<Body> {
    let site = site();
    let Some(path) = path.strip_prefix("/ui/") else {
        return file_response(
            "text/html; charset=utf-8",
            site.index.as_bytes().to_vec(),
            "no-cache",
        );
    };
    let file = path.strip_prefix(site.build.as_str()).and_then(|rest| rest.strip_prefix('/'));
    match FILES.iter().find(|(name, _)| Some(*name) == file) {
        Some((name, text)) => file_response(kind_of(name), *text, "max-age=31536000, immutable"),
        None => {
            plain(StatusCode::NOT_FOUND, "this member has another build: reload the dashboard\n")
        }
    }
}

fn kind_of(name: &str) -> &'static str {
    match name.rsplit_once('.') {
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}

fn file_response(
    kind: &'static str,
    body: impl Into<Bytes>,
    cache: &'static str,
) -> Response<Body> {
    let mut response = Response::new(full(body));
    set_page_headers(response.headers_mut(), kind, cache, site().policy.clone());
    response
}

/// Sets the content type, the caching and the security headers of a page or one of its files.
pub fn set_page_headers(
    headers: &mut HeaderMap,
    kind: &'static str,
    cache: &'static str,
    policy: HeaderValue,
) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(cache));
    headers.insert(CONTENT_SECURITY_POLICY, policy);
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_modules_of_another_build_are_not_served() {
        let index = serve("/");
        assert_eq!(index.status(), StatusCode::OK);
        assert!(index.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap().contains("'sha256-"));
        assert_eq!(serve(&format!("/ui/{}/main.js", site().build)).status(), StatusCode::OK);
        assert_eq!(serve("/ui/0000000000000000/main.js").status(), StatusCode::NOT_FOUND);
        assert_eq!(
            serve(&format!("/ui/{}/../main.js", site().build)).status(),
            StatusCode::NOT_FOUND
        );
    }

    #[test]
    fn the_page_is_below_128_kb_when_it_is_compressed() {
        let mut all = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        for (_, text) in FILES.iter().chain([&("index.html", INDEX)]) {
            std::io::Write::write_all(&mut all, text.as_bytes()).unwrap();
        }

        let bytes = all.finish().unwrap().len();
        assert!(bytes < 128_000, "{bytes} bytes");
    }

    #[test]
    fn every_module_that_is_imported_is_there() {
        for (file, text) in FILES.iter().chain([&("index.html", INDEX)]) {
            let paths = text.split(['"', '\'']).filter_map(|word| word.strip_prefix("./"));
            for wanted in paths.filter(|path| *path != "tour/") {
                let name = wanted.strip_prefix("ui/BUILD/").unwrap_or(wanted);
                assert!(FILES.iter().any(|(known, _)| *known == name), "{file} wants {name}");
            }
        }
    }
}
