//! How members identify each other: by the secret of their cluster, by certificates of the
//! operator, or not at all.
//!
//! The first of these that exists is used:
//!
//! 1. the certificate of `--peer-cert`
//! 2. the secret that was given by a flag
//! 3. the secret in the data directory
//! 4. the secret that the members of a join token send
//! 5. a new secret, if this is the only member
//!
//! Otherwise peers use plain text, which is allowed between machines only with `--insecure`.
//!
//! If the members of a cluster that speaks plain text are given a secret, they switch to TLS one by
//! one. A member with the secret speaks TLS with others that have it, and plain text with the rest,
//! until the operator ends this (`tenure certs tls-only`).
//!
//! The secret is in the file `cluster-secret` of the data directory, which only its owner can read.
//! It is never in the log, in a snapshot or in a backup.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tenure_certs::authority::Secrets;
use tenure_machine::MemberId;

use crate::config::{PEERS_FILE, TLS_ONLY_FILE, TlsFiles};
use crate::driver::disk_fs::replace_file;
use crate::peers::join_token::JoinToken;
use crate::peers::{CERT_LIFETIME, PeerEvent, PeerTls, fetch_secrets};
use crate::{Config, StartError};

const FILE: &str = "cluster-secret";
/// While this file is in the data directory, members may also speak plain text.
const MIGRATION_FILE: &str = "members-without-tls";
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const NEW_SECRET_HINT: &str = ". If you have no copy: this is the only member, so delete the file, \
    and it makes a new secret. Logins and certificates that were made with the old one become \
    invalid";

/// The source of peer authentication that the flags and the data directory specify.
#[derive(Debug)]
pub enum TrustSource {
    Files(TlsFiles),
    Configured(Secrets),
    /// The secret is in the data directory.
    Stored,
    Join(Box<JoinToken>),
    Nothing,
}

/// How peer connections are secured.
pub enum PeerSecurity {
    Plain,
    Tls(Arc<PeerTls>),
    /// TLS, once another member has sent the secret.
    Join(Box<JoinToken>),
}

impl TrustSource {
    /// Chooses the first source that exists: a flag, the data directory, or the join token.
    pub fn of(config: &Config) -> Result<Self, StartError> {
        match (&config.peer_tls, &config.cluster_secret) {
            (Some(_), Some(_)) => {
                let reason = "members identify each other by the cluster secret or by --peer-cert: \
                    use only one of them";
                return Err(StartError::Setting(reason.to_owned()));
            }
            (Some(files), None) => return Ok(Self::Files(files.clone())),
            (None, Some(text)) => {
                return Secrets::parse(text).map(Self::Configured).map_err(StartError::Secret);
            }
            (None, None) => {}
        }

        if path(config).exists() {
            return Ok(Self::Stored);
        }

        let token =
            config.join.as_deref().map(JoinToken::decode).transpose().map_err(StartError::Join)?;
        if let Some(token) = token
            && token.authority.is_some()
        {
            return Ok(Self::Join(Box::new(token)));
        }

        // A member that has lost its secret must not fall back to plain text. Only a member that
        // authenticates its peers stores their addresses, so that file shows whether it used TLS.
        let has_used_tls =
            std::fs::metadata(config.data_dir.join(PEERS_FILE)).is_ok_and(|file| file.len() > 0);
        if has_used_tls {
            return Err(StartError::Secret(format!(
                "{} is missing, but this member has used TLS with the others: copy the file \
                from one of them, or use --cluster-secret-file or --peer-cert",
                path(config).display()
            )));
        }
        Ok(Self::Nothing)
    }

    pub fn is_secure(&self) -> bool {
        !matches!(self, Self::Nothing)
    }

    /// True if this member has used plain text with its peers, and has been given a secret since.
    pub fn is_migrating(&self, config: &Config, is_new: bool) -> bool {
        match self {
            // A member that has only lost its copy of the secret must not accept plain text.
            Self::Configured(_)
                if !path(config).exists() && !config.data_dir.join(PEERS_FILE).exists() =>
            {
                !is_new
            }
            Self::Configured(_) | Self::Stored => config.data_dir.join(MIGRATION_FILE).exists(),
            _ => false,
        }
    }

