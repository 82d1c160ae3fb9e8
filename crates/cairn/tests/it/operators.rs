//! `cairn doctor` and the other commands of operators, on running clusters.

mod commands;
mod doctor;
mod fake_index;
mod faulty_events;
mod recovery;

use cairn_testkit::free_port;
use serde_json::Value;

use crate::support::{cairn, words};

/// The result of `cairn doctor`.
pub struct Report {
    pub code: i32,
    pub json: Value,
}

impl Report {
    /// Runs `cairn doctor --json ARGS`.
    pub fn of(args: &[&str]) -> Self {
        // Without `--router`, the command would otherwise read whatever listens on the default port.
        let no_router = format!("http://127.0.0.1:{}", free_port());
        let output = cairn(&words("doctor --json", args))
            .env("CAIRN_ROUTER", no_router)
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        Self {
            code: output.status.code().unwrap(),
            json: serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {errors}")),
        }
    }

    /// The faults at a place, each with the name of the check and what to change.
    pub fn at(&self, place: &str) -> Vec<(&str, &str)> {
        let findings = self.json["findings"].as_array().unwrap().iter();
        let here = findings.filter(|finding| {
            let places = finding["where"].as_array().unwrap();
            places.iter().any(|known| known.as_str().unwrap().starts_with(place))
        });
        here.map(|finding| (finding["check"].as_str().unwrap(), finding["change"].as_str().unwrap()))
            .collect()
    }
}
