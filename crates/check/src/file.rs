//! The file `check.toml`: how to start and trigger the program, and what its providers do.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method};
use serde::Deserialize;
use serde_json::Value;
use tenure_gate::config::{Pattern, Settings};

/// A file to begin with.
pub const TEMPLATE: &str = include_str!("template.toml");

const DEFAULT_PATIENCE: f64 = 3.0;
const PATIENCE_MAX: f64 = 600.0;
const COMMANDS_MAX: usize = 16;
/// The variables that each run sets itself.
const RESERVED_VARIABLES: [&str; 7] =
    ["ID", "PORT", "SCRATCH", "SMTP_HOST", "SMTP_PORT", "SMTP_URL", "TENURE_ENDPOINTS"];

/// The index of a route in [`CheckFile::routes`].
pub(crate) type RouteId = usize;
/// The mail server has one route, which every file has.
pub(crate) const MAIL: RouteId = 0;

/// A valid file.
#[derive(Debug)]
pub struct CheckFile {
    pub(crate) text: String,
    pub(crate) commands: Vec<String>,
    pub(crate) trigger: Trigger,
    pub(crate) gate: Option<String>,
    pub(crate) setup: Option<String>,
    pub(crate) state: Option<String>,
    pub(crate) restore: Option<String>,
    pub(crate) patience: Duration,
    pub(crate) allowed_ports: Vec<u16>,
    /// The names of the variables that have the stand-ins' addresses.
    pub(crate) providers: Vec<String>,
    pub(crate) routes: Vec<Route>,
}

/// What makes the program work.
#[derive(Debug)]
pub(crate) enum Trigger {
    Request(Request),
    Job {
        queue: String,
        payload: String,
    },
    /// The first command is repeated until it exits with 0.
    Script,
    /// The program takes a lock, or leads.
    Exclusive,
}

/// An HTTP request to the program. Its texts may have placeholders.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) target: String,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
}

#[derive(Debug, Default)]
pub(crate) struct Route {
    /// Unique in its file.
    pub(crate) name: String,
    pub(crate) provider: String,
    pub(crate) pattern: Pattern,
    pub(crate) kind: RouteKind,
    pub(crate) key: Option<String>,
    pub(crate) forgets: Option<Duration>,
    pub(crate) decline: Option<u16>,
    pub(crate) undoes: Option<RouteId>,
    pub(crate) finds: Option<RouteId>,
    pub(crate) reply: Option<String>,
    pub(crate) fence: Option<String>,
    pub(crate) webhook: Option<Request>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RouteKind {
    /// Each call has an effect of its own.
    #[default]
    Effect,
    /// A repeat changes nothing more.
    Overwrite,
    Read,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFile {
    run: RawCommands,
    request: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    body: Option<String>,
    job: Option<String>,
    #[serde(default)]
    exclusive: bool,
    gate: Option<String>,
    setup: Option<String>,
    state: Option<String>,
    restore: Option<String>,
    patience: Option<f64>,
    #[serde(default)]
    allow: Vec<u16>,
    #[serde(default)]
    provider: BTreeMap<String, BTreeMap<String, RawRoute>>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a command in quotes, or a list of them")]
enum RawCommands {
    One(String),
    Several(Vec<String>),
}

#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a route's options in braces. Fields such as `state` belong above the providers"
)]
struct RawRoute {
    key: Option<String>,
    forgets: Option<String>,
    decline: Option<u16>,
    undoes: Option<String>,
    finds: Option<String>,
    reply: Option<String>,
    #[serde(default)]
    harmless: bool,
    fence: Option<String>,
    webhook: Option<RawWebhook>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { request = \"POST /webhooks\" }")]
struct RawWebhook {
    request: String,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    body: Option<String>,
}

impl CheckFile {
    /// Reads the text of a file.
    ///
    /// # Errors
    /// What is wrong with the file, and how to correct it.
    pub fn parse(text: &str) -> Result<Self> {
        // A command on several lines must not keep Windows' line ends.
        let raw: RawFile = toml::from_str(&text.replace("\r\n", "\n"))?;
        let trigger = trigger(&raw)?;
        let routes = routes(&raw.provider)?;

        let commands = match raw.run {
            RawCommands::One(command) => vec![command],
            RawCommands::Several(commands) => commands,
        };
        ensure!(
            (1..=COMMANDS_MAX).contains(&commands.len())
                && commands.iter().all(|command| !command.trim().is_empty()),
            "`run` needs 1 to {COMMANDS_MAX} commands, and none may be empty"
        );

        let has_webhook = routes.iter().any(|route| route.webhook.is_some());
        match trigger {
            Trigger::Exclusive => {
                ensure!(commands.len() == 1, "with `exclusive`, `run` must be one command");
                ensure!(!has_webhook, "`exclusive` sends no webhooks: remove `webhook`");
            }
            Trigger::Script if commands.len() == 1 => {
                ensure!(
                    !has_webhook,
                    "a script cannot receive a `webhook`: add its server to `run`"
                );
            }
            _ => {}
        }
        ensure!(
            raw.restore.is_none() || matches!(trigger, Trigger::Request(_) | Trigger::Script),
            "`restore` needs a request or a script, which can be repeated afterwards"
        );
        if let Some(settings) = &raw.gate {
            ensure!(matches!(trigger, Trigger::Request(_)), "`gate` needs a `request`");
            Settings::read(settings).map_err(|reason| anyhow!("`gate`: {reason}"))?;
        }

        let patience = raw.patience.unwrap_or(DEFAULT_PATIENCE);
        ensure!(
            patience > 0.0 && patience <= PATIENCE_MAX,
            "`patience` must be a number of seconds above 0, and at most {PATIENCE_MAX}"
        );

        let mut allowed_ports = raw.allow;
        allowed_ports.sort_unstable();
        allowed_ports.dedup();

        Ok(Self {
            text: text.to_owned(),
            commands,
            trigger,
            gate: raw.gate,
            setup: raw.setup,
            state: raw.state,
            restore: raw.restore,
            patience: Duration::from_secs_f64(patience),
            allowed_ports,
            providers: raw.provider.into_keys().collect(),
            routes,
        })
    }

