//! Explains why the driver refuses a database's certificate. Many that `psql` accepts are made
//! by a short recipe for OpenSSL, and lack what rustls needs.

/// Words in the messages of rustls, which the driver hides behind an IO error, and what to do.
const REMEDIES: [(&[&str], &str); 5] = [
    (
        &["UnsupportedCertVersion"],
        "it has X.509 version 1. Sign it again with an extension, which makes it version 3: \
         `openssl x509 -req -extfile <(echo subjectAltName=DNS:HOST) ...`",
    ),
    (
        &["CaUsedAsEndEntity"],
        "it is also an authority, as `openssl req -x509` makes it by default. Create it again with \
         `-addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST`",
    ),
    (
        &["NotValidForName", "not valid for"],
        "the host in the URL must be among its subject alternative names, and the common name does \
         not count. Use such a name, or create it again with `subjectAltName=DNS:HOST`",
    ),
    (
        &["UnknownIssuer"],
        "its authority is not trusted. Add `sslrootcert=FILE` to the URL, or for MySQL \
         `ssl-ca=FILE`",
    ),
    (
        &["UnsupportedSignatureAlgorithm", "BadSignature", "HandshakeFailure"],
        "its key or signature may be unsupported. Use RSA with at least 2048 bits, P-256, P-384 or \
         Ed25519, with SHA-256 or SHA-384",
    ),
];

/// What to do, if the error is about the database's certificate.
pub(super) fn certificate_problem(error: &sqlx::Error) -> Option<&'static str> {
    if !matches!(error, sqlx::Error::Io(_) | sqlx::Error::Tls(_)) {
        return None;
    }

    let text = error.to_string();
    let applies = |words: &[&str]| words.iter().any(|word| text.contains(word));
    REMEDIES.iter().find(|(words, _)| applies(words)).map(|(_, remedy)| *remedy)
}
