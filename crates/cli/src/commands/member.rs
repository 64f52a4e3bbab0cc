//! `tenure member`: shows and changes the cluster's membership.
//!
//! Members are named by their name or id, as `tenure member list` shows them. A command that adds a
//! member prints the command line that starts it.

use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use prost::{Message as _, Name as _};
use tenure_certs::authority::ClusterSecret;
use tenure_client::grpc;
use tenure_machine::MemberId;
use tenure_replica::ProblemKind;
use tenure_wire::Method;
use tenure_wire::tenure::v1::{self, Member};

use crate::common::operands;
use crate::common::quoted;
use crate::connection::{AsMember, CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, explain_tls_failure};
use crate::output::{
    LimitArg, list, record_response, replace_response, report_limit, show, show_fields,
};

/// The extra request timeout for membership changes. It is slightly longer than the few seconds
/// that the server waits for a change to complete.
const SERVER_WAIT: Duration = Duration::from_secs(6);

#[derive(Debug, clap::Args)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
    #[command(flatten)]
    as_member: AsMember,
}

#[derive(Debug, Subcommand)]
enum MemberCommand {
    /// List the members, as one of them sees the others
    List(LimitArg),
    /// Show a member
    Get {
        #[arg(value_name = "ID|NAME")]
        member: String,
    },
    /// Add a member, and print the command that starts it
    ///
    /// The new member is a learner until it has caught up. Then it becomes a voter automatically.
    Add {
        /// Name of the new member
        name: String,
        /// Address where the other members connect to it
        #[arg(long, value_name = "HOST:PORT")]
        peer: String,
        /// Keep it a learner until `tenure member promote`
        #[arg(long)]
        learner: bool,
    },
    /// Change how many voters a restored cluster waits for before it accepts writes
    ///
    /// First make sure that no other copy of the backup will ever serve: both would run the same
    /// work.
    Expect {
        /// Number of voters, including those that have started; 1 lets a member run alone
        #[arg(value_name = "N")]
        voters: u32,
        /// Replace the old cluster although it has served since the restore, and lose those writes
        #[arg(long)]
        accept_loss: bool,
    },
    /// Make a learner a voter as soon as it has caught up
    Promote {
        #[arg(value_name = "ID|NAME")]
        member: String,
    },
    /// Change the address where the other members connect to a member
    Update {
        #[arg(value_name = "ID|NAME")]
        member: String,
        /// The new address
        #[arg(long, value_name = "HOST:PORT")]
        peer: String,
    },
    /// Remove a member permanently; its process stops automatically
    #[command(visible_alias = "delete")]
    Remove {
        #[arg(value_name = "ID|NAME")]
        member: String,
        /// Return immediately instead of waiting until it is done
        #[arg(long)]
        no_wait: bool,
    },
    /// Replace a dead member by a new one, and print the command that starts it
    ///
    /// One change removes the old member and makes the new one a voter.
    Replace {
        #[arg(value_name = "ID|NAME")]
        member: String,
        /// Name of the new member
        new_name: String,
        /// Address where the other members connect to it; it may be the one of the old member
        #[arg(long, value_name = "HOST:PORT")]
        peer: String,
    },
    /// Choose the state of a member, when no majority of the members has the same state
    ///
    /// Removes voters that have another state or are down, until the chosen state has a majority.
    /// Then writes are accepted again. The data directories of the removed members are not deleted.
    Keep {
        #[arg(value_name = "ID|NAME")]
        member: String,
    },
    /// Print a new secret, with which members that start together recognise each other
    ///
    /// Write it to a file that only its owner can read, and give the file to each member: `tenure
    /// serve --cluster-secret-file FILE`.
    Secret,
    /// Transfer leadership to a member, or to the most up-to-date voter
    MoveLeader {
        #[arg(value_name = "ID|NAME")]
        member: Option<String>,
    },
    /// Print a new command that starts a member which has not started yet
    ///
    /// Commands that were printed earlier may no longer work.
    Token {
        #[arg(value_name = "ID|NAME")]
        member: String,
    },
}

