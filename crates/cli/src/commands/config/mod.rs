//! `tenure config`: publishes, reads, watches and rolls back configuration.
//!
//! The content comes from an argument, a file (`--file`) or standard input (`-`). It is printed
//! byte for byte as published.
//!
//! [`run`](mod@run) has `tenure config run`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use prost::Message as _;
use tenure_client::{Client, Code, ConfigEvent, Error, WatchConfig};
use tenure_wire::tenure::v1;
use v1::config_watch_reply::Type;

use self::content::Content;
use crate::arguments::zero::ZeroIsAValue;
use crate::common::{
    BuilderExt as _, operands, parse_pair, print_deleted, print_raw, print_value, text_or_bytes,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, found, optional};
use crate::output::{
    ListArgs, format_timestamp, list, show, show_change, single_line, take_latest_response,
    value_of,
};

mod content;
mod run;

pub(crate) const EXAMPLES: &str = "Examples:
  tenure config put app/limits --file limits.json     publishes a version
  tenure config get app/limits
  tenure config watch app/limits                      prints every change
  tenure config rollback app/limits 3
  tenure config delete app/limits";

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Publish a version
    #[command(aliases = ["set", "publish"])]
    Put {
        key: String,
        #[command(flatten)]
        content: Content,
        #[command(flatten)]
        expect: VersionCondition,
        /// Publish the content even if it is empty or blank
        #[arg(long)]
        allow_empty: bool,
        /// The type of the content, such as application/json
        #[arg(long, value_name = "TYPE", default_value = "", hide_default_value = true)]
        media_type: String,
        #[command(flatten)]
        note: ChangeNote,
        /// Publish it as a candidate for this percentage of the instances first (preview)
        #[arg(long, value_name = "PERCENT", value_parser = parse_percentage, add = ZeroIsAValue)]
        candidate: Option<u32>,
        /// Only for instances with this label; repeatable
        #[arg(
            long = "label",
            value_name = "NAME=VALUE",
            value_parser = parse_pair,
            requires = "candidate"
        )]
        labels: Vec<(String, String)>,
    },
    /// Print the content of a key
    #[command(disable_version_flag = true)]
    Get {
        key: String,
        /// Print this version [default: the current one]
        #[arg(long, value_name = "N")]
        version: Option<u64>,
        /// Print its schema instead
        #[arg(long, conflicts_with = "version")]
        schema: bool,
        #[command(flatten)]
        instance: Instance,
    },
    /// List the stored versions of a key, newest first
    History { key: String },
    /// Publish a copy of an older version
    #[command(disable_version_flag = true)]
    Rollback {
        key: String,
        /// The version to copy [default: the one before the current version]
        version: Option<u64>,
        #[command(flatten)]
        expect: VersionCondition,
        #[command(flatten)]
        note: ChangeNote,
    },
    /// Change which instances get the candidate (preview)
    Stage {
        #[command(flatten)]
        candidate: Candidate,
        /// Percentage of the instances
        #[arg(value_parser = parse_percentage, add = ZeroIsAValue)]
        percent: u32,
        /// Only instances with this label; repeatable
        #[arg(long = "label", value_name = "NAME=VALUE", value_parser = parse_pair)]
        labels: Vec<(String, String)>,
    },
    /// Give the candidate to all instances (preview)
    Promote(Candidate),
    /// Drop the candidate (preview)
    Abort(Candidate),
    /// Set the JSON Schema that new versions must match; '' removes it (preview)
    SetSchema {
        key: String,
        #[command(flatten)]
        content: Content,
    },
    /// Print a key now and after every change
    Watch {
        key: String,
        /// Watch all keys that begin with KEY
        #[arg(long)]
        prefix: bool,
        #[command(flatten)]
        instance: Instance,
        /// Stop after this many changes
        #[arg(long, alias = "count", value_name = "N")]
        limit: Option<u64>,
    },
    /// Run a command with its settings in a file that is updated
    Run(run::RunArgs),
    /// List keys with their current versions
    List {
        #[command(flatten)]
        of: ListArgs,
        /// Include keys that are deleted or only have a candidate
        #[arg(long, short)]
        all: bool,
    },
    /// Delete a key; its history stays
    Delete {
        key: String,
        /// Only if this is the current version (exit code 10)
        #[arg(long, value_name = "N")]
        if_version: Option<u64>,
        #[command(flatten)]
        note: ChangeNote,
        /// Also delete its history and its schema, permanently
        #[arg(long, conflicts_with_all = ["if_version", "reason"])]
        purge: bool,
    },
}

