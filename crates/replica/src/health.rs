//! The judgement of a cluster's health. `tenure status`, the dashboard, the metrics and ZooKeeper's
//! `mntr` all show its result, so they cannot disagree.
//!
//! "Healthy" is a promise: a write would succeed now, and the cluster survives the loss of any
//! minority of its voters. So a voter counts only if it is *synced*: it responds to the leader, and
//! keeps up with the log (`member/synced.rs`). Members send each other their alarms, and the leader
//! sends the list of synced members, so every member reaches the same result within a second.
//!
//! The result never decides whether a member serves. `/readyz`, `/livez` and `ruok` ignore it: a
//! problem that all members share, such as an expiring certificate, would remove all of them.

use crate::effects::Alarm;
use tenure_machine::{MemberId, MemoryLevel};

/// How well a cluster works, from best to worst. The numbers are the values of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthLevel {
    Healthy = 0,
    /// Everything works, but something needs attention.
    Warning = 1,
    /// The cluster works, but survives fewer failures than it should, or refuses some requests.
    Degraded = 2,
    /// Writes fail.
    Unavailable = 3,
}

impl HealthLevel {
    /// The stable name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Warning => "warning",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// Declares each kind of problem: its number in peer messages, its stable name, its lowest level,
/// and its words in the summary, where `{}` stands for the names of the members.
macro_rules! problem_kinds {
    ($($number:literal $kind:ident $name:literal $level:ident $phrase:literal)*) => {
        /// A kind of problem. `docs/operating/health.md` explains each by [name](Self::name).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemKind {
            $($kind = $number,)*
        }

        impl ProblemKind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The stable name in the API and the metrics.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            pub(crate) fn level(self) -> HealthLevel {
                match self {
                    $(Self::$kind => HealthLevel::$level,)*
                }
            }

            fn phrase(self) -> &'static str {
                match self {
                    $(Self::$kind => $phrase,)*
                }
            }
        }
    };
}

problem_kinds! {
    0 Other "OTHER" Warning "an alarm of a newer release at {}"
    1 NoMajority "NO_MAJORITY" Unavailable "no majority"
    2 Stalled "STALLED" Unavailable "{} is stalled"
    3 Down "DOWN" Degraded "{} down"
    4 Behind "BEHIND" Degraded "{} behind"
    5 Partitioned "PARTITIONED" Degraded "{} is cut off from another voter"
    6 LearnerBehind "LEARNER_BEHIND" Warning "learner {} not caught up"
    7 DiskFull "NOSPACE" Degraded "full disk at {}"
    8 DiskLow "DISK_LOW" Warning "nearly full disk at {}"
    9 SlowDisk "SLOW_DISK" Warning "slow disk at {}"
    10 CertificateExpired "CERT_EXPIRED" Degraded "expired certificate at {}"
    11 CertificateExpiring "CERT_EXPIRING" Warning "expiring certificate at {}"
    12 AuditLog "AUDIT_LOG" Degraded "unwritable audit log at {}"
    13 JobFailed "JOB_FAILED" Warning "failed disk job at {}"
    14 FileDamaged "FILE_DAMAGED" Warning "damaged file at {}"
    15 TornTail "TORN_TAIL" Warning "torn log at {}"
    16 ClockSkew "CLOCK_SKEW" Warning "clock skew at {}"
    17 Peer "PEER" Warning "problem with a peer at {}"
    18 MemoryFull "MEMORY_FULL" Unavailable "the memory is full"
    19 MemoryDataRefused "MEMORY_DATA_REFUSED" Degraded "the memory is full for new data"
    20 MemoryFilling "MEMORY_FILLING" Warning "the memory is filling up"
    21 RequestIdsFull "REQUEST_IDS_FULL" Degraded "the table of request ids is full"
    22 StatesDiffer "STATES_DIFFER" Unavailable "the members have different states"
    23 Diverged "DIVERGED" Degraded "a member with a different state has stopped"
    24 AuditLogRequired "AUDIT_LOG_REQUIRED" Degraded "no changes without the audit log at {}"
    25 DiskFullForRecords "NOSPACE_RECORDS" Degraded "no disk space for new records at {}"
    26 ResultsMissing "RESULTS_MISSING" Warning "missing results at {}"
    27 LogIncomplete "LOG_INCOMPLETE" Degraded "possibly incomplete log at {}"
    28 FirstStart "FIRST_START" Warning "first start at {}"
    29 RejoinRefused "REJOIN_REFUSED" Degraded "a member cannot rejoin"
    30 Forked "FORKED" Degraded "acknowledged writes may be lost"
    31 Duplicate "DUPLICATE_MEMBER" Degraded "two processes run as one member"
    32 SecondCluster "SECOND_CLUSTER" Unavailable "another cluster expects this member"
    33 BackupStale "BACKUP_STALE" Warning "a backup is behind"
    34 BackupFailed "BACKUP_FAILED" Warning "a backup has failed"
    35 NotFounded "NOT_FOUNDED" Unavailable "the backup keeps {} from founding a cluster"
    36 AwaitingMembers "AWAITING_MEMBERS" Unavailable "the restored cluster waits for more members"
    37 StoreUnavailable "STORE_UNAVAILABLE" Degraded "record store unavailable at {}"
    38 StoreStalled "STORE_STALLED" Warning "record store stalled at {}"
    39 RolledBack "ROLLED_BACK" Degraded "new work waits, because the cluster has lost writes"
    40 BackupForked "BACKUP_FORKED" Warning "a backup has writes that the cluster lacks"
    41 OldCluster "OLD_CLUSTER" Unavailable "the old cluster has served since this restore"
    42 Settling "SETTLING" Warning "`settle` holds new work back"
    43 Restored "RESTORED" Degraded "new work waits until the restored cluster is resumed"
}

