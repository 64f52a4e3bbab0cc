//! Estimates when the memory will be full, from its recent growth.

use tenure_machine::{Memory, MemoryLevel};

/// Growth is measured over one to two times this period.
const PERIOD_MS: u64 = 300_000;

#[derive(Clone, Copy)]
struct Sample {
    at: u64,
    lasting: u64,
    used: u64,
}

/// The older and the newer sample of the state's size.
#[derive(Default)]
pub(super) struct MemoryTrend(Option<[Sample; 2]>);

impl MemoryTrend {
    pub(super) fn record(&mut self, now: u64, memory: &Memory) {
        let sample = Sample { at: now, lasting: memory.lasting(), used: memory.used };
        self.0 = Some(match self.0 {
            None => [sample; 2],
            Some([_, newer]) if now >= newer.at + PERIOD_MS => [newer, sample],
            Some(samples) => samples,
        });
    }

    /// See `Status::memory_full_in_s`. The growth of history only counts if nothing compacts it.
    pub(super) fn full_in_s(&self, now: u64, memory: &Memory, compacts: bool) -> Option<u64> {
        let [since, _] = self.0?;
        let next = if memory.level() < MemoryLevel::DataRefused {
            MemoryLevel::DataRefused
        } else {
            MemoryLevel::Full
        };
        let [lasting_left, used_left] = memory.bytes_until(next)?;
        let seconds = |left: u64, grown: u64| {
            let ms =
                (u128::from(left) * u128::from(now - since.at)).checked_div(u128::from(grown))?;
            u64::try_from(ms / 1_000).ok()
        };
        let lasting = seconds(lasting_left, memory.lasting().saturating_sub(since.lasting));
        let used = seconds(used_left, memory.used.saturating_sub(since.used)).filter(|_| !compacts);
        lasting.into_iter().chain(used).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(lasting: u64, history: u64) -> Memory {
        Memory { used: lasting + history, history, hard: 6_400_000, ..Memory::default() }
    }

    #[test]
    fn the_estimate_follows_recent_growth() {
        let mut trend = MemoryTrend::default();
        trend.record(0, &memory(1_000_000, 0));
        // 1,000 bytes per second, and the alarm about refused data begins at 5,340,000 bytes.
        assert_eq!(trend.full_in_s(340_000, &memory(1_340_000, 0), true), Some(4_000));
        trend.record(340_000, &memory(1_340_000, 0));
        trend.record(700_000, &memory(1_340_000, 0));
        assert_eq!(
            trend.full_in_s(700_000, &memory(1_340_000, 0), true),
            None,
            "the growth has stopped"
        );
    }

    #[test]
    fn history_only_counts_without_compaction() {
        let mut trend = MemoryTrend::default();
        trend.record(0, &memory(0, 0));
        assert_eq!(trend.full_in_s(532_000, &memory(0, 532_000), true), None);
        assert_eq!(trend.full_in_s(532_000, &memory(0, 532_000), false), Some(5_000));
    }
}
