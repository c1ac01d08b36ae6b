//! Key and token operations on a secure cluster.

use proto::{Client, Identity, Patience, v1};
use test_cluster::data_dir::ReplicaEnv;
use trust::{AccessToken, Tls};

use super::process::{Process, ProcessContext};
use super::{Cluster, WAIT_TIMEOUT};

impl Cluster {
    /// Uses the CA and join token of this `env` for all later starts.
    pub(super) fn take_keys(&mut self, env: &ReplicaEnv) {
        self.join_token.clone_from(&env.join_token);
        self.ca.clone_from(&env.ca);
    }

    /// Restarts a stopped replica so that it requests the CA's key from the others.
    pub fn restart_asking(&mut self, at: usize) {
        let (others, token) = (self.others_than(at), self.join_token.clone());
        self.start_replica(at, &["--join", &others, "--join-token", &token], &[]);
    }

    /// Runs `ares cluster rotate` on this replica's machine.
    pub fn begin_rotation(&self, at: usize) -> Process {
        let dir = self.replica_dir(at);
        let args = ["cluster", "rotate", "--dir", dir.to_str().expect("a plain path")];
        ProcessContext::default().start(&args, &[], &self.log("rotate"))
    }

    /// Waits until all replicas agree on a new CA and join token, and adopts them.
    pub async fn take_rotated_keys(&mut self) -> Result<(), String> {
        let keys = |at: usize| {
            let env = self.env(at);
            [env.ca, env.join_token]
        };
        let are_new = self.try_until("all replicas name the same new keys", WAIT_TIMEOUT, async |_| {
            let first = keys(0);
            first[0] != self.ca && first[1] != self.join_token && (1..self.setup.replicas).all(|at| keys(at) == first)
        });
        are_new.await?;
        let env = self.env(0);
        self.take_keys(&env);
        Ok(())
    }

    /// A TLS client for this user with a new token, and the token's name.
    pub async fn client_as(&self, user: &str, role: &str) -> Result<(Client, String), String> {
        let secret = trust::generate_secret().map_err(|error| error.to_string())?;
        let request_id = proto::request_id();
        let name = format!("{user}-{}", hex::encode(&request_id));
        let create = v1::CreateTokenRequest {
            request_id,
            name: name.clone(),
            user: user.to_owned(),
            secret_hash: trust::hash(secret.as_bytes()).to_vec().into(),
            role: role.to_owned(),
            lasts_ms: 3_600_000,
        };
        let made = self.client().create_token(create).await.map_err(|error| format!("a token for {user}: {error}"))?;
        let token = AccessToken::new(made.ca.parse()?, secret);
        let tls = Tls::for_client(token.ca).map_err(|error| error.to_string())?;
        let client = Client::new(self.addresses.clone(), Identity::default().trusting(Some(tls)).holding(&token));
        Ok((client.with_patience(Patience { call: WAIT_TIMEOUT, attempt: WAIT_TIMEOUT / 8 }), name))
    }
}
