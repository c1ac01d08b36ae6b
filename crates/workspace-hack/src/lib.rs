//! Lets `cargo test -p CRATE` reuse the build of `cargo test --workspace`.
//!
//! Cargo enables only the dependency features that the selected packages need, and compiles each set of features
//! separately. This empty crate depends on all third-party crates, and the others have it as a dev-dependency, so every
//! selection resolves to the same features. For the same reason they enable `proto`'s default features in tests, as
//! `--workspace` does. `.ci/run build-reuse` fails if a dependency is missing here.
//!
//! Packages are built with `--package cli`, which leaves this crate out.
