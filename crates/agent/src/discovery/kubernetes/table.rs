//! The Pods that match the configuration, merged from all selectors and namespaces.

use std::collections::{BTreeMap, BTreeSet};

use super::{EnginePod, PodState, shared_ports};
use crate::config::EngineConfig;

/// The engines of a Pod according to each matching query. Pools can name different ports, and the first query counts.
type Matches = BTreeMap<usize, Result<Vec<EngineConfig>, String>>;

/// All Pods that match at least one query. Queries are numbered from 0.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodTable {
    /// Pods by unique id.
    pods: BTreeMap<String, (EnginePod, Matches)>,
    /// Queries whose Pods aren't known yet.
    missing: BTreeSet<usize>,
    /// Each query that has had a result, in words.
    descriptions: BTreeMap<usize, String>,
    /// The current problem of each failing query.
    problems: BTreeMap<usize, String>,
}

impl PodTable {
    /// A table for `queries` queries, none of which has a result yet.
    #[must_use]
    pub fn new(queries: usize) -> Self {
        Self {
            missing: (0..queries).collect(),
            ..Self::default()
        }
    }

    /// Replaces the result of a query.
    pub fn replace(&mut self, query: usize, found: Vec<EnginePod>) {
        self.missing.remove(&query);
        self.problems.remove(&query);
        let found: BTreeMap<String, EnginePod> = found.into_iter().map(|pod| (pod.uid.clone(), pod)).collect();
        let gone: Vec<String> = self
            .pods
            .keys()
            .filter(|uid| !found.contains_key(*uid))
            .cloned()
            .collect();
        for uid in gone {
            self.remove(query, &uid);
        }
        for pod in found.into_values() {
            self.put(query, pod);
        }
    }

    /// Adds or changes a Pod that matches a query. Returns whether the agent has to act.
    pub fn put(&mut self, query: usize, mut pod: EnginePod) -> bool {
        let Some((known, matches)) = self.pods.get_mut(&pod.uid) else {
            let matches = Matches::from([(query, pod.engines.clone())]);
            self.pods.insert(pod.uid.clone(), (pod, matches));
            return true;
        };
        matches.insert(query, pod.engines.clone());
        if let Some(first) = matches.values().next() {
            pod.engines.clone_from(first);
        }
        // A deletion can't be undone. The update has an older version of the Pod, from a query that is behind.
        if known.state == PodState::Terminating && pod.state != PodState::Ended {
            pod.state = PodState::Terminating;
        }
        let changed = *known != pod;
        *known = pod;
        changed
    }

    /// Removes a Pod from the result of a query, because the Pod was deleted or the labels changed. Returns whether the
    /// agent has to act.
    pub fn remove(&mut self, query: usize, uid: &str) -> bool {
        let Some((known, matches)) = self.pods.get_mut(uid) else {
            return false;
        };
        matches.remove(&query);
        let Some(first) = matches.values().next() else {
            self.pods.remove(uid);
            return true;
        };
        let changed = known.engines != *first;
        known.engines.clone_from(first);
        changed
    }

    /// Records which Pods a query asks for.
    pub fn describe(&mut self, query: usize, description: String) {
        self.descriptions.insert(query, description);
    }

    /// Describes the queries, if all queries have a result and no Pod matches.
    #[must_use]
    pub fn no_match(&self) -> Option<String> {
        (self.is_complete() && self.pods.is_empty()).then(|| {
            let queries: Vec<&str> = self.descriptions.values().map(String::as_str).collect();
            format!("no Pod matches {}", queries.join(", or "))
        })
    }

    /// Sets or clears the problem of a query.
    pub fn set_problem(&mut self, query: usize, problem: Option<String>) {
        match problem {
            Some(problem) => self.problems.insert(query, problem),
            None => self.problems.remove(&query),
        };
    }

    /// Whether every query has had a result.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// The first current problem with the API.
    #[must_use]
    pub fn problem(&self) -> Option<&str> {
        self.problems.values().next().map(String::as_str)
    }

