//! `cargo xtask layout`: lists the functions that a router runs for each request, for the linker (ADR 24).

mod profile;

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::Path;

use anyhow::Context;

use crate::package::execute;
use crate::step::say;
use crate::tools::{command, target};

const LIST: &str = "crates/cairn/build/request_path.txt";
/// A part of the symbol of `Chooser::adopt`, which runs once for each request.
const ONCE_PER_REQUEST: &str = "7Chooser5adopt";

/// A caller, a function that it calls, and how often.
type Call = (String, String, u64);

/// Builds the program, profiles its router, and rewrites the list.
pub fn run(root: &Path) -> anyhow::Result<()> {
    let target = target(root);
    let (program, map) = (target.join("release/cairn"), target.join("release/cairn.map"));
    let mut build = command(root, "cargo rustc --release --locked -p cairn --bin cairn");
    execute(build.arg("--").arg(format!("-Clink-arg=-Wl,-Map={}", map.display())))?;
    let profiles = profile::of_router(&program, &target.join("layout"))?;
    // The part of the run with the most requests has the least other work.
    let calls = profiles
        .iter()
        .map(|text| calls(text))
        .max_by_key(|calls| requests(calls));
    let calls = calls.filter(|calls| requests(calls) > 0).with_context(|| {
        format!(
            "no symbol with {ONCE_PER_REQUEST} was called; name another one in {}",
            file!()
        )
    })?;
    let map = fs::read_to_string(&map).with_context(|| format!("reading {}", map.display()))?;
    let lines = list(&in_call_order(&calls), &map);
    anyhow::ensure!(
        !lines.is_empty(),
        "the linker's map has no such function; link with LLD"
    );
    let head = "# Written by `cargo xtask layout`: the functions of a request, each after the crate that compiles it.";
    fs::write(root.join(LIST), format!("{head}\n{}\n", lines.join("\n")))?;
    say(&format!("{LIST}: {} functions", lines.len()));
    Ok(())
}

/// Reads a file of callgrind. A caller's calls are in the order of its code.
fn calls(profile: &str) -> Vec<Call> {
    let (mut caller, mut callee, mut calls) = ("", "", Vec::new());
    for (key, value) in profile.lines().filter_map(|line| line.split_once('=')) {
        match key {
            "fn" => caller = value,
            "cfn" => callee = value,
            "calls" => {
                let count = value.split(' ').next().and_then(|count| count.parse().ok());
                calls.extend(count.map(|count| (caller.to_owned(), callee.to_owned(), count)));
            }
            _ => {}
        }
    }
    calls
}

fn requests(calls: &[Call]) -> u64 {
    let counts = calls.iter().filter(|(_, callee, _)| callee.contains(ONCE_PER_REQUEST));
    counts.map(|(.., count)| count).sum()
}

/// The functions that run for every fourth request or more often, depth first. Sorted by name, they gain less.
fn in_call_order(calls: &[Call]) -> Vec<&str> {
    let requests = requests(calls);
    let frequent: Vec<&Call> = calls.iter().filter(|(.., count)| 4 * count > requests).collect();
    let callers = frequent.iter().rev().map(|(caller, ..)| caller.as_str());
    // Functions that are themselves rarely called come first, such as the loops of threads.
    let mut stack: Vec<&str> = callers.collect();
    stack.sort_by_key(|caller| frequent.iter().all(|(_, callee, _)| callee != caller));
    let mut order = Vec::new();
    while let Some(function) = stack.pop() {
        if !order.contains(&function) {
            order.push(function);
            let own = frequent.iter().rev().filter(|(caller, ..)| caller == function);
            stack.extend(own.map(|(_, callee, _)| callee.as_str()));
        }
    }
    order
}

/// The lines for those symbols that are in LLD's `map`. They lack hashes, so that they hold for other versions of a crate.
fn list(symbols: &[&str], map: &str) -> Vec<String> {
    let sections = map
        .lines()
        .filter_map(|line| line.strip_suffix(')')?.split_once(":(.text."));
    let by_symbol: HashMap<&str, _> = sections
        .map(|(object, section)| (section.trim_start_matches("unlikely."), (object, section)))
        .collect();
    let line = |symbol: &&str| {
        let (object, section) = by_symbol.get(symbol)?;
        // After link-time optimisation, a crate's object is named cairn-HASH.CRATE-HASH.….o.
        let file = object.rsplit('/').next()?;
        let library = file.strip_prefix("cairn-").and_then(|name| name.split('.').nth(1));
        let library = library.and_then(|name| name.split_once('-')).map_or("*", |name| name.0);
        let name = section.split(".llvm.").next()?;
        let hash = name.len().checked_sub("17h0123456789abcdefE".len());
        let hash = hash.filter(|at| name.get(*at..at + 3) == Some("17h"));
        Some(format!("{library} {}", hash.map_or(name, |at| &name[..at + 3])))
    };
    let mut seen = HashSet::new();
    let lines = symbols.iter().filter_map(line);
    lines.filter(|line| seen.insert(line.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_functions_are_in_the_order_of_their_calls() {
        let profile = "events: Ir\nfn=serve\n0 5\ncfn=parse\ncalls=100 0\n0 9\ncfn=reject\ncalls=3 0\n0 9\n\
                       cfn=7Chooser5adopt\ncalls=100 0\n0 9\nfn=parse\ncfn=scan\ncalls=700 0\n0 9\ncfn=parse\ncalls=50 0\n0 9\n\
                       fn=main\ncfn=serve\ncalls=100 0\n0 9\n";
        let order = ["main", "serve", "parse", "scan", "7Chooser5adopt"];
        assert_eq!(in_call_order(&calls(profile)), order);
    }

    #[test]
    fn lines_name_the_crate_and_no_hash() {
        let symbols = [
            "_ZN3get17h0123456789abcdefE.llvm.77",
            "memcpy",
            "mi_free",
            "_ZN3get17hfedcba9876543210E",
        ];
        let map = "  10 10 4 16 /a.b/cairn-1.http-2.http.3-cgu.0.rcgu.o:(.text._ZN3get17h0123456789abcdefE.llvm.77)\n\
                   20 20 4 16 /a.b/cairn-1.http-2.http.3-cgu.0.rcgu.o:(.text._ZN3get17hfedcba9876543210E)\n\
                   30 30 4 16 /a.b/liblibmimalloc_sys-4.rlib(5-static.o):(.text.unlikely.mi_free)\n";
        assert_eq!(list(&symbols, map), ["http _ZN3get17h", "* unlikely.mi_free"]);
    }
}