/// Runs a subcommand of `tenure member`.
pub(crate) async fn run(common: &CommonArgs, args: MemberArgs) -> CommandResult {
    let common = &args.as_member.apply(common)?;
    match args.command {
        MemberCommand::List(LimitArg { limit }) => list_members(common, limit).await,
        MemberCommand::Get { member } => {
            let member = find(common, &member).await?;
            // The API has no call that returns one member, but `MemberUpdateReply` has the right
            // shape for printing.
            replace_response(&v1::MemberUpdateReply { member: Some(member.clone()) });
            show_fields::<v1::MemberUpdateReply>(member.name)
        }
        MemberCommand::Expect { voters, accept_loss } => {
            // A member that still waits for its cluster's first start has no leader, so the call
            // would only time out.
            if let Some(alarm) = alarm_text(common, ProblemKind::FirstStart).await {
                let reason = "this member was started with a list of members, which `member \
                    expect` cannot change";
                return Err(Failure::new(exit::CONFLICT, reason).hint(alarm));
            }

            let request = v1::RestoreConfigureRequest {
                voters: Some(voters),
                accept_loss,
                ..Default::default()
            };
            let missing = common.client()?.change(request).await?.missing_voters;
            show::<v1::RestoreConfigureReply>(missing, || match missing {
                0 => out!("the cluster waits for no more members"),
                _ => out!("the cluster waits for {missing} more of its members"),
            })
        }
        MemberCommand::Promote { member } => {
            let Member { id, name, .. } = find(common, &member).await?;
            let response = call(common, v1::MemberPromoteRequest { id, wait: None }).await?;
            let outcome =
                if response.done { "is a voter" } else { "becomes a voter when it has caught up" };
            show::<v1::MemberPromoteReply>(&name, || out!("member `{name}` {outcome}"))
        }
        MemberCommand::Update { member, peer } => {
            let Member { id, name, .. } = find(common, &member).await?;
            call(common, v1::MemberUpdateRequest { id, peer: peer.clone() }).await?;
            show::<v1::MemberUpdateReply>(&name, || out!("member `{name}` has the address {peer}"))
        }
        MemberCommand::Add { name, peer, learner } => {
            add(common, v1::MemberAddRequest { name, peer, learner }).await
        }
        MemberCommand::Replace { member, new_name, peer } => {
            let members = call(common, v1::MemberListRequest {}).await?.members;
            let old_member = find_in(&members, &member)?;
            let request = v1::MemberReplaceRequest { id: old_member.id, name: new_name, peer };
            let response = call(common, request).await?;
            print_added(common, &response, Some(&old_member), &members)
        }
        MemberCommand::Remove { member, no_wait } => {
            let Member { id, name, .. } = find(common, &member).await?;
            let response =
                call(common, v1::MemberRemoveRequest { id, wait: Some(!no_wait) }).await?;
            let outcome = if response.done {
                "is removed"
            } else {
                "will be removed as soon as the leader can do it"
            };
            show::<v1::MemberRemoveReply>(&name, || out!("member `{name}` {outcome}"))
        }
        MemberCommand::Secret => {
            let secret = ClusterSecret::generate().map_err(|error| {
                Failure::new(exit::FAILURE, format!("the system gives no random numbers: {error}"))
            })?;
            out!("{}", secret.to_text());
            Ok(ExitCode::SUCCESS)
        }
        MemberCommand::Keep { member } => keep(common, &member).await,
        MemberCommand::MoveLeader { member } => move_leader(common, member.as_deref()).await,
        MemberCommand::Token { member } => {
            let members = call(common, v1::MemberListRequest {}).await?.members;
            let member = find_in(&members, &member)?;
            let response = call(common, v1::MemberTokenRequest { id: member.id }).await?;
            show::<v1::MemberTokenReply>(&member.name, || {
                print_serve_command(common, &member, &response.join_token, &members)
            })
        }
    }
}

