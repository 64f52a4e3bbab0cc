//! Reads the format of Java's `Properties`, in which `zoo.cfg` is written.

use std::collections::BTreeMap;

pub(super) type Properties = BTreeMap<String, String>;

/// Parses a properties file. Keys and values are trimmed, as in ZooKeeper. The last value of a key
/// wins.
pub(super) fn parse(text: &str) -> Result<Properties, String> {
    // For Java, a lone carriage return ends a line too.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut properties = Properties::new();
    let mut lines = text.lines().map(str::trim_start).zip(1..);
    while let Some((first, number)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }

        let mut line = first.to_owned();
        // An odd number of backslashes at the end continues the line.
        while (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            line.push_str(lines.next().map_or("", |(next, _)| next));
        }

        // The key ends at the first separator that is not escaped.
        let mut is_escaped = false;
        let end = line.find(|letter: char| {
            let ends_key = !is_escaped && (matches!(letter, '=' | ':') || letter.is_whitespace());
            is_escaped = !is_escaped && letter == '\\';
            ends_key
        });
        let (key, value) = line.split_at(end.unwrap_or(line.len()));
        let value = value.trim_start();
        let value = value.strip_prefix(['=', ':']).unwrap_or(value);

        let pair = unescape(key).zip(unescape(value));
        let (key, value) =
            pair.ok_or_else(|| format!("line {number}: `\\u` needs four hexadecimal digits"))?;
        properties.insert(key, value);
    }
    Ok(properties)
}

fn unescape(text: &str) -> Option<String> {
    // Java's `\u` escapes are UTF-16 units, and two of them may form one character.
    let mut units = Vec::new();
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        let letter = match letter {
            '\\' => match letters.next()? {
                't' => '\t',
                'n' => '\n',
                'r' => '\r',
                'f' => '\u{c}',
                'u' => {
                    let unit = (0..4)
                        .try_fold(0, |unit, _| Some(unit * 16 + letters.next()?.to_digit(16)?))?;
                    units.push(unit as u16);
                    continue;
                }
                other => other,
            },
            other => other,
        };
        units.extend_from_slice(letter.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_syntax_is_that_of_java() {
        let text = "# a=comment \\\n! b=too\n\n a = 1 \r\nb:2\nc 3\nd\n\
            e=x\\:y\\\\\nf=one, \\\n    two\ng\\=h=\\u00e9=#\nb=last\n";
        let found = parse(text).unwrap();
        let found: Vec<String> =
            found.iter().map(|(key, value)| format!("{key}>{value}")).collect();
        assert_eq!(found, ["a>1", "b>last", "c>3", "d>", "e>x:y\\", "f>one, two", "g=h>\u{e9}=#"]);
        assert_eq!(
            parse("a=1\nb=\\u12").unwrap_err(),
            "line 2: `\\u` needs four hexadecimal digits"
        );
    }
}