    /// Stores or generates the secret, and decides how peer connections are secured. Call this once
    /// the directory is known to belong to this member. `is_migrating` means that the cluster has
    /// used plain text so far, and is switching to TLS.
    pub fn resolve(
        self,
        config: &Config,
        member: MemberId,
        is_alone: bool,
        is_migrating: bool,
    ) -> Result<PeerSecurity, StartError> {
        if is_migrating && !is_alone {
            // Write the migration file before the secret. In the other order, a crash between the
            // two writes would make the next start assume that the cluster has always used TLS.
            std::fs::write(config.data_dir.join(MIGRATION_FILE), "")
                .map_err(|error| StartError::Secret(cannot_store(config, &error)))?;
        }

        // TLS reads the secret from the data directory, so a new secret is stored first.
        let wants_plain_text = config.as_etcd.as_ref().is_some_and(|etcd| etcd.plain_peers);
        let new_secrets = match self {
            Self::Files(files) => {
                let tls = PeerTls::load(files).map_err(StartError::PeerTls)?;
                return Ok(PeerSecurity::Tls(Arc::new(tls.with_data_dir(config.data_dir.clone()))));
            }
            Self::Join(token) => return Ok(PeerSecurity::Join(token)),
            Self::Configured(secrets) => Some(secrets),
            Self::Stored => None,
            Self::Nothing if is_alone && !wants_plain_text => {
                Some(Secrets::generate().map_err(StartError::Random)?)
            }
            Self::Nothing => return Ok(PeerSecurity::Plain),
        };
        if let Some(secrets) = new_secrets {
            store(config, &secrets)
                .map_err(|error| StartError::Secret(cannot_store(config, &error)))?;
        }

        tls(config, member).map(PeerSecurity::Tls).map_err(|reason| {
            // Suggest deleting the secret file only if this is the only member and the file is
            // readable. A member of a larger cluster would fall back to plain text, and an
            // unreadable file may hold an intact secret.
            let can_make_one = is_alone && std::fs::read(path(config)).is_ok();
            StartError::Secret(if can_make_one { reason + NEW_SECRET_HINT } else { reason })
        })
    }
}

impl PeerSecurity {
    /// Waits until there is a secret. `Err` means that this member cannot join; the reason was sent
    /// as an event.
    #[expect(clippy::result_unit_err, reason = "the event has the reason")]
    pub async fn wait(
        self,
        config: &Config,
        member: MemberId,
        send_event: &(impl Fn(PeerEvent) + Sync),
    ) -> Result<Option<Arc<PeerTls>>, ()> {
        let token = match self {
            Self::Plain => return Ok(None),
            Self::Tls(tls) => return Ok(Some(tls)),
            Self::Join(token) => token,
        };
        let secrets = fetch_secrets(&token, send_event).await.ok_or(())?;
        loop {
            let reason = match store(config, &secrets) {
                Ok(()) => match tls(config, member) {
                    Ok(tls) => return Ok(Some(tls)),
                    Err(reason) => reason,
                },
                Err(error) => cannot_store(config, &error),
            };
            tracing::error!("{reason}; trying again");
            tokio::time::sleep(STORE_RETRY_INTERVAL).await;
        }
    }
}

pub(super) fn path(config: &Config) -> PathBuf {
    config.data_dir.join(FILE)
}

fn tls(config: &Config, member: MemberId) -> Result<Arc<PeerTls>, String> {
    let tls = PeerTls::of_secret(path(config), member, CERT_LIFETIME)?
        .with_data_dir(config.data_dir.clone());
    Ok(Arc::new(
        tls.with_migration(
            config.data_dir.join(MIGRATION_FILE),
            config.data_dir.join(TLS_ONLY_FILE),
        ),
    ))
}

fn cannot_store(config: &Config, error: &io::Error) -> String {
    format!("cannot store the cluster secret in {}: {error}", path(config).display())
}

fn store(config: &Config, secrets: &Secrets) -> io::Result<()> {
    replace_file(config, FILE, secrets.to_text().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_copy_of_the_secret_does_not_allow_plain_text() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { data_dir: directory.path().to_owned(), ..Config::default() };
        let trust = TrustSource::Configured(Secrets::generate().unwrap());
        assert!(trust.is_migrating(&config, false));
        std::fs::write(directory.path().join(PEERS_FILE), "n1=h:1\n").unwrap();
        assert!(matches!(TrustSource::of(&config), Err(StartError::Secret(_))));
        assert!(!trust.is_migrating(&config, false));
    }

    #[test]
    fn only_a_single_member_is_advised_to_make_a_new_secret() {
        let directory = tempfile::tempdir().unwrap();
        let config =
            Config { data_dir: directory.path().to_owned(), fsync: false, ..Config::default() };
        let resolve =
            |trust: TrustSource, is_alone| trust.resolve(&config, MemberId(1), is_alone, false);
        for damaged in ["", "tenure-secret1-AAAA"] {
            std::fs::write(path(&config), damaged).unwrap();
            for is_alone in [true, false] {
                let reason = resolve(TrustSource::Stored, is_alone).err().unwrap().to_string();
                assert_eq!(reason.contains("delete the file"), is_alone, "{reason}");
            }
        }
        std::fs::remove_file(path(&config)).unwrap();
        let reason = resolve(TrustSource::Stored, true).err().unwrap().to_string();
        assert!(!reason.contains("delete the file"), "{reason}");
        assert!(
            matches!(resolve(TrustSource::Nothing, true), Ok(PeerSecurity::Tls(_))),
            "the advice helps"
        );
    }
}
