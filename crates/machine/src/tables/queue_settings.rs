//! The settings of a queue: defaults and limits.

use std::ops::RangeInclusive;

use tenure_wire::tenure::v1;

use crate::entry::rule_error::{RuleError, ensure};

/// The limit in bytes for a deduplication key, a group and a tenant.
pub(crate) const KEY_MAX: usize = 512;
const WEIGHT_MAX: u32 = 1_000;
const WEIGHTS_MAX: usize = 1_000;
pub(crate) const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;

/// The numeric settings, with their defaults and limits.
macro_rules! numbers {
    ($($name:ident = $first:expr, $bounds:expr;)*) => {
        /// The settings of a queue that was never configured.
        pub(crate) fn default_settings() -> v1::QueueSettings {
            v1::QueueSettings {
                $($name: Some($first),)*
                jitter: Some(true),
                dead_blocks_group: Some(false),
                paused: Some(false),
                ..Default::default()
            }
        }

        fn check_numbers(settings: &v1::QueueSettings) -> Result<(), RuleError> {
            $(within(stringify!($name), settings.$name(), $bounds)?;)*
            Ok(())
        }
    };
}

numbers! {
    visibility_ms = 30_000, 1_000..=DAY_MS / 2;
    max_attempts = 20, 1..=1_000;
    backoff_first_ms = 5_000, 0..=DAY_MS;
    backoff_max_ms = 60 * MINUTE_MS, 0..=DAY_MS;
    retention_ms = DAY_MS, 0..=30 * DAY_MS;
    done_max = 10_000, 0..=1_000_000;
    dead_retention_ms = 14 * DAY_MS, MINUTE_MS..=366 * DAY_MS;
    group_in_flight = 1, 1..=1_000;
    tenant_in_flight = 0, 0..=u64::MAX;
    jobs_max = 0, 0..=u64::MAX;
    in_flight = 0, 0..=u64::MAX;
    rate_limit = 0, 0..=1_000_000;
    rate_period_ms = 1_000, 100..=DAY_MS;
}

fn within(
    field: &str,
    value: impl Into<u64>,
    bounds: RangeInclusive<u64>,
) -> Result<(), RuleError> {
    let reason = || format!("`{field}` must be between {} and {}", bounds.start(), bounds.end());
    if bounds.contains(&value.into()) { Ok(()) } else { Err(RuleError::invalid(field, reason())) }
}

pub(crate) fn check_settings(settings: &v1::QueueSettings) -> Result<(), RuleError> {
    check_numbers(settings)?;
    within("backoff_first_ms", settings.backoff_first_ms(), 0..=settings.backoff_max_ms())?;
    within("tenant_rate_limit", settings.tenant_rate_limit(), 0..=1_000_000)?;
    if let Some(period_ms) = settings.tenant_rate_period_ms {
        within("tenant_rate_period_ms", period_ms, 100..=DAY_MS)?;
    }
    ensure(
        settings.weights.len() <= WEIGHTS_MAX,
        "weights",
        "a queue can have weights for at most 1,000 tenants",
    )?;
    for (tenant, weight) in &settings.weights {
        let is_weight = (1..=KEY_MAX).contains(&tenant.len()) && (1..=WEIGHT_MAX).contains(weight);
        ensure(is_weight, "weights", "a tenant needs a name and a weight of 1 to 1,000")?;
    }
    let Some(breaker) = &settings.breaker else { return Ok(()) };
    within("breaker.percent", breaker.percent, 1..=100)?;
    within("breaker.window_ms", breaker.window_ms(), 1_000..=DAY_MS)?;
    within("breaker.min", breaker.min(), 1..=1_000_000)?;
    within("breaker.pause_ms", breaker.pause_ms(), 1_000..=DAY_MS)
}
