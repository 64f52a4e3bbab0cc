//! `tenure namespace`: gives teams their own names and limits in one cluster.

use clap::{Args, Subcommand};
use tenure_client::units::bytes;
use tenure_wire::tenure::v1::{self, NamespaceQuota};

use crate::arguments::zero::ZeroIsAValue;
use crate::commands::status::format_size;
use crate::common::{print_deleted, quoted};
use crate::connection::{AsMember, CommonArgs};
use crate::error::{CommandResult, optional};
use crate::output::{ListArgs, print_table, show};

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure namespace create team-a --max-memory 1GiB --max-requests 500
  tenure role grant team-a all all -n team-a
  tenure -n team-a lock nightly ./report.sh   uses a lock of this namespace")]
pub(crate) struct NamespaceArgs {
    #[command(subcommand)]
    command: NamespaceCommand,
    #[command(flatten)]
    as_member: AsMember,
}

#[derive(Debug, Subcommand)]
enum NamespaceCommand {
    /// Create a namespace
    #[command(alias = "add")]
    Create {
        /// Letters, digits, `-`, `_` and `.`
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// List the namespaces in which you have a permission
    List(ListArgs),
    /// Show the usage and the limits of a namespace
    Get { name: String },
    /// Change limits of a namespace; the others stay the same
    Configure {
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Delete an empty namespace
    Delete { name: String },
}

#[derive(Debug, Args)]
struct Limits {
    /// Limit for the memory of everything in it; 0 means no limit, here and below
    #[arg(long, value_name = "SIZE", value_parser = bytes, add = ZeroIsAValue)]
    max_memory: Option<u64>,
    /// Limit for live sessions
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    max_sessions: Option<u64>,
    /// Limit for unfinished jobs
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    max_jobs: Option<u64>,
    /// Limit for requests per second, at each member
    #[arg(long, value_name = "N", add = ZeroIsAValue)]
    max_requests: Option<u64>,
}

impl Limits {
    fn or(&self, other: NamespaceQuota) -> NamespaceQuota {
        NamespaceQuota {
            bytes: self.max_memory.unwrap_or(other.bytes),
            sessions: self.max_sessions.unwrap_or(other.sessions),
            jobs: self.max_jobs.unwrap_or(other.jobs),
            requests_per_second: self.max_requests.unwrap_or(other.requests_per_second),
        }
    }
}

const HEADINGS: &str = "NAME, MEMORY, SESSIONS, JOBS, REQUESTS PER SECOND";

pub(crate) async fn run(common: &CommonArgs, args: NamespaceArgs) -> CommandResult {
    let client = args.as_member.apply(common)?.client()?;
    let get = |name: &String| {
        client.read(v1::NamespaceGetRequest { name: name.clone(), ..Default::default() })
    };

    match args.command {
        NamespaceCommand::Create { name, limits } => {
            let quota = limits.or(NamespaceQuota::default());
            let request = v1::NamespaceCreateRequest {
                name: name.clone(),
                quota: Some(quota),
                request: None,
            };
            client.change(request).await?;
            show::<v1::NamespaceCreateReply>(&name, || {
                out!(
                    "created namespace `{name}`: use it with -n {0}, or with TENURE_NAMESPACE={0}",
                    quoted(&name)
                );
            })
        }
        NamespaceCommand::List(ListArgs { prefix, limit }) => {
            list!(
                client, NamespaceListRequest { prefix: prefix } => namespaces, limit, HEADINGS, row
            )
        }
        NamespaceCommand::Get { name } => {
            let found = get(&name).await?.found;
            show::<v1::NamespaceGetReply>(name, || print_table(HEADINGS, found.iter().map(row)))
        }
        NamespaceCommand::Configure { name, limits } => {
            // Limits without a flag keep their current values.
            let current = get(&name).await?.found.and_then(|namespace| namespace.quota);
            let quota = Some(limits.or(current.unwrap_or_default()));
            let request =
                v1::NamespaceConfigureRequest { name: name.clone(), quota, request: None };
            let reply = client.change(request).await?;
            show::<v1::NamespaceConfigureReply>(name, || {
                print_table(HEADINGS, reply.found.iter().map(row))
            })
        }
        NamespaceCommand::Delete { name } => {
            let request = v1::NamespaceDeleteRequest { name: name.clone(), request: None };
            let reply = optional(client.change(request).await)?;
            show::<v1::NamespaceDeleteReply>(name, || print_deleted(reply.is_some()))
        }
    }
}

/// Builds the table row with a namespace's usage and limits.
fn row(namespace: &v1::Namespace) -> Vec<String> {
    let quota = namespace.quota.unwrap_or_default();
    let of = |used: String, limit: String, is_limited: bool| {
        if is_limited { format!("{used} of {limit}") } else { used }
    };
    vec![
        namespace.name.clone(),
        of(format_size(namespace.bytes), format_size(quota.bytes), quota.bytes > 0),
        of(namespace.sessions.to_string(), quota.sessions.to_string(), quota.sessions > 0),
        of(namespace.jobs.to_string(), quota.jobs.to_string(), quota.jobs > 0),
        match quota.requests_per_second {
            0 => "no limit".to_owned(),
            limit => format!("at most {limit}"),
        },
    ]
}
