//! Samples of a cluster with partners.

use super::*;
use crate::federation::Federate;
use crate::federation::loans::{Holdings, Intake, Lend, Offer, Statement};

fn partner() -> Partner {
    let place = PartnerEndpoints { addresses: vec!["b1:7401".into(), "b2:7401".into()], ca: "c0".repeat(16) };
    let hosting = Some(Hosting { account: "guest".into(), tenant: "guests".into() });
    let (generation, refused, partners) = (Token(1 << 40), Token(300), vec!["tokyo".into()]);
    let new = Partner::new([2; 16], PairKey([3; 16]), vec!["berlin:7401".into()], place);
    Partner { hosting, is_leaving: true, generation, refused, partners, partners_upto: Token(400), ..new }
}

pub(super) fn records(golden: &mut Golden) {
    golden.record("partner", &partner());
    let invitations = vec![PartnerInvitation { secret: [4; 32], ends_ms: 70_000, used_by: Some([2; 16]) }];
    let federation = Federation {
        name: "munich".into(),
        region: "eu".into(),
        invitations,
        prices: [("h100".into(), 210)].into(),
        data: ["imagenet".into()].into(),
        generation: Token(1 << 40),
        asking: ["berlin".into()].into(),
        asking_lease_ms: 900_000,
    };
    golden.record("meta.federation", &Meta { level: 2, federation, ..meta() });

    let mut lent = Job { holds: Holds { away: true, elsewhere: true, partners: true, ..Holds::default() }, ..job() };
    lent.spec.terms.get_or_insert_default().abroad = Some(Box::new(FederationPolicy {
        clusters: ["berlin".into()].into(),
        region: "eu".into(),
        max_price: Some(210),
        data: [("imagenet".into(), 150_000)].into(),
        return_after_ms: 7_200_000,
    }));
    let loan = Some(Loan {
        id: Token(300),
        partner: [2; 16],
        cluster: "berlin".into(),
        to_generation: Token(1 << 40),
        within_ms: Some(70_000),
        lent_wall_ms: 1_800_000_000_000,
        waits_since_ms: 400,
        attempts_before: 2,
        is_recalled: true,
        seen: Some(GuestVersion { stage: Stage::Starting, ..news().stamp }),
        guest: JobId(7),
        live: news().tried.pop(),
        retries: 1,
        gpu_ms: 500,
    });
    let (skipped_by, remark) = (Some(JobId(3)), "why".into());
    *lent.lending_mut() = Lending { loan, newest: Token(300), moves: 2, attempts: 3, skipped_by, remark };
    golden.record("job.lent", &versioned(lent));
    let mut guest = job();
    guest.rare.get_or_insert_default().origin = Some(Box::new(origin()));
    golden.record("job.guest", &versioned(guest));
    let stay = GuestLocation { cluster: "berlin".into(), guest: JobId(7), lease: Token(9), nodes: vec!["b1".into()] };
    golden.record("attempt.stay", &AttemptRow { stay: Some(Box::new(stay)), ..attempt(VerdictKind::Failed) });
    let (home_job, job, why, last) = (JobId(300), JobId(7), "why".into(), Some(news()));
    golden.record("guest", &Guest { home_job, job, wish: Wish::Requeue, why, last, at_ms: 70_000 });
    golden.bytes("guest.key", &GuestKey { home: [2; 16], is_filed: true, loan: Token(300) }.bytes());
}

fn origin() -> Origin {
    Origin {
        home: [2; 16],
        cluster: "munich".into(),
        job: JobId(300),
        loan: Token(400),
        attempts_before: 2,
        task: Some((JobId(290), 9, "a b".into())),
        return_after_ms: 7_200_000,
        promised_ms: Some(70_000),
        is_cancelled: true,
    }
}

fn news() -> GuestStatus {
    let tried = RemoteAttempt {
        attempt: 1,
        lease: Token(9),
        nodes: vec![("b1".into(), vec![0, 7])],
        granted_ms: 10,
        started_ms: Some(20),
        ended_ms: 30,
        verdict: Some(VerdictKind::Failed),
        exit: Some(EXIT),
        text: "why".into(),
        consumed: Consumption { cpu_ms: 5, ..Consumption::default() },
        gpu_milli: 0,
        recorded_cause: None,
    };
    let (outcome, cause) = (Some(TaskOutcome::Failed), Some(EndCause::OutOfMemory));
    GuestStatus {
        loan: Token(300),
        home_job: JobId(400),
        guest: JobId(7),
        stamp: GuestVersion { attempts: 1, stage: Stage::Running, checkpoint_ms: 25 },
        tried: vec![tried],
        retries: 1,
        gpu_ms: 500,
        checkpoint: Some(("s3://runs/7".into(), 600, 1)),
        end: Some(End { outcome, is_by_attempt: true, exit: Some(EXIT), cause, at_ms: 30, why: "why".into() }),
    }
}

/// One of each change that is about loans.
pub(super) fn loans() -> Vec<Cmd> {
    let name = || "berlin".to_owned();
    let holdings = Some(Holdings { guests: vec![(Token(300), JobId(400))], has_more: true, partners: vec![name()] });
    let news = vec![news(), GuestStatus::default()];
    let statement = Statement { generation: Token(1), to_generation: Token(2), now_ms: 300, news, holdings };
    let (tenant, queue, gpu_types, priority_class) = Default::default();
    let submit = SubmitJob {
        tenant,
        queue,
        gpu_types,
        spec: spec(),
        body: body(),
        hold: false,
        priority_class,
        request_digest: None,
        job_defaults: Vec::new(),
    };
    let (checkpoint, declined) = (Some(("s3://runs/7".into(), 600)), Some("why".into()));
    let intake = Intake {
        generation: Token(1),
        partners: Some((vec![name()], Token(400))),
        offers: vec![Offer {
            origin: origin(),
            to_generation: Token(2),
            within_ms: Some(300),
            submit,
            checkpoint,
            declined,
        }],
        refuses: Token(400),
        wishes: [Wish::Keep, Wish::Return, Wish::Requeue, Wish::Cancel].map(|wish| (Token(5), wish)).into(),
        over: vec![Token(6)],
    };
    let changes = [
        Federate::Left { name: name() },
        Federate::Advertise { prices: Some([("h100".into(), 210)].into()), data: Some(["imagenet".into()].into()) },
        Federate::Host { name: name(), hosting: partner().hosting },
        Federate::WriteOff { name: name() },
        Federate::Lend(vec![Lend { job: JobId(300), partner: name(), within_ms: Some(400) }]),
        Federate::Learn { name: name(), statement },
        Federate::TakeBack { name: name(), loans: vec![Token(300)] },
        Federate::TakeIn { name: name(), intake },
        Federate::Lapse(vec![JobId(300)]),
    ];
    changes.map(|change| Cmd { request: None, actor: "ada".into(), body: change.into() }).into()
}

/// One of each change.
pub(super) fn sample_commands() -> Vec<Cmd> {
    let changes = [
        Federate::Set { name: Some("munich".into()), region: None },
        Federate::Invite { secret: [4; 32] },
        Federate::Admit { secret: [4; 32], name: "berlin".into(), partner: partner() },
        Federate::Join { name: "berlin".into(), partner: partner() },
        Federate::Heard { cluster: [2; 16], place: partner().place },
        Federate::Leave { name: "berlin".into() },
    ];
    changes.map(|change| Cmd { request: None, actor: "ada".into(), body: Command::Federate(Box::new(change)) }).into()
}
