//! `cairn bench loads`: Cairn's defaults against simple alternatives, on loads that are drawn from seeds.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{anyhow, ensure};
use cairn_cli::progress::Progress;
use cairn_cli::{output, time};
use cairn_fleet::engine_model::Micros;
use cairn_replay::{Comparison, GeneratedLoad};
use clap::{Args, value_parser};
use serde_json::json;

/// Arguments of `cairn bench loads`.
#[derive(Args, Debug)]
pub struct LoadsBenchArgs {
    /// Seed of the first load.
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    first: u32,
    /// Number of loads. Each takes about 15 s of one CPU.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u64).range(1..=100_000))]
    count: u64,
    /// Virtual time for which the users of a load send requests.
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "600s")]
    duration: Micros,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

/// Prints the results, and fails if a load is lost.
pub fn run(args: &LoadsBenchArgs) -> anyhow::Result<()> {
    let mut all = compare_all(args)?;
    all.sort_by_key(|one| one.load.seed);
    let lost = all.iter().filter(|one| one.is_lost).count();
    let shares = || all.iter().map(|one| one.share_of_best);
    let (worst, best) = (shares().fold(f64::INFINITY, f64::min), shares().fold(0.0, f64::max));
    let mean = (shares().map(f64::ln).sum::<f64>() / all.len() as f64).exp();
    if args.json {
        let shares = json!({"worst": worst, "geometric_mean": mean, "best": best});
        crate::version::print_json(&json!({"loads": all, "lost": lost, "share_of_best": shares}))?;
    } else {
        crate::version::print()?;
        let titles = "seed,profile,mix,engines,routers,tier,demand,users,requests/s,of best,of peak,p90 s,result";
        let titles = titles.split(',').map(str::to_owned).collect();
        output::table(&std::iter::once(titles).chain(all.iter().map(row)).collect::<Vec<_>>());
        output::line(format!(
            "served against the best alternative: worst {worst:.2}, geometric mean {mean:.2}, best {best:.2}"
        ));
    }
    ensure!(
        lost == 0,
        "{lost} of {} loads are lost; --json has the results of the alternatives",
        all.len()
    );
    Ok(())
}

fn compare_all(args: &LoadsBenchArgs) -> anyhow::Result<Vec<Comparison>> {
    let (next, progress) = (AtomicU64::new(0), Progress::new("loads", args.count));
    let work = || {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let loads = numbers
            .take_while(|number| *number < args.count)
            .map(|number| GeneratedLoad::draw(u64::from(args.first) + number));
        let compared = loads
            .map(|load| load.compare(args.duration))
            .inspect(|_| progress.add(1));
        compared.collect::<Result<Vec<_>, _>>()
    };
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().map_err(|_| anyhow!("a replay has panicked"))??);
        }
        Ok(all)
    })
}

fn row(one: &Comparison) -> Vec<String> {
    let load = &one.load;
    vec![
        load.seed.to_string(),
        load.profile.name.to_owned(),
        load.mix.to_owned(),
        load.engines.to_string(),
        load.routers.to_string(),
        format!("{}{}", load.tier, if load.peer_fetch { "+peers" } else { "" }),
        load.demand.to_string(),
        one.users.to_string(),
        format!("{:.1}", one.defaults.rps),
        format!("{:.2}", one.share_of_best),
        format!("{:.2}", one.share_of_peak),
        format!("{:.1}", one.defaults.ttft_p90_ms / 1e3),
        if one.is_lost { "LOST" } else { "ok" }.to_owned(),
    ]
}
