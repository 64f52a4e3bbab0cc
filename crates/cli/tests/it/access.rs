//! Users, roles, logins and namespaces, as used by a person at a terminal and by a program in a
//! pod.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tenure_client::{Client, ClientOptions, Code};
use tokio::time::timeout;

use crate::common::{
    COMMAND_TIMEOUT, CommandOutput, LIMIT, Server, TENURE, http, isolated, run, wait_for,
};

/// Lowers the bcrypt cost. Passwords are hashed with low priority, which takes long on a busy
/// machine.
const CHEAP_HASHES: &str = "--bcrypt-cost=4";
const HOUR: Duration = Duration::from_secs(3_600);

/// A person who runs `tenure` commands, with their own saved contexts.
struct Person<'a> {
    server: &'a Server,
    home: tempfile::TempDir,
}

impl<'a> Person<'a> {
    fn new(server: &'a Server) -> Self {
        Self { server, home: tempfile::tempdir().unwrap() }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        isolated(&mut command).env_remove("TENURE_CONTEXTS").envs([COMMAND_TIMEOUT]);
        command
            .env("XDG_CONFIG_HOME", self.home.path())
            .env("TENURE_ENDPOINTS", &self.server.address);
        command.current_dir(self.home.path());
        command
    }

    fn run_fed(&self, args: &[&str], input: &str) -> CommandOutput {
        run_command(self.command(TENURE).args(args), input)
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        self.run_fed(args, "")
    }

    #[track_caller]
    fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert_eq!(output.code, 0, "{args:?}: {}{}", output.out, output.err);
        output.out
    }

    #[track_caller]
    fn refused(&self, args: &[&str], code: i32, words: &str) {
        let output = self.run(args);
        assert!(
            output.code == code && output.err.contains(words),
            "{args:?}: {} {}{}",
            output.code,
            output.out,
            output.err
        );
    }

    /// Runs a command at a terminal, where the test can respond to prompts.
    fn at_terminal(&self, args: &str) -> Terminal {
        Terminal::run(self.command("script").args([
            "-qec",
            &format!("{TENURE} {args}"),
            "/dev/null",
        ]))
    }

    fn add_root(&self) {
        let output =
            self.run_fed(&["user", "add", "root", "--password-file", "-"], "very secret\n");
        assert_eq!(output.code, 0, "{}", output.err);
    }

    /// Enables access control, and logs this person in as root.
    fn enable_access_control(&self) {
        self.add_root();
        self.ok(&["access", "enable"]);
        let output = self.run_fed(&["login", "root", "--password-file", "-"], "very secret\n");
        assert_eq!(output.code, 0, "{}", output.err);
    }

    /// A client of the new user `worker`, who may do everything, and the file with its password.
    fn worker(&self) -> (Client, String) {
        let file = self.file("worker", "first");
        self.ok(&["role", "add", "worker"]);
        self.ok(&["role", "grant", "worker", "all", "all"]);
        self.ok(&["user", "add", "worker", "--role", "worker", "--password-file", &file]);
        let options = ClientOptions::default().timeout(LIMIT).user_with_file("worker", &file);
        (Client::with_options([&self.server.address], options).unwrap(), file)
    }

    /// Waits until a new session with this TTL, which is never renewed, has expired.
    fn outlast(&self, ttl: Duration) {
        self.ok(&[
            "call",
            "locks:acquire",
            &json!({ "name": "canary", "ttl_ms": ttl.as_millis() }).to_string(),
        ]);
        self.ok(&["lock", "canary", "--", "true"]);
    }

    /// Writes a password to a file, and returns the path.
    fn file(&self, name: &str, text: &str) -> String {
        let path = self.home.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }
}

fn run_command(command: &mut Command, input: &str) -> CommandOutput {
    let output = run(command, input);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    CommandOutput {
        code: output.status.code().unwrap_or(-1),
        out: text(output.stdout),
        err: text(output.stderr),
    }
}

