//! `tenure reserve`: holds units of a pool, and runs a command while it holds them.
//!
//! The hold is extended while the command runs. If the command succeeds, the hold is confirmed,
//! except with `--give-back`. If it fails, the hold is cancelled. If the hold is lost, the command
//! is stopped, even if no server responds (see `supervise`).
//!
//! Without a command, the caller has to confirm the hold before it expires.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::{Args, Subcommand};
use tenure_client::{Client, Code, Error, Reservation};
use tenure_wire::tenure::v1;
use tokio::time::timeout;

use crate::arguments::zero::ZeroIsAValue;
use crate::commands::lock::RELEASE_TIMEOUT;
use crate::commands::pool;
use crate::common::{
    BuilderExt as _, default_holder_name, duration, lease, lease_ms, locked, long_duration,
    operands,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit};
use crate::output::show;
use crate::output::waiting::{WaitStatus, with_wait_status};
use crate::supervise::signals::wait_for_termination;
use crate::supervise::{self, LeaseStatus, Signals};

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    override_usage = "tenure reserve [OPTIONS] POOL QUANTITY [COMMAND [ARGS]...]\n       tenure \
        reserve VERB ...",
    after_help = format!("Examples:
  tenure pool create concert 100                 creates a pool of 100 seats
  tenure reserve concert 2 --wait 10s ./seat.sh  takes two if it succeeds
  tenure reserve concert 2 --ttl 10m --key ada   holds two for ten minutes
  tenure pool get concert                        shows the holds
  tenure reserve confirm concert --key ada --quantity 2

To use a verb as the name of a pool, put the flags first, then `--`.

Exit code: the command's own, or 128 + the signal that ended it; 1 there are not enough units; 14 \
another run with this key holds them; 15 the key was used for another quantity; 10 its units were \
returned; 76 the hold was lost while the command ran; 69 no server; 75 the record store is \
unavailable; 64 invalid arguments; 126, 127 the command cannot be started.

The command gets the variables TENURE_POOL, TENURE_RESERVATION, TENURE_QUANTITY, \
TENURE_RESERVATION_TOKEN, TENURE_RESERVATION_ISSUER and TENURE_ENDPOINTS. With --key, it also gets \
TENURE_RESERVATION_KEY, an idempotency key to pass to other systems.

{}

{}", supervise::BACKGROUND_HELP, supervise::SUPERVISION_HELP)
)]
pub(crate) struct ReserveArgs {
    #[command(subcommand)]
    command: Option<ReserveCommand>,
    pool: Option<String>,
    /// Number of units
    quantity: Option<u64>,
    /// Idempotency key: after a confirmation, a repeat takes no units, and runs no command
    ///
    /// A repeat waits while the first run is in progress, for up to --wait and 5 s. With a
    /// command, it also waits for --ttl.
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// How long the key stays used after the confirmation [default: as the pool says]
    #[arg(long, value_name = "DURATION", value_parser = long_duration, requires = "key")]
    key_retention: Option<Duration>,
    /// How long the hold lasts if it is not confirmed or extended
    #[arg(
        long,
        alias = "hold",
        default_value = "60s",
        value_name = "DURATION",
        value_parser = lease
    )]
    ttl: Duration,
    /// Wait at most this long for the units [default: do not wait]
    #[arg(long, short = 'w', value_name = "DURATION", value_parser = duration, add = ZeroIsAValue)]
    wait: Option<Duration>,
    /// Do not wait: fail immediately if there are not enough units; this is the default
    #[arg(long, short = 'n', conflicts_with = "wait")]
    nonblock: bool,
    /// Name of the owner, for people [default: host and process]
    #[arg(long, alias = "owner", value_name = "NAME")]
    by: Option<String>,
    /// Cancel the hold, even if the command succeeds
    #[arg(long, requires = "run", conflicts_with = "key")]
    give_back: bool,
    /// A command to run while the units are held, and its arguments, including all flags after it
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    run: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
enum ReserveCommand {
    /// Make a hold permanent
    Confirm {
        #[command(flatten)]
        hold: HoldId,
        /// Number of units that the hold must have
        #[arg(long, value_name = "N", requires = "key", required_unless_present = "id")]
        quantity: Option<u64>,
    },
    /// End a hold, and return its units
    Cancel(HoldId),
    /// Make a hold last longer
    Extend {
        #[command(flatten)]
        hold: HoldId,
        /// How long it lasts from now on
        #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = lease_ms)]
        ttl: u64,
    },
}

