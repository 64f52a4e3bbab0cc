//! Prints a list page by page, so that its length costs no memory.

use std::process::ExitCode;

use prost::{Message, Name};
use serde_json::{Map, Value};

use super::{
    OutputFormat, Table, output_format, print_name, report_limit, take_latest_response,
    take_responses, yaml,
};
use crate::common::print_raw;
use crate::error::{CommandResult, Failure};

const PAGE_MAX: usize = 1_000;

/// A list that is being printed. As JSON or YAML, all pages form one document.
pub(crate) struct Listing {
    table: Table,
    /// The field of the document that has the items.
    field: &'static str,
    /// The other fields of the newest page.
    rest: Map<String, Value>,
    printed: usize,
    limit: usize,
}

impl Listing {
    pub(crate) fn new(headings: &str, field: &'static str, limit: Option<usize>) -> Self {
        Self {
            table: Table::new(headings),
            field,
            rest: Map::new(),
            printed: 0,
            limit: limit.unwrap_or(usize::MAX),
        }
    }

    /// How many items to request next, or `None` at the limit.
    pub(crate) fn page_size(&self) -> Option<u32> {
        (self.printed < self.limit).then(|| (self.limit - self.printed).min(PAGE_MAX) as u32)
    }

    /// Prints the recorded response `A`. The first cell of a row is its item's name.
    pub(crate) fn print_response<A: Message + Name>(
        &mut self,
        rows: Vec<Vec<String>>,
    ) -> Result<(), Failure> {
        let names: Vec<String> = rows.iter().map(|row| row[0].clone()).collect();
        self.print_page(&names, rows, take_latest_response::<A>)
    }

    /// Prints a page as table `rows`, as `names`, or as part of one JSON or YAML `document`.
    pub(crate) fn print_page(
        &mut self,
        names: &[impl AsRef<[u8]>],
        rows: Vec<Vec<String>>,
        document: impl FnOnce() -> Result<Value, Failure>,
    ) -> Result<(), Failure> {
        match output_format() {
            // The headings wait for the widths of the first rows.
            OutputFormat::Table if rows.is_empty() => {}
            OutputFormat::Table => self.table.print(rows),
            OutputFormat::Name => names.iter().for_each(|name| print_name(name.as_ref())),
            _ => {
                // Print the list's items now, and keep the document's other fields for the end.
                self.rest = document()?.as_object_mut().map(std::mem::take).unwrap_or_default();
                if let Some(Value::Array(items)) = self.rest.remove(self.field) {
                    let texts = (self.printed..)
                        .zip(items)
                        .map(|(number, item)| self.item_text(item, number == 0));
                    print_raw(texts.collect::<String>().as_bytes());
                }
            }
        }

        // Discard the recorded responses, so that a long list does not accumulate in memory.
        take_responses("");
        self.printed += names.len();
        Ok(())
    }

    fn item_text(&self, item: Value, is_first: bool) -> String {
        let field = self.field;
        match output_format() {
            OutputFormat::Json => {
                let start = if is_first { format!("{{\n  \"{field}\": [") } else { ",".to_owned() };
                start + &format!("\n{item:#}").replace('\n', "\n    ")
            }
            OutputFormat::Yaml => {
                let start = if is_first { format!("{field}:\n") } else { String::new() };
                format!("{start}  {}\n", yaml(&Value::Array(vec![item])).replace('\n', "\n  "))
            }
            _ => format!("{item}\n"),
        }
    }

    /// Ends a complete list.
    pub(crate) fn finish(self) -> CommandResult {
        self.end(false)
    }

    /// Ends a list that the limit has cut short.
    pub(crate) fn finish_truncated(self) -> CommandResult {
        self.end(true)
    }

    fn end(mut self, has_more: bool) -> CommandResult {
        match output_format() {
            OutputFormat::Table => self.table.print([]),
            OutputFormat::Name | OutputFormat::Jsonl => {}
            _ if self.printed == 0 => {
                self.rest.insert(self.field.to_owned(), Value::Array(Vec::new()));
                super::print(&self.rest.into());
            }
            // Every page has another field, such as `next`.
            OutputFormat::Json => out!("\n  ],{}", &format!("{:#}", Value::from(self.rest))[1..]),
            OutputFormat::Yaml => out!("{}", yaml(&self.rest.into())),
        }
        report_limit(self.printed, has_more);
        Ok(ExitCode::SUCCESS)
    }
}
