//! Compiles a schema: turns keywords into rules, and resolves references.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use percent_encoding::percent_decode_str;
use serde_json::{Map, Number, Value};

use crate::pattern::{self, Pattern};
use crate::run::{self, order};
use crate::{Violation, keywords};

/// The maximum length of a URI, because each reference is compared with the URIs of all resources.
const URI_MAX: usize = 1_024;

/// The index of a subschema within the compiled schema.
pub(crate) type Id = usize;

/// A compiled schema, with all its subschemas.
#[derive(Debug)]
pub struct Schema<'s> {
    /// The rules of each subschema. `unevaluatedItems` and `unevaluatedProperties` rules come last.
    pub(crate) rules: Vec<Vec<Rule<'s>>>,
    /// The first keyword that looks like a rule, but has no effect. The standard allows those.
    pub ignored_keyword: Option<Violation>,
}

/// A schema with its own URI (`$id`), which may contain subschemas.
struct Resource<'s> {
    uri: String,
    root: &'s Value,
    anchors: BTreeMap<&'s str, Id>,
}

#[derive(Debug)]
pub(crate) enum Rule<'s> {
    Never,
    Types(Vec<&'s str>),
    /// `enum` or `const`, with sorted values. `heaviest` is the highest cost of a comparison with
    /// one of the values.
    Among {
        values: Vec<&'s Value>,
        heaviest: usize,
    },
    Bound(Bound, &'s Number),
    MultipleOf(&'s Number),
    /// A size limit: a maximum if `is_most` is set, otherwise a minimum.
    Size {
        of: Size,
        is_most: bool,
        limit: u64,
    },
    Pattern(&'s str, Pattern),
    Unique,
    Required(Vec<&'s str>),
    /// If this property exists, the whole value must match another schema.
    With(&'s str, Id),
    Properties {
        named: BTreeMap<&'s str, Id>,
        patterns: Vec<(Pattern, Id)>,
        rest: Option<Id>,
    },
    PropertyNames(Id),
    Items {
        first: Vec<Id>,
        rest: Option<Id>,
    },
    Contains {
        schema: Id,
        least: u64,
        most: Option<u64>,
    },
    All(Vec<Id>),
    Any(Vec<Id>),
    One(Vec<Id>),
    Not(Id),
    If {
        condition: Id,
        then: Option<Id>,
        otherwise: Option<Id>,
    },
    Reference(Id),
    UnevaluatedItems(Id),
    UnevaluatedProperties(Id),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bound {
    AtLeast,
    Above,
    AtMost,
    Below,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Size {
    Characters,
    Items,
    Properties,
}

impl<'s> Schema<'s> {
    pub fn read(schema: &'s Value) -> Result<Self, Violation> {
        let mut reader = SchemaCompiler {
            rules: Vec::new(),
            resources: vec![Resource::new(String::new(), schema)],
            known: HashMap::new(),
            references: Vec::new(),
            dynamic: BTreeSet::new(),
            pattern_budget: pattern::INSTRUCTIONS_MAX,
            ignored_keyword: None,
        };
        reader.node(schema, 0, "")?;
        // Resolve references last, once the whole schema has been read.
        while let Some(reference) = reader.references.pop() {
            let target = reader.resolve(&reference)?;
            reader.rules[reference.from].push(Rule::Reference(target));
        }
        for rules in &mut reader.rules {
            rules.sort_by_key(|rule| {
                matches!(rule, Rule::UnevaluatedItems(_) | Rule::UnevaluatedProperties(_))
            });
        }
        Ok(Self { rules: reader.rules, ignored_keyword: reader.ignored_keyword })
    }
}

impl<'s> Resource<'s> {
    fn new(uri: String, root: &'s Value) -> Self {
        Self { uri, root, anchors: BTreeMap::new() }
    }
}

struct Reference<'s> {
    from: Id,
    resource: usize,
    to: &'s str,
    at: String,
}

struct SchemaCompiler<'s> {
    rules: Vec<Vec<Rule<'s>>>,
    resources: Vec<Resource<'s>>,
    /// The id and the resource of each compiled subschema, by memory address, so that each is
    /// compiled only once.
    known: HashMap<*const Value, (Id, usize)>,
    references: Vec<Reference<'s>>,
    /// The `$dynamicAnchor` names seen so far.
    dynamic: BTreeSet<&'s str>,
    /// The remaining instruction budget for patterns.
    pattern_budget: usize,
    ignored_keyword: Option<Violation>,
}

/// The keywords of one schema.
struct Keywords<'s, 'a> {
    all: &'s Map<String, Value>,
    resource: usize,
    at: &'a str,
}

fn violation(at: &str, problem: impl Into<String>) -> Violation {
    Violation { at: at.to_owned(), problem: problem.into() }
}

/// Appends a keyword or a name to the JSON pointer `at`.
fn child_pointer(at: &str, name: &str) -> String {
    format!("{at}/{}", run::escaped(name))
}

impl<'s> SchemaCompiler<'s> {
    /// Compiles a subschema once, and returns its id. `at` is its JSON pointer, for errors.
    fn node(&mut self, schema: &'s Value, resource: usize, at: &str) -> Result<Id, Violation> {
        if let Some((known, _)) = self.known.get(&std::ptr::from_ref(schema)) {
            return Ok(*known);
        }

        // The id comes before the rules, because the schema may refer to itself.
        let id = self.rules.len();
        self.known.insert(std::ptr::from_ref(schema), (id, resource));
        self.rules.push(Vec::new());

        let rules = match schema {
            Value::Bool(true) => Vec::new(),
            Value::Bool(false) => vec![Rule::Never],
            Value::Object(all) => {
                // A resource is the nearest enclosing schema with an `$id`, which may be this one.
                let resource = self.named(schema, id, resource, at)?;
                self.known.insert(std::ptr::from_ref(schema), (id, resource));
                self.rules(&Keywords { all, resource, at }, id)?
            }
            _ => return Err(violation(at, "a schema must be an object, `true` or `false`")),
        };
        self.rules[id] = rules;
        Ok(id)
    }

    /// Records the `$id` and the anchors of a schema, and returns the resource that it belongs to.
    fn named(
        &mut self,
        schema: &'s Value,
        id: Id,
        mut resource: usize,
        at: &str,
    ) -> Result<usize, Violation> {
        let text = |name: &str| schema.get(name).and_then(Value::as_str);
        if schema.get("$schema").is_some()
            && !text("$schema").is_some_and(|name| name.contains("://json-schema.org/"))
        {
            let known = "use https://json-schema.org/draft/2020-12/schema";
            return Err(violation(
                &child_pointer(at, "$schema"),
                format!("unknown version of JSON Schema: {known}"),
            ));
        }

        // An `$id` begins a new resource, against which the references inside it resolve.
        let address =
            text("$id").and_then(|own| own.split('#').next()).filter(|address| !address.is_empty());
        if let Some(address) = address {
            let uri = resolve_uri(&self.resources[resource].uri, address);
            if uri.len() > URI_MAX {
                return Err(violation(
                    &child_pointer(at, "$id"),
                    "an address must have at most 1,024 bytes",
                ));
            }
            if std::ptr::eq(self.resources[resource].root, schema) {
                self.resources[resource].uri = uri;
            } else {
                self.resources.push(Resource::new(uri, schema));
                resource = self.resources.len() - 1;
            }
        }

        let anchor = text("$anchor");
        let dynamic = text("$dynamicAnchor");
        // A unique dynamic anchor resolves to the same schema in all scopes, so `$dynamicRef` works
        // like `$ref`.
        if dynamic.is_some_and(|anchor| !self.dynamic.insert(anchor)) {
            return Err(violation(
                &child_pointer(at, "$dynamicAnchor"),
                "several dynamic anchors with one name are not supported",
            ));
        }
        self.resources[resource]
            .anchors
            .extend(anchor.into_iter().chain(dynamic).map(|anchor| (anchor, id)));
        Ok(resource)
    }

    /// Compiles the keywords of the schema `id`.
    fn rules(&mut self, keywords: &Keywords<'s, '_>, id: Id) -> Result<Vec<Rule<'s>>, Violation> {
        let resource = keywords.resource;
        let mut rules = Vec::new();
        for (name, value) in keywords.all {
            let at = &child_pointer(keywords.at, name);
            if self.ignored_keyword.is_none() {
                let problem = keywords::why_ignored(name, keywords.all);
                self.ignored_keyword = problem.map(|problem| violation(at, problem));
            }

            match name.as_str() {
                // References are resolved at the end, when all their targets are known.
                "$ref" | "$dynamicRef" => {
                    let to =
                        value.as_str().ok_or_else(|| violation(at, "a reference must be text"))?;
                    self.references.push(Reference { from: id, resource, to, at: at.clone() });
                }
                "$recursiveRef" => {
                    return Err(violation(at, "2020-12 does not have this keyword: use `$ref`"));
                }
                "$defs" | "definitions" => {
                    self.by_name(value, resource, at)?;
                }

                "dependentRequired" | "dependentSchemas" | "dependencies" => {
                    rules.extend(self.dependencies(value, resource, at)?)
                }
                name => rules.extend(self.single_keyword(name, value, resource, at)?),
            }
        }

        // Each of these rules combines several keywords.
        rules.extend(self.properties(keywords)?);
        rules.extend(self.items(keywords)?);
        rules.extend(self.contains(keywords)?);
        rules.extend(self.conditional(keywords)?);
        Ok(rules)
    }

    /// The rule for a keyword that depends on no other. `None` for all other keywords, including
    /// `format` and unknown ones, which are only annotations.
    fn single_keyword(
        &mut self,
        name: &str,
        value: &'s Value,
        resource: usize,
        at: &str,
    ) -> Result<Option<Rule<'s>>, Violation> {
        let at_least = |of, limit| Rule::Size { of, is_most: false, limit };
        let at_most = |of, limit| Rule::Size { of, is_most: true, limit };

        let rule = match name {
            "type" => Rule::Types(types(value, at)?),
            "const" => among(std::slice::from_ref(value)),
            "enum" => among(
                value.as_array().ok_or_else(|| violation(at, "`enum` must be a list of values"))?,
            ),

            "maximum" => Rule::Bound(Bound::AtMost, number(value, at)?),
            "minimum" => Rule::Bound(Bound::AtLeast, number(value, at)?),
            "exclusiveMaximum" => Rule::Bound(Bound::Below, number(value, at)?),
            "exclusiveMinimum" => Rule::Bound(Bound::Above, number(value, at)?),
            "multipleOf" => match number(value, at)? {
                number if number.as_f64().is_some_and(|number| number > 0.0) => {
                    Rule::MultipleOf(number)
                }
                _ => return Err(violation(at, "must be greater than 0")),
            },

            "minLength" => at_least(Size::Characters, count(value, at)?),
            "maxLength" => at_most(Size::Characters, count(value, at)?),
            "minItems" => at_least(Size::Items, count(value, at)?),
            "maxItems" => at_most(Size::Items, count(value, at)?),
            "minProperties" => at_least(Size::Properties, count(value, at)?),
            "maxProperties" => at_most(Size::Properties, count(value, at)?),

            "pattern" => {
                let text = value.as_str().ok_or_else(|| violation(at, "a pattern must be text"))?;
                Rule::Pattern(text, self.pattern(text, at)?)
            }
            "uniqueItems" => match value {
                Value::Bool(true) => Rule::Unique,
                Value::Bool(false) => return Ok(None),
                _ => return Err(violation(at, "must be `true` or `false`")),
            },
            "required" => Rule::Required(names(value, at)?),

            "propertyNames" => Rule::PropertyNames(self.node(value, resource, at)?),
            "allOf" => Rule::All(self.list(value, resource, at)?),
            "anyOf" => Rule::Any(self.list(value, resource, at)?),
            "oneOf" => Rule::One(self.list(value, resource, at)?),
            "not" => Rule::Not(self.node(value, resource, at)?),
            "unevaluatedItems" => Rule::UnevaluatedItems(self.node(value, resource, at)?),
            "unevaluatedProperties" => Rule::UnevaluatedProperties(self.node(value, resource, at)?),
            _ => return Ok(None),
        };
        Ok(Some(rule))
    }

    fn contains(&mut self, keywords: &Keywords<'s, '_>) -> Result<Option<Rule<'s>>, Violation> {
        let Some(schema) = self.optional(keywords, "contains")? else { return Ok(None) };
        let bound = |name: &str| {
            let value = keywords.all.get(name);
            value.map(|value| count(value, &child_pointer(keywords.at, name))).transpose()
        };

        let least = bound("minContains")?.unwrap_or(1);
        let most = bound("maxContains")?;
        Ok(Some(Rule::Contains { schema, least, most }))
    }

    fn conditional(&mut self, keywords: &Keywords<'s, '_>) -> Result<Option<Rule<'s>>, Violation> {
        let then = self.optional(keywords, "then")?;
        let otherwise = self.optional(keywords, "else")?;
        let condition = self.optional(keywords, "if")?;
        Ok(condition.map(|condition| Rule::If { condition, then, otherwise }))
    }

    fn pattern(&mut self, text: &str, at: &str) -> Result<Pattern, Violation> {
        Pattern::read(text, &mut self.pattern_budget)
            .map_err(|reason| violation(at, format!("this pattern cannot be used: {reason}")))
    }

    fn list(&mut self, value: &'s Value, resource: usize, at: &str) -> Result<Vec<Id>, Violation> {
        let list = value.as_array().filter(|list| !list.is_empty());
        let list = list.ok_or_else(|| violation(at, "must be a list of at least one schema"))?;
        list.iter()
            .enumerate()
            .map(|(index, schema)| self.node(schema, resource, &format!("{at}/{index}")))
            .collect()
    }

    fn by_name(
        &mut self,
        value: &'s Value,
        resource: usize,
        at: &str,
    ) -> Result<BTreeMap<&'s str, Id>, Violation> {
        let schemas =
            value.as_object().ok_or_else(|| violation(at, "must be an object of schemas"))?;
        let read = |(name, schema): (&'s String, &'s Value)| {
            Ok((name.as_str(), self.node(schema, resource, &child_pointer(at, name))?))
        };
        schemas.iter().map(read).collect()
    }

    fn optional(
        &mut self,
        keywords: &Keywords<'s, '_>,
        name: &str,
    ) -> Result<Option<Id>, Violation> {
        let schema = keywords.all.get(name);
        schema
            .map(|schema| self.node(schema, keywords.resource, &child_pointer(keywords.at, name)))
            .transpose()
    }

    fn dependencies(
        &mut self,
        value: &'s Value,
        resource: usize,
        at: &str,
    ) -> Result<Vec<Rule<'s>>, Violation> {
        let all = value.as_object().ok_or_else(|| violation(at, "must be an object"))?;
        let read = |(name, needed): (&'s String, &'s Value)| {
            let at = &child_pointer(at, name);
            // A list of names is shorthand for a schema with `required`.
            let id = match needed {
                Value::Array(_) => {
                    self.rules.push(vec![Rule::Required(names(needed, at)?)]);
                    self.rules.len() - 1
                }
                _ => self.node(needed, resource, at)?,
            };
            Ok(Rule::With(name, id))
        };
        all.iter().map(read).collect()
    }

    /// One rule for the three keywords about members, because `additionalProperties` applies to
    /// what the other two leave.
    fn properties(&mut self, keywords: &Keywords<'s, '_>) -> Result<Option<Rule<'s>>, Violation> {
        let mut read = |name: &str| match keywords.all.get(name) {
            Some(schemas) => {
                self.by_name(schemas, keywords.resource, &child_pointer(keywords.at, name))
            }
            None => Ok(BTreeMap::new()),
        };
        let named = read("properties")?;
        let by_pattern = read("patternProperties")?;

        let at = child_pointer(keywords.at, "patternProperties");
        let pattern = |(text, id)| Ok((self.pattern(text, &child_pointer(&at, text))?, id));
        let patterns =
            by_pattern.into_iter().map(pattern).collect::<Result<Vec<_>, Violation>>()?;

        let rest = self.optional(keywords, "additionalProperties")?;
        let is_empty = named.is_empty() && patterns.is_empty() && rest.is_none();
        Ok((!is_empty).then_some(Rule::Properties { named, patterns, rest }))
    }

    fn items(&mut self, keywords: &Keywords<'s, '_>) -> Result<Option<Rule<'s>>, Violation> {
        if keywords.all.get("items").is_some_and(Value::is_array) {
            let reason = "must be one schema for all items; for a list, use `prefixItems`";
            return Err(violation(&child_pointer(keywords.at, "items"), reason));
        }
        let first = match keywords.all.get("prefixItems") {
            Some(list) => {
                self.list(list, keywords.resource, &child_pointer(keywords.at, "prefixItems"))?
            }
            None => Vec::new(),
        };
        let rest = self.optional(keywords, "items")?;
        Ok((!first.is_empty() || rest.is_some()).then_some(Rule::Items { first, rest }))
    }

    // ---- References ----

    /// Finds the subschema that a reference names, within this document.
    fn resolve(&mut self, reference: &Reference<'s>) -> Result<Id, Violation> {
        let at = &reference.at;
        let nothing = || {
            violation(
                at,
                format!("`{}` is not in this schema, and nothing is fetched", reference.to),
            )
        };

        let base = &self.resources[reference.resource].uri;
        let (address, fragment) = reference.to.split_once('#').unwrap_or((reference.to, ""));
        let uri = resolve_uri(base, address);
        let resource =
            self.resources.iter().position(|known| known.uri == uri).ok_or_else(nothing)?;

        // The fragment is a JSON pointer, nothing, or the name of an anchor.
        let fragment = percent_decode_str(fragment).decode_utf8().map_err(|_| nothing())?;
        match fragment.strip_prefix('/') {
            Some(pointer) => self.resolve_pointer(resource, pointer, at)?.ok_or_else(nothing),
            None if fragment.is_empty() => self.node(self.resources[resource].root, resource, at),
            None => self.resources[resource].anchors.get(&*fragment).copied().ok_or_else(nothing),
        }
    }

    /// The schema at a JSON pointer within a resource.
    fn resolve_pointer(
        &mut self,
        mut resource: usize,
        pointer: &str,
        at: &str,
    ) -> Result<Option<Id>, Violation> {
        let mut value = self.resources[resource].root;
        for token in pointer.split('/') {
            let token = token.replace("~1", "/").replace("~0", "~");
            let inside = match value {
                Value::Object(members) => members.get(&token),
                Value::Array(items) => {
                    token.parse::<usize>().ok().and_then(|index| items.get(index))
                }
                _ => None,
            };
            let Some(inside) = inside else { return Ok(None) };
            value = inside;
            if let Some((_, its_resource)) = self.known.get(&std::ptr::from_ref(value)) {
                resource = *its_resource;
            }
        }
        self.node(value, resource, at).map(Some)
    }
}

