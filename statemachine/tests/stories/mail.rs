//! The mail that jobs ask for, as stories.

use super::cancel_tasks::{array, end, start};
use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

fn with(mut job: SubmitJob, types: &[MailType], to: &str) -> SubmitJob {
    let mail = Mail { types: types.iter().copied().collect(), to: to.into() };
    job.body.attached = Some(Box::new(Attachments { mail, ..Attachments::default() }));
    job
}

/// All mails so far: the job, and how it ended.
fn mails(world: &World) -> Vec<(JobId, Option<TaskOutcome>)> {
    let events = world.state.events_since(world.state.events_floor()).expect("they are kept");
    let due = events.filter_map(|event| world.state.mail_about(&event.what));
    due.map(|due| (due.id, due.result.map(|result| result.outcome))).collect()
}

#[test]
fn a_retried_job_sends_one_begin_mail_and_one_end_mail() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let mut submission = with(one_gpu(), &MailType::ALL, "ada@example.org");
    submission.spec.retry.max = 1;
    let id = world.submit(submission);
    for _ in 0..2 {
        let token = world.place(id, &[node]).unwrap();
        end(&mut world, node, token, 1);
        world.wait(5_000);
    }
    assert_eq!(mails(&world), [(id, None), (id, Some(TaskOutcome::Failed))]);
}

#[test]
fn an_array_sends_mail_once_rather_than_per_task() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(with(array(&[(0, 2)], &[]), &MailType::ALL, ""));
    for _ in 0..3 {
        let (_, token) = start(&mut world, id, node);
        end(&mut world, node, token, 0);
    }
    assert_eq!(mails(&world), [(id, None), (id, Some(TaskOutcome::Succeeded))]);
}

#[test]
fn a_cancel_sends_the_end_mail_but_not_the_failure_mail() {
    let mut world = World::new();
    let jobs = [MailType::Begin, MailType::End, MailType::Fail, MailType::TimeLimit];
    let jobs = jobs.map(|wanted| world.submit(with(one_gpu(), &[wanted], "")));
    for job in jobs {
        world.run(Command::Cancel { job });
    }
    assert_eq!(mails(&world), [(jobs[1], Some(TaskOutcome::Cancelled))]);
}

#[test]
fn mail_addresses_that_look_like_options_files_or_commands_are_rejected() {
    let mut world = World::new();
    let mut code =
        |to: &str| World::code(&world.run(Command::SubmitJob(Box::new(with(one_gpu(), &MailType::ALL, to)))));
    for to in ["-v", "a,-v", "|x", "/tmp/x", "./x", "+x", "a b", "a\nb", "a,", "$USER@x.org", &"a".repeat(257)] {
        assert_eq!(code(to), Some(Code::InvalidSpec), "{to:?}");
    }
    assert_eq!(code("o'neil+jobs@uni-x.example,bo"), None);
}
