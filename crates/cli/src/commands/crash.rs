//! `tenure crash` shows and dismisses the services and elections whose last process has crashed.

use clap::Subcommand;
use tenure_client::{Client, Error};
use tenure_wire::tenure::v1;

use crate::common::print_deleted;
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::output::{ListArgs, format_timestamp, list, replace_response, show};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure crash list
  tenure crash delete web   for a service that is not meant to return

A crash is also forgotten when a process returns, or after a week.";

const HEADINGS: &str = "NAME, KIND, WHEN, PROCESS, HOST, REASON";

#[derive(Debug, Subcommand)]
pub(crate) enum CrashCommand {
    /// List the crashes
    List(ListArgs),
    /// Show the crash of a service or an election
    Get { name: String },
    /// Dismiss the crash of a service or an election
    #[command(alias = "dismiss")]
    Delete { name: String },
}

pub(crate) async fn run(common: &CommonArgs, command: CrashCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        CrashCommand::List(ListArgs { prefix, limit }) => list!(
            client, CrashListRequest {} => crashes if |crash| crash.name.starts_with(&prefix),
            limit, HEADINGS, crash_row
        ),
        CrashCommand::Get { name } => {
            let crashes = named(&client, &name).await?;
            if crashes.is_empty() {
                return Err(Failure::new(exit::NOT_FOUND, format!("`{name}` has no crash")));
            }

            let reply = v1::CrashListReply { crashes, ..Default::default() };
            replace_response(&reply);
            list::<v1::CrashListReply, _>(&reply.crashes, HEADINGS, crash_row)
        }
        CrashCommand::Delete { name } => {
            let mut reply = v1::CrashDismissReply::default();
            for v1::Crash { kind, name, .. } in named(&client, &name).await? {
                let request = v1::CrashDismissRequest { kind, name, ..Default::default() };
                reply.dismissed |= client.change(request).await?.dismissed;
            }

            replace_response(&reply);
            show::<v1::CrashDismissReply>(name, || print_deleted(reply.dismissed))
        }
    }
}

/// A service and an election can have the same name.
async fn named(client: &Client, name: &str) -> Result<Vec<v1::Crash>, Error> {
    let page =
        |after, limit| v1::CrashListRequest { after, limit: Some(limit), ..Default::default() };

    let mut crashes = client.list(usize::MAX, page, |reply| (reply.crashes, reply.next)).await?;
    crashes.retain(|crash| crash.name == name);
    Ok(crashes)
}

fn crash_row(crash: &v1::Crash) -> Vec<String> {
    let when = format_timestamp(crash.unix_ms);
    row![crash.name, crash.kind, when, crash.process, crash.host, crash.reason]
}
