//! `tenure call`: invokes any HTTP API method, using this command line's endpoints and credentials,
//! and prints the response. `tenure txn` does the same for a transaction, and prints a table.
//!
//! The calls and their fields are read from the API's protobuf descriptors, so new calls need no
//! code here.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use serde_json::{Value, json};
use tenure_http::json::{self, MessageLayout};

use crate::common::read_text;
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit, print_failure};
use crate::output::{document_of, print_table, show_all, show_document, show_json};

/// The protobuf field number of the request id. Every write request has this field; reads do not.
const REQUEST_FIELD: u32 = 15;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure call   lists all calls
  tenure call queues:receive '{\"queues\": [\"mails\"], \"worker\": \"me\"}'
  tenure call locks:get '{\"name\": \"nightly\"}'

docs/guides/http.md and /openapi.json of every member describe the fields of each call.")]
pub(crate) struct CallArgs {
    /// The call, as in the path of the HTTP API: queues:nack for POST /v1/queues:nack
    #[arg(value_name = "CALL")]
    name: Option<String>,
    /// The request as JSON; `-` is standard input
    #[arg(default_value = "{}", hide_default_value = true, value_name = "JSON")]
    request: String,
}

/// An API method, and its name on the command line.
struct Call {
    name: String,
    method: MethodDescriptor,
}

/// Returns all unary calls of the native API, sorted by name.
fn calls() -> Vec<Call> {
    let pool = json::descriptors();
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let methods =
        methods.filter(|method| !method.is_server_streaming() && !method.is_client_streaming());
    let mut calls: Vec<Call> =
        methods.filter_map(|method| Some(Call { name: name_of(pool, &method)?, method })).collect();
    calls.sort_by(|a, b| a.name.cmp(&b.name));
    calls
}

/// Returns the command-line name of a method: the part of its HTTP path after `/v1/`. If the path
/// has a variable, such as `/v1/users/{name=**}`, the method name is used instead: `users:get`.
fn name_of(pool: &DescriptorPool, method: &MethodDescriptor) -> Option<String> {
    let http = pool.get_extension_by_name("google.api.http")?;
    let options = method.options();
    let rule = options.get_extension(&http);
    let rule = rule.as_message()?;

    // A method can be bound to several paths.
    let bindings = rule.get_field_by_name("additional_bindings")?;
    let bindings =
        bindings.as_list().into_iter().flatten().filter_map(prost_reflect::Value::as_message);
    let mut paths = Vec::new();
    for rule in std::iter::once(rule).chain(bindings) {
        let path =
            |verb| rule.get_field_by_name(verb)?.as_str()?.strip_prefix("/v1/").map(str::to_owned);
        paths.extend(["post", "get", "put", "delete"].into_iter().filter_map(path));
    }

    if let Some(literal) = paths.iter().find(|path| !path.contains('{')) {
        return Some(literal.clone());
    }
    let collection = paths.first()?.split('/').next()?;
    Some(format!("{collection}:{}", method.name().to_lowercase()))
}

pub(crate) async fn run(common: &CommonArgs, args: CallArgs) -> CommandResult {
    let Some(name) = args.name else {
        let calls = calls();
        let all = calls
            .iter()
            .map(|call| json!({ "call": call.name, "request": call.method.input().name() }));
        let rows = calls.iter().map(|call| row![call.name, call.method.input().name()]);
        return show_all("call", &all.collect::<Vec<_>>(), || print_table("CALL, REQUEST", rows));
    };
    let request = if args.request == "-" { read_text("-".as_ref())? } else { args.request };
    show_json(&invoke(common, name.trim_start_matches("/v1/"), request.as_bytes()).await?)
}

