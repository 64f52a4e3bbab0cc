//! `tenure watch`: prints changes of keys, locks and other objects. If the connection breaks, no
//! change is lost or repeated.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::process::ExitCode;
use std::time::Duration;

use prost::Message as _;
use serde_json::Value;
use tenure_client::{Client, Error, EventKind, ObjectEvent, WatchEvent, WatchKeys, WatchObjects};
use tenure_wire::tenure::v1;
use v1::watch_reply::Type;

use crate::commands::kv::range_end;
use crate::common::{BuilderExt as _, print_raw, readable};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure};
use crate::output::{OutputFormat, output_format, show_change, take_latest_response, value_of};

/// The time between two attempts to open a watch.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tenure watch config/ --prefix
  tenure watch --kind lock --prefix jobs/ -o jsonl")]
pub(crate) struct WatchArgs {
    /// The key; with --kind, a name [default: all of the kind]
    #[arg(required_unless_present = "kind")]
    key: Option<OsString>,
    /// End of the range; this key is not included
    #[arg(conflicts_with = "kind", value_parser = range_end())]
    range_end: Option<OsString>,
    /// Watch objects other than keys: session, lock, config, service and so on, or any
    #[arg(long)]
    kind: Option<String>,
    /// Watch everything that begins with KEY
    #[arg(long, conflicts_with = "range_end", requires = "key")]
    prefix: bool,
    /// With --kind: first print the current state
    #[arg(long, requires = "kind", conflicts_with = "revision")]
    snapshot: bool,
    /// Start at this revision, if its changes are still stored
    #[arg(long, alias = "rev", value_name = "N")]
    revision: Option<u64>,
    /// Also print the state before each change
    #[arg(long, alias = "prev-kv")]
    prev: bool,
    /// Stop after this many changes
    #[arg(long, alias = "count", value_name = "N")]
    limit: Option<u64>,
}

/// Prints changes until the command is stopped, the limit is reached, or the history that it needs
/// is compacted.
pub(crate) async fn run(common: &CommonArgs, args: WatchArgs) -> CommandResult {
    let client = common.retrying_client()?;
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    if let Some(kind) = &args.kind {
        return watch_objects(&client, kind, &args, remaining).await;
    }
    let watching = client
        .watch(args.key.unwrap_or_default().into_vec())
        .set_if(args.prefix, WatchKeys::prefix);
    let watching = watching.with(args.range_end, |watch, end| watch.until(end.into_vec()));
    let watching =
        watching.with(args.revision, WatchKeys::from_revision).set_if(args.prev, WatchKeys::prev);
    let mut watch = open_with_retries(|| async { watching.clone().await }).await?;
    while remaining > 0
        && let Some(event) = watch.next().await
    {
        print(&event?)?;
        remaining -= 1;
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens a watch, and waits for a server without a time limit.
pub(crate) async fn open_with_retries<T, Fut: Future<Output = Result<T, Error>>>(
    open: impl Fn() -> Fut,
) -> Result<T, Failure> {
    loop {
        match open().await {
            Err(Error::Unavailable { .. }) => tokio::time::sleep(RETRY_INTERVAL).await,
            opened => return opened.map_err(Failure::from),
        }
    }
}

/// Prints the state of one object, and each of its changes.
pub(crate) async fn watch_object(common: &CommonArgs, kind: &str, name: &str) -> CommandResult {
    let client = common.retrying_client()?;
    let mut watch =
        open_with_retries(|| async { client.watch_objects(kind).name(name).snapshot().await })
            .await?;
    while let Some(event) = watch.next().await {
        print_object_event(&event?)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the changes of objects of one `kind`, until `remaining` of them have been printed.
async fn watch_objects(
    client: &Client,
    kind: &str,
    args: &WatchArgs,
    mut remaining: u64,
) -> CommandResult {
    let mut watching = client.watch_objects(kind);
    if let Some(name) = &args.key {
        let name = name.to_str().ok_or_else(|| Failure::usage("the name must be text in UTF-8"))?;
        watching = if args.prefix { watching.prefix(name) } else { watching.name(name) };
    }
    let watching = watching
        .set_if(args.snapshot, WatchObjects::snapshot)
        .set_if(args.prev, WatchObjects::prev)
        .with(args.revision, WatchObjects::from_revision);

    let mut watch = open_with_retries(|| async { watching.clone().await }).await?;
    while remaining > 0
        && let Some(event) = watch.next().await
    {
        let event = event?;
        print_object_event(&event)?;
        // Messages about the watch itself do not count as changes.
        if !matches!(event, ObjectEvent::Synced(_) | ObjectEvent::Resync) {
            remaining -= 1;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints an event of a watch on locks or other objects. A change is one line with the object's
/// attributes (facts), followed by their previous values if the event has them.
fn print_object_event(event: &ObjectEvent) -> Result<(), Failure> {
    let (kind, object) = match event {
        ObjectEvent::Snapshot(object) => (Type::Snapshot, object),
        ObjectEvent::Put(object) => (Type::Put, object),
        ObjectEvent::Delete(object) => (Type::Delete, object),
        ObjectEvent::Synced(revision) => return print_state(Type::Synced, *revision),
        ObjectEvent::Resync => return print_state(Type::ResyncRequired, 0),
    };

    let name = readable(&object.name, &[]);
    let facts = |facts: &BTreeMap<String, String>| {
        facts.iter().map(|(name, fact)| format!(" {name}={fact:?}")).collect::<String>()
    };
    let document = || take_latest_response::<v1::WatchReply>().map(without_position);
    show_change(&object.name, document, || {
        out!(
            "{} {} {} {name}{}",
            kind.as_str_name(),
            object.revision,
            object.kind,
            facts(&object.facts)
        );
        if !object.prev.is_empty() {
            out!("was:{}", facts(&object.prev));
        }
    })
}

/// Prints the progress of the watch.
fn print_state(kind: Type, revision: u64) -> Result<(), Failure> {
    if output_format() == OutputFormat::Name {
        return Ok(());
    }
    let reply = v1::WatchReply { r#type: kind.into(), revision, ..Default::default() };
    let document = || value_of::<v1::WatchReply>(&[reply.encode_to_vec()]).map(without_position);
    show_change("", document, || out!("{} {revision}", kind.as_str_name()))
}

fn print(event: &WatchEvent) -> Result<(), Failure> {
    let (kind, record) = match event.kind {
        EventKind::Put => (Type::Put, &event.record),
        EventKind::Delete => (Type::Delete, &event.record),
    };
    let document = || take_latest_response::<v1::WatchReply>().map(without_position);
    show_change(&record.key, document, || {
        let mut text = format!("{} {}\n", kind.as_str_name(), record.mod_revision).into_bytes();
        text.extend([&record.key[..], b"\n"].concat());
        if kind == Type::Put {
            text.extend([&record.value[..], b"\n"].concat());
        }
        if let Some(prev) = &event.prev {
            text.extend([b"was: ", &prev.value[..], b"\n"].concat());
        }
        print_raw(&text);
    })
}

/// Removes the fields that are only needed to resume a watch. This watch resumes by itself.
fn without_position(mut event: Value) -> Value {
    let is_key = event["kind"] == "";
    if let Some(fields) = event.as_object_mut() {
        fields.retain(|name, _| match name.as_str() {
            "index" | "resume" | "from" => false,
            "kind" | "name" | "facts" | "prev_facts" => !is_key,
            _ => true,
        });
    }
    event
}
