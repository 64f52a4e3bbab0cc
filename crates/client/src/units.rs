//! Parses durations and sizes in flags and files.

use std::time::Duration;

/// A text that is not a duration or a size. The message explains how to write one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// The text is not a duration.
    #[error("`{0}` is not a duration: write 500ms, 15s, 1m30s, 7d or a number of seconds")]
    Duration(String),
    /// The text is a number whose author has probably meant another unit than seconds.
    #[error("`{number}` would be seconds: did you mean {number}{unit}? If not, write {number}s")]
    Unit {
        /// The text.
        number: String,
        /// The likely unit.
        unit: &'static str,
    },
    /// The text is not a size.
    #[error("`{0}` is not a size: write 64MiB, 3GiB or a number of bytes")]
    Size(String),
}

/// Parses a duration such as `500ms`, `15s`, `1m30s` or `7d`. A plain number is in seconds, as for
/// `flock -w`. Requests have whole milliseconds, and zero often has a special meaning. So a
/// duration between zero and a millisecond becomes a millisecond.
///
/// # Errors
/// [`ParseError::Duration`].
pub fn duration(text: &str) -> Result<Duration, ParseError> {
    let seconds = text.parse().ok().or_else(|| seconds(text));
    match seconds.map(Duration::try_from_secs_f64) {
        Some(Ok(time)) if seconds > Some(0.0) => Ok(time.max(Duration::from_millis(1))),
        Some(Ok(time)) => Ok(time),
        _ => Err(ParseError::Duration(text.to_owned())),
    }
}

/// Parses a time that is usually seconds or less, and that other programs count in milliseconds.
///
/// # Errors
/// Those of [`duration`], and [`ParseError::Unit`] for a plain number of at least `plain_max`.
pub fn short_duration(text: &str, plain_max: u32) -> Result<Duration, ParseError> {
    duration_unless(text, |seconds| seconds >= plain_max.into(), "ms")
}

/// Like [`long_duration`], but also accepts `forever`.
///
/// # Errors
/// Those of [`long_duration`].
pub fn duration_or_forever(text: &str) -> Result<Duration, ParseError> {
    if text == "forever" { Ok(crate::FOREVER) } else { long_duration(text) }
}

/// Parses a time that is usually hours or days, such as a retention.
///
/// # Errors
/// Those of [`duration`], and [`ParseError::Unit`] for a plain number below ten minutes.
pub fn long_duration(text: &str) -> Result<Duration, ParseError> {
    duration_unless(text, |seconds| seconds > 0.0 && seconds < 600.0, "d")
}

fn duration_unless(
    text: &str,
    is_unlikely: impl Fn(f64) -> bool,
    unit: &'static str,
) -> Result<Duration, ParseError> {
    if text.parse().is_ok_and(is_unlikely) {
        return Err(ParseError::Unit { number: text.to_owned(), unit });
    }
    duration(text)
}

/// Parses a sequence of numbers with units, such as `1m30s`, and returns their sum in seconds.
fn seconds(mut text: &str) -> Option<f64> {
    let mut total = 0.0;
    loop {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, rest) =
            rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
        let factor = match unit {
            "ms" => 0.001,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            "d" => 86_400.0,
            "w" => 604_800.0,
            _ => return None,
        };
        total += number.parse::<f64>().ok()? * factor;
        if rest.is_empty() {
            return Some(total);
        }
        text = rest;
    }
}

/// Parses a size such as `64MiB`, `1536KiB` or a number of bytes.
///
/// # Errors
/// [`ParseError::Size`].
pub fn bytes(text: &str) -> Result<u64, ParseError> {
    let wrong = || ParseError::Size(text.to_owned());
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let shift = match unit {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        _ => return Err(wrong()),
    };
    number.parse::<u64>().ok().and_then(|n| n.checked_mul(1 << shift)).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_number_in_an_unlikely_unit_is_refused() {
        assert!(short_duration("3000", 50).unwrap_err().to_string().contains("mean 3000ms?"));
        assert!(long_duration("90").unwrap_err().to_string().contains("mean 90d?"));

        assert_eq!(short_duration("3", 50), duration("3s"));
        assert_eq!(short_duration("3000s", 50), duration("50m"));
        for text in ["90s", "86400", "0"] {
            assert_eq!(long_duration(text), duration(text));
        }
    }

    #[test]
    fn durations_are_read_as_people_and_flock_write_them() {
        assert_eq!(duration("15s"), Ok(Duration::from_secs(15)));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("2.5"), Ok(Duration::from_millis(2_500)));
        assert_eq!(duration("7d"), Ok(Duration::from_secs(7 * 86_400)));
        assert_eq!(duration("1w1d12h"), Ok(Duration::from_secs(204 * 3_600)));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        assert_eq!(
            duration("0.5ms"),
            Ok(Duration::from_millis(1)),
            "it never becomes zero, which means something else"
        );
        assert_eq!(duration("0.0000000001"), Ok(Duration::from_millis(1)));
        assert_eq!(duration("0s"), Ok(Duration::ZERO));
        let much = "18446744073709550000s";
        for wrong in ["", "s", "15x", "-1", "1s2", "soon", "nan", &format!("{much}{much}")] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
