//! Times in options.

use cairn_fleet::engine_model::Micros;

/// Reads a time such as `5s`, `800ms` or `10m`.
pub fn time(text: &str) -> Result<Micros, String> {
    let units = [("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3_600.0)];
    let in_unit = |(unit, factor): (&str, f64)| Some(text.strip_suffix(unit)?.trim().parse::<f64>().ok()? * factor);
    let seconds = units
        .into_iter()
        .find_map(in_unit)
        .filter(|seconds| (1e-3..=1e7).contains(seconds));
    seconds
        .map(Micros::from_seconds)
        .ok_or_else(|| "give a time of 1 ms or more with its unit, such as 5s or 800ms; write 5m30s as 330s".to_owned())
}