struct Terminal {
    process: Child,
    output_text: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Terminal {
    fn run(command: &mut Command) -> Self {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("`script` is installed");
        let output_text = Arc::new(Mutex::new(String::new()));
        let (mut out, text) = (process.stdout.take().unwrap(), output_text.clone());
        let reader = std::thread::spawn(move || {
            let mut bytes = [0; 1_024];
            while let Ok(count @ 1..) = out.read(&mut bytes) {
                text.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        });
        Self { process, output_text, reader }
    }

    /// Waits for a prompt, and types a line.
    fn respond(&mut self, question: &str, line: &str) {
        wait_for(question, || self.output_text.lock().unwrap().ends_with(question));
        self.process.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
        let is_read = || !self.output_text.lock().unwrap().ends_with(question);
        wait_for("the response to be read", is_read);
    }

    fn end(mut self) -> (i32, String) {
        wait_for("the end of the output", || self.reader.is_finished());
        let code = self.process.wait().unwrap().code().unwrap_or(-1);
        (code, self.output_text.lock().unwrap().clone())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs script"]
fn enabling_access_control_does_not_lock_the_user_out() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.refused(&["access", "enable"], 10, "hint: `tenure user add root`");

    let mut terminal = admin.at_terminal("user add root");
    terminal.respond("New password for root: ", "very secret\n");
    terminal.respond("Repeat the password: ", "very secrte\n");
    terminal.respond("New password for root: ", "very secret\n");
    terminal.respond("Repeat the password: ", "very secrex\u{7f}t\n");
    let (code, output_text) = terminal.end();
    assert!(
        code == 0
            && output_text.contains("added user `root` with role root")
            && !output_text.contains("secr"),
        "{code} {output_text}"
    );

    admin.ok(&["access", "enable", "--observe"]);
    admin.ok(&["put", "a", "1"]);
    assert!(admin.ok(&["call", "access"]).contains("\"mode\": \"observe\""));
    assert!(admin.ok(&["access", "enable"]).contains("tenure login root"));
    admin.refused(&["put", "a", "2"], 77, "hint: log in with `tenure login");

    // A login must not be written to a file that everyone can read.
    let contexts = admin.home.path().join("tenure/contexts.toml");
    fs::create_dir_all(contexts.parent().unwrap()).unwrap();
    fs::File::options().create(true).append(true).open(&contexts).unwrap();
    fs::set_permissions(&contexts, fs::Permissions::from_mode(0o644)).unwrap();
    let mut terminal = admin.at_terminal("login root");
    terminal.respond("Password for root: ", "very secret\n");
    let (code, output_text) = terminal.end();
    assert!(code == 0 && !output_text.contains("secret"), "{code} {output_text}");
    assert_eq!(fs::metadata(&contexts).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!fs::read_to_string(&contexts).unwrap().contains("secret"));
    admin.ok(&["put", "a", "2"]);
    assert!(admin.ok(&["call", "access"]).contains("\"user\": \"root\""));

    let copy = fs::read_to_string(&contexts).unwrap();
    admin.ok(&["logout"]);
    admin.refused(&["get", "a"], 77, "requires a login");
    fs::write(&contexts, copy).unwrap();
    admin.refused(&["get", "a"], 77, "this token is not valid");
    let wrong = admin.run_fed(&["login", "root", "--password-file", "-"], "wrong");
    assert!(wrong.code == 77 && !wrong.err.contains("hint"), "{}", wrong.err);
}

#[test]
fn a_refusal_names_the_missing_permission() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    admin.ok(&["role", "add", "app"]);
    admin.ok(&["role", "grant", "app", "read", "keys", "--prefix", "config/"]);
    // A grant adds to the existing permissions.
    let table = admin.ok(&["role", "grant", "app", "write", "keys", "--prefix", "config/"]);
    assert!(table.contains("read,write  keys  config/*  default"), "{table}");
    admin.ok(&["role", "grant", "app", "read,write", "locks", "--name", "nightly"]);
    let file = admin.file("app.password", "app's own\n");
    admin.ok(&["user", "add", "app", "--role", "app", "--password-file", &file]);
    let output_text = admin.ok(&["user", "list", "app"]);
    assert!(output_text.contains("app   app    password"), "{output_text}");

    let app = Person::new(&server);
    let as_app =
        |args: &[&str]| app.run(&[&["--user", "app", "--password-file", &file], args].concat());
    assert_eq!(as_app(&["put", "config/a", "1"]).code, 0);
    let denied = as_app(&["put", "other", "1"]);
    assert!(
        denied.code == 77 && denied.err.contains("tenure role grant ROLE write keys"),
        "{}",
        denied.err
    );
    let denied = as_app(&["get", "other"]);
    assert!(denied.err.contains("tenure role grant ROLE read keys --name other"), "{}", denied.err);
    // Child processes run as the same user, even if the password came from a pipe.
    let inner = format!("{TENURE} put config/b 2 && {TENURE} call access");
    let args = ["--user", "app", "--password-file", "-", "lock", "nightly", "sh", "-c", &inner];
    let below = app.run_fed(&args, "app's own");
    assert!(
        below.code == 0 && below.out.contains("\"user\": \"app\""),
        "{}{}",
        below.out,
        below.err
    );

    let revoke = |prefix: &str| {
        let permission = json!({ "kind": "keys", "prefix": prefix, "write": true });
        admin
            .run(&[
                "call",
                "roles:revoke",
                &json!({ "name": "app", "permission": permission }).to_string(),
            ])
            .code
    };
    assert_eq!(revoke("config/"), 0);
    assert_eq!(as_app(&["put", "config/a", "2"]).code, 77);
    assert_eq!(as_app(&["get", "config/a"]).out.trim(), "1");
    assert_eq!(revoke("else/"), 10, "the role has no such permission");
}

#[test]
fn each_call_of_a_batch_needs_its_permission() {
    let server = Server::start(&[CHEAP_HASHES]);
    let root = Person::new(&server);
    root.enable_access_control();
    root.ok(&["role", "add", "reader"]);
    root.ok(&["role", "grant", "reader", "read", "all"]);
    root.ok(&[
        "user",
        "add",
        "ann",
        "--role",
        "reader",
        "--password-file",
        &root.file("ann", "first"),
    ]);
    let login =
        server.post("/v1/access:login", json!({ "user": "ann", "password": "first" }).to_string());
    let login: Value = serde_json::from_str(&login.body).unwrap();
    let put = json!({ "path": "/v1/kv:put", "body": { "key": "k" } });
    let batch = json!({ "calls": [{ "method": "GET", "path": "/v1/kv/k" }, put] }).to_string();
    let statuses = |headers: &str| {
        let response =
            http(&server.address, "POST", "/v1/batch", headers, batch.as_bytes()).unwrap();
        let response: Value = serde_json::from_str(&response.body).unwrap();
        [0, 1].map(|call| response["replies"][call]["status"].as_u64().unwrap())
    };
    assert_eq!(statuses(""), [401, 401]);
    assert_eq!(
        statuses(&format!("authorization: Bearer {}\r\n", login["token"].as_str().unwrap())),
        [404, 403]
    );
}

#[test]
fn secrets_on_the_command_line_are_refused() {
    let server = Server::start(&[CHEAP_HASHES]);
    let person = Person::new(&server);
    for args in [
        &["--user", "root:hunter2", "get", "a"][..],
        &["--user", "root", "--password", "hunter2", "get", "a"],
        &["user", "add", "alice", "hunter2"],
        &["user", "add", "alice:hunter2"],
        &["login", "alice:hunter2"],
    ] {
        let output = person.run(args);
        assert!(
            output.code == 64 && output.err.contains("--password-file FILE"),
            "{args:?}: {}",
            output.err
        );
        assert!(!output.err.contains("hunter2"), "{args:?}: {}", output.err);
    }
}

/// `setsid` comes with `script` in util-linux.
#[test]
#[ignore = "needs script"]
fn a_password_needs_a_terminal_or_a_file() {
    let server = Server::start(&[]);
    let person = Person::new(&server);
    let output =
        run_command(person.command("setsid").args(["-w", TENURE, "user", "add", "alice"]), "");
    assert!(output.code == 64 && output.err.contains("without a terminal"), "{}", output.err);
}

#[test]
fn a_lost_root_password_is_set_anew_on_the_machine_of_a_member() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    let other = Person::new(&server);
    let data = server.data.display().to_string();
    let output = other.run_fed(
        &["user", "password", "root", "--data-dir", &data, "--password-file", "-"],
        "new one",
    );
    assert_eq!(output.code, 0, "{}", output.err);
    admin.refused(&["put", "a", "1"], 77, "hint: log in with `tenure login");
    assert_eq!(other.run_fed(&["login", "root", "--password-file", "-"], "new one").code, 0);
    other.ok(&["put", "a", "1"]);
    // The secret in the member's data directory is not sent to a server that an environment
    // variable names.
    let listed = other
        .command(TENURE)
        .args(["user", "list", "--data-dir", &data])
        .env("TENURE_ENDPOINTS", "127.0.0.1:1")
        .output();
    assert!(listed.unwrap().status.success());
    other.refused(
        &["user", "list", "--data-dir", "nowhere"],
        64,
        "the directory of a member that runs on this machine",
    );
}

#[test]
fn a_context_that_cannot_be_stored_is_not_reported_as_stored() {
    let mut command = std::process::Command::new(TENURE);
    crate::common::isolated(&mut command);
    command.env("TENURE_CONTEXTS", "/dev/null").args(["context", "put", "here"]);
    let output = run_command(&mut command, "");
    assert!(output.err.contains("cannot be stored"), "{output:?}");
    assert_eq!(output.out, "");
}

#[test]
fn contexts_supply_defaults_for_flags() {
    let server = Server::start(&[CHEAP_HASHES]);
    let person = Person::new(&server);
    let run = |args: &[&str]| {
        run_command(person.command(TENURE).env_remove("TENURE_ENDPOINTS").args(args), "")
    };
    assert_eq!(run(&["context", "put", "here", "--endpoints", &server.address]).code, 0);
    assert_eq!(run(&["put", "a", "1"]).code, 0);
    assert_eq!(
        run(&["context", "set", "nowhere", "--endpoints", "127.0.0.1:9", "--namespace", "x"]).code,
        0
    );
    assert_eq!(run(&["--context", "nowhere", "get", "a"]).code, 69);
    // An environment variable may be meant for another cluster, for example if `tenure lock` set it
    // for its child process.
    person.refused(&["--context", "nowhere", "get", "a"], 69, "127.0.0.1:9");
    assert_eq!(person.ok(&["get", "a"]).trim(), "1");
    // A flag overrides the environment and the context, and an empty value restores the default.
    let output = run(&[
        "--context",
        "nowhere",
        "get",
        "a",
        "--endpoints",
        &server.address,
        "--namespace",
        "",
    ]);
    assert_eq!((output.code, output.out.trim()), (0, "1"), "{}", output.err);
    assert_eq!(run(&["context", "use", "nowhere"]).code, 0);
    assert_eq!(run(&["get", "a"]).code, 69);
    let output_text: Value =
        serde_json::from_str(&run(&["context", "list", "-o", "json"]).out).unwrap();
    let current =
        output_text.as_array().unwrap().iter().find(|context| context["current"] == true).unwrap();
    assert_eq!(
        (&current["name"], &current["endpoints"]),
        (&"nowhere".into(), &"127.0.0.1:9".into())
    );
    for format in ["table", "json", "yaml", "jsonl", "name"] {
        assert_eq!(run(&["context", "list", "-o", format]).code, 0, "{format}");
    }
    assert_eq!(run(&["context", "use", "missing"]).code, 19);
    assert_eq!(run(&["context", "delete", "nowhere"]).code, 0);
    let path = person.home.path().join("tenure/contexts.toml");
    fs::write(&path, "[contexts.a]\ncolour = \"green\"\n").unwrap();
    let wrong = run(&["--context", "a", "get", "a"]);
    assert!(
        wrong.code == 64 && wrong.err.contains("`colour` is not a connection flag"),
        "{}",
        wrong.err
    );
    fs::write(&path, "damaged").unwrap();
    assert_eq!((run(&["get", "a"]).code, run(&["options"]).code), (64, 0), "help needs no context");
}

/// A server that received the login token of another cluster could use it to impersonate the user.
#[test]
fn a_login_is_sent_only_to_the_endpoints_of_its_context() {
    let (server, other) = (Server::start(&[CHEAP_HASHES]), Server::start(&[CHEAP_HASHES]));
    let (admin, stranger) = (Person::new(&server), Person::new(&other));
    admin.enable_access_control();
    stranger.enable_access_control();
    // A saved login must only go to its own server. Another one would report it as invalid.
    let is_withheld = |output: &CommandOutput| {
        let hint =
            format!("hint: the login of context `default` is sent only to {}.", server.address);
        assert!(output.code == 77 && output.err.contains("requires a login"), "{}", output.err);
        assert!(
            output.err.contains(&hint) && output.err.contains("--context NAME login root"),
            "{}",
            output.err
        );
    };
    let elsewhere = || {
        let mut command = admin.command(TENURE);
        command.env("TENURE_ENDPOINTS", &other.address);
        command
    };
    is_withheld(&admin.run(&["put", "a", "1", "--endpoints", &other.address]));
    is_withheld(&run_command(elsewhere().args(["put", "a", "1"]), ""));
    admin.ok(&["put", "a", "1", "--endpoints", &format!("http://{}", server.address)]);
    assert_eq!(
        run_command(elsewhere().args(["--context", "default", "put", "a", "1"]), "").code,
        0
    );

    // A logout ends the login at its own cluster.
    let contexts = admin.home.path().join("tenure/contexts.toml");
    let copy = fs::read_to_string(&contexts).unwrap();
    assert_eq!(run_command(elsewhere().arg("logout"), "").code, 0);
    fs::write(&contexts, copy).unwrap();
    admin.refused(&["put", "a", "1"], 77, "this token is not valid");

    // The root user of the other cluster has the same password.
    let file = admin.file("password", "very secret");
    admin.ok(&["context", "put", "default", "--user", "root", "--password-file", &file]);
    admin.ok(&["put", "a", "1"]);
    is_withheld(&run_command(elsewhere().args(["put", "a", "1"]), ""));
}

/// A suggested `login` must name the same cluster, or the password would be sent to another one.
#[test]
fn a_proposed_login_is_at_the_same_cluster() {
    let server = Server::start(&[CHEAP_HASHES]);
    let (person, at) = (Person::new(&server), server.address.as_str());
    person.add_root();
    let proposes = |args: &[&str], code: i32, login: &str| {
        let output =
            run_command(person.command(TENURE).env_remove("TENURE_ENDPOINTS").args(args), "");
        let text = format!("{}{}", output.out, output.err);
        assert!(output.code == code && text.contains(login), "{args:?}: {} {text}", output.code);
    };
    let login = format!("`tenure --endpoints={at} login ");
    proposes(&["--endpoints", at, "access", "enable"], 0, &login);
    // The namespace is left out, because the login would store it in the context.
    proposes(&["--endpoints", at, "-n", "team", "get", "a"], 77, &login);
    person.ok(&["context", "put", "here", "--endpoints", "127.0.0.1:9"]);
    person.ok(&["context", "put", "there", "--endpoints", at]);
    proposes(&["--context", "there", "get", "a"], 77, "`tenure --context=there login ");
}

/// `tenure lock` passes its login to its child process in environment variables.
#[test]
fn a_password_file_is_for_its_user_and_its_cluster() {
    let (server, other) = (Server::start(&[CHEAP_HASHES]), Server::start(&[CHEAP_HASHES]));
    let (admin, stranger) = (Person::new(&server), Person::new(&other));
    admin.enable_access_control();
    stranger.enable_access_control();
    // Both clusters have a root with this password, so the login would succeed if it were sent.
    let root = admin.file("root", "very secret");
    admin.ok(&["context", "put", "other", "--endpoints", &other.address, "--user", "root"]);
    admin.ok(&["context", "put", "bare", "--endpoints", &other.address]);
    admin.ok(&["logout"]);
    let login = ["--user", "root", "--password-file", &root];
    for context in ["other", "bare"] {
        let line =
            [&login[..], &["lock", "a", "--", TENURE, "--context", context, "put", "a", "1"]]
                .concat();
        admin.refused(&line, 77, "requires a login");
    }
    admin.ok(&[&login[..], &["lock", "a", "--", TENURE, "put", "a", "1"]].concat());
}

#[test]
#[ignore = "needs script"]
fn the_password_file_of_a_context_is_not_used_for_another_user() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    let ann = admin.file("ann", "quite secret");
    admin.ok(&["user", "add", "ann", "--password-file", &ann]);
    admin.ok(&["logout"]);
    admin.ok(&["context", "put", "default", "--user", "ann", "--password-file", &ann]);
    admin.ok(&["call", "access"]);
    for line in ["--user root put a 2", "login root"] {
        let mut terminal = admin.at_terminal(line);
        terminal.respond("Password for root: ", "very secret\n");
        let (code, output_text) = terminal.end();
        assert_eq!(code, 0, "{line}: {output_text}");
    }
}

