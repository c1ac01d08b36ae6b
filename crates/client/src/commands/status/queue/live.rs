//! `ares queue --watch`: a screen that is drawn anew until Ctrl-C.

use std::process::ExitCode;
use std::time::Duration;

use jiff::Timestamp;
use proto::Client;

use crate::exit::{Failure, Outcome};
use crate::output::humanize::moment;
use crate::output::progress::Screen;
use crate::process::signals::Signals;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn show(
    client: &Client,
    screen: Screen,
    mut lines: Vec<String>,
    refresh: impl AsyncFn(&Client) -> Result<Vec<String>, Failure>,
) -> Outcome {
    let mut signals = Signals::listen()?;
    let mut client = client.clone();
    // These callbacks would print into the list.
    (client.on_silence, client.on_stranger) = (None, None);
    let mut error = None;
    loop {
        let mut all = vec![format!("{}; press Ctrl-C to quit", moment(Timestamp::now().as_millisecond()))];
        all.extend(error.take());
        all.extend_from_slice(&lines);
        screen.draw(&all)?;
        let next = async {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            refresh(&client).await
        };
        tokio::select! {
            code = signals.next() => return Ok(ExitCode::from(code)),
            response = next => match response {
                Ok(newer) => lines = newer,
                Err(failure) => error = Some(format!("Showing the last data received: {}.", failure.message)),
            }
        }
    }
}
