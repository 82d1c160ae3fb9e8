//! The roles, started through their own crates.

use std::path::Path;
use std::time::Duration;

use cairn_net::security::Security;
use cairn_telemetry::TelemetryConfig;
use serde_json::{Value, json};

use super::{Role, RunningRole, lenient};

/// `cairn index`.
pub struct IndexRole;

impl Role for IndexRole {
    const NAME: &'static str = "index";
    const THREADS: usize = 0;
    type Config = cairn_index_node::Config;
    type Running = cairn_index_node::Running;

    fn telemetry(config: &Self::Config) -> &TelemetryConfig {
        &config.telemetry
    }

    fn instance(config: &Self::Config) -> String {
        format!("{}/{}", config.cluster, config.node_id)
    }

    fn apply_environment(config: &mut Self::Config) -> anyhow::Result<()> {
        Ok(config.apply_environment()?)
    }

    fn security(config: &mut Self::Config) -> &mut Security {
        &mut config.security
    }

    fn tolerate(config: &mut Self::Config) {
        config.tolerate();
    }

    fn remove_followed(saved: &mut toml::Table) {
        // The log has the members of a running cluster.
        saved.remove("initial_members");
    }

    fn validate(config: &Self::Config) -> anyhow::Result<()> {
        Ok(config.validate()?)
    }

    fn check(config: Self::Config) -> anyhow::Result<()> {
        config.validate()?;
        config.security.load()?;
        Ok(())
    }

    async fn start(config: Self::Config) -> anyhow::Result<Self::Running> {
        Ok(cairn_index_node::start(config).await?)
    }
}

impl RunningRole for cairn_index_node::Running {
    fn ready(&self) -> Value {
        json!({"addr": self.address.to_string(), "ops": self.ops_address.map(|a| a.to_string())})
    }

    async fn failed(&mut self) -> anyhow::Error {
        match self.wait().await {
            Ok(()) => anyhow::anyhow!("the index node stopped unexpectedly"),
            Err(error) => anyhow::Error::new(error).context("the index node failed"),
        }
    }

    async fn stop(self, _grace: Duration) {
        cairn_index_node::Running::stop(self).await;
    }
}

/// `cairn agent`.
pub struct AgentRole;

impl Role for AgentRole {
    const NAME: &'static str = "agent";
    const THREADS: usize = 2;
    type Config = cairn_agent::Config;
    type Running = cairn_agent::Running;

    fn telemetry(config: &Self::Config) -> &TelemetryConfig {
        &config.telemetry
    }

    fn instance(config: &Self::Config) -> String {
        config.agent.id.clone()
    }

    fn security(config: &mut Self::Config) -> &mut Security {
        &mut config.security
    }

    fn tolerate(config: &mut Self::Config) {
        lenient::index_paths(&mut config.index);
        config.tolerate();
    }

    fn remove_followed(saved: &mut toml::Table) {
        // Agents and routers learn the index's members.
        saved.remove("index");
    }

    fn validate(config: &Self::Config) -> anyhow::Result<()> {
        Ok(config.validate()?)
    }

    fn check(config: Self::Config) -> anyhow::Result<()> {
        Ok(cairn_agent::check(config)?)
    }

    async fn start(config: Self::Config) -> anyhow::Result<Self::Running> {
        Ok(cairn_agent::start(config).await?)
    }
}

impl RunningRole for cairn_agent::Running {
    fn ready(&self) -> Value {
        json!({"agent": self.agent_id, "ops": self.ops.to_string()})
    }

    async fn failed(&mut self) -> anyhow::Error {
        self.wait().await;
        anyhow::anyhow!("all engine tasks of the agent stopped unexpectedly")
    }

    async fn stop(self, _grace: Duration) {
        cairn_agent::Running::stop(self).await;
    }
}

/// `cairn router`.
pub struct RouterRole;

impl Role for RouterRole {
    const NAME: &'static str = "router";
    // For the index feed and background tasks; requests run on the router's own I/O threads.
    const THREADS: usize = 2;
    type Config = cairn_router::Config;
    type Running = cairn_router::Running;

    fn telemetry(config: &Self::Config) -> &TelemetryConfig {
        &config.telemetry
    }

    fn instance(config: &Self::Config) -> String {
        if config.name.is_empty() {
            config.listen.clone()
        } else {
            config.name.clone()
        }
    }

    fn security(config: &mut Self::Config) -> &mut Security {
        &mut config.security
    }

