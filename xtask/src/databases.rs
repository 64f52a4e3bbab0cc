//! Runs the tests of the guards, the relay and the record store on other databases than Debian's.

use crate::needs::{MARIADB, MICROMAMBA, OPENSSL, PGBOUNCER, POSTGRESQL, PYTHON};
use crate::run::{Result, Runner, search_path};
use crate::suite::{Suite, suite};
use crate::{dist, rust, tools};

const NEWEST_POSTGRESQL: &str = "postgresql=18.6";

/// The system's packages still provide PgBouncer, and the users that run the servers.
pub(crate) const ALL: &[Suite] = &[
    suite("databases/postgresql", &[MICROMAMBA, POSTGRESQL, PGBOUNCER], "", |t, args| {
        guard_tests(&with_programs(t, "postgresql", NEWEST_POSTGRESQL)?, "::postgres", args)
    }),
    // The last release whose statement triggers can miss the rows of a `merge`.
    suite("databases/postgresql-18.1", &[MICROMAMBA, POSTGRESQL, PGBOUNCER], "", |t, args| {
        guard_tests(&with_programs(t, "postgresql-18.1", "postgresql=18.1")?, "protection::", args)
    }),
    suite("databases/mysql", &[MICROMAMBA, MARIADB], "", |t, args| {
        let packages = "mysql-server=9.6.0 mysql-client=9.6.0";
        guard_tests(&with_programs(t, "mysql", packages)?, "::mysql", args)
    }),
    suite(
        "databases/store",
        &[MICROMAMBA, PYTHON, POSTGRESQL, OPENSSL, PGBOUNCER],
        "-n 3",
        |t, args| dist::store_tests(&with_programs(t, "postgresql", NEWEST_POSTGRESQL)?, args),
    ),
];

fn with_programs(t: &Runner, name: &str, packages: &str) -> Result<Runner> {
    let programs = tools::conda_programs(t, name, packages)?;
    let path = format!("{programs}:{}", search_path());
    Ok(t.with("TENURE_TEST_PROGRAMS", &programs).with("PATH", &path))
}

fn guard_tests(t: &Runner, filter: &str, args: &[&str]) -> Result {
    tools::build(t)?;
    let filters = if args.is_empty() { &[filter][..] } else { args };
    t.cargo(&format!("{} --ignored", rust::CARGO_TEST), filters)
}
