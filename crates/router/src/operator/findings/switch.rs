//! The changes that clients would see after a switch from the other router, with the setting that prevents each change.
//!
//! A warning stops `cairn trial` and `cairn policy`, because clients would notice as soon as Cairn routes. Anything else is a note.

use std::time::Instant;

use cairn_checks::Check;

use super::list::{Findings, NOTE, WARNING};
use crate::fleet::other_routers::OtherRouter;
use crate::fleet::other_routers::duties::Duty;
use crate::fleet::pool::Pool;
use crate::operator::Operator;
use crate::pipeline::choose::policies::{is_behind_other_router, stays_behind_other_router};
use crate::trial::ClientChange;

/// Examples that one finding names.
const NAMED_MAX: usize = 6;
const KEEP_CHECKS: &str = "set pass_through_checks_keys = true";
const KEEP_IN_FRONT: &str = "keep that router in front of Cairn (docs/switching.md)";
/// Tenants change what a trial has measured, so each remedy that names them says so.
const TENANTS_SPLIT_CACHES: &str = "Tenants have separate caches, while a trial without tenants measures one shared cache. \
    So give all tenants the same secret_file, or add them before the trial and the standby run";

pub(crate) fn changes(operator: &Operator, pool: &Pool) -> Vec<ClientChange> {
    let mut findings = Findings::default();
    check(operator, pool, &mut findings);
    findings.all.into_iter().filter_map(ClientChange::of).collect()
}

pub(super) fn check(operator: &Operator, pool: &Pool, findings: &mut Findings) {
    let other = operator.cluster.other_routers.of(Some(pool));
    let Some(other) = other.filter(|_| is_behind_other_router(&operator.config, Some(pool))) else {
        return;
    };
    let mut switch = Switch {
        operator,
        pool,
        other,
        stays_behind: stays_behind_other_router(&operator.config, Some(pool)),
        findings,
    };
    switch.keys();
    switch.engine_key();
    switch.rules();
    switch.models();
    switch.paths_and_origins();
}

struct Switch<'a> {
    operator: &'a Operator,
    pool: &'a Pool,
    other: &'a OtherRouter,
    /// Whether the other router keeps its duties after `cairn policy`.
    stays_behind: bool,
    findings: &'a mut Findings,
}

