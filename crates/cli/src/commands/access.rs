//! `tenure user`, `tenure role` and `tenure access`: manage users, roles and access control.
//!
//! A permission reads like a sentence: `tenure role grant billing write locks --prefix billing/`.
//! Each grant adds to the permissions of the role.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{ArgAction, Args, Subcommand, ValueEnum};
use tenure_client::{Client, Code, Error};
use tenure_wire::tenure::v1::{self, Permission};

use crate::common::{operands, print_deleted, quoted};
use crate::connection::{
    AsMember, CommonArgs, check_name, command_prefix, login_command_prefix, new_password,
    password_on_command_line,
};
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::{
    ListArgs, print_extra_table, print_fields, print_table, show, show_document,
    take_latest_response,
};

/// The name of the user and of the role that may do everything.
const ROOT: &str = "root";

/// The kinds of named objects. The argument `all` selects every kind in this list.
const KINDS: [&str; 11] = [
    "keys",
    "locks",
    "counters",
    "pools",
    "idempotency",
    "queues",
    "schedules",
    "configs",
    "services",
    "sessions",
    "nodes",
];
/// The permission kinds that apply to the whole cluster instead of a namespace.
const CLUSTER_KINDS: [&str; 3] = ["members", "backups", "history"];

// ---- Users ----

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure user add alice --role billing    asks for the password
  tenure user add patroni --no-password   needs a certificate with this name
  tenure user password root --data-dir /var/lib/tenure

Use the last one on the machine of a member if the password of root is lost.")]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
    #[command(flatten)]
    as_member: AsMember,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Add a user
    #[command(alias = "create")]
    Add {
        name: String,
        /// Role of the user; repeatable
        #[arg(long, value_name = "ROLE")]
        role: Vec<String>,
        #[command(flatten)]
        password: NewPassword,
        /// Identify the user by a client certificate with this common name, not by a login
        #[arg(long, conflicts_with = "file")]
        no_password: bool,
    },
    /// List the users
    List(ListArgs),
    /// Show a user with its roles
    Get { name: String },
    /// Delete a user; its logins end
    Delete { name: String },
    /// Set a new password; logins with the old one end
    Password {
        name: String,
        #[command(flatten)]
        password: NewPassword,
    },
    /// Give a user a role
    Grant { name: String, role: String },
    /// Take a role from a user
    Revoke { name: String, role: String },
}

/// Where the user's new password is read from. The caller's own `--password-file` must precede the
/// subcommand.
#[derive(Debug, Args)]
struct NewPassword {
    /// File with the new password; `-` is standard input [default: ask for it]
    #[arg(id = "file", long = "password-file", value_name = "FILE")]
    file: Option<PathBuf>,
    /// Catches a password on the command line, which is refused.
    #[arg(id = "visible", hide = true)]
    visible: Option<String>,
}

impl NewPassword {
    fn read(&self, user: &str) -> Result<String, Failure> {
        if self.visible.is_some() {
            return Err(password_on_command_line());
        }
        check_name(user)?;
        new_password(user, self.file.as_deref())
    }
}

