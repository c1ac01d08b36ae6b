//! Posts notices to the operator's webhook. Its URL is a credential, and must appear in no log or message.

use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use std::{fs, thread};

use proto::Secret;
use statemachine::JobId;
use ureq::http::Uri;
use ureq::{Error, Proxy};

use super::NoticeKind;
use super::digest::Digest;
use crate::leader::http_client::HttpClient;
use crate::mutex::locked;

const POST_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before each attempt to post a message.
const ATTEMPT_DELAYS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(5), Duration::from_secs(60)];

#[derive(Clone, Debug)]
pub struct WebhookOptions {
    url: Secret,
    /// Empty = all.
    kinds: Vec<NoticeKind>,
}

impl WebhookOptions {
    pub fn load(url_file: &Path, kinds: Vec<NoticeKind>) -> Result<Self, String> {
        // Not even the path is shown: it may be the URL, given by mistake.
        let text = fs::read_to_string(url_file).map_err(|error| format!("cannot read the file: {error}"))?;
        let url = text.trim_start_matches('\u{feff}').trim();
        let is_http = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host() != Some("");
        if !url.parse().is_ok_and(is_http) {
            return Err("the file must contain a single https:// or http:// URL".to_owned());
        }
        Ok(Self { url: url.to_owned().into(), kinds })
    }
}

/// Outlives terms. Its thread exits after the last clone is dropped.
#[derive(Clone)]
pub struct Webhook {
    kinds: Vec<NoticeKind>,
    digest: Arc<Mutex<Digest>>,
}

impl Webhook {
    pub fn start(WebhookOptions { url, kinds }: WebhookOptions) -> Self {
        let digest = Arc::default();
        let pending = Arc::downgrade(&digest);
        // Not a blocking task, which the runtime would wait for at shutdown.
        thread::spawn(move || deliver(&url, &pending));
        Self { kinds, digest }
    }

    pub(super) fn queue(&self, kind: NoticeKind, array: Option<JobId>, line: String) {
        if self.kinds.is_empty() || self.kinds.contains(&kind) {
            locked(&self.digest).add(kind, array, line, Instant::now());
        }
    }
}

fn deliver(url: &Secret, digest: &Weak<Mutex<Digest>>) {
    let client = HttpClient::new(Proxy::try_from_env());
    while let Some(payload) = digest.upgrade().map(|digest| locked(&digest).take(Instant::now())) {
        if let Some(Err(error)) = payload.map(|payload| post(&client, url, &payload)) {
            tracing::warn!(error, "failed to post to the webhook; the notices are dropped");
        }
        thread::sleep(POST_INTERVAL);
    }
}

fn post(client: &HttpClient, url: &Secret, payload: &str) -> Result<(), String> {
    let mut failure = String::new();
    for delay in ATTEMPT_DELAYS {
        thread::sleep(delay);
        failure = match client.post_json(url.expose(), payload) {
            Ok(200..300) => return Ok(()),
            Ok(status @ (429 | 500..)) => format!("HTTP status {status}"),
            Ok(status) => return Err(format!("HTTP status {status}")),
            Err(Error::BadUri(_)) => return Err("invalid URL".to_owned()),
            Err(error) => error.to_string(),
        };
    }
    Err(failure)
}
