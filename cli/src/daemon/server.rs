//! `ares server`: a scheduler replica.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use client::connect::{address, can_listen, daemons_ca, to_listen};
use client::exit::{Failure, Outcome};
use client::global::Global;
use client::output;
use client::process::signals::outlive_log_rotation;
use gpu_agent::sys::{cpu_time, descriptors, file_size};
use proto::Secret;
use raft_node::does_not_last;
use raft_node::leader::fencing::Fencing;
use raft_node::leader::notices::{NoticeKind, WebhookOptions};
use raft_node::raft::election_timeout::ElectionTimeout;
use raft_node::server::{self, Access, ExitReason, Mode, Options};
use trust::{AllowedAccounts, SiteCertificate};
use web::{PublicUrl, Site};

use super::file_advice;
use super::lifecycle::{Reload, Systemd, admitted, replica_failure, start_again};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Start the first replica with --bootstrap, and the others with --join and the
address of any replica. Both flags are needed only on the first start.
Connection settings for clients and agents are written to DIR/env.

EXAMPLES:
  ares server --dir ./replica --bootstrap  # create a cluster on this host
  ares server --dir ./replica              # restart the replica later")]
pub struct Args {
    /// Data directory for the replica's log, state and identity
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Configuration file with these options as keys; flags and environment variables override it
    /// [default: /etc/ares/server.toml, unless --dir is given]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Create a new cluster, which is secure if it listens on a non-loopback address; fails if the directory already
    /// belongs to a cluster
    #[arg(long, conflicts_with = "join")]
    bootstrap: bool,
    /// Join an existing cluster through these replicas
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    join: Vec<String>,
    /// The cluster's join token, from the first replica's DIR/env
    #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true)]
    join_token: Option<Secret>,
    /// Address to listen on for clients and agents; port 0 picks a free port [default: the last value used, initially
    /// 127.0.0.1:7401]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Address to listen on for other replicas [default: the last value used, initially 127.0.0.1:7400]
    #[arg(long, value_name = "HOST:PORT")]
    peer_listen: Option<String>,
    /// Address to listen on for HTTP requests to services, such as 0.0.0.0:7402; set it on every replica [default: none]
    #[arg(long, env = "ARES_SERVICE_LISTEN", value_name = "HOST:PORT")]
    service_listen: Option<String>,
    /// Hostname or address that others use to reach this replica [default: the host of --listen]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Create a secure cluster even on loopback: users are authenticated, hosts use TLS, and new hosts join with
    /// `ares invite`
    #[arg(long, requires = "bootstrap", conflicts_with = "insecure")]
    secure: bool,
    /// Allow listening on non-loopback addresses without TLS, as an open (unauthenticated) cluster
    #[arg(long)]
    insecure: bool,
    /// Accounts that may connect: `all`, `own` (this account and root, on this host), or a list to allow in addition to
    /// `own`, such as ann,bob. Set it on every replica and agent [default: the last value given, or else own; all
    /// in a secure cluster or with --insecure]
    #[arg(long, value_name = "ACCOUNTS")]
    allow_accounts: Option<AllowedAccounts>,
    /// URL of a reverse proxy in front of this replica. In a secure cluster, even local HTTP requests then need a token
    #[arg(long, value_name = "URL")]
    public_url: Option<PublicUrl>,
    /// Certificate chain (PEM) to serve over HTTPS for the DNS names it covers, in a secure cluster; reloaded when it
    /// changes
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key (PEM) for --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Start from a copied or restored data directory without waiting for all other replicas; changes acknowledged
    /// since the copy was made may be lost
    #[arg(long)]
    accept_copy: bool,
    /// Program that sends job notification email, such as /usr/bin/mail. The leader runs it as PROGRAM -s SUBJECT
    /// ADDRESS; set it on every replica [default: none]
    #[arg(long, value_name = "PROGRAM")]
    mail_program: Option<PathBuf>,
    /// File with the URL of a Slack-compatible webhook that receives notices about jobs and nodes; set it on every
    /// replica
    #[arg(long, value_name = "FILE")]
    webhook_url_file: Option<PathBuf>,
    /// Notices to post, comma-separated: ended, failed, stalled, idle, node [default: all]
    #[arg(long, value_name = "KIND", value_delimiter = ',', requires = "webhook_url_file")]
    webhook_notices: Vec<NoticeKind>,
    /// Program that powers off an unresponsive node, so that its jobs can restart elsewhere immediately. Run as PROGRAM
    /// NODE, it must exit with 0 only once the node is off; set it on every replica [default: none]
    #[arg(long, value_name = "PROGRAM")]
    fence_program: Option<PathBuf>,
    /// Power off a node with jobs once it has been unresponsive for this long, at least 10s [default: 45s]
    #[arg(long, value_name = "TIME", requires = "fence_program")]
    fence_after: Option<String>,
    /// Raft's election timeout, from 300ms to 2s. Raise it on every replica for slow disks or distant replicas; a
    /// failover takes up to twice as long [default: 300ms]
    #[arg(long, env = "ARES_ELECTION_TIMEOUT", value_name = "TIME")]
    election_timeout: Option<String>,
    /// Take a snapshot every N log entries, so that tests can purge a short log
    #[arg(long, hide = true, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_entries: Option<u64>,
}