    /// A copy in which a Pod on the host's network lacks the engines of other Pods that name the same ports.
    #[must_use]
    pub fn with_own_ports(&self) -> Self {
        let mut table = self.clone();
        shared_ports::divide(table.pods.values_mut().map(|(pod, _)| pod));
        table
    }

    /// All Pods.
    pub fn pods(&self) -> impl Iterator<Item = &EnginePod> {
        self.pods.values().map(|(pod, _)| pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(uid: &str, state: PodState) -> EnginePod {
        EnginePod {
            name: format!("ns/{uid}"),
            uid: uid.to_owned(),
            node: "n".to_owned(),
            state,
            engines: Ok(vec![EngineConfig::at("http://127.0.0.1:1")]),
            note: None,
            deletion_cost: 0,
            hands_over: false,
            member: None,
            indexes: None,
        }
    }

    fn uids(table: &PodTable) -> BTreeSet<String> {
        table.pods().map(|pod| pod.uid.clone()).collect()
    }

    #[test]
    fn table_is_complete_after_the_first_result_of_every_query() {
        let mut table = PodTable::new(64);
        for query in 0..64 {
            assert!(!table.is_complete());
            table.replace(query, Vec::new());
        }
        assert!(table.is_complete());
    }

    #[test]
    fn terminating_pod_stays_so_when_an_older_version_arrives() {
        let mut table = PodTable::new(2);
        table.put(0, pod("a", PodState::Terminating));
        assert!(!table.put(1, pod("a", PodState::Ready)));
        assert_eq!(table.pods().next().unwrap().state, PodState::Terminating);
        table.put(1, pod("a", PodState::Ended));
        assert_eq!(table.pods().next().unwrap().state, PodState::Ended);
    }

    #[test]
    fn first_pool_of_a_pod_names_its_ports() {
        let (mut table, first) = (PodTable::new(2), pod("a", PodState::Ready));
        let second = EnginePod {
            engines: Ok(vec![EngineConfig::at("http://127.0.0.1:2")]),
            ..first.clone()
        };
        table.put(0, first.clone());
        assert!(!table.put(1, second.clone()));
        assert!(table.pods().eq([&first]));
        assert!(table.remove(0, "a"));
        assert!(table.pods().eq([&second]));
    }

    #[test]
    fn problems_are_kept_per_query() {
        let mut table = PodTable::new(2);
        table.set_problem(1, Some("no access".to_owned()));
        table.set_problem(0, None);
        assert_eq!(table.problem(), Some("no access"));
        table.replace(1, Vec::new());
        assert_eq!(table.problem(), None);
    }

    /// Compares the table with one set of Pods per query, over random changes.
    #[test]
    fn table_has_the_union_of_all_queries() {
        for seed in 1..200u64 {
            let mut random = seed;
            let mut next = |below: u64| {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                random % below
            };
            let mut table = PodTable::new(3);
            let mut model: Vec<BTreeSet<String>> = vec![BTreeSet::new(); 3];
            for step in 0..60 {
                let query = usize::try_from(next(3)).unwrap();
                let uid = format!("u{}", next(6));
                match next(4) {
                    0 => {
                        let found: BTreeSet<String> =
                            (0..6).filter(|_| next(2) == 0).map(|i| format!("u{i}")).collect();
                        table.replace(query, found.iter().map(|uid| pod(uid, PodState::Ready)).collect());
                        model[query] = found;
                    }
                    1 => {
                        table.remove(query, &uid);
                        model[query].remove(&uid);
                    }
                    _ => {
                        table.put(query, pod(&uid, PodState::Ready));
                        model[query].insert(uid);
                    }
                }
                let expected: BTreeSet<String> = model.iter().flatten().cloned().collect();
                assert_eq!(uids(&table), expected, "seed {seed}, step {step}");
            }
        }
    }
}
