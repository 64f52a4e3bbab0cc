//! Text scripts: commands above the line `---`, and the output of the machine below it. `UPDATE=1`
//! rewrites the output.
//!
//! Each line is one entry of the log, and the lines between `batch` and `.` are one entry together.
//! These commands change the surroundings:
//!
//! - `clock +10s` advances log time, and `away 10s` the time without a leader.
//! - `wall 1h` sets the leader's clock, and `term 2` the term.
//! - `as bob` sets the user, and `in 3` the namespace.
//! - `restore 500 clone=9` turns the state into the first one of another cluster.
//! - `know 2` sets the supported cluster version.
//! - `reload` loads a snapshot between two entries, and checks that the states agree.
//!
//! Options follow an operation: `id=u1` (one-shot), `id=7/1` (session/number; `id=7/1<3` also
//! acknowledges the numbers below 3), and `guard=NAME:TOKEN`. Output that begins with `[N]` is the
//! reply to an earlier operation: the Nth of the script.

use crate::frozen::Step;
use crate::native;
use std::fmt::Write as _;
use std::path::Path;
use tenure_machine::*;

#[test]
fn scripts() {
    run_all("scripts", Script::default);
}

/// Runs the scripts of the native primitives. Each script's name begins with its primitive.
#[test]
fn native_scripts() {
    run_all("scripts/native", Script::native);
}

/// The name and the log of each script, except those about later cluster versions.
pub(crate) fn logs() -> Vec<(String, Vec<Step>)> {
    let mut logs = Vec::new();
    for (directory, new_script) in
        [("scripts", Script::default as fn() -> Script), ("scripts/native", Script::native)]
    {
        for file in scripts_in(directory) {
            let text = std::fs::read_to_string(&file).unwrap();
            let mut script = new_script();
            if !["\nknow ", "\nversion ", "\nFAULT "].iter().any(|word| text.contains(word)) {
                script.run_lines(text.split_once("---\n").unwrap().0);
                logs.push((file.file_stem().unwrap().display().to_string(), script.steps));
            }
        }
    }
    logs
}

fn scripts_in(directory: &str) -> Vec<std::path::PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let mut files: Vec<_> =
        std::fs::read_dir(&directory).unwrap().map(|f| f.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|e| e == "txt"));
    files.sort();
    assert!(!files.is_empty(), "the scripts are there");
    files
}

