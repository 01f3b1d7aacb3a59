//! Routes for the webhooks of a tenant (docs/applications/automation.md#webhooks).

use conclave_model::Webhook;
use conclave_services::Session;

use crate::list::list;
use crate::route_table::Route;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists webhooks, without their URLs and secrets.
        GET "/webhooks", WebhookList => list<Webhook>(selection: Raw);
        /// Returns a webhook, without its URL and secret.
        GET "/webhooks/{name}", WebhookList => Session::get<Webhook>(name: Path);
        /// Creates a webhook or replaces its settings. The response has the secret for the signature.
        PUT "/webhooks/{name}", WebhookCreate => Session::webhook_put(name: Path, request: SecretBody)
            .audited("save webhook", "url:hidden format events workflows labels secret:hidden authorization:hidden \
                console_url:hidden ca_cert:hidden");
        /// Changes some settings of a webhook, and keeps the others.
        PATCH "/webhooks/{name}", WebhookCreate => Session::webhook_update(name: Path, request: SecretBody)
            .audited("update webhook", "url:hidden format events workflows labels authorization:hidden \
                console_url:hidden ca_cert:hidden").checkable();
        /// Deletes a webhook and its pending deliveries.
        DELETE "/webhooks/{name}", WebhookDelete => Session::webhook_delete(name: Path).audited("delete webhook", "")
            .checkable();
        /// Lists the last 1,000 deliveries of a webhook, newest first.
        GET "/webhooks/{name}/deliveries", WebhookList => Session::webhook_deliveries(name: Path);
        /// Sends a test event, and returns the result.
        POST "/webhooks/{name}/test", WebhookCreate => Session::webhook_test(name: Path).expensive().without_retry()
            .audited("test webhook", "").checkable();
    }
}
