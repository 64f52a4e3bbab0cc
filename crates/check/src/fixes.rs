//! The advice for each failure, chosen from what the run has seen.

use crate::file::{CheckFile, Trigger};
use crate::observation::{Effect, Observation, Takeover};
use crate::plan::{Fault, Plan, Site};

pub(crate) const CHANGED: &str = "A repeat must send the same body with its key, or the provider \
    refuses it. Leave out times and random values, or derive them from the order.";

pub(crate) const SHARED_KEY: &str = "Two orders share a key. Derive each key from its order, or use \
    the effect key that Tenure gives each request, job and step.";

pub(crate) const PAID_BUT_DECLINED: &str = "A timeout, a broken connection, a 409 or a 5xx does not \
    show that a call has failed. Report a decline only if the provider has sent one. After any other \
    error, raise it or respond with a 5xx, so that a retry can find out.";

pub(crate) const UNDONE: &str = "Undo an effect only after a final failure, such as a decline. After \
    any other error, the work runs again and takes the effect for done. In a job, catch only \
    `FailedError`, and make the undoing a step or a cleanup.";

pub(crate) const NOT_UNDONE: &str = "After a decline, undo the order's earlier effects. In a job, \
    catch `FailedError` and make the undoing a step, or give its queue a cleanup.";

pub(crate) const EXTRA: &str = "The program acts on an error although a retry may still succeed. Do \
    that only after a final failure. If this call is harmless, set `harmless = true` on its route.";

const EARLY_WEBHOOK: &str = "The webhook came before the response to its call. Find the order by a \
    value that you have stored before the call, or respond with a 5xx to a webhook that you cannot \
    match, so that it comes again.";

pub(crate) const LATE_WEBHOOK: &str = "A webhook can come hours late. Wait longer for it. If you give \
    up, ask the provider what has happened, and undo the effect.";

pub(crate) const ENDLESS_RETRIES: &str = "A decline is final. An endpoint should respond with a 4xx \
    such as 402, and a script should exit with 0. A step or `once` should declare the error with \
    `fails_with`.";

/// `copies` are the effects with the same name.
pub(crate) fn twice(file: &CheckFile, plan: &Plan, copies: &[&Effect]) -> String {
    let [first, .., last] = copies else { return String::new() };
    let route = &file.routes[first.route];

    if !first.jobs.is_empty() && !last.jobs.is_empty() && first.jobs.is_disjoint(&last.jobs) {
        return "The job was added twice, and each copy has done the work. Add it with a `key`, such \
            as the order's id."
            .to_owned();
    }

    let Some(header) = &route.key else {
        if plan.fault == Some(Fault::Restore) {
            return "After a restore, an order that is done looks new. Look it up at the provider \
                before every call, even the first, by a reference that you derive from the order."
                .to_owned();
        }
        return twice_without_keys(file, copies);
    };
    let source = key_source(file, last);
    match (&first.key, &last.key) {
        (Some(one), Some(other)) if one == other => {
            "The provider had forgotten the key. Keep your own record of the call for longer than \
             the provider does, and never repeat an unknown outcome after that time. Tenure's \
             middleware, `once` and steps do both: check their `retry_for`."
                .to_owned()
        }
        (Some(_), Some(_)) => {
            format!("Each attempt sends a new `{header}`. Send the same one each time: {source}.")
        }
        _ => format!(
            "The call has no `{header}`, so the provider cannot recognise a repeat. Send the same \
             one in each attempt: {source}."
        ),
    }
}

fn key_source(file: &CheckFile, effect: &Effect) -> &'static str {
    match (effect.is_in_attempt, !effect.jobs.is_empty()) {
        _ if file.gate.is_some() && effect.jobs.is_empty() => "the gate's header `Tenure-Key`",
        (true, true) => "the step's effect key",
        (true, false) => "Tenure's effect key",
        (false, true) => "the job's effect key",
        (false, false) => "the order's id, or the effect key of Tenure's middleware or `once`",
    }
}

