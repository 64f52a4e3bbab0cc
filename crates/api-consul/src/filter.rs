//! Consul's filter expressions, such as `Service.Meta.zone == eu and "v2" in Service.Tags`.
//!
//! A selector names a field of the JSON response. If it passes through a list, the comparison holds
//! if it holds for any element.

use std::iter::Peekable;
use std::vec::IntoIter;

use serde_json::Value;
use tenure_json_schema::Regex;
use tenure_runtime::limits::request_budget::RequestBudget;

use crate::api::ConsulError;
use crate::fields::is_blank;

/// The maximum number of tokens in a filter. Bounds the work per row and the parser's recursion
/// depth.
const TOKENS_MAX: usize = 512;
/// The maximum length of a filter in bytes, and the maximum number of its regular expressions.
const TEXT_MAX: usize = 16 << 10;
const PATTERNS_MAX: usize = 32;
/// The work limit for one match of a regular expression: a few milliseconds.
const MATCH_BUDGET: u64 = 100_000;

/// Fields that responses omit when they are empty.
const OPTIONAL: [&str; 6] =
    ["Kind", "SocketPath", "TaggedAddresses", "Locality", "Proxy", "Connect"];

/// A parsed filter. An empty filter matches every row.
#[derive(Default)]
pub(crate) struct Filter(Option<Expression>);

enum Expression {
    Any(Vec<Expression>),
    All(Vec<Expression>),
    Not(Box<Expression>),
    Match { selector: Vec<String>, test: Predicate, is_negated: bool },
}

enum Predicate {
    Equals(Literal),
    Contains(Literal),
    IsEmpty,
    Matches(Regex),
}

/// A value in a filter. It has no type, so it can equal a string, a number or a boolean.
struct Literal {
    text: String,
    scalar: Option<Value>,
}

#[derive(Debug, PartialEq)]
enum Token {
    Word(String),
    Quoted(String),
    Sign(char),
}

impl Filter {
    pub(crate) fn parse(text: &str, budget: &mut RequestBudget) -> Result<Self, ConsulError> {
        let tokens = tokens(text).map_err(invalid_filter)?;
        let mut parser = Parser { tokens: tokens.into_iter().peekable(), patterns: 0, budget };
        let expression = parser.tokens.peek().is_some().then(|| parser.any()).transpose()?;
        parser
            .tokens
            .next()
            .map_or(Ok(Self(expression)), |_| Err(invalid_filter("expected `and` or `or`")))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn matches(
        &self,
        row: &Value,
        budget: &mut RequestBudget,
    ) -> Result<bool, ConsulError> {
        self.0.as_ref().map_or(Ok(true), |expression| expression.holds(row, budget))
    }
}

fn invalid_filter(reason: impl std::fmt::Display) -> ConsulError {
    ConsulError::bad_request(format!("Failed to create boolean expression evaluator: {reason}"))
}

impl Expression {
    fn holds(&self, row: &Value, budget: &mut RequestBudget) -> Result<bool, ConsulError> {
        match self {
            Self::Any(parts) => {
                parts.iter().try_fold(false, |holds, part| Ok(part.holds(row, budget)? || holds))
            }
            Self::All(parts) => {
                parts.iter().try_fold(true, |holds, part| Ok(part.holds(row, budget)? && holds))
            }
            Self::Not(inner) => Ok(!inner.holds(row, budget)?),
            Self::Match { selector, test, is_negated } => {
                budget.check_time()?;
                select(row, selector, Container::Struct, &mut |field| {
                    budget.check_time()?;
                    Ok(test.holds(field)? != *is_negated)
                })
            }
        }
    }
}

/// What a JSON object stands for in Consul's types.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Container {
    Struct,
    Map,
}

/// Applies `test` to the field that `selector` names. A missing key is allowed in a map, but is an
/// error in a struct.
fn select(
    value: &Value,
    selector: &[String],
    container: Container,
    test: &mut dyn FnMut(&Value) -> Result<bool, ConsulError>,
) -> Result<bool, ConsulError> {
    let Some((name, rest)) = selector.split_first() else { return test(value) };

    match (value, value.get(name)) {
        // One matching element is enough, but an error in any element counts.
        (Value::Array(list), _) => {
            let mut holds = false;
            for element in list {
                holds |= select(element, selector, container, test)?;
            }
            Ok(holds)
        }
        (_, Some(field)) => {
            let is_map = ["Meta", "Addresses", "Proxy", "Connect", "Definition"]
                .iter()
                .any(|suffix| name.ends_with(suffix));
            select(field, rest, if is_map { Container::Map } else { container }, test)
        }
        _ if container == Container::Map || value.is_null() => test(&Value::Null),
        // An optional field that the response leaves out counts as empty.
        _ if OPTIONAL.contains(&name.trim_start_matches("Service")) => {
            select(&"".into(), rest, Container::Map, test)
        }
        _ => Err(invalid_filter(format!("Selector {name:?} is not valid"))),
    }
}

