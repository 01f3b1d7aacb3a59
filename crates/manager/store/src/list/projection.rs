//! Rewrites the query of a view so that its objects have only some fields. PostgreSQL then skips the subqueries, joins
//! and large values of the others.
//!
//! A view builds its column `object` in one of two forms: `jsonb_build_object('name', value, ...)`, or
//! `(SELECT to_json(o) FROM (SELECT value AS name, ...) o)`. The rewrite only removes items from these lists, so no
//! text of a request reaches the SQL.

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::schema::views::VIEWS;

static QUERIES: LazyLock<HashMap<&str, ViewQuery>> = LazyLock::new(|| {
    let parse = |(name, definition): &(&'static str, &str)| Some((*name, ViewQuery::parse(definition)?));
    VIEWS.iter().filter_map(parse).collect()
});

/// The query of a view, split around the list of its object's fields.
struct ViewQuery {
    before: String,
    fields: Vec<Field>,
    after: String,
}

struct Field {
    name: String,
    sql: String,
}

/// Returns the offsets that are outside brackets and strings. They include the outermost brackets themselves, and end
/// with the first closing bracket that has no opening one.
fn top_level_offsets(sql: &str) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut depth = 0;
    let mut is_in_string = false;
    for (offset, character) in sql.char_indices() {
        is_in_string ^= character == '\'';
        if is_in_string {
            continue;
        }
        depth -= i32::from(matches!(character, ')' | ']'));
        if depth <= 0 {
            offsets.push(offset);
        }
        if depth < 0 {
            break;
        }
        depth += i32::from(matches!(character, '(' | '['));
    }
    offsets
}

fn find_at_top_level(sql: &str, text: &str) -> Option<usize> {
    top_level_offsets(sql)
        .into_iter()
        .find(|offset| sql[*offset..].starts_with(text))
}

/// Splits the comma-separated list at the start of `sql`. Returns its items and the rest.
fn split_list(sql: &str) -> Option<(Vec<&str>, &str)> {
    let offsets = top_level_offsets(sql);
    let end = find_at_top_level(sql, " FROM ").or(offsets.last().copied())?;
    let mut items = Vec::new();
    let mut start = 0;
    for offset in offsets {
        if offset == end || offset < end && sql[offset..].starts_with(',') {
            items.push(sql[start..offset].trim());
            start = offset + 1;
        }
    }
    Some((items, &sql[end..]))
}

impl ViewQuery {
    fn parse(definition: &str) -> Option<Self> {
        const SUBQUERY: &str = "FROM (SELECT ";
        let lines = definition.lines().map(str::trim);
        let code: Vec<&str> = lines.filter(|line| !line.starts_with("--")).collect();
        let code = code.join(" ");
        let (_, query) = code.trim_end_matches([';', ' ']).split_once(" AS ")?;
        let closing = find_at_top_level(query, ") AS object")?;
        let opening = *top_level_offsets(&query[..closing]).last()?;
        let has_pairs = query[..opening].ends_with("_build_object");
        let mut start = opening + 1;
        if !has_pairs {
            start += find_at_top_level(&query[start..], SUBQUERY)? + SUBQUERY.len();
        }
        let (items, after) = split_list(&query[start..])?;
        let mut fields = Vec::new();
        for parts in items.chunks(if has_pairs { 2 } else { 1 }) {
            let name = parts.first()?.rsplit([' ', '.']).next()?;
            fields.push(Field {
                name: name.trim_matches(['\'', '"']).to_owned(),
                sql: parts.join(", "),
            });
        }
        Some(Self {
            before: query[..start].to_owned(),
            fields,
            after: after.to_owned(),
        })
    }
}

/// Returns a `FROM` item that replaces `view`, or `None` if the view has neither form.
pub(crate) fn view_with_fields(view: &str, names: &[String]) -> Option<String> {
    let ViewQuery { before, fields, after } = QUERIES.get(view)?;
    let selected = fields.iter().filter(|field| names.contains(&field.name));
    let selected: Vec<&str> = selected.map(|field| field.sql.as_str()).collect();
    Some(format!("({before}{}{after}) {view}", selected.join(", ")))
}
