//! Decides which signal handlers save work, and which belong to launchers such as `uv run`, `torchrun` or `make`.
//!
//! A handler with no other one below it is a saver. One above a saver is a launcher, unless it takes part in the work:
//! it is the same kind of program as that saver, it computes, or it is the script that runs the saver.

use std::collections::HashSet;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::shim::process_tree::{Process, ProcessTree, pids};

/// More CPU time than a launcher needs to start, even if it imports PyTorch.
const STARTUP_CPU_TIME: Duration = Duration::from_secs(30);
/// A launcher that polls its workers or relays their output uses less than this fraction of a worker's CPU time.
const LAUNCHER_CPU_DIVISOR: u32 = 20;
/// Shorter CPU times are too noisy to compare.
const MIN_COMPARABLE_CPU_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Roles {
    pub savers: Vec<Process>,
    pub launchers: Vec<Process>,
}

impl Roles {
    pub(super) fn of(tree: &ProcessTree, signal: Signal) -> Self {
        let handlers = || tree.iter().filter(|it| it.catches(signal));
        let computing = pids(handlers().filter(|it| computes(tree, it)));
        let (mut roles, mut saver_pids, mut launcher_pids) =
            (Self::default(), HashSet::<i32>::new(), HashSet::<i32>::new());
        // Children come before their parents.
        for process in handlers().rev().filter(|it| !is_helper(tree, it, &computing)) {
            let descendants = tree.descendants_of(process);
            let below: Vec<&Process> = descendants.iter().copied().filter(|it| saver_pids.contains(&it.pid)).collect();
            let saves = below.is_empty()
                || !tree.is_deepspeed_launcher(process)
                    && (below.iter().any(|saver| is_peer(process, saver)) || computing.contains(&process.pid))
                || process.is_shell
                    && !descendants.iter().any(|it| launcher_pids.contains(&it.pid))
                    && !would_clean_up_early(tree, process, &below);
            if saves {
                saver_pids.insert(process.pid);
                roles.savers.push(process.clone());
            } else {
                launcher_pids.insert(process.pid);
                roles.launchers.push(process.clone());
            }
        }
        roles
    }
}

/// Whether the launcher's descendants have clearly done the work, so that it has little or nothing to save.
pub(super) fn only_launches(tree: &ProcessTree, launcher: &Process) -> bool {
    !launcher.is_shell && busiest_descendant(tree, launcher) > launcher.cpu_time.max(MIN_COMPARABLE_CPU_TIME)
}

/// Whether the launcher would forward a copy that can't be merged, as mpirun does to its ranks' process groups.
pub(super) fn would_duplicate(tree: &ProcessTree, launcher: &Process, savers: &HashSet<i32>) -> bool {
    !launcher.is_shell
        && launcher.handles_terminal_signals()
        && tree.descendants_of(launcher).iter().any(|it| savers.contains(&it.pid) && !it.can_be_paused())
}

/// torchrun also shares its interpreter with its workers, but it handles more signals than they do.
fn is_peer(ancestor: &Process, saver: &Process) -> bool {
    saver.is_fork_of(ancestor)
        || saver.shares_executable_with(ancestor)
            && [Signal::SIGHUP, Signal::SIGQUIT].into_iter().all(|it| saver.catches(it) || !ancestor.catches(it))
}

fn computes(tree: &ProcessTree, process: &Process) -> bool {
    let minimum = if process.handles_terminal_signals() { STARTUP_CPU_TIME } else { MIN_COMPARABLE_CPU_TIME };
    tree.has_library_worker(process)
        || process.cpu_time >= minimum && process.cpu_time >= busiest_descendant(tree, process) / LAUNCHER_CPU_DIVISOR
}

fn busiest_descendant(tree: &ProcessTree, process: &Process) -> Duration {
    tree.descendants_of(process).iter().map(|it| it.cpu_time).max().unwrap_or_default()
}

/// Whether a saver needs this handler alive: a library's worker, or a service that it shields from signals in a
/// separate process group, such as a metrics uploader. `computing`: the handlers that compute.
fn is_helper(tree: &ProcessTree, process: &Process, computing: &HashSet<i32>) -> bool {
    tree.is_library_worker(process)
        || tree.ancestors(process).any(|owner| {
            computing.contains(&owner.pid)
                && owner.group != process.group
                && owner.cpu_time > process.cpu_time * 2
                && !process.is_fork_of(owner)
        })
}

