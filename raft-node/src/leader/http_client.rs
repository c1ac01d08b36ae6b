//! The leader's blocking HTTP(S) client, for the webhook and the trace collector.

use std::sync::Arc;
use std::time::Duration;

use ureq::tls::{Certificate, TlsConfig};
use ureq::{Agent, Error, Proxy};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Trusts the system's root certificates, and follows no redirects.
pub(super) struct HttpClient(Agent);

impl HttpClient {
    #[allow(deprecated, reason = "ring is the only provider in this build")]
    pub(super) fn new(proxy: Option<Proxy>) -> Self {
        let roots = rustls_native_certs::load_native_certs().certs;
        let tls = TlsConfig::builder()
            .root_certs(roots.iter().map(|der| Certificate::from_der(der).to_owned()).into())
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = Agent::config_builder().tls_config(tls.build()).timeout_global(Some(REQUEST_TIMEOUT));
        Self(config.proxy(proxy).max_redirects(0).http_status_as_error(false).build().into())
    }

    /// Returns the response's status code.
    pub(super) fn post_json(&self, url: &str, body: &str) -> Result<u16, Error> {
        Ok(self.0.post(url).content_type("application/json").send(body)?.status().as_u16())
    }
}
