CREATE INDEX CONCURRENTLY executions_ended ON executions (deployment_row_id, ended_at);
