//! Checks that no list query scans a whole table, using large tables and PostgreSQL's counts of pages and rows.

mod generic_plans;
mod projections;

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_testkit::TestPostgres;
use serde_json::Value;

use super::*;
use crate::StoreOptions;

/// Maximum number of 8 KiB pages that a list of ten items may read. A table of 100,000 rows has more than 1,000.
const MAX_PAGES_READ: i64 = 700;

async fn empty_store(server: &TestPostgres) -> Store {
    let store = Store::open(&StoreOptions {
        host: "127.0.0.1".into(),
        port: server.port,
        user: TestPostgres::USER.into(),
        password: TestPostgres::PASSWORD.into(),
        database: TestPostgres::DATABASE.into(),
        // One of these is reserved for write requests.
        connections: 3,
        timeout: Duration::from_secs(10),
        pause: tokio::sync::watch::channel(false).1,
    })
    .unwrap();
    store.migrate().await.unwrap();
    store
}

async fn populated_store(server: &TestPostgres, rows: u32) -> Store {
    let store = empty_store(server).await;
    let client = store.writer(&crate::users::authority::Bookkeeping).await.unwrap();
    // Autovacuum would update the statistics in the middle of the test.
    for statement in ["ALTER SYSTEM SET autovacuum = off", "SELECT pg_reload_conf()"] {
        client.batch_execute(statement).await.unwrap();
    }
    client.batch_execute(&format!("SET test.rows = {rows}")).await.unwrap();
    client.batch_execute(include_str!("rows.sql")).await.unwrap();
    store
}

/// Returns the number of database pages that a list query reads, and its plan.
async fn cost(store: &Store, resource: Resource, query: &ListQuery) -> (i64, String) {
    let is_counted = totals::is_precounted(resource, query);
    let found = store
        .list::<Value>(
            resource,
            &ListQuery {
                is_counted,
                ..query.clone()
            },
        )
        .await
        .unwrap();
    assert!(!found.items.is_empty(), "{} {query:?}", resource.name());
    let (sql, conditions) = page_statement(resource, query, is_counted.then_some(found.total)).unwrap();
    let client = store.writer(&crate::users::authority::Bookkeeping).await.unwrap();
    let explain = format!("EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) {sql}");
    let row = client.query_one(&explain, &conditions.parameters()).await.unwrap();
    let explained: Value = row.get(0);
    let plan = &explained[0]["Plan"];
    let pages = |key: &str| plan[key].as_i64().unwrap();
    (
        pages("Shared Hit Blocks") + pages("Shared Read Blocks"),
        format!("{plan:#}"),
    )
}

/// Returns one label rule that matches few objects and one that matches nearly all.
fn label_rules() -> [FilterRule; 2] {
    let rule = |operator| FilterRule::Label {
        key: "number".into(),
        operator,
        values: vec!["77".into()],
    };
    [rule(LabelOperator::AnyOf), rule(LabelOperator::IsNot)]
}

/// Returns the queries for one `name=value` entry of the test table below.
fn narrowed(all: &ListQuery, entry: &str) -> Vec<ListQuery> {
    let (name, value) = entry.split_once('=').unwrap();
    let changed = |change: &dyn Fn(&mut ListQuery)| {
        let mut query = all.clone();
        change(&mut query);
        query
    };
    match name {
        "sort" => [false, true]
            .map(|down| changed(&|query| query.sort.push((value.into(), down))))
            .into(),
        "labels" => label_rules()
            .map(|rule| changed(&|query| query.rules.push(rule.clone())))
            .into(),
        "search" => vec![changed(&|query| query.search = Some(value.into()))],
        "search_name" => vec![changed(&|query| query.search_name = Some(value.into()))],
        field => vec![all.clone().with(field, value)],
    }
}

/// Returns the largest number of rows that one step of a plan has read.
fn max_rows_read(plan: &Value) -> f64 {
    let count = |key: &str| plan[key].as_f64().unwrap_or_default();
    let own = count("Actual Rows") + count("Rows Removed by Filter");
    let children = plan["Plans"].as_array().into_iter().flatten();
    children.map(max_rows_read).fold(own, f64::max)
}

#[tokio::test]
async fn no_list_reads_all_rows() {
    check_list_costs(10_000).await;
}

#[tokio::test]
#[ignore = "extended suite `full`; the test above has smaller tables"]
async fn no_list_reads_all_of_a_hundred_thousand_rows() {
    check_list_costs(100_000).await;
}

