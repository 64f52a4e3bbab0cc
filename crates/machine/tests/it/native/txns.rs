//! Test script commands for transaction conditions on the native primitives.

use super::ScriptLine;
use tenure_machine::{
    Condition, CounterWithin, Health, HeldAttempt, HeldLock, JobId, Op, Receipt, RecordName,
    Relation, Revision, SessionId, v1,
};

/// Parses `explain`, which must come first in the `otherwise` branch, and `require CONDITION`,
/// which refuses the transaction unless the condition holds.
pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    match line.verb {
        "explain" => Some(Op::Explain),
        "require" => {
            condition(line.words[0]).map(|(_, condition)| Op::Require(Box::new(condition)))
        }
        _ => None,
    }
}

/// `alive:7`, `held:jobs/12`, `absent:type=welcome,user=42`, `attempt:key/3`, `receipt:2-1/3`,
/// `within:stock/1..9`, `config:app@2`, `schedule:s@2`, `registered:web/a` or
/// `registered:web/a/5` (under this token), `passing:web/a` (or warning). The prefix `not-` negates
/// a condition.
pub(crate) fn condition(word: &str) -> Option<(Relation, Condition)> {
    let (relation, word) = match word.strip_prefix("not-") {
        Some(word) => (Relation::NotEqual, word),
        None => (Relation::Equal, word),
    };
    let (kind, rest) = word.split_once(':')?;
    let condition = match kind {
        "alive" => Condition::SessionAlive(SessionId(rest.parse().unwrap())),
        "held" => {
            let (name, proof) = rest.split_once('/').unwrap();
            let (token, session) = proof.split_once('@').unwrap_or((proof, "0"));
            let (token, session) =
                (Revision(token.parse().unwrap()), SessionId(session.parse().unwrap()));
            Condition::LockHeld(HeldLock { name: name.as_bytes().into(), token, session })
        }
        "absent" => Condition::NotDone(RecordName::sorted("", rest)),
        "attempt" => {
            let (key, attempt) = rest.split_once('/').unwrap();
            let name = RecordName::new("", key);
            Condition::AttemptValid(HeldAttempt {
                name,
                attempt: Revision(attempt.parse().unwrap()),
            })
        }
        "receipt" => {
            let (id, token) = rest.split_once('/').unwrap();
            let token = Revision(token.parse().unwrap());
            Condition::ReceiptValid(Receipt { id: JobId::parse(id).unwrap(), token })
        }
        "within" => {
            let (name, bounds) = rest.split_once('/').unwrap();
            let (min, max) = bounds.split_once("..").unwrap();
            let (min, max) = (min.parse().unwrap(), max.parse().unwrap());
            Condition::CounterWithin(CounterWithin { name: name.as_bytes().into(), min, max })
        }
        "config" => {
            let (key, version) = rest.split_once('@').unwrap();
            Condition::ConfigAt(v1::ConfigAt { key: key.into(), version: version.parse().unwrap() })
        }
        "schedule" => {
            let (name, changed) = rest.split_once('@').unwrap();
            Condition::ScheduleAt(v1::ScheduleAt {
                name: name.into(),
                revision: changed.parse().unwrap(),
            })
        }
        "registered" => {
            let mut parts = rest.split('/');
            let (service, instance) = (parts.next().unwrap().into(), parts.next().unwrap().into());
            let token = parts.next().map(|token| token.parse().unwrap());
            Condition::Registered(v1::RegisteredInstance {
                service,
                instance,
                token,
                health: Vec::new(),
            })
        }
        "passing" => {
            let (service, instance) = rest.split_once('/').unwrap();
            let (service, instance) = (service.into(), instance.into());
            let health = vec![Health::Passing.into(), Health::Warning.into()];
            Condition::Registered(v1::RegisteredInstance { service, instance, token: None, health })
        }
        _ => return None,
    };
    Some((relation, condition))
}