impl ProblemKind {
    /// Whether the problem is one of the replicated state, which every member reports alike.
    fn is_shared(self) -> bool {
        !self.phrase().contains("{}")
    }
}

impl Alarm {
    /// The kind of problem that this alarm is.
    pub fn kind(&self) -> ProblemKind {
        match self {
            Self::DiskFull { .. } => ProblemKind::DiskFull,
            Self::DiskFullForRecords { .. } => ProblemKind::DiskFullForRecords,
            Self::ResultsMissing { .. } => ProblemKind::ResultsMissing,
            Self::DiskLow { .. } => ProblemKind::DiskLow,
            Self::SlowDisk { .. } => ProblemKind::SlowDisk,
            Self::Certificate { has_expired: true, .. } => ProblemKind::CertificateExpired,
            Self::Certificate { has_expired: false, .. } => ProblemKind::CertificateExpiring,
            Self::Memory { level: MemoryLevel::Full, .. } => ProblemKind::MemoryFull,
            Self::Memory { level: MemoryLevel::DataRefused, .. } => ProblemKind::MemoryDataRefused,
            Self::Memory { .. } => ProblemKind::MemoryFilling,
            Self::RequestIdsFull { .. } => ProblemKind::RequestIdsFull,
            Self::AuditLog { is_required: false } => ProblemKind::AuditLog,
            Self::AuditLog { is_required: true } => ProblemKind::AuditLogRequired,
            Self::JobFailed { .. } => ProblemKind::JobFailed,
            Self::FileDamaged { .. } => ProblemKind::FileDamaged,
            Self::TornTail { .. } => ProblemKind::TornTail,
            Self::LogIncomplete { .. } => ProblemKind::LogIncomplete,
            Self::ClockSkew { .. } => ProblemKind::ClockSkew,
            Self::Peer { .. } | Self::UnreadableMessage { .. } => ProblemKind::Peer,
            Self::StatesDiffer { .. } => ProblemKind::StatesDiffer,
            Self::Diverged { .. } => ProblemKind::Diverged,
            Self::NotFounded { .. } => ProblemKind::NotFounded,
            Self::AwaitingMembers { .. } => ProblemKind::AwaitingMembers,
            Self::FirstStart { .. } => ProblemKind::FirstStart,
            Self::RejoinRefused { .. } => ProblemKind::RejoinRefused,
            Self::Fork { .. } | Self::OwnFork { .. } => ProblemKind::Forked,
            Self::Duplicate { .. } => ProblemKind::Duplicate,
            Self::SecondCluster { .. } => ProblemKind::SecondCluster,
            Self::BackupForked { state, .. } if state.holds_work() => ProblemKind::RolledBack,
            Self::BackupForked { .. } => ProblemKind::BackupForked,
            Self::OldCluster { .. } => ProblemKind::OldCluster,
            Self::Settling => ProblemKind::Settling,
            Self::Restored => ProblemKind::Restored,
            Self::BackupStale { .. } => ProblemKind::BackupStale,
            Self::BackupFailed { .. } => ProblemKind::BackupFailed,
            Self::RecordStore { refuses_calls: true, .. } => ProblemKind::StoreUnavailable,
            Self::RecordStore { refuses_calls: false, .. } => ProblemKind::StoreStalled,
        }
    }
}