    /// The route of a call, and the text of each `*`. The most specific route wins.
    pub(crate) fn route_of<'a>(
        &self,
        provider: &str,
        method: &Method,
        path: &'a str,
    ) -> Option<(RouteId, Vec<&'a str>)> {
        let own = self.routes.iter().enumerate().filter(|(_, route)| route.provider == provider);
        own.filter_map(|(id, route)| Some((id, route.pattern.captures(method, path)?)))
            .min_by_key(|(_, stars)| (stars.concat().len(), stars.len()))
    }

    /// When the last provider has forgotten its keys.
    pub(crate) fn forgets(&self) -> Option<Duration> {
        self.routes.iter().filter_map(|route| route.forgets).max()
    }

    pub(crate) fn needs_endpoint(&self) -> bool {
        matches!(self.trigger, Trigger::Request(_))
            || self.routes.iter().any(|route| route.webhook.is_some())
    }

    /// Whether another `$ID` makes another order, and not just another key for the same one.
    pub(crate) fn has_orders(&self) -> bool {
        match &self.trigger {
            Trigger::Request(request) => {
                request.target.contains("$ID") || request.body.contains("$ID")
            }
            Trigger::Job { payload, .. } => payload.contains("$ID"),
            Trigger::Script => self.commands[0].contains("$ID"),
            Trigger::Exclusive => false,
        }
    }
}

impl Request {
    fn parse(line: &str, headers: &BTreeMap<String, String>, body: &str) -> Result<Self> {
        let (method, target) = method_and_path(line)?;
        ensure!(
            target.parse::<PathAndQuery>().is_ok(),
            "`{target}` is not a valid path: percent-encode its special characters"
        );
        for (name, value) in headers {
            ensure!(
                name.parse::<HeaderName>().is_ok() && value.parse::<HeaderValue>().is_ok(),
                "the header `{name}` has a character that HTTP does not allow"
            );
        }

        // As with `curl -d`, a body is a form by default, but JSON is recognised.
        let mut headers = BTreeMap::from_iter(
            headers.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())),
        );
        if !body.is_empty() && !headers.contains_key("content-type") {
            let media_type = if body.trim_start().starts_with(['{', '[', '$']) {
                parse_json(body).context("`body`")?;
                "application/json"
            } else {
                "application/x-www-form-urlencoded"
            };
            headers.insert("content-type".to_owned(), media_type.to_owned());
        }

        Ok(Self { method, target: target.to_owned(), headers, body: body.to_owned() })
    }

    /// The same request, with a value in place of a placeholder such as `$ID`.
    pub(crate) fn with(mut self, placeholder: &str, value: &str) -> Self {
        let texts = [&mut self.target, &mut self.body];
        for text in texts.into_iter().chain(self.headers.values_mut()) {
            *text = text.replace(placeholder, value);
        }
        self
    }
}

