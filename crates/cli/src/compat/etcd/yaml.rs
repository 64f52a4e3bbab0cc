//! Reads etcd's settings files.
//!
//! Like etcd, we follow YAML 1.1, where `yes` is true and `010` is 8. The last of two equal keys
//! wins, and the settings are those of the first document.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy};

/// One setting. `group` is empty outside of groups, and the items of a list are joined with commas.
#[derive(Debug, PartialEq)]
pub(super) struct YamlSetting {
    pub(super) group: String,
    pub(super) key: String,
    pub(super) value: String,
}

/// The settings that identify a member. They keep their exact text: `name: 007` must not become
/// member `7`, which would start with another, empty data directory.
#[derive(Default, serde::Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct MemberNames {
    name: Option<String>,
    data_dir: Option<String>,
    initial_cluster_token: Option<String>,
}

fn first_document<T: DeserializeOwned + Default>(text: &str) -> Result<T, String> {
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        legacy_octal_numbers: true,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        with_snippet: false,
    };
    let documents = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| error.to_string())?;
    Ok(documents.into_iter().next().unwrap_or_default())
}

/// Flattens a settings file into its settings, each with its group. An error names its line.
pub(super) fn read(text: &str) -> Result<Vec<YamlSetting>, String> {
    let mut document: Map<String, Value> = first_document(text)?;

    // Read the names again as strings, so that one that looks like a number keeps its spelling.
    let MemberNames { name, data_dir, initial_cluster_token } = first_document(text)?;
    for (key, exact) in
        [("name", name), ("data-dir", data_dir), ("initial-cluster-token", initial_cluster_token)]
    {
        if let Some(exact) = exact {
            document.insert(key.to_owned(), Value::String(exact));
        }
    }

    let setting = |group: &str, key, value| YamlSetting {
        group: group.to_owned(),
        key,
        value: flag_value(value),
    };
    let mut settings = Vec::new();
    for (name, value) in document {
        match value {
            // This may be a group whose settings are all commented out.
            Value::Null => {}
            Value::Object(group) => {
                settings.extend(group.into_iter().map(|(key, value)| setting(&name, key, value)))
            }
            value => settings.push(setting("", name, value)),
        }
    }
    Ok(settings)
}

/// Writes a value as it would appear on the command line.
fn flag_value(value: Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text,
        Value::Array(items) => items.into_iter().map(flag_value).collect::<Vec<_>>().join(","),
        // etcd accepts `8e9` as an integer, so it must not end in `.0`.
        Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or_default().to_string(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Vec<String> {
        let mut all: Vec<_> = read(text)
            .unwrap()
            .iter()
            .map(|s| format!("{}/{}={}", s.group, s.key, s.value))
            .collect();
        all.sort();
        all
    }

    #[test]
    fn configuration_file_syntax_is_parsed() {
        let text = "---\n# a comment\nname: 'it''s' # why\ndata-dir: \"/a b#c\"\n\
            url: http://a:1#x\nempty:\nlist: [a, \"b\"]\nlong: [\n  a, # why\n  b\n]\nbelow:\n- x\n\
            - z\ngroup:\n  cert-file: /p\n  auto-tls: true\nlast: ~\n";
        let expected = [
            "/below=x,z",
            "/data-dir=/a b#c",
            "/list=a,b",
            "/long=a,b",
            "/name=it's",
            "/url=http://a:1#x",
            "group/auto-tls=true",
            "group/cert-file=/p",
        ];
        assert_eq!(settings(text), expected);
    }

    #[test]
    fn files_are_read_as_in_etcd() {
        assert_eq!(
            settings("a: yes\nb: 'yes'\nc: 010\nd: 8e9\ne: 1\ne: 2"),
            ["/a=true", "/b=yes", "/c=8", "/d=8000000000", "/e=2"]
        );
        assert_eq!(
            settings("a: &tls {b: c}\nd: *tls\ne: >-\n  f\n  g\n---\nh: i"),
            ["/e=f g", "a/b=c", "d/b=c"]
        );
        assert_eq!(settings(r#"{"a": 9223372036854775807}"#), ["/a=9223372036854775807"]);
        assert!(settings("").is_empty() && settings("# a comment\n").is_empty());
    }

    #[test]
    fn names_that_resemble_other_values_keep_their_text() {
        for name in ["007", "1.10", "no", "12e3", "0x1f", "1_0", "12e45678"] {
            let text =
                format!("name: other\nname: {name}\ninitial-cluster-token: {name}\ndata-dir:");
            assert_eq!(
                settings(&text),
                [format!("/initial-cluster-token={name}"), format!("/name={name}")]
            );
        }
    }

    #[test]
    fn a_syntax_error_names_its_line() {
        for (text, line) in [
            ("a: b\nc\nd: e", "line 2"),
            ("a: b\nc: d: e", "line 2"),
            ("a: b\nc: *d", "line 2"),
            ("- a", "line 1"),
        ] {
            let reason = read(text).unwrap_err();
            assert!(reason.contains(line), "{reason}");
        }
    }
}
