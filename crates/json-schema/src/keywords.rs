//! Finds the keywords that a schema's author takes for rules, although they check nothing.

use serde_json::{Map, Value};

const RULES: &str = "$ref $dynamicRef type const enum maximum minimum exclusiveMaximum \
    exclusiveMinimum multipleOf minLength maxLength minItems maxItems minProperties maxProperties \
    pattern uniqueItems required properties patternProperties additionalProperties propertyNames \
    dependentRequired dependentSchemas dependencies items prefixItems contains minContains \
    maxContains allOf anyOf oneOf not if then else unevaluatedItems unevaluatedProperties";
/// The standard's keywords that are not meant to check anything.
const ANNOTATIONS: &str = "$schema $id $anchor $dynamicAnchor $vocabulary $comment $defs \
    definitions title description default deprecated readOnly writeOnly examples format \
    contentEncoding contentMediaType contentSchema";
/// Each of these does nothing without the other keyword.
const DEPENDENT: [(&str, &str); 4] =
    [("then", "if"), ("else", "if"), ("minContains", "contains"), ("maxContains", "contains")];

/// Returns what to do about a keyword of `schema` that has no effect.
pub(crate) fn why_ignored(keyword: &str, schema: &Map<String, Value>) -> Option<String> {
    let needed =
        DEPENDENT.iter().find(|(name, other)| *name == keyword && !schema.contains_key(*other));
    if let Some((_, other)) = needed {
        return Some(format!("this keyword checks nothing without `{other}`"));
    }

    let known = || RULES.split(' ').chain(ANNOTATIONS.split(' '));
    if keyword.starts_with("x-") || known().any(|name| name == keyword) {
        return None;
    }

    let advice = match suggestion(keyword, known()) {
        Some(name) => format!("Did you mean `{name}`?"),
        None => "Remove it, or move it into `properties` if it is a field.".to_owned(),
    };
    Some(format!(
        "unknown keyword, which would check nothing. {advice} Your own keywords must begin with `x-`"
    ))
}

fn suggestion<'a>(keyword: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    const LETTERS_MAX: usize = 40;

    let plain = |name: &str| {
        let letters = name.chars().filter(char::is_ascii_alphabetic).take(LETTERS_MAX);
        letters.collect::<String>().to_ascii_lowercase()
    };
    let typed = plain(keyword);

    // Of equally close keywords, the first is the most common.
    let distance = |name: &str| match plain(name) {
        name if name == typed => 0,
        name if typed.len() >= 3 && name.starts_with(&typed) => 1,
        name => strsim::osa_distance(&name, &typed),
    };
    let closest = known.min_by_key(|name| distance(name))?;
    (distance(closest) <= (typed.len() / 3).min(2)).then_some(closest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Schema;

    #[test]
    fn a_slip_is_found_at_any_depth_with_the_keyword_that_was_meant() {
        for (slip, advice) in [
            ("max", "`maximum`"),
            ("maximun", "`maximum`"),
            ("require", "`required`"),
            ("additional_properties", "`additionalProperties`"),
            ("maxlen", "`maxLength`"),
            ("ref", "`$ref`"),
            ("percent", "into `properties`"),
            ("then", "without `if`"),
        ] {
            let schema = json!({ "properties": { "a": { "items": { slip: {} } } } });

            let ignored = Schema::read(&schema).unwrap().ignored_keyword.unwrap();

            assert_eq!(ignored.at, format!("/properties/a/items/{slip}"));
            assert!(ignored.problem.contains(advice), "{slip}: {}", ignored.problem);
        }
    }

    #[test]
    fn annotations_and_the_names_of_fields_are_no_slips() {
        let schema = json!({
            "title": "", "x-owner": { "max": 1 }, "default": { "max": 1 }, "format": "email",
            "properties": { "max": { "const": { "require": 1 } } },
        });

        assert_eq!(Schema::read(&schema).unwrap().ignored_keyword, None);
    }
}