/// The login of the current context is not sent to the source etcd.
#[test]
fn a_copy_from_an_etcd_with_users_needs_a_user_of_the_etcd() {
    let (server, etcd) = (Server::start(&[CHEAP_HASHES]), Server::start(&[CHEAP_HASHES]));
    let (admin, stranger) = (Person::new(&server), Person::new(&etcd));
    admin.enable_access_control();
    stranger.enable_access_control();
    let copy = ["migrate", "from-etcd", &etcd.address, "--data-dir", "copy", "--name", "m"];
    admin.refused(&copy, 77, "requires a login");
    admin.refused(&copy, 77, "--user root");
    let file = admin.file("password", "very secret");
    admin.ok(&[&["--user", "root", "--password-file", &file][..], &copy].concat());
}

#[test]
fn teams_share_a_cluster() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    let limits = ["--max-memory", "1GiB", "--max-requests", "500", "--max-jobs", "9"];
    admin.ok(&[&["namespace", "create", "team-a"], &limits[..]].concat());
    let output_text = admin.ok(&["namespace", "list", "team-a"]);
    assert!(
        output_text.contains("of 1.0 GiB")
            && output_text.contains("0 of 9")
            && output_text.contains("at most 500"),
        "{output_text}"
    );
    admin.ok(&["role", "add", "team-a"]);
    admin.ok(&["role", "grant", "team-a", "all", "all", "-n", "team-a"]);
    let file = admin.file("ann", "pass word");
    admin.ok(&["user", "add", "ann", "--role", "team-a", "--password-file", &file]);

    let ann = Person::new(&server);
    let login = ann.run_fed(&["-n", "team-a", "login", "ann", "--password-file", "-"], "pass word");
    assert_eq!(login.code, 0, "{}", login.err);
    ann.ok(&["put", "a", "hers"]);
    ann.refused(&["put", "a", "1", "-n", ""], 77, "needs the permission `write keys`");
    let delete = ["call", "namespaces:delete", r#"{"name":"team-a"}"#];
    admin.refused(&delete, 10, "not empty");
    admin.ok(&["del", "a", "-n", "team-a"]);
    admin.ok(&delete);
}

