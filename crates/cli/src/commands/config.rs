//! `tenure config`: publishes, reads, watches and rolls back configuration.
//!
//! The content comes from an argument, a file (`--file`) or standard input (`-`). It is printed
//! byte for byte as published.
//!
//! `tenure config run KEY --file FILE -- command` keeps the settings of a program in a file. The
//! newest published version is written before the command starts. After a change the file is
//! replaced atomically, and the command gets a signal or is restarted. If no server responds at the
//! start, the command starts with the existing file, which has the last known good settings.
//! Instances do not all change at the same moment.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{Args, Subcommand};
use prost::Message as _;
use rustix::process::Signal;
use tenure_client::file::NewFile;
use tenure_client::{Client, Code, ConfigEvent, ConfigWatch, Error, WatchConfig};
use tenure_wire::tenure::v1;
use v1::config_watch_reply::Type;

use crate::arguments::zero::ZeroIsAValue;
use crate::commands::lock::signal;
use crate::common::{
    BuilderExt as _, parse_pair, payload, print_deleted, print_raw, print_value, quoted, read_file,
    text_or_bytes,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, found, optional};
use crate::output::{
    ListArgs, format_timestamp, list, show, show_change, single_line, take_latest_response,
    value_of,
};
use crate::supervise::{self, CommandExit, LeaseStatus, Signals, print_nonblocking};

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
        version: u64,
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
    /// Set the JSON Schema that new versions must match; an empty one removes it (preview)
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
    Run(RunArgs),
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

/// The content to publish.
#[derive(Debug, Args)]
pub(crate) struct Content {
    /// The content; `-` reads standard input
    #[arg(required_unless_present = "file")]
    content: Option<OsString>,
    /// Read the content from this file
    #[arg(long, short = 'f', value_name = "FILE", conflicts_with = "content")]
    file: Option<PathBuf>,
}

impl Content {
    fn read(self) -> Result<Vec<u8>, Failure> {
        match self.file {
            Some(file) => read_file(&file),
            None => payload(self.content.unwrap_or_default()),
        }
    }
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
    /// Print the version for this instance; use any text that identifies it
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    instance: String,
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
            instance: self.instance.clone(),
            labels,
            ..Default::default()
        };
        Ok(optional(client.read(request).await)?.and_then(|reply| reply.version))
    }

    fn watch(&self, client: &Client, key: &str) -> WatchConfig {
        client
            .watch_config(key)
            .instance(&self.instance)
            .with(&self.labels, |watch, (name, value)| watch.label(name, value))
    }
}

