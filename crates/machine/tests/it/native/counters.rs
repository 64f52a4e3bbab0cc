//! Counters and sequences in scripts: `counter-add NAME delta=5 min=0 max=10`, `counter-set NAME
//! value=3`, `counter-delete NAME`, both with `absent`, `if=3` or `at=7` (the revision of the last
//! change), and `sequence-next NAME block=10 from=100`.

use super::ScriptLine;
use tenure_machine::v1::counter_expect::Fact;
use tenure_machine::*;

pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    let name = || match line.plain(0).unwrap() {
        "''" => String::new(),
        "long" => "n".repeat(5_000),
        name => name.to_owned(),
    };
    let signed = |option: &str| line.option(option).map(|n| n.parse::<i64>().unwrap());
    let expect = || {
        let revision = || line.option("at").map(|at| Fact::Revision(at.parse().unwrap()));
        let value = || signed("if").map(Fact::Value);
        let fact =
            line.has("absent").then_some(Fact::Absent(true)).or_else(value).or_else(revision);
        fact.map(|fact| v1::CounterExpect { fact: Some(fact) })
    };

    Some(match line.verb {
        "counter-add" => {
            let delta = signed("delta");
            let min = signed("min");
            let max = signed("max");
            v1::CounterAddRequest { name: name(), delta, min, max, ..Default::default() }.into()
        }
        "counter-set" => v1::CounterSetRequest {
            name: name(),
            value: signed("value"),
            expect: expect(),
            ..Default::default()
        }
        .into(),
        "counter-delete" => {
            v1::CounterDeleteRequest { name: name(), expect: expect(), ..Default::default() }.into()
        }
        "sequence-next" => {
            let block = line.optional("block");
            let at_least = line.number("from");
            v1::SequenceNextRequest { name: name(), block, at_least, ..Default::default() }.into()
        }
        _ => return None,
    })
}

pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    let text = match (topic, rest) {
        ("counter", [name]) => match machine.object::<Counter>(namespace, name.as_bytes()) {
            None => format!("no counter {name}"),
            Some(counter) => {
                format!("counter {name} = {} since {}", counter.value, counter.changed)
            }
        },
        ("counters", rest) => {
            let prefix = rest.first().copied().unwrap_or_default();
            let all = machine.objects::<Counter>(namespace, prefix.as_bytes(), None, 100);
            let all: Vec<_> = all
                .iter()
                .map(|(name, c)| format!("{}={}", name.escape_ascii(), c.value))
                .collect();
            format!("counters [{}]", all.join(" "))
        }
        ("sequence", [name]) => match machine.object::<Sequence>(namespace, name.as_bytes()) {
            None => format!("no sequence {name}"),
            Some(sequence) => format!("sequence {name} continues at {}", sequence.next),
        },
        _ => return None,
    };
    Some(text)
}
