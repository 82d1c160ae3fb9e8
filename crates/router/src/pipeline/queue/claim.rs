//! What a request may wait for: its tenant's share, its class, its target and its deadline.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use cairn_routing::{Claim, Micros};
use http::{HeaderMap, Method};

use crate::config::{QueueConfig, TargetsConfig, TenantConfig};
use crate::error::ApiError;
use crate::pipeline::queue::ttl::ttl_of;

/// Names a request's priority class.
pub(crate) const CLASS: &str = "x-cairn-class";
/// llm-d's headers, each with its earlier name.
const OBJECTIVE: [&str; 2] = ["x-llm-d-inference-objective", "x-gateway-inference-objective"];
const FAIRNESS_ID: [&str; 2] = ["x-llm-d-inference-fairness-id", "x-gateway-inference-fairness-id"];
/// Headers in which the SDKs of OpenAI and Anthropic name their timeout, in seconds.
const TIMEOUT: [&str; 2] = ["x-stainless-read-timeout", "x-stainless-timeout"];
/// The header in which these SDKs count their earlier attempts.
const RETRY_COUNT: &str = "x-stainless-retry-count";
/// The header in which Envoy names its limit for the whole response, in ms. No keep-alive extends that limit.
const GATEWAY_TIMEOUT: &str = "x-envoy-expected-rq-timeout-ms";
/// Last parts of the paths that an engine answers without its scheduler.
const WITHOUT_GPU: [&str; 9] = [
    "tokenize",
    "detokenize",
    "count_tokens",
    "input_tokens",
    "render",
    "derender",
    "cancel",
    "parse_function_call",
    "separate_reasoning",
];

/// Whether a request to a path that the router doesn't read may take a sequence slot or time on a GPU.
pub(crate) fn needs_gpu(method: &Method, path: &str) -> bool {
    let last = path.trim_end_matches('/').rsplit('/').next();
    method == Method::POST && !last.is_some_and(|last| WITHOUT_GPU.contains(&last))
}

/// The time after which the client gives up. SDKs write words such as `None` if they never do.
pub(crate) fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let seconds = |name: &&str| headers.get(*name)?.to_str().ok()?.trim().parse::<f64>().ok();
    let seconds = TIMEOUT.iter().find_map(seconds).filter(|seconds| *seconds > 0.0)?;
    Duration::try_from_secs_f64(seconds).ok()
}

/// The `InferenceObjective` that a request names.
pub(crate) fn objective_of(headers: &HeaderMap) -> Option<&str> {
    first_value(headers, OBJECTIVE)
}

/// Whether a request has a fairness id that the router follows.
pub(crate) fn has_fairness_id(config: &QueueConfig, headers: &HeaderMap) -> bool {
    config.trust_headers && first_value(headers, FAIRNESS_ID).is_some()
}

/// Whether a request's `service_tier` may select its class, because no header does.
pub(crate) fn tier_may_decide(config: &QueueConfig, headers: &HeaderMap) -> bool {
    !config.service_tiers.is_empty()
        && !headers.contains_key(CLASS)
        && objective_or_tier(config, (headers, None)).is_none()
}

/// The value under a header's current or earlier name. As in llm-d, an empty value doesn't hide the other one.
fn first_value<'a>(headers: &'a HeaderMap, names: [&str; 2]) -> Option<&'a str> {
    let values = names.into_iter().filter_map(|name| headers.get(name)?.to_str().ok());
    values.map(str::trim).find(|value| !value.is_empty())
}

/// The name and number of the class that a tenant's key decides.
fn class_of_key<'a>(config: &'a QueueConfig, tenant: Option<&TenantConfig>) -> Option<(&'a str, i32)> {
    let name = tenant.map(|tenant| &tenant.class).filter(|name| !name.is_empty())?;
    config
        .classes
        .get_key_value(name)
        .map(|(name, class)| (name.as_str(), *class))
}

