//! Finds the rows that sum up other rows, such as the last row "Total" of a spreadsheet.
//!
//! A word alone proves nothing, because a task may be called `sum`. Neither does a sum alone, because benchmarks have round lengths.
//! A row is left out if it has two of three signs: such a word, the sums of the rows above it, and a value that no request can have.

use std::collections::BTreeMap;

use super::error::TraceError;
use super::number;
use super::reading::Reading;

/// What spreadsheets call their rows of sums and of other statistics, in lower case.
const SUM_WORDS: [&str; 24] = [
    "total",
    "totals",
    "subtotal",
    "sum",
    "summary",
    "overall",
    "count",
    "min",
    "minimum",
    "max",
    "maximum",
    "median",
    "summe",
    "gesamt",
    "ergebnis",
    "gesamtergebnis",
    "somme",
    "suma",
    "totale",
    "totaal",
    "итого",
    "合计",
    "总计",
    "合計",
];
const MEAN_WORDS: [&str; 6] = ["average", "avg", "mean", "mittelwert", "moyenne", "平均"];
/// A longer text is content, and no label such as "Total (200 requests)".
const LABEL_BYTES_MAX: usize = 48;
const LABEL_WORDS_MAX: usize = 4;
/// Most labels of requests that are remembered.
const LABELS_MAX: usize = 1_000;
/// Fewest rows whose sums the last row is unlikely to have by chance.
const UNLABELLED_ROWS_MIN: u64 = 5;

/// The cells of a row that show whether it sums up others.
pub(super) struct RowSigns {
    line: usize,
    label: Option<RowLabel>,
    /// Prompt and output tokens, if they are whole numbers.
    counts: [Option<u64>; 2],
    /// The prompt tokens, if they have decimals.
    fraction: Option<f64>,
}

struct RowLabel {
    text: String,
    is_mean: bool,
}

/// The sums of the rows so far, and the rows that look like totals.
#[derive(Default)]
pub(super) struct TotalRows {
    /// The sums over this file, and over the rows below its last total.
    sums: [ColumnSums; 2],
    /// The number of rows that were left out, and the place of the first.
    left_out: Option<(usize, String)>,
    /// The labels that requests have, such as the name of a task. A label has a line if only that row has it, and has no time.
    ordinary_labels: BTreeMap<String, Option<usize>>,
    /// The line of the latest row, if it has the sums of all rows above it and counts as a request.
    last_with_sums: Option<usize>,
}

#[derive(Clone, Copy, Default)]
struct ColumnSums {
    rows: u64,
    tokens: [u64; 2],
}

impl RowSigns {
    pub(super) fn new<'a>(line: usize, mut cells: impl Iterator<Item = &'a str>, counts: [Option<&str>; 2]) -> Self {
        Self {
            line,
            label: cells.find_map(RowLabel::of),
            counts: counts.map(|text| number::whole(text?).ok()),
            fraction: counts[0].and_then(|text| number::time(text, false).ok()),
        }
    }

    fn place(&self) -> String {
        match &self.label {
            Some(label) => format!("line {}, {:?}", self.line, label.text),
            None => format!("line {}", self.line),
        }
    }
}

impl RowLabel {
    fn of(cell: &str) -> Option<Self> {
        if cell.len() > LABEL_BYTES_MAX {
            return None;
        }
        let words = || cell.split([' ', ':', '(', ')', '*']).filter(|word| !word.is_empty());
        let ends = [words().next()?, words().next_back()?].into_iter();
        let ends = ends.filter(|word| word.starts_with(char::is_alphabetic));
        let mut known = ends.map(str::to_lowercase);
        let word = known.find(|word| SUM_WORDS.contains(&word.as_str()) || MEAN_WORDS.contains(&word.as_str()))?;
        (words().count() <= LABEL_WORDS_MAX).then(|| Self {
            text: cell.trim().to_owned(),
            is_mean: MEAN_WORDS.contains(&word.as_str()),
        })
    }
}

impl ColumnSums {
    fn are_in(&self, row: &RowSigns) -> bool {
        let [input, output] = row.counts;
        self.rows > 1 && input == Some(self.tokens[0]) && output.is_none_or(|output| output == self.tokens[1])
    }

    fn have_mean_in(&self, row: &RowSigns) -> bool {
        let mean = self.tokens[0] as f64 / self.rows as f64;
        let mut readings = row.fraction.into_iter().chain(row.counts[0].map(|count| count as f64));
        self.rows > 1 && readings.any(|value| (value - mean).abs() < 1.0)
    }
}

impl TotalRows {
    /// Begins the sums of another file.
    pub(super) fn begin_file(&mut self) {
        self.sums = Default::default();
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let left_out = self
            .left_out
            .as_ref()
            .map(|(rows, first)| format!("{rows} rows that sum up other rows were left out (first in {first})"));
        let mut labels = self.ordinary_labels.iter();
        let labelled = labels.find_map(|(label, line)| Some(format!("line {}, {label:?}", (*line)?)));
        let last = self.last_with_sums.map(|line| format!("line {line}"));
        let doubtful = last.or(labelled).map(|place| {
            format!(
                "a row looks like a total of other rows, but counts as a request ({place}); remove it if it is none"
            )
        });
        [left_out, doubtful].into_iter().flatten()
    }

    fn leave_out(&mut self, row: &RowSigns) {
        self.left_out.get_or_insert_with(|| (0, row.place())).0 += 1;
        self.sums[1] = ColumnSums::default();
    }

    fn count(&mut self, row: &RowSigns) {
        let all = &self.sums[0];
        self.last_with_sums = (all.rows >= UNLABELLED_ROWS_MIN && all.are_in(row)).then_some(row.line);
        for sums in self.sums.iter_mut().filter(|_| row.counts[0].is_some()) {
            sums.rows += 1;
            for (sum, count) in sums.tokens.iter_mut().zip(row.counts) {
                *sum = sum.saturating_add(count.unwrap_or(0));
            }
        }
    }
}

impl Reading<'_> {
    /// Reads a row with `read`, unless the row sums up others.
    pub(super) fn unless_total(
        &mut self,
        row: &RowSigns,
        read: impl FnOnce(&mut Self) -> Result<(), TraceError>,
    ) -> Result<(), TraceError> {
        let is_new = |label: &&RowLabel| !self.totals.ordinary_labels.contains_key(&label.text);
        let label = row.label.as_ref().filter(is_new);
        let is_mean = label.is_some_and(|label| label.is_mean);
        let mut all_sums = self.totals.sums.iter();
        let has_sums = all_sums.any(|sums| sums.are_in(row) || (is_mean && sums.have_mean_in(row)));
        if has_sums && label.is_some() {
            self.totals.leave_out(row);
            return Ok(());
        }
        let requests = self.builder.rows.len();
        let result = read(self);
        let is_added = self.builder.rows.len() > requests;
        match result {
            Err(error) if !is_added && (has_sums || label.is_some()) => {
                self.incomplete.get_or_insert(error);
                self.totals.leave_out(row);
                return Ok(());
            }
            result => result?,
        }
        self.totals.count(row);
        let labels = &mut self.totals.ordinary_labels;
        if let Some(own) = row.label.as_ref().filter(|_| is_added && labels.len() < LABELS_MAX) {
            let is_doubtful = label.is_some() && self.clock.is_made_up();
            labels.insert(own.text.clone(), is_doubtful.then_some(row.line));
        }
        Ok(())
    }
}