    fn tolerate(config: &mut Self::Config) {
        lenient::index_paths(&mut config.index);
        config.warn_of_engines();
    }

    fn source_file(config: &Self::Config) -> Option<&Path> {
        (!config.source_file.is_empty()).then(|| config.source_file.as_ref())
    }

    fn remove_followed(saved: &mut toml::Table) {
        // The router itself reports a pool's pass-through, which needs a restart.
        for key in ["index", "tenant", "tenants_file", "pool", "queue"] {
            saved.remove(key);
        }
    }

    fn validate(config: &Self::Config) -> anyhow::Result<()> {
        Ok(config.validate()?)
    }

    fn check_settings(config: &Self::Config) -> anyhow::Result<()> {
        Ok(cairn_router::check_settings(config)?)
    }

    fn check(config: Self::Config) -> anyhow::Result<()> {
        Ok(cairn_router::check(&config)?)
    }

    async fn start(config: Self::Config) -> anyhow::Result<Self::Running> {
        Ok(cairn_router::start(config).await?)
    }
}

impl RunningRole for cairn_router::Running {
    fn ready(&self) -> Value {
        let mut ready = json!({"http": self.url(), "ops": self.ops_addr.map(|a| a.to_string())});
        for (name, address) in [("picker", self.picker_addr), ("picker_health", self.picker_health_addr)] {
            if let Some(address) = address {
                ready[name] = address.to_string().into();
            }
        }
        ready
    }

    async fn failed(&mut self) -> anyhow::Error {
        self.wait().await;
        anyhow::anyhow!("the router's HTTP server stopped unexpectedly")
    }

    async fn stop(self, _grace: Duration) {
        // Streams can last longer than `STOP_GRACE`, so `drain_grace_ms` in the configuration decides.
        cairn_router::Running::stop(self).await;
    }
}

/// `cairn engine`.
pub struct EngineRole;

impl Role for EngineRole {
    const NAME: &'static str = "engine";
    const THREADS: usize = 2;
    type Config = cairn_engine_sim::Config;
    type Running = cairn_engine_sim::Running;

    fn telemetry(config: &Self::Config) -> &TelemetryConfig {
        &config.telemetry
    }

    fn instance(config: &Self::Config) -> String {
        config.listen.to_string()
    }

    fn security(config: &mut Self::Config) -> &mut Security {
        &mut config.security
    }

    fn validate(config: &Self::Config) -> anyhow::Result<()> {
        Ok(config.validate()?)
    }

    fn check(config: Self::Config) -> anyhow::Result<()> {
        Ok(cairn_engine_sim::check(&config)?)
    }

    async fn start(config: Self::Config) -> anyhow::Result<Self::Running> {
        Ok(cairn_engine_sim::start_with(config, cairn_router::chat_completion_of).await?)
    }
}

impl RunningRole for cairn_engine_sim::Running {
    fn ready(&self) -> Value {
        json!({"http": self.url()})
    }

    async fn failed(&mut self) -> anyhow::Error {
        self.wait().await;
        anyhow::anyhow!("the simulated engine stopped unexpectedly")
    }

    async fn stop(self, _grace: Duration) {
        cairn_engine_sim::Running::stop(self).await;
    }
}

/// `cairn tier`.
pub struct TierRole;

impl Role for TierRole {
    const NAME: &'static str = "tier";
    const THREADS: usize = 0;
    type Config = cairn_tier::Config;
    type Running = cairn_tier::Running;

    fn telemetry(config: &Self::Config) -> &TelemetryConfig {
        &config.telemetry
    }

    fn instance(config: &Self::Config) -> String {
        config.listen.to_string()
    }

    fn security(config: &mut Self::Config) -> &mut Security {
        &mut config.security
    }

    fn validate(config: &Self::Config) -> anyhow::Result<()> {
        Ok(config.validate()?)
    }

    fn check(config: Self::Config) -> anyhow::Result<()> {
        Ok(cairn_tier::check(&config)?)
    }

    async fn start(config: Self::Config) -> anyhow::Result<Self::Running> {
        Ok(cairn_tier::start(config).await?)
    }
}

impl RunningRole for cairn_tier::Running {
    fn ready(&self) -> Value {
        json!({"redis": format!("redis://{}", self.address), "ops": self.ops.to_string()})
    }

    async fn failed(&mut self) -> anyhow::Error {
        self.wait().await;
        anyhow::anyhow!("the tier stopped unexpectedly")
    }

    async fn stop(self, _grace: Duration) {
        cairn_tier::Running::stop(self).await;
    }
}
