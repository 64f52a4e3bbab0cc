//! Runs every example in the help, through a shell and against a real member.
//!
//! An example is an indented line in a paragraph with a `tenure` command; three spaces begin its
//! comment. Each help text gets an empty member, on which its examples run in order. Scripts and
//! files that they name are created, so most new examples need nothing here.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::common::{COMMAND_TIMEOUT, Server, TENURE, free_address, isolated, wait_for};

/// Examples that are only parsed. They need another system, a fixed port, a person, or much time.
const ONLY_PARSED: [&str; 9] = [
    "tenure agent",
    "tenure relay",
    "tenure backup run",
    "tenure backup verify",
    "tenure zookeeper",
    "tenure migrate",
    "tenure completion fish",
    "tenure tour --quiz",
    "tenure tour --serve",
];

/// Examples that run until they are stopped. They pass when they print a result or run a script.
const ENDLESS: [&str; 4] = [" watch ", " queue work ", " serve", " gate http"];

/// Other programs that examples use.
const PROGRAMS: [&str; 4] = ["psql", "mysql", "sqlite3", "make-report"];

/// The setup script that creates what the examples of a command expect. A line `A=>B` in the
/// script's output replaces A with B in the examples.
const SETUP: [(&str, &str); 14] = [
    (
        "backup mark-done",
        "tenure queue put orders x --key order-50; echo k | tee {paid,requests}.txt",
    ),
    ("get, kv get", "tenure put config/colour green"),
    ("put, kv put", HELD_LOCK),
    ("queue work", "tenure queue put mails x"),
    ("job", DEAD_JOB),
    ("job", JOB_WITH_UNKNOWN_STEP),
    ("config", "for n in 1 2 3; do tenure config put app/limits $n >&2; done"),
    ("config run", "tenure config put app/limits 1"),
    ("session", r#"tenure call sessions:create '{"id": "4931692404377748858", "ttl_ms": 600000}'"#),
    ("user", "tenure role add billing; tenure user add root --no-password"),
    ("role", "tenure namespace create team-a; tenure user add alice --no-password"),
    ("namespace", "tenure role add team-a"),
    ("context, login", USERS),
    ("watch", "while tenure put config/a 1; do tenure lock jobs/a true; done"),
];
const HELD_LOCK: &str = r#"tenure call sessions:create '{"id": "7", "ttl_ms": 600000}'
    tenure call locks:acquire '{"name": "nightly", "session": "7"}' -o yaml |
    sed -n 's/^token: /nightly:42=>nightly:/p' | tr -d '"'"#;
const DEAD_JOB: &str = r#"id=$(tenure queue put mails x)
    token=$(tenure call queues:receive '{"queues": ["mails"]}' -o yaml | sed -n 's/.* token: //p')
    tenure call queues:nack "{\"id\": \"$id\", \"token\": $token, \"dead\": true}"
    echo "5-0=>$id""#;
const JOB_WITH_UNKNOWN_STEP: &str = r#"id=$(tenure queue put invoices x --key inv-7)
    field() { sed -n "s/.* $1: //p" | tr -d '"'; }
    job=$(tenure call queues:receive '{"queues": ["invoices"]}' -o yaml)
    token=$(echo "$job" | field token)
    step="\"scope\": \"job-steps/invoices\", \"key\": \"mail@$(echo "$job" | field effect_key)\""
    begin="{$step, \"job_id\": \"$id\", \"job_token\": $token}"
    attempt=$(tenure call idempotency:begin "$begin" -o yaml | field attempt)
    tenure call idempotency:fail "{$step, \"attempt\": $attempt, \"unknown\": true}"
    tenure call queues:nack "{\"id\": \"$id\", \"token\": $token, \"delay_ms\": 3600000}""#;
const USERS: &str = "tenure namespace create billing
    for user in root alice; do tenure user add $user --password-file password; done
    tenure access enable";

#[test]
#[ignore = "needs time"]
fn every_example_in_the_help_runs() {
    let (mut helps, mut open) = (Vec::new(), vec![(String::new(), tenure::command_line())]);
    while let Some((path, mut command)) = open.pop() {
        let inner =
            command.get_subcommands().map(|it| (format!("{path} {}", it.get_name()), it.clone()));
        open.extend(inner);
        let help = command.render_long_help().to_string();
        let examples = examples(&help);
        assert!(
            !examples.is_empty() || !help.contains("\nExample"),
            "no example was found in{path}: {help}"
        );
        if !examples.is_empty() {
            helps.push((path.trim().to_owned(), examples));
        }
    }
    assert!(helps.len() >= 35, "{helps:#?}");
    let helps = Mutex::new(helps);
    let next = || helps.lock().unwrap().pop();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                std::iter::from_fn(next).for_each(|(path, examples)| run_all(&path, &examples))
            });
        }
    });
}

/// Extracts the examples from a rendered help text, so that an example that was wrapped fails.
fn examples(help: &str) -> Vec<String> {
    let mut all = Vec::new();
    for paragraph in help.split("\n\n").filter(|paragraph| !paragraph.starts_with("Usage:")) {
        let lines = paragraph
            .lines()
            .filter_map(|line| line.strip_prefix("  ").or_else(|| line.strip_prefix("Example: ")));
        let lines: Vec<&str> = lines.collect();
        match lines[..] {
            [first, ..] if first.starts_with('{') => {
                all.push(format!("tenure txn <<'END'\n{}\nEND", lines.join("\n")))
            }
            [first, ..] if first.contains("<<") => all.push(lines.join("\n")),
            _ if lines.iter().any(|line| line.starts_with("tenure ")) => {
                all.extend(lines.iter().map(|line| line.split("   ").next().unwrap().to_owned()));
            }
            _ => {}
        }
    }
    all
}

