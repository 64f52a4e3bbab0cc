//! The events of a story: who did what, in which order, and in which state each actor was.
//!
//! A scene has a lane for each actor: a client, a member, a resource. There are three kinds of
//! steps: a state begins in a lane and lasts until the next one there, a lane becomes idle, or
//! something happens at one moment. The terminal prints steps line by line, and [`crate::svg`]
//! draws them.

use serde_json::{Value, json};

/// The meaning of a colour, which is the same in all diagrams and on the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    Plain,
    /// The actor holds a resource, is the leader, or is working.
    Held,
    Waiting,
    Done,
    /// The actor has ended, is frozen, or is unreachable.
    Over,
    /// The step causes damage, such as a duplicate or lost write.
    Wrong,
}

impl Tone {
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Held => "held",
            Self::Waiting => "waiting",
            Self::Done => "done",
            Self::Over => "over",
            Self::Wrong => "wrong",
        }
    }

    /// A symbol that conveys the colour's meaning when colours are unavailable.
    pub fn sign(self) -> char {
        match self {
            Self::Plain => '·',
            Self::Held => '■',
            Self::Waiting => '…',
            Self::Done => '✓',
            Self::Over => '○',
            Self::Wrong => '✗',
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An actor enters a state, which lasts until the next state in its diagram lane.
    State,
    /// The actor's current state ends, leaving its diagram lane empty.
    Idle,
    /// An instantaneous event: either within one actor's diagram lane, or an arrow to another lane.
    Mark { to: Option<usize> },
}

#[derive(Clone, Debug)]
pub struct Step {
    /// Microseconds since the scene began.
    pub at_us: u64,
    pub lane: usize,
    pub kind: Kind,
    pub tone: Tone,
    /// A few words, such as `waits for the lock`.
    pub text: String,
}

#[derive(Clone, Debug, Default)]
pub struct Scene {
    pub lanes: Vec<String>,
    pub steps: Vec<Step>,
    /// Whether to draw a time axis. If false, each step gets its own column, because most steps
    /// would overlap on a time scale.
    pub by_time: bool,
}

impl Scene {
    /// Returns the diagram lane with this name, creating it if necessary.
    pub fn lane(&mut self, name: &str) -> usize {
        self.lanes.iter().position(|known| known == name).unwrap_or_else(|| {
            self.lanes.push(name.to_owned());
            self.lanes.len() - 1
        })
    }

    /// Describes a step as text, including the actor that its arrow points to.
    pub fn describe_step(&self, step: &Step) -> String {
        let to = match step.kind {
            Kind::Mark { to: Some(to) } => format!(" → {}", self.lanes[to]),
            _ => String::new(),
        };
        format!("{} {}{to}", step.tone.sign(), step.text)
    }

    pub fn to_json(&self) -> Value {
        let step = |step: &Step| {
            let mut value = json!({
                "at_ms": step.at_us / 1_000,
                "lane": self.lanes[step.lane],
                "tone": step.tone.name(),
                "text": step.text,
                "kind": match step.kind {
                    Kind::State => "state",
                    Kind::Idle => "idle",
                    Kind::Mark { .. } => "mark",
                },
            });
            if let Kind::Mark { to: Some(to) } = step.kind {
                value["to"] = self.lanes[to].clone().into();
            }
            value
        };
        json!({ "lanes": self.lanes, "steps": self.steps.iter().map(step).collect::<Vec<_>>() })
    }
}
