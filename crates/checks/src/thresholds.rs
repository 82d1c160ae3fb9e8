//! The limits from which checks report a fault. A limit that also changes how requests are routed is in `cairn-routing`.

use std::time::Duration;

/// Log entries by which a healthy follower may be behind when queried. A busy cluster writes some hundreds per second.
pub const ENTRIES_BEHIND_MAX: u64 = 2_000;
/// Elections after stalls from which a node counts as starved. One or two can follow from a paused virtual machine.
pub const STARVED_ELECTIONS_MIN: u32 = 3;
/// Age of a view in ms from which the router has lost the index. Frames arrive every second at least.
pub const VIEW_AGE_MS_MAX: u64 = 10_000;
/// Differences below this many seconds are normal: servers send the time in whole seconds, and responses take time.
pub const CLOCK_SKEW_S_MIN: f64 = 10.0;
/// Days before expiry from which a certificate is reported. Tools that renew certificates do so earlier.
pub const CERTIFICATE_DAYS_MIN: i64 = 14;
/// An engine that has cached this many blocks has almost certainly had a prompt as long as a file.
pub const WRITER_BLOCKS_MIN: u64 = 256;

/// Time over which a router judges its responses.
pub const RESPONSES_JUDGED_FOR: Duration = Duration::from_secs(60);
/// Fewer failed responses can be chance.
pub const FAILED_RESPONSES_MIN: u64 = 3;
/// The least share of failed responses that counts, in percent.
pub const FAILED_RESPONSES_PERCENT_MIN: u64 = 5;
/// Fewer broken connections among an engine's latest attempts can be chance.
pub const CUTS_MIN: u32 = 3;
/// Number of attempts among which cuts are counted: the bits of their history.
pub const CUTS_AMONG: u32 = u128::BITS;
/// The window of the alert on cut responses.
pub const CUTS_REPORTED_FOR: Duration = Duration::from_secs(300);
/// Number of consecutive failures from which a feature counts as failing.
pub const FEATURE_FAILURES_MIN: u64 = 3;
/// The cause may have been corrected if a feature wasn't needed for this long.
pub const FEATURE_FAILURES_REPORTED_FOR: Duration = Duration::from_secs(3_600);

/// A shorter wait in the queue is nothing to report.
pub const NOTABLE_WAIT: Duration = Duration::from_secs(5);
/// Fewer missed SLOs in a minute are chance.
pub const MISSED_SLOS_MIN: u64 = 10;
/// Time for which lost engines are reported, unless the pool regains its size.
pub const LOST_ENGINES_REPORTED_FOR: Duration = Duration::from_secs(3_600);
/// Fewer prompts whose prefill exceeds the TTFT SLO are chance.
pub const LONG_PROMPTS_MIN: u64 = 3;
/// The least share of such prompts that counts, in percent. The alert on missed SLOs has the same.
pub const LONG_PROMPTS_PERCENT_MIN: u64 = 10;
/// The least share of other traffic that counts, in percent of the engines' requests.
pub const OTHER_TRAFFIC_PERCENT_MIN: i64 = 15;
/// Fewer missed SLOs next to other traffic are chance.
pub const OTHER_TRAFFIC_MISSES_MIN: u64 = 3;
/// Time for which a request with an unknown objective is reported.
pub const UNKNOWN_OBJECTIVE_REPORTED_FOR: Duration = Duration::from_secs(60);
/// A request that an engine didn't get because it ignores the salt is reported for this time, so that a client that comes now and then keeps one finding open.
pub const IGNORED_SALT_REPORTED_FOR: Duration = Duration::from_secs(3_600);
/// Time in ms within which a new version of an adapter reaches all engines, and the router has read the engines.
pub const ADAPTER_UPDATE_MS: u64 = 15_000;

/// Identical engines differ by less than this factor.
pub const REVISION_SLOWER_FROM: f64 = 1.2;
/// A revision fails, or misses SLOs, clearly more often from this share of its requests.
pub const REVISION_FAILED_SHARE_MIN: f64 = 0.01;
/// That share must also be this multiple of the other revision's share.
pub const REVISION_FAILED_MULTIPLE_MIN: f64 = 3.0;
/// Empty peer fetches in a row from which a pair of workers is reported.
pub const EMPTY_PEER_FETCHES: u32 = 3;
