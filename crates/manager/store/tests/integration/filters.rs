//! Tests filter rules and saved filters against a real PostgreSQL server.

use conclave_store::{
    FilterKey, FilterRule, LabelOperator, ListQuery, NewBlueprint, NewFilter, Operator, Resource, StoreError,
    TenantScope, TenantUser, Visibility,
};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::proofs;
use conclave_types::ExecutionId;
use serde_json::json;
use uuid::Uuid;

const TENANT: &str = "default_tenant";

fn admin() -> TenantUser {
    TenantUser {
        tenant: TENANT.into(),
        user: "admin".into(),
    }
}

#[tokio::test]
async fn rules_filter_by_labels_and_fields() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let label = |key: &str, value: &str| json!({"key": key, "value": value});
    for (id, labels) in [
        ("a_b", json!([label("team", "roses"), label("team", "tulips")])),
        ("axb", json!([label("team", "roses")])),
        ("c", json!([label("tier", "roses")])),
    ] {
        let blueprint = NewBlueprint {
            tenant: proofs::tenant(TENANT),
            id: id.into(),
            visibility: Visibility::TENANT,
            main_file_name: "blueprint.yaml".into(),
            description: None,
            plan: Ok(json!({})),
            labels: serde_json::from_value(labels).unwrap(),
            upload_execution: ExecutionId(Uuid::now_v7()),
        };
        store.blueprint_create(&blueprint).await.unwrap();
    }
    let by_label = |operator, values: &[&str]| FilterRule::Label {
        key: "team".into(),
        operator,
        values: values.iter().map(|value| (*value).to_owned()).collect(),
    };
    let by_field = |operator, value: &str| FilterRule::Field {
        field: "id".into(),
        operator,
        values: vec![value.into()],
    };
    for (rule, expected) in [
        (by_label(LabelOperator::AnyOf, &["tulips", "none"]), vec!["a_b"]),
        (by_label(LabelOperator::NotAnyOf, &["roses"]), vec!["a_b"]),
        (by_label(LabelOperator::IsNot, &["tulips"]), vec!["axb", "c"]),
        (by_label(LabelOperator::IsNull, &[]), vec!["c"]),
        (by_label(LabelOperator::IsNotNull, &[]), vec!["a_b", "axb"]),
        (by_label(LabelOperator::AnyOf, &["' OR true --"]), vec![]),
        (by_field(Operator::Contains, "_"), vec!["a_b"]),
        (by_field(Operator::NotContains, "_"), vec!["axb", "c"]),
        (by_field(Operator::StartsWith, "A"), vec!["a_b", "axb"]),
        (by_field(Operator::NotAnyOf, "c"), vec!["a_b", "axb"]),
        (FilterRule::any_of("id", vec!["c' OR 'a' = 'a".into()]), vec![]),
    ] {
        let query = ListQuery {
            rules: vec![rule],
            ..ListQuery::all(TenantScope::from(&admin()))
        };
        let page = store
            .list::<serde_json::Value>(Resource::BLUEPRINTS, &query)
            .await
            .unwrap();
        let ids: Vec<&str> = page.items.iter().filter_map(|item| item["id"].as_str()).collect();
        assert_eq!(ids, expected, "{:?}", query.rules);
        assert_eq!(page.filtered, Some(3 - expected.len() as i64));
    }
    // With a join for each rule, PostgreSQL would plan this query for minutes.
    let mut rules = vec![by_label(LabelOperator::IsNotNull, &[]); 1000];
    rules.push(by_label(LabelOperator::IsNot, &["tulips"]));
    let query = ListQuery {
        rules,
        ..ListQuery::all(TenantScope::from(&admin()))
    };
    let page = store.list::<serde_json::Value>(Resource::BLUEPRINTS, &query).await;
    assert_eq!(
        Vec::from_iter(page.unwrap().items.iter().map(|item| &item["id"])),
        ["axb"]
    );
}

#[tokio::test]
async fn filter_update_replaces_only_rules_of_the_same_type() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let rule = |kind: &str, key: &str| json!({"key": key, "values": ["x"], "operator": "any_of", "type": kind});
    let new = NewFilter {
        tenant: proofs::tenant(TENANT),
        id: "mine".into(),
        visibility: Visibility::PRIVATE,
        rules: json!([rule("label", "a"), rule("attribute", "id")]),
    };
    let kind = Resource::DEPLOYMENTS_FILTERS;
    store.filter_create(kind, &new).await.unwrap();
    assert!(matches!(
        store.filter_create(kind, &new).await,
        Err(StoreError::Conflict(_))
    ));
    store.filter_create(Resource::BLUEPRINTS_FILTERS, &new).await.unwrap();
    let key = FilterKey {
        filters: kind,
        id: "mine".into(),
    };
    let mine = store.writable_resource(proofs::tenant(TENANT), &key).await.unwrap();
    let labels = json!([rule("label", "b"), rule("label", "c")]);
    store.filter_update(&mine, Some(&labels), None).await.unwrap();
    store
        .filter_update(&mine, None, Some(Visibility::TENANT))
        .await
        .unwrap();
    let now = store
        .resource_get::<serde_json::Value>(kind, &TenantScope::from(&admin()), "mine")
        .await
        .unwrap();
    assert_eq!(
        (&now["labels_filter_rules"], &now["visibility"]),
        (&labels, &json!("tenant"))
    );
    assert_eq!(now["attrs_filter_rules"], json!([rule("attribute", "id")]));
    assert_eq!(now["value"].as_array().unwrap().len(), 3);
    store.filter_delete(&mine).await.unwrap();
    assert!(matches!(store.filter_delete(&mine).await, Err(StoreError::NotFound(_))));
}
