//! Advice that depends on how a job was submitted.

use diagnosis::{Cause, MISSING_MODULE};
use proto::v1;

pub(super) fn for_cause(job: &v1::Job, cause: &'static Cause) -> &'static str {
    let body = job.spec.as_ref().and_then(|spec| spec.body.as_ref());
    let is_slurm = body.and_then(|body| body.attached.as_ref()).is_some_and(|attached| attached.slurm);
    if is_slurm && cause.code == "CUDA_OUT_OF_MEMORY" {
        // The usual advice names an option that sbatch lacks.
        return "reduce the batch size, or request a GPU type with more memory";
    }
    let spec = job.spec.as_ref().filter(|_| *cause == MISSING_MODULE);
    spec.and_then(for_missing_module).unwrap_or(cause.advice)
}

/// A shell exits with 127 if it finds no such command.
pub(super) fn for_exit_code(job: &v1::Job, code: i32) -> Option<&'static str> {
    let spec = job.spec.as_ref().filter(|_| code == 127)?;
    Some(match spec.image.is_empty() {
        true => "127 usually means that a command was not found: check its spelling, and that the node has it in PATH",
        false => "127 usually means that a command was not found: check its spelling, and that the image has it",
    })
}

fn for_missing_module(spec: &v1::JobSpec) -> Option<&'static str> {
    let body = spec.body.as_ref()?;
    let is_uv = body.argv.first().is_some_and(|program| program == "uv" || program.ends_with("/uv"));
    let has_environment = ["VIRTUAL_ENV", "CONDA_PREFIX"].into_iter().any(|name| body.env.contains_key(name));
    Some(if is_uv {
        "add its package to the project with uv add, and submit the job again"
    } else if !spec.image.is_empty() {
        "the job uses the packages of its image: install the module there, or choose another --image"
    } else if has_environment {
        "install the module in the environment that was active when you submitted the job, or activate another one"
    } else if body.upload.is_some() {
        "an upload does not use your virtual environment: start the command with uv run or, if the nodes see the \
         environment, submit with --export VIRTUAL_ENV (for conda, CONDA_PREFIX)"
    } else {
        return None;
    })
}

/// For a server that should listen on `port`, and listens on `open`.
pub(super) fn for_ports(port: u32, open: &[u32]) -> Option<String> {
    if open.is_empty() {
        return Some("it has opened no port yet".to_owned());
    }
    let list = open.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
    (!open.contains(&port)).then(|| format!("it listens on {list}, but not on $PORT ({port}): give the server $PORT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_module_advice_depends_on_the_package_source() {
        let advice = |program: &str, image: &str, variable: &str, is_upload: bool| {
            let body = v1::Body {
                argv: vec![program.to_owned()],
                env: [(variable.to_owned(), String::new())].into(),
                upload: is_upload.then(Default::default),
                ..Default::default()
            };
            let spec = v1::JobSpec { image: image.to_owned(), body: Some(body), ..Default::default() };
            for_cause(&v1::Job { spec: Some(spec), ..Default::default() }, &MISSING_MODULE)
        };
        assert!(advice("python3", "", "A", true).contains("--export VIRTUAL_ENV"));
        assert!(advice("uv", "", "A", true).contains("uv add"));
        assert!(advice("python3", "torch", "A", true).contains("--image"));
        assert!(advice("python3", "", "CONDA_PREFIX", true).contains("was active"));
        assert_eq!(advice("python3", "", "A", false), MISSING_MODULE.advice);
    }

    #[test]
    fn a_server_on_the_wrong_port_gets_a_note_with_its_open_ports() {
        assert!(for_ports(20_001, &[8_000]).is_some_and(|note| note.contains("8000")));
        assert_eq!(for_ports(20_001, &[8_000, 20_001]), None);
    }
}
