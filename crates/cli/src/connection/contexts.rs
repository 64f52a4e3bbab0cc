//! The contexts file.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tenure_client::file::NewFile;

use super::ENDPOINT;
use crate::common::quoted;
use crate::error::{Failure, found};

/// A stored context: its connection flags, keyed by name, and its login.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Context {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<String>,
    #[serde(flatten)]
    pub(crate) flags: BTreeMap<String, String>,
}

impl Context {
    pub(crate) fn flag(&self, name: &str) -> &str {
        self.flags.get(name).map_or("", String::as_str)
    }

    pub(crate) fn endpoints(&self) -> &str {
        self.flags.get("endpoints").map_or(ENDPOINT, String::as_str)
    }

    /// Whether all of the `given` endpoints belong to this context. The context's login is never
    /// sent to other endpoints.
    pub(super) fn has_endpoints(&self, given: &str) -> bool {
        fn address(endpoint: &str) -> &str {
            endpoint.split_once("://").map_or(endpoint, |(_, address)| address)
        }
        // Either endpoint may omit the scheme.
        let is_same =
            |one: &str, other: &str| one == other || address(one) == other || one == address(other);
        let [own, given] =
            [self.endpoints(), given].map(|all| all.replace("localhost:", "127.0.0.1:"));
        given.split(',').all(|one| own.split(',').any(|own| is_same(one.trim(), own.trim())))
    }

    pub(crate) fn document(&self, name: &str, is_current: bool) -> Value {
        let mut document =
            json!({ "name": name, "current": is_current, "logged_in": self.token.is_some() });
        for (flag, value) in &self.flags {
            document[flag.replace('-', "_")] = value.as_str().into();
        }
        document
    }
}

/// The file that stores the connection contexts. It is created readable only by its owner.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    #[serde(skip)]
    pub(crate) path: PathBuf,
    pub(crate) current: Option<String>,
    #[serde(default, rename = "contexts")]
    pub(crate) all: BTreeMap<String, Context>,
}

impl Contexts {
    /// Reads the user's file of contexts. If it is missing or not accessible, there are none.
    pub(crate) fn read() -> Result<Self, Failure> {
        let directory = |name: &str| {
            std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
        };
        let path = directory("TENURE_CONTEXTS").unwrap_or_else(|| {
            let config =
                directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
            // Without a home directory there are no contexts: a relative path would name a
            // different file in each directory.
            config.unwrap_or_else(|| "/nonexistent".into()).join("tenure/contexts.toml")
        });

        let text = match tenure_text::read(&path) {
            // The file may be in the home directory of another user, as with `sudo`.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) =>
            {
                String::new()
            }
            read => read.map_err(|error| file_failure(&path, &error))?,
        };
        let contexts: Self = toml::from_str(&text).map_err(|error| file_failure(&path, &error))?;

        let has_secrets = contexts.all.values().any(|context| context.token.is_some());
        if has_secrets
            && fs::metadata(&path).is_ok_and(|file| file.permissions().mode() & 0o077 != 0)
        {
            let path = quoted(&path.display().to_string());
            err!("warning: other users can read the logins in {path}: run chmod 600 {path}");
        }
        Ok(Self { path, ..contexts })
    }

    /// Replaces the file atomically.
    pub(crate) fn write(&self) -> Result<(), Failure> {
        if self.path.exists() && !self.path.is_file() {
            return Err(file_failure(
                &self.path,
                &"it is not a regular file, so contexts cannot be stored there",
            ));
        }

        let text = toml::to_string(self).map_err(|error| file_failure(&self.path, &error))?;
        let replace = || {
            if let Some(directory) = self.path.parent() {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            }
            // Keep the file's mode, unless that would make a login token world-readable.
            let is_public =
                fs::metadata(&self.path).is_ok_and(|file| file.permissions().mode() & 0o004 != 0);
            if is_public && self.all.values().any(|context| context.token.is_some()) {
                fs::set_permissions(&self.path, fs::Permissions::from_mode(0o600))?;
            }

            let mut file = NewFile::create(&self.path)?;
            write!(file, "# Written by `tenure context` and `tenure login`.\n{text}")?;
            file.commit()
        };
        replace().map_err(|error| file_failure(&self.path, &error))
    }

    pub(crate) fn get(&self, name: &str) -> Result<&Context, Failure> {
        found(self.all.get(name), "context", name).map_err(|failure| {
            let names: Vec<&str> = self.all.keys().map(String::as_str).collect();
            failure.hint(match names[..] {
                [] => "there are no contexts yet: create one with `tenure login` or `tenure \
                    context put`"
                    .to_owned(),
                _ => format!("{} has the contexts {}", self.path.display(), names.join(", ")),
            })
        })
    }

    pub(crate) fn is_current(&self, name: &str) -> bool {
        self.current.as_deref() == Some(name)
    }
}

pub(super) fn file_failure(path: &Path, reason: &dyn Display) -> Failure {
    Failure::usage(format!("{}: {reason}", path.display()))
}
