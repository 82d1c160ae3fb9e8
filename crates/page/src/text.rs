//! Formats text and numbers for a page.

/// A count with commas between the thousands.
#[must_use]
pub fn grouped(count: u64) -> String {
    match count {
        0..1_000 => count.to_string(),
        _ => format!("{},{:03}", grouped(count / 1_000), count % 1_000),
    }
}

/// A share in percent, with one decimal.
#[must_use]
pub fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

/// A time that is given in milliseconds, with a suitable unit.
#[must_use]
pub fn milliseconds(ms: f64) -> String {
    match ms {
        ..100.0 => format!("{ms:.1} ms"),
        ..10_000.0 => format!("{} ms", grouped(ms.round() as u64)),
        _ => format!("{:.1} s", ms / 1e3),
    }
}

/// Text for an element, or for an attribute in double quotes.
pub(crate) fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('"', "&quot;");
    text.replace('<', "&lt;").replace('>', "&gt;")
}

pub(crate) fn element(tag: &str, text: impl AsRef<str>) -> String {
    format!("<{tag}>{}</{tag}>", escape(text.as_ref()))
}
