//! The native HTTP API as a whole: its OpenAPI description, its documentation, its conditional
//! requests, and bad input for every call.
//!
//! - Every call refuses unknown fields and parameters, wrong types and unknown namespaces. It
//!   never responds with an internal error, and bad input changes nothing. The calls come from the
//!   description, so new ones are tested automatically. `transports.rs` tests the other APIs.
//! - `/openapi.json` is a valid document.
//! - The commands in docs/guides/http.md have the responses that the page shows.
//! - `ETag`, `If-Match` and `If-None-Match`.
//! - The statements in the proto files and the documentation are true (`claims.txt`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::{HttpResponse, LIMIT, NO_FSYNC, Server, http, isolated, ok, tenure};
use serde_json::{Value, json};

const JSON: &str = "content-type: application/json\r\n";

/// One operation in the description.
struct Call {
    verb: String,
    path: String,
    operation: Value,
}

impl Call {
    fn is_stream(&self) -> bool {
        !self.operation["responses"]["200"]["content"]["text/event-stream"].is_null()
    }

    fn has_body(&self) -> bool {
        !self.operation["requestBody"].is_null()
    }

    /// The fields of the call's request message.
    fn fields<'d>(&'d self, document: &'d Value) -> &'d Value {
        let content = &self.operation["requestBody"]["content"]["application/json"];
        let Some(reference) = content["schema"]["$ref"].as_str() else {
            return &content["schema"]["properties"];
        };
        let name = reference.rsplit('/').next().unwrap();
        &document["components"]["schemas"][name]["properties"]
    }

    fn takes(&self, parameter: &str, location: &str) -> bool {
        let parameters = self.operation["parameters"].as_array();
        parameters
            .is_some_and(|all| all.iter().any(|it| it["name"] == parameter && it["in"] == location))
    }

    fn run(&self, server: &Server, query: &str, body: &str) -> HttpResponse {
        // Fill in each path parameter with a number, which is valid for all of them.
        let path = self.path.split('/').map(|part| if part.starts_with('{') { "7" } else { part });
        let path = format!("{}{query}", path.collect::<Vec<_>>().join("/"));
        http(&server.address, &self.verb.to_uppercase(), &path, JSON, body.as_bytes()).unwrap()
    }
}

fn document(server: &Server) -> Value {
    serde_json::from_str(&server.get("/openapi.json").body).unwrap()
}

fn calls(document: &Value) -> Vec<Call> {
    let mut calls = Vec::new();
    for (path, verbs) in document["paths"].as_object().unwrap() {
        for (verb, operation) in verbs.as_object().unwrap() {
            calls.push(Call {
                verb: verb.clone(),
                path: path.clone(),
                operation: operation.clone(),
            });
        }
    }
    assert!(calls.len() > 30, "{}", calls.len());
    calls
}

fn revision(server: &Server) -> String {
    let response: Value = serde_json::from_str(&server.get("/v1/kv?count_only").body).unwrap();
    response["header"]["revision"].as_str().unwrap().to_owned()
}

