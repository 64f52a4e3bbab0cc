//! Finds out how many members may die, by killing them.

use anyhow::{Error, Result};
use tenure_sim::world::{CallOutcome, Cluster};

use crate::{Ending, Stage, Tone};

story!("how-many-members", lose_one_of_two(), split_four(), count());

const WRITES: u64 = 5;

async fn lose_one_of_two(stage: Stage) -> Result<Ending> {
    let lanes = [stage.lane("member 1"), stage.lane("member 2")];
    let mut cluster = start(2)?;
    lanes.iter().for_each(|lane| lane.state(Tone::Held, "serves"));
    cluster.kill(0).map_err(Error::msg)?;
    lanes[0].state(Tone::Over, "dead");
    let refused = WRITES - writes(&mut cluster, 1)?;
    lanes[1].state(Tone::Waiting, "1 of 2: no majority");
    stage.lane("clients").sends(
        &lanes[1],
        Tone::Wrong,
        format!("{refused} of {WRITES} writes fail"),
    );
    Ok(Ending::new(refused, "Two members fail more often than one: both must be alive.")
        .number("failed writes", refused))
}

async fn split_four(stage: Stage) -> Result<Ending> {
    let lanes = [stage.lane("members 1, 2"), stage.lane("members 3, 4")];
    let mut cluster = start(4)?;
    lanes.iter().for_each(|lane| lane.state(Tone::Held, "serve"));
    cluster.partition(&[0, 1]);
    let mut refused = 0;
    for (lane, member) in lanes.iter().zip([0, 2]) {
        refused += WRITES - writes(&mut cluster, member)?;
        lane.state(Tone::Waiting, "2 of 4: no majority");
        stage.lane("clients").sends(lane, Tone::Wrong, format!("{WRITES} writes fail"));
    }
    Ok(Ending::new(refused, "All four are alive, but none serves.")
        .number("failed writes", refused))
}

async fn count(stage: Stage) -> Result<Ending> {
    let mut ending = Ending::new(0, "Three and four members survive one death, five survive two.");
    for (size, name) in [(3, "of 3 may die"), (4, "of 4 may die"), (5, "of 5 may die")] {
        let lane = stage.lane(&format!("{size} members"));
        let mut cluster = start(size)?;
        lane.state(Tone::Held, "serve");
        for dead in 1..=size {
            cluster.kill(dead - 1).map_err(Error::msg)?;
            let served = dead < size && writes(&mut cluster, size - 1)? == WRITES;
            if !served {
                lane.state(Tone::Over, format!("{dead} dead: none serves"));
                ending = ending.number(name, dead - 1);
                // Count a failure if a majority survived and the cluster was still unavailable.
                ending.damage += u64::from(2 * (size - dead) > size);
                break;
            }
            lane.state(Tone::Held, format!("{dead} dead: the others serve"));
        }
    }
    Ok(ending)
}

/// Starts a simulated cluster, and runs it until it serves requests.
fn start(members: usize) -> Result<Cluster> {
    let mut cluster = Cluster::new(1, members, 0);
    while writes(&mut cluster, members - 1)? < WRITES {}
    Ok(cluster)
}

/// How many writes a member acknowledges, after the cluster has had time for an election.
fn writes(cluster: &mut Cluster, member: usize) -> Result<u64> {
    cluster.run_for(5_000).map_err(Error::msg)?;
    let mut confirmed = 0;
    for _ in 0..WRITES {
        confirmed +=
            u64::from(cluster.write(member).map_err(Error::msg)? == CallOutcome::Completed);
    }
    Ok(confirmed)
}
