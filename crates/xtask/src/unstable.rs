//! Runs tests that use real processes and clocks, and runs failed ones a second time.
//!
//! A machine that stands still for a moment can break a test's time limit. Such a failure shouldn't reject a change, and
//! shouldn't go unseen: the summary lists every test that needed its second run.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use crate::step::{Steps, cargo, say};

/// Runs a script as a step, and a second time if it fails.
pub fn script(steps: &mut Steps, name: &str, command: &mut Command) -> anyhow::Result<()> {
    steps.run(name, command).or_else(|error| {
        say(&format!("{error:#}; it runs a second time"));
        steps.run(name, command)?;
        steps.unstable(name);
        Ok(())
    })
}

/// Runs all tests of the workspace, and the failed test programs a second time.
pub fn tests(steps: &mut Steps, root: &Path) -> anyhow::Result<()> {
    const ALL: [&str; 3] = ["test", "--profile=quick", "--workspace"];
    let mut failed = Vec::new();
    steps.time("tests", || {
        let mut command = cargo(root, &ALL);
        let mut child = command.arg("--no-fail-fast").stderr(Stdio::piped()).spawn()?;
        let output = child.stderr.take().context("no standard error")?;
        failed = failed_programs(BufReader::new(output), std::io::stderr())?;
        let status = child.wait()?;
        if !status.success() && failed.is_empty() {
            bail!("tests failed ({status})");
        }
        Ok(())
    })?;
    for program in failed {
        let name = format!("second run of {program}");
        // `--workspace` keeps the features of dependencies. Testing one package would recompile them.
        let target = program.split(' ').skip_while(|word| !word.starts_with("--"));
        steps.run(&name, cargo(root, &ALL).args(target))?;
        steps.unstable(&program);
    }
    Ok(())
}

/// Copies cargo's messages, and returns the test programs that it lists as failed, such as `-p cairn-agent --test agent`.
fn failed_programs(messages: impl BufRead, mut copy: impl Write) -> anyhow::Result<Vec<String>> {
    let mut failed = Vec::new();
    let mut listed = false;
    for line in messages.split(b'\n') {
        let line = line?;
        copy.write_all(&line)?;
        copy.write_all(b"\n")?;
        let line = String::from_utf8_lossy(&line);
        let program = line.trim().strip_prefix('`').and_then(|rest| rest.strip_suffix('`'));
        match program {
            Some(program) if listed => failed.push(program.to_owned()),
            _ => listed = line.starts_with("error: ") && line.ends_with(" failed:"),
        }
    }
    Ok(failed)
}

#[cfg(test)]
mod tests {
    use super::failed_programs;

    #[test]
    fn failed_programs_are_those_that_cargo_lists() {
        let messages = "test x ... `-p not-this`\n    `-p nor-this`\nerror: test failed, to rerun pass `-p a --test b`\n\
                        error: 2 targets failed:\n    `-p a --test b`\n    `-p c --lib`\n";
        let mut copy = Vec::new();
        let failed = failed_programs(messages.as_bytes(), &mut copy).unwrap();
        assert_eq!(failed, ["-p a --test b", "-p c --lib"]);
        assert_eq!(copy, messages.as_bytes());
    }
}
