//! Builds a replica from its directory: its parts in the order of recovery, and the tasks that run beside them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use proto::v1::peer_server::PeerServer;
use statemachine::{FLOOR, State};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::options::{Options, StartError, internal};
use super::recovery;
use crate::auth::ca_key::{self, Keys};
use crate::auth::key_rotation::KeyRotation;
use crate::auth::layer::AuthLayer;
use crate::data_dir::copy_detection::DirOrigin;
use crate::data_dir::identity::{DataDir, Identity, Stage};
use crate::data_dir::members_file;
use crate::files::uploads::Uploads;
use crate::floor;
use crate::leadership::{Announcer, Leadership};
use crate::linearizable_read::Reads;
use crate::log::Log;
use crate::log::storage::LogStore;
use crate::proposer::{Obstacles, Proposer};
use crate::raft::election_guards::copy_guard::{self, CopyGuard, Inquiry};
use crate::raft::maintenance::{self, MembershipChanges};
use crate::raft::state::adapter::StateMachine;
use crate::raft::state::history_repair::{HistoryRepairer, RepairerSlot};
use crate::raft::state::image_writer::Writer;
use crate::raft::state::machine::Shared;
use crate::raft::transport::network::Network;
use crate::raft::transport::peer_discovery::{self, PeerDiscovery};
use crate::raft::transport::pool::{MAX_MESSAGE, Pool};
use crate::raft::transport::service::PeerService;
use crate::raft::transport::{client_port_probe, mtu_probe};
use crate::raft::types::Peer;
use crate::raft::{Raft, openraft_config};
use crate::replica::Inner;
use crate::runtime::blocking;
use crate::sockets::{self, TcpListener};
use crate::wall_clock::PeerClocks;

/// What a replica is built from.
pub(crate) struct ReplicaInputs {
    pub(crate) options: Options,
    pub(crate) home: Arc<DataDir>,
    pub(crate) identity: Identity,
    /// `None` in an open cluster.
    pub(crate) keys: Option<Keys>,
    /// The addresses at which others reach the replica.
    pub(crate) peer: Peer,
}

/// Parts that must live as long as the replica, besides its handles.
pub(crate) struct ReplicaResources {
    pub(crate) image_writer: Writer,
    pub(crate) stop_server: oneshot::Sender<()>,
    pub(crate) home: Arc<DataDir>,
}

/// Builds the replica, and starts its tasks. Runs on Raft's runtime; `callers`: the runtime of the tasks that propose.
pub(crate) async fn assemble(
    inputs: ReplicaInputs,
    listener: TcpListener,
    callers: Handle,
) -> Result<(Inner, ReplicaResources), StartError> {
    let repairer_slot = RepairerSlot::default();
    let core = Core::recover(&inputs, repairer_slot.clone()).await?;
    let caution = core.start_copy_guard(&inputs.home);
    let is_member = inputs.identity.stage == Stage::Member;
    let acquaintance = PeerDiscovery::new(core.pool.clone(), core.raft.clone(), is_member);
    let clocks = acquaintance.clocks().clone();
    let leadership = core.announce_leadership(clocks.clone());
    let reads = Reads::new(core.shared.applied());
    let disk_full = core.watch_disk();
    let proposer = core.start_proposer(leadership.clone(), clocks, disk_full.clone(), &callers);
    tokio::spawn(reads.clone().serve(core.raft.clone(), core.pool.clone()));
    let repairer = HistoryRepairer::new(core.shared.clone(), core.pool.clone(), core.raft.metrics());
    repairer_slot.set(repairer.clone());
    core.start_maintenance(&inputs, &disk_full);
    let uploads = Uploads::new(&inputs.options.dir, core.raft.clone(), core.pool.clone(), core.shared.clone());
    #[cfg(not(feature = "simulated"))]
    tokio::spawn(uploads.clone().keep_in_sync());
    let changes = MembershipChanges::new(core.raft.clone(), core.pool.clone(), uploads.clone());
    tokio::spawn(changes.clone().look_after_members());
    let image_writer = Writer::start(core.shared.clone(), core.log.durable_index())
        .map_err(|err| internal("start the image's thread")(err.to_string()))?;
    let renewal = Arc::new(KeyRotation::new(&inputs.options.dir, inputs.keys.as_ref(), &inputs.options.join_token));
    let service = PeerService {
        raft: core.raft.clone(),
        reads: reads.clone(),
        replica: inputs.identity.replica.to_string(),
        shared: core.shared.clone(),
        caution,
        log: core.log.reader(),
        acquaintance: acquaintance.clone(),
        renewal: renewal.clone(),
        uploads: uploads.clone(),
    };
    let stop_server = start_server(service, &inputs, listener);
    if inputs.identity.stage == Stage::Founding {
        found(&core.raft, inputs.identity, &inputs.peer).await?;
    }
    core.start_peer_tasks(&acquaintance, &inputs.home);
    let Core { raft, log, shared, .. } = core;
    let ReplicaInputs { options, home, identity, keys, .. } = inputs;
    let inner = Inner {
        identity,
        keys,
        renewal,
        peer_listens: options.peer_listen,
        raft,
        shared,
        log,
        proposer,
        reads,
        changes,
        acquaintance,
        repairer,
        uploads,
        leadership,
        disk_full,
        parts: Mutex::default(),
    };
    Ok((inner, ReplicaResources { image_writer, stop_server, home }))
}

