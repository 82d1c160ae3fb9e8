//! The settings that deploy a choice, and the command that replays the choice.

use cairn_cli::output::counted;
use cairn_cli::output::shell_word;
use cairn_fleet::engine_model::Micros;
use serde::Serialize;
use serde_json::{Value, json};

use super::assumptions::Assumptions;
use super::choice::{Choice, Kind};
use super::connectors::{
    Connector, HOST_DIRECTORY, PEER_HOST, PEER_PORT, POOL_DIRECTORY, REVISION, flags, prerequisites,
};
use super::document::Part;
use super::need::Need;
use super::point::Point;

/// Options without a value that a plain replay leaves out.
const DROPPED_SWITCHES: [&str; 3] = ["--advise", "--json", "--no-recorded-settings"];
/// Engines in one line of a command.
const ENGINES_PER_LINE: u32 = 3;
/// `cairn up` starts no more routers.
const UP_ROUTERS_MAX: u32 = 16;

/// All that has to be set for a choice.
#[derive(Serialize)]
pub struct Settings {
    engines: u32,
    /// The number of engines in words, with the range.
    #[serde(skip)]
    amount: String,
    /// Whether the choice counts on a tier or store of the given fleet.
    #[serde(skip)]
    keeps_caches: bool,
    steps: Vec<Step>,
    /// A shell command that replays the choice.
    replay: String,
}

/// The settings of one program.
#[derive(Serialize)]
struct Step {
    /// `router` or `agent` for TOML of that role; or else `vllm` or `up`.
    program: &'static str,
    /// Where the text goes, in words.
    place: String,
    text: String,
}

fn step(program: &'static str, place: impl Into<String>, text: impl Into<String>) -> Step {
    Step {
        program,
        place: place.into(),
        text: text.into(),
    }
}

impl Settings {
    /// `None` if no fleet was enough.
    pub fn of(need: &Need, assumptions: &Assumptions) -> Option<Self> {
        let kv_bytes_per_token = assumptions.kv_bytes_per_token;
        let (choice, point) = (&need.choice, need.found()?);
        let gib = choice.gib.unwrap_or_default();
        let mut steps = vec![step(
            "router",
            "In each router's configuration",
            router(choice, assumptions),
        )];
        let is_group = choice.options.ranks() > 1;
        let lockstep = is_group.then(|| format!("\nlockstep = {}", choice.options.lockstep_known));
        let stages = choice.options.default_timing().stages;
        let stages = (stages > 1).then(|| format!("\nstages = {stages}"));
        let tier = Connector::of_tiers(
            &choice.options,
            own_tier_bytes(choice, point, kv_bytes_per_token),
            kv_bytes_per_token,
        );
        let has_directory = matches!(tier, Some(Connector::Directories(_)));
        let added = match choice.kind {
            Kind::CpuTier if matches!(tier, Some(Connector::Directories(directories)) if directories.of_host) => {
                Some(HOST_DIRECTORY)
            }
            Kind::SharedStore => Some(POOL_DIRECTORY),
            _ => None,
        };
        let revision = has_directory.then(|| format!("\nrevision = \"{REVISION}\""));
        let has_peers = choice.options.peer_fetch && tier.is_some();
        let peer_address = has_peers.then(|| format!("\npeer_address = \"{PEER_HOST}:{PEER_PORT}\""));
        let engine = format!(
            "[[engine]]\nurl = \"http://127.0.0.1:8000\"{}{}{}{}",
            peer_address.unwrap_or_default(),
            revision.unwrap_or_default(),
            lockstep.unwrap_or_default(),
            stages.as_deref().unwrap_or_default()
        );
        if (is_group || stages.is_some() || added.is_some() || has_peers) && point.prefill == 0 {
            steps.push(step("agent", agents(point.engines), &engine));
        }
        steps.extend(choice.options.prefill_hold.then(|| vllm("--enable-prefill-hold")));
        steps.extend(choice.step_flag().map(vllm));
        if choice.kind == Kind::Unsplit {
            let place = format!(
                "{}. Also remove the engines' flags for prefill and decode",
                agents(point.engines)
            );
            steps.push(step("agent", place, format!("{engine}\nrole = \"both\"")));
        }
        steps.extend(added.map(|path| directory(path, gib)));
        let changes_connectors = matches!(
            choice.kind,
            Kind::CpuTier | Kind::SharedStore | Kind::Unsplit | Kind::PeerFetch
        );
        if point.prefill > 0 {
            steps.extend(roles(point, &engine, tier));
        } else if changes_connectors {
            steps.extend(tier.map(|tier| connectors("engine", &[tier])));
        }
        steps.push(up(choice, point, added));
        Some(Self {
            engines: point.engines,
            amount: need.amount()?,
            keeps_caches: (choice.options.cpu_tokens > 0 && choice.kind != Kind::CpuTier)
                || (choice.options.shared_tokens > 0 && choice.kind != Kind::SharedStore),
            steps,
            replay: replay(choice, point),
        })
    }

