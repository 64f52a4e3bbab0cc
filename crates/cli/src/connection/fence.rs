//! The locks under which a command runs.
//!
//! `tenure lock` and `tenure elect` add their lock to the variable `TENURE_FENCE`. Tenure's own
//! commands below them then send it with each call that starts something, as the clients do in a
//! lock's block.

use tenure_client::{Code, InheritedLock, Problem};
use tenure_wire::tenure::v1;

use crate::error::Failure;

pub(crate) const VARIABLE: &str = "TENURE_FENCE";

/// A lock in the variable, which is a JSON list: its cluster, namespace, name, token and session.
type Entry = (u64, String, String, u64, u64);

pub(crate) fn inherited() -> Result<Vec<InheritedLock>, Failure> {
    let text = std::env::var(VARIABLE).unwrap_or_default();
    if text.is_empty() {
        return Ok(Vec::new());
    }

    let entries: Vec<Entry> = serde_json::from_str(&text).map_err(|error| {
        Failure::usage(format!("{VARIABLE} is not as `tenure lock` has set it: {error}"))
            .hint("to run without its locks, unset it")
    })?;
    let lock = |(cluster, namespace, name, token, session)| InheritedLock {
        cluster,
        namespace,
        proof: v1::RequireLock { name, token, session },
    };
    Ok(entries.into_iter().map(lock).collect())
}

/// The value of the variable for a child process.
pub(crate) fn encode(locks: impl IntoIterator<Item = InheritedLock>) -> String {
    let entry = |InheritedLock { cluster, namespace, proof }| -> Entry {
        (cluster, namespace, proof.name, proof.token, proof.session)
    };
    serde_json::json!(locks.into_iter().map(entry).collect::<Vec<_>>()).to_string()
}

/// Names the opt-out, if an inherited lock is why the call was refused.
pub(crate) fn hint(problem: &Problem) -> Option<String> {
    let explains = |proof: &v1::RequireLock| match problem.code {
        Code::Fenced => {
            problem.facts.get("name") == Some(&proof.name)
                && problem.number("presented").is_none_or(|token| token == proof.token)
        }
        Code::SessionExpired => problem.number("session") == Some(proof.session),
        _ => false,
    };
    let lock = inherited().ok()?.into_iter().find(|lock| explains(&lock.proof))?;
    Some(format!(
        "this command runs under the lock `{}`, which is no longer held, so stop working. To make \
         the change without that lock, add --no-fence, or unset {VARIABLE}",
        lock.proof.name
    ))
}
