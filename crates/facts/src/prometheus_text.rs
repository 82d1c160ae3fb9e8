//! Parses selected metrics from a streamed Prometheus text page, in bounded memory.

use std::collections::BTreeSet;

/// Longer lines are skipped and counted. The longest lines of engines, which hold the configuration as labels, have a
/// few KiB.
pub const MAX_LINE_BYTES: usize = 64 << 10;
/// Samples with more labels are skipped and counted.
pub const MAX_LABELS: usize = 64;

/// One sample of a selected metric.
#[derive(Clone, PartialEq, Debug)]
pub struct Sample {
    /// Metric name.
    pub name: String,
    /// Names and unescaped values of the labels, in page order.
    pub labels: Vec<(String, String)>,
    /// Sample value.
    pub value: f64,
}

impl Sample {
    fn of_prefix(prefix: &str) -> Self {
        Self {
            name: prefix.to_owned(),
            labels: Vec::new(),
            value: 0.0,
        }
    }

    /// Value of the label `name`.
    #[must_use]
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }
}

/// Parser that takes a page in chunks of any size and passes on the samples of the selected metrics.
#[derive(Debug)]
pub struct Reader<'a> {
    wanted: &'a [&'a str],
    prefixes: &'a [&'a str],
    /// The prefixes that a line of a metric's type has named.
    declared: BTreeSet<&'a str>,
    line: Vec<u8>,
    /// The current line is longer than [`MAX_LINE_BYTES`].
    overlong: bool,
    skipped: u64,
}

impl<'a> Reader<'a> {
    /// Selects the metrics whose names are in `wanted`.
    #[must_use]
    pub fn new(wanted: &'a [&'a str]) -> Self {
        Self {
            wanted,
            prefixes: &[],
            declared: BTreeSet::new(),
            line: Vec::new(),
            overlong: false,
            skipped: 0,
        }
    }

    /// Also reports each line whose metric begins with one of `prefixes`, as a sample that has only the prefix as its
    /// name.
    ///
    /// A metric with labels has no sample before its first use, so the line of its type counts too, unless the page
    /// ends with `# EOF`. vLLM's Rust front end writes such a page, and declares the metrics that it doesn't use.
    #[must_use]
    pub fn with_prefixes(self, prefixes: &'a [&'a str]) -> Self {
        Self { prefixes, ..self }
    }

    /// Parses the next bytes of the page.
    pub fn push(&mut self, mut bytes: &[u8], found: &mut impl FnMut(Sample)) {
        while let Some(end) = bytes.iter().position(|b| *b == b'\n') {
            if self.line.is_empty() && !self.overlong {
                self.take_line(&bytes[..end], found);
            } else {
                self.append(&bytes[..end]);
                let line = std::mem::take(&mut self.line);
                if std::mem::take(&mut self.overlong) {
                    self.skipped += 1;
                } else {
                    self.take_line(&line, found);
                }
            }
            bytes = &bytes[end + 1..];
        }
        self.append(bytes);
    }

    /// Parses the last line. Returns how many lines were malformed or too long.
    pub fn finish(mut self, found: &mut impl FnMut(Sample)) -> u64 {
        let line = std::mem::take(&mut self.line);
        if self.overlong {
            self.skipped += 1;
        } else {
            self.take_line(&line, found);
        }
        self.declared.into_iter().map(Sample::of_prefix).for_each(found);
        self.skipped
    }

    fn append(&mut self, bytes: &[u8]) {
        if self.overlong || self.line.len() + bytes.len() > MAX_LINE_BYTES {
            self.overlong = true;
            self.line = Vec::new();
        } else {
            self.line.extend_from_slice(bytes);
        }
    }

    fn take_line(&mut self, line: &[u8], found: &mut impl FnMut(Sample)) {
        let prefix_of = |name: &[u8]| {
            let mut prefixes = self.prefixes.iter().copied();
            prefixes.find(|prefix| name.starts_with(prefix.as_bytes()))
        };
        if let Some(name) = line.strip_prefix(b"# TYPE ") {
            self.declared.extend(prefix_of(name));
        } else if let Some(prefix) = prefix_of(line) {
            found(Sample::of_prefix(prefix));
        } else if line == b"# EOF" {
            self.declared.clear();
        }

        let name_len = line
            .iter()
            .position(|b| matches!(b, b'{' | b' ' | b'\t'))
            .unwrap_or(line.len());
        let name = &line[..name_len];
        if !self.wanted.iter().any(|w| w.as_bytes() == name) {
            return;
        }
        match parse_sample(line, name_len) {
            Some(sample) => found(sample),
            None => self.skipped += 1,
        }
    }
}

