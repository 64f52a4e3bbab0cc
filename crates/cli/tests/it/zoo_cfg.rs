//! Members that are started with ZooKeeper's configuration file.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::{STABLE_LEADER, Server, TENURE, free_address, ok, run_to_exit};
use crate::health::four_letter_word;
use crate::znodes::ZooKeeperClient;

fn port(address: &str) -> &str {
    address.rsplit(':').next().unwrap()
}

/// A directory that is the `dataDir` of its own `zoo.cfg`.
fn directory_with(lines: &str) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::write(
        directory.path().join("zoo.cfg"),
        format!("dataDir={}\n{lines}", directory.path().display()),
    )
    .unwrap();
    directory
}

fn command(directory: &Path) -> Command {
    let mut command = Command::new(TENURE);
    command.arg("zookeeper").arg(directory.join("zoo.cfg"));
    command
}

#[test]
fn the_sample_file_starts_a_member_that_says_what_it_did() {
    let (clients, own) = (free_address(), free_address());
    let directory = directory_with(&format!(
        "# The number of milliseconds of each tick\ntickTime=2000\ninitLimit=10\nsyncLimit=5\n\
         clientPort={}\n#maxClientCnxns=60\nadmin.serverPort={}\nzookeeper=unknown\n\
         4lw.commands.whitelist=stat, ruok\n",
        port(&clients),
        port(&own)
    ));
    let mut command = command(directory.path());
    command
        .env("SERVER_JVMFLAGS", "-Xmx1g -Djute.maxbuffer=4194304")
        .args(["--label", "from-a-flag"]);
    let mut server = Server::spawn_command(&mut command, directory, &own);
    server.await_ready();
    let mut client = ZooKeeperClient::connect(&clients);
    assert_eq!((client.timeout_ms, client.create("/large", &vec![7; 3_000_000])), (40_000, 0));
    assert!(ok(&own, &["call", "status"]).contains("from-a-flag"));
    assert_eq!(four_letter_word(&clients, "ruok"), "imok");
    assert!(four_letter_word(&clients, "conf").contains("not in the whitelist"));
    server.await_log("have no effect: initLimit, syncLimit, zookeeper\n");
    server.await_log(&format!(
        "other machines can connect to 0.0.0.0:{} in plain text",
        port(&clients)
    ));
    server.await_log(&format!("serving on {own} "));
    // Allowing plain text for ZooKeeper clients does not allow it on Tenure's own port for other
    // machines.
    let (code, reason) =
        run_to_exit(self::command(server.directory.path()).args(["--listen", "0.0.0.0:0"]));
    assert!(
        code == 64 && reason.contains("0.0.0.0:0 can be reached from other machines"),
        "{reason}"
    );
}

/// Starts the members in the same way as the tests of go-zookeeper.
#[test]
fn three_members_share_a_machine_under_the_name_of_the_script() {
    let clients = [(); 3].map(|()| free_address());
    let members =
        (1..=3).map(|id| format!("server.{id}={}:{}\n", free_address(), port(&free_address())));
    let members: String = members.collect();
    let begin = |(clients, id): (&String, u32)| {
        let directory = directory_with(&format!(
            "admin.enableServer=false\ntickTime=500\nclientPort={}\nreconfigEnabled=true\n\
             4lw.commands.whitelist=*\nstandaloneEnabled=false\n{members}",
            port(clients)
        ));
        fs::write(directory.path().join("myid"), format!("{id}\n")).unwrap();
        let script = directory.path().join("zkServer.sh");
        std::os::unix::fs::symlink(TENURE, &script).unwrap();
        let (code, reason) = run_to_exit(Command::new(&script).arg("start"));
        assert!(code == 64 && reason.contains("start-foreground [FILE]"), "{reason}");
        let mut command = Command::new(script);
        command
            .arg("start-foreground")
            .arg(directory.path().join("zoo.cfg"))
            .arg(STABLE_LEADER)
            .env_clear();
        command
            .env("SERVER_JVMFLAGS", "-Dzookeeper.DigestAuthenticationProvider.superDigest=super:x");
        Server::spawn_command(&mut command, directory, "")
    };
    let servers: Vec<Server> = clients.iter().zip(1..).map(begin).collect();
    assert_eq!(ZooKeeperClient::connect(&clients[0]).create("/shared", b""), 0);
    assert!(clients[1..].iter().all(|address| ZooKeeperClient::connect(address).exists("/shared")));
    servers[2].await_log("member n3,");
}