impl Predicate {
    /// Tests a field's value. A predicate that does not apply to the value's type is false.
    fn holds(&self, value: &Value) -> Result<bool, ConsulError> {
        Ok(match (self, value) {
            (Self::Equals(literal), value) => literal.equals(value),
            (Self::Contains(literal), Value::Array(list)) => {
                list.iter().any(|element| literal.equals(element))
            }
            (Self::Contains(literal), Value::Object(map)) => map.contains_key(&literal.text),
            (Self::Contains(literal), Value::String(value)) => value.contains(&literal.text),
            (Self::IsEmpty, Value::Object(map)) => map.is_empty(),
            (Self::IsEmpty, value) => is_blank(value),
            (Self::Matches(regex), Value::String(value)) => {
                let mut budget = MATCH_BUDGET;
                let found = regex.is_match(value, &mut budget);
                found.ok_or_else(|| invalid_filter("the regular expression takes too long"))?
            }
            _ => false,
        })
    }
}

impl Literal {
    fn new(text: String) -> Self {
        let scalar =
            text.parse().map(Value::Number).ok().or_else(|| text.parse().map(Value::Bool).ok());
        Self { text, scalar }
    }

    fn equals(&self, value: &Value) -> bool {
        value
            .as_str()
            .map_or_else(|| self.scalar.as_ref() == Some(value), |value| value == self.text)
    }
}

/// Splits a filter into signs, words and strings. A string in backticks is raw, and one in double
/// quotes has JSON's escapes.
fn tokens(mut text: &str) -> Result<Vec<Token>, String> {
    if text.len() > TEXT_MAX {
        return Err(format!("a filter can have at most {TEXT_MAX} bytes"));
    }

    let mut tokens = Vec::new();
    loop {
        text = text.trim_start();
        let Some(first) = text.chars().next() else { return Ok(tokens) };
        let (token, len) = match first {
            '(' | ')' | '[' | ']' | '=' | '!' => (Token::Sign(first), 1),
            '`' => {
                let (string, _) = text[1..].split_once('`').ok_or("a ` is not closed")?;
                (Token::Quoted(string.into()), string.len() + 2)
            }
            '"' => {
                let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
                let string = strings.next().and_then(Result::ok).ok_or("a string is not valid")?;
                (Token::Quoted(string), strings.byte_offset())
            }
            _ => {
                let len = text
                    .find(|c: char| c.is_whitespace() || "()[]=!`\"".contains(c))
                    .unwrap_or(text.len());
                (Token::Word(text[..len].into()), len)
            }
        };

        tokens.push(token);
        if tokens.len() > TOKENS_MAX {
            return Err(format!("a filter can have at most {TOKENS_MAX} words and signs"));
        }
        text = &text[len..];
    }
}

struct Parser<'a> {
    tokens: Peekable<IntoIter<Token>>,
    /// The number of regular expressions so far.
    patterns: usize,
    budget: &'a mut RequestBudget,
}

