//! Tests the build script of `cairn` in a workspace with a tiny program.

use std::process::Command;

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn commit_rebuilds_only_packages_and_changed_sources() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    write("Cargo.toml", "[workspace]\nresolver = '3'\nmembers = ['crates/cairn']");
    write("crates/cairn/Cargo.toml", "[package]\nname = 'tiny'\nedition = '2024'");
    write("crates/cairn/build.rs", include_str!("../../../cairn/build.rs"));
    write(
        "crates/cairn/src/main.rs",
        r#"fn main() { print!(env!("CAIRN_BUILD")) }"#,
    );
    write("crates/routing/src/lib.rs", "");
    write("crates/routing/tests/it.rs", "");
    // This stand-in for git prints the commit, so that the test needs no git.
    write("bin/git", "#!/bin/sh\ncat .git/HEAD");
    let version = |head: &str, given: &str| {
        write(".git/HEAD", head);
        let script = r#"chmod +x bin/git; PATH="$PWD/bin:$PATH" "$0" run --offline --target-dir target"#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script, env!("CARGO")]).current_dir(&folder);
        let output = shell.env("CAIRN_COMMIT", given).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(version("1111111111", ""), "1111111, dev");
    write("README.md", "changed");
    write("crates/routing/tests/it.rs", "// changed");
    assert_eq!(version("2222222222", ""), "1111111, dev");
    write("crates/routing/src/lib.rs", "// changed");
    assert_eq!(version("3333333333", ""), "3333333, dev");
    assert_eq!(version("4444444444", "4444444"), "4444444, dev");
}
