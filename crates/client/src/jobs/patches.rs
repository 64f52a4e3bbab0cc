//! The changes of a handler that it declares, so that the jobs which are under way continue.

use futures_util::{FutureExt as _, TryFutureExt as _};
use tenure_wire::tenure::v1;

use crate::jobs::attempt::StepKind;
use crate::jobs::delivery::Delivery;
use crate::once::idempotent::RunError;

impl Delivery {
    /// Returns whether this job takes the code that a deployment has added here. That is false if
    /// the job has passed this place: an earlier attempt has begun a later step or wait. The first
    /// decision for a name is stored, so every attempt gets the same one.
    ///
    /// ```no_run
    /// # async fn book(job: tenure_client::Delivery) -> Result<(), tenure_client::RunError> {
    /// use std::time::Duration;
    ///
    /// if job.patched("identity").await? {
    ///     job.wait("identity", Duration::from_secs(86_400)).await?;
    /// }
    ///
    /// // Renames a step, without repeating it.
    /// let step = job.step(if job.patched("pay").await? { "pay" } else { "charge" });
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RunError::AttemptEnded`], which the handler should return. Like a [step](Delivery::step),
    /// the call must be in the handler's own task, and not inside or beside other work.
    pub async fn patched(&self, name: &str) -> Result<bool, RunError> {
        let request = v1::JobPatchRequest {
            id: self.id().to_owned(),
            token: self.token(),
            name: name.to_owned(),
            ..Default::default()
        };
        let call = self.client.change(request).map_ok(|reply| reply.patched).err_into().boxed();
        self.step_without_work(StepKind::Declaration, name).track(call).await
    }

    /// Declares that a deployment has removed these steps, waits or sleeps, so that no job stops
    /// for skipping them. Call it in their place, until the jobs that have begun them have ended.
    /// An unknown outcome of such a step stays unknown, and a cleanup still sees it.
    ///
    /// # Errors
    /// The errors of [`Delivery::patched`].
    pub async fn retire<N: Into<String>>(
        &self,
        names: impl IntoIterator<Item = N>,
    ) -> Result<(), RunError> {
        let request = v1::JobRetireRequest {
            id: self.id().to_owned(),
            token: self.token(),
            names: names.into_iter().map(Into::into).collect(),
            ..Default::default()
        };
        let step = self.step_without_work(StepKind::Declaration, &request.names.join(", "));
        step.track(self.client.change(request).map_ok(drop).err_into().boxed()).await
    }
}
