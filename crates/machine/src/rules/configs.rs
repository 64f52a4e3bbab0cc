//! Configuration: keys with numbered versions, a schema, and a candidate that is rolled out in
//! steps.
//!
//! # Versions
//!
//! A version never changes. Its number is never used again, even after a deletion or a restore.
//! Only a purge starts again. A key keeps its newest 50 versions, and at most a MiB of them, but
//! always the current version and the candidate. A change can name the version that it expects, and
//! is refused if that is not the current one.
//!
//! # Schemas
//!
//! A schema check may take long, so the server checks the content before the log. The call then
//! carries the number of the schema that it was checked with, and is refused if the schema has
//! changed since.
//!
//! # Roll-outs
//!
//! A candidate version is served to some of the instances before it becomes the current version.
//! The selection depends only on the key, the candidate and the instance. An instance that has the
//! candidate keeps it while the share grows.

use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::codec;
use crate::entry::command::ServerInput;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{
    RuleError, RuleErrorCode, ensure, text, text_or_bytes, text_or_bytes_field,
};
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::reads::{QueryContext, Read};
use crate::state::Machine;
use crate::tables::memory::Tier;
use crate::tables::schema::{Config, ConfigCandidate, ConfigSchema, ConfigVersion, ObjectKey};
use crate::types::*;

const KEY_BYTES_MAX: usize = 1_024;
const CONTENT_BYTES_MAX: usize = 256 << 10;
const SCHEMA_BYTES_MAX: usize = 64 << 10;
/// The limit in bytes for author and comment together.
const NOTES_BYTES_MAX: usize = 4 << 10;
const MEDIA_BYTES_MAX: usize = 255;
const LABELS_MAX: usize = 16;
/// The limit in bytes for all labels of a roll-out or of an instance.
const LABEL_BYTES_MAX: usize = 4 << 10;
const INSTANCE_BYTES_MAX: usize = 1_024;
/// The roll-out share that covers all instances: 100 percent, in hundredths of a percent.
pub const ROLLOUT_ALL: u32 = 10_000;
const VERSIONS_MAX: usize = 50;
const VERSIONS_BYTES_MAX: u64 = 1 << 20;
/// Separates the key from the number of a version.
const SEPARATOR: u8 = 0;

impl Config {
    /// A key without versions.
    fn new(revision: Revision, gap: u64) -> Self {
        Self { revision, skipped_up_to: gap, newest_schema: gap, ..Self::default() }
    }

    /// Returns the configuration with its version and schema numbers advanced by `gap`, so that
    /// numbers are not reused after a restore. See `restore.rs`.
    pub(crate) fn after_gap(self, gap: u64) -> Self {
        Self {
            skipped_up_to: self.newest.max(self.skipped_up_to) + gap,
            newest_schema: self.newest_schema + gap,
            ..self
        }
    }

    /// The version that an instance gets. Labels are written `name=value`. Without an id and labels
    /// it is the current version.
    pub fn for_instance(
        &self,
        key: &str,
        instance: &str,
        labels: &[String],
    ) -> Option<&ConfigVersion> {
        let is_identified = !instance.is_empty() || !labels.is_empty();
        let Some(ConfigCandidate { version, rollout }) =
            self.candidate.as_ref().filter(|_| is_identified)
        else {
            return self.current.as_ref();
        };

        // If an instance repeats a label, the last value counts.
        let label_value = |wanted: &str| {
            let mut pairs = labels.iter().rev().filter_map(|label| label.split_once('='));
            pairs.find(|(name, _)| *name == wanted).map(|(_, value)| value)
        };
        if !rollout.labels.iter().all(|(name, value)| label_value(name) == Some(value)) {
            return self.current.as_ref();
        }

        // Instances without an id cannot be distinguished, so they all fall into the last roll-out
        // bucket, and only get the candidate version at 100 percent.
        let bucket = if instance.is_empty() {
            ROLLOUT_ALL - 1
        } else {
            bucket(key, version.number, instance)
        };
        if bucket < rollout.share { Some(version) } else { self.current.as_ref() }
    }

    /// The version that an instance gets, as a message.
    pub fn message_for_instance(
        &self,
        key: &str,
        instance: &str,
        labels: &[String],
    ) -> Option<v1::ConfigVersion> {
        self.for_instance(key, instance, labels).map(|version| self.to_message(key, version, true))
    }