/// One reason why a cluster is not healthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    pub level: HealthLevel,
    /// The name of the member. Empty for a problem of the whole cluster.
    pub member: String,
    /// What is wrong, and what to do.
    pub text: String,
}

impl Problem {
    fn new(kind: ProblemKind, member: &str, text: impl Into<String>) -> Self {
        Self { kind, level: kind.level(), member: member.to_owned(), text: text.into() }
    }
}

/// The health of a cluster, as one member judges it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// The level of the worst problem.
    pub level: HealthLevel,
    /// One line that mentions every kind of problem. It contains "healthy" only if there is none.
    pub summary: String,
    /// The worst first.
    pub problems: Vec<Problem>,
    pub voters: usize,
    /// The voters that count, including the leader. Zero without a majority.
    pub synced_voters: usize,
    /// How many more voters may fail before writes stop.
    pub tolerated_failures: usize,
}

impl Health {
    /// Revises this judgement, because the member that made it has done nothing for `seconds`.
    #[must_use]
    pub fn stalled(mut self, member: &str, seconds: u64) -> Self {
        let text =
            format!("it has served no request for {seconds} s: check whether its disk hangs");
        self.problems.insert(0, Problem::new(ProblemKind::Stalled, member, text));
        let summary = format!("WRITES REFUSED: {}", phrases(&self.problems[..1]).join("; "));
        Self { level: HealthLevel::Unavailable, summary, tolerated_failures: 0, ..self }
    }
}

/// What the judging member knows about one member, which may be itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberView {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    pub(crate) is_voter: bool,
    /// Whether the judging member has received a message from it recently.
    pub(crate) is_connected: bool,
    pub(crate) is_synced: bool,
    /// The ids of the voters from which it has received no message recently.
    pub(crate) unheard: Vec<u64>,
    pub(crate) alarms: Vec<(ProblemKind, String)>,
}

impl MemberView {
    fn has(&self, kind: ProblemKind) -> bool {
        self.alarms.iter().any(|(own, _)| *own == kind)
    }
}

/// Judges a cluster. `leader` is `None` unless the judging member knows a leader with a majority.
pub(crate) fn assess(leader: Option<MemberId>, mut members: Vec<MemberView>) -> Health {
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let voters: Vec<&MemberView> = members.iter().filter(|member| member.is_voter).collect();
    let all = voters.len();
    let quorum = all / 2 + 1;
    let Some(leader) = leader else { return without_majority(&voters, alarms(&members, None)) };

    // Every member that is not synced is a problem. Without a synced quorum, writes stop.
    let synced: Vec<&MemberView> = voters.iter().copied().filter(|voter| voter.is_synced).collect();
    let mut problems: Vec<Problem> =
        members.iter().filter(|member| !member.is_synced).map(not_synced).collect();
    if synced.len() < quorum {
        for problem in &mut problems {
            if problem.kind != ProblemKind::LearnerBehind {
                problem.level = HealthLevel::Unavailable;
            }
        }
    }

    // Add the partitions and the members' own alarms. The worst problem sets the level.
    let connected = check_partitions(&synced, &mut problems);
    problems.extend(alarms(&members, Some(leader)));
    problems.sort_by_key(|problem| (std::cmp::Reverse(problem.level), problem.kind));
    let level = problems.first().map_or(HealthLevel::Healthy, |worst| worst.level);

    // A full voter still counts for a quorum, but would accept no writes as the leader.
    let is_full =
        |voter: &MemberView| voter.has(ProblemKind::DiskFull) || voter.has(ProblemKind::MemoryFull);
    let possible_leaders = connected.iter().filter(|voter| !is_full(voter)).count();
    let tolerated_failures =
        connected.len().saturating_sub(quorum).min(possible_leaders.saturating_sub(1));

    let mut health = Health {
        level,
        summary: String::new(),
        problems,
        voters: all,
        synced_voters: synced.len(),
        tolerated_failures,
    };
    health.summary = summarize(&health, quorum);
    health
}

