//! The format of the scripts. Each step is a line `EFFECT REQUEST [BODY]`, and root's steps run in
//! order.
//!
//! | `REQUEST` | `BODY` |
//! |---|---|
//! | `/tenure.v1.Kv/Put` | the message as JSON. A string `b:text` is the bytes of `text` |
//! | `PUT:/v1/kv/key` | for Consul: the body. A JSON string stands for its contents |
//! | `zookeeper:CREATE` | a JSON list of 32-bit numbers, strings and flags |
//! | `word:ruok` | none |
//!
//! `<data>` is a large value. Indented lines after a step have the form `NAME: TEXT`:
//!
//! - `keep: NAME [POINTER]` makes a part of the response, or all of it, available as `<NAME>`.
//! - `token: TOKEN` identifies root by a token instead of its password.
//!
//! The other names are exceptions, and their text is the reason:
//!
//! - `public`: it needs no login.
//! - `any user`: it needs no permission.
//! - `hidden`: a user without the permission gets the error for an unknown object.
//! - `logged`: it has an audit line although it is not a change.
//! - `without log`: `--audit-required` does not refuse it.
//! - `reserved`: it may grow a full state.
//! - `not when full`: it cannot be tried with a full state.
//! - `fails`: it fails even for root.
//! - `background`: the member itself may take a revision meanwhile, so revisions prove nothing.

use std::collections::BTreeMap;
use std::fmt;

use tenure_api_zookeeper::requests::OPCODES;

const NOTES: [&str; 10] = [
    "token",
    "public",
    "any user",
    "hidden",
    "not when full",
    "logged",
    "without log",
    "reserved",
    "fails",
    "background",
];

/// ZooKeeper clients can only identify themselves by certificates, so they need their own member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Script {
    Http,
    ZooKeeper,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Only prepares later steps, and is not checked.
    Setup,
    Reads,
    /// Only keeps something alive, so it has no audit line.
    Renews,
    /// Changes or removes something.
    Changes,
    /// Adds something to the state.
    Grows,
}

pub(super) enum Target {
    Grpc,
    Consul(http::Method, String),
    ZooKeeper(i32),
    Word(String),
}

pub(super) struct Step {
    position: String,
    pub(super) effect: Effect,
    pub(super) name: String,
    pub(super) target: Target,
    pub(super) body: String,
    /// The names and JSON pointers of the values to keep from the response.
    pub(super) kept: Vec<(String, String)>,
    pub(super) notes: BTreeMap<String, String>,
}

impl Script {
    pub(super) fn steps(self) -> Vec<Step> {
        let file = if self == Self::Http { "http.txt" } else { "zookeeper.txt" };
        let text = std::fs::read_to_string(format!(
            "{}/tests/it/coverage/{file}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .unwrap();

        let mut steps: Vec<Step> = Vec::new();
        for (number, line) in
            (1..).zip(text.lines()).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        {
            let position = format!("{file}:{number}");
            if !line.starts_with(' ') {
                steps.push(Step::parse(position, line));
                continue;
            }

            let step = steps.last_mut().unwrap();
            match line.trim().split_once(": ") {
                Some(("keep", text)) => {
                    let (name, pointer) = text.split_once(' ').unwrap_or((text, ""));
                    step.kept.push((format!("<{name}>"), pointer.to_owned()));
                }
                Some((name, text)) if NOTES.contains(&name) => {
                    drop(step.notes.insert(name.into(), text.into()))
                }
                _ => panic!("{position}: expected `NAME: TEXT`, with `keep` or one of {NOTES:?}"),
            }
        }
        steps
    }
}

impl Step {
    pub(super) fn parse(position: String, line: &str) -> Self {
        let mut words = line.splitn(3, ' ');
        let effect = match words.next().unwrap() {
            "setup" => Effect::Setup,
            "reads" => Effect::Reads,
            "renews" => Effect::Renews,
            "changes" => Effect::Changes,
            "grows" => Effect::Grows,
            other => panic!("{position}: unknown effect `{other}`"),
        };
        let name = words.next().unwrap().to_owned();
        let body = words.next().unwrap_or_default().to_owned();
        let target = match name.split_once(':') {
            None => Target::Grpc,
            Some(("word", word)) => Target::Word(word.to_owned()),
            Some(("zookeeper", name)) => {
                Target::ZooKeeper(OPCODES.iter().find(|it| it.0 == name).expect(&position).1)
            }
            Some((method, url)) => Target::Consul(method.parse().unwrap(), url.to_owned()),
        };
        Self { position, effect, name, target, body, kept: Vec::new(), notes: BTreeMap::new() }
    }

    pub(super) fn has(&self, note: &str) -> bool {
        self.notes.contains_key(note)
    }

    pub(super) fn is_change(&self) -> bool {
        matches!(self.effect, Effect::Changes | Effect::Grows)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.position, self.name)
    }
}