fn run_all(directory: &str, new_script: fn() -> Script) {
    let mut mismatches = Vec::new();
    for file in scripts_in(directory) {
        let text = std::fs::read_to_string(&file).unwrap();
        assert!(text.starts_with('#'), "{}: the first line says why", file.display());
        let (commands, expected) = text.split_once("---\n").unwrap_or((&text, ""));

        let output = new_script().run(commands);
        if output == expected {
            continue;
        }

        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&file, format!("{commands}---\n{output}")).unwrap();
        } else {
            mismatches
                .push(format!("{}:\n--- expected\n{expected}--- output\n{output}", file.display()));
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[derive(Default)]
pub(crate) struct Script {
    machine: Machine,
    index: u64,
    term: u64,
    clock: u64,
    /// The leader's wall clock (`wall`), and the total time without a leader (`away`).
    wall: u64,
    leaderless_ms: u64,
    principal: String,
    namespace: u32,
    tickets: u64,
    batch: Option<Vec<Txn>>,
    out: String,
    steps: Vec<Step>,
}

impl Script {
    /// Creates a script runner whose cluster version is raised to enable the native primitives.
    pub(crate) fn native() -> Self {
        let mut script = Self { term: 1, ..Self::default() };
        script.apply(vec![Txn::of(Op::RaiseVersion { to: CLUSTER_VERSION })]);
        script.out.clear();
        script
    }

    pub(crate) fn run(mut self, commands: &str) -> String {
        self.run_lines(commands);
        self.out
    }

    fn run_lines(&mut self, commands: &str) {
        self.term = 1;
        for line in commands.lines().map(str::trim) {
            if !line.is_empty() && !line.starts_with('#') {
                self.line(line);
            }
        }
    }

    fn line(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            ["clock", ms] => match ms.strip_prefix('-') {
                Some(back) => self.clock -= millis(back),
                None => {
                    let passed = millis(ms.strip_prefix('+').unwrap());
                    self.clock += passed;
                    self.wall += passed;
                }
            },
            ["away", ms] => {
                self.leaderless_ms += millis(ms);
                self.wall += millis(ms);
            }
            ["wall", at] => self.wall = millis(at),
            ["term", term] => self.term = term.parse().unwrap(),
            ["know", version] => self.machine.set_supported_version(version.parse().unwrap()),
            ["as", user] => self.principal = user.to_string(),
            ["in", ns] => self.namespace = ns.parse().unwrap(),
            ["batch"] => self.batch = Some(Vec::new()),
            ["."] => {
                let txns = self.batch.take().unwrap();
                self.apply(txns);
            }
            ["restore", revision, rest @ ..] => self.restore(revision, rest.first().copied()),
            ["remembered", ..] => {
                let txn = self.txn(line.strip_prefix("remembered").unwrap());
                let reply = self.machine.remembered_reply(
                    &txn.principal,
                    &txn.request.unwrap(),
                    txn.digest(),
                );
                writeln!(
                    self.out,
                    "remembered: {}",
                    reply.map_or("nothing".into(), |r| show_reply(&r))
                )
                .unwrap();
            }
            ["tick"] => self.apply(Vec::new()),
            ["reload"] => self.reload(),
            ["maintain"] => while self.machine.maintain(1) {},
            ["show", topic, rest @ ..] => self.show(topic, rest),
            ["read", ..] => self.read(line.strip_prefix("read").unwrap()),
            _ => {
                let txn = self.txn(line);
                match &mut self.batch {
                    Some(batch) => batch.push(txn),
                    None => self.apply(vec![txn]),
                }
            }
        }
    }

    fn apply(&mut self, txns: Vec<Txn>) {
        self.index += 1;
        let first = self.tickets + 1;
        self.tickets += txns.len() as u64;
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            stamp: LogTime(self.clock),
            wall: WallTime(self.wall),
            leaderless_ms: self.leaderless_ms,
            origin: Origin { member: MemberId(1), boot: 1, first },
            txns,
        };
        let at = Position { index: Index(self.index), term: Term(self.term) };

        let mut out = ApplyOutput::default();
        self.steps.push(Step::Entry(at, batch.encode()));
        if let Err(fault) = self.machine.apply_encoded(at, &batch.encode(), &mut out) {
            writeln!(self.out, "FAULT {fault}").unwrap();
            return;
        }

        for change in &out.changes {
            writeln!(self.out, "  {}", show_change(change)).unwrap();
        }
        for event in &out.sessions {
            if let SessionEvent::ExpiryDropped { id, token } = event {
                writeln!(self.out, "  expiry of session {id} token {token} dropped").unwrap();
            }
        }

        for (ticket, reply) in &out.replies {
            let earlier =
                if ticket.number < first { format!("[{}] ", ticket.number) } else { String::new() };
            writeln!(self.out, "{earlier}{}", show_reply(reply)).unwrap();
        }
        for number in first..=self.tickets {
            if out.replies.iter().all(|(ticket, _)| ticket.number != number) {
                writeln!(self.out, "[{number}] waits").unwrap();
            }
        }
    }

    fn read(&mut self, line: &str) {
        let txn = self.txn(line);
        let output = match &txn.then[..] {
            [Op::Range(range)] if txn.compares.is_empty() && txn.requires.is_empty() => {
                self.machine.range(range).map(|r| show_op(&OpReply::Range(r)))
            }
            _ => self.machine.read_txn(&txn).map(|r| show_txn(&r)),
        };
        match output {
            Ok(output) => writeln!(self.out, "read: {output}").unwrap(),
            Err(rejection) => writeln!(self.out, "rejected: {rejection}").unwrap(),
        }
    }

    fn restore(&mut self, revision: &str, cluster: Option<&str>) {
        let identity =
            cluster.map(|c| (c.strip_prefix("clone=").unwrap().parse().unwrap(), [8; 16]));
        let revision = Revision(revision.parse().unwrap());

        match self.machine.restore(revision, identity) {
            Ok(at) => {
                self.steps.push(Step::Restore(revision, identity.map(|(cluster, _)| cluster)));
                self.index = at.index.0;
                writeln!(self.out, "restored: the log begins after entry {}", at.index).unwrap();

                // A restore keeps only the snapshot, so continue from a reloaded state.
                while self.machine.maintain(100) {}
                self.reload();
            }
            Err(rejection) => writeln!(self.out, "rejected: {rejection}").unwrap(),
        }
    }

    fn reload(&mut self) {
        let blocks = snapshot(&mut self.machine, 200);
        let mut loaded = load(&blocks);

        assert_eq!(
            snapshot(&mut loaded, 200),
            blocks,
            "a loaded machine writes the snapshot that it came from"
        );
        assert_eq!(loaded.memory(), self.machine.memory());

        let named = self.machine.namespaces().keys().copied();
        for namespace in named.chain([NamespaceId::DEFAULT, NamespaceId(u32::MAX)]) {
            assert_eq!(
                loaded.usage(namespace),
                self.machine.usage(namespace),
                "a recount of {namespace:?}"
            );
        }
        assert_eq!(loaded.counts().sessions, self.machine.counts().sessions);

        self.machine = loaded;
    }

    fn show(&mut self, topic: &str, rest: &[&str]) {
        let machine = &self.machine;
        let output = match (topic, rest) {
            ("session", [id]) => match machine.session(SessionId(id.parse().unwrap())) {
                None => format!("no session {id}"),
                Some(s) => format!(
                    "session {} token={} {:?} ttl={}ms {:?} `{}` created={} remaining={:?} keys={} \
                     locks={}",
                    s.id,
                    s.token,
                    s.api,
                    s.ttl_ms,
                    s.on_expire,
                    s.name,
                    s.created,
                    s.remaining_ms,
                    s.keys,
                    s.locks
                ),
            },
            ("keys", [id]) => {
                let keys = machine
                    .session_keys(SessionId(id.parse().unwrap()))
                    .cloned()
                    .collect::<Vec<_>>();
                let names: Vec<_> =
                    keys.iter().map(|k| k.name().escape_ascii().to_string()).collect();
                format!("session {id} owns [{}]", names.join(" "))
            }
            ("sessions", []) => {
                let ids: Vec<_> =
                    machine.sessions(SessionId(0), 100).iter().map(|s| s.id.to_string()).collect();
                format!("sessions [{}]", ids.join(" "))
            }
            ("lock", [name]) => match machine.lock(NamespaceId(self.namespace), name.as_bytes()) {
                None => format!("lock {name} is free"),
                Some(info) => show_lock(&info),
            },
            ("locks", rest) => {
                let prefix = rest.first().copied().unwrap_or_default().as_bytes();
                let after = rest.get(1).map(|a| a.as_bytes());
                let names = machine.locks(NamespaceId(self.namespace), prefix, after, 100);
                let names: Vec<_> =
                    names.iter().map(|l| l.name.escape_ascii().to_string()).collect();
                format!("locks [{}]", names.join(" "))
            }
            ("members", []) => {
                let members: Vec<_> = machine
                    .members()
                    .map(|member| format!("\n  {}", show_member(member)))
                    .collect();
                format!("members, version {}{}", machine.members_version(), members.concat())
            }
            ("cluster", []) => {
                format!("cluster {} issuer {}...", machine.cluster(), machine.issuer()[0])
            }
            ("granted", [name, session]) => {
                let grant =
                    machine.lock_held_by(NamespaceId(self.namespace), name, id(session), "");
                let grant = grant.map(|grant| show_op(&CallReply::LockAcquire(grant).into()));
                format!("granted: {}", grant.unwrap_or("nothing".into()))
            }
            ("waiting", []) => {
                format!(
                    "waiting {:?}",
                    machine.waiting_tickets().map(|t| t.number).collect::<Vec<_>>()
                )
            }
            ("counts", []) => format!("{:?}", machine.counts()),
            ("revision", []) => {
                format!("revision {} compacted {}", machine.revision(), machine.compacted())
            }
            ("deadline", []) => {
                format!("next deadline {:?}", machine.next_deadline(machine.wall().1).map(|d| d.0))
            }
            ("limit", [name]) => format!("limit {name} = {}", machine.limit(limit(name))),
            ("changes", [space, from]) => {
                let space = if *space == "native" { Space::Native } else { Space::Keys };
                let span = Span {
                    start: Key::from_bytes(&[space as u8]),
                    end: Some(Key::from_bytes(&[space as u8 + 1])),
                };
                match machine.changes(&span, Revision(from.parse().unwrap()), 1 << 20) {
                    Err(rejection) => format!("rejected: {rejection}"),
                    Ok(slice) => {
                        let changes: Vec<_> = slice.changes.iter().map(show_change).collect();
                        format!("changes [{}] next={}", changes.join(", "), slice.next)
                    }
                }
            }
            ("autocompact", [ms, revisions]) => {
                let to = match machine.autocompact(millis(ms), revisions.parse().unwrap(), 100) {
                    Some(Op::Compact { revision }) => Some(revision),
                    _ => None,
                };
                format!("autocompact {to:?}")
            }
            _ => native::show(machine, NamespaceId(self.namespace), topic, rest)
                .unwrap_or_else(|| panic!("show {topic} {rest:?}")),
        };

        writeln!(self.out, "{output}").unwrap();
    }

    // ---- Commands ----

    fn txn(&self, line: &str) -> Txn {
        let spaced = line.replace(';', " ; ");
        let mut words: Vec<&str> = Vec::new();
        let mut txn = Txn {
            principal: self.principal.as_str().into(),
            namespace: NamespaceId(self.namespace),
            ..Txn::default()
        };

        for word in spaced.split_whitespace() {
            if let Some(id) = word.strip_prefix("id=") {
                txn.request = Some(request(id));
            } else if let Some(guard) = word.strip_prefix("guard=") {
                let (name, proof) = guard.split_once(':').unwrap();
                let (token, session) = proof.split_once('@').unwrap_or((proof, "0"));
                txn.requires.push(RequireLock {
                    name: name.as_bytes().into(),
                    token: Revision(token.parse().unwrap()),
                    session: SessionId(session.parse().unwrap()),
                });
            } else {
                words.push(word);
            }
        }

        let mut words = words.into_iter().peekable();
        if words.next_if_eq(&"txn").is_some() {
            let sub = self.body(&mut words);
            txn.compares = sub.compares;
            txn.then = sub.then;
            txn.otherwise = sub.otherwise;
        } else {
            txn.then = self.ops(&mut words);
        }

        assert!(words.peek().is_none(), "what is `{:?}` in `{line}`", words.collect::<Vec<_>>());
        txn
    }

    fn body<'a>(&self, words: &mut Words<'a, impl Iterator<Item = &'a str>>) -> SubTxn {
        let mut sub = SubTxn { compares: Vec::new(), then: Vec::new(), otherwise: Vec::new() };
        if words.next_if_eq(&"if").is_some() {
            loop {
                sub.compares.push(compare(words.next().unwrap()));
                if words.next_if_eq(&"and").is_none() {
                    break;
                }
            }
        }

        if words.next_if_eq(&"then").is_some() {
            sub.then = self.ops(words);
        }
        if words.next_if_eq(&"else").is_some() {
            sub.otherwise = self.ops(words);
        }
        sub
    }

    fn ops<'a>(&self, words: &mut Words<'a, impl Iterator<Item = &'a str>>) -> Vec<Op> {
        let mut ops = Vec::new();
        loop {
            if words.next_if_eq(&"[").is_some() {
                ops.push(Op::Txn(Box::new(self.body(words))));
                assert_eq!(words.next(), Some("]"));
            } else {
                let mut op = Vec::new();
                if words.peek().is_none_or(|w| ["else", "]"].contains(w)) {
                    return ops;
                }
                while let Some(word) = words.next_if(|w| ![";", "else", "]"].contains(w)) {
                    op.push(word);
                }
                ops.push(self.op(&op));
            }

            if words.next_if_eq(&";").is_none() {
                return ops;
            }
        }
    }

    fn key(&self, name: &str) -> Key {
        let name = if name == "''" { "" } else { name };
        Key::new(Space::Keys, NamespaceId(self.namespace), name.as_bytes())
    }

    fn span(&self, name: &str, end: Option<&&str>) -> Span {
        let end = match end.copied() {
            None => &b""[..],
            Some("*") => &[0],
            Some(end) => end.as_bytes(),
        };
        let name = if name == "''" { "" } else { name };
        Span::etcd(Space::Keys, NamespaceId(self.namespace), name.as_bytes(), end)
    }

    fn op(&self, words: &[&str]) -> Op {
        let verb = words[0];
        let plain: Vec<&str> = words[1..].iter().copied().filter(|w| !w.contains('=')).collect();
        let has = |flag: &str| plain.contains(&flag);
        let option =
            |name: &str| words[1..].iter().find_map(|w| w.strip_prefix(name)?.strip_prefix('='));
        let number = |name: &str| option(name).map_or(0, |n| n.parse::<u64>().unwrap());
        let session = SessionId(number("session"));
        let name = || plain[0].trim_matches('\'').to_owned();

        match verb {
            "put" => {
                let (key, value) = words[1].split_once('=').unwrap();
                let value: Box<[u8]> = match value.strip_prefix("zeros*") {
                    Some(n) => vec![b'0'; n.parse().unwrap()].into(),
                    None => value.as_bytes().into(),
                };
                let prev = has("prev");
                let keep_value = has("keep-value");
                let keep_session = has("keep-session");
                Op::Put(Put { key: self.key(key), value, session, prev, keep_value, keep_session })
            }
            "delete" => {
                let span: Vec<&str> = plain.iter().copied().filter(|w| *w != "prev").collect();
                Op::Delete(Delete { span: self.span(span[0], span.get(1)), prev: has("prev") })
            }
            "get" => {
                let mut range = Range::of(self.span(plain[0], plain.get(1)));
                range.revision = option("rev").map_or(0, |n| n.parse().unwrap());
                range.limit = number("limit") as i64;
                range.count_only = option("count").is_some();
                Op::Range(range)
            }
            "compact" => Op::Compact { revision: plain[0].parse().unwrap() },
            "session" => Op::SessionCreate(create(plain[0], &option, &plain)),
            "end" => Op::SessionEnd {
                session: id(plain[0]),
                token: option("token").map(|t| t.parse().unwrap()),
            },
            "expire" => Op::SessionExpire {
                session: id(plain[0]),
                token: number("token"),
                term: Term(option("term").map_or(self.term, |t| t.parse().unwrap())),
            },
            "checkpoint" => Op::SessionCheckpoint {
                session: id(plain[0]),
                token: number("token"),
                remaining_ms: option("left").map(millis),
            },
            "acquire" => {
                let create = option("create").map(|id| create(id, &option, &plain));
                let acquire = v1::LockAcquireRequest {
                    name: name(),
                    session: session.0,
                    ttl_ms: create.as_ref().map_or(0, |create| create.ttl_ms),
                    owner_id: option("owner").unwrap_or_default().to_owned(),
                    wait: match option("wait") {
                        None => Wait::None,
                        Some("forever") => Wait::Forever,
                        Some(ms) => Wait::Ms(millis(ms)),
                    }
                    .into(),
                    ..Default::default()
                };
                let added =
                    create.map_or(ServerInput::Nothing, |create| ServerInput::Session(create.id));
                Op::Call(Box::new(LoggedCall {
                    call: Call::LockAcquire(acquire),
                    server_input: added,
                }))
            }
            "release" => {
                let session = session.0;
                let token = number("token");
                v1::LockReleaseRequest { name: name(), session, token, ..Default::default() }.into()
            }
            "lock-cancel-wait" => {
                let acquire = option("request").map(|id| request(id).into());
                v1::LockCancelWaitRequest {
                    name: name(),
                    session: session.0,
                    acquire,
                    ..Default::default()
                }
                .into()
            }
            "genesis" => Op::Genesis {
                cluster: number("cluster"),
                issuer: [7; 16],
                cluster_version: option("version").map_or(1, |n| n.parse().unwrap()),
            },
            "version" => Op::RaiseVersion { to: plain[0].parse().unwrap() },
            "limit" => Op::SetLimit { limit: limit(plain[0]), value: plain[1].parse().unwrap() },
            "member" => {
                let id = MemberId(plain[1].parse().unwrap());
                let text = |name: &str| -> Box<str> { option(name).unwrap_or_default().into() };
                let peer = text("peer");
                match plain[0] {
                    "add" => Op::MemberAdd {
                        id,
                        name: text("name"),
                        peer,
                        role: if has("learner") { MemberRole::Learner } else { MemberRole::Voter },
                        replaces: option("replaces").map(|id| MemberId(id.parse().unwrap())),
                        join: [number("join") as u8; 32],
                    },
                    "promote" => Op::MemberPromote { id },
                    "remove" => Op::remove_member(id),
                    "update" => Op::MemberUpdate { id, peer },
                    "invite" => Op::MemberInvite { id, join: [number("join") as u8; 32] },
                    "seen" => Op::MemberSeen { id, index: Index(number("index")) },
                    _ => Op::MemberRegister {
                        id,
                        storage: [number("storage") as u8; 16],
                        boots: number("boots"),
                        peer,
                        reached_at: "".into(),
                        clients: option("url").map(Into::into).into_iter().collect(),
                        ports: Vec::new(),
                        cluster_version: option("version")
                            .map_or(CLUSTER_VERSION, |n| n.parse().unwrap()),
                        release: text("release"),
                    },
                }
            }
            _ => native::op(&native::ScriptLine::new(words))
                .unwrap_or_else(|| panic!("unknown operation `{}`", words.join(" "))),
        }
    }
}