/// Adds a problem for each synced voter that cannot hear another. Returns the voters that count
/// towards the next election.
fn check_partitions<'a>(
    synced: &[&'a MemberView],
    problems: &mut Vec<Problem>,
) -> Vec<&'a MemberView> {
    let mut connected = synced.to_vec();
    for voter in synced {
        for other in synced.iter().filter(|other| voter.unheard.contains(&other.id.0)) {
            let text = format!(
                "it receives no messages from {}: check the network between the two",
                other.name
            );
            problems.push(Problem::new(ProblemKind::Partitioned, &voter.name, text));

            // Two followers that cannot talk to each other work now, but cannot elect the next
            // leader together. So only one of them counts.
            if connected.iter().any(|counted| counted.id == other.id) {
                connected.retain(|counted| counted.id != voter.id);
            }
        }
    }
    connected
}

/// Describes the health of a cluster that has a leader, in one line.
fn summarize(health: &Health, quorum: usize) -> String {
    let &Health { level, voters, synced_voters, tolerated_failures, .. } = health;
    let (lost_voters, others): (Vec<_>, Vec<_>) =
        health.problems.iter().cloned().partition(|problem| {
            matches!(
                problem.kind,
                ProblemKind::Down | ProblemKind::Behind | ProblemKind::Partitioned
            )
        });

    // Lost voters come first, unless it is another problem that stops the writes.
    let mut parts = phrases(&others);
    let lost = phrases(&lost_voters).join(", ");
    if lost_voters.is_empty() {
        parts.push(format!("{voters} of {voters} voters up"));
    } else if synced_voters < quorum {
        parts.insert(0, format!("{lost}, so too few voters store new entries"));
    } else if level == HealthLevel::Unavailable {
        parts.push(lost);
    } else if tolerated_failures == 0 {
        parts.insert(0, format!("{lost}, and losing ONE MORE voter stops the cluster"));
    } else {
        parts.insert(0, format!("{lost}, and the cluster can lose {tolerated_failures} more"));
    }

    let verdict = match level {
        HealthLevel::Healthy => "healthy,",
        HealthLevel::Warning => "WARNING:",
        HealthLevel::Degraded => "DEGRADED:",
        HealthLevel::Unavailable => "WRITES REFUSED:",
    };
    format!("{verdict} {}", parts.join("; "))
}

/// Judges a cluster without a working leader: which voters are down, and what the rest wait for.
fn without_majority(voters: &[&MemberView], mut alarms: Vec<Problem>) -> Health {
    let down: Vec<&MemberView> =
        voters.iter().copied().filter(|voter| !voter.is_connected).collect();
    let all = voters.len();
    let up = all - down.len();
    let quorum = all / 2 + 1;
    let names: Vec<&str> = down.iter().map(|voter| voter.name.as_str()).collect();
    let missing =
        if down.is_empty() { String::new() } else { format!(" (not {})", names.join(", ")) };

    // Choose the most specific explanation.
    let any_voter_has = |kind| voters.iter().any(|voter| voter.has(kind));
    let consequence = if all == 0 {
        "this member has not received the state of the cluster yet".to_owned()
    } else if any_voter_has(ProblemKind::NotFounded) {
        "there is no cluster yet".to_owned()
    } else if up < all && any_voter_has(ProblemKind::FirstStart) {
        "a first start needs all of them".to_owned()
    } else if up >= quorum && up < all && any_voter_has(ProblemKind::LogIncomplete) {
        format!("they wait for {}, so that no write is lost", names.join(", "))
    } else if up >= quorum {
        "an election is under way, or the members cannot reach each other".to_owned()
    } else {
        format!("writes and consistent reads are refused until {quorum} are up")
    };
    let text = format!("{up} of {all} voters up{missing}; {consequence}");

    // The missing majority heads both the summary and the list of problems.
    alarms.sort_by_key(|problem| (std::cmp::Reverse(problem.level), problem.kind));
    let summary = [vec![format!("NO MAJORITY: {text}")], phrases(&alarms)].concat().join("; ");
    let mut problems = vec![Problem::new(ProblemKind::NoMajority, "", text)];
    problems.extend(down.into_iter().map(not_synced).chain(alarms));
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.level));

    let level = HealthLevel::Unavailable;
    Health { level, summary, problems, voters: all, synced_voters: 0, tolerated_failures: 0 }
}

fn not_synced(member: &MemberView) -> Problem {
    let kind = match (member.is_voter, member.is_connected) {
        (true, true) => ProblemKind::Behind,
        (true, false) => ProblemKind::Down,
        (false, _) => ProblemKind::LearnerBehind,
    };
    let text = if member.is_connected {
        "it is behind the leader's log: if this continues, check its disk, and that it and the \
         leader can connect to each other"
    } else {
        "it is not responding: check that it is running, and can connect to the other members' \
         peer ports"
    };
    Problem::new(kind, &member.name, text)
}