/// Selects a key's candidate: the version that is being rolled out to some instances.
#[derive(Debug, Args)]
pub(crate) struct Candidate {
    key: String,
    /// Only if this version is the candidate (exit code 10)
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
}

impl Candidate {
    async fn version(&self, client: &Client) -> Result<u64, Failure> {
        let version = match self.if_version {
            Some(version) => version,
            None => history(client, &self.key).await?.candidate_version,
        };
        found(Some(version).filter(|version| *version > 0), "a candidate of", &self.key)
    }
}

async fn history(client: &Client, key: &str) -> Result<v1::ConfigHistoryReply, Error> {
    client.read(v1::ConfigHistoryRequest { key: key.to_owned(), ..Default::default() }).await
}

/// The version preconditions for a configuration change.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct VersionCondition {
    /// Only if the key has no current version (exit code 10)
    #[arg(long)]
    if_absent: bool,
    /// Only if this is the current version (exit code 10)
    #[arg(long, alias = "expect", value_name = "N", add = ZeroIsAValue)]
    if_version: Option<u64>,
}

impl VersionCondition {
    fn version(&self) -> Option<u64> {
        if self.if_absent { Some(0) } else { self.if_version }
    }
}

/// The author of a change and the reason for it, as shown in the history.
#[derive(Debug, Args)]
pub(crate) struct ChangeNote {
    /// Who makes the change
    #[arg(
        long,
        alias = "author",
        env = "USER",
        default_value = "",
        hide_default_value = true,
        hide_env = true
    )]
    #[arg(value_name = "NAME", add = ZeroIsAValue)]
    by: String,
    /// Why the change is made
    #[arg(
        long,
        short = 'm',
        alias = "message",
        default_value = "",
        hide_default_value = true,
        value_name = "TEXT",
        add = ZeroIsAValue
    )]
    reason: String,
}

/// Identifies the reading instance, which determines whether it gets the candidate version.
#[derive(Debug, Args)]
pub(crate) struct Instance {
    /// Use the version for this instance, which may be a candidate; `run` defaults to the host name
    #[arg(long, value_name = "ID")]
    instance: Option<String>,
    /// A label of this instance; repeatable
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = parse_pair)]
    labels: Vec<(String, String)>,
}

impl Instance {
    /// Reads `version`, or by default the version that this instance gets. Returns `None` if it
    /// does not exist.
    async fn read(
        &self,
        client: &Client,
        key: &str,
        version: Option<u64>,
    ) -> Result<Option<v1::ConfigVersion>, Error> {
        let labels = self.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let request = v1::ConfigGetRequest {
            key: key.to_owned(),
            version,
            instance: self.instance.clone().unwrap_or_default(),
            labels,
            ..Default::default()
        };
        match client.read(request).await {
            Err(error) if error.is_absent() => Ok(None),
            reply => Ok(reply?.version),
        }
    }

    fn watch(&self, client: &Client, key: &str) -> WatchConfig {
        client
            .watch_config(key)
            .with(self.instance.as_ref(), WatchConfig::instance)
            .with(&self.labels, |watch, (name, value)| watch.label(name, value))
    }
}

