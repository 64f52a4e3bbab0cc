//! Checks a value against a schema.

use std::cmp::Ordering;

use serde_json::{Number, Value};

use crate::read::{Bound, Id, Rule, Schema, Size};
use crate::{Budget, LimitExceeded, OPERATIONS_MAX, ValidationError, Violation};

/// The limit of nested schemas, including references. JSON itself is at most 128 levels deep.
pub(crate) const DEPTH_MAX: usize = 1_000;
/// The cost of a `multipleOf` check in operations. It works on the decimal digits of fractional
/// numbers.
const DIVISION_COST: usize = 10;
/// An error quotes at most this many characters of the content, because clients reject long errors.
const QUOTED_CHARS_MAX: usize = 100;

/// Why a rule did not pass.
enum RuleFailure {
    /// The value does not match. The details are `None` if they would not be reported.
    Invalid(Option<Box<Violation>>),
    Aborted(LimitExceeded),
}

impl From<LimitExceeded> for RuleFailure {
    fn from(limit: LimitExceeded) -> Self {
        Self::Aborted(limit)
    }
}

/// For each item or property of a value, whether a rule has evaluated it. The `unevaluated*` rules
/// need this.
type EvaluatedFlags = Vec<bool>;

/// A location in the value, as a linked list that leads up to the root.
struct PathNode<'a> {
    above: Option<&'a PathNode<'a>>,
    segment: PathSegment<'a>,
}

enum PathSegment<'a> {
    Name(&'a str),
    Index(usize),
}

impl PathNode<'_> {
    fn pointer(at: Option<&Self>) -> String {
        let Some(at) = at else { return String::new() };
        let above = Self::pointer(at.above);
        match at.segment {
            PathSegment::Name(name) => format!("{above}/{}", escaped(name)),
            PathSegment::Index(index) => format!("{above}/{index}"),
        }
    }
}

/// A name, escaped for a JSON pointer.
pub(crate) fn escaped(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

type Location<'a> = Option<&'a PathNode<'a>>;

impl Schema<'_> {
    pub fn check(&self, value: &Value) -> Result<(), ValidationError> {
        self.check_within(value, OPERATIONS_MAX)
    }

    pub(crate) fn check_within(
        &self,
        value: &Value,
        operations: u64,
    ) -> Result<(), ValidationError> {
        let budget = Budget::new(operations);
        let mut run = Validator { schema: self, budget, quiet: 0, depth: 0, following: Vec::new() };
        run.node(0, value, None, None).map_err(|end| match end {
            RuleFailure::Aborted(limit) => ValidationError::Schema(limit),
            RuleFailure::Invalid(wrong) => {
                let generic = || Violation {
                    at: String::new(),
                    problem: "it does not match the schema".to_owned(),
                };
                ValidationError::Content(wrong.map_or_else(generic, |wrong| *wrong))
            }
        })
    }
}

struct Validator<'r> {
    schema: &'r Schema<'r>,
    budget: Budget,
    /// The number of enclosing rules that only need to know whether the value matches. While it is
    /// above zero, no error messages are built.
    quiet: usize,
    depth: usize,
    /// The references that are being followed, each with its value.
    following: Vec<(Id, *const Value)>,
}