type Words<'a, I> = std::iter::Peekable<I>;

fn id(word: &str) -> SessionId {
    SessionId(word.parse().unwrap())
}

fn create<'a>(
    word: &str,
    option: &impl Fn(&str) -> Option<&'a str>,
    plain: &[&str],
) -> SessionCreate {
    SessionCreate {
        id: id(word),
        api: if plain.contains(&"etcd") { SessionApi::Etcd } else { SessionApi::Native },
        ttl_ms: option("ttl").map_or(15_000, millis),
        on_expire: if plain.contains(&"keep-keys") { OnExpire::Release } else { OnExpire::Delete },
        name: option("name").unwrap_or_default().into(),
        metadata: Vec::new(),
        secret: None,
    }
}

pub(crate) fn request(text: &str) -> RequestId {
    match text.split_once('/') {
        None => {
            let mut uuid = [0; 16];
            uuid[..text.len()].copy_from_slice(text.as_bytes());
            RequestId::Uuid(uuid)
        }
        Some((session, rest)) => {
            let (seq, acked) = rest.split_once('<').unwrap_or((rest, "0"));
            let seq = seq.parse().unwrap();
            let acked_below = acked.parse().unwrap();
            if let Some(series) = session.strip_prefix('~') {
                return RequestId::Series { series: series.parse().unwrap(), seq, acked_below };
            }
            RequestId::Session { session: id(session), seq, acked_below }
        }
    }
}

