//! `ares clusters`: this cluster's name, and the other clusters that it is a partner of.

mod invitation;
mod list;
mod loans;

use std::process::ExitCode;

use api_model::request::parse_price;
use proto::{Client, Secret, reason, v1};
use serde_json::json;

use crate::connect::{address, client, client_with_token, reachable, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output::{self, Format};
use invitation::Invitation;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Partner clusters see each other's free GPUs and queues. Once an admin allows it,
they also run each other's jobs submitted with --anywhere or --cluster.
To manage the replicas of one cluster, see `ares cluster`.

EXAMPLES:
  ares clusters invite --name munich         # prints a command to run in berlin (--name berlin)
  ares clusters host munich --account guest  # in berlin: accept jobs from munich
  ares clusters                              # list both clusters and their free GPUs")]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List this cluster and its partners (the default)
    List,
    /// Set this cluster's name, region, prices or datasets
    Set(Set),
    /// Print a command that lets one other cluster become a partner; valid for an hour
    Invite(Admin),
    /// Accept another cluster's invitation to become its partner
    Join {
        /// Replica addresses of the inviting cluster, comma-separated
        #[arg(value_name = "HOST:PORT")]
        addresses: String,
        /// The invitation, which starts with ares-c-
        invitation: Secret,
        #[command(flatten)]
        admin: Admin,
    },
    /// Allow a partner's jobs to run in this cluster
    Host(loans::Host),
    /// Declare a partner permanently lost and requeue the jobs sent to it; any that it is still running will run twice
    WriteOff(loans::WriteOff),
    /// End a partnership once neither cluster has the other's jobs; ends it on both sides if the partner is reachable
    Leave {
        /// Name of the partner cluster
        partner: String,
    },
}

#[derive(Debug, clap::Args)]
struct Own {
    /// This cluster's name, 1 to 64 characters (a-z 0-9 . _ -); cannot be changed while it has partners
    #[arg(long)]
    name: Option<String>,
    /// This cluster's region, such as eu; "" clears it
    #[arg(long)]
    region: Option<String>,
}

#[derive(Debug, clap::Args)]
struct Set {
    #[command(flatten)]
    own: Own,
    /// Price per GPU hour for partners, such as h100=2.10; may be repeated. Replaces all prices; "" clears them
    #[arg(long, value_name = "TYPE=PRICE")]
    price: Option<Vec<String>>,
    /// Datasets available on the nodes, comma-separated. Replaces the list; "" clears it
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    data: Option<Vec<String>>,
}

#[derive(Debug, clap::Args)]
struct Admin {
    #[command(flatten)]
    own: Own,
    /// This cluster's join token, from a replica's DIR/env; not needed by admins of a secure cluster
    #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true, default_value = "", hide_default_value = true)]
    join_token: Secret,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let name = match args.verb {
        None | Some(Verb::List) => return list::run(&global),
        Some(Verb::Invite(admin)) => return invite(admin, &global),
        Some(Verb::Set(args)) => set_all(args, &global)?,
        Some(Verb::Host(args)) => loans::host(args, &global)?,
        Some(Verb::WriteOff(args)) => loans::write_off(args, &global)?,
        Some(Verb::Join { addresses, invitation, admin }) => join(&addresses, &invitation, admin, &global)?,
        Some(Verb::Leave { partner }) => leave(partner, &global)?,
    };
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "cluster": name })),
        Format::Name => output::data_line(&name),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn set_all(Set { own, price, data }: Set, global: &Global) -> Result<String, Failure> {
    let named = |all: Vec<String>| all.into_iter().filter(|it| !it.is_empty()).map(|it| it.trim().to_ascii_lowercase());
    let priced = |text: String| {
        let price = text.split_once('=').and_then(|(of, price)| Some((of.to_owned(), parse_price(price).ok()?)));
        price.ok_or_else(|| {
            Failure::usage(format!("--price {text:?} is not a valid price")).advise("for example, h100=2.10")
        })
    };
    let prices = price.map(|all| named(all).map(priced).collect()).transpose()?.map(|by_type| v1::Prices { by_type });
    let data = data.map(|all| v1::DataSets { names: named(all).collect() });
    let advertises = prices.is_some() || data.is_some();
    if own.name.is_none() && own.region.is_none() && !advertises {
        return Err(Failure::usage("nothing to change").advise("add --name NAME, --region, --price or --data"));
    }
    let client = client(global)?;
    let name = runtime()?.block_on(async {
        let name = set(&client, own).await?;
        if !advertises {
            return Ok(name);
        }
        if let Some(prices) = &prices {
            warn_of_gaps(&client, prices).await?;
        }
        let request = v1::SetClusterRequest { request_id: proto::request_id(), prices, data, ..Default::default() };
        client.set_cluster(request).await.map(|reply| reply.name).map_err(refused)
    })?;
    eprintln!("Settings updated; see ares clusters.");
    Ok(name)
}