/// The headers of a request, and the name of the class that its `service_tier` selects.
pub(crate) type ClassSources<'a> = (&'a HeaderMap, Option<&'a str>);

/// The name of the class that a `service_tier` selects, if that class exists.
pub(crate) fn class_of_tier<'a>(config: &'a QueueConfig, tier: &str) -> Option<&'a str> {
    let name = config.service_tiers.get(tier)?;
    config.classes.contains_key(name).then_some(name)
}

/// The class that a request names without `x-cairn-class`. A gateway's objective comes before the client's tier.
fn objective_or_tier<'a>(config: &QueueConfig, (headers, of_tier): ClassSources<'a>) -> Option<&'a str> {
    let objective = if config.trust_headers {
        objective_of(headers)
    } else {
        None
    };
    objective.or(of_tier)
}

/// The name of the `class` that a request has got. `None` if it has named another one, or none that exists.
pub(crate) fn class_name<'a>(
    config: &'a QueueConfig,
    sources @ (headers, _): ClassSources<'_>,
    tenant: Option<&TenantConfig>,
    class: i32,
) -> Option<&'a str> {
    if let Some((name, _)) = class_of_key(config, tenant).filter(|(_, own)| *own == class) {
        return Some(name);
    }
    let named = match headers.get(CLASS) {
        Some(named) => named.to_str().ok()?.trim(),
        None => objective_or_tier(config, sources)?,
    };
    let (name, priority) = config.classes.get_key_value(named)?;
    (*priority == class).then_some(name)
}

/// What a request's response lets the router send to a client that waits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Filler {
    /// Lines between the events of a stream.
    Lines,
    /// Whitespace before JSON.
    Whitespace,
    Nothing,
}

/// The claim of a request whose body has `bytes`, and its own targets: those that it has `sent`, or those of its class.
pub(crate) fn claim_of(
    config: &QueueConfig,
    sources @ (headers, _): ClassSources<'_>,
    sent: TargetsConfig,
    tenant: Option<&TenantConfig>,
    filler: Filler,
    bytes: usize,
) -> Result<(Claim, TargetsConfig), ApiError> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default().trim());
    let trusted = |names: [&str; 2]| config.trust_headers.then(|| first_value(headers, names)).flatten();
    let named = (!config.classes.is_empty()).then(|| text(CLASS)).flatten();
    let of_key = class_of_key(config, tenant);
    let class = match named.map(|name| config.classes.get(name)) {
        Some(Some(class)) => *class,
        Some(None) => {
            let names: Vec<&str> = config.classes.keys().map(String::as_str).collect();
            return Err(ApiError::invalid(
                "unknown_class",
                format!("{CLASS} must be one of: {}", names.join(", ")),
            ));
        }
        // As in llm-d, an unknown objective has the default priority.
        None => objective_or_tier(config, sources)
            .and_then(|name| config.classes.get(name).copied())
            .unwrap_or(of_key.map_or(0, |(_, class)| class)),
    };
    let highest = tenant.map_or(if config.trust_headers { i32::MAX } else { 0 }, |tenant| {
        tenant.highest_class.max(of_key.map(|(_, class)| class)).unwrap_or(0)
    });
    // Whoever may not have a class doesn't get its targets either.
    let name = if class <= highest {
        named.or_else(|| objective_or_tier(config, sources))
    } else {
        None
    };
    let of_key = of_key.filter(|(_, own)| *own == class.min(highest));
    let of_class = of_key
        .map(|(name, _)| name)
        .or(name)
        .and_then(|name| config.class_targets.get(name).copied())
        .unwrap_or_default();
    // No header replaces the SLOs that a key decides.
    let unless_fixed = |sent: Option<u64>, fixed: Option<u64>| {
        if of_key.is_some() && fixed.is_some() {
            None
        } else {
            sent
        }
    };
    let sent = TargetsConfig {
        target_ttft_ms: unless_fixed(sent.target_ttft_ms, of_class.target_ttft_ms),
        target_tpot_ms: unless_fixed(sent.target_tpot_ms, of_class.target_tpot_ms),
    };
    let own = TargetsConfig {
        target_ttft_ms: sent.target_ttft_ms.or(of_class.target_ttft_ms),
        target_tpot_ms: sent.target_tpot_ms.or(of_class.target_tpot_ms),
    };
    let targets = own.over(config.targets());
    let number = |fairness_id: Option<&str>| {
        let mut hasher = DefaultHasher::new();
        (tenant.map(|tenant| &tenant.name), fairness_id).hash(&mut hasher);
        hasher.finish()
    };
    let claim = Claim {
        tenant: number(trusted(FAIRNESS_ID)),
        owner: number(if tenant.is_none() { trusted(FAIRNESS_ID) } else { None }),
        weight: tenant.map_or(1, |tenant| tenant.weight),
        class: class.min(highest),
        urgency: 0,
        ttft_slo: targets.first_token,
        tpot_slo: targets.output_token,
        // As in llm-d, only these classes are refused for a target.
        is_sheddable: class.min(highest) < 0 && sent.target_ttft_ms.is_some(),
        deadline: (config.deadline_ms > 0).then(|| Micros::from_ms(config.deadline_ms)),
        is_unrecognised: false,
        is_retry: false,
        waited: Micros(0),
        max_wait: Micros::from_ms(config.max_wait_ms),
        may_pass_held: false,
        bytes: bytes as u64,
    };
    Ok((with_longest_hold(claim, config, headers, filler), own))
}