impl Args {
    fn webhook(&self) -> Result<Option<WebhookOptions>, Failure> {
        let options =
            self.webhook_url_file.as_ref().map(|file| WebhookOptions::load(file, self.webhook_notices.clone()));
        options.transpose().map_err(|error| Failure::usage(error).about("--webhook-url-file"))
    }

    fn fencing(&self) -> Result<Option<Fencing>, Failure> {
        let Some(program) = &self.fence_program else { return Ok(None) };
        if !program.is_file() || rustix::fs::access(program, rustix::fs::Access::EXEC_OK).is_err() {
            return Err(Failure::usage(format!("--fence-program {program:?} is not an executable file")));
        }
        match client::values::duration_ms("--fence-after", self.fence_after.as_deref().unwrap_or("45s"))? {
            ..10_000 => Err(Failure::usage("--fence-after must be at least 10s")),
            after_ms => Ok(Some(Fencing { program: std::path::absolute(program)?, after_ms })),
        }
    }

    fn election_timeout(&self) -> Result<ElectionTimeout, Failure> {
        let Some(text) = self.election_timeout.as_deref().filter(|text| !text.is_empty()) else {
            return Ok(ElectionTimeout::DEFAULT);
        };
        let (min, max) = ElectionTimeout::RANGE_MS.into_inner();
        ElectionTimeout::from_millis(client::values::duration_ms("--election-timeout", text)?)
            .ok_or_else(|| Failure::usage(format!("--election-timeout {text:?} must be between {min}ms and {max}ms")))
    }

    /// All option errors that are detectable without starting the replica.
    pub fn validate(&self) -> Vec<Failure> {
        let places = [
            ("--listen", &self.listen),
            ("--peer-listen", &self.peer_listen),
            ("--service-listen", &self.service_listen),
        ];
        let places = places.into_iter().filter_map(|(option, place)| can_listen(option, place.as_deref()?).err());
        let others = self.join.iter().filter_map(|server| address(server).err());

        places
            .chain(others.map(|failure| failure.about("--join")))
            .chain(self.site().err())
            .chain(self.webhook().err())
            .chain(self.fencing().err())
            .chain(self.election_timeout().err())
            .collect()
    }

    fn site(&self) -> Result<Site, Failure> {
        let files = self.tls_cert.as_deref().zip(self.tls_key.as_deref());
        let certificate = files.map(|(chain, key)| SiteCertificate::load(chain, key)).transpose();
        let certificate = certificate.map_err(|error| Failure::usage(error.to_string()).about("--tls-cert"))?;
        Ok(Site { public_url: self.public_url.clone(), certificate: certificate.map(Arc::new) })
    }
}

