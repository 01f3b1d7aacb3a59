//! The health of deployments (docs/applications/console.md#deployment-health).
//!
//! Triggers mark each deployment that changes. The leader assesses the marked ones in the background, and a request
//! first assesses those that are still marked, so that it reflects every earlier change.

mod components;
mod records;
mod rules;

use std::collections::HashMap;

use conclave_model::{HealthFilters, HealthReport, HealthStatus, List};
use conclave_store::{Assessor, HealthAssessment, ListQuery, StaleDeployments, TenantScope};

use crate::{Result, Services, Session};

impl Session {
    /// Returns a page of deployments with their health. The default order is most urgent first.
    pub async fn deployment_health(&self, query: &ListQuery, filters: HealthFilters) -> Result<HealthReport> {
        // The page must also open while the database rejects writes.
        if let Err(error) = self.update_health_summaries().await {
            let error = error.log_message();
            tracing::warn!(
                error,
                "failed to assess changed deployments; listing them by their earlier health"
            );
        }
        let uncertain = self.store.health_depending_on_viewer(query, &filters).await?;
        let mut overrides = Vec::new();
        for assessed in self.assess_deployments(&query.scope, &uncertain).await? {
            if assessed.health.status != HealthStatus::Failed {
                overrides.push((assessed.row_id, assessed.health.status));
            }
        }
        let selected = self.store.health_page(query, &filters, &overrides).await?;
        let mut details = HashMap::new();
        for assessed in self.assess_deployments(&query.scope, &selected.row_ids).await? {
            details.insert(assessed.row_id, assessed.health);
        }
        let items = selected.row_ids.iter().filter_map(|row_id| details.remove(row_id));
        let mut page = List::complete(items.collect());

        let counts = selected.counts;
        let total = selected.total;
        page.metadata.pagination.total = total;
        page.metadata.pagination.size = query.size.unwrap_or(total);
        page.metadata.pagination.offset = query.offset;
        Ok(HealthReport { page, counts })
    }
}

impl Services {
    /// Assesses one batch of the changed deployments, and queues their webhook events. Returns whether more remain.
    pub async fn report_health_changes(&self) -> Result<bool> {
        let stale = self.store.health_stale(Assessor::Leader, i64::MAX).await?;
        if stale.has_new_results {
            self.store.execution_results_merge().await?;
        }
        self.assess_batch(stale).await
    }

    /// Assesses the deployments that changed before this call. Later changes do not prolong it.
    async fn update_health_summaries(&self) -> Result<()> {
        let mut last_mark = i64::MAX;
        loop {
            let stale = self.store.health_stale(Assessor::Request, last_mark).await?;
            last_mark = last_mark.min(stale.last_mark);
            if !self.assess_batch(stale).await? {
                return Ok(());
            }
        }
    }

    /// Returns whether more remains to do, which includes that another manager's assessment came first.
    async fn assess_batch(&self, stale: StaleDeployments) -> Result<bool> {
        if stale.row_ids.is_empty() {
            return Ok(false);
        }
        let mut assessment = HealthAssessment::default();
        for assessed in self.assess_deployments(&TenantScope::All, &stale.row_ids).await? {
            assessment.add_summary(assessed.row_id, &assessed.health, assessed.depends_on_viewer);
            if stale.assessor == Assessor::Leader {
                let previous = assessed.record.as_ref();
                let change = records::change(previous, assessed.health, assessed.has_working_component);
                assessment.changes.extend(change);
            }
        }
        let is_stored = self.store.health_store(&stale, &assessment).await?;
        Ok(stale.has_more || !is_stored)
    }
}
