//! Builds JSON responses within a request's budget.
//!
//! A JSON tree may take a hundred times the memory of its text. So a response is written row by
//! row, and only the current row exists as a tree. The size of that tree is charged before it is
//! built.

use std::collections::HashSet;
use std::sync::Arc;

use serde_json::Value;
use tenure_machine::ServiceEntry;
use tenure_machine::consul::{
    CatalogCheck, CatalogNode, CatalogService, ConsulSession, Event, ServiceSpec,
};
use tenure_runtime::limits::request_budget::{LimitExceeded, RequestBudget};

use crate::api::ConsulError;
use crate::call::{JSON, Payload};
use crate::filter::Filter;

/// The memory for rendering the fixed fields of a row.
const ROW_BYTES: usize = 4 << 10;
/// The memory for an element of a list or an entry of a map, without its text.
const ELEMENT_BYTES: usize = 96;
/// The memory for an object with few fields: one node of a B-tree.
const OBJECT_BYTES: usize = 640;
/// The memory for rendering one byte of text: two copies, and its longest escape.
const TEXT_FACTOR: usize = 8;

/// Charges an upper bound of the memory that `json` takes as a tree.
pub(crate) fn charge_tree(json: &[u8], budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
    budget.charge(2 * json.len())?;
    let bytes = json.iter().map(|byte| match byte {
        b'{' => OBJECT_BYTES,
        b'[' => 2 * ELEMENT_BYTES,
        b',' => ELEMENT_BYTES,
        _ => 0,
    });
    budget.charge(bytes.sum())
}

/// A part of the state that is rendered as a JSON tree.
pub(crate) trait Footprint {
    /// Charges the memory for the tree and for its text.
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded>;
}

fn charge_row<'a>(
    texts: impl IntoIterator<Item = &'a Box<str>>,
    details: &str,
    budget: &mut RequestBudget,
) -> Result<(), LimitExceeded> {
    let texts: usize = texts.into_iter().map(|text| ELEMENT_BYTES + TEXT_FACTOR * text.len()).sum();
    budget.charge(ROW_BYTES + texts)?;
    // A row that contains other rows copies their trees.
    charge_tree(details.as_bytes(), budget).and_then(|()| charge_tree(details.as_bytes(), budget))
}

impl Footprint for CatalogNode {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        charge_row([&self.spec.name, &self.spec.address], &self.spec.details, budget)
    }
}

impl Footprint for CatalogService {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        let ServiceSpec { id, name, tags, address, meta, details, .. } = &self.spec;
        let meta = meta.iter().flat_map(|(key, value)| [key, value]);
        charge_row([id, name, address].into_iter().chain(tags).chain(meta), details, budget)
    }
}

impl Footprint for CatalogCheck {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        let texts = [
            &self.spec.id,
            &self.spec.name,
            &self.spec.notes,
            &self.result.output,
            &self.newest_output,
        ];
        charge_row(texts.into_iter().chain(&self.service_tags), &self.spec.details, budget)
    }
}

impl Footprint for ConsulSession {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        charge_row([&self.name], &self.details, budget)
    }
}

impl Footprint for Event {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        budget.charge(TEXT_FACTOR * self.payload.len())?;
        charge_row(
            [&self.name, &self.node_filter, &self.service_filter, &self.tag_filter],
            "",
            budget,
        )
    }
}

impl Footprint for ServiceEntry {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        (&self.node, &self.service).charge(budget)?;
        self.checks.iter().try_for_each(|check| check.charge(budget))
    }
}

impl<A: Footprint, B: Footprint> Footprint for (A, B) {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        self.0.charge(budget).and_then(|()| self.1.charge(budget))
    }
}

impl<T: Footprint> Footprint for Arc<T> {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        (**self).charge(budget)
    }
}

impl<T: Footprint> Footprint for &T {
    fn charge(&self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        (**self).charge(budget)
    }
}

/// Runs `work` while the memory for rendering `row` is charged.
pub(crate) fn with_row<T>(
    row: impl Footprint,
    budget: &mut RequestBudget,
    work: impl FnOnce(&mut RequestBudget) -> Result<T, ConsulError>,
) -> Result<T, ConsulError> {
    let before = budget.bytes();
    row.charge(budget)?;
    let charged = budget.bytes() - before;
    let result = work(budget);
    budget.release(charged);
    result
}

