//! Prints responses: as tables for people, and in the format of the HTTP API for programs.
//!
//! The client library passes every response to [`record_response`], encoded as the server sent it.
//! A command selects the message type to show, and prints the table itself. JSON and YAML are
//! generated from the message descriptor, so they always have the same fields as `/v1`.

pub(crate) mod listing;
pub(crate) mod waiting;

use std::fmt;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

use clap::ValueEnum;
use jiff::Timestamp;
use prost::{Message, Name};
use prost_reflect::{DynamicMessage, FieldDescriptor, MessageDescriptor};
use serde_json::Value;
use tenure_http::json::{self, MessageLayout, descriptors};
use unicode_width::UnicodeWidthStr as _;

use crate::arguments::zero::ZeroIsAValue;
use crate::common::{escaped, locked, print_raw, readable};
use crate::error::{CommandResult, Failure, exit};

/// The output format that `--output` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// For people
    Table,
    /// The response of the HTTP API
    Json,
    /// The response of the HTTP API, as YAML
    Yaml,
    /// A line of JSON for each item or change
    Jsonl,
    /// Only the names, one per line
    Name,
}

// The `--output` flag, which `lib.rs` adds to every command that prints a response. This is not a
// doc comment, because clap would use it as each command's description.
#[derive(Debug, clap::Args)]
pub(crate) struct OutputArg {
    /// How to print the response: table, json, yaml, jsonl or name
    #[arg(
        long,
        short = 'o',
        value_enum,
        default_value = "table",
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    output: OutputFormat,
}

/// The arguments of `list` for named objects.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Only names that begin with this
    #[arg(default_value = "", hide_default_value = true, add = ZeroIsAValue)]
    pub(crate) prefix: String,
    /// At most this many
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<usize>,
}

/// The argument of `list` for objects without names.
#[derive(Debug, clap::Args)]
pub(crate) struct LimitArg {
    /// At most this many
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<usize>,
}

static OUTPUT_FORMAT: Mutex<OutputFormat> = Mutex::new(OutputFormat::Table);

pub(crate) fn output_format() -> OutputFormat {
    *locked(&OUTPUT_FORMAT)
}

pub(crate) fn set_output_format(output: OutputFormat) {
    *locked(&OUTPUT_FORMAT) = output;
}

/// Uses the format that `--output` sets.
pub(crate) fn apply_output_flag(matches: &clap::ArgMatches) {
    if let Some((_, inner)) = matches.subcommand() {
        apply_output_flag(inner);
    } else if let Ok(Some(output)) = matches.try_get_one("output") {
        set_output_format(*output);
    }
}

/// Pairs of a message type name and an encoded response of that type.
type RecordedResponses = Vec<(&'static str, Vec<u8>)>;

/// The responses that have been received but not printed yet. `None` if recording is turned off.
static RESPONSES: Mutex<Option<RecordedResponses>> = Mutex::new(Some(Vec::new()));

/// Stores a response until the command prints it.
pub(crate) fn record_response(message: &'static str, response: Vec<u8>) {
    if let Some(responses) = &mut *locked(&RESPONSES) {
        responses.push((message, response));
    }
}

/// Replaces the recorded responses of type `A` with a response that the command has assembled.
pub(crate) fn replace_response<A: Message + Name>(response: &A) {
    take_responses(A::NAME);
    record_response(A::NAME, response.encode_to_vec());
}

/// Stops recording responses. Commands that may run for months would otherwise accumulate them.
pub(crate) fn stop_recording() {
    *locked(&RESPONSES) = None;
}

/// Removes and returns the recorded responses of one message type. Responses of other types belong
/// to preparatory calls and are dropped.
fn take_responses(message: &str) -> Vec<Vec<u8>> {
    let all = locked(&RESPONSES).as_mut().map(std::mem::take).unwrap_or_default();
    all.into_iter().filter(|(kind, _)| *kind == message).map(|(_, response)| response).collect()
}

/// Prints the recorded response `A`, which describes a single object. `-o name` prints `name`.
pub(crate) fn show<A: Message + Name>(
    name: impl fmt::Display,
    table: impl FnOnce(),
) -> CommandResult {
    show_value(name, take_response::<A>, table)
}

/// Like [`show`], but for a JSON document that the command builds itself.
pub(crate) fn show_document(
    name: impl fmt::Display,
    document: Value,
    table: impl FnOnce(),
) -> CommandResult {
    show_value(name, || Ok(document), table)
}

/// Like [`show`], but the table has every field of the response.
pub(crate) fn show_fields<A: Message + Name>(name: impl fmt::Display) -> CommandResult {
    let kind = descriptor::<A>()?;
    let response = take_response::<A>()?;
    let entries = fields(&kind, &response);
    show_document(name, response, || print_fields(&entries))
}

/// Flattens a message, including its nested messages, into human-readable names and values.
fn fields(kind: &MessageDescriptor, message: &Value) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for field in kind.fields().filter(|field| field.name() != "header") {
        let name = field.name();
        let value = &message[name];
        let inner = field.kind().as_message().filter(|_| !field.is_map()).cloned();

        match (value, inner) {
            (Value::Object(_), Some(kind)) => all.extend(fields(&kind, value)),
            (Value::Array(items), Some(kind)) => {
                all.extend(items.iter().map(|item| (name.to_owned(), fields_in_line(&kind, item))));
            }
            (Value::String(word), _) if field.kind().as_enum().is_some() => {
                all.push((name.replace('_', " "), word.to_lowercase().replace('_', " ")));
            }
            _ => all.push(match name.strip_suffix("_ms") {
                Some(name) => {
                    let ms = value.as_str().and_then(|ms| ms.parse().ok());
                    (name.replace('_', " "), ms.map_or("not set".to_owned(), format_duration_ms))
                }
                None => (name.replace('_', " "), text(value)),
            }),
        }
    }
    all
}

