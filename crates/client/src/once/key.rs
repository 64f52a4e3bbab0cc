//! Keys of work that runs once, and the mistakes that programs make when they build them.
//!
//! A key that contains a missing value is the same for all work, so only the first job runs. A key
//! that contains a memory address or an unordered set differs in each process, so the work runs
//! again. Neither mistake causes an error by itself, so such keys are refused before they are sent.
//! All clients share this rule, and test it with `once_keys` in
//! `tests/clients/conformance/idempotency.json`.

use crate::transport::error::Error;

/// Checks that a key was not made by mistake: from a missing value, a printed object or set, or a
/// template that was not filled in.
///
/// [`Idempotent::begin`](crate::Idempotent::begin) does not call this, because it also serves ids
/// that other systems have chosen.
///
/// # Errors
/// [`Error::Invalid`], which explains what is likely wrong.
pub fn check_once_key(key: &str) -> Result<(), Error> {
    mistake_in(key).map_or(Ok(()), |reason| Err(Error::Invalid(reason)))
}

fn mistake_in(key: &str) -> Option<String> {
    empty_value_in(key).or_else(|| misprinted_value_in(key))
}

/// Describes a gap that an empty variable has left in the key, as in `order=` or `order-`.
fn empty_value_in(key: &str) -> Option<String> {
    if key.trim().is_empty() {
        return Some("the key is empty: is a variable not set?".to_owned());
    }

    let mut fields = key.split(',').filter_map(|field| field.split_once('='));
    // Check the field name too, because a Base64 key can also end with `=`.
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_lowercase() || "_-. ".contains(c));
    if let Some((name, _)) = fields.find(|(name, value)| value.trim().is_empty() && is_name(name)) {
        return Some(format!(
            "the field `{}` of the key has no value: is a variable not set?",
            name.trim()
        ));
    }

    // Random ids can also end with `-`, but they have capitals or digits.
    let is_plain =
        |start: &str| start.chars().all(|c| c.is_ascii_lowercase() || "-_:/.".contains(c));
    if key.strip_suffix(['-', ':']).is_some_and(is_plain) {
        return Some(format!(
            "the key `{key}` ends where a value should follow: is a variable not set?"
        ));
    }
    None
}

/// Describes something that was printed in place of a value, as in `order-null` or `${ID}`.
fn misprinted_value_in(key: &str) -> Option<String> {
    let refuse =
        |mistake: &str, advice: &str| Some(format!("the key `{key}` contains {mistake}: {advice}"));
    let contains = |parts: &[&'static str]| parts.iter().copied().find(|part| key.contains(part));
    let masked = mask_null_in_addresses(key);
    let words: Vec<&str> = words_of(&masked).collect();

    // Allow "not null": a migration may be called `email-not-null`.
    let is_missing = |(before, word): &(&&str, &&str)| {
        matches!(**word, "undefined" | "None" | "NaN") || **word == "null" && **before != "not"
    };
    let previous_words = [""].iter().chain(&words);
    let missing = previous_words.zip(&words).find(is_missing).map(|(_, word)| *word);
    // `<nil>` and `%!` are what Go prints for a missing value.
    if let Some(missing) = missing.or_else(|| contains(&["<nil>", "%!"])) {
        return refuse(
            &format!("`{missing}`"),
            "a value is probably missing, so other work would get the same key",
        );
    }

    let is_address = |word: &&str| {
        let digits = word.strip_prefix("0x").unwrap_or_default();
        (10..=12).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_hexdigit())
    };
    if contains(&["[object ", " at 0x"]).is_some() || words.iter().any(is_address) {
        return refuse("a printed object or its address", "use the object's id instead");
    }

    let is_variable = key
        .strip_prefix('$')
        .is_some_and(|name| name.starts_with(|c: char| c.is_ascii_alphabetic()));
    if is_variable || contains(&["${", "$(", "{{"]).is_some() {
        return refuse("a variable that was not expanded", "check the quotes or the template");
    }

    // A set is printed as `{a, b}`. With a colon, it is a map.
    let mut braces = key.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    if braces.any(|inside| inside.contains(", ") && !inside.contains(':')) {
        return refuse(
            "a printed set, whose order can change between runs",
            "sort the items and join them",
        );
    }
    None
}

fn words_of(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
}

/// Writes `null` in capitals wherever it is part of a mail address, because Null is a surname.
/// `null@example.org` stays as it is: that is a missing user name.
fn mask_null_in_addresses(key: &str) -> String {
    let mut masked = key.to_owned();
    for (at, _) in key.match_indices('@') {
        let start = key[..at]
            .trim_end_matches(|c: char| c.is_ascii_alphanumeric() || "._+".contains(c))
            .len();
        let has_name = words_of(&key[start..at]).any(|word| word != "null");
        if let Some(length) = domain_length(&key[at + 1..]).filter(|_| has_name) {
            let address = start..at + 1 + length;
            masked.replace_range(address.clone(), &key[address].replace("null", "NULL"));
        }
    }
    masked
}

/// The length of the domain with which `text` begins. Its last label has only letters.
fn domain_length(text: &str) -> Option<usize> {
    let labels = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c)).next()?;
    labels.rmatch_indices('.').find_map(|(dot, _)| {
        let letters = labels[dot + 1..].bytes().take_while(u8::is_ascii_alphabetic).count();
        (dot > 0 && letters > 0).then_some(dot + 1 + letters)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_follow_the_rule_of_all_languages() {
        let shared = include_str!("../../../../tests/clients/conformance/idempotency.json");
        let shared: serde_json::Value = serde_json::from_str(shared).unwrap();
        for example in shared["once_keys"].as_array().unwrap() {
            assert_eq!(
                check_once_key(example["key"].as_str().unwrap()).is_ok(),
                example["valid"],
                "{example}"
            );
        }
    }

    #[test]
    fn a_refusal_names_the_likely_mistake() {
        for (key, mistake) in [
            (" ", "is empty"),
            ("type=mail,user=", "`user` of the key has no value"),
            ("mail-undefined", "`undefined`"),
            ("null", "`null`"),
            ("user=%!s(<nil>)", "`<nil>`"),
            ("mail-[object Object]", "printed object"),
            ("mail-0xc000012345", "its address"),
            ("$ORDER", "not expanded"),
            ("mail-{1, 2}", "printed set"),
        ] {
            let reason = check_once_key(key).unwrap_err().to_string();
            assert!(reason.contains(mistake), "{key}: {reason}");
        }
        for key in [
            "42",
            "email-not-null",
            "annulled",
            "YWJjZA==",
            "{a: 1, b: 2}",
            "price=$5",
            "0xdeadbeef",
        ] {
            assert!(check_once_key(key).is_ok(), "{key}");
        }
    }
}
