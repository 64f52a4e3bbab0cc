//! `tenure store`: shows, claims and detaches the record store.

use tenure_machine::format_size;
use tenure_wire::tenure::v1;

use crate::commands::member::call;
use crate::connection::CommonArgs;
use crate::error::{CommandResult, exit};
use crate::output::show;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum StoreCommand {
    /// Check the record store from one member, and count the records; exit with 22 on a problem
    Status,
    /// Take the store over after a restore; this shuts the old cluster out
    ///
    /// Run it only in the cluster that serves your applications. A drill needs a copy of the
    /// database. The command does nothing if the store already works.
    Claim {
        /// Claim a database that lacks records; their work can then run again
        #[arg(long)]
        accept_loss: bool,
    },
    /// Stop using the store; afterwards, restart the members without --record-store
    ///
    /// No record moves back to the members, so this is refused while any exists only in the store.
    Detach {
        /// Give those records up; their work can then run again
        #[arg(long)]
        accept_loss: bool,
    },
}

/// Reads, claims or detaches the record store, and prints its state afterwards.
pub(crate) async fn run(common: &CommonArgs, command: StoreCommand) -> CommandResult {
    let status = match command {
        StoreCommand::Status => call(common, v1::RecordStoreGetRequest {}).await?,
        StoreCommand::Claim { accept_loss } => {
            call(common, v1::RecordStoreClaimRequest { accept_loss }).await?
        }
        StoreCommand::Detach { accept_loss } => {
            call(common, v1::RecordStoreDetachRequest { accept_loss }).await?
        }
    };

    let exit_code = show::<v1::RecordStoreStatus>(status.stored_records, || {
        let name = format!("the record store {}", status.location);
        let name = name.trim_end();
        let has_store = status.attached || !status.location.is_empty();
        if !has_store {
            out!("this cluster has no record store");
        } else if matches!(command, StoreCommand::Detach { .. }) {
            out!("{name} is detached: restart the members without --record-store");
        } else if !status.problem.is_empty() {
            out!("{name} cannot be used, because {}", status.problem);
        } else if status.attached {
            out!("{name} works");
        } else {
            out!("{name} responds, and is used once the leader has --record-store");
        }

        out!("records at the members: {}", status.member_records);
        if status.attached {
            out!("waiting to be copied: {}", status.uncopied_records);
            out!(
                "only in the store: {} ({})",
                status.stored_records,
                format_size(status.stored_bytes)
            );
        }
    })?;

    let is_broken = matches!(command, StoreCommand::Status) && !status.problem.is_empty();
    Ok(if is_broken { exit::UNHEALTHY.into() } else { exit_code })
}
