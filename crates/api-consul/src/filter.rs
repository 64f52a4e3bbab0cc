//! Consul's filter expressions, such as `Service.Meta.zone == eu and "v2" in Service.Tags`.
//!
//! A selector names a field of the JSON response. If it passes through a list, the comparison holds
//! if it holds for any element.

use std::iter::Peekable;
use std::sync::Arc;
use std::vec::IntoIter;

use serde_json::Value;
use tenure_json_schema::Regex;

use crate::api::ConsulError;
use crate::fields::is_blank;

/// The maximum number of tokens in a filter. Bounds the work per row and the parser's recursion
/// depth.
const TOKENS_MAX: usize = 512;

/// Fields that responses omit when they are empty.
const OPTIONAL: [&str; 6] = ["Kind", "SocketPath", "TaggedAddresses", "Locality", "Proxy", "Connect"];

/// A parsed filter. An empty filter matches every row. Clones share the expression.
#[derive(Clone)]
pub(crate) struct Filter(Option<Arc<Expression>>);

enum Expression {
    Any(Vec<Expression>),
    All(Vec<Expression>),
    Not(Box<Expression>),
    Match { selector: Vec<String>, test: Predicate, is_negated: bool },
}

enum Predicate {
    Equals(String),
    Contains(String),
    IsEmpty,
    Matches(Regex),
}

#[derive(Debug, PartialEq)]
enum Token {
    Word(String),
    Quoted(String),
    Sign(char),
}

