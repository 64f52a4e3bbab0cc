//! What breaks when fencing tokens decrease, and how a restore keeps them growing.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use tenure_client::{Client, grpc};
use tenure_guard::files;
use tenure_runtime::backup::{self, RestoreConfig};
use tenure_server::{Config, Server};
use tenure_wire::tenure::v1::SnapshotSaveRequest;
use tonic::transport::Endpoint;

use crate::{Ending, Lane, Stage, Tone};

story!("restored-backup", play(1, Backup::Copy), play(9, Backup::Copy), play(9, Backup::Snapshot));

#[derive(Clone, Copy, PartialEq)]
enum Backup {
    Copy,
    Snapshot,
}

/// The lock service loses its disk and resumes from a backup, while a frozen worker still has a
/// token from before. `grants` is the number of locks granted between the backup and the disk loss.
async fn play(stage: Stage, grants: u32, kind: Backup) -> Result<Ending> {
    let locks = stage.lane("lock service");
    let storage = stage.lane("storage");
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let [data, saved, restored] =
        ["old", "backup", "restored"].map(|name| stage.directory().join(name));
    let report = stage.directory().join("report.txt");

    let (old, client) = serve(&data).await?;
    match kind {
        Backup::Copy => copy(&data, &saved)?,
        Backup::Snapshot => save(&old, &saved).await?,
    }
    locks.mark(Tone::Plain, "backup");

    // The storage sees a token that the backup does not know about.
    let mut token = 0;
    for _ in 0..grants {
        token = take_lock(&client).await?;
    }
    first.state(Tone::Held, format!("works, token {token}"));
    write(&first, &storage, &report, token, "monday", Holder::Current)?;
    first.state(Tone::Over, "frozen");

    old.stop().await;
    locks.state(Tone::Over, "its disk is lost");

    // A plain copy issues the same tokens again. A restore skips past them.
    let directory = match kind {
        Backup::Copy => saved,
        Backup::Snapshot => restore(saved, restored)?,
    };
    let (new, client) = serve(&directory).await?;
    locks.state(Tone::Plain, "resumes from the backup");

    let newer = take_lock(&client).await?;
    second.state(Tone::Held, format!("works, token {newer}"));
    write(&second, &storage, &report, newer, "tuesday", Holder::Current)?;

    first.state(Tone::Held, "wakes up, resumes");
    write(&first, &storage, &report, token, "monday", Holder::Former)?;
    new.stop().await;

    Ok(match std::fs::read_to_string(&report)?.as_str() {
        "tuesday" => Ending::new(0, "The storage accepted the new report and refused the old one."),
        _ if newer < token => Ending::new(1, "The storage now refuses every holder of the lock."),
        _ => Ending::new(
            1,
            "Two workers have the same token, and the old report replaced the new one.",
        ),
    })
}

/// Starts a separate server, because the story must stop it and cannot stop the `Stage`'s server.
async fn serve(directory: &Path) -> Result<(Server, Client)> {
    let config = Config::local(directory);
    let server = Server::start(config).await?;
    let client = Client::connect([server.address().to_string()]).await?;
    Ok((server, client))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir(to)?;
    for file in std::fs::read_dir(from)? {
        let file = file?;
        std::fs::copy(file.path(), to.join(file.file_name()))?;
    }
    Ok(())
}

/// Saves a snapshot, like `tenure backup save`.
async fn save(server: &Server, file: &Path) -> Result<()> {
    let channel = Endpoint::from_shared(format!("http://{}", server.address()))?.connect().await?;
    let mut pieces = grpc::stream(channel, &None, SnapshotSaveRequest { stale: false }).await?;
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.message().await? {
        bytes.extend_from_slice(&piece.bytes);
    }
    std::fs::write(file, bytes).context("the backup cannot be written")
}

/// Restores a snapshot, like `tenure restore --replace`.
fn restore(file: PathBuf, data_dir: PathBuf) -> Result<PathBuf> {
    let Config { name, cluster_token, .. } = Config::default();
    let config = RestoreConfig {
        newest_ms: 0,
        newest_revision: 0,
        data_dir,
        name,
        cluster_token,
        clone: false,
        revision: None,
        voters: 1,
        awaits_resume: false,
        revocation_list: Vec::new(),
    };
    let saved = backup::read(&file)?;
    backup::restore(saved.backup.machine, Some(saved.records), &config)?;
    Ok(config.data_dir)
}

/// Takes the lock and returns its token.
async fn take_lock(client: &Client) -> Result<u64> {
    let session = client.session().await?;
    let lock = session.lock("report").await?;
    let token = lock.token();
    lock.release().await?;
    session.end().await?;
    Ok(token)
}

/// Whether a worker still has the lock when it writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holder {
    Current,
    Former,
}

/// Writes the report under a token, and shows whether the storage decided rightly.
fn write(
    worker: &Lane,
    storage: &Lane,
    report: &Path,
    token: u64,
    text: &str,
    holder: Holder,
) -> Result<()> {
    let should_succeed = holder == Holder::Current;
    worker.sends(storage, Tone::Plain, format!("writes “{text}”"));
    let tone = |is_right| if is_right { Tone::Done } else { Tone::Wrong };
    match files::write(report, files::Token::new(token), text) {
        Ok(()) => storage.mark(tone(should_succeed), format!("stored, token {token}")),
        Err(error) if error.is_stale() => {
            let verdict = if should_succeed { "refused" } else { "protected" };
            storage.mark(tone(!should_succeed), format!("{verdict}: token {token} is stale"));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
