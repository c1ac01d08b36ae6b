//! Who may record a checkpoint. The job's next attempt loads it, so in a secure cluster this is limited to the attempt
//! (through its agent or with its pass), the job's user and operators. A fencing token is public and proves nothing.

use proto::client::JOIN_TOKEN;
use proto::{error, reason, v1};
use statemachine::apply::{RELAY_ACTOR, check_checkpoint_path};
use statemachine::record::{Node, Role};
use statemachine::{Command, MachineKey, State, Token};
use tonic::{Request, Status};

use crate::api::{Api, errors, requests};
use crate::auth::authenticate::{AuthMethod, Person};
use crate::auth::node_certificates::CallingMachine;

impl Api {
    pub(crate) async fn checkpoint(&self, request: Request<v1::RecordCheckpointRequest>) -> Result<(), Status> {
        let machine = CallingMachine::from_request(&request).key;
        let join_token = request.metadata().get(JOIN_TOKEN);
        let is_relayed = machine != MachineKey::NONE || join_token.is_some_and(|it| self.join_token.is(it.as_bytes()));
        let (person, v1::RecordCheckpointRequest { request_id, token, path, step }) = requests::split_caller(request);
        let (id, token) = (requests::request_id(&request_id)?, Token(token));
        self.context()?;
        check_checkpoint_path(&path).map_err(|rejection| errors::rejected(&rejection))?;
        let state = self.replica.state();
        if is_relayed && state.awaits_adoption(token) {
            return Err(error::refusal(reason::NOT_DUE, "the restored cluster has not adopted this attempt yet"));
        }
        if self.replica.is_secure() {
            Caller { person, machine, is_relayed }.authorize(&state, token)?;
        }
        let actor = if is_relayed { RELAY_ACTOR } else { "" };
        self.commit(Some(id), actor.to_owned(), Command::Checkpoint { token, path, step }).await.map(drop)
    }
}

struct Caller {
    person: Option<Person>,
    machine: MachineKey,
    is_relayed: bool,
}

impl Caller {
    fn authorize(&self, state: &State, token: Token) -> Result<(), Status> {
        let (task, _, nodes) =
            state.checkpointing_attempt(token, self.is_relayed).map_err(|no| errors::rejected(&no))?;
        let owner = state.jobs.get(&task.job).map_or("", |job| state.user_name(job.value.user));
        let is_owner = |person: &Person| person.name == owner && person.covers(task.job);
        // The next attempt loads this path, and loading a pickle runs code. So an operator's role is not enough.
        let has_role = |person: &Person| person.role >= if is_owner(person) { Role::User } else { Role::Admin };
        let is_attempt =
            |person: &Person| matches!(person.by, AuthMethod::Job(_, own) | AuthMethod::Guest(_, own) if own == token);
        let mut nodes = nodes.iter().filter_map(|node| state.nodes.get(node));
        if self.person.iter().any(|it| has_role(it) || is_attempt(it)) || nodes.any(|node| self.acts_for(&node.value)) {
            return Ok(());
        }
        let you = self.person.as_ref().map_or_else(|| "not logged in".to_owned(), Person::to_string);
        let text = format!("only the job itself, its user or an admin can record a checkpoint; you are {you}");
        Err(error::refusal(reason::NOT_OWNER, text))
    }

    fn acts_for(&self, node: &Node) -> bool {
        // A node has no key until its first registration after the cluster became secure.
        self.machine != MachineKey::NONE && [self.machine, MachineKey::NONE].contains(&node.key)
    }
}
