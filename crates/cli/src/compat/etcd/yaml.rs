//! Reads the part of YAML that etcd's settings files use: `key: value` lines, and one level of
//! groups and lists below a key.
//!
//! Other YAML, such as block scalars, anchors, tags and flow mappings, is refused with an error
//! that names the line.

/// One setting. `group` is empty outside of groups, and the items of a list are joined with commas.
#[derive(Debug, PartialEq)]
pub(super) struct YamlSetting {
    pub(super) group: String,
    pub(super) key: String,
    pub(super) value: String,
}

pub(super) fn read(text: &str) -> Result<Vec<YamlSetting>, String> {
    let mut lines: Vec<YamlSetting> = Vec::new();
    // The last top-level key, if it has no value, and the indentation below it.
    let (mut open, mut depth) = (None::<String>, None);
    for (at, text) in &logical_lines(text) {
        let wrong = |reason: &str| format!("line {at} {reason}");
        let line = text.trim_start_matches(' ');
        if line.is_empty() || text == "---" || text == "..." {
            continue;
        }
        if line.starts_with('\t') {
            return Err(wrong("begins with a tab, which YAML does not allow"));
        }
        let indent = text.len() - line.len();
        if let Some(item) = line.strip_prefix("- ") {
            let group = open.as_ref().ok_or_else(|| wrong("is a list item without a key above it"))?;
            let value = scalar(item).map_err(|reason| wrong(&reason))?;
            match lines.last_mut().filter(|last| last.group.is_empty() && last.key == *group) {
                Some(list) => list.value = format!("{},{value}", list.value),
                None => lines.push(YamlSetting { group: String::new(), key: group.clone(), value }),
            }
            continue;
        }
        let (key, value) = match line.split_once(": ") {
            Some((key, value)) => (key, value.trim()),
            None => (line.strip_suffix(':').ok_or_else(|| wrong("is not `key: value`"))?, ""),
        };
        let key = scalar(key.trim_end()).map_err(|reason| wrong(&reason))?;
        let value = scalar(value).map_err(|reason| wrong(&reason))?;
        if indent == 0 {
            (open, depth) = (line.ends_with(':').then(|| key.clone()), None);
            // A key without a value is not stored: its group or list follows, if there is one.
            if open.is_none() {
                lines.push(YamlSetting { group: String::new(), key, value });
            }
            continue;
        }
        let group = open.clone().filter(|_| depth.is_none_or(|depth| depth == indent));
        let group = group.ok_or_else(|| wrong("is indented too far"))?;
        depth = Some(indent);
        lines.push(YamlSetting { group, key, value });
    }
    Ok(lines)
}

/// Returns the lines with their numbers and without comments. A multi-line list in brackets is
/// joined into one line.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    let mut is_open = false;
    for (at, line) in text.lines().enumerate() {
        let text = without_comment(line).trim_end();
        let opens = text.split_once(": ").is_some_and(|(_, value)| value.trim_start().starts_with('['));
        match lines.last_mut().filter(|_| is_open) {
            Some((_, list)) => *list = format!("{list} {}", text.trim_start()),
            None => lines.push((at + 1, text.to_owned())),
        }
        is_open = (is_open || opens) && !text.ends_with(']');
    }
    lines
}

/// Cuts the line at a `#` at its start or after a space, unless that is in quotes.
fn without_comment(line: &str) -> &str {
    let (mut quote, mut before) = (None, ' ');
    for (at, c) in line.char_indices() {
        match quote {
            Some(open) if c == open && before != '\\' => quote = None,
            None if c == '#' && before == ' ' => return &line[..at],
            None if matches!(c, '"' | '\'') && matches!(before, ' ' | '[' | ',') => quote = Some(c),
            _ => {}
        }
        before = c;
    }
    line
}

fn scalar(text: &str) -> Result<String, String> {
    let inside = |open: char, close: char| text.strip_prefix(open).and_then(|rest: &str| rest.strip_suffix(close));
    if let Some(list) = inside('[', ']') {
        let items = list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(scalar);
        return Ok(items.collect::<Result<Vec<_>, _>>()?.join(","));
    }
    if let Some(plain) = inside('\'', '\'') {
        return Ok(plain.replace("''", "'"));
    }
    if let Some(escaped) = inside('"', '"') {
        // The usual escapes are the same as in JSON.
        return serde_json::from_str(&format!("\"{escaped}\"")).map_err(|_| format!("has an invalid escape in {text}"));
    }
    match text {
        "~" | "null" => Ok(String::new()),
        _ if text.starts_with(['{', '[', '|', '>', '&', '*', '!', '"', '\'', '%', '@', '`']) => {
            Err(format!("has `{text}`, which is not supported here: write a plain or quoted text"))
        }
        _ => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_file_syntax_is_parsed() {
        let text = "---\n# a comment\nname: 'it''s' # why\ndata-dir: \"/a b#c\"\nurl: http://a:1#x\nempty:\nlist: [a, \"b\"]\n\
                    long: [\n  a, # why\n  b\n]\nbelow:\n- x\n- y\ngroup:\n  cert-file: /p\n  auto-tls: true\nlast: ~\n";
        let read: Vec<String> =
            read(text).unwrap().into_iter().map(|l| format!("{}/{}={}", l.group, l.key, l.value)).collect();
        let expected = [
            "/name=it's",
            "/data-dir=/a b#c",
            "/url=http://a:1#x",
            "/list=a,b",
            "/long=a,b",
            "/below=x,y",
            "group/cert-file=/p",
            "group/auto-tls=true",
            "/last=",
        ];
        assert_eq!(read, expected);
    }

    #[test]
    fn a_syntax_error_names_its_line() {
        for (text, expected) in [
            ("a: b\nc", "line 2 is not `key: value`"),
            ("a: |\n  b", "line 1 has `|`"),
            ("a: b\nc: [d,\ne: f", "line 2 has `[d, e: f`"),
            ("a: {b: c}", "line 1 has `{b: c}`"),
            ("  a: b", "line 1 is indented too far"),
            ("a:\n  b:\n    c: d", "line 3 is indented too far"),
            ("- a", "line 1 is a list item without a key"),
            ("\ta: b", "line 1 begins with a tab"),
        ] {
            let reason = read(text).unwrap_err();
            assert!(reason.starts_with(expected), "{reason}");
        }
    }
}