impl Switch<'_> {
    fn keys(&mut self) {
        let (preparer, denials) = (&self.operator.preparer, self.seen(Duty::DeniesCallers));
        let fact = match &denials {
            Some(statuses) => format!("checks API keys (status {statuses})"),
            None if self.seen(Duty::TakesKeys).is_some() => "may check the API keys that clients send".into(),
            None => return,
        };
        let later = format!(
            "{KEEP_IN_FRONT}, or give each key a [[tenant]] before you remove pass_through_url. {TENANTS_SPLIT_CACHES}"
        );
        let (is_immediate, effect, change) = match (
            preparer.other_router_checks_keys(),
            preparer.tenants.are_required(),
        ) {
            (true, true) => return,
            (false, _) if denials.is_none() => return,
            (false, true) => (
                true,
                "It gets the engines' key instead of the tenants' keys",
                KEEP_CHECKS,
            ),
            (false, false) => (true, "Cairn would serve the clients that it rejects", KEEP_CHECKS),
            (true, false) if !self.stays_behind => (
                true,
                "After `cairn policy`, Cairn would serve everybody",
                "set pass_through_checks_keys to true, or to false if it serves everybody too",
            ),
            (true, false) => (
                false,
                "Cairn serves only the clients that this router approves. That router's budgets and usage logs miss the requests that Cairn routes",
                later.as_str(),
            ),
        };
        self.add(Check::SwitchKeys, is_immediate, &format!("{fact}. {effect}"), change);
    }

    fn engine_key(&mut self) {
        let preparer = &self.operator.preparer;
        if self.pool.workers.iter().any(|worker| worker.engine.refuses_key()) {
            let fact = "may add the engines' API key, which Cairn lacks. Cairn's requests would get status 401";
            self.add(Check::SwitchEngineKey, true, fact, "set engine_api_key_file");
        } else if self.seen(Duty::AddsEngineKey).is_some() && !preparer.tenants.are_required() {
            let is_kept = self.stays_behind && preparer.other_router_checks_keys();
            let fact =
                "adds the engines' API key. Cairn adds it only for tenants, and for clients that this router approves";
            let later = format!(
                "before you remove pass_through_url, give the clients the engines' key or a [[tenant]]. {TENANTS_SPLIT_CACHES}"
            );
            self.add(
                Check::SwitchEngineKey,
                !is_kept,
                fact,
                if is_kept { &later } else { KEEP_CHECKS },
            );
        }
    }

    fn rules(&mut self) {
        if self.seen(Duty::LimitsRates).is_some() {
            let fact = "has quotas or rate limits, which don't count the requests that Cairn routes";
            let change = format!("{KEEP_IN_FRONT}. If its status 429 only means overload, add --accept-changes");
            self.add(
                Check::SwitchQuotas,
                self.operator.preparer.other_router_checks_keys(),
                fact,
                &change,
            );
        }
        if let Some(names) = self.seen(Duty::AddsHeader) {
            let fact = format!("adds response headers such as {names}, which the responses that Cairn routes lack");
            self.add(
                Check::SwitchHeaders,
                false,
                &fact,
                &format!("if clients read them, {KEEP_IN_FRONT}"),
            );
        }
        if let Some(statuses) = self.seen(Duty::RejectsRequests) {
            let fact = format!(
                "has rejected requests that seem valid (status {statuses}). Cairn would skip any rules about their content"
            );
            let change = format!("nothing if keys or engines were the cause; for guardrails, {KEEP_IN_FRONT}");
            self.add(Check::SwitchRules, false, &fact, &change);
        }
    }

    fn models(&mut self) {
        let (fleet, mut names) = (
            self.operator.cluster.fleet(),
            self.other.duties.examples(Duty::ServesModel, Instant::now()),
        );
        names.retain(|name| fleet.model(name).is_none());
        let Some(names) = listed(&names) else { return };
        let (effect, change) = match self.stays_behind {
            true => (
                "always pass through, and recordings and trials leave them out",
                "list each alias in `aliases` of its [[pool]]. For hosted models, keep that router",
            ),
            false => (
                "would get status 404 after `cairn policy`",
                "set policy = \"pass-through\" in the configuration",
            ),
        };
        let fact = format!("serves models that Cairn doesn't know: {names}. Their requests {effect}");
        self.add(Check::SwitchModels, !self.stays_behind, &fact, change);
    }

    fn paths_and_origins(&mut self) {
        if let Some(paths) = self.seen(Duty::ServesPath) {
            let fact = format!("serves paths that Cairn doesn't have, below {paths}. Trials leave their requests out");
            let change = "move those clients to Cairn's paths, before the configuration stops saying pass-through";
            self.add(Check::SwitchPaths, !self.stays_behind, &fact, change);
        }
        if let Some(paths) = self.seen(Duty::MayServePath) {
            let fact = format!("may have paths below {paths}, for which clients got Cairn's status 404");
            self.add(
                Check::SwitchLostPaths,
                false,
                &fact,
                "add those that clients need to pass_through_paths",
            );
        }
        if let Some(origins) = self.seen(Duty::MayAllowOrigin) {
            let fact = format!("may allow the web pages at {origins}, which Cairn doesn't");
            self.add(
                Check::SwitchOrigins,
                false,
                &fact,
                "add those that you trust to cors_origins",
            );
        }
    }

    fn seen(&self, duty: Duty) -> Option<String> {
        listed(&self.other.duties.examples(duty, Instant::now()))
    }

    /// A change is no longer ahead once the operator has switched.
    fn add(&mut self, check: Check, is_immediate: bool, fact: &str, change: &str) {
        let severity = if is_immediate && self.operator.passes_through(self.pool) {
            WARNING
        } else {
            NOTE
        };
        self.findings
            .add(severity, check, format!("{} {fact}", self.other.url), change);
    }
}

fn listed(examples: &[String]) -> Option<String> {
    let more = if examples.len() > NAMED_MAX { " and more" } else { "" };
    examples.chunks(NAMED_MAX).next().map(|named| named.join(", ") + more)
}
