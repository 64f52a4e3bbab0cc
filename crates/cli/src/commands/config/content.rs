//! Reads what `config put` and `config set-schema` publish, and refuses what no reader could use.

use std::ffi::OsString;
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;

use clap::Args;

use crate::common::{flag, payload, quoted, read_file};
use crate::error::Failure;
use crate::lines::check_one_encoding;

/// The server's limit for a schema.
const SCHEMA_BYTES_MAX: usize = 64 << 10;

/// The content to publish.
#[derive(Debug, Args)]
pub(crate) struct Content {
    /// The content; `-` reads standard input
    #[arg(required_unless_present = "file")]
    content: Option<OsString>,
    /// Read the content from this file
    #[arg(long, short = 'f', value_name = "FILE", conflicts_with = "content")]
    file: Option<PathBuf>,
}

impl Content {
    /// Text becomes UTF-8 without a byte order mark. Binary content stays as it is.
    pub(super) fn read_setting(&self, media_type: &str) -> Result<Vec<u8>, Failure> {
        if !is_text(media_type) {
            return self.read_bytes();
        }
        let text = self.read_text().map_err(|failure| match failure.hint {
            None if failure.message.contains("UTF-8") => {
                failure.hint("for binary content, add --media-type application/octet-stream")
            }
            _ => failure,
        })?;

        let is_json =
            |file: &&PathBuf| file.extension().is_some_and(|it| it.eq_ignore_ascii_case("json"));
        if let Some(file) = self.file.as_ref().filter(is_json)
            && media_type.is_empty()
            && !text.trim().is_empty()
            && let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(&text)
        {
            return Err(Failure::usage(format!("{} is not valid JSON: {error}", file.display()))
                .hint("correct it. If it is another format, add --media-type text/plain"));
        }
        Ok(text.into_bytes())
    }

    pub(super) fn read_schema(&self, key: &str) -> Result<String, Failure> {
        let schema = self.read_text()?;

        // A failed step may have left a file or a pipe empty.
        let is_read = self.content.as_ref().is_none_or(|content| content == "-");
        if is_read && schema.trim().is_empty() {
            let failure = Failure::usage(format!("the schema for `{key}` is empty"));
            return Err(failure.hint("to remove the schema, pass '' instead of a file"));
        }

        // A large schema may fit without its white space.
        if schema.len() > SCHEMA_BYTES_MAX {
            return Ok(without_white_space(&schema));
        }
        Ok(schema)
    }

    fn read_text(&self) -> Result<String, Failure> {
        let source = self.file.as_ref().map_or("the content".into(), |file| file.to_string_lossy());
        let refuse = |reason: &str| Failure::usage(format!("cannot publish {source}: {reason}"));

        let bytes = self.read_bytes()?;
        check_one_encoding(&bytes).map_err(|reason| refuse(&reason))?;
        let text = tenure_text::decode(&bytes).map_err(|it| refuse(&it.to_string()))?;
        if text.contains("\n\u{feff}") {
            return Err(refuse("it has a byte order mark in its middle: remove that"));
        }
        if text.contains('\0') {
            return Err(refuse("it has a NUL byte, so it is binary or UTF-16: save it as UTF-8"));
        }
        Ok(text)
    }

    fn read_bytes(&self) -> Result<Vec<u8>, Failure> {
        match (&self.file, &self.content) {
            (Some(file), _) => read_file(file),
            (None, content) => {
                let content = content.clone().unwrap_or_default();
                refuse_file_name(&content.to_string_lossy())?;
                payload(content)
            }
        }
    }
}

/// `--file` is easily forgotten, and curl and Consul read a file after an `@`.
fn refuse_file_name(content: &str) -> Result<(), Failure> {
    let names = [content, content.strip_prefix('@').unwrap_or(content)];
    let is_file = |name: &str| {
        std::fs::metadata(name).is_ok_and(|it| it.is_file() || it.file_type().is_fifo())
    };
    let Some(file) = names.into_iter().find(|name| *name != "-" && is_file(name)) else {
        return Ok(());
    };

    Err(Failure::usage(format!("the content is just the name of the file {file}")).hint(format!(
        "to publish that file, use {}. To publish its name, use `-` in its place, with \
         `printf %s {} |` before the command",
        flag("--file", file),
        quoted(content)
    )))
}

fn is_text(media_type: &str) -> bool {
    let name = media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let formats = ["json", "yaml", "toml", "xml"];
    name.is_empty() || name.starts_with("text/") || formats.iter().any(|it| name.ends_with(it))
}

/// Keeps the order of members and the digits of numbers, which a parser would not.
fn without_white_space(json: &str) -> String {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let mut json = json.to_owned();
    json.retain(|char| {
        is_in_string ^= char == '"' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
        is_in_string || !char.is_ascii_whitespace()
    });
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_files_are_refused() {
        for (bytes, cause) in [
            (&b"\xff\xfea\0\n\0bb: 2\n"[..], "another encoding"),
            ("\u{feff}a: 1\n\u{feff}b: 2\n".as_bytes(), "byte order mark"),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, bytes).unwrap();
            let content = Content { content: None, file: Some(file.path().to_owned()) };

            assert!(content.read_setting("").unwrap_err().message.contains(cause));
        }
    }

    #[test]
    fn the_name_of_a_pipe_is_no_content() {
        let (pipe, _) = std::io::pipe().unwrap();
        let name = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&pipe));

        refuse_file_name(&name).unwrap_err();
    }

    #[test]
    fn only_the_end_of_a_media_type_names_its_format() {
        assert!(is_text("Text/Plain") && is_text("application/ld+json; charset=utf-8"));
        assert!(!is_text("application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"));
    }

    #[test]
    fn only_the_white_space_outside_of_strings_is_removed() {
        let json = without_white_space("{ \"a \\\" b\\\\\" :\n 1.50 }");

        assert_eq!(json, r#"{"a \" b\\":1.50}"#);
    }
}
