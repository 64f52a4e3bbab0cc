//! Users' text in logs, and in the commands that errors suggest.

use crate::transport::client::Client;

/// A command for a hint, with the client's namespace. `words` and `flags` are as a shell reads
/// them. The `names` stand between them, or come last if one would look like a flag.
pub(crate) fn command_line(client: &Client, words: &str, names: &[&str], flags: &str) -> String {
    let namespace = match client.namespace() {
        "" => String::new(),
        name => flag("--namespace", name),
    };

    let names = operands(names);
    let parts = if names.starts_with("-- ") {
        ["tenure", words, flags, &namespace, &names]
    } else {
        ["tenure", words, &names, flags, &namespace]
    };
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Quotes a string for a shell, in commands that people copy.
#[must_use]
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,=@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Quotes the operands of a command, which must follow all its flags. `--` comes first if one of
/// them would look like a flag.
#[must_use]
pub fn operands(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let names: Vec<_> = names.into_iter().collect();
    let end_of_flags = names.iter().any(|name| name.as_ref().starts_with('-')).then_some("--");
    let words = end_of_flags.into_iter().chain(names.iter().map(AsRef::as_ref));
    words.map(quoted).collect::<Vec<_>>().join(" ")
}

/// A flag with its quoted value. They are joined by `=` if the value would look like a flag.
#[must_use]
pub fn flag(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{name}{separator}{}", quoted(value))
}

/// Escapes the characters that a terminal would interpret, except for those in `allowed`. The text
/// may come from an untrusted source.
#[must_use]
pub fn escaped(text: &str, allowed: &[char]) -> String {
    let escape = |c: char| match c {
        _ if allowed.contains(&c) => c.into(),
        // Line breaks, and marks that change the direction of text and would reorder a table.
        '\u{2028}'
        | '\u{2029}'
        | '\u{61c}'
        | '\u{200e}'
        | '\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2066}'..='\u{2069}' => c.escape_default().to_string(),
        _ if c.is_control() => c.escape_default().to_string(),
        _ => c.into(),
    };
    text.chars().map(escape).collect()
}