#[test]
fn the_data_of_a_zookeeper_is_not_silently_left_behind() {
    let (clients, own) = (free_address(), free_address());
    let directory = directory_with(&format!("admin.serverPort={}\n", port(&own)));
    let path = &directory.path().to_owned();
    let file = format!(
        "{}dynamicConfigFile={}/dynamic\n",
        fs::read_to_string(path.join("zoo.cfg")).unwrap(),
        path.display()
    );
    fs::write(path.join("zoo.cfg"), file).unwrap();
    let (peer, other) = (free_address(), free_address());
    let members = format!(
        "server.7={peer}:3888:participant;{clients}\nserver.8={other}:3889:participant;2181\n"
    );
    fs::write(path.join("dynamic"), members).unwrap();
    fs::write(path.join("myid"), "7").unwrap();
    fs::create_dir(path.join("version-2")).unwrap();
    fs::write(path.join("version-2/snapshot.0"), "ZKSN").unwrap();
    let (code, reason) = run_to_exit(&mut command(path));
    let hint = format!(
        "tenure migrate from-zookeeper HOST:PORT --data-dir {}/tenure --name n7\n",
        path.display()
    );
    assert!(code == 64 && reason.contains(&hint) && !path.join("tenure").exists(), "{reason}");

    // Another Tenure member acts as the source ZooKeeper.
    let (_source, mut client, source) = crate::znodes::start();
    assert_eq!(client.create("/moved", b""), 0);
    let data = path.join("tenure");
    ok(
        &own,
        &[
            "migrate",
            "from-zookeeper",
            &source,
            "--data-dir",
            data.to_str().unwrap(),
            "--name",
            "n7",
        ],
    );
    // A copy that has run alone may have siblings that did so too.
    let mut alone = Server::start_in(tempfile::tempdir().unwrap(), data, &["--name", "n7"]);
    alone.stop();
    let (code, reason) = run_to_exit(&mut command(path));
    assert!(code == 64 && reason.contains("has run alone"), "{reason}");
}

#[test]
#[ignore = "needs time"]
fn copies_on_several_machines_form_one_ensemble_with_the_newest() {
    let (_source, mut client, source) = crate::znodes::start();
    let clients = [(); 3].map(|()| free_address());
    let members: String =
        (1..=3).map(|id| format!("server.{id}={}:3888\n", free_address())).collect();
    let begin = |(clients, id): (&String, u32)| {
        let directory = directory_with(&format!("clientPort={}\n{members}", port(clients)));
        fs::write(directory.path().join("myid"), id.to_string()).unwrap();
        // The third member starts empty.
        if id < 3 {
            assert_eq!(client.create(&format!("/before-{id}"), b""), 0);
            let data = format!("--data-dir={}/tenure", directory.path().display());
            ok(clients, &["migrate", "from-zookeeper", &source, &data, &format!("--name=n{id}")]);
        }
        Server::spawn_command(command(directory.path()).arg(STABLE_LEADER), directory, "")
    };
    let servers: Vec<Server> = clients.iter().zip(1..).map(begin).collect();
    servers[0].await_log("All members begin with the newest copy");
    let mut clients = clients.map(|address| ZooKeeperClient::connect(&address));
    assert!(clients.iter_mut().all(|client| client.exists("/before-2")));
    assert_eq!(clients.map(|mut client| client.create("/master", b"")), [0, -110, -110]);
}

#[test]
fn a_security_setting_is_never_ignored() {
    let directory = directory_with("clientPort=2181\nrequireClientAuthScheme=sasl\n");
    let (code, reason) = run_to_exit(&mut command(directory.path()));
    assert!(
        code == 64 && reason.contains("zoo.cfg: requireClientAuthScheme is refused: SASL"),
        "{reason}"
    );

    let directory = directory_with("clientPort=2181\n");
    let script = "# JVMFLAGS=-Dzookeeper.audit.enable=true\nCLIENT_JVMFLAGS=\"\n\
        -Djava.security.auth.login.config=a\"\n\
        export SERVER_JVMFLAGS=\"-Dzookeeper.sessionRequireClientSASLAuth=true\"\n";
    fs::write(directory.path().join("java.env"), script).unwrap();
    let (code, reason) = run_to_exit(&mut command(directory.path()));
    assert!(code == 64 && reason.contains("sessionRequireClientSASLAuth is refused"), "{reason}");
}
