//! Reads a configuration file in HCL as JSON. The values of a repeated key become one list.
//!
//! Consul uses HCL 1, and the library reads HCL 2. That version is stricter about blocks: they
//! cannot have commas or quoted keys, nor be inside an object. So the file is first rewritten as
//! one object, in which a number makes each key unique. Line numbers stay the same.

use hcl_edit::expr::{Expression, ObjectKey};
use regex_lite::Regex;
use serde_json::{Map, Value, json};

/// The library and `to_json` are recursive.
const DEPTH_MAX: usize = 16;

/// The error has a line number, but no text of the file, which may be a secret.
pub(super) fn read(text: &str) -> Result<Value, String> {
    let parsed = hcl_edit::parser::parse_expr(&as_object(text)?);
    to_json(
        &parsed
            .map_err(|error| format!("line {}: {}", error.location().line(), error.message()))?,
    )
}

fn as_object(mut rest: &str) -> Result<String, String> {
    let token = r#"^(?s:(\s+|#[^\n]*|//[^\n]*|/\*.*?\*/)|<<(-?)(\w+)\r?\n|("(?:[^"\\]|\\.)*"|[\w.-]+)(\s*=\s*|\s*\{)?|.)"#;
    let token = Regex::new(token).expect("the pattern is valid");
    // HCL 1 has no interpolation.
    let literal = |text: &str| text.replace("${", "$${").replace("%{", "%%{");
    let (mut out, mut line_breaks, mut follows_value, mut depth) =
        ("{".to_owned(), 0, false, 0_usize);
    while let Some(found) = token.captures(rest) {
        let mut whole = &rest[..found[0].len()];
        let mut breaks = |separator: &str| {
            format!("{separator}{}", "\n".repeat(std::mem::take(&mut line_breaks)))
        };
        if let Some(end) = found.get(3) {
            let body: Vec<_> = rest[whole.len()..]
                .split_inclusive('\n')
                .take_while(|it| it.trim() != end.as_str())
                .collect();
            let after =
                rest[whole.len() + body.concat().len()..].trim_start().strip_prefix(end.as_str());
            whole = &rest[..rest.len()
                - after.ok_or_else(|| format!("<<{} has no end", end.as_str()))?.len()];
            let body: String =
                body.iter()
                    .map(|line| {
                        if found[2].is_empty() {
                            *line
                        } else {
                            line.trim_start_matches([' ', '\t'])
                        }
                    })
                    .collect();
            out += &literal(&json!(body).to_string());
        } else if let Some(after) = found.get(5) {
            let opens = if after.as_str().ends_with('{') { "{" } else { "" };
            let key = literal(found[4].trim_matches('"'));
            out += &format!(
                "{}\"{} {key}\" = {opens}",
                breaks(if follows_value { "," } else { "" }),
                out.len()
            );
        } else if found.get(1).is_none() {
            let stays_on_line = out.ends_with("= ") || whole == ",";
            out += &format!(
                "{}{}",
                if stays_on_line { String::new() } else { breaks("") },
                literal(whole)
            );
        }
        if found.get(1).is_none() {
            follows_value = !out.ends_with([' ', '{', '[', ',']);
            depth = (depth + usize::from(out.ends_with(['{', '[', '('])))
                .saturating_sub(out.ends_with(['}', ']', ')']).into());
        }
        if depth > DEPTH_MAX {
            return Err("it is nested too deeply".to_owned());
        }
        line_breaks += whole.matches('\n').count();
        rest = &rest[whole.len()..];
    }
    Ok(out + "}")
}

fn to_json(expression: &Expression) -> Result<Value, String> {
    match expression {
        Expression::String(text) => Ok(json!(text.as_str())),
        Expression::Array(items) => items.iter().map(to_json).collect(),
        Expression::Object(fields) => {
            let mut object = Map::new();
            for (key, value) in fields.iter() {
                let key = if let ObjectKey::Expression(key) = key { key.as_str() } else { None };
                let (_, key) =
                    key.and_then(|key| key.split_once(' ')).ok_or("write KEY = VALUE")?;
                let value = to_json(value.expr()).map_err(|reason| format!("{key}: {reason}"))?;
                let earlier =
                    object.remove(key).filter(|it: &Value| it.is_object() || it.is_array());
                let value = match earlier {
                    Some(earlier) => [earlier, value].into_iter().flat_map(into_list).collect(),
                    None => value,
                };
                object.insert(key.to_owned(), value);
            }
            Ok(object.into())
        }
        other => other
            .to_string()
            .parse()
            .map_err(|_| "expected a number, true, false or a text in quotes".to_owned()),
    }
}

/// The items of a list. Consul accepts a single value wherever it expects a list.
pub(super) fn into_list(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        one => vec![one],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_hcl_1_allows_is_read() {
        let text = r#"# a = 1
            acl = { tokens { agent = "${x}//" }, "quoted-key" = -1, } /* b = 2 */
            service { name = "a" port = 1 }
            service
            {
              tags = [ "x", // c
                "{{ GetInterfaceIP \"eth0\" }}",
              ]
              checks = [{ on = true }]
              body = <<EOT
a = "b"
EOT
            }"#;
        let second = json!({"tags": ["x", "{{ GetInterfaceIP \"eth0\" }}"], "checks": [{"on": true}], "body": "a = \"b\"\n"});
        let acl = json!({"tokens": {"agent": "${x}//"}, "quoted-key": -1});
        assert_eq!(
            read(text),
            Ok(json!({"acl": acl, "service": [{"name": "a", "port": 1}, second]}))
        );
        assert_eq!(read("# nothing"), Ok(json!({})));
        for (text, reason) in [
            ("a = 1\n\nb = ]", "line 3"),
            ("a = word", "a: expected"),
            (&"a {".repeat(99), "nested"),
        ] {
            assert!(read(text).unwrap_err().contains(reason), "{:?}", read(text));
        }
    }
}
