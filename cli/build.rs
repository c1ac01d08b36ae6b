//! Links `ares` so that its start is cheap: at a fixed address, and in an optimised build with the code that short processes run in
//! one place. The reasons are in docs/decisions/0051-a-program-at-a-fixed-address.md.

use std::env::var;
use std::error::Error;
use std::fmt::Write;
use std::path::Path;

/// Patterns of symbols, one a line; `jepsen-style-tests/figures layout` writes it.
const LAYOUT: &str = "layout.txt";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed={LAYOUT}");
    let is_static = var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|features| features.contains("crt-static"));
    if !var("CARGO_CFG_TARGET_ENV").is_ok_and(|library| library == "gnu") || is_static {
        return Ok(());
    }
    println!("cargo::rustc-link-arg-bins=-no-pie");
    if var("PROFILE")? == "release" && has_default_linker() {
        let path = Path::new(&var("OUT_DIR")?).join("layout.ld");
        std::fs::write(&path, script(&std::fs::read_to_string(LAYOUT)?)?)?;
        println!("cargo::rustc-link-arg-bins=-T{}", path.display());
    }
    Ok(())
}

/// GNU ld and LLD read the script. gold and mold don't, and `mold -run` takes the place of any linker.
fn has_default_linker() -> bool {
    let flags = var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    var("RUSTC_LINKER").is_err() && var("MOLD_PATH").is_err() && !flags.contains("link")
}

fn script(layout: &str) -> Result<String, std::fmt::Error> {
    let mut sections = String::new();
    for symbol in layout.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        writeln!(sections, "*(.text.{symbol} .text.hot.{symbol} .text.unlikely.{symbol})")?;
    }
    Ok(format!("SECTIONS {{ .text.brief : {{\n{sections}}} .text.hot : {{ *(.text.hot.*) }} }} INSERT BEFORE .text;\n"))
}
