//! Waits and sleeps: steps of a job that are completed from outside.
//!
//! The server stores their outcomes. If it has none yet, the wait ends the attempt as a step's
//! error would (`attempt.rs`), and the worker *suspends* the job instead of reporting a failure.
//!
//! A wait stands alone, because the client cannot know whether another branch of the handler still
//! has something to do. Any other use makes the job dead, even if the value has arrived, so that a
//! handler's first test shows the mistake.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_wire::tenure::v1;

use crate::jobs::attempt::StepKind;
use crate::jobs::delivery::Delivery;
use crate::once::idempotent::RunError;
use crate::transport::clock::millis;
use crate::transport::error::Error;

/// The error that ends an attempt at a pending wait, without counting it.
#[derive(Debug, thiserror::Error)]
#[error("the job is suspended until `{0}` has ended")]
pub(crate) struct Suspension(String);

impl Delivery {
    /// Returns the value that is [sent](crate::JobHandle::send) to this job under `name`, or `None`
    /// if `timeout` has passed first. The timeout counts from the first attempt that gets here, and
    /// can be up to ten years. With zero, it only takes a value that has already arrived. Waits are
    /// a preview.
    ///
    /// **The handler ends while the job waits, and then runs again from its start.** So put every
    /// effect into a [step](Delivery::step). Waits and steps share their names.
    ///
    /// **Await it directly in the handler, and never in `join!` or `select!`.** The client notices
    /// a step beside the wait, but not a branch that has yet to reach its step.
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
    /// now waits, which uses no attempt. The job is dead if it waits:
    ///
    /// - in a spawned task, or inside or beside a step, a `once` or another wait
    /// - while the handler holds a lock or an unconfirmed reservation
    /// - after a `once`, or an `enqueue`, `take` or `reserve` with a key, outside of a step
    /// - after any other change outside of a step that would have its effect again, such as an
    ///   `enqueue`, an `update` or the run of a schedule, unless an earlier attempt has begun this
    ///   wait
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
        self.run_wait(self.wait_request(name, timeout), decode_json).await
    }

    /// Like [`Delivery::wait`], but only waits for `duration`. It is a preview too.
    ///
    /// # Errors
    /// The errors of [`Delivery::wait`].
    pub async fn sleep(&self, name: &str, duration: Duration) -> Result<(), RunError> {
        let request = v1::JobWaitRequest { sleep: true, ..self.wait_request(name, duration) };
        self.run_wait(request, Ok).await.map(drop)
    }

    /// Like [`Delivery::sleep`], until a time by the server's clock. The time of the first attempt
    /// that gets here counts, and can be up to ten years ahead.
    ///
    /// # Errors
    /// The errors of [`Delivery::wait`].
    pub async fn sleep_until(&self, name: &str, time: SystemTime) -> Result<(), RunError> {
        let until_unix_ms = Some(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
        let request = self.wait_request(name, Duration::ZERO);
        let request = v1::JobWaitRequest { sleep: true, until_unix_ms, ..request };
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
        mut request: v1::JobWaitRequest,
        decode: impl FnOnce(String) -> Result<T, RunError>,
    ) -> Result<Option<T>, RunError> {
        let name = request.name.clone();

        let waiting = Box::pin(async {
            let refuse = |mistake| Error::Invalid(format!("the wait `{name}` {mistake}"));
            if let Some(mistake) = self.attempt.unfinished_business() {
                return Err(refuse(mistake).into());
            }

            // A job that already waits has repeated that call by now, and may as well finish.
            let keyless_call = self.attempt.scope().keyless_call();
            request.resume_only = keyless_call.is_some();

            // Another branch may act while the request is under way.
            let reply = self.client.change(request).await?;
            self.attempt.scope().check()?;
            if let Some(mistake) = self.attempt.unfinished_business() {
                return Err(refuse(mistake).into());
            }

            match &*reply.state {
                "received" => decode(reply.value).map(Some),
                "timed-out" | "elapsed" => Ok(None),
                "not-begun" => Err(refuse(format!(
                    "follows {} outside of a step: the handler restarts after every wait, and \
                     would repeat the call. Move the call into a step",
                    keyless_call.unwrap_or_default()
                ))
                .into()),
                _ => Err(RunError::Work(Suspension(name.clone()).into())),
            }
        });
        self.step_without_work(StepKind::Wait, &name).track(waiting).await
    }
}

/// Reads a value that was sent to a job. Text that is not JSON counts as a string.
#[cfg(feature = "json")]
pub(crate) fn decode_json<T: serde::de::DeserializeOwned>(text: String) -> Result<T, RunError> {
    let value = serde_json::from_str(&text).unwrap_or(serde_json::Value::String(text));
    serde_json::from_value(value).map_err(|error| RunError::Decode(error.into()))
}