pub fn run(args: Args, global: Global) -> Outcome {
    if !args.join.is_empty() && args.join_token.as_ref().is_none_or(|token| token.is_empty()) {
        return Err(Failure::no_join_token("joining a cluster"));
    }
    args.listen.iter().chain(&args.peer_listen).chain(&args.service_listen).try_for_each(|listen| to_listen(listen))?;
    let (dir, has_file) = (args.dir.clone(), args.config.is_some());
    let failure = |error| replica_failure(error, &dir);
    // The directory has all other settings of a replica that starts again.
    let mut again: Vec<OsString> = vec!["server".into(), "--dir".into(), dir.clone().into()];
    let fencing = args.fencing()?;
    if let Some(Fencing { program, after_ms }) = &fencing {
        again.extend(["--fence-program".into(), program.into(), format!("--fence-after={after_ms}ms").into()]);
    }
    let files = [
        ("--config", &args.config),
        ("--mail-program", &args.mail_program),
        ("--webhook-url-file", &args.webhook_url_file),
        ("--tls-cert", &args.tls_cert),
        ("--tls-key", &args.tls_key),
    ];
    for (option, file) in files {
        again.extend(file.iter().flat_map(|file| [OsString::from(option), file.into()]));
    }
    again.extend(args.service_listen.iter().map(|address| format!("--service-listen={address}").into()));
    again.extend(args.public_url.iter().map(|url| format!("--public-url={url}").into()));
    again.extend(args.webhook_notices.iter().map(|kind| format!("--webhook-notices={}", kind.name()).into()));
    again.extend(args.allow_accounts.iter().map(|accounts| format!("--allow-accounts={accounts}").into()));
    again.extend(args.election_timeout.iter().map(|timeout| format!("--election-timeout={timeout}").into()));
    if args.insecure {
        again.push("--insecure".into());
    }
    if !global.log.is_empty() {
        again.extend([OsString::from("--log"), global.log.into()]);
    }
    let options = Options {
        election_timeout: args.election_timeout()?,
        webhook: args.webhook()?,
        access: Access { site: args.site()?, accounts: args.allow_accounts, service_listen: args.service_listen },
        dir: args.dir,
        mode: match (args.bootstrap, args.join.is_empty()) {
            (true, _) => Mode::Bootstrap,
            (false, false) => Mode::Join(args.join.iter().map(|server| address(server)).collect::<Result<_, _>>()?),
            (false, true) => Mode::Resume,
        },
        join_token: args.join_token,
        listen: args.listen,
        peer_listen: args.peer_listen,
        advertise: args.advertise,
        insecure: args.insecure,
        secure: args.secure,
        ca: daemons_ca()?,
        snapshot_entries: args.snapshot_entries,
        accept_copy: args.accept_copy,
        mail_program: args.mail_program,
        fencing,
    };
    // The replica's files hold the jobs' environments and the cluster's secret.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    // Services start with a limit of 1,024 open files.
    descriptors::raise();
    descriptors::set_cloexec_on_inherited();
    let (largest_file, cpu_seconds) = (file_size::raise(), cpu_time::raise());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(api_threads()).enable_all().build()?;
    runtime.block_on(async {
        let reload = Reload::of_this_service(has_file)?;
        outlive_log_rotation(reload.is_some())?;
        if let Some(bytes) = largest_file {
            tracing::warn!(
                bytes,
                "a file size limit is set, and this replica will stop when its database reaches it. To prevent \
                 that, {}",
                file_advice::TOO_LARGE
            );
        }
        if let Some(seconds) = cpu_seconds {
            tracing::warn!("the system kills this replica after {seconds} s of CPU time: {}", cpu_time::ADVICE);
        }
        let running = server::start(options).await.map_err(failure)?;
        admitted(&dir);
        if let Some(why) = does_not_last(&dir) {
            tracing::warn!(
                dir = %dir.display(),
                why,
                "this replica's directory is not persistent, so acknowledged writes can be lost: use a local \
                 disk, or a volume in a container"
            );
        }
        let greeting = running.greeting();
        let replica = running.replica.clone();
        // Install the signal handlers first: a script may send SIGTERM as soon as it reads the greeting.
        let serving = running.until_signal();
        output::greet(&greeting);
        if let Some(reload) = reload {
            tokio::spawn(tell_of_changes(reload));
        }
        let systemd = Systemd::of_environment();
        systemd.ready(&greeting);
        match systemd.watch(serving, || replica.with_state(|_| ())).await.map_err(failure)? {
            ExitReason::Stopped => Ok(ExitCode::SUCCESS),
            ExitReason::ForKeys => Err(start_again(again, &[])),
        }
    })
}

/// A replica never restarts itself on reload, since the others might restart at the same time.
async fn tell_of_changes(mut reload: Reload) {
    loop {
        let keys = reload.needed().await;
        tracing::warn!(file = %reload.path(), ?keys, "these keys take effect after a restart: restart the replicas one at a time");
    }
}

/// Half of the cores serve the APIs: Raft, the log and the image have threads of their own.
fn api_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, 8))
}
