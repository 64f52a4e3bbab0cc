//! Adds a job to the outbox, inside a transaction of `sqlx`.

use sqlx::Transaction;
use tenure_client::{NewJob, OutboxRow};

use crate::dialect::{Dialect, Value};
use crate::tx::{self, Error};

/// Adds a job to the table `tenure_outbox`. If the transaction commits, `tenure relay` enqueues the
/// job, once. With `delay` or `at`, the row stays in the database until then.
///
/// # Errors
/// [`Error::Invalid`] if [`OutboxRow::new`] refuses the job, or an error of the database.
pub async fn add_to_outbox<DB: Dialect>(
    transaction: &mut Transaction<'_, DB>,
    queue: &str,
    job: impl Into<NewJob>,
) -> Result<(), Error> {
    let row = OutboxRow::new(queue, job).map_err(|error| Error::Invalid(error.to_string()))?;
    let mut values = vec![
        Value::Text(Some(&row.queue)),
        Value::Text(Some(&row.payload)),
        Value::Text(row.job_key.as_deref()),
        Value::Text(row.options.as_deref()),
    ];

    let insert = if row.send_at_unix_ms.is_some() {
        values.push(Value::Number(row.send_at_unix_ms));
        "insert into tenure_outbox (queue, payload, job_key, options, send_at_unix_ms)
         values ($1, $2, $3, $4, $5)"
    } else {
        "insert into tenure_outbox (queue, payload, job_key, options) values ($1, $2, $3, $4)"
    };

    DB::execute(transaction, insert, &values).await.map(drop).map_err(tx::error::<DB>)
}
