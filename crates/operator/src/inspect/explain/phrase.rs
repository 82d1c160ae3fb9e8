//! Lists the known parts of a fact in one line.

/// The parts that are known, with commas.
pub(super) fn phrase<const N: usize>(parts: [Option<String>; N]) -> String {
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

/// Such as `TTFT 12.50 ms`.
pub(super) fn ms(label: &str, time: Option<f64>) -> Option<String> {
    time.map(|ms| format!("{label} {ms:.2} ms"))
}