/// Runs a subcommand of `tenure config`.
pub(crate) async fn run(common: &CommonArgs, command: ConfigCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        ConfigCommand::Put {
            key,
            content,
            expect,
            allow_empty,
            media_type,
            note,
            candidate,
            labels,
        } => {
            let content = content.read_setting(&media_type)?;
            if content.trim_ascii().is_empty() && !allow_empty {
                let failure = Failure::usage(format!("the content for `{key}` is empty"));
                return Err(failure.hint("--allow-empty publishes it to every reader"));
            }

            let request = v1::ConfigPublishRequest {
                key: key.clone(),
                content_bytes: content.into(),
                media_type,
                author: note.by,
                comment: note.reason,
                expect_version: expect.version(),
                rollout: candidate
                    .map(|share| v1::ConfigRollout { share, labels: labels.into_iter().collect() }),
                ..Default::default()
            };
            show_change_result("published", &key, client.change(request).await)
        }
        ConfigCommand::Get { key, schema: true, .. } => {
            let request =
                v1::ConfigGetRequest { key: key.clone(), schema: true, ..Default::default() };
            let reply = client.read(request).await?;
            let schema = Some(reply.schema_text).filter(|text| !text.is_empty());
            let text = found(schema, "a schema of", &key)?;
            show::<v1::ConfigGetReply>(key, || print_value(text.as_bytes()))
        }
        ConfigCommand::Get { key, version, instance, .. } => {
            let reply = instance.read(&client, &key, version).await;
            let config = reply.map_err(|error| config_failure(&key, error))?;
            let config = config.ok_or_else(|| not_found(&key, version))?;
            show::<v1::ConfigGetReply>(key, || {
                print_value(text_or_bytes(&config.content, &config.content_bytes))
            })
        }
        ConfigCommand::History { key } => {
            let history =
                history(&client, &key).await.map_err(|error| config_failure(&key, error))?;
            let headings = "VERSION, STATE, PUBLISHED, DIGEST, AUTHOR, COMMENT";
            list::<v1::ConfigHistoryReply, _>(&history.versions, headings, |version| {
                history_row(version, history.current_version)
            })
        }
        ConfigCommand::Rollback { key, version, expect, note } => {
            let (version, expect_version) = match version {
                Some(version) => (version, expect.version()),
                None => {
                    let current = version_to_withdraw(&client, &key, expect.version()).await?;
                    (current.previous, Some(current.version))
                }
            };

            let request = v1::ConfigRollbackRequest {
                key: key.clone(),
                version,
                author: note.by,
                comment: note.reason,
                expect_version,
                ..Default::default()
            };
            show_change_result("rolled back", &key, client.change(request).await)
        }

        // A candidate is a version that only some instances get, until it is promoted or aborted.
        ConfigCommand::Stage { candidate, percent, labels } => {
            let key = candidate.key.clone();
            let version = candidate.version(&client).await?;
            let rollout =
                Some(v1::ConfigRollout { share: percent, labels: labels.into_iter().collect() });
            let request = v1::ConfigStageRequest { key, version, rollout, ..Default::default() };
            show_change_result("staged", &candidate.key, client.change(request).await)
        }
        ConfigCommand::Promote(candidate) => {
            let key = candidate.key.clone();
            let version = candidate.version(&client).await?;
            let request = v1::ConfigPromoteRequest { key, version, ..Default::default() };
            show_change_result("promoted", &candidate.key, client.change(request).await)
        }
        ConfigCommand::Abort(candidate) => {
            let key = candidate.key.clone();
            let version = candidate.version(&client).await?;
            let request = v1::ConfigAbortRequest { key, version, ..Default::default() };
            show_change_result("aborted", &candidate.key, client.change(request).await)
        }

        ConfigCommand::SetSchema { key, content } => {
            let schema = content.read_schema(&key)?;
            let request =
                v1::ConfigSetSchemaRequest { key: key.clone(), schema, ..Default::default() };
            show_change_result("schema set", &key, client.change(request).await)
        }
        ConfigCommand::Delete { key, purge: true, .. } => purge(&client, key).await,
        ConfigCommand::Delete { key, if_version, note, .. } => {
            let request = v1::ConfigDeleteRequest {
                key: key.clone(),
                author: note.by,
                comment: note.reason,
                expect_version: if_version,
                ..Default::default()
            };
            delete(&client, key, request).await
        }
        ConfigCommand::Watch { key, prefix, instance, limit } => {
            let watching = instance
                .watch(&common.retrying_client()?, &key)
                .set_if(prefix, WatchConfig::prefix);
            watch(watching, &key, limit).await
        }
        ConfigCommand::Run(args) => run::run(common, args).await,
        ConfigCommand::List { of, all } => list_keys(&client, &of, all).await,
    }
}