/// Turns the members' alarms into problems. An alarm that members share is listed only once.
fn alarms(members: &[MemberView], leader: Option<MemberId>) -> Vec<Problem> {
    let mut problems: Vec<Problem> = Vec::new();
    for member in members {
        for (kind, text) in &member.alarms {
            // An alarm of these kinds is about one member, so each text is a separate problem.
            // The texts of any other kind differ only in their figures.
            let names_member = matches!(
                kind,
                ProblemKind::Diverged
                    | ProblemKind::RejoinRefused
                    | ProblemKind::Forked
                    | ProblemKind::Duplicate
            );
            let is_same =
                |known: &Problem| known.kind == *kind && (!names_member || known.text == *text);
            if kind.is_shared() && problems.iter().any(is_same) {
                continue;
            }

            let name = if kind.is_shared() { "" } else { &member.name };
            let mut problem = Problem::new(*kind, name, text);

            // How serious an alarm is may depend on which members have it.
            let stops_all_writes = match kind {
                ProblemKind::DiskFull => leader == Some(member.id),
                ProblemKind::AuditLogRequired => {
                    members.iter().all(|other| !other.is_connected || other.has(*kind))
                }
                _ => false,
            };
            if stops_all_writes {
                problem.level = HealthLevel::Unavailable;
            }

            // Only the leader's memory limit refuses writes, and it may be higher.
            if *kind == ProblemKind::MemoryFull
                && members.iter().any(|other| Some(other.id) == leader && !other.has(*kind))
            {
                problem.level = HealthLevel::Degraded;
            }
            problems.push(problem);
        }
    }
    problems
}

