//! Parses numbers in the formats of programs and spreadsheets. A number with two possible readings is an error.

use super::error::LENGTH_MAX;

/// Exponent from which a spreadsheet's rounding loses the order of requests, as in `1.72E+12` for milliseconds.
const ROUNDED_EXPONENT: usize = 9;
/// Most letters of a wrong value in a message.
const SHOWN_MAX: usize = 60;

/// Whether a cell has no value, as Python, pandas, R, databases and spreadsheets write that.
pub(super) fn is_missing(text: &str) -> bool {
    const MARKS: [&str; 11] = [
        "", "nan", "inf", "infinity", "null", "none", "na", "n/a", "#n/a", "<na>", "\\N",
    ];
    MARKS.iter().any(|mark| text.trim().eq_ignore_ascii_case(mark))
}

/// Parses a number of tokens.
pub(super) fn count(text: &str) -> Result<u32, String> {
    let text = text.trim();
    let value = match text.parse::<u64>() {
        Ok(value) => value as f64,
        Err(_) => {
            let value = decimal(text)?;
            if has_three_decimals(text) {
                return Err(format!(
                    "is {text:?}, which can be read in two ways; write it without separators"
                ));
            }
            value
        }
    };
    if value.fract() != 0.0 || !(0.0..=LENGTH_MAX as f64).contains(&value) {
        return Err(format!(
            "is {text:?}; it has to be a whole number from 0 to {LENGTH_MAX}"
        ));
    }
    Ok(value as u32)
}

/// Parses a time that is a number. `comma_separates` is whether commas separate the file's fields; a comma followed by
/// three digits may then group thousands.
pub(super) fn time(text: &str, comma_separates: bool) -> Result<f64, String> {
    let text = text.trim();
    let value = decimal(text)?;
    if comma_separates && text.contains(',') && has_three_decimals(text) {
        return Err(format!(
            "is {text:?}, which can be read in two ways; write it without separators"
        ));
    }
    Ok(value)
}

/// Whether a spreadsheet rounded a time, as in `1.72E+12`.
pub(super) fn is_rounded(text: &str) -> bool {
    text.split_once(['e', 'E']).is_some_and(|(mantissa, exponent)| {
        let digits = mantissa.bytes().filter(u8::is_ascii_digit).count();
        let exponent: usize = exponent.trim().parse().unwrap_or(0);
        exponent >= ROUNDED_EXPONENT && digits <= exponent
    })
}

/// Parses a number with a decimal point or comma.
fn decimal(text: &str) -> Result<f64, String> {
    let separators = text.bytes().filter(|byte| matches!(byte, b',' | b'.')).count();
    let starts_like_number =
        text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '-' | '+' | '.' | ','));
    if text.is_empty() {
        return Err("is empty; write a number, or remove the line".into());
    }
    if !starts_like_number {
        return Err(format!(
            "is {:?}, which is no number; correct it, or name another field with --field",
            text.chars().take(SHOWN_MAX).collect::<String>()
        ));
    }
    let parsed = match separators {
        0 => text.parse::<f64>().ok(),
        1 => text.replace(',', ".").parse::<f64>().ok(),
        _ => None,
    };
    let parsed = parsed.filter(|value| value.is_finite());
    parsed.ok_or_else(|| format!("is {text:?}; write a number without separators between its digits"))
}

/// Whether the number's only separator is followed by exactly three digits, like `1.234`.
fn has_three_decimals(text: &str) -> bool {
    let mut parts = text.split([',', '.']);
    let _whole = parts.next();
    parts
        .next()
        .is_some_and(|decimals| decimals.len() == 3 && decimals.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_whole_numbers_with_one_reading() {
        for (text, expected) in [
            ("2431", 2431),
            (" 12.0 ", 12),
            ("12,0", 12),
            ("2.431E3", 2431),
            ("0", 0),
        ] {
            assert_eq!(count(text), Ok(expected), "{text}");
        }
        for text in [
            "1,234",
            "1.234",
            "12.5",
            "-1",
            "",
            "NaN",
            "n/a",
            "1 234",
            "99999999999",
            "1.234,5",
            "１２",
        ] {
            assert!(count(text).is_err(), "{text}");
        }
    }

    #[test]
    fn times_with_two_readings_or_rounded_digits_are_noticed() {
        assert_eq!(time("27.5", true), Ok(27.5));
        assert_eq!(time("27,5", true), Ok(27.5));
        assert_eq!(time("12,345", false), Ok(12.345));
        assert_eq!(time("12.345", true), Ok(12.345));
        assert_eq!(time("1.944012E7", true), Ok(19_440_120.0));
        assert!(time("12,345", true).unwrap_err().contains("two ways"));
        assert!(is_rounded("1.72E+12") && !is_rounded("1.944012E7"));
        assert!(time("inf", true).is_err() && time("1.234.567", true).is_err());
    }
}
