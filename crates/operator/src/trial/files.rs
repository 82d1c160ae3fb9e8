//! Keeps a trial's results on disk while it runs, so that they outlive the command and its host.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use cairn_cli::{output, output_file};
use cairn_net::own_file;
use cairn_trial::Report;
use tokio::task::JoinHandle;

use super::TrialArgs;

const SAVE_INTERVAL: Duration = Duration::from_secs(3);

/// The files of a trial.
pub struct Files {
    paths: Paths,
    /// A slow disk must not delay the polls.
    saving: Option<(Instant, JoinHandle<anyhow::Result<()>>)>,
    has_warned: bool,
}

#[derive(Clone)]
struct Paths {
    html: Option<PathBuf>,
    /// A standby run needs this file, so every trial writes it.
    json: PathBuf,
}

impl Files {
    /// Fails if a file can't be written.
    pub fn new(args: &TrialArgs) -> anyhow::Result<Self> {
        let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let default = args
            .html
            .clone()
            .unwrap_or_default()
            .with_file_name(format!("trial-{now_s}.json"));
        let paths = Paths {
            html: args.html.clone(),
            json: args.output.clone().unwrap_or(default),
        };
        ensure!(
            paths.html.as_ref() != Some(&paths.json),
            "--html and --output name the same file; name two"
        );
        for (option, path) in [("--html", paths.html.as_ref()), ("--output", Some(&paths.json))] {
            let Some(path) = path else { continue };
            ensure!(
                !path.metadata().is_ok_and(|file| !file.is_file()),
                "{option} {} is no regular file, but the trial replaces it repeatedly; name a file",
                path.display()
            );
            output_file::protect(
                option,
                path,
                args.access.config_path().into_iter().chain(args.standby.as_deref()),
            )?;
            output_file::check(option, path)?;
            output_file::check(option, &own_file::draft_of(path))?;
        }
        Ok(Self {
            paths,
            saving: None,
            has_warned: false,
        })
    }

    pub fn json_path(&self) -> &Path {
        &self.paths.json
    }

    pub fn names(&self) -> String {
        let paths = self.paths.html.iter().chain([&self.paths.json]);
        Vec::from_iter(paths.map(|path| path.display().to_string())).join(" and ")
    }

    /// Whether the last save is done, and old.
    pub async fn is_due(&mut self) -> bool {
        let is_recent = |(at, task): &(Instant, JoinHandle<_>)| at.elapsed() < SAVE_INTERVAL || !task.is_finished();
        if self.saving.as_ref().is_some_and(is_recent) {
            return false;
        }
        self.finish_saving().await;
        true
    }

    pub fn start_saving(&mut self, report: Report) {
        let paths = self.paths.clone();
        self.saving = Some((Instant::now(), tokio::task::spawn_blocking(move || paths.save(&report))));
    }

    /// Waits for the last save. The trial goes on if that has failed, because its end still prints the report.
    pub async fn finish_saving(&mut self) {
        if let Some((_, task)) = self.saving.take()
            && let Ok(Err(error)) = task.await
            && !std::mem::replace(&mut self.has_warned, true)
        {
            output::note(format!("warning: {error:#}"));
        }
    }

    pub fn save(&self, report: &Report) -> anyhow::Result<()> {
        self.paths.save(report)
    }
}

impl Paths {
    fn save(&self, report: &Report) -> anyhow::Result<()> {
        let html = self.html.iter().map(|path| (path, report.html()));
        let json = [(&self.json, format!("{:#}\n", report.json()))];
        html.chain(json).try_for_each(|(path, text)| {
            own_file::replace_durably(path, &[text.as_bytes()])
                .with_context(|| format!("cannot write {}", path.display()))
        })
    }
}