/// Runs `tenure user`: lists, adds and deletes users, and changes their passwords and roles.
pub(crate) async fn user(common: &CommonArgs, args: UserArgs) -> CommandResult {
    let client = args.as_member.apply(common)?.client()?;
    match args.command {
        UserCommand::Add { name, role, password, no_password } => {
            let secret = if no_password { String::new() } else { password.read(&name)? };
            // The root user gets the root role by default.
            let is_root = name == ROOT && role.is_empty();
            let roles = if is_root { vec![ROOT.to_owned()] } else { role };
            let add = v1::UserAddRequest {
                name: name.clone(),
                password: secret,
                no_password,
                roles,
                ..Default::default()
            };
            let user = client.change(add).await?.user.unwrap_or_default();

            show::<v1::UserAddReply>(&name, || {
                let roles = user.roles.join(", ");
                if roles.is_empty() {
                    out!(
                        "added user `{name}`. It has no role yet: `{} user grant {} ROLE`",
                        command_prefix(),
                        operands([&name])
                    );
                } else {
                    out!("added user `{name}` with role {roles}");
                }
            })
        }
        UserCommand::List(ListArgs { prefix, limit }) => {
            list!(
                client, UserListRequest { prefix: prefix } => users, limit, USER_HEADINGS, user_row
            )
        }
        UserCommand::Get { name } => {
            let reply =
                client.read(v1::UserGetRequest { name: name.clone(), ..Default::default() }).await;
            let user = reply.map_err(|error| with_list_hint(error, "user"))?.user;
            show::<v1::UserGetReply>(name, || print_table(USER_HEADINGS, user.iter().map(user_row)))
        }
        UserCommand::Delete { name } => {
            let delete = v1::UserDeleteRequest { name: name.clone(), request: None };
            let existed = optional(client.change(delete).await)?.is_some();
            show::<v1::UserDeleteReply>(name, || print_deleted(existed))
        }
        UserCommand::Password { name, password } => {
            let password = password.read(&name)?;
            let set =
                v1::UserSetPasswordRequest { name: name.clone(), password, ..Default::default() };
            client.change(set).await.map_err(|error| with_list_hint(error, "user"))?;
            show::<v1::UserSetPasswordReply>(&name, || {
                out!("changed the password of `{name}`, and logged the user out everywhere")
            })
        }
        UserCommand::Grant { name, role } => {
            let grant =
                v1::UserGrantRequest { name: name.clone(), role: role.clone(), request: None };
            client.change(grant).await?;
            show::<v1::UserGrantReply>(&name, || out!("user `{name}` now has role `{role}`"))
        }
        UserCommand::Revoke { name, role } => {
            let revoke =
                v1::UserRevokeRequest { name: name.clone(), role: role.clone(), request: None };
            client.change(revoke).await?;

            let revoked = permissions_of(&client, &role).await.unwrap_or_default();
            warn_of_cleanups(common, &revoked).await;
            show::<v1::UserRevokeReply>(&name, || out!("user `{name}` no longer has role `{role}`"))
        }
    }
}

const USER_HEADINGS: &str = "NAME, ROLES, IDENTIFIED BY";

fn user_row(user: &v1::User) -> Vec<String> {
    row![
        user.name,
        user.roles.join(", "),
        if user.no_password { "certificate" } else { "password" }
    ]
}

// ---- Roles ----

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure role add billing
  tenure role grant billing write locks --prefix billing/
  tenure role grant billing read,write keys --name config/app -n team-a
  tenure role grant billing manage members
  tenure role revoke billing manage members
  tenure user grant alice billing
  tenure role delete billing")]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
    #[command(flatten)]
    as_member: AsMember,
}

#[derive(Debug, Subcommand)]
enum RoleCommand {
    /// Add a role
    #[command(alias = "create")]
    Add { name: String },
    /// List the roles
    List(ListArgs),
    /// Add a permission to a role
    Grant {
        name: String,
        #[command(flatten)]
        permission: PermissionArgs,
    },
    /// Take a permission from a role, for exactly the names that were granted
    Revoke {
        name: String,
        #[command(flatten)]
        permission: PermissionArgs,
    },
    /// Show the permissions of a role
    Get { name: String },
    /// Delete a role, and take it from all users
    Delete { name: String },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Verb {
    /// Read it
    Read,
    /// Use and change it: put a key, take a lock, add a job
    Write,
    /// Take it away from others, and change its settings: force-release a lock, purge a queue
    Manage,
    /// All three
    All,
}

#[derive(Debug, Args)]
struct PermissionArgs {
    /// read, write, manage or all; separate several with commas
    #[arg(
        value_name = "VERB,...",
        value_delimiter = ',',
        num_args = 1,
        action = ArgAction::Set,
        required = true
    )]
    verbs: Vec<Verb>,
    /// Kind of object; `all` means all kinds of named objects
    #[arg(
        value_parser = PossibleValuesParser::new(
            KINDS.into_iter().chain(["all"]).chain(CLUSTER_KINDS)
        )
    )]
    kind: String,
    /// Only objects whose names begin with this
    #[arg(
        id = "right_prefix",
        long = "prefix",
        value_name = "TEXT",
        conflicts_with = "right_name"
    )]
    prefix: Option<String>,
    /// Only the object with this name
    #[arg(id = "right_name", long = "name", value_name = "NAME")]
    one: Option<String>,
}

impl PermissionArgs {
    fn allows(&self, verb: Verb) -> bool {
        self.verbs.iter().any(|given| [verb, Verb::All].contains(given))
    }