/// Resolves a URI reference against a base (RFC 3986, section 5.2), without its fragment.
fn resolve_uri(base: &str, address: &str) -> String {
    let end_of_scheme = |text: &str| {
        let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c))?;
        (end > 0 && text[end..].starts_with(':')).then_some(end + 1)
    };

    // The reference inherits from the base whatever it lacks at its front.
    if address.is_empty() {
        return base.to_owned();
    }
    if end_of_scheme(address).is_some() {
        return address.to_owned();
    }
    let after_scheme = end_of_scheme(base).unwrap_or(0);
    if address.starts_with("//") {
        return format!("{}{address}", &base[..after_scheme]);
    }

    let path_start = match base[after_scheme..].strip_prefix("//") {
        Some(rest) => base.len() - rest.len() + rest.find('/').unwrap_or(rest.len()),
        None => after_scheme,
    };
    let (origin, base_path) = base.split_at(path_start);

    // A relative path replaces the last segment of the base's path.
    let directory = match base_path.rfind('/') {
        _ if address.starts_with('/') => "",
        Some(end) => &base_path[..=end],
        None if origin.is_empty() => "",
        None => "/",
    };
    format!("{origin}{}", remove_dot_segments(&format!("{directory}{address}")))
}

/// Resolves `.` and `..` in a path (RFC 3986, section 5.2.4).
fn remove_dot_segments(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    let parts: Vec<&str> = path.split('/').collect();
    for (index, part) in parts.iter().enumerate() {
        match *part {
            "." | ".." => {
                if *part == ".." && kept.len() > 1 {
                    kept.pop();
                }
                if index + 1 == parts.len() {
                    kept.push("");
                }
            }
            part => kept.push(part),
        }
    }
    kept.join("/")
}

