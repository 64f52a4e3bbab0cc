//! Schedules: the cluster enqueues a job at each tick of a calendar, and no tick twice.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_wire::tenure::v1;

use crate::jobs::queue::NewJob;
use crate::transport::client::{Client, wrong_response_type};
use crate::transport::clock::millis;
use crate::transport::declare::{awaitable, setters};
use crate::transport::error::{Error, not_found_as_none};

impl Client {
    /// Returns the schedule with this name, of 1 to 240 bytes.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let nightly = client.schedule("nightly");
    /// nightly.put("0 3 * * *", "reports", "sales").time_zone("Europe/Berlin").await
    /// # }
    /// ```
    #[must_use]
    pub fn schedule(&self, name: impl Into<String>) -> Schedule {
        Schedule { client: self.clone(), name: name.into() }
    }
}

/// A schedule; see [`Client::schedule`].
#[derive(Clone, Debug)]
pub struct Schedule {
    client: Client,
    name: String,
}

impl Schedule {
    /// Creates or changes the schedule. A repeat changes nothing, so every process may call this
    /// when it starts. `calendar` has the five fields of a crontab, or is a shorthand such as
    /// `@daily` or `@every 90s`.
    ///
    /// It fails with INVALID for a wrong calendar, or a job with `key`, `at` or `on_duplicate`.
    #[must_use = "nothing is stored before .await"]
    pub fn put(
        &self,
        calendar: impl Into<String>,
        queue: impl Into<String>,
        job: impl Into<NewJob>,
    ) -> PutSchedule<'_> {
        let request = v1::SchedulePutRequest {
            name: self.name.clone(),
            calendar: calendar.into(),
            queue: queue.into(),
            job: Some(job.into().0),
            ..Default::default()
        };
        PutSchedule { client: &self.client, request }
    }

    /// Reads the schedule with its next five ticks. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// The usual errors of a read; see [`Client::read`].
    pub async fn get(&self) -> Result<Option<v1::Schedule>, Error> {
        let request = v1::ScheduleGetRequest { name: self.name.clone(), ..Default::default() };
        not_found_as_none(self.client.read(request).await.map(|reply| reply.schedule))
    }

    /// Enqueues the job now, even if the schedule is paused.
    ///
    /// # Errors
    /// NOT_FOUND, and QUOTA if the queue is full.
    pub async fn run(&self) -> Result<v1::EnqueuedJob, Error> {
        let request = v1::ScheduleRunRequest { name: self.name.clone(), ..Default::default() };
        self.client.change(request).await?.job.ok_or_else(|| wrong_response_type("run schedule"))
    }

    /// Runs one of the [missed](v1::Schedule::missed) ticks, once. Its job has the tick's time and
    /// effect key, and the calendar does not move. The test server also accepts any future time.
    ///
    /// # Errors
    /// CONFLICT if the tick is not listed as missed, and INVALID if the time is not a past tick.
    pub async fn run_at(&self, tick: SystemTime) -> Result<v1::EnqueuedJob, Error> {
        self.run_tick(tick, false).await
    }

    /// Like [`Schedule::run_at`], but for any past tick. Its job may have run before.
    ///
    /// # Errors
    /// INVALID if the time is not a past tick.
    pub async fn force_run_at(&self, tick: SystemTime) -> Result<v1::EnqueuedJob, Error> {
        self.run_tick(tick, true).await
    }

    async fn run_tick(&self, tick: SystemTime, force: bool) -> Result<v1::EnqueuedJob, Error> {
        let at_unix_ms = Some(millis(tick.duration_since(UNIX_EPOCH).unwrap_or_default()));
        let request = v1::ScheduleRunRequest {
            name: self.name.clone(),
            at_unix_ms,
            force,
            ..Default::default()
        };
        self.client.change(request).await?.job.ok_or_else(|| wrong_response_type("run schedule"))
    }

    /// Gives up all missed ticks.
    ///
    /// # Errors
    /// NOT_FOUND.
    pub async fn dismiss(&self) -> Result<(), Error> {
        self.client
            .change(v1::ScheduleDismissRequest { name: self.name.clone(), ..Default::default() })
            .await
            .map(drop)
    }

    /// Skips all ticks until [`Schedule::resume`].
    ///
    /// # Errors
    /// NOT_FOUND.
    pub async fn pause(&self) -> Result<(), Error> {
        self.client
            .change(v1::SchedulePauseRequest { name: self.name.clone(), ..Default::default() })
            .await
            .map(drop)
    }

    /// Continues with the next tick from now.
    ///
    /// # Errors
    /// NOT_FOUND.
    pub async fn resume(&self) -> Result<(), Error> {
        self.client
            .change(v1::ScheduleResumeRequest { name: self.name.clone(), ..Default::default() })
            .await
            .map(drop)
    }

    /// Deletes the schedule if it exists, but not the jobs that it has enqueued.
    ///
    /// # Errors
    /// The usual errors of a change; see [`Client::change`].
    pub async fn delete(&self) -> Result<(), Error> {
        self.client
            .change(v1::ScheduleDeleteRequest { name: self.name.clone(), ..Default::default() })
            .await
            .map(drop)
    }
}

/// A call that stores a schedule; see [`Schedule::put`].
#[derive(Clone, Debug)]
pub struct PutSchedule<'a> {
    client: &'a Client,
    request: v1::SchedulePutRequest,
}

setters! { impl PutSchedule<'_>;
    /// The time zone of the calendar, as an IANA name. Default: UTC.
    fn time_zone(it, name: impl Into<String>) { it.request.time_zone = name.into() }

    /// Skips a tick while the previous job is unfinished.
    fn no_overlap(it) { it.request.no_overlap = true }

    /// Skips a tick that is later than this, at most a day. By default, it runs however late.
    fn grace(it, grace: Duration) { it.request.grace_ms = Some(millis(grace)) }
}

impl PutSchedule<'_> {
    async fn run(self) -> Result<(), Error> {
        self.client.change(self.request).await.map(drop)
    }
}

awaitable!(PutSchedule<'a> => Result<(), Error>);
