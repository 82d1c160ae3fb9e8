//! `cairn bench chat`: sends steady multi-turn chat traffic to routers that run already. `cairn up --load` runs this
//! benchmark too.

mod conversations;

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use cairn_cli::http::{Access, base_url, client, request_json};
use cairn_cli::interrupt::Interrupt;
use cairn_cli::{open_files, output};
use cairn_fleet::engine_model::Micros;
use cairn_net::security::read_secret_to_send;
use clap::Args;
use http::Method;
use serde::Serialize;
use tokio::time::Instant;

use self::conversations::{Conversations, Turn};
use crate::live::load::{FAILURES_PRINTED, Response, Sender};
use crate::live::text::Words;

/// A slower response is given up. With [`RATE_MAX`], this limit bounds the open requests and their memory.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(60);
const RATE_MAX: f64 = 200.0;

/// Arguments of `cairn bench chat`.
#[derive(Args, Debug)]
pub struct ChatBenchArgs {
    /// Base URL of any router or engine with the OpenAI API. Repeat it for more; they get the requests in turn.
    #[arg(long, value_name = "URL", required_unless_present = "write_trace")]
    url: Vec<String>,
    /// Requests per second, from 0.01 to 200. Each is sent when it is due, however slow the responses are.
    #[arg(long, value_name = "N", default_value_t = 5.0, value_parser = parse_rate)]
    rate: f64,
    /// How long to send requests, such as 90s or 2h. Ctrl-C ends it earlier.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = cairn_cli::time)]
    duration: Micros,
    /// The model [default: the first one that the first URL lists].
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Determines all times and prompts. Change it if the engines may still have the prompts of an earlier run cached.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// TTFT SLO, such as 2s. The report then has the SLO attainment.
    #[arg(long, value_name = "TIME", value_parser = cairn_cli::time)]
    slo_ttft: Option<Micros>,
    /// TPOT SLO, such as 60ms. With both, a request has to meet both.
    #[arg(long, value_name = "TIME", value_parser = cairn_cli::time)]
    slo_tpot: Option<Micros>,
    /// File with the API key that the requests need.
    #[arg(long, value_name = "FILE")]
    api_key_file: Option<PathBuf>,
    /// PEM file with the CA certificate of https URLs.
    #[arg(long, value_name = "FILE")]
    tls_ca_file: Option<PathBuf>,
    /// Send nothing, and write the requests as a trace for `cairn replay`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["url", "end_with_stdin"])]
    write_trace: Option<PathBuf>,
    /// Send requests until standard input ends, so that this process can't outlive its parent.
    #[arg(long, hide = true, conflicts_with = "duration")]
    end_with_stdin: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| (0.01..=RATE_MAX).contains(rate));
    rate.ok_or_else(|| format!("give a number of requests per second from 0.01 to {RATE_MAX}"))
}

/// Sums over the requests that have ended.
#[derive(Default, Serialize)]
struct Totals {
    requests: u64,
    failed: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    /// Requests that were served within the SLOs; `None` without SLOs.
    within_slos: Option<u64>,
}

/// Sends the traffic, and prints the results.
pub fn run(args: &ChatBenchArgs) -> anyhow::Result<()> {
    let duration = Duration::from_micros(args.duration.0);
    let turns = Conversations::new(args.seed, args.rate).take_while(|turn| args.end_with_stdin || turn.at < duration);
    if let Some(file) = &args.write_trace {
        return write_trace(file, turns).with_context(|| format!("--write-trace: cannot write {}", file.display()));
    }
    if args.end_with_stdin {
        std::thread::spawn(|| {
            // An error also means that the parent is gone.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            std::process::exit(0);
        });
    }
    open_files::raise_limit();
    let mut totals = Totals {
        within_slos: args.slo_ttft.or(args.slo_tpot).map(|_| 0),
        ..Totals::default()
    };
    let interrupt = Interrupt::watch()?;
    cairn_cli::block_on(async { interrupt.or(send(args, turns, &mut totals)).await.unwrap_or(Ok(())) })?;
    if args.json {
        crate::version::print_json(&totals)?;
    } else {
        crate::version::print()?;
        output::line(totals.sentence());
    }
    interrupt.check()?;
    ensure!(totals.failed < totals.requests, "all requests failed");
    Ok(())
}