/// Returns the current version, unless going back to its predecessor would be a guess.
async fn version_to_withdraw(
    client: &Client,
    key: &str,
    expected: Option<u64>,
) -> Result<v1::ConfigVersion, Failure> {
    let request = v1::ConfigGetRequest { key: key.to_owned(), ..Default::default() };
    let current = client.read(request).await?.version.unwrap_or_default();

    let number = current.version;
    let config = format!("{} config", command_prefix());
    let word = operands([key]);
    let choose = format!(
        "`{config} history {word}` lists the versions, and `{config} rollback {word} VERSION` \
         restores one"
    );

    let (problem, hint) = if expected.is_some_and(|expected| expected != number) {
        (format!("the current version of `{key}` is {number}"), choose)
    } else if current.copy_of > 0 {
        let withdrawn = current.previous;
        (
            format!("version {number} is itself a rollback, which withdrew version {withdrawn}"),
            choose,
        )
    } else if current.previous == 0 && number > 1 {
        // The key was deleted before, or its versions come from a backup that lacks this fact.
        let delete = format!("`{config} delete --if-version {number} {word}` withdraws it");
        let problem =
            format!("no version of `{key}` is known to have been current before {number}");
        (problem, format!("{choose}; {delete}"))
    } else if current.previous == 0 {
        let delete = format!("`{config} delete --if-version {number} {word}` withdraws it");
        (format!("`{key}` had no current version before version {number}"), delete)
    } else {
        return Ok(current);
    };
    Err(Failure::new(exit::CONFLICT, problem).hint(hint))
}

/// Deletes a key together with its history. The request has to name the newest version.
async fn purge(client: &Client, key: String) -> CommandResult {
    let stored = optional(history(client, &key).await)?.unwrap_or_default();
    let Some(newest) = stored.versions.first() else {
        return show::<v1::ConfigChangeReply>(key, || print_deleted(false));
    };

    let request = v1::ConfigDeleteRequest {
        key: key.clone(),
        purge_version: Some(newest.version),
        ..Default::default()
    };
    delete(client, key, request).await
}

/// Sends a deletion, and prints whether the key existed.
async fn delete(client: &Client, key: String, request: v1::ConfigDeleteRequest) -> CommandResult {
    let reply =
        optional(client.change(request).await).map_err(|error| config_failure(&key, error))?;
    show::<v1::ConfigChangeReply>(key, || print_deleted(reply.is_some()))
}

fn history_row(config: &v1::ConfigVersion, current: u64) -> Vec<String> {
    let is_current = config.version == current;
    let state = match config.copy_of {
        _ if config.deleted => "deleted".to_owned(),
        _ if config.candidate => "candidate".to_owned(),
        0 if is_current => "current".to_owned(),
        0 => "-".to_owned(),
        original if is_current => format!("current, copy of {original}"),
        original => format!("copy of {original}"),
    };
    let digest = config.digest.get(..12).unwrap_or("-");
    let time = format_timestamp(config.time_ms);
    row![config.version, state, time, digest, config.author, config.comment]
}

fn key_row(config: &v1::ConfigVersion) -> Vec<String> {
    let state = if config.deleted {
        " (deleted)"
    } else if config.candidate {
        " (candidate)"
    } else {
        ""
    };
    let version = format!("{}{state}", config.version);
    let schema = if config.schema == 0 { "-".to_owned() } else { config.schema.to_string() };
    let media = if config.media_type.is_empty() { "-" } else { &config.media_type };
    row![config.key, version, schema, media, format_timestamp(config.time_ms), config.author]
}

/// Lists the keys that have a published version. With `all`, it includes deleted keys, and keys
/// that only have a candidate (a version that is still being rolled out).
async fn list_keys(client: &Client, of: &ListArgs, all: bool) -> CommandResult {
    let headings = "KEY, VERSION, SCHEMA, TYPE, PUBLISHED, AUTHOR";
    let exit_code = list!(
        client, ConfigListRequest { prefix: of.prefix, deleted: all } => configs,
        of.limit, headings, key_row
    )?;

    // The list looks complete, so add a note if --all would show more keys.
    if !all && of.limit.is_none() {
        let request = v1::ConfigListRequest {
            prefix: of.prefix.clone(),
            deleted: true,
            ..Default::default()
        };
        let page =
            |after, limit| v1::ConfigListRequest { after, limit: Some(limit), ..request.clone() };
        crate::output::stop_recording();
        let hidden = |reply: v1::ConfigListReply| {
            let configs = reply.configs.iter().filter(|config| config.deleted || config.candidate);
            (configs.map(|_| ()).collect(), reply.next)
        };
        if !client.list(usize::MAX, page, hidden).await?.is_empty() {
            err!(
                "note: keys that are deleted or only have a candidate are left out; --all includes \
                 them"
            );
        }
    }
    Ok(exit_code)
}