/// The complete metrics page would reveal the activity of other teams.
#[test]
fn a_team_sees_only_the_metrics_of_its_namespaces() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    let file = admin.file("password", "very secret");
    for team in ["team-a", "team-b"] {
        admin.ok(&["namespace", "create", team]);
        admin.ok(&["role", "add", team]);
        admin.ok(&["role", "grant", team, "all", "all", "-n", team]);
        admin.ok(&["user", "add", team, "--role", team, "--password-file", &file]);
        admin.ok(&["-n", team, "queue", "put", "mails", "b"]);
    }
    admin.ok(&["role", "add", "watcher"]);
    admin.ok(&["role", "grant", "watcher", "read", "members"]);
    admin.ok(&["user", "add", "prometheus", "--role", "watcher", "--password-file", &file]);
    admin.ok(&["user", "add", "eve", "--password-file", &file]);
    let page = |user: &str| {
        let login = BASE64_STANDARD.encode(format!("{user}:very secret"));
        http(&server.address, "GET", "/metrics", &format!("authorization: Basic {login}\r\n"), b"")
            .unwrap()
    };
    // Metrics are up to a second old.
    wait_for("the metrics of team-b", || {
        page("prometheus").body.contains(r#""team-b",queue="mails""#)
    });
    let (own, all) = (page("team-b").body, page("prometheus").body);
    assert!(
        own.contains("tenure_namespace_memory_bytes{namespace=\"team-b\"}")
            && !own.contains("team-a"),
        "{own}"
    );
    assert!(
        own.lines()
            .all(|line| line.contains("tenure_namespace_") || line.contains("tenure_queue_")),
        "{own}"
    );
    assert!(
        own.contains(r#"tenure_queue_jobs{namespace="team-b",queue="mails",state="ready"} 1"#),
        "{own}"
    );
    assert!(all.contains("team-a") && all.contains("etcd_server_has_leader"), "{all}");
    assert_eq!(page("eve").status, 403);
    assert_eq!(http(&server.address, "GET", "/metrics", "", b"").unwrap().status, 401);
}

#[test]
fn the_public_metrics_name_no_queue_once_access_control_is_on() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.ok(&["queue", "put", "layoffs", "b"]);
    let page = || http(&server.address, "GET", "/metrics", "", b"").unwrap().body;
    wait_for("the metrics of the queue", || page().contains("layoffs"));
    admin.enable_access_control();
    assert!(page().contains("tenure_jobs{state=\"ready\"} 1") && !page().contains("layoffs"));
}