impl Validator<'_> {
    /// Checks a value against a subschema. `marks` is only valid if the value matches.
    fn node(
        &mut self,
        id: Id,
        value: &Value,
        at: Location<'_>,
        marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let schema = self.schema;
        let rules = &schema.rules[id];
        self.budget.take(1 + rules.len())?;
        if rules.is_empty() {
            return Ok(());
        }
        if self.depth == DEPTH_MAX {
            return Err(LimitExceeded::Depth.into());
        }
        self.depth += 1;
        let ended = self.rules(rules, value, at, marks);
        self.depth -= 1;
        ended
    }

    fn rules(
        &mut self,
        rules: &[Rule<'_>],
        value: &Value,
        at: Location<'_>,
        mut marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let is_last = |rule: &Rule<'_>| {
            matches!(rule, Rule::UnevaluatedItems(_) | Rule::UnevaluatedProperties(_))
        };
        if !rules.last().is_some_and(is_last) {
            return rules
                .iter()
                .try_for_each(|rule| self.rule(rule, value, at, marks.as_deref_mut()));
        }
        // An `unevaluated*` rule sees what this schema and its subschemas evaluated, but not what
        // its siblings did.
        let mut own = self.marks(value)?;
        rules.iter().try_for_each(|rule| self.rule(rule, value, at, Some(&mut own)))?;
        if let Some(marks) = marks {
            join(marks, &own);
        }
        Ok(())
    }

    fn marks(&mut self, value: &Value) -> Result<EvaluatedFlags, LimitExceeded> {
        let count = match value {
            Value::Array(items) => items.len(),
            Value::Object(members) => members.len(),
            _ => 0,
        };
        // Charging one operation for each member also limits the memory of the `EvaluatedFlags`.
        self.budget.take(count)?;
        Ok(vec![false; count])
    }

    fn fail(&self, at: Location<'_>, problem: impl FnOnce() -> String) -> Result<(), RuleFailure> {
        let words = || Box::new(Violation { at: PathNode::pointer(at), problem: problem() });
        Err(RuleFailure::Invalid((self.quiet == 0).then(words)))
    }

    /// Checks an item or a member of the value at `above`.
    fn member(
        &mut self,
        id: Id,
        value: &Value,
        above: Location<'_>,
        segment: PathSegment<'_>,
    ) -> Result<(), RuleFailure> {
        self.node(id, value, Some(&PathNode { above, segment }), None)
    }

    /// Whether the value matches, without an error message. For rules that continue after a
    /// mismatch.
    fn holds(
        &mut self,
        id: Id,
        value: &Value,
        at: Location<'_>,
        marks: Option<&mut EvaluatedFlags>,
    ) -> Result<bool, RuleFailure> {
        self.quiet += 1;
        let ended = self.node(id, value, at, marks);
        self.quiet -= 1;
        match ended {
            Ok(()) => Ok(true),
            Err(RuleFailure::Invalid(_)) => Ok(false),
            Err(limit) => Err(limit),
        }
    }

    /// Like `holds`, but marks the evaluated members only if the value matches.
    fn try_subschema(
        &mut self,
        id: Id,
        value: &Value,
        at: Location<'_>,
        marks: &mut Option<&mut EvaluatedFlags>,
    ) -> Result<bool, RuleFailure> {
        let Some(marks) = marks.as_deref_mut() else { return self.holds(id, value, at, None) };
        let mut own = self.marks(value)?;
        let holds = self.holds(id, value, at, Some(&mut own))?;
        if holds {
            join(marks, &own);
        }
        Ok(holds)
    }

    /// Checks one rule. A rule about one type, such as numbers, accepts values of all other types.
    /// `marks` collects which items or members were evaluated, if an `unevaluated` rule needs that.
    fn rule(
        &mut self,
        rule: &Rule<'_>,
        value: &Value,
        at: Location<'_>,
        mut marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        match rule {
            Rule::Never => self.fail(at, || "the schema allows nothing here".to_owned()),
            Rule::Types(types) if types.iter().any(|name| is_of(value, name)) => Ok(()),
            Rule::Types(types) => {
                self.fail(at, || format!("{} is not of type {}", quoted(value), types.join(" or ")))
            }
            Rule::Among { values, heaviest } => self.among(values, *heaviest, value, at),

            Rule::Bound(bound, than) => match value {
                Value::Number(number) => self.bound(*bound, number, than, at),
                _ => Ok(()),
            },
            Rule::MultipleOf(of) => {
                let Value::Number(number) = value else { return Ok(()) };
                self.budget.take(DIVISION_COST)?;
                self.require(is_multiple(number, of), at, || {
                    format!("{number} is not a multiple of {of}")
                })
            }
            Rule::Size { of, is_most, limit } => self.size(*of, *is_most, *limit, value, at),
            Rule::Pattern(text, pattern) => {
                let Value::String(string) = value else { return Ok(()) };
                let is_match = pattern.is_match(string, &mut self.budget)?;
                self.require(is_match, at, || {
                    format!("{} does not match the pattern {}", quoted(value), short(text))
                })
            }

            Rule::Required(names) => self.required(names, value, at),
            Rule::With(name, schema) => match value.get(name) {
                Some(_) => self.node(*schema, value, at, marks),
                None => Ok(()),
            },
            Rule::Properties { .. } => self.properties(rule, value, at, marks),
            Rule::PropertyNames(schema) => {
                let Value::Object(members) = value else { return Ok(()) };
                let name_fits = |name: &String| {
                    self.member(*schema, &Value::String(name.clone()), at, PathSegment::Name(name))
                };
                members.keys().try_for_each(name_fits)
            }
            Rule::UnevaluatedProperties(schema) => {
                self.unevaluated_members(*schema, value, at, marks)
            }

            Rule::Unique => self.unique(value, at),
            Rule::Items { first, rest } => self.items(first, *rest, value, at, marks),
            Rule::Contains { .. } => self.contains(rule, value, at, marks),
            Rule::UnevaluatedItems(schema) => self.unevaluated_items(*schema, value, at, marks),

            // These apply further schemas to the same value.
            Rule::All(schemas) => schemas
                .iter()
                .try_for_each(|schema| self.node(*schema, value, at, marks.as_deref_mut())),
            Rule::Any(schemas) => self.any_of(schemas, value, at, marks),
            Rule::One(schemas) => self.one_of(schemas, value, at, marks),
            Rule::Not(schema) => {
                let holds = self.holds(*schema, value, at, None)?;
                self.require(!holds, at, || format!("{} is excluded by `not`", quoted(value)))
            }
            Rule::If { condition, then, otherwise } => {
                let holds = self.try_subschema(*condition, value, at, &mut marks)?;
                let branch = if holds { then } else { otherwise };
                branch.map_or(Ok(()), |schema| self.node(schema, value, at, marks))
            }
            Rule::Reference(schema) => self.follow(*schema, value, at, marks),
        }
    }

    fn require(
        &mut self,
        holds: bool,
        at: Location<'_>,
        reason: impl FnOnce() -> String,
    ) -> Result<(), RuleFailure> {
        if holds { Ok(()) } else { self.fail(at, reason) }
    }

    /// `enum` and `const`. `values` are sorted, and `heaviest` is the cost of comparing with one.
    fn among(
        &mut self,
        values: &[&Value],
        heaviest: usize,
        value: &Value,
        at: Location<'_>,
    ) -> Result<(), RuleFailure> {
        let comparisons = values.len().max(1).ilog2() as usize + 1;
        self.budget.take(comparisons * heaviest)?;
        let is_among = values.binary_search_by(|known| order(known, value)).is_ok();

        self.require(is_among, at, || {
            if let [only] = values {
                return format!("{} is not {}", quoted(value), quoted(only));
            }
            let all: Vec<_> = values.iter().take(10).map(|known| quoted(known)).collect();
            let more = if values.len() > 10 { ", ..." } else { "" };
            format!("{} is not one of {}{more}", quoted(value), all.join(", "))
        })
    }

    /// Checks the first items against a schema each, and all further ones against `rest`.
    fn items(
        &mut self,
        first: &[Id],
        rest: Option<Id>,
        value: &Value,
        at: Location<'_>,
        mut marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let Value::Array(items) = value else { return Ok(()) };
        for (index, item) in items.iter().enumerate() {
            let Some(schema) = first.get(index).copied().or(rest) else { break };
            self.member(schema, item, at, PathSegment::Index(index))?;
            mark(&mut marks, index);
        }
        Ok(())
    }

    /// Counts the items that match the schema of `contains`, and checks the bounds of that count.
    fn contains(
        &mut self,
        rule: &Rule<'_>,
        value: &Value,
        at: Location<'_>,
        mut marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let &Rule::Contains { schema, least, most } = rule else { return Ok(()) };
        let Value::Array(items) = value else { return Ok(()) };

        let mut found = 0;
        for (index, item) in items.iter().enumerate() {
            if self.holds(schema, item, at, None)? {
                found += 1;
                mark(&mut marks, index);
            }
        }

        self.require(found >= least, at, || {
            format!("{found} of the items match `contains`, but at least {least} must")
        })?;
        let Some(most) = most else { return Ok(()) };
        self.require(found <= most, at, || {
            format!("{found} of the items match `contains`, but at most {most} may")
        })
    }

    fn any_of(
        &mut self,
        schemas: &[Id],
        value: &Value,
        at: Location<'_>,
        mut marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let mut fits = false;
        for schema in schemas {
            fits |= self.try_subschema(*schema, value, at, &mut marks)?;
            // Every schema that fits adds its marks, so with marks all must be tried.
            if fits && marks.is_none() {
                break;
            }
        }

        let all = schemas.len();
        self.require(fits, at, || {
            format!("{} matches none of the {all} schemas in `anyOf`", quoted(value))
        })
    }

    fn one_of(
        &mut self,
        schemas: &[Id],
        value: &Value,
        at: Location<'_>,
        mut marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let mut fitting = 0;
        for schema in schemas {
            fitting += usize::from(self.try_subschema(*schema, value, at, &mut marks)?);
        }

        let all = schemas.len();
        self.require(fitting == 1, at, || {
            let value = quoted(value);
            format!("{value} matches {fitting} of the {all} schemas in `oneOf`, not exactly 1")
        })
    }

    fn unevaluated_items(
        &mut self,
        schema: Id,
        value: &Value,
        at: Location<'_>,
        marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let Value::Array(items) = value else { return Ok(()) };
        let Some(marks) = marks else { return Ok(()) };

        for (index, item) in items.iter().enumerate() {
            if !marks[index] {
                self.member(schema, item, at, PathSegment::Index(index))?;
            }
        }
        marks.fill(true);
        Ok(())
    }

    fn unevaluated_members(
        &mut self,
        schema: Id,
        value: &Value,
        at: Location<'_>,
        marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let Value::Object(members) = value else { return Ok(()) };
        let Some(marks) = marks else { return Ok(()) };

        for (index, (name, member)) in members.iter().enumerate() {
            if !marks[index] {
                self.member(schema, member, at, PathSegment::Name(name))?;
            }
        }
        marks.fill(true);
        Ok(())
    }

    /// Follows a reference. If it leads back to itself for the same value, there is nothing more to
    /// check.
    fn follow(
        &mut self,
        schema: Id,
        value: &Value,
        at: Location<'_>,
        marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let value_here = std::ptr::from_ref(value);
        let of_value =
            self.following.iter().rev().take_while(|(_, of)| std::ptr::eq(*of, value_here));
        let mut visited = 0;
        let is_cycle = of_value.inspect(|_| visited += 1).any(|(known, _)| *known == schema);
        self.budget.take(visited / 4)?;
        if is_cycle {
            return Ok(());
        }
        self.following.push((schema, value_here));
        let ended = self.node(schema, value, at, marks);
        self.following.pop();
        ended
    }

    /// Checks each member against the schema for its name, and those of all patterns that match.
    fn properties(
        &mut self,
        rule: &Rule<'_>,
        value: &Value,
        at: Location<'_>,
        mut marks: Option<&mut EvaluatedFlags>,
    ) -> Result<(), RuleFailure> {
        let Rule::Properties { named, patterns, rest } = rule else { return Ok(()) };
        let Value::Object(members) = value else { return Ok(()) };

        for (index, (name, member)) in members.iter().enumerate() {
            self.budget.take(1)?;
            let mut is_known = false;
            if let Some(schema) = named.get(name.as_str()) {
                is_known = true;
                self.member(*schema, member, at, PathSegment::Name(name))?;
            }
            for (pattern, schema) in patterns {
                if pattern.is_match(name, &mut self.budget)? {
                    is_known = true;
                    self.member(*schema, member, at, PathSegment::Name(name))?;
                }
            }

            // `additionalProperties` only applies to the other members.
            if !is_known && let Some(rest) = *rest {
                is_known = true;
                self.member(rest, member, at, PathSegment::Name(name))?;
            }
            if is_known {
                mark(&mut marks, index);
            }
        }
        Ok(())
    }

    fn required(
        &mut self,
        names: &[&str],
        value: &Value,
        at: Location<'_>,
    ) -> Result<(), RuleFailure> {
        let Value::Object(members) = value else { return Ok(()) };
        self.budget.take(names.len())?;
        match names.iter().find(|name| !members.contains_key(**name)) {
            Some(missing) => self.fail(at, || format!("`{}` is missing", short(missing))),
            None => Ok(()),
        }
    }

    fn unique(&mut self, value: &Value, at: Location<'_>) -> Result<(), RuleFailure> {
        let Value::Array(items) = value else { return Ok(()) };
        let weight = weight(value);
        self.budget.take(weight * (items.len().max(1).ilog2() as usize + 1) / 4)?;
        let mut sorted: Vec<&Value> = items.iter().collect();
        sorted.sort_by(|a, b| order(a, b));
        match sorted.windows(2).any(|pair| order(pair[0], pair[1]).is_eq()) {
            true => self.fail(at, || "two of the items are equal".to_owned()),
            false => Ok(()),
        }
    }

    fn bound(
        &self,
        bound: Bound,
        number: &Number,
        than: &Number,
        at: Location<'_>,
    ) -> Result<(), RuleFailure> {
        let found = order_of_numbers(number, than);
        let (holds, words) = match bound {
            Bound::AtLeast => (found.is_ge(), "is less than the minimum of"),
            Bound::Above => (found.is_gt(), "is not greater than"),
            Bound::AtMost => (found.is_le(), "is greater than the maximum of"),
            Bound::Below => (found.is_lt(), "is not less than"),
        };
        if holds { Ok(()) } else { self.fail(at, || format!("{number} {words} {than}")) }
    }

    /// Checks the length of a text, an array or an object against a maximum or a minimum.
    fn size(
        &mut self,
        of: Size,
        is_most: bool,
        limit: u64,
        value: &Value,
        at: Location<'_>,
    ) -> Result<(), RuleFailure> {
        let (found, unit) = match (of, value) {
            (Size::Characters, Value::String(text)) => {
                self.budget.take(text.len() / 16)?;
                (text.chars().count() as u64, "characters")
            }
            (Size::Items, Value::Array(items)) => (items.len() as u64, "items"),
            (Size::Properties, Value::Object(members)) => (members.len() as u64, "properties"),
            _ => return Ok(()),
        };

        if is_most {
            self.require(found <= limit, at, || {
                format!("{} has more than {limit} {unit}", quoted(value))
            })
        } else {
            self.require(found >= limit, at, || {
                format!("{} has fewer than {limit} {unit}", quoted(value))
            })
        }
    }
}

