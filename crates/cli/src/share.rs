//! Shares in options.

/// Reads `90%` or `0.9`. A bare number from 1 on could mean either.
pub fn share(text: &str) -> Result<f64, &'static str> {
    let share = match text.trim().strip_suffix('%') {
        Some(percent) => percent.trim().parse::<f64>().ok().map(|percent| percent / 100.0),
        None => text.trim().parse().ok().filter(|share| *share < 1.0),
    };
    share
        .filter(|share| (0.0..=1.0).contains(share))
        .ok_or("give a percentage with its sign, such as 90% or 92.5%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_is_a_percentage_or_a_fraction() {
        assert_eq!(["90%", " 90 %", "0.9"].map(share), [Ok(0.9); 3]);
        for text in ["", "%", "90", "1", "101%", "-1%", "NaN", "nan%", "0,9"] {
            assert!(share(text).is_err(), "{text}");
        }
    }
}
