//! Enqueues any number of jobs, in pieces that each fit into one request.

use prost::Message as _;
use tenure_wire::tenure::v1;

use crate::jobs::queue::{NewJob, Queue};
use crate::transport::error::{Error, Outcome};

/// The server's limits.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;
const PIECE_JOBS_MAX: usize = 100;
/// The size of the largest payload, so that a server whose request limit is lowered accepts every
/// piece as long as it accepts every single job.
const PIECE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

/// What has become of one job in a failed [`Queue::enqueue_many`].
#[derive(Clone, Debug, PartialEq)]
pub enum EnqueueOutcome {
    /// It was added, or is a duplicate.
    Enqueued(v1::EnqueuedJob),
    /// It was sent, and may have been added.
    Unknown,
    /// Its piece was refused, or was never sent.
    NotEnqueued,
}

/// [`Queue::enqueue_many`] has stopped at a job that is invalid, or at a piece that failed.
#[derive(Debug, thiserror::Error)]
#[error("enqueued {} of {} jobs ({} unknown): {error}", self.enqueued(), outcomes.len(), self.unknown())]
pub struct EnqueueManyError {
    /// One for each job, in order.
    pub outcomes: Vec<EnqueueOutcome>,
    /// Why it has stopped. Even after a refusal, the earlier pieces stay enqueued.
    pub error: Error,
}

impl EnqueueManyError {
    fn new(error: Error, enqueued: Vec<v1::EnqueuedJob>, sent: usize, all: usize) -> Self {
        let mut outcomes: Vec<_> = enqueued.into_iter().map(EnqueueOutcome::Enqueued).collect();
        if error.outcome() != Outcome::NotApplied {
            outcomes.resize(outcomes.len() + sent, EnqueueOutcome::Unknown);
        }
        outcomes.resize(all, EnqueueOutcome::NotEnqueued);
        Self { outcomes, error }
    }

    fn enqueued(&self) -> usize {
        self.outcomes.iter().filter(|it| matches!(it, EnqueueOutcome::Enqueued(_))).count()
    }

    fn unknown(&self) -> usize {
        self.outcomes.iter().filter(|it| **it == EnqueueOutcome::Unknown).count()
    }
}

impl Queue {
    /// Adds any number of jobs, and returns what [`Queue::enqueue`] would for each. It checks all
    /// jobs first, and then sends them in order, in pieces of up to 100.
    ///
    /// The call is not atomic. Give each job a key, so that you can repeat the whole call.
    ///
    /// # Errors
    /// It stops at the first piece that fails, and says what has become of each job.
    pub async fn enqueue_many(
        &self,
        jobs: impl IntoIterator<Item = NewJob>,
    ) -> Result<Vec<v1::EnqueuedJob>, EnqueueManyError> {
        let jobs: Vec<_> = jobs.into_iter().collect();
        let all = jobs.len();
        let pieces =
            pieces_of(jobs).map_err(|error| EnqueueManyError::new(error, Vec::new(), 0, all))?;

        let mut enqueued = Vec::with_capacity(all);
        for piece in pieces {
            let sent = piece.len();
            match self.enqueue_all(piece).await {
                Ok(added) => enqueued.extend(added),
                Err(error) => return Err(EnqueueManyError::new(error, enqueued, sent, all)),
            }
        }
        Ok(enqueued)
    }
}

/// Checks jobs, and divides them into requests.
fn pieces_of(jobs: Vec<NewJob>) -> Result<Vec<Vec<NewJob>>, Error> {
    let mut pieces: Vec<Vec<NewJob>> = Vec::new();
    let mut piece_bytes = 0;

    for (number, job) in (1..).zip(jobs) {
        check(&job).map_err(|error| Error::Invalid(format!("job {number}: {error}")))?;

        let bytes = job.0.encoded_len();
        piece_bytes += bytes;
        match pieces.last_mut() {
            Some(last) if last.len() < PIECE_JOBS_MAX && piece_bytes <= PIECE_BYTES_MAX => {
                last.push(job)
            }
            _ => {
                pieces.push(vec![job]);
                piece_bytes = bytes;
            }
        }
    }
    Ok(pieces)
}

/// The server would refuse a large payload too, but only after the earlier pieces.
fn check(job: &NewJob) -> Result<(), Error> {
    let bytes = job.0.payload.len() + job.0.payload_bytes.len();
    if bytes > PAYLOAD_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the payload has {bytes} bytes, but the limit is 256 KiB: store the data elsewhere, and \
             pass its id"
        )));
    }
    job.check()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_limited_by_count_and_by_size() {
        let small = std::iter::repeat_n(NewJob::new("x"), 250);
        let large = std::iter::repeat_n(NewJob::new(vec![0; 200 << 10]), 2);

        let pieces = pieces_of(small.chain(large).collect()).unwrap();

        assert_eq!(pieces.iter().map(Vec::len).collect::<Vec<_>>(), [100, 100, 51, 1]);
    }

    #[test]
    fn only_the_piece_that_was_sent_has_an_unknown_outcome() {
        let lost = Error::Protocol("the response broke off".to_owned());

        let error = EnqueueManyError::new(lost, vec![v1::EnqueuedJob::default(); 100], 100, 250);

        assert!(error.to_string().starts_with("enqueued 100 of 250 jobs (100 unknown)"));
        assert_eq!(
            error.outcomes[199..201],
            [EnqueueOutcome::Unknown, EnqueueOutcome::NotEnqueued]
        );
    }
}
