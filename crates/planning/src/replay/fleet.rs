//! The description of the engines before options apply: from `--timing`, and from the file that `cairn record` wrote
//! next to the trace.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use cairn_cli::config_file;
use cairn_cli::output::counted;
use cairn_fleet::engine_model::{Micros, Profile, Timing, TimingFile};
use cairn_replay::{ENGINES_MAX, EngineKind, EngineRole, InvalidOptions, Kinds, Options, RecordedFleet, SplitRule};
use cairn_routing::PolicyConfig;
use serde_json::{Value, json};

/// The policy of most load balancers, assumed where the present policy is unknown.
pub const USUAL_POLICY: &str = "round-robin";
/// The policy name of a pool that passes requests through to another router.
pub const PASS_THROUGH: &str = "pass-through";
/// Upper limit in seconds for the cost of a step or a token, far above real engines.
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
    /// A file of `cairn calibrate` or of a user, with the file's name.
    Calibrated(String, TimingFile),
    Recorded(Recording),
}

/// A file of `cairn record`.
#[derive(Clone)]
pub struct Recording {
    pub file: String,
    /// The recorded fleet. With pass-through, the policy is [`USUAL_POLICY`].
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

    /// The trace's own recording, as if no option named other engines.
    pub fn as_recorded(&self) -> Option<Self> {
        Some(Self {
            hardware: Hardware::Recorded(self.of_trace.clone()?),
            of_trace: self.of_trace.clone(),
        })
    }

    /// The recording that gives the numbers of engines and routers, and the policy.
    pub fn recording(&self) -> Option<&Recording> {
        self.recordings().last()
    }

    /// The recording of the hardware, and then that of the trace. Both can be the same.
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

    /// The size of a rank's cache in tokens, if known.
    pub fn capacity_tokens(&self) -> Option<u64> {
        let of_timing = match &self.hardware {
            Hardware::Profile(profile) => profile.capacity_tokens,
            Hardware::Calibrated(_, file) => file.capacity_tokens,
            Hardware::Unknown | Hardware::Recorded(_) => None,
        };
        of_timing.or_else(|| self.recordings().find_map(Recording::capacity_tokens))
    }

    /// The cache size of the assumed profile in tokens, if nothing describes the engines.
    pub fn assumed_capacity_tokens(&self) -> Option<u64> {
        let is_unknown = matches!(self.hardware, Hardware::Unknown) && self.capacity_tokens().is_none();
        Profile::assumed().capacity_tokens.filter(|_| is_unknown)
    }

    /// The options that apply unless the command line has others.
    pub fn options(&self) -> Options {
        let (defaults, recording) = (Options::default(), self.recording());
        let kinds = self.recordings().next().map(Recording::kinds).unwrap_or_default();
        let routing = recording.and_then(|recording| recording.fleet.routing);
        let request_overhead = match &self.hardware {
            Hardware::Recorded(recording) => Micros::from_seconds(recording.fleet.request_overhead_s),
            Hardware::Unknown | Hardware::Profile(_) | Hardware::Calibrated(..) => defaults.request_overhead,
        };
        let mut assumed_timing = Profile::assumed().timing;
        if matches!(self.hardware, Hardware::Recorded(_)) {
            // The recorded overhead has these times.
            (assumed_timing.request_base_s, assumed_timing.request_token_s) = (0.0, 0.0);
        }
        Options {
            engines: recording.map_or(defaults.engines, |recording| recording.fleet.engine_count()),
            prefill: recording.map_or(0, |recording| recording.prefill(|kind| kind.engines)),
            split: match routing {
                Some(routing) if !routing.disaggregation && routing.decoders_serve_whole => SplitRule::Never,
                Some(_) | None => defaults.split,
            },
            decoders_serve_whole: routing.is_none_or(|routing| routing.decoders_serve_whole),
            slots_known: routing.is_some_and(|routing| routing.slots_known),
            session_ids: routing.is_some(),
            cpu_tokens: kinds.usual_cpu_tokens(),
            shared_tokens: recording.map_or(0, |recording| recording.fleet.shared_tokens),
            engines_per_host: recording.map_or(1, |recording| recording.fleet.engines_per_host.max(1)),
            routers: recording.map_or(defaults.routers, |recording| recording.fleet.routers),
            capacity_tokens: self.capacity_tokens().unwrap_or(defaults.capacity_tokens),
            max_num_seqs: self.slots().unwrap_or(defaults.max_num_seqs),
            timing: match &self.hardware {
                Hardware::Unknown => None,
                Hardware::Profile(Profile { timing, .. }) | Hardware::Calibrated(_, TimingFile { timing, .. }) => {
                    Some(*timing)
                }
                Hardware::Recorded(recording) => kinds.usual_timing().or(recording.fleet.timing),
            },
            assumed_timing,
            request_overhead,
            kinds,
            ..defaults
        }
    }

