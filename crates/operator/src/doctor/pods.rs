//! Pods that agents don't find or can't use.

use cairn_checks::{Check, Severity};

use super::finding::Findings;
use super::fleet::Fleet;

/// Repeats the agents' reports about Pods.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    // An agent on a node without engines is normal while other nodes have some.
    let is_empty = fleet.index.iter().all(|index| index.workers.is_empty());
    for agent in &fleet.agents {
        let status = &agent.status["kubernetes"];
        if let Some(problem) = status["trouble"].as_str() {
            let change = "correct the agent's [kubernetes], or its rights";
            findings.add(Severity::Warning, Check::Kubernetes, &*agent.url, problem, change);
        } else if let Some(problem) = status["note"].as_str().filter(|_| is_empty) {
            let change = "name the engines' labels in `kubernetes.selectors` (`engines.selectors` in the chart), or check the \
                          selector of their InferencePool";
            findings.add(Severity::Warning, Check::NoPod, &*agent.url, problem, change);
        }
        if let Some(problem) = agent.status["deletion_cost_trouble"].as_str() {
            let change = "correct the agent's rights, or switch `kubernetes.deletion_cost` off";
            findings.add(Severity::Warning, Check::DeletionCost, &*agent.url, problem, change);
        }
        let pods = status["pods"].as_object().into_iter().flatten();
        for (name, pod) in pods.filter(|(_, pod)| pod["state"] == "ready") {
            if let Some(problem) = pod["trouble"].as_str().or(pod["note"].as_str()) {
                let change = "change the Pod, or the agent's [kubernetes]";
                findings.add(Severity::Note, Check::Pod, format!("Pod {name}"), problem, change);
            }
        }
    }
}