fn code(response: &HttpResponse) -> String {
    let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
    body["code"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn bad_input_is_refused_by_every_call_and_changes_nothing() {
    let server = Server::start(&[]);
    let document = document(&server);
    let before = revision(&server);
    let mut wrong = Vec::new();
    for call in calls(&document) {
        let mut expect = |label: &str, response: HttpResponse, status: u16, name: &str| {
            if (response.status, code(&response).as_str()) != (status, name) {
                wrong.push(format!(
                    "{} {}: {label}: {} {}",
                    call.verb, call.path, response.status, response.body
                ));
            }
            let refusal: Value = serde_json::from_str(&response.body).unwrap_or_default();
            if call.takes("Idempotency-Key", "header") && refusal["outcome"] != "not_applied" {
                wrong.push(format!("{} {}: {label}: {refusal}", call.verb, call.path));
            }
        };
        if call.has_body() {
            expect(
                "an unknown field",
                call.run(&server, "", r#"{"no_such_field":1}"#),
                400,
                "INVALID",
            );
            expect("no JSON", call.run(&server, "", "{"), 400, "INVALID");
            expect("a parameter", call.run(&server, "?no_such_parameter=1", "{}"), 400, "INVALID");
            expect("a list", call.run(&server, "", "[]"), 400, "INVALID");
            let fields = call.fields(&document).as_object().unwrap();
            for (name, field) in fields.iter().filter(|(_, field)| field["type"] == "string") {
                let body = json!({ name: { "an": "object" } }).to_string();
                let reason = format!("an object as {name} ({})", field["format"]);
                expect(&reason, call.run(&server, "", &body), 400, "INVALID");
            }
            if fields.contains_key("namespace") {
                let response = call.run(&server, "", r#"{"namespace":"elsewhere"}"#);
                expect("another namespace", response, 404, "NOT_FOUND");
                let response = call.run(&server, "", r#"{"namespace":""}"#);
                expect("a forgotten variable as namespace", response, 400, "INVALID");
            }
        } else {
            expect("a body", call.run(&server, "", r#"{"no_such_field":1}"#), 400, "INVALID");
            expect(
                "an unknown parameter",
                call.run(&server, "?no_such_parameter=1", ""),
                400,
                "INVALID",
            );
            if call.takes("namespace", "query") {
                expect(
                    "another namespace",
                    call.run(&server, "?namespace=elsewhere", ""),
                    404,
                    "NOT_FOUND",
                );
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(revision(&server), before);
}

#[test]
fn misplaced_parameters_are_refused() {
    let server = Server::start(&[]);
    let whole = |verb: &str, path: &str, headers: &str, body: &str| {
        exchange(&server, verb, path, headers, body).0
    };
    assert_eq!(whole("PUT", "/v1/kv/d", "", r#"{"key":"d","value":"1"}"#), 200);
    let before = revision(&server);
    // A condition in the wrong part of a request would have no effect, and a name that is given
    // twice is ambiguous.
    assert_eq!(whole("DELETE", "/v1/kv/d", "", r#"{"expect":{"version":"33"}}"#), 400);
    assert_eq!(whole("PUT", "/v1/kv/d?expect.version=77", "", r#"{"value":"2"}"#), 400);
    assert_eq!(whole("PUT", "/v1/kv/d", "", r#"{"key":"other","value":"2"}"#), 400);
    assert_eq!(whole("DELETE", "/v1/kv/d?key=other", "", ""), 400);
    assert_eq!(whole("GET", "/v1/kv/d?key=other", "", ""), 400);
    let key = "idempotency-key: \"0b7f3c1e-8a35-4f0e-9a0f-6f0d0a3c1b2d\"\r\n";
    let series = r#"{"value":"2","request":{"series":{"series":"5","seq":"1"}}}"#;
    assert_eq!(whole("PUT", "/v1/kv/d", key, series), 400);
    assert_eq!(revision(&server), before);
    // The key may be in quotes, as in structured fields.
    assert_eq!(whole("PUT", "/v1/kv/d", key, r#"{"value":"2"}"#), 200);
    assert_eq!(whole("PUT", "/v1/kv/d", &key.replace('"', ""), r#"{"value":"2"}"#), 200);
    assert_ne!(revision(&server), before);
    assert_eq!(whole("DELETE", "/v1/kv/d?key=d&expect.version=2", "", " \n"), 200);
}

#[test]
fn an_empty_request_is_never_an_internal_error() {
    let server = Server::start(&[]);
    let document = document(&server);
    for call in calls(&document).iter().filter(|call| !call.is_stream()) {
        let response = call.run(&server, "", "");
        assert!(
            response.status < 500,
            "{} {}: {} {}",
            call.verb,
            call.path,
            response.status,
            response.body
        );
        if response.status >= 400 {
            assert!(!code(&response).is_empty(), "{} {}: {}", call.verb, call.path, response.body);
        }
    }
    let verb = http(&server.address, "PATCH", "/v1/kv:put", JSON, b"{}").unwrap();
    assert_eq!(verb.status, 405, "{verb:?}");
    let kind =
        http(&server.address, "POST", "/v1/kv:put", "content-type: text/xml\r\n", b"<k/>").unwrap();
    assert_eq!((kind.status, code(&kind).as_str()), (415, "INVALID"), "{kind:?}");
    let known: Value = serde_json::from_str(
        &server.post("/v3/kv/range", r#"{"key":"aw==","no_such_field":1}"#).body,
    )
    .unwrap();
    assert!(known["header"].is_object(), "the etcd API ignores unknown fields: {known}");
}

#[test]
fn the_description_is_valid() {
    let server = Server::start(&[]);
    assert_eq!(server.get("/openapi.json").status, 200);
    let document = document(&server);
    let mut ids = BTreeSet::new();
    for call in calls(&document) {
        let id = call.operation["operationId"].as_str().unwrap().to_owned();
        assert!(ids.insert(id.clone()), "{id} is there twice");
        assert!(call.operation["description"].is_string(), "{id} has a description");
    }
    assert!(calls(&document).iter().any(Call::is_stream));
}

#[test]
#[ignore = "needs Python"]
fn a_public_validator_and_a_client_generator_accept_the_description() {
    let validator = std::env::var_os("OPENAPI_VALIDATOR");
    let validator =
        validator.expect("OPENAPI_VALIDATOR is not set: run this test with `cargo xtask test`");
    let server = Server::start(&[]);
    let file = server.directory.path().join("openapi.json");
    fs::write(&file, server.get("/openapi.json").body).unwrap();
    let output = Command::new(&validator).arg(&file).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    // A client generator is installed next to the validator. It must accept the OpenAPI document
    // without warnings.
    let generator = Path::new(&validator).with_file_name("openapi-python-client");
    let target = server.directory.path().join("client");
    let mut generate = Command::new(&generator);
    generate
        .args(["generate", "--fail-on-warning", "--path"])
        .arg(&file)
        .arg("--output-path")
        .arg(&target);
    let tools = generator.parent().unwrap().to_owned();
    let path = std::env::join_paths(
        [tools].into_iter().chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
    );
    let output = generate.env("PATH", path.unwrap()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success()
            && target.join("tenure_client/api/locks/locks_acquire.py").is_file(),
        "{text}"
    );
}

#[test]
#[ignore = "needs curl, jq"]
fn the_page_shows_the_responses_of_its_commands() {
    check_page(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/guides/http.md"));
}

/// Runs the commands of the page from top to bottom in one shell, against a fresh member. The page
/// must show their responses. `UPDATE=1` writes the responses into the page.
fn check_page(file: &Path) {
    let server = Server::start(&[]);
    let page = fs::read_to_string(file).unwrap();
    let (examples, rest) = examples(&page);
    let directory = server.directory.path();
    fs::write(
        directory.join(".curlrc"),
        format!("silent\nshow-error\nmax-time = {}\n", LIMIT.as_secs()),
    )
    .unwrap();
    let blocks = examples
        .iter()
        .enumerate()
        .map(|(n, it)| format!("{{ {}\n}} >{n}.out 2>{n}.err\n", it.commands));
    let script = blocks.collect::<String>().replace("localhost:2379", &server.address);
    let mut shell = Command::new("sh");
    isolated(&mut shell)
        .args(["-c", &script])
        .current_dir(directory)
        .env("CURL_HOME", directory)
        .stdin(Stdio::null());
    assert!(shell.status().unwrap().success(), "the commands failed: are curl and jq installed?");
    let (mut fresh, mut wrong, mut has_header) = (String::new(), Vec::new(), false);
    for (n, example) in examples.iter().enumerate() {
        let printed =
            |kind: &str| fs::read_to_string(directory.join(format!("{n}.{kind}"))).unwrap();
        let (out, err) = (printed("out"), printed("err"));
        assert!(err.is_empty(), "{}\n{err}", example.commands);
        let response = formatted(&out, !has_header);
        has_header |= response.contains("\"header\"");
        let is_same = masked(&response) == masked(example.response);
        if !is_same {
            wrong.push(format!(
                "{}\nthe page says\n{}\nand the response is\n{response}",
                example.commands, example.response
            ));
        }
        // Keep the documented response if it differs only in values that change with each run.
        let response = if is_same { example.response } else { &response };
        fresh.push_str(example.text);
        if !response.is_empty() {
            fresh.push_str(&format!("\n```json\n{response}\n```\n"));
        }
    }
    if std::env::var_os("UPDATE").is_some() {
        fs::write(file, fresh + rest).unwrap();
    } else {
        assert!(
            wrong.is_empty(),
            "{}\n(UPDATE=1 writes the responses into the page)",
            wrong.join("\n\n")
        );
    }
}

/// A block of commands from docs/guides/http.md, with the preceding text and the documented
/// response.
struct Example<'p> {
    text: &'p str,
    commands: &'p str,
    response: &'p str,
}

fn examples(page: &str) -> (Vec<Example<'_>>, &str) {
    let (mut examples, mut rest) = (Vec::new(), page);
    while let Some(begin) = rest.find("```sh\n").map(|at| at + "```sh\n".len()) {
        let end = begin + rest[begin..].find("\n```\n").expect("a block ends");
        let (text, behind) = rest.split_at(end + "\n```\n".len());
        let response = behind.strip_prefix("\n```json\n").and_then(|it| it.split_once("\n```\n"));
        examples.push(Example {
            text,
            commands: &rest[begin..end],
            response: response.map_or("", |(response, _)| response),
        });
        rest = response.map_or(behind, |(_, rest)| rest);
    }
    (examples, rest)
}

/// Formats responses for docs/guides/http.md: wraps lines, and omits repeated headers.
fn formatted(out: &str, with_header: bool) -> String {
    let values: Result<Vec<Json>, _> =
        serde_json::Deserializer::from_str(out).into_iter().collect();
    let Ok(mut values) = values else { return out.trim_end().to_owned() };
    for value in values.iter_mut().filter(|_| !with_header) {
        if let Json::Object(fields) = value {
            fields.retain(|(name, _)| name != "header");
        }
    }
    values.iter().map(|value| value.wrapped(0)).collect::<Vec<_>>().join("\n")
}

/// JSON that keeps the order of its fields.
enum Json {
    Plain(Value),
    List(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl<'de> serde::Deserialize<'de> for Json {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl<'de> serde::de::Visitor<'de> for Visitor {
            type Value = Json;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("JSON")
            }

            fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
                Ok(Json::Plain(value.into()))
            }

            fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
                Ok(Json::Plain(value.into()))
            }

            fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
                Ok(Json::Plain(value.into()))
            }

            fn visit_str<E>(self, value: &str) -> Result<Json, E> {
                Ok(Json::Plain(value.into()))
            }

            fn visit_seq<A: serde::de::SeqAccess<'de>>(
                self,
                mut list: A,
            ) -> Result<Json, A::Error> {
                let mut items = Vec::new();
                while let Some(item) = list.next_element()? {
                    items.push(item);
                }
                Ok(Json::List(items))
            }

            fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<Json, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(Json::Object(fields))
            }
        }
        deserializer.deserialize_any(Visitor)
    }
}

impl Json {
    fn wrapped(&self, indent: usize) -> String {
        const WIDTH: usize = 100;
        let parts = |indent| match self {
            Self::Plain(value) => ("", vec![value.to_string()], ""),
            Self::List(items) => {
                ("[", items.iter().map(|item| item.wrapped(indent)).collect(), "]")
            }
            Self::Object(fields) => {
                let field = |(name, value): &(String, Self)| {
                    format!("{}: {}", json!(name), value.wrapped(indent))
                };
                ("{", fields.iter().map(field).collect::<Vec<_>>(), "}")
            }
        };
        let (open, flat, close) = parts(0);
        let line = format!("{open}{}{close}", flat.join(", "));
        if open.is_empty() || (indent + line.len() <= WIDTH && !line.contains('\n')) {
            return line;
        }
        // Put as many parts as possible into each line.
        let mut lines = vec![String::new()];
        for part in parts(indent + 2).1 {
            let last = lines.last_mut().unwrap();
            if last.is_empty() {
                *last = part;
            } else if indent + 4 + last.len() + part.len() <= WIDTH
                && !last.contains('\n')
                && !part.contains('\n')
            {
                last.push_str(", ");
                last.push_str(&part);
            } else {
                last.push(',');
                lines.push(part);
            }
        }
        let (inner, outer) = (" ".repeat(indent + 2), " ".repeat(indent));
        format!("{open}\n{inner}{}\n{outer}{close}", lines.join(&format!("\n{inner}")))
    }
}

/// Removes the values that differ in each run: times, durations and random numbers.
fn masked(response: &str) -> String {
    fn mask(name: &str, value: &mut Value) {
        const RANDOM: [&str; 4] = ["cluster_id", "member_id", "raft_term", "resume"];
        // The service may commit something between two calls, so revisions differ too.
        const COMMITS: [&str; 5] = ["token", "attempt", "newest", "presented", "index"];
        let of_a_commit =
            name.ends_with("revision") || name.ends_with("_token") || COMMITS.contains(&name);
        let is_job = |text: &str| {
            text.split_once('-')
                .is_some_and(|(a, b)| a.parse::<u64>().is_ok() && b.parse::<u64>().is_ok())
        };
        let is_time = name.ends_with("_ms") && !["ttl_ms", "hold_ms", "grace_ms"].contains(&name);
        let is_random = value.as_str().is_some_and(|it| {
            [32, 64].contains(&it.len()) && it.bytes().all(|b| b.is_ascii_hexdigit())
        });
        match value {
            _ if is_time || is_random || of_a_commit || RANDOM.contains(&name) => {
                *value = Value::Null
            }
            Value::String(text) if is_job(text) => text.clear(),
            Value::String(text) if matches!(name, "detail" | "message") => {
                text.retain(|letter| !letter.is_ascii_digit())
            }
            Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| mask(name, value)),
            Value::Array(items) => items.iter_mut().for_each(|item| mask("", item)),
            _ => {}
        }
    }
    let values: Result<Vec<Value>, _> =
        serde_json::Deserializer::from_str(response).into_iter().collect();
    if let Ok(mut values) = values {
        values.iter_mut().for_each(|value| mask("", value));
        return json!(values).to_string();
    }
    // The output is a stream of server-sent events: each line has a name, usually followed by JSON.
    let line = |line: &str| match line.split_once(": ") {
        Some((name, data)) if data.starts_with('{') => format!("{name}: {}\n", masked(data)),
        Some((name, _)) => format!("{name}:\n"),
        None => format!("{line}\n"),
    };
    response.lines().map(line).collect()
}

/// Checks the claims in `claims.txt`, which explains their format. They must cover every call of
/// the API.
#[test]
fn the_documented_claims_hold() {
    let server = Server::start(&[NO_FSYNC]);
    let mut claims = Claims {
        server: &server,
        known: BTreeMap::new(),
        called: BTreeSet::new(),
        waiting: VecDeque::new(),
    };
    let mut wrong = Vec::new();
    for claim in include_str!("claims.txt")
        .split("\n\n")
        .filter(|claim| claim.starts_with("# ") && !claim.starts_with("# ----"))
    {
        claims.known.clear();
        if let Err(reason) = claims.try_one(claim) {
            wrong.push(format!("{claim}\n--> {reason}"));
        }
        claims.waiting.clear();
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
    let is_called = |call: &Call| {
        let path = call.path.split('{').next().unwrap();
        let fits = |(verb, called): &(String, String)| {
            verb.eq_ignore_ascii_case(&call.verb)
                && if path == call.path { called == path } else { called.starts_with(path) }
        };
        claims.called.iter().any(fits)
    };
    let missing: Vec<_> =
        calls(&document(&server)).into_iter().filter(|call| !is_called(call)).collect();
    let missing: Vec<_> =
        missing.iter().map(|call| format!("{} {}", call.verb, call.path)).collect();
    assert!(missing.is_empty(), "no claim covers {missing:#?}");
}

struct Claims<'s> {
    server: &'s Server,
    /// Values captured from responses, keyed by their names in the claim.
    known: BTreeMap<String, Value>,
    called: BTreeSet<(String, String)>,
    waiting: VecDeque<std::thread::JoinHandle<(u16, Vec<Value>)>>,
}

impl Claims<'_> {
    fn try_one(&mut self, claim: &str) -> Result<(), String> {
        let mut headers = String::new();
        let (mut response, mut last) = ((0, Vec::new()), None);
        let mut lines = claim.lines().filter(|line| !line.starts_with("# ")).peekable();
        while let Some(line) = lines.next() {
            let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
            if let Some(name) = word.strip_suffix(':') {
                headers.push_str(&format!("{name}: {}\r\n", self.filled(rest)));
            } else if let Ok(status) = word.parse::<u16>() {
                self.check(line, status, rest, &response)?;
            } else if word == "until" {
                // Repeat the last call until its response matches the expected one.
                let (status, rest) = rest.split_once(' ').unwrap_or((rest, ""));
                let (verb, call) = last.ok_or("nothing was called")?;
                let until = std::time::Instant::now() + LIMIT;
                while let Err(reason) =
                    self.check(line, status.parse().map_err(|_| "no status")?, rest, &response)
                {
                    if std::time::Instant::now() > until {
                        return Err(reason);
                    }
                    std::thread::sleep(Duration::from_millis(10));
                    response = self.call(verb, call, String::new())(usize::MAX);
                }
            } else if word == "responded" {
                let waiting = self.waiting.pop_front().ok_or("no call is waiting")?;
                let response = waiting.join().map_err(|_| "a wait broke off")?;
                let (status, rest) = rest.split_once(' ').unwrap_or((rest, ""));
                self.check(line, status.parse().map_err(|_| "no status")?, rest, &response)?;
            } else {
                let (word, rest) =
                    if word == "waiting" { rest.split_once(' ').unwrap() } else { (word, rest) };
                last = Some((word, rest));
                let call = self.call(word, rest, std::mem::take(&mut headers));
                // A stream is read until it has sent as many responses as the claim expects.
                let count = if lines.peek().is_some_and(|next| next.starts_with("...")) {
                    lines.next().unwrap().trim_start_matches("...").trim().parse().unwrap()
                } else {
                    usize::MAX
                };
                if line.starts_with("waiting ") {
                    self.waiting.push_back(std::thread::spawn(move || call(count)));
                } else {
                    response = call(count);
                }
            }
        }
        Ok(())
    }

    /// Prepares a request. The returned function sends it, and returns the status and the response
    /// values, up to the count that it is given.
    fn call(
        &mut self,
        verb: &str,
        rest: &str,
        headers: String,
    ) -> impl FnOnce(usize) -> (u16, Vec<Value>) + Send + use<> {
        use std::io::{BufRead as _, BufReader, Write as _};
        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        let (path, body) = (self.filled(path), self.filled(body));
        self.called.insert((verb.to_owned(), path.split('?').next().unwrap().to_owned()));
        let length = body.len();
        let head = format!(
            "{verb} {path} HTTP/1.0\r\nhost: localhost\r\ncontent-length: {length}\r\n{headers}\r\n{body}"
        );
        let mut stream = std::net::TcpStream::connect(&self.server.address).unwrap();
        move |count| {
            stream.set_read_timeout(Some(LIMIT)).unwrap();
            stream.write_all(head.as_bytes()).unwrap();
            let mut lines = BufReader::new(stream).lines().map(|line| line.unwrap());
            // The server has ended, because the test is over while this call still waits.
            let Some(status) = lines.next() else { return (0, Vec::new()) };
            let status = status.split(' ').nth(1).unwrap().parse().unwrap();
            let body = lines.by_ref().skip_while(|line| !line.is_empty()).skip(1);
            (status, body.filter_map(|line| serde_json::from_str(&line).ok()).take(count).collect())
        }
    }

    fn check(
        &mut self,
        line: &str,
        status: u16,
        expected: &str,
        response: &(u16, Vec<Value>),
    ) -> Result<(), String> {
        let all = || response.1.iter().map(Value::to_string).collect::<Vec<_>>().join("\n");
        if response.0 != status {
            return Err(format!("{line}: {} {}", response.0, all()));
        }
        let expected: Result<Vec<Value>, _> =
            serde_json::Deserializer::from_str(expected).into_iter().collect();
        let expected = expected.map_err(|error| format!("{line}: {error}"))?;
        for (n, expected) in expected.iter().enumerate() {
            let got = response.1.get(n).unwrap_or(&Value::Null);
            self.fits(expected, got).map_err(|reason| format!("{line}: {reason}\n{}", all()))?;
        }
        Ok(())
    }

    fn fits(&mut self, expected: &Value, got: &Value) -> Result<(), String> {
        match (expected, got) {
            (Value::Object(expected), Value::Object(got)) => {
                expected.iter().try_for_each(|(name, expected)| {
                    self.fits(expected, got.get(name).unwrap_or(&Value::Null))
                        .map_err(|reason| format!("{name}: {reason}"))
                })
            }
            (Value::Array(expected), Value::Array(got)) if expected.len() == got.len() => {
                expected.iter().zip(got).try_for_each(|(expected, got)| self.fits(expected, got))
            }
            (Value::String(text), _) if text.starts_with('$') => match self.known.get(text) {
                Some(known) if known != got => Err(format!("{got} is not {known}")),
                Some(_) => Ok(()),
                None if got.is_null() => Err("it is missing".to_owned()),
                None => {
                    self.known.insert(text.clone(), got.clone());
                    Ok(())
                }
            },
            (Value::String(text), Value::String(got))
                if text.starts_with('~') && got.contains(&text[1..]) =>
            {
                Ok(())
            }
            _ if expected == got => Ok(()),
            _ => Err(format!("{got} is not {expected}")),
        }
    }

    /// Replaces the placeholders in `text` with the values captured from earlier responses.
    fn filled(&self, text: &str) -> String {
        // Longer names come first, because one name may be a prefix of another.
        let mut text = text.to_owned();
        for (name, value) in self.known.iter().rev() {
            text = text.replace(
                name,
                value.as_str().map_or_else(|| value.to_string(), str::to_owned).as_str(),
            );
        }
        text
    }
}

/// Sends a request, and returns the status, the ETag and the body.
fn exchange(
    server: &Server,
    verb: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> (u16, String, Value) {
    use std::io::{Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(&server.address).unwrap();
    let length = body.len();
    let head = format!(
        "{verb} {path} HTTP/1.0\r\nhost: localhost\r\ncontent-length: {length}\r\n{headers}\r\n{body}"
    );
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.write_all(head.as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let etag =
        head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap_or_default().to_owned();
    (
        head.split(' ').nth(1).unwrap().parse().unwrap(),
        etag,
        serde_json::from_str(body).unwrap_or_default(),
    )
}

#[test]
fn conditions_of_http() {
    let server = Server::start(&[]);
    let put = |headers: &str, value: &str| {
        exchange(&server, "PUT", "/v1/kv/a/b", headers, &json!({ "value": value }).to_string())
    };
    let (status, first, _) = put("if-none-match: *\r\n", "1");
    assert_eq!((status, first.as_str()), (200, "\"2\""));
    let (status, _, refused) = put("if-none-match: *\r\n", "2");
    assert_eq!(
        (status, &refused["code"], &refused["current"]["value"]),
        (412, &"CONFLICT".into(), &"1".into())
    );
    let (status, etag, response) = exchange(&server, "GET", "/v1/kv/a/b", "", "");
    assert_eq!((status, &etag, &response["record"]["value"]), (200, &first, &"1".into()));
    assert_eq!(exchange(&server, "HEAD", "/v1/kv/a/b", "", ""), (200, first.clone(), Value::Null));
    // Compressing proxies turn ETags into weak ones, and a cache may send several ETags.
    for known in [first.clone(), format!("W/{first}"), format!("\"1\", {first}"), "*".to_owned()] {
        let (status, etag, response) =
            exchange(&server, "GET", "/v1/kv/a/b", &format!("if-none-match: {known}\r\n"), "");
        assert_eq!((status, &etag, response), (304, &first, Value::Null), "{known}");
    }
    let (status, second, _) = put(&format!("if-match: {first}\r\n"), "2");
    assert_eq!((status, second.as_str()), (200, "\"3\""));
    assert_eq!(put(&format!("if-match: {first}\r\n"), "3").0, 412);
    assert_eq!(put("if-match: *\r\n", "3").0, 200);
    let by_post =
        |headers: &str, path: &str, body: &str| exchange(&server, "POST", path, headers, body);
    assert_eq!(by_post("if-match: \"3\"\r\n", "/v1/kv:put", r#"{"key":"a/b","value":"4"}"#).0, 412);
    assert_eq!(by_post("if-match: \"4\"\r\n", "/v1/kv:put", r#"{"key":"a/b","value":"4"}"#).0, 200);
    assert_eq!(by_post("if-match: \"4\"\r\n", "/v1/kv:delete", r#"{"key":"a/b"}"#).0, 412);
    let before = revision(&server);
    for (headers, path, body) in [
        ("if-match: 5\r\n", "/v1/kv:put", r#"{"key":"a/b"}"#),
        ("if-none-match: \"5\"\r\n", "/v1/kv:put", r#"{"key":"a/b"}"#),
        ("if-match: \"5\"\r\nif-none-match: *\r\n", "/v1/kv:put", r#"{"key":"a/b"}"#),
        ("if-match: \"5\"\r\n", "/v1/kv:put", r#"{"key":"a/b","expect":{"version":"1"}}"#),
        ("if-match: \"5\"\r\n", "/v1/kv:delete", r#"{"key":"a/","prefix":true}"#),
        ("if-match: \"5\"\r\n", "/v1/sessions:create", "{}"),
    ] {
        let (status, _, refused) = by_post(headers, path, body);
        assert_eq!(
            (status, &refused["code"]),
            (400, &"INVALID".into()),
            "{headers}{path} {body}: {refused}"
        );
    }
    assert_eq!(revision(&server), before);
    assert_eq!(exchange(&server, "DELETE", "/v1/kv/a/b", "if-match: \"4\"\r\n", "").0, 412);
    assert_eq!(put("if-match: \"3\", W/\"4\"\r\n", "5").0, 412);
    assert_eq!(put("if-match: \"4\", W/\"5\"\r\n", "5").1, "\"6\"");
    assert_eq!(exchange(&server, "DELETE", "/v1/kv/a/b", "if-match: W/\"6\"\r\n", "").0, 200);
    assert_eq!(exchange(&server, "GET", "/v1/kv/a/b", "if-none-match: \"5\"\r\n", "").0, 404);
    assert_eq!(exchange(&server, "DELETE", "/v1/kv/a/b", "if-match: *\r\n", "").0, 412);
}

/// A configuration's ETag is its version, and writes use `If-Match` as the expected version.
#[test]
fn conditions_of_configuration() {
    let server = Server::start(&[]);
    let change = |headers: &str, verb: &str, body: Value| {
        exchange(&server, "POST", &format!("/v1/configs:{verb}"), headers, &body.to_string())
    };
    let publish = |headers: &str, content: &str| {
        change(headers, "publish", json!({ "key": "app", "content": content }))
    };
    let (status, first, _) = publish("if-none-match: *\r\n", "one");
    assert_eq!((status, first.as_str()), (200, "\"1\""));
    let (status, _, refused) = publish("if-none-match: *\r\n", "lost");
    assert_eq!(
        (status, &refused["code"], &refused["facts"]["version"]),
        (412, &"CONFLICT".into(), &"1".into())
    );
    let read = |headers: &str| exchange(&server, "GET", "/v1/configs/app", headers, "");
    let (status, etag, response) = read("");
    assert_eq!((status, &etag, &response["version"]["content"]), (200, &first, &"one".into()));
    assert_eq!(read(&format!("if-none-match: {first}\r\n")).0, 304);
    let (status, second, _) = publish(&format!("if-match: {first}\r\n"), "two");
    assert_eq!((status, second.as_str()), (200, "\"2\""));
    let (status, _, refused) = publish(&format!("if-match: {first}\r\n"), "lost");
    assert_eq!(
        (status, &refused["code"], &refused["facts"]["version"]),
        (412, &"CONFLICT".into(), &"2".into())
    );
    let (status, etag, _) = read(&format!("if-none-match: {first}\r\n"));
    assert_eq!((status, &etag), (200, &second));
    assert_eq!(exchange(&server, "GET", "/v1/configs/app?version=1", "", "").1, first);
    // An instance in the roll-out gets the ETag of the candidate version, but `If-Match` is
    // compared with the current version.
    let staged = json!({ "key": "app", "content": "three", "rollout": { "share": 10000 } });
    let (status, etag, _) = change(&format!("if-match: {second}\r\n"), "publish", staged);
    assert_eq!((status, &etag), (200, &second));
    assert_eq!(exchange(&server, "GET", "/v1/configs/app?instance=i", "", "").1, "\"3\"");
    assert_eq!(change("", "promote", json!({ "key": "app", "version": "3" })).1, "\"3\"");
    let back = json!({ "key": "app", "version": "1" });
    assert_eq!(change("if-match: \"2\"\r\n", "rollback", back.clone()).0, 412);
    assert_eq!(change("if-match: \"3\"\r\n", "rollback", back).1, "\"4\"");
    assert_eq!(change("if-match: \"3\"\r\n", "delete", json!({ "key": "app" })).0, 412);
    for (headers, verb, body) in [
        ("if-match: *\r\n", "publish", json!({ "key": "app", "content": "x" })),
        ("if-match: \"3\", \"4\"\r\n", "publish", json!({ "key": "app", "content": "x" })),
        (
            "if-match: \"4\"\r\n",
            "publish",
            json!({ "key": "app", "content": "x", "expect_version": "4" }),
        ),
        ("if-match: \"4\"\r\n", "promote", json!({ "key": "app", "version": "4" })),
        ("if-match: \"4\"\r\n", "set-schema", json!({ "key": "app", "schema": "{}" })),
    ] {
        let (status, _, refused) = change(headers, verb, body);
        assert_eq!(
            (status, &refused["code"]),
            (400, &"INVALID".into()),
            "{headers}{verb}: {refused}"
        );
    }
    assert_eq!(read("").2["version"]["content"], "one");
    let (status, etag, _) = change("if-match: W/\"4\"\r\n", "delete", json!({ "key": "app" }));
    assert_eq!((status, etag.as_str()), (200, ""));
    assert_eq!(read("if-none-match: \"4\"\r\n").0, 404);
}

#[test]
fn the_command_line_watches_objects() {
    let server = Server::start(&[]);
    let session: Value = serde_json::from_str(
        &server.post("/v1/sessions:create", r#"{"ttl_ms":60000,"name":"worker"}"#).body,
    )
    .unwrap();
    let id = session["id"].as_str().unwrap().to_owned();
    let event = ok(&server.address, &["watch", "--kind", "session", "--snapshot", "--limit", "1"]);
    assert!(
        event.starts_with("SNAPSHOT ") && event.contains(&id) && event.contains("name=\"worker\""),
        "{event}"
    );
    let event = ok(
        &server.address,
        &["watch", "--kind", "session", &id, "--revision", "1", "--limit", "1", "-o", "json"],
    );
    let event: Value = serde_json::from_str(&event).unwrap();
    assert_eq!((&event["type"], &event["name"]), (&"PUT".into(), &id.into()));
    let refused = tenure(&server.address, &["watch", "--kind", "nonsense"]);
    assert_eq!(refused.code, 64, "{}", refused.err);
    assert_eq!(tenure(&server.address, &["watch"]).code, 64);
}
