//! Isolates every test program that uses this crate from its caller's variables and ignored signals, whichever runner starts it.
#![allow(unsafe_code)]

use std::env;

const REMOVED_VARIABLES: &str = include_str!("../../../tests/environment.txt");

/// The loader calls this before `main`. The test harness has no hook that runs before its threads start.
#[used]
#[cfg_attr(target_vendor = "apple", unsafe(link_section = "__DATA,__mod_init_func"))]
#[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array"))]
static BEFORE_MAIN: extern "C" fn() = isolate;

extern "C" fn isolate() {
    // SAFETY: the process has only one thread so far, and the signal handler does nothing.
    unsafe {
        for (name, _) in env::vars_os().filter(|(name, _)| is_removed(&name.to_string_lossy())) {
            env::remove_var(name);
        }
        // Routers download the tokenizer of a model whose name looks like one on Hugging Face.
        env::set_var("HF_HUB_OFFLINE", "1");
        // `nohup` and background jobs ignore these signals. Child processes inherit that, but they don't inherit a handler.
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
            let previous = libc::signal(signal, do_nothing as *const () as libc::sighandler_t);
            if previous != libc::SIG_IGN {
                libc::signal(signal, previous);
            }
        }
    }
}

extern "C" fn do_nothing(_signal: libc::c_int) {}

fn is_removed(variable: &str) -> bool {
    let variable = variable.to_uppercase();
    let mut prefixes = REMOVED_VARIABLES.lines().filter(|line| !line.is_empty());
    prefixes.any(|prefix| variable.starts_with(prefix))
}