/// Raft, and what all tasks of the replica work with.
struct Core {
    raft: Raft,
    log: Arc<Log>,
    shared: Arc<Shared>,
    pool: Pool,
    origin: DirOrigin,
}

impl Core {
    /// Recovers the directory's data, and starts Raft with it.
    async fn recover(inputs: &ReplicaInputs, repairer: RepairerSlot) -> Result<Self, StartError> {
        let ReplicaInputs { options, home, identity, keys, peer } = inputs;
        let tls = keys.as_ref().map(|keys| keys.tls.clone());
        let cluster = identity.cluster.to_string();
        let pool =
            Pool::new(identity.replica, &cluster, peer.clone(), &options.join_token, tls, options.election_timeout);
        peer_discovery::ensure_alone(&pool, home).await?;
        // Must come before any write into the directory.
        let origin = detect_origin(options, home).await?;
        let (log, shared) = recovery::recover(options, home, *identity, &pool).await?;
        if shared.applied().borrow().level < FLOOR {
            floor::check_peers(&pool, &members_file::load_members(home)).await?;
        }
        pool.set_boot_ids(crate::data_dir::boots::record(home, crate::data_dir::copy_detection::boot_id()));
        if keys.is_none() && shared.with_state(State::is_secure) {
            return Err(ca_key::missing(&options.dir));
        }
        let mut config = openraft_config::config(&cluster, options.snapshot_entries, options.election_timeout)
            .map_err(|err| internal("configure Raft")(err.to_string()))?;
        config.enable_elect = origin != DirOrigin::Copy;
        let network = Network::new(pool.clone());
        let store = LogStore::new(log.clone()).with_election_pacer(pool.ballot.clone());
        let machine = StateMachine::new(shared.clone(), repairer);
        let raft = Raft::new(identity.replica, Arc::new(config), network, store, machine)
            .await
            .map_err(|err| internal("start Raft")(err.to_string()))?;
        openraft_config::assert_safe(raft.config());
        Ok(Self { raft, log, shared, pool, origin })
    }

    /// Restricts a replica whose directory is a copy until it has caught up with its peers.
    fn start_copy_guard(&self, home: &Arc<DataDir>) -> CopyGuard {
        let caution = CopyGuard::for_dir(self.origin);
        if self.origin == DirOrigin::Copy {
            let network = Network::new(self.pool.clone());
            let inquiry = Inquiry::new(self.raft.clone(), self.pool.clone(), network);
            tokio::spawn(copy_guard::resolve(caution.clone(), self.raft.clone(), inquiry, home.clone()));
        }
        #[cfg(not(feature = "simulated"))]
        tokio::spawn(copy_guard::follow_touches(caution.clone(), home.clone()));
        caution
    }

    fn announce_leadership(&self, clocks: PeerClocks) -> watch::Receiver<Option<Leadership>> {
        let (sender, leadership) = watch::channel(None);
        let announcer =
            Announcer { raft: self.raft.clone(), shared: self.shared.clone(), pool: self.pool.clone(), clocks };
        tokio::spawn(announcer.run(sender));
        leadership
    }

    /// Whether the disk is full.
    fn watch_disk(&self) -> watch::Receiver<bool> {
        let (sender, full) = watch::channel(false);
        tokio::spawn(maintenance::watch_disk(self.log.disk_full(), self.shared.short_of_room(), sender));
        full
    }

