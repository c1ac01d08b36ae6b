//! Submissions, one or many in a call.

use proto::{Failure, error, reason, v1};
use statemachine::command::{Command, SubmitJob};
use statemachine::record::StoredReply;
use statemachine::{Cmd, JobId, RequestId};
use tonic::Status;

use crate::api::hopeless::ask_alike;
use crate::api::{Api, requests, spec, status};
use crate::people::{Person, explained};
use crate::proposer::{Answer, ProposeError};

/// Most submissions in one call.
const SUBMISSIONS: usize = 1_000;

pub(super) fn command(id: RequestId, user: String, submit: SubmitJob) -> Cmd {
    Cmd { request: Some(id), actor: user, body: Command::SubmitJob(Box::new(submit)) }
}

impl Api {
    pub(super) fn submission(&self, person: Option<&Person>, request: v1::SubmitJobRequest) -> Result<Cmd, Status> {
        let id = requests::request_id(&request.request_id)?;
        let user = requests::user(person, &request.user)?;
        Ok(command(id, user, spec::submit(*request.job.unwrap_or_default(), self.replica.level())?))
    }

    pub(super) async fn submit(&self, person: Option<&Person>, submission: Cmd) -> Result<v1::SubmitJobReply, Status> {
        let reply = self.submitted(person, self.replica.propose(submission).await)?;
        Ok(v1::SubmitJobReply { hopeless: self.hopeless(JobId(reply.job_id)), ..reply })
    }

    /// An answer for each request. The whole call fails if repeating it may change one of them.
    pub(super) async fn submit_all(
        &self,
        person: Option<&Person>,
        requests: Vec<v1::SubmitJobRequest>,
    ) -> Result<Vec<v1::SubmitAnswer>, Status> {
        if requests.len() > SUBMISSIONS {
            let what = format!("{} submissions; a call takes at most {SUBMISSIONS}", requests.len());
            return Err(error::invalid_fields(&[("jobs".to_owned(), what)]));
        }
        let mut submissions = Vec::with_capacity(requests.len());
        let read = |request| self.submission(person, request).map(|submission| submissions.push(submission)).err();
        let refusals: Vec<Option<Status>> = requests.into_iter().map(read).collect();
        let proposed = self.replica.proposer().propose_all(submissions).await;
        let answers = proposed.map_err(|error| status::not_proposed(self, error))?;
        if let Some(passing) = answers.iter().find_map(|answer| answer.as_ref().err().filter(|error| passes(error))) {
            // A refusal of the call says that nothing has changed.
            let may_have_changed = |answer: &Answer| matches!(answer, Ok(_) | Err(ProposeError::Unknown));
            let error = if answers.iter().any(may_have_changed) { ProposeError::Unknown } else { passing.clone() };
            return Err(status::not_proposed(self, error));
        }
        let mut answers = answers.into_iter();
        let answer = |refusal: Option<Status>| match refusal {
            Some(refusal) => Err(refusal),
            None => self.submitted(person, answers.next().unwrap_or(Err(ProposeError::Unknown))),
        };
        let mut answers: Vec<_> = refusals.into_iter().map(answer).collect();
        self.tell_hopeless(answers.iter_mut().flatten().collect());
        Ok(answers.into_iter().map(told).collect())
    }

    /// The jobs of one call mostly differ in their commands alone: of those in a row, only the first is asked about.
    fn tell_hopeless(&self, replies: Vec<&mut v1::SubmitJobReply>) {
        let are_as_before: Vec<bool> = self.replica.look(|state| {
            let (jobs, mut last) = (replies.iter().map(|reply| state.jobs.get(&JobId(reply.job_id))), None);
            let with_last = jobs.map(|job| std::mem::replace(&mut last, job).zip(job));
            with_last.map(|both| both.is_some_and(|(last, job)| ask_alike(&last.value, &job.value))).collect()
        });
        let mut why = String::new();
        for (reply, is_as_before) in replies.into_iter().zip(are_as_before) {
            if !is_as_before {
                why = self.hopeless(JobId(reply.job_id));
            }
            reply.hopeless = why.clone();
        }
    }

    fn submitted(&self, person: Option<&Person>, answer: Answer) -> Result<v1::SubmitJobReply, Status> {
        let committed = self.committed(answer).map_err(|refusal| explained(refusal, person))?;
        if !committed.replayed {
            self.figures.count_submission();
        }
        match committed.stored()? {
            StoredReply::Job(job) => Ok(v1::SubmitJobReply {
                job_id: job.0,
                replayed: committed.replayed,
                revision: committed.revision,
                sends_mail: self.board.mailer.is_some(),
                ..Default::default()
            }),
            other => Err(Status::internal(format!("a submission was answered with {other:?}"))),
        }
    }
}

/// Whether the error is of the moment, not of the command.
fn passes(error: &ProposeError) -> bool {
    !matches!(error, ProposeError::TooLarge { .. } | ProposeError::LevelTooOld { .. })
}

fn told(answer: Result<v1::SubmitJobReply, Status>) -> v1::SubmitAnswer {
    use v1::submit_answer::What;
    let what = match answer.map_err(Failure::from) {
        Ok(reply) => What::Accepted(reply),
        Err(Failure { reason: name, message, .. }) => {
            let name = if name.is_empty() { reason::OUTCOME_UNKNOWN.name.to_owned() } else { name };
            What::Refused(v1::SubmitRefusal { reason: name, message })
        }
    };
    v1::SubmitAnswer { what: Some(what) }
}