    fn to_message(&self, key: &str, version: &ConfigVersion, contents: bool) -> v1::ConfigVersion {
        let (content, content_bytes) =
            if contents { text_or_bytes(&version.content) } else { Default::default() };
        let digest = hex::encode(version.digest);
        v1::ConfigVersion {
            key: key.to_owned(),
            version: version.number,
            content,
            content_bytes,
            media_type: version.media.to_string(),
            author: version.author.to_string(),
            comment: version.comment.to_string(),
            time_ms: version.time_ms,
            digest: if version.deleted { String::new() } else { digest },
            revision: version.revision.0,
            schema: version.schema,
            copy_of: version.copy_of,
            previous: version.previous,
            deleted: version.deleted,
            candidate: version.number == self.candidate_number(),
        }
    }

    fn current_number(&self) -> u64 {
        self.current.as_ref().map_or(0, |version| version.number)
    }

    fn candidate_number(&self) -> u64 {
        self.candidate.as_ref().map_or(0, |candidate| candidate.version.number)
    }

    fn schema_number(&self) -> u64 {
        self.schema.as_ref().map_or(0, |schema| schema.number)
    }
}

/// Hashes an instance to a roll-out bucket in `0..ROLLOUT_ALL`. This function must never change, or
/// instances would switch versions in the middle of a roll-out.
fn bucket(key: &str, version: u64, instance: &str) -> u32 {
    let hash = codec::fold(codec::fold(version, key.as_bytes()), instance.as_bytes());
    // Use the hash's upper 32 bits, because the low bits of a product are less well mixed.
    ((hash >> 32) % u64::from(ROLLOUT_ALL)) as u32
}

// ---- Changes ----

/// The fields that requests for a new version share: key, author, comment and expected version.
struct ChangeInfo<'a> {
    key: &'a str,
    author: &'a str,
    comment: &'a str,
    expect: Option<u64>,
}

macro_rules! notes {
    ($($request:ident)*) => {
        $(impl<'a> From<&'a v1::$request> for ChangeInfo<'a> {
            fn from(it: &'a v1::$request) -> Self {
                let expect = it.expect_version;
                Self { key: &it.key, author: &it.author, comment: &it.comment, expect }
            }
        })*
    };
}

notes!(ConfigPublishRequest ConfigRollbackRequest ConfigDeleteRequest);

impl ChangeInfo<'_> {
    fn check(&self) -> Result<(), RuleError> {
        check_config_key("key", self.key)?;
        let fits = self.author.len() + self.comment.len() <= NOTES_BYTES_MAX;
        ensure(fits, "comment", "author and comment can have at most 4,096 bytes together")
    }
}