/// Collects references to the rows that `keep` selects, on the driver's thread.
pub(crate) fn collect<'a, T: 'a>(
    rows: impl IntoIterator<Item = &'a Arc<T>>,
    budget: &mut RequestBudget,
    mut keep: impl FnMut(&T) -> bool,
) -> Result<Vec<Arc<T>>, LimitExceeded> {
    let mut kept = Vec::new();
    for row in rows {
        let is_kept = keep(row);
        // A growing list has up to twice the capacity that it needs.
        budget.charge(if is_kept { 2 * size_of::<Arc<T>>() } else { 0 })?;
        kept.extend(is_kept.then(|| row.clone()));
    }
    Ok(kept)
}

/// The text of a JSON response, which is charged as it grows.
#[derive(Default)]
pub(crate) struct JsonWriter {
    /// Bytes that are appended here directly are charged by the next call of any method.
    pub(crate) text: Vec<u8>,
    charged: usize,
}

impl JsonWriter {
    /// Starts a response of about `bytes`. Fails at once if that is too much.
    pub(crate) fn with_capacity(
        bytes: usize,
        budget: &mut RequestBudget,
    ) -> Result<Self, LimitExceeded> {
        budget.charge(bytes)?;
        Ok(Self { text: Vec::with_capacity(bytes), charged: bytes })
    }

    /// Appends text that needs no escapes.
    pub(crate) fn raw(
        &mut self,
        text: &str,
        budget: &mut RequestBudget,
    ) -> Result<(), LimitExceeded> {
        let more = (self.text.len() + text.len()).saturating_sub(self.charged);
        budget.charge(more)?;
        self.charged += more;
        self.text.extend_from_slice(text.as_bytes());
        Ok(())
    }

    /// Starts an element of a list or an entry of a map.
    pub(crate) fn element(&mut self, budget: &mut RequestBudget) -> Result<(), LimitExceeded> {
        self.raw(if matches!(self.text.last(), Some(b'[' | b'{')) { "" } else { "," }, budget)
    }

    pub(crate) fn string(&mut self, text: &str) {
        serde_json::to_writer(&mut self.text, text).expect("writing to memory cannot fail");
    }

    fn value(&mut self, value: &Value) {
        serde_json::to_writer(&mut self.text, value).expect("writing to memory cannot fail");
    }

    /// Appends one row.
    pub(crate) fn row(
        &mut self,
        row: impl Footprint,
        budget: &mut RequestBudget,
        render: impl FnOnce() -> Value,
    ) -> Result<(), ConsulError> {
        with_row(row, budget, |_| {
            self.value(&render());
            Ok(())
        })?;
        Ok(self.raw("", budget)?)
    }

    /// Appends the rows that match `filter`: as a list, or as a map if `key` names the field that
    /// identifies a row.
    pub(crate) fn rows<R: Footprint>(
        &mut self,
        rows: impl IntoIterator<Item = R>,
        (filter, key): (&Filter, Option<&str>),
        budget: &mut RequestBudget,
        render: impl Fn(&R) -> Value,
    ) -> Result<(), ConsulError> {
        self.raw(if key.is_some() { "{" } else { "[" }, budget)?;

        let mut names = HashSet::new();
        for row in rows {
            with_row(&row, budget, |budget| {
                let rendered = render(&row);
                if !filter.matches(&rendered, budget)? {
                    return Ok(());
                }

                // Native instances of different services may have the same id. A map keeps the
                // first.
                let name = key.map(|key| rendered[key].as_str().unwrap_or_default());
                if let Some(name) = name {
                    let is_new = names.insert(name.to_owned());
                    if !is_new {
                        return Ok(());
                    }
                }

                self.element(budget)?;
                if let Some(name) = name {
                    budget.charge(ELEMENT_BYTES + name.len())?;
                    self.string(name);
                    self.text.push(b':');
                }
                self.value(&rendered);
                Ok(())
            })?;
            // An empty write charges the budget for the text so far.
            self.raw("", budget)?;
        }

        Ok(self.raw(if key.is_some() { "}" } else { "]" }, budget)?)
    }

