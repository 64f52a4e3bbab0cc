//! Test script commands for configuration keys.

use super::ScriptLine;
use tenure_machine::*;

/// `config-publish K text expect=1 by=schema author=a share=500 label=zone:eu`, `config-rollback K
/// 1`, `config-schema K text by=1 expect=0` (`-` removes it), `config-stage K 2
/// share=..`, `config-promote K 2`, `config-abort K 2`, `config-delete K`, `config-purge K 3`. `by`
/// is what the server adds: the schema that a content was checked with, or the version that was
/// checked with a new schema.
pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    let key = || line.plain(0).unwrap().to_owned();
    let option = |name: &str| line.option(name).map(|n| n.parse().unwrap());
    let number = |n: usize| line.plain(n).unwrap().parse().unwrap();
    let notes =
        || ["author", "comment"].map(|name| line.option(name).unwrap_or_default().to_owned());
    let rollout = || {
        let label = line.option("label").map(|label| label.split_once(':').unwrap());
        let labels = label.map(|(name, value)| (name.into(), value.into())).into_iter().collect();
        v1::ConfigRollout { share: line.number("share") as u32, labels }
    };
    let call = match line.verb {
        "config-publish" => {
            let text = line.plain(1).unwrap();
            let content = text
                .strip_prefix("zeros*")
                .map_or(text.to_owned(), |n| "0".repeat(n.parse().unwrap()));
            let ([author, comment], expect_version) = (notes(), option("expect"));
            let (media_type, rollout) =
                ("text/plain".to_owned(), line.option("share").map(|_| rollout()));
            Call::ConfigPublish(v1::ConfigPublishRequest {
                key: key(),
                content,
                media_type,
                author,
                comment,
                expect_version,
                rollout,
                ..Default::default()
            })
        }
        "config-rollback" => {
            let ([author, comment], expect_version) = (notes(), option("expect"));
            let (key, version) = (key(), number(1));
            let copy = v1::ConfigRollbackRequest {
                key,
                version,
                author,
                comment,
                expect_version,
                ..Default::default()
            };
            Call::ConfigRollback(copy)
        }
        "config-schema" => {
            let schema = line.plain(1).filter(|text| *text != "-").unwrap_or_default().to_owned();
            let expect_schema = option("expect");
            let set = v1::ConfigSetSchemaRequest {
                key: key(),
                schema,
                expect_schema,
                ..Default::default()
            };
            Call::ConfigSetSchema(set)
        }
        "config-stage" => {
            let (key, version, rollout) = (key(), number(1), Some(rollout()));
            Call::ConfigStage(v1::ConfigStageRequest {
                key,
                version,
                rollout,
                ..Default::default()
            })
        }
        "config-promote" => Call::ConfigPromote(v1::ConfigPromoteRequest {
            key: key(),
            version: number(1),
            ..Default::default()
        }),
        "config-abort" => Call::ConfigAbort(v1::ConfigAbortRequest {
            key: key(),
            version: number(1),
            ..Default::default()
        }),
        "config-delete" => {
            let ([author, comment], expect_version) = (notes(), option("expect"));
            let delete = v1::ConfigDeleteRequest {
                key: key(),
                author,
                comment,
                expect_version,
                ..Default::default()
            };
            Call::ConfigDelete(delete)
        }
        "config-purge" => {
            let purge = v1::ConfigDeleteRequest {
                key: key(),
                purge_version: Some(number(1)),
                ..Default::default()
            };
            Call::ConfigDelete(purge)
        }
        _ => return None,
    };
    Some(Op::Call(Box::new(LoggedCall {
        call,
        server_input: ServerInput::check(line.number("by")),
    })))
}

/// `show config K` prints the key with its versions. `show given K` prints how many of 1,000
/// instances get the version being rolled out, in total and with the label `zone:eu`.
pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    let [key] = rest else { return None };
    let config = machine.object::<Config>(namespace, key.as_bytes());
    match (topic, config) {
        ("config" | "given", None) => Some(format!("no config {key}")),
        ("config", Some(config)) => Some(show_config(machine, namespace, key, config)),
        ("given", Some(config)) => {
            let candidate =
                config.candidate.as_ref().map_or(0, |candidate| candidate.version.number);
            let count = |labels: &[String]| {
                let given = |n: &u32| {
                    config
                        .for_instance(key, &format!("i{n}"), labels)
                        .is_some_and(|v| v.number == candidate)
                };
                (0..1_000).filter(given).count()
            };
            let eu = ["zone=eu".to_owned()];
            let anonymous = config.for_instance(key, "", &[]).map_or(0, |v| v.number);
            Some(format!(
                "{} of 1000, {} of 1000 in eu; without an id it is {anonymous}",
                count(&[]),
                count(&eu)
            ))
        }
        _ => None,
    }
}

fn show_config(machine: &Machine, namespace: NamespaceId, key: &str, config: &Config) -> String {
    let current = config.current.as_ref().map_or(0, |version| version.number);
    let schema = config.schema.as_ref().map_or(0, |schema| schema.number);
    let candidate = config
        .candidate
        .as_ref()
        .map_or(String::new(), |c| format!(", candidate {}", c.version.number));
    let version = |v: &ConfigVersion| {
        let text = String::from_utf8_lossy(&v.content);
        let text =
            if text.len() > 20 { format!("{} bytes", text.len()) } else { text.into_owned() };
        let copy = if v.copy_of > 0 { format!(" copy of {}", v.copy_of) } else { String::new() };
        let deleted = if v.deleted { " deleted" } else { "" };
        format!(
            "\n  {} at {} `{text}` by `{}` schema={}{copy}{deleted}",
            v.number, v.revision, v.author, v.schema
        )
    };
    let kept = config
        .kept
        .iter()
        .map(|(number, _)| machine.config_version(namespace, key, *number).unwrap());
    let versions: Vec<_> = kept.map(version).collect();
    format!(
        "config {key}: current {current}{candidate}, schema {schema}, changed at {}{}",
        config.revision,
        versions.concat()
    )
}
