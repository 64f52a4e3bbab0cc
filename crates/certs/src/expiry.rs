//! Warns before operator-supplied certificates expire, because only the operator can renew them.
//!
//! A warning is logged two weeks before expiry, and an error once the certificate has expired. The
//! certificate stays in use, because this machine's clock may be wrong.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tokio_rustls::rustls::pki_types::UnixTime;

use crate::CertInfo;

/// How long before a certificate's expiry the warning is logged.
const WARN_BEFORE_SECONDS: i64 = 14 * 24 * 3600;
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// When a certificate expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Expiry {
    /// The expiry time, in seconds since 1970.
    at: i64,
    has_expired: bool,
}

impl Expiry {
    /// Reads a certificate's expiry. Returns `None` if it does not expire soon, or if the file is
    /// unreadable (the code that loads the certificate reports that).
    fn of(file: &Path, now: i64) -> Option<Self> {
        // The first certificate is the member's own; CA certificates follow it.
        let at = CertInfo::read(file).ok()?.first()?.not_after;
        (at < now + WARN_BEFORE_SECONDS).then_some(Self { at, has_expired: at < now })
    }

    fn log(self, file: &Path) {
        let when = Timestamp::from_second(self.at).map_or_else(|_| "?".to_owned(), |time| time.to_string());
        let file = file.display();
        if self.has_expired {
            tracing::error!("the certificate in {file} has expired at {when}, and others refuse it: replace it");
        } else {
            tracing::warn!("the certificate in {file} expires at {when}: replace it before then");
        }
    }
}

/// Checks the certificates in these files regularly.
pub async fn watch(files: BTreeSet<PathBuf>) {
    if files.is_empty() {
        return;
    }
    let mut logged = vec![None; files.len()];
    loop {
        let (read, now) = (files.clone(), UnixTime::now().as_secs() as i64);
        let check = move || read.iter().map(|file| Expiry::of(file, now)).collect::<Vec<_>>();
        // Read the files on a blocking thread, because a network file system may be slow.
        let Ok(found) = tokio::task::spawn_blocking(check).await else { return };
        for ((file, expiry), before) in files.iter().zip(&found).zip(&logged) {
            if let Some(expiry) = expiry.filter(|_| expiry != before) {
                expiry.log(file);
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
    fn expiry_is_detected_two_weeks_ahead() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cert");
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(2030, 1, 1);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        std::fs::write(&file, certificate.pem()).unwrap();
        let at = 1_893_456_000;
        assert_eq!(Expiry::of(&file, at - WARN_BEFORE_SECONDS - 1), None);
        assert_eq!(Expiry::of(&file, at - WARN_BEFORE_SECONDS + 1), Some(Expiry { at, has_expired: false }));
        assert_eq!(Expiry::of(&file, at + 1), Some(Expiry { at, has_expired: true }));
        assert_eq!(Expiry::of(directory.path(), at + 1), None);
    }
}
