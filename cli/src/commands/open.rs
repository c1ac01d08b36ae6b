//! `ares open`: the dashboard in this machine's browser, with the user's login and without a warning about the cluster's CA.

use std::net::Ipv4Addr;
use std::process::{ExitCode, Stdio};

use proto::v1;
use serde_json::json;
use tokio::net::TcpListener;
use web::local::LocalDashboard;

use client::connect::{client, runtime, shown_user};
use client::exit::{FAILURE, Failure, Outcome};
use client::global::Global;
use client::output::{self, Format};
use client::process::signals::Signals;
use client::selectors::JobRef;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Serves the dashboard on this host's loopback address until you sign out or press
Ctrl-C. The link works only once, in one browser. It is opened with $BROWSER, or
with xdg-open if that is not set.

EXAMPLES:
  ares open last                                                       # open your latest job
  ssh -tL 7400:127.0.0.1:7400 HOST ares open --port 7400 --no-browser  # from a host without ares")]
pub struct Args {
    /// Open this job's page
    #[arg(value_name = "JOB")]
    job: Option<JobRef>,
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Print the link without opening a browser
    #[arg(long)]
    no_browser: bool,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let mut client = client(&global)?;
    runtime()?.block_on(async {
        // Report connection and authentication errors here, not in the browser.
        client.get_overview(v1::GetOverviewRequest::default()).await?;
        let job = match args.job {
            Some(job) => Some(job.resolve(&client).await?),
            None => None,
        };
        let (user, mut signals) = (shown_user(&client).await?, Signals::listen()?);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(|error| {
            Failure::new(FAILURE, format!("127.0.0.1:{}: {error}", args.port))
                .advise("choose another --port, or omit it")
        })?;
        // The pages report these conditions themselves.
        (client.on_silence, client.on_stranger) = (None, None);
        let window = LocalDashboard::new(listener.local_addr()?, client, user.clone(), job)?;
        match global.output {
            Format::Json | Format::Jsonl => output::json(&json!({ "link": window.link(), "user": user })),
            Format::Table | Format::Name => println!("{}", window.link()),
        }
        eprintln!("This link signs one browser in as {user}. Press Ctrl-C to stop.");
        if !args.no_browser {
            browse(&window.link());
        }
        tokio::select! {
            code = signals.next() => Ok(ExitCode::from(code)),
            ended = window.serve(listener) => Ok(ended.map(|()| ExitCode::SUCCESS)?),
        }
    })
}

/// Without a desktop xdg-open would start a browser for terminals, which uses the link up.
fn browse(link: &str) {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop = set("DISPLAY").or(set("WAYLAND_DISPLAY")).map(|_| "xdg-open".into());
    let Some(program) = set("BROWSER").or(desktop) else { return };
    let mut browser = tokio::process::Command::new(&program);
    // In a group of its own, so that Ctrl-C leaves it open.
    browser.arg(link).process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    if let Err(error) = browser.spawn() {
        eprintln!("Cannot run {} ({error}): open the link manually.", program.display());
    }
}
