//! `ares top`: the dashboard's sentence, map and queue on a terminal.

mod frame;

use std::io::{IsTerminal, Read};
use std::process::ExitCode;
use std::time::Duration;

use proto::{Client, v1};
use reports::overview::{self as summary, Mark, Tally};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use crate::connect::{client, runtime};
use crate::exit::{Failure, INTERRUPTED, Outcome};
use crate::global::Global;
use crate::output::progress::{Screen, size};
use crate::output::{self, Format};
use crate::process::signals::Signals;
use crate::process::terminal;
use frame::{Frame, Pane};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Columns and rows of a frame that is printed once.
const PRINTED: (usize, usize) = (120, 80);
const KEYS: &str = "o overview  m map  j jobs  arrows scroll  q quit";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
KEYS:
  o, m, j               show the overview, the full GPU map or the jobs
  arrows, PgUp, PgDn    scroll
  q                     quit

Each cell in the map is a GPU or, if there are too many to fit, a node or a
rack. `ares open` shows the same information in a browser.")]
pub struct Args {
    /// Print the view once and exit, as when output goes to a file or pipe
    #[arg(long)]
    once: bool,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let client = client(&global)?;
    runtime()?.block_on(async {
        let overview = client.get_overview(v1::GetOverviewRequest::default()).await?;
        let screen = (!args.once && global.output == Format::Table).then(Screen::open).flatten();
        match (screen, global.output) {
            (Some(screen), _) => return live(client, overview, &screen).await,
            (None, Format::Json | Format::Jsonl) => output::json(&document(&overview)),
            (None, Format::Name) => println!("{}", summary::sentence(&overview)),
            (None, Format::Table) => {
                let is_terminal = std::io::stdout().is_terminal();
                let frame = Frame::new(&overview, if is_terminal { size().0 } else { PRINTED.0 }, is_terminal);
                let frame = Frame { cuts: is_terminal, ..frame };
                frame
                    .lines(Pane::Overview, PRINTED.1)
                    .iter()
                    .for_each(|line| output::raw(format!("{line}\n").as_bytes()));
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn document(overview: &v1::Overview) -> serde_json::Value {
    let gpus = Tally::of_gpus(&overview.machines);
    let count = |jobs: &Option<v1::JobsGlance>| jobs.as_ref().map_or(0, |jobs| jobs.count);
    json!({
        "sentence": summary::sentence(overview),
        "time": output::time(overview.now_unix_ms),
        "machines": overview.machines.len(),
        "gpus": {
            "held": gpus.held(),
            "free": gpus.count(Mark::Free),
            "set_aside": gpus.count(Mark::SetAside),
            "sick": gpus.count(Mark::Sick),
            "out": gpus.count(Mark::Out),
            "silent": gpus.count(Mark::Silent),
        },
        "running": count(&overview.running),
        "waiting": count(&overview.waiting),
    })
}

/// The newest overview, and why there is no newer one.
type LatestOverview = (v1::Overview, Option<String>);

async fn ask_on(mut client: Client, known: watch::Sender<LatestOverview>) {
    // These callbacks would print into the frame.
    (client.on_silence, client.on_stranger) = (None, None);
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let stamp = known.borrow().0.stamp.clone();
        let answer = client.get_overview(v1::GetOverviewRequest { known: stamp }).await;
        known.send_modify(|known| match answer {
            Ok(same) if same.stamp == known.0.stamp => known.1 = None,
            Ok(newer) => *known = (newer, None),
            Err(error) => known.1 = Some(format!("Showing the last data received: {}.", Failure::from(error).message)),
        });
    }
}

/// What is typed, as it arrives. Nothing if this command may not use the keyboard.
fn keys() -> std::io::Result<mpsc::Receiver<Vec<u8>>> {
    let (typed, keys) = mpsc::channel(16);
    if std::io::stdin().is_terminal() && terminal::is_in_front() {
        terminal::take()?;
        std::thread::spawn(move || {
            let mut bytes = [0; 64];
            while let Ok(count @ 1..) = std::io::stdin().read(&mut bytes)
                && typed.blocking_send(bytes[..count].to_vec()).is_ok()
            {}
        });
    }
    Ok(keys)
}

async fn live(client: Client, overview: v1::Overview, screen: &Screen) -> Outcome {
    let (mut signals, mut resized) = (Signals::with_terminal()?, signal(SignalKind::window_change())?);
    let (tell, mut known) = watch::channel((overview, None));
    tokio::spawn(ask_on(client, tell));
    let (mut keys, mut shown, mut top) = (keys()?, Pane::Overview, 0_usize);
    let code = 'frames: loop {
        let (columns, rows) = size();
        let room = rows.saturating_sub(1);
        {
            let known = known.borrow_and_update();
            let frame = Frame::new(&known.0, columns, true);
            let mut lines = frame.lines(shown, room);
            top = top.min(lines.len().saturating_sub(room));
            lines.drain(..top);
            lines.resize(room, String::new());
            lines.push(frame.foot(known.1.as_deref().unwrap_or(KEYS)));
            screen.paint(&lines)?;
        }
        let typed = tokio::select! {
            code = signals.next() => break code,
            Some(typed) = keys.recv() => typed,
            _ = resized.recv() => continue,
            Ok(()) = known.changed() => continue,
        };
        // The codes of these keys begin with an escape, and differ by what follows `[` or `O`.
        for key in typed {
            match key {
                b'q' => break 'frames 0,
                0x03 => break 'frames INTERRUPTED,
                b'o' => (shown, top) = (Pane::Overview, 0),
                b'm' => (shown, top) = (Pane::Map, 0),
                b'j' => (shown, top) = (Pane::Jobs, 0),
                b'A' => top = top.saturating_sub(1),
                b'B' => top += 1,
                b'5' => top = top.saturating_sub(room),
                b'6' | b' ' => top += room,
                _ => {}
            }
        }
    };
    terminal::give_back();
    Ok(ExitCode::from(code))
}