fn parse_sample(line: &[u8], name_len: usize) -> Option<Sample> {
    let line = std::str::from_utf8(line).ok()?;
    let (name, rest) = line.split_at(name_len);
    let (labels, rest) = match rest.strip_prefix('{') {
        Some(inner) => parse_labels(inner)?,
        None => (Vec::new(), rest),
    };
    // An optional timestamp follows the value.
    let value = rest.split_ascii_whitespace().next()?;
    Some(Sample {
        name: name.to_owned(),
        labels,
        value: value.parse().ok()?,
    })
}

fn parse_labels(mut rest: &str) -> Option<(Vec<(String, String)>, &str)> {
    let mut labels = Vec::new();
    loop {
        rest = rest.trim_start_matches([' ', ',']);
        if let Some(after) = rest.strip_prefix('}') {
            return Some((labels, after));
        }
        if labels.len() >= MAX_LABELS {
            return None;
        }
        let (name, after) = rest.split_once('=')?;
        let mut value = String::new();
        let mut characters = after.trim_start().strip_prefix('"')?.char_indices();
        let quoted = after.trim_start().strip_prefix('"')?;
        let end = loop {
            match characters.next()? {
                (at, '"') => break at + 1,
                (_, '\\') => match characters.next()?.1 {
                    'n' => value.push('\n'),
                    other => value.push(other),
                },
                (_, other) => value.push(other),
            }
        };
        labels.push((name.trim().to_owned(), value));
        rest = &quoted[end..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# HELP vllm:num_requests_running x\n# TYPE vllm:num_requests_running gauge\n\
        vllm:num_requests_running{engine=\"0\",model_name=\"a \\\"b\\\" }\"} 3.0\n\
        vllm:num_requests_running{engine=\"1\"} NaN\n\
        other{engine=\"1\"} 7\nprocess_start_time_seconds 1.78e+09 123\nvllm:num_requests_running{bad 1";

    fn read(page: &str, step: usize) -> (Vec<Sample>, u64) {
        let mut samples = Vec::new();
        let mut reader = Reader::new(&["vllm:num_requests_running", "process_start_time_seconds"]);
        for chunk in page.as_bytes().chunks(step) {
            reader.push(chunk, &mut |s| samples.push(s));
        }
        let skipped = reader.finish(&mut |s| samples.push(s));
        (samples, skipped)
    }

    #[test]
    fn selected_samples_are_found_with_any_chunk_size() {
        for step in [1, 5, 17, 4096] {
            let (samples, skipped) = read(PAGE, step);
            assert_eq!(samples.len(), 3, "{samples:?}");
            assert_eq!(samples[0].label("model_name"), Some("a \"b\" }"));
            assert_eq!(samples[0].label("engine"), Some("0"));
            assert!((samples[0].value - 3.0).abs() < f64::EPSILON);
            assert!(samples[1].value.is_nan());
            assert!((samples[2].value - 1.78e9).abs() < 1.0);
            assert_eq!(skipped, 1);
        }
    }

    #[test]
    fn an_endless_line_is_skipped_in_bounded_memory() {
        let mut reader = Reader::new(&["x"]);
        for _ in 0..1000 {
            reader.push(&[b'x'; 4096], &mut |_| panic!("the line has no sample"));
            assert!(reader.line.capacity() <= 2 * MAX_LINE_BYTES);
        }
        let mut found = 0;
        reader.push(b"\nx 4\n", &mut |_| found += 1);
        assert_eq!((found, reader.finish(&mut |_| ())), (1, 1));
    }
}
