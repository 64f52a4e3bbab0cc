//! `tenure certs`: certificates issued by the cluster's own authority.
//!
//! The authority is derived from the cluster's secret, so these commands need the secret and no
//! server. By default they read it from the data directory of a member on this machine.

use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use jiff::Timestamp;
use tenure_certs::{CertFiles, CertInfo, Certs, CertsError};
use tenure_client::file::NewFile;
use tenure_runtime::config::{REVOKED_FILE, TLS_ONLY_FILE};

use crate::commands::serve::{SECRET_VARIABLE, read_cluster_secret};
use crate::common::{long_duration, quoted};
use crate::error::{CommandResult, Failure, exit};

#[derive(Debug, clap::Args)]
pub(crate) struct DataDirArg {
    /// Data directory of a member of this machine [default: ~/.local/share/tenure/server]
    #[arg(long, env = "TENURE_DATA_DIR", hide_env_values = true, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl DataDirArg {
    fn path(&self) -> Result<PathBuf, Failure> {
        crate::data_dir::SERVER.or_flag(self.data_dir.as_deref())
    }
}

/// Where the cluster secret is read from.
#[derive(Debug, clap::Args)]
pub(crate) struct SecretSource {
    #[command(flatten)]
    directory: DataDirArg,
    /// File with the secret of the cluster [default: the one in the data directory]
    #[arg(long, env = "TENURE_CLUSTER_SECRET_FILE", hide_env_values = true, value_name = "FILE")]
    cluster_secret_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct IssueArgs {
    #[command(flatten)]
    secret_source: SecretSource,
    /// Directory for the files; created if it does not exist
    #[arg(long, default_value = ".", value_name = "DIR")]
    out: PathBuf,
    /// How long the certificate is valid
    #[arg(long, default_value = "365d", value_parser = long_duration, value_name = "DURATION")]
    valid_for: Duration,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum CertsCommand {
    /// Print the certificate of the authority, with which clients verify members (PEM)
    Ca(SecretSource),
    /// Make a certificate that identifies a client to the members
    Client {
        /// User name of the client
        name: String,
        #[command(flatten)]
        issue: IssueArgs,
    },
    /// Make a certificate for the client port of members, or for a proxy in front of them
    ///
    /// `tenure serve --auto-tls` does not need it, because it makes its own.
    Server {
        /// Host names and addresses that clients connect to
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST,...")]
        host: Vec<String>,
        #[command(flatten)]
        issue: IssueArgs,
    },
    /// Show what the certificates in a file are for, and until when
    Show { file: PathBuf },
    /// Refuse a client's certificate from now on
    ///
    /// The member with this data directory closes the client's open connections within a minute.
    /// Each member has its own list: run this command on each, or copy the file `revoked.crl`.
    Revoke {
        /// Certificates to revoke (PEM)
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        secret_source: SecretSource,
        /// Revocation list to add them to [default: revoked.crl in the data directory]
        #[arg(long, value_name = "FILE")]
        crl: Option<PathBuf>,
    },
    /// Stop accepting plain text where TLS is on, from clients and from members
    ///
    /// This takes effect within seconds, and also holds after a restart. Run it on each member when
    /// the last client has moved to TLS.
    TlsOnly {
        #[command(flatten)]
        directory: DataDirArg,
        /// Accept plain text again where it was allowed
        #[arg(long)]
        undo: bool,
    },
}

/// Runs `tenure certs`: issues, shows or revokes certificates, and prints how to use the result.
pub(crate) fn run(command: CertsCommand) -> CommandResult {
    match command {
        CertsCommand::Ca(secret_source) => out!("{}", secret_source.certs()?.ca().trim_end()),
        CertsCommand::Client { name, issue } => {
            let certs = issue.secret_source.certs()?;
            let files = certs.client(&name, issue.valid_for).map_err(usage_failure)?;
            let [cert, key, ca] = issue.write(&name, &files)?;

            out!("client `{name}`: {cert}, {key}; the members' authority: {ca}");
            out!(
                "try it: tenure --cacert {ca} --cert {cert} --key {key} --endpoints \
                 https://HOST:PORT status"
            );
        }
        CertsCommand::Server { host, issue } => {
            let certs = issue.secret_source.certs()?;
            let files = certs.server(&host, issue.valid_for).map_err(usage_failure)?;
            let [cert, key, ca] = issue.write(&host[0], &files)?;

            out!("for {}: {cert}, {key}; clients trust it with --cacert {ca}", host.join(", "));
            out!("start a member with it: tenure serve --cert-file {cert} --key-file {key}");
        }
        CertsCommand::Show { file } => {
            for info in CertInfo::read(&file).map_err(Failure::usage)? {
                show(&info);
            }
        }
        CertsCommand::Revoke { files, secret_source, crl } => {
            let certs = secret_source.certs()?;
            let list = match crl {
                Some(list) => list,
                None => secret_source.directory.path()?.join(REVOKED_FILE),
            };
            for file in files {
                let (text, revoked) = certs.revoke(&list, &file).map_err(usage_failure)?;
                write_for_member(&list, &text)?;
                for certificate in &revoked {
                    out!("revoked: {certificate}");
                }
            }
            out!("the list is {}: every member needs it", list.display());
        }
        CertsCommand::TlsOnly { directory, undo } => tls_only(&directory.path()?, undo)?,
    }
    Ok(ExitCode::SUCCESS)
}

impl SecretSource {
    fn certs(&self) -> Result<Certs, Failure> {
        if let Some(text) = read_cluster_secret(self.cluster_secret_file.as_deref())? {
            return Certs::new(&text).map_err(usage_failure);
        }

        let stored_secret = self.directory.path()?.join("cluster-secret");
        let text = tenure_text::read(&stored_secret).map_err(|error| {
            Failure::usage(format!(
                "cannot find the cluster's secret: {}: {error}",
                stored_secret.display()
            ))
            .hint(format!(
                "run this on the machine of a member with --data-dir DIR, or use \
                 --cluster-secret-file FILE or {SECRET_VARIABLE}"
            ))
        })?;
        Certs::new(&text).map_err(usage_failure)
    }
}

impl IssueArgs {
    /// Writes the certificate, its key and the CA certificate, and returns the three file names.
    fn write(&self, name: &str, files: &CertFiles) -> Result<[String; 3], Failure> {
        let stem = file_stem(name);
        std::fs::create_dir_all(&self.out).map_err(|error| cannot_write(&self.out, &error))?;
        let path = |ending: &str| self.out.join(format!("{stem}{ending}"));
        let cert = path(".crt");
        let key = path(".key");
        let ca = self.out.join("ca.crt");

        // Write the key first, so that a program that waits for the certificate finds both files.
        write(&key, &files.key, 0o600)?;
        write(&cert, &files.cert, 0o644)?;
        write(&ca, &files.ca, 0o644)?;

        // The names appear in printed commands that people copy into a shell.
        Ok([cert, key, ca].map(|file| quoted(&file.display().to_string())))
    }
}

/// The file name for a certificate, without its extension. Special characters are escaped as in a
/// URL, so that two names never share a file.
fn file_stem(name: &str) -> String {
    // `ca.crt` is the authority's file, and a leading dot would hide the file.
    if name == "ca" {
        return "ca%".to_owned();
    }
    let is_plain = |at: usize, c: char| {
        c.is_alphanumeric() || matches!(c, '-' | '_' | '@') || (c == '.' && at > 0)
    };
    let word = |(at, c): (usize, char)| {
        if is_plain(at, c) {
            c.to_string()
        } else {
            c.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect()
        }
    };
    name.char_indices().map(word).collect()
}

/// Writes a file for a member to read. A new file gets the owner of its directory, because the
/// member may run as another user.
fn write_for_member(file: &Path, text: &str) -> Result<(), Failure> {
    let is_new = !file.exists();
    write(file, text, 0o600)?;
    if is_new
        && let Some(directory) =
            file.parent().and_then(|directory| std::fs::metadata(directory).ok())
    {
        // Only root can change the owner, and only root needs to, so errors are ignored.
        let _ = std::os::unix::fs::chown(file, Some(directory.uid()), Some(directory.gid()));
    }
    Ok(())
}

/// Replaces the file atomically, because a member may be reading it. `mode` is for a new file.
fn write(file: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let written = || {
        let mut new = NewFile::create(file)?;
        new.write_all(text.as_bytes())?;
        if let Some(unfinished) = new.temp_path() {
            std::fs::set_permissions(unfinished, Permissions::from_mode(mode))?;
        }
        new.commit()
    };
    written().map_err(|error| cannot_write(file, &error))
}

fn cannot_write(file: &Path, error: &std::io::Error) -> Failure {
    Failure::new(exit::FAILURE, format!("{} cannot be written: {error}", file.display()))
}

fn usage_failure(error: CertsError) -> Failure {
    Failure::usage(error.to_string())
}

fn show(facts: &CertInfo) {
    let day = |seconds| {
        Timestamp::from_second(seconds).map_or_else(|_| "?".to_owned(), |time| time.to_string())
    };
    let now = Timestamp::now().as_second();
    let state = match (now < facts.not_before, now > facts.not_after) {
        (true, _) => ", NOT VALID YET",
        (_, true) => ", EXPIRED",
        _ => "",
    };
    out!("{}", if facts.owner.is_empty() { "without a common name" } else { &facts.owner });
    if let Some(role) = facts.role {
        out!("  for: {role}");
    }
    out!("  valid: {} to {}{state}", day(facts.not_before), day(facts.not_after));
    if !facts.names.is_empty() {
        out!("  names: {}", facts.names.join(", "));
    }
    out!("  by: {}, serial number {}", facts.issuer, facts.serial);
}

fn tls_only(data_dir: &Path, undo: bool) -> Result<(), Failure> {
    let file = data_dir.join(TLS_ONLY_FILE);
    if !data_dir.join("identity").exists() {
        return Err(Failure::usage(format!(
            "{} is not the data directory of a member",
            data_dir.display()
        ))
        .hint("use the same --data-dir DIR as for `tenure serve`"));
    }
    if undo {
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(cannot_write(&file, &error));
            }
            _ => out!("this member accepts plain text again where its flags allow it"),
        }
        return Ok(());
    }
    write_for_member(&file, "")?;
    out!("this member no longer accepts plain text where TLS is on");
    out!(
        "if it runs with --insecure, restart it too: until then the list of members shows it with \
         http://"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::file_stem;

    #[test]
    fn two_names_never_share_a_file() {
        let names =
            ["a/b", "a_b", "a b", "a%2Fb", ".a", "a", "ca", "ca_", "ca%", "é", "b.example.org"];
        let stems = names.map(file_stem);
        assert_eq!(
            stems.iter().collect::<std::collections::BTreeSet<_>>().len(),
            names.len(),
            "{stems:?}"
        );
        assert!(
            stems.iter().all(|stem| !stem.contains('/') && !stem.starts_with('.')),
            "{stems:?}"
        );
        assert_eq!((&*stems[0], &*stems[10]), ("a%2Fb", "b.example.org"));
    }
}
