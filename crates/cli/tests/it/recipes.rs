//! The examples in the README, the tutorial and the operating guides, pasted into a terminal, and
//! the demos in `examples/shell`.
//!
//! - Every block `sh` is pasted as a whole into an interactive bash on a terminal of 80 columns.
//!   `RECIPES_SHELL='zsh -f'` selects another shell, and `--nocapture` shows the screen.
//! - A block `text` is the response to the block `sh` before it. Its lines must appear in that
//!   order, and `...` stands for any text. An error that the response does not show fails the test.
//! - In a demo, the lines that begin with `#>` are the response.
//! - The tutorial and the demos run one after the other on one server, with the default ports and
//!   one database.
//! - `cargo run` starts the program under test.
//!
//! Examples must wait for a condition, never for a time, because the machine may be busy. For the
//! same reason, only a process that the example kills or freezes may have a short TTL.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use crate::common::{COMMAND_TIMEOUT, LIMIT, TENURE, isolated};

const COLUMNS: usize = 80;
/// A shell turns bracketed paste on when it shows its prompt, and off when it runs the commands.
const PASTE_ON: &str = "\x1b[?2004h";
const PASTE_OFF: &str = "\x1b[?2004l";

/// The timeout of a block that installs Python packages. That takes about 15 s of CPU time, so with
/// [`LIMIT`] the test would fail whenever it got less than a quarter of a core.
const INSTALL_LIMIT: Duration = Duration::from_secs(600);

/// The sandbox has no network, so pip finds its packages in a directory.
#[test]
#[ignore = "needs curl, script, Python, user namespaces"]
fn every_block_of_the_readme_runs_as_printed() {
    let computer = Computer::new();
    let steps = steps(&with_files_as_commands(&page("README.md")));
    let wheels = std::env::var("README_WHEELS").expect("`cargo xtask rust` sets README_WHEELS");
    let mut terminal = computer.terminal();
    terminal.run(&format!("ln -s '{}/clients' .", root().display()));
    terminal.run(&format!("export PIP_NO_INDEX=1 PIP_FIND_LINKS='{wheels}'"));

    let _server = computer.serve(&steps[0].commands, "http://127.0.0.1:2379");
    assert_eq!(steps[1].commands, "cargo xtask test", "this is the command that runs this test");
    let screen = terminal.follow(&steps[2..]);

    let responses: Vec<_> = screen.iter().filter(|line| line.starts_with("{\"amount\"")).collect();
    assert_eq!(responses[0], responses[1]);
    assert_eq!(screen.iter().filter(|line| *line == "charged").count(), 1);
}

/// Replaces each Python block by a command that saves it under the name that the page gives.
fn with_files_as_commands(page: &str) -> String {
    let mut parts = page.split("\n\n```python\n");
    let mut text = parts.next().unwrap().to_owned();
    for part in parts {
        let (_, name) = text.rsplit_once("Save this as `").expect("a program needs a name");
        let name = name.strip_suffix("`:").expect("a program must follow its name").to_owned();
        let (program, rest) = part.split_once("```").unwrap();
        text += &format!("\n\n```sh\ncat > {name} <<'EOF'\n{program}EOF\n```{rest}");
    }
    text
}

#[test]
fn the_readme_the_site_and_the_tour_describe_tenure_in_the_same_words() {
    let readme = page("README.md");
    let description = tenure::command_line().get_about().unwrap().to_string();
    assert!(readme.contains(&description));
    assert!(page("docs/README.md").contains(&description));

    let table = section(&readme, "## What Tenure is for");
    let rows: Vec<_> = table.lines().filter(|line| line.contains("](docs/tour/")).collect();
    assert_eq!(rows.len(), tenure_tour::GROUPS.len());
    for (row, (subject, stories)) in rows.iter().zip(tenure_tour::GROUPS) {
        assert!(row.starts_with(&format!("| {subject} |")), "{row}");
        assert!(stories.iter().any(|story| row.contains(&format!("[`{}`]", story.name))), "{row}");
    }
}

