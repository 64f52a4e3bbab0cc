//! `tenure znode`: lists, reads and deletes the znodes that ZooKeeper clients create.

use clap::Subcommand;
use tenure_wire::tenure::v1;

use crate::common::{print_value, text_or_bytes};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, optional};
use crate::output::{LimitArg, format_timestamp, replace_response, show};

#[derive(Debug, Subcommand)]
pub(crate) enum ZnodeCommand {
    /// List the children of a znode
    List {
        #[arg(default_value = "/")]
        path: String,
        #[command(flatten)]
        limit: LimitArg,
    },
    /// Print the data of a znode
    Get { path: String },
    /// Delete a znode
    Delete {
        path: String,
        /// Also delete all znodes below it
        #[arg(long, short)]
        recursive: bool,
        /// Delete znodes even if an ACL protects them
        #[arg(long)]
        ignore_acl: bool,
    },
}

pub(crate) async fn run(common: &CommonArgs, command: ZnodeCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        ZnodeCommand::List { path, limit } => {
            let headings = "PATH, CHILDREN, SIZE, CHANGED";
            list!(client, ZnodeListRequest { path: path } => nodes, limit.limit, headings, |znode| {
                if znode.protected {
                    return row![znode.path, "?", "?", "?"];
                }
                let changed = format_timestamp(znode.changed_ms);
                row![znode.path, znode.children, znode.size.unwrap_or(0), changed]
            })
        }
        ZnodeCommand::Get { path } => {
            let request = v1::ZnodeGetRequest { path, ..Default::default() };
            let znode = client.read(request).await?.node.unwrap_or_default();
            show::<v1::ZnodeGetReply>(&znode.path, || {
                print_value(text_or_bytes(&znode.data, &znode.data_bytes))
            })
        }
        ZnodeCommand::Delete { path, recursive, ignore_acl } => {
            let request = v1::ZnodeDeleteRequest {
                path: path.clone(),
                recursive,
                ignore_acl,
                ..Default::default()
            };

            // A large tree takes several calls. Show their total as one response.
            let mut all = v1::ZnodeDeleteReply::default();
            while let Some(part) = optional(client.change(request.clone()).await)? {
                all = v1::ZnodeDeleteReply { deleted: all.deleted + part.deleted, ..part };
                if !all.more {
                    break;
                }
            }
            replace_response(&all);
            show::<v1::ZnodeDeleteReply>(path, || out!("{} deleted", all.deleted))
        }
    }
}