impl Rule for v1::ConfigPublishRequest {
    fn check(&self) -> Result<(), RuleError> {
        ChangeInfo::from(self).check()?;
        check_size(
            "content",
            text_or_bytes_field("content", &self.content, &self.content_bytes)?,
            CONTENT_BYTES_MAX,
        )?;
        ensure(
            self.media_type.len() <= MEDIA_BYTES_MAX,
            "media_type",
            "a media type can have at most 255 bytes",
        )?;
        self.rollout.iter().try_for_each(check_rollout)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ConfigChangeReply, Rejection> {
        let (object_key, config) = commit.config(&self.key);
        let config = config.unwrap_or_else(|| Config::new(commit.at, commit.m.gap));
        let version = commit.next_version(self.into(), &config)?;
        check_schema(&self.key, &config, commit.server_input)?;
        let content = text_or_bytes_field("content", &self.content, &self.content_bytes)?;
        let version = ConfigVersion {
            media: self.media_type.as_str().into(),
            digest: Sha256::digest(content).into(),
            content: content.into(),
            ..version
        };
        Ok(commit.add_version(&self.key, &object_key, config, version, self.rollout.clone())?)
    }
}

impl Rule for v1::ConfigRollbackRequest {
    fn check(&self) -> Result<(), RuleError> {
        ChangeInfo::from(self).check()?;
        ensure(self.version > 0, "version", "specify which version to copy")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ConfigChangeReply, Rejection> {
        let (object_key, config) = commit.existing_config(&self.key)?;
        let version = commit.next_version(self.into(), &config)?;
        let old = commit.m.config_version(commit.txn.namespace, &self.key, self.version);
        let old =
            old.filter(|old| !old.deleted).ok_or_else(|| not_kept(&self.key, self.version))?;
        check_schema(&self.key, &config, commit.server_input)?;

        let version = ConfigVersion {
            media: old.media.clone(),
            digest: old.digest,
            content: old.content.clone(),
            copy_of: self.version,
            ..version
        };
        Ok(commit.add_version(&self.key, &object_key, config, version, None)?)
    }
}

impl Rule for v1::ConfigDeleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        ChangeInfo::from(self).check()?;
        let is_alone =
            self.expect_version.is_none() && self.author.is_empty() && self.comment.is_empty();
        let reason =
            "a purge leaves no version, so it cannot have an author, a comment or `expect_version`";
        ensure(self.purge_version.is_none() || is_alone, "purge_version", reason)?;
        ensure(self.purge_version != Some(0), "purge_version", "versions begin with 1")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ConfigChangeReply, Rejection> {
        let (object_key, config) = commit.existing_config(&self.key)?;
        if let Some(newest) = self.purge_version {
            return Ok(commit.purge(&self.key, newest, &object_key, &config)?);
        }
        let version = commit.next_version(self.into(), &config)?;
        if config.current.is_none() {
            return Err(missing(&self.key).into());
        }
        let version = ConfigVersion { deleted: true, ..version };
        Ok(commit.add_version(&self.key, &object_key, config, version, None)?)
    }
}

impl Rule for v1::ConfigSetSchemaRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_config_key("key", &self.key)?;
        check_size("schema", self.schema.as_bytes(), SCHEMA_BYTES_MAX)
    }

    /// Replaces the schema of a key. An empty schema removes it.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ConfigChangeReply, Rejection> {
        let (object_key, config) = commit.config(&self.key);
        let may_create = !self.schema.is_empty() && commit.m.has(Feature::SchemaFirst);
        let new = || may_create.then(|| Config::new(commit.at, commit.m.gap));
        let mut config = config.or_else(new).ok_or_else(|| missing(&self.key))?;
        check_no_rollout(&self.key, &config)?;

        let in_force = config.schema_number();
        if self.expect_schema.is_some_and(|expect| expect != in_force) {
            let reason = format!("`{}` has schema {in_force}", self.key);
            return Err(conflict(&self.key, reason, &config).into());
        }

        // The server has checked the content against the new schema before the log. That check is
        // void if another version has been published since.
        let checked_version = commit.server_input.checked_with();
        let current = config.current_number();
        if !self.schema.is_empty() && checked_version != current {
            let reason = format!(
                "`{}` was published while the schema was checked: it is at {}",
                self.key, config.newest
            );
            return Err(conflict(&self.key, reason, &config)
                .fact("checked", checked_version)
                .into());
        }

        if self.schema.is_empty() {
            config.schema = None;
        } else {
            config.newest_schema += 1;
            config.schema = Some(ConfigSchema {
                number: config.newest_schema,
                revision: commit.at,
                text: self.schema.as_bytes().into(),
            });
        }
        Ok(commit.put_config(&object_key, current, config))
    }
}

impl Rule for v1::ConfigStageRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_candidate(&self.key, self.version)?;
        ensure(self.rollout.is_some(), "rollout", "specify which instances get the candidate")?;
        self.rollout.iter().try_for_each(check_rollout)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ConfigChangeReply, Rejection> {
        let (object_key, config, version) = commit.take_candidate(&self.key, self.version)?;
        let candidate =
            Some(ConfigCandidate { version, rollout: self.rollout.clone().unwrap_or_default() });
        Ok(commit.put_config(&object_key, self.version, Config { candidate, ..config }))
    }
}

impl Rule for v1::ConfigPromoteRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_candidate(&self.key, self.version)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ConfigChangeReply, Rejection> {
        let (object_key, config, version) = commit.take_candidate(&self.key, self.version)?;
        Ok(commit.put_config(
            &object_key,
            self.version,
            Config { current: Some(version), ..config },
        ))
    }
}

impl Rule for v1::ConfigAbortRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_candidate(&self.key, self.version)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ConfigChangeReply, Rejection> {
        let (object_key, config, _) = commit.take_candidate(&self.key, self.version)?;
        Ok(commit.put_config(&object_key, self.version, config))
    }
}

