//! The text of a report's cells.

pub(super) fn head(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

pub(super) fn or_dash(name: &str) -> String {
    if name.is_empty() { "-" } else { name }.to_owned()
}

/// A number with separated thousands.
pub(super) fn count(number: f64) -> String {
    let text = cairn_page::grouped(number.abs().round() as u64);
    if number <= -0.5 { format!("-{text}") } else { text }
}

pub(super) fn share(part: f64, whole: f64) -> String {
    if whole > 0.0 {
        format!("{:.1} %", 100.0 * part / whole)
    } else {
        "-".to_owned()
    }
}

pub(super) fn duration(seconds: f64) -> String {
    let whole = seconds as u64;
    match whole {
        0..60 => format!("{seconds:.1} s"),
        60..3_600 => format!("{} min {} s", whole / 60, whole % 60),
        _ => format!("{} h {} min", whole / 3_600, whole % 3_600 / 60),
    }
}