    pub(crate) fn finish(self) -> Payload {
        Payload::new(JSON, self.text)
    }
}

/// A response that consists of rows. See [`JsonWriter::rows`].
pub(crate) fn rows<R: Footprint>(
    rows: impl IntoIterator<Item = R>,
    selection: (&Filter, Option<&str>),
    budget: &mut RequestBudget,
    render: impl Fn(&R) -> Value,
) -> Result<Payload, ConsulError> {
    let mut out = JsonWriter::default();
    out.rows(rows, selection, budget, render)?;
    Ok(out.finish())
}

/// A response that consists of one row.
pub(crate) fn row(
    row: impl Footprint,
    budget: &mut RequestBudget,
    render: impl FnOnce() -> Value,
) -> Result<Payload, ConsulError> {
    let mut out = JsonWriter::default();
    out.row(row, budget, render)?;
    Ok(out.finish())
}

/// Indents JSON text that has no white space between its tokens.
pub(crate) fn indent(json: &[u8], budget: &mut RequestBudget) -> Result<Payload, LimitExceeded> {
    let mut out = JsonWriter::with_capacity(json.len(), budget)?;
    let mut depth = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    let mut previous = 0;

    for chunk in json.chunks(1 << 10) {
        for &byte in chunk {
            if in_string {
                in_string = is_escaped || byte != b'"';
                is_escaped = !is_escaped && byte == b'\\';
                out.text.push(byte);
                continue;
            }

            // Break the line after a comma and inside brackets, but keep `[]` and `{}` together.
            let has_opened = matches!(previous, b'[' | b'{');
            let closes = matches!(byte, b']' | b'}');
            depth = depth + usize::from(has_opened) - usize::from(closes);
            if has_opened != closes || previous == b',' {
                out.text.push(b'\n');
                out.text.resize(out.text.len() + 2 * depth, b' ');
            } else if previous == b':' {
                out.text.push(b' ');
            }

            out.text.push(byte);
            in_string = byte == b'"';
            previous = byte;
        }

        // An empty write charges the budget for the text so far.
        out.raw("", budget)?;
    }

    out.raw("\n", budget)?;
    Ok(out.finish())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use serde_json::json;
    use tenure_runtime::limits::memory_budget::MemoryBudget;

    use super::*;

    pub(crate) fn budget_of(bytes: usize) -> RequestBudget {
        RequestBudget::new(
            &MemoryBudget::new(2 * bytes).connection_budget(),
            Duration::from_secs(60),
        )
    }

    #[test]
    fn text_is_indented_like_its_tree() {
        let value = json!([
            {"a": [], "b": {}, "c\"": ["x,\\", "{[:", {"d": null}], "e": 1.5},
            [[1, true]],
            "",
        ]);
        let indented = indent(value.to_string().as_bytes(), &mut budget_of(1 << 20)).unwrap();
        assert_eq!(indented.body, format!("{value:#}\n"));
    }

    #[test]
    fn indentation_is_charged() {
        let deep = format!("{}{}1{}", "[".repeat(100), "1,".repeat(10_000), "]".repeat(100));
        assert!(matches!(
            indent(deep.as_bytes(), &mut budget_of(1 << 20)),
            Err(LimitExceeded::Memory(_))
        ));
    }

    #[test]
    fn a_row_is_charged_before_its_tree_is_built() {
        let service = |details: String| {
            let spec = ServiceSpec { details: details.into(), ..ServiceSpec::default() };
            let (created, modified) = Default::default();
            CatalogService {
                node: "n".into(),
                spec,
                instance: "i".into(),
                checks: Vec::new(),
                created,
                modified,
            }
        };
        let flat = service(json!({"Proxy": "x".repeat(35_000)}).to_string());
        assert!(
            row(&flat, &mut budget_of(1 << 20), || crate::catalog_json::service(&flat)).is_ok()
        );
        let nested = service(json!({"Proxy": vec![json!({"": 0}); 5_000]}).to_string());
        assert!(row(&nested, &mut budget_of(1 << 20), || panic!("the tree was built")).is_err());
    }
}