/// Converts a request id to the API's `RequestMeta` message.
pub(crate) fn meta(request: RequestId) -> v1::RequestMeta {
    use v1::request_meta::Id;
    let id = match request {
        RequestId::Uuid(uuid) => Id::UuidBytes(uuid.to_vec().into()),
        RequestId::Session { session, seq, acked_below } => {
            Id::Session(v1::SessionSeq { session: session.0, seq, acked_below })
        }
        RequestId::Series { series, seq, acked_below } => {
            Id::Series(v1::SeriesSeq { series, seq, acked_below })
        }
    };
    v1::RequestMeta { id: Some(id) }
}

fn limit(name: &str) -> Limit {
    match name {
        "txn-ops" => Limit::TxnOps,
        "records-per-file" => Limit::RecordsPerFile,
        "lock-waiters" => Limit::LockWaiters,
        "session-resources" => Limit::SessionResources,
        "session-requests" => Limit::SessionRequests,
        "one-shot-requests" => Limit::OneShotRequests,
        "ring-changes" => Limit::RingChanges,
        "txn-keys" => Limit::TxnKeys,
        "txn-reply-bytes" => Limit::TxnReplyBytes,
        _ => panic!("unknown limit {name}"),
    }
}

pub(crate) fn millis(text: &str) -> u64 {
    match text.strip_suffix("ms") {
        Some(ms) => ms.parse().unwrap(),
        None => match text.strip_suffix('m') {
            Some(minutes) => minutes.parse::<u64>().unwrap() * 60_000,
            None => text.strip_suffix('s').unwrap().parse::<u64>().unwrap() * 1000,
        },
    }
}

