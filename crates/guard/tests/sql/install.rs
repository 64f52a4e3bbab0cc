//! Tests installing the packs (the guards' SQL scripts), including while programs are running.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use tenure_guard::{Error, Pack, Token, Tx, install};

use crate::servers::{TestDatabase, TestDialect, home, pool, statement};
use crate::{LIMIT, tests};

tests! {
    eight_processes_install_at_once: postgres mysql sqlite3;
    programs_keep_running_while_the_pack_is_upgraded: postgres mysql sqlite;
    an_upgrade_waits_for_no_transaction: postgres mysql;
    a_dump_of_data_is_loaded_beside_the_guards: postgres mysql sqlite3;
    a_role_without_functions_has_the_tables: postgres mysql;
    each_schema_has_its_own_guards: postgres;
    installing_again_repairs_the_functions: postgres;
    a_role_that_may_create_nothing_installs_again: postgres;
    a_role_with_a_schema_of_its_own_installs_no_second_pack: postgres;
    a_schema_that_does_not_exist_is_named_as_the_fault: postgres;
    the_installing_user_can_be_dropped: mysql;
    an_upgrade_replaces_functions_and_keeps_what_is_stored: postgres;
    a_role_that_does_not_own_older_guards_is_only_warned: postgres;
    newer_functions_are_left_alone: postgres;
    an_upgrade_adds_a_missing_index: postgres sqlite3;
    only_the_explicit_script_replaces_procedures: mysql;
    newer_procedures_are_not_replaced: mysql;
    a_user_who_cannot_replace_procedures_drops_none: mysql;
    a_session_that_only_reads_is_warned_of_older_guards: postgres;
}

/// Builds a command that runs `program` against the database at `url`.
fn on_database<DB: TestDialect>(program: &str, arguments: &[&str], url: &str) -> Command {
    let mut command = Command::new(match program {
        "mariadb" if crate::servers::is_real_mysql() => "mysql",
        "mariadb-dump" if crate::servers::is_real_mysql() => "mysqldump",
        _ => program,
    });
    command.args(arguments);
    match DB::KIND {
        "postgres" => command.arg(url),
        "mysql" => {
            // mysql://user@host:port/database
            let parts: Vec<&str> =
                url.split(['/', '@', ':']).filter(|part| !part.is_empty()).collect();
            command.args(["-u", parts[1], "-h", parts[2], "-P", parts[3], parts[4]])
        }
        _ => command.arg(url.trim_start_matches("sqlite:").trim_end_matches("?mode=rwc")),
    };
    command
}

/// Starts the database's command-line client, which reads the SQL to install from stdin.
fn client<DB: TestDialect>(url: &str) -> Child {
    let mut client = match DB::KIND {
        "postgres" => on_database::<DB>("psql", &["-X", "-v", "ON_ERROR_STOP=1"], url),
        "mysql" => on_database::<DB>("mariadb", &[], url),
        _ => on_database::<DB>("sqlite3", &["-bail"], url),
    };
    client.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    client.spawn().unwrap_or_else(|error| panic!("{client:?}: {error}"))
}

/// Runs a script in the database's own client. Returns whether it has passed, and its messages.
fn run_script<DB: TestDialect>(url: &str, script: &str) -> (bool, String) {
    let mut client = client::<DB>(url);
    // A client that meets an error stops reading.
    let _ = client.stdin.take().unwrap().write_all(script.as_bytes());
    let done = client.wait_with_output().unwrap();
    (done.status.success(), String::from_utf8_lossy(&done.stderr).into_owned())
}

/// Turns PostgreSQL's guards into those of version 1, with a bug: `tenure_changed` never fails.
const OLDER_FUNCTIONS: &str = "comment on function tenure_fence is null;
    create or replace function tenure_changed(changed bigint) returns bigint language sql as 'select 0'";

