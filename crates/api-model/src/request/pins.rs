//! Inputs that are a job's files as they are now. A client pins them last, so that a job that it refuses pins nothing.

use proto::v1;

/// The pin of an input that is still to be pinned. It is never sent.
pub const PENDING: u64 = u64::MAX;

pub fn has_pending(spec: &v1::JobSpec) -> bool {
    spec.body.iter().flat_map(|body| &body.inputs).any(|input| input.pin == PENDING)
}

/// One request for each pending input. Their IDs follow from the submission's, so that repeating it gets the same pins.
pub fn requests(spec: &v1::JobSpec, submission_id: &[u8], user: &str) -> Vec<v1::PinFilesRequest> {
    let inputs = spec.body.iter().flat_map(|body| &body.inputs).enumerate();
    let request = |(position, input): (usize, &v1::JobInput)| v1::PinFilesRequest {
        request_id: super::derived_request_id(submission_id, &format!("pin/{position}")).into(),
        job_id: input.job_id,
        user: user.to_owned(),
        path: input.path.clone(),
    };
    inputs.filter(|(_, input)| input.pin == PENDING).map(request).collect()
}

/// Enters the pins that [`requests`] returned, in their order. An input whose job has written nothing is dropped.
pub fn apply(spec: &mut v1::JobSpec, pins: impl IntoIterator<Item = u64>) {
    let Some(body) = &mut spec.body else { return };
    let mut pins = pins.into_iter();
    body.inputs.retain_mut(|input| {
        if input.pin != PENDING {
            return true;
        }
        input.pin = pins.next().unwrap_or(0);
        input.pin != 0
    });
}

/// For a preview, in which these inputs change nothing: no job waits for them.
pub fn drop_pending(spec: &mut v1::JobSpec) {
    apply(spec, []);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(pins: &[u64]) -> v1::JobSpec {
        let inputs = pins.iter().map(|pin| v1::JobInput { pin: *pin, ..Default::default() }).collect();
        v1::JobSpec { body: Some(v1::Body { inputs, ..Default::default() }), ..Default::default() }
    }

    #[test]
    fn a_pin_request_depends_on_the_submission_and_the_position() {
        let spec = spec(&[PENDING, 0, PENDING]);
        let first = requests(&spec, &[1; 16], "ann");
        assert_eq!(first, requests(&spec, &[1; 16], "ann"));
        assert_ne!(first[0].request_id, first[1].request_id);
        assert_ne!(first[0].request_id, requests(&spec, &[2; 16], "ann")[0].request_id);
    }

    #[test]
    fn an_empty_pin_drops_its_input_instead_of_waiting_for_the_job() {
        let mut pinned = spec(&[PENDING, 0, 4, PENDING]);
        apply(&mut pinned, [0, 9]);
        assert_eq!(pinned, spec(&[0, 4, 9]));
    }
}
