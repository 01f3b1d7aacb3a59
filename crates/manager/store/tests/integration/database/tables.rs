//! Compares the list of tables with the database.

use std::collections::BTreeSet;

use conclave_store::tables::{Bound, TABLES, Table};

use super::TestDatabase;
use super::clock::connect;
use super::retention::expiring_rows;

/// The names of the time columns that only record history.
const HISTORY: &str = "created_at updated_at uploaded_at started_at ended_at timestamp reported_timestamp at
    last_used_at first_login_at last_login_at requested_at activated_at last_attempt_at";

fn assert_listed<'a>(actual: impl Iterator<Item = &'a str>, is_selected: fn(&&Table) -> bool) {
    let actual: BTreeSet<&str> = actual.collect();
    let listed: BTreeSet<&str> = TABLES.iter().filter(is_selected).map(|table| table.name).collect();
    let wrong: Vec<_> = actual.symmetric_difference(&listed).collect();
    assert!(
        wrong.is_empty(),
        "add or correct these tables in src/tables.rs: {wrong:?}"
    );
}

#[tokio::test]
async fn every_table_is_classified() {
    let server = TestDatabase::create().await;
    let sql = "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r'
        AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)";
    let existing = connect(&server).await.query(sql, &[]).await.unwrap();
    assert_listed(existing.iter().map(|row| row.get(0)), |_| true);

    let dump = server.store().await.database_dump().await.unwrap();
    let dumped = dump.tables().await.unwrap();
    assert_listed(dumped.iter().map(|table| table.name.as_str()), |table| {
        table.is_in_snapshots
    });

    let expiring = expiring_rows().into_iter().map(|rows| rows.table);
    assert_listed(expiring.chain(["executions"]), |table| table.bound == Bound::Retention);
}

#[tokio::test]
async fn every_stored_time_has_a_rule_for_a_clock_that_was_ahead() {
    let server = TestDatabase::create().await;
    let client = connect(&server).await;
    let sql = "SELECT ARRAY(SELECT attname::text FROM pg_attribute
        WHERE attrelid = $1::text::regclass AND atttypid = 'timestamptz'::regtype)";
    for table in TABLES {
        let name = table.name;
        let row = client.query_one(sql, &[&name]).await.unwrap();
        let columns: Vec<&str> = row.get(0);
        let listed = [table.repaired_times, table.tolerated_times].concat();
        for column in &listed {
            assert!(columns.contains(column), "{name}.{column} is not a time column");
        }
        for column in columns {
            let is_history = HISTORY.split_whitespace().any(|history| history == column);
            assert!(
                is_history || listed.contains(&column),
                "say in src/tables.rs what a time in the future does to {name}.{column}"
            );
        }
    }
}
