//! Keeps secrets out of stored reasons.
//!
//! A reason is usually the message of an error, and HTTP clients and database drivers put the whole
//! URL into theirs. Everyone who may read a job or a record sees its reason. So the credentials and
//! the query of each URL are removed before the call enters the log, whichever client has sent it.

/// Removes the user, the password and the query from each URL in a reason.
pub(crate) fn remove_url_secrets(reason: &mut String) {
    // PHP escapes the slashes in JSON.
    if reason.contains(r":\/\/") {
        *reason = reason.replace(r"\/", "/");
    }
    if !reason.contains('?') && !reason.contains("://") {
        return;
    }

    let ends_url = |c: char| c.is_whitespace() || "\"<>`".contains(c);
    let mut clean = String::with_capacity(reason.len());
    let mut follows_query = false;
    for piece in reason.split_inclusive(ends_url) {
        let word = piece.trim_end_matches(|c: char| ends_url(c) || "'\\)]},.:;?".contains(c));
        let urls = word.split("://").enumerate();
        let urls = urls.map(|(at, rest)| if at == 0 { rest } else { without_credentials(rest) });
        let urls = Vec::from_iter(urls).join("://");

        let kept = without_query(&urls, follows_query);
        follows_query |= kept.len() < urls.len();
        clean.push_str(kept);
        clean.push_str(&piece[word.len()..]);
    }
    *reason = clean;
}

/// `rest` is what follows the scheme of a URL.
fn without_credentials(rest: &str) -> &str {
    let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
    if let Some(at) = authority.rfind('@') {
        return &rest[at + 1..];
    }

    // Anything but a port after a colon is a password: one with a `/`, or one that was cut off.
    let is_port = |text: &str| {
        let word = text.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
        word.parse::<u16>().is_ok()
    };
    match authority.split_once(':') {
        Some((host, after)) if !host.starts_with('[') && !is_port(after) => {
            rest.rsplit_once('@').map_or("", |(_, location)| location)
        }
        _ => rest,
    }
}

/// Some libraries print only the path of a URL, or only its host. JDBC begins its parameters with a
/// semicolon. A query that is not encoded may continue after a space or a quote.
fn without_query(word: &str, follows_query: bool) -> &str {
    let starts_query = |&(at, mark): &(usize, &str)| {
        let (location, has_value) = (&word[..at], word[at..].contains('='));
        match mark {
            "?" => has_value || location.contains('/'),
            ";" => has_value && location.contains("://"),
            _ => has_value && follows_query,
        }
    };
    let marks = ["?", ";", "&"].into_iter().filter_map(|mark| Some((word.find(mark)?, mark)));
    &word[..marks.filter(starts_query).map(|(at, _)| at).min().unwrap_or(word.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cleaned(reason: &str) -> String {
        let mut reason = reason.to_owned();
        remove_url_secrets(&mut reason);
        reason
    }

    #[test]
    fn urls_lose_their_credentials_and_queries() {
        for (reason, expected) in [
            ("504 for https://pay.example/v1?key=S", "504 for https://pay.example/v1"),
            ("with url: /charges?key=S&a=1 (Caused by X)", "with url: /charges (Caused by X)"),
            (r#"Post "https://u:S@h:8443/c?k=S": EOF"#, r#"Post "https://h:8443/c": EOF"#),
            ("url=URL('http://h/c?S'), again", "url=URL('http://h/c'), again"),
            (r#"{"url":"http://h?k=S","code":5}"#, r#"{"url":"http://h","code":5}"#),
            ("pay.example?key=S failed", "pay.example failed"),
            ("postgres://app:S@S@db/shop is down", "postgres://db/shop is down"),
            ("postgres://app:S/S?S@db/shop", "postgres://db/shop"),
            ("https://S@pay.example/", "https://pay.example/"),
            ("redis://:S@a:1,redis://:S@b:2", "redis://a:1,redis://b:2"),
            ("https://h/s?q=a b&key=S failed", "https://h/s b failed"),
            (r"https:\/\/u:S@h\/p", "https://h/p"),
            ("jdbc:sqlserver://h;user=a;password=S", "jdbc:sqlserver://h"),
            ("cut off at amqp://guest:SS", "cut off at amqp://"),
        ] {
            assert_eq!(cleaned(reason), expected);
            assert_eq!(cleaned(expected), expected);
        }
    }

    #[test]
    fn other_text_stays() {
        for reason in [
            "is the disk full? Or read/write?",
            "http://[::1]:8080/users/ann@example.org: größer",
            "http://a:80,http://b:81",
            "select * from t where a = ? and b=?",
        ] {
            assert_eq!(cleaned(reason), reason);
        }
    }
}
