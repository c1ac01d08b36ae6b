//! `fleet`: many agents in one process, for `figures fleet` and `figures gang`.

use std::io::Write;
use std::time::Duration;

use clap::Parser;
use jepsen_style_tests::fleet::{Fleet, enroll};
use proto::{Client, Identity};
use trust::{Ca, Tls};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Joins simulated machines to a cluster that was made for a test, and prints their figures as a line of JSON twice a second, until
/// its output is closed. The machines take jobs and start no process.
#[derive(Parser)]
struct Cli {
    #[arg(long)]
    agents: usize,
    /// Number of the first agent, for a fleet of several processes
    #[arg(long, default_value_t = 0)]
    first: usize,
    /// Machines that join in a second
    #[arg(long, default_value_t = 1_000.0)]
    rate: f64,
    #[arg(long, env = "ARES_SERVER", value_delimiter = ',', required = true)]
    server: Vec<String>,
    #[arg(long, env = "ARES_CLUSTER")]
    cluster: String,
    #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true)]
    join_token: String,
    /// CA fingerprint of a secure cluster
    #[arg(long, env = "ARES_CA", default_value = "")]
    ca: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cli = Cli::parse();
    gpu_agent::sys::descriptors::raise();
    let spread = Duration::try_from_secs_f64(cli.agents as f64 / cli.rate)?;
    let mut certificates = vec![None; cli.agents];
    if !cli.ca.is_empty() {
        let ca: Ca = cli.ca.parse()?;
        let client = Client::new(cli.server.clone(), Identity::default().trusting(Some(Tls::for_client(ca)?)));
        for certificate in &mut certificates {
            *certificate = Some(enroll(&client, ca, &cli.join_token).await?);
        }
    }
    let identity = Identity::new(&cli.cluster, &cli.join_token)?;
    let fleet = Fleet::start(&cli.server, &identity, cli.first, certificates, spread);
    while writeln!(std::io::stdout(), "{}", serde_json::to_string(&fleet.census())?).is_ok() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}