#[test]
fn the_readme_has_the_figures_of_the_payments_report() {
    let readme = page("README.md");
    let report = page("docs/internals/payments.md");

    let figures_of = |route: &str| {
        let row = report.lines().find(|row| row.starts_with(&format!("| {route} | neither |")));
        let cells: Vec<_> = row.unwrap().split(" | ").collect();
        let [_, _, payments, doubled, _, _, undecided, ..] = cells[..] else { panic!("{cells:?}") };
        (payments, doubled, undecided)
    };

    let (payments, unprotected, _) = figures_of("no protection");
    let (_, doubled, undecided) = figures_of("middleware");

    let sentences = format!(
        "{unprotected} of {payments} payments were charged twice without Tenure. With Tenure, a \
         restore doubled {doubled}, and {undecided} needed a decision."
    );
    assert!(readme.contains(&sentences), "{sentences}");
}

/// The names of the directories in `examples/shell`, each of which has a demo.
fn shell_examples() -> Vec<String> {
    let entries = fs::read_dir(root().join("examples/shell")).unwrap().map(Result::unwrap);
    let directories = entries.filter(|entry| entry.path().is_dir());
    let mut names: Vec<_> = directories.map(|it| it.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn the_guide_to_the_shell_links_to_every_demo_and_shows_only_their_commands() {
    let guide = page("docs/guides/shell.md");
    let mut tested = String::new();
    for name in shell_examples() {
        let directory = format!("examples/shell/{name}");
        assert!(guide.contains(&format!("{directory}/demo.sh)")), "no link to {directory}");

        for file in fs::read_dir(root().join(directory)).unwrap() {
            tested += &fs::read_to_string(file.unwrap().path()).unwrap();
        }
    }

    // The first block starts a demo.
    for line in blocks(&guide).skip(1).flat_map(|(_, block)| block.lines()) {
        assert!(tested.contains(line), "no demo runs `{line}`");
    }
}

#[test]
#[ignore = "needs PostgreSQL, curl, script, Python, user namespaces"]
fn the_tutorial_and_all_demos_work_one_after_the_other() {
    let (postgres, computer) = (Postgres::start(), Computer::new());
    let tutorial = page("docs/start/tutorial.md");
    let tutorial_steps = steps(&tutorial.replace(section(&tutorial, "## Three machines"), ""));
    let _server = computer.serve(&tutorial_steps[0].commands, "http://127.0.0.1:2379");
    let mut terminal = computer.terminal();
    terminal.run(&format!(
        "export PGHOST={} PGUSER=postgres PGDATABASE=postgres",
        postgres.0.path().display()
    ));
    terminal.follow(&tutorial_steps[1..]);

    for name in shell_examples() {
        let demo = format!("examples/shell/{name}/demo.sh");
        let script = page(&demo);
        let responses = script.lines().filter_map(|line| line.strip_prefix("#> "));

        terminal.follow(&[Step {
            commands: format!("bash '{}'", root().join(demo).display()),
            expected_output: responses.map(String::from).collect(),
        }]);
    }
}

#[test]
#[ignore = "needs curl, script, user namespaces"]
fn the_tutorial_grows_a_cluster_to_three_members() {
    let (computer, tutorial) = (Computer::new(), page("docs/start/tutorial.md"));
    let start = steps(section(&tutorial, "## Start"));
    let mut members = vec![computer.serve(&start[0].commands, "http://127.0.0.1:2379")];
    let mut terminal = computer.terminal();
    terminal.follow(&start[1..]);
    let steps = steps(section(&tutorial, "## Three machines"));
    for (step, voters) in steps.iter().zip(2..=3) {
        let screen = terminal.run(&step.commands);
        let command = screen
            .iter()
            .find(|line| line.starts_with("tenure serve"))
            .expect("it prints a command");
        let mut member = computer.terminal();
        member.run(start[1].commands.lines().next().unwrap());
        member.paste(command);
        members.push(member);
        terminal.run(&format!(
            "until tenure status | grep -q '{voters} of {voters} voters'; do sleep 0.1; done"
        ));
    }
    terminal.follow(&steps[2..]);
}

#[test]
#[ignore = "needs curl, script, user namespaces"]
fn the_line_for_cron_survives_a_machine_and_sends_no_mail() {
    let (computer, tutorial) = (Computer::new(), page("docs/start/tutorial.md"));
    let start = steps(section(&tutorial, "## Start"));
    let _server = computer.serve(&start[0].commands, "http://127.0.0.1:2379");
    let mut terminal = computer.terminal();
    terminal.follow(&start[1..]);
    let (_, crontab) = blocks(&tutorial).find(|(language, _)| *language == "crontab").unwrap();
    // The line as cron passes it to the shell. The date is fixed, because midnight may pass.
    let line = crontab.trim().splitn(6, ' ').last().unwrap().replace("date +\\%F", "echo today");
    let dying = line.replace("--wait", "--ttl 5s --wait");
    let screen = terminal.run(&format!(
        "echo 'echo report >> reports.log; sleep $delay' > report.sh; chmod +x report.sh
        delay=600 {dying} & first=$!
        until [ -s reports.log ]; do sleep 0.1; done
        delay=0 {line} >> mail 2>&1 & second=$!
        delay=0 {line} >> mail 2>&1 & third=$!
        kill -9 $first
        wait $second && wait $third && delay=0 {line} >> mail 2>&1
        echo \"exit code $?, $(wc -l < reports.log) reports, mail: [$(cat mail)]\""
    ));
    assert!(screen.iter().any(|line| line == "exit code 0, 2 reports, mail: []"), "{screen:#?}");
}

#[test]
#[ignore = "needs curl, script, user namespaces"]
fn a_member_starts_with_the_settings_file_for_operators() {
    let computer = Computer::new();
    let steps = steps(section(&page("docs/operating/start.md"), "## A settings file"));
    let mut terminal = computer.terminal();
    terminal.run("mount -t tmpfs none /var/lib && ip address add 10.0.0.1/24 dev lo");
    terminal.run("PATH=$PWD/target/quick:$PATH");
    terminal.follow(&steps[..1]);
    let _server =
        computer.serve(&format!("target/quick/{}", steps[1].commands), "https://127.0.0.1:2379");
    terminal.follow(&steps[2..]);
}

/// An operator follows the guides in order, on one cluster with TLS, while an application works.
#[test]
#[ignore = "needs curl, openssl, script, user namespaces"]
fn the_operating_guides_work_one_after_the_other() {
    let computer = Computer::new();
    let mut operator = Operator::new(&computer);
    operator.follow("operating/start.md", "## Add members one by one", 0..2);
    // The worker keeps its connection, and each round of the loop opens new ones. The lock
    // `billing/idle` has a holder and a waiter, which must both outlast the test.
    operator.run("tenure certs client invoices --data-dir /var/lib/tenure && touch done failures");
    operator.run(
        "(export TENURE_CERT=invoices.crt TENURE_CERT_KEY=invoices.key TENURE_CONTEXTS=none
        { tenure queue work invoices -- sh -c 'echo >> done' 2> worker.log; echo ended | cat \
worker.log - >> failures; } &
        for n in 1 2; do
          { tenure lock --ttl 10m --wait 1h billing/idle sleep 1h 2> lock.log; cat lock.log >> \
failures; } &
        done
        while sleep 0.3; do
          tenure lock --ttl 10m billing/run tenure queue put invoices x > last 2>&1 || cat last >> \
failures
        done &) < /dev/null > /dev/null",
    );
    let guides = [
        ("operating/access.md", "## Turn it on while clients run", 0..2),
        ("operating/access.md", "## Roles", 0..1),
        ("operating/access.md", "## Turn it on while clients run", 2..4),
        ("operating/access.md", "## Teams in one cluster", 0..1),
        ("operating/monitor.md", "## In a terminal", 0..1),
        ("operating/monitor.md", "## In a browser", 0..1),
        ("operating/monitor.md", "## With Prometheus", 0..1),
    ];
    for (file, heading, range) in guides {
        operator.await_work();
        operator.follow(file, heading, range);
    }
    let monitor = page("docs/operating/monitor.md");
    let [ca, cert, key] = ["ca_file: ", "cert_file: ", "key_file: "]
        .map(|name| monitor.split_once(name).unwrap().1.lines().next().unwrap());
    operator.run(&format!(
        "curl -fsS --cacert {ca} --cert {cert} --key {key} https://10.0.0.1:2379/metrics | grep \
         ^tenure_health_level"
    ));
    operator.run(
        "curl -fsS --cacert ca.crt --cert-type P12 --cert admin.p12:secret \
         https://10.0.0.1:2379/{,v1/users} > page",
    );
    // A caller without a user, or without a certificate, is refused. That is not an outage.
    operator.run("tenure certs client eve --data-dir /var/lib/tenure");
    operator.run(
        "TENURE_CONTEXTS=none tenure status --check --cert eve.crt --key eve.key; [ $? = 77 ]",
    );
    operator.run(
        "TENURE_CONTEXTS=none TENURE_CERT= TENURE_CERT_KEY= tenure status --check; [ $? = 77 ]",
    );

    // A lock from before access control still belongs to its certificate, and so does the wait.
    operator.run(
        "tenure lock get billing/idle -o json | grep -o 'session\": *\"[0-9]*' | tr -dc \
        '0-9\\n' > sessions",
    );
    operator.run(
        "TENURE_CONTEXTS=none tenure --cert prometheus.crt --key prometheus.key session \
        end $(head -1 sessions); [ $? = 77 ]",
    );

    operator.run(
        "for dir in /var/lib/tenure n?-data; do tenure certs revoke eve.crt --data-dir $dir; done",
    );
    operator.destroy("n2");
    operator.follow("operating/members.md", "## Replace a dead member", 0..1);
    operator.run("[ -s n4-data/revoked.crl ]");
    operator.follow("operating/backup.md", "## Save a single file", 0..1);
    operator.await_work();
    operator.run("cat failures; [ ! -s failures ]");

    ["n0", "n1", "n4"].into_iter().for_each(|name| operator.destroy(name));
    operator.run("rm -r /var/lib/tenure n?-data");
    operator.follow("operating/restore.md", "## Begin with one member", 0..2);
    operator.follow("operating/restore.md", "## Compare, and resume", 1..2);
    // If the backup shows the lock as held, it would wait for its TTL of ten minutes.
    operator.run(
        "token=$(tenure lock release billing/run 2>&1 | grep -o -e '--token [0-9]*'); \
         [ -z \"$token\" ] || tenure lock release $token billing/run",
    );
    operator.await_work();
}

/// With TLS but without client certificates, only users may connect from other machines.
#[test]
#[ignore = "needs curl, script, user namespaces"]
fn no_port_lets_a_stranger_in() {
    let computer = Computer::new();
    let mut operator = Operator::new(&computer);
    operator.run("ln -s $(which tenure) bin/consul");
    let start = "TENURE_AUTO_TLS=true consul agent -server -bootstrap -data-dir data -client \
        '127.0.0.1 10.0.0.1'";
    let _server = computer.serve(start, "https://127.0.0.1:2379");
    operator.run(
        "tenure certs ca --data-dir data > ca.crt && tenure user add root --password-file password",
    );
    let put =
        "curl -sS -o reply -w '%{http_code}' --cacert ca.crt -X PUT https://10.0.0.1:8500/v1/kv/a";
    operator.run(&format!("{put} | grep 403"));
    operator.run(
        "tenure namespace create hidden && curl -sS --cacert ca.crt --interface 10.0.0.2 \
        https://127.0.0.1:2379/metrics | grep 'only serves'",
    );
    for mode in ["--observe", ""] {
        operator.run(&format!(
            "tenure access enable {mode} && {put} | grep 403 && {put} -u root:secret | grep 200"
        ));
    }
}

/// A person who runs the commands of the operating guides. All their machines are one [`Computer`].
struct Operator<'c> {
    computer: &'c Computer,
    terminal: Terminal,
    /// The terminals of the running members, by name.
    members: BTreeMap<String, Terminal>,
}

