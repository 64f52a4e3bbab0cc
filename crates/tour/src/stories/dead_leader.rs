//! The address of a leader that is dead, and a key that ends with its owner.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tenure_client::{Client, EventKind};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::stage::reserve_address;
use crate::{Ending, Signal, Stage, Tone};

story!("dead-leader", play(false), play(true));

/// The key that contains the leader's address.
const KEY: &str = "taxis/leader";
/// Even a busy machine can renew this lease in time.
const LEASE: Duration = Duration::from_secs(3);
const CUSTOMERS: u64 = 20;

/// A leader publishes its address in a key, and dies. The standby takes over when the key is
/// deleted, which only happens if the key `ends_with_session`.
async fn play(stage: Stage, ends_with_session: bool) -> Result<Ending> {
    let first = stage.lane("server 1");
    let second = stage.lane("server 2");
    let key = stage.lane("key");
    let customers = stage.lane("customers");
    let leads = Signal::default();
    let dies = Signal::default();
    let client = stage.client();
    // Reserve the address, so that no other program can take it after the server dies.
    let (address, _reservation) = reserve_address()?;

    // The first server leads, and serves customers until `dies` fires.
    let mut server = pin!(stage.process({
        let leads = leads.clone();
        let dies = dies.clone();
        move |client| async move {
            let session = client.session().ttl(LEASE).await?;
            let phone = TcpListener::bind(address).await?;
            // Session 0 means none, so the key then outlives the server.
            let bound_to = if ends_with_session { session.id() } else { 0 };
            client.put(KEY, phone.local_addr()?.to_string()).session(bound_to).await?;
            leads.fire();
            tokio::select! { () = dies.wait() => {}, failed = serve(&phone) => failed? }
            // A process that dies does not close its session.
            std::mem::forget(session);
            Ok(())
        }
    }));
    tokio::select! { () = leads.wait() => {}, ended = &mut server => ended? }
    first.state(Tone::Held, "leads");
    first.sends(&key, Tone::Plain, "writes its address");
    key.mark(Tone::Plain, "names server 1");

    let mut changes = client.watch(KEY).await?;
    second.state(Tone::Waiting, "watches the key");
    ensure!(order(client).await?, "the leader does not respond");
    customers.sends(&first, Tone::Done, "a taxi comes");

    dies.fire();
    server.await?;
    first.state(Tone::Over, "dead");
    ensure!(!order(client).await?, "the dead leader responds");
    customers.sends(&first, Tone::Waiting, "no response");

    // The standby waits for the key to go. If it never will, waiting just past the lease shows
    // that.
    let patience = if ends_with_session { LEASE * 20 } else { LEASE * 4 / 3 };
    let change = timeout(patience, changes.next()).await;
    let phone = TcpListener::bind("127.0.0.1:0").await?;
    if let Ok(change) = change {
        let change = change.context("the watch has ended")??;
        ensure!(change.kind == EventKind::Delete, "the key was written");
        key.mark(Tone::Done, "gone, like its session");
        client.put(KEY, phone.local_addr()?.to_string()).expect_absent().await?;
        second.state(Tone::Held, "leads");
    } else {
        key.mark(Tone::Wrong, "is still there");
    }

    // The customers call whichever address the key has now.
    let served = tokio::select! {
        served = order_all(client) => served?,
        failed = serve(&phone) => failed.map(|()| 0)?,
    };
    let (callee, tone) = if served > 0 { (&second, Tone::Done) } else { (&first, Tone::Wrong) };
    customers.sends(callee, tone, format!("{served} of {CUSTOMERS} get a taxi"));

    let summary = match served {
        0 => "The second server waits forever, and every phone calls the dead one.",
        _ => "The second server took over when the key was deleted, and the phones found it.",
    };
    Ok(Ending::new(CUSTOMERS - served, summary)
        .number("customers without a taxi", CUSTOMERS - served))
}

/// Serves taxi orders: responds to each connection.
async fn serve(phone: &TcpListener) -> Result<()> {
    loop {
        phone.accept().await?.0.write_all(b"a taxi comes").await?;
    }
}

/// Calls the leader at the address in the key. Returns whether a taxi comes.
async fn order(client: &Client) -> Result<bool> {
    let leader = client.get(KEY).await?.context("no server leads")?;
    let Ok(mut stream) = TcpStream::connect(leader.value_str().unwrap_or_default()).await else {
        return Ok(false);
    };
    let mut response = String::new();
    // A connection can also be reset, while the listener of the dead server is being closed.
    Ok(stream.read_to_string(&mut response).await.is_ok() && response == "a taxi comes")
}

async fn order_all(client: &Client) -> Result<u64> {
    let mut served = 0;
    for _ in 0..CUSTOMERS {
        served += u64::from(order(client).await?);
    }
    Ok(served)
}
