//! One settlement round: home's leader sends a ledger, and the partner's leader responds with a statement.

use proto::{error, reason, v1};
use scheduling::spillover;
use statemachine::federation::Federate;
use statemachine::federation::loans::Intake;
use statemachine::{Cmd, State};
use tonic::Status;

use super::links::{PartnerLink, actor};
use super::wire;
use crate::api::Api;
use crate::leader::LeaderContext;
use crate::leader::liveness::loan_expiry::{LoanChallenge, answers_behind_quorum_check};

impl Api {
    /// Commits a command only in this term, because it rests on this leader's memory or on a partner's report to it.
    pub(super) async fn commit_in(
        &self,
        context: &LeaderContext,
        actor: String,
        change: Federate,
    ) -> Result<(), Status> {
        let cmd = Cmd { request: None, actor, body: change.into() };
        self.committed(self.replica.propose_in(cmd, context.leadership.term).await).map(drop)
    }

    /// Home's side: sends the ledger and processes the statement. Returns whether there was anything to settle.
    pub(super) async fn send_ledger(&self, context: &LeaderContext, link: &PartnerLink) -> Result<bool, String> {
        let text = |refusal: Status| refusal.message().to_owned();
        let question = context.lender().question(link.partner.cluster);
        if answers_behind_quorum_check() {
            context.check_quorum().await.map_err(|error| error.to_string())?;
        }
        let (ledger, answers) = {
            let lender = context.lender();
            let Some(ledger) = self.state_now().ledger(&link.name) else { return Ok(false) };
            let answers = question.filter(|_| lender.may_answer(&ledger));
            (ledger, answers)
        };
        let has_loans = !ledger.loans.is_empty() || ledger.is_asking;
        let request = v1::SettleRequest { proof: link.proof.clone(), ledger: Some(wire::ledger(ledger, answers)) };
        let statement = link.client.settle(request).await.map_err(|error| error.to_string())?;
        let (statement, question) = wire::read_statement(statement).map_err(text)?;
        if let Some(question) = question {
            context.lender().record_challenge(link.partner.cluster, question, context.now_ms());
        }
        if let Some(statement) = self.replica.state().learned(&link.name, statement) {
            let learn = Federate::Learn { name: link.name.clone(), statement };
            self.commit_in(context, actor(&link.name), learn).await.map_err(text)?;
        }
        Ok(has_loans)
    }

    /// The partner's side: processes a ledger and returns the statement.
    pub(super) async fn answer_ledger(&self, link: &PartnerLink, ledger: v1::Ledger) -> Result<v1::Statement, Status> {
        let context = self.context()?;
        let (ledger, answers) = wire::read_ledger(ledger, self.replica.with_state(State::is_at_latest_level))?;
        if self.replica.state().intake(&link.name, &ledger).is_some() {
            // Admit one batch of guests at a time, so that each is planned on top of the earlier ones.
            let mut cache = context.admitting.lock().await;
            let state = self.state_now();
            if let Some(intake) = state.intake(&link.name, &ledger) {
                let intake = self.admitted(state, &mut cache, link.name.clone(), intake).await?;
                let take_in = Federate::TakeIn { name: link.name.clone(), intake };
                self.commit_in(&context, actor(&link.name), take_in).await?;
            }
        }
        let state = self.state_now();
        let older = "it has seen a newer generation of this cluster, restored from a backup: this one must be stopped";
        let statement = state.statement(&link.name, &ledger).ok_or_else(|| error::refusal(reason::CONFLICT, older))?;
        let (leader, now_ms) = ((state.meta.federation.generation, context.leadership.term), context.now_ms());
        if let Some(answer) = answers.filter(|answer| answer.leader == leader) {
            context.lease_tracker().rights.grant(&state, link.partner.cluster, &ledger, answer.at_ms, now_ms);
        }
        Ok(wire::statement(statement, LoanChallenge { leader, at_ms: now_ms }))
    }

    async fn admitted(
        &self,
        state: State,
        kept: &mut scheduling::Cache,
        name: String,
        mut intake: Intake,
    ) -> Result<Intake, Status> {
        let (silent_nodes, mut cache) = (self.silent_nodes(&state), std::mem::take(kept));
        let planned = tokio::task::spawn_blocking(move || {
            spillover::admit(&state, &mut cache, &silent_nodes, &name, &mut intake);
            (intake, cache)
        });
        (intake, *kept) = planned.await.map_err(|_| Status::internal("the planner panicked; see the log"))?;
        Ok(intake)
    }
}
