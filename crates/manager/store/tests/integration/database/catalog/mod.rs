//! Compares the database's catalog with the checked-in schema and with the previous release
//! (docs/development/stored-data.md).

mod comparison;
mod whole_rows;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use conclave_store::SchemaRelease;
use conclave_store::tables::TABLES;
use conclave_types::CLUSTER_VERSION;
use tokio_postgres::Client;

use self::comparison::incompatibilities;
use super::TestDatabase;
use super::clock::connect;

/// The objects whose change the comparison rejects, although the previous release works with it. Each needs a comment
/// that says why. Recording a release empties the list.
const REVIEWED_CHANGES: &[&str] = &[
    // The function keeps its signature, and queues fewer events. It writes only states that the release knows.
    "public.queue_webhook_event function (tenant text, deployment text, fields jsonb)",
];

fn package_dir() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR").unwrap().into()
}

fn release_dir(version: u32) -> PathBuf {
    package_dir().join(format!("../../../chaos-tests/released/{version}"))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display()))
}

async fn describe(client: &Client) -> String {
    let rows = client.query(include_str!("describe.sql"), &[]).await.unwrap();
    rows.iter().map(|row| row.get::<_, String>(0) + "\n").collect()
}

/// Returns the catalog that this build creates in a cluster of the given version.
async fn catalog_at(version: u32) -> String {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    store.schema_finalize(&SchemaRelease::current(), version).await.unwrap();
    describe(&connect(&server).await).await
}

fn assert_same_lines(old: &str, new: &str, advice: &str) {
    let old: BTreeSet<&str> = old.lines().collect();
    let new: BTreeSet<&str> = new.lines().collect();
    let removed = old.difference(&new).map(|line| format!("- {line}\n"));
    let added = new.difference(&old).map(|line| format!("+ {line}\n"));
    let difference: String = removed.chain(added).collect();
    assert!(difference.is_empty(), "the schema has changed:\n{difference}{advice}");
}

fn assert_golden_file(name: &str, current: &str) {
    let path = package_dir().join(name);
    if std::env::var_os("CONCLAVE_WRITE").is_some() {
        std::fs::write(&path, current).unwrap();
    }
    assert_same_lines(&read(&path), current, "Rerun this test with CONCLAVE_WRITE=1.");
}

#[tokio::test]
async fn the_checked_in_schema_is_current() {
    let catalog = catalog_at(CLUSTER_VERSION).await;
    assert_golden_file("schema.txt", &catalog);
    let relations: BTreeSet<&str> = catalog.lines().filter_map(|line| line.split(" | ").next()).collect();
    let whole_rows = whole_rows::describe(&package_dir().join("src"), |name| relations.contains(name));
    assert_golden_file("whole_rows.txt", &whole_rows);
}

#[tokio::test]
async fn the_previous_release_can_use_the_schema_until_the_finalization() {
    let is_released = release_dir(CLUSTER_VERSION).exists();
    let version = if is_released {
        CLUSTER_VERSION
    } else {
        CLUSTER_VERSION - 1
    };
    let released = read(&release_dir(version).join("schema.txt"));
    let current = catalog_at(version).await;
    if is_released {
        assert_same_lines(
            &released,
            &current,
            "This version is released, so increase CLUSTER_VERSION.",
        );
    }

    let whole_rows = read(&release_dir(version).join("whole_rows.txt"));
    let mut found = incompatibilities(&released, &whole_rows, &current);
    for reviewed in REVIEWED_CHANGES {
        let is_needed = found.iter().any(|change| change.object == *reviewed);
        assert!(is_needed, "remove {reviewed:?} from REVIEWED_CHANGES");
    }
    found.retain(|change| !REVIEWED_CHANGES.contains(&change.object.as_str()));
    assert!(found.is_empty(), "move these changes to FINAL_MIGRATIONS: {found:#?}");

    for table in TABLES
        .iter()
        .filter(|table| !table.is_in_snapshots && !table.name.contains('.'))
    {
        let line = format!("\n{} | table | ", table.name);
        assert!(
            released.contains(&line) || !current.contains(&line),
            "move {} out of the schema public, or the previous release includes it in snapshots",
            table.name
        );
    }
}