async fn check_list_costs(rows: u32) {
    let server = TestPostgres::start().await;
    let store = populated_store(&server, rows).await;
    let client = store.writer(&crate::users::authority::Bookkeeping).await.unwrap();
    let row = client
        .query_one(
            "SELECT id::text, (SELECT id::text FROM tasks_graphs WHERE execution_id = e.id) FROM executions e
        WHERE deployment_row_id = 7 LIMIT 1",
            &[],
        )
        .await
        .unwrap();
    drop(client);
    let execution: String = row.get(0);
    let graph: String = row.get(1);
    let uuid: String = store
        .client()
        .await
        .unwrap()
        .query_one("SELECT md5('x77')::uuid::text", &[])
        .await
        .unwrap()
        .get(0);
    // Each list is tested with its default order, and with the queries that `cfy` and the console send.
    let lists = [
        (
            Resource::BLUEPRINTS,
            "id=bp77 sort=id sort=created_at search=p7777 labels=",
        ),
        (
            Resource::DEPLOYMENTS,
            "id=dep77 blueprint_id=bp77 sort=id sort=created_at search=p7777 search_name=p7777 labels=",
        ),
        (Resource::NODES, "id=node7 deployment_id=dep77 search=rare"),
        (
            Resource::NODE_INSTANCES,
            "id=node7_77 deployment_id=dep77 node_id=node7 sort=id sort=node_id search=de77_777",
        ),
        (
            Resource::EXECUTIONS,
            &format!("id={execution} deployment_id=dep77 status=failed workflow_id=heal sort=created_at"),
        ),
        (
            Resource::EVENTS,
            &format!(
                "execution_id={execution} deployment_id=dep77 node_instance_id=rare level=error severity=error \
                 sort=reported_timestamp"
            ),
        ),
        (Resource::TASKS_GRAPHS, &format!("id={graph} execution_id={execution}")),
        (
            Resource::OPERATIONS,
            &format!("graph_id={graph} execution_id={execution}"),
        ),
        (
            Resource::AGENTS,
            "name=node7_77 node_instance_id=node7_77 deployment_id=dep77 search=de77_777",
        ),
        (
            Resource::AUDIT_LOG,
            &format!("creator_name=x77 execution_id={uuid} sort=created_at"),
        ),
        (Resource::DEPLOYMENT_GROUPS, "id=x77"),
        (Resource::MODIFICATIONS, &format!("id={uuid} deployment_id=dep77")),
        (
            Resource::UPDATES,
            "id=x77 deployment_id=dep77 sort=created_at search=x7777",
        ),
        (Resource::EXECUTION_GROUPS, &format!("id={uuid}")),
        (
            Resource::SCHEDULES,
            "id=x77 deployment_id=dep77 sort=created_at search=x7777",
        ),
        (
            Resource::DEPENDENCIES,
            "source_deployment_id=dep77 target_deployment_id=dep77",
        ),
        (Resource::LOG_BUNDLES, "id=x77 sort=created_at"),
        (
            Resource::PLUGINS,
            &format!("id={uuid} package_name=x77 sort=uploaded_at search=x7777"),
        ),
        (
            Resource::PLUGINS_UPDATES,
            &format!("id={uuid} blueprint_id=bp77 sort=created_at"),
        ),
        (Resource::SECRETS, "key=x77 sort=key search=x7777"),
        (Resource::SECRETS_PROVIDERS, "name=x77"),
        (Resource::SITES, "name=x77 sort=name search=x7777"),
        (Resource::SNAPSHOTS, "id=x77 sort=created_at search=x7777"),
        (Resource::BLUEPRINTS_FILTERS, "id=x77 sort=id search=x7777"),
        (Resource::SWITCHES, "sort=at"),
        (Resource::TENANTS, "name=x77 sort=name search=x7777"),
        (Resource::USERS, "username=x77 sort=username search=x7777"),
        (Resource::USER_GROUPS, "name=x77 sort=name search=x7777"),
        (Resource::TOKENS, "id=x77 username=x77"),
    ];
    let scopes = [
        TenantScope::All,
        TenantScope::VisibleTo {
            tenants: vec!["default_tenant".into()],
            user: "ada".into(),
        },
    ];
    for resource in [
        Resource::TENANTS_WITH_DATA,
        Resource::USERS_WITH_DATA,
        Resource::USER_GROUPS_WITH_DATA,
        Resource::DEPLOYMENTS_FILTERS,
        Resource::WEBHOOKS,
    ] {
        objects_match_their_type(&store, resource).await;
    }
    let mut too_expensive = Vec::new();
    for (resource, entries) in lists {
        objects_match_their_type(&store, resource).await;
        for scope in &scopes {
            let all = ListQuery {
                size: Some(10),
                ..ListQuery::all(scope.clone())
            };
            let filtered = entries.split(' ').flat_map(|entry| narrowed(&all, entry));
            for query in std::iter::once(all.clone()).chain(filtered) {
                too_expensive.extend(generic_plans::check_list(&store, resource, &query).await);
                let (pages, plan) = cost(&store, resource, &query).await;
                let rows_read = max_rows_read(&serde_json::from_str(&plan).unwrap());
                if pages > MAX_PAGES_READ || rows_read > f64::from(rows / 2) {
                    too_expensive.push(format!("{pages} pages for {} {query:?}\n{plan}", resource.name()));
                }
            }
        }
    }
    too_expensive.extend(generic_plans::check_lookups(&store).await);
    assert!(too_expensive.is_empty(), "{}", too_expensive.join("\n"));
    projections::ids_of_deployments_need_no_other_table(&store).await;
    projections::sorting_by_status_builds_only_the_objects_of_the_page(&store).await;
    level_filter_is_replanned_each_time(&store).await;
    deployments_are_sorted_by_a_label(&store).await;
    a_small_tenant_does_not_read_the_events_of_others(&store).await;
    event_pages_at_large_offsets_are_correct_and_cheap(&store).await;
    last_page_reports_exact_total(&store).await;
    last_page_of_large_execution_does_not_scan_later_events(&store, &execution).await;
    trigram_index_is_not_used_for_equality(&store).await;
    a_workflow_is_listed_once(&store).await;
}