/// `version:a=1`, `create:a..b>3`, `mod:a!=2`, `value:a=x`, `lease:a=7`, or a condition as in
/// `native/txns.rs`.
fn compare(word: &str) -> Compare {
    if let Some((relation, condition)) = native::condition(word) {
        let span = Span::one(Key::from_bytes(b""));
        return Compare { span, relation, target: CompareTarget::Condition(Box::new(condition)) };
    }

    let (target, rest) = word.split_once(':').unwrap();
    let at = rest.find(['=', '!', '<', '>']).unwrap();
    let (keys, rest) = rest.split_at(at);
    let (relation, value) = match rest.as_bytes()[0] {
        b'=' => (Relation::Equal, &rest[1..]),
        b'<' => (Relation::Less, &rest[1..]),
        b'>' => (Relation::Greater, &rest[1..]),
        _ => (Relation::NotEqual, &rest[2..]),
    };

    let (start, end) = keys.split_once("..").unwrap_or((keys, ""));
    let start = if start == "''" { "" } else { start };
    let number = || value.parse().unwrap();
    Compare {
        span: Span::etcd(Space::Keys, NamespaceId::DEFAULT, start.as_bytes(), end.as_bytes()),
        relation,
        target: match target {
            "version" => CompareTarget::Version(number()),
            "create" => CompareTarget::CreateRevision(number()),
            "mod" => CompareTarget::ModRevision(number()),
            "lease" => CompareTarget::Lease(number()),
            _ => CompareTarget::Value(value.as_bytes().into()),
        },
    }
}