fn mark(marks: &mut Option<&mut EvaluatedFlags>, index: usize) {
    if let Some(marks) = marks {
        marks[index] = true;
    }
}

fn join(marks: &mut EvaluatedFlags, own: &EvaluatedFlags) {
    marks.iter_mut().zip(own).for_each(|(mark, own)| *mark |= own);
}

fn is_of(value: &Value, name: &str) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || name == "integer" && is_whole(number),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

/// A value for an error message, shortened if necessary.
fn quoted(value: &Value) -> String {
    short(&value.to_string())
}

fn short(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// The worst-case cost, in operations, of comparing this value with another.
pub(crate) fn weight(value: &Value) -> usize {
    match value {
        Value::String(text) => 1 + text.len() / 64,
        Value::Array(items) => 1 + items.iter().map(weight).sum::<usize>(),
        Value::Object(members) => {
            1 + members.iter().map(|(name, value)| name.len() / 64 + weight(value)).sum::<usize>()
        }
        _ => 1,
    }
}

// ---- Numbers and equality, by mathematical value: 1.0 equals 1 ----

fn is_whole(number: &Number) -> bool {
    !number.is_f64() || number.as_f64().is_some_and(|number| number.fract() == 0.0)
}

/// The number as an exact integer, or `None` if it has a fraction or is too large.
fn whole(number: &Number) -> Option<i128> {
    const LARGEST: f64 = 1e36;
    let exact = number.as_i64().map(i128::from).or_else(|| number.as_u64().map(i128::from));
    let float = || number.as_f64().filter(|number| number.fract() == 0.0 && number.abs() < LARGEST);
    exact.or_else(|| float().map(|number| number as i128))
}

fn order_of_numbers(a: &Number, b: &Number) -> Ordering {
    match (whole(a), whole(b)) {
        (Some(a), Some(b)) => a.cmp(&b),
        _ => a.as_f64().unwrap_or_default().total_cmp(&b.as_f64().unwrap_or_default()),
    }
}

/// A total order of JSON values, in which two values are equal if JSON Schema considers them equal.
pub(crate) fn order(a: &Value, b: &Value) -> Ordering {
    let kind = |value: &Value| match value {
        Value::Null => 0,
        Value::Bool(_) => 1,
        Value::Number(_) => 2,
        Value::String(_) => 3,
        Value::Array(_) => 4,
        Value::Object(_) => 5,
    };

    match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::Number(a), Value::Number(b)) => order_of_numbers(a, b),
        (Value::String(a), Value::String(b)) => a.cmp(b),
        (Value::Array(a), Value::Array(b)) => {
            let first = a.iter().zip(b).map(|(a, b)| order(a, b)).find(|found| found.is_ne());
            first.unwrap_or_else(|| a.len().cmp(&b.len()))
        }
        // Members are sorted by name.
        (Value::Object(a), Value::Object(b)) => {
            let members =
                a.iter().zip(b).map(|((a, x), (b, y))| a.cmp(b).then_with(|| order(x, y)));
            members.into_iter().find(|found| found.is_ne()).unwrap_or_else(|| a.len().cmp(&b.len()))
        }
        _ => kind(a).cmp(&kind(b)),
    }
}