    /// Returns a permission for each selected kind.
    fn permissions(&self, common: &CommonArgs) -> Vec<Permission> {
        let kinds = KINDS.iter().chain(&CLUSTER_KINDS).filter(|kind| match &*self.kind {
            "all" => KINDS.contains(kind),
            one => one == **kind,
        });
        let permission = |kind: &&str| Permission {
            kind: (*kind).to_owned(),
            prefix: self.prefix.clone().unwrap_or_default(),
            name: self.one.clone().unwrap_or_default(),
            read: self.allows(Verb::Read),
            write: self.allows(Verb::Write),
            manage: self.allows(Verb::Manage),
            namespace: common.identity.namespace.clone().unwrap_or_default(),
            ..Default::default()
        };
        kinds.map(permission).collect()
    }
}

/// Runs `tenure role`: lists, adds and deletes roles, and changes their permissions.
pub(crate) async fn role(common: &CommonArgs, args: RoleArgs) -> CommandResult {
    let common = &args.as_member.apply(common)?;
    let client = common.client()?;

    match args.command {
        RoleCommand::Add { name } => {
            client.change(v1::RoleAddRequest { name: name.clone(), ..Default::default() }).await?;
            show::<v1::RoleAddReply>(&name, || {
                out!(
                    "added role `{name}`. It has no permissions yet: `{} role grant {} ...`",
                    command_prefix(),
                    operands([&name])
                );
            })
        }
        RoleCommand::List(ListArgs { prefix, limit }) => {
            let headings = "NAME, PERMISSIONS";
            list!(client, RoleListRequest { prefix: prefix } => roles, limit, headings, |role| {
                row![role.name, role.permissions.len()]
            })
        }
        RoleCommand::Grant { name, permission } => {
            // Read the role first, to get a helpful error if it does not exist.
            read_permissions(&client, &name).await?;
            for new in permission.permissions(common) {
                let grant = v1::RoleGrantRequest {
                    name: name.clone(),
                    permission: Some(new),
                    request: None,
                };
                client.change(grant).await?;
            }
            show_role(&client, &name).await
        }
        RoleCommand::Revoke { name, permission } => {
            let revoked = permission.permissions(common);
            let mut results = Vec::new();
            for old in revoked.clone() {
                let revoke = v1::RoleRevokeRequest {
                    name: name.clone(),
                    permission: Some(old),
                    request: None,
                };
                match client.change(revoke).await {
                    Err(error) if error.code() != Some(Code::Conflict) => {
                        return Err(with_list_hint(error, "role"));
                    }
                    result => results.push(result),
                }
            }

            // Succeed if any revocation did: with `all`, the role may have had permissions for only
            // some kinds of objects.
            results.into_iter().reduce(Result::or).transpose()?;

            warn_of_cleanups(common, &revoked).await;
            show_role(&client, &name).await
        }
        RoleCommand::Get { name } => show_role(&client, &name).await,
        RoleCommand::Delete { name } => {
            let revoked = read_permissions(&client, &name).await.unwrap_or_default();
            let delete = v1::RoleDeleteRequest { name: name.clone(), request: None };
            let reply = optional(client.change(delete).await)?;

            warn_of_cleanups(common, &revoked).await;
            show::<v1::RoleDeleteReply>(name, || print_deleted(reply.is_some()))
        }
    }
}

/// A role's permissions. `root` has no list, so it gets `write queues` in each namespace.
async fn permissions_of(client: &Client, role: &str) -> Result<Vec<Permission>, Failure> {
    if role != ROOT {
        return read_permissions(client, role).await;
    }

    let page =
        |after, limit| v1::NamespaceListRequest { after, limit: Some(limit), ..Default::default() };
    let namespaces = client.list(usize::MAX, page, |reply| (reply.namespaces, reply.next)).await?;
    let write_queues = |namespace: v1::Namespace| Permission {
        kind: "queues".to_owned(),
        write: true,
        namespace: namespace.name,
        ..Default::default()
    };
    Ok(namespaces.into_iter().map(write_queues).collect())
}

/// Names the queues whose cleanups still add jobs to a queue that `revoked` allowed to write. That
/// permission is only checked when a cleanup queue is configured.
async fn warn_of_cleanups(common: &CommonArgs, revoked: &[Permission]) {
    for permission in revoked.iter().filter(|it| it.kind == "queues" && it.write) {
        if let Err(failure) = warn_of_cleanups_into(common, permission).await {
            err!("warning: could not check which queues still have cleanups: {}", failure.message);
        }
    }
}