/// Checks that selective filters are re-planned each time, because the costs above assume plans for the actual values.
async fn level_filter_is_replanned_each_time(store: &Store) {
    // Holding this connection leaves the pool with only one.
    let _other = store.writer(&crate::users::authority::Bookkeeping).await.unwrap();
    for (field, value, cached_statements) in [("level", "error", 0), ("node_instance_id", "rare", 1)] {
        store.pooled_client().await.unwrap().statement_cache.clear();
        let page = store
            .list::<Value>(Resource::EVENTS, &ten_from(0).with(field, value))
            .await;
        assert_eq!(page.unwrap().total, 1);
        assert_eq!(
            store.pooled_client().await.unwrap().statement_cache.size(),
            cached_statements,
            "{field}"
        );
    }
    assert!(
        ten_from(0)
            .with("is_system_workflow", "false")
            .can_use_generic_plan(Resource::EXECUTIONS)
    );
}

async fn trigram_index_is_not_used_for_equality(store: &Store) {
    let mut client = store.writer(&crate::users::authority::Bookkeeping).await.unwrap();
    let trial = client.transaction().await.unwrap();
    trial.batch_execute("DROP INDEX node_instances_id").await.unwrap();
    let plan = "EXPLAIN (FORMAT JSON) SELECT * FROM node_instances WHERE id = 'node7_777'";
    let plan: Value = trial.query_one(plan, &[]).await.unwrap().get(0);
    assert!(!plan.to_string().contains("node_instances_search"), "{plan}");
}

async fn a_workflow_is_listed_once(store: &Store) {
    let define = "UPDATE deployments SET workflows = jsonb_build_object('greet', jsonb_build_object('plugin', id))
        WHERE id IN ('dep77', 'dep78')";
    assert_eq!(
        store
            .writer(&crate::users::authority::Bookkeeping)
            .await
            .unwrap()
            .execute(define, &[])
            .await
            .unwrap(),
        2
    );
    let mut query = ten_from(0);
    query.equal.push(("id".into(), vec!["dep77".into(), "dep78".into()]));
    let listed = store
        .list_nested::<Value>(Resource::DEPLOYMENTS, &crate::NestedItem::Workflows, &[], &query)
        .await
        .unwrap();
    assert_eq!((listed.total, &listed.items[0]["name"]), (1, &"greet".into()));
}

fn ten_from(offset: i64) -> ListQuery {
    ListQuery {
        size: Some(10),
        offset,
        ..ListQuery::all(TenantScope::All)
    }
}

/// Checks that a view's objects decode into their type, and that neither has a field that the other lacks.
async fn objects_match_their_type(store: &Store, resource: Resource) {
    let mut query = ten_from(0);
    query.is_counted = false;
    let object = store.list::<Value>(resource, &query).await.unwrap().items.pop();
    let object = object.unwrap_or_else(|| panic!("{} has no rows", resource.view()));
    projections::each_field_can_be_selected_alone(store, resource).await;
    let typed = resource::round_trip(resource, object.clone());
    let typed = typed.unwrap_or_else(|error| panic!("{}: {error} in {object}", resource.view()));
    let names = |object: &Value| BTreeSet::from_iter(object.as_object().unwrap().keys().cloned());
    let stored = names(&object);
    let typed = names(&typed);
    // The service layer computes this field.
    let different = stored
        .symmetric_difference(&typed)
        .filter(|name| *name != "all_next_occurrences")
        // An event has either these two fields or `event_type`, so its type omits them when they are null.
        .filter(|name| resource != Resource::EVENTS || !["level", "logger"].contains(&name.as_str()));
    assert_eq!(different.collect::<Vec<_>>(), [""; 0], "{}", resource.view());
}

