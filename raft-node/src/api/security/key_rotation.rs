//! Coordinates key rotation, one replica at a time: from open to secure, or to a new CA and join token. Each call
//! checks the progress and takes one step, so an interrupted rotation resumes.

use futures::future::{join_all, try_join_all};
use proto::client::USER;
use proto::v1::invitations_client::InvitationsClient;
use proto::v1::{KeyHolder, KeyStage, KeysHeld, KeysOrder, RenewProgress, RenewReply, RenewRequest};
use proto::{error, reason};
use statemachine::auth::rbac::{ROOT, abbreviate_names};
use statemachine::command::Command;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::api::admin::change_log::Author;
use crate::api::admin::cluster::hidden_nodes;
use crate::leader::LeaderContext;
use crate::membership::Member;

/// A replica that lacks more entries than this has not caught up since its last start. No other one may stop meanwhile.
const MAX_LAG_ENTRIES: u64 = 1_000;
/// Tokens that are revoked at a time.
const REVOKE_BATCH_SIZE: usize = 64;

/// The next step of a key rotation.
#[derive(Debug, PartialEq)]
pub enum Step<'a> {
    /// Move replica `to` to `stage`. It fetches the keys `from` a replica already at that stage, if any.
    Order {
        to: &'a KeyHolder,
        stage: KeyStage,
        from: Option<&'a KeyHolder>,
    },
    /// The remaining steps require `finish`.
    Ready,
    Done,
}

/// The next step, or why there is none.
pub fn next<'a>(holders: &'a [KeyHolder], leader: u64, wanted: &RenewRequest) -> Result<Step<'a>, &'static str> {
    let round = |stage: KeyStage, is_there: &dyn Fn(&KeyHolder) -> bool| {
        let from = holders.iter().find(|holder| is_there(holder));
        let others = holders.iter().filter(|holder| !is_there(holder));
        // The leader comes last, so that leadership changes once.
        let to = others.min_by_key(|holder| (holder.replica_id == leader, holder.replica_id));
        to.map(|to| Step::Order { to, stage, from })
    };
    let reaches = |stage: KeyStage| round(stage, &|holder| holder.stage() >= stage);
    if !wanted.rotate {
        return Ok(match (reaches(KeyStage::Both), reaches(KeyStage::Secure)) {
            (Some(order), _) => order,
            (None, Some(_)) if !wanted.finish => Step::Ready,
            (None, Some(order)) => order,
            (None, None) => Step::Done,
        });
    }
    if holders.iter().any(|holder| holder.stage() < KeyStage::Secure) {
        return Err("this cluster is open, and has no CA: ares cluster secure makes it a secure one");
    }
    let renewed = holders.iter().find(|holder| holder.stage() == KeyStage::Renewed);
    let step = match renewed {
        Some(renewed) => round(KeyStage::Renewed, &|holder| holder.ca == renewed.ca)
            .or_else(|| round(KeyStage::Secure, &|holder| holder.stage() == KeyStage::Secure)),
        None if holders.iter().all(|holder| holder.ca == wanted.replaces) => round(KeyStage::Renewed, &|_| false),
        None => None,
    };
    Ok(step.unwrap_or(Step::Done))
}

/// What an order changes, for the replica and for the audit log.
fn changes(holder: &KeyHolder, stage: KeyStage) -> (&'static str, &'static str) {
    match stage {
        KeyStage::Both => ("accepts both TLS and plaintext", "a CA was made: the cluster becomes secure"),
        KeyStage::Renewed => ("has another CA and join token", "a new CA and join token"),
        _ if holder.stage() == KeyStage::Renewed => ("drops the former CA", "the former CA counts no more"),
        _ => ("accepts plaintext only from its own host", "the cluster is secure, with a new join token"),
    }
}

