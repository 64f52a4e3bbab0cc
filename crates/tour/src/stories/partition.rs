//! A network partition: guessing that the other side is dead gives two leaders, while requiring a
//! majority gives one.

use anyhow::{Error, Result, ensure};
use tenure_sim::world::{CallOutcome, Cluster};

use crate::{Ending, Stage, Tone};

story!("partition", by_guessing(), by_majority());

/// When the network is partitioned, in milliseconds of simulated time.
const CUT: std::ops::Range<u64> = 1_000..2_000;
const SILENCE: u64 = 300;

#[derive(Default)]
struct Server {
    last_heartbeat: u64,
    leads: bool,
    /// The buyer of each sold seat, in seat order.
    sold: Vec<String>,
}

/// Simulates two servers where the standby takes over when heartbeats stop. A network cut makes
/// both lead, and they sell the same seats.
async fn by_guessing(stage: Stage) -> Result<Ending> {
    let lanes = [stage.lane("server 1"), stage.lane("server 2")];
    let network = stage.lane("network");
    let customers = stage.lane("customers");
    let mut servers = [Server { leads: true, ..Server::default() }, Server::default()];
    lanes[0].state(Tone::Held, "leads");

    for now in (0..CUT.end).step_by(100) {
        if now < CUT.start {
            for server in &mut servers {
                server.last_heartbeat = now;
            }
        } else if now == CUT.start {
            network.state(Tone::Over, "cut");
        }

        for (server, lane) in servers.iter_mut().zip(&lanes) {
            if !server.leads && now - server.last_heartbeat > SILENCE {
                server.leads = true;
                lane.state(Tone::Held, "no heartbeat: leads");
            }
        }

        // Each side of the partition has its own customers, who buy the next free seat.
        for (side, server) in servers.iter_mut().enumerate().filter(|(_, server)| server.leads) {
            server.sold.push(format!("customer {now} at server {side}"));
        }

        // Sales reach the standby only while the network is whole.
        if now < CUT.start {
            servers[1].sold = servers[0].sold.clone();
        }
    }

    for (server, lane) in servers.iter().zip(&lanes) {
        customers.sends(lane, Tone::Plain, format!("buy seats, up to seat {}", server.sold.len()));
    }

    // A seat is sold twice if the servers have different customers for it.
    network.idle("whole again");
    let [one, other] = servers;
    let twice = one.sold.iter().zip(&other.sold).filter(|(one, other)| one != other).count() as u64;
    lanes[1].sends(&lanes[0], Tone::Wrong, format!("{twice} seats are sold twice"));
    Ok(Ending::new(twice, "Both servers led, and both sold the same seats.")
        .number("seats sold twice", twice))
}

/// Cuts the leader of a simulated three-member cluster off from the others. It cannot confirm a
/// sale alone, and the majority elects a new leader.
async fn by_majority(stage: Stage) -> Result<Ending> {
    let old = stage.lane("member 1");
    let new = stage.lane("members 2, 3");
    let network = stage.lane("network");
    let customers = stage.lane("customers");

    let seed = 7;
    let members = 3;
    let background_clients = 0;
    let mut cluster = Cluster::new(seed, members, background_clients);
    let leader = first_leader(&mut cluster)?;
    old.state(Tone::Held, "leads");
    ensure!(
        cluster.write(leader).map_err(Error::msg)? == CallOutcome::Completed,
        "a sound cluster confirms no sale"
    );
    customers.sends(&old, Tone::Done, "buy a seat: confirmed");

    cluster.partition(&[leader]);
    network.state(Tone::Over, "cut");
    let outcome = cluster.write(leader).map_err(Error::msg)?;
    let confirmed_alone = u64::from(outcome == CallOutcome::Completed);
    customers.sends(&old, Tone::Waiting, "buy a seat: not confirmed");

    cluster.run_for(2_000).map_err(Error::msg)?;
    old.state(Tone::Over, "has no majority: stops");
    let next = cluster.leader().filter(|next| *next != leader);
    let next = next.ok_or_else(|| Error::msg("the majority has no leader"))?;
    new.state(Tone::Held, "have a majority: one leads");
    ensure!(
        cluster.write(next).map_err(Error::msg)? == CallOutcome::Completed,
        "the majority confirms no sale"
    );
    customers.sends(&new, Tone::Done, "buy a seat: confirmed");

    cluster.reconnect();
    network.idle("whole again");
    cluster.run_for(1_000).map_err(Error::msg)?;
    old.idle("follows the new leader");

    // Fails if a confirmed sale is lost, or if a term had two leaders.
    let played = cluster.finish().map_err(Error::msg)?;
    let ending = Ending::new(
        confirmed_alone,
        "The minority stopped, and the majority continued. No seat is sold twice.",
    );
    Ok(ending
        .number("seats sold twice", confirmed_alone)
        .number("leaders, one after the other", played.terms))
}

fn first_leader(cluster: &mut Cluster) -> Result<usize> {
    for _ in 0..100 {
        cluster.run_for(100).map_err(Error::msg)?;
        if let Some(leader) = cluster.leader() {
            return Ok(leader);
        }
    }
    Err(Error::msg("no leader after 10 s"))
}
