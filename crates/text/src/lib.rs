//! Reads text files as people save them.
//!
//! Editors on Windows begin UTF-8 with a byte order mark, and PowerShell writes UTF-16. Neither is
//! visible, so every file that a person may have written is decoded here.
#![cfg_attr(test, allow(clippy::unwrap_used))]

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use rustls_pki_types::pem::{PemObject, SectionKind};

/// Far more than any settings, password or bundle of certificates.
const BYTES_MAX: u64 = 64 << 20;

/// Reads a whole file of at most 64 MiB.
///
/// # Errors
/// Those of the file system, or that the file is too large.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is larger than 64 MiB"));
    }
    Ok(bytes)
}

/// Reads a text file.
///
/// # Errors
/// Those of [`read_bytes`] and [`decode`].
pub fn read(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?)
}

/// Decodes UTF-8, or the encoding that a byte order mark names. The mark is dropped.
///
/// # Errors
/// If the bytes are not valid in that encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    match decode_with_errors(bytes) {
        (text, false) => Ok(text),
        (_, true) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "it is not text: save it as UTF-8"))
        }
    }
}

/// Like [`decode`], for formats whose comments may be in any encoding. Invalid bytes are replaced.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    decode_with_errors(bytes).0
}

fn decode_with_errors(bytes: &[u8]) -> (String, bool) {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    (text.into_owned(), has_errors)
}

/// Whether a file has anything that looks like a PEM block.
#[must_use]
pub fn is_pem(file: &[u8]) -> bool {
    decode_lossy(file).contains("-----BEGIN ")
}

/// The blocks of one kind in a PEM file, in their order.
///
/// # Errors
/// If any block is damaged, or would be skipped. A skipped revocation list lets its certificates
/// in, and the parser only sees a block at the start of a line.
pub fn pem<T: PemObject>(file: &[u8]) -> Result<Vec<T>, String> {
    let text = decode_lossy(file);
    // Both DER and UTF-16 have bytes below a tab, and the parser would take them for a comment.
    // After a mark of UTF-16, a block in UTF-8 is decoded as other letters.
    let is_utf16 = file.starts_with(b"\xff\xfe") || file.starts_with(b"\xfe\xff");
    let hides_block = is_utf16 && String::from_utf8_lossy(file).contains("-----BEGIN ");
    if hides_block || text.contains(|character| character < '\t') {
        return Err("a part of it is binary, or text in another encoding: convert each part to \
            PEM in UTF-8 before you join them"
            .to_owned());
    }

    let blocks = <(SectionKind, Vec<u8>)>::pem_slice_iter(text.as_bytes());
    let blocks = blocks
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| format!("a block cannot be read ({error}): {WHOLE_LINES}"))?;

    // A word processor replaces dashes. OpenSSL writes parameters before some keys, and TLS has no
    // use for them.
    let text = text.replace(|character: char| !character.is_ascii(), "-");
    let marks = |word: &str| {
        let labels = text.split(word).skip(1).filter_map(|rest| rest.split('-').next());
        labels.filter(|label| !label.ends_with(" PARAMETERS")).count()
    };
    let present = marks("-BEGIN ").max(marks("-END "));
    if blocks.len() < present {
        return Err(format!(
            "only {} of its {present} blocks can be read: {WHOLE_LINES}, and name a certificate, \
             an unencrypted key or a revocation list",
            blocks.len()
        ));
    }
    Ok(blocks.into_iter().filter_map(|(kind, der)| T::from_pem(kind, der)).collect())
}

const WHOLE_LINES: &str = "each `-----BEGIN` and `-----END` must be alone on its line, with \
    plain dashes, and no spaces or byte order mark before it";

#[cfg(test)]
mod tests {
    use rustls_pki_types::CertificateRevocationListDer;

    use super::*;

    const LIST: &str = "-----BEGIN X509 CRL-----\nAQID\n-----END X509 CRL-----\n";

    fn as_utf16(text: &str) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    fn count_lists(file: impl AsRef<[u8]>) -> Result<usize, String> {
        pem::<CertificateRevocationListDer<'_>>(file.as_ref()).map(|lists| lists.len())
    }

    #[test]
    fn text_from_windows_reads_like_any_other() {
        for file in ["größe".into(), "\u{feff}größe".into(), as_utf16("größe")] {
            assert_eq!(decode(&file).unwrap(), "größe");
        }

        assert!(decode(b"gr\xf6\xdfe").unwrap_err().to_string().contains("UTF-8"));
    }

    #[test]
    fn an_endless_file_is_refused() {
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn every_block_of_a_usual_file_is_read() {
        let two = LIST.repeat(2);
        let parameters = LIST.replace("X509 CRL", "EC PARAMETERS");

        for file in [
            two.clone().into_bytes(),
            format!("\u{feff}{two}").replace('\n', "\r\n").into(),
            as_utf16(&two),
            format!("Issuer: us\n{parameters}{LIST}\n{}", LIST.trim_end()).into(),
        ] {
            assert_eq!(count_lists(file), Ok(2));
        }
    }

    #[test]
    fn a_file_with_a_block_that_would_be_skipped_is_refused() {
        for second in [
            format!("\u{feff}{LIST}"),
            format!("  {LIST}"),
            LIST.replacen('-', "", 1),
            LIST.replace("-----", "\u{2014}\u{2013}"),
            LIST.replace("X509 CRL", "CRL"),
            LIST.replace("-----END X509 CRL-----\n", ""),
        ] {
            assert!(count_lists(format!("{LIST}{second}")).is_err(), "{second}");
        }

        assert!(count_lists(format!("{}{LIST}", LIST.trim_end())).is_err());
    }

    #[test]
    fn a_file_with_a_part_in_another_encoding_is_refused() {
        for part in [as_utf16(LIST), vec![0x30, 0x03, 0x02, 0x01, 0x01]] {
            let error = count_lists([LIST.as_bytes(), &part].concat()).unwrap_err();

            assert!(error.contains("another encoding"), "{error}");
        }

        assert!(count_lists([as_utf16(LIST), LIST.into()].concat()).is_err());
    }
}
