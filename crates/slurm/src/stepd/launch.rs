//! Runs a step together with its daemons.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use client::agents::steps::exec_command;
use job_runtime::own_binary;
use job_runtime::slurm_env::hostlist;
use job_runtime::steps::STANDS_IN;
use job_runtime::steps::shim_socket::ShimSocket;

use super::daemon::Setup;
use super::router::Router;
use crate::container::Options;
use crate::error::SlurmError;
use crate::frames;
use crate::mpi::messages::Message;
use crate::mpi::{Mpi, Node, World, pmix};
use crate::node_process::{EXEC_ON_NODE, SUBCOMMAND, end_with_parent};
use crate::options::getopt::Line;
use crate::steps::layout::NodeTasks;
use crate::steps::tasks::{Step, travels};

enum Event {
    Received(usize, Message, Vec<u8>),
    Closed(usize),
    TasksEnded,
}

/// Runs the step's tasks, with daemons if `line` needs them, and returns the step's exit code.
pub fn run_step(mut step: Step, line: &Line) -> Result<u8, SlurmError> {
    let (mpi, container) = (Mpi::parse(line)?, Options::parse(line)?);
    if mpi.is_none() && container.is_none() {
        return step.run();
    }
    let mut setup = Setup { world: world(&step)?, node: 0, mpi, container };
    let (sender, events) = mpsc::channel();
    let mut daemons = Vec::new();
    for (node, part) in step.parts.iter().enumerate() {
        setup.node = node;
        daemons.push(spawn(daemon_command(&step, part), &setup, sender.clone())?);
    }
    let inputs: Vec<ChildStdin> = daemons.iter_mut().filter_map(|daemon| daemon.stdin.take()).collect();
    step.wrappers = wait_until_ready(&setup.world, &events)?;
    let shim = step.shim.clone();
    let router = thread::spawn(move || route(setup.world, &events, &inputs, shim.as_ref()));
    let code = step.run();
    let _ = sender.send(Event::TasksEnded);
    let aborted = router.join().ok().flatten();
    let mut code = code?;
    // A daemon fails if it cannot save its container.
    for daemon in &mut daemons {
        code = code.max(u8::from(!daemon.wait()?.success() && line.has("container-save")));
    }
    if let Some((abort_code, reason)) = aborted {
        eprintln!("srun: error: StepId={}.{} aborted: {reason}", step.job_id, step.number);
        code = abort_code;
    }
    Ok(code)
}

fn world(step: &Step) -> io::Result<World> {
    let mut secret = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut secret)?;
    let nodes = step.parts.iter().zip(step.ranks_by_node());
    Ok(World {
        name: format!("ares-{:032x}", u128::from_ne_bytes(secret)),
        nodes: nodes.map(|(part, ranks)| Node { name: part.place.name.clone(), ranks }).collect(),
    })
}

/// A daemon has the directory and variables of the tasks, so it finds the same programs and libraries.
fn daemon_command(step: &Step, part: &NodeTasks) -> Command {
    let mut command;
    if step.shim_of(part).is_some() {
        command = own_binary::command();
        command.args([SUBCOMMAND, "daemon"]).current_dir(&step.dir);
    } else {
        command = exec_command(step.job_id, part.place.rank);
        let names = step
            .portable_variables()
            .map(String::as_str)
            .filter(|name| travels(name) || *name == pmix::LIBRARY_VARIABLE);
        for name in names.chain(pmix::SETTINGS.map(|(name, _)| name)) {
            command.args(["--env", name]);
        }
        command.args(step.remote_setup.iter().map(|(name, value)| format!("--env={name}={value}")));
        let script = format!("export {STANDS_IN}=1; {EXEC_ON_NODE} daemon");
        command.arg("--chdir").arg(&step.dir).args(["--", "/bin/sh", "-c", &script]);
    }
    command.envs(&step.env).envs(pmix::SETTINGS).env(STANDS_IN, "1");
    command
}

fn spawn(mut command: Command, setup: &Setup, events: Sender<Event>) -> io::Result<Child> {
    let (output, writer) = io::pipe()?;
    let child = end_with_parent(&mut command).stdin(Stdio::piped()).stdout(writer).spawn()?;
    if let Some(input) = &child.stdin {
        // An early exit is reported as `Closed`.
        let _ = frames::write(input, setup, &[]);
    }
    let (node, mut output) = (setup.node, BufReader::new(output));
    thread::spawn(move || {
        while let Ok((message, payload)) = frames::read(&mut output) {
            let _ = events.send(Event::Received(node, message, payload));
        }
        let _ = events.send(Event::Closed(node));
    });
    Ok(child)
}

/// Returns each node's task wrapper. No task starts unless all nodes are ready.
fn wait_until_ready(world: &World, events: &Receiver<Event>) -> Result<Vec<Vec<String>>, SlurmError> {
    let mut wrappers = vec![Vec::new(); world.nodes.len()];
    let mut warnings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    while wrappers.iter().any(Vec::is_empty) {
        match events.recv().map_err(io::Error::other)? {
            Event::Received(node, Message::Ready { wrapper, warning }, _) => {
                wrappers[node] = wrapper;
                if let Some(warning) = warning {
                    warnings.entry(warning).or_default().push(&world.nodes[node].name);
                }
            }
            Event::Closed(node) => {
                return Err(SlurmError::new(format!("cannot set up the step on {}", world.nodes[node].name)));
            }
            _ => {}
        }
    }
    for (warning, mut nodes) in warnings {
        nodes.sort_unstable();
        eprintln!("srun: warning: {}: {warning}", hostlist(nodes));
    }
    Ok(wrappers)
}

/// Relays messages until the tasks have ended. Returns the exit code and reason of an abort.
fn route(
    world: World,
    events: &Receiver<Event>,
    inputs: &[ChildStdin],
    shim: Option<&ShimSocket>,
) -> Option<(u8, String)> {
    let mut router = Router::new(world);
    let is_job_stopping = LazyCell::new(|| shim.is_some_and(|shim| shim.stop_status().is_stopping()));
    let mut send = |node: usize, message: &Message, payload: &[u8]| {
        // A task that exits during the job's grace period must not get the others killed while they save.
        if !matches!(message, Message::Abort { .. }) || !*is_job_stopping {
            let _ = frames::write(&inputs[node], message, payload);
        }
    };
    for event in events {
        match event {
            Event::Received(node, message, payload) => router.receive(node, message, payload, &mut send),
            Event::Closed(node) => router.close(node, &mut send),
            Event::TasksEnded => break,
        }
    }
    router.aborted
}