    pub fn parts(self, is_example: bool) -> Vec<Part> {
        let mut parts = vec![Part::Heading(format!(
            "Settings for {}{}",
            self.amount,
            if is_example { ", as an example" } else { "" }
        ))];
        parts.extend(
            self.keeps_caches
                .then(|| Part::Text("Keep the CPU tier or store that you have. If the flags below name another connector for it, put yours in its place.".into())),
        );
        parts.extend(
            self.steps
                .into_iter()
                .flat_map(|step| [Part::Text(step.place + ":"), Part::Code(step.text)]),
        );
        parts.extend([
            Part::Text("This command replays the best choice:".into()),
            Part::Code(self.replay),
        ]);
        parts
    }
}

fn agents(engines: u32) -> String {
    format!(
        "In the agents' configuration, for {} (use your URLs)",
        counted(engines, "engine")
    )
}

/// The size of the CPU tier of each data-parallel rank; `None` if there is none, or if it is a directory. An added tier is a directory,
/// except for a split with one engine per host: nobody would read the files of a decode engine.
fn own_tier_bytes(choice: &Choice, point: &Point, kv_bytes_per_token: u64) -> Option<u64> {
    let options = &choice.options;
    match choice.gib {
        _ if options.cpu_tokens == 0 || options.engines_per_host > 1 => None,
        Some(gib) if choice.kind == Kind::CpuTier => {
            (point.prefill > 0).then(|| (gib << 30) / u64::from(options.ranks()))
        }
        Some(_) | None => Some(options.cpu_tokens.saturating_mul(kv_bytes_per_token)),
    }
}

/// The step that lets agents follow an added directory.
fn directory(path: &str, gib: u64) -> Step {
    let place = "In each agent's configuration. The replay assumes the load times of --timing, and a directory can be slower: \
                 docs/tiering.md#speed";
    let reach = if path == POOL_DIRECTORY {
        "\nreach = \"pool\"    # on a file system that all hosts have"
    } else {
        ""
    };
    step(
        "agent",
        place,
        format!("[[directory]]\npath = \"{path}\"\nsize_gib = {gib}{reach}"),
    )
}

/// The steps for prefill and decode engines, which both have the `tier`. `engine` is an agent's table without a role.
fn roles(point: &Point, engine: &str, tier: Option<Connector>) -> Vec<Step> {
    let roles = [
        ("prefill", Connector::Producer, tier, point.prefill),
        (
            "decode",
            Connector::Consumer,
            tier.map(Connector::for_decode),
            point.engines - point.prefill,
        ),
    ];
    let steps = |(role, transfer, tier, engines): (&str, Connector, Option<Connector>, u32)| {
        [
            // The transfer is first: a tier with a part of the prompt would keep the engine from fetching the rest.
            connectors(&format!("{role} engine"), &[&[transfer], tier.as_slice()].concat()),
            step("agent", agents(engines), format!("{engine}\nrole = \"{role}\"")),
        ]
    };
    roles.into_iter().flat_map(steps).collect()
}

/// The step that gives `all` their connectors to the engines of a kind.
fn connectors(kind: &str, all: &[Connector]) -> Step {
    let place = format!(
        "In each {kind}'s `vllm serve` command, in place of any other `--kv-transfer-config` and `--kv-offloading-size`"
    );
    let flags = flags(all);
    let pool = if flags.contains("/POOL/") {
        ". Replace POOL by the served model's name"
    } else {
        ""
    };
    let host = flags
        .contains(PEER_HOST)
        .then(|| format!(". Replace {PEER_HOST} by the engine's address, here and for its agent"));
    let side_channel = if all
        .iter()
        .any(|each| matches!(each, Connector::Producer | Connector::Consumer))
    {
        ". Set the variable VLLM_NIXL_SIDE_CHANNEL_HOST to the host's IP address, and VLLM_NIXL_SIDE_CHANNEL_PORT to another port \
         for each engine of a host"
    } else {
        ""
    };
    let place = place + pool + &host.unwrap_or_default() + side_channel + &prerequisites(&flags);
    step("vllm", place, flags)
}

/// The options of `cairn up` that take the place of the routers' and agents' configuration.
fn up(choice: &Choice, point: &Point, directory: Option<&str>) -> Step {
    let options = &choice.options;
    let mut text = format!(
        "cairn up --router-config router.toml --routers {}",
        options.routers.min(UP_ROUTERS_MAX)
    );
    text.extend((options.ranks() > 1).then(|| format!(" --lockstep {}", options.lockstep_known)));
    let has_tier = options.cpu_tokens > 0 || options.shared_tokens > 0;
    text.extend((options.peer_fetch && has_tier).then_some(" --peer-fetch"));
    let gib = choice.gib.unwrap_or_default();
    text.extend(directory.map(|path| format!(" --tier-gib {gib} --tier-dir {path} --revision {REVISION}")));
    for at in 0..point.engines {
        let (host, port) = (at / options.engines_per_host + 1, 8_000 + at % options.engines_per_host);
        text += if at % ENGINES_PER_LINE == 0 { " \\\n  " } else { " " };
        text += &format!("--engine http://gpu-{host}:{port}");
        text += match point.prefill {
            0 => "",
            prefill if at < prefill => " --role prefill",
            _ => " --role decode",
        };
    }
    let mut place = "With `cairn up`, add the router's lines to router.toml. This command replaces the agents' lines (use your URLs)".to_owned();
    place.extend(
        (options.engines_per_host > 1 || directory == Some(HOST_DIRECTORY))
            .then_some(". It takes all engines for those of one host"),
    );
    step("up", place, text)
}

