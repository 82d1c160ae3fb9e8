//! Arguments of `cairn replay --autoscale`.

use anyhow::bail;
use cairn_cli::time;
use cairn_fleet::engine_model::Micros;
use cairn_replay::Autoscaler;
use clap::Args;

/// The settings of the autoscaler.
#[derive(Args, Debug)]
pub struct AutoscaleArgs {
    /// Scale the fleet by the routers' number of needed engines, as KEDA would, between these limits, such as 2..32. With
    /// --prefill, each role scales by itself. Reports engine hours and SLO attainment.
    #[arg(long, value_name = "MIN..MAX", value_parser = limits, conflicts_with = "advise")]
    autoscale: Option<(u32, u32)>,
    /// Time between two decisions of the autoscaler. Default: 15s.
    #[arg(long, value_name = "TIME", value_parser = time, requires = "autoscale")]
    autoscale_period: Option<Micros>,
    /// Share by which the needed engines may differ from the present ones without a change. Default: 0.1.
    #[arg(long, value_name = "SHARE", requires = "autoscale")]
    autoscale_tolerance: Option<f64>,
    /// Stabilization window: a scale-in keeps the most engines that were needed within this time. Default: 30m.
    #[arg(long, value_name = "TIME", value_parser = time, requires = "autoscale")]
    autoscale_window: Option<Micros>,
}

impl AutoscaleArgs {
    /// `None` without `--autoscale`.
    pub fn autoscaler(&self) -> anyhow::Result<Option<Autoscaler>> {
        if let Some(share) = self.autoscale_tolerance.filter(|share| !(0.0..1.0).contains(share)) {
            bail!("--autoscale-tolerance is {share}; use 0 or more, and less than 1");
        }
        Ok(self.autoscale.map(|(least, most)| {
            let defaults = Autoscaler::between(least, most);
            Autoscaler {
                period: self.autoscale_period.unwrap_or(defaults.period),
                tolerance: self.autoscale_tolerance.unwrap_or(defaults.tolerance),
                stabilization: self.autoscale_window.unwrap_or(defaults.stabilization),
                ..defaults
            }
        }))
    }
}

fn limits(text: &str) -> Result<(u32, u32), String> {
    let parts = text.split_once("..");
    parts
        .and_then(|(least, most)| least.parse().ok().zip(most.parse().ok()))
        .ok_or_else(|| "give the fewest and the most engines, such as 2..32".to_owned())
}