/// A message's non-empty fields in one line.
fn fields_in_line(kind: &MessageDescriptor, message: &Value) -> String {
    let entries = fields(kind, message).into_iter().filter(|(_, value)| !value.is_empty());
    entries.map(|(name, value)| format!("{name} {value}")).collect::<Vec<_>>().join(", ")
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(yes) => if *yes { "yes" } else { "no" }.to_owned(),
        Value::String(text) => preview(text.as_bytes()),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(", "),
        Value::Object(map) => {
            map.iter().map(|(k, v)| format!("{k}={}", text(v))).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}

fn show_value(
    name: impl fmt::Display,
    document: impl FnOnce() -> Result<Value, Failure>,
    table: impl FnOnce(),
) -> CommandResult {
    match output_format() {
        OutputFormat::Table => table(),
        OutputFormat::Name => print_name(name.to_string().as_bytes()),
        _ => print(&document()?),
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints a response that has no table or name form. `-o table` and `-o name` fall back to JSON.
pub(crate) fn show_json(response: &Value) -> CommandResult {
    print(response);
    Ok(ExitCode::SUCCESS)
}

/// Prints a list of documents that the command builds itself. `-o name` prints the field `by` of
/// each document.
pub(crate) fn show_all(by: &str, documents: &[Value], table: impl FnOnce()) -> CommandResult {
    match output_format() {
        OutputFormat::Table => table(),
        OutputFormat::Name => {
            for document in documents {
                print_name(document[by].as_str().unwrap_or_default().as_bytes());
            }
        }
        OutputFormat::Jsonl => documents.iter().for_each(|document| out!("{document}")),
        _ => print(&documents.into()),
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows one change of a watch.
pub(crate) fn show_change(
    name: impl AsRef<[u8]>,
    document: impl FnOnce() -> Result<Value, Failure>,
    table: impl FnOnce(),
) -> Result<(), Failure> {
    match output_format() {
        OutputFormat::Table => table(),
        OutputFormat::Name => print_name(name.as_ref()),
        OutputFormat::Yaml => out!("---\n{}", yaml(&document()?)),
        OutputFormat::Json | OutputFormat::Jsonl => out!("{}", document()?),
    }
    Ok(())
}

/// Prints a table with one row per item in the list response of type `A`. The headings are
/// separated by commas. The first cell of a row is the item's name.
pub(crate) fn list<A: Message + Name, T>(
    items: &[T],
    headings: &str,
    row: impl Fn(&T) -> Vec<String>,
) -> CommandResult {
    let rows: Vec<_> = items.iter().map(row).collect();
    let names: Vec<String> = rows.iter().map(|row| row[0].clone()).collect();
    list_names::<A>(&names, || print_table(headings, rows))
}

/// Prints the items of the list response `A`, which may span several pages. `names` contains the
/// names of the items to print.
pub(crate) fn list_names<A: Message + Name>(
    names: &[impl AsRef<[u8]>],
    table: impl FnOnce(),
) -> CommandResult {
    match output_format() {
        OutputFormat::Table => table(),
        OutputFormat::Name => names.iter().for_each(|name| print_name(name.as_ref())),
        output => {
            let mut response = take_response::<A>()?;
            let list = descriptor::<A>()?.fields().find(FieldDescriptor::is_list);
            if let Some(items) =
                list.and_then(|field| response.get_mut(field.name())?.as_array_mut())
            {
                items.truncate(names.len());
                if output == OutputFormat::Jsonl {
                    items.iter().for_each(|item| out!("{item}"));
                    return Ok(ExitCode::SUCCESS);
                }
            }
            print(&response);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints a note if `--limit` has truncated a list.
pub(crate) fn report_limit(printed: usize, has_more: bool) {
    if has_more {
        err!("note: showing only the first {printed}; raise --limit to see more");
    }
}

/// Prints a name on its own line, as input for other commands. Only line breaks are escaped.
pub(crate) fn print_name(name: &[u8]) {
    let pieces: Vec<&[u8]> = name.split(|&byte| byte == b'\n').collect();
    print_raw(&[&pieces.join(&b"\\n"[..])[..], b"\n"].concat());
}

fn print(document: &Value) {
    match output_format() {
        OutputFormat::Yaml => out!("{}", yaml(document)),
        OutputFormat::Jsonl => out!("{document}"),
        _ => out!("{document:#}"),
    }
}

/// Takes the recorded response `A` as JSON. All pages of a list are merged into one response.
pub(crate) fn take_response<A: Message + Name>() -> Result<Value, Failure> {
    value_of::<A>(&take_responses(A::NAME))
}

/// Takes the most recently recorded response `A` as JSON, such as the latest message of a stream.
pub(crate) fn take_latest_response<A: Message + Name>() -> Result<Value, Failure> {
    let all = take_responses(A::NAME);
    value_of::<A>(&all[all.len().saturating_sub(1)..])
}

/// Converts an encoded message to the JSON of the HTTP API. Several messages are merged as the
/// pages of one list.
pub(crate) fn value_of<A: Message + Name>(pages: &[Vec<u8>]) -> Result<Value, Failure> {
    document_of(&descriptor::<A>()?, pages)
}

/// Like [`value_of`], but takes a message descriptor instead of a type.
pub(crate) fn document_of(kind: &MessageDescriptor, pages: &[Vec<u8>]) -> Result<Value, Failure> {
    let decode = |bytes: &[u8]| {
        DynamicMessage::decode(kind.clone(), bytes).map_err(|error| render_failure(&error))
    };

    // Decoding several messages as one merges them: lists are joined, and other fields have their
    // last value.
    let mut whole = decode(&pages.concat())?;
    // An empty `next` is not encoded, so the merge would keep the cursor of an earlier page.
    if let Some(next) = kind.get_field_by_name("next")
        && let Some(last) = pages.last()
        && !decode(last)?.has_field(&next)
    {
        whole.clear_field(&next);
    }

    json::to_value(MessageLayout::named(kind.full_name()), &whole.encode_to_vec())
        .ok_or_else(|| render_failure(&"it is not valid"))
}

pub(crate) fn descriptor<A: Name>() -> Result<MessageDescriptor, Failure> {
    let name = A::full_name();
    descriptors()
        .get_message_by_name(&name)
        .ok_or_else(|| render_failure(&format!("no message {name}")))
}

fn render_failure(error: &dyn fmt::Display) -> Failure {
    Failure::new(exit::FAILURE, format!("the response cannot be printed: {error}"))
}

/// Renders a document as YAML, with each value on one line. Strings that YAML could parse as
/// another type are quoted.
pub(crate) fn yaml(value: &Value) -> String {
    let options =
        serde_saphyr::ser_options! { compact_list_indent: false, prefer_block_scalars: false };
    let text = serde_saphyr::to_string_with_options(value, options)
        .expect("YAML can express every JSON value");
    text.trim_end_matches('\n').to_owned()
}

// ---- Human-readable output ----

/// Prints a table. The headings are separated by commas.
pub(crate) fn print_table(headings: &str, rows: impl IntoIterator<Item = Vec<String>>) {
    Table::new(headings).print(rows);
}

/// A table that can be printed in parts. Its columns widen when a later part needs it.
struct Table {
    /// `None` once they are printed.
    headings: Option<Vec<String>>,
    widths: Vec<usize>,
}

impl Table {
    fn new(headings: &str) -> Self {
        let headings: Vec<String> = headings.split(", ").map(str::to_owned).collect();
        Self { widths: vec![0; headings.len()], headings: Some(headings) }
    }

    fn print(&mut self, rows: impl IntoIterator<Item = Vec<String>>) {
        let rows = rows.into_iter().map(|row| row.iter().map(|cell| single_line(cell)).collect());
        let rows: Vec<Vec<String>> = self.headings.take().into_iter().chain(rows).collect();
        for (column, width) in self.widths.iter_mut().enumerate() {
            *width = rows.iter().map(|row| row[column].width()).fold(*width, usize::max);
        }
        for row in &rows {
            let cells = row
                .iter()
                .zip(&self.widths)
                .map(|(cell, width)| cell.clone() + &" ".repeat(width + 2 - cell.width()));
            out!("{}", cells.collect::<String>().trim_end());
        }
    }
}

/// Prints a table below another one, unless it is empty.
pub(crate) fn print_extra_table(headings: &str, rows: impl IntoIterator<Item = Vec<String>>) {
    let mut rows = rows.into_iter().peekable();
    if rows.peek().is_some() {
        out!();
        print_table(headings, rows);
    }
}

/// Prints names and values, one pair per line, without empty values.
pub(crate) fn print_fields<N: AsRef<str>>(entries: &[(N, String)]) {
    let width = entries.iter().map(|(name, _)| name.as_ref().len()).max().unwrap_or(0);
    for (name, value) in entries.iter().filter(|(_, value)| !value.is_empty()) {
        out!("{:<width$}  {}", name.as_ref(), single_line(value));
    }
}

/// Wraps a paragraph to 80 columns, and prefixes each line with `indent`.
pub(crate) fn wrapped(indent: &str, text: &str) -> String {
    const WIDTH: usize = 80;
    indent.to_owned()
        + &tenure_tour::wrapped(text, WIDTH - indent.len()).replace('\n', &format!("\n{indent}"))
}

/// The text on one line: line breaks and control characters are escaped.
pub(crate) fn single_line(text: &str) -> String {
    escaped(text, &[])
}

/// Returns at most the first 80 characters of a value, escaped to fit on one line.
pub(crate) fn preview(bytes: &[u8]) -> String {
    const CHARS: usize = 80;
    let text = readable(&bytes[..bytes.len().min(CHARS * 4)], &[]);
    if text.chars().count() <= CHARS {
        return text;
    }
    text.chars().take(CHARS - 3).chain("...".chars()).collect()
}

/// Formats a duration with its one or two largest units, such as `3m20s`.
pub(crate) fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    let two = |large: u64, unit: &str, small: u64, rest: &str| match small {
        0 => format!("{large}{unit}"),
        _ => format!("{large}{unit}{small}{rest}"),
    };
    match seconds {
        0 if time.is_zero() => "0s".to_owned(),
        0 => format!("{}ms", time.as_millis()),
        1..10 if time.subsec_millis() >= 100 => {
            format!("{seconds}.{}s", time.subsec_millis() / 100)
        }
        1..60 => format!("{seconds}s"),
        60..3_600 => two(seconds / 60, "m", seconds % 60, "s"),
        3_600..86_400 => two(seconds / 3_600, "h", seconds / 60 % 60, "m"),
        _ => two(seconds / 86_400, "d", seconds / 3_600 % 24, "h"),
    }
}

/// Like [`format_duration`], but takes milliseconds.
pub(crate) fn format_duration_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

/// Formats a Unix time in milliseconds as RFC 3339.
pub(crate) fn format_timestamp(unix_ms: u64) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| "?".to_owned(), |at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use tenure_wire::tenure::v1;

    #[test]
    fn json_output_has_every_field_under_its_api_name() {
        let record = |key: &str, bytes: &'static [u8]| v1::Record {
            key: key.to_owned(),
            value_bytes: bytes.into(),
            version: 1,
            ..Default::default()
        };
        let first = v1::RangeReply {
            records: vec![record("a", b"")],
            next: "x".into(),
            count: 2,
            ..Default::default()
        };
        let second =
            v1::RangeReply { records: vec![record("b", b"\xff")], count: 2, ..Default::default() };
        let value =
            value_of::<v1::RangeReply>(&[first.encode_to_vec(), second.encode_to_vec()]).unwrap();
        let common =
            json!({ "create_revision": "0", "mod_revision": "0", "version": "1", "session": "0" });
        let with = |more: Value| {
            let mut all = common.clone();
            all.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            all
        };
        let records = [
            with(json!({ "key": "a", "value": "" })),
            with(json!({ "key": "b", "value_bytes": "/w==" })),
        ];
        assert_eq!(value, json!({ "records": records, "count": "2", "next": "" }));
    }

    #[test]
    fn table_output_has_every_field_of_a_response() {
        let settings = v1::QueueSettings {
            visibility_ms: Some(30_000),
            jitter: Some(true),
            ..Default::default()
        };
        let queue = v1::Queue { settings: Some(settings), ..Default::default() };
        let reply = v1::QueueGetReply { queue: Some(queue), ..Default::default() };
        let value = value_of::<v1::QueueGetReply>(&[reply.encode_to_vec()]).unwrap();
        let mut entries = fields(&descriptor::<v1::QueueGetReply>().unwrap(), &value);
        let reply =
            v1::ReservationReply { state: v1::hold::State::Confirmed.into(), ..Default::default() };
        let value = value_of::<v1::ReservationReply>(&[reply.encode_to_vec()]).unwrap();
        entries.extend(fields(&descriptor::<v1::ReservationReply>().unwrap(), &value));
        for (name, entry) in
            [("visibility", "30s"), ("jitter", "yes"), ("state", "confirmed"), ("ready", "0")]
        {
            assert!(
                entries.contains(&(name.to_owned(), entry.to_owned())),
                "{name} {entry} in {entries:?}"
            );
        }
    }

    #[test]
    fn yaml_quotes_ambiguous_strings() {
        let value = json!({
            "a": ["x", { "b": "1", "c": [] }],
            "d": true,
            "no": "no",
            "e": "two\nlines",
            "f": [[1]],
        });
        let text = "a:\n  - x\n  - b: \"1\"\n    c: []\nd: true\ne: \"two\\nlines\"\nf:\n  - - 1\n\
            \"no\": \"no\"";
        assert_eq!(yaml(&value), text);
        assert_eq!(yaml(&json!([])), "[]".to_owned());
    }

    #[test]
    fn yaml_round_trips() {
        let long = "word ".repeat(40);
        let texts = [
            "18446744073709551615",
            "0",
            "",
            "~",
            "1e3",
            "0x1f",
            "a: b",
            "a #b",
            " a\n",
            "\u{1b}[0m",
            &long,
        ];
        let value = json!({ "texts": texts, "1": 1, "<<": {}, "nested": [[], [{ "on": null }]] });
        let text = yaml(&value);
        assert_eq!(serde_saphyr::from_str::<Value>(&text).unwrap(), value, "{text}");
        assert!(
            text.contains("- \"18446744073709551615\"\n") && !text.contains('\u{1b}'),
            "{text}"
        );
    }

    #[test]
    fn durations_are_brief() {
        let check = |ms: u64, expected: &str| {
            assert_eq!(format_duration(Duration::from_millis(ms)), expected)
        };
        check(0, "0s");
        check(60_000, "1m");
        check(5_000, "5s");
        check(604_800_000, "7d");
        check(350, "350ms");
        check(2_460, "2.4s");
        check(42_900, "42s");
        check(200_000, "3m20s");
        check(7_500_000, "2h5m");
        check(273_600_000, "3d4h");
    }

    #[test]
    fn timestamps_are_printed_as_dates() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_timestamp(951_782_400_000), "2000-02-29T00:00:00Z");
        assert_eq!(format_timestamp(1_735_689_599_999), "2024-12-31T23:59:59Z");
        assert_eq!(format_timestamp(u64::MAX), "?");
    }

    #[test]
    fn line_breaks_are_escaped() {
        assert_eq!(single_line("a\nb\u{1b}[31m"), "a\\nb\\u{1b}[31m");
        assert_eq!(
            single_line("\u{202e}a\u{2066}b\u{200f}c\u{2028}é"),
            "\\u{202e}a\\u{2066}b\\u{200f}c\\u{2028}é"
        );
        assert_eq!(preview(b"a\xff\0\xc3\xa9"), "a\\xff\\u{0}é");
        assert_eq!(preview(&[b'x'; 100]).len(), 80);
    }
}
