//! Samples of jobs that were changed or run again, and of an hour of history.

use super::*;
use crate::command::{NewGpus, NewOption, NodeSelection, RequirementsUpdate, SetReservation};
use crate::record::{Attachments, Mail, MailType};
use crate::spec::{After, AfterKind, ImagePin};

pub(super) fn records(golden: &mut Golden) {
    let mut again = job();
    again.spec.terms.get_or_insert_default().again_of = JobId(300);
    golden.record("job.again_of", &versioned(again));
    let some = Progress { held: vec![(7, 7), (400, 70_000)], released: vec![(8, 9)], surplus: 300, ..progress() };
    golden.record("job.some_held", &versioned(Job { rare: Some(rare(ArrayRole::Whole(some))), ..job() }));
    let mut delayed = job();
    let kind = AfterKind::Started { delay_ms: 600_000 };
    delayed.spec.terms.get_or_insert_default().after = vec![After { kind, job: JobId(300) }];
    delayed.rare.get_or_insert_default().delayed_wall_ms = 1_800_000_600_000;
    golden.record("job.after_start", &versioned(delayed));
    let mut once = job();
    once.spec.terms.get_or_insert_default().no_requeue = true;
    golden.record("job.no_requeue", &versioned(once));
    let mut begun = job();
    begun.rare.get_or_insert_default().mailed_begin = Some(Token(300));
    golden.record("job.mailed_begin", &versioned(begun));
    golden.record("bucket.first_end_ms", &Bucket { rows: 1, first_end_ms: 1_800_000_000_000, ..Bucket::default() });
    golden.record("update_job.limit_change_ms", &UpdateJob { limit_change_ms: -70_000, ..UpdateJob::default() });
    let longer = SetReservation { duration_change_ms: 70_000, ..SetReservation::default() };
    golden.record("set_reservation.duration_change_ms", &longer);
    golden.record("body.image_pin", &Body { image_pin: Some(image_pin()), ..Body::default() });
    golden.record("selector.image_pins", &crate::nodes::selector::Selector { image_pins: true, ..Default::default() });
}

pub(super) fn image_pin() -> Box<ImagePin> {
    Box::new(ImagePin { digest: "sha256:0f".into(), id: "sha256:1e".into() })
}

pub(super) fn rename() -> Vec<Cmd> {
    let body = Command::UpdateJob(UpdateJob { job: JobId(1), name: Some("renamed".into()), ..UpdateJob::default() });
    vec![Cmd { request: None, actor: "ann".into(), body }]
}

/// Another place in the queue.
pub(super) fn reorder() -> Vec<Cmd> {
    let order = NewOrder { priority: Some(-300), class: Some("urgent".into()), nice: Some(7) };
    let body = Command::UpdateJob(UpdateJob { job: JobId(1), order, ..UpdateJob::default() });
    vec![Cmd { request: None, actor: "ann".into(), body }]
}

/// Another limit on the open tasks of an array.
pub(super) fn array_limit() -> Vec<Cmd> {
    let body = Command::UpdateJob(UpdateJob { job: JobId(1), array_limit: Some(300), ..UpdateJob::default() });
    vec![Cmd { request: None, actor: "ann".into(), body }]
}

/// Other needs of a job that waits.
pub(super) fn needs() -> Vec<Cmd> {
    let all = RequirementsUpdate {
        gpus: Some(NewGpus::InAll { count: 300, doublings: 2 }),
        ranks_per_node: Some(3),
        gpu_types: Some(vec!["h100".into()]),
        cores_per_rank: Some(4),
        mem_mib_per_rank: Some(70_000),
        constraint: "ssd&rack!=r1".parse().ok(),
        labels: [("partition".to_owned(), "debug".to_owned())].into(),
        after: Some(vec![After { kind: AfterKind::Ok, job: JobId(300) }]),
    };
    let update = |needs| UpdateJob { job: JobId(1), needs: Some(Box::new(needs)), ..UpdateJob::default() };
    let both = [all, RequirementsUpdate { gpus: Some(NewGpus::OnEach(5)), ..RequirementsUpdate::default() }];
    both.map(|needs| Cmd { request: None, actor: "ann".into(), body: Command::UpdateJob(update(needs)) }).into()
}

/// Every option that a waiting job accepts.
pub(super) fn options() -> Vec<Cmd> {
    use NewOption::*;
    let options = vec![
        Nodes(300),
        Once,
        Nodelist(["n1".to_owned()].into()),
        Exclude(["n2".to_owned()].into()),
        Topology("rack:require".parse().ok()),
        MixTypes(true),
        MinGpuMemMib(70_000),
        MinBandwidthMbps(70_001),
        Devices([("fpga".to_owned(), 2)].into()),
        Tenant("lab".into()),
        Reservation("spring".into()),
        BeginWallMs(1_800_000_000_000),
        DeadlineWallMs(1_800_000_600_000),
        KillGraceMs(70_002),
        CheckpointSignal(10),
        StallTimeoutMs(70_003),
        StallStartupMs(70_004),
        NoRequeue(true),
        Retries(301),
        RetryInitialMs(70_005),
        RetryMultMilli(70_006),
        RetryMaxMs(70_007),
        RetryOnExit(vec![1, 137]),
        MailTypes(MailType::ALL.into()),
        MailUser("ann@example.org".into()),
    ];
    let body = Command::UpdateJob(UpdateJob { job: JobId(1), options, ..UpdateJob::default() });
    vec![Cmd { request: None, actor: "ann".into(), body }]
}

pub(super) fn set_reservation() -> Command {
    Command::SetReservation(Box::new(SetReservation {
        name: "spring".into(),
        maintenance: Some(false),
        tenants: Some(vec!["a".into()]),
        users: Some(vec!["u".into()]),
        nodes: Some(NodeSelection { count: 2, ..NodeSelection::default() }),
        start_wall_ms: Some(1_800_000_000_000),
        duration_ms: Some(3_600_000),
        requeue: Some(true),
        reason: Some("fans".into()),
        duration_change_ms: 0,
    }))
}

/// The submission with mail of each type.
pub(super) fn with_mail(mut body: Command) -> Option<Cmd> {
    let Command::SubmitJob(submit) = &mut body else { return None };
    let mail = Mail { types: MailType::ALL.into(), to: "ann@example.org".into() };
    submit.body.attached = Some(Box::new(Attachments { mail, ..Attachments::default() }));
    Some(Cmd { request: None, actor: "ann".into(), body })
}