fn trigger(raw: &RawFile) -> Result<Trigger> {
    ensure!(raw.headers.is_empty() || raw.request.is_some(), "`headers` needs a `request`");
    let body = raw.body.as_deref().unwrap_or_default();

    match (&raw.request, &raw.job, raw.exclusive) {
        (Some(line), None, false) => {
            let mut request = Request::parse(line, &raw.headers, body).context("`request`")?;
            request.headers.entry("idempotency-key".to_owned()).or_insert("$ID".to_owned());
            Ok(Trigger::Request(request))
        }
        (None, Some(queue), false) => {
            Ok(Trigger::Job { queue: queue.clone(), payload: body.to_owned() })
        }
        (None, None, is_exclusive) => {
            ensure!(raw.body.is_none(), "`body` needs a `request` or a `job`");
            Ok(if is_exclusive { Trigger::Exclusive } else { Trigger::Script })
        }
        _ => bail!("use only one of `request`, `job` and `exclusive`"),
    }
}

fn routes(providers: &BTreeMap<String, BTreeMap<String, RawRoute>>) -> Result<Vec<Route>> {
    let mut lines = Vec::new();
    for (provider, routes) in providers {
        let is_variable = provider.starts_with(|first: char| !first.is_ascii_digit())
            && provider.chars().all(|char| char.is_ascii_alphanumeric() || char == '_');
        ensure!(
            is_variable && !RESERVED_VARIABLES.contains(&provider.as_str()),
            "`provider.{provider}`: name a provider after the environment variable for its \
             address, such as PAYMENTS_URL. Mail needs no provider"
        );
        lines.extend(routes.iter().map(|(line, raw)| (provider, line, raw)));
    }

    let mut routes = vec![Route { name: "mail".to_owned(), ..Route::default() }];
    for &(provider, line, raw) in &lines {
        // A route of the same provider is meant, if it has one.
        let find = |wanted: &String| {
            let matches = lines.iter().enumerate().filter(|(_, (_, line, _))| *line == wanted);
            let best = matches.min_by_key(|(_, (other, ..))| *other != provider);
            best.map(|(index, _)| MAIL + 1 + index)
                .with_context(|| format!("the file has no route `{wanted}`"))
        };
        let mut route =
            route(line, raw, find).with_context(|| format!("`{line}` of `{provider}`"))?;

        route.provider.clone_from(provider);
        if lines.iter().filter(|(_, other, _)| *other == line).count() > 1 {
            route.name = format!("{line} of {provider}");
        }
        routes.push(route);
    }

    for route in &routes {
        for other in route.undoes.iter().chain(&route.finds).map(|id| &routes[*id]) {
            ensure!(
                other.kind != RouteKind::Read && other.name != route.name,
                "`{}` can only undo or find another route that has an effect, and not `{}`",
                route.name,
                other.name
            );
        }
    }
    Ok(routes)
}