/// The router's settings. If the model is known, they leave the other pools alone where a pool can have the setting.
fn router(
    Choice {
        policy, options, kind, ..
    }: &Choice,
    assumptions: &Assumptions,
) -> String {
    let model = assumptions.model.as_deref();
    let has_options = policy.label.contains(':');
    let pool = model.or(has_options.then_some("YOUR-MODEL"));
    // A JSON string is a valid TOML string.
    let mut lines = Vec::from_iter(pool.map(|name| format!("[[pool]]\nname = {}", json!(name))));
    let remark = pool.map_or("", |_| "    # omit this line to switch with `cairn policy`");
    lines.push(format!("policy = \"{}\"{remark}", policy.config.name()));
    if has_options && let Value::Object(fields) = json!(policy.config) {
        let own = fields.iter().filter(|(_, value)| value.is_number());
        let own: Vec<String> = own.map(|(name, value)| format!("{name} = {value}")).collect();
        lines.push(format!("options = {{ {} }}", own.join(", ")));
    }
    let [ttft, tpot, deadline] = match kind {
        _ if !options.queue => [None; 3],
        // Other policies than `kv` don't route by SLOs, but routers count the needed engines by the SLOs.
        Kind::Policy => [options.slo_ttft, options.slo_tpot, None],
        _ => [options.target, options.target_tpot, options.deadline],
    };
    let line = |key: &str, time: Option<Micros>| Some(format!("{key} = {}", time?.0 / 1_000));
    let mut queue = Vec::from_iter((!options.queue).then(|| "enabled = false".to_owned()));
    let slos = if pool.is_some() { &mut lines } else { &mut queue };
    slos.extend(line("target_ttft_ms", ttft));
    slos.extend(line("target_tpot_ms", tpot));
    slos.extend(
        ttft.or(tpot)
            .map(|_| format!("target_share = {:?}", f64::from(options.target_share))),
    );
    queue.extend(line("deadline_ms", deadline));
    if options.queue && policy.config.name() == "kv" {
        queue.extend_from_slice(&assumptions.class_settings);
    }
    if !queue.is_empty() {
        lines.push(pool.map_or("[queue]", |_| "[queue]    # for all pools").to_owned());
    }
    [lines, queue].concat().join("\n")
}

fn vllm(flags: impl Into<String>) -> Step {
    step("vllm", "In each engine's `vllm serve` command", flags)
}

/// The user's own command, with the options of the choice in place of `--advise`.
fn replay(
    Choice {
        policy, options, kind, ..
    }: &Choice,
    point: &Point,
) -> String {
    let time = |time: Option<Micros>| time.map(|time| format!("{}ms", time.0 as f64 / 1e3));
    let any = |count: u64| (count > 0).then(|| count.to_string());
    let has_roles = point.prefill > 0 || options.kinds.is_split();
    let replaced = [
        ("--html", None),
        ("--present-policy", None),
        ("--policies", Some(policy.label.clone())),
        ("--engines", (!has_roles).then(|| point.engines.to_string())),
        ("--prefill", has_roles.then(|| point.prefill.to_string())),
        (
            "--decode",
            has_roles.then(|| (point.engines - point.prefill).to_string()),
        ),
        ("--step-tokens", options.step_tokens.map(|tokens| tokens.to_string())),
        ("--cpu-tokens", any(options.cpu_tokens)),
        ("--shared-tokens", any(options.shared_tokens)),
        ("--target-ttft", time(options.target)),
        ("--target-tpot", time(options.target_tpot)),
        ("--slo-ttft", time(options.slo_ttft)),
        ("--slo-tpot", time(options.slo_tpot)),
        ("--seeds", any(1)),
    ];
    let is_replaced = |name: &str| replaced.iter().any(|option| option.0 == name);
    let mut words = vec!["cairn".to_owned()];
    let mut given = std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned());
    while let Some(word) = given.next() {
        if is_replaced(&word) {
            given.next();
        } else if !DROPPED_SWITCHES.contains(&word.as_str())
            && !word.split_once('=').is_some_and(|(name, _)| is_replaced(name))
        {
            words.push(shell_word(&word));
        }
    }
    words.extend(
        replaced
            .iter()
            .filter_map(|(name, value)| Some(format!("{name} {}", shell_word(value.as_ref()?)))),
    );
    words.extend(kind.adds_peer_fetch().then(|| "--peer-fetch".into()));
    words.extend(options.kinds.is_recorded().then(|| "--no-recorded-settings".into()));
    words.join(" ") + " --no-sizing"
}
