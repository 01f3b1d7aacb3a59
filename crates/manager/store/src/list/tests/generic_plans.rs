//! Checks the generic plans on large tables. `EXPLAIN` would plan for the parameter values, so these checks run the
//! real statements and count the rows that they read.

use futures::future::BoxFuture;

use crate::users::authority::Bookkeeping;
use crate::{ListQuery, Resource, Store, StoreError, TenantScope, TenantUser, request_transaction};

/// The large tables have at least twice as many rows.
const MAX_ROWS_READ: i64 = 5000;

/// Returns a complaint if `work` reads too many rows and index entries.
async fn check<T: Send>(store: &Store, name: &str, work: BoxFuture<'_, Result<T, StoreError>>) -> Option<String> {
    let count = "SELECT sum(pg_stat_get_xact_tuples_returned(oid))::bigint FROM pg_class WHERE oid >= 16384";
    // The transaction keeps all statements in one session, and keeps that from resetting its counts.
    let measure = async {
        let client = store.writer(&Bookkeeping).await?;
        let before: i64 = client.write_one(count, &[]).await?.get(0);
        work.await?;
        let after: i64 = client.read_one(count, &[]).await?.get(0);
        Ok::<_, StoreError>(after - before)
    };
    let rows = request_transaction::run(Box::pin(measure)).await.expect(name);
    (rows > MAX_ROWS_READ).then(|| format!("the generic plan reads {rows} rows for {name}"))
}

pub(super) async fn check_list(store: &Store, resource: Resource, query: &ListQuery) -> Option<String> {
    if !query.can_use_generic_plan(resource) {
        return None;
    }
    let mut query = query.clone();
    query.is_counted = false;
    let name = format!("{} {query:?}", resource.name());
    check(store, &name, Box::pin(store.list_unparsed(resource, &query))).await
}

pub(super) async fn check_lookups(store: &Store) -> Vec<String> {
    let reader = TenantUser {
        tenant: "default_tenant".into(),
        user: "ada".into(),
    };
    let tenant = &reader.tenant;
    let scope = TenantScope::from(&reader);
    let mut complaints = Vec::new();
    macro_rules! check {
        ($lookup:expr) => {
            complaints.extend(check(store, stringify!($lookup), Box::pin($lookup)).await)
        };
    }
    check!(store.user_find_for_request(&reader.user, Some(tenant)));
    check!(store.token_find(&"x77".into(), Some(tenant)));
    check!(store.execution_token_find("unknown", None));
    check!(store.secret_get(&reader, &"x77".into()));
    check!(store.blueprint_plan_if_changed(&reader, &"bp77".into(), None));
    check!(store.deployment_info_get_visible(&reader, &"dep77".into()));
    check!(store.instance_ids_taken(tenant, &["node7_77"]));
    check!(store.plugins_usable(tenant, Some("x77")));
    check!(store.executions_claimable(&[]));
    let fields = ["tenant_name".to_owned()];
    for (resource, id) in [
        (Resource::BLUEPRINTS, "bp77"),
        (Resource::DEPLOYMENTS, "dep77"),
        (Resource::NODE_INSTANCES, "node7_77"),
        (Resource::SECRETS, "x77"),
    ] {
        check!(store.find_visible_row(resource, &scope, id, "object"));
        check!(store.resource_get_fields(resource, &scope, id, Some(&fields)));
        check!(store.visibility_by_id(resource, &scope, Some(tenant), Some(id)));
    }
    complaints
}