    /// The slots of a rank, if recorded.
    pub fn slots(&self) -> Option<u32> {
        self.recordings().find_map(|recording| match recording.kinds() {
            kinds if kinds.is_recorded() => kinds.usual_slots(),
            _ => recording.fleet.slots,
        })
    }

    /// The same options with the queue, the targets and the deadline of the recorded routers.
    pub fn with_settings(&self, options: Options) -> Options {
        let Some(routing) = self.recording().and_then(|recording| recording.fleet.routing) else {
            return options;
        };
        let time = |ms: Option<u64>| ms.map(|ms| Micros(ms.saturating_mul(1_000)));
        Options {
            queue: routing.queue,
            target: time(routing.target_ttft_ms),
            target_tpot: time(routing.target_tpot_ms),
            target_share: routing.target_share,
            deadline: time(routing.deadline_ms),
            ..options
        }
    }

    /// The numbers of all engines and of prefill engines, if costs from outside the recording set `ranks` ranks per
    /// engine.
    pub fn regrouped(&self, ranks: u32) -> Option<anyhow::Result<(u32, u32)>> {
        let recording = self.recording()?;
        let has_own_kinds = matches!(&self.hardware, Hardware::Recorded(source)
            if source.file == recording.file && !source.fleet.kinds.is_empty());
        let prefill = recording.prefill(|kind| kind.engines * kind.ranks).div_ceil(ranks);
        let with_prefill = |engines: u32| (engines, prefill.min(engines.saturating_sub(1)));
        (!has_own_kinds).then(|| recording.engines_of(ranks).map(with_prefill))
    }

    /// The recorded policy in the syntax of `--policies`; `None` if that of another router applied.
    pub fn policy_label(&self) -> Option<String> {
        let policy = &self.recording().filter(|it| !it.fleet.passes_through)?.fleet.policy;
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
    pub fn kinds(&self) -> Kinds {
        Kinds(self.fleet.kinds.clone())
    }

    /// The usual size of a rank's cache.
    pub fn capacity_tokens(&self) -> Option<u64> {
        self.kinds().usual_capacity_tokens().or(self.fleet.capacity_tokens)
    }

    /// The sum of a `count` over the kinds that only prefill; 0 unless there are others.
    fn prefill(&self, count: fn(&EngineKind) -> u32) -> u32 {
        let prefill = self.fleet.kinds.iter().filter(|kind| kind.role == EngineRole::Prefill);
        if self.kinds().is_split() {
            prefill.map(count).sum()
        } else {
            0
        }
    }

    /// The number of recorded engines with `ranks` ranks each. The field `engines` counts every rank.
    fn engines_of(&self, ranks: u32) -> anyhow::Result<u32> {
        let (file, workers) = (&self.file, self.fleet.engines);
        ensure!(
            workers.is_multiple_of(ranks),
            "{file} has {}, which can't be divided into groups of the {ranks} ranks in --timing; give the number of groups in --engines",
            counted(workers, "worker")
        );
        Ok(workers / ranks)
    }

    fn parse(file: &Path, mut value: Value) -> anyhow::Result<Self> {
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
        let kinds = value["kinds"].as_array().into_iter().flatten();
        let timings = kinds.chain([&value]).filter_map(|owner| owner["timing"].as_object());
        for (name, cost) in timings.flatten().filter(|(name, _)| name.ends_with("_s")) {
            let is_possible = cost.as_f64().is_some_and(|cost| (0.0..=COST_S_MAX).contains(&cost));
            ensure!(
                is_possible,
                "timing.{name} is {cost}, and must be 0 to {COST_S_MAX} seconds"
            );
        }
        if value["passes_through"] == true {
            value["policy"] = json!({ "name": USUAL_POLICY });
        }
        let fleet: RecordedFleet = serde_json::from_value(value)?;
        fleet.policy.build()?;
        fleet.timing.iter().try_for_each(Timing::validate)?;
        ensure!(
            fleet.kinds.len() <= ENGINES_MAX as usize,
            "it has more than {ENGINES_MAX} kinds"
        );
        for (at, kind) in fleet.kinds.iter().enumerate() {
            check_kind(kind).with_context(|| format!("kinds[{at}] is invalid"))?;
        }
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

fn check_kind(kind: &EngineKind) -> anyhow::Result<()> {
    let timing = Timing {
        ranks: kind.ranks,
        ..kind.timing.unwrap_or_default()
    };
    timing.validate()?;
    let defaults = Options::default();
    let options = Options {
        engines: kind.engines,
        capacity_tokens: kind.capacity_tokens.unwrap_or(defaults.capacity_tokens),
        max_num_seqs: kind.slots.unwrap_or(defaults.max_num_seqs),
        ..defaults
    };
    let InvalidOptions { field, value, range } = match options.validate() {
        Ok(()) => return Ok(()),
        Err(invalid) => invalid,
    };
    bail!("{} is {value}; give {range}", field.replace("max_num_seqs", "slots"))
}