async fn eight_processes_install_at_once<DB: TestDialect>() {
    let url = DB::address().await;
    let mut clients: Vec<Child> = (0..8).map(|_| client::<DB>(&url)).collect();
    for client in &mut clients {
        client.stdin.take().unwrap().write_all(DB::PACK.sql().as_bytes()).unwrap();
    }
    for client in clients {
        let done = client.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success() && said.is_empty(), "{said}");
    }
    let pool = pool::<DB>(&url).await;
    let (a, b, c, d) = tokio::join!(install(&pool), install(&pool), install(&pool), install(&pool));
    [a, b, c, d].into_iter().for_each(Result::unwrap);
    let tx = Tx::begin(&pool).await.unwrap().fence("r", Token::new(1)).await.unwrap();
    tx.commit().await.unwrap();
}

async fn programs_keep_running_while_the_pack_is_upgraded<DB: TestDialect>() {
    let home = home::<DB>().await;
    let is_over = AtomicBool::new(false);
    let program = async |name: &str| {
        let mut rounds = 0_u64;
        while !is_over.load(Ordering::Relaxed) || rounds < 10 {
            let mut tx = Tx::begin(&home.pool).await?.fence(name, Token::new(1)).await?;
            assert!(tx.once(&format!("{name}/{rounds}")).await?);
            tx.add_to_outbox("mail", "to=ada").await?;
            tx.commit().await?;
            rounds += 1;
        }
        Ok::<_, Error>(())
    };
    // A later version may add tables and columns.
    let upgrade = async {
        let mut line = home.connect().await;
        for table in ["tenure_fence", "tenure_once", "tenure_outbox"] {
            line.run(&format!("alter table {table} add column later int")).await;
        }
        // Simulate an older program, which installs its own version of the guard SQL at startup.
        install(&home.pool).await.unwrap();
        is_over.store(true, Ordering::Relaxed);
    };
    let (one, two, ()) = tokio::join!(program("one"), program("two"), upgrade);
    one.unwrap();
    two.unwrap();
    // If a future version of the guard SQL removes a table, older programs fail with a helpful
    // error.
    home.connect().await.run("alter table tenure_once rename to tenure_done").await;
    let error = Tx::begin(&home.pool).await.unwrap().once("job").await.unwrap_err();
    assert!(
        matches!(error, Error::Pack(..)) && error.to_string().contains("tenure guard sql"),
        "{error}"
    );
}

/// If a table lock waits for a frozen worker, it blocks all later transactions.
async fn an_upgrade_waits_for_no_transaction<DB: TestDialect>() {
    let home = home::<DB>().await;
    if DB::KIND == "postgres" {
        home.connect().await.run(OLDER_FUNCTIONS).await;
    }
    let mut frozen = Tx::begin(&home.pool).await.unwrap().fence("r", Token::new(1)).await.unwrap();
    frozen.add_to_outbox("mail", "to=ada").await.unwrap();
    let done = tokio::time::timeout(LIMIT, install(&home.pool)).await;
    assert!(matches!(done, Ok(Ok(()))), "{done:?}");
    frozen.commit().await.unwrap();
}

async fn a_dump_of_data_is_loaded_beside_the_guards<DB: TestDialect>() {
    let (old, new) = (home::<DB>().await, home::<DB>().await);
    let mut tx = Tx::begin(&old.pool).await.unwrap().fence("r", Token::new(34)).await.unwrap();
    assert!(tx.once("job").await.unwrap());
    tx.add_to_outbox("mail", "to=ada").await.unwrap();
    tx.commit().await.unwrap();
    // Insert the row in which a relay records the issuer of its service.
    old.connect().await.run("insert into tenure_relay (id, destination) values (1, 'a')").await;
    let mut dump = match DB::KIND {
        "postgres" => on_database::<DB>("pg_dump", &["--data-only"], &old.url),
        "mysql" => on_database::<DB>("mariadb-dump", &["--no-create-info"], &old.url),
        _ => on_database::<DB>("sqlite3", &[], &old.url),
    };
    if DB::KIND == "sqlite" {
        dump.arg(".dump --data-only");
    } else if crate::servers::is_real_mysql() {
        // Both databases are on one server, which has the dump's transactions already.
        dump.arg("--set-gtid-purged=off");
    }
    let dump = dump.output().unwrap_or_else(|error| panic!("{dump:?}: {error}"));
    assert!(dump.status.success(), "{dump:?}");
    let mut client = client::<DB>(&new.url);
    client.stdin.take().unwrap().write_all(&dump.stdout).unwrap();
    let loaded = client.wait_with_output().unwrap();
    assert!(loaded.status.success(), "{}", String::from_utf8_lossy(&loaded.stderr));
    let fence = Tx::begin(&new.pool).await.unwrap().fence("r", Token::new(33)).await;
    assert!(matches!(fence, Err(Error::Fenced(_))), "{fence:?}");
    assert!(!Tx::begin(&new.pool).await.unwrap().once("job").await.unwrap());
    assert_eq!(
        new.connect().await.query_column("select payload from tenure_outbox").await,
        ["to=ada"]
    );
}