/// The digits of a number and its power of ten. This uses the decimal text, because a double is not
/// exact.
fn decimal(number: &Number) -> (u128, i32) {
    if let Some(whole) = number.as_i64().map(i64::unsigned_abs).or_else(|| number.as_u64()) {
        return (whole.into(), 0);
    }
    let text = format!("{:e}", number.as_f64().unwrap_or_default().abs());
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (before, after) = digits.split_once('.').unwrap_or((digits, ""));
    let digits = format!("{before}{after}").parse().unwrap_or_default();
    (digits, exponent.parse::<i32>().unwrap_or_default() - after.len() as i32)
}

/// The remainder of `number * 10^power` divided by `of`. Both are below 2^64, so no product
/// overflows.
fn rest(number: u128, mut power: u32, of: u128) -> u128 {
    let mut rest = number % of;
    let mut ten = 10 % of;
    while power > 0 {
        if power % 2 == 1 {
            rest = rest * ten % of;
        }
        ten = ten * ten % of;
        power /= 2;
    }
    rest
}

fn is_multiple(number: &Number, of: &Number) -> bool {
    let (number, power) = decimal(number);
    let (of, of_power) = decimal(of);
    if number == 0 || of == 0 {
        return number == 0;
    }
    if power >= of_power {
        return rest(number, power.abs_diff(of_power), of) == 0;
    }
    let scaled = 10_u128.checked_pow(power.abs_diff(of_power)).and_then(|ten| ten.checked_mul(of));
    scaled.is_some_and(|of| number % of == 0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_compare_by_mathematical_value() {
        let check = |number: Value, of: Value, expected: bool| {
            let (Value::Number(n), Value::Number(m)) = (&number, &of) else { panic!("numbers") };
            assert_eq!(is_multiple(n, m), expected, "{number} of {of}");
        };
        check(json!(0.0075), json!(0.0001), true);
        check(json!(0.00751), json!(0.0001), false);
        check(json!(4.35), json!(0.01), true);
        check(json!(7), json!(2), false);
        check(json!(-8), json!(2.0), true);
        check(json!(1e308), json!(0.5), true);
        check(json!(1e20), json!(1024), true);
        check(json!(1e300), json!(7), false);
        check(json!(0), json!(3), true);
        check(json!(u64::MAX), json!(5), true);
        assert!(
            order(&json!(1.0), &json!(1)).is_eq()
                && order(&json!([1, {"a": 2.0}]), &json!([1.0, {"a": 2}])).is_eq()
        );
        assert!(
            order(&json!(u64::MAX), &json!(-1)).is_gt() && order(&json!(1.5), &json!(1)).is_gt()
        );
        assert!(order(&json!(false), &json!(0)).is_ne() && order(&json!(""), &json!(null)).is_ne());
    }
}