impl Parser<'_> {
    fn word(&mut self, word: &str) -> bool {
        self.tokens.next_if(|next| matches!(next, Token::Word(next) if next == word)).is_some()
    }

    fn sign(&mut self, sign: char) -> bool {
        self.tokens.next_if_eq(&Token::Sign(sign)).is_some()
    }

    fn expect(&mut self, sign: char) -> Result<(), ConsulError> {
        if self.sign(sign) { Ok(()) } else { Err(invalid_filter(format!("expected `{sign}`"))) }
    }

    fn value(&mut self) -> Result<String, ConsulError> {
        match self.tokens.next() {
            Some(Token::Word(text) | Token::Quoted(text)) => Ok(text),
            _ => Err(invalid_filter("expected a value or a selector")),
        }
    }

    fn any(&mut self) -> Result<Expression, ConsulError> {
        let mut any = Vec::new();
        while any.is_empty() || self.word("or") {
            let mut all = Vec::new();
            while all.is_empty() || self.word("and") {
                all.push(self.term()?);
            }
            any.push(Expression::All(all));
        }
        Ok(Expression::Any(any))
    }

    /// Parses a negation, an expression in parentheses, or one comparison. `word` and `sign`
    /// consume the next token if it matches.
    fn term(&mut self) -> Result<Expression, ConsulError> {
        if self.word("not") {
            return Ok(Expression::Not(self.term()?.into()));
        }
        if self.sign('(') {
            let inner = self.any()?;
            self.expect(')')?;
            return Ok(inner);
        }

        // A comparison starts with its selector, except for `VALUE in SELECTOR`.
        let first = self.value()?;
        let mut selector = self.selector(&first)?;
        let mut is_negated = self.word("not");
        let test = if self.word("in") {
            let head = self.value()?;
            selector = self.selector(&head)?;
            Predicate::Contains(Literal::new(first))
        } else if self.word("contains") {
            Predicate::Contains(Literal::new(self.value()?))
        } else if self.word("matches") {
            Predicate::Matches(self.pattern()?)
        } else if !is_negated && self.word("is") {
            is_negated = self.word("not");
            if !self.word("empty") {
                return Err(invalid_filter("expected `empty`"));
            }
            Predicate::IsEmpty
        } else {
            // Only `==` and `!=` remain. Each is two signs, and cannot follow `not`.
            let is_unequal = self.sign('!');
            if is_negated || !(is_unequal || self.sign('=')) || !self.sign('=') {
                return Err(invalid_filter(format!(
                    "expected ==, !=, in, contains, matches or is after {first:?}"
                )));
            }
            is_negated = is_unequal;
            Predicate::Equals(Literal::new(self.value()?))
        };

        Ok(Expression::Match { selector, test, is_negated })
    }

    fn pattern(&mut self) -> Result<Regex, ConsulError> {
        self.patterns += 1;
        if self.patterns > PATTERNS_MAX {
            return Err(invalid_filter(format!(
                "a filter can have at most {PATTERNS_MAX} regular expressions"
            )));
        }
        self.budget.leave_network_thread()?;
        self.budget.check_time()?;
        Regex::new(&self.value()?).map_err(invalid_filter)
    }

    /// Parses the rest of a selector such as `a.b["c d"].e`, given its first word.
    fn selector(&mut self, head: &str) -> Result<Vec<String>, ConsulError> {
        let mut selector: Vec<String> = head.split('.').map(Into::into).collect();
        while self.sign('[') {
            selector.push(self.value()?);
            self.expect(']')?;
            if let Some(Token::Word(more)) = self
                .tokens
                .next_if(|next| matches!(next, Token::Word(word) if word.starts_with('.')))
            {
                selector.extend(more[1..].split('.').map(Into::into));
            }
        }
        Ok(selector)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tenure_runtime::limits::memory_budget::ConnectionBudget;

    use super::*;

    fn keeps(text: &str) -> Result<bool, ConsulError> {
        let row = serde_json::json!({
            "Node": "web-1", "Port": 80, "Tags": ["a", "v2"],
            "Meta": {"os": "linux", "a b": "1"}, "Notes": "",
            "Checks": [{"Status": "passing"}, {"Status": "warning"}],
        });
        let budget =
            &mut RequestBudget::new(&ConnectionBudget::unlimited(), Duration::from_secs(60));
        Filter::parse(text, budget)?.matches(&row, budget)
    }

    #[test]
    fn expressions() {
        let true_ones = [
            "",
            "Port == 80",
            "Node == `web-1`",
            "v2 in Tags",
            "Tags contains \"a\"",
            "Meta[\"a b\"] == 1",
            "os in Meta",
            "Meta.zone != eu",
            "Notes is empty",
            "Tags is not empty",
            "Node matches `^web-[0-9]$`",
            "x not in Tags",
            "Checks.Status == warning",
            "not (Port == 81 or Port == 82) and eb in Node",
            "Port == 1 and Port == 2 or Port == 80",
        ];
        for text in true_ones {
            assert!(keeps(text).unwrap(), "{text}");
        }
        for text in [
            "Port != 80",
            "Meta.zone == eu",
            "Node not matches web",
            "Checks.Status == critical",
            "not a in Tags",
        ] {
            assert!(!keeps(text).unwrap(), "{text}");
        }
        let deep = "(".repeat(10_000);
        for text in [
            "Port",
            "Port = 80",
            "Port == 80 80",
            "(Port == 80",
            "Prot == 80",
            "Node == \"",
            "Node matches `(`",
            &deep,
        ] {
            assert!(keeps(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_filter_has_a_limited_size() {
        let patterns = |count| vec!["Node matches web"; count].join(" or ");
        assert!(keeps(&patterns(PATTERNS_MAX)).unwrap());
        assert!(
            keeps(&patterns(PATTERNS_MAX + 1))
                .unwrap_err()
                .1
                .contains("at most 32 regular expressions")
        );
        assert!(
            keeps(&format!("Node == {}", "a".repeat(TEXT_MAX)))
                .unwrap_err()
                .1
                .contains("at most 16384 bytes")
        );
        assert!(keeps("Node matches `(a{100}){100}`").unwrap_err().1.contains("too large"));
    }

    #[test]
    fn the_time_limit_ends_a_filter_within_one_row() {
        let check = serde_json::json!({"Output": "a".repeat(250)});
        let row = serde_json::json!({"Checks": vec![check; 10_000]});
        let budget =
            &mut RequestBudget::new(&ConnectionBudget::unlimited(), Duration::from_millis(20));
        let matched = Filter::parse("Checks.Output matches `(a?){200}b`", budget)
            .and_then(|filter| filter.matches(&row, budget));
        assert!(matched.unwrap_err().1.contains("CPU time"));
    }
}
