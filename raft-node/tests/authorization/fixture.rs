//! A secure cluster in which two admins, alice and bob, each have a running job, a node and every kind of credential.
//! Their tenant shares its jobs between alice and a teammate, who is an ordinary user. Bob submits to another.

use proto::client::JOIN_TOKEN;
use proto::v1;
use proto::v1::agents_client::AgentsClient;
use raft_node::server::Running;
use statemachine::auth::rbac::{ACCOUNTS, CreateToken};
use statemachine::command::{DeployService, PlacementPart, Plan, SetTenant, TaskPlacement};
use statemachine::record::{Role, StoredReply};
use statemachine::{Cmd, Command, JobId, NodeId, Outcome, Reply, TaskKey};
use trust::{ACCOUNT_PASS_TTL_MS, AccessToken, Ca, Holder, Key, Pass, Tls};

use crate::callers::{certificate, encrypted, founded, registration, run};
use crate::world;

pub const HOUR_MS: u64 = 3_600_000;
pub const TEAMMATE: &str = "tess";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    UnknownToken,
    Token,
    JobPass,
    LoginPass,
    Account,
    JoinToken,
    Agent,
    Replica,
}

pub struct Credential {
    pub kind: Kind,
    pub name: &'static str,
    pub role: Role,
    pub tls: Tls,
    pub header: Option<(&'static str, String)>,
}

pub struct Site {
    pub running: Running,
    pub credentials: Vec<Credential>,
    /// The ID of alice's running job.
    pub job_id: u64,
    pub token: u64,
    pub node_id: u32,
    ca: Ca,
    _dir: tempfile::TempDir,
}

impl Site {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let running = founded(&dir.path().join("replica")).await;
        let ca = running.replica.tls().unwrap().ca();
        let mut site = Self { running, credentials: Vec::new(), job_id: 0, token: 0, node_id: 0, ca, _dir: dir };
        let (members, members_read) = (Some(vec!["alice".into(), TEAMMATE.into()]), Some(true));
        let sharing = SetTenant { name: "default".into(), members, members_read, ..Default::default() };
        run(&site.running, Command::SetTenant(sharing.into())).await;
        let default_for = Some(vec!["bob".into()]);
        let members = default_for.clone();
        let of_bob = SetTenant { name: "other".into(), create: true, members, default_for, ..Default::default() };
        run(&site.running, Command::SetTenant(of_bob.into())).await;
        for name in ["bob", "alice"] {
            site.add_person(name).await;
        }
        for role in [Role::Viewer, Role::User] {
            site.add_token(TEAMMATE, role).await;
        }
        site.add_token("mallory", Role::User).await;
        run(&site.running, Command::SetPerson { name: "mallory".into(), role: Role::None }).await;
        site.credentials.last_mut().unwrap().role = Role::None;
        site.add_bearer(Kind::UnknownToken, "", Role::None, &AccessToken::new(ca, "0".repeat(32)));
        let client = || Tls::for_client(ca).unwrap();
        let replica = Tls::for_machine(ca, &certificate(&site.running, true).await).unwrap();
        let join = Some((JOIN_TOKEN, site.running.join_token.expose().to_owned()));
        for (kind, tls, header) in
            [(Kind::Account, client(), None), (Kind::JoinToken, client(), join), (Kind::Replica, replica, None)]
        {
            site.credentials.push(Credential { kind, name: "", role: Role::Admin, tls, header });
        }
        site
    }

    async fn add_person(&mut self, name: &'static str) {
        run(&self.running, Command::SetPerson { name: name.into(), role: Role::Admin }).await;
        for role in [Role::Viewer, Role::User, Role::Operator, Role::Admin] {
            self.add_token(name, role).await;
        }
        let gate = Key::generate().unwrap();
        self.create_token(format!("gate-{name}"), ACCOUNTS, trust::key_of_machine(&gate.public()).unwrap(), Role::User)
            .await;
        let ends_unix_ms = self.running.replica.with_state(|state| state.meta.wall_ms) + ACCOUNT_PASS_TTL_MS;
        let pass = Pass::sign(self.ca, &gate, &Holder::Account { name: name.into(), ends_unix_ms }).unwrap();
        self.add_bearer(Kind::LoginPass, name, Role::User, &pass);

        let node = certificate(&self.running, false).await;
        let tls = Tls::for_machine(self.ca, &node).unwrap();
        self.start_job(name, tls.clone()).await;
        let pass = Pass::sign(self.ca, &node.key, &Holder::Attempt(self.token)).unwrap();
        self.add_bearer(Kind::JobPass, name, Role::User, &pass);
        self.credentials.push(Credential { kind: Kind::Agent, name, role: Role::None, tls, header: None });
    }

