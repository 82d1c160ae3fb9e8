//! Links the functions that a request runs side by side (ADR 24).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// Each line has a crate, or `*`, and the start of a symbol. `cargo xtask layout` writes it.
const FUNCTIONS: &str = include_str!("request_path.txt");

/// Gives the linker its script in optimised builds, on the platform where that was measured.
pub fn apply() -> io::Result<()> {
    let is = |name, value| env::var(name).is_ok_and(|found| found == value);
    if !is("TARGET", "x86_64-unknown-linux-gnu") || !is("OPT_LEVEL", "3") {
        return Ok(());
    }
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let script = out.join("request_path.ld");
    fs::write(&script, section(".text") + &section(".rodata"))?;
    if links_with(&script, &out)? {
        println!("cargo::rustc-link-arg-bins=-T");
        println!("cargo::rustc-link-arg-bins={}", script.display());
    } else {
        println!("cargo::warning=this linker can't order functions, so routers will need a little more CPU");
    }
    Ok(())
}

/// A section before `name` with the functions' code or jump tables. A line that matches nothing has no effect.
fn section(name: &str) -> String {
    let functions = FUNCTIONS.lines().filter(|line| !line.starts_with('#'));
    let patterns = functions.filter_map(|line| match line.split_once(' ')? {
        ("*", symbol) => Some(format!("*({name}.{symbol}*)\n")),
        (library, symbol) => Some(format!("*.{library}-*({name}.{symbol}*)\n")),
    });
    let patterns: String = patterns.collect();
    format!("SECTIONS {{ {name}.request : {{\n{patterns}}} }} INSERT BEFORE {name};\n")
}

/// Whether an empty program links with the script. mold and gold, for example, don't read such scripts.
fn links_with(script: &Path, out: &Path) -> io::Result<bool> {
    fs::write(out.join("probe.rs"), "fn main() {}")?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let mut rustc = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc
        .arg(out.join("probe.rs"))
        .arg("--out-dir")
        .arg(out)
        .args(["--target", &env::var("TARGET").unwrap_or_default()])
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(flags.split('\x1f').filter(|flag| !flag.is_empty()))
        .args(["-Clink-arg=-T".to_owned(), format!("-Clink-arg={}", script.display())]);
    Ok(rustc.output()?.status.success())
}
