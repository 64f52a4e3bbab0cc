//! Reads JSON the way Consul does: names in any case, `null` for a missing field, and Go's
//! durations.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::api::ConsulError;

/// The maximum length of a name or an id, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// A check id may be longer, because the id of a service's check is the service id plus a prefix
/// and a number.
pub(crate) const CHECK_ID_BYTES_MAX: usize = 512;

/// The fields of a JSON object that have not been consumed yet, each with its original spelling.
#[derive(Default)]
pub(crate) struct Fields(BTreeMap<String, (String, Value)>);

impl Fields {
    pub(crate) fn of(value: Value) -> Result<Self, ConsulError> {
        let fields = match value {
            Value::Object(fields) => fields,
            Value::Null => return Ok(Self::default()),
            _ => {
                return Err(ConsulError::bad_request(
                    "Request decode failed: expected a JSON object",
                ));
            }
        };
        let given = fields.into_iter().filter(|(_, value)| !value.is_null());
        Ok(Self(given.map(|(name, value)| (normalize(&name), (name, value))).collect()))
    }

    /// Removes and returns a field, or `Null` if it is missing.
    pub(crate) fn take(&mut self, name: &str) -> Value {
        self.0.remove(&normalize(name)).map_or(Value::Null, |(_, value)| value)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(&normalize(name))
    }

    /// Whether the object has no fields, or only empty ones.
    pub(crate) fn is_blank(&self) -> bool {
        self.0.values().all(|(_, value)| is_blank(value))
    }

    fn typed<T: Default>(
        &mut self,
        name: &str,
        kind: &str,
        read: impl Fn(Value) -> Option<T>,
    ) -> Result<T, ConsulError> {
        match self.take(name) {
            Value::Null => Ok(T::default()),
            value => read(value).ok_or_else(|| {
                ConsulError::bad_request(format!("Request decode failed: {name} must be {kind}"))
            }),
        }
    }

    pub(crate) fn text(&mut self, name: &str) -> Result<Box<str>, ConsulError> {
        self.typed(name, "a string", text)
    }

    /// Reads a field that holds a name or an id. The value may be empty.
    pub(crate) fn name(&mut self, name: &str) -> Result<Box<str>, ConsulError> {
        self.text(name).and_then(|text| check_name(name, &text).map(|()| text))
    }

    /// Reads the field `CheckID` of the catalog, which also has the ids that agents generate.
    pub(crate) fn check_id(&mut self) -> Result<Box<str>, ConsulError> {
        let id = self.text("CheckID")?;
        check_length("CheckID", &id, CHECK_ID_BYTES_MAX).map(|()| id)
    }

    pub(crate) fn flag(&mut self, name: &str) -> Result<bool, ConsulError> {
        self.typed(name, "true or false", |value| value.as_bool())
    }

    pub(crate) fn number(&mut self, name: &str) -> Result<u64, ConsulError> {
        self.typed(name, "a whole number, at least 0", |value| value.as_u64())
    }

    /// Reads a field as a `u16`, such as a port or a weight.
    pub(crate) fn number_u16(&mut self, name: &str) -> Result<u16, ConsulError> {
        self.typed(name, "a number from 0 to 65535", |value| value.as_u64()?.try_into().ok())
    }

    pub(crate) fn bytes(&mut self, name: &str) -> Result<Vec<u8>, ConsulError> {
        self.typed(name, "base64", |value| STANDARD.decode(value.as_str()?).ok())
    }

    pub(crate) fn texts(&mut self, name: &str) -> Result<Vec<Box<str>>, ConsulError> {
        self.typed(name, "a list of strings", |value| list(value)?.into_iter().map(text).collect())
    }

    pub(crate) fn map(&mut self, name: &str) -> Result<BTreeMap<Box<str>, Box<str>>, ConsulError> {
        self.typed(name, "an object of strings", |value| match value {
            Value::Object(map) => {
                map.into_iter().map(|(key, value)| Some((key.into(), text(value)?))).collect()
            }
            _ => None,
        })
    }

    pub(crate) fn object(&mut self, name: &str) -> Result<Self, ConsulError> {
        self.typed(name, "an object", |value| Self::of(value).ok())
    }

    pub(crate) fn objects(&mut self, name: &str) -> Result<Vec<Self>, ConsulError> {
        self.typed(name, "a list of objects", |value| {
            list(value)?.into_iter().map(|element| Self::of(element).ok()).collect()
        })
    }

