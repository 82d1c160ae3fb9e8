//! The files of a proof. Each is written as soon as its content is known, so a command that is killed loses only its last run.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use cairn_cli::output_file;
use serde::Serialize;

use super::args::ProofArgs;
use super::figures::RequestTimes;
use super::report::Report;

/// The directory of `--output`, and the page of `--html`.
pub struct Folder {
    path: PathBuf,
    /// Whether this command has made the directory.
    is_new: bool,
    html: Option<PathBuf>,
}

impl Folder {
    /// Creates the directory, and checks that the page can be written. It must replace none of the `inputs`.
    pub fn new<'a>(args: &ProofArgs, inputs: impl Iterator<Item = &'a String>) -> anyhow::Result<Self> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let path = args
            .output
            .clone()
            .unwrap_or_else(|| format!("cairn-proof-{now}").into());
        let is_new = !path.exists();
        let entries = std::fs::create_dir_all(&path).and_then(|()| std::fs::read_dir(&path));
        let mut entries = entries.with_context(|| format!("cannot create --output {}", path.display()))?;
        ensure!(
            entries.next().is_none(),
            "--output {} isn't empty; name a new directory, so that no earlier prediction is replaced",
            path.display()
        );
        let folder = Self {
            path,
            is_new,
            html: args.html.clone(),
        };
        output_file::check("--output", &folder.path.join("report.json"))?;
        if let Some(file) = &folder.html {
            output_file::protect("--html", file, inputs.map(Path::new))?;
            output_file::check("--html", file)?;
        }
        Ok(folder)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the report before any run, and the costs for `--timing`. Neither file changes later.
    pub fn save_prediction(&self, report: &Report) -> anyhow::Result<()> {
        self.write_json("timing.json", &report.conditions.timing)?;
        self.write_json("prediction.json", &report.document())?;
        self.save(report)
    }

    /// Renews the report and the page.
    pub fn save(&self, report: &Report) -> anyhow::Result<()> {
        self.write_json("report.json", &report.document())?;
        self.html.as_ref().map_or(Ok(()), |file| write(file, &report.html()))
    }

    /// Writes the requests of the run with this `number`.
    pub fn save_requests(&self, number: usize, router: &str, requests: &[RequestTimes]) -> anyhow::Result<()> {
        let mut lines = String::new();
        for request in requests {
            lines += &(serde_json::to_string(request)? + "\n");
        }
        let name = format!("run-{number}-{}.jsonl", router.replace('/', "-"));
        write(&self.path.join(name), &lines)
    }

    fn write_json(&self, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
        write(&self.path.join(name), &(serde_json::to_string_pretty(value)? + "\n"))
    }
}

impl Drop for Folder {
    /// A command that fails early leaves no empty directory.
    fn drop(&mut self) {
        if self.is_new {
            // Fails if the directory has files.
            let _ = std::fs::remove_dir(&self.path);
        }
    }
}

fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    std::fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}
