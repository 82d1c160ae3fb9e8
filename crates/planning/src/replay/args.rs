//! Arguments of `cairn replay` and their validation.

use std::cell::{Cell, OnceCell};
use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{Context, bail};
use cairn_cli::progress::Progress;
use cairn_cli::{TraceOptions, open_trace, time};
use cairn_fleet::engine_model::Micros;
use cairn_replay::trace::{TimeUnit, Trace};
use cairn_replay::{Kinds, Model, Options, Scenario, SplitRule, StoreView};
use cairn_routing::{PolicyConfig, TargetShare};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};

use super::autoscale::AutoscaleArgs;
use super::cost::CostArgs;
use super::fleet::Fleet;
use super::trial::TrialArgs;

/// Maximum number of seeds: more would hardly narrow the confidence intervals.
const SEEDS_MAX: u64 = 100;
/// Default number of seeds, and the number of requests above which one seed is enough: results of long traces vary
/// little between seeds.
const SEEDS: u64 = 5;
const ONE_SEED_ABOVE: usize = 200_000;
/// KV bytes per token of a 70B model with grouped-query attention: 2 x 80 layers x 8 heads x 128 x 2 bytes.
pub const KV_BYTES_PER_TOKEN: u64 = 327_680;

/// Arguments of `cairn replay`.
#[derive(Args, Debug)]
#[command(group(clap::ArgGroup::new("slo").multiple(true)))]
pub struct ReplayArgs {
    /// Trace to replay. A file, or `-` for standard input: a public trace (Mooncake, Azure, BurstGPT, ShareGPT and others), a request log (OpenAI-style,
    /// LiteLLM, vLLM, Cairn), or a table with times and lengths, also compressed; docs/traces.md lists all formats. Or a
    /// synthetic workload: synthetic:longctx, chat, rag, agent, sagemaker-8k, system-prompts, unique, mixed, overload, flood or day.
    #[arg(long, value_name = "FILE|synthetic:NAME", required_unless_present_any = ["show_model", "list_profiles", "verify"])]
    pub trace: Option<String>,
    /// Policies to simulate; `cairn policy --help` describes them. The report compares the others with the first one. Set
    /// parameters as in prefix:prefix_length=4096:concurrency_threshold=16. Default: kv and the present policy, or else kv,prefix,random.
    #[arg(long, value_name = "A,B,...")]
    policies: Option<String>,
    /// The policy that routes these requests today, such as least-requests; docs/switching.md has those of other routers.
    /// Default: the recorded one.
    #[arg(long, value_name = "POLICY")]
    present_policy: Option<String>,
    /// Number of engines at the start; a data-parallel (DP) group is one engine. A recorded fleet keeps its mix of kinds and roles. Default: the recorded number, or else 8.
    #[arg(long, value_name = "N")]
    pub engines: Option<u32>,
    /// GPU cache size of each engine, or of each of its ranks, in KV tokens. Default: that of the profile or file in --timing, or the recorded one; 3000000 if these have none.
    #[arg(long, value_name = "TOKENS")]
    pub capacity_tokens: Option<u64>,
    /// Sequence slots of each engine, or of each of its ranks: the most requests that it runs at the same time. Default: the recorded number, or else 256.
    #[arg(long, value_name = "N")]
    pub max_num_seqs: Option<u32>,
    /// The most tokens in a step of each engine, like vLLM's --max-num-batched-tokens. The value also limits the engine's slots.
    /// Default: the recorded number, or else 8192.
    #[arg(long, value_name = "TOKENS")]
    step_tokens: Option<u32>,
    /// Tell the routers the number of slots, as SGLang does. Otherwise they learn it, as with vLLM.
    #[arg(long)]
    slots_known: bool,
    /// Don't tell the routers that the ranks in --timing are a DP group, as with `lockstep = false` in the agent.
    #[arg(long)]
    hide_lockstep: bool,
    /// Don't tell the routers the pipeline stages in --timing, as with vLLM without `stages` in the agent.
    #[arg(long)]
    hide_stages: bool,
    /// Let the ranks of a DP group batch their prefills, like vLLM with --enable-prefill-hold.
    #[arg(long)]
    prefill_hold: bool,
    /// Send requests that aren't streamed. Routers then see only the end of each response.
    #[arg(long)]
    no_stream: bool,
    /// Request rate relative to the recorded one.
    #[arg(long, value_name = "X", default_value_t = 1.0)]
    pub speed: f64,
    /// Unit of the trace's times if they are numbers: d, s, ms, us or ns. Required if the file leaves it in doubt.
    #[arg(long, value_name = "UNIT")]
    time_unit: Option<TimeUnit>,
    /// Which column or JSON field of the trace holds what, such as time=received_at or prompt-tokens=prefix_len+input_len; repeat
    /// for more. The meanings are time, prompt-tokens, output-tokens, session, block-ids, messages, prompt, status, model and class.
    /// request-id names the field that the records of one request share, or is `none`. requests is the path of the list that holds
    /// the requests in a JSON document, such as requests=benchmarks.0.requests.successful.
    #[arg(long, value_name = "MEANING=NAME")]
    field: Vec<cairn_replay::trace::NamedField>,
    /// The priority of a class that the trace names, such as evals=-1; repeat for more. Higher numbers go first, and SLOs don't
    /// judge negative ones. flex and batch have -1, priority and interactive have 1, and other names have 0.
    #[arg(long, value_name = "NAME=NUMBER")]
    class: Vec<cairn_replay::trace::ClassPriority>,
    /// Directory with the model's tokenizer.json, for logs that contain prompts. By default, prompts are compared with a general
    /// tokenizer.
    #[arg(long, value_name = "DIR")]
    tokenizer: Option<PathBuf>,
    /// Number of random seeds per policy; confidence intervals need at least 2. Default: 5, and 1 for traces of more than
    /// 200,000 requests.
    #[arg(long, value_name = "K")]
    seeds: Option<u64>,
    /// What happens to the fleet during the trace.
    #[arg(long, value_name = "NAME", default_value = "steady", value_parser = PossibleValuesParser::new(Scenario::NAMES))]
    pub scenario: String,
    /// Number of prefill engines, for prefill/decode (P/D) disaggregation: they only compute prompts and transfer the blocks to a decode
    /// engine. Needs --decode, replaces --engines. With 0, all engines are aggregated. Default: the recorded number, or else 0.
    #[arg(long, value_name = "N", requires = "decode", conflicts_with_all = ["engines", "advise"])]
    pub prefill: Option<u32>,
    /// Number of decode engines; they also serve complete requests when that is faster.
    #[arg(long, value_name = "M", requires = "prefill", value_parser = clap::value_parser!(u32).range(1..))]
    decode: Option<u32>,
    /// Sequence slots of each prefill engine, or of each of its ranks. Default: as for other engines.
    #[arg(long, value_name = "N")]
    prefill_max_num_seqs: Option<u32>,
    /// Replaces --step-tokens for decode engines.
    #[arg(long, value_name = "TOKENS")]
    decode_step_tokens: Option<u32>,
    /// Which requests use a prefill and a decode engine: `auto` (all, but with `kv` only those that gain), `never` (decode
    /// engines serve all), or a number: those with more uncached tokens. Default: as recorded, or else auto.
    #[arg(long, value_name = "auto|never|TOKENS", requires = "prefill", value_parser = split_rule)]
    split: Option<SplitRule>,
    /// The same for all policies but kv, such as 4096 for a router that disaggregates above that threshold. Default: as --split.
    #[arg(long, value_name = "auto|never|TOKENS", conflicts_with = "trial_against", value_parser = split_rule)]
    rival_split: Option<SplitRule>,
    #[command(flatten)]
    network: super::network::NetworkArgs,
    #[command(flatten)]
    pub(super) peers: super::peers::PeerArgs,
    /// Size of a cache that all engines share, in KV tokens; 0: none. Default: the recorded size, or else 0.
    #[arg(long, value_name = "TOKENS")]
    pub shared_tokens: Option<u64>,
    /// What routers know of that cache: `indexed`, its blocks; `inferred`, only that it exists, as with Mooncake Store or 3FS; `hidden`, nothing.
    #[arg(long, value_enum, default_value_t = StoreViewName::Indexed)]
    shared_view: StoreViewName,
    /// Seconds until a started engine accepts requests, with --autoscale and in the scenarios scale-out and restart; default: 215 with the default
    /// model, 0 with the reference model.
    #[arg(long, value_name = "S")]
    engine_start_s: Option<f64>,
    /// Engine model: `default` simulates batching and decoding, `reference` is a fixed formula that published work uses.
    #[arg(long, value_enum, default_value_t = ModelName::Default)]
    model: ModelName,
    /// Print the constants of both engine models with their sources, and exit.
    #[arg(long)]
    pub show_model: bool,
    /// Print the profiles of --timing and of `cairn engine` with their cache size, source and error, and exit.
    #[arg(long, conflicts_with = "show_model")]
    pub list_profiles: bool,
    /// Costs of the default engine model: a profile such as llama-70b-fp8-4xh100, which also sets the cache size, or a file
    /// written by `cairn calibrate --output` or `cairn record`. Default: TRACE.fleet.json if it exists, or else llama-70b-bf16-8xh100.
    #[arg(long, value_name = "PROFILE|FILE")]
    pub timing: Option<PathBuf>,
    /// Tokens per engine block; default: the trace's block size, limited to 16-128 for the default model.
    #[arg(long, value_name = "TOKENS")]
    block_size: Option<u32>,
    /// Tokens per `hash_id` of the trace; by default detected.
    #[arg(long, value_name = "TOKENS")]
    trace_block_size: Option<u32>,
    /// Use only the requests of this model, if the trace has several.
    #[arg(long, value_name = "NAME")]
    trace_model: Option<String>,
    /// CPU cache size of each engine, or of each of its ranks, in KV tokens; 0: none. Default: the recorded size, or else 0.
    #[arg(long, value_name = "TOKENS")]
    pub cpu_tokens: Option<u64>,
    /// Number of engines that share one CPU cache, because they run on one host. The shared cache has the sum of the
    /// engines' sizes. Default: the recorded number, or else 1.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    engines_per_host: Option<u32>,
    /// Bytes of KV cache per token, for sizes in GiB and the time of peer fetches. Default: that of the profile in --timing, or else 327680 (Llama-70B in 16 bits).
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    pub kv_bytes_per_token: Option<u64>,
    /// Number of routers. Default: the recorded number, or else 1.
    #[arg(long, value_name = "N")]
    routers: Option<u32>,
    /// Milliseconds until the routers know of a cache change in an engine.
    #[arg(long, value_name = "MS", default_value_t = 50)]
    index_lag_ms: u64,
    /// Length of a reporting interval, in seconds.
    #[arg(long, value_name = "S", default_value_t = 60)]
    window_s: u64,
    /// Use only the first N requests of the trace.
    #[arg(long, value_name = "N")]
    requests: Option<NonZeroUsize>,
    /// Send the session's name with each request, like clients that set `prompt_cache_key`.
    #[arg(long)]
    session_ids: bool,
    /// Let `kv` send every request at once, like a router with `queue.enabled = false`.
    #[arg(long)]
    no_queue: bool,
    /// Don't take the routers' SLOs, deadline and `queue.enabled` from the recording. --advise never takes them.
    #[arg(long)]
    no_recorded_settings: bool,
    /// SLO for the time to first token (TTFT) that `kv` routes by, such as 3s. --autoscale also uses it.
    #[arg(long, value_name = "TIME", value_parser = time)]
    target_ttft: Option<Micros>,
    /// SLO for the time per output token (TPOT) that `kv` routes by, such as 40ms. --autoscale also uses it.
    #[arg(long, value_name = "TIME", value_parser = time)]
    target_tpot: Option<Micros>,
    #[command(flatten)]
    autoscale: AutoscaleArgs,
    /// Let `kv` reject requests whose estimated TTFT is longer than this, such as 5s or 800ms.
    #[arg(long, value_name = "TIME", value_parser = time)]
    deadline: Option<Micros>,
    /// TTFT SLO that requests are judged by, such as 5s. Reports the SLO attainment, and the engines that each policy needs.
    #[arg(long, value_name = "TIME", value_parser = time, group = "slo")]
    slo_ttft: Option<Micros>,
    /// TPOT SLO that requests are judged by, such as 40ms. With both SLOs, a request has to meet both.
    #[arg(long, value_name = "TIME", value_parser = time, group = "slo")]
    slo_tpot: Option<Micros>,
    /// SLO attainment that a fleet has to reach, such as 0.95 or 95%, with --slo-ttft, --advise and
    /// --autoscale. Routers have it as `queue.target_share`. Default: 0.9.
    #[arg(long, value_name = "SHARE")]
    pub target_share: Option<TargetShare>,
    /// With --slo-ttft or --slo-tpot, don't search for the number of engines.
    #[arg(long, requires = "slo")]
    pub no_sizing: bool,
    /// With --advise --json and more than 50,000 requests, give all fields for the busiest minutes. Simulating all requests can take hours.
    #[arg(long, requires = "advise")]
    pub peak_only: bool,
    #[command(flatten)]
    pub(super) cost: CostArgs,
    /// Number of users in a closed loop. Each works through the trace's conversations, and waits for a response before the next turn.
    #[arg(long, default_value_t = 0)]
    users: u32,
    /// Time for which the --users send requests.
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "3600s")]
    duration: Micros,
    /// First find the best parameters of each policy that has any, by a grid search with the first seed. With SLOs, the
    /// highest SLO attainment wins, and otherwise the lowest TTFT p90.
    #[arg(long)]
    pub tune: bool,
    /// Compare two policies metric by metric, with confidence intervals. Replaces --policies.
    #[arg(long, value_name = "A,B", conflicts_with = "policies")]
    pub compare: Option<String>,
    /// With --slo-ttft and --slo-tpot, report how many engines the present policy needs, and how many with kv, another step size, a CPU tier, a
    /// shared store, or P/D disaggregation; then the settings for the best choice. Without SLOs, report what limits the given fleet.
    #[arg(long, conflicts_with_all = ["compare", "policies", "tune"])]
    pub advise: bool,
    #[command(flatten)]
    pub(super) trial: TrialArgs,
    /// Repeat the routing decisions of this file and report differences. The file has JSON lines, or the response of a
    /// router's /cairn/decisions.
    #[arg(long, value_name = "FILE")]
    pub verify: Option<PathBuf>,
    /// Also write an HTML report with charts.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Number of simulations that run in parallel; default: one per core.
    #[arg(long, value_name = "N")]
    pub threads: Option<NonZeroUsize>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ModelName {
    Default,
    Reference,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum StoreViewName {
    Indexed,
    Inferred,
    Hidden,
}

/// A policy of the command line.
#[derive(Clone)]
pub struct PolicyArg {
    /// The policy as written, with parameters.
    pub label: String,
    /// The policy with these parameters.
    pub config: PolicyConfig,
}

impl ReplayArgs {
    /// Opens the trace.
    pub fn open(&self) -> anyhow::Result<Trace> {
        let source = self.trace.as_deref().context("--trace is missing")?;
        let progress: OnceCell<Progress> = OnceCell::new();
        let last = Cell::new(0);
        let on_read = |read: u64, size: u64| {
            let progress = progress.get_or_init(|| Progress::new("reading", size).logged());
            progress.add(read - last.replace(read));
        };
        let options = TraceOptions {
            block_size: self.trace_block_size,
            time_unit: self.time_unit,
            fields: &self.field,
            classes: &self.class,
            model: self.trace_model.as_deref(),
            tokenizer: self.tokenizer.as_deref(),
            requests: self.requests,
            on_read: Some(&on_read),
        };
        let trace = open_trace(source, self.speed, &options);
        progress.get().into_iter().for_each(Progress::clear);
        trace
    }

    /// Number of seeds for a trace.
    pub fn seeds(&self, trace: &Trace) -> u64 {
        self.seeds
            .unwrap_or(if trace.rows.len() > ONE_SEED_ABOVE { 1 } else { SEEDS })
    }

    /// The bytes of KV cache per token, if an option or the profile gives them.
    pub fn known_kv_bytes(&self, fleet: &Fleet) -> Option<u64> {
        (self.kv_bytes_per_token).or_else(|| Some(fleet.profile()?.kv_bytes_per_token))
    }

    /// Whether to search for the smallest fixed fleet.
    pub fn searches_fleet(&self) -> bool {
        self.slo_ttft.or(self.slo_tpot).is_some() && !self.no_sizing
    }

    /// The policy of today's routers, if known.
    pub fn present_policy(&self, fleet: &Fleet) -> anyhow::Result<Option<PolicyArg>> {
        let Some(label) = self.present_policy.clone().or_else(|| fleet.policy_label()) else {
            return Ok(None);
        };
        let config = PolicyConfig::from_label(&label).context("--present-policy is invalid")?;
        Ok(Some(PolicyArg { label, config }))
    }

    /// The options of the simulation, validated.
    pub fn options(&self, fleet: &Fleet) -> anyhow::Result<Options> {
        if let Some(seeds) = self.seeds.filter(|seeds| !(1..=SEEDS_MAX).contains(seeds)) {
            bail!("--seeds is {seeds}; use 1 to {SEEDS_MAX}");
        }
        if !self.speed.is_finite() || self.speed <= 0.0 {
            bail!("--speed is {}; use a number above 0", self.speed);
        }
        if self
            .engine_start_s
            .is_some_and(|seconds| !(0.0..=86_400.0).contains(&seconds))
        {
            bail!("--engine-start-s must be 0 to 86400 seconds");
        }
        if self.trace_block_size.is_some_and(|size| !(1..=4_096).contains(&size)) {
            bail!("--trace-block-size must be 1 to 4096 tokens");
        }
        if self.max_num_seqs.is_some() && matches!(self.model, ModelName::Reference) {
            bail!("--max-num-seqs needs --model default; the reference model runs one request at a time");
        }
        if self.step_tokens.is_some() && matches!(self.model, ModelName::Reference) {
            bail!("--step-tokens needs --model default; the reference model computes each prompt in one step");
        }
        if self.prefill_max_num_seqs.or(self.decode_step_tokens).is_some() && matches!(self.model, ModelName::Reference)
        {
            bail!("--prefill-max-num-seqs and --decode-step-tokens need --model default");
        }
        let autoscaler = self.autoscale.autoscaler()?;
        if autoscaler.is_some() && self.no_queue && self.target_ttft.or(self.target_tpot).is_some() {
            bail!(
                "--autoscale follows SLOs only with the queue; leave out --no-queue, or use --slo-ttft and --slo-tpot"
            );
        }
        let mut defaults = self.given_fleet(fleet)?;
        if !self.advise && !self.no_recorded_settings {
            defaults = fleet.with_settings(defaults);
        }
        let mut options = Options {
            streamed: !self.no_stream,
            target_share: self.target_share.unwrap_or(defaults.target_share),
            routers: self.routers.unwrap_or(defaults.routers),
            index_lag: Micros(self.index_lag_ms.saturating_mul(1_000)),
            scenario: Scenario::by_name(&self.scenario).context("--scenario is unknown")?,
            window: Micros(self.window_s.max(1).saturating_mul(1_000_000)),
            engine_start: self.engine_start_s.map(Micros::from_seconds),
            session_ids: self.session_ids || defaults.session_ids,
            queue: defaults.queue && !self.no_queue,
            target: self.target_ttft.or(defaults.target),
            deadline: self.deadline.or(defaults.deadline),
            target_tpot: self.target_tpot.or(defaults.target_tpot),
            autoscaler,
            slo_ttft: self.slo_ttft.or(self.target_ttft),
            slo_tpot: self.slo_tpot.or(self.target_tpot),
            users: self.users,
            duration: self.duration,
            ..defaults
        };
        self.network.apply(&mut options)?;
        let kv_bytes = self.known_kv_bytes(fleet).unwrap_or(KV_BYTES_PER_TOKEN);
        self.peers.apply(&mut options, kv_bytes);
        for (option, is_given) in [
            ("--hide-lockstep", self.hide_lockstep),
            ("--prefill-hold", self.prefill_hold),
        ] {
            if is_given && options.ranks() == 1 {
                bail!("{option} needs a DP group; give --timing with such a profile, or with a file that has `ranks`");
            }
        }
        let describes_roles = self.prefill_max_num_seqs.or(self.decode_step_tokens).is_some();
        if describes_roles && options.prefill == 0 && !self.advise {
            bail!(
                "--prefill-max-num-seqs and --decode-step-tokens need engines with roles; give --prefill and --decode"
            );
        }
        if options.model == Model::Default {
            options
                .default_timing()
                .check_steps_end()
                .context("with the costs of --timing, the replay would never end")?;
        }
        match fleet.recording() {
            Some(recording) => options
                .validate()
                .with_context(|| format!("cannot simulate the fleet of {} with these options", recording.file))?,
            None => options.validate()?,
        }
        Ok(options)
    }

    /// The engines, as described by the options or else the files.
    fn given_fleet(&self, fleet: &Fleet) -> anyhow::Result<Options> {
        let mut defaults = fleet.options();
        if !matches!(self.model, ModelName::Reference) {
            defaults.capacity_tokens = fleet.assumed_capacity_tokens().unwrap_or(defaults.capacity_tokens);
        }
        let mut options = self.described_engines(defaults);
        if matches!(self.model, ModelName::Reference) {
            options.engines = fleet
                .recording()
                .map_or(options.engines, |recording| recording.fleet.engines);
            (options.model, options.kinds, options.prefill) = (Model::Reference, Kinds::default(), 0);
        } else if let Some(counts) = fleet.regrouped(options.ranks()) {
            match counts {
                Ok(counts) => (options.engines, options.prefill) = counts,
                Err(error) if self.engines.or(self.decode).is_none() => return Err(error),
                Err(_) => {}
            }
        }
        if let Some((prefill, decode)) = self.prefill.zip(self.decode) {
            (options.engines, options.prefill) = (prefill.saturating_add(decode), prefill);
        } else if let Some(engines) = self.engines {
            options = options.resized(engines);
        }
        Ok(options)
    }

    /// Applies the options that say what each engine is like.
    pub fn described_engines(&self, defaults: Options) -> Options {
        Options {
            split: self.split.unwrap_or(defaults.split),
            rival_split: self.rival_split,
            capacity_tokens: self.capacity_tokens.unwrap_or(defaults.capacity_tokens),
            max_num_seqs: self.max_num_seqs.unwrap_or(defaults.max_num_seqs),
            prefill_max_num_seqs: self.prefill_max_num_seqs,
            step_tokens: self.step_tokens,
            decode_step_tokens: self.decode_step_tokens,
            slots_known: self.slots_known || defaults.slots_known,
            lockstep_known: !self.hide_lockstep,
            stages_known: !self.hide_stages,
            prefill_hold: self.prefill_hold,
            cpu_tokens: self.cpu_tokens.unwrap_or(defaults.cpu_tokens),
            engines_per_host: self.engines_per_host.unwrap_or(defaults.engines_per_host),
            peer_fetch: self.peers.peer_fetch,
            shared_tokens: self.shared_tokens.unwrap_or(defaults.shared_tokens),
            shared_view: match self.shared_view {
                StoreViewName::Indexed => StoreView::Indexed,
                StoreViewName::Inferred => StoreView::Inferred,
                StoreViewName::Hidden => StoreView::Hidden,
            },
            block_size: self.block_size.unwrap_or(0),
            ..defaults
        }
    }

    /// The policies to simulate; naming a policy twice is an error.
    pub fn policies(&self, present: Option<&PolicyArg>) -> anyhow::Result<Vec<PolicyArg>> {
        let mut policies: Vec<PolicyArg> = Vec::new();
        let usual = match present.filter(|present| present.label != "kv") {
            Some(present) => format!("kv,{}", present.label),
            None => "kv,prefix,random".to_owned(),
        };
        let (option, names) = match &self.compare {
            Some(names) => ("--compare", names),
            None => ("--policies", self.policies.as_ref().unwrap_or(&usual)),
        };
        for label in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            if policies.iter().any(|other| other.label == label) {
                bail!("{option} names {label} twice");
            }
            policies.push(PolicyArg {
                label: label.to_owned(),
                config: PolicyConfig::from_label(label).with_context(|| format!("{option} is invalid"))?,
            });
        }
        if self.compare.is_some() && policies.len() != 2 {
            bail!("--compare names {} policies; use exactly two", policies.len());
        }
        if policies.is_empty() {
            bail!(
                "--policies is empty; use one or more of {}",
                PolicyConfig::NAMES.join(", ")
            );
        }
        Ok(policies)
    }
}

fn split_rule(text: &str) -> Result<SplitRule, String> {
    match text {
        "auto" => Ok(SplitRule::Auto),
        "never" => Ok(SplitRule::Never),
        tokens => tokens
            .parse()
            .map(SplitRule::Above)
            .map_err(|_| "use auto, never, or a number of tokens".to_owned()),
    }
}
