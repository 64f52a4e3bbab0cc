//! `tenure session`: lists, shows and ends the sessions of clients.

use clap::Subcommand;
use tenure_wire::tenure::v1;

use crate::common::{readable, text_or_bytes};
use crate::connection::CommonArgs;
use crate::error::CommandResult;
use crate::output::{LimitArg, format_duration_ms, print_extra_table, print_table, show};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure session list                         live clients and their hosts
  tenure session get 4931692404377748858      its locks, keys and so on
  tenure session delete 4931692404377748858   releases its locks";

#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List live sessions
    List(LimitArg),
    /// Show a session, and what it owns
    Get {
        /// The session
        #[arg(value_parser = session_id)]
        id: u64,
    },
    /// End a session now; its locks go to the next waiters
    #[command(visible_alias = "end")]
    Delete {
        /// The session
        #[arg(value_parser = session_id)]
        id: u64,
        /// Only if it has this token: a new session may have the same id
        #[arg(long, value_name = "N")]
        token: Option<u64>,
    },
}

pub(crate) async fn run(common: &CommonArgs, command: SessionCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        SessionCommand::List(LimitArg { limit }) => {
            list!(client, SessionListRequest {} => sessions, limit, HEADINGS, row)
        }
        SessionCommand::Get { id } => {
            let request = v1::SessionGetRequest { id, owned: true, ..Default::default() };
            let session = client.read(request).await?.session.unwrap_or_default();
            show::<v1::SessionGetReply>(id, || {
                print_table(HEADINGS, [row(&session)]);

                let owned = session.owned.iter().map(|object| {
                    let kind = object.kind().as_str_name().to_lowercase().replace('_', " ");
                    let name = readable(text_or_bytes(&object.name, &object.name_bytes), &[]);
                    row![kind, name, object.token]
                });
                print_extra_table("KIND, NAME, TOKEN", owned);
                if (session.owned.len() as u64) < session.owned_count {
                    err!(
                        "note: {} of the {} objects that it owns are shown",
                        session.owned.len(),
                        session.owned_count
                    );
                }
            })
        }
        SessionCommand::Delete { id, token } => {
            client.change(v1::SessionEndRequest { id, token, ..Default::default() }).await?;
            show::<v1::SessionEndReply>(id, || {})
        }
    }
}

const HEADINGS: &str = "ID, TOKEN, NAME, HOST, TTL, REMAINING, AGE, OWNS, KIND";

fn row(session: &v1::Session) -> Vec<String> {
    let host = session.metadata.get("host").map_or("", String::as_str);
    let kind = if session.lease { "etcd lease" } else { "session" };
    let [ttl, left, age] =
        [session.ttl_ms, session.remaining_ms, session.age_ms].map(format_duration_ms);
    let [ttl, left] = [ttl, left].map(|time| {
        if session.ttl_ms >= tenure_machine::NEVER_EXPIRES_MS { "-".to_owned() } else { time }
    });
    row![session.id, session.token, session.name, host, ttl, left, age, session.owned_count, kind]
}

/// Parses a decimal id, or a hexadecimal one after `0x`, as etcd's tools print leases.
fn session_id(text: &str) -> Result<u64, String> {
    let id = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    id.ok()
        .filter(|id| *id <= i64::MAX as u64)
        .ok_or_else(|| format!("`{text}` is not a session id: expected a number below 2^63"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_in_both_notations() {
        assert_eq!((session_id("26"), session_id("0x1a")), (Ok(26), Ok(26)));
        assert!(session_id("lease").is_err() && session_id("18446744073709551615").is_err());
    }
}