/// Migrations that break a rollback, each with a part of the expected reason.
const REJECTED: &[(&str, &str)] = &[
    ("ALTER TABLE sites DROP latitude CASCADE", "removed"),
    ("ALTER TABLE places DROP latitude", "removed"),
    ("DO $$ BEGIN EXECUTE 'DR' || 'OP TABLE places'; END $$", "removed"),
    ("ALTER TABLE places RENAME latitude TO north", "removed"),
    ("ALTER TABLE places SET SCHEMA health", "removed"),
    ("ALTER TABLE places DROP CONSTRAINT places_name_key", "removed"),
    ("ALTER VIEW api_sites RENAME object TO body", "removed"),
    ("DROP INDEX executions_active", "removed"),
    ("DROP FUNCTION twice", "removed"),
    ("ALTER TABLE places DROP latitude, ADD latitude float8", "moved"),
    ("ALTER TABLE places ALTER name TYPE int USING 0", "changed"),
    ("ALTER TABLE places ALTER latitude SET NOT NULL", "changed"),
    ("ALTER TABLE places ALTER name DROP NOT NULL", "changed"),
    ("ALTER TABLE places ALTER owner DROP DEFAULT", "changed"),
    ("ALTER TABLE places SET UNLOGGED", "changed"),
    ("ALTER TABLE executions DISABLE TRIGGER more_executions", "changed"),
    ("CREATE OR REPLACE FUNCTION twice(int) RETURNS int RETURN 0", "changed"),
    ("UPDATE refinery_schema_history SET checksum = '1'", "changed"),
    ("CREATE FUNCTION twice(bigint) RETURNS int RETURN 0", "ambiguous"),
    ("ALTER TABLE sites ADD region text NOT NULL", "no value"),
    ("ALTER TABLE sites ADD region text NOT NULL DEFAULT NULL", "no value"),
    ("ALTER TABLE directories.objects ADD region text", "`*`"),
    ("ALTER TABLE executions ADD region text NOT NULL DEFAULT ''", "`*`"),
    ("ALTER TABLE health.summaries ADD region text", "`*`"),
    ("ALTER TABLE recovery.held_executions ADD region text", "`*`"),
    ("CREATE UNIQUE INDEX ON sites (latitude)", "writes"),
    ("ALTER TABLE places ADD UNIQUE (latitude)", "writes"),
    ("ALTER TABLE places ADD CHECK (latitude > 0) NOT VALID", "writes"),
    ("CREATE RULE keep AS ON DELETE TO places DO INSTEAD NOTHING", "writes"),
    (
        "CREATE TRIGGER counted AFTER INSERT ON places EXECUTE FUNCTION health.count_executions()",
        "writes",
    ),
    (
        "ALTER TABLE places ADD FOREIGN KEY (owner) REFERENCES users ON DELETE CASCADE",
        "writes",
    ),
    (
        "ALTER TABLE places ADD guest int DEFAULT 1 REFERENCES users ON DELETE SET NULL",
        "writes",
    ),
    ("CREATE TABLE visits (place int REFERENCES places)", "deletions"),
    (
        "CREATE TABLE visits (place int NOT NULL REFERENCES places ON DELETE SET NULL)",
        "deletions",
    ),
    (
        "CREATE TABLE visits (place int PRIMARY KEY REFERENCES places ON DELETE CASCADE);
        CREATE TABLE photos (visit int REFERENCES visits)",
        "deletions",
    ),
    (
        "CREATE TABLE visits (place text REFERENCES places (name) ON DELETE CASCADE)",
        "updates",
    ),
];

const ACCEPTED: &[&str] = &[
    "ALTER TABLE sites ADD region text",
    "ALTER TABLE sites ADD region text NOT NULL DEFAULT 'DROP COLUMN'",
    "ALTER TABLE places ADD guest int REFERENCES users ON DELETE SET NULL",
    "CREATE INDEX ON sites (latitude)",
    "CREATE TABLE visits (place int NOT NULL UNIQUE CHECK (place > 0) REFERENCES places ON DELETE CASCADE)",
    "CREATE TABLE visits (place text REFERENCES places (name) ON DELETE CASCADE ON UPDATE CASCADE)",
    "CREATE TABLE draft (id int); ALTER TABLE draft RENAME TO visits",
    "CREATE FUNCTION thrice(int) RETURNS int RETURN 3 * $1",
    "CREATE OR REPLACE VIEW numbers AS SELECT 1 AS one, 2 AS two; COMMENT ON VIEW numbers IS 'the new source'",
];

#[tokio::test]
async fn migrations_are_judged_by_their_effect_on_the_catalog() {
    let server = TestDatabase::create().await;
    let client = connect(&server).await;
    // PostgreSQL itself refuses some changes of the real tables, because views depend on them.
    let examples = "CREATE TABLE places (
            id int PRIMARY KEY GENERATED ALWAYS AS IDENTITY, name text NOT NULL UNIQUE,
            latitude float8, owner int DEFAULT 0);
        CREATE FUNCTION twice(int) RETURNS int RETURN 2 * $1;
        CREATE VIEW numbers AS SELECT 1 AS one";
    client.batch_execute(examples).await.unwrap();
    let before = describe(&client).await;
    let whole_rows = read(&release_dir(CLUSTER_VERSION - 1).join("whole_rows.txt"));
    let judge = async |migration: &str| {
        client
            .batch_execute(&format!("BEGIN; {migration}"))
            .await
            .expect(migration);
        let after = describe(&client).await;
        client.batch_execute("ROLLBACK").await.unwrap();
        assert!(before != after, "the catalog does not show {migration}");
        incompatibilities(&before, &whole_rows, &after)
    };
    for (migration, reason) in REJECTED {
        let found = judge(migration).await;
        assert!(
            found.iter().any(|change| change.reason.contains(reason)),
            "{migration}: {found:?}"
        );
    }
    for migration in ACCEPTED {
        let found = judge(migration).await;
        assert!(found.is_empty(), "{migration}: {found:?}");
    }
}
