//! Shares large values among the callers to which they are being sent.
//!
//! An event does not copy a large value, but refers to the record in the state. While the event
//! waits to be sent, it keeps the value in memory, even if the state has dropped it. The memory
//! budget is charged once for each value, however many callers receive it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use tenure_machine::Record;

use crate::limits::memory_budget::{BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse};
use crate::lock;

/// The values that are being sent, keyed by their memory address.
#[derive(Debug, Default)]
pub struct SharedValues(Mutex<HashMap<usize, Weak<SharedValue>>>);

#[derive(Debug)]
struct SharedValue {
    record: Record,
    _memory: MemoryPermit,
    values: Arc<SharedValues>,
}

impl SharedValues {
    /// The value of a record, without a copy. It is charged to the first caller's connection.
    pub fn bytes(
        self: &Arc<Self>,
        record: &Record,
        budget: &Arc<ConnectionBudget>,
    ) -> Result<Bytes, BudgetExceeded> {
        let address = record.value().as_ptr() as usize;
        let mut values = lock(&self.0);
        let value = match values.get(&address).and_then(Weak::upgrade) {
            Some(value) => value,
            None => {
                let memory = budget.reserve(MemoryUse::Watch, record.value().len())?;
                let value = Arc::new(SharedValue {
                    record: record.clone(),
                    _memory: memory,
                    values: self.clone(),
                });
                values.insert(address, Arc::downgrade(&value));
                value
            }
        };
        drop(values);
        Ok(Bytes::from_owner(SharedValueRef(value)))
    }
}

impl Drop for SharedValue {
    fn drop(&mut self) {
        let address = self.record.value().as_ptr() as usize;
        let mut values = lock(&self.values.0);
        // Another caller may have inserted a new entry for the same value meanwhile.
        if values.get(&address).is_some_and(|value| value.strong_count() == 0) {
            values.remove(&address);
        }
    }
}

struct SharedValueRef(Arc<SharedValue>);

impl AsRef<[u8]> for SharedValueRef {
    fn as_ref(&self) -> &[u8] {
        self.0.record.value()
    }
}