    /// The node sends no heartbeat, so the planner leaves it alone, and the lease outlasts a cancellation.
    async fn start_job(&mut self, name: &str, agent: Tls) {
        let mut agent = AgentsClient::new(encrypted(&self.running, agent));
        let v1::RegisterReply { node_id, epoch, .. } =
            agent.register(registration(name, 0)).await.unwrap().into_inner();
        let job = self.submit(name).await;
        let part = PlacementPart {
            node: NodeId(node_id),
            epoch,
            gpu_order: vec![],
            cores_by_numa: vec![1],
            mem_mib: 1_024,
            devices: Default::default(),
            share: None,
        };
        let places = vec![TaskPlacement { task: TaskKey::only(job), attempt: 1, parts: vec![part] }];
        let Reply::Plan(mut granted) = self.run("", Command::Plan(Plan { base_index: 0, places })).await else {
            panic!("no plan")
        };
        (self.job_id, self.token, self.node_id) = (job.0, granted.remove(0).unwrap().0, node_id);
        let what = Some(v1::report_item::What::Started(v1::Started { port: 1, ..Default::default() }));
        agent
            .report(v1::ReportRequest { node_id, epoch, items: vec![v1::ReportItem { token: self.token, what }] })
            .await
            .unwrap();
    }

    /// The token is named like `alice-user`.
    pub async fn add_token(&mut self, name: &'static str, role: Role) {
        let token = AccessToken::new(self.ca, trust::generate_secret().unwrap());
        self.create_token(format!("{name}-{}", role.name()), name, trust::hash(token.secret().as_bytes()), role).await;
        self.add_bearer(Kind::Token, name, role, &token);
    }

    async fn create_token(&self, name: String, user: &str, secret: [u8; 32], role: Role) {
        let create = CreateToken { name, user: user.into(), secret, role, lasts_ms: HOUR_MS };
        run(&self.running, Command::CreateToken(create)).await;
    }

    fn add_bearer(&mut self, kind: Kind, name: &'static str, role: Role, token: &AccessToken) {
        let header = Some(("authorization", format!("Bearer {}", token.expose())));
        self.credentials.push(Credential { kind, name, role, tls: Tls::for_client(self.ca).unwrap(), header });
    }

    /// Makes a job of alice that has ended.
    pub async fn ended_job(&self) -> u64 {
        let job = self.submit("alice").await;
        self.run("alice", Command::Cancel { job }).await;
        job.0
    }

    async fn submit(&self, name: &str) -> JobId {
        let mut job = world::job(world::gpus(0));
        (job.spec.limit_ms, job.spec.lease_ttl_ms) = (HOUR_MS, HOUR_MS);
        let Reply::Stored(StoredReply::Job(job)) = self.run(name, Command::SubmitJob(job.into())).await else {
            panic!("no job")
        };
        job
    }

    /// Deploys alice's service, which has no instances, and returns its name.
    pub async fn service(&self) -> String {
        let (name, mut template) = ("alice".to_owned(), world::job(world::gpus(0)));
        template.body.ready = "/health".into();
        let deploy = DeployService { name: name.clone(), template, settings: Default::default(), starts_now: false };
        self.run("alice", Command::DeployService(deploy.into())).await;
        name
    }

    /// Opens a session of alice.
    pub async fn session(&self) -> u64 {
        let opened = self.run("alice", Command::OpenSession { owner: "alice".into(), ttl_ms: HOUR_MS }).await;
        let Reply::Stored(StoredReply::Session(session)) = opened else { panic!("{opened:?}") };
        session.0
    }

    async fn run(&self, actor: &str, body: Command) -> Reply {
        match self.running.replica.propose(Cmd { request: None, actor: actor.into(), body }).await.unwrap().0 {
            Outcome::Done(reply) => reply,
            other => panic!("{other:?}"),
        }
    }
}