/// Runs a subcommand of `tenure config`.
pub(crate) async fn run(common: &CommonArgs, command: ConfigCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        ConfigCommand::Put { key, content, expect, media_type, note, candidate, labels } => {
            let request = v1::ConfigPublishRequest {
                key: key.clone(),
                content_bytes: content.read()?.into(),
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
            let versions =
                history(&client, &key).await.map_err(|error| config_failure(&key, error))?.versions;
            let headings = "VERSION, STATE, PUBLISHED, DIGEST, AUTHOR, COMMENT";
            list::<v1::ConfigHistoryReply, _>(&versions, headings, history_row)
        }
        ConfigCommand::Rollback { key, version, expect, note } => {
            let request = v1::ConfigRollbackRequest {
                key: key.clone(),
                version,
                author: note.by,
                comment: note.reason,
                expect_version: expect.version(),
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
            let schema = String::from_utf8(content.read()?)
                .map_err(|_| Failure::usage("the schema is not UTF-8"))?;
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
        ConfigCommand::Run(args) => run_command(common, args).await,
        ConfigCommand::List { of, all } => list_keys(&client, &of, all).await,
    }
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

fn history_row(config: &v1::ConfigVersion) -> Vec<String> {
    let state = if config.deleted {
        "deleted".to_owned()
    } else if config.candidate {
        "candidate".to_owned()
    } else if config.copy_of > 0 {
        format!("copy of {}", config.copy_of)
    } else {
        "-".to_owned()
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
                quoted(key)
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

// ---- A command with its settings in a file ----

#[derive(Debug, Args)]
#[command(
    after_help = "Example: tenure config run app/limits --file limits.json --signal hup ./app"
)]
pub(crate) struct RunArgs {
    key: String,
    /// File for the settings; the command also finds its path in TENURE_FILE
    ///
    /// A file that exists keeps its mode and owner. A new one has mode 600.
    #[arg(long, short = 'f', value_name = "FILE")]
    file: PathBuf,
    /// After a change, send the command this signal [default: restart it]
    #[arg(long, value_parser = signal(), value_name = "SIGNAL")]
    signal: Option<Signal>,
    #[command(flatten)]
    instance: Instance,
    /// The command and its arguments, including all flags after it
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

async fn run_command(common: &CommonArgs, args: RunArgs) -> CommandResult {
    let mut signals = Signals::catch()?;
    signals.or_terminate(write_initial_settings(&common.client()?, &args)).await??;
    let mut changes = args.instance.watch(&common.retrying_client()?, &args.key).open();
    loop {
        if let Some(ended) = run_once(common, &args, &mut changes, &mut signals).await? {
            return ended.exit_result();
        }
    }
}

/// Writes the settings to the file before the command starts.
async fn write_initial_settings(client: &Client, args: &RunArgs) -> Result<(), Failure> {
    let file = args.file.display();
    match args.instance.read(client, &args.key, None).await {
        Ok(Some(it)) => store(&args.file, text_or_bytes(&it.content, &it.content_bytes)).map(drop),
        Ok(None) => Err(not_found(&args.key, None).hint(format!(
            "publish it: {} config put {} --file {}",
            command_prefix(),
            quoted(&args.key),
            quoted(&file.to_string())
        ))),
        Err(
            error @ (Error::Unavailable { .. } | Error::Unknown { .. } | Error::NotApplied { .. }),
        ) if args.file.is_file() => {
            err!("warning: {error}; the command starts with the existing {file}");
            Ok(())
        }
        Err(error) => Err(config_failure(&args.key, error)),
    }
}

/// Runs the command until it ends, and meanwhile writes each new version of its settings to its
/// file. Returns `None` if the command was stopped so that it can restart with those settings.
async fn run_once(
    common: &CommonArgs,
    args: &RunArgs,
    changes: &mut ConfigWatch,
    signals: &mut Signals,
) -> Result<Option<CommandExit>, Failure> {
    // The supervisor stops the command for a restart once this flag is set.
    let outdated = Arc::new(AtomicBool::new(false));
    let is_outdated = Arc::clone(&outdated);
    let command = supervise::Command::new(common, &args.command)
        .env("TENURE_FILE", &args.file)
        .with_lease(move || {
            if is_outdated.load(Ordering::Relaxed) {
                LeaseStatus::StopRequested("the settings have changed".to_owned())
            } else {
                LeaseStatus::Unlimited
            }
        });
    let mut running = std::pin::pin!(command.run());

    // After a signal to terminate, the command is not restarted, even if its settings are outdated.
    let mut is_ending = false;
    let mut is_watching = true;
    loop {
        let event = tokio::select! {
            // Poll the command first, because its first poll opens the socket through which signals
            // are forwarded to it.
            biased;
            ended = &mut running => {
                let ended = ended?;
                let must_restart = !is_ending && outdated.load(Ordering::Relaxed);
                return Ok(if must_restart { None } else { Some(ended) });
            }
            signal = signals.next() => {
                is_ending |= [Signal::TERM, Signal::INT, Signal::QUIT].contains(&signal);
                supervise::forward_signal(signal);
                continue;
            }
            event = changes.next(), if is_watching => event,
        };

        match event {
            Ok(event) => apply_change(args, event, &outdated),
            // The watch retries during outages, so an error means that the server refused it. Keep
            // the command running.
            Err(error) => {
                print_nonblocking(format!(
                    "warning: {error}; the command continues, but gets no further changes"
                ));
                is_watching = false;
            }
        }
    }
}

/// Writes a new version to the running command's settings file. If the content has changed, it
/// sends the reload signal or, without one, sets `outdated` to request a restart.
fn apply_change(args: &RunArgs, event: ConfigEvent, outdated: &AtomicBool) {
    let ConfigEvent::Put(version) = event else {
        print_nonblocking(format!(
            "warning: `{}` was deleted; the command continues with its current settings",
            args.key
        ));
        return;
    };

    match store(&args.file, &version.content) {
        Ok(false) => {}
        Ok(true) => match args.signal {
            Some(signal) => supervise::signal_reload(signal),
            None => outdated.store(true, Ordering::Relaxed),
        },
        // The command continues with the old settings.
        Err(failure) => {
            print_nonblocking(format!("warning: version {}: {}", version.version, failure.message))
        }
    }
}

/// Writes the file unless it already has this content. Returns whether it was written.
fn store(path: &Path, content: &[u8]) -> Result<bool, Failure> {
    if std::fs::read(path).is_ok_and(|now| now == content) {
        return Ok(false);
    }
    let written = NewFile::create(path).and_then(|mut file| {
        file.write_all(content)?;
        file.commit()
    });
    written.map_err(|error| {
        Failure::new(exit::FAILURE, format!("cannot write {}: {error}", path.display()))
    })?;
    Ok(true)
}
