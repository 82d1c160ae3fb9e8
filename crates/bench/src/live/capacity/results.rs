//! The measurements so far, and the results file.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use anyhow::Context;

use super::measurement::{Conditions, Measurement};
use crate::live::targets::Target;

/// Most bytes that are read of the file; 100,000 measurements fit.
const BYTES_MAX: u64 = 128 << 20;

/// All measurements, including the results of earlier commands.
#[derive(Default)]
pub struct Results {
    all: Vec<Measurement>,
    file: Option<File>,
}

impl Results {
    /// Reads or creates the file.
    pub fn open(path: Option<&Path>) -> anyhow::Result<Self> {
        let Some(path) = path else { return Ok(Self::default()) };
        let (name, mut text) = (path.display(), String::new());
        let file = File::options().read(true).append(true).create(true).open(path);
        let file = file.with_context(|| format!("cannot open {name}"))?;
        let read = (&file).take(BYTES_MAX).read_to_string(&mut text);
        read.with_context(|| format!("cannot read {name}"))?;
        let all = serde_json::Deserializer::from_str(&text)
            .into_iter()
            .collect::<Result<_, _>>();
        Ok(Self {
            all: all.with_context(|| format!("{name} holds something else than measurements; name another file"))?,
            file: Some(file),
        })
    }

    pub fn add(&mut self, measurements: Vec<Measurement>) -> anyhow::Result<()> {
        for measurement in measurements {
            if let Some(file) = &mut self.file {
                let line = serde_json::to_string(&measurement)? + "\n";
                file.write_all(line.as_bytes())
                    .context("cannot write to the file of --results")?;
            }
            self.all.push(measurement);
        }
        Ok(())
    }

    /// The runs of this version of a router under these conditions.
    pub fn of(&self, conditions: &Conditions, target: &Target<'_>) -> impl Iterator<Item = &Measurement> {
        let all = self.all.iter();
        all.filter(|one| one.conditions == *conditions && one.router == target.name && one.version == target.version)
    }
}
