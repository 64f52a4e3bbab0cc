//! Rate limits: how many deliveries may begin in a period, in a queue and for each of its tenants.
//!
//! Both use the generic cell rate algorithm (ITU-T I.371), which keeps one time for each limit:
//! when the next delivery is due. A queue stores that itself. Each tenant has an object for it,
//! which is removed when that time has come, so an idle tenant takes no memory.
//!
//! The index of ready jobs skips a throttled tenant, as it skips one at its `tenant_in_flight`.

use std::sync::Arc;

use crate::commit::Commit;
use crate::tables::schema::{ObjectKey, Queue, Rate, Stored as _, TenantRate};
use crate::types::LogTime;

impl Rate {
    /// Counts a delivery, and returns until when the next one must wait, if at all.
    ///
    /// A delivery may be early by a quarter of the margin, so that late timers cost no throughput.
    /// No more is saved up during an idle time, so no period has too many deliveries.
    fn count_delivery(self, next_delivery_us: &mut u64, now: LogTime) -> Option<LogTime> {
        let margin_ms = (self.period_ms / 10).min(1_000);
        let interval_us = ((self.period_ms + margin_ms) * 1_000).div_ceil(self.limit);

        let due_us = now.0.saturating_mul(1_000).max(*next_delivery_us);
        *next_delivery_us = due_us.saturating_add(interval_us);
        let earliest = LogTime(next_delivery_us.div_ceil(1_000).saturating_sub(margin_ms / 4));
        (earliest > now).then_some(earliest)
    }
}

impl Commit<'_> {
    pub(super) fn count_for_rate_limits(&mut self, key: &ObjectKey, tenant: Option<&Arc<str>>) {
        let now = self.m.stamp;
        if let Some(rate) = self.queue(key).rate() {
            let mut queue = self.queue(key).clone();
            queue.throttled = rate.count_delivery(&mut queue.next_delivery_us, now);
            self.put_object(key, queue);
        }

        let queue = self.queue(key);
        let Some((tenant, rate)) = tenant.zip(queue.tenant_rate()) else { return };
        let tenant_key = TenantRate::key(key.namespace(), queue.number, tenant);

        // A pause that earlier settings have caused must not outlast them.
        let earlier = self.object::<TenantRate>(&tenant_key).filter(|it| it.rate == rate);
        let mut next_delivery_us = earlier.map_or(0, |it| it.next_delivery_us);
        let throttled = rate.count_delivery(&mut next_delivery_us, now);
        self.put_object(&tenant_key, TenantRate { rate, next_delivery_us, throttled });
    }

    /// Lets a tenant's jobs be delivered again, and forgets the tenant once it has no debt.
    pub(crate) fn tenant_rate_due(&mut self, key: &ObjectKey) {
        let Some(tenant) = self.object::<TenantRate>(key) else { return };
        let was_throttled = tenant.throttled.is_some();
        let tenant = TenantRate { throttled: None, ..*tenant };
        let is_needed = tenant.next_delivery() > self.m.stamp;
        self.set_object_silently(key, is_needed.then(|| tenant.into_object()));

        let (number, _) = TenantRate::split_key(key);
        if was_throttled && let Some(queue) = self.m.objects.indexes.jobs.name(number).cloned() {
            self.serve_whole_queue(&queue);
        }
    }
}

impl Queue {
    fn rate(&self) -> Option<Rate> {
        let limit = self.settings.rate_limit();
        (limit > 0).then(|| Rate { limit, period_ms: self.settings.rate_period_ms() })
    }
}