async fn warn_of_cleanups_into(common: &CommonArgs, lost: &Permission) -> Result<(), Failure> {
    let is_lost = |queue: &str| match &*lost.name {
        "" => queue.starts_with(&lost.prefix),
        name => queue == name,
    };

    // A role can have permissions in any namespace.
    let or_default = |name: &str| if name.is_empty() { "default" } else { name }.to_owned();
    let namespace = or_default(&lost.namespace);
    let is_current = namespace == or_default(common.identity.namespace.as_deref().unwrap_or(""));
    let namespace_flag =
        if is_current { String::new() } else { format!(" -n {}", quoted(&namespace)) };

    let mut common = common.clone();
    common.identity.namespace = Some(namespace);
    let client = common.client()?;

    let mut request = v1::QueueListRequest { limit: Some(1_000), ..Default::default() };
    loop {
        let page = client.read(request.clone()).await?;
        for queue in &page.queues {
            let cleanup = queue.settings.as_ref().and_then(|settings| settings.cleanup.as_ref());
            let Some(cleanup) = cleanup.filter(|cleanup| is_lost(cleanup)) else { continue };
            err!(
                "warning: anyone who may write the queue `{0}` can still add jobs to `{cleanup}`, \
                 which gets its cleanups. To end those, run `{1} queue configure \
                 --no-cleanup{namespace_flag} {2}`",
                queue.name,
                command_prefix(),
                operands([&queue.name])
            );
        }

        if page.next.is_empty() {
            return Ok(());
        }
        request.after = page.next;
    }
}

const PERMISSION_HEADINGS: &str = "MAY, KIND, NAMES, NAMESPACE";

async fn show_role(client: &Client, name: &str) -> CommandResult {
    let permissions = read_permissions(client, name).await?;
    // The role may have been read more than once, so use the latest response.
    show_document(name, take_latest_response::<v1::RoleGetReply>()?, || {
        match permissions.is_empty() {
            true if name == ROOT => out!("role `{ROOT}` may do everything"),
            true => out!("role `{name}` has no permissions yet"),
            false => print_table(PERMISSION_HEADINGS, permissions.iter().map(permission_row)),
        }
    })
}

/// Reads a role's permissions. The role `root` has no explicit permissions, but may do everything.
async fn read_permissions(client: &Client, role: &str) -> Result<Vec<Permission>, Failure> {
    match client.read(v1::RoleGetRequest { name: role.to_owned(), ..Default::default() }).await {
        Err(error) if error.code() == Some(Code::NotFound) && role == ROOT => Ok(Vec::new()),
        reply => Ok(reply
            .map_err(|error| with_list_hint(error, "role"))?
            .role
            .unwrap_or_default()
            .permissions),
    }
}

/// Formats a permission as a table row: its verbs, its kind of object, the names or key range that
/// it covers, and its namespace.
fn permission_row(permission: &Permission) -> Vec<String> {
    let verbs =
        [(permission.read, "read"), (permission.write, "write"), (permission.manage, "manage")];
    let verbs: Vec<&str> =
        verbs.into_iter().filter(|(may, _)| *may).map(|(_, verb)| verb).collect();

    // A permission covers keys, or else objects by name or prefix. As in etcd, an empty range end
    // means a single key, and a zero byte means no upper limit.
    let names = match (&*permission.name, &*permission.prefix) {
        _ if !permission.key.is_empty() => match &*permission.range_end {
            [] => permission.key.escape_ascii().to_string(),
            [0] => format!("from {}", permission.key.escape_ascii()),
            end => {
                format!("from {} to before {}", permission.key.escape_ascii(), end.escape_ascii())
            }
        },
        ("", "") => "all".to_owned(),
        ("", prefix) => format!("{prefix}*"),
        (name, _) => name.to_owned(),
    };

    // Kinds that belong to the whole cluster have neither names nor a namespace.
    let (names, namespace) = match &*permission.namespace {
        _ if CLUSTER_KINDS.contains(&&*permission.kind) => (String::new(), ""),
        "" => (names, "default"),
        namespace => (names, namespace),
    };
    row![verbs.join(","), permission.kind, names, namespace]
}

// ---- Access control ----

#[derive(Debug, Args)]
#[command(after_help = "To turn access control on while clients are running:
  tenure user add root             asks for a password
  tenure access enable --observe   refuses nothing, but counts denials
  tenure access enable             as soon as the counts stop growing
  tenure login root")]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
    #[command(flatten)]
    as_member: AsMember,
}

#[derive(Debug, Subcommand)]
enum AccessCommand {
    /// Show whether access control is on, who you are, and what you may do
    Status,
    /// Turn access control on
    Enable {
        /// Refuse nothing, but count by user what would be refused
        #[arg(long)]
        observe: bool,
    },
    /// Turn access control off: anyone who can reach a member may do everything
    Disable,
}

