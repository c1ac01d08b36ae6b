//! Admin commands for loans: hosting a partner's jobs, and writing off a lost partner.

use proto::v1;

use super::refused;
use crate::connect::{client_with_token, runtime};
use crate::exit::Failure;
use crate::global::Global;
use crate::output::humanize::counted;
use crate::selectors::spans;

#[derive(Debug, clap::Args)]
pub struct Host {
    /// Name of the partner cluster
    partner: String,
    /// User to run the partner's jobs as; in a secure cluster, the account must exist on the nodes
    #[arg(long, value_name = "USER", required_unless_present = "stop", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    account: Option<String>,
    /// Tenant that the partner's jobs count against; created if it does not exist
    #[arg(long, default_value = vocabulary::members::GUEST_TENANT)]
    tenant: String,
    /// Stop accepting the partner's jobs; those already accepted continue
    #[arg(long, conflicts_with_all = ["account", "tenant"])]
    stop: bool,
    /// This cluster's join token, from a replica's DIR/env; not needed by admins of a secure cluster
    #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true, default_value = "", hide_default_value = true)]
    join_token: proto::Secret,
}

#[derive(Debug, clap::Args)]
pub struct WriteOff {
    /// Name of the partner cluster
    partner: String,
    /// Proceed even if the partner is still reachable
    #[arg(long)]
    force: bool,
    /// This cluster's join token, from a replica's DIR/env; not needed by admins of a secure cluster
    #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true, default_value = "", hide_default_value = true)]
    join_token: proto::Secret,
}

pub fn host(args: Host, global: &Global) -> Result<String, Failure> {
    let client = client_with_token(global, &args.join_token)?;
    let (name, account, tenant) = (args.partner, args.account.unwrap_or_default(), args.tenant);
    let message = match args.stop {
        true => format!("New jobs from {name} are no longer accepted; existing ones continue."),
        false => format!(
            "Jobs from {name} may run here, as {account} and in tenant {tenant}. Set limits with ares tenant set \
             {tenant}."
        ),
    };
    let request = v1::HostClusterRequest { request_id: proto::request_id(), name, account, tenant };
    let reply = runtime()?.block_on(client.host_cluster(request)).map_err(refused)?;
    eprintln!("{message}");
    Ok(reply.name)
}

pub fn write_off(WriteOff { partner: name, force, join_token }: WriteOff, global: &Global) -> Result<String, Failure> {
    let client = client_with_token(global, &join_token)?;
    let reply = runtime()?.block_on(async {
        let clusters = client.list_clusters(v1::ListClustersRequest {}).await?.clusters;
        let is_named = |known: &&v1::KnownCluster| known.summary.as_ref().is_some_and(|it| it.name == name);
        if !force && clusters.iter().find(is_named).is_some_and(|known| known.state == "OK") {
            return Err(Failure::new(
                crate::exit::CONFLICT,
                format!("{name} responded within the last 15 s, and may still be running the jobs"),
            )
            .advise("recall jobs safely with ares requeue, or use --force to write the cluster off anyway"));
        }
        let request = v1::WriteOffClusterRequest { request_id: proto::request_id(), name: name.clone() };
        client.write_off_cluster(request).await.map_err(refused)
    })?;
    let jobs: Vec<String> = reply.job_ids.iter().map(u64::to_string).collect();
    let jobs = if jobs.is_empty() {
        "It had no jobs from this cluster".to_owned()
    } else {
        format!("Recalled: job {}", spans(&jobs))
    };
    let guests = u32::try_from(reply.guests).ok().filter(|guests| *guests > 0);
    let guests =
        guests.map(|guests| format!(" Stopped {} that it had sent here.", counted(guests, "job"))).unwrap_or_default();
    eprintln!("{name} is written off. {jobs}.{guests} ares clusters leave {name} ends the partnership.");
    Ok(name)
}