async fn a_role_without_functions_has_the_tables<DB: TestDialect>() {
    let url = DB::address().await;
    let mut admin = pool::<DB>(&url).await.acquire().await.unwrap().detach();
    let name = url.rsplit_once('/').unwrap().1;
    let (roles, function): (&[&str], _) = if DB::KIND == "postgres" {
        let roles = &[
            "revoke usage on language plpgsql, sql from public",
            "create role plain_NAME login",
            "grant create on schema public to plain_NAME",
        ];
        (roles, "create function f() returns int language sql as 'select 1'")
    } else {
        let roles = &[
            "create user plain_NAME",
            "grant select, insert, update, delete, create on NAME.* to plain_NAME",
        ];
        (roles, "create function f() returns int return 1")
    };
    for sql in roles {
        DB::execute(&mut admin, sql.replace("NAME", name).leak(), &[]).await.unwrap();
    }
    let url = url
        .replace("postgres@", &format!("plain_{name}@"))
        .replace("root@", &format!("plain_{name}@"));
    let mut client = client::<DB>(&url);
    client.stdin.take().unwrap().write_all(DB::PACK.plain().as_bytes()).unwrap();
    let done = client.wait_with_output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let mut role = TestDatabase { pool: pool::<DB>(&url).await, url }.connect().await;
    let fence = statement(DB::PACK, "fence");
    role.run(&fence).await;
    assert!(role.try_run(&fence.replace("34", "33")).await.is_err());
    assert!(role.try_run(function).await.is_err(), "it may create functions");
}

/// With a schema for each customer, all of them may have a resource with the same name.
async fn each_schema_has_its_own_guards<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    for schema in ["one", "two"] {
        line.run(&format!("create schema {schema}; set search_path = {schema}")).await;
        line.run(DB::PACK.sql()).await;
    }
    line.run("select one.tenure_fence('r', 34)").await;
    // The search path now names schema `two`, but the function of `one` must use its own table.
    let stale = line.try_run("select one.tenure_fence('r', 33)").await;
    assert!(stale.is_err(), "a stale token passed by the table of another schema");
    line.run("select two.tenure_fence('r', 33)").await;
    let first = "select cast(one.tenure_once('m') as text) union all select \
        cast(two.tenure_once('m') as text)";
    assert_eq!(line.query_column(first).await, ["true", "true"]);
}

/// A dump of the tables has no functions. The functions of a renamed schema use the old name.
async fn installing_again_repairs_the_functions<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    let fence = "select tenure_fence('r', 34)";
    line.run(fence).await;
    let renamed = "alter schema public rename to \"New shop\"; set search_path = \"New shop\"";
    for damage in ["drop function tenure_fence", renamed] {
        line.run(damage).await;
        line.try_run(fence).await.unwrap_err();
        line.run(DB::PACK.sql()).await;
        line.run(fence).await;
        assert!(
            line.try_run(&fence.replace("34", "33")).await.is_err(),
            "the highest token is gone"
        );
    }
}

/// Programs install the guard SQL at every startup, even under a role that may not create anything.
async fn a_role_that_may_create_nothing_installs_again<DB: TestDialect>() {
    let home = home::<DB>().await;
    let name = home.url.rsplit_once('/').unwrap().1;
    let role = "create role app_NAME login; grant select, insert, update on all tables in schema \
        public to app_NAME";
    home.connect().await.run(&role.replace("NAME", name)).await;
    let pool = pool::<DB>(&home.url.replace("postgres@", &format!("app_{name}@"))).await;
    install(&pool).await.unwrap();
    Tx::begin(&pool)
        .await
        .unwrap()
        .fence("r", Token::new(1))
        .await
        .unwrap()
        .commit()
        .await
        .unwrap();
}

