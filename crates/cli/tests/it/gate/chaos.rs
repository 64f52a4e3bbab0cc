//! Checks that a key runs only once: many clients repeat the same request, while connections
//! on both sides of the gate are cut at random bytes and the gate is killed.
//!
//! For each key, the application gets the request at most once. All responses that arrive are
//! equal, and come from that run. Each client finally gets the response or `needs-reconcile`, and
//! then `tenure gate list` shows the key.
//!
//! `GATE_PROOF=whole` runs many more rounds and clients, with another seed each time.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::app::{App, respond};
use super::wire::try_send_request;
use super::{Gate, concurrently, is_whole_proof};
use crate::common::{LIMIT, free_address, ok};

/// Pseudo-random numbers from a seed.
struct Rng(AtomicU64);

impl Rng {
    /// Returns a number in `0..sides`.
    fn roll(&self, sides: u64) -> u64 {
        let mut mixed = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        for factor in [0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb_u64] {
            mixed = (mixed ^ (mixed >> 30)).wrapping_mul(factor);
        }
        (mixed ^ (mixed >> 31)) % sides
    }

    fn nap(&self, most: u64) {
        std::thread::sleep(Duration::from_millis(self.roll(most + 1)));
    }
}

/// Forwards connections to `target`, and cuts one in `odds` of them after some bytes. Returns the
/// proxy's address. The proxy runs until the test process exits.
fn flaky_proxy(target: String, odds: u64, rng: Arc<Rng>, cuts: Arc<AtomicUsize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // Hundreds of clients connect at once, and each overflow of the backlog costs a second.
    rustix::net::listen(&listener, 4_096).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(&target) else { continue };
            let is_cut = rng.roll(odds) == 0;
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                let most = if is_cut { rng.roll(500) } else { u64::MAX };
                let cuts = cuts.clone();
                std::thread::spawn(move || pass(&from, &to, most, &cuts));
            }
        }
    });
    address
}

/// Forwards bytes, and closes both directions once `most` bytes have passed.
fn pass(mut from: &TcpStream, mut to: &TcpStream, most: u64, cuts: &AtomicUsize) {
    let mut buffer = [0; 4_096];
    let mut passed = 0;
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        let sent = read.min(usize::try_from(most - passed).unwrap_or(usize::MAX));
        if to.write_all(&buffer[..sent]).is_err() {
            break;
        }
        passed += sent as u64;
        if sent < read {
            cuts.fetch_add(1, Ordering::Relaxed);
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            return;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}

#[test]
#[ignore = "needs time"]
fn a_key_runs_once_whatever_breaks() {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let (rounds, clients, seed) = if is_whole_proof() { (20, 500, now) } else { (3, 100, 1) };
    let rng = Arc::new(Rng(AtomicU64::new(seed)));
    let cuts = Arc::new(AtomicUsize::new(0));
    let app = App::start({
        let rng = rng.clone();
        move |request, conn| {
            rng.nap(300);
            respond(conn, 201, "", format!("charge {}", request.number))
        }
    });
    let to_app = flaky_proxy(app.address.clone(), 3, rng.clone(), cuts.clone());
    let mut gate = Gate::start(&format!("http://{to_app}"), "", &["--listen", &free_address()]);
    let to_gate = flaky_proxy(gate.address.clone(), 4, rng.clone(), cuts.clone());
    let (mut rounds_with_response, mut unknown) = (0, 0);
    for round in 0.. {
        // The application's response may be lost in any round, so add rounds until a client has
        // received one.
        if round >= rounds && (rounds_with_response > 0 || round == rounds + 20) {
            break;
        }
        let key = format!("round-{round}");
        let headers = format!("Idempotency-Key: {key}\r\nX-Round: {key}\r\n");
        let results = std::thread::scope(|scope| {
            let insisting = scope
                .spawn(|| concurrently(clients, |_| retry_until_known(&to_gate, &headers, &rng)));
            // The gate is not killed in the first round or in the extra rounds, so that some
            // clients get a response.
            for _ in 0..if round < rounds { round.min(2) } else { 0 } {
                rng.nap(400);
                gate.kill();
                gate.start_again();
            }
            insisting.join().unwrap()
        });
        let runs: Vec<_> = app
            .requests()
            .into_iter()
            .filter(|it| it.header("x-round") == key && it.whole)
            .collect();
        let context = format!("seed {seed}, round {round}: {} runs, {results:?}", runs.len());
        assert!(runs.len() <= 1, "{context}");
        let responses: Vec<_> =
            results.iter().filter(|result| *result != "needs-reconcile").collect();
        assert!(
            responses
                .iter()
                .all(|result| runs.len() == 1 && **result == format!("charge {}", runs[0].number)),
            "{context}"
        );
        if responses.len() < clients {
            unknown += 1;
            let list = ok(gate.records(), &["gate", "list"]);
            assert!(list.contains(&key), "{context}\n{list}");
        }
        rounds_with_response += usize::from(!responses.is_empty());
    }
    let cuts = cuts.load(Ordering::Relaxed);
    println!(
        "{rounds} rounds of {clients} clients: {rounds_with_response} answered, {unknown} unknown, \
         {cuts} connections cut"
    );
    assert!(cuts > 0 && rounds_with_response > 0);
}

/// Repeats the request until the outcome is known.
fn retry_until_known(address: &str, headers: &str, rng: &Rng) -> String {
    let until = Instant::now() + LIMIT;
    let mut last = String::new();
    while Instant::now() < until {
        match try_send_request(address, "POST /charge", headers, "{\"cents\":100}") {
            Ok(response) if response.whole && response.status() == 201 => return response.text(),
            Ok(response) if response.whole && response.summary() == "409 needs-reconcile" => {
                return "needs-reconcile".to_owned();
            }
            other => last = format!("{other:?}"),
        }
        rng.nap(50);
    }
    panic!("the outcome is still unknown: {last}");
}
