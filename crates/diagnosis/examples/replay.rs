//! Diagnoses a failed job from log files, one per rank, and prints the finding as JSON.
//!
//! Usage: `replay EXIT LOG [EXIT LOG]...`, where a negative exit code is a signal.

use std::error::Error;

use diagnosis::{Evidence, Exit, Output, root_cause};

fn main() -> Result<(), Box<dyn Error>> {
    const USAGE: &str = "usage: replay EXIT LOG [EXIT LOG]...";
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (pairs @ [_, ..], []) = args.as_chunks() else { return Err(USAGE.into()) };
    let mut ranks = Vec::new();
    for (rank, [code, path]) in (0..).zip(pairs) {
        let log = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
        let output = Output::parse(String::from_utf8_lossy(&log).split(['\r', '\n']).map(|text| (0, text)));
        let exit = Some(Exit::from_return_code(code.parse().map_err(|_| USAGE)?));
        ranks.push(Evidence { rank, node: path.clone(), output, exit, ..Default::default() });
    }
    let finding = root_cause(&ranks).unwrap_or_default();
    let json = serde_json::json!({
        "summary": finding.summary,
        "cause": finding.cause.map(|cause| cause.code),
        "message": finding.message,
        "quote": finding.quote,
    });
    println!("{json:#}");
    Ok(())
}
