//! JSON Schema validation, for configuration content.
//!
//! This is a custom implementation, because published validators have no limit on their work. A
//! schema of 1 KB can keep one busy forever, and a thread cannot be cancelled. This validator
//! counts its operations and stops at a limit. It also builds in a tenth of the time that
//! `jsonschema` and its 35 crates took.
//!
//! - A check ends after `OPERATIONS_MAX` operations, for any schema and content. So it takes a
//!   fraction of a second at most, and has the same result on every machine.
//! - Nothing is fetched or read. A `$ref` can only point into the schema itself.
//! - Patterns run in linear time. Their operations are counted too, and the work of compiling them
//!   is limited.
//! - The rules are those of the official test suite for 2020-12. `cargo xtask test` fetches it with
//!   pip, and runs it.
//!
//! Schemas for older drafts are read by the same rules. Constructs whose form has changed in
//! 2020-12, such as a list in `items`, are rejected. So are several `$dynamicAnchor` with one name.
//!
//! As in 2020-12, `format`, `contentEncoding` and `contentMediaType` are only annotations and
//! validate nothing: use `pattern`. Patterns support neither look-around nor backreferences.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod keywords;
mod pattern;
mod read;
mod run;

use std::fmt;

pub use self::read::Schema;

/// The operation limit of one check. An operation is about as much work as comparing two numbers.
/// Content has at most 256 KiB, or about 100,000 values, so each value may take dozens of
/// operations.
const OPERATIONS_MAX: u64 = 5_000_000;

/// The stack that a check needs: `run::DEPTH_MAX` levels of a few KiB each.
pub const STACK_BYTES: usize = 16 << 20;

/// A problem and its location: a JSON pointer into the schema or into the content.
#[derive(Debug, PartialEq, Eq)]
pub struct Violation {
    pub at: String,
    pub problem: String,
}

/// Why content was rejected.
#[derive(Debug, PartialEq, Eq)]
pub enum ValidationError {
    /// The content does not match the schema.
    Content(Violation),
    /// Validating against this schema would exceed the work limit.
    Schema(LimitExceeded),
}

/// The resource limit that aborted a validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitExceeded {
    Operations,
    Depth,
}

impl fmt::Display for LimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operations => {
                write!(f, "checking this content takes more than {OPERATIONS_MAX} operations")
            }
            Self::Depth => {
                write!(f, "checking this content needs more than {} nested schemas", run::DEPTH_MAX)
            }
        }
    }
}

/// A standalone regular expression, with the same work limits as a pattern in a schema.
pub struct Regex(pattern::Pattern);

impl Regex {
    pub fn new(text: &str) -> Result<Self, String> {
        pattern::Pattern::read(text, &mut 2_000).map(Self)
    }

    /// Whether the regular expression matches anywhere in `text`. Subtracts its work from
    /// `operations`, and returns `None` if they do not suffice.
    pub fn is_match(&self, text: &str, operations: &mut u64) -> Option<bool> {
        let mut budget = Budget::new(*operations);
        let found = self.0.is_match(text, &mut budget).ok();
        *operations = if found.is_some() { budget.remaining / 4 } else { 0 };
        found
    }
}

/// The remaining work budget of one validation.
struct Budget {
    /// The remaining work, in quarters of an operation.
    remaining: u64,
}

impl Budget {
    fn new(operations: u64) -> Self {
        Self { remaining: 4 * operations }
    }

    fn take(&mut self, count: usize) -> Result<(), LimitExceeded> {
        self.take_quarters(4 * count)
    }

