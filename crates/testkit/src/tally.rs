//! The statistical figures of a search on new seeds, which the soak compares with the last release's.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

/// Counts how often new seeds miss a bound that has outliers.
///
/// A limit on such a count would fail by chance. So the test only counts, and `cargo xtask soak` judges.
pub struct Tally {
    file: PathBuf,
}

impl Tally {
    /// The tally in the file `CAIRN_<name>_TALLY`. The soak sets that variable for a search to which it gives new seeds.
    /// Without it, the test judges its seeds by itself.
    pub fn of_search(name: &str) -> Option<Self> {
        let file = std::env::var_os(format!("CAIRN_{name}_TALLY"))?;
        Some(Self::at(file.into()))
    }

    /// The tally in this file.
    pub fn at(file: PathBuf) -> Self {
        Self { file }
    }

    /// Counts one seed for a rule of the running test. Call it once for each seed, because the soak takes the counts for independent.
    pub fn count(&self, rule: &str, is_met: bool) {
        let thread = std::thread::current();
        self.count_across_tests(&format!("{}: {rule}", thread.name().unwrap()), is_met);
    }

    /// Like [`Self::count`], for a figure to which many tests add.
    pub fn count_across_tests(&self, figure: &str, is_met: bool) {
        let outcome = if is_met { "met" } else { "missed" };
        let mut file = File::options().create(true).append(true).open(&self.file).unwrap();
        // Other processes append too, so the line must be one write.
        file.write_all(format!("{outcome} {figure}\n").as_bytes()).unwrap();
    }
}
