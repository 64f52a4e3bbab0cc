//! `tenure get`, `put`, `del` and `kv`: keys on the command line.
//!
//! Keys and values are bytes, even on the command line. `get KEY` prints exactly the stored bytes.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, TypedValueParser};
use prost::{Message, Name};
use tenure_client::{Client, Code, Delete, LockProof, Put, Range, Record};
use tenure_wire::tenure::v1;

use crate::arguments::zero::ZeroIsAValue;
use crate::common::{BuilderExt as _, payload, print_raw, print_value, quoted_bytes, readable};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, fenced_by_lock, found};
use crate::output::listing::Listing;
use crate::output::{
    OutputFormat, list_names, output_format, preview, print_name, report_limit, show,
    take_latest_response,
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum KvCommand {
    /// List keys with their versions
    List {
        /// Only keys that begin with this
        #[arg(default_value = "", hide_default_value = true)]
        prefix: OsString,
        /// At most this many
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
    /// Print the value of a key, like `tenure get`
    Get(GetArgs),
    /// Write a key, like `tenure put`
    #[command(alias = "set")]
    Put(PutArgs),
    /// Delete a key, like `tenure del`
    Delete(DeleteArgs),
}

/// The key or range of keys that a command applies to.
#[derive(Debug, clap::Args)]
struct KeyRangeArgs {
    key: OsString,
    /// End of the range that starts at KEY; this key is not included
    #[arg(value_parser = range_end())]
    range_end: Option<OsString>,
    /// All keys that begin with KEY
    #[arg(long, conflicts_with = "range_end")]
    prefix: bool,
}

impl KeyRangeArgs {
    fn bytes(self) -> (Vec<u8>, Option<Vec<u8>>, bool) {
        (self.key.into_vec(), self.range_end.map(OsString::into_vec), self.prefix)
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tenure get config/colour
  tenure get config/ --prefix
  tenure get config/colour -o yaml   also prints its version and revisions")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    span: KeyRangeArgs,
    /// Print the keys as they were at this revision
    #[arg(long, alias = "rev", default_value_t = 0, hide_default_value = true, value_name = "N")]
    revision: u64,
    /// At most this many keys
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
    limit: u32,
    /// Print keys without values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    count_only: bool,
    /// Print values without keys
    #[arg(long)]
    print_value_only: bool,
    /// Read from one member only, which may be behind, and print the largest possible age
    #[arg(long)]
    stale: bool,
}

/// Parses the end of a range. An empty end is refused, because it has a special meaning in the API.
pub(crate) fn range_end() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new()
        .try_map(|end| if end.is_empty() { Err("it is empty: leave it out") } else { Ok(end) })
}

/// Locks that must be held for a change.
#[derive(Debug, clap::Args)]
struct LockGuardArgs {
    /// Only while this lock is held under this token (exit code 12). For a shared lock,
    /// NAME:TOKEN@SESSION. Repeatable
    #[arg(long, value_name = "NAME:TOKEN", value_parser = lock_proof)]
    require_lock: Vec<LockProof>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tenure put config/colour green
  tenure put config/colour blue --if-value green      only if it is still green
  tenure put report - < report.txt
  tenure put report done --require-lock nightly:42    only while that token holds the lock")]
pub(crate) struct PutArgs {
    key: OsString,
    /// The value; `-` reads standard input
    #[arg(allow_negative_numbers = true)]
    value: OsString,
    /// Delete the key when this session ends (an etcd lease is a session)
    #[arg(
        long,
        alias = "lease",
        default_value_t = 0,
        hide_default_value = true,
        value_name = "ID"
    )]
    session: u64,
    #[command(flatten)]
    guard: LockGuardArgs,
    /// Only if the key does not exist (exit code 10)
    #[arg(long, group = "expect")]
    if_absent: bool,
    /// Only if the key has this version (exit code 10)
    #[arg(long, group = "expect", value_name = "N", add = ZeroIsAValue)]
    if_version: Option<u64>,
    /// Only if the last change of the key has this revision (exit code 10)
    #[arg(long, alias = "if-mod-revision", group = "expect", value_name = "N", add = ZeroIsAValue)]
    if_revision: Option<u64>,
    /// Only if the key has this value (exit code 10)
    #[arg(long, group = "expect", value_name = "VALUE")]
    if_value: Option<OsString>,
    /// Print the previous value, too
    #[arg(long, alias = "prev-kv")]
    prev: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    span: KeyRangeArgs,
    #[command(flatten)]
    guard: LockGuardArgs,
    /// Only if the key has this version (exit code 10)
    #[arg(long, conflicts_with_all = ["range_end", "prefix"], value_name = "N")]
    if_version: Option<u64>,
    /// Only if the last change of the key has this revision (exit code 10)
    #[arg(long, conflicts_with_all = ["range_end", "prefix", "if_version"], value_name = "N")]
    if_revision: Option<u64>,
    /// Print the deleted keys and values, too
    #[arg(long, alias = "prev-kv")]
    prev: bool,
    /// Confirm that --prefix with an empty KEY deletes all keys, which cannot be undone
    #[arg(long, requires = "prefix")]
    yes: bool,
}

/// Parses `NAME:TOKEN`. The name may contain colons.
fn lock_proof(text: &str) -> Result<LockProof, String> {
    let wrong =
        || format!("`{text}` is not NAME:TOKEN or NAME:TOKEN@SESSION, such as jobs/nightly:42");
    let (name, proof) =
        text.rsplit_once(':').filter(|(name, _)| !name.is_empty()).ok_or_else(wrong)?;
    let number =
        |text: &str| text.parse::<u64>().ok().filter(|number| *number > 0).ok_or_else(wrong);
    Ok(match proof.split_once('@') {
        Some((token, session)) => (name, number(token)?, number(session)?).into(),
        None => (name, number(proof)?, inherited_session(name, proof)).into(),
    })
}

/// Returns the session of the enclosing `tenure lock` command if its lock name and token match, or
/// 0 otherwise.
fn inherited_session(name: &str, token: &str) -> u64 {
    let is =
        |variable: &str, value: &str| std::env::var(variable).is_ok_and(|of_lock| of_lock == value);
    let session = std::env::var("TENURE_SESSION")
        .ok()
        .filter(|_| is("TENURE_LOCK", name) && is("TENURE_TOKEN", token));
    session.and_then(|session| session.parse().ok()).unwrap_or(0)
}

pub(crate) async fn run(common: &CommonArgs, command: KvCommand) -> CommandResult {
    match command {
        KvCommand::List { prefix, limit } => {
            list_keys(&common.client()?, prefix.into_vec(), limit).await
        }
        KvCommand::Get(args) => get(common, args).await,
        KvCommand::Put(args) => put(common, args).await,
        KvCommand::Delete(args) => delete(common, args).await,
    }
}

/// Prints one key's value, or a range of keys. Only a missing single key is a failure.
pub(crate) async fn get(common: &CommonArgs, args: GetArgs) -> CommandResult {
    let client = common.client()?;
    let (key, end, prefix) = args.span.bytes();
    let is_single_key = !prefix && end.is_none();
    // To read a single key, end the range at the next possible key, which has a zero byte appended.
    let end = end.or_else(|| is_single_key.then(|| [&key[..], &[0]].concat()));

    // For `--revision` and `--limit`, 0 means that the flag is not set.
    let range = client
        .range(key.clone())
        .set_if(args.revision > 0, |range| range.at(args.revision))
        .with(end, |range, end| range.until(end))
        .set_if(prefix, Range::prefix)
        .set_if(args.keys_only, Range::keys_only)
        .set_if(args.count_only, Range::count_only)
        .set_if(args.stale, Range::stale)
        .set_if(args.limit > 0, |range| range.limit(args.limit));
    let range = if args.limit > 0 || args.count_only { range.await? } else { range.all().await? };

    let _ = list_names::<v1::RangeReply>(&keys_of(&range.records), || match &range.records[..] {
        _ if args.count_only => out!("{}", range.count),
        [record] if is_single_key && !args.keys_only => print_value(&record.value),
        records if args.keys_only => print_records(records, RecordParts::Keys),
        records if args.print_value_only => print_records(records, RecordParts::Values),
        records => print_records(records, RecordParts::Both),
    })?;
    let is_truncated =
        args.limit > 0 && !args.count_only && range.count > range.records.len() as u64;
    report_limit(range.records.len(), is_truncated);
    if args.stale && output_format() == OutputFormat::Table {
        let age = range.age.map_or("of unknown age".to_owned(), |age| {
            format!("at most {} ms old", age.as_millis())
        });
        err!("revision {}, {age}", range.revision);
    }

    let is_found = !is_single_key || range.count > 0;
    found(is_found.then_some(ExitCode::SUCCESS), "key", readable(&key, &[]))
}

async fn list_keys(client: &Client, prefix: Vec<u8>, limit: Option<usize>) -> CommandResult {
    let mut listing = Listing::new("KEY, VERSION, REVISION, VALUE", "records", limit);
    let mut next = Default::default();

    // The pages are not tied to one revision, because a slow reader could outlast it.
    while let Some(limit) = listing.page_size() {
        let page = client.range(prefix.clone()).prefix().limit(limit).resume(next).await?;
        let row = |record: &Record| {
            let key = readable(&record.key, &[]);
            row![key, record.version, record.mod_revision, preview(&record.value)]
        };
        let rows = page.records.iter().map(row).collect();
        listing.print_page(
            &keys_of(&page.records),
            rows,
            take_latest_response::<v1::RangeReply>,
        )?;

        if page.next.is_empty() {
            return listing.finish();
        }
        next = page.next;
    }
    listing.finish_truncated()
}

fn keys_of(records: &[Record]) -> Vec<&[u8]> {
    records.iter().map(|record| &record.key[..]).collect()
}

/// Shows a response about one key.
fn show_key<A: Message + Name>(key: &[u8], table: impl FnOnce()) -> CommandResult {
    if output_format() != OutputFormat::Name {
        return show::<A>("", table);
    }
    print_name(key);
    Ok(ExitCode::SUCCESS)
}

/// What to print of each record.
#[derive(Clone, Copy, PartialEq)]
enum RecordParts {
    Keys,
    Values,
    Both,
}

/// Prints each key and each value on its own line, like etcdctl.
fn print_records(records: &[Record], parts: RecordParts) {
    let mut text = Vec::new();
    for record in records {
        if parts != RecordParts::Values {
            text.extend([&record.key[..], b"\n"].concat());
        }
        if parts != RecordParts::Keys {
            text.extend([&record.value[..], b"\n"].concat());
        }
    }
    print_raw(&text);
}

/// Adds the key to the error, because a script may write several.
fn key_failure(key: &[u8], error: tenure_client::Error) -> Failure {
    let is_conflict = error.code() == Some(Code::Conflict);
    let mut failure = fenced_by_lock(error);
    if is_conflict {
        failure.message =
            failure.message.replacen("the key", &format!("key `{}`", readable(key, &[])), 1);
        let end_of_flags = if key.starts_with(b"-") { "-- " } else { "" };
        failure = failure.hint(format!(
            "`{} get -o yaml {end_of_flags}{}` shows it",
            command_prefix(),
            quoted_bytes(key)
        ));
    }
    failure
}

pub(crate) async fn put(common: &CommonArgs, args: PutArgs) -> CommandResult {
    let client = common.client()?;
    let key = args.key.into_vec();
    let put = client.put(key.clone(), payload(args.value)?).session(args.session);
    let put = put
        .with(args.guard.require_lock, |put, proof| put.require_lock(proof))
        .set_if(args.if_absent, Put::expect_absent)
        .with(args.if_version, Put::expect_version)
        .with(args.if_revision, Put::expect_mod_revision)
        .with(args.if_value, |put, value| put.expect_value(value.into_vec()))
        .set_if(args.prev, Put::prev);
    let done = put.await.map_err(|error| key_failure(&key, error))?;
    show_key::<v1::PutReply>(&key, || {
        out!("ok, revision {}", done.revision);
        print_records(done.prev.as_slice(), RecordParts::Both);
    })
}

/// Deletes a key, a range or a prefix, if the conditions in the flags hold.
pub(crate) async fn delete(common: &CommonArgs, args: DeleteArgs) -> CommandResult {
    let client = common.client()?;
    let (key, range_end, prefix) = args.span.bytes();
    // Require confirmation, because an empty key may come from an unset variable in a script.
    if prefix && key.is_empty() && !args.yes {
        return Err(Failure::usage("this deletes all keys, and cannot be undone")
            .hint("add --yes to do it"));
    }

    let delete = client
        .delete(key.clone())
        .with(range_end, |delete, end| delete.until(end))
        .set_if(prefix, Delete::prefix)
        .with(args.guard.require_lock, |delete, proof| delete.require_lock(proof))
        .with(args.if_version, Delete::expect_version)
        .with(args.if_revision, Delete::expect_mod_revision)
        .set_if(args.prev, Delete::prev);
    let reply = delete.await.map_err(|error| key_failure(&key, error))?;

    show_key::<v1::DeleteReply>(&key, || {
        out!("{} deleted, revision {}", reply.deleted, reply.revision);
        print_records(&reply.prev, RecordParts::Both);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_name_may_hold_colons() {
        let proof = lock_proof("a:b:42").unwrap();
        assert_eq!((proof.name.as_str(), proof.token), ("a:b", 42));
        assert!(
            lock_proof("a").is_err() && lock_proof(":1").is_err() && lock_proof("a:x").is_err()
        );
        assert!(
            lock_proof("a:0").is_err() && lock_proof("a:1@0").is_err(),
            "zero would mean no token"
        );
    }
}
