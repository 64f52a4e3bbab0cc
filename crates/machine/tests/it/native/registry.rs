//! The registry of services in scripts: `register web/a port=80 ttl=10s`, `register web/a tcp
//! interval=5s session=7`, `heartbeat web/a`, `deregister web/a token=3`, `drain web/a`, `undrain
//! web/a`, `probed web/a token=3 term=1 critical reason=down`, `guard web percent=50`.

use super::ScriptLine;
use tenure_machine::v1::service_check::Kind;
use tenure_machine::*;

pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    let named = || {
        let (service, instance) = line.plain(0)?.split_once('/')?;
        Some((service.to_owned(), instance.to_owned()))
    };
    let (token, reason) = (line.optional("token"), line.option("reason").unwrap_or_default());
    let owner_id = line.option("owner").unwrap_or_default().to_owned();
    Some(match line.verb {
        "register" => register(line, named()?).into(),
        "deregister" => {
            let (service, instance) = named()?;
            v1::ServiceDeregisterRequest {
                service,
                instance,
                token,
                owner_id,
                ..Default::default()
            }
            .into()
        }
        "heartbeat" => {
            let ((service, instance), health, reason) =
                (named()?, health(line).into(), reason.into());
            v1::ServiceHeartbeatRequest {
                service,
                instance,
                token,
                health,
                reason,
                owner_id,
                ..Default::default()
            }
            .into()
        }
        "drain" | "undrain" => {
            let ((service, instance), undo) = (named()?, line.verb == "undrain");
            v1::ServiceDrainRequest {
                service,
                instance,
                token,
                undo,
                owner_id,
                ..Default::default()
            }
            .into()
        }
        "probed" => {
            let (service, instance) = named()?;
            let (service, instance, token) =
                (service.into(), instance.into(), Revision(token.unwrap_or(0)));
            let (term, health, reason) = (line.number("term"), health(line), reason.into());
            Op::Probed(Box::new(ProbeResult { service, instance, token, term, health, reason }))
        }
        "guard" => {
            let (service, percent) = (line.plain(0)?.into(), line.number("percent") as u32);
            v1::ServiceGuardRequest { service, percent, ..Default::default() }.into()
        }
        _ => return None,
    })
}

fn health(line: &ScriptLine<'_>) -> Health {
    match line.plain(1) {
        Some("critical") => Health::Critical,
        Some("warning") => Health::Warning,
        Some("draining") => Health::Draining,
        _ => Health::Passing,
    }
}

fn register(
    line: &ScriptLine<'_>,
    (service, instance): (String, String),
) -> v1::ServiceRegisterRequest {
    let or = |name: &str, default: u64| {
        if line.option(name).is_some() { line.number(name) } else { default }
    };
    let probe = match line.plain(1) {
        Some("tcp") => Some(Kind::Tcp(v1::TcpProbe {})),
        Some("http") => Some(Kind::Http(v1::HttpProbe {
            path: line.option("path").unwrap_or("/health").into(),
        })),
        Some("grpc") => Some(Kind::Grpc(v1::GrpcProbe::default())),
        _ => None,
    };
    let check = match (line.option("ttl"), probe) {
        (Some(_), _) => {
            Some(v1::ServiceCheck { kind: Some(Kind::TtlMs(line.ms("ttl"))), ..Default::default() })
        }
        (None, Some(probe)) => Some(v1::ServiceCheck {
            kind: Some(probe),
            port: line.optional("check-port"),
            interval_ms: line.optional_ms("interval"),
            failures_before_critical: line.optional("failures"),
            tls: line
                .option("server-name")
                .map(|name| v1::ProbeTls { server_name: name.into(), skip_verify: false }),
            ..Default::default()
        }),
        (None, None) => None,
    };
    v1::ServiceRegisterRequest {
        service,
        instance,
        address: line.option("address").unwrap_or("10.0.0.1").into(),
        port: or("port", 80) as u32,
        host: line.option("host").unwrap_or_default().into(),
        owner_id: line.option("owner").unwrap_or_default().into(),
        tags: line
            .option("tags")
            .map_or(Vec::new(), |tags| tags.split(',').map(Into::into).collect()),
        weight: line.optional("weight"),
        session: line.number("session"),
        check,
        deregister_critical_after_ms: line.optional_ms("after"),
        replace_token: line.optional("replaces"),
        ..Default::default()
    }
}

pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    match (topic, rest) {
        ("services", []) => {
            let rendered: Vec<_> = machine
                .services(namespace, "")
                .map(|it| service(machine, namespace, &it))
                .collect();
            Some(format!("services [{}]", rendered.join("; ")))
        }
        ("service", [name]) => {
            let Some(info) = machine.service(namespace, name) else {
                return Some(format!("no service {name}"));
            };
            let mut out = service(machine, namespace, &info);
            for (id, one, kept) in machine.instances(namespace, name) {
                let pulse = machine
                    .check_deadline(namespace, name, id)
                    .map_or(String::new(), |at| format!(" pulse until {at}"));
                let leaves =
                    one.deregister_at.map_or(String::new(), |at| format!(" leaves at {at}"));
                let kept = if kept { " kept" } else { "" };
                out += &format!(
                    "\n  {id} token={} revision={} {}:{} {:?} `{}` since {}{leaves}{pulse}{kept}",
                    one.token,
                    one.revision,
                    one.spec.address,
                    one.spec.port,
                    one.health(),
                    one.reason,
                    one.since
                );
            }
            Some(out)
        }
        ("probed", []) => {
            let mut all: Vec<String> = Vec::new();
            let mut last: Option<ProbedInstance> = None;
            while let Some(next) = machine.probed_instances(last.as_ref(), 1).pop() {
                all.push(format!("{}: {}/{}", next.namespace.0, next.service, next.id));
                last = Some(next);
            }
            Some(format!("probed [{}]", all.join(", ")))
        }
        _ => None,
    }
}

fn service(machine: &Machine, namespace: NamespaceId, it: &v1::ServiceSummary) -> String {
    let v1::ServiceSummary {
        service: name,
        index,
        passing,
        warning,
        critical,
        draining,
        guard_percent,
        ..
    } = it;
    let since =
        machine.object::<Service>(namespace, name.as_bytes()).and_then(|service| service.guarded);
    let guard = match (guard_percent, since) {
        (0, _) => String::new(),
        (percent, None) => format!(" guard={percent}%"),
        (percent, Some((_, since))) => format!(" guard={percent}% on since {since}"),
    };
    format!(
        "{name} index={index} up={passing}+{warning} critical={critical} draining={draining}{guard}"
    )
}
