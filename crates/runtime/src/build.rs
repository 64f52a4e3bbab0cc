//! Distinguishes builds that have the same version number, for the check of a replay.

use std::fs::File;
use std::io::{self, Read};
use std::sync::LazyLock;

use sha2::{Digest as _, Sha256};
use tenure_platform::PLATFORM;

/// The type and the owner of the ELF note that precede a build id, in little-endian files.
const BUILD_ID_NOTE: &[u8] = b"\x03\0\0\0GNU\0";
/// Linkers put that note into the first page, so that core dumps have it.
const HEAD_BYTES: u64 = 4_096;
const ID_BYTES: usize = 6;

/// The version and the build of this program, such as `0.1.0 (build 1a2b3c4d5e6f)`. Only the
/// version if the program cannot read its own file.
pub fn release_and_build() -> String {
    static BUILD: LazyLock<Option<String>> =
        LazyLock::new(|| File::open(PLATFORM.current_exe()).and_then(build_id).ok());
    let release = tenure_machine::release();
    BUILD.as_ref().map_or_else(|| release.to_owned(), |build| format!("{release} (build {build})"))
}

/// The start of the linker's build id, or else of the file's digest.
fn build_id(mut program: impl Read) -> io::Result<String> {
    let hex = |id: &[u8]| hex::encode(&id[..ID_BYTES]);
    let mut head = Vec::new();
    program.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    let mut windows = head.windows(BUILD_ID_NOTE.len() + ID_BYTES);
    if let Some(id) = windows.find_map(|window| window.strip_prefix(BUILD_ID_NOTE)) {
        return Ok(hex(id));
    }

    program.read_to_end(&mut head)?;
    Ok(hex(&Sha256::digest(head)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_build_id_every_byte_counts() {
        let id =
            |head: &[u8], last: u8| build_id(&[head, &[1; 10_000], &[last]].concat()[..]).unwrap();
        assert_ne!(id(b"", 1), id(b"", 2));
        assert_eq!(id(BUILD_ID_NOTE, 2), "010101010101");
    }
}