fn route(line: &str, raw: &RawRoute, find: impl Fn(&String) -> Result<RouteId>) -> Result<Route> {
    let (method, _) = method_and_path(line)?;
    let pattern = Pattern::try_from(line.to_owned()).map_err(|reason| anyhow!(reason))?;
    let kind = if method.is_safe() || raw.harmless || raw.finds.is_some() {
        RouteKind::Read
    } else if method.is_idempotent() {
        RouteKind::Overwrite
    } else {
        RouteKind::Effect
    };

    ensure!(
        kind != RouteKind::Read || (raw.undoes.is_none() && raw.webhook.is_none()),
        "it has no effect, so remove `undoes` and `webhook`"
    );
    ensure!(raw.key.is_some() || raw.forgets.is_none(), "`forgets` needs a `key`");
    ensure!(
        raw.decline.is_none_or(|status| (400..500).contains(&status)),
        "`decline` must be a status from 400 to 499, such as 402"
    );
    for header in raw.key.iter().chain(&raw.fence) {
        ensure!(header.parse::<HeaderName>().is_ok(), "`{header}` is not the name of a header");
    }
    if let Some(reply) = &raw.reply {
        parse_json(reply).context("`reply`")?;
        ensure!(raw.finds.is_some() || !reply.contains("$FOUND"), "`$FOUND` needs `finds`");
    }

    let forgets = raw.forgets.as_deref().map(tenure_client::units::long_duration);
    let webhook = raw.webhook.as_ref().map(|webhook| {
        let body = webhook.body.as_deref().unwrap_or("$OBJECT");
        Request::parse(&webhook.request, &webhook.headers, body)
    });
    Ok(Route {
        name: line.to_owned(),
        provider: String::new(),
        pattern,
        kind,
        key: raw.key.clone(),
        forgets: forgets.transpose().context("`forgets`")?,
        decline: raw.decline,
        undoes: raw.undoes.as_ref().map(&find).transpose()?,
        finds: raw.finds.as_ref().map(&find).transpose()?,
        reply: raw.reply.clone(),
        fence: raw.fence.clone(),
        webhook: webhook.transpose().context("`webhook`")?,
    })
}

fn method_and_path(line: &str) -> Result<(Method, &str)> {
    let parts = line.split_once(' ').filter(|(method, path)| {
        method.bytes().all(|byte| byte.is_ascii_uppercase()) && path.starts_with('/')
    });
    parts.and_then(|(method, path)| Some((method.parse().ok()?, path))).with_context(|| {
        format!("expected a method and a path, such as `POST /charges`, found `{line}`")
    })
}

/// Parses JSON whose placeholders have not been replaced yet.
fn parse_json(text: &str) -> Result<Value> {
    let text = text.replace("$FOUND", "[]").replace("$OBJECT", "{}").replace("$NUMBER", "1");
    serde_json::from_str(&text).context("not valid JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_template_is_valid_with_or_without_its_optional_routes() {
        assert_eq!(CheckFile::parse(TEMPLATE).unwrap().routes.len(), 2);
        assert_eq!(CheckFile::parse(&TEMPLATE.replace("# \"", "\"")).unwrap().routes.len(), 4);
    }

    #[test]
    fn a_wrong_file_gets_an_error_that_names_the_cause() {
        let route = |line: &str| format!("[provider.BANK]\n{line}");
        for (rest, cause) in [
            ("reqest = 'POST /'".to_owned(), "unknown field `reqest`"),
            ("request = '/pay'".to_owned(), "such as `POST /charges`"),
            ("request = 'POST /'\njob = 'q'".to_owned(), "only one of"),
            ("request = 'POST /'\nbody = '{\"id\": $ID}'".to_owned(), "not valid JSON"),
            ("body = 'a=1'".to_owned(), "`body` needs"),
            ("patience = -1".to_owned(), "above 0"),
            ("request = 'POST /'\ngate = 'on_unknown = 1'".to_owned(), "`gate`"),
            ("[provider.my-bank]".to_owned(), "environment variable"),
            (route("state = 'cat x'"), "belong above the providers"),
            (route("'POST /pay/:id' = {}"), "write `POST /pay/*`"),
            (route("'POST /pay' = { decline = 503 }"), "400 to 499"),
            (route("'POST /pay' = { forgets = '24h' }"), "needs a `key`"),
            (route("'POST /pay' = { key = 'K', forgets = '24' }"), "`forgets`"),
            (route("'POST /refund' = { undoes = 'POST /pay' }"), "no route `POST /pay`"),
            (route("'GET /pay' = { reply = '$FOUND' }"), "needs `finds`"),
        ] {
            let error = CheckFile::parse(&format!("run = 'shop'\n{rest}")).unwrap_err();
            assert!(format!("{error:#}").contains(cause), "{rest}: {error:#}");
        }
    }

    #[test]
    fn the_most_specific_route_matches() {
        let text = "run = 'shop'\n[provider.A]\n'POST /*' = {}\n'POST /pay/*/capture' = {}";
        let file = CheckFile::parse(text).unwrap();

        let (route, stars) = file.route_of("A", &Method::POST, "/pay/7/capture").unwrap();

        assert_eq!((file.routes[route].name.as_str(), stars), ("POST /pay/*/capture", vec!["7"]));
        assert!(file.route_of("B", &Method::POST, "/pay").is_none());
    }
}
