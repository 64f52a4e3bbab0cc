//! Reads the passwords of ZooKeeper's SASL users from a JAAS file:
//!
//! ```text
//! Server {
//!   org.apache.zookeeper.server.auth.DigestLoginModule required
//!   user_kafka="secret";
//! };
//! ```

use std::collections::BTreeMap;

use regex_lite::Regex;

/// The passwords in one section, by user, if that section exists. No error contains a password.
pub(super) fn passwords(
    text: &str,
    section: &str,
) -> Result<Option<BTreeMap<String, String>>, String> {
    // Split the text into strings, words and punctuation. Comments match outside the group, and are
    // dropped.
    let token =
        Regex::new(r#"(?s)//[^\n]*|/\*.*?\*/|("(?:[^"\\\n]|\\.)*"|'[^'\n]*'|[^\s{};="'/]+|\S)"#);
    let token = token.expect("the pattern is valid");
    let tokens: Vec<&str> =
        token.captures_iter(text).filter_map(|found| Some(found.get(1)?.as_str())).collect();

    // Find the tokens between the section's braces.
    let start =
        tokens.windows(2).position(|pair| pair[0].trim_matches('"') == section && pair[1] == "{");
    let Some(rest) = start.map(|start| &tokens[start + 2..]) else { return Ok(None) };
    let malformed = || {
        format!(
            "the section `{section}` must have the form {{ MODULE required user_NAME=\"PASSWORD\"; \
             }};"
        )
    };
    let body = &rest[..rest.iter().position(|token| *token == "}").ok_or_else(malformed)?];

    // Each entry names a login module, followed by options such as `user_NAME="PASSWORD"`.
    let mut passwords = BTreeMap::new();
    for entry in body.split(|token| *token == ";").filter(|entry| !entry.is_empty()) {
        let [module, _requirement, options @ ..] = entry else { return Err(malformed()) };
        if module.contains("Krb5") {
            return Err("Kerberos is not supported: use DigestLoginModule, or client certificates"
                .to_owned());
        }
        for option in options.chunks(3) {
            let [name, "=", value] = option else { return Err(malformed()) };
            let Some(user) = name.trim_matches('"').strip_prefix("user_") else { continue };
            // Java would insert a system property. The literal text must not become the password.
            if value.contains("${") {
                return Err(format!(
                    "the password of `{user}` names a system property: write it out"
                ));
            }
            passwords.insert(user.to_owned(), unquote(value));
        }
    }
    Ok(Some(passwords))
}

fn unquote(value: &str) -> String {
    let inner = value
        .strip_prefix(['"', '\''])
        .and_then(|rest| rest.strip_suffix(['"', '\'']))
        .unwrap_or(value);
    let mut letters = inner.chars();
    std::iter::from_fn(|| {
        letters.next().and_then(|letter| if letter == '\\' { letters.next() } else { Some(letter) })
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_of_the_section_are_read() {
        let text = r#"QuorumServer { M required user_peer="p"; }; Other { Krb5LoginModule required; };
            Server { a.b.M required username="x" // user_old="o"
              user_a-b="};\"//" /* user_gone="g" */ user_c = word; }; Open { M required user_d="${d}"; };"#;
        let expected = [("a-b", "};\"//"), ("c", "word")]
            .map(|(user, password)| (user.into(), password.into()));
        assert_eq!(passwords(text, "Server"), Ok(Some(expected.into())));
        assert_eq!(passwords(text, "None"), Ok(None));
        for (section, reason) in [("Other", "Kerberos"), ("Open", "system property")] {
            assert!(passwords(text, section).unwrap_err().contains(reason));
        }
    }
}