/// A few words for each kind of problem, in the order of the problems.
fn phrases(problems: &[Problem]) -> Vec<String> {
    let mut kinds: Vec<ProblemKind> = Vec::new();
    for problem in problems {
        if !kinds.contains(&problem.kind) {
            kinds.push(problem.kind);
        }
    }

    let phrase = |kind: ProblemKind| {
        let mut names: Vec<&str> = problems
            .iter()
            .filter(|problem| problem.kind == kind)
            .map(|problem| problem.member.as_str())
            .collect();
        names.dedup();
        let verb = match kind {
            ProblemKind::Down | ProblemKind::Behind if names.len() == 1 => " is",
            ProblemKind::Down | ProblemKind::Behind => " are",
            _ => "",
        };
        kind.phrase().replace("{}", &format!("{}{verb}", names.join(", ")))
    };
    kinds.into_iter().map(phrase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a cluster that `n0` leads, in which all is well until `change`.
    fn assessed(size: u64, change: impl FnOnce(&mut [MemberView])) -> Health {
        let mut members = voters(size);
        change(&mut members);
        assess(Some(MemberId(0)), members)
    }

    fn voters(size: u64) -> Vec<MemberView> {
        let voter = |n| MemberView {
            id: MemberId(n),
            name: format!("n{n}"),
            is_voter: true,
            is_connected: true,
            is_synced: true,
            ..MemberView::default()
        };
        (0..size).map(voter).collect()
    }

    fn stop(member: &mut MemberView) {
        member.is_connected = false;
        member.is_synced = false;
    }

    #[test]
    fn only_synced_voters_count() {
        assert_eq!(assessed(1, |_| {}).summary, "healthy, 1 of 1 voters up");
        let whole = assessed(5, |_| {});
        assert_eq!(
            (whole.level, whole.synced_voters, whole.tolerated_failures),
            (HealthLevel::Healthy, 5, 2)
        );
        assert_eq!(
            assessed(5, |all| stop(&mut all[4])).summary,
            "DEGRADED: n4 is down, and the cluster can lose 1 more"
        );
        let behind = assessed(3, |all| all[2].is_synced = false);
        assert_eq!(
            behind.summary,
            "DEGRADED: n2 is behind, and losing ONE MORE voter stops the cluster"
        );
        let stuck =
            assessed(3, |all| all[1..].iter_mut().for_each(|member| member.is_synced = false));
        assert_eq!(
            stuck.summary,
            "WRITES REFUSED: n1, n2 are behind, so too few voters store new entries"
        );
        let learner = assessed(2, |all| (all[1].is_voter, all[1].is_synced) = (false, false));
        assert_eq!(learner.summary, "WARNING: learner n1 not caught up; 1 of 1 voters up");
    }

    #[test]
    fn followers_that_cannot_talk_to_each_other_count_once() {
        let cut = |all: &mut [MemberView]| (all[1].unheard, all[2].unheard) = (vec![2], vec![1]);
        let three = assessed(3, cut);
        assert_eq!(
            (three.level, three.synced_voters, three.tolerated_failures),
            (HealthLevel::Degraded, 3, 0)
        );
        assert_eq!(assessed(5, cut).tolerated_failures, 1);
        let down = assessed(3, |all| {
            stop(&mut all[2]);
            all[1].unheard = vec![2];
        });
        assert_eq!(down.problems.len(), 1, "a member that is down is not also partitioned");
    }

    #[test]
    fn every_kind_of_problem_changes_the_summary_and_is_in_the_manual() {
        let manual = include_str!("../../../docs/operating/health.md");
        for &kind in ProblemKind::ALL {
            let health = assessed(3, |all| all[0].alarms.push((kind, "text".to_owned())));
            assert!(
                health.level > HealthLevel::Healthy && !health.summary.contains("healthy"),
                "{health:?}"
            );
            assert!(
                manual.contains(&format!("`{}`", kind.name())),
                "{kind:?} is not in the manual"
            );
        }
        let two = assessed(3, |all| {
            stop(&mut all[2]);
            all[..2]
                .iter_mut()
                .for_each(|member| member.alarms.push((ProblemKind::SlowDisk, String::new())));
        });
        assert_eq!(
            two.summary,
            "DEGRADED: n2 is down, and losing ONE MORE voter stops the cluster; slow disk at n0, n1"
        );
    }

    #[test]
    fn full_memory_is_one_problem_of_the_whole_cluster() {
        let report =
            |member: &mut MemberView| member.alarms.push((ProblemKind::MemoryFull, String::new()));
        let health = assessed(3, |all| all.iter_mut().for_each(report));
        assert_eq!(health.summary, "WRITES REFUSED: the memory is full; 3 of 3 voters up");
        assert!(matches!(&health.problems[..], [only] if only.member.is_empty()), "{health:?}");
        let with_higher_limit = assessed(3, |all| all[1..].iter_mut().for_each(report));
        assert_eq!(
            (with_higher_limit.level, with_higher_limit.tolerated_failures),
            (HealthLevel::Degraded, 0)
        );
    }

    #[test]
    fn a_full_disk_stops_writes_only_at_the_leader() {
        let full = |n: usize| {
            assessed(3, |all| all[n].alarms.push((ProblemKind::DiskFull, String::new()))).summary
        };
        assert_eq!(full(0), "WRITES REFUSED: full disk at n0; 3 of 3 voters up");
        assert_eq!(full(1), "DEGRADED: full disk at n1; 3 of 3 voters up");
        let fill =
            |member: &mut MemberView| member.alarms.push((ProblemKind::DiskFull, String::new()));
        assert_eq!(
            [2, 1]
                .map(|from| assessed(3, |all| all[from..].iter_mut().for_each(fill))
                    .tolerated_failures),
            [1, 0]
        );
    }

    #[test]
    fn a_required_audit_log_stops_writes_if_it_fails_at_all_members() {
        let fail = |member: &mut MemberView| {
            member.alarms.push((ProblemKind::AuditLogRequired, String::new()))
        };
        let levels =
            [1, 0].map(|from| assessed(3, |all| all[from..].iter_mut().for_each(fail)).level);
        assert_eq!(levels, [HealthLevel::Degraded, HealthLevel::Unavailable]);
    }

    #[test]
    fn without_a_majority_the_summary_names_the_missing_voters() {
        let mut members = voters(3);
        stop(&mut members[2]);
        let summary = assess(None, members.clone()).summary;
        assert!(
            summary.starts_with("NO MAJORITY: 2 of 3 voters up (not n2); an election"),
            "{summary}"
        );
        stop(&mut members[1]);
        let health = assess(None, members);
        assert!(
            health.summary.starts_with("NO MAJORITY: 1 of 3 voters up (not n1, n2); writes"),
            "{health:?}"
        );
        assert_eq!(health.level, HealthLevel::Unavailable);
    }

    #[test]
    fn a_stalled_member_is_not_healthy() {
        let health = assessed(1, |_| {}).stalled("n0", 7);
        assert_eq!(
            (health.level, &*health.summary),
            (HealthLevel::Unavailable, "WRITES REFUSED: n0 is stalled")
        );
    }
}