impl<'c> Operator<'c> {
    fn new(computer: &'c Computer) -> Self {
        let mut operator =
            Self { computer, terminal: computer.terminal(), members: BTreeMap::new() };
        operator.run(
            "mount -t tmpfs none /var/lib && for n in 1 2 3 4 5; do ip address add \
            10.0.0.$n dev lo; done",
        );
        operator
            .run("ln -s $PWD/target/quick/tenure bin && mkdir backup && echo secret > password");
        operator
    }

    /// Runs a command that must succeed.
    fn run(&mut self, command: &str) -> Vec<String> {
        let screen = self.terminal.run(&format!("{command}; echo \"exit code $?\""));
        assert!(screen.iter().any(|line| line.ends_with("exit code 0")), "{command}\n{screen:#?}");
        screen
    }

    /// Runs these `sh` blocks of a section, and the commands that they print for new members.
    fn follow(&mut self, file: &str, heading: &str, range: Range<usize>) {
        let page = page(&format!("docs/{file}"));
        let blocks: Vec<_> =
            blocks(section(&page, heading)).filter(|it| it.0 == "sh").map(|it| it.1).collect();
        for line in
            blocks[range].join("\n").replace("\\\n", "").replace(" /backup", " backup").lines()
        {
            let (command, comment) = line.split_once(" # ").unwrap_or((line, ""));
            if command.starts_with("tenure serve") {
                self.start(command);
                continue;
            }
            let password = match comment.contains("asks for") {
                true if command.starts_with("openssl") => " -passout file:password",
                true => " --password-file password",
                false => "",
            };
            let screen = self.run(&format!("{command}{password}"));
            if let Some(printed) = screen.iter().find(|line| line.starts_with("tenure serve")) {
                self.start(printed);
                let voters = format!("{0} of {0} voters", self.members.len());
                self.run(&format!("until tenure status | grep -q '{voters}'; do sleep 0.1; done"));
            }
        }
    }