    /// Takes quarter operations, for pattern matching, whose operations are cheaper.
    fn take_quarters(&mut self, count: usize) -> Result<(), LimitExceeded> {
        self.remaining =
            self.remaining.checked_sub(count as u64).ok_or(LimitExceeded::Operations)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::{Value, json};

    use super::*;

    fn check(schema: &Value, content: &Value) -> Result<(), String> {
        on_a_large_stack(|| check_here(schema, content))
    }

    fn on_a_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> T {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        std::thread::scope(|scope| thread.spawn_scoped(scope, work).unwrap().join().unwrap())
    }

    fn check_here(schema: &Value, content: &Value) -> Result<(), String> {
        let schema = Schema::read(schema)
            .map_err(|wrong| format!("schema {}: {}", wrong.at, wrong.problem))?;
        // Tests are compiled without optimization, so they use a lower limit.
        schema.check_within(content, OPERATIONS_MAX / 8).map_err(|refusal| match refusal {
            ValidationError::Content(wrong) => format!("{}: {}", wrong.at, wrong.problem),
            ValidationError::Schema(endless) => endless.to_string(),
        })
    }

    #[test]
    fn errors_name_the_location_and_the_problem() {
        let schema = json!({
            "type": "object",
            "required": ["port"],
            "additionalProperties": false,
            "properties": {
                "port": {"type": "integer", "minimum": 1, "maximum": 65535},
                "hosts": {"type": "array", "uniqueItems": true, "items": {"type": "string", "pattern": "^[a-z]+$"}},
                "mode": {"enum": ["fast", "safe"]},
                "a/b": {"maxLength": 2},
            },
        });
        let refused = |content: Value, expected: &str| {
            assert_eq!(check(&schema, &content), Err(expected.to_owned()), "{content}");
        };
        assert_eq!(
            check(&schema, &json!({"port": 80.0, "hosts": ["a", "b"], "mode": "fast"})),
            Ok(())
        );
        refused(json!([]), ": [] is not of type object");
        refused(json!({}), ": `port` is missing");
        refused(json!({"port": 70000}), "/port: 70000 is greater than the maximum of 65535");
        refused(json!({"port": 0}), "/port: 0 is less than the minimum of 1");
        refused(json!({"port": "80"}), "/port: \"80\" is not of type integer");
        refused(json!({"port": 1, "prot": 2}), "/prot: the schema allows nothing here");
        refused(
            json!({"port": 1, "hosts": ["a", "B"]}),
            "/hosts/1: \"B\" does not match the pattern ^[a-z]+$",
        );
        refused(json!({"port": 1, "hosts": ["a", "a"]}), "/hosts: two of the items are equal");
        refused(
            json!({"port": 1, "mode": "slow"}),
            "/mode: \"slow\" is not one of \"fast\", \"safe\"",
        );
        refused(json!({"port": 1, "a/b": "abc"}), "/a~1b: \"abc\" has more than 2 characters");
        let long = check(&json!({"pattern": "b".repeat(5_000)}), &json!("a")).unwrap_err();
        assert!(long.ends_with("bbb...") && long.len() < 200, "{long}");
    }

    #[test]
    fn an_invalid_schema_is_refused_with_the_location() {
        let refused = |schema: Value, at: &str| {
            let wrong = Schema::read(&schema).err().unwrap_or_else(|| panic!("{schema} was taken"));
            assert_eq!(wrong.at, at, "{schema}: {}", wrong.problem);
        };
        refused(json!(7), "");
        refused(json!({"type": 7}), "/type");
        refused(json!({"type": "text"}), "/type");
        refused(json!({"type": vec!["null"; 8]}), "/type");
        refused(json!({"properties": {"a": {"minimum": "1"}}}), "/properties/a/minimum");
        refused(json!({"items": [{}]}), "/items");
        refused(json!({"multipleOf": 0}), "/multipleOf");
        refused(json!({"allOf": []}), "/allOf");
        refused(json!({"$schema": "http://example.com/mine"}), "/$schema");
        refused(json!({"$id": "a".repeat(2_000)}), "/$id");
        refused(json!({"$ref": "#/$defs/missing"}), "/$ref");
        refused(json!({"$ref": "http://127.0.0.1:1/x.json"}), "/$ref");
        refused(json!({"$ref": "file:///etc/hostname"}), "/$ref");
        refused(json!({"pattern": "(?=a)b"}), "/pattern");
        refused(json!({"pattern": "(((((a{1,100}){1,100}){1,100}){1,100}){1,100})"}), "/pattern");
        refused(json!({"patternProperties": {"(": true}}), "/patternProperties/(");
        // These patterns are short, but take milliseconds to compile.
        refused(json!({"pattern": format!("(?i){}", "[!-\u{10fffe}]".repeat(100))}), "/pattern");
        refused(json!({"pattern": format!("[{}]", r"\pL".repeat(2_000))}), "/pattern");
    }

    /// Covers schemas that grow exponentially, cyclic schemas, and quadratic comparisons.
    #[test]
    fn every_check_terminates() {
        let doubling = |keyword: &str, last: Value| {
            let mut defs: serde_json::Map<String, Value> = (0..40)
                .map(|n| {
                    let next = json!({"$ref": format!("#/$defs/a{}", n + 1)});
                    (format!("a{n}"), json!({ keyword: [next, next] }))
                })
                .collect();
            defs.insert("a40".to_owned(), last);
            json!({"$defs": defs, "$ref": "#/$defs/a0"})
        };
        let spent = Err(LimitExceeded::Operations.to_string());
        assert_eq!(check(&doubling("allOf", json!(true)), &json!({})), spent);
        assert_eq!(check(&doubling("anyOf", json!(false)), &json!({})), spent);
        assert_eq!(
            check(&doubling("oneOf", json!({"unevaluatedItems": false})), &json!([])),
            spent
        );
        for circle in [
            json!({"$ref": "#"}),
            json!({"allOf": [{"$ref": "#"}]}),
            json!({"not": {"not": {"$ref": "#"}}}),
        ] {
            assert_eq!(check(&circle, &json!(1)), Ok(()), "{circle}");
        }
        let many: Vec<Value> = (0..30_000).map(|n| json!([n])).collect();
        assert_eq!(check(&json!({"uniqueItems": true}), &json!(many)), Ok(()));
        let again = |keyword: Value| json!({"$defs": {"a": keyword}, "allOf": vec![json!({"$ref": "#/$defs/a"}); 2_000]});
        assert_eq!(check(&again(json!({"uniqueItems": true})), &json!(many)), spent);
        assert_eq!(check(&again(json!({"enum": [many]})), &json!(many)), spent);
        // An unanchored pattern starts a new match attempt at every character.
        let long = json!("a".repeat(200_000));
        assert_eq!(check(&json!({"pattern": "(a{1,500}){1,5}b"}), &long), spent);
        let refused =
            check(&json!({"pattern": "^(a+)+$"}), &json!(format!("{}b", "a".repeat(5_000))));
        assert!(refused.is_err() && refused != spent, "{refused:?}");
        // Nesting as deep as JSON allows takes little work.
        let deep = (0..60).fold(json!({}), |inside, _| json!({"a": [inside]}));
        let tree = json!({"$ref": "#/$defs/t", "$defs": {"t": {"allOf": [{"type": ["object", "array"]}, {
            "properties": {"a": {"$ref": "#/$defs/t"}}, "items": {"$ref": "#/$defs/t"}}]}}});
        assert_eq!(check(&tree, &deep), Ok(()));
    }

    /// Runs github.com/json-schema-org/JSON-Schema-Test-Suite, except for its optional parts and
    /// for schemas with remote references, because nothing is fetched.
    #[test]
    #[ignore = "needs Python"]
    fn the_official_suite() {
        let suite = std::env::var_os("TENURE_JSON_SCHEMA_SUITE")
            .expect("`cargo xtask rust` sets this variable");
        on_a_large_stack(|| run_suite(Path::new(&suite)));
    }

    fn run_suite(suite: &Path) {
        let mut failed = Vec::new();
        let (mut passed, mut outside) = (0, 0);
        let directory = suite.join("tests/draft2020-12");
        for file in std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()) {
            if file.extension().is_none_or(|kind| kind != "json") {
                continue;
            }
            let cases: Vec<Value> = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
            for case in &cases {
                let name =
                    format!("{}: {}", file.file_name().unwrap().display(), case["description"]);
                match Schema::read(&case["schema"]) {
                    Err(wrong)
                        if ["nothing is fetched", "unknown version", "dynamic anchors"]
                            .iter()
                            .any(|reason| wrong.problem.contains(reason)) =>
                    {
                        outside += 1
                    }
                    Err(wrong) => {
                        failed.push(format!("{name}: at {}: {}", wrong.at, wrong.problem))
                    }
                    Ok(read) => {
                        for test in case["tests"].as_array().unwrap() {
                            let verdict = read.check(&test["data"]);
                            if verdict.is_ok() == test["valid"].as_bool().unwrap() {
                                passed += 1;
                            } else {
                                failed
                                    .push(format!("{name}: {}: {verdict:?}", test["description"]));
                            }
                        }
                    }
                }
            }
        }
        println!(
            "{passed} passed, {} failed, {outside} schemas refer to something outside",
            failed.len()
        );
        assert!(failed.is_empty(), "{}", failed.join("\n"));
    }
}
