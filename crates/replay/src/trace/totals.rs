//! Finds the rows that sum up other rows, such as the last row "Total" of a spreadsheet.
//!
//! A word alone proves nothing, because a task may be called `sum`. Neither does the sum of a few rows, because benchmarks have round
//! lengths. So a row is left out only if it has several signs.

use std::collections::BTreeMap;

use super::clock::REQUESTS_MIN;
use super::date::parse_date_time;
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
/// Most rows of statistics, such as "Max", that follow each other.
const STATISTICS_MAX: usize = 16;
/// Most rows in a note.
const SHOWN_MAX: usize = 6;
/// Fewest rows whose sums the last row is unlikely to have by chance.
const UNLABELLED_ROWS_MIN: u64 = 5;
/// Largest relative error of a sum of times that a spreadsheet has rounded.
const ROUNDING_MAX: f64 = 0.01;

/// The cells of a row that show whether it sums up others.
pub(super) struct RowSigns {
    line: usize,
    label: Option<RowLabel>,
    /// Prompt and output tokens, if they are whole numbers.
    counts: [Option<u64>; 2],
    /// The prompt tokens of a labelled row, read with decimals.
    fraction: Option<f64>,
    /// Whether a labelled row has a date with a time of day, as a request has.
    has_date: bool,
    /// The row's time, if that is a number.
    time: Option<f64>,
}

struct RowLabel {
    text: String,
    is_mean: bool,
}

/// The sums of the rows so far, and the rows that look like totals.
#[derive(Default)]
pub(super) struct TotalRows {
    /// The sums over this file, over the rows below its last total, and over the rows without a new label, such as "Max".
    sums: [ColumnSums; 3],
    /// The number of rows that were left out, and the place of the first.
    left_out: Option<(usize, String)>,
    /// The labels that requests have, such as the name of a task. A label has a line if only that row has it, and has no time.
    ordinary_labels: BTreeMap<String, Option<usize>>,
    /// The line of the latest row, if it has the sums of all rows above it and counts as a request.
    last_with_sums: Option<usize>,
    /// The labels of the rows that were left out since the last request.
    latest_labels: Vec<String>,
    /// The latest numeric time of a request in this file, and the longest step between two such times, in either direction.
    latest_time: Option<f64>,
    longest_step: f64,
}

#[derive(Clone, Copy, Default)]
struct ColumnSums {
    rows: u64,
    tokens: [u64; 2],
    longest_input: u64,
    time: f64,
}