// ---- Values of keywords ----

fn types<'s>(value: &'s Value, at: &str) -> Result<Vec<&'s str>, Violation> {
    const KNOWN: [&str; 7] = ["null", "boolean", "integer", "number", "string", "array", "object"];
    let list = if value.is_string() {
        vec![value.as_str().unwrap_or_default()]
    } else {
        names(value, at)?
    };
    // Limit the length of the list, because every value is compared with each of its entries.
    let is_known =
        (1..=KNOWN.len()).contains(&list.len()) && list.iter().all(|name| KNOWN.contains(name));
    if is_known {
        Ok(list)
    } else {
        Err(violation(at, format!("a type must be one of {}", KNOWN.join(", "))))
    }
}

fn names<'s>(value: &'s Value, at: &str) -> Result<Vec<&'s str>, Violation> {
    let names: Option<Vec<_>> =
        value.as_array().and_then(|list| list.iter().map(Value::as_str).collect());
    names.ok_or_else(|| violation(at, "must be a list of names"))
}

fn number<'s>(value: &'s Value, at: &str) -> Result<&'s Number, Violation> {
    match value {
        Value::Number(number) => Ok(number),
        _ => Err(violation(at, "must be a number")),
    }
}

fn count(value: &Value, at: &str) -> Result<u64, Violation> {
    let whole = || {
        value
            .as_f64()
            .filter(|number| *number >= 0.0 && number.fract() == 0.0)
            .map(|number| number as u64)
    };
    value.as_u64().or_else(whole).ok_or_else(|| violation(at, "must be a whole number, 0 or more"))
}

fn among(values: &[Value]) -> Rule<'_> {
    let heaviest = values.iter().map(run::weight).max().unwrap_or(0);
    let mut values: Vec<&Value> = values.iter().collect();
    values.sort_by(|a, b| order(a, b));
    Rule::Among { values, heaviest }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_joined() {
        let check = |base: &str, address: &str, expected: &str| {
            assert_eq!(resolve_uri(base, address), expected, "{address} from {base}");
        };
        check("", "", "");
        check("", "item.json", "item.json");
        check("a.json", "item.json", "item.json");
        check("http://a/b/c.json", "", "http://a/b/c.json");
        check("http://a/b/c.json", "d.json", "http://a/b/d.json");
        check("http://a/b/c.json", "../d.json", "http://a/d.json");
        check("http://a/b/c/", "./d/", "http://a/b/c/d/");
        check("http://a/b/c.json", "/d.json", "http://a/d.json");
        check("http://a", "d.json", "http://a/d.json");
        check("http://a/b", "//c/d", "http://c/d");
        check("http://a/b", "urn:uuid:1", "urn:uuid:1");
        check("/b/c.json", "d.json", "/b/d.json");
    }
}
