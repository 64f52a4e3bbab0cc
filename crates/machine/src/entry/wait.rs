//! How long a caller waits for a lock or reservation that is not available at once.

use tenure_wire::tenure::v1;

use crate::entry::rule_error::{RuleError, ensure};
use crate::types::LogTime;

const WAIT_MAX_MS: u64 = 86_400_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Refused at once if the lock is held.
    None,
    /// Milliseconds of log time from the entry that adds the waiter.
    Ms(u64),
    Forever,
}

impl Wait {
    /// When the wait ends, if it begins now. `None` if it has no time limit.
    pub(crate) fn deadline(self, now: LogTime) -> Option<LogTime> {
        match self {
            Self::None => Some(now),
            Self::Ms(ms) => Some(now.plus(ms)),
            Self::Forever => None,
        }
    }
}

impl From<Wait> for Option<v1::lock_acquire_request::Wait> {
    fn from(wait: Wait) -> Self {
        match wait {
            Wait::None => None,
            Wait::Ms(ms) => Some(v1::lock_acquire_request::Wait::WaitMs(ms)),
            Wait::Forever => Some(v1::lock_acquire_request::Wait::Forever(true)),
        }
    }
}

/// A request message with a `wait` field.
pub trait CanWait {
    fn waits(&self) -> Wait;

    /// Shortens the wait so that it ends no later than the call's deadline.
    fn wait_at_most(&mut self, remaining_ms: Option<u64>);

    fn check_wait(&self) -> Result<(), RuleError> {
        let is_too_long = matches!(self.waits(), Wait::Ms(ms) if ms > WAIT_MAX_MS);
        ensure(!is_too_long, "wait_ms", "a wait can last at most 86,400,000 ms")
    }
}

macro_rules! can_wait {
    ($($request:ident($module:ident);)*) => {
        $(impl CanWait for v1::$request {
            fn waits(&self) -> Wait {
                use v1::$module::Wait as WaitField;
                match self.wait {
                    None | Some(WaitField::WaitMs(0) | WaitField::Forever(false)) => Wait::None,
                    Some(WaitField::WaitMs(ms)) => Wait::Ms(ms),
                    Some(WaitField::Forever(true)) => Wait::Forever,
                }
            }

            fn wait_at_most(&mut self, remaining_ms: Option<u64>) {
                let longest = match self.waits() {
                    Wait::None => return,
                    Wait::Ms(ms) => ms,
                    Wait::Forever => WAIT_MAX_MS,
                };
                if let Some(remaining) = remaining_ms {
                    self.wait = Some(v1::$module::Wait::WaitMs(remaining.clamp(1, longest)));
                }
            }
        })*
    };
}

can_wait! {
    ReserveRequest(reserve_request);
    LockAcquireRequest(lock_acquire_request);
    LockAcquireManyRequest(lock_acquire_many_request);
}