fn run_all(path: &str, examples: &[String]) {
    let (parsed, examples): (Vec<_>, Vec<_>) = examples
        .iter()
        .partition(|example| ONLY_PARSED.iter().any(|start| example.starts_with(start)));
    for example in parsed {
        let words = example.split(' ').take_while(|word| *word != "|");
        tenure::command_line()
            .try_get_matches_from(words)
            .unwrap_or_else(|error| panic!("{example}: {error}"));
    }
    if examples.is_empty() {
        return;
    }
    let mut shell = Shell::new();
    let mut replacements = vec![("127.0.0.1:8080".to_owned(), shell.gate.clone())];
    // The member also acts as the application behind a gate.
    let addresses = ["127.0.0.1:2379", "10.0.0.1:2379", "127.0.0.1:8000"];
    replacements
        .extend(addresses.map(|address| (address.to_owned(), shell.server.address.clone())));
    replacements.push(("/var/lib/tenure".to_owned(), shell.server.data.display().to_string()));
    for (_, script) in
        SETUP.iter().filter(|(paths, _)| paths.split(", ").any(|other| other == path))
    {
        let output = shell.run(script, script.starts_with("while"));
        replacements.extend(
            output
                .lines()
                .filter_map(|line| line.split_once("=>"))
                .map(|(a, b)| (a.into(), b.into())),
        );
    }
    for example in examples {
        shell.create_files(example);
        let mut line =
            replacements.iter().fold(example.clone(), |line, (from, to)| line.replace(from, to));
        // The command has no terminal at which it could prompt for a password.
        if ["user add", "user password"].iter().any(|it| line.contains(it))
            && !line.contains("--no-password")
        {
            line += " --password-file password";
        }
        if line.contains("$TENURE_TOKEN") || path == "guard file" {
            line = format!("tenure lock example bash -ec '{}'", line.replace('\'', r"'\''"));
        }
        shell.run(&line, ENDLESS.iter().any(|words| example.contains(words)));
    }
}

/// A member, a working directory, and the process groups that were started there.
struct Shell {
    server: Server,
    directory: tempfile::TempDir,
    gate: String,
    started: Vec<Child>,
}

impl Shell {
    fn new() -> Self {
        let (server, directory) =
            (Server::start(&["--bcrypt-cost=4"]), tempfile::tempdir().unwrap());
        let shell = Self { server, directory, gate: free_address(), started: Vec::new() };
        fs::write(shell.directory.path().join("password"), "secret").unwrap();
        shell
    }

    fn create_files(&self, example: &str) {
        for word in example.split_whitespace() {
            let file = self.directory.path().join(word);
            if PROGRAMS.contains(&word) || word.starts_with("./") && !word.ends_with("-data") {
                let reads = if PROGRAMS.contains(&word) { "cat > /dev/null" } else { "" };
                // Write the script from a child process: while this process has a file open for
                // writing, other threads cannot execute it.
                let write = format!("printf '#!/bin/sh\\n{reads}\\necho ran\\n' > \"$0\"");
                assert!(
                    Command::new("sh").args(["-c", &write]).arg(&file).status().unwrap().success()
                );
                fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
            } else if [".json", ".txt"].iter().any(|ending| word.ends_with(ending))
                && !file.exists()
            {
                fs::write(file, "{}").unwrap();
            }
        }
    }

    /// Runs a script, which must succeed, and returns its standard output.
    fn run(&mut self, script: &str, is_endless: bool) -> String {
        let here = self.directory.path();
        let [out, err] =
            ["out", "err"].map(|name| here.join(format!("{name}-{}", self.started.len())));
        let programs = Path::new(TENURE).parent().unwrap().display();
        let mut bash = Command::new("bash");
        isolated(&mut bash)
            .args(["-eo", "pipefail", "-c", script])
            .current_dir(here)
            .process_group(0);
        bash.env(
            "PATH",
            format!("{programs}:{}:{}", here.display(), std::env::var("PATH").unwrap()),
        );
        bash.envs([
            COMMAND_TIMEOUT,
            ("TENURE_ENDPOINTS", &self.server.address),
            ("TENURE_GATE_LISTEN", &self.gate),
        ]);
        bash.env("TENURE_CONTEXTS", here.join("contexts.toml")).env("TMPDIR", here);
        bash.env("HOME", here).env("XDG_DATA_HOME", here);
        if script.contains(" serve") {
            bash.env("TENURE_LISTEN", "127.0.0.1:0").env("TENURE_PEER_LISTEN", free_address());
        }
        if script.contains(" login ") {
            bash.env("TENURE_PASSWORD_FILE", here.join("password"));
        }
        bash.stdin(Stdio::null())
            .stdout(fs::File::create(&out).unwrap())
            .stderr(fs::File::create(&err).unwrap());
        self.started.push(bash.spawn().unwrap());
        let (process, read) =
            (self.started.last_mut().unwrap(), |file| fs::read_to_string(file).unwrap());
        wait_for(script, || {
            let ended = process.try_wait().unwrap();
            assert!(
                ended.is_none_or(|status| status.success()),
                "{script}\n{ended:?}: {}{}",
                read(&out),
                read(&err)
            );
            ended.is_some()
                || is_endless && (!read(&out).is_empty() || read(&err).contains("serving on"))
        });
        read(&out)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        for process in &mut self.started {
            // The id of a process that has ended may belong to another one by now.
            if process.try_wait().is_ok_and(|ended| ended.is_none()) {
                let _ = kill_process_group(Pid::from_child(process), Signal::KILL);
                let _ = process.wait();
            }
        }
    }
}