/// A type without a price costs nothing, as after a typo.
async fn warn_of_gaps(client: &Client, v1::Prices { by_type }: &v1::Prices) -> Result<(), Failure> {
    let here = client.list_clusters(v1::ListClustersRequest {}).await?.clusters.into_iter().next();
    let stock = here.and_then(|here| here.summary).unwrap_or_default().gpus;
    for stock in stock.iter().filter(|stock| !by_type.is_empty() && !by_type.contains_key(&stock.gpu_type)) {
        eprintln!("WARNING: GPUs of type {} have no price now, so partners count them as free.", stock.gpu_type);
    }
    Ok(())
}

/// Returns the cluster's name; empty if nothing was to be set.
async fn set(client: &Client, Own { name, region }: Own) -> Result<String, Failure> {
    if name.is_none() && region.is_none() {
        return Ok(String::new());
    }
    let request = v1::SetClusterRequest { request_id: proto::request_id(), name, region, ..Default::default() };
    Ok(client.set_cluster(request).await.map_err(refused)?.name)
}

fn draw() -> Result<String, Failure> {
    trust::generate_secret().map_err(|error| Failure::new(FAILURE, error.to_string()))
}

fn invite(admin: Admin, global: &Global) -> Outcome {
    let (client, secret) = (client_with_token(global, &admin.join_token)?, draw()?);
    let secret_hash = trust::hash(secret.as_bytes()).to_vec().into();
    let reply = runtime()?.block_on(async {
        set(&client, admin.own).await?;
        client
            .invite_cluster(v1::InviteClusterRequest { request_id: proto::request_id(), secret_hash })
            .await
            .map_err(refused)
    })?;
    let servers = reachable(&client).join(",");
    let invitation = Invitation { cluster_id: reply.cluster_id, secret, ca: reply.ca }.expose();
    match global.output {
        Format::Json | Format::Jsonl => {
            output::json(&json!({ "server": servers, "invitation": invitation, "lasts_ms": reply.lasts_ms }))
        }
        Format::Name => println!("{invitation}"),
        Format::Table => {
            println!("ares clusters join {servers} {invitation}");
            eprintln!(
                "An admin of the other cluster must run this within an hour, adding --name NAME if that cluster has \
                 no name yet. Each cluster can then see the other's queue, except commands and environments."
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn join(addresses: &str, invitation: &Secret, admin: Admin, global: &Global) -> Result<String, Failure> {
    let Invitation { cluster_id, secret, ca } = Invitation::read(invitation.expose())?;
    let addresses = addresses.split(',').map(|one| address(one.trim())).collect::<Result<_, _>>()?;
    let request =
        v1::JoinClusterRequest { request_id: proto::request_id(), addresses, cluster_id, ca, secret, key: draw()? };
    let client = client_with_token(global, &admin.join_token)?;
    let v1::ClusterReply { name } = runtime()?.block_on(async {
        let before = named(&client).await?;
        set(&client, admin.own).await?;
        let joined = client.join_cluster(request).await;
        if joined.as_ref().is_err_and(|error| matches!(error, proto::Error::Refused { .. })) {
            set(&client, before).await?;
        }
        joined.map_err(refused)
    })?;
    eprintln!(
        "{name} and this cluster are partners; see ares clusters. To accept its jobs, run ares clusters host {name} \
         --account USER"
    );
    Ok(name)
}

/// The name and the region that the cluster has now. One without a name keeps the first that it gets.
async fn named(client: &Client) -> Result<Own, Failure> {
    let here = client.list_clusters(v1::ListClustersRequest {}).await?.clusters.into_iter().next();
    let v1::ClusterSummary { name, region, .. } = here.and_then(|here| here.summary).unwrap_or_default();
    Ok(Own { name: Some(name).filter(|name| !name.is_empty()), region: Some(region) })
}

fn leave(name: String, global: &Global) -> Result<String, Failure> {
    let request = v1::LeaveClusterRequest { request_id: proto::request_id(), name: name.clone() };
    match runtime()?.block_on(client(global)?.leave_cluster(request)).map_err(refused)? {
        v1::LeaveClusterReply { waits: true, .. } => eprintln!(
            "The partnership with {name} will end once the jobs already lent have finished; no more will be lent. \
             If {name} is permanently gone, run ares clusters write-off {name}"
        ),
        v1::LeaveClusterReply { told: true, .. } => eprintln!("{name} and this cluster are no longer partners."),
        _ => eprintln!(
            "{name} is no longer a partner, but could not be notified. If it still lists this cluster, its admin \
             should run ares clusters leave."
        ),
    }
    eprintln!("Jobs that ran in {name} are no longer accessible to ares logs and ares fetch.");
    Ok(name)
}

fn refused(error: proto::Error) -> Failure {
    let failure = Failure::from(error);
    if let Some(hint) = failure.cause.as_deref().and_then(crate::connect::refusal::hint) {
        return failure.advise(hint);
    }
    let advice = match failure.reason.as_str() {
        name if name == reason::INVITATION_REFUSED.name => {
            "create a new invitation in the other cluster with ares clusters invite"
        }
        name if name == reason::NOT_FOUND.name || name == reason::CONFLICT.name => {
            "list the partners with ares clusters"
        }
        _ => return failure,
    };
    failure.advise(advice)
}
