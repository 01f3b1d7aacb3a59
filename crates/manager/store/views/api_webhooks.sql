CREATE OR REPLACE VIEW api_webhooks AS
SELECT w.name, w.tenant_name, w.created_at, 'tenant'::text AS visibility, u.username AS created_by,
    jsonb_build_object(
        'name', w.name, 'tenant_name', w.tenant_name, 'created_by', u.username, 'created_at', api_time(w.created_at),
        'host', w.host, 'format', w.format, 'events', w.events, 'workflows', w.workflows, 'labels', w.labels,
        'console_url', w.console_url, 'secret', NULL,
        'pending', (SELECT count(*) FROM health.webhook_deliveries WHERE webhook_row_id = w.row_id AND state = 'pending'),
        'recent_deliveries', ARRAY(SELECT api_webhook_delivery(d) FROM health.webhook_deliveries d
            WHERE position IN (SELECT webhook_log(w.row_id, 10)) ORDER BY position DESC)) AS object
FROM webhooks w
JOIN users u ON u.id = w.created_by;
