//! Real members whose files get damaged, or whose disk becomes slow.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::common::{
    STABLE_LEADER, Server, TENURE, free_address, metric, ok, run, tenure, wait_for,
};
use crate::members::Member;

const PAID: &str = "order-4711-is-paid";

/// The names and peer addresses of three members, and the value of `--cluster`.
fn three_peers() -> ([(&'static str, String); 3], String) {
    let peers = ["n0", "n1", "n2"].map(|name| (name, free_address()));
    let cluster = peers.each_ref().map(|(name, peer)| format!("{name}={peer}")).join(",");
    (peers, cluster)
}

/// The log segment with [`PAID`], its bytes, and the offset of that text.
fn segment_with_payment(server: &Server) -> (PathBuf, Vec<u8>, usize) {
    let files = fs::read_dir(&server.data).unwrap().map(Result::unwrap);
    let mut segments = files.filter(|it| it.file_name().to_string_lossy().starts_with("log-"));
    let found = segments.find_map(|it| {
        let bytes = fs::read(it.path()).unwrap();
        bytes
            .windows(PAID.len())
            .position(|it| it == PAID.as_bytes())
            .map(|at| (it.path(), bytes, at))
    });
    found.unwrap()
}

#[test]
fn a_running_member_repairs_a_log_that_was_deleted_while_it_was_open() {
    let mut server = Server::start(&[]);
    ok(&server.address, &["put", "paid", PAID]);
    fs::remove_file(segment_with_payment(&server).0).unwrap();
    server.await_log("is repaired from memory");
    wait_for("the metric", || metric(&server.address, "tenure_repaired_files_total") == 1.0);
    server.kill();
    server.start_again(&[]);
    assert!(ok(&server.address, &["get", "paid"]).contains(PAID));
}

#[test]
fn members_wait_for_the_only_copy_of_a_write_until_its_loss_is_accepted() {
    let (peers, cluster) = three_peers();
    let mut members =
        peers.map(|(name, peer)| Member::begin(name, &peer, &["--cluster", &cluster]));
    members.iter_mut().for_each(|member| member.server.await_ready());
    let [intact, damaged, behind] = &mut members;
    assert_ne!(
        tenure(
            intact.address(),
            &["log", "accept-loss", "--data-dir", intact.server.data.to_str().unwrap()]
        )
        .code,
        0
    );
    behind.server.stop();
    wait_for("the write", || tenure(intact.address(), &["put", "paid", PAID]).code == 0);
    damaged.server.kill();
    intact.server.kill();
    // This also removes the sync marker, if there was time for one.
    let (file, mut bytes, at) = segment_with_payment(&damaged.server);
    bytes[at..].fill(0);
    fs::write(file, bytes).unwrap();
    damaged.spawn_again(&["--cluster", &cluster]);
    behind.spawn_again(&["--cluster", &cluster]);

    let command = ["log", "accept-loss", "--data-dir", damaged.server.data.to_str().unwrap()];
    wait_for("the advice", || {
        let status = tenure(behind.address(), &["status"]);
        status.out.contains("they wait for n0")
            && (status.out + &status.err).contains(&command.join(" "))
    });
    ok(behind.address(), &command);
    behind.server.await_ready();
}

/// A library in which a sync takes 200 ms while the file `$SLOW` exists, and otherwise no time.
const SLOW_SYNCS: &str = r#"
    #include <stdlib.h>
    #include <unistd.h>
    int fdatasync(int file) { if (access(getenv("SLOW"), F_OK) == 0) usleep(200000); return 0; }
"#;

#[test]
#[ignore = "needs time"]
fn a_leader_with_a_slow_disk_transfers_leadership() {
    let (shared, (peers, cluster)) = (tempfile::tempdir().unwrap(), three_peers());
    let library = shared.path().join("slow.so");
    let built = run(
        Command::new("cc").args(["-shared", "-fPIC", "-x", "c", "-", "-o"]).arg(&library),
        SLOW_SYNCS,
    );
    assert!(built.status.success(), "{built:?}");
    let mut servers = peers.map(|(name, peer)| {
        let (directory, address, mut serve) =
            (tempfile::tempdir().unwrap(), free_address(), Command::new(TENURE));
        serve.env("LD_PRELOAD", &library).env("SLOW", shared.path().join(name));
        serve.args([
            "serve",
            "--name",
            name,
            "--listen",
            &address,
            "--peer-listen",
            &peer,
            "--cluster",
            &cluster,
        ]);
        serve.args([STABLE_LEADER, "--data-dir"]).arg(directory.path().join("data"));
        Server::spawn_command(&mut serve, directory, &address)
    });
    servers.iter_mut().for_each(Server::await_ready);
    let leader = || {
        servers.iter().position(|server| metric(&server.address, "etcd_server_is_leader") == 1.0)
    };
    wait_for("the leader's metric", || leader().is_some());
    let slow = leader().unwrap();
    fs::write(shared.path().join(format!("n{slow}")), "").unwrap();
    let other = &servers[(slow + 1) % 3].address;
    wait_for("another leader", || {
        tenure(other, &["put", "k", "v"]).code == 0 && leader().is_some_and(|it| it != slow)
    });
    servers[slow].await_log("hands the leadership to");
    wait_for("the status", || {
        tenure(other, &["status"]).out.contains(&format!("slow disk at n{slow}"))
    });
}