fn twice_without_keys(file: &CheckFile, copies: &[&Effect]) -> String {
    let is_protected = copies.iter().all(|effect| effect.is_in_attempt);
    let is_in_job = copies.iter().any(|effect| !effect.jobs.is_empty());
    let has_lookup = file.routes.iter().any(|route| route.finds == Some(copies[0].route));
    let trusts_lookup = copies.iter().all(|effect| effect.follows_empty_lookup)
        || (is_protected && copies.iter().any(|effect| effect.follows_empty_lookup));

    let fix = if trusts_lookup && is_protected {
        "The lookup found nothing, but the first call was still on its way. Let `settle` trust an \
         empty lookup only when the attempt is two minutes old."
    } else if trusts_lookup {
        "The lookup found nothing, but another call was still on its way. Claim the order in one \
         atomic step before the call, and keep the claim after an error, until the call must have \
         ended. Tenure's middleware and `once` do that, with the lookup as `settle`."
    } else if is_protected {
        "The provider has no keys, so the work must not run again once the call may have arrived. \
         Remove `on_unknown = retry`, and report an error as retryable only if nothing was done. \
         Give each effect a step or a `once` of its own."
    } else if is_in_job {
        "A job can run again, and this call is outside of a step. Put it into a step of its own, \
         with `job.step`."
    } else if matches!(file.trigger, Trigger::Script) {
        "The provider has no keys, so record the attempt before the call. Run the call under \
         `once`, or the script under `tenure once`, with the order's id as the key."
    } else {
        "The provider has no keys, so record the attempt before the call, and keep that record \
         after a crash or an error. Tenure's middleware, `once` and the gate do that."
    };

    if has_lookup && !trusts_lookup {
        return format!("{fix} Before a repeat, use the provider's lookup.");
    }
    fix.to_owned()
}

pub(crate) fn wrong_state(plan: &Plan) -> &'static str {
    if plan.fault == Some(Fault::EarlyWebhook) {
        return EARLY_WEBHOOK;
    }
    "A retry must leave your data as one attempt would: no row may be missing, and none doubled. \
     Write them in one transaction, with a unique key that is the same in each attempt."
}

pub(crate) fn lost(plan: &Plan) -> &'static str {
    let site = plan.point.as_ref().map(|point| &point.site);
    match (plan.fault, site) {
        (Some(Fault::EarlyWebhook), _) => EARLY_WEBHOOK,
        (_, Some(Site::Tenure(call))) if call == "JobEnqueue" => {
            "The retry takes the work for done, and does not add the job. Add it in every attempt, \
             with a key, or write it to an outbox in the same transaction."
        }
        _ => {
            "The program takes the work for done although it was not. Mark it as done only after \
             its last effect, and let every error fail the attempt. Work that follows the response \
             belongs into a job."
        }
    }
}

pub(crate) fn stuck(file: &CheckFile, seen: &Observation) -> String {
    let patience = file.patience.as_secs_f64();
    let advice = if seen.uses_tenure {
        "Let a retry continue the work, and give each call a timeout."
    } else {
        "A claim must expire, so that a retry can take over after a crash, and a repeat must get \
         the first response."
    };
    format!(
        "{advice} Only Tenure's time can jump. If the program waits by its own clock, shorten that \
         wait in `run`, or raise `patience`, which is {patience} seconds."
    )
}

pub(crate) fn overwritten(file: &CheckFile, takeover: &Takeover) -> String {
    const REASON: &str = "A holder can freeze after any check, so only the resource can refuse it.";

    match takeover.stale_write.map(|route| &file.routes[route].fence) {
        Some(Some(header)) => format!("{REASON} Send the lock's fencing token in `{header}`."),
        Some(None) => format!(
            "{REASON} Send the lock's fencing token, let the resource refuse a lower one, as \
             `tenure gate` can, and name the header in the route's `fence`."
        ),
        None => format!(
            "{REASON} Store the lock's fencing token with the data, and write only if the stored \
             token is not higher. `tenure guard sql` does that for a table."
        ),
    }
}
