//! How a router has spread requests over data-parallel ranks, by the engines' own counters.

use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use cairn_net::http::{Client, Limits};

/// Begins each line of vLLM's counter of finished requests.
const COUNTER: &str = "vllm:request_success_total{";
/// Limits of a page of metrics.
const LIMITS: Limits = Limits {
    time: Duration::from_secs(30),
    bytes: 64 << 20,
};

/// The finished requests for each rank's number, summed over the engines. Empty for engines with one rank.
pub async fn requests_by_rank(engines: &[String], ranks: u32) -> anyhow::Result<Vec<u64>> {
    if ranks == 1 {
        return Ok(Vec::new());
    }
    let (client, mut sums) = (Client::plain(), vec![0; ranks as usize]);
    for engine in engines {
        let url = format!("{engine}/metrics");
        let read = async {
            client
                .send(http::Request::get(&url), Bytes::new(), LIMITS)
                .await?
                .bytes()
                .await
        };
        let page = read.await.with_context(|| format!("cannot read {url}"))?;
        add(&mut sums, &String::from_utf8_lossy(&page))
            .with_context(|| format!("{url} has an invalid {COUNTER}…}}"))?;
    }
    Ok(sums)
}

fn add(sums: &mut [u64], page: &str) -> Option<()> {
    for line in page.lines().filter_map(|line| line.strip_prefix(COUNTER)) {
        let (labels, count) = line.rsplit_once(' ')?;
        let rank: usize = labels.split_once("engine=\"")?.1.split_once('"')?.0.parse().ok()?;
        *sums.get_mut(rank)? += count.parse::<f64>().ok()? as u64;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_reasons_count_for_their_rank() {
        let page = "# TYPE vllm:request_success_total counter\n\
                    vllm:request_success_total{engine=\"2\",finished_reason=\"stop\"} 3.0\n\
                    vllm:request_success_total{finished_reason=\"length\",engine=\"2\"} 4\n\
                    vllm:prompt_tokens_total{engine=\"1\"} 900.0\n";
        let mut sums = [1, 0, 0];
        assert_eq!((add(&mut sums, page), sums), (Some(()), [1, 0, 7]));
        assert_eq!(add(&mut [0, 0], page), None);
    }
}
