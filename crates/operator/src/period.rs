//! The period that a command is about: `--since` and `--until`.

use std::str::FromStr;

use anyhow::ensure;
use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone, Utc};

/// A time as the user has written it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Moment {
    Ago(TimeDelta),
    At(DateTime<Utc>),
}

/// A period in the past. It includes `since`, but not `until`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Period {
    pub since: Option<DateTime<Utc>>,
    /// `None` if the period ends at the present.
    pub until: Option<DateTime<Utc>>,
    now: DateTime<Utc>,
}

impl FromStr for Moment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse(text.trim(), &Local::now()).ok_or(
            "write a time ago, such as 24h, 30m or 7d; or a local time, such as 2027-01-08, '2027-01-08 14:00', 14:00 or \
             'yesterday 14:00'; or 2027-01-08T14:00:00Z",
        )
    }
}

fn parse<Zone: TimeZone>(text: &str, now: &DateTime<Zone>) -> Option<Moment> {
    const UNITS: [(char, i64); 5] = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400), ('w', 604_800)];
    let seconds = |(unit, seconds): &(char, i64)| text.strip_suffix(*unit)?.parse::<i64>().ok()?.checked_mul(*seconds);
    if let Some(seconds) = UNITS.iter().find_map(seconds) {
        return TimeDelta::try_seconds(seconds).filter(|_| seconds > 0).map(Moment::Ago);
    }
    if let Ok(with_zone) = text.parse::<DateTime<Utc>>() {
        return Some(Moment::At(with_zone));
    }

    let today = now.date_naive();
    let (day, time) = match text.split_once([' ', 'T']) {
        Some(both) => both,
        None if text.contains(':') => ("today", text),
        None => (text, "00:00"),
    };
    let day = match day {
        "today" => today,
        "yesterday" => today.pred_opt()?,
        date => date.parse::<NaiveDate>().ok()?,
    };
    let local = NaiveDateTime::new(day, time.trim().parse::<NaiveTime>().ok()?);
    Some(Moment::At(
        now.timezone().from_local_datetime(&local).earliest()?.to_utc(),
    ))
}

impl Period {
    /// Fails if the period is empty, or lies in the future.
    pub(crate) fn new(since: Option<Moment>, until: Option<Moment>) -> anyhow::Result<Self> {
        let now = Utc::now();
        let resolve = |moment| match moment {
            Moment::Ago(time) => now.checked_sub_signed(time).unwrap_or(DateTime::UNIX_EPOCH),
            Moment::At(time) => time,
        };
        let since = since.map(resolve);
        let until = until.map(resolve).filter(|until| *until < now);
        ensure!(
            since.is_none_or(|since| since < until.unwrap_or(now)),
            "--since has to be before {}",
            until.map_or("now", |_| "--until")
        );
        Ok(Self { since, until, now })
    }

    /// The length in seconds, at least 1; `None` without a beginning.
    pub(crate) fn seconds(self) -> Option<u64> {
        Some(
            (self.until.unwrap_or(self.now) - self.since?)
                .num_seconds()
                .max(1)
                .unsigned_abs(),
        )
    }

    pub(crate) fn begins_before(self, unix_ms: u64) -> bool {
        let at = i64::try_from(unix_ms).unwrap_or(i64::MAX);
        self.since.is_none_or(|since| since.timestamp_millis() < at)
    }

    pub(crate) fn contains(self, unix_ms: u64) -> bool {
        let at = i64::try_from(unix_ms).unwrap_or(i64::MAX);
        self.since.is_none_or(|since| since.timestamp_millis() <= at)
            && self.until.is_none_or(|until| at < until.timestamp_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_without_a_zone_are_local() {
        let now = DateTime::parse_from_rfc3339("2027-01-09T00:30:00+02:00").unwrap();
        for (text, expected) in [
            ("2027-01-08", "2027-01-07T22:00:00Z"),
            ("2027-01-08 14:00", "2027-01-08T12:00:00Z"),
            ("2027-01-08T14:00:30", "2027-01-08T12:00:30Z"),
            ("yesterday 14:00", "2027-01-08T12:00:00Z"),
            ("today", "2027-01-08T22:00:00Z"),
            ("00:10", "2027-01-08T22:10:00Z"),
            ("2027-01-08T14:00:00Z", "2027-01-08T14:00:00Z"),
            ("2027-01-08 14:00:00-05:00", "2027-01-08T19:00:00Z"),
        ] {
            assert_eq!(parse(text, &now), Some(Moment::At(expected.parse().unwrap())), "{text}");
        }
        assert_eq!(parse("2w", &now), Some(Moment::Ago(TimeDelta::days(14))));
        for text in [
            "",
            "0m",
            "-1h",
            "14",
            "2027-02-30",
            "8.1.2027",
            "25:00",
            "9999999999999999999w",
            "99999999999999999s",
        ] {
            assert_eq!(parse(text, &now), None, "{text}");
        }
    }

    #[test]
    fn period_needs_its_beginning_before_its_end() {
        let ago = |minutes| Some(Moment::Ago(TimeDelta::minutes(minutes)));
        assert_eq!(Period::new(ago(90), ago(60)).unwrap().seconds(), Some(1_800));
        assert_eq!(Period::new(ago(90), ago(-5)).unwrap().seconds(), Some(5_400));
        assert!(Period::new(ago(60), ago(90)).is_err() && Period::new(ago(-5), None).is_err());
    }
}
