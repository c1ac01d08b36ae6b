//! The step daemon of one node. It exits when its last task has.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use job_runtime::steps::retry_on_disk_fault;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::task::{Hello, Settings};
use crate::container::{Container, Options, task_ids};
use crate::frames;
use crate::mpi::messages::Message;
use crate::mpi::uplink::Uplink;
use crate::mpi::{Mpi, World, pmi, pmix};
use crate::node_process::{SUBCOMMAND, proc_dir, scratch_dir};

const TASK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The first frame to a daemon, which may be of another release: fields can only be added.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    pub world: World,
    /// The daemon's index in the world's nodes.
    pub node: usize,
    pub mpi: Option<Mpi>,
    pub container: Option<Options>,
}

enum Event {
    Received(Message, Vec<u8>),
    InputClosed,
    TaskStarted(Hello, UnixStream),
}

/// Without PMIx, Open MPI 5 would run each task as a program of its own, and succeed. A transport that does not exist
/// makes it fail, and other programs do not read the variable.
const STOP_OPEN_MPI: (&str, &str) = ("OMPI_MCA_pml", "install-openpmix-for-srun");

struct Daemon {
    uplink: Arc<Uplink>,
    container: Option<Container>,
    pmi: Option<Arc<pmi::Server>>,
    pmix: Option<&'static pmix::Server>,
    /// Several tasks were to get PMIx, which this node lacks.
    lacks_pmix: bool,
}

pub fn run() -> io::Result<()> {
    (Signal::SIGUSR1 | Signal::SIGUSR2).thread_block()?;
    let uplink = Arc::new(Uplink::from_stdout()?);
    let (Setup { world, node, mpi, container }, _) = frames::read(io::stdin().lock())?;
    let dir = retry_on_disk_fault(|| tempfile::tempdir_in(scratch_dir()?))?;
    let ids = task_ids(container.as_ref());
    let container = container.as_ref().map(Container::start).transpose()?;
    // Tasks that are being stopped need their container and MPI until they have saved their work.
    (Signal::SIGTERM | Signal::SIGINT | Signal::SIGHUP).thread_block()?;

    let pmix = (mpi == Some(Mpi::Pmix)).then(|| pmix::Server::start(&world, node, dir.path(), ids, uplink.clone()));
    let failure = pmix.as_ref().and_then(|started| started.as_ref().err());
    let warning =
        failure.map(|error| format!("running without PMIx, so Open MPI will fail; install OpenPMIx ({error})"));
    let pmi = mpi.map(|_| Arc::new(pmi::Server::new(world.clone(), node, uplink.clone())));
    let lacks_pmix = warning.is_some() && world.nodes.iter().map(|node| node.ranks.len()).sum::<usize>() > 1;
    let daemon = Daemon { uplink, container, pmi, lacks_pmix, pmix: pmix.and_then(Result::ok) };

    // The directory's own path may be too long for a socket address.
    let (handle, proc) = (File::open(dir.path())?, proc_dir()?.display().to_string());
    let socket = format!("{proc}/fd/{}/socket", handle.as_raw_fd());
    let (sender, events) = mpsc::channel();
    listen(retry_on_disk_fault(|| UnixListener::bind(&socket))?, sender);
    let wrapper = vec![format!("{proc}/exe"), SUBCOMMAND.to_owned(), "task".to_owned(), socket];
    daemon.uplink.send(&Message::Ready { wrapper, warning }, &[]);

    let has_run = daemon.serve(world.nodes[node].ranks.len(), &events);
    daemon.container.filter(|_| has_run && node == 0).map_or(Ok(()), |container| container.save())
}

fn listen(listener: UnixListener, events: Sender<Event>) {
    let tasks = events.clone();
    thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            if let Ok((hello, _)) = frames::read(BufReader::new(&socket)) {
                let _ = tasks.send(Event::TaskStarted(hello, socket));
            }
        }
    });
    thread::spawn(move || {
        while let Ok((message, payload)) = frames::read(io::stdin().lock()) {
            let _ = events.send(Event::Received(message, payload));
        }
        let _ = events.send(Event::InputClosed);
    });
}

impl Daemon {
    /// Serves this many tasks until they have exited. Returns whether all of them started.
    fn serve(&self, mut expected: usize, events: &Receiver<Event>) -> bool {
        let mut running: BTreeMap<u32, Pid> = BTreeMap::new();
        let (mut has_srun, mut is_aborted) = (true, false);
        while (expected > 0 && has_srun) || !running.is_empty() {
            match events.recv_timeout(TASK_POLL_INTERVAL) {
                Ok(Event::TaskStarted(Hello { rank, pid }, socket)) => {
                    expected = expected.saturating_sub(1);
                    running.insert(rank, Pid::from_raw(pid));
                    if let Err(error) = self.admit(rank, socket) {
                        self.uplink.abort(1, format!("cannot start task {rank}: {error}"));
                    }
                }
                Ok(Event::Received(Message::Response { id, status }, payload)) => {
                    self.uplink.complete(id, status, payload)
                }
                Ok(Event::Received(Message::Lookup { id, rank }, _)) => {
                    self.pmix.iter().for_each(|pmix| pmix.look_up(id, rank))
                }
                Ok(Event::Received(Message::Abort { .. }, _)) => is_aborted = true,
                Ok(Event::InputClosed) => has_srun = false,
                Ok(Event::Received(..)) | Err(_) => {}
            }
            running.retain(|rank, pid| kill(*pid, None).inspect_err(|_| self.uplink.exited(*rank)).is_ok());
            if is_aborted {
                // Each task's supervisor then kills the processes below it.
                running.values().for_each(|pid| _ = kill(*pid, Signal::SIGKILL));
            }
        }
        expected == 0
    }

    /// Sends a task its settings. Its socket then becomes its PMI connection.
    fn admit(&self, rank: u32, socket: UnixStream) -> io::Result<()> {
        let mut env = self.pmix.map(|pmix| pmix.variables(rank)).transpose()?.unwrap_or_default();
        env.extend(self.pmi.iter().flat_map(|pmi| pmi.variables(rank)));
        if self.lacks_pmix {
            env.extend([(STOP_OPEN_MPI.0.into(), STOP_OPEN_MPI.1.into())]);
        }
        let container = self.container.as_ref().map(|container| container.entry.clone());
        frames::write(&socket, &Settings { env, has_pmi: self.pmi.is_some(), container }, &[])?;
        if let Some(pmi) = self.pmi.clone() {
            thread::spawn(move || match pmi.serve(rank, &socket) {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    eprintln!("srun: error: task {rank} sent a malformed PMI request: {error}");
                }
                _ => {}
            });
        }
        Ok(())
    }
}