impl Filter {
    pub(crate) fn parse(text: &str) -> Result<Self, ConsulError> {
        let parse = || {
            let mut parser = Parser(tokens(text)?.into_iter().peekable());
            let expression = parser.0.peek().is_some().then(|| parser.any()).transpose()?;
            parser.0.next().map_or(Ok(Self(expression.map(Arc::new))), |_| Err("expected `and` or `or`".to_owned()))
        };
        parse().map_err(invalid_filter)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn matches_row(&self, row: &Value) -> Result<bool, ConsulError> {
        self.0.as_ref().map_or(Ok(true), |expression| expression.holds(row).map_err(invalid_filter))
    }

    pub(crate) fn apply(&self, rows: impl Iterator<Item = Value>) -> Result<Vec<Value>, ConsulError> {
        rows.filter_map(|row| self.matches_row(&row).map(|keeps| keeps.then_some(row)).transpose()).collect()
    }
}

fn invalid_filter(reason: String) -> ConsulError {
    ConsulError::bad_request(format!("Failed to create boolean expression evaluator: {reason}"))
}

impl Expression {
    fn holds(&self, row: &Value) -> Result<bool, String> {
        match self {
            Self::Any(parts) => parts.iter().try_fold(false, |holds, part| Ok(part.holds(row)? || holds)),
            Self::All(parts) => parts.iter().try_fold(true, |holds, part| Ok(part.holds(row)? && holds)),
            Self::Not(inner) => Ok(!inner.holds(row)?),
            Self::Match { selector, test, is_negated } => {
                select(row, selector, false, &|it| Ok(test.holds(it)? != *is_negated))
            }
        }
    }
}

/// Applies `test` to the field that `selector` names. A missing key is allowed in a map, but is an
/// error in a struct.
fn select(
    value: &Value,
    selector: &[String],
    is_map: bool,
    test: &dyn Fn(&Value) -> Result<bool, String>,
) -> Result<bool, String> {
    let Some((name, rest)) = selector.split_first() else { return test(value) };
    match (value, value.get(name)) {
        (Value::Array(list), _) => {
            list.iter().try_fold(false, |holds, it| Ok(select(it, selector, is_map, test)? || holds))
        }
        (_, Some(field)) => {
            let is_open = ["Meta", "Addresses", "Proxy", "Connect", "Definition"].iter().any(|end| name.ends_with(end));
            select(field, rest, is_map || is_open, test)
        }
        _ if is_map || value.is_null() => test(&Value::Null),
        _ if OPTIONAL.contains(&name.trim_start_matches("Service")) => select(&"".into(), rest, true, test),
        _ => Err(format!("Selector {name:?} is not valid")),
    }
}

impl Predicate {
    fn holds(&self, value: &Value) -> Result<bool, String> {
        let equals = |value: &Value, text: &str| match value {
            Value::String(value) => value == text,
            Value::Number(_) | Value::Bool(_) => text.parse::<Value>().is_ok_and(|parsed| parsed == *value),
            _ => false,
        };
        Ok(match (self, value) {
            (Self::Equals(text), value) => equals(value, text),
            (Self::Contains(text), Value::Array(list)) => list.iter().any(|it| equals(it, text)),
            (Self::Contains(text), Value::Object(map)) => map.contains_key(text),
            (Self::Contains(text), Value::String(value)) => value.contains(text),
            (Self::IsEmpty, Value::Object(map)) => map.is_empty(),
            (Self::IsEmpty, value) => is_blank(value),
            (Self::Matches(regex), Value::String(value)) => regex.is_match(value)?,
            _ => false,
        })
    }
}

fn tokens(mut text: &str) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    loop {
        text = text.trim_start();
        let Some(first) = text.chars().next() else { return Ok(tokens) };
        let (token, len) = match first {
            '(' | ')' | '[' | ']' | '=' | '!' => (Token::Sign(first), 1),
            '`' => text[1..]
                .find('`')
                .map(|end| (Token::Quoted(text[1..=end].into()), end + 2))
                .ok_or("a ` is not closed")?,
            '"' => {
                let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
                let string = strings.next().and_then(Result::ok).ok_or("a string is not valid")?;
                (Token::Quoted(string), strings.byte_offset())
            }
            _ => {
                let len = text.find(|it: char| it.is_whitespace() || "()[]=!`\"".contains(it)).unwrap_or(text.len());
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

struct Parser(Peekable<IntoIter<Token>>);

impl Parser {
    fn word(&mut self, word: &str) -> bool {
        self.0.next_if(|next| matches!(next, Token::Word(next) if next == word)).is_some()
    }

    fn sign(&mut self, sign: char) -> bool {
        self.0.next_if_eq(&Token::Sign(sign)).is_some()
    }

    fn expect(&mut self, sign: char) -> Result<(), String> {
        if self.sign(sign) { Ok(()) } else { Err(format!("expected `{sign}`")) }
    }

    fn value(&mut self) -> Result<String, String> {
        match self.0.next() {
            Some(Token::Word(text) | Token::Quoted(text)) => Ok(text),
            _ => Err("expected a value or a selector".to_owned()),
        }
    }

    fn any(&mut self) -> Result<Expression, String> {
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

    fn term(&mut self) -> Result<Expression, String> {
        if self.word("not") {
            return Ok(Expression::Not(self.term()?.into()));
        }
        if self.sign('(') {
            return self.any().and_then(|inner| self.expect(')').map(|()| inner));
        }
        let first = self.value()?;
        let mut selector = self.selector(&first)?;
        let mut is_negated = self.word("not");
        let test = if self.word("in") {
            let head = self.value()?;
            selector = self.selector(&head)?;
            Predicate::Contains(first)
        } else if self.word("contains") {
            Predicate::Contains(self.value()?)
        } else if self.word("matches") {
            Predicate::Matches(Regex::new(&self.value()?)?)
        } else if !is_negated && self.word("is") {
            is_negated = self.word("not");
            self.word("empty").then_some(Predicate::IsEmpty).ok_or("expected `empty`")?
        } else {
            let is_unequal = self.sign('!');
            if is_negated || !(is_unequal || self.sign('=')) || !self.sign('=') {
                return Err(format!("expected ==, !=, in, contains, matches or is after {first:?}"));
            }
            is_negated = is_unequal;
            Predicate::Equals(self.value()?)
        };
        Ok(Expression::Match { selector, test, is_negated })
    }

    /// Parses the rest of a selector such as `a.b["c d"].e`, given its first word.
    fn selector(&mut self, head: &str) -> Result<Vec<String>, String> {
        let mut selector: Vec<String> = head.split('.').map(Into::into).collect();
        while self.sign('[') {
            selector.push(self.value()?);
            self.expect(']')?;
            if let Some(Token::Word(more)) =
                self.0.next_if(|next| matches!(next, Token::Word(it) if it.starts_with('.')))
            {
                selector.extend(more[1..].split('.').map(Into::into));
            }
        }
        Ok(selector)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeps(text: &str) -> Result<bool, ConsulError> {
        let row = serde_json::json!({
            "Node": "web-1", "Port": 80, "Tags": ["a", "v2"], "Meta": {"os": "linux", "a b": "1"}, "Notes": "",
            "Checks": [{"Status": "passing"}, {"Status": "warning"}],
        });
        Filter::parse(text)?.matches_row(&row)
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
        for text in
            ["Port != 80", "Meta.zone == eu", "Node not matches web", "Checks.Status == critical", "not a in Tags"]
        {
            assert!(!keeps(text).unwrap(), "{text}");
        }
        let deep = "(".repeat(100_000);
        for text in
            ["Port", "Port = 80", "Port == 80 80", "(Port == 80", "Prot == 80", "Node == \"", "Node matches `(`", &deep]
        {
            assert!(keeps(text).is_err(), "{text}");
        }
    }
}
