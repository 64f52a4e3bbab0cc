//! Waits and sleeps: steps of a job that are completed from outside.
//!
//! The server stores their outcomes. If it has none yet, the wait ends the attempt as a step's
//! error would (`step.rs`), and the worker *suspends* the job instead of reporting a failure.

use std::time::Duration;

use tenure_wire::tenure::v1;

use crate::clock::millis;
use crate::idempotent::RunError;
use crate::queue::Delivery;
use crate::scope::Scope;

/// The error that ends an attempt at a pending wait, without counting it.
#[derive(Debug, thiserror::Error)]
#[error("the job is suspended until `{0}` has ended")]
pub(crate) struct Suspension(String);

impl Delivery {
    /// Returns the value that is [sent](crate::JobHandle::send) to this job under `name`, or `None`
    /// if `timeout` has passed first. The timeout counts from the first attempt that gets here, and
    /// can be up to 366 days. With zero, it only takes a value that has already arrived.
    ///
    /// **The handler ends while the job waits, and then runs again from its start.** So put every
    /// effect into a [step](Delivery::step). Waits and steps share their names.
    ///
    /// ```no_run
    /// # async fn invoice(job: tenure_client::Delivery) -> Result<(), tenure_client::RunError> {
    /// use std::time::Duration;
    ///
    /// match job.wait("approval", Duration::from_secs(3 * 86_400)).await? {
    ///     Some(approver) => println!("approved by {approver}"),
    ///     None => println!("not approved in time"),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RunError::AttemptEnded`], which the handler should return. It usually means that the job
    /// now waits, which uses no attempt. The job is dead if it waits inside a step or a `once`, or
    /// while it has an unconfirmed reservation.
    pub async fn wait(&self, name: &str, timeout: Duration) -> Result<Option<String>, RunError> {
        self.run_wait(self.wait_request(name, timeout), Ok).await
    }

    /// Like [`Delivery::wait`], for a JSON value (feature `json`). Other text counts as a string.
    ///
    /// # Errors
    /// The errors of [`Delivery::wait`]. The job is also dead if the value has another type.
    #[cfg(feature = "json")]
    pub async fn wait_json<T>(&self, name: &str, timeout: Duration) -> Result<Option<T>, RunError>
    where
        T: serde::de::DeserializeOwned,
    {
        let decode = |text: String| {
            let value = serde_json::from_str(&text).unwrap_or(serde_json::Value::String(text));
            serde_json::from_value(value).map_err(|error| RunError::Decode(error.into()))
        };
        self.run_wait(self.wait_request(name, timeout), decode).await
    }

    /// Like [`Delivery::wait`], but only waits for `duration`.
    ///
    /// # Errors
    /// The errors of [`Delivery::wait`].
    pub async fn sleep(&self, name: &str, duration: Duration) -> Result<(), RunError> {
        let request = v1::JobWaitRequest { sleep: true, ..self.wait_request(name, duration) };
        self.run_wait(request, Ok).await.map(drop)
    }

    fn wait_request(&self, name: &str, timeout: Duration) -> v1::JobWaitRequest {
        v1::JobWaitRequest {
            id: self.id().to_owned(),
            token: self.token(),
            name: name.to_owned(),
            timeout_ms: millis(timeout),
            ..Default::default()
        }
    }

    async fn run_wait<T>(
        &self,
        request: v1::JobWaitRequest,
        decode: impl FnOnce(String) -> Result<T, RunError>,
    ) -> Result<Option<T>, RunError> {
        let name = request.name.clone();
        self.check_not_nested(&name)?;

        let waiting = Box::pin(async {
            let reply = self.client.change(request).await?;

            // The steps beside this wait finish first. Otherwise `try_join!` would drop them at a
            // suspension, and a race with one of them would have another winner after the wake.
            self.steps.wait_for_turn().await;
            self.check_no_open_hold(&name)?;

            match &*reply.state {
                "received" => decode(reply.value).map(Some),
                "timed-out" | "elapsed" => Ok(None),
                _ => Err(RunError::Work(Suspension(name.clone()).into())),
            }
        });
        self.wait_step(&name).track(waiting).await
    }

    /// This is checked even if the value has arrived, so that a handler's first test shows it.
    fn check_not_nested(&self, name: &str) -> Result<(), RunError> {
        if Scope::current().is_some_and(|scope| scope.is_work()) {
            return Err(self.reject(format!(
                "`{name}` waits inside a step or a `once`, whose work cannot be suspended: move the \
                 wait out of it"
            )));
        }
        Ok(())
    }

    /// A step beside the wait may still confirm its hold, so call this after that step has ended.
    fn check_no_open_hold(&self, name: &str) -> Result<(), RunError> {
        if self.steps.scope.has_open_hold() {
            return Err(self.reject(format!(
                "`{name}` waits during an unconfirmed reservation, which would be cancelled: take \
                 the units in a step, and give them back if necessary"
            )));
        }
        Ok(())
    }
}
