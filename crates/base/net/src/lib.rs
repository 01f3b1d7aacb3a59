//! Node identity and encryption: the cluster's certificate authority (CA), node certificates, and the TLS
//! configurations for nodes and clients.
//!
//! This is the only crate that uses rustls directly. It also has the HTTP client, which [`download()`] uses for
//! user-supplied URLs, and [`ManagerClient`], which fails over between managers.
//!
//! A node's certificate contains its identity as a DNS name, `node-<id>.<cluster id>.conclave.internal`. Clients verify
//! that exact name, so the handshake fails if an address now belongs to another node.

mod acceptor;
mod address;
mod address_book;
mod aead;
mod ca_bundle;
mod certificate_authority;
mod client;
mod connection_limit;
mod credentials;
mod database_tls;
mod dialer;
mod download;
mod drain_body;
mod egress_filter;
mod error;
mod first_byte_timeout;
mod http_failure;
mod https_client;
mod identity;
mod insecure_hosts;
mod join_token;
mod key;
mod manager_client;
mod member_keys;
mod name_cache;
mod probe;
mod progress_body;
mod proxy;
mod public_certificate;
mod read_ahead;
mod reusable_token;
mod server;
mod socket_options;
mod tls;
mod trust;
mod user_connector;
mod verifiers;
mod webhook;

pub use acceptor::{Acceptor, Listener};
pub use address::{host_port, is_host, split_host_port, url_host};
pub use address_book::{AddressBook, MovedAddress};
pub use aead::EncryptionKey;
pub use ca_bundle::CaBundle;
pub use certificate_authority::{CA_RENEWAL_NOTICE, CertificateAuthority, HostName};
pub use client::{ExternalConnector, PeerConnector, PeerStream, discovery_channel, join_channel};
pub use credentials::{Credentials, Validity};
pub use dialer::{FULL_SIZE_PROBE_BYTES, dial};
pub use download::{DownloadError, DownloadLimits, download, resolve_url};
pub use egress_filter::EgressFilter;
pub use error::NetError;
pub use http_failure::{HttpFailure, retry_after, short_reason};
pub use https_client::{BufferedResponse, HttpsClient, TrustedCas};
pub use identity::{NodeIdentity, PeerIdentity, new_key_and_request};
pub use insecure_hosts::{
    TlsRequired, check_credential_url, check_insecure_host, insecure_hosts, set_insecure_hosts, url_has_credentials,
};
pub use join_token::{JoinSecret, sha256_hex};
pub use key::ClusterKey;
pub use manager_client::{ApiAccess, FailoverOptions, ManagerClient, ManagerError, ManagerRequest};
pub use member_keys::{FIRST_GENERATION, Generation, Generations, MemberKeys};
pub use name_cache::{ResolvedNames, last_known_addresses, resolve, resolve_uncached, store_resolved_names};
pub use probe::{ProbeClient, ProbeTls};
pub use public_certificate::PublicCertificate;
pub use read_ahead::ReadAhead;
pub use reusable_token::{Challenge, ProofKey, ReusableToken};
pub use server::{AcceptedStream, ConnectionServer, accept_peers, bind, serve};
pub use socket_options::configure_dialed;
pub use tls::{ServerTls, external_client, install_crypto_provider, user_client};
pub use user_connector::UserConnector;
pub use webhook::{InvalidWebhook, WebhookFailure, WebhookMessage, WebhookReceiver};
