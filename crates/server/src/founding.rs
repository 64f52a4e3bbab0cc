//! Keeps members that have lost all disks from founding an empty cluster beside their backup.

use std::time::Duration;

use tenure_runtime::driver::handle::Handle;
use tenure_runtime::{Config, Consistency};

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The obstacle until the location has been read. `None` for a member that need not look.
pub(crate) fn first_obstacle(config: &Config) -> Option<String> {
    (config.backup.is_some() && config.join.is_none())
        .then(|| "it is still looking for a backup".to_owned())
}

/// Keeps the member's obstacle up to date, until it has data.
pub(crate) async fn watch_backup(config: Config, handle: Handle) {
    let Some(location) = &config.backup else { return };
    while !matches!(
        handle.query(Consistency::Stale, |view| view.member.is_empty()).await,
        Ok(false)
    ) && !handle.is_stopping()
    {
        handle.set_founding_obstacle(location.founding_obstacle(&config).await).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