impl Commit<'_> {
    fn config(&self, key: &str) -> (ObjectKey, Option<Config>) {
        let object_key = self.object_key::<Config>(key.as_bytes());
        let config = self.object::<Config>(&object_key).cloned();
        (object_key, config)
    }

    /// Looks up a configuration that exists, or is only marked as deleted.
    fn existing_config(&self, key: &str) -> Result<(ObjectKey, Config), RuleError> {
        let (object_key, config) = self.config(key);
        Ok((object_key, config.ok_or_else(|| missing(key))?))
    }

    /// Returns a copy of the configuration without its roll-out candidate, and the candidate
    /// itself. Fails unless the candidate's version is `number`.
    fn take_candidate(
        &self,
        key: &str,
        number: u64,
    ) -> Result<(ObjectKey, Config, ConfigVersion), RuleError> {
        let (object_key, mut config) = self.existing_config(key)?;
        match config.candidate.take_if(|candidate| candidate.version.number == number) {
            Some(candidate) => Ok((object_key, config, candidate.version)),
            None => {
                let reason = match config.candidate_number() {
                    0 => format!("`{key}` has no candidate"),
                    other => format!("the candidate of `{key}` is version {other}"),
                };
                Err(conflict(key, reason, &config))
            }
        }
    }

    /// Stores a changed configuration, and returns the reply. `version` is the version that the
    /// change concerned.
    fn put_config(
        &mut self,
        object_key: &ObjectKey,
        version: u64,
        config: Config,
    ) -> v1::ConfigChangeReply {
        let reply = v1::ConfigChangeReply {
            version,
            current_version: config.current_number(),
            candidate_version: config.candidate_number(),
            schema: config.schema_number(),
            ..Default::default()
        };
        self.put_object(object_key, Config { revision: self.at, ..config });
        reply
    }

    /// The next version, without its content.
    fn next_version(
        &self,
        info: ChangeInfo<'_>,
        config: &Config,
    ) -> Result<ConfigVersion, RuleError> {
        if info.expect.is_some_and(|expect| expect != config.current_number()) {
            return Err(unexpected(info.key, config));
        }
        check_no_rollout(info.key, config)?;

        let is_by_user = info.author.is_empty() && self.m.has(Feature::DefaultAuthor);
        let author = if is_by_user { &self.txn.principal } else { info.author };
        Ok(ConfigVersion {
            number: config.newest.max(config.skipped_up_to) + 1,
            revision: self.at,
            author: author.into(),
            comment: info.comment.into(),
            time_ms: self.m.wall.0,
            schema: config.schema_number(),
            previous: config.current_number(),
            ..ConfigVersion::default()
        })
    }

    /// Stores a version, removes the oldest ones, and makes the new one the current version or the
    /// candidate.
    fn add_version(
        &mut self,
        key: &str,
        object_key: &ObjectKey,
        mut config: Config,
        version: ConfigVersion,
        rollout: Option<v1::ConfigRollout>,
    ) -> Result<v1::ConfigChangeReply, RuleError> {
        let number = version.number;
        assert!(
            number > config.newest,
            "version {number} of `{key}` is not newer than {}",
            config.newest
        );
        self.put_object(
            &self.object_key::<ConfigVersion>(&version_name(key, number)),
            version.clone(),
        );
        config.kept.push((number, version.size()));
        config.newest = number;
        match rollout {
            Some(rollout) if config.current.is_some() => {
                config.candidate = Some(ConfigCandidate { version, rollout })
            }
            Some(_) => {
                let reason = "the first version cannot be rolled out in steps, because it has no \
                    predecessor";
                return Err(RuleError::invalid("rollout", reason));
            }
            None => config.current = Some(version).filter(|version| !version.deleted),
        }
        self.prune_old_versions(key, &mut config);
        Ok(self.put_config(object_key, number, config))
    }

    fn prune_old_versions(&mut self, key: &str, config: &mut Config) {
        let in_use = [config.current_number(), config.newest];
        let mut bytes: u64 = config.kept.iter().map(|(_, size)| size).sum();
        // Also drop old versions while memory or quota is short, so that the new version is not
        // refused. The margin is for the request id and the configuration's own object.
        let is_short =
            |commit: &Self| !commit.m.has_capacity(commit.txn.namespace, Tier::Data, 1_024);
        while config.kept.len() > VERSIONS_MAX || bytes > VERSIONS_BYTES_MAX || is_short(self) {
            let oldest = config.kept.iter().position(|(number, _)| !in_use.contains(number));
            let Some(oldest) = oldest else { return };
            let (number, size) = config.kept.remove(oldest);
            bytes -= size;
            self.remove_object(&self.object_key::<ConfigVersion>(&version_name(key, number)));
        }
    }

    /// Removes a key with all its versions.
    fn purge(
        &mut self,
        key: &str,
        newest: u64,
        object_key: &ObjectKey,
        config: &Config,
    ) -> Result<v1::ConfigChangeReply, RuleError> {
        if config.newest != newest {
            return Err(conflict(
                key,
                format!("the newest version of `{key}` is {}", config.newest),
                config,
            ));
        }
        for (number, _) in &config.kept {
            self.remove_object(&self.object_key::<ConfigVersion>(&version_name(key, *number)));
        }
        self.remove_object(object_key);
        Ok(v1::ConfigChangeReply { version: newest, ..Default::default() })
    }
}