impl RowSigns {
    pub(super) fn new<'a>(
        line: usize,
        cells: impl Iterator<Item = &'a str>,
        counts: [Option<&str>; 2],
        time: Option<&str>,
    ) -> Self {
        let cells = Vec::from_iter(cells);
        let label = cells.iter().copied().find_map(RowLabel::of);
        Self {
            line,
            has_date: label.is_some()
                && cells
                    .iter()
                    .copied()
                    .any(|cell| matches!(parse_date_time(cell), Some(Ok(_)))),
            time: time.and_then(|text| number::time(text, false).ok()),
            counts: counts.map(|text| number::whole(text?).ok()),
            fraction: label
                .as_ref()
                .and(counts[0])
                .and_then(|text| number::time(text, false).ok()),
            label,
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
        // Most cells are numbers or dates, which have no three letters.
        let letters = cell
            .bytes()
            .filter(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii());
        if cell.len() > LABEL_BYTES_MAX || letters.count() < 3 {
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

    /// Whether the row has the sums of at least `REQUESTS_MIN` rows of different lengths, which chance does not explain.
    fn are_certainly_in(&self, row: &RowSigns) -> bool {
        self.are_in(row) && row.counts[1].is_some() && self.rows >= REQUESTS_MIN as u64 && self.lengths_differ()
    }

    fn lengths_differ(&self) -> bool {
        self.longest_input.saturating_mul(self.rows) != self.tokens[0]
    }

    fn add(&mut self, row: &RowSigns) {
        let [Some(input), output] = row.counts else { return };
        self.rows += 1;
        self.time += row.time.unwrap_or(0.0);
        self.tokens[0] = self.tokens[0].saturating_add(input);
        self.tokens[1] = self.tokens[1].saturating_add(output.unwrap_or(0));
        self.longest_input = self.longest_input.max(input);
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
        self.latest_time = None;
        self.longest_step = 0.0;
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let left_out = self
            .left_out
            .as_ref()
            .map(|(rows, first)| format!("{rows} rows that sum up other rows were left out (first in {first})"));
        let labels = self.ordinary_labels.iter();
        let labelled = labels.filter_map(|(label, line)| Some(format!("line {}, {label:?}", (*line)?)));
        let last = self.last_with_sums.map(|line| format!("line {line}"));
        let places = Vec::from_iter(last.into_iter().chain(labelled).take(SHOWN_MAX)).join("; ");
        let doubtful = (!places.is_empty()).then(|| {
            format!(
                "a row looks like a total of other rows, but counts as a request ({places}); remove it if it is none"
            )
        });
        [left_out, doubtful].into_iter().flatten()
    }

    /// Whether a labelled row has a time as a request would: a date, or a number that continues those above it. Spreadsheets also
    /// compute the sum, the mean and the maximum of a column of times.
    fn has_time_of_request(&self, row: &RowSigns, follows_total: bool) -> bool {
        let (Some(label), Some(time), Some(latest)) = (&row.label, row.time, self.latest_time) else {
            return row.has_date;
        };
        let is_computed = |sums: &ColumnSums| match label.is_mean {
            true => time <= latest && (time - sums.time / sums.rows as f64).abs() <= self.longest_step / 2.0,
            false => (time - sums.time).abs() <= time.abs() * ROUNDING_MAX,
        };
        let continues = time > latest || (!follows_total && latest - time <= self.longest_step);
        row.has_date || (continues && !self.sums.iter().any(|sums| sums.rows > 1 && is_computed(sums)))
    }

    fn leave_out(&mut self, row: &RowSigns) {
        self.left_out.get_or_insert_with(|| (0, row.place())).0 += 1;
        self.sums[1] = ColumnSums::default();
        if self.latest_labels.len() < STATISTICS_MAX {
            self.latest_labels
                .extend(row.label.as_ref().map(|label| label.text.clone()));
        }
    }

    fn count(&mut self, row: &RowSigns, has_new_label: bool) {
        self.latest_labels.clear();
        if let Some(time) = row.time {
            let step = time - self.latest_time.replace(time).unwrap_or(time);
            self.longest_step = self.longest_step.max(step.abs());
        }
        let all = &self.sums[0];
        self.last_with_sums = (all.rows >= UNLABELLED_ROWS_MIN && all.are_in(row)).then_some(row.line);
        let [all, below_total, unlabelled] = &mut self.sums;
        all.add(row);
        below_total.add(row);
        if !has_new_label {
            unlabelled.add(row);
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
        let sums = &self.totals.sums;
        let has_sums = sums
            .iter()
            .any(|sums| sums.are_in(row) || (is_mean && sums.have_mean_in(row)));
        let follows_total = sums[0].rows > 0 && sums[1].rows == 0;
        let is_certain = sums.iter().any(|sums| sums.are_certainly_in(row));
        let has_second_sign = match self.totals.has_time_of_request(row, follows_total) {
            true => sums.iter().any(|sums| sums.are_in(row) && sums.lengths_differ()),
            false => has_sums || follows_total,
        };
        // Each statistic comes once. A label that comes again is a name, such as that of the user Max.
        let latest = &self.totals.latest_labels;
        let is_statistic = label.is_some_and(|label| latest.len() < STATISTICS_MAX && !latest.contains(&label.text));
        if is_certain || (is_statistic && has_second_sign) {
            self.totals.leave_out(row);
            return Ok(());
        }
        let requests = self.builder.rows.len();
        self.may_be_total = has_sums || label.is_some();
        let result = read(self);
        let may_be_total = std::mem::take(&mut self.may_be_total);
        let is_added = self.builder.rows.len() > requests;
        match result {
            Err(error) if !is_added && may_be_total => {
                self.incomplete.get_or_insert(error);
                self.totals.leave_out(row);
                return Ok(());
            }
            result => result?,
        }
        self.totals.count(row, label.is_some());
        let labels = &mut self.totals.ordinary_labels;
        if let Some(own) = row.label.as_ref().filter(|_| is_added && labels.len() < LABELS_MAX) {
            let is_doubtful = label.is_some() && self.clock.is_made_up();
            labels.insert(own.text.clone(), is_doubtful.then_some(row.line));
        }
        Ok(())
    }
}
