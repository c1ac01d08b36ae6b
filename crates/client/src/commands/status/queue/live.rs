//! The list as `ares queue -w` shows it: drawn anew until Ctrl-C.

use std::process::ExitCode;
use std::time::Duration;

use jiff::Timestamp;
use proto::Client;

use super::{QueueListing, QueueQuery};
use crate::exit::{Failure, Outcome};
use crate::messages::status_line;
use crate::output;
use crate::output::humanize::moment;
use crate::output::progress::Screen;
use crate::process::signals::Signals;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Most arrays whose progress stands above the list.
const MAX_ARRAYS: usize = 3;

pub(super) async fn show(client: &Client, list: QueueQuery, mut shown: QueueListing, screen: Screen) -> Outcome {
    let mut signals = Signals::listen()?;
    let mut client = client.clone();
    // These callbacks would print into the list.
    (client.on_silence, client.on_stranger) = (None, None);
    // Stale reads keep refreshes off the leader.
    let list = QueueQuery { stale: true, ..list };
    let mut trouble = None;
    loop {
        screen.draw(&lines(&list, &shown, trouble.take()))?;
        let next = async {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            list.ask(&client).await
        };
        tokio::select! {
            code = signals.next() => return Ok(ExitCode::from(code)),
            answer = next => match answer {
                Ok(newer) => shown = newer,
                Err(error) => trouble = Some(format!("Showing the last data received: {}.", Failure::from(error).message)),
            }
        }
    }
}

fn lines(list: &QueueQuery, shown: &QueueListing, trouble: Option<String>) -> Vec<String> {
    let now = Timestamp::now().as_millisecond();
    let arrays = shown.jobs.iter().filter(|job| job.array.is_some() && job.result.is_none()).take(MAX_ARRAYS);
    let rows = shown.rows(list).into_iter().map(|row| row.cells);
    let mut lines = vec![format!("{}; press Ctrl-C to quit", moment(now))];
    lines.extend(trouble);
    lines.extend(arrays.map(|array| status_line::line(array, now)));
    lines.extend(shown.remarks(list));
    lines.push(String::new());
    lines.extend(output::lines(list.heads(), rows));
    lines
}
