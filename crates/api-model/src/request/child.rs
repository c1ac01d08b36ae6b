//! A job that is submitted from another job's own directory. It never runs there, but gets a version of its files.

use proto::v1;

use super::pins;
use crate::reader::JobReader;

/// The dependencies that end with their job.
const AFTER_END: [&str; 3] = ["afterok", "afterany", "afternotok"];

/// Adds all of the parent's files as an input, unless the child has chosen some. They are the final ones if the child
/// waits for the parent's end, and otherwise the present ones.
pub async fn add_parent_input<R: JobReader>(reader: &R, spec: &mut v1::JobSpec) -> Result<(), R::Error> {
    let Some(body) = &mut spec.body else { return Ok(()) };
    let Some(job_id) = body.parent.as_ref().map(|parent| parent.job_id) else { return Ok(()) };
    if body.inputs.iter().any(|input| input.job_id == job_id) {
        return Ok(());
    }
    if !spec.after.is_empty()
        && !awaits_end(&spec.after, job_id)
        && let Some(parent) = reader.job(job_id).await?
        && awaits_end(&spec.after, parent.array_job_id)
    {
        // The parent ends before its array does. By itself, the input would also demand that it succeeds.
        spec.after.push(v1::After { kind: "afterany".to_owned(), job_id, delay_ms: 0 });
    }
    let pin = if awaits_end(&spec.after, job_id) { 0 } else { pins::PENDING };
    body.inputs.push(v1::JobInput { job_id, path: ".".to_owned(), pin, ..Default::default() });
    Ok(())
}

fn awaits_end(dependencies: &[v1::After], job_id: u64) -> bool {
    dependencies.iter().any(|after| after.job_id == job_id && AFTER_END.contains(&after.kind.as_str()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::reader::tests::{NoJobs, now};
    use crate::request::{JobRequest, job_inputs};

    fn inputs_of_child(mut request: Value) -> Vec<String> {
        request["parent"] = json!({ "job": 7, "root": "/w" });
        let mut spec = serde_json::from_value::<JobRequest>(request).unwrap().into_spec();
        now(add_parent_input(&NoJobs, &mut spec));
        job_inputs::format(&spec.body.unwrap().inputs)
    }

    #[test]
    fn a_child_gets_the_final_files_only_if_it_waits_for_its_parents_end() {
        assert_eq!(inputs_of_child(json!({})), ["7@now:."]);
        for (kind, job, input) in [("afternotok", 7, "7:."), ("after", 7, "7@now:."), ("afterok", 6, "7@now:.")] {
            assert_eq!(inputs_of_child(json!({ "after": [{ "kind": kind, "job": job }] })), [input]);
        }
    }

    #[test]
    fn a_child_that_names_a_path_of_its_parent_gets_no_other() {
        assert_eq!(inputs_of_child(json!({ "inputs": [{ "job": 7, "path": "a", "now": true }] })), ["7@now:a"]);
        assert_eq!(inputs_of_child(json!({ "inputs": [{ "job": 6, "path": "a" }] })), ["6:a", "7@now:."]);
    }
}
