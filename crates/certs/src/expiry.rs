//! Finds operator-supplied certificates that expire soon, because only the operator can renew them.
//!
//! An expired certificate stays in use, because this machine's clock may be wrong.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::{CertInfo, crypto_provider, key, own_chain, read};

/// The files that an operator has supplied for one port.
#[derive(Debug)]
pub struct CertFiles {
    /// The member's certificate chain, and its key. Others refuse it once any part has expired.
    pair: Option<(PathBuf, PathBuf)>,
    /// Trusted authorities. Old ones do no harm while a valid one is left.
    authorities: Option<PathBuf>,
    /// When each file expires, in seconds since 1970, as of the last time that all were usable.
    in_use: Vec<(PathBuf, i64)>,
}

/// A file that expires soon, or has expired.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    pub file: PathBuf,
    /// The time of expiry, as in RFC 3339.
    pub at: String,
    pub has_expired: bool,
}

impl CertFiles {
    pub fn new(pair: Option<(PathBuf, PathBuf)>, authorities: Option<PathBuf>) -> Self {
        Self { pair, authorities, in_use: Vec::new() }
    }

    /// Reads the files, and returns each expiry that is less than `within` after `now`, in seconds
    /// since 1970. If the files cannot be used, the port keeps the earlier ones, so those count.
    pub fn expiring(&mut self, now: i64, within: Duration) -> Vec<Expiry> {
        if let Some(times) = self.read_times() {
            self.in_use = times;
        }
        let expiry = |(file, at): &(PathBuf, i64)| {
            let time = Timestamp::from_second(*at)
                .ok()
                .filter(|_| *at < now.saturating_add_unsigned(within.as_secs()))?;
            Some(Expiry { file: file.clone(), at: time.to_string(), has_expired: *at < now })
        };
        self.in_use.iter().filter_map(expiry).collect()
    }

    fn read_times(&self) -> Option<Vec<(PathBuf, i64)>> {
        let times_in =
            |file: &Path| Some(CertInfo::read(file).ok()?.into_iter().map(|info| info.not_after));

        let mut times = Vec::new();
        if let Some((cert, key_file)) = &self.pair {
            let chain = own_chain(cert, &read(cert).ok()?).ok()?;
            let key = key(key_file, &read(key_file).ok()?).ok()?;
            CertifiedKey::from_der(chain, key, &crypto_provider()).ok()?;
            times.push((cert.clone(), times_in(cert)?.min()?));
        }

        if let Some(file) = &self.authorities {
            times.push((file.clone(), times_in(file)?.max()?));
        }
        Some(times)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    const YEAR_2030: i64 = 1_893_456_000;
    const WITHIN: Duration = Duration::from_secs(100);

    fn expiring_in(year: i32, key: &KeyPair) -> String {
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(year, 1, 1);
        params.self_signed(key).unwrap().pem()
    }

    /// Writes a key and a chain that expires in 2030.
    fn write_pair(directory: &Path) -> (PathBuf, PathBuf) {
        let (cert, key, pair) =
            (directory.join("cert"), directory.join("key"), KeyPair::generate().unwrap());
        std::fs::write(&cert, [2040, 2030].map(|year| expiring_in(year, &pair)).concat()).unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        (cert, key)
    }

    #[test]
    fn a_chain_expires_with_its_first_certificate_and_authorities_with_their_last() {
        let directory = tempfile::tempdir().unwrap();
        let (cert, key) = write_pair(directory.path());
        let mut files = CertFiles::new(Some((cert.clone(), key)), None);
        let mut chain = |now| files.expiring(now, WITHIN).pop().map(|it| (it.at, it.has_expired));
        assert_eq!(chain(YEAR_2030 - 101), None);
        assert_eq!(chain(YEAR_2030 - 99), Some(("2030-01-01T00:00:00Z".to_owned(), false)));
        assert_eq!(chain(YEAR_2030 + 1), Some(("2030-01-01T00:00:00Z".to_owned(), true)));
        assert_eq!(CertFiles::new(None, Some(cert)).expiring(YEAR_2030 + 1, WITHIN), []);
    }

    #[test]
    fn a_renewal_that_cannot_be_used_does_not_count() {
        let directory = tempfile::tempdir().unwrap();
        let (cert, key) = write_pair(directory.path());
        let mut files = CertFiles::new(Some((cert.clone(), key.clone())), None);
        let mut count = || files.expiring(YEAR_2030, WITHIN).len();
        assert_eq!(count(), 1);
        std::fs::remove_file(&cert).unwrap();
        assert_eq!(count(), 1);
        let new = KeyPair::generate().unwrap();
        std::fs::write(&cert, expiring_in(2040, &new)).unwrap();
        assert_eq!(count(), 1, "the key is still the old one");
        std::fs::write(&key, new.serialize_pem()).unwrap();
        assert_eq!(count(), 0);
    }
}
