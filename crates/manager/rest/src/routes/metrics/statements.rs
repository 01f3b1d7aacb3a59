//! Decides which InfluxQL statements users may send.
//!
//! InfluxDB's own authorization lets some `SHOW` statements read other databases.

use std::sync::LazyLock;

use conclave_services::{Error, Result};
use regex::Regex;

const ALLOWED_STATEMENTS: [&str; 11] = [
    "SELECT",
    "EXPLAIN",
    "SHOW MEASUREMENTS",
    "SHOW MEASUREMENT",
    "SHOW SERIES",
    "SHOW TAG KEYS",
    "SHOW TAG KEY",
    "SHOW TAG VALUES",
    "SHOW FIELD KEYS",
    "SHOW FIELD KEY",
    "SHOW RETENTION POLICIES",
];

/// Matches the internal names of InfluxDB databases. Users refer to databases by tenant name instead.
#[expect(clippy::expect_used, reason = "the pattern is a constant")]
static INTERNAL_DATABASE_NAME: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?-u:\b)(t[0-9a-f]{32}|_internal)(?-u:\b)").expect("the pattern is valid"));

/// Rejects a query that contains a statement that is not allowed, or the internal name of a database.
///
/// Every semicolon counts as the end of a statement, even in quotes, so that no difference from InfluxDB's lexer can
/// hide a statement.
pub(super) fn check(query: &str) -> Result<()> {
    if let Some(name) = INTERNAL_DATABASE_NAME.find(query) {
        return Err(Error::forbidden(format!(
            "q: the database {} cannot be queried: use the parameter `db`",
            name.as_str()
        )));
    }
    for statement in query
        .split(';')
        .map(str::trim)
        .filter(|statement| !statement.is_empty())
    {
        let starts_with = |allowed: &&str| {
            let mut words = statement
                .split(|letter: char| letter.is_ascii_whitespace() || "*\"".contains(letter))
                .filter(|word| !word.is_empty());
            allowed
                .split(' ')
                .all(|keyword| words.next().is_some_and(|word| word.eq_ignore_ascii_case(keyword)))
        };
        if !ALLOWED_STATEMENTS.iter().any(starts_with) {
            return Err(Error::forbidden(format!(
                "q: the statement {statement:.60} is not permitted; the permitted statements are {}",
                ALLOWED_STATEMENTS.join(", ")
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn only_allowed_statements_on_the_callers_database_pass() {
        for query in [
            "select*from a;",
            "SHOW  tag\nvalues WITH KEY = a; SELECT 1",
            "show series on \"cloudify\"",
        ] {
            assert!(check(query).is_ok(), "{query}");
        }
        let other = format!("SHOW SERIES FROM t{}..a", "0f".repeat(16));
        let hidden = [
            "SELECT a / ' /; SHOW DATABASES; --'",
            "/* SELECT */ SHOW USERS",
            "SHOW /* SERIES */ QUERIES",
        ];
        for query in ["SHOW CONTINUOUS QUERIES", "SHOW SERIES ON \"_internal\"", &other]
            .into_iter()
            .chain(hidden)
        {
            assert!(check(query).is_err(), "{query}");
        }
    }
}