    fn start(&mut self, command: &str) {
        assert!(
            command.contains("--client-cert-auth") && !command.contains("--insecure"),
            "{command}"
        );
        let flag = |name| command.split(' ').skip_while(|word| *word != name).nth(1).unwrap();
        // A busy machine must not cause an election in the middle of a command.
        let start =
            format!("echo $$ > {}.pid; TENURE_ELECTION_TIMEOUT=10s exec {command}", flag("--name"));
        self.members.insert(
            flag("--name").to_owned(),
            self.computer.serve(&start, &format!("https://{}", flag("--listen"))),
        );
    }

    fn destroy(&mut self, member: &str) {
        self.run(&format!("while kill -9 $(cat {member}.pid) 2> /dev/null; do sleep 0.1; done"));
        self.members.remove(member);
    }

    /// Waits until the application has finished more jobs.
    fn await_work(&mut self) {
        self.run(
            "cat failures; n=$(wc -l < done); until [ $(wc -l < done) -gt $((n + 1)) ]; do \
            sleep 0.1; done",
        );
    }
}

/// The program `make-report` does not exist, so this script fails after its first step.
#[test]
fn a_report_that_fails_leaves_the_last_one_unchanged() {
    let (directory, page) = (tempfile::tempdir().unwrap(), page("docs/guides/guards.md"));
    let (_, script) = blocks(&page).find(|(_, block)| block.contains("make-report")).unwrap();
    let report = directory.path().join("report.json");
    fs::write(&report, "the last one").unwrap();
    let path = format!(
        "{}:{}",
        Path::new(TENURE).parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let mut shell = Command::new("sh");
    isolated(&mut shell)
        .args(["-c", script])
        .current_dir(&directory)
        .env("PATH", path)
        .env("TENURE_TOKEN", "34");
    let errors = String::from_utf8(shell.output().unwrap().stderr).unwrap();
    assert!(errors.contains("make-report"), "{errors}");
    assert_eq!(fs::read_to_string(report).unwrap(), "the last one");
}

#[test]
fn dots_match_any_text() {
    assert!(fits("done ... ago, and ...", "done 3s ago, and more"));
    assert!(fits("...", "") && fits("a...", "a") && fits("a ... b", "a x b"));
    assert!(!fits("a ... b", "a x c") && !fits("a", "ab"));
}

pub(crate) fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

pub(crate) fn page(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// A section of a documentation page, from its heading to the next one.
pub(crate) fn section<'p>(page: &'p str, heading: &str) -> &'p str {
    let (_, rest) = page.split_once(&format!("\n{heading}\n")).expect(heading);
    rest.split("\n##").next().unwrap()
}

