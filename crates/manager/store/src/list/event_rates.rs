//! Counts events per minute.

use conclave_model::EventRate;
use tokio_postgres::types::Json;

use super::{ListQuery, Resource, conditions};
use crate::{Store, StoreError};

impl Store {
    /// Counts the events that match a query in each of the last 60 minutes, oldest first.
    pub async fn event_rates(&self, query: &ListQuery) -> Result<Vec<EventRate>, StoreError> {
        let mut conditions = conditions(Resource::EVENTS, query)?;
        let in_minute = "reported_timestamp >= minute AND reported_timestamp < minute + interval '1 minute'";
        conditions.clauses.push(in_minute.into());
        let filter = conditions.where_clause();
        let limit = EventRate::MAX_COUNT;
        let count =
            |more: &str| format!("(SELECT count(*) FROM (SELECT FROM api_events{filter}{more} LIMIT {limit}) counted)");
        let sql = format!(
            "SELECT jsonb_build_object('minute', api_time(minute), 'events', {}, 'errors', {}) AS rate
            FROM (SELECT date_trunc('minute', now()) - ago * interval '1 minute' AS minute
                FROM generate_series(0, 59) ago) minutes
            ORDER BY minute",
            count(""),
            count(" AND severity = 'error'")
        );
        let client = self.client().await?;
        let rows = conditions.query(&client, &sql).await?;
        Ok(rows.iter().map(|row| row.get::<_, Json<EventRate>>("rate").0).collect())
    }
}
