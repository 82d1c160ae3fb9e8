//! Parses numbers in the formats of programs and spreadsheets. A time with two possible readings is an error.

use super::error::LENGTH_MAX;

/// Exponent from which a spreadsheet's rounding loses the order of requests, as in `1.72E+12` for milliseconds.
const ROUNDED_EXPONENT: usize = 9;
/// What people and spreadsheets write between groups of digits.
const GROUP_SEPARATORS: [char; 9] = [',', '.', ' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '’', '_'];
/// Most letters of a wrong value in a message.
const SHOWN_MAX: usize = 60;

/// Whether a cell has no value, as Python, pandas, R, databases and spreadsheets write that.
pub(super) fn is_missing(text: &str) -> bool {
    const MARKS: [&str; 11] = [
        "", "nan", "inf", "infinity", "null", "none", "na", "n/a", "#n/a", "<na>", "\\N",
    ];
    MARKS.iter().any(|mark| text.trim().eq_ignore_ascii_case(mark))
}

/// Parses a number of tokens. A count that [has two readings](has_two_readings) is read as thousands.
pub(super) fn count(text: &str) -> Result<u32, String> {
    match whole(text)? {
        count @ ..=LENGTH_MAX => Ok(count as u32),
        _ => Err(not_whole(text.trim())),
    }
}

/// The same without an upper limit.
pub(super) fn whole(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if let Some(value) = text.parse().ok().or_else(|| grouped(text)) {
        return Ok(value);
    }
    match decimal(text)? {
        value if value.fract() == 0.0 && value >= 0.0 => Ok(value as u64),
        _ => Err(not_whole(text)),
    }
}

/// Whether a count may have a thousands separator or three decimals, like `1,234`.
pub(super) fn has_two_readings(text: &str) -> bool {
    text.matches(GROUP_SEPARATORS).count() == 1 && has_three_decimals(text) && grouped(text).is_some()
}

pub(super) fn two_readings(text: &str) -> String {
    format!("is {text:?}, which can be read in two ways; write it without separators")
}

pub(super) fn not_whole(text: &str) -> String {
    format!("is {text:?}; it has to be a whole number from 0 to {LENGTH_MAX}")
}

/// Parses a whole number with separators between groups of digits, such as `1,234`, `1 234 567` or `1.234,00`.
fn grouped(text: &str) -> Option<u64> {
    let separator = text.chars().find(|letter| !letter.is_ascii_digit())?;
    let (integer, decimals) = text
        .split_once(|letter| matches!(letter, ',' | '.') && letter != separator)
        .unwrap_or((text, ""));
    let (first, rest) = integer.split_once(separator)?;
    let (middle, last) = rest.rsplit_once(separator).unwrap_or(("000", rest));
    // Groups have two digits in India, except for the last.
    let has_groups = (1..=3).contains(&first.len())
        && middle.split(separator).all(|group| (2..=3).contains(&group.len()))
        && last.len() == 3;
    let is_whole = decimals.bytes().all(|digit| digit == b'0');
    if !(GROUP_SEPARATORS.contains(&separator) && has_groups && is_whole) || first.starts_with('0') {
        return None;
    }
    integer.replace(separator, "").parse().ok()
}

/// Parses a time that is a number. `comma_separates` is whether commas separate the file's fields; a comma followed by
/// three digits may then group thousands.
pub(super) fn time(text: &str, comma_separates: bool) -> Result<f64, String> {
    let text = text.trim();
    let value = decimal(text)?;
    if comma_separates && text.contains(',') && has_three_decimals(text) {
        return Err(two_readings(text));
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
    parsed
        .ok_or_else(|| format!("is {text:?}; write a number without separators between its digits, and without a unit"))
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
    fn counts_are_whole_numbers() {
        for (text, expected) in [
            ("2431", 2431),
            (" 12.0 ", 12),
            ("12,0", 12),
            ("2.431E3", 2431),
            ("0", 0),
            ("1,234", 1_234),
            ("1 234", 1_234),
            ("1'234.00", 1_234),
            ("1.234,00", 1_234),
            ("12,34,567", 1_234_567),
            ("1234.000", 1_234),
        ] {
            assert_eq!(count(text), Ok(expected), "{text}");
        }
        for text in [
            "0,234",
            "1234,567",
            "1,234.567",
            "1,23,4",
            "1-234",
            "1.2k",
            "12.5",
            "-1",
            "",
            "NaN",
            "n/a",
            "1 23",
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