    fn start_proposer(
        &self,
        leadership: watch::Receiver<Option<Leadership>>,
        clocks: PeerClocks,
        disk_full: watch::Receiver<bool>,
        callers: &Handle,
    ) -> Proposer {
        let obstacles = Obstacles { image_behind: self.shared.image_behind(), disk_full };
        let (proposer, batcher) =
            Proposer::new(self.raft.clone(), leadership, self.shared.applied(), clocks, obstacles);
        // The batcher runs on the callers' runtime, so that results cross from Raft's runtime once per entry, not once
        // per command.
        drop(callers.spawn(batcher.run()));
        proposer
    }

    /// Starts the tasks that maintain the log, the disk and the metadata files.
    fn start_maintenance(&self, inputs: &ReplicaInputs, disk_full: &watch::Receiver<bool>) {
        let (raft, log, shared, home) = (&self.raft, &self.log, &self.shared, &inputs.home);
        tokio::spawn(shared.mark.clone().let_go());
        tokio::spawn(maintenance::keep_log_short(raft.clone(), shared.clone()));
        tokio::spawn(maintenance::step_down_when_full(raft.clone(), disk_full.clone()));
        tokio::spawn(maintenance::report_death(raft.clone(), shared.clone()));
        tokio::spawn(maintenance::stop_when_failed(raft.clone(), shared.clone()));
        tokio::spawn(maintenance::outlive_emptied(raft.clone(), shared.clone(), log.emptied()));
        #[cfg(not(feature = "simulated"))]
        tokio::spawn(maintenance::stop_with_log(log.reader(), shared.clone()));
        tokio::spawn(maintenance::step_down_when_stuck(raft.clone(), log.durable_index(), disk_full.clone()));
        tokio::spawn(maintenance::note_members(raft.clone(), home.clone()));
        tokio::spawn(maintenance::note_membership(raft.clone(), home.clone(), inputs.identity, log.durable_index()));
    }

    /// Starts peer discovery, and the probes that hand leadership to a better-connected replica.
    fn start_peer_tasks(&self, acquaintance: &PeerDiscovery, home: &Arc<DataDir>) {
        tokio::spawn(mtu_probe::give_way(self.raft.clone(), self.pool.clone()));
        tokio::spawn(client_port_probe::step_down(self.raft.clone(), self.pool.clone(), acquaintance.is_shut()));
        tokio::spawn(peer_discovery::take_part(acquaintance.clone(), home.clone(), self.shared.clone()));
    }
}

async fn detect_origin(options: &Options, home: &Arc<DataDir>) -> Result<DirOrigin, StartError> {
    let (home, accepted) = (home.clone(), options.accept_copy);
    let found = blocking(move || home.origin(accepted)).await;
    Ok(found.map_err(|err| internal("locate the directory")(err.to_string()))??)
}

/// Serves the other replicas until the sender is used or dropped.
fn start_server(service: PeerService, inputs: &ReplicaInputs, listener: TcpListener) -> oneshot::Sender<()> {
    let ReplicaInputs { options, identity, keys, .. } = inputs;
    let tls = keys.as_ref().map(|keys| keys.tls.clone());
    let me = (identity.replica, options.api_addr.as_str());
    let shared = service.shared.clone();
    let auth = AuthLayer::of_replicas(&identity.cluster.to_string(), me, &options.join_token, shared.applied());
    let is_secure = keys.as_ref().is_some_and(Keys::are_in_force);
    let auth = auth.secured(is_secure).knowing_the_removed(shared);
    let (stop, stopped) = oneshot::channel::<()>();
    let service =
        PeerServer::new(service).max_decoding_message_size(MAX_MESSAGE).max_encoding_message_size(MAX_MESSAGE);
    let allowed = options.allowed_accounts.clone();
    let server = proto::server::builder(Duration::from_secs(5), sockets::KEEP_ALIVE_TIMEOUT)
        .layer(auth)
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20);
    tokio::spawn(async move {
        let serve = server.serve_with_incoming(service, sockets::incoming(listener, tls, allowed));
        tokio::select! {
            served = serve => if let Err(err) = served { tracing::error!(%err, "the Raft peer server stopped") },
            _ = stopped => {}
        }
    });
    stop
}

/// Writes the group's first entry, unless an earlier start has done so.
async fn found(raft: &Raft, identity: Identity, peer: &Peer) -> Result<(), StartError> {
    let failed = |err: String| internal("found the group")(err);
    if raft.is_initialized().await.map_err(|err| failed(err.to_string()))? {
        return Ok(());
    }
    let members = BTreeMap::from([(identity.replica, peer.clone())]);
    raft.initialize(members).await.map_err(|err| failed(err.to_string()))
}
