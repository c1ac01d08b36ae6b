//! What a job asks for, in words.

use api_model::view::format_gpus;
use proto::v1;
use vocabulary::text::memory;

use crate::output::humanize::counted;
use crate::values::spelled_mib;

/// `2 nodes x 1 rank x 8 GPUs of type h100`, `16 GPUs on as few nodes as hold them x 1 rank`.
pub fn describe_shape(shape: &v1::Shape) -> String {
    let ranks = counted(shape.ranks_per_node, "rank");
    let types = match shape.gpu_types.as_slice() {
        [] => String::new(),
        types => format!(" of type {}", types.join(" or ")),
    };
    match (shape.gpu_share_milli, shape.gpu_share_mib) {
        (0, 0) => {}
        (0, mib) => return format!("{} of a shared GPU{types}", spelled_mib(mib)),
        (milli, _) => return format!("{} of a shared GPU{types}", format_gpus(milli.into())),
    }
    if shape.nodes == 0 {
        let least = shape.ranks_per_node * shape.gpus_per_rank;
        let gpus = match shape.ranks_per_node * shape.most_gpus_per_rank {
            0 => counted(least, "GPU"),
            most => format!("{least} to {most} GPUs"),
        };
        return format!("{gpus}{types} on as few nodes as possible x {ranks}");
    }
    format!("{} x {ranks} x {}{types}", counted(shape.nodes, "node"), counted(shape.gpus_per_rank, "GPU"))
}

/// The cores and memory reserved for each process. What it asks for of memory is also all that it gets.
pub fn each_rank(shape: &v1::Shape) -> String {
    let has_gpus = shape.gpus_per_rank > 0;
    let cores = match shape.cores_per_rank {
        _ if shape.whole_nodes => "all cores of its node".to_owned(),
        0 if has_gpus => "up to the cores local to its GPUs".to_owned(),
        cores => counted(cores.max(1), "core"),
    };
    let mem = match shape.mem_mib_per_rank {
        0 if shape.whole_nodes => "all its memory".to_owned(),
        0 if has_gpus => "up to its GPUs' share of memory".to_owned(),
        0 => "1 GiB".to_owned(),
        mem => memory(mem),
    };
    format!("{cores}, {mem}")
}
