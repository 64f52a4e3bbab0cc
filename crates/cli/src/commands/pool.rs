//! `tenure pool`: creates, shows and changes pools of reservable units. `tenure reserve` holds
//! them.

use clap::Subcommand;
use tenure_client::{Client, Code, Sales};
use tenure_wire::tenure::v1;

use crate::arguments::zero::ZeroIsAValue;
use crate::common::{long_duration_ms, operands, print_deleted};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, optional};
use crate::output::{
    ListArgs, format_duration_ms, list_names, print_extra_table, print_fields, print_table,
    replace_response, show,
};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure pool create concert 100
  tenure reserve concert 2 ./seat.sh  takes two if it succeeds
  tenure pool get concert             its holds and waiters
  tenure pool take concert 4 --key order-7
  tenure pool return concert 1 --key order-7 --refund credit-1
  tenure pool sales concert           the keys and their quantities
  tenure pool delete concert --force   forgets its sales too";

const HEADINGS: &str = "POOL, CAPACITY, AVAILABLE, HELD, CONFIRMED, WAITING";

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// Create a pool
    Create {
        pool: String,
        /// Number of units of the pool
        #[arg(add = ZeroIsAValue)]
        units: u64,
        /// How long the key of a sale is kept, for repeats and refunds [default: 7d]
        #[arg(long, value_name = "DURATION", value_parser = long_duration_ms)]
        key_retention: Option<u64>,
        /// Succeed if the pool exists; it keeps its capacity
        #[arg(long)]
        if_absent: bool,
    },
    /// Set how long a pool keeps the keys of later sales
    Configure {
        pool: String,
        /// How long the key of a sale is kept, for repeats and refunds
        #[arg(long, value_name = "DURATION", value_parser = long_duration_ms)]
        key_retention: u64,
    },
    /// List pools
    List(ListArgs),
    /// Show a pool with its holds and waiters
    Get {
        pool: String,
        /// Show only the hold or the sale with this key
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
    },
    /// List the sales of a pool with their keys and quantities
    Sales { pool: String },
    /// Set the capacity of a pool
    Resize {
        pool: String,
        #[arg(add = ZeroIsAValue)]
        units: u64,
    },
    /// Add to the capacity of a pool
    Restock { pool: String, units: u64 },
    /// Take units for good, without a hold
    Take {
        pool: String,
        units: u64,
        /// Idempotency key, such as the id of the order, so that a repeat takes no more
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
        /// Record a sale that a restore has lost, even before `tenure backup resume`
        #[arg(long)]
        repair: bool,
    },
    /// Make confirmed units available again
    Return {
        pool: String,
        units: u64,
        /// The key of their sale, so that they return only once
        ///
        /// Without --refund, UNITS is the quantity of the whole sale, and all that is left of it
        /// returns. Without a key, only units that belong to no listed sale can return.
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
        /// Return only a part of the sale, once for this id, such as that of a credit note
        #[arg(long, value_name = "ID", requires = "key")]
        refund: Option<String>,
    },
    /// Delete a pool that has no holds and no waiters
    Delete {
        pool: String,
        /// Delete it even if it has sold units, which a new pool with this name would sell again
        #[arg(long)]
        force: bool,
    },
}

pub(crate) async fn run(common: &CommonArgs, command: PoolCommand) -> CommandResult {
    let client = common.client()?;
    let reply = match command {
        PoolCommand::List(ListArgs { prefix, limit }) => {
            return list!(client, PoolListRequest { prefix: prefix } => pools, limit, HEADINGS, row);
        }
        PoolCommand::Get { pool, key: None } => return get(&client, &pool).await,
        PoolCommand::Get { pool, key: Some(key) } => return get_key(&client, pool, key).await,
        PoolCommand::Sales { pool } => return sales(&client, &pool).await,
        PoolCommand::Take { pool, units, key, repair } => {
            let request = v1::ReserveRequest {
                pool: pool.clone(),
                quantity: units,
                key: key.unwrap_or_default(),
                confirm: true,
                repair,
                ..Default::default()
            };
            let reply = client.change(request).await.map_err(|error| {
                let hint = format!(
                    "{}; `{} reserve cancel` ends one",
                    holds_hint(&pool),
                    command_prefix()
                );
                let is_blocked = repair && error.code() == Some(Code::Held);
                Failure::from(error).hint_if(is_blocked.then_some(hint))
            });
            let available = reply?.available;
            return show::<v1::ReserveReply>(&pool, || {
                out!("{units} of {pool} confirmed, {available} available")
            });
        }
        PoolCommand::Delete { pool, force } => {
            let request = v1::PoolDeleteRequest { name: pool.clone(), force, ..Default::default() };
            let reply = client.change(request).await;
            let reply = optional(reply).map_err(|error| {
                let hint = match error.code() {
                    Some(Code::Held) => Some(holds_hint(&pool)),
                    Some(Code::Conflict) => {
                        Some(format!("{}. --force forgets them", sales_hint(&pool)))
                    }
                    _ => None,
                };
                Failure::from(error).hint_if(hint)
            })?;
            return show::<v1::PoolReply>(pool, || print_deleted(reply.is_some()));
        }

        // The other commands change a pool, and then show it.
        PoolCommand::Create { pool: name, units, key_retention, if_absent } => {
            let request = v1::PoolCreateRequest {
                name,
                capacity: units,
                key_retention_ms: key_retention,
                if_absent,
                ..Default::default()
            };
            client.change(request).await?
        }
        PoolCommand::Configure { pool: name, key_retention } => {
            let key_retention_ms = Some(key_retention);
            client
                .change(v1::PoolConfigureRequest { name, key_retention_ms, ..Default::default() })
                .await?
        }
        PoolCommand::Resize { pool: name, units } => {
            client
                .change(v1::PoolResizeRequest { name, capacity: Some(units), ..Default::default() })
                .await?
        }
        PoolCommand::Restock { pool: name, units } => {
            client
                .change(v1::PoolRestockRequest { name, quantity: units, ..Default::default() })
                .await?
        }
        PoolCommand::Return { pool: name, units, key, refund } => {
            let request = v1::PoolReturnRequest {
                name: name.clone(),
                quantity: units,
                key: key.unwrap_or_default(),
                refund: refund.unwrap_or_default(),
                ..Default::default()
            };
            client.change(request).await.map_err(|error| {
                if error.problem().is_some_and(|problem| problem.facts.contains_key("unlisted")) {
                    let hint = format!("{}, and --key names one", sales_hint(&name));
                    return Failure::from(error).hint(hint);
                }

                let is_part = error.code() == Some(Code::Mismatch);
                let hint = "--refund ID returns a part of a sale, and each refund needs its own id";
                Failure::from(error).hint_if(is_part.then_some(hint))
            })?
        }
    };

    let pool = reply.pool.unwrap_or_default();
    show::<v1::PoolReply>(&pool.name, || print_pool(&pool))
}

