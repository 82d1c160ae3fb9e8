//! Tests what a test program gets merely by using the crate.
#![allow(clippy::unwrap_used, missing_docs)]

use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use cairn_testkit::assert_contains;

#[test]
fn callers_variables_and_ignored_signals_reach_no_child() {
    let test = cairn_testkit::child_process(module_path!());
    let mut nohup = Command::new("nohup");
    nohup.arg(test.get_program()).args(test.get_args());
    nohup.envs(["http_proxy", "CAIRN_ROUTER", "OTEL_SDK_DISABLED", "RUST_LOG"].map(|name| (name, "from-caller")));
    let output = nohup.env("CAIRN_DATA", "kept").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_contains!(String::from_utf8_lossy(&output.stdout), "1 passed");
}

#[test]
#[ignore = "other tests start it"]
fn child_process() {
    let script = "echo $http_proxy $CAIRN_ROUTER $OTEL_SDK_DISABLED $RUST_LOG $CAIRN_DATA; kill -HUP $$";
    let output = Command::new("sh").args(["-c", script]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "kept\n");
    assert_eq!(output.status.signal(), Some(libc::SIGHUP));
}