#[tokio::test]
async fn every_view_has_one_definition_that_startup_restores() {
    let server = TestPostgres::start().await;
    let store = empty_store(&server).await;
    let client = store.writer(&crate::users::authority::Bookkeeping).await.unwrap();
    client.batch_execute("DROP VIEW api_users CASCADE").await.unwrap();
    store.migrate().await.unwrap();
    let sql = "SELECT viewname::text FROM pg_views WHERE schemaname = 'public'";
    let views = client.read(sql, &[]).await.unwrap();
    let views: BTreeSet<String> = views.iter().map(|row| row.get(0)).collect();
    assert_eq!(views, crate::schema::views::names());
}

async fn deployments_are_sorted_by_a_label(store: &Store) {
    let mut query = ten_from(0);
    query.sort.push(("label:Number".into(), true));
    query
        .equal
        .push(("id".into(), ["dep10", "dep9", "dep200"].map(String::from).into()));
    let page = store.list::<Value>(Resource::DEPLOYMENTS, &query).await.unwrap();
    let ids: Vec<&Value> = page.items.iter().map(|item| &item["id"]).collect();
    assert_eq!(ids, ["dep9", "dep200", "dep10"]);
}

async fn a_small_tenant_does_not_read_the_events_of_others(store: &Store) {
    let scope = TenantScope::VisibleTo {
        tenants: vec!["other".into()],
        user: "ben".into(),
    };
    let query = ListQuery {
        size: Some(10),
        ..ListQuery::all(scope)
    };
    let (pages, plan) = cost(store, Resource::EVENTS, &query).await;
    assert!(pages <= MAX_PAGES_READ, "{plan}");
}

async fn event_pages_at_large_offsets_are_correct_and_cheap(store: &Store) {
    let changes = "DELETE FROM events WHERE message = 'line 7'; DELETE FROM deployments WHERE row_id = 3";
    store
        .writer(&crate::users::authority::Bookkeeping)
        .await
        .unwrap()
        .batch_execute(changes)
        .await
        .unwrap();
    let total = 900 * 99 + 1;
    for offset in [LARGE_OFFSET, total / 2 + 1, total - 10, total - 3, total, total + 5] {
        for is_down in [false, true] {
            let mut query = ten_from(offset);
            query.sort.push(("reported_timestamp".into(), is_down));
            let precounted = store.list::<Value>(Resource::EVENTS, &query).await.unwrap();
            // This search matches the same events, but forces them to be read and counted.
            query.search = Some("line".into());
            assert_eq!(
                precounted,
                store.list::<Value>(Resource::EVENTS, &query).await.unwrap(),
                "{offset}"
            );
            assert_eq!(precounted.total, total);
        }
    }
    let (pages, plan) = cost(store, Resource::EVENTS, &ten_from(total - 10)).await;
    assert!(pages <= MAX_PAGES_READ, "{plan}");
}

async fn last_page_reports_exact_total(store: &Store) {
    let before = store
        .list::<Value>(Resource::BLUEPRINTS, &ten_from(0))
        .await
        .unwrap()
        .total;
    let more = "INSERT INTO blueprints (tenant_name, id, created_by, state) VALUES ('other', 'last', 7, 'uploaded')";
    store
        .writer(&crate::users::authority::Bookkeeping)
        .await
        .unwrap()
        .batch_execute(more)
        .await
        .unwrap();
    let page = store
        .list::<Value>(Resource::BLUEPRINTS, &ten_from(before - 10))
        .await
        .unwrap();
    assert_eq!(page.total, before + 1);
}

async fn last_page_of_large_execution_does_not_scan_later_events(store: &Store, execution: &str) {
    let lines = |execution: &str| {
        format!(
            "INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp, message)
            SELECT gen_random_uuid(), {execution}, 'default_tenant', 'cloudify_log', clock_timestamp(), 'more'
            FROM generate_series(1, 50000)"
        )
    };
    let large = lines(&format!("'{execution}'"));
    let later = lines("md5('e1.1')::uuid");
    let analyze = "SET default_statistics_target = 400; ANALYZE events";
    let changes = format!("TRUNCATE events, event_counts; {large}; {analyze}; {later}");
    store
        .writer(&crate::users::authority::Bookkeeping)
        .await
        .unwrap()
        .batch_execute(&changes)
        .await
        .unwrap();
    let query = ten_from(49_990).with("execution_id", execution);
    let (pages, plan) = cost(store, Resource::EVENTS, &query).await;
    assert!(pages <= MAX_PAGES_READ, "{plan}");
}
