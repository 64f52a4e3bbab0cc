//! Log lines in etcd's format, so that tools for its logs can read them.

use std::fmt;
use std::fs::OpenOptions;

use serde_json::{Map, Value};
use tracing::{Event, Level, Subscriber};
use tracing_serde::fields::AsMap as _;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::settings::EtcdFlags;
use crate::commands::serve::LogFilter;
use crate::error::Failure;

/// Initialises logging from `--log-level`, `--log-format` and `--log-outputs`.
pub(super) fn init(given: &EtcdFlags) -> Result<(), Failure> {
    let level = match given.get("log-level").unwrap_or("info") {
        "debug" => Level::DEBUG,
        "info" => Level::INFO,
        "warn" => Level::WARN,
        "error" | "dpanic" | "panic" | "fatal" => Level::ERROR,
        other => {
            let reason = format!(
                "--log-level={other}: this must be debug, info, warn, error, panic or fatal"
            );
            return Err(Failure::usage(reason));
        }
    };
    let is_json = match given.get("log-format").unwrap_or("json") {
        "json" => true,
        "console" => false,
        other => {
            return Err(Failure::usage(format!(
                "--log-format={other}: this must be json or console"
            )));
        }
    };

    // Every line goes to all outputs.
    let mut all: Option<BoxMakeWriter> = None;
    for output in given.get("log-outputs").unwrap_or("default").split(',').map(str::trim) {
        let next = open_output(output)?;
        all = Some(match all {
            None => next,
            Some(before) => BoxMakeWriter::new(before.and(next)),
        });
    }

    tracing_subscriber::fmt()
        .with_writer(all.unwrap_or_else(|| BoxMakeWriter::new(std::io::stderr)))
        .with_max_level(LogFilter::max_level(level))
        .with_ansi(false)
        .log_internal_errors(false)
        .event_format(ZapFormatter { is_json })
        .finish()
        .with(LogFilter(level))
        .init();
    Ok(())
}

fn open_output(name: &str) -> Result<BoxMakeWriter, Failure> {
    match name {
        // systemd's journal captures standard error.
        "default" | "stderr" | "systemd/journal" => Ok(BoxMakeWriter::new(std::io::stderr)),
        "stdout" => Ok(BoxMakeWriter::new(std::io::stdout)),
        file => match OpenOptions::new().create(true).append(true).open(file) {
            Ok(file) => Ok(BoxMakeWriter::new(std::sync::Arc::new(file))),
            Err(error) => Err(Failure::usage(format!("--log-outputs: {file}: {error}"))),
        },
    }
}

struct ZapFormatter {
    is_json: bool,
}

impl<S, N> FormatEvent<S, N> for ZapFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    /// Writes one line as etcd's logger does: separated by tabs, or as a JSON object.
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Ok(Value::Object(mut fields)) = serde_json::to_value(event.field_map()) else {
            return Err(fmt::Error);
        };
        let message = fields
            .remove("message")
            .and_then(|text| text.as_str().map(str::to_owned))
            .unwrap_or_default();
        let rest: Map<String, Value> =
            fields.into_iter().map(|(name, value)| (name.replace('_', "-"), value)).collect();

        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };
        let time = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
        // Like etcd, report only the last directory and the file name of the caller.
        let file = metadata.file().unwrap_or_default();
        let start = file.rmatch_indices('/').nth(1).map_or(0, |(at, _)| at + 1);
        let caller = format!("{}:{}", &file[start..], metadata.line().unwrap_or_default());

        if !self.is_json {
            let rest =
                if rest.is_empty() { String::new() } else { format!("\t{}", Value::Object(rest)) };
            // Escape line breaks and the like, but leave quotes readable.
            let message =
                message.escape_debug().to_string().replace("\\\"", "\"").replace("\\'", "'");
            return writeln!(writer, "{time}\t{level}\t{caller}\t{message}{rest}");
        }

        // The object is written by hand, so that these fields come first and in this order.
        write!(writer, "{{\"level\":{}", Value::from(level))?;
        for (name, value) in [("ts", time), ("caller", caller), ("msg", message)] {
            write!(writer, ",\"{name}\":{}", Value::from(value))?;
        }
        for (name, value) in rest {
            write!(writer, ",{}:{value}", Value::from(name))?;
        }
        writeln!(writer, "}}")
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn line(is_json: bool) -> String {
        let written = SharedBuffer::default();
        let own = written.clone();
        let builder = tracing_subscriber::fmt().with_writer(move || own.clone()).with_ansi(false);
        let subscriber = builder.event_format(ZapFormatter { is_json }).finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(local_member_id = 7, name = "a\nb", "two\nlines \"quoted\"");
        });
        String::from_utf8(written.0.lock().unwrap().clone()).unwrap()
    }

    #[test]
    fn log_lines_match_the_zap_format() {
        let json = line(true);
        assert!(json.starts_with("{\"level\":\"warn\",\"ts\":\"20"), "{json}");
        let value: Value = serde_json::from_str(&json).unwrap();
        assert_eq!(value["msg"], "two\nlines \"quoted\"");
        assert_eq!(
            (value["local-member-id"].as_i64(), value["name"].as_str()),
            (Some(7), Some("a\nb"))
        );
        assert!(value["caller"].as_str().unwrap().starts_with("etcd/logging.rs:"), "{json}");
        let console = line(false);
        assert_eq!(
            (console.lines().count(), console.split('\t').nth(1)),
            (1, Some("warn")),
            "{console}"
        );
    }
}
