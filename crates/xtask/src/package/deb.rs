//! The Debian package: the program with systemd units, configuration, man pages and shell completions.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};

use super::tree::Tree;
use super::{execute, output_of};

/// Where the package puts files of the repository.
const FILES: [(&str, &str); 10] = [
    ("deploy/config/index.toml", "etc/cairn/index.toml"),
    ("deploy/config/agent.toml", "etc/cairn/agent.toml"),
    ("deploy/config/router.toml", "etc/cairn/router.toml"),
    ("deploy/config/tier.toml", "etc/cairn/tier.toml"),
    (
        "deploy/systemd/cairn-index.service",
        "usr/lib/systemd/system/cairn-index.service",
    ),
    (
        "deploy/systemd/cairn-agent.service",
        "usr/lib/systemd/system/cairn-agent.service",
    ),
    (
        "deploy/systemd/cairn-router.service",
        "usr/lib/systemd/system/cairn-router.service",
    ),
    (
        "deploy/systemd/cairn-tier.service",
        "usr/lib/systemd/system/cairn-tier.service",
    ),
    (
        "deploy/systemd/cairn-.service.d/common.conf",
        "usr/lib/systemd/system/cairn-.service.d/common.conf",
    ),
    ("deploy/systemd/cairn.sysusers", "usr/lib/sysusers.d/cairn.conf"),
];
/// Scripts that dpkg runs.
const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];
/// Where Debian's shells look for completions.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/cairn"),
    ("zsh", "usr/share/zsh/vendor-completions/_cairn"),
    ("fish", "usr/share/fish/vendor_completions.d/cairn.fish"),
];

/// Builds the package from `program` and returns the package's path.
pub fn build(root: &Path, program: &Path, output: &Path, tool_args: &[OsString]) -> anyhow::Result<String> {
    let tree = Tree::new(output.join("deb"))?;
    let binary = fs::read(program).with_context(|| format!("reading {}", program.display()))?;
    let architecture = architecture(&binary).with_context(|| format!("{} can't be packaged", program.display()))?;
    tree.write("usr/bin/cairn", 0o755, &binary)?;
    for (from, to) in FILES {
        tree.copy(&root.join(from), to, 0o644)?;
    }
    add_manual(&tree, program)?;
    tree.copy(&root.join("LICENSE"), "usr/share/doc/cairn/copyright", 0o644)?;
    let changes = tree.copy(&root.join("CHANGELOG.md"), "usr/share/doc/cairn/changelog", 0o644)?;
    execute(Command::new("gzip").args(["-9", "--no-name"]).arg(changes))?;

    let conffiles: String = FILES
        .iter()
        .filter(|(_, to)| to.starts_with("etc/"))
        .map(|(_, to)| format!("/{to}\n"))
        .collect();
    tree.write("DEBIAN/conffiles", 0o644, conffiles)?;
    for script in SCRIPTS {
        tree.copy(
            &root.join("deploy/deb").join(script),
            &format!("DEBIAN/{script}"),
            0o755,
        )?;
    }
    let version = env!("CARGO_PKG_VERSION");
    let control = format!(
        "Package: cairn\nVersion: {version}\nArchitecture: {architecture}\nSection: net\nPriority: optional\n\
         Maintainer: The Cairn authors <nobody@cairn.invalid>\n\
         Depends: libc6 (>= {glibc}), libgcc-s1, systemd | systemd-standalone-sysusers\n\
         Description: KV-cache-aware router for LLM inference\n \
         Routes each request to the vLLM or SGLang engine that will answer it soonest,\n \
         because it knows which KV-cache blocks every engine holds.\n",
        glibc = glibc_version(&binary).context("the program isn't linked to glibc")?,
    );
    tree.write("DEBIAN/control", 0o644, control)?;

    let package = output.join(format!("cairn_{version}_{architecture}.deb"));
    let mut pack = Command::new("dpkg-deb");
    pack.args(["--build", "--root-owner-group"])
        .args(tool_args)
        .arg(tree.root())
        .arg(&package);
    execute(&mut pack)?;
    Ok(package.display().to_string())
}

/// Adds the man pages and shell completions, which the program writes itself.
fn add_manual(tree: &Tree, program: &Path) -> anyhow::Result<()> {
    let pages = tree.directory("usr/share/man/man1")?;
    execute(Command::new(program).arg("man-pages").arg(&pages))?;
    let mut compress = Command::new("gzip");
    compress.args(["-9", "--no-name"]);
    for page in fs::read_dir(&pages)? {
        compress.arg(page?.path());
    }
    execute(&mut compress)?;
    for (shell, path) in COMPLETIONS {
        tree.write(
            path,
            0o644,
            output_of(Command::new(program).args(["completions", shell]))?,
        )?;
    }
    Ok(())
}

/// Debian's name of the architecture that an ELF program is for.
fn architecture(binary: &[u8]) -> anyhow::Result<&'static str> {
    // `e_machine`, two bytes at offset 18 of the header.
    match (binary.get(..4), binary.get(18..20)) {
        (Some(b"\x7fELF"), Some([62, 0])) => Ok("amd64"),
        (Some(b"\x7fELF"), Some([183, 0])) => Ok("arm64"),
        _ => bail!("it isn't a Linux program for amd64 or arm64"),
    }
}

/// The newest glibc version whose symbols a program uses, such as `2.34`.
fn glibc_version(binary: &[u8]) -> Option<String> {
    const PREFIX: &[u8] = b"GLIBC_2.";
    let minor = |at: usize| {
        let digits = binary[at + PREFIX.len()..].iter().take_while(|b| b.is_ascii_digit());
        let text: Vec<u8> = digits.copied().collect();
        String::from_utf8(text).ok()?.parse::<u32>().ok()
    };
    let found = binary
        .windows(PREFIX.len())
        .enumerate()
        .filter(|(_, window)| *window == PREFIX);
    let newest = found.filter_map(|(at, _)| minor(at)).max()?;
    Some(format!("2.{newest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_glibc_version_is_compared_as_a_number() {
        let binary = b"\0GLIBC_2.9\0GLIBC_2.34\0GLIBC_2.4.1\0GLIBC_2.";
        assert_eq!(glibc_version(binary).as_deref(), Some("2.34"));
        assert_eq!(glibc_version(b"GLIBC_PRIVATE"), None);
    }

    #[test]
    fn only_linux_programs_of_supported_architectures_are_packaged() {
        let elf = |machine| {
            let mut header = b"\x7fELF".to_vec();
            header.resize(18, 0);
            header.extend([machine, 0]);
            header
        };
        assert_eq!(architecture(&elf(62)).ok(), Some("amd64"));
        assert_eq!(architecture(&elf(183)).ok(), Some("arm64"));
        assert!(architecture(&elf(40)).is_err());
        assert!(architecture(b"#!/bin/sh").is_err());
    }
}
