//! Findings: a fault, the affected places, and the remedy.

/// How bad a finding is. The worst is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// Requests fail, or will fail with the next fault.
    Error,
    /// Requests are slower than necessary, because cached prefixes aren't found or not used.
    Warning,
    /// Costs nothing at the moment.
    Note,
}

impl Severity {
    /// Name in the output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }

    /// Whether the fault costs requests or cache hits.
    pub fn is_costly(self) -> bool {
        match self {
            Self::Error | Self::Warning => true,
            Self::Note => false,
        }
    }
}

/// A fault at one or several places.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    pub severity: Severity,
    /// Stable name of the fault, for scripts.
    pub check: String,
    /// A description of the fault.
    pub problem: String,
    /// The affected engines, nodes and routers.
    pub places: Vec<String>,
    /// The flag, key or command that corrects the fault.
    pub change: String,
}

/// All findings so far. Equal faults at several places are one finding.
#[derive(Default)]
pub struct Findings(Vec<Finding>);

impl Findings {
    /// Adds a fault at one place.
    pub fn add(
        &mut self,
        severity: Severity,
        check: &str,
        place: impl Into<String>,
        problem: impl Into<String>,
        change: impl Into<String>,
    ) {
        let (place, problem, change) = (place.into(), problem.into(), change.into());
        let same = self
            .0
            .iter_mut()
            .find(|known| known.check == check && known.problem == problem && known.change == change);
        match same {
            Some(known) => {
                if !known.places.contains(&place) {
                    known.places.push(place);
                }
            }
            None => self.0.push(Finding {
                severity,
                check: check.to_owned(),
                problem,
                places: vec![place],
                change,
            }),
        }
    }

    /// Sorts by severity, worst first, and then by the number of places.
    pub fn sorted(mut self) -> Vec<Finding> {
        self.0
            .sort_by_key(|finding| (finding.severity, std::cmp::Reverse(finding.places.len())));
        self.0
    }
}