// ---- Output ----

fn show_record(record: &Record) -> String {
    let meta = record.meta();
    let value = if record.key()[0] == Space::Native as u8 {
        "...".to_string()
    } else if record.value().len() > 40 {
        format!("{} bytes", record.value().len())
    } else {
        record.value().escape_ascii().to_string()
    };
    let owner = if meta.owner.0 == 0 { String::new() } else { format!(" session={}", meta.owner) };
    let name = record.name().escape_ascii();
    format!(
        "{name}={value} create={} mod={} version={}{owner}",
        meta.create_revision, meta.mod_revision, meta.version
    )
}

fn show_change(change: &Change) -> String {
    let meta = change.record.meta();
    let space = if change.record.key()[0] == Space::Native as u8 { "native " } else { "" };
    let position = format!("{}.{}", meta.mod_revision, meta.index);

    if space == "native "
        && let [Job::KIND, id @ ..] = change.record.name()
    {
        let revision = u64::from_be_bytes(id[..8].try_into().unwrap());
        let index = u32::from_be_bytes(id[8..].try_into().unwrap());
        return format!("{position} job {revision}-{index} has ended");
    }

    let before = change
        .before
        .as_ref()
        .map_or(String::new(), |b| format!(" (was mod={})", b.meta().mod_revision));
    if meta.tombstone {
        return format!(
            "{position} {space}{} deleted{before}",
            change.record.name().escape_ascii()
        );
    }
    format!("{position} {space}{}{before}", show_record(&change.record))
}