/// Shows the state after a change.
fn show_change_result(
    done: &str,
    key: &str,
    change: Result<v1::ConfigChangeReply, Error>,
) -> CommandResult {
    let now = change.map_err(|error| config_failure(key, error))?;
    show::<v1::ConfigChangeReply>(key, || {
        let number = |name: &str, number: u64| {
            if number == 0 { String::new() } else { format!("{name} {number}") }
        };
        let current = if now.current_version == 0 {
            "none".into()
        } else {
            number("version", now.current_version)
        };
        let candidate_label = number(", candidate", now.candidate_version);
        let schema = number(", schema", now.schema);
        out!("{done} (current: {current}{candidate_label}{schema})");
    })
}

/// Prints each new version and each deletion, until `limit` events have arrived.
async fn watch(watching: WatchConfig, key: &str, limit: Option<u64>) -> CommandResult {
    let mut watching = watching.open();
    let mut remaining = limit.unwrap_or(u64::MAX);
    while remaining > 0 {
        let event = watching.next().await.map_err(|error| config_failure(key, error))?;
        remaining -= 1;

        match &event {
            ConfigEvent::Put(version) => {
                let document =
                    || take_latest_response::<v1::ConfigWatchReply>().map(without_position);
                let candidate_label = if version.candidate { ", candidate" } else { "" };
                show_change(&version.key, document, || {
                    out!(
                        "{} (version {}{candidate_label})",
                        single_line(&version.key),
                        version.version
                    );
                    print_raw(&version.content);
                    // End the line, so that the next change is printed on a new one.
                    if !version.content.ends_with(b"\n") {
                        out!();
                    }
                })?;
            }
            // Build the response here, because the client may have inferred the deletion from a key
            // that was missing after a reconnect.
            ConfigEvent::Deleted(key) => {
                let version = Some(v1::ConfigVersion {
                    key: key.clone(),
                    deleted: true,
                    ..Default::default()
                });
                let reply = v1::ConfigWatchReply {
                    r#type: Type::Deleted.into(),
                    version,
                    ..Default::default()
                };
                let document = || {
                    value_of::<v1::ConfigWatchReply>(&[reply.encode_to_vec()]).map(without_position)
                };
                show_change(key, document, || out!("{} (deleted)", single_line(key)))?;
            }
            // Ignore event types that a newer client library may add.
            _ => {}
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Removes the `resume` position from an event. Users do not need it, because this watch resumes by
/// itself.
fn without_position(mut event: serde_json::Value) -> serde_json::Value {
    event.as_object_mut().and_then(|fields| fields.remove("resume"));
    event
}

/// Converts a client error, with a hint for version conflicts and invalid media types.
fn config_failure(key: &str, error: Error) -> Failure {
    let hint = match error.code() {
        Some(Code::Conflict) => {
            format!(
                "`{} config history {}` shows the current version and the candidate",
                command_prefix(),
                operands([key])
            )
        }
        Some(Code::Invalid) if error.to_string().contains("media_type") => {
            "--media-type text/plain publishes it unchanged".to_owned()
        }
        _ => return error.into(),
    };
    Failure::from(error).hint(hint)
}

fn not_found(key: &str, version: Option<u64>) -> Failure {
    let message = match version {
        None => format!("configuration `{key}` does not exist"),
        Some(version) => format!("version {version} of `{key}` is not stored"),
    };
    Failure::new(exit::NOT_FOUND, message)
}

/// Parses a percentage into basis points (parts of 10,000).
fn parse_percentage(text: &str) -> Result<u32, String> {
    let percent: Option<f64> =
        text.trim_end_matches('%').parse().ok().filter(|number| (0.0..=100.0).contains(number));
    // The range is limited, so the cast never truncates.
    let share = percent.map(|percent| (percent * 100.0).round() as u32);
    share.ok_or_else(|| format!("`{text}` is not a percentage from 0 to 100"))
}