/// A second copy of the guard tables would lack the stored idempotency keys, so work such as a
/// payment would run again.
async fn a_role_with_a_schema_of_its_own_installs_no_second_pack<DB: TestDialect>() {
    let home = home::<DB>().await;
    let name = home.url.rsplit_once('/').unwrap().1;
    let role = "create role own_NAME login; create schema authorization own_NAME;
        grant select, insert, update on all tables in schema public to own_NAME";
    home.connect().await.run(&role.replace("NAME", name)).await;
    let url = home.url.replace("postgres@", &format!("own_{name}@"));
    let mut line = TestDatabase { pool: pool::<DB>(&url).await, url }.connect().await;
    let charge = "select cast(tenure_once('charge/1') as text)";
    assert_eq!(line.query_column(charge).await, ["true"]);
    line.run(DB::PACK.sql()).await;
    assert_eq!(line.query_column(charge).await, ["false"]);
    // A second copy of the guard tables is only installed if the search path contains just this
    // schema.
    line.run(&format!("set search_path = own_{name}")).await;
    line.run(DB::PACK.sql()).await;
    assert_eq!(line.query_column(charge).await, ["true"]);
}

async fn a_schema_that_does_not_exist_is_named_as_the_fault<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("set search_path = shpo").await;
    let error = line.try_run(DB::PACK.sql()).await.unwrap_err();
    assert!(error.contains("no schema has been selected"), "{error}");
}

async fn the_installing_user_can_be_dropped<DB: TestDialect>() {
    let url = DB::address().await;
    let mut admin = pool::<DB>(&url).await.acquire().await.unwrap().detach();
    let name = url.rsplit_once('/').unwrap().1;
    for sql in ["create user gone_NAME", "grant all on NAME.* to gone_NAME"] {
        DB::execute(&mut admin, sql.replace("NAME", name).leak(), &[]).await.unwrap();
    }
    install(&pool::<DB>(&url.replace("root@", &format!("gone_{name}@"))).await).await.unwrap();
    DB::execute(&mut admin, format!("drop user gone_{name}").leak(), &[]).await.unwrap();
    let pool = pool::<DB>(&url).await;
    Tx::begin(&pool)
        .await
        .unwrap()
        .fence("r", Token::new(1))
        .await
        .unwrap()
        .commit()
        .await
        .unwrap();
}

async fn an_upgrade_replaces_functions_and_keeps_what_is_stored<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run(OLDER_FUNCTIONS).await;
    line.run(
        "create table prices (price int); select tenure_protect('prices', 'r');
        select tenure_fence('r', 34); insert into tenure_outbox (queue, payload) values ('q', 'p');
        alter function tenure_fence set lock_timeout = '30s'",
    )
    .await;

    assert_eq!(run_script::<DB>(&home.url, DB::PACK.sql()), (true, String::new()));

    line.try_run("select tenure_changed(0)").await.unwrap_err();
    line.try_run("select tenure_fence('r', 33)").await.unwrap_err();
    line.try_run("insert into prices values (1)").await.unwrap_err();
    assert_eq!(line.query_column("select payload from tenure_outbox").await, ["p"]);
    let settings = "select unnest(proconfig) from pg_proc where proname = 'tenure_fence'";
    assert!(line.query_column(settings).await.contains(&"lock_timeout=30s".to_owned()));
}

async fn a_role_that_does_not_own_older_guards_is_only_warned<DB: TestDialect>() {
    let home = home::<DB>().await;
    let name = home.url.rsplit_once('/').unwrap().1;
    let mut line = home.connect().await;
    line.run(OLDER_FUNCTIONS).await;
    line.run(&format!(
        "create role user_{name} login; grant create on schema public to user_{name}"
    ))
    .await;

    let url = home.url.replace("postgres@", &format!("user_{name}@"));
    let (has_passed, said) = run_script::<DB>(&url, DB::PACK.sql());

    assert!(has_passed && said.contains("stay at version 1") && said.contains("owner"), "{said}");
    line.run("select tenure_changed(0)").await;
}

