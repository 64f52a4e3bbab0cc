//! The guards as SQL text.
//!
//! A pack creates tables, and functions that use them. The comment at its top has statements that
//! do the same without functions, for roles that may not create any.
//!
//! Later versions only add to a pack: existing tables, columns and function arguments stay. So
//! programs can keep running while a newer pack is installed. Installing an older pack does not
//! change a newer one.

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
    /// The SQL to install, for `psql`, `mysql` or `sqlite3`.
    #[must_use]
    pub const fn sql(self) -> &'static str {
        match self {
            // Use a single statement, which is atomic whether or not the SQL client has begun a
            // transaction.
            Self::Postgres => concat!(
                include_str!("../sql/postgres.sql"),
                "do $pack$ begin\nperform pg_advisory_xact_lock(7305808868281148777);\n",
                // A role without permission to create tables cannot even use `if not exists`.
                "if to_regclass(quote_ident(current_schema()) || '.tenure_relay') is not null \
                 then\n",
                // After restoring a dump of the tables, the functions are missing. After renaming
                // the schema, they still use the old name.
                "  if (select count(*) from pg_proc\n",
                "    where pronamespace = to_regnamespace(quote_ident(current_schema()))\n",
                "    and proname in\n",
                "      ('tenure_fence', 'tenure_protect', 'tenure_once', 'tenure_idem')\n",
                "    and pg_catalog.format('search_path=%I, pg_temp', current_schema())\n",
                "      = any(proconfig)) >= 4\n",
                "  then return; end if;\n",
                // The search path may start with the role's own schema. Do not install the guard
                // tables there again: the copy would lack the stored tokens and idempotency keys.
                "elsif current_setting('search_path') like '\"$user\"%' and \
                 to_regproc('tenure_fence') is not null\n",
                "  then return;\nend if;\n",
                include_str!("../sql/postgres-tables.sql"),
                include_str!("../sql/postgres-functions.sql"),
                "end $pack$;\n"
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
        let pack = Pack::Mysql.sql().to_lowercase();
        for word in NOT_BOTH {
            assert!(!pack.contains(word), "`{word}` is not in both MySQL and MariaDB");
        }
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
