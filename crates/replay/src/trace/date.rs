//! The forms of dates and times that logs and spreadsheets have.

use chrono::format::{Parsed, StrftimeItems};
use chrono::{Datelike, NaiveDate, NaiveTime};

/// Longer forms come first, because the shorter forms also match as prefixes.
const TIMES: [&str; 6] = [
    "%I:%M:%S%.f %p",
    "%H:%M:%S%.f %p",
    "%H:%M:%S%.f",
    "%I:%M %p",
    "%H:%M %p",
    "%H:%M",
];

/// Parses a date and time, such as `2024-05-10 00:00:00.009930+00:00`, into microseconds since a fixed day. Without an
/// offset, the time counts as UTC. `None` if the text doesn't look like a date.
pub(super) fn parse_date_time(text: &str) -> Option<Result<i64, String>> {
    let text = text.trim();
    let (date, time) = text.split_once(['T', 't', ' '])?;
    let dashed = date.replace(['/', '.'], "-");
    let day = |format| parse_day(&dashed, format);
    let day = match (dashed.find('-')?, dashed.rsplit('-').next()?.len()) {
        (4, _) => day("%Y-%m-%d")?,
        (_, 4) if date.contains('.') => day("%d-%m-%Y")?,
        (_, 4) => match (day("%d-%m-%Y"), day("%m-%d-%Y")) {
            (Some(one), Some(other)) if one != other => {
                return Some(Err(format!(
                    "is {text:?}, whose day and month can't be told apart; write YYYY-MM-DD"
                )));
            }
            (one, other) => one.or(other)?,
        },
        _ if has_short_year(text) => parse_day(&format!("20{date}"), "%Y-%m-%d")?,
        _ => return None,
    };
    let wrong = || format!("is {text:?}; write it like 2024-05-10 13:04:05.250 or 2024-05-10T13:04:05Z");
    Some(parse_time(time).map(|time| day + time).ok_or_else(wrong))
}

/// Whether a date has the form `24-05-10`, which is read with the year first.
pub(super) fn has_short_year(text: &str) -> bool {
    matches!(text.as_bytes(), [_, _, b'-', _, _, b'-', _, _, b' ' | b'T', ..])
}

/// The start of a day in microseconds. A day that the month doesn't have, as in generated files, is in the next month.
fn parse_day(text: &str, format: &str) -> Option<i64> {
    let date = fields(text, format)?;
    let month = NaiveDate::from_ymd_opt(date.year()?, date.month()?, 1)?;
    Some((i64::from(month.num_days_from_ce()) + i64::from(date.day()?)) * 86_400_000_000)
}

/// Microseconds since midnight UTC.
fn parse_time(text: &str) -> Option<i64> {
    let text = text.replace(',', ".");
    let (time, zone) = TIMES
        .iter()
        .find_map(|format| NaiveTime::parse_and_remainder(&text, format).ok())?;
    let offset_s = match zone.trim().to_ascii_uppercase().as_str() {
        "" | "UTC" | "GMT" => 0,
        offset => fields(offset, "%#z")?.offset()?,
    };
    Some((time - NaiveTime::MIN).num_microseconds()? - i64::from(offset_s) * 1_000_000)
}

fn fields(text: &str, format: &str) -> Option<Parsed> {
    let mut fields = Parsed::new();
    chrono::format::parse(&mut fields, text, StrftimeItems::new(format)).ok()?;
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_in_all_common_forms_give_the_same_instant() {
        let expected = parse_date_time("2024-05-13 13:04:05.25").unwrap().unwrap();
        for text in [
            "2024-05-13T13:04:05.2500000Z",
            "2024-05-13 13:04:05.250+00:00",
            "2024-05-13 18:34:05.25+05:30",
            "2024-05-13T08:04:05,25-0500",
            "2024/05/13 13:04:05.25 UTC",
            "13.05.2024 13:04:05,25",
            "5/13/2024 1:04:05.25 PM",
            "2024-5-13 15:4:5.25 +02",
            "2024-05-13 13:04:05.25pm",
            "13/05/2024 13:04:05.25",
        ] {
            assert_eq!(parse_date_time(text), Some(Ok(expected)), "{text}");
        }
        let next_year = parse_date_time("2025-01-01 00:00:00").unwrap().unwrap();
        let new_years_eve = parse_date_time("2024-12-31 23:59:59").unwrap().unwrap();
        assert_eq!(next_year - new_years_eve, 1_000_000);
    }

    #[test]
    fn ambiguous_and_invalid_dates_are_rejected() {
        assert!(
            parse_date_time("01/02/2024 10:00")
                .unwrap()
                .unwrap_err()
                .contains("day and month")
        );
        assert!(parse_date_time("2024-05-13 25:00:00").unwrap().is_err());
        assert!(parse_date_time("2024-05-13 10:00:00 CEST").unwrap().is_err());
        for text in ["yesterday", "12.5", "17:03.9", "2024-13-01 00:00", "é-é-é 1"] {
            assert_eq!(parse_date_time(text), None, "{text}");
        }
    }
}