/// The language and the text of each code block.
pub(crate) fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("\n```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap())
}

/// A block of commands, and its expected output lines.
struct Step {
    commands: String,
    expected_output: Vec<String>,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for (language, block) in blocks(page) {
        match language {
            "sh" => steps.push(Step { commands: block.to_owned(), expected_output: Vec::new() }),
            "text" => steps
                .last_mut()
                .expect("a response has commands")
                .expected_output
                .extend(block.lines().map(String::from)),
            "crontab" | "python" | "rust" => continue,
            _ => panic!("use `sh` for commands and `text` for answers, not `{language}`:\n{block}"),
        }
        let wide = block.lines().find(|line| line.chars().count() > COLUMNS);
        assert_eq!(wide, None, "this line is wider than the terminal");
    }
    assert!(!steps.is_empty(), "there is nothing to paste");
    steps
}

/// Whether an output line matches the line that the documentation shows.
fn fits(expected: &str, line: &str) -> bool {
    let Some((before, behind)) = expected.split_once("...") else { return expected == line };
    line.strip_prefix(before).is_some_and(|rest| {
        behind.is_empty()
            || rest.char_indices().any(|(at, _)| fits(behind, &rest[at..]))
            || fits(behind, "")
    })
}

/// A sandbox of Linux namespaces in which all ports are free. Dropping it kills all of its
/// processes.
struct Computer {
    init: Child,
    home: tempfile::TempDir,
}

