//! A list with one item on each line, as people save and join such files.

use crate::common::read_file;
use crate::error::Failure;

const BYTE_ORDER_MARK: char = '\u{feff}';
/// Windows' `copy a+b` ends its result with this.
const END_OF_FILE: char = '\x1a';
/// The byte order mark of a part in the other kind of UTF-16.
const SWAPPED_MARK: char = '\u{fffe}';
const NOT_IN_A_LINE: [char; 5] = ['\0', '\r', BYTE_ORDER_MARK, END_OF_FILE, SWAPPED_MARK];
const MIXED: &str = "convert each part to UTF-8 before you join them";

/// A list in which no line can be misread.
pub(crate) struct Lines {
    text: String,
    line_end: char,
}

impl Lines {
    pub(crate) fn from_standard_input() -> Result<Self, Failure> {
        Self::decode(&read_file("-".as_ref())?)
            .map_err(|reason| Failure::usage(format!("cannot read standard input: {reason}")))
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        check_one_encoding(bytes)?;

        // Old spreadsheets on a Mac end each line with only a carriage return.
        let text = tenure_text::decode(bytes).map_err(|error| error.to_string())?;
        let lines = Self { line_end: if text.contains('\n') { '\n' } else { '\r' }, text };

        for (number, line) in (1..).zip(lines.with_blanks()) {
            let problem = match line.chars().find(|it| NOT_IN_A_LINE.contains(it)) {
                None => continue,
                Some('\0') => format!("a NUL byte, so it is binary or UTF-16: {MIXED}"),
                Some('\r') => {
                    "a carriage return in its middle: use one kind of line end".to_owned()
                }
                Some(SWAPPED_MARK) => format!("another encoding: {MIXED}"),
                Some(_) => {
                    "a byte order mark or a Ctrl-Z in its middle: end each file with a line break \
                    before you join them"
                        .to_owned()
                }
            };
            return Err(format!("line {number} has {problem}"));
        }
        Ok(lines)
    }

    /// The lines that are not blank.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.with_blanks().filter(|line| !line.trim().is_empty())
    }

    /// Each of several joined files may begin with a byte order mark.
    fn with_blanks(&self) -> impl Iterator<Item = &str> {
        let lines = self.text.trim_end_matches(END_OF_FILE).split(self.line_end);
        lines.map(|line| {
            line.trim_start_matches([BYTE_ORDER_MARK, END_OF_FILE]).trim_end_matches('\r')
        })
    }
}

/// After a mark of UTF-16, a part in another encoding would be decoded as other letters. It has no
/// NUL byte, which every line end in UTF-16 has.
pub(crate) fn check_one_encoding(bytes: &[u8]) -> Result<(), String> {
    let ([0xff, 0xfe, text @ ..] | [0xfe, 0xff, text @ ..]) = bytes else { return Ok(()) };
    if text.rsplit(|byte| *byte == 0).next().unwrap_or_default().len() <= 1 {
        return Ok(());
    }

    Err(format!(
        "it begins in UTF-16, and may end in another encoding: {MIXED}. If it is all UTF-16, end it \
         with a line break"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn a_list_has_the_same_lines_however_it_was_saved_or_joined() {
        for file in [
            "ada\nböb".into(),
            "ada\r\n\r\n  \r\nböb\r\r\n".into(),
            "ada\rböb\r".into(),
            "\u{feff}ada\r\n\u{feff}böb\r\n\x1a".into(),
            "ada\r\n\x1aböb\r\n\x1a".into(),
            utf16("\u{feff}ada\r\n\u{feff}böb\r\n"),
            utf16("\u{feff}ada\r\nböb"),
        ] {
            assert_eq!(Vec::from_iter(Lines::decode(&file).unwrap().iter()), ["ada", "böb"]);
        }
    }

    #[test]
    fn a_list_that_could_be_misread_is_refused_with_the_cause() {
        for (file, cause) in [
            ([b"ada\n".into(), utf16("bob\r\n")].concat(), "line 2 has a NUL byte"),
            ([utf16("\u{feff}ada\r\n"), b"bob\n".into()].concat(), "another encoding"),
            ([utf16("\u{feff}ada\r\n"), b"cyd1".into()].concat(), "another encoding"),
            ([utf16("\u{feff}ada\r\n"), b"b\xf6b\r\n\x1a".into()].concat(), "another encoding"),
            (b"\xff\xfea\0\n\0\xfe\xff\0b\0\n".into(), "another encoding"),
            ("ada\x1abob\r\n\x1a".into(), "Ctrl-Z"),
            (b"\xfe\xff\0a\0\nbob\n".into(), "another encoding"),
            ("ada\nbob\rcy\n".into(), "line 2 has a carriage return"),
            ("ada\u{feff}bob\n".into(), "line 1 has a byte order mark"),
            (b"b\xf6b\n".into(), "UTF-8"),
        ] {
            let error = Lines::decode(&file).err().unwrap();
            assert!(error.contains(cause), "{error}");
        }
    }
}
