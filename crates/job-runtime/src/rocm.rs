//! The variables that select AMD GPUs.

/// The variable that selects the GPUs that a process sees.
pub const VISIBLE_DEVICES: &str = "ROCR_VISIBLE_DEVICES";

/// The variables by which a process sees these GPUs alone, in this order. `names`: as ROCR calls them.
///
/// HIP numbers those that ROCR has selected, from 0 on. Where its own variable is missing it reads CUDA's, and some
/// frameworks refuse to start if the two differ.
pub fn visibility_variables(names: &[String]) -> [(&'static str, String); 3] {
    let numbers = (0..names.len()).map(|number| number.to_string()).collect::<Vec<_>>().join(",");
    [(VISIBLE_DEVICES, names.join(",")), ("HIP_VISIBLE_DEVICES", numbers.clone()), ("CUDA_VISIBLE_DEVICES", numbers)]
}