    /// Reads a duration: a string such as `10s`, or a number of nanoseconds. Zero if the field is
    /// missing.
    pub(crate) fn duration(&mut self, name: &str) -> Result<Duration, ConsulError> {
        match self.take(name) {
            Value::Null => Ok(Duration::ZERO),
            Value::String(text) if text.is_empty() => Ok(Duration::ZERO),
            Value::String(text) => duration(name, &text),
            other => duration(name, &format!("{other}ns")),
        }
    }

    /// The unconsumed fields, with their original spelling.
    pub(crate) fn into_rest(self) -> impl Iterator<Item = (String, Value)> {
        self.0.into_values()
    }

    /// Fails if any field is unconsumed, except those in `ignored`.
    pub(crate) fn finish(mut self, ignored: &[&str]) -> Result<(), ConsulError> {
        ignored.iter().for_each(|name| drop(self.take(name)));
        let Some((name, _)) = self.into_rest().next() else { return Ok(()) };
        Err(ConsulError::bad_request(format!(
            "Request decode failed: json: unknown field {name:?}"
        )))
    }
}

pub(crate) fn normalize(name: &str) -> String {
    name.chars().filter(|letter| *letter != '_').map(|letter| letter.to_ascii_lowercase()).collect()
}

fn text(value: Value) -> Option<Box<str>> {
    if let Value::String(text) = value { Some(text.into()) } else { None }
}

fn list(value: Value) -> Option<Vec<Value>> {
    if let Value::Array(list) = value { Some(list) } else { None }
}

/// Whether a value is what Go writes for a field that was never set.
pub(crate) fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.values().all(is_blank),
    }
}

pub(crate) fn check_name(field: &str, name: &str) -> Result<(), ConsulError> {
    check_length(field, name, NAME_BYTES_MAX)
}

fn check_length(field: &str, name: &str, max: usize) -> Result<(), ConsulError> {
    if name.len() <= max && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(ConsulError::bad_request(format!(
        "Invalid {field}: it can have at most {max} bytes and no control characters"
    )))
}

/// Parses a duration in Go's syntax, such as `1m30s` or `1.5h`.
pub(crate) fn duration(field: &str, text: &str) -> Result<Duration, ConsulError> {
    parse_duration(text).ok_or_else(|| {
        ConsulError::bad_request(format!(
            "Invalid {field}: invalid duration {text:?}; write it like 10s or 1m30s"
        ))
    })
}

fn parse_duration(mut text: &str) -> Option<Duration> {
    // Only zero needs no unit.
    if text == "0" {
        return Some(Duration::ZERO);
    }

    // Add up the pairs of a number and a unit.
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanos = 0.0;
    loop {
        let (number, rest) = text.split_at(text.find(|c| !is_numeric(c))?);
        let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        let unit_nanos = match unit {
            "ns" => 1.0,
            "us" | "\u{b5}s" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3_600e9,
            _ => return None,
        };
        nanos += number.parse::<f64>().ok()? * unit_nanos;

        if rest.is_empty() {
            return (nanos < i64::MAX as f64).then(|| Duration::from_nanos(nanos.round() as u64));
        }
        text = rest;
    }
}

/// Writes a duration as Go does.
pub(crate) fn duration_text(duration: Duration) -> String {
    let minutes = duration.as_secs() / 60;
    let seconds = (duration.as_millis() % 60_000) as f64 / 1e3;
    match (minutes / 60, minutes % 60) {
        (0, 0) if duration.as_secs() == 0 && !duration.is_zero() => {
            format!("{}ms", duration.as_secs_f64() * 1e3)
        }
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        for (text, ms) in
            [("0s", 0), ("10s", 10_000), ("1m30s", 90_000), ("250ms", 250), ("24h0m0s", 86_400_000)]
        {
            assert_eq!(duration("d", text).unwrap(), Duration::from_millis(ms));
            assert_eq!(duration_text(Duration::from_millis(ms)), text);
        }
        assert_eq!(duration("d", "1.5h").unwrap(), Duration::from_secs(5_400));
        for text in ["", "10", "s", "-1s", "1d", "1s2", "1e9s", "99999999999h", "1..2s"] {
            assert!(duration("d", text).is_err(), "{text}");
        }
    }
}