async fn list_members(common: &CommonArgs, limit: Option<usize>) -> CommandResult {
    let mut reply = call(common, v1::MemberListRequest {}).await?;
    reply.members.sort_by(|a, b| a.name.cmp(&b.name));
    let count = reply.members.len();
    reply.members.truncate(limit.unwrap_or(usize::MAX));
    replace_response(&reply);

    let headings = "NAME, ID, ROLE, CONNECTED, TLS, LAG, PEER, CLIENTS, VERSION";
    let exit_code = list::<v1::MemberListReply, _>(&reply.members, headings, member_row)?;
    report_limit(reply.members.len(), reply.members.len() < count);
    if !reply.has_majority {
        err!("NO MAJORITY: an election is under way, or this member cannot reach a majority");
    }
    Ok(exit_code)
}

fn member_row(member: &Member) -> Vec<String> {
    let yes_or_no = |yes: bool| if yes { "yes" } else { "no" };
    row![
        member.name,
        format!("{:016x}", member.id),
        role(member),
        yes_or_no(member.connected),
        yes_or_no(member.encrypted),
        member.lag.map_or_else(|| "?".to_owned(), |lag| lag.to_string()),
        member.peer,
        member.client_urls.join(","),
        member.version
    ]
}

/// Adds a member, and prints the command that starts it.
async fn add(common: &CommonArgs, request: v1::MemberAddRequest) -> CommandResult {
    let response = call(common, request).await?;
    // The member is added, so print its command even if the list cannot be read.
    let members =
        call(common, v1::MemberListRequest {}).await.map(|reply| reply.members).unwrap_or_default();
    let exit_code = print_added(common, &response, None, &members)?;

    let voters = members.iter().filter(|member| member.wanted() == v1::MemberRole::Voter);
    if voters.count() == 2 {
        err!(
            "warning: with two voters, every write needs both: add a third one as soon as \
             this one has joined"
        );
    }
    if let Some(alarm) = alarm_text(common, ProblemKind::OldCluster).await {
        err!("warning: {alarm}");
    }
    Ok(exit_code)
}

/// The text of a member's alarm, if the member responds and has raised it.
async fn alarm_text(common: &CommonArgs, kind: ProblemKind) -> Option<String> {
    let token = common.credentials().await.ok().flatten();
    let (_, channel) = common.connect(Duration::ZERO).await.ok()?;
    let status = grpc::call(channel, &token, v1::StatusGetRequest::default()).await.ok()?;
    let mut alarms = status.alarms.iter().zip(status.alarm_texts);
    alarms.find(|(name, _)| *name == kind.name()).map(|(_, text)| text)
}

/// Runs `tenure member keep`. When the voters' states differ and no state has a majority, this
/// removes other voters until the state of `member` has one. Checksums identify the states.
async fn keep(common: &CommonArgs, member: &str) -> CommandResult {
    let v1::MemberListReply { mut members, member_id, .. } =
        call(common, v1::MemberListRequest {}).await?;
    let Member { name, checksum, client_urls, .. } = find_in(&members, member)?;
    let Some(checksum) = checksum else {
        let reason = if members.iter().any(|member| member.checksum.is_some()) {
            format!("the state of member `{name}` is unknown: choose a voter that is running")
        } else {
            "there is nothing to choose: the members that are running have the same state"
                .to_owned()
        };
        return Err(Failure::new(exit::CONFLICT, reason));
    };

    // The member that handles our calls (`member_id`) stops if it is removed, so it must be removed
    // last. Put it first, because `removals_to_keep` prefers later voters.
    members.sort_by_key(|member| member.id != member_id);
    let voters = members
        .iter()
        .filter(|member| member.role() == v1::MemberRole::Voter)
        .map(|voter| (MemberId(voter.id), voter.checksum.filter(|_| voter.connected)))
        .collect();
    let removals = tenure_replica::removals_to_keep(voters, checksum);
    let removals: Vec<&Member> =
        removals.iter().filter_map(|id| members.iter().find(|member| member.id == id.0)).collect();

    for (count, leaving) in (1..).zip(&removals) {
        // A member that waits for its own removal may exit before it responds.
        let wait = Some(leaving.id != member_id);
        let response = call(common, v1::MemberRemoveRequest { id: leaving.id, wait }).await?;
        if !response.done && count < removals.len() {
            return Err(Failure::new(
                exit::UNAVAILABLE,
                format!("member `{}` is not removed yet", leaving.name),
            )
            .hint("run this command again when `tenure member list` no longer shows it"));
        }
    }

    let removed: Vec<&str> = removals.iter().map(|member| member.name.as_str()).collect();
    let is_responder_removed = removals.iter().any(|member| member.id == member_id);
    show::<v1::MemberRemoveReply>(&name, || {
        out!(
            "the cluster continues with the state of member `{name}`; removed: {}",
            removed.join(", ")
        );
        out!("Writes resume when that state is saved, which `tenure status` shows.");
        out!(
            "Keep the data directories for a bug report, and add new members with `tenure member \
             add`."
        );
        if is_responder_removed && let Some(url) = client_urls.first() {
            out!("This command has used a removed member. From now on, use --endpoints={url}");
        }
    })
}

