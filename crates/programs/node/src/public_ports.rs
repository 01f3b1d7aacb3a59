//! What the user-facing ports need besides the API: the redirect from HTTP, the CA download, and reloading the
//! operator's certificate.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Json, Router};
use conclave_config::NodeConfig;
use conclave_net::{Acceptor, CaBundle, PublicCertificate};
use conclave_runtime::job::{self, Job};
use conclave_runtime::{Live, Tasks};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;

use crate::preflight::load_certificate;
use conclave_settings::LiveSettings;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Limits on plain HTTP connections, which anyone can open.
const MAX_CONNECTIONS: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Responds to plain HTTP requests with a redirect to `https_port`. The node runs without this if the port is taken.
pub(crate) async fn redirect(address: SocketAddr, https_port: u16, own_host: String) {
    let Some(listener) = crate::loopback::listen("ports.redirect", address).await else {
        return;
    };
    let router =
        Router::new().fallback(async move |request: Request| redirect_response(&request, https_port, &own_host));
    let service = hyper_util::service::TowerToHyperService::new(router);
    let acceptor = Acceptor::new("redirect", listener);
    let connections = futures::stream::unfold(acceptor, async |mut acceptor| {
        Some((acceptor.next_connection().await, acceptor))
    });
    futures::StreamExt::for_each_concurrent(connections, MAX_CONNECTIONS, |(stream, _)| {
        let service = service.clone();
        async move {
            let stream = TokioIo::new(stream);
            let mut builder = hyper::server::conn::http1::Builder::new();
            let serving = builder
                .timer(TokioTimer::new())
                .keep_alive(false)
                .serve_connection(stream, service);
            if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await {
                tracing::debug!(%error, "a connection on ports.redirect ended early");
            }
        }
    })
    .await;
}

fn redirect_response(request: &Request, https_port: u16, own_host: &str) -> Response {
    // `cfy` switches its profile to HTTPS when it gets this error, as it does with Cloudify.
    if request.uri().path().starts_with("/api/") {
        let error = json!({
            "message": "SSL must be enabled to access the REST API",
            "error_code": "SSL_REQUIRED",
            "server_traceback": null,
        });
        return (StatusCode::BAD_REQUEST, Json(error)).into_response();
    }
    let requested = request
        .headers()
        .get(header::HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let host = requested.map_or_else(|| conclave_net::url_host(own_host), |host| host.host().to_owned());
    let port = if https_port == 443 {
        String::new()
    } else {
        format!(":{https_port}")
    };
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    Redirect::permanent(&format!("https://{host}{port}{path}")).into_response()
}

/// Returns the route `/ca.pem`, which needs no login. It has every certificate that a client of this node must trust.
pub(crate) fn ca_download(cluster: CaBundle, public: Live<Option<PublicCertificate>>) -> Router {
    let download = async move || {
        let own = public
            .get()
            .as_ref()
            .map(PublicCertificate::authority_pem)
            .unwrap_or_default();
        (
            [(header::CONTENT_TYPE, "application/x-pem-file")],
            format!("{}{own}", cluster.pem()),
        )
    };
    Router::new().route("/ca.pem", axum::routing::get(download))
}

/// Loads the operator's certificate, and reloads it when its settings or its files change. Invalid files leave the
/// previous certificate in use.
pub(crate) fn start_certificate(
    settings: &LiveSettings,
    tasks: &Tasks,
) -> anyhow::Result<Live<Option<PublicCertificate>>> {
    let start = |config: &NodeConfig, tasks: &Tasks| {
        let certificate = load_certificate(config)?;
        if let Some(certificate) = certificate.clone() {
            let job = Job::new("certificate reload").every(RELOAD_INTERVAL);
            tasks.spawn_job(job, job::from_fn(certificate, reload_certificate));
        }
        Ok(certificate)
    };
    settings.restart_on_change("certificate settings", tasks, |config| config.tls.clone(), start)
}

async fn reload_certificate(certificate: PublicCertificate) -> anyhow::Result<()> {
    let reloaded = certificate.reload();
    if reloaded.context("failed to reload tls.certificate_file; keeping the previous certificate")? {
        tracing::info!(until = %certificate.validity().until, "reloaded tls.certificate_file");
    }
    Ok(())
}