/// Limits the hold for the working set to the time for which the client can wait.
fn with_longest_hold(claim: Claim, config: &QueueConfig, headers: &HeaderMap, filler: Filler) -> Claim {
    let silent_wait = Micros::from_ms(config.max_silent_wait_ms);
    let number = |name| {
        headers
            .get(name)?
            .to_str()
            .ok()?
            .trim()
            .parse::<u32>()
            .ok()
            .filter(|number| *number > 0)
    };
    let claim = match filler {
        Filler::Lines => claim,
        Filler::Whitespace if config.keeps_json_alive() => {
            let timeout = timeout_of(headers).into_iter().chain(ttl_of(config, headers)).min();
            let timeout = timeout.map(|time| Micros::from_seconds(time.as_secs_f64()));
            let claim = claim.kept_alive(silent_wait, timeout);
            match number(RETRY_COUNT) {
                // An error may have broken the connection of the last attempt. This attempt has to get that error with its status.
                Some(_) => claim.held_at_most(silent_wait),
                None => claim,
            }
        }
        Filler::Whitespace | Filler::Nothing => Claim {
            max_wait: silent_wait,
            ..claim
        },
    };

    match number(GATEWAY_TIMEOUT) {
        // The other half is for the response. Any client can send the header, so it doesn't shorten the silent wait.
        Some(timeout_ms) => claim.held_at_most(Micros::from_ms(u64::from(timeout_ms) / 2).max(silent_wait)),
        None => claim,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_positive_number_is_a_timeout() {
        let timeout = |value: &str| {
            timeout_of(
                &[(TIMEOUT[0].parse().unwrap(), value.parse().unwrap())]
                    .into_iter()
                    .collect(),
            )
        };
        assert_eq!(timeout(" 2.5"), Some(Duration::from_millis(2_500)));
        for value in ["None", "NOT_GIVEN", "", "0", "-1", "NaN", "inf", "1e300"] {
            assert_eq!(timeout(value), None, "{value}");
        }
    }

    #[test]
    fn hold_without_a_stream_lasts_while_the_client_can_wait() {
        let ttl = "x-llm-d-inference-ttl";
        for (settings, header, seconds) in [
            ("", None, 3_600),
            ("", Some((TIMEOUT[0], "600")), 450),
            ("", Some((TIMEOUT[1], "60")), 45),
            ("", Some((TIMEOUT[0], "5")), 45),
            ("", Some((TIMEOUT[0], "1e15")), 3_600),
            ("", Some((RETRY_COUNT, "0")), 3_600),
            ("", Some((RETRY_COUNT, "1")), 45),
            ("", Some((ttl, "100s")), 3_600),
            ("trust_headers = true", Some((ttl, "100s")), 75),
            ("deadline_ms = 120000", Some((TIMEOUT[0], "600")), 90),
            ("max_wait_ms = 30000", None, 45),
            ("max_silent_wait_ms = 7200000", Some((TIMEOUT[0], "600")), 7_200),
            ("max_silent_wait_ms = 25000", None, 3_600),
            ("max_silent_wait_ms = 5000", None, 5),
            (
                "max_silent_wait_ms = 5000\nkeep_alive_without_stream = true",
                None,
                3_600,
            ),
            ("keep_alive_without_stream = false", None, 45),
            ("keep_alive_after_ms = 0\nkeep_alive_without_stream = true", None, 45),
        ] {
            let config: QueueConfig = toml::from_str(settings).unwrap();
            let headers = header.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let headers: HeaderMap = headers.into_iter().collect();
            let hold_ms = |filler| {
                let claim = claim_of(&config, (&headers, None), TargetsConfig::default(), None, filler, 0);
                claim.unwrap().0.max_wait.0 / 1_000
            };
            assert_eq!(hold_ms(Filler::Whitespace), seconds * 1_000, "{settings} {header:?}");
            assert_eq!(hold_ms(Filler::Lines), config.max_wait_ms);
            assert_eq!(hold_ms(Filler::Nothing), config.max_silent_wait_ms);
        }
    }

    #[test]
    fn hold_leaves_half_of_a_gateways_timeout() {
        let config = QueueConfig::default();
        for (timeout_ms, seconds) in [
            ("600000", 300),
            ("15000", 45),
            ("86400000", 3_600),
            ("0", 3_600),
            ("-1", 3_600),
        ] {
            let headers = HeaderMap::from_iter([(GATEWAY_TIMEOUT.parse().unwrap(), timeout_ms.parse().unwrap())]);
            for (filler, seconds) in [
                (Filler::Lines, seconds),
                (Filler::Whitespace, seconds),
                (Filler::Nothing, 45),
            ] {
                let (claim, _) =
                    claim_of(&config, (&headers, None), TargetsConfig::default(), None, filler, 0).unwrap();
                assert_eq!(
                    claim.max_wait,
                    Micros::from_ms(seconds * 1_000),
                    "{timeout_ms} {filler:?}"
                );
            }
        }
    }

    #[test]
    fn headers_count_only_as_far_as_they_are_trusted() {
        let mut config = QueueConfig {
            classes: [("high".to_owned(), 10), ("low".to_owned(), -10)].into(),
            ..QueueConfig::default()
        };
        let tenant: TenantConfig =
            toml::from_str("name = 't'\napi_key_file = 'k'\nhighest_class = 5\nweight = 3").unwrap();
        let claim = |config: &QueueConfig, tenant, sent: &[(&'static str, &'static str)]| {
            let headers = sent
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            claim_of(
                config,
                (&headers.collect(), None),
                TargetsConfig::default(),
                tenant,
                Filler::Lines,
                0,
            )
            .map(|(claim, _)| claim)
        };
        let of_gateway = [(OBJECTIVE[0], ""), (OBJECTIVE[1], "high"), (FAIRNESS_ID[0], "a")];
        let plain = claim(&config, None, &[]).unwrap();
        assert_eq!(claim(&config, None, &of_gateway).unwrap(), plain);
        let class = |tenant, name| claim(&config, tenant, &[(CLASS, name)]).map(|claim| claim.class).ok();
        assert_eq!(
            [
                class(None, "high"),
                class(None, "low"),
                class(Some(&tenant), "high"),
                class(None, "x")
            ],
            [Some(0), Some(-10), Some(5), None]
        );
        config.trust_headers = true;
        let trusted = claim(&config, None, &of_gateway).unwrap();
        assert_eq!((trusted.class, trusted.deadline), (10, None));
        assert!(trusted.tenant != plain.tenant && trusted.owner != plain.owner);
        let owner = |sent| claim(&config, Some(&tenant), sent).unwrap().owner;
        assert_eq!(owner(&of_gateway), owner(&[]));
    }

    #[test]
    fn service_tier_selects_a_class_within_the_limits() {
        let mut config: QueueConfig = toml::from_str(
            "classes = { high = 10, low = -10, flex = -5 }\nclass_targets.high.target_ttft_ms = 500\n\
             service_tiers = { priority = 'high', scale = 'low', default = 'gone' }",
        )
        .unwrap();
        let tenant = |more: &str| -> TenantConfig {
            toml::from_str(&format!("name = 't'\napi_key_file = 'k'\n{more}")).unwrap()
        };
        let got = |config: &QueueConfig, tenant: Option<TenantConfig>, tier, header: Option<(&str, &str)>| {
            let headers = header.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let headers: HeaderMap = headers.into_iter().collect();
            let sources = (&headers, class_of_tier(config, tier));
            let (claim, _) = claim_of(
                config,
                sources,
                TargetsConfig::default(),
                tenant.as_ref(),
                Filler::Lines,
                0,
            )
            .unwrap();
            let name = class_name(config, sources, tenant.as_ref(), claim.class).map(str::to_owned);
            (claim.class, claim.ttft_slo.is_some(), name.unwrap_or_default())
        };
        for (tenant, tier, header, (class, has_slo, name)) in [
            (Some(tenant("highest_class = 10")), "priority", None, (10, true, "high")),
            (Some(tenant("highest_class = 5")), "priority", None, (5, false, "")),
            (Some(tenant("class = 'low'")), "priority", None, (-10, false, "low")),
            (Some(tenant("class = 'high'")), "scale", None, (-10, false, "low")),
            (Some(tenant("class = 'high'")), "auto", None, (10, true, "high")),
            (None, "priority", None, (0, false, "")),
            (None, "scale", Some((CLASS, "flex")), (-5, false, "flex")),
            // Neither a class with the tier's name nor a missing class changes anything.
            (None, "flex", None, (0, false, "")),
            (None, "default", None, (0, false, "")),
        ] {
            assert_eq!(
                got(&config, tenant, tier, header),
                (class, has_slo, name.to_owned()),
                "{tier}"
            );
        }
        config.trust_headers = true;
        assert_eq!(got(&config, None, "priority", None).0, 10);
        assert_eq!(got(&config, None, "priority", Some((OBJECTIVE[0], "low"))).0, -10);
    }

    #[test]
    fn only_a_negative_class_is_shed_and_only_for_a_sent_target() {
        let config = QueueConfig {
            classes: [("high".to_owned(), 10), ("low".to_owned(), -10)].into(),
            target_ttft_ms: 900,
            trust_headers: true,
            ..QueueConfig::default()
        };
        for (class, target_ttft_ms, expected) in [
            ("high", Some(5), (5, false)),
            ("low", Some(5), (5, true)),
            ("low", None, (900, false)),
        ] {
            let headers = [(CLASS.parse().unwrap(), class.parse().unwrap())].into_iter().collect();
            let sent = TargetsConfig {
                target_ttft_ms,
                target_tpot_ms: None,
            };
            let (claim, _) = claim_of(&config, (&headers, None), sent, None, Filler::Lines, 0).unwrap();
            assert_eq!(
                (claim.ttft_slo, claim.is_sheddable),
                (Some(Micros::from_ms(expected.0)), expected.1)
            );
            assert_eq!(class_name(&config, (&headers, None), None, claim.class), Some(class));
            assert_eq!(class_name(&config, (&headers, None), None, 0), None);
        }
    }
}
