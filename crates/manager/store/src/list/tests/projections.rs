//! Checks lists that select only some fields.

use serde_json::Value;

use super::{cost, ten_from};
use crate::{Resource, Store};

pub(super) async fn each_field_can_be_selected_alone(store: &Store, resource: Resource) {
    let view = resource.view();
    let first_object = async |fields: Option<Vec<String>>| {
        let mut query = ten_from(0);
        query.size = Some(1);
        query.is_counted = false;
        query.fields = fields;
        store.list::<Value>(resource, &query).await.expect(view).items.remove(0)
    };
    let whole = first_object(None).await;
    // These views add their fields to a row or to another object.
    let has_base_object = view.ends_with("_with_data")
        || [Resource::SWITCHES, Resource::LOG_BUNDLES, Resource::EVENTS].contains(&resource);
    for (name, value) in whole.as_object().unwrap() {
        let part = first_object(Some(vec![name.clone()])).await;
        assert_eq!(part.get(name), Some(value), "{view}.{name}");
        assert!(
            has_base_object || part.as_object().unwrap().len() == 1,
            "{view}: {part}"
        );
    }
    assert!(first_object(Some(vec!["unknown".into()])).await.is_object(), "{view}");
}

pub(super) async fn ids_of_deployments_need_no_other_table(store: &Store) {
    let mut query = ten_from(0);
    query.fields = Some(vec!["id".into()]);
    let (_, plan) = cost(store, Resource::DEPLOYMENTS, &query).await;
    for table in ["executions", "node_instances", "blueprints", "deployments_below"] {
        assert!(!plan.contains(table), "{plan}");
    }
    let mut by_status = query.with("id", "dep77").with("deployment_status", "good");
    by_status.size = None;
    let page = store.list_unparsed(Resource::DEPLOYMENTS, &by_status).await;
    assert_eq!(page.unwrap().total, 1);
}

pub(super) async fn sorting_by_status_builds_only_the_objects_of_the_page(store: &Store) {
    let mut query = ten_from(0);
    query.sort = vec![("deployment_status".into(), false)];
    let (statement, _) = super::super::page_statement(Resource::DEPLOYMENTS, &query, None).unwrap();
    let (_, candidates) = statement.split_once("ANY(ARRAY(").unwrap();
    assert!(!candidates.contains("drifted_instances") && !candidates.contains("FROM api_deployments"));
    let page = store.list::<Value>(Resource::DEPLOYMENTS, &query).await.unwrap();
    let statuses = Vec::from_iter(
        page.items
            .iter()
            .map(|item| item["deployment_status"].as_str().unwrap()),
    );
    assert!(statuses.len() == 10 && statuses.is_sorted(), "{statuses:?}");
}