async fn move_leader(common: &CommonArgs, member: Option<&str>) -> CommandResult {
    let members = call(common, v1::MemberListRequest {}).await?.members;
    let id = member.map(|text| find_in(&members, text)).transpose()?.map(|to| to.id);
    let moved = call(common, v1::MoveLeaderRequest { id }).await?;
    let name =
        members.iter().find(|member| member.id == moved.leader).map_or("", |member| &member.name);
    show::<v1::MoveLeaderReply>(name, || out!("{name} leads"))
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Turn on the rules and formats of the new release; members cannot go back afterwards
    ///
    /// All members must be up and run the new release. Until this command, the cluster works by
    /// the rules of the old release, for as long as you like.
    Finish,
}

pub(crate) async fn upgrade(
    common: &CommonArgs,
    UpgradeCommand::Finish: UpgradeCommand,
) -> CommandResult {
    let v1::FinishUpgradeReply { cluster_version, previous_version } =
        call(common, v1::FinishUpgradeRequest {}).await?;
    show::<v1::FinishUpgradeReply>(cluster_version, || {
        if cluster_version == previous_version {
            out!(
                "nothing to finish: cluster version {cluster_version} is the newest that the \
                 members support"
            )
        } else {
            out!(
                "the upgrade is finished: cluster version {previous_version} became \
                 {cluster_version}"
            )
        }
    })
}

/// Sends a request to the first member that accepts a connection. It is never retried, because the
/// change may have been made even if the response was lost.
pub(super) async fn call<Q: Method + 'static>(
    common: &CommonArgs,
    request: Q,
) -> Result<Q::Reply, Failure> {
    let proof = common.credentials().await?;
    let (remote, channel) = common.connect(SERVER_WAIT).await?;
    let response = tenure_client::grpc::call(channel, &proof, request).await;
    let response =
        response.map_err(|status| explain_tls_failure(&remote, status_failure(&status)))?;
    record_response(Q::Reply::NAME, response.encode_to_vec());
    Ok(response)
}

async fn find(common: &CommonArgs, text: &str) -> Result<Member, Failure> {
    find_in(&call(common, v1::MemberListRequest {}).await?.members, text)
}

/// Chooses the exit code and the hint for a membership call that failed.
fn status_failure(status: &tonic::Status) -> Failure {
    use tonic::Code;
    if let Some(denial) = tenure_client::grpc::denial(status) {
        return denial.into();
    }

    let error = tenure_client::grpc::read_error(status);
    let needs_store = error.code() == Some(tenure_client::Code::StoreUnavailable);
    let cause = error.problem().and_then(|problem| problem.facts.get("cause"));
    let do_states_differ = cause.is_some_and(|cause| cause == "states-differ");

    let message = status.message().to_owned();
    match status.code() {
        Code::NotFound => {
            Failure::new(exit::NOT_FOUND, message).hint("`tenure member list` shows the members")
        }
        Code::InvalidArgument => Failure::usage(message),
        Code::FailedPrecondition => Failure::new(exit::CONFLICT, message),
        Code::ResourceExhausted => Failure::new(exit::QUOTA, message),
        // The request may have removed the member that received it, which then exits before it
        // responds.
        Code::Unknown => Failure::new(
            exit::UNAVAILABLE,
            format!("the connection ended without a response: {message}"),
        )
        .hint(
            "the change may have been made: check with `tenure member list`, and use another \
             member with --endpoints",
        ),
        // These two are not caused by absent voters, so the hint below would mislead.
        Code::Unavailable if needs_store => Failure::new(exit::TEMPFAIL, message),
        Code::Unavailable if do_states_differ => Failure::new(exit::UNAVAILABLE, message),
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => {
            Failure::new(exit::UNAVAILABLE, message).hint(
                "changing members needs a majority of the voters: `tenure status` shows which \
                 are up, and `tenure member list` whether the change was made",
            )
        }
        _ => Failure::new(exit::FAILURE, message),
    }
}

