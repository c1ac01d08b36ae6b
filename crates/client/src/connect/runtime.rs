//! The runtime of a client command.

use std::pin::{Pin, pin};

use crate::exit::Failure;

pub struct Runtime(tokio::runtime::Runtime);

/// One thread is enough.
pub fn runtime() -> Result<Runtime, Failure> {
    Ok(Runtime(tokio::runtime::Builder::new_current_thread().enable_all().build()?))
}

impl Runtime {
    /// Erases the future's type, so that tokio's schedulers are compiled once and not for each of a hundred callers.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut output = None;
        {
            let future: Pin<&mut dyn Future<Output = T>> = pin!(future);
            let task: Pin<&mut dyn Future<Output = ()>> = pin!(async { output = Some(future.await) });
            self.0.block_on(task);
        }
        output.expect("the future has completed")
    }

    /// Does not wait for blocking tasks, such as a DNS lookup.
    pub fn shutdown_background(self) {
        self.0.shutdown_background();
    }
}