#[derive(Debug, Args)]
struct HoldId {
    pool: String,
    /// Number of the hold, as `tenure pool get POOL` shows it
    #[arg(value_name = "HOLD", requires = "token", required_unless_present = "key")]
    id: Option<u64>,
    /// Token of the hold
    #[arg(long, value_name = "N", requires = "id")]
    token: Option<u64>,
    /// Key of the hold, instead of its number and its token
    #[arg(long, value_name = "KEY", conflicts_with_all = ["id", "token"])]
    key: Option<String>,
}

impl HoldId {
    /// The pool, the number, the token and the key, as the API takes them.
    fn into_fields(self) -> (String, u64, u64, String) {
        (self.pool, self.id.unwrap_or(0), self.token.unwrap_or(0), self.key.unwrap_or_default())
    }
}

/// Takes a new hold, or confirms, cancels or extends an existing one.
pub(crate) async fn run(common: &CommonArgs, args: ReserveArgs) -> CommandResult {
    let client = common.client()?;
    let hold = match args.command {
        None => return take_hold(common, &client, &args).await,
        Some(ReserveCommand::Confirm { hold, quantity }) => {
            let (pool, id, token, key) = hold.into_fields();
            let quantity = quantity.unwrap_or(0);
            let request = v1::ReservationConfirmRequest {
                pool,
                id,
                token,
                key,
                quantity,
                ..Default::default()
            };
            client.change(request).await?
        }
        Some(ReserveCommand::Cancel(hold)) => {
            let (pool, id, token, key) = hold.into_fields();
            let request =
                v1::ReservationCancelRequest { pool, id, token, key, ..Default::default() };
            client.change(request).await?
        }
        Some(ReserveCommand::Extend { hold, ttl }) => {
            let (pool, id, token, key) = hold.into_fields();
            let hold_ms = Some(ttl);
            let request = v1::ReservationExtendRequest {
                pool,
                id,
                token,
                key,
                hold_ms,
                ..Default::default()
            };
            client.change(request).await?
        }
    };

    show::<v1::ReservationReply>(hold.id, || match (hold.id, hold.state()) {
        (0, v1::hold::State::Confirmed) => out!("already confirmed under this key"),
        (0, _) => out!("there is no hold with this key"),
        (id, state) => out!("hold {id} is {}", pool::state(state)),
    })
}

// ---- Taking a hold, and running a command under it ----

/// Reserves units of a pool, and runs the command under the hold if there is one.
async fn take_hold(common: &CommonArgs, client: &Client, take: &ReserveArgs) -> CommandResult {
    let (Some(pool), Some(quantity)) = (&take.pool, take.quantity) else {
        return Err(Failure::usage("set a pool and a quantity, such as `concert 2`"));
    };

    let reserve = client
        .reserve(pool, quantity)
        .hold(take.ttl)
        .renew(!take.run.is_empty())
        .owner(take.by.clone().unwrap_or_else(default_holder_name))
        .with(take.wait, |reserve, wait| reserve.wait(wait))
        .with(take.key.as_ref(), |reserve, key| reserve.key(key))
        .with(take.key_retention, |reserve, time| reserve.key_retention(time));
    let label = format!("{quantity} of `{pool}`");
    let hold = async {
        let hold =
            with_wait_status(&label, async { reserve.await }, || wait_status(client, pool)).await;
        hold.map_err(|error| reserve_failure(pool, error))
    };

    // Without a command, the hold outlives this process, and the user confirms it later.
    if take.run.is_empty() {
        let hold = tokio::select! {
            hold = hold => hold?,
            code = wait_for_termination() => {
                return Err(cancel_wait(common, client, Failure::new(code, "")).await);
            }
        };
        let id = hold.id();
        let token = hold.token();
        let is_confirmed = hold.is_confirmed();
        hold.forget();
        return show::<v1::ReserveReply>(id, || {
            if is_confirmed {
                out!("{quantity} of {pool} already confirmed under this key");
                return;
            }
            out!("{quantity} of {pool} held: id {id}, token {token}");
            out!("confirm with: {}", confirm_command(pool, id, token));
        });
    }

    let mut signals = Signals::catch()?;
    let hold = match signals.or_terminate(hold).await {
        Ok(hold) => hold?,
        Err(stopped) => return Err(cancel_wait(common, client, stopped).await),
    };
    run_under(common, client, take, hold, &mut signals).await
}

/// Cancels the pending reservation request, then returns `stopped`. An abandoned request would
/// block later waiters, and could be granted units that are never used.
async fn cancel_wait(common: &CommonArgs, client: &Client, stopped: Failure) -> Failure {
    let _ = timeout(common.scale_timeout(RELEASE_TIMEOUT), client.grants_undone()).await;
    stopped
}

