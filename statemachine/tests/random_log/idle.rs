//! Idle warnings and reclaims in random logs.

use statemachine::command::{PartReport, Report, ReportItem, SetPolicy};
use statemachine::nodes::fit;
use statemachine::record::{IdleMode, IdlePolicy, IdlePolicyChange};
use statemachine::{Command, Token};

use super::pick;
use crate::world::World;

pub fn set_policy(mode: IdleMode) -> Command {
    let set = IdlePolicy { mode: Some(mode), window_ms: Some(10_000), grace_ms: Some(10_000), ..IdlePolicy::default() };
    Command::SetPolicy(Box::new(SetPolicy {
        idle: Some(IdlePolicyChange { reset: false, set }.into()),
        ..SetPolicy::default()
    }))
}

pub fn start_all(world: &World) -> Vec<Command> {
    let parts = world.state.leases.iter().map(|(token, lease)| (*token, &lease.value.parts[0]));
    let reports = parts.map(|(token, part)| {
        let item =
            ReportItem { token, what: PartReport::Started { port: 1 }, began_ms: 0, consumed: Default::default() };
        Command::Report(Report { node: part.node, epoch: part.epoch, items: vec![item] })
    });
    reports.collect()
}

pub fn command(world: &World, what: u8, nth: u8) -> Option<Command> {
    let tokens: Vec<Token> = world.state.leases.iter().map(|(token, _)| *token).collect();
    match what {
        0 => pick(&IdleMode::ALL, nth).map(set_policy),
        1 => Some(Command::WarnIdle { tokens, is_idle: false }),
        _ => reclaim(world, what < 4, nth).or(Some(Command::WarnIdle { tokens, is_idle: true })),
    }
}

/// A reclaim for a job that fits in place of the victim, whether or not its grace period is over.
fn reclaim(world: &World, allow_unwarned: bool, nth: u8) -> Option<Command> {
    let state = &world.state;
    let mut choices = Vec::new();
    for (token, lease) in state.leases.iter().filter(|(_, lease)| allow_unwarned || lease.value.idle_warning.is_some())
    {
        let node = lease.value.parts[0].node;
        for task in state.index.queue.keys().map(|key| key.task) {
            let shape = state.smallest_layout(&state.jobs.get(&task.job)?.value.spec);
            let free = state.free_after(node, &[*token], task)?;
            if shape.nodes == 1
                && shape.gpus() > 0
                && fit::room_for(&state.nodes.get(&node)?.value, &free, &shape).is_ok()
            {
                choices.push((task.job, *token, node));
            }
        }
    }
    let (job, token, node) = pick(&choices, nth)?;
    Some(Command::ReclaimIdle(world.preemption(job, &[token], &[node])))
}
