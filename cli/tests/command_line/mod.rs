//! Parsing, output, errors and exit codes.

mod accuracy;
mod completion;
mod docs;
mod errors;
mod escaping;
mod exit_codes;
mod interrupts;
mod offline_errors;
mod output;
