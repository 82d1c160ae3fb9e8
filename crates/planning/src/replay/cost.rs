//! The GPUs of a fleet, and the monthly cost.

use cairn_cli::Price;
use cairn_cli::output::counted;
use cairn_fleet::engine_model::Profile;
use cairn_page::grouped;
use cairn_replay::Options;
use cairn_trial::MONTH_HOURS;
use clap::Args;

/// The options that turn engines into GPUs and money.
#[derive(Args, Debug)]
pub struct CostArgs {
    /// GPUs of one engine, with all its ranks. Default: those of the profile in --timing, or else one for each rank.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4_096))]
    gpus_per_engine: Option<u32>,
    /// Price of one GPU for one hour, such as 2.50, USD2.50 or '2.50 EUR'. Each number of engines then gets its monthly cost.
    #[arg(long, value_name = "PRICE")]
    pub gpu_price: Option<Price>,
}

/// Counts GPUs and money.
pub struct Costs {
    gpus_per_engine: Option<u32>,
    pub price: Option<Price>,
}

impl Costs {
    pub fn new(args: &CostArgs, profile: Option<Profile>) -> Self {
        Self {
            gpus_per_engine: args.gpus_per_engine.or_else(|| gpus_in_name(profile?.name)),
            price: args.gpu_price.clone(),
        }
    }

    /// The GPUs of a fleet; the minimum if the GPUs per engine are unknown.
    pub fn gpus(&self, fleet: &Options) -> u64 {
        let ranks: u64 = fleet.fleet().iter().map(|engine| u64::from(engine.ranks)).sum();
        let per_engine = self
            .gpus_per_engine
            .unwrap_or(fleet.ranks() * fleet.default_timing().stages);
        (ranks * u64::from(per_engine)).div_ceil(fleet.ranks().into())
    }

    pub fn knows_gpus(&self) -> bool {
        self.gpus_per_engine.is_some()
    }

    /// The monthly cost of `gpus` GPUs.
    pub fn monthly(&self, gpus: f64) -> Option<f64> {
        Some(self.price.as_ref()?.amount * MONTH_HOURS * gpus)
    }

    /// The monthly cost as text, with the currency.
    pub fn money(&self, gpus: f64) -> Option<String> {
        let (price, amount) = (self.price.as_ref()?, self.monthly(gpus)?.round() as u64);
        Some(format!("{}{}{}", price.before, grouped(amount), price.after))
    }

    /// Such as `72 GPUs, which cost $131,400 a month`, for a range of GPUs whose upper end may be open.
    pub fn words(&self, low: u64, high: Option<u64>) -> String {
        let least = if self.knows_gpus() && high.is_some() {
            ""
        } else {
            "at least "
        };
        let high = high.filter(|high| *high > low && least.is_empty());
        let gpus = high.map_or_else(
            || counted(low, "GPU"),
            |high| format!("{} to {}", grouped(low), counted(high, "GPU")),
        );
        let upper = high
            .and_then(|high| self.money(high as f64))
            .map(|money| format!(" to {money}"));
        let cost = self
            .money(low as f64)
            .map(|money| format!(", for {least}{money}{} a month", upper.unwrap_or_default()));
        format!("{least}{gpus}{}", cost.unwrap_or_default())
    }

    /// The sentence that explains what the amounts include.
    pub fn basis(&self) -> Option<String> {
        let price = &self.price.as_ref()?.text;
        Some(format!(
            "A month has {MONTH_HOURS} hours at {price} for each GPU. The memory of a tier or store comes on top."
        ))
    }

    pub fn doubt(&self) -> Option<&'static str> {
        (!self.knows_gpus()).then_some(
            "The report doesn't know how many GPUs an engine has, so it counts the fewest possible. GPUs and costs may be several times higher. Set --gpus-per-engine.",
        )
    }
}

/// A profile's name ends with the GPUs, as in `4xh100`, `8gpu` or `h100`.
fn gpus_in_name(name: &str) -> Option<u32> {
    let gpus = name.rsplit('-').next()?;
    match gpus.find(|c: char| !c.is_ascii_digit())? {
        0 => Some(1),
        end => gpus[..end].parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use cairn_numbers::mix;

    use super::*;

    fn costs(gpus_per_engine: Option<u32>, price: &str) -> Costs {
        Costs {
            gpus_per_engine,
            price: price.parse().ok(),
        }
    }

    #[test]
    fn every_profile_names_its_gpus() {
        let gpus: Vec<_> = Profile::all()
            .iter()
            .filter_map(|profile| gpus_in_name(profile.name))
            .collect();
        assert_eq!(gpus, [1, 8, 1, 2, 4, 8, 2, 8, 8, 8, 16, 8]);
    }

    #[test]
    fn cost_keeps_its_currency_and_its_range() {
        assert_eq!(
            costs(Some(4), "$2.50").words(72, Some(72)),
            "72 GPUs, for $131,400 a month"
        );
        assert_eq!(
            costs(Some(1), "2 €").words(1, Some(2)),
            "1 to 2 GPUs, for 1,460 € to 2,920 € a month"
        );
        assert_eq!(
            costs(None, "1").words(2, Some(3)),
            "at least 2 GPUs, for at least 1,460 a month"
        );
        assert_eq!(costs(Some(1), "").words(2, None), "at least 2 GPUs");
    }

    #[test]
    fn unclear_price_is_rejected() {
        for text in [
            "",
            "EUR",
            "2,50",
            "-2",
            "0",
            "1e3",
            "2.5.0",
            "NaN",
            "2/h",
            "2 dollars an hour",
        ] {
            assert!(text.parse::<Price>().is_err(), "{text}");
        }
    }

    #[test]
    fn accepted_price_has_all_digits_of_its_text() {
        let signs = ['0', '1', '7', '.', ',', '-', ' ', '€', 'e', '<'];
        let mut accepted = 0;
        for seed in 0..5_000 {
            let text: String = (0..seed % 6)
                .map(|at| signs[(mix(seed * 8 + at) % 10) as usize])
                .collect();
            if let Ok(price) = text.parse::<Price>() {
                let number: String = text
                    .matches(|c: char| c.is_ascii_digit() || ".,-".contains(c))
                    .collect();
                assert_eq!(number.parse(), Ok(price.amount), "{text}");
                accepted += 1;
            }
        }
        assert!(accepted > 500);
    }
}
