//! A step daemon's connection to srun, shared by its PMI and PMIx servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::AsFd;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use super::messages::Message;
use crate::frames;
use crate::sync::unpoisoned;

type Callback = Box<dyn FnOnce(i32, Vec<u8>) + Send>;

pub struct Uplink {
    /// Open until the process exits. Once it closes, srun ends the daemon, which may have an error left to print.
    output: ManuallyDrop<Mutex<File>>,
    next_id: AtomicU32,
    pending: Mutex<BTreeMap<u32, Callback>>,
    initialized: Mutex<BTreeSet<u32>>,
}

impl Uplink {
    /// Takes over standard output. What libraries and child processes print goes to standard error instead.
    pub fn from_stdout() -> io::Result<Self> {
        let output = ManuallyDrop::new(Mutex::new(io::stdout().as_fd().try_clone_to_owned()?.into()));
        rustix::stdio::dup2_stdout(io::stderr())?;
        Ok(Self { output, next_id: AtomicU32::new(0), pending: Mutex::default(), initialized: Mutex::default() })
    }

    pub fn send(&self, message: &Message, payload: &[u8]) {
        // If srun is gone, the daemon learns it from its input.
        let _ = frames::write(&*unpoisoned(self.output.lock()), message, payload);
    }

    /// Returns the ID for a request. `callback` gets the status and payload of its response.
    pub fn on_response(&self, callback: impl FnOnce(i32, Vec<u8>) + Send + 'static) -> u32 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        unpoisoned(self.pending.lock()).insert(id, Box::new(callback));
        id
    }

    pub fn complete(&self, id: u32, status: i32, payload: Vec<u8>) {
        let callback = unpoisoned(self.pending.lock()).remove(&id);
        if let Some(callback) = callback {
            callback(status, payload);
        }
    }

    pub fn abort(&self, code: i32, reason: String) {
        // A failure must not wrap around to success.
        let code = (code as u8).max(u8::from(code != 0));
        self.send(&Message::Abort { code, reason }, &[]);
    }

    pub fn initialized(&self, rank: u32) {
        unpoisoned(self.initialized.lock()).insert(rank);
        self.send(&Message::Initialized, &[]);
    }

    pub fn exited(&self, rank: u32) {
        if !unpoisoned(self.initialized.lock()).contains(&rank) {
            self.send(&Message::NeverInitialized { rank }, &[]);
        }
    }
}
