//! What a request may wait for: its tenant's share, its class and its deadline.

use std::hash::{DefaultHasher, Hash, Hasher};

use cairn_routing::{Claim, Micros};
use http::HeaderMap;

use crate::config::{QueueConfig, TenantConfig};
use crate::error::ApiError;

const CLASS: &str = "x-cairn-class";
/// llm-d's headers, each with its earlier name.
const OBJECTIVE: [&str; 2] = ["x-llm-d-inference-objective", "x-gateway-inference-objective"];
const FAIRNESS_ID: [&str; 2] = ["x-llm-d-inference-fairness-id", "x-gateway-inference-fairness-id"];
const DEADLINE: [&str; 2] = ["x-llm-d-slo-ttft-ms", "x-slo-ttft-ms"];

/// The claim of a request whose body has `bytes`.
pub(crate) fn claim_of(
    config: &QueueConfig,
    headers: &HeaderMap,
    tenant: Option<&TenantConfig>,
    is_streamed: bool,
    bytes: usize,
) -> Result<Claim, ApiError> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default().trim());
    let trusted = |names: [&str; 2]| names.into_iter().filter(|_| config.trust_headers).find_map(text);
    let named = (!config.classes.is_empty()).then(|| text(CLASS)).flatten();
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
        None => trusted(OBJECTIVE)
            .and_then(|name| config.classes.get(name).copied())
            .unwrap_or(0),
    };
    let highest = tenant.map_or(if config.trust_headers { i32::MAX } else { 0 }, |tenant| {
        tenant.highest_class
    });
    let deadline_ms = match trusted(DEADLINE).map(str::parse::<f64>) {
        None => config.deadline_ms,
        Some(Ok(ms)) if ms >= 0.0 => ms.ceil() as u64,
        Some(_) => {
            return Err(ApiError::invalid(
                "invalid_value",
                format!("{} must be a number of milliseconds", DEADLINE[0]),
            ));
        }
    };
    let number = |fairness_id: Option<&str>| {
        let mut hasher = DefaultHasher::new();
        (tenant.map(|tenant| &tenant.name), fairness_id).hash(&mut hasher);
        hasher.finish()
    };
    Ok(Claim {
        tenant: number(trusted(FAIRNESS_ID)),
        owner: number(trusted(FAIRNESS_ID).filter(|_| tenant.is_none())),
        weight: tenant.map_or(1, |tenant| tenant.weight),
        class: class.min(highest),
        deadline: (deadline_ms > 0).then(|| Micros::from_ms(deadline_ms)),
        max_wait: Micros::from_ms(if is_streamed {
            config.max_wait_ms
        } else {
            config.max_silent_wait_ms
        }),
        bytes: bytes as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
            claim_of(config, &headers.collect(), tenant, true, 0)
        };
        let of_gateway = [(OBJECTIVE[1], "high"), (FAIRNESS_ID[0], "a"), (DEADLINE[0], "1500")];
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
        assert_eq!((trusted.class, trusted.deadline), (10, Some(Micros::from_ms(1_500))));
        assert!(trusted.tenant != plain.tenant && trusted.owner != plain.owner);
        let owner = |sent| claim(&config, Some(&tenant), sent).unwrap().owner;
        assert_eq!(owner(&of_gateway), owner(&[]));
        assert!(claim(&config, None, &[(DEADLINE[1], "NaN")]).is_err());
    }
}
