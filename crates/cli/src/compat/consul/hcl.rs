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

/// Matches the next token of HCL 1.
const TOKEN: &str = concat!(
    r"^(?s:",
    r"(?P<blank>\s+|#[^\n]*|//[^\n]*|/\*.*?\*/)",
    r"|<<(?P<indented>-?)(?P<marker>\w+)\r?\n",
    r#"|(?P<word>"(?:[^"\\]|\\.)*"|[\w.-]+)(?P<after_key>\s*=\s*|\s*\{)?"#,
    r"|.)",
);

/// Rewrites a file of HCL 1 as one object of HCL 2, token by token. Each key becomes `"NUMBER
/// key"`, so that keys can repeat.
fn as_object(mut rest: &str) -> Result<String, String> {
    let pattern = Regex::new(TOKEN).expect("the pattern is valid");
    // HCL 1 has no interpolation.
    let literal = |text: &str| text.replace("${", "$${").replace("%{", "%%{");

    let mut out = "{".to_owned();
    // Line breaks are held back until HCL 2 allows them.
    let mut line_breaks = String::new();
    let mut follows_value = false;
    let mut depth = 0_usize;
    while let Some(token) = pattern.captures(rest) {
        let mut length = token[0].len();
        let is_blank = token.name("blank").is_some();

        if token.name("marker").is_some() {
            // A heredoc becomes an ordinary string.
            let (body, after) = read_heredoc(&token, &rest[length..])?;
            length = rest.len() - after.len();
            out += &literal(&json!(body).to_string());
        } else if let Some(after_key) = token.name("after_key") {
            // A key, followed by `=` or a block. Its offset in the output is its unique number.
            let comma = if follows_value { "," } else { "" };
            let key = literal(token["word"].trim_matches('"'));
            let brace = if after_key.as_str().ends_with('{') { "{" } else { "" };
            out += &format!("{comma}{line_breaks}\"{} {key}\" = {brace}", out.len());
            line_breaks.clear();
        } else if !is_blank {
            // Other tokens are copied. A line break may not follow `=` or precede a comma.
            let stays_on_line = out.ends_with("= ") || &token[0] == ",";
            if !stays_on_line {
                out += &line_breaks;
                line_breaks.clear();
            }
            out += &literal(&token[0]);
        }

        // Note whether the next key needs a comma, and how deeply the output is nested.
        if !is_blank {
            follows_value = !out.ends_with([' ', '{', '[', ',']);
            if out.ends_with(['{', '[', '(']) {
                depth += 1;
            } else if out.ends_with(['}', ']', ')']) {
                depth = depth.saturating_sub(1);
            }
        }
        if depth > DEPTH_MAX {
            return Err("it is nested too deeply".to_owned());
        }

        line_breaks.extend(rest[..length].matches('\n'));
        rest = &rest[length..];
    }
    Ok(out + "}")
}

/// Splits the `text` after a heredoc's `opening` into its body, and what follows its end marker.
fn read_heredoc<'a>(
    opening: &regex_lite::Captures<'_>,
    text: &'a str,
) -> Result<(String, &'a str), String> {
    let marker = &opening["marker"];
    let is_indented = !opening["indented"].is_empty();

    let mut body = String::new();
    let mut length = 0;
    for line in text.split_inclusive('\n').take_while(|line| line.trim() != marker) {
        body += if is_indented { line.trim_start_matches([' ', '\t']) } else { line };
        length += line.len();
    }

    let after = text[length..].trim_start().strip_prefix(marker);
    Ok((body, after.ok_or_else(|| format!("<<{marker} has no end"))?))
}

/// Converts an expression that `as_object` has prepared into JSON.
fn to_json(expression: &Expression) -> Result<Value, String> {
    match expression {
        Expression::String(text) => Ok(json!(text.as_str())),
        Expression::Array(items) => items.iter().map(to_json).collect(),
        Expression::Object(fields) => {
            let mut object = Map::new();
            for (key, value) in fields.iter() {
                // Remove the number that made the key unique.
                let key = if let ObjectKey::Expression(key) = key { key.as_str() } else { None };
                let (_, key) =
                    key.and_then(|key| key.split_once(' ')).ok_or("write KEY = VALUE")?;
                let value = to_json(value.expr()).map_err(|reason| format!("{key}: {reason}"))?;

                // Repeated blocks and lists are joined. For other values, the last one wins.
                let earlier = object
                    .remove(key)
                    .filter(|earlier: &Value| earlier.is_object() || earlier.is_array());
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
        let second = json!({
            "tags": ["x", "{{ GetInterfaceIP \"eth0\" }}"],
            "checks": [{"on": true}],
            "body": "a = \"b\"\n",
        });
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
