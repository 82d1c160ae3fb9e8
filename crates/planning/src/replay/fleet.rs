//! What is known of the engines without options: from `--timing`, and from the file that `cairn record` wrote next to the trace.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use cairn_cli::config_file;
use cairn_cli::output::counted;
use cairn_fleet::engine_model::{Micros, Profile, Timing, TimingFile};
use cairn_replay::{Options, RecordedFleet};
use cairn_routing::PolicyConfig;
use serde_json::{Value, json};

/// No engine takes so many seconds for a step or a token.
const COST_S_MAX: f64 = 60.0;

/// The files and the profile that describe the fleet.
pub struct Fleet {
    /// The source of the engines' costs.
    pub hardware: Hardware,
    /// The recording of the trace itself.
    pub of_trace: Option<Recording>,
}

/// A source of the engines' costs.
pub enum Hardware {
    Unknown,
    Profile(Profile),
    /// A file of `cairn calibrate` or of a user, with its name.
    Calibrated(String, TimingFile),
    Recorded(Recording),
}

/// A file of `cairn record`.
#[derive(Clone)]
pub struct Recording {
    pub file: String,
    pub fleet: RecordedFleet,
}

impl Fleet {
    /// Reads what the values of `--trace` and `--timing` lead to.
    pub fn read(trace: Option<&str>, timing: Option<&Path>) -> anyhow::Result<Self> {
        let of_trace = trace.and_then(next_to).map(|file| {
            let recording =
                config_file::text(&file).and_then(|text| Recording::parse(&file, serde_json::from_str(&text)?));
            let name = file.display();
            recording
                .with_context(|| format!("cannot use {name}; record again, or move the file away to replay without it"))
        });
        let of_trace = of_trace.transpose()?;
        let hardware = match timing {
            Some(name) => Hardware::named(name)?,
            None => of_trace.clone().map_or(Hardware::Unknown, Hardware::Recorded),
        };
        Ok(Self { hardware, of_trace })
    }

    /// The recording that gives the numbers of engines and routers, and the policy.
    pub fn recording(&self) -> Option<&Recording> {
        self.recordings().last()
    }

    /// The recording of the hardware, and then that of the trace. They can be the same.
    pub fn recordings(&self) -> impl Iterator<Item = &Recording> {
        let of_hardware = if let Hardware::Recorded(recording) = &self.hardware {
            Some(recording)
        } else {
            None
        };
        of_hardware.into_iter().chain(&self.of_trace)
    }

    /// The profile that `--timing` names.
    pub fn profile(&self) -> Option<Profile> {
        if let Hardware::Profile(profile) = self.hardware {
            Some(profile)
        } else {
            None
        }
    }

    /// The size of a rank's cache, if a source has it.
    pub fn capacity_tokens(&self) -> Option<u64> {
        let of_timing = match &self.hardware {
            Hardware::Profile(profile) => profile.capacity_tokens,
            Hardware::Calibrated(_, file) => file.capacity_tokens,
            Hardware::Unknown | Hardware::Recorded(_) => None,
        };
        of_timing.or_else(|| self.recordings().find_map(|recording| recording.fleet.capacity_tokens))
    }

    /// The options that apply unless the command line has others.
    pub fn options(&self) -> Options {
        let (defaults, recording) = (Options::default(), self.recording());
        let slots = self.recordings().find_map(|recording| recording.fleet.slots);
        Options {
            engines: recording.map_or(defaults.engines, |recording| recording.fleet.engines),
            routers: recording.map_or(defaults.routers, |recording| recording.fleet.routers),
            capacity_tokens: self.capacity_tokens().unwrap_or(defaults.capacity_tokens),
            max_num_seqs: slots.unwrap_or(defaults.max_num_seqs),
            timing: match &self.hardware {
                Hardware::Unknown => None,
                Hardware::Profile(Profile { timing, .. }) | Hardware::Calibrated(_, TimingFile { timing, .. }) => {
                    Some(*timing)
                }
                Hardware::Recorded(recording) => recording.fleet.timing,
            },
            request_overhead: match &self.hardware {
                Hardware::Recorded(recording) => Micros::from_seconds(recording.fleet.request_overhead_s),
                Hardware::Unknown | Hardware::Profile(_) | Hardware::Calibrated(..) => defaults.request_overhead,
            },
            ..defaults
        }
    }