/// Describes the state of the pool while the command waits for units.
async fn wait_status(client: &Client, pool: &str) -> Option<WaitStatus> {
    let request =
        v1::PoolGetRequest { name: pool.to_owned(), limit: Some(1_000), ..Default::default() };
    let info = client.read(request).await.ok()?;
    let v1::Pool { available, capacity, waiter_count, .. } = info.pool?;
    let by = match (info.holds.first(), info.holds.len()) {
        (None, _) => String::new(),
        (Some(hold), 1) => format!(", `{}` holds some", hold.owner_id),
        (Some(hold), holds) => format!(", `{}` and {} more hold some", hold.owner_id, holds - 1),
    };
    let holder = format!("{available} of {capacity} units are available{by}");
    Some(WaitStatus { holder, since: None, detail: format!("; {waiter_count} wait") })
}

fn reserve_failure(pool: &str, error: Error) -> Failure {
    let holds = pool::holds_hint(pool);
    let hint = match error.code() {
        Some(Code::Held) => format!("--wait 30s waits for it; {holds}"),
        Some(Code::TimeoutWaiting) => format!("--wait sets how long to wait; {holds}"),
        Some(Code::NotFound) => {
            format!(
                "`{} pool create {} 100` creates one with 100 units",
                command_prefix(),
                operands([pool])
            )
        }
        _ => return error.into(),
    };
    Failure::from(error).hint(hint)
}

/// The command that confirms a hold.
fn confirm_command(pool: &str, id: u64, token: u64) -> String {
    format!("{} reserve confirm --token {token} {} {id}", command_prefix(), operands([pool]))
}

/// Runs the command. Afterwards, confirms or cancels the hold, depending on the exit code.
async fn run_under(
    common: &CommonArgs,
    client: &Client,
    take: &ReserveArgs,
    hold: Reservation,
    signals: &mut Signals,
) -> CommandResult {
    if hold.is_confirmed() {
        err!("already confirmed under this key, so the command was not run");
        return Ok(ExitCode::SUCCESS);
    }

    let command = supervise::Command::new(common, &take.run)
        // Do not pass on the key of an outer `tenure reserve`.
        .without_env(|name| name == "TENURE_RESERVATION_KEY")
        .env("TENURE_POOL", hold.pool())
        .env("TENURE_RESERVATION", hold.id().to_string())
        .token(supervise::Grant::Reservation, hold.token(), client)
        .env("TENURE_QUANTITY", hold.quantity().to_string())
        .with(take.key.as_ref(), |command, _| {
            command.env("TENURE_RESERVATION_KEY", hold.effect_key())
        })
        .finishing_leftovers();

    // Lend the hold to the supervisor's lease check while the command runs.
    let shared = Arc::new(Mutex::new(Some(hold)));
    let checked = Arc::clone(&shared);
    let command = command.with_lease(move || {
        locked(&checked)
            .as_ref()
            .map_or(LeaseStatus::Unlimited, |hold| LeaseStatus::of(hold.check(), hold.deadline()))
    });
    let ended = signals.forward_during(command.run()).await;
    let hold = locked(&shared).take().expect("only this takes it");
    let ended = match ended {
        Ok(ended) => ended,
        Err(failure) => {
            cancel_hold(hold).await;
            return Err(failure);
        }
    };

    let pool = hold.pool().to_owned();
    let id = hold.id();
    let token = hold.token();
    if let Some(reason) = &ended.stopped {
        hold.forget();
        let failure = Failure::new(
            exit::LOST,
            format!("the hold on `{pool}` was lost while the command ran: {reason}"),
        );
        return Err(failure.hint("the command was stopped; others may already have its units"));
    }
    if !ended.status.success() || take.give_back {
        cancel_hold(hold).await;
        return ended.exit_result();
    }

    // The command has succeeded, so keep trying to confirm the hold, even through an outage.
    let consequence = format!(
        "the command has run; confirm its hold before it ends: `{}`",
        confirm_command(&pool, id, token)
    );
    let key = take.key.clone().unwrap_or_default();
    let quantity = if key.is_empty() { 0 } else { hold.quantity() };
    let request =
        v1::ReservationConfirmRequest { pool, id, token, key, quantity, ..Default::default() };
    let confirm = async || client.change(request.clone()).await;
    let confirmed = supervise::report_with_retries(signals, &consequence, confirm).await;
    hold.forget();
    confirmed.map_err(|failure| match failure.exit {
        exit::FENCED => Failure { exit: exit::LOST, ..failure }.hint(
            "the command has run, but its hold ended before it was confirmed: others may \
             have its units",
        ),
        _ => failure,
    })?;
    ended.exit_result()
}

async fn cancel_hold(mut hold: Reservation) {
    if let Err(error) = hold.cancel().await {
        err!("warning: the hold was not cancelled ({error}); it will expire after its TTL");
    }
}
