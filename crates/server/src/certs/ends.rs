//! Warns before certificates of the operator expire, because only the operator can renew them.
//!
//! The log has one warning two weeks before, and one error when the certificate has expired. The
//! certificate stays in use, because the clock of this machine may be wrong.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tokio_rustls::rustls::pki_types::UnixTime;

use super::Facts;

/// In seconds.
const SOON: i64 = 14 * 24 * 3600;
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// When a certificate expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct End {
    /// Seconds since 1970.
    at: i64,
    has_come: bool,
}

impl End {
    /// `None` if there is enough time, or if the file cannot be read: whatever uses it reports
    /// that.
    fn of(file: &Path, now: i64) -> Option<Self> {
        // The first certificate is the member's own, and those of authorities follow.
        let at = Facts::read(file).ok()?.first()?.not_after;
        (at < now + SOON).then_some(Self { at, has_come: at < now })
    }

    fn log(self, file: &Path) {
        let when = Timestamp::from_second(self.at).map_or_else(|_| "?".to_owned(), |time| time.to_string());
        let file = file.display();
        if self.has_come {
            tracing::error!("the certificate in {file} has expired at {when}, and others refuse it: replace it");
        } else {
            tracing::warn!("the certificate in {file} expires at {when}: replace it before then");
        }
    }
}

/// Checks the certificates in these files regularly.
pub(crate) async fn watch(files: BTreeSet<PathBuf>) {
    if files.is_empty() {
        return;
    }
    let mut logged = vec![None; files.len()];
    loop {
        let (read, now) = (files.clone(), UnixTime::now().as_secs() as i64);
        let check = move || read.iter().map(|file| End::of(file, now)).collect::<Vec<_>>();
        // A network file system may be slow.
        let Ok(found) = tokio::task::spawn_blocking(check).await else { return };
        for ((file, end), before) in files.iter().zip(&found).zip(&logged) {
            if let Some(end) = end.filter(|_| end != before) {
                end.log(file);
            }
        }
        logged = found;
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn an_end_is_known_two_weeks_before() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cert");
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(2030, 1, 1);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        std::fs::write(&file, certificate.pem()).unwrap();
        let at = 1_893_456_000;
        assert_eq!(End::of(&file, at - SOON - 1), None);
        assert_eq!(End::of(&file, at - SOON + 1), Some(End { at, has_come: false }));
        assert_eq!(End::of(&file, at + 1), Some(End { at, has_come: true }));
        assert_eq!(End::of(directory.path(), at + 1), None);
    }
}
