//! The guards as SQL text.
//!
//! A pack creates tables, and functions that use them. The comment at its top has statements that
//! do the same without functions, for roles that may not create any.
//!
//! A pack has a version, which it stores in the database. Later versions keep all tables, columns
//! and function arguments, so programs can keep running while a newer pack is installed. Installing
//! an older pack does not change a newer one.

/// The databases for which the guards exist as an SQL script, called a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pack {
    /// PostgreSQL 14 or later.
    Postgres,
    /// MySQL 8.0.29 or later and MariaDB 10.4 or later.
    Mysql,
    /// SQLite 3.38 or later, or 3.24 with its JSON functions.
    Sqlite,
}

// Installations must not run concurrently, because two `create table if not exists` for the same
// table can fail. So the PostgreSQL script holds an advisory lock until its transaction ends.
impl Pack {
    /// The SQL that replaces MySQL's procedures, which [`Pack::sql`] only creates if they are
    /// missing. Calls fail while it runs.
    pub const REPLACE_MYSQL_PROCEDURES: &str = concat!(
        include_str!("../sql/mysql-replace.sql"),
        include_str!("../sql/mysql.sql"),
        include_str!("../sql/mysql-drop.sql"),
        include_str!("../sql/mysql-procedures.sql")
    );

    /// The SQL to install, for `psql`, `mysql` or `sqlite3`.
    #[must_use]
    pub const fn sql(self) -> &'static str {
        match self {
            // Use a single statement, which is atomic whether or not the SQL client has begun a
            // transaction.
            Self::Postgres => concat!(
                include_str!("../sql/postgres.sql"),
                include_str!("../sql/postgres-check.sql"),
                include_str!("../sql/postgres-tables.sql"),
                "end if;\n",
                include_str!("../sql/postgres-functions.sql"),
                include_str!("../sql/postgres-finish.sql")
            ),
            Self::Mysql => concat!(
                include_str!("../sql/mysql.sql"),
                include_str!("../sql/mysql-procedures.sql")
            ),
            Self::Sqlite => include_str!("../sql/sqlite.sql"),
        }
    }

    /// The SQL that installs only the tables, for a role that may not create functions.
    #[must_use]
    pub const fn plain(self) -> &'static str {
        match self {
            Self::Postgres => concat!(
                include_str!("../sql/postgres.sql"),
                "begin;\nselect pg_advisory_xact_lock(7305808868281148777) as installing;\n",
                include_str!("../sql/postgres-tables.sql"),
                "commit;\n"
            ),
            Self::Mysql => include_str!("../sql/mysql.sql"),
            Self::Sqlite => include_str!("../sql/sqlite.sql"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SQL keywords that only one of MySQL and MariaDB supports, or only their newest versions.
    const NOT_BOTH: &[&str] = &[
        "returning",
        " as new",
        "or replace",
        "for share",
        "of tenure",
        "skip locked",
        "in_transaction",
        "tx_isolation",
        "transaction_isolation",
        "set statement",
        "random_bytes",
        "add column if not exists",
        "create index if not exists",
        "::",
        "||",
        "nextval",
        "except ",
        "intersect",
        "json_table",
        "lateral",
        "get stacked",
        "uuid_to_bin",
        "data_lock",
        "innodb_lock_waits",
    ];

    #[test]
    fn the_mysql_pack_uses_only_syntax_common_to_mysql_and_mariadb() {
        let pack = Pack::REPLACE_MYSQL_PROCEDURES.to_lowercase();
        for word in NOT_BOTH {
            assert!(!pack.contains(word), "`{word}` is not in both MySQL and MariaDB");
        }
    }

    /// A database that has this version is left alone, so a change without a new one never arrives.
    #[test]
    fn a_change_of_the_statements_needs_a_new_version() {
        let scripts = [Pack::Postgres.sql(), Pack::REPLACE_MYSQL_PROCEDURES, Pack::Sqlite.sql()];
        let lines = scripts.iter().flat_map(|script| script.lines()).map(str::trim);
        let statements = lines.filter(|line| !line.starts_with("--")).flat_map(str::bytes);
        let digest = statements.fold(0_u32, |sum, byte| sum.wrapping_mul(31) ^ u32::from(byte));

        assert_eq!(digest, 1_152_865_774, "raise the changed script's version, and both numbers");
        for (script, version) in
            scripts.iter().zip([":= 3;", "version 2'", "version_2 as select 2"])
        {
            assert!(script.contains(version), "{version}");
        }
    }

    #[test]
    fn postgres_looks_for_each_table_and_index_of_its_pack() {
        let lines = include_str!("../sql/postgres-tables.sql").lines();
        let names =
            lines.filter_map(|line| line.split_once(" if not exists ")?.1.split(' ').next());
        let names = Vec::from_iter(names);

        let check = include_str!("../sql/postgres-check.sql");
        assert!(check.contains(&format!("count(*) = {} into has_tables", names.len())));
        assert!(names.iter().all(|name| check.contains(&format!("'{name}'"))), "{names:?}");
    }

    #[test]
    fn no_line_is_too_long_for_a_terminal() {
        for pack in [Pack::Postgres, Pack::Mysql, Pack::Sqlite] {
            for line in pack.sql().lines() {
                assert!(line.chars().count() <= 120, "{line}");
            }
        }
    }
}
