//! Creates invitations to a secure cluster, and redeems them for a certificate or the CA key.

use proto::client::PROVEN;
use proto::{error, reason, v1};
use statemachine::MachineKey;
use statemachine::auth::rbac::{ACCOUNTS, CreateToken, ROOT};
use statemachine::command::{Accept, Command, Invite};
use statemachine::record;
use tonic::{Request, Response, Status};
use trust::{Authority, Invitation, PeerInfo, Role, Via};

use super::users;
use crate::api::Api;
use crate::api::admin::change_log::Author;
use crate::api::requests::request_id;

/// Lifetime of an invitation.
const INVITATION_TTL_MS: u64 = 3_600_000;

fn open() -> Status {
    error::refusal(reason::CONFLICT, "this cluster is open: it has no CA, and nodes join with the join token")
}

impl Api {
    pub(crate) fn authority(&self) -> Result<&Authority, Status> {
        self.replica.authority().filter(|_| self.replica.is_secure()).ok_or_else(open)
    }

    /// Whether the peer's certificate entitles it to a new one without an invitation. An agent must be registered and
    /// keep its key.
    fn may_renew(&self, peer: &PeerInfo, public_key: &[u8], replica: bool) -> bool {
        match peer.via {
            Via::Tls(Some(Role::Replica)) => replica,
            Via::Tls(Some(Role::Agent)) if !replica => trust::key_of_machine(public_key).is_some_and(|key| {
                peer.key == Some(key)
                    && self.replica.with_state(|state| state.index.node_by_key.contains_key(&MachineKey(key)))
            }),
            _ => false,
        }
    }

    /// Redeems an invitation for the machine with this key, unless `secret` is the join token.
    async fn use_invitation(&self, secret: &str, role: Option<Role>, machine: [u8; 32]) -> Result<(), Status> {
        if secret.is_empty() {
            let what = "this machine has not joined the cluster, and sent neither an invitation nor the join token";
            return Err(error::refusal(reason::INVITATION_REFUSED, what));
        }
        if self.join_token.is(secret.as_bytes()) {
            return Ok(());
        }
        let secret = Invitation::lookup_hash(role, secret);
        let accept = Accept { secret, replica: role == Some(Role::Replica), machine };
        self.commit(None, "machine".to_owned(), Command::Accept(accept)).await.map(drop)
    }
}

#[tonic::async_trait]
impl v1::invitations_server::Invitations for Api {
    async fn invite(&self, request: Request<v1::InviteRequest>) -> Result<Response<v1::InviteReply>, Status> {
        let ca = self.authority()?.ca().to_string();
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        let secret = request.secret_hash.as_ref().try_into();
        let secret = secret.map_err(|_| error::refusal(reason::INVALID_ARGUMENT, "secret_hash must have 32 bytes"))?;
        let invite = Invite { secret, replica: request.replica, lasts_ms: INVITATION_TTL_MS };
        let made = self.commit(Some(id), author.actor(), Command::Invite(invite)).await?;
        if !made.replayed {
            author.log(if request.replica { "a replica was invited" } else { "a machine was invited" });
        }
        Ok(Response::new(v1::InviteReply { ca, lasts_ms: INVITATION_TTL_MS }))
    }

    async fn accept(&self, request: Request<v1::AcceptRequest>) -> Result<Response<v1::AcceptReply>, Status> {
        // A cluster that becomes secure has certificates, too.
        let authority = self.replica.authority().ok_or_else(open)?;
        let peer = request.extensions().get::<PeerInfo>().filter(|peer| matches!(peer.via, Via::Tls(_))).cloned();
        let peer = peer.ok_or_else(error::tls_needed)?;
        let is_forwarded = request.metadata().contains_key(PROVEN);
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let v1::AcceptRequest { secret, public_key, replica } = request;
        let role = if replica { Role::Replica } else { Role::Agent };
        let certificates = authority.certify(&public_key, role);
        let certificates =
            certificates.map_err(|error| error::refusal(reason::INVALID_ARGUMENT, format!("public_key: {error}")))?;
        if is_forwarded || !self.may_renew(&peer, &public_key, replica) {
            self.use_invitation(&secret, Some(role), trust::hash(&public_key)).await?;
        }
        author.log(if replica { "a replica got the CA's key" } else { "a machine got a certificate" });
        let mut reply = v1::AcceptReply {
            cluster_id: self.cluster.to_string(),
            certificates: certificates.into_iter().map(Into::into).collect(),
            ..Default::default()
        };
        if replica {
            reply.ca_key = authority.key().to_bytes().into();
            reply.join_token = self.join_token.expose().to_owned();
        }
        Ok(Response::new(reply))
    }

    async fn accept_login(
        &self,
        request: Request<v1::AcceptLoginRequest>,
    ) -> Result<Response<v1::AcceptLoginReply>, Status> {
        self.authority()?;
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let v1::AcceptLoginRequest { secret, public_key, name } = request;
        let wrong = || error::refusal(reason::INVALID_ARGUMENT, "public_key: it is not a P-256 key");
        let machine = trust::key_of_machine(&public_key).ok_or_else(wrong)?;
        // On a retry, the token already exists.
        if self.replica.with_state(|state| state.token_of(&machine).is_none()) {
            self.use_invitation(&secret, None, machine).await?;
            let (user, role, lasts_ms) = (ACCOUNTS.to_owned(), record::Role::User, users::MAX_TOKEN_TTL_MS);
            let create = CreateToken { name: name.clone(), user, secret: machine, role, lasts_ms };
            self.commit(None, ROOT.to_owned(), Command::CreateToken(create)).await?;
            author.log(&format!("{name}: it vouches for its accounts"));
        }
        Ok(Response::new(v1::AcceptLoginReply { cluster_id: self.cluster.to_string() }))
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<v1::RenewReply>, Status> {
        self.advance_rotation(request).await
    }
}