/// Runs `tenure access`: shows the state of access control, or turns it on or off.
pub(crate) async fn access(common: &CommonArgs, args: AccessArgs) -> CommandResult {
    let client = args.as_member.apply(common)?.client()?;
    match args.command {
        AccessCommand::Status => {
            let status = client.read(v1::AccessStatusRequest::default()).await?;
            show::<v1::AccessStatusReply>(&status.mode, || {
                print_fields(&[
                    ("access control", status.mode.clone()),
                    ("user", status.user.clone()),
                    ("roles", status.roles.join(", ")),
                ]);
                print_extra_table(
                    PERMISSION_HEADINGS,
                    status.permissions.iter().map(permission_row),
                );

                let name = |user: &str| {
                    if user.is_empty() { "(no login)".to_owned() } else { user.to_owned() }
                };
                let counts =
                    status.would_refuse.iter().map(|(user, count)| row![name(user), count]);
                print_extra_table("USER, WOULD BE REFUSED", counts);
            })
        }
        AccessCommand::Enable { observe } => {
            let status = client.read(v1::AccessStatusRequest::default()).await?;
            check_root(&client, &status, observe).await?;
            client.change(v1::AccessEnableRequest { observe, request: None }).await?;

            show::<v1::AccessEnableReply>("access", || {
                if observe {
                    out!(
                        "Nothing is refused yet. Each member counts by user what would be refused:"
                    );
                    out!(
                        "log in (`{} login {ROOT}`), and run `{} access status`.",
                        login_command_prefix(),
                        command_prefix()
                    );
                    out!(
                        "As soon as the counts stop growing, run `{} access enable`.",
                        command_prefix()
                    );
                } else if status.user.is_empty() {
                    out!("Access control is on. Next: `{} login {ROOT}`", login_command_prefix());
                } else {
                    out!("Access control is on. You are `{}`.", status.user);
                }
            })
        }
        AccessCommand::Disable => {
            client.change(v1::AccessDisableRequest { request: None }).await?;
            show::<v1::AccessDisableReply>("access", || {
                out!("Access control is off: anyone who can reach a member may do everything.");
            })
        }
    }
}

/// Refuses to enable access control if no user could change users and roles afterwards.
async fn check_root(
    client: &Client,
    now: &v1::AccessStatusReply,
    observe: bool,
) -> Result<(), Failure> {
    let refuse = |reason: &str, remedy: &str| {
        let reason = format!("{reason}, so no one could change users and roles any more");
        Err(Failure::new(exit::CONFLICT, reason)
            .hint(format!("`{0} {remedy}`, then `{0} access enable` again", command_prefix())))
    };
    let root =
        client.read(v1::UserGetRequest { name: ROOT.to_owned(), ..Default::default() }).await;
    let Some(root) = optional(root)? else {
        return refuse("user `root` does not exist", "user add root");
    };
    let root = root.user.unwrap_or_default();
    if !root.roles.iter().any(|role| role == ROOT) {
        return refuse("user `root` does not have the role `root`", "user grant root root");
    }
    // With `--observe` nothing is refused yet, so root's certificate can still be tested later.
    let is_authenticated_as_root = now.roles.iter().any(|role| role == ROOT);
    if root.no_password && !observe && !is_authenticated_as_root {
        return refuse(
            "user `root` has no password, and you do not use its certificate",
            "user password root",
        );
    }
    Ok(())
}

// ---- Shared by these commands ----

/// Converts a client error. If the user or role was not found, adds a hint on how to list the
/// existing names.
fn with_list_hint(error: Error, kind: &str) -> Failure {
    let is_missing = error.code() == Some(Code::NotFound);
    Failure::from(error).hint_if(
        is_missing.then(|| format!("`{} {kind} list` shows the existing ones", command_prefix())),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permission_is_printed_as_it_was_granted() {
        let permission = |name: &str, prefix: &str| Permission {
            kind: "keys".to_owned(),
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            read: true,
            manage: true,
            ..Default::default()
        };
        assert_eq!(permission_row(&permission("a", "")), ["read,manage", "keys", "a", "default"]);
        assert_eq!(permission_row(&permission("", "a/"))[2], "a/*");
        assert_eq!(permission_row(&permission("", ""))[2], "all");
        let range = Permission {
            key: b"a".as_slice().into(),
            range_end: b"c\xff".as_slice().into(),
            ..permission("", "")
        };
        assert_eq!(permission_row(&range)[2], "from a to before c\\xff");
    }
}
