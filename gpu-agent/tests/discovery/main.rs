//! Hardware discovery without hardware. One program, because each links the whole agent.

mod kernel_tree;
mod matrix_facts;
mod node_models;