pub(crate) fn show_reply(reply: &Reply) -> String {
    let replayed = if reply.replayed { "again " } else { "" };
    match &reply.result {
        Ok(txn) => format!("{replayed}rev={} {}", reply.revision, show_txn(txn)),
        Err(rejection) => format!("{replayed}rev={} rejected: {rejection}", reply.revision),
    }
}

fn show_txn(txn: &TxnReply) -> String {
    let results: Vec<_> = txn.results.iter().map(show_op).collect();
    format!("{}{}", if txn.succeeded { "" } else { "else: " }, results.join("; "))
}

fn show_op(reply: &OpReply) -> String {
    match reply {
        OpReply::Failed(failed) => format!("{failed:?}"),
        OpReply::Call(reply) => native::format_reply(reply),
        OpReply::Ticked(ticked) => format!("{ticked:?}"),
        OpReply::Tree(reply) => format!("{reply:?}"),
        OpReply::Consul(reply) => format!("{reply:?}"),
        OpReply::Put { prev: None } => "put".into(),
        OpReply::Put { prev: Some(prev) } => format!("put, was {}", show_record(prev)),
        OpReply::Delete { deleted, prev } => {
            let prev: Vec<_> = prev.iter().map(|r| format!(", was {}", show_record(r))).collect();
            format!("deleted {deleted}{}", prev.concat())
        }
        OpReply::Range(range) => {
            let records: Vec<_> = range.records.iter().map(show_record).collect();
            format!(
                "[{}] count={}{}",
                records.join(", "),
                range.count,
                if range.more { " more" } else { "" }
            )
        }
        OpReply::Txn(txn) => format!("({})", show_txn(txn)),
        OpReply::SessionCreated { id, token, ttl_ms } => {
            format!("session {id} token={token} ttl={ttl_ms}ms")
        }
        OpReply::Compacted => "compacted".into(),
        OpReply::SessionEnded => "session ended".into(),
        OpReply::Member(member) => show_member(member),
        OpReply::Done => "done".into(),
        OpReply::ResultNotRetained => "result not retained".into(),
    }
}