/// Makes a call with a request in JSON. Returns the response of the HTTP API.
async fn invoke(common: &CommonArgs, name: &str, request: &[u8]) -> Result<Value, Failure> {
    let calls = calls();
    let Call { method, .. } = calls.iter().find(|call| call.name == name).ok_or_else(|| {
        // Suggest a call only for a one-character typo: `locks:delete` must not suggest
        // `pools:delete`.
        let best = calls
            .iter()
            .map(|call| &call.name)
            .find(|other| strsim::osa_distance(other, name) == 1);
        let hint = best.map_or("`tenure call` lists them".to_owned(), |best| {
            format!("did you mean `{best}`?")
        });
        Failure::usage(format!("unknown call `{name}`")).hint(hint)
    })?;

    let shape = MessageLayout::named(method.input().full_name());
    let request = json::read(shape, request)
        .map_err(|error| Failure::usage(format!("invalid request for {name}: {error}")))?;

    // Only writes have a field for the request's id.
    let is_write = method.input().get_field(REQUEST_FIELD).is_some();
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let client = common.client()?;
    let wait = Duration::from_millis(shape.number(&request, "wait_ms").unwrap_or(0));
    // `leak` is fine, because the program makes only one call.
    let reply = client
        .call_encoded(path.leak(), &request, (is_write, shape.has("namespace")), wait)
        .await?;
    document_of(&method.output(), &[reply.to_vec()])
}

// ---- Transactions ----

#[derive(Debug, Args)]
#[command(after_help = "The file is the JSON body of POST /v1/txn:run, such as

  {\"compares\":  [{\"key\": {\"key\": \"seat/12\", \"version\": \"0\"}}],
   \"then\":      [{\"put\": {\"key\": \"seat/12\", \"value\": \"ann\"}}],
   \"otherwise\": [{\"range\": {\"key\": \"seat/12\", \"end\": \"seat/13\"}}]}

Keys, locks, counters, jobs and the rest can be in one transaction: `then` and `otherwise` take \
the body of each call under its name, and lists in lists as `txn`. \
docs/reference/api/txns.md has all conditions.

`requires` refuses the whole unless it holds. Under `tenure lock`, that lock is required too.

Exit code 10: a compare did not hold, and `otherwise` ran. 12: the lock is not held any more.")]
pub(crate) struct TxnArgs {
    /// The transaction as JSON; `-` is standard input
    #[arg(default_value = "-")]
    file: PathBuf,
}

/// Runs a transaction. Prints the response of each operation, and the compare that failed.
pub(crate) async fn transact(common: &CommonArgs, args: TxnArgs) -> CommandResult {
    let response = invoke(common, "txn:run", read_text(&args.file)?.as_bytes()).await?;
    let succeeded = response["succeeded"] == true;
    let exit_code = show_document("", response.clone(), || print(&response, succeeded))?;
    Ok(if succeeded { exit_code } else { ExitCode::from(exit::CONFLICT) })
}

fn print(reply: &Value, succeeded: bool) {
    let list = if succeeded { "then" } else { "otherwise" };
    out!("{list} ran, revision {}", reply["header"]["revision"].as_str().unwrap_or("0"));
    let mut rows = Vec::new();
    collect_rows(&mut rows, "", &reply["replies"]);
    if !rows.is_empty() {
        print_table("OP, CALL, REPLY", rows);
    }
    if let Some(message) = reply["failed"]["message"].as_str() {
        let index = &reply["failed"]["index"];
        print_failure(
            &format!("compare {} does not hold: {message}", index.as_u64().unwrap_or(0)),
            None,
        );
    }
}

/// Appends a row for each operation. Operations in a nested list are numbered below their parent,
/// such as `2.0`.
fn collect_rows(rows: &mut Vec<Vec<String>>, path: &str, responses: &Value) {
    for (index, response) in responses.as_array().into_iter().flatten().enumerate() {
        let path = format!("{path}{index}");
        let Some((operation, response)) = response.as_object().and_then(|one| one.iter().next())
        else {
            continue;
        };
        let mut fields = response.clone();
        let nested = fields.as_object_mut().and_then(|fields| fields.remove("replies"));
        let is_empty = fields.as_object().is_some_and(serde_json::Map::is_empty);
        rows.push(row![
            path,
            operation,
            if is_empty { "ok".to_owned() } else { fields.to_string() }
        ]);
        collect_rows(rows, &format!("{path}."), &nested.unwrap_or_default());
    }
}
