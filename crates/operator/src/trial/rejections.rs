//! Which rejected requests count in a trial.
//!
//! The other router rejects revoked keys and forbidden content on purpose, so those are no misses. But engines reject invalid requests
//! with the same statuses, on both sides. So such rejections count against the other router up to the share that Cairn's side has.

use cairn_router::trial::{Rejection, Request, Side};

/// The counted requests of each side.
#[derive(Default)]
pub struct Rejections {
    cairn: Counts,
    rival: Counts,
    /// The other router's rejections that didn't count.
    pub left_out: u64,
}

#[derive(Default)]
struct Counts {
    requests: u64,
    rejected: u64,
}

impl Rejections {
    /// Whether an ended request counts. Call once for each.
    pub fn count(&mut self, request: &Request) -> bool {
        let (is_cairn, share) = (request.side == Some(Side::Cairn), |of: &Counts| {
            of.rejected as f64 / of.requests.max(1) as f64
        });
        let counts = match request.rejection.filter(|_| request.is_passed) {
            None => true,
            Some(Rejection::Caller) => false,
            Some(Rejection::Request) => !is_cairn && share(&self.rival) < share(&self.cairn),
        };
        let side = if is_cairn { &mut self.cairn } else { &mut self.rival };
        side.requests += u64::from(counts);
        side.rejected += u64::from(counts && request.rejection.is_some());
        self.left_out += u64::from(!counts);
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rival's misses among 1,000 requests, if the sides reject these numbers of each hundred.
    fn misses_of_rival(kind: Rejection, by_cairn: u32, by_rival: u32) -> u64 {
        let mut rejections = Rejections::default();
        for number in 0..1_000 {
            for (side, rejected) in [(Side::Cairn, by_cairn), (Side::Rival, by_rival)] {
                rejections.count(&Request {
                    side: Some(side),
                    is_passed: side == Side::Rival,
                    rejection: (number * 37 % 100 < rejected).then_some(kind),
                    ..Request::default()
                });
            }
        }
        assert_eq!(rejections.cairn.requests, 1_000);
        rejections.rival.rejected
    }

    #[test]
    fn rejections_favour_neither_side() {
        assert_eq!(misses_of_rival(Rejection::Caller, 5, 10), 0);
        assert_eq!(misses_of_rival(Rejection::Request, 0, 10), 0);
        assert_eq!(misses_of_rival(Rejection::Request, 5, 5), 50);
        assert!((40..=50).contains(&misses_of_rival(Rejection::Request, 5, 20)));
    }
}
