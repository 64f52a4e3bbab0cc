//! Limits and defaults for the instance description in a service registration.

use std::ops::RangeInclusive;

use tenure_wire::tenure::v1::{self, service_check::Kind};

use crate::entry::request_id::session_id;
use crate::entry::rule_error::{RuleError, check_token, ensure};
use crate::rules::registry::names::{InstanceRef, NAME_BYTES_MAX, is_name};

/// The maximum number of tags, and of metadata entries.
const ENTRIES_MAX: usize = 64;
/// The limit in bytes for all tags, and for all metadata.
const ENTRIES_BYTES_MAX: usize = 8 << 10;

const DEREGISTER_MS: u64 = 600_000;
const DEREGISTER_RANGE_MS: RangeInclusive<u64> = 60_000..=2_592_000_000;
const INTERVAL_MS: u64 = 10_000;
/// The allowed range for heartbeat and probe intervals.
const INTERVAL_RANGE_MS: RangeInclusive<u64> = 1_000..=86_400_000;
const TIMEOUT_MS: u64 = 5_000;
const FAILURES: u32 = 3;

/// Checks the fields of a registration.
pub(super) fn check(request: &v1::ServiceRegisterRequest) -> Result<(), RuleError> {
    check_location(request)?;
    check_labels(request)?;

    if let Some(check) = &request.check {
        check_health_check(check, request.port)?;
    }
    let can_end = request.session != 0 || request.check.is_some();
    let reason = "specify a session or a check: otherwise the registry cannot notice that the \
        instance is gone";
    ensure(can_end, "check", reason)?;

    ensure(request.weight() <= 65_535, "weight", "a weight can be at most 65,535")?;
    session_id("session", request.session)?;
    check_range(
        "deregister_critical_after_ms",
        request.deregister_critical_after_ms,
        DEREGISTER_RANGE_MS,
    )?;
    check_token("replace_token", request.replace_token)?;
    check_owner_id(&request.owner_id)?;
    InstanceRef::new(&request.service, &request.instance, None).check()
}

pub(super) fn check_owner_id(owner_id: &str) -> Result<(), RuleError> {
    ensure(owner_id.len() <= 64, "owner_id", "an owner id can have at most 64 bytes")
}

/// Refuses a URL or `HOST:PORT`, to which callers would add the port again. Logs have such
/// addresses, so this is only checked before the log.
pub(super) fn check_address_is_host(address: &str) -> Result<(), RuleError> {
    let has_port = address.rsplit_once(':').is_some_and(|(host, _)| {
        let is_ipv6 = host.contains(':') && !host.ends_with(']');
        !is_ipv6
    });
    let reason = "an address is only a host name or an IP address, such as 10.0.0.7: leave out \
        the scheme, and give the port separately";
    ensure(!has_port && !address.contains("://"), "address", reason)
}

fn check_location(request: &v1::ServiceRegisterRequest) -> Result<(), RuleError> {
    let is_address = is_name(&request.address) && !request.address.contains(' ');
    let reason =
        "specify the name or address where callers reach the instance, with 1 to 255 bytes";
    ensure(is_address, "address", reason)?;
    check_port("port", request.port)?;

    let is_host = request.host.is_empty() || is_name(&request.host);
    let reason = "the name of a machine can have at most 255 bytes and no control characters";
    ensure(is_host, "host", reason)
}

fn check_labels(request: &v1::ServiceRegisterRequest) -> Result<(), RuleError> {
    let fits = |count: usize, bytes: usize| count <= ENTRIES_MAX && bytes <= ENTRIES_BYTES_MAX;

    let bytes = request.tags.iter().map(String::len).sum();
    let reason = "an instance can have at most 64 tags, with 8 KiB together";
    ensure(fits(request.tags.len(), bytes), "tags", reason)?;

    let bytes = request.meta.iter().map(|(key, value)| key.len() + value.len()).sum();
    let reason = "an instance can have at most 64 entries of metadata, with 8 KiB together";
    ensure(fits(request.meta.len(), bytes), "meta", reason)
}

