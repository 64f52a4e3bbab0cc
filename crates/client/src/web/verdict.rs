//! What a response means for its key, where the status alone does not say it.
//!
//! A redirect or a 409 can follow an effect, so both are stored unless they show that nothing was
//! done.

use http::header::{HOST, HeaderMap, HeaderName, HeaderValue, LOCATION, RETRY_AFTER};
use http::{StatusCode, Uri, request::Parts};
use percent_encoding::percent_decode_str;

use crate::once::idempotent::Attempt;
use crate::web::http::{StatusPolicy, Verdict};
use crate::web::owner::FORWARDED_HOST;

const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// What the verdict about a response must know of its request.
#[derive(Clone, Debug)]
pub struct RequestFacts {
    follows_unknown: bool,
    uri: Uri,
    /// The host and the scheme that the client has used, as a proxy reports them.
    host: Option<HeaderValue>,
    scheme: Option<HeaderValue>,
}

impl RequestFacts {
    /// Notes the facts of a request, before the service consumes it.
    #[must_use]
    pub fn of(request: &Parts) -> Self {
        let header = |name| request.headers.get(name).filter(|value| !value.is_empty()).cloned();
        Self {
            follows_unknown: false,
            uri: request.uri.clone(),
            host: header(FORWARDED_HOST).or_else(|| header(HOST)),
            scheme: header(FORWARDED_PROTO),
        }
    }

    /// Notes that the request runs as this attempt.
    #[must_use]
    pub fn running_as(self, attempt: &Attempt) -> Self {
        Self { follows_unknown: attempt.follows_unknown(), ..self }
    }

    /// The verdict for a response without the header `Idempotency-Outcome`.
    #[must_use]
    pub fn verdict(
        &self,
        policy: StatusPolicy,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> Verdict {
        let did_nothing = match status.as_u16() {
            307 | 308 => self.has_only_moved(location(headers)),
            409 => headers.contains_key(RETRY_AFTER),
            _ => false,
        };
        if did_nothing {
            return Verdict::Release;
        }

        // A provider responds with 409 while the first request is still running.
        let proves_nothing = self.follows_unknown && status == StatusCode::CONFLICT;
        match policy(status) {
            Verdict::Store if proves_nothing => Verdict::Ambiguous,
            verdict => verdict,
        }
    }

    /// Whether a redirect leads to `target`, whatever its query. That is a whole URL, or a path on
    /// the request's own host.
    #[must_use]
    pub fn leads_to(&self, headers: &HeaderMap, target: &str) -> bool {
        let location = location(headers).split(['?', '#']).next().unwrap_or_default();
        let own_path = location.parse::<Uri>().ok().filter(|url| {
            let host = url.authority().map(|it| without_usual_port(it.as_str()));
            host.is_some_and(|host| host.eq_ignore_ascii_case(without_usual_port(self.host())))
        });
        location == target || own_path.is_some_and(|url| url.path() == target)
    }

    fn host(&self) -> &str {
        let authority = self.uri.authority().map(http::uri::Authority::as_str);
        first_value(self.host.as_ref()).or(authority).unwrap_or_default()
    }

    /// Whether `location` is the request's own URL with another scheme or host.
    fn has_only_moved(&self, location: &str) -> bool {
        let scheme = first_value(self.scheme.as_ref()).or(self.uri.scheme_str()).unwrap_or("http");
        let host = self.host();

        let own_scheme =
            if location.starts_with("//") { format!("{scheme}:") } else { String::new() };
        let Ok(target) = format!("{own_scheme}{location}").parse::<Uri>() else { return false };
        let (Some(new_scheme), Some(new_host)) = (target.scheme_str(), target.authority()) else {
            return false;
        };

        let is_same_resource = percent_decode_str(target.path())
            .eq(percent_decode_str(self.uri.path()))
            && target.query().unwrap_or_default() == self.uri.query().unwrap_or_default();
        let is_same_origin = new_scheme.eq_ignore_ascii_case(scheme)
            && without_usual_port(new_host.as_str()).eq_ignore_ascii_case(without_usual_port(host));
        is_same_resource && !is_same_origin
    }
}

fn location(headers: &HeaderMap) -> &str {
    headers.get(LOCATION).and_then(|it| it.to_str().ok()).unwrap_or_default()
}

fn first_value(header: Option<&HeaderValue>) -> Option<&str> {
    Some(header?.to_str().ok()?.split(',').next()?.trim())
}

fn without_usual_port(host: &str) -> &str {
    host.strip_suffix(":80").or_else(|| host.strip_suffix(":443")).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::web::http::tests::{list, shared};
    use crate::web::http::{IDEMPOTENCY_OUTCOME, standard, take_outcome_header};

    #[test]
    fn statuses_and_redirects_mean_the_same_in_all_languages() {
        let shared = shared();
        for example in [list(&shared["statuses"]), list(&shared["redirects"])].concat() {
            let text = |name: &str| example[name].as_str();
            let request = http::Request::post(text("url").unwrap_or("/")).body(()).unwrap();
            let facts = RequestFacts::of(&request.into_parts().0);
            let fields = [
                ("outcome", IDEMPOTENCY_OUTCOME),
                ("retry_after", RETRY_AFTER),
                ("location", LOCATION),
            ];
            let headers = fields.map(|(field, name)| Some((name, text(field)?.parse().unwrap())));
            let mut headers = HeaderMap::from_iter(headers.into_iter().flatten());

            let status = example["status"].to_string().parse().unwrap();
            let stated = take_outcome_header(&mut headers);
            let is = match stated.unwrap_or(facts.verdict(standard, status, &headers)) {
                Verdict::Store => "store",
                Verdict::Release => "release",
                Verdict::Ambiguous => "unknown",
            };

            assert_eq!(is, example["is"], "{example}");
        }
    }
}
