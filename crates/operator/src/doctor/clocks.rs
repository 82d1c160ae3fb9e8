//! Clocks that differ between hosts.

use std::time::SystemTime;

use cairn_checks::thresholds::CLOCK_SKEW_S_MIN;
use cairn_checks::{Check, Severity};

use super::finding::Findings;
use super::fleet::Fleet;

/// The clock of one host.
pub struct Clock {
    /// The server that the clock belongs to.
    pub place: String,
    /// Seconds by which the clock is ahead of this host's clock.
    pub ahead_s: f64,
}

impl Clock {
    /// Reads a `date` header that has just arrived.
    pub fn read(place: &str, date: Option<&str>) -> Option<Self> {
        let date = httpdate::parse_http_date(date?).ok()?;
        let now = SystemTime::now();
        let ahead_s = match date.duration_since(now) {
            Ok(ahead) => ahead.as_secs_f64(),
            Err(behind) => -behind.duration().as_secs_f64(),
        };
        Some(Self {
            place: place.to_owned(),
            ahead_s,
        })
    }
}

/// Compares all clocks with the median.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let mut offsets: Vec<f64> = fleet.clocks.iter().map(|clock| clock.ahead_s).collect();
    // This host's own clock.
    offsets.push(0.0);
    let median = cairn_numbers::median(offsets).unwrap_or_default();
    let own = Clock {
        place: "this host".to_owned(),
        ahead_s: 0.0,
    };
    for clock in fleet.clocks.iter().chain([&own]) {
        let ahead = clock.ahead_s - median;
        if ahead.abs() < CLOCK_SKEW_S_MIN {
            continue;
        }
        let direction = if ahead > 0.0 { "ahead of" } else { "behind" };
        findings.add(
            Severity::Warning,
            Check::ClockSkew,
            &*clock.place,
            format!("the clock is {:.0} s {direction} the others", ahead.abs()),
            "synchronize the host's clock (chrony or ntpd). Until then, load reports of a restarted agent can be ignored, \
             certificates can count as expired, and gpt-oss prompts can have another date",
        );
    }
}
