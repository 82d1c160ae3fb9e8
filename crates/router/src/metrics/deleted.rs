//! Ends the series of deleted tenants and models. Their counts move to a row with the name [`DELETED`], so that sums never fall.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Stands for all deleted tenants, or all deleted models. No series has this label.
pub(crate) const DELETED: &str = "(deleted)";
/// Time for a last scrape.
const KEPT_FOR: Duration = Duration::from_secs(120);

/// Says which names still exist.
#[derive(Clone, Copy)]
pub(crate) struct Existing<'a> {
    pub pool: &'a dyn Fn(&str) -> bool,
    pub tenant: &'a dyn Fn(&str) -> bool,
}

/// Since when a row has had a deleted name and no request.
#[derive(Default)]
pub(super) struct Unused(Mutex<Option<Instant>>);

impl Unused {
    /// The pool and the tenant that take over the counts of a row with these names, once its time is up.
    pub(super) fn heir<'a>(
        &self,
        [pool, tenant]: [&'a str; 2],
        has_request: bool,
        existing: Existing<'_>,
        now: Instant,
    ) -> Option<[&'a str; 2]> {
        let follower =
            |name: &'a str, exists: &dyn Fn(&str) -> bool| if name.is_empty() || exists(name) { name } else { DELETED };
        let heir = [follower(pool, existing.pool), follower(tenant, existing.tenant)];
        let mut since = self.0.lock();
        if has_request || heir == [pool, tenant] {
            *since = None;
            return None;
        }
        (now.duration_since(*since.get_or_insert(now)) >= KEPT_FOR).then_some(heir)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Metrics;
    use super::super::distribution::Latency;
    use super::super::traffic::{Names, Period};
    use super::*;

    const EXISTING: Existing<'_> = Existing {
        pool: &|name| name == "m",
        tenant: &|name| name == "stays",
    };

    fn serve(metrics: &Metrics, pool: &str, tenant: &str) {
        let group = metrics.traffic.group(
            Names {
                pool,
                class: "",
                tenant,
            },
            false,
        );
        group.counts().requests += 1;
        group.counts().observe(Latency::Ttft, Duration::from_millis(30));
        metrics.savings.account(pool, tenant).add_pooled(100, Some(10));
    }

    #[test]
    fn deleted_names_leave_the_series_but_not_the_sums() {
        let (metrics, start) = (Metrics::new(), Instant::now());
        let scrape_at = |seconds| {
            metrics.forget_deleted(EXISTING, start + Duration::from_secs(seconds));
            let mut page = String::new();
            metrics
                .registry
                .with(|registry| prometheus_client::encoding::text::encode(&mut page, registry))
                .unwrap();
            page
        };
        for (pool, tenant) in [("m", "stays"), ("m", "old-a"), ("m", "old-b"), ("old-model", "stays")] {
            serve(&metrics, pool, tenant);
        }
        metrics.savings.remember(start + Duration::from_secs(700));
        serve(&metrics, "m", "old-a");
        let running = (
            metrics.savings.account("m", "running"),
            metrics.traffic.group(
                Names {
                    pool: "m",
                    class: "",
                    tenant: "running",
                },
                false,
            ),
        );

        assert!(
            [700, 819]
                .into_iter()
                .all(|seconds| scrape_at(seconds).contains("old-a"))
        );
        let page = scrape_at(820);
        assert!(!page.contains("old-") && !page.contains(DELETED), "{page}");
        assert!(page.contains(r#"ttft_seconds_count{pool="m"} 4"#), "{page}");
        assert!(
            page.contains(r#"tenant_ttft_seconds_count{tenant="stays"} 2"#),
            "{page}"
        );
        assert!(page.contains(r#"finished_requests_total{pool="m",tenant="running"}"#));

        let now = start + Duration::from_secs(820);
        let rows = metrics.traffic.rows(now, Period::SinceStart).rows;
        assert_eq!(rows.iter().map(|row| row.requests).sum::<u64>(), 5);
        for (period, requests) in [(None, 5), (Some(Duration::from_secs(120)), 1)] {
            let report = metrics.savings.page(now, period);
            let counts = report.accounts.iter().map(|account| account.requests);
            assert_eq!(counts.sum::<u64>(), requests, "{report:?}");
        }

        drop(running);
        assert!(scrape_at(830).contains(r#"tenant="running""#));
        assert!(!scrape_at(950).contains(r#"tenant="running""#));
    }
}