impl Computer {
    fn new() -> Self {
        for program in ["curl", "script", "ip", "unshare", "nsenter"] {
            let is_installed = std::env::split_paths(&system_path())
                .any(|directory| directory.join(program).exists());
            assert!(is_installed, "this test needs the program `{program}`");
        }
        // The home directory is in memory, so that a busy disk cannot delay the renewal of a lease.
        let script = r#"set -e; ip link set lo up; mount -t tmpfs none "$1"; cd "$1"
            mkdir -p bin target/quick; ln -s "$2" target/quick/tenure
            echo 'shift 4; exec target/quick/tenure "$@"' > bin/cargo; chmod +x bin/cargo
            echo ready; cat; exit"#;
        let home = tempfile::tempdir().unwrap();
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--map-root-user"]).env("PATH", system_path());
        unshare.args(["--net", "--pid", "--fork", "--mount-proc", "sh", "-c", script, "sh"]);
        let mut init = unshare
            .arg(home.path())
            .arg(TENURE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let ready = init.stdout.as_mut().unwrap().read_exact(&mut [0; "ready\n".len()]);
        ready.expect("this test needs user namespaces");
        Self { init, home }
    }

    /// The options with which `nsenter` runs a program in this sandbox.
    fn namespaces(&self) -> Vec<String> {
        let init = self.init.id();
        let options = format!(
            "--user --preserve-credentials --net --mount --target {init} \
             --pid=/proc/{init}/ns/pid_for_children"
        );
        options.split(' ').map(String::from).collect()
    }

    /// Shows whether a silent command was computing, waiting for the disk, or stuck.
    fn print_processes(&self) {
        let ps = ["ps", "-ewwo", "pid,ppid,stat,etime,time,wchan:20,args"];
        if let Ok(output) = Command::new("nsenter").args(self.namespaces()).args(ps).output() {
            println!("{}", String::from_utf8_lossy(&output.stdout));
        }
    }

    fn terminal(&self) -> Terminal {
        let shell = std::env::var("RECIPES_SHELL").unwrap_or_else(|_| "bash --norc".to_owned());
        let home = self.home.path();
        // Signals work as in a terminal, even if the tests run under `nohup`.
        let mut command = Command::new("env");
        command.arg("--default-signal");
        // A higher priority protects the short leases from other tests, but only root can get it.
        if rustix::process::geteuid().is_root() {
            command.args(["nice", "--adjustment=-5"]);
        }
        command.arg("nsenter").args(self.namespaces());
        command.args([
            "script",
            "-qc",
            &format!("cd && stty cols {COLUMNS} rows 24 && exec {shell}"),
            "/dev/null",
        ]);
        command
            .env_clear()
            .env("HOME", home)
            .env("TMPDIR", home)
            .env("TERM", "xterm")
            .env("LANG", "C.UTF-8");
        command
            .env("PATH", format!("{}/bin:{}", home.display(), system_path()))
            .envs([COMMAND_TIMEOUT]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (keyboard, mut screen) =
            (process.stdin.take().unwrap(), process.stdout.take().unwrap());
        let (sender, output) = channel();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = screen.read(&mut bytes) {
                let _ = sender.send(bytes[..count].to_vec());
            }
            let _ = process.wait();
        });
        let mut terminal = Terminal { keyboard, output, unread: Vec::new() };
        terminal.read_until(PASTE_ON, LIMIT);
        terminal
    }

    /// Starts a server in a terminal of its own, and waits until it is ready.
    fn serve(&self, commands: &str, url: &str) -> Terminal {
        let mut terminal = self.terminal();
        terminal.paste(commands);
        terminal.read_until("serving on", LIMIT);
        // A restored member is not ready before the operator has added the others.
        let is_waiting = format!("curl -sk {url}/health | grep 'waits for more members'");
        self.terminal()
            .run(&format!("until curl -fsk {url}/readyz || {is_waiting}; do sleep 0.1; done"));
        terminal
    }
}

