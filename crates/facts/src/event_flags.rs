//! The flags with which an engine publishes KV events, for messages.
//!
//! vLLM 0.36 and SGLang 1.0.1 bind `tcp://*:PORT` without ZeroMQ's IPv6 option, so they listen only on IPv4. vLLM sets the option for
//! `tcp://*:0` alone, and then reports the ports that it got. SGLang never sets it.

use cairn_index::EngineType;

use crate::dialects::dialect;

const RELAY: &str = "forward both event ports from IPv6 to IPv4 next to the engine: docs/connect.md#ipv6";
const FREE_PORTS: &str = "in the engine's --kv-events-config, write \"endpoint\":\"tcp://*:0\",\"replay_endpoint\":\"tcp://*:0\", \
                          and let Cairn read the ports from the engine: docs/connect.md#ipv6";

/// An engine, as far as its flags for events depend on it.
#[derive(Clone, Copy, Debug)]
pub struct EventFlags {
    engine_type: EngineType,
    is_ipv6: bool,
    can_choose_ports: bool,
}

impl EventFlags {
    /// For the engine whose events are read at the host of `address`, a URL or an endpoint.
    #[must_use]
    pub fn new(engine_type: EngineType, address: &str) -> Self {
        Self {
            engine_type,
            is_ipv6: address.contains("://["),
            can_choose_ports: dialect(engine_type).events.can_choose_ports,
        }
    }

    /// For an engine that doesn't report its sockets, and so needs ports that its operator knows.
    #[must_use]
    pub fn with_fixed_ports(self) -> Self {
        Self {
            can_choose_ports: false,
            ..self
        }
    }

    /// The endpoints for events and for their replay.
    #[must_use]
    pub fn endpoints(self) -> [&'static str; 2] {
        if self.is_ipv6 && self.can_choose_ports {
            ["tcp://*:0"; 2]
        } else {
            ["tcp://*:5557", "tcp://*:5657"]
        }
    }

    /// What follows "start the engine with".
    #[must_use]
    pub fn advice(self) -> String {
        let [events, replay] = self.endpoints();
        let flag = (dialect(self.engine_type).events.flag)(events, replay);
        if self.is_ipv6 && !self.can_choose_ports {
            format!("{flag}, and {RELAY}")
        } else {
            flag
        }
    }

    /// What to change if the engine has fixed ports; `None` unless its address is IPv6.
    #[must_use]
    pub fn ipv6_remedy(self) -> Option<&'static str> {
        self.is_ipv6
            .then_some(if self.can_choose_ports { FREE_PORTS } else { RELAY })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_needs_free_ports_or_a_relay() {
        for engine_type in [EngineType::Vllm, EngineType::Sglang, EngineType::Generic] {
            let ipv4 = EventFlags::new(engine_type, "http://10.0.0.7:8000");
            assert!(
                ipv4.advice()
                    .ends_with(r#""tcp://*:5557","replay_endpoint":"tcp://*:5657"}'"#)
            );
            assert_eq!(ipv4.ipv6_remedy(), None);
        }
        let [vllm, sglang] =
            [EngineType::Vllm, EngineType::Sglang].map(|own| EventFlags::new(own, "tcp://[fd00::7]:5557"));
        assert!(
            vllm.advice()
                .ends_with(r#""tcp://*:0","replay_endpoint":"tcp://*:0"}'"#)
        );
        for fixed in [sglang, vllm.with_fixed_ports()] {
            assert!(fixed.advice().contains("*:5557") && fixed.advice().ends_with(RELAY));
            assert_eq!(fixed.ipv6_remedy(), Some(RELAY));
        }
    }
}
