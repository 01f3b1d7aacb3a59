//! Routes for the audit log, whose parameters differ from those of other lists.

use std::time::Duration;

use axum::http::request::Parts;
use conclave_model::{
    AuditEntry, AuditFilters, AuditQuery, DeletedAuditEntries, List, ListMetadata, ListOptions, Pagination, non_empty,
};
use conclave_services::{Error, Result, Session};
use conclave_store::{AuditCursor, ListQuery, Resource, TenantScope};

use crate::authentication::authenticate;
use crate::reply::EventStream;
use crate::route_table::Route;
use crate::state::RestState;

const DEFAULT_PAGE_SIZE: i64 = 100;
/// Interval at which a stream polls for new records.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists changes, refused requests, reads of secrets and administrative commands.
        GET "/audit", AuditLogView => entries(query: StrictQuery);
        /// Streams new audit records. Each one is followed by an empty line.
        GET "/audit/stream", AuditLogView => stream(filters: StrictQuery, state: Raw, parts: Raw);
        /// Deletes the audit records before a time. Without `before`, the status is 422.
        DELETE "/audit", AuditLogTruncate => truncate(query: StrictQuery).or_status(&[422])
            .audited("truncate audit log", "since creator_name execution_id ref_table before");
    }
}

fn list_query(request: AuditQuery) -> Result<ListQuery> {
    let size = request.size.unwrap_or(DEFAULT_PAGE_SIZE);
    if size > ListOptions::MAX_SIZE || request.offset > i64::from(i32::MAX) {
        return Err(Error::bad_request(format!(
            "size must be at most {}, and offset at most {}",
            ListOptions::MAX_SIZE,
            i32::MAX
        )));
    }
    let AuditFilters {
        since,
        creator_name,
        execution_id,
    } = request.filters;
    let equal = [
        ("creator_name", creator_name),
        ("execution_id", execution_id),
        ("ref_table", request.ref_table),
    ];
    Ok(ListQuery {
        size: Some(size).filter(|size| *size > 0),
        offset: request.offset,
        is_counted: request.count != Some(false),
        sort: vec![(request.order_by.unwrap_or_else(|| "created_at".into()), request.desc)],
        range: vec![(
            "created_at".into(),
            since.unwrap_or_default(),
            request.before.unwrap_or_default(),
        )],
        equal: equal
            .into_iter()
            .filter_map(|(name, value)| Some((name.into(), vec![value?])))
            .collect(),
        ..ListQuery::all(TenantScope::All)
    })
}

async fn entries(session: &Session, request: AuditQuery) -> Result<List<AuditEntry>> {
    let query = list_query(request)?;
    let page = session.store.list(Resource::AUDIT_LOG, &query).await?;
    let pagination = Pagination {
        total: page.total,
        size: query.size.unwrap_or_default(),
        offset: query.offset,
    };
    Ok(List {
        items: page.items,
        metadata: ListMetadata {
            pagination,
            filtered: None,
        },
    })
}

async fn truncate(session: &Session, request: AuditQuery) -> Result<DeletedAuditEntries> {
    if non_empty(request.before.as_deref()).is_none() {
        return Err(
            Error::bad_request("before is missing: it gives the time up to which records are deleted").with_status(422),
        );
    }
    let deleted = session
        .store
        .audit_truncate(&session.writable_cluster()?, &list_query(request)?)
        .await?;
    Ok(DeletedAuditEntries { deleted })
}

/// The stream ends when the node shuts down or the caller loses the permission.
async fn stream(session: &Session, filters: AuditFilters, state: RestState, request: Parts) -> Result<EventStream> {
    let mut cursor = session.store.audit_cursor(filters.since.as_deref()).await?;
    (cursor.creator, cursor.execution) = (filters.creator_name, filters.execution_id);
    let chunks = futures::stream::unfold((state, request, cursor), |(state, request, mut cursor)| async move {
        let text = state
            .shutdown
            .run_until(next_records(&state, &request, &mut cursor))
            .await??;
        Some((text, (state, request, cursor)))
    });
    Ok(EventStream::new(chunks))
}

async fn next_records(state: &RestState, request: &Parts, cursor: &mut AuditCursor) -> Option<String> {
    loop {
        let poll = async {
            authenticate(request, state, conclave_auth::Permission::AuditLogView.into()).await?;
            Ok::<_, Error>(state.store.audit_next(cursor).await?)
        };
        match poll.await {
            Ok(records) if !records.is_empty() => return Some(records.join("\n\n") + "\n\n"),
            Err(error) if !error.is_transient() => {
                tracing::info!(%error, "an audit log stream failed");
                return None;
            }
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
