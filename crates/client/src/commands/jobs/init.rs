//! `ares init`: writes a project's `ares.toml`.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::process::ExitCode;

use crate::exit::{CONFLICT, FAILURE, Failure, Outcome};
use crate::job_sources::job_file::project::FILE_NAME;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares init           # the nodes share this directory: jobs start in it
  ares init --upload  # they don't: each job gets a copy")]
pub struct Args {
    /// Upload the project with each job, instead of running it from shared storage
    #[arg(long)]
    upload: bool,
}

pub fn run(args: Args, format: Format) -> Outcome {
    let failure = |error: std::io::Error| match error.kind() {
        ErrorKind::AlreadyExists => {
            Failure::new(CONFLICT, format!("{FILE_NAME} already exists")).advise("edit it, or delete it to start over")
        }
        _ => Failure::new(FAILURE, format!("cannot write {FILE_NAME}: {error}")),
    };
    let mut file = File::options().write(true).create_new(true).mode(0o644).open(FILE_NAME).map_err(failure)?;
    if let Err(error) = file.write_all(template(args.upload).as_bytes()) {
        let _ = std::fs::remove_file(FILE_NAME);
        return Err(failure(error));
    }
    let place = if args.upload { "an uploaded copy of this project" } else { "your current directory" };
    eprintln!(
        "Created {FILE_NAME}. Jobs now start in {place}, with your HF_*, WANDB_*, NCCL_*, FI_* and UCX_* variables."
    );
    if matches!(format, Format::Json | Format::Jsonl) {
        output::json(&serde_json::json!({ "path": FILE_NAME, "upload": args.upload }));
    }
    Ok(ExitCode::SUCCESS)
}

fn template(upload: bool) -> String {
    format!(
        r#"# Defaults for jobs submitted from this directory or below. Scripts and the command line override them.

# Start jobs in the directory that you submit them from.
start = "here"

# Send a copy of the project with each job. Needed if the nodes cannot see this directory.
upload = {upload}

# Variables to copy from your environment. Keep secrets there, not in this file.
export = ["HF_*", "WANDB_*", "NCCL_*", "FI_*", "UCX_*"]

# List GPUs by number in CUDA_VISIBLE_DEVICES, as DeepSpeed and some versions of vLLM require.
gpu-ids = "index"

# The job options of `ares help submit` are keys too:
# gpus = 1
# time-limit = "4h"
# env-file = ".env"
# env = {{ OMP_NUM_THREADS = 8 }}
"#
    )
}
