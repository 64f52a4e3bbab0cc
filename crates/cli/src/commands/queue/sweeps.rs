//! `tenure queue cancel`: cancels many jobs, page by page.

use clap::Args;
use clap::builder::PossibleValuesParser;
use futures_util::future::join_all;
use tenure_client::Client;
use tenure_wire::tenure::v1;

use crate::commands::job::STATES;
use crate::error::{CommandResult, optional};
use crate::output::{replace_response, show};

/// The states up to `dead`. Jobs in the later ones have nothing to cancel.
const OPEN_STATES: &[&str] = STATES.split_at(10).0;
/// The jobs of a page are cancelled together, so that they share their syncs.
const PAGE_SIZE: u32 = 500;

#[derive(Debug, Args)]
pub(crate) struct CancelArgs {
    queue: String,
    /// Cancel the jobs in this state
    #[arg(long, value_parser = PossibleValuesParser::new(OPEN_STATES))]
    state: String,
    /// Only if the reason or the last error contains this
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    contains: String,
    /// Why, for people who check later
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    reason: String,
}

impl CancelArgs {
    /// A dead job whose cleanup has not ended still needs to be seen.
    fn selects(&self, job: &v1::Job) -> bool {
        let last_error = job.attempts.last().map_or("", |attempt| &attempt.error);
        let is_over = |cleanup: &v1::JobCleanup| ["done", "cancelled"].contains(&&*cleanup.state);
        job.cleanup.as_ref().is_none_or(is_over)
            && (job.reason.contains(&self.contains) || last_error.contains(&self.contains))
    }
}

pub(crate) async fn cancel(client: &Client, args: CancelArgs) -> CommandResult {
    let mut list = v1::JobListRequest {
        queue: args.queue.clone(),
        state: args.state.clone(),
        limit: Some(PAGE_SIZE),
        brief: true,
        ..Default::default()
    };
    let cancel_job = |job: &v1::Job| {
        let reason = args.reason.clone();
        client.change(v1::JobCancelRequest { id: job.id.clone(), reason, ..Default::default() })
    };

    let mut total = v1::SweepReply::default();
    let mut running = 0;
    loop {
        let page = client.read(list.clone()).await?;
        let selected = page.jobs.iter().filter(|job| args.selects(job));
        for reply in join_all(selected.map(cancel_job)).await {
            match optional(reply)?.unwrap_or_default().state.as_str() {
                "cancelled" => total.count += 1,
                "leased" => running += 1,
                _ => total.skipped += 1,
            }
        }

        list.after = page.next;
        if list.after.is_empty() {
            break;
        }
    }

    if running > 0 {
        err!("note: the workers of running jobs are asked to stop ({running})");
    }
    if total.skipped > 0 {
        err!("note: jobs that have ended meanwhile were not cancelled ({})", total.skipped);
    }
    replace_response(&total);
    show::<v1::SweepReply>(&args.queue, || out!("cancelled {}", total.count))
}
