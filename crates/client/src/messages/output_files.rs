//! The files that take a job's output.

use proto::v1;

/// The patterns of the job's files, if it has any.
pub fn file_patterns(job: &v1::Job) -> Option<&v1::Attached> {
    let attached = job.spec.as_ref()?.body.as_ref()?.attached.as_ref()?;
    (!attached.stdout.is_empty() || !attached.stderr.is_empty()).then_some(attached)
}

/// What follows a hint that `ares logs` prints the job's output, so that it holds for files, too.
pub fn caveat(job: &v1::Job) -> String {
    let Some(files) = file_patterns(job) else { return String::new() };
    let out = (!files.stdout.is_empty()).then_some(", or the file's path if it cannot be read here");
    let err = (count(files) == 2 || files.stdout.is_empty()).then_some("; it also shows the path of the stderr file");
    out.into_iter().chain(err).collect()
}

/// How many files a process has.
pub fn count(files: &v1::Attached) -> usize {
    usize::from(!files.stdout.is_empty()) + usize::from(!files.stderr.is_empty() && files.stderr != files.stdout)
}