/// Finds a member by its name or its id: hexadecimal as in tables, or decimal as in JSON.
fn find_in(members: &[Member], text: &str) -> Result<Member, Failure> {
    let by_id = |member: &&Member| {
        let digits = text.trim_start_matches("0x").trim_start_matches('0');
        !digits.is_empty()
            && (format!("{:x}", member.id) == digits.to_lowercase()
                || member.id.to_string() == text)
    };
    // While a member rejoins, its name means the old id. Removing that one cancels the rejoin.
    let named = members.iter().filter(|member| member.name == text);
    let found = named
        .min_by_key(|member| member.role() != v1::MemberRole::Voter)
        .or_else(|| members.iter().find(by_id));
    found.cloned().ok_or_else(|| {
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        Failure::new(exit::NOT_FOUND, format!("member `{text}` does not exist"))
            .hint(format!("the members are {}", names.join(", ")))
    })
}

/// Describes the role of a member, including a pending role change.
pub(crate) fn role(member: &Member) -> String {
    use v1::MemberRole::{Learner, Outside, Voter};
    let is = match member.role() {
        _ if member.leader => "leader",
        Voter => "voter",
        Learner => "learner",
        Outside if !member.started => "not started",
        Outside => "outside",
    };
    match (member.role(), member.wanted()) {
        (Voter | Learner, Outside) => format!("{is}, being removed"),
        (Learner | Outside, Voter) if member.replaces != 0 => format!("{is}, replacing"),
        (Learner, Voter) => format!("{is}, catching up"),
        _ => is.to_owned(),
    }
}

/// The client port flags for a new member, whose security must match that of the existing members.
fn client_flags(common: &CommonArgs, peer: &str, members: &[Member]) -> &'static str {
    let by_tls = matches!(common.tls(), Ok(Some(_)))
        || common.endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
    let urls = members.iter().flat_map(|member| &member.client_urls);
    // A secured member accepts plain text on loopback too, so this command's connection proves
    // nothing.
    let is_open = urls
        .filter_map(|url| url.strip_prefix("http://"))
        .any(|address| !tenure_replica::is_loopback(address));

    match by_tls {
        true if common.cert.is_some() => " --auto-tls --client-cert-auth",
        false if tenure_replica::is_loopback(peer) => "",
        false if is_open => " --insecure",
        _ => " --auto-tls",
    }
}

/// Returns the `tenure serve` command line that starts a new member with its join `token`, and
/// whether the member's address is on this machine. `clients` has the flags for client security.
fn serve_command(member: &Member, token: &str, peer_tls: bool, clients: &str) -> (String, bool) {
    let Member { name, peer, .. } = member;
    let host = peer.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
    let is_free = |address: &str| address != peer && TcpListener::bind(address).is_ok();
    // Only this machine's own addresses can be bound.
    let is_local = is_free(&format!("{host}:0"));

    // If the new member runs on this machine, the default client port is already in use. Derive
    // another from the peer port, so that members added at the same time get different ports.
    let peer_port =
        peer.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()).unwrap_or(2380);
    // The candidates are 100 apart: first above the peer port, and then below it.
    let mut ports = (1..600).map(|n| {
        peer_port
            .checked_add(100 * n)
            .unwrap_or_else(|| peer_port.saturating_sub(100 * (n % 100 + 1)))
    });
    let port = if is_local { ports.find(|port| is_free(&format!("{host}:{port}"))) } else { None };
    let port = port.unwrap_or(2379);

    // Likewise, avoid a data directory that already exists here.
    let directory =
        |n: u32| if n == 1 { format!("{name}-data") } else { format!("{name}-data-{n}") };
    let data = if is_local {
        (1..100).map(directory).find(|directory| !Path::new(directory).exists())
    } else {
        None
    };
    let data = data.unwrap_or_else(|| directory(1));

    let mut security_flags = String::new();
    if peer_tls {
        let [cert, key] = ["crt", "key"].map(|ending| quoted(&format!("{name}.{ending}")));
        security_flags += &format!(" --peer-cert {cert} --peer-key {key} --peer-ca ca.crt");
    }
    security_flags += clients;

    // A program that was started by its path may not be on PATH.
    let program = std::env::args()
        .next()
        .filter(|called| called.contains('/'))
        .unwrap_or_else(|| "tenure".to_owned());
    let line = format!(
        "{} serve --name {} --data-dir {} --listen {} --peer-listen {}{security_flags} \
         --join {token}",
        quoted(&program),
        quoted(name),
        quoted(&data),
        quoted(&format!("{host}:{port}")),
        quoted(peer)
    );
    (line, is_local)
}