pub(crate) fn holds_hint(pool: &str) -> String {
    format!("`{} pool get {}` shows the holds", command_prefix(), operands([pool]))
}

fn sales_hint(pool: &str) -> String {
    format!("`{} pool sales {}` lists the sales", command_prefix(), operands([pool]))
}

/// Shows a pool with all its holds and waiters.
async fn get(client: &Client, name: &str) -> CommandResult {
    let page = |after| v1::PoolGetRequest {
        name: name.to_owned(),
        limit: Some(1_000),
        after,
        ..Default::default()
    };
    let mut reply = client.read(page(0)).await?;
    while reply.next != 0 {
        let more = client.read(page(reply.next)).await?;
        reply.holds.extend(more.holds);
        reply.next = more.next;
    }
    // Every page repeats the waiters, so the pages cannot simply be joined.
    replace_response(&reply);

    show::<v1::PoolGetReply>(name, || {
        reply.pool.iter().for_each(print_pool);

        let holds = reply.holds.iter().map(|hold| {
            let remaining = if hold.state() == v1::hold::State::Held {
                format_duration_ms(hold.remaining_ms)
            } else {
                "-".to_owned()
            };
            row![
                hold.id,
                hold.token,
                hold.quantity,
                state(hold.state()),
                format_duration_ms(hold.age_ms),
                remaining,
                hold.owner_id,
                hold.key
            ]
        });
        print_extra_table("HOLD, TOKEN, UNITS, STATE, AGE, REMAINING, OWNER, KEY", holds);

        let waiters = reply.waiters.iter().map(|waiter| {
            let waited = format_duration_ms(waiter.waited_ms);
            row![waiter.position, waiter.quantity, waited, waiter.owner_id]
        });
        print_extra_table("POSITION, UNITS, WAITED, OWNER", waiters);
    })
}

/// Shows the hold or the sale that has a key.
async fn get_key(client: &Client, pool: String, key: String) -> CommandResult {
    let request = v1::ReservationGetRequest { pool, key, ..Default::default() };
    let it = client.read(request).await?.reservation.unwrap_or_default();

    let remaining = if it.state == "held" { "expires in" } else { "key kept for" };
    show::<v1::ReservationGetReply>(&it.key, || {
        print_fields(&[
            ("state", it.state.clone()),
            ("units", it.quantity.to_string()),
            ("returned", it.returned.to_string()),
            (remaining, format_duration_ms(it.remaining_ms)),
            ("effect key", it.effect_key.clone()),
        ])
    })
}

async fn sales(client: &Client, name: &str) -> CommandResult {
    let Sales { listed, unlisted } = client.pool(name).sales().await?;
    let reply = v1::PoolSalesReply { sales: listed, unlisted, ..Default::default() };
    replace_response(&reply);

    let keys: Vec<_> = reply.sales.iter().map(|sale| &sale.key).collect();
    list_names::<v1::PoolSalesReply>(&keys, || {
        let rows = reply.sales.iter().map(|sale| {
            row![sale.key, sale.quantity, sale.returned, format_duration_ms(sale.remaining_ms)]
        });
        print_table("KEY, UNITS, RETURNED, KEPT FOR", rows);
        if unlisted < 0 {
            out!("\nunits of these sales that were returned without their key: {}", -unlisted);
        } else {
            out!("\nunits without a kept key: {unlisted}");
        }
    })
}

fn print_pool(pool: &v1::Pool) {
    print_table(HEADINGS, [row(pool)]);
    if pool.key_retention_ms > 0 {
        out!("\nkeys of sales are kept for {}", format_duration_ms(pool.key_retention_ms));
    }
}

pub(crate) fn state(state: v1::hold::State) -> String {
    format!("{state:?}").to_lowercase()
}

fn row(pool: &v1::Pool) -> Vec<String> {
    row![pool.name, pool.capacity, pool.available, pool.held, pool.confirmed, pool.waiter_count]
}