async fn send(args: &ChatBenchArgs, turns: impl Iterator<Item = Turn>, totals: &mut Totals) -> anyhow::Result<()> {
    let urls = args.url.iter().map(|url| base_url("--url", url));
    let urls: Vec<String> = urls.collect::<anyhow::Result<_>>()?;
    let key = args.api_key_file.as_deref().map(read_key).transpose()?;
    let access = Access {
        token: key.as_deref(),
        tls_ca_file: args.tls_ca_file.as_deref(),
        ..Access::default()
    };
    let model = match &args.model {
        Some(model) => model.clone(),
        None => first_model(&urls[0], access)
            .await
            .context("cannot find a model; check --url, or name one with --model")?,
    };
    let authorization = key.as_ref().map(|key| cairn_net::http::bearer(key.as_bytes()));
    let sender = Sender {
        client: client(
            urls.iter().find(|url| url.starts_with("https")).unwrap_or(&urls[0]),
            access,
        )?,
        urls: urls.iter().map(|url| format!("{url}/v1/chat/completions")).collect(),
        authorization: authorization
            .transpose()
            .map_err(|fault| anyhow!("--api-key-file: {fault}"))?,
        response_time_max: RESPONSE_TIME_MAX,
    };
    let words = Words::embedded()?;
    output::note(format!("sending {} requests per second for {model}", args.rate));
    let requests = turns.map(|turn| ((turn.at, turn.body(&model, &words)), Some(turn.conversation.into())));
    let ended = |response| totals.add(args, response);
    sender.send_all(requests, Instant::now(), ended).await.map(drop)
}

fn read_key(file: &Path) -> anyhow::Result<String> {
    read_secret_to_send(file).with_context(|| format!("--api-key-file: cannot read {}", file.display()))
}

async fn first_model(url: &str, access: Access<'_>) -> anyhow::Result<String> {
    let list = request_json(Method::GET, &format!("{url}/v1/models"), access, Bytes::new()).await?;
    let first = list["data"][0]["id"].as_str();
    Ok(first.with_context(|| format!("{url} lists no model"))?.to_owned())
}

fn write_trace(file: &Path, turns: impl Iterator<Item = Turn>) -> std::io::Result<()> {
    let mut out = BufWriter::new(File::create(file)?);
    for turn in turns {
        writeln!(out, "{}", turn.trace_line())?;
    }
    out.flush()
}

impl Totals {
    fn add(&mut self, args: &ChatBenchArgs, response: anyhow::Result<Response>) {
        self.requests += 1;
        match response {
            Ok(response) => {
                self.prompt_tokens += response.prompt_tokens;
                self.cached_tokens += response.cached_tokens;
                let meets = |slo: Option<Micros>, ms: Option<f64>| slo.zip(ms).is_none_or(|(slo, ms)| ms <= slo.ms());
                let ttft_ms = response.first_token.as_secs_f64() * 1e3;
                if let Some(count) = &mut self.within_slos {
                    *count += u64::from(meets(args.slo_ttft, Some(ttft_ms)) && meets(args.slo_tpot, response.tpot_ms));
                }
            }
            Err(error) => {
                self.failed += 1;
                if self.failed <= FAILURES_PRINTED {
                    output::note(format!("a request failed: {error:#}"));
                }
            }
        }
    }

    fn sentence(&self) -> String {
        let percent = |part: u64, all: u64| 100.0 * part as f64 / all.max(1) as f64;
        let attainment = self
            .within_slos
            .map(|count| format!(" The SLO attainment was {:.1} %.", percent(count, self.requests)));
        format!(
            "{} of {} failed. {:.1} % of the prompt tokens were reported as cached.{}",
            self.failed,
            output::counted(self.requests, "request"),
            percent(self.cached_tokens, self.prompt_tokens),
            attainment.unwrap_or_default()
        )
    }
}