fn show_member(m: &MemberRecord) -> String {
    let replaces = m.replaces.map_or(String::new(), |id| format!(" replaces={id}"));
    let come = match m.storage[0] {
        0 if m.join[0] != 0 => format!(" join={}", m.join[0]),
        0 => String::new(),
        storage => format!(
            " storage={storage} boots={} version={} release={}",
            m.boots, m.cluster_version, m.release
        ),
    };
    format!(
        "member {} {} at {} {}{replaces} {:?} seen={}{come}",
        m.id, m.name, m.peer, m.role, m.clients, m.seen
    )
}

fn show_lock(info: &LockInfo) -> String {
    let waiters: Vec<_> = info
        .waiters
        .iter()
        .map(|w| {
            format!("{}{} until {:?}", w.session, show_owner(&w.owner), w.deadline.map(|d| d.0))
        })
        .collect();
    let Some(holder) = info.holder.as_ref() else {
        return format!("lock {} is free", info.name.escape_ascii());
    };
    assert_eq!(holder.token, info.newest);
    format!(
        "lock {} held by {}{} token={} since={} waiters [{}]",
        info.name.escape_ascii(),
        holder.session,
        show_owner(&holder.owner),
        holder.token,
        holder.since,
        waiters.join(", ")
    )
}

fn show_owner(owner: &[u8]) -> String {
    if owner.is_empty() { String::new() } else { format!(" ({})", owner.escape_ascii()) }
}

pub(crate) fn snapshot(machine: &mut Machine, max_bytes: usize) -> Vec<Vec<u8>> {
    machine.snapshot_begin();
    std::iter::from_fn(|| machine.snapshot_next(max_bytes)).collect()
}

pub(crate) fn load(blocks: &[Vec<u8>]) -> Machine {
    let mut loader = SnapshotLoader::new();
    for block in blocks {
        loader.push(block).unwrap();
    }
    loader.finish().unwrap()
}