fn print_added(
    common: &CommonArgs,
    response: &v1::MemberAddReply,
    replaced: Option<&Member>,
    members: &[Member],
) -> CommandResult {
    let member = response.member.clone().unwrap_or_default();
    let then = match replaced {
        Some(old_member) => format!("it replaces `{}` when it has caught up", old_member.name),
        None if member.wanted() == v1::MemberRole::Learner => {
            format!(
                "it stays a learner until `{} member promote {}`",
                command_prefix(),
                operands([&member.name])
            )
        }
        None => "it becomes a voter when it has caught up".to_owned(),
    };
    show::<v1::MemberAddReply>(&member.name, || {
        out!("member `{}` ({:016x}) is added; {then}.", member.name, member.id);
        print_serve_command(common, &member, &response.join_token, members);
    })
}

fn print_serve_command(common: &CommonArgs, member: &Member, token: &str, members: &[Member]) {
    let peer_tls = tenure_runtime::peers::join_token::join_needs_tls(token);
    let (line, is_local) =
        serve_command(member, token, peer_tls, client_flags(common, &member.peer, members));
    let machine = if is_local { "this machine" } else { "its machine" };
    out!(
        "Start it on {machine} with the command below, within a day. Until then keep the command \
         secret:"
    );
    out!(
        "anyone who has it can become this member. Use the same command for every later start: \
         without"
    );
    out!("--join, a member that has lost its directory would start a new cluster.");
    if peer_tls {
        out!(
            "--peer-cert, --peer-key and --peer-ca must name its certificate, its key and your CA."
        );
    }
    out!("\n{line}\n");
    out!("Add the other flags that your members have, such as --zookeeper, --consul and limits.");
    if is_local {
        out!(
            "To start it on another machine, change --listen and --peer-listen to addresses of \
             that machine."
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str) -> v1::Member {
        v1::Member { id, name: name.to_owned(), ..Default::default() }
    }

    #[test]
    fn members_are_found_by_name_and_by_id() {
        let members = [member(0xabc, "n0"), member(7, "abc"), member(12, "n2")];
        let check = |text: &str, expected: Option<u64>| {
            assert_eq!(find_in(&members, text).ok().map(|m| m.id), expected, "{text}");
        };
        check("n0", Some(0xabc));
        check("abc", Some(7));
        check("0000000000000ABC", Some(0xabc));
        check("0xc", Some(12));
        check("12", Some(12));
        check("", None);
        check("0", None);
        check("n3", None);
    }

    #[test]
    fn roles_include_the_pending_change() {
        use v1::MemberRole::{Learner, Outside, Voter};
        let check = |is: v1::MemberRole, wanted: v1::MemberRole, expected: &str| {
            let member = v1::Member { role: is.into(), wanted: wanted.into(), ..member(1, "n") };
            assert_eq!(role(&member), expected);
        };
        check(Voter, Voter, "voter");
        check(Learner, Learner, "learner");
        check(Learner, Voter, "learner, catching up");
        check(Voter, Outside, "voter, being removed");
        check(Outside, Voter, "not started");
    }
}
