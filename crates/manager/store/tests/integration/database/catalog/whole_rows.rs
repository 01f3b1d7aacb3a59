//! Finds the tables and views whose columns the store's queries do not name, as in `SELECT *`.
//!
//! A new column changes the result of such a query. PostgreSQL then rejects its prepared statement, or an `INSERT` gets
//! the wrong number of values. Each release records the list, because its queries run during the next upgrade.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;

/// The relations behind each `{placeholder}` that a query reads with `*`. A subquery has none, because it is searched
/// itself, and a condition has none either.
const PLACEHOLDERS: &[(&str, &[&str])] = &[
    ("{table}", &["health.summaries", "health.summary_counts"]),
    ("{EVENT_ROWS}", &[]),
    ("{filter}", &[]),
    ("{source}", &[]),
    ("{SUBJECTS}", &[]),
];

/// These tokens end a `FROM` clause. A quotation mark ends the Rust string.
const CLAUSE_ENDS: &[&str] = &["WHERE", "GROUP", "ORDER", "LIMIT", "UNION", "EXCEPT", "\"", ";"];

/// Matches `alias.*`, a name, a placeholder or a punctuation mark.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"(?-u)NULL::|\w+\.\*|[\w.]+|\{\w+\}|[(),*";]"#).unwrap());

/// Returns a sorted line of the form `RELATION | FILE` for each use in the files below `source_dir`.
pub(super) fn describe(source_dir: &Path, is_relation: impl Fn(&str) -> bool) -> String {
    let mut lines = BTreeSet::new();
    let mut paths = vec![source_dir.to_owned()];
    while let Some(path) = paths.pop() {
        if path.file_stem().is_some_and(|stem| stem == "tests") {
            continue;
        }
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else {
            let file = path.strip_prefix(source_dir).unwrap().display();
            let source = super::read(&path);
            for name in expanded_names(&source).into_iter().filter(|name| is_relation(name)) {
                lines.insert(format!("{name} | {file}\n"));
            }
        }
    }
    lines.into_iter().collect()
}

/// Returns the names whose columns a `*` or its like can stand for. Some are aliases, functions or keywords.
fn expanded_names(source: &str) -> BTreeSet<&str> {
    let tokens: Vec<&str> = TOKEN.find_iter(source).map(|token| token.as_str()).collect();
    let mut names = Vec::new();
    for at in 1..tokens.len().saturating_sub(1) {
        let (before, after) = tokens.split_at(at);
        match (tokens[at - 1], tokens[at], tokens[at + 1]) {
            ("ALTER" | "CREATE" | "DROP" | "LOCK" | "TEMP" | "TRUNCATE", "TABLE", _) => {}
            (_, "TABLE" | "NULL::", name) => names.push(name),
            ("RETURNING", "*", _) | (_, "excluded.*", _) => names.extend(changed_table(before)),
            (_, "*", "FROM" | ",") => names.extend(from_clause(after)),
            (_, star, _) if star.ends_with(".*") => {
                let alias = star.trim_end_matches(".*");
                let clause = from_clause(after);
                let aliased = clause.windows(2).filter(|pair| pair[1] == alias);
                names.extend(aliased.map(|pair| pair[0]));
                names.extend(clause.iter().filter(|name| **name == alias));
                if before.contains(&"RETURNING") && clause.is_empty() {
                    names.extend(changed_table(before));
                }
            }
            _ => {}
        }
    }
    names.into_iter().flat_map(resolve_placeholder).collect()
}

fn resolve_placeholder(name: &str) -> Vec<&str> {
    match PLACEHOLDERS.iter().find(|(placeholder, _)| *placeholder == name) {
        Some((_, relations)) => relations.to_vec(),
        None if name.starts_with('{') => panic!("a query reads {name} with `*`; add it to PLACEHOLDERS"),
        None => vec![name],
    }
}

/// Returns the target of the last `INSERT`, `UPDATE` or `DELETE` among the tokens.
fn changed_table<'a>(tokens: &[&'a str]) -> Option<&'a str> {
    tokens.windows(3).rev().find_map(|words| match *words {
        ["INSERT", "INTO", table] | ["DELETE", "FROM", table] => Some(table),
        [before, "UPDATE", table] if before != "DO" && before != "FOR" => Some(table),
        _ => None,
    })
}

/// Returns the next `FROM` clause of the current query, without the parts in parentheses and the word `AS`.
fn from_clause<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let mut depth = 0;
    let mut query = Vec::new();
    for &token in tokens {
        match token {
            "(" => depth += 1,
            ")" if depth == 0 => break,
            ")" => depth -= 1,
            _ if depth > 0 => {}
            _ if CLAUSE_ENDS.contains(&token) => break,
            "AS" => {}
            _ => query.push(token),
        }
    }
    query.into_iter().skip_while(|token| *token != "FROM").collect()
}

#[test]
fn every_way_to_use_all_columns_is_found() {
    let tables = |sql| Vec::from_iter(expanded_names(sql).into_iter().filter(|name| name.contains("site")));
    for sql in [
        "SELECT * FROM sites WHERE id = $1",
        "SELECT *, (SELECT 1 FROM site_labels) AS one FROM sites",
        "SELECT DISTINCT ON (name) * FROM users JOIN sites USING (name)",
        "SELECT s.*, l.key FROM site_labels l JOIN sites AS s ON s.id = l.site",
        "SELECT sites.* FROM sites, site_labels",
        "WITH found AS (SELECT * FROM sites) SELECT key FROM site_labels, found",
        "INSERT INTO other (TABLE sites)",
        "INSERT INTO other SELECT r.* FROM jsonb_populate_record(NULL::sites, $1) r",
        "WITH gone AS (DELETE FROM sites WHERE id IN (SELECT id FROM site_labels FOR UPDATE) RETURNING *)",
        "UPDATE sites s SET name = $1 RETURNING s.*",
        "INSERT INTO sites VALUES ($1) ON CONFLICT (id) DO UPDATE SET (id, name) = ROW(excluded.*)",
    ] {
        let source = format!("query(\"{sql}\");").leak();
        assert_eq!(tables(source), ["sites"], "{sql}");
    }
    for sql in [
        "SELECT name, count(*), 2 * latitude FROM sites",
        "SELECT r.* FROM sites, unnest($1) r",
        "BEGIN; LOCK TABLE sites; ALTER TABLE sites OWNER TO manager",
        "UPDATE sites SET name = $1 RETURNING id",
        "SELECT * FROM users WHERE id IN (SELECT owner FROM sites)",
    ] {
        assert!(tables(sql).is_empty(), "{sql}");
    }
}
