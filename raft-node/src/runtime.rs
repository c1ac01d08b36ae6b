//! The runtimes of Raft and of users' requests, and a place for blocking work.

use std::io;

use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinError;

/// Threads of Raft's own runtime, which keeps the APIs from delaying Raft. Its work is mostly sequential: a second
/// thread helps only where cores are idle, otherwise the two just wake each other in turn.
fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 4).clamp(1, 2))
}

/// Runs blocking work on a thread of its own, whatever runtime the caller has.
pub async fn on_own_thread(work: impl FnOnce() + Send + 'static) {
    let (done, ended) = oneshot::channel();
    std::thread::spawn(move || {
        work();
        let _ = done.send(());
    });
    let _ = ended.await;
}

/// Runs blocking work where it delays no task. A simulation has one thread and simulated time: there the work runs in
/// place, and takes no time.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    #[cfg(not(feature = "simulated"))]
    return tokio::task::spawn_blocking(work).await;
    #[cfg(feature = "simulated")]
    Ok(work())
}

/// Holds a runtime until its owner takes it. If a start fails before that, the runtime ends in the background, since
/// dropping it in async code would panic.
pub struct RuntimeGuard(Option<Runtime>);

impl RuntimeGuard {
    pub fn start() -> io::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(threads()).thread_name("ares-raft").enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    /// A runtime for users' requests, with as many workers as the current one.
    pub fn for_users(name: &str) -> io::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(Handle::current().metrics().num_workers());
        Ok(Self(Some(runtime.thread_name(name).enable_all().build()?)))
    }

    /// A runtime for the services' proxy, on at most a quarter of the cores.
    pub fn for_proxy() -> io::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 4).clamp(1, 4)));
        Ok(Self(Some(runtime.thread_name("ares-proxy").enable_all().build()?)))
    }

    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("kept until `keep`").handle()
    }

    pub fn keep(mut self) -> Runtime {
        self.0.take().expect("kept once")
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
