//! Samples of pins, runs and children.

use super::Golden;
use crate::command::{CaptureFiles, CapturePurpose, Command};
use crate::files::versions::JobReport;
use crate::id::{JobId, NodeId, Token};
use crate::nodes::selector::Selector;
use crate::record::{Body, CheckpointSet, NodeFilter, Parent, PersistTrigger, Pin, Run, VersionId};
use crate::spec::JobInput;

pub(super) fn capture_files() -> Command {
    Command::CaptureFiles(Box::new(CaptureFiles {
        job: JobId(301),
        purpose: CapturePurpose::Present("out/step-5".into()),
        user: "ann".into(),
        task: (JobId(300), 1),
        allowed_nodes: NodeFilter::default(),
        token: Token(400),
        attempt: 2,
        nodes: vec![NodeId(3)],
        removed: ["out/c".into()].into(),
    }))
}

pub(super) fn records(golden: &mut Golden) {
    let pin = Some(Pin { job: JobId(300), is_final: true });
    let set = CheckpointSet { pin, is_unsaved: true, keeps_one_copy: true, ..CheckpointSet::default() };
    golden.record("checkpoint_set.pin", &set);
    golden.record("persist_trigger.pin", &PersistTrigger::Pin);
    golden.record("capture_purposes", &[CapturePurpose::Exit, CapturePurpose::Results("out".into())]);
    let blocks_restart = vec![VersionId::after_exit(Token(400))];
    golden.record("job_report.blocks_restart", &JobReport { blocks_restart, ..JobReport::default() });
    let input =
        JobInput { pin: Some(JobId(7)), read_only: true, by_index: true, replaces: true, ..JobInput::default() };
    golden.record("job_input.pin", &input);
    let run = Some(Run { first: JobId(300), suffix: 70_000, skips_successes: true });
    let parent = Some(Box::new(Parent { job: JobId(301), root: "/work".into(), directory: "src".into() }));
    golden.record("body.run", &Body { run, persists_by_default: true, parent, ..Body::default() });
    golden.record("selector.file_versions", &Selector { file_versions: true, ..Selector::default() });
}
