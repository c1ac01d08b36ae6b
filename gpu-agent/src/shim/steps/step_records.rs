//! Keeps a [`StepRecord`] for each srun step that has a task on this node. It is written when the step's first task
//! starts here, and when its last one ends.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use job_runtime::steps::task_log::{SenderId, Task, TaskExit, TaskUsage, is_same_process};

use super::MAX_STEPS;
use crate::clock::wall_ms;
use crate::ipc::step_record::{STEPS, StepRecord, StepUsage};

/// Per rank. A new step replaces the oldest one that has ended.
const MAX_RECORDED_STEPS: usize = 4_096;
const MAX_NAME_CHARS: usize = 128;

pub struct StepRecords {
    rank_dir: PathBuf,
    steps: BTreeMap<u32, StepRecord>,
    running: BTreeMap<SenderId, RunningTask>,
}

struct RunningTask {
    step: u32,
    task: u32,
}

impl StepRecords {
    pub fn new(rank_dir: PathBuf) -> Self {
        Self { rank_dir, steps: BTreeMap::new(), running: BTreeMap::new() }
    }

    pub fn task_started(&mut self, sender: SenderId, task: &Task) -> io::Result<()> {
        // No more tasks can run, so only forged reports exceed this.
        if self.running.len() >= MAX_STEPS {
            return Ok(());
        }
        self.running.insert(sender, RunningTask { step: task.step, task: task.task });
        if self.steps.get(&task.step).is_some_and(|step| step.ended_ms == 0) {
            return Ok(());
        }
        self.make_room();
        let step = self.steps.entry(task.step).or_insert_with(|| StepRecord {
            number: task.step,
            name: task.name.chars().take(MAX_NAME_CHARS).collect(),
            tasks: task.tasks,
            started_ms: wall_ms(),
            ended_ms: 0,
            exit: TaskExit::default(),
            size: task.step_size,
            usage: StepUsage::default(),
        });
        // A short task can end before the next one of its step has started.
        step.ended_ms = 0;
        DirBuilder::new().recursive(true).mode(0o700).create(self.rank_dir.join(STEPS))?;
        step.write(&self.rank_dir)
    }

    pub fn task_ended(&mut self, sender: SenderId, exit: TaskExit, usage: Option<TaskUsage>) -> io::Result<()> {
        let Some(ended) = self.running.remove(&sender) else { return Ok(()) };
        let Some(step) = self.steps.get_mut(&ended.step) else { return Ok(()) };
        if let Some(usage) = usage {
            step.usage.add(ended.task, usage);
        }
        step.exit = std::cmp::max_by_key(step.exit, exit, |exit| (exit.signal, exit.code));
        if self.running.values().any(|running| running.step == step.number) {
            return Ok(());
        }
        step.ended_ms = wall_ms();
        step.write(&self.rank_dir)
    }

    /// The sender of a running task that is the same process as `other`.
    pub fn running_sender_like(&self, other: &SenderId) -> Option<SenderId> {
        self.running.keys().copied().find(|sender| is_same_process(sender, other))
    }

    fn make_room(&mut self) {
        if self.steps.len() < MAX_RECORDED_STEPS {
            return;
        }
        let is_idle = |number: &u32| !self.running.values().any(|running| running.step == *number);
        let oldest = self.steps.keys().copied().find(is_idle);
        if let Some(step) = oldest.and_then(|number| self.steps.remove(&number)) {
            let _ = fs::remove_file(step.path(&self.rank_dir));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sender(number: u32) -> SenderId {
        u128::from(number).to_le_bytes()
    }

    #[test]
    fn a_step_ends_with_its_last_task_and_has_the_worst_exit() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = StepRecords::new(dir.path().to_owned());
        let task = Task { step: 5, name: "train".into(), tasks: 4, ..Default::default() };
        (0..2).for_each(|number| records.task_started(sender(number), &Task { task: number, ..task.clone() }).unwrap());
        let usage = |peak_mem_mib| Some(TaskUsage { user_cpu_ms: 700, system_cpu_ms: 20, peak_mem_mib });
        records.task_ended(sender(0), TaskExit { code: 3, ..Default::default() }, usage(10)).unwrap();
        assert_eq!(StepRecord::list(dir.path())[0].ended_ms, 0);
        records.task_ended(sender(1), TaskExit::default(), usage(30)).unwrap();
        let step = StepRecord::list(dir.path()).remove(0);
        assert_eq!((step.number, step.name.as_str(), step.tasks, step.exit.code), (5, "train", 4, 3));
        assert!(step.ended_ms >= step.started_ms);
        let StepUsage { tasks, user_cpu_ms, system_cpu_ms, total_mem_mib, max_mem_mib, max_mem_task } = step.usage;
        assert_eq!((tasks, user_cpu_ms, system_cpu_ms), (2, 1_400, 40));
        assert_eq!((total_mem_mib, max_mem_mib, max_mem_task), (40, 30, 1));
    }

    #[test]
    fn a_running_steps_record_is_never_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = StepRecords::new(dir.path().to_owned());
        for step in 0..MAX_RECORDED_STEPS as u32 + 2 {
            records.task_started(sender(step), &Task { step, ..Default::default() }).unwrap();
            if step > 0 {
                records.task_ended(sender(step), TaskExit::default(), None).unwrap();
            }
        }
        let mut numbers: Vec<u32> = StepRecord::list(dir.path()).iter().map(|step| step.number).collect();
        numbers.sort_unstable();
        assert_eq!((numbers.len(), &numbers[..2]), (MAX_RECORDED_STEPS, &[0, 3][..]));
    }
}
