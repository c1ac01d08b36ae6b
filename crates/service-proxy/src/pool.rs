//! HTTP/1.1 connections to one instance.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::limits::MAX_BUFFER_BYTES;
use crate::request::RequestBody;
use crate::{Connector, Instance, lock};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Fewer than the pending resets that an agent tolerates.
const MAX_CONNECTING: usize = 16;
/// Below the keep-alive timeouts of common servers (gunicorn's is 2 s), so that none closes a connection under a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// After a failed connection, other instances are preferred for this long.
const FAILURE_PENALTY: Duration = Duration::from_secs(10);

pub struct Pool {
    pub instance: Instance,
    pub active: AtomicU32,
    connector: Connector,
    connecting: Arc<Semaphore>,
    idle: Mutex<Vec<(Instant, Connection)>>,
    failure: Mutex<Option<(Instant, String)>>,
}

pub struct Connection {
    sender: SendRequest<RequestBody>,
    is_undelivered: Arc<AtomicBool>,
    is_draining: Arc<AtomicBool>,
}

pub struct SendError {
    pub message: String,
    /// None of the request has reached the instance.
    pub is_unsent: bool,
}

impl Pool {
    pub fn new(instance: Instance, connector: Connector) -> Self {
        let connecting = Arc::new(Semaphore::new(MAX_CONNECTING));
        let (active, idle, failure) = Default::default();
        Self { instance, active, connector, connecting, idle, failure }
    }

    /// When a connection last failed, if that was recent.
    pub fn failed_at(&self) -> Option<Instant> {
        lock(&self.failure).as_ref().map(|(at, _)| *at).filter(|at| at.elapsed() < FAILURE_PENALTY)
    }

    pub fn close_expired(&self) {
        lock(&self.idle).retain(|(since, _)| since.elapsed() < IDLE_TIMEOUT);
    }

    pub fn take_idle(&self) -> Option<Connection> {
        let mut idle = lock(&self.idle);
        std::iter::from_fn(|| idle.pop())
            .filter(|(since, _)| since.elapsed() < IDLE_TIMEOUT)
            .map(|(_, connection)| connection)
            .find(|it| it.sender.is_ready() && !it.is_draining.load(Ordering::Relaxed))
    }

    /// Pools the connection once its response has ended.
    pub fn recycle(self: Arc<Self>, mut connection: Connection) {
        tokio::spawn(async move {
            if connection.sender.ready().await.is_ok() {
                lock(&self.idle).push((Instant::now(), connection));
            }
        });
    }

    /// Opens a connection, through `dedicated` if given.
    pub async fn connect(self: Arc<Self>, dedicated: Option<Connector>) -> Result<Connection, String> {
        let queued = Instant::now();
        let turn = self.connecting.clone().acquire_owned().await;
        if let Some((_, error)) = lock(&self.failure).as_ref().filter(|(at, _)| *at > queued) {
            return Err(error.clone());
        }
        // In a task, so that a failure is recorded even if every client gives up first.
        let task = tokio::spawn(async move {
            let result = Connection::open(dedicated.as_ref().unwrap_or(&self.connector)).await;
            *lock(&self.failure) = result.as_ref().err().map(|error| (Instant::now(), error.clone()));
            drop(turn);
            result
        });
        task.await.map_err(|error| error.to_string())?
    }
}

impl Connection {
    async fn open(connector: &Connector) -> Result<Self, String> {
        let tunnel = timeout(CONNECT_TIMEOUT, connector()).await.map_err(|_| "its agent does not respond")?;
        let tunnel = tunnel.map_err(|status| status.message().to_owned())?;
        let (is_undelivered, is_draining) = (tunnel.is_undelivered.clone(), tunnel.is_draining.clone());
        let handshake = http1::Builder::new().max_buf_size(MAX_BUFFER_BYTES).handshake(TokioIo::new(tunnel)).await;
        let (sender, driver) = handshake.map_err(|error| error.to_string())?;
        tokio::spawn(driver);
        Ok(Self { sender, is_undelivered, is_draining })
    }

    pub async fn send(&mut self, request: Request<RequestBody>) -> Result<Response<Incoming>, SendError> {
        self.sender.try_send_request(request).await.map_err(|mut error| SendError {
            is_unsent: error.take_message().is_some() || self.is_undelivered.load(Ordering::Relaxed),
            message: error.into_error().to_string(),
        })
    }
}
