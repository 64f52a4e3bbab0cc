//! Lets callers that need the same result at the same time share the work for it.
//!
//! One caller does the work, and the others wait. If it fails or is cancelled, the next one does
//! the work, so no caller gets the error of another.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

use tokio::sync::OnceCell;

use crate::lock;

#[derive(Debug)]
pub struct SingleFlight<K, V>(Mutex<HashMap<K, Arc<OnceCell<V>>>>);

impl<K, V> Default for SingleFlight<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Hash + Eq + Clone, V> SingleFlight<K, V> {
    /// Joins the open flight with this key, or opens one.
    pub fn join(&self, key: K) -> Flight<'_, K, V> {
        let result = lock(&self.0).entry(key.clone()).or_default().clone();
        Flight { flights: self, key, result: Some(result) }
    }
}

/// One caller's place in a flight.
#[derive(Debug)]
pub struct Flight<'a, K: Hash + Eq, V> {
    flights: &'a SingleFlight<K, V>,
    key: K,
    /// Only the drop takes it.
    result: Option<Arc<OnceCell<V>>>,
}

impl<K: Hash + Eq, V: Clone> Flight<'_, K, V> {
    /// Returns the flight's result. `work` runs only if no other caller provides it.
    pub async fn run<E>(&self, work: impl Future<Output = Result<V, E>>) -> Result<V, E> {
        let cell = self.result.as_ref().expect("the flight exists");
        let result = cell.get_or_try_init(|| work).await.cloned();
        if result.is_ok() {
            self.close();
        }
        result
    }

    /// Sends later callers to a new flight. Work that reads changing state does this first.
    pub fn close(&self) {
        let mut flights = lock(&self.flights.0);
        if flights.get(&self.key).zip(self.result.as_ref()).is_some_and(|(a, b)| Arc::ptr_eq(a, b))
        {
            flights.remove(&self.key);
        }
    }
}

impl<K: Hash + Eq, V> Drop for Flight<'_, K, V> {
    fn drop(&mut self) {
        let mut flights = lock(&self.flights.0);
        self.result = None;
        if flights.get(&self.key).is_some_and(|open| Arc::strong_count(open) == 1) {
            flights.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_result_is_shared_with_those_who_joined_in_time_but_an_error_is_not() {
        let flights = SingleFlight::default();
        let [failing, first, second] = [(); 3].map(|()| flights.join("k"));
        first.close();
        let late = flights.join("k");

        assert_eq!(failing.run(async { Err("busy") }).await, Err("busy"));
        assert_eq!(first.run(async { Ok::<_, ()>(1) }).await, Ok(1));
        assert_eq!(second.run(async { Ok::<_, ()>(2) }).await, Ok(1));
        assert_eq!(late.run(async { Ok::<_, ()>(3) }).await, Ok(3));

        drop(flights.join("abandoned"));
        assert!(lock(&flights.0).is_empty());
    }
}