/// Validates a health check, which either expects heartbeats or probes the instance.
fn check_health_check(check: &v1::ServiceCheck, instance_port: u32) -> Result<(), RuleError> {
    match &check.kind {
        None => {
            return Err(RuleError::invalid("check", "specify `ttl_ms`, `http`, `tcp` or `grpc`"));
        }
        Some(Kind::TtlMs(ms)) => {
            let is_alone =
                *check == v1::ServiceCheck { kind: check.kind.clone(), ..Default::default() };
            ensure(
                is_alone,
                "check",
                "a check with `ttl_ms` cannot have other settings, because it probes nothing",
            )?;
            ensure(*ms != 0, "check.ttl_ms", "it must be greater than zero")?;
            return check_range("check.ttl_ms", Some(*ms), INTERVAL_RANGE_MS);
        }

        Some(Kind::Http(v1::HttpProbe { path })) => {
            let is_path = path.starts_with('/')
                && path.len() <= 1_024
                && path.bytes().all(|byte| byte.is_ascii_graphic());
            let reason =
                "a path must begin with `/`, and can have at most 1,024 bytes and no spaces";
            ensure(is_path || path.is_empty(), "check.http.path", reason)?;
        }
        Some(Kind::Grpc(grpc)) => {
            let is_name = grpc.service.len() <= NAME_BYTES_MAX;
            ensure(
                is_name,
                "check.grpc.service",
                "the name of the service can have at most 255 bytes",
            )?;
        }
        Some(Kind::Tcp(_)) => {}
    }
    check_probe_settings(check, instance_port)
}

/// Validates the settings that all kinds of probes share.
fn check_probe_settings(check: &v1::ServiceCheck, instance_port: u32) -> Result<(), RuleError> {
    if let Some(v1::ProbeTls { server_name, .. }) = &check.tls {
        let is_name =
            server_name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        let is_host = is_name || server_name.parse::<std::net::Ipv6Addr>().is_ok();
        let reason = "the server name must be a host name or an IP address of at most 253 bytes";
        ensure(is_host && server_name.len() <= 253, "check.tls.server_name", reason)?;
    }

    check_range("check.port", check.port, 1..=65_535)?;
    let has_port = check.port.is_some() || instance_port != 0;
    ensure(
        has_port,
        "check.port",
        "specify which port to probe: neither the check nor the instance has one",
    )?;

    check_range("check.interval_ms", check.interval_ms, INTERVAL_RANGE_MS)?;
    check_range("check.timeout_ms", check.timeout_ms, 10..=60_000)?;
    check_range("check.failures_before_critical", check.failures_before_critical, 1..=100)?;
    check_range("check.success_before_passing", check.success_before_passing, 1..=100)
}

/// The instance to store, with defaults filled in.
pub(super) fn instance_spec(request: &v1::ServiceRegisterRequest) -> v1::ServiceInstance {
    // Only a probe has settings with defaults.
    let mut check = request.check.clone();
    if let Some(check) = &mut check
        && !matches!(check.kind, Some(Kind::TtlMs(_)))
    {
        check.interval_ms.get_or_insert(INTERVAL_MS);
        check.timeout_ms.get_or_insert(TIMEOUT_MS);
        check.failures_before_critical.get_or_insert(FAILURES);
        check.success_before_passing.get_or_insert(1);
        if let Some(Kind::Http(http)) = &mut check.kind
            && http.path.is_empty()
        {
            http.path = "/".into();
        }
    }

    v1::ServiceInstance {
        address: request.address.clone(),
        port: request.port,
        host: request.host.clone(),
        tags: request.tags.clone(),
        meta: request.meta.clone(),
        weight: request.weight.unwrap_or(1),
        session: request.session,
        check,
        deregister_critical_after_ms: request.deregister_critical_after_ms.unwrap_or(DEREGISTER_MS),
        ..Default::default()
    }
}

fn check_port(field: &str, port: u32) -> Result<(), RuleError> {
    ensure(port <= 65_535, field, "a port can be at most 65535")
}

/// Refuses a number outside its range. Accepts `None`, which selects the default.
fn check_range(
    field: &str,
    number: Option<impl Into<u64>>,
    range: RangeInclusive<u64>,
) -> Result<(), RuleError> {
    if number.is_none_or(|number| range.contains(&number.into())) {
        return Ok(());
    }
    Err(RuleError::invalid(
        field,
        format!("`{field}` must be between {} and {}", range.start(), range.end()),
    ))
}
