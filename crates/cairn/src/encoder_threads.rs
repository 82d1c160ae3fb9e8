//! Keeps the fast encoder on the threads that call it (ADR 47).
#![expect(unsafe_code, reason = "`fastokens` takes this setting only from the environment")]

/// For a long text without spaces, `fastokens` would start a thread for each core, each with a table of words that it never frees.
const VARIABLE: &str = "FASTOKENS_BPE_THREADS";

/// Must be called before the process starts a thread.
pub fn start_none() {
    if std::env::var_os(VARIABLE).is_none() {
        // SAFETY: no other thread exists that could read the environment.
        unsafe { std::env::set_var(VARIABLE, "1") };
    }
}