impl Drop for Computer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_processes();
        }

        // Waiting closes the input of the namespace's first process. When that exits, the kernel
        // kills all other processes.
        let _ = self.init.wait();
    }
}

fn system_path() -> String {
    format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap())
}

/// An interactive shell. It is killed at the latest when its [`Computer`] is dropped.
struct Terminal {
    keyboard: ChildStdin,
    output: Receiver<Vec<u8>>,
    unread: Vec<u8>,
}

impl Terminal {
    /// Pastes a page's command blocks into the shell, and compares their output with the page.
    /// Returns all lines that they have printed.
    fn follow(&mut self, steps: &[Step]) -> Vec<String> {
        let mut screen = Vec::new();
        for Step { commands, expected_output } in steps {
            let mut expected = expected_output.iter().peekable();
            for line in self.run(commands) {
                let is_expected = expected.next_if(|expected| fits(expected, &line)).is_some();
                let errors = ["error", "ERROR", "Traceback", "bash: ", "zsh: ", "psql:"];
                let is_error = errors.iter().any(|start| line.starts_with(start))
                    || line.ends_with("not found");
                assert!(is_expected || !is_error, "{commands}\nprinted an error: {line}");
                screen.push(line);
            }
            assert_eq!(expected.next(), None, "{commands}\ndid not print this line");
        }
        // This loop never ends if the page leaves a job running.
        self.run("while jobs > ~/jobs; [ -s ~/jobs ]; do sleep 0.1; done");
        screen
    }

    /// Pastes commands, waits for the next prompt, and returns the lines that they have printed.
    fn run(&mut self, commands: &str) -> Vec<String> {
        let limit = if commands.contains("pip install") { INSTALL_LIMIT } else { LIMIT };
        let began = Instant::now();

        self.paste(commands);
        let screen: Vec<_> = self.read_until(PASTE_ON, limit).lines().map(visible).collect();
        println!("{}\n({:.1?})\n", screen.join("\n"), began.elapsed());
        screen
    }

    fn paste(&mut self, commands: &str) {
        println!("$ {commands}");
        write!(self.keyboard, "\x1b[200~{commands}\x1b[201~\r").unwrap();
        self.read_until(PASTE_OFF, LIMIT);
    }

    /// Returns the output before `mark`.
    fn read_until(&mut self, mark: &str, limit: Duration) -> String {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(at) =
                self.unread.windows(mark.len()).position(|bytes| bytes == mark.as_bytes())
            {
                let read: Vec<_> = self.unread.drain(..at + mark.len()).take(at).collect();
                return String::from_utf8_lossy(&read).into_owned();
            }
            match self.output.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(bytes) => self.unread.extend(bytes),
                Err(error) => {
                    panic!("{error}; the screen shows:\n{}", String::from_utf8_lossy(&self.unread))
                }
            }
        }
    }
}

/// What remains of a line on the screen: without escape sequences, and without overwritten text.
fn visible(line: &str) -> String {
    let mut parts = line.trim_end_matches('\r').rsplit('\r').next().unwrap().split("\x1b[");
    let first = parts.next().unwrap().to_owned();
    parts.fold(first, |text, part| {
        text + part.split_once(char::is_alphabetic).map_or("", |(_, rest)| rest)
    })
}

/// A PostgreSQL server with a socket in this directory, and without a port.
struct Postgres(tempfile::TempDir);

impl Postgres {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
        let postgres = Self(directory);
        let options =
            format!("-c listen_addresses= -c fsync=off -k {}", postgres.0.path().display());
        let is_ready = postgres
            .control("initdb", "-A trust -U postgres -E UTF8 --locale=C.UTF-8 --no-sync")
            && postgres.control("start", &options);
        assert!(is_ready, "PostgreSQL does not start: `cargo xtask test` installs it");
        postgres
    }

    fn control(&self, action: &str, options: &str) -> bool {
        // The server refuses to run as root.
        let script = "PATH=$PATH:$(printf %s: /usr/lib/postgresql/*/bin)
            [ $(id -u) = 0 ] && user='setpriv --reuid postgres --regid postgres --clear-groups'
            exec $user pg_ctl -s -D \"$1/data\" -l \"$1/log\" -m immediate -o \"$2\" \"$3\"";
        let mut shell = Command::new("sh");
        shell
            .args(["-c", script, "sh"])
            .arg(self.0.path())
            .args([options, action])
            .current_dir("/");
        shell
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.control("stop", "");
    }
}