async fn newer_functions_are_left_alone<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run(OLDER_FUNCTIONS).await;
    line.run("comment on function tenure_fence is 'Tenure guards, version 100'").await;

    assert_eq!(run_script::<DB>(&home.url, DB::PACK.sql()), (true, String::new()));

    line.run("select tenure_changed(0)").await;
}

async fn an_upgrade_adds_a_missing_index<DB: TestDialect>() {
    let home = home::<DB>().await;
    let drop_index = "drop index tenure_outbox_refused";
    home.connect().await.run(drop_index).await;

    assert_eq!(run_script::<DB>(&home.url, DB::PACK.sql()), (true, String::new()));

    home.connect().await.run(drop_index).await;
}

/// Turns MySQL's procedures into those of another version, whose `tenure_changed` never fails.
async fn change_procedures<DB: TestDialect>(home: &TestDatabase<DB>, comment: &str) {
    let mut line = home.connect().await;
    line.run(&format!("alter procedure tenure_fence comment '{comment}'")).await;
    line.run("drop procedure tenure_changed").await;
    line.run("create procedure tenure_changed(in changed bigint) do 0").await;
}

async fn only_the_explicit_script_replaces_procedures<DB: TestDialect>() {
    let home = home::<DB>().await;
    home.connect().await.run("call tenure_fence('r', 34, null, null)").await;
    // Version 1 had no comment, but the real MySQL cannot remove one.
    change_procedures(&home, if crate::servers::is_real_mysql() { "1" } else { "" }).await;

    let warning =
        on_database::<DB>("mariadb", &["-e", DB::PACK.sql()], &home.url).output().unwrap();
    assert!(String::from_utf8_lossy(&warning.stdout).contains("older"), "{warning:?}");
    home.connect().await.run("call tenure_changed(0)").await;

    assert_eq!(run_script::<DB>(&home.url, Pack::REPLACE_MYSQL_PROCEDURES), (true, String::new()));
    for refused in ["call tenure_changed(0)", "call tenure_fence('r', 33, null, null)"] {
        home.connect().await.try_run(refused).await.unwrap_err();
    }
}

async fn newer_procedures_are_not_replaced<DB: TestDialect>() {
    let home = home::<DB>().await;
    change_procedures(&home, "Tenure guards, version 100").await;

    let (has_passed, said) = run_script::<DB>(&home.url, Pack::REPLACE_MYSQL_PROCEDURES);

    assert!(!has_passed && said.contains("are newer"), "{said}");
    home.connect().await.run("call tenure_changed(0)").await;
}

async fn a_user_who_cannot_replace_procedures_drops_none<DB: TestDialect>() {
    let home = home::<DB>().await;
    let name = home.url.rsplit_once('/').unwrap().1;
    let mut line = home.connect().await;

    for (user, right) in [("a", "create"), ("b", "create routine")] {
        line.run(&format!("create user {user}_{name}")).await;
        line.run(&format!("grant all on {name}.* to {user}_{name}")).await;
        line.run(&format!("revoke {right} on {name}.* from {user}_{name}")).await;
        let url = home.url.replace("root@", &format!("{user}_{name}@"));

        let (has_passed, said) = run_script::<DB>(&url, Pack::REPLACE_MYSQL_PROCEDURES);

        assert!(!has_passed && said.contains("denied"), "{said}");
        line.run("call tenure_changed(1)").await;
    }
}

async fn a_session_that_only_reads_is_warned_of_older_guards<DB: TestDialect>() {
    let home = home::<DB>().await;
    home.connect().await.run(OLDER_FUNCTIONS).await;

    let script = format!("set default_transaction_read_only = on;\n{}", DB::PACK.sql());
    let (has_passed, said) = run_script::<DB>(&home.url, &script);

    assert!(has_passed && said.contains("stay at version 1"), "{said}");
}