fn version_name(key: &str, number: u64) -> Vec<u8> {
    [key.as_bytes(), &[SEPARATOR], &number.to_be_bytes()].concat()
}

// ---- Reads ----

impl Machine {
    /// A stored version.
    pub fn config_version(
        &self,
        ns: NamespaceId,
        key: &str,
        number: u64,
    ) -> Option<&ConfigVersion> {
        self.object(ns, &version_name(key, number))
    }

    /// Refuses unless the configuration is at the expected version.
    pub(crate) fn check_config_at(
        &self,
        namespace: NamespaceId,
        at: &v1::ConfigAt,
    ) -> Result<(), RuleError> {
        match self.object::<Config>(namespace, at.key.as_bytes()) {
            config if config.map_or(0, Config::current_number) == at.version => Ok(()),
            Some(config) => Err(unexpected(&at.key, config)),
            None => Err(RuleError::conflict(
                &at.key,
                format!("configuration `{}` does not exist", at.key),
            )
            .fact("version", 0)),
        }
    }
}

impl Read for v1::ConfigGetRequest {
    /// Returns the requested version, or else the one that the instance gets in a roll-out.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ConfigGetReply, RuleError> {
        check_config_key("key", &self.key)?;
        check_instance(&self.instance, &self.labels)?;
        ensure(
            self.version != Some(0),
            "version",
            "versions begin with 1: leave it out for the current one",
        )?;

        let config = existing_config(view, &self.key, self.version())?;
        let version = match self.version {
            None => {
                let message = config.message_for_instance(&self.key, &self.instance, &self.labels);
                let has_only_schema = self.schema && config.newest == 0 && config.schema.is_some();
                if message.is_none() && !has_only_schema {
                    return Err(missing(&self.key).fact("version", config.newest));
                }
                message
            }
            Some(number) => {
                let version = view.machine.config_version(view.namespace, &self.key, number);
                let version = version.ok_or_else(|| not_kept(&self.key, number))?;
                Some(config.to_message(&self.key, version, true))
            }
        };

        let schema = config.schema.as_ref().filter(|_| self.schema);
        Ok(v1::ConfigGetReply {
            version,
            schema: config.schema_number(),
            schema_text: schema.map(|schema| text(&schema.text)).unwrap_or_default(),
            candidate_version: config.candidate_number(),
            rollout: config.candidate.as_ref().map(|candidate| candidate.rollout.clone()),
            revision: config.revision.0,
            ..Default::default()
        })
    }
}

impl Read for v1::ConfigHistoryRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ConfigHistoryReply, RuleError> {
        check_config_key("key", &self.key)?;
        let config = existing_config(view, &self.key, 0)?;
        let kept = config.kept.iter().rev();
        let kept = kept.filter_map(|(number, _)| {
            view.machine.config_version(view.namespace, &self.key, *number)
        });
        Ok(v1::ConfigHistoryReply {
            versions: kept
                .map(|version| config.to_message(&self.key, version, self.contents))
                .collect(),
            current_version: config.current_number(),
            candidate_version: config.candidate_number(),
            ..Default::default()
        })
    }
}

impl Read for v1::ConfigListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ConfigListReply, RuleError> {
        let newest = |key: String, config: &Config| {
            let deleted = || {
                view.machine
                    .config_version(view.namespace, &key, config.newest)
                    .filter(|_| self.deleted)
            };
            let version = config.current.as_ref().or_else(deleted)?;
            Some(config.to_message(&key, version, false))
        };
        let (configs, next) = view.list((&self.prefix, &self.after, self.limit), newest)?;
        Ok(v1::ConfigListReply { configs, next, ..Default::default() })
    }
}

/// Looks up a configuration that exists, or is only marked as deleted. `version` is the requested
/// version, for the error.
fn existing_config<'a>(
    view: &QueryContext<'a>,
    key: &str,
    version: u64,
) -> Result<&'a Config, RuleError> {
    let found = view.machine.object::<Config>(view.namespace, key.as_bytes());
    found.ok_or_else(|| missing(key).fact("version", version))
}

// ---- Validation and errors ----

