//! Tests of one member as text files: commands above the line, the expected output below it.
//! `UPDATE=1` rewrites the output.
//!
//! `put K V`, `get K`, `session ID TTL`, `renew ID`, `lock ID [WAIT]`, `left ID`; `pass MS` lets
//! time pass as the driver would, `freeze MS` stops the process for that long, `crash` restarts it
//! with only what was synced, `state` prints sessions and log time.

use super::tests::{Rig, acquire, config, put, session, token_of};
use super::*;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use tenure_machine::{Op, Wait};

struct ScriptRunner {
    rig: Rig,
    boot: u64,
    /// The script command of each request that has no reply yet, by ticket.
    commands: BTreeMap<Ticket, String>,
    output: String,
}

impl ScriptRunner {
    fn run(script: &str) -> String {
        let rig = Rig::new(config(1));
        let mut runner = Self { rig, boot: 1, commands: BTreeMap::new(), output: String::new() };
        for line in script.lines().filter(|l| !l.starts_with('#') && !l.is_empty()) {
            runner.line(line);
        }
        runner.output
    }

    /// Runs one command of a script. The module header lists the commands.
    fn line(&mut self, line: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        let number =
            |i: usize| words.get(i).and_then(|w| w.parse::<u64>().ok()).unwrap_or_default();

        match words[0] {
            "put" => self.submit(line, put(words[1], words[2].as_bytes())),
            "session" => {
                self.submit(line, Txn::of(Op::SessionCreate(session(number(1), number(2)))))
            }
            "lock" if words.len() > 2 => self.submit(line, acquire(number(1), Wait::Ms(number(2)))),
            "lock" => self.submit(line, acquire(number(1), Wait::None)),
            "renew" => {
                let ticket = self.rig.member.renew(SessionId(number(1)), 0);
                self.commands.insert(ticket, line.to_owned());
            }
            "get" => {
                let value =
                    self.rig.value(words[1]).map(|v| String::from_utf8_lossy(&v).into_owned());
                self.print(&format!("{line}: {}", value.as_deref().unwrap_or("-")));
            }
            "left" => {
                let left = self.rig.member.remaining_ms(SessionId(number(1)), Millis(self.rig.now));
                self.print(&format!("{line}: {left:?} ms"));
            }
            "freeze" => self.rig.now += number(1),
            "pass" => {
                let replies = self.rig.pass(number(1));
                self.print_completions(replies);
            }
            "crash" => {
                self.boot += 1;
                self.rig = Rig::on(self.rig.crash(), config(self.boot));
                self.commands.clear();
            }
            "state" => {
                let machine = self.rig.member.machine();
                let sessions: Vec<u64> =
                    machine.sessions(SessionId(0), 100).iter().map(|s| s.id.0).collect();
                let text = format!(
                    "log time {} ms, sessions {sessions:?}, revision {}",
                    machine.stamp(),
                    machine.revision()
                );
                self.print(&text);
            }
            other => panic!("no command {other}"),
        }
    }

    fn submit(&mut self, line: &str, txn: Txn) {
        match self.rig.member.submit(txn) {
            Ok(ticket) => {
                self.commands.insert(ticket, line.to_owned());
                let replies = self.rig.poll();
                self.print_completions(replies);
            }
            Err(refusal) => self.print(&format!("{line}: refused, {refusal}")),
        }
    }

    fn print_completions(&mut self, print_completions: Vec<(Ticket, Completion)>) {
        for (ticket, reply) in print_completions {
            let command = self.commands.remove(&ticket).unwrap_or_else(|| "?".to_owned());
            let text = match reply {
                Completion::Done(reply) => match reply.result {
                    Err(rejection) => format!("rejected, {rejection}"),
                    Ok(done) => match token_of(&done.results[0]) {
                        Some(token) => format!("token {token}"),
                        None => format!("ok, revision {}", reply.revision),
                    },
                },
                Completion::Renewed(Ok(renewal)) => format!("renewed for {} ms", renewal.ttl_ms),
                Completion::Renewed(Err(rejection)) => format!("rejected, {rejection}"),
                other => format!("{other:?}"),
            };
            self.print(&format!("{command}: {text}"));
        }
    }

    fn print(&mut self, text: &str) {
        writeln!(self.output, "{:>7} ms  {text}", self.rig.now).unwrap();
    }
}

#[test]
fn scripts() {
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let mut names: Vec<_> =
        std::fs::read_dir(directory).unwrap().map(|f| f.unwrap().path()).collect();
    names.sort();
    assert!(!names.is_empty());
    for path in names {
        let text = std::fs::read_to_string(&path).unwrap();
        let (script, expected) = text.split_once("---\n").unwrap_or((&text, ""));
        let output = ScriptRunner::run(script);
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, format!("{script}---\n{output}")).unwrap();
        } else {
            assert_eq!(output, expected, "{}", path.display());
        }
    }
}