    /// The recorded policy as `--policies` would name it.
    pub fn policy_label(&self) -> Option<String> {
        let policy = &self.recording()?.fleet.policy;
        let (fields, usual) = (json!(policy), json!(PolicyConfig::by_name(policy.name()).ok()));
        let own = fields
            .as_object()?
            .iter()
            .filter(|(name, value)| usual[name.as_str()] != **value);
        Some(own.fold(policy.name().to_owned(), |label, (name, value)| {
            format!("{label}:{name}={value}")
        }))
    }
}

/// The fleet file of a trace, also if the trace was compressed later.
fn next_to(trace: &str) -> Option<PathBuf> {
    let names = ["", ".gz", ".zst"]
        .into_iter()
        .filter_map(|ending| trace.strip_suffix(ending));
    let mut files = names.map(|name| PathBuf::from(format!("{name}{}", RecordedFleet::SUFFIX)));
    files.find(|file| trace != "-" && file.symlink_metadata().is_ok())
}

impl Hardware {
    /// A file has priority over a profile of the same name.
    fn named(file: &Path) -> anyhow::Result<Self> {
        let name = file.display().to_string();
        if !file.is_file()
            && let Ok(profile) = name.parse()
        {
            return Ok(Self::Profile(profile));
        }
        let text = config_file::text(file).with_context(|| {
            let profiles = Profile::names();
            format!("cannot read --timing {name}; name a file, or one of the profiles {profiles}")
        })?;
        let parse = || -> anyhow::Result<Self> {
            let value: Value = serde_json::from_str(&text)?;
            match value.get("version") {
                Some(_) => Recording::parse(file, value).map(Self::Recorded),
                None => Ok(Self::Calibrated(name.clone(), value.try_into()?)),
            }
        };
        parse().with_context(|| {
            format!("--timing {name} is invalid; use a file written by `cairn calibrate --output` or `cairn record`")
        })
    }
}

impl Recording {
    /// The number of its engines if each has so many `ranks`. A recording counts every rank as an engine.
    pub fn engines_of(&self, ranks: u32) -> anyhow::Result<u32> {
        let (file, workers) = (&self.file, self.fleet.engines);
        ensure!(
            workers.is_multiple_of(ranks),
            "{file} has {}, which can't be divided into groups of the {ranks} ranks in --timing; give the number of groups in --engines",
            counted(workers, "worker")
        );
        Ok(workers / ranks)
    }

    fn parse(file: &Path, value: Value) -> anyhow::Result<Self> {
        let (version, known) = (
            value["version"]
                .as_u64()
                .context("it has no version that is a whole number")?,
            RecordedFleet::VERSION,
        );
        ensure!(
            version <= u64::from(known),
            "it has version {version}, and this release reads version {known}; use a newer Cairn"
        );
        for (name, cost) in value["timing"].as_object().into_iter().flatten() {
            let is_possible = cost.as_f64().is_some_and(|cost| (0.0..=COST_S_MAX).contains(&cost));
            ensure!(
                is_possible,
                "timing.{name} is {cost}, and must be 0 to {COST_S_MAX} seconds"
            );
        }
        let fleet: RecordedFleet = serde_json::from_value(value)?;
        fleet.policy.build()?;
        fleet.timing.iter().try_for_each(Timing::validate)?;
        let overhead = fleet.request_overhead_s;
        ensure!(
            (0.0..=COST_S_MAX).contains(&overhead),
            "request_overhead_s is {overhead}, and must be 0 to {COST_S_MAX} seconds"
        );
        let (unseen, most) = (fleet.unseen_share, RecordedFleet::UNSEEN_SHARE_MAX);
        ensure!(
            (0.0..=most).contains(&unseen),
            "unseen_share is {unseen}, and must be 0 to {most}"
        );
        Ok(Self {
            file: file.display().to_string(),
            fleet,
        })
    }
}