impl Api {
    pub(super) async fn advance_rotation(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewReply>, Status> {
        if !self.replica.is_leader() && !request.get_ref().passed_on {
            let user = request.metadata().get(USER).cloned();
            let mut onward = Request::new(RenewRequest { passed_on: true, ..request.into_inner() });
            if let Some(user) = user {
                onward.metadata_mut().insert(USER, user);
            }
            let reply = InvitationsClient::new(self.to_leader()?).renew(onward).await?;
            return Ok(Response::new(reply.into_inner()));
        }
        let (author, wanted) = (Author::from_request(&request), request.into_inner());
        let context = self.context()?;
        // Block membership changes and concurrent rotation steps.
        let _turn = self.replica.inner.changes.turn().await;
        let members = self.replica.members();
        let last = self.replica.metrics().last_log_index;
        let found = join_all(members.iter().cloned().map(|member| self.inspect_keys(member, last))).await;
        let (replicas, obstacles): (Vec<KeyHolder>, Vec<Option<String>>) = found.into_iter().unzip();
        let (progress, message, machines) = match obstacles.into_iter().flatten().next() {
            Some(obstacle) => (RenewProgress::Waits, obstacle, Vec::new()),
            None => {
                let step = next(&replicas, self.replica.id(), &wanted);
                let step = step.map_err(|what| error::refusal(reason::CONFLICT, what))?;
                if wanted.finish && wanted.act && replicas.iter().all(|it| it.stage() < KeyStage::Secure) {
                    self.check_no_services()?;
                }
                self.take_rotation_step(step, &context, &members, &author, &wanted).await
            }
        };
        Ok(Response::new(RenewReply { progress: progress.into(), told: message, replicas, machines }))
    }

    /// A replica's key stage, and the reason why it blocks the next step, if any.
    async fn inspect_keys(&self, member: Member, last_log_index: u64) -> (KeyHolder, Option<String>) {
        let (id, at) = (member.id, &member.peer.api_addr);
        let lacks = if id == self.replica.id() { 0 } else { last_log_index.saturating_sub(member.matched_index) };
        let held = self.order(&member, KeysOrder::default()).await;
        let obstacle = match &held {
            Err(_) => Some(format!(
                "replica {id} at {at} is not responding: start it, or remove it with ares cluster remove {id}"
            )),
            Ok(_) if lacks > MAX_LAG_ENTRIES => {
                Some(format!("replica {id} at {at} has not caught up with the others yet"))
            }
            Ok(_) => None,
        };
        let KeysHeld { stage, ca } = held.unwrap_or_default();
        (KeyHolder { replica_id: id, api_addr: at.clone(), stage, ca }, obstacle)
    }

    async fn order(&self, member: &Member, order: KeysOrder) -> Result<KeysHeld, Status> {
        match member.id == self.replica.id() {
            true => self.replica.inner.renewal.take(&order).await,
            false => self.replica.pool().renew(member.id, &member.peer, order).await,
        }
    }

    /// Takes the step if `wanted.act` is set. Returns the progress, a message, and the nodes that block the step.
    async fn take_rotation_step(
        &self,
        step: Step<'_>,
        context: &LeaderContext,
        members: &[Member],
        author: &Author,
        wanted: &RenewRequest,
    ) -> (RenewProgress, String, Vec<String>) {
        let (to, stage, from) = match step {
            Step::Done => {
                return (RenewProgress::Done, "all replicas use the cluster's current keys".to_owned(), Vec::new());
            }
            Step::Ready => {
                let ca = self.replica.tls().map(|tls| tls.ca().to_string()).unwrap_or_default();
                return match self.lacking(context, &ca, false, wanted.act) {
                    machines if machines.is_empty() => {
                        let message = "all replicas and machines are ready: --finish makes the cluster secure";
                        (RenewProgress::Ready, message.to_owned(), machines)
                    }
                    machines => (RenewProgress::Waits, missing_certificates_message(&machines), machines),
                };
            }
            Step::Order { to, stage, from } => (to, stage, from),
        };
        // After this step the replica may reject nodes that do not use their certificate. In an open cluster no node
        // uses its certificate until all have one, since clients there do not speak TLS.
        let uses: &[bool] = match (to.stage(), stage) {
            (_, KeyStage::Both) => &[],
            (KeyStage::Both, _) => &[false, true],
            _ => &[true],
        };
        for in_use in uses {
            let machines = self.lacking(context, &to.ca, *in_use, wanted.act);
            if !machines.is_empty() {
                return (RenewProgress::Waits, missing_certificates_message(&machines), machines);
            }
        }
        let (of_replica, of_cluster) = changes(to, stage);
        let message = format!("replica {} at {} restarts, and {of_replica}", to.replica_id, to.api_addr);
        let Some(member) = members.iter().find(|member| member.id == to.replica_id).filter(|_| wanted.act) else {
            return (RenewProgress::Moves, format!("next, {message}"), Vec::new());
        };
        let source = from.cloned().unwrap_or_default();
        let order = KeysOrder { stage: stage.into(), from: source.api_addr, ca: source.ca };
        let obeys = async {
            if stage == KeyStage::Renewed && from.is_none() {
                self.revoke_tokens().await?;
            }
            self.order(member, order).await
        };
        if let Err(status) = obeys.await {
            let message = format!("replica {} at {} is unchanged: {}", to.replica_id, to.api_addr, status.message());
            return (RenewProgress::Waits, message, Vec::new());
        }
        author.log(&message);
        if from.is_none() {
            self.record(author.actor(), "cluster", of_cluster);
        }
        (RenewProgress::Moves, message, Vec::new())
    }

    /// Refuses to secure a cluster with services. They could start jobs under unverified names at any later time.
    fn check_no_services(&self) -> Result<(), Status> {
        let state = self.replica.state();
        if state.services.is_empty() {
            return Ok(());
        }
        let message = format!(
            "the owners of these services are unverified: {}. Have them run ares service remove, and deploy again \
             once the cluster is secure",
            abbreviate_names(state.services.iter().map(|(name, _)| name.as_str()))
        );
        Err(error::refusal(reason::CONFLICT, message))
    }

    /// Revokes all access and service tokens, since a holder of the old keys could have created any of them.
    async fn revoke_tokens(&self) -> Result<(), Status> {
        let commands: Vec<Command> = self.replica.with_state(|state| {
            let of_users = state.access.iter().map(|(name, _)| Command::RevokeToken { name: name.clone() });
            let of_services = state.services.iter().flat_map(|(service, record)| {
                let names = record.tokens.keys().cloned();
                names.map(move |name| Command::RevokeServiceToken { service: service.clone(), name })
            });
            of_users.chain(of_services).collect()
        });
        for batch in commands.chunks(REVOKE_BATCH_SIZE) {
            try_join_all(batch.iter().map(|command| self.commit(None, ROOT.to_owned(), command.clone()))).await?;
        }
        Ok(())
    }

    /// The nodes that lack a certificate of this CA, or do not use it yet. `set_target` also instructs them to catch
    /// up.
    fn lacking(&self, context: &LeaderContext, ca: &str, in_use: bool, set_target: bool) -> Vec<String> {
        if set_target {
            context.certificates.set_target(ca, in_use);
        }
        let state = self.replica.state();
        let silent_nodes = context.silent_nodes(&state);
        let hidden = hidden_nodes(&state, &silent_nodes);
        let mut lacking = Vec::new();
        for (id, node) in state.nodes.iter().filter(|(id, _)| !hidden.contains(*id)) {
            let (name, version) = (&node.value.name, &node.value.version);
            if silent_nodes.contains(id) {
                lacking.push(format!("{name} (silent)"));
            } else if !context.certificates.has(*id, ca, in_use) {
                lacking.push(format!("{name} (ares {version})"));
            }
        }
        lacking
    }
}

fn missing_certificates_message(machines: &[String]) -> String {
    format!(
        "machines without a certificate: {}. Running agents get one automatically. Start these \
         agents, or remove the nodes with ares node remove",
        abbreviate_names(machines.iter().map(String::as_str))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes all steps, each by another leader, and returns them as (replica, stage, source).
    fn steps(holders: &mut [KeyHolder], wanted: &RenewRequest) -> Vec<(u64, KeyStage, Option<u64>)> {
        let mut taken = Vec::new();
        for turn in 0.. {
            assert!(turn < 20, "it ends: {taken:?}");
            let leader = turn % 3 + 1;
            let Ok(Step::Order { to, stage, from }) = next(holders, leader, wanted) else { break };
            let id = to.replica_id;
            taken.push((id, stage, from.map(|from| from.replica_id)));
            let ca = match (stage, from) {
                (KeyStage::Both | KeyStage::Renewed, None) => format!("{}+", to.ca),
                (KeyStage::Both | KeyStage::Renewed, Some(from)) => from.ca.clone(),
                _ => to.ca.clone(),
            };
            let holder = holders.iter_mut().find(|holder| holder.replica_id == id).expect("it is there");
            (holder.stage, holder.ca) = (stage.into(), ca);
        }
        taken
    }

    #[test]
    fn key_rotation_advances_one_replica_at_a_time_under_any_leader() {
        use KeyStage::{Both, Renewed, Secure};
        let open = |replica_id| KeyHolder { replica_id, stage: KeyStage::Open.into(), ..Default::default() };
        let mut holders = [1, 2, 3].map(open);
        let secure = RenewRequest::default();
        // The leaders are 1, 2 and 3 in turn, and each leaves itself for the end.
        assert_eq!(steps(&mut holders, &secure), [(2, Both, None), (1, Both, Some(2)), (3, Both, Some(1))]);
        assert_eq!(next(&holders, 1, &secure), Ok(Step::Ready));
        let rotate = RenewRequest { rotate: true, replaces: "+".into(), ..Default::default() };
        assert!(next(&holders, 1, &rotate).is_err(), "it is open");
        let finish = RenewRequest { finish: true, ..Default::default() };
        assert_eq!(steps(&mut holders, &finish), [(2, Secure, None), (1, Secure, Some(2)), (3, Secure, Some(1))]);
        assert_eq!(next(&holders, 1, &finish), Ok(Step::Done));

        let all = steps(&mut holders, &rotate);
        assert_eq!(all[..3], [(2, Renewed, None), (1, Renewed, Some(2)), (3, Renewed, Some(1))]);
        assert!(all[3..].iter().all(|(_, stage, _)| *stage == Secure) && all.len() == 6, "{all:?}");
        assert!(holders.iter().all(|holder| holder.ca == "++"), "one change alone: {holders:?}");
        // When rerun after an interruption, the command does not know which CA was being replaced.
        (holders[0].stage, holders[0].ca) = (Renewed.into(), "+++".into());
        let resumed = RenewRequest { replaces: String::new(), ..rotate };
        assert_eq!(steps(&mut holders, &resumed).len(), 5);
        assert!(holders.iter().all(|holder| holder.ca == "+++" && holder.stage() == Secure), "{holders:?}");
    }
}