/// The password changes while the lock is held, which ends the login.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_catches_up_when_its_password_file_does() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    let (client, file) = admin.worker();
    let settings = client.settings("limit").default("none");
    let mut limit = settings.open(|content| Ok(content.to_vec())).await.unwrap();

    let new_file = admin.file("new", "second");
    admin.ok(&["user", "password", "worker", "--password-file", &new_file]);
    crate::rust_client::until("it is stale", async || limit.is_stale()).await;
    admin.ok(&["config", "put", "limit", "10"]);
    fs::write(&file, "second").unwrap();

    assert_eq!(*timeout(LIMIT, limit.changed()).await.unwrap(), b"10");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_kept_over_a_new_login() {
    let server = Server::start(&[CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    let (client, file) = admin.worker();
    let ttl = Duration::from_secs(9);
    let session = client.session().ttl(ttl).await.unwrap();
    let guard = session.lock("l").await.unwrap();
    let mut watch = client.watch("k").await.unwrap();

    // The client rereads the password file only after its login has become invalid.
    fs::write(&file, "second").unwrap();
    admin.ok(&["user", "password", "worker", "--password-file", &file]);
    admin.outlast(ttl);
    guard.check().unwrap();
    client.put("k", "v").require_lock(&guard).await.unwrap();
    assert_eq!(
        timeout(LIMIT, watch.next()).await.unwrap().unwrap().unwrap().record.key_str(),
        Some("k")
    );

    let options = ClientOptions::default().timeout(LIMIT).user("worker", "first");
    let late = Client::with_options([&server.address], options).unwrap();
    assert_eq!(late.get("k").await.unwrap_err().code(), Some(Code::Unauthenticated));
}

/// The login token is refreshed while a call waits, and then a password change invalidates both the
/// old and the new token.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn a_new_password_does_not_end_a_long_wait() {
    let server = Server::start(&["--auth-token-ttl", "8s", CHEAP_HASHES]);
    let admin = Person::new(&server);
    admin.enable_access_control();
    let (client, file) = admin.worker();
    let [holder, waiter] =
        [client.session().ttl(HOUR).await.unwrap(), client.session().ttl(HOUR).await.unwrap()];
    let guard = holder.lock("l").await.unwrap();
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(LIMIT).await.map(drop) });
    let mut watch = client.watch("watched").await.unwrap();
    wait_for("the waiter", || admin.ok(&["call", "locks"]).contains(r#""waiter_count": "1""#));

    // Any call replaces a login that is past half of its lifetime. The first login expires.
    for _ in 0..2 {
        admin.outlast(Duration::from_secs(4));
        client.put("k", "v").await.unwrap();
    }
    fs::write(&file, "second").unwrap();
    admin.ok(&["user", "password", "worker", "--password-file", &file]);
    // The watch event proves that the client has noticed that its login is invalid.
    client.put("watched", "v").await.unwrap();
    assert_eq!(
        timeout(LIMIT, watch.next()).await.unwrap().unwrap().unwrap().record.key_str(),
        Some("watched")
    );
    guard.release().await.unwrap();
    waiting.await.unwrap().unwrap();
}

#[test]
fn kubernetes_service_variables_are_ignored() {
    let server = Server::start(&[CHEAP_HASHES]);
    let person = Person::new(&server);
    let links = [
        ("TENURE_PORT", "tcp://10.9.8.7:2379"),
        ("TENURE_SERVICE_HOST", "10.9.8.7"),
        ("TENURE_PORT_2379_TCP_ADDR", "10.9.8.7"),
        ("TENURE_COMMAND_TIMEOUT", "tcp://10.9.8.7:2379"),
    ];
    let output = run_command(person.command(TENURE).envs(links).args(["put", "a", "1"]), "");
    let names = "TENURE_PORT, TENURE_PORT_2379_TCP_ADDR, TENURE_SERVICE_HOST";
    assert!(
        output.code == 0 && output.err.contains(names) && !output.err.contains("10.9"),
        "{}",
        output.err
    );
    assert_eq!(output.err.matches("TENURE_SERVICE_HOST").count(), 1, "{}", output.err);
    assert!(output.err.contains("ignored TENURE_COMMAND_TIMEOUT"), "{}", output.err);

    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let log = Server::start_through(person.command(TENURE).envs(links), directory, data, &[]).log();
    assert!(log.contains(names) && !log.contains("10.9"), "{log}");
}

#[test]
fn an_empty_variable_counts_as_not_set() {
    let server = Server::start(&[CHEAP_HASHES]);
    let person = Person::new(&server);
    let names = [
        "COMMAND_TIMEOUT",
        "CACERT",
        "CERT",
        "CERT_KEY",
        "INSECURE_TRANSPORT",
        "NAMESPACE",
        "USER",
        "GROUP",
    ];
    let empty = names.map(|name| (format!("TENURE_{name}"), ""));
    let output = run_command(person.command(TENURE).envs(empty).args(["put", "a", "1"]), "");
    assert_eq!((output.code, output.err.as_str()), (0, ""));
}

#[test]
fn losing_a_permission_names_the_queues_whose_cleanups_still_lead_there() {
    let server = Server::start(&[]);
    let admin = Person::new(&server);
    admin.ok(&["namespace", "add", "shop"]);
    admin.ok(&["user", "add", "ann", "--no-password"]);
    admin.ok(&["queue", "configure", "other", "--cleanup", "refunds", "-n", "shop"]);

    admin.ok(&["user", "grant", "ann", "root"]);
    admin.ok(&["queue", "configure", "team/jobs", "--cleanup", "mails", "-n", "shop"]);
    assert!(admin.run(&["user", "revoke", "ann", "root"]).err.contains("`team/jobs`"));

    let losses: [&[&str]; 3] = [
        &["role", "revoke", "team", "write", "queues", "--prefix", "mail", "-n", "shop"],
        &["user", "revoke", "ann", "team"],
        &["role", "delete", "team"],
    ];
    for loss in losses {
        admin.ok(&["role", "delete", "team"]);
        admin.ok(&["role", "add", "team"]);
        admin.ok(&["role", "grant", "team", "write", "queues", "--prefix", "mail", "-n", "shop"]);
        admin.ok(&["user", "grant", "ann", "team"]);
        admin.ok(&["queue", "configure", "team/jobs", "--cleanup", "mails", "-n", "shop"]);

        let warning = admin.run(loss).err;
        assert!(warning.contains("`team/jobs`") && !warning.contains("other"), "{warning}");

        let hint = warning.split_once("run `tenure ").unwrap().1.split_once('`').unwrap().0;
        admin.ok(&hint.split(' ').collect::<Vec<_>>());
        let queue = admin.ok(&["queue", "get", "team/jobs", "-n", "shop", "-o", "json"]);
        assert!(!queue.contains("mails"), "{queue}");
    }
}

#[test]
fn etcd_clients_learn_whether_the_user_or_the_role_is_missing() {
    let server = Server::start(&[]);
    Person::new(&server).ok(&["user", "add", "ann", "--no-password"]);

    let missing_user = server.post("/v3/auth/user/delete", r#"{"name": "ci-role"}"#);
    let missing_role = server.post("/v3/auth/user/grant", r#"{"user": "ann", "role": "user"}"#);

    assert!(missing_user.body.contains("user name not found"), "{}", missing_user.body);
    assert!(missing_role.body.contains("role name not found"), "{}", missing_role.body);
}

#[test]
fn a_member_on_loopback_refuses_names_of_the_local_network_until_they_are_allowed() {
    let get = |server: &Server| {
        let mut stream = std::net::TcpStream::connect(&server.address).unwrap();
        let request = "GET /v1/status HTTP/1.1\r\nhost: wpad.local\r\nconnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        std::io::read_to_string(stream).unwrap()
    };

    let refusal = get(&Server::start(&[]));
    assert!(
        refusal.contains(" 403 ") && refusal.contains("--allowed-hosts wpad.local"),
        "{refusal}"
    );

    let response = get(&Server::start(&["--allowed-hosts", "wpad.local"]));
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn a_relay_with_a_wrong_password_exits_although_no_row_is_due() {
    let server = Server::start(&[CHEAP_HASHES]);
    Person::new(&server).enable_access_control();
    let operator = Person::new(&server);
    let url = crate::relay::create_outbox(operator.home.path(), "");
    let password = operator.file("password", "last month's");

    let login = ["--user", "root", "--password-file", &password];
    let output = operator.run(&[&["relay", "--database", &url], &login[..]].concat());

    assert!(output.code != 0 && output.err.contains("password"), "{output:?}");
    assert!(!output.err.contains("relaying"), "{output:?}");
}