pub fn check_config_key(field: &str, key: &str) -> Result<(), RuleError> {
    let is_key = (1..=KEY_BYTES_MAX).contains(&key.len()) && !key.as_bytes().contains(&SEPARATOR);
    ensure(is_key, field, "a key must have 1 to 1,024 bytes, none of them zero")
}

/// Checks the id and the labels of an instance.
pub fn check_instance(instance: &str, labels: &[String]) -> Result<(), RuleError> {
    ensure(
        instance.len() <= INSTANCE_BYTES_MAX,
        "instance",
        "an instance id can have at most 1,024 bytes",
    )?;
    let fits = labels.iter().map(String::len).sum::<usize>() <= LABEL_BYTES_MAX;
    ensure(fits, "labels", "labels can have at most 4,096 bytes together")?;
    ensure(labels.iter().all(|label| label.contains('=')), "labels", "write labels as `name=value`")
}

fn check_rollout(rollout: &v1::ConfigRollout) -> Result<(), RuleError> {
    let is_share = rollout.share <= ROLLOUT_ALL;
    ensure(is_share, "rollout.share", "a share must be 0 to 10,000, in hundredths of a percent")?;
    let bytes: usize = rollout.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    let fits = rollout.labels.len() <= LABELS_MAX && bytes <= LABEL_BYTES_MAX;
    ensure(
        fits,
        "rollout.labels",
        "a roll-out can have at most 16 labels, with 4,096 bytes together",
    )
}

fn check_candidate(key: &str, version: u64) -> Result<(), RuleError> {
    check_config_key("key", key)?;
    ensure(version > 0, "version", "specify the number of the candidate")
}

fn check_size(field: &str, bytes: &[u8], max: usize) -> Result<(), RuleError> {
    if bytes.len() <= max {
        return Ok(());
    }
    let reason = format!("`{field}` has {} bytes, and at most {max} are allowed", bytes.len());
    Err(RuleError::new(RuleErrorCode::TooLarge, reason).fact("field", field).fact("limit", max))
}

fn check_no_rollout(key: &str, config: &Config) -> Result<(), RuleError> {
    match config.candidate_number() {
        0 => Ok(()),
        number => {
            let reason = format!(
                "version {number} of `{key}` is being rolled out: promote or abort it first"
            );
            Err(conflict(key, reason, config))
        }
    }
}

fn check_schema(key: &str, config: &Config, server_input: ServerInput) -> Result<(), RuleError> {
    let checked_by = server_input.checked_with();
    if checked_by == config.schema_number() {
        return Ok(());
    }
    let reason = format!("the schema of `{key}` was changed while the content was checked");
    Err(conflict(key, reason, config).fact("checked_by", checked_by))
}

fn missing(key: &str) -> RuleError {
    RuleError::not_found("configuration", key)
}

fn not_kept(key: &str, number: u64) -> RuleError {
    let reason = format!("version {number} of `{key}` is not kept");
    RuleError::new(RuleErrorCode::NotFound, reason).fact("name", key).fact("version", number)
}

/// The error for a caller that expects a version other than the current one.
fn unexpected(key: &str, config: &Config) -> RuleError {
    let reason = match config.current_number() {
        0 => format!("configuration `{key}` does not exist"),
        current => format!("`{key}` is at version {current}"),
    };
    conflict(key, reason, config)
}

fn conflict(key: &str, reason: String, config: &Config) -> RuleError {
    let refusal = RuleError::conflict(key, reason).fact("version", config.current_number());
    let refusal = refusal.fact("revision", config.revision).fact("schema", config.schema_number());
    let refusal = match &config.current {
        Some(current) => refusal.fact("author", &current.author),
        None => refusal,
    };
    match config.candidate_number() {
        0 => refusal,
        number => refusal.fact("candidate", number),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_rollouts_only_reach_instances_with_an_id() {
        let labels = ["zone=eu".to_owned()];
        let version = |number| ConfigVersion { number, ..ConfigVersion::default() };
        for number in 2..50 {
            let given = |share| {
                let rollout = v1::ConfigRollout { share, ..Default::default() };
                let candidate = Some(ConfigCandidate { version: version(number), rollout });
                let config = Config { current: Some(version(1)), candidate, ..Config::default() };
                config.for_instance("app", "", &labels).map(|version| version.number)
            };
            assert_eq!((given(ROLLOUT_ALL - 1), given(ROLLOUT_ALL)), (Some(1), Some(number)));
        }
    }
}
