//! Guesses which headers hold ids, such as those of tracers: headers that keep getting new values.
//!
//! A guess approves nobody. It only selects the headers in which a key check tries a made-up value (ADR 39).

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderName, HeaderValue, header};
use parking_lot::Mutex;

use super::approvals::FRESH_FOR;
use super::caller::{is_credential, is_of_one_request};
use super::generations::Generations;

/// A header holds ids once it has had this many new values, each within `STREAK_GAP` of the previous one.
const STREAK_MIN: u32 = 3;
const STREAK_GAP: Duration = Duration::from_secs(300);

/// The headers of the requests that were admitted, as keyed hashes, in about 10 MiB at most.
#[derive(Default)]
pub(crate) struct IdHeaders {
    hasher: RandomState,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// When a header first had a value.
    values: Generations<u64, Instant>,
    /// The length of a header's streak of new values, and the time of the latest.
    streaks: Generations<u64, (u32, Instant)>,
}

/// The id headers of one request.
#[derive(Default)]
pub(crate) struct Ids {
    pub all: HashSet<HeaderName>,
    /// The headers whose value no admitted request has had.
    pub new: HashSet<HeaderName>,
    /// Whether a value is older than an approval lasts. Such a value may name a user, whom the other router can block.
    pub has_lasting: bool,
}

impl IdHeaders {
    /// Call for admitted requests only, so that strangers can't spoil the guesses.
    pub(crate) fn learn(&self, headers: &HeaderMap, now: Instant) {
        let hashes = self.hashes(headers);
        let Seen { values, streaks } = &mut *self.seen.lock();
        for (_, name, value) in hashes {
            values.get_or_insert_with(value, || {
                let (length, latest) = streaks.get_or_insert_with(name, || (0, now));
                let earlier = if now < *latest + STREAK_GAP { *length } else { 0 };
                *length = earlier.saturating_add(1);
                *latest = now;
                now
            });
        }
    }

    pub(crate) fn find(&self, headers: &HeaderMap, now: Instant) -> Ids {
        let hashes = self.hashes(headers);
        let seen = self.seen.lock();
        let mut ids = Ids::default();
        for (header, name, value) in hashes {
            let streak = seen.streaks.get(name);
            if streak.is_some_and(|(length, latest)| *length >= STREAK_MIN && now < *latest + STREAK_GAP) {
                ids.all.insert(header.clone());
                match seen.values.get(value) {
                    Some(first) => ids.has_lasting |= now >= *first + FRESH_FOR,
                    None => _ = ids.new.insert(header.clone()),
                }
            }
        }
        ids
    }

    /// The headers that may hold an id, each with the hash of its name, and that of its name and values.
    fn hashes<'a>(&self, headers: &'a HeaderMap) -> Vec<(&'a HeaderName, u64, u64)> {
        let hashed = headers.keys().filter_map(|name| {
            let values = Vec::from_iter(headers.get_all(name));
            may_be_id(name, &values).then(|| (name, self.hasher.hash_one(name), self.hasher.hash_one((name, &values))))
        });
        hashed.collect()
    }
}

/// Addresses are never ids: a server that can't read one takes that of the connection, and may trust Cairn's.
fn may_be_id(name: &HeaderName, values: &[&HeaderValue]) -> bool {
    let is_address = |value: &&HeaderValue| value.to_str().is_ok_and(|text| text.parse::<IpAddr>().is_ok());
    let has_address = name == header::HOST || name.as_str().contains("forwarded") || values.iter().any(is_address);
    !(has_address || is_credential(name.as_str()) || is_of_one_request(name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(number: u32) -> HeaderMap {
        let changing = ["x-trace", "authorization", "host", "x-forwarded-for"].map(|name| (name, number.to_string()));
        let further = [("x-real-ip", format!("10.0.0.{number}")), ("x-team", "a".to_owned())];
        let all = changing.into_iter().chain(further);
        all.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn changing_headers_are_ids_but_not_keys_or_addresses() {
        let known = IdHeaders::default();
        let start = Instant::now();
        for number in 0..STREAK_MIN {
            assert!(known.find(&headers(number), start).all.is_empty());
            known.learn(&headers(number), start);
        }
        let trace = HashSet::from([HeaderName::from_static("x-trace")]);
        let unseen = known.find(&headers(9), start + FRESH_FOR);
        assert!(unseen.all == trace && unseen.new == trace && !unseen.has_lasting);
        let repeated = known.find(&headers(0), start);
        assert!(repeated.all == trace && repeated.new.is_empty() && !repeated.has_lasting);
        assert!(known.find(&headers(0), start + FRESH_FOR).has_lasting);
        assert!(known.find(&headers(9), start + STREAK_GAP).all.is_empty());
        known.learn(&headers(9), start + STREAK_GAP);
        assert!(known.find(&headers(8), start + STREAK_GAP).all.is_empty());
    }
}