/// With an EXIT trap, bash catches every fatal signal, and runs the trap without waiting for its foreground command.
fn would_clean_up_early(tree: &ProcessTree, shell: &Process, savers: &[&Process]) -> bool {
    shell.catches(Signal::SIGSEGV) && {
        let foreground = pids(&tree.awaited(shell));
        savers.iter().all(|saver| foreground.contains(&saver.pid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shim::process_tree::tests::{numbers, process, python};

    const TERM: Signal = Signal::SIGTERM;

    /// The savers in a chain of handlers, numbered from 1. Each has a program, CPU seconds and a process group.
    fn savers(chain: &[(&str, u64, i32)]) -> Vec<i32> {
        let link = |(number, &(program, cpu_s, group))| {
            let signals: &[Signal] = if program == "elastic" { &[TERM, Signal::SIGHUP] } else { &[TERM] };
            let mut process = process(number, number - 1, program, signals);
            (process.cpu_time, process.group) = (Duration::from_secs(cpu_s), group);
            process
        };
        numbers(&Roles::of(&(1..).zip(chain).map(link).collect::<ProcessTree>(), TERM).savers)
    }

    /// A chain of Python processes, numbered from 1. Each has a name, CPU seconds and handlers.
    fn python_chain(chain: &[(&str, u64, &[Signal])]) -> ProcessTree {
        let link = |(number, &(name, cpu_s, signals))| {
            let mut process = python(process(number, number - 1, name, signals));
            process.cpu_time = Duration::from_secs(cpu_s);
            process
        };
        (1..).zip(chain).map(link).collect()
    }

    #[test]
    fn deepspeed_is_a_launcher_regardless_of_cpu_time() {
        for cpu_s in [1, 9, 86_400] {
            let tree = python_chain(&[("deepspeed", 9, &[]), ("python3", 9, &[TERM]), ("python3", cpu_s, &[TERM])]);
            let roles = Roles::of(&tree, TERM);
            assert_eq!((numbers(&roles.savers), numbers(&roles.launchers)), (vec![3], vec![2]));
        }
    }

    #[test]
    fn a_worker_with_faulthandler_is_not_a_data_loader() {
        let loader = [TERM, Signal::SIGBUS, Signal::SIGSEGV, Signal::SIGFPE];
        let worker = [&loader[..], &[Signal::SIGABRT, Signal::SIGILL]].concat();
        for tree in [
            python_chain(&[("python3", 5, &[]), ("python3", 9, &worker), ("pt_data_worker", 1, &worker)]),
            python_chain(&[("python3", 5, &[]), ("python3", 9, &[TERM]), ("python3", 1, &loader)]),
            python_chain(&[("python3", 5, &[Signal::SIGABRT]), ("python3", 9, &worker)]),
            python_chain(&[
                ("python3", 5, &[]),
                ("python3", 9, &[TERM, Signal::SIGABRT]),
                ("python3", 1, &[&loader[..], &[Signal::SIGABRT]].concat()),
            ]),
        ] {
            assert_eq!(numbers(&Roles::of(&tree, TERM).savers), [2]);
        }
    }

    #[test]
    fn the_parent_of_a_vllm_engine_saves_instead_of_the_engine() {
        let tree = python_chain(&[
            ("python3", 9, &[TERM]),
            ("VLLM::EngineCor", 900, &[TERM]),
            ("VLLM::Worker_TP", 900, &[TERM]),
        ]);
        assert_eq!(numbers(&Roles::of(&tree, TERM).savers), [1]);
        let tree: ProcessTree = tree.iter().cloned().chain([process(4, 1, "simulator", &[TERM])]).collect();
        assert_eq!(numbers(&Roles::of(&tree, TERM).savers), [4, 1]);
    }

    #[test]
    fn launchers_and_trainers_are_told_apart_in_a_tree_of_a_thousand_processes() {
        let runners = (2..502).map(|number| process(number, 1, "runner", &[TERM]));
        let trainers = (502..1_002).map(|number| process(number, number - 500, "trainer", &[TERM]));
        let tree: ProcessTree = std::iter::once(process(1, 0, "make", &[])).chain(runners).chain(trainers).collect();
        let roles = Roles::of(&tree, TERM);
        assert_eq!(numbers(&roles.savers), (502..1_002).rev().collect::<Vec<i32>>());
        assert_eq!(numbers(&roles.launchers), (2..502).rev().collect::<Vec<i32>>());
    }

    #[test]
    fn launchers_are_recognised_regardless_of_cpu_time() {
        assert_eq!(savers(&[("runner", 0, 1), ("elastic", 9, 1), ("trainer", 1, 2)]), [3]);
        assert_eq!(savers(&[("elastic", 400, 1), ("trainer", 86_400, 2)]), [2]);
        assert_eq!(savers(&[("make", 0, 1), ("make", 0, 1), ("trainer", 0, 1)]), [3]);
    }

    #[test]
    fn a_parent_that_does_work_itself_is_signalled_with_its_child() {
        assert_eq!(savers(&[("runner", 0, 1), ("trainer", 0, 1), ("trainer", 900, 1)]), [3, 2]);
        assert_eq!(savers(&[("trainer", 600, 1), ("simulator", 3_000, 1)]), [2, 1]);
        assert_eq!(savers(&[("bash", 0, 1), ("runner", 0, 1), ("trainer", 5, 1)]), [3]);
        assert_eq!(savers(&[("bash", 0, 1), ("trainer", 5, 1)]), [2, 1]);
    }

    #[test]
    fn a_trainers_detached_helper_is_not_signalled_to_save() {
        assert_eq!(savers(&[("elastic", 9, 1), ("trainer", 600, 2), ("uploader", 5, 3)]), [2]);
        assert_eq!(savers(&[("trainer", 3, 1), ("uploader", 0, 2)]), [1]);
        assert_eq!(savers(&[("trainer", 600, 1), ("trainer", 500, 2)]), [2, 1]);
    }
}
